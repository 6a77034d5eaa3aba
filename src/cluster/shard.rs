//! The replica of one shard on this broker: a member of a Raft group, with its own journal and
//! state machine. As leader, it also changes the membership of the group.

use crate::broker::CLUSTER_DIRECTORY;
use crate::broker::partition::Partition;
use crate::broker::replication::{CATALOG, Command, diverged};
use crate::broker::topic::{STEP_PARTITIONS, check_name};
use crate::cluster::balance::compare_sharing;
use crate::cluster::catch_up::CatchUp;
use crate::cluster::codec::{Mirrored, Wire};
use crate::cluster::command::{Proposal, Sender};
use crate::cluster::context::Context;
use crate::cluster::message::{
    InstallResponse, LeaderStatus, MemberStatus, RaftRequest, SnapshotChunk,
};
use crate::cluster::raft::hard_state::{Checkpoint, CheckpointFile, HardStateFile};
use crate::cluster::raft::log_store::{JOURNAL, Journal};
use crate::cluster::raft::network::Network;
use crate::cluster::raft::snapshot::IncomingSnapshot;
use crate::cluster::raft::state_machine::StateMachine;
use crate::cluster::raft::{Raft, config, fatal, is_shortage};
use crate::cluster::rpc::Incoming;
use crate::cluster::state::{Digest, Session, Snapshot, SnapshotMeta, State};
use crate::cluster::transport::Lane;
use crate::cluster::types::{
    BrokerInfo, ClusterId, LogId, StoredMembers, Types, Vote, level_of, on_disk,
};
use crate::storage::log::{Cleanup, Shared, SharedOptions};
use crate::storage::settings::{Retention, TopicOptions};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::receipt::Durability;
use crate::{Error, ErrorKind, Result};
use openraft::alias::InstantOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::type_config::TypeConfigExt;
use openraft::{ChangeMembers, RaftMetrics, ReadPolicy};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

/// A replica that lags by at most this many entries is in sync. A learner can then become a voter.
pub(crate) const LAG_MAX: u64 = 100;
/// While the disk hangs, the leader repeats its requests. When this many bytes of them wait,
/// further ones are dropped.
const APPENDING_BYTES_MAX: usize = 128 << 20;
/// The largest batch of a journal. It is larger than the largest command.
const JOURNAL_BATCH_BYTES_MAX: u32 = 65 << 20;
/// The largest proposal that fits into a batch of the journal, with the headers of entry and batch.
const PROPOSAL_LEN_MAX: usize = JOURNAL_BATCH_BYTES_MAX as usize - 1024;
/// The most voters in a shard. Further replicas are learners, which get all entries but do not
/// vote.
const VOTERS_MAX: usize = 5;

pub(crate) struct Shard {
    pub(crate) number: u32,
    /// The id of this replica in its Raft group.
    pub(crate) id: u64,
    pub(crate) raft: Raft,
    pub(crate) machine: StateMachine,
    pub(super) journal: Journal,
    hard_state: Arc<HardStateFile>,
    context: Arc<Context>,
    /// Whether this replica has caught up, so that readers may use it.
    pub(crate) is_ready: Arc<AtomicBool>,
    /// Set while this replica is about to be deleted, and ignores Raft messages. See
    /// `Replicas::leave`.
    pub(crate) is_silent: AtomicBool,
    /// Set when somebody has chosen the leader, so that the preferred one does not take over.
    pub(crate) keeps_leader: AtomicBool,
    /// The replicas that have asked this leader to add them.
    pub(crate) joining: Mutex<BTreeMap<u64, BrokerInfo>>,
    pub(super) catch_up: Arc<CatchUp>,
    incoming_snapshot: IncomingSnapshot,
    checkpoint: Mutex<LastCheckpoint>,
    /// The size of the leader's requests that wait for the journal.
    appending_bytes: AtomicUsize,
}

/// The replica that is to lead next.
struct Successor {
    node: u64,
    /// Whether it is on the broker that should lead the shard.
    is_preferred: bool,
}

/// When the last checkpoint was written.
#[derive(Default)]
struct LastCheckpoint {
    /// The bytes that had been appended to the journal. `None`: this process has written no
    /// checkpoint.
    appended_bytes: Option<u64>,
    /// The index of the last checkpoint for which the journal was purged, and the bytes it kept.
    purged_for: Option<(u64, u64)>,
}

