//! Files and directories, behind two traits, so that tests can replace the disk.
//!
//! [`RealDirectory`] is a directory of the operating system, and [`MemoryDirectory`] is one in memory.
//! `SimDisk` (feature `sim`) is a disk in memory whose power can be cut.
#![allow(
    unsafe_code,
    reason = "mapped memory and calls of Windows; each contract is stated where it is relied on"
)]

mod memory;
mod portable;
mod real;
#[cfg(feature = "sim")]
pub(crate) mod sim;
mod window;

pub use memory::MemoryDirectory;
pub(crate) use real::open_files_limit;
pub use real::{RealDirectory, WriteMode};
#[cfg(feature = "sim")]
pub use sim::{Fault, Operation, SimDisk};
pub(crate) use window::{LARGE_PAGE, Reservation, SMALL_PAGE, Window};

use crate::{Error, Result};
use memmap2::MmapMut;
use parking_lot::Mutex;
use std::fmt;

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The length of the longest file, in bytes. Positions have 32 bits.
///
#[doc = example!()]
/// assert!(u32::try_from(FILE_LEN_MAX).is_ok());
#[doc = example!(end)]
pub const FILE_LEN_MAX: u64 = 2 << 30;

/// The size of a file system and its free part, from [`Directory::space`].
///
#[doc = example!(disk)]
/// disk.set_budget(1 << 20);
/// assert_eq!(disk.root().space()?.map(|space| space.total_bytes), Some(1 << 20));
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// The bytes that a process without special rights can still use.
    pub free_bytes: u64,
    /// The bytes of the whole file system.
    pub total_bytes: u64,
}

/// A directory of files and other directories.
///
/// Names are given without a path. Every error names the file or directory. Beside the errors that
/// a method lists, it can fail with `Io`, with `TooManyFiles` if it has to open a file, with
/// `ReadOnly` if access is not permitted, and on Windows with `Locked` if another program holds a
/// file for seconds.
///
/// A value stands for a path relative to the directory that was opened first. Drop it when its
/// directory is renamed or removed: it would refer to whatever gets the old name later.
///
#[doc = example!()]
/// let directory = SimDisk::new(1).root();
/// // Replaces a file so that a power cut leaves the old or the new content.
/// let file = directory.create("settings-new")?;
/// file.write_at(b"fast", 0)?;
/// file.sync()?;
/// directory.rename("settings-new", "settings")?;
/// directory.sync()?;
/// assert_eq!(directory.names()?, ["settings"]);
#[doc = example!(end)]
pub trait Directory: fmt::Debug + Send + Sync {
    /// The path of the directory, for messages.
    fn path(&self) -> &Path;

    /// The names of all files and directories in this one, in any order.
    ///
    /// The lock file is left out. A file that is renamed meanwhile is listed under its old name,
    /// its new name, or both.
    ///
    /// # Errors
    /// `NotFound` if this directory was removed.
    fn names(&self) -> Result<Vec<String>>;

    /// Opens a file for reading and writing.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    fn open(&self, name: &str) -> Result<Arc<dyn File>>;

    /// Opens a file for reading.
    ///
    /// The file may belong to another user, or be on a read-only file system.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>>;

    /// Creates an empty file, and opens it for reading and writing.
    ///
    /// A file that has this name is emptied.
    ///
    /// # Errors
    /// `NoSpace` if the disk is full, `NotFound` if this directory was removed.
    fn create(&self, name: &str) -> Result<Arc<dyn File>>;

    /// Renames a file or a directory. An existing file `to` is replaced.
    ///
    /// Both files may be open. A directory must contain no open file and no lock, because Windows
    /// refuses to rename it then.
    ///
    /// # Errors
    /// `NotFound` if `from` does not exist, `AlreadyExists` if both are directories and `to` is not
    /// empty.
    fn rename(&self, from: &str, to: &str) -> Result<()>;

    /// Removes a file. Open handles can still read it.
    ///
    /// # Errors
    /// `NotFound` if there is no such file.
    fn remove(&self, name: &str) -> Result<()>;

