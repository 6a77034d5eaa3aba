//! A disk in memory, to test programs against crashes, full disks and errors.

mod windows;

use crate::sys::disk::portable::{Kind, Native, Portable, Windows, visible_name};
use crate::sys::disk::{Directory, DiskSpace, File, Lock};
use crate::{Error, ErrorKind, Result};
use fastrand::Rng;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use windows::{Access, Rules};

/// A disk writes sectors. Each one is written whole, but for a power cut at the wrong moment.
const SECTOR: usize = 512;
/// A file system gives space to files in blocks. If the length that added a block is lost, so are
/// the bytes in it.
const BLOCK: usize = 1024;
/// What a file, a directory or a part of a longer file takes of the budget.
const SPACE_STEP: u64 = 4096;

/// A disk in memory that simulates power cuts, full disks and failing operations.
///
/// Clones are the same disk. Everything that happens by chance follows from the seed, so a test
/// that fails can be repeated.
///
/// After a power cut, a real disk does not simply have what was synced. Neither has this one:
///
/// - A sector (512 bytes) that was written and not synced has its new bytes, its old ones, or in
///   rare cases a part of both.
/// - Changes of a file's length are kept up to some moment. The last one that is kept may be done
///   in part.
/// - Of the changes of names in a directory, either those up to some moment are kept, or any
///   selection.
///
/// ```
/// use annals::disk::SimDisk;
///
/// let disk = SimDisk::new(4711);
/// let file = disk.root().create("greeting")?;
/// file.write_at(b"hello", 0)?;
/// file.sync()?;
/// disk.root().sync()?;
/// file.write_at(b"HELLO", 0)?;
///
/// // A process that was killed leaves what it has written.
/// let mut bytes = [0; 5];
/// disk.after_kill().root().open("greeting")?.read_at(&mut bytes, 0)?;
/// assert_eq!(&bytes, b"HELLO");
///
/// // After a power cut, only synced bytes are sure to be there.
/// for _ in 0..100 {
///     disk.after_power_cut().root().open("greeting")?.read_at(&mut bytes, 0)?;
///     assert!(bytes.eq_ignore_ascii_case(b"hello"));
/// }
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

/// A kind of disk operation, for [`Fault::new`] and [`SimDisk::count`].
///
#[doc = example!(log)]
/// let before = disk.count(Operation::Sync); // the simulated disk of `log`
/// log.append_with(Durability::Written, [Record::new("42")]).wait()?;
/// log.flush().wait()?;
/// assert!(disk.count(Operation::Sync) > before);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Any of the others.
    Any,
    /// A file or a directory is opened.
    Open,
    /// A file or a directory is created.
    Create,
    /// Bytes are read from a file.
    Read,
    /// Bytes are written to a file.
    Write,
    /// Space is reserved for a file.
    Reserve,
    /// A file is cut.
    Truncate,
    /// A file is synced.
    Sync,
    /// The names in a directory are synced.
    SyncDirectory,
    /// A file or a directory is renamed.
    Rename,
    /// A file or an empty directory is removed.
    Remove,
    /// The names in a directory are listed.
    List,
    /// A directory is locked.
    Lock,
    /// Another operation takes free space: a file is created or becomes longer.
    ///
    /// This operation is counted in addition to the other one.
    TakeSpace,
}

const OPERATIONS: usize = Operation::TakeSpace as usize + 1;

impl Operation {
    fn changes_the_disk(self) -> bool {
        use Operation::{Create, Remove, Rename, Reserve, Sync, SyncDirectory, Truncate, Write};
        matches!(
            self,
            Create | Write | Reserve | Truncate | Sync | SyncDirectory | Rename | Remove
        )
    }
}

/// An operation that fails, for [`SimDisk::inject`].
///
/// A write that fails may have written a part of its bytes. When the sync of a file fails, some
/// sectors are lost for ever: no later sync writes them, and it depends on chance whether reads
/// return their new bytes or the old ones. Linux behaves in the same way.
///
/// ```
/// use annals::disk::{Fault, Operation, SimDisk};
///
/// let disk = SimDisk::new(1);
/// let file = disk.root().create("a")?;
/// disk.inject(Fault::new(Operation::Sync).after(1));
/// assert!(file.sync().is_ok());
/// assert!(file.sync().is_err());
/// assert!(file.sync().is_ok());
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Copy, Debug)]
#[must_use = "a fault does nothing until it is injected"]
pub struct Fault {
    operation: Operation,
    after: u64,
    is_permanent: bool,
    error: ErrorKind,
}

impl Fault {
    /// A fault that fails the next operation of this kind once, with [`ErrorKind::Io`].
    ///
    #[doc = example!(disk)]
    /// disk.inject(Fault::new(Operation::Create));
    /// assert_eq!(disk.root().create("a").unwrap_err().kind(), ErrorKind::Io);
    /// assert!(disk.root().create("a").is_ok());
    #[doc = example!(end)]
    pub const fn new(operation: Operation) -> Self {
        Self {
            operation,
            after: 0,
            is_permanent: false,
            error: ErrorKind::Io,
        }
    }