impl Shard {
    /// Opens or creates the replica of a shard. `id` and `initial_state` are used only for a new
    /// one.
    pub(crate) async fn open(
        context: &Arc<Context>,
        number: u32,
        id: u64,
        initial_state: impl FnOnce() -> Result<State> + Send + 'static,
    ) -> Result<Arc<Self>> {
        let (broker, parent, sizes) = (
            context.broker.upgrade()?,
            context.directory.clone(),
            context.options.sizes,
        );
        let (proposals, metadata) = (context.proposals(number).clone(), context.metadata.clone());
        let cluster = context.rpc.cluster();
        let level = context.options.member.level;
        let open = move || {
            let directory = parent.create_directory(&number.to_string())?;
            parent.sync()?;
            let hard_state = Arc::new(HardStateFile::open(directory.clone())?);
            let checkpoint = CheckpointFile::open(directory.clone())?;
            // A new replica writes its checkpoint first. So a crash may have left one that has no
            // entries.
            if hard_state.get().node == 0 && checkpoint.get().applied.is_none() {
                // Records from before the cluster was founded are in the partitions, and in no
                // entry.
                let state = initial_state()?;
                let bytes = if state.is_empty() {
                    Vec::new()
                } else {
                    state.to_bytes()
                };
                checkpoint.update(|checkpoint| {
                    *checkpoint = Checkpoint {
                        node: id,
                        state: Arc::new(bytes.into()),
                        ..Checkpoint::default()
                    }
                })?;
                hard_state.update(|hard_state| {
                    hard_state.node = id;
                    hard_state.cluster = cluster;
                })?;
            }
            if checkpoint.get().node != hard_state.get().node {
                bail!(
                    Corrupt,
                    "{}: the file `state` or `checkpoint` is missing, or is from another replica",
                    directory.path().display()
                );
            }
            // The catalog defines which cluster this broker belongs to, so it is checked by the id
            // of the node instead.
            let known = hard_state.get();
            let is_own = match number {
                CATALOG => known.node == id,
                _ => known.cluster == cluster,
            };
            if !is_own {
                bail!(
                    Conflict,
                    "{} belongs to another cluster or broker than the files beside it: replace \
                     this broker by one with an empty directory",
                    directory.path().display()
                );
            }
            let settings = TopicOptions {
                // A purge can only remove whole segments.
                segment_bytes_max: Some((sizes.kept_bytes / 4).clamp(4 << 10, 64 << 20)),
                batch_bytes_max: JOURNAL_BATCH_BYTES_MAX,
                durability: Durability::Durable,
                read_level: Durability::Written,
                retention: Retention::Forever,
                ..TopicOptions::default()
            };
            let (_, lock) = broker.owned_directory()?;
            let random = broker.fork_random().u64(..);
            let options = SharedOptions {
                seed: Some(random),
                cleanup: Cleanup::External,
                ..SharedOptions::default()
            };
            let shared = Shared::new(
                &options,
                Some(lock),
                broker.upkeep().clone(),
                broker.timer().clone(),
            );
            let log = directory.create_directory(JOURNAL)?;
            directory.sync()?;
            let log =
                Partition::open_shared(log, (CLUSTER_DIRECTORY, number).into(), settings, &shared)?;
            let journal = Journal::open(log, hard_state.clone())?;
            let machine = StateMachine::open(
                number,
                broker.downgrade(),
                journal.clone(),
                Arc::new(checkpoint),
                proposals,
                metadata,
                level,
            )?;
            Ok::<_, Error>((hard_state, journal, machine))
        };
        let (hard_state, journal, machine) = on_disk(open).await?;
        Self::start(context, number, hard_state, journal, machine).await
    }

    /// Returns a replica that goes on where this one has stopped for lack of space or files.
    pub(crate) async fn resume(&self) -> Result<Arc<Self>> {
        // An error means that Raft has stopped already.
        let _ = self.raft.shutdown().await;
        let stopped = self.machine.clone();
        let (machine, journal) = on_disk(move || stopped.resume()).await?;
        let hard_state = self.hard_state.clone();
        let resumed = Self::start(&self.context, self.number, hard_state, journal, machine).await?;
        // No leader can stand in for the catalog, so it stays in use.
        let is_ready = self.number == CATALOG && self.is_ready.load(Ordering::Acquire);
        resumed.is_ready.store(is_ready, Ordering::Release);
        Ok(resumed)
    }

    /// Starts Raft on the files of a replica.
    async fn start(
        context: &Arc<Context>,
        number: u32,
        hard_state: Arc<HardStateFile>,
        journal: Journal,
        machine: StateMachine,
    ) -> Result<Arc<Self>> {
        let id = hard_state.get().node;
        let config = config(context.timing().heartbeat)
            .map_err(|error| Error::new(ErrorKind::InvalidInput, error.to_string()))?;

        let network = Network {
            rpc: context.rpc.clone(),
            shard: number,
            chunk_bytes: context.options.sizes.snapshot_chunk_bytes,
            addresses: context.addresses.clone(),
            acknowledged: Arc::default(),
        };
        let cause = |error: &dyn std::fmt::Display| {
            machine.failure().cloned().unwrap_or_else(|| fatal(error))
        };
        let raft = Raft::new(id, config, network, journal.clone(), machine.clone())
            .await
            .map_err(|error| cause(&error))?;
        // Wait until openraft runs. Before that, its metrics say that this replica is no member.
        raft.is_initialized().await.map_err(|error| cause(&error))?;
        let is_ready = Arc::<AtomicBool>::default();
        let catch_up = CatchUp::new(context.clone(), number, machine.clone(), is_ready.clone());
        let shard = Arc::new(Self {
            number,
            id,
            raft,
            machine,
            journal,
            hard_state,
            context: context.clone(),
            is_ready,
            is_silent: AtomicBool::new(false),
            keeps_leader: AtomicBool::new(false),
            joining: Mutex::default(),
            catch_up: Arc::new(catch_up),
            incoming_snapshot: IncomingSnapshot::default(),
            checkpoint: Mutex::default(),
            appending_bytes: AtomicUsize::new(0),
        });
        let heartbeats = Self::send_heartbeats(Arc::downgrade(&shard), context.clone());
        context.spawn(heartbeats);
        Ok(shard)
    }

