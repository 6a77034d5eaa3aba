//! The requests of a transactional producer, in the protocol from before KIP-890.

use crate::broker::partition::Condition;
use crate::broker::{Broker, Holder, OpenTransaction, TransactionBackend};
use crate::coordinator::{Commit, CommittedOffset, ProducerEpoch, forgotten_producer};
use crate::error::Reason;
use crate::kafka::client::appends::{Appends, to_producer};
use crate::kafka::client::descriptions::list_at_coordinators;
use crate::kafka::client::errors::{check, is_transient, is_unknown_topic, only, with_kind};
use crate::kafka::client::groups::{Committer, Groups, list_entries};
use crate::kafka::client::network::{Network, Target};
use crate::kafka::client::topics::{Address, Topics};
use crate::kafka::protocol::codes;
use crate::kafka::protocol::wire::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use crate::kafka::protocol::wire::txn_offset_commit_request::{
    TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use crate::kafka::protocol::wire::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, DescribeTransactionsRequest, EndTxnRequest,
    InitProducerIdRequest, ListTransactionsRequest, TxnOffsetCommitRequest, to_i32, to_i64,
};
use crate::record::{Outcome, Timestamp, TopicPartition};
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Kafka's names for the states of a transaction that has not ended.
const UNFINISHED_STATES: [&str; 3] = ["Ongoing", "PrepareAbort", COMMITTING_STATE];
const COMMITTING_STATE: &str = "PrepareCommit";

pub(super) struct Transactions {
    pub(super) topics: Arc<Topics>,
    pub(super) appends: Arc<Appends>,
    pub(super) groups: Arc<Groups>,
    pub(super) spent_epochs: Arc<SpentEpochs>,
}

/// The producer ids and epochs for which a request may still be in flight.
///
/// Requests carry no transaction number. A delayed request could add offsets to the next
/// transaction, or end it. So the producer needs a new epoch.
#[derive(Default)]
pub(super) struct SpentEpochs(Mutex<BTreeSet<(i64, i16)>>);

impl SpentEpochs {
    /// Marks the epoch as spent if the outcome of `attempt` is unknown. Returns `attempt`.
    fn note(&self, producer: ProducerEpoch, attempt: Result<()>) -> Result<()> {
        attempt.inspect_err(|error| {
            if error.kind() == ErrorKind::OutcomeUnknown {
                self.0.lock().insert((producer.id, producer.epoch));
            }
        })
    }
}

impl Transactions {
    fn network(&self) -> &Network {
        &self.topics.network
    }

    /// Commits or aborts. An abort also succeeds if there is no open transaction, unless the
    /// producer is fenced or its transactional id has expired.
    fn end(&self, id: &str, producer: ProducerEpoch, outcome: Outcome) -> Result<()> {
        let request = message!(EndTxnRequest {
            transactional_id: id.into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            committed: outcome == Outcome::Committed,
        });
        let read = |code: i16| match check(code) {
            // The transactional id has expired. Even an abort must fail: `init` would go on, and
            // Kafka gives an expired id to any producer, also to a fenced one.
            Err(error) if error.reason() == Some(Reason::UnknownTransactionalProducer) => {
                Err(forgotten_producer())
            }
            Err(error)
                if outcome == Outcome::Aborted
                    && error
                        .reason()
                        .is_some_and(|it| it != Reason::OldProducerEpoch)
                    && !is_transient(&error) =>
            {
                Ok(())
            }
            checked => checked,
        };
        let (network, target) = (self.network(), Target::Transaction(id));
        network.retry(Instant::now(), || {
            let ended = network.call(target, &request, |it| read(it.error_code));
            self.spent_epochs.note(producer, ended)
        })
    }

