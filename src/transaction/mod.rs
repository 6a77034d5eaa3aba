//! The transactional producer: records and offsets that are stored together, or not at all.
//!
//! A transaction keeps its records in memory until it is committed or its buffer is full. So a
//! small one takes the same few syncs for any number of partitions, and aborting it costs nothing.

use crate::broker::group::LogRecords;
use crate::broker::partition::{Partition, ROOM_TIMEOUT};
use crate::broker::topic::Topic;
use crate::broker::typed::TypedTopic;
use crate::broker::{Aborts, Broker, Holder, Report, Stage};
use crate::consumer::{Consumer, ConsumerOptions, Ending, Inputs, RecordStream};
use crate::coordinator::{Commit, CommittedOffset, ProducerEpoch};
use crate::error::Reason;
use crate::producer::Partitioner;
use crate::record::{AsRecord, Batch, BatchProducer, Compression, Record, TopicPartition};
use crate::storage::log::producers::sequence_after;
use crate::sys::receipt::{Durability, Receipt};
use crate::{Error, ErrorKind, Result};
use crossbeam_channel::Receiver;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

/// A batch is full at this size. Records without a key change their partition after as many bytes.
const BATCH_BYTES: usize = 64 << 10;

/// The id of a topic, and the number of a partition.
type PartitionKey = (u128, u32);

impl Broker {
    /// The options of a new producer that sends in transactions.
    ///
    /// `id` names the job that the producer does, and stays the same when the program restarts.
    /// Only one producer at a time can have it. It is any text without control characters.
    ///
    #[doc = example!(topic)]
    /// let mut producer = broker.transactional_producer("checkout").build()?;
    /// let mut transaction = producer.begin()?;
    /// transaction.send(&orders, Record::new("42"))?;
    /// transaction.commit()?;
    #[doc = example!(end)]
    #[doc(alias = "transactional.id")]
    pub fn transactional_producer(&self, id: &str) -> TransactionOptions {
        TransactionOptions {
            broker: self.clone(),
            id: id.into(),
            timeout: Duration::from_secs(60),
            buffer_bytes: 8 << 20,
            partitioner: Partitioner::default(),
            compression: Compression::None,
        }
    }
}

impl ConsumerOptions {
    /// Says that the transactions of `producer` commit the positions of the consumer or stream.
    ///
    /// A stream needs this for [`Transaction::send_acks`]. It then commits nothing by itself, and
    /// delivers no new record while another one awaits its retry.
    ///
    /// Without this option, a [`Consumer`] learns of its producer at the first
    /// [`Transaction::send_positions`]. If a transaction is aborted before that, the consumer goes
    /// back only after that call has failed. With this option it goes back at once. A job that ends
    /// at an empty poll relies on that.
    ///
    #[doc = example!(orders)]
    /// let mut producer = broker.transactional_producer("billing").build()?;
    /// let options = broker.consumer().group("billing").subscribe(["orders"]);
    /// let mut consumer = options.transactional(&producer).build()?;
    /// assert_eq!(consumer.poll(Duration::from_secs(5))?.len(), 3);
    /// producer.begin()?.abort()?;
    /// assert_eq!(consumer.poll(Duration::from_secs(5))?.len(), 3);
    #[doc = example!(end)]
    pub fn transactional(mut self, producer: &TransactionalProducer) -> Self {
        self.aborts = Some(producer.aborts.clone());
        self
    }
}

/// The options of a [`TransactionalProducer`], from [`Broker::transactional_producer`].
///
#[doc = example!(broker)]
/// let options = broker.transactional_producer("import");
/// let producer = options.timeout(Duration::from_secs(600)).build()?;
#[doc = example!(end)]
#[derive(Clone, Debug)]
pub struct TransactionOptions {
    broker: Broker,
    id: Arc<str>,
    timeout: Duration,
    buffer_bytes: usize,
    partitioner: Partitioner,
    compression: Compression,
}

