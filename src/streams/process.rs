//! One member of a process: it runs the tasks that its group gives to it.

use super::changelog::{Changelog, Restored};
use super::operator::{Failure, Functions, OnError, Outcome};
use super::output::Output;
use super::report::{ProcessStats, Report};
use super::state::{Migrations, State};
use super::task::{Budget, Common, InputTopic, RESULT_BYTES_MAX, Task};
use super::windows::{Window, Windows};
use super::{Settings, by_number, prepare_checkpoints};
use crate::broker::partition::{Freshness, Partition};
use crate::broker::topic::Topic;
use crate::broker::topology::{Outlook, checkpoints_topic};
use crate::record::{OwnedRecord, Timestamp};
use crate::sys::health::{Activity, Monitor};
use crate::sys::schedule::{Alarm, Work};
use crate::sys::wait::{self, sleep_until};
use crate::{Broker, Consumer, Error, ErrorKind, Rebalance, Result};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Wake, Waker};
use std::time::{Duration, Instant};

/// The most records and timers that one poll handles.
const POLL_STEPS_MAX: u64 = 10_000;
/// A partition that has stopped is tried again after this time, which doubles up to the maximum.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// How often a waiting member checks an input that may still lack records that were sent.
const INCOMPLETE_INPUT_DELAY: Duration = Duration::from_millis(20);

/// In a cluster, how often a waiting member checks the progress of tasks on other brokers.
const OTHER_BROKERS_DELAY: Duration = Duration::from_millis(100);

/// Calls a function for each record, and sends the results exactly once.
///
/// See [`streams`](crate::streams). Each call of [`poll`](Self::poll) handles some records, so the
/// program decides how long the process runs, and in which thread. A process that is not polled
/// keeps its partitions. Dropping it is safe at any moment: the next process repeats the work since
/// the last checkpoint.
///
#[doc = example!(process)]
/// let mut first = broker.process("count").from(["orders"]).build(count)?;
/// first.poll(Duration::ZERO)?;
/// drop(first); // as in a crash
///
/// let mut second = broker.process("count").from(["orders"]).build(count)?;
/// while second.poll(Duration::ZERO)? > 0 {}
/// assert_eq!(counts.partition(0)?.log_end_offset(), 3);
#[doc = example!(end)]
pub struct Process<'f, S> {
    settings: Arc<Settings>,
    functions: Functions<'f, S>,
    migrations: Migrations<'f, S>,
    /// By partition. This field is dropped before `membership`, so the tasks end before other
    /// members can get their partitions.
    slots: BTreeMap<u32, Slot<S>>,
    membership: Membership,
    shared: Arc<Shared<S>>,
    /// The definition is stored, and the states of all partitions are known to fit the program.
    is_started: bool,
    /// By the broker's monotonic clock.
    checkpoint_due: Duration,
    /// A checkpoint of all tasks is in progress or due. It is finished before any other work.
    is_saving: bool,
    /// The number of handled records that no poll has reported yet.
    record_count: usize,
    /// The errors that the next polls return.
    failures: VecDeque<Failure>,
    report: Report,
    signal: Arc<Signal>,
    /// Sets `signal` at the end of a sleep.
    alarm: Alarm,
}

/// What the members of a process share.
struct Shared<S> {
    broker: Broker,
    common: Arc<Common>,
    /// The first member restores all partitions to check their states. Each stays here until a
    /// member opens its task, so that it is not read twice.
    restored: Mutex<Option<BTreeMap<u32, Restored<S>>>>,
}

impl<S> Drop for Shared<S> {
    fn drop(&mut self) {
        // Wake the joins that wait for this process as a possible writer of their inputs.
        if self.broker.check().is_ok() {
            self.broker.topology().changes.increment();
        }
    }
}

/// A partition that belongs to this member.
struct Slot<S> {
    /// `None` before the task is opened, and after it has failed.
    task: Option<Task<S>>,
    /// Why the task is not open.
    error: Option<Error>,
    /// After a failure, the health stays bad until the task has stored a checkpoint or caught up.
    /// Opening the task again is not enough.
    health: Arc<Monitor>,
    retry_at: Duration,
    retry_delay: Duration,
    /// The task's inputs may hold this waker.
    waker: Waker,
}

impl<S> Slot<S> {
    fn new(waker: Waker, health: Arc<Monitor>) -> Self {
        Self {
            task: None,
            error: None,
            health,
            retry_at: Duration::ZERO,
            retry_delay: RETRY_DELAY_MIN,
            waker,
        }
    }

    fn close(&mut self) {
        if let Some(task) = self.task.take() {
            task.forget(&self.waker);
        }
    }
}

impl<S> Drop for Slot<S> {
    fn drop(&mut self) {
        self.close();
    }
}

/// The member's place in its group. The consumer reads nothing: the tasks have their own readers.
struct Membership {
    consumer: Consumer,
    /// Set when the group needs to be polled.
    signal: Arc<Signal>,
    /// The numbers of the partitions that were assigned or revoked since `follow_group` last ran.
    changed: Arc<Mutex<BTreeSet<u32>>>,
}

