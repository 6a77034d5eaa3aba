//! Replacing the log of a partition by another one, as a whole or not at all.
//!
//! A cluster puts an empty log in its place when a replica is deleted, or is so far behind that the
//! leader has deleted its next records. It writes a full one when it repairs damage. Handles are
//! routed then, and find the new log by themselves.

use crate::error::unless;
use crate::sys::disk::Directory;
use crate::{ErrorKind, Result};
#[cfg(feature = "cluster")]
use {super::Topic, crate::storage::log::Log, std::sync::Arc};

/// Ends the name of the directory in which a [`Replacement`] is written.
#[cfg(feature = "cluster")]
const UNFINISHED_SUFFIX: &str = "~repair";

/// A log that is written beside that of a partition, in order to take its place.
///
/// If it is dropped before [`Replacement::commit`], its files are removed.
#[cfg(feature = "cluster")]
pub(crate) struct Replacement {
    topic: Topic,
    log: Arc<Log>,
}

#[cfg(feature = "cluster")]
impl Replacement {
    pub(crate) fn log(&self) -> &Arc<Log> {
        &self.log
    }

    /// Syncs and closes the new log, and puts it in the place of the old one. The caller must keep
    /// writers away from the partition meanwhile.
    pub(crate) fn commit(&self) -> Result<()> {
        if !self.log.close()? {
            bail!(Closed, "the topic was closed or deleted");
        }
        let partition = self.log.id.partition;
        self.topic.replace_log(partition, |directory, new| {
            directory.rename(&format!("{partition}{UNFINISHED_SUFFIX}"), new)
        })
    }
}

#[cfg(feature = "cluster")]
impl Drop for Replacement {
    fn drop(&mut self) {
        self.topic.abandon_replacement();
        // After an error, the next replacement or the next start removes the files.
        let _ = self.topic.remove_unfinished_replacements();
    }
}

#[cfg(feature = "cluster")]
impl Topic {
    /// Begins an empty log for a partition. A topic can have only one replacement at a time.
    pub(crate) fn begin_replacement(&self, partition: u32) -> Result<Replacement> {
        self.remove_unfinished_replacements()?;
        let inner = &*self.inner;
        let mut slot = inner.replacement.lock();
        self.check()?;
        let name = format!("{partition}{UNFINISHED_SUFFIX}");
        let directory = self.directory()?.create_directory(&name)?;
        let id = (self.name(), partition).into();
        let log = Log::open(directory, id, self.options(), &inner.shared)?;
        *slot = Some(log.clone());
        let topic = self.clone();
        Ok(Replacement { topic, log })
    }

    /// Removes the files of replacements that were not committed. None may be in use.
    pub(crate) fn remove_unfinished_replacements(&self) -> Result<()> {
        // The next topic of this name has its files in the same place. A deletion waits for this
        // lock.
        let _slot = self.inner.replacement.lock();
        self.check()?;
        let directory = self.directory()?;
        let names = directory.names()?;
        let mut unfinished = names
            .iter()
            .filter(|name| name.ends_with(UNFINISHED_SUFFIX));
        unfinished.try_for_each(|name| directory.remove_directory(name))
    }

    /// Replaces the log of a partition by an empty one, which begins at `offset`.
    pub(crate) fn renew_log(&self, partition: u32, offset: u64) -> Result<()> {
        self.replace_log(partition, |directory, new| {
            Log::create_at(&directory.create_directory(new)?, offset)
        })
    }

    /// `provide` gets the directory of the topic, and puts the new log there under the given name.
    fn replace_log(
        &self,
        partition: u32,
        provide: impl FnOnce(&dyn Directory, &str) -> Result<()>,
    ) -> Result<()> {
        let slot = self.slot(partition);
        let mut slot = slot.lock();
        // The next topic of this name has its files in the same place. A deletion waits for this
        // lock.
        self.check()?;
        let old = slot.take().inspect(|log| log.abandon());
        let result = self.replace_files(partition, provide);
        // A waker may open the new log.
        drop(slot);
        old.iter().for_each(|log| log.bounds.wake_all());
        result
    }

    fn replace_files(
        &self,
        partition: u32,
        provide: impl FnOnce(&dyn Directory, &str) -> Result<()>,
    ) -> Result<()> {
        let directory = &**self.directory()?;
        finish_renewal(directory, partition)?;
        // A power cut must not bring back the mark of an earlier replacement.
        directory.sync()?;
        let [_, new, old] = directory_names(partition);
        provide(directory, &new)?;
        directory.sync()?;
        // This says that the new log is complete, and that the old one may lack files. Renaming
        // the old directory would fail in the lower layer of an overlay file system.
        directory.create_directory(&old)?;
        finish_renewal(directory, partition)
    }
}

/// The directories of a partition: the one that is used, the one that takes its
/// place, and the mark which says that the replacement has begun.
fn directory_names(partition: u32) -> [String; 3] {
    // Not `0-old`: an operator may keep files under such a name.
    [
        partition.to_string(),
        format!("{partition}~new"),
        format!("{partition}~old"),
    ]
}

/// Finishes a replacement that a crash has cut off, or undoes it.
pub(super) fn finish_renewal(topic: &dyn Directory, partition: u32) -> Result<()> {
    let [name, new, old] = directory_names(partition);
    let exists = |name: &str| {
        unless(ErrorKind::NotFound, topic.open_directory(name)).map(|directory| directory.is_some())
    };
    if exists(&old)? {
        if exists(&new)? {
            topic.sync()?;
            unless(ErrorKind::NotFound, topic.remove_directory(&name))?;
            topic.sync()?;
            topic.rename(&new, &name)?;
        }
        // Also if an earlier process has renamed it.
        topic.sync()?;
        return topic.remove_directory(&old);
    }
    if exists(&new)? {
        topic.remove_directory(&new)
    } else {
        Ok(())
    }
}

#[cfg(all(test, feature = "sim"))]
mod tests {
    use super::*;
    use crate::sys::disk::SimDisk;

    #[test]
    fn directories_of_an_operator_stay() -> Result<()> {
        for left_over in ["0~new", "0~old"] {
            let topic = SimDisk::new(1).root();
            ["0", "0-new", "0-old", left_over]
                .iter()
                .try_for_each(|name| topic.create_directory(name).map(drop))?;
            finish_renewal(&*topic, 0)?;
            assert_eq!(topic.names()?, ["0", "0-new", "0-old"]);
        }
        Ok(())
    }
}
