//! A directory that keeps all changes in memory, so that a process which only reads can replay the
//! journal.
//!
//! The replay and the readers use their usual code. They see the files of the real directory, with
//! the replayed bytes laid over them.

use crate::error::unless;
use crate::sys::disk::{Directory, File, Lock};
use crate::{Error, ErrorKind, Result};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

type IsObsolete = Box<dyn Fn() -> Result<bool> + Send + Sync>;

pub(super) struct Overlay {
    real: Arc<dyn Directory>,
    /// The files that were opened for writing, by their present names.
    files: Mutex<BTreeMap<String, Arc<Changes>>>,
    /// Tells whether a writer has made the same changes in the real directory.
    is_obsolete: OnceLock<IsObsolete>,
    /// The changes were obsolete, and are gone.
    is_removed: AtomicBool,
}

/// What was written to one file.
struct Changes {
    /// The name that the file had in the real directory, or was created with.
    real_name: String,
    /// Positions and bytes. Later ones cover earlier ones.
    writes: RwLock<Vec<(u64, Vec<u8>)>>,
}

impl Overlay {
    pub(super) fn new(real: Arc<dyn Directory>) -> Arc<Self> {
        Arc::new(Self {
            real,
            files: Mutex::default(),
            is_obsolete: OnceLock::new(),
            is_removed: AtomicBool::new(false),
        })
    }

    /// Drops the changes once `is_obsolete` says so. They would hide what a writer does next.
    pub(super) fn remove_when(
        &self,
        is_obsolete: impl Fn() -> Result<bool> + Send + Sync + 'static,
    ) {
        self.is_obsolete.get_or_init(|| Box::new(is_obsolete));
    }

    fn remove_if_obsolete(&self) -> Result<()> {
        if let Some(is_obsolete) = self.is_obsolete.get()
            && !self.is_removed.load(Ordering::Acquire)
            && is_obsolete()?
        {
            self.files.lock().clear();
            self.is_removed.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Whether the real file `name` has another name here.
    fn is_renamed(&self, name: &str) -> bool {
        let files = self.files.lock();
        !files.contains_key(name) && files.values().any(|changes| changes.real_name == name)
    }

    fn open_changed(&self, name: &str, changes: Arc<Changes>) -> Result<Arc<dyn File>> {
        let file = OverlayFile {
            directory: self.real.clone(),
            name: name.to_owned(),
            real: OnceLock::new(),
            changes,
        };
        // A writer may rename the real file later.
        file.real()?;
        Ok(Arc::new(file))
    }

    fn not_found(&self, name: &str) -> Error {
        let path = self.path().join(name);
        error!(NotFound, "{} does not exist", path.display())
    }

    fn refusal(&self) -> Error {
        let path = self.path().display();
        error!(ReadOnly, "{path} was opened for reading only")
    }
}

debug!(Overlay, |overlay| real: overlay.real);

impl Directory for Overlay {
    fn path(&self) -> &Path {
        self.real.path()
    }

    fn names(&self) -> Result<Vec<String>> {
        self.remove_if_obsolete()?;
        let mut names = self.real.names()?;
        names.retain(|name| !self.is_renamed(name));
        names.extend(self.files.lock().keys().cloned());
        names.sort_unstable();
        names.dedup();
        Ok(names)
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        self.open_read_only(name)?;
        self.create(name)
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        self.remove_if_obsolete()?;
        let changes = self.files.lock().get(name).cloned();
        match changes {
            Some(changes) => self.open_changed(name, changes),
            None if self.is_renamed(name) => Err(self.not_found(name)),
            None => self.real.open_read_only(name),
        }
    }

    /// A replay only creates files that do not exist, so this need not empty one.
    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        let new = || {
            Arc::new(Changes {
                real_name: name.to_owned(),
                writes: RwLock::default(),
            })
        };
        let changes = (self.files.lock().entry(name.to_owned()).or_insert_with(new)).clone();
        self.open_changed(name, changes)
    }

    /// A replay only renames a file that it has written.
    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let mut files = self.files.lock();
        let changes = files.remove(from).ok_or_else(|| self.refusal())?;
        files.insert(to.to_owned(), changes);
        Ok(())
    }

    fn remove(&self, _: &str) -> Result<()> {
        Err(self.refusal())
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }

    fn open_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        self.real.open_directory(name)
    }

    fn create_directory(&self, _: &str) -> Result<Arc<dyn Directory>> {
        Err(self.refusal())
    }

    fn remove_directory(&self, _: &str) -> Result<()> {
        Err(self.refusal())
    }

    fn lock(&self) -> Result<Lock> {
        Err(self.refusal())
    }
}

struct OverlayFile {
    /// The real directory.
    directory: Arc<dyn Directory>,
    name: String,
    real: OnceLock<Arc<dyn File>>,
    changes: Arc<Changes>,
}

debug!(OverlayFile, |file| name: file.name);

impl OverlayFile {
    /// The real file. If a power cut has taken it, the next writer creates it, and appends to it.
    fn real(&self) -> Result<Option<&Arc<dyn File>>> {
        for name in [&self.changes.real_name, &self.name] {
            if self.real.get().is_none()
                && let Some(file) =
                    unless(ErrorKind::NotFound, self.directory.open_read_only(name))?
            {
                self.real.get_or_init(|| file);
            }
        }
        Ok(self.real.get())
    }
}

impl File for OverlayFile {
    fn len(&self) -> Result<u64> {
        let real_len = self.real()?.map_or(Ok(0), |real| real.len())?;
        let writes = self.changes.writes.read();
        let ends = writes.iter().map(|(at, bytes)| at + bytes.len() as u64);
        Ok(ends.fold(real_len, u64::max))
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<usize> {
        let mut count = self
            .real()?
            .map_or(Ok(0), |real| real.read_at(buffer, at))?;
        let len = buffer.len();
        let index_of = |position: u64| position.saturating_sub(at).min(len as u64) as usize;
        for (start, bytes) in &*self.changes.writes.read() {
            let (from, to) = (index_of(*start), index_of(start + bytes.len() as u64));
            if count < to {
                // The write has extended the file.
                buffer[count..to].fill(0);
                count = to;
            }
            if from < to {
                let skipped = at.saturating_sub(*start) as usize;
                buffer[from..to].copy_from_slice(&bytes[skipped..][..to - from]);
            }
        }
        Ok(count)
    }

    fn write_at(&self, bytes: &[u8], at: u64) -> Result<()> {
        self.changes.writes.write().push((at, bytes.to_vec()));
        Ok(())
    }

    fn reserve(&self, len: u64) -> Result<()> {
        self.write_at(&[], len)
    }

    fn truncate(&self, _: u64) -> Result<()> {
        bail!(ReadOnly, "{} was opened for reading only", self.name);
    }

    fn sync(&self) -> Result<()> {
        Ok(())
    }
}