impl TransactionOptions {
    setters! {
        /// How long a transaction may hold up the readers of its partitions.
        ///
        /// The default is a minute, and the limit an hour. The time begins when the transaction
        /// first writes records: see [`buffer_bytes`](Self::buffer_bytes). When it is over, the
        /// broker aborts the transaction.
        #[doc(alias = "transaction.timeout.ms")]
        timeout: Duration => timeout;

        /// How many bytes of records a transaction keeps in memory.
        ///
        /// The default is 8 MiB. A transaction can be larger. It then writes its records to their
        /// partitions, where readers stop before these records until the transaction has ended.
        buffer_bytes: usize => buffer_bytes;

        /// How the producer chooses the partition of a record.
        ///
        /// The default is [`Partitioner::Murmur2`], as in Kafka's clients.
        partitioner: Partitioner => partitioner;

        /// The codec with which the producer compresses each batch.
        ///
        /// The default is [`Compression::None`].
        compression: Compression => compression;
    }

    /// Creates the producer, which replaces any other one with its id.
    ///
    /// If the old producer has left a transaction open, that transaction is aborted before this
    /// returns. The old producer can be fenced even if this call fails, so repeat a failed call.
    ///
    #[doc = example!(broker)]
    /// let mut old = broker.transactional_producer("checkout").build()?;
    /// let new = broker.transactional_producer("checkout").build()?;
    /// assert_eq!(old.begin().unwrap_err().kind(), ErrorKind::Fenced);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `InvalidInput`: the id or the timeout is invalid.
    /// - `Unsupported`: the crate's feature for the codec is off.
    /// - `ReadOnly`, `Closed`: the broker cannot write.
    /// - `NoSpace`, `Poisoned`, `Io`, `Corrupt`: the state of transactions cannot be read or
    ///   stored, or the open transaction cannot be ended.
    /// - `Unavailable`, `OutcomeUnknown`: a cluster has not responded in time.
    #[doc(alias = "initTransactions")]
    pub fn build(self) -> Result<TransactionalProducer> {
        self.compression.codec()?;
        let aborts = self.broker.aborts();
        // A program that replaces its producer after a poll may drop the records now.
        let note_failure = |_: &Error| aborts.note_failed_start(&self.id);
        self.broker.check()?;
        Ok(TransactionalProducer {
            producer: self.init(None).inspect_err(note_failure)?,
            sequences: BTreeMap::new(),
            needs_epoch: false,
            committing: None,
            aborts: aborts.begin(&self.id),
            options: self,
        })
    }

    fn init(&self, current: Option<ProducerEpoch>) -> Result<ProducerEpoch> {
        let Self { broker, id, .. } = self;
        broker.check()?;
        broker
            .transactions()
            .init(broker, id, self.timeout, current)
    }
}

/// Sends records in [transactions](Transaction), one transaction at a time.
///
#[doc = example!(topic)]
/// let mut producer = broker.transactional_producer("checkout").build()?;
/// for order in ["42", "43"] {
///     let mut transaction = producer.begin()?;
///     transaction.send(&orders, Record::new("placed").key(order))?;
///     transaction.send(&orders, Record::new("paid").key(order))?;
///     transaction.commit()?;
/// }
#[doc = example!(end)]
pub struct TransactionalProducer {
    options: TransactionOptions,
    producer: ProducerEpoch,
    /// The sequence of the next record in each partition, in this epoch.
    sequences: BTreeMap<PartitionKey, i32>,
    /// A transaction has reached the coordinator, and is not committed. If it is aborted, nobody
    /// knows which of its batches were stored, so the sequences have to begin anew in a new epoch.
    needs_epoch: bool,
    /// The thread of [`Transaction::commit_async`] works with a copy of this producer, and sends
    /// the copy back through this channel.
    committing: Option<Receiver<Self>>,
    aborts: Arc<Aborts>,
}

debug!(TransactionalProducer, |producer| options: producer.options);

