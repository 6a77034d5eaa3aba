//! Runs the functions of a process without a broker.

use super::operator::{Arrival, Failure, Functions, Operator, Outcome, catch_failure};
use super::output::{Output, Sink};
use super::process::raise;
use super::state::{State, Store, round_trip};
use super::windows::{Window, Windows};
use super::{BoxError, EventTime};
use crate::broker::topology::TaskTime;
use crate::record::{AsRecord, Batch, Record, RecordRef, Records, Timestamp, TopicPartition};
use crate::{Error, ErrorKind, Result};
use serde::Deserialize;
use std::time::Duration;

/// Tests the functions of a process without a broker, a disk or a clock.
///
/// The driver handles records one by one, in the order in which they are sent. Send them in the
/// order of their times to get the same results as a process. After each record, the state of its
/// key is stored and read back, as in a restart.
///
/// ```
/// use annals::streams::{Output, TestDriver};
/// use annals::{Record, RecordRef};
///
/// fn count(count: &mut u64, order: &RecordRef<'_>, output: &mut Output<'_>) {
///     *count += 1;
///     let customer = order.key().unwrap_or_default();
///     output.send("counts", Record::new(&count.to_string()).key(customer));
/// }
///
/// let mut test = TestDriver::new(count);
/// test.send("orders", Record::new("a book").key("alice"));
/// test.send("orders", Record::new("a pen").key("bob"));
/// let sent = test.send("orders", Record::new("a lamp").key("alice"));
/// assert_eq!((&*sent[0].topic, sent[0].value.as_deref()), ("counts", Some(&b"2"[..])));
/// assert_eq!(test.state("bob"), Some(&1));
/// ```
#[doc(alias = "TopologyTestDriver")]
pub struct TestDriver<'f, S> {
    functions: Functions<'f, S>,
    event_time: Option<EventTime>,
    operator: Operator<S>,
    next_offset: u64,
    /// The timestamp of a record that has none.
    last_time: Timestamp,
}

