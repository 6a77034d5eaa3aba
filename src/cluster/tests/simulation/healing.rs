//! Damaged partitions and full disks.

use super::*;
use crate::Compaction;

/// The records that [`World::with_segments`] appends to partition 0 of `old`.
const RECORD_COUNT: u64 = 30;
const OLD: u128 = 4;

/// Lets a broker scan its partitions, and waits until it has repaired the damaged ones.
async fn scan_and_repair(node: Arc<Node>) {
    let damaged = || node.context.damage.all();
    // Another task may be counting these.
    let known = damaged();
    node.repairs.scan().await;
    let found = damaged()
        .into_keys()
        .filter(|key| !known.contains_key(key))
        .count();
    while !damaged().is_empty() {
        sleep(50).await;
    }
    (0..found).for_each(|_| reached(Situation::Repair));
}

impl World {
    /// The complete segments of a partition on a broker, with their lengths.
    fn segments(&self, number: u32, topic: &str, partition: u32) -> Vec<(String, u64)> {
        let (mut files, directory) = (self.disk(number).files(), format!("/{topic}/{partition}/"));
        files.retain(|(path, _)| path.starts_with(&directory) && path.ends_with(".log"));
        files
    }

    /// For the random simulation. Only broker 1 gets damage, so that a good replica is always left.
    pub(super) fn flip_any_bit(&mut self) {
        let partition = below(PARTITIONS.into()) as u32;
        let (segments, index) = (self.segments(1, "orders", partition), below(4) as usize);
        let Some((path, len)) = segments.get(index) else {
            return;
        };
        // The disk of another broker may be lost next, so two others need to have these records.
        let log_end = |number| {
            let log = self.broker(number).topic("orders").ok()?.log(partition);
            Some(log.ok()?.bounds.end())
        };
        let base_offset = |(path, _): &(String, u64)| {
            let name = path.rsplit('/').next()?;
            name.strip_suffix(".log")?.parse().ok()
        };
        let end = segments.get(index + 1).and_then(base_offset);
        let Some(end) = end.or_else(|| log_end(1)) else {
            return;
        };
        let copies = (2..=self.count).filter(|number| log_end(*number) >= Some(end));
        if copies.count() < 2 {
            return;
        }
        // A broker reads the header and the index of some segments when it starts.
        let position = len / 4 + below(len / 4 + 1);
        if self
            .disk(1)
            .flip_bit(path, position, below(8) as u8)
            .is_ok()
        {
            self.summary.faults += 1;
            // Otherwise the damage stays hidden until a reader or another replica meets it.
            if below(2) == 0 {
                let node = self.node(1);
                Runtime::spawn_in(1, async move {
                    node.clone().context.spawn(scan_and_repair(node))
                });
            }
        }
    }

    /// Lets a broker scan its partitions, and checks that it repairs them.
    pub(super) async fn assert_heals(&self, number: u32) {
        let node = self.node(number);
        let repaired = Types::timeout(Duration::from_secs(30), scan_and_repair(node));
        repaired.await.expect("the damage is repaired");
        let broker = self.broker(number);
        for topic in broker.topics().unwrap() {
            for partition in 0..PARTITIONS {
                let log = broker.topic(&topic).unwrap().log(partition).unwrap();
                let damage = crate::storage::log::repair::verify(&log, &mut |_| {}).unwrap();
                assert!(damage.is_empty(), "on broker {number}: {damage:?}");
            }
        }
    }

    /// Three brokers with some complete segments in partition 0 of `old`. Broker 3 leads it.
    async fn with_segments() -> Self {
        let world = Self::with_orders().await;
        let options = TopicOptions::new().partitions(PARTITIONS);
        let settings = options.segment_bytes_max(4 << 10).to_text(OLD);
        let name = "old".into();
        let create = Command::CreateTopic { name, settings };
        world.node(1).context.submit(create).await.unwrap();
        for value in 0..RECORD_COUNT / 2 {
            let values = [[2 * value as u8; 400], [2 * value as u8 + 1; 400]];
            let records = values.iter().map(Record::new);
            world.old(1).append(records).await.unwrap();
        }
        sleep(300).await;
        (1..=3).for_each(|number| world.checkpoint(number));
        world
    }

