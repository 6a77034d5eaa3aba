//! Streams of single records: what they commit, retry, and send to dead letters.

use super::*;
use crate::support::{repeat, size};
use annals::{Clock, Compaction, ConsumerOptions, Delivery, OwnedRecord, RecordStream, Result};
use fastrand::Rng;
use futures_util::{Stream, StreamExt};
use std::pin::{Pin, pin};

const SECOND: Duration = Duration::from_secs(1);

/// A broker without threads and with a manual clock. Its topic "t" has numbers from 0.
struct Setup {
    broker: Broker,
    clock: Clock,
    topic: Topic,
    failed: Topic,
}

impl Setup {
    fn new(partitions: u32, count: u64) -> Self {
        let clock = Clock::manual(Timestamp::from_millis(0));
        let options = Broker::options().maintenance(Maintenance::Manual);
        let broker = or_connected(options.clock(clock.clone()).open_in_memory().unwrap());
        let topic = topic(&broker, partitions);
        (0..partitions).for_each(|partition| append(&topic, partition, 0..count));
        let mut fast = TopicOptions::new();
        // Kafka has no such setting.
        if !crate::connect::is_connected() {
            fast.durability = Durability::Written;
        }
        let failed = broker.create_topic("failed", fast).unwrap();
        Self {
            broker,
            clock,
            topic,
            failed,
        }
    }

    fn member(&self) -> ConsumerOptions {
        self.broker.consumer().group("g").subscribe(["t"])
    }

    fn pass(&self, time: Duration) {
        self.clock.advance(time);
        self.broker.maintain();
    }

    fn committed(&self, partition: u32) -> u64 {
        let observer = self.broker.consumer().group("g").assign([("t", 0)]);
        let committed = observer.build().unwrap().committed(("t", partition));
        committed.unwrap().map_or(0, |committed| committed.offset)
    }

    fn dead_letters(&self) -> Vec<OwnedRecord> {
        let reader = self.failed.partition(0).unwrap().read(0);
        reader.flat_map(Result::unwrap).collect()
    }
}

fn next<T>(stream: &mut RecordStream<T>) -> Delivery<T> {
    stream.poll_now().unwrap().expect("a record is ready")
}

/// All deliveries that are ready.
fn take_all<T>(stream: &mut RecordStream<T>) -> Vec<Delivery<T>> {
    std::iter::from_fn(|| stream.poll_now().unwrap()).collect()
}

/// Acknowledges all deliveries that are ready, and returns their offsets.
fn ack_all<T>(stream: &mut RecordStream<T>) -> Vec<u64> {
    let ack = |delivery: Delivery<T>| (delivery.offset(), delivery.ack()).0;
    std::iter::from_fn(|| stream.poll_now().unwrap().map(ack)).collect()
}

fn header<'a>(record: &'a OwnedRecord, name: &str) -> &'a str {
    str::from_utf8(record.header(name).unwrap()).unwrap()
}

/// A task that counts how often it is woken.
#[derive(Default)]
struct Task(AtomicU64);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }
}

