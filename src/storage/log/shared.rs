//! What the logs of a broker share: the lock of the directory, the schedules and the budgets.
//!
//! An append that meets a limit releases its locks and calls [`Shared::make_room`], which syncs,
//! closes or shortens some log.

use crate::record::TopicPartition;
use crate::storage::log::budget::{Blocked, FileBudget, Overdraft, SpaceBudget, UnsyncedBudget};
use crate::storage::log::compaction::Pass;
use crate::storage::log::journal::{Journal, JournalView, PartitionKey};
use crate::storage::log::reader::Cursor;
use crate::storage::log::{Log, SYNC_DELAY, retention};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock, WriteMode};
use crate::sys::health::{Activity, Monitor};
use crate::sys::schedule::{Maintenance, RETRY_DELAY, Schedule};
use crate::{Error, ErrorKind, Result};
use fastrand::Rng;
use parking_lot::Mutex;

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};

/// Limits for all logs of a broker together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Limits {
    pub(crate) disk_bytes_max: u64,
    /// Appends wait for the disk if more bytes than this wait for a sync.
    pub(crate) unsynced_bytes_max: u64,
    /// The most files that writers keep open. Readers need files as well.
    pub(crate) open_files_max: usize,
}

/// What can be chosen for a broker, and for a partition that is opened by itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedOptions {
    pub(crate) limits: Limits,
    pub(crate) write_mode: WriteMode,
    pub(crate) maintenance: Maintenance,
    /// `None`: the clock of the system.
    pub(crate) clock: Option<Clock>,
    pub(crate) seed: Option<u64>,
    pub(crate) cleanup: Cleanup,
    /// This process only reads, and has found no process that writes.
    pub(crate) lacks_writer: bool,
}

/// Who decides that old records and tombstones are removed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Cleanup {
    /// Each log applies its retention, and purges its tombstones.
    #[default]
    Own,
    /// The log is a replica, and all replicas have to keep the same records. So it removes records
    /// and tombstones only when the cluster tells it to.
    External,
}

/// What the cluster has to do about `disk_bytes_max`.
pub(crate) enum SpaceAdvice<T> {
    Fits,
    /// The limit is near. These are the oldest records that may be deleted.
    Delete {
        owner: T,
        partition: u32,
        before: u64,
    },
    /// The limit is reached, and no retention permits a deletion.
    Full,
}

impl Default for Limits {
    fn default() -> Self {
        // The other half of what the process may open is for readers, for work in progress, and for
        // the rest of the program.
        let files_max = crate::sys::disk::open_files_limit().min(1 << 20) / 2;
        Self {
            disk_bytes_max: u64::MAX,
            unsynced_bytes_max: 512 << 20,
            open_files_max: files_max as usize,
        }
    }
}

/// The most retries after the system has refused to open a file. They take up to 5 seconds,
/// because other threads may have to wait for the disk before they close their files.
pub(super) const OPEN_ATTEMPTS_MAX: u32 = 100;

type OnDeletion = Box<dyn Fn(&TopicPartition, Range<u64>) + Send + Sync>;

/// One value for all logs of a broker. A partition that is opened by itself has its own.
pub(crate) struct Shared {
    /// The right to write. `None`: all logs are open for reading only.
    pub(crate) lock: Option<Lock>,
    /// Detects use after a close, and in a forked child. For a writer, it is the same as `lock`.
    process: Lock,
    /// For slow work that no caller waits for. It also has the clock.
    pub(crate) schedule: Arc<Schedule>,
    /// For work that has to be done on time.
    pub(crate) timer: Arc<Schedule>,
    pub(crate) limits: Limits,
    pub(crate) cleanup: Cleanup,
    /// See [`SharedOptions::lacks_writer`].
    pub(super) lacks_writer: bool,
    pub(crate) random: Mutex<Rng>,
    logs: Mutex<Vec<Weak<Log>>>,
    /// The files that readers keep open from one call to the next.
    cursors: Mutex<Vec<Weak<Cursor>>>,
    pub(super) files: FileBudget,
    pub(super) unsynced: UnsyncedBudget,
    pub(super) space: SpaceBudget,
    /// Present if these logs share their syncs.
    pub(crate) journal: OnceLock<Arc<Journal>>,
    /// Present if this process only reads the logs of a broker.
    pub(crate) journal_view: OnceLock<JournalView>,
    /// Called after a deletion, while the locks of the log are held, with the offsets at which a
    /// reader has missed records because of it.
    pub(crate) on_deletion: OnceLock<OnDeletion>,
    /// Called when a log has found open transactions in its files. It must not block.
    pub(crate) on_open_transactions: OnceLock<Box<dyn Fn() + Send + Sync>>,
    /// One log at a time is compacted, because the keys take much memory.
    pub(super) compaction: Mutex<Option<Pass>>,
    /// Held while space is freed, so that several blocked threads do not delete one file each.
    freeing: Mutex<()>,
}

