//! All kinds of readers. Each one follows a topic for the whole history, and reports to the model.

use crate::features::{Feature, Mode};
use crate::history::World;
use crate::kafka::{self, Connection, FetchedBatch};
use crate::model::{
    Finish, ID_HEADER, Id, Log, Model, Place, RESULTS, Seen, Status, TOPICS, parse_id,
};
use crate::operators::persist;
use crate::site::{HOME, TIMEOUT};
use crate::writers::{TRANSACTION_TIMEOUT, any_outcome, call, note_end, tolerate_code};
use annals::streams::{OnError, Output, Process};
use annals::{
    Broker, Consumer, ConsumerOptions, Error, ErrorKind, Isolation, Reader, Record, RecordRef,
    RecordStream, Reset, Result, StartAt, Table, Transaction, TransactionalProducer,
};
use kafka_wire::FetchRequest;
use kafka_wire::fetch_request::{FetchPartition, FetchTopic};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

pub const DEAD_LETTERS: &str = "dead";
pub const COPIER_ID: &str = "copier";
const PROCESS: &str = "count";

/// The readers that are members of a group.
const MEMBERS: [Feature; 3] = [Feature::Group, Feature::Stream, Feature::Copier];
const FOLLOWERS: [Feature; 7] = [
    Feature::Group,
    Feature::Stream,
    Feature::Copier,
    Feature::Process,
    Feature::Reader,
    Feature::ReadOnly,
    Feature::KafkaReader,
];

/// The name in the model of each reader that begins at the start and is then dropped.
const NEW_READER: Feature = Feature::NewReader;

/// A reader that goes on where it has stopped.
trait Follower {
    /// Reads some records, and tells the model. After an error, the follower is dropped.
    fn poll(&mut self, world: &mut World) -> Result<()>;

    /// Stops gracefully.
    fn close(self: Box<Self>, _: &mut World) -> Result<()> {
        Ok(())
    }

    /// Tells the model what an end without `close` leaves behind.
    fn abandon(&mut self, _: &mut Model) {}
}

pub struct Readers {
    /// The topic of each kind of follower that the history has.
    topics: BTreeMap<Feature, usize>,
    running: BTreeMap<Feature, Box<dyn Follower>>,
    tables: BTreeMap<usize, Table>,
}

impl Readers {
    pub fn new(world: &mut World) -> Self {
        let mut topics = BTreeMap::new();
        for kind in FOLLOWERS {
            if world.allows(kind) {
                topics.insert(kind, world.data_topic());
            }
        }
        trace!(world, "the readers and their topics: {topics:?}");
        Self {
            topics,
            running: BTreeMap::new(),
            tables: BTreeMap::new(),
        }
    }

    fn any(&self, world: &mut World, kinds: &[Feature]) -> Option<Feature> {
        Some(world.choose(kinds)).filter(|kind| self.topics.contains_key(kind))
    }

    pub fn work(&mut self, world: &mut World) {
        if let Some(kind) = self.any(world, &FOLLOWERS) {
            self.work_on(world, kind);
        }
    }

    pub fn work_on_member(&mut self, world: &mut World) {
        if let Some(kind) = self.any(world, &MEMBERS) {
            self.work_on(world, kind);
        }
    }

    fn work_on(&mut self, world: &mut World, kind: Feature) {
        match world.random.u32(..10) {
            0 => self.close(world, kind),
            1 => self.abandon(world, kind),
            _ => self.poll(world, kind),
        }
    }

    fn poll(&mut self, world: &mut World, kind: Feature) {
        trace!(world, "{kind:?} polls");
        if !self.running.contains_key(&kind) {
            let started = start(world, kind, self.topics[&kind]);
            self.running.extend(world.ok(started).map(|it| (kind, it)));
        }
        let Some(follower) = self.running.get_mut(&kind) else {
            return;
        };
        if let Err(error) = follower.poll(world) {
            self.abandon(world, kind);
            let topic = self.topics[&kind];
            let may_rewind = |place| world.model.logs[&place].may_rewind;
            let is_lost = kind == Feature::Process && error.kind() == ErrorKind::OutOfRange;
            if is_lost && world.model.places(topic).any(may_rewind) {
                trace!(world, "    {error:?}");
                if !world.is_troubled {
                    self.delete_process(world);
                }
            } else {
                world.tolerate(&error);
            }
        }
    }

    fn close(&mut self, world: &mut World, kind: Feature) {
        if let Some(follower) = self.running.remove(&kind) {
            trace!(world, "{kind:?} is closed");
            if let Err(error) = follower.close(world) {
                tolerate_in_group(world, kind, &error);
            }
            world.model.end_session(kind);
        }
    }