    fn old(&self, number: u32) -> Partition {
        self.broker(number)
            .topic("old")
            .unwrap()
            .partition(0)
            .unwrap()
    }

    /// Flips a bit in the second batch of a segment.
    fn damage(&self, number: u32, segment: usize) {
        let (path, _) = &self.segments(number, "old", 0)[segment];
        self.disk(number).flip_bit(path, 1400, 0).unwrap();
    }

    async fn assert_reads_all(&self, number: u32, from: u64) {
        let found = reads::read_to(&mut self.old(number).read(from), RECORD_COUNT).await;
        let records = found.iter().flatten();
        let found: Vec<_> = records
            .map(|it| (it.offset(), it.value().to_vec()))
            .collect();
        let expected: Vec<_> = (from..RECORD_COUNT)
            .map(|it| (it, vec![it as u8; 400]))
            .collect();
        assert!(found[..expected.len()] == expected, "on broker {number}");
    }
}

#[test]
fn readers_get_all_records_before_the_damage_is_repaired() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        // The leader and a follower are damaged at the same offset, and a file is in the way of
        // their repairs.
        world.damage(2, 0);
        world.damage(3, 0);
        let disk = |number| world.disk(number);
        for number in [2, 3] {
            disk(number)
                .root()
                .open_directory("old")
                .unwrap()
                .create("0~repair")
                .unwrap();
        }
        for number in [2, 3] {
            world.assert_reads_all(number, 0).await;
        }
        sleep(1000).await;
        let problems = world.node(1).statuses.describe().await.problems();
        let expected = [2, 3].map(|it| format!("shard 2 on broker {it} has damage in old-0"));
        assert_eq!(problems, expected);

        for number in [2, 3] {
            disk(number)
                .root()
                .open_directory("old")
                .unwrap()
                .remove("0~repair")
                .unwrap();
            world.assert_heals(number).await;
        }
    });
}

#[test]
fn replicas_that_are_damaged_at_different_offsets_repair_each_other() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        // The log starts inside a batch.
        let deletion = Command::DeleteRecords {
            topic_id: OLD,
            partition: 0,
            before: 1,
        };
        world
            .node(1)
            .context
            .proposals(2)
            .submit(deletion, Arc::new(Detached))
            .unwrap();
        sleep(300).await;
        world.stop(2).await;
        world.damage(1, 0);
        let (path, _) = &world.segments(3, "old", 0)[1];
        let directory = world.disk(3).root().open_directory("old").unwrap();
        let cut = directory
            .open_directory("0")
            .unwrap()
            .open(path.rsplit('/').next().unwrap());
        cut.unwrap().truncate(1000).unwrap();

        // Appends go on during the repair.
        let log = world.old(1);
        let writer = Types::spawn(async move {
            for _ in 0..200 {
                log.append([Record::new("new")]).await.unwrap();
            }
        });
        world.assert_heals(1).await;
        world.assert_heals(3).await;
        writer.await.unwrap();
        world.restart(&[1, 3], SimDisk::after_power_cut).await;
        world.start(2, new_disk(2)).await;
        for number in 1..=3 {
            world.entered(number).await.unwrap();
            world.assert_reads_all(number, 1).await;
            let bounds = world.old(number).bounds();
            assert_eq!(bounds.start..bounds.end, 1..RECORD_COUNT + 200);
        }
    });
}

