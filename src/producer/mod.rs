//! The producer: finds the partition of each record, and collects records into batches.
//!
//! One lock guards the map of partitions, and each open batch has its own lock, so a slow partition
//! does not hold up the others. No thread waits for a sync while it holds one of these locks. The
//! first record for a partition opens that partition under the map's lock. A small record joins a
//! lingering batch under both locks, which is faster than releasing the map's lock first.

use crate::broker::Broker;
use crate::broker::partition::{Handover, LingeringBatch, Partition};
use crate::broker::replication::Done;
use crate::broker::topic::Topic;
use crate::broker::typed::TypedTopic;
use crate::record::{AsRecord, Batch, Compression, Record};
use crate::sys::receipt::{Appended, Durability, FlushError, Pending, Promise, Receipt, Stored};
use crate::sys::schedule::{Alarm, Maintenance, Work};
use crate::sys::wait::sleep_until;
use crate::{Error, Result};
use fastrand::Rng;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, Once, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

/// A record up to this size is copied under the map's lock, while other sends of the producer wait.
const SMALL_RECORD_LEN: usize = 512;

impl Broker {
    /// The options of a new producer.
    ///
    /// ```
    /// use annals::{BrokerOptions, Record, TopicOptions};
    /// use std::time::Duration;
    ///
    /// let broker = BrokerOptions::new().open_in_memory()?;
    /// let readings = broker.create_topic("readings", TopicOptions::new())?;
    /// let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    /// for reading in ["21.5", "21.6", "21.4"] {
    ///     producer.send(&readings, Record::new(reading).key("kitchen"))?;
    /// }
    /// producer.flush().wait()?; // all three are on the disk
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn producer(&self) -> ProducerOptions {
        ProducerOptions {
            broker: self.clone(),
            linger: Duration::ZERO,
            batch_bytes: 16 << 10,
            buffer_bytes: 32 << 20,
            block_max: Duration::from_secs(60),
            durability: None,
            partitioner: Partitioner::Murmur2,
            compression: Compression::None,
        }
    }
}

/// The options of a producer, from [`Broker::producer`].
///
#[doc = example!(topic)]
/// let producer = broker.producer().linger(Duration::from_millis(5)).batch_bytes(64 << 10).build()?;
/// assert_eq!(producer.send(&orders, Record::new("42"))?.wait()?.offset(), 0);
#[doc = example!(end)]
#[derive(Clone, Debug)]
pub struct ProducerOptions {
    broker: Broker,
    linger: Duration,
    batch_bytes: usize,
    buffer_bytes: usize,
    block_max: Duration,
    durability: Option<Durability>,
    partitioner: Partitioner,
    compression: Compression,
}

impl ProducerOptions {
    setters! {
        /// How long a record may wait for more records to fill its batch.
        ///
        /// The default is zero: each record is a batch of its own.
        ///
        /// Larger batches take less time and less space. A thread that waits for a receipt ends the
        /// linger of its batch.
        ///
        #[doc = setter_example!(topic)]
        /// let producer = broker.producer().linger(Duration::from_secs(1)).build()?;
        /// let receipt = producer.send(&orders, Record::new("42"))?;
        /// assert_eq!(orders.partition(0)?.log_end_offset(), 0);
        /// receipt.wait()?;
        /// assert_eq!(orders.partition(0)?.log_end_offset(), 1);
        #[doc = example!(end)]
        #[doc(alias = "linger.ms")]
        linger: Duration => linger;

        /// The size in bytes at which a batch stops lingering.
        ///
        /// The default is 16 KiB.
        ///
        #[doc = setter_example!(topic)]
        /// let producer = broker.producer().linger(Duration::from_secs(60)).batch_bytes(1000).build()?;
        /// producer.send(&orders, Record::new(&[0; 600]))?;
        /// producer.send(&orders, Record::new(&[0; 600]))?; // the batch is full
        /// assert_eq!(orders.partition(0)?.log_end_offset(), 2);
        #[doc = example!(end)]
        #[doc(alias = "batch.size")]
        batch_bytes: usize => batch_bytes;

        /// Limits the size of all lingering batches together, in bytes.
        ///
        /// The default is 32 MiB.
        ///
        /// If the producer sends to so many partitions that their batches could exceed this, the
        /// batches get smaller.
        ///
        #[doc = setter_example!(broker)]
        /// // A device with little memory sends to many partitions.
        /// let producer = broker.producer().linger(Duration::from_millis(5)).buffer_bytes(1 << 20).build()?;
        #[doc = example!(end)]
        #[doc(alias = "buffer.memory")]
        buffer_bytes: usize => buffer_bytes;

        /// How long a send may wait if the disk is far behind.
        ///
        /// The default is a minute. With zero, a send returns `BufferFull` instead of waiting for
        /// room. It may still write to the file. With [`Maintenance::Manual`], no other thread
        /// makes room. Then the send syncs, however long that takes.
        ///
        #[doc = setter_example!(broker)]
        /// // A web server prefers the error `BufferFull` to a request that hangs.
        /// let producer = broker.producer().block_max(Duration::from_millis(200)).build()?;
        #[doc = example!(end)]
        #[doc(alias = "max.block.ms", alias = "try_send")]
        block_max: Duration => block_max;

        /// The level that receipts and [`flush`](Producer::flush) wait for.
        ///
        /// The default is the level of the [topic](crate::TopicOptions::durability).
        ///
        #[doc = setter_example!(topic)]
        /// let producer = broker.producer().durability(Durability::Written).build()?;
        /// producer.send(&orders, Record::new("42"))?.wait()?; // does not wait for the disk
        /// assert_eq!(orders.partition(0)?.durable_offset(), 0);
        #[doc = example!(end)]
        #[doc(alias = "acks")]
        durability: Durability => durability;

        /// How the producer chooses the partition of a record.
        ///
        /// The default is [`Partitioner::Murmur2`], as in Kafka's clients.
        ///
        #[doc = setter_example!(broker)]
        /// // Keys have to go to the same partitions as in a program that uses librdkafka.
        /// let producer = broker.producer().partitioner(Partitioner::Crc32).build()?;
        #[doc = example!(end)]
        #[doc(alias = "partitioner.class")]
        partitioner: Partitioner => partitioner;

        /// The codec with which the producer compresses each batch.
        ///
        /// The default is [`Compression::None`]. Compression pays with batches of many records, so
        /// set a [`linger`](Self::linger) too. A batch that would not become smaller is stored as
        /// it is. All limits count the bytes before the compression. [`build`](Self::build) fails
        /// with `Unsupported` if the crate's feature for the codec is off.
        ///
        #[doc = setter_example!(topic)]
        /// # if cfg!(not(feature = "lz4")) { return Ok(()); }
        /// let producer = broker.producer().compression(Compression::Lz4).build()?;
        /// producer.send(&orders, Record::new(&[7; 100_000]))?.wait()?;
        /// let records = orders.partition(0)?.read(0).next().unwrap()?;
        /// assert_eq!(records.first().unwrap().value(), [7; 100_000]);
        #[doc = example!(end)]
        #[doc(alias = "compression.type")]
        compression: Compression => compression;
    }

