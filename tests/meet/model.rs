//! What each partition has, and what each reader must see.
//!
//! The model does not predict offsets, because markers take some, and a write can be in doubt.
//! After each step it reads what is new in the logs, and checks that against what was sent. Each
//! record has a header with its number in the model.

use crate::features::{Effects, Feature};
use annals::{
    Broker, Compaction, Durability, Isolation, Partition, RecordBuf, RecordRef, Result,
    TopicOptions,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Operators and readers work on the first two. The last one gets the results of readers, and some
/// records of writers between them.
pub const TOPICS: [&str; 3] = ["left", "right", "results"];
pub const RESULTS: usize = 2;

pub const ID_HEADER: &str = "id";

/// The index of a record in [`Model::entries`].
pub type Id = usize;
/// The index of a transaction in [`Model::transactions`].
pub type TransactionId = usize;

/// A partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place {
    pub topic: usize,
    pub partition: u32,
}

impl Place {
    pub fn open(self, broker: &Broker) -> Result<Partition> {
        broker.topic(TOPICS[self.topic])?.partition(self.partition)
    }
}

/// A record that was sent.
#[derive(Clone)]
pub struct Entry {
    pub place: Place,
    pub key: String,
    /// `None` for a tombstone.
    pub value: Option<Vec<u8>>,
    pub transaction: Option<TransactionId>,
    pub sent_at: Duration,
    /// Known from a receipt, or from the log.
    pub offset: Option<u64>,
    pub presence: Presence,
    /// Compaction was allowed to remove the record at some time.
    pub may_be_compacted: bool,
    /// What was allowed to move the start of the log past the record.
    pub deletable_by: Option<Feature>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Not acknowledged. The record may appear in the log once, at any time.
    Possible,
    /// Acknowledged, and not yet found in the log.
    Expected,
    /// Was in the log before a power cut, and was not durable.
    AtRisk,
    Stored,
    /// Refused, truncated or lost. The record must not appear in the log any more.
    Absent,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Open,
    Committed,
    Aborted,
    /// The first reader that returns or passes one of its records decides.
    InDoubt,
}

#[derive(Clone)]
pub struct Transaction {
    pub status: Status,
    pub entries: Vec<Id>,
    pub places: BTreeSet<Place>,
    pub expires_at: Duration,
    /// Something has happened that allows the broker to abort it.
    pub is_threatened: bool,
    /// It has ended in all partitions, and holds up no reader.
    pub is_settled: bool,
}

#[derive(Clone, Default)]
pub struct Log {
    /// The records in the order of their offsets, including those before the start.
    pub stored: Vec<Id>,
    /// The records that were sent and not found yet.
    pub pending: Vec<Id>,
    pub start: u64,
    pub end: u64,
    pub durable_end: u64,
    pub stable_end: u64,
    /// A truncation or the removal of a tombstone may send readers back to the start.
    pub may_rewind: bool,
    pub was_truncated: bool,
    /// Records of a transaction were deleted. A restart may then abort all that write here.
    has_cut_transaction: bool,
}

/// How far a reader is.
#[derive(Clone, Default)]
pub struct Progress {
    /// What the present handle has returned, and has not committed.
    pub delivered: BTreeSet<Id>,
    /// What a new handle need not return.
    pub finished: BTreeMap<Id, Finish>,
    /// The present handle may lose partitions, and return uncommitted records again.
    pub may_lose_partitions: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finish {
    /// The record must not come again.
    Committed,
    /// The record may come again.
    Uncertain,
    /// The record comes again if and only if this transaction, which is in doubt, was aborted.
    With(TransactionId),
}

/// What the process has sent so far.
#[derive(Clone, Default)]
pub struct Results {
    /// Counts the deletions of the process. Each result names it.
    pub generation: u32,
    /// The next offset to check in the topic of results.
    pub offset: u64,
    pub counts: BTreeMap<String, u64>,
}

/// A record as a reader has returned it.
pub struct Seen<'a> {
    pub id: Id,
    pub offset: u64,
    pub key: &'a [u8],
    pub value: Option<&'a [u8]>,
}

