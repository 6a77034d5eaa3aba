//! Connections that break, and brokers that are gone or hostile.

use super::*;
use crate::support::delay::be_slow;
use annals::disk::SimDisk;
use annals::{Reset, StartAt};
use kafka_wire::metadata_response::MetadataResponseBroker;
use kafka_wire::{FetchResponse, MetadataResponse, OffsetCommitResponse, ProduceResponse};
use kafka_wire_core::{ApiVersion, BytesMut, DecodeLimits, Decoder, KafkaDecode, KafkaEncode};
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Instant;

const PRODUCE: u16 = 0;
const FETCH: u16 = 1;
const LIST_OFFSETS: u16 = 2;
const METADATA: u16 = 3;
const OFFSET_COMMIT: u16 = 8;
const INIT_PRODUCER_ID: u16 = 22;
const END_TXN: u16 = 26;
const TXN_OFFSET_COMMIT: u16 = 28;

const UNKNOWN_SERVER_ERROR: i16 = -1;
const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
const MESSAGE_TOO_LARGE: i16 = 10;
const NOT_ENOUGH_REPLICAS: i16 = 19;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
const UNKNOWN_LEADER_EPOCH: i16 = 75;

/// Decides for the API key of each response whether it gets through. Otherwise the connection ends.
type Rule = Box<dyn FnMut(u16, &mut Vec<u8>) -> bool + Send>;

/// A server behind a proxy, which is the address that it advertises.
struct Proxied {
    address: String,
    target: Arc<Mutex<Option<SocketAddr>>>,
    rule: Arc<Mutex<Rule>>,
}

impl Proxied {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let proxied = Self {
            address: listener.local_addr().unwrap().to_string(),
            target: Arc::default(),
            rule: Arc::new(Mutex::new(Box::new(|_, _| true))),
        };
        let (target, rule) = (proxied.target.clone(), proxied.rule.clone());
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let target = *target.lock().unwrap();
                if let Some(Ok(server)) = target.map(TcpStream::connect) {
                    forward(client, server, rule.clone());
                }
            }
        });
        proxied
    }

    fn serve(&self, broker: Broker) -> Served {
        let options = KafkaOptions::new().advertise(self.address.clone());
        let server = options.bind(&broker, "127.0.0.1:0").unwrap();
        *self.target.lock().unwrap() = Some(server.address());
        Served { broker, server }
    }

    fn set(&self, rule: impl FnMut(u16, &mut Vec<u8>) -> bool + Send + 'static) {
        *self.rule.lock().unwrap() = Box::new(rule);
    }
}

fn read_frame(mut socket: &TcpStream) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 4];
    socket.read_exact(&mut frame)?;
    frame.resize(
        4 + u32::from_be_bytes(frame[..4].try_into().unwrap()) as usize,
        0,
    );
    socket.read_exact(&mut frame[4..]).map(|()| frame)
}

fn forward(client: TcpStream, server: TcpStream, rule: Arc<Mutex<Rule>>) {
    let (keys, asked) = std::sync::mpsc::channel();
    let sockets = Arc::new([client, server]);
    sockets.iter().for_each(|it| it.set_nodelay(true).unwrap());
    let own = sockets.clone();
    thread::spawn(move || {
        while let Ok(frame) = read_frame(&own[0])
            && keys.send(u16::from_be_bytes([frame[4], frame[5]])).is_ok()
            && (&own[1]).write_all(&frame).is_ok()
        {}
        let _ = own[1].shutdown(Shutdown::Both);
    });
    thread::spawn(move || {
        while let Ok(mut frame) = read_frame(&sockets[1])
            && rule.lock().unwrap()(asked.recv().unwrap(), &mut frame)
            && (&sockets[0]).write_all(&frame).is_ok()
        {}
        let _ = sockets[0].shutdown(Shutdown::Both);
    });
}

/// Changes the response in a frame, which has the version that the client uses.
fn edit<M: KafkaDecode + KafkaEncode>(
    frame: &mut Vec<u8>,
    version: i16,
    change: impl FnOnce(&mut M),
) {
    // The length, the correlation id, and a count of tagged fields come first.
    let (body, version) = (frame.split_off(9), ApiVersion::new(version));
    let mut decoder = Decoder::new(body.into(), DecodeLimits::default()).unwrap();
    let (mut response, mut body) = (M::decode(&mut decoder, version).unwrap(), BytesMut::new());
    change(&mut response);
    response.encode_into(&mut body, version).unwrap();
    extend(frame, &body);
}