    /// Lets `count` operations of this kind succeed first.
    ///
    #[doc = example!(disk)]
    /// disk.inject(Fault::new(Operation::Create).after(2));
    /// assert_eq!(["a", "b", "c"].map(|name| disk.root().create(name).is_ok()), [true, true, false]);
    #[doc = example!(end)]
    pub const fn after(self, count: u64) -> Self {
        Self {
            after: count,
            ..self
        }
    }

    /// Lets all later operations of the kind fail as well.
    ///
    #[doc = example!(disk)]
    /// disk.inject(Fault::new(Operation::Create).forever());
    /// assert!(["a", "b", "c"].iter().all(|name| disk.root().create(name).is_err()));
    #[doc = example!(end)]
    pub const fn forever(self) -> Self {
        Self {
            is_permanent: true,
            ..self
        }
    }

    /// Fails with another error, for example [`ErrorKind::NoSpace`] or [`ErrorKind::TooManyFiles`].
    ///
    #[doc = example!(disk)]
    /// disk.inject(Fault::new(Operation::Create).error(ErrorKind::NoSpace));
    /// assert_eq!(disk.root().create("a").unwrap_err().kind(), ErrorKind::NoSpace);
    #[doc = example!(end)]
    pub const fn error(self, kind: ErrorKind) -> Self {
        Self {
            error: kind,
            ..self
        }
    }
}

#[derive(Clone)]
struct State {
    files: Vec<Contents>,
    /// The first one is the root.
    directories: Vec<Names>,
    /// The directories that are locked.
    locked: BTreeSet<usize>,
    counts: [u64; OPERATIONS],
    faults: Vec<Fault>,
    /// The computer stops after this many changes.
    changes_left: u64,
    is_stopped: bool,
    budget: u64,
    used: u64,
    on_sync: Option<Arc<dyn Fn() + Send + Sync>>,
    before_operation: Option<Arc<dyn Fn() + Send + Sync>>,
    /// `None`: the disk has the rules of POSIX.
    windows: Option<Rules>,
    random: Rng,
}

/// What a name stands for: an index into `State::files` or in `State::directories`.
#[derive(Clone, Copy, PartialEq)]
enum Entry {
    File(usize),
    Directory(usize),
}

/// The names in a directory.
#[derive(Clone, Default)]
struct Names {
    live: BTreeMap<String, Entry>,
    synced: BTreeMap<String, Entry>,
    /// Changes since the last sync of the directory.
    changes: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Create(String, Entry),
    Rename(String, String),
    Remove(String),
}

#[derive(Clone, Default)]
struct Contents {
    /// The bytes that a process reads. Disks share bytes until one of them changes them.
    live: Arc<Vec<u8>>,
    /// The bytes on the disk.
    synced: Arc<Vec<u8>>,
    /// The lengths that the file was given since its last sync.
    lengths: Vec<usize>,
    /// Sectors written since the last sync, and how many changes of length came before.
    dirty: BTreeMap<usize, usize>,
    /// The file has a name.
    is_named: bool,
    /// How many times the file is open. Its space is free when it has no name and is not open.
    open_count: usize,
    /// The directory in which the file was created. A power cut can bring it back only there.
    home: usize,
}

impl SimDisk {
    /// An empty disk. The seed decides all random outcomes.
    ///
    #[doc = example!()]
    /// assert!(SimDisk::new(4711).files().is_empty());
    #[doc = example!(end)]
    pub fn new(seed: u64) -> Self {
        Self::with(State {
            files: Vec::new(),
            directories: vec![Names::default()],
            locked: BTreeSet::new(),
            counts: [0; OPERATIONS],
            faults: Vec::new(),
            changes_left: u64::MAX,
            is_stopped: false,
            budget: u64::MAX,
            used: 0,
            on_sync: None,
            before_operation: None,
            windows: None,
            random: Rng::with_seed(seed),
        })
    }

    /// An empty disk with the strictest rules that Windows has for open files.
    ///
    /// - No file can be renamed over one that is open.
    /// - A deleted file keeps its name until it is closed.
    /// - A directory with an open file or a lock in it cannot be renamed or removed.
    /// - A virus scanner holds files for a moment, and one in eight operations on them is refused.
    ///
    /// The same code as on Windows keeps the promises of [`Directory`] under these rules. So a
    /// program sees more operations and more moments for a crash, and only one new error: `Locked`
    /// for a directory that is in use.
    ///
    #[doc = example!()]
    /// let root = SimDisk::windows(1).root();
    /// let file = root.create_directory("notes")?.create("a")?;
    /// assert_eq!(root.rename("notes", "old").unwrap_err().kind(), ErrorKind::Locked);
    /// drop(file);
    /// root.rename("notes", "old")?;
    #[doc = example!(end)]
    pub fn windows(seed: u64) -> Self {
        let disk = Self::new(seed);
        disk.state.lock().windows = Some(Rules::default());
        disk
    }

    fn with(state: State) -> Self {
        Self {
            state: Arc::new(Mutex::new(state)),
        }
    }

    /// The outermost directory. Pass it to `open_in` of a broker or a partition.
    ///
    #[doc = example!(disk)]
    /// Broker::options().open_in(disk.root())?.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(disk.root().names()?, ["orders"]);
    #[doc = example!(end)]
    pub fn root(&self) -> Arc<dyn Directory> {
        Arc::new(Portable::new(SimDirectory {
            disk: self.clone(),
            path: PathBuf::from("/"),
            has_windows_rules: self.state.lock().windows.is_some(),
        }))
    }

