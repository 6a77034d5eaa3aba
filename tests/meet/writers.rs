//! Plain, idempotent and transactional writers, of annals and of Kafka's protocol.

use crate::features::{Feature, Mode};
use crate::history::{DISK_BYTES_MAX, HOUR, World};
use crate::kafka::{self, BatchHeader, Connection};
use crate::model::{Id, Place, Presence, RESULTS, Status, TOPICS, TransactionId};
use crate::operators::BATCH_BYTES_MAX;
use crate::site::TIMEOUT;
use crate::support::delay::pace;
use annals::{
    Compression, Durability, Error, ErrorKind, RecordBuf, Result, Retention, Topic,
    TransactionalProducer,
};
use crossbeam_channel::{Receiver, Sender};
use kafka_wire::add_partitions_to_txn_request::AddPartitionsToTxnTopic;
use kafka_wire::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_wire::{
    AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest, ProduceRequest,
    RequestResponsePair,
};
use std::collections::BTreeMap;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

pub const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const TRANSACTIONAL_IDS: [&str; 2] = ["first", "second"];
const KAFKA_TRANSACTIONAL_ID: &str = "kafka";

#[derive(Default)]
pub struct Writers {
    /// One for each of `TRANSACTIONAL_IDS`.
    transactors: [Option<Transactor>; 2],
    /// Producers that have a successor, and do not know it.
    zombies: Vec<Transactor>,
    /// Kafka's clients are other programs, so they outlive the broker.
    idempotent: Option<KafkaProducer>,
    transactional: Option<KafkaProducer>,
}

impl Writers {
    pub fn work(&mut self, world: &mut World) {
        let has_transactions = world.allows(Feature::Commit) || world.allows(Feature::Abort);
        let has_kafka = world.allows(Feature::KafkaWriter);
        match world.random.u32(..20) {
            0..8 if has_transactions => self.transact(world),
            8..12 if has_transactions && has_kafka => self.transact_with_kafka(world),
            12..15 if has_kafka && world.allows(Feature::IdempotentWriter) => {
                self.send_idempotently(world);
            }
            15 if !self.zombies.is_empty() => self.wake_zombie(world),
            _ => append(world),
        }
    }

    /// Drops the producers of the program.
    pub fn stop(&mut self, world: &mut World) {
        for transactor in self.transactors.iter_mut().filter_map(Option::take) {
            if let Some(number) = transactor.open {
                world.model.decide(number, Status::Aborted, "it is dropped");
            }
        }
        self.zombies.clear();
    }

    /// Replaces Kafka's clients, as an operator does after removing records that they have sent.
    pub fn replace_kafka_clients(&mut self, world: &mut World) {
        self.idempotent = None;
        if let Some(number) = self.transactional.take().and_then(|it| it.open) {
            world.model.decide(number, Status::Aborted, "it is dropped");
        }
    }

    /// After a topic has lost its last records, a repeated request would store them again.
    pub fn forget_last_request(&mut self) {
        self.idempotent = None;
    }

    /// Ends or abandons the open transactions.
    pub fn finish(&mut self, world: &mut World) {
        for transactor in self.transactors.iter_mut().flatten() {
            if transactor.open.is_some() {
                transactor.end(world);
            }
        }
        self.stop(world);
        self.replace_kafka_clients(world);
        // The timeouts of a cluster take real time, so the producers start again instead.
        if world.mode == Mode::Cluster {
            world.eventually(append_where_appends_have_failed);
            let ids = [KAFKA_TRANSACTIONAL_ID, crate::readers::COPIER_ID];
            for id in TRANSACTIONAL_IDS.into_iter().chain(ids) {
                world.eventually(|world| {
                    let built = world.program.transactional_producer(id).build();
                    built.map(drop).map_err(|error| error.to_string())
                });
            }
        }
    }
}

/// A random partition. Some records go between the results of readers.
fn any_place(world: &mut World) -> Place {
    let topic = world.choose(&[0, 0, 0, 1, 1, RESULTS]);
    let partition = world.random.u32(..world.model.settings[topic].partitions);
    Place { topic, partition }
}

