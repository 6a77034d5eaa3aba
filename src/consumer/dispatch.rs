//! The part of a stream that does not depend on the type of its events.
//!
//! The dispatcher hands out the records of its last read one by one. When it has none left, or when
//! anything has woken the consumer, it does a *round* of all other work: it takes part in
//! rebalances, commits, handles failed records, and reads. A timer causes such rounds while records
//! are unfinished, so a member that works through a read slowly still commits and is not late.

use super::Consumer;
use super::assigned::{Assigned, Sleeper};
use super::delivery::{Claim, Failure, Lease, Outcomes};
use super::unfinished::{Failed, Load, Step, Unfinished};
use crate::record::{Chunk, RecordRef, TopicPartition};
use crate::sys::schedule::Alarm;
use crate::{Durability, Error, ErrorKind, Producer, Result, Topic};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The shortest and the longest time between two rounds that the timer causes.
const TICK: Range<Duration> = Duration::from_millis(1)..Duration::from_secs(1);
/// A dead letter that could not be stored is sent again after this time.
const DEAD_LETTER_DELAY: Duration = Duration::from_secs(1);

/// The settings of a stream. [`RecordStream`](super::RecordStream) describes them.
pub(super) struct Policy {
    pub(super) retries: u32,
    pub(super) first_delay: Duration,
    pub(super) delay_max: Duration,
    pub(super) unfinished_max: usize,
    pub(super) stop_timeout: Duration,
    pub(super) dead_letters: Option<Topic>,
}

impl Policy {
    /// The topic for the dead letter of this record.
    ///
    /// `None` for a record of that same topic: the stream would read the dead letter, fail, and
    /// send it again without end.
    pub(super) fn dead_letters_for(&self, record: &RecordRef<'_>) -> Option<&Topic> {
        let topic = self.dead_letters.as_ref();
        topic.filter(|topic| topic.name() != record.topic())
    }

    /// The delay after the failure of this attempt, which counts from 1.
    fn delay(&self, attempt: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempt - 1);
        let delay = self.first_delay.saturating_mul(factor);
        delay.min(self.delay_max).max(self.first_delay)
    }
}

pub(super) struct Dispatcher {
    pub(super) consumer: Consumer,
    pub(super) queue: Queue,
}

/// The state of a dispatcher, apart from its consumer.
pub(super) struct Queue {
    pub(super) policy: Policy,
    /// The stream stops when this is ready. The lock only makes the stream `Sync`.
    pub(super) stop_signal: Mutex<Option<Pin<Box<dyn Future<Output = ()> + Send>>>>,
    /// Records to hand out, by their indexes. No range is empty.
    ready: VecDeque<(Arc<Lease>, Range<usize>)>,
    /// Errors to return. No round runs before all are returned, so the queue cannot grow for ever.
    errors: VecDeque<Error>,
    /// Sends the dead letters.
    producer: Producer,
    sleeper: Arc<Sleeper>,
    is_transactional: bool,
    phase: Phase,
    /// Wakes the consumer for the next round.
    alarm: Alarm,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Running,
    /// No new records are handed out. The stream waits for those that it has delivered.
    Stopping {
        deadline: Duration,
    },
    /// Nothing is handed out any more.
    Ended,
}

impl Dispatcher {
    pub(super) fn new(consumer: Consumer) -> Result<Self> {
        let broker = &consumer.options.broker;
        broker.timer().start()?;
        // The commit that passes a record must not be more durable than its dead letter.
        let producer = broker.producer().durability(Durability::Durable);
        let queue = Queue {
            policy: Policy {
                retries: 5,
                first_delay: Duration::from_millis(100),
                delay_max: Duration::from_secs(60),
                unfinished_max: 10_000,
                stop_timeout: Duration::from_secs(20),
                dead_letters: None,
            },
            stop_signal: Mutex::new(None),
            ready: VecDeque::new(),
            errors: VecDeque::new(),
            producer: producer.block_max(Duration::ZERO).build()?,
            sleeper: consumer.sleeper.clone(),
            is_transactional: consumer.options.is_transactional(),
            phase: Phase::Running,
            alarm: Alarm::default(),
        };
        Ok(Self { consumer, queue })
    }

