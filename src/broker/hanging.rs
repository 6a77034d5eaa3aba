//! Lists the transactions that hold up readers, and aborts those that hang.
//!
//! A transaction *hangs* if it is open in a partition, and the coordinator will never end it. That
//! happens when the partition or the log of transactions is restored or repaired without the other.
//! Readers would wait at it for ever, and the next commit of its producer would commit its records.
//!
//! So the broker checks a partition when it is opened, from time to time, and before it becomes a
//! part of a transaction. In a cluster, the leader of each shard does the periodic check.

use super::Broker;
use super::transaction_log::{TRANSACTIONS_TOPIC, read_transactions};
use crate::broker::partition::{Condition, Partition};
use crate::coordinator::{Status, Transactions};
use crate::error::unless;
use crate::record::{Outcome, SealedBatch, Timestamp, TopicPartition};
use crate::storage::log::ProducerDescription;
use crate::sys::health::{Activity, Failure, queue_event};
use crate::sys::receipt::Durability;
use crate::sys::wait::block_on;
use crate::{ErrorKind, Result};
use std::time::Duration;

/// A transaction is a fault if it is unfinished this long after its timeout. This allows for a
/// restart, after which the timeout begins anew, and for clocks that differ.
const LATE_AFTER: Duration = Duration::from_secs(300);

/// A transaction that has not ended, from [`Broker::open_transactions`].
///
#[doc = example!(broker)]
/// for transaction in broker.open_transactions()? {
///     println!("{:?} holds up {:?}", transaction.transactional_id, transaction.partitions);
/// }
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct OpenTransaction {
    /// The id of [`Broker::transactional_producer`].
    ///
    /// `None`: the coordinator does not know the transaction. A broker that can write aborts it.
    pub transactional_id: Option<String>,
    /// The producer id in the batches of the transaction.
    pub producer_id: i64,
    /// When the coordinator has opened the transaction.
    pub opened_at: Option<Timestamp>,
    /// The commit is decided, and only markers or offsets are missing.
    pub is_committing: bool,
    /// The partitions whose readers may have to wait.
    pub partitions: Vec<TopicPartition>,
}

/// Whether the open transaction of a producer in a partition is none of the unfinished ones.
///
/// The coordinator has to be read after the partition. It learns of a transaction first, so the
/// answer can only be wrong for a transaction that has ended in the partition since.
fn is_hanging(all: &Transactions, partition: &TopicPartition, open: &ProducerDescription) -> bool {
    !all.unfinished().any(|(_, known)| {
        // The coordinator raises the epoch when it aborts a transaction in place of its producer.
        let is_aborted = known.status == Status::Ending(Outcome::Aborted);
        known.producer.id == open.id
            && (known.producer.epoch == open.epoch || is_aborted)
            && open.last_transaction < Some(known.number)
            && known.partitions.contains(partition)
    })
}

impl Broker {
    /// The transactions that have not ended, sorted by their ids.
    ///
    /// To abort one, build a [producer](Self::transactional_producer) with its id. That fences the
    /// producer which has opened it.
    ///
    /// A broker that works alone opens all partitions for this, to find the transactions that its
    /// coordinator does not know. It leaves out partitions that cannot be opened.
    ///
    #[doc = example!(topic)]
    /// let mut producer = broker.transactional_producer("import").buffer_bytes(0).build()?;
    /// let mut transaction = producer.begin()?;
    /// transaction.send(&orders, Record::new("42"))?;
    /// assert_eq!(broker.open_transactions()?[0].partitions, [("orders", 0).into()]);
    ///
    /// broker.transactional_producer("import").build()?;
    /// assert!(broker.open_transactions()?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Corrupt`, `Io`: the states of the transactions cannot be read.
    /// - `Unsupported`: this handle only reads the directory of a broker of a cluster.
    /// - `Unavailable`, `OutcomeUnknown`: the other brokers have not responded in time.
    /// - `Closed`: the broker was closed.
    #[doc(alias = "listTransactions")]
    pub fn open_transactions(&self) -> Result<Vec<OpenTransaction>> {
        self.check()?;
        let mut all = self.transactions().list(self)?;
        all.sort_by(|one, other| one.transactional_id.cmp(&other.transactional_id));
        Ok(all)
    }

