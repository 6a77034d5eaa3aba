//! Fetch, and looking up offsets.
//!
//! A client sees a record when it has reached the `read_level` of its topic. That is its high
//! watermark. There are no fetch sessions: each request names all of its partitions.
//!
//! A compacted log covers its gaps with empty batches. Kafka has no such batches, and some clients
//! fail on them. So a client gets one only if nothing else moves it to the end of the log.

use crate::broker::partition::Partition;
use crate::broker::topic::Topic;
use crate::kafka::protocol;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code};
use crate::kafka::server::leaders::ClusterView;
use crate::kafka::server::memory::Reservation;
use crate::kafka::server::wire::fetch_request::{FetchPartition, FetchTopic};
use crate::kafka::server::wire::fetch_response::{
    AbortedTransaction, FetchableTopicResponse, PartitionData,
};
use crate::kafka::server::wire::list_offsets_request::ListOffsetsPartition;
use crate::kafka::server::wire::list_offsets_response::{
    ListOffsetsPartitionResponse, ListOffsetsTopicResponse,
};
use crate::kafka::server::wire::offset_for_leader_epoch_request::OffsetForLeaderPartition;
use crate::kafka::server::wire::offset_for_leader_epoch_response::{
    EpochEndOffset, OffsetForLeaderTopicResult,
};
use crate::kafka::server::wire::{
    Bytes, FetchRequest, FetchResponse, ListOffsetsRequest, ListOffsetsResponse,
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, to_i64,
};
use crate::record::{self, Isolation};
use crate::storage::log::{FetchLimits, Fetched, OffsetQuery, Offsets, Purges};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::receipt::Durability;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

/// The most bytes of records in a response, whatever the client allows.
const FETCH_BYTES_MAX: usize = 16 << 20;

/// A fetch that has some records, but fewer than its `min_bytes`, reads at most this often.
const READS_MAX: u32 = 16;

/// A fetch that finds only empty batches reads on at most this often.
const EMPTY_READS_MAX: u32 = 1000;

/// The longest wait for the sync of records that were acknowledged without one.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// The first version of Fetch that names topics by their ids.
const FETCH_VERSION_WITH_IDS: i16 = 13;

pub(crate) async fn fetch(mut call: Call, request: FetchRequest) -> crate::Result<FetchResponse> {
    if request.session_epoch > 0 {
        return Ok(message!(FetchResponse {
            error_code: codes::FETCH_SESSION_ID_NOT_FOUND
        }));
    }
    let wait_max = Duration::from_millis(request.max_wait_ms.try_into().unwrap_or(0));
    let wait_max = wait_max.min(call.service().options.idle_max);
    let deadline = Instant::now() + wait_max;
    let bytes_min = request.min_bytes.try_into().unwrap_or(0);
    loop {
        let read = Read::all(&call, &request).await;
        if read.bytes >= bytes_min || read.is_urgent || Instant::now() >= deadline {
            call.count_response_bytes(read.bytes);
            return Ok(read.response);
        }
        let Read {
            bytes,
            mut ends,
            response,
            memory,
            ..
        } = read;
        drop((response, memory));
        if bytes > 0 {
            // Otherwise each small append would cause all of these bytes to be read again.
            let next_read = deadline.min(Instant::now() + wait_max / READS_MAX);
            call.wait_until(next_read, |_| None::<()>).await;
        }
        call.wait_until(deadline, |waker| ends.poll_growth(waker))
            .await;
        call.refresh_cluster()?;
    }
}

/// One pass over the partitions of a fetch.
#[derive(Default)]
struct Read {
    response: FetchResponse,
    /// The size of all batches so far.
    bytes: usize,
    /// Waiting would not help: a partition has an error, or more records than fit.
    is_urgent: bool,
    /// The client has asked which tombstones were removed.
    wants_purges: bool,
    ends: Ends,
    /// Held while a user's records are read, and the bytes that it allows.
    memory: Option<(Reservation, usize)>,
}

