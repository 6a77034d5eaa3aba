//! Files and directories on Linux, macOS and other POSIX systems.

use super::{RealFile, WriteMode};
use crate::sys::disk::portable::{Kind, LOCK_NAME, Native};
use crate::sys::disk::{DiskSpace, File, Lock};
use crate::{Error, ErrorKind, Result};
use rustix::fs::{AtFlags, Dir, FileType, FlockOperation, Mode, OFlags, Stat, flock};
use rustix::io::{Errno, retry_on_intr as retry};
use rustix::process::{Resource, geteuid, getrlimit};
use std::fs;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(super) struct SystemDirectory {
    /// The directory that was opened first. All others are found from here, because a process may
    /// have few files open.
    top: Arc<OwnedFd>,
    /// The path of this directory, relative to `top`.
    relative: PathBuf,
    /// For messages.
    path: PathBuf,
    pub(super) write_mode: WriteMode,
}

impl SystemDirectory {
    pub(super) fn open_top(path: &Path) -> Result<Self> {
        let top = open_directory(rustix::fs::CWD, path).map_err(|error| failed(path, error))?;
        Ok(Self {
            top: Arc::new(top),
            relative: PathBuf::from("."),
            path: path.to_owned(),
            write_mode: WriteMode::default(),
        })
    }

    /// Creates a directory on the way to a data directory, unless it is there.
    pub(super) fn create_ancestor(&self, name: &Path) -> Result<()> {
        self.make_directory(name, false)
    }

    pub(super) fn remove_if_empty(&self, name: &Path) {
        let _ = rustix::fs::unlinkat(&self.top, self.relative.join(name), AtFlags::REMOVEDIR);
    }

    /// Adds the name of a file to the error of an operation.
    fn named<T, E: Into<io::Error>>(&self, name: &str, result: Result<T, E>) -> Result<T> {
        result.map_err(|error| failed(&self.path.join(name), error))
    }

    fn open_file(&self, name: &str, flags: OFlags) -> io::Result<fs::File> {
        // The owner of the directory could use a link to make root open another file, or a FIFO to
        // block it.
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        // The umask takes away what the user does not want to permit.
        let mode = Mode::from_raw_mode(0o666);
        let open =
            |flags| retry(|| rustix::fs::openat(&self.top, self.relative.join(name), flags, mode));
        // A file server may hold a lease on the file. A blocking open waits until the lease is
        // released.
        let file = open(flags).or_else(|error| {
            if error == Errno::AGAIN {
                open(flags - OFlags::NONBLOCK)
            } else {
                Err(error)
            }
        });
        Ok(file?.into())
    }

    fn opened(
        &self,
        name: &str,
        file: io::Result<fs::File>,
        is_writable: bool,
    ) -> Result<Arc<dyn File>> {
        let file = self.named(name, file)?;
        let len_max = is_writable.then(|| getrlimit(Resource::Fsize).current.unwrap_or(u64::MAX));
        let is_inner = self.relative != Path::new(".");
        let directory_inode = self.named(
            name,
            (is_writable && is_inner).then(|| self.inode()).transpose(),
        )?;
        Ok(Arc::new(RealFile {
            file,
            path: self.path.join(name),
            place: Place {
                directory: self.clone(),
                directory_inode,
            },
            len_max,
        }))
    }

    /// The inode number of the directory that has this path now. On some file systems it stays the
    /// same only while a file in it is open.
    fn inode(&self) -> rustix::io::Result<u64> {
        retry(|| rustix::fs::statat(&self.top, &self.relative, AtFlags::empty()))
            .map(|facts| facts.st_ino)
    }

    /// Creates a directory in this one, unless it is there.
    fn make_directory(&self, name: &Path, is_in_data: bool) -> Result<()> {
        let relative = self.relative.join(name);
        let give = || {
            self.give_to_owner(
                name,
                open_directory(&self.top, &relative)?.as_fd(),
                is_in_data,
            )
        };
        let created = match rustix::fs::mkdirat(&self.top, &relative, Mode::from_raw_mode(0o777)) {
            Err(Errno::EXIST) => Ok(()),
            Err(error) => Err(error.into()),
            // After a failure it is removed. The next call would find it, and root would stay its
            // owner.
            Ok(()) => give().inspect_err(|_| self.remove_if_empty(name)),
        };
        created.map_err(|error| failed(&self.path.join(name), error))
    }

