//! Each broker can read all that was acknowledged, and shows nothing stale as current.

use crate::servers::{open, three};
use crate::support::delay::let_expire;
use crate::support::wait::{spawn_until_blocked, wait_for};
use annals::disk::SimDisk;
use annals::{ErrorKind, Record, Result, TopicOptions};
use std::sync::atomic::Ordering;
use std::time::Duration;

#[test]
fn each_broker_knows_the_end_that_another_one_has_acknowledged() -> Result<()> {
    let (_network, servers) = three();
    servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())?;
    let topics: Vec<_> = servers
        .iter()
        .map(|server| wait_for("topic", || server.broker.topic("orders").ok()))
        .collect();
    let consumer = servers[0]
        .broker
        .consumer()
        .group("billing")
        .assign([("orders", 0)])
        .build()?;
    consumer.commit().wait()?;
    for round in 0..60 {
        let log = topics[round % 3].partition(0)?;
        let end = log.append([Record::new("42")]).wait()?.next_offset();
        let other = topics[(round + 1 + round / 30) % 3].partition(0)?;
        match round % 4 {
            0 => assert_eq!(consumer.lag()[0].1, end),
            1 => assert_eq!(
                servers[0].broker.describe_group("billing")?.partitions[0].lag(),
                Some(end)
            ),
            _ => {
                assert_eq!(other.log_end_offset(), end);
                assert_eq!(other.read(end - 1).next().unwrap()?.len(), 1);
            }
        }
    }
    Ok(())
}

/// Its replica cannot tell what the other brokers have acknowledged meanwhile.
#[test]
fn a_table_is_not_updated_while_its_broker_is_cut_off() -> Result<()> {
    let (_network, servers) = three();
    let prices = servers[0]
        .broker
        .create_topic("prices", TopicOptions::new())?;
    let mut table = annals::Table::open(&prices)?;
    servers[0].is_silent.store(true, Ordering::Relaxed);
    let (updating, watch) = spawn_until_blocked(move || table.update());
    // After two seconds, other calls make do with the last known offsets.
    let_expire(Duration::from_secs(3));
    watch.wait_until_blocked();
    assert!(!updating.is_finished());
    servers[0].is_silent.store(false, Ordering::Relaxed);
    updating.join().unwrap()
}

#[test]
fn a_broker_reads_more_than_fits_on_its_disk() {
    let (network, servers) = three();
    let fourth = open(&network, 4, SimDisk::new(4));
    let shard = wait_for("fair share", || {
        let shards = servers[0].cluster.describe().unwrap().shards;
        let (here, elsewhere): (Vec<_>, Vec<_>) =
            shards.iter().partition(|shard| shard.brokers.contains(&4));
        (here.len() == 2 && shards.iter().all(|shard| !shard.is_moving))
            .then(|| elsewhere[0].number)
    });
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new().partitions(3))
        .unwrap();
    let partition = (0..3)
        .find(|partition| 1 + (orders.id() as u32).wrapping_add(*partition) % 3 == shard)
        .unwrap();
    let producer = servers[0].broker.producer().build().unwrap();
    for _ in 0..8 {
        producer
            .send_to(&orders, partition, Record::new(&vec![7; 500_000]))
            .unwrap()
            .wait()
            .unwrap();
    }
    wait_for("topic", || fourth.broker.topic("orders").ok());
    fourth.disk.set_budget(fourth.disk.used_bytes() + (1 << 20));
    let mut consumer = fourth
        .broker
        .consumer()
        .assign([("orders", partition)])
        .build()
        .unwrap();
    let mut count = 0;
    wait_for("records", || {
        count += consumer.poll(Duration::from_millis(100)).unwrap().len();
        (count == 8).then_some(())
    });
    let log = fourth
        .broker
        .topic("orders")
        .unwrap()
        .partition(partition)
        .unwrap();
    assert_eq!(
        log.read(3)
            .map(|records| records.unwrap().len())
            .sum::<usize>(),
        5
    );
    assert_eq!(
        log.last_record()
            .unwrap()
            .unwrap()
            .first()
            .unwrap()
            .offset(),
        7
    );
    assert_eq!(
        log.offset_for_time(annals::Timestamp::from_millis(0))
            .unwrap(),
        Some(0)
    );
    assert_eq!(
        log.read(9).next().unwrap().unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    let stats = log.stats().unwrap();
    assert_eq!((stats.log_end_offset, stats.disk_bytes), (8, 0));
    assert_eq!(log.verify().unwrap_err().kind(), ErrorKind::Unavailable);
}
