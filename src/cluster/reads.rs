//! Reads at the leader of a shard, for brokers whose replica is missing or behind.
//!
//! A replica has only committed records, so the leader serves what it has at once. But a new leader
//! may not have applied all entries yet, and an old one may not know that it was deposed. So before
//! it says where a log ends, the leader passes Raft's read barrier.

use crate::broker::partition::{AtEnd, REPLICA_LEVEL};
use crate::cluster::codec::Mirrored;
use crate::cluster::context::Context;
use crate::cluster::message::{Query, ReadRequest, ReadResponse, Request};
use crate::cluster::replica_log::PartitionKey;
use crate::cluster::router::Router;
use crate::cluster::shard::Shard;
use crate::cluster::shards::Shards;
use crate::cluster::state::State;
use crate::cluster::status::Statuses;
use crate::cluster::transport::Lane;
use crate::cluster::types::{Types, on_disk};
use crate::storage::log::{FetchLimits, Log, LogReader, OffsetQuery, Offsets};
use crate::sys::receipt::{Pending, Promise, Receipt};

use crate::sys::wait::Watermark;
use crate::{Error, ErrorKind, Result};
use openraft::async_runtime::Select2;
use openraft::type_config::TypeConfigExt;
use parking_lot::Mutex;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// The most bytes in the response to a fetch, unless a single batch is larger.
const FETCH_BYTES_MAX: usize = 1 << 20;
/// A fetch at the end of a log waits for this many heartbeats. If the leader dies meanwhile, the
/// reader notices only afterwards.
const WAIT_HEARTBEATS: u32 = 5;

/// Sends the reads of this broker to the leaders, and answers those that reach it as a leader.
pub(crate) struct Reads {
    context: Arc<Context>,
    shards: Arc<Shards>,
    router: Arc<Router>,
    statuses: Arc<Statuses>,
    /// The reads that other threads have begun. `None`: the node has stopped.
    queue: Mutex<Option<VecDeque<Read>>>,
    /// Counts the queued reads.
    arrived: Watermark,
    /// The shards for which a query has had no response for some time. That query goes on until
    /// it succeeds or times out, also if its caller has given up, and then removes the entry.
    stalled: Mutex<BTreeSet<u32>>,
}

/// A read that has no result yet. If it is dropped so, its caller gets `Closed`.
struct Read {
    shard: u32,
    request: ReadRequest,
    response: Arc<Response>,
}

#[derive(Default)]
struct Response(Promise<ReadResponse>);

impl Drop for Read {
    fn drop(&mut self) {
        if self.response.0.get().is_none() {
            self.response
                .0
                .set(Err(error!(Closed, "the broker has left its cluster")));
        }
    }
}

impl<T: for<'a> From<&'a ReadResponse>> Pending<T> for Response {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<T>> {
        let result = self.0.wait(waker).map(Result::as_ref).transpose();
        Ok(result.map_err(Error::clone)?.map(T::from))
    }
}

/// The side of the reader.
impl Reads {
    pub(crate) fn new(
        context: Arc<Context>,
        shards: Arc<Shards>,
        router: Arc<Router>,
        statuses: Arc<Statuses>,
    ) -> Self {
        Self {
            context,
            shards,
            router,
            statuses,
            queue: Mutex::new(Some(VecDeque::new())),
            arrived: Watermark::default(),
            stalled: Mutex::default(),
        }
    }

    /// Begins a read. Any thread may call this.
    pub(crate) fn begin<T>(&self, shard: u32, request: ReadRequest) -> Receipt<T>
    where
        T: Clone + for<'a> From<&'a ReadResponse>,
    {
        let response = Arc::<Response>::default();
        let receipt = Receipt::pending(response.clone(), 0);
        let read = Read {
            shard,
            request,
            response,
        };
        if let Some(queue) = &mut *self.queue.lock() {
            queue.push_back(read);
        }
        self.arrived.increment();
        receipt
    }

    /// Whether queries for a shard get responses.
    pub(crate) fn is_responsive(&self, shard: u32) -> bool {
        !self.stalled.lock().contains(&shard)
    }

    /// Fails the queued reads and all later ones.
    pub(crate) fn close(&self) {
        let queued = self.queue.lock().take();
        // Without the lock, because this calls wakers.
        drop(queued);
    }

    /// Starts a task for each queued read.
    pub(crate) async fn send_all(self: Arc<Self>) {
        loop {
            let next = || self.queue.lock().as_mut()?.pop_front();
            let (read, reads) = (self.arrived.wait_for(next).await, self.clone());
            self.context.spawn(async move {
                let result = reads.send(&read).await;
                read.response.0.set(result);
            });
        }
    }

