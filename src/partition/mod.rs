//! The public handle of a log.
//!
//! A partition is local, follows the writer of another process, or is replicated. The [`Log`]
//! handles the first two. Changes of a replicated partition go to its brokers instead, and only
//! this module decides that.

mod options;
mod replicated;

pub use options::PartitionOptions;
#[cfg(feature = "cluster")]
pub(crate) use replicated::BatchSummary;
#[cfg(all(test, feature = "cluster", feature = "sim"))]
pub(crate) use replicated::CopiedBatch;

use crate::disk::{Directory, RealDirectory};
use crate::health::{Activity, Health};
use crate::log::{
    FetchLimits, Fetched, Log, OffsetQuery, Offsets, Reader, RecoveryReport, Shared,
    belongs_to_annals, is_internal_name, lookup, repair,
};
use crate::receipt::{Appended, Durability, DurableLog, Receipt, Refused, Stored};
use crate::record::{AsRecord, Batch, Record, RecordRef, Records, Timestamp, TopicPartition};
use crate::segment::Damage;
use crate::settings::TopicOptions;
use crate::{Error, ErrorKind, Result};
use replicated::Replica;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Waker;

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
pub struct Partition {
    log: Arc<Log>,
    /// Present if other brokers have replicas of the partition. Changes go through it.
    replica: Option<Arc<Replica>>,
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
    /// let log = Partition::options().retention(Retention::Bytes(1 << 30)).open(&path)?;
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
    /// This takes no lock and changes nothing. Each call looks at what the writer has done
    /// meanwhile. By default, readers return only records that are on the disk. All methods that
    /// write fail with [`ReadOnly`](ErrorKind::ReadOnly).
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
    /// `Unsupported` if another version of annals has written the files. `ReadOnly` if a power cut
    /// has left its last records in the journal of its broker: open the broker for writing once.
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
        if self.is_replicated() {
            return self.append_on_all(batch, None);
        }
        let stored = self.store(batch, None).inspect(|_| self.wake_readers());
        stored.map_or_else(
            |error| self.refused(error, None),
            |records| self.receipt(self.durability(), records),
        )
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
        if self.is_replicated() {
            return self.append_on_all(&mut batch, expected_end);
        }
        match self.store(&mut batch, expected_end) {
            Ok(records) => {
                batch.keep_as_spare();
                self.wake_readers();
                self.receipt(durability, records)
            }
            Err(error) => self.refused(error, expected_end),
        }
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
        let own = match self.replica() {
            Some(replica) => replica.flush(self.id().partition),
            None => Receipt::appended((), self.log.clone(), self.all_appended()),
        };
        own.into_flush(self.log.unreported.of_receipts.clone())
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
    pub fn read(&self, from: u64) -> Reader {
        Reader::new(&self.log, from)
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
        lookup::last_record(&self.log)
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
        Ok(lookup::first_at(&self.log, timestamp)?.map(|(offset, _)| offset))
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
        self.log.poll_readable(offset, level, waker)
    }

    /// The offset of the first record that is not deleted.
    ///
    #[doc = example!(abc)]
    /// log.delete_records(2)?;
    /// assert_eq!(log.log_start_offset(), 2);
    #[doc = example!(end)]
    pub fn log_start_offset(&self) -> u64 {
        self.refreshed().bounds.start()
    }

    /// The offset before which all records survive a power cut.
    ///
    #[doc = example!(abc)]
    /// log.append_with(Durability::Written, [Record::new("d")]).wait()?;
    /// assert_eq!((log.durable_offset(), log.log_end_offset()), (3, 4));
    #[doc = example!(end)]
    pub fn durable_offset(&self) -> u64 {
        self.refreshed().bounds.durable()
    }

    /// The offset that the next record gets.
    ///
    #[doc = example!(abc)]
    /// assert_eq!(log.log_end_offset(), 3);
    #[doc = example!(end)]
    pub fn log_end_offset(&self) -> u64 {
        self.refreshed().bounds.end()
    }

