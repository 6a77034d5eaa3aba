//! Directories and files in memory, without faults.

use super::{Directory, FILE_LEN_MAX, File, Lock};
use crate::{Error, Result};
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// A directory in memory, whose files are gone when its last handle is dropped.
///
/// [`open_in_memory`](crate::BrokerOptions::open_in_memory) makes a new one. A test that keeps the
/// directory can open its broker again.
///
#[doc = example!()]
/// let directory = MemoryDirectory::root();
/// let broker = Broker::options().open_in(directory.clone())?;
/// broker.create_topic("orders", TopicOptions::new())?;
/// broker.close()?;
/// assert_eq!(Broker::options().open_in(directory)?.topics()?, ["orders"]);
#[doc = example!(end)]
pub struct MemoryDirectory {
    root: Arc<Mutex<Folder>>,
    /// The first part is the name of the root.
    path: PathBuf,
}

#[derive(Default)]
struct Folder {
    entries: BTreeMap<String, Entry>,
    is_locked: Arc<AtomicBool>,
}

enum Entry {
    Folder(Folder),
    File(Link),
}

/// The name of a file. Open handles can still read the file when this is dropped.
struct Link(Arc<Content>);

impl Drop for Link {
    fn drop(&mut self) {
        self.0.is_removed.store(true, SeqCst);
    }
}

#[derive(Default)]
struct Content {
    bytes: RwLock<Vec<u8>>,
    is_removed: AtomicBool,
}

impl MemoryDirectory {
    /// A new, empty directory.
    pub fn root() -> Arc<dyn Directory> {
        Arc::new(Self {
            root: Arc::default(),
            path: "memory".into(),
        })
    }

    /// Calls `act` with what has the path of this directory now. Errors get the path of `name`.
    fn with_folder<T>(&self, name: &str, act: impl FnOnce(&mut Folder) -> Result<T>) -> Result<T> {
        let mut root = self.root.lock();
        let found = self.find(&mut root).and_then(act);
        found.map_err(|error| error.at(self.path.join(name).display()))
    }

    fn find<'a>(&self, root: &'a mut Folder) -> Result<&'a mut Folder> {
        let mut names = self.path.iter().skip(1);
        names.try_fold(root, |folder, name| folder.folder(&name.to_string_lossy()))
    }

    fn handle(&self, name: &str, content: Arc<Content>, is_writable: bool) -> Arc<dyn File> {
        Arc::new(MemoryFile {
            content,
            path: self.path.join(name),
            is_writable,
        })
    }
}

impl Folder {
    fn folder(&mut self, name: &str) -> Result<&mut Self> {
        match self.entries.get_mut(name).ok_or_else(not_found)? {
            Entry::Folder(folder) => Ok(folder),
            Entry::File(_) => Err(error!(Io, "this is a file, and no directory")),
        }
    }

    fn file(&self, name: &str) -> Result<Arc<Content>> {
        match self.entries.get(name).ok_or_else(not_found)? {
            Entry::File(link) => Ok(link.0.clone()),
            Entry::Folder(_) => Err(error!(Io, "this is a directory, and no file")),
        }
    }

    /// Adds an entry, unless there is one with this name.
    fn add(&mut self, name: &str, entry: Entry) -> &mut Self {
        self.entries.entry(name.to_owned()).or_insert(entry);
        self
    }
}

fn not_found() -> Error {
    error!(NotFound, "there is no such file or directory")
}

impl Directory for MemoryDirectory {
    fn path(&self) -> &Path {
        &self.path
    }

    fn names(&self) -> Result<Vec<String>> {
        self.with_folder("", |folder| Ok(folder.entries.keys().cloned().collect()))
    }

    fn open(&self, name: &str) -> Result<Arc<dyn File>> {
        let content = self.with_folder(name, |folder| folder.file(name))?;
        Ok(self.handle(name, content, true))
    }

    fn open_read_only(&self, name: &str) -> Result<Arc<dyn File>> {
        let content = self.with_folder(name, |folder| folder.file(name))?;
        Ok(self.handle(name, content, false))
    }

