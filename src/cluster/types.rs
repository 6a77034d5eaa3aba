//! The types with which openraft is used, their encoding, and the runtime.
//!
//! In unit tests, everything runs on a simulated runtime: one thread, and a clock that jumps to the
//! next event.

use crate::Result;
use crate::broker::replication::Command;
use crate::cluster::codec::{Mirror, malformed, mirror};
use crate::cluster::command::Proposal;
use crate::coordinator;
use crate::storage::settings::{TopicDefinition, TopicSetting};
use openraft::alias::{EntryOf, LeaderIdOf, LogIdOf, StoredMembershipOf, VoteOf};
use openraft::impls::TokioRuntime;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, TransferLeaderRequest,
    VoteRequest, VoteResponse,
};
use openraft::{EntryPayload, Membership};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The highest level of a cluster that this version of annals supports.
///
/// All replicas have to apply an entry in the same way. So a version that adds a command, a field
/// of a command, a setting or a rule raises this number, and uses the addition only when the
/// cluster has reached that level. The level of a cluster rises when all its brokers support a
/// higher one, and never falls.
pub(crate) const LEVEL: u32 = 8;

/// From this level on, partitions drop the duplicates among the results of stream processes.
pub(crate) const PROCESSES_LEVEL: u32 = 2;
/// From this level on, there is the command `PurgeTombstones`.
pub(crate) const PURGES_LEVEL: u32 = 2;
/// From this level on, leaders answer the query `TransactionStart`.
pub(crate) const TRANSACTION_START_LEVEL: u32 = 3;
/// From this level on, there are added shards and racks, and leaders are balanced over all shards.
pub(crate) const GROWTH_LEVEL: u32 = 3;
/// From this level on, the catalog applies `TransactionRules::Present`.
pub(crate) const TRANSACTION_RULES_LEVEL: u32 = 4;
/// From this level on, an append can demand that a new producer begins with the sequence 0.
pub(crate) const FIRST_SEQUENCE_LEVEL: u32 = 4;
/// From this level on, the command `PurgeTombstones` has the field `markers_before`.
pub(crate) const MARKER_PURGES_LEVEL: u32 = 4;
/// From this level on, the directories of a large topic are created and removed in steps.
pub(crate) const TOPIC_STEPS_LEVEL: u32 = 5;
/// From this level on, the Kafka servers obey access control lists, and can forget the
/// transactional ids of one user.
pub(crate) const USERS_LEVEL: u32 = 5;
/// From this level on, there is the command `Barrier`.
const BARRIER_LEVEL: u32 = 6;
/// From this level on, a topic keeps the configs that Kafka's clients have set.
const KAFKA_CONFIGS_LEVEL: u32 = 7;
/// From this level on, groups can subscribe to `__consumer_offsets`, and commit a position in it.
pub(crate) const OFFSETS_TOPIC_LEVEL: u32 = 8;

/// The level from which all brokers know a command.
///
/// # Errors
/// `Unsupported` if the command has settings that this version cannot read. Another version may
/// accept them, so a replica must stop, and must not take this for the outcome of the command.
pub(crate) fn level_of(command: &Command) -> Result<u32> {
    Ok(match command {
        Command::CreateTopic { settings, .. } | Command::AlterTopic { settings, .. } => {
            let topic = parse_settings(settings)?;
            let used = TopicSetting::ALL
                .iter()
                .filter(|it| it.is_set(&topic.options));
            let of_configs = (!topic.kafka_configs.is_empty()).then_some(KAFKA_CONFIGS_LEVEL);
            let levels = used.map(|setting| setting.level).chain(of_configs);
            levels.max().unwrap_or(0)
        }
        Command::Barrier => BARRIER_LEVEL,
        Command::AddShards { .. } | Command::StartShard { .. } | Command::SetRack { .. } => {
            GROWTH_LEVEL
        }
        Command::Append {
            must_continue: true,
            ..
        } => FIRST_SEQUENCE_LEVEL,
        Command::PurgeTombstones {
            markers_before: 0, ..
        } => PURGES_LEVEL,
        Command::PurgeTombstones { .. } => MARKER_PURGES_LEVEL,
        Command::PreparePartitions { .. } | Command::RemovePartitions { .. } => TOPIC_STEPS_LEVEL,
        Command::Group { command, .. } => level_in_coordinator(command),
        Command::Append { .. }
        | Command::DeleteRecords { .. }
        | Command::ForgetProducers { .. }
        | Command::DeleteTopic { .. }
        | Command::AgeGroups { .. }
        | Command::ForgetTopic { .. }
        | Command::Advertise { .. }
        | Command::Place { .. } => 0,
    })
}

