//! The public handle of a log.
//!
//! A partition is a [`Log`] in this process's directory, or it is [`Routed`] to the party that gives
//! out its offsets. Nothing below this module knows of routes. Above it, only stream processes ask
//! which of the two a partition is.

mod options;
mod reader;
mod routed;
mod segment;
mod state_log;

pub(crate) use crate::record::Condition;
pub use options::PartitionOptions;
pub use reader::Reader;
pub(crate) use reader::TRANSACTION_WAIT;
#[cfg(feature = "cluster")]
pub(crate) use routed::REPLICA_LEVEL;
pub(crate) use routed::ROOM_TIMEOUT;
#[cfg(any(feature = "cluster", feature = "client"))]
pub(crate) use routed::{AtEnd, Route};
pub use segment::Segment;
pub(crate) use state_log::{Change, Form, StateLog, with_repair_advice};

use crate::broker::replication::Done;
use crate::error::unless;
use crate::record::{
    AsRecord, Batch, ClientLimits, Compression, Isolation, Record, RecordRef, Records, SealedBatch,
    Timestamp, TopicPartition,
};
use crate::storage::log::{
    FetchLimits, Fetched, LiveSettings, Log, OffsetQuery, Offsets, ProducerDescription,
    RecoveryReport, Shared, UnreportedErrors, belongs_to_annals, follow, lookup, repair,
};
use crate::storage::segment::Damage;
use crate::storage::settings::TopicOptions;
use crate::storage::topic_kind::TopicKind;
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, RealDirectory};
use crate::sys::health::{Activity, Health, Monitor};
use crate::sys::receipt::{Appended, Durability, DurableLog, Receipt, Refused, Stored};
use crate::{Error, ErrorKind, Result};
use routed::{IfRoutes, Routed};
use std::fmt;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use std::task::Waker;
use std::time::Duration;

/// An open log of records.
///
/// A partition can be opened by itself, as here, or as a part of a [`Topic`](crate::Topic). Clones
/// are the same partition.
///
/// ```
/// use annals::{Partition, Record};
///
/// # let directory = std::env::temp_dir().join(format!("annals-partition-{}", std::process::id()));
/// let log = Partition::open(&directory)?;
/// let stored = log.append([Record::new("first"), Record::new("second")]).wait()?;
/// for records in log.read(stored.offset()) {
///     for record in &records? {
///         println!("{}: {:?}", record.offset(), record.value());
///     }
/// }
/// log.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok::<(), annals::Error>(())
/// ```
///
/// Dropping the last clone does not block. What was appended and not synced stays in the page
/// cache, and the system writes it later.
#[derive(Clone)]
pub struct Partition(Target);

#[derive(Clone)]
enum Target {
    /// If another process writes the log, its offsets are current only after [`Log::refresh`].
    Local(Arc<Log>),
    Routed(IfRoutes<Arc<Routed>>),
}

/// What has become of a producer's batch.
pub(crate) enum Handover {
    Stored(Appended),
    /// The batch is on its way to the leader.
    InFlight,
    /// The batch is unchanged, because a limit of the broker is reached.
    NoRoom,
}

/// The offsets of a log, as far as this process knows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Bounds {
    pub(crate) start: u64,
    /// As [`Partition::last_stable_offset`].
    #[cfg_attr(
        not(feature = "streams"),
        allow(dead_code, reason = "processes use it")
    )]
    pub(crate) stable_end: u64,
    /// As [`Partition::durable_offset`].
    pub(crate) durable_end: u64,
    pub(crate) end: u64,
}

/// How hard [`Partition::refresh_bounds`] tries to hear from a leader.
#[derive(Clone, Copy)]
pub(crate) enum Freshness {
    /// It waits for the time of an election. After that, a replica stands in for the leader.
    Recent,
    /// It waits as long as a read would. Afterwards the bounds cover all acknowledged records.
    Confirmed,
}

/// Sizes, offsets and health of a partition at one moment.
///
#[doc = example!(abc)]
/// log.delete_records(1)?;
/// let stats = log.stats()?;
/// assert_eq!(stats.log_start_offset..stats.log_end_offset, 1..3);
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PartitionStats {
    /// The offset of the first record.
    pub log_start_offset: u64,
    /// All records before this offset survive a power cut.
    pub durable_offset: u64,
    /// The offset that the next record gets.
    pub log_end_offset: u64,
    /// The number of files with records.
    pub segment_count: usize,
    /// The space that these files take, in bytes.
    pub disk_bytes: u64,
    /// Whether the partition keeps its last file open.
    ///
    /// If not, the next append opens it.
    pub is_open: bool,
    /// Whether the partition has stopped, its errors, and its sync times.
    pub health: Health,
}

impl Partition {
    /// The default options, to change them and then open a partition by itself.
    ///
    #[doc = example!(path)]
    /// let settings = TopicOptions::new().retention(Retention::Bytes(1 << 30));
    /// let log = Partition::options().settings(settings).open(&path)?;
    #[doc = example!(end)]
    pub fn options() -> PartitionOptions {
        PartitionOptions::default()
    }

