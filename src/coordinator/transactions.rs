//! The rules of transactions: which producer holds a transactional id, and what it has open.
//!
//! ```text
//!     Init -> Empty -- Add --> Open -- End, Abort --> Ending -- Complete --> Ended
//!                               ^                                              |
//!                               +--------------------- Add --------------------+
//! ```
//!
//! `Ending` is the decision. `broker::transactions` then writes the markers, and submits the last
//! commands. Those name their transaction by a [`TransactionKey`], so they do nothing when they are
//! late or repeated.

use super::{
    Commit, Committed, Coordinator, Event, FactsOf, GROUP_NAME_LEN_MAX, Millis, ensure_group_name,
};
use crate::error::Reason;
use crate::record::{Marker, Outcome, TopicPartition};
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The longest timeout of a transaction. It is the default of Flink, and four times Kafka's limit.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);
/// If a transaction is still `Ending` after this time, the timers take over from its producer.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The most transactional ids. Below this limit, no id is forgotten: only its state tells an idle
/// producer from a fenced one.
pub(super) const IDS_MAX: usize = 100_000;

/// This many are forgotten at once at the limit, because finding the oldest visits all of them.
const EVICTED_COUNT: usize = IDS_MAX / 10;
/// Limits the partitions and offsets of one transaction, as [`TransactionState::len`] counts them.
const TRANSACTION_LEN_MAX: usize = 4 << 20;
/// The same limit for all unfinished transactions together.
pub(super) const UNFINISHED_LEN_MAX: usize = 64 << 20;
/// A marker has 31 bits for the number of its transaction.
const NUMBER_MAX: u32 = i32::MAX as u32;

/// A producer id, and the epoch by which a newer instance fences the older ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerEpoch {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
}

/// Names one transaction for all time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransactionKey {
    producer_id: i64,
    number: u32,
}

/// Where a transactional producer runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Origin {
    /// In the process of a broker. Its open transaction cannot be committed after a restart.
    Broker,
    /// It is a Kafka client, which may commit after a restart of the broker.
    Client,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Status {
    /// The producer has had no transaction in this epoch.
    Empty,
    Open,
    /// The outcome is decided, but some partitions or groups may not have it yet.
    Ending(Outcome),
    Ended(Outcome),
}

/// The rules by which commands are applied. A cluster keeps the earlier ones until all its brokers
/// know the present ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum TransactionRules {
    /// Any producer can take an id that was forgotten, and topics are known only by their names.
    #[cfg(feature = "cluster")]
    Earlier,
    #[default]
    Present,
}

/// A change of the transactions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransactionCommand {
    /// Changes one transactional id. `time` is the sender's time of day.
    Change {
        id: Arc<str>,
        time: Millis,
        action: TransactionAction,
        /// If this is set, the change is refused unless that is still the id's latest transaction.
        #[serde(default)]
        seen: Option<TransactionKey>,
    },
    /// Forgets the ids that have nothing unfinished, and were last changed before this time of day.
    /// Only earlier versions of annals send this.
    Expire { before: Millis },
    /// Forgets those of these ids that have nothing unfinished.
    Forget(Vec<Arc<str>>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum TransactionAction {
    /// Gives the id a new epoch. This fails while a transaction is unfinished.
    Init(Init),
    /// Opens a transaction unless one is open, and adds partitions to it.
    AddPartitions(ProducerEpoch, Vec<TopicPartition>),
    /// Adds offsets of a group to the open transaction.
    AddOffsets(ProducerEpoch, Commit),
    /// The producer decides the outcome of its open transaction.
    End(ProducerEpoch, Outcome),
    /// Aborts a transaction if it is still open, and fences its producer.
    Abort(TransactionKey),
    /// Gives the groups the offsets of a transaction that is being committed.
    PublishOffsets(TransactionKey),
    /// The published offsets are durable, so they must not be published again. Only a broker that
    /// works alone needs this, because it keeps offsets and transactions in different logs.
    ConfirmOffsets(TransactionKey),
    /// All partitions have their markers, and all groups their offsets.
    Complete(TransactionKey),
}

/// What a producer says when it starts, or when it has lost track of its sequences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Init {
    /// A random number that identifies this command. It becomes the producer id if one is needed.
    pub(crate) token: i64,
    pub(crate) timeout: Duration,
    pub(crate) origin: Origin,
    /// What the producer has had so far. With this, it cannot take the id back from a successor.
    pub(crate) current: Option<ProducerEpoch>,
}

