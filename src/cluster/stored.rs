//! Reads the replicas in a directory without running them, for backups and for detaching.
//!
//! The state of a replica is its checkpoint and all later entries of its journal. Only the other
//! brokers could tell which of the last entries are committed. All of them are applied, because any
//! may have been acknowledged, and no caller was told that one has failed for certain.

use crate::broker::CATALOG_COPY;
use crate::broker::partition::Partition;
use crate::broker::replication::{CATALOG, Command};
use crate::broker::topology::process_of_checkpoints;
use crate::cluster::codec::Wire;
use crate::cluster::raft::hard_state::{
    AtomicFile, Checkpoint, CheckpointFile, Content, HardStateFile,
};
use crate::cluster::raft::log_store::{JOURNAL, decode_entry};
use crate::cluster::replica_log::PartitionKey;
use crate::cluster::state::State;
use crate::cluster::state::catalog::shard_count;
use crate::cluster::types::{ClusterId, LEVEL, LogId, ensure_level};
use crate::coordinator::Transactions;
use crate::error::unless;
use crate::storage::log::{Purges, Shared, SharedOptions};
use crate::storage::settings::TopicOptions;
use crate::storage::shard_map::SHARD_COUNT_MAX;
use crate::sys::disk::Directory;
use crate::sys::receipt::Durability;
use crate::sys::schedule::Maintenance;
use crate::{ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Gets each command that a replay has accepted, with the first offset and the leader epoch of an
/// append.
pub(crate) type Effect<'a> = &'a mut dyn FnMut(&Command, u64, u32) -> Result<()>;

/// The files of one replica. Its broker may be running in another process.
pub(crate) struct StoredReplica {
    shard: u32,
    cluster: Option<ClusterId>,
    pub(crate) checkpoint: Checkpoint,
    journal: Partition,
    /// The index of an entry minus its offset in the journal.
    shift: u64,
}

impl StoredReplica {
    /// Opens a replica in the directory `~cluster`. Returns `None` if there is none, or if it has
    /// received neither a snapshot nor an entry, so that its partitions are incomplete.
    pub(crate) fn open(parent: &dyn Directory, shard: u32) -> Result<Option<Self>> {
        let name = shard.to_string();
        let Some(directory) = unless(ErrorKind::NotFound, parent.open_directory(&name))? else {
            return Ok(None);
        };
        let Some(journal) = unless(ErrorKind::NotFound, directory.open_directory(JOURNAL))? else {
            return Ok(None);
        };
        let checkpoint = CheckpointFile::open(directory.clone())?.get();
        let hard_state = HardStateFile::open(directory.clone())?.get();
        if checkpoint.node != hard_state.node {
            bail!(
                Corrupt,
                "{}: the file `state` or `checkpoint` is missing, or is from another replica",
                directory.path().display()
            );
        }
        let options = SharedOptions {
            maintenance: Maintenance::Manual,
            ..SharedOptions::default()
        };
        let (id, shared) = ((JOURNAL, shard).into(), Shared::start(options, None)?);
        let journal = Partition::open_shared(journal, id, TopicOptions::new(), &shared)?;
        let has_history = checkpoint.applied.is_some() || journal.log_end_offset() > 0;
        Ok(has_history.then_some(Self {
            shard,
            cluster: hard_state.cluster,
            checkpoint,
            journal,
            shift: hard_state.shift,
        }))
    }

    /// Where the journal ends.
    fn end(&self) -> Result<JournalEnd> {
        let mut last = self.checkpoint.applied;
        let offset = self.journal.log_end_offset().saturating_sub(1);
        let reader = self
            .journal
            .read(offset.max(self.journal.log_start_offset()));
        // A running broker may have purged the entry meanwhile.
        let records = reader.level(Durability::Written).next().transpose();
        for record in unless(ErrorKind::OutOfRange, records)?
            .iter()
            .flatten()
            .flatten()
        {
            last = last.max(Some(decode_entry(record.value())?.log_id));
        }
        Ok(JournalEnd::at(last))
    }

    /// The state at the checkpoint.
    pub(crate) fn checkpoint_state(&self) -> Result<State> {
        if self.checkpoint.state.is_empty() {
            return Ok(State::default());
        }
        State::from_bytes(&self.checkpoint.state)
    }

    /// Applies the entries after the checkpoint, and returns the last state.
    ///
    /// # Errors
    /// `Conflict` if the journal does not continue the checkpoint. A running broker may have
    /// replaced both meanwhile. `Unsupported` if the cluster needs a later version of annals.
    pub(crate) fn replay(&self, effect: Effect<'_>) -> Result<State> {
        let mut state = self.checkpoint_state()?;
        ensure_level(state.catalog.level, LEVEL)?;
        let (shard, journal) = (self.shard, &self.journal);
        let gap = |index: u64| error!(Conflict, "the journal of shard {shard} lacks entry {index}");
        let first = state.digest().count.saturating_sub(self.shift);
        // After a snapshot, the journal ends before the checkpoint until it is purged.
        let first = first.clamp(journal.log_start_offset(), journal.log_end_offset());
        for records in journal.read(first).level(Durability::Written) {
            let next_index = state.digest().count;
            let records = unless(ErrorKind::OutOfRange, records)?.ok_or_else(|| gap(next_index))?;
            for record in &records {
                let entry = decode_entry(record.value())?;
                let next_index = state.digest().count;
                if entry.log_id.index > next_index {
                    return Err(gap(next_index));
                }
                // An entry of an earlier leader may be left from the time before a snapshot.
                if entry.log_id.index == next_index && Some(entry.log_id) > state.applied {
                    state.replay(shard, &entry, effect)?;
                    ensure_level(state.catalog.level, LEVEL)?;
                }
            }
        }
        Ok(state)
    }
}

/// The last entry of a replica. As in Raft's elections, the replica with the greater one has all
/// that was committed in the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct JournalEnd {
    term: u64,
    index: u64,
}