impl Read {
    async fn all(call: &Call, request: &FetchRequest) -> Self {
        let bytes_max = usize::try_from(request.max_bytes).unwrap_or(0);
        let wanted_bytes = bytes_max.min(FETCH_BYTES_MAX);
        let (pool, principal) = (&call.service().memory, call.session.principal());
        // Otherwise all connections of a user could read into the same free memory.
        let memory = principal
            .user()
            .map(|_| pool.reserve_up_to(&principal, wanted_bytes));
        let bytes_max = match &memory {
            Some((_, granted)) => *granted,
            None => wanted_bytes.min(pool.free_bytes(&principal)),
        };
        let isolation = isolation(request.isolation_level);
        let mut read = Self {
            wants_purges: protocol::purges::is_requested(&request.unknown_tagged_fields),
            memory,
            ..Self::default()
        };
        for wanted in &request.topics {
            let topic = fetched_topic(call, wanted);
            let mut partitions = Vec::new();
            for wanted in &wanted.partitions {
                let data = match &topic {
                    Ok(topic) => {
                        read.partition(call, topic, wanted, bytes_max, isolation)
                            .await
                    }
                    Err(refusal) => Err(refusal.clone()),
                };
                read.is_urgent |= data.is_err();
                partitions.push(data.unwrap_or_else(|refusal| {
                    message!(PartitionData {
                        partition_index: wanted.partition,
                        error_code: refusal.code,
                        high_watermark: -1,
                        records: Some(Bytes::new()),
                    })
                }));
            }
            read.response
                .responses
                .push(message!(FetchableTopicResponse {
                    topic: wanted.topic.clone(),
                    topic_id: wanted.topic_id,
                    partitions,
                }));
        }
        read
    }

    /// Returns whether the user has memory for the largest batch of a partition.
    fn reserve_batch(&mut self, call: &Call, partition: &Partition) -> bool {
        let (pool, wanted) = (&call.service().memory, partition.batch_bytes_max());
        let Some((memory, granted)) = self.memory.as_mut().filter(|it| it.1 < wanted) else {
            return true;
        };
        // A user who holds nothing may take more.
        *memory = Reservation::default();
        (*memory, *granted) = pool.reserve_up_to(&call.session.principal(), wanted);
        *granted >= wanted.min(pool.bytes_max())
    }

    async fn partition(
        &mut self,
        call: &Call,
        topic: &Topic,
        wanted: &FetchPartition,
        response_bytes_max: usize,
        isolation: Isolation,
    ) -> Answer<PartitionData> {
        let known_epoch = wanted.current_leader_epoch;
        let (partition, epoch) = call.cluster().open(topic, wanted.partition, known_epoch)?;
        let Ok(mut from) = u64::try_from(wanted.fetch_offset) else {
            refuse!(OFFSET_OUT_OF_RANGE, "the offset is negative");
        };
        if topic.name() == OFFSETS_TOPIC {
            call.service().offsets_topic.update(call.broker())?;
            // The client may come from the copy of an earlier coordinator.
            from = from.max(partition.log_start_offset());
        }
        let bytes_max = usize::try_from(wanted.partition_max_bytes).unwrap_or(0);
        let limits = FetchLimits {
            bytes_max: bytes_max.min(response_bytes_max.saturating_sub(self.bytes)),
            // Otherwise a batch above the client's limits would stop it for ever.
            at_least_one: self.bytes == 0 && self.reserve_batch(call, &partition),
            level: topic.options().read_level,
            isolation,
        };
        // After a crash, records that the client has read count as durable only after a new sync.
        // The high watermark must not fall behind them meanwhile.
        sync_before(call, &partition, limits.level, from).await?;
        let read = |from| call.read(partition.fetch(from, limits), topic, &partition);
        let mut fetched = read(from).await?;
        for _ in 0..EMPTY_READS_MAX {
            let next_offset =
                next_offset(&fetched).filter(|it| *it < fetched.readable_end(isolation));
            match next_offset {
                Some(next_offset) if fetched.iter().all(|batch| batch.count() == 0) => {
                    fetched = read(next_offset).await?;
                }
                _ => break,
            }
        }
        let end = fetched.readable_end(isolation);
        let has_more = next_offset(&fetched).unwrap_or(from) < end;
        let mut batches = without_empty_batches(&mut fetched);
        let Fetched {
            log_start,
            log_end,
            stable_end,
            aborted,
            purges,
            ..
        } = fetched;
        self.bytes += batches.len();
        self.is_urgent |= self.bytes > 0 && has_more;
        let awaited = (partition, end.max(from), limits.level, isolation);
        self.ends.partitions.push(awaited);
        // A directory that was detached has batches with the epochs of its former cluster. After a
        // commit with such an epoch, Java's consumer would ignore all metadata as outdated.
        record::limit_leader_epochs(&mut batches, epoch.unsigned_abs());
        let purges = if self.wants_purges {
            purges
        } else {
            Purges::default()
        };
        let describe = |aborted: record::AbortedTransaction| {
            message!(AbortedTransaction {
                producer_id: aborted.producer_id,
                first_offset: to_i64(aborted.offsets.start),
            })
        };
        Ok(message!(PartitionData {
            partition_index: wanted.partition,
            high_watermark: to_i64(log_end),
            last_stable_offset: to_i64(stable_end),
            aborted_transactions: (isolation == Isolation::ReadCommitted)
                .then(|| aborted.into_iter().map(describe).collect()),
            log_start_offset: to_i64(log_start),
            records: Some(batches.into()),
            unknown_tagged_fields: protocol::purges::encode(purges),
        }))
    }
}

