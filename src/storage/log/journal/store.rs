//! The files of the journal while a broker is open: writing them, and removing them again.
//!
//! A file is *retired* when it is full, when it is old, or when its records have to be erased. It
//! then gets no more groups, its logs sync their own files, and it is removed. A log that cannot
//! sync, because it has failed or is not open, keeps the file until its entries are replayed.

use super::file::{self, FileName, Group, PartitionKey};
use super::replay::{Replay, damaged};
use crate::error::unless;
use crate::storage::log::reserve::PAGE_LEN;
use crate::storage::log::{Log, Shared};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, File, SMALL_PAGE};
use crate::sys::health::{Activity, Monitor};
use crate::sys::schedule::{Maintenance, Work};
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// A file is retired this long after its creation. Each of its logs takes a sync then.
const AGE_MAX: Duration = Duration::from_secs(30);
/// While there are this many files, the logs sync their own ones.
const FILES_MAX: usize = 3;
/// One file takes at most this part of `disk_bytes_max`.
const SPACE_DIVISOR: u64 = 32;
/// A file is extended by its own length, but at most by this. A sync after that takes longer.
const GROWTH_MAX: u32 = 1 << 20;
/// After a failure, the logs sync their own files for this long.
const PAUSE: Duration = Duration::from_secs(1);
/// The time after which the removal of a file is retried.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The background thread syncs this many logs, and then does its other work first.
const STEP_LOGS: usize = 16;

/// Finds the directory of a partition. `None`: its topic was deleted.
type FindPartition<'a> = &'a dyn Fn(&PartitionKey) -> Result<Option<Arc<dyn Directory>>>;

/// The files of a journal.
pub(crate) struct Store {
    this: Weak<Self>,
    /// The directory of the broker.
    directory: Arc<dyn Directory>,
    shared: Weak<Shared>,
    clock: Clock,
    pub(super) file_len_max: u32,
    /// Held while files are retired.
    retiring: Mutex<()>,
    /// The file that gets the next group. The lock is held until that group is synced.
    active: Mutex<Option<ActiveFile>>,
    state: Mutex<State>,
}

struct ActiveFile {
    name: FileName,
    file: Arc<dyn File>,
    /// Where the next group begins.
    position: u32,
    /// The file has zeros up to here.
    len: u32,
}

#[derive(Default)]
struct State {
    files: BTreeMap<FileName, FileFacts>,
    paused_until: Duration,
}

#[derive(Default)]
struct FileFacts {
    len: u64,
    /// When the file is retired, by the monotonic clock.
    due: Duration,
    /// The partitions with entries in the file.
    partitions: BTreeMap<PartitionKey, Need>,
}

/// Whether a partition needs its entries in a file.
#[derive(Clone)]
enum Need {
    /// The bytes may be on the disk only in the journal. The log is gone if it is not open.
    Unsynced(Weak<Log>),
    /// The same, but the program has dropped the broker and the partition. Nothing opens its
    /// directory again, so a replay takes the place of its sync.
    Dropped(Arc<dyn Directory>),
    Synced,
}

impl FileFacts {
    /// The partitions that need the file.
    fn needs(&self) -> impl Iterator<Item = (&PartitionKey, &Need)> {
        let partitions = self.partitions.iter();
        partitions.filter(|(_, need)| !matches!(need, Need::Synced))
    }

    fn release(&mut self, key: &PartitionKey) {
        if let Some(need) = self.partitions.get_mut(key) {
            *need = Need::Synced;
        }
    }
}

