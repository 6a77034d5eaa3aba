//! An acknowledged change reaches every broker, once and in order.

use crate::servers::{Server, open, three, values};
use crate::support::delay::pace;
use crate::support::wait::wait_for;
use annals::{ErrorKind, Record, Retention, TopicOptions};
use std::sync::atomic::Ordering;
use std::thread;
use std::time::Duration;

#[test]
fn every_broker_has_all_topics_and_records() {
    let (_network, servers) = three();
    let [one, two, three] = [0, 1, 2].map(|at| &servers[at].broker);
    let orders = two
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    assert_eq!(
        two.create_topic("orders", TopicOptions::new())
            .unwrap_err()
            .kind(),
        ErrorKind::AlreadyExists
    );
    let producer = two.producer().build().unwrap();
    // The records behind it do not suffer.
    assert_eq!(
        producer
            .send(&orders, Record::new(&"x".repeat(2 << 20)))
            .unwrap_err()
            .kind(),
        ErrorKind::TooLarge
    );
    for number in 0..100 {
        producer
            .send_to(&orders, number % 2, Record::new(&number.to_string()))
            .unwrap();
    }
    producer.flush().wait().unwrap();
    // A broker has its own records when the receipt is done. The others follow.
    assert_eq!(values(two, "orders").len(), 100);
    for other in [one, three] {
        let found = wait_for("copy", || {
            Some(values(other, "orders")).filter(|values| values.len() == 100)
        });
        assert_eq!(found, values(two, "orders"));
    }

    let log = three.topic("orders").unwrap().partition(0).unwrap();
    let end = log.log_end_offset();
    assert_eq!(
        log.append_if(end, [Record::new("a")])
            .wait()
            .unwrap()
            .offset(),
        end
    );
    assert_eq!(
        log.append_if(end, [Record::new("b")])
            .wait()
            .unwrap_err()
            .kind(),
        ErrorKind::Conflict
    );
    assert_eq!(log.delete_records(30).unwrap(), 30);
    assert_eq!(
        log.delete_records(1000).unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    assert_eq!(log.truncate(40).unwrap_err().kind(), ErrorKind::Unsupported);
    assert_eq!(log.close().unwrap_err().kind(), ErrorKind::Unsupported);
    wait_for("deletion", || {
        (one.topic("orders")
            .unwrap()
            .partition(0)
            .unwrap()
            .log_start_offset()
            == 30)
            .then_some(())
    });

    three
        .alter_topic("orders", |options| {
            options.partitions(3).retention(Retention::Bytes(1 << 20))
        })
        .unwrap();
    wait_for("partition", || {
        (one.topic("orders").unwrap().partition_count() == 3).then_some(())
    });
    one.delete_topic("orders").unwrap();
    wait_for("deletion", || {
        (two.topic("orders").is_err() && three.topic("orders").is_err()).then_some(())
    });
    assert_eq!(
        log.append([Record::new("c")]).wait().unwrap_err().kind(),
        ErrorKind::NotFound
    );
    servers
        .iter()
        .for_each(|server| server.broker.close().unwrap());
}

#[test]
fn a_topic_cannot_have_the_name_of_something_else() {
    let (_network, servers) = three();
    for server in &servers {
        server.disk.root().create("config").unwrap();
        server
            .disk
            .root()
            .create_directory("logs")
            .unwrap()
            .create("today")
            .unwrap();
    }
    let create = |name| {
        servers[0]
            .broker
            .create_topic(name, TopicOptions::new())
            .map(drop)
            .map_err(|error| error.kind())
    };
    let (refused, exists) = (Err(ErrorKind::InvalidInput), Err(ErrorKind::AlreadyExists));
    assert_eq!(
        ["config", "logs", "orders", "orders"].map(create),
        [refused, refused, Ok(()), exists]
    );
}

#[test]
fn a_flush_waits_for_the_other_brokers() {
    let (_network, servers) = three();
    let log = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    (0..100).for_each(|number: u32| drop(log.append([Record::new(&number.to_string())])));
    log.flush().wait().unwrap();
    assert_eq!(values(&servers[0].broker, "orders").len(), 100);
}

#[test]
fn closing_sends_what_lingers() {
    let (_network, servers) = three();
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    let producer = servers[0]
        .broker
        .producer()
        .linger(Duration::from_secs(60))
        .build()
        .unwrap();
    producer.send(&orders, Record::new("a")).unwrap();
    servers[0].broker.close().unwrap();
    wait_for("record", || {
        (values(&servers[1].broker, "orders") == ["a"]).then_some(())
    });
}

#[test]
fn topics_hear_that_their_broker_was_dropped() {
    let (_network, mut servers) = three();
    let Server { broker, .. } = servers.remove(2);
    let log = broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    drop(broker);
    // It may have been sent before the broker was closed.
    let kind = log.append([Record::new("b")]).wait().unwrap_err().kind();
    assert!(
        [ErrorKind::Closed, ErrorKind::OutcomeUnknown].contains(&kind),
        "{kind:?}"
    );
    let log = wait_for("topic", || servers[0].broker.topic("orders").ok())
        .partition(0)
        .unwrap();
    log.append([Record::new("c")]).wait().unwrap();
}

#[test]
fn what_fails_in_an_outage_is_overtaken_by_nothing() {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    let orders = broker.create_topic("orders", TopicOptions::new()).unwrap();
    let mut consumer = broker
        .consumer()
        .group("workers")
        .assign([("orders", 0)])
        .build()
        .unwrap();
    orders
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    assert_eq!(consumer.poll(Duration::from_secs(10)).unwrap().len(), 1);
    consumer.commit().wait().unwrap();

    let producer = broker
        .producer()
        .linger(Duration::from_secs(600))
        .build()
        .unwrap();
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(true, Ordering::Relaxed));
    let first = producer.send(&orders, Record::new("b")).unwrap();
    drop(producer.flush());
    let second = producer.send(&orders, Record::new("c")).unwrap();
    // This append comes after the first record, so it fails after it. It can store nothing, and it
    // tells the producer nothing, whose second record still lingers.
    let sentinel = orders
        .partition(0)
        .unwrap()
        .append_if(0, [Record::new("never")]);
    broker.delete_group("workers").unwrap_err();
    let committed = broker.describe_group("workers").unwrap().partitions[0]
        .committed
        .clone();
    assert_eq!(committed.map(|committed| committed.offset), Some(1));
    assert_ne!(sentinel.wait().unwrap_err().kind(), ErrorKind::Conflict);
    servers[1..]
        .iter()
        .for_each(|server| server.is_silent.store(false, Ordering::Relaxed));
    second.wait().unwrap_err();
    first.wait().unwrap_err();
    producer.flush().wait().unwrap_err();
    producer
        .send(&orders, Record::new("d"))
        .unwrap()
        .wait()
        .unwrap();
    let values = values(broker, "orders");
    // It is not known whether the first record is stored.
    assert!(
        values == ["a", "d"] || values == ["a", "b", "d"],
        "{values:?}"
    );
}

