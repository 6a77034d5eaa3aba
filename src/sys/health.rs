//! What has gone wrong in a partition or a broker, and how long its syncs take.
//!
//! A [`Monitor`] owns this state. Work that has no caller to return an error to reports the error
//! to the monitor. The monitor counts the error, keeps it for [`Health`], and decides whether it is
//! worth a `tracing` event.
//!
//! Failures are noticed while locks are held, and a subscriber may itself write to annals. So the
//! events wait in a queue. The background thread sends them, and so do the calls that maintain,
//! open or close, after they have released their locks.

use crate::sys::clock::{Clock, Timestamp};
use crate::topic_partition::TopicPartition;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tracing::subscriber::NoSubscriber;

/// An activity that alternates between failure and success causes at most one warning in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The most warnings in that time for the failures of one activity that are not retried.
const WARNINGS_MAX: u32 = 10;

/// The most events that wait to be sent. More are dropped: only a program that has no background
/// thread and never calls `maintain` gets so many.
const EVENTS_MAX: usize = 10_000;

/// The upper bounds of the buckets of [`SyncTimes`], in microseconds.
const BUCKET_MICROS: [u64; 14] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 1_000_000,
    2_500_000, 10_000_000,
];

/// The failures and sync times of a partition or broker since its opening.
///
/// A broker's counts include those of all its partitions, also of deleted ones. Only the process
/// that writes knows them: a handle that was opened for reading does not see the writer's failures.
///
#[doc = example!(abc)]
/// assert!(log.health().is_ok());
///
/// disk.inject(Fault::new(Operation::Sync)); // the simulated disk of `log`
/// assert!(log.append([Record::new("d")]).wait().is_err());
/// let health = log.health();
/// assert_eq!(health.stopped.unwrap().error.kind(), ErrorKind::Io);
/// assert_eq!(health.error_counts[&Activity::Write], 1);
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Health {
    /// The failure after which the partition refuses writes, until it is reopened.
    ///
    /// For a broker, this is one of its stopped partitions. [`stats`](crate::Broker::stats) shows
    /// all of them. A partition that was closed does not count as stopped.
    pub stopped: Option<Failure>,
    /// The last failure of each activity that has not succeeded since.
    pub ongoing: Vec<Failure>,
    /// The most recent failure, even if the activity has succeeded since.
    pub last_error: Option<Failure>,
    /// How often each activity has failed. Activities that have never failed are missing.
    pub error_counts: BTreeMap<Activity, u64>,
    /// The number of files with deleted records that could not be removed yet.
    pub undeleted_files: usize,
    /// How long it took to sync records.
    pub syncs: SyncTimes,
}

impl Health {
    /// Whether nothing is stopped and no activity is failing now.
    pub fn is_ok(&self) -> bool {
        self.stopped.is_none() && self.ongoing.is_empty()
    }

    /// Adds the present faults of a partition to those of its broker. The broker's counts already
    /// include them.
    pub(crate) fn include(&mut self, partition: Self) {
        self.stopped = self.stopped.take().or(partition.stopped);
        self.ongoing.extend(partition.ongoing);
        self.undeleted_files += partition.undeleted_files;
    }
}

/// An error, with the work that it has interrupted.
///
#[doc = example!(broker)]
/// for failure in broker.health().ongoing {
///     eprintln!("{} fails: {}", failure.activity, failure.error);
/// }
#[doc = example!(end)]
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Failure {
    /// The work that has failed.
    pub activity: Activity,
    /// The partition of a topic in which it has failed, if any.
    pub partition: Option<TopicPartition>,
    /// The cause.
    pub error: Error,
    /// When it has failed.
    pub time: Timestamp,
}

impl PartialEq for Failure {
    fn eq(&self, other: &Self) -> bool {
        self.error.is_same(&other.error) && self.activity == other.activity
    }
}

impl Eq for Failure {}

