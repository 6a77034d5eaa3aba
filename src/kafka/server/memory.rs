//! The limit on the memory that the requests and responses of all connections take together.

use crate::kafka::server::shares::{Principal, Shares};
use parking_lot::{Condvar, Mutex};
use std::sync::Arc;
use std::time::Duration;

/// So many bytes are granted at once and are not counted.
///
/// Small requests, such as heartbeats, never wait behind large ones. The limit on connections
/// bounds their sum.
const UNCOUNTED_BYTES_MAX: usize = 64 << 10;

pub(crate) struct Memory {
    bytes: Mutex<Shares>,
    released: Condvar,
}

/// Bytes that count as used until this is dropped.
#[derive(Default)]
pub(crate) struct Reservation(Option<(Arc<Memory>, Principal, usize)>);

impl Memory {
    pub(crate) fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes: Mutex::new(Shares::new(bytes_max)),
            released: Condvar::new(),
        })
    }

    pub(crate) fn bytes_max(&self) -> usize {
        self.bytes.lock().max()
    }

    /// Waits until a principal may take `bytes`, and reserves them. `None` after the timeout.
    pub(crate) fn reserve(
        self: &Arc<Self>,
        principal: &Principal,
        bytes: usize,
        timeout: Duration,
    ) -> Option<Reservation> {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Some(Reservation::default());
        }
        let mut shares = self.bytes.lock();
        let bytes = bytes.min(shares.max());
        let lacks_room = |shares: &mut Shares| bytes > shares.room(principal);
        self.released
            .wait_while_for(&mut shares, lacks_room, timeout);
        if lacks_room(&mut shares) {
            return None;
        }
        shares.take(principal, bytes);
        Some(Reservation(Some((self.clone(), principal.clone(), bytes))))
    }

    /// Reserves as much of `bytes` as the principal has room for now, and returns how much it may use.
    pub(crate) fn reserve_up_to(
        self: &Arc<Self>,
        principal: &Principal,
        bytes: usize,
    ) -> (Reservation, usize) {
        let mut shares = self.bytes.lock();
        let granted = bytes.min(shares.room(principal));
        if granted <= UNCOUNTED_BYTES_MAX {
            return (Reservation::default(), bytes.min(UNCOUNTED_BYTES_MAX));
        }
        shares.take(principal, granted);
        (
            Reservation(Some((self.clone(), principal.clone(), granted))),
            granted,
        )
    }

    /// Counts memory that is allocated already, also beyond the limit.
    pub(crate) fn count(self: &Arc<Self>, principal: &Principal, bytes: usize) -> Reservation {
        if bytes <= UNCOUNTED_BYTES_MAX {
            return Reservation::default();
        }
        self.bytes.lock().take(principal, bytes);
        Reservation(Some((self.clone(), principal.clone(), bytes)))
    }

    /// How many bytes a response to a principal may take now.
    pub(crate) fn free_bytes(&self, principal: &Principal) -> usize {
        self.bytes.lock().room(principal).max(UNCOUNTED_BYTES_MAX)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some((memory, principal, bytes)) = &self.0 {
            memory.bytes.lock().give_back(principal, *bytes);
            memory.released.notify_all();
        }
    }
}