impl TransactionalProducer {
    /// Begins a transaction.
    ///
    /// This blocks only if the previous transaction has failed, if its
    /// [commit](Transaction::commit_async) is still under way, or if a connection had to repeat one
    /// of its requests.
    ///
    /// # Errors
    /// `Fenced` if another producer has started with the same id. This producer is of no use then.
    /// After a transaction that has failed, also as for [`TransactionOptions::build`].
    #[doc(alias = "beginTransaction")]
    pub fn begin(&mut self) -> Result<Transaction<'_>> {
        // Create this first. If `begin` fails, dropping it counts as an abort, because the program
        // loses the results of its last poll.
        let inputs = Inputs::new(&self.aborts);
        if let Some(committing) = self.committing.take() {
            match committing.recv() {
                Ok(producer) => *self = producer,
                // The thread has not started, or has panicked.
                Err(_) => self.needs_epoch = true,
            }
        }
        let spread = self.prepare()?;
        self.aborts.set_stage(Stage::Open);
        Ok(Transaction::new(self, inputs, spread))
    }

    /// Makes sure that the epoch is current. Returns a random start for records without a key.
    fn prepare(&mut self) -> Result<usize> {
        let broker = &self.options.broker;
        broker.check()?;
        let spread = broker.fork_random().usize(..1 << 24);
        let is_current = broker.transactions().is_current(self.holder())?;
        if self.needs_epoch || !is_current {
            self.renew()?;
        }
        Ok(spread)
    }

    /// Gets a new epoch, which aborts the open transaction.
    fn renew(&mut self) -> Result<()> {
        self.producer = self.options.init(Some(self.producer))?;
        self.sequences.clear();
        self.needs_epoch = false;
        Ok(())
    }

    fn holder(&self) -> Holder<'_> {
        Holder {
            broker: &self.options.broker,
            id: &self.options.id,
            producer: self.producer,
        }
    }
}

/// Records and offsets that are stored together, or not at all.
///
/// Readers see the records only after [`commit`](Self::commit), unless they
/// [read uncommitted](crate::Isolation). That also holds if the process ends or the power goes at
/// any moment. Dropping a transaction aborts it.
///
/// The partitions do not show the records at exactly the same moment. Each transaction also takes
/// one offset in each of its partitions, for a marker that readers skip.
///
#[doc = example!(topic)]
/// let payments = broker.create_topic("payments", TopicOptions::new())?;
/// let mut producer = broker.transactional_producer("checkout").build()?;
///
/// let mut transaction = producer.begin()?;
/// transaction.send(&orders, Record::new("a bicycle").key("alice"))?;
/// drop(transaction); // the card was refused
///
/// let mut transaction = producer.begin()?;
/// transaction.send(&orders, Record::new("a bell").key("alice"))?;
/// transaction.send(&payments, Record::new("4.50").key("alice"))?;
/// transaction.commit()?;
///
/// let records = orders.partition(0)?.read(0).next().unwrap()?;
/// assert_eq!(records.first().unwrap().value(), b"a bell");
#[doc = example!(end)]
#[must_use = "a transaction is aborted unless `commit` is called"]
pub struct Transaction<'a> {
    producer: &'a mut TransactionalProducer,
    /// The records that are not written yet.
    partitions: BTreeMap<PartitionKey, Unwritten>,
    /// The offsets that are not written yet, each commit with the records before its offsets.
    commits: Vec<(Commit, Vec<LogRecords>)>,
    inputs: Inputs,
    buffered_len: usize,
    /// The bytes of the records so far that can go to any partition.
    keyless_len: usize,
    /// A random number that chooses the first partition for such records.
    spread: usize,
    /// Writing has failed or positions were refused, so the transaction cannot be committed.
    failure: Option<Error>,
    is_discarded: bool,
}

struct Unwritten {
    topic: Topic,
    log: Partition,
    batches: Vec<Batch>,
}