    /// Gives `name` to the owner of this directory if root has created it. `is_in_data` is false
    /// for the data directory and its parents.
    fn give_to_owner(
        &self,
        name: &Path,
        created: BorrowedFd<'_>,
        is_in_data: bool,
    ) -> io::Result<()> {
        let present = rustix::fs::fstat(created)?;
        if present.st_uid != 0 || !geteuid().is_root() {
            return Ok(());
        }
        let owner = self.facts_beside(name, created, ".")?;
        if is_in_data && owner.st_uid == 0 && owner.st_gid != 0 && owner.st_mode & 0o020 != 0 {
            // The service writes here as a member of the group, so the group gets the rights of
            // root.
            rustix::fs::fchmod(
                created,
                Mode::from_raw_mode(present.st_mode | (present.st_mode & 0o700) >> 3),
            )?;
        }
        give_to(&owner, created)
    }

    /// The owner and the mode of `other`, which `file` is about to get. That file was opened as
    /// `name`.
    ///
    /// The owner of the directory could replace a part of the path by a link, and so become the
    /// owner of a file elsewhere. So root makes sure that both names are in one directory.
    fn facts_beside(&self, name: &Path, file: BorrowedFd<'_>, other: &str) -> io::Result<Stat> {
        let facts = rustix::fs::statat(
            &self.top,
            self.relative.join(other),
            AtFlags::SYMLINK_NOFOLLOW,
        )?;
        if !geteuid().is_root() || (facts.st_uid, facts.st_gid) == (0, 0) {
            return Ok(facts);
        }
        let directory = open_directory(&self.top, &self.relative)?;
        let (opened, named) = (
            rustix::fs::fstat(file)?,
            rustix::fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW)?,
        );
        if (opened.st_dev, opened.st_ino) != (named.st_dev, named.st_ino) {
            return Err(io::Error::other("another process has replaced it just now"));
        }
        Ok(rustix::fs::statat(
            &directory,
            other,
            AtFlags::SYMLINK_NOFOLLOW,
        )?)
    }

    /// The error that says who has locked this directory.
    fn locked(&self) -> Error {
        let holder = self
            .open_file(LOCK_NAME, OFlags::RDONLY)
            .and_then(io::read_to_string)
            .unwrap_or_default();
        let holder = match holder
            .trim()
            .parse::<i32>()
            .ok()
            .and_then(rustix::process::Pid::from_raw)
        {
            None => "another process".to_owned(),
            Some(pid) if rustix::process::test_kill_process(pid) == Err(Errno::SRCH) => {
                format!(
                    "a child of process {pid}, which has ended, or by process {pid} of another container"
                )
            }
            Some(pid) => format!("process {pid}"),
        };
        error!(Locked, "{} is in use by {holder}", self.path.display())
    }
}

fn open_directory(parent: impl AsFd, path: &Path) -> rustix::io::Result<OwnedFd> {
    retry(|| {
        rustix::fs::openat(
            &parent,
            path,
            OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )
    })
}

/// If this process runs as root, gives a file to the user and the group that own another one.
fn give_to(owner: &Stat, file: impl AsFd) -> io::Result<()> {
    let present = rustix::fs::fstat(&file)?;
    if !geteuid().is_root() || (present.st_uid, present.st_gid) == (owner.st_uid, owner.st_gid) {
        return Ok(());
    }
    let (user, group) = (
        rustix::fs::Uid::from_raw(owner.st_uid),
        rustix::fs::Gid::from_raw(owner.st_gid),
    );
    Ok(rustix::fs::fchown(file, Some(user), Some(group))?)
}