    /// Repeats a read until it has a response, times out, or is not wanted any more.
    async fn send(&self, read: &Read) -> Result<ReadResponse> {
        let (shard, request) = (read.shard, read.request);
        let (start, mut failure_count, mut has_marked) = (Types::now(), 0, false);
        let mut timeout_count = 0;
        let result = loop {
            // After a restart, a topic is in the directory before the catalog has it again.
            if failure_count > 0 && self.context.metadata.is_deleted(request.topic_id) {
                break Err(error!(Closed, "the partition was closed or deleted"));
            }
            let waited = Types::now() - start;
            // The caller has not given up yet, so that its next call need not wait again.
            if matches!(request.query, Query::Offsets(_))
                && waited >= self.context.timing().refresh_timeout() * 3 / 4
            {
                has_marked |= self.stalled.lock().insert(shard);
            }
            let is_wanted = has_marked || Arc::strong_count(&read.response) > 1;
            if !is_wanted || waited >= self.context.proposal_timeout() + self.wait_max() {
                let message = format!("no leader of shard {shard} has responded for {waited:?}");
                break Err(Error::new(ErrorKind::Unavailable, message));
            }
            let sent = self.send_once(shard, request, failure_count > 0, timeout_count);
            if let Some(result) = sent.await {
                break result;
            }
            failure_count += 1;
            // A quick refusal, as in an election, says nothing about the size of the next batch.
            timeout_count += u32::from(Types::now() - start - waited > self.wait_max());
            self.context.pause_before_retry().await;
        };
        if has_marked {
            self.stalled.lock().remove(&shard);
        }
        result
    }

    /// `None`: the read has to be repeated.
    async fn send_once(
        &self,
        shard: u32,
        request: ReadRequest,
        is_repeated: bool,
        timeout_count: u32,
    ) -> Option<Result<ReadResponse>> {
        let local = self.shards.get(shard);
        if local.is_some_and(|shard| shard.raft.is_leader()) {
            return self.answer(request).await;
        }
        let timeout = match request.query {
            Query::Offsets(_) => 2 * self.context.request_timeout(),
            // A single batch can be much larger than the limit, so the timeout has to grow.
            Query::Fetch { .. } => {
                self.wait_max()
                    + self
                        .context
                        .timing()
                        .timeout_for(FETCH_BYTES_MAX << timeout_count.min(6))
            }
        };
        let leader = self.router.leader_of(shard).await?;
        let request = Request::read(request);
        let response = self
            .context
            .rpc
            .call(&leader, Lane::Control, &request, timeout);
        let response = if !is_repeated {
            response.await.ok()
        } else {
            // Do not wait for a dead leader as long as for a large batch.
            let next_leader = self.router.wait_for_next_leader(shard, &leader);
            match Types::select2(response, next_leader).await {
                Select2::First(response) => response.ok(),
                Select2::Second(()) => None,
            }
        };
        let result = response.and_then(|Mirrored(result)| result);
        if result.is_none() {
            self.router.forget_leader(shard);
        }
        result
    }

    fn wait_max(&self) -> Duration {
        WAIT_HEARTBEATS * self.context.timing().heartbeat
    }
}