    /// Opens the partition at `path`, and creates the directory if it is missing.
    ///
    /// The partition belongs to the process that opens it. A program that forks has to fork first:
    /// every call in a forked child fails.
    ///
    #[doc = example!(path)]
    /// let log = Partition::open(&path)?;
    /// log.append([Record::new("42")]).wait()?;
    /// log.close()?;
    /// assert_eq!(Partition::open(&path)?.log_end_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Locked`: another process or another handle has it open for writing.
    /// - `Corrupt`: records that were on the disk are damaged or missing. The message says where,
    ///   and nothing was changed. The partition can still be opened for reading, and
    ///   [`Partition::repair`] copies all good records.
    /// - `InvalidInput`: an option is outside its bounds, the partition belongs to a topic, or the
    ///   directory is a broker or a topic.
    /// - `ReadOnly`: this user may not write there.
    /// - `Unsupported`: another version of annals has written the files.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        Self::options().open(path)
    }

    /// Opens the partition at `path` for reading, even while another process writes.
    ///
    /// This takes no lock and changes nothing. Each call catches up with the writer. By default,
    /// readers return only records that are on the disk. All methods that write fail with
    /// [`ReadOnly`](ErrorKind::ReadOnly).
    ///
    /// If records are damaged, those before them can be read. Reading on fails with
    /// [`Corrupt`](ErrorKind::Corrupt). If the writer truncates twice between two calls, readers
    /// fail with [`OutOfRange`](ErrorKind::OutOfRange), also those before the new end. If a sync of
    /// the writer has failed, its next records may become visible only when they are synced. While
    /// the files cannot be read, [`log_end_offset`](Self::log_end_offset) and the other offsets
    /// keep their last values. [`stats`](Self::stats) returns the error.
    ///
    #[doc = example!(path)]
    /// let (writer, viewer) = (Partition::open(&path)?, Partition::open_read_only(&path)?);
    /// writer.append([Record::new("42")]).wait()?;
    /// assert_eq!(viewer.log_end_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such directory, `InvalidInput` if it is a broker or a topic.
    /// `Unsupported` if another version of annals has written the files.
    pub fn open_read_only(path: impl AsRef<Path>) -> Result<Self> {
        Self::options().open_read_only(path)
    }

    /// Appends records as one batch: all of them or none.
    ///
    /// The receipt waits for the durability of the options.
    ///
    /// Without a cluster, the records are in the log when this returns, and readers at the level
    /// `Written` see them.
    ///
    #[doc = example!(log)]
    /// let stored = log.append([Record::new("-5").key("alice"), Record::new("+5").key("bob")]).wait()?;
    /// assert_eq!(stored.offset()..stored.next_offset(), 0..2);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// By the receipt:
    /// - `TooLarge`, `InvalidInput`: the batch is larger than `batch_bytes_max`, or has no record,
    ///   or lacks a key that [`Compaction`](crate::Compaction) needs. Nothing was stored.
    /// - `NoSpace`: the disk is full, or `disk_bytes_max` is reached. Nothing was stored.
    /// - `Corrupt`: the last file is damaged, and the batch could take the place of good ones
    ///   behind the damage. [`Partition::repair`] copies these. Nothing was stored.
    /// - `Conflict`: the records were truncated before they were durable.
    /// - `Io`: this write has failed. `Poisoned`: an earlier write has failed.
    ///   [`Partition::reopen`] goes on with what the disk has.
    /// - `Closed`, `ReadOnly`: this handle cannot write.
    /// - `BufferFull`, `Unavailable`, `OutcomeUnknown`: the other brokers of a cluster have not
    ///   answered in time.
    #[inline]
    pub fn append(&self, records: impl IntoIterator<Item: AsRecord>) -> Receipt {
        self.append_with(self.durability(), records)
    }

    /// Appends records as one batch. The receipt waits for `durability`.
    ///
    #[doc = example!(log)]
    /// log.append_with(Durability::Written, [Record::new("42")]).wait()?; // does not wait for the disk
    /// assert_eq!((log.log_end_offset(), log.durable_offset()), (1, 0));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::append`].
    #[inline]
    pub fn append_with(
        &self,
        durability: Durability,
        records: impl IntoIterator<Item: AsRecord>,
    ) -> Receipt {
        self.append_records(durability, records, None)
    }

    /// Appends records only if the log ends at the offset `expected_end`.
    ///
    /// So two writers cannot both append after the same record.
    ///
    /// ```
    /// # use annals::{ErrorKind, Partition, Record};
    /// # let directory = std::env::temp_dir().join(format!("annals-append-if-{}", std::process::id()));
    /// # let log = Partition::open(&directory)?;
    /// let end = log.log_end_offset();
    /// log.append_if(end, [Record::new("the account is empty")]).wait()?;
    /// let error = log.append_if(end, [Record::new("the account has 5 euros")]).wait().unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::Conflict);
    /// # log.close()?;
    /// # std::fs::remove_dir_all(&directory)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `Conflict` if the log ends elsewhere. Otherwise as for [`Partition::append`]. Only the
    /// receipt says that the records were refused: `flush` and `close` do not.
    pub fn append_if(
        &self,
        expected_end: u64,
        records: impl IntoIterator<Item: AsRecord>,
    ) -> Receipt {
        self.append_records(self.durability(), records, Some(expected_end))
    }

    /// Appends a batch and empties it.
    ///
    /// Use it if the records are not all there at the same time. The batch keeps its memory for the
    /// next ones.
    ///
    #[doc = example!(log)]
    /// let mut batch = Batch::new();
    /// for readings in [["21.5", "21.6"], ["21.7", "21.8"]] {
    ///     readings.iter().for_each(|reading| batch.push(&Record::new(reading)));
    ///     drop(log.append_batch(&mut batch)); // `flush` returns its error
    ///     assert!(batch.is_empty());
    /// }
    /// log.flush().wait()?; // one sync for all
    /// assert_eq!(log.durable_offset(), 4);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::append`]. A batch that was refused still has its records. If a sync or
    /// the other brokers fail, it is empty.
    #[inline]
    pub fn append_batch(&self, batch: &mut Batch) -> Receipt {
        match &self.0 {
            Target::Local(log) => match store(log, batch, None) {
                Ok(records) => appended(log, log.settings.durability(), records),
                Err(error) => self.refused(error, Condition::None),
            },
            Target::Routed(routed) => self.append_routed(routed, batch, Condition::None),
        }
    }

    #[inline(always)]
    fn append_records(
        &self,
        durability: Durability,
        records: impl IntoIterator<Item: AsRecord>,
        expected_end: Option<u64>,
    ) -> Receipt {
        let mut batch = Batch::take_spare();
        for record in records {
            batch.push(&record);
        }
        let condition = || expected_end.map_or(Condition::None, Condition::EndsAt);
        match &self.0 {
            Target::Local(log) => match store(log, &mut batch, expected_end) {
                Ok(records) => {
                    batch.keep_as_spare();
                    appended(log, durability, records)
                }
                Err(error) => self.refused(error, condition()),
            },
            Target::Routed(routed) => self.append_routed(routed, &mut batch, condition()),
        }
    }

    #[inline(never)]
    fn append_routed(
        &self,
        routed: &Arc<Routed>,
        batch: &mut Batch,
        condition: Condition,
    ) -> Receipt {
        let sent = routed.append(batch, condition);
        sent.unwrap_or_else(|error| self.refused(error, condition))
    }

    /// Syncs all records that were appended before this call.
    ///
    #[doc = example!(log)]
    /// log.append_with(Durability::Written, [Record::new("42")]).wait()?;
    /// log.flush().wait()?;
    /// assert_eq!(log.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// By the receipt: `Poisoned` or `Io` if that is not possible. Also the first error of an
    /// append whose receipt was dropped, and in a cluster, of any append since the last call.
    pub fn flush(&self) -> Receipt<()> {
        if let Err(error) = self.check_process() {
            return Receipt::done(Err(error));
        }
        let own = match &self.0 {
            Target::Local(log) => Receipt::appended((), log.clone(), log.bounds.all_appended()),
            Target::Routed(routed) => routed.flush(),
        };
        own.into_flush(self.unreported().of_receipts.clone())
    }

    /// Returns a reader that begins at the offset `from`.
    ///
    /// The first record has this offset, or the next one that exists.
    ///
    #[doc = example!(abc)]
    /// let mut text: Vec<u8> = Vec::new();
    /// for records in log.read(1) {
    ///     text.extend(records?.iter().flat_map(|record| record.value()));
    /// }
    /// assert_eq!(text, b"bc");
    #[doc = example!(end)]
    ///
    /// # Errors
    /// By the reader:
    /// - `OutOfRange`: the record at `from` was deleted, or `from` is beyond the end of the log. In
    ///   a log that is compacted by key, also if the reader was so slow that it has missed
    ///   tombstones: see [`Compaction`](crate::Compaction).
    /// - `Corrupt`: a record is damaged. The message says where.
    /// - `Poisoned`: a write has failed, and what follows may not be on the disk.
    /// - `Io`: a file cannot be read. `Closed`: the partition was closed.
    /// - `Unavailable`: the records are on other brokers of a cluster, and none has responded. Or
    ///   an open transaction holds back the rest of a committed one: see [`Reader`].
    pub fn read(&self, from: u64) -> Reader {
        match &self.0 {
            Target::Local(log) => Reader::of_log(log, from),
            Target::Routed(routed) => Reader::routed(routed, from),
        }
    }

    /// The last record that a reader sees. `None`: there is none.
    ///
    #[doc = example!(abc)]
    /// let last = log.last_record()?.expect("the log is not empty");
    /// assert_eq!((last.len(), last.first().unwrap().value()), (1, &b"c"[..]));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::read`].
    pub fn last_record(&self) -> Result<Option<Records>> {
        loop {
            let last = self.last_stable_record()?;
            let has_producers = self
                .local_log()
                .is_none_or(|log| log.producer_state.is_used());
            let Some(record) = last
                .as_ref()
                .and_then(Records::first)
                .filter(|_| has_producers)
            else {
                return Ok(last);
            };
            // The search begins again if the record was removed meanwhile.
            let found = unless(
                ErrorKind::OutOfRange,
                self.last_of_transaction(record.offset()),
            )?;
            if let Some(found) = found {
                return Ok(found.or(last));
            }
        }
    }

    /// Reads from `offset` on until no transaction is unfinished, and returns the last record.
    fn last_of_transaction(&self, offset: u64) -> Result<Option<Records>> {
        let mut reader = self.read(offset);
        let mut last = None;
        while let Some(records) = reader.next() {
            last = Some(records?);
            if !reader.is_inside_transaction() {
                break;
            }
        }
        Ok(last.map(only_last))
    }

    /// The last record before the first open transaction.
    fn last_stable_record(&self) -> Result<Option<Records>> {
        let routed = match &self.0 {
            Target::Local(log) => return lookup::last_record(log),
            Target::Routed(routed) => routed,
        };
        let mut tried = None;
        loop {
            let offsets = routed.look_up(OffsetQuery::Last)?;
            let Some((last, _)) = offsets.found else {
                return Ok(None);
            };
            // The record may have been deleted or compacted away since the lookup. If the leader
            // names the offset again, that is only the end of a marker or an aborted transaction.
            let is_bound = tried.replace(last) == Some(last);
            let start = if is_bound { offsets.log_start } else { last };
            let found = self.find_last(start..last + 1, |records| Ok(Some(only_last(records))));
            match unless(ErrorKind::OutOfRange, found)? {
                Some(found) if found.is_some() || is_bound => return Ok(found),
                _ => {}
            }
        }
    }

    /// The last thing that `select` finds in the records with these offsets. A log can only be read
    /// forward, so this reads growing ranges from the end backwards.
    pub(crate) fn find_last<T>(
        &self,
        mut offsets: Range<u64>,
        select: impl Fn(Records) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let mut width = 1_u64;
        while !offsets.is_empty() {
            let start = offsets.end.saturating_sub(width).max(offsets.start);
            let (mut reader, mut last) = (self.read(start), None);
            while let Some(records) = reader.next_before(offsets.end)? {
                last = select(records)?.or(last);
            }
            if last.is_some() {
                return Ok(last);
            }
            offsets.end = start;
            width = width.saturating_mul(8);
        }
        Ok(None)
    }

    /// The offset of the first record with this timestamp or a later one.
    ///
    /// Returns `None` if there is no such record.
    ///
    /// Timestamps need not be in order.
    ///
    #[doc = example!(log)]
    /// log.append([10, 20, 30].map(|millis| Record::new("tick").timestamp(Timestamp::from_millis(millis)))).wait()?;
    /// assert_eq!(log.offset_for_time(Timestamp::from_millis(15))?, Some(1));
    /// assert_eq!(log.offset_for_time(Timestamp::from_millis(31))?, None);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::read`].
    #[doc(alias = "offsetsForTimes")]
    pub fn offset_for_time(&self, timestamp: Timestamp) -> Result<Option<u64>> {
        Ok(match &self.0 {
            Target::Local(log) => lookup::first_at(log, timestamp)?.map(|(offset, _)| offset),
            Target::Routed(routed) => {
                let offsets = routed.look_up(OffsetQuery::Time(timestamp.as_millis()))?;
                offsets.found.map(|(offset, _)| offset)
            }
        })
    }

    /// Whether a reader at `level` finds a record at `offset` or later.
    ///
    /// If not, the partition keeps `waker`, and calls it when the answer may have changed. It also
    /// calls it when the log is truncated, reopened or closed. For a wait that can be cancelled,
    /// use [`Reader::readable`].
    ///
    #[doc = example!(abc)]
    /// let waker = std::task::Waker::noop(); // in a future: `context.waker()`
    /// assert!(log.poll_readable(2, Durability::Durable, waker)?);
    /// assert!(!log.poll_readable(3, Durability::Durable, waker)?);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Closed` if the partition was closed, `Poisoned` if a write has failed. `Io` if a sync or a
    /// read fails.
    pub fn poll_readable(&self, offset: u64, level: Durability, waker: &Waker) -> Result<bool> {
        self.poll_isolated(offset, level, Isolation::ReadCommitted, waker)
    }

    /// The offset of the first record that is not deleted.
    ///
    /// A broker of a cluster without a replica asks the leader, as for the
    /// [end](Self::log_end_offset).
    ///
    #[doc = example!(abc)]
    /// log.delete_records(2)?;
    /// assert_eq!(log.log_start_offset(), 2);
    #[doc = example!(end)]
    pub fn log_start_offset(&self) -> u64 {
        match &self.0 {
            Target::Local(log) => refreshed(log).bounds.start(),
            Target::Routed(routed) => routed.start(),
        }
    }

    /// The offset before which all records survive a power cut.
    ///
    /// In a cluster, this is the [end of the log](Self::log_end_offset).
    ///
    #[doc = example!(abc)]
    /// log.append_with(Durability::Written, [Record::new("d")]).wait()?;
    /// assert_eq!((log.durable_offset(), log.log_end_offset()), (3, 4));
    #[doc = example!(end)]
    pub fn durable_offset(&self) -> u64 {
        match &self.0 {
            Target::Local(log) => refreshed(log).bounds.durable(),
            Target::Routed(routed) => routed.refresh().end,
        }
    }

    /// The offset that the next record gets.
    ///
    /// In a cluster, this asks the leader, so it covers all records that any broker has
    /// acknowledged. If no leader responds in the time of an election, by default two seconds, it
    /// returns the last known end.
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.log_end_offset(), 3);
    #[doc = example!(end)]
    pub fn log_end_offset(&self) -> u64 {
        match &self.0 {
            Target::Local(log) => refreshed(log).bounds.end(),
            Target::Routed(routed) => routed.refresh().end,
        }
    }

    /// The offset of the first open transaction, or else the end of the log.
    ///
    /// Readers of committed records stop there: see [`Isolation`].
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.last_stable_offset(), log.log_end_offset()); // no transaction is open
    #[doc = example!(end)]
    #[doc(alias = "LSO")]
    pub fn last_stable_offset(&self) -> u64 {
        match &self.0 {
            Target::Local(log) => refreshed(log).bounds.stable_end(Durability::Written),
            Target::Routed(routed) => {
                routed.refresh();
                routed.readable_end(Isolation::ReadCommitted)
            }
        }
    }

    /// Deletes all records before the offset `before`, and returns the new start offset.
    ///
    /// Readers do not return deleted records, also after a restart. The space of whole files
    /// becomes free. This needs no free space on the disk. To erase the deleted records that share
    /// a file with others, call [`Partition::compact`].
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.delete_records(2)?, 2);
    /// assert_eq!(log.read(0).next().unwrap().unwrap_err().kind(), ErrorKind::OutOfRange);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `OutOfRange` if the log ends before this offset. `Poisoned` or `Io` if a write has failed.
    /// `Closed` or `ReadOnly` if this handle cannot write.
    #[doc(alias = "deleteRecords")]
    pub fn delete_records(&self, before: u64) -> Result<u64> {
        self.ensure_not_internal()?;
        self.delete_here(before)
    }

    /// Removes all records from the offset `from` on, and returns the new end.
    ///
    /// The whole batch that contains `from` is removed, so the new end can be before `from`. It
    /// can also be after `from`, because the [transactions](crate::Transaction) of the records that
    /// stay keep their markers.
    ///
    /// Later records get these offsets again. A receipt for a removed record fails with
    /// [`Conflict`](ErrorKind::Conflict), and so does the next flush of each producer. So can the
    /// next transaction of a producer that has lost records here, but not those after it. A reader
    /// that has read on behind the new end fails with [`OutOfRange`](ErrorKind::OutOfRange).
    ///
    /// Consumer groups keep what they have committed. The consumers of a group that was beyond the
    /// new end follow their [`reset_beyond_end`](crate::ConsumerOptions::reset_beyond_end), even if
    /// the log has grown again. Only the last truncation is remembered for this, so set such a
    /// group back before the next one.
    ///
    /// What [compaction](crate::Compaction) has removed does not come back. So a key can be left
    /// without any value, and the new end can be far before `from`. A reader that has not seen the
    /// removed records may keep an older value: a [`Table`](crate::Table) begins again.
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.truncate(1)?, 1);
    /// assert_eq!(log.append([Record::new("another b")]).wait()?.offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `OutOfRange` if the record is deleted, `Corrupt` if one before it in the same file is
    /// damaged, or the file before. `Conflict` if a transaction begins before `from` and has its
    /// marker after a record that would be removed, or if an open one would lose records. The
    /// message says where it begins. `Unsupported` in a cluster. `Poisoned` or `Io` if a write has
    /// failed. `Closed` or `ReadOnly` if this handle cannot write.
    pub fn truncate(&self, from: u64) -> Result<u64> {
        self.ensure_not_internal()?;
        self.truncate_here(from)
    }

    /// Erases all replaced, deleted and expired records from the files now.
    ///
    /// This applies the retention, compacts all segments including the last one if the partition is
    /// [compacted by key](crate::Compaction), and erases what [`Partition::delete_records`] has
    /// left in the first file. Tombstones stay for their time. In a cluster, it only compacts this
    /// broker's replica.
    ///
    /// The call blocks until the result is on the disk, and may read the whole partition. Appends
    /// and reads go on meanwhile. Files are replaced and not overwritten, so the file system may
    /// keep their old blocks until it reuses them.
    ///
    #[doc = example!(options)]
    /// let day = Duration::from_secs(86_400);
    /// let settings = TopicOptions::new().compaction(Compaction::ByKey(day));
    /// let log = options.settings(settings).open_in(disk.root())?;
    /// log.append([Record::new("12 Secret Street").key("alice")]).wait()?;
    /// log.append([Record::tombstone().key("alice")]).wait()?;
    /// log.compact()?;
    /// assert!(log.read(0).next().unwrap()?.first().unwrap().is_tombstone());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `NoSpace`: the disk has no room for the new files.
    /// - `Corrupt`: a record is damaged. Repair the partition first.
    /// - `Poisoned`, `Io`: a write has failed, or an old file could not be removed.
    /// - `Closed`, `ReadOnly`: this handle cannot write.
    /// - `Unavailable`: this broker of a cluster has no replica.
    pub fn compact(&self) -> Result<()> {
        self.check_process()?;
        self.with_log(|log| {
            let compacted = log.compact();
            log.health.send_events();
            compacted
        })
    }

    /// Does the background work that is due: syncs, completing files, and retention.
    ///
    /// With [`Maintenance::Manual`], call it from time to time.
    ///
    /// [`Maintenance::Manual`]: crate::Maintenance::Manual
    ///
    #[doc = example!(log)]
    /// log.append_with(Durability::Written, [Record::new("42")]).wait()?;
    /// log.maintain()?;
    /// assert_eq!(log.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Poisoned` or `Io` if a write has failed. Also the error that keeps the retention, the
    /// compaction or the removal of old files from working, until a later attempt has succeeded.
    pub fn maintain(&self) -> Result<()> {
        self.check_process()?;
        let maintain = |log: &Arc<Log>| {
            let maintained = log.maintain();
            log.health.send_events();
            maintained?;
            log.health
                .ensure_working(&[Activity::Compaction, Activity::Deletion])
        };
        match &self.0 {
            Target::Local(log) => maintain(log),
            Target::Routed(routed) => routed.with_replica(maintain).map(drop),
        }
    }

    /// Recovers the partition after a failed write or sync.
    ///
    /// The partition goes on with the records that the disk has. All handles can be used again.
    ///
    /// Records that were acknowledged as durable are there. Of all others, the last ones may be
    /// lost.
    ///
    #[doc = example!(abc)]
    /// disk.inject(Fault::new(Operation::Sync)); // the simulated disk of `log`
    /// assert!(log.append([Record::new("d")]).wait().is_err());
    /// assert_eq!(log.append([Record::new("e")]).wait().unwrap_err().kind(), ErrorKind::Poisoned);
    /// log.reopen()?;
    /// log.append([Record::new("e")]).wait()?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::open`]. `Closed` if the partition was closed, `Unsupported` in a
    /// cluster: open the broker again.
    pub fn reopen(&self) -> Result<()> {
        // A replica must not be reopened: its shard's next checkpoint would count records that the
        // replica has lost.
        self.own_log("is opened again with its broker")?.reopen()
    }

    /// Syncs and closes the partition.
    ///
    /// All handles fail from then on, and the directory can be opened again. In a topic,
    /// [`Topic::partition`](crate::Topic::partition) and producers open it again. Consumers do not:
    /// they get `NotFound`, and make no more automatic commits for it. So close them first. Flush
    /// producers first as well: a record that still lingers fails, and only its receipt or a flush
    /// says so.
    ///
    /// For the sake of short-lived programs, this also applies the retention. It finishes a
    /// compaction that is due if the partition is small, or if its
    /// [`compaction_lag_max`](TopicOptions::compaction_lag_max) had passed when it was opened.
    ///
    #[doc = example!(log)]
    /// log.close()?;
    /// assert_eq!(log.append([Record::new("late")]).wait().unwrap_err().kind(), ErrorKind::Closed);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Poisoned`, `Io` or `NoSpace` if the last records may not be on the disk. `Closed` if the
    /// partition was closed before. Also the first error of an append whose receipt was dropped.
    /// `Unsupported` in a cluster: close the broker.
    pub fn close(&self) -> Result<()> {
        if self.close_if_open()? {
            Ok(())
        } else {
            Err(self.monitor().refusal())
        }
    }

    /// What the last `open`, `reopen` or `truncate` has found and removed.
    ///
    #[doc = example!(options)]
    /// let log = options.clone().open_in(disk.root())?;
    /// log.append([Record::new("synced")]).wait()?;
    /// log.append_with(Durability::Written, [Record::new("not synced")]).wait()?;
    /// let report = options.open_in(disk.after_kill().root())?.recovery_report()?;
    /// assert_eq!((report.durable_offset, report.log_end_offset), (1, 2));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `ReadOnly`: such a handle recovers nothing. `Closed` if the partition was closed, `Poisoned`
    /// if a write has failed.
    pub fn recovery_report(&self) -> Result<RecoveryReport> {
        self.with_log(|log| log.recovery_report())
    }

    /// The sizes, offsets and health of the partition at this moment.
    ///
    /// In a cluster, they are those of the replica on this broker. Without one, the offsets are
    /// the leader's, and the sizes are 0.
    ///
    #[doc = example!(abc)]
    /// let stats = log.stats()?;
    /// assert_eq!((stats.log_end_offset, stats.segment_count), (3, 1));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Io` or `Corrupt` if a file cannot be read. [`health`](Self::health) works even then.
    pub fn stats(&self) -> Result<PartitionStats> {
        let routed = match &self.0 {
            Target::Local(log) => {
                let stats = stats(log, self.health())?;
                return follow::ensure_undamaged(log).map(|()| stats);
            }
            Target::Routed(routed) => routed,
        };
        let health = self.health();
        let offsets = match routed.with_replica(|log| stats(log, health.clone())) {
            Ok(Some(stats)) => return Ok(stats),
            Ok(None) => {
                let offsets = routed.look_up(OffsetQuery::Ends)?;
                offsets.log_start..offsets.log_end
            }
            // The health says why the replica cannot be read.
            Err(_) if health.stopped.is_some() => routed.noted(),
            Err(error) => return Err(error),
        };
        Ok(PartitionStats {
            log_start_offset: offsets.start,
            durable_offset: offsets.end,
            log_end_offset: offsets.end,
            health,
            ..PartitionStats::default()
        })
    }

    /// Whether the partition has stopped, its background errors, and its sync times.
    ///
    /// This reads no file and does not wait for the disk. See [`Health`] for an example.
    pub fn health(&self) -> Health {
        // In a forked child, the lock of the monitor may be held for ever.
        if !self.has_failed() && self.check_process().is_err() {
            return Health::default();
        }
        match &self.0 {
            Target::Local(log) => log.health.snapshot(),
            Target::Routed(routed) => routed.health(),
        }
    }

    /// Reads everything, and lists all damage. If there is none, the list is empty.
    ///
    /// This works beside a writer, and on a partition that can only be opened for reading because
    /// it is damaged.
    ///
    /// ```
    /// # use annals::{Partition, Record};
    /// # let directory = std::env::temp_dir().join(format!("annals-verify-{}", std::process::id()));
    /// # let log = Partition::open(&directory)?;
    /// # log.append([Record::new("a")]).wait()?;
    /// for damage in log.verify()? {
    ///     println!("{}: offset {} is lost", damage.file, damage.offset);
    /// }
    /// # assert!(log.verify()?.is_empty());
    /// # log.close()?;
    /// # std::fs::remove_dir_all(&directory)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `Io` if a file cannot be read, `Closed` if the partition was closed. `Poisoned` if a write
    /// has failed, and records are missing since: call [`Partition::reopen`] first. `Unavailable`
    /// if this broker of a cluster has no replica. Damage is no error.
    pub fn verify(&self) -> Result<Vec<Damage>> {
        self.verify_with_progress(|_| {})
    }

    /// Like [`Partition::verify`], and reports how far it has read.
    ///
    /// After each good batch, `progress` gets the offset that follows the batch. If damage is
    /// found, the log is read again, and the offsets begin again at its start.
    ///
    #[doc = example!(abc)]
    /// let mut offsets = Vec::new();
    /// log.verify_with_progress(|offset| offsets.push(offset))?;
    /// assert_eq!(offsets, [1, 2, 3]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::verify`].
    pub fn verify_with_progress(&self, mut progress: impl FnMut(u64)) -> Result<Vec<Damage>> {
        let damage = self.with_log(|log| repair::verify(log, &mut progress))?;
        if let (Target::Routed(routed), Some(first)) = (&self.0, damage.first()) {
            routed.report_damage(&first.clone().into());
        }
        Ok(damage)
    }

    /// Copies all good records of a damaged partition to a new partition.
    ///
    /// Returns the offsets that are lost.
    ///
    /// All records keep their offsets. Readers pass over the lost ones, as they do in Kafka after a
    /// compaction. Only a lock file is added to the original.
    ///
    /// If a transaction was open where damage begins, its marker may be lost. Then its records
    /// before the damage count as lost too, because they may have been aborted.
    ///
    /// If the partition belongs to a topic, open its broker first. Otherwise another process may go
    /// on to write meanwhile.
    ///
    /// ```
    /// # use annals::{Partition, Record};
    /// # let [from, to] = ["from", "to"].map(|name| std::env::temp_dir().join(format!("annals-repair-{name}-{}", std::process::id())));
    /// # let log = Partition::open(&from)?;
    /// # log.append([Record::new("a")]).wait()?;
    /// # log.close()?;
    /// for offsets in Partition::repair(&from, &to)? {
    ///     println!("{} records are lost from offset {} on", offsets.end - offsets.start, offsets.start);
    /// }
    /// assert_eq!(Partition::open(&to)?.log_end_offset(), 1);
    /// # std::fs::remove_dir_all(&from)?;
    /// # std::fs::remove_dir_all(&to)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// - `AlreadyExists`: there are files in the directory `to`. It must be new or empty.
    /// - `Locked`: another process or another handle has one of them open for writing.
    /// - `NotFound`: there is no directory `from`.
    /// - `Corrupt`: the journal of its broker is damaged. The message says what to do.
    /// - `Io`, `NoSpace`: the copy is not complete, and cannot be opened.
    pub fn repair(from: impl AsRef<Path>, to: impl AsRef<Path>) -> Result<Vec<Range<u64>>> {
        Self::repair_with_progress(from, to, |_| {})
    }

    /// Like [`Partition::repair`], and reports how far it has copied.
    ///
    /// After each good batch, `progress` gets the offset that follows the batch.
    ///
    /// # Errors
    /// As for [`Partition::repair`].
    pub fn repair_with_progress(
        from: impl AsRef<Path>,
        to: impl AsRef<Path>,
        mut progress: impl FnMut(u64),
    ) -> Result<Vec<Range<u64>>> {
        let (source, damage) = options::open_with_journal(from.as_ref())?;
        if let Some(damage) = damage {
            // The copy could lack records that are not among the lost offsets.
            return Err(damage);
        }
        repair::repair(source, Arc::new(RealDirectory::create(to)?), &mut progress)
    }

    /// Like [`Partition::repair`], on simulated disks.
    ///
    #[doc = example!(log)]
    /// log.close()?;
    /// let copy = SimDisk::new(2);
    /// assert!(Partition::repair_in(disk.root(), copy.root())?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::repair`].
    #[cfg(feature = "sim")]
    pub fn repair_in(from: Arc<dyn Directory>, to: Arc<dyn Directory>) -> Result<Vec<Range<u64>>> {
        repair::repair(from, to, &mut |_| {})
    }
}

