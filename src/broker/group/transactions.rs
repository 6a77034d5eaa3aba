//! The transactions of the coordinator, and the consumers that wait for their offsets.

use super::Groups;
use crate::coordinator::Transactions;
use crate::record::TopicPartition;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::task::Waker;

/// The changes of transactions that are still to be stored, and the consumers that wait for one.
#[derive(Default)]
pub(super) struct TransactionWatch {
    /// The transactional ids that have changed. Only a broker that works alone has to store them.
    pub(super) changed: BTreeSet<Arc<str>>,
    /// The consumers that wait for a transaction with offsets of their group.
    pub(super) wakers: Vec<Waker>,
}

impl Groups {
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
        // The coordinator's lock ensures that the result has each change that a caller has seen.
        let _coordinator = self.coordinator.lock();
        std::mem::take(&mut self.transactions.lock().changed)
    }

    /// Whether no unfinished transaction has this offset of a group. Otherwise `waker` is called at
    /// the next change of a transaction.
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
}