    pub fn abandon(&mut self, world: &mut World, kind: Feature) {
        if let Some(mut follower) = self.running.remove(&kind) {
            trace!(world, "{kind:?} is dropped");
            follower.abandon(&mut world.model);
            world.model.end_session(kind);
        }
    }

    pub fn stop(&mut self, world: &mut World) {
        for kind in FOLLOWERS {
            self.abandon(world, kind);
        }
        self.tables.clear();
    }

    /// Tells another model what the end of the program would leave behind.
    pub fn describe_end(&mut self, model: &mut Model) {
        for (kind, follower) in &mut self.running {
            follower.abandon(model);
            model.end_session(*kind);
        }
    }

    /// The disk that it reads is about to be replaced.
    pub fn close_read_only(&mut self, world: &mut World) {
        self.abandon(world, Feature::ReadOnly);
    }

    /// Time passes without heartbeats, which only connected members need.
    pub fn expect_expired_sessions(&self, world: &mut World) {
        if world.mode == Mode::Connected {
            self.expect_lost_partitions(world);
        }
    }

    pub fn expect_lost_partitions(&self, world: &mut World) {
        for kind in MEMBERS {
            world.model.progress(kind).may_lose_partitions = true;
        }
    }

    /// Drops the readers whose handles cannot outlive their topic.
    pub fn leave_topic(&mut self, world: &mut World, topic: usize) {
        self.tables.remove(&topic);
        for kind in [Feature::Reader, Feature::ReadOnly, Feature::KafkaReader] {
            if self.topics.get(&kind) == Some(&topic) {
                self.abandon(world, kind);
            }
        }
        self.expect_lost_partitions(world);
        self.delete_process_of(world, topic);
    }

    /// Kafka's protocol tells a client of a truncation only by leader epochs.
    pub fn restart_kafka_reader(&mut self, world: &mut World) {
        self.abandon(world, Feature::KafkaReader);
    }

    pub fn delete_process_of(&mut self, world: &mut World, topic: usize) {
        if self.topics.get(&Feature::Process) == Some(&topic) {
            self.delete_process(world);
        }
    }

    fn delete_process(&mut self, world: &mut World) {
        self.abandon(world, Feature::Process);
        trace!(world, "delete the process");
        persist(world, |broker| match broker.delete_process(PROCESS) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        });
        world.model.readers.remove(&Feature::Process);
        world.model.results.generation += 1;
        world.model.results.counts.clear();
    }

    /// Moves a group to a random offset in one partition.
    pub fn reset_group(&mut self, world: &mut World) {
        if let Some(kind) = self.any(world, &MEMBERS) {
            let topic = self.topics[&kind];
            let partition = world.random.u32(..world.model.settings[topic].partitions);
            let place = Place { topic, partition };
            let Log { start, end, .. } = *world.model.log(place);
            let offset = world.random.u64(start..=end);
            self.reset(world, kind, place, offset);
        }
    }

    /// Moves all groups of a topic to its start.
    pub fn reset_groups_of(&mut self, world: &mut World, topic: usize) {
        for kind in MEMBERS {
            if self.topics.get(&kind) == Some(&topic) {
                for place in world.model.places(topic) {
                    let start = world.model.log(place).start;
                    self.reset(world, kind, place, start);
                }
            }
        }
    }

    fn reset(&mut self, world: &mut World, kind: Feature, place: Place, offset: u64) {
        self.close(world, kind);
        trace!(world, "reset {kind:?} to offset {offset} of {place:?}");
        if kind == Feature::Copier {
            // This ends a transaction in doubt, which may have an offset of the group.
            persist(world, |it| it.transactional_producer(COPIER_ID).build());
        }
        let offsets = [((TOPICS[place.topic], place.partition), offset)];
        persist(world, |it| it.reset_group_offsets(&group(kind), offsets));
        let model = &mut world.model;
        model.effects.note(Feature::ResetGroup, place.topic);
        for id in model.log(place).stored.clone() {
            if model.entries[id].offset < Some(offset) {
                model.progress(kind).finished.insert(id, Finish::Committed);
            } else {
                model.progress(kind).finished.remove(&id);
            }
            if kind == Feature::Stream {
                model.rejected.remove(&id);
            }
        }
    }

    /// Lets one reader prove that it reaches the end.
    pub fn check_one(&mut self, world: &mut World) {
        let topic = world.data_topic();
        match world.random.u32(..8) {
            0 => check_new_readers(world, topic),
            1 | 2 if world.allows(Feature::Table) => self.check_old_table(world, topic),
            3 if world.allows(Feature::ReadOnly) && world.allows(Feature::PowerCut) => {
                check_read_only_after_power_cut(world, topic);
            }
            _ => {
                if let Some(kind) = self.any(world, &FOLLOWERS) {
                    self.catch_up(world, kind);
                }
            }
        }
    }

    fn catch_up(&mut self, world: &mut World, kind: Feature) {
        // A replica syncs its partitions late, and a read-only broker sees only what is synced.
        if kind == Feature::ReadOnly && world.mode == Mode::Cluster {
            return self.poll(world, kind);
        }
        let end = match kind {
            Feature::ReadOnly => |log: &Log| log.stable_end.min(log.durable_end),
            _ => |log: &Log| log.stable_end,
        };
        let topic = self.topics[&kind];
        world.eventually(|world| {
            let mut unread = world.model.unread(kind, topic, end);
            // Rounds count only while the reader stands still.
            loop {
                self.poll(world, kind);
                let before = std::mem::replace(&mut unread, world.model.unread(kind, topic, end));
                if unread.is_empty() {
                    return Ok(());
                } else if unread.len() >= before.len() {
                    return Err(format!("{kind:?} does not get the records {unread:?}"));
                }
            }
        });
    }

    fn check_old_table(&mut self, world: &mut World, topic: usize) {
        trace!(world, "update the table of topic {topic}");
        let mut table = self.tables.remove(&topic);
        check_table(world, topic, &mut table);
        self.tables.extend(table.map(|it| (topic, it)));
    }

    /// All readers reach the end, and the groups commit it.
    pub fn finish(&mut self, world: &mut World) {
        for kind in self.topics.clone().into_keys() {
            self.catch_up(world, kind);
        }
        for topic in Vec::from_iter(self.tables.keys().copied()) {
            self.check_old_table(world, topic);
        }
        for kind in MEMBERS {
            if self.topics.contains_key(&kind) {
                world.eventually(|world| {
                    self.poll(world, kind);
                    check_lag(world, kind)
                });
            }
        }
        world.observe();
        let dead_letters = world.program.topic(DEAD_LETTERS).unwrap();
        let partition = dead_letters.partition(0).unwrap();
        let mut missing = world.model.rejected.clone();
        for records in partition.read(0).until(partition.log_end_offset()) {
            for record in &records.unwrap() {
                missing.remove(&parse_id(record.header(ID_HEADER).unwrap()));
            }
        }
        missing.retain(|id| !world.model.may_be_gone(*id));
        assert_eq!(missing, BTreeSet::new(), "these have no dead letter");
    }
}

