//! The directory of a broker in a cluster: who may open it, and how the catalog changes its topics.

use super::*;
#[cfg(feature = "cluster")]
use crate::storage::log::{Log, shared::SpaceAdvice};

#[cfg(feature = "cluster")]
use crate::broker::replication::{Replication, diverged};
#[cfg(feature = "cluster")]
use crate::broker::topic::{STEP_PARTITIONS, unnamed};
use std::fmt;
#[cfg(feature = "cluster")]
use std::ops::Range;

/// The directory in which a broker of a cluster stores its shards. No topic can have this name.
pub(crate) const CLUSTER_DIRECTORY: &str = "~cluster";

/// In a backup, [`CLUSTER_DIRECTORY`] has this file in place of the replicas.
pub(crate) const CATALOG_COPY: &str = "catalog";

/// Connects a broker with others. `cluster` implements this.
pub(crate) trait Peers: fmt::Debug + Send + Sync {
    /// Returns when the broker has all changes that the others have made.
    fn join(&self, broker: &Broker) -> Result<()>;
}

impl BrokerOptions {
    /// Fails if the directory belongs to a broker of a cluster, and this one would be alone.
    pub(super) fn check_peers(&self, directory: &dyn Directory) -> Result<()> {
        if self.peers.is_none() && cluster_directory(directory)?.is_some() {
            let path = directory.path().to_owned();
            return Err(Cause::OpenedWithoutCluster { path }.into());
        }
        Ok(())
    }
}

/// The directory with the shards, if `directory` belongs to a broker of a cluster.
fn cluster_directory(directory: &dyn Directory) -> Result<Option<Arc<dyn Directory>>> {
    let open = || {
        let cluster = directory.open_directory(CLUSTER_DIRECTORY)?;
        // It is empty if the first start has failed.
        let is_used = !cluster.names()?.is_empty();
        Ok(is_used.then_some(cluster))
    };
    Ok(unless(ErrorKind::NotFound, open())?.flatten())
}

/// The directory with the shards of a broker that another process runs.
pub(super) struct ViewedCluster(Arc<dyn Directory>);

impl PartitionSource for ViewedCluster {
    /// Fails if the broker has no replica of the partition, whose log would look empty.
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        let shard = self
            .0
            .open_directory(&topic.shard_of(partition).to_string());
        if unless(ErrorKind::NotFound, shard)?.is_none() {
            let topic = topic.name().to_owned();
            return Err(Cause::OnOtherBrokers { topic, partition }.into());
        }
        topic.log(partition).map(Partition::local)
    }
}

impl Broker {
    /// The directory that a backup reads.
    pub(crate) fn directory_for_backup(&self) -> Result<Arc<dyn Directory>> {
        self.check()?;
        Ok(self.inner.directory.clone())
    }

    /// The directory with the shards, if the broker belongs to a cluster. It may be open for reading.
    pub(crate) fn cluster_directory(&self) -> Result<Option<Arc<dyn Directory>>> {
        cluster_directory(&*self.inner.directory)
    }

    /// Lets a broker that only reads find out whether the writer is in a cluster.
    pub(super) fn note_viewed_cluster(&self) -> Result<()> {
        if self.is_read_only()
            && let Some(cluster) = cluster_directory(&*self.inner.directory)?
        {
            self.inner
                .viewed_cluster
                .get_or_init(|| Arc::new(ViewedCluster(cluster)));
        }
        Ok(())
    }

    /// Fails if this process only reads the directory of a broker of a cluster. It would find no
    /// groups, or the offsets from before the cluster was founded.
    pub(super) fn ensure_groups_to_view(&self) -> Result<()> {
        if self.inner.viewed_cluster.get().is_some() {
            let path = self.inner.directory.path().to_owned();
            return Err(Cause::GroupsOfCluster { path }.into());
        }
        Ok(())
    }

    /// Whether the broker is one of several, or is connected to others.
    #[inline]
    pub(crate) fn is_replicated(&self) -> bool {
        cfg!(any(feature = "cluster", feature = "client")) && self.inner.backend.get().is_some()
    }

    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(crate) fn downgrade(&self) -> WeakBroker {
        WeakBroker(Arc::downgrade(&self.inner))
    }

    /// Fails if something other than a topic has this name in the directory.
    #[cfg(feature = "cluster")]
    pub(crate) fn ensure_no_foreign_file(&self, name: &str) -> Result<()> {
        let (mut topics, directory) = (self.lock_topics_for(name)?, &self.inner.directory);
        let names = self.inner.shared.with_files(|| directory.names())?;
        let is_taken =
            directory.open_directory(name).is_ok() || names.iter().any(|other| other == name);
        if is_taken && self.find_locked(name, &mut topics)?.is_none() {
            bail!(
                InvalidInput,
                "{} is there already, and is no topic of this name",
                directory.path().join(name).display()
            );
        }
        Ok(())
    }
}

