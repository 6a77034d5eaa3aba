//! `tracing` events for what happens in a cluster without a caller who could be told.
//!
//! Most work is retried several times a second. So the types here remember what they have reported:
//! a lasting fault gives one event when it begins, and one when it ends.
//!
//! In all events, `broker` is the number of the broker that reports.

use crate::cluster::timing::Timing;
use crate::cluster::types::{Members, Types};
use crate::{Error, ErrorKind, Result};
use openraft::alias::{InstantOf, WatchReceiverOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// A broker is reported after this many requests without a response. Single ones get lost.
const UNANSWERED_MIN: u32 = 3;
/// The most senders of foreign frames that are remembered. Further ones are not reported.
const STRANGERS_MAX: usize = 1000;

/// Reports brokers that stop responding to requests, and that respond again.
pub(super) struct Peers {
    broker: Option<u32>,
    timing: Timing,
    /// The brokers that have not responded since they were last sent a request, by address.
    silent: Mutex<BTreeMap<String, Silence>>,
}

struct Silence {
    since: InstantOf<Types>,
    request_count: u32,
    /// Why the last request was refused.
    refusal: Option<Error>,
    is_reported: bool,
}

impl Peers {
    pub(super) fn new(broker: Option<u32>, timing: Timing) -> Self {
        Self {
            broker,
            timing,
            silent: Mutex::default(),
        }
    }

    /// Counts a request. Timeouts cannot be counted instead, because openraft cancels most requests
    /// before they time out. `trouble` returns why requests fail, if that is known.
    pub(super) fn note_request(&self, address: &str, trouble: impl FnOnce() -> Option<String>) {
        let mut silent = self.silent.lock();
        let silence = silent.entry(address.to_owned()).or_insert(Silence {
            since: Types::now(),
            request_count: 0,
            refusal: None,
            is_reported: false,
        });
        let is_lasting = silence.request_count >= UNANSWERED_MIN
            && Types::now() - silence.since > self.timing.liveness_timeout();
        silence.request_count = silence.request_count.saturating_add(1);
        if is_lasting && !silence.is_reported {
            silence.is_reported = true;
            drop(silent);
            tracing::warn!(
                broker = self.broker,
                address,
                error = trouble(),
                "a broker does not respond"
            );
        }
    }

    pub(super) fn note_response(&self, address: &str) {
        let silence = self.silent.lock().remove(address);
        if silence.is_some_and(|silence| silence.is_reported) {
            tracing::info!(broker = self.broker, address, "a broker responds again");
        }
    }

    /// Notes that the broker at `address` is in no cluster, or with `Conflict`, in another one.
    pub(super) fn note_refusal(&self, address: &str, error: &Error) {
        let mut silent = self.silent.lock();
        let Some(silence) = silent.get_mut(address) else {
            return;
        };
        let is_foreign = |error: &Error| error.kind() == ErrorKind::Conflict;
        let previous = silence.refusal.replace(error.clone());
        if is_foreign(error) && !previous.as_ref().is_some_and(is_foreign) {
            silence.is_reported = true;
            drop(silent);
            tracing::warn!(
                broker = self.broker,
                address,
                %error,
                "a broker of another cluster has the address of a peer"
            );
        }
    }

    /// Why the broker at `address` refuses requests, if it does.
    pub(super) fn refusal(&self, address: &str) -> Option<String> {
        let silent = self.silent.lock();
        Some(silent.get(address)?.refusal.as_ref()?.to_string())
    }
}

/// Reports frames from other clusters or other versions, once for each sender.
pub(super) struct Strangers {
    broker: Option<u32>,
    reported: Mutex<BTreeSet<String>>,
}

impl Strangers {
    pub(super) fn new(broker: Option<u32>) -> Self {
        Self {
            broker,
            reported: Mutex::default(),
        }
    }

    pub(super) fn report(&self, address: &str, error: &Error) {
        let mut reported = self.reported.lock();
        if reported.len() < STRANGERS_MAX && reported.insert(address.to_owned()) {
            drop(reported);
            tracing::warn!(broker = self.broker, address, %error, "refused a foreign message");
        }
    }
}

/// Reports background tasks that fail and are retried.
pub(crate) struct Tasks {
    pub(super) broker: u32,
    /// The shard and the name of each task that failed the last time.
    failing: Mutex<BTreeSet<(u32, &'static str)>>,
}

impl Tasks {
    pub(super) fn new(broker: u32) -> Self {
        Self {
            broker,
            failing: Mutex::default(),
        }
    }

    /// Takes the result of each run of a task.
    pub(super) fn report(&self, shard: u32, task: &'static str, result: Result<()>) {
        let broker = self.broker;
        match result {
            // The broker is being closed.
            Err(error) if error.kind() == ErrorKind::Closed => {}
            Err(error) => {
                if self.failing.lock().insert((shard, task)) {
                    tracing::warn!(broker, shard, task, %error, "a background task failed");
                }
            }
            Ok(()) => {
                if self.failing.lock().remove(&(shard, task)) {
                    tracing::info!(broker, shard, task, "a background task works again");
                }
            }
        }
    }
}

/// Reports the elections of a shard and the changes of its members, until its replica stops.
pub(super) fn watch_shard(
    broker: u32,
    shard: u32,
    mut receiver: WatchReceiverOf<Types, RaftServerMetrics<Types>>,
) -> impl Future<Output = ()> + use<> {
    let mut before = receiver.borrow_watched().clone();
    async move {
        let mut last_leader = None;
        loop {
            let now = receiver.borrow_watched().clone();
            let term = now.vote.leader_id.term;
            let leader = now.current_leader.and_then(|node| {
                let member = now.membership_config.membership().get_node(&node)?;
                Some((member.number, term))
            });
            match leader {
                _ if leader == last_leader => {}
                Some((leader, term)) => {
                    tracing::info!(broker, shard, leader, term, "a shard has a new leader");
                }
                None => tracing::info!(broker, shard, term, "a shard is electing a leader"),
            }
            last_leader = leader;
            let [old, new] = [&before, &now].map(|state| &state.committed_membership_config);
            // The metrics change with each request of the leader, and the members seldom do.
            if old.log_id() != new.log_id() {
                report_members(broker, shard, old.membership(), new.membership());
            }
            before = now;
            if receiver.changed().await.is_err() {
                return;
            }
        }
    }
}

/// In these events, `replica` is the number of the broker that has the replica.
fn report_members(broker: u32, shard: u32, old: &Members, new: &Members) {
    let is_voter = |members: &Members, node: u64| members.voter_ids().any(|voter| voter == node);
    for (&node, member) in new.nodes() {
        let (replica, address) = (member.number, &member.address);
        if old.get_node(&node).is_none() {
            let replaces = old.nodes().any(|(_, other)| other.number == replica);
            if replaces {
                tracing::info!(
                    broker,
                    shard,
                    replica,
                    address,
                    "a replica is being replaced"
                );
            } else {
                tracing::info!(broker, shard, replica, address, "a replica was added");
            }
        }
        match (is_voter(old, node), is_voter(new, node)) {
            (false, true) => tracing::info!(broker, shard, replica, "a replica became a voter"),
            (true, false) => tracing::info!(broker, shard, replica, "a replica lost its vote"),
            _ => {}
        }
    }
    for (_, member) in old.nodes().filter(|(node, _)| new.get_node(node).is_none()) {
        tracing::info!(
            broker,
            shard,
            replica = member.number,
            "a replica was removed"
        );
    }
}
