//! Finds and aborts hanging transactions.
//!
//! A transaction *hangs* if it is open in a partition, and the coordinator will never end it. That
//! happens when the partition or the log of transactions is restored or repaired without the other.
//! Readers would wait at it for ever, and the next commit of its producer would commit its records.
//!
//! So the broker checks a partition when it is opened, from time to time, and before it becomes a
//! part of a transaction. In a cluster, the leader of each shard does the periodic check.

use super::Broker;
use crate::Result;
use crate::coordinator::{Status, Transactions};
use crate::health::{Activity, Failure, queue_event};
use crate::log::ProducerDescription;
use crate::partition::{Condition, Partition};
use crate::receipt::Durability;
use crate::record::{Outcome, SealedBatch, Timestamp, TopicPartition};
use crate::wait::block_on;
use std::time::Duration;

/// A transaction is a fault if it is unfinished this long after its timeout. This allows for a
/// restart, after which the timeout begins anew, and for clocks that differ.
const LATE_AFTER: Duration = Duration::from_secs(300);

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
        let mut open = match log.open_transactions() {
            Err(_) if self.is_replicated() => return Ok(()),
            open => open?,
        };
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
        if !open.is_empty() && self.is_replicated() {
            // The catalog of this broker may be behind the partition.
            let barrier = self.inner.groups.barrier()?;
            barrier.await?;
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
        let end = log.known_offsets().end;
        let marker = producer.marker(Outcome::Aborted);
        let batch = SealedBatch::marker(marker, self.clock().timestamp());
        let receipt = log.append_sealed(batch, Durability::Durable, Condition::None);
        // An earlier offset is that of the marker which has ended the transaction meanwhile.
        if self.wait_for(receipt).await?.offset() >= end {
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
