//! Finds room for the end of a transaction when the disk is full.
//!
//! An open transaction keeps the retention and the compaction from making room, and its decision
//! and markers need room themselves. So a broker that works alone keeps some space for them in a
//! file of zeros. A cluster needs none of this: it refuses records before its disks are full.

use super::Broker;
use crate::error::unless;
use crate::sys::disk::Directory;
use crate::{ErrorKind, Result};
use parking_lot::Mutex;

/// No topic can have this name.
const NAME: &str = "~reserve";
/// This is enough for a new page in about 60 partitions.
const LEN: u64 = 256 << 10;
/// The space is given back in small steps, because a log takes more than it needs if it can.
const STEP_LEN: u64 = 8 << 10;

/// The file that keeps the space.
#[derive(Default)]
pub(crate) struct Reserve {
    /// Whether the file is known to have its whole length. It changes only under this lock.
    is_filled: Mutex<bool>,
}

impl Reserve {
    /// Takes the space that the file lacks. After an error, the next call tries again.
    pub(super) fn fill(&self, directory: &dyn Directory) -> Result<()> {
        let mut is_filled = self.is_filled.lock();
        if !*is_filled {
            let file = unless(ErrorKind::NotFound, directory.open(NAME))?;
            let file = file.map_or_else(|| directory.create(NAME), Ok)?;
            file.reserve(LEN)?;
            *is_filled = true;
        }
        Ok(())
    }

    /// Gives some space back to the disk. Returns `false` if there is none left.
    fn release(&self, directory: &dyn Directory) -> Result<bool> {
        let mut is_filled = self.is_filled.lock();
        *is_filled = false;
        let file = directory.open(NAME)?;
        let len = file.len()?;
        file.truncate(len.saturating_sub(STEP_LEN))?;
        Ok(len > 0)
    }
}

impl Broker {
    /// Lets the logs exceed `disk_bytes_max` a little, as long as the result lives.
    #[cfg(feature = "kafka")]
    pub(crate) fn overdraw_space(&self) -> impl Sized {
        self.inner.shared.overdraw_space()
    }

    /// Calls `write` until it has found room, or no more room can be made.
    ///
    /// First the logs may exceed `disk_bytes_max`, then the reserve is given back. At last, the
    /// retention deletes the expired records that only open transactions have kept.
    pub(super) async fn with_reserve<F>(&self, write: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let shared = &self.inner.shared;
        let Some(reserve) = self.backend().reserve(self) else {
            return write().await;
        };
        let release = || reserve.release(&**self.files()?);
        let mut overdraft = None;
        loop {
            let error = match write().await {
                Err(error) if error.kind() == ErrorKind::NoSpace => error,
                result => return result,
            };
            if overdraft.is_none() {
                overdraft = Some(shared.overdraw_space());
            } else if !release().unwrap_or(false) && !shared.expire_despite_transactions() {
                return Err(error);
            }
        }
    }
}