impl<'f, S: State> TestDriver<'f, S> {
    /// Creates a driver for the function that [`build`](super::ProcessOptions::build) would get.
    pub fn new<R: Outcome>(
        function: impl FnMut(&mut S, &RecordRef<'_>, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        let functions = Functions::new(function);
        Self {
            operator: Operator::new(Store::new(), TaskTime::default(), &functions),
            functions,
            event_time: None,
            next_offset: 0,
            last_time: Timestamp::default(),
        }
    }

    /// As [`ProcessOptions::event_time`](super::ProcessOptions::event_time).
    #[must_use]
    pub fn event_time(
        mut self,
        function: impl Fn(&RecordRef<'_>) -> Result<Timestamp, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.event_time = Some(std::sync::Arc::new(function));
        self
    }

    /// As [`ProcessOptions::grace`](super::ProcessOptions::grace).
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.functions.grace = grace;
        self
    }

    /// As [`Process::on_timer`](super::Process::on_timer).
    #[must_use]
    pub fn on_timer<R: Outcome>(
        mut self,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_timer(function);
        self
    }

    /// As [`Process::on_time`](super::Process::on_time).
    #[must_use]
    pub fn on_time<R: Outcome>(
        mut self,
        interval: Duration,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_time(interval, function);
        self
    }

    /// Calls the functions for a record of `topic`, and returns the results.
    ///
    /// Timers that are due fire first. A record without a timestamp gets the timestamp of the
    /// previous record.
    ///
    /// # Panics
    /// If a function fails. [`try_send`](Self::try_send) returns the error instead.
    #[track_caller]
    pub fn send(&mut self, topic: &str, record: impl AsRecord) -> Vec<TestOutput> {
        match self.try_send(topic, record) {
            Ok(sent) => sent,
            Err(error) => panic!("{error}"),
        }
    }

    /// Like [`send`](Self::send), but returns the error of a function.
    ///
    /// # Errors
    /// What a poll would return: the error of a function, or a state that cannot be stored.
    pub fn try_send(&mut self, topic: &str, record: impl AsRecord) -> Result<Vec<TestOutput>> {
        let records = record.with_record(|record| self.store(topic, record))?;
        let record = records.first().expect("the batch has one record");
        let mut sent = Vec::new();
        self.handle(&record, &mut sent).map_err(raise)?;
        Ok(sent)
    }

    /// The record as a process would read it.
    fn store(&mut self, topic: &str, record: &Record<'_>) -> Result<Records> {
        self.last_time = record.timestamp.unwrap_or(self.last_time);
        let mut batch = Batch::new();
        batch.push(&record.timestamp(self.last_time));
        batch.encoded()?;
        let bytes = batch.framed(self.next_offset).to_vec().into();
        self.next_offset += 1;
        Records::decode(&TopicPartition::from((topic, 0)), &bytes, 0)
    }

    fn handle(
        &mut self,
        record: &RecordRef<'_>,
        sent: &mut Vec<TestOutput>,
    ) -> Result<(), Failure> {
        let time = match &self.event_time {
            Some(event_time) => catch_failure(|| event_time(record))?,
            None => record.timestamp(),
        };
        self.fire_due(time, sent)?;
        let arrival = Arrival::at(time);
        let Self {
            operator,
            functions,
            ..
        } = self;
        operator.handle(record, time, arrival, functions, Sink::Test(sent))?;
        let index = operator.store.find_or_insert(functions.key_of(record));
        let (key, state, _) = operator.store.touch(index);
        *state = round_trip(key, state)?;
        Ok(())
    }

    fn fire_due(&mut self, time: Timestamp, sent: &mut Vec<TestOutput>) -> Result<(), Failure> {
        while let Some(due) = self.operator.due(Some(time), &self.functions) {
            self.operator
                .fire(due, &mut self.functions, Sink::Test(sent))?;
        }
        Ok(())
    }

    /// Advances event time without a record, and returns the results of the timers.
    ///
    /// # Panics
    /// If a function fails.
    pub fn advance_time(&mut self, time: Timestamp) -> Vec<TestOutput> {
        self.last_time = self.last_time.max(time);
        let mut sent = Vec::new();
        match self.fire_due(time, &mut sent) {
            Ok(()) => sent,
            Err(failure) => panic!("{}", failure.error),
        }
    }

    /// The state of a key. `None`: there was no record with this key.
    pub fn state(&self, key: &(impl AsRef<[u8]> + ?Sized)) -> Option<&S> {
        self.operator.store.get(key.as_ref())
    }
}

impl<'f, A> TestDriver<'f, Windows<A>> {
    /// As [`Process::on_window`](super::Process::on_window).
    #[must_use]
    pub fn on_window<R: Outcome>(
        mut self,
        function: impl FnMut(&[u8], Window<A>, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_window(function);
        self
    }
}

debug!(<S> TestDriver<'_, S>, |test| next_offset: test.next_offset);

/// A record that a function has sent in a test. See [`TestDriver`].
///
#[doc = example!(count)]
/// let sent = TestDriver::new(count).send("orders", Record::new("a book")).remove(0);
/// assert_eq!((&*sent.topic, sent.value), ("counts", Some(b"1".to_vec())));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TestOutput {
    /// The topic that it was sent to.
    pub topic: String,
    /// The key, if it has one.
    pub key: Option<Vec<u8>>,
    /// The value. `None` is a tombstone.
    pub value: Option<Vec<u8>>,
    /// The names and values of the headers that the function has given to it.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    /// The time of the event.
    pub timestamp: Timestamp,
}

impl TestOutput {
    pub(super) fn new(topic: &str, record: &Record<'_>) -> Self {
        let record = crate::RecordBuf::from(*record);
        Self {
            topic: topic.to_owned(),
            key: record.key,
            value: record.value,
            headers: record.headers,
            timestamp: record.timestamp.unwrap_or_default(),
        }
    }

    /// Decodes the value from JSON. A tombstone counts as `null`.
    ///
    /// # Errors
    /// `InvalidRecord` if the value is not JSON of this type.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T> {
        serde_json::from_slice(self.value.as_deref().unwrap_or(b"null")).map_err(|cause| {
            Error::with_source(
                ErrorKind::InvalidRecord,
                "the result does not decode",
                cause,
            )
        })
    }
}