/// Opening and replaying.
impl Store {
    /// Replays and removes the files that a crash has left in the `directory` of a broker.
    ///
    /// If that fails for a partition, the others can be used, and opening that one tries it again.
    ///
    /// # Errors
    /// `Corrupt` if a file is damaged, because it is unknown which partitions lack records then.
    pub(crate) fn open(
        directory: Arc<dyn Directory>,
        shared: &Arc<Shared>,
        find: FindPartition<'_>,
    ) -> Result<Arc<Self>> {
        let mut state = State::default();
        let mut replays = BTreeMap::<_, Replay>::new();
        let mut damage = None;
        for name in FileName::list(&*directory)? {
            let facts = state.files.entry(name).or_default();
            facts.len = directory.open_read_only(&name.to_string())?.len()?;
            shared.space.add(facts.len);
            let found = file::read(&*directory, name, &mut |entry| {
                replays.entry(entry.key.clone()).or_default().add(&entry);
                let need = Need::Unsynced(Weak::new());
                facts.partitions.insert(entry.key, need);
            })?;
            damage = damage.or(found.map(|position| damaged(&*directory, name, position)));
        }
        let share = (shared.limits.disk_bytes_max / SPACE_DIVISOR).min(file::LEN_MAX.into()) as u32;
        let store = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            directory,
            shared: Arc::downgrade(shared),
            clock: shared.schedule.clock.clone(),
            file_len_max: share / PAGE_LEN * PAGE_LEN,
            retiring: Mutex::default(),
            active: Mutex::default(),
            state: Mutex::new(state),
        });
        let now = store.clock.timestamp();
        for (key, replay) in replays {
            let replayed =
                find(&key).and_then(|found| found.map_or(Ok(()), |it| replay.run(&it, now)));
            match replayed.map_err(|error| error.at(&key.id)) {
                Ok(()) => store.release(&key),
                // The error for damage says that all other records are back.
                Err(error) if damage.is_some() => return Err(error),
                Err(error) => shared.health().failed_once(Activity::Open, &error),
            }
        }
        if let Some(damage) = damage {
            return Err(damage);
        }
        store.clone().run();
        Ok(store)
    }

    /// Writes the entries that a partition still needs into its `directory`, and syncs them. This
    /// has to succeed before the partition is recovered. No other thread may sync it meanwhile.
    pub(crate) fn replay(&self, key: &PartitionKey, directory: &Arc<dyn Directory>) -> Result<()> {
        let is_needed = |need: &Need| !matches!(need, Need::Synced);
        let names = self.names_where(|facts| facts.partitions.get(key).is_some_and(is_needed));
        if names.is_empty() {
            return Ok(());
        }
        let mut replay = Replay::default();
        for name in names {
            // A group that is being written can look damaged. If real damage hides an entry, the
            // mark of the partition lets its recovery find that out.
            file::read(&*self.directory, name, &mut |entry| {
                if entry.key == *key {
                    replay.add(&entry);
                }
            })?;
        }
        replay.run(directory, self.clock.timestamp())?;
        self.release(key);
        Ok(())
    }

    /// Notes that a partition needs none of its present entries any more.
    pub(super) fn release(&self, key: &PartitionKey) {
        for facts in self.state.lock().files.values_mut() {
            facts.release(key);
        }
    }

    /// Notes that the program has dropped a log, which may still need its entries.
    pub(super) fn note_dropped(&self, key: &PartitionKey, log: &Log) {
        for facts in self.state.lock().files.values_mut() {
            if let Some(need) = facts.partitions.get_mut(key)
                && matches!(need, Need::Unsynced(known) if known.ptr_eq(&log.this))
            {
                *need = Need::Dropped(log.directory.clone());
            }
        }
    }

    fn names_where(&self, matches: impl Fn(&FileFacts) -> bool) -> Vec<FileName> {
        let state = self.state.lock();
        let files = state.files.iter().filter(|(_, facts)| matches(facts));
        files.map(|(name, _)| *name).collect()
    }

    /// The space that the files take.
    pub(crate) fn disk_bytes(&self) -> u64 {
        let state = self.state.lock();
        state.files.values().map(|facts| facts.len).sum()
    }
}

/// Writing.
impl Store {
    pub(super) fn is_paused(&self, now: Duration) -> bool {
        self.file_len_max == 0 || now < self.state.lock().paused_until
    }

    fn pause(&self, shared: &Shared) {
        self.state.lock().paused_until = shared.schedule.clock.now().saturating_add(PAUSE);
    }

