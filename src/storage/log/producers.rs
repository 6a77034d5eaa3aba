//! What a partition remembers of idempotent and transactional producers, and the rules by which it
//! accepts their batches.
//!
//! A producer numbers its records in each partition, and sends a batch again if it gets no answer.
//! The partition stores each batch once, and in the order of the numbers.
//!
//! [`Producers`] is plain data. The party that gives out the offsets checks batches against it.
//! That is the log, unless its batches arrive with their offsets.

use crate::error::Reason;
use crate::record::{BatchProducer, BatchRef, Marker, Outcome};
use crate::{Error, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// Kafka's clients have at most this many batches in flight, so only those can be sent again.
const BATCHES_MAX: usize = 5;
/// The most producers that a partition remembers. Each takes about 200 bytes.
const PRODUCERS_MAX: usize = 10_000;
/// This many are forgotten at once at the limit, because finding the oldest visits all of them.
const EVICTED_COUNT: usize = PRODUCERS_MAX / 10;
/// The most batches of forgotten producers that a log still recognizes. Each takes 32 bytes.
const FORGOTTEN_BATCHES_MAX: usize = 32_768;

/// What has to happen to a batch that is not refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Admission {
    Append,
    /// The partition has the batch already, at these offsets. The producer must not be told so
    /// before they are durable.
    Duplicate(Range<u64>),
}

/// The producers of one partition, by their ids.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Producers(BTreeMap<i64, Producer>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Producer {
    epoch: i16,
    /// `None`: only markers of the producer are known, so any sequence can be the next one.
    next_sequence: Option<i32>,
    /// The base sequence, the base offset and the count of offsets of the last batches of this
    /// epoch, the oldest first.
    batches: VecDeque<(i32, u64, u32)>,
    /// The base offset and the largest timestamp of the last batch or marker.
    last_offset: u64,
    last_timestamp: i64,
    /// The first offset of the open transaction.
    transaction_start: Option<u64>,
    /// The number of the last transaction that has ended here, and the offset of its marker.
    ended: Option<(u32, u64)>,
}

/// A producer as Kafka's DescribeProducers shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProducerDescription {
    pub(crate) id: i64,
    pub(crate) epoch: i16,
    /// The sequence of its last record. `None`: it has none in this epoch.
    pub(crate) last_sequence: Option<i32>,
    /// The largest timestamp of its last batch or marker, in milliseconds.
    pub(crate) last_timestamp: i64,
    /// The number of its last transaction that has ended here. Kafka shows the coordinator epoch.
    pub(crate) last_transaction: Option<u32>,
    /// The first offset of its open transaction.
    pub(crate) transaction_start: Option<u64>,
}

impl Producers {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Decides about a new batch or marker. `transaction` is the number of the transaction to which
    /// the coordinator has added this partition, if the batch belongs to one.
    ///
    /// A marker whose transaction has ended here is a duplicate. Storing it again could end the
    /// next transaction too early.
    ///
    /// # Errors
    /// `Fenced` for an old epoch, `Conflict` for a wrong sequence or transaction, and `TooLarge` if
    /// no other producer can be forgotten for a new one.
    pub(crate) fn check(&self, batch: BatchRef<'_>, transaction: Option<u32>) -> Result<Admission> {
        let Some(sender) = batch.producer() else {
            return Ok(Admission::Append);
        };
        let known = self.0.get(&sender.id);
        if let Some(marker) = batch.marker() {
            let offset = known.and_then(|known| known.marker_since(marker.transaction));
            return Ok(offset.map_or(Admission::Append, |at| Admission::Duplicate(at..at + 1)));
        }
        if batch.is_transactional() != transaction.is_some() {
            let error = error!(
                Conflict,
                "the batch of producer {} belongs to no transaction that has this partition",
                sender.id
            );
            return Err(error.because(Reason::InvalidTransactionState));
        }
        match known {
            Some(known) if sender.is_task() => Ok(known.check_results(sender)),
            Some(known) => known.check(sender, offset_count(batch), transaction),
            // It may have been forgotten, so any sequence is right.
            None => self.ensure_room().map(|()| Admission::Append),
        }
    }