impl Task {
    fn run<R>(self: &Arc<Self>, poll: impl FnOnce(&mut Context<'_>) -> R) -> R {
        poll(&mut Context::from_waker(&self.clone().into()))
    }

    fn poll<S: Stream + Unpin>(self: &Arc<Self>, stream: &mut S) -> Poll<Option<S::Item>> {
        self.run(|context| stream.poll_next_unpin(context))
    }

    fn was_woken(&self) -> bool {
        self.0.swap(0, Ordering::SeqCst) > 0
    }
}

#[test]
fn stopping_at_any_record_skips_none() -> Result<()> {
    let setup = Setup::new(1, 30);
    for (round, first) in (0..30).step_by(10).enumerate() {
        let mut stream = setup.member().stream()?;
        for offset in first..first + 10 {
            let delivery = next(&mut stream);
            assert_eq!(delivery.offset(), offset);
            delivery.ack();
        }
        // One more is cancelled, or still in the program's hands.
        let begun = stream.poll_now()?;
        match round {
            0 => drop(stream),
            1 => {
                (
                    drop(begun),
                    stream.dead_letters(&setup.failed).retries(0, NOW).close()?,
                )
                    .1
            }
            _ => stream.close_async().wait()?,
        }
        assert_eq!(setup.committed(0), first + 10);
    }
    assert!(setup.dead_letters().is_empty());
    Ok(())
}

#[test]
fn a_commit_ends_at_the_first_unfinished_record() -> Result<()> {
    let setup = Setup::new(1, 6);
    let mut stream = setup.member().poll_records_max(2).stream()?;
    let mut held: Vec<_> = take_all(&mut stream).into_iter().map(Some).collect();
    for (offset, committed) in [(5, 0), (1, 0), (0, 2), (3, 2), (2, 4), (4, 6)] {
        held[offset].take().unwrap().ack();
        stream.commit().wait()?;
        assert_eq!(setup.committed(0), committed);
    }
    Ok(())
}

#[test]
fn a_waiting_stream_commits_what_other_tasks_finish() -> Result<()> {
    let (setup, task) = (Setup::new(1, 2), Arc::<Task>::default());
    let mut stream = setup.member().stream()?;
    let held = take_all(&mut stream);
    assert!(task.poll(&mut stream).is_pending());
    held.into_iter().for_each(Delivery::ack);
    setup.pass(SECOND);
    assert!(task.was_woken() && task.poll(&mut stream).is_pending());
    assert_eq!(setup.committed(0), 2);
    Ok(())
}

#[test]
fn a_commit_passes_the_gaps_of_compaction() -> Result<()> {
    let setup = Setup::new(1, 1);
    let options = TopicOptions::new().segment_bytes_max(4096);
    let options = options.batch_bytes_max(2048);
    let options = options.compaction(Compaction::ByKey(SECOND));
    let log = setup.broker.create_topic("c", options)?.partition(0)?;
    for number in 0..200 {
        let key = [if number % 50 == 7 { number } else { 0 }];
        log.append([Record::new(&[7; 200]).key(&key)]).wait()?;
    }
    setup.pass(60 * SECOND);
    log.maintain()?;

    let mut stream = setup.member().subscribe(["c"]).stream()?;
    let mut held = take_all(&mut stream);
    assert_eq!((held[0].offset(), held[1].offset()), (7, 57));
    let second = held.remove(1);
    held.into_iter().for_each(Delivery::ack);
    let commit = |stream: &RecordStream| {
        stream.commit().wait()?;
        stream.consumer().committed(("c", 0))
    };
    assert_eq!(commit(&stream)?, Some(57.into()));
    second.ack();
    assert_eq!(commit(&stream)?, Some(200.into()));
    Ok(())
}

#[test]
fn retries_wait_longer_each_time_and_end_in_a_dead_letter() -> Result<()> {
    let (setup, task) = (Setup::new(1, 3), Arc::<Task>::default());
    let stream = setup.member().poll_interval_max(SECOND).stream()?;
    let stream = stream.retries(3, 10 * SECOND).retry_delay_max(30 * SECOND);
    let mut stream = stream.dead_letters(&setup.failed);
    next(&mut stream).ack();
    next(&mut stream).retry("first");
    assert_eq!(ack_all(&mut stream), [2]);
    for (attempt, delay) in [(2, 10), (3, 20), (4, 30)] {
        for _ in 0..delay {
            assert!(task.poll(&mut stream).is_pending());
            setup.pass(SECOND);
            assert!(task.was_woken());
        }
        let again = next(&mut stream);
        assert_eq!((again.offset(), again.attempt()), (1, attempt));
        assert_eq!(setup.committed(0), 1);
        again.retry(format!("{attempt} {}", "é".repeat(5000)));
    }
    stream.close()?;
    assert_eq!(setup.committed(0), 3);
    // Otherwise a power cut could keep the commit, and lose the dead letter.
    assert_eq!(setup.failed.partition(0)?.durable_offset(), 1);

    let [letter] = &setup.dead_letters()[..] else {
        panic!("there is one dead letter");
    };
    let reason = header(letter, "annals.error");
    assert!(reason.starts_with("4 é") && reason.len() <= 1024);
    let place = ["topic", "partition", "offset"];
    let place = place.map(|name| header(letter, &format!("annals.error.{name}")));
    assert_eq!((letter.value(), place), (&b"1"[..], ["t", "0", "1"]));
    Ok(())
}

#[test]
fn a_dead_letter_that_fails_again_keeps_only_its_last_reason() -> Result<()> {
    let setup = Setup::new(1, 1);
    for reason in ["first", "second"] {
        let mut stream = setup.member().stream()?.dead_letters(&setup.failed);
        next(&mut stream).reject(reason);
        stream.close()?;
        let letter = setup.dead_letters().pop().unwrap();
        assert_eq!(header(&letter, "annals.error"), reason);
        assert_eq!(letter.headers().count(), 4);
        setup.topic.partition(0)?.append([letter]).wait()?;
    }
    Ok(())
}

#[test]
fn a_record_stays_unfinished_until_its_dead_letter_is_stored() -> Result<()> {
    let setup = Setup::new(1, 2);
    let deleted = setup.broker.create_topic("deleted", TopicOptions::new())?;
    setup.broker.delete_topic("deleted")?;
    let mut stream = setup.member().stream()?.dead_letters(&deleted);
    next(&mut stream).reject("bad");
    let error = stream.poll(NOW).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert_eq!(error.record().unwrap().offset(), 0);
    assert_eq!(ack_all(&mut stream), [1]);
    stream.commit().wait()?;
    assert_eq!(setup.committed(0), 0);

    let mut stream = stream.dead_letters(&setup.failed);
    setup.pass(SECOND);
    assert_eq!(ack_all(&mut stream), [0; 0]);
    stream.close()?;
    assert_eq!((setup.committed(0), setup.dead_letters().len()), (2, 1));
    Ok(())
}

#[test]
fn without_dead_letters_a_failure_is_an_error_and_the_record_comes_again() -> Result<()> {
    type Fail = fn(Delivery);
    let failures: [(Fail, &str); 3] = [
        (drop, "dropped without `ack`"),
        (|delivery| delivery.reject("no good"), "no good"),
        (|delivery| delivery.retry("not now"), "not now"),
    ];
    for (fail, reason) in failures {
        let (setup, task) = (Setup::new(1, 1), Arc::<Task>::default());
        let mut stream = setup.member().stream()?.retries(0, SECOND);
        let delivery = next(&mut stream);
        assert!(task.poll(&mut stream).is_pending());
        fail(delivery);
        assert!(task.was_woken());
        let error = stream.poll(NOW).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unacknowledged);
        assert!(error.to_string().contains(reason), "{error}");
        setup.pass(SECOND);
        assert_eq!(ack_all(&mut stream), [0]);
    }
    Ok(())
}