/// Adds a random record to the model. `len_max` is the limit for its value.
fn new_record(
    world: &mut World,
    place: Place,
    transaction: Option<TransactionId>,
    len_max: usize,
) -> Id {
    // A table needs each key in only one partition.
    let key = format!("{}{}", world.random.char('a'..='d'), place.partition);
    let len = if len_max >= BATCH_BYTES_MAX && world.chance(Feature::NearSizeLimit, 12) {
        (world.model.effects).note(Feature::NearSizeLimit, place.topic);
        len_max - world.random.usize(100..200)
    } else {
        world.random.usize(..len_max.min(1200))
    };
    let value = if len < 1200 && world.chance(Feature::Tombstone, 6) {
        world.model.effects.note(Feature::Tombstone, place.topic);
        None
    } else {
        // This can be compressed.
        let pattern = world.random.u64(..).to_le_bytes();
        Some(pattern.repeat(len / 8 + 1)[..len].to_vec())
    };
    let kind = if value.is_some() {
        "record"
    } else {
        "tombstone"
    };
    let id = world.model.entries.len();
    trace!(
        world,
        "    {kind} {id}, key {key}, {len} bytes, for {place:?}"
    );
    world.model.send(place, key, value, transaction)
}

fn any_codec(world: &mut World) -> Compression {
    if world.chance(Feature::Compression, 2) {
        world.choose(&[Compression::Lz4, Compression::Lz4, Compression::Zstd])
    } else {
        Compression::None
    }
}

/// Notes which features a stored record has used.
fn note_writer(world: &mut World, id: Id, features: &[Feature], codec: Compression) {
    let topic = world.model.entries[id].place.topic;
    for feature in features {
        world.model.effects.note(*feature, topic);
    }
    if codec != Compression::None {
        world.model.effects.note(Feature::Compression, topic);
    }
}

/// Whether the error is the refusal of a record that is near the limit.
fn is_too_large(world: &World, id: Id, error: &Error) -> bool {
    let len = world.model.entries[id].value.as_ref().map_or(0, Vec::len);
    error.kind() == ErrorKind::TooLarge && len >= BATCH_BYTES_MAX - 200
}

/// Appends one batch directly, or sends one record through a producer.
fn append(world: &mut World) {
    let place = any_place(world);
    append_at(world, place);
}

/// `health` reports a producer's failure until an append to that partition has succeeded.
fn append_where_appends_have_failed(world: &mut World) -> Result<(), String> {
    let health = world.program.health();
    let failed = (health.ongoing.iter()).filter(|it| it.activity == annals::Activity::Append);
    for partition in failed.filter_map(|it| it.partition.as_ref()) {
        if let Some(topic) = TOPICS.iter().position(|it| **it == *partition.topic) {
            let partition = partition.partition;
            append_at(world, Place { topic, partition });
            return Err(format!("{health:?}"));
        }
    }
    Ok(())
}

fn append_at(world: &mut World, place: Place) {
    let level = world.choose(&[Durability::Durable, Durability::Written]);
    let (count, codec) = (world.random.u64(1..4), any_codec(world));
    trace!(world, "append with {level:?} and {codec:?}");
    let mut ids = Vec::new();
    let stored = if count == 1 || codec != Compression::None {
        ids.push(new_record(world, place, None, BATCH_BYTES_MAX));
        let options = world.program.producer().compression(codec);
        options.durability(level).build().and_then(|producer| {
            let (topic, record) = (world.topic(place.topic)?, world.model.record(ids[0]));
            producer.send_to(&topic, place.partition, record)?.wait()
        })
    } else {
        ids.extend((0..count).map(|_| new_record(world, place, None, 1200)));
        let records = ids.iter().map(|id| world.model.record(*id));
        let partition = place.open(&world.program);
        partition.and_then(|it| it.append_with(level, records).wait())
    };
    match stored {
        Ok(stored) => {
            for (offset, id) in (stored.offset()..).zip(ids) {
                world.model.acknowledge(id, Some(offset));
                note_writer(world, id, &[Feature::PlainWriter], codec);
            }
            if level == Durability::Durable {
                world.model.log(place).durable_end = stored.next_offset();
            }
        }
        Err(error) if is_too_large(world, ids[0], &error) => world.model.refuse(ids[0]),
        Err(error) => world.tolerate(&error),
    }
}