/// Parses the settings file of a topic, as a command or the catalog has it.
pub(crate) fn parse_settings(settings: &str) -> Result<TopicDefinition> {
    TopicDefinition::parse(settings.as_bytes()).map_err(|error| {
        error!(
            Unsupported,
            "the settings of a topic cannot be read: {error}"
        )
    })
}

/// No match here has a wildcard, so a new command does not compile without a level.
fn level_in_coordinator(command: &coordinator::Command) -> u32 {
    use coordinator::Command::*;
    use coordinator::{Action, TransactionAction, TransactionCommand};
    match command {
        Transaction(TransactionCommand::Forget(_)) => USERS_LEVEL,
        Transaction(TransactionCommand::Change { action, .. }) => match action {
            TransactionAction::Init(_)
            | TransactionAction::AddPartitions(..)
            | TransactionAction::AddOffsets(..)
            | TransactionAction::End(..)
            | TransactionAction::Abort(_)
            | TransactionAction::PublishOffsets(_)
            | TransactionAction::ConfirmOffsets(_)
            | TransactionAction::Complete(_) => 0,
        },
        Member { action, .. } => match action {
            Action::Join { .. }
            | Action::Subscribe(_)
            | Action::Take(_)
            | Action::Release(_)
            | Action::Late
            | Action::Resume
            | Action::Leave
            | Action::Expel
            | Action::Remove { .. }
            | Action::Rejoin { .. }
            | Action::Sync { .. }
            | Action::Update(_)
            | Action::Reconcile { .. } => 0,
        },
        Transaction(TransactionCommand::Expire { .. })
        | Assign { .. }
        | Commit(_)
        | DeleteGroup { .. }
        | DeleteOffsets { .. }
        | Barrier
        | Disconnect(_) => 0,
    }
}

/// Fails if a cluster at level `cluster` cannot make a change yet that is from the level `needed`.
pub(crate) fn ensure_reached(cluster: u32, needed: u32) -> Result<()> {
    if cluster < needed {
        bail!(
            Unsupported,
            "this needs level {needed}, and the cluster is at level {cluster}: upgrade all brokers"
        );
    }
    Ok(())
}

/// Fails if a broker that supports the level `own` must stay out of a cluster at level `cluster`.
pub(crate) fn ensure_level(cluster: u32, own: u32) -> Result<()> {
    if own < cluster {
        bail!(
            Unsupported,
            "the cluster is at level {cluster}, and this version of annals supports only level \
             {own}: open the broker with a later version"
        );
    }
    Ok(())
}

/// The command that waits for all earlier ones of a data shard, in a cluster at this level.
pub(crate) fn barrier(level: u32) -> Command {
    match level {
        BARRIER_LEVEL.. => Command::Barrier,
        // Earlier brokers know this command. No topic has the id 0, so it changes nothing.
        _ => Command::ForgetTopic { topic_id: 0 },
    }
}

/// The random id that a cluster gets when it is founded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ClusterId(pub(crate) u128);

impl fmt::Display for ClusterId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:032x}", self.0)
    }
}

/// A broker, as the membership of a shard lists it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BrokerInfo {
    /// The number that the user has given to the broker. It stays when the disk is replaced.
    pub(crate) number: u32,
    /// The address at which the transport reaches the broker.
    pub(crate) address: String,
    /// The highest level that the broker supports: the [`LEVEL`] of its version of annals.
    pub(crate) level: u32,
}

// This is the only switch for tests. openraft takes its runtime as a type, so a parameter would
// make nearly every type and function of the cluster generic.
#[cfg(not(test))]
pub(crate) type Runtime = TokioRuntime;
#[cfg(test)]
pub(crate) type Runtime = crate::cluster::sim_runtime::Runtime;

openraft::declare_raft_types!(
    pub(crate) Types: D = Proposal, R = (), Node = BrokerInfo, AsyncRuntime = Runtime
);

pub(crate) type Entry = EntryOf<Types>;
pub(crate) type LeaderId = LeaderIdOf<Types>;
pub(crate) type LogId = LogIdOf<Types>;
pub(crate) type Members = Membership<u64, BrokerInfo>;
pub(crate) type Payload = <Types as openraft::RaftTypeConfig>::Payload;
pub(crate) type StoredMembers = StoredMembershipOf<Types>;
pub(crate) type Vote = VoteOf<Types>;