#[test]
fn a_repair_mixes_replicas_that_are_compacted_differently() {
    for compacted in [&[1][..], &[2, 3]] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_orders().await;
            let options = TopicOptions::new()
                .partitions(PARTITIONS)
                .compaction(Compaction::ByKey(Duration::from_secs(1)));
            let settings = options.segment_bytes_max(4 << 10).to_text(OLD);
            let name = "old".into();
            let create = Command::CreateTopic { name, settings };
            world.node(1).context.submit(create).await.unwrap();
            // Offset 1 deletes offset 0. Of the odd offsets, only the last one stays.
            let log = world.old(1);
            log.append([Record::new("1").key("apple")]).await.unwrap();
            let tombstone = Record::tombstone().key("apple");
            log.append([tombstone]).await.unwrap();
            for offset in 2..RECORD_COUNT as u8 {
                let (key, value) = ([if offset % 2 == 0 { offset } else { 1 }], [offset; 400]);
                log.append([Record::new(&value).key(&key)]).await.unwrap();
            }
            sleep(300).await;
            (1..=3).for_each(|number| world.checkpoint(number));
            compacted.iter().for_each(|number| world.compact(*number));
            let (path, len) = &world.segments(1, "old", 0)[0];
            world.disk(1).flip_bit(path, len / 3, 0).unwrap();
            world.node(1).repairs.scan().await;
            assert_eq!(world.node(1).context.damage.all().len(), 1);
            world.assert_heals(1).await;

            // The tombstone is purged in the new log too.
            for _ in 0..3 {
                (1..=3).for_each(|number| world.compact(number));
                sleep(6000).await;
            }
            for number in 1..=3 {
                let found = reads::read_to(&mut world.old(number).read(0), RECORD_COUNT).await;
                let records = found.iter().flatten();
                assert!(
                    records
                        .clone()
                        .all(|it| it.value() == [it.offset() as u8; 400])
                );
                let even = records.map(|it| it.offset()).filter(|it| it % 2 == 0);
                assert!(even.eq((2..RECORD_COUNT).step_by(2)), "on broker {number}");
            }
        });
    }
}

#[test]
fn a_new_broker_gets_its_records_from_a_damaged_leader() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        world.damage(3, 0);
        world.restart(&[2], |_| new_disk(2)).await;
        world.entered(2).await.unwrap();
        world.assert_heals(2).await;
        world.assert_reads_all(2, 0).await;
    });
}

#[test]
fn damage_that_all_replicas_have_is_an_error_until_it_is_deleted() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        (1..=3).for_each(|number| world.damage(number, 0));
        let fetched = world
            .old(1)
            .fetch(2, crate::storage::log::FetchLimits::about(100))
            .await;
        assert_eq!(fetched.unwrap_err().kind(), ErrorKind::Corrupt);
        world.assert_reads_all(1, 4).await;
        let deletion = Command::DeleteRecords {
            topic_id: OLD,
            partition: 0,
            before: 10,
        };
        world
            .node(1)
            .context
            .proposals(2)
            .submit(deletion, Arc::new(Detached))
            .unwrap();
        sleep(300).await;
        for number in 1..=3 {
            world.assert_heals(number).await;
        }
    });
}

#[test]
fn a_power_cut_at_any_moment_of_a_repair_loses_nothing() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        world.damage(1, 0);
        let (disk, images) = (world.disk(1), Arc::new(Mutex::new(Vec::new())));
        let taken = images.clone();
        world
            .disk(1)
            .on_sync(move || taken.lock().push(disk.after_power_cut()));
        world.assert_heals(1).await;
        world.disk(1).on_sync(|| {});
        let images = std::mem::take(&mut *images.lock());
        assert!(images.len() > 5);
        world.stop(1).await;
        // The other brokers must not hear of these starts, or they would refuse the next image.
        world.cut_off(1);
        for image in images {
            world.start(1, image).await;
            let log = world.broker(1).topic("old").unwrap().log(0).unwrap();
            assert_eq!((log.bounds.start(), log.bounds.end()), (0, RECORD_COUNT));
            let damage = crate::storage::log::repair::verify(&log, &mut |_| {}).unwrap();
            assert!(damage.iter().all(|it| it.offset == 2), "{damage:?}");
            world.stop(1).await;
        }
    });
}