#[test]
fn the_first_outcome_of_any_clone_counts() -> Result<()> {
    let setup = Setup::new(1, 3);
    let mut stream = setup.member().stream()?.retries(1, NOW);
    let [first, second, third] = take_all(&mut stream).try_into().unwrap();
    drop(first.clone());
    first.clone().ack();
    first.retry("too late");
    second.clone().retry("first");
    second.ack();
    assert_eq!(ack_all(&mut stream), [1]);
    let last = third.clone();
    drop(third);
    assert_eq!(ack_all(&mut stream), [0; 0]);
    drop(last);
    assert_eq!(stream.poll_now().unwrap_err().record().unwrap().offset(), 2);
    Ok(())
}

#[test]
fn a_record_that_does_not_decode_is_skipped_only_if_the_program_goes_on() -> Result<()> {
    let setup = Setup::new(1, 1);
    let records = ["x", "2", "y"].map(Record::new);
    setup.topic.partition(0)?.append(records).wait()?;
    let numbers = setup.topic.typed::<u32>();
    let open = || setup.broker.consumer().group("g").events(&numbers);

    let mut stream = open()?;
    next(&mut stream).ack();
    assert_eq!(
        stream.poll_now().unwrap_err().kind(),
        ErrorKind::InvalidRecord
    );
    stream.close()?;
    assert_eq!(setup.committed(0), 1);

    let mut stream = open()?;
    assert_eq!(
        stream.poll_now().unwrap_err().record().unwrap().value(),
        b"x"
    );
    let (number, delivery) = next(&mut stream).into_parts();
    assert_eq!(number, 2);
    delivery.ack();
    stream.close()?;
    assert_eq!(setup.committed(0), 3);

    let mut stream = open()?.dead_letters(&setup.failed);
    assert_eq!(ack_all(&mut stream), [0; 0]);
    stream.close()?;
    assert_eq!(setup.committed(0), 4);
    assert!(header(&setup.dead_letters()[0], "annals.error").contains("does not decode"));

    // Without a group, it reads the whole topic.
    assert_eq!(*next(&mut setup.broker.consumer().events(&numbers)?), 0);
    Ok(())
}