/// A kind of work whose failures [`Health`] counts.
///
/// ```
/// use annals::Activity;
///
/// assert_eq!(Activity::Retention.to_string(), "retention");
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum Activity {
    /// Writing or syncing the files of a log.
    Write,
    /// Appending records for a caller that does not wait for the result.
    Append,
    /// Recording how far a log is synced, for recovery and for other processes.
    Metadata,
    /// Applying the retention.
    Retention,
    /// Compacting a log.
    Compaction,
    /// Removing files that are no longer needed.
    Deletion,
    /// Storing committed offsets, or ending a transaction.
    Commit,
    /// Opening a topic or partition for a group or the disk limit.
    Open,
    /// Following the other replicas of a partition.
    Replication,
    /// Running one partition of a stream process.
    ///
    /// [`Failure::partition`] is that of the process's first input.
    Process,
    /// Any background work that has panicked.
    Panic,
}

impl Activity {
    /// All activities, for example to export a counter for each.
    pub const ALL: &[Self] = &[
        Self::Write,
        Self::Append,
        Self::Metadata,
        Self::Retention,
        Self::Compaction,
        Self::Deletion,
        Self::Commit,
        Self::Open,
        Self::Replication,
        Self::Process,
        Self::Panic,
    ];

    /// The name in lower case, as events and metrics show it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Write => "write",
            Self::Append => "append",
            Self::Metadata => "metadata",
            Self::Retention => "retention",
            Self::Compaction => "compaction",
            Self::Deletion => "deletion",
            Self::Commit => "commit",
            Self::Open => "open",
            Self::Replication => "replication",
            Self::Process => "process",
            Self::Panic => "panic",
        }
    }
}

impl fmt::Display for Activity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.name())
    }
}

/// A histogram of the times that syncs have taken, including failed ones.
///
#[doc = example!(abc)]
/// let syncs = log.health().syncs;
/// assert_eq!(syncs.count, 3);
/// for (bound, count) in syncs.buckets() {
///     println!("{count} syncs took at most {bound:?}");
/// }
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SyncTimes {
    /// The number of syncs.
    pub count: u64,
    /// The time of all syncs together.
    pub sum: Duration,
    /// The time of the slowest sync.
    pub max: Duration,
    /// Not cumulative. A sync that is slower than the last bound is in no bucket.
    buckets: [u64; BUCKET_MICROS.len()],
}

impl SyncTimes {
    /// Upper bounds in ascending order, with the number of syncs within each.
    ///
    /// The numbers are cumulative, as in Prometheus. The bounds go from 100 microseconds to 10
    /// seconds. The bucket without a bound is [`count`](Self::count).
    pub fn buckets(&self) -> impl Iterator<Item = (Duration, u64)> {
        let mut total = 0;
        std::iter::zip(BUCKET_MICROS, self.buckets).map(move |(micros, count)| {
            total += count;
            (Duration::from_micros(micros), total)
        })
    }

    pub(crate) fn add(&mut self, time: Duration) {
        self.count += 1;
        self.sum = self.sum.saturating_add(time);
        self.max = self.max.max(time);
        let bucket = BUCKET_MICROS.partition_point(|bound| Duration::from_micros(*bound) < time);
        if let Some(count) = self.buckets.get_mut(bucket) {
            *count += 1;
        }
    }
}

/// The health of one partition, one task of a stream process, or one broker.
pub(crate) struct Monitor {
    clock: Clock,
    /// `None` for a broker, and for a partition that belongs to no topic.
    partition: Option<TopicPartition>,
    /// A partition also adds its errors and syncs to the totals of its broker.
    broker: Option<Arc<Monitor>>,
    events: Arc<Events>,
    /// Whether `state` has a `refusal`. Each append checks this without taking the lock.
    refuses_writes: AtomicBool,
    /// No other lock is taken while this is held.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The error that calls return once the partition was closed or has stopped.
    refusal: Option<Error>,
    /// The partition takes no more records, but its last sync is not over.
    is_closing: bool,
    stopped: Option<Failure>,
    faults: BTreeMap<Activity, Fault>,
    last_error: Option<Failure>,
    undeleted_files: usize,
    syncs: SyncTimes,
    /// The monitors that [`Monitor::for_task`] has made.
    tasks: Vec<Weak<Monitor>>,
}