    /// Creates the producer.
    ///
    #[doc = example!(broker)]
    /// let producer = broker.producer().build()?;
    /// assert_eq!(broker.producer().batch_bytes(0).build().unwrap_err().kind(), ErrorKind::InvalidInput);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidInput` if `batch_bytes` is zero or larger than `buffer_bytes`, `Closed` if the
    /// broker was closed, `Io` if the background thread cannot be started.
    pub fn build(self) -> Result<Producer> {
        self.broker.check()?;
        let (batch_bytes, buffer_bytes) = (self.batch_bytes, self.buffer_bytes);
        if !(1..=buffer_bytes).contains(&batch_bytes) {
            bail!(
                InvalidInput,
                "batch_bytes is {batch_bytes}: it must be between 1 and buffer_bytes, {buffer_bytes}"
            );
        }
        self.compression.codec()?;
        if !self.linger.is_zero() {
            self.broker.timer().start()?;
        }
        let partitions = Partitions {
            topics: BTreeMap::new(),
            count: 0,
            share: 0,
            random: self.broker.fork_random(),
        };
        Ok(Producer {
            inner: Arc::new(Inner {
                options: self,
                partitions: Mutex::new(partitions),
            }),
        })
    }
}

type PartitionRule = dyn Fn(&Topic, &Record<'_>) -> Option<u32> + Send + Sync;

/// How a producer chooses the partition of a record.
///
#[doc = example!(broker)]
/// let orders = broker.create_topic("orders", TopicOptions::new().partitions(10))?;
/// let producer = broker.producer().partitioner(Partitioner::Crc32).build()?;
/// let stored = producer.send(&orders, Record::new("42").key("123456789"))?.wait()?;
/// assert_eq!(stored.partition(), 0xcbf4_3926 % 10); // the CRC-32 of the key
#[doc = example!(end)]
#[derive(Clone, Default)]
#[non_exhaustive]
pub enum Partitioner {
    /// By the key, as Kafka's clients do.
    ///
    /// Records without a key stick to one partition for about one batch, and then go to another.
    #[doc(alias = "murmur2_random")]
    #[default]
    Murmur2,
    /// By the key, as librdkafka does.
    ///
    /// Records without a key or with an empty one are spread as above.
    #[doc(alias = "consistent_random")]
    Crc32,
    /// By a rule of your own.
    ///
    /// Records for which it returns `None` are spread as above.
    Custom(Arc<PartitionRule>),
}

impl Partitioner {
    /// Chooses the partition by a rule of your own.
    ///
    /// ```
    /// use annals::{BrokerOptions, Partitioner, Record, TopicOptions};
    ///
    /// let broker = BrokerOptions::new().open_in_memory()?;
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    /// let large_last = Partitioner::custom(|topic, record| {
    ///     record.value.is_some_and(|value| value.len() > 1000).then_some(topic.partition_count() - 1)
    /// });
    /// let producer = broker.producer().partitioner(large_last).build()?;
    /// assert_eq!(producer.send(&orders, Record::new(&[7; 2000]))?.wait()?.partition(), 2);
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn custom(
        rule: impl Fn(&Topic, &Record<'_>) -> Option<u32> + Send + Sync + 'static,
    ) -> Self {
        Self::Custom(Arc::new(rule))
    }

    /// `None`: any partition will do.
    #[inline(always)]
    pub(crate) fn partition_of(&self, topic: &Topic, record: &Record<'_>) -> Option<u32> {
        match (self, record.key) {
            (Self::Custom(rule), _) => rule(topic, record),
            (Self::Murmur2, Some(key)) => Some(topic.partition_for_key(key)),
            (Self::Crc32, Some(key)) if !key.is_empty() => {
                Some(crc32fast::hash(key) % topic.partition_count())
            }
            _ => None,
        }
    }
}

impl fmt::Debug for Partitioner {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Murmur2 => "Murmur2",
            Self::Crc32 => "Crc32",
            Self::Custom(_) => "Custom",
        })
    }
}

