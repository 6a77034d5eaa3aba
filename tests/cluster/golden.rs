//! The directories of a cluster of an earlier version are read, and can be used further.

use crate::support::golden;
use crate::support::wait::wait_until;
use annals::cluster::{Cluster, MemoryNetwork};
use annals::{Broker, CommittedOffset, Partition, Record, Result, Retention, TopicOptions};
use std::path::Path;
use std::thread;

const PARTITION_COUNT: u32 = 3;

fn options() -> TopicOptions {
    let options = TopicOptions::new().partitions(PARTITION_COUNT);
    options.retention(Retention::Bytes(1 << 30))
}

fn commit() -> CommittedOffset {
    CommittedOffset::new(1).metadata("invoice 17")
}

/// Opening returns when the brokers have found each other, so all three are opened at once.
fn open(path: &Path) -> Result<Vec<Broker>> {
    let network = MemoryNetwork::new();
    let open = |number: u32| {
        let address = number.to_string();
        let cluster = Cluster::new(number, &address, network.transport(&address));
        let options = Broker::options().cluster(cluster.peers(["1", "2", "3"]));
        options.open(path.join(address))
    };
    thread::scope(|scope| {
        let threads = [1, 2, 3].map(|number| scope.spawn(move || open(number)));
        threads.into_iter().map(|it| it.join().unwrap()).collect()
    })
}

/// The values of a replica, when it has `count` records.
fn values(log: &Partition, count: u64) -> Result<Vec<String>> {
    wait_until("the replica has all records", || {
        log.durable_offset() >= count
    });
    let mut values = Vec::new();
    for records in log.read(0) {
        let records = records?;
        let texts = records.iter().map(|it| String::from_utf8_lossy(it.value()));
        values.extend(texts.map(String::from));
    }
    Ok(values)
}

fn write(path: &Path) -> Result<()> {
    let brokers = open(path)?;
    brokers[0].create_topic("deleted", TopicOptions::new())?;
    brokers[0].delete_topic("deleted")?;
    let orders = brokers[0].create_topic("orders", options())?;
    for partition in 0..PARTITION_COUNT {
        for value in ["first".to_owned(), format!("of {partition}")] {
            orders
                .partition(partition)?
                .append([Record::new(&value)])
                .wait()?;
        }
    }
    let billing = brokers[0].consumer().group("billing");
    let billing = billing.assign([("orders", 2)]).build()?;
    billing.commit_offsets([(("orders", 2), commit())]).wait()?;
    drop(billing);
    brokers.iter().try_for_each(Broker::close)
}

#[test]
fn the_directories_of_a_cluster_stay_readable() -> Result<()> {
    let directory = golden::copy_of("cluster", write);
    let brokers = open(&directory)?;
    for partition in 0..PARTITION_COUNT {
        let log = brokers[0].topic("orders")?.partition(partition)?;
        assert_eq!(log.append([Record::new("new")]).wait()?.offset(), 2);
    }
    for broker in &brokers {
        assert_eq!(broker.topics()?, ["orders"]);
        let orders = broker.topic("orders")?;
        assert_eq!(orders.options(), options());
        for partition in 0..PARTITION_COUNT {
            let found = values(&orders.partition(partition)?, 3)?;
            assert_eq!(found, ["first", &format!("of {partition}"), "new"]);
        }
        let billing = broker.consumer().group("billing");
        let billing = billing.assign([("orders", 2)]).build()?;
        assert_eq!(billing.committed(("orders", 2))?, Some(commit()));
    }
    brokers.iter().try_for_each(Broker::close)
}
