//! Sends batches to their leaders, as an idempotent producer.
//!
//! Each partition has a [`Queue`]. While the queue has batches, a [`Transfer`] sends them on the
//! lane of the partition's leader, with up to five requests in flight. A batch keeps its sequence
//! number across retries, so the leader stores it only once. After an error, the transfer waits for
//! its remaining responses, and then retries from its first batch.

use crate::broker::replication::Done;
use crate::coordinator::ProducerEpoch;
use crate::error::Reason;
use crate::kafka::client::connection::Connection;
use crate::kafka::client::errors::{
    check, check_with, is_transient, is_unknown_topic, unanswered, with_kind,
};
use crate::kafka::client::lanes::{self, Job, Jobs, Lanes, Progress};
use crate::kafka::client::network::Target;
use crate::kafka::client::topics::{Address, NO_LEADER, Topics, by_topic};
use crate::kafka::protocol::CLIENT_ID;
use crate::kafka::protocol::wire::produce_request::{PartitionProduceData, TopicProduceData};
use crate::kafka::protocol::wire::{Bytes, InitProducerIdRequest, ProduceRequest, ProduceResponse};
use crate::record::{
    Batch, BatchProducer, Compression, RecordsBuilder, SealedBatch, Timestamp, TimestampSource,
};
use crate::storage::log::producers::sequence_after;
use crate::sys::wait::{Watermark, sleep_until};
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant, SystemTime};

/// The most requests in flight to one leader. A partition detects duplicates only among the last
/// five batches of a producer.
const IN_FLIGHT_MAX: usize = 5;
/// A request takes no further batch when it has this many bytes.
const REQUEST_BYTES: usize = 1 << 20;
/// The size limit for merging small batches into one batch.
const MERGED_BYTES_MAX: usize = 256 << 10;
/// Senders block while the queues have this many bytes.
const QUEUED_BYTES_MAX: usize = 64 << 20;
/// About what a queued batch takes in memory besides its bytes.
const ENTRY_BYTES: usize = 256;
/// How long after a stored batch the client assumes that the partition still knows the producer.
const CONFIRMATION_AGE_MAX: Duration = Duration::from_secs(60);
/// A batch that may already be stored is not retried after this time. Partitions forget a producer
/// after a day, and would then store a duplicate. The client's timeout is not enough, because its
/// clock stops while the machine is suspended.
const RETRY_AGE_MAX: Duration = Duration::from_secs(12 * 3600);

/// The queues of all partitions.
pub(super) struct Appends {
    topics: Arc<Topics>,
    lanes: Lanes<i32, Transfer>,
    /// The id and the last epoch that were given to a transfer.
    last_epoch: Mutex<Option<ProducerEpoch>>,
    /// By producer id. A request with the batch of a transaction has to name its transactional id.
    transactional_ids: Mutex<BTreeMap<i64, Arc<str>>>,
    queued_bytes: AtomicUsize,
    /// Grows whenever `queued_bytes` falls.
    releases: Watermark,
}

/// The batches for one partition that its transfer has not taken yet.
pub(super) struct Queue {
    pub(super) address: Address,
    state: Mutex<QueueState>,
}

struct QueueState {
    waiting: VecDeque<Submitted>,
    /// The sequence numbers between two transfers. `None` while a transfer is running.
    idle: Option<Numbering>,
    /// Set while failed batches are being reported, so that no new batch can overtake them.
    refusal: Option<Error>,
}

struct Submitted {
    /// `None` for a flush.
    batch: Option<SealedBatch>,
    recipient: Recipient,
}

/// A caller that waits for the outcome of its records. A merged batch has several recipients.
struct Recipient {
    done: Arc<dyn Done>,
    record_count: u64,
    /// The bytes that this entry adds to `queued_bytes`.
    len: usize,
}

/// The sequence numbers of one partition.
#[derive(Default)]
struct Numbering {
    /// For the next batch outside of transactions. `None`: that batch begins a new epoch.
    next: Option<BatchProducer>,
    /// The producer of the last batch that was stored, and when that was.
    ///
    /// A partition accepts any sequence from a producer that it does not know. So the batches of an
    /// unconfirmed producer are sent one at a time. Otherwise a later batch could overtake a batch
    /// that was refused.
    confirmed: Option<(ProducerEpoch, Instant)>,
}