fn extend(frame: &mut Vec<u8>, bytes: &[u8]) {
    frame.extend_from_slice(bytes);
    let len = frame.len() as u32 - 4;
    frame[..4].copy_from_slice(&len.to_be_bytes());
}

fn set_produce_code(frame: &mut Vec<u8>, code: i16) {
    edit(frame, 10, |response: &mut ProduceResponse| {
        response.responses[0].partition_responses[0].error_code = code;
    });
}

/// Lets metadata list these brokers, with node ids from 0.
fn set_brokers(metadata: &mut MetadataResponse, addresses: &[String]) {
    let describe = |(address, node_id): (&String, i32)| {
        let (host, port) = address.split_once(':').unwrap();
        let mut broker = MetadataResponseBroker::default();
        (broker.node_id, broker.host, broker.port) = (node_id, host.into(), port.parse().unwrap());
        broker
    };
    metadata.brokers = addresses.iter().zip(0..).map(describe).collect();
}

fn set_leader(metadata: &mut MetadataResponse, node_id: i32, epoch: i32) {
    for partition in metadata.topics.iter_mut().flat_map(|it| &mut it.partitions) {
        (partition.leader_id, partition.leader_epoch) = (node_id, epoch);
    }
}

fn in_memory() -> Broker {
    Broker::options().open_in_memory().unwrap()
}

#[test]
fn lost_responses_neither_lose_nor_repeat_nor_reorder_records() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    // Small batches, so that several are in flight.
    let options = TopicOptions::new().partitions(2).batch_bytes_max(2000);
    let topic = broker.create_topic("t", options)?;
    let (mut random, lost) = (fastrand::Rng::with_seed(1), Arc::new(AtomicU64::new(0)));
    let counted = lost.clone();
    proxy.set(move |key, _| {
        let is_lost = random.u32(..12) == 0;
        counted.fetch_add(u64::from(is_lost && key == PRODUCE), SeqCst);
        !is_lost
    });
    let (producer, mut count) = (broker.producer().build()?, 0);
    while lost.load(SeqCst) < 10 {
        let send = |number: u64| {
            producer.send_to(
                &topic,
                (number % 2) as u32,
                Record::new(&(number / 2).to_string()),
            )
        };
        let receipts = (count..count + 400).map(send).collect::<Result<Vec<_>>>()?;
        for receipt in receipts {
            assert_eq!(receipt.wait()?.offset(), count / 2);
            count += 1;
        }
    }
    for number in 0..2 {
        assert_eq!(
            values(&served.broker.topic("t")?.partition(number)?),
            numbers(0..count / 2)
        );
    }
    let mut member = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .poll_records_max(50)
        .build()?;
    let mut next_offsets = [0; 2];
    while next_offsets != [count / 2; 2] {
        let records = member.poll(LONG)?;
        assert!(!records.is_empty());
        for record in &records {
            assert_eq!(record.offset(), next_offsets[record.partition() as usize]);
            next_offsets[record.partition() as usize] += 1;
        }
        drop(member.commit());
    }
    member.close()?;
    let group = served.broker.describe_group("g")?;
    assert!(group.partitions.iter().all(|it| it.lag() == Some(0)));
    Ok(())
}

#[test]
fn batches_are_pipelined_and_small_ones_are_put_together() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    let stored = served.broker.topic("t")?.partition(0)?;
    let (permits, gate) = std::sync::mpsc::channel();
    proxy.set(move |key, _| key != PRODUCE || gate.recv().is_ok());
    let large = [Record::new(&[7; 300_000])];
    (0..8).for_each(|_| drop(log.append(large)));
    (0..1000).for_each(|_| drop(log.append([Record::new("small")])));
    // A partition gets one batch until it is known to have the producer, and then five at a time.
    for (responses, end) in [(0, 1), (1, 6), (2, 8), (1, 1008)] {
        (0..responses).for_each(|_| permits.send(()).unwrap());
        wait_until("the batches have arrived", || {
            stored.log_end_offset() >= end
        });
        assert_eq!(stored.log_end_offset(), end);
    }
    (0..5).for_each(|_| permits.send(()).unwrap());
    log.flush().wait()
}

