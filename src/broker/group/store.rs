//! Keeps the coordinator's offsets in the topic `__consumer_offsets`, if the broker works alone.
//!
//! A commit takes effect as soon as the coordinator has applied it. It is stored when the records
//! before it are durable, so that a power cut never leaves a commit without its records:
//!
//! ```text
//!     applied  ->  `unstored`  ->  its records are durable  ->  appended  ->  durable
//! ```
//!
//! The records have the form that Kafka gives them, so that programs which watch groups can read
//! them. Members are not stored, because they end with their process.

use crate::broker::partition::{Change, Form, Partition, StateLog};
use crate::coordinator::{
    Committed, CommittedOffset, Coordinator, Event, GroupOffsets, Millis, Offsets, to_millis,
};
use crate::error::unless;
use crate::record::{Revision, Timestamp, TopicPartition};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::health::Activity;
use crate::sys::receipt::{Appended, Durability, Pending, Receipt};
use crate::sys::schedule::{Alarm, Schedule, Work};
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::task::Waker;
use std::time::Duration;

/// If nobody waits for a commit, its records are synced and the commit is stored after this time.
const STORE_DELAY: Duration = Duration::from_secs(1);

/// A log, and records in it that may not be durable yet.
pub(crate) type LogRecords = (Partition, Appended);

/// The stored form of what all groups have committed.
///
/// The lock order is `log`, `coordinator`, `state`.
pub(super) struct OffsetLog {
    upkeep: Arc<Schedule>,
    /// A group without members is forgotten after this time.
    retention: Duration,
    /// `None` until the topic exists.
    ///
    /// The lock is held during appends, so that the log gets the changes in order.
    log: Mutex<Option<StateLog>>,
    coordinator: Arc<Mutex<Coordinator>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The keys for which the log differs from the coordinator.
    unstored: BTreeMap<Key, Unstored>,
    /// Counts the changes.
    last_change: u64,
    /// For each group without members: when the log last noted that the group is still in use.
    renewed_at: BTreeMap<Arc<str>, Duration>,
    /// Fires to store the commits whose records were not durable.
    store_alarm: Alarm,
    /// Fires when the next group expires.
    expiry_alarm: Alarm,
    /// The broker has joined a cluster, whose catalog keeps the offsets.
    is_retired: bool,
}

/// What the log says about a group without members.
#[derive(Clone, Copy)]
enum GroupRecord {
    /// The group has had no members since this time, in milliseconds.
    EmptySince(i64),
    /// The group's offsets have expired. A group with a higher number has expired later.
    Expired(u32),
}

/// What a record of the log is about: the offset of a group in a partition, or the group itself.
pub(super) type Key = (Arc<str>, Option<TopicPartition>);

#[derive(Default)]
struct Unstored {
    /// The number of the last change.
    change: u64,
    /// The offset that the log has, and the number of its change.
    stored: Option<Committed>,
    stored_change: u64,
    /// The partition, and the records that have to be durable first.
    records: Option<LogRecords>,
    /// An earlier commit that was replaced before its records were durable, with its change number.
    /// If commits come faster than the disk syncs, the last commit is never ready. Then this
    /// earlier commit is stored instead.
    earlier: Option<(u64, Committed, LogRecords)>,
}