/// For servers, which pass whole batches on. All of this works on any broker of a cluster.
#[allow(dead_code, reason = "only servers use it")]
impl Partition {
    /// Checks the bytes that a Kafka client has sent for this partition.
    pub(crate) fn seal(&self, bytes: &[u8], limits: ClientLimits) -> Result<SealedBatch> {
        let now = self.shared().schedule.clock.timestamp();
        self.live_settings().seal(self.id(), bytes, limits, now)
    }

    /// Appends a batch that is complete. Only the receipt reports an error: no flush repeats it.
    ///
    /// This never waits for a leader, because a marker may come from the task that has to make the
    /// room. A caller with records calls [`Partition::wait_for_queue_room`] first.
    pub(crate) fn append_sealed(
        &self,
        mut batch: SealedBatch,
        durability: Durability,
        condition: Condition,
    ) -> Receipt {
        let receipt = match &self.0 {
            Target::Local(log) => {
                let stored = with_room(log, || log.try_append_sealed(&mut batch, condition));
                log.bounds.wake_stable();
                stored.map(|records| appended(log, durability, records))
            }
            Target::Routed(routed) => routed.append_sealed(batch, condition),
        };
        receipt.unwrap_or_else(|error| Receipt::done(Err(error)))
    }

    /// The batches from the one that holds `from` on, as they are stored.
    ///
    /// This does not wait for records. At the end of the log it returns no batch, and the caller
    /// waits with [`Partition::poll_readable`] and [`Partition::forget`].
    ///
    /// # Errors
    /// By the receipt, as for [`Partition::read`].
    pub(crate) fn fetch(&self, from: u64, limits: FetchLimits) -> Receipt<Fetched> {
        match &self.0 {
            Target::Local(log) => Receipt::done(log.fetch(from, limits).and_then(|fetched| {
                fetched.ensure_within(from, log.bounds.end())?;
                Ok(fetched)
            })),
            Target::Routed(routed) => routed.fetch(from, limits),
        }
    }