impl<'a> Seen<'a> {
    /// `None` for a result of the process.
    pub fn of(record: &RecordRef<'a>) -> Option<Self> {
        Some(Self {
            id: parse_id(record.header(ID_HEADER)?),
            offset: record.offset(),
            key: record.key().unwrap(),
            value: (!record.is_tombstone()).then(|| record.value()),
        })
    }
}

pub fn parse_id(header: &[u8]) -> Id {
    str::from_utf8(header).unwrap().parse().unwrap()
}

/// A record that a reader has not returned, although it has returned a later one.
#[derive(Clone)]
pub struct Passed {
    reader: Feature,
    id: Id,
    finish: Option<Finish>,
}

#[derive(Clone, Default)]
pub struct Model {
    pub entries: Vec<Entry>,
    pub transactions: Vec<Transaction>,
    pub logs: BTreeMap<Place, Log>,
    pub settings: [TopicOptions; TOPICS.len()],
    pub has_disk_limit: bool,
    /// The highest age that the broker may ascribe to the history.
    pub time: Duration,
    pub readers: BTreeMap<Feature, Progress>,
    /// The records that the stream has rejected.
    pub rejected: BTreeSet<Id>,
    pub results: Results,
    pub effects: Effects,
    /// These are judged when the starts of the logs are known again.
    pub passed: Vec<Passed>,
}

/// Writers.
impl Model {
    pub fn begin(&mut self, timeout: Duration) -> TransactionId {
        self.transactions.push(Transaction {
            status: Status::Open,
            entries: Vec::new(),
            places: BTreeSet::new(),
            expires_at: self.time + timeout,
            is_threatened: false,
            is_settled: false,
        });
        self.transactions.len() - 1
    }

    /// Notes a record that is about to be sent.
    pub fn send(
        &mut self,
        place: Place,
        key: String,
        value: Option<Vec<u8>>,
        transaction: Option<TransactionId>,
    ) -> Id {
        let id = self.entries.len();
        self.entries.push(Entry {
            place,
            key,
            value,
            transaction,
            sent_at: self.time,
            offset: None,
            presence: Presence::Possible,
            may_be_compacted: false,
            deletable_by: None,
        });
        self.log(place).pending.push(id);
        if let Some(number) = transaction {
            let transaction = &mut self.transactions[number];
            transaction.entries.push(id);
            transaction.places.insert(place);
            transaction.is_threatened |= self.logs[&place].has_cut_transaction;
        }
        id
    }

    pub fn record(&self, id: Id) -> RecordBuf {
        let entry = &self.entries[id];
        let record = match &entry.value {
            Some(value) => RecordBuf::new(value.clone()),
            None => RecordBuf::tombstone(),
        };
        record.key(&entry.key).header(ID_HEADER, id.to_string())
    }

    /// Notes that an unacknowledged record is sent again. A power cut may have lost its first copy.
    pub fn send_again(&mut self, id: Id) {
        let entry = &mut self.entries[id];
        if entry.presence == Presence::Absent {
            entry.presence = Presence::Possible;
            entry.offset = None;
            self.logs.entry(entry.place).or_default().pending.push(id);
        }
    }

    pub fn acknowledge(&mut self, id: Id, offset: Option<u64>) {
        let entry = &mut self.entries[id];
        if let Some(offset) = offset {
            let known = *entry.offset.get_or_insert(offset);
            assert_eq!(offset, known, "record {id} is acknowledged twice");
        }
        if entry.presence == Presence::Possible {
            entry.presence = Presence::Expected;
        }
    }

    /// The broker has said that it has not stored the record. Its transaction goes on without it.
    pub fn refuse(&mut self, id: Id) {
        self.entries[id].presence = Presence::Absent;
        if let Some(number) = self.entries[id].transaction {
            self.transactions[number].entries.retain(|it| *it != id);
        }
    }

    /// The broker has said that the transaction is committed.
    pub fn commit(&mut self, number: TransactionId) {
        self.decide(number, Status::Committed, "its commit has succeeded");
        for id in self.transactions[number].entries.clone() {
            assert!(
                !self.is_removed(id),
                "transaction {number} is committed without its record {id}"
            );
            self.acknowledge(id, None);
        }
    }

    /// The commit has failed, and the broker has not said how.
    pub fn doubt(&mut self, number: TransactionId) {
        let transaction = &mut self.transactions[number];
        if transaction.status == Status::Open {
            transaction.status = Status::InDoubt;
        }
    }

