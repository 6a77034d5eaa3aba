//! Transactions: their producers, partitions, offsets and ends, and their administration.
//!
//! These are the transactions from before KIP-890. The server does not advertise the feature
//! `transaction.version`, so clients add each partition before they write to it.

use crate::ErrorKind;
use crate::broker::group::LogRecords;
use crate::coordinator::{
    Command, Commit, CommitEntry, CommitKind, Coordinator, Origin, Pool, ProducerEpoch, Status,
    TransactionAction, TransactionCommand, TransactionState,
};
use crate::error::Reason;
use crate::kafka::protocol::CLIENT_ID;
use crate::kafka::server::access::{Operation, Resource};
use crate::kafka::server::call::Call;
use crate::kafka::server::codes::{self, Answer, code};
use crate::kafka::server::coordination::{Coordination, GroupCall, ensure_instance, to_refusal};
use crate::kafka::server::heartbeats::compile;
use crate::kafka::server::ledger::{Claim, Limit};
use crate::kafka::server::offsets::{SentOffset, find_partition, prepare_entry};
use crate::kafka::server::quotas::{claim, claim_for_transaction};
use crate::kafka::server::wire::add_partitions_to_txn_response::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnTopicResult,
};
use crate::kafka::server::wire::describe_transactions_response::TopicData;
use crate::kafka::server::wire::txn_offset_commit_response::{
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use crate::kafka::server::wire::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, DescribeTransactionsRequest, DescribeTransactionsResponse,
    EndTxnRequest, EndTxnResponse, InitProducerIdRequest, ListTransactionsRequest,
    ListTransactionsResponse, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
    describe_transactions_response, list_transactions_response, to_i32,
};
use crate::record::{BatchRef, Outcome, TopicPartition};
use crate::sys::receipt::Durability;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The longest wait of a batch for this broker to catch up with the coordinator.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// From this version of Produce on, clients know the code `TRANSACTION_ABORTABLE`.
const ABORTABLE_PRODUCE_VERSION: i16 = 11;

/// The most transactional ids that one command forgets.
const FORGOTTEN_IDS_MAX: usize = 500;

/// Kafka's names of the states. It also knows the last two, which never occur here.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "PrepareEpochFence",
    "Dead",
];

fn state_name(status: Status) -> &'static str {
    STATE_NAMES[match status {
        Status::Empty => 0,
        Status::Open => 1,
        Status::Ending(Outcome::Committed) => 2,
        Status::Ending(Outcome::Aborted) => 3,
        Status::Ended(Outcome::Committed) => 4,
        Status::Ended(Outcome::Aborted) => 5,
    }]
}

/// A request of a transactional producer that has reached the coordinator.
struct ProducerCall<'a> {
    coordination: Coordination<'a>,
    id: Arc<str>,
}

impl<'a> ProducerCall<'a> {
    async fn begin(call: &'a Call, id: &str) -> Answer<Self> {
        call.authorize(Operation::Write, Resource::TransactionalId(id))?;
        ensure_id(id)?;
        Ok(Self {
            coordination: Coordination::begin(call).await?,
            id: id.into(),
        })
    }

    /// Returns when the change is applied and durable.
    async fn submit(&self, action: TransactionAction) -> Answer<()> {
        let broker = self.coordination.call.broker();
        let _claims = claim_for_transaction(self.coordination.call, &self.id, &action)?;
        let change = broker.change_transaction(&self.id, action, Some(self.coordination.epoch));
        self.coordination.run(change).await?;
        broker.sync_transaction(&self.id).map_err(to_refusal)
    }

