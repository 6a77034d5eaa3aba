//! The rules of Windows for open files, on the simulated disk.
//!
//! These are the strictest ones, which apply to FAT and to older versions of Windows. There is no
//! rule for mapped files, which Windows cannot cut: no file is mapped there or here.

use super::{Change, Entry, Names, Operation, SimDirectory, State, failed, join};
use crate::sys::disk::portable::Windows;
use crate::{Error, ErrorKind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

/// The virus scanner begins to hold a file before one in so many operations on files.
const SCAN_PERIOD: u8 = 8;
/// It holds a file for at most so many operations, and then lets the next one pass.
const SCAN_OPERATIONS_MAX: u8 = 3;

/// What the rules of Windows add to the state of a disk.
#[derive(Clone, Default)]
pub(super) struct Rules {
    /// The files that were deleted and are still open, with the directory and the name they keep.
    deleted: BTreeMap<usize, (usize, String)>,
    /// The files that the scanner holds, and how many more operations on each are refused.
    scanned: BTreeMap<usize, u8>,
}

/// What an operation wants to do with a name.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Access {
    Open,
    Rename,
    /// Another file is to get the name.
    Replace,
    Remove,
}

/// Attached to the error of an operation that was refused because a file is open.
struct Busy;

impl Rules {
    pub(super) fn delete_on_close(&mut self, file: usize, directory: usize, name: String) {
        self.deleted.insert(file, (directory, name));
    }

    pub(super) fn is_deleted(&self, file: usize) -> bool {
        self.deleted.contains_key(&file)
    }

    /// Notes that the last handle of a file was closed. Returns the name that goes now, if any.
    pub(super) fn close(&mut self, file: usize) -> Option<(usize, String)> {
        self.deleted.remove(&file)
    }

    /// Removes the names of deleted files from `directories`, as the end of the process does.
    pub(super) fn close_all(&self, directories: &mut [Names]) {
        for (directory, name) in self.deleted.values() {
            let names = &mut directories[*directory];
            names.live.remove(name);
            names.changes.push(Change::Remove(name.clone()));
        }
    }
}

/// Leaves one name to each file that was being moved to the root when the power was cut.
pub(super) fn keep_moves_atomic(directories: &mut [Names]) {
    let (root, others) = directories.split_first_mut().expect("there is a root");
    let file_of = |entry: &Entry| match entry {
        Entry::File(file) => Some(*file),
        Entry::Directory(_) => None,
    };
    let entries = others.iter().flat_map(|names| names.live.values());
    let stayed: BTreeSet<_> = entries.filter_map(file_of).collect();
    (root.live).retain(|_, entry| file_of(entry).is_none_or(|file| !stayed.contains(&file)));
    root.synced.clone_from(&root.live);
}

impl State {
    /// Fails if the disk has the rules of Windows, and they forbid this access now.
    pub(super) fn refuse_busy(&mut self, path: &Path, access: Access) -> Result<()> {
        if self.windows.is_none() {
            return Ok(());
        }
        let reason = match (self.entry(path), access) {
            (Some(Entry::File(file)), _) => self.reason_to_refuse(file, access),
            (Some(Entry::Directory(directory)), Access::Rename | Access::Remove) => self
                .is_in_use(directory)
                .then_some("the directory has an open file or a lock"),
            _ => None,
        };
        reason.map_or(Ok(()), |reason| {
            Err(failed(path, ErrorKind::Locked, reason).attach(Busy))
        })
    }

    fn reason_to_refuse(&mut self, file: usize, access: Access) -> Option<&'static str> {
        let rules = self.windows.as_mut()?;
        if rules.is_deleted(file) {
            return Some("the file was deleted, and is still open");
        }
        if access == Access::Replace && self.files[file].open_count > 0 {
            return Some("an open file cannot be replaced");
        }
        let refusals = match rules.scanned.remove(&file) {
            Some(refusals) => refusals,
            None if self.random.u8(..SCAN_PERIOD) == 0 => self.random.u8(1..=SCAN_OPERATIONS_MAX),
            None => 0,
        };
        rules.scanned.insert(file, refusals.checked_sub(1)?);
        Some("a virus scanner holds the file")
    }

    /// Whether a directory has a lock or an open file, at any depth.
    fn is_in_use(&self, directory: usize) -> bool {
        self.locked.contains(&directory)
            || (self.directories[directory].live.values()).any(|&entry| match entry {
                Entry::File(file) => self.files[file].open_count > 0,
                Entry::Directory(directory) => self.is_in_use(directory),
            })
    }
}

impl Windows for SimDirectory {
    fn is_busy(&self, error: &Error) -> bool {
        error.attachment::<Busy>().is_some()
    }

    /// The simulated scanner counts operations, not time.
    fn sleep(&self, _delay: Duration) {}

    fn discard(&self, name: &str, prefix: &str) -> Result<()> {
        let path = join(&self.path, name);
        let deleted = {
            let state = &mut *self.disk.enter();
            state.refuse_busy(&path, Access::Rename)?;
            // For the user of the disk, this is the removal.
            state.begin(Operation::Remove, &path)?;
            let (file, directory) = (state.file(&path)?, state.directory(&self.path)?);
            let deleted = format!("{prefix}{file}");
            if directory == 0 {
                state.change(0, Change::Rename(name.to_owned(), deleted.clone()));
            } else {
                let names = &mut state.directories[directory];
                names.live.remove(name);
                names.changes.push(Change::Remove(name.to_owned()));
                state.change(0, Change::Create(deleted.clone(), Entry::File(file)));
            }
            deleted
        };
        let mut state = self.disk.enter();
        let path = join(Path::new("/"), &deleted);
        if state.file(&path).is_ok() && state.begin(Operation::Remove, &path).is_ok() {
            state.remove(0, deleted);
        }
        Ok(())
    }
}