    /// The next record, if there is one and no round is due.
    #[inline]
    pub(super) fn try_next(&mut self) -> Option<Claim> {
        if self.queue.sleeper.was_woken.load(Relaxed) {
            return None;
        }
        self.queue.pop()
    }

    /// Whether the stream was stopped or its broker was closed, so that it can never go on.
    pub(super) fn is_stopped(&self) -> bool {
        self.queue.phase == Phase::Ended
    }

    pub(super) fn has_ended(&self) -> bool {
        let mut partitions = self.consumer.partitions.iter();
        self.is_stopped()
            || self.consumer.has_ended()
                && self.queue.errors.is_empty()
                && partitions.all(|assigned| assigned.unfinished.first().is_none())
    }

    pub(super) fn pause(&mut self, partition: TopicPartition) -> Result<()> {
        let index = self.consumer.find(&partition)?;
        let assigned = &mut self.consumer.partitions[index];
        assigned.is_paused = true;
        self.queue.put_back_unseen(assigned);
        Ok(())
    }

    /// Does a round, and returns the next record. `Ok(None)`: the stream has ended.
    pub(super) fn poll_next(&mut self, waker: &Waker) -> Poll<Result<Option<Claim>>> {
        if self.is_stopped() {
            return Poll::Ready(Ok(None));
        }
        let Self { consumer, queue } = self;
        let Some(found) = consumer.poll_with(waker, |consumer| queue.round(consumer)) else {
            return Poll::Pending;
        };
        // Force another round: a failed round may have left work undone, and a transactional stream
        // has to check for an abort before each record.
        if found.is_err() || consumer.options.is_transactional() {
            queue.request_round();
        }
        if consumer.options.broker.check().is_ok() {
            consumer.sleeper.stop_waiting();
        } else if found.is_err() {
            // Each further call would return the same error.
            queue.end();
        }
        Poll::Ready(found)
    }

    /// Stores the dead letters that are due, so that the positions can pass their records.
    pub(super) fn finish_failures(&mut self) -> Result<()> {
        let Self { consumer, queue } = self;
        consumer.options.broker.check_process()?;
        forget_declined(consumer);
        let now = consumer.options.broker.timer().clock.now();
        for assigned in &mut consumer.partitions {
            queue.take_over_failures(&mut assigned.unfinished, now);
            queue.follow_dead_letters(&mut assigned.unfinished, now, None);
        }
        Ok(())
    }

    /// Stores the dead letters that are due, commits, and leaves the group.
    pub(super) fn close(mut self) -> Result<()> {
        self.consumer.options.broker.check_process()?;
        self.queue.end();
        self.queue.errors.clear();
        self.finish_failures()?;
        let Self { consumer, queue } = &mut self;
        if consumer.has_ended() {
            // The stream had reported its end, and the program has asked for a retry afterwards.
            let delayed = consumer
                .partitions
                .iter()
                .flat_map(|it| it.unfinished.failed());
            queue.errors.extend(delayed.take(1).map(|failed| {
                let (kind, reason) = (ErrorKind::Unacknowledged, failed.failure.reason());
                let problem =
                    "has failed after the end of the stream, and is left for the next run";
                failed.record.to_ref().error(kind, problem, reason.into())
            }));
        }
        consumer.leave()?;
        queue.errors.pop_front().map_or(Ok(()), Err)
    }
}

impl Drop for Dispatcher {
    /// Unlike a consumer, a stream knows what is finished. So it can commit even during a panic.
    fn drop(&mut self) {
        let consumer = &mut self.consumer;
        if !consumer.partitions.is_empty()
            && consumer.options.broker.check().is_ok()
            && let Err(error) = consumer.commit_automatically()
        {
            tracing::warn!(%error, "a stream was dropped, and its last commit has failed");
        }
    }
}

impl Queue {
    #[inline]
    fn pop(&mut self) -> Option<Claim> {
        let (lease, indexes) = self.ready.front_mut()?;
        let index = indexes.start;
        indexes.start += 1;
        let lease = if indexes.start < indexes.end {
            lease.clone()
        } else {
            self.ready.pop_front()?.0
        };
        Some(Claim::new(lease, index))
    }

