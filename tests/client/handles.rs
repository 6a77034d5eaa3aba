//! The same results from a directory and through a connection. Most of these also run against Kafka.

use super::*;
use crate::connect::{PollNow, count_now, or_connected};
use crate::support::delay::let_expire;
use annals::{
    Assignor, Compaction, Compression, Header, Isolation, Retention, StartAt, Timestamp,
    TimestampSource,
};

const DAY: Duration = Duration::from_secs(86_400);

fn broker() -> Broker {
    or_connected(Broker::options().open_in_memory().unwrap())
}

#[test]
fn topics_keep_their_options() -> Result<()> {
    let broker = broker();
    let plain = broker.create_topic("plain", TopicOptions::new())?;
    assert_eq!(plain.options(), TopicOptions::new());
    let options = TopicOptions::new()
        .partitions(2)
        .compaction(Compaction::ByKey(2 * DAY))
        .compaction_lag_max(3 * DAY)
        .compaction_lag_min(DAY)
        .compaction_dirty_percent(29)
        .kafka_compression(annals::Compression::None)
        // This is the value that it would have anyway.
        .segment_bytes_max(64 << 20)
        .batch_bytes_max(5000)
        .timestamps(TimestampSource::Append);
    let prices = broker.ensure_topic("prices", options)?;
    assert_eq!(broker.ensure_topic("prices", options)?.options(), options);
    assert_eq!(
        kind(broker.create_topic("prices", options)),
        ErrorKind::AlreadyExists
    );
    assert_eq!(broker.topics()?, ["plain", "prices"]);

    let mut changed = options.partitions(3).compaction(Compaction::Off);
    changed = changed.retention(Retention::Bytes(1 << 30));
    changed.segment_bytes_max = None;
    broker.alter_topic("prices", |_| changed)?;
    assert_eq!(prices.options(), changed);
    let fewer = broker.alter_topic("prices", |it| it.partitions(1));
    assert_eq!(kind(fewer), ErrorKind::InvalidInput);

    let old = Record::new("42").timestamp(Timestamp::from_millis(7));
    prices.partition(2)?.append([old]).wait()?;
    let stored = prices.partition(2)?.last_record()?.unwrap();
    assert!(stored.first().unwrap().timestamp() > Timestamp::from_millis(7));

    broker.delete_topic("prices")?;
    assert_eq!(kind(broker.topic("prices")), ErrorKind::NotFound);
    assert_eq!(kind(broker.delete_topic("prices")), ErrorKind::NotFound);
    assert_eq!(kind(prices.partition(0)), ErrorKind::NotFound);
    assert_ne!(broker.create_topic("prices", options)?.id(), prices.id());
    Ok(())
}

#[test]
fn records_come_back_unchanged_with_each_codec() -> Result<()> {
    use Compression::{Gzip, Lz4, Snappy, Zstd};
    let broker = broker();
    let topic = broker.create_topic("t", TopicOptions::new().partitions(5))?;
    let headers = [Header::new("a", "1"), Header::new("a", "2")];
    for (number, codec) in (0..).zip([Compression::None, Gzip, Snappy, Lz4, Zstd]) {
        // Without linger, a connection puts batches together.
        let linger = if codec == Compression::None {
            Duration::ZERO
        } else {
            LONG
        };
        let producer = broker
            .producer()
            .compression(codec)
            .linger(linger)
            .build()?;
        let keys = numbers(0..500);
        let record = |index: usize| {
            let record = match index % 3 {
                0 => Record::tombstone().key(&keys[index]),
                1 => Record::new(&[7; 100]).headers(&headers),
                _ => Record::new("").key(""),
            };
            record.timestamp(Timestamp::from_millis(1_000_000 - 37 * index as i64))
        };
        let send = |index| producer.send_to(&topic, number, record(index));
        let receipts = (0..keys.len()).map(send).collect::<Result<Vec<_>>>()?;
        producer.flush().wait()?;
        let read = topic.partition(number)?.read(0).flat_map(Result::unwrap);
        let read: Vec<_> = read.collect();
        assert_eq!(read.len(), keys.len());
        for (index, (receipt, found)) in receipts.into_iter().zip(read).enumerate() {
            assert_eq!(receipt.wait()?.offset(), found.offset());
            let sent = record(index);
            assert_eq!(
                (found.key(), Some(found.timestamp())),
                (sent.key, sent.timestamp)
            );
            assert_eq!((!found.is_tombstone()).then(|| found.value()), sent.value);
            assert!(found.headers().eq(sent.headers.iter().copied()));
        }
    }
    Ok(())
}

