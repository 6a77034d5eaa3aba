//! The open and the aborted transactions of a log, which readers of committed records need.
//!
//! A transaction begins in a partition with its first batch, and ends with a marker. Its records
//! are stored as they come, between those of other producers. So a reader stops at the first open
//! transaction, and skips the batches of aborted ones.

use crate::record::{AbortedTransaction, BatchRef, Outcome};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TransactionIndex {
    /// The first offset of each producer's open transaction.
    open: BTreeMap<i64, u64>,
    /// The first offset of each aborted transaction, by its producer and the offset of its marker.
    aborted: BTreeMap<(i64, u64), u64>,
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
        } else if let Some(producer_id) = batch.transactional_producer() {
            self.open.entry(producer_id).or_insert(offset);
        }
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

    /// Forgets the aborted transactions whose records are all before `offset`.
    pub(super) fn forget_before(&mut self, offset: u64) {
        self.aborted.retain(|(_, end), _| *end > offset);
    }
}
