//! What is different if the broker belongs to a cluster.
//!
//! Its committed offsets and its transactions are in the catalog, of which the backup gets a copy.
//! Its shards are applied independently, so one may lack what another one depends on. A running
//! broker makes up for that: between two steps of the backup, it waits until all its replicas have
//! caught up. A process that only reads the directory cannot do this.

use crate::Result;
use crate::broker::{Broker, CATALOG_COPY, CLUSTER_DIRECTORY};
#[cfg(feature = "cluster")]
use crate::cluster::CatalogCopy;
use crate::coordinator::Transactions;
use crate::sys::disk::Directory;
use std::sync::Arc;

/// The replicas of the broker that is being backed up.
pub(super) struct Replicas {
    broker: Broker,
    /// The directory `~cluster`.
    directory: Arc<dyn Directory>,
    /// What the backup is going to get.
    catalog: CatalogCopy,
}

impl Replicas {
    /// Returns `None` if the broker works alone.
    pub(super) fn find(broker: &Broker) -> Result<Option<Self>> {
        let Some(directory) = broker.cluster_directory()? else {
            return Ok(None);
        };
        Ok(Some(Self {
            broker: broker.clone(),
            catalog: super::retry(|| CatalogCopy::read(&directory))?,
            directory,
        }))
    }

    /// Waits until the files have all that the cluster has acknowledged so far, if the broker runs
    /// in this process.
    pub(super) fn catch_up(&self) -> Result<()> {
        // A replica may stop or resume during the barrier.
        self.broker.ensure_replicas_run()?;
        self.broker.barrier()?;
        self.broker.ensure_replicas_run()
    }

    /// Takes a new copy of the catalog. Afterwards, the partitions have all records that its
    /// offsets and transactions refer to.
    pub(super) fn copy_catalog(&mut self) -> Result<Transactions> {
        self.catch_up()?;
        self.catalog = CatalogCopy::read(&self.directory)?;
        self.catch_up()?;
        Ok(self.catalog.transactions())
    }

    /// Whether the catalog has a transactional id by now. Fails if a replica has come or gone since
    /// the last copy of the catalog, because its partitions may have been copied in part.
    pub(super) fn has_transactions(&self) -> Result<bool> {
        let present = CatalogCopy::read(&self.directory)?;
        if present.shards != self.catalog.shards {
            return Err(super::changed("a replica was added or deleted"));
        }
        Ok(present.transactions().iter().next().is_some())
    }

    /// Whether the broker has the partitions of a shard.
    pub(super) fn has(&self, shard: u32) -> bool {
        self.catalog.shards.contains(&shard)
    }

    /// Notes what may have changed while the partitions were copied. Call this afterwards.
    pub(super) fn finish(&mut self) -> Result<()> {
        super::retry(|| self.catalog.finish(&*self.directory))
    }

    /// Stores the copy of the catalog in a backup that has none.
    pub(super) fn install(self, target: &dyn Directory) -> Result<()> {
        let directory = target.create_directory(CLUSTER_DIRECTORY)?;
        self.catalog.write(directory, !self.broker.is_read_only())
    }
}

/// Whether a broker of a cluster has run in this directory.
pub(super) fn has_replicas(directory: &dyn Directory) -> Result<bool> {
    let names = directory.names()?;
    if !names.iter().any(|name| name == CLUSTER_DIRECTORY) {
        return Ok(false);
    }
    let names = directory.open_directory(CLUSTER_DIRECTORY)?.names()?;
    Ok(!names.iter().any(|name| name == CATALOG_COPY))
}

/// Stands in for the copy of a catalog, which this build cannot read.
#[cfg(not(feature = "cluster"))]
struct CatalogCopy {
    shards: std::collections::BTreeSet<u32>,
    never_exists: std::convert::Infallible,
}

#[cfg(not(feature = "cluster"))]
impl CatalogCopy {
    fn read(directory: &Arc<dyn Directory>) -> Result<Self> {
        let path = directory.path().to_owned();
        Err(crate::Cause::NeedsClusterFeature { path }.into())
    }

    fn transactions(&self) -> Transactions {
        match self.never_exists {}
    }

    fn finish(&mut self, _: &dyn Directory) -> Result<()> {
        match self.never_exists {}
    }

    fn write(self, _: Arc<dyn Directory>, _: bool) -> Result<()> {
        match self.never_exists {}
    }
}
