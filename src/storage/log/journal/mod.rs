//! The journal: a write-ahead log through which the logs of a broker share one sync.
//!
//! An append always goes to its segment. When a thread needs a sync and several logs have a few
//! bytes that are not durable, it copies these bytes to the journal, and syncs only that. The
//! segments are synced later, and then the journal file is removed. One log alone, and a log with
//! many new bytes, sync their own files. So do all logs if the journal cannot be written.
//!
//! One rule keeps the journal out of the rest of the code: **a log is only recovered after its
//! entries were replayed**. So recovery, and the marks in the file `state`, need not tell which
//! sync has made a record durable. Whatever else relies on a segment being on the disk syncs it
//! first.
//!
//! | part | file |
//! |---|---|
//! | choosing the logs for a sync, and waiting for it | this one |
//! | writing and removing the files, and which logs need them | `store.rs` |
//! | the format | `file.rs` |
//! | putting the bytes back after a crash | `replay.rs` |
//! | doing that in memory, in a process that only reads | `overlay.rs` |

pub(crate) mod file;
mod overlay;
mod replay;
mod store;

pub(crate) use file::{FileName, PartitionKey};
pub(crate) use replay::JournalView;
pub(crate) use store::Store;

use crate::storage::log::Log;
use crate::storage::log::sync::SyncPoint;
use crate::storage::log::upkeep::UpkeepGuard;
use crate::storage::segment::Segment;
use file::{Group, Place};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::thread::Thread;

/// A log with more new bytes syncs its own file. Writing them twice would take about as long.
pub(super) const ENTRY_LEN_MAX: u32 = 64 << 10;
/// A sync takes no further logs once it has this many bytes.
const GROUP_LEN_MAX: u32 = 2 << 20;
/// The write of a log with more unsynced bytes is not started early, because that could block.
const EARLY_WRITE_MAX: u64 = 8 << 20;

/// The journal of a broker.
pub(crate) struct Journal {
    pub(crate) store: Arc<Store>,
    /// The logs with records that are not durable, including those whose own sync is running. A log
    /// that the journal cannot take is left out until its next sync, or until a thread waits for
    /// it.
    dirty: Mutex<BTreeMap<PartitionKey, Weak<Log>>>,
    queue: Mutex<Queue>,
}

/// The threads that wait for the journal. One at a time is the leader, and syncs for all.
#[derive(Default)]
struct Queue {
    has_leader: bool,
    waiters: Vec<Waiter>,
    /// The last leader has woken a thread.
    has_woken: bool,
}

struct Waiter {
    log: Arc<Log>,
    offset: u64,
    thread: Thread,
}

impl Waiter {
    /// Whether the records are durable, or will never be.
    fn is_done(&self) -> bool {
        let bounds = &self.log.bounds;
        bounds.durable() >= self.offset || bounds.end() < self.offset || self.log.refuses_writes()
    }
}

/// The right to write the next group. Its drop wakes the waiters that are done, and the next
/// leader.
struct Leadership<'a>(&'a Journal);

impl Drop for Leadership<'_> {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.has_leader = false;
        let done = queue.waiters.extract_if(.., |waiter| waiter.is_done());
        let mut threads: Vec<_> = done.map(|waiter| waiter.thread).collect();
        threads.extend(queue.waiters.first().map(|next| next.thread.clone()));
        queue.has_woken = !threads.is_empty();
        drop(queue);
        threads.iter().for_each(Thread::unpark);
    }
}

/// A log's part in the journal of its broker.
pub(crate) struct Member {
    journal: Arc<Journal>,
    key: PartitionKey,
    /// The bytes that went to the journal since a caller last waited for the log, or since it
    /// synced its own file. This keeps a busy log that nobody waits for from being written twice.
    unawaited_len: AtomicU32,
}

/// The new bytes of one log, which are part of the group that is being synced.
struct Included<'a> {
    /// This keeps other syncs and truncations out.
    upkeep: UpkeepGuard<'a>,
    member: &'a Member,
    segment: Arc<Segment>,
    point: SyncPoint,
}