    /// Fails if a batch that `check` has admitted could overtake the first ones of its producer.
    ///
    /// `check` takes any sequence from a producer that it has no batch of, because the producer may
    /// have been forgotten. That is only right if the producer has no earlier batch on its way.
    pub(crate) fn ensure_continues(&self, batch: BatchRef<'_>) -> Result<()> {
        let Some(sender) = batch.producer() else {
            return Ok(());
        };
        let next_sequence = self.0.get(&sender.id).and_then(|known| known.next_sequence);
        if next_sequence.is_none() && sender.base_sequence != 0 {
            return Err(out_of_order(sender, 0));
        }
        Ok(())
    }

    fn ensure_room(&self) -> Result<()> {
        if self.0.len() >= PRODUCERS_MAX && !self.0.values().any(Producer::can_be_forgotten) {
            bail!(
                TooLarge,
                "the partition has {PRODUCERS_MAX} open transactions, which is the limit"
            );
        }
        Ok(())
    }

    /// Notes a batch or a marker that was stored at `offset`. Returns the producers that were
    /// forgotten to make room.
    pub(crate) fn note(&mut self, batch: BatchRef<'_>, offset: u64) -> Self {
        let mut evicted = Self::default();
        let Some(sender) = batch.producer() else {
            return evicted;
        };
        let marker = batch.marker();
        if batch.is_control() && marker.is_none() {
            return evicted;
        }
        if self.0.len() >= PRODUCERS_MAX && !self.0.contains_key(&sender.id) {
            evicted = self.forget_oldest();
        }
        let producer = self.0.entry(sender.id).or_insert_with(|| Producer {
            epoch: sender.epoch,
            ..Producer::default()
        });
        if sender.epoch > producer.epoch {
            producer.epoch = sender.epoch;
            producer.next_sequence = Some(0);
            producer.batches.clear();
        }
        producer.last_offset = offset;
        producer.last_timestamp = batch.max_timestamp().as_millis();
        match marker {
            Some(marker) => producer.note_marker(marker, offset),
            None => producer.note_batch(batch, sender, offset),
        }
        evicted
    }

    fn forget_oldest(&mut self) -> Self {
        let idle = self.0.values().filter(|known| known.can_be_forgotten());
        let mut offsets: Vec<_> = idle.map(|known| known.last_offset).collect();
        offsets.sort_unstable();
        self.forget_before(offsets.get(EVICTED_COUNT).copied().unwrap_or(u64::MAX))
    }

    /// Forgets the producers that have written nothing from `offset` on, except those with an open
    /// transaction. Returns those that were forgotten.
    pub(crate) fn forget_before(&mut self, offset: u64) -> Self {
        let is_kept = |known: &Producer| known.last_offset >= offset || !known.can_be_forgotten();
        let all = std::mem::take(&mut self.0).into_iter();
        let (kept, forgotten) = all.partition(|(_, known)| is_kept(known));
        self.0 = kept;
        Self(forgotten)
    }

    pub(super) fn contains(&self, producer_id: i64) -> bool {
        self.0.contains_key(&producer_id)
    }

    /// Whether a replay of the log needs the header of this stored batch to reach this state.
    pub(super) fn needs(&self, batch: BatchRef<'_>) -> bool {
        let known = batch.producer().and_then(|sender| self.0.get(&sender.id));
        known.is_some_and(|known| {
            let batches = known.batches.iter().map(|(_, offset, _)| *offset);
            let mut offsets = batches.chain(known.ended.map(|(_, offset)| offset));
            offsets.any(|offset| offset == batch.base_offset())
        })
    }

    /// The base offset of a producer's last batch or marker.
    pub(super) fn last_offset(&self, producer_id: i64) -> Option<u64> {
        Some(self.0.get(&producer_id)?.last_offset)
    }

    /// The first offset of a producer's open transaction.
    pub(crate) fn transaction_start(&self, producer_id: i64) -> Option<u64> {
        self.0.get(&producer_id)?.transaction_start
    }

    pub(crate) fn describe(&self) -> Vec<ProducerDescription> {
        let all = self.0.iter();
        all.map(|(id, known)| known.describe(*id)).collect()
    }

    /// The producers that have an open transaction.
    pub(crate) fn describe_open(&self) -> Vec<ProducerDescription> {
        let open = self.0.iter().filter(|it| it.1.transaction_start.is_some());
        open.map(|(id, known)| known.describe(*id)).collect()
    }
}

