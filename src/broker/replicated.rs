//! The directory of a broker in a cluster, and who may open it.

use super::{Broker, BrokerOptions, Inner};
use crate::broker::partition::Partition;
use crate::broker::topic::{PartitionSource, Topic};
use crate::error::unless;
use crate::sys::disk::Directory;
use crate::{Cause, ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use std::fmt;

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
struct ViewedCluster(Arc<dyn Directory>);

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
        Ok(self.files()?.clone())
    }

    /// The directory with the shards, if the broker belongs to a cluster. It may be open for reading.
    pub(crate) fn cluster_directory(&self) -> Result<Option<Arc<dyn Directory>>> {
        cluster_directory(&**self.files()?)
    }

    /// Lets a broker that only reads find out whether the writer is in a cluster.
    pub(super) fn note_viewed_cluster(&self) -> Result<()> {
        if self.is_read_only()
            && let Some(cluster) = cluster_directory(&**self.files()?)?
        {
            self.inner.views_cluster.store(true, Relaxed);
            self.inner
                .topics
                .set_source(Arc::new(ViewedCluster(cluster)))?;
        }
        Ok(())
    }

    /// Fails if this process only reads the directory of a broker of a cluster. It would find no
    /// groups, or the offsets from before the cluster was founded.
    pub(super) fn ensure_groups_to_view(&self) -> Result<()> {
        if self.inner.views_cluster.load(Relaxed) {
            let path = self.inner.path.clone();
            return Err(Cause::GroupsOfCluster { path }.into());
        }
        Ok(())
    }

    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(crate) fn downgrade(&self) -> WeakBroker {
        WeakBroker(Arc::downgrade(&self.inner))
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
            .ok_or_else(super::directory::closed)
    }
}

/// The node cannot go on without the broker, so the handles that are left have to fail.
impl Drop for Inner {
    fn drop(&mut self) {
        if let Some(backend) = self.backend.get() {
            backend.leave();
            self.topics.disconnect();
        }
    }
}
