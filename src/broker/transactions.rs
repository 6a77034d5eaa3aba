//! Carries out transactions, for producers in this process and for Kafka's clients.
//!
//! The rules are in the coordinator. A transaction ends in five steps, each of which is durable
//! before the next one begins:
//!
//! ```text
//!     1. its records     the producer waits for them before it asks for a commit
//!     2. the decision    `End` or `Abort`. From here on, the outcome cannot change
//!     3. the markers     one in each partition. They share a sync
//!     4. its offsets     `PublishOffsets`, after a commit. Nobody else can change them until step 5
//!     5. `Complete`
//! ```
//!
//! Steps 3 to 5 can be repeated, also by several threads or brokers at once. The caller who has
//! made the decision takes them. If that caller fails, the timers take over: those of
//! `local_transactions.rs` on a broker that works alone, and those of the catalog's leader in a cluster.
//!
//! The functions are `async`, because the task of a cluster must not block. On a broker that works
//! alone they block instead, so that the calling thread does the syncs itself.

use super::{Broker, OpenTransaction};
use crate::broker::partition::{Condition, Partition};
use crate::coordinator::{
    Commit, Init, Origin, ProducerEpoch, Status, TransactionAction, TransactionCommand,
    TransactionKey, TransactionState, Transactions, replaced_producer,
};
use crate::error::{Reason, unless};
use crate::record::{Marker, Outcome, SealedBatch, TopicPartition};
use crate::storage::log::OffsetQuery;
use crate::sys::health::Activity;
use crate::sys::receipt::Durability;
use crate::sys::wait::block_on;
use crate::{ErrorKind, Result};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// How often a new producer ends the transaction of an old one that keeps opening new ones.
const INIT_ATTEMPTS_MAX: usize = 10;
/// What a transactional producer in this process needs of its coordinator. All calls may block.
pub(crate) trait TransactionBackend: Send + Sync {
    /// As [`Broker::init_transactional_id`].
    fn init(
        &self,
        broker: &Broker,
        id: &Arc<str>,
        timeout: Duration,
        current: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch>;

    /// `false` if the producer is known to need [`TransactionBackend::init`] before it goes on.
    fn is_current(&self, holder: Holder<'_>) -> Result<bool>;

    /// After a refusal of the producer's epoch: whether a successor is to blame, and no timeout.
    fn is_replaced(&self, holder: Holder<'_>) -> bool;

    /// Adds partitions and offsets to the open transaction, or to a new one. Returns when that is
    /// durable.
    fn add(
        &self,
        holder: Holder<'_>,
        partitions: Vec<TopicPartition>,
        commits: Vec<Commit>,
    ) -> Result<()>;

    /// The condition for the batches of the open transaction in a partition that was added.
    fn condition(&self, holder: Holder<'_>, partition: &TopicPartition) -> Result<Condition>;

    /// Commits the open transaction. Only an error with a reason says that it was refused.
    fn commit(&self, holder: Holder<'_>) -> Result<()>;

    /// As [`Broker::open_transactions`], in any order.
    fn list(&self, broker: &Broker) -> Result<Vec<OpenTransaction>>;
}

/// A producer that was given a transactional id.
#[derive(Clone, Copy)]
pub(crate) struct Holder<'a> {
    pub(crate) broker: &'a Broker,
    pub(crate) id: &'a Arc<str>,
    pub(crate) producer: ProducerEpoch,
}

/// The transactions of the coordinator in this process.
pub(super) struct OwnTransactions;

impl TransactionBackend for OwnTransactions {
    fn init(
        &self,
        broker: &Broker,
        id: &Arc<str>,
        timeout: Duration,
        current: Option<ProducerEpoch>,
    ) -> Result<ProducerEpoch> {
        block_on(broker.init_transactional_id(id, timeout, Origin::Broker, current, None))
    }

    fn is_current(&self, holder: Holder<'_>) -> Result<bool> {
        holder.broker.read_transactions(|all| {
            let known = all
                .get(holder.id)
                .filter(|it| it.producer == holder.producer);
            known.is_some_and(|it| !it.needs_new_producer_id())
        })
    }

    fn is_replaced(&self, holder: Holder<'_>) -> bool {
        let is_replaced = holder.broker.read_transactions(|all| {
            all.get(holder.id)
                .is_some_and(|it| !it.yields_to(Some(holder.producer)))
        });
        is_replaced.unwrap_or(false)
    }

    fn add(
        &self,
        holder: Holder<'_>,
        partitions: Vec<TopicPartition>,
        commits: Vec<Commit>,
    ) -> Result<()> {
        let Holder {
            broker,
            id,
            producer,
        } = holder;
        let change = |action| block_on(broker.change_transaction(id, action, None));
        // The last transaction may be committed, and still lack a marker.
        block_on(broker.finish_transaction(id))?;
        change(TransactionAction::AddPartitions(producer, partitions))?;
        for commit in commits {
            change(TransactionAction::AddOffsets(producer, commit))?;
        }
        // Otherwise a power cut could leave records of a transaction that nobody knows, or ends.
        broker.sync_transaction(id)
    }

    fn condition(&self, holder: Holder<'_>, partition: &TopicPartition) -> Result<Condition> {
        let find = |all: &Transactions| all.number_for(holder.id, holder.producer, partition);
        holder
            .broker
            .read_transactions(find)?
            .map(Condition::InTransaction)
    }

    fn commit(
        &self,
        Holder {
            broker,
            id,
            producer,
        }: Holder<'_>,
    ) -> Result<()> {
        block_on(broker.end_transaction(id, producer, Outcome::Committed, None))
    }

    fn list(&self, broker: &Broker) -> Result<Vec<OpenTransaction>> {
        broker.list_own_transactions()
    }
}

/// The way to the coordinator, and to the disk.
impl Broker {
    /// Blocks until the state of `id` that the caller has seen is durable.
    pub(crate) fn sync_transaction(&self, id: &str) -> Result<()> {
        let receipt = self.store_transactions(id)?;
        receipt.map_or(Ok(()), |receipt| receipt.wait().map(drop))
    }

    /// Like [`Broker::sync_transaction`], for a state that ends a transaction.
    async fn sync_with_reserve(&self, id: &str) -> Result<()> {
        self.with_reserve(|| async { self.sync_transaction(id) })
            .await
    }

    /// Calls `read` under the lock of the coordinator. In a cluster, this broker may be behind.
    pub(crate) fn read_transactions<T>(&self, read: impl FnOnce(&Transactions) -> T) -> Result<T> {
        self.load_transactions()?;
        Ok(self.inner.groups.read_transactions(read))
    }

    /// Whether no unfinished transaction has this offset of a group. Otherwise `waker` is called
    /// when it is worth asking again.
    pub(crate) fn poll_stable_offset(
        &self,
        group: &str,
        partition: &TopicPartition,
        waker: &Waker,
    ) -> Result<bool> {
        self.load_transactions()?;
        let groups = &self.inner.groups;
        Ok(groups.poll_stable_offset(group, partition, waker))
    }

    /// Lets the coordinator apply an action. On a broker that works alone, the change is not
    /// durable before [`Broker::sync_transaction`].
    ///
    /// A cluster applies it only in `leader_epoch`, if that is set. A remote client repeats its
    /// request at the next coordinator. Its first attempt names no transaction, so if that arrived
    /// late, it would change or commit the client's next one.
    pub(crate) async fn change_transaction(
        &self,
        id: &Arc<str>,
        action: TransactionAction,
        leader_epoch: Option<u32>,
    ) -> Result<()> {
        self.check_writable()?;
        let groups = match action {
            TransactionAction::AddOffsets(..) | TransactionAction::PublishOffsets(_) => {
                self.loaded_groups()?
            }
            _ => self.check().map(|()| &self.inner.groups)?,
        };
        if let TransactionAction::AddPartitions(producer, partitions) = &action {
            for partition in partitions {
                if let Some(log) = self.partition_if_exists(partition)? {
                    self.abort_hanging_of(producer.id, &log).await?;
                }
            }
        }
        // If the catalog's leader runs no server, the coordinator can change within an epoch. So
        // what belongs to the open transaction also names it.
        let seen = match action {
            TransactionAction::End(..) | TransactionAction::AddOffsets(..)
                if leader_epoch.is_some() =>
            {
                groups.read_transactions(|all| all.get(id).map(TransactionState::key))
            }
            _ => None,
        };
        let command = TransactionCommand::Change {
            id: id.clone(),
            time: self.clock().timestamp().as_millis(),
            action,
            seen,
        };
        let applied = self
            .backend()
            .submit_transaction(self, command, leader_epoch);
        applied.await
    }
}

/// The beginning and the end.
impl Broker {
    /// Gives a transactional id to a producer. That fences its last holder, and aborts what is open.
    ///
    /// `leader_epoch` is as for [`Broker::change_transaction`].
    ///
    /// # Errors
    /// `Fenced` if `current` has a successor, or the id was forgotten. `InvalidInput` for a wrong id
    /// or timeout.
    pub(crate) async fn init_transactional_id(
        &self,
        id: &Arc<str>,
        timeout: Duration,
        origin: Origin,
        current: Option<ProducerEpoch>,
        leader_epoch: Option<u32>,
    ) -> Result<ProducerEpoch> {
        // Clients in JavaScript can represent 53 bits.
        let token = self.fork_random().i64(0..1 << 53);
        let init = TransactionAction::Init(Init {
            token,
            timeout,
            origin,
            current,
        });
        let mut attempts = 1;
        while let Err(error) = self
            .change_transaction(id, init.clone(), leader_epoch)
            .await
        {
            if error.reason() != Some(Reason::ConcurrentTransaction)
                || attempts == INIT_ATTEMPTS_MAX
            {
                return Err(error);
            }
            attempts += 1;
            // The holder may have changed since the refusal, and then it must not be disturbed.
            let unfinished = self.read_transactions(|all| {
                let found = all.get(id).filter(|it| it.yields_to(current));
                found.map(TransactionState::key)
            })?;
            if let Some(key) = unfinished {
                self.abort_or_finish(id, key).await?;
            }
        }
        let held = self.read_transactions(|all| all.get(id).map(|it| (it.token, it.producer)))?;
        if attempts > 1 {
            // This is the last step of a producer's abort.
            self.sync_with_reserve(id).await?;
        } else {
            self.sync_transaction(id)?;
        }
        match held {
            Some((holder, producer)) if holder == token => Ok(producer),
            _ => Err(replaced_producer()),
        }
    }

    /// Commits or aborts the open transaction of a producer. Its records have to be durable.
    ///
    /// `leader_epoch` is as for [`Broker::change_transaction`].
    ///
    /// # Errors
    /// The coordinator has refused the decision, or it may not be durable. A failure after that
    /// only shows in the broker's health, because the timers finish the transaction.
    pub(crate) async fn end_transaction(
        &self,
        id: &Arc<str>,
        producer: ProducerEpoch,
        outcome: Outcome,
        leader_epoch: Option<u32>,
    ) -> Result<()> {
        if outcome == Outcome::Committed {
            self.abort_if_incomplete(id, producer).await?;
        }
        let decision = TransactionAction::End(producer, outcome);
        self.change_transaction(id, decision, leader_epoch).await?;
        self.sync_with_reserve(id).await?;
        if let Err(error) = self.finish_transaction(id).await {
            self.monitor().failed_once(Activity::Commit, &error);
        }
        Ok(())
    }

    /// Aborts the open transaction of a producer and fails, if some of its records were deleted.
    ///
    /// A deletion after this check is the same to readers as one just after the commit.
    async fn abort_if_incomplete(&self, id: &Arc<str>, producer: ProducerEpoch) -> Result<()> {
        let open = self.read_transactions(|all| {
            let open = all
                .get(id)
                .filter(|it| it.producer == producer && it.status == Status::Open);
            open.map(|it| (it.key(), it.partitions.clone()))
        })?;
        let Some((key, partitions)) = open else {
            return Ok(());
        };
        let incomplete = self.find_incomplete(&partitions, producer.id).await?;
        // A client may have repeated its request at another broker meanwhile, and begun its next
        // transaction. This request must not end that one.
        let has_moved_on = self.read_transactions(|all| {
            all.get(id)
                .is_some_and(|it| it.producer == producer && it.key() != key)
        })?;
        if has_moved_on {
            let error = error!(Unavailable, "the transaction has ended meanwhile");
            return Err(error.because(Reason::ConcurrentTransaction));
        }
        let Some(partition) = incomplete else {
            return Ok(());
        };
        if let Err(error) = self.abort_or_finish(id, key).await {
            // While the transaction is open, an earlier copy of this request can still commit it.
            if self.timeout_if_open(id, key)?.is_some() {
                return Err(error);
            }
            self.monitor().failed_once(Activity::Commit, &error);
        }
        // An earlier copy of this request may have decided on the commit before the deletion.
        let is_committed = self.read_transactions(|all| {
            let status = all.get(id).filter(|it| it.key() == key).map(|it| it.status);
            matches!(
                status,
                Some(Status::Ending(Outcome::Committed) | Status::Ended(Outcome::Committed))
            )
        })?;
        if is_committed {
            return Ok(());
        }
        let error = error!(
            Conflict,
            "the transaction is aborted, because `disk_bytes_max` or `delete_records` has deleted \
             some of its records in {partition}"
        );
        // As after a timeout, the producer needs a new epoch.
        Err(error.because(Reason::OldProducerEpoch))
    }

    /// Finds a partition that has deleted records of a producer's open transaction. In a cluster,
    /// all leaders are asked at the same time.
    ///
    /// A partition that fails deletes nothing either. Its marker will report the error.
    ///
    /// # Errors
    /// `Unavailable` if a leader does not respond. It may have deleted records all the same.
    async fn find_incomplete<'a>(
        &self,
        partitions: impl IntoIterator<Item = &'a TopicPartition>,
        producer_id: i64,
    ) -> Result<Option<&'a TopicPartition>> {
        let ask = |partition| {
            let log = self.partition_if_exists(partition).ok()??;
            let query = OffsetQuery::TransactionStart(producer_id);
            Some((partition, log.offsets(query, Durability::Written), log))
        };
        let queries: Vec<_> = partitions.into_iter().filter_map(ask).collect();
        for (partition, query, log) in queries {
            let offsets = match log.wait_for(query).await {
                Ok(offsets) => offsets,
                Err(error) if error.kind() == ErrorKind::Unavailable => {
                    return Err(error.at(partition));
                }
                Err(_) => continue,
            };
            if offsets
                .found
                .is_some_and(|(first, _)| first < offsets.log_start)
            {
                return Ok(Some(partition));
            }
        }
        Ok(None)
    }

    /// Ends a transaction for which a timer has fired.
    pub(crate) async fn end_overdue_transaction(
        &self,
        id: &Arc<str>,
        key: TransactionKey,
    ) -> Result<()> {
        if let Some(timeout) = self.timeout_if_open(id, key)? {
            tracing::warn!(
                transactional_id = &**id,
                ?timeout,
                "a transaction has exceeded its timeout, and is aborted"
            );
        }
        self.abort_or_finish(id, key).await
    }

    fn timeout_if_open(&self, id: &str, key: TransactionKey) -> Result<Option<Duration>> {
        self.read_transactions(|all| {
            let transaction = all.get(id)?;
            let is_open = transaction.key() == key && transaction.status == Status::Open;
            is_open.then_some(transaction.timeout)
        })
    }

    /// Ends a transaction in place of its producer. It is aborted unless it is decided.
    pub(super) async fn abort_or_finish(&self, id: &Arc<str>, key: TransactionKey) -> Result<()> {
        if self.timeout_if_open(id, key)?.is_some() {
            let abort = TransactionAction::Abort(key);
            self.change_transaction(id, abort, None).await?;
        }
        self.finish_transaction(id).await
    }

    /// Takes the steps after the decision, if the transaction of `id` is ending.
    pub(crate) async fn finish_transaction(&self, id: &Arc<str>) -> Result<()> {
        self.with_reserve(|| self.try_finish_transaction(id)).await
    }

    async fn try_finish_transaction(&self, id: &Arc<str>) -> Result<()> {
        let ending = self.read_transactions(|all| {
            let transaction = all.get(id)?;
            Some((transaction.marker()?, transaction.clone()))
        })?;
        let Some((marker, transaction)) = ending else {
            return Ok(());
        };
        // Another thread may have made the decision just now.
        self.sync_transaction(id)?;
        self.write_markers(&transaction, marker).await?;
        let key = transaction.key();
        if transaction.must_publish_offsets() {
            let publish = TransactionAction::PublishOffsets(key);
            self.change_transaction(id, publish, None).await?;
        }
        let complete = TransactionAction::Complete(key);
        self.change_transaction(id, complete, None).await?;
        // This needs no sync, because markers can be repeated after a crash.
        self.store_transactions(id).map(drop)
    }

    /// Appends all markers before it waits for one, so that they share a sync. A partition that
    /// fails does not hold up the others.
    async fn write_markers(&self, transaction: &TransactionState, marker: Marker) -> Result<()> {
        let batch = SealedBatch::marker(marker, self.clock().timestamp());
        let mut result = Ok(());
        let mut receipts = Vec::new();
        for partition in &transaction.partitions {
            match self.open_for_marker(partition, marker).await {
                Ok(Some(log)) => {
                    let level = Durability::Durable;
                    receipts.push((
                        log.append_sealed(batch.clone(), level, Condition::None),
                        log,
                    ));
                }
                Ok(None) => {}
                Err(error) => result = Err(error.at(partition)),
            }
        }
        for (receipt, log) in receipts {
            result = result.and(log.wait_for(receipt).await.map(drop));
        }
        result
    }

    /// Like [`Broker::partition_if_exists`], and makes sure that the marker commits no records of
    /// an earlier epoch. A partition can have been restored since it was added to the transaction.
    async fn open_for_marker(
        &self,
        partition: &TopicPartition,
        marker: Marker,
    ) -> Result<Option<Partition>> {
        let log = self.partition_if_exists(partition)?;
        if let Some(log) = &log {
            self.abort_hanging_of(marker.producer_id, log).await?;
        }
        Ok(log)
    }

    /// `None` if the topic was deleted. A new topic with its name may have fewer partitions.
    pub(super) fn partition_if_exists(
        &self,
        partition: &TopicPartition,
    ) -> Result<Option<Partition>> {
        let topic = unless(ErrorKind::NotFound, self.find_topic(&partition.topic))?;
        let topic = topic.filter(|topic| partition.partition < topic.partition_count());
        let open = topic.map(|topic| topic.open_partition(partition.partition));
        open.transpose()
    }
}