/// A transactional id: its producer, and its present or last transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransactionState {
    pub(crate) producer: ProducerEpoch,
    /// What the producer had before its epoch was raised. It can still get a new epoch with this.
    previous: Option<ProducerEpoch>,
    /// That of the last [`Init`].
    pub(crate) token: i64,
    pub(crate) origin: Origin,
    pub(crate) timeout: Duration,
    pub(crate) status: Status,
    /// Counts the transactions of the producer id.
    pub(crate) number: u32,
    /// The time of day at which the transaction was opened.
    pub(crate) opened_at: Millis,
    /// As [`Transactions::changed_at`], at the last change of this id.
    changed_at: Millis,
    /// Both are empty unless the transaction is unfinished. The offsets are by group.
    pub(crate) partitions: BTreeSet<TopicPartition>,
    pub(crate) offsets: BTreeMap<Arc<str>, BTreeMap<TopicPartition, Committed>>,
    /// The id that each topic of `partitions` had when it was added.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    topic_ids: BTreeMap<Arc<str>, u128>,
    /// Set from [`TransactionAction::ConfirmOffsets`] until the transaction is complete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    are_offsets_confirmed: bool,
    /// See [`Transactions::retire_own_producers`].
    #[serde(skip)]
    is_retired: bool,
}

/// All transactional ids.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Transactions {
    by_id: BTreeMap<Arc<str>, TransactionState>,
    /// The ids whose transactions are open or ending.
    unfinished: BTreeSet<Arc<str>>,
    /// The time of day of the last change. It grows with each change even if the clock is set back,
    /// because it decides which ids are forgotten first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    changed_at: Option<Millis>,
    /// A cache for [`Transactions::unfinished_len`], which `set` keeps up to date.
    #[serde(skip)]
    unfinished_len: OnceLock<usize>,
}

impl TransactionState {
    fn new(init: &Init) -> Self {
        Self {
            producer: ProducerEpoch {
                id: init.token,
                epoch: 0,
            },
            previous: init.current,
            token: init.token,
            origin: init.origin,
            timeout: init.timeout,
            status: Status::Empty,
            number: 0,
            opened_at: -1,
            changed_at: 0,
            partitions: BTreeSet::new(),
            offsets: BTreeMap::new(),
            topic_ids: BTreeMap::new(),
            are_offsets_confirmed: false,
            is_retired: false,
        }
    }

    pub(crate) fn key(&self) -> TransactionKey {
        TransactionKey {
            producer_id: self.producer.id,
            number: self.number,
        }
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        matches!(self.status, Status::Open | Status::Ending(_))
    }

    /// Whether the transaction is committed, and has offsets that its groups may still lack.
    pub(crate) fn must_publish_offsets(&self) -> bool {
        self.is_committing() && !self.offsets.is_empty() && !self.are_offsets_confirmed
    }

    fn is_committing(&self) -> bool {
        self.status == Status::Ending(Outcome::Committed)
    }

    /// Whether an [`Init`] with this `current` may take the id.
    pub(crate) fn yields_to(&self, current: Option<ProducerEpoch>) -> bool {
        current.is_none_or(|it| it == self.producer || Some(it) == self.previous)
    }

    /// Whether the next [`Init`] changes the producer id: it is retired, or epochs or numbers run
    /// out.
    pub(crate) fn needs_new_producer_id(&self) -> bool {
        // An abort needs one more epoch.
        self.is_retired || self.producer.epoch >= i16::MAX - 1 || self.number > NUMBER_MAX / 2
    }

