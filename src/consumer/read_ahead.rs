//! The limit for the memory that a consumer keeps between two polls.
//!
//! Each read of a partition brings about 128 KiB, or a whole batch, and a poll may take only a
//! little of that. With many partitions, not all of them can keep such a buffer. Then polls first
//! empty the existing buffers, and the partitions without a buffer wait in a queue. So nothing is
//! read twice, and each partition gets its turn.

use super::assigned::Assigned;

/// However small the polls are, a consumer may read this far ahead.
const LIMIT_BYTES_MIN: usize = 1 << 20;

/// The bytes that each of `partition_count` partitions may fetch from its leader at a time.
///
/// All of them fetch at once. They cannot take turns, because a fetch that waits for records or for
/// a leader would keep the others waiting.
pub(super) fn fetch_bytes_max(poll_bytes_max: usize, partition_count: usize) -> usize {
    poll_bytes_max.max(LIMIT_BYTES_MIN) / partition_count.max(1)
}

/// Decides during one poll which partitions may read from their files.
pub(super) struct ReadAhead {
    len_max: usize,
    /// The sum of `read_ahead_len` of all partitions, except the one whose turn it is.
    len: usize,
    /// The count of partitions that have a ticket.
    waiting: usize,
    next_ticket: u64,
}

/// Whether a partition can have its turn in a poll.
pub(super) enum Admission {
    Now,
    /// After the partitions that have waited longer.
    Queued,
    /// Not in this poll. Other partitions have records in memory, so the poll is not empty.
    Denied,
}

impl ReadAhead {
    pub(super) fn new(partitions: &mut [Assigned], poll_bytes_max: usize) -> Self {
        let mut this = Self {
            len_max: poll_bytes_max.max(LIMIT_BYTES_MIN),
            len: partitions.iter().map(|one| one.read_ahead_len).sum(),
            waiting: 0,
            next_ticket: 0,
        };
        for assigned in partitions {
            if assigned.is_paused || assigned.progress.is_waiting() {
                // No poll empties this buffer, so the other partitions could wait for ever.
                if this.len >= this.len_max {
                    this.len -= assigned.read_ahead_len;
                    assigned.release();
                }
                assigned.ticket = None;
            }
            if let Some(ticket) = assigned.ticket {
                this.waiting += 1;
                this.next_ticket = this.next_ticket.max(ticket + 1);
            }
        }
        this
    }

    /// Whether some partitions wait for memory.
    pub(super) fn has_queue(&self) -> bool {
        self.waiting > 0
    }

    /// Begins the turn of a partition. After `Now`, the caller has to call `end_turn`.
    pub(super) fn begin_turn(&mut self, assigned: &mut Assigned) -> Admission {
        self.len -= assigned.read_ahead_len;
        if !assigned.prefetched.is_empty() {
            return Admission::Now;
        }
        let has_room = self.len < self.len_max;
        match assigned.ticket {
            None if has_room && !self.has_queue() => Admission::Now,
            None => {
                assigned.release();
                assigned.ticket = Some(self.next_ticket);
                self.next_ticket += 1;
                self.waiting += 1;
                Admission::Queued
            }
            Some(_) if has_room => {
                assigned.ticket = None;
                self.waiting -= 1;
                Admission::Now
            }
            Some(_) => Admission::Denied,
        }
    }

    pub(super) fn end_turn(&mut self, assigned: &Assigned) {
        self.len += assigned.read_ahead_len;
    }

    /// Notes that a partition has freed memory after the end of its turn.
    pub(super) fn note_freed(&mut self, len: usize) {
        self.len -= len;
    }
}