    /// [`Broker::open_transactions`] for the coordinator in this process, in any order.
    pub(super) fn list_own_transactions(&self) -> Result<Vec<OpenTransaction>> {
        self.ensure_groups_to_view()?;
        let mut open = Vec::new();
        for log in self.backend().partitions_to_search(self)? {
            let producers = log.open_transactions().into_iter().flatten();
            open.extend(producers.map(|producer| (log.clone(), producer)));
        }
        self.coordinator_barrier().wait()?;
        let list_known = |all: &Transactions| {
            open.retain(|(log, producer)| is_hanging(all, log.id(), producer));
            Vec::from_iter(all.unfinished().map(|(id, known)| OpenTransaction {
                transactional_id: Some(id.to_string()),
                producer_id: known.producer.id,
                opened_at: Some(Timestamp::from_millis(known.opened_at)),
                is_committing: known.status == Status::Ending(Outcome::Committed),
                partitions: known.partitions.iter().cloned().collect(),
            }))
        };
        let mut listed = self.read_stored_transactions(list_known)?;
        // A transaction that has ended since the partition was read does not hang.
        open.retain(|(log, producer)| {
            log.open_transactions()
                .is_ok_and(|it| it.contains(producer))
        });
        listed.extend(open.into_iter().map(|(log, producer)| OpenTransaction {
            transactional_id: None,
            producer_id: producer.id,
            opened_at: None,
            is_committing: false,
            partitions: vec![log.id().clone()],
        }));
        Ok(listed)
    }

    /// Like [`Broker::read_transactions`], also if another process writes the directory.
    fn read_stored_transactions<T>(&self, read: impl FnOnce(&Transactions) -> T) -> Result<T> {
        if self.is_read_only()
            && let Some(topic) = unless(ErrorKind::NotFound, self.find_topic(TRANSACTIONS_TOPIC))?
        {
            return Ok(read(&read_transactions(&topic.open_partition(0)?)?));
        }
        self.read_transactions(read)
    }

    /// A fault for each transaction that should have ended long ago, whatever has prevented that.
    pub(super) fn late_transactions(&self) -> Vec<Failure> {
        let now = self.clock().timestamp();
        self.inner.groups.read_transactions(|all| {
            let late = all.unfinished().filter_map(|(id, transaction)| {
                let opened_at = Timestamp::from_millis(transaction.opened_at);
                let timeout = transaction.timeout;
                (now > opened_at + (timeout + LATE_AFTER)).then(|| Failure {
                    activity: Activity::Commit,
                    partition: transaction.partitions.first().cloned(),
                    error: error!(
                        Unavailable,
                        "transaction {id} has held up readers since {opened_at}, although its \
                         timeout is {timeout:?}"
                    ),
                    time: now,
                })
            });
            late.collect()
        })
    }

    /// Aborts the hanging transactions in all partitions that are open. The broker works alone.
    pub(super) fn abort_all_hanging(&self) -> Result<()> {
        let mut result = Ok(());
        for log in self.inner.shared.logs_with_open_transactions() {
            let open = log.producer_state.describe_open();
            result = result.and(block_on(self.abort_hanging(&Partition::local(log), open)));
        }
        result
    }

    /// Aborts the hanging transactions of one producer, before its next one can take their records.
    ///
    /// In a cluster, this looks only at the replicas of this broker.
    pub(super) async fn abort_hanging_of(&self, producer_id: i64, log: &Partition) -> Result<()> {
        let mut open = log.known_open_transactions()?;
        open.retain(|it| it.id == producer_id);
        self.abort_hanging(log, open).await
    }

    /// Aborts those of the transactions that hang. `open` is what the partition had before this
    /// call.
    pub(crate) async fn abort_hanging(
        &self,
        log: &Partition,
        mut open: Vec<ProducerDescription>,
    ) -> Result<()> {
        let keep_hanging = |open: &mut Vec<_>| {
            self.read_transactions(|all| open.retain(|it| is_hanging(all, log.id(), it)))
        };
        keep_hanging(&mut open)?;
        if !open.is_empty() {
            // In a cluster, the catalog of this broker may be behind the partition.
            self.coordinator_barrier().await?;
            keep_hanging(&mut open)?;
        }
        for producer in open {
            let aborted = self.with_reserve(|| self.abort_in(log, producer)).await;
            aborted
                .map_err(|error| error.at(format_args!("a hanging transaction in {}", log.id())))?;
        }
        Ok(())
    }

    async fn abort_in(&self, log: &Partition, producer: ProducerDescription) -> Result<()> {
        let end = log.bounds().end;
        let marker = producer.marker(Outcome::Aborted);
        let batch = SealedBatch::marker(marker, self.clock().timestamp());
        let receipt = log.append_sealed(batch, Durability::Durable, Condition::None);
        // An earlier offset is that of the marker which has ended the transaction meanwhile.
        if log.wait_for(receipt).await?.offset() >= end {
            queue_event!(
                warn,
                self.monitor().for_partition(log.id()),
                producer_id = producer.id,
                from_offset = producer.transaction_start,
                "a transaction that the coordinator does not know was aborted"
            );
        }
        Ok(())
    }
}