impl OffsetLog {
    pub(super) fn new(
        upkeep: Arc<Schedule>,
        retention: Duration,
        coordinator: Arc<Mutex<Coordinator>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            upkeep,
            retention,
            log: Mutex::default(),
            coordinator,
            state: Mutex::default(),
        })
    }

    /// Stops all work, because a cluster keeps the offsets from now on.
    #[cfg(any(test, feature = "cluster"))]
    pub(super) fn retire(&self) {
        *self.log.lock() = None;
        *self.state.lock() = State {
            is_retired: true,
            ..State::default()
        };
    }

    /// Reads the stored offsets, unless that was done. `open` returns `None` if the topic does not
    /// exist.
    ///
    /// # Errors
    /// `Corrupt` or `Unsupported` if this version cannot decode a record. Otherwise as `open`, and
    /// as reading.
    pub(super) fn load(
        self: &Arc<Self>,
        open: &dyn Fn() -> Result<Option<Partition>>,
    ) -> Result<()> {
        let mut log = self.log.lock();
        // If this process only reads, the writer may have committed more.
        if let Some(known) = log.as_ref().filter(|it| it.partition().is_read_only())
            && known.partition().refresh(Durability::Durable)?.next_offset
                != known.end().next_offset
        {
            *log = None;
        }
        if log.is_some() || self.state.lock().is_retired {
            return Ok(());
        }
        let Some(partition) = open()? else {
            return Ok(());
        };
        let (offsets, replayed) = self.read(&partition)?;
        let is_read_only = partition.is_read_only();
        *log = Some(replayed);
        let mut coordinator = self.coordinator.lock();
        if is_read_only {
            coordinator.replace_offsets(offsets);
            return Ok(());
        }
        let mut state = self.state.lock();
        for name in offsets.groups.keys() {
            // The next commit writes the group's record again, so that the next process knows for
            // how long the group has been idle.
            state.mark((name.clone(), None), None, None);
        }
        coordinator.add_offsets(offsets);
        self.plan_expiry(coordinator.offsets(), &mut state);
        Ok(())
    }

    fn read(&self, partition: &Partition) -> Result<(Offsets, StateLog)> {
        // The read fails if compaction removes tombstones meanwhile. That happens once a day, so
        // one retry is enough.
        unless(ErrorKind::OutOfRange, self.read_once(partition))?
            .map_or_else(|| self.read_once(partition), Ok)
    }

    fn read_once(&self, partition: &Partition) -> Result<(Offsets, StateLog)> {
        let clock = &self.upkeep.clock;
        // A record with the timestamp `written` says that a group had been idle for `age`.
        let idle_since = |age: Millis, written: Millis| {
            // The system clock may have been changed while no process ran. So the downtime counts
            // for at most a quarter of the retention, and at most a quarter of a week.
            let closed_max = self.retention.min(Duration::from_secs(7 * 86_400)) / 4;
            let closed = clock.time_since(Timestamp::from_millis(written), closed_max);
            let age = age.max(0).saturating_add(to_millis(closed));
            Some(to_millis(clock.now()) - age)
        };
        let mut offsets = Offsets::default();
        let Offsets {
            groups, expired, ..
        } = &mut offsets;
        let mut log = StateLog::open(partition.clone(), Form::Plain)?;
        log.replay(&mut |record| {
            let (key, value) = (
                record.key().unwrap_or_default(),
                (!record.is_tombstone()).then(|| record.value()),
            );
            let ((name, partition), committed, about_group) =
                decode(key, value).map_err(|error| {
                    error.at(format_args!("{OFFSETS_TOPIC}, offset {}", record.offset()))
                })?;
            if let Some(GroupRecord::Expired(number)) = about_group {
                expired.0.insert(name.clone(), number);
            } else if partition.is_none() || committed.is_some() {
                expired.0.remove(&name);
            }
            let written = record.timestamp().as_millis();
            let group: &mut GroupOffsets = groups.entry(name).or_default();
            match (partition, committed) {
                (Some(partition), Some(committed)) => {
                    group.partitions.insert(partition, committed);
                    group.idle_since = group.idle_since.and_then(|_| idle_since(0, written));
                }
                (Some(partition), None) => drop(group.partitions.remove(&partition)),
                (None, _) => {
                    group.idle_since = match about_group {
                        Some(GroupRecord::EmptySince(since)) => {
                            idle_since(written.saturating_sub(since), written)
                        }
                        _ => None,
                    }
                }
            }
            Ok(())
        })?;
        groups.retain(|_, group| !group.partitions.is_empty());
        for group in groups.values_mut() {
            // The members of the last process are gone.
            group.idle_since.get_or_insert(to_millis(clock.now()));
        }
        Ok((offsets, log))
    }

    /// The keys of the offsets that the log does not have yet.
    pub(super) fn unstored(&self) -> Vec<Key> {
        self.state
            .lock()
            .unstored
            .keys()
            .filter(|(_, partition)| partition.is_some())
            .cloned()
            .collect()
    }

    /// Whether an offset of a group could not be stored, although its records are durable.
    pub(super) fn is_behind(&self, group: &str) -> bool {
        if self.log.lock().as_ref().is_some_and(StateLog::is_behind) {
            return true;
        }
        let state = self.state.lock();
        state.unstored.iter().any(|((name, partition), unstored)| {
            **name == *group && partition.is_some() && unstored.is_ready()
        })
    }

    /// The last commit of a group that is still valid.
    ///
    /// If the records before an unstored commit were lost, other records may get their offsets. So
    /// this returns the stored commit then.
    pub(super) fn last_commit(
        &self,
        group: &Arc<str>,
        partition: &TopicPartition,
    ) -> Option<Committed> {
        let coordinator = self.coordinator.lock();
        let key = (group.clone(), Some(partition.clone()));
        match self.state.lock().unstored.get(&key) {
            Some(unstored) if unstored.is_lost() => unstored.stored.clone(),
            _ => coordinator.offsets().get(group, partition).cloned(),
        }
    }

    /// Notes what an event of the coordinator means for the log. The caller still holds the lock of
    /// the coordinator, so that changes are noted in order.
    ///
    /// `records` has the records before the offsets of a commit. If this returns a key, the caller
    /// has to [`store`](Self::store) it after releasing its locks.
    pub(super) fn note(
        self: &Arc<Self>,
        offsets: &Offsets,
        group: &Arc<str>,
        event: &Event,
        records: &mut BTreeMap<TopicPartition, LogRecords>,
    ) -> Option<Key> {
        let mut state = self.state.lock();
        let group_key = || (group.clone(), None);
        match event {
            Event::Offset { partition, before } => {
                let key = (group.clone(), Some(partition.clone()));
                // After a truncation, the same offset can stand for other records.
                let is_lost = state.unstored.get(&key).is_some_and(Unstored::is_lost);
                if is_lost || offsets.get(group, partition) != before.as_ref() {
                    state.mark(key.clone(), before.clone(), records.remove(partition));
                }
                return Some(key);
            }
            Event::Forgotten => {
                state.renewed_at.remove(group);
                state.mark(group_key(), None, None);
                return Some(group_key());
            }
            Event::IdleChanged => {
                state.mark(group_key(), None, None);
                self.upkeep.add(Duration::ZERO, Arc::downgrade(self));
            }
            Event::Renewed => {
                // Offsets that stay the same are not stored again. So store the group's own record
                // from time to time.
                let now = self.upkeep.clock.now();
                let last = state.renewed_at.get(group);
                if last.is_none_or(|last| now.saturating_sub(*last) > self.retention / 100) {
                    state.renewed_at.insert(group.clone(), now);
                    state.mark(group_key(), None, None);
                    self.upkeep.add(STORE_DELAY, Arc::downgrade(self));
                }
            }
            _ => {}
        }
        None
    }

    /// Lets the coordinator forget the groups that have been idle for too long.
    fn expire(self: &Arc<Self>, now: Duration) {
        let mut coordinator = self.coordinator.lock();
        coordinator.expire(to_millis(now), self.retention);
        let events = coordinator.take_events();
        for (group, event) in &events {
            self.note(coordinator.offsets(), group, event, &mut BTreeMap::new());
        }
        drop(coordinator);
        for (group, event) in &events {
            event.report(group);
        }
    }

    /// Stores the changes that were noted under these keys. The receipt is done when they are all
    /// durable.
    ///
    /// # Errors
    /// As appending. Through the receipt also as syncing the records before the offsets.
    pub(super) fn store(self: &Arc<Self>, keys: Vec<Key>) -> Result<Receipt<()>> {
        let Some(appended) = self.append()? else {
            return Ok(Receipt::done(Ok(())));
        };
        // Read the end again, because another thread may have appended these changes meanwhile.
        let log = self.log.lock();
        let appended = log.as_ref().map_or(appended, all_records);
        let mut state = self.state.lock();
        let changes: Vec<_> = keys
            .into_iter()
            .filter_map(|key| Some((state.unstored.get(&key)?.change, key)))
            .collect();
        // If all changes are in the log already, fix the end now, so as not to wait for later
        // commits.
        let end = if changes.is_empty() {
            OnceLock::from(appended)
        } else {
            OnceLock::new()
        };
        // If nobody waits for the receipt, the records become durable nevertheless.
        if !changes.is_empty() {
            state.store_alarm.set_after(&self.upkeep, STORE_DELAY, self);
        }
        Ok(Receipt::pending(
            Arc::new(Committing {
                offsets: self.clone(),
                changes,
                end,
            }),
            0,
        ))
    }

    /// Appends all changes whose records are durable. Returns the log and its new end, or `None` if
    /// nothing was ever committed.
    fn append(self: &Arc<Self>) -> Result<Option<LogRecords>> {
        // Outside of the lock, because reopening calls wakers.
        let partition = self.log.lock().as_ref().map(|it| it.partition().clone());
        partition.iter().try_for_each(Partition::reopen_if_failed)?;
        let Some(log) = &mut *self.log.lock() else {
            return Ok(None);
        };
        log.write(|log, is_lost| self.append_ready(log, is_lost))?;
        Ok(Some(all_records(log)))
    }

    /// The work of [`OffsetLog::append`]. If the log has lost records, all offsets are written
    /// again.
    fn append_ready(&self, log: &mut StateLog, is_lost: bool) -> Result<()> {
        // A removed offset may be in the log again, if its tombstone is lost.
        let found = if is_lost {
            self.read(log.partition())?.0.groups
        } else {
            BTreeMap::new()
        };
        let coordinator = self.coordinator.lock();
        let offsets = coordinator.offsets();
        let mut state = self.state.lock();
        let mut entries = Vec::new();
        if is_lost {
            // The log was reopened after a failed sync, and has to get everything again.
            let unstored = &mut state.unstored;
            for name in offsets.expired.0.keys() {
                unstored.entry((name.clone(), None)).or_default();
            }
            for (name, group) in &offsets.groups {
                let offsets = group
                    .partitions
                    .iter()
                    .map(|(partition, stored)| (Some(partition.clone()), Some(stored.clone())));
                for (partition, stored) in offsets.chain([(None, None)]) {
                    let key = (name.clone(), partition);
                    // A later commit may be waiting for its records. Write the stored commit again
                    // until then.
                    if let Some(stored) = unstored
                        .get(&key)
                        .and_then(|unstored| unstored.stored.as_ref())
                    {
                        entries.push(offset_change(
                            &key,
                            Some(stored),
                            self.upkeep.clock.timestamp(),
                        ));
                    }
                    unstored.entry(key).or_insert(Unstored {
                        stored,
                        ..Unstored::default()
                    });
                }
            }
        }
        // This adds tombstones for the offsets that the coordinator no longer has.
        for (name, group) in found {
            for partition in group.partitions.into_keys() {
                state
                    .unstored
                    .entry((name.clone(), Some(partition)))
                    .or_default();
            }
        }
        // The reverse order puts a group's record after its offsets. On replay, a later offset
        // would reset the time since which the group is idle.
        let ready = state
            .unstored
            .iter()
            .rev()
            .filter(|(_, unstored)| unstored.is_ready());
        let ready: Vec<_> = ready
            .map(|(key, unstored)| (key.clone(), unstored.change))
            .collect();
        entries.extend(ready.iter().map(|(key, _)| Change {
            key: encode_key(key),
            value: self.value(offsets, key),
        }));
        let earlier = state
            .unstored
            .iter()
            .filter_map(|(key, unstored)| Some((key.clone(), unstored.durable_earlier()?)));
        let (earlier, now): (Vec<_>, _) = (earlier.collect(), self.upkeep.clock.timestamp());
        entries.extend(
            earlier
                .iter()
                .map(|(key, (_, committed))| offset_change(key, Some(committed), now)),
        );
        drop(state);
        drop(coordinator);
        log.append(&entries)?;
        self.upkeep.health.succeeded(Activity::Commit);
        state = self.state.lock();
        for (key, (change, committed)) in earlier {
            if let Some(unstored) = state.unstored.get_mut(&key) {
                unstored.stored_change = change;
                unstored.stored = Some(committed);
                unstored.earlier = None;
            }
        }
        for (key, change) in ready {
            // If the key has changed again during the append, it stays unstored.
            if state
                .unstored
                .get(&key)
                .is_some_and(|unstored| unstored.change == change)
            {
                state.unstored.remove(&key);
            }
        }
        Ok(())
    }

    /// The partitions and the records that these changes wait for.
    fn awaited(&self, changes: &[(u64, Key)]) -> Vec<LogRecords> {
        let state = self.state.lock();
        changes
            .iter()
            .filter_map(|(change, key)| state.unstored.get(key)?.awaited(*change))
            .collect()
    }

    /// The value of the record with this key. `None` stands for a tombstone.
    fn value(&self, offsets: &Offsets, (name, partition): &Key) -> Option<Vec<u8>> {
        let Some(group) = offsets.groups.get(name) else {
            let number = offsets.expired.0.get(name)?;
            return partition
                .is_none()
                .then(|| encode_group(GroupRecord::Expired(*number)));
        };
        let now = self.upkeep.clock.timestamp();
        match partition {
            Some(partition) => Some(encode_offset(group.partitions.get(partition)?, now)),
            None => {
                let age = to_millis(self.upkeep.clock.now()).saturating_sub(group.idle_since?);
                let since = now.as_millis().saturating_sub(age);
                Some(encode_group(GroupRecord::EmptySince(since)))
            }
        }
    }

    /// Schedules a run for the time at which the next group expires.
    fn plan_expiry(self: &Arc<Self>, offsets: &Offsets, state: &mut State) {
        let groups = offsets.groups.values();
        let Some(since) = groups.filter_map(|group| group.idle_since).min() else {
            return;
        };
        let next = since.saturating_add(to_millis(self.retention));
        let next = Duration::from_millis(next.try_into().unwrap_or(0));
        state.expiry_alarm.set(&self.upkeep, next, self);
    }
}