fn check_lag(world: &mut World, kind: Feature) -> Result<(), String> {
    let description = world.program.describe_group(&group(kind));
    for it in description.map_err(|error| error.to_string())?.partitions {
        let topic = TOPICS.iter().position(|name| **name == *it.partition.topic);
        let place = Place {
            topic: topic.unwrap(),
            partition: it.partition.partition,
        };
        // The offset may be anywhere behind the last record that the group has to handle.
        let position = it.committed.as_ref().map_or(0, |it| it.offset);
        let model = &world.model;
        let is_unhandled = |id: &&Id| {
            let is_ahead = model.entries[**id].offset >= Some(position);
            is_ahead && model.status(**id) == Status::Committed && !model.may_be_gone(**id)
        };
        if let Some(id) = model.logs[&place].stored.iter().find(is_unhandled) {
            return Err(format!("{kind:?} does not commit record {id}: {it:?}"));
        }
    }
    Ok(())
}

fn group(kind: Feature) -> String {
    format!("{kind:?}")
}

fn member(world: &World, kind: Feature, topic: usize) -> ConsumerOptions {
    let options = world.program.consumer().group(group(kind));
    let options = options.subscribe([TOPICS[topic]]);
    options.reset_beyond_end(Reset::Earliest)
}

/// A poll over a connection returns only what has arrived.
fn poll_timeout(world: &World) -> Duration {
    match world.mode {
        Mode::Directory => Duration::ZERO,
        Mode::Connected | Mode::Cluster => Duration::from_millis(10),
    }
}

/// Also tolerates the errors of a member that has lost its partitions, or their last records.
#[track_caller]
fn tolerate_in_group(world: &mut World, kind: Feature, error: &Error) {
    let is_explained = match error.kind() {
        ErrorKind::Fenced | ErrorKind::NotFound => world.model.progress(kind).may_lose_partitions,
        ErrorKind::OutOfRange | ErrorKind::Conflict => {
            world.model.logs.values().any(|log| log.was_truncated)
        }
        _ => false,
    };
    if is_explained {
        trace!(world, "    {error:?}");
    } else {
        world.tolerate(error);
    }
}

/// A second member joins a group. It commits nothing, and leaves when it is dropped.
fn maybe_rebalance(world: &mut World, kind: Feature, topic: usize) -> Option<Consumer> {
    if !world.chance(Feature::Rebalance, 6) {
        return None;
    }
    trace!(world, "    another member joins");
    world.model.effects.note(Feature::Rebalance, topic);
    world.model.progress(kind).may_lose_partitions = true;
    let mut guest = member(world, kind, topic).build().ok()?;
    // Its errors do not matter, because it handles no record.
    let _ = guest.poll(poll_timeout(world));
    Some(guest)
}