/// The error of an operation on a file or a directory.
#[cold]
pub(super) fn failed(path: &Path, error: impl Into<io::Error>) -> Error {
    let error = error.into();
    let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
    let mut error = Error::from(error);
    // Access was denied by the innermost part of the path that this process can see.
    if is_denied
        && let Some((place, metadata)) = path
            .ancestors()
            .find_map(|place| Some((place, fs::metadata(place).ok()?)))
    {
        let (owner, mode, own) = (
            user(metadata.uid()),
            metadata.mode() & 0o7777,
            user(geteuid().as_raw()),
        );
        let place = place.display();
        let message = format!(
            "{error}. {place} belongs to {owner} and has mode {mode:o}. This process runs as {own}"
        );
        error = error.restate(error.kind(), message);
    }
    error.at(path.display())
}

/// The name of a user, if it is known.
fn user(id: u32) -> String {
    let users = fs::read_to_string("/etc/passwd").unwrap_or_default();
    // Each line begins with `name:password:id`.
    let has_id = |line: &&str| {
        line.split(':')
            .nth(2)
            .is_some_and(|field| field.parse() == Ok(id))
    };
    let name = users
        .lines()
        .find(has_id)
        .and_then(|line| line.split(':').next());
    name.map_or_else(
        || format!("user {id}"),
        |name| format!("{name} (user {id})"),
    )
}

/// The names in a directory. A file that is renamed between two system calls can be missed, so one
/// call reads up to 20,000 names.
#[cfg(target_os = "linux")]
fn list(directory: OwnedFd) -> rustix::io::Result<Vec<String>> {
    let (mut buffer, mut names) = (Vec::with_capacity(1 << 20), Vec::new());
    let mut entries = rustix::fs::RawDir::new(directory, buffer.spare_capacity_mut());
    while let Some(name) = retry(|| {
        entries
            .next()
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .transpose()
    })? {
        names.push(name);
    }
    Ok(names)
}