    /// A copy of the disk as a killed process leaves it.
    ///
    /// The copy has everything that was written, synced or not.
    ///
    /// The copy has no faults and no locks. This disk does not change.
    ///
    #[doc = example!(disk)]
    /// let settings = TopicOptions::new().durability(Durability::Written);
    /// let log = Partition::options().settings(settings).open_in(disk.root())?;
    /// log.append([Record::new("42")]).wait()?;
    /// assert_eq!(Partition::options().open_in(disk.after_kill().root())?.log_end_offset(), 1);
    #[doc = example!(end)]
    pub fn after_kill(&self) -> Self {
        let mut state = self.state.lock();
        let random = state.random.fork();
        let mut directories = state.directories.clone();
        if let Some(windows) = &state.windows {
            windows.close_all(&mut directories);
        }
        Self::with(state.restarted(state.files.clone(), directories, random))
    }

    /// A copy of the disk as a power cut may leave it.
    ///
    /// Each call returns another outcome.
    ///
    /// The copy has no faults and no locks. This disk does not change.
    ///
    #[doc = example!(disk)]
    /// let log = Partition::options().open_in(disk.root())?;
    /// log.append([Record::new("safe")]).wait()?;
    /// log.append_with(Durability::Written, [Record::new("may be lost")]).wait()?;
    /// let restarted = Partition::options().open_in(disk.after_power_cut().root())?;
    /// assert!(matches!(restarted.log_end_offset(), 1 | 2));
    #[doc = example!(end)]
    pub fn after_power_cut(&self) -> Self {
        let state = &mut *self.state.lock();
        let mut random = state.random.fork();
        let mut directories: Vec<_> = state
            .directories
            .iter()
            .map(|names| names.after_power_cut(&mut random))
            .collect();
        if state.windows.is_some() {
            windows::keep_moves_atomic(&mut directories);
        }
        let mut files = vec![Contents::default(); state.files.len()];
        for entry in directories.iter().flat_map(|names| names.live.values()) {
            if let &Entry::File(file) = entry {
                files[file] = state.files[file].after_power_cut(&mut random);
            }
        }
        Self::with(state.restarted(files, directories, random))
    }

    /// Stops the simulated computer after this many changes of the disk.
    ///
    /// All later operations that change something fail.
    ///
    /// The last one may be done in part. Then [`after_kill`](Self::after_kill) and
    /// [`after_power_cut`](Self::after_power_cut) show what a crash at this moment leaves.
    ///
    /// ```
    /// use annals::disk::SimDisk;
    ///
    /// let disk = SimDisk::new(1);
    /// disk.stop_after(2);
    /// assert!(disk.root().create("a").is_ok());
    /// assert!(disk.root().create("b").is_ok());
    /// assert!(disk.root().create("c").is_err());
    /// assert!(disk.after_kill().root().create("c").is_ok());
    /// ```
    pub fn stop_after(&self, changes: u64) {
        self.state.lock().changes_left = changes;
    }

    /// Lets an operation fail. Several faults can wait for their operations.
    ///
    #[doc = example!(disk)]
    /// let log = Partition::options().open_in(disk.root())?;
    /// disk.inject(Fault::new(Operation::Sync).forever());
    /// assert!(log.append([Record::new("42")]).wait().is_err());
    #[doc = example!(end)]
    pub fn inject(&self, fault: Fault) {
        self.state.lock().faults.push(fault);
    }

    /// Lets everything work again: cancels [`inject`](Self::inject) and
    /// [`stop_after`](Self::stop_after).
    ///
    #[doc = example!(disk)]
    /// disk.inject(Fault::new(Operation::Any).forever());
    /// disk.clear_faults();
    /// assert!(disk.root().create("a").is_ok());
    #[doc = example!(end)]
    pub fn clear_faults(&self) {
        let mut state = self.state.lock();
        state.faults.clear();
        (state.changes_left, state.is_stopped) = (u64::MAX, false);
    }

    /// Limits the space on the disk, in bytes.
    ///
    /// When it is used up, operations fail with [`ErrorKind::NoSpace`].
    ///
    /// ```
    /// use annals::ErrorKind;
    /// use annals::disk::SimDisk;
    ///
    /// let disk = SimDisk::new(1);
    /// disk.set_budget(1 << 20);
    /// let file = disk.root().create("a")?;
    /// assert_eq!(file.reserve(2 << 20).unwrap_err().kind(), ErrorKind::NoSpace);
    /// assert!(disk.used_bytes() < 1 << 20);
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn set_budget(&self, bytes: u64) {
        self.state.lock().budget = bytes;
    }

