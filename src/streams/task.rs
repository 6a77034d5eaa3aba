//! A task: the input partitions that have the same number, their states, and their checkpoints.

use super::Settings;
use super::appender::Appender;
use super::changelog::{Changelog, Restored, StoredResults};
use super::copartition::KeySample;
use super::input::{BufferedBytes, Input, Inputs, Next, Place, Turn};
use super::operator::{Arrival, Failure, Functions, Operator, catch_failure};
use super::output::{Destination, Outbox, Sink};
use super::state::{Extent, State};
use crate::broker::partition::Partition;
use crate::broker::topic::Topic;
use crate::broker::topology::headers::Source;
use crate::broker::topology::{
    Checkpoint, InputPosition, Moment, Outlook, StateForm, checkpoints_topic,
};
use crate::coordinator::CommittedOffset;
use crate::error::unless;
use crate::record::{Batch, Isolation, OwnedRecord, Timestamp, TransactionStep};
use crate::sys::receipt::Durability;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// A checkpoint is stored early when the unsent results of a member reach this many bytes.
pub(super) const RESULT_BYTES_MAX: usize = 8 << 20;
/// A read counts as this many steps of a turn, so that a turn also ends if it only reads.
const STEPS_PER_READ: u64 = 100;
/// Checking a state counts as one step for each this many bytes.
const CHECKED_BYTES_PER_STEP: u64 = 256;
/// A join checks the co-partitioning of this many first records, and then of one record in
/// [`KEY_CHECK_INTERVAL`].
const KEY_CHECKS_AT_START: u64 = 4096;
const KEY_CHECK_INTERVAL: u64 = 61;

/// The outdated checkpoints of all tasks of a process may take this many bytes, and at most
/// `disk_bytes_max` divided by [`SLACK_DISK_DIVISOR`].
const SLACK_BYTES: u64 = 256 << 20;
const SLACK_DISK_DIVISOR: u64 = 16;

/// What all tasks of a process share.
#[derive(Default)]
pub(super) struct Common {
    buffered: Arc<BufferedBytes>,
    keys: Mutex<KeySample>,
}

/// An input of a task that is about to be opened.
pub(super) struct InputTopic {
    pub(super) topic: Topic,
    pub(super) committed: Option<CommittedOffset>,
}

pub(super) struct Task<S> {
    settings: Arc<Settings>,
    common: Arc<Common>,
    partition: u32,
    /// The same for all members that ever run this task, and for no other task.
    id: u64,
    inputs: Inputs,
    pub(super) operator: Operator<S>,
    outbox: Outbox,
    changelog: Changelog,
    form: StateForm,
    slack_bytes: u64,
    saving: Saving,
    /// Calls for records, timers and ticks since the last checkpoint.
    step_count: u64,
    /// A checkpoint is needed even without a step, because the positions or `awaits` have changed.
    has_moved: bool,
    saved_positions: Vec<InputPosition>,
    /// The records since the task was opened.
    record_count: u64,
    /// See [`Checkpoint::awaits`].
    awaits: Option<Timestamp>,
    /// When the last record was handled, by the monotonic clock.
    quiet_since: Duration,
    /// Errors for the caller of `poll` that do not stop the task.
    pub(super) notices: Vec<Error>,
}

/// The progress of the current checkpoint. The task does no other work until it is finished.
enum Saving {
    No,
    /// The checkpoint is in the changelog, and has to become durable before these results are sent.
    Stored(Vec<Destination>),
    /// The results are appended, and have to become durable.
    Sent(Vec<Appender>),
}

/// What a task has done in one turn.
#[derive(Default)]
pub(super) struct TurnResult {
    pub(super) record_count: usize,
    /// Steps and reads, in the unit of the turn's budget.
    pub(super) cost: u64,
    /// The task has more work that it can do at once.
    pub(super) has_more: bool,
    /// The task waits for a sync of an input.
    pub(super) is_pending: bool,
}

/// The limits of one turn.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    pub(super) cost: u64,
    /// The task stops when it has done this many steps since its last checkpoint.
    pub(super) step_count: u64,
}

