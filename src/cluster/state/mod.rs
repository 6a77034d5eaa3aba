//! The replicated state of a shard: plain data that never touches the disk.
//!
//! The effect and the outcome of a command depend only on the state and the command. They must not
//! depend on the time, the options of a broker or its files, or the replicas would differ.

pub(super) mod catalog;

pub(super) mod shard;

use serde::{Deserialize, Serialize};

use crate::cluster::codec::{Mirror, Wire, mirror};
use crate::cluster::command::Outcome;
use crate::cluster::state::catalog::CatalogState;
use crate::cluster::state::shard::ShardState;
use crate::cluster::types::{Entry, LeaderId, LogId, StoredMembers, Types};
use crate::replication::Command;
use openraft::EntryPayload;
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use std::collections::BTreeMap;

pub(crate) type Snapshot = SnapshotOf<Types, State>;
pub(crate) type SnapshotMeta = SnapshotMetaOf<Types>;

/// The state of a shard. It is the same on all replicas that have applied the same entries.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct State {
    #[serde(with = "mirror")]
    pub(crate) applied: Option<LogId>,
    /// The checksum of all entries up to `applied`.
    crc: u32,
    #[serde(with = "mirror")]
    pub(crate) members: StoredMembers,
    /// The leader epoch, which counts the leaders. The term cannot serve, because openraft allows
    /// two leaders in one term.
    pub(crate) epoch: u32,
    #[serde(with = "mirror")]
    leader: Option<LeaderId>,
    /// By node: its last applied proposal.
    pub(crate) sessions: BTreeMap<u64, Session>,
    /// Empty in the data shards.
    pub(crate) catalog: CatalogState,
    /// Empty in the catalog.
    pub(crate) shard: ShardState,
}

/// Stands for the first `count` entries of a shard. It is the same on all replicas that agree.
///
/// Log ids do not prove that: after a restore, a broker can lead a second time in the same term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest {
    pub(crate) count: u64,
    crc: u32,
}

/// The last applied proposal of a node. It is kept to recognize a retry, and to respond to it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Session {
    pub(crate) number: u64,
    pub(crate) sequence: u64,
    #[serde(with = "mirror")]
    pub(crate) outcomes: Vec<Outcome>,
}

impl State {
    pub(crate) fn is_empty(&self) -> bool {
        self.catalog.topics.is_empty()
            && self.shard.logs.is_empty()
            && self.catalog.coordinator.lock().group_names().is_empty()
    }

    pub(crate) fn digest(&self) -> Digest {
        Digest {
            count: self.applied.map_or(0, |entry| entry.index + 1),
            crc: self.crc,
        }
    }

    /// Starts the next leader epoch if `entry` comes from another leader than the previous entry.
    pub(crate) fn note_leader(&mut self, entry: &Entry) {
        if self.leader != Some(entry.log_id.leader_id) {
            self.leader = Some(entry.log_id.leader_id);
            self.epoch += 1;
        }
    }

    pub(crate) fn note_applied(&mut self, entry: &Entry) {
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        match &entry.payload {
            // Hash the proposal in place, to avoid copying its records.
            EntryPayload::Normal(proposal) => hasher.update(&proposal.0),
            _ => hasher.update(&entry.to_encoded().to_bytes()),
        }
        self.crc = hasher.finalize();
        self.applied = Some(entry.log_id);
    }

    /// Forgets the sessions and group members of nodes that have left the cluster.
    pub(crate) fn forget_removed_nodes(&mut self) {
        let members = self.members.membership();
        self.sessions
            .retain(|node, _| members.get_node(node).is_some());
        self.catalog.forget_removed_nodes(members);
    }

    /// Applies a command.
    pub(crate) fn apply(&mut self, command: &Command) -> Outcome {
        let Self { catalog, shard, .. } = self;
        match command {
            Command::Append {
                topic_id,
                partition,
                expected_end,
                transaction,
                batch,
            } => {
                return shard.append(
                    (*topic_id, *partition),
                    *expected_end,
                    *transaction,
                    batch,
                    self.epoch,
                );
            }
            Command::DeleteRecords {
                topic_id,
                partition,
                before,
            } => shard.delete_records((*topic_id, *partition), *before)?,
            Command::ForgetProducers {
                topic_id,
                partition,
                before,
            } => shard.forget_producers((*topic_id, *partition), *before),
            Command::ForgetTopic { topic_id } => shard.forget_topic(*topic_id),
            Command::CreateTopic { name, settings } => catalog.create_topic(name, settings)?,
            Command::AlterTopic {
                name,
                seen,
                settings,
            } => catalog.alter_topic(name, seen, settings)?,
            Command::DeleteTopic { name, topic_id } => catalog.delete_topic(name, *topic_id)?,
            Command::Group {
                command,
                leader_epoch,
            } => {
                if leader_epoch.is_some_and(|epoch| epoch != self.epoch) {
                    bail!(Fenced, "the command is from a timer of an earlier leader");
                }
                catalog.change_groups(command)?;
            }
            Command::AgeGroups { millis, retention } => catalog.age_groups(*millis, *retention),
            Command::Advertise { broker, address } => catalog.advertise(*broker, address.clone()),
            Command::Place {
                shard,
                seen,
                brokers,
            } => catalog.place(*shard, seen.as_ref(), brokers)?,
        }
        // Only an append has offsets.
        Ok(0..0)
    }
}
