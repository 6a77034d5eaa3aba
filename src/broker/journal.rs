//! The broker's part in the journal: it knows which topics exist, and where their directories are.

use super::Broker;
use crate::broker::topic::{self, check_name, deletion};
use crate::error::unless;
use crate::storage::log::journal::{Journal, JournalView, PartitionKey, Store};
use crate::sys::disk::Directory;
use crate::sys::health::Activity;
use crate::{ErrorKind, Result};
use std::collections::BTreeMap;
use std::sync::Arc;

impl Broker {
    /// Replays what a crash has left in the journal. This comes before any partition is opened.
    pub(super) fn open_journal(&self) -> Result<()> {
        let (directory, shared) = (self.files()?, &self.inner.shared);
        if self.is_read_only() {
            let view = JournalView::read(directory.clone())?;
            // The records in the partitions' own files can still be read.
            if let Some(damage) = &view.damage {
                self.monitor().failed_once(Activity::Open, damage);
            }
            shared.journal_view.get_or_init(|| view);
        } else {
            let store = self.replay_journal()?;
            shared.journal.get_or_init(|| Journal::new(store));
        }
        Ok(())
    }

    /// Replays and removes the journal of a broker that has worked alone, and now starts in a
    /// cluster. A cluster keeps no such journal, so nothing could replay it later.
    pub(super) fn retire_journal(&self) -> Result<()> {
        if self.is_read_only() {
            return Ok(());
        }
        self.replay_journal()?.erase_all().map_err(|error| {
            let message = format!(
                "the journal has to be replayed before the broker founds a cluster, so open the \
                 broker alone and close it first: {error}"
            );
            error.restate(error.kind(), message)
        })
    }

    fn replay_journal(&self) -> Result<Arc<Store>> {
        let directory = self.files()?;
        let find = |key: &PartitionKey| match find_partition(&**directory, key) {
            // A deletion on a full disk leaves no note, so it may still be unfinished.
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let is_deleted = deletion::finish(&**directory, &key.id.topic)?;
                if is_deleted { Ok(None) } else { Err(error) }
            }
            found => found,
        };
        Store::open(directory.clone(), &self.inner.shared, &find)
    }

    /// The directories of the partitions that lack records which only the journal has, with these
    /// records. The keys are the ids of the topics and the numbers of the partitions.
    ///
    /// # Errors
    /// `Corrupt` if the journal is damaged, because records may be missing then.
    pub(crate) fn journal_overlays(&self) -> Result<BTreeMap<(u128, u32), Arc<dyn Directory>>> {
        let (directory, shared) = (self.files()?, &self.inner.shared);
        let view = shared.with_files(|| JournalView::read(directory.clone()))?;
        view.damage.clone().map_or(Ok(()), Err)?;
        let mut overlays = BTreeMap::new();
        for key in view.partitions() {
            let overlay = shared.with_files(|| {
                let Some(real) = find_partition(&**directory, key)? else {
                    return Ok(None);
                };
                let overlay = view.lay_over(key, real.clone())?;
                Ok((!Arc::ptr_eq(&overlay, &real)).then_some(overlay))
            });
            // The topic is being deleted, or the caller finds out itself what is missing.
            let overlay = unless(ErrorKind::NotFound, overlay).map_err(|it| it.at(&key.id))?;
            let id = (key.topic_id, key.id.partition);
            overlays.extend(overlay.flatten().map(|overlay| (id, overlay)));
        }
        Ok(overlays)
    }

    /// Removes the journal after the partitions were closed, which has had the result `closed`. It
    /// stays if one of them has failed.
    ///
    /// # Errors
    /// That of `closed`. Otherwise `Poisoned` if a partition is not complete without the journal.
    pub(super) fn close_journal(&self, closed: Result<()>) -> Result<()> {
        let Some(journal) = self.inner.shared.journal.get() else {
            return closed;
        };
        let Err(error) = journal.store.erase_all() else {
            return closed;
        };
        if closed.is_ok() && error.kind() == ErrorKind::Poisoned {
            // A partition that is not open needs its entries. The reason may be gone by now.
            return self.replay_journal()?.erase_all();
        }
        self.monitor().failed_once(Activity::Deletion, &error);
        closed
    }
}

/// The directory of a partition. `None`: its topic was deleted.
fn find_partition(
    parent: &dyn Directory,
    key: &PartitionKey,
) -> Result<Option<Arc<dyn Directory>>> {
    let name = &*key.id.topic;
    check_name(name)?;
    match topic::read(parent, name) {
        Ok((directory, topic)) if topic.id == key.topic_id => {
            let number = key.id.partition.to_string();
            directory.open_directory(&number).map(Some)
        }
        Ok(_) => Ok(None),
        // If the name is there, it may be a link or a mount point whose disk comes back later.
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && !parent.names()?.iter().any(|other| other == name) =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}
