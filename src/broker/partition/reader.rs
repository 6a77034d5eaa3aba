//! The public reader of a partition.

use super::routed::{AtEnd, IfRoutes, REPLICA_LEVEL, Routed};
use super::{Partition, Target};
use crate::error::unless;
use crate::record::{
    BATCH_HEADER_LEN, BatchRef, Isolation, Records, RecordsBuilder, TransactionStep,
};
use crate::storage::log::reader::{Changes, has_failed, missed_tombstones};
use crate::storage::log::{FetchLimits, Fetched, Log, LogReader, OffsetQuery, Offsets, Revision};
use crate::sys::receipt::{Durability, Pending, Receipt};
use crate::{Cause, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

/// The bytes that a reader fetches at a time, unless a single batch is larger.
const FETCH_BYTES: usize = 256 << 10;
/// A reader decodes no further fetched batch when it has this many bytes of records. Only
/// compressed batches can reach it.
const DECODED_BYTES_MAX: usize = 8 << 20;
/// How long an iterator or a table waits for open transactions before it reports them.
pub(crate) const TRANSACTION_WAIT: Duration = Duration::from_secs(2);

/// Reads the records of a partition in order, some batches at a time.
///
/// The iterator ends at the end of the log. When it is called again later, it goes on with what was
/// appended meanwhile. After an error it returns nothing more until [`Reader::seek`] is called.
///
/// By default, the iterator also ends at the first open transaction, but never inside a committed
/// one. If it has returned a part of a transaction whose rest is behind an open one, it waits for
/// up to two seconds, and then fails with `Unavailable` and [`Cause::OpenTransaction`]. It does not
/// wait at [`until`](Self::until), or if the program follows the log with
/// [`readable`](Self::readable).
///
/// At the level [`Durable`](Durability::Durable), records that are not on the disk yet are synced
/// before they are returned.
///
/// In a cluster, a reader uses the replica on this broker, and ends where that ends, but not before
/// an offset that the partition has reported. Records that are not here are fetched from the
/// leader.
///
/// ```
/// # use annals::{Partition, Record};
/// # let directory = std::env::temp_dir().join(format!("annals-reader-{}", std::process::id()));
/// # let log = Partition::open(&directory)?;
/// log.append([Record::new("a"), Record::new("b"), Record::new("c")]).wait()?;
/// let mut reader = log.read(1).until(2);
/// let records = reader.next().expect("there is a record at offset 1")?;
/// assert_eq!(records.iter().map(|record| record.value()).collect::<Vec<_>>(), [b"b"]);
/// assert!(reader.next().is_none());
/// assert_eq!(reader.next_offset(), 2);
/// # log.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok::<(), annals::Error>(())
/// ```
pub struct Reader {
    source: Source,
    /// The producers of whose transactions the iterator has returned records, but not passed the
    /// marker.
    unfinished: BTreeSet<i64>,
    /// How much longer the iterator waits for open transactions, until none is unfinished.
    wait_left: Duration,
    /// The program waits with [`Reader::readable`], so the end of the iterator is only a pause.
    is_followed: AtomicBool,
}

enum Source {
    Log(LogReader),
    Routed(IfRoutes<Box<RoutedReader>>),
}

impl Reader {
    fn new(source: Source) -> Self {
        Self {
            source,
            unfinished: BTreeSet::new(),
            wait_left: TRANSACTION_WAIT,
            is_followed: AtomicBool::new(false),
        }
    }

    pub(super) fn of_log(log: &Arc<Log>, from: u64) -> Self {
        Self::new(Source::Log(LogReader::new(log, from)))
    }

    pub(super) fn routed(partition: &IfRoutes<Arc<Routed>>, from: u64) -> Self {
        Self::new(Source::Routed(partition.wrap(Box::new(RoutedReader {
            partition: Arc::clone(partition),
            position: from,
            until: u64::MAX,
            isolation: Isolation::default(),
            local: None,
            fetch: None,
            fetch_bytes: FETCH_BYTES,
            replaced_to: 0,
            purges: None,
            steps: Vec::new(),
            has_failed: false,
        }))))
    }

    /// Ends before the record with the offset `until`.
    ///
    /// The default is the end of the log.
    ///
    #[doc = example!(abc)]
    /// let records = log.read(0).until(2).collect::<Result<Vec<_>>>()?;
    /// assert!(records.iter().flatten().map(|record| record.value()).eq([b"a", b"b"]));
    #[doc = example!(end)]
    #[must_use]
    pub fn until(self, until: u64) -> Self {
        let source = match self.source {
            Source::Log(reader) => Source::Log(reader.until(until)),
            Source::Routed(mut reader) => {
                reader.until = until;
                Source::Routed(reader)
            }
        };
        Self { source, ..self }
    }

    /// The level that a record needs before this reader returns it.
    ///
    /// The default is the `read_level` of the options.
    ///
    #[doc = example!(log)]
    /// log.append_with(Durability::Written, [Record::new("42")]).wait()?;
    /// assert_eq!(log.read(0).level(Durability::Written).next().unwrap()?.len(), 1);
    /// assert_eq!(log.durable_offset(), 0); // reading has not caused a sync
    #[doc = example!(end)]
    #[must_use]
    pub fn level(self, level: Durability) -> Self {
        let source = match self.source {
            Source::Log(reader) => Source::Log(reader.level(level)),
            // A cluster shows only durable records.
            routed => routed,
        };
        Self { source, ..self }
    }

    /// Whether this reader returns records of transactions that are open or aborted.
    ///
    /// The default is [`Isolation::ReadCommitted`].
    ///
    #[doc = example!(abc)]
    /// let mut reader = log.read(0).isolation(Isolation::ReadUncommitted);
    /// assert_eq!(reader.next().unwrap()?.len(), 3);
    #[doc = example!(end)]
    #[must_use]
    pub fn isolation(self, isolation: Isolation) -> Self {
        let source = match self.source {
            Source::Log(reader) => Source::Log(reader.isolation(isolation)),
            Source::Routed(mut reader) => {
                reader.isolation = isolation;
                reader.local = None;
                reader.fetch = None;
                Source::Routed(reader)
            }
        };
        Self { source, ..self }
    }

    /// The offset that the reader reads next.
    ///
    #[doc = example!(abc)]
    /// let mut reader = log.read(0);
    /// while reader.next().transpose()?.is_some() {}
    /// assert_eq!(reader.next_offset(), 3);
    #[doc = example!(end)]
    #[doc(alias = "position")]
    pub fn next_offset(&self) -> u64 {
        match &self.source {
            Source::Log(reader) => reader.next_offset(),
            Source::Routed(reader) => reader.position,
        }
    }

    /// Whether the iterator has returned records of a transaction, and not passed its end.
    ///
    /// A reader that has stopped at [`until`](Self::until) has to read on then, to get all of it.
    ///
    #[doc = example!(abc)]
    /// let mut reader = log.read(0).until(2);
    /// while reader.next().transpose()?.is_some() {}
    /// assert!(!reader.is_inside_transaction());
    #[doc = example!(end)]
    pub fn is_inside_transaction(&self) -> bool {
        !self.unfinished.is_empty()
    }

    /// Moves the reader to the offset `position`.
    ///
    /// After an error, this makes the reader usable again.
    ///
    #[doc = example!(abc)]
    /// let mut reader = log.read(99);
    /// assert_eq!(reader.next().unwrap().unwrap_err().kind(), ErrorKind::OutOfRange);
    /// reader.seek(2);
    /// assert_eq!(reader.next().unwrap()?.len(), 1);
    #[doc = example!(end)]
    pub fn seek(&mut self, position: u64) {
        if position != self.next_offset() {
            self.unfinished.clear();
        }
        self.wait_left = TRANSACTION_WAIT;
        match &mut self.source {
            Source::Log(reader) => reader.seek(position),
            Source::Routed(reader) => {
                reader.move_to(position);
                reader.purges = None;
                reader.has_failed = false;
            }
        }
    }

    /// A receipt that is done when the log has records at the reader's position.
    ///
    /// Use it to follow a log without a [`Consumer`](crate::Consumer): wait for it, await it, or
    /// give it a time-out. Take a new one for each wait. It is also done if the position is beyond
    /// the end or was truncated, so that the next read says so. It does not look at
    /// [`until`](Self::until).
    ///
    #[doc = example!(abc)]
    /// let mut reader = log.read(3);
    /// assert_eq!(reader.readable().wait_timeout(Duration::ZERO)?, None);
    /// log.append([Record::new("d")]).wait()?; // usually in another thread or process
    /// reader.readable().wait()?;
    /// assert_eq!(reader.next().unwrap()?.len(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// By the receipt: `InvalidInput` if the reader has returned an error, and was not moved since.
    /// Otherwise as for [`Partition::poll_readable`](crate::Partition::poll_readable).
    pub fn readable(&self) -> Receipt<()> {
        self.is_followed.store(true, Ordering::Relaxed);
        self.source.readable()
    }
}

impl Source {
    #[inline]
    fn next(&mut self) -> Option<Result<Records>> {
        match self {
            Self::Log(reader) => reader.next(),
            Self::Routed(reader) => reader.next(),
        }
    }

    fn readable(&self) -> Receipt<()> {
        match self {
            Self::Log(reader) => reader.readable(),
            Self::Routed(reader) => reader.readable(),
        }
    }

    fn partition(&self) -> Partition {
        match self {
            Self::Log(reader) => Partition::local(reader.log().clone()),
            Self::Routed(reader) => {
                Partition(Target::Routed(reader.wrap(reader.partition.clone())))
            }
        }
    }

    /// Whether the iterator could return more committed records, if the log had any.
    fn wants_more_committed(&self) -> bool {
        match self {
            Self::Log(reader) => !reader.has_failed && reader.wants_more_committed(),
            Self::Routed(reader) => {
                !reader.has_failed
                    && reader.isolation == Isolation::ReadCommitted
                    && reader.position < reader.until
            }
        }
    }

    fn fail(&mut self) {
        match self {
            Self::Log(reader) => reader.has_failed = true,
            Self::Routed(reader) => reader.has_failed = true,
        }
    }
}

/// The bounds of transactions.
impl Reader {
    /// The batches of transactions that the last read has passed, in order. That read may have
    /// returned no record. With [`Isolation::ReadCommitted`], aborted batches are left out.
    #[inline]
    pub(crate) fn steps(&self) -> &[TransactionStep] {
        match &self.source {
            Source::Log(reader) => &reader.steps,
            Source::Routed(reader) => &reader.steps,
        }
    }

    /// Whether a record of the last read belongs to a transaction.
    pub(crate) fn is_transactional(&self, offset: u64) -> bool {
        let steps = self.steps();
        let index = steps.partition_point(|step| step.offsets().end <= offset);
        steps
            .get(index)
            .is_some_and(|step| step.offsets().contains(&offset))
    }

    /// Blocks until no open transaction holds the reader back, and takes that time from `left`.
    ///
    /// # Errors
    /// [`Cause::OpenTransaction`] if the time is up.
    pub(crate) fn wait_for_transaction(&self, left: &mut Duration) -> Result<()> {
        if matches!(&self.source, Source::Routed(reader) if !reader.partition.may_block()) {
            *left = Duration::ZERO;
        }
        let started = Instant::now();
        let readable = self.source.readable().wait_timeout(*left)?;
        *left = left.saturating_sub(started.elapsed());
        readable.ok_or_else(|| {
            let log = self.source.partition();
            let cause = Cause::OpenTransaction {
                topic: log.id().topic.to_string(),
                partition: log.id().partition,
                offset: log.held_back_from().unwrap_or(self.next_offset()),
            };
            cause.into()
        })
    }

    /// Notes the transactions of a read that has returned `next`. Reads on instead of ending inside
    /// of one.
    #[cold]
    fn complete_transactions(&mut self, mut next: Option<Records>) -> Result<Option<Records>> {
        loop {
            let mut unfinished = std::mem::take(&mut self.unfinished);
            for step in self.steps() {
                match step {
                    TransactionStep::Records { producer_id, .. } => unfinished.insert(*producer_id),
                    TransactionStep::End { marker, .. } => unfinished.remove(&marker.producer_id),
                };
            }
            self.unfinished = unfinished;
            if self.unfinished.is_empty() {
                self.wait_left = TRANSACTION_WAIT;
                return Ok(next);
            }
            if next.is_some()
                || self.is_followed.load(Ordering::Relaxed)
                || !self.source.wants_more_committed()
            {
                return Ok(next);
            }
            if !self.lacks_records()? {
                self.unfinished.clear();
                return Ok(None);
            }
            let mut left = self.wait_left;
            self.wait_for_transaction(&mut left)?;
            self.wait_left = left;
            next = self.source.next().transpose()?;
        }
    }

    /// Whether an unfinished transaction has more records. Often only its marker is missing.
    fn lacks_records(&self) -> Result<bool> {
        let mut ahead = self.source.partition().read_all(self.next_offset());
        let mut unfinished = self.unfinished.clone();
        while !unfinished.is_empty() {
            let is_at_end = ahead.next_before(u64::MAX)?.is_none();
            for step in ahead.steps() {
                match step {
                    TransactionStep::Records { producer_id, .. } => {
                        if unfinished.contains(producer_id) {
                            return Ok(true);
                        }
                    }
                    TransactionStep::End { marker, .. } => {
                        unfinished.remove(&marker.producer_id);
                    }
                }
            }
            if is_at_end {
                break;
            }
        }
        Ok(false)
    }
}

/// For consumers, tables and stream processes.
impl Reader {
    /// Returns the next records before `end`. Unlike the iterator, this works after an error.
    pub(crate) fn next_before(&mut self, end: u64) -> Result<Option<Records>> {
        match &mut self.source {
            Source::Log(reader) => reader.next_before(end),
            Source::Routed(reader) => {
                reader.until = end;
                reader.read(AtEnd::Return)
            }
        }
    }

    /// Returns the next records, if that needs no sync and no wait for the network. Otherwise the
    /// caller waits with [`Reader::poll_readable`].
    pub(crate) fn try_next(&mut self) -> Result<Option<Records>> {
        match &mut self.source {
            Source::Log(reader) => reader.try_next(),
            Source::Routed(reader) => {
                reader.until = u64::MAX;
                reader.read(AtEnd::Wait)
            }
        }
    }

    /// Whether [`Reader::try_next`] is worth calling again. If not, registers `waker`.
    pub(crate) fn poll_readable(&self, waker: &Waker) -> Result<bool> {
        match &self.source {
            Source::Log(reader) => reader.poll_readable(waker),
            Source::Routed(reader) => reader.poll_readable(waker),
        }
    }

    /// Frees the reader's buffer, and goes back to a `position` that it has passed since its last
    /// seek. Unlike after a seek, it still notices truncations and missed tombstones.
    pub(crate) fn release(&mut self, position: u64) {
        match &mut self.source {
            Source::Log(reader) => reader.release(position),
            Source::Routed(reader) => reader.move_to(position),
        }
    }

    /// Lowers the bytes that are fetched from a leader at a time. A fetch still brings one batch.
    pub(crate) fn limit_fetches(&mut self, bytes_max: usize) {
        if let Source::Routed(reader) = &mut self.source {
            reader.fetch_bytes = bytes_max.min(FETCH_BYTES);
        }
    }

    /// The count of truncations when the position was last known to be valid.
    pub(crate) fn truncations(&self) -> u64 {
        match &self.source {
            Source::Log(reader) => reader.truncations,
            Source::Routed(_) => 0,
        }
    }

    /// Declares that the position was valid after this many truncations.
    pub(crate) fn set_truncations(&mut self, truncations: u64) {
        if let Source::Log(reader) = &mut self.source {
            reader.truncations = truncations;
        }
    }

    /// As [`LogReader::revision_at`].
    pub(crate) fn revision_at(&self, offset: u64) -> Revision {
        match &self.source {
            Source::Log(reader) => reader.revision_at(offset),
            Source::Routed(reader) => reader.revision_at(offset),
        }
    }

    /// As [`LogReader::resume`].
    pub(crate) fn resume(&mut self, revision: Revision) -> Option<u64> {
        match &mut self.source {
            Source::Log(reader) => reader.resume(revision),
            Source::Routed(reader) => {
                reader.purges = (reader.position > 0).then_some(revision.purges);
                // Replicas are never truncated.
                None
            }
        }
    }

    /// After `OutOfRange`: whether records were removed before this reader reached them. If not,
    /// the log was truncated, or has never been so long.
    pub(crate) fn has_missed_any(&self) -> bool {
        match &self.source {
            Source::Log(reader) => reader.has_missed_any(),
            Source::Routed(reader) => {
                reader.position < reader.partition.known().start
                    || reader.misses_tombstones(reader.position)
            }
        }
    }

    /// Compaction may have removed records that this reader has passed, in favour of later ones.
    /// Those are all before this offset.
    pub(crate) fn replaced_to(&self) -> u64 {
        match &self.source {
            Source::Log(reader) => reader.replaced_to(),
            Source::Routed(reader) => reader.replaced_to,
        }
    }
}

impl Iterator for Reader {
    type Item = Result<Records>;

    #[inline]
    fn next(&mut self) -> Option<Result<Records>> {
        let next = self.source.next();
        if self.steps().is_empty() && self.unfinished.is_empty() {
            return next;
        }
        let next = next
            .transpose()
            .and_then(|next| self.complete_transactions(next));
        next.inspect_err(|_| self.source.fail()).transpose()
    }
}

debug!(Reader, |reader| position: reader.next_offset());

/// Reads a routed partition: from the replica in this process whenever that has the next record,
/// and otherwise from the leader.
///
/// The source can change at any offset, also in a compacted log. So the reader does not ask which
/// tombstones one replica has removed, but which ones any replica may remove.
struct RoutedReader {
    partition: Arc<Routed>,
    /// The offset that is read next.
    position: u64,
    until: u64,
    isolation: Isolation,
    /// The reader of the replica, if the last read has used it. It is at `position`.
    local: Option<LogReader>,
    /// The fetch for `position`, while it is in flight or its batches were not taken.
    fetch: Option<Receipt<Fetched>>,
    /// The most bytes of a fetch, unless a single batch is larger.
    fetch_bytes: usize,
    /// See [`Reader::replaced_to`]. Each replica compacts at its own pace, so this is the highest
    /// offset of all that were read.
    replaced_to: u64,
    /// The count of purges when the first record was returned.
    purges: Option<u32>,
    /// See [`Reader::steps`].
    steps: Vec<TransactionStep>,
    has_failed: bool,
}

/// What one attempt to read has found.
enum Step {
    Records(Records),
    /// There is nothing to read now.
    End,
    /// The replica cannot serve the read, so the leader has to.
    Fetch,
}

impl RoutedReader {
    fn move_to(&mut self, position: u64) {
        self.local = None;
        // A consumer that waits for memory must not start the same fetch again and again.
        if self.position != position {
            self.position = position;
            self.fetch = None;
        }
    }

    /// Whether a tombstone at `offset` or later may be gone, whose value this reader has returned.
    fn misses_tombstones(&self, offset: u64) -> bool {
        let purges = self.partition.purges.get();
        self.purges.is_some_and(|seen| purges.affect(seen, offset))
    }

    fn revision_at(&self, offset: u64) -> Revision {
        self.partition.known();
        let seen = self.purges.unwrap_or(0);
        let purges = if self.misses_tombstones(offset) {
            seen
        } else {
            seen.max(self.partition.purges.get().count)
        };
        Revision {
            truncations: 0,
            purges,
        }
    }

    fn next(&mut self) -> Option<Result<Records>> {
        if self.has_failed {
            self.steps.clear();
            return None;
        }
        let result = self.read(AtEnd::Return);
        self.has_failed = result.is_err();
        result.transpose()
    }

    /// With [`AtEnd::Return`], this blocks for the leader's response. With [`AtEnd::Wait`], it
    /// leaves the fetch in flight, and returns `None`.
    fn read(&mut self, at_end: AtEnd) -> Result<Option<Records>> {
        let partition = self.partition.clone();
        self.steps.clear();
        loop {
            let from = self.position;
            let step = partition.with_intact_replica(|log| self.read_replica(log))?;
            let step = match step {
                Some(Step::Fetch) | None if self.position < self.until => {
                    self.read_leader(at_end)?
                }
                step => step.unwrap_or(Step::End),
            };
            // Checked after the read, which has noted all purges that its source may have begun.
            if self.position != from && self.misses_tombstones(from) {
                self.move_to(from);
                return Err(missed_tombstones(from));
            }
            match step {
                Step::Records(records) if records.is_empty() => {}
                Step::Records(records) => {
                    self.purges.get_or_insert(partition.purges.get().count);
                    return Ok(Some(records));
                }
                Step::End | Step::Fetch => return Ok(None),
            }
        }
    }

    fn read_replica(&mut self, log: &Arc<Log>) -> Result<Step> {
        let withheld = log.bounds.readable_end(REPLICA_LEVEL, self.isolation)..log.bounds.end();
        if !self
            .partition
            .can_serve(self.position, self.isolation, withheld)
        {
            // The replica is behind, or the position is beyond the end of the log.
            return Ok(Step::Fetch);
        }
        // A reader that has failed, or belongs to an earlier replica, is not used again.
        let kept = self.local.take().filter(|reader| reader.reads(log));
        let mut reader = kept.unwrap_or_else(|| {
            // A replica does not know how far the log that it has copied was compacted.
            self.replaced_to = self.replaced_to.max(log.bounds.end());
            LogReader::new(log, self.position)
                .level(REPLICA_LEVEL)
                .isolation(self.isolation)
        });
        reader.ignore_purges();
        let records = reader.next_before(self.until)?;
        self.partition.purges.raise(log.allowed_purges());
        // Not before the read: after damage, the fetch has to stay in flight.
        self.fetch = None;
        let has_moved = self.position != reader.next_offset();
        self.position = reader.next_offset();
        self.steps.append(&mut reader.steps);
        self.replaced_to = self.replaced_to.max(reader.replaced_to());
        self.local = Some(reader);
        Ok(match records {
            None if !has_moved => Step::End,
            records => Step::Records(records.unwrap_or_default()),
        })
    }

    fn read_leader(&mut self, at_end: AtEnd) -> Result<Step> {
        self.local = None;
        let fetch = self.fetch.take().unwrap_or_else(|| {
            let limits = FetchLimits {
                isolation: self.isolation,
                ..FetchLimits::about(self.fetch_bytes)
            };
            self.partition
                .fetch_from_leader(self.position, limits, at_end)
        });
        if at_end == AtEnd::Return {
            let fetched = self.partition.block_on(&fetch)?;
            if fetched.batches.is_empty() && self.position >= fetched.readable_end(self.isolation) {
                return Ok(Step::End);
            }
            return self.decode(&fetched).map(Step::Records);
        }
        // A consumer waits through an outage, as it does beside a replica that gets no records.
        match unless(ErrorKind::Unavailable, fetch.finish(Some(Waker::noop())))? {
            Some(Some(fetched)) => self.decode(&fetched).map(Step::Records),
            Some(None) => {
                self.fetch = Some(fetch);
                Ok(Step::End)
            }
            None => Ok(Step::Records(Records::default())),
        }
    }

    /// Decodes fetched batches, and moves behind them. An error in a later batch is left to the
    /// next read.
    fn decode(&mut self, fetched: &Fetched) -> Result<Records> {
        let id = &self.partition.id;
        let (mut builder, mut end) = (RecordsBuilder::default(), self.position);
        let mut rest = &fetched.batches[..];
        while !rest.is_empty() && end < self.until && builder.bytes_len() < DECODED_BYTES_MAX {
            let len = rest.get(..BATCH_HEADER_LEN).map_or(0, BatchRef::len);
            let batch = rest.get(..len).and_then(BatchRef::verify);
            let batch = batch
                .filter(|batch| (batch.base_offset()..batch.next_offset()).contains(&end))
                .ok_or_else(|| {
                    error!(
                        Corrupt,
                        "the leader has sent no good batch for offset {end}"
                    )
                });
            let added = batch.and_then(|batch| {
                if !fetched.aborted.iter().any(|aborted| aborted.has(batch)) {
                    builder.push(batch)?;
                    self.steps.extend(TransactionStep::of(batch));
                }
                Ok(batch)
            });
            let batch = match added {
                Ok(batch) => batch,
                Err(error) if end == self.position => return Err(error.at(id)),
                Err(_) => break,
            };
            if (batch.count() as u64) < batch.next_offset() - batch.base_offset() {
                self.replaced_to = self.replaced_to.max(fetched.log_end);
            }
            end = batch.next_offset().min(self.until);
            rest = &rest[len..];
        }
        let offsets = std::mem::replace(&mut self.position, end)..end;
        Ok(builder.finish(id, offsets))
    }

    fn poll_readable(&self, waker: &Waker) -> Result<bool> {
        match &self.fetch {
            // The next read returns an error of the fetch.
            Some(fetch) => Ok(!matches!(fetch.finish(Some(waker)), Ok(None))),
            None => self
                .partition
                .poll_readable(self.position, self.isolation, waker),
        }
    }

    fn readable(&self) -> Receipt<()> {
        if self.has_failed {
            return Receipt::done(Err(has_failed()));
        }
        let may_be_beyond = self.position > self.partition.known().end;
        let readable = Readable {
            partition: self.partition.clone(),
            position: self.position,
            isolation: self.isolation,
            ends: may_be_beyond.then(|| self.partition.offsets(OffsetQuery::Ends)),
            changes: Arc::default(),
        };
        Receipt::pending(Arc::new(readable), 0)
    }
}

/// The wait of a [`RoutedReader`] for records.
struct Readable {
    partition: Arc<Routed>,
    position: u64,
    isolation: Isolation,
    /// Tells whether the position is beyond the end of the log, if that was not known.
    ends: Option<Receipt<Offsets>>,
    /// The partition gets this waker instead of a task's, so that it can be unregistered.
    changes: Arc<Changes>,
}

impl Pending<()> for Readable {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        if let Some(ends) = &self.ends {
            match ends.finish(waker)? {
                None => return Ok(None),
                Some(ends) if ends.log_end < self.position => return Ok(Some(())),
                Some(_) => {}
            }
        }
        let poll = |waker: &Waker| {
            self.partition
                .poll_readable(self.position, self.isolation, waker)
        };
        self.changes.wait_until(waker, poll)
    }
}

impl Drop for Readable {
    fn drop(&mut self) {
        self.partition.forget(&self.changes.clone().into());
    }
}