impl ProducerDescription {
    /// A marker for the producer's open transaction, whose own number no batch tells.
    ///
    /// It has the lowest number that the transaction can have. So if that transaction has ended by
    /// the time of the append, the marker is a duplicate, and does not end the next one.
    pub(crate) fn marker(&self, outcome: Outcome) -> Marker {
        Marker {
            producer_id: self.id,
            producer_epoch: self.epoch,
            transaction: self.last_transaction.map_or(0, |last| last + 1),
            outcome,
        }
    }
}

impl Producer {
    fn describe(&self, id: i64) -> ProducerDescription {
        let last_batch = self.batches.back();
        ProducerDescription {
            id,
            epoch: self.epoch,
            last_sequence: last_batch
                .map(|&(sequence, _, count)| sequence_after(sequence, count - 1)),
            last_timestamp: self.last_timestamp,
            last_transaction: self.ended.map(|(transaction, _)| transaction),
            transaction_start: self.transaction_start,
        }
    }

    fn can_be_forgotten(&self) -> bool {
        self.transaction_start.is_none()
    }

    /// The offset of the last marker, if it has ended this `transaction` or a later one.
    fn marker_since(&self, transaction: u32) -> Option<u64> {
        let (ended, offset) = self.ended?;
        (transaction <= ended).then_some(offset)
    }

    /// Decides about results of a stream process: see [`BatchProducer::of_task`]. A task sends a
    /// batch only when the one before it is stored, so any number that is not new is a duplicate.
    /// It gets the offsets of the last batch.
    fn check_results(&self, sender: BatchProducer) -> Admission {
        match self.batches.back() {
            Some(&(sequence, offset, count))
                if (sender.epoch, sender.base_sequence) <= (self.epoch, sequence) =>
            {
                Admission::Duplicate(offset..offset + u64::from(count))
            }
            _ => Admission::Append,
        }
    }

    /// Decides about a batch of `count` records. The order of the rules is Kafka's.
    fn check(
        &self,
        sender: BatchProducer,
        count: u32,
        transaction: Option<u32>,
    ) -> Result<Admission> {
        let BatchProducer {
            id,
            epoch,
            base_sequence,
        } = sender;
        if epoch < self.epoch {
            let error = error!(
                Fenced,
                "producer {id} has the epoch {epoch}, and was replaced by epoch {}", self.epoch
            );
            return Err(error.because(Reason::OldProducerEpoch));
        }
        let is_same = |batch: &&(i32, u64, u32)| (batch.0, batch.2) == (base_sequence, count);
        if epoch == self.epoch
            && let Some(&(_, offset, _)) = self.batches.iter().find(is_same)
        {
            return Ok(Admission::Duplicate(offset..offset + u64::from(count)));
        }
        let wrong_transaction = match transaction {
            // The batch was delayed. It would open a transaction that no marker ends, or become a
            // part of the next one.
            Some(number) if self.marker_since(number).is_some() => {
                Some(format!("transaction {number} of producer {id} has ended"))
            }
            None if self.transaction_start.is_some() => Some(format!(
                "producer {id} has an open transaction, and the batch does not belong to it"
            )),
            _ => None,
        };
        if let Some(problem) = wrong_transaction {
            return Err(error!(Conflict, "{problem}").because(Reason::InvalidTransactionState));
        }
        let expected = if epoch > self.epoch {
            0
        } else {
            self.next_sequence.unwrap_or(base_sequence)
        };
        if base_sequence != expected {
            return Err(out_of_order(sender, expected));
        }
        Ok(Admission::Append)
    }

    fn note_batch(&mut self, batch: BatchRef<'_>, sender: BatchProducer, offset: u64) {
        let count = offset_count(batch);
        // The epoch is lower than before if the producer was forgotten in between, and a replay
        // has brought it back.
        if sender.epoch < self.epoch {
            self.epoch = sender.epoch;
            self.batches.clear();
        }
        if self.batches.len() >= BATCHES_MAX {
            self.batches.pop_front();
        }
        self.batches
            .push_back((sender.base_sequence, offset, count));
        self.next_sequence = Some(sequence_after(sender.base_sequence, count));
        if batch.is_transactional() {
            self.transaction_start.get_or_insert(offset);
        }
    }

    fn note_marker(&mut self, marker: Marker, offset: u64) {
        self.transaction_start = None;
        self.ended = Some((marker.transaction, offset));
    }
}