impl Shared {
    /// Starts the thread for slow work. The other one starts when it is first needed.
    pub(crate) fn start(options: SharedOptions, lock: Option<Lock>) -> Result<Arc<Self>> {
        let clock = options.clock.clone().unwrap_or_else(Clock::system);
        let schedule = Schedule::new(clock, options.maintenance, "annals-upkeep");
        let timer = schedule.sibling("annals-timer");
        schedule.start()?;
        Ok(Self::new(&options, lock, schedule, timer))
    }

    pub(crate) fn new(
        options: &SharedOptions,
        lock: Option<Lock>,
        schedule: Arc<Schedule>,
        timer: Arc<Schedule>,
    ) -> Arc<Self> {
        let limits = options.limits;
        Arc::new(Self {
            process: lock.clone().unwrap_or_else(|| Lock::new("this log", || ())),
            lock,
            schedule,
            timer,
            limits,
            cleanup: options.cleanup,
            lacks_writer: options.lacks_writer,
            random: Mutex::new(options.seed.map_or_else(Rng::new, Rng::with_seed)),
            logs: Mutex::default(),
            cursors: Mutex::default(),
            files: FileBudget::new(limits.open_files_max),
            unsynced: UnsyncedBudget::new(limits.unsynced_bytes_max),
            space: SpaceBudget::new(limits.disk_bytes_max),
            journal: OnceLock::new(),
            journal_view: OnceLock::new(),
            on_deletion: OnceLock::new(),
            on_open_transactions: OnceLock::new(),
            compaction: Mutex::default(),
            freeing: Mutex::default(),
        })
    }

    /// The health of the broker.
    pub(crate) fn health(&self) -> &Arc<Monitor> {
        &self.schedule.health
    }