#[test]
fn records_are_neither_lost_nor_doubled_when_leaders_die() {
    let (network, mut servers) = three();
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap();
    for round in 0..3 {
        let leader = wait_for("leader", || {
            servers[0]
                .cluster
                .describe()
                .unwrap()
                .leader()
                .map(|leader| leader.number)
        });
        let at = servers
            .iter()
            .position(|server| server.number == leader)
            .unwrap();
        let survivor = &servers[(at + 1) % 3].broker;
        let orders = wait_for("topic", || survivor.topic("orders").ok());
        let producer = survivor
            .producer()
            .linger(Duration::from_millis(1))
            .build()
            .unwrap();
        let Server {
            disk,
            broker,
            cluster,
            ..
        } = servers.remove(at);
        let (sent, sends) = std::sync::mpsc::channel();
        let killer = thread::spawn(move || {
            // The leader dies while records are on their way.
            sends.iter().take(100).for_each(drop);
            // What is not on the disk now never gets there.
            disk.stop_after(0);
            let image = disk.after_power_cut();
            drop((broker, cluster));
            image
        });
        let receipts: Vec<_> = (0..500)
            .map(|number| {
                pace(Duration::from_micros(100));
                let _ = sent.send(());
                producer
                    .send(&orders, Record::new(&format!("{round}/{number}")))
                    .unwrap()
            })
            .collect();
        let offsets: Vec<_> = receipts
            .into_iter()
            .map(|receipt| receipt.wait().unwrap().offset())
            .collect();
        assert!(offsets.is_sorted_by(|one, next| one < next));
        let image = killer.join().unwrap();
        servers.insert(at, open(&network, leader, image));
    }
    let expected: Vec<_> = (0..3)
        .flat_map(|round| (0..500).map(move |number| format!("{round}/{number}")))
        .collect();
    for server in &servers {
        let found = wait_for("copy", || {
            Some(values(&server.broker, "orders")).filter(|values| values.len() >= expected.len())
        });
        assert!(
            found == expected,
            "broker {} has other records",
            server.number
        );
    }
}
