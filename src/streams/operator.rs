//! The user's functions, and the rules for calling them for records, timers and ticks.
//!
//! Nothing here knows of partitions or checkpoints, so a process and a test driver share it.

use super::BoxError;
use super::output::{Output, Sink};
use super::report::{Incident, Incidents};
use super::state::{State, Store, check, is_small};
use super::windows::{Window, Windows};
use crate::broker::topology::{Latest, Moment, Phase, TaskTime};
use crate::record::{RecordRef, Timestamp};
use crate::sys::clock::millis;
use crate::{Error, ErrorKind, Result};
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

/// After this many calls of `on_time` without a record, the interval between the calls doubles. So
/// a jump of the time by years costs thousands of calls, and not millions.
const TICKS_PER_STRIDE: i64 = 1024;

/// What a function of a process returns: `()`, or a `Result` with any error.
///
#[doc = example!()]
/// fn sum(sum: &mut u64, order: &RecordRef<'_>, _: &mut Output<'_>) -> Result<()> {
///     *sum += order.json::<u64>()?;
///     Ok(())
/// }
/// assert!(TestDriver::new(sum).try_send("orders", Record::new("three")).is_err());
#[doc = example!(end)]
pub trait Outcome {
    /// The outcome as a `Result`.
    ///
    /// # Errors
    /// The error of the function.
    fn into_result(self) -> Result<(), BoxError>;
}

impl Outcome for () {
    #[inline]
    fn into_result(self) -> Result<(), BoxError> {
        Ok(())
    }
}

impl<E: Into<BoxError>> Outcome for Result<(), E> {
    #[inline]
    fn into_result(self) -> Result<(), BoxError> {
        self.map_err(Into::into)
    }
}

/// What a process does with a record for which its function fails.
///
#[doc = example!(orders)]
/// broker.create_topic("bad-orders", TopicOptions::new())?;
/// let sum = |sum: &mut u64, order: &RecordRef<'_>, _: &mut Output<'_>| {
///     *sum += order.json::<u64>()?;
///     Ok::<(), Error>(())
/// };
/// let process = broker.process("sum").from(["orders"]).build(sum)?;
/// let mut process = process.on_error(OnError::DeadLetter("bad-orders".into()));
/// while process.poll(Duration::ZERO)? > 0 {}
/// assert_eq!(broker.topic("bad-orders")?.partition(0)?.log_end_offset(), 3);
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnError {
    /// The partition stops before the record, and tries it again later.
    ///
    /// `poll` returns the error, or propagates the panic. The other partitions continue.
    #[default]
    Stop,
    /// The record is skipped, with a warning through `tracing`.
    Skip,
    /// The record is sent to this topic, exactly once.
    ///
    /// The headers `annals.error`, `annals.error.topic`, `annals.error.partition` and
    /// `annals.error.offset` say why, and where it comes from.
    DeadLetter(String),
}

/// Why a task cannot continue.
pub(super) struct Failure {
    pub(super) error: Error,
    /// The payload, if a function has panicked.
    pub(super) panic: Option<Box<dyn Any + Send>>,
    /// A user's function has failed. All earlier steps of the task have succeeded.
    pub(super) is_of_function: bool,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            error,
            panic: None,
            is_of_function: false,
        }
    }
}

/// Calls a function of the user. The caller adds the location to the error.
#[inline]
pub(super) fn catch_failure<T>(
    function: impl FnOnce() -> Result<T, BoxError>,
) -> Result<T, Failure> {
    match catch_unwind(AssertUnwindSafe(function)) {
        Ok(Ok(value)) => Ok(value),
        Ok(Err(cause)) => Err(Failure::returned(cause)),
        Err(panic) => Err(Failure::panicked(panic)),
    }
}

impl Failure {
    #[cold]
    pub(super) fn returned(cause: BoxError) -> Self {
        let error = match cause.downcast::<Error>() {
            Ok(error) => *error,
            Err(cause) => Error::with_source(ErrorKind::InvalidRecord, "the function fails", cause),
        };
        Self {
            error,
            panic: None,
            is_of_function: true,
        }
    }

