//! Produce, and idempotent producers.

use crate::error::Reason;
use crate::kafka::server::access::Operation;
use crate::kafka::server::call::{Call, Reply};
use crate::kafka::server::codes::{self, Answer, outcome};
use crate::kafka::server::gaps::NumberedBatch;
use crate::kafka::server::memory::Reservation;
use crate::kafka::server::scram::secret_bytes;
use crate::kafka::server::topic_settings::ProduceRules;
use crate::kafka::server::topics::blame_invalid_name;
use crate::kafka::server::transactions::{init_transactional_id, transaction_of};

use crate::broker::partition::{Condition, Partition};
use crate::broker::topic::Topic;
use crate::kafka::server::wire::describe_producers_response::{
    PartitionResponse, ProducerState, TopicResponse,
};
use crate::kafka::server::wire::produce_request::PartitionProduceData;
use crate::kafka::server::wire::produce_response::{
    BatchIndexAndErrorMessage, LeaderIdAndEpoch, NodeEndpoint, PartitionProduceResponse,
    TopicProduceResponse,
};
use crate::kafka::server::wire::{
    DescribeProducersRequest, DescribeProducersResponse, InitProducerIdRequest,
    InitProducerIdResponse, ProduceRequest, ProduceResponse, to_i32, to_i64,
};
use crate::record::{BatchRef, Compression, SealedBatch, TimestampSource};
use crate::storage::log::ProducerDescription;
use crate::storage::settings::Compaction;
use crate::sys::receipt::{Durability, Receipt};

use std::future::poll_fn;
use std::task::Poll;
use std::time::{Duration, Instant};

/// The client wants no response.
const ACKS_NONE: i16 = 0;
/// The client wants a response when the records are written.
const ACKS_LEADER: i16 = 1;
/// The client wants a response when the records are as safe as their topic makes them.
const ACKS_ALL: i16 = -1;

/// All partitions of a request together wait this long while the queues of a cluster are full.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);

/// The most records that one response names as the cause of a refusal.
const RECORD_ERRORS_MAX: usize = 10_000;

/// From this version on, a refusal can name the leader (KIP-951).
const LEADER_HINTS_VERSION: i16 = 10;

/// An append that has begun.
struct Append {
    topic: Topic,
    partition: Partition,
    receipt: Receipt,
    /// The time that the batch was stamped with, or -1.
    log_append_time_ms: i64,
    condition: Condition,
    /// The batch, if its client may still send an earlier one.
    maybe_early: Option<NumberedBatch>,
}

pub(crate) async fn produce(call: Call, request: ProduceRequest) -> Reply<ProduceResponse> {
    let deadline = Instant::now() + ROOM_TIMEOUT;
    let mut topics = Vec::new();
    for sent in &request.topic_data {
        let topic = call.topic(&sent.name, Operation::Write);
        let mut appends = Vec::new();
        for data in &sent.partition_data {
            let begin = |topic| begin_append(&call, &request, topic, data, deadline);
            appends.push(topic.clone().and_then(begin));
        }
        topics.push(appends);
    }
    // Polling a receipt asks for its sync. All are polled before one is awaited, so that they can
    // share a sync.
    poll_fn(|context| {
        for append in topics.iter().flatten().flatten() {
            let _ = append.receipt.finish(Some(context.waker()));
        }
        Poll::Ready(())
    })
    .await;

    let mut response = ProduceResponse::default();
    let mut record_errors_left = RECORD_ERRORS_MAX;
    for (topic, appends) in request.topic_data.iter().zip(topics) {
        let mut partition_responses = Vec::new();
        for (data, append) in topic.partition_data.iter().zip(appends) {
            let finished = finish_append(&call, append).await;
            let (error_code, error_message) = outcome(&finished);
            let refused = |_| {
                message!(PartitionProduceResponse {
                    base_offset: -1,
                    error_code,
                    error_message
                })
            };
            let mut partition = finished.unwrap_or_else(refused);
            partition.index = data.index;
            if error_code == codes::INVALID_RECORD && record_errors_left > 0 {
                let errors = record_errors(&call, &topic.name, data, record_errors_left);
                partition.record_errors = errors.unwrap_or_default();
                record_errors_left -= partition.record_errors.len();
            }
            partition_responses.push(partition);
        }
        response.responses.push(message!(TopicProduceResponse {
            name: topic.name.clone(),
            partition_responses
        }));
    }
    if call.version >= LEADER_HINTS_VERSION {
        add_leader_hints(&call, &mut response);
    }
    if request.acks != ACKS_NONE {
        return Reply::Send(response);
    }
    // Only a closed connection makes such a client notice, and look up the leaders again.
    let mut all = response
        .responses
        .iter()
        .flat_map(|it| &it.partition_responses);
    match all.find_map(|partition| partition.error_message.as_ref()) {
        Some(message) => Reply::Close(error!(InvalidInput, "records with acks=0: {message}")),
        None => Reply::Nothing,
    }
}

