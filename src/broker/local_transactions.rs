//! What a broker that works alone does for transactions in place of a catalog: it stores their
//! states, and ends those that are overdue.

use super::reserve::Reserve;
use super::transaction_log::{TRANSACTIONS_TOPIC, TransactionLog};
use super::{Broker, Inner};
use crate::Result;
use crate::broker::partition::with_repair_advice;
use crate::broker::topology::Topics;
use crate::coordinator::{
    Command, Origin, Status, TransactionAction, TransactionCommand, TransactionState,
    TransactionTimers,
};
use crate::sys::health::Activity;
use crate::sys::receipt::Receipt;
use crate::sys::schedule::{Alarm, Work};
use crate::sys::wait::block_on;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The pause before the timers try their work again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The longest time between two searches for hanging transactions.
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

/// The log and the timers of transactions, if the broker works alone.
///
/// The lock order is `log`, `timers`, the coordinator.
pub(super) struct LocalTransactions {
    broker: Weak<Inner>,
    /// `None` until it is needed, and was read.
    log: Mutex<Option<TransactionLog>>,
    /// The directory has transactions that the coordinator does not know yet.
    is_unread: AtomicBool,
    timers: Mutex<Timers>,
    pub(super) reserve: Reserve,
}

#[derive(Default)]
struct Timers {
    deadlines: TransactionTimers,
    alarm: Alarm,
    /// The last run has failed, so the broker's health shows a fault.
    has_failed: bool,
}

impl LocalTransactions {
    pub(super) fn new(broker: Weak<Inner>) -> Arc<Self> {
        Arc::new(Self {
            broker,
            log: Mutex::default(),
            is_unread: AtomicBool::new(false),
            timers: Mutex::default(),
            reserve: Reserve::default(),
        })
    }

    /// Ends the transactions that are overdue or hanging.
    fn maintain(&self, broker: &Broker, now: Duration) -> Result<()> {
        broker.load_transactions()?;
        let mut timers = self.timers.lock();
        let groups = &broker.inner.groups;
        let overdue = groups.read_transactions(|all| timers.deadlines.take_overdue(all, now));
        drop(timers);
        let mut result = Ok(());
        for (id, key) in &overdue {
            result = result.and(block_on(broker.end_overdue_transaction(id, *key)));
        }
        result.and(broker.abort_all_hanging())
    }
}

impl Work for LocalTransactions {
    fn run(self: Arc<Self>) {
        let Some(broker) = self.broker.upgrade().map(|inner| Broker { inner }) else {
            return;
        };
        if broker.check().is_err() {
            return;
        }
        let now = broker.clock().now();
        self.timers.lock().alarm.clear_if_due(now);
        let result = self.maintain(&broker, now);
        let mut timers = self.timers.lock();
        let had_failed = std::mem::replace(&mut timers.has_failed, result.is_err());
        let next = match result {
            Ok(()) => {
                let deadline = timers.deadlines.next_deadline().unwrap_or(Duration::MAX);
                deadline.min(now + SEARCH_INTERVAL)
            }
            Err(_) => now + RETRY_DELAY,
        };
        timers.alarm.set(broker.upkeep(), next, &self);
        drop(timers);
        if had_failed || result.is_err() {
            broker.monitor().observe(Activity::Commit, &result);
        }
    }
}

impl Broker {
    /// Reads the transactions of the last process, and ends those that nobody else will end.
    pub(super) fn recover_transactions(&self) {
        let local = &self.inner.transactions;
        local.is_unread.store(true, Ordering::Release);
        // After an error, the timers try again and report it.
        let unfinished = self.read_transactions(|all| {
            Vec::from_iter(all.unfinished().map(|(id, it)| (id.clone(), it.clone())))
        });
        for (id, transaction) in unfinished.into_iter().flatten() {
            if !self.can_resume(&transaction)
                && let Err(error) = block_on(self.abort_or_finish(&id, transaction.key()))
            {
                self.monitor().failed_once(Activity::Commit, &error);
            }
        }
        local.clone().run();
        self.fill_reserve();
    }

