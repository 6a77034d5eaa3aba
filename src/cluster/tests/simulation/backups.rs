//! Brokers are restored from backups, so the cluster has two histories.

use super::neighbours::assert_says;
use super::*;
use crate::cluster::Cluster;
use crate::cluster::replica_log::ReplicaLog;
use crate::record::place;

use crate::storage::settings::Compaction;

/// What a client does in one of the histories.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// Appends a batch with this many records to partition 0 of `orders`.
    Append(usize),
    /// Appends one record, if the partition ends at this offset.
    AppendIf(u64),
    CreateTopic(u128),
    AlterTopic,
    /// Deletes the records of partition 0 before this offset.
    DeleteRecords(u64),
    DeleteTopic,
}

impl World {
    async fn run_steps(&self, steps: &[Step], value: &str) {
        let log = self.log(1);
        for step in steps {
            match *step {
                Step::Append(count) => {
                    let records = vec![Record::new(value); count];
                    log.append(records).await.unwrap();
                }
                Step::AppendIf(end) => {
                    log.append_if(end, [Record::new(value)]).await.unwrap();
                }
                Step::CreateTopic(id) => self
                    .node(1)
                    .context
                    .submit(create("news", id))
                    .await
                    .unwrap(),
                Step::AlterTopic => {
                    let options = TopicOptions::new().partitions(PARTITIONS);
                    let command = Command::AlterTopic {
                        name: "orders".into(),
                        seen: options.to_text(ORDERS),
                        settings: options.partitions(3).to_text(ORDERS),
                    };
                    self.node(1).context.submit(command).await.unwrap();
                }
                Step::DeleteRecords(before) => self.delete_records(before).await,
                Step::DeleteTopic => self
                    .node(1)
                    .context
                    .submit(delete("orders", ORDERS))
                    .await
                    .unwrap(),
            }
        }
        sleep(300).await;
    }

    async fn delete_records(&self, before: u64) {
        let orders = self.broker(1).topic("orders").unwrap();
        let command = Command::DeleteRecords {
            topic_id: orders.id(),
            partition: 0,
            before,
        };
        let node = self.node(1);
        let proposals = node.context.proposals(orders.shard_of(0));
        proposals.submit(command, Arc::new(Detached)).unwrap();
        until("the records are deleted", || {
            self.log(1).log_start_offset() == before
        })
        .await;
    }

    pub(super) fn compact(&self, number: u32) {
        let servers = self.servers.lock();
        for _ in 0..10 {
            servers[&number].clock.advance(Duration::from_secs(60));
            servers[&number].broker.maintain();
        }
    }

    /// Partition 0 of `orders` on a broker.
    fn log(&self, number: u32) -> Partition {
        let orders = self.broker(number).topic("orders").unwrap();
        orders.open_partition(0).unwrap()
    }

    /// Stops these brokers, starts them from backups, and waits until they work.
    async fn restore<const N: usize>(&mut self, backups: [(u32, SimDisk); N]) {
        for (number, _) in &backups {
            self.stop(*number).await;
        }
        for (number, disk) in &backups {
            self.start(*number, disk.after_kill()).await;
        }
        for (number, _) in backups {
            self.entered(number).await.unwrap();
        }
    }

    /// Waits until a running broker has stopped its replica, and checks that nobody can use it.
    async fn assert_stops(&self, number: u32, text: &str) {
        let (broker, log) = (self.broker(number), self.log(number));
        until("the partition stops", || {
            log.read(0)
                .any(|read| read.is_err_and(|error| error.kind() == ErrorKind::Diverged))
        })
        .await;
        sleep(500).await;
        let orders = broker.topic("orders").unwrap();
        let consumer = broker.consumer().assign([("orders", 0)]).build();
        let errors = [
            log.read(0).next().unwrap().map(drop),
            log.append([Record::new("42")]).await.map(drop),
            orders.partition(0).map(drop),
            consumer.and_then(|mut consumer| consumer.poll(Duration::ZERO).map(drop)),
        ];
        for error in errors {
            assert_says(&error.unwrap_err(), ErrorKind::Diverged, text);
        }
        let stopped = log.stats().unwrap().health.stopped.unwrap();
        assert_says(&stopped.error, ErrorKind::Diverged, text);
    }
}