impl JournalEnd {
    fn at(last: Option<LogId>) -> Self {
        last.map_or_else(Self::default, |last| Self {
            term: last.committed_leader_id().term,
            index: last.index,
        })
    }
}

/// What a directory knows of its cluster at one moment. A backup has this in place of the replicas.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CatalogCopy {
    pub(super) cluster: Option<ClusterId>,
    /// `None` if the directory has no replica of the catalog.
    pub(super) state: Option<State>,
    /// The data shards whose partitions the directory has.
    pub(crate) shards: BTreeSet<u32>,
    /// By data shard. It is empty in a backup, which has no journals.
    #[serde(skip)]
    ends: BTreeMap<u32, JournalEnd>,
    /// Whether this is a backup in which the shards and the catalog were made to fit together.
    pub(super) is_consistent: bool,
    /// In a backup: the purges of tombstones that the shards have allowed. Committed offsets refer
    /// to these counts, and not to those of the logs.
    #[serde(default)]
    pub(super) purges: BTreeMap<PartitionKey, Purges>,
    /// In a backup: where the catalog's journal ended when all topics were copied. Their settings
    /// are from some moment between `state` and this.
    #[serde(default)]
    pub(super) end_after_copy: JournalEnd,
}

impl Content for CatalogCopy {
    const FILE_NAME: &str = CATALOG_COPY;
}

impl CatalogCopy {
    /// Reads the directory `~cluster` of a broker or of a backup.
    pub(crate) fn read(directory: &Arc<dyn Directory>) -> Result<Self> {
        Self::read_with(directory, &mut |_, _, _| Ok(()))
    }

    /// Like [`CatalogCopy::read`]. `effect` gets the commands in the journal of the catalog.
    pub(super) fn read_with(directory: &Arc<dyn Directory>, effect: Effect<'_>) -> Result<Self> {
        if is_backup(&**directory)? {
            let copy = AtomicFile::<Self>::open(directory.clone())?.get();
            ensure_level(copy.state.as_ref().map_or(0, |it| it.catalog.level), LEVEL)?;
            return Ok(copy);
        }
        let mut copy = Self::default();
        let names = directory.names()?;
        let numbers: BTreeSet<u32> = names.iter().filter_map(|name| name.parse().ok()).collect();
        for &shard in numbers.range(..=SHARD_COUNT_MAX) {
            let mut read = || {
                let Some(replica) = StoredReplica::open(&**directory, shard)? else {
                    return Ok(());
                };
                copy.cluster = copy.cluster.or(replica.cluster);
                if shard == CATALOG {
                    copy.state = Some(replica.replay(effect)?);
                } else {
                    copy.shards.insert(shard);
                    copy.ends.insert(shard, replica.end()?);
                }
                Ok(())
            };
            read().map_err(|error: crate::Error| error.attach(InShard(shard)))?;
        }
        Ok(copy)
    }