impl<S: State> Task<S> {
    /// Resumes at the last checkpoint, and sends its missing results.
    pub(super) fn open(
        settings: &Arc<Settings>,
        common: &Arc<Common>,
        partition: u32,
        topics: &[InputTopic],
        restored: Restored<S>,
        functions: &Functions<'_, S>,
        form: StateForm,
    ) -> Result<Self> {
        let broker = &settings.broker;
        let last = restored.changelog.last().clone();
        broker.topology().publish(&settings.name, partition, &last);

        let checkpoints = broker.topic(&checkpoints_topic(&settings.name))?;
        // The id of a topic is random.
        let id = (checkpoints.id() as u64).wrapping_add(partition.into());

        let mut inputs = Vec::new();
        let mut is_reset = false;
        for input in topics {
            let log = input.topic.partition(partition)?;
            let (position, was_set) = start_position(input, &log, &last)?;
            is_reset |= was_set;
            let latest = last.time.latest.map(|latest| latest.time);
            inputs.push(Input::new(log, &position, latest, &common.buffered));
        }
        if inputs.len() > 1 {
            let mut keys = common.keys.lock();
            restored
                .store
                .keys()
                .for_each(|key| keys.add_state(key, partition));
        }
        let task_count = topics
            .iter()
            .map(|input| input.topic.partition_count())
            .max();
        let slack_bytes = SLACK_BYTES.min(broker.disk_bytes_max() / SLACK_DISK_DIVISOR);
        let inputs = Inputs(inputs);
        let mut task = Self {
            saved_positions: inputs.positions(),
            settings: settings.clone(),
            common: common.clone(),
            partition,
            id,
            inputs,
            operator: Operator::new(restored.store, last.time, functions),
            outbox: Outbox::new(broker, &settings.name, partition, last.result_count),
            changelog: restored.changelog,
            form,
            slack_bytes: slack_bytes / u64::from(task_count.unwrap_or(1)),
            saving: Saving::No,
            step_count: 0,
            has_moved: false,
            record_count: 0,
            awaits: last.awaits,
            quiet_since: broker.clock().now(),
            notices: Vec::new(),
        };

        for results in restored.results {
            task.send_missing(results)?;
        }
        let present = task.current_checkpoint(functions);
        // All states in the log must have the same version, so a new version needs a snapshot.
        let is_migrated = present.form.version != last.form.version && last.end > 0;
        if is_migrated || task.changelog.has_unfinished() {
            task.snapshot(functions)?;
        } else if is_reset || last.first_unsent.is_some() || present.next_timer != last.next_timer {
            task.begin_checkpoint(functions)?;
            while !task.poll_checkpoint(functions, None)? {}
        }
        task.snapshot_if_due(functions)?;
        Ok(task)
    }