    /// Sends a heartbeat at each tick while the replica leads. With the timers of openraft, each
    /// shard would wake this broker and its followers at another moment.
    async fn send_heartbeats(shard: Weak<Self>, context: Arc<Context>) {
        loop {
            context.tick().await;
            let Some(shard) = shard.upgrade() else {
                return;
            };
            // An error means that Raft has stopped.
            if shard.raft.is_leader() && shard.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
    }

    /// Fails if this replica has stopped, for example because a write has failed.
    pub(crate) fn ensure_running(&self) -> Result<()> {
        use ErrorKind::{Corrupt, Diverged, Unsupported};
        match self.machine.failure() {
            Some(error)
                if matches!(error.kind(), Corrupt | Diverged | Unsupported)
                    || is_shortage(error) =>
            {
                Err(error.clone())
            }
            Some(error) => Err(fatal(error)),
            None => self.with_metrics(|it| it.running_state.clone().map_err(fatal)),
        }
    }

    /// Stops this replica. It neither votes nor acknowledges then.
    pub(crate) async fn stop(&self, error: &Error) {
        self.machine.fail(error);
        // An error means that Raft has stopped already.
        let _ = self.raft.shutdown().await;
    }

    /// Stores which cluster the catalog belongs to.
    pub(crate) async fn store_cluster(&self, id: ClusterId, name: Option<String>) -> Result<()> {
        let hard_state = self.hard_state.clone();
        on_disk(move || {
            hard_state.update(|hard_state| {
                hard_state.cluster = Some(id);
                hard_state.cluster_name = name;
            })
        })
        .await
    }

    /// The digest of all entries that are committed by now. `None` unless this replica leads.
    pub(crate) async fn leader_digest(&self) -> Option<Digest> {
        if !self.pass_read_barrier().await {
            return None;
        }
        Some(self.machine.with_state(State::digest).await)
    }

    /// Confirms with a majority that this replica leads, and waits until it has applied all entries
    /// that are committed by now. Returns `false` if that was not possible.
    pub(crate) async fn pass_read_barrier(&self) -> bool {
        let confirmed = self.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        matches!(
            Types::timeout(self.context.request_timeout(), confirmed).await,
            Ok(Ok(_))
        )
    }

    /// Whether this replica leads, and most voters have responded to it recently.
    pub(crate) fn has_majority(&self) -> bool {
        self.with_metrics(|metrics| {
            let configs = metrics.membership_config.membership().get_joint_config();
            let is_alive = |voters| self.is_majority(voters, |node| self.is_alive(metrics, node));
            metrics.state.is_leader() && configs.iter().all(is_alive)
        })
    }

    /// Whether this replica and the nodes for which `counts` holds are a majority of `voters`.
    pub(crate) fn is_majority(&self, voters: &BTreeSet<u64>, counts: impl Fn(u64) -> bool) -> bool {
        let counted = voters
            .iter()
            .filter(|node| **node == self.id || counts(**node));
        2 * counted.count() > voters.len()
    }

    /// Whether most of `voters` respond to a new heartbeat of this leader. A node that counts as
    /// alive may have died a moment ago.
    async fn reaches_majority_of(&self, voters: &BTreeSet<u64>) -> bool {
        let start = Types::now();
        let may_respond =
            self.with_metrics(|it| self.is_majority(voters, |node| self.is_alive(it, node)));
        if !may_respond || self.raft.trigger().heartbeat().await.is_err() {
            return false;
        }
        let have_responded = |metrics: &RaftMetrics<Types>| {
            self.is_majority(voters, |node| last_response(metrics, node) >= Some(start))
        };
        let wait = self
            .raft
            .wait(Some(self.context.timing().liveness_timeout()));
        wait.metrics(have_responded, "heartbeats").await.is_ok()
    }

    /// Whether this replica leads, has applied an entry, and knows that each voter has stored one.
    pub(crate) fn has_reached_all_voters(&self) -> bool {
        self.with_metrics(|metrics| {
            let Some(matched) = &metrics.replication else {
                return false;
            };
            // Until a change of the voters is committed, the next leader may need the old ones.
            let committed = metrics.committed_membership_config.voter_ids();
            let mut voters = metrics.membership_config.voter_ids().chain(committed);
            metrics.last_applied.is_some()
                && voters.all(|node| matched.get(&node).is_some_and(Option::is_some))
        })
    }

    /// Whether a node has responded to this leader recently.
    pub(crate) fn is_alive(&self, metrics: &RaftMetrics<Types>, node: u64) -> bool {
        let timeout = self.context.timing().liveness_timeout();
        last_response(metrics, node).is_some_and(|heard| Types::now() - heard < timeout)
    }

    /// What this leader knows of its followers. The shard is placed on the `wanted` brokers.
    pub(crate) fn leader_status(&self, wanted: BTreeSet<u32>) -> LeaderStatus {
        let metrics = self.metrics();
        let committed = metrics.cluster_committed.map_or(0, |entry| entry.index + 1);
        let members = metrics.membership_config.membership();
        let describe = |(&node, member): (&u64, &BrokerInfo)| {
            let matched = (metrics.replication.as_ref())
                .and_then(|replication| replication.get(&node).copied().flatten());
            let status = MemberStatus {
                broker: member.number,
                has_vote: members.voter_ids().any(|voter| voter == node),
                is_alive: node == self.id || self.is_alive(&metrics, node),
                matched: matched.map(|entry| entry.index + 1),
            };
            (node, status)
        };
        // Until a change of the voters is committed, the next leader may still need the old ones.
        let is_changing =
            metrics.membership_config.log_id() != metrics.committed_membership_config.log_id();
        LeaderStatus {
            committed,
            is_moving: is_changing || self.is_moving(&wanted),
            wanted,
            members: members.nodes().map(describe).collect(),
        }
    }

    pub(crate) fn metrics(&self) -> RaftMetrics<Types> {
        self.with_metrics(Clone::clone)
    }

    /// Reads the metrics without cloning them. openraft blocks meanwhile, so `read` has to be brief.
    pub(crate) fn with_metrics<T>(&self, read: impl FnOnce(&RaftMetrics<Types>) -> T) -> T {
        read(&self.raft.metrics().borrow_watched())
    }

    /// The latest membership, which may not be committed yet.
    pub(crate) fn members(&self) -> Arc<StoredMembers> {
        self.with_metrics(|metrics| metrics.membership_config.clone())
    }

    pub(crate) fn is_member(&self) -> bool {
        self.members().membership().get_node(&self.id).is_some()
    }

    /// The address of the leader, if this replica knows it.
    pub(crate) fn leader_address(&self) -> Option<String> {
        let metrics = self.metrics();
        // After a failure the metrics are frozen, and another replica may lead by now.
        metrics.running_state.as_ref().ok()?;
        let leader = metrics.current_leader?;
        let member = metrics.membership_config.membership().get_node(&leader)?;
        Some(self.context.addresses.of(leader, member))
    }

    /// Whether this replica is a voter, and the membership has its present address.
    pub(crate) fn has_vote(&self, member: &BrokerInfo) -> bool {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        members.voter_ids().any(|node| node == self.id)
            && members.get_node(&self.id) == Some(member)
    }

    /// Appends a proposal as the leader, and waits until it is applied. Returns its outcomes, or
    /// `None` if it was refused or this replica does not lead.
    pub(crate) async fn propose(&self, proposal: Proposal) -> Option<Session> {
        let sender = self.admit(&proposal)?;
        self.raft.client_write(proposal).await.ok()?;
        let last = self
            .machine
            .with_state(move |state| state.sessions.get(&sender.node).cloned())
            .await?;
        ((last.number, last.sequence) == (sender.session, sender.sequence)).then_some(last)
    }

    /// Validates a proposal, and returns its sender. `None` means that the state machine could not
    /// apply it, which would stop all replicas for ever.
    ///
    /// A proposal of a correct broker is never refused.
    fn admit(&self, proposal: &Proposal) -> Option<Sender> {
        let (sender, commands) = proposal
            .read()
            .ok()
            .filter(|_| proposal.0.len() <= PROPOSAL_LEN_MAX)?;
        // The deletion of a topic needs a proposal of its own: see `StateMachine::apply_proposal`.
        if commands.len() > 1
            && commands
                .iter()
                .any(|command| matches!(command, Command::DeleteTopic { .. }))
        {
            return None;
        }
        // If the sender knows more of the catalog, it is trusted. Otherwise a leader that cannot
        // reach the catalog would stop all appends.
        let knows_topics = self.context.metadata.has_applied(sender.catalog_len);
        commands
            .iter()
            .all(|command| self.can_apply(command, knows_topics))
            .then_some(sender)
    }

    /// Whether the state machine can apply a command, or refuse it with an error. The state machine
    /// itself checks batches, and all that depends on its state.
    fn can_apply(&self, command: &Command, knows_topics: bool) -> bool {
        let (metadata, is_catalog) = (&self.context.metadata, self.number == CATALOG);
        // A topic may have been deleted since the command was submitted.
        let exists = |topic_id: &u128| knows_topics && metadata.name(*topic_id).is_some();
        match command {
            Command::Barrier => !is_catalog,
            Command::ForgetTopic { topic_id } => !is_catalog && !exists(topic_id),
            Command::Append {
                topic_id,
                partition,
                ..
            }
            | Command::DeleteRecords {
                topic_id,
                partition,
                ..
            }
            | Command::PurgeTombstones {
                topic_id,
                partition,
                ..
            }
            | Command::ForgetProducers {
                topic_id,
                partition,
                ..
            } => {
                let is_here = metadata.shard_of((*topic_id, *partition)) == Some(self.number);
                !is_catalog && (is_here || !exists(topic_id))
            }
            _ if !is_catalog
                || !level_of(command).is_ok_and(|it| it <= metadata.placement().level) =>
            {
                false
            }
            Command::CreateTopic { name, .. } => {
                check_name(name).is_ok() && **name != *OFFSETS_TOPIC
            }
            Command::PreparePartitions { name, numbers, .. } => {
                check_name(name).is_ok() && numbers.len() <= STEP_PARTITIONS as usize
            }
            Command::Place { shard, .. } => metadata.placement().data_shards().contains(shard),
            Command::Advertise { .. }
            | Command::AddShards { .. }
            | Command::StartShard { .. }
            | Command::SetRack { .. }
            | Command::AlterTopic { .. }
            | Command::DeleteTopic { .. }
            | Command::RemovePartitions { .. }
            | Command::Group { .. }
            | Command::AgeGroups { .. } => true,
        }
    }

    /// Removes a learner, and returns whether that was done. Only the leader can do it.
    pub(crate) async fn remove_learner(&self, node: u64) -> Result<bool> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        // A leader could make itself a voter again, even while it is silent. So it has to hand over
        // before it leaves.
        if !self.raft.is_leader()
            || !self.is_member()
            || node == self.id
            || members.voter_ids().any(|voter| voter == node)
        {
            return Ok(false);
        }
        // Do this even if the node is no member, because it proves that a majority still follows
        // this leader.
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        // This may complete a change of voters. With `false`, the demoted voters would be removed
        // as well.
        self.raft
            .change_membership(change, true)
            .await
            .map_err(fatal)?;
        self.joining.lock().remove(&node);
        Ok(true)
    }

