//! Results: the handle through which a function sends them, and the outbox in which they wait for
//! their checkpoint.

use super::appender::Appender;
use super::operator::Failure;
use super::test_driver::TestOutput;
use crate::broker::partition::Partition;
use crate::broker::topic::{Topic, dead_letter};
use crate::broker::topology::headers::SOURCE_HEADER;
use crate::broker::topology::{Moment, Phase};
use crate::record::{
    AsRecord, Batch, BatchMark, BatchProducer, Header, Record, RecordRef, Timestamp,
};
use crate::{Broker, Error, ErrorKind, Result, TypedTopic};
use indexmap::IndexMap;
use std::collections::BTreeMap;

/// The prefix of the names of the headers that annals adds.
const INTERNAL_HEADER_PREFIX: &str = "annals.";

/// Results are appended in batches of about this size.
pub(super) const BATCH_BYTES: usize = 64 << 10;

/// The largest result or state. It has to fit into a checkpoint together with its headers.
pub(super) const RECORD_BYTES_MAX: usize = 63 << 20;

/// The results of one task since its last checkpoint.
pub(super) struct Outbox {
    broker: Broker,
    partition: u32,
    /// Begins with `PROCESS PARTITION `. The rest is written anew for each result.
    source: Vec<u8>,
    source_prefix_len: usize,
    topics: IndexMap<String, OutputTopic>,
    /// The index in `topics` that was used last.
    last_topic: usize,
    totals: Totals,
    /// How to undo the results of the current call, if that may be needed.
    undo: Option<(Totals, Vec<Undo>)>,
}

#[derive(Clone, Copy)]
struct Totals {
    /// The number of the next result.
    result_count: u64,
    first_moment: Option<Moment>,
    bytes: usize,
}

struct Undo {
    topic: usize,
    partition: u32,
    batch_count: usize,
    last_batch: Option<BatchMark>,
}

struct OutputTopic {
    topic: Topic,
    partitions: BTreeMap<u32, Destination>,
}

/// The results for one partition.
pub(super) struct Destination {
    pub(super) log: Partition,
    /// Each batch, with the number of its first result.
    pub(super) batches: Vec<(u64, Batch)>,
}

impl Destination {
    pub(super) fn new(log: Partition) -> Self {
        Self {
            log,
            batches: Vec::new(),
        }
    }

    /// Adds a result whose size was checked.
    #[inline]
    fn push(&mut self, number: u64, record: &Record<'_>) {
        let len_max = BATCH_BYTES.min(self.log.batch_bytes_max());
        let record_len = record.framed_len_max();
        match self.batches.last_mut() {
            Some((_, batch)) if batch.framed_len() + record_len <= len_max => batch.push(record),
            _ => {
                let mut batch = Batch::unlimited();
                batch.push(record);
                self.batches.push((number, batch));
            }
        }
    }

    /// Begins to append the results to their partition. `task_id` is as for
    /// [`BatchProducer::of_task`].
    pub(super) fn send(self, task_id: u64) -> Result<Appender> {
        let mut appender = Appender::new(self.log);
        for (number, batch) in self.batches {
            appender.append_results(batch, BatchProducer::of_task(task_id, number))?;
        }
        Ok(appender)
    }
}

impl Outbox {
    pub(super) fn new(broker: &Broker, process: &str, partition: u32, result_count: u64) -> Self {
        let source = format!("{process} {partition} ").into_bytes();
        Self {
            broker: broker.clone(),
            partition,
            source_prefix_len: source.len(),
            source,
            topics: IndexMap::new(),
            last_topic: 0,
            totals: Totals {
                result_count,
                first_moment: None,
                bytes: 0,
            },
            undo: None,
        }
    }

    /// `PROCESS PARTITION`: the part of the source header that identifies this task.
    pub(super) fn task(&self) -> &[u8] {
        &self.source[..self.source_prefix_len - 1]
    }

    pub(super) fn result_count(&self) -> u64 {
        self.totals.result_count
    }

    pub(super) fn first_moment(&self) -> Option<Moment> {
        self.totals.first_moment
    }

    pub(super) fn bytes(&self) -> usize {
        self.totals.bytes
    }

    /// Removes and returns all results.
    pub(super) fn take(&mut self) -> Vec<Destination> {
        self.totals.first_moment = None;
        self.totals.bytes = 0;
        let topics = self.topics.drain(..);
        let destinations = topics.flat_map(|(_, topic)| topic.partitions.into_values());
        destinations
            .filter(|destination| !destination.batches.is_empty())
            .collect()
    }