fn start(world: &mut World, kind: Feature, topic: usize) -> Result<Box<dyn Follower>> {
    let records_max = world.choose(&[2, 5, 500]);
    let options = member(world, kind, topic).poll_records_max(records_max);
    Ok(match kind {
        Feature::Group => {
            let commits_automatically = world.random.bool();
            let options = match commits_automatically {
                true => options.auto_commit_every(Duration::from_secs(5)),
                false => options,
            };
            Box::new(Group {
                consumer: options.build()?,
                topic,
                commits_automatically,
            })
        }
        Feature::Stream => Box::new(Stream {
            stream: options
                .stream()?
                .retries(1, Duration::from_millis(1))
                .dead_letters(&world.program.topic(DEAD_LETTERS)?),
            topic,
            unfinished: BTreeSet::new(),
            had_guest: false,
        }),
        Feature::Copier => Box::new(Copier::start(world, options, topic)?),
        Feature::Process => Box::new(Counter::start(world, topic)?),
        Feature::KafkaReader => Box::new(KafkaReader {
            connection: Connection::default(),
            topic,
            positions: BTreeMap::new(),
        }),
        Feature::Reader => Box::new(PlainReader::new(kind, world.program.clone(), topic)),
        _ => {
            let disk = world.site.disk(HOME);
            let broker = world.site.options().open_read_only_in(disk.root())?;
            Box::new(PlainReader::new(kind, broker, topic))
        }
    })
}

fn see(world: &mut World, kind: Feature, record: &RecordRef<'_>) -> Id {
    let seen = Seen::of(record).unwrap();
    trace!(world, "    {kind:?} gets {} at {}", seen.id, seen.offset);
    world.model.see(kind, &seen);
    seen.id
}

/// A `Reader` for each partition.
struct PlainReader {
    kind: Feature,
    broker: Broker,
    topic: usize,
    readers: BTreeMap<Place, Reader>,
}

impl PlainReader {
    fn new(kind: Feature, broker: Broker, topic: usize) -> Self {
        Self {
            kind,
            broker,
            topic,
            readers: BTreeMap::new(),
        }
    }
}

impl Follower for PlainReader {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        for place in world.model.places(self.topic) {
            let partition = match place.open(&self.broker) {
                // The replica that a read-only broker sees may be behind.
                Err(error)
                    if error.kind() == ErrorKind::NotFound && world.mode == Mode::Cluster =>
                {
                    continue;
                }
                partition => partition?,
            };
            let begin = || partition.read(partition.log_start_offset());
            let reader = self.readers.entry(place).or_insert_with(begin);
            // This tells the reader that it follows the log, and need not wait for transactions.
            drop(reader.readable());
            match reader.next() {
                None => {}
                Some(Err(error)) if error.kind() == ErrorKind::OutOfRange => {
                    trace!(world, "    {error:?}");
                    let start = partition.log_start_offset();
                    let is_explained =
                        reader.next_offset() < start || world.model.log(place).may_rewind;
                    assert!(is_explained, "{error}");
                    reader.seek(start);
                }
                Some(records) => {
                    for record in &records? {
                        see(world, self.kind, &record);
                    }
                }
            }
        }
        Ok(())
    }
}

/// A consumer that commits whole polls, or stops in the middle of one.
struct Group {
    consumer: Consumer,
    topic: usize,
    commits_automatically: bool,
}

impl Group {
    const KIND: Feature = Feature::Group;

    fn note_commit(world: &mut World, result: Result<()>) {
        let is_certain = result.is_ok() && !world.model.progress(Self::KIND).may_lose_partitions;
        let finish = match is_certain {
            true => Finish::Committed,
            false => Finish::Uncertain,
        };
        world.model.finish(Self::KIND, finish);
        if let Err(error) = result {
            tolerate_in_group(world, Self::KIND, &error);
        }
    }
}

impl Follower for Group {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        let _guest = maybe_rebalance(world, Self::KIND, self.topic);
        self.abandon(&mut world.model);
        let records = match self.consumer.poll(poll_timeout(world)) {
            Ok(records) => records,
            Err(error) => {
                tolerate_in_group(world, Self::KIND, &error);
                return Ok(());
            }
        };
        for record in &records {
            see(world, Self::KIND, &record);
        }
        if world.random.bool() {
            trace!(world, "    and commits");
            Self::note_commit(world, self.consumer.commit().wait());
        }
        Ok(())
    }

    /// Handles the first record of one more poll. The others have to come again.
    fn close(mut self: Box<Self>, world: &mut World) -> Result<()> {
        self.abandon(&mut world.model);
        let records = self.consumer.poll(poll_timeout(world))?;
        if let Some(record) = records.first() {
            see(world, Self::KIND, &record);
            world.model.finish(Self::KIND, Finish::Uncertain);
            self.consumer.commit_through(&record).wait()?;
        }
        self.consumer.close()
    }

    fn abandon(&mut self, model: &mut Model) {
        if self.commits_automatically {
            model.finish(Self::KIND, Finish::Uncertain);
        }
    }
}