/// What the late backup of broker 3 has of the lost history, and how the broker gets the new one.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    /// The entries are behind its checkpoint, so the leader replaces them.
    Replay,
    /// Its checkpoint has them.
    Checkpoint,
    /// The leader has purged its journal, and sends a snapshot.
    Snapshot,
}

#[test]
fn a_broker_with_a_later_backup_than_the_others_does_not_open() {
    use Step::{AlterTopic, Append, AppendIf, CreateTopic, DeleteRecords, DeleteTopic};
    use Way::{Checkpoint, Replay, Snapshot};
    let other_records = "other records at offset 1";
    // The lost history, the new one, the way, and what the error says.
    let cases: [(&[Step], &[Step], _, _); 13] = [
        (&[Append(1)], &[Append(1)], Replay, other_records),
        (&[Append(3)], &[Append(2), Append(2)], Replay, other_records),
        (&[AppendIf(1)], &[AppendIf(1)], Replay, other_records),
        (&[Append(1)], &[], Replay, "ends at offset 2"),
        (&[CreateTopic(3)], &[], Replay, "not one of the cluster"),
        (
            &[CreateTopic(3)],
            &[CreateTopic(4)],
            Replay,
            "another topic",
        ),
        (&[AlterTopic], &[], Replay, "other options"),
        (&[DeleteTopic], &[], Replay, "lacks the topic orders"),
        (&[DeleteRecords(1)], &[], Replay, "starts at offset 1"),
        // The records that differ are deleted, so no batch can be compared.
        (
            &[Append(1), DeleteRecords(2)],
            &[Append(1)],
            Replay,
            "starts at offset 2",
        ),
        (&[Append(1)], &[Append(1)], Checkpoint, "committed here"),
        (&[Append(1)], &[Append(1)], Snapshot, other_records),
        (&[Append(1)], &[Append(1); 2], Snapshot, other_records),
    ];
    for (lost, new, way, text) in cases {
        println!("{lost:?}, {new:?}, {way:?}");
        Runtime::with_seed(1).block_on(async {
            let mut world = World::new(3, STORM, 0).await;
            world.entered(3).await.unwrap();
            let node = world.node(1);
            node.context.submit(create("orders", ORDERS)).await.unwrap();
            world.run_steps(&[Append(1)], "common").await;
            let early = [1, 2].map(|number| (number, world.disk(number).after_kill()));
            world.run_steps(lost, "lost").await;
            if way == Checkpoint {
                world.checkpoint(3);
            }
            let late = world.stop(3).await;
            world.restore(early).await;
            world.run_steps(new, "new").await;
            if way == Snapshot {
                // These fail, so they fill the journal and change no partition.
                let (log, large) = (world.log(1), vec![7; 5000]);
                for _ in 0..10 {
                    log.append_if(99, [Record::new(&large)]).await.unwrap_err();
                    sleep(300).await;
                }
            }
            let error = world.refusal(world.options(3), late).await;
            assert_says(&error, ErrorKind::Diverged, text);
        });
    }
}

#[test]
fn a_running_broker_stops_if_the_others_are_set_back() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let early = [1, 2].map(|number| (number, world.disk(number).after_kill()));
        world.run_steps(&[Step::Append(1); 3], "lost").await;
        world.cut_off(3);
        world.restore(early).await;
        world.net.0.lock().cut.clear();
        world.assert_stops(3, "which is committed here").await;
        world.append_to_all("orders", 1).await;
    });
}

/// The followers cannot tell which history is the right one, so their error must not lead the user
/// to wipe them.
#[test]
fn nothing_is_lost_if_the_broker_with_the_lost_history_becomes_the_leader() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let early = [1, 2].map(|number| (number, world.disk(number).after_kill()));
        // With these elections, the lost history has the higher terms.
        for number in [1, 2, 3].repeat(5) {
            world.cut_off(number);
            sleep(2000).await;
            world.net.0.lock().cut.clear();
            sleep(1000).await;
        }
        // If broker 1 were its last leader, it would resume that role, and broker 3 would stop.
        let (three, leader) = (world.node(3).shards.get(2).unwrap(), world.leader(2));
        if !three.raft.is_leader() {
            leader
                .raft
                .trigger()
                .transfer_leader(three.id)
                .await
                .unwrap();
            until("it leads", || three.raft.is_leader()).await;
        }
        drop((three, leader));
        world.run_steps(&[Step::Append(1)], "lost").await;
        let late = world.stop(3).await;
        world.restore(early).await;
        world.run_steps(&[Step::Append(2)], "new").await;
        let two = world.stop(2).await;
        world.start(3, late).await;
        world.assert_stops(1, "delete nothing").await;

        // The advice in the error helps.
        let stopped = [1, 3].map(|number| world.servers.lock().remove(&number).unwrap());
        for server in &stopped {
            server.node.shut_down().await;
        }
        world.start(1, stopped[0].disk.after_kill()).await;
        world.start(2, two).await;
        for number in [1, 2] {
            world.entered(number).await.unwrap();
            assert_eq!(world.log(number).log_end_offset(), 3);
        }
    });
}

