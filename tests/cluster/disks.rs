//! A broker of a cluster spares its disk needless work, and reports a disk that fails.

use crate::servers::open_at;
use crate::support::wait::{DEADLINE, wait_for, wait_until};
use annals::cluster::{Cluster, MemoryNetwork};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{BrokerOptions, ErrorKind, Record, TopicOptions};
use std::time::Duration;

#[test]
fn each_start_spares_the_next_one_old_entries() {
    let network = MemoryNetwork::new();
    let disk = SimDisk::new(1);
    let start = || open_at(&network, 1, "1", &[], disk.clone()).broker;
    let create = |topic: &str| {
        let broker = start();
        broker.create_topic(topic, TopicOptions::new()).unwrap();
        broker.close().unwrap();
    };
    let is_in_checkpoint = |topic: &str| {
        let cluster = disk.root().open_directory("~cluster").unwrap();
        let file = cluster
            .open_directory("0")
            .unwrap()
            .open_read_only("checkpoint")
            .unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(&mut bytes, 0).unwrap();
        String::from_utf8_lossy(&bytes).contains(topic)
    };
    let restart_for_checkpoint = |topic: &str| {
        let broker = start();
        wait_until("the checkpoint has the topic", || is_in_checkpoint(topic));
        broker.close().unwrap();
    };
    // The very first checkpoint is written for another reason.
    create("orders");
    restart_for_checkpoint("orders");

    // A topic that is created right after a start may still get into the checkpoint of that start.
    let mut topics = (0..).map(|number| format!("later-{number}"));
    let later = wait_for("a topic that is only in the journal", || {
        let topic = topics.next()?;
        create(&topic);
        (!is_in_checkpoint(&topic)).then_some(topic)
    });
    restart_for_checkpoint(&later);
}

#[test]
fn a_waiting_consumer_hears_that_the_disk_is_gone() {
    let server = open_at(&MemoryNetwork::new(), 1, "1", &[], SimDisk::new(1));
    let log = server
        .broker
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    let mut consumer = server
        .broker
        .consumer()
        .assign([("orders", 0)])
        .build()
        .unwrap();
    assert!(consumer.poll(Duration::ZERO).unwrap().is_empty());
    server.disk.inject(Fault::new(Operation::Any).forever());
    log.append([Record::new("a")]).wait().unwrap_err();
    consumer.poll(DEADLINE).unwrap_err();
}

#[test]
fn no_read_error_lets_a_broker_of_a_cluster_open_alone() {
    let server = open_at(&MemoryNetwork::new(), 1, "1", &[], SimDisk::new(1));
    for count in 0..10 {
        let disk = server.disk.after_kill();
        disk.inject(Fault::new(Operation::Any).after(count));
        BrokerOptions::new().open_in(disk.root()).unwrap_err();
    }
}

#[test]
fn a_broker_waits_if_it_has_too_many_files_to_rename_one() {
    let disk = SimDisk::new(1);
    disk.inject(Fault::new(Operation::Rename).error(ErrorKind::TooManyFiles));
    open_at(&MemoryNetwork::new(), 1, "1", &[], disk);
}

#[test]
fn a_new_broker_hears_that_old_records_do_not_fit() {
    let (network, disk) = (MemoryNetwork::new(), SimDisk::new(1));
    // These records are in no journal, so they are copied from the partition.
    let alone = BrokerOptions::new().open_in(disk.root()).unwrap();
    let log = alone
        .create_topic("orders", TopicOptions::new())
        .unwrap()
        .partition(0)
        .unwrap();
    for _ in 0..16 {
        log.append([Record::new(&vec![7; 500_000])]).wait().unwrap();
    }
    alone.close().unwrap();
    let _first = open_at(&network, 1, "1", &[], disk);

    let small = SimDisk::new(2);
    small.set_budget(4 << 20);
    let read = || {
        let cluster = Cluster::new(2, "2", network.transport("2"))
            .peers(["1"])
            .open_timeout(DEADLINE);
        let second = BrokerOptions::new()
            .cluster(cluster)
            .open_in(small.root())?;
        second
            .consumer()
            .assign([("orders", 0)])
            .build()?
            .poll(DEADLINE)
    };
    let error = read().unwrap_err();
    assert!(error.to_string().contains("disk is full"), "{error}");
}