impl Writers {
    /// Fills a topic that has a retention, until `disk_bytes_max` deletes some of its records.
    pub fn flood(&mut self, world: &mut World) {
        let topic = world.data_topic();
        let settings = world.model.settings[topic];
        if settings.retention == Retention::Forever {
            return;
        }
        let place = Place {
            topic,
            partition: 0,
        };
        trace!(world, "flood {place:?}");
        let partition = place.open(&world.program).unwrap();
        let start = partition.log_start_offset();
        const LEN: usize = 3000;
        for _ in 0..DISK_BYTES_MAX as usize / LEN {
            let value = Some(vec![0; LEN]);
            let id = world.model.send(place, "a0".into(), value, None);
            let Some(stored) = world.ok(partition.append([world.model.record(id)]).wait()) else {
                break;
            };
            world.model.acknowledge(id, Some(stored.offset()));
            if place.open(&world.home()).unwrap().log_start_offset() > start {
                break;
            }
        }
        world.model.grant_permissions();
        world.observe();
        // Otherwise the topic would fill the disk for good as soon as it loses its retention.
        let end = world.model.log(place).end;
        crate::operators::delete_before(world, place, end.saturating_sub(5));
    }
}

enum Request {
    Send(Topic, u32, RecordBuf),
    Commit,
    Abort,
}

/// A transactional producer in a thread, because its open transaction borrows it. The history
/// waits for each response, so only one thread runs at a time.
struct Transactor {
    requests: Option<Sender<Request>>,
    responses: Receiver<Result<()>>,
    thread: Option<JoinHandle<()>>,
    open: Option<TransactionId>,
    timeout: Duration,
    codec: Compression,
}

impl Transactor {
    fn start(world: &mut World, id: &str, timeout: Duration, buffer_bytes: usize) -> Option<Self> {
        let codec = any_codec(world);
        trace!(world, "start producer {id} with a buffer of {buffer_bytes}");
        let options = world.program.transactional_producer(id).timeout(timeout);
        let mut producer = world.ok(options
            .compression(codec)
            .buffer_bytes(buffer_bytes)
            .build())?;
        let (requests, received) = crossbeam_channel::bounded(1);
        let (respond, responses) = crossbeam_channel::bounded(1);
        let thread = thread::spawn(move || {
            while let Some(result) = Self::run_transaction(&mut producer, &received, &respond) {
                respond.send(result).unwrap();
            }
        });
        Some(Self {
            requests: Some(requests),
            responses,
            thread: Some(thread),
            open: None,
            timeout,
            codec,
        })
    }

    /// Returns the response to the request that has ended the transaction.
    fn run_transaction(
        producer: &mut TransactionalProducer,
        requests: &Receiver<Request>,
        respond: &Sender<Result<()>>,
    ) -> Option<Result<()>> {
        let mut request = requests.recv().ok()?;
        let mut transaction = match producer.begin() {
            Ok(transaction) => transaction,
            Err(error) => return Some(Err(error)),
        };
        loop {
            match request {
                Request::Commit => return Some(transaction.commit()),
                Request::Abort => return Some(transaction.abort()),
                Request::Send(topic, partition, record) => {
                    match transaction.send_to(&topic, partition, record) {
                        Err(error) if error.kind() != ErrorKind::TooLarge => {
                            return Some(Err(error));
                        }
                        result => respond.send(result).unwrap(),
                    }
                }
            }
            request = requests.recv().ok()?;
        }
    }

    fn call(&self, request: Request) -> Result<()> {
        self.requests.as_ref().unwrap().send(request).unwrap();
        let response = self.responses.recv_timeout(3 * TIMEOUT);
        response.expect("the producer neither hangs nor panics")
    }