    /// The marker that the partitions need, while the transaction is ending.
    pub(crate) fn marker(&self) -> Option<Marker> {
        let Status::Ending(outcome) = self.status else {
            return None;
        };
        Some(Marker {
            producer_id: self.producer.id,
            producer_epoch: self.producer.epoch,
            transaction: self.number,
            outcome,
        })
    }

    /// At least the bytes that the partitions and offsets take in the stored form.
    pub(super) fn len(&self) -> usize {
        let mut len = self.partitions.iter().map(|it| it.topic.len() + 32).sum();
        len += (self.topic_ids.keys().map(|it| it.len() + 24)).sum::<usize>();
        for (group, offsets) in &self.offsets {
            len += group.len() + 16;
            for (partition, committed) in offsets {
                len += committed.stored_len(partition);
            }
        }
        len
    }

    /// Panics unless the state of an unfinished transaction may change from `old` to this one.
    /// Otherwise its partitions could get different markers, or none.
    fn assert_follows(&self, old: &Self) {
        match old.status {
            Status::Empty | Status::Ended(_) => return,
            Status::Open => assert!(self.is_unfinished(), "a decision comes before the end"),
            Status::Ending(outcome) => assert!(
                [old.status, Status::Ended(outcome)].contains(&self.status),
                "a decision is final"
            ),
        }
        assert_eq!(self.key(), old.key(), "a transaction keeps its key");
        assert!(self.producer.epoch >= old.producer.epoch);
        debug_assert!(!self.is_unfinished() || self.partitions.is_superset(&old.partitions));
    }

    fn ensure_held_by(&self, producer: ProducerEpoch) -> Result<()> {
        if producer.id != self.producer.id {
            return Err(unknown_producer(producer));
        }
        if producer == self.producer {
            return Ok(());
        }
        if self.previous == Some(producer) && self.status != Status::Empty {
            let error = error!(
                Conflict,
                "the transaction was aborted, because it was open for longer than its timeout of \
                 {:?}, because records in one of its partitions were deleted, or because another \
                 producer is starting with the same transactional id",
                self.timeout
            );
            return Err(error.because(Reason::OldProducerEpoch));
        }
        Err(replaced_producer())
    }

    fn ensure_open(&self) -> Result<()> {
        match self.status {
            Status::Open => Ok(()),
            _ => Err(wrong_state("the producer has no open transaction")),
        }
    }

    /// Fails if a topic of the transaction was deleted, even if another one has its name now.
    fn ensure_topics_exist(&self, facts_of: FactsOf<'_>) -> Result<()> {
        for (name, id) in &self.topic_ids {
            if facts_of(name).is_none_or(|topic| topic.id != *id) {
                let error = error!(
                    NotFound,
                    "the transaction cannot be committed, because its topic {name} was deleted"
                );
                return Err(error.because(Reason::UnknownTopicOrPartition));
            }
        }
        Ok(())
    }

    fn init(&mut self, init: &Init) -> Result<()> {
        if init.token == self.token {
            return Ok(());
        }
        if !self.yields_to(init.current) {
            return Err(replaced_producer());
        }
        if self.is_unfinished() {
            return Err(unfinished());
        }
        let mut new = Self::new(init);
        if init.current.is_some_and(|it| it != self.producer) && self.status == Status::Empty {
            // The producer has missed the response, so it gets the same epoch again.
            new.producer = self.producer;
            new.number = self.number;
        } else if !self.needs_new_producer_id() {
            new.producer = self.producer;
            new.producer.epoch += 1;
            new.number = self.number;
        }
        *self = new;
        Ok(())
    }

    fn open(&mut self, time: Millis) -> Result<()> {
        match self.status {
            Status::Open => {}
            Status::Ending(_) => return Err(unfinished()),
            // Kafka's clients then ask for a new epoch, and get a new producer id with it.
            _ if self.number == NUMBER_MAX => return Err(unknown_producer(self.producer)),
            Status::Empty | Status::Ended(_) => {
                self.status = Status::Open;
                self.number += 1;
                self.opened_at = time;
                self.previous = None;
            }
        }
        Ok(())
    }