/// Sends records to topics. Clones share their batches.
///
/// The records of one producer for one partition are stored in the order in which they were sent.
/// Dropping a producer writes its lingering records, but cannot report errors. [`Producer::close`]
/// does both. If a limit of the broker is reached, a drop leaves the records to the background
/// thread. So call `close` before the process ends. Dropping can wait for the disk only with
/// [`Maintenance::Manual`].
///
#[doc = example!(topic)]
/// let producer = broker.producer().build()?;
/// let first = producer.send(&orders, Record::new("placed").key("alice"))?;
/// let second = producer.send(&orders, Record::new("paid").key("alice"))?;
/// assert!(first.wait()?.offset() < second.wait()?.offset());
#[doc = example!(end)]
#[derive(Clone)]
pub struct Producer {
    inner: Arc<Inner>,
}

struct Inner {
    options: ProducerOptions,
    partitions: Mutex<Partitions>,
}

/// Every partition that this producer has sent to.
struct Partitions {
    /// The key is the address of the topic's name, which the open batches keep alive. The topic's
    /// id cannot be the key, because a topic in a copied directory has the same id.
    topics: BTreeMap<usize, TopicBatches>,
    count: usize,
    /// The share of `buffer_bytes` that each partition has.
    share: usize,
    random: Rng,
}

#[derive(Default)]
struct TopicBatches {
    open: Vec<Option<Arc<OpenBatch>>>,
    /// The partition for records without a key. It changes when `sticky_bytes_left` is used up.
    sticky: u32,
    sticky_bytes_left: usize,
}

impl Producer {
    /// Sends a record to a topic. The [`Partitioner`] chooses the partition.
    ///
    /// Without linger, the record is in the log when this returns, unless a limit of the broker is
    /// reached, such as `disk_bytes_max`. Then the record is written when there is room, or the
    /// receipt and the next `flush` return an error. The receipt says when the record survives a
    /// power cut. In a cluster, only the receipt says that the record is stored at all.
    ///
    #[doc = example!(broker)]
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    /// let producer = broker.producer().build()?;
    /// let stored = producer.send(&orders, Record::new("42").key("alice"))?.wait()?;
    /// assert_eq!(stored.partition(), orders.partition_for_key("alice"));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// The record was not sent:
    /// - `TooLarge`: it is larger than the topic accepts.
    /// - `InvalidInput`: it has no key, and the topic is [compacted by key](crate::Compaction).
    /// - `NotFound`: the partition does not exist, or the topic was deleted.
    /// - `BufferFull`: the disk was too far behind for longer than `block_max`.
    /// - `Corrupt`, `Unsupported`: the partition cannot be opened.
    /// - `NoSpace`, `Poisoned`, `Io`, `Closed`: as for [`Partition::append`].
    /// - any kind: an earlier record for this partition has failed, and `flush` has not reported it
    ///   yet. No record can overtake it.
    #[inline(always)]
    pub fn send(&self, topic: &Topic, record: impl AsRecord) -> Result<Receipt> {
        record.with_record(
            #[cfg_attr(not(debug_assertions), inline(always))]
            |record| self.send_any(topic, None, record),
        )
    }

    /// Encodes an event, and sends it with a key.
    ///
    /// Events with the same key stay in order. For an event without a key, or with headers or a
    /// timestamp, [`send`](Self::send) what [`TypedTopic::encode`] returns.
    ///
    #[doc = example!(broker)]
    /// let readings = broker.create_topic("readings", TopicOptions::new())?.typed::<f64>();
    /// broker.producer().build()?.send_event(&readings, "kitchen", &21.5)?.wait()?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidInput` if the event cannot be encoded. Otherwise as for [`send`](Self::send).
    pub fn send_event<T>(
        &self,
        topic: &TypedTopic<T>,
        key: impl AsRef<[u8]>,
        event: &T,
    ) -> Result<Receipt> {
        self.send(topic, topic.encode(event)?.key(key))
    }