    fn create(&self, name: &str) -> Result<Arc<dyn File>> {
        let empty = Entry::File(Link(Arc::default()));
        let content = self.with_folder(name, |folder| folder.add(name, empty).file(name))?;
        *content.bytes.write() = Vec::new();
        Ok(self.handle(name, content, true))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        self.with_folder(from, |Folder { entries, .. }| {
            match (entries.get(from).ok_or_else(not_found)?, entries.get(to)) {
                (Entry::Folder(_), Some(Entry::Folder(old))) if !old.entries.is_empty() => {
                    bail!(AlreadyExists, "the directory {to} is not empty");
                }
                (Entry::Folder(_), Some(Entry::File(_)))
                | (Entry::File(_), Some(Entry::Folder(_))) => {
                    bail!(Io, "a file and a directory cannot replace each other");
                }
                _ => {}
            }
            let entry = entries.remove(from).expect("it was just found");
            entries.insert(to.to_owned(), entry);
            Ok(())
        })
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.with_folder(name, |folder| {
            folder.file(name)?;
            folder.entries.remove(name);
            Ok(())
        })
    }

    fn sync(&self) -> Result<()> {
        self.with_folder("", |_| Ok(()))
    }

    fn open_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        self.with_folder(name, |folder| folder.folder(name).map(drop))?;
        Ok(Arc::new(Self {
            root: self.root.clone(),
            path: self.path.join(name),
        }))
    }

    fn create_directory(&self, name: &str) -> Result<Arc<dyn Directory>> {
        let empty = Entry::Folder(Folder::default());
        self.with_folder(name, |folder| {
            folder.add(name, empty).folder(name).map(drop)
        })?;
        self.open_directory(name)
    }

    fn remove_directory(&self, name: &str) -> Result<()> {
        self.with_folder(name, |folder| {
            folder.folder(name)?;
            folder.entries.remove(name);
            Ok(())
        })
    }

    fn lock(&self) -> Result<Lock> {
        let is_locked = self.with_folder("", |folder| {
            if folder.is_locked.swap(true, SeqCst) {
                bail!(Locked, "it is in use by process {}", std::process::id());
            }
            Ok(folder.is_locked.clone())
        })?;
        Ok(Lock::new(self.path.display(), move || {
            is_locked.store(false, SeqCst)
        }))
    }

    fn is_unlocked(&self) -> bool {
        let is_locked = self.with_folder("", |folder| Ok(folder.is_locked.load(SeqCst)));
        is_locked.is_ok_and(|is_locked| !is_locked)
    }
}

debug!(MemoryDirectory, |directory| path: directory.path);

struct MemoryFile {
    content: Arc<Content>,
    path: PathBuf,
    is_writable: bool,
}

impl MemoryFile {
    /// Extends the file with zeros to at least `len` bytes, and calls `change` with its bytes.
    fn change(&self, len: u64, change: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        let path = self.path.display();
        if !self.is_writable {
            bail!(ReadOnly, "{path}: the file was opened for reading");
        }
        let mut bytes = self.content.bytes.write();
        let missing = (len as usize).saturating_sub(bytes.len());
        if len > FILE_LEN_MAX || bytes.try_reserve(missing).is_err() {
            bail!(NoSpace, "{path}: there is no memory for {len} bytes");
        }
        // In a debug build, this is much faster than `resize`.
        bytes.append(&mut vec![0; missing]);
        change(&mut bytes);
        Ok(())
    }
}

impl File for MemoryFile {
    fn len(&self) -> Result<u64> {
        Ok(self.content.bytes.read().len() as u64)
    }

    fn read_at(&self, buffer: &mut [u8], at: u64) -> Result<usize> {
        let bytes = self.content.bytes.read();
        let found = &bytes[at.min(bytes.len() as u64) as usize..];
        let len = found.len().min(buffer.len());
        buffer[..len].copy_from_slice(&found[..len]);
        Ok(len)
    }

    fn write_at(&self, new: &[u8], at: u64) -> Result<()> {
        if new.is_empty() {
            return self.reserve(0);
        }
        let end = at.saturating_add(new.len() as u64);
        self.change(end, |bytes| {
            bytes[at as usize..end as usize].copy_from_slice(new)
        })
    }

    fn reserve(&self, len: u64) -> Result<()> {
        self.change(len, |_| {})
    }

    fn truncate(&self, len: u64) -> Result<()> {
        self.change(0, |bytes| {
            bytes.truncate(len.min(FILE_LEN_MAX) as usize);
            bytes.shrink_to_fit();
        })
    }

    fn sync(&self) -> Result<()> {
        self.ensure_linked()
    }

    fn ensure_linked(&self) -> Result<()> {
        if self.content.is_removed.load(SeqCst) {
            bail!(NotFound, "{}: the file was deleted", self.path.display());
        }
        Ok(())
    }
}

debug!(MemoryFile, |file| path: file.path);