    /// Whether a client may go on with a transaction that it has opened in the last process.
    fn can_resume(&self, transaction: &TransactionState) -> bool {
        // Such a partition may have forgotten that this transaction has lost records.
        let is_cut = |partition| {
            let log = self.partition_if_exists(partition).ok().flatten();
            log.is_some_and(|log| log.has_cut_transaction())
        };
        transaction.status == Status::Open
            && transaction.origin != Origin::Broker
            && !transaction.partitions.iter().any(is_cut)
    }

    /// Lets the timers check each partition that is opened with open transactions. The coordinator
    /// must know by now whether there is a log of transactions to read.
    pub(super) fn watch_for_hanging(&self) {
        let shared = &self.inner.shared;
        let (local, upkeep) = (
            Arc::downgrade(&self.inner.transactions),
            self.upkeep().clone(),
        );
        let check = move || upkeep.add(Duration::ZERO, local.clone());
        let check = shared.on_open_transactions.get_or_init(|| Box::new(check));
        if !shared.logs_with_open_transactions().is_empty() {
            check();
        }
    }

    fn fill_reserve(&self) {
        // Transactions work without the reserve, and report a full disk themselves.
        let _ = self
            .files()
            .and_then(|files| self.inner.transactions.reserve.fill(&**files));
    }

    /// Reads the stored transactions, if there are any and that was not done.
    pub(super) fn load_transactions(&self) -> Result<()> {
        self.check()?;
        let local = &self.inner.transactions;
        if local.is_unread.load(Ordering::Acquire) {
            self.open_transaction_log()?;
        }
        Ok(())
    }

    /// Opens the log unless that was done, and creates it if there is none.
    fn open_transaction_log(&self) -> Result<()> {
        let local = &self.inner.transactions;
        if local.log.lock().is_some() {
            return Ok(());
        }
        // Without the lock, because this sends events.
        let topic = self.ensure_internal(TRANSACTIONS_TOPIC, TransactionLog::topic_options())?;
        let mut log = local.log.lock();
        if log.is_none() {
            let open = |log| TransactionLog::open(log, &self.inner.groups, self.monitor());
            let opened = topic.open_partition(0).and_then(open);
            *log = Some(opened.map_err(|error| with_repair_advice(TRANSACTIONS_TOPIC, error))?);
            local.is_unread.store(false, Ordering::Release);
        }
        Ok(())
    }

    /// As [`TransactionLog::store`]. In a cluster, all that the coordinator has is durable.
    pub(super) fn store_transactions(&self, id: &str) -> Result<Option<Receipt>> {
        match &mut *self.inner.transactions.log.lock() {
            Some(log) => log.store(&self.inner.groups, id),
            None => Ok(None),
        }
    }

    fn watch_transaction(&self, id: &Arc<str>) {
        let (local, now) = (&self.inner.transactions, self.clock().now());
        let mut timers = local.timers.lock();
        self.inner.groups.read_transactions(|all| {
            if let Some(transaction) = all.get(id) {
                timers.deadlines.watch(id, transaction, now);
            }
        });
        if let Some(next) = timers.deadlines.next_deadline() {
            timers.alarm.set(self.upkeep(), next, local);
        }
    }

    /// Lets the coordinator apply a command of a transaction, and blocks until the offsets that it
    /// has changed are durable.
    pub(super) fn apply_to_transaction(&self, command: TransactionCommand) -> Result<()> {
        self.open_transaction_log()?;
        let TransactionCommand::Change {
            id, time, action, ..
        } = &command
        else {
            return self
                .inner
                .groups
                .execute(Command::Transaction(command))
                .wait();
        };
        let (id, time) = (id.clone(), *time);
        let mut published = None;
        match action {
            TransactionAction::AddPartitions(..) => self.fill_reserve(),
            TransactionAction::PublishOffsets(key) => published = Some(*key),
            _ => {}
        }
        let applied = self.inner.groups.execute(Command::Transaction(command));
        self.watch_transaction(&id);
        applied.wait()?;
        if let Some(key) = published {
            // `Complete` lets others change the offsets at once, but a crash can take it back.
            self.apply_to_transaction(TransactionCommand::Change {
                id: id.clone(),
                time,
                action: TransactionAction::ConfirmOffsets(key),
                seen: None,
            })?;
            self.sync_transaction(&id)?;
        }
        Ok(())
    }
}
