//! Bad frames and the limits of connections. A client that breaks a rule harms only itself.

use crate::client::*;
use crate::support::wait::spawn_until_blocked;
use crate::{Fixture, wait_for};
use annals::kafka::{KafkaOptions, KafkaServer};
use annals::{Broker, ErrorKind};
use kafka_wire::*;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

fn header(key: i16, version: i16) -> Vec<u8> {
    [
        &key.to_be_bytes()[..],
        &version.to_be_bytes(),
        b"\0\0\0\x01\0\x01x",
    ]
    .concat()
}

#[test]
fn a_bad_frame_closes_its_connection_and_no_other() {
    let fixture = Fixture::new();
    let mut bystander = fixture.client();
    let with_body = |key, version, body: &[u8]| framed(&[&header(key, version), body].concat());
    for (what, bytes) in [
        ("an unknown key", framed(&header(999, 0))),
        ("an old Fetch", with_body(1, 3, &[0; 40])),
        ("an old Produce, which is listed", with_body(0, 2, &[0; 40])),
        ("a future Metadata", with_body(3, 99, &[0; 40])),
        ("length 0", vec![0; 4]),
        ("length -1", vec![0xff; 4]),
        ("length 2^31-1", vec![0x7f, 0xff, 0xff, 0xff]),
        ("a header that is cut short", framed(&[0, 3])),
        ("2^31-1 topics", with_body(3, 1, &[0x7f, 0xff, 0xff, 0xff])),
        ("5 MiB without records", vec![0, 0x50, 0, 0, 0, 3]),
        ("HTTP", b"GET / HTTP/1.1\r\n\r\n".to_vec()),
    ] {
        let mut client = fixture.client();
        client.stream.write_all(&bytes).unwrap();
        assert!(client.is_closed(), "{what}");
        assert_eq!(bystander.topic_names(), ["orders"], "{what}");
    }
}

#[test]
fn no_cut_or_changed_request_hangs_or_stops_the_server() {
    let fixture = Fixture::new();
    let produce = fixture.client().encode(9, &produce("orders", 0, batch()));
    let fetch = fixture.client().encode(12, &fetch("orders", 0, 0));
    for request in [produce, fetch] {
        for at in 0..request.len() {
            let mut client = fixture.client();
            client.write_frame(&request[..at]);
            assert!(client.is_closed(), "{at} bytes");
            let mut changed = request.clone();
            changed[at] ^= 0x80;
            let mut client = fixture.client();
            client.write_frame(&changed);
            client.read_frame();
        }
    }
    let log = fixture.broker.topic("orders").unwrap().partition(0);
    assert_eq!(log.unwrap().verify().unwrap().len(), 0);
    wait_for("the threads to end", || {
        (fixture.server.connection_count() == 0).then_some(())
    });
}

/// librdkafka sends these.
#[test]
fn bytes_after_a_request_are_ignored() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let request = client.encode(12, &message!(MetadataRequest { topics: None }));
    client.write_frame(&[request, vec![0; 3]].concat());
    assert_eq!(client.receive::<MetadataResponse>(12).topics.len(), 1);
}

#[test]
fn a_future_version_of_api_versions_gets_the_known_ones() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.write_frame(&[header(18, 99), vec![0]].concat());
    let response: ApiVersionsResponse = client.receive(0);
    let [api] = &response.api_keys[..] else {
        panic!("{response:?}");
    };
    assert_eq!(
        (response.error_code, api.api_key, api.max_version),
        (35, 18, 5)
    );
}

#[test]
fn pipelined_requests_take_effect_and_are_answered_in_order() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut bytes = Vec::new();
    for _ in 0..40 {
        bytes.extend(framed(&client.encode(9, &produce("orders", 0, batch()))));
    }
    bytes.extend(framed(&client.encode(12, &fetch("orders", 0, 119))));
    // The frames arrive in pieces that end anywhere.
    for piece in bytes.chunks(97) {
        client.stream.write_all(piece).unwrap();
    }
    for number in 0..40 {
        assert_eq!(produced(client.receive(9)), (0, 3 * number));
    }
    assert_eq!(base_offsets(&fetched(client.receive(12))), [117]);
}

#[test]
fn a_response_does_not_wait_for_the_rest_of_the_next_request() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let first = framed(&client.encode(9, &produce("orders", 0, batch())));
    let second = framed(&client.encode(9, &produce("orders", 0, batch())));
    let bytes = [&first[..], &second[..20]].concat();
    client.stream.write_all(&bytes).unwrap();
    assert_eq!(produced(client.receive(9)), (0, 0));
    client.stream.write_all(&second[20..]).unwrap();
    assert_eq!(produced(client.receive(9)), (0, 3));
}

#[test]
fn a_request_above_the_limit_closes_the_connection() {
    let fixture = Fixture::with(KafkaOptions::new().request_bytes_max(2000));
    let mut client = fixture.client();
    assert_eq!(client.produce("orders", 0, large_batch(1500)), (0, 0));
    client.send(9, &produce("orders", 0, large_batch(2000)));
    assert!(client.is_closed());
}

#[test]
fn a_produce_request_cannot_consist_of_countless_empty_partitions() {
    let fixture = Fixture::new();
    let mut request = produce("orders", 0, Vec::new());
    let partitions = &mut request.topic_data[0].partition_data;
    partitions.resize(40_000, partitions[0].clone());
    for version in [3, 9] {
        let mut client = fixture.client();
        client.send(version, &request);
        assert!(client.is_closed());
    }
}