impl Membership {
    fn join(settings: &Settings, parent: &Arc<Signal>) -> Result<Self> {
        let changed = Arc::new(Mutex::new(BTreeSet::new()));
        let note_change = {
            let changed = changed.clone();
            move |event: Rebalance<'_>| {
                let partitions: Vec<_> = match event {
                    Rebalance::Assigned(positions) => positions.keys().collect(),
                    Rebalance::Revoked(partitions, _) | Rebalance::Lost(partitions) => {
                        partitions.iter().collect()
                    }
                };
                changed
                    .lock()
                    .extend(partitions.iter().map(|one| one.partition));
            }
        };
        let consumer = settings
            .broker
            .consumer()
            .group(&*settings.name)
            .for_process()
            .subscribe(settings.inputs.iter().map(String::as_str))
            // A member keeps its partitions however long the function runs. It can lose them only
            // in a cluster, when its broker does not respond.
            .poll_interval_max(Duration::MAX)
            .assignor(by_number(&settings.inputs))
            .on_rebalance(note_change)
            .build();
        let consumer = consumer.map_err(|error| match error.kind() {
            ErrorKind::Conflict => error!(
                Conflict,
                "the process {} cannot read {}: its group has members that read other topics or \
                 are plain consumers. Close them first",
                settings.name,
                settings.inputs.join(", ")
            ),
            _ => error,
        })?;
        let signal = Arc::new(Signal {
            is_set: AtomicBool::new(true),
            waker: Mutex::new(Some(parent.clone().into())),
        });
        Ok(Self {
            consumer,
            signal,
            changed,
        })
    }
}

/// A flag that wakes a waiter when it is set.
#[derive(Default)]
struct Signal {
    is_set: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl Signal {
    fn clear(&self) {
        self.is_set.store(false, Ordering::SeqCst);
    }

    fn is_set(&self) -> bool {
        self.is_set.load(Ordering::SeqCst)
    }

    /// Whether the signal is set. If not, `waker` is called when it is.
    fn poll(&self, waker: &Waker) -> bool {
        *self.waker.lock() = Some(waker.clone());
        self.is_set()
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.is_set.store(true, Ordering::SeqCst);
        let waker = self.waker.lock().clone();
        waker.into_iter().for_each(wait::call);
    }
}

impl Work for Signal {
    fn run(self: Arc<Self>) {
        self.wake();
    }
}

/// What a poll has to do next.
enum Step {
    /// Return this number of records.
    Done(usize),
    Continue,
    /// Sleep until the signal is set, or until this time of the monotonic clock.
    Sleep(Option<Duration>),
}

impl<'f, S: State> Process<'f, S> {
    /// Joins the group, and makes the process known to the broker.
    pub(super) fn new(settings: Settings, mut functions: Functions<'f, S>) -> Result<Self> {
        functions.grace = settings.grace;
        settings.discard_unfit_checkpoints()?;
        settings.input_topics(functions.is_stateful())?;
        let signal = Arc::new(Signal::default());
        let membership = Membership::join(&settings, &signal)?;
        settings.define(functions.is_stateful())?;
        let broker = &settings.broker;
        let shared = broker.topology().share(broker, &settings.name, || {
            Arc::new(Shared::<S> {
                broker: broker.clone(),
                common: Arc::default(),
                restored: Mutex::new(None),
            })
        })?;
        let Ok(shared) = shared.downcast() else {
            bail!(
                Conflict,
                "the process {} is running with another type of state: close its members first",
                settings.name
            );
        };
        Ok(Self {
            checkpoint_due: broker
                .clock()
                .now()
                .saturating_add(settings.checkpoint_every),
            settings: Arc::new(settings),
            functions,
            migrations: Migrations::new(),
            slots: BTreeMap::new(),
            membership,
            shared,
            is_started: false,
            is_saving: false,
            record_count: 0,
            failures: VecDeque::new(),
            report: Report::default(),
            signal,
            alarm: Alarm::default(),
        })
    }

    /// Calls `function` when the time reaches a key's [timer](Output::set_timer).
    ///
    /// It gets the key, its state and the time. Timers fire in the order of their times and keys,
    /// and before the records of the same time. If the function fails, its partition stops.
    ///
    #[doc = example!(topic)]
    /// // An order that is not paid within an hour is cancelled.
    /// fn watch(_: &mut (), event: &RecordRef<'_>, output: &mut Output<'_>) {
    ///     match event.value() {
    ///         b"placed" => output.set_timer(event.timestamp() + Duration::from_secs(3600)),
    ///         _ => output.cancel_timer(),
    ///     }
    /// }
    ///
    /// let cancelled = broker.create_topic("cancelled", TopicOptions::new())?;
    /// let options = broker.process("watch").from(["orders"]).idle_timeout(Duration::from_secs(5));
    /// let mut process = options.build(watch)?.on_timer(|order, _, _, output| {
    ///     output.send("cancelled", Record::new("not paid").key(order));
    /// });
    /// orders.partition(0)?.append([Record::new("placed").key("order 7")]).wait()?;
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// clock.advance(Duration::from_secs(3605));
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// assert_eq!(cancelled.partition(0)?.log_end_offset(), 1);
    #[doc = example!(end)]
    #[must_use]
    pub fn on_timer<R: Outcome>(
        mut self,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_timer(function);
        self.is_started = false;
        self
    }