    /// Whether the voters are going to change, because new replicas are still catching up. Only the
    /// leader knows. `wanted` has the numbers of the brokers that should have replicas.
    fn is_moving(&self, wanted: &BTreeSet<u32>) -> bool {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let all: BTreeMap<_, _> = members
            .nodes()
            .map(|(node, member)| (*node, member.clone()))
            .collect();
        let is_wanted = |node: &u64| {
            all.get(node)
                .is_some_and(|member| wanted.contains(&member.number))
        };
        let present: BTreeSet<_> = members.voter_ids().collect();
        let next = members
            .non_write_voter_ids()
            .filter(|node| is_wanted(node) && self.is_alive(&metrics, *node))
            .collect();
        members.get_joint_config().len() > 1
            || !present.iter().all(is_wanted)
            || voters(&all, &present, &next) != present
    }

    /// Whether this replica is a learner that is going to become a voter, or a change of voters is
    /// under way. `wanted` has the numbers of the brokers that should have replicas.
    pub(crate) fn gets_vote(&self, wanted: &BTreeSet<u32>) -> bool {
        let metrics = self.metrics();
        let members = metrics.committed_membership_config.membership();
        if members.get_joint_config().len() > 1 {
            return true;
        }
        let present: BTreeSet<_> = members.voter_ids().collect();
        let all: BTreeMap<_, _> = members
            .nodes()
            .map(|(node, member)| (*node, member.clone()))
            .collect();
        let ready = members
            .non_write_voter_ids()
            .filter(|node| wanted.contains(&all[node].number))
            .collect();
        !present.contains(&self.id) && voters(&all, &present, &ready).contains(&self.id)
    }
}