    fn end(&mut self, outcome: Outcome) -> Result<()> {
        match self.status {
            Status::Open => self.status = Status::Ending(outcome),
            Status::Ending(decided) | Status::Ended(decided) if decided == outcome => {}
            Status::Ending(_) | Status::Ended(_) => {
                return Err(wrong_state("the transaction has ended in the other way"));
            }
            Status::Empty => return self.ensure_open(),
        }
        Ok(())
    }

    fn abort(&mut self) {
        assert_eq!(self.status, Status::Open);
        self.status = Status::Ending(Outcome::Aborted);
        self.previous = Some(self.producer);
        self.producer.epoch = self.producer.epoch.saturating_add(1);
    }
}

impl Transactions {
    pub(crate) fn get(&self, id: &str) -> Option<&TransactionState> {
        self.by_id.get(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Arc<str>, &TransactionState)> {
        self.by_id.iter()
    }

    pub(crate) fn unfinished(&self) -> impl Iterator<Item = (&Arc<str>, &TransactionState)> {
        self.unfinished.iter().map(|id| (id, &self.by_id[id]))
    }

    /// The sum of [`TransactionState::len`], which is zero for a finished transaction.
    fn unfinished_len(&self) -> usize {
        let sum = || self.unfinished().map(|(_, it)| it.len()).sum();
        *self.unfinished_len.get_or_init(sum)
    }

    /// Like [`Transactions::set`], for a state that was read from the disk.
    pub(crate) fn restore(&mut self, id: Arc<str>, transaction: Option<TransactionState>) {
        let changed_at = transaction.as_ref().map(|it| it.changed_at);
        self.changed_at = self.changed_at.max(changed_at);
        self.set(id, transaction);
    }

    /// Gives new producer ids to the successors of the producers that ran in the broker's last
    /// process. The stored states may be older than the partitions, after a restore or a repair.
    /// The partitions would then refuse the epochs and numbers that follow from these states.
    pub(crate) fn retire_own_producers(&mut self) {
        for transaction in self.by_id.values_mut() {
            transaction.is_retired = transaction.origin == Origin::Broker;
        }
    }

    /// Returns the time for a change that was sent at the time of day `time`.
    fn note_change(&mut self, time: Millis) -> Millis {
        let next = self.changed_at.map_or(time, |last| last.saturating_add(1));
        *self.changed_at.insert(next.max(time))
    }

    /// Sets the state of an id. `None` forgets the id.
    fn set(&mut self, id: Arc<str>, transaction: Option<TransactionState>) {
        if let Some(len) = self.unfinished_len.get_mut() {
            *len += transaction.as_ref().map_or(0, TransactionState::len);
            *len -= self.by_id.get(&id).map_or(0, TransactionState::len);
        }
        if transaction
            .as_ref()
            .is_some_and(TransactionState::is_unfinished)
        {
            self.unfinished.insert(id.clone());
        } else {
            self.unfinished.remove(&id);
        }
        match transaction {
            Some(transaction) => self.by_id.insert(id, transaction),
            None => self.by_id.remove(&id),
        };
    }

    /// Whether an unfinished transaction may still change this offset of a group.
    pub(crate) fn has_offset(&self, group: &str, partition: &TopicPartition) -> bool {
        let mut offsets = self.unfinished().filter_map(|it| it.1.offsets.get(group));
        offsets.any(|offsets| offsets.contains_key(partition))
    }

    /// Fails if a transaction that is being committed has an offset of `group` in a partition that
    /// `is_changed` accepts. Its offsets may be published again until it is complete, after an error
    /// or a crash, and would then replace a later change.
    pub(crate) fn ensure_settled(
        &self,
        group: &str,
        is_changed: impl Fn(&TopicPartition) -> bool,
    ) -> Result<()> {
        for (id, transaction) in self.unfinished().filter(|(_, it)| it.is_committing()) {
            let mut offsets = transaction.offsets.get(group).into_iter().flatten();
            if let Some((partition, _)) = offsets.find(|(partition, _)| is_changed(partition)) {
                bail!(
                    Unavailable,
                    "transaction {id} is committing the offset of group {group} for {partition}: \
                     try again when it has finished"
                );
            }
        }
        Ok(())
    }

    /// The number of the open transaction in which a producer may write to a partition.
    ///
    /// # Errors
    /// The id belongs to another producer, or it has no open transaction with this partition.
    pub(crate) fn number_for(
        &self,
        id: &str,
        producer: ProducerEpoch,
        partition: &TopicPartition,
    ) -> Result<u32> {
        let transaction = self.held_by(id, producer)?;
        transaction.ensure_open()?;
        if !transaction.partitions.contains(partition) {
            return Err(wrong_state("the transaction does not have this partition"));
        }
        Ok(transaction.number)
    }

    fn held_by(&self, id: &str, producer: ProducerEpoch) -> Result<&TransactionState> {
        let transaction = self.get(id).ok_or_else(|| unknown_producer(producer))?;
        transaction.ensure_held_by(producer).map(|()| transaction)
    }

    /// The ids that have nothing unfinished, each with the time of its last change.
    pub(super) fn idle(&self) -> impl Iterator<Item = (Millis, &Arc<str>)> {
        let idle = self.iter().filter(|(_, it)| !it.is_unfinished());
        idle.map(|(id, it)| (it.changed_at, id))
    }
}

impl Coordinator {
    pub(crate) fn transactions(&self) -> &Transactions {
        &self.transactions
    }