#[test]
fn full_disks_refuse_appends_until_records_are_deleted() {
    for full in [&[1, 2, 3][..], &[2]] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_segments().await;
            full.iter()
                .for_each(|it| world.disk(*it).set_budget(4 << 20));
            let (log, mut end) = (world.old(1), RECORD_COUNT);
            let error = loop {
                match log.append([Record::new(&[7; 50_000])]).await {
                    Ok(stored) => end = stored.offset() + 1,
                    Err(error) => break error,
                }
                sleep(50).await;
            };
            assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
            // If the journals kept a second copy, only 30 records would fit.
            assert!(
                end > RECORD_COUNT + 45,
                "the journals have kept their space: {end}"
            );
            let problems = world.node(3).statuses.describe().await.problems();
            assert!(
                problems.iter().any(|it| it.ends_with("is full")),
                "{problems:?}"
            );
            world.assert_reads_all(2, 0).await;

            let deletion = Command::DeleteRecords {
                topic_id: OLD,
                partition: 0,
                before: end / 4 * 3,
            };
            world
                .node(1)
                .context
                .proposals(2)
                .submit(deletion, Arc::new(Detached))
                .unwrap();
            sleep(1000).await;
            assert_eq!(log.append([Record::new("x")]).await.unwrap().offset(), end);
            world.assert_works().await;
        });
    }
}

#[test]
fn appends_go_on_when_the_only_full_broker_is_stopped() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        let disk = world.disk(2);
        disk.set_budget(disk.used_bytes() / 10 * 11);
        sleep(500).await;
        let error = world.old(1).append([Record::new("x")]).await.unwrap_err();
        assert!(error.to_string().contains("broker 2 is full"), "{error}");
        world.stop(2).await;
        sleep(4000).await;
        world.old(1).append([Record::new("x")]).await.unwrap();
    });
}

impl World {
    async fn until_healthy(&self) {
        let is_healthy = |number| {
            let cluster = self.node(number).statuses.describe_now();
            let health = self.broker(number).health();
            cluster.problems().is_empty()
                && cluster.tolerated_failures() == 1
                && health.ongoing.is_empty()
        };
        until("the cluster is healthy", || (1..=3).all(is_healthy)).await;
    }

    /// The id of a broker's replica of shard 2.
    fn replica_id(&self, number: u32) -> Option<u64> {
        Some(self.node(number).shards.get(2)?.id)
    }
}

#[test]
fn replicas_go_on_when_a_disk_that_another_program_has_filled_has_room_again() {
    // The brokers whose disks fill up, and the bytes that stay free.
    for (full, room) in [(&[2][..], 0), (&[2], 400), (&[3], 60_000), (&[1, 2, 3], 0)] {
        println!("{full:?}, {room}");
        Runtime::with_seed(1).block_on(async {
            let world = World::with_segments().await;
            let (log, id) = (world.old(full[0]), world.replica_id(full[0]));
            let options = world.broker(full[0]).consumer().group("billing");
            let consumer = options.assign([("old", 0)]).build().unwrap();
            // These are on their way when the disk fills up.
            let appends = [(); 3].map(|()| world.old(1).append([Record::new(&[7; 50_000])]));
            let node = world.node(1);
            let proposals = node.context.proposals(CATALOG);
            proposals
                .submit(create("news", 3), Arc::new(Detached))
                .unwrap();
            for disk in full.iter().map(|number| world.disk(*number)) {
                disk.set_budget(disk.used_bytes() + room);
            }
            sleep(10_000).await;
            let shards = world.node(full[0]).shards.clone();
            assert_eq!(
                shards.ensure_running().unwrap_err().kind(),
                ErrorKind::NoSpace
            );
            shards.ensure_recoverable().unwrap();
            if full.len() == 1 {
                for append in appends {
                    append.await.unwrap();
                }
                // The other replicas serve this broker.
                log.append([Record::new("x")]).await.unwrap();
                world.assert_reads_all(full[0], 0).await;
            } else {
                let error = log.append([Record::new("x")]).await.unwrap_err();
                assert_eq!(error.kind(), ErrorKind::NoSpace, "{error}");
            }

            full.iter()
                .for_each(|it| world.disk(*it).set_budget(u64::MAX));
            world.until_healthy().await;
            let end = log.append([Record::new("y")]).await.unwrap().offset() + 1;
            consumer.commit_offsets([(("old", 0), end)]).await.unwrap();
            world.assert_works().await;
            compare_states(&world.servers.lock());
            assert_eq!(world.replica_id(full[0]), id);
            let own = world.broker(full[0]).topic("old").unwrap().log(0).unwrap();
            assert_eq!(own.bounds.end(), end);
        });
    }
}