    #[cold]
    fn panicked(panic: Box<dyn Any + Send>) -> Self {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied());
        Self {
            error: error!(
                InvalidRecord,
                "the function panics: {}",
                text.unwrap_or("no message")
            ),
            panic: Some(panic),
            is_of_function: true,
        }
    }

    fn at(self, place: impl std::fmt::Display) -> Self {
        Self {
            error: self.error.at(place),
            ..self
        }
    }

    #[cold]
    fn at_record(self, record: &RecordRef<'_>) -> Self {
        let key = record.key().map_or("no key".to_owned(), show_key);
        let place = format!(
            "{} at offset {} ({key})",
            record.topic_partition(),
            record.offset()
        );
        Self {
            error: self.error.at(place).attach(record.detach()),
            ..self
        }
    }
}

pub(super) fn show_key(key: &[u8]) -> String {
    const SHOWN_LEN_MAX: usize = 100;
    let dots = if key.len() > SHOWN_LEN_MAX { "..." } else { "" };
    let shown = &key[..key.len().min(SHOWN_LEN_MAX)];
    format!("key \"{}{dots}\"", shown.escape_ascii())
}

type RecordFunction<'f, S> =
    dyn FnMut(&mut S, &RecordRef<'_>, &mut Output<'_>) -> Result<(), BoxError> + Send + 'f;
type TimeFunction<'f, S> =
    dyn FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> Result<(), BoxError> + Send + 'f;

/// The functions of the user.
pub(super) struct Functions<'f, S> {
    on_record: Box<RecordFunction<'f, S>>,
    on_timer: Option<Box<TimeFunction<'f, S>>>,
    /// With its interval in milliseconds.
    on_time: Option<(i64, Box<TimeFunction<'f, S>>)>,
    /// Computes a key's timer from its state. Windows use this instead of `set_timer`.
    timer_of: Option<fn(&S) -> Option<Timestamp>>,
    on_error: OnError,
    /// Copies a state before each record, unless a failure stops the partition anyway.
    copy_state: Option<fn(&S) -> S>,
    pub(super) grace: Duration,
    /// A state could not be stored. From now on, the state is checked after each record, to find
    /// the record that causes this. See [`Operator::handle`] for the exception.
    pub(super) checks_states: bool,
}

impl<'f, S> Functions<'f, S> {
    pub(super) fn new<R: Outcome>(
        mut function: impl FnMut(&mut S, &RecordRef<'_>, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        Self {
            on_record: Box::new(move |state, record, output| {
                function(state, record, output).into_result()
            }),
            on_timer: None,
            on_time: None,
            timer_of: None,
            on_error: OnError::Stop,
            copy_state: None,
            grace: Duration::ZERO,
            checks_states: false,
        }
    }

    pub(super) fn set_on_timer<R: Outcome>(
        &mut self,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) {
        self.on_timer = Some(boxed(function));
        self.timer_of = None;
    }

    pub(super) fn set_on_time<R: Outcome>(
        &mut self,
        interval: Duration,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) {
        self.on_time = Some((millis(interval).max(1), boxed(function)));
    }

    pub(super) fn set_on_error(&mut self, on_error: OnError)
    where
        S: Clone,
    {
        self.copy_state = (on_error != OnError::Stop).then_some(S::clone);
        self.on_error = on_error;
    }

    pub(super) fn on_error(&self) -> &OnError {
        &self.on_error
    }

    /// Whether it matters which key a record has.
    pub(super) fn is_stateful(&self) -> bool {
        size_of::<S>() > 0 || self.on_timer.is_some()
    }

    /// The key under which the state for a record is kept.
    #[inline]
    pub(super) fn key_of<'r>(&self, record: &RecordRef<'r>) -> &'r [u8] {
        match record.key() {
            Some(key) if self.is_stateful() => key,
            _ => &[],
        }
    }

    pub(super) fn uses_time(&self) -> bool {
        self.on_timer.is_some() || self.on_time.is_some()
    }
}