debug!(Transaction<'_>, |transaction| id: transaction.producer.options.id);

impl<'a> Transaction<'a> {
    fn new(producer: &'a mut TransactionalProducer, inputs: Inputs, spread: usize) -> Self {
        Self {
            producer,
            inputs,
            partitions: BTreeMap::new(),
            commits: Vec::new(),
            buffered_len: 0,
            keyless_len: 0,
            spread,
            failure: None,
            is_discarded: false,
        }
    }

    /// Adds a record for a topic. The [`Partitioner`] chooses the partition.
    ///
    /// # Errors
    /// After these, the transaction can go on without the record:
    /// - `TooLarge`: it is larger than the topic accepts.
    /// - `InvalidInput`: it has no key, and the topic is [compacted by key](crate::Compaction).
    /// - `NotFound`: the partition does not exist, or the topic was deleted.
    ///
    /// If the buffer is full, the records are written. If that fails as described for
    /// [`commit`](Self::commit), all later calls return the same error.
    pub fn send(&mut self, topic: &Topic, record: impl AsRecord) -> Result<()> {
        record.with_record(|record| {
            let partitioner = &self.producer.options.partitioner;
            let partition = partitioner.partition_of(topic, record).unwrap_or_else(|| {
                self.keyless_len += record.framed_len_max();
                let turn = self.spread + self.keyless_len / BATCH_BYTES;
                (turn % topic.partition_count() as usize) as u32
            });
            self.push(topic, partition, record)
        })
    }

    /// Encodes an event, and adds it with a key.
    ///
    /// # Errors
    /// `InvalidInput` if the event cannot be encoded. Otherwise as for [`send`](Self::send).
    pub fn send_event<T>(
        &mut self,
        topic: &TypedTopic<T>,
        key: impl AsRef<[u8]>,
        event: &T,
    ) -> Result<()> {
        self.send(topic, topic.encode(event)?.key(key))
    }

    /// Adds a record for one partition of a topic, whatever its key is.
    ///
    /// # Errors
    /// As for [`send`](Self::send).
    pub fn send_to(&mut self, topic: &Topic, partition: u32, record: impl AsRecord) -> Result<()> {
        record.with_record(|record| self.push(topic, partition, record))
    }

    /// Adds the positions of a consumer, which its group commits with this transaction.
    ///
    /// So each record that polls have returned takes effect exactly once. Call this after the last
    /// poll whose results are in the transaction.
    ///
    /// If a transaction of this producer is aborted, also by a drop or a failed commit, the next
    /// poll goes back to the first record that is not committed. So a loop can log an error and go
    /// on, but it has to drop the records of earlier polls. A transaction that repeats the aborted
    /// one without a poll is refused. So is a [`seek`](Consumer::seek) or a commit past the aborted
    /// records: if a record cannot be handled, leave it out of the next transaction. An abort also
    /// undoes a seek past records whose results were in the transaction.
    ///
    /// It is best to [`begin`](TransactionalProducer::begin) before the poll. If the program's own
    /// code fails after a poll and before `begin`, no abort brings the records back. If a poll
    /// fails while the program holds records of earlier polls, that counts as an abort.
    ///
    /// An abort concerns all consumers of the producer. So loops that run side by side each need a
    /// producer of their own.
    ///
    /// After `OutcomeUnknown`, the consumer waits until the offsets of its group show the outcome.
    /// Until then, a seek to the records of that transaction has no effect.
    ///
    #[doc = example!(consumer)]
    /// let invoices = broker.create_topic("invoices", TopicOptions::new())?;
    /// let mut producer = broker.transactional_producer("billing").build()?;
    ///
    /// let mut transaction = producer.begin()?;
    /// for order in &consumer.poll(Duration::ZERO)? {
    ///     transaction.send(&invoices, Record::new(order.value()))?;
    /// }
    /// transaction.send_positions(&consumer)?;
    /// transaction.commit()?;
    /// assert_eq!(consumer.committed(("orders", 0))?, Some(3.into()));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// After any error, the transaction cannot be committed. Drop it, and poll each consumer again
    /// before the next transaction gets its positions.
    /// - `Fenced`: the consumer has lost a partition with records that no commit covers, or another
    ///   consumer has committed a partition that was assigned by hand.
    /// - `Conflict`: an earlier transaction has failed, and the program may have dropped some of
    ///   the records. They come again with the next poll.
    /// - `InvalidInput`: the consumer has no group, or commits automatically, or its earlier
    ///   transactions had another id.
    /// - Otherwise as for [`Consumer::commit`].
    #[doc(alias = "sendOffsetsToTransaction")]
    pub fn send_positions(&mut self, consumer: &Consumer) -> Result<()> {
        self.add_offsets(consumer, None)
    }

    /// Like [`send_positions`](Self::send_positions), for what a stream has finished.
    ///
    /// The stream has to be [`transactional`](ConsumerOptions::transactional). Give each delivery
    /// its outcome first. If the transaction is aborted, all its records come again, so drop the
    /// deliveries that are left. Failed records keep their count of attempts. A dropped delivery
    /// uses up no attempt, because it may not be the cause of the abort. So call
    /// [`retry`](crate::Delivery::retry) or [`reject`](crate::Delivery::reject) on the delivery
    /// that has failed, before you return its error.
    ///
    /// An error of the stream outside of a transaction counts as an abort. So a loop that logs
    /// errors and goes on has to begin its transaction first.
    ///
    /// This waits until the dead letters of the stream are durable. They are not a part of the
    /// transaction, so after an abort and a restart a record can have two of them.
    ///
    #[doc = example!(topic)]
    /// let orders = orders.typed::<u64>();
    /// let invoices = broker.create_topic("invoices", TopicOptions::new())?.typed::<u64>();
    /// broker.producer().build()?.send_event(&orders, "alice", &100)?.wait()?;
    ///
    /// let mut producer = broker.transactional_producer("billing").build()?;
    /// let options = broker.consumer().group("billing").transactional(&producer);
    /// let mut stream = options.until_end().events(&orders)?;
    /// while let Some(order) = stream.poll(Duration::MAX)? {
    ///     let mut transaction = producer.begin()?;
    ///     transaction.send_event(&invoices, "alice", &(*order + 19))?;
    ///     order.ack();
    ///     transaction.send_acks(&mut stream)?;
    ///     transaction.commit()?;
    /// }
    /// assert_eq!(stream.consumer().committed(("orders", 0))?, Some(1.into()));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`send_positions`](Self::send_positions). `Conflict` also if a delivery has no
    /// outcome, or if an acknowledged record comes after one that awaits its retry.
    pub fn send_acks<T>(&mut self, stream: &mut RecordStream<T>) -> Result<()> {
        self.add_offsets(stream.prepare_for_transaction()?, None)
    }

    /// Like [`send_positions`](Self::send_positions), with offsets as for
    /// [`Consumer::commit_offsets`].
    ///
    /// # Errors
    /// As for [`send_positions`](Self::send_positions).
    pub fn send_offsets<P: Into<TopicPartition>, O: Into<CommittedOffset>>(
        &mut self,
        consumer: &Consumer,
        offsets: impl IntoIterator<Item = (P, O)>,
    ) -> Result<()> {
        let offsets = offsets.into_iter();
        let offsets = offsets.map(|(partition, offset)| (partition.into(), offset.into()));
        self.add_offsets(consumer, Some(offsets.collect()))
    }

    /// `None` stands for the positions of the consumer.
    fn add_offsets(
        &mut self,
        consumer: &Consumer,
        offsets: Option<Vec<(TopicPartition, CommittedOffset)>>,
    ) -> Result<()> {
        self.ensure_usable()?;
        let added = self.inputs.add(consumer, offsets);
        // Without its positions, the transaction must not commit its results.
        let (commit, records) = added.inspect_err(|error| self.failure = Some(error.clone()))?;
        if !commit.entries.is_empty() {
            self.commits.push((commit, records.into_values().collect()));
        }
        Ok(())
    }

    /// Stores all records and offsets. They survive a power cut when this returns.
    ///
    /// This blocks for four syncs, and six with offsets, whatever the
    /// [durability](crate::TopicOptions::durability) of the topics is.
    ///
    /// # Errors
    /// After `OutcomeUnknown`, the transaction is stored completely or not at all. That is settled
    /// when the next transaction with this id has begun. After any other error it is aborted:
    /// - `Fenced`: another producer has started with the same id, or the consumer has lost a
    ///   partition.
    /// - `Conflict`: the [timeout](TransactionOptions::timeout) is over, `disk_bytes_max` has
    ///   deleted some of the records, or a [truncation](Partition::truncate) has removed records of
    ///   the producer. Also if the consumer is not a member and its group has members, if the
    ///   consumer has returned or put back records after the transaction got its positions, or if
    ///   it has returned records and the transaction lacks its positions.
    /// - `NotFound`: a topic was deleted.
    /// - `TooLarge`: the transaction has too many partitions or offsets.
    /// - `NoSpace`, `Poisoned`, `Io`, `Closed`: as for [`Partition::append`].
    /// - `Unavailable`: a cluster has not responded in time, or another transaction is just
    ///   committing one of the offsets.
    #[doc(alias = "commitTransaction")]
    pub fn commit(mut self) -> Result<()> {
        self.ensure_usable()?;
        self.inputs.ensure_complete()?;
        self.write()?;
        // If `decide` panics, the transaction may be committed, so it must not count as aborted.
        self.inputs.ending = Ending::Unknown;
        let result = self.decide();
        self.inputs.ending = match &result {
            Ok(()) => Ending::Committed,
            Err(error) if error.kind() == ErrorKind::OutcomeUnknown => Ending::Unknown,
            Err(_) => Ending::Aborted,
        };
        result
    }

    /// Asks the coordinator to commit what was written.
    fn decide(&mut self) -> Result<()> {
        let producer = &mut *self.producer;
        if !producer.needs_epoch {
            // The transaction is empty.
            return Ok(());
        }
        let ended = producer
            .options
            .broker
            .transactions()
            .commit(producer.holder());
        // Only a refusal by the coordinator has a `Reason`. Any other error leaves the outcome
        // open.
        ended.map_err(|error| match error.reason() {
            Some(_) => producer.restate_if_timed_out(error),
            None => error.restate(
                ErrorKind::OutcomeUnknown,
                format!("the transaction may be committed or not: {error}"),
            ),
        })?;
        producer.needs_epoch = false;
        Ok(())
    }

    /// Like [`commit`](Self::commit), for async code: the work runs in a thread of its own.
    ///
    /// Dropping the receipt does not stop the commit. If the commit fails, the consumers go back as
    /// after an abort, and records that were polled in the meantime come again too. So a
    /// transaction fails with `Conflict` if it has the positions of records that were polled before
    /// the receipt showed the failure.
    ///
    #[doc = example!(topic)]
    /// let mut producer = broker.transactional_producer("checkout").build()?;
    /// let mut transaction = producer.begin()?;
    /// transaction.send(&orders, Record::new("42"))?;
    /// transaction.commit_async().wait()?; // or `.await?`
    #[doc = example!(end)]
    ///
    /// # Errors
    /// The receipt has the errors of [`commit`](Self::commit).
    #[must_use = "only the receipt says whether the transaction was committed"]
    pub fn commit_async(mut self) -> Receipt<()> {
        let (give_back, committing) = crossbeam_channel::bounded(1);
        let mut producer = TransactionalProducer {
            options: self.producer.options.clone(),
            sequences: std::mem::take(&mut self.producer.sequences),
            committing: None,
            aborts: self.producer.aborts.clone(),
            ..*self.producer
        };
        self.producer.committing = Some(committing);
        self.is_discarded = true;
        let partitions = std::mem::take(&mut self.partitions);
        let commits = std::mem::take(&mut self.commits);
        let failure = self.failure.take();
        let is_reported = failure.is_some();
        let failure = failure.or_else(|| self.inputs.ensure_complete().err());
        // If no call has returned a failure, the program learns of one only from the receipt.
        if !is_reported {
            self.inputs.report = Report::Later;
        }
        // If the commit is known to fail, keep the inputs here. They are dropped on return, so the
        // consumers see the abort before their next poll.
        let inputs = match failure {
            None => std::mem::take(&mut self.inputs),
            Some(_) => Inputs::default(),
        };
        let receipt = Receipt::spawn("annals-commit", move || {
            let mut transaction = Transaction::new(&mut producer, inputs, 0);
            transaction.partitions = partitions;
            transaction.commits = commits;
            transaction.failure = failure;
            let result = transaction.commit();
            // This fails only if the program has dropped its producer.
            let _ = give_back.send(producer);
            result
        });
        let aborts = self.producer.aborts.clone();
        receipt.watch_error(move || aborts.note_error())
    }

    /// Discards all records and offsets, as dropping does.
    ///
    /// If the transaction has written records, both aborting and dropping block until its
    /// partitions know of the abort.
    ///
    /// # Errors
    /// As for [`TransactionalProducer::begin`]. The transaction is aborted all the same, but
    /// readers may have to wait for its timeout.
    #[doc(alias = "abortTransaction", alias = "rollback")]
    pub fn abort(mut self) -> Result<()> {
        self.discard()
    }

    /// Aborts the transaction unless it was committed. This tries only once.
    fn discard(&mut self) -> Result<()> {
        if !std::mem::replace(&mut self.is_discarded, true) && self.producer.needs_epoch {
            self.producer.renew()?;
        }
        Ok(())
    }

    fn ensure_usable(&self) -> Result<()> {
        self.producer.options.broker.check()?;
        self.failure.clone().map_or(Ok(()), Err)
    }

    fn push(&mut self, topic: &Topic, partition: u32, record: &Record<'_>) -> Result<()> {
        self.ensure_usable()?;
        let Unwritten { log, batches, .. } = match self.partitions.entry((topic.id(), partition)) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Unwritten {
                topic: topic.clone(),
                log: open(&self.producer.options.broker, topic, partition)?,
                batches: Vec::new(),
            }),
        };
        let (record_len, len_max) = (record.framed_len_max(), log.batch_bytes_max());
        if record.key.is_none() && log.needs_keys() || record_len > len_max {
            log.check_record(record)?;
        }
        let has_room = |batch: &Batch| batch.framed_len() + record_len <= len_max.min(BATCH_BYTES);
        if !batches.last().is_some_and(has_room) {
            batches.push(Batch::new());
        }
        let now = self.producer.options.broker.clock().timestamp();
        let batch = batches.last_mut().expect("one was added above");
        batch.push_at(record, now);
        if self.buffered_len == 0 {
            self.producer.aborts.set_stage(Stage::HasResults);
        }
        self.buffered_len += record_len;
        if self.buffered_len >= self.producer.options.buffer_bytes {
            self.write()?;
        }
        Ok(())
    }

    /// Writes what is buffered, and waits until it is durable.
    fn write(&mut self) -> Result<()> {
        self.ensure_usable()?;
        self.buffered_len = 0;
        let mut partitions = std::mem::take(&mut self.partitions);
        partitions.retain(|_, unwritten| !unwritten.batches.is_empty());
        let commits = std::mem::take(&mut self.commits);
        if partitions.is_empty() && commits.is_empty() {
            return Ok(());
        }
        let written = self.producer.write(partitions, commits);
        self.failure = written.err().map(|error| match error.kind() {
            // The transaction will be aborted, even if the cluster stores these records later.
            ErrorKind::OutcomeUnknown => aborted(&error, ErrorKind::Unavailable),
            _ => self.producer.restate_if_timed_out(error),
        });
        self.ensure_usable()
    }
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.producer.aborts.set_stage(Stage::Closed);
        // After an error, the next transaction or the broker's timer ends this one.
        let _ = self.discard();
    }
}