    #[track_caller]
    pub fn decide(&mut self, number: TransactionId, outcome: Status, evidence: &str) {
        let status = &mut self.transactions[number].status;
        assert!(
            matches!(*status, Status::Open | Status::InDoubt) || *status == outcome,
            "transaction {number} is {status:?}, but {evidence}"
        );
        *status = outcome;
    }

    /// The producers of all open transactions are gone.
    pub fn abandon_transactions(&mut self) {
        for transaction in &mut self.transactions {
            if transaction.status == Status::Open {
                transaction.status = Status::Aborted;
            }
        }
    }

    /// Allows the broker to abort the transactions that have written to a topic.
    pub fn threaten_transactions(&mut self, topic: usize) {
        for transaction in &mut self.transactions {
            if transaction.places.iter().any(|it| it.topic == topic) {
                transaction.is_threatened = true;
            }
        }
    }

    /// Whether a transaction has held up the readers of a topic when the logs were last read.
    pub fn is_held_up(&self, topic: usize) -> bool {
        let mut logs = self.places(topic).map(|place| &self.logs[&place]);
        logs.any(|log| log.stable_end < log.end)
    }

    /// Whether a transaction may hold up the readers of a partition.
    pub fn may_be_held_up(&self, place: Place) -> bool {
        let mut all = self.transactions.iter();
        all.any(|it| !it.is_settled && it.places.contains(&place))
    }
}

/// The logs.
impl Model {
    pub fn log(&mut self, place: Place) -> &mut Log {
        self.logs.entry(place).or_default()
    }

    pub fn places(&self, topic: usize) -> impl Iterator<Item = Place> + use<> {
        (0..self.settings[topic].partitions).map(move |partition| Place { topic, partition })
    }

    pub fn all_places(&self) -> Vec<Place> {
        let topics = 0..TOPICS.len();
        topics.flat_map(|topic| self.places(topic)).collect()
    }

    pub fn status(&self, id: Id) -> Status {
        let transaction = self.entries[id].transaction;
        transaction.map_or(Status::Committed, |it| self.transactions[it].status)
    }

    /// Whether the record is known to be in the log no longer.
    fn is_removed(&self, id: Id) -> bool {
        let entry = &self.entries[id];
        let start = self.logs[&entry.place].start;
        entry.presence == Presence::Absent || entry.offset.is_some_and(|it| it < start)
    }

    pub fn may_be_gone(&self, id: Id) -> bool {
        self.entries[id].may_be_compacted || self.is_removed(id)
    }

    /// Removes the records of a partition that `is_lost` accepts by their offset.
    pub fn lose(&mut self, place: Place, is_lost: impl Fn(u64) -> bool) {
        let log = self.logs.entry(place).or_default();
        log.stored.retain(|id| {
            let entry = &mut self.entries[*id];
            if is_lost(entry.offset.unwrap()) {
                entry.presence = Presence::Absent;
            }
            entry.presence == Presence::Stored
        });
    }

    /// Forgets all records of a topic, which is deleted or replaced.
    pub fn clear_topic(&mut self, topic: usize) {
        self.threaten_transactions(topic);
        for entry in &mut self.entries {
            if entry.place.topic == topic {
                entry.presence = Presence::Absent;
            }
        }
        for (place, log) in &mut self.logs {
            if place.topic == topic {
                *log = Log::default();
            }
        }
    }

    /// Gives one topic the records that it has in the model of a backup.
    pub fn restore_topic(&mut self, topic: usize, backup: &Self) {
        self.clear_topic(topic);
        // The stream reads the topic again, and rejects those records that the backup really has.
        (self.rejected).retain(|id| self.entries[*id].place.topic != topic);
        self.settings[topic] = backup.settings[topic];
        // The outcome of a transaction in the backup may differ from that in the other topics.
        let mut copies = BTreeMap::new();
        for place in backup.places(topic) {
            let log = backup.logs[&place].clone();
            for id in log.stored.iter().chain(&log.pending) {
                let mut entry = backup.entries[*id].clone();
                entry.transaction = entry.transaction.map(|number| {
                    *copies.entry(number).or_insert_with(|| {
                        self.transactions.push(backup.transactions[number].clone());
                        self.transactions.len() - 1
                    })
                });
                self.entries[*id] = entry;
            }
            self.logs.insert(place, log);
        }
    }