/// The length of the proposal in an entry, or 0 if it has none.
pub(crate) fn entry_len(entry: &Entry) -> usize {
    if let EntryPayload::Normal(proposal) = &entry.payload {
        proposal.0.len()
    } else {
        0
    }
}

/// What the cluster needs of its [`Runtime`] for work that may block on the disk.
pub(crate) trait Blocking {
    /// Runs `work` without blocking the thread of the runtime.
    fn run_blocking<T: Send + 'static>(
        work: impl FnOnce() -> T + Send + 'static,
    ) -> impl Future<Output = T> + Send;

    /// Like [`Blocking::run_blocking`], without waiting for the end of `work`.
    fn spawn_blocking(work: impl FnOnce() + Send + 'static);

    /// Takes a lock that blocking work may hold, if it is free.
    fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>>;
}

impl Blocking for TokioRuntime {
    async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
        let done = tokio::task::spawn_blocking(work).await;
        done.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
    }

    fn spawn_blocking(work: impl FnOnce() + Send + 'static) {
        tokio::task::spawn_blocking(work);
    }

    fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
        mutex.try_lock()
    }
}

/// Runs work that may block on the disk, without blocking the thread of the runtime.
pub(crate) async fn on_disk<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    Runtime::run_blocking(work).await
}

/// The term and the node.
impl Mirror for LeaderId {
    type Encoded = (u64, u64);

    fn to_encoded(&self) -> Self::Encoded {
        (self.term, self.node_id)
    }

    fn from_encoded((term, node_id): Self::Encoded) -> Result<Self> {
        Ok(Self { term, node_id })
    }
}

/// The term, the node of the leader, and the index.
impl Mirror for LogId {
    type Encoded = (u64, u64, u64);

    fn to_encoded(&self) -> Self::Encoded {
        (self.leader_id.term, self.leader_id.node_id, self.index)
    }

    fn from_encoded((term, node_id, index): Self::Encoded) -> Result<Self> {
        let leader_id = LeaderId { term, node_id };
        Ok(Self { leader_id, index })
    }
}

/// The term, the node, and whether a majority has granted the vote.
impl Mirror for Vote {
    type Encoded = (u64, u64, bool);

    fn to_encoded(&self) -> Self::Encoded {
        (self.leader_id.term, self.leader_id.node_id, self.committed)
    }

    fn from_encoded((term, node_id, committed): Self::Encoded) -> Result<Self> {
        let leader_id = LeaderId { term, node_id };
        Ok(Self {
            leader_id,
            committed,
        })
    }
}