    /// Sends the results that are missing from their partition after a crash, and waits until all
    /// are durable.
    fn send_missing(&mut self, results: StoredResults) -> Result<()> {
        let topic = self.settings.broker.topic(&results.topic);
        let log = topic.and_then(|topic| topic.partition(results.partition));
        // If the user has deleted the topic, the results would have gone with it.
        let Some(log) = unless(ErrorKind::NotFound, log)? else {
            return Ok(());
        };
        let records = || results.batches.iter().flatten();
        let numbers = records().map(|record| Source::of(&record)?.number());
        let numbers: Vec<_> = numbers.collect();

        let (start, end) = (log.log_start_offset(), log.log_end_offset());
        // If the log ends before `from`, it was truncated or created again. The results can then be
        // anywhere in it.
        let mut next_offset = if results.from > end {
            start
        } else {
            results.from
        };
        let mut sent_count = 0;
        // The offsets without records since the last result that was found.
        let mut removed_count = 0;
        // An open transaction of another producer must not hide the results behind it.
        let reader = log.read(next_offset.max(start)).level(Durability::Durable);
        let mut reader = reader.isolation(Isolation::ReadUncommitted);
        loop {
            let records = reader.next_before(end)?;
            // A marker has an offset and no record, but nothing was removed there.
            let is_marker = |step: &&TransactionStep| matches!(step, TransactionStep::End { .. });
            let markers = reader.steps().iter().filter(is_marker);
            let mut markers = markers.map(|marker| marker.offsets().start).peekable();
            for record in records.iter().flatten() {
                let passed = std::iter::from_fn(|| markers.next_if(|it| *it < record.offset()));
                removed_count += record.offset() - next_offset - passed.count() as u64;
                next_offset = record.offset() + 1;
                if reader.is_transactional(record.offset()) {
                    // Results are never transactional. A source header here was copied by another
                    // producer.
                    continue;
                }
                let source = Source::of(&record).filter(|source| source.task == self.outbox.task());
                let index = source.and_then(|source| numbers.binary_search(&source.number()).ok());
                // Results are sent in order. If a result number skips more results than records
                // were removed, the record is a copy that another producer has appended.
                if let Some(index) = index.filter(|index| *index >= sent_count)
                    && (index - sent_count) as u64 <= removed_count
                {
                    sent_count = index + 1;
                    removed_count = 0;
                }
            }
            for offset in markers {
                removed_count += offset - next_offset;
                next_offset = offset + 1;
            }
            if records.is_none() {
                break;
            }
        }
        removed_count += end.saturating_sub(next_offset);
        // A partition of a cluster drops the duplicates.
        if removed_count > 0 && sent_count < numbers.len() && !log.is_routed() {
            self.notices.push(error!(
                OutcomeUnknown,
                "records of {} were deleted or compacted since the process was interrupted, so up \
                 to {} results are sent a second time. Their header `annals.source` is the same",
                log.id(),
                removed_count.min((numbers.len() - sent_count) as u64)
            ));
        }

        let mut missing = Destination::new(log);
        let mut first = 0;
        for records in &results.batches {
            let mut skipped = sent_count.saturating_sub(first).min(records.len());
            if skipped < records.len() && missing.log.is_routed() {
                // A cluster detects a duplicate batch by the number of its first result, so send
                // the whole batch again.
                skipped = 0;
            }
            let mut batch = Batch::unlimited();
            for record in records.iter().skip(skipped) {
                batch.push(&record);
            }
            if !batch.is_empty() {
                let number = numbers[first + skipped].unwrap_or_default();
                missing.batches.push((number, batch));
            }
            first += records.len();
        }
        missing.send(self.id)?.poll_durable(None).map(drop)
    }

    pub(super) fn input_logs(&self) -> impl Iterator<Item = &Partition> {
        self.inputs.logs()
    }

    /// Remembers the end offsets of the inputs. See [`Inputs::note_ends`].
    pub(super) fn note_ends(&mut self) {
        self.inputs.note_ends();
    }

    /// Handles records and timers in order, until it has to wait or the budget is used up.
    ///
    /// After a failure, the task must be dropped.
    pub(super) fn run(
        &mut self,
        functions: &mut Functions<'_, S>,
        outlook: &Outlook,
        budget: Budget,
        waker: Option<&Waker>,
    ) -> Result<TurnResult, Failure> {
        self.inputs.begin_turn(outlook)?;
        let settings = self.settings.clone();
        if functions.uses_time()
            && settings.event_time.is_none()
            && let Some(input) = self.inputs.restamped_input()
        {
            return Err(error!(
                InvalidInput,
                "{} replaces the event times of the process that writes it by the time of the \
                 append. Change the topic's `timestamps`, or name the time with `event_time`",
                input.topic()
            )
            .into());
        }
        let turn = Turn::new(&settings, functions, waker);
        // One read for each sequence is free. Otherwise a task with many sequences would spend its
        // whole budget on finding their first records.
        let mut free_reads = self.inputs.sequence_count();
        let mut result = TurnResult::default();
        loop {
            if result.cost >= budget.cost
                || self.step_count >= budget.step_count
                || self.outbox.bytes() >= RESULT_BYTES_MAX
            {
                result.has_more = true;
                break;
            }
            let mut is_for_reader = false;
            let (time, record) = match self.inputs.next(&turn)? {
                Next::Record(place, arrival) => (arrival.time, Some((place, arrival))),
                Next::Wait(bound) => {
                    let is_quiet = result.record_count == 0;
                    let own_time = self.time_without_record(bound, outlook, is_quiet);
                    is_for_reader = self.operator.due(own_time, functions).is_none()
                        && !self.operator.time.ignores_readers;
                    let is_reached = |time: &Timestamp| Moment::of_record(*time) <= bound;
                    let awaited = outlook
                        .awaited
                        .filter(|time| is_for_reader && is_reached(time));
                    (own_time.max(awaited), None)
                }
                Next::Continue => {
                    match free_reads.checked_sub(1) {
                        Some(left) => free_reads = left,
                        None => result.cost += STEPS_PER_READ,
                    }
                    continue;
                }
                Next::Outdated => {
                    result.has_more = true;
                    break;
                }
                Next::Pending => {
                    result.is_pending = true;
                    break;
                }
            };
            if let Some(due) = self.operator.due(time, functions) {
                let sink = Sink::Outbox(&mut self.outbox);
                self.operator.fire(due, functions, sink)?;
                if is_for_reader {
                    self.operator.time.moved_by_reader = self.operator.time.watermark;
                }
            } else if let Some((place, arrival)) = record {
                self.handle(place, arrival, functions)?;
                result.record_count += 1;
                if functions.checks_states {
                    result.cost += self.operator.take_checked_bytes() / CHECKED_BYTES_PER_STEP;
                }
            } else {
                if let Some(time) = self.inputs.held_back_time() {
                    self.await_timers(time);
                }
                break;
            }
            self.step_count += 1;
            result.cost += 1;
        }
        let has_read = self.inputs.end_turn(&mut self.operator.incidents);
        if has_read && self.is_saved() {
            self.has_moved = self.inputs.positions() != self.saved_positions;
        }
        if result.record_count > 0 {
            self.quiet_since = settings.broker.clock().now();
        }
        Ok(result)
    }

