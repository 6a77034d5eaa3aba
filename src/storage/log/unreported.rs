//! What appends have left unsettled: errors that no caller has seen, and batches that linger.

use crate::sys::receipt::FirstError;
use crate::{Error, Result};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

/// The errors of appends that no caller has seen yet. A flush or a close returns them.
#[derive(Default)]
pub(crate) struct UnreportedErrors {
    /// The first error of an append whose receipt was dropped. The receipts share it.
    pub(crate) of_receipts: FirstError,
    of_producers: Mutex<ProducerErrors>,
}

/// The errors that producers keep for their next flush. There is a `first` only if `count > 0`.
#[derive(Default)]
struct ProducerErrors {
    count: usize,
    first: Option<Error>,
}

impl UnreportedErrors {
    /// Records a producer's error. If the producer is never flushed, closing the log returns it.
    pub(crate) fn add_of_producer(&self, error: &Error) {
        let mut errors = self.of_producers.lock();
        errors.count += 1;
        errors.first.get_or_insert_with(|| error.clone());
    }

    /// Forgets a producer's error, because its flush returns the error now.
    pub(crate) fn remove_of_producer(&self) {
        let mut errors = self.of_producers.lock();
        errors.count -= 1;
        if errors.count == 0 {
            errors.first = None;
        }
    }

    /// Returns an unreported error, which counts as reported from then on.
    pub(crate) fn take(&self) -> Result<()> {
        let of_receipt = self.of_receipts.lock().unreported.take();
        let error = of_receipt.or_else(|| self.of_producers.lock().first.take());
        error.map_or(Ok(()), Err)
    }
}

/// Counts the batches that producers have begun for a log, and have not appended yet.
#[derive(Default)]
pub(crate) struct OpenBatches(AtomicU64);

impl OpenBatches {
    pub(crate) fn open(&self) {
        self.0.fetch_add(1, SeqCst);
    }

    /// Ends [`OpenBatches::open`], after the batch was appended or has failed.
    pub(crate) fn close(&self) {
        let before = self.0.fetch_sub(1, SeqCst);
        debug_assert!(before > 0, "no batch was open");
    }

    #[cfg(feature = "streams")]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.load(SeqCst) == 0
    }
}