/// A partition that has batches to send.
struct Transfer {
    queue: Arc<Queue>,
    numbering: Numbering,
    batches: VecDeque<Outgoing>,
    /// The number of batches in flight. Without a `failure`, they are the first of `batches`.
    in_flight: usize,
    /// Why the first batch has failed. While this is set, nothing is sent and no batch completes.
    failure: Option<Error>,
    /// After a failure: the index of the batch for which the next response is due.
    next_response: usize,
    progress: Progress,
}

struct Outgoing {
    batch: SealedBatch,
    recipients: Vec<Recipient>,
    /// The batch has a producer and a sequence.
    is_numbered: bool,
    /// An attempt was not clearly refused, so the leader may have stored the batch.
    may_be_stored: bool,
    /// The wall-clock time before the first attempt.
    taken_at: SystemTime,
}

impl Outgoing {
    /// Whether a retry at `now` could store a duplicate. See [`RETRY_AGE_MAX`].
    fn is_too_old(&self, now: SystemTime) -> bool {
        let age = now.duration_since(self.taken_at).unwrap_or_default();
        self.may_be_stored && age >= RETRY_AGE_MAX
    }
}

impl Queue {
    pub(super) fn new(address: Address) -> Arc<Self> {
        let state = QueueState {
            waiting: VecDeque::new(),
            idle: Some(Numbering::default()),
            refusal: None,
        };
        Arc::new(Self {
            address,
            state: Mutex::new(state),
        })
    }

    /// Whether all batches have their outcomes.
    pub(super) fn is_idle(&self) -> bool {
        self.state.lock().idle.is_some()
    }
}

impl Job for Transfer {
    fn address(&self) -> &Address {
        &self.queue.address
    }

    fn progress(&mut self) -> &mut Progress {
        &mut self.progress
    }
}

impl Appends {
    pub(super) fn new(topics: Arc<Topics>) -> Arc<Self> {
        Arc::new(Self {
            topics,
            lanes: Lanes::new("annals-produce"),
            last_epoch: Mutex::default(),
            transactional_ids: Mutex::default(),
            queued_bytes: AtomicUsize::new(0),
            releases: Watermark::default(),
        })
    }

    /// Queues a batch. `None` is a flush: `done` is called when the earlier batches have completed.
    ///
    /// This never calls `done` itself, because the caller may hold a lock that `done` needs.
    pub(super) fn submit(
        self: &Arc<Self>,
        queue: &Arc<Queue>,
        batch: Option<SealedBatch>,
        done: Arc<dyn Done>,
    ) -> Result<()> {
        let leader = self.topics.leader(&queue.address)?;
        let header = batch.as_ref().map(SealedBatch::batch);
        let recipient = Recipient {
            done,
            record_count: header.map_or(0, |it| it.count() as u64),
            len: ENTRY_BYTES + header.map_or(0, |it| it.bytes.len()),
        };
        let mut state = queue.state.lock();
        if let Some(error) = &state.refusal {
            return Err(error.clone());
        }
        if let Some(numbering) = state.idle.take() {
            let transfer = Transfer {
                queue: queue.clone(),
                numbering,
                batches: VecDeque::new(),
                in_flight: 0,
                failure: None,
                next_response: 0,
                progress: Progress::new(),
            };
            if let Err((transfer, error)) = self.try_dispatch(leader, transfer) {
                state.idle = Some(transfer.numbering);
                return Err(error);
            }
        }
        self.queued_bytes.fetch_add(recipient.len, SeqCst);
        state.waiting.push_back(Submitted { batch, recipient });
        Ok(())
    }

    /// Blocks while too many bytes are queued.
    pub(super) fn wait_for_room(&self, timeout: Duration) -> Result<()> {
        if !self.wait_for_fewer_bytes(QUEUED_BYTES_MAX, timeout) {
            bail!(
                BufferFull,
                "the brokers are behind, and {timeout:?} were not enough to catch up: see `block_max`"
            );
        }
        Ok(())
    }