#[test]
fn unfinished_records_are_limited_by_count_and_by_bytes() -> Result<()> {
    let (setup, task) = (Setup::new(1, 1000), Arc::<Task>::default());
    let mut stream = setup.member().stream()?.unfinished_max(3);
    let mut held = take_all(&mut stream);
    assert_eq!(held.len(), 3);
    assert!(task.poll(&mut stream).is_pending());
    held.pop().unwrap().ack();
    assert!(task.was_woken());
    // Two records that take long hold back the commit, and no other record.
    assert_eq!(ack_all(&mut stream).len(), 997);
    drop(stream);

    let mut stream = setup.member().poll_bytes_max(100).stream()?;
    assert!((1..30).contains(&take_all(&mut stream).len()));
    Ok(())
}

#[test]
fn with_one_unfinished_record_a_retry_keeps_its_place() -> Result<()> {
    let setup = Setup::new(1, 3);
    let mut stream = setup.member().stream()?.unfinished_max(1);
    next(&mut stream).retry("later");
    assert_eq!(ack_all(&mut stream), [0; 0]);
    setup.pass(SECOND);
    assert_eq!(ack_all(&mut stream), [0, 1, 2]);
    Ok(())
}

#[test]
fn a_member_that_works_through_a_read_slowly_commits_and_is_not_late() -> Result<()> {
    let setup = Setup::new(2, 50);
    let member = setup.member().poll_interval_max(10 * SECOND);
    let mut slow = member.clone().stream()?;
    let mut other = member.stream()?;
    let mut by_other = Vec::new();
    for offset in 0..50 {
        let delivery = next(&mut slow);
        assert_eq!(setup.committed(delivery.partition()), offset);
        by_other.extend(ack_all(&mut other));
        setup.pass(2 * SECOND);
        delivery.ack();
    }
    assert_eq!(by_other.len(), 50);
    Ok(())
}

#[test]
fn a_seek_forgets_what_was_unfinished() -> Result<()> {
    let setup = Setup::new(1, 10);
    let mut stream = setup.member().stream()?;
    let [first, second] = [next(&mut stream), next(&mut stream)];
    stream.seek(("t", 0), 1)?;
    let again = next(&mut stream);
    assert_eq!(again.offset(), 1);
    // These belong to the time before the seek.
    second.ack();
    drop(first);
    assert_eq!(ack_all(&mut stream), (2..10).collect::<Vec<_>>());
    stream.commit().wait()?;
    assert_eq!(setup.committed(0), 1);
    again.ack();
    Ok(())
}

#[test]
fn a_stopped_stream_brings_what_has_begun_to_its_end() -> Result<()> {
    let (setup, task) = (Setup::new(1, 10), Arc::<Task>::default());
    let mut stream = setup.member().stream()?.retries(1, SECOND);
    next(&mut stream).retry("later");
    next(&mut stream).ack();
    let slow = next(&mut stream);
    stream.stopper().wake();
    assert_eq!(ack_all(&mut stream), [0; 0]);
    setup.pass(SECOND);
    assert_eq!(ack_all(&mut stream), [0]);
    assert!(task.poll(&mut stream).is_pending());
    slow.ack();
    assert!(task.was_woken() && stream.iter().next().is_none());
    assert_eq!(stream.poll(NOW).unwrap_err().kind(), ErrorKind::Closed);
    stream.close()?;
    assert_eq!(setup.committed(0), 3);
    Ok(())
}

