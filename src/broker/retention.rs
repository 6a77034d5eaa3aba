//! The broker's part in deleting records. The partitions delete them, but a partition knows neither
//! the groups that read it nor the partitions that are not open.

use super::{Broker, Inner};
use crate::error::unless;
use crate::record::TopicPartition;
use crate::sys::health::Activity;
use crate::sys::schedule::{Schedule, Work};

use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The sweep begins this long after the broker was opened, so that the program's start comes first.
const SWEEP_START: Duration = Duration::from_secs(10);
/// The time between two steps of the sweep.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);
/// The time after which the sweep retries what it could not list or open.
const SWEEP_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The most topics and partitions that one step opens.
const SWEEP_STEP: usize = 100;

/// Warns when records are deleted that a group has not read.
pub(super) struct UnreadRecords {
    broker: Weak<Inner>,
    upkeep: Arc<Schedule>,
    /// The offsets that were deleted since the groups were last looked at.
    deleted: Mutex<BTreeMap<TopicPartition, Range<u64>>>,
}

impl UnreadRecords {
    pub(super) fn new(broker: Weak<Inner>, upkeep: Arc<Schedule>) -> Arc<Self> {
        let deleted = Mutex::default();
        Arc::new(Self {
            broker,
            upkeep,
            deleted,
        })
    }

    /// Notes a deletion. The partition is locked, so the groups are looked at later.
    pub(super) fn note(self: &Arc<Self>, partition: &TopicPartition, offsets: Range<u64>) {
        let mut deleted = self.deleted.lock();
        if deleted.is_empty() {
            self.upkeep.add(Duration::ZERO, Arc::downgrade(self));
        }
        deleted
            .entry(partition.clone())
            .or_insert(offsets.clone())
            .end = offsets.end;
    }
}

impl Work for UnreadRecords {
    fn run(self: Arc<Self>) {
        let deleted = std::mem::take(&mut *self.deleted.lock());
        let Some(broker) = self.broker.upgrade().map(|inner| Broker { inner }) else {
            return;
        };
        // Without the offsets no group can read, and each consumer gets this error.
        let Ok(groups) = broker.loaded_groups() else {
            return;
        };
        for (partition, offsets) in deleted {
            let Some(topic) = broker.topic_facts(&partition.topic) else {
                continue;
            };
            // A group that stays behind is in this range only once, so it causes one warning.
            for (group, committed) in groups.committed_within(&partition, topic.id, &offsets) {
                tracing::warn!(
                    group = &*group,
                    topic = &*partition.topic,
                    partition = partition.partition,
                    from_offset = committed,
                    to_offset = offsets.end,
                    "records were deleted before a group had committed them"
                );
            }
        }
    }
}

/// Opens the partitions that have a retention or are compacted, so that records also go where no
/// program reads or writes.
pub(super) struct Sweep {
    broker: Weak<Inner>,
    /// The topics that are left, each with its next partition. `None` before the first step.
    left: Mutex<Option<BTreeMap<String, u32>>>,
    /// The topics that are visited again, each with the first partition that could not be opened.
    failed: Mutex<BTreeMap<String, u32>>,
}

impl Sweep {
    pub(super) fn new(broker: Weak<Inner>) -> Arc<Self> {
        Arc::new(Self {
            broker,
            left: Mutex::default(),
            failed: Mutex::default(),
        })
    }

    pub(super) fn start(self: &Arc<Self>, upkeep: &Schedule) {
        upkeep.add(SWEEP_START, Arc::downgrade(self));
    }

    /// Visits a topic again, because its settings have changed.
    pub(super) fn revisit(self: &Arc<Self>, name: &str, upkeep: &Schedule) {
        if let Some(left) = &mut *self.left.lock() {
            if left.is_empty() {
                upkeep.add(Duration::ZERO, Arc::downgrade(self));
            }
            left.insert(name.to_owned(), 0);
        }
    }