/// Each replica compacts at its own pace, and the first records are older than the journal.
#[test]
fn compaction_and_deletion_make_no_healthy_replica_differ() {
    let records = |number: i64| {
        let time = |millis| Timestamp::from_millis(10 * number + millis);
        let own_key: &[u8] = [b"a", b"b", b"c", b"d", b"e"][number as usize % 5];
        [
            Record::new("42").key(own_key).timestamp(time(1)),
            Record::new(&[7; 900]).key("shared").timestamp(time(2)),
        ]
    };
    for seed in 0..size(1, 4, 100) {
        Runtime::with_seed(seed).block_on(async {
            let disk = SimDisk::new(seed);
            let alone = BrokerOptions::new().maintenance(Maintenance::Manual);
            let alone = alone.open_in(disk.root()).unwrap();
            let options = TopicOptions::new()
                .segment_bytes_max(4 << 10)
                .compaction(Compaction::ByKey(Duration::MAX));
            let log = alone
                .create_topic("orders", options)
                .unwrap()
                .partition(0)
                .unwrap();
            for number in 0..20 {
                log.append(records(number)).wait().unwrap();
            }
            log.delete_records(3).unwrap();
            log.truncate(37).unwrap();
            alone.maintain();
            alone.close().unwrap();

            let mut world = World::new(0, STORM, seed << 20).await;
            world.count = 3;
            for (number, disk) in (1..).zip([disk.after_kill(), SimDisk::new(2), SimDisk::new(3)]) {
                world.start(number, disk).await;
            }
            for round in 2..12 {
                for number in 1..=3 {
                    world.entered(number).await.unwrap();
                }
                let away = 2 + below(2) as u32;
                let image = after_crash(&world.disk(away));
                world.stop(away).await;
                for number in 0..1 + below(30) as i64 {
                    world
                        .log(1)
                        .append(records(100 * round + number))
                        .await
                        .unwrap();
                }
                if below(3) == 0 {
                    let log = world.log(1);
                    let before = log.log_start_offset().max(log.log_end_offset() - below(20));
                    world.delete_records(before).await;
                }
                for number in [1, 5 - away].into_iter().filter(|_| below(2) == 0) {
                    world.compact(number);
                }
                sleep(below(1000)).await;
                world.start(away, image).await;
                if below(2) == 0 {
                    sleep(below(1000)).await;
                    world.restart(&[1, 2, 3], after_crash).await;
                }
            }
            sleep(11_000).await;
            world
                .servers
                .lock()
                .values()
                .for_each(Server::assert_not_diverged);
        });
    }
}

/// Raft sees no difference then: the entries have the same log ids.
#[test]
fn a_broker_stops_if_a_leader_has_two_histories_in_one_term() {
    Runtime::with_seed(1).block_on(async {
        // Broker 2 has no vote, so broker 1 wins each election at once.
        let mut world = World::new(2, STORM, 0).await;
        world.entered(2).await.unwrap();
        let node = world.node(1);
        node.context.submit(create("orders", ORDERS)).await.unwrap();
        sleep(300).await;
        let backup = world.disk(1).after_kill();
        for value in ["lost", "new"] {
            world.cut_off(2);
            world.restore([(1, backup.clone())]).await;
            world.run_steps(&[Step::Append(1)], value).await;
            world.net.0.lock().cut.clear();
            until("the record is on 2", || world.log(2).log_end_offset() == 1).await;
        }
        world.assert_stops(2, "are not those of its leader").await;
    });
}