/// Names the leaders of the partitions that this broker has refused, which saves the client a request.
fn add_leader_hints(call: &Call, response: &mut ProduceResponse) {
    let cluster = call.cluster();
    for topic in &mut response.responses {
        let partitions = topic.partition_responses.iter_mut();
        for partition in partitions.filter(|it| it.error_code == codes::NOT_LEADER_OR_FOLLOWER) {
            let found = call.topic(&topic.name, Operation::Write);
            let Ok((_, placement)) = found.and_then(|it| cluster.find(&it, partition.index)) else {
                continue;
            };
            let Some(node_id) = placement.leader.filter(|it| *it != cluster.this_broker) else {
                continue;
            };
            partition.current_leader = message!(LeaderIdAndEpoch {
                leader_id: node_id,
                leader_epoch: placement.epoch,
            });
            if !response
                .node_endpoints
                .iter()
                .any(|it| it.node_id == node_id)
            {
                let endpoint = &cluster.endpoints[&node_id];
                response.node_endpoints.push(message!(NodeEndpoint {
                    node_id,
                    host: endpoint.host.as_str().into(),
                    port: endpoint.port.into(),
                    rack: cluster.rack(node_id),
                }));
            }
        }
    }
}

fn begin_append(
    call: &Call,
    request: &ProduceRequest,
    topic: Topic,
    data: &PartitionProduceData,
    deadline: Instant,
) -> Answer<Append> {
    let rules = ProduceRules::of(&topic);
    let options = rules.options;
    let mut durability = match request.acks {
        ACKS_NONE | ACKS_LEADER | ACKS_ALL if rules.is_flushed => Durability::Durable,
        ACKS_NONE | ACKS_LEADER => Durability::Written,
        ACKS_ALL => options.durability,
        acks => refuse!(INVALID_REQUIRED_ACKS, "acks is {acks}: expected 0, 1 or -1"),
    };
    topic.ensure_not_internal()?;
    let bytes = data.records.as_deref().unwrap_or_default();
    let producer = BatchRef::unverified(bytes).and_then(|batch| batch.producer());
    let numbered = producer.map(|producer| NumberedBatch::new(topic.id(), data.index, producer));
    let gaps = &call.service().gaps;
    let is_oldest = numbered.is_some_and(|batch| gaps.note_arrival(batch, &call.client_id));
    let maybe_early = if is_oldest { None } else { numbered };
    let (partition, _) = call.cluster().open(&topic, data.index, -1)?;
    partition.wait_for_queue_room(deadline.saturating_duration_since(Instant::now()))?;
    let reservation = reserve_decompression(call, bytes)?;
    let mut batch = partition.seal(bytes, rules.limits)?;
    drop(reservation);
    batch.must_continue = maybe_early.is_some();
    let mut condition = Condition::None;
    if batch.batch().is_transactional() {
        let id = request.transactional_id.as_deref();
        let number = transaction_of(call, id, batch.batch(), partition.id())?;
        condition = Condition::InTransaction(number);
        // The client can commit after a power cut, which must not have taken some of the records.
        durability = Durability::Durable;
    }
    let log_append_time_ms = match options.timestamps {
        TimestampSource::Append => batch.batch().max_timestamp().as_millis(),
        TimestampSource::Producer => -1,
    };
    Ok(Append {
        receipt: partition.append_sealed(batch, durability, condition),
        condition,
        maybe_early,
        topic,
        partition,
        log_append_time_ms,
    })
}

/// The records that a compacted topic has refused for lack of a key. Clients report another error
/// for the other records of the batch, so that a program can send those again.
fn record_errors(
    call: &Call,
    topic: &str,
    data: &PartitionProduceData,
    count_max: usize,
) -> Answer<Vec<BatchIndexAndErrorMessage>> {
    if call.topic(topic, Operation::Write)?.options().compaction == Compaction::Off {
        return Ok(Vec::new());
    }
    let bytes = data.records.as_deref().unwrap_or_default();
    let _reservation = reserve_decompression(call, bytes)?;
    let describe = |index: usize| {
        message!(BatchIndexAndErrorMessage {
            batch_index: index.try_into().unwrap_or(i32::MAX),
            batch_index_error_message: Some("a compacted topic needs a key".into()),
        })
    };
    let indexes = SealedBatch::find_keyless(bytes, count_max);
    Ok(indexes.into_iter().map(describe).collect())
}

