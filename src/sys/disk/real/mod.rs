//! The disk of the operating system. What differs between systems is in `unix.rs` and `windows.rs`.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

pub(crate) use system::open_files_limit;
#[cfg(unix)]
use unix as system;
#[cfg(windows)]
use windows as system;

use crate::sys::disk::portable::{Native, Portable};
use crate::sys::disk::{Directory, DiskSpace, File, LARGE_PAGE, Lock};
use crate::{Error, ErrorKind, Result};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use system::SystemDirectory;

/// How records are written to files.
///
#[doc = example!(path)]
/// let log = Partition::options().write_mode(WriteMode::SystemCalls).open(&path)?;
/// assert_eq!(log.append([Record::new("42")]).wait()?.offset(), 0);
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteMode {
    /// [`Mapped`](Self::Mapped) where that is safe, and otherwise
    /// [`SystemCalls`](Self::SystemCalls).
    ///
    /// It is safe with ext4, XFS and tmpfs on 64-bit Linux.
    #[default]
    Automatic,
    /// Records are copied into mapped pages. This is several times faster for small appends.
    ///
    /// The system ends the process if such a page has no space on the disk, or if another program
    /// cuts the file.
    ///
    /// Windows cannot cut a mapped file, so there this is the same as
    /// [`SystemCalls`](Self::SystemCalls).
    Mapped,
    /// Records are written by system calls.
    SystemCalls,
}

/// A directory of the operating system.
///
/// It is opened once. Everything in it is found through this handle, so it may be moved while it is
/// in use, and no record goes to another directory that gets its old name. The directories in it
/// have to stay where they are: if one is moved, its open files cannot be synced. On Windows,
/// everything is found by its path, and the system does not let a directory move while a writer
/// uses it.
///
/// If root runs the program, new files belong to the owner of the directory, who has to open them
/// later.
///
/// ```
/// use annals::disk::{Directory, RealDirectory};
///
/// let path = std::env::temp_dir().join(format!("annals-doc-{}", std::process::id()));
/// let directory = RealDirectory::create(&path)?;
/// directory.create("a")?.write_at(b"hello", 0)?;
/// assert_eq!(std::fs::read(path.join("a"))?, b"hello");
/// # std::fs::remove_dir_all(path)?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct RealDirectory(Portable<SystemDirectory>);

impl RealDirectory {
    /// Opens a directory that exists.
    ///
    #[doc = example!(path)]
    /// assert_eq!(RealDirectory::open(&path).unwrap_err().kind(), ErrorKind::NotFound);
    /// std::fs::create_dir(&path)?;
    /// assert_eq!(RealDirectory::open(&path)?.path(), path);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such directory, `ReadOnly` if this user may not read it.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        Ok(Self(Portable::new(SystemDirectory::open_top(
            path.as_ref(),
        )?)))
    }

    /// Opens a directory, and creates it and its parents if they are missing.
    ///
    /// A new directory survives a power cut.
    ///
    #[doc = example!(path)]
    /// RealDirectory::create(path.join("logs/orders"))?;
    /// assert!(path.join("logs/orders").is_dir());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `ReadOnly` if this user may not write there, `NoSpace` if the disk is full, `NotFound` if a
    /// part of the path is a file, `Io` if the disk fails.
    pub fn create(path: impl AsRef<Path>) -> Result<Self> {
        let path = path.as_ref();
        match (Self::open(path), path.parent(), path.file_name()) {
            (Err(error), Some(parent), Some(name)) if error.kind() == ErrorKind::NotFound => {
                let parent = Self::create(if parent.as_os_str().is_empty() {
                    Path::new(".")
                } else {
                    parent
                })?;
                let native = &parent.0.native;
                native.create_ancestor(name.as_ref())?;
                // If it stayed, the next call would assume that it survives a power cut.
                parent
                    .sync()
                    .inspect_err(|_| native.remove_if_empty(name.as_ref()))?;
                Self::open(path)
            }
            (Ok(directory), ..)
                if std::fs::read_dir(path).is_ok_and(|mut names| names.next().is_none()) =>
            {
                // The program that has just created it may not have synced its name. This user may
                // lack the right to do that, so there is only one attempt.
                let _ =
                    SystemDirectory::open_top(&path.join("..")).and_then(|parent| parent.sync());
                Ok(directory)
            }
            (result, ..) => result,
        }
    }

    /// Chooses how files in this directory are written.
    ///
    #[doc = example!(path)]
    /// // `open_in` uses the mode of the directory.
    /// let directory = RealDirectory::create(&path)?.write_mode(WriteMode::SystemCalls);
    /// let broker = Broker::options().open_in(std::sync::Arc::new(directory))?;
    #[doc = example!(end)]
    #[must_use]
    pub fn write_mode(mut self, write_mode: WriteMode) -> Self {
        self.0.native.write_mode = write_mode;
        self
    }
}

impl Directory for RealDirectory {
    fn path(&self) -> &Path {
        self.0.path()
    }

    fn names(&self) -> Result<Vec<String>> {
        self.0.names()
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.0.open(name)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.0.open_read_only(name)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        self.0.create(name)
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.0.rename(from, to)
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.0.remove(name)
    }

    fn remove_leftovers(&self) -> Result<()> {
        self.0.remove_leftovers()
    }

    fn sync(&self) -> Result<()> {
        self.0.sync()
    }