    /// After a power cut, the records that were not durable have to be found again.
    pub fn cut_power(&mut self) {
        for log in self.logs.values_mut() {
            let is_durable = |id: &Id| self.entries[*id].offset < Some(log.durable_end);
            let at_risk = log.stored.split_off(log.stored.partition_point(is_durable));
            log.pending.splice(..0, at_risk);
            for id in &log.pending {
                let entry = &mut self.entries[*id];
                if entry.offset >= Some(log.durable_end) {
                    entry.presence = Presence::AtRisk;
                }
            }
            log.end = log.end.min(log.durable_end);
            log.stable_end = 0;
        }
    }

    /// Notes what the broker may remove and abort from now on. Call it before the broker can.
    pub fn grant_permissions(&mut self) {
        for place in self.all_places() {
            let settings = self.settings[place.topic];
            let log = self.log(place).clone();
            for id in log.stored.iter().chain(&log.pending) {
                let entry = &mut self.entries[*id];
                match settings.retention.age() {
                    Some(age) if self.time >= entry.sent_at + age => {
                        entry.deletable_by = Some(Feature::Retention);
                    }
                    Some(_) if self.has_disk_limit => {
                        entry.deletable_by.get_or_insert(Feature::DiskLimit);
                    }
                    _ => {}
                }
            }
            if let Compaction::ByKey(tombstone_age) = settings.compaction {
                self.permit_compaction(place, &log.stored, tombstone_age);
            }
        }
        for transaction in &mut self.transactions {
            let may_lose = |id: &Id| self.entries[*id].deletable_by.is_some();
            let is_cut = |place: &Place| self.logs[place].has_cut_transaction;
            transaction.is_threatened |= self.time >= transaction.expires_at
                || transaction.entries.iter().any(may_lose)
                || transaction.places.iter().any(is_cut);
        }
    }

    fn permit_compaction(&mut self, place: Place, stored: &[Id], tombstone_age: Duration) {
        let mut later_keys = BTreeSet::new();
        for &id in stored.iter().rev() {
            if matches!(self.status(id), Status::Open | Status::Aborted) {
                continue;
            }
            let entry = &mut self.entries[id];
            let is_replaced = !later_keys.insert(entry.key.clone());
            let is_expired = entry.value.is_none() && self.time >= entry.sent_at + tombstone_age;
            entry.may_be_compacted |= is_replaced || is_expired;
            self.log(place).may_rewind |= is_expired;
        }
    }

    /// Reads what is new in all logs, and checks all that has happened since the last call. This
    /// causes no sync.
    pub fn observe(&mut self, broker: &Broker) -> Result<()> {
        for place in self.all_places() {
            self.read_new_records(place, &place.open(broker)?)?;
        }
        self.grant_permissions();
        for place in self.all_places() {
            self.check_pending(place);
        }
        for passed in std::mem::take(&mut self.passed) {
            self.check_passed(passed);
        }
        Ok(())
    }

    fn read_new_records(&mut self, place: Place, partition: &Partition) -> Result<()> {
        let end = partition.log_end_offset();
        let known_end = self.log(place).end;
        assert!(end >= known_end, "{place:?} ends at {end}, not {known_end}");
        let from = known_end.max(partition.log_start_offset());
        let reader = partition.read(from).until(end).level(Durability::Written);
        for records in reader.isolation(Isolation::ReadUncommitted) {
            for seen in records?.iter().filter_map(|it| Seen::of(&it)) {
                self.store(place, &seen);
                self.log(place).end = seen.offset + 1;
            }
        }
        let start = partition.log_start_offset();
        let log = self.logs.get_mut(&place).unwrap();
        log.end = end;
        // In a cluster, each of these calls asks the leader.
        if log.durable_end < end {
            log.durable_end = log.durable_end.max(partition.durable_offset());
        }
        if log.stable_end != end {
            log.stable_end = partition.last_stable_offset().min(end);
        }
        for id in &log.stored {
            let entry = &self.entries[*id];
            if (log.start..start).contains(&entry.offset.unwrap()) {
                let Some(cause) = entry.deletable_by else {
                    panic!("{place:?} begins at {start}, so record {id} is deleted too early");
                };
                self.effects.note(cause, place.topic);
                log.has_cut_transaction |= entry.transaction.is_some();
            }
        }
        log.start = log.start.max(start);
        Ok(())
    }