    /// An error has ended the transaction.
    fn send(&mut self, world: &mut World) -> Result<()> {
        let number = *(self.open).get_or_insert_with(|| world.model.begin(self.timeout));
        trace!(world, "send in transaction {number}");
        let place = any_place(world);
        let id = new_record(world, place, Some(number), BATCH_BYTES_MAX);
        note_writer(world, id, &[], self.codec);
        let (topic, record) = (world.topic(place.topic).unwrap(), world.model.record(id));
        match self.call(Request::Send(topic, place.partition, record)) {
            Err(error) if is_too_large(world, id, &error) => world.model.refuse(id),
            result => result?,
        }
        Ok(())
    }

    fn end(&mut self, world: &mut World) {
        let number = self.open.take().unwrap();
        let outcome = any_outcome(world);
        trace!(world, "end transaction {number} as {outcome:?}");
        let result = match outcome {
            Status::Committed => self.call(Request::Commit),
            _ => self.call(Request::Abort),
        };
        note_end(world, number, outcome, result);
    }
}

impl Drop for Transactor {
    fn drop(&mut self) {
        self.requests = None;
        if !thread::panicking() {
            self.thread.take().unwrap().join().unwrap();
        }
    }
}

pub fn any_outcome(world: &mut World) -> Status {
    if world.chance(Feature::Abort, 3) || !world.allows(Feature::Commit) {
        Status::Aborted
    } else {
        Status::Committed
    }
}

/// Tells the model how the attempt to commit or abort a transaction has gone.
#[track_caller]
pub fn note_end(world: &mut World, number: TransactionId, outcome: Status, result: Result<()>) {
    let Err(error) = result else {
        return note_outcome(world, number, outcome);
    };
    let is_refusal = matches!(error.kind(), ErrorKind::Conflict | ErrorKind::NotFound);
    let transaction = &world.model.transactions[number];
    let was_truncated = |place: &Place| world.model.logs[place].was_truncated;
    let has_lost_batch =
        error.to_string().contains("a truncation") && transaction.places.iter().any(was_truncated);
    if is_refusal && (transaction.is_threatened || has_lost_batch) {
        trace!(world, "    {error:?}");
    } else {
        world.tolerate(&error);
    }
    if outcome == Status::Committed && error.kind() == ErrorKind::OutcomeUnknown {
        world.model.doubt(number);
    } else {
        (world.model).decide(number, Status::Aborted, "it has failed");
    }
}

fn note_outcome(world: &mut World, number: TransactionId, outcome: Status) {
    let model = &mut world.model;
    let feature = if outcome == Status::Committed {
        model.commit(number);
        Feature::Commit
    } else {
        model.decide(number, Status::Aborted, "its abort has succeeded");
        Feature::Abort
    };
    let transaction = &mut model.transactions[number];
    // After a fault, timers write the markers that are missing.
    transaction.is_settled = !world.is_troubled && !world.may_lack_space;
    for place in &transaction.places {
        model.effects.note(feature, place.topic);
    }
}

/// The transactional producers of the program.
impl Writers {
    fn transact(&mut self, world: &mut World) {
        let index = world.random.usize(..TRANSACTIONAL_IDS.len());
        let slot = &mut self.transactors[index];
        if slot.is_none() {
            let (id, buffer_bytes) = (TRANSACTIONAL_IDS[index], world.choose(&[1, 1, 1 << 20]));
            *slot = Transactor::start(world, id, TRANSACTION_TIMEOUT, buffer_bytes);
        }
        let Some(transactor) = slot else { return };
        if transactor.open.is_some() && world.random.u32(..5) < 2 {
            transactor.end(world);
        } else if let Err(error) = transactor.send(world) {
            let number = transactor.open.take().unwrap();
            note_end(world, number, Status::Aborted, Err(error));
        }
    }

    /// A second instance of a producer starts while the first one is alive.
    pub fn fence(&mut self, world: &mut World) {
        let index = world.random.usize(..TRANSACTIONAL_IDS.len());
        let Some(zombie) = self.transactors[index].take() else {
            return;
        };
        trace!(
            world,
            "fence the producer with transaction {:?}", zombie.open
        );
        let id = TRANSACTIONAL_IDS[index];
        self.transactors[index] = Transactor::start(world, id, TRANSACTION_TIMEOUT, 1);
        if let Some(number) = zombie.open {
            world.model.decide(number, Status::Aborted, "it is fenced");
        }
        if self.transactors[index].is_some() {
            world.model.effects.note_everywhere(Feature::Fencing);
            self.zombies.push(zombie);
        }
    }