    /// Fails if the partitions were closed, or in a forked child.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        self.process.check()
    }

    /// Fails if the partitions are open for reading only, if they were closed, or in a forked
    /// child.
    #[inline(always)]
    pub(crate) fn check_writable(&self) -> Result<()> {
        match &self.lock {
            Some(lock) => lock.check(),
            None => Err(error!(ReadOnly, "this was opened for reading only")),
        }
    }

    /// Returns the `directory` of a partition with all that the journal has for it. This comes
    /// before the log is opened.
    pub(crate) fn replay_journal(
        &self,
        key: &PartitionKey,
        directory: Arc<dyn Directory>,
    ) -> Result<Arc<dyn Directory>> {
        match (self.journal.get(), self.journal_view.get()) {
            (Some(journal), _) => journal.store.replay(key, &directory).map(|()| directory),
            (_, Some(view)) => view.lay_over(key, directory),
            _ => Ok(directory),
        }
    }

    pub(super) fn add_log(&self, log: &Arc<Log>) {
        add_weak(&self.logs, log);
        if self.limits_space() && self.check_writable().is_ok() {
            let sizes = log.all_facts().into_iter().map(|facts| Ok(facts?.bytes));
            match sizes.sum::<Result<u64>>() {
                Ok(bytes) => self.space.add(bytes + log.producer_state.disk_bytes()),
                Err(_) => self.space.invalidate(),
            }
        }
    }

    pub(super) fn add_cursor(&self, cursor: &Arc<Cursor>) {
        add_weak(&self.cursors, cursor);
    }

    fn logs(&self) -> Vec<Arc<Log>> {
        self.logs.lock().iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn partition_monitors(&self) -> impl Iterator<Item = Arc<Monitor>> {
        self.logs().into_iter().map(|log| log.health.clone())
    }

    /// An equal share of `disk_bytes_max` for each log. Dropped logs count for a while.
    pub(super) fn space_per_log(&self) -> u64 {
        self.limits.disk_bytes_max / self.logs.lock().len().max(1) as u64
    }

    /// Whether `disk_bytes_max` is set.
    pub(crate) fn limits_space(&self) -> bool {
        self.space.is_limited()
    }

    /// Lets the logs exceed `disk_bytes_max` a little, as long as the result lives.
    pub(crate) fn overdraw_space(&self) -> Overdraft<'_> {
        self.space.overdraw()
    }

    /// The logs that can be written, and whose readers an open transaction holds back.
    pub(crate) fn logs_with_open_transactions(&self) -> Vec<Arc<Log>> {
        let mut logs = self.logs();
        logs.retain(|log| log.bounds.held_back_from().is_some() && !log.refuses_writes());
        logs
    }

    /// Deletes the expired records that only open transactions keep. Returns whether there were any.
    pub(crate) fn expire_despite_transactions(&self) -> bool {
        let mut has_deleted = false;
        for log in self.logs_with_open_transactions() {
            let start = log.bounds.start();
            if let Err(error) = retention::apply_despite_transactions(&log) {
                log.health.failed_once(Activity::Retention, &error);
            }
            has_deleted |= log.bounds.start() > start;
        }
        has_deleted
    }

    /// The space that the files of these logs take. It is only measured if the space is limited.
    pub(crate) fn measure<'a>(&self, logs: impl Iterator<Item = &'a Log>) -> u64 {
        if self.limits_space() {
            logs.map(Log::disk_bytes).sum()
        } else {
            0
        }
    }

    /// Counts files that belong to no log any more, and could not be removed.
    pub(crate) fn add_left_over(&self, bytes: u64) {
        self.space.add_left_over(bytes);
    }

    /// Keeps counting the files of a log that is being dropped. The program has dropped the broker
    /// then, but it may go on with other partitions.
    pub(super) fn keep_counting(self: &Arc<Self>, log: &Log) {
        if self.limits_space() && Arc::strong_count(self) > 1 && self.check_writable().is_ok() {
            self.add_left_over(log.disk_bytes());
        }
    }

    /// Removes the reason why an append is blocked. The caller must not hold a lock of any log.
    ///
    /// # Errors
    /// `NoSpace` if `disk_bytes_max` is reached and the retention permits no deletion.
    /// `TooManyFiles` if no file can be closed.
    pub(super) fn make_room(&self, blocked: Blocked) -> Result<()> {
        match blocked {
            Blocked::Unsynced => self.sync_largest(),
            Blocked::FileLimit => {
                if self.files.is_exhausted() && !self.close_least_recently_used() {
                    // All logs are busy, and the system may allow more files.
                    self.files.overdraw();
                }
                Ok(())
            }
            Blocked::SystemFileLimit { error, attempts } => {
                self.free_file(attempts).then_some(()).ok_or(error)
            }
            Blocked::Space(bytes) => self.free_space(bytes),
        }
    }

    /// Syncs the log with the most unsynced bytes, if the budget for them is still exhausted.
    fn sync_largest(&self) -> Result<()> {
        if !self.unsynced.is_exhausted() {
            return Ok(());
        }
        let logs = self.logs();
        let largest = logs
            .iter()
            .max_by_key(|log| log.writer.lock().unsynced_bytes());
        // A running sync releases bytes segment by segment. If the append waited for the end of
        // that sync, the disk would be idle afterwards.
        if let Some(log) = largest
            && !log.upkeep.is_locked()
            && let Err(error) = log.sync()
        {
            if !log.refuses_writes() {
                return Err(error);
            }
            // This log is never synced again, and its own users get the error.
            log.writer.lock().release_unsynced(self);
        }
        if self.unsynced.is_exhausted() {
            // Another thread is syncing.
            std::thread::sleep(RETRY_DELAY);
        }
        Ok(())
    }

    /// Measures all files, and deletes the oldest segment if `bytes` more do not fit.
    fn free_space(&self, bytes: u64) -> Result<()> {
        let _freeing = self.freeing.lock();
        let journal = self.journal.get().map(|journal| &journal.store);
        let journal_bytes = || journal.map_or(0, |journal| journal.disk_bytes());
        let logs_bytes = || {
            self.logs()
                .iter()
                .map(|log| log.settled_disk_bytes())
                .sum::<u64>()
        };
        self.space.correct(|| logs_bytes() + journal_bytes());
        let bytes_max = self.limits.disk_bytes_max;
        if self.space.has_room_for(bytes) || bytes <= bytes_max && self.delete_oldest() {
            return Ok(());
        }
        if journal_bytes() > 0 && journal.is_some_and(|journal| journal.give_space_back().is_ok()) {
            return Ok(());
        }
        // Compaction may make room, also in logs that are not in use.
        self.logs().iter().for_each(|log| log.schedule(SYNC_DELAY));
        let taken = self.space.taken();
        Err(error!(
            NoSpace,
            "{taken} bytes are taken, disk_bytes_max is {bytes_max}, and the retention permits no \
             deletion"
        ))
    }

    /// Like [`Shared::free_space`], but leaves the deletion to the cluster. A deletion is advised
    /// at 7/8 of the limit, because appends go on meanwhile. Only logs with an `owner` are
    /// considered.
    pub(crate) fn advise_on_space<T>(
        &self,
        owner: impl Fn(&Arc<Log>) -> Option<T>,
    ) -> SpaceAdvice<T> {
        if !self.space.is_nearly_exhausted() {
            return SpaceAdvice::Fits;
        }
        let _freeing = self.freeing.lock();
        let logs = self.logs();
        self.space
            .correct(|| logs.iter().map(|log| log.settled_disk_bytes()).sum());
        if !self.space.is_nearly_exhausted() {
            return SpaceAdvice::Fits;
        }
        let candidates = logs.iter().filter_map(|log| {
            let oldest = retention::oldest_evictable(log)?;
            (oldest.end > log.bounds.start()).then_some((oldest, owner(log)?, log))
        });
        match candidates.max_by_key(|(oldest, ..)| oldest.age) {
            Some((oldest, owner, log)) => SpaceAdvice::Delete {
                owner,
                partition: log.id.partition,
                before: oldest.end,
            },
            None if self.space.is_exhausted() => SpaceAdvice::Full,
            None => SpaceAdvice::Fits,
        }
    }

    /// Deletes the oldest segment of all logs whose retention permits that.
    fn delete_oldest(&self) -> bool {
        let logs = self.logs();
        let mut candidates: Vec<_> = logs
            .iter()
            .filter_map(|log| Some((retention::oldest_evictable(log)?, log)))
            .collect();
        candidates.sort_by_key(|(oldest, _)| Reverse(oldest.age));
        // A conflict means that the files have changed, so the caller should measure again.
        let is_refused = |error: Error| error.kind() != ErrorKind::Conflict;
        candidates
            .iter()
            .any(|(oldest, log)| !retention::evict(log, oldest).is_err_and(is_refused))
    }

    /// Calls `act`. If the system refuses to open a file, closes other files and retries.
    ///
    /// The caller must not hold the writer lock of a log.
    pub(crate) fn with_files<T>(&self, mut act: impl FnMut() -> Result<T>) -> Result<T> {
        for attempts in 1..=OPEN_ATTEMPTS_MAX {
            match act() {
                Err(error)
                    if error.kind() == ErrorKind::TooManyFiles && self.free_file(attempts) => {}
                result => return result,
            }
        }
        act()
    }

    /// Closes files after the system has refused to open one. Returns whether a retry can help.
    fn free_file(&self, attempts: u32) -> bool {
        let cursors: Vec<_> = self
            .cursors
            .lock()
            .iter()
            .filter_map(Weak::upgrade)
            .collect();
        let closed = cursors
            .iter()
            .filter_map(|cursor| cursor.try_lock()?.take());
        if closed.count() > 0 {
            return true;
        }
        let has_closed = self.close_least_recently_used();
        let has_threads = self.schedule.maintenance == Maintenance::Background;
        if !has_closed && has_threads {
            // Other threads will be done with their files soon.
            std::thread::sleep(RETRY_DELAY * attempts);
        }
        has_closed || has_threads
    }

    /// Closes the files of the least recently used logs. Returns `false` if all are closed or busy.
    fn close_least_recently_used(&self) -> bool {
        let mut logs = self.logs();
        // Other threads use the logs meanwhile, so each key must be read only once.
        logs.sort_by_cached_key(|log| log.timer.last_used());
        // Sorting all logs is expensive, so with a high limit several are closed at once.
        let count = self.files.limit() / 64 + 1;
        let closed = logs.iter().filter(|log| log.try_close_files());
        closed.take(count).count() > 0
    }
}

/// Adds a reference to a list, and removes the dead ones whenever the list is full.
fn add_weak<T>(list: &Mutex<Vec<Weak<T>>>, value: &Arc<T>) {
    let mut list = list.lock();
    if list.len() == list.capacity() {
        list.retain(|value| value.strong_count() > 0);
        let len = list.len();
        list.reserve(len + 1);
    }
    list.push(Arc::downgrade(value));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_open_files_returns_to_its_setting() -> Result<()> {
        let mut options = SharedOptions::default();
        options.limits.open_files_max = 10;
        let shared = Shared::start(options, None)?;
        // No log can close these.
        shared.files.acquire(20);
        while shared.files.is_exhausted() {
            shared.make_room(Blocked::FileLimit)?;
        }
        shared.files.release(20);
        shared.files.acquire(10);
        assert!(shared.files.is_exhausted());
        Ok(())
    }
}
