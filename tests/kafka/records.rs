//! Produce, Fetch and ListOffsets.

use crate::client::*;
use crate::{Fixture, wait_for};
use annals::disk::SimDisk;
use annals::kafka::KafkaServer;
use annals::{Broker, Clock, Maintenance, Record, Result};
use annals::{Timestamp, TimestampSource, TopicOptions};
use kafka_wire::*;
use kafka_wire_core::Uuid;
use std::time::{Duration, Instant};

#[test]
fn a_batch_comes_back_as_it_was_sent_and_the_program_reads_it_too() {
    let fixture = Fixture::new();
    let (mut client, sent) = (fixture.client(), batch());
    assert_eq!(client.produce("orders", 1, sent.clone()), (0, 0));
    assert_eq!(client.fetch("orders", 1, 0).records.unwrap(), sent);

    let log = fixture
        .broker
        .topic("orders")
        .unwrap()
        .partition(1)
        .unwrap();
    let records = log.read(0).next().unwrap().unwrap();
    let values: Vec<_> = records.iter().map(|record| record.value()).collect();
    assert_eq!(values, [b"a", b"b", b"c"]);
    log.append([Record::new("d")]).wait().unwrap();
    assert_eq!(base_offsets(&client.fetch("orders", 1, 2)), [0, 3]);
}

#[test]
fn bad_batches_get_the_codes_that_kafka_gives() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let changed = |at: usize, byte: u8| {
        let mut batch = batch();
        batch[at] = byte;
        batch
    };
    let with = |attributes, later: i64| {
        let mut batch = TestBatch::default();
        (batch.attributes, batch.time) = (attributes, batch.time + later);
        batch.encode()
    };
    let transactional = TestBatch {
        attributes: 16,
        producer: (1, 0, 0),
        ..TestBatch::default()
    };
    for (what, bytes, code) in [
        ("a wrong checksum", changed(65, 9), 2),
        ("version 3", changed(16, 3), 2),
        ("version 1", changed(16, 1), 87),
        ("base offset 77", changed(7, 77), 87),
        ("two batches", batch().repeat(2), 87),
        ("no batch", Vec::new(), 87),
        ("cut short", batch()[..70].to_vec(), 87),
        ("a control batch", with(32, 0), 87),
        ("not gzip", with(1, 0), 87),
        ("codec 5", with(5, 0), 87),
        ("two hours ahead", with(0, 7_200_000), 32),
        ("2 MB", large_batch(2_000_000), 10),
        ("no transaction", transactional.encode(), 48),
    ] {
        assert_eq!(client.produce("orders", 0, bytes), (code, -1), "{what}");
    }
    for (topic, partition) in [("orders", 2), ("orders", -1), ("none", 0), ("a/b", 0)] {
        assert_eq!(client.produce(topic, partition, batch()), (3, -1));
    }
    let mut request = produce("orders", 0, batch());
    request.acks = 2;
    assert_eq!(produced(client.call(9, request)), (21, -1));

    // Nothing was stored, and the program does not get the clients' errors.
    assert_eq!(client.produce("orders", 0, batch()), (0, 0));
    fixture.broker.close().unwrap();
}

#[test]
fn acks_0_gets_no_response_and_an_error_closes_the_connection() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut request = produce("orders", 0, batch());
    request.acks = 0;
    client.send(9, &request);
    client.expect_no_response();
    // These records are not synced yet, and count all the same.
    assert_eq!(client.offset("orders", 0, -1), (0, 3, -1));
    request.topic_data[0].partition_data[0].index = 9;
    client.send(9, &request);
    assert!(client.is_closed());
}

#[test]
fn what_was_acknowledged_with_acks_all_survives_a_power_cut() {
    for seed in 0..10 {
        let disk = SimDisk::new(seed);
        let broker = Broker::options().open_in(disk.root()).unwrap();
        let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
        let mut client = Client::connect(server.address());
        assert_eq!(client.topic("new").error_code, 0);
        assert_eq!(client.produce("new", 0, large_batch(20_000)), (0, 0));
        let after = Broker::options().open_in(disk.after_power_cut().root());
        let log = after.as_ref().unwrap().topic("new").unwrap().partition(0);
        assert_eq!(log.unwrap().log_end_offset(), 1, "seed {seed}");
    }
}