#[test]
fn a_replica_with_damaged_files_joins_its_shard_again_under_a_new_id() {
    for place in [
        "/~cluster/2/state",
        "/~cluster/2/checkpoint",
        "/~cluster/2/journal/state",
        "/old/0/state",
    ] {
        println!("{place}");
        Runtime::with_seed(1).block_on(async {
            let mut world = World::with_segments().await;
            let old_id = world.replica_id(2);
            let (segment, _) = world.segments(2, "old", 0).remove(0);
            let disk = world.stop(2).await;
            // A broker that copied the partition would not have this damage.
            disk.flip_bit(&segment, 1400, 0).unwrap();
            ruin(&disk, place);
            world.old(1).append([Record::new("new")]).await.unwrap();
            world.start(2, disk).await;
            world.entered(2).await.unwrap();
            world.until_healthy().await;
            assert_ne!(world.replica_id(2), old_id);
            let log = world.broker(2).topic("old").unwrap().log(0).unwrap();
            let damage = crate::storage::log::repair::verify(&log, &mut |_| {}).unwrap();
            assert_eq!(damage.is_empty(), place == "/old/0/state");
            world.assert_heals(2).await;

            // The new replica makes a majority.
            world.stop(3).await;
            sleep(2000).await;
            let stored = world.old(2).append([Record::new("newer")]).await.unwrap();
            assert_eq!(stored.offset(), RECORD_COUNT + 1);
            world.assert_reads_all(2, 0).await;
        });
    }
}

#[test]
fn a_damaged_replica_stays_until_its_shard_has_a_majority_without_it() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        let old_id = world.replica_id(2);
        // Only the brokers 2 and 3 have this record.
        world.cut_off(1);
        sleep(2000).await;
        world.old(3).append([Record::new("new")]).await.unwrap();
        let (two, three) = (world.stop(2).await, world.stop(3).await);
        two.flip_bit("/~cluster/2/checkpoint", 20, 0).unwrap();
        let journal = |disk: &SimDisk| {
            let mut files = disk.files();
            files.retain(|(path, _)| path.starts_with("/~cluster/2/journal/"));
            files
        };
        let before = journal(&two);
        world.net.0.lock().cut.clear();
        world.start(2, two).await;
        sleep(20_000).await;
        assert_eq!(journal(&world.disk(2)), before);
        let problems = world.node(1).statuses.describe().await.problems();
        let is_named = |it: &String| it.starts_with("shard 2 on broker 2 has stopped");
        assert!(problems.iter().any(is_named), "{problems:?}");
        assert!(problems.contains(&"shard 2 has no leader".to_owned()));

        world.start(3, three).await;
        world.entered(2).await.unwrap();
        world.until_healthy().await;
        assert_ne!(world.replica_id(2), old_id);
        assert_eq!(world.old(2).bounds().end, RECORD_COUNT + 1);
    });
}