    /// Asks the upstream processes to fire their timers up to `time`. Processes on other brokers
    /// read the request from this task's next checkpoint.
    fn await_timers(&mut self, time: Timestamp) {
        let Settings { broker, name, .. } = &*self.settings;
        let has_timers = broker.topology().await_timers(name, time);
        if has_timers && !broker.works_alone() && self.awaits < Some(time) {
            self.awaits = Some(time);
            self.has_moved = true;
        }
    }

    /// Marks in the next checkpoint that the function has failed for the next record.
    pub(super) fn note_stop(&mut self, functions: &Functions<'_, S>) -> Result<()> {
        let turn = Turn::new(&self.settings, functions, None);
        loop {
            match self.inputs.next(&turn)? {
                Next::Continue => {}
                Next::Record(place, _) => {
                    self.inputs.stop_at(place);
                    return Ok(());
                }
                _ => return Ok(()),
            }
        }
    }

    /// Whether the last checkpoint was stored right before this record, because it has failed.
    pub(super) fn has_stopped_at(&self, record: &OwnedRecord) -> bool {
        let position = self.changelog.last().inputs.get(record.topic());
        position.is_some_and(|position| position.stopped_at == Some(record.offset()))
    }

    #[inline]
    fn handle(
        &mut self,
        place: Place,
        arrival: Arrival,
        functions: &mut Functions<'_, S>,
    ) -> Result<(), Failure> {
        let (record, event_time) = self.inputs.first(place);
        self.record_count += 1;
        if self.inputs.0.len() > 1
            && functions.is_stateful()
            && (self.record_count <= KEY_CHECKS_AT_START
                || self.record_count.is_multiple_of(KEY_CHECK_INTERVAL))
        {
            let misplaced = self.common.keys.lock().add_record(&record, place.input);
            if self.notices.is_empty() {
                self.notices.extend(misplaced);
            }
        }
        let sink = Sink::Outbox(&mut self.outbox);
        let event_time = match (event_time, &self.settings.event_time) {
            (Some(time), _) => Ok(time),
            // `event_time` has failed, and the input has not kept the error. So call it again.
            (None, Some(function)) => catch_failure(|| function(&record)),
            (None, None) => Ok(record.timestamp()),
        };
        match event_time {
            Ok(time) => self
                .operator
                .handle(&record, time, arrival, functions, sink)?,
            Err(failure) => self.operator.reject(&record, failure, functions, sink)?,
        }
        self.inputs.pop(place);
        Ok(())
    }

    /// The event time that the task has reached although it has no record to handle.
    ///
    /// No record that is still to come for this task has a moment before `bound`.
    fn time_without_record(
        &self,
        bound: Moment,
        outlook: &Outlook,
        is_quiet: bool,
    ) -> Option<Timestamp> {
        let is_reached = |time: &Timestamp| Moment::of_record(*time) <= bound;
        let of_others = outlook.latest.filter(|latest| latest.moment <= bound);
        let of_others = of_others.map(|latest| latest.time);
        let clock = self.settings.broker.clock();
        let of_clock = match self.settings.idle_timeout {
            Some(idle) if is_quiet && clock.now().saturating_sub(self.quiet_since) >= idle => {
                Some(clock.timestamp() - idle).filter(is_reached)
            }
            _ => None,
        };
        of_others.max(of_clock)
    }

