//! Puts a snapshot together from its chunks, which may be lost, repeated or late.

use crate::cluster::message::SnapshotChunk;
use crate::cluster::types::Types;
use openraft::alias::InstantOf;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// The chunks are dropped if the leader has sent none for this long.
const IDLE_MAX: Duration = Duration::from_secs(60);

/// The snapshot that a replica is receiving, if any.
#[derive(Default)]
pub(crate) struct IncomingSnapshot(Mutex<Option<Transfer>>);

struct Transfer {
    /// The length and the checksum of the whole snapshot.
    id: (u64, u32),
    /// The start of the snapshot. It grows as chunks arrive, whatever length they claim.
    bytes: Arc<Vec<u8>>,
    hasher: crc32fast::Hasher,
    last_chunk_at: InstantOf<Types>,
}

impl IncomingSnapshot {
    /// Adds a chunk, if it is the next one. A chunk of another snapshot starts a new transfer.
    ///
    /// Returns the whole snapshot, or else the position of the next chunk.
    pub(crate) fn add(&self, chunk: SnapshotChunk) -> Result<Arc<Vec<u8>>, u64> {
        let id = (chunk.len, chunk.crc);
        let mut present = self.0.lock();
        present.take_if(|transfer| transfer.id != id);
        let transfer = present.get_or_insert_with(|| Transfer {
            id,
            bytes: Arc::default(),
            hasher: crc32fast::Hasher::new(),
            last_chunk_at: Types::now(),
        });
        transfer.last_chunk_at = Types::now();
        if chunk.position == transfer.bytes.len() as u64 && !chunk.bytes.is_empty() {
            transfer.hasher.update(&chunk.bytes);
            Arc::make_mut(&mut transfer.bytes).extend_from_slice(&chunk.bytes);
        }
        let len = transfer.bytes.len() as u64;
        if len < chunk.len {
            return Err(len);
        }
        if (len, transfer.hasher.clone().finalize()) != id {
            // A chunk was damaged on its way, so start again.
            *present = None;
            return Err(0);
        }
        Ok(transfer.bytes.clone())
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }

    /// Frees the memory of a transfer that no leader continues.
    pub(crate) fn clear_if_abandoned(&self) {
        let mut present = self.0.lock();
        present.take_if(|transfer| Types::now() - transfer.last_chunk_at > IDLE_MAX);
    }
}
