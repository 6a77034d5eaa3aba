//! Files and directories on Windows.
//!
//! Everything is found by its path. Files are opened with all three sharing modes, as the standard
//! library does by default, so they can be renamed and deleted while they are open.

use super::{RealFile, WriteMode};
use crate::sys::disk::portable::{Kind, LOCK_NAME, Native, Windows};
use crate::sys::disk::{DiskSpace, File, Lock};
use crate::{Error, ErrorKind, Result};
use std::ffi::{OsStr, OsString};
use std::fs::{self, OpenOptions};
use std::io;
use std::os::windows::ffi::{OsStrExt, OsStringExt};
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::AsRawHandle;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use windows_sys::Win32::Foundation::{
    ERROR_ACCESS_DENIED, ERROR_DELETE_PENDING, ERROR_DIR_NOT_EMPTY, ERROR_INVALID_FUNCTION,
    ERROR_LOCK_VIOLATION, ERROR_NOT_SUPPORTED, ERROR_SHARING_VIOLATION, INVALID_HANDLE_VALUE,
};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_BACKUP_SEMANTICS, FILE_SHARE_READ, FILE_SHARE_WRITE, FILE_STANDARD_INFO,
    FileStandardInfo, FindClose, FindFirstFileW, GetDiskFreeSpaceExW, GetFileInformationByHandleEx,
    LockFile, UnlockFile, WIN32_FIND_DATAW,
};

/// The byte of the lock file that is locked. Nobody else can read a locked byte, so it lies behind
/// the number of the process.
const LOCKED_BYTE: u32 = 1 << 30;

#[derive(Clone, Debug)]
pub(super) struct SystemDirectory {
    /// The directory that was opened first.
    top: Arc<Path>,
    /// A path that does not depend on the working directory. It begins with `\\?\` if possible:
    /// then it may be long, and Windows gives no special meaning to names such as `con` or `a.`.
    absolute: PathBuf,
    /// For messages.
    path: PathBuf,
    /// Without effect: Windows cannot cut a mapped file, so no file is mapped.
    pub(super) write_mode: WriteMode,
}

impl SystemDirectory {
    pub(super) fn open_top(path: &Path) -> Result<Self> {
        // Some RAM disks cannot tell the canonical path.
        let absolute = ensure_directory(path)
            .and_then(|()| fs::canonicalize(path).or_else(|_| std::path::absolute(path)))
            .map_err(|error| failed(path, error))?;
        Ok(Self {
            top: absolute.as_path().into(),
            absolute,
            path: path.to_owned(),
            write_mode: WriteMode::default(),
        })
    }

    /// Creates a directory on the way to a data directory, unless it is there.
    pub(super) fn create_ancestor(&self, name: &Path) -> Result<()> {
        match fs::create_dir(self.absolute.join(name)) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                Err(failed(&self.path.join(name), error))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn remove_if_empty(&self, name: &Path) {
        let _ = fs::remove_dir(self.absolute.join(name));
    }

    /// Adds the name of a file to the error of an operation.
    fn named<T>(&self, name: &str, result: io::Result<T>) -> Result<T> {
        result.map_err(|error| failed(&self.path.join(name), error))
    }

    /// Windows only says "access denied" if a directory is used as a file, which would be retried.
    fn refuse_directory(&self, name: &str) -> Result<()> {
        if self.kind_of(name)? == Some(Kind::Directory) {
            return self.named(name, Err(io::ErrorKind::IsADirectory.into()));
        }
        Ok(())
    }

    fn open_file(
        &self,
        name: &str,
        options: &mut OpenOptions,
        is_writable: bool,
    ) -> Result<Arc<dyn File>> {
        let opened = (options.read(true).write(is_writable)).open(self.absolute.join(name));
        if matches!(&opened, Err(error) if error.kind() == io::ErrorKind::PermissionDenied) {
            self.refuse_directory(name)?;
        }
        Ok(Arc::new(RealFile {
            file: self.named(name, opened)?,
            path: self.path.join(name),
            place: Place,
            len_max: is_writable.then_some(u64::MAX),
        }))
    }

    /// The error that says who has locked this directory.
    fn locked(&self) -> Error {
        let text = fs::read_to_string(self.absolute.join(LOCK_NAME)).unwrap_or_default();
        let holder = match text.trim().parse::<u32>() {
            Ok(id) => format!("process {id}"),
            Err(_) => "another process".to_owned(),
        };
        error!(Locked, "{} is in use by {holder}", self.path.display())
    }
}

impl Native for SystemDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn names(&self) -> Result<Vec<String>> {
        let list = || -> io::Result<Vec<String>> {
            fs::read_dir(&self.absolute)?
                .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
                .collect()
        };
        super::list_twice(list).map_err(|error| failed(&self.path, error))
    }

