//! The topic `__consumer_offsets`, from which monitors of lag read the commits of all groups.
//!
//! A broker that works alone keeps its offsets in that topic. A cluster keeps them in its catalog,
//! so its coordinator serves a copy from memory, which it updates only while somebody reads.
//!
//! Each coordinator begins a new copy with all present offsets. Its records come after those of all
//! earlier copies, and a fetch from before its start is served from the start. So to a reader, a
//! change of the coordinator looks like a compaction.

use crate::Result;
use crate::broker::Broker;
use crate::broker::group::offset_change;
use crate::broker::partition::{Form, StateLog};
use crate::broker::topic::Topic;
use crate::coordinator::{Committed, Offsets};
use crate::record::TopicPartition;
use crate::storage::topic_kind::OFFSETS_COPY_ID;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// An update compares all offsets under the coordinator's lock, so it happens at most this often.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// The copy of each leader epoch has room for this many records.
const RECORDS_PER_EPOCH: u64 = 1 << 40;

/// Offsets have to fit into 63 bits, so they begin anew after this many epochs.
const EPOCHS_MAX: u32 = 1 << 22;

/// The name of a group, and a partition.
type Key = (Arc<str>, TopicPartition);

#[derive(Default)]
pub(crate) struct OffsetsTopic {
    copy: Mutex<Option<EpochCopy>>,
}

struct EpochCopy {
    epoch: u32,
    topic: Topic,
    log: StateLog,
    /// What the log says.
    offsets: BTreeMap<Key, Committed>,
    updated_at: Option<Instant>,
    /// It has the topic in memory.
    _store: Broker,
}

impl OffsetsTopic {
    /// `None` if nobody has needed the topic of a lone broker yet, or a cluster has old brokers.
    pub(crate) fn find(&self, broker: &Broker) -> Result<Option<Topic>> {
        let leaders = broker.leaders()?;
        if !leaders.has_offsets_copy {
            return broker.offsets_topic(false);
        }
        let (mut copy, epoch) = (self.copy.lock(), leaders.controller_epoch);
        if copy.as_ref().is_none_or(|copy| copy.epoch < epoch) {
            *copy = Some(EpochCopy::new(epoch)?);
        }
        Ok(copy.as_ref().map(|copy| copy.topic.clone()))
    }

    /// Adds the latest commits to the copy, if there is one. A read does this first.
    pub(crate) fn update(&self, broker: &Broker) -> Result<()> {
        let is_due = |at: Instant| at.elapsed() >= UPDATE_INTERVAL;
        match &mut *self.copy.lock() {
            Some(copy) if copy.updated_at.is_none_or(is_due) => copy.update(broker),
            _ => Ok(()),
        }
    }
}

impl EpochCopy {
    fn new(epoch: u32) -> Result<Self> {
        let store = Broker::options().open_in_memory()?;
        let topic = store.create_offsets_topic(OFFSETS_COPY_ID)?;
        let partition = topic.partition(0)?;
        let start = u64::from(epoch % EPOCHS_MAX) * RECORDS_PER_EPOCH;
        let log = partition.local_log().expect("the store works alone");
        log.begin_at(start)?;
        Ok(Self {
            epoch,
            topic,
            log: StateLog::open(partition, Form::Plain)?,
            offsets: BTreeMap::new(),
            updated_at: None,
            _store: store,
        })
    }

    fn update(&mut self, broker: &Broker) -> Result<()> {
        let groups = broker.loaded_groups()?;
        let changed = groups.read(|coordinator| self.changes_to(coordinator.offsets()));
        let now = broker.clock().timestamp();
        let encode = |((group, partition), committed): &(Key, Option<Committed>)| {
            let key = (group.clone(), Some(partition.clone()));
            offset_change(&key, committed.as_ref(), now)
        };
        self.log
            .append(&Vec::from_iter(changed.iter().map(encode)))?;
        self.log.sync()?;
        for (key, committed) in changed {
            match committed {
                Some(committed) => self.offsets.insert(key, committed),
                None => self.offsets.remove(&key),
            };
        }
        self.updated_at = Some(Instant::now());
        Ok(())
    }

    /// The offsets that differ from those in the log. One that was removed is `None`.
    fn changes_to(&self, present: &Offsets) -> Vec<(Key, Option<Committed>)> {
        let keys = self.offsets.keys();
        let removed = keys.filter(|(group, partition)| present.get(group, partition).is_none());
        let mut changes = Vec::from_iter(removed.map(|key| (key.clone(), None)));
        for (group, offsets) in &present.groups {
            for (partition, committed) in &offsets.partitions {
                let key = (group.clone(), partition.clone());
                if self.offsets.get(&key) != Some(committed) {
                    changes.push((key, Some(committed.clone())));
                }
            }
        }
        changes
    }
}