    /// The space that is in use, in bytes.
    ///
    /// A file takes at least 4096. A removed file takes space until it is closed.
    ///
    #[doc = example!(disk)]
    /// disk.root().create("a")?.write_at(&[0; 5000], 0)?;
    /// assert_eq!(disk.used_bytes(), 8192);
    #[doc = example!(end)]
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used
    }

    /// How many operations of this kind were tried, including those that failed.
    ///
    /// ```
    /// use annals::disk::{Operation, SimDisk};
    ///
    /// let disk = SimDisk::new(1);
    /// let file = disk.root().create("a")?;
    /// file.sync()?;
    /// assert_eq!(disk.count(Operation::Sync), 1);
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn count(&self, operation: Operation) -> u64 {
        self.state.lock().counts[operation as usize]
    }

    /// Calls `act` after each sync of a file, before the sync returns.
    ///
    /// `act` can sleep, so that other threads run meanwhile.
    ///
    #[doc = example!(disk)]
    /// let (sender, syncs) = std::sync::mpsc::channel();
    /// disk.on_sync(move || sender.send(()).unwrap());
    /// disk.root().create("a")?.sync()?;
    /// assert_eq!(syncs.try_iter().count(), 1);
    #[doc = example!(end)]
    pub fn on_sync(&self, act: impl Fn() + Send + Sync + 'static) {
        self.state.lock().on_sync = Some(Arc::new(act));
    }

    /// Calls `act` before each operation, on the thread that causes it.
    ///
    /// `act` can use the disk, as another process would. It is called for those operations too.
    pub fn before_operation(&self, act: impl Fn() + Send + Sync + 'static) {
        self.state.lock().before_operation = Some(Arc::new(act));
    }

    /// The paths of all files in sorted order, with their lengths in bytes.
    ///
    #[doc = example!(disk)]
    /// disk.root().create_directory("notes")?.create("a")?.write_at(b"hello", 0)?;
    /// assert_eq!(disk.files(), [("/notes/a".to_owned(), 5)]);
    #[doc = example!(end)]
    pub fn files(&self) -> Vec<(String, u64)> {
        let mut files = Vec::new();
        self.state.lock().list_files(0, "", &mut files);
        files
    }

    /// Changes one bit of a file, to simulate damage.
    ///
    /// `position` is the number of the byte, and `bit` is 0 to 7.
    ///
    #[doc = example!(disk)]
    /// let (file, mut byte) = (disk.root().create("a")?, [0]);
    /// file.write_at(&byte, 0)?;
    /// disk.flip_bit("/a", 0, 3)?;
    /// file.read_at(&mut byte, 0)?;
    /// assert_eq!(byte, [0b1000]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such file, `InvalidInput` if it has no such byte.
    pub fn flip_bit(&self, path: impl AsRef<Path>, position: u64, bit: u8) -> Result<()> {
        let state = &mut *self.state.lock();
        let file = state.file(path.as_ref())?;
        let Contents { live, synced, .. } = &mut state.files[file];
        let at = index(position);
        if at >= live.len() {
            return Err(failed(
                path.as_ref(),
                ErrorKind::InvalidInput,
                &format!("the file has no byte {position}"),
            ));
        }
        Arc::make_mut(live)[at] ^= 1 << (bit % 8);
        // The disk may not have this part of the file yet.
        if let Some(byte) = Arc::make_mut(synced).get_mut(at) {
            *byte = live[at];
        }
        Ok(())
    }
}

debug!(SimDisk, |disk| files: disk.files());

impl State {
    /// The same disk with these contents, for the next process.
    fn restarted(&self, mut files: Vec<Contents>, directories: Vec<Names>, random: Rng) -> Self {
        files
            .iter_mut()
            .for_each(|file| (file.is_named, file.open_count) = (false, 0));
        let mut used = 0;
        for &entry in directories.iter().flat_map(|names| names.live.values()) {
            used += match entry {
                Entry::Directory(_) => SPACE_STEP,
                Entry::File(file) => {
                    files[file].is_named = true;
                    space_for(files[file].live.len())
                }
            };
        }
        let (locked, counts, faults) = (BTreeSet::new(), [0; OPERATIONS], Vec::new());
        let (changes_left, is_stopped, on_sync) = (u64::MAX, false, None);
        Self {
            files,
            directories,
            locked,
            counts,
            faults,
            changes_left,
            is_stopped,
            budget: self.budget,
            used,
            on_sync,
            before_operation: None,
            windows: self.windows.as_ref().map(|_| Rules::default()),
            random,
        }
    }

    /// Every operation begins here. Fails if a fault waits for it, or if the computer has stopped.
    fn begin(&mut self, operation: Operation, path: &Path) -> Result<()> {
        self.counts[operation as usize] += 1;
        self.counts[Operation::Any as usize] += u64::from(operation != Operation::TakeSpace);
        if operation.changes_the_disk() {
            self.is_stopped |= self.changes_left == 0;
            if self.is_stopped {
                return Err(failed(
                    path,
                    ErrorKind::Io,
                    "the simulated computer has stopped",
                ));
            }
            self.changes_left -= 1;
        }
        let mut error = None;
        self.faults.retain_mut(|fault| {
            let is_meant = fault.operation == operation
                || fault.operation == Operation::Any && operation != Operation::TakeSpace;
            if !is_meant || fault.after > 0 {
                fault.after -= u64::from(is_meant);
                return true;
            }
            error = Some(fault.error);
            fault.is_permanent
        });
        match error {
            None => Ok(()),
            Some(kind) => Err(failed(
                path,
                kind,
                &format!("a simulated failure of {operation:?}"),
            )),
        }
    }

    fn take_space(&mut self, bytes: u64, path: &Path) -> Result<()> {
        self.begin(Operation::TakeSpace, path)?;
        if bytes > self.budget.saturating_sub(self.used) {
            return Err(failed(
                path,
                ErrorKind::NoSpace,
                "the simulated disk is full",
            ));
        }
        self.used += bytes;
        Ok(())
    }