/// Periodic work.
impl Shard {
    /// Writes checkpoints, and purges the entries that are no longer needed.
    pub(crate) async fn maintain_journal(&self) -> Result<()> {
        self.incoming_snapshot.clear_if_abandoned();
        let (applied, snapshot, purged) =
            self.with_metrics(|it| (it.last_applied, it.snapshot, it.purged));
        self.journal.release_memory(applied);
        let sizes = self.context.journal_sizes(self.machine.checkpoint_len());
        let (bytes, last) = (
            self.journal.appended_bytes(),
            self.checkpoint.lock().appended_bytes,
        );
        // Write a checkpoint after each start, so that the next start does not replay the same
        // entries.
        let is_first = last.is_none() && self.is_ready.load(Ordering::Acquire);
        if snapshot.is_none() || is_first || bytes - last.unwrap_or(0) >= sizes.checkpoint_bytes {
            self.checkpoint.lock().appended_bytes = Some(bytes);
            self.raft.trigger().snapshot().await.map_err(fatal)?;
        }
        // Also after a new checkpoint was begun: under load, one may be due in each round.
        let purged_for = self.checkpoint.lock().purged_for;
        let Some(snapshot) =
            snapshot.filter(|snapshot| Some((snapshot.index, sizes.kept_bytes)) != purged_for)
        else {
            return Ok(());
        };
        // The first purge goes up to the checkpoint, so that new replicas always start from a
        // snapshot. The partitions may have records that are older than the journal.
        let end = if purged.is_none() {
            snapshot.index
        } else {
            let journal = self.journal.clone();
            let first_kept = on_disk(move || journal.first_of_last(sizes.kept_bytes)).await?;
            self.checkpoint.lock().purged_for = Some((snapshot.index, sizes.kept_bytes));
            snapshot.index.min(first_kept.saturating_sub(1))
        };
        if purged.is_none_or(|purged| purged.index < end) {
            self.raft.trigger().purge_log(end).await.map_err(fatal)?;
        }
        Ok(())
    }

    /// Notes that a replica wants to join, or has a new address.
    pub(crate) fn note_joining(&self, node: u64, member: BrokerInfo) {
        // Use the address at once: changing the membership needs a majority, which may need this
        // replica.
        self.context.addresses.note(node, &member.address);
        self.joining.lock().insert(node, member);
    }

