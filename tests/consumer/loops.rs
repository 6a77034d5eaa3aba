//! Random loops that copy records in transactions. Each input has one copy, whatever fails.
//!
//! The loops keep to the rules of `Transaction::send_positions`: they drop records only after a
//! failure, and they seek back only over records whose results they do not send.
//!
//! `commit_async` runs in a thread, so a seed does not always repeat a failure. The steps show it.

use super::*;
use crate::support::delay::vary_timing;
use crate::support::wait::wait_for;
use annals::{
    ConsumerOptions, Delivery, RecordStream, Transaction, TransactionalProducer, TypedTopic,
};
use support::{repeat, size};

/// An error of the library, or a failure that the loop has made up.
type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

/// Without faults, a loop needs far fewer rounds to copy everything.
const CALM_ROUNDS_MAX: usize = 40;

/// Most commits take less. The loops have to be right either way.
const COMMIT_TIME: Duration = Duration::from_millis(5);

/// The surroundings of one loop, and its faults. The inputs are the numbers up to `input_count`.
struct World {
    broker: Broker,
    /// One topic for each consumer. Its group has the same name.
    sources: Vec<TypedTopic<u64>>,
    copies: Topic,
    input_count: u64,
    /// A second member in the group of the first topic.
    rival: Option<(TransactionalProducer, Consumer)>,
    /// That of the last `commit_async`.
    receipt: Option<annals::Receipt<()>>,
    random: fastrand::Rng,
    has_faults: bool,
    steps: Vec<String>,
}

impl World {
    fn new(seed: u64, topic_count: u64) -> Outcome<Self> {
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = options.open_in_memory()?;
        let mut sources = Vec::new();
        for index in 0..topic_count {
            let options = TopicOptions::new().partitions(2);
            sources.push(broker.create_topic(&format!("t{index}"), options)?.typed());
        }
        let mut world = Self {
            copies: broker.create_topic("copies", TopicOptions::new())?,
            broker,
            sources,
            input_count: 0,
            rival: None,
            receipt: None,
            random: fastrand::Rng::with_seed(seed),
            has_faults: true,
            steps: Vec::new(),
        };
        (0..world.random.u32(4..16)).for_each(|_| world.add_input());
        Ok(world)
    }

    fn note(&mut self, step: impl Into<String>) {
        self.steps.push(step.into());
    }

    /// Decides on a step that is taken in one of `count` cases, and never after the faults end.
    fn happens(&mut self, count: u32, step: &str) -> bool {
        let happens = self.has_faults && self.random.u32(..count) == 0;
        if happens {
            self.note(step);
        }
        happens
    }

    fn add_input(&mut self) {
        let source = &self.sources[self.random.usize(..self.sources.len())];
        append(source, self.random.u32(..2), [self.input_count]);
        self.input_count += 1;
    }

    fn producer(&mut self) -> Outcome<TransactionalProducer> {
        // Without a buffer, an aborted transaction has reached the coordinator.
        let buffer_bytes = if self.random.bool() { 0 } else { 1 << 20 };
        let options = self.broker.transactional_producer("copier");
        Ok(options.buffer_bytes(buffer_bytes).build()?)
    }

    fn member(&self, index: usize) -> ConsumerOptions {
        let name = self.sources[index].name();
        let options = self.broker.consumer().group(name).subscribe([name]);
        options.poll_records_max(3)
    }

    /// Lets the things happen that do not depend on the loop.
    fn disturb(&mut self) {
        if self.happens(8, "an input arrives") {
            self.add_input();
        }
        if self.happens(24, "the rival joins or leaves") && self.rival.take().is_none() {
            let producer = self.broker.transactional_producer("rival").build();
            self.rival = Some((producer.unwrap(), self.member(0).build().unwrap()));
        }
        if self.rival.is_some() && self.happens(3, "the rival polls and copies") {
            let outcome = self.run_rival();
            self.note(format!("the rival has copied {outcome:?}"));
        }
    }

    fn run_rival(&mut self) -> Outcome<Vec<(u32, u64)>> {
        let (producer, consumer) = self.rival.as_mut().ok_or("there is no rival")?;
        let records = consumer.poll(NOW)?;
        let mut transaction = producer.begin()?;
        // The test of streams also has records that are no numbers.
        for record in records.iter().filter(|it| it.json::<u64>().is_ok()) {
            transaction.send(&self.copies, record)?;
        }
        transaction.send_positions(consumer)?;
        transaction.commit()?;
        Ok(seen(&records))
    }

    fn may_fail(&mut self) -> Outcome {
        self.disturb();
        if self.happens(12, "the program fails") {
            return Err("a failure of the program".into());
        }
        Ok(())
    }

    /// May look at the last receipt. After an error, the loop drops its records or goes on.
    fn may_check_receipt(&mut self) -> Outcome {
        if self.receipt.is_some() && self.happens(2, "wait for the receipt") {
            let outcome = self.receipt.take().map_or(Ok(()), annals::Receipt::wait);
            if outcome.is_err() && self.happens(2, "drop the records because of the receipt") {
                outcome?;
            }
        }
        Ok(())
    }