    /// Makes a file longer. If the disk is full, the file gets as long as it can.
    fn extend(&mut self, file: usize, len: usize, path: &Path) -> Result<()> {
        let old_len = self.files[file].live.len();
        if len <= old_len {
            return Ok(());
        }
        let taken = space_for(old_len);
        // What still fits into the last block needs no space.
        let needed = space_for(len) - taken;
        let result = if needed > 0 {
            self.take_space(needed, path)
        } else {
            Ok(())
        };
        let len = match &result {
            Ok(()) => len,
            Err(_) => old_len.max(taken.min(self.budget) as usize),
        };
        self.files[file].set_len(len);
        result
    }

    fn cut(&mut self, file: usize, len: usize) {
        let contents = &mut self.files[file];
        if len < contents.live.len() {
            self.used -= space_for(contents.live.len()) - space_for(len);
            // If a power cut takes this back, the bytes that were cut off may be there, also those
            // that were never synced.
            if contents.dirty.range(len / SECTOR..).next().is_some() && self.random.bool() {
                contents.write_back(&mut self.random);
            }
            contents.set_len(len);
        }
    }

    /// The index of a directory in `directories`.
    fn directory(&self, path: &Path) -> Result<usize> {
        path.iter().skip(1).try_fold(0, |parent, name| {
            match name
                .to_str()
                .and_then(|name| self.directories[parent].live.get(name))
            {
                Some(&Entry::Directory(directory)) => Ok(directory),
                _ => Err(failed(
                    path,
                    ErrorKind::NotFound,
                    "there is no such directory",
                )),
            }
        })
    }

    /// The index of a file in `files`.
    fn file(&self, path: &Path) -> Result<usize> {
        let parent = self.directory(path.parent().unwrap_or(path))?;
        match path
            .file_name()
            .and_then(|name| self.directories[parent].live.get(name.to_str()?))
        {
            Some(&Entry::File(file)) => Ok(file),
            _ => Err(failed(path, ErrorKind::NotFound, "there is no such file")),
        }
    }

    fn list_files(&self, directory: usize, path: &str, files: &mut Vec<(String, u64)>) {
        let names = &self.directories[directory].live;
        for (name, &entry) in names {
            let Some(name) = visible_name(name, |name| names.contains_key(name)) else {
                continue;
            };
            let path = format!("{path}/{name}");
            match entry {
                Entry::File(file) => files.push((path, self.files[file].live.len() as u64)),
                Entry::Directory(directory) => self.list_files(directory, &path, files),
            }
        }
    }

    fn change(&mut self, directory: usize, change: Change) {
        let names = &mut self.directories[directory];
        let replaced = change.apply(&mut names.live);
        names.changes.push(change);
        match replaced {
            Some(Entry::File(file)) => {
                self.files[file].is_named = false;
                self.free_unused(file);
            }
            Some(Entry::Directory(_)) => self.used -= SPACE_STEP,
            None => {}
        }
    }

    /// Gives the space of a file back if it was removed and is closed. Its bytes stay: a power cut
    /// may bring the name back.
    fn free_unused(&mut self, file: usize) {
        let file = &self.files[file];
        if !file.is_named && file.open_count == 0 {
            self.used -= space_for(file.live.len());
        }
    }

    /// Brings the names in a directory to the disk.
    fn sync_names(&mut self, directory: usize) {
        let names = &mut self.directories[directory];
        let before = std::mem::replace(&mut names.synced, names.live.clone()).into_values();
        let created = names.changes.drain(..).filter_map(|change| {
            if let Change::Create(_, entry) = change {
                Some(entry)
            } else {
                None
            }
        });
        for entry in before.chain(created) {
            if let Entry::File(file) = entry
                && !self.files[file].is_named
                && self.files[file].open_count == 0
                && self.files[file].home == directory
            {
                // No power cut can bring this file back.
                self.files[file] = Contents::default();
            }
        }
    }

    /// Removes a directory after everything in it, one by one, as a real system does.
    fn remove_all(&mut self, parent: usize, path: &Path) -> Result<()> {
        if let Ok(directory) = self.directory(path) {
            let names: Vec<_> = self.directories[directory].live.keys().cloned().collect();
            names
                .iter()
                .try_for_each(|name| self.remove_all(directory, &join(path, name)))?;
        }
        self.refuse_busy(path, Access::Remove)?;
        self.begin(Operation::Remove, path)?;
        self.remove(parent, name_of(path));
        Ok(())
    }

    /// What `path` stands for, if it exists.
    fn entry(&self, path: &Path) -> Option<Entry> {
        let parent = self.directory(path.parent()?).ok()?;
        self.directories[parent]
            .live
            .get(path.file_name()?.to_str()?)
            .copied()
    }

    fn remove(&mut self, directory: usize, name: String) {
        if let Some(windows) = &mut self.windows
            && let Some(&Entry::File(file)) = self.directories[directory].live.get(&name)
            && self.files[file].open_count > 0
        {
            windows.delete_on_close(file, directory, name);
        } else {
            self.change(directory, Change::Remove(name));
        }
    }
}

fn failed(path: &Path, kind: ErrorKind, message: &str) -> Error {
    Error::new(kind, format!("{}: {message}", path.display()))
}