    /// Adds the replicas that have asked to join as learners. Those on `wanted` brokers become
    /// voters when they have caught up. Once all of these vote, the other voters are demoted. Only
    /// the leader can do this. `brokers` has all brokers of the cluster.
    pub(crate) async fn maintain_membership(
        &self,
        wanted: &BTreeSet<u32>,
        brokers: &BTreeSet<u32>,
    ) -> Result<()> {
        let metrics = self.metrics();
        if metrics.purged.is_none() {
            return Ok(());
        }
        let members = metrics.membership_config.membership();
        let joining = std::mem::take(&mut *self.joining.lock());
        for (node, member) in joining.clone() {
            if self.number == CATALOG
                && self
                    .machine
                    .with_state(move |state| state.catalog.removed.contains(&node))
                    .await
            {
                // The node asked to join just before it was removed.
                continue;
            }
            match members.get_node(&node) {
                // The level has risen since the node greeted the cluster. Its next greeting fails.
                None if self.number == CATALOG && member.level < self.next_level().await => {}
                None => drop(
                    self.raft
                        .add_learner(node, member, false)
                        .await
                        .map_err(fatal)?,
                ),
                Some(known) if *known != member => {
                    let change = ChangeMembers::SetNodes(BTreeMap::from([(node, member)]));
                    self.raft
                        .change_membership(change, true)
                        .await
                        .map_err(fatal)?;
                }
                Some(_) => {}
            }
        }
        let all: BTreeMap<_, _> = members
            .nodes()
            .map(|(node, member)| (*node, member.clone()))
            .collect();
        // If the previous leader died during a change, the last configuration is the one that it
        // wanted.
        let present = members
            .get_joint_config()
            .last()
            .cloned()
            .unwrap_or_default();
        let is_wanted = |node: &u64| wanted.contains(&all[node].number);
        let is_alive = |node: &u64| *node == self.id || self.is_alive(&metrics, *node);
        // The number of the node's broker may belong to another, live node by now.
        let has_rival = |node: &u64| {
            all.iter().any(|(other, member)| {
                other != node && member.number == all[node].number && is_alive(other)
            })
        };
        let is_ready = |node: &u64| {
            is_wanted(node) && is_alive(node) && !has_rival(node) && has_nearly_all(&metrics, *node)
        };
        // A replica that has just left may be back only through the change of its address. Its
        // earlier responses do not count then.
        let has_same_address =
            |node: &u64| joining.get(node).is_none_or(|member| *member == all[node]);
        let ready: BTreeSet<_> = members
            .non_write_voter_ids()
            .filter(is_ready)
            .filter(has_same_address)
            .collect();
        let there: BTreeSet<_> = present.union(&ready).map(|node| all[node].number).collect();
        let stay = if wanted.is_subset(&there) {
            present.iter().copied().filter(is_wanted).collect()
        } else {
            present.clone()
        };
        let mut next = voters(&all, &stay, &ready);
        if self.number == CATALOG && next == present && present.iter().all(is_alive) {
            self.spread_votes_over_racks(&all, &mut next, &ready);
        }
        // A change needs a majority of the next voters, and cannot be taken back without one.
        if next != present && !self.reaches_majority_of(&next).await {
            next = present.clone();
        }
        if next != present || members.get_joint_config().len() > 1 {
            // A demoted voter stays as a learner, and leaves by itself.
            self.raft
                .change_membership(next, true)
                .await
                .map_err(fatal)?;
            return Ok(());
        }
        // A live node has taken over the number of a dead node's broker.
        let is_replaced = |node: &u64| {
            let others = || {
                all.iter()
                    .filter(|(other, member)| *other != node && member.number == all[node].number)
            };
            !is_alive(node) && others().any(|(other, _)| is_alive(other))
        };
        let is_gone = |node: &u64| !brokers.contains(&all[node].number);
        let strangers: BTreeSet<_> = members
            .non_write_voter_ids()
            .filter(|node| is_gone(node) || is_replaced(node))
            .collect();
        if !strangers.is_empty() {
            self.raft
                .change_membership(ChangeMembers::RemoveNodes(strangers), false)
                .await
                .map_err(fatal)?;
        }
        Ok(())
    }

    /// The level that the cluster has when this replica of the catalog has applied all its entries.
    async fn next_level(&self) -> u32 {
        let applied = self.machine.with_state(|state| state.catalog.level).await;
        let members = self.members();
        let supported = members.nodes().map(|(_, member)| member.level).min();
        applied.max(supported.unwrap_or(0))
    }

    /// Gives the vote of a follower to one of the `ready` learners, if the voters share racks less
    /// then. The data shards need no such step, because they are placed on their voters.
    fn spread_votes_over_racks(
        &self,
        members: &BTreeMap<u64, BrokerInfo>,
        voters: &mut BTreeSet<u64>,
        ready: &BTreeSet<u64>,
    ) {
        let racks = &self.context.metadata.placement().racks;
        let number = |node: &u64| members[node].number;
        let voting = voters.iter().map(number).collect();
        let targets = ready.iter().filter(|it| racks.contains_key(&number(it)));
        let followers = voters.iter().filter(|node| **node != self.id);
        let swap = followers
            .flat_map(|from| targets.clone().map(move |to| (*from, *to)))
            .find(|(from, to)| compare_sharing(racks, &voting, number(from), number(to)).is_lt());
        if let Some((from, to)) = swap {
            voters.remove(&from);
            voters.insert(to);
        }
    }

    /// Transfers the leadership to the shard's preferred voter, if that is alive and has caught up.
    /// So each broker leads some of the shards. The `absent` brokers are left out.
    pub(crate) async fn spread_leaders(&self, absent: &BTreeSet<u32>) -> Result<()> {
        let Some(Successor { node, is_preferred }) = self.choose_successor(absent) else {
            return Ok(());
        };
        // A leader that is no voter hands over to any voter, so that it can leave.
        let has_vote = self.members().voter_ids().any(|voter| voter == self.id);
        if is_preferred && !self.keeps_leader.load(Ordering::Acquire) || !has_vote {
            let trigger = self.raft.trigger();
            trigger.transfer_leader(node).await.map_err(fatal)?;
        }
        Ok(())
    }

    /// Transfers the leadership to a broker that is not `absent`, and waits until that one leads.
    /// Returns `false` if this replica does not lead, or if no other one could.
    pub(crate) async fn hand_over(&self, absent: &BTreeSet<u32>) -> bool {
        let successor = self.choose_successor(absent);
        let Some(Successor { node, .. }) = successor.filter(|_| self.raft.is_leader()) else {
            return false;
        };
        if self.raft.trigger().transfer_leader(node).await.is_ok() {
            // The successor may need the vote of this replica. If it fails, there is an election.
            let has_successor = |metrics: &RaftMetrics<Types>| {
                metrics.current_leader.is_some_and(|it| it != self.id)
            };
            let timeout = self.context.timing().liveness_timeout();
            let wait = self.raft.wait(Some(timeout));
            let _ = wait.metrics(has_successor, "successor").await;
        }
        true
    }