/// Implements [`Mirror`] for a struct of openraft whose fields are all public. The compiler then
/// reports each field that a later openraft adds.
macro_rules! mirror_struct {
    ($type:ty as $encoded:ident { $($(#[$attribute:meta])* $field:ident: $field_type:ty,)* }) => {
        #[derive(Serialize, Deserialize)]
        pub(crate) struct $encoded {
            $($(#[$attribute])* $field: $field_type,)*
        }

        impl Mirror for $type {
            type Encoded = $encoded;

            fn to_encoded(&self) -> $encoded {
                $encoded { $($field: self.$field.clone(),)* }
            }

            fn from_encoded(encoded: $encoded) -> Result<Self> {
                Ok(Self { $($field: encoded.$field,)* })
            }
        }
    };
}

mirror_struct!(Entry as EncodedEntry {
    #[serde(with = "mirror")] log_id: LogId,
    #[serde(with = "mirror")] payload: Payload,
});

mirror_struct!(AppendEntriesRequest<Types> as EncodedAppend {
    #[serde(with = "mirror")] vote: Vote,
    #[serde(with = "mirror")] prev_log_id: Option<LogId>,
    #[serde(with = "mirror")] leader_commit: Option<LogId>,
    #[serde(with = "mirror")] entries: Vec<Entry>,
});

mirror_struct!(VoteRequest<Types> as EncodedVoteRequest {
    #[serde(with = "mirror")] vote: Vote,
    #[serde(with = "mirror")] last_log_id: Option<LogId>,
    #[serde(with = "mirror")] leadership_transfer_from: Option<Vote>,
});

mirror_struct!(VoteResponse<Types> as EncodedVoteResponse {
    #[serde(with = "mirror")] vote: Vote,
    vote_granted: bool,
    #[serde(with = "mirror")] last_log_id: Option<LogId>,
});

#[derive(Serialize, Deserialize)]
pub(crate) enum EncodedPayload {
    Blank,
    Normal(Proposal),
    Membership(#[serde(with = "mirror")] Members),
}

impl Mirror for Payload {
    type Encoded = EncodedPayload;

    fn to_encoded(&self) -> EncodedPayload {
        match self {
            Self::Blank => EncodedPayload::Blank,
            Self::Normal(proposal) => EncodedPayload::Normal(proposal.clone()),
            Self::Membership(members) => EncodedPayload::Membership(members.clone()),
        }
    }

    fn from_encoded(encoded: EncodedPayload) -> Result<Self> {
        Ok(match encoded {
            EncodedPayload::Blank => Self::Blank,
            EncodedPayload::Normal(proposal) => Self::Normal(proposal),
            EncodedPayload::Membership(members) => Self::Membership(members),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct EncodedMembers {
    /// One set, or two during a joint consensus.
    voters: Vec<BTreeSet<u64>>,
    nodes: BTreeMap<u64, BrokerInfo>,
}

impl Mirror for Members {
    type Encoded = EncodedMembers;

    fn to_encoded(&self) -> EncodedMembers {
        EncodedMembers {
            voters: self.get_joint_config().clone(),
            nodes: self.nodes().map(|(id, node)| (*id, node.clone())).collect(),
        }
    }

    fn from_encoded(EncodedMembers { voters, nodes }: EncodedMembers) -> Result<Self> {
        if voters.is_empty() && nodes.is_empty() {
            return Ok(Self::default());
        }
        Membership::new(voters, nodes).map_err(malformed)
    }
}

/// The entry that has set the membership, and the membership.
impl Mirror for StoredMembers {
    type Encoded = (Option<<LogId as Mirror>::Encoded>, EncodedMembers);

    fn to_encoded(&self) -> Self::Encoded {
        (self.log_id().to_encoded(), self.membership().to_encoded())
    }

    fn from_encoded((log_id, members): Self::Encoded) -> Result<Self> {
        Ok(Self::new(
            Mirror::from_encoded(log_id)?,
            Mirror::from_encoded(members)?,
        ))
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) enum EncodedAppendResult {
    /// The follower has all entries up to this one on disk.
    Success(#[serde(with = "mirror")] Option<LogId>),
    Conflict {
        #[serde(with = "mirror")]
        log_id: LogId,
        #[serde(with = "mirror")]
        hint: Option<Vec<LogId>>,
    },
    HigherVote(#[serde(with = "mirror")] Vote),
}

impl Mirror for AppendResult<Types> {
    type Encoded = EncodedAppendResult;

    fn to_encoded(&self) -> EncodedAppendResult {
        match self.clone() {
            Ok(last) => EncodedAppendResult::Success(last),
            Err(AppendError::Conflict { log_id, hint }) => EncodedAppendResult::Conflict {
                log_id,
                hint: hint.map(|hint| hint.log_ids),
            },
            Err(AppendError::HigherVote(vote)) => EncodedAppendResult::HigherVote(vote),
        }
    }

    fn from_encoded(encoded: EncodedAppendResult) -> Result<Self> {
        Ok(match encoded {
            EncodedAppendResult::Success(last) => Ok(last),
            EncodedAppendResult::Conflict { log_id, hint } => Err(AppendError::Conflict {
                log_id,
                hint: hint.map(ConflictHint::new),
            }),
            EncodedAppendResult::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        })
    }
}

#[derive(Serialize, Deserialize)]
pub(crate) struct EncodedTransfer {
    #[serde(with = "mirror")]
    from: Vote,
    to: u64,
    #[serde(with = "mirror")]
    last_log_id: Option<LogId>,
}

impl Mirror for TransferLeaderRequest<Types> {
    type Encoded = EncodedTransfer;

    fn to_encoded(&self) -> EncodedTransfer {
        EncodedTransfer {
            from: *self.from_leader(),
            to: *self.to_node_id(),
            last_log_id: self.last_log_id().copied(),
        }
    }

    fn from_encoded(encoded: EncodedTransfer) -> Result<Self> {
        Ok(Self::new(encoded.from, encoded.to, encoded.last_log_id))
    }
}