#[test]
fn large_requests_wait_for_memory_and_small_ones_do_not() {
    let options = KafkaOptions::new().request_bytes_max(1 << 20);
    let fixture = Fixture::with(options.memory_bytes_max(1 << 20));
    let mut reader = fixture.client();
    for _ in 0..3 {
        reader.produce("orders", 1, large_batch(100_000));
    }
    assert_eq!(base_offsets(&reader.fetch("orders", 1, 0)), [0, 1, 2]);

    // This client announces a request that takes nearly all memory, and does not send it.
    let mut hog = fixture.client();
    hog.stream.write_all(&[0, 0x0f, 0xff, 0, 0, 0]).unwrap();
    wait_for("a fetch to be cut to one batch", || {
        (base_offsets(&reader.fetch("orders", 1, 0)) == [0]).then_some(())
    });
    let mut waiting = fixture.client();
    let (sender, _) =
        spawn_until_blocked(move || waiting.produce("orders", 0, large_batch(100_000)));
    reader.let_earlier_requests_arrive();
    assert_eq!(reader.produce("orders", 0, batch()), (0, 0));
    drop(hog);
    assert_eq!(sender.join().unwrap(), (0, 3));
}

#[test]
fn pipelined_requests_do_not_wait_for_their_own_memory() {
    let options = KafkaOptions::new().request_bytes_max(150_000);
    let fixture = Fixture::with(options.memory_bytes_max(150_000));
    let mut client = fixture.client();
    for _ in 0..5 {
        client.send(9, &produce("orders", 0, large_batch(100_000)));
    }
    for offset in 0..5 {
        assert_eq!(produced(client.receive(9)), (0, offset));
    }
}

#[test]
fn connections_above_the_limit_are_closed() {
    let fixture = Fixture::with(KafkaOptions::new().connections_max(2));
    let mut clients = vec![fixture.client(), fixture.client()];
    assert!(fixture.client().is_closed());
    assert_eq!(clients[1].topic_names(), ["orders"]);
    clients.pop();
    wait_for("the connection to end", || {
        (fixture.server.connection_count() == 1).then_some(())
    });
    assert_eq!(fixture.client().topic_names(), ["orders"]);
}

#[test]
fn idle_and_dripping_clients_are_closed() {
    let fixture = Fixture::with(KafkaOptions::new().idle_max(Duration::from_millis(100)));
    assert!(fixture.client().is_closed());
    let mut dripping = fixture.client();
    dripping.stream.write_all(&[0, 0x10, 0, 0, 0, 0]).unwrap();
    wait_for("the connection to be closed", || {
        dripping.stream.write_all(&[0]).err()
    });
}

#[test]
fn dropping_the_server_ends_long_polls_and_frees_the_port() {
    let Fixture { broker, server } = Fixture::new();
    let address = server.address();
    let (mut idle, mut polling) = (Client::connect(address), Client::connect(address));
    assert_eq!(idle.topic_names(), polling.topic_names());
    polling.send(12, &long_fetch("orders", 0, 0));
    let taken = KafkaServer::bind(&broker, address);
    assert_eq!(taken.unwrap_err().kind(), ErrorKind::InUse);
    drop(server);
    assert!(idle.is_closed() && polling.is_closed());
    assert!(TcpStream::connect(address).is_err());
}

#[test]
fn dropping_the_server_answers_a_request_that_has_begun() {
    let disk = annals::disk::SimDisk::new(1);
    let broker = Broker::options().open_in(disk.root()).unwrap();
    let server = annals::kafka::KafkaServer::bind(&broker, "127.0.0.1:0").unwrap();
    let (mut idle, mut busy) = (
        Client::connect(server.address()),
        Client::connect(server.address()),
    );
    idle.topic("orders");
    assert_eq!(busy.produce("orders", 0, batch()), (0, 0));

    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    let resumed = std::sync::Mutex::new(resumed);
    disk.on_sync(move || {
        let _ = resumed.lock().unwrap().recv();
    });
    busy.send(9, &produce("orders", 0, batch()));
    let log = broker.topic("orders").unwrap().partition(0).unwrap();
    wait_for("the append", || (log.log_end_offset() == 6).then_some(()));
    let closing = std::thread::spawn(move || drop(server));
    assert!(idle.is_closed());
    drop(resume);
    assert_eq!(produced(busy.receive(9)), (0, 3));
    assert!(busy.is_closed());
    closing.join().unwrap();
}

#[test]
fn options_outside_their_limits_are_refused() {
    let broker = Broker::options().open_in_memory().unwrap();
    for (word, options) in [
        ("request_bytes", KafkaOptions::new().request_bytes_max(10)),
        ("memory_bytes", KafkaOptions::new().memory_bytes_max(10)),
        ("connections", KafkaOptions::new().connections_max(0)),
        ("idle_max", KafkaOptions::new().idle_max(Duration::ZERO)),
        ("advertised", KafkaOptions::new().advertise("no-port")),
        ("advertised", KafkaOptions::new().advertise("SSL://a:1")),
        ("password", KafkaOptions::new().user("alice", "")),
    ] {
        let error = options.bind(&broker, "127.0.0.1:0").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        assert!(error.to_string().contains(word), "{error}");
    }
}
