//! Brokers read partitions of which they have no replica, or one that is behind or goes away.

use super::*;
use crate::broker::partition::{Condition, Reader};
use crate::storage::log::{FetchLimits, OffsetQuery};
use crate::storage::settings::Compaction;
use crate::{Durability, Records, StartAt, Table};

/// Reads on until the reader has reached `end`.
pub(super) async fn read_to(reader: &mut Reader, end: u64) -> Vec<Records> {
    let (mut found, deadline) = (Vec::new(), Types::now() + Duration::from_secs(30));
    while reader.next_offset() < end {
        assert!(Types::now() < deadline, "{reader:?} has not reached {end}");
        match reader.try_next().unwrap() {
            Some(records) => found.push(records),
            None => sleep(1).await,
        }
    }
    found
}

fn offsets(records: &[Records]) -> Vec<u64> {
    records.iter().flatten().map(|one| one.offset()).collect()
}

impl World {
    fn partition(&self, number: u32, topic: &str) -> Partition {
        let topic = self.broker(number).topic(topic).unwrap();
        topic.partition(0).unwrap()
    }
}

#[test]
fn a_broker_that_reads_gets_no_replica() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        let options = world.broker(target).consumer().assign([("orders", 0)]);
        let consumer = Mutex::new(options.build().unwrap());
        let poll = || consumer.lock().poll(Duration::ZERO).unwrap().len();
        until("the old record is here", || poll() == 1).await;
        sleep(20_300).await;
        assert_eq!(poll(), 0);
        sleep(50).await;
        // The fetch waits at the leader, so a new record needs no further round.
        world.append_to_all("orders", 2).await;
        sleep(50).await;
        assert_eq!(poll(), 2);
        assert!(world.node(target).shards.get(2).is_none());
        let log = world.broker(target).topic("orders").unwrap().log(0);
        assert_eq!(log.unwrap().bounds.end(), 0);
    });
}

#[test]
fn a_consumer_without_a_replica_begins_where_it_is_told_to() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        let log = world.partition(target, "orders");
        for millis in [10, 20] {
            let record = Record::new("42").timestamp(Timestamp::from_millis(millis));
            log.append([record]).await.unwrap();
        }
        let time = StartAt::Time(Timestamp::from_millis(15));
        for (start, first) in [(time, 2), (StartAt::Latest, 3)] {
            let options = world.broker(target).consumer().assign([("orders", 0)]);
            let mut consumer = options.start_at(start).build().unwrap();
            sleep(100).await;
            consumer.poll(Duration::ZERO).unwrap();
            assert_eq!(consumer.position(("orders", 0)).unwrap(), first);
        }
    });
}

#[test]
fn offsets_cover_what_another_broker_has_acknowledged() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        assert!(world.node(3).shards.get(2).unwrap().raft.is_leader());
        sleep(300).await;
        let behind = world.partition(2, "orders");
        // The entries for the replica on broker 2 are stuck on their link.
        let stuck = Types::now() + Duration::from_secs(20);
        let link = ("3".into(), "2".into());
        world.net.0.lock().slow.insert(link, stuck);
        world.append_to_all("orders", 4).await;
        let bounds = behind.bounds();
        assert_eq!(bounds.start..bounds.end, 0..1);
        let offsets = behind.offsets(OffsetQuery::Ends, Durability::Durable);
        assert_eq!(offsets.await.unwrap().log_end, 5);
        // A reader goes on to the end that was reported.
        let found = read_to(&mut behind.read(0), 5).await;
        assert_eq!(self::offsets(&found), [0, 1, 2, 3, 4]);
        let log = world.broker(2).topic("orders").unwrap().log(0);
        assert_eq!(log.unwrap().bounds.end(), 1);
    });
}