/// A program that collects deliveries waits for the end of the stream, which waits for them.
#[test]
fn a_stopped_stream_ends_after_its_timeout() -> Result<()> {
    let (setup, task) = (Setup::new(1, 10), Arc::<Task>::default());
    let mut stream = setup.member().stream()?.stop_timeout(5 * SECOND);
    let batch = [next(&mut stream), next(&mut stream)];
    stream.stopper().wake();
    for _ in 0..5 {
        assert!(task.poll(&mut stream).is_pending());
        setup.pass(SECOND);
        assert!(task.was_woken());
    }
    assert!(matches!(task.poll(&mut stream), Poll::Ready(None)));
    batch.into_iter().for_each(Delivery::ack);
    stream.close()?;
    assert_eq!(setup.committed(0), 2);
    Ok(())
}

#[test]
fn a_graceful_stop_is_no_error_of_poll() -> Result<()> {
    let setup = Setup::new(1, 10);
    let mut stream = setup.member().stream()?;
    next(&mut stream).ack();
    stream.stopper().wake();
    assert!(!stream.has_ended());
    assert!(stream.poll(LONG)?.is_none() && stream.has_ended());
    assert_eq!(stream.consumer().lag()[0].1, 9);
    Ok(())
}

#[test]
fn a_stream_that_fails_in_each_round_can_be_stopped() -> Result<()> {
    let setup = Setup::new(1, 10);
    let member = setup.member().group_instance_id("one");
    let mut replaced = member.clone().stream()?;
    next(&mut replaced).ack();
    let _successor = member.stream()?;
    replaced.stopper().wake();
    let items = replaced.iter().take(5).map(|item| item.unwrap_err().kind());
    assert_eq!(items.collect::<Vec<_>>(), [ErrorKind::Fenced]);
    Ok(())
}

#[test]
fn a_dead_letter_does_not_return_to_its_own_topic() -> Result<()> {
    let setup = Setup::new(1, 1);
    let both = || setup.member().subscribe(["t", "failed"]);
    let mut stream = both().stream()?.dead_letters(&setup.failed);
    next(&mut stream).reject("bad");
    next(&mut stream).reject("still bad");
    let error = stream.poll_now().unwrap_err();
    assert_eq!(error.record().unwrap().topic(), "failed");
    stream.close()?;

    let texts = both().events(&setup.topic.typed::<String>())?;
    let error = texts.dead_letters(&setup.failed).poll_now().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidRecord);
    assert_eq!(setup.dead_letters().len(), 1);
    Ok(())
}

#[test]
fn a_pause_also_holds_back_records_that_were_read_already() -> Result<()> {
    let setup = Setup::new(2, 4);
    let mut stream = setup.member().stream()?.unfinished_max(6);
    let first = next(&mut stream);
    let paused = first.partition();
    first.retry("later");
    stream.pause(("t", paused))?;
    assert_eq!(ack_all(&mut stream), [0, 1, 2, 3]);
    setup.pass(SECOND);
    assert_eq!(ack_all(&mut stream), [0]);
    stream.commit().wait()?;
    assert_eq!(setup.committed(paused), 1);
    stream.resume(("t", paused))?;
    assert_eq!(ack_all(&mut stream), [1, 2, 3]);
    Ok(())
}

#[test]
fn a_stream_ends_when_its_broker_is_closed() -> Result<()> {
    let setup = Setup::new(1, 10);
    let mut stream = setup.member().stream()?;
    next(&mut stream).ack();
    setup.broker.close()?;
    let items = stream.iter().take(5).map(|item| item.unwrap_err().kind());
    assert_eq!(items.collect::<Vec<_>>(), [ErrorKind::Closed]);
    Ok(())
}