    /// Replaces all transactions by those that were read from the disk.
    pub(crate) fn replace_transactions(&mut self, transactions: Transactions) {
        self.transactions = transactions;
    }

    pub(super) fn apply_to_transactions(
        &mut self,
        command: &TransactionCommand,
        facts_of: FactsOf<'_>,
        now: Millis,
    ) -> Result<()> {
        match command {
            TransactionCommand::Change {
                id,
                time,
                action,
                seen,
            } => {
                if seen.is_some() && *seen != self.transactions.get(id).map(TransactionState::key) {
                    // The sender was behind, or its command is late. A client that still waits retries.
                    return Err(unfinished());
                }
                let changed = self.changed_transaction(id, action, *time, facts_of, now)?;
                let old = self.transactions.get(id);
                let Some(mut changed) = changed.filter(|it| Some(it) != old) else {
                    return Ok(());
                };
                if let Some(old) = old {
                    changed.assert_follows(old);
                }
                if changed.len() > TRANSACTION_LEN_MAX {
                    bail!(
                        TooLarge,
                        "the transaction has too many partitions and offsets: their names and \
                         texts may take {TRANSACTION_LEN_MAX} bytes"
                    );
                }
                let added = changed
                    .len()
                    .saturating_sub(old.map_or(0, TransactionState::len));
                if added > 0 && self.transactions.unfinished_len() + added > UNFINISHED_LEN_MAX {
                    bail!(
                        TooLarge,
                        "the partitions and offsets of all open transactions would take more \
                         than {UNFINISHED_LEN_MAX} bytes"
                    );
                }
                changed.changed_at = *time;
                if self.transaction_rules == TransactionRules::Present {
                    changed.changed_at = self.transactions.note_change(*time);
                }
                self.set_transaction(id.clone(), Some(changed));
            }
            TransactionCommand::Forget(ids) => {
                for id in ids {
                    let known = self.transactions.get(id);
                    if known.is_some_and(|it| !it.is_unfinished()) {
                        self.set_transaction(id.clone(), None);
                    }
                }
            }
            TransactionCommand::Expire { before } => {
                let expired = self.transactions.idle().filter(|(time, _)| time < before);
                for id in Vec::from_iter(expired.map(|(_, id)| id.clone())) {
                    self.set_transaction(id, None);
                }
            }
        }
        Ok(())
    }

