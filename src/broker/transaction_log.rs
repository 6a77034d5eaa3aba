//! Keeps the coordinator's transactions in a compacted topic, if the broker works alone.
//!
//! Each change of a transactional id appends its whole state. The coordinator applies a change
//! before it is stored, so whoever acts on a state first waits for [`TransactionLog::store`].

use crate::broker::group::Groups;
use crate::broker::partition::{KeyedChecksum, Partition};
use crate::coordinator::{TransactionState, Transactions};
use crate::record::RecordRef;
use crate::storage::settings::{Compaction, TopicOptions};
use crate::sys::health::{Activity, Monitor};
use crate::sys::receipt::{Appended, Durability, Receipt};
use crate::{Error, ErrorKind, Result};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The topic has one partition, and is created for the first transactional producer.
pub(crate) const TRANSACTIONS_TOPIC: &str = "__annals.transactions";
/// The first byte of each value.
const VERSION: u8 = 1;

pub(super) struct TransactionLog {
    partition: Partition,
    /// The end after the last append. If the log was reopened since, it may have lost records.
    end: Appended,
    /// The ids whose state the log does not have, because an append has failed.
    unstored: BTreeSet<Arc<str>>,
    /// The last record of each id, as long as it may not be durable.
    unsynced: BTreeMap<Arc<str>, Appended>,
    checksum: KeyedChecksum,
}

impl TransactionLog {
    pub(super) fn topic_options() -> TopicOptions {
        TopicOptions::new()
            .segment_bytes_max(1 << 20)
            .compaction(Compaction::ByKey(Duration::from_secs(86_400)))
    }

    /// Opens the log, and gives the coordinator what it has.
    pub(super) fn open(partition: Partition, groups: &Groups, monitor: &Monitor) -> Result<Self> {
        partition.reopen_if_failed()?;
        let end = partition.all_appended();
        let mut checksum = KeyedChecksum::default();
        let (mut transactions, is_damaged) = read(&partition, &mut checksum)?;
        transactions.retire_own_producers();
        groups.replace_transactions(transactions);
        let mut log = Self {
            partition,
            end,
            unstored: BTreeSet::new(),
            unsynced: BTreeMap::new(),
            checksum,
        };
        if is_damaged && let Err(error) = log.rewrite(groups) {
            monitor.failed_once(Activity::Deletion, &error);
        }
        Ok(log)
    }

    /// Appends all states again, and deletes the earlier records. Otherwise damage among those
    /// would stop the compaction and the backups.
    fn rewrite(&mut self, groups: &Groups) -> Result<()> {
        let start = self.end.next_offset;
        self.partition.roll_segment()?;
        self.unstored = groups.read_transactions(|all| all.iter().map(|it| it.0.clone()).collect());
        self.store(groups, "")?;
        self.partition.wait_durable(&self.end, None)?;
        self.partition.delete_here(start).map(drop)
    }

    /// Appends all changes. The receipt is done when those of `id` are durable. Without one, they
    /// are durable already.
    pub(super) fn store(&mut self, groups: &Groups, id: &str) -> Result<Option<Receipt>> {
        let partition = &self.partition;
        self.unstored.extend(groups.take_changed_transactions());
        partition.reopen_if_failed()?;
        // Read first, so that the next call notices a loss that comes from now on.
        let now_appended = partition.all_appended();
        if partition.has_lost(&self.end) {
            self.unstored
                .extend(std::mem::take(&mut self.unsynced).into_keys());
        }
        self.end = now_appended;
        let durable = partition.durable_offset();
        // A lost record does not become durable when another one takes its offset.
        self.unsynced
            .retain(|_, record| record.next_offset > durable || partition.has_lost(record));

        while let Some(changed) = self.unstored.first().cloned() {
            let value = groups.read_transactions(|all| all.get(&changed).map(encode));
            let (key, value) = (changed.as_bytes(), value.as_deref());
            let appended = partition.store(&mut self.checksum.batch(key, value), None)?;
            self.checksum.note(key, value);
            self.end.next_offset = appended.next_offset;
            self.unstored.remove(&changed);
            self.unsynced.insert(changed, appended);
        }
        let last = self.unsynced.get(id);
        Ok(last.map(|record| partition.receipt(Durability::Durable, *record)))
    }
}

/// Syncs the log unless another process writes it, and reads the last state of each id.
pub(crate) fn read_transactions(partition: &Partition) -> Result<Transactions> {
    read(partition, &mut KeyedChecksum::default()).map(|(transactions, _)| transactions)
}

/// Like [`read_transactions`], and returns whether there is damage that later records have replaced.
fn read(partition: &Partition, checksum: &mut KeyedChecksum) -> Result<(Transactions, bool)> {
    if !partition.is_read_only() {
        // A process that was killed may have left a decision that a power cut could take back.
        partition.wait_durable(&partition.all_appended(), None)?;
    }
    let mut transactions = Transactions::default();
    let is_damaged = checksum.read(partition, partition.log_start_offset(), |record| {
        let (id, transaction) = decode_transaction(record)?;
        transactions.restore(id, transaction);
        Ok(())
    })?;
    Ok((transactions, is_damaged))
}

fn encode(transaction: &TransactionState) -> Vec<u8> {
    let mut value = vec![VERSION];
    ciborium::into_writer(transaction, &mut value).expect("a vector takes all bytes");
    value
}

/// Decodes a record of the log into an id and its state. A tombstone has no state.
///
/// # Errors
/// `Unsupported` for a later version, and `Corrupt` if the record has another form.
pub(crate) fn decode_transaction(
    record: &RecordRef<'_>,
) -> Result<(Arc<str>, Option<TransactionState>)> {
    let refuse = |kind, problem: &str| {
        let offset = record.offset();
        Error::new(
            kind,
            format!("{TRANSACTIONS_TOPIC}, offset {offset}: {problem}"),
        )
    };
    let damaged = || {
        refuse(
            ErrorKind::Corrupt,
            "the record is no state of a transaction",
        )
    };
    let id = record.key().and_then(|key| std::str::from_utf8(key).ok());
    let id = id.ok_or_else(damaged)?.into();
    if record.is_tombstone() {
        return Ok((id, None));
    }
    match record.value() {
        [VERSION, state @ ..] => {
            let state = ciborium::from_reader(state).map_err(|_| damaged())?;
            Ok((id, Some(state)))
        }
        [] => Err(damaged()),
        _ => Err(refuse(
            ErrorKind::Unsupported,
            "a later version of annals has written this record",
        )),
    }
}