#[test]
fn a_backlog_lets_other_tasks_run() -> Result<()> {
    let (setup, task) = (Setup::new(1, 3000), Arc::<Task>::default());
    let log = setup.topic.partition(0)?;
    let options = setup.broker.consumer().assign([("t", 0)]);
    let mut stream = options.clone().stream()?;
    let mut large = options.clone().build()?;
    let mut small = options.clone().poll_records_max(1).build()?;
    let ready = |mut receipt: annals::Receipt<()>, context: &mut Context<'_>| {
        Pin::new(&mut receipt).poll(context).is_ready()
    };
    type IsReady<'a> = &'a mut dyn FnMut(&mut Context<'_>) -> bool;
    let sources: [(usize, IsReady<'_>); 5] = [
        (128, &mut |context| {
            let item = stream.poll_next_unpin(context);
            item.map(|item| item.unwrap().unwrap().ack()).is_ready()
        }),
        (2, &mut |context| large.poll_recv(context).is_ready()),
        (128, &mut |context| {
            pin!(small.recv()).poll(context).is_ready()
        }),
        (128, &mut |context| ready(log.read(0).readable(), context)),
        (128, &mut |context| {
            let mut receipt = log.append_with(Durability::Written, [Record::new("0")]);
            Pin::new(&mut receipt).poll(context).is_ready()
        }),
    ];
    for (most, is_ready) in sources {
        for _ in 0..2 {
            let in_a_row = (0..1000).take_while(|_| task.run(&mut *is_ready)).count();
            assert!((2..=most).contains(&in_a_row), "{in_a_row} of {most}");
            assert!(task.was_woken());
        }
    }
    // A caller that polls once, without a task, gets the records that are there.
    let mut consumer = options.poll_records_max(1).build()?;
    let context = &mut Context::from_waker(Waker::noop());
    assert!((0..1000).all(|_| consumer.poll_recv(context).is_ready()));
    Ok(())
}

/// Real threads and real time: each wait needs its wake-up.
#[tokio::test]
async fn deliveries_move_into_tasks_and_threads() -> Result<()> {
    const COUNT: u64 = 500;
    let broker = with_threads();
    let numbers = topic(&broker, 1).typed::<u64>();
    append(&numbers, 0, 0..COUNT);
    let stream = broker.consumer().group("g").events(&numbers)?;
    let mut stream = stream.unfinished_max(8).retries(1, SECOND / 1000);
    let (stopper, sum) = (stream.stopper(), Arc::new(AtomicU64::new(0)));
    let service = tokio::spawn(async move {
        while let Some(number) = stream.next().await {
            let (number, sum, stopper) = (number?, sum.clone(), stopper.clone());
            tokio::task::spawn_blocking(move || {
                if *number % 10 == 0 && number.attempt() == 1 {
                    return number.retry("once");
                }
                if sum.fetch_add(*number + 1, Ordering::SeqCst) + *number + 1
                    == (1..=COUNT).sum::<u64>()
                {
                    stopper.wake();
                }
                number.ack();
            });
        }
        stream.close_async().await
    });
    tokio::time::timeout(LONG, service)
        .await
        .unwrap()
        .unwrap()?;
    assert_eq!(broker.describe_group("g")?.partitions[0].lag(), Some(0));
    broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .build()?
        .close_async()
        .await?;
    broker.producer().build()?.close_async().await?;
    broker.close_async().await?;
    assert_eq!(broker.topics().unwrap_err().kind(), ErrorKind::Closed);
    Ok(())
}

/// Members come, go and are late, while deliveries end in any way and in any order.
#[test]
fn no_commit_passes_an_unfinished_record_across_rebalances() {
    repeat("runs of streams in a group", size(4, 300, 30_000), |seed| {
        random_run(&mut Rng::with_seed(seed)).unwrap();
        1
    });
}

fn random_run(random: &mut Rng) -> Result<()> {
    const PARTITIONS: u32 = 3;
    const COUNT: u64 = 40;
    let setup = Setup::new(PARTITIONS, COUNT);
    let (mut streams, mut held) = (Vec::new(), Vec::new());
    let mut finished = BTreeSet::new();
    let join = |random: &mut Rng| -> Result<RecordStream> {
        let member = setup.member().poll_records_max(random.usize(1..20));
        let stream = member.poll_interval_max(10 * SECOND).stream()?;
        let stream = stream.unfinished_max(random.usize(1..30));
        Ok(stream.retries(1, SECOND).dead_letters(&setup.failed))
    };
    for step in 0..400 {
        let (stream, delivery) = (random.usize(..3), random.usize(..held.len().max(1)));
        match random.u8(..40) {
            _ if stream >= streams.len() => streams.push(join(random)?),
            0 => drop(streams.swap_remove(stream)),
            1 => drop(streams.swap_remove(stream).close()),
            2 => setup.pass(random.u32(..15) * SECOND),
            3 => drop(streams[stream].commit().wait()),
            4 => drop(streams[stream].pause(("t", random.u32(..PARTITIONS)))),
            5 => drop(streams[stream].resume(("t", random.u32(..PARTITIONS)))),
            6..22 => match streams[stream].poll(NOW) {
                Ok(delivery) => held.extend(delivery),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Fenced, "{error}"),
            },
            _ if held.is_empty() => {}
            22 => drop(held.swap_remove(delivery)),
            23 => held.swap_remove(delivery).reject("never"),
            24..27 => held.swap_remove(delivery).retry("later"),
            27 => held.push(held[delivery].clone()),
            _ => {
                let delivery: Delivery = held.swap_remove(delivery);
                finished.insert((delivery.partition(), delivery.offset()));
                delivery.ack();
            }
        }
        for letter in setup.dead_letters() {
            let partition = header(&letter, "annals.error.partition").parse().unwrap();
            finished.insert((partition, letter.json()?));
        }
        for partition in 0..PARTITIONS {
            let mut passed = (0..setup.committed(partition)).map(|offset| (partition, offset));
            let skipped = passed.find(|record| !finished.contains(record));
            assert_eq!(skipped, None, "step {step}");
        }
    }
    // Nothing is stuck: the members that are left finish the topic.
    drop(held);
    streams.push(join(random)?);
    for _ in 0..10 {
        for stream in &mut streams {
            for partition in stream.consumer().assignment() {
                stream.resume(partition)?;
            }
            while let Some(item) = stream.poll(NOW).transpose() {
                item.into_iter().for_each(Delivery::ack);
            }
        }
        setup.pass(SECOND);
    }
    assert!((0..PARTITIONS).all(|partition| setup.committed(partition) == COUNT));
    Ok(())
}