/// The side of the leader.
impl Reads {
    /// Answers a read. `None`: this broker does not lead, or cannot answer yet.
    pub(crate) async fn answer(&self, request: ReadRequest) -> Option<Result<ReadResponse>> {
        let key = (request.topic_id, request.partition);
        let number = self.context.metadata.shard_of(key)?;
        let shard = self.shards.get(number)?;
        let is_usable = self.shards.has_replica(number) && self.shards.failure(number).is_none();
        if !is_usable || !shard.raft.is_leader() {
            return None;
        }
        match self.read(&shard, request).await {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                self.context.damage.note(key, &error);
                self.read_elsewhere(&shard, request, error).await
            }
            // The catalog of this broker may be behind, or the replica may be about to stop.
            Err(error) if !error.is_permanent() && error.kind() != ErrorKind::Io => None,
            result => result.transpose(),
        }
    }

    /// Passes a read on to the other replicas, because this leader has found `damage`. That is the
    /// result if none of them can serve the read. `None`: the read has to be repeated.
    async fn read_elsewhere(
        &self,
        shard: &Shard,
        request: ReadRequest,
        damage: Error,
    ) -> Option<Result<ReadResponse>> {
        if !shard.pass_read_barrier().await {
            return None;
        }
        let (machine, key) = (shard.machine.clone(), (request.topic_id, request.partition));
        let end = on_disk(move || machine.offsets_of(key).end).await;
        let timeout = self.context.timing().timeout_for(FETCH_BYTES_MAX);
        let (request, mut result) = (Request::read_replica(request), Some(Err(damage)));
        for address in self.statuses.verified_replicas(shard.number) {
            let response = self
                .context
                .rpc
                .call(&address, Lane::Control, &request, timeout);
            match response.await.ok().and_then(|Mirrored(result)| result) {
                Some(Ok(read)) if !read.batches.is_empty() || read.offsets.log_end >= end => {
                    return Some(Ok(read));
                }
                Some(Err(error)) if error.kind() == ErrorKind::Corrupt => {}
                // The replica is behind or busy, and may have the records a moment later.
                _ => result = None,
            }
        }
        result
    }

    /// Answers a read that the leader has passed on. `None`: this broker has no replica in use.
    pub(crate) async fn answer_from_replica(
        &self,
        request: ReadRequest,
    ) -> Option<Result<ReadResponse>> {
        let key = (request.topic_id, request.partition);
        let number = self.context.metadata.shard_of(key)?;
        let is_usable = || self.shards.has_replica(number) && self.shards.failure(number).is_none();
        if !is_usable() {
            return None;
        }
        let (metadata, broker) = (self.context.metadata.clone(), self.context.broker.clone());
        let read = move || {
            metadata.with_partition(&broker.upgrade()?, key, |log| {
                read_log(&log.0, request.query)
            })
        };
        let result = on_disk(read).await;
        if let Err(error) = &result
            && error.kind() == ErrorKind::Corrupt
        {
            self.context.damage.note(key, error);
        }
        // The replica may have been deleted during the read.
        result.transpose().filter(|_| is_usable())
    }

    async fn read(&self, shard: &Shard, request: ReadRequest) -> Result<Option<ReadResponse>> {
        let (metadata, broker) = (self.context.metadata.clone(), self.context.broker.clone());
        let key = (request.topic_id, request.partition);
        if let Query::Offsets(OffsetQuery::TransactionStart(producer_id)) = request.query {
            return Ok(find_transaction_start(shard, key, producer_id).await);
        }
        let open =
            move || metadata.with_partition(&broker.upgrade()?, key, |log| Ok(log.0.clone()));
        let Some(log) = on_disk(open).await? else {
            return Ok(None);
        };
        let readable_end =
            |limits: FetchLimits| log.bounds.readable_end(REPLICA_LEVEL, limits.isolation);
        let needs_barrier = match request.query {
            Query::Fetch {
                from,
                at_end,
                limits,
            } if at_end == AtEnd::Wait
                && (readable_end(limits)..=log.bounds.end()).contains(&from) =>
            {
                let reader = LogReader::new(&log, from).level(REPLICA_LEVEL);
                let readable = reader.isolation(limits.isolation).readable();
                if let Ok(woken) = Types::timeout(self.wait_max(), readable).await {
                    woken?;
                }
                // An idle reader learns no end that it did not know, and only has to find out
                // whether it waits at the right broker.
                from >= readable_end(limits) && !shard.has_majority()
            }
            Query::Fetch { from, limits, .. } => from >= readable_end(limits),
            Query::Offsets(_) => true,
        };
        if needs_barrier && !shard.pass_read_barrier().await {
            return Ok(None);
        }
        on_disk(move || read_log(&log, request.query))
            .await
            .map(Some)
    }
}

/// Answers [`OffsetQuery::TransactionStart`] from the state of the shard. `None`: this broker does
/// not lead.
///
/// The log may not know the answer: a replica that was copied or repaired after a deletion has
/// never had the first records of the transaction.
async fn find_transaction_start(
    shard: &Shard,
    key: PartitionKey,
    producer_id: i64,
) -> Option<ReadResponse> {
    if !shard.pass_read_barrier().await {
        return None;
    }
    let find = move |state: &State| {
        let row = state.shard.logs.get(&key);
        let first = row.and_then(|row| row.producers.transaction_start(producer_id));
        let log_start = row.map_or(0, |row| row.start);
        Offsets {
            log_start,
            log_end: row.map_or(0, |row| row.end),
            // A lower bound is enough, because the receiver keeps the highest one that it knows.
            stable_end: log_start,
            found: first.map(|first| (first, 0)),
            purges: row.map(|row| row.purges).unwrap_or_default(),
        }
    };
    Some(ReadResponse {
        offsets: shard.machine.with_state(find).await,
        batches: Vec::new(),
        aborted: Vec::new(),
    })
}

fn read_log(log: &Arc<Log>, query: Query) -> Result<ReadResponse> {
    let (offsets, batches, aborted) = match query {
        Query::Offsets(query) => (
            log.offsets(query, REPLICA_LEVEL)?,
            Arc::default(),
            Vec::new(),
        ),
        Query::Fetch { from, limits, .. } => {
            let limits = FetchLimits {
                bytes_max: limits.bytes_max.min(FETCH_BYTES_MAX),
                level: REPLICA_LEVEL,
                ..limits
            };
            let fetched = log.fetch(from, limits)?;
            let offsets = Offsets {
                log_start: fetched.log_start,
                log_end: fetched.log_end,
                stable_end: fetched.stable_end,
                found: None,
                purges: fetched.purges,
            };
            (offsets, fetched.batches, fetched.aborted)
        }
    };
    let batches = Arc::unwrap_or_clone(batches);
    Ok(ReadResponse {
        offsets,
        batches,
        aborted,
    })
}