    fn wake_zombie(&mut self, world: &mut World) {
        let zombie = world.random.choice(&mut self.zombies).unwrap();
        trace!(world, "a fenced producer tries to commit");
        let result = zombie.send(world);
        let result = result.and_then(|()| zombie.call(Request::Commit));
        let number = zombie.open.take().unwrap();
        world.model.decide(number, Status::Aborted, "it is fenced");
        let is_empty = world.model.transactions[number].entries.is_empty();
        assert!(
            result.is_err() || is_empty,
            "a fenced producer has committed"
        );
    }

    /// A producer writes records, and is then too slow.
    pub fn time_out(&mut self, world: &mut World) {
        let timeout = Duration::from_millis(200);
        let Some(mut transactor) = Transactor::start(world, "slow", timeout, 1) else {
            return;
        };
        let sent = transactor.send(world);
        let number = transactor.open.take().unwrap();
        world.model.transactions[number].is_threatened = true;
        if sent.is_err() || world.model.transactions[number].entries.is_empty() {
            return note_end(world, number, Status::Aborted, sent);
        }
        world.observe();
        let id = world.model.transactions[number].entries[0];
        let place = world.model.entries[id].place;
        if world.model.entries[id].presence != Presence::Stored {
            return (world.model).decide(number, Status::Aborted, "it is dropped");
        }
        // Its marker is the next batch of the partition.
        let end = world.model.entries[id].offset.unwrap() + 1;
        world.eventually(|world| match world.model.log(place).end > end {
            true => Ok(()),
            false => Err(format!("transaction {number} does not time out")),
        });
        (world.model.effects).note(Feature::TransactionTimeout, place.topic);
        let result = transactor.call(Request::Commit);
        // In a cluster, the marker may have been that of another transaction.
        assert!(result.is_err() || world.mode == Mode::Cluster);
        note_end(world, number, Status::Committed, result);
    }
}

/// An idempotent or a transactional producer that speaks Kafka's protocol.
struct KafkaProducer {
    connection: Connection,
    transactional_id: Option<&'static str>,
    id: i64,
    epoch: i16,
    sequences: BTreeMap<Place, i32>,
    open: Option<TransactionId>,
    last: Option<SentBatch>,
}

struct SentBatch {
    request: ProduceRequest,
    ids: Vec<Id>,
    codec: Compression,
    is_acknowledged: bool,
}

/// Sends a request until its error code is not retriable, or retrying is hopeless.
pub fn call<R: RequestResponsePair>(
    world: &mut World,
    connection: &mut Connection,
    version: i16,
    request: &R,
    code_of: impl Fn(&R::Response) -> i16,
) -> Result<R::Response, i16> {
    let start = Instant::now();
    for attempt in 0.. {
        let code = match connection.call(world.site.kafka_address(), version, request) {
            Some(response) if code_of(&response) == 0 => return Ok(response),
            Some(response) => code_of(&response),
            None => kafka::NETWORK_EXCEPTION,
        };
        let is_hopeless = match world.mode {
            // The first attempt may have used the connection to an earlier server.
            Mode::Directory => attempt > 0,
            _ if [kafka::KAFKA_STORAGE_ERROR, kafka::NOT_ENOUGH_REPLICAS].contains(&code) => {
                attempt > 20
            }
            _ => start.elapsed() > TIMEOUT,
        };
        if is_hopeless || !kafka::RETRIABLE.contains(&code) {
            trace!(world, "    error code {code}");
            return Err(code);
        }
        pace(Duration::from_millis(attempt.min(50)));
    }
    unreachable!()
}

#[track_caller]
pub fn tolerate_code(world: &World, code: i16) {
    let has_fault = world.is_troubled || world.may_lack_space;
    assert!(
        has_fault && kafka::RETRIABLE.contains(&code),
        "no fault explains the error code {code}"
    );
}