/// A stream that retries some records, and rejects others.
struct Stream {
    stream: RecordStream,
    topic: usize,
    /// The records that wait for their retry. No commit may pass them.
    unfinished: BTreeSet<Id>,
    had_guest: bool,
}

impl Follower for Stream {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        const KIND: Feature = Feature::Stream;
        let guest = maybe_rebalance(world, KIND, self.topic);
        self.had_guest |= guest.is_some();
        for _ in 0..world.random.u32(1..8) {
            let delivery = match self.stream.poll(poll_timeout(world)) {
                Ok(Some(delivery)) => delivery,
                Ok(None) => break,
                // The stream was late, and another member has taken its partitions.
                Err(error) if error.kind() == ErrorKind::Fenced && self.had_guest => continue,
                Err(error) => return Err(error),
            };
            let id = match delivery.attempt() {
                1 => see(world, KIND, &delivery.to_ref()),
                _ => Seen::of(&delivery.to_ref()).unwrap().id,
            };
            self.unfinished.remove(&id);
            match id % 5 {
                0 => {
                    world.model.rejected.insert(id);
                    delivery.reject("it is a fifth one");
                }
                1 if delivery.attempt() == 1 => {
                    self.unfinished.insert(id);
                    delivery.retry("it is the first attempt");
                }
                _ => delivery.ack(),
            }
        }
        if world.random.bool()
            && let Err(error) = self.stream.commit().wait()
        {
            tolerate_in_group(world, KIND, &error);
        }
        Ok(())
    }

    fn close(mut self: Box<Self>, world: &mut World) -> Result<()> {
        self.abandon(&mut world.model);
        self.stream.close()
    }

    fn abandon(&mut self, model: &mut Model) {
        let progress = model.progress(Feature::Stream);
        progress
            .delivered
            .retain(|id| !self.unfinished.contains(id));
        model.finish(Feature::Stream, Finish::Uncertain);
    }
}

/// The ordinary loop that handles each record exactly once. It goes on after any error.
struct Copier {
    input: Input,
    producer: TransactionalProducer,
    topic: usize,
    /// The consumer may not have gone back since a transaction has failed.
    has_failed: bool,
}

enum Input {
    Consumer(Box<Consumer>),
    Stream(Box<RecordStream>),
}

impl Input {
    fn poll(&mut self, world: &mut World) -> Result<Vec<Id>> {
        let mut ids = Vec::new();
        match self {
            Self::Consumer(consumer) => {
                for record in &consumer.poll(poll_timeout(world))? {
                    ids.push(see(world, Feature::Copier, &record));
                }
            }
            Self::Stream(stream) => {
                if let Some(delivery) = stream.poll(poll_timeout(world))? {
                    ids.push(see(world, Feature::Copier, &delivery.to_ref()));
                    delivery.ack();
                }
            }
        }
        Ok(ids)
    }

    /// Seeks, as the error after a missed tombstone or a truncation says. Returns `false` after any other error.
    fn start_over(&mut self, world: &mut World, topic: usize, error: &Error) -> bool {
        let is_named = |place: &Place| {
            let text = format!(
                "of {}-{}, and to read it all again",
                TOPICS[topic], place.partition
            );
            world.model.logs[place].may_rewind && error.to_string().contains(&text)
        };
        let Some(place) = world.model.places(topic).find(is_named) else {
            return false;
        };
        let partition = (TOPICS[topic], place.partition);
        let sought = match self {
            Self::Consumer(consumer) => consumer.seek(partition, StartAt::Earliest),
            Self::Stream(stream) => stream.seek(partition, StartAt::Earliest),
        };
        // After a `Conflict`, the next poll goes back to the aborted records first.
        if let Some(error) = sought.err().filter(|it| it.kind() != ErrorKind::Conflict) {
            tolerate_in_group(world, Feature::Copier, &error);
        }
        true
    }

    fn send_positions(&mut self, transaction: &mut Transaction<'_>) -> Result<()> {
        match self {
            Self::Consumer(consumer) => transaction.send_positions(consumer),
            Self::Stream(stream) => transaction.send_acks(stream),
        }
    }
}