#[test]
fn a_broker_that_is_set_back_while_the_others_run_says_so() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let backup = world.disk(3).after_kill();
        world.append_to_all("orders", 1).await;
        sleep(300).await;
        world.stop(3).await;
        let error = world.refusal(world.options(3), backup).await;
        assert_says(&error, ErrorKind::Diverged, "it was set back");

        // The advice in the error helps.
        world.start(3, SimDisk::new(3)).await;
        world.entered(3).await.unwrap();
        world.assert_works().await;
    });
}

/// Its next proposals would have the numbers of earlier ones, and be taken for repeats.
#[test]
fn a_broker_notices_an_old_directory_also_if_no_peer_answers_at_its_start() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let backup = world.disk(3).after_kill();
        world.restart(&[3], SimDisk::after_kill).await;
        world.entered(3).await.unwrap();
        world.log(3).append([Record::new("42")]).await.unwrap();
        // Both others get the record, so that the next leader has it.
        sleep(300).await;
        world.stop(3).await;
        world.restart(&[1, 2], SimDisk::after_kill).await;
        let options = NodeOptions {
            peers: BTreeSet::new(),
            ..world.options(3)
        };
        let error = world.refusal(options, backup).await;
        assert_says(&error, ErrorKind::Diverged, "a later start");
    });
}

#[test]
fn compacted_batches_are_not_taken_for_other_ones() -> Result<()> {
    let clock = Clock::manual(Timestamp::from_millis(0));
    let broker = BrokerOptions::new()
        .clock(clock.clone())
        .maintenance(Maintenance::Manual)
        .open_in_memory()?;
    let options = TopicOptions::new()
        .segment_bytes_max(4 << 10)
        .compaction(Compaction::ByKey(Duration::MAX));
    let log = ReplicaLog(broker.create_topic("prices", options)?.log(0)?);
    // Each second batch keeps one of its records, and the others keep none.
    let append = |number: u64, leader_epoch| {
        let (mut batch, own_key) = (Batch::new(), (number / 2).to_string());
        batch.push(&Record::new(&[7; 500]).key("shared"));
        batch.push(&Record::new("42").key(&own_key));
        batch.finish(Timestamp::from_millis(0), TimestampSource::Producer)?;
        let framed = batch.framed(0);
        place(framed, 2 * number, leader_epoch);
        log.append(framed, None)
    };
    (0..30).try_for_each(|number| append(number, 1))?;
    for _ in 0..20 {
        clock.advance(Duration::from_secs(60));
        broker.maintain();
    }
    let counts = [0, 2].map(|offset| log.batch_summary(offset).unwrap().unwrap().count);
    assert_eq!(counts, [0, 1]);
    (0..30).try_for_each(|number| append(number, 1))?;
    assert_says(&append(1, 2).unwrap_err(), ErrorKind::Diverged, "offset 2");
    Ok(())
}

/// Each replica counts its own purges, and one that was copied after a purge has counted none.
#[test]
fn after_detaching_exactly_the_groups_that_have_missed_tombstones_are_told() {
    let consumer = |broker: &Broker, group: &str| {
        let options = broker.consumer().group(group).assign([("prices", 0)]);
        options
            .reset_below_start(crate::Reset::Error)
            .build()
            .unwrap()
    };
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let options = TopicOptions::new()
            .segment_bytes_max(4 << 10)
            .compaction(Compaction::ByKey(Duration::from_secs(1)));
        let (name, settings) = ("prices".into(), options.to_text(4));
        let create = Command::CreateTopic { name, settings };
        world.node(1).context.submit(create).await.unwrap();
        let log = world
            .broker(1)
            .topic("prices")
            .unwrap()
            .partition(0)
            .unwrap();
        log.append([Record::new("1").key("apple")]).await.unwrap();
        log.append([Record::tombstone().key("apple")])
            .await
            .unwrap();
        for key in 0..20 {
            log.append([Record::new(&[7; 400]).key(&[key])])
                .await
                .unwrap();
        }
        let commit = async |world: &World, group| {
            sleep(300).await;
            let mut consumer = consumer(&world.broker(1), group);
            assert!(!consumer.poll(Duration::ZERO).unwrap().is_empty());
            consumer.commit_offsets([(("prices", 0), 1)]).await.unwrap();
        };
        commit(&world, "early").await;
        for _ in 0..3 {
            (1..=3).for_each(|number| world.compact(number));
            sleep(6000).await;
        }
        commit(&world, "late").await;
        world.restart(&[2], |_| new_disk(2)).await;
        world.entered(2).await.unwrap();

        let options = || BrokerOptions::new().maintenance(Maintenance::Manual);
        let (copied, backup) = (world.stop(2).await, SimDisk::new(7));
        let viewer = options().open_read_only_in(copied.root()).unwrap();
        viewer.backup_in(backup.root()).unwrap();
        drop(viewer);
        for disk in [world.stop(1).await, copied, backup] {
            Cluster::detach_in(disk.root(), &[]).unwrap();
            let alone = options().open_in(disk.root()).unwrap();
            let error = consumer(&alone, "early").poll(Duration::ZERO).unwrap_err();
            assert_says(&error, ErrorKind::OutOfRange, "tombstones");
            let records = consumer(&alone, "late").poll(Duration::ZERO).unwrap();
            assert_eq!(records.first().unwrap().offset(), 2);
        }
    });
}