#[test]
fn a_dead_letter_is_made_to_fit_its_topic() -> Result<()> {
    let setup = Setup::new(1, 1); // Its record has no key.
    let long = [7; 5000];
    let headers = [annals::Header::new("trace", &long)];
    let records = [
        Record::new(&long[..900]).key("near the limit"),
        Record::new(&long).key("above it"),
        Record::new("long key").key(&long),
        Record::new("long header").key("k").headers(&headers),
        Record::tombstone().key(&long[1..]),
    ];
    setup.topic.partition(0)?.append(records).wait()?;
    let options = TopicOptions::new().compaction(Compaction::ByKey(LONG));
    let small = options.batch_bytes_max(1024);
    let small = setup.broker.create_topic("small", small)?;
    let mut stream = setup.member().stream()?.dead_letters(&small);
    for delivery in take_all(&mut stream) {
        let reason = "é".repeat(if delivery.offset() == 2 { 2000 } else { 1 });
        delivery.reject(reason);
    }
    stream.close()?;
    assert_eq!(setup.committed(0), 6);

    let letters = Vec::from_iter(small.partition(0)?.read(0).flat_map(Result::unwrap));
    assert_eq!(letters.len(), 6);
    assert_eq!(letters[0].key(), Some(&b"t-0@0"[..]));
    assert_eq!(letters[0].header("annals.error.truncated"), None);
    for (letter, len) in letters[1..].iter().zip(["900", "5000", "8", "11", "0"]) {
        assert_eq!(
            letter.header("annals.error.truncated"),
            Some(len.as_bytes())
        );
        assert!(str::from_utf8(letter.header("annals.error").unwrap()).is_ok());
    }
    assert!(letters[1].value().len() > 700);
    assert_eq!(letters[3].value(), b"long key");
    assert_eq!(letters[4].value(), b"long header");
    Ok(())
}

also_connected! {
    a_dead_letter_is_made_to_fit_its_topic,
    stopping_at_any_record_skips_none,
    a_commit_ends_at_the_first_unfinished_record,
    a_dead_letter_that_fails_again_keeps_only_its_last_reason,
    the_first_outcome_of_any_clone_counts,
    a_record_that_does_not_decode_is_skipped_only_if_the_program_goes_on,
    unfinished_records_are_limited_by_count_and_by_bytes,
    a_seek_forgets_what_was_unfinished,
    a_dead_letter_does_not_return_to_its_own_topic,
    a_stream_ends_when_its_broker_is_closed,
    a_graceful_stop_is_no_error_of_poll,
    deliveries_move_into_tasks_and_threads,
}
