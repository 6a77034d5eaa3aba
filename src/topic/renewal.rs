//! Replacing the log of a partition by an empty one, as a whole or not at all.
//!
//! A cluster does this when a replica is deleted, or is so far behind that the leader has deleted
//! its next records. Handles are routed then, and find the new log by themselves.

use crate::disk::Directory;
use crate::error::unless;
use crate::{ErrorKind, Result};

#[cfg(feature = "cluster")]
impl super::Topic {
    /// Replaces the log of a partition by an empty one, which begins at `offset`.
    pub(crate) fn renew_log(&self, partition: u32, offset: u64) -> Result<()> {
        let slot = self.slot(partition);
        let mut slot = slot.lock();
        // The next topic of this name has its files in the same place. A deletion waits for this
        // lock.
        self.check()?;
        let old = slot.take().inspect(|log| log.abandon());
        let result = self.renew_files(partition, offset);
        // A waker may open the new log.
        drop(slot);
        old.iter().for_each(|log| log.bounds.wake_all());
        result
    }

    fn renew_files(&self, partition: u32, offset: u64) -> Result<()> {
        let directory = &*self.inner.directory;
        finish_renewal(directory, partition)?;
        // A power cut must not bring back the mark of an earlier replacement.
        directory.sync()?;
        let [_, new, old] = directory_names(partition);
        crate::log::Log::create_at(&directory.create_directory(&new)?, offset)?;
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
    use crate::disk::SimDisk;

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