impl Work for OffsetLog {
    fn run(self: Arc<Self>) {
        let now = self.upkeep.clock.now();
        let mut state = self.state.lock();
        if state.is_retired {
            return;
        }
        let is_expiry_due = state.expiry_alarm.clear_if_due(now);
        drop(state);
        if is_expiry_due {
            self.expire(now);
        }
        let coordinator = self.coordinator.lock();
        let mut state = self.state.lock();
        state.store_alarm.clear_if_due(now);
        // An alarm that is set can stay: a group that has become idle since then expires later.
        if state.expiry_alarm.due().is_none() {
            self.plan_expiry(coordinator.offsets(), &mut state);
        }
        drop(coordinator);
        let unsynced: Vec<_> = state
            .unstored
            .values()
            .filter_map(|unstored| unstored.records.clone())
            .collect();
        drop(state);
        // Ignore errors here, because the receipt of a commit reports them. The next commit tries
        // again to store what could not be stored now.
        unsynced
            .iter()
            .for_each(|(partition, records)| drop(partition.wait_durable(records, None)));
        if let Err(error) = self.append() {
            self.upkeep.health.failed(Activity::Commit, &error);
        }
    }
}

/// The receipt of commits, some of which may wait for their records to become durable.
struct Committing {
    offsets: Arc<OffsetLog>,
    /// The changed keys, with their change numbers. Later changes of these keys are not waited for.
    changes: Vec<(u64, Key)>,
    /// The log, and its end at the time when all these changes were in it.
    end: OnceLock<LogRecords>,
}