    /// Calls `function` for each key at each multiple of `interval`.
    ///
    /// Keys with a default state are skipped. This costs time for all keys, so prefer
    /// [`on_timer`](Self::on_timer) unless each key has work at each interval.
    ///
    /// When a partition has had no record for more than a thousand intervals, the calls become
    /// rarer: the time between two calls grows to about a thousandth of the idle time. So a gap of
    /// years does not take hours.
    ///
    #[doc = example!(topic, seconds)]
    /// let totals = broker.create_topic("totals", TopicOptions::new())?;
    /// clock.advance(Duration::from_secs(200));
    /// let order = |time| Record::new("a book").key("alice").timestamp(second(time));
    /// orders.partition(0)?.append([10, 50, 130].map(order)).wait()?;
    ///
    /// let options = broker.process("count").from(["orders"]);
    /// let process = options.build(|count: &mut u64, _, _| *count += 1)?;
    /// let mut process = process.on_time(Duration::from_secs(60), |customer, count, _, output| {
    ///     output.send("totals", Record::new(&count.to_string()).key(customer));
    /// });
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// assert_eq!(totals.partition(0)?.log_end_offset(), 2); // at 1:00 and at 2:00
    #[doc = example!(end)]
    #[doc(alias = "punctuate")]
    #[must_use]
    pub fn on_time<R: Outcome>(
        mut self,
        interval: Duration,
        function: impl FnMut(&[u8], &mut S, Timestamp, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_time(interval, function);
        self
    }

    /// What happens to a record for which the function fails or panics.
    ///
    /// The default is [`OnError::Stop`]. With any other policy, the record has no effect: its
    /// results are not sent, and its key gets back the state that it had. For that, the state is
    /// cloned before each record. The process then also continues if records were deleted before it
    /// has read them.
    #[must_use]
    pub fn on_error(mut self, on_error: OnError) -> Self
    where
        S: Clone,
    {
        self.functions.set_on_error(on_error);
        self
    }

    /// Converts the states that version `version` of the program has stored.
    ///
    /// States begin at version 0. The program's own version is the highest `version` that it
    /// migrates, plus one. The converted states are stored at once, so older programs are refused
    /// afterwards.
    ///
    #[doc = example!(orders)]
    /// let options = broker.process("sum").from(["orders"]);
    /// let mut old = options.clone().build(|cents: &mut u64, _, _| *cents += 50)?;
    /// while old.poll(Duration::ZERO)? > 0 {}
    /// old.close()?;
    ///
    /// let new = options.build(|euros: &mut f64, _, _| *euros += 0.5)?;
    /// let mut new = new.migrate(0, |cents: u64| cents as f64 / 100.0);
    /// assert_eq!(new.state("")?, Some(&1.5));
    #[doc = example!(end)]
    #[must_use]
    pub fn migrate<Old: Serialize + DeserializeOwned>(
        mut self,
        version: u32,
        convert: impl Fn(Old) -> S + Send + 'f,
    ) -> Self {
        self.migrations.add(version, convert);
        self
    }

    /// Handles the next records, and returns how many there were.
    ///
    /// If there are none, it waits up to `timeout` for some. If it returns 0, all timers that are
    /// due have fired, and all results so far are in their topics.
    ///
    #[doc = example!(process)]
    /// let mut process = broker.process("count").from(["orders"]).build(count)?;
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// assert_eq!(counts.partition(0)?.log_end_offset(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// Most errors stop one partition. It is tried again later, and the next poll continues with
    /// the other partitions. While a partition is stopped, a poll returns its error instead of 0.
    ///
    /// - The error of the function, with topic, partition, offset and key. It is `InvalidRecord`
    ///   unless the function has returned an [`Error`]. See [`on_error`](Self::on_error).
    /// - `TooLarge`, `InvalidInput`: the state of a key exceeds 63 MiB, or cannot be read back. The
    ///   error names the key. If the state exceeds 16 KiB, [`OnError::Stop`] does not search for
    ///   the record, and the partition stops at its last checkpoint.
    /// - `OutOfRange`: records were deleted before they were handled, or an input was truncated.
    /// - `Unsupported`: the stored states do not fit the program. No partition runs.
    /// - `InvalidInput`: an input has gained partitions or was created again. Also if two inputs
    ///   have the same key in different partitions, but that stops no partition.
    /// - `OutcomeUnknown`: after a crash, results may be sent twice, because their topic has
    ///   deleted records meanwhile. This stops no partition.
    /// - `Unavailable`, `OutcomeUnknown`: most brokers of a cluster have not responded for 30
    ///   seconds. A poll waits for them that long, whatever its timeout is.
    /// - `Corrupt`, `NoSpace`, `Io`, `Poisoned`, `NotFound`, `Closed`: as for reads and appends.
    ///
    /// # Panics
    /// If the function panics and `on_error` is [`OnError::Stop`]. The message names the record.
    pub fn poll(&mut self, timeout: Duration) -> Result<usize> {
        let started = Instant::now();
        loop {
            let time_left = timeout.saturating_sub(started.elapsed());
            match self.advance(time_left.is_zero(), None)? {
                Step::Done(count) => return Ok(count),
                Step::Continue => {}
                Step::Sleep(until) => {
                    let now = self.settings.broker.clock().now();
                    let until = until.filter(|until| until.saturating_sub(now) < time_left);
                    let time = until.map_or(time_left, |until| until.saturating_sub(now));
                    let woken =
                        sleep_until(Some(time), |waker| self.signal.poll(waker).then_some(()));
                    if let (None, Some(until)) = (woken, until) {
                        // A manual clock may not have moved meanwhile.
                        self.make_due(until);
                    }
                }
            }
        }
    }

    /// Like [`poll`](Self::poll), in async code on any runtime.
    ///
    /// Dropping the future loses nothing. Each call yields to the runtime at least once, and also
    /// while a checkpoint waits for the disk. The function, reads, and the rare snapshots of all
    /// states block the calling thread. In a cluster, so do a rebalance and a few round trips to
    /// the leaders. The broker's clock measures the timeout.
    ///
    #[doc = example!(process)]
    /// async fn run(broker: Broker) -> Result<()> {
    ///     let mut process = broker.process("count").from(["orders"]).build(count)?;
    ///     loop {
    ///         process.poll_async(Duration::MAX).await?;
    ///     }
    /// }
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`poll`](Self::poll).
    pub async fn poll_async(&mut self, timeout: Duration) -> Result<usize> {
        let clock = self.settings.broker.clock().clone();
        let deadline = clock.now().saturating_add(timeout);
        let disk_waker = Waker::from(self.signal.clone());
        let mut has_yielded = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_yielded, true) {
                let is_timed_out = clock.now() >= deadline;
                match self.advance(is_timed_out, Some(&disk_waker))? {
                    Step::Done(count) => return Poll::Ready(Ok(count)),
                    Step::Continue => {}
                    Step::Sleep(until) => {
                        let deadline = (!is_timed_out).then_some(deadline);
                        self.set_alarm(until.into_iter().chain(deadline).min());
                        if !self.signal.poll(context.waker()) {
                            return Poll::Pending;
                        }
                    }
                }
            }
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await
    }

