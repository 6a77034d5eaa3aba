//! The stream of single records, which commits only what the program has finished.

use super::delivery::{Claim, Delivery, Failure};
use super::dispatch::Dispatcher;
use super::unfinished::{Earlier, Unfinished};
use super::{Consumer, ConsumerOptions, StartAt};
use crate::record::{RecordRef, TopicPartition};
use crate::sys::wait::{Budget, sleep_until};
use crate::{Receipt, Result, Topic, TypedTopic};
use futures_core::Stream;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// How often a stream commits, unless `auto_commit_every` says otherwise.
const COMMIT_INTERVAL: Duration = Duration::from_secs(1);

impl ConsumerOptions {
    /// Creates a stream of the events of a typed topic.
    ///
    /// With a [`group`](Self::group), the stream subscribes to the topic. Without one, it reads all
    /// partitions that the topic has now. If [`subscribe`](Self::subscribe) or
    /// [`assign`](Self::assign) was called, that decides what is read, and `topic` only decodes it.
    ///
    /// # Errors
    /// As for [`stream`](Self::stream).
    pub fn events<T: 'static>(mut self, topic: &TypedTopic<T>) -> Result<RecordStream<T>> {
        if self.subscription.is_none() && self.assigned.is_empty() {
            self = match self.group {
                Some(_) => self.subscribe([topic.name()]),
                None => self.assign((0..topic.partition_count()).map(|one| (topic.name(), one))),
            };
        }
        let topic = topic.clone();
        self.stream_with(Box::new(move |record| topic.decode(&record)))
    }

    /// Creates a stream of records that are not decoded.
    ///
    /// # Errors
    /// As for [`build`](Self::build). `Io` if the background thread cannot be started.
    pub fn stream(self) -> Result<RecordStream> {
        self.stream_with(Box::new(|_| Ok(())))
    }

    fn stream_with<T>(mut self, decode: Box<Decode<T>>) -> Result<RecordStream<T>> {
        if self.group.is_some() && !self.broker.is_read_only() && !self.is_transactional() {
            self.auto_commit_every.get_or_insert(COMMIT_INTERVAL);
        }
        Ok(RecordStream {
            dispatcher: Dispatcher::new(self.build()?)?,
            decode,
            undecodable: None,
            budget: Budget::default(),
        })
    }
}