#[test]
fn an_idempotent_producer_stores_each_batch_once() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let request = message!(InitProducerIdRequest {
        transactional_id: None
    });
    let id = client.call(4, request.clone()).producer_id;
    assert!((0..1 << 53).contains(&id));
    assert_ne!(client.call(4, request).producer_id, id);
    let mut send =
        |epoch, sequence| client.produce("orders", 0, numbered_batch(id, epoch, sequence));
    assert_eq!([send(0, 0), send(0, 0)], [(0, 0), (0, 0)]);
    assert_eq!([send(0, 6), send(0, 3)], [(19, -1), (0, 3)]);
    assert_eq!([send(1, 0), send(0, 6)], [(0, 6), (47, -1)]);

    let topic = message!(describe_producers_request::TopicRequest {
        name: "orders".into(),
        partition_indexes: vec![0]
    });
    let response = client.call(
        0,
        message!(DescribeProducersRequest {
            topics: vec![topic]
        }),
    );
    let found = &response.topics[0].partitions[0].active_producers[0];
    assert_eq!(
        (found.producer_id, found.producer_epoch, found.last_sequence),
        (id, 1, 2)
    );
    fixture.broker.close().unwrap();
}

#[test]
fn no_batch_overtakes_the_first_one_of_its_producer_on_any_connection() {
    let fixture = Fixture::new();
    let send = |sequence| {
        let batch = numbered_batch(7, 0, sequence);
        fixture.client().produce("late", 0, batch)
    };
    assert_eq!(send(0), (3, -1));
    let options = TopicOptions::new();
    fixture.broker.create_topic("late", options).unwrap();

    // The client has sent these before it heard of the failure.
    assert_eq!([send(3), send(6), send(3)], [(19, -1); 3]);
    assert_eq!([send(0), send(3), send(6)], [(0, 0), (0, 3), (0, 6)]);
}

/// After OUT_OF_ORDER_SEQUENCE_NUMBER, librdkafka gives new numbers to all its unconfirmed batches.
#[test]
fn a_gap_is_final_only_when_the_client_has_no_earlier_batch() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut send = |batch| client.produce("orders", 0, batch);
    for id in [7, 8] {
        assert_eq!(send(numbered_batch(id, 0, 0)).0, 0);
    }
    // Producer 7 has a batch with the sequence 3 that is damaged on each attempt. Producer 8 has
    // none. Producer 7 begins first, so that it waits for at least as long.
    let mut damaged = numbered_batch(7, 0, 3);
    *damaged.last_mut().unwrap() ^= 1;
    let mut retry_from_the_damaged_batch = || {
        assert_eq!(send(damaged.clone()), (2, -1));
        assert_eq!(send(numbered_batch(7, 0, 6)), (19, -1));
    };
    let code = wait_for("the final refusal", || {
        retry_from_the_damaged_batch();
        let (code, _) = fixture
            .client()
            .produce("orders", 0, numbered_batch(8, 0, 6));
        (code != 19).then_some(code)
    });
    assert_eq!(code, 45);
    retry_from_the_damaged_batch();
}

#[test]
fn a_producer_that_the_partition_does_not_know_goes_on_with_its_oldest_batch() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut send = |sequence| client.produce("orders", 0, numbered_batch(7, 0, sequence));
    assert_eq!([send(30), send(33)], [(19, -1); 2]);
    wait_for("the batches to be stored", || {
        // The second batch is never stored before the first one.
        (send(30).0 == 0 || send(33).0 == 0).then_some(())
    });
    assert_eq!([send(30), send(33)], [(0, 0), (0, 3)]);
}

#[test]
fn a_late_retry_is_recognized_after_its_producer_has_expired_or_was_evicted() -> Result<()> {
    let clock = Clock::manual(Timestamp::now());
    let options = Broker::options().clock(clock.clone());
    let broker = options.maintenance(Maintenance::Manual).open_in_memory()?;
    let topic = broker.create_topic("orders", TopicOptions::new())?;
    let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
    let mut client = Client::connect(server.address());
    let mut send = |id| client.produce("orders", 0, numbered_batch(id, 0, 0));
    assert_eq!(send(0), (0, 0));
    for _ in 0..26 {
        clock.advance(Duration::from_secs(3600));
        topic.partition(0)?.maintain()?;
    }
    assert_eq!(send(0), (0, 0));

    for id in 1..=10_001 {
        assert_eq!(send(id), (0, 3 * id));
    }
    assert_eq!(send(1), (0, 3));
    Ok(())
}

