//! Calls that block for the leader, on a broker without a replica. The simulation cannot block.

use crate::broker::partition::{AtEnd, Condition, Partition, Route};
use crate::broker::replication::Done;
use crate::broker::topic::PartitionSource;
use crate::record::SealedBatch;
use crate::storage::log::{FetchLimits, Fetched, Log, OffsetQuery, Offsets, SharedOptions};
use crate::sys::receipt::{Pending, Receipt};
use crate::sys::wait::Watermark;
use crate::{
    Broker, Consumer, Durability, ErrorKind, Rebalance, Result, StartAt, Timestamp, Topic,
    TopicOptions,
};
use parking_lot::Mutex;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// Stands for the leader. It has the end of the log, or `None` while it does not respond. Its queue
/// is always full. If it has a watermark, its responses arrive when that reaches 1.
#[derive(Clone)]
struct Leader(Arc<Mutex<Option<u64>>>, Option<Arc<Watermark>>);

/// A response that arrives when the watermark reaches 1.
struct Late(Offsets, Arc<Watermark>);

impl Pending<Offsets> for Late {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<Offsets>> {
        Ok(self.1.wait(1, waker).then_some(self.0))
    }
}

/// A fetch that gets no response.
struct Unanswered;

impl Pending<Fetched> for Unanswered {
    fn finish(&self, _: u32, _: Option<&Waker>) -> Result<Option<Fetched>> {
        Ok(None)
    }
}

impl Leader {
    fn set_end(&self, end: Option<u64>) {
        *self.0.lock() = end;
    }
}

impl PartitionSource for Leader {
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        topic.routed_partition(partition, |_| Arc::new(self.clone()))
    }
}

impl Route for Leader {
    fn append(&self, _: SealedBatch, _: Condition, done: Arc<dyn Done>) -> Result<()> {
        done.done(Ok(0..1));
        Ok(())
    }

    fn wait_for_room(&self, _: Duration) -> Result<()> {
        Err(error!(BufferFull, "the queue is full"))
    }

    fn flush(&self) -> Receipt<()> {
        self.delete_records(0)
    }

    fn delete_records(&self, _: u64) -> Receipt<()> {
        Receipt::done(Ok(()))
    }

    fn replica(&self) -> Result<Option<Arc<Log>>> {
        Ok(None)
    }

    fn fetch(&self, _: u64, _: FetchLimits, _: AtEnd) -> Receipt<Fetched> {
        Receipt::pending(Arc::new(Unanswered), 0)
    }

    fn offsets(&self, _: OffsetQuery) -> Receipt<Offsets> {
        let end = *self.0.lock();
        let offsets = end.map(|end| Offsets {
            log_end: end,
            stable_end: end,
            ..Offsets::default()
        });
        if let (Some(offsets), Some(arrived)) = (offsets, &self.1) {
            return Receipt::pending(Arc::new(Late(offsets, arrived.clone())), 0);
        }
        Receipt::done(offsets.ok_or_else(|| error!(Unavailable, "there is no leader")))
    }

    fn is_responsive(&self) -> bool {
        true
    }

    fn timeout(&self) -> Duration {
        Duration::from_secs(1)
    }
}

/// A consumer that has last heard of its partition when that was empty.
fn consumer() -> Result<(Broker, Consumer, Leader)> {
    let mut options = Broker::options();
    options.shared = SharedOptions {
        cleanup: crate::storage::log::Cleanup::External,
        ..SharedOptions::default()
    };
    let broker = options.open_in_memory()?;
    let leader = Leader(Arc::new(Mutex::new(Some(0))), None);
    let orders = broker.create_topic("orders", TopicOptions::new())?;
    orders.set_source(Arc::new(leader.clone()));
    let billing = broker.consumer().group("billing");
    let consumer = billing.assign([("orders", 0)]).build()?;
    Ok((broker, consumer, leader))
}

#[test]
fn only_the_leader_can_call_a_commit_out_of_range() -> Result<()> {
    let (_broker, consumer, leader) = consumer()?;
    let refusal = || {
        let commit = consumer.commit_offsets([(("orders", 0), 5)]);
        commit.wait().unwrap_err().kind()
    };
    leader.set_end(None);
    assert_eq!(refusal(), ErrorKind::Unavailable);
    leader.set_end(Some(4));
    assert_eq!(refusal(), ErrorKind::OutOfRange);
    Ok(())
}