/// The last batches of idempotent producers that a log has forgotten, in the order of forgetting.
///
/// A retry that comes later than its producer's expiry or eviction would be stored again. This
/// recognizes it, for a sixth of the memory of a producer. It is not a part of [`Producers`], so it
/// is only in the memory of this log, and does not keep compaction from removing batches.
#[derive(Default)]
pub(super) struct ForgottenBatches(VecDeque<(BatchProducer, Range<u64>)>);

impl ForgottenBatches {
    pub(super) fn add(&mut self, forgotten: Producers) {
        for (id, producer) in forgotten.0 {
            // A transactional producer cannot retry after its transaction has ended.
            if producer.ended.is_some() {
                continue;
            }
            for (base_sequence, offset, count) in producer.batches {
                if self.0.len() >= FORGOTTEN_BATCHES_MAX {
                    self.0.pop_front();
                }
                let sender = BatchProducer {
                    id,
                    epoch: producer.epoch,
                    base_sequence,
                };
                self.0
                    .push_back((sender, offset..offset + u64::from(count)));
            }
        }
    }

    /// The offsets at which the log has this batch already.
    pub(super) fn find(&self, batch: BatchRef<'_>) -> Option<Range<u64>> {
        let sender = batch.producer()?;
        let count = u64::from(offset_count(batch));
        let mut all = self.0.iter();
        let found =
            all.find(|(known, offsets)| *known == sender && offsets.end - offsets.start == count);
        found.map(|(_, offsets)| offsets.clone())
    }
}

fn out_of_order(sender: BatchProducer, expected: i32) -> Error {
    let (id, found) = (sender.id, sender.base_sequence);
    error!(
        Conflict,
        "expected the sequence {expected} from producer {id}, found {found}: an earlier batch of the \
         producer was not stored, or a truncation or a restore has removed it"
    )
    .because(Reason::OutOfOrderSequence)
}

/// The count of records that the batch had when it was sent. Compaction does not change it.
fn offset_count(batch: BatchRef<'_>) -> u32 {
    u32::try_from(batch.next_offset() - batch.base_offset()).expect("it is at most 2^31")
}

