//! How a command reaches the coordinator: at once, or through the catalog of a cluster.

use super::{Effects, Groups, LogRecords, Submitted, Topics};
use crate::Result;
use crate::broker::replication::{self, Done, Replication};
use crate::coordinator::{Command, Coordinator, Event, FactsOf, Millis, TopicFacts, to_millis};
use crate::record::TopicPartition;
use std::cell::{Cell, OnceCell};
use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

/// A command, and what has to hold when it takes effect.
pub(crate) struct Submission {
    pub(crate) command: Command,
    /// The records before each offset of a commit. A broker that works alone stores an offset only
    /// when they are durable. An offset that has no entry here is stored at once.
    pub(crate) records: BTreeMap<TopicPartition, LogRecords>,
    /// A cluster applies the command only in this leader epoch. So the command of a remote client
    /// cannot come after one that the client sends to the next coordinator.
    pub(crate) leader_epoch: Option<u32>,
}

impl From<Command> for Submission {
    fn from(command: Command) -> Self {
        Self {
            command,
            records: BTreeMap::new(),
            leader_epoch: None,
        }
    }
}

/// A function that changes the coordinator. It gets the facts of the topics, and the present time.
pub(super) type Change<'a> = &'a mut dyn FnMut(&mut Coordinator, FactsOf<'_>, Millis);

/// Puts the changes of the coordinator into order.
pub(super) trait Sequencer: Send + Sync {
    /// As [`Groups::submit`].
    fn submit(
        &self,
        groups: &Arc<Groups>,
        submission: Submission,
        done: &dyn Fn(&Command) -> Arc<dyn Done>,
    ) -> Result<Submitted>;

    /// Changes the coordinator without a command. In a cluster this does nothing: the catalog makes
    /// the same change by itself on all brokers, or does not need it.
    fn change(&self, groups: &Arc<Groups>, change: Change<'_>) -> Effects;

    /// Whether another broker can become the coordinator of remote members.
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn has_elections(&self) -> bool;
}

impl Sequencer for Arc<dyn Replication> {
    fn submit(
        &self,
        _: &Arc<Groups>,
        submission: Submission,
        done: &dyn Fn(&Command) -> Arc<dyn Done>,
    ) -> Result<Submitted> {
        let done = done(&submission.command);
        let command = replication::Command::Group {
            command: submission.command,
            leader_epoch: submission.leader_epoch,
        };
        Replication::submit(&**self, command, done).map(|()| Submitted::InFlight)
    }

    fn change(&self, _: &Arc<Groups>, _: Change<'_>) -> Effects {
        Effects::default()
    }

    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn has_elections(&self) -> bool {
        true
    }
}

/// The sequencer of a broker that works alone. The lock of the coordinator gives the order.
pub(super) struct AtOnce;

impl Sequencer for AtOnce {
    fn submit(
        &self,
        groups: &Arc<Groups>,
        submission: Submission,
        _: &dyn Fn(&Command) -> Arc<dyn Done>,
    ) -> Result<Submitted> {
        let mut result = Ok(());
        let effects = apply(
            groups,
            submission.records,
            &mut |coordinator, facts_of, now| {
                result = coordinator.apply(&submission.command, facts_of, now);
            },
        );
        match result {
            Ok(()) => Ok(Submitted::Applied(effects)),
            // Nothing has changed. But the wakers of waiting requests were taken, so call them.
            Err(error) => {
                effects.deliver();
                Err(error)
            }
        }
    }

    fn change(&self, groups: &Arc<Groups>, change: Change<'_>) -> Effects {
        apply(groups, BTreeMap::new(), change)
    }

    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn has_elections(&self) -> bool {
        false
    }
}

/// Changes the coordinator, and notes what has to be stored.
fn apply(
    groups: &Arc<Groups>,
    mut records: BTreeMap<TopicPartition, LogRecords>,
    change: Change<'_>,
) -> Effects {
    let mut effects = Effects::default();
    let mut coordinator = groups.coordinator.lock();
    let now = groups.timer.clock.now();
    let lookup = TopicLookup::new(&*groups.topics);
    change(&mut coordinator, &|name| lookup.facts(name), to_millis(now));
    let mut has_left = false;
    for (name, event) in coordinator.take_events() {
        has_left |= matches!(event, Event::Away);
        if matches!(event, Event::Transaction) {
            groups.transactions.lock().changed.insert(name.clone());
        }
        let offsets = coordinator.offsets();
        let key = groups.log.note(offsets, &name, &event, &mut records);
        effects.keys.extend(key);
        groups.dispatch(name, event, &mut effects);
    }
    if has_left {
        groups.time_sessions(&coordinator, now);
    }
    effects
}

/// Looks up topics for one change of the coordinator, whose lock is held meanwhile.
///
/// Each missing topic costs a system call, and a client can subscribe to thousands of them. So
/// after a few, the directory is listed once instead.
struct TopicLookup<'a> {
    topics: &'a dyn Topics,
    missing_count: Cell<usize>,
    possible_names: OnceCell<Option<HashSet<String>>>,
}

impl<'a> TopicLookup<'a> {
    const MISSING_MAX: usize = 64;

    fn new(topics: &'a dyn Topics) -> Self {
        Self {
            topics,
            missing_count: Cell::new(0),
            possible_names: OnceCell::new(),
        }
    }

    fn facts(&self, name: &str) -> Option<TopicFacts> {
        if self.missing_count.get() >= Self::MISSING_MAX
            && let Some(names) = self
                .possible_names
                .get_or_init(|| self.topics.possible_names())
            && !names.contains(name)
        {
            return None;
        }
        let facts = self.topics.facts(name);
        if facts.is_none() {
            self.missing_count.update(|count| count + 1);
        }
        facts
    }
}