    /// Blocks until all batches have an outcome. Returns `false` after the timeout.
    pub(super) fn wait_until_empty(&self, timeout: Duration) -> bool {
        self.wait_for_fewer_bytes(1, timeout)
    }

    fn wait_for_fewer_bytes(&self, limit: usize, timeout: Duration) -> bool {
        let probe = || (self.queued_bytes.load(SeqCst) < limit).then_some(());
        let wait = || {
            sleep_until(Some(timeout), |waker| {
                self.releases.poll_for(Some(waker), probe)
            })
        };
        probe().or_else(wait).is_some()
    }

    /// Remembers which transactional id a producer id belongs to.
    pub(super) fn register_transactional_id(&self, id: &Arc<str>, producer_id: i64) {
        self.transactional_ids
            .lock()
            .insert(producer_id, id.clone());
    }

    pub(super) fn close(&self) {
        self.lanes.close();
    }

    #[allow(clippy::result_large_err, reason = "the transfer is moved either way")]
    fn try_dispatch(
        self: &Arc<Self>,
        node: i32,
        transfer: Transfer,
    ) -> Result<(), (Transfer, Error)> {
        let (this, node) = (self.clone(), self.lanes.choose(node));
        self.lanes.push(node, transfer, move |jobs| match node {
            NO_LEADER => lanes::retry(&this.topics, &jobs, |job, leader| {
                this.dispatch(job, leader)
            }),
            _ => Lane::new(&this, node).serve(&jobs),
        })
    }

    /// Gives a transfer to the lane of `leader`. If `leader` is an error, or the lane cannot take
    /// the transfer, all of its batches fail.
    fn dispatch(self: &Arc<Self>, transfer: Transfer, leader: Result<i32>) {
        let (mut transfer, error) = match leader {
            Ok(node) => match self.try_dispatch(node, transfer) {
                Ok(()) => return,
                Err(failed) => failed,
            },
            Err(error) => (transfer, error),
        };
        self.fail(&mut transfer, &error, |_| true);
        if let Some(mut transfer) = transfer.finish() {
            // These batches were queued after the failure was reported.
            transfer.progress = Progress::new();
            let leader = self.topics.leader(transfer.address());
            self.dispatch(transfer, leader);
        }
    }

    /// Fails all batches for which `is_affected` returns `true`. Its argument is the producer of a
    /// transactional batch, and `None` for any other batch.
    fn fail(
        &self,
        transfer: &mut Transfer,
        error: &Error,
        is_affected: impl Fn(Option<ProducerEpoch>) -> bool,
    ) {
        let is_affected = |batch: Option<&SealedBatch>| is_affected(batch.and_then(transaction_of));
        let unknown = match error.kind() {
            ErrorKind::NotFound => error.clone(),
            _ => error.restate(
                ErrorKind::OutcomeUnknown,
                format!("the records may be stored or not: {error}"),
            ),
        };
        let mut failed = Vec::new();
        for outgoing in std::mem::take(&mut transfer.batches) {
            if is_affected(Some(&outgoing.batch)) {
                let error = if outgoing.may_be_stored {
                    &unknown
                } else {
                    error
                };
                failed.extend(outgoing.recipients.into_iter().map(|it| (it, error)));
            } else {
                transfer.batches.push_back(outgoing);
            }
        }
        let mut state = transfer.queue.state.lock();
        for submitted in std::mem::take(&mut state.waiting) {
            if is_affected(submitted.batch.as_ref()) {
                failed.push((submitted.recipient, error));
            } else {
                state.waiting.push_back(submitted);
            }
        }
        if is_affected(None) {
            // The next batch begins a new epoch, which also fences a failed batch that is still in
            // flight.
            transfer.numbering.next = None;
            state.refusal = Some(error.clone());
        }
        drop(state);
        for (recipient, error) in &failed {
            recipient.done.failed(error);
        }
        transfer.queue.state.lock().refusal = None;
        for (recipient, error) in failed {
            recipient.done.done(Err(error.clone()));
            self.release(recipient.len);
        }
    }