#[test]
fn readers_of_committed_records_skip_aborted_ones_and_wait_at_open_ones() -> Result<()> {
    let broker = broker();
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let log = topic.partition(0)?;
    let mut producer = broker
        .transactional_producer("id")
        .buffer_bytes(0)
        .build()?;
    for (value, is_committed) in [
        ("a", false),
        ("b", true),
        ("c", false),
        ("d", true),
        ("e", false),
    ] {
        let mut transaction = producer.begin()?;
        transaction.send(&topic, Record::new(value))?;
        if is_committed {
            transaction.commit()?
        } else {
            transaction.abort()?
        }
    }
    wait_until("all markers are written", || log.last_stable_offset() == 10);
    assert_eq!(log.last_record()?.unwrap().first().unwrap().value(), b"d");

    let mut open = producer.begin()?;
    open.send(&topic, Record::new("f"))?;
    log.append([Record::new("g")]).wait()?;
    assert_eq!(values(&log), ["b", "d"]);
    assert_eq!((log.last_stable_offset(), log.log_end_offset()), (10, 12));
    let options = broker.consumer().assign([("t", 0)]);
    let mut all = options
        .clone()
        .isolation(Isolation::ReadUncommitted)
        .build()?;
    assert_eq!(count_now(&mut all), 7);
    let mut latest = options.start_at(StartAt::Latest).build()?;
    assert!(latest.poll_now()?.is_empty());
    open.commit()?;
    assert_eq!(latest.poll(LONG)?.first().unwrap().value(), b"f");
    assert_eq!(values(&log), ["b", "d", "f", "g"]);
    Ok(())
}

#[test]
fn a_copier_with_transactions_copies_each_record_once() -> Result<()> {
    let broker = broker();
    let input = broker
        .create_topic("input", TopicOptions::new())?
        .partition(0)?;
    let output = broker.create_topic("output", TopicOptions::new())?;
    input.append(numbers(0..6).iter().map(Record::new)).wait()?;
    let member = broker
        .consumer()
        .group("copier")
        .subscribe(["input"])
        .poll_records_max(2);
    let mut replaced = broker.transactional_producer("copier").build()?;
    // Each second process ends in the middle of its transaction.
    for round in 0..6 {
        let mut producer = broker
            .transactional_producer("copier")
            .buffer_bytes(0)
            .build()?;
        let mut consumer = member.clone().build()?;
        let records = consumer.poll(LONG)?;
        let mut transaction = producer.begin()?;
        transaction.send_positions(&consumer)?;
        for record in &records {
            transaction.send(&output, record)?;
        }
        if round % 2 == 0 {
            std::mem::forget(transaction);
        } else {
            transaction.commit()?;
            assert_eq!(consumer.committed(("input", 0))?, Some((round + 1).into()));
        }
    }
    let mut late = || {
        let mut transaction = replaced.begin()?;
        transaction.send(&output, Record::new("late"))?;
        transaction.commit()
    };
    assert_eq!(kind(late()), ErrorKind::Fenced);
    let log = output.partition(0)?;
    wait_until("the last marker is written", || {
        log.last_stable_offset() == log.log_end_offset()
    });
    assert_eq!(values(&log), numbers(0..6));
    Ok(())
}

#[test]
fn a_late_member_commits_while_it_is_alone_and_then_loses_its_partitions() -> Result<()> {
    let broker = broker();
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    log.append(numbers(0..3).iter().map(Record::new)).wait()?;
    let member = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .poll_records_max(1);
    let limit = Duration::from_millis(300);
    let mut late = member.clone().poll_interval_max(limit).build()?;
    assert_eq!(late.poll(LONG)?.len(), 1);
    let_expire(2 * limit);
    broker.maintain();
    late.commit().wait()?;

    let mut other = member.build()?;
    assert_eq!(other.poll(LONG)?.first().unwrap().offset(), 1);
    let error = late.commit().wait().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Fenced && error.to_string().contains("poll_interval_max"),
        "{error}"
    );
    other.commit().wait()?;
    other.close()?;
    assert_eq!(late.poll(LONG)?.first().unwrap().offset(), 2);
    Ok(())
}