#[test]
fn a_running_replica_that_finds_damage_is_replaced_while_its_broker_serves() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        let (log, leader) = (world.old(3), world.leader(2));
        leader
            .stop(&error!(Corrupt, "the journal is damaged"))
            .await;
        for offset in RECORD_COUNT..RECORD_COUNT + 50 {
            let stored = log.append([Record::new("new")]).await.unwrap();
            assert_eq!(stored.offset(), offset);
            reads::read_to(&mut log.read(offset), offset + 1).await;
            sleep(100).await;
        }
        world.until_healthy().await;
        assert_ne!(world.replica_id(3), Some(leader.id));
        world.assert_works().await;
    });
}

impl World {
    /// Creates `news` and appends to `old` until the journals have lost their earlier entries.
    async fn outrun_journals(&self) {
        let context = &self.node(1).context;
        context.submit(create("news", 3)).await.unwrap();
        for _ in 0..200 {
            context.submit(create("news", 3)).await.unwrap_err();
            self.old(1).append([Record::new(&[7; 200])]).await.unwrap();
        }
        sleep(2000).await;
    }
}

#[test]
fn a_snapshot_that_finds_no_room_is_installed_later() {
    use openraft::storage::RaftStateMachine;
    // The checkpoint of the catalog finds no room, or the new topic.
    for write_count in [0, 3] {
        Runtime::with_seed(1).block_on(async {
            let world = World::with_segments().await;
            world.cut_off(2);
            world.outrun_journals().await;
            let state = world.node(1).shards.catalog().machine.state();
            let mut machine = world.node(2).shards.catalog().machine.clone();
            let fault = Fault::new(Operation::TakeSpace).error(ErrorKind::NoSpace);
            world.disk(2).inject(fault.after(write_count));
            let meta = crate::cluster::state::SnapshotMeta {
                last_log_id: state.applied,
                last_membership: state.members.clone(),
            };
            machine.install_snapshot(&meta, state).await.unwrap_err();
            until("it has the topic", || world.broker(2).topic("news").is_ok()).await;
            world.net.0.lock().cut.clear();
            sleep(3000).await;
            world.until_healthy().await;
            world.append_to_all("news", 1).await;
            world.assert_works().await;
            compare_states(&world.servers.lock());
        });
    }
}

#[test]
fn a_replica_that_is_far_behind_replaces_a_partition_that_cannot_be_opened() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_segments().await;
        let disk = world.stop(2).await;
        ruin(&disk, "/old/0/state");
        world.outrun_journals().await;
        world.start(2, disk).await;
        world.entered(2).await.unwrap();
        world.assert_heals(2).await;
        world.assert_reads_all(2, 0).await;
    });
}

#[test]
fn the_only_replica_is_not_replaced() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::new(1, STORM, 0).await;
        world.entered(1).await.unwrap();
        let disk = world.stop(1).await;
        ruin(&disk, "/~cluster/2/checkpoint");
        let error = world.refusal(world.options(1), disk).await;
        assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
    });
}

/// Damages a small file in so many places that no spare copy in it helps.
fn ruin(disk: &SimDisk, path: &str) {
    let (_, len) = disk.files().into_iter().find(|it| it.0 == path).unwrap();
    for position in (16..len).step_by(8) {
        disk.flip_bit(path, position, 0).unwrap();
    }
}