    /// How long it takes until the clock fires a timer, and until a snapshot is due.
    ///
    /// The durations count from the clock readings before the last turn. So a zero duration means
    /// that the work was due in that turn, and is done or waits for another process.
    pub(super) fn sleep_times(
        &mut self,
        functions: &Functions<'_, S>,
        (now, time_of_day): (Duration, Timestamp),
    ) -> [Option<Duration>; 2] {
        let until = |time: Timestamp| {
            let millis = time.as_millis().saturating_sub(time_of_day.as_millis());
            Duration::from_millis(millis.max(0).unsigned_abs())
        };
        let until_timer = self.settings.idle_timeout.and_then(|idle| {
            let timer = self.operator.next_timer(functions)?;
            let until_quiet = self.quiet_since.saturating_add(idle).saturating_sub(now);
            Some(until(timer.time + idle).max(until_quiet))
        });
        let until_snapshot = self.changelog.erase_at().map(until);
        [until_timer, until_snapshot]
    }

    /// Whether records were appended since the last turn. If not, `waker` is called when they are.
    pub(super) fn poll_appended(&self, waker: &Waker) -> bool {
        self.inputs.poll_appended(waker)
    }

    pub(super) fn lacks_records(&self) -> bool {
        self.inputs.lacks_records()
    }

    pub(super) fn holds_back(&self) -> bool {
        self.inputs.holds_back()
    }

    pub(super) fn step_count(&self) -> u64 {
        self.step_count
    }

    pub(super) fn result_bytes(&self) -> usize {
        self.outbox.bytes()
    }

    /// Whether the last checkpoint covers all that the task has done.
    pub(super) fn is_saved(&self) -> bool {
        self.step_count == 0 && !self.has_moved && matches!(self.saving, Saving::No)
    }

    /// For each input, the offset before which the last checkpoint has handled all records.
    pub(super) fn saved_offsets(&self) -> impl Iterator<Item = (&str, u64)> {
        self.inputs.0.iter().filter_map(|input| {
            let position = self.changelog.last().inputs.get(&**input.topic())?;
            Some((&**input.topic(), position.offset()))
        })
    }

    /// The checkpoint that the task would store now.
    fn current_checkpoint(&mut self, functions: &Functions<'_, S>) -> Checkpoint {
        // The position in an input that is no longer read stays, in case it is added again.
        let mut checkpoint = self.changelog.last().clone();
        for input in &self.inputs.0 {
            checkpoint
                .inputs
                .insert(input.topic().to_string(), input.position());
        }
        Checkpoint {
            time: self.operator.time,
            next_timer: self.operator.next_timer(functions),
            form: self.form.clone(),
            result_count: self.outbox.result_count(),
            first_unsent: self.outbox.first_moment(),
            awaits: self.awaits,
            ..checkpoint
        }
    }

    /// Appends a checkpoint to the changelog, unless one is under way.
    /// [`Task::poll_checkpoint`] has to follow.
    pub(super) fn begin_checkpoint(&mut self, functions: &Functions<'_, S>) -> Result<()> {
        if !matches!(self.saving, Saving::No) {
            return Ok(());
        }
        let broker = &self.settings.broker;
        let now = broker.clock().timestamp();
        self.changelog
            .add_states(&mut self.operator.store, Extent::Changed, now)?;
        let checkpoint = self.current_checkpoint(functions);
        let mut destinations = self.outbox.take();
        if !destinations.is_empty() {
            let broker = &self.settings.broker;
            broker
                .topology()
                .update(broker, &self.settings.name, |definition| {
                    let topics = destinations.iter().map(|to| to.log.id().topic.to_string());
                    definition.outputs.extend(topics);
                })?;
        }
        for destination in &mut destinations {
            self.changelog.add_results(destination, now)?;
        }
        self.changelog.complete(checkpoint)?;
        self.step_count = 0;
        self.has_moved = false;
        self.saved_positions = self.inputs.positions();
        self.saving = Saving::Stored(destinations);
        Ok(())
    }

