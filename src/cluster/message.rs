//! The requests that brokers send to each other, and their responses.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::Result;
use crate::cluster::codec::{Mirrored, Wire, mirror};
use crate::cluster::command::Proposal;
use crate::cluster::description::ClusterDescription;
use crate::cluster::state::{Digest, Session};
use crate::cluster::transport::Lane;
use crate::sys::certificate::Validity;

use crate::broker::partition::AtEnd;
use crate::cluster::replica_log::BatchSummary;
use crate::cluster::types::{BrokerInfo, ClusterId, LogId, Types, Vote};
use crate::record::AbortedTransaction;
use crate::storage::log::{FetchLimits, Fetched, OffsetQuery, Offsets};
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest};
use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

/// A request whose response has the type `R`.
pub(crate) struct Call<R>(pub(crate) Request, PhantomData<fn() -> R>);

/// Makes three things from each row: a variant of [`Request`], a function that returns it as a
/// [`Call`], and a method of [`Handler`]. So the sender and the receiver agree on the response.
///
/// The last column is the function that chooses the lane of a response.
macro_rules! requests {
    ($($(#[$doc:meta])* $variant:ident = $name:ident $(($($field:ident: $type:ty),*))?
        -> $response:ty, $lane:ident;)*) => {
        #[derive(Debug, Serialize, Deserialize)]
        pub(crate) enum Request {
            /// A Raft message for a shard and the replica with this id. Another replica at the same
            /// address must ignore it, because it has none of the old one's votes and entries.
            Raft(u32, u64, Box<RaftRequest>),
            $($(#[$doc])* $variant $(($($type),*))?,)*
        }

        /// Handles one request. With `None` there is no response, so the sender times out and
        /// retries.
        pub(crate) trait Handler {
            fn respond(&self, lane: Lane, response: impl Wire);
            /// The replica responds by itself, because each [`RaftRequest`] has its own response.
            async fn raft(&self, shard: u32, replica: u64, request: RaftRequest);
            $(async fn $name(&self $($(, $field: $type)*)?) -> Option<$response>;)*
        }

        impl Request {
            pub(crate) fn raft<R>(shard: u32, replica: u64, request: RaftRequest) -> Call<R> {
                Call(Self::Raft(shard, replica, Box::new(request)), PhantomData)
            }

            $(pub(crate) fn $name($($($field: $type),*)?) -> Call<$response> {
                Call(Self::$variant $(($($field),*))?, PhantomData)
            })*

            /// Calls the handler's method for this request, and sends the response.
            pub(crate) async fn dispatch(self, handler: impl Handler) {
                match self {
                    Self::Raft(shard, replica, it) => handler.raft(shard, replica, *it).await,
                    $(Self::$variant $(($($field),*))? => {
                        if let Some(response) = handler.$name($($($field),*)?).await {
                            handler.respond($lane(&response), response);
                        }
                    })*
                }
            }
        }
    };
}

requests! {
    /// A proposal for the leader of a shard. The response has its outcomes, or is `None` if the
    /// receiver does not lead.
    Propose = propose(shard: u32, proposal: Proposal) -> Option<Session>, control;
    /// Asks who the receiver is. This is the only request that may come from outside the cluster.
    Greet = greet -> Greeting, control;
    /// Asks for the address of a shard's leader.
    Leader = leader(shard: u32) -> Option<String>, control;
    /// Asks the leader of a shard for its number and its epoch.
    Leadership = leadership(shard: u32) -> LeaderAndEpoch, control;
    /// Tells how the sender is, and asks how the receiver is.
    Status = status(status: Box<BrokerStatus>) -> BrokerStatus, control;
    /// Asks to add a replica to a shard. The response is the reason for a refusal, if any. A new
    /// broker joins the catalog first.
    Join = join(shard: u32, replica: u64, member: BrokerInfo) -> Option<String>, control;
    /// Asks the leader of a shard to remove a replica. The response says whether it has done so.
    Leave = leave(shard: u32, replica: u64) -> bool, control;
    /// Moves the replica of a shard from one broker to another.
    Move = move_replica(shard: u32, from: u32, to: u32) -> Mirrored<Result<()>>, control;
    /// Goes on to remove a broker from the cluster. The response is `false` while its replicas are
    /// being moved.
    Remove = remove(broker: u32) -> Mirrored<Result<bool>>, control;
    /// Like `Remove`, if the broker is still this node. It needs level 3.
    RemoveNode = remove_node(broker: u32, node: u64) -> Mirrored<Result<bool>>, control;
    /// Adds shards until the cluster has this many.
    Grow = grow(count: u32) -> Mirrored<Result<()>>, control;
    Describe = describe -> ClusterDescription, control;
    /// Reads a partition from an offset on, for another replica.
    Copy = copy(topic_id: u128, partition: u32, from: u64) -> CopiedRecords, fetch;
    /// Asks how often a node has started. The response is 0 for an unknown node, and `u64::MAX` for
    /// one that was removed.
    Starts = starts(node: u64) -> u64, control;
    /// Asks the leader of a shard for a digest that covers all entries committed so far.
    Digest = digest(shard: u32) -> Option<Digest>, control;
    /// A read for the leader of a partition.
    Read = read(request: ReadRequest) -> ReadResult, fetch_if_records;
    /// A read that the leader passes on, because its own replica is damaged. The response covers
    /// only what the receiver has applied.
    ReadReplica = read_replica(request: ReadRequest) -> ReadResult, fetch_if_records;
    /// Asks a replica up to which offset it has compacted each of these partitions. A replica that
    /// has not caught up does not respond.
    Compacted = compacted(shard: u32, partitions: Vec<(u128, u32)>) -> Vec<u64>, control;
}

/// The number of the broker that leads a shard, if one does, and the leader epoch.
pub(crate) type LeaderAndEpoch = (Option<u32>, u32);

/// The response to a read. It has `None` if the receiver cannot answer.
pub(crate) type ReadResult = Mirrored<Option<Result<ReadResponse>>>;

fn control<R>(_: &R) -> Lane {
    Lane::Control
}

fn fetch<R>(_: &R) -> Lane {
    Lane::Fetch
}

fn fetch_if_records(response: &ReadResult) -> Lane {
    match &response.0 {
        Some(Ok(read)) if !read.batches.is_empty() => Lane::Fetch,
        _ => Lane::Control,
    }
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct ReadRequest {
    pub(crate) topic_id: u128,
    pub(crate) partition: u32,
    pub(crate) query: Query,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Fetch {
        from: u64,
        limits: FetchLimits,
        at_end: AtEnd,
    },
    Offsets(OffsetQuery),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct ReadResponse {
    pub(crate) offsets: Offsets,
    /// What a fetch has found.
    #[serde(with = "serde_bytes")]
    pub(crate) batches: Vec<u8>,
    pub(crate) aborted: Vec<AbortedTransaction>,
}

impl From<&ReadResponse> for Offsets {
    fn from(response: &ReadResponse) -> Self {
        response.offsets
    }
}

impl From<&ReadResponse> for Fetched {
    fn from(response: &ReadResponse) -> Self {
        Self {
            batches: Arc::new(response.batches.clone()),
            log_start: response.offsets.log_start,
            log_end: response.offsets.log_end,
            stable_end: response.offsets.stable_end,
            aborted: response.aborted.clone(),
            purges: response.offsets.purges,
        }
    }
}

/// A request of a leader or a candidate to another replica.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum RaftRequest {
    /// Entries, or a heartbeat. The response is openraft's.
    ///
    /// The second field is the last entry that the receiver has acknowledged to this leader.
    Append(
        #[serde(with = "mirror")] AppendEntriesRequest<Types>,
        #[serde(with = "mirror")] Option<LogId>,
    ),
    /// A candidate asks for a vote. The response is openraft's.
    Vote(#[serde(with = "mirror")] VoteRequest<Types>),
    /// A replica asks whether it would get a vote. The response is openraft's.
    PreVote(#[serde(with = "mirror")] VoteRequest<Types>),
    /// A part of a snapshot, because the leader has purged the entries that the receiver needs. The
    /// response is an [`InstallResponse`].
    Install(SnapshotChunk),
    /// The leader hands over to another replica. The response says whether that was accepted.
    Transfer(#[serde(with = "mirror")] TransferLeaderRequest<Types>),
}

/// A part of the encoded state of a shard.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    /// The vote of the leader.
    #[serde(with = "mirror")]
    pub(crate) vote: Vote,
    /// The length and the checksum of the whole snapshot. They tell snapshots apart.
    pub(crate) len: u64,
    pub(crate) crc: u32,
    /// Where `bytes` belongs in the snapshot.
    pub(crate) position: u64,
    #[serde(with = "serde_bytes")]
    pub(crate) bytes: Vec<u8>,
}

/// The response to a [`SnapshotChunk`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum InstallResponse {
    /// The receiver needs the bytes from this position on.
    Next(u64),
    /// The receiver has the whole snapshot, and is copying the records that it lists. The leader
    /// asks again with an empty chunk.
    Copying,
    /// The vote of the receiver. Unless it is higher than the leader's, the snapshot is installed.
    Done(#[serde(with = "mirror")] Vote),
}

/// What a broker tells about itself to a broker that is looking for a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Greeting {
    pub(crate) number: u32,
    /// The cluster that the broker is a member of.
    pub(crate) cluster: Option<ClusterId>,
    /// The name of the cluster that the broker is a member of, or wants to join.
    pub(crate) cluster_name: Option<String>,
    /// Whether the broker has topics from a time when it worked alone.
    pub(crate) has_topics: bool,
    /// The level of the cluster that the broker is a member of, or 0.
    pub(crate) cluster_level: u32,
    /// Whether the broker is one of the first of its cluster, and waits until the shards have all
    /// their replicas.
    #[serde(default)]
    pub(crate) is_founding: bool,
}

/// What a broker tells the other brokers of its cluster about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BrokerStatus {
    pub(crate) node: u64,
    /// The session of the node, and a count within it. A later status has a higher version.
    pub(crate) version: (u64, u64),
    pub(crate) member: BrokerInfo,
    pub(crate) free_bytes: Option<u64>,
    /// Whether appends have to be refused for lack of space.
    pub(crate) is_full: bool,
    /// The broker's option `offsets_retention`. Brokers before level 3 do not tell it.
    #[serde(default)]
    pub(crate) offsets_retention: Duration,
    /// The broker is about to stop, so it must not become the leader of a shard.
    #[serde(default)]
    pub(crate) is_closing: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) certificate: Option<Validity>,
    /// By the number of the shard.
    pub(crate) replicas: BTreeMap<u32, ReplicaStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplicaStatus {
    /// 0 if the replica could not be opened.
    pub(crate) id: u64,
    pub(crate) term: u64,
    /// Whether the replica has caught up once, and has proved to be the same as the leader's.
    pub(crate) is_ready: bool,
    pub(crate) has_vote: bool,
    /// Why the replica has stopped.
    pub(crate) failure: Option<String>,
    /// The partitions that wait for their repair, as in `orders-0`.
    pub(crate) damaged: Vec<String>,
    /// Present if the replica leads, and a majority follows it.
    pub(crate) leader: Option<LeaderStatus>,
}

/// What only the leader of a shard knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LeaderStatus {
    /// The count of committed entries.
    pub(crate) committed: u64,
    /// The brokers that should have replicas, as far as the leader has applied the catalog.
    pub(crate) wanted: BTreeSet<u32>,
    /// Whether the voters are going to change.
    pub(crate) is_moving: bool,
    /// By the id of the replica.
    pub(crate) members: BTreeMap<u64, MemberStatus>,
}

/// A replica as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MemberStatus {
    pub(crate) broker: u32,
    pub(crate) has_vote: bool,
    pub(crate) is_alive: bool,
    /// The count of entries that the replica has acknowledged to this leader, if any.
    pub(crate) matched: Option<u64>,
}

impl BrokerStatus {
    /// Whether the broker is closing, and has no leadership left to hand over.
    pub(crate) fn has_left(&self) -> bool {
        self.is_closing && self.replicas.values().all(|it| it.leader.is_none())
    }

    /// The status without the figures that change all the time.
    pub(crate) fn outline(&self) -> Self {
        let mut outline = self.clone();
        outline.version = (0, 0);
        outline.free_bytes = None;
        let replicas = outline.replicas.values_mut();
        for leader in replicas.filter_map(|replica| replica.leader.as_mut()) {
            leader.committed = 0;
            for member in leader.members.values_mut() {
                member.matched = None;
            }
        }
        outline
    }
}

/// Consecutive batches of a partition, for a replica that is catching up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CopiedRecords {
    /// All records before this offset are deleted.
    pub(crate) log_start: u64,
    /// The present time of the partition's clock, by which retention measures the age of records.
    pub(crate) time: u32,
    /// The batch in front of the requested offset, which the receiver compares with its own.
    pub(crate) previous: Option<BatchSummary>,
    /// Batches, and the time at which each was appended.
    pub(crate) batches: Vec<(u32, ByteBuf)>,
}
