//! The replicated state of a shard: plain data that never touches the disk.
//!
//! The effect and the outcome of a command depend only on the state and the command. They must not
//! depend on the time, the options of a broker or its files, or the replicas would differ.

pub(super) mod catalog;

pub(super) mod shard;

use serde::{Deserialize, Serialize};

use crate::Result;
use crate::broker::replication::{CATALOG, Command};
use crate::cluster::codec::{Mirror, Wire, mirror};
use crate::cluster::command::{Outcome, Sender};
use crate::cluster::state::catalog::CatalogState;
use crate::cluster::state::shard::ShardState;
use crate::cluster::types::{Entry, LeaderId, LogId, Members, StoredMembers, Types, level_of};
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
        assert_eq!(
            self.leader,
            Some(entry.log_id.leader_id),
            "`note_leader` comes first"
        );
        let mut hasher = crc32fast::Hasher::new_with_initial(self.crc);
        match &entry.payload {
            // Hash the proposal in place, to avoid copying its records.
            EntryPayload::Normal(proposal) => hasher.update(&proposal.0),
            _ => hasher.update(&entry.to_encoded().to_bytes()),
        }
        self.crc = hasher.finalize();
        self.applied = Some(entry.log_id);
    }

    /// Applies the entry `log_id`, which changes the members of a shard.
    pub(crate) fn change_members(&mut self, shard: u32, log_id: LogId, members: &Members) {
        let new = StoredMembers::new(Some(log_id), members.clone());
        let old = std::mem::replace(&mut self.members, new);
        if shard != CATALOG {
            return;
        }
        let old = old.membership().nodes().map(|(node, _)| *node);
        let removed = old.filter(|node| members.get_node(node).is_none());
        self.catalog.removed.extend(removed);
        if self.catalog.founder == 0 {
            self.catalog.founder = members.voter_ids().next().unwrap_or(0);
        }
        self.catalog.raise_level(members);
        // Forget the sessions and group members of nodes that have left the cluster.
        self.sessions
            .retain(|node, _| members.get_node(node).is_some());
        self.catalog.forget_removed_nodes(members);
    }

    /// Notes the sender of a proposal. Returns `false` if its commands must not be applied, because
    /// they are duplicates or come from a removed broker.
    pub(crate) fn admit(&mut self, shard: u32, sender: &Sender) -> bool {
        if shard != CATALOG {
            self.shard.catalog_len = self.shard.catalog_len.max(sender.catalog_len);
        } else if self.members.membership().get_node(&sender.node).is_none() {
            return false;
        }
        let last = self.sessions.get(&sender.node);
        let last = last.map_or((0, 0), |session| (session.number, session.sequence));
        (sender.session, sender.sequence) > last
    }

    /// Applies an entry of a replica that is not running. `effect` gets each command that changes
    /// the state, with the first offset and the leader epoch of an append.
    pub(crate) fn replay(
        &mut self,
        shard: u32,
        entry: &Entry,
        effect: &mut dyn FnMut(&Command, u64, u32) -> Result<()>,
    ) -> Result<()> {
        self.note_leader(entry);
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => self.change_members(shard, entry.log_id, members),
            EntryPayload::Normal(proposal) => {
                let (sender, commands) = proposal.read()?;
                if self.admit(shard, &sender) {
                    for command in &commands {
                        // Settings that cannot be read are an error, and no refusal.
                        level_of(command)?;
                        if let (Ok(offsets), true) = self.apply_once(command) {
                            effect(command, offsets.start, self.epoch)?;
                        }
                    }
                    let session = self.sessions.entry(sender.node).or_default();
                    session.number = sender.session;
                    session.sequence = sender.sequence;
                }
            }
        }
        // No member waits for these.
        self.catalog.coordinator.lock().take_events();
        self.note_applied(entry);
        Ok(())
    }

    /// Like [`State::apply`]. The flag is `false` for a batch that its partition has already.
    pub(crate) fn apply_once(&mut self, command: &Command) -> (Outcome, bool) {
        let old_end = self.shard.end_before(command);
        let outcome = self.apply(command);
        let is_duplicate = matches!((&outcome, old_end), (Ok(new), Some(end)) if new.start < end);
        debug_assert!(
            outcome.is_ok() && !is_duplicate
                || old_end.is_none_or(|end| Some(end) == self.shard.end_before(command)),
            "a refused or repeated batch takes no offsets"
        );
        (outcome, !is_duplicate)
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
                must_continue,
                batch,
            } => {
                return shard.append(
                    (*topic_id, *partition),
                    *expected_end,
                    *transaction,
                    *must_continue,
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
            Command::PurgeTombstones {
                topic_id,
                partition,
                before,
                markers_before,
            } => shard.purge((*topic_id, *partition), *before, *markers_before),
            Command::ForgetTopic { topic_id } => shard.forget_topic(*topic_id),
            Command::CreateTopic { name, settings } => catalog.create_topic(name, settings)?,
            Command::AlterTopic {
                name,
                seen,
                settings,
            } => catalog.alter_topic(name, seen, settings)?,
            Command::DeleteTopic { name, topic_id } => catalog.delete_topic(name, *topic_id)?,
            Command::Barrier
            | Command::PreparePartitions { .. }
            | Command::RemovePartitions { .. } => {}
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
            Command::AddShards { seen, founders } => {
                catalog.add_shards(*seen, founders, self.members.membership())?
            }
            Command::StartShard { shard } => drop(catalog.starting.remove(shard)),
            Command::SetRack { broker, rack } => catalog.set_rack(*broker, rack.clone()),
        }
        // Only an append has offsets.
        Ok(0..0)
    }
}