    /// Makes sure that a round runs before the next record is handed out.
    pub(super) fn request_round(&self) {
        self.sleeper.was_woken.store(true, Relaxed);
    }

    /// Does all work that is due. Returns `None` to wait, and `Some(None)` at the end.
    fn round(&mut self, consumer: &mut Consumer) -> Result<Option<Option<Claim>>> {
        if let Some(error) = self.errors.pop_front() {
            return Err(error);
        }
        self.sleeper.clear_woken();
        forget_declined(consumer);
        // An error that comes in each round must not keep the stream from stopping.
        let followed = consumer.rebalance_and_commit();
        self.ready
            .retain(|(lease, _)| !lease.0.is_void.load(Relaxed));
        let waker = Waker::from(self.sleeper.clone());
        let now = consumer.options.broker.timer().clock.now();
        if self.phase == Phase::Running && (consumer.wakeup.take() || self.is_signalled(&waker)) {
            let deadline = now.saturating_add(self.policy.stop_timeout);
            self.phase = Phase::Stopping { deadline };
            for assigned in &mut consumer.partitions {
                self.put_back_unseen(assigned);
            }
        }
        if followed.is_err() && self.phase != Phase::Running {
            self.end_if_stopped(&measure(consumer), now);
        }
        followed?;

        for assigned in &mut consumer.partitions {
            self.take_over_failures(&mut assigned.unfinished, now);
            if consumer.options.is_transactional() && assigned.unfinished.next_due().is_some() {
                self.put_back_unseen(assigned);
            }
            self.run_due_steps(&mut assigned.unfinished, now);
            self.follow_dead_letters(&mut assigned.unfinished, now, Some(&waker));
        }
        self.errors.pop_front().map_or(Ok(()), Err)?;

        let mut load = measure(consumer);
        if self.ready.is_empty() && self.room(consumer, &load).is_none() {
            for assigned in &consumer.partitions {
                assigned.unfinished.watch();
            }
            load = measure(consumer);
        }
        if self.end_if_stopped(&load, now) {
            return Ok(Some(None));
        }
        if self.ready.is_empty()
            && let Some(room) = self.room(consumer, &load)
        {
            for records in consumer.read(room.count, room.len)?.into_chunks() {
                let index = consumer.find(records.get(0).topic_partition())?;
                let ready = self.track(&mut consumer.partitions[index].unfinished, records, 1);
                self.ready.push_back(ready);
            }
        }
        let has_failed = |assigned: &Assigned| assigned.unfinished.failed().next().is_some();
        if self.ready.is_empty()
            && consumer.has_ended()
            && !consumer.partitions.iter().any(has_failed)
        {
            // Do not wait for the deliveries that the program holds. The program may be collecting
            // a batch, and acknowledge nothing until the stream reports its end.
            return Ok(Some(None));
        }
        if load.count > 0 || !self.ready.is_empty() {
            self.set_alarm(consumer, now);
        }
        Ok(self.pop().map(Some))
    }

    /// How much the next read may return. `None`: nothing.
    fn room(&self, consumer: &Consumer, load: &Load) -> Option<Load> {
        let options = &consumer.options;
        let count = self.policy.unfinished_max.saturating_sub(load.count);
        let room = Load {
            count: count.min(options.poll_records_max),
            len: options.poll_bytes_max.saturating_sub(load.len),
        };
        // A transaction's position cannot cover a record after one that awaits its retry. So a
        // transactional stream reads nothing meanwhile.
        let is_delayed = |assigned: &Assigned| assigned.unfinished.next_due().is_some();
        let is_held = options.is_transactional() && consumer.partitions.iter().any(is_delayed);
        let is_running = self.phase == Phase::Running && !is_held;
        (is_running && room.count > 0 && room.len > 0).then_some(room)
    }

    /// Notes that records are unfinished, and returns their entry for `ready`.
    fn track(
        &self,
        unfinished: &mut Unfinished,
        records: Chunk,
        attempt: u32,
    ) -> (Arc<Lease>, Range<usize>) {
        let indexes = 0..records.len();
        let outcomes = Outcomes::new(records, attempt, self.sleeper.clone());
        unfinished.add(outcomes.clone());
        (Arc::new(Lease(outcomes)), indexes)
    }