#[test]
fn an_outage_ends_in_an_error_that_says_what_is_known() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    served
        .broker
        .create_topic("t", TopicOptions::new().partitions(2))?;
    let broker = ClientOptions::new()
        .timeout(Duration::from_secs(3))
        .connect(&proxy.address)?;
    let (topic, producer) = (broker.topic("t")?, broker.producer().build()?);
    let send = |partition, value: &str| producer.send_to(&topic, partition, Record::new(value));
    let mut consumer = broker.consumer().assign([("t", 1)]).build()?;
    // The outage begins when the broker has stored a record.
    let (begun, outage) = std::sync::mpsc::channel();
    let mut is_down = false;
    proxy.set(move |key, _| {
        if key == PRODUCE && !is_down {
            is_down = true;
            begun.send(()).unwrap();
        }
        !is_down
    });
    let unknown = send(0, "stored")?;
    let stored = served.broker.topic("t")?.partition(0)?;
    outage.recv_timeout(LONG).unwrap();

    assert!(consumer.poll(Duration::from_millis(100))?.is_empty());
    assert_eq!(kind(broker.topics()), ErrorKind::Unavailable);
    assert_eq!(kind(unknown.wait()), ErrorKind::OutcomeUnknown);
    // By now, no connection is left that could take a record.
    assert_eq!(kind(send(1, "unsent")?.wait()), ErrorKind::Unavailable);
    assert_eq!(kind(send(0, "overtakes")), ErrorKind::OutcomeUnknown);
    assert_eq!(
        kind(Broker::connect(&proxy.address)),
        ErrorKind::Unavailable
    );

    proxy.set(|_, _| true);
    while producer.flush().wait().is_err() {}
    // With the old sequence, the broker would take this for a repeat.
    send(0, "later")?.wait()?;
    assert_eq!(values(&stored), ["stored", "later"]);
    send(1, "later")?.wait()?;
    assert_eq!(consumer.poll(LONG)?.first().unwrap().value(), b"later");
    Ok(())
}

#[test]
fn a_producer_and_a_member_go_on_after_a_power_cut_of_the_broker() -> Result<()> {
    let (proxy, disk) = (Proxied::new(), SimDisk::new(1));
    let served = proxy.serve(Broker::options().open_in(disk.root())?);
    let broker = Broker::connect(&proxy.address)?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    let mut member = broker.consumer().group("g").subscribe(["t"]).build()?;
    log.append([Record::new("kept")]).wait()?;
    assert_eq!(member.poll(LONG)?.len(), 1);
    member.commit().wait()?;
    // The broker forgets a batch that it has acknowledged, as it can at the level `Written`.
    let before = disk.after_power_cut();
    log.append([Record::new("lost")]).wait()?;
    drop(served);
    let receipt = log.append([Record::new("new")]);
    let _served = proxy.serve(Broker::options().open_in(before.root())?);
    assert_eq!(receipt.wait()?.offset(), 1);
    assert_eq!(values(&log), ["kept", "new"]);
    // The new coordinator does not know the member, which joins again and resumes at its commit.
    broker.maintain();
    assert_eq!(member.poll(LONG)?.first().unwrap().value(), b"new");
    member.commit().wait()
}

#[test]
fn a_consumer_that_begins_at_a_time_gets_a_record_that_arrives_during_the_search() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let options = TopicOptions::new().partitions(4);
    let topic = served.broker.create_topic("t", options)?;
    let broker = Broker::connect(&proxy.address)?;
    // A search takes four requests. In each partition, the record arrives after another one.
    for number in 0..4_u32 {
        let (log, mut count) = (topic.partition(number)?, 0);
        proxy.set(move |key, _| {
            if key == LIST_OFFSETS {
                if count == number {
                    log.append([Record::new("x")]).wait().unwrap();
                }
                count += 1;
            }
            true
        });
        let start = annals::StartAt::Time(annals::Timestamp::from_millis(1000));
        let options = broker.consumer().assign([("t", number)]);
        let mut consumer = options.start_at(start).build()?;
        assert_eq!(consumer.poll(LONG)?.len(), 1, "partition {number}");
    }
    Ok(())
}

