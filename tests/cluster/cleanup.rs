//! How the replicas remove records together.

use crate::detach::kill;
use crate::servers::{open, three};
use crate::support::wait::{wait_for, wait_until};
use annals::cluster::{Cluster, MemoryNetwork};
use annals::{Broker, Compaction, ErrorKind, Record, Result, Retention, Table, TopicOptions};
use std::time::Duration;

/// The keys of all records that a broker has in `prices`, with a `-` for a tombstone.
fn keys(broker: &Broker) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    for records in broker.topic("prices")?.partition(0)?.read(0) {
        for record in &records? {
            let sign = if record.is_tombstone() { "-" } else { "" };
            keys.push(format!("{sign}{}", record.key().unwrap().escape_ascii()));
        }
    }
    Ok(keys)
}

#[test]
fn the_purge_of_markers_stops_no_reader() -> Result<()> {
    let (_network, servers) = three();
    let options = TopicOptions::new().compaction(Compaction::ByKey(Duration::from_secs(1)));
    let broker = &servers[0].broker;
    let prices = broker.create_topic("prices", options)?;
    let log = prices.partition(0)?;
    for key in ["apple", "pear"] {
        log.append([Record::new("1").key(key)]).wait()?;
    }
    let mut slow = log.read(0).until(1);
    assert_eq!(slow.next().unwrap()?.len(), 1);
    let mut producer = (broker.transactional_producer("shop").buffer_bytes(0)).build()?;
    for _ in 0..20 {
        let mut transaction = producer.begin()?;
        transaction.send(&prices, Record::new("2").key("plum"))?;
        transaction.abort()?;
    }
    let end = log.log_end_offset();
    let mut compacted = Vec::new();
    for server in &servers {
        let log = wait_for("topic", || server.broker.topic("prices").ok()).partition(0)?;
        let stats = || log.stats().ok().filter(|it| it.log_end_offset == end);
        wait_for("copy", stats);
        log.compact()?;
        compacted.push((log.stats()?.disk_bytes, log));
    }
    for (bytes, log) in compacted {
        // A marker takes more than 80 bytes, and the last five stay.
        let is_purged = || log.stats().is_ok_and(|it| it.disk_bytes < bytes - 14 * 80);
        wait_for("purge", || is_purged().then_some(()));
        assert_eq!(log.last_stable_offset(), end);
    }
    assert_eq!(slow.until(u64::MAX).next().unwrap()?.len(), 1);
    assert_eq!(keys(broker)?, ["apple", "pear"]);
    Ok(())
}

#[test]
fn tombstones_are_removed_when_all_replicas_have_them() -> Result<()> {
    let (network, mut servers) = three();
    let options = TopicOptions::new().compaction(Compaction::ByKey(Duration::from_secs(1)));
    let broker = servers[0].broker.clone();
    let prices = broker.create_topic("prices", options)?;
    let log = prices.partition(0)?;
    for key in ["apple", "pear"] {
        log.append([Record::new("1").key(key)]).wait()?;
    }
    let mut table = Table::open(&prices)?;
    let mut slow = log.read(0).until(1);
    assert_eq!(slow.next().unwrap()?.len(), 1);

    let away = kill(servers.remove(2));
    log.append([Record::tombstone().key("apple")]).wait()?;
    log.append([Record::new("2").key("plum")]).wait()?;
    let compact = |broker: &Broker| {
        let log = wait_for("topic", || broker.topic("prices").ok()).partition(0)?;
        wait_for("copy", || {
            (log.stats().ok()?.log_end_offset == 4).then_some(())
        });
        log.compact()
    };
    servers.iter().try_for_each(|it| compact(&it.broker))?;
    // In each round, a leader deletes expired records and then purges old tombstones. So a whole
    // round lies between two deletions. This topic has a partition in each shard.
    let options = TopicOptions::new().retention(Retention::Age(Duration::from_secs(1)));
    let rounds = broker.create_topic("rounds", options.partitions(3))?;
    for round in 1..=2 {
        let logs = [0, 1, 2].map(|number| rounds.partition(number).unwrap());
        for log in &logs {
            log.append([Record::new("42")]).wait()?;
        }
        wait_until("the records have expired", || {
            logs.iter().all(|log| log.log_start_offset() == round)
        });
    }
    compact(&broker)?;
    assert_eq!(keys(&broker)?, ["pear", "-apple", "plum"]);

    servers.push(open(&network, 3, away));
    compact(&servers[2].broker)?;
    for server in &servers {
        wait_for("purge", || {
            (keys(&server.broker).ok()? == ["pear", "plum"]).then_some(())
        });
    }
    let error = slow.until(u64::MAX).next().unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::OutOfRange);
    table.update()?;
    assert_eq!((table.latest("apple"), table.len()), (None, 2));

    // An offset that is committed now stays valid on another broker.
    broker.reset_group_offsets("shop", [(("prices", 0), 2)])?;
    let other = &servers[1].broker;
    wait_for("commit", || other.describe_group("shop").ok());
    let mut consumer = other
        .consumer()
        .group("shop")
        .assign([("prices", 0)])
        .build()?;
    let records = consumer.poll(Duration::from_secs(30))?;
    assert_eq!(records.first().unwrap().key(), Some(&b"plum"[..]));
    Ok(())
}

#[test]
fn the_limit_of_one_broker_deletes_old_records_everywhere_and_then_refuses_appends() -> Result<()> {
    const LIMIT: u64 = 1 << 20;
    let network = MemoryNetwork::new();
    let mut brokers = Vec::new();
    for (number, limit) in (1..).zip([u64::MAX, u64::MAX, LIMIT]) {
        let address = number.to_string();
        let cluster = Cluster::new(number, &address, network.transport(&address)).peers(["1"]);
        let options = Broker::options().cluster(cluster).disk_bytes_max(limit);
        brokers.push(options.open_in_memory()?);
    }
    let (writer, limited) = (&brokers[0], &brokers[2]);
    let taken = || -> u64 {
        let stats = limited.stats().unwrap().into_iter();
        stats.map(|(_, stats)| stats.unwrap().disk_bytes).sum()
    };
    let record = [7; 32 << 10];

    let options = TopicOptions::new().retention(Retention::Age(Duration::from_secs(3600)));
    let events = writer.create_topic("events", options)?.partition(0)?;
    for _ in 0..100 {
        events.append([Record::new(&record)]).wait()?;
    }
    wait_for("deletion", || {
        (events.log_start_offset() >= 68 && taken() < LIMIT).then_some(())
    });
    assert!(events.log_start_offset() < 100);

    let orders = writer
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?;
    let append = || orders.append([Record::new(&record)]).wait();
    let error = wait_for("refusal", || append().err());
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(taken() >= LIMIT && orders.log_start_offset() == 0);
    orders.delete_records(orders.log_end_offset())?;
    wait_for("room", || append().ok());
    Ok(())
}