    fn kind_of(&self, name: &str) -> Result<Option<Kind>> {
        match fs::symlink_metadata(self.absolute.join(name)) {
            Ok(metadata) if metadata.is_file() => Ok(Some(Kind::File)),
            Ok(metadata) if metadata.is_dir() => Ok(Some(Kind::Directory)),
            Ok(_) => Ok(Some(Kind::Other)),
            Err(error) if super::hides_name(&error) => Ok(None),
            Err(error) => self.named(name, Err(error)),
        }
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_file(name, &mut OpenOptions::new(), true)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_file(name, &mut OpenOptions::new(), false)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_file(name, OpenOptions::new().create(true).truncate(true), true)
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        if self.kind_of(to)?.is_some() {
            // Windows would replace a file by a directory.
            let kinds = [self.kind_of(from)?, self.kind_of(to)?];
            if kinds[0].is_some() && kinds.contains(&Some(Kind::Directory)) {
                return self.named(to, Err(io::ErrorKind::AlreadyExists.into()));
            }
        }
        let renamed = fs::rename(self.absolute.join(from), self.absolute.join(to));
        self.named(from, renamed)
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.named(name, fs::remove_file(self.absolute.join(name)))
    }

    fn sync(&self) -> Result<()> {
        // `FlushFileBuffers` needs write access, and only this flag lets a directory be opened.
        let synced = OpenOptions::new()
            .write(true)
            .custom_flags(FILE_FLAG_BACKUP_SEMANTICS)
            .open(&self.absolute)
            .and_then(|directory| directory.sync_all());
        match synced {
            // Some file servers have no such operation.
            Err(error) if is_one_of(&error, &[ERROR_INVALID_FUNCTION, ERROR_NOT_SUPPORTED]) => {
                Ok(())
            }
            synced => synced.map_err(|error| failed(&self.path, error)),
        }
    }

    fn open_directory(&self, name: &str) -> Result<Self> {
        let absolute = self.absolute.join(name);
        self.named(name, ensure_directory(&absolute))?;
        // Windows ignores case, and `Orders` must not become a second writer of the topic `orders`.
        if self.named(name, stored_name(&absolute))? != OsStr::new(name) {
            return self.named(name, Err(io::ErrorKind::NotFound.into()));
        }
        Ok(Self {
            top: self.top.clone(),
            absolute,
            path: self.path.join(name),
            write_mode: self.write_mode,
        })
    }

    fn create_directory(&self, name: &str) -> Result<Self> {
        self.create_ancestor(name.as_ref())?;
        self.open_directory(name)
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        self.named(name, fs::remove_dir_all(self.absolute.join(name)))
    }

    fn space(&self) -> Result<DiskSpace> {
        // The name of a network share has to end with a backslash.
        let path = self.absolute.join("");
        let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
        let (mut free_bytes, mut total_bytes) = (0, 0);
        // SAFETY: `path` ends with a zero, both numbers can be written, and the last may be null.
        let has_space = unsafe {
            GetDiskFreeSpaceExW(
                path.as_ptr(),
                &raw mut free_bytes,
                &raw mut total_bytes,
                std::ptr::null_mut(),
            )
        };
        if has_space == 0 {
            return Err(failed(&self.path, io::Error::last_os_error()));
        }
        Ok(DiskSpace {
            free_bytes,
            total_bytes,
        })
    }

    fn lock(&self) -> Result<Lock> {
        // Without the third sharing mode, nobody can delete the file and lock a new one.
        let opened = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .share_mode(FILE_SHARE_READ | FILE_SHARE_WRITE)
            .open(self.absolute.join(LOCK_NAME));
        let file = self.named(LOCK_NAME, opened)?;
        // SAFETY: the handle is open.
        if unsafe { LockFile(file.as_raw_handle(), LOCKED_BYTE, 0, 1, 0) } == 0 {
            let error = io::Error::last_os_error();
            if is_one_of(&error, &[ERROR_LOCK_VIOLATION]) {
                return Err(self.locked());
            }
            return self.named(LOCK_NAME, Err(error));
        }
        let _ = write_all_at(&file, super::lock_holder().as_bytes(), 0);
        // If the file were only closed, Windows could take some time to release the lock.
        Ok(Lock::new(self.path.display(), move || {
            // SAFETY: the handle is open.
            unsafe { UnlockFile(file.as_raw_handle(), LOCKED_BYTE, 0, 1, 0) };
        }))
    }