/// A client that is told so would reset its position.
#[test]
fn a_deposed_leader_calls_no_offset_out_of_range() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        assert!(world.node(3).shards.get(2).unwrap().raft.is_leader());
        let (old, epoch) = (world.partition(3, "orders"), || {
            world.broker(1).leaders().unwrap().shards[&2].epoch
        });
        let epoch_before = epoch();
        world.cut_off(3);
        world.append_to_all("orders", 4).await;
        let fetch = old.fetch(3, FetchLimits::about(1000));
        let offsets = old.offsets(OffsetQuery::Ends, Durability::Durable);
        sleep(2500).await;
        let leader = |number| world.broker(number).leaders().unwrap().shards[&2].leader;
        assert_eq!(leader(3), None);
        assert!(matches!(leader(1), Some(1 | 2)) && epoch() > epoch_before);
        world.net.0.lock().cut.clear();
        assert_eq!(fetch.await.unwrap().log_end, 5);
        assert_eq!(offsets.await.unwrap().log_end, 5);
        let beyond = old.fetch(6, FetchLimits::about(1000)).await;
        assert_eq!(beyond.unwrap_err().kind(), ErrorKind::OutOfRange);
    });
}

#[test]
fn a_batch_passes_unchanged_through_a_broker_without_a_replica() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        let Command::Append { batch, .. } = append(ORDERS, 0) else {
            unreachable!()
        };
        let log = world.partition(target, "orders");
        let sealed = log
            .seal(&batch, crate::record::ClientLimits::DEFAULT)
            .unwrap();
        let stored = log.append_sealed(sealed, Durability::Durable, Condition::None);
        assert_eq!(stored.await.unwrap().offset(), 1);
        let fetched = log.fetch(2, FetchLimits::about(1)).await.unwrap();
        // Only the offset and the leader epoch are new.
        assert_eq!(fetched.batches[16..], batch[16..]);
        let [near, far] = [1, target].map(|number| world.broker(number).leaders().unwrap());
        assert_eq!(near.shards[&2], far.shards[&2]);
        assert!(far.shards[&2].leader.is_some());
    });
}

#[test]
fn a_reader_misses_no_tombstone_when_its_replica_goes_and_comes() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let settings = TopicOptions::new()
            .segment_bytes_max(4 << 10)
            .compaction(Compaction::ByKey(Duration::from_secs(1)));
        // Its partition 0 belongs to shard 2.
        let (name, settings) = ("prices".into(), settings.to_text(4));
        let create = Command::CreateTopic { name, settings };
        world.node(source).context.submit(create).await.unwrap();
        let log = world.partition(source, "prices");
        log.append([Record::new("1").key("apple")]).await.unwrap();
        let topic = world.broker(source).topic("prices").unwrap();
        let (mut table, mut reader) = (Table::open(&topic).unwrap(), log.read(0));
        assert_eq!(offsets(&read_to(&mut reader, 1).await), [0]);

        let controller = world.node(source).controller.clone();
        controller.move_replica(2, source, target).await.unwrap();
        let has_replica = || world.node(source).shards.has_replica(2);
        until("the replica is gone", || !has_replica()).await;
        log.append([Record::tombstone().key("apple")])
            .await
            .unwrap();
        for _ in 0..20 {
            let record = Record::new(&[7; 1000]).key("pear");
            log.append([record]).await.unwrap();
        }
        // No program has opened the partition on these brokers.
        (1..=4).for_each(|number| world.compact(number));
        let found = offsets(&read_to(&mut reader, 22).await);
        assert!(found[0] == 1 && found[1] > 10, "{found:?}");

        controller.move_replica(2, target, source).await.unwrap();
        until("the replica is back", has_replica).await;
        // The new replica may have copied a log in which later records had replaced this one.
        let mut early = log.read(2);
        early.next_before(3).unwrap();
        assert_eq!(early.replaced_to(), 22);
        log.append([Record::new("2").key("plum")]).await.unwrap();
        assert_eq!(reader.next().unwrap().unwrap().len(), 1);
        table.update().unwrap();
        assert_eq!((table.latest("apple"), table.len()), (None, 2));
    });
}

#[test]
fn a_waiting_reader_hears_that_its_topic_was_deleted() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        let reader = world.partition(target, "orders").read(1);
        let waiting = Types::spawn(reader.readable());
        sleep(3000).await;
        let deletion = delete("orders", ORDERS);
        world.node(1).context.submit(deletion).await.unwrap();
        let woken = Types::timeout(Duration::from_secs(3), waiting).await;
        let error = woken.unwrap().unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed);
    });
}