    /// Tells the recipients of a batch that begins at `offset` where their records are.
    fn succeed(&self, recipients: Vec<Recipient>, mut offset: u64) {
        let mut released = 0;
        for recipient in recipients {
            let end = offset + recipient.record_count;
            recipient.done.done(Ok(offset..end));
            offset = end;
            released += recipient.len;
        }
        self.release(released);
    }

    fn release(&self, len: usize) {
        self.queued_bytes.fetch_sub(len, SeqCst);
        self.releases.increment();
    }

    /// An epoch that no partition has seen. Its sequences begin at 0.
    fn new_epoch(&self) -> Result<BatchProducer> {
        let mut last = self.last_epoch.lock();
        let next = last.and_then(|it| {
            Some(ProducerEpoch {
                epoch: it.epoch.checked_add(1)?,
                ..it
            })
        });
        let next = match next {
            Some(next) => next,
            None => {
                let request = message!(InitProducerIdRequest {
                    transactional_id: None,
                    transaction_timeout_ms: i32::MAX,
                });
                self.topics
                    .network
                    .call(Target::Any, &request, |response| {
                        check(response.error_code)?;
                        to_producer(response.producer_id, response.producer_epoch)
                    })?
            }
        };
        *last = Some(next);
        Ok(BatchProducer {
            id: next.id,
            epoch: next.epoch,
            base_sequence: 0,
        })
    }
}

/// The producer in a response to InitProducerId.
pub(super) fn to_producer(id: i64, epoch: i16) -> Result<ProducerEpoch> {
    if id < 0 || epoch < 0 {
        bail!(
            Io,
            "the broker has given out the producer id {id} with the epoch {epoch}"
        );
    }
    Ok(ProducerEpoch { id, epoch })
}

impl Transfer {
    /// The batch that can be sent next, with its sequence.
    fn next_batch(&mut self, appends: &Appends) -> Option<&SealedBatch> {
        if self.failure.is_some() {
            return None;
        }
        if self.batches.len() == self.in_flight {
            self.take_waiting(appends);
        }
        if self
            .batches
            .get(self.in_flight)?
            .is_too_old(SystemTime::now())
        {
            // The batches before it get their own outcomes first.
            if self.in_flight == 0 {
                let error = error!(
                    Unavailable,
                    "a batch has had no response for {RETRY_AGE_MAX:?}, so the partition may not \
                     recognize a retry any more"
                );
                let error = error.at(&self.queue.address.partition);
                appends.fail(self, &error, |_| true);
            }
            return None;
        }
        let outgoing = &mut self.batches[self.in_flight];
        if !outgoing.is_numbered {
            let producer = match self.numbering.next.map_or_else(|| appends.new_epoch(), Ok) {
                Ok(producer) => producer,
                Err(error) => {
                    // With batches in flight, ignore the error. `new_epoch` is called again when
                    // this batch is the first.
                    self.failure = (self.in_flight == 0).then_some(error);
                    return None;
                }
            };
            outgoing.batch.set_producer(producer);
            outgoing.is_numbered = true;
            let count = outgoing.batch.batch().count() as u32;
            let base_sequence = sequence_after(producer.base_sequence, count);
            self.numbering.next = Some(BatchProducer {
                base_sequence,
                ..producer
            });
        }
        let is_confirmed = self.numbering.confirmed.is_some_and(|(producer, time)| {
            producer_of(&outgoing.batch) == Some(producer) && time.elapsed() < CONFIRMATION_AGE_MAX
        });
        (self.in_flight == 0 || is_confirmed).then_some(&outgoing.batch)
    }