    /// Takes the checkpoint one step further, and returns whether it is finished.
    ///
    /// Without a waker, this waits for the disk. It still returns between the steps, so that the
    /// results of all tasks can share their syncs.
    pub(super) fn poll_checkpoint(
        &mut self,
        functions: &Functions<'_, S>,
        waker: Option<&Waker>,
    ) -> Result<bool> {
        if let Saving::Stored(destinations) = &mut self.saving {
            if !self.changelog.poll_durable(waker)? {
                return Ok(false);
            }
            let sent = destinations.drain(..).map(|results| results.send(self.id));
            self.saving = Saving::Sent(sent.collect::<Result<_>>()?);
            if waker.is_none() {
                return Ok(false);
            }
        }
        if let Saving::Sent(sent) = &mut self.saving {
            let mut is_durable = true;
            for results in &mut *sent {
                is_durable &= results.poll_durable(waker)?;
            }
            if !is_durable {
                return Ok(false);
            }
            if !sent.is_empty() {
                // Mark the results as sent. If a power cut loses this mark, `send_missing` searches
                // the output partitions for them.
                let sent = Checkpoint {
                    first_unsent: None,
                    ..self.changelog.last().clone()
                };
                self.changelog.complete(sent)?;
                if !self.settings.broker.works_alone() {
                    // Other brokers read the mark from the log. So wait until it is durable, to
                    // notice if the append fails.
                    self.saving = Saving::Stored(Vec::new());
                    return self.poll_checkpoint(functions, waker);
                }
            }
            self.saving = Saving::No;
            self.publish();
            self.snapshot_if_due(functions)?;
        }
        Ok(true)
    }

    fn publish(&self) {
        let topology = self.settings.broker.topology();
        topology.publish(&self.settings.name, self.partition, self.changelog.last());
    }

    /// Replaces the old checkpoints if they are too large or too old. The task has to be saved.
    pub(super) fn snapshot_if_due(&mut self, functions: &Functions<'_, S>) -> Result<()> {
        let now = self.settings.broker.clock().timestamp();
        let is_too_old = self.changelog.erase_at().is_some_and(|time| time <= now);
        if is_too_old || self.changelog.is_too_large(self.slack_bytes) {
            self.snapshot(functions)?;
        }
        Ok(())
    }

    /// Erases results and replaced states from the changelog. The task has to be saved.
    pub(super) fn erase_outdated(&mut self, functions: &Functions<'_, S>) -> Result<()> {
        match self.changelog.erase_at() {
            Some(_) => self.snapshot(functions),
            None => Ok(()),
        }
    }

    fn snapshot(&mut self, functions: &Functions<'_, S>) -> Result<()> {
        let now = self.settings.broker.clock().timestamp();
        let checkpoint = self.current_checkpoint(functions);
        self.changelog
            .snapshot(&mut self.operator.store, checkpoint, now)?;
        self.publish();
        Ok(())
    }
}

impl<S> Task<S> {
    /// Unregisters the waker of [`Task::poll_appended`].
    pub(super) fn forget(&self, waker: &Waker) {
        self.inputs.forget(waker);
    }
}

/// The position at which a task begins in an input, and whether the group's committed offset has
/// set or changed it. If so, the task has to store a checkpoint before it commits again.
fn start_position(
    input: &InputTopic,
    log: &Partition,
    last: &Checkpoint,
) -> Result<(InputPosition, bool)> {
    let Some(known) = last.inputs.get(input.topic.name()) else {
        let committed = input.committed.as_ref().map(|committed| committed.offset);
        let position = InputPosition {
            topic_id: input.topic.id(),
            others: committed.unwrap_or(0).max(log.log_start_offset()),
            ..InputPosition::default()
        };
        return Ok((position, committed.is_some()));
    };
    if known.topic_id != input.topic.id() {
        bail!(
            InvalidInput,
            "the process has read another topic {}, which was deleted. To start over, call \
             `delete_process`",
            input.topic.name()
        );
    }
    let mut position = known.clone();
    let Some(committed) = &input.committed else {
        return Ok((position, false));
    };
    if *committed.metadata == *last.reset_mark() {
        position.reset(committed.offset, log);
        return Ok((position, true));
    }
    let purges = last.marked_purges(&committed.metadata);
    if let (Some(revision), Some(purges)) = (&mut position.revision, purges) {
        revision.purges = purges;
    }
    Ok((position, purges.is_some()))
}