#[cfg(not(target_os = "linux"))]
fn list(directory: OwnedFd) -> rustix::io::Result<Vec<String>> {
    super::list_twice(|| {
        Dir::read_from(&directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    })
}

impl Native for SystemDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn names(&self) -> Result<Vec<String>> {
        let mut names = open_directory(&self.top, &self.relative)
            .and_then(list)
            .map_err(|error| failed(&self.path, error))?;
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    fn kind_of(&self, name: &str) -> Result<Option<Kind>> {
        let relative = self.relative.join(name);
        match retry(|| rustix::fs::statat(&self.top, &relative, AtFlags::SYMLINK_NOFOLLOW)) {
            Ok(facts) => Ok(Some(match FileType::from_raw_mode(facts.st_mode) {
                FileType::RegularFile => Kind::File,
                FileType::Directory => Kind::Directory,
                _ => Kind::Other,
            })),
            Err(error) if super::hides_name(&error.into()) => Ok(None),
            Err(error) => self.named(name, Err(error)),
        }
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.opened(name, self.open_file(name, OFlags::RDWR), true)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.opened(name, self.open_file(name, OFlags::RDONLY), false)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        let file = match self.open_file(name, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
                self.open_file(name, OFlags::RDWR | OFlags::TRUNC)
            }
            file => file.and_then(|file| {
                // After a failure it is removed. The next call would find it, and root would stay
                // its owner.
                self.give_to_owner(name.as_ref(), file.as_fd(), true)
                    .inspect_err(|_| drop(self.remove(name)))
                    .map(|()| file)
            }),
        };
        self.opened(name, file, true)
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (old, new) = (self.relative.join(from), self.relative.join(to));
        let rename = || {
            if rustix::fs::statat(&self.top, &new, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                let file = self.open_file(from, OFlags::RDONLY)?;
                let replaced = self.facts_beside(from.as_ref(), file.as_fd(), to)?;
                give_to(&replaced, &file)?;
                rustix::fs::fchmod(&file, Mode::from_raw_mode(replaced.st_mode))?;
            }
            Ok::<(), io::Error>(rustix::fs::renameat(&self.top, &old, &self.top, &new)?)
        };
        self.named(from, rename())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.named(
            name,
            rustix::fs::unlinkat(&self.top, self.relative.join(name), AtFlags::empty()),
        )
    }

    fn sync(&self) -> Result<()> {
        let synced = match open_directory(&self.top, &self.relative) {
            // This syncs all files of the file system. It is slow, but needs no file to be opened.
            #[cfg(target_os = "linux")]
            Err(Errno::MFILE | Errno::NFILE) => {
                retry(|| rustix::fs::syncfs(&self.top)).map_err(io::Error::from)
            }
            Err(error) => Err(error.into()),
            // On macOS this is `F_FULLFSYNC`. A plain `fsync` would leave the names in the cache of
            // the drive.
            Ok(directory) => fs::File::from(directory).sync_all(),
        };
        synced.map_err(|error| failed(&self.path, error))
    }

    fn open_directory(&self, name: &str) -> Result<Self> {
        let (top, relative, path) = (
            self.top.clone(),
            self.relative.join(name),
            self.path.join(name),
        );
        self.named(name, open_directory(&top, &relative))?;
        // Some file systems ignore case. There, `Orders` must not become a second writer of the
        // topic `orders`.
        let lower = name.to_ascii_lowercase();
        let other_case = if lower == name {
            name.to_ascii_uppercase()
        } else {
            lower
        };
        let has_other_case =
            other_case != name && open_directory(&top, &self.relative.join(other_case)).is_ok();
        if has_other_case && !self.names()?.iter().any(|other| other == name) {
            return Err(failed(&path, Errno::NOENT));
        }
        Ok(Self {
            top,
            relative,
            path,
            write_mode: self.write_mode,
        })
    }

    fn create_directory(&self, name: &str) -> Result<Self> {
        self.make_directory(name.as_ref(), true)?;
        self.open_directory(name)
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        self.named(
            name,
            remove_all(&self.top, self.relative.join(name).as_path()),
        )
    }

    fn space(&self) -> Result<DiskSpace> {
        let system = open_directory(&self.top, &self.relative)
            .and_then(|directory| retry(|| rustix::fs::fstatvfs(&directory)))
            .map_err(|error| failed(&self.path, error))?;
        Ok(DiskSpace {
            free_bytes: system.f_bavail.saturating_mul(system.f_frsize),
            total_bytes: system.f_blocks.saturating_mul(system.f_frsize),
        })
    }

    fn lock(&self) -> Result<Lock> {
        Lock::forget_inherited();
        let lock =
            |file: BorrowedFd<'_>| match flock(file, FlockOperation::NonBlockingLockExclusive) {
                Err(Errno::WOULDBLOCK) => Err(self.locked()),
                result => Ok(result),
            };
        // The lock of the directory itself holds even if somebody deletes the lock file. Network
        // file systems refuse it.
        let directory =
            open_directory(&self.top, &self.relative).map_err(|error| failed(&self.path, error))?;
        let has_lock = lock(directory.as_fd())?.is_ok();
        let file = match self.named(
            LOCK_NAME,
            self.open_file(LOCK_NAME, OFlags::RDWR | OFlags::CREATE),
        ) {
            // On a full disk there may be no space for a new file, and records can be read and
            // deleted all the same.
            Err(error) if has_lock && error.kind() == ErrorKind::NoSpace => None,
            file => Some(file?),
        };
        if let Some(file) = &file {
            self.named(LOCK_NAME, lock(file.as_fd())?)?;
            self.named(
                LOCK_NAME,
                self.give_to_owner(LOCK_NAME.as_ref(), file.as_fd(), true),
            )?;
            let _ = file.write_all_at(super::lock_holder().as_bytes(), 0);
        }
        // Closing the files is not enough: a child process has them open between its fork and its
        // exec.
        Ok(Lock::new(self.path.display(), move || {
            let _ = flock(&directory, FlockOperation::Unlock);
            let _ = file.map(|file| flock(&file, FlockOperation::Unlock));
        }))
    }
}