    /// Moves the next batch out of the queue, together with the small ones that follow it.
    ///
    /// A producer without linger makes a batch of each record. Without merging, a partition would
    /// store only five records for each round trip.
    fn take_waiting(&mut self, appends: &Appends) {
        let topic = appends.topics.get(&self.queue.address.partition.topic);
        let topic_limit = topic.map_or(0, |it| it.options().batch_bytes_max as usize);
        // Half, because the records of a merged batch have larger deltas.
        let mut room = MERGED_BYTES_MAX.min(topic_limit / 2);
        let (mut batches, mut recipients) = (Vec::new(), Vec::new());
        let mut state = self.queue.state.lock();
        while let Some(next) = state.waiting.front() {
            if let Some(batch) = next.batch.as_ref().map(SealedBatch::batch) {
                let is_plain = !batch.is_transactional()
                    && batch.compression().is_ok_and(|it| it == Compression::None);
                let left = room.checked_sub(batch.bytes.len()).filter(|_| is_plain);
                if left.is_none() && !batches.is_empty() {
                    break;
                }
                room = left.unwrap_or(0);
            }
            let next = state.waiting.pop_front().expect("it has a front");
            batches.extend(next.batch);
            recipients.push(next.recipient);
        }
        drop(state);
        match (merge(batches, &self.queue.address), self.batches.back_mut()) {
            (Some(mut batch), _) => {
                batch.leave_append_time_to_broker();
                self.batches.push_back(Outgoing {
                    is_numbered: batch.batch().is_transactional(),
                    batch,
                    recipients,
                    may_be_stored: false,
                    taken_at: SystemTime::now(),
                });
            }
            // There are only flushes.
            (None, Some(last)) => last.recipients.append(&mut recipients),
            (None, None) if recipients.is_empty() => {}
            (None, None) => appends.succeed(recipients, 0),
        }
    }

    /// Acts on the response for the oldest batch in flight: its first offset, or an error.
    fn settle(&mut self, appends: &Appends, response: Result<u64>) {
        let was_refused = response
            .as_ref()
            .is_err_and(|it| it.kind() != ErrorKind::OutcomeUnknown);
        self.in_flight -= 1;
        match (response, &self.failure) {
            (Ok(offset), None) => {
                let stored = self.batches.pop_front().expect("it was in flight");
                self.numbering.confirmed =
                    producer_of(&stored.batch).map(|it| (it, Instant::now()));
                self.progress = Progress::new();
                appends.succeed(stored.recipients, offset);
            }
            (Err(error), None) => {
                self.failure = Some(error);
                self.batches[0].may_be_stored |= !was_refused;
                self.next_response = 1;
            }
            (_, Some(_)) => {
                self.batches[self.next_response].may_be_stored |= !was_refused;
                self.next_response += 1;
            }
        }
    }

    /// Handles the failure of the first batch, once nothing is in flight. Returns whether to retry.
    fn recover(&mut self, appends: &Appends, error: Error) -> bool {
        // The next leader may not know the producer.
        self.numbering.confirmed = None;
        let first = self.batches.front();
        let transaction = first.and_then(|it| transaction_of(&it.batch));
        // A leader that has forgotten the producer accepts any sequence. So it may have stored a
        // later batch after refusing the first, which is then out of order. With new sequence
        // numbers, the later batch would be stored twice.
        let may_be_overtaken = self.batches.iter().skip(1).any(|it| it.may_be_stored);
        let is_out_of_order = error.reason() == Some(Reason::OutOfOrderSequence);
        if is_out_of_order && transaction.is_none() && !may_be_overtaken {
            // The leader has lost batches that it had acknowledged, or has forgotten the producer.
            // It has stored none of the pending batches, so they can get a new epoch and new
            // sequences.
            self.numbering.next = None;
            for outgoing in &mut self.batches {
                outgoing.is_numbered = outgoing.batch.batch().is_transactional();
            }
        } else if !is_transient(&error) && !is_unknown_topic(&error) {
            let error = error.at(&self.queue.address.partition);
            appends.fail(self, &error, |other| other == transaction);
            return false;
        }
        self.progress.last_error = Some(with_kind(ErrorKind::Unavailable, &error));
        true
    }

    /// Ends the transfer, unless it has more to send.
    fn finish(self) -> Option<Self> {
        let mut state = self.queue.state.lock();
        if self.batches.is_empty() && state.waiting.is_empty() {
            state.idle = Some(self.numbering);
            return None;
        }
        drop(state);
        Some(self)
    }
}

fn producer_of(batch: &SealedBatch) -> Option<ProducerEpoch> {
    let BatchProducer { id, epoch, .. } = batch.batch().producer()?;
    Some(ProducerEpoch { id, epoch })
}

/// The producer of a batch in a transaction. The epoch tells an aborted transaction from the next.
fn transaction_of(batch: &SealedBatch) -> Option<ProducerEpoch> {
    producer_of(batch).filter(|_| batch.batch().is_transactional())
}