    /// Writes and syncs a group with entries of these `logs`. `health` gets the time of the sync.
    ///
    /// Returns `false` if that has failed. No log is harmed by it, and each can sync its own file.
    pub(super) fn append<'a>(
        &self,
        group: &mut Group,
        logs: impl Iterator<Item = (&'a PartitionKey, &'a Log)>,
        health: &Monitor,
    ) -> bool {
        let Some(shared) = self.shared.upgrade() else {
            return false;
        };
        let mut slot = self.active.lock();
        let write = || {
            let active = self.make_room(&shared, &mut slot, group.len())?;
            // Before the write, because even a group whose sync has failed may be on the disk.
            self.note_entries(&shared, active.name, logs);
            let bytes = group.finish(active.name, active.position);
            active.file.write_at(bytes, active.position.into())?;
            health.time_sync(|| active.file.sync())?;
            if active.position == 0 {
                self.directory.sync()?;
            }
            active.position += group.len();
            Ok(())
        };
        let Err::<(), crate::Error>(error) = write() else {
            return true;
        };
        // A sync of this file is never tried again, and no group follows on one that may be torn.
        if let Some(active) = slot.take() {
            self.retire_within(&shared, active.name, Duration::ZERO);
        }
        self.pause(&shared);
        if !matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::TooManyFiles) {
            shared.health().failed_once(Activity::Write, &error);
        }
        false
    }

    /// Returns a file that has `len` bytes of zeros at its position.
    fn make_room<'a>(
        &self,
        shared: &Shared,
        slot: &'a mut Option<ActiveFile>,
        len: u32,
    ) -> Result<&'a mut ActiveFile> {
        if let Some(full) = slot.take_if(|active| active.position + len > self.file_len_max) {
            self.retire_within(shared, full.name, Duration::ZERO);
        }
        let no_room = || error!(NoSpace, "the journal is at its limit");
        let active = match slot {
            Some(active) => active,
            None if len > self.file_len_max || self.state.lock().files.len() >= FILES_MAX => {
                return Err(no_room());
            }
            None => slot.insert(self.create_file(shared)?),
        };
        let needed = active.position + len;
        if needed > active.len {
            let wanted = (needed + active.len.min(GROWTH_MAX)).next_multiple_of(PAGE_LEN);
            let wanted = wanted.min(self.file_len_max);
            if !shared.space.try_acquire((wanted - active.len).into()) {
                return Err(no_room());
            }
            self.state.lock().files.entry(active.name).or_default().len = wanted.into();
            while active.len < wanted {
                // In small steps, because large ones get large pages, which each sync would write.
                active.len = (active.len + 1).next_multiple_of(SMALL_PAGE).min(wanted);
                active.file.reserve(active.len.into())?;
            }
        }
        Ok(active)
    }

    fn create_file(&self, shared: &Shared) -> Result<ActiveFile> {
        let mut name = FileName(shared.random.lock().u64(..));
        let mut state = self.state.lock();
        // An earlier process may have had the same seed.
        while state.files.contains_key(&name) {
            name.0 = name.0.wrapping_add(1);
        }
        let facts = FileFacts {
            due: Duration::MAX,
            ..FileFacts::default()
        };
        state.files.insert(name, facts);
        drop(state);
        let file = self.directory.create(&name.to_string());
        let age = file.as_ref().map_or(Duration::ZERO, |_| AGE_MAX);
        self.retire_within(shared, name, age);
        Ok(ActiveFile {
            name,
            file: file?,
            position: 0,
            len: 0,
        })
    }

    fn note_entries<'a>(
        &self,
        shared: &Shared,
        name: FileName,
        logs: impl Iterator<Item = (&'a PartitionKey, &'a Log)>,
    ) {
        let mut age_max = AGE_MAX;
        let mut state = self.state.lock();
        let partitions = &mut state.files.entry(name).or_default().partitions;
        for (key, log) in logs {
            partitions.insert(key.clone(), Need::Unsynced(log.this.clone()));
            // A record may be replaced or deleted at once, and then has to be erased in this time.
            age_max = age_max.min(log.settings.get().compaction_lag().unwrap_or(AGE_MAX));
        }
        drop(state);
        self.retire_within(shared, name, age_max);
    }
}

/// Retiring.
impl Store {
    /// Lets the background thread retire a file after `delay`, unless that is due earlier.
    fn retire_within(&self, shared: &Shared, name: FileName, delay: Duration) {
        let due = shared.schedule.clock.now().saturating_add(delay);
        if let Some(facts) = self.state.lock().files.get_mut(&name)
            && due < facts.due
        {
            facts.due = due;
            shared.schedule.add_at(due, self.this.clone());
        }
    }

    /// Removes all files with entries of the partitions that `matches` selects. The caller must not
    /// hold a lock of any log.
    ///
    /// # Errors
    /// `Poisoned` if a file has to stay for a partition that cannot be synced.
    pub(crate) fn erase(&self, matches: &dyn Fn(&PartitionKey) -> bool) -> Result<()> {
        let names = self.names_where(|facts| facts.partitions.keys().any(matches));
        self.retire(&names, usize::MAX).map(drop)
    }

    /// Like [`Store::erase`], for a topic whose deletion is durable. Without its id, this
    /// covers all topics that have had the name.
    pub(crate) fn erase_topic(&self, name: &str, id: Option<u128>) -> Result<()> {
        let matches =
            |key: &PartitionKey| id.is_none_or(|id| key.topic_id == id) && *key.id.topic == *name;
        for facts in self.state.lock().files.values_mut() {
            let entries = facts.partitions.iter_mut().filter(|(key, _)| matches(key));
            entries.for_each(|(_, need)| *need = Need::Synced);
        }
        self.erase(&matches)
    }