impl Copier {
    fn start(world: &mut World, options: ConsumerOptions, topic: usize) -> Result<Self> {
        let producer = (world.program.transactional_producer(COPIER_ID))
            .timeout(TRANSACTION_TIMEOUT)
            .buffer_bytes(world.choose(&[1, 1 << 20]))
            .build()?;
        let input = match world.random.u32(..3) {
            0 => Input::Consumer(options.build()?.into()),
            1 => Input::Consumer(options.transactional(&producer).build()?.into()),
            _ => Input::Stream(options.transactional(&producer).stream()?.into()),
        };
        Ok(Self {
            input,
            producer,
            topic,
            has_failed: false,
        })
    }
}

impl Follower for Copier {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        const KIND: Feature = Feature::Copier;
        let place = Place {
            topic: RESULTS,
            partition: 0,
        };
        let results = world.topic(RESULTS)?;
        let mut transaction = self.producer.begin()?;
        let number = world.model.begin(TRANSACTION_TIMEOUT);
        let passed_count = world.model.passed.len();
        let mut copied = Vec::new();
        let mut guest = None;
        let mut result = Ok(());
        for _ in 0..world.random.u32(1..4) {
            result = result.and_then(|()| {
                for id in self.input.poll(world)? {
                    copied.push(id);
                    let value = Some(format!("a copy of {id}").into());
                    let copy = world.model.send(place, "e0".into(), value, Some(number));
                    transaction.send(&results, world.model.record(copy))?;
                }
                Ok(())
            });
            guest = guest.or_else(|| maybe_rebalance(world, KIND, self.topic));
        }

        // The last check needs commits, also in a history without others.
        let outcome = match world.allows(Feature::Commit) {
            true => any_outcome(world),
            false => Status::Committed,
        };
        trace!(world, "    and ends transaction {number} as {outcome:?}");
        if outcome == Status::Committed || world.random.bool() {
            result = result.and_then(|()| self.input.send_positions(&mut transaction));
        }
        let (outcome, result) = match (outcome, result) {
            (Status::Committed, Ok(())) => (outcome, transaction.commit()),
            (_, Ok(())) => (outcome, transaction.abort()),
            (_, Err(error)) => {
                drop(transaction);
                (Status::Aborted, Err(error))
            }
        };
        match result {
            Err(error) if error.kind() != ErrorKind::OutcomeUnknown => {
                let follows_abort = self.has_failed && error.kind() == ErrorKind::Conflict;
                if !follows_abort && !self.input.start_over(world, self.topic, &error) {
                    tolerate_in_group(world, KIND, &error);
                }
                (world.model).decide(number, Status::Aborted, "it has failed");
            }
            result => note_end(world, number, outcome, result),
        }

        let model = &mut world.model;
        self.has_failed = model.transactions[number].status != Status::Committed;
        match model.transactions[number].status {
            Status::Committed => {
                let may_rewind = |id: &Id| model.logs[&model.entries[*id].place].may_rewind;
                copied.retain(|id| !may_rewind(id));
                let distinct = BTreeSet::from_iter(&copied);
                assert_eq!(distinct.len(), copied.len(), "{copied:?} are committed");
                model.finish(KIND, Finish::Committed);
            }
            Status::InDoubt => model.finish(KIND, Finish::With(number)),
            // A consumer that has not met its producer yet goes back only after a refusal. What it
            // has skipped until then has no effect.
            Status::Open | Status::Aborted => model.passed.truncate(passed_count),
        }
        model.progress(KIND).delivered.clear();
        Ok(())
    }
}

/// A process that counts the records of each key.
struct Counter(Process<'static, u64>);

impl Counter {
    fn start(world: &World, topic: usize) -> Result<Self> {
        let generation = world.model.results.generation;
        let count = move |count: &mut u64, record: &RecordRef<'_>, output: &mut Output<'_>| {
            *count += 1;
            let id = Seen::of(record).unwrap().id;
            let result = format!("{generation} {id} {count}");
            output.send(TOPICS[RESULTS], Record::new(&result).key("count"));
        };
        let options = world.program.process(PROCESS).from([TOPICS[topic]]);
        // Otherwise it stops at records that were deleted before it has handled them.
        Ok(Self(options.build(count)?.on_error(OnError::Skip)))
    }

    fn check_results(world: &mut World) -> Result<()> {
        let partition = world.topic(RESULTS)?.partition(0)?;
        let reader = partition.read(world.model.results.offset);
        let reader = reader.until(partition.log_end_offset());
        for records in reader.isolation(Isolation::ReadUncommitted) {
            for record in &records? {
                world.model.results.offset = record.offset() + 1;
                if Seen::of(&record).is_none() {
                    Self::check_result(world, str::from_utf8(record.value()).unwrap());
                }
            }
        }
        Ok(())
    }

    fn check_result(world: &mut World, result: &str) {
        const KIND: Feature = Feature::Process;
        trace!(world, "    the process has sent {result}");
        let numbers = Vec::from_iter(result.split(' ').map(|it| it.parse::<u64>().unwrap()));
        let (generation, id, count) = (numbers[0], numbers[1] as Id, numbers[2]);
        let model = &mut world.model;
        if generation != u64::from(model.results.generation) {
            return;
        }
        let is_new = !model.progress(KIND).finished.contains_key(&id);
        assert!(is_new, "record {id} has two results");
        model.deliver(KIND, id);
        model.finish(KIND, Finish::Committed);
        let key = model.entries[id].key.clone();
        let expected = model.results.counts.entry(key).or_default();
        *expected += 1;
        assert_eq!(count, *expected, "the state for record {id} is wrong");
    }
}

impl Follower for Counter {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        while self.0.poll(Duration::ZERO)? > 0 && world.random.u32(..4) != 0 {}
        // Reading the results syncs them, and a power cut should also find some that are not.
        if world.random.bool() {
            Self::check_results(world)?;
        }
        Ok(())
    }

    fn close(self: Box<Self>, _: &mut World) -> Result<()> {
        match self.0.close() {
            // The next poll returns this too.
            Err(error) if error.kind() == ErrorKind::OutOfRange => Ok(()),
            result => result,
        }
    }
}