impl Pending<()> for Committing {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        while self.end.get().is_none()
            && let awaited @ [_, ..] = &self.offsets.awaited(&self.changes)[..]
        {
            let mut answers = awaited
                .iter()
                .map(|(partition, records)| partition.wait_durable(records, waker));
            if !answers.try_fold(true, |all, answer| {
                answer.map(|is_durable| all && is_durable)
            })? {
                return Ok(None);
            }
            self.offsets.append()?;
        }
        // Remember the end, and do not read it anew on each call: a log that is reopened meanwhile
        // may have lost the changes.
        let (log, end) = self.end.get_or_init(|| {
            self.offsets
                .log
                .lock()
                .as_ref()
                .map(all_records)
                .expect("the log has all of them")
        });
        Ok(log.wait_durable(end, waker)?.then_some(()))
    }
}

impl State {
    /// Notes that the log differs from the coordinator for a key.
    fn mark(&mut self, key: Key, before: Option<Committed>, records: Option<LogRecords>) {
        self.last_change += 1;
        let change = self.last_change;
        let first = || Unstored {
            stored: before.clone(),
            stored_change: change - 1,
            ..Unstored::default()
        };
        let unstored = self.unstored.entry(key).or_insert_with(first);
        let replaced = before
            .zip(unstored.records.take())
            .map(|(committed, records)| (unstored.change, committed, records));
        if records.is_none() {
            unstored.earlier = None;
        } else if unstored
            .earlier
            .as_ref()
            .is_none_or(|(.., (partition, records))| partition.has_lost(records))
        {
            unstored.earlier = replaced;
        }
        unstored.change = change;
        unstored.records = records;
    }
}