impl Journal {
    pub(crate) fn new(store: Arc<Store>) -> Arc<Self> {
        Arc::new(Self {
            store,
            dirty: Mutex::default(),
            queue: Mutex::default(),
        })
    }

    /// Lets a log that was just opened use the journal.
    pub(crate) fn admit(self: &Arc<Self>, log: &Log, key: PartitionKey) {
        log.journal.get_or_init(|| Member {
            journal: self.clone(),
            key,
            unawaited_len: AtomicU32::new(0),
        });
    }

    /// Blocks until this thread is the leader. Returns `None` if the waiter is done before.
    fn lead(&self, log: &Log, offset: u64) -> Option<Leadership<'_>> {
        let log = log.this.upgrade()?;
        let mut queue = self.queue.lock();
        loop {
            let waiter = Waiter {
                log: log.clone(),
                offset,
                thread: std::thread::current(),
            };
            let id = waiter.thread.id();
            queue.waiters.retain(|other| other.thread.id() != id);
            if waiter.is_done() {
                // This thread may have been woken as the next leader.
                if let (false, Some(next)) = (queue.has_leader, queue.waiters.first()) {
                    next.thread.unpark();
                }
                return None;
            }
            if !queue.has_leader {
                break;
            }
            queue.waiters.push(waiter);
            MutexGuard::unlocked(&mut queue, std::thread::park);
        }
        queue.has_leader = true;
        let has_woken = queue.has_woken;
        drop(queue);
        if has_woken {
            // The threads that the last sync has woken get a chance to append again.
            std::thread::yield_now();
        }
        Some(Leadership(self))
    }

    /// The dirty logs, except the one with this key.
    fn others(&self, key: &PartitionKey) -> Vec<Arc<Log>> {
        let mut dirty = self.dirty.lock();
        dirty.retain(|_, log| log.strong_count() > 0);
        let others = dirty.iter().filter(|(other, _)| *other != key);
        others.filter_map(|(_, log)| log.upgrade()).collect()
    }

    /// Makes the new bytes of `own` durable, and those of all other logs that are not busy. Does
    /// nothing if `own` has to sync its own file.
    fn sync_group(&self, own: &Log, others: &[Arc<Log>]) {
        let mut group = Group::new();
        let Some(first) = include(own, &mut group, u32::MAX) else {
            return;
        };
        let mut included = vec![first];
        let len_max = GROUP_LEN_MAX.min(self.store.file_len_max / 2);
        for log in others {
            if group.len() >= len_max {
                break;
            }
            included.extend(include(log, &mut group, ENTRY_LEN_MAX));
        }
        if included.len() == 1 && self.dirty.lock().len() <= 1 {
            return;
        }
        let logs = included.iter().map(|it| (&it.member.key, it.upkeep.log));
        if !self.store.append(&mut group, logs, &own.health) {
            return;
        }
        for mut it in included {
            let log = it.upkeep.log;
            it.segment.set_journaled(it.point.mark.end);
            it.point.publish(log, &mut it.upkeep.state);
            it.member.leave_if_durable(log);
        }
    }

    /// Lets the disk begin with the other logs that will sync their own files. A caller that waits
    /// for several of them in turn then takes half of the time.
    fn start_large_syncs(&self, own: &PartitionKey) {
        for log in self.others(own) {
            let writer = log.writer.lock();
            if log.upkeep.is_locked() || writer.journal_range(&log).is_some() {
                continue;
            }
            let is_moderate = writer.unsynced_bytes() <= EARLY_WRITE_MAX;
            let active = writer.active().cloned();
            drop(writer);
            log.journal.get().into_iter().for_each(Member::leave);
            if is_moderate && let Some(active) = active {
                active.start_sync();
            }
        }
    }
}