    /// The state of an id after an action. `None`: it stays as it is.
    fn changed_transaction(
        &mut self,
        id: &str,
        action: &TransactionAction,
        time: Millis,
        facts_of: FactsOf<'_>,
        now: Millis,
    ) -> Result<Option<TransactionState>> {
        let old = self.transactions.get(id);
        let named = |key: &TransactionKey| old.filter(|it| it.key() == *key).cloned();
        let mut new;
        match action {
            TransactionAction::Init(init) => {
                ensure_valid(id, init)?;
                let Some(old) = old else {
                    if init.current.is_some() && self.transaction_rules == TransactionRules::Present
                    {
                        return Err(forgotten_producer());
                    }
                    self.make_room_for_id()?;
                    return Ok(Some(TransactionState::new(init)));
                };
                new = old.clone();
                new.init(init)?;
            }
            TransactionAction::AddPartitions(producer, partitions) => {
                new = self.transactions.held_by(id, *producer)?.clone();
                new.open(time)?;
                new.partitions.extend(partitions.iter().cloned());
                if self.transaction_rules == TransactionRules::Present {
                    for TopicPartition { topic, .. } in partitions {
                        // No topic has the id 0, so a topic that is gone already fails the commit.
                        let find_id = || facts_of(topic).map_or(0, |it| it.id);
                        new.topic_ids.entry(topic.clone()).or_insert_with(find_id);
                    }
                }
            }
            TransactionAction::AddOffsets(producer, commit) => {
                new = self.transactions.held_by(id, *producer)?.clone();
                new.ensure_open()?;
                // Kafka's clients could not always name their member here, and still need not.
                if commit.member.is_none() && new.origin == Origin::Broker {
                    self.ensure_no_members(&commit.group)?;
                }
                for (partition, committed) in self.accepted_entries(commit, facts_of)? {
                    let offsets = new.offsets.entry(commit.group.clone()).or_default();
                    offsets.insert(partition, committed);
                }
            }
            TransactionAction::End(producer, outcome) => {
                new = self.transactions.held_by(id, *producer)?.clone();
                if new.status == Status::Open && *outcome == Outcome::Committed {
                    new.ensure_topics_exist(facts_of)?;
                }
                new.end(*outcome)?;
            }
            TransactionAction::Abort(key) => {
                let Some(open) = named(key).filter(|it| it.status == Status::Open) else {
                    return Ok(None);
                };
                new = open;
                new.abort();
            }
            TransactionAction::PublishOffsets(key) => {
                if let Some(ending) = named(key).filter(TransactionState::must_publish_offsets) {
                    self.publish_offsets(ending, facts_of, now);
                }
                return Ok(None);
            }
            TransactionAction::ConfirmOffsets(key) => {
                let Some(ending) = named(key).filter(TransactionState::must_publish_offsets) else {
                    return Ok(None);
                };
                new = ending;
                new.are_offsets_confirmed = true;
            }
            TransactionAction::Complete(key) => {
                let Some((marker, ending)) = named(key).and_then(|it| Some((it.marker()?, it)))
                else {
                    return Ok(None);
                };
                new = ending;
                new.status = Status::Ended(marker.outcome);
                new.partitions.clear();
                new.topic_ids.clear();
                new.offsets.clear();
                new.are_offsets_confirmed = false;
            }
        }
        Ok(Some(new))
    }

    fn publish_offsets(
        &mut self,
        transaction: TransactionState,
        facts_of: FactsOf<'_>,
        now: Millis,
    ) {
        assert!(transaction.is_committing(), "only a commit moves offsets");
        for (group, offsets) in transaction.offsets {
            for (partition, committed) in offsets {
                // A new topic of the same name has offsets of its own. If there are no facts, the
                // topic may only be unreadable for now.
                if facts_of(&partition.topic).is_none_or(|it| it.id == committed.topic_id) {
                    self.offsets
                        .insert(&group, partition, committed, &mut self.events);
                }
            }
            self.renew(&group, now);
        }
    }