    fn store(&mut self, place: Place, seen: &Seen<'_>) {
        let Seen { id, offset, .. } = *seen;
        self.check_bytes(seen);
        let entry = &mut self.entries[id];
        assert_eq!(entry.place, place, "record {id} is in another partition");
        assert!(
            !matches!(entry.presence, Presence::Stored | Presence::Absent),
            "record {id} is {:?}, and appears at offset {offset}",
            entry.presence
        );
        entry.presence = Presence::Stored;
        entry.offset = Some(offset);
        let transaction = entry.transaction;
        let log = self.logs.get_mut(&place).unwrap();
        let overtaker = log.stored.iter().find(|other| {
            **other > id
                && transaction.is_some()
                && self.entries[**other].transaction == transaction
        });
        assert_eq!(overtaker, None, "record {id} was overtaken");
        log.stored.push(id);
    }

    fn check_pending(&mut self, place: Place) {
        let log = self.logs.get_mut(&place).unwrap();
        let last_offset = log.stored.last().and_then(|id| self.entries[*id].offset);
        log.pending.retain(|id| {
            let entry = &mut self.entries[*id];
            let is_excused = entry.may_be_compacted || entry.deletable_by.is_some();
            match entry.presence {
                Presence::Possible => return true,
                Presence::Stored | Presence::Absent => return false,
                Presence::Expected => assert!(is_excused, "acknowledged record {id} is missing"),
                Presence::AtRisk => assert!(
                    is_excused || entry.offset > last_offset,
                    "record {id} is lost, and a later one is not"
                ),
            }
            entry.presence = Presence::Absent;
            false
        });
    }

    fn check_bytes(&self, seen: &Seen<'_>) {
        let (id, entry) = (seen.id, &self.entries[seen.id]);
        assert!(
            seen.key == entry.key.as_bytes() && seen.value == entry.value.as_deref(),
            "record {id} has other bytes"
        );
        let offset = entry.offset.unwrap_or(seen.offset);
        assert_eq!(seen.offset, offset, "record {id} has another offset");
    }
}

/// Readers.
impl Model {
    pub fn progress(&mut self, reader: Feature) -> &mut Progress {
        self.readers.entry(reader).or_default()
    }

    /// Checks a record that a reader of committed records has returned.
    pub fn see(&mut self, reader: Feature, seen: &Seen<'_>) {
        self.check_bytes(seen);
        self.deliver(reader, seen.id);
    }

    /// Checks that a record is committed, that it comes only once, and that none was skipped.
    pub fn deliver(&mut self, reader: Feature, id: Id) {
        let Entry { place, offset, .. } = self.entries[id];
        self.effects.note(reader, place.topic);
        if let Some(number) = self.entries[id].transaction {
            let evidence = format!("{reader:?} has returned its record {id}");
            assert_ne!(self.status(id), Status::Open, "{evidence}");
            self.decide(number, Status::Committed, &evidence);
        }

        let may_rewind = self.log(place).may_rewind;
        let progress = self.progress(reader);
        let is_new = progress.delivered.insert(id) || progress.may_lose_partitions;
        let finish = progress.finished.get(&id).copied();
        if !may_rewind {
            assert!(
                is_new && finish != Some(Finish::Committed),
                "{reader:?} returns record {id} twice"
            );
            if let Some(Finish::With(number)) = finish {
                let evidence = format!("{reader:?} returns record {id} again");
                self.decide(number, Status::Aborted, &evidence);
            }
        }

        // A reader may still have a record at hand that was truncated since.
        if self.entries[id].presence != Presence::Stored {
            return;
        }
        let progress = &self.readers[&reader];
        for &earlier in &self.logs[&place].stored {
            if self.entries[earlier].offset < offset && !progress.delivered.contains(&earlier) {
                let finish = progress.finished.get(&earlier).copied();
                if matches!(finish, None | Some(Finish::With(_))) {
                    self.passed.push(Passed {
                        reader,
                        id: earlier,
                        finish,
                    });
                }
            }
        }
    }