    /// Sends a record to one partition of a topic, whatever its key is.
    ///
    #[doc = example!(broker)]
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    /// let producer = broker.producer().build()?;
    /// assert_eq!(producer.send_to(&orders, 2, Record::new("42"))?.wait()?.partition(), 2);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`send`](Self::send).
    #[inline(always)]
    pub fn send_to(&self, topic: &Topic, partition: u32, record: impl AsRecord) -> Result<Receipt> {
        record.with_record(
            #[cfg_attr(not(debug_assertions), inline(always))]
            |record| self.send_any(topic, Some(partition), record),
        )
    }

    /// Inlining saves a hundred instructions, because the compiler usually knows at the call site
    /// whether the record has a key and headers. So this avoids closures, which would not be
    /// inlined. In a debug build, inlining would only slow the compiler down.
    #[cfg_attr(not(debug_assertions), inline(always))]
    fn send_any(
        &self,
        topic: &Topic,
        partition: Option<u32>,
        record: &Record<'_>,
    ) -> Result<Receipt> {
        let Inner {
            options,
            partitions,
        } = &*self.inner;
        options.broker.check()?;
        // The partitioner runs without a lock, because it may be the user's code.
        let partition = if partition.is_some() {
            partition
        } else {
            options.partitioner.partition_of(topic, record)
        };
        let mut partitions = partitions.lock();
        let Partitions {
            topics,
            share,
            random,
            ..
        } = &mut *partitions;
        let key = topic.name().as_ptr().addr();
        let batches = match topics.get_mut(&key) {
            Some(batches) => batches,
            None => topics.entry(key).or_default(),
        };
        let partition = match partition {
            Some(partition) => partition,
            None => batches.next_sticky(topic, record, options.batch_bytes, random),
        };
        let (open, share) = match batches.open.get(partition as usize) {
            Some(Some(open)) if !open.can_be_forgotten() => {
                match open.try_push(record, options.batch_bytes.min(*share)) {
                    Some(receipt) => return Ok(receipt),
                    None => (open.clone(), *share),
                }
            }
            _ => partitions.open(topic, partition, options)?,
        };
        drop(partitions);
        match open.push(record, share) {
            Ok(receipt) => Ok(receipt),
            // A partition does not know whether it was closed or its topic was deleted.
            Err(error) => Err(topic.check().err().unwrap_or(error)),
        }
    }

    /// Begins to store everything that was sent before this call.
    ///
    /// The receipt is done when all these records have reached the producer's
    /// [`durability`](ProducerOptions::durability).
    ///
    #[doc = example!(topic)]
    /// let producer = broker.producer().linger(Duration::from_secs(1)).build()?;
    /// producer.send(&orders, Record::new("42"))?;
    /// producer.flush().wait()?;
    /// assert_eq!(orders.partition(0)?.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// By the receipt:
    /// - `Closed`: the broker was closed.
    /// - `Conflict`: a partition was truncated, perhaps with records that were not flushed.
    /// - `Io`, `Poisoned`: a sync has failed.
    /// - any kind of [`Partition::append`]: a record has failed after [`send`](Self::send) had
    ///   returned. Each flush returns one such error: call `flush` again for the next.
    pub fn flush(&self) -> Receipt<()> {
        if let Err(error) = self.inner.options.broker.check() {
            return Receipt::done(Err(error));
        }
        let all: Vec<_> = self.inner.partitions.lock().batches().cloned().collect();
        // Failed partitions come last. Each returns its error until it is reopened, and would
        // otherwise hide the errors of the other partitions.
        let (mut open, failed): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|open| !open.log.has_failed());
        open.extend(failed);
        let last_batches: Vec<_> = open.iter().map(|open| open.append_last()).collect();
        let unflushed =
            open.into_iter()
                .zip(last_batches)
                .rev()
                .map(|(open, (last_batch, reports))| {
                    let (mut state, records) = (open.state.lock(), open.log.all_appended());
                    if open.note_truncation(&mut state) {
                        state.truncations = records.truncations;
                    }
                    drop(state);
                    Unflushed {
                        open,
                        last_batch,
                        reports,
                        records,
                    }
                });
        let unflushed = Mutex::new(Ok(unflushed.collect()));
        Receipt::pending(
            Arc::new(Flush {
                producer: Arc::downgrade(&self.inner),
                unflushed,
            }),
            0,
        )
    }

    /// Flushes the producer, waits for the result, and drops this handle.
    ///
    #[doc = example!(topic)]
    /// let producer = broker.producer().linger(Duration::from_secs(1)).build()?;
    /// producer.send(&orders, Record::new("42"))?;
    /// producer.close()?;
    /// assert_eq!(orders.partition(0)?.durable_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As by the receipt of [`flush`](Self::flush).
    pub fn close(self) -> Result<()> {
        self.flush().wait()
    }

    /// Like [`close`](Self::close), but returns a receipt to await instead of blocking.
    ///
    /// # Errors
    /// As by the receipt of [`flush`](Self::flush).
    #[must_use = "the records may not be stored before the receipt is done"]
    pub fn close_async(self) -> Receipt<()> {
        self.flush()
    }
}