/// Merges the records of `batches` into one batch.
fn merge(mut batches: Vec<SealedBatch>, address: &Address) -> Option<SealedBatch> {
    if batches.len() < 2 {
        return batches.pop();
    }
    let mut records = RecordsBuilder::default();
    for batch in &batches {
        records
            .push(batch.batch())
            .expect("this process has encoded the batch");
    }
    let mut merged = Batch::new();
    for record in &records.finish(&address.partition, 0..u64::MAX) {
        merged.push(&record);
    }
    let finished = merged.finish(Timestamp::from_millis(0), TimestampSource::Producer);
    finished.expect("all records have timestamps");
    Some(SealedBatch::from_batch(&mut merged))
}

/// The thread that sends to one leader.
struct Lane<'a> {
    appends: &'a Arc<Appends>,
    node: i32,
    /// Goes back to the pool when the lane has no transfers.
    connection: Option<Connection>,
    /// By a serial number, with which `requests` refers to them.
    transfers: BTreeMap<u64, Transfer>,
    last_number: u64,
    /// The next request begins with this transfer, so that no partition starves.
    turn: u64,
    /// The transfers of each request in flight, the oldest request first.
    requests: VecDeque<Vec<u64>>,
}

impl<'a> Lane<'a> {
    fn new(appends: &'a Arc<Appends>, node: i32) -> Self {
        Self {
            appends,
            node,
            connection: None,
            transfers: BTreeMap::new(),
            last_number: 0,
            turn: 0,
            requests: VecDeque::new(),
        }
    }

    fn serve(mut self, jobs: &Jobs<i32, Transfer>) {
        while let Some(first) = jobs.wait() {
            self.add(first);
            while !self.transfers.is_empty() {
                jobs.queued().for_each(|transfer| self.add(transfer));
                if let Err(error) = self.send().and_then(|()| self.receive()) {
                    self.disconnect(&error);
                }
                self.hand_over();
            }
            if let Some(connection) = self.connection.take() {
                self.appends.topics.network.return_to_pool(connection);
            }
        }
    }

    fn add(&mut self, transfer: Transfer) {
        self.last_number += 1;
        self.transfers.insert(self.last_number, transfer);
    }

    /// Sends requests until the limit is reached, or no batch is ready.
    fn send(&mut self) -> Result<()> {
        if self.connection.is_none() {
            self.connection = Some(self.appends.topics.network.connection_to(self.node)?);
        }
        while self.requests.len() < IN_FLIGHT_MAX
            && let Some(request) = self.next_request()
        {
            let connection = self.connection.as_mut().expect("it was opened above");
            connection.send(CLIENT_ID, &request)?;
        }
        Ok(())
    }

    /// A request with one batch of each partition that has one ready. It counts as in flight.
    fn next_request(&mut self) -> Option<ProduceRequest> {
        let in_turn = self
            .transfers
            .range(self.turn..)
            .chain(self.transfers.range(..self.turn));
        let in_turn: Vec<u64> = in_turn.map(|(number, _)| *number).collect();
        let (mut numbers, mut batches, mut len) = (Vec::new(), Vec::new(), 0);
        // All batches of a request belong to the same transaction, or to none.
        let mut transaction = None;
        for number in in_turn {
            let transfer = self.transfers.get_mut(&number).expect("it was listed");
            let Some(batch) = transfer.next_batch(self.appends).map(SealedBatch::batch) else {
                continue;
            };
            let own = batch.transactional_producer();
            if *transaction.get_or_insert(own) != own || len >= REQUEST_BYTES {
                self.turn = number;
                break;
            }
            len += batch.bytes.len();
            batches.push(Bytes::copy_from_slice(batch.bytes));
            numbers.push(number);
            transfer.in_flight += 1;
        }
        let transaction = transaction?;
        let partitions = numbers.iter().zip(batches).map(|(number, records)| {
            let address = self.transfers[number].address();
            (
                address,
                message!(PartitionProduceData {
                    index: address.index(),
                    records: Some(records)
                }),
            )
        });
        let topic_data = by_topic(partitions, |address, partition_data| {
            message!(TopicProduceData {
                name: (*address.partition.topic).into(),
                partition_data
            })
        });
        self.requests.push_back(numbers);
        let ids = self.appends.transactional_ids.lock();
        Some(message!(ProduceRequest {
            transactional_id: transaction.and_then(|it| Some((**ids.get(&it)?).into())),
            // Idempotence needs the acknowledgement of all replicas.
            acks: -1,
            timeout_ms: self.appends.topics.network.broker_timeout_ms(),
            topic_data,
        }))
    }