#[test]
fn a_waiting_reader_turns_to_the_leader_if_its_replica_cannot_be_deleted() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        // Its partition 0 belongs to shard 2, and is emptied after that of `orders`.
        let node = world.node(source);
        node.context.submit(create("prices", 4)).await.unwrap();
        let log = world.partition(source, "prices");
        let waiting = Types::spawn(log.read(0).readable());
        let orders = world.disk(source).root().open_directory("orders").unwrap();
        orders.create("0~new").unwrap();
        node.controller
            .move_replica(2, source, target)
            .await
            .unwrap();
        until("the replica is gone", || !node.shards.has_replica(2)).await;
        log.append([Record::new("42")]).await.unwrap();
        let woken = Types::timeout(Duration::from_secs(3), waiting).await;
        woken.unwrap().unwrap().unwrap();
    });
}

/// A forked child is in this state. No thread would ever send its commands.
#[test]
fn a_process_that_does_not_own_the_directory_sends_nothing() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let log = world.partition(1, "orders");
        let sealed = crate::storage::log::producer_state::tests::plain(&[("key", "value")]);
        world.broker(1).owned_directory().unwrap().1.release();
        let sent = log.append_sealed(sealed, Durability::Durable, Condition::None);
        let at_once = sent.finish(Some(std::task::Waker::noop()));
        assert_eq!(at_once.unwrap_err().kind(), ErrorKind::Closed);
        assert_eq!(log.delete_records(1).unwrap_err().kind(), ErrorKind::Closed);
    });
}

/// The simulation cannot block for a response, so no leader responds in time.
#[test]
fn a_broker_that_does_not_know_the_end_reports_no_lag() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let options = world.broker(source).consumer().group("billing");
        let consumer = options.assign([("orders", 0)]).build().unwrap();
        consumer.commit_offsets([(("orders", 0), 0)]).await.unwrap();
        sleep(300).await;
        let lags = [source, target].map(|number| {
            let group = world.broker(number).describe_group("billing").unwrap();
            group.partitions[0].lag()
        });
        assert_eq!(lags, [Some(1), None]);
    });
}

#[test]
fn the_fetches_of_a_consumer_share_its_limit() {
    const WIDE: u32 = 64;
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        // Its partition 0 belongs to shard 2.
        let settings = TopicOptions::new().partitions(WIDE).to_text(4);
        let name = "wide".into();
        let create = Command::CreateTopic { name, settings };
        world.node(target).context.submit(create).await.unwrap();
        let log = world.partition(target, "wide");
        for _ in 0..40 {
            log.append([Record::new(&[7; 1000])]).await.unwrap();
        }
        let options = world.broker(target).consumer().poll_bytes_max(1 << 20);
        let options = options.assign((0..WIDE).map(|partition| ("wide", partition)));
        let mut consumer = options.build().unwrap();
        let mut counts = Vec::new();
        for _ in 0..20 {
            sleep(100).await;
            counts.push(consumer.poll(Duration::ZERO).unwrap().len());
        }
        assert_eq!(counts.iter().sum::<usize>(), 40);
        assert!(counts.iter().all(|count| *count <= 16), "{counts:?}");
    });
}

#[test]
fn an_election_does_not_lengthen_the_wait_for_a_lost_response() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (_, target) = world.add_broker().await;
        let replicas = [1, 3, 4];
        let link = |from: u32, to: u32| (from.to_string(), to.to_string());
        let between = replicas.map(|from| replicas.map(|to| link(from, to)));
        world.net.0.lock().cut.extend(between.into_iter().flatten());
        world.restart(&replicas, SimDisk::after_kill).await;
        // The next transfer of leadership, which ends any wait, is far off then.
        sleep(5000).await;
        // Without a leader, each attempt fails at once.
        let log = world.partition(target, "orders");
        let fetch = log.fetch(0, FetchLimits::about(1000));
        sleep(1000).await;

        world.net.0.lock().cut.clear();
        let replica = |number| world.node(number).shards.get(2);
        let leads = |number: &u32| replica(*number).is_some_and(|it| it.raft.is_leader());
        until("there is a leader", || replicas.iter().any(leads)).await;
        // The first response of the new leader is lost.
        world.net.0.lock().copy_delay = 60_000;
        sleep(300).await;
        world.net.0.lock().copy_delay = 0;

        let fetched = Types::timeout(Duration::from_secs(3), fetch).await;
        assert_eq!(fetched.expect("it is repeated").unwrap().log_end, 1);
    });
}