    fn check_passed(&mut self, Passed { reader, id, finish }: Passed) {
        if self.may_be_gone(id) || self.status(id) == Status::Aborted {
            return;
        }
        let evidence = format!("{reader:?} has skipped record {id}");
        match (finish, self.entries[id].transaction) {
            (Some(Finish::With(number)), _) => self.decide(number, Status::Committed, &evidence),
            (_, Some(number)) => {
                let transaction = &self.transactions[number];
                let is_safe = transaction.status == Status::Open && !transaction.is_threatened;
                assert!(!is_safe, "{evidence}, whose transaction is open");
                self.decide(number, Status::Aborted, &evidence);
            }
            (_, None) => panic!("{evidence}"),
        }
    }

    /// Notes that what a reader has returned is committed, or may be.
    pub fn finish(&mut self, reader: Feature, finish: Finish) {
        let progress = self.readers.entry(reader).or_default();
        for id in &progress.delivered {
            let combined = match (progress.finished.get(id).copied(), finish) {
                (Some(Finish::Committed), _) | (_, Finish::Committed) => Finish::Committed,
                (None, _) => finish,
                (Some(Finish::With(number)), _)
                    if self.transactions[number].status == Status::Aborted =>
                {
                    finish
                }
                (Some(_), _) => Finish::Uncertain,
            };
            progress.finished.insert(*id, combined);
        }
    }

    /// The handle of a reader is gone. The next one begins with what is not committed.
    pub fn end_session(&mut self, reader: Feature) {
        let progress = self.progress(reader);
        progress.delivered.clear();
        progress.may_lose_partitions = false;
    }

    /// The records that a reader has yet to return, up to an offset in each log.
    pub fn unread(&mut self, reader: Feature, topic: usize, end: fn(&Log) -> u64) -> Vec<Id> {
        let progress = self.progress(reader).clone();
        let is_read = |id: &Id| match progress.finished.get(id) {
            _ if progress.delivered.contains(id) => true,
            Some(Finish::With(number)) => self.transactions[*number].status != Status::Aborted,
            finish => finish.is_some(),
        };
        let mut unread = self.committed(topic, end);
        unread.retain(|id| !is_read(id) && !self.may_be_gone(*id));
        unread
    }

    /// The committed records of a topic from the start of each log to an offset, whether they are
    /// compacted or not.
    pub fn committed(&self, topic: usize, end: fn(&Log) -> u64) -> Vec<Id> {
        let mut committed = Vec::new();
        for log in self.places(topic).filter_map(|it| self.logs.get(&it)) {
            committed.extend(log.stored.iter().copied().filter(|id| {
                let offset = self.entries[*id].offset.unwrap();
                (log.start..end(log)).contains(&offset) && self.status(*id) == Status::Committed
            }));
        }
        committed
    }

    /// Checks that a reader which has begun at the start of a topic is at the end, and does not
    /// take a deleted value for the last one of its key.
    pub fn check_complete(&mut self, reader: Feature, topic: usize, end: fn(&Log) -> u64) {
        let unread = self.unread(reader, topic, end);
        assert!(
            unread.is_empty(),
            "{reader:?} has ended before the records {unread:?}"
        );
        let delivered = &self.readers[&reader].delivered;
        let mut present_keys = BTreeSet::new();
        for id in self.committed(topic, end) {
            let entry = &self.entries[id];
            if delivered.contains(&id) {
                present_keys.insert(&entry.key);
                if entry.value.is_none() {
                    present_keys.remove(&entry.key);
                }
                continue;
            }
            self.effects.note(Feature::Compaction, topic);
            let is_last = self.last_of_key(id) == id;
            assert!(
                !(is_last && entry.value.is_none() && present_keys.contains(&entry.key)),
                "{reader:?} has a value that the missing tombstone {id} has deleted"
            );
        }
    }

    /// The last record with the key of `id` that is not known to be aborted.
    fn last_of_key(&self, id: Id) -> Id {
        let entry = &self.entries[id];
        let mut stored = self.logs[&entry.place].stored.iter().copied();
        let is_match = |it: &Id| self.entries[*it].key == entry.key;
        let last = stored.rfind(|it| is_match(it) && self.status(*it) != Status::Aborted);
        last.unwrap_or(id)
    }
}