fn isolation(level: i8) -> Isolation {
    match level {
        0 => Isolation::ReadUncommitted,
        _ => Isolation::ReadCommitted,
    }
}

fn visible_end(isolation: Isolation, log_end: u64, stable_end: u64) -> u64 {
    if isolation == Isolation::ReadCommitted {
        stable_end
    } else {
        log_end
    }
}

fn fetched_topic(call: &Call, wanted: &FetchTopic) -> Answer<Topic> {
    if call.version < FETCH_VERSION_WITH_IDS {
        return call.topic(&wanted.topic, Operation::Read);
    }
    let topic = call.topic_by_id(wanted.topic_id)?;
    call.authorize(Operation::Read, Resource::Topic(topic.name()))?;
    Ok(topic)
}

/// The offset after the last fetched batch.
fn next_offset(fetched: &Fetched) -> Option<u64> {
    fetched.iter().last().map(|last| last.next_offset())
}

/// The fetched batches that have records. If none has, the last one.
fn without_empty_batches(fetched: &mut Fetched) -> Vec<u8> {
    if fetched.iter().all(|batch| batch.count() > 0) {
        return Arc::unwrap_or_clone(std::mem::take(&mut fetched.batches));
    }
    let mut kept = Vec::from_iter(fetched.iter().filter(|batch| batch.count() > 0));
    if kept.is_empty() {
        kept.extend(fetched.iter().last());
    }
    Vec::from_iter(kept.iter().map(|batch| batch.bytes)).concat()
}

/// Partitions, each with the offset of the next record that is awaited, and what makes it visible.
#[derive(Default)]
struct Ends {
    partitions: Vec<(Partition, u64, Durability, Isolation)>,
    /// The waker that the partitions may have in their lists.
    waker: Option<Waker>,
}

impl Ends {
    /// `Some` if a partition has that record, or has failed.
    fn poll_growth(&mut self, waker: &Waker) -> Option<()> {
        self.waker.get_or_insert_with(|| waker.clone());
        let has_grown = |(partition, offset, level, isolation): &(Partition, _, _, _)| {
            partition
                .poll_isolated(*offset, *level, *isolation, waker)
                .unwrap_or(true)
        };
        self.partitions.iter().any(has_grown).then_some(())
    }
}

/// A quiet partition would otherwise keep a waker for each client that has ever waited there.
impl Drop for Ends {
    fn drop(&mut self) {
        if let Some(waker) = &self.waker {
            for (partition, ..) in &self.partitions {
                partition.forget(waker);
            }
        }
    }
}

/// The values of a timestamp in ListOffsets that stand for no time.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;
const MAX_TIMESTAMP: i64 = -3;
const EARLIEST_LOCAL: i64 = -4;
const LATEST_TIERED: i64 = -5;

pub(crate) async fn list_offsets(call: Call, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let mut response = ListOffsetsResponse::default();
    let isolation = isolation(request.isolation_level);
    for wanted in request.topics {
        let topic = call.visible_topic(&wanted.name);
        let mut partitions = Vec::new();
        for wanted in &wanted.partitions {
            let found = list_offset(&call, &topic, wanted, isolation).await;
            let error_code = code(&found);
            let mut partition = found.unwrap_or_default();
            partition.partition_index = wanted.partition_index;
            partition.error_code = error_code;
            partitions.push(partition);
        }
        response.topics.push(message!(ListOffsetsTopicResponse {
            name: wanted.name,
            partitions
        }));
    }
    response
}

