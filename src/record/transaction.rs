//! What batches say about transactions, and what readers need to know about them.

use super::batch::BatchRef;
use std::ops::Range;

/// Whether a reader sees the records of transactions that are not committed.
///
/// This makes no difference for a log to which no producer writes in transactions.
///
#[doc = example!()]
/// assert_eq!(Isolation::default(), Isolation::ReadCommitted);
#[doc = example!(end)]
#[doc(alias = "isolation.level")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Isolation {
    /// The reader skips aborted records, and waits at the start of an open transaction.
    #[default]
    ReadCommitted,
    /// The reader returns all records as soon as they are stored, also aborted ones.
    ReadUncommitted,
}

/// How a transaction has ended. The numbers are those in the key of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Outcome {
    Aborted = 0,
    Committed = 1,
}

/// The content of a control batch, which ends a transaction in one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Marker {
    pub(crate) producer_id: i64,
    pub(crate) producer_epoch: i16,
    /// Counts the transactions of the producer id. It is below 2^31, because it is stored in the
    /// field that Kafka calls the coordinator epoch.
    pub(crate) transaction: u32,
    pub(crate) outcome: Outcome,
}

/// The part of a partition in which one producer's transactional batches are aborted.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) struct AbortedTransaction {
    pub(crate) producer_id: i64,
    /// From the first record of the transaction up to its marker.
    pub(crate) offsets: Range<u64>,
}

impl AbortedTransaction {
    /// Whether `batch` has records of this transaction.
    pub(crate) fn has(&self, batch: BatchRef<'_>) -> bool {
        batch.transactional_producer() == Some(self.producer_id)
            && self.offsets.contains(&batch.base_offset())
    }
}

/// A batch of a transaction that a reader has passed. Decoded records do not show this.
#[derive(Clone, Debug)]
pub(crate) enum TransactionStep {
    Records {
        producer_id: i64,
        offsets: Range<u64>,
    },
    End {
        marker: Marker,
        offset: u64,
    },
}

impl TransactionStep {
    /// `None` if the batch is part of no transaction, or if compaction has emptied it.
    pub(crate) fn of(batch: BatchRef<'_>) -> Option<Self> {
        let offset = batch.base_offset();
        match batch.transactional_producer() {
            Some(_) if batch.count() == 0 => None,
            Some(producer_id) => Some(Self::Records {
                producer_id,
                offsets: offset..batch.next_offset(),
            }),
            None => batch.marker().map(|marker| Self::End { marker, offset }),
        }
    }

    pub(crate) fn offsets(&self) -> Range<u64> {
        match self {
            Self::Records { offsets, .. } => offsets.clone(),
            Self::End { offset, .. } => *offset..*offset + 1,
        }
    }
}
