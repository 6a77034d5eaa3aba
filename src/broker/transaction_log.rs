//! Keeps the coordinator's transactions in a compacted topic, if the broker works alone.
//!
//! Each change of a transactional id appends its whole state. The coordinator applies a change
//! before it is stored, so whoever acts on a state first waits for [`TransactionLog::store`].

use crate::broker::group::Groups;
use crate::broker::partition::{Change, Form, Partition, StateLog};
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
    log: StateLog,
    /// The ids whose state the log does not have, because an append has failed.
    unstored: BTreeSet<Arc<str>>,
    /// The last record of each id, as long as it may not be durable.
    unsynced: BTreeMap<Arc<str>, Appended>,
}

impl TransactionLog {
    pub(super) fn topic_options() -> TopicOptions {
        TopicOptions::new()
            .segment_bytes_max(1 << 20)
            .compaction(Compaction::ByKey(Duration::from_secs(86_400)))
    }

    /// Opens the log, and gives the coordinator what it has.
    pub(super) fn open(partition: Partition, groups: &Groups, monitor: &Monitor) -> Result<Self> {
        let mut log = StateLog::open(partition, Form::Checksummed)?;
        let (mut transactions, is_damaged) = replay(&mut log)?;
        transactions.retire_own_producers();
        if is_damaged {
            let state = transactions.iter().map(|(id, it)| change(id, Some(it)));
            if let Err(error) = log.rewrite(&Vec::from_iter(state)) {
                monitor.failed_once(Activity::Deletion, &error);
            }
        }
        groups.replace_transactions(transactions);
        Ok(Self {
            log,
            unstored: BTreeSet::new(),
            unsynced: BTreeMap::new(),
        })
    }

    /// Appends all changes. The receipt is done when those of `id` are durable. Without one, they
    /// are durable already.
    pub(super) fn store(&mut self, groups: &Groups, id: &str) -> Result<Option<Receipt>> {
        let Self {
            log,
            unstored,
            unsynced,
        } = self;
        unstored.extend(groups.take_changed_transactions());
        log.write(|log, _| {
            // Read first, because a lost record does not become durable when another one takes its
            // offset.
            let durable = log.partition().durable_offset();
            let lost = unsynced
                .iter()
                .filter(|(_, it)| log.partition().has_lost(it));
            unstored.extend(lost.map(|(id, _)| id.clone()));
            unsynced.retain(|_, record| record.next_offset > durable);
            while let Some(id) = unstored.first().cloned() {
                let change = groups.read_transactions(|all| change(&id, all.get(&id)));
                let appended = log.append(&[change])?;
                unstored.remove(&id);
                unsynced.insert(id, appended);
            }
            Ok(())
        })?;
        let last = unsynced.get(id);
        Ok(last.map(|record| log.partition().receipt(Durability::Durable, *record)))
    }
}

/// Syncs the log unless another process writes it, and reads the last state of each id.
pub(crate) fn read_transactions(partition: &Partition) -> Result<Transactions> {
    let mut log = StateLog::open(partition.clone(), Form::Checksummed)?;
    replay(&mut log).map(|(transactions, _)| transactions)
}

/// Like [`read_transactions`], and returns whether there is damage that later records have replaced.
fn replay(log: &mut StateLog) -> Result<(Transactions, bool)> {
    let mut transactions = Transactions::default();
    let is_damaged = log.replay(&mut |record| {
        let (id, transaction) = decode_transaction(record)?;
        transactions.restore(id, transaction);
        Ok(())
    })?;
    if !log.partition().is_read_only() {
        // A process that was killed may have left a decision that a power cut could take back.
        log.sync()?;
    }
    Ok((transactions, is_damaged))
}

fn change(id: &str, transaction: Option<&TransactionState>) -> Change {
    let encode = |transaction| {
        let mut value = vec![VERSION];
        ciborium::into_writer(transaction, &mut value).expect("a vector takes all bytes");
        value
    };
    Change {
        key: id.into(),
        value: transaction.map(encode),
    }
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