async fn list_offset(
    call: &Call,
    topic: &Answer<Topic>,
    wanted: &ListOffsetsPartition,
    isolation: Isolation,
) -> Answer<ListOffsetsPartitionResponse> {
    let query = match (wanted.timestamp, call.version) {
        (LATEST | EARLIEST, _) | (EARLIEST_LOCAL, 8..) | (LATEST_TIERED, 9..) => OffsetQuery::Ends,
        (MAX_TIMESTAMP, 7..) => OffsetQuery::MaxTimestamp,
        (time @ 0.., _) => OffsetQuery::Time(time),
        (other, _) => refuse!(UNSUPPORTED_VERSION, "{other} is no timestamp"),
    };
    let topic = topic.as_ref().map_err(Clone::clone)?;
    let (cluster, known_epoch) = (call.cluster(), wanted.current_leader_epoch);
    let (partition, epoch) = cluster.open(topic, wanted.partition_index, known_epoch)?;
    let offsets = acknowledged_offsets(call, topic, partition, query).await?;
    let end = visible_end(isolation, offsets.log_end, offsets.stable_end);
    let found = match wanted.timestamp {
        LATEST => Some((end, -1)),
        EARLIEST | EARLIEST_LOCAL => Some((offsets.log_start, -1)),
        _ => offsets.found.filter(|(offset, _)| *offset < end),
    };
    let Some((offset, timestamp)) = found else {
        return Ok(ListOffsetsPartitionResponse::default());
    };
    Ok(message!(ListOffsetsPartitionResponse {
        offset: to_i64(offset),
        timestamp,
        leader_epoch: if call.version >= 4 { epoch } else { -1 },
    }))
}

/// Answers a query so that it covers all records that were acknowledged before.
async fn acknowledged_offsets(
    call: &Call,
    topic: &Topic,
    partition: Partition,
    query: OffsetQuery,
) -> Answer<Offsets> {
    if topic.name() == OFFSETS_TOPIC {
        call.service().offsets_topic.update(call.broker())?;
    }
    let level = topic.options().read_level;
    // With acks=1, a lone broker acknowledges records before they are visible at this level.
    sync_before(call, &partition, level, u64::MAX).await?;
    // A search by time decodes records.
    let searches = matches!(query, OffsetQuery::Time(_) | OffsetQuery::MaxTimestamp);
    let _memory = searches.then(|| call.reserve_decompression()).transpose()?;
    call.read(partition.offsets(query, level), topic, &partition)
        .await
}

/// Waits until readers at `level` see the records before `offset` that the partition has.
async fn sync_before(
    call: &Call,
    partition: &Partition,
    level: Durability,
    offset: u64,
) -> Answer<()> {
    let bounds = partition.bounds();
    if level == Durability::Durable
        && let Some(last) = offset.min(bounds.end).checked_sub(1)
        && last >= bounds.durable_end
    {
        let mut ends = Ends::default();
        let awaited = (partition.clone(), last, level, Isolation::ReadUncommitted);
        ends.partitions.push(awaited);
        let deadline = Instant::now() + SYNC_TIMEOUT;
        let synced = call.wait_until(deadline, |waker| ends.poll_growth(waker));
        if synced.await.is_none() {
            refuse!(REQUEST_TIMED_OUT, "the partition is still being synced");
        }
    }
    Ok(())
}

/// A client asks this after a change of the leader, to find records that it has read and that are
/// lost. Clients see only records that no leader can lose, so each epoch ends where the log does.
pub(crate) async fn offset_for_leader_epoch(
    call: Call,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let (mut response, cluster) = (OffsetForLeaderEpochResponse::default(), call.cluster());
    for wanted in request.topics {
        let topic = call.visible_topic(&wanted.topic);
        let mut partitions = Vec::new();
        for wanted in &wanted.partitions {
            let found = match &topic {
                Ok(topic) => end_of_epoch(&call, cluster, topic, wanted).await,
                Err(refusal) => Err(refusal.clone()),
            };
            let error_code = code(&found);
            let (leader_epoch, end_offset) = found.unwrap_or((-1, -1));
            partitions.push(message!(EpochEndOffset {
                partition: wanted.partition,
                error_code,
                leader_epoch,
                end_offset,
            }));
        }
        response.topics.push(message!(OffsetForLeaderTopicResult {
            topic: wanted.topic,
            partitions
        }));
    }
    response
}

async fn end_of_epoch(
    call: &Call,
    cluster: &ClusterView,
    topic: &Topic,
    wanted: &OffsetForLeaderPartition,
) -> Answer<(i32, i64)> {
    let (partition, epoch) = cluster.open(topic, wanted.partition, wanted.current_leader_epoch)?;
    let offsets = acknowledged_offsets(call, topic, partition, OffsetQuery::Ends).await?;
    // Kafka names no epoch if it does not know the client's. The client would then reset its offset.
    Ok((wanted.leader_epoch.clamp(0, epoch), to_i64(offsets.log_end)))
}
