//! Reading whole batches as they are stored, and looking up offsets, for a server or for another
//! replica.

use crate::Result;
use crate::record::{
    AbortedTransaction, BATCH_HEADER_LEN, BatchRef, FRAME_LEN, Isolation, Timestamp, empty_batch,
};
use crate::storage::log::{Cleanup, Log, Purges, lookup};
use crate::storage::segment::Frames;
use crate::sys::receipt::Durability;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// How much a fetch returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FetchLimits {
    /// The most bytes of all batches together.
    pub(crate) bytes_max: usize,
    /// The first batch is returned even if it is larger, so that the caller makes progress.
    pub(crate) at_least_one: bool,
    /// The level that a record needs. A fetch never syncs.
    pub(crate) level: Durability,
    pub(crate) isolation: Isolation,
}

impl FetchLimits {
    /// Asks only for the start and the end of the log.
    pub(crate) const NOTHING: Self = Self {
        bytes_max: 0,
        at_least_one: false,
        level: Durability::Durable,
        isolation: Isolation::ReadUncommitted,
    };

    /// At least one durable batch, and more as long as they fit into `bytes_max`.
    pub(crate) const fn about(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            at_least_one: true,
            level: Durability::Durable,
            isolation: Isolation::ReadUncommitted,
        }
    }
}

/// The result of a fetch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Fetched {
    /// Consecutive batches in Kafka's format, without frames. The first one holds the requested
    /// offset, and may begin before it.
    pub(crate) batches: Arc<Vec<u8>>,
    pub(crate) log_start: u64,
    /// The end of the records at the requested level: Kafka's high watermark.
    pub(crate) log_end: u64,
    /// Where readers of committed records stop: Kafka's last stable offset.
    pub(crate) stable_end: u64,
    /// The aborted transactions that have records in `batches`, by their first offsets. The
    /// receiver has to skip these records. It is empty for [`Isolation::ReadUncommitted`].
    pub(crate) aborted: Vec<AbortedTransaction>,
    /// The tombstones that `batches` may lack.
    pub(crate) purges: Purges,
}

impl Fetched {
    /// Fails if there is no batch because the log, which ends at `end`, lacks the offset `from`.
    pub(crate) fn ensure_within(&self, from: u64, end: u64) -> Result<()> {
        let start = self.log_start;
        if self.batches.is_empty() && !(start..=end).contains(&from) {
            bail!(
                OutOfRange,
                "offset {from}: the log has the offsets {start} to {end}"
            );
        }
        Ok(())
    }

    /// The batches, one by one. Their checksums are not verified.
    pub(crate) fn iter(&self) -> impl Iterator<Item = BatchRef<'_>> {
        let mut rest = &self.batches[..];
        std::iter::from_fn(move || {
            let len = BatchRef::len(rest.get(..BATCH_HEADER_LEN)?);
            BatchRef::unverified(rest.split_off(..len)?)
        })
    }

    /// Moves `offset` past the first batches, as long as a reader gets no record from them. Returns
    /// whether there were batches, and all of them were passed.
    pub(crate) fn skip_markers(&self, offset: &mut u64) -> bool {
        for batch in self.iter() {
            let is_aborted = self.aborted.iter().any(|aborted| aborted.has(batch));
            if batch.count() > 0 && !batch.is_control() && !is_aborted {
                return false;
            }
            *offset = batch.next_offset();
        }
        !self.batches.is_empty()
    }

    /// The end of the records that a reader may get.
    pub(crate) fn readable_end(&self, isolation: Isolation) -> u64 {
        match isolation {
            Isolation::ReadCommitted => self.stable_end,
            Isolation::ReadUncommitted => self.log_end,
        }
    }
}

/// A record to look up, besides the start and the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OffsetQuery {
    /// No record.
    Ends,
    /// The first record with this timestamp, in milliseconds, or a later one.
    Time(i64),
    /// The first record with the largest timestamp.
    MaxTimestamp,
    /// The last record.
    Last,
    /// The first record of the open transaction of this producer, even if it was deleted. It is
    /// found without its timestamp.
    TransactionStart(i64),
}

/// The answer to an [`OffsetQuery`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offsets {
    pub(crate) log_start: u64,
    /// The end of the records at the requested level.
    pub(crate) log_end: u64,
    /// Where readers of committed records stop. `found` may be at or after it.
    pub(crate) stable_end: u64,
    /// The offset of the record, and its timestamp in milliseconds.
    pub(crate) found: Option<(u64, i64)>,
    /// As in [`Fetched`].
    #[serde(default, skip_serializing_if = "Purges::is_none")]
    pub(crate) purges: Purges,
}