impl Unstored {
    /// The records that have to be durable before the log has this change or a later one.
    fn awaited(&self, change: u64) -> Option<LogRecords> {
        let earlier = self
            .earlier
            .as_ref()
            .filter(|(earlier, ..)| *earlier >= change)
            .map(|(.., records)| records);
        earlier
            .or(self.records.as_ref())
            .filter(|_| self.stored_change < change)
            .cloned()
    }

    /// The earlier commit and its change number, if its records are durable and those of the last
    /// commit are not.
    fn durable_earlier(&self) -> Option<(u64, Committed)> {
        let (change, committed, records) = self.earlier.as_ref().filter(|_| !self.is_ready())?;
        are_durable(records).then(|| (*change, committed.clone()))
    }

    fn is_ready(&self) -> bool {
        self.records.as_ref().is_none_or(are_durable)
    }

    /// Whether the records before the offset were lost in a failed sync, or truncated.
    fn is_lost(&self) -> bool {
        self.records
            .as_ref()
            .is_some_and(|(partition, records)| partition.has_lost(records))
    }
}

fn are_durable((partition, records): &LogRecords) -> bool {
    // In this order, so that a truncation in between is noticed.
    partition.durable_offset() >= records.next_offset && !partition.has_lost(records)
}

fn all_records(log: &StateLog) -> LogRecords {
    (log.partition().clone(), log.end())
}