#[test]
fn a_consumer_that_does_not_know_the_end_reports_no_lag() -> Result<()> {
    let (_broker, consumer, leader) = consumer()?;
    leader.set_end(None);
    assert!(consumer.lag().is_empty());
    leader.set_end(Some(7));
    assert_eq!(consumer.lag(), [(("orders", 0).into(), 7)]);
    Ok(())
}

#[test]
fn a_seek_to_a_time_after_the_last_record_finds_the_present_end() -> Result<()> {
    let (_broker, mut consumer, leader) = consumer()?;
    leader.set_end(Some(7));
    consumer.seek(("orders", 0), StartAt::Time(Timestamp::from_millis(10)))?;
    assert_eq!(consumer.position(("orders", 0))?, 7);
    Ok(())
}

#[test]
fn the_sender_of_a_sealed_batch_decides_how_long_it_waits_for_room() -> Result<()> {
    let (broker, _, _) = consumer()?;
    let log = broker.topic("orders")?.partition(0)?;
    let full = log.wait_for_queue_room(Duration::ZERO).unwrap_err();
    assert_eq!(full.kind(), ErrorKind::BufferFull);
    let sealed = crate::storage::log::producer_state::tests::plain(&[("key", "value")]);
    let sent = log.append_sealed(sealed, Durability::Durable, Condition::None);
    sent.wait().map(drop)
}

#[cfg(feature = "http")]
#[tokio::test]
async fn the_console_does_not_take_an_outage_for_an_empty_log() {
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;

    let (broker, _consumer, leader) = consumer().unwrap();
    leader.set_end(None);
    let console = TowerToHyperService::new(crate::http::router(broker.clone()));
    for path in [
        "/records?topic=orders&partition=0",
        "/records?topic=orders&partition=0&from=5",
        "/content?topic=orders&partition=0&offset=5",
    ] {
        let request = axum::http::Request::get(path).body(axum::body::Body::empty());
        let status = console.call(request.unwrap()).await.unwrap().status();
        assert!(status.is_server_error(), "{path}: {status}");
    }
}

#[test]
fn a_partition_is_announced_when_its_position_is_known() -> Result<()> {
    let (broker, _, _) = consumer()?;
    let arrived = Arc::new(Watermark::default());
    let leader = Leader(Arc::new(Mutex::new(Some(7))), Some(arrived.clone()));
    let refunds = broker.create_topic("refunds", TopicOptions::new())?;
    refunds.set_source(Arc::new(leader));
    let shown = Arc::new(Mutex::new(Vec::<u64>::new()));
    let rewind = {
        let shown = shown.clone();
        move |event: Rebalance<'_>| {
            if let Rebalance::Assigned(positions) = event {
                shown
                    .lock()
                    .extend(positions.values_mut().map(std::mem::take));
            }
        }
    };
    let options = broker.consumer().group("audit").subscribe(["refunds"]);
    let mut member = options
        .start_at(StartAt::Latest)
        .on_rebalance(rewind)
        .build()?;
    member.poll(Duration::ZERO)?;
    assert_eq!(member.assignment().len(), 1);
    assert!(shown.lock().is_empty());
    arrived.increment();
    member.poll(Duration::ZERO)?;
    assert_eq!(*shown.lock(), [7]);
    assert_eq!(member.position(("refunds", 0))?, 0);
    Ok(())
}

#[test]
fn the_removal_of_an_unknown_broker_fails_also_after_an_election() {
    for is_member in [true, false] {
        let responses = Mutex::new(vec![ErrorKind::NotFound, ErrorKind::Unavailable]);
        let remove = || {
            let kind = responses.lock().pop().unwrap();
            std::future::ready(Err(crate::Error::new(kind, String::new())))
        };
        let removal =
            crate::cluster::controller::until_removed(is_member, Duration::from_secs(4), remove);
        let mut runtime = crate::cluster::sim_runtime::Runtime::with_seed(1);
        let result = openraft::AsyncRuntime::block_on(&mut runtime, removal);
        let error = result.err().map(|error| error.kind());
        assert_eq!(error, (!is_member).then_some(ErrorKind::NotFound));
    }
}