    /// The start of the log, the end of the records at `level`, and the record that `query` names.
    /// The answer covers all records that were acknowledged before this call.
    pub(crate) fn offsets(&self, query: OffsetQuery, level: Durability) -> Receipt<Offsets> {
        match &self.0 {
            Target::Local(log) => Receipt::done(log.offsets(query, level)),
            Target::Routed(routed) => routed.offsets(query),
        }
    }

    /// Like [`Partition::poll_readable`], for a reader with this `isolation`.
    pub(crate) fn poll_isolated(
        &self,
        offset: u64,
        level: Durability,
        isolation: Isolation,
        waker: &Waker,
    ) -> Result<bool> {
        match &self.0 {
            Target::Local(log) => log.poll_readable(offset, level, isolation, waker),
            Target::Routed(routed) => routed.poll_readable(offset, isolation, waker),
        }
    }

    /// The idempotent and transactional producers that the partition remembers, by their ids.
    ///
    /// # Errors
    /// `Unavailable` on a broker without a replica.
    pub(crate) fn producers(&self) -> Result<Vec<ProducerDescription>> {
        self.with_log(|log| {
            log.refresh()?;
            Ok(log.producer_state.describe())
        })
    }

    /// Like [`Partition::producers`], but only those with an open transaction.
    pub(crate) fn open_transactions(&self) -> Result<Vec<ProducerDescription>> {
        self.with_log(|log| {
            log.refresh()?;
            Ok(match log.bounds.held_back_from() {
                Some(_) => log.producer_state.describe_open(),
                None => Vec::new(),
            })
        })
    }
}