    /// Removes all files. After the logs of a broker were closed, this takes no sync of a segment.
    ///
    /// # Errors
    /// As for [`Store::erase`].
    pub(crate) fn erase_all(&self) -> Result<()> {
        self.retire(&self.names_where(|_| true), usize::MAX)
            .map(drop)
    }

    /// Removes all files and begins no new one for a while, because appends need the space.
    ///
    /// # Errors
    /// As for [`Store::erase`].
    pub(crate) fn give_space_back(&self) -> Result<()> {
        if let Some(shared) = self.shared.upgrade() {
            self.pause(&shared);
        }
        self.erase_all()
    }

    /// Syncs up to `log_count_max` logs that need these files. If that was all of them, removes the
    /// files and returns `true`.
    fn retire(&self, names: &[FileName], log_count_max: usize) -> Result<bool> {
        let Some(shared) = self.shared.upgrade().filter(|_| !names.is_empty()) else {
            return Ok(true);
        };
        let _retiring = self.retiring.lock();
        shared.check_writable()?;
        let mut active = self.active.lock();
        active.take_if(|active| names.contains(&active.name));
        drop(active);

        let mut needs = BTreeMap::new();
        self.for_each_of(names, |facts| {
            needs.extend(facts.needs().map(|(key, need)| (key.clone(), need.clone())));
        });
        let mut logs = Vec::new();
        for (key, need) in needs {
            match need {
                Need::Unsynced(log) => logs.extend(log.upgrade().map(|log| (key, log))),
                Need::Dropped(directory) => self.replay(&key, &directory)?,
                Need::Synced => {}
            }
        }
        logs.retain(|(_, log)| !log.refuses_writes());
        let is_last_step = logs.len() <= log_count_max;
        logs.truncate(log_count_max);
        for (_, log) in &logs {
            let active = log.writer.lock().active().cloned();
            active.inspect(|active| active.start_sync());
        }
        for (key, log) in &logs {
            match log.sync() {
                Ok(()) => self.for_each_of(names, |facts| facts.release(key)),
                // The log has reported its failure, or was closed.
                Err(_) if log.refuses_writes() => {}
                Err(error) => return Err(error),
            }
        }
        if !is_last_step {
            return Ok(false);
        }
        // That a file is still needed matters more than that another one could not be removed.
        let error = names
            .iter()
            .filter_map(|name| self.remove(&shared, *name).err())
            .min_by_key(|error| error.kind() != ErrorKind::Poisoned);
        error.map_or(Ok(true), Err)
    }

    fn for_each_of(&self, names: &[FileName], mut act: impl FnMut(&mut FileFacts)) {
        let mut state = self.state.lock();
        let files = state.files.iter_mut();
        files
            .filter(|(name, _)| names.contains(name))
            .for_each(|(_, facts)| act(facts));
    }

    /// Removes a file that gets no more groups, unless a partition needs it.
    fn remove(&self, shared: &Shared, name: FileName) -> Result<()> {
        let state = self.state.lock();
        let Some(facts) = state.files.get(&name) else {
            return Ok(());
        };
        if let Some((key, _)) = facts.needs().next() {
            bail!(
                Poisoned,
                "{name} cannot be removed before {} is opened again, because it has the last \
                 records of that partition",
                key.id
            );
        }
        drop(state);
        shared.check_writable()?;
        unless(
            ErrorKind::NotFound,
            self.directory.remove(&name.to_string()),
        )?;
        // A replay would do no harm, but erased records must not come back with the file.
        self.directory.sync()?;
        self.state.lock().files.remove(&name);
        Ok(())
    }
}

/// Retires the files that are due.
impl Work for Store {
    fn run(self: Arc<Self>) {
        let Some(shared) = self.shared.upgrade() else {
            return;
        };
        let now = shared.schedule.clock.now();
        let names = self.names_where(|facts| facts.due <= now);
        if names.is_empty() {
            // An erasure may have removed the file whose removal had failed here.
            if self.state.lock().files.is_empty() {
                shared.health().succeeded(Activity::Deletion);
            }
            return;
        }
        let log_count_max = match shared.schedule.maintenance {
            Maintenance::Background => STEP_LOGS,
            Maintenance::Manual => usize::MAX,
        };
        match self.retire(&names, log_count_max) {
            Ok(true) => shared.health().succeeded(Activity::Deletion),
            Ok(false) => shared.schedule.add(Duration::ZERO, self.this.clone()),
            Err(error) => {
                shared.health().failed(Activity::Deletion, &error);
                let due = now.saturating_add(RETRY_DELAY);
                self.for_each_of(&names, |facts| facts.due = due);
                shared.schedule.add_at(due, self.this.clone());
            }
        }
    }
}