#[test]
fn a_commit_that_was_sent_twice_cannot_end_the_next_transaction() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let mut producer = broker.transactional_producer("id").build()?;
    let (new_epochs, mut end_count) = (Arc::new(AtomicU64::new(0)), 0);
    let counted = new_epochs.clone();
    proxy.set(move |key, _| {
        counted.fetch_add(u64::from(key == INIT_PRODUCER_ID), SeqCst);
        end_count += u64::from(key == END_TXN);
        // The first commit gets no response, and neither does the abort before the new epoch.
        key != END_TXN || ![1, 3].contains(&end_count)
    });
    let mut counts = Vec::new();
    for value in ["a", "b", "c"] {
        let mut transaction = producer.begin()?;
        counts.push(new_epochs.load(SeqCst));
        transaction.send(&topic, Record::new(value))?;
        transaction.commit()?;
    }
    // Only a new epoch fences a request that is still on its way.
    assert!(
        counts[0] == 0 && counts[1] > 0 && counts[2] == counts[1],
        "{counts:?}"
    );
    let stored = served.broker.topic("t")?.partition(0)?;
    wait_until("all markers are written", || {
        stored.last_stable_offset() == 6
    });
    assert_eq!(values(&stored), ["a", "b", "c"]);
    Ok(())
}

#[test]
fn offsets_that_were_sent_twice_cannot_join_the_next_transaction() -> Result<()> {
    let proxy = Proxied::new();
    let _served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    broker.create_topic("t", TopicOptions::new())?;
    let consumer = broker.consumer().group("g").assign([("t", 0)]).build()?;
    let mut producer = broker.transactional_producer("id").build()?;
    let (new_epochs, mut is_first) = (Arc::new(AtomicU64::new(0)), true);
    let counted = new_epochs.clone();
    proxy.set(move |key, _| {
        counted.fetch_add(u64::from(key == INIT_PRODUCER_ID), SeqCst);
        key != TXN_OFFSET_COMMIT || !std::mem::take(&mut is_first)
    });
    let mut transaction = producer.begin()?;
    transaction.send_offsets(&consumer, [(("t", 0), 0)])?;
    transaction.commit()?;
    drop(producer.begin()?);
    assert_ne!(new_epochs.load(SeqCst), 0);
    Ok(())
}

/// Apache Kafka would abort the open transaction of the successor.
#[test]
fn a_fenced_producer_asks_for_no_new_epoch() -> Result<()> {
    let proxy = Proxied::new();
    let _served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let mut old = broker.transactional_producer("id").build()?;
    broker.transactional_producer("id").build()?;
    let new_epochs = Arc::new(AtomicU64::new(0));
    let counted = new_epochs.clone();
    proxy.set(move |key, _| {
        counted.fetch_add(u64::from(key == INIT_PRODUCER_ID), SeqCst);
        true
    });
    let mut transaction = old.begin()?;
    transaction.send(&topic, Record::new("x"))?;
    assert_eq!(kind(transaction.commit()), ErrorKind::Fenced);
    assert_eq!(kind(old.begin()), ErrorKind::Fenced);
    assert_eq!(new_epochs.load(SeqCst), 0);
    Ok(())
}

#[test]
fn a_batch_that_has_overtaken_a_refused_one_is_not_stored_again() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let (log, stored) = (topic.partition(0)?, served.broker.topic("t")?.partition(0)?);
    // These are the responses of a leader that forgets the producer after its first batch. It
    // refuses the second, takes the third, and then finds the second out of order.
    let mut codes = [0, NOT_ENOUGH_REPLICAS, 0, OUT_OF_ORDER_SEQUENCE_NUMBER].into_iter();
    let (open, gate) = std::sync::mpsc::channel::<()>();
    proxy.set(move |key, frame| {
        if key == PRODUCE {
            let _ = gate.recv();
            set_produce_code(frame, codes.next().unwrap_or(0));
        }
        true
    });
    let receipts = [(); 3].map(|()| log.append([Record::new(&[7; 300_000])]));
    drop(open);
    let kinds = receipts.map(|it| it.wait().err().map(|error| error.kind()));
    assert_eq!(stored.log_end_offset(), 3);
    assert_eq!(
        kinds,
        [
            None,
            Some(ErrorKind::Conflict),
            Some(ErrorKind::OutcomeUnknown)
        ]
    );
    assert_eq!(log.append([Record::new("later")]).wait()?.offset(), 3);
    Ok(())
}