type Decode<T> = dyn Fn(RecordRef<'_>) -> Result<T> + Send + Sync;

/// A consumer that delivers records one by one, and commits only finished ones.
///
/// It is a `futures::Stream` of [`Delivery`] values for any async runtime, and has
/// [`iter`](Self::iter) and [`poll`](Self::poll) for blocking code. Create it with
/// [`ConsumerOptions::events`] or [`ConsumerOptions::stream`].
///
/// ```
/// use annals::{Broker, TopicOptions};
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize)]
/// struct Order {
///     cents: u64,
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> annals::Result<()> {
/// let broker = Broker::options().open_in_memory()?;
/// let orders = broker.ensure_topic("orders", TopicOptions::new())?.typed::<Order>();
/// let producer = broker.producer().build()?;
/// producer.send_event(&orders, "alice", &Order { cents: 4200 })?.await?;
///
/// let mut billing = broker.consumer().group("billing").events(&orders)?;
/// while let Some(order) = billing.next().await {
///     let order = order?;
///     println!("{} cents", order.cents);
///     order.ack();
///     # break;
/// }
/// billing.close_async().await?;
/// # assert_eq!(broker.describe_group("billing")?.partitions[0].lag(), Some(0));
/// # Ok(())
/// # }
/// ```
///
/// # Commits
///
/// The program can hold many deliveries at once, and acknowledge them in any order. A commit ends
/// at the first unfinished record of each partition, so stopping at any moment skips none. With a
/// group, the stream commits [every second](ConsumerOptions::auto_commit_every) while it is polled,
/// before it gives up a partition, and when it is closed or dropped.
///
/// A [`transactional`](ConsumerOptions::transactional) stream leaves its commits to transactions.
///
/// Deliveries have to be acknowledged also without a group, where nothing is committed.
///
/// Records after the first unfinished one come again after a restart, even if they were
/// acknowledged. [`stop_on`](Self::stop_on) avoids that. They also come again, to the new owner,
/// when their partition moves to another member. A rebalance does not wait for deliveries, so the
/// new owner can begin while the program still holds them.
///
/// # Order
///
/// The records of a partition are delivered in order, but a retry comes after later records. If
/// that must not happen, set [`unfinished_max`](Self::unfinished_max) to 1.
///
/// # Errors
///
/// The stream goes on after an error, unless the broker was closed. It returns the errors of
/// [`Consumer::poll`], and these, for which [`Error::record`](crate::Error::record) has the record:
///
/// - `InvalidRecord`: a record does not decode. Asking for the next item skips it for good, with a
///   `tracing` warning. If the program stops instead, the record comes again after the restart.
///   Prefer `try_buffer_unordered` to `buffer_unordered`, which asks before you see the error.
/// - `Unacknowledged`: a delivery was dropped or rejected, or its retries are used up. It comes
///   again after a delay, until it is acknowledged.
/// - With a topic for [`dead_letters`](Self::dead_letters), neither of these occurs. If a dead
///   letter cannot be stored, the stream returns the error of the send, and tries again later.
#[doc(alias = "StreamConsumer", alias = "MessageStream")]
pub struct RecordStream<T = ()> {
    dispatcher: Dispatcher,
    decode: Box<Decode<T>>,
    /// The record whose error was the last item. It is finished if the program goes on.
    undecodable: Option<Claim>,
    budget: Budget,
}

impl<T> RecordStream<T> {
    /// How often a failed record is delivered again, and the first delay.
    ///
    /// The default is 5 retries, the first after 100 ms. Each delay is twice as long as the one
    /// before. Other records are delivered meanwhile, and the member stays in its group.
    ///
    #[doc = example!(orders)]
    /// let failed = broker.create_topic("orders-failed", TopicOptions::new())?;
    /// let options = broker.consumer().group("billing").subscribe(["orders"]);
    /// let mut stream = options.stream()?.retries(1, Duration::from_secs(5)).dead_letters(&failed);
    ///
    /// stream.poll(Duration::ZERO)?.unwrap().retry("the bank is down");
    /// stream.poll(Duration::ZERO)?.unwrap().ack(); // "b" does not wait for "a"
    /// stream.poll(Duration::ZERO)?.unwrap().ack();
    ///
    /// clock.advance(Duration::from_secs(5)); // the manual clock of the broker
    /// let again = stream.poll(Duration::ZERO)?.unwrap();
    /// assert_eq!((again.value(), again.attempt()), (&b"a"[..], 2));
    /// again.retry("the bank is still down");
    /// stream.close()?;
    ///
    /// let letters = failed.partition(0)?.read(0).next().unwrap()?;
    /// let reason = letters.first().unwrap().header("annals.error");
    /// assert_eq!(reason, Some(&b"the bank is still down"[..]));
    #[doc = example!(end)]
    #[must_use]
    pub fn retries(mut self, count: u32, first_delay: Duration) -> Self {
        let policy = &mut self.dispatcher.queue.policy;
        policy.retries = count;
        policy.first_delay = first_delay;
        self
    }

    /// The length at which the delay between retries stops growing.
    ///
    /// The default is a minute. The first delay is never shortened.
    #[must_use]
    pub fn retry_delay_max(mut self, delay: Duration) -> Self {
        self.dispatcher.queue.policy.delay_max = delay;
        self
    }

    /// The topic for records that are rejected, exhaust their retries, or do not decode.
    ///
    /// A dead letter is a copy of the record with four more headers, all text: `annals.error` has
    /// the reason, and `annals.error.topic`, `annals.error.partition` and `annals.error.offset` say
    /// where the record was. The record is finished when its dead letter is durable. After a crash
    /// or a rebalance, a record can have two dead letters.
    ///
    /// A dead letter that would exceed the topic's `batch_bytes_max` loses the end of its value. If
    /// too little of the value would be left, it loses the record's own headers and the end of a
    /// long key first. The header `annals.error.truncated` then has the length of the whole value.
    /// In a compacted topic, a record without a key gets one such as `orders-0@42`.
    ///
    /// If the stream also reads this topic, the records from this topic get no dead letters.
    #[doc(alias = "dlq")]
    #[must_use]
    pub fn dead_letters(mut self, topic: &Topic) -> Self {
        self.dispatcher.queue.policy.dead_letters = Some(topic.clone());
        self
    }

    /// How many records may be unfinished at once, including those that await a retry.
    ///
    /// The default is 10,000, and the least is 1. At this limit, or when these records have
    /// [`poll_bytes_max`](ConsumerOptions::poll_bytes_max) bytes, the stream waits until one is
    /// finished. So a program that collects deliveries has to finish them before it has that many.
    #[doc(alias = "prefetch", alias = "in_flight")]
    #[must_use]
    pub fn unfinished_max(mut self, count: usize) -> Self {
        self.dispatcher.queue.policy.unfinished_max = count.max(1);
        self
    }

    /// Stops the stream gracefully when `signal` completes, for example `tokio::signal::ctrl_c()`.
    ///
    /// From then on the stream delivers no new records, only retries of earlier ones. It ends when
    /// all delivered records are finished, so that the next start repeats none. It waits no longer
    /// than the [`stop_timeout`](Self::stop_timeout). A second call replaces the signal.
    #[must_use]
    pub fn stop_on(mut self, signal: impl Future + Send + 'static) -> Self {
        let queue = &mut self.dispatcher.queue;
        *queue.stop_signal.get_mut() = Some(Box::pin(async { drop(signal.await) }));
        queue.request_round();
        self
    }

    /// How long a stopped stream waits for its unfinished records.
    ///
    /// The default is 20 seconds. Then the stream ends with a `tracing` warning. The program can
    /// acknowledge the deliveries that it still holds until it closes the stream.
    #[must_use]
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.dispatcher.queue.policy.stop_timeout = timeout;
        self
    }

    /// Whether the stream was stopped, has finished all records, or its broker was closed.
    ///
    /// A stream that reads [`until_end`](ConsumerOptions::until_end) returns `None` as soon as it
    /// has nothing left to deliver. It has ended only when all its deliveries are finished. If a
    /// delivery fails instead, the stream goes on with the retry.
    ///
    #[doc = example!(orders)]
    /// let mut job = broker.consumer().group("export").subscribe(["orders"]).until_end().stream()?;
    /// while !job.has_ended() {
    ///     let batch = job.iter().take(2).collect::<Result<Vec<_>>>()?;
    ///     batch.into_iter().for_each(|order| order.ack());
    /// }
    /// job.close()?;
    /// assert_eq!(broker.describe_group("export")?.partitions[0].lag(), Some(0));
    #[doc = example!(end)]
    pub fn has_ended(&self) -> bool {
        self.dispatcher.has_ended()
    }

    /// A waker that stops the stream from any thread, as [`stop_on`](Self::stop_on) does.
    pub fn stopper(&self) -> Waker {
        self.consumer().wakeup()
    }

    /// Waits for the next delivery. `None`: the stream has ended.
    ///
    /// Dropping the future loses no record. Files are read on the calling thread. During a backlog,
    /// the stream lets other tasks run every 128 records.
    pub async fn next(&mut self) -> Option<Result<Delivery<T>>> {
        poll_fn(|context| Pin::new(&mut *self).poll_next(context)).await
    }

    /// Iterates over the deliveries in blocking code, until the stream ends.
    ///
    #[doc = example!(orders)]
    /// let options = broker.consumer().group("billing").subscribe(["orders"]);
    /// let mut stream = options.clone().stream()?;
    /// for delivery in stream.iter().take(2) {
    ///     delivery?.ack();
    /// }
    /// stream.close()?;
    ///
    /// // The next start goes on after the last acknowledged record.
    /// assert_eq!(options.stream()?.poll(Duration::ZERO)?.unwrap().value(), b"c");
    #[doc = example!(end)]
    pub fn iter(&mut self) -> impl Iterator<Item = Result<Delivery<T>>> {
        std::iter::from_fn(|| self.block(None))
    }

    /// Blocks up to `timeout` for the next delivery.
    ///
    /// Returns `None` if the time is over, or if the stream [ends](Self::has_ended).
    ///
    /// # Errors
    /// Those of [the stream](Self#errors). `Closed` if the stream had stopped before the call.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<Delivery<T>>> {
        if self.dispatcher.is_stopped() {
            bail!(Closed, "the stream has ended");
        }
        self.block(Some(timeout)).transpose()
    }

    /// Commits now what is finished.
    ///
    /// # Errors
    /// As for [`Consumer::commit`].
    pub fn commit(&self) -> Receipt<()> {
        self.consumer().commit()
    }

    /// Moves the position in a partition, and forgets its unfinished records.
    ///
    /// # Errors
    /// As for [`Consumer::seek`].
    pub fn seek(
        &mut self,
        partition: impl Into<TopicPartition>,
        start: impl Into<StartAt>,
    ) -> Result<()> {
        self.dispatcher.queue.request_round();
        self.dispatcher.consumer.seek(partition, start)
    }

    /// Delivers no new records of a partition until [`resume`](Self::resume) is called.
    ///
    /// Records that were delivered are still retried. The pause ends if the partition moves to
    /// another member.
    ///
    /// # Errors
    /// As for [`Consumer::pause`].
    pub fn pause(&mut self, partition: impl Into<TopicPartition>) -> Result<()> {
        self.dispatcher.pause(partition.into())
    }

    /// Delivers the records of a paused partition again.
    ///
    /// # Errors
    /// As for [`Consumer::resume`].
    pub fn resume(&mut self, partition: impl Into<TopicPartition>) -> Result<()> {
        self.dispatcher.consumer.resume(partition)
    }

    /// The consumer behind the stream, to look at its assignment, lag and commits.
    pub fn consumer(&self) -> &Consumer {
        &self.dispatcher.consumer
    }

    /// Commits what is finished, waits until that is durable, and leaves the group.
    ///
    /// It does not wait for deliveries that the program still has, or for retries.
    ///
    /// # Errors
    /// As for [`Consumer::close`]. Also the error of a record that has failed since the last poll.
    pub fn close(self) -> Result<()> {
        self.dispatcher.close()
    }

    /// Like [`close`](Self::close), but returns a receipt to await instead of blocking.
    ///
    /// # Errors
    /// By the receipt, as for [`close`](Self::close).
    #[must_use = "the stream may not be closed before the receipt is done"]
    pub fn close_async(self) -> Receipt<()> {
        let dispatcher = self.dispatcher;
        let broker = dispatcher.consumer.options.broker.clone();
        broker.close_aside(move || dispatcher.close())
    }

    /// Stores the dead letters that are due. Returns the consumer, whose positions a transaction
    /// can then take.
    pub(crate) fn prepare_for_transaction(&mut self) -> Result<&Consumer> {
        self.dispatcher.finish_failures()?;
        self.dispatcher.consumer.note_late_acks();
        Ok(self.consumer())
    }

    /// The next item of the stream. `None`: the time is over, or the stream has ended.
    #[inline]
    fn block(&mut self, timeout: Option<Duration>) -> Option<Result<Delivery<T>>> {
        if let Some(item) = self.try_next() {
            return Some(item);
        }
        let item = sleep_until(timeout, |waker| {
            loop {
                match self.poll_round(waker) {
                    Round::Item(item) => return Some(item),
                    Round::Pending => return None,
                    Round::Skipped => {}
                }
            }
        });
        if item.is_none() {
            self.consumer().sleeper.stop_waiting();
        }
        item.flatten()
    }

    /// The next item, if it needs no round of the dispatcher.
    #[inline]
    fn try_next(&mut self) -> Option<Result<Delivery<T>>> {
        if let Some(claim) = self.undecodable.take() {
            self.skip(claim);
        }
        let claim = self.dispatcher.try_next()?;
        self.deliver(claim)
    }

    fn poll_round(&mut self, waker: &Waker) -> Round<T> {
        let round = self.find_item(waker);
        if matches!(round, Round::Item(Some(Err(_)))) && self.consumer().options.is_transactional()
        {
            self.consumer().note_failed_delivery();
        }
        round
    }

    fn find_item(&mut self, waker: &Waker) -> Round<T> {
        match self.dispatcher.poll_next(waker) {
            Poll::Pending => Round::Pending,
            Poll::Ready(Err(error)) => Round::Item(Some(Err(error))),
            Poll::Ready(Ok(None)) => Round::Item(None),
            Poll::Ready(Ok(Some(claim))) => {
                match self
                    .repeat_earlier_outcome(claim)
                    .and_then(|it| self.deliver(it))
                {
                    Some(item) => {
                        let consumer = &mut self.dispatcher.consumer;
                        if let Ok(delivery) = &item
                            && consumer.options.is_transactional()
                        {
                            let record = delivery.to_ref();
                            consumer.note_delivery(record.topic_partition(), record.offset());
                        }
                        Round::Item(Some(item))
                    }
                    None => Round::Skipped,
                }
            }
        }
    }

    /// If an abort has brought the record back, gives it its earlier outcome and returns `None`. A
    /// failure then leads to a retry or a dead letter, as it would have without the abort.
    fn repeat_earlier_outcome(&mut self, claim: Claim) -> Option<Claim> {
        let record = claim.record();
        let unfinished = self.unfinished_of(&record);
        match unfinished.and_then(|it| it.earlier(&record).cloned()) {
            None => return Some(claim),
            Some(Earlier::Failed { failure, .. }) => claim.fail(failure),
            Some(Earlier::SetAside) => claim.ack(),
        }
        None
    }

    /// `None` unless the stream is transactional, and still has the partition.
    fn unfinished_of(&mut self, record: &RecordRef<'_>) -> Option<&mut Unfinished> {
        let consumer = &mut self.dispatcher.consumer;
        if !consumer.options.is_transactional() {
            return None;
        }
        let index = consumer.find(record.topic_partition()).ok()?;
        Some(&mut consumer.partitions[index].unfinished)
    }

    /// Decodes a record. `None`: it does not decode, and becomes a dead letter.
    #[inline]
    fn deliver(&mut self, claim: Claim) -> Option<Result<Delivery<T>>> {
        let policy = &self.dispatcher.queue.policy;
        match (self.decode)(claim.record()) {
            Ok(event) => Some(Ok(Delivery { claim, event })),
            Err(error) if policy.dead_letters_for(&claim.record()).is_some() => {
                claim.fail(Failure::Reject(error.to_string()));
                None
            }
            Err(error) => self.report_undecodable(claim, error),
        }
    }

    #[cold]
    fn report_undecodable(
        &mut self,
        claim: Claim,
        error: crate::Error,
    ) -> Option<Result<Delivery<T>>> {
        self.undecodable = Some(claim);
        Some(Err(error))
    }

    /// Finishes a record that does not decode.
    #[cold]
    fn skip(&mut self, claim: Claim) {
        let record = claim.record();
        let (partition, offset) = (record.topic_partition(), record.offset());
        tracing::warn!(%partition, offset, "a stream has skipped a record that does not decode");
        if let Some(unfinished) = self.unfinished_of(&record) {
            unfinished.set_aside(&record);
        }
        claim.ack();
    }
}

enum Round<T> {
    Item(Option<Result<Delivery<T>>>),
    /// A record that is not delivered to the program. The next record may be ready already.
    Skipped,
    Pending,
}

impl<T> Stream for RecordStream<T> {
    type Item = Result<Delivery<T>>;

    #[inline]
    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let (stream, waker) = (self.get_mut(), context.waker());
        while !stream.budget.must_yield(waker) {
            stream.budget.spend(0);
            if let Some(item) = stream.try_next() {
                return Poll::Ready(Some(item));
            }
            match stream.poll_round(waker) {
                Round::Item(item) => return Poll::Ready(item),
                Round::Skipped => {}
                Round::Pending => break,
            }
        }
        stream.budget = Budget::default();
        Poll::Pending
    }
}

debug!(<T> RecordStream<T>, |stream| consumer: stream.consumer());
