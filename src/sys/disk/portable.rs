//! The promises of [`Directory`] on a file system that may have the rules of Windows.
//!
//! A log replaces and removes files that readers have open. POSIX allows that. Windows may not, but
//! it always allows to rename such a file, and the rest is built on that:
//!
//! - On Windows, a deleted file keeps its name and its directory until its last handle is closed.
//!   So the file is first moved to the top directory, with a name that begins with `~deleted-`.
//! - No file can be renamed over an open file. So the open file is renamed to `NAME~replaced`, and
//!   removed when the new one has its name.
//! - A virus scanner may hold a file for a moment. So refused operations are retried.
//!
//! A replacement stays atomic by one rule: **while `NAME` is missing, `NAME~replaced` is that
//! file.** So readers and the next process see the old file or the new one at any moment. All
//! systems follow the rule, because a directory may be moved to another system after a crash.
//!
//! A directory with open files cannot be renamed on Windows. Callers have to close them first.

use crate::error::unless;
use crate::sys::disk::{Directory, DiskSpace, File, Lock};
use crate::{Error, ErrorKind, Result};
use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

/// The file that says who writes to a directory. No topic can have this name.
pub(super) const LOCK_NAME: &str = "~lock";
/// Begins the name of a file that was removed, and may still be open.
const DELETED_PREFIX: &str = "~deleted-";
/// Ends the name of a file that is being replaced.
const REPLACED_SUFFIX: &str = "~replaced";
/// The delay doubles with each retry, so all of them take about two seconds.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(1);
const RETRIES_MAX: u32 = 11;

/// What a name stands for. Links are not followed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    File,
    Directory,
    /// A link, for example.
    Other,
}

/// A directory with the rules of its system.
///
/// Each method with a namesake in [`Directory`] is one attempt to do the same.
pub(super) trait Native: fmt::Debug + Send + Sync + Sized + 'static {
    fn path(&self) -> &Path;
    /// All names, also those that [`Portable`] hides.
    fn names(&self) -> Result<Vec<String>>;
    /// `None` if there is no such name. This opens no file, so it works when no more can be opened.
    fn kind_of(&self, name: &str) -> Result<Option<Kind>>;
    fn open(&self, name: &str) -> Result<Arc<dyn File>>;
    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>>;
    fn create(&self, name: &str) -> Result<Arc<dyn File>>;
    fn rename(&self, from: &str, to: &str) -> Result<()>;
    fn remove(&self, name: &str) -> Result<()>;
    fn sync(&self) -> Result<()>;
    fn open_directory(&self, name: &str) -> Result<Self>;
    fn create_directory(&self, name: &str) -> Result<Self>;
    fn remove_directory(&self, name: &str) -> Result<()>;
    fn space(&self) -> Result<DiskSpace>;
    fn lock(&self) -> Result<Lock>;

    fn is_unlocked(&self) -> bool {
        false
    }

    /// `None` if the system has the rules of POSIX.
    fn windows(&self) -> Option<&dyn Windows> {
        None
    }
}

/// What is only needed of a directory with the rules of Windows.
pub(super) trait Windows {
    /// Whether an operation may have been refused only because a file is open. It changed nothing.
    fn is_busy(&self, error: &Error) -> bool;

    /// Waits before a retry.
    fn sleep(&self, delay: Duration);

    /// Moves a file to the directory that was opened first, where it gets a new name that begins
    /// with `prefix`, and deletes it there. It is no error if only the deletion fails.
    fn discard(&self, name: &str, prefix: &str) -> Result<()>;
}

/// A [`Directory`] on top of a [`Native`] one.
#[derive(Clone, Debug)]
pub(super) struct Portable<N> {
    pub(super) native: N,
    /// No power cut can bring back a replaced file that is gone now. This is not known before the
    /// first sync, because a process may have been killed just after it had removed one.
    is_settled: Arc<AtomicBool>,
    /// There may be hidden files, which can have records that were erased.
    has_leftovers: Arc<AtomicBool>,
}