impl KafkaProducer {
    fn start(world: &mut World, transactional_id: Option<&'static str>) -> Option<Self> {
        trace!(
            world,
            "start a Kafka producer with the id {transactional_id:?}"
        );
        let request = message!(InitProducerIdRequest {
            transactional_id: transactional_id.map(Into::into),
            transaction_timeout_ms: TRANSACTION_TIMEOUT.as_millis() as i32,
        });
        let mut connection = Connection::default();
        let response = call(world, &mut connection, 4, &request, |it| it.error_code);
        let response = response.map_err(|code| tolerate_code(world, code)).ok()?;
        Some(Self {
            connection,
            transactional_id,
            id: response.producer_id,
            epoch: response.producer_epoch,
            sequences: BTreeMap::new(),
            open: None,
            last: None,
        })
    }

    fn send(&mut self, world: &mut World, place: Place) -> Result<(), i16> {
        let codec = any_codec(world);
        // The limit applies to the compressed batch.
        let (count, len_max) = match codec {
            Compression::None => (1, BATCH_BYTES_MAX),
            _ => (world.random.i32(1..4), 2 * BATCH_BYTES_MAX),
        };
        let ids = Vec::from_iter((0..count).map(|_| new_record(world, place, self.open, len_max)));
        let header = BatchHeader {
            producer_id: self.id,
            epoch: self.epoch,
            sequence: *self.sequences.entry(place).or_default(),
            is_transactional: self.transactional_id.is_some(),
            codec,
            timestamp: world.model.time.as_millis() as i64,
        };
        let partition = message!(PartitionProduceData {
            index: place.partition as i32,
            records: Some(kafka::encode_batch(header, &world.model, &ids).into()),
        });
        let topic = message!(TopicProduceData {
            name: TOPICS[place.topic].into(),
            partition_data: vec![partition],
        });
        let request = message!(ProduceRequest {
            transactional_id: self.transactional_id.map(Into::into),
            acks: -1,
            timeout_ms: 30_000,
            topic_data: vec![topic],
        });
        self.last = Some(SentBatch {
            request,
            ids: ids.clone(),
            codec,
            is_acknowledged: false,
        });
        let result = self.send_last(world);
        if result == Err(kafka::MESSAGE_TOO_LARGE) && codec == Compression::None {
            world.model.refuse(ids[0]);
            self.last = None;
            return Ok(());
        }
        self.sequences.insert(place, header.sequence + count);
        result
    }

    /// Sends the last batch, for the first time or again.
    fn send_last(&mut self, world: &mut World) -> Result<(), i16> {
        let batch = self.last.as_mut().unwrap();
        let response = call(world, &mut self.connection, 9, &batch.request, |it| {
            it.responses[0].partition_responses[0].error_code
        })?;
        batch.is_acknowledged = true;
        let base_offset = response.responses[0].partition_responses[0].base_offset as u64;
        for (offset, id) in (base_offset..).zip(&batch.ids) {
            world.model.acknowledge(*id, Some(offset));
            let features = [Feature::KafkaWriter, Feature::IdempotentWriter];
            note_writer(world, *id, &features, batch.codec);
            let log = world.model.log(world.model.entries[*id].place);
            log.durable_end = log.durable_end.max(offset + 1);
        }
        Ok(())
    }

    /// Whether the partition has to remember the last batch.
    fn can_repeat(&self, world: &World) -> bool {
        self.last.as_ref().is_some_and(|batch| {
            let entry = &world.model.entries[batch.ids[0]];
            entry.deletable_by.is_none() && world.model.time < entry.sent_at + 12 * HOUR
        })
    }

    fn send_in_transaction(&mut self, world: &mut World) -> Result<(), i16> {
        let begin = || world.model.begin(TRANSACTION_TIMEOUT);
        let number = *self.open.get_or_insert_with(begin);
        trace!(world, "send in transaction {number} with Kafka's protocol");
        let place = any_place(world);
        let topic = message!(AddPartitionsToTxnTopic {
            name: TOPICS[place.topic].into(),
            partitions: vec![place.partition as i32],
        });
        let request = message!(AddPartitionsToTxnRequest {
            v3_and_below_transactional_id: KAFKA_TRANSACTIONAL_ID.into(),
            v3_and_below_producer_id: self.id,
            v3_and_below_producer_epoch: self.epoch,
            v3_and_below_topics: vec![topic],
        });
        call(world, &mut self.connection, 3, &request, |it| {
            it.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        })?;
        self.send(world, place)?;
        if self.last.is_some() && world.chance(Feature::LostResponse, 4) {
            trace!(world, "    and again");
            self.send_last(world)?;
        }
        Ok(())
    }