/// Sequences have 31 bits, so 0 follows the largest one.
pub(crate) fn sequence_after(sequence: i32, count: u32) -> i32 {
    sequence.wrapping_add_unsigned(count) & i32::MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::SealedBatch;
    use crate::storage::log::producer_state::tests::{idempotent, marker, transactional};

    /// A partition that only gives out offsets.
    #[derive(Default)]
    struct Offsets {
        producers: Producers,
        end: u64,
    }

    impl Offsets {
        /// Returns the offset of the batch.
        fn send(&mut self, batch: SealedBatch, number: Option<u32>) -> Result<u64, Option<Reason>> {
            let admission = self.producers.check(batch.batch(), number);
            match admission.map_err(|error| error.reason())? {
                Admission::Duplicate(offsets) => Ok(offsets.start),
                Admission::Append => {
                    let offset = self.end;
                    self.producers.note(batch.batch(), offset);
                    self.end += batch.batch().next_offset();
                    Ok(offset)
                }
            }
        }

        fn ids(&self) -> Vec<i64> {
            self.producers.0.keys().copied().collect()
        }
    }

    const OLD_EPOCH: Result<u64, Option<Reason>> = Err(Some(Reason::OldProducerEpoch));
    const OUT_OF_ORDER: Result<u64, Option<Reason>> = Err(Some(Reason::OutOfOrderSequence));
    const WRONG_STATE: Result<u64, Option<Reason>> = Err(Some(Reason::InvalidTransactionState));

    /// The answers are those of Apache Kafka 4.4.
    #[test]
    fn a_batch_is_stored_once_and_in_order() {
        let mut log = Offsets::default();
        let steps = [
            // An unknown producer can begin anywhere, and 0 follows the largest sequence.
            ((3, i32::MAX - 1, 2), Ok(0)),
            ((3, 1, 1), OUT_OF_ORDER),
            ((3, 0, 2), Ok(2)),
            ((3, 0, 2), Ok(2)),
            ((3, 0, 1), OUT_OF_ORDER),
            ((3, 2, 1), Ok(4)),
            ((3, 3, 1), Ok(5)),
            ((3, 4, 1), Ok(6)),
            ((3, i32::MAX - 1, 2), Ok(0)),
            ((3, 5, 1), Ok(7)),
            // It is older than five batches now.
            ((3, i32::MAX - 1, 2), OUT_OF_ORDER),
            ((2, 6, 1), OLD_EPOCH),
            ((4, 6, 1), OUT_OF_ORDER),
            ((4, 0, 2), Ok(8)),
            ((4, 5, 1), OUT_OF_ORDER),
            ((3, 5, 1), OLD_EPOCH),
        ];
        for (step @ (epoch, sequence, count), expected) in steps {
            let batch = idempotent((7, epoch, sequence), &vec![("", ""); count]);
            assert_eq!(log.send(batch, None), expected, "{step:?}");
        }
    }

    #[test]
    fn nothing_is_stored_for_a_transaction_that_has_ended() {
        let mut log = Offsets::default();
        let batch = |epoch, sequence| transactional((7, epoch, sequence), &[("", "")]);
        let end = |epoch, number| marker((7, epoch), number, Outcome::Aborted);
        assert_eq!(log.send(batch(0, 0), None), WRONG_STATE);
        assert_eq!(log.send(batch(0, 0), Some(1)), Ok(0));
        let outside = idempotent((7, 0, 1), &[("", "")]);
        assert_eq!(log.send(outside, None), WRONG_STATE);
        assert_eq!(log.send(end(0, 1), None), Ok(1));
        assert_eq!(log.send(batch(0, 1), Some(1)), WRONG_STATE);
        assert_eq!(log.send(batch(0, 1), Some(2)), Ok(2));
        // The late marker does not end the second transaction.
        assert_eq!(log.send(end(0, 1), None), Ok(1));
        assert_eq!(log.producers.describe()[0].transaction_start, Some(2));
        // A new instance of the producer aborts it.
        assert_eq!(log.send(end(1, 2), None), Ok(3));
        assert_eq!(log.send(batch(0, 2), Some(3)), OLD_EPOCH);
        assert_eq!(log.send(batch(1, 2), Some(3)), OUT_OF_ORDER);
        assert_eq!(log.send(batch(1, 0), Some(3)), Ok(4));
    }

    #[test]
    fn results_of_a_task_may_skip_numbers_and_are_stored_once() {
        let mut log = Offsets::default();
        let numbers = [0, 5, 9, 20, 21, 22, 1 << 31, (1 << 32) + 3];
        for number in numbers.into_iter().chain(numbers) {
            let BatchProducer {
                id,
                epoch,
                base_sequence,
            } = BatchProducer::of_task(u64::MAX, number);
            log.send(idempotent((id, epoch, base_sequence), &[("", "")]), None)
                .unwrap();
        }
        assert_eq!(log.end, numbers.len() as u64);
    }

    #[test]
    fn a_marker_can_come_before_the_first_batch() {
        let mut log = Offsets::default();
        let batch = || transactional((7, 0, 40), &[("", "")]);
        assert_eq!(log.send(marker((7, 0), 5, Outcome::Aborted), None), Ok(0));
        assert_eq!(log.send(batch(), Some(5)), WRONG_STATE);
        assert_eq!(log.send(batch(), Some(6)), Ok(1));
    }

    #[test]
    fn the_oldest_producers_are_forgotten_unless_they_have_an_open_transaction() {
        let mut log = Offsets::default();
        let open = |id| transactional((id, 0, 0), &[("", "")]);
        log.send(open(0), Some(0)).unwrap();
        for id in 1..=PRODUCERS_MAX as i64 {
            log.send(idempotent((id, 0, 0), &[("", "")]), None).unwrap();
        }
        assert_eq!(log.ids()[..2], [0, EVICTED_COUNT as i64 + 1]);
        log.producers.forget_before(log.end - 1);
        assert_eq!(log.ids(), [0, PRODUCERS_MAX as i64]);

        log.producers.forget_before(log.end);
        for id in 1..PRODUCERS_MAX as i64 {
            log.send(open(id), Some(0)).unwrap();
        }
        assert_eq!(log.send(open(i64::MAX), Some(0)), Err(None));
        log.send(marker((5, 0), 0, Outcome::Committed), None)
            .unwrap();
        log.send(open(i64::MAX), Some(0)).unwrap();
        assert_eq!(log.ids().len(), PRODUCERS_MAX);
    }
}