    /// Claims a new id for the user. If the user has its share, its longest idle ids are forgotten.
    ///
    /// The coordinator does the same at its own limit, but with the ids of all users.
    async fn claim_id(&self) -> Answer<Option<Claim<'a>>> {
        const LIMIT: Limit = Limit::Coordinator(Pool::TransactionalIds);
        let Coordination { call, groups, .. } = &self.coordination;
        let is_new = groups.read_transactions(|all| all.get(&self.id).is_none());
        let claim = || claim(call, LIMIT, Some(self.id.clone()), is_new.into());
        let (refusal, user) = match (claim(), call.user()) {
            (Err(refusal), Some(user)) => (refusal, user),
            (claimed, _) => return claimed,
        };
        let ledger = &call.service().ledger;
        let mut idle = groups.read(Coordinator::idle_ids);
        ledger.retain_owned(LIMIT, user, &mut idle, |id| id);
        if idle.is_empty() || call.cluster().leaders().has_old_servers {
            // A user without ids has to get one, even if the coordinator forgets others for it.
            let mut unfinished = groups.read_transactions(|all| {
                Vec::from_iter(all.unfinished().map(|(id, _)| id.clone()))
            });
            ledger.retain_owned(LIMIT, user, &mut unfinished, |id| id);
            return if unfinished.is_empty() {
                Ok(None)
            } else {
                Err(refusal)
            };
        }
        idle.truncate(FORGOTTEN_IDS_MAX.min(idle.len().div_ceil(10)));
        let forget = Command::Transaction(TransactionCommand::Forget(idle));
        self.coordination.submit(forget).await?;
        ledger.forget_measurement(LIMIT);
        // The user has fewer ids than before, even if that is still more than its share.
        Ok(claim().ok().flatten())
    }
}

fn ensure_id(id: &str) -> Answer<()> {
    if id.is_empty() {
        refuse!(INVALID_REQUEST, "the transactional id is empty");
    }
    Ok(())
}

/// The code of an answer. From version `since` on, a fenced producer gets a code of its own.
fn fencing_code<T>(call: &Call, since: i16, answer: &Answer<T>) -> i16 {
    match code(answer) {
        codes::INVALID_PRODUCER_EPOCH if call.version >= since => codes::PRODUCER_FENCED,
        code => code,
    }
}

/// The part of InitProducerId for a transactional id. Returns the error code, and the producer.
pub(crate) async fn init_transactional_id(
    call: &Call,
    id: &str,
    request: &InitProducerIdRequest,
) -> (i16, Option<ProducerEpoch>) {
    let init = async {
        let producer = ProducerCall::begin(call, id).await?;
        let _claim = producer.claim_id().await?;
        let ProducerCall { coordination, id } = producer;
        let current = match (request.producer_id, request.producer_epoch) {
            (-1, -1) => None,
            (id @ 0.., epoch @ 0..) => Some(ProducerEpoch { id, epoch }),
            _ => refuse!(INVALID_REQUEST, "expected a producer id and its epoch"),
        };
        let timeout = Duration::from_millis(request.transaction_timeout_ms.try_into().unwrap_or(0));
        let (broker, epoch) = (call.broker(), Some(coordination.epoch));
        let init = broker.init_transactional_id(&id, timeout, Origin::Client, current, epoch);
        coordination.run(init).await
    };
    let answer: Answer<_> = init.await;
    (fencing_code(call, 4, &answer), answer.ok())
}

pub(crate) async fn add_partitions_to_txn(
    call: Call,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let transaction = ProducerCall::begin(&call, &request.v3_and_below_transactional_id).await;
    let mut response = AddPartitionsToTxnResponse::default();
    let (mut added, mut is_complete) = (BTreeSet::new(), true);
    for sent in &request.v3_and_below_topics {
        let topic = transaction.as_ref().map_err(Clone::clone).and_then(|_| {
            let topic = call.topic(&sent.name, Operation::Write)?;
            if topic.is_internal() {
                refuse!(TOPIC_AUTHORIZATION_FAILED, "the topic belongs to annals");
            }
            Ok(topic)
        });
        let mut results_by_partition = Vec::new();
        for &partition_index in &sent.partitions {
            let found = topic.as_ref().map_err(Clone::clone);
            let found = found.and_then(|topic| find_partition(&call, topic, partition_index));
            results_by_partition.push(message!(AddPartitionsToTxnPartitionResult {
                partition_index,
                partition_error_code: code(&found),
            }));
            is_complete &= found.is_ok();
            added.extend(found);
        }
        let result = message!(AddPartitionsToTxnTopicResult {
            name: sent.name.clone(),
            results_by_partition,
        });
        response.results_by_topic_v3_and_below.push(result);
    }
    // As in Kafka, all partitions are added or none.
    let error_code = match &transaction {
        Ok(transaction) if is_complete => {
            let producer = ProducerEpoch {
                id: request.v3_and_below_producer_id,
                epoch: request.v3_and_below_producer_epoch,
            };
            let add = TransactionAction::AddPartitions(producer, Vec::from_iter(added));
            fencing_code(&call, 2, &transaction.submit(add).await)
        }
        _ => codes::OPERATION_NOT_ATTEMPTED,
    };
    let topics = response.results_by_topic_v3_and_below.iter_mut();
    for result in topics.flat_map(|topic| &mut topic.results_by_partition) {
        if result.partition_error_code == codes::NONE {
            result.partition_error_code = error_code;
        }
    }
    response
}