#[test]
fn an_unexpected_error_code_leaves_the_outcome_of_a_batch_unknown() -> Result<()> {
    let proxy = Proxied::new();
    let _served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    let mut codes = [
        UNKNOWN_SERVER_ERROR,
        0,
        UNKNOWN_SERVER_ERROR,
        MESSAGE_TOO_LARGE,
    ]
    .into_iter();
    proxy.set(move |key, frame| {
        if key == PRODUCE {
            set_produce_code(frame, codes.next().unwrap_or(0));
        }
        true
    });
    let log = topic.partition(0)?;
    assert_eq!(log.append([Record::new("a")]).wait()?.offset(), 0);
    assert_eq!(
        kind(log.append([Record::new("b")]).wait()),
        ErrorKind::OutcomeUnknown
    );
    assert_eq!(values(&log), ["a", "b"]);
    Ok(())
}

#[test]
fn a_leader_that_is_cut_off_causes_no_reset() -> Result<()> {
    let (proxies, disk) = ([(); 2].map(|()| Proxied::new()), SimDisk::new(1));
    let current = proxies[1].serve(Broker::options().open_in(disk.root())?);
    let topic = current.broker.create_topic("t", TopicOptions::new())?;
    topic.partition(0)?.append([Record::new("old")]).wait()?;
    let _cut_off = proxies[0].serve(Broker::options().open_in(disk.after_kill().root())?);
    topic.partition(0)?.append([Record::new("new"); 2]).wait()?;
    // Each names itself as the leader. The real epoch of both is 0, so the older one has to be -1.
    for (proxy, node_id) in proxies.iter().zip(0..) {
        let addresses = [0, 1, 1].map(|index| proxies[index].address.clone());
        proxy.set(move |key, frame| {
            if key == METADATA {
                edit(frame, 12, |metadata| {
                    set_brokers(metadata, &addresses);
                    set_leader(metadata, node_id, node_id - 1);
                });
            }
            true
        });
    }
    let broker = Broker::connect(&proxies[0].address)?;
    let options = broker
        .consumer()
        .assign([("t", 0)])
        .start_at(StartAt::Offset(2));
    let mut consumer = options.reset_beyond_end(Reset::Earliest).build()?;
    assert_eq!(consumer.poll(LONG)?.first().unwrap().offset(), 2);
    // This asks the old leader again, whose claim must not count.
    broker.maintain();
    let log = broker.topic("t")?.partition(0)?;
    assert_eq!(log.append([Record::new("x")]).wait()?.offset(), 3);
    Ok(())
}

#[test]
fn a_leader_that_is_behind_the_known_epoch_serves_no_fetch() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    served.broker.create_topic("t", TopicOptions::new())?;
    let (sender, codes) = std::sync::mpsc::channel();
    proxy.set(move |key, frame| {
        match key {
            METADATA => edit(frame, 12, |metadata| set_leader(metadata, 0, 1)),
            FETCH => edit(frame, 13, |response: &mut FetchResponse| {
                let _ = sender.send(response.responses[0].partitions[0].error_code);
            }),
            _ => {}
        }
        true
    });
    let broker = Broker::connect(&proxy.address)?;
    let options = broker.consumer().assign([("t", 0)]);
    let mut consumer = options.start_at(StartAt::Offset(0)).build()?;
    consumer.poll(Duration::ZERO)?;
    assert_eq!(codes.recv_timeout(LONG), Ok(UNKNOWN_LEADER_EPOCH));
    Ok(())
}

#[test]
fn a_topic_is_not_deleted_because_a_load_balancer_has_chosen_another_broker() -> Result<()> {
    let balancer = Proxied::new();
    let served = Served::new(KafkaOptions::new());
    *balancer.target.lock().unwrap() = Some(served.server.address());
    served.broker.create_topic("t", TopicOptions::new())?;
    let set_code = |code| {
        let addresses = [(); 2].map(|()| served.server.address().to_string());
        balancer.set(move |key, frame| {
            if key == METADATA {
                edit(frame, 12, |metadata| {
                    set_brokers(metadata, &addresses);
                    for topic in metadata.topics.iter_mut().filter(|it| it.error_code == 0) {
                        topic.error_code = code;
                    }
                });
            }
            true
        });
    };
    set_code(0);
    let broker = Broker::connect(&balancer.address)?;
    let log = broker.topic("t")?.partition(0)?;
    set_code(UNKNOWN_TOPIC_OR_PARTITION);
    broker.maintain();
    log.append([Record::new("x")]).wait()?;

    set_code(0);
    let broker = Broker::connect(&balancer.address)?;
    broker.delete_topic("t")?;
    assert_eq!(kind(broker.topic("t")), ErrorKind::NotFound);
    Ok(())
}