/// For the search for hanging transactions.
impl Partition {
    /// Like [`Partition::open_transactions`], but finds none if a broker of a cluster has no usable
    /// replica. The leader of the shard searches too.
    pub(crate) fn known_open_transactions(&self) -> Result<Vec<ProducerDescription>> {
        match self.open_transactions() {
            Err(_) if self.is_routed() => Ok(Vec::new()),
            open => open,
        }
    }
}

/// Opening and closing.
impl Partition {
    /// The handle of a log in this process's directory.
    pub(crate) fn local(log: Arc<Log>) -> Self {
        Self(Target::Local(log))
    }

    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(crate) fn routed(
        id: TopicPartition,
        settings: TopicOptions,
        shared: &Arc<Shared>,
        route: Arc<dyn Route>,
    ) -> Self {
        Self(Target::Routed(IfRoutes::new(Routed::new(
            id, settings, shared, route,
        ))))
    }

    /// Opens or creates the partition `id` of a broker. It is read-only if the broker is.
    pub(crate) fn open_shared(
        directory: Arc<dyn Directory>,
        id: TopicPartition,
        settings: TopicOptions,
        shared: &Arc<Shared>,
    ) -> Result<Self> {
        Log::open(directory, id, settings, shared).map(Self::local)
    }

    /// Opens the replica of a routed partition, if there is one. Fails if it cannot be read.
    pub(crate) fn ensure_replica_is_usable(&self) -> Result<()> {
        match &self.0 {
            Target::Local(_) => Ok(()),
            Target::Routed(routed) => routed.replica().map(drop),
        }
    }