/// A position in a file as an index. On a system with 32 bits, large ones must not wrap around.
fn index(position: u64) -> usize {
    usize::try_from(position).unwrap_or(usize::MAX)
}

/// Like `Path::join`, but the paths of a simulated disk have `/` on all systems.
fn join(directory: &Path, name: &str) -> PathBuf {
    let mut path = directory.as_os_str().to_owned();
    if path != "/" {
        path.push("/");
    }
    path.push(name);
    path.into()
}

fn name_of(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// What a file of this length takes of the budget.
fn space_for(len: usize) -> u64 {
    (len as u64).next_multiple_of(SPACE_STEP).max(SPACE_STEP)
}

impl Names {
    fn after_power_cut(&self, random: &mut Rng) -> Self {
        let mut names = self.synced.clone();
        let (kept, in_order) = (random.usize(..=self.changes.len()), random.bool());
        for (at, change) in self.changes.iter().enumerate() {
            if if in_order { at < kept } else { random.bool() } {
                change.apply(&mut names);
            }
        }
        Self {
            live: names.clone(),
            synced: names,
            changes: Vec::new(),
        }
    }
}

impl Change {
    /// Returns what has no name any more.
    fn apply(&self, names: &mut BTreeMap<String, Entry>) -> Option<Entry> {
        match self {
            Self::Create(name, entry) => names.insert(name.clone(), *entry),
            Self::Rename(from, to) => names
                .remove(from)
                .and_then(|entry| names.insert(to.clone(), entry)),
            Self::Remove(name) => names.remove(name),
        }
    }
}

/// Cuts `bytes` off, or adds zeros. Without optimization, `Vec::resize` adds them one by one, which
/// takes a fifth of the time of a test.
fn resize(bytes: &mut Vec<u8>, len: usize) {
    bytes.truncate(len);
    bytes.extend_from_slice(&vec![0; len - bytes.len()]);
}

impl Contents {
    fn set_len(&mut self, len: usize) {
        if len != self.live.len() {
            resize(Arc::make_mut(&mut self.live), len);
            self.lengths.push(len);
            drop(self.dirty.split_off(&len.div_ceil(SECTOR)));
        }
    }

    /// The part of `len` bytes that lies in this sector.
    fn bytes_of(sector: usize, len: usize) -> Range<usize> {
        sector * SECTOR..((sector + 1) * SECTOR).min(len)
    }

    fn write(&mut self, bytes: &[u8], at: usize, random: &mut Rng) {
        let sectors = at / SECTOR..(at + bytes.len()).div_ceil(SECTOR);
        // This looks at all changed sectors, so it becomes rarer if there are many.
        if random.u8(..) < 32 && (self.dirty.len() <= 256 || random.usize(..self.dirty.len()) < 256)
        {
            self.write_back(random);
        }
        Arc::make_mut(&mut self.live)[at..at + bytes.len()].copy_from_slice(bytes);
        let changes = self.lengths.len();
        self.dirty.extend(sectors.map(|sector| (sector, changes)));
    }

    /// Brings all changed sectors to the disk. If the sync fails, some are lost, and reads return
    /// their old or their new bytes.
    fn sync(&mut self, fails: bool, random: &mut Rng) {
        let synced = Arc::make_mut(&mut self.synced);
        self.lengths.drain(..).for_each(|len| resize(synced, len));
        let reverts = fails && random.bool();
        for sector in std::mem::take(&mut self.dirty).into_keys() {
            let range = Self::bytes_of(sector, self.live.len());
            if !fails || random.bool() {
                synced[range.clone()].copy_from_slice(&self.live[range]);
            } else if reverts {
                Arc::make_mut(&mut self.live)[range.clone()].copy_from_slice(&synced[range]);
            }
        }
    }

    /// The system writes some changes to the disk without being told to.
    fn write_back(&mut self, random: &mut Rng) {
        let mut synced = std::mem::take(&mut self.synced);
        let kept = self.keep_some(&mut synced, random);
        self.synced = synced;
        self.lengths.drain(..kept);
        self.dirty
            .values_mut()
            .for_each(|changes| *changes = changes.saturating_sub(kept));
    }

    fn after_power_cut(&self, random: &mut Rng) -> Self {
        let mut synced = self.synced.clone();
        self.keep_some(&mut synced, random);
        Self {
            live: synced.clone(),
            synced,
            home: self.home,
            ..Self::default()
        }
    }

    /// Brings some changes to the disk, whose bytes are `synced`. Returns how many changes of
    /// length are among them.
    fn keep_some(&self, synced: &mut Arc<Vec<u8>>, random: &mut Rng) -> usize {
        if self.lengths.is_empty() && self.dirty.is_empty() {
            return 0;
        }
        let bytes = Arc::make_mut(synced);
        let kept = random.usize(..=self.lengths.len());
        self.lengths[..kept]
            .iter()
            .for_each(|&len| resize(bytes, len));
        if let Some(next) = self
            .lengths
            .get(kept)
            .filter(|&&next| next > bytes.len() && random.bool())
        {
            // The next change made the file longer, and some of its blocks are on the disk.
            let blocks = random.usize(bytes.len() / BLOCK..=next / BLOCK);
            resize(bytes, bytes.len().max(blocks * BLOCK));
        }
        // The share of sectors that are kept.
        let keep = [0.05, 0.5, 0.95][random.usize(..3)];
        for (&sector, &changes) in &self.dirty {
            let range = Self::bytes_of(sector, self.live.len().min(bytes.len()));
            let lost_lengths = self.lengths.get(kept..changes).unwrap_or_default();
            let is_in_lost_block = lost_lengths
                .iter()
                .any(|&len| len.next_multiple_of(BLOCK) < range.end);
            if range.start >= range.end || is_in_lost_block || random.f64() > keep {
                continue;
            }
            let torn = random.usize(range.clone());
            let part = match random.u8(..) {
                0..8 => range.start..torn,
                8..16 => torn..range.end,
                _ => range,
            };
            bytes[part.clone()].copy_from_slice(&self.live[part]);
        }
        kept
    }
}

/// A directory on a simulated disk.
#[derive(Debug)]
struct SimDirectory {
    disk: SimDisk,
    path: PathBuf,
    has_windows_rules: bool,
}

impl SimDirectory {
    fn at(&self, path: PathBuf) -> Self {
        Self {
            disk: self.disk.clone(),
            path,
            has_windows_rules: self.has_windows_rules,
        }
    }

    fn open_with(&self, name: &str, is_read_only: bool) -> Result<Arc<dyn File>> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        state.refuse_busy(&path, Access::Open)?;
        state.begin(Operation::Open, &path)?;
        let file = state.file(&path)?;
        Ok(self.opened(&mut state, file, path, is_read_only))
    }

    fn opened(
        &self,
        state: &mut State,
        file: usize,
        path: PathBuf,
        is_read_only: bool,
    ) -> Arc<dyn File> {
        state.files[file].open_count += 1;
        Arc::new(SimFile {
            disk: self.disk.clone(),
            file,
            path,
            is_read_only,
        })
    }
}

