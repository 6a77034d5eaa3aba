//! The errors of appends that no caller has seen yet. A flush or a close returns them.

use crate::receipt::FirstError;
use crate::{Error, Result};
use parking_lot::Mutex;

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