    /// Changes the settings. They apply to the next append, and to all existing segments.
    pub(crate) fn set_settings(&self, settings: TopicOptions) {
        match &self.0 {
            Target::Local(log) => log.change_settings(settings),
            Target::Routed(routed) => routed.settings.set(&routed.id.topic, settings),
        }
    }

    /// Like [`Partition::close`], but returns `false` if the partition was closed before.
    pub(crate) fn close_if_open(&self) -> Result<bool> {
        match &self.0 {
            Target::Local(log) if !self.is_read_only() => log.close(),
            Target::Local(log) => follow::close(log).map(|()| true),
            // With a closed replica, this broker could not apply the next command.
            Target::Routed(_) => Err(unsupported_in_cluster("is closed with its broker")),
        }
    }

    /// Lets all later calls fail, without a sync. Waiting readers of a routed partition are woken
    /// by its replica or its route, which the caller has to close as well.
    pub(crate) fn abandon(&self) {
        match &self.0 {
            Target::Local(log) => {
                log.abandon();
                log.bounds.wake_all();
            }
            Target::Routed(routed) => routed
                .health
                .close(error!(Closed, "the partition was closed or deleted")),
        }
    }

    /// Waits until another thread has finished closing the partition. Only then is it known whether
    /// records are lost.
    #[cold]
    pub(crate) fn wait_for_close(&self) {
        if let Target::Local(log) = &self.0 {
            log.wait_for_close();
        }
    }
}

/// What all kinds of partition have.
impl Partition {
    #[inline]
    pub(crate) fn id(&self) -> &TopicPartition {
        match &self.0 {
            Target::Local(log) => &log.id,
            Target::Routed(routed) => &routed.id,
        }
    }

    #[inline]
    fn shared(&self) -> &Shared {
        match &self.0 {
            Target::Local(log) => &log.shared,
            Target::Routed(routed) => &routed.shared,
        }
    }

    /// The log, unless the partition is routed. A hot path asks once, and not for each of its checks.
    #[inline(always)]
    pub(crate) fn local_log(&self) -> Option<&Log> {
        match &self.0 {
            Target::Local(log) => Some(log),
            Target::Routed(_) => None,
        }
    }

    #[inline]
    fn live_settings(&self) -> &LiveSettings {
        match &self.0 {
            Target::Local(log) => &log.settings,
            Target::Routed(routed) => &routed.settings,
        }
    }

    #[inline]
    fn monitor(&self) -> &Arc<Monitor> {
        match &self.0 {
            Target::Local(log) => &log.health,
            Target::Routed(routed) => &routed.health,
        }
    }

    fn unreported(&self) -> &UnreportedErrors {
        match &self.0 {
            Target::Local(log) => &log.unreported,
            Target::Routed(routed) => &routed.unreported,
        }
    }

    /// Whether appends go to a leader, which gives out their offsets later. Only stream processes ask
    /// this, because they have a protocol of their own for that case.
    #[inline]
    pub(crate) fn is_routed(&self) -> bool {
        matches!(self.0, Target::Routed(_))
    }

    /// Whether tombstones may have been removed since `time`, without a reader hearing of it. Apache
    /// Kafka does not say when it removes them, so that goes by their age.
    pub(crate) fn may_have_purged_silently(&self, time: Timestamp) -> bool {
        let age = self.settings().compaction.tombstone_age();
        self.is_connected() && age.is_some_and(|age| time + age < self.clock().timestamp())
    }

    /// Whether this process is only a client of the brokers that have the partition.
    fn is_connected(&self) -> bool {
        matches!(&self.0, Target::Routed(routed) if routed.is_connected())
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.shared().schedule.clock
    }

    /// Whether the files of the partition are in this process's directory.
    pub(crate) fn has_files(&self) -> bool {
        match &self.0 {
            Target::Local(_) => true,
            Target::Routed(routed) => !matches!(routed.replica(), Ok(None)),
        }
    }

    /// The log of a partition that is not routed. `refusal` ends the error message "a partition of
    /// a cluster ...".
    #[inline]
    pub(crate) fn own_log(&self, refusal: &str) -> Result<&Arc<Log>> {
        match &self.0 {
            Target::Local(log) => Ok(log),
            Target::Routed(_) => Err(unsupported_in_cluster(refusal)),
        }
    }

    /// Calls `act` with the log or the replica in this process's directory.
    fn with_log<T>(&self, mut act: impl FnMut(&Arc<Log>) -> Result<T>) -> Result<T> {
        match &self.0 {
            Target::Local(log) => act(log),
            Target::Routed(routed) => routed.with_required_replica(act),
        }
    }

    pub(crate) fn settings(&self) -> TopicOptions {
        self.live_settings().get()
    }

    /// The level that the receipts of appends wait for.
    #[inline]
    pub(crate) fn durability(&self) -> Durability {
        self.live_settings().durability()
    }

    /// Whether records without a key are refused, because the partition is compacted by key.
    #[inline]
    pub(crate) fn needs_keys(&self) -> bool {
        self.live_settings().needs_keys()
    }

    #[inline]
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.live_settings().batch_bytes_max()
    }

    /// Whether another process may write to the partition, and this one never does.
    pub(crate) fn is_read_only(&self) -> bool {
        matches!(&self.0, Target::Local(log) if follow::is_follower(log))
    }

    /// Whether a record was read from this topic, and not from an earlier one with the same name.
    /// Each topic has its own allocation for the name.
    pub(crate) fn is_of_same_topic(&self, record: &RecordRef<'_>) -> bool {
        Arc::ptr_eq(&self.id().topic, &record.topic_partition().topic)
    }

    /// Fails if this process does not own the directory any more, for example in a forked child.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.shared().check()
    }

    /// Whether the partition takes no more records, because it is closed or a write has failed.
    #[inline]
    pub(crate) fn has_failed(&self) -> bool {
        self.monitor().refuses_writes()
    }

    /// Reopens an internal log after a failed write, because the user cannot be expected to. A
    /// cluster recovers its replicas by itself.
    pub(crate) fn reopen_if_failed(&self) -> Result<()> {
        if self.has_failed() && !self.is_routed() {
            self.reopen()?;
        }
        Ok(())
    }

    /// Whether the partition was closed, or deleted with its topic.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.monitor().is_closed()
    }

    /// Fails if the partition was closed or deleted.
    #[inline]
    pub(crate) fn check_not_closed(&self) -> Result<()> {
        if self.is_closed() {
            Err(self.monitor().refusal())
        } else {
            Ok(())
        }
    }

    /// Fails if annals keeps its own data in this partition.
    pub(crate) fn ensure_not_internal(&self) -> Result<()> {
        if TopicKind::of(&self.id().topic) == TopicKind::Internal {
            return Err(belongs_to_annals(&self.id().topic));
        }
        Ok(())
    }
}