/// A broker that may have been dropped.
#[cfg(any(feature = "cluster", feature = "client"))]
#[derive(Clone, Default)]
pub(crate) struct WeakBroker(std::sync::Weak<Inner>);

#[cfg(any(feature = "cluster", feature = "client"))]
impl WeakBroker {
    /// # Errors
    /// `Closed` if the broker was dropped.
    pub(crate) fn upgrade(&self) -> Result<Broker> {
        self.0
            .upgrade()
            .map(|inner| Broker { inner })
            .ok_or_else(closed)
    }
}

/// The node cannot go on without the broker, so the handles that are left have to fail.
impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(backend) = self.backend.get() {
            backend.leave();
            let topics = self.topics.get_mut().values().flatten();
            topics.for_each(|topic| topic.disconnect(&closed()));
        }
    }
}

/// For the node. After a restart, it may apply the same change of a topic again.
#[cfg(feature = "cluster")]
impl Broker {
    /// Lets all changes go through the cluster from now on.
    pub(crate) fn replicate(
        &self,
        replication: Arc<impl Backend + Replication + 'static>,
    ) -> Result<()> {
        // A broker that founds a cluster brings along what its groups have committed.
        self.loaded_groups()?.replicate(replication.clone());
        self.inner.backend.get_or_init(|| replication);
        for topic in self.open_topics()? {
            self.connect_topic(&topic);
        }
        Ok(())
    }

    /// As [`Shared::advise_on_space`].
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
            self.inner.directory.clone(),
            self.inner
                .shared
                .lock
                .clone()
                .expect("the broker can write"),
        ))
    }

    pub(crate) fn apply_creation(&self, name: &str, definition: &TopicDefinition) -> Result<()> {
        // All brokers have agreed on the topic, so neither a limit nor a file may prevent it.
        let create = || self.create_here(name, definition, usize::MAX);
        let created = match create() {
            Err(error) if error.kind() == ErrorKind::InvalidInput && self.set_aside(name)? => {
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

    /// Renames a file or directory that has the name of a new topic, and is no topic. Returns
    /// whether there was one.
    fn set_aside(&self, name: &str) -> Result<bool> {
        let (mut topics, directory) = (self.lock_topics_for(name)?, &self.inner.directory);
        let names = self.inner.shared.with_files(|| directory.names())?;
        // Some file systems ignore the case of letters.
        let similar = names.iter().filter(|it| it.eq_ignore_ascii_case(name));
        let Some(found) = similar.max_by_key(|it| *it == name) else {
            return Ok(false);
        };
        if self.find_locked(found, &mut topics)?.is_some() {
            return Ok(false);
        }
        // The name is ASCII, and may have nearly all of the 255 bytes that file systems allow.
        let stem = &found[..found.len().min(200)];
        let mut candidates = (1..).map(|number: u64| format!("{stem}~foreign-{number}"));
        let new = candidates.find(|new| !names.iter().any(|it| it.eq_ignore_ascii_case(new)));
        let new = new.expect("there are more candidates than names");
        directory.rename(found, &new)?;
        directory.sync()?;
        drop(topics);
        tracing::warn!(
            target: "annals::cluster",
            topic = name,
            path = %directory.path().join(new).display(),
            "renamed a file or directory that had the name of a new topic"
        );
        Ok(true)
    }

    pub(crate) fn apply_alteration(&self, name: &str, definition: &TopicDefinition) -> Result<()> {
        let (topic, options) = (self.topic(name)?, definition.options);
        topic.extend_shards(&definition.shards);
        // If this comes again, the topic may have more partitions already.
        let options = options.partitions(options.partitions.max(topic.partition_count()));
        if options != topic.options() {
            topic.alter(|_| Ok(options), |_| Ok(()))?;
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
            None => Topic::prepare(&*self.inner.directory, id, numbers),
        };
        // The change of the topic creates what is missing, and reports what is wrong.
        let _ = prepare();
    }

    /// Removes some directories of a topic that was deleted in steps, or was never created.
    pub(crate) fn remove_partitions(&self, id: u128) {
        let (name, count) = (unnamed(id), STEP_PARTITIONS as usize);
        if let Err(error) = deletion::remove_unnamed(&*self.inner.directory, &name, count) {
            self.monitor().failed_once(Activity::Deletion, &error);
        }
    }
}