debug!(Producer, |producer| options: producer.inner.options);

impl Partitions {
    /// Begins to send to a partition. Returns its batch, and its share of the memory.
    #[cold]
    fn open(
        &mut self,
        topic: &Topic,
        partition: u32,
        options: &ProducerOptions,
    ) -> Result<(Arc<OpenBatch>, usize)> {
        if self.count.is_power_of_two() {
            // Drop the entries of deleted topics from time to time, or they would stay for ever.
            self.forget(&|open| open.can_be_forgotten());
        }
        let log = topic.open_partition(partition)?;
        let state = Mutex::new(State {
            truncations: log.truncations(),
            ..State::default()
        });
        let open = Arc::new(OpenBatch {
            log,
            options: options.clone(),
            state,
        });
        let slots = &mut self
            .topics
            .entry(topic.name().as_ptr().addr())
            .or_default()
            .open;
        slots.resize(slots.len().max(partition as usize + 1), None);
        self.count += usize::from(slots[partition as usize].replace(open.clone()).is_none());
        self.share = options.buffer_bytes / self.count;
        Ok((open, self.share))
    }

    fn batches(&self) -> impl Iterator<Item = &Arc<OpenBatch>> {
        self.topics
            .values()
            .flat_map(|batches| batches.open.iter().flatten())
    }

    fn forget(&mut self, should_forget: &dyn Fn(&Arc<OpenBatch>) -> bool) {
        for slot in self
            .topics
            .values_mut()
            .flat_map(|batches| &mut batches.open)
        {
            self.count -= usize::from(slot.take_if(|open| should_forget(open)).is_some());
        }
        self.topics
            .retain(|_, batches| batches.open.iter().any(Option::is_some));
    }
}

impl TopicBatches {
    /// The partition for a record that can go to any partition.
    #[inline(always)]
    fn next_sticky(
        &mut self,
        topic: &Topic,
        record: &Record<'_>,
        batch_bytes: usize,
        random: &mut Rng,
    ) -> u32 {
        let count = topic.partition_count();
        // `sticky` may stem from a deleted topic that had more partitions.
        if self.sticky_bytes_left == 0 || self.sticky >= count {
            // Choose any partition except the present one.
            self.sticky = (self.sticky + random.u32(1..count.max(2))) % count;
            self.sticky_bytes_left = batch_bytes;
        }
        let len = record.bytes_len().max(1);
        self.sticky_bytes_left = self.sticky_bytes_left.saturating_sub(len);
        self.sticky
    }
}

/// A flush that is not finished.
struct Flush {
    producer: Weak<Inner>,
    /// The partitions that are left, or the error that has ended the flush.
    unflushed: Mutex<Result<Vec<Unflushed>>>,
}

/// A partition that is being flushed.
struct Unflushed {
    open: Arc<OpenBatch>,
    /// The last batch that had no result when the flush began.
    last_batch: Option<Arc<SentBatch>>,
    /// See [`FlushError::report`].
    reports: u64,
    /// The records that have to become durable.
    records: Appended,
}

impl Pending<()> for Flush {
    /// Returns the first error, and leaves the others to the next flush.
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        let mut result = self.unflushed.lock();
        let unflushed = result.as_mut().map_err(|error| error.clone())?;
        while let Some(Unflushed {
            open,
            last_batch,
            reports,
            records,
        }) = unflushed.last_mut()
        {
            if waker.is_none()
                && last_batch
                    .as_ref()
                    .is_some_and(|batch| batch.result.get().is_none())
            {
                open.append();
            }
            if last_batch
                .as_ref()
                .is_some_and(|batch| batch.result.wait(waker).is_none())
            {
                return Ok(None);
            }
            if let Some(Ok(last)) = last_batch.as_ref().and_then(|batch| batch.result.get()) {
                // The batch may not have been in the log yet when the flush began.
                records.next_offset = records.next_offset.max(last.next_offset);
            }
            let is_done = || {
                Ok(open.durability() == Durability::Written
                    || open.log.wait_durable(records, waker)?)
            };
            let is_done = open.report_error(*reports).map_or_else(is_done, Err);
            if is_done.is_err()
                && open.log.is_closed()
                && let Some(producer) = self.producer.upgrade()
            {
                // A closed partition never stores records again, so forget it. A failed partition
                // stays, because reopening it may recover its records.
                producer
                    .partitions
                    .lock()
                    .forget(&|other| Arc::ptr_eq(other, open));
            }
            match is_done {
                Ok(true) => drop(unflushed.pop()),
                Ok(false) => return Ok(None),
                Err(error) => {
                    *result = Err(error.clone());
                    return Err(error);
                }
            }
        }
        Ok(Some(()))
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.options.broker.check().is_ok() {
            for open in self.partitions.get_mut().batches() {
                // A batch that has to wait for the disk is left to the background thread.
                open.append_soon(open.state.lock());
            }
        }
    }
}