#[test]
fn a_topic_can_stamp_the_time_of_the_append() {
    let fixture = Fixture::new();
    let options = TopicOptions::new().timestamps(TimestampSource::Append);
    fixture.broker.create_topic("stamped", options).unwrap();
    let (mut client, before) = (fixture.client(), Timestamp::now().as_millis());
    let old = TestBatch {
        time: 5,
        ..TestBatch::default()
    };
    let response = client.call(9, produce("stamped", 0, old.encode()));
    let time = response.responses[0].partition_responses[0].log_append_time_ms;
    assert!(time >= before);
    assert_eq!(client.offset("stamped", 0, 0), (0, 0, time));
}

#[test]
fn a_fetch_returns_whole_batches_within_its_limits_but_at_least_one() {
    let fixture = Fixture::new();
    let (mut client, len) = (fixture.client(), batch().len() as i32);
    for partition in [0, 0, 0, 1] {
        client.produce("orders", partition, batch());
    }
    let mut read = |max_bytes, partition_max_bytes| {
        let mut request = message!(FetchRequest {
            max_bytes: max_bytes,
            topics: [fetch("orders", 0, 1).topics, fetch("orders", 1, 0).topics].concat(),
        });
        for topic in &mut request.topics {
            topic.partitions[0].partition_max_bytes = partition_max_bytes;
        }
        let topics = client.call(12, request).responses;
        [0, 1].map(|topic| base_offsets(&topics[topic].partitions[0]))
    };
    assert_eq!(read(i32::MAX, i32::MAX), [vec![0, 3, 6], vec![0]]);
    assert_eq!(read(i32::MAX, 2 * len + 1), [vec![0, 3], vec![0]]);
    assert_eq!(read(3 * len, i32::MAX), [vec![0, 3, 6], vec![]]);
    assert_eq!(read(1, 1), [vec![0], vec![]]);
    assert_eq!(read(-1, -1), [vec![0], vec![]]);
}

/// kafka-go panics if two empty batches follow each other.
#[test]
fn a_fetch_has_an_empty_batch_only_if_no_record_follows() -> annals::Result<()> {
    let fixture = Fixture::new();
    let compaction = annals::Compaction::ByKey(Duration::from_secs(3600));
    let options = TopicOptions::new().compaction(compaction);
    let topic = fixture.broker.create_topic("prices", options)?;
    let (log, mut client) = (topic.partition(0)?, fixture.client());
    // The log keeps the headers of a producer's last five batches.
    let options = fixture.broker.transactional_producer("shop");
    let mut producer = options.buffer_bytes(0).build()?;
    log.append([Record::new("1").key("tea")]).wait()?;
    let mut transaction = producer.begin()?;
    for _ in 0..8 {
        transaction.send(&topic, Record::new("2").key("milk"))?;
    }
    transaction.commit()?;
    log.append([Record::new("3").key("milk")]).wait()?;
    log.compact()?;

    // The marker has the offset 9.
    assert_eq!(base_offsets(&client.fetch("prices", 0, 0)), [0, 9, 10]);
    let mut small = fetch("prices", 0, 1);
    small.topics[0].partitions[0].partition_max_bytes = 1;
    assert_eq!(base_offsets(&fetched(client.call(12, small))), [9]);

    // A client gets past the empty batches at the end of the log.
    log.truncate(9)?;
    assert_eq!(base_offsets(&client.fetch("prices", 0, 1)), [8]);
    Ok(())
}

#[test]
fn a_fetch_with_an_error_does_not_wait() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.produce("orders", 0, batch());
    let log = fixture.broker.topic("orders").unwrap().partition(0);
    log.unwrap().delete_records(1).unwrap();
    for (topic, offset, code) in [
        ("orders", 4, 1),
        ("orders", 0, 1),
        ("orders", -5, 1),
        ("none", 0, 3),
    ] {
        let data = fetched(client.call(12, long_fetch(topic, 0, offset)));
        assert_eq!((data.error_code, data.high_watermark), (code, -1));
        assert_eq!(base_offsets(&data), [0; 0]);
    }
}

#[test]
fn a_fetch_waits_for_records_or_for_its_time() {
    let fixture = Fixture::new();
    let (mut reader, mut writer) = (fixture.client(), fixture.client());
    let (mut request, start) = (fetch("orders", 0, 0), Instant::now());
    request.max_wait_ms = 50;
    let data = fetched(reader.call(12, request));
    assert!(start.elapsed() >= Duration::from_millis(50));
    assert_eq!((data.error_code, base_offsets(&data)), (0, vec![]));

    // A record with acks=1 is visible after a sync, which the waiting fetch asks for.
    reader.send(12, &long_fetch("orders", 0, 0));
    let mut request = produce("orders", 0, batch());
    request.acks = 1;
    writer.call(9, request);
    let data = fetched(reader.receive(12));
    assert_eq!((data.high_watermark, base_offsets(&data)), (3, vec![0]));

    reader.send(12, &long_fetch("orders", 0, 3));
    fixture.broker.delete_topic("orders").unwrap();
    assert_eq!(fetched(reader.receive(12)).error_code, 3);
}