    /// Chooses among the other voters that are alive and have caught up.
    fn choose_successor(&self, absent: &BTreeSet<u32>) -> Option<Successor> {
        let metrics = self.metrics();
        let members = metrics.membership_config.membership();
        let broker_of = |node: &u64| members.get_node(node).map(|it| it.number);
        let can_lead = |node: &u64| {
            *node != self.id
                && broker_of(node).is_some_and(|broker| !absent.contains(&broker))
                && self.is_alive(&metrics, *node)
                && has_nearly_all(&metrics, *node)
        };
        let candidates: Vec<_> = members.voter_ids().filter(can_lead).collect();
        let placement = self.context.metadata.placement();
        let preferred_broker = placement.preferred_leader(self.number);
        let preferred = candidates
            .iter()
            .find(|it| broker_of(it) == preferred_broker);
        // The shards of one leader go to different brokers.
        let turn = (self.number as usize).checked_rem(candidates.len())?;
        Some(Successor {
            node: *preferred.unwrap_or(&candidates[turn]),
            is_preferred: preferred.is_some(),
        })
    }

    /// Waits until this replica knows another leader than `known`, or none.
    pub(crate) async fn wait_for_other_leader(&self, known: Option<u64>) {
        // Unlike the other metrics, these do not change with each entry.
        let mut metrics = self.raft.server_metrics();
        while metrics.borrow_watched().current_leader == known {
            if metrics.changed().await.is_err() {
                // Raft has stopped.
                return std::future::pending().await;
            }
        }
    }
}

/// Requests from the other replicas.
impl Shard {
    pub(crate) async fn handle(self: Arc<Self>, incoming: &Incoming, request: RaftRequest) {
        let (rpc, raft) = (&self.context.rpc, &self.raft);
        match request {
            RaftRequest::Append(request, acknowledged) => {
                let entries = request.entries.iter().map(|entry| entry.log_id);
                let entries = entries.chain(request.prev_log_id).collect();
                if !self.can_follow(request.vote, entries, acknowledged).await {
                    return;
                }
                // A short request takes more memory than its encoded length.
                let len = incoming.len.max(4 << 10);
                if self.appending_bytes.fetch_add(len, Ordering::Relaxed) < APPENDING_BYTES_MAX {
                    rpc.respond(
                        incoming,
                        Lane::Control,
                        raft.append_entries(request).await.ok().map(Mirrored),
                    );
                }
                self.appending_bytes.fetch_sub(len, Ordering::Relaxed);
            }
            RaftRequest::Vote(request) => rpc.respond(
                incoming,
                Lane::Control,
                raft.vote(request).await.ok().map(Mirrored),
            ),
            RaftRequest::PreVote(request) => rpc.respond(
                incoming,
                Lane::Control,
                raft.pre_vote(request).await.ok().map(Mirrored),
            ),
            RaftRequest::Install(chunk) => {
                let response = self.clone().receive_snapshot(&incoming.from, chunk).await;
                rpc.respond(incoming, Lane::Control, response.ok());
            }
            RaftRequest::Transfer(request) => {
                let response = raft.handle_transfer_leader(request).await.ok();
                rpc.respond(
                    incoming,
                    Lane::Control,
                    response.map(|response| response.is_ok()),
                );
            }
        }
    }

    /// Checks the two things that Raft takes for granted, and stops this replica if one is false:
    /// the leader's `entries` fit what is committed here, and what this replica has `acknowledged`
    /// is still here. Only files that were set back, here or elsewhere, can break them.
    async fn can_follow(
        &self,
        leader: Vote,
        entries: Vec<LogId>,
        acknowledged: Option<LogId>,
    ) -> bool {
        let number = self.number;
        let find_fault = move |committed: Option<LogId>, last: Option<LogId>| {
            if let Some(own) = committed
                && entries.iter().any(|entry| contradict(*entry, own))
            {
                return Some(format!(
                    "the leader of shard {number} lacks entry {}, which is committed here",
                    own.index
                ));
            }
            let lost = acknowledged.filter(|_| acknowledged > last)?;
            Some(format!(
                "it was set back to an older state, and lacks entry {} of shard {number}, which it \
                 has acknowledged",
                lost.index
            ))
        };
        let committed = self.with_metrics(|metrics| metrics.local_committed);
        if find_fault(committed, self.journal.last_log_id()).is_none() {
            return true;
        }
        // These figures may lag, and a deposed leader may rightly have other entries. Only the
        // state of openraft itself is certain, but asking for it takes longer.
        let confirm = self.raft.with_raft_state(move |state| {
            let fault = find_fault(
                state.local_committed().copied(),
                state.log_ids.last().copied(),
            );
            fault.filter(|_| leader >= *state.vote_ref())
        });
        let Ok(Some(fault)) = confirm.await else {
            return true;
        };
        self.stop(&diverged(fault)).await;
        false
    }

    /// Adds a chunk to the leader's snapshot, and goes on to install that when it is complete.
    async fn receive_snapshot(
        self: Arc<Self>,
        leader: &str,
        chunk: SnapshotChunk,
    ) -> Result<InstallResponse> {
        let vote = chunk.vote;
        let own = self.with_metrics(|metrics| metrics.vote);
        if vote < own {
            // The chunks of a deposed leader must not displace those of the present one.
            return Ok(InstallResponse::Done(own));
        }
        let bytes = match self.incoming_snapshot.add(chunk) {
            Ok(bytes) => bytes,
            Err(position) => return Ok(InstallResponse::Next(position)),
        };
        if self.catch_up.is_running() {
            return Ok(InstallResponse::Copying);
        }
        let state = on_disk(move || State::from_bytes(&bytes)).await?;
        if !self
            .can_follow(vote, state.applied.into_iter().collect(), None)
            .await
        {
            bail!(Closed, "the replica has stopped");
        }
        let Some(vote) = self.clone().install(leader, vote, state).await? else {
            return Ok(InstallResponse::Copying);
        };
        self.incoming_snapshot.clear();
        Ok(InstallResponse::Done(vote))
    }

