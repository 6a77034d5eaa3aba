//! The open and the aborted transactions of a log, which readers of committed records need.
//!
//! A transaction begins in a partition with its first batch, and ends with a marker. Its records
//! are stored as they come, between those of other producers. So a reader stops at the first open
//! transaction, and skips the batches of aborted ones.
//!
//! If batches are damaged, a marker may be among them. The transactions that were open there are
//! *in doubt*: their records before the damage count neither as committed nor as aborted.

use crate::record::{AbortedTransaction, BatchRef, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::Range;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TransactionIndex {
    /// The first offset of each producer's open transaction.
    open: BTreeMap<i64, u64>,
    /// The first offset of each aborted transaction, by its producer and the offset of its marker.
    aborted: BTreeMap<(i64, u64), u64>,
    /// The producer of each transaction in doubt, and the offsets from its start to the damage.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    in_doubt: Vec<(i64, Range<u64>)>,
}

impl TransactionIndex {
    /// Notes a batch or a marker that has its offset.
    pub(super) fn note(&mut self, batch: BatchRef<'_>) {
        let offset = batch.base_offset();
        if let Some(marker) = batch.marker() {
            let start = self.open.remove(&marker.producer_id);
            if let (Some(start), Outcome::Aborted) = (start, marker.outcome) {
                self.aborted.insert((marker.producer_id, offset), start);
            }
        } else if let Some(producer_id) = batch.transactional_producer()
            // Compaction has left only the header, and may be about to remove the marker.
            && batch.count() > 0
        {
            self.open.entry(producer_id).or_insert(offset);
        }
    }

    /// Notes that batches are missing from `offset` on. The next marker of a producer may belong to
    /// a later transaction, so it must not end the one that is open now.
    pub(super) fn note_gap(&mut self, offset: u64) {
        let open = std::mem::take(&mut self.open).into_iter();
        let open = open.map(|(producer_id, start)| (producer_id, start..offset));
        self.in_doubt.extend(open);
    }

    /// The offsets of the first transaction in doubt that overlaps with `offsets`.
    pub(super) fn first_in_doubt(&self, offsets: &Range<u64>) -> Option<Range<u64>> {
        let all = self.in_doubt.iter().map(|(_, doubtful)| doubtful);
        all.filter(|it| it.start.max(offsets.start) < it.end.min(offsets.end))
            .min_by_key(|it| it.start)
            .cloned()
    }

    /// Whether the records of a stored batch belong to a transaction in doubt.
    pub(super) fn is_in_doubt(&self, batch: BatchRef<'_>) -> bool {
        self.in_doubt.iter().any(|(producer_id, offsets)| {
            batch.transactional_producer() == Some(*producer_id)
                && offsets.contains(&batch.base_offset())
        })
    }

    /// The producer and the first offset of each open transaction.
    pub(super) fn open(&self) -> impl Iterator<Item = (i64, u64)> {
        self.open.iter().map(|(id, first)| (*id, *first))
    }

    /// The first offset of the oldest open transaction.
    pub(super) fn first_open(&self) -> Option<u64> {
        self.open.values().copied().min()
    }

    /// The aborted transaction to which the records of a stored batch belong.
    pub(super) fn find_aborted(&self, batch: BatchRef<'_>) -> Option<AbortedTransaction> {
        let producer_id = batch.transactional_producer()?;
        let offset = batch.base_offset();
        let later = (producer_id, offset)..=(producer_id, u64::MAX);
        let (&(_, end), &start) = self.aborted.range(later).next()?;
        (start <= offset).then_some(AbortedTransaction {
            producer_id,
            offsets: start..end,
        })
    }

    /// Forgets the transactions that are not open, and whose records are all before `offset`.
    pub(super) fn forget_before(&mut self, offset: u64) {
        self.aborted.retain(|(_, end), _| *end > offset);
        self.in_doubt.retain(|(_, offsets)| offsets.end > offset);
    }
}