    fn begin_undo(&mut self) {
        let (totals, steps) = self.undo.get_or_insert_with(|| (self.totals, Vec::new()));
        *totals = self.totals;
        steps.clear();
    }

    /// Discards the results since [`Outbox::begin_undo`].
    fn undo(&mut self) {
        let Some((totals, steps)) = self.undo.take() else {
            return;
        };
        self.totals = totals;
        for step in steps.into_iter().rev() {
            let partitions = &mut self.topics[step.topic].partitions;
            let destination = partitions
                .get_mut(&step.partition)
                .expect("it has a result");
            destination.batches.truncate(step.batch_count);
            if let Some(((_, batch), mark)) = destination.batches.last_mut().zip(step.last_batch) {
                batch.rewind(mark);
            }
        }
    }

    fn find_topic(&mut self, name: &str) -> Result<usize> {
        let last = self.topics.get_index(self.last_topic);
        if last.is_some_and(|(last, _)| last == name) {
            return Ok(self.last_topic);
        }
        if !self.topics.contains_key(name) {
            let topic = self.broker.topic(name)?;
            topic.ensure_not_internal()?;
            let partitions = BTreeMap::new();
            self.topics
                .insert(name.to_owned(), OutputTopic { topic, partitions });
        }
        self.last_topic = self.topics.get_index_of(name).expect("it was inserted");
        Ok(self.last_topic)
    }

    fn add(&mut self, topic: &str, record: &Record<'_>, moment: Moment) -> Result<()> {
        let index = self.find_topic(topic)?;
        let OutputTopic { topic, partitions } = &mut self.topics[index];
        let partition = match record.key {
            Some(key) => topic.partition_for_key(key),
            None => self.partition % topic.partition_count(),
        };
        let destination = match partitions.get_mut(&partition) {
            Some(destination) => destination,
            None => {
                let destination = Destination::new(topic.partition(partition)?);
                partitions.entry(partition).or_insert(destination)
            }
        };
        ensure_fits(record, &destination.log)?;
        if let Some((_, steps)) = &mut self.undo {
            steps.push(Undo {
                topic: index,
                partition,
                batch_count: destination.batches.len(),
                last_batch: destination.batches.last().map(|(_, batch)| batch.mark()),
            });
        }

        let mut digits = itoa::Buffer::new();
        self.source.truncate(self.source_prefix_len);
        let number = digits.format(self.totals.result_count);
        self.source.extend_from_slice(number.as_bytes());
        self.source.push(b' ');
        let time = digits.format(moment.time.as_millis());
        self.source.extend_from_slice(time.as_bytes());
        if moment.phase == Phase::Timers {
            self.source.push(b't');
        }
        let source = [Header::new(SOURCE_HEADER, &self.source)];
        let mut others = user_headers(record).peekable();
        if others.peek().is_none() {
            destination.push(self.totals.result_count, &record.headers(&source));
        } else {
            let headers: Vec<_> = source.into_iter().chain(others).collect();
            destination.push(self.totals.result_count, &record.headers(&headers));
        }

        self.totals.result_count += 1;
        self.totals.first_moment.get_or_insert(moment);
        self.totals.bytes += record.bytes_len() + SOURCE_HEADER.len() + self.source.len();
        Ok(())
    }
}

/// The headers of a result, without the source header from an upstream process.
fn user_headers<'a>(record: &Record<'a>) -> impl Iterator<Item = Header<'a>> + use<'a> {
    let headers = record.headers.iter().copied();
    headers.filter(|header| header.name != SOURCE_HEADER)
}

/// Fails unless the partition accepts this result. Only the user's own bytes count, so a record
/// that fits into an input also fits into an output with the same limit.
fn ensure_fits(record: &Record<'_>, log: &Partition) -> Result<()> {
    let mut len = record.key.map_or(0, <[u8]>::len) + record.value.map_or(0, <[u8]>::len);
    for header in record.headers {
        if !header.name.starts_with(INTERNAL_HEADER_PREFIX) {
            len += header.name.len() + header.value.map_or(0, <[u8]>::len);
        }
    }
    let len_max = log.batch_bytes_max().min(RECORD_BYTES_MAX);
    if len > len_max || record.bytes_len() > RECORD_BYTES_MAX {
        bail!(
            TooLarge,
            "a result for {} has {len} bytes, and the limit is {len_max} (`batch_bytes_max`)",
            log.id()
        );
    }
    if record.key.is_none() && log.needs_keys() {
        bail!(
            InvalidInput,
            "a result for {} has no key, and the topic is compacted by key",
            log.id()
        );
    }
    Ok(())
}