    /// Installs the leader's snapshot, after copying the records that this broker lacks. Returns
    /// `None` while they are being copied.
    async fn install(
        self: Arc<Self>,
        leader: &str,
        vote: Vote,
        state: State,
    ) -> Result<Option<Vote>> {
        if self.catch_up.is_running() || !self.context.metadata.has_applied(state.shard.catalog_len)
        {
            return Ok(None);
        }
        let catch_up = self.catch_up.clone();
        let state = Arc::new(state);
        let listed = state.clone();
        let is_complete = on_disk(move || catch_up.is_complete(&listed)).await;
        if let Err(error) = &is_complete
            && error.kind() == ErrorKind::Corrupt
        {
            // A partition cannot be opened, so it can take no records either.
            self.stop(error).await;
        }
        if is_complete? {
            let meta = SnapshotMeta {
                last_log_id: state.applied,
                last_membership: state.members.clone(),
            };
            let snapshot = Snapshot {
                meta,
                snapshot: Arc::unwrap_or_clone(state),
            };
            let response = self
                .raft
                .install_full_snapshot(vote, snapshot)
                .await
                .map_err(fatal)?;
            return Ok(Some(response.vote));
        }
        if self.catch_up.try_start() {
            let leader = leader.to_owned();
            Types::spawn(async move {
                // A failure of the local disk stops the replica. After other errors, the leader
                // asks again, and copying resumes.
                use ErrorKind::{Diverged, Io, NoSpace, Poisoned};
                match self.catch_up.copy_missing(&leader, state).await {
                    Err(error) if matches!(error.kind(), Io | NoSpace | Poisoned | Diverged) => {
                        self.stop(&error).await;
                    }
                    result => self.context.tasks.report(self.number, "catch up", result),
                }
                self.catch_up.finish();
            });
        }
        Ok(None)
    }
}

/// Whether a node has nearly all entries. If so, it has also copied all earlier records.
fn has_nearly_all(metrics: &RaftMetrics<Types>, node: u64) -> bool {
    let committed = metrics.cluster_committed.map_or(0, |entry| entry.index);
    let matching = metrics
        .replication
        .as_ref()
        .and_then(|replication| replication.get(&node).copied().flatten());
    matching.is_some_and(|entry| entry.index + LAG_MAX >= committed)
}

/// When the leader has sent the latest request to which a node has responded.
pub(crate) fn last_response(metrics: &RaftMetrics<Types>, node: u64) -> Option<InstantOf<Types>> {
    Some(**metrics.heartbeat.as_ref()?.get(&node)?.as_ref()?)
}

/// Whether no single log can have both entries. Along a log, the leader ids never go down.
fn contradict(one: LogId, other: LogId) -> bool {
    match one.index.cmp(&other.index) {
        std::cmp::Ordering::Less => one.leader_id > other.leader_id,
        std::cmp::Ordering::Equal => one.leader_id != other.leader_id,
        std::cmp::Ordering::Greater => one.leader_id < other.leader_id,
    }
}

/// Decides which nodes should be voters. `ready` has the learners that have caught up.
///
/// The count of voters stays odd as the cluster grows, because an even count tolerates no more
/// failures than the odd one below it.
fn voters(
    members: &BTreeMap<u64, BrokerInfo>,
    voters: &BTreeSet<u64>,
    ready: &BTreeSet<u64>,
) -> BTreeSet<u64> {
    let number = |node: &u64| members.get(node).map(|member| member.number);
    let mut new = voters.clone();
    let mut others = Vec::new();
    for node in ready {
        // A new node replaces the old node of the same broker.
        match voters.iter().find(|voter| number(voter) == number(node)) {
            Some(old) => {
                new.remove(old);
                new.insert(*node);
            }
            None => others.push(*node),
        }
    }
    let mut count = (new.len() + others.len()).min(VOTERS_MAX);
    count -= usize::from(count.is_multiple_of(2));
    let free = count.saturating_sub(new.len());
    new.extend(others.into_iter().take(free));
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_votes_grows_by_two() {
        let members: BTreeMap<u64, BrokerInfo> = (1..=9)
            .map(|node| {
                (
                    node,
                    BrokerInfo {
                        number: if node == 9 { 1 } else { node as u32 },
                        ..BrokerInfo::default()
                    },
                )
            })
            .collect();
        let elected = |voters: &[u64], ready: &[u64]| {
            super::voters(
                &members,
                &voters.iter().copied().collect(),
                &ready.iter().copied().collect(),
            )
            .into_iter()
            .collect::<Vec<_>>()
        };
        assert_eq!(elected(&[1], &[]), [1]);
        assert_eq!(elected(&[1], &[2]), [1]);
        assert_eq!(elected(&[1], &[2, 3]), [1, 2, 3]);
        assert_eq!(elected(&[1, 2, 3], &[4]), [1, 2, 3]);
        assert_eq!(elected(&[1, 2, 3], &[4, 5, 6]), [1, 2, 3, 4, 5]);
        // A voter was removed, and the next learner takes its place.
        assert_eq!(elected(&[1, 2], &[]), [1, 2]);
        assert_eq!(elected(&[1, 2], &[4]), [1, 2, 4]);
        // Node 9 is a new disk of broker 1.
        assert_eq!(elected(&[1, 2, 3], &[9]), [2, 3, 9]);
        assert_eq!(elected(&[1], &[9]), [9]);
    }
}