#[test]
fn a_command_that_finds_no_room_is_finished_later() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        let (context, log) = (world.node(1).context.clone(), world.old(1));

        for write_count in 0..size(16, 40, 100) {
            // Each round, a later write fails. The records of one proposal need several segments.
            let fault = Fault::new(Operation::TakeSpace).error(ErrorKind::NoSpace);
            world.disk(2).inject(fault.after(write_count));
            let id = 100 + u128::from(write_count);
            context.submit(create("news", id)).await.unwrap();
            for append in [(); 3].map(|()| log.append([Record::new(&[7; 3000])])) {
                append.await.unwrap();
            }
            let broker = world.broker(2);
            let end = log.bounds().end;
            let own = broker.topic("old").unwrap().log(0).unwrap();
            until("broker 2 has the records", || own.bounds.end() == end).await;
            until("it has the topic", || broker.topic("news").is_ok()).await;
            context.submit(delete("news", id)).await.unwrap();
            until("it has deleted it", || broker.topic("news").is_err()).await;
            world.until_healthy().await;
        }

        world.assert_works().await;
        compare_states(&world.servers.lock());
    });
}

#[test]
fn the_partitions_of_a_damaged_replica_stay_if_its_replacement_is_interrupted() {
    use crate::sys::disk::{Fault, Operation};
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        sleep(10_000).await;
        // A broker that copied the partition would not have this damage.
        world.damage(2, 0);
        let replica = world.node(2).shards.get(2).unwrap();
        replica
            .stop(&error!(Corrupt, "the journal is damaged"))
            .await;
        // The directory of the new replica cannot be created at the first attempt.
        let fault = Fault::new(Operation::Create).error(ErrorKind::NoSpace);
        world.disk(2).inject(fault);
        until("there is a new replica", || {
            world.replica_id(2).is_some_and(|id| id != replica.id)
        })
        .await;
        world.until_healthy().await;
        let log = world.broker(2).topic("old").unwrap().log(0).unwrap();
        let damage = crate::storage::log::repair::verify(&log, &mut |_| {}).unwrap();
        assert!(!damage.is_empty());
    });
}

#[test]
fn a_replica_that_is_damaged_while_it_moves_away_does_not_stay_a_member() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        // The move takes longer than an unneeded replica is kept.
        world.cut_off(target);
        sleep(3000).await;
        let controller = world.node(1).controller.clone();
        controller.move_replica(2, source, target).await.unwrap();
        sleep(7000).await;
        let replica = world.node(source).shards.get(2).unwrap();
        replica
            .stop(&error!(Corrupt, "the journal is damaged"))
            .await;
        sleep(20_000).await;
        world.net.0.lock().cut.clear();
        sleep(20_000).await;
        // A member that never responds would keep all tombstones from being removed.
        until("the source is no member", || {
            world.node(target).shards.get(2).is_some_and(|shard| {
                shard.is_member() && shard.members().nodes().all(|(_, it)| it.number != source)
            })
        })
        .await;
    });
}

#[test]
fn a_replica_whose_disk_is_lost_while_it_moves_away_does_not_stay_a_member() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let (source, target) = world.add_broker().await;
        let controller = world.node(1).controller.clone();
        controller.move_replica(2, source, target).await.unwrap();
        world.restart(&[source], |_| new_disk(9)).await;
        // A member that never responds would keep all tombstones from being removed.
        until("the source is no member", || {
            world.node(target).shards.get(2).is_some_and(|shard| {
                shard.is_member() && shard.members().nodes().all(|(_, it)| it.number != source)
            })
        })
        .await;
    });
}

#[test]
fn a_replica_is_resumed_less_and_less_often_under_a_quota() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_segments().await;
        // The disk goes on reporting free space.
        let fault = Fault::new(Operation::TakeSpace).error(ErrorKind::NoSpace);
        world.disk(2).inject(fault.forever());
        world.old(1).append([Record::new("new")]).await.unwrap();
        let replica = || world.node(2).shards.get(2).unwrap();
        let (mut last, mut count) = (replica(), 0);
        for _ in 0..300 {
            sleep(100).await;
            let before = std::mem::replace(&mut last, replica());
            count += u32::from(!Arc::ptr_eq(&before, &last));
        }
        assert!((2..=6).contains(&count), "it was resumed {count} times");
        world.disk(2).clear_faults();
        world.until_healthy().await;
    });
}
