//! Sends the requests of openraft to the other replicas of a shard.

use crate::cluster::addresses::AddressBook;
use crate::cluster::codec::{Mirrored, Wire};
use crate::cluster::message::{Call, InstallResponse, RaftRequest, Request, SnapshotChunk};
use crate::cluster::rpc::Rpc;
use crate::cluster::state::{Snapshot, State};
use crate::cluster::transport::Lane;
use crate::cluster::types::{BrokerInfo, LogId, Types, Vote, entry_len, on_disk};
use crate::{Error, Result};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How often the leader asks whether a follower is still copying the records of a snapshot.
const COPY_PAUSE: Duration = Duration::from_millis(100);

/// Creates a [`Connection`] to each other replica of a shard.
pub(crate) struct Network {
    pub(crate) rpc: Arc<Rpc>,
    pub(crate) shard: u32,
    /// The most bytes of a snapshot in one request.
    pub(crate) chunk_bytes: usize,
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) acknowledged: Acknowledged,
}

/// By node: the last entry that it has acknowledged, and the vote under which this replica led
/// then.
///
/// Each request reminds the node of it. A node that lacks the entry was set back to an older state.
pub(crate) type Acknowledged = Arc<Mutex<BTreeMap<u64, (Vote, Option<LogId>)>>>;

/// Sends requests to one other replica.
pub(crate) struct Connection {
    rpc: Arc<Rpc>,
    shard: u32,
    node: u64,
    member: BrokerInfo,
    chunk_bytes: usize,
    /// openraft keeps the connection when a broker restarts at another address, so each request
    /// looks the address up.
    addresses: Arc<AddressBook>,
    acknowledged: Acknowledged,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Connection;

    async fn new_client(&mut self, node: u64, member: &BrokerInfo) -> Connection {
        Connection {
            rpc: self.rpc.clone(),
            shard: self.shard,
            node,
            member: member.clone(),
            chunk_bytes: self.chunk_bytes,
            addresses: self.addresses.clone(),
            acknowledged: self.acknowledged.clone(),
        }
    }
}

fn unreachable(error: Error) -> Unreachable<Types> {
    Unreachable::from_string(error.to_string())
}

impl Connection {
    fn address(&self) -> String {
        self.addresses.of(self.node, &self.member)
    }

    /// The last entry that the node has acknowledged to the leader with this vote.
    fn acknowledged(&self, vote: Vote) -> Option<LogId> {
        let (known_vote, last) = *self.acknowledged.lock().get(&self.node)?;
        last.filter(|_| known_vote == vote)
    }

    fn note_acknowledged(&self, vote: Vote, last: Option<LogId>) {
        let last = last.max(self.acknowledged(vote));
        self.acknowledged.lock().insert(self.node, (vote, last));
    }

    /// Sends a snapshot in chunks, and returns the vote of the node when it has installed it.
    ///
    /// The node names the next chunk. So after a timeout, the next attempt continues the transfer.
    async fn send_snapshot(&self, vote: Vote, state: State) -> Result<Vote> {
        // Encoding a large state would hold up the heartbeats.
        let (crc, bytes) = on_disk(move || {
            let bytes = state.to_bytes();
            (crc32fast::hash(&bytes), bytes)
        })
        .await;
        let mut position = 0;
        loop {
            let end = bytes.len().min(position + self.chunk_bytes);
            let request = self.request(RaftRequest::Install(SnapshotChunk {
                vote,
                len: bytes.len() as u64,
                crc,
                position: position as u64,
                bytes: bytes[position..end].to_vec(),
            }));
            // After the last chunk, the node has to decode and store the whole snapshot.
            let work = if end == bytes.len() {
                end
            } else {
                end - position
            };
            let timeout = self.rpc.timing.timeout_for(work.max(1 << 20));
            match self
                .rpc
                .call(&self.address(), Lane::Fetch, &request, timeout)
                .await?
            {
                InstallResponse::Next(next) => position = next.min(bytes.len() as u64) as usize,
                InstallResponse::Copying => {
                    position = bytes.len();
                    Types::sleep(COPY_PAUSE).await;
                }
                InstallResponse::Done(vote) => return Ok(vote),
            }
        }
    }

    fn request<R>(&self, request: RaftRequest) -> Call<R> {
        Request::raft(self.shard, self.node, request)
    }
}

impl RaftNetworkV2<Types> for Connection {
    type SnapshotData = State;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let bytes: usize = request.entries.iter().map(entry_len).sum();
        let lane = if request.entries.is_empty() {
            Lane::Control
        } else {
            Lane::Records
        };
        let vote = request.vote;

        let request = self.request(RaftRequest::Append(request, self.acknowledged(vote)));
        let Mirrored::<AppendResult<Types>>(response) = self
            .rpc
            .call(
                &self.address(),
                lane,
                &request,
                self.rpc.timing.timeout_for(bytes),
            )
            .await
            .map_err(unreachable)?;
        if let Ok(last) = response {
            self.note_acknowledged(vote, last);
        }
        Ok(response)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self
            .rpc
            .call(
                &self.address(),
                Lane::Control,
                &self.request(RaftRequest::Vote(request)),
                self.rpc.timing.request_timeout(),
            )
            .await;
        let Mirrored(response) = response.map_err(unreachable)?;
        Ok(response)
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self
            .rpc
            .call(
                &self.address(),
                Lane::Control,
                &self.request(RaftRequest::PreVote(request)),
                self.rpc.timing.request_timeout(),
            )
            .await;
        let Mirrored(response) = response.map_err(unreachable)?;
        Ok(response)
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> Result<TransferLeaderResponse<Types>, RPCError<Types>> {
        let request = self.request::<bool>(RaftRequest::Transfer(request));
        // If the other node does not take over, there is an election.
        self.rpc
            .call(
                &self.address(),
                Lane::Control,
                &request,
                self.rpc.timing.request_timeout(),
            )
            .await
            .map_err(unreachable)?;
        Ok(Ok(()))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        let install = self.send_snapshot(vote, snapshot.snapshot);
        match Types::select2(install, cancel).await {
            openraft::async_runtime::Select2::First(result) => {
                Ok(SnapshotResponse::new(result.map_err(unreachable)?))
            }
            openraft::async_runtime::Select2::Second(closed) => Err(closed.into()),
        }
    }
}