    fn open_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        self.0.open_directory(name)
    }

    fn create_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        self.0.create_directory(name)
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        self.0.remove_directory(name)
    }

    fn space(&self) -> Result<Option<DiskSpace>> {
        self.0.space()
    }

    fn lock(&self) -> Result<Lock> {
        self.0.lock()
    }

    /// Trying the lock would keep a writer out for a moment, so this reads the list of all locks
    /// that Linux has. A writer in another container is missing there.
    #[cfg(target_os = "linux")]
    fn is_unlocked(&self) -> bool {
        let Ok(status) = rustix::fs::stat(self.path()) else {
            return false;
        };
        // A lock names its file as `major:minor:inode`. Some file systems report other devices.
        let inode = format!(":{} ", status.st_ino);
        fs::read_to_string("/proc/locks").is_ok_and(|locks| !locks.contains(&inode))
    }
}

/// Whether this error of a lookup means that the process finds no file of that name. If it lacks a
/// right, the next operation says so.
fn hides_name(error: &io::Error) -> bool {
    use io::ErrorKind::{InvalidFilename, NotADirectory, NotFound, PermissionDenied};
    matches!(
        error.kind(),
        NotFound | NotADirectory | InvalidFilename | PermissionDenied
    )
}

/// The names in a directory, on a system that takes many calls to `list` them.
///
/// A file that is renamed between two of these calls can be missing under both names, and a reader
/// would see a log end too early. A second listing has the new name.
#[cfg(not(target_os = "linux"))]
fn list_twice<E>(list: impl Fn() -> Result<Vec<String>, E>) -> Result<Vec<String>, E> {
    let mut names = list()?;
    names.append(&mut list()?);
    names.sort_unstable();
    names.dedup();
    Ok(names)
}

/// The text of the lock file, which tells other processes who holds the lock. It always has the
/// same length, because cutting a file is slow.
fn lock_holder() -> String {
    format!("{:<10}\n", std::process::id())
}

fn deleted_in_use() -> io::Error {
    io::Error::new(
        io::ErrorKind::NotFound,
        "the file was deleted while it was in use",
    )
}

#[derive(Debug)]
struct RealFile {
    file: fs::File,
    path: PathBuf,
    place: system::Place,
    /// The length up to which the process may write. The system ends a process that tries to write
    /// more. `None`: the file was opened for reading.
    len_max: Option<u64>,
}

impl RealFile {
    #[cold]
    fn failed(&self, error: io::Error) -> Error {
        // The file may have another name meanwhile.
        let path = system::present_path(&self.file);
        system::failed(path.as_ref().unwrap_or(&self.path), error)
    }

    /// The error of a read or a write.
    #[cold]
    fn failed_at(&self, position: u64, error: io::Error) -> Error {
        let error = self.failed(error);
        error.restate(error.kind(), format!("{error}, at position {position}"))
    }

    /// Fails if the process may not write up to `len`.
    fn check_len(&self, len: u64) -> Result<()> {
        match self.len_max {
            None => Err(self.failed(io::Error::new(
                io::ErrorKind::ReadOnlyFilesystem,
                "the file was opened for reading",
            ))),
            Some(max) if len > max => {
                let message = format!(
                    "this process may not write files of more than {max} bytes (ulimit -f)"
                );
                Err(self.failed(io::Error::new(io::ErrorKind::FileTooLarge, message)))
            }
            Some(_) => Ok(()),
        }
    }

    /// Writes zeros. The larger a write is, the larger are the pages that the system takes for it.
    ///
    /// With `fallocate` before, this would take a quarter less time. But that call reads the file
    /// system's map of free blocks, and so it waits for the disk while a sync runs.
    fn write_zeros(&self, from: u64, to: u64) -> io::Result<()> {
        static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; LARGE_PAGE as usize]);
        let write = |at: u64| {
            system::write_all_at(
                &self.file,
                &ZEROS[..ZEROS.len().min((to - at) as usize)],
                at,
            )
        };
        (from..to).step_by(ZEROS.len()).try_for_each(write)
    }
}

impl File for RealFile {
    fn len(&self) -> Result<u64> {
        Ok(self
            .file
            .metadata()
            .map_err(|error| self.failed(error))?
            .len())
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<usize> {
        let mut done = 0;
        while done < buffer.len() {
            match system::read_at(&self.file, &mut buffer[done..], at + done as u64) {
                Ok(0) => break,
                Ok(count) => done += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(self.failed_at(at, error)),
            }
        }
        Ok(done)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> Result<()> {
        self.check_len(at.saturating_add(bytes.len() as u64))?;
        system::write_all_at(&self.file, bytes, at).map_err(|error| self.failed_at(at, error))
    }

    fn reserve(&self, len: u64) -> Result<()> {
        let old_len = self.len()?;
        if len <= old_len {
            return Ok(());
        }
        self.check_len(len)?;
        self.write_zeros(old_len, len).or_else(|error| {
            self.file
                .set_len(old_len)
                .map_err(|error| self.failed(error))?;
            Err(self.failed(error))
        })
    }

    fn mappable(&self) -> Option<&fs::File> {
        self.place.can_be_mapped(&self.file).then_some(&self.file)
    }

    fn truncate(&self, len: u64) -> Result<()> {
        self.check_len(0)?;
        if len < self.len()? {
            self.file.set_len(len).map_err(|error| self.failed(error))?;
        }
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.file.sync_data().map_err(|error| self.failed(error))?;
        self.ensure_linked()
    }

    #[cfg(target_os = "linux")]
    fn start_sync(&self) {
        system::start_sync(&self.file);
    }

    fn ensure_linked(&self) -> Result<()> {
        let linked = self.place.ensure_linked(&self.file);
        linked.map_err(|error| self.failed(error))
    }
}