    /// The state of a key after the records that were handled so far.
    ///
    /// `None` means that the key has the default state. Records without a key share the state of
    /// the empty key.
    ///
    #[doc = example!(topic, count)]
    /// # broker.create_topic("counts", TopicOptions::new())?;
    /// orders.partition(0)?.append([Record::new("a book").key("alice"); 2]).wait()?;
    /// let mut process = broker.process("count").from(["orders"]).build(count)?;
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// assert_eq!(process.state("alice")?, Some(&2));
    /// assert_eq!(process.state("bob")?, None);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Unavailable` if the key's partition belongs to another member or has stopped. Before the
    /// first poll, also as for [`poll`](Self::poll).
    pub fn state(&mut self, key: &(impl AsRef<[u8]> + ?Sized)) -> Result<Option<&S>> {
        let key = key.as_ref();
        if !self.is_started {
            self.start()?;
            self.follow_group()?;
            self.open_tasks();
        }
        // The user may have a partitioner of their own, so search all partitions.
        let mut tasks = self.slots.values().filter_map(|slot| slot.task.as_ref());
        if let Some(state) = tasks.find_map(|task| task.operator.store.get(key)) {
            return Ok(Some(state));
        }
        let input = self.settings.broker.topic(&self.settings.inputs[0])?;
        let partition = input.partition_for_key(key);
        match self.slots.get(&partition) {
            Some(slot) if slot.task.is_some() => Ok(None),
            Some(_) => bail!(
                Unavailable,
                "partition {partition} of the process has stopped"
            ),
            None => bail!(
                Unavailable,
                "partition {partition} belongs to another member of the process"
            ),
        }
    }

    /// Late and failed records up to the last checkpoint, and what keeps partitions waiting.
    pub fn stats(&self) -> ProcessStats {
        let slots = self.slots.iter();
        let stopped = slots.filter_map(|(number, slot)| Some((*number, slot.error.clone()?)));
        self.report.stats(stopped.collect())
    }

    /// Stores a last checkpoint, sends the results, and leaves the group.
    ///
    /// The checkpoints then hold only the present states: no results and no replaced states.
    ///
    #[doc = example!(process)]
    /// let mut process = broker.process("count").from(["orders"]).build(count)?;
    /// process.poll(Duration::ZERO)?;
    /// process.close()?;
    /// assert_eq!(counts.partition(0)?.log_end_offset(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// An error that no [`poll`](Self::poll) has returned yet. Nothing is lost: the next process of
    /// this name resumes at an earlier checkpoint.
    pub fn close(mut self) -> Result<()> {
        self.settings.broker.check_process()?;
        // Report a state that cannot be stored at once. Without this flag, `begin_checkpoint` would
        // reopen the task to search for the record.
        self.functions.checks_states = true;
        self.save(None);
        self.for_each_task(|task, functions| task.erase_outdated(functions));
        self.warn(Duration::MAX);
        self.slots.clear();
        let closed = self.membership.consumer.close();
        self.failures
            .pop_front()
            .map_or(closed, |failure| Err(failure.error))
    }