    /// Calls `act` with the topics that are left. The first call lists them.
    fn with_left<T>(
        &self,
        broker: &Broker,
        act: impl FnOnce(&mut BTreeMap<String, u32>) -> T,
    ) -> Result<T> {
        let mut left = self.left.lock();
        if left.is_none() {
            // `Broker::topics` would read the settings of all topics at once.
            let names = broker.directory()?.file_names()?;
            let topics = names
                .into_iter()
                .filter(|name| super::refuse_own(name).is_ok());
            *left = Some(topics.map(|name| (name, 0)).collect());
        }
        Ok(act(left.get_or_insert_default()))
    }

    /// Does one step of an unfinished sweep before the broker closes. Closing a partition deletes
    /// its old records.
    ///
    /// The partitions are chosen at random, so that many short runs of a program reach all of them.
    /// Errors are not reported: the caller has not used these partitions.
    pub(super) fn last_step(&self, broker: &Broker) {
        let left = self.with_left(broker, std::mem::take).unwrap_or_default();
        let mut left = Vec::from_iter(left);
        let mut random = broker.fork_random();
        random.shuffle(&mut left);
        let topics = left.into_iter().take(SWEEP_STEP);
        let topics =
            topics.filter_map(|(name, first)| Some((broker.find_topic(&name).ok()?, first)));
        let mut count_left = SWEEP_STEP;
        for (topic, first) in topics.filter(|(topic, _)| topic.options().removes_records()) {
            for partition in random.choose_multiple(first..topic.partition_count(), count_left) {
                let _ = topic.log(partition);
                count_left -= 1;
            }
            if count_left == 0 {
                return;
            }
        }
    }

    /// Opens one partition if its topic removes records. From then on it maintains itself.
    fn visit(&self, broker: &Broker, name: &str, partition: u32) -> Result<()> {
        let Some(topic) = unless(ErrorKind::NotFound, broker.find_topic(name))? else {
            return Ok(());
        };
        if !topic.options().removes_records() {
            return Ok(());
        }
        if partition + 1 < topic.partition_count() {
            let mut left = self.left.lock();
            left.get_or_insert_default()
                .entry(name.to_owned())
                .or_insert(partition + 1);
        }
        unless(ErrorKind::NotFound, topic.log(partition)).map(drop)
    }

    /// Ends a round of visits, and plans another one for those that have failed.
    fn end_round(self: &Arc<Self>, broker: &Broker) {
        let failed = std::mem::take(&mut *self.failed.lock());
        if failed.is_empty() {
            return broker.monitor().succeeded(Activity::Retention);
        }
        let mut left = self.left.lock();
        for (name, first) in failed {
            left.get_or_insert_default().entry(name).or_insert(first);
        }
        broker.upkeep().add(SWEEP_RETRY_DELAY, Arc::downgrade(self));
    }
}

impl Work for Sweep {
    fn run(self: Arc<Self>) {
        let Some(broker) = self.broker.upgrade().map(|inner| Broker { inner }) else {
            return;
        };
        for _ in 0..SWEEP_STEP {
            let (name, partition) = match self.with_left(&broker, BTreeMap::pop_first) {
                _ if broker.check().is_err() => return,
                Ok(None) => return self.end_round(&broker),
                Ok(Some(next)) => next,
                Err(error) => {
                    broker.monitor().failed(Activity::Retention, &error);
                    broker
                        .upkeep()
                        .add(SWEEP_RETRY_DELAY, Arc::downgrade(&self));
                    return;
                }
            };
            match self.visit(&broker, &name, partition) {
                Ok(()) => {}
                Err(error) if error.is_permanent() => {
                    broker.monitor().failed_once(Activity::Retention, &error);
                }
                Err(error) => {
                    broker.monitor().failed(Activity::Retention, &error);
                    let mut failed = self.failed.lock();
                    let first = failed.entry(name).or_insert(partition);
                    *first = partition.min(*first);
                }
            }
        }
        broker.upkeep().add(SWEEP_PAUSE, Arc::downgrade(&self));
    }
}