impl<N: Native> Portable<N> {
    pub(super) fn new(native: N) -> Self {
        let is_settled = Arc::new(native.windows().is_none().into());
        Self {
            native,
            is_settled,
            has_leftovers: Arc::default(),
        }
    }

    /// Calls `attempt` again while a file is busy.
    fn retry<T>(&self, attempt: impl Fn() -> Result<T>) -> Result<T> {
        if let Some(windows) = self.native.windows() {
            for retry in 0..RETRIES_MAX {
                match attempt() {
                    Err(error) if windows.is_busy(&error) => {
                        windows.sleep(FIRST_RETRY_DELAY * (1 << retry));
                    }
                    result => return result,
                }
            }
        }
        attempt()
    }

    fn is_file(&self, name: &str) -> Result<bool> {
        Ok(self.native.kind_of(name)? == Some(Kind::File))
    }

    /// Opens the file `name`, or the one that stands for it during a replacement.
    fn open_with(
        &self,
        name: &str,
        open: impl Fn(&N, &str) -> Result<Arc<dyn File>>,
    ) -> Result<Arc<dyn File>> {
        let open = |name: &str| self.retry(|| open(&self.native, name));
        let missing = match open(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => error,
            result => return result,
        };
        let replaced = replaced_name(name);
        if self.is_file(&replaced)?
            && let Some(file) = unless(ErrorKind::NotFound, open(&replaced))?
        {
            return Ok(file);
        }
        match self.native.windows() {
            // The writer may have finished a replacement since the first attempt.
            Some(_) => open(name),
            None => Err(missing),
        }
    }

    /// Finishes a replacement of `name` if the new file is in place, and otherwise takes it back.
    ///
    /// This precedes each change of the name.
    fn settle(&self, name: &str) -> Result<()> {
        let replaced = replaced_name(name);
        if !self.is_file(&replaced)? {
            return Ok(());
        }
        let is_in_place = self.native.kind_of(name)?.is_some();
        if is_in_place {
            // A power cut must not keep the removal of the old file without the name of the new
            // one.
            self.sync()?;
        }
        self.is_settled.store(false, Relaxed);
        if is_in_place {
            self.remove_file(&replaced)?;
        } else {
            self.retry(|| self.native.rename(&replaced, name))?;
        }
        self.sync()
    }

    /// Makes sure that no replaced file stands for `name` once its present file has gone.
    fn prepare_to_free(&self, name: &str) -> Result<()> {
        self.settle(name)?;
        if !self.is_settled.load(Relaxed) {
            self.sync()?;
        }
        Ok(())
    }

    /// Renames `from` over a file that may be open.
    fn replace(&self, from: &str, to: &str) -> Result<()> {
        self.retry(|| self.native.rename(to, &replaced_name(to)))?;
        if let Err(error) = self.retry(|| self.native.rename(from, to)) {
            // The old file stands for the name also if this fails.
            let _ = self.settle(to);
            return Err(error);
        }
        let settled = self.settle(to);
        self.has_leftovers.fetch_or(settled.is_err(), Relaxed);
        match settled {
            // Another program holds the old file, so it is removed later.
            Err(error) if error.kind() == ErrorKind::Locked => Ok(()),
            // After any other kind of error, the caller would assume that nothing has changed.
            result => result.map_err(|error| error.restate(ErrorKind::Io, error.to_string())),
        }
    }

    fn remove_file(&self, name: &str) -> Result<()> {
        match self.native.windows() {
            Some(windows) => self.retry(|| windows.discard(name, DELETED_PREFIX)),
            None => self.native.remove(name),
        }
    }