    /// Does one step of a poll. `is_timed_out` says whether the poll's timeout has passed.
    ///
    /// With a waker, this does not block on the disk. The waker is called when the poll can
    /// continue.
    fn advance(&mut self, is_timed_out: bool, disk_waker: Option<&Waker>) -> Result<Step> {
        self.settings.broker.check()?;
        self.signal.clear();
        self.start()?;
        // Store a checkpoint before returning a failure, which may end the program, and before a
        // rebalance moves partitions to other members.
        self.is_saving |= !self.failures.is_empty() || self.membership.signal.is_set();
        if self.is_saving && !self.save(disk_waker) {
            return Ok(Step::Sleep(None));
        }
        if let Some(failure) = self.failures.pop_front() {
            return Err(raise(failure));
        }
        if self.record_count > 0 {
            return Ok(Step::Done(std::mem::take(&mut self.record_count)));
        }
        self.follow_group()?;
        self.settings.input_topics(self.functions.is_stateful())?;
        self.open_tasks();

        let broker = self.settings.broker.clone();
        let turn_start = (broker.clock().now(), broker.clock().timestamp());
        let seen_changes = broker.topology().changes.get();
        self.tasks().for_each(Task::note_ends);
        let outlook = self.outlook()?;
        let logs = self.slots.values().flat_map(|slot| &slot.task);
        Partition::refresh_bounds(logs.flat_map(Task::input_logs), Freshness::Confirmed)?;
        let (has_more, is_pending) = self.run_tasks(&outlook, disk_waker);

        let now = broker.clock().now();
        let is_saved = self.tasks().all(|task| task.is_saved());
        let result_bytes: usize = self.tasks().map(|task| task.result_bytes()).sum();
        let is_idle = self.record_count == 0 && !has_more;
        let is_due = now >= self.checkpoint_due || result_bytes >= RESULT_BYTES_MAX;
        self.is_saving = !is_saved && (is_due || is_idle && is_timed_out);
        if self.is_saving || !is_idle || !self.failures.is_empty() {
            return Ok(Step::Continue);
        }
        if is_pending {
            return Ok(Step::Sleep(None));
        }
        if is_saved {
            self.for_each_task(|task, functions| task.snapshot_if_due(functions));
            for slot in self.slots.values().filter(|slot| slot.task.is_some()) {
                slot.health.succeeded(Activity::Process);
            }
        }
        let wake_at = self.wake_time(turn_start, &outlook);
        if !self.failures.is_empty() || self.membership.signal.is_set() {
            return Ok(Step::Continue);
        }
        if is_timed_out {
            if self.slots.values().all(|slot| slot.task.is_some()) {
                return Ok(Step::Done(0));
            }
            // The caller must not mistake a stopped partition for one that has caught up.
            self.make_due(Duration::MAX);
            return Ok(Step::Continue);
        }
        let waker = Waker::from(self.signal.clone());
        if self.tasks().any(|task| task.poll_appended(&waker))
            || broker.topology().changes.reached(seen_changes + 1, &waker)
        {
            return Ok(Step::Continue);
        }
        Ok(Step::Sleep(wake_at))
    }

    fn outlook(&self) -> Result<Outlook> {
        let Settings { broker, name, .. } = &*self.settings;
        let topology = broker.topology();
        if self.functions.uses_time() {
            topology.refresh_time_from_cluster(broker, name)?;
        }
        topology.outlook(broker, name)
    }

    /// Stores the definition, and checks that the program can read the states of all partitions.
    ///
    /// Otherwise a wrong program could write to some partitions, and then no version of the program
    /// could read all partitions.
    fn start(&mut self) -> Result<()> {
        if self.is_started {
            return Ok(());
        }
        let mut restored = self.shared.restored.lock();
        if restored.is_none() {
            let checkpoints = self.checkpoints()?;
            let mut all = BTreeMap::new();
            for partition in 0..checkpoints.partition_count() {
                let log = checkpoints.partition(partition);
                match log.and_then(|log| Changelog::restore(log, &self.migrations)) {
                    // In a cluster, do not cache the states: a member on another broker may store a
                    // later checkpoint before the task is opened here.
                    Ok(_) if !self.settings.broker.works_alone() => {}
                    Ok(task) => drop(all.insert(partition, task)),
                    Err(error) if error.kind() == ErrorKind::Unsupported => {
                        return Err(error.at(format_args!("process {}", self.settings.name)));
                    }
                    // Any other error stops only this partition, when its task is opened.
                    Err(_) => {}
                }
            }
            *restored = Some(all);
        }
        let (broker, is_stateful) = (&self.settings.broker, self.functions.is_stateful());
        broker
            .topology()
            .update(broker, &self.settings.name, |definition| {
                definition.is_stateful = is_stateful;
            })?;
        self.is_started = true;
        Ok(())
    }

    fn checkpoints(&self) -> Result<Topic> {
        let name = checkpoints_topic(&self.settings.name);
        self.settings.broker.topic(&name)
    }