/// The record for an offset, or its tombstone.
pub(crate) fn offset_change(key: &Key, committed: Option<&Committed>, now: Timestamp) -> Change {
    Change {
        key: encode_key(key),
        value: committed.map(|committed| encode_offset(committed, now)),
    }
}

/// Replaces the content of the log by `offsets`, durably. No [`OffsetLog`] may have loaded the log.
/// After a crash, the log may have only some of the offsets.
#[cfg(feature = "cluster")]
pub(crate) fn replace_stored_offsets(
    log: &Partition,
    offsets: &Offsets,
    now: Timestamp,
) -> Result<()> {
    log.delete_here(log.log_end_offset())?;
    let mut entries = Vec::new();
    for (name, number) in &offsets.expired.0 {
        let value = encode_group(GroupRecord::Expired(*number));
        entries.push(Change {
            key: encode_key(&(name.clone(), None)),
            value: Some(value),
        });
    }
    for (name, group) in &offsets.groups {
        for (partition, committed) in &group.partitions {
            let key = (name.clone(), Some(partition.clone()));
            entries.push(offset_change(&key, Some(committed), now));
        }
    }
    let mut log = StateLog::open(log.clone(), Form::Plain)?;
    log.append(&entries)?;
    log.sync()
}

// Kafka's forms, in big-endian: `OffsetCommitKey`, `OffsetCommitValue` 4, `GroupMetadataKey`,
// `GroupMetadataValue` 3.
const OFFSET_KEY: i16 = 1;
const GROUP_KEY: i16 = 2;
const OFFSET_VERSION: i16 = 4;
const GROUP_VERSION: i16 = 3;
/// The protocol type of a group whose offsets have expired. Kafka has no such record.
const EXPIRED_TYPE: &str = "expired";

fn put_string(bytes: &mut Vec<u8>, text: &str) {
    bytes.extend((text.len() as u16).to_be_bytes());
    bytes.extend(text.as_bytes());
}

fn encode_key((group, partition): &Key) -> Vec<u8> {
    let mut key = if partition.is_some() {
        OFFSET_KEY
    } else {
        GROUP_KEY
    }
    .to_be_bytes()
    .to_vec();
    put_string(&mut key, group);
    if let Some(TopicPartition { topic, partition }) = partition {
        put_string(&mut key, topic);
        key.extend(partition.to_be_bytes());
    }
    key
}

fn encode_offset(committed: &Committed, now: Timestamp) -> Vec<u8> {
    let Committed {
        topic_id,
        offset,
        revision,
        leader_epoch,
    } = committed;
    let mut value = OFFSET_VERSION.to_be_bytes().to_vec();
    value.extend(offset.offset.to_be_bytes());
    value.extend(leader_epoch.map_or(-1, u32::cast_signed).to_be_bytes());
    // Kafka's compact string: the length plus one, as a varint of one or two bytes.
    match offset.metadata.len() + 1 {
        len @ ..0x80 => value.push(len as u8),
        len => value.extend([len as u8 | 0x80, (len >> 7) as u8]),
    }
    value.extend(offset.metadata.as_bytes());
    value.extend(now.as_millis().to_be_bytes());
    let has_revision = *revision != Revision::default();
    value.push(1 + u8::from(has_revision)); // the number of tagged fields
    value.extend([0, 16]); // field 0, of 16 bytes
    value.extend(topic_id.to_be_bytes());
    if has_revision {
        value.extend([100, 12]); // field 100, which Kafka does not use, of 12 bytes
        value.extend(revision.truncations.to_be_bytes());
        value.extend(revision.purges.to_be_bytes());
    }
    value
}