    /// `None` if the directory has no journal of the shard.
    pub(super) fn end_of(&self, shard: u32) -> Option<JournalEnd> {
        self.ends.get(&shard).copied()
    }

    /// Removes the journal of a shard from this and from its `directory`, if there is one. The files
    /// of its partitions stay.
    pub(super) fn remove_journal(&mut self, directory: &dyn Directory, shard: u32) -> Result<()> {
        if self.ends.remove(&shard).is_none() {
            return Ok(());
        }
        self.shards.remove(&shard);
        // The rename is atomic, and the rest of the directory is removed later.
        directory.rename(&shard.to_string(), &removed_name(shard))?;
        directory.sync()
    }

    /// Notes durably that a backup gets records from another moment.
    pub(super) fn note_inconsistency(&mut self, directory: &Arc<dyn Directory>) -> Result<()> {
        if !std::mem::take(&mut self.is_consistent) {
            return Ok(());
        }
        AtomicFile::<Self>::open(directory.clone())?.update(|copy| *copy = self.clone())
    }

    /// Where the journal of the catalog ends.
    pub(super) fn catalog_end(&self) -> JournalEnd {
        JournalEnd::at(self.state.as_ref().and_then(|state| state.applied))
    }

    /// How many entries of the catalog's journal this has seen.
    pub(super) fn entry_count(&self) -> u64 {
        self.state.as_ref().map_or(0, |state| state.digest().count)
    }

    pub(crate) fn transactions(&self) -> Transactions {
        self.state
            .as_ref()
            .map_or_else(Transactions::default, |it| {
                it.catalog.coordinator.lock().transactions().clone()
            })
    }

    /// Adds what the directory `~cluster` says after the partitions were copied: the end of the
    /// catalog, and the purges of the data shards, which cover all tombstones that the copies lack.
    pub(crate) fn finish(&mut self, directory: &dyn Directory) -> Result<()> {
        if let Some(replica) = StoredReplica::open(directory, CATALOG)? {
            self.end_after_copy = replica.end()?;
        }
        let has_positions = |State { catalog, .. }: &State| {
            let mut topics = catalog.topics.values();
            !catalog.coordinator.lock().offsets().groups.is_empty()
                || topics.any(|topic| process_of_checkpoints(&topic.name).is_some())
        };
        if !self.state.as_ref().is_some_and(has_positions) {
            // Only groups and processes need the counts, and replaying the journals takes time.
            return Ok(());
        }
        for shard in &self.shards {
            if let Some(replica) = StoredReplica::open(directory, *shard)? {
                let state = replica.replay(&mut |_, _, _| Ok(()))?;
                self.purges.extend(state.shard.purges());
            }
        }
        Ok(())
    }

    /// Writes this into the empty directory `~cluster` of a backup. `has_waited` says whether the
    /// backup has waited for the replicas to catch up between its steps.
    pub(crate) fn write(mut self, directory: Arc<dyn Directory>, has_waited: bool) -> Result<()> {
        // These tell a reader of the backup which partitions it has.
        for shard in &self.shards {
            directory.create_directory(&shard.to_string())?;
        }
        let has_all = |state: &State| {
            (1..=shard_count(&state.catalog.placement)).all(|it| self.shards.contains(&it))
        };
        self.is_consistent |= has_waited && self.state.as_ref().is_some_and(has_all);
        AtomicFile::<Self>::open(directory)?.update(|copy| *copy = self)
    }
}

/// Whether the directory `~cluster` is that of a backup.
pub(super) fn is_backup(directory: &dyn Directory) -> Result<bool> {
    Ok(directory.names()?.iter().any(|name| name == CATALOG_COPY))
}

/// Whether [`CatalogCopy::remove_journal`] has removed a journal from the directory `~cluster`.
pub(super) fn was_removed(directory: &dyn Directory, shard: u32) -> Result<bool> {
    Ok(directory.names()?.contains(&removed_name(shard)))
}

fn removed_name(shard: u32) -> String {
    format!("{shard}-removed")
}

/// Marks an error with the shard whose files have caused it.
pub(super) struct InShard(pub(super) u32);
