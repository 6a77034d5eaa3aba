//! The state of a data shard: where each of its partitions starts and ends, and their producers.

use crate::Result;
use crate::broker::replication::Command;
use crate::cluster::command::Outcome;
use crate::cluster::replica_log::BatchSummary;
use crate::record::BatchRef;
use crate::storage::log::Purges;
use crate::storage::log::producers::{Admission, Producers};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The part of the state that data shards use.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ShardState {
    /// Each partition, by the id of its topic and its number.
    pub(crate) logs: BTreeMap<(u128, u32), PartitionState>,
    /// The count of catalog entries that a broker must have applied to know the topics of this
    /// state.
    pub(crate) catalog_len: u64,
}

/// A partition in the state of its shard.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct PartitionState {
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// The batch that ends at `end`. It shows whether the files of a partition belong to this
    /// state.
    pub(crate) last_batch: Option<BatchSummary>,
    /// Batches are checked against this, and never against a log. After a restart, a log is ahead of
    /// this state, and would take each batch that is applied again for a duplicate.
    #[serde(default, skip_serializing_if = "Producers::is_empty")]
    pub(crate) producers: Producers,
    #[serde(default, skip_serializing_if = "Purges::is_none")]
    pub(crate) purges: Purges,
}

impl ShardState {
    /// The partitions in which tombstones may have been removed.
    pub(crate) fn purges(&self) -> impl Iterator<Item = ((u128, u32), Purges)> {
        let all = self.logs.iter().map(|(key, row)| (*key, row.purges));
        all.filter(|(_, purges)| !purges.is_none())
    }

    /// The end of the partition, if `command` is an append.
    pub(crate) fn end_before(&self, command: &Command) -> Option<u64> {
        let Command::Append {
            topic_id,
            partition,
            ..
        } = command
        else {
            return None;
        };
        Some(self.logs.get(&(*topic_id, *partition))?.end)
    }

    /// Assigns the next offsets of a partition to a batch. A duplicate gets those of the original.
    /// `epoch` is the present leader epoch.
    pub(super) fn append(
        &mut self,
        key: (u128, u32),
        expected_end: Option<u64>,
        transaction: Option<u32>,
        must_continue: bool,
        batch: &[u8],
        epoch: u32,
    ) -> Outcome {
        let PartitionState {
            end,
            last_batch,
            producers,
            ..
        } = self.logs.entry(key).or_default();
        if expected_end.is_some_and(|expected| expected != *end) {
            bail!(Conflict, "the log ends at offset {end}");
        }
        // The base offset is still 0, so the next offset is the count of records.
        let batch = BatchRef::verify(batch).filter(|batch| batch.base_offset() == 0);
        let batch = batch.ok_or_else(|| error!(InvalidInput, "the batch is damaged"))?;
        if let Admission::Duplicate(offsets) = producers.check(batch, transaction)? {
            debug_assert!(offsets.end <= *end, "the original is in the partition");
            return Ok(offsets);
        }
        if must_continue {
            producers.ensure_continues(batch)?;
        }
        producers.note(batch, *end);
        let count = batch.next_offset();
        let first = std::mem::replace(end, *end + count);
        *last_batch = Some(BatchSummary {
            offsets: first..first + count,
            leader_epoch: epoch,
            ..BatchSummary::of(batch)
        });
        Ok(first..first + count)
    }

    pub(super) fn delete_records(&mut self, key: (u128, u32), before: u64) -> Result<()> {
        let PartitionState { start, end, .. } = self.logs.entry(key).or_default();
        if before > *end {
            bail!(
                OutOfRange,
                "offset {before} is beyond the end of the log, {end}"
            );
        }
        *start = before.max(*start);
        debug_assert!(*start <= *end);
        Ok(())
    }

    pub(super) fn forget_producers(&mut self, key: (u128, u32), before: u64) {
        if let Some(log) = self.logs.get_mut(&key) {
            log.producers.forget_before(before);
        }
    }

    /// Allows the purge of the tombstones before `before`, and of the markers before
    /// `markers_before`.
    pub(super) fn purge(&mut self, key: (u128, u32), before: u64, markers_before: u64) {
        let Some(PartitionState { end, purges, .. }) = self.logs.get_mut(&key) else {
            return;
        };
        if purges.end < before && before <= *end {
            purges.count = purges.count.saturating_add(1);
            purges.end = before;
        }
        if markers_before <= *end {
            purges.markers_end = purges.markers_end.max(markers_before);
        }
    }

    pub(super) fn forget_topic(&mut self, topic_id: u128) {
        self.logs.retain(|(id, _), _| *id != topic_id);
    }
}