    /// Removes hidden files that a crash or another program has kept from being removed.
    ///
    /// On Windows, a file that is replaced or removed first gets a hidden name. This method knows
    /// those that this handle has left, or has come across in [`names`](Directory::names). It costs
    /// nothing if there are none. No other thread or process may rename files here meanwhile.
    ///
    /// # Errors
    /// `Locked` if another program holds such a file. Otherwise as for [`sync`](Directory::sync).
    fn remove_leftovers(&self) -> Result<()> {
        Ok(())
    }

    /// Makes created, renamed and removed names survive a power cut.
    ///
    /// # Errors
    /// `Io` if the disk fails. Then a power cut may undo the changes.
    fn sync(&self) -> Result<()>;

    /// Opens a directory in this one.
    ///
    /// # Errors
    /// `NotFound` if there is no such directory.
    fn open_directory(&self, name: &str) -> Result<Arc<dyn Directory>>;

    /// Creates a directory in this one, or opens it if it exists.
    ///
    /// # Errors
    /// `NoSpace` if the disk is full. It also fails if a file has this name.
    fn create_directory(&self, name: &str) -> Result<Arc<dyn Directory>>;

    /// Removes a directory with everything in it.
    ///
    /// Its files may be open, but it must contain no lock.
    ///
    /// # Errors
    /// `NotFound` if there is no such directory. After other errors, a part of the content may be
    /// removed.
    fn remove_directory(&self, name: &str) -> Result<()>;

    /// The size and the free space of this directory's file system.
    ///
    /// `None` if that cannot be known. A cluster then notices a full disk only when a write fails.
    ///
    /// # Errors
    /// `Io` if the disk fails.
    fn space(&self) -> Result<Option<DiskSpace>> {
        Ok(None)
    }

    /// Makes the caller the only writer of this directory and everything in it.
    ///
    /// The lock is advisory: no other method checks it, and readers need none.
    ///
    /// # Errors
    /// `Locked` if a process, also this one, has locked the directory already. The message names
    /// the process if it is known.
    fn lock(&self) -> Result<Lock>;

    /// Whether it is known that nobody has the [lock](Self::lock). This must not take it.
    ///
    /// A reader that finds no writer makes the last records durable itself, and so can return them.
    fn is_unlocked(&self) -> bool {
        false
    }
}

/// An open file.
///
/// Written bytes survive the end of the process. After [`sync`](File::sync) they also survive a
/// power cut. Every error names the file.
///
#[doc = example!()]
/// let file = SimDisk::new(1).root().create("greeting")?;
/// file.write_at(b"hello", 0)?;
/// file.sync()?;
/// let mut buffer = [0; 8];
/// let len = file.read_at(&mut buffer, 1)?;
/// assert_eq!(&buffer[..len], b"ello");
#[doc = example!(end)]
#[expect(
    clippy::len_without_is_empty,
    reason = "it can fail, and an empty file is nothing special"
)]
pub trait File: fmt::Debug + Send + Sync {
    /// The length in bytes.
    ///
    /// # Errors
    /// `Io` if the system cannot tell the length.
    fn len(&self) -> Result<u64>;

    /// Reads from the position `at` until the buffer is full or the file ends.
    ///
    /// Returns the number of bytes that were read.
    ///
    /// # Errors
    /// `Io` if the disk fails.
    fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<usize>;

    /// Writes all bytes at the position `at`. The file grows if necessary.
    ///
    /// # Errors
    /// `NoSpace` if the disk is full, `ReadOnly` if the file was opened for reading, `Io` if the
    /// disk fails. After an error, a part of the bytes may be written.
    fn write_at(&self, bytes: &[u8], at: u64) -> Result<()>;