#[test]
fn a_repeated_start_does_not_replace_the_offset_of_a_transaction() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let broker = Broker::connect(&proxy.address)?;
    let log = broker
        .create_topic("t", TopicOptions::new())?
        .partition(0)?;
    log.append([Record::new("x"); 2]).wait()?;
    let (sender, refusals) = std::sync::mpsc::channel();
    proxy.set(move |key, frame| {
        if key == OFFSET_COMMIT {
            edit(frame, 9, |response: &mut OffsetCommitResponse| {
                response.topics[0].partitions[0].error_code = UNKNOWN_SERVER_ERROR;
            });
            let _ = sender.send(());
        }
        true
    });
    let options = broker.consumer().group("g").subscribe(["t"]);
    let mut starting = options.start_at(StartAt::Latest).build()?;
    wait_until("the start has failed", || {
        starting.poll(Duration::ZERO).unwrap();
        refusals.try_recv().is_ok()
    });

    log.append([Record::new("x"); 3]).wait()?;
    let mut producer = broker.transactional_producer("id").build()?;
    let mut transaction = producer.begin()?;
    transaction.send_offsets(&starting, [(("t", 0), 5)])?;
    transaction.commit()?;
    proxy.set(|_, _| true);
    starting.poll(Duration::ZERO)?;
    broker.maintain();
    assert_eq!(
        served.broker.describe_group("g")?.partitions[0].lag(),
        Some(0)
    );
    Ok(())
}

#[test]
fn a_response_that_drips_is_given_up() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let drip = thread::spawn(move || {
        let (mut socket, start) = (listener.accept().unwrap().0, Instant::now());
        // These bytes also announce a length of 65,537.
        let mut bytes = [0, 1].into_iter().cycle();
        while socket.write_all(&[bytes.next().unwrap()]).is_ok() {
            assert!(start.elapsed() < LONG, "the client still waits");
            be_slow(Duration::from_millis(20));
        }
    });
    let options = ClientOptions::new().timeout(Duration::from_secs(1));
    assert_eq!(kind(options.connect(address)), ErrorKind::Unavailable);
    drip.join().unwrap();
}

#[test]
fn only_records_can_make_a_response_very_large() -> Result<()> {
    const LARGE: usize = 17 << 20;
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let options = TopicOptions::new().batch_bytes_max(2 * LARGE as u32);
    let stored = served.broker.create_topic("t", options)?.partition(0)?;
    stored.append([Record::new(&vec![7; LARGE])]).wait()?;
    let broker = Broker::connect(&proxy.address)?;
    let log = broker.topic("t")?.partition(0)?;
    let (fetches, mut is_first) = (Arc::new(AtomicU64::new(0)), true);
    let counted = fetches.clone();
    proxy.set(move |key, frame| {
        counted.fetch_add(u64::from(key == FETCH), SeqCst);
        if key == FETCH && std::mem::take(&mut is_first) {
            extend(frame, &vec![0; LARGE]);
        }
        true
    });
    let records = log.read(0).until(1).next().unwrap()?;
    assert_eq!(records.first().unwrap().value().len(), LARGE);
    assert!(fetches.load(SeqCst) > 1, "the first response was accepted");

    proxy.set(|key, frame| {
        if key == METADATA {
            extend(frame, &vec![0; LARGE]);
        }
        true
    });
    assert_eq!(
        kind(Broker::connect(&proxy.address)),
        ErrorKind::Unavailable
    );
    Ok(())
}