    /// Applies the group's assignment. Does nothing until all tasks are saved.
    fn follow_group(&mut self) -> Result<()> {
        let Membership {
            consumer,
            signal,
            changed,
        } = &mut self.membership;
        // The signal may have been set after the last checkpoint. Then the next step saves the
        // tasks first.
        let is_saved = |slot: &Slot<S>| slot.task.as_ref().is_none_or(Task::is_saved);
        if !signal.is_set() || !self.slots.values().all(is_saved) {
            return Ok(());
        }
        signal.clear();
        let followed = consumer.poll_group(&signal.clone().into());
        for number in std::mem::take(&mut *changed.lock()) {
            self.slots.remove(&number);
        }
        for assigned in consumer.assignment() {
            let slot = self.slots.entry(assigned.partition);
            slot.or_insert_with(|| {
                let input = (&*self.settings.inputs[0], assigned.partition).into();
                let health = self.settings.broker.monitor().for_task(&input);
                Slot::new(self.signal.clone().into(), health)
            });
        }
        followed.inspect_err(|_| signal.clone().wake())
    }

    /// Opens the tasks of new partitions, and stopped tasks whose retry is due.
    fn open_tasks(&mut self) {
        let now = self.settings.broker.clock().now();
        let slots = self.slots.iter();
        let due = slots.filter(|(_, slot)| slot.task.is_none() && slot.retry_at <= now);
        for number in due.map(|(number, _)| *number).collect::<Vec<_>>() {
            match self.open_task(number) {
                Ok(mut task) => {
                    self.commit(number, &task);
                    self.take_notices(&mut task);
                    let slot = self.slots.get_mut(&number).expect("it was just listed");
                    slot.task = Some(task);
                    slot.error = None;
                }
                Err(error) => self.stop(number, error.into()),
            }
        }
    }

    fn open_task(&self, number: u32) -> Result<Task<S>> {
        let mut inputs = Vec::new();
        for topic in self.settings.input_topics(self.functions.is_stateful())? {
            if number < topic.partition_count() {
                let committed = self.membership.consumer.committed((&topic, number))?;
                inputs.push(InputTopic { topic, committed });
            }
        }
        let restored = self
            .shared
            .restored
            .lock()
            .as_mut()
            .and_then(|all| all.remove(&number));
        let restored = match restored {
            Some(restored) => restored,
            None => {
                let checkpoints = self.checkpoints()?;
                prepare_checkpoints(&self.settings.broker, &checkpoints, number + 1)?;
                Changelog::restore(checkpoints.partition(number)?, &self.migrations)?
            }
        };
        Task::open(
            &self.settings,
            &self.shared.common,
            number,
            &inputs,
            restored,
            &self.functions,
            self.migrations.form(),
        )
    }

    fn tasks(&mut self) -> impl Iterator<Item = &mut Task<S>> {
        self.slots
            .values_mut()
            .filter_map(|slot| slot.task.as_mut())
    }

