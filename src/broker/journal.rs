//! The broker's part in the journal: it knows which topics exist, and where their directories are.

use super::Broker;
use crate::disk::Directory;
use crate::error::unless;
use crate::health::Activity;
use crate::log::journal::{FileName, Journal, JournalView, PartitionKey, Store};
use crate::topic::{self, check_name};
use crate::{ErrorKind, Result};
use std::sync::Arc;

impl Broker {
    /// Replays what a crash has left in the journal. This comes before any partition is opened.
    pub(super) fn open_journal(&self) -> Result<()> {
        let (directory, shared) = (&self.inner.directory, &self.inner.shared);
        if self.is_read_only() {
            let view = JournalView::read(directory.clone())?;
            // The records in the partitions' own files can still be read.
            if let Some(damage) = &view.damage {
                self.monitor().failed_once(Activity::Open, damage);
            }
            shared.journal_view.get_or_init(|| view);
        } else {
            let find = |key: &_| find_partition(&**directory, key);
            let store = Store::open(directory.clone(), shared, &find)?;
            shared.journal.get_or_init(|| Journal::new(store));
        }
        Ok(())
    }

    /// Replays and removes the journal of a broker that has worked alone, and now starts in a
    /// cluster. A cluster keeps no such journal, so nothing could replay it later.
    pub(super) fn retire_journal(&self) -> Result<()> {
        let (directory, shared) = (&self.inner.directory, &self.inner.shared);
        if self.is_read_only() || FileName::list(&**directory)?.is_empty() {
            return Ok(());
        }
        let find = |key: &_| find_partition(&**directory, key);
        Store::open(directory.clone(), shared, &find)?.erase_all()?;
        if !FileName::list(&**directory)?.is_empty() {
            bail!(
                Io,
                "{}: the journal that a crash has left cannot be replayed for all partitions. Open \
                 the broker without a cluster to see why",
                directory.path().display()
            );
        }
        Ok(())
    }

    /// Fails if a partition lacks records that only the journal has, or if that is unknown.
    pub(crate) fn ensure_journal_is_replayed(&self) -> Result<()> {
        let (directory, shared) = (&self.inner.directory, &self.inner.shared);
        let view = shared.with_files(|| JournalView::read(directory.clone()))?;
        view.damage.clone().map_or(Ok(()), Err)?;
        view.partitions().try_for_each(|key| {
            let checked = shared.with_files(|| match find_partition(&**directory, key)? {
                Some(partition) => view.ensure_replayed(key, &partition),
                None => Ok(()),
            });
            // The topic is being deleted, or the caller finds out itself what is missing.
            let checked = unless(ErrorKind::NotFound, checked);
            checked.map(drop).map_err(|error| error.at(&key.id))
        })
    }

    /// Removes the journal after the partitions were closed. It stays if one of them has failed.
    pub(super) fn close_journal(&self) {
        if let Some(journal) = self.inner.shared.journal.get()
            && let Err(error) = journal.store.erase_all()
        {
            self.monitor().failed_once(Activity::Deletion, &error);
        }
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
        Ok((directory, id, _)) if id == key.topic_id => {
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