    fn is_signalled(&mut self, waker: &Waker) -> bool {
        let context = &mut Context::from_waker(waker);
        let signal = self.stop_signal.get_mut();
        let fired = signal.take_if(|signal| signal.as_mut().poll(context).is_ready());
        fired.is_some()
    }

    /// Puts back the records that were read but not delivered, so that a later read returns them.
    fn put_back_unseen(&mut self, assigned: &mut Assigned) {
        self.ready.retain(|(lease, indexes)| {
            let outcomes = &lease.0;
            let first = outcomes.records.get(indexes.start);
            let is_unseen = outcomes.attempt == 1
                && *first.topic_partition() == assigned.partition
                && !outcomes.is_void.load(Relaxed);
            if is_unseen {
                assigned.put_back(first.offset());
                indexes.clone().for_each(|index| outcomes.finish(index));
            }
            !is_unseen
        });
    }

    /// Ends a stopping stream if nothing is unfinished or its time is over. Returns whether it did.
    fn end_if_stopped(&mut self, load: &Load, now: Duration) -> bool {
        let Phase::Stopping { deadline } = self.phase else {
            return false;
        };
        if load.count > 0 {
            if now < deadline {
                return false;
            }
            let unfinished = load.count;
            tracing::warn!(unfinished, "a stream has reached its `stop_timeout`");
        }
        self.end();
        true
    }

    /// Ends the stream. The records in `ready` stay unfinished, so no commit passes them.
    fn end(&mut self) {
        self.phase = Phase::Ended;
        self.ready.clear();
    }

    /// Decides what follows for each record that has failed since the last round.
    fn take_over_failures(&mut self, unfinished: &mut Unfinished, now: Duration) {
        for failed in unfinished.take_failed() {
            let has_retries = failed.attempt <= self.policy.retries;
            let record = failed.record.to_ref();
            let has_topic = self.policy.dead_letters_for(&record).is_some();
            let due = now.saturating_add(self.policy.delay(failed.attempt));
            match failed.failure {
                // A program that shuts down cancels its work. That is not the record's fault.
                Failure::Dropped if self.phase == Phase::Ended => {
                    unfinished.abandon(failed.record.offset());
                }
                Failure::Dropped if has_retries && has_topic => {
                    let (partition, offset) = partition_and_offset(&failed);
                    tracing::warn!(%partition, offset, "a delivery was dropped without `ack`");
                    unfinished.delay(failed, Step::Deliver, due);
                }
                Failure::Retry(_) if has_retries => unfinished.delay(failed, Step::Deliver, due),
                _ if has_topic => self.send_dead_letter(unfinished, failed, now),
                // Return no second error: it could abort each transaction before the retry happens.
                _ if failed.is_reported => {
                    self.retry_or_abandon(unfinished, failed, Step::Deliver, due)
                }
                _ => {
                    let problem = match failed.failure {
                        Failure::Dropped => "is not finished, and will be delivered again",
                        _ => "has failed, and stays without another topic for `dead_letters`",
                    };
                    let (kind, reason) = (ErrorKind::Unacknowledged, failed.failure.reason());
                    let error = failed.record.to_ref().error(kind, problem, reason.into());
                    self.errors.push_back(error);
                    self.retry_or_abandon(unfinished, failed, Step::Deliver, due);
                }
            }
        }
    }

    /// Schedules a step that may never succeed. A stopping stream abandons the record instead.
    fn retry_or_abandon(
        &self,
        unfinished: &mut Unfinished,
        failed: Failed,
        step: Step,
        due: Duration,
    ) {
        if self.phase == Phase::Running {
            unfinished.delay(failed, step, due);
        } else {
            unfinished.abandon(failed.record.offset());
        }
    }