impl Log {
    /// The batches from the offset `from` on. There are none if the log does not have that offset.
    pub(crate) fn fetch(&self, from: u64, limits: FetchLimits) -> Result<Fetched> {
        lookup::retry_if_log_changed(self, || {
            self.ensure_readable()?;
            self.refresh()?;
            let (log_start, mut batches) = (self.bounds.start(), Vec::new());
            let mut aborted = BTreeMap::new();
            let mut has_transactions = false;
            let index_version = self.producer_state.index_version();
            if from >= log_start {
                self.read_batches(from, limits, |_, batch| {
                    batches.extend_from_slice(batch.bytes);
                    if limits.isolation == Isolation::ReadCommitted && batch.is_transactional() {
                        has_transactions = true;
                        // The marker that ends the list's entry for a client may be gone if
                        // the transaction has no records any more.
                        let found = self.producer_state.find_aborted(batch);
                        let found = found.filter(|_| batch.count() > 0);
                        aborted.extend(found.map(|found| (found.offsets.start, found)));
                    }
                })?;
            } else if let Some(next_offset) = self.skip_deleted_markers(from, limits.isolation) {
                batches.extend_from_slice(&empty_batch(from..next_offset)[FRAME_LEN..]);
            }
            if has_transactions && self.has_misjudged_transactions(from, index_version) {
                return self.fetch(from, limits);
            }
            let stable_end = self.bounds.stable_end(limits.level);
            Ok(Fetched {
                batches: Arc::new(batches),
                log_start,
                // Read last, so that it covers the batches, and all records that replace one of
                // theirs.
                log_end: self.bounds.visible_end(limits.level),
                stable_end,
                aborted: aborted.into_values().collect(),
                purges: match self.shared.cleanup {
                    Cleanup::Own => self.own_purges(),
                    Cleanup::External => self.allowed_purges(),
                },
            })
        })
    }

    /// Passes the batches from the offset `from` on to `take`, each with the time of its append by
    /// the log's clock.
    ///
    /// The reads of a `Reader` overwrite batch headers in their buffer, so they cannot serve this.
    ///
    /// # Errors
    /// Only if the first batch cannot be read. The next call finds damage in a later one.
    pub(crate) fn read_batches(
        &self,
        from: u64,
        limits: FetchLimits,
        mut take: impl FnMut(u32, BatchRef<'_>),
    ) -> Result<()> {
        self.ensure_readable()?;
        if limits.bytes_max == 0 && !limits.at_least_one {
            return Ok(());
        }
        // This keeps truncations out.
        let _truncations = self.bounds.truncations.read();
        let (mut offsets, mut len) = (
            from..self.bounds.readable_end(limits.level, limits.isolation),
            0,
        );
        if limits.isolation == Isolation::ReadCommitted {
            offsets.end = self.producer_state.end_before_doubt(offsets.clone())?;
        }
        let mut take_if_room = |time, batch: BatchRef<'_>| {
            let is_due = len == 0 && limits.at_least_one;
            len += batch.bytes.len();
            let has_room = is_due || len <= limits.bytes_max;
            if has_room {
                take(time, batch);
            }
            has_room
        };
        while !offsets.is_empty() {
            match self.read_segment(&mut offsets, &mut take_if_room) {
                Ok(true) => {}
                Err(error) if offsets.start == from => return Err(error),
                Ok(false) | Err(_) => break,
            }
        }
        Ok(())
    }

    /// Passes batches of one segment to `take`, and removes their offsets from `offsets`. Returns
    /// `false` if `take` has refused a batch.
    fn read_segment(
        &self,
        offsets: &mut Range<u64>,
        take: &mut impl FnMut(u32, BatchRef<'_>) -> bool,
    ) -> Result<bool> {
        let first = offsets.start;
        let segment = self.segment_of(first)?;
        let mut frames = Frames::new(segment.position_of(first)?);
        let mut good_end = frames.position;
        // Damage before the first wanted batch does not matter. Later, it leaves a gap.
        while !offsets.is_empty()
            && let Some(frame) = frames.find(&segment, segment.end())?
            && frames.batch().base_offset() <= offsets.start
        {
            let batch = frames.batch();
            if batch.next_offset() > offsets.start {
                if !take(frame.time, batch) {
                    return Ok(false);
                }
                offsets.start = batch.next_offset();
            }
            good_end = frames.position;
        }
        // If compaction has replaced the file, the next call opens the new one.
        if offsets.start == first && !segment.is_revoked() {
            return Err(Frames::new(good_end).damage(&segment, first).into());
        }
        Ok(true)
    }

    /// Answers a query about the records that have reached `level`.
    pub(crate) fn offsets(
        self: &Arc<Self>,
        query: OffsetQuery,
        level: Durability,
    ) -> Result<Offsets> {
        self.ensure_readable()?;
        self.refresh()?;
        let found = match query {
            OffsetQuery::Ends => None,
            OffsetQuery::Time(millis) => lookup::first_at(self, Timestamp::from_millis(millis))?,
            OffsetQuery::MaxTimestamp => lookup::latest(self)?,
            OffsetQuery::Last => lookup::last_record(self)?
                .and_then(|records| records.last().map(|last| (last.offset(), last.timestamp()))),
            OffsetQuery::TransactionStart(producer_id) => {
                let first = self.producer_state.transaction_start(producer_id);
                first.map(|first| (first, Timestamp::from_millis(0)))
            }
        };
        let stable_end = self.bounds.stable_end(level);
        let (log_start, log_end) = (self.bounds.start(), self.bounds.visible_end(level));
        let found = found.filter(|(offset, _)| *offset < log_end);
        Ok(Offsets {
            log_start,
            log_end,
            stable_end,
            found: found.map(|(offset, timestamp)| (offset, timestamp.as_millis())),
            purges: self.allowed_purges(),
        })
    }
}