#[test]
fn a_static_member_gets_its_partitions_back() -> Result<()> {
    let broker = broker();
    broker.create_topic("t", TopicOptions::new().partitions(2))?;
    let member = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .assignor(Assignor::Range);
    let anna = member.clone().group_instance_id("anna");
    let mut members = [anna.clone().build()?, member.build()?];
    wait_until("each has a partition", || {
        members
            .iter_mut()
            .for_each(|it| drop(it.poll_now().unwrap()));
        members.iter().all(|it| it.assignment().len() == 1)
    });
    let [first, mut other] = members;
    let had = first.assignment();
    first.close()?;
    other.poll_now()?;
    assert_eq!(other.assignment().len(), 1);
    let mut second = anna.build()?;
    second.poll_now()?;
    assert_eq!(second.assignment(), had);
    Ok(())
}

#[test]
fn many_commits_that_nobody_waits_for_end_at_the_last_one() -> Result<()> {
    let broker = broker();
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    log.append(numbers(0..500).iter().map(Record::new)).wait()?;
    let mut member = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .poll_records_max(1)
        .build()?;
    for _ in 0..499 {
        assert_eq!(member.poll(LONG)?.len(), 1);
        drop(member.commit());
    }
    member.close()?;
    assert_eq!(broker.describe_group("g")?.partitions[0].lag(), Some(1));
    Ok(())
}

also_connected! {
    topics_keep_their_options,
    records_come_back_unchanged_with_each_codec,
    readers_of_committed_records_skip_aborted_ones_and_wait_at_open_ones,
    a_copier_with_transactions_copies_each_record_once,
    a_late_member_commits_while_it_is_alone_and_then_loses_its_partitions,
    a_static_member_gets_its_partitions_back,
    many_commits_that_nobody_waits_for_end_at_the_last_one,
}

#[test]
fn what_needs_a_directory_is_unsupported() -> Result<()> {
    let served = Served::new(KafkaOptions::new());
    let broker = served.connect(ClientOptions::new())?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    let member = broker.consumer().group("g").subscribe(["t"]);
    let custom = Assignor::custom("mine", |_, partitions| vec![0; partitions.len()]);
    let kinds = [
        kind(log.append_if(0, [Record::new("x")]).wait()),
        kind(log.truncate(0)),
        kind(broker.backup_in(annals::disk::SimDisk::new(1).root())),
        kind(member.clone().assignor(custom).build()),
        kind(member.session_timeout(DAY).build()),
        kind(KafkaServer::bind(&broker, "127.0.0.1:0")),
        kind(
            broker
                .process("p")
                .from(["t"])
                .build(|_: &mut u64, _, _| {}),
        ),
    ];
    assert_eq!(kinds, [ErrorKind::Unsupported; 7]);
    Ok(())
}

#[test]
fn a_handle_notices_what_other_processes_do() -> Result<()> {
    let weaker = TopicOptions::new().durability(annals::Durability::Written);
    let served = Served::new(KafkaOptions::new().topic_defaults(weaker));
    let broker = served.connect(ClientOptions::new())?;
    let old = broker.create_topic("t", TopicOptions::new())?;
    assert_eq!(served.broker.topic("t")?.options(), TopicOptions::new());
    served.broker.alter_topic("t", |it| it.partitions(2))?;
    broker.maintain();
    assert_eq!(old.partition_count(), 2);

    let mut consumer = broker.consumer().assign([("t", 1)]).build()?;
    assert!(consumer.poll(Duration::ZERO)?.is_empty());
    served.broker.delete_topic("t")?;
    let new = served
        .broker
        .create_topic("t", TopicOptions::new().partitions(2))?;
    new.partition(1)?.append([Record::new("new")]).wait()?;
    assert_eq!(kind(consumer.poll(LONG)), ErrorKind::NotFound);
    assert_eq!(
        kind(broker.producer().build()?.send(&old, Record::new("x"))),
        ErrorKind::NotFound
    );
    assert_eq!(values(&broker.topic("t")?.partition(1)?), ["new"]);
    Ok(())
}

#[test]
fn a_connection_knows_no_segments() -> Result<()> {
    let served = Broker::options().open_in_memory()?;
    let server = annals::kafka::KafkaServer::bind(&served, "127.0.0.1:0")?;
    let broker = Broker::connect(server.address().to_string())?;
    let log = broker
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?;
    assert_eq!(kind(log.segments()), ErrorKind::Unsupported);
    Ok(())
}