    /// Removes the files in and below this directory, so that no open file keeps it from being
    /// removed.
    fn remove_files(&self) -> Result<()> {
        for name in self.names()? {
            match self.native.kind_of(&name)? {
                Some(Kind::Directory) => {
                    Self::new(self.native.open_directory(&name)?).remove_files()?
                }
                Some(Kind::Other) => {}
                // Without a name of its own, the file is being replaced.
                Some(Kind::File) | None => drop(unless(ErrorKind::NotFound, self.remove(&name))?),
            }
        }
        Ok(())
    }
}

fn replaced_name(name: &str) -> String {
    [name, REPLACED_SUFFIX].concat()
}

/// The name under which the users of a directory see the file `name`, if they see it at all.
pub(super) fn visible_name(name: &str, exists: impl Fn(&str) -> bool) -> Option<&str> {
    match name.strip_suffix(REPLACED_SUFFIX) {
        Some(own) => (!exists(own)).then_some(own),
        None => (name != LOCK_NAME && !name.starts_with(DELETED_PREFIX)).then_some(name),
    }
}

impl<N: Native> Directory for Portable<N> {
    fn path(&self) -> &Path {
        self.native.path()
    }

    fn names(&self) -> Result<Vec<String>> {
        let names = self.retry(|| self.native.names())?;
        let exists = |name: &str| names.iter().any(|other| other == name);
        let is_leftover = |name: &String| name != LOCK_NAME && visible_name(name, exists).is_none();
        if names.iter().any(is_leftover) {
            self.has_leftovers.store(true, Relaxed);
        }
        let visible = names.iter().filter_map(|name| visible_name(name, exists));
        Ok(visible.map(str::to_owned).collect())
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_with(name, N::open)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_with(name, N::open_read_only)
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        self.settle(name)?;
        self.retry(|| self.native.create(name))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.prepare_to_free(from)?;
        self.settle(to)?;
        match (self.native.rename(from, to), self.native.windows()) {
            (Err(error), Some(windows)) if windows.is_busy(&error) => {}
            (result, _) => return result,
        }
        if self.is_file(from)? && self.is_file(to)? {
            self.replace(from, to)
        } else {
            self.retry(|| self.native.rename(from, to))
        }
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.prepare_to_free(name)?;
        self.remove_file(name)
    }

    fn remove_leftovers(&self) -> Result<()> {
        if !self.has_leftovers.load(Relaxed) {
            return Ok(());
        }
        let names = self.retry(|| self.native.names())?;
        for name in &names {
            if name.starts_with(DELETED_PREFIX) {
                // Windows refuses this while the file is open, and removes it afterwards.
                let _ = self.native.remove(name);
            } else if let Some(own) = name.strip_suffix(REPLACED_SUFFIX)
                && names.iter().any(|other| other == own)
            {
                self.settle(own)?;
            }
        }
        self.has_leftovers.store(false, Relaxed);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        self.retry(|| self.native.sync())?;
        self.is_settled.store(true, Relaxed);
        Ok(())
    }

    fn open_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        Ok(Arc::new(Self::new(
            self.retry(|| self.native.open_directory(name))?,
        )))
    }

    fn create_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        let created = self.retry(|| self.native.create_directory(name))?;
        Ok(Arc::new(Self::new(created)))
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        if self.native.windows().is_some() && self.native.kind_of(name)? == Some(Kind::Directory) {
            Self::new(self.native.open_directory(name)?).remove_files()?;
        }
        self.retry(|| self.native.remove_directory(name))
    }

    fn space(&self) -> Result<Option<DiskSpace>> {
        self.native.space().map(Some)
    }

    fn lock(&self) -> Result<Lock> {
        let lock = self.retry(|| self.native.lock())?;
        if self.native.windows().is_some() {
            // A crash may have left removed files. If one of them stays, the next writer tries
            // again.
            let names = self.native.names().unwrap_or_default();
            for name in names.iter().filter(|name| name.starts_with(DELETED_PREFIX)) {
                let _ = self.native.remove(name);
            }
        }
        Ok(lock)
    }

    fn is_unlocked(&self) -> bool {
        self.native.is_unlocked()
    }
}