    /// `None` if the id has no unfinished transaction.
    fn describe(&self, id: String) -> Result<Option<OpenTransaction>> {
        let request = message!(DescribeTransactionsRequest {
            transactional_ids: vec![id.as_str().into()]
        });
        let target = Target::Transaction(&id);
        let state = self
            .network()
            .call_with_retries(target, &request, |response| {
                let state = only(response.transaction_states)?;
                if state.error_code != codes::TRANSACTIONAL_ID_NOT_FOUND {
                    check(state.error_code)?;
                }
                Ok(state)
            })?;
        if !UNFINISHED_STATES.contains(&&*state.transaction_state) {
            return Ok(None);
        }
        let mut partitions = Vec::new();
        for topic in &state.topics {
            let numbers = topic.partitions.iter().flat_map(|it| u32::try_from(*it));
            partitions.extend(numbers.map(|number| TopicPartition::from((&*topic.topic, number))));
        }
        Ok(Some(OpenTransaction {
            transactional_id: Some(id),
            producer_id: state.producer_id,
            opened_at: Some(Timestamp::from_millis(state.transaction_start_time_ms)),
            is_committing: &*state.transaction_state == COMMITTING_STATE,
            partitions,
        }))
    }

    fn add_partitions(
        &self,
        Holder { id, producer, .. }: Holder<'_>,
        partitions: &[TopicPartition],
    ) -> Result<()> {
        let mut numbers = BTreeMap::<_, Vec<_>>::new();
        for TopicPartition { topic, partition } in partitions {
            numbers
                .entry(topic.clone())
                .or_default()
                .push(to_i32(*partition));
        }
        let names: Vec<_> = numbers.keys().cloned().collect();
        let topic = |(name, partitions): (Arc<str>, _)| {
            message!(AddPartitionsToTxnTopic {
                name: (*name).into(),
                partitions
            })
        };
        let request = message!(AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: (**id).into(),
            v3_and_below_producer_id: producer.id,
            v3_and_below_producer_epoch: producer.epoch,
            v3_and_below_topics: numbers.into_iter().map(topic).collect(),
        });
        self.network().retry(Instant::now(), || {
            let added = self
                .network()
                .call(Target::Transaction(id), &request, |response| {
                    let topics = response.results_by_topic_v3_and_below.iter();
                    let all = topics
                        .flat_map(|it| &it.results_by_partition)
                        .map(|it| it.partition_error_code);
                    // If one partition is refused, the others get OPERATION_NOT_ATTEMPTED. Report
                    // the real cause.
                    let failed = all.filter(|code| *code != codes::NONE);
                    check(
                        failed
                            .min_by_key(|code| *code == codes::OPERATION_NOT_ATTEMPTED)
                            .unwrap_or(codes::NONE),
                    )
                });
            match self.spent_epochs.note(producer, added) {
                Err(error) if is_unknown_topic(&error) => {
                    self.topics.find_leaders(&names)?;
                    // If all topics exist, the coordinator's metadata is only behind, so retry.
                    let all_exist = names.iter().all(|name| self.topics.get(name).is_some());
                    Err(if all_exist {
                        with_kind(ErrorKind::Unavailable, &error)
                    } else {
                        error
                    })
                }
                added => added,
            }
        })
    }

    fn add_offsets(&self, Holder { id, producer, .. }: Holder<'_>, commit: Commit) -> Result<()> {
        let request = message!(AddOffsetsToTxnRequest {
            transactional_id: (**id).into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            group_id: (*commit.group).into(),
        });
        let (network, id) = (self.topics.network.clone(), id.clone());
        let spent_epochs = self.spent_epochs.clone();
        network.retry(Instant::now(), || {
            let added = network.call(Target::Transaction(&id), &request, |it| {
                check(it.error_code)
            });
            spent_epochs.note(producer, added)
        })?;
        let send = move |commit: &Commit, sender: &Committer| {
            let partition = |address: &Address, offset: &CommittedOffset| {
                message!(TxnOffsetCommitRequestPartition {
                    partition_index: address.index(),
                    committed_offset: to_i64(offset.offset),
                    committed_metadata: Some((*offset.metadata).into()),
                })
            };
            let request = message!(TxnOffsetCommitRequest {
                transactional_id: (*id).into(),
                group_id: (*commit.group).into(),
                producer_id: producer.id,
                producer_epoch: producer.epoch,
                generation_id_or_member_epoch: sender.epoch,
                member_id: (*sender.member_id).into(),
                group_instance_id: sender.instance_id.as_deref().map(Into::into),
                topics: list_entries(commit, partition, |name, partitions| {
                    message!(TxnOffsetCommitRequestTopic {
                        name: name.into(),
                        partitions
                    })
                }),
            });
            let added = network.call(Target::Group(&commit.group), &request, |response| {
                let mut partitions = response.topics.iter().flat_map(|it| &it.partitions);
                partitions.try_for_each(|it| check(it.error_code))
            });
            spent_epochs.note(producer, added)
        };
        // Commit on the group's thread, so that no heartbeat changes the member epoch meanwhile.
        let link = self.groups.link(&commit.group)?;
        link.begin(move |worker| worker.commit_in_transaction(commit, send))
            .wait()
    }
}