/// Where results go.
pub(super) enum Sink<'a> {
    Outbox(&'a mut Outbox),
    Test(&'a mut Vec<TestOutput>),
}

impl Sink<'_> {
    pub(super) fn reborrow(&mut self) -> Sink<'_> {
        match self {
            Self::Outbox(outbox) => Sink::Outbox(outbox),
            Self::Test(sent) => Sink::Test(sent),
        }
    }

    /// Marks the point that [`Sink::undo`] returns to.
    pub(super) fn begin_undo(&mut self) {
        if let Self::Outbox(outbox) = self {
            outbox.begin_undo();
        }
    }

    pub(super) fn undo(&mut self) {
        if let Self::Outbox(outbox) = self {
            outbox.undo();
        }
    }
}

/// The handle through which the function of a process sends results and sets timers.
///
#[doc = example!()]
/// fn drop_empty(_: &mut (), record: &RecordRef<'_>, output: &mut Output<'_>) {
///     if !record.value().is_empty() {
///         output.send("clean", record);
///     }
/// }
/// let mut test = TestDriver::new(drop_empty);
/// assert_eq!(["42", ""].map(|value| test.send("raw", Record::new(value)).len()), [1, 0]);
#[doc = example!(end)]
pub struct Output<'a> {
    sink: Sink<'a>,
    /// The timestamp of a result that has none.
    pub(super) timestamp: Timestamp,
    moment: Moment,
    is_late: bool,
    /// The timer of the key.
    pub(super) timer: Option<Timestamp>,
    /// The first error of `send`. The call fails with it.
    error: Option<Error>,
    /// A failure of the disk or the broker. The record is not the cause, so no policy skips it.
    storage_error: Option<Error>,
}

impl<'a> Output<'a> {
    #[inline]
    pub(super) fn new(
        sink: Sink<'a>,
        timestamp: Timestamp,
        moment: Moment,
        is_late: bool,
        timer: Option<Timestamp>,
    ) -> Self {
        Self {
            sink,
            timestamp,
            moment,
            is_late,
            timer,
            error: None,
            storage_error: None,
        }
    }

    /// Combines what the function has returned with the errors of `send`. Returns the key's timer.
    #[inline]
    pub(super) fn finish(self, called: Result<(), Failure>) -> Result<Option<Timestamp>, Failure> {
        if let Some(error) = self.storage_error {
            return Err(error.into());
        }
        if let Some(error) = self.error {
            return Err(Failure::returned(error.into()));
        }
        called.map(|()| self.timer)
    }

    /// Sends the dead letter of a record. The size limit of a result ignores the `annals.` headers,
    /// so the letter usually fits. If the topic refuses it, it is shortened or given a key.
    pub(super) fn send_dead_letter(&mut self, topic: &str, record: &RecordRef<'_>, reason: &str) {
        let Err(error) = self.try_send(topic, dead_letter(record, reason)) else {
            return;
        };
        if let Sink::Outbox(outbox) = &self.sink
            && let Some(output) = outbox.topics.get(topic)
        {
            self.send(topic, output.topic.fitting_dead_letter(record, reason));
        } else {
            self.error.get_or_insert(error);
        }
    }

    /// Sends a record to an existing topic, to the partition of its key.
    ///
    /// The topic is a [`Topic`] or its name. Without a key, the record goes to the partition with
    /// the number of the input partition, modulo the topic's partition count. Without a timestamp,
    /// it gets the event time of the record that the function handles, or the time of the timer.
    ///
    /// If the topic refuses the record, the call of the function fails as if it had returned the
    /// error of [`try_send`](Self::try_send).
    ///
    #[doc = example!()]
    /// let mut test = TestDriver::new(|_: &mut (), order, output| {
    ///     output.send("lengths", Record::new(&order.value().len().to_string()));
    /// });
    /// assert_eq!(test.send("orders", Record::new("42"))[0].topic, "lengths");
    #[doc = example!(end)]
    pub fn send(&mut self, topic: &(impl AsRef<str> + ?Sized), record: impl AsRecord) {
        if let Err(error) = self.try_send(topic, record) {
            self.error.get_or_insert(error);
        }
    }