impl SimDisk {
    /// Locks the disk for one operation.
    fn enter(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if let Some(act) = state.before_operation.clone() {
            MutexGuard::unlocked(&mut state, || act());
        }
        state
    }
}

impl Native for SimDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn names(&self) -> Result<Vec<String>> {
        let mut state = self.disk.enter();
        state.begin(Operation::List, &self.path)?;
        let directory = state.directory(&self.path)?;
        Ok(state.directories[directory].live.keys().cloned().collect())
    }

    fn kind_of(&self, name: &str) -> Result<Option<Kind>> {
        let entry = self.disk.state.lock().entry(&join(&self.path, name));
        Ok(entry.map(|entry| match entry {
            Entry::File(_) => Kind::File,
            Entry::Directory(_) => Kind::Directory,
        }))
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_with(name, false)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_with(name, true)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        state.refuse_busy(&path, Access::Open)?;
        state.begin(Operation::Create, &path)?;
        let directory = state.directory(&self.path)?;
        let file = match state.directories[directory].live.get(name) {
            Some(&Entry::File(file)) => {
                state.cut(file, 0);
                file
            }
            Some(Entry::Directory(_)) => {
                return Err(failed(
                    &path,
                    ErrorKind::AlreadyExists,
                    "this is a directory",
                ));
            }
            None => {
                state.take_space(SPACE_STEP, &path)?;
                state.files.push(Contents {
                    is_named: true,
                    home: directory,
                    ..Contents::default()
                });
                let file = state.files.len() - 1;
                state.change(
                    directory,
                    Change::Create(name.to_owned(), Entry::File(file)),
                );
                file
            }
        };
        Ok(self.opened(&mut state, file, path, false))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let path = join(&self.path, from);
        let mut state = self.disk.enter();
        state.refuse_busy(&path, Access::Rename)?;
        state.refuse_busy(&join(&self.path, to), Access::Replace)?;
        state.begin(Operation::Rename, &path)?;
        let directory = state.directory(&self.path)?;
        let names = &state.directories[directory].live;
        match (names.get(from), names.get(to)) {
            (None, _) => Err(failed(&path, ErrorKind::NotFound, "there is no such file")),
            (Some(_), Some(Entry::Directory(_))) => Err(failed(
                &join(&self.path, to),
                ErrorKind::AlreadyExists,
                "this is a directory",
            )),
            _ => {
                state.change(directory, Change::Rename(from.to_owned(), to.to_owned()));
                Ok(())
            }
        }
    }

    fn remove(&self, name: &str) -> Result<()> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        state.refuse_busy(&path, Access::Remove)?;
        state.begin(Operation::Remove, &path)?;
        state.file(&path)?;
        let directory = state.directory(&self.path)?;
        state.remove(directory, name.to_owned());
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.disk.enter();
        state.begin(Operation::SyncDirectory, &self.path)?;
        let directory = state.directory(&self.path)?;
        state.sync_names(directory);
        Ok(())
    }

    fn open_directory(&self, name: &str) -> Result<Self> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        state.begin(Operation::Open, &path)?;
        state.directory(&path)?;
        Ok(self.at(path))
    }

    fn create_directory(&self, name: &str) -> Result<Self> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        let parent = state.directory(&self.path)?;
        match state.directories[parent].live.get(name) {
            Some(Entry::Directory(_)) => {}
            Some(Entry::File(_)) => {
                return Err(failed(&path, ErrorKind::AlreadyExists, "this is a file"));
            }
            None => {
                state.begin(Operation::Create, &path)?;
                state.take_space(SPACE_STEP, &path)?;
                state.directories.push(Names::default());
                let directory = Entry::Directory(state.directories.len() - 1);
                state.change(parent, Change::Create(name.to_owned(), directory));
            }
        }
        Ok(self.at(path))
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        let path = join(&self.path, name);
        let mut state = self.disk.enter();
        state.directory(&path)?;
        let parent = state.directory(&self.path)?;
        state.remove_all(parent, &path)
    }

    fn space(&self) -> Result<DiskSpace> {
        let state = self.disk.state.lock();
        Ok(DiskSpace {
            free_bytes: state.budget.saturating_sub(state.used),
            total_bytes: state.budget,
        })
    }

    fn lock(&self) -> Result<Lock> {
        let mut state = self.disk.enter();
        state.begin(Operation::Lock, &self.path)?;
        let directory = state.directory(&self.path)?;
        if !state.locked.insert(directory) {
            return Err(failed(
                &self.path,
                ErrorKind::Locked,
                &format!("in use by process {}", std::process::id()),
            ));
        }
        let disk = self.disk.clone();
        Ok(Lock::new(self.path.display(), move || {
            disk.state.lock().locked.remove(&directory);
        }))
    }

    fn is_unlocked(&self) -> bool {
        let state = self.disk.state.lock();
        let directory = state.directory(&self.path);
        directory.is_ok_and(|directory| !state.locked.contains(&directory))
    }

    fn windows(&self) -> Option<&dyn Windows> {
        self.has_windows_rules.then_some(self)
    }
}