fn encode_group(record: GroupRecord) -> Vec<u8> {
    let (protocol_type, generation, since) = match record {
        GroupRecord::EmptySince(since) => ("consumer", 0, since),
        GroupRecord::Expired(number) => (EXPIRED_TYPE, number, -1),
    };
    let mut value = GROUP_VERSION.to_be_bytes().to_vec();
    put_string(&mut value, protocol_type);
    value.extend(generation.to_be_bytes());
    value.extend([0xff; 4]); // no assignor, no leader
    value.extend(since.to_be_bytes());
    value.extend([0; 4]); // no members
    value
}

/// Decodes a record into an offset, or the state of a group. A tombstone has neither.
fn decode(
    key: &[u8],
    value: Option<&[u8]>,
) -> Result<(Key, Option<Committed>, Option<GroupRecord>)> {
    let damaged = || error!(Corrupt, "the record does not have the form of a commit");
    let (mut key, mut value) = (Fields(key), value.map(Fields));
    let kind = key.take().map(i16::from_be_bytes).ok_or_else(damaged)?;
    let version = value
        .as_mut()
        .map(|value| value.take().map(i16::from_be_bytes).ok_or_else(damaged))
        .transpose()?;
    if !matches!(
        (kind, version),
        (OFFSET_KEY, None | Some(OFFSET_VERSION)) | (GROUP_KEY, None | Some(GROUP_VERSION))
    ) {
        bail!(
            Unsupported,
            "a later version of annals has written this commit: key {kind}, value {version:?}"
        );
    }
    let is_offset = kind == OFFSET_KEY;
    let name = key.string().ok_or_else(damaged)?;
    let partition = if is_offset {
        Some(key.partition().ok_or_else(damaged)?)
    } else {
        None
    };
    let committed = value
        .as_mut()
        .filter(|_| is_offset)
        .map(|value| value.committed().ok_or_else(damaged))
        .transpose()?;
    let about_group = value
        .as_mut()
        .filter(|_| !is_offset)
        .map(|value| value.group().ok_or_else(damaged))
        .transpose()?;
    Ok(((name, partition), committed, about_group))
}

/// The bytes of a key or a value that are not decoded yet.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        self.0.split_off(..N)?.try_into().ok()
    }

    fn text(&mut self, len: usize) -> Option<Arc<str>> {
        std::str::from_utf8(self.0.split_off(..len)?)
            .ok()
            .map(Arc::from)
    }

    fn string(&mut self) -> Option<Arc<str>> {
        let len = self.take().map(u16::from_be_bytes)?;
        self.text(len.into())
    }

    fn partition(&mut self) -> Option<TopicPartition> {
        Some(TopicPartition {
            topic: self.string()?,
            partition: self.take().map(u32::from_be_bytes)?,
        })
    }

    fn committed(&mut self) -> Option<Committed> {
        let offset = self.take().map(u64::from_be_bytes)?;
        let leader_epoch = self.take().map(i32::from_be_bytes)?;
        let [first] = self.take()?;
        let high = if first < 0x80 {
            0
        } else {
            usize::from(self.take::<1>()?[0])
        };
        let metadata = self.text((usize::from(first & 0x7f) | high << 7).checked_sub(1)?)?;
        self.take::<8>()?;
        let [field_count @ (1 | 2), 0, 16] = self.take()? else {
            return None;
        };
        let topic_id = self.take().map(u128::from_be_bytes)?;
        let mut revision = Revision::default();
        if field_count == 2 {
            self.take().filter(|field| *field == [100, 12])?;
            revision.truncations = self.take().map(u64::from_be_bytes)?;
            revision.purges = self.take().map(u32::from_be_bytes)?;
        }
        Some(Committed {
            topic_id,
            offset: CommittedOffset { offset, metadata },
            revision,
            leader_epoch: leader_epoch.try_into().ok(),
        })
    }

    fn group(&mut self) -> Option<GroupRecord> {
        let protocol_type = self.string()?;
        let generation = self.take().map(u32::from_be_bytes)?;
        self.take::<4>()?;
        let since = self.take().map(i64::from_be_bytes)?;
        Some(if &*protocol_type == EXPIRED_TYPE {
            GroupRecord::Expired(generation)
        } else {
            GroupRecord::EmptySince(since)
        })
    }
}