    /// Takes the next step for each record whose delay is over. Retries go before new records,
    /// because they hold back the commit.
    fn run_due_steps(&mut self, unfinished: &mut Unfinished, now: Duration) {
        let mut index = 0;
        while let Some((failed, step)) = unfinished.take_due(now) {
            match step {
                Step::Deliver => {
                    let attempt = failed.attempt.saturating_add(1);
                    let ready = self.track(unfinished, failed.record.into_chunk(), attempt);
                    self.ready.insert(index, ready);
                    index += 1;
                }
                Step::SendDeadLetter => self.send_dead_letter(unfinished, failed, now),
            }
        }
    }

    fn send_dead_letter(&mut self, unfinished: &mut Unfinished, failed: Failed, now: Duration) {
        let topic = self.policy.dead_letters.as_ref();
        let topic = topic.expect("only a stream with such a topic has dead letters");
        let letter = topic.fitting_dead_letter(&failed.record.to_ref(), failed.failure.reason());
        match self.producer.send(topic, letter) {
            Ok(receipt) => unfinished.dead_letters.push((failed, receipt)),
            Err(error) => self.dead_letter_failed(unfinished, failed, error, now),
        }
    }

    /// Finishes the records whose dead letters are durable. Without a waker, this blocks for all.
    fn follow_dead_letters(
        &mut self,
        unfinished: &mut Unfinished,
        now: Duration,
        waker: Option<&Waker>,
    ) {
        for (failed, receipt) in std::mem::take(&mut unfinished.dead_letters) {
            match receipt.finish(waker) {
                Ok(None) => unfinished.dead_letters.push((failed, receipt)),
                Ok(Some(_)) => {
                    let ((partition, offset), reason) =
                        (partition_and_offset(&failed), failed.failure.reason());
                    tracing::warn!(%partition, offset, reason, "a record became a dead letter");
                    if self.is_transactional {
                        unfinished.set_aside(&failed.record.to_ref());
                    }
                }
                Err(error) => self.dead_letter_failed(unfinished, failed, error, now),
            }
        }
    }

    fn dead_letter_failed(
        &mut self,
        unfinished: &mut Unfinished,
        failed: Failed,
        error: Error,
        now: Duration,
    ) {
        // The producer refuses further records until a flush has reported its last error.
        let _ = self.producer.flush().finish(Some(Waker::noop()));
        // `BufferFull` is not reported, because a slow disk catches up by itself.
        if error.kind() != ErrorKind::BufferFull {
            let (record, problem) = (failed.record.to_ref(), "cannot be stored as a dead letter");
            let error = record.error(error.kind(), problem, error.into());
            self.errors.push_back(error);
        }
        let due = now.saturating_add(DEAD_LETTER_DELAY);
        self.retry_or_abandon(unfinished, failed, Step::SendDeadLetter, due);
    }

    /// Lets the timer cause the next round.
    fn set_alarm(&mut self, consumer: &Consumer, now: Duration) {
        let options = &consumer.options;
        let mut tick = options.poll_interval_max / 10;
        if options.auto_commit_every.is_some() {
            tick = tick.min(consumer.next_auto_commit.saturating_sub(now));
        }
        if let Phase::Stopping { deadline } = self.phase {
            tick = tick.min(deadline.saturating_sub(now));
        }
        let retries = consumer.partitions.iter();
        let due = retries
            .filter_map(|assigned| assigned.unfinished.next_due())
            .fold(now + tick.clamp(TICK.start, TICK.end), Duration::min);
        self.alarm.clear_if_due(now);
        self.alarm.set(options.broker.timer(), due, &self.sleeper);
    }
}

/// Notes that no transaction has results of the records that the program has retried or rejected.
fn forget_declined(consumer: &mut Consumer) {
    if consumer.options.is_transactional() {
        for assigned in &mut consumer.partitions {
            for offset in assigned.unfinished.declined() {
                assigned.progress.forget_delivery(offset);
            }
            assigned.unfinished.settle(assigned.progress.settled());
        }
    }
}

fn measure(consumer: &mut Consumer) -> Load {
    let mut load = Load::default();
    for assigned in &mut consumer.partitions {
        assigned.unfinished.measure(&mut load);
    }
    load
}

fn partition_and_offset(failed: &Failed) -> (&TopicPartition, u64) {
    (failed.record.topic_partition(), failed.record.offset())
}