    /// Calls `act` for each open task, and stops those for which it fails.
    fn for_each_task(
        &mut self,
        mut act: impl FnMut(&mut Task<S>, &Functions<'f, S>) -> Result<()>,
    ) {
        let mut failed = Vec::new();
        for (number, slot) in &mut self.slots {
            if let Some(task) = &mut slot.task
                && let Err(error) = act(task, &self.functions)
            {
                failed.push((*number, error));
            }
        }
        for (number, error) in failed {
            self.stop(number, error.into());
        }
    }

    /// Runs each task for one turn. Returns whether any task has more work, and whether any task
    /// waits for a sync.
    ///
    /// The task that is furthest behind in time comes first. So the results of all tasks stay close
    /// in time, and a downstream process has little to hold back.
    fn run_tasks(&mut self, outlook: &Outlook, disk_waker: Option<&Waker>) -> (bool, bool) {
        let slots = self.slots.iter();
        let order = slots
            .filter_map(|(number, slot)| Some((slot.task.as_ref()?.operator.time.moment, *number)));
        let mut order: Vec<_> = order.collect();
        order.sort_unstable();
        let mut budget = Budget {
            cost: POLL_STEPS_MAX,
            step_count: u64::MAX,
        };
        let (mut has_more, mut is_pending) = (false, false);
        let mut result_bytes = 0;
        for (_, number) in order {
            if budget.cost == 0 || result_bytes >= RESULT_BYTES_MAX {
                return (true, is_pending);
            }
            let slot = self.slots.get_mut(&number).expect("it was just listed");
            let task = slot.task.as_mut().expect("it was just listed");
            let ran = task.run(&mut self.functions, outlook, budget, disk_waker);
            result_bytes += task.result_bytes();
            for notice in std::mem::take(&mut task.notices) {
                self.notify(notice);
            }
            match ran {
                Ok(turn) => {
                    self.record_count += turn.record_count;
                    budget.cost = budget.cost.saturating_sub(turn.cost);
                    has_more |= turn.has_more;
                    is_pending |= turn.is_pending;
                }
                Err(failure) => {
                    if failure.is_of_function {
                        // If this fails too, the partition stops at an earlier checkpoint.
                        drop(self.save_before_failure(number, failure.error.record()));
                    }
                    self.stop(number, failure);
                }
            }
        }
        if self.record_count > 0 {
            self.report
                .hold_back(&self.settings.name, Duration::ZERO, None);
        }
        (has_more, is_pending)
    }

    /// Stores a checkpoint right before the call that has failed.
    ///
    /// That call may have changed a state halfway. So the task goes back to its last checkpoint,
    /// and repeats the steps that succeeded.
    fn save_before_failure(
        &mut self,
        number: u32,
        record: Option<&OwnedRecord>,
    ) -> Result<(), Failure> {
        let slot = self.slots.get_mut(&number).expect("its task has failed");
        let failed = slot.task.as_ref().expect("it has just had its turn");
        let step_count = failed.step_count();
        if step_count == 0 && record.is_none_or(|record| failed.has_stopped_at(record)) {
            return Ok(());
        }
        slot.close();
        let mut task = self.open_task(number)?;
        Partition::refresh_bounds(task.input_logs(), Freshness::Confirmed)?;
        task.note_ends();
        let outlook = self.outlook()?;
        Partition::refresh_bounds(task.input_logs(), Freshness::Confirmed)?;
        let budget = Budget {
            cost: u64::MAX,
            step_count,
        };
        task.run(&mut self.functions, &outlook, budget, None)?;
        if record.is_some() {
            task.note_stop(&self.functions)?;
        }
        task.begin_checkpoint(&self.functions)?;
        while !task.poll_checkpoint(&self.functions, None)? {}
        self.commit(number, &task);
        self.report
            .add(std::mem::take(&mut task.operator.incidents));
        Ok(())
    }

    /// Drops a task. It will be opened again at its last checkpoint.
    fn stop(&mut self, number: u32, failure: Failure) {
        if failure.error.kind() == ErrorKind::Fenced && !failure.is_of_function {
            // Two members have run the task at once, and the other member has stored its checkpoint
            // first. This is not an error: the group is about to revoke the partition from one of
            // them.
            let slot = self.slots.get_mut(&number).expect("only a slot has a task");
            slot.close();
            slot.retry_at = self.settings.broker.clock().now() + RETRY_DELAY_MIN;
            return;
        }
        let place = format!("process {}, partition {number}", self.settings.name);
        let error = match failure.error.kind() {
            // The broker is open, so a topic was deleted.
            ErrorKind::Closed if self.settings.broker.check().is_ok() => {
                Error::with_source(ErrorKind::NotFound, place, failure.error)
            }
            _ => failure.error.at(place),
        };
        let slot = self.slots.get_mut(&number).expect("only a slot has a task");
        slot.close();
        slot.error = Some(error.clone());
        self.settings
            .broker
            .topology()
            .note_stopped(&self.settings.name, number);
        slot.health.failed(Activity::Process, &error);
        slot.retry_at = self
            .settings
            .broker
            .clock()
            .now()
            .saturating_add(slot.retry_delay);
        slot.retry_delay = RETRY_DELAY_MAX.min(slot.retry_delay * 2);
        self.failures.push_back(Failure { error, ..failure });
    }

    fn take_notices(&mut self, task: &mut Task<S>) {
        for notice in std::mem::take(&mut task.notices) {
            self.notify(notice);
        }
    }

    /// Queues an error that a poll returns, but that stops no partition.
    fn notify(&mut self, notice: Error) {
        let notice = notice.at(format_args!("process {}", self.settings.name));
        self.failures.push_back(notice.into());
    }

    /// Stores a checkpoint for each task that has done something, and sends its results.
    ///
    /// Returns `false` if a sync is still pending. Without a waker, this blocks until all is done.
    fn save(&mut self, disk_waker: Option<&Waker>) -> bool {
        let mut unsaved: Vec<_> = self.slots.keys().copied().collect();
        unsaved.retain(|number| {
            self.slots[number]
                .task
                .as_ref()
                .is_some_and(|task| !task.is_saved())
        });
        for number in &unsaved {
            self.begin_checkpoint(*number);
        }
        loop {
            let mut is_finished = true;
            self.for_each_task(|task, functions| {
                is_finished &= task.poll_checkpoint(functions, disk_waker)?;
                Ok(())
            });
            if is_finished || disk_waker.is_some() {
                break;
            }
        }
        for number in unsaved {
            let slot = self.slots.get_mut(&number).expect("it was just listed");
            if let Some(task) = slot.task.as_mut().filter(|task| task.is_saved()) {
                slot.retry_delay = RETRY_DELAY_MIN;
                self.settings
                    .broker
                    .topology()
                    .note_running(&self.settings.name, number);
                slot.health.succeeded(Activity::Process);
                self.report
                    .add(std::mem::take(&mut task.operator.incidents));
                let task = self.slots[&number].task.as_ref();
                self.commit(number, task.expect("it is saved"));
            }
        }
        let is_pending = self.tasks().any(|task| !task.is_saved());
        self.is_saving = is_pending;
        let now = self.settings.broker.clock().now();
        self.checkpoint_due = now.saturating_add(self.settings.checkpoint_every);
        self.warn(now);
        !is_pending
    }

    fn begin_checkpoint(&mut self, number: u32) {
        let slot = self.slots.get_mut(&number).expect("it has a task");
        let task = slot.task.as_mut().expect("it is not saved");
        let Err(error) = task.begin_checkpoint(&self.functions) else {
            return;
        };
        let is_of_state = matches!(error.kind(), ErrorKind::InvalidInput | ErrorKind::TooLarge);
        if is_of_state && !self.functions.checks_states {
            // Repeat the work since the last checkpoint, and check the state after each record. The
            // error then names the record that has produced the bad state, unless the state is
            // large.
            self.functions.checks_states = true;
            slot.close();
        } else {
            self.stop(number, error.into());
        }
    }

    /// Sends the warnings that are due at `now`.
    fn warn(&mut self, now: Duration) {
        let order_matters = self.functions.is_stateful() || self.settings.inputs.len() > 1;
        self.report.warn(&self.settings.name, now, order_matters);
    }

    /// Commits the task's offsets to the group, for monitoring. A lost commit is harmless, because
    /// the task resumes at its checkpoint.
    fn commit(&self, number: u32, task: &Task<S>) {
        let offsets = task
            .saved_offsets()
            .map(|(topic, offset)| ((topic, number), offset));
        drop(self.membership.consumer.commit_offsets(offsets));
    }

    /// The next time, by the monotonic clock, at which work is due even if no record arrives.
    fn wake_time(
        &mut self,
        turn_start: (Duration, Timestamp),
        outlook: &Outlook,
    ) -> Option<Duration> {
        let (now, _) = turn_start;
        let mut times = Vec::new();
        let mut holds_back = false;
        for slot in self.slots.values_mut() {
            let Some(task) = &mut slot.task else {
                times.push(slot.retry_at);
                continue;
            };
            if !task.is_saved() {
                times.push(self.checkpoint_due);
            }
            let [until_timer, until_snapshot] = task.sleep_times(&self.functions, turn_start);
            let sleep_times = until_timer.into_iter().chain(until_snapshot);
            times.extend(
                sleep_times
                    .filter(|time| !time.is_zero())
                    .map(|time| now.saturating_add(time)),
            );
            holds_back |= task.holds_back() || until_timer == Some(Duration::ZERO);
            let may_wait = holds_back || self.functions.uses_time();
            if may_wait && (task.lacks_records() || outlook.lacks_records) {
                times.push(now.saturating_add(INCOMPLETE_INPUT_DELAY));
            }
        }
        if !self.settings.broker.works_alone() && (holds_back || self.functions.uses_time()) {
            times.push(now.saturating_add(OTHER_BROKERS_DELAY));
        }
        let waits_for = outlook.slowest().filter(|_| holds_back);
        times.extend(self.report.hold_back(&self.settings.name, now, waits_for));
        times.into_iter().min()
    }

    /// Brings forward to now the checkpoint and all retries that are scheduled up to `time`.
    fn make_due(&mut self, time: Duration) {
        let retries = self.slots.values_mut().map(|slot| &mut slot.retry_at);
        for due in retries.chain([&mut self.checkpoint_due]) {
            if *due <= time {
                *due = Duration::ZERO;
            }
        }
    }

    /// Lets the broker's timer set the signal at `time`, unless it will do so earlier.
    fn set_alarm(&mut self, time: Option<Duration>) {
        if let Some(time) = time.filter(|time| *time < Duration::MAX) {
            let timer = self.settings.broker.timer();
            self.alarm.clear_if_due(timer.clock.now());
            self.alarm.set(timer, time, &self.signal);
        }
    }
}

impl<'f, A> Process<'f, Windows<A>>
where
    Windows<A>: State,
{
    /// Calls `function` for each window that is over, and then forgets the window.
    ///
    /// The windows use the timers of their keys, so this replaces [`on_timer`](Self::on_timer). A
    /// result without a timestamp gets the last millisecond of its window.
    ///
    #[doc = example!(topic, seconds)]
    /// const MINUTE: Duration = Duration::from_secs(60);
    /// fn count(minutes: &mut Windows<u64>, order: &RecordRef<'_>, _: &mut Output<'_>) {
    ///     *minutes.tumbling(MINUTE, order.timestamp()) += 1;
    /// }
    ///
    /// let counts = broker.create_topic("counts", TopicOptions::new())?;
    /// let process = broker.process("count").from(["orders"]).build(count)?;
    /// let mut process = process.on_window(|customer, minute, output| {
    ///     output.send("counts", Record::new(&minute.aggregate.to_string()).key(customer));
    /// });
    ///
    /// clock.advance(2 * MINUTE);
    /// let order = |time| Record::new("a book").key("alice").timestamp(second(time));
    /// orders.partition(0)?.append([10, 50, 70].map(order)).wait()?;
    /// while process.poll(Duration::ZERO)? > 0 {}
    /// let sent = counts.partition(0)?.last_record()?.expect("the first minute is over");
    /// assert_eq!(sent.first().unwrap().value(), b"2");
    #[doc = example!(end)]
    #[must_use]
    pub fn on_window<R: Outcome>(
        mut self,
        function: impl FnMut(&[u8], Window<A>, &mut Output<'_>) -> R + Send + 'f,
    ) -> Self {
        self.functions.set_on_window(function);
        self
    }
}

/// Returns the error of a failure, or resumes its panic.
pub(super) fn raise(failure: Failure) -> Error {
    match failure.panic {
        None => failure.error,
        Some(panic) if panic.is::<String>() || panic.is::<&str>() => panic!("{}", failure.error),
        Some(panic) => std::panic::resume_unwind(panic),
    }
}

debug!(<S> Process<'_, S>, |process| name: process.settings.name, inputs: process.settings.inputs);