/// The records of one producer for one partition that are not in the log yet.
struct OpenBatch {
    log: Partition,
    options: ProducerOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    batch: Batch,
    /// The batch's share of `buffer_bytes`.
    share: usize,
    /// The receipts of the batch share this. `None`: the batch is empty.
    sent: Option<Arc<SentBatch>>,
    /// Set together with `sent`.
    lingering: Option<LingeringBatch>,
    /// Appends whichever batch is open when the alarm fires.
    linger: Alarm,
    /// The last batch that was sent to the leader, until its outcome is known.
    in_flight: Option<Arc<SentBatch>>,
    /// The partition's count of truncations at the last report. A flush reports later truncations.
    truncations: u64,
    /// Until `flush` has reported this error, later records are refused, so that they cannot
    /// overtake the failed records.
    error: FlushError,
}

impl State {
    /// Ends the open batch, which has been stored, sent or refused.
    fn end_batch(&mut self) -> Option<Arc<SentBatch>> {
        self.clear();
        self.lingering = None;
        self.sent.take()
    }

    /// Empties the batch, and frees the memory that a large record has taken.
    #[inline]
    fn clear(&mut self) {
        self.batch.clear();
        // The memory grows by doubling, so a batch of the usual size may have more than its share.
        if self.batch.capacity() / 2 > self.share {
            self.batch = Batch::new();
        }
    }
}

/// The state that the receipts of one batch share. It keeps the `OpenBatch` alive, so that the
/// batch is appended even if the producer is dropped.
struct SentBatch {
    open: Arc<OpenBatch>,
    /// Where the batch was stored, once it is in the log.
    result: Promise<Appended>,
    /// Hands the batch to the background thread only once, if the batch has to wait for the disk.
    schedule: Once,
}

impl OpenBatch {
    fn durability(&self) -> Durability {
        self.options
            .durability
            .unwrap_or_else(|| self.log.durability())
    }

    /// Lets the next flush return an error. If no flush follows, closing the broker returns it.
    fn note_error(&self, state: &mut State, error: &Error) {
        if state.error.unreported.is_none() {
            self.log.note_unflushed(error);
            state.error.unreported = Some(error.clone());
        }
    }

    /// As [`FlushError::report`]. After that, closing the broker does not return the error.
    fn report_error(&self, reports: u64) -> Option<Error> {
        let mut state = self.state.lock();
        if state.error.unreported.is_some() {
            self.log.forget_unflushed();
        }
        state.error.report(reports)
    }

    /// Notes an error for the next flush if the partition was truncated and no other error is
    /// pending. Returns whether it has noted one.
    #[cold]
    fn note_truncation(&self, state: &mut State) -> bool {
        let error = self
            .log
            .cut_since(state.truncations)
            .filter(|_| state.error.unreported.is_none());
        error
            .inspect(|error| self.note_error(state, error))
            .is_some()
    }

    /// Whether the partition was closed or deleted, and all errors were reported.
    #[inline(always)]
    fn can_be_forgotten(&self) -> bool {
        self.log.is_closed() && self.has_reported_all()
    }

    #[cold]
    fn has_reported_all(&self) -> bool {
        let is_idle = |state: &State| {
            state.sent.is_none() && state.in_flight.is_none() && state.error.unreported.is_none()
        };
        self.log.wait_for_close();
        let Some(mut state) = self.state.try_lock() else {
            return false;
        };
        !self.note_truncation(&mut state) && is_idle(&state)
    }

    /// Adds a small record to a lingering batch, if it fits and no error is pending. This never
    /// waits, so the caller may hold the producer's lock.
    #[inline(always)]
    fn try_push(&self, record: &Record<'_>, batch_bytes: usize) -> Option<Receipt> {
        if self.options.linger.is_zero() || record.bytes_len() > SMALL_RECORD_LEN {
            return None;
        }
        let log = self.log.local_log()?;
        if record.key.is_none() && log.settings.needs_keys() {
            return None;
        }
        let (mut state, timer) = (self.state.try_lock()?, self.options.broker.timer());
        let has_room = state.batch.framed_len() + record.framed_len_max()
            < batch_bytes.min(log.settings.batch_bytes_max());
        // If `sent` is set, the batch's first record has already scheduled the append.
        let sent = state
            .sent
            .as_ref()
            .filter(|_| {
                has_room && state.error.unreported.is_none() && !log.health.refuses_writes()
            })?
            .clone();
        let number = state.batch.len() as u32;
        state.batch.push_at(record, timer.clock.timestamp());
        Some(Receipt::pending(sent, number))
    }