    fn begin<'a>(&mut self, producer: &'a mut TransactionalProducer) -> Outcome<Transaction<'a>> {
        self.note("begin");
        let transaction = producer.begin()?;
        self.may_fail()?;
        Ok(transaction)
    }

    fn copy(&mut self, transaction: &mut Transaction<'_>, number: u64) -> Outcome {
        self.note(format!("send {number}"));
        Ok(transaction.send(&self.copies, Record::new(&number.to_string()))?)
    }

    fn commit(&mut self, mut transaction: Transaction<'_>) -> Outcome {
        self.may_fail()?;
        if self.happens(4, "send to a topic, and delete it") {
            let doomed = self.broker.ensure_topic("doomed", TopicOptions::new())?;
            transaction.send(&doomed, Record::new("x"))?;
            self.broker.delete_topic("doomed")?;
        }
        if !self.happens(2, "commit_async") {
            self.note("commit");
            return Ok(transaction.commit()?);
        }
        self.receipt = Some(transaction.commit_async());
        self.may_end_commit();
        Ok(())
    }

    /// May give the commit time to end. To wait for the receipt would tell the loop its outcome.
    fn may_end_commit(&mut self) {
        if self.receipt.is_some() && self.happens(2, "the commit gets time") {
            vary_timing(COMMIT_TIME);
        }
    }

    /// Runs rounds with faults, then rounds without any, and checks the copies. A round returns the
    /// number of its records.
    fn run(
        mut self,
        mut producer: TransactionalProducer,
        mut round: impl FnMut(&mut Self, &mut TransactionalProducer) -> Outcome<usize>,
    ) -> Outcome {
        for _ in 0..self.random.u32(2..9) {
            let outcome = round(&mut self, &mut producer);
            self.note(format!("-- the round ends with {outcome:?}"));
            if outcome.is_err() && self.happens(4, "build a new producer") {
                producer = self.producer()?;
            }
        }
        self.note("-- the faults end");
        self.has_faults = false;
        self.rival = None;
        let inputs = Vec::from_iter(0..self.input_count);
        for _ in 0..CALM_ROUNDS_MAX {
            // A new producer does not wait for the thread that still commits for the old one.
            let outcome = wait_for("the last commit of an earlier producer to end", || {
                let outcome = round(&mut self, &mut producer);
                let error = outcome.as_ref().err().map(ToString::to_string);
                let is_early = error.is_some_and(|it| it.ends_with("and has not ended"));
                (!is_early).then_some(outcome)
            });
            self.note(format!("-- the round ends with {outcome:?}"));
            if matches!(outcome, Ok(0)) && self.copied()? == inputs {
                return Ok(());
            }
        }
        let (copied, steps) = (self.copied()?, self.steps.join("\n"));
        panic!(
            "{} inputs have the copies {copied:?}\n{steps}",
            inputs.len()
        );
    }

    /// The numbers that were copied, in sorted order.
    fn copied(&self) -> Outcome<Vec<u64>> {
        let mut numbers = Vec::new();
        for records in self.copies.partition(0)?.read(0) {
            for record in &records? {
                numbers.push(record.json()?);
            }
        }
        numbers.sort_unstable();
        Ok(numbers)
    }
}

/// Polls once, and returns the numbers that the loop has to copy.
fn poll_consumer(world: &mut World, consumer: &mut Consumer) -> Outcome<Vec<u64>> {
    for partition in consumer.assignment() {
        if world.happens(10, &format!("pause {partition} for one poll")) {
            consumer.pause(partition)?;
        } else {
            consumer.resume(partition)?;
        }
    }
    if world.happens(10, "wake the consumer") {
        consumer.wakeup().wake();
    }
    let records = consumer.poll(NOW)?;
    let mut kept = Vec::from_iter(&records);
    world.note(format!("the poll returns {:?}", seen(&records)));
    world.may_end_commit();
    if !kept.is_empty() && world.happens(5, "put back a part of the poll") {
        let first = kept[world.random.usize(..kept.len())];
        let (partition, offset) = (first.topic_partition(), first.offset());
        world.note(format!("seek {partition} to {offset}"));
        consumer.seek(partition.clone(), offset)?;
        kept.retain(|record| record.topic_partition() != partition || record.offset() < offset);
    }
    world.disturb();
    kept.iter().map(|record| Ok(record.json()?)).collect()
}

/// What the polls of one round have returned.
#[derive(Default)]
struct Polled {
    numbers: Vec<u64>,
    consumers: BTreeSet<usize>,
}

impl Polled {
    fn poll(&mut self, world: &mut World, consumers: &mut [Consumer], index: usize) -> Outcome {
        world.note(format!("poll consumer {index}"));
        self.consumers.insert(index);
        let numbers = poll_consumer(world, &mut consumers[index])?;
        self.numbers.extend(numbers);
        Ok(())
    }
}

