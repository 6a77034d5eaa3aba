//! The partitions in which this broker has found damage, until they are repaired.

use crate::Error;
use crate::cluster::metadata::Metadata;
use crate::cluster::replica_log::PartitionKey;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The damaged partitions of this broker. The list is not stored: after a restart, a reader or the
/// periodic scan finds the damage again.
pub(crate) struct DamageList {
    broker: u32,
    metadata: Arc<Metadata>,
    /// The offset before which each partition is known to be intact.
    partitions: Mutex<BTreeMap<PartitionKey, u64>>,
}

impl DamageList {
    pub(crate) fn new(broker: u32, metadata: Arc<Metadata>) -> Self {
        Self {
            broker,
            metadata,
            partitions: Mutex::default(),
        }
    }

    /// Notes that a read of a partition has failed with `Corrupt`.
    pub(crate) fn note(&self, key: PartitionKey, error: &Error) {
        let mut partitions = self.partitions.lock();
        if partitions.contains_key(&key) {
            return;
        }
        partitions.insert(key, 0);
        drop(partitions);
        let (broker, shard) = (self.broker, self.metadata.shard_of(key));
        tracing::warn!(broker, shard, %error, "a partition is damaged, and will be repaired");
    }

    /// Notes where the damage begins, so that the next attempt to repair it need not search.
    pub(crate) fn locate(&self, key: PartitionKey, offset: u64) {
        self.partitions.lock().insert(key, offset);
    }

    pub(crate) fn remove(&self, key: PartitionKey) {
        self.partitions.lock().remove(&key);
    }

    /// Each partition, with the offset before which it is intact.
    pub(crate) fn all(&self) -> BTreeMap<PartitionKey, u64> {
        self.partitions.lock().clone()
    }
}
