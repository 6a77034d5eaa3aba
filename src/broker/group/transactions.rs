//! The way of transactions to the coordinator, and the consumers that wait for their offsets.

use super::{Effects, Groups};
use crate::Result;
use crate::broker::replication::Waiting;
use crate::coordinator::{Command, TransactionCommand, Transactions};
use crate::record::TopicPartition;
use crate::sys::receipt::Receipt;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::task::Waker;

/// Who has to hear of changes of transactions.
#[derive(Default)]
pub(super) struct TransactionWatch {
    /// The ids that a broker which works alone has to store.
    changed: BTreeSet<Arc<str>>,
    /// The consumers that wait for a transaction with offsets of their group.
    pub(super) wakers: Vec<Waker>,
}

impl Groups {
    /// Submits a command. The receipt is done when this broker has applied it, and when the offsets
    /// that it has changed are durable. A broker that works alone has to store the rest itself.
    pub(crate) fn submit_transaction(
        self: &Arc<Self>,
        command: TransactionCommand,
    ) -> Result<Receipt<()>> {
        self.submit_for_receipt(Command::Transaction(command))
    }

    /// A receipt that is done when this broker knows all changes that were acknowledged before.
    pub(crate) fn barrier(self: &Arc<Self>) -> Result<Receipt<()>> {
        self.submit_for_receipt(Command::Barrier)
    }

    fn submit_for_receipt(self: &Arc<Self>, command: Command) -> Result<Receipt<()>> {
        if let Some(replication) = self.replication.get() {
            let waiting = Arc::<Waiting>::default();
            replication.submit(command.into(), waiting.clone())?;
            return Ok(Receipt::pending(waiting, 0));
        }
        let effects = self.apply(&command, BTreeMap::new())?;
        self.deliver_and_store(effects)
    }

    /// Calls `read` under the lock of the coordinator.
    pub(crate) fn read_transactions<T>(&self, read: impl FnOnce(&Transactions) -> T) -> T {
        read(self.coordinator.lock().transactions())
    }

    /// Gives the coordinator the transactions that were read from the disk.
    pub(crate) fn replace_transactions(&self, transactions: Transactions) {
        self.coordinator.lock().replace_transactions(transactions);
    }

    /// The transactional ids that have changed since the last call, if the broker works alone.
    pub(crate) fn take_changed_transactions(&self) -> BTreeSet<Arc<str>> {
        // With this lock, the result has each change that a caller may have seen.
        let _coordinator = self.coordinator.lock();
        std::mem::take(&mut self.transactions.lock().changed)
    }

    /// Whether no unfinished transaction has this offset of a group. Otherwise `waker` is called
    /// when it is worth asking again.
    pub(crate) fn poll_stable_offset(
        &self,
        group: &str,
        partition: &TopicPartition,
        waker: &Waker,
    ) -> bool {
        let coordinator = self.coordinator.lock();
        if !coordinator.transactions().has_offset(group, partition) {
            return true;
        }
        let wakers = &mut self.transactions.lock().wakers;
        if !wakers.iter().any(|other| other.will_wake(waker)) {
            wakers.push(waker.clone());
        }
        false
    }

    /// Notes the change of a transactional id. The caller has the coordinator's lock.
    pub(super) fn note_transaction(&self, id: Arc<str>, effects: &mut Effects) {
        let mut watch = self.transactions.lock();
        effects.wakers.append(&mut watch.wakers);
        if !self.is_replicated() {
            watch.changed.insert(id);
        }
    }
}
