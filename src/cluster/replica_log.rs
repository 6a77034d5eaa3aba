//! The log of a partition on a broker that has a replica of it.
//!
//! It stores only what the shard has committed. That is on the disks of a majority, so it counts
//! as durable as soon as it is here.

use crate::broker::partition::REPLICA_LEVEL;
use crate::broker::replication::diverged;
use crate::error::unless;
use crate::record::{BatchRef, FRAME_LEN, TopicPartition};
use crate::storage::log::{FetchLimits, Log, retention};
use crate::storage::settings::Retention;
use crate::{Activity, Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::sync::Arc;

/// A partition, by the id of its topic and its number.
pub(crate) type PartitionKey = (u128, u32);

/// The fields of a batch's header by which replicas find out whether they have the same batch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchSummary {
    pub(crate) offsets: Range<u64>,
    pub(crate) leader_epoch: u32,
    pub(crate) max_timestamp: u64,
    /// Compaction lowers the count and changes the checksum. It keeps the other fields.
    pub(crate) count: u64,
    pub(crate) crc: u32,
}

impl BatchSummary {
    pub(crate) fn of(batch: BatchRef<'_>) -> Self {
        Self {
            offsets: batch.base_offset()..batch.next_offset(),
            leader_epoch: batch.leader_epoch(),
            max_timestamp: batch.max_timestamp().as_millis().cast_unsigned(),
            count: batch.count() as u64,
            crc: batch.crc(),
        }
    }

    /// Whether both can stem from the same append. Each replica compacts at its own pace.
    fn matches(&self, other: &Self) -> bool {
        if self.count == 0 || other.count == 0 {
            // Compaction merges empty batches, so nothing of the original header is left.
            return true;
        }
        let is_compacted = |batch: &Self| batch.count < batch.offsets.end - batch.offsets.start;
        self.offsets == other.offsets
            && self.leader_epoch == other.leader_epoch
            && self.max_timestamp == other.max_timestamp
            && (self.crc == other.crc || is_compacted(self) || is_compacted(other))
    }
}

/// A log that has to be the same as those of the other replicas.
pub(crate) struct ReplicaLog(pub(crate) Arc<Log>);

impl ReplicaLog {
    pub(crate) fn id(&self) -> &TopicPartition {
        &self.0.id
    }

    pub(crate) fn log_start_offset(&self) -> u64 {
        self.0.bounds.start()
    }

    pub(crate) fn log_end_offset(&self) -> u64 {
        self.0.bounds.end()
    }

    /// Brings all records to this broker's disk.
    pub(crate) fn sync(&self) -> Result<()> {
        self.0.sync()
    }

    pub(crate) fn delete_records(&self, before: u64) -> Result<u64> {
        self.0.delete_records(before)
    }

    /// The offset before which the retention of the topic keeps no records.
    pub(crate) fn expired_before(&self) -> Result<u64> {
        match self.0.settings.get().retention {
            Retention::Forever => Ok(0),
            rules => retention::expired_before(&self.0, rules),
        }
    }

    /// The offset before which producers have been idle for a day, if there are such.
    pub(crate) fn idle_producers_before(&self) -> Option<u64> {
        self.0.producer_state.expired_before(self.0.time())
    }

    /// Lets all later calls fail with `error`, because this replica cannot follow the others.
    pub(crate) fn stop(&self, error: &Error) {
        let health = &self.0.health;
        health.stop(Activity::Replication, error, error.clone());
        self.0.bounds.wake_all();
    }

    /// As [`Log::append_placed`].
    ///
    /// # Errors
    /// `Diverged` if the log has other records at these offsets, or ends before or within the
    /// batch.
    pub(crate) fn append(&self, framed: &mut [u8], time: Option<u32>) -> Result<()> {
        let Some(batch) = BatchRef::verify(&framed[FRAME_LEN..]) else {
            bail!(Corrupt, "a batch for {} is damaged", self.id());
        };
        let (summary, log_end) = (BatchSummary::of(batch), self.log_end_offset());
        let Range { start, end } = summary.offsets;
        if start < log_end {
            self.ensure_same_batch(&summary)?;
        }
        if start > log_end || start < log_end && log_end < end && summary.count > 0 {
            let id = self.id();
            return Err(diverged(format_args!(
                "{id} ends at offset {log_end}, and the next batch has {start} to {end}"
            )));
        }
        self.0.append_placed(framed, time)
    }

    /// As [`Log::read_batches`], for at least one batch.
    pub(crate) fn read_batches(
        &self,
        from: u64,
        bytes_max: usize,
        take: impl FnMut(u32, BatchRef<'_>),
    ) -> Result<()> {
        let limits = FetchLimits {
            level: REPLICA_LEVEL,
            ..FetchLimits::about(bytes_max)
        };
        self.0.read_batches(from, limits, take)
    }

    /// The summary of the batch that holds `offset`.
    ///
    /// `None` if the log does not have the offset, or is damaged there. Readers get that error.
    pub(crate) fn batch_summary(&self, offset: u64) -> Result<Option<BatchSummary>> {
        let mut summary = None;
        if offset >= self.log_start_offset() {
            let take = |_, batch: BatchRef<'_>| summary = Some(BatchSummary::of(batch));
            unless(ErrorKind::Corrupt, self.read_batches(offset, 0, take))?;
        }
        Ok(summary)
    }

    /// The offset at which this log has other records than `expected`, if any.
    pub(crate) fn find_contradiction(&self, expected: &BatchSummary) -> Result<Option<u64>> {
        let offset = expected.offsets.start.max(self.log_start_offset());
        let differs = offset < expected.offsets.end
            && (self.batch_summary(offset)?).is_some_and(|found| !found.matches(expected));
        Ok(differs.then_some(offset))
    }

    /// Compares a batch of the cluster with what this log has at its offsets, if anything.
    ///
    /// # Errors
    /// `Diverged` if they differ. The log is stopped then, and cannot be read any more.
    pub(crate) fn ensure_same_batch(&self, expected: &BatchSummary) -> Result<()> {
        if let Some(offset) = self.find_contradiction(expected)? {
            let id = self.id();
            let error = diverged(format_args!("{id} has other records at offset {offset}"));
            self.stop(&error);
            return Err(error);
        }
        Ok(())
    }
}