    /// Extends the file with zeros to `len` bytes, unless it is longer already.
    ///
    /// Their space on the disk is taken and their pages are in memory, so the next writes there are
    /// fast, and a full disk does not stop them. Larger steps make writes faster, but slow down a
    /// [`sync`](File::sync) that follows only a few writes. After an error, the file has its old
    /// length.
    ///
    /// One thread at a time calls this or [`truncate`](File::truncate). Others may write below the
    /// old length meanwhile.
    ///
    /// # Errors
    /// As for [`write_at`](File::write_at).
    fn reserve(&self, len: u64) -> Result<()>;

    /// Cuts the file to `len` bytes, unless it is shorter already.
    ///
    /// # Errors
    /// `ReadOnly` if the file was opened for reading, `Io` if the disk fails.
    fn truncate(&self, len: u64) -> Result<()>;

    /// The system's file, if reserved bytes may be written through mapped memory.
    ///
    /// Such writes have to stop before the file is cut.
    fn mappable(&self) -> Option<&std::fs::File> {
        None
    }

    /// Brings all written bytes and the length of the file to the disk.
    ///
    /// After an error, the content of the disk is unknown, and the next `sync` can succeed although
    /// bytes are lost.
    ///
    /// # Errors
    /// `Io` or `NoSpace` if the disk fails or is full, `NotFound` if the file was deleted.
    fn sync(&self) -> Result<()>;

    /// Starts to write changed bytes to the disk, without waiting for them.
    ///
    /// This is only a hint. It lets the disk work on several files before the first of them is
    /// synced. A failure is left for the next [`sync`](File::sync) to report.
    fn start_sync(&self) {}

    /// Fails if the file can no longer be found where it was opened.
    ///
    /// [`sync`](File::sync) makes the same check.
    ///
    /// # Errors
    /// `NotFound` if the file was deleted, or if its directory was moved.
    fn ensure_linked(&self) -> Result<()> {
        Ok(())
    }
}

/// The right to write to a directory, from [`Directory::lock`].
///
/// Clones are the same lock. The directory is free when the last one is dropped or
/// [`release`](Lock::release) is called.
///
/// Only the process that took the lock holds it. A program that forks has to fork first and open
/// its logs afterwards. In a forked child, [`check`](Lock::check) fails, and dropping the lock does
/// not release that of the parent.
///
#[doc = example!()]
/// let directory = SimDisk::new(1).root();
/// let lock = directory.lock()?;
/// assert_eq!(directory.lock().unwrap_err().kind(), ErrorKind::Locked);
/// drop(lock);
/// assert!(directory.lock().is_ok());
#[doc = example!(end)]
#[derive(Clone)]
pub struct Lock {
    inner: Arc<LockInner>,
}

/// All locks of this process. A forked child finds the locks of its parent here, also those that
/// belong to threads which the child does not have.
static LOCKS: Mutex<Vec<Weak<LockInner>>> = Mutex::new(Vec::new());

struct LockInner {
    /// The process that has taken the lock.
    locked_by: u32,
    /// A page whose first byte is 1, and 0 in a forked child. `None`: the system cannot wipe a page
    /// at a fork, so each check compares the process id.
    page: Option<MmapMut>,
    is_released: AtomicBool,
    place: String,
    /// Releases the lock. In a forked child it is dropped without a call.
    release: Mutex<Option<Box<dyn FnOnce() + Send>>>,
}

impl Lock {
    /// A lock of the directory `place` for the calling process.
    ///
    /// Implementations of [`Directory`] call this.
    ///
    /// `release` is called once to release the lock. In a forked child it is dropped without a
    /// call.
    ///
    #[doc = example!()]
    /// let (sender, released) = std::sync::mpsc::channel();
    /// let lock = Lock::new("my disk", move || sender.send(()).unwrap());
    /// drop(lock);
    /// assert!(released.try_recv().is_ok());
    #[doc = example!(end)]
    pub fn new(place: impl fmt::Display, release: impl FnOnce() + Send + 'static) -> Self {
        let release: Box<dyn FnOnce() + Send> = Box::new(release);
        let (place, release) = (place.to_string(), Mutex::new(Some(release)));
        let (locked_by, page, is_released) =
            (std::process::id(), wiped_page(), AtomicBool::new(false));
        let lock = Self {
            inner: Arc::new(LockInner {
                locked_by,
                page,
                is_released,
                place,
                release,
            }),
        };
        // In a forked child, the mutex may be held for ever by a thread that only the parent has.
        if let Some(mut locks) = LOCKS.try_lock_for(Duration::from_secs(1)) {
            locks.retain(|lock| lock.strong_count() > 0);
            locks.push(Arc::downgrade(&lock.inner));
        }
        lock
    }