    fn windows(&self) -> Option<&dyn Windows> {
        Some(self)
    }
}

impl Windows for SystemDirectory {
    fn is_busy(&self, error: &Error) -> bool {
        // "Access denied" is also the answer for a file that is open or about to be deleted. A
        // directory is not empty as long as it has such a file.
        let codes = [
            ERROR_SHARING_VIOLATION,
            ERROR_ACCESS_DENIED,
            ERROR_DELETE_PENDING,
            ERROR_DIR_NOT_EMPTY,
        ];
        (error.raw_os_error()).is_some_and(|code| codes.contains(&code.cast_unsigned()))
    }

    fn sleep(&self, delay: Duration) {
        std::thread::sleep(delay);
    }

    fn discard(&self, name: &str, prefix: &str) -> Result<()> {
        self.refuse_directory(name)?;
        let deleted = self.top.join(format!("{prefix}{:016x}", fastrand::u64(..)));
        match fs::rename(self.absolute.join(name), &deleted) {
            // A link has led to another volume.
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => self.remove(name),
            moved => self.named(name, moved).map(|()| {
                let _ = fs::remove_file(deleted);
            }),
        }
    }
}

fn ensure_directory(path: &Path) -> io::Result<()> {
    if fs::metadata(path)?.is_dir() {
        Ok(())
    } else {
        Err(io::ErrorKind::NotADirectory.into())
    }
}

/// The last part of `path` as its directory has stored it. The path has no wildcards.
fn stored_name(path: &Path) -> io::Result<OsString> {
    let path: Vec<u16> = path.as_os_str().encode_wide().chain([0]).collect();
    let mut found = WIN32_FIND_DATAW::default();
    // SAFETY: `path` ends with a zero, `found` can be written, and a valid handle is closed once.
    unsafe {
        let search = FindFirstFileW(path.as_ptr(), &raw mut found);
        if search == INVALID_HANDLE_VALUE {
            return Err(io::Error::last_os_error());
        }
        FindClose(search);
    }
    let name = found.cFileName.split(|&unit| unit == 0).next();
    Ok(OsString::from_wide(name.unwrap_or_default()))
}

fn is_one_of(error: &io::Error, codes: &[u32]) -> bool {
    (error.raw_os_error()).is_some_and(|code| codes.contains(&code.cast_unsigned()))
}

/// The error of an operation on a file or a directory.
#[cold]
pub(super) fn failed(path: &Path, error: io::Error) -> Error {
    let is_held = is_one_of(&error, &[ERROR_SHARING_VIOLATION]);
    let mut error = Error::from(error);
    if is_held {
        let message = format!("{error}. Exclude the directory from virus scans and backups");
        error = error.restate(ErrorKind::Locked, message);
    }
    error.at(path.display())
}

/// Where an open file is. Windows does not let its directory move, so nothing has to be noted.
#[derive(Debug)]
pub(super) struct Place;

impl Place {
    /// Fails if nobody would find the file any more.
    pub(super) fn ensure_linked(&self, file: &fs::File) -> io::Result<()> {
        let mut facts = FILE_STANDARD_INFO::default();
        // SAFETY: the handle is open, and `facts` has the type and the size that this class needs.
        let has_facts = unsafe {
            GetFileInformationByHandleEx(
                file.as_raw_handle(),
                FileStandardInfo,
                (&raw mut facts).cast(),
                size_of_val(&facts) as u32,
            )
        };
        if has_facts == 0 {
            return Err(io::Error::last_os_error());
        }
        if facts.DeletePending {
            return Err(super::deleted_in_use());
        }
        Ok(())
    }

    pub(super) fn can_be_mapped(&self, _file: &fs::File) -> bool {
        false
    }
}

/// The path that an open file has now, if it is known.
pub(super) fn present_path(_file: &fs::File) -> Option<PathBuf> {
    None
}

pub(super) fn read_at(file: &fs::File, buffer: &mut [u8], at: u64) -> io::Result<usize> {
    file.seek_read(buffer, at)
}

pub(super) fn write_all_at(file: &fs::File, bytes: &[u8], at: u64) -> io::Result<()> {
    let mut done = 0;
    while done < bytes.len() {
        match file.seek_write(&bytes[done..], at + done as u64)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            len => done += len,
        }
    }
    Ok(())
}

/// How many files the process may open. Windows has no limit that a broker could reach.
pub(crate) fn open_files_limit() -> u64 {
    u64::MAX
}
