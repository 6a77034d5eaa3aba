//! The limit on the memory that the requests and responses of all connections take together.

use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::Duration;

/// So many bytes are granted at once and are not counted.
///
/// Small requests, such as heartbeats, never wait behind large ones. The limit on connections
/// bounds their sum.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Memory {
    bytes_max: usize,
    used_bytes: Mutex<usize>,
    released: Condvar,
}

/// Bytes that count as used until this is dropped.
#[derive(Default)]
pub(crate) struct Reservation(Option<(Arc<Memory>, usize)>);

impl Memory {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            used_bytes: Mutex::new(0),
            released: Condvar::new(),
        })
    }

    /// Waits until `bytes` are free, and reserves them. `None` after the timeout.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        bytes: usize,
        timeout: Duration,
    ) -> Option<Reservation> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Some(Reservation::default());
        }
        let bytes = bytes.min(self.bytes_max);
        let lacks_room = |used: &mut usize| bytes > self.bytes_max.saturating_sub(*used);
        let mut used = self.used_bytes.lock();
        self.released.wait_while_for(&mut used, lacks_room, timeout);
        if lacks_room(&mut used) {
            return None;
        }
        *used += bytes;
        Some(Reservation(Some((self.clone(), bytes))))
    }

    /// Counts memory that is allocated already, also beyond the limit.
    pub(crate) fn count(self: &Arc<Self>, bytes: usize) -> Reservation {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Reservation::default();
        }
        *self.used_bytes.lock() += bytes;
        Reservation(Some((self.clone(), bytes)))
    }

    /// How many bytes a response may take now.
    pub(crate) fn free_bytes(&self) -> usize {
        let free = self.bytes_max.saturating_sub(*self.used_bytes.lock());
        free.max(UNCOUNTED_BYTES_MAX)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((memory, bytes)) = &self.0 {
            *memory.used_bytes.lock() -= bytes;
            memory.released.notify_all();
        }
    }
}
