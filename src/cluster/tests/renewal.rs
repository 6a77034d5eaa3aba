//! The replica of a partition is replaced while a program uses it.

use crate::broker::partition::{AtEnd, Condition, Partition, Route};
use crate::broker::replication::Done;
use crate::broker::topic::{PartitionSource, WeakTopic};
use crate::record::SealedBatch;
use crate::storage::log::{FetchLimits, Fetched, Log, OffsetQuery, Offsets, SharedOptions};
use crate::support::TempDir;
use crate::sys::receipt::Receipt;
use crate::{Broker, Durability, ErrorKind, Record, Result, StartAt, Topic, TopicOptions};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::thread;
use std::time::Duration;

/// Stands for the other brokers. They collect batches, and never respond.
#[derive(Clone, Default)]
struct Others {
    batches: Arc<Mutex<Vec<SealedBatch>>>,
    /// What another thread does the next time that a caller waits for room.
    meanwhile: Arc<Mutex<Option<Action>>>,
}

type Action = Box<dyn FnOnce() -> Result<()> + Send>;

impl PartitionSource for Others {
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        topic.routed_partition(partition, |topic| Arc::new(ToOthers(self.clone(), topic)))
    }
}

struct ToOthers(Others, WeakTopic);

impl Route for ToOthers {
    fn append(&self, batch: SealedBatch, _: Condition, _: Arc<dyn Done>) -> Result<()> {
        self.0.batches.lock().push(batch);
        Ok(())
    }

    fn wait_for_room(&self, _: Duration) -> Result<()> {
        let act = self.0.meanwhile.lock().take();
        act.map_or(Ok(()), |act| act())
    }

    fn flush(&self) -> Receipt<()> {
        self.delete_records(0)
    }

    fn delete_records(&self, _: u64) -> Receipt<()> {
        unreachable!("no test deletes records")
    }

    fn replica(&self) -> Result<Option<Arc<Log>>> {
        self.1.upgrade()?.log(0).map(Some)
    }

    fn fetch(&self, _: u64, _: FetchLimits, _: AtEnd) -> Receipt<Fetched> {
        unreachable!("the replica has all records")
    }

    fn offsets(&self, _: OffsetQuery) -> Receipt<Offsets> {
        unreachable!("the route is not responsive")
    }

    fn is_responsive(&self) -> bool {
        false
    }

    fn timeout(&self) -> Duration {
        Duration::ZERO
    }
}

fn orders() -> Result<(Broker, Topic, Others)> {
    let mut options = Broker::options();
    options.shared = SharedOptions {
        cleanup: crate::storage::log::Cleanup::External,
        ..SharedOptions::default()
    };
    let (broker, others) = (options.open_in_memory()?, Others::default());
    let orders = broker.create_topic("orders", TopicOptions::new())?;
    orders.set_source(Arc::new(others.clone()));
    Ok((broker, orders, others))
}

#[test]
fn handles_go_on_with_the_new_replica() -> Result<()> {
    let (_broker, orders, _) = orders()?;
    let log = orders.partition(0)?;
    let mut reader = log.read(0);
    assert!(reader.next().is_none());
    orders.renew_log(0, 7)?;
    Partition::local(orders.log(0)?)
        .append([Record::new("42")])
        .wait()?;
    assert_eq!(log.log_start_offset()..log.log_end_offset(), 7..8);
    assert_eq!(
        reader.next().unwrap().unwrap_err().kind(),
        ErrorKind::OutOfRange
    );
    assert!(reader.has_missed_any());
    reader.seek(7);
    assert_eq!(reader.next().unwrap()?.len(), 1);
    Ok(())
}

#[test]
fn a_flush_finds_a_record_that_has_waited() -> Result<()> {
    let (broker, orders, others) = orders()?;
    let producer = broker.producer().linger(Duration::from_secs(60)).build()?;
    let (topic, same_producer) = (orders.clone(), producer.clone());
    *others.meanwhile.lock() = Some(Box::new(move || {
        topic.renew_log(0, 0)?;
        same_producer.send(&topic, Record::new("faster")).map(drop)
    }));
    producer.send(&orders, Record::new("slower"))?;
    drop(producer.flush());
    let has_it = |sealed: &SealedBatch| {
        sealed
            .batch()
            .bytes
            .windows(6)
            .any(|bytes| bytes == b"slower")
    };
    assert!(others.batches.lock().iter().any(has_it));
    Ok(())
}