/// Appending in steps, for producers, groups and stream processes.
impl Partition {
    /// Fails if a record cannot be stored even in a batch of its own.
    #[cold]
    pub(crate) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        let mut batch = Batch::new();
        batch.push(record);
        self.live_settings().validate(self.id(), &batch)
    }

    /// Stores a batch in a local log and empties it, if the log ends at `expected_end` or none is
    /// given. This only blocks at a limit. After an error the batch is unchanged.
    ///
    /// The caller has to call [`Partition::wake_readers`] when it has released its locks.
    #[inline]
    #[cfg(feature = "streams")]
    pub(crate) fn store(&self, batch: &mut Batch, expected_end: Option<u64>) -> Result<Appended> {
        store(
            self.own_log("gets the offsets of its records from its leader")?,
            batch,
            expected_end,
        )
    }

    /// Stores a batch and empties it, if that needs no waiting: neither for room, nor for a leader.
    /// Otherwise the batch is unchanged. [`Partition::wake_readers`] has to follow.
    #[inline(always)]
    pub(crate) fn try_store(
        &self,
        batch: &mut Batch,
        compression: Compression,
    ) -> Result<Option<Appended>> {
        match (&self.0, compression) {
            (Target::Local(log), Compression::None) => log.try_append(batch, None),
            (Target::Local(log), _) => self.try_store_compressed(log, batch, compression),
            (Target::Routed(_), _) => Ok(None),
        }
    }

    fn try_store_compressed(
        &self,
        log: &Log,
        batch: &mut Batch,
        compression: Compression,
    ) -> Result<Option<Appended>> {
        let mut sealed = self.seal_batch(batch, compression)?;
        let appended = log.try_append_sealed(&mut sealed, Condition::None)?;
        Ok(appended.inspect(|_| batch.clear()))
    }

    /// Checks a batch against the settings, and returns a complete copy of it.
    pub(crate) fn seal_batch(
        &self,
        batch: &mut Batch,
        compression: Compression,
    ) -> Result<SealedBatch> {
        self.shared().check_writable()?;
        let now = self.shared().schedule.clock.timestamp();
        self.live_settings()
            .seal_batch(self.id(), batch, compression, now)
    }

    /// Blocks until there may be room again, after [`Handover::NoRoom`].
    #[cold]
    pub(crate) fn make_room(&self) -> Result<()> {
        self.local_log().map_or(Ok(()), Log::make_room)
    }

    /// Stores a batch, or sends it to the leader, and empties it. This never waits. After an error
    /// the batch is unchanged.
    ///
    /// `done` is called only before the batch is sent. It returns the receiver of the outcome.
    pub(crate) fn hand_over(
        &self,
        batch: &mut Batch,
        compression: Compression,
        done: impl FnOnce() -> Result<Arc<dyn Done>>,
    ) -> Result<Handover> {
        if let Target::Routed(routed) = &self.0 {
            routed.send(batch, compression, Condition::None, done()?)?;
            return Ok(Handover::InFlight);
        }
        let stored = self.try_store(batch, compression)?;
        Ok(stored.map_or(Handover::NoRoom, Handover::Stored))
    }

    /// Blocks while too many records are queued for the leader.
    #[inline]
    pub(crate) fn wait_for_queue_room(&self, timeout: Duration) -> Result<()> {
        match &self.0 {
            Target::Local(_) => Ok(()),
            Target::Routed(routed) => routed.wait_for_room(timeout),
        }
    }

    /// Calls the wakers that wait for the records that were just stored.
    #[inline]
    pub(crate) fn wake_readers(&self) {
        if let Target::Local(log) = &self.0 {
            log.bounds.wake(Durability::Written);
        }
    }

    /// The receipt for records that were stored. A leader acknowledges only durable records.
    #[inline]
    pub(crate) fn receipt(&self, durability: Durability, records: Appended) -> Receipt {
        match &self.0 {
            Target::Local(log) => receipt(log, durability, records),
            Target::Routed(routed) => Receipt::done(Ok(stored(&routed.id, records))),
        }
    }

    /// The receipt for records that were not stored. A caller that has set a condition has to check
    /// the receipt, so no flush repeats that error.
    #[cold]
    fn refused(&self, error: Error, condition: Condition) -> Receipt {
        let refused = Refused {
            error,
            is_seen: (condition != Condition::None).into(),
            first_error: self.unreported().of_receipts.clone(),
            health: self.monitor().clone(),
        };
        Receipt::pending(Arc::new(refused), 0)
    }

    /// Notes an error that the next flush of a producer returns. If no flush follows, closing the
    /// partition returns it.
    pub(crate) fn note_unflushed(&self, error: &Error) {
        self.monitor().failed(Activity::Append, error);
        self.unreported().add_of_producer(error);
    }

    /// Undoes [`Partition::note_unflushed`], because a flush returns the error now.
    pub(crate) fn forget_unflushed(&self) {
        self.unreported().remove_of_producer();
    }

    /// Returns the error of an append that no caller may have seen, once.
    pub(crate) fn report_error(&self) -> Result<()> {
        self.unreported().take()
    }

    /// Counts a producer's batch that is not appended yet, as long as the result lives.
    pub(crate) fn note_lingering(&self) -> Option<LingeringBatch> {
        let Target::Local(log) = &self.0 else {
            return None;
        };
        log.open_batches.open();
        Some(LingeringBatch(log.clone()))
    }

    /// Whether records that were sent before this call may still appear after the end of the log.
    ///
    /// They may linger in a producer, which may be on another broker. Or their write has failed,
    /// and recovery may find them.
    #[cfg(feature = "streams")]
    pub(crate) fn may_lack_records(&self) -> bool {
        match &self.0 {
            Target::Local(log) => {
                !log.open_batches.is_empty()
                    || log.refuses_writes()
                    || log.bounds.held_back_from().is_some()
            }
            // Lingering batches may be on any broker, so only what is stored counts.
            Target::Routed(routed) => routed.held_back_from().is_some(),
        }
    }

    /// As [`DurableLog::wait_durable`].
    pub(crate) fn wait_durable(&self, records: &Appended, waker: Option<&Waker>) -> Result<bool> {
        match &self.0 {
            Target::Local(log) => log.wait_durable(records, waker),
            Target::Routed(_) => Ok(true),
        }
    }

    /// Deletes all records before `before`, also in an internal topic.
    pub(crate) fn delete_here(&self, before: u64) -> Result<u64> {
        match &self.0 {
            Target::Local(log) => log.delete_records(before),
            Target::Routed(routed) => routed.delete_records(before),
        }
    }

    /// Truncates the log, also if it belongs to an internal topic.
    pub(crate) fn truncate_here(&self, from: u64) -> Result<u64> {
        self.own_log("cannot be truncated")?.truncate(from)
    }

    /// As [`Log::roll`].
    pub(crate) fn roll_segment(&self) -> Result<()> {
        self.own_log("has other segments in each replica")?.roll()
    }
}

/// Offsets and truncations, for readers. A routed partition is never truncated.
impl Partition {
    /// Unlike the public offsets, this never waits for the network.
    pub(crate) fn bounds(&self) -> Bounds {
        match &self.0 {
            Target::Local(log) => {
                let bounds = &refreshed(log).bounds;
                Bounds {
                    start: bounds.start(),
                    stable_end: bounds.stable_end(Durability::Written),
                    durable_end: bounds.durable(),
                    end: bounds.end(),
                }
            }
            Target::Routed(routed) => {
                let Range { start, end } = routed.known();
                Bounds {
                    start,
                    stable_end: routed.readable_end(Isolation::ReadCommitted),
                    // A leader shows only records that a majority has stored.
                    durable_end: end,
                    end,
                }
            }
        }
    }

    /// The known end, for a caller who has read up to `offset`. It is lower only after a truncation.
    pub(crate) fn end_after_reading(&self, offset: u64) -> u64 {
        match &self.0 {
            Target::Local(log) => refreshed(log).bounds.end(),
            // The records may have been read on a broker that knows more than this one.
            Target::Routed(routed) => routed.known().end.max(offset),
        }
    }

    /// A reader of all that is stored: it needs no sync, and no transaction holds it back.
    pub(crate) fn read_all(&self, from: u64) -> Reader {
        let reader = self.read(from).level(Durability::Written);
        reader.isolation(Isolation::ReadUncommitted)
    }

    /// Like [`Partition::log_end_offset`], but never falls back on the last known end.
    ///
    /// # Errors
    /// `Unavailable` if the leader does not respond.
    pub(crate) fn confirmed_end(&self) -> Result<u64> {
        match &self.0 {
            Target::Local(_) => Ok(self.log_end_offset()),
            Target::Routed(routed) => routed.confirmed_end(),
        }
    }

    /// As [`Log::has_cut_transaction`]. The shards of a cluster know their transactions themselves.
    pub(crate) fn has_cut_transaction(&self) -> bool {
        matches!(&self.0, Target::Local(log) if log.has_cut_transaction())
    }

    /// Where an open transaction stops readers of committed records, as far as this process knows.
    pub(crate) fn held_back_from(&self) -> Option<u64> {
        match &self.0 {
            Target::Local(log) => log.bounds.held_back_from(),
            Target::Routed(routed) => routed.held_back_from(),
        }
    }