#[test]
fn min_bytes_delays_a_fetch_only_at_the_end_of_the_log() {
    let fixture = Fixture::new();
    let (mut reader, mut writer) = (fixture.client(), fixture.client());
    let len = batch().len() as i32;
    writer.produce("orders", 0, batch());
    let mut request = fetch("orders", 0, 0);
    (request.min_bytes, request.max_wait_ms) = (2 * len, 50);
    let start = Instant::now();
    assert_eq!(
        base_offsets(&fetched(reader.call(12, request.clone()))),
        [0]
    );
    assert!(start.elapsed() >= Duration::from_millis(50));

    request.max_wait_ms = 8000;
    reader.send(12, &request);
    writer.let_earlier_requests_arrive();
    writer.produce("orders", 0, batch());
    assert_eq!(base_offsets(&fetched(reader.receive(12))), [0, 3]);

    let mut request = long_fetch("orders", 0, 0);
    request.min_bytes = 2 * len;
    request.topics[0].partitions[0].partition_max_bytes = 2 * len - 1;
    assert_eq!(base_offsets(&fetched(reader.call(12, request))), [0]);
}

#[test]
fn newer_fetches_name_topics_by_id() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.produce("orders", 0, batch());
    let by_id = |client: &mut Client, id: Uuid| {
        let mut request = fetch("", 0, 0);
        request.topics[0].topic_id = id;
        let data = fetched(client.call(17, request));
        (data.error_code, data.high_watermark)
    };
    let old = client.topic("orders").topic_id;
    assert_eq!(by_id(&mut client, old), (0, 3));
    fixture.broker.delete_topic("orders").unwrap();
    let new = client.topic("orders").topic_id;
    assert_eq!(by_id(&mut client, old), (100, -1));
    assert_eq!(by_id(&mut client, new), (0, 0));
}

#[test]
fn offsets_are_found_by_time_inside_a_batch() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    assert_eq!(client.offset("orders", 0, -3), (0, -1, -1));
    for time in [1000, 3000, 2000] {
        let batch = TestBatch {
            time,
            ..TestBatch::default()
        };
        client.produce("orders", 0, batch.encode());
    }
    for (timestamp, expected) in [
        (-1, (0, 9, -1)),
        (-2, (0, 0, -1)),
        (-3, (0, 5, 3020)),
        (-4, (0, 0, -1)),
        (-5, (0, -1, -1)),
        (-77, (35, -1, -1)),
        (0, (0, 0, 1000)),
        (1005, (0, 1, 1010)),
        (2000, (0, 3, 3000)),
        (3021, (0, -1, -1)),
    ] {
        assert_eq!(
            client.offset("orders", 0, timestamp),
            expected,
            "{timestamp}"
        );
    }
}

#[test]
fn a_closed_broker_sends_its_clients_away() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.send(12, &long_fetch("orders", 0, 0));
    wait_for("the connection", || {
        (fixture.server.connection_count() == 1).then_some(())
    });
    fixture.broker.close().unwrap();
    assert_eq!(fetched(client.receive(12)).error_code, 6);
    assert_eq!(client.produce("orders", 0, batch()), (6, -1));
    client.send(12, &metadata("orders"));
    assert!(client.is_closed());
}

#[test]
fn the_high_watermark_stays_ahead_of_a_client_after_a_crash() {
    let disk = SimDisk::new(1);
    let options = Broker::options().maintenance(Maintenance::Manual);
    let broker = options.clone().open_in(disk.root()).unwrap();
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    // To recovery, a record whose mark was lost looks like one that was never synced.
    let log = orders.partition(0).unwrap();
    let record = Record::new("a");
    let appended = log.append_with(annals::Durability::Written, [record]);
    appended.wait().unwrap();

    let broker = options.open_in(disk.after_kill().root()).unwrap();
    let server = KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    let fetched = Client::connect(server.address()).fetch("orders", 0, 1);
    assert_eq!((fetched.error_code, fetched.high_watermark), (0, 1));
}