    /// The log after a refresh. If the refresh fails, the log keeps the offsets that it knew.
    fn refreshed(&self) -> &Log {
        let _ = self.log.refresh();
        &self.log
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
        if self.is_replicated() {
            self.delete_on_all(before)
        } else {
            self.delete_here(before)
        }
    }

    /// Removes all records from the offset `from` on, and returns the new end.
    ///
    /// The whole batch that contains `from` is removed, so the new end can be before `from`.
    ///
    /// Later records get these offsets again. A receipt for a removed record fails with
    /// [`Conflict`](ErrorKind::Conflict), and so does the next flush of each producer. A reader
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
    /// damaged, or the file before. `Unsupported` in a cluster. `Poisoned` or `Io` if a write has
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
    /// let log = options.compaction(Compaction::ByKey(day)).open_in(disk.root())?;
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
    pub fn compact(&self) -> Result<()> {
        self.check_process()?;
        let compacted = self.log.compact();
        self.log.health.send_events();
        compacted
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
        let maintained = self.log.maintain();
        self.log.health.send_events();
        maintained?;
        let activities = [Activity::Compaction, Activity::Deletion];
        self.log.health.ensure_working(&activities)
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
        // The next checkpoint would count records that this replica has lost.
        self.ensure_not_replicated("is opened again with its broker")?;
        self.log.reopen()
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
        // This broker could not apply the next change.
        self.ensure_not_replicated("is closed with its broker")?;
        if self.close_here()? {
            Ok(())
        } else {
            Err(self.log.health.refusal())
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
        self.log.recovery_report()
    }

    /// The sizes, offsets and health of the partition at this moment.
    ///
    #[doc = example!(abc)]
    /// let stats = log.stats()?;
    /// assert_eq!((stats.log_end_offset, stats.segment_count), (3, 1));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Io` or `Corrupt` if a file cannot be read. [`health`](Self::health) works even then.
    pub fn stats(&self) -> Result<PartitionStats> {
        let log = &*self.log;
        let facts = lookup::retry_if_log_changed(log, || {
            log.refresh()?;
            log.all_facts().into_iter().collect::<Result<Vec<_>>>()
        })?;
        // A writer does not open a damaged log.
        if let Some(follower) = &log.follower {
            follower.ensure_undamaged(log)?;
        }
        Ok(PartitionStats {
            log_start_offset: log.bounds.start(),
            durable_offset: log.bounds.durable(),
            log_end_offset: log.bounds.end(),
            segment_count: facts.len(),
            disk_bytes: facts.iter().map(|segment| segment.bytes).sum(),
            is_open: log.has_open_files(),
            health: self.health(),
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
        self.log.health.snapshot()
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
    /// # std::fs::remove_dir_all(&directory)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `Io` if a file cannot be read, `Closed` if the partition was closed. `Poisoned` if a write
    /// has failed, and records are missing since: call [`Partition::reopen`] first. Damage is no
    /// error.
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
        repair::verify(&self.log, &mut progress)
    }

    /// Copies all good records of a damaged partition to a new partition.
    ///
    /// Returns the offsets that are lost.
    ///
    /// All records keep their offsets. Readers pass over the lost ones, as they do in Kafka after a
    /// compaction. Only a lock file is added to the original.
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
    /// - `ReadOnly`: a power cut has left its last records in the journal of its broker.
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
        let source: Arc<dyn Directory> = Arc::new(RealDirectory::open(&from)?);
        options::ensure_journal_is_replayed(from.as_ref(), &source)?;
        repair::repair(source, Arc::new(RealDirectory::create(to)?), &mut progress)
    }

    /// The same on simulated disks.
    #[cfg(fuzzing)]
    pub fn repair_in(from: Arc<dyn Directory>, to: Arc<dyn Directory>) -> Result<Vec<Range<u64>>> {
        repair::repair(from, to, &mut |_| {})
    }
}

/// For servers, which pass whole batches on.
#[allow(dead_code, reason = "only servers use it")]
impl Partition {
    /// The batches from the one that holds `from` on, as they are stored.
    ///
    /// This does not wait for records. At the end of the log it returns no batch, and the caller
    /// waits with [`Partition::poll_readable`] and [`Partition::forget`].
    ///
    /// # Errors
    /// By the receipt, as for [`Partition::read`].
    pub(crate) fn fetch(&self, from: u64, limits: FetchLimits) -> Receipt<Fetched> {
        let fetched = self.log.fetch(from, limits).and_then(|fetched| {
            let (start, end) = (fetched.log_start, self.log.bounds.end());
            if fetched.batches.is_empty() && !(start..=end).contains(&from) {
                bail!(
                    OutOfRange,
                    "offset {from}: the log has the offsets {start} to {end}"
                );
            }
            Ok(fetched)
        });
        Receipt::done(fetched)
    }

    /// The start of the log, the end of the records at `level`, and the record that `query` names.
    pub(crate) fn offsets(&self, query: OffsetQuery, level: Durability) -> Receipt<Offsets> {
        Receipt::done(self.log.offsets(query, level))
    }
}

/// For the rest of the crate.
impl Partition {
    /// Opens or creates the partition `id` of a broker. It is read-only if the broker is.
    pub(crate) fn open_shared(
        directory: Arc<dyn Directory>,
        id: TopicPartition,
        settings: TopicOptions,
        shared: &Arc<Shared>,
    ) -> Result<Self> {
        let log = Log::open(directory, id, settings, shared)?;
        Ok(Self { log, replica: None })
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn id(&self) -> &TopicPartition {
        &self.log.id
    }

    pub(crate) fn settings(&self) -> TopicOptions {
        self.log.settings.get()
    }

    /// Changes the settings. They apply to the next append, and to all existing segments.
    pub(crate) fn set_settings(&self, settings: TopicOptions) {
        self.log.change_settings(settings);
    }

    /// The level that the receipts of appends wait for.
    #[inline]
    pub(crate) fn durability(&self) -> Durability {
        self.log.settings.durability()
    }

    /// Whether records without a key are refused, because the partition is compacted by key.
    #[inline]
    pub(crate) fn needs_keys(&self) -> bool {
        self.log.settings.needs_keys()
    }

    #[inline]
    pub(crate) fn batch_bytes_max(&self) -> usize {
        self.log.settings.batch_bytes_max()
    }

    /// Fails if a record cannot be stored even in a batch of its own.
    #[cold]
    pub(crate) fn check_record(&self, record: &Record<'_>) -> Result<()> {
        let mut batch = Batch::new();
        batch.push(record);
        self.log.settings.validate(self.id(), &batch)
    }

    /// Stores a batch and empties it, if the log ends at `expected_end` or none is given. This only
    /// blocks at a limit. After an error the batch is unchanged.
    ///
    /// The caller has to call [`Partition::wake_readers`] when it has released its locks.
    #[inline]
    pub(crate) fn store(&self, batch: &mut Batch, expected_end: Option<u64>) -> Result<Appended> {
        loop {
            if let Some(records) = self.try_store(batch, expected_end)? {
                return Ok(records);
            }
            self.make_room()?;
        }
    }

    /// Like [`Partition::store`], but returns `None` at a limit. [`Partition::make_room`] then
    /// waits until there is room again.
    #[inline]
    pub(crate) fn try_store(
        &self,
        batch: &mut Batch,
        expected_end: Option<u64>,
    ) -> Result<Option<Appended>> {
        self.log.try_append(batch, expected_end)
    }

    /// As [`Log::make_room`].
    #[cold]
    pub(crate) fn make_room(&self) -> Result<()> {
        self.log.make_room()
    }

    /// Calls the wakers that wait for new records.
    #[inline]
    pub(crate) fn wake_readers(&self) {
        self.log.bounds.wake(Durability::Written);
    }

    /// Calls all wakers that wait for this partition.
    pub(crate) fn wake_all(&self) {
        self.log.bounds.wake_all();
    }

    /// Unregisters a waker that [`Partition::poll_readable`] has registered.
    pub(crate) fn forget(&self, waker: &Waker) {
        self.log.bounds.forget(waker);
    }

    /// The receipt for records that were stored.
    #[inline]
    pub(crate) fn receipt(&self, durability: Durability, records: Appended) -> Receipt {
        let Appended {
            offset,
            next_offset,
            ..
        } = records;
        let stored = Stored {
            partition: self.log.id.partition,
            offset,
            next_offset,
        };
        match durability {
            Durability::Written => Receipt::done(Ok(stored)),
            Durability::Durable => Receipt::appended(stored, self.log.clone(), records),
        }
    }

    /// The receipt for records that were not stored. A caller that has passed an `expected_end` has
    /// to check the receipt, so no flush repeats that error.
    #[cold]
    pub(crate) fn refused(&self, error: Error, expected_end: Option<u64>) -> Receipt {
        let refused = Refused {
            error,
            is_seen: expected_end.is_some().into(),
            first_error: self.log.unreported.of_receipts.clone(),
            health: self.log.health.clone(),
        };
        Receipt::pending(Arc::new(refused), 0)
    }

    /// Notes an error that the next flush of a producer returns. If no flush follows, closing the
    /// partition returns it.
    pub(crate) fn note_unflushed(&self, error: &Error) {
        self.log.health.failed(Activity::Append, error);
        self.log.unreported.add_of_producer(error);
    }

    /// Forgets one of these errors, because a flush returns it now.
    pub(crate) fn forget_unflushed(&self) {
        self.log.unreported.remove_of_producer();
    }

    /// Returns the error of an append that no caller may have seen, once.
    pub(crate) fn report_error(&self) -> Result<()> {
        self.log.unreported.take()
    }

    /// Counts a producer's batch that is not appended yet, until [`Partition::close_batch`].
    pub(crate) fn open_batch(&self) {
        self.log.open_batch_count.fetch_add(1, Ordering::SeqCst);
    }

    /// Ends [`Partition::open_batch`], after the batch was appended or has failed.
    pub(crate) fn close_batch(&self) {
        self.log.open_batch_count.fetch_sub(1, Ordering::SeqCst);
    }

    /// Whether records that were sent before this call may still appear after the end of the log.
    ///
    /// They may linger in a producer. Or their write has failed, and recovery may find them.
    pub(crate) fn may_lack_records(&self) -> bool {
        self.log.open_batch_count.load(Ordering::SeqCst) > 0 || self.has_failed()
    }

    /// As [`DurableLog::wait_durable`].
    pub(crate) fn wait_durable(&self, records: &Appended, waker: Option<&Waker>) -> Result<bool> {
        self.log.wait_durable(records, waker)
    }

    /// All records of the partition, as if they were one batch.
    pub(crate) fn all_appended(&self) -> Appended {
        self.log.bounds.all_appended()
    }

    /// Catches up with a writer in another process, and returns all records that have reached
    /// `level`. Unlike the public offsets, this can return an error.
    pub(crate) fn refresh(&self, level: Durability) -> Result<Appended> {
        self.log.refresh()?;
        let mut records = self.all_appended();
        records.next_offset = self.log.bounds.visible_end(level);
        Ok(records)
    }

    /// The count of truncations, for [`Partition::has_lost`].
    pub(crate) fn truncations(&self) -> u64 {
        self.log.bounds.truncation_count()
    }

    /// Whether a truncation or a failed sync has removed some of these records.
    pub(crate) fn has_lost(&self, records: &Appended) -> bool {
        self.log.bounds.has_lost(records)
    }

    /// The error for a producer that may have lost records since there were `truncations`.
    pub(crate) fn cut_since(&self, truncations: u64) -> Option<Error> {
        if self.is_replicated() {
            // The other brokers have what this replica has lost.
            return None;
        }
        let end = self.log.bounds.truncations.read().since(truncations)?;
        Some(error!(
            Conflict,
            "the log was truncated at offset {end}, perhaps with records that were not flushed"
        ))
    }

    /// As [`Log::replaced_to`].
    pub(crate) fn replaced_to(&self) -> u64 {
        self.log.replaced_to()
    }

    /// Whether another process may write to the partition, and this one never does.
    pub(crate) fn is_read_only(&self) -> bool {
        self.log.follower.is_some()
    }

    /// Makes a read-only partition notice when the writer deletes its topic. `is_same_topic` is
    /// called whenever the files have changed.
    pub(crate) fn follow_topic(
        &self,
        is_same_topic: impl Fn() -> Result<bool> + Send + Sync + 'static,
    ) {
        if let Some(follower) = &self.log.follower {
            follower.watch_topic(Box::new(is_same_topic));
        }
    }

    /// Whether a record was read from this topic, and not from an earlier one with the same name.
    /// Each topic has its own allocation for the name.
    pub(crate) fn is_of_same_topic(&self, record: &RecordRef<'_>) -> bool {
        Arc::ptr_eq(&self.id().topic, &record.topic_partition().topic)
    }

    /// Fails if this process does not own the directory any more, for example in a forked child.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.log.shared.check()
    }

    /// Whether the partition takes no more records, because it is closed or a write has failed.
    #[inline]
    pub(crate) fn has_failed(&self) -> bool {
        self.log.refuses_writes()
    }

    /// Whether the partition was closed, or deleted with its topic.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.has_failed() && self.log.health.refusal().kind() == ErrorKind::Closed
    }

    /// Fails if the partition was closed or deleted.
    #[inline]
    pub(crate) fn check_not_closed(&self) -> Result<()> {
        if self.is_closed() {
            self.log.ensure_healthy()
        } else {
            Ok(())
        }
    }

    /// Fails if annals keeps its own data in this partition.
    pub(crate) fn ensure_not_internal(&self) -> Result<()> {
        if is_internal_name(&self.id().topic) {
            return Err(belongs_to_annals(&self.id().topic));
        }
        Ok(())
    }

    /// Fails for a replicated partition. `reason` completes the sentence about it.
    fn ensure_not_replicated(&self, reason: &str) -> Result<()> {
        if self.is_replicated() {
            bail!(
                Unsupported,
                "a partition that other brokers have copies of {reason}"
            );
        }
        Ok(())
    }

    /// Deletes all records before `before` from this broker's replica, also in an internal topic.
    pub(crate) fn delete_here(&self, before: u64) -> Result<u64> {
        self.log.delete_records(before)
    }

    /// Truncates the log, also if it belongs to an internal topic.
    pub(crate) fn truncate_here(&self, from: u64) -> Result<u64> {
        self.ensure_not_replicated("cannot be truncated")?;
        self.log.truncate(from)
    }

    /// As [`Log::roll`].
    pub(crate) fn roll_segment(&self) -> Result<()> {
        self.log.roll()
    }

    /// Closes the partition with its broker. Returns `false` if it was closed before.
    pub(crate) fn close_here(&self) -> Result<bool> {
        self.log.close()
    }

    /// Waits until another thread has finished closing the partition. Only then is it known whether
    /// records are lost.
    #[cold]
    pub(crate) fn wait_for_close(&self) {
        self.log.wait_for_close();
    }

    /// Lets all later calls fail, because the files will be removed.
    pub(crate) fn abandon(&self) {
        self.abandon_silently();
        self.wake_all();
    }

    /// Like [`Partition::abandon`], but the caller has to call [`Partition::wake_all`] later.
    pub(crate) fn abandon_silently(&self) {
        self.log.abandon();
    }
}

debug!(Partition, |partition| id: partition.log.id, path: partition.log.directory.path(), end: partition.log.bounds.end());