    /// Waits for the response to the oldest request, if there is one.
    fn receive(&mut self) -> Result<()> {
        let (Some(connection), false) = (&mut self.connection, self.requests.is_empty()) else {
            return Ok(());
        };
        let response = connection.receive::<ProduceRequest>()?;
        let offsets = first_offsets(&response);
        for number in self.requests.pop_front().into_iter().flatten() {
            let transfer = self.transfers.get_mut(&number).expect("a response is due");
            let address = transfer.address().clone();
            let offset = offsets
                .get(&(&*address.partition.topic, address.index()))
                .cloned();
            transfer.settle(self.appends, offset.unwrap_or_else(|| Err(unanswered())));
        }
        Ok(())
    }

    /// Drops the failed connection, and marks all transfers as failed.
    fn disconnect(&mut self, error: &Error) {
        self.connection = None;
        for number in self.requests.drain(..).flatten() {
            let transfer = self.transfers.get_mut(&number).expect("a response is due");
            transfer.settle(self.appends, Err(error.clone()));
        }
        for transfer in self.transfers.values_mut() {
            if transfer.batches.is_empty() {
                transfer.take_waiting(self.appends);
            }
            transfer.failure.get_or_insert_with(|| error.clone());
        }
    }

    /// Ends the transfers that are done, and passes failed transfers to the retry lane.
    fn hand_over(&mut self) {
        let settled = self.transfers.iter().filter(|(_, it)| it.in_flight == 0);
        for number in settled.map(|(number, _)| *number).collect::<Vec<_>>() {
            let mut transfer = self.transfers.remove(&number).expect("it was listed");
            let failure = transfer.failure.take();
            let must_retry = failure.is_some_and(|error| transfer.recover(self.appends, error));
            match transfer.finish() {
                Some(transfer) if must_retry => self.appends.dispatch(transfer, Ok(NO_LEADER)),
                Some(transfer) => drop(self.transfers.insert(number, transfer)),
                None => {}
            }
        }
    }
}

/// The first offset of each batch in a response, by topic and partition.
fn first_offsets(response: &ProduceResponse) -> BTreeMap<(&str, i32), Result<u64>> {
    let mut offsets = BTreeMap::new();
    for topic in &response.responses {
        for partition in &topic.partition_responses {
            let offset = match check_with(partition.error_code, &partition.error_message) {
                Ok(()) => partition.base_offset.try_into().map_err(|_| unanswered()),
                // A code such as UNKNOWN_SERVER_ERROR does not say whether the batch was stored.
                Err(error) if error.kind() == ErrorKind::Io => {
                    Err(with_kind(ErrorKind::OutcomeUnknown, &error))
                }
                Err(error) => Err(error),
            };
            offsets.insert((&*topic.name, partition.index), offset);
        }
    }
    offsets
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::log::producer_state::tests::idempotent;

    #[test]
    fn a_batch_that_may_be_stored_is_given_up_before_partitions_forget_it() {
        let (taken_at, hour) = (SystemTime::now(), Duration::from_secs(3600));
        let mut outgoing = Outgoing {
            batch: idempotent((7, 0, 0), &[("key", "value")]),
            recipients: Vec::new(),
            is_numbered: true,
            may_be_stored: true,
            taken_at,
        };
        let times = [
            taken_at - 26 * hour,
            taken_at + 2 * hour,
            taken_at + 23 * hour,
        ];
        assert_eq!(
            times.map(|now| outgoing.is_too_old(now)),
            [false, false, true]
        );
        outgoing.may_be_stored = false;
        assert!(!outgoing.is_too_old(taken_at + 26 * hour));
    }
}