/// Only opens the transaction. One coordinator has all groups, so it need not know of them before.
pub(crate) async fn add_offsets_to_txn(
    call: Call,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let producer = ProducerEpoch {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let add = async {
        let transaction = ProducerCall::begin(&call, &request.transactional_id).await?;
        call.authorize(Operation::Read, Resource::Group(&request.group_id))?;
        let open = TransactionAction::AddPartitions(producer, Vec::new());
        transaction.submit(open).await
    };
    let error_code = fencing_code(&call, 2, &add.await);
    message!(AddOffsetsToTxnResponse { error_code })
}

pub(crate) async fn txn_offset_commit(
    call: Call,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let begin = async {
        let transaction = ProducerCall::begin(&call, &request.transactional_id).await?;
        let group = GroupCall::begin(&call, &request.group_id, Some(Operation::Read)).await?;
        Ok((transaction, group))
    };
    let calls: Answer<_> = begin.await;
    let (mut entries, mut records) = (Vec::new(), Vec::new());
    let mut response = TxnOffsetCommitResponse::default();
    for sent in &request.topics {
        let topic = calls.as_ref().map_err(Clone::clone);
        let topic = topic.and_then(|_| call.topic(&sent.name, Operation::Read));
        let mut partitions = Vec::new();
        for partition in &sent.partitions {
            let number = partition.partition_index;
            let sent = SentOffset {
                offset: partition.committed_offset,
                leader_epoch: partition.committed_leader_epoch,
                metadata: partition.committed_metadata.as_deref(),
            };
            let prepared = topic.as_ref().map_err(Clone::clone);
            let prepared = prepared.and_then(|it| prepare_entry(&call, it, number, sent));
            partitions.push(message!(TxnOffsetCommitResponsePartition {
                partition_index: number,
                error_code: code(&prepared),
            }));
            if let Ok((entry, before)) = prepared {
                entries.push(entry);
                records.push(before);
            }
        }
        response.topics.push(message!(TxnOffsetCommitResponseTopic {
            name: sent.name.clone(),
            partitions,
        }));
    }
    if let Ok((transaction, group)) = &calls
        && !entries.is_empty()
    {
        let error_code =
            match code(&add_offsets(transaction, group, &request, entries, records).await) {
                // Java's producer gives up for good after any other code than this one.
                codes::REBALANCE_IN_PROGRESS | codes::STALE_MEMBER_EPOCH => {
                    codes::ILLEGAL_GENERATION
                }
                code => code,
            };
        let partitions = response.topics.iter_mut().flat_map(|it| &mut it.partitions);
        for partition in partitions.filter(|it| it.error_code == codes::NONE) {
            partition.error_code = error_code;
        }
    }
    response
}

async fn add_offsets(
    transaction: &ProducerCall<'_>,
    group: &GroupCall<'_>,
    request: &TxnOffsetCommitRequest,
    entries: Vec<CommitEntry>,
    records: Vec<LogRecords>,
) -> Answer<()> {
    let (member, generation) = (&*request.member_id, request.generation_id_or_member_epoch);
    let is_member = generation >= 0;
    if is_member {
        let instance = request.group_instance_id.as_deref();
        group.read(|members| ensure_instance(members, member, instance))?;
    } else if !member.is_empty() && !group.read(|members| members.is_empty()) {
        // A consumer that has lost its partitions may keep its id, and reset only its generation.
        refuse!(ILLEGAL_GENERATION, "the member has no generation");
    }
    // A power cut must not leave an offset without the records before it.
    for (log, before) in records {
        let durable = log.receipt(Durability::Durable, before);
        durable.wait().map_err(to_refusal)?;
    }
    let producer = ProducerEpoch {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let commit = Commit {
        group: group.name.clone(),
        member: is_member.then(|| member.into()),
        kind: CommitKind::Remote { generation },
        entries,
    };
    let add = TransactionAction::AddOffsets(producer, commit);
    transaction.submit(add).await
}

/// Responds when the markers are written. So the client's next transaction need not wait and retry.
pub(crate) async fn end_txn(call: Call, request: EndTxnRequest) -> EndTxnResponse {
    let producer = ProducerEpoch {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let outcome = if request.committed {
        Outcome::Committed
    } else {
        Outcome::Aborted
    };
    let end = async {
        let ProducerCall { coordination, id } =
            ProducerCall::begin(&call, &request.transactional_id).await?;
        let epoch = Some(coordination.epoch);
        let end = async {
            let ended = call.broker().end_transaction(&id, producer, outcome, epoch);
            match ended.await {
                // The broker has aborted the transaction already, and the producer has no successor.
                // So the client of this crate may ask for a new epoch. Others expect to be fenced.
                Err(error)
                    if outcome == Outcome::Aborted
                        && *call.client_id == *CLIENT_ID
                        && error.kind() == ErrorKind::Conflict
                        && error.reason() == Some(Reason::OldProducerEpoch) =>
                {
                    Ok(())
                }
                ended => ended,
            }
        };
        coordination.run(end).await
    };
    let error_code = match fencing_code(&call, 2, &end.await) {
        // A topic of the transaction was deleted. Java's producer would repeat the commit.
        codes::UNKNOWN_TOPIC_OR_PARTITION if call.version >= 4 => codes::TRANSACTION_ABORTABLE,
        code => code,
    };
    message!(EndTxnResponse { error_code })
}

/// The number of the transaction in which a batch may be appended to a partition.
///
/// This blocks instead of awaiting, because the batch has to keep its place before later ones.
pub(crate) fn transaction_of(
    call: &Call,
    id: Option<&str>,
    batch: BatchRef<'_>,
    partition: &TopicPartition,
) -> Answer<u32> {
    let (Some(id), Some(sender)) = (id.filter(|id| !id.is_empty()), batch.producer()) else {
        refuse!(INVALID_TXN_STATE, "the request has no transactional id");
    };
    call.authorize(Operation::Write, Resource::TransactionalId(id))?;
    let broker = call.broker();
    let producer = ProducerEpoch {
        id: sender.id,
        epoch: sender.epoch,
    };
    let find = || broker.read_transactions(|all| all.number_for(id, producer, partition));
    let mut number = find()?;
    if number.is_err() {
        // A broker of a cluster may not have applied yet what the coordinator has told the client.
        let barrier = broker.coordinator_barrier();
        if barrier.wait_timeout(BARRIER_TIMEOUT)?.is_none() {
            refuse!(REQUEST_TIMED_OUT, "the coordinator does not respond");
        }
        number = find()?;
    }
    let number = number.map_err(|error| match error.reason() {
        // The client can then abort, and need not give up.
        Some(Reason::InvalidTransactionState) if call.version >= ABORTABLE_PRODUCE_VERSION => {
            refusal!(TRANSACTION_ABORTABLE, "{error}")
        }
        _ => error.into(),
    })?;
    // Otherwise a power cut could leave records of a transaction that nobody knows, or ends.
    broker.sync_transaction(id)?;
    Ok(number)
}

pub(crate) async fn describe_transactions(
    call: Call,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let coordination = Coordination::begin(&call).await;
    let find = |id: &str| -> Answer<TransactionState> {
        call.authorize_seeing(Resource::TransactionalId(id))?;
        ensure_id(id)?;
        coordination.as_ref().map_err(Clone::clone)?;
        let found = call.broker().read_transactions(|all| all.get(id).cloned());
        let found = found.map_err(to_refusal)?;
        found.ok_or_else(|| refusal!(TRANSACTIONAL_ID_NOT_FOUND, "there is no such id"))
    };
    let mut response = DescribeTransactionsResponse::default();
    // Each id is described once. Otherwise a small request could ask for a huge response.
    for id in BTreeSet::from_iter(request.transactional_ids) {
        let found = find(&id);
        let error_code = code(&found);
        let mut state = found.map(|it| describe(&call, &it)).unwrap_or_default();
        state.error_code = error_code;
        state.transactional_id = id;
        response.transaction_states.push(state);
    }
    response
}

fn describe(
    call: &Call,
    transaction: &TransactionState,
) -> describe_transactions_response::TransactionState {
    let partitions = Vec::from_iter(&transaction.partitions);
    let by_topic = partitions.chunk_by(|one, other| one.topic == other.topic);
    let visible = by_topic.filter(|all| call.may_see(Resource::Topic(&all[0].topic)));
    let topics = visible.map(|all| {
        message!(TopicData {
            topic: (*all[0].topic).into(),
            partitions: all.iter().map(|it| to_i32(it.partition)).collect(),
        })
    });
    message!(describe_transactions_response::TransactionState {
        transaction_state: state_name(transaction.status).into(),
        transaction_timeout_ms: transaction
            .timeout
            .as_millis()
            .try_into()
            .unwrap_or(i32::MAX),
        transaction_start_time_ms: transaction.opened_at,
        producer_id: transaction.producer.id,
        producer_epoch: transaction.producer.epoch,
        topics: topics.collect(),
    })
}

pub(crate) async fn list_transactions(
    call: Call,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let listed = match list(&call, &request).await {
        // A client asks all brokers, and only one of them has transactions to list.
        Err(refusal) if refusal.code == codes::NOT_COORDINATOR => Ok(Vec::new()),
        listed => listed,
    };
    let mut unknown_state_filters = request.state_filters;
    unknown_state_filters.retain(|name| !STATE_NAMES.contains(&&**name));
    message!(ListTransactionsResponse {
        error_code: code(&listed),
        unknown_state_filters,
        transaction_states: listed.unwrap_or_default(),
    })
}

async fn list(
    call: &Call,
    request: &ListTransactionsRequest,
) -> Answer<Vec<list_transactions_response::TransactionState>> {
    if call.cluster().coordinator().is_none() {
        refuse!(
            COORDINATOR_NOT_AVAILABLE,
            "the brokers are electing a leader"
        );
    }
    Coordination::begin(call).await?;
    let pattern = request.transactional_id_pattern.as_deref();
    let pattern = pattern
        .filter(|it| !it.is_empty())
        .map(compile)
        .transpose()?;
    let states = BTreeSet::from_iter(request.state_filters.iter().map(|name| &**name));
    let producers = BTreeSet::from_iter(&request.producer_id_filters);
    let now = call.broker().clock().timestamp().as_millis();
    let is_wanted = |it: &TransactionState| {
        let is_old =
            it.is_unfinished() && now.saturating_sub(it.opened_at) > request.duration_filter;
        (states.is_empty() || states.contains(state_name(it.status)))
            && (producers.is_empty() || producers.contains(&it.producer.id))
            && (request.duration_filter < 0 || is_old)
    };
    let found = call.broker().read_transactions(|all| {
        let wanted = all.iter().filter(|(_, it)| is_wanted(it));
        Vec::from_iter(wanted.map(|(id, it)| (id.clone(), it.producer.id, it.status)))
    });
    // The program's function for permissions is called without the coordinator's lock.
    let mut found = found.map_err(to_refusal)?;
    found.retain(|(id, ..)| {
        pattern.as_ref().is_none_or(|pattern| pattern.is_match(id))
            && call.may_see(Resource::TransactionalId(id))
    });
    let describe = |(id, producer_id, status): (Arc<str>, i64, Status)| {
        message!(list_transactions_response::TransactionState {
            transactional_id: (*id).into(),
            producer_id,
            transaction_state: state_name(status).into(),
        })
    };
    Ok(found.into_iter().map(describe).collect())
}
