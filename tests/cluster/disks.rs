//! A broker of a cluster spares its disk needless work, and reports a disk that fails.

use crate::servers::{PATIENCE, Server, open_at, wait_for};
use annals::cluster::{Cluster, MemoryNetwork};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{BrokerOptions, ErrorKind, Record, TopicOptions};
use std::thread;
use std::time::Duration;

#[test]
fn each_start_spares_the_next_one_old_entries() {
    let network = MemoryNetwork::new();
    let Server { disk, broker, .. } = open_at(&network, 1, "1", &[], SimDisk::new(1));
    let checkpoint_len = |disk: &SimDisk| {
        let catalog = disk
            .root()
            .open_directory("~cluster")
            .unwrap()
            .open_directory("0")
            .unwrap();
        catalog.open_read_only("checkpoint").unwrap().len().unwrap()
    };
    // The first checkpoint is written soon after the start.
    thread::sleep(Duration::from_secs(1));
    let len = checkpoint_len(&disk);
    broker.create_topic("orders", TopicOptions::new()).unwrap();
    broker.close().unwrap();
    assert_eq!(checkpoint_len(&disk), len);
    let _again = open_at(&network, 1, "1", &[], disk.clone());
    wait_for("checkpoint", || (checkpoint_len(&disk) > len).then_some(()));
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
    consumer.poll(PATIENCE).unwrap_err();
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
            .open_timeout(PATIENCE);
        let second = BrokerOptions::new()
            .cluster(cluster)
            .open_in(small.root())?;
        second
            .consumer()
            .assign([("orders", 0)])
            .build()?
            .poll(PATIENCE)
    };
    let error = read().unwrap_err();
    assert!(error.to_string().contains("disk is full"), "{error}");
}
