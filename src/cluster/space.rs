//! Watches the free space on this broker's disk.
//!
//! A replica cannot refuse an entry that is committed, so it has to stop if a write finds no room.
//! All disks of a cluster fill up together, and deleting records is an entry too. So appends are
//! refused before they become entries, while a reserve is still free.

use crate::sys::disk::DiskSpace;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// The default reserve, unless that is more than a quarter of the disk. It has to take what is
/// written until all brokers have heard that the disk is full, and what they have queued by then.
const RESERVED_BYTES: u64 = 1 << 30;

/// How much room a disk has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Room {
    #[default]
    Enough,
    /// Less than twice the reserve is free. The journals shrink, so that they never hold the space
    /// that deleting records could not give back.
    Low,
    /// Less than the reserve is free. Appends are refused.
    Full,
}

/// The last measurement of the disk.
pub(crate) struct SpaceWatch {
    /// `None`: the reserve depends on the size of the disk.
    reserved_bytes: Option<u64>,
    /// The free bytes are `None` if the disk does not tell them.
    last: Mutex<(Room, Option<u64>)>,
    /// The partitions have reached `disk_bytes_max`, and no retention permits a deletion.
    is_at_limit: AtomicBool,
}

impl SpaceWatch {
    pub(crate) fn new(reserved_bytes: Option<u64>) -> Self {
        Self {
            reserved_bytes,
            last: Mutex::default(),
            is_at_limit: AtomicBool::new(false),
        }
    }

    /// Whether appends have to be refused.
    pub(crate) fn is_full(&self) -> bool {
        self.room() == Room::Full || self.is_at_limit.load(Ordering::Relaxed)
    }

    /// Notes whether `disk_bytes_max` is reached, and returns whether that is news.
    pub(crate) fn note_limit(&self, is_reached: bool) -> bool {
        self.is_at_limit.swap(is_reached, Ordering::Relaxed) != is_reached
    }

    pub(crate) fn room(&self) -> Room {
        self.last.lock().0
    }

    pub(crate) fn free_bytes(&self) -> Option<u64> {
        self.last.lock().1
    }

    /// Takes a new measurement, and returns the room that follows from it.
    pub(crate) fn update(&self, space: DiskSpace) -> Room {
        let default = RESERVED_BYTES.min(space.total_bytes / 4);
        let reserve = self.reserved_bytes.unwrap_or(default);
        let mut last = self.last.lock();
        // A full disk has to gain some more, so that appends do not alternate with errors.
        let needed = match last.0 {
            Room::Full => reserve.saturating_add(reserve / 16),
            _ => reserve,
        };
        let room = match space.free_bytes {
            free if free < needed => Room::Full,
            free if free < reserve.saturating_mul(2) => Room::Low,
            _ => Room::Enough,
        };
        *last = (room, Some(space.free_bytes));
        room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_has_to_gain_more_than_the_reserve() {
        let watch = SpaceWatch::new(None);
        let rooms = [3200, 3199, 1600, 1599, 1699, 1700].map(|free_bytes| {
            watch.update(DiskSpace {
                free_bytes,
                total_bytes: 6400,
            })
        });
        use Room::{Enough, Full, Low};
        assert_eq!(rooms, [Enough, Low, Low, Full, Full, Low]);
    }
}