/// The processes cannot run in the simulation, so they get their checkpoints before it.
#[test]
fn after_detaching_exactly_the_processes_that_have_missed_tombstones_are_told() {
    let run = |broker: &Broker, name: &str| -> Result<()> {
        let ignore = |_: &mut (), _: &crate::RecordRef<'_>, _: &mut crate::streams::Output<'_>| {};
        let mut process = broker.process(name).from(["prices"]).build(ignore)?;
        while process.poll(Duration::ZERO)? > 0 {}
        process.close()
    };
    let options = || BrokerOptions::new().maintenance(Maintenance::Manual);
    let founder = SimDisk::new(6);
    let clock = Clock::manual(Timestamp::from_millis(0));
    let alone = options().clock(clock).seed(6);
    let alone = alone.open_in(founder.root()).unwrap();
    let compacted = TopicOptions::new()
        .segment_bytes_max(4 << 10)
        .compaction(Compaction::ByKey(Duration::from_secs(1)));
    let prices = alone.create_topic("prices", compacted).unwrap();
    let append = |record| {
        prices
            .partition(0)
            .unwrap()
            .append([record])
            .wait()
            .unwrap()
    };
    append(Record::new("1").key("apple"));
    run(&alone, "early").unwrap();
    append(Record::tombstone().key("apple"));
    (0..20).for_each(|_| _ = append(Record::new(&[7; 400]).key("pear")));
    run(&alone, "late").unwrap();
    alone.close().unwrap();

    Runtime::with_seed(1).block_on(async {
        let mut world = World::new(3, STORM, 0).await;
        for number in 1..=3 {
            world.stop(number).await;
        }
        for (number, disk) in (1..).zip([founder, new_disk(7), new_disk(8)]) {
            world.start(number, disk).await;
        }
        sleep(12_000).await;
        let prices = world.broker(1).topic("prices").unwrap();
        let log = prices.open_partition(0).unwrap();
        // The first round purges the tombstone. The second one merges its file with later ones.
        for count in [3, 20] {
            for _ in 0..count {
                let record = Record::new(&[7; 400]).key("pear");
                log.append([record]).await.unwrap();
            }
            for _ in 0..3 {
                (1..=3).for_each(|number| world.compact(number));
                sleep(6000).await;
            }
            let leader = world.leader(prices.shard_of(0));
            let purged_to = leader.machine.purges_of((prices.id(), 0)).end;
            assert!(
                (2..=22).contains(&purged_to),
                "it must lie between the processes"
            );
        }
        world.restart(&[2], |_| new_disk(2)).await;
        world.entered(2).await.unwrap();

        let (copied, backup) = (world.stop(2).await, SimDisk::new(7));
        let viewer = options().open_read_only_in(copied.root()).unwrap();
        viewer.backup_in(backup.root()).unwrap();
        drop(viewer);
        for disk in [world.stop(1).await, copied, backup] {
            Cluster::detach_in(disk.root(), &[]).unwrap();
            let alone = options().open_in(disk.root()).unwrap();
            run(&alone, "late").unwrap();
            // The second run begins at a checkpoint of the first one.
            for _ in 0..2 {
                let error = run(&alone, "early").unwrap_err();
                assert_says(&error, ErrorKind::OutOfRange, "tombstones");
            }
        }
    });
}