/// Reads committed records as Kafka's Java client does.
struct KafkaReader {
    connection: Connection,
    topic: usize,
    positions: BTreeMap<Place, u64>,
}

impl KafkaReader {
    fn fetch(&mut self, world: &mut World, place: Place) -> Result<(), i16> {
        let start = world.model.log(place).start;
        let position = self.positions.entry(place).or_insert(start);
        let partition = message!(FetchPartition {
            partition: place.partition as i32,
            fetch_offset: *position as i64,
            partition_max_bytes: world.choose(&[1, 2000, 1 << 20]),
        });
        let topic = message!(FetchTopic {
            topic: TOPICS[place.topic].into(),
            partitions: vec![partition],
        });
        let request = message!(FetchRequest {
            isolation_level: 1,
            topics: vec![topic],
        });
        let response = call(world, &mut self.connection, 12, &request, |it| {
            it.responses[0].partitions[0].error_code
        });
        if matches!(response, Err(kafka::OFFSET_OUT_OF_RANGE)) {
            let start = place.open(&world.home()).unwrap().log_start_offset();
            let is_explained = *position < start || world.mode == Mode::Cluster;
            assert!(is_explained, "offset {position} of {place:?} is in range");
            *position = start.max(*position);
            return Ok(());
        }
        let data = response?.responses.remove(0).partitions.remove(0);
        let mut aborted = data.aborted_transactions.unwrap_or_default();
        let mut aborted_producers = BTreeSet::new();
        let batches = FetchedBatch::split(&data.records.unwrap_or_default());
        for pair in batches.windows(2) {
            let is_empty = |batch: &FetchedBatch| batch.record_count == 0;
            assert!(!pair.iter().all(is_empty), "two empty batches in a row");
        }
        for batch in batches {
            aborted.retain(|it| {
                let has_begun = (it.first_offset as u64) < batch.next_offset;
                aborted_producers.extend(has_begun.then_some(it.producer_id));
                !has_begun
            });
            let is_aborted =
                batch.is_transactional() && aborted_producers.contains(&batch.producer_id);
            if batch.is_abort_marker() {
                aborted_producers.remove(&batch.producer_id);
            } else if !batch.is_control() && !is_aborted {
                for seen in batch.records().iter().filter(|it| it.offset >= *position) {
                    trace!(world, "    KafkaReader gets {} at {}", seen.id, seen.offset);
                    world.model.see(Feature::KafkaReader, seen);
                }
            }
            assert!(batch.next_offset > *position, "a fetch does not advance");
            *position = batch.next_offset;
        }
        Ok(())
    }
}

impl Follower for KafkaReader {
    fn poll(&mut self, world: &mut World) -> Result<()> {
        for place in world.model.places(self.topic) {
            if let Err(code) = self.fetch(world, place) {
                tolerate_code(world, code);
            }
        }
        Ok(())
    }
}

/// Reads a topic from its start with a new `Reader`, and returns the last value of each key.
///
/// The reader has to reach `end` in each log.
pub fn scan(
    model: &mut Model,
    broker: &Broker,
    topic: usize,
    end: fn(&Log) -> u64,
) -> Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    model.readers.remove(&NEW_READER);
    let mut values = BTreeMap::new();
    for place in model.places(topic) {
        let partition = place.open(broker)?;
        let mut reader = partition.read(partition.log_start_offset());
        // Otherwise it could wait for seconds, while no producer can end its transaction.
        let log = model.log(place);
        if log.stable_end < log.end {
            reader = reader.until(log.stable_end);
        }
        for records in reader {
            for seen in records?.iter().filter_map(|it| Seen::of(&it)) {
                model.see(NEW_READER, &seen);
                match seen.value {
                    Some(value) => values.insert(seen.key.to_vec(), value.to_vec()),
                    None => values.remove(seen.key),
                };
            }
        }
        let log = model.log(place);
        log.start = log.start.max(partition.log_start_offset());
    }
    model.check_complete(NEW_READER, topic, end);
    Ok(values)
}

