//! Large states: they are sent in chunks, and elections do not write them.

use super::*;
use crate::CommittedOffset;
use crate::cluster::message::SnapshotChunk;
use crate::cluster::raft::snapshot::IncomingSnapshot;
use crate::cluster::state::SnapshotMeta;
use crate::cluster::state::catalog::TopicState;
use crate::cluster::types::Vote;
use openraft::storage::RaftStateMachine;

#[test]
fn chunks_may_be_lost_repeated_and_damaged() {
    let chunk = |whole: &[u8], position: usize, bytes: &[u8]| SnapshotChunk {
        vote: Vote::new(1, 1),
        len: whole.len() as u64,
        crc: crc32fast::hash(whole),
        position: position as u64,
        bytes: bytes.to_vec(),
    };
    Runtime::with_seed(1).block_on(async {
        let incoming = IncomingSnapshot::default();
        let add = |position, bytes| incoming.add(chunk(b"abcdef", position, bytes));
        assert_eq!(add(2, b"cd"), Err(0));
        assert_eq!(add(0, b"ab"), Err(2));
        assert_eq!(add(0, b"ab"), Err(2));
        assert_eq!(add(2, b"cd"), Err(4));
        assert_eq!(add(4, b"e?"), Err(0));
        assert_eq!(add(0, b"abcd"), Err(4));
        // Another snapshot takes its place.
        assert_eq!(incoming.add(chunk(b"ABCDEF", 4, b"EF")), Err(0));
        assert_eq!(add(0, b"abcd"), Err(4));
        assert_eq!(*add(4, b"ef").unwrap(), b"abcdef");
        incoming.clear_if_abandoned();
        assert_eq!(*add(6, b"").unwrap(), b"abcdef");
        sleep(61_000).await;
        incoming.clear_if_abandoned();
        assert_eq!(add(6, b""), Err(0));
    });
}

#[test]
fn a_large_catalog_is_sent_in_chunks_and_no_election_writes_it() {
    const WIDE: u32 = 100;
    let group_count = size(20, 20, 1000);
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let wide = Command::CreateTopic {
            name: "wide".into(),
            settings: TopicOptions::new().partitions(WIDE).to_text(3),
        };
        world.node(1).context.submit(wide).await.unwrap();
        let partitions = || (0..WIDE).map(|partition| ("wide", partition));
        let consumer = |broker: Broker, group: u64| {
            let builder = broker.consumer().group(format!("group-{group}"));
            builder.assign(partitions()).build().unwrap()
        };
        for group in 0..group_count {
            let offsets = partitions().map(|partition| (partition, CommittedOffset::new(0)));
            let consumer = consumer(world.broker(1), group);
            consumer.commit_offsets(offsets).await.unwrap();
        }
        sleep(1000).await;

        // A new disk gets the catalog as a snapshot.
        world.restart(&[3], |_| SimDisk::new(7)).await;
        world.entered(3).await.unwrap();
        let committed = consumer(world.broker(3), group_count - 1).committed(("wide", WIDE - 1));
        assert_eq!(committed.unwrap(), Some(CommittedOffset::new(0)));
        assert!(world.net.0.lock().longest_copy < 2 << 10);
        sleep(3000).await;

        // The disks have no room for a second checkpoint.
        let len = world
            .node(3)
            .shards
            .catalog()
            .machine
            .state()
            .to_bytes()
            .len() as u64;
        assert!(len > 10 * group_count * u64::from(WIDE));
        for number in 1..=3 {
            let disk = world.disk(number);
            disk.set_budget(disk.used_bytes() + len / 2);
        }
        for number in [2, 3, 1] {
            let next = world.node(number).shards.catalog();
            let leader = world.leader(CATALOG);
            leader
                .raft
                .trigger()
                .transfer_leader(next.id)
                .await
                .unwrap();
            until("it leads", || next.raft.is_leader()).await;
            sleep(100).await;
        }
        for number in 1..=3 {
            world.node(number).shards.ensure_running().unwrap();
        }
    });
}

#[test]
fn a_replica_does_not_start_without_one_of_its_files() {
    Runtime::with_seed(1).block_on(async {
        let mut world = World::with_orders().await;
        let own = world.stop(3).await;
        for name in ["state", "checkpoint"] {
            let disk = own.after_kill();
            let cluster = disk.root().open_directory("~cluster").unwrap();
            cluster.open_directory("0").unwrap().remove(name).unwrap();
            let error = world.refusal(world.options(3), disk).await;
            assert_eq!(error.kind(), ErrorKind::Corrupt, "{error}");
        }
    });
}

/// Lets broker 2 install a snapshot that is ahead by `commands`. It stops before it has created the
/// last topic, so that a test sees what another thread would see at that moment.
async fn install_halfway(world: &World, commands: &[Command]) {
    let mut machine = world.node(2).shards.catalog().machine.clone();
    let mut state = machine.state();
    for command in commands {
        state.apply(command).unwrap();
    }
    let last = TopicState {
        name: "last".into(),
        settings: "no settings".to_owned(),
        partition_count: 1,
    };
    state.catalog.insert_topic(u128::MAX, last);
    let meta = SnapshotMeta {
        last_log_id: state.applied,
        last_membership: state.members.clone(),
    };
    machine.install_snapshot(&meta, state).await.unwrap_err();
}

#[test]
fn a_topic_takes_records_as_soon_as_it_can_be_opened() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        sleep(300).await;
        install_halfway(&world, &[create("news", 3)]).await;
        let news = world.broker(2).topic("news").unwrap();
        let sent = news.partition(0).unwrap().append([Record::new("42")]);
        let at_once = sent.finish(Some(std::task::Waker::noop()));
        assert!(at_once.unwrap().is_none());
    });
}

#[test]
fn the_groups_of_a_snapshot_appear_only_after_its_topics() {
    Runtime::with_seed(1).block_on(async {
        let world = World::with_orders().await;
        let broker = world.broker(2);
        let options = broker.consumer().group("workers").subscribe(["orders"]);
        let mut member = options.build().unwrap();
        for _ in 0..20 {
            sleep(20).await;
            member.poll(Duration::ZERO).unwrap();
        }
        assert_eq!(member.assignment().len(), 2);
        let entry = CommitEntry {
            partition: ("orders", 0).into(),
            ownership: None,
            committed: Committed {
                leader_epoch: None,
                topic_id: 8,
                revision: Default::default(),
                offset: CommittedOffset::new(0),
            },
        };
        let commit = coordinator::Command::Commit(Commit {
            group: "billing".into(),
            member: None,
            kind: CommitKind::Explicit,
            entries: vec![entry],
        });
        let commands = [delete("orders", ORDERS), create("orders", 8), commit.into()];
        install_halfway(&world, &commands).await;
        assert_eq!(broker.groups_here().names(), ["workers"]);
        // The member knows why its partitions are gone, so it reports no error.
        assert!(member.poll(Duration::ZERO).unwrap().is_empty());
    });
}