#[test]
fn a_consumer_seeks_in_the_new_replica() -> Result<()> {
    let (broker, orders, _) = orders()?;
    let mut consumer = broker.consumer().assign([("orders", 0)]).build()?;
    consumer.poll(Duration::ZERO)?;
    orders.renew_log(0, 7)?;
    consumer.seek(("orders", 0), StartAt::Latest)?;
    assert_eq!(consumer.position(("orders", 0))?, 7);
    Ok(())
}

#[test]
fn the_lag_of_a_paused_partition_is_that_of_the_new_replica() -> Result<()> {
    let (broker, orders, _) = orders()?;
    let mut consumer = broker.consumer().assign([("orders", 0)]).build()?;
    consumer.pause(("orders", 0))?;
    orders.renew_log(0, 7)?;
    consumer.poll(Duration::ZERO)?;
    assert_eq!(consumer.lag(), [(("orders", 0).into(), 7)]);
    Ok(())
}

#[test]
fn the_next_topic_with_the_same_name_keeps_its_records() -> Result<()> {
    // A real directory is found by its name.
    let directory = TempDir::new();
    let broker = Broker::open(&directory)?;
    let old = broker.create_topic("orders", TopicOptions::new())?;
    broker.delete_topic("orders")?;
    broker
        .create_topic("orders", TopicOptions::new())?
        .partition(0)?
        .append([Record::new("42")])
        .wait()?;
    assert_eq!(old.renew_log(0, 0).unwrap_err().kind(), ErrorKind::NotFound);
    broker.close()?;
    assert_eq!(
        Broker::open(&directory)?
            .topic("orders")?
            .partition(0)?
            .log_end_offset(),
        1
    );
    Ok(())
}

#[test]
fn a_waker_can_open_the_new_replica() -> Result<()> {
    struct Opening(Topic, crossbeam_channel::Sender<u64>);
    impl Wake for Opening {
        fn wake(self: Arc<Self>) {
            self.1
                .send(self.0.partition(0).unwrap().log_end_offset())
                .unwrap();
        }
    }
    let (broker, orders, _) = orders()?;
    let (sender, ends) = crossbeam_channel::unbounded();
    let waker = Waker::from(Arc::new(Opening(orders.clone(), sender)));
    assert!(
        !orders
            .partition(0)?
            .poll_readable(0, Durability::Written, &waker)?
    );
    thread::spawn(move || broker.topic("orders")?.renew_log(0, 7));
    assert_eq!(ends.recv_timeout(Duration::from_secs(10)), Ok(7));
    Ok(())
}

#[test]
fn a_replica_without_a_directory_is_replaced() -> Result<()> {
    // What a crash during an earlier replacement has left.
    for left_over in [None, Some("0~new"), Some("0~old")] {
        let (broker, orders, _) = orders()?;
        let directory = broker.owned_directory()?.0.open_directory("orders")?;
        left_over
            .map(|name| directory.create_directory(name))
            .transpose()?;
        directory.remove_directory("0")?;
        // An empty partition would hide that records are missing.
        let error = orders.partition(0).unwrap_err();
        assert!(
            error.kind() == ErrorKind::Corrupt
                && error.to_string().contains("its directory is missing"),
            "{error}"
        );
        orders.renew_log(0, 7)?;
        assert_eq!(orders.partition(0)?.log_end_offset(), 7);
    }
    Ok(())
}

#[test]
fn old_replicas_are_freed_and_their_errors_kept() -> Result<()> {
    let (broker, orders, _) = orders()?;
    let log = orders.partition(0)?;
    drop(log.append([Record::new(&vec![7; 2 << 20])]));
    let old = Arc::downgrade(&orders.log(0)?);
    orders.renew_log(0, 0)?;
    // The background thread may be at work on it.
    crate::support::wait::wait_until("the old log is freed", || old.strong_count() == 0);
    assert_eq!(broker.close().unwrap_err().kind(), ErrorKind::TooLarge);
    Ok(())
}