/// The failures of one activity.
#[derive(Default)]
struct Fault {
    count: u64,
    /// The last failure, unless the activity has succeeded since.
    ongoing: Option<Failure>,
    /// A warning has announced the ongoing fault, so its end needs an event as well.
    is_announced: bool,
    /// When the present `WARNING_INTERVAL` began, and the number of warnings in it.
    interval_start: Duration,
    warning_count: u32,
}

/// The events of a broker that are not sent yet.
struct Events {
    queue: Mutex<Vec<Box<dyn FnOnce() + Send>>>,
    wake_thread: Box<dyn Fn() + Send + Sync>,
}

impl Events {
    fn send(&self) {
        let events = std::mem::take(&mut *self.queue.lock());
        events.into_iter().for_each(|event| event());
    }
}

impl Drop for Events {
    fn drop(&mut self) {
        self.queue.get_mut().drain(..).for_each(|event| event());
    }
}

/// Queues an event with the topic and the partition of a monitor. The fields are moved into it.
macro_rules! queue_event {
    ($level:ident, $monitor:expr, $($fields:tt)+) => {{
        let id = $monitor.partition().cloned();
        $monitor.queue(move || {
            tracing::$level!(
                topic = id.as_ref().map(|id| &*id.topic),
                partition = id.as_ref().map(|id| id.partition),
                $($fields)+
            )
        })
    }};
}
pub(crate) use queue_event;