    /// At the limit, forgets the ids that have been idle for the longest time.
    fn make_room_for_id(&mut self) -> Result<()> {
        if self.transactions.by_id.len() < IDS_MAX {
            return Ok(());
        }
        let idle = self.transactions.idle();
        let mut idle = Vec::from_iter(idle.map(|(time, id)| (time, id.clone())));
        if idle.is_empty() {
            bail!(
                TooLarge,
                "{IDS_MAX} transactions are open, which is the limit"
            );
        }
        idle.sort_unstable();
        for (_, id) in idle.into_iter().take(EVICTED_COUNT) {
            self.set_transaction(id, None);
        }
        Ok(())
    }

    fn set_transaction(&mut self, id: Arc<str>, transaction: Option<TransactionState>) {
        assert!(
            transaction.is_some()
                || !self
                    .transactions
                    .get(&id)
                    .is_some_and(TransactionState::is_unfinished),
            "an unfinished transaction is never forgotten"
        );
        self.transactions.set(id.clone(), transaction);
        self.events.push((id, Event::Transaction));
    }
}

fn ensure_valid(id: &str, init: &Init) -> Result<()> {
    if ensure_group_name(id).is_err() {
        bail!(
            InvalidInput,
            "{id:?} is no transactional id: it needs 1 to {GROUP_NAME_LEN_MAX} bytes, and no \
             control characters"
        );
    }
    if init.timeout.is_zero() || init.timeout > TIMEOUT_MAX {
        let error = error!(
            InvalidInput,
            "the timeout of a transaction is {:?}: expected more than zero, and at most \
             {TIMEOUT_MAX:?}",
            init.timeout
        );
        return Err(error.because(Reason::InvalidTransactionTimeout));
    }
    Ok(())
}

/// The error of a transactional producer that has a successor.
pub(crate) fn replaced_producer() -> Error {
    error!(
        Fenced,
        "another producer has started with the same transactional id, and has replaced this one"
    )
    .because(Reason::OldProducerEpoch)
}

/// The error of a producer that asks for a new epoch, after its transactional id was forgotten.
pub(crate) fn forgotten_producer() -> Error {
    error!(
        Fenced,
        "the broker has forgotten which producer holds the transactional id, so another one may \
         have replaced this one: build a new producer"
    )
    .because(Reason::OldProducerEpoch)
}

fn unknown_producer(producer: ProducerEpoch) -> Error {
    error!(
        Conflict,
        "the transactional id was forgotten, or no longer belongs to producer {}", producer.id
    )
    .because(Reason::UnknownTransactionalProducer)
}

fn unfinished() -> Error {
    error!(
        Unavailable,
        "the last transaction with this id is not finished yet"
    )
    .because(Reason::ConcurrentTransaction)
}

fn wrong_state(problem: &str) -> Error {
    error!(Conflict, "{problem}").because(Reason::InvalidTransactionState)
}

/// Times the unfinished transactions. In a cluster only the leader of the catalog does this. A new
/// leader or a new process starts all timers anew.
#[derive(Default)]
pub(crate) struct TransactionTimers {
    deadlines: BTreeMap<Arc<str>, (TransactionKey, Status, Duration)>,
}

impl TransactionTimers {
    /// Starts the timer of a transaction that is in a new status.
    pub(crate) fn watch(&mut self, id: &Arc<str>, transaction: &TransactionState, now: Duration) {
        let (key, status) = (transaction.key(), transaction.status);
        let running = self.deadlines.get(id);
        if running.is_some_and(|it| (it.0, it.1) == (key, status)) {
            return;
        }
        let delay = match status {
            Status::Open => transaction.timeout,
            Status::Ending(_) => RETRY_DELAY,
            Status::Empty | Status::Ended(_) => {
                self.deadlines.remove(id);
                return;
            }
        };
        let deadline = now.saturating_add(delay);
        self.deadlines.insert(id.clone(), (key, status, deadline));
    }

    /// Returns the transactions that the caller has to end. Those that it fails to end come again.
    pub(crate) fn take_overdue(
        &mut self,
        transactions: &Transactions,
        now: Duration,
    ) -> Vec<(Arc<str>, TransactionKey)> {
        self.deadlines
            .retain(|id, _| transactions.unfinished.contains(id));
        for (id, transaction) in transactions.unfinished() {
            self.watch(id, transaction, now);
        }
        let mut overdue = Vec::new();
        for (id, (key, _, deadline)) in &mut self.deadlines {
            if *deadline <= now {
                *deadline = now + RETRY_DELAY;
                overdue.push((id.clone(), *key));
            }
        }
        overdue
    }