impl<'f, A> Functions<'f, Windows<A>> {
    pub(super) fn set_on_window<R: Outcome>(
        &mut self,
        mut function: impl FnMut(&[u8], Window<A>, &mut Output<'_>) -> R + Send + 'f,
    ) {
        self.set_on_timer(move |key, windows, now, output| {
            windows.complete(now).try_for_each(|window| {
                // The last moment of the window, so that a downstream process counts the result in
                // the same window.
                output.timestamp = window.end - Duration::from_millis(1);
                function(key, window, output).into_result()
            })
        });
        self.timer_of = Some(Windows::next_end);
    }
}

fn boxed<'f, S, R: Outcome>(
    mut function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
) -> Box<TimeFunction<'f, S>> {
    Box::new(move |key, state, now, output| function(key, state, now, output).into_result())
}

/// How a record affects event time and the merge order. Its input decides this.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    /// The event time to which the record moves the task, if any.
    pub(super) time: Option<Timestamp>,
    /// The place of the record in the order of the inputs.
    pub(super) moment: Moment,
    /// The record's own time is too far ahead, so `time` differs from it.
    pub(super) is_wrong: bool,
}

impl Arrival {
    /// A record that is handled at once, and does not advance event time.
    pub(super) const WITHOUT_TIME: Self = Self {
        time: None,
        moment: Moment::START,
        is_wrong: true,
    };

    pub(super) fn at(time: Timestamp) -> Self {
        Self {
            time: Some(time),
            moment: Moment::of_record(time),
            is_wrong: false,
        }
    }
}

/// Work that the passing of time has made due.
#[derive(Clone, Copy)]
pub(super) enum Due {
    /// A call of `on_time` for all keys.
    Tick(Timestamp),
    /// The timer of the entry with this index.
    Timer(Timestamp, usize),
}

/// The states and the time of one task.
pub(super) struct Operator<S> {
    pub(super) store: Store<S>,
    pub(super) time: TaskTime,
    pub(super) incidents: Incidents,
    /// The last tick has found only default states, and no function was called since.
    is_empty: bool,
    /// The bytes that checks of states have encoded, until a turn counts them as work.
    checked_bytes: u64,
}

impl<S: State> Operator<S> {
    pub(super) fn new(mut store: Store<S>, time: TaskTime, functions: &Functions<'_, S>) -> Self {
        if let Some(timer_of) = functions.timer_of {
            // An earlier version of the program may have sent its windows with `on_time`.
            for index in 0..store.len() {
                let (_, state, _) = store.touch(index);
                let timer = timer_of(state);
                store.set_timer(index, timer);
            }
        }
        Self {
            is_empty: store.len() == 0,
            store,
            time,
            incidents: Incidents::default(),
            checked_bytes: 0,
        }
    }