fn consumer_round(
    world: &mut World,
    producer: &mut TransactionalProducer,
    consumers: &mut [Consumer],
) -> Outcome<usize> {
    let mut polled = Polled::default();
    world.may_check_receipt()?;
    for index in 0..consumers.len() {
        while !world.happens(3, "no poll of this consumer") {
            polled.poll(world, consumers, index)?;
            if !world.happens(4, "poll again") {
                break;
            }
        }
    }
    world.may_check_receipt()?;
    if polled.numbers.is_empty() && world.happens(2, "no transaction without records") {
        return Ok(0);
    }
    if world.happens(2, "send the positions of all consumers") {
        polled.consumers.extend(0..consumers.len());
    }
    // A second poll of the same records would make a repetition send them twice.
    let has_inner_poll = world.happens(4, "the transaction will poll");
    loop {
        let mut attempt = || {
            let mut transaction = world.begin(producer)?;
            if has_inner_poll {
                let index = world.random.usize(..consumers.len());
                if world.happens(2, "send positions before the poll, too") {
                    transaction.send_positions(&consumers[index])?;
                }
                polled.poll(world, consumers, index)?;
            }
            for number in &polled.numbers {
                world.copy(&mut transaction, *number)?;
            }
            for index in &polled.consumers {
                world.may_fail()?;
                world.note(format!("send the positions of consumer {index}"));
                transaction.send_positions(&consumers[*index])?;
            }
            world.commit(transaction)
        };
        let outcome = attempt();
        if outcome.is_ok() || has_inner_poll || !world.happens(2, "repeat the transaction") {
            return outcome.map(|()| polled.numbers.len());
        }
        if world.happens(4, "build a new producer") {
            *producer = world.producer()?;
        }
    }
}

fn poll_stream(
    world: &mut World,
    stream: &mut RecordStream<u64>,
) -> Outcome<Option<Delivery<u64>>> {
    if world.happens(16, "a record arrives that does not decode") {
        let partition = world.sources[0].partition(world.random.u32(..2))?;
        partition.append([Record::new("no number")]).wait()?;
    }
    for partition in stream.consumer().assignment() {
        if world.happens(10, &format!("pause {partition} for one poll")) {
            stream.pause(partition)?;
        } else {
            stream.resume(partition)?;
        }
    }
    let outcome = stream.poll(NOW);
    let number = outcome.as_ref().map(|it| it.as_deref());
    world.note(format!("the stream delivers {number:?}"));
    world.disturb();
    Ok(outcome?)
}

fn stream_round(
    world: &mut World,
    producer: &mut TransactionalProducer,
    stream: &mut RecordStream<u64>,
) -> Outcome<usize> {
    let mut held = Vec::new();
    world.may_check_receipt()?;
    let early_count = world.random.u32(..3);
    for _ in 0..early_count {
        held.extend(poll_stream(world, stream)?);
    }
    world.may_check_receipt()?;
    let mut count = held.len();
    let mut transaction = world.begin(producer)?;
    for delivery in held {
        finish(world, &mut transaction, delivery)?;
    }
    for _ in 0..world.random.u32(u32::from(!world.has_faults)..3) {
        let Some(delivery) = poll_stream(world, stream)? else {
            break;
        };
        count += 1;
        // A retry can come after later records, whose results the seek would double.
        if delivery.attempt() == 1 && world.happens(5, "seek back to the delivery") {
            let record = delivery.to_ref();
            stream.seek(record.topic_partition().clone(), record.offset())?;
        } else {
            finish(world, &mut transaction, delivery)?;
        }
    }
    world.note("send_acks");
    transaction.send_acks(stream)?;
    world.commit(transaction).map(|()| count)
}

fn finish(world: &mut World, transaction: &mut Transaction, delivery: Delivery<u64>) -> Outcome {
    if world.happens(8, &format!("retry {}", *delivery)) {
        delivery.retry("later");
        return Ok(());
    }
    world.copy(transaction, *delivery)?;
    world.may_fail()?;
    delivery.ack();
    Ok(())
}

fn run_consumers(seed: u64) -> Outcome {
    let mut world = World::new(seed, 1 + seed % 2)?;
    let producer = world.producer()?;
    let mut consumers = Vec::new();
    for index in 0..world.sources.len() {
        let mut options = world.member(index);
        if world.happens(2, &format!("consumer {index} is transactional")) {
            options = options.transactional(&producer);
        }
        consumers.push(options.build()?);
    }
    world.run(producer, |world, producer| {
        consumer_round(world, producer, &mut consumers)
    })
}

fn run_stream(seed: u64) -> Outcome {
    let mut world = World::new(seed, 1)?;
    let producer = world.producer()?;
    let options = world.member(0).transactional(&producer);
    let mut stream = options.events(&world.sources[0])?.retries(u32::MAX, NOW);
    world.run(producer, |world, producer| {
        stream_round(world, producer, &mut stream)
    })
}

#[test]
fn random_loops_of_consumers_copy_each_input_once() {
    repeat("loops of consumers", size(15, 150, 20_000), |seed| {
        run_consumers(seed).unwrap();
        1
    });
}

#[test]
fn random_loops_of_streams_copy_each_input_once() {
    repeat("loops of streams", size(15, 150, 20_000), |seed| {
        run_stream(seed).unwrap();
        1
    });
}