impl Monitor {
    /// The monitor of a broker. `wake_thread` has to cause a call of [`Monitor::send_events`].
    pub(crate) fn new(clock: Clock, wake_thread: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            clock,
            partition: None,
            broker: None,
            events: Arc::new(Events {
                queue: Mutex::default(),
                wake_thread: Box::new(wake_thread),
            }),
            refuses_writes: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    /// The monitor of one partition of this broker.
    pub(crate) fn for_partition(self: &Arc<Self>, id: &TopicPartition) -> Arc<Self> {
        Arc::new(Self {
            clock: self.clock.clone(),
            partition: (!id.topic.is_empty()).then(|| id.clone()),
            broker: Some(self.clone()),
            events: self.events.clone(),
            refuses_writes: AtomicBool::new(false),
            state: Mutex::default(),
        })
    }

    /// The monitor of work on a partition outside its log: a task of a stream process, or appends
    /// that go to a cluster. Its faults are a part of this broker's health until it is dropped.
    pub(crate) fn for_task(self: &Arc<Self>, input: &TopicPartition) -> Arc<Self> {
        let task = self.for_partition(input);
        let tasks = &mut self.state.lock().tasks;
        if tasks.len() == tasks.capacity() {
            tasks.retain(|task| task.strong_count() > 0);
        }
        tasks.push(Arc::downgrade(&task));
        task
    }

    pub(crate) fn task_monitors(&self) -> Vec<Arc<Self>> {
        let state = self.state.lock();
        state.tasks.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) fn partition(&self) -> Option<&TopicPartition> {
        self.partition.as_ref()
    }

    /// For the macro `queue_event!`.
    pub(crate) fn queue(&self, event: impl FnOnce() + Send + 'static) {
        // The thread that sends the event may have another subscriber.
        let subscriber = tracing::dispatcher::get_default(Clone::clone);
        let mut queue = self.events.queue.lock();
        if queue.len() < EVENTS_MAX {
            queue.push(Box::new(move || {
                // Setting any subscriber would end the forwarding of events to the crate `log`.
                if subscriber.is::<NoSubscriber>() {
                    event()
                } else {
                    tracing::dispatcher::with_default(&subscriber, event)
                }
            }));
        }
        drop(queue);
        (self.events.wake_thread)();
    }

    /// Sends the queued events of the whole broker. The caller must hold no lock that an append
    /// needs.
    pub(crate) fn send_events(&self) {
        self.events.send();
    }

    /// Calls `act`, and sends the queued events only if it has added some. This prevents endless
    /// recursion if a subscriber makes the same call for each event.
    pub(crate) fn send_events_of<T>(&self, act: impl FnOnce() -> T) -> T {
        let before = self.events.queue.lock().len();
        let result = act();
        if self.events.queue.lock().len() > before {
            self.send_events();
        }
        result
    }

    /// Whether the partition was closed or has stopped.
    #[inline]
    pub(crate) fn refuses_writes(&self) -> bool {
        self.refuses_writes.load(Ordering::Acquire)
    }

    /// Whether the partition was closed or deleted.
    #[inline]
    pub(crate) fn is_closed(&self) -> bool {
        self.refuses_writes() && self.refusal().kind() == ErrorKind::Closed
    }

    /// The error for a caller that has seen [`Monitor::refuses_writes`].
    #[cold]
    pub(crate) fn refusal(&self) -> Error {
        let refusal = self.state.lock().refusal.clone();
        refusal
            .unwrap_or_else(|| error!(Conflict, "the partition was just opened again: try again"))
    }

    /// The refusal, once no more records can become durable.
    #[inline]
    pub(crate) fn final_refusal(&self) -> Option<Error> {
        let is_final = self.refuses_writes() && !self.state.lock().is_closing;
        is_final.then(|| self.refusal())
    }

    /// Like [`Monitor::close`], but records can still become durable until
    /// [`Monitor::finish_close`].
    pub(crate) fn begin_close(&self, refusal: Error) {
        self.state.lock().is_closing = true;
        self.close(refusal);
    }

    pub(crate) fn finish_close(&self) {
        self.state.lock().is_closing = false;
    }

    /// Makes all later calls fail with `refusal`, also if the partition had stopped before.
    pub(crate) fn close(&self, refusal: Error) {
        let mut state = self.state.lock();
        state.refusal = Some(refusal);
        // Nothing is tried again, and the next handle of these files has a monitor of its own.
        state.stopped = None;
        state.undeleted_files = 0;
        state.faults.values_mut().for_each(Fault::end);
        self.refuses_writes.store(true, Ordering::Release);
    }

    /// Stops the partition because of `cause`, unless it is stopped or closed already. Later calls
    /// fail with `refusal`.
    pub(crate) fn stop(&self, activity: Activity, cause: &Error, refusal: Error) {
        let failure = self.failure(activity, cause);
        let mut state = self.state.lock();
        if state.refusal.is_some() {
            return;
        }
        state.refusal = Some(refusal);
        state.stopped = Some(failure.clone());
        self.refuses_writes.store(true, Ordering::Release);
        drop(state);
        self.count(&failure);
        let cause = failure.error;
        queue_event!(
            error,
            self,
            activity = activity.name(),
            error = %cause,
            "the partition has stopped, and refuses writes until it is reopened"
        );
    }

    /// Accepts writes again after [`Monitor::stop`].
    pub(crate) fn resume(&self) {
        let mut state = self.state.lock();
        state.refusal = None;
        let was_stopped = state.stopped.take().is_some();
        self.refuses_writes.store(false, Ordering::Release);
        drop(state);
        if was_stopped {
            queue_event!(
                info,
                self,
                "the partition was reopened, and accepts writes again"
            );
        }
    }

    /// Records a fault that lasts until [`Monitor::succeeded`] is called for the activity.
    ///
    /// Only the beginning of the fault is a warning, however often the work is retried.
    #[cold]
    pub(crate) fn failed(&self, activity: Activity, error: &Error) {
        // Closing is not a fault, and errors after a stop only repeat the cause of the stop.
        if error.kind() == ErrorKind::Closed || self.refuses_writes() {
            return;
        }
        let failure = self.failure(activity, error);
        if !self.count(&failure) {
            return;
        }
        let now = self.clock.now();
        let mut state = self.state.lock();
        let fault = state.faults.entry(activity).or_default();
        fault.ongoing = Some(failure);
        if fault.is_announced || !fault.may_warn(now, 1) {
            return;
        }
        fault.is_announced = true;
        drop(state);
        let error = error.clone();
        queue_event!(
            warn,
            self,
            activity = activity.name(),
            error = %error,
            "background work has failed"
        );
    }

    /// Records a failure of work that is not retried, so that no success will end it.
    #[cold]
    pub(crate) fn failed_once(&self, activity: Activity, error: &Error) {
        if error.kind() == ErrorKind::Closed || !self.count(&self.failure(activity, error)) {
            return;
        }
        let now = self.clock.now();
        let mut state = self.state.lock();
        let may_warn = state
            .faults
            .entry(activity)
            .or_default()
            .may_warn(now, WARNINGS_MAX);
        drop(state);
        if may_warn {
            let error = error.clone();
            queue_event!(
                warn,
                self,
                activity = activity.name(),
                error = %error,
                "background work has failed, and is not retried"
            );
        }
    }

    /// Ends the fault of an activity, if it has one.
    pub(crate) fn succeeded(&self, activity: Activity) {
        let mut state = self.state.lock();
        let Some(fault) = state.faults.get_mut(&activity) else {
            return;
        };
        let was_announced = fault.is_announced;
        fault.end();
        drop(state);
        if was_announced {
            queue_event!(
                info,
                self,
                activity = activity.name(),
                "background work succeeds again"
            );
        }
    }

    /// Calls [`Monitor::failed`] or [`Monitor::succeeded`].
    pub(crate) fn observe<T>(&self, activity: Activity, result: &Result<T>) {
        match result {
            Ok(_) => self.succeeded(activity),
            Err(error) => self.failed(activity, error),
        }
    }

    /// Fails with the error of the first of these activities that has an ongoing fault.
    pub(crate) fn ensure_working(&self, activities: &[Activity]) -> Result<()> {
        let state = self.state.lock();
        activities
            .iter()
            .find_map(|activity| state.faults.get(activity)?.ongoing.as_ref())
            .map_or(Ok(()), |failure| Err(failure.error.clone()))
    }

    pub(crate) fn set_undeleted_files(&self, count: usize) {
        self.state.lock().undeleted_files = count;
    }

    /// Calls `sync`, and records how long it takes.
    pub(crate) fn time_sync<T>(&self, sync: impl FnOnce() -> T) -> T {
        let start = self.clock.now();
        let result = sync();
        let time = self.clock.now().saturating_sub(start);
        self.state.lock().syncs.add(time);
        if let Some(broker) = &self.broker {
            broker.state.lock().syncs.add(time);
        }
        result
    }

    pub(crate) fn snapshot(&self) -> Health {
        let state = self.state.lock();
        let faults = state.faults.iter();
        Health {
            stopped: state.stopped.clone(),
            ongoing: faults
                .clone()
                .filter_map(|(_, fault)| fault.ongoing.clone())
                .collect(),
            last_error: state.last_error.clone(),
            error_counts: faults
                .map(|(activity, fault)| (*activity, fault.count))
                .collect(),
            undeleted_files: state.undeleted_files,
            syncs: state.syncs.clone(),
        }
    }

    fn failure(&self, activity: Activity, error: &Error) -> Failure {
        Failure {
            activity,
            partition: self.partition.clone(),
            error: error.clone(),
            time: self.clock.timestamp(),
        }
    }

    /// Counts a failure. Returns `false` if this error was just counted: an error that is passed
    /// up can be reported at several levels, and the innermost one knows the activity best.
    fn count(&self, failure: &Failure) -> bool {
        let mut state = self.state.lock();
        let last = state.last_error.as_ref();
        if last.is_some_and(|last| last.error.is_same(&failure.error)) {
            return false;
        }
        state.last_error = Some(failure.clone());
        state.faults.entry(failure.activity).or_default().count += 1;
        drop(state);
        if let Some(broker) = &self.broker {
            broker.count(failure);
        }
        true
    }
}

impl Fault {
    /// Counts a warning, unless the present interval has had `count_max` of them.
    fn may_warn(&mut self, now: Duration, count_max: u32) -> bool {
        if self.warning_count == 0 || now.saturating_sub(self.interval_start) >= WARNING_INTERVAL {
            self.interval_start = now;
            self.warning_count = 0;
        }
        let may_warn = self.warning_count < count_max;
        self.warning_count += u32::from(may_warn);
        may_warn
    }

    fn end(&mut self) {
        self.ongoing = None;
        self.is_announced = false;
    }
}