/// Waits for the memory that the check of a client's batch needs if the batch is compressed.
fn reserve_decompression(call: &Call, bytes: &[u8]) -> Answer<Reservation> {
    let compression = BatchRef::unverified(bytes).and_then(|batch| batch.compression().ok());
    match compression {
        None | Some(Compression::None) => Ok(Reservation::default()),
        Some(_) => call.reserve_decompression(),
    }
}

async fn finish_append(call: &Call, append: Answer<Append>) -> Answer<PartitionProduceResponse> {
    let Append {
        topic,
        partition,
        receipt,
        log_append_time_ms,
        condition,
        maybe_early,
    } = append?;
    let stored = call.wait_for_leader(&receipt, &topic, &partition).await;
    if let Err(error) = &stored
        && error.reason() == Some(Reason::InvalidTransactionState)
        && condition != Condition::None
    {
        // This broker may have taken the client's last transaction for the open one. Clients retry
        // after this code, and then find out whether theirs has really ended.
        refuse!(NOT_ENOUGH_REPLICAS, "{error}");
    }
    if let Err(error) = &stored
        && error.reason() == Some(Reason::OutOfOrderSequence)
        && let Some(batch) = maybe_early
    {
        call.service().gaps.note_refusal(batch);
        // Clients retry after this code with the same sequences, and know that nothing was stored.
        refuse!(NOT_ENOUGH_REPLICAS, "{error}");
    }
    let Some(stored) = stored? else {
        // Not NOT_LEADER_OR_FOLLOWER, by which some clients conclude that nothing was stored.
        refuse!(REQUEST_TIMED_OUT, "the partition has lost its leader");
    };
    Ok(message!(PartitionProduceResponse {
        base_offset: to_i64(stored.offset()),
        log_append_time_ms,
        log_start_offset: to_i64(partition.log_start_offset()),
    }))
}

/// Gives an idempotent or transactional producer its id.
///
/// Ids are random, so neither a counter has to be stored nor the cluster asked. They have 53 bits,
/// which clients in JavaScript can represent. An idempotent one that had an id gets a new one.
pub(crate) async fn init_producer_id(
    call: Call,
    request: InitProducerIdRequest,
) -> crate::Result<InitProducerIdResponse> {
    if let Some(id) = &request.transactional_id {
        let (error_code, producer) = init_transactional_id(&call, id, &request).await;
        return Ok(message!(InitProducerIdResponse {
            error_code,
            producer_id: producer.map_or(-1, |it| it.id),
            producer_epoch: producer.map_or(-1, |it| it.epoch),
        }));
    }
    let producer_id = to_i64(u64::from_le_bytes(secret_bytes()?) >> (64 - 53));
    Ok(message!(InitProducerIdResponse { producer_id }))
}

pub(crate) async fn describe_producers(
    call: Call,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let describe = |producer: ProducerDescription| {
        message!(ProducerState {
            producer_id: producer.id,
            producer_epoch: producer.epoch.into(),
            last_sequence: producer.last_sequence.unwrap_or(-1),
            last_timestamp: producer.last_timestamp,
            coordinator_epoch: producer.last_transaction.map_or(-1, to_i32),
            current_txn_start_offset: producer.transaction_start.map_or(-1, to_i64),
        })
    };
    let mut response = DescribeProducersResponse::default();
    for wanted in &request.topics {
        let topic = blame_invalid_name(call.topic(&wanted.name, Operation::Read), &wanted.name);
        let find = |number| -> Answer<_> {
            let (partition, _) = call.cluster().open(&topic.clone()?, number, -1)?;
            Ok(partition.producers()?)
        };
        let answer = |&partition_index: &i32| {
            let found = find(partition_index);
            let (error_code, error_message) = outcome(&found);
            message!(PartitionResponse {
                partition_index,
                error_code,
                error_message,
                active_producers: found.into_iter().flatten().map(describe).collect(),
            })
        };

        response.topics.push(message!(TopicResponse {
            name: wanted.name.clone(),
            partitions: wanted.partition_indexes.iter().map(answer).collect(),
        }));
    }
    response
}