    /// Brings the [bounds](Self::bounds) of these partitions up to date. All leaders are asked at the
    /// same time.
    ///
    /// # Errors
    /// `Unavailable` if a leader does not respond, unless a replica may stand in for it.
    pub(crate) fn refresh_bounds<'a>(
        partitions: impl IntoIterator<Item = &'a Self>,
        freshness: Freshness,
    ) -> Result<()> {
        let routed = partitions.into_iter().filter_map(|it| match &it.0 {
            Target::Local(_) => None,
            Target::Routed(routed) => Some(&**routed),
        });
        Routed::refresh_all(&Vec::from_iter(routed), freshness)
    }

    /// Moves each offset past the markers and aborted records that it points at in its partition.
    /// After an error, or after very many such batches, an offset stays where it has got to.
    pub(crate) fn skip_markers<'a>(
        positions: impl IntoIterator<Item = (&'a Self, &'a mut u64)>,
        isolation: Isolation,
    ) {
        const ROUNDS_MAX: usize = 64;
        let limits = FetchLimits {
            level: Durability::Written,
            isolation,
            ..FetchLimits::about(16 << 10)
        };
        let mut left = Vec::from_iter(positions);
        left.retain(|(partition, _)| partition.may_have_markers());
        for _ in 0..ROUNDS_MAX {
            left.retain(|(partition, offset)| **offset < partition.bounds().end);
            // Leaders are asked for several partitions at once, but each answer can be large.
            let mut next = Vec::new();
            while !left.is_empty() {
                let some = left.drain(..left.len().min(32));
                let begin = |it: (&'a Self, &'a mut u64)| (it.0.fetch(*it.1, limits), it);
                for (fetch, (partition, offset)) in Vec::from_iter(some.map(begin)) {
                    let fetched = match &partition.0 {
                        Target::Routed(routed) if routed.may_block() => {
                            routed.block_on(&fetch).map(Some)
                        }
                        _ => fetch.finish(Some(Waker::noop())),
                    };
                    match fetched {
                        Ok(Some(fetched)) if fetched.skip_markers(offset) => {
                            next.push((partition, offset));
                        }
                        // Each further partition might wait as long.
                        Err(error) if error.kind() == ErrorKind::Unavailable => return,
                        _ => {}
                    }
                }
            }
            left = next;
        }
    }

    fn may_have_markers(&self) -> bool {
        let has_producers = |log: &Log| log.producer_state.is_used();
        match &self.0 {
            Target::Local(log) => has_producers(log),
            Target::Routed(routed) => routed
                .replica()
                .is_ok_and(|replica| replica.is_none_or(|log| has_producers(&log))),
        }
    }

    /// Like [`Partition::offsets`], but a replica in this process answers at once, if there is one.
    pub(crate) fn nearest_offsets(&self, query: OffsetQuery) -> Receipt<Offsets> {
        match &self.0 {
            Target::Local(log) => Receipt::done(log.offsets(query, Durability::Written)),
            Target::Routed(routed) => routed.nearest_offsets(query),
        }
    }

    /// Waits for a receipt of this partition. For a local log this blocks, so that the calling thread
    /// does the sync itself. The task of a cluster must not block, and has only routed partitions.
    pub(crate) async fn wait_for<T: Clone + Unpin>(&self, receipt: Receipt<T>) -> Result<T> {
        match &self.0 {
            Target::Local(_) => receipt.wait(),
            Target::Routed(_) => receipt.await,
        }
    }

    /// Blocks for a receipt of [`Partition::nearest_offsets`], as long as a read would.
    pub(crate) fn wait_for_offsets(&self, offsets: &Receipt<Offsets>) {
        if let Target::Routed(routed) = &self.0 {
            // The caller finds the result in the receipt.
            let _ = routed.block_on(offsets);
        }
    }

    /// All known records of the partition, as if they were one batch.
    pub(crate) fn all_appended(&self) -> Appended {
        match &self.0 {
            Target::Local(log) => log.bounds.all_appended(),
            Target::Routed(routed) => {
                let known = routed.known();
                Appended {
                    offset: known.start,
                    next_offset: known.end,
                    truncations: 0,
                }
            }
        }
    }

    /// Catches up with a writer in another process, and returns all known records that have reached
    /// `level`. Unlike the public offsets, this can return an error.
    pub(crate) fn refresh(&self, level: Durability) -> Result<Appended> {
        match &self.0 {
            Target::Local(log) => {
                log.refresh()?;
                let mut records = log.bounds.all_appended();
                records.next_offset = log.bounds.visible_end(level);
                Ok(records)
            }
            Target::Routed(routed) => routed.replica().map(|_| self.all_appended()),
        }
    }

    /// Unregisters a waker that [`Partition::poll_readable`] has registered.
    pub(crate) fn forget(&self, waker: &Waker) {
        match &self.0 {
            Target::Local(log) => log.bounds.forget(waker),
            Target::Routed(routed) => routed.forget(waker),
        }
    }

    /// The count of truncations, for [`Partition::has_lost`].
    pub(crate) fn truncations(&self) -> u64 {
        match &self.0 {
            Target::Local(log) => log.bounds.truncation_count(),
            Target::Routed(_) => 0,
        }
    }

    /// Whether a truncation or a failed sync has removed some of these records.
    pub(crate) fn has_lost(&self, records: &Appended) -> bool {
        matches!(&self.0, Target::Local(log) if log.bounds.has_lost(records))
    }

    /// The error for a producer that may have lost records since there were `truncations`.
    pub(crate) fn cut_since(&self, truncations: u64) -> Option<Error> {
        let Target::Local(log) = &self.0 else {
            return None;
        };
        let end = log.bounds.truncations.read().since(truncations)?;
        Some(error!(
            Conflict,
            "the log was truncated at offset {end}, perhaps with records that were not flushed"
        ))
    }
}

/// See [`Partition::note_lingering`].
pub(crate) struct LingeringBatch(Arc<Log>);

impl Drop for LingeringBatch {
    fn drop(&mut self) {
        self.0.open_batches.close();
    }
}

fn only_last(mut records: Records) -> Records {
    if records.len() > 1 {
        records.split_to(records.len() - 1, usize::MAX);
    }
    records
}

#[cold]
fn unsupported_in_cluster(refusal: &str) -> Error {
    error!(
        Unsupported,
        "a partition of a cluster or of a connected broker {refusal}"
    )
}

#[inline(always)]
fn store(log: &Log, batch: &mut Batch, expected_end: Option<u64>) -> Result<Appended> {
    with_room(log, || log.try_append(batch, expected_end))
}

/// Repeats an append until it meets no limit.
#[inline(always)]
fn with_room(
    log: &Log,
    mut try_append: impl FnMut() -> Result<Option<Appended>>,
) -> Result<Appended> {
    loop {
        if let Some(records) = try_append()? {
            return Ok(records);
        }
        log.make_room()?;
    }
}

/// Wakes the readers of records that were just stored, and returns their receipt.
#[inline(always)]
fn appended(log: &Arc<Log>, durability: Durability, records: Appended) -> Receipt {
    log.bounds.wake(Durability::Written);
    receipt(log, durability, records)
}

#[inline]
fn receipt(log: &Arc<Log>, durability: Durability, records: Appended) -> Receipt {
    let stored = stored(&log.id, records);
    match durability {
        Durability::Written => Receipt::done(Ok(stored)),
        Durability::Durable => Receipt::appended(stored, log.clone(), records),
    }
}

#[inline]
fn stored(id: &TopicPartition, records: Appended) -> Stored {
    Stored {
        partition: id.partition,
        offset: records.offset,
        next_offset: records.next_offset,
    }
}

/// The log after a refresh. If the refresh fails, the log keeps the offsets that it knew.
fn refreshed(log: &Log) -> &Log {
    if follow::is_follower(log) {
        let _ = log.refresh();
    }
    log
}

fn stats(log: &Log, health: Health) -> Result<PartitionStats> {
    let segments = lookup::segments(log)?;
    Ok(PartitionStats {
        log_start_offset: log.bounds.start(),
        durable_offset: log.bounds.durable(),
        log_end_offset: log.bounds.end(),
        segment_count: segments.len(),
        disk_bytes: segments.iter().map(|(_, facts)| facts.bytes).sum(),
        is_open: log.has_open_files(),
        health,
    })
}

impl fmt::Debug for Partition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = formatter.debug_struct("Partition");
        fields.field("id", self.id());
        match &self.0 {
            Target::Local(log) => fields
                .field("path", &log.directory.path())
                .field("end", &log.bounds.end()),
            Target::Routed(routed) => fields.field("end", &routed.noted().end),
        };
        fields.finish_non_exhaustive()
    }
}
