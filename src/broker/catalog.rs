//! What the node of a cluster does with its broker: the catalog changes the topics.

use super::directory::Creator;
use super::{Backend, Broker};
use crate::broker::group::Groups;
use crate::broker::replication::{Replication, diverged};
use crate::broker::topic::{Removal, STEP_PARTITIONS, Topic, deletion, unnamed};
use crate::error::unless;
use crate::storage::log::{Log, shared::SpaceAdvice};
use crate::storage::settings::TopicDefinition;
use crate::sys::disk::{Directory, Lock};
use crate::sys::health::Activity;
use crate::{ErrorKind, Result};
use std::ops::Range;
use std::sync::Arc;

/// After a restart, the node may apply the same change of a topic again.
impl Broker {
    /// Lets all changes go through the cluster from now on.
    pub(crate) fn replicate(
        &self,
        replication: Arc<impl Backend + Replication + 'static>,
    ) -> Result<()> {
        // A broker that founds a cluster brings along what its groups have committed.
        self.loaded_groups()?.replicate(replication.clone());
        self.inner.backend.get_or_init(|| replication.clone());
        self.inner.topics.set_source(replication)
    }

    /// Fails if something other than a topic has this name in the directory.
    pub(crate) fn ensure_no_foreign_file(&self, name: &str) -> Result<()> {
        self.directory()?.ensure_no_foreign_file(name)
    }

    /// As [`advise_on_space`](crate::storage::log::Shared::advise_on_space).
    pub(crate) fn advise_on_space<T>(
        &self,
        owner: impl Fn(&Arc<Log>) -> Option<T>,
    ) -> SpaceAdvice<T> {
        self.inner.shared.advise_on_space(owner)
    }

    /// The backend, if it has this type.
    #[cfg(feature = "http")]
    pub(crate) fn backend_as<T: 'static>(&self) -> Option<&T> {
        self.backend().as_any()?.downcast_ref()
    }

    pub(crate) fn groups_here(&self) -> &Arc<Groups> {
        &self.inner.groups
    }

    /// The directory, and the right to write to it.
    ///
    /// # Errors
    /// `ReadOnly` if the broker was opened for reading only.
    pub(crate) fn owned_directory(&self) -> Result<(Arc<dyn Directory>, Lock)> {
        self.inner.shared.check_writable()?;
        self.check()?;
        Ok((
            self.files()?.clone(),
            self.inner
                .shared
                .lock
                .clone()
                .expect("the broker can write"),
        ))
    }

    pub(crate) fn apply_creation(&self, name: &str, definition: &TopicDefinition) -> Result<()> {
        let directory = self.directory()?;
        let create = || directory.create(name, definition, Creator::Catalog);
        let created = match create() {
            Err(error)
                if error.kind() == ErrorKind::InvalidInput && directory.set_aside(name)? =>
            {
                create()
            }
            created => created,
        };
        match created {
            Err(error)
                if error.kind() == ErrorKind::AlreadyExists
                    && self.topic(name)?.id() == definition.id => {}
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {
                return Err(diverged(format_args!("it has another topic {name}")));
            }
            result => drop(result?),
        }
        Ok(())
    }

    pub(crate) fn apply_alteration(&self, name: &str, definition: &TopicDefinition) -> Result<()> {
        let (topic, options) = (self.topic(name)?, definition.options);
        topic.extend_shards(&definition.shards);
        // If this comes again, the topic may have more partitions already.
        let options = options.partitions(options.partitions.max(topic.partition_count()));
        let present = topic.definition();
        if options != present.options || definition.kafka_configs != present.kafka_configs {
            let change = |new: &mut TopicDefinition| {
                (new.options, new.kafka_configs) = (options, definition.kafka_configs.clone());
                Ok(())
            };
            topic.alter(change, |_| Ok(()))?;
        }
        Ok(())
    }

    pub(crate) fn apply_deletion(&self, name: &str, id: u128, removal: Removal) -> Result<()> {
        let topic = unless(ErrorKind::NotFound, self.topic(name))?.filter(|topic| topic.id() == id);
        topic.map_or(Ok(()), |_| self.remove_topic(name, removal).map(drop))
    }

    /// Creates directories for partitions that a topic is about to get.
    pub(crate) fn prepare_partitions(&self, name: &str, id: u128, numbers: Range<u32>) {
        let prepare = || match unless(ErrorKind::NotFound, self.topic(name))? {
            Some(topic) if topic.id() == id => topic.prepare_partitions(numbers),
            Some(_) => Ok(()),
            None => Topic::prepare(&**self.files()?, id, numbers),
        };
        // The change of the topic creates what is missing, and reports what is wrong.
        let _ = prepare();
    }

    /// Removes some directories of a topic that was deleted in steps, or was never created.
    pub(crate) fn remove_partitions(&self, id: u128) {
        let (name, count) = (unnamed(id), STEP_PARTITIONS as usize);
        let remove = |files: &Arc<dyn Directory>| deletion::remove_unnamed(&**files, &name, count);
        if let Err(error) = self.files().and_then(remove) {
            self.monitor().failed_once(Activity::Deletion, &error);
        }
    }
}