/// Adds the new bytes of a log to `group`, unless the log is busy, has to sync its own file, or has
/// had more than `unawaited_max` bytes in the journal that nobody has waited for.
fn include<'a>(log: &'a Log, group: &mut Group, unawaited_max: u32) -> Option<Included<'a>> {
    let (upkeep, member) = (log.try_lock_upkeep()?, log.journal.get()?);
    let mut writer = log.writer.lock();
    let is_wanted = !log.refuses_writes() && member.unawaited_len.load(Relaxed) <= unawaited_max;
    let positions = writer.journal_range(log);
    let Some(positions) = positions.filter(|it| is_wanted && !it.is_empty()) else {
        // Under the writer lock, so that the next append is not missed.
        member.leave();
        return None;
    };
    let segment = writer.active()?.clone();
    let point = writer.sync_point(log)?;
    drop(writer);
    let place = Place {
        truncations: upkeep.state.get().truncations,
        salt: segment.salt,
        start: positions.start,
        mark: point.mark,
    };
    // A sync of the file would fail if the system had lost these bytes, or if the file was deleted.
    // After any error here, the log syncs its own file, and that reports what is wrong.
    let read = |bytes: &mut [u8]| {
        segment.ensure_linked().is_ok()
            && segment.read_verified(bytes, place.start).unwrap_or(false)
    };
    if !group.add(&member.key, &place, read) {
        member.leave();
        return None;
    }
    let len = positions.end - positions.start;
    member.unawaited_len.fetch_add(len, Relaxed);
    Some(Included {
        upkeep,
        member,
        segment,
        point,
    })
}

impl Member {
    /// Notes that the log has records that are not durable. Returns whether another log has, too.
    pub(super) fn enlist(&self, log: &Log) -> bool {
        let mut dirty = self.journal.dirty.lock();
        if log.bounds.durable() >= log.bounds.end() {
            return false;
        }
        // An earlier handle of the same partition may have left its entry.
        let known = dirty.get(&self.key);
        if !known.is_some_and(|known| known.ptr_eq(&log.this)) {
            dirty.insert(self.key.clone(), log.this.clone());
        }
        dirty.len() > 1
    }

    fn leave(&self) {
        self.journal.dirty.lock().remove(&self.key);
    }

    /// The first append after a sync has begun enlists the log after it has moved the end. So
    /// either that end is seen here, or the log is enlisted again.
    fn leave_if_durable(&self, log: &Log) {
        let mut dirty = self.journal.dirty.lock();
        if log.bounds.durable() >= log.bounds.end() {
            dirty.remove(&self.key);
        }
    }

    /// Notes that a caller needs records of the log to be durable.
    pub(super) fn note_awaited(&self) {
        self.unawaited_len.store(0, Relaxed);
    }

    /// Notes that the log has synced its own files, and needs none of its entries any more. The
    /// caller holds the upkeep lock.
    pub(super) fn note_synced(&self, log: &Log) {
        self.unawaited_len.store(0, Relaxed);
        self.journal.store.release(&self.key);
        self.leave_if_durable(log);
    }

    /// Tries to make the records before `offset` durable together with those of other logs, and
    /// returns whether they are durable. The caller must not hold a lock of any log.
    pub(super) fn sync(&self, log: &Log, offset: u64) -> bool {
        let journal = &*self.journal;
        if log.bounds.durable() < offset && self.enlist(log) {
            let is_small = log.writer.lock().journal_range(log).is_some();
            if !is_small {
                journal.start_large_syncs(&self.key);
            } else if !journal.store.is_paused(log.now())
                && let Some(_leadership) = journal.lead(log, offset)
            {
                journal.sync_group(log, &journal.others(&self.key));
            }
        }
        log.bounds.durable() >= offset
    }

    /// As [`Store::replay`].
    pub(super) fn replay(&self, log: &Log) -> crate::Result<()> {
        self.journal.store.replay(&self.key, &log.directory)
    }

    /// As [`Store::note_dropped`].
    pub(super) fn note_dropped(&self, log: &Log) {
        self.journal.store.note_dropped(&self.key, log);
    }

    /// As [`Store::erase`].
    pub(super) fn erase(&self) -> crate::Result<()> {
        self.journal.store.erase(&|key| *key == self.key)
    }
}