    fn end_transaction(&mut self, world: &mut World, number: TransactionId) -> Result<(), i16> {
        let outcome = any_outcome(world);
        trace!(world, "end transaction {number} as {outcome:?}");
        let request = message!(EndTxnRequest {
            transactional_id: KAFKA_TRANSACTIONAL_ID.into(),
            producer_id: self.id,
            producer_epoch: self.epoch,
            committed: outcome == Status::Committed,
        });
        if outcome == Status::Committed {
            world.model.doubt(number);
        }
        call(world, &mut self.connection, 4, &request, |it| it.error_code)?;
        note_outcome(world, number, outcome);
        self.open = None;
        Ok(())
    }
}

/// Kafka's clients.
impl Writers {
    fn send_idempotently(&mut self, world: &mut World) {
        if self.idempotent.is_none() {
            self.idempotent = KafkaProducer::start(world, None);
        }
        let Some(producer) = &mut self.idempotent else {
            return;
        };
        if producer.last.as_ref().is_some_and(|it| !it.is_acknowledged) {
            return self.repeat_request(world);
        }
        trace!(world, "send with Kafka's protocol");
        let place = any_place(world);
        let result = producer.send(world, place);
        self.check_idempotent(world, result);
    }

    /// The idempotent producer sends its last batch again, as if the response had been lost.
    pub fn repeat_request(&mut self, world: &mut World) {
        match &mut self.idempotent {
            Some(producer) if producer.can_repeat(world) => {
                trace!(world, "send the last batch again");
                let unacknowledged = producer.last.iter().filter(|it| !it.is_acknowledged);
                for id in unacknowledged.flat_map(|batch| &batch.ids) {
                    world.model.send_again(*id);
                }
                world.model.effects.note_everywhere(Feature::LostResponse);
                let result = producer.send_last(world);
                self.check_idempotent(world, result);
            }
            _ => self.idempotent = None,
        }
    }

    fn check_idempotent(&mut self, world: &mut World, result: Result<(), i16>) {
        match result {
            Ok(()) => {}
            // The partition has forgotten the producer, which then begins anew.
            Err(code) if kafka::UNEXPECTED_SEQUENCE.contains(&code) => {
                let batch = self.idempotent.take().unwrap().last.unwrap();
                let place = world.model.entries[batch.ids[0]].place;
                let may_forget = world.model.time >= 12 * HOUR || world.model.log(place).start > 0;
                assert!(may_forget, "{place:?} has forgotten its producer");
            }
            Err(code) => tolerate_code(world, code),
        }
    }

    fn transact_with_kafka(&mut self, world: &mut World) {
        if self.transactional.is_none() {
            self.transactional = KafkaProducer::start(world, Some(KAFKA_TRANSACTIONAL_ID));
        }
        let Some(producer) = &mut self.transactional else {
            return;
        };
        let result = match producer.open {
            Some(number) if world.random.u32(..5) < 2 => producer.end_transaction(world, number),
            _ => producer.send_in_transaction(world),
        };
        let Err(code) = result else { return };
        // The program starts again, and so does its producer.
        let producer = self.transactional.take().unwrap();
        let transaction = &mut world.model.transactions[producer.open.unwrap()];
        if transaction.status == Status::Open {
            transaction.status = Status::Aborted;
        }
        // A partition or the coordinator may have forgotten the producer.
        let has_forgotten =
            world.model.time >= 12 * HOUR || kafka::UNEXPECTED_SEQUENCE.contains(&code);
        if !transaction.is_threatened && !has_forgotten {
            tolerate_code(world, code);
        }
    }
}