    /// Appends the record at once, or lets it wait for others until the batch is full or the linger
    /// is over.
    #[inline(always)]
    fn push(self: &Arc<Self>, record: &Record<'_>, share: usize) -> Result<Receipt> {
        let batch_bytes = self.options.batch_bytes.min(share);
        let (record_len, len_max) = (record.framed_len_max(), self.log.batch_bytes_max());
        let lingers = !self.options.linger.is_zero() && record_len < batch_bytes.min(len_max);
        // Check a record that may be invalid now, so that it cannot make a whole batch fail. In a
        // cluster, that failure would also stop all later records.
        if record.key.is_none() && self.log.needs_keys() || record_len > len_max {
            self.log.check_record(record)?;
        }
        self.log.wait_for_queue_room(self.options.block_max)?;
        let mut blocked_since = None;
        let mut state = loop {
            let mut state = self.state.lock();
            if let Some(error) = &state.error.unreported {
                let message = format!(
                    "an earlier record failed, and `flush` has to report it first: {error}"
                );
                return Err(error.restate(error.kind(), message));
            }
            state.share = share;
            if !lingers && state.sent.is_none() {
                state.batch.push(record);
                let result = self
                    .log
                    .try_store(&mut state.batch, self.options.compression);
                // Unless it was stored, the batch still has the record.
                state.clear();
                if let Some(records) = result? {
                    drop(state);
                    self.log.wake_readers();
                    return Ok(self.log.receipt(self.durability(), records));
                }
            }
            // Checked under the lock: the producer forgets the batch of a closed partition, and no
            // flush would find a record that is added afterwards.
            self.log.check_not_closed()?;
            let len = state.batch.framed_len();
            if state.sent.is_none() || (len < batch_bytes && len + record_len <= len_max) {
                break state;
            }
            self.wait_for_room(state, *blocked_since.get_or_insert_with(Instant::now))?;
        };
        let timer = self.options.broker.timer();
        let number = state.batch.len() as u32;
        state.batch.push_at(record, timer.clock.timestamp());
        let sent = state
            .sent
            .clone()
            .unwrap_or_else(|| self.begin(&mut state, lingers));
        // Append now if the batch is full or should not linger. A closed timer would never do it.
        if state.batch.framed_len() >= batch_bytes || timer.is_closed() || !lingers && number == 0 {
            self.append_soon(state);
        }
        Ok(Receipt::pending(sent, number))
    }

    fn begin(self: &Arc<Self>, state: &mut State, lingers: bool) -> Arc<SentBatch> {
        if lingers && state.linger.due().is_none() {
            let ProducerOptions { broker, linger, .. } = &self.options;
            state.linger.set_after(broker.timer(), *linger, self);
        }
        let sent = SentBatch {
            open: self.clone(),
            result: Promise::default(),
            schedule: Once::new(),
        };
        state.lingering = self.log.note_lingering();
        state.sent.insert(Arc::new(sent)).clone()
    }

    /// Appends the open batch. If that would have to wait for the disk, this leaves it to the
    /// background thread, and returns the batch.
    fn append_soon(&self, state: MutexGuard<'_, State>) -> Option<Arc<SentBatch>> {
        let sent = state.sent.clone()?;
        if self.try_append(state) {
            return None;
        }
        let upkeep = self.options.broker.upkeep();
        sent.schedule
            .call_once(|| upkeep.add(Duration::ZERO, Arc::downgrade(&sent)));
        if upkeep.is_closed() || upkeep.maintenance == Maintenance::Manual {
            // No background thread will append the batch.
            self.append();
        }
        Some(sent)
    }

    /// Appends the open batch, and waits for the disk if it has to.
    fn append(&self) {
        while !self.try_append(self.state.lock()) {
            if let Err(error) = self.log.make_room() {
                self.fail(error);
            }
        }
    }

    /// Begins a flush. Returns the last batch that had no result yet, and the count of errors that
    /// were reported so far.
    fn append_last(&self) -> (Option<Arc<SentBatch>>, u64) {
        let state = self.state.lock();
        let before = (
            state.sent.clone().or_else(|| state.in_flight.clone()),
            state.error.reports,
        );
        self.append_soon(state);
        before
    }

    /// Stores the open batch, or sends it to its leader. Returns `false` if that would have to wait
    /// for the disk.
    fn try_append(&self, mut state: MutexGuard<'_, State>) -> bool {
        let State {
            batch,
            sent: Some(sent),
            error,
            ..
        } = &mut *state
        else {
            return true;
        };
        let done = || match &error.unreported {
            // The previous batch has failed in flight, and this one must not overtake it.
            Some(error) => Err(error.clone()),
            None => Ok(sent.clone() as Arc<dyn Done>),
        };
        match self.log.hand_over(batch, self.options.compression, done) {
            Ok(Handover::Stored(records)) => self.complete(state, Ok(records)),
            Ok(Handover::InFlight) => state.in_flight = state.end_batch(),
            Ok(Handover::NoRoom) => return false,
            Err(error) => self.complete(state, Err(error)),
        }
        true
    }

