//! Deleting a topic, as a whole or not at all, without renaming its directory.
//!
//! A directory cannot be renamed if it is a mount point or belongs to the lower layer of an overlay
//! file system. Renaming a link would leave the records on the other disk. So the topic ends when
//! its file `topic` is renamed, and the directory is emptied afterwards:
//!
//! ```text
//!     ~gone-orders            an empty file, so that the next start need not search all topics
//!     orders/topic-deleted    the directory is no topic. This file is removed last
//! ```

use super::{FILE, create_partitions, unnamed};
use crate::error::unless;
use crate::storage::log::journal::FileName;
use crate::sys::disk::Directory;
use crate::{ErrorKind, Result};

/// The file `topic` of a deleted topic.
pub(super) const DELETED_FILE: &str = "topic-deleted";
/// With the longest name of a topic, this makes the 255 bytes that file systems allow.
const NOTE_PREFIX: &str = "~gone-";

/// The topic whose deletion may be unfinished, if `file` is such a note.
pub(crate) fn noted_topic(file: &str) -> Option<&str> {
    let name = file.strip_prefix(NOTE_PREFIX)?;
    super::check_name(name).is_ok().then_some(name)
}

/// Marks the topic as deleted. The mark survives a power cut once the directory is synced.
pub(super) fn begin(parent: &dyn Directory, name: &str, directory: &dyn Directory) -> Result<()> {
    // A deletion has to work on a full disk. If it is interrupted then, the files stay until the
    // name is used again.
    let note = parent.create(&format!("{NOTE_PREFIX}{name}"));
    if unless(ErrorKind::NoSpace, note)?.is_some() {
        parent.sync()?;
    }
    match unless(ErrorKind::NotFound, directory.rename(FILE, DELETED_FILE))? {
        Some(()) => Ok(()),
        // The topic is damaged: it has lost its settings.
        None => directory.create(DELETED_FILE).map(drop),
    }
}

/// Removes what is left of a deleted topic of this name. A topic that exists is not touched.
///
/// Returns whether the directory of a deleted topic was found.
pub(crate) fn finish(parent: &dyn Directory, name: &str) -> Result<bool> {
    let mut is_deleted = false;
    let note = format!("{NOTE_PREFIX}{name}");
    let has_note = unless(ErrorKind::NotFound, parent.open_read_only(&note))?.is_some();
    if let Some(directory) = unless(ErrorKind::NotFound, parent.open_directory(name))? {
        let names = contents(&*directory)?;
        let has = |file: &str| names.iter().any(|name| name == file);
        is_deleted = has(DELETED_FILE) && !has(FILE) || has_note && names.is_empty();
        if is_deleted {
            // A power cut must not bring the topic back with a part of its files.
            directory.sync()?;
            if let Err(error) = empty(&*directory, &names) {
                // If possible, the name becomes free, and the next start tries again.
                let id = u128::from(crc32fast::hash(name.as_bytes()));
                let _ = parent.rename(name, &unnamed(id));
                return Err(error);
            }
            // A mount point stays. It is empty, and a new topic can use it.
            let stays = parent.remove_directory(name).is_err();
            if stays && !FileName::list(parent)?.is_empty() {
                // The note stays as well. Without it, a replay of the journal would take the empty
                // directory for a disk that is not mounted, and keep the entries for ever.
                return Ok(true);
            }
        }
    }
    if has_note {
        parent.sync()?;
        parent.remove(&note)?;
    }
    Ok(is_deleted)
}

fn empty(directory: &dyn Directory, names: &[String]) -> Result<()> {
    for name in names.iter().filter(|name| *name != DELETED_FILE) {
        remove_entry(directory, name)?;
    }
    // Partitions without either file would look like a damaged topic.
    directory.sync()?;
    unless(ErrorKind::NotFound, directory.remove(DELETED_FILE))?;
    directory.sync()
}

/// Removes up to `count` entries of a directory that is no topic, and then the directory if it is
/// empty. It may be a link, whose removal alone would leave the records on the other disk.
pub(crate) fn remove_unnamed(parent: &dyn Directory, name: &str, count: usize) -> Result<()> {
    let Some(directory) = unless(ErrorKind::NotFound, parent.open_directory(name))? else {
        return Ok(());
    };
    let entries = contents(&*directory)?;
    for entry in entries.iter().take(count) {
        remove_entry(&*directory, entry)?;
    }
    if entries.len() <= count {
        drop(directory);
        parent.remove_directory(name)?;
    }
    Ok(())
}

fn remove_entry(directory: &dyn Directory, name: &str) -> Result<()> {
    match unless(ErrorKind::NotFound, directory.open_directory(name))? {
        Some(_) => directory.remove_directory(name),
        None => directory.remove(name),
    }
}

/// The names in a directory, except the one that the root of a file system always has.
pub(super) fn contents(directory: &dyn Directory) -> Result<Vec<String>> {
    let mut names = directory.names()?;
    names.retain(|name| name != "lost+found");
    Ok(names)
}

/// Creates a topic in an empty directory that exists, such as a mount point. The directory looks
/// like a deleted topic until it is complete, so [`finish`] cleans up after a crash.
pub(super) fn create_in_place(
    parent: &dyn Directory,
    name: &str,
    directory: &dyn Directory,
    settings: &str,
    partition_count: u32,
) -> Result<()> {
    parent.create(&format!("{NOTE_PREFIX}{name}"))?;
    parent.sync()?;
    let file = directory.create(DELETED_FILE)?;
    file.write_at(settings.as_bytes(), 0)?;
    file.sync()?;
    directory.sync()?;
    create_partitions(directory, 0..partition_count)?;
    directory.sync()?;
    directory.rename(DELETED_FILE, FILE)?;
    directory.sync()
}