    /// Sends an event of the program's own type, as [`send`](Self::send) does.
    ///
    #[doc = example!(broker)]
    /// let totals = broker.create_topic("totals", TopicOptions::new())?.typed::<u64>();
    /// let mut test = TestDriver::new(|total: &mut u64, order, output| {
    ///     *total += order.json::<u64>()?;
    ///     output.send_event(&totals, "all", total);
    ///     Ok::<(), Error>(())
    /// });
    /// assert_eq!(test.send("orders", Record::new("42"))[0].json::<u64>()?, 42);
    #[doc = example!(end)]
    pub fn send_event<T>(&mut self, topic: &TypedTopic<T>, key: impl AsRef<[u8]>, event: &T) {
        match topic.encode(event) {
            Ok(record) => self.send(topic.name(), record.key(key)),
            Err(error) => drop(self.error.get_or_insert(error)),
        }
    }

    /// Like [`send`](Self::send), but lets the function react if the topic refuses the record.
    ///
    /// # Errors
    /// - `NotFound`: there is no such topic.
    /// - `TooLarge`: key, value and headers together exceed its `batch_bytes_max`.
    /// - `InvalidInput`: the topic is compacted and the record has no key, or the topic is
    ///   internal.
    pub fn try_send(
        &mut self,
        topic: &(impl AsRef<str> + ?Sized),
        record: impl AsRecord,
    ) -> Result<()> {
        record.with_record(|record| self.add(topic.as_ref(), record))
    }

    fn add(&mut self, topic: &str, record: &Record<'_>) -> Result<()> {
        let record = record.timestamp(record.timestamp.unwrap_or(self.timestamp));
        let added = match &mut self.sink {
            Sink::Outbox(outbox) => outbox.add(topic, &record, self.moment),
            Sink::Test(sent) => {
                sent.push(TestOutput::new(topic, &record));
                Ok(())
            }
        };
        added.inspect_err(|error| {
            use ErrorKind::{InvalidInput, NotFound, TooLarge};
            if !matches!(error.kind(), NotFound | TooLarge | InvalidInput) {
                self.storage_error.get_or_insert_with(|| error.clone());
            }
        })
    }

    /// Asks for a call of [`on_timer`](super::Process::on_timer) for this key at an event time.
    ///
    /// A key has one timer, so this replaces an earlier one. It is stored with the state. If the
    /// time has passed already, the timer fires right after this call.
    ///
    #[doc = example!(seconds)]
    /// // An alarm comes when a sensor has been silent for a minute.
    /// let test = TestDriver::new(|_: &mut (), reading, output| {
    ///     output.set_timer(reading.timestamp() + Duration::from_secs(60));
    /// });
    /// let mut test = test.on_timer(|sensor, _, _, output| {
    ///     output.send("alarms", Record::new(sensor));
    /// });
    /// test.send("readings", Record::new("-18").key("freezer").timestamp(second(0)));
    /// test.send("readings", Record::new("-18").key("freezer").timestamp(second(50)));
    /// assert_eq!(test.advance_time(second(109)).len(), 0);
    /// assert_eq!(test.advance_time(second(110)).len(), 1);
    #[doc = example!(end)]
    pub fn set_timer(&mut self, time: Timestamp) {
        self.timer = Some(time);
    }

    /// Removes the timer of this key, if it has one.
    pub fn cancel_timer(&mut self) {
        self.timer = None;
    }

    /// Whether the record or window is late: its event time is before the watermark.
    ///
    /// Timers up to a later time may have fired already, or later records have been handled. A
    /// window is late if it was opened by late records. The same window may have been sent before,
    /// and now contains only the late records. [`grace`](super::ProcessOptions::grace) delays
    /// timers and windows for such records.
    ///
    #[doc = example!(seconds)]
    /// let mut test = TestDriver::new(|_: &mut (), click, output| {
    ///     output.send(if output.is_late() { "late" } else { "in-time" }, click);
    /// });
    /// test.send("clicks", Record::new("home").timestamp(second(60)));
    /// assert_eq!(test.send("clicks", Record::new("cart").timestamp(second(59)))[0].topic, "late");
    #[doc = example!(end)]
    pub fn is_late(&self) -> bool {
        self.is_late
    }
}

debug!(Output<'_>, |output| time: output.timestamp);