impl TransactionalProducer {
    fn write(
        &mut self,
        mut partitions: BTreeMap<PartitionKey, Unwritten>,
        commits: Vec<(Commit, Vec<LogRecords>)>,
    ) -> Result<()> {
        let broker = self.options.broker.clone();
        // A topic may have been deleted, or a partition closed, while its records were buffered.
        for ((_, partition), unwritten) in &mut partitions {
            unwritten.log = open(&broker, &unwritten.topic, *partition)?;
        }
        self.needs_epoch = true;
        let names = partitions.values().map(|it| it.log.id().clone()).collect();
        let (commits, inputs): (_, Vec<_>) = commits.into_iter().unzip();
        // A power cut must not leave an offset without the records before it.
        let durable = |(log, records): LogRecords| log.receipt(Durability::Durable, records);
        let mut receipts: Vec<_> = inputs.into_iter().flatten().map(durable).collect();
        broker.transactions().add(self.holder(), names, commits)?;

        for (key, Unwritten { log, batches, .. }) in partitions {
            let condition = broker.transactions().condition(self.holder(), log.id())?;
            let sequence = self.sequences.entry(key).or_default();
            for mut batch in batches {
                log.wait_for_queue_room(ROOM_TIMEOUT)?;
                let sender = BatchProducer {
                    id: self.producer.id,
                    epoch: self.producer.epoch,
                    base_sequence: *sequence,
                };
                *sequence = sequence_after(*sequence, batch.len() as u32);
                let sealed = log.seal_batch(&mut batch, self.options.compression)?;
                let sealed = sealed.with_transactional_producer(sender);
                receipts.push(log.append_sealed(sealed, Durability::Durable, condition));
            }
        }
        receipts.into_iter().try_for_each(|it| it.wait().map(drop))
    }

    /// Turns an error about an old epoch into a `Conflict`, unless a newer producer has the id.
    /// Partitions and Kafka's protocol give the same error for a timeout and for a newer producer.
    fn restate_if_timed_out(&self, error: Error) -> Error {
        let backend = self.options.broker.transactions();
        if error.reason() == Some(Reason::OldProducerEpoch) && !backend.is_replaced(self.holder()) {
            return aborted(&error, ErrorKind::Conflict);
        }
        error
    }
}

fn aborted(cause: &Error, kind: ErrorKind) -> Error {
    cause.restate(kind, format!("the transaction is aborted: {cause}"))
}

/// Opens a partition through the producer's `broker`, because only that broker writes the markers.
fn open(broker: &Broker, topic: &Topic, partition: u32) -> Result<Partition> {
    topic.ensure_not_internal()?;
    let own = broker.known_topic(topic.name())?;
    if own.id() != topic.id() {
        bail!(
            NotFound,
            "topic {} was deleted, or belongs to another broker",
            topic.name()
        );
    }
    own.partition(partition)
}