    /// Gives the receipts the result of the batch, and empties the batch.
    fn complete(&self, mut state: MutexGuard<'_, State>, result: Result<Appended>) {
        let Some(sent) = state.end_batch() else {
            return;
        };
        if let Err(error) = &result {
            self.note_error(&mut state, error);
        }
        drop(state);
        self.log.wake_readers();
        sent.result.set(result);
    }

    /// Waits until the open batch, which is full, is in the log or on its way to the leader.
    #[cold]
    fn wait_for_room(&self, state: MutexGuard<'_, State>, blocked_since: Instant) -> Result<()> {
        let Some(sent) = self.append_soon(state) else {
            return Ok(());
        };
        let block_max = self.options.block_max;
        let left = block_max.saturating_sub(blocked_since.elapsed());
        if sleep_until(Some(left), |waker| sent.result.wait(Some(waker)).map(drop)).is_none() {
            bail!(
                BufferFull,
                "the disk is behind, and {block_max:?} were not enough to catch up: see `block_max`"
            );
        }
        Ok(())
    }
}

/// On the timer: appends the batch when its linger is over.
impl Work for OpenBatch {
    fn run(self: Arc<Self>) {
        // The batch that scheduled this call may have been appended when it was full. Then the next
        // batch is appended early, which does no harm.
        let mut state = self.state.lock();
        state.linger.clear_if_due(self.options.broker.clock().now());
        self.append_soon(state);
    }

    fn fail(&self, error: Error) {
        self.complete(self.state.lock(), Err(error));
    }
}

/// On the upkeep thread: appends the batch, and waits for the disk if necessary.
impl Work for SentBatch {
    fn run(self: Arc<Self>) {
        if self.result.get().is_none() {
            self.open.append();
        }
    }

    fn fail(&self, error: Error) {
        self.open.fail(error);
    }
}

/// Receives the leader's response.
impl Done for SentBatch {
    fn failed(&self, error: &Error) {
        self.open.note_error(&mut self.open.state.lock(), error);
    }

    fn done(&self, result: Result<Range<u64>>) {
        let result = result.map(|offsets| Appended {
            offset: offsets.start,
            next_offset: offsets.end,
            truncations: 0,
        });
        let is_this = |last: &mut Arc<Self>| std::ptr::eq(&**last, self);
        let last = self.open.state.lock().in_flight.take_if(is_this);
        self.result.set(result);
        drop(last);
    }
}

impl Pending<Stored> for SentBatch {
    fn finish(&self, number: u32, waker: Option<&Waker>) -> Result<Option<Stored>> {
        if self.result.get().is_none() {
            self.open.log.check_process()?;
            match waker {
                None => self.open.append(),
                Some(_) => _ = self.open.append_soon(self.open.state.lock()),
            }
            if self.result.wait(waker).is_none() {
                return Ok(None);
            }
        }
        let batch = self.result.get().expect("the batch was appended").clone()?;
        let offset = batch.offset + u64::from(number);
        let records = Appended {
            offset,
            next_offset: offset + 1,
            ..batch
        };
        self.open
            .log
            .receipt(self.open.durability(), records)
            .finish(waker)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicOptions;

    #[test]
    fn a_batch_that_waits_for_the_disk_is_scheduled_once() -> Result<()> {
        let (disk, gate) = (crate::sys::disk::SimDisk::new(1), Arc::new(Mutex::new(())));
        let broker = Broker::options()
            .unsynced_bytes_max(64 << 10)
            .open_in(disk.root())?;
        let topic = broker.create_topic("t", TopicOptions::new())?;
        let producer = broker.producer().block_max(Duration::ZERO).build()?;
        producer.send(&topic, Record::new("first"))?.wait()?;
        let (_closed, passed) = (gate.lock(), gate.clone());
        disk.on_sync(move || drop(passed.lock()));
        assert!(
            (0..1000)
                .filter(|_| producer.send(&topic, Record::new(&[0; 1000])).is_err())
                .count()
                > 100
        );
        let sent = producer
            .inner
            .partitions
            .lock()
            .batches()
            .find_map(|open| open.state.lock().sent.clone());
        assert_eq!(sent.as_ref().map(Arc::weak_count), Some(1));
        Ok(())
    }

    #[test]
    fn large_records_leave_no_memory_behind() -> Result<()> {
        let broker = Broker::options().open_in_memory()?;
        let topic = broker.create_topic("t", TopicOptions::new())?;
        let producer = broker.producer().buffer_bytes(64 << 10).build()?;
        for (len, is_stored) in [(900_000, true), (20 << 20, false)] {
            assert_eq!(
                producer.send(&topic, Record::new(&vec![7; len])).is_ok(),
                is_stored
            );
            assert!(
                producer.inner.partitions.lock().batches().all(|open| open
                    .state
                    .lock()
                    .batch
                    .capacity()
                    <= 64 << 10)
            );
        }
        Ok(())
    }
}