    pub(super) fn take_checked_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.checked_bytes)
    }

    /// The first work that is due once a record with the event time `time` has been seen.
    #[inline]
    pub(super) fn due(
        &mut self,
        time: Option<Timestamp>,
        functions: &Functions<'_, S>,
    ) -> Option<Due> {
        if !functions.uses_time() {
            return None;
        }
        let reached = time.map(|time| time - functions.grace);
        let watermark = reached.max(self.time.watermark)?;
        let tick = self.next_tick(functions).filter(|tick| *tick <= watermark);
        let timer = match functions.on_timer {
            Some(_) => self.store.first_timer(watermark),
            None => None,
        };
        match (tick, timer) {
            (Some(tick), Some((timer, _))) if tick <= timer => Some(Due::Tick(tick)),
            (_, Some((timer, index))) => Some(Due::Timer(timer, index)),
            (tick, None) => tick.map(Due::Tick),
        }
    }

    /// The moment of the next timer or tick.
    pub(super) fn next_timer(&mut self, functions: &Functions<'_, S>) -> Option<Moment> {
        let (Due::Tick(time) | Due::Timer(time, _)) =
            self.due(Some(Moment::END.time), functions)?;
        Some(Moment::of_timer(time + functions.grace))
    }

    #[inline]
    fn next_tick(&self, functions: &Functions<'_, S>) -> Option<Timestamp> {
        let (interval, _) = functions.on_time.as_ref()?;
        if self.is_empty || self.store.len() == 0 {
            return None;
        }
        let watermark = self.time.watermark?.as_millis();
        let last_record = self.time.latest?.time.as_millis();
        let strides = watermark.saturating_sub(last_record) / interval / TICKS_PER_STRIDE;
        let doublings = strides.checked_ilog2().map_or(0, |exponent| exponent + 1);
        let stride = interval.checked_mul(1 << doublings)?;
        let next = watermark.div_euclid(stride).checked_add(1)?;
        next.checked_mul(stride).map(Timestamp::from_millis)
    }

    /// Does work that [`Operator::due`] has just returned.
    pub(super) fn fire(
        &mut self,
        due: Due,
        functions: &mut Functions<'_, S>,
        mut sink: Sink<'_>,
    ) -> Result<(), Failure> {
        match due {
            Due::Timer(time, index) => {
                self.advance(time, functions.grace);
                self.fire_timer(index, false, functions, sink)?;
            }
            Due::Tick(time) => {
                self.store.sort();
                // Skip default states. A checkpoint removes them, and the results must not depend
                // on when checkpoints happen.
                self.is_empty = true;
                for index in 0..self.store.len() {
                    if !self.store.is_default(index) {
                        self.is_empty = false;
                        self.advance(time, functions.grace);
                        let timer_of = functions.timer_of;
                        let (_, function) = functions.on_time.as_mut().expect("a tick is due");
                        self.call_for_time(index, false, function, timer_of, sink.reborrow())?;
                    }
                }
            }
        }
        Ok(())
    }

    fn fire_timer(
        &mut self,
        index: usize,
        is_late: bool,
        functions: &mut Functions<'_, S>,
        sink: Sink<'_>,
    ) -> Result<(), Failure> {
        self.store.set_timer(index, None);
        self.is_empty = false;
        let function = functions.on_timer.as_mut().expect("a timer is due");
        let now = self.call_for_time(index, is_late, function, functions.timer_of, sink)?;
        let (key, _, timer) = self.store.touch(index);
        if timer.is_some_and(|timer| timer <= now) {
            // The timer would fire endlessly.
            let error = error!(InvalidInput, "`on_timer` has set a timer that is not later");
            return Err(Failure::returned(error.into()).at(timer_place(key, now)));
        }
        Ok(())
    }

    /// Advances event time to a timer or a tick.
    fn advance(&mut self, time: Timestamp, grace: Duration) {
        self.time.watermark = self.time.watermark.max(Some(time));
        self.time.moment = self.time.moment.max(Moment::of_timer(time + grace));
    }

    /// Calls a function for one key at the watermark, and returns that time.
    fn call_for_time(
        &mut self,
        index: usize,
        is_late: bool,
        function: &mut TimeFunction<'_, S>,
        timer_of: Option<fn(&S) -> Option<Timestamp>>,
        sink: Sink<'_>,
    ) -> Result<Timestamp, Failure> {
        let now = self.time.watermark.expect("the time has advanced");
        let (key, state, timer) = self.store.touch(index);
        let mut output = Output::new(sink, now, self.time.moment, is_late, timer);
        let called = catch_failure(|| function(key, state, now, &mut output));
        let timer = output
            .finish(called)
            .map_err(|failure| failure.at(timer_place(key, now)))?;
        let timer = timer_of.map_or(timer, |timer_of| timer_of(state));
        self.store.set_timer(index, timer);
        Ok(now)
    }

    /// Calls the function for a record. All work that is due before the record must be done
    /// already.
    ///
    /// After a failure, the states and the results since the last checkpoint must be dropped.
    #[inline]
    pub(super) fn handle(
        &mut self,
        record: &RecordRef<'_>,
        event_time: Timestamp,
        arrival: Arrival,
        functions: &mut Functions<'_, S>,
        mut sink: Sink<'_>,
    ) -> Result<(), Failure> {
        let is_late = self.arrive(record, arrival, functions.grace);
        let index = self.store.find_or_insert(functions.key_of(record));
        self.is_empty = false;
        let (key, state, old_timer) = self.store.touch(index);
        let old_state = functions.copy_state.map(|copy| copy(state));
        if old_state.is_some() {
            sink.begin_undo();
        }

        let moment = self.time.moment;
        let mut output = Output::new(sink.reborrow(), event_time, moment, is_late, old_timer);
        let called = record.with_timestamp(event_time, |record| {
            catch_failure(|| (functions.on_record)(state, record, &mut output))
        });
        if output.timer != old_timer && functions.on_timer.is_none() {
            let error = error!(
                InvalidInput,
                "`set_timer` needs a function: call `on_timer`"
            );
            return Err(Failure::returned(error.into()).at_record(record));
        }
        let mut outcome = output.finish(called);
        // Checking a growing state after each record takes quadratic time. So a large state is
        // checked only at the checkpoint, whose error names the key. The exception is a policy that
        // skips failed records: it has to know the record, and clones the whole state for each
        // record anyway.
        if functions.checks_states && outcome.is_ok() && (old_state.is_some() || is_small(state)) {
            let checked = check(key, state, &mut self.checked_bytes);
            outcome = checked
                .map_err(|error| Failure::returned(error.into()))
                .and(outcome);
        }
        match outcome {
            Ok(timer) => {
                let timer = functions.timer_of.map_or(timer, |timer_of| timer_of(state));
                self.store.set_timer(index, timer);
                let is_past = timer.is_some() && timer <= self.time.watermark;
                if is_past && functions.on_timer.is_some() {
                    self.fire_timer(index, is_late, functions, sink)?;
                }
                Ok(())
            }
            Err(failure) => {
                if let Some(old_state) = old_state {
                    *state = old_state;
                    sink.undo();
                }
                self.reject(record, failure, functions, sink)
            }
        }
    }

    /// Advances event time to a record, and returns whether the record is late.
    #[inline]
    fn arrive(&mut self, record: &RecordRef<'_>, arrival: Arrival, grace: Duration) -> bool {
        let place = || format!("{} at offset {}", record.topic_partition(), record.offset());
        if arrival.is_wrong {
            self.incidents.add(Incident::WrongTime, 1, place);
        }
        let Some(time) = arrival.time else {
            return false;
        };
        let is_late = Some(time) < self.time.watermark;
        if is_late && Some(time) < self.time.moved_by_reader && !self.time.ignores_readers {
            self.time.ignores_readers = true;
            self.incidents.add(Incident::LateByReader, 1, place);
        } else if is_late {
            self.incidents.add(Incident::Late, 1, place);
        }
        self.time.watermark = self.time.watermark.max(Some(time - grace));
        // If an upstream timer has produced this record, its results keep that timer's moment.
        let moment = match arrival.moment.phase {
            Phase::Timers => arrival.moment.max(Moment::of_timer(time)),
            Phase::Records => Moment::of_record(time),
        };
        self.time.moment = self.time.moment.max(moment);
        let moment = arrival.moment;
        self.time.latest = self.time.latest.max(Some(Latest { time, moment }));
        is_late
    }

    /// Applies the [`OnError`] policy to a record for which a function has failed.
    #[cold]
    pub(super) fn reject(
        &mut self,
        record: &RecordRef<'_>,
        failure: Failure,
        functions: &Functions<'_, S>,
        sink: Sink<'_>,
    ) -> Result<(), Failure> {
        if !failure.is_of_function || functions.on_error == OnError::Stop {
            return Err(failure.at_record(record));
        }
        if let OnError::DeadLetter(topic) = &functions.on_error {
            let mut output = Output::new(sink, record.timestamp(), self.time.moment, false, None);
            output.send_dead_letter(topic, record, &failure.error.to_string());
            if let Err(refusal) = output.finish(Ok(())) {
                let place = format!("{}. Its dead letter is refused", failure.error);
                return Err(refusal.at(place).at_record(record));
            }
        }
        let describe = || failure.at_record(record).error.to_string();
        self.incidents.add(Incident::Failed, 1, describe);
        Ok(())
    }
}

fn timer_place(key: &[u8], time: Timestamp) -> String {
    format!("at the time {time} ({})", show_key(key))
}