    /// Closes the lock files that a forked child has inherited. Once the parent has ended, its
    /// directories can then be locked again.
    #[cfg(unix)]
    pub(crate) fn forget_inherited() {
        // A thread of the parent may have held it at the moment of the fork.
        let locks = LOCKS.try_lock().map_or(Vec::new(), |locks| {
            locks.iter().filter_map(Weak::upgrade).collect()
        });
        for lock in locks.iter().filter(|lock| lock.is_inherited()) {
            drop(
                lock.release
                    .try_lock()
                    .and_then(|mut release| release.take()),
            );
        }
    }

    /// Checks that this process still holds the lock.
    ///
    /// On Linux, this needs no system call.
    ///
    #[doc = example!()]
    /// let lock = SimDisk::new(1).root().lock()?;
    /// lock.check()?;
    /// lock.release();
    /// assert_eq!(lock.check().unwrap_err().kind(), ErrorKind::Closed);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Closed` after [`release`](Lock::release), and in a child that was forked after the lock was
    /// taken.
    #[inline]
    pub fn check(&self) -> Result<()> {
        if self.inner.is_held() {
            Ok(())
        } else {
            Err(self.inner.error())
        }
    }

    /// Releases the lock, even if clones still exist.
    ///
    /// In a forked child, this does nothing.
    ///
    #[doc = example!()]
    /// let directory = SimDisk::new(1).root();
    /// let lock = directory.lock()?;
    /// lock.release();
    /// assert!(directory.lock().is_ok());
    #[doc = example!(end)]
    pub fn release(&self) {
        self.inner.release();
    }
}

impl LockInner {
    /// Whether this process was forked from the one that holds the lock.
    #[inline]
    fn is_inherited(&self) -> bool {
        self.page
            .as_ref()
            .map_or_else(|| self.locked_by != std::process::id(), |page| page[0] == 0)
    }

    #[inline]
    fn is_held(&self) -> bool {
        !self.is_inherited() && !self.is_released.load(Ordering::Acquire)
    }

    fn release(&self) {
        if self.is_held() {
            self.is_released.store(true, Ordering::Release);
            if let Some(release) = self.release.lock().take() {
                release();
            }
        }
    }

    #[cold]
    fn error(&self) -> Error {
        let Self {
            locked_by, place, ..
        } = self;
        if *locked_by == std::process::id() {
            return error!(Closed, "{place} was closed");
        }
        error!(
            Closed,
            "{place} was opened by process {locked_by}, before a fork: open it again in this process"
        )
    }
}

impl Drop for LockInner {
    fn drop(&mut self) {
        self.release();
    }
}

debug!(Lock, |lock| place: lock.inner.place, is_held: lock.inner.is_held());

/// A page that begins with 1, and that the system fills with zeros in a forked child. `None`: it
/// cannot do that.
#[cfg(target_os = "linux")]
fn wiped_page() -> Option<MmapMut> {
    use rustix::mm::{Advice, madvise};
    let mut page = MmapMut::map_anon(1).ok()?;
    page[0] = 1;
    // SAFETY: the range is the whole map. This process keeps its bytes.
    unsafe {
        madvise(
            page.as_mut_ptr().cast(),
            page.len(),
            Advice::LinuxWipeOnFork,
        )
    }
    .ok()?;
    Some(page)
}

#[cfg(not(target_os = "linux"))]
fn wiped_page() -> Option<MmapMut> {
    None
}