impl TransactionBackend for Transactions {
    fn init(
        &self,
        _: &Broker,
        id: &Arc<str>,
        timeout: Duration,
        current: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch> {
        // InitProducerId aborts the open transaction of this id and fences its producer, even if
        // the sender is an older producer. So abort with the current epoch first. That fails if a
        // newer producer has taken over, which then stays undisturbed.
        if let Some(producer) = current {
            self.end(id, producer, Outcome::Aborted)?;
        }
        let request = message!(InitProducerIdRequest {
            transactional_id: Some((**id).into()),
            transaction_timeout_ms: timeout.as_millis().try_into().unwrap_or(i32::MAX),
            producer_id: current.map_or(-1, |it| it.id),
            producer_epoch: current.map_or(-1, |it| it.epoch),
        });
        let producer =
            self.network()
                .call_with_retries(Target::Transaction(id), &request, |response| {
                    check(response.error_code)?;
                    to_producer(response.producer_id, response.producer_epoch)
                })?;
        if let Some(old) = current {
            self.spent_epochs.0.lock().remove(&(old.id, old.epoch));
        }
        self.appends.register_transactional_id(id, producer.id);
        Ok(producer)
    }

    /// Checks only for a spent epoch. A producer learns that it is fenced from its next request.
    fn is_current(&self, holder: Holder<'_>) -> Result<bool> {
        let ProducerEpoch { id, epoch } = holder.producer;
        Ok(!self.spent_epochs.0.lock().contains(&(id, epoch)))
    }

    /// The protocol has the same error code for a producer that was replaced and for a transaction
    /// that has timed out. An abort tells them apart, because annals accepts it after a timeout.
    /// Apache Kafka fences the producer in both cases.
    fn is_replaced(&self, holder: Holder<'_>) -> bool {
        let aborted = self.end(holder.id, holder.producer, Outcome::Aborted);
        aborted.is_err_and(|error| error.kind() == ErrorKind::Fenced)
    }

    fn add(
        &self,
        holder: Holder<'_>,
        partitions: Vec<TopicPartition>,
        commits: Vec<Commit>,
    ) -> Result<()> {
        if !partitions.is_empty() {
            self.add_partitions(holder, &partitions)?;
        }
        commits
            .into_iter()
            .try_for_each(|commit| self.add_offsets(holder, commit))
    }

    /// No condition is needed, because the partition's leader verifies the transaction with the
    /// coordinator.
    fn condition(&self, _: Holder<'_>, _: &TopicPartition) -> Result<Condition> {
        Ok(Condition::None)
    }

    fn commit(&self, holder: Holder<'_>) -> Result<()> {
        self.end(holder.id, holder.producer, Outcome::Committed)
    }

    fn list(&self, _: &Broker) -> Result<Vec<OpenTransaction>> {
        let request = message!(ListTransactionsRequest {
            state_filters: UNFINISHED_STATES.map(Into::into).to_vec()
        });
        let ids = list_at_coordinators(self.network(), &request, |response| {
            check(response.error_code)?;
            let states = response.transaction_states.iter();
            Ok(states.map(|it| it.transactional_id.to_string()).collect())
        })?;
        let described = ids.into_iter().map(|id| self.describe(id));
        described.filter_map(Result::transpose).collect()
    }
}