/// Removes a file, or a directory with everything in it. Links are removed and not followed.
fn remove_all(parent: &OwnedFd, name: impl rustix::path::Arg + Copy) -> rustix::io::Result<()> {
    match rustix::fs::unlinkat(parent, name, AtFlags::empty()) {
        // Linux says that it is a directory, other systems that it is not permitted.
        Err(Errno::ISDIR | Errno::PERM) => {}
        result => return result,
    }
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let directory = retry(|| rustix::fs::openat(parent, name, flags, Mode::empty()))?;
    for entry in Dir::read_from(&directory)? {
        let entry = entry?;
        if ![c".", c".."].contains(&entry.file_name()) {
            remove_all(&directory, entry.file_name())?;
        }
    }
    rustix::fs::unlinkat(parent, name, AtFlags::REMOVEDIR)
}

/// Where an open file is.
#[derive(Debug)]
pub(super) struct Place {
    directory: SystemDirectory,
    /// [`SystemDirectory::inode`] when the file was opened. `None`: it does not matter where the
    /// directory is.
    directory_inode: Option<u64>,
}

impl Place {
    /// Fails if nobody would find the file any more.
    pub(super) fn ensure_linked(&self, file: &fs::File) -> io::Result<()> {
        if name_count(file)? == 0 {
            return Err(super::deleted_in_use());
        }
        let Some(inode) = self.directory_inode else {
            return Ok(());
        };
        match self.directory.inode() {
            Ok(present) if present == inode => Ok(()),
            Ok(_) | Err(Errno::NOENT) => {
                let directory = self.directory.path.display();
                let message = format!("{directory} was moved or replaced while it was in use");
                Err(io::Error::new(io::ErrorKind::NotFound, message))
            }
            Err(error) => Err(error.into()),
        }
    }

    #[cfg_attr(
        not(all(target_os = "linux", target_pointer_width = "64")),
        expect(unused_variables, reason = "only Linux is asked for its file system")
    )]
    pub(super) fn can_be_mapped(&self, file: &fs::File) -> bool {
        // Copy-on-write file systems need new space when a page is changed, and may have none.
        // Network file systems can lose their server. Both would end the process.
        match self.directory.write_mode {
            WriteMode::Mapped => true,
            WriteMode::SystemCalls => false,
            #[cfg(all(target_os = "linux", target_pointer_width = "64"))]
            WriteMode::Automatic => {
                const EXT4: u32 = 0xef53;
                const XFS: u32 = 0x5846_5342;
                const TMPFS: u32 = 0x0102_1994;
                rustix::fs::fstatfs(file)
                    .is_ok_and(|system| [EXT4, XFS, TMPFS].contains(&(system.f_type as u32)))
            }
            #[cfg(not(all(target_os = "linux", target_pointer_width = "64")))]
            WriteMode::Automatic => false,
        }
    }
}

/// How many names the file has. 0: it was deleted.
fn name_count(file: &fs::File) -> io::Result<u64> {
    // Since Linux 6.13, reading the timestamps of a file makes the next write update them, and the
    // next sync has to store them.
    #[cfg(target_os = "linux")]
    if let Ok(facts) =
        rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, rustix::fs::StatxFlags::NLINK)
    {
        return Ok(facts.stx_nlink.into());
    }
    Ok(file.metadata()?.nlink())
}

/// The path that an open file has now, if it is known.
pub(super) fn present_path(file: &fs::File) -> Option<PathBuf> {
    fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()
}

pub(super) fn read_at(file: &fs::File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    file.read_at(buffer, at)
}

pub(super) fn write_all_at(file: &fs::File, bytes: &[u8], at: u64) -> io::Result<()> {
    file.write_all_at(bytes, at)
}

/// Starts to write the changed pages of a file to the disk.
#[cfg(target_os = "linux")]
pub(super) fn start_sync(file: &fs::File) {
    use std::ffi::{c_int, c_uint};
    // rustix lacks this call. It takes only numbers, so no argument can make it unsafe.
    unsafe extern "C" {
        safe fn sync_file_range(file: c_int, from: i64, len: i64, flags: c_uint) -> c_int;
    }
    // The flags that wait would also consume an error, which the next sync has to report.
    const SYNC_FILE_RANGE_WRITE: c_uint = 2;
    sync_file_range(file.as_raw_fd(), 0, 0, SYNC_FILE_RANGE_WRITE);
}

/// How many files the process may open.
pub(crate) fn open_files_limit() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}