#[test]
fn damaged_responses_cause_no_panic() -> Result<()> {
    let proxy = Proxied::new();
    let served = proxy.serve(in_memory());
    let topic = served.broker.create_topic("t", TopicOptions::new())?;
    topic.partition(0)?.append([Record::new("x"); 3]).wait()?;
    let work = || {
        let broker = ClientOptions::new()
            .timeout(Duration::from_secs(1))
            .connect(&proxy.address)?;
        let log = broker.topic("t")?.partition(0)?;
        log.append([Record::new("x")]).wait()?;
        log.read(0)
            .until(3)
            .try_for_each(|records| records.map(drop))?;
        broker.reset_group_offsets("g", [(("t", 0), 1)])?;
        broker.describe_group("g").map(drop)
    };
    for seed in 0..30 {
        let (mut random, mut countdown) = (fastrand::Rng::with_seed(seed), seed % 15);
        proxy.set(move |_, frame| {
            if countdown == 0 {
                let position = random.usize(4..frame.len());
                frame[position] ^= 1 << random.u32(..8);
            }
            countdown = countdown.wrapping_sub(1);
            true
        });
        if let Err(error) = work() {
            assert_ne!(error.kind(), ErrorKind::Poisoned, "seed {seed}: {error}");
        }
    }
    Ok(())
}

#[test]
fn wrong_addresses_and_timeouts_are_refused() {
    for addresses in ["", "kafka", "kafka:9092,", "kafka:0"] {
        assert_eq!(kind(Broker::connect(addresses)), ErrorKind::InvalidInput);
    }
    let hasty = ClientOptions::new().timeout(Duration::ZERO);
    assert_eq!(kind(hasty.connect("kafka:9092")), ErrorKind::InvalidInput);
    let served = Served::new(KafkaOptions::new());
    // Nothing listens at the port 1.
    Broker::connect(format!("127.0.0.1:1, {}", served.server.address())).unwrap();
}

#[test]
fn automatic_commits_outlast_a_restart_of_the_server() -> Result<()> {
    let (proxy, disk) = (Proxied::new(), SimDisk::new(1));
    let served = proxy.serve(Broker::options().open_in(disk.root())?);
    let broker = Broker::connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    topic.partition(0)?.append([Record::new("x"); 3]).wait()?;
    let member = |group| broker.consumer().group(group).subscribe(["t"]);
    let automatic = member("automatic").auto_commit_every(Duration::ZERO);
    let (mut automatic, mut explicit) = (automatic.build()?, member("explicit").build()?);
    assert_eq!(automatic.poll(LONG)?.len(), 3);
    assert_eq!(explicit.poll(LONG)?.len(), 3);

    // The member cannot hear of the restart before it has sent its commit.
    proxy.set(|_, _| false);
    drop(served.server);
    served.broker.close()?;
    let served = proxy.serve(Broker::options().open_in(disk.root())?);
    automatic.poll(Duration::ZERO)?;
    proxy.set(|_, _| true);
    wait_until("the records are committed", || {
        automatic.poll(Duration::ZERO).unwrap();
        let group = served.broker.describe_group("automatic");
        group.is_ok_and(|group| group.partitions.iter().any(|it| it.lag() == Some(0)))
    });
    automatic.close()?;

    let error = explicit.commit().wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Fenced);
    assert!(error.to_string().contains("restart"), "{error}");
    Ok(())
}

#[test]
fn a_consumer_finds_out_whether_a_transaction_without_a_response_was_committed() -> Result<()> {
    let proxy = Proxied::new();
    let _served = proxy.serve(in_memory());
    let options = ClientOptions::new().timeout(Duration::from_secs(3));
    let broker = options.connect(&proxy.address)?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    topic.partition(0)?.append([Record::new("x"); 2]).wait()?;
    let options = broker.consumer().group("g").subscribe(["t"]);
    let mut consumer = options.poll_records_max(1).build()?;
    let mut producer = broker.transactional_producer("id").build()?;
    assert_eq!(consumer.poll(LONG)?.len(), 1);
    let mut transaction = producer.begin()?;
    transaction.send_positions(&consumer)?;
    proxy.set(|key, _| key != END_TXN);
    assert_eq!(kind(transaction.commit()), ErrorKind::OutcomeUnknown);
    proxy.set(|_, _| true);

    // To repeat the transaction could double its results.
    let repeated = producer.begin()?.send_positions(&consumer);
    assert_eq!(kind(repeated), ErrorKind::Conflict);
    assert_eq!(consumer.poll(LONG)?.first().unwrap().offset(), 1);
    Ok(())
}