    /// When [`TransactionTimers::take_overdue`] may have a result.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.deadlines.values().map(|(.., at)| *at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(
        coordinator: &mut Coordinator,
        action: TransactionAction,
        seen: Option<TransactionKey>,
    ) -> Result<()> {
        let command = TransactionCommand::Change {
            id: "copier".into(),
            time: 0,
            action,
            seen,
        };
        coordinator.apply_to_transactions(&command, &|_| None, 0)
    }

    #[test]
    fn open_transactions_have_a_common_limit() -> Result<()> {
        let mut coordinator = Coordinator::default();
        let mut apply = |id: i64, action| {
            let command = TransactionCommand::Change {
                id: id.to_string().into(),
                time: 0,
                action,
                seen: None,
            };
            coordinator.apply_to_transactions(&command, &|_| None, 0)
        };
        let producer = |id| ProducerEpoch { id, epoch: 0 };
        // The name counts twice: for the partition, and for the id of the topic.
        let large = TopicPartition::from((&*"x".repeat(TRANSACTION_LEN_MAX / 2 - 28), 0));
        let add = |id| TransactionAction::AddPartitions(producer(id), vec![large.clone()]);
        for token in 0..=16 {
            let init = Init {
                token,
                timeout: TIMEOUT_MAX,
                origin: Origin::Client,
                current: None,
            };
            apply(token, TransactionAction::Init(init))?;
            assert_eq!(apply(token, add(token)).is_ok(), token < 16);
        }
        let key = TransactionKey {
            producer_id: 0,
            number: 1,
        };
        apply(0, TransactionAction::Abort(key))?;
        apply(0, TransactionAction::Complete(key))?;
        apply(16, add(16))
    }

    #[test]
    fn the_limit_of_ids_fences_the_producers_that_were_idle_longest() -> Result<()> {
        let mut coordinator = Coordinator::default();
        let mut init = |id: usize, token: usize, current| {
            let command = TransactionCommand::Change {
                id: id.to_string().into(),
                // The clock is set back all the time.
                time: -(token as Millis),
                action: TransactionAction::Init(Init {
                    token: token as i64,
                    timeout: TIMEOUT_MAX,
                    origin: Origin::Client,
                    current,
                }),
                seen: None,
            };
            coordinator.apply_to_transactions(&command, &|_| None, 0)
        };
        (0..=IDS_MAX).try_for_each(|id| init(id, id, None))?;
        let mut renew = |id: usize| {
            let current = ProducerEpoch {
                id: id as i64,
                epoch: 0,
            };
            init(id, IDS_MAX + 1 + id, Some(current))
        };
        assert_eq!(renew(0).unwrap_err().kind(), crate::ErrorKind::Fenced);
        renew(IDS_MAX - 1)
    }

    #[test]
    fn a_late_commit_does_not_end_the_next_transaction() -> Result<()> {
        let coordinator = &mut Coordinator::default();
        let state = |it: &Coordinator| it.transactions.get("copier").unwrap().clone();
        let init = Init {
            token: 7,
            timeout: TIMEOUT_MAX,
            origin: Origin::Client,
            current: None,
        };
        change(coordinator, TransactionAction::Init(init), None)?;
        let producer = state(coordinator).producer;
        let open = TransactionAction::AddPartitions(producer, Vec::new());
        let commit = TransactionAction::End(producer, Outcome::Committed);

        change(coordinator, open.clone(), None)?;
        let first = state(coordinator).key();
        change(coordinator, commit.clone(), Some(first))?;
        change(coordinator, TransactionAction::Complete(first), None)?;
        change(coordinator, open, None)?;
        assert!(change(coordinator, commit, Some(first)).is_err());
        assert_eq!(state(coordinator).status, Status::Open);
        Ok(())
    }
}