/// An open file on a simulated disk.
#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: usize,
    path: PathBuf,
    is_read_only: bool,
}

impl SimFile {
    fn ensure_named(&self, state: &State) -> Result<()> {
        let is_deleted = (state.windows.as_ref()).is_some_and(|rules| rules.is_deleted(self.file));
        if state.files[self.file].is_named && !is_deleted {
            return Ok(());
        }
        let message = "the file was deleted while it was in use";
        Err(failed(&self.path, ErrorKind::NotFound, message))
    }

    fn refuse_read_only(&self) -> Result<()> {
        if self.is_read_only {
            Err(failed(
                &self.path,
                ErrorKind::ReadOnly,
                "the file was opened for reading",
            ))
        } else {
            Ok(())
        }
    }
}

impl File for SimFile {
    fn len(&self) -> Result<u64> {
        Ok(self.disk.enter().files[self.file].live.len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<usize> {
        let mut state = self.disk.enter();
        state.begin(Operation::Read, &self.path)?;
        let bytes = state.files[self.file]
            .live
            .get(index(at)..)
            .unwrap_or_default();
        let count = bytes.len().min(buffer.len());
        buffer[..count].copy_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn write_at(&self, mut bytes: &[u8], at: u64) -> Result<()> {
        self.refuse_read_only()?;
        let state = &mut *self.disk.enter();
        let (at, was_stopped) = (index(at), state.is_stopped);
        let mut result = state.begin(Operation::Write, &self.path);
        if result.is_err() {
            // A part of the bytes is written, but none after the computer has stopped.
            bytes = if was_stopped {
                &[]
            } else {
                &bytes[..state.random.usize(..=bytes.len())]
            };
        }
        if bytes.is_empty() {
            return result;
        }
        result = result.and(state.extend(self.file, at + bytes.len(), &self.path));
        let file = &mut state.files[self.file];
        let fits = file.live.len().saturating_sub(at).min(bytes.len());
        if fits > 0 {
            file.write(&bytes[..fits], at, &mut state.random);
        }
        result
    }

    fn reserve(&self, len: u64) -> Result<()> {
        self.refuse_read_only()?;
        let mut state = self.disk.enter();
        state.begin(Operation::Reserve, &self.path)?;
        let old_len = state.files[self.file].live.len();
        let result = state.extend(self.file, index(len), &self.path);
        if result.is_err() {
            state.cut(self.file, old_len);
        }
        result
    }

    fn truncate(&self, len: u64) -> Result<()> {
        self.refuse_read_only()?;
        let mut state = self.disk.enter();
        state.begin(Operation::Truncate, &self.path)?;
        state.cut(self.file, index(len));
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let (result, on_sync) = {
            let state = &mut *self.disk.enter();
            let result = state.begin(Operation::Sync, &self.path);
            let file = &mut state.files[self.file];
            if !state.is_stopped {
                file.sync(result.is_err(), &mut state.random);
            }
            (result.and(self.ensure_named(state)), state.on_sync.clone())
        };
        if let Some(act) = on_sync {
            act();
        }
        result
    }

    fn ensure_linked(&self) -> Result<()> {
        self.ensure_named(&self.disk.state.lock())
    }
}

impl Drop for SimFile {
    fn drop(&mut self) {
        let mut state = self.disk.state.lock();
        state.files[self.file].open_count -= 1;
        state.free_unused(self.file);
        if state.files[self.file].open_count == 0
            && let Some((directory, name)) = state
                .windows
                .as_mut()
                .and_then(|windows| windows.close(self.file))
        {
            state.change(directory, Change::Remove(name));
        }
    }
}