/// Runs `read` again if a cluster has deleted or compacted records under it.
fn without_deletion<T>(world: &mut World, mut read: impl FnMut(&mut World) -> Result<T>) -> T {
    let starts = |model: &Model| Vec::from_iter(model.logs.values().map(|log| log.start));
    loop {
        let before = starts(&world.model);
        let result = read(world);
        world.observe();
        match result {
            Ok(value) if starts(&world.model) == before => return value,
            Ok(_) => {}
            Err(error) if error.kind() == ErrorKind::OutOfRange && world.mode == Mode::Cluster => {}
            Err(error) => panic!("{error:?}"),
        }
    }
}

/// Checks a topic with readers that begin at its start.
pub fn check_new_readers(world: &mut World, topic: usize) {
    trace!(world, "new readers of topic {topic}");
    without_deletion(world, |world| {
        scan(&mut world.model, &world.program, topic, |log| {
            log.stable_end
        })
    });
    if world.allows(Feature::BatchJob) {
        without_deletion(world, |world| run_batch_job(world, topic));
    }
    if topic != RESULTS && world.allows(Feature::Table) {
        check_table(world, topic, &mut None);
    }
}

/// A consumer reads a topic up to its present end, and has to end by itself.
fn run_batch_job(world: &mut World, topic: usize) -> Result<()> {
    const KIND: Feature = Feature::BatchJob;
    world.model.readers.remove(&KIND);
    let partitions = world
        .model
        .places(topic)
        .map(|it| (TOPICS[topic], it.partition));
    let options = world.program.consumer().assign(partitions).until_end();
    let mut job = options.poll_records_max(world.choose(&[2, 500])).build()?;
    // The job waits for open transactions, which the history ends only later.
    let is_held_up = world.model.is_held_up(topic);
    let is_waiting = |model: &mut Model| {
        is_held_up && model.unread(KIND, topic, |log| log.stable_end).is_empty()
    };
    let start = Instant::now();
    while !job.has_ended() && !is_waiting(&mut world.model) {
        assert!(start.elapsed() < TIMEOUT, "the batch job does not end");
        for seen in job
            .poll(poll_timeout(world))?
            .iter()
            .filter_map(|it| Seen::of(&it))
        {
            world.model.see(KIND, &seen);
        }
        if world.mode == Mode::Cluster {
            world.observe();
        }
    }
    if job.has_ended() {
        world.model.check_complete(KIND, topic, |log| log.end);
    }
    Ok(())
}

/// Updates or opens a table. It has to have all committed records, or to say that it is behind.
fn check_table(world: &mut World, topic: usize, table: &mut Option<Table>) {
    let (found, expected) = without_deletion(world, |world| {
        let may_be_behind = world.model.is_held_up(topic);
        let updated = match table {
            // Otherwise it would wait for seconds, while no producer can end its transaction.
            Some(table) if may_be_behind => table.update_within(Duration::ZERO),
            None if may_be_behind => return Ok(Default::default()),
            Some(table) => table.update(),
            None => Table::open(&world.topic(topic)?).map(|it| *table = Some(it)),
        };
        if may_be_behind
            && updated
                .as_ref()
                .is_err_and(|it| it.kind() == ErrorKind::Unavailable)
        {
            return Ok(Default::default());
        }
        updated?;
        world.observe();
        let entries = table.as_ref().unwrap().iter();
        let found = BTreeMap::from_iter(entries.map(|(key, value)| (key.to_vec(), value.to_vec())));
        let expected = scan(&mut world.model, &world.program, topic, |log| log.end)?;
        world.model.effects.note(Feature::Table, topic);
        Ok((found, expected))
    });
    let keys = BTreeSet::from_iter(found.keys().chain(expected.keys()));
    for key in keys {
        let name = key.escape_ascii();
        assert!(
            found.get(key) == expected.get(key),
            "the table has a wrong {name}"
        );
    }
}

/// A broker that cannot write reads all durable records of a disk that has lost its power.
fn check_read_only_after_power_cut(world: &mut World, topic: usize) {
    if world.mode == Mode::Cluster {
        return;
    }
    trace!(
        world,
        "read topic {topic} after a power cut, without writing"
    );
    let disk = world.site.disk(HOME).after_power_cut();
    let broker = world.site.options().open_read_only_in(disk.root()).unwrap();
    let end = |log: &Log| log.stable_end.min(log.durable_end);
    scan(&mut world.model.clone(), &broker, topic, end).unwrap();
}
