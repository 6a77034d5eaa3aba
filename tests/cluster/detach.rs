//! The way back from a lost majority, and the backups of a cluster.

use crate::servers::{Server, open, open_all, open_at, three, values};
use crate::support::size;
use crate::support::wait::{try_within, wait_for};
use annals::cluster::{Cluster, DetachReport, MemoryNetwork};
use annals::disk::SimDisk;
use annals::{Broker, ErrorKind, Record, Result, StartAt, TopicOptions};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

/// The topic `orders` gets three partitions, one in each shard, with ten records each. The group
/// `billing` commits offset 7 in all of them.
fn fill(broker: &Broker) -> Result<()> {
    let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    for number in 0..30 {
        let log = orders.partition(number / 10)?;
        log.append([Record::new(&number.to_string())]).wait()?;
    }
    let offsets = (0..3).map(|number| (("orders", number), StartAt::Offset(7)));
    broker.reset_group_offsets("billing", offsets)
}

fn assert_filled(broker: &Broker) -> Result<()> {
    let expected: Vec<_> = (0..30).map(|number| number.to_string()).collect();
    assert_eq!(values(broker, "orders"), expected);
    assert_eq!(committed(broker)?, [7, 7, 7]);
    Ok(())
}

fn committed(broker: &Broker) -> Result<Vec<u64>> {
    let partitions = broker.describe_group("billing")?.partitions;
    let offsets = partitions.into_iter().filter_map(|it| it.committed);
    Ok(offsets.map(|it| it.offset).collect())
}

/// Cuts the power of a broker, and returns what its disk has then.
pub(crate) fn kill(server: Server) -> SimDisk {
    server.is_silent.store(true, Ordering::Relaxed);
    server.disk.stop_after(0);
    server.disk.after_power_cut()
}

fn detach(disk: &SimDisk) -> Result<(DetachReport, Broker)> {
    let report = Cluster::detach_in(disk.root(), &[])?;
    Ok((report, Broker::options().open_in(disk.root())?))
}

/// The disk of broker 3 after a power cut. The others need it for a majority, so its journals have
/// all that `work` has done.
fn survivor(work: impl FnOnce(&Broker) -> Result<()>) -> Result<SimDisk> {
    let (_network, mut servers) = three();
    kill(servers.remove(0));
    work(&servers[0].broker)?;
    Ok(kill(servers.remove(1)))
}

#[test]
fn added_shards_are_in_a_backup_and_in_the_cluster_that_it_founds() -> Result<()> {
    let (_network, servers) = three();
    let (broker, backup) = (&servers[0].broker, SimDisk::new(7));
    fill(broker)?;
    servers[0].cluster.grow_shards(5)?;
    // The old partitions stay, and the new ones are on all five shards.
    broker.alter_topic("orders", |options| options.partitions(8))?;
    let committed_entries = || -> Result<Vec<_>> {
        let shards = servers[0].cluster.describe()?.shards.into_iter();
        Ok(shards.map(|shard| shard.committed_entries).collect())
    };
    for number in 3..8 {
        let log = broker.topic("orders")?.partition(number)?;
        for _ in 0..20 {
            log.append([Record::new("later")]).wait()?;
        }
    }
    wait_for("each shard has records", || {
        committed_entries()
            .unwrap()
            .iter()
            .all(|count| *count >= Some(20))
            .then_some(())
    });
    let expected = values(broker, "orders");
    assert_eq!(expected.len(), 130);
    wait_for("the broker has all replicas", || {
        servers[0]
            .cluster
            .describe()
            .unwrap()
            .problems()
            .is_empty()
            .then_some(())
    });
    assert_eq!(broker.backup_in(backup.root())?.missing_partitions, []);
    drop(servers);

    let report = Cluster::detach_in(backup.root(), &[])?;
    assert!(report.is_consistent && report.partitions.iter().all(|it| it.has_replica));
    let network = MemoryNetwork::new();
    let servers = open_all(&network, [backup, SimDisk::new(8), SimDisk::new(9)]);
    assert_eq!(servers[2].cluster.describe()?.shards.len(), 5);
    assert_eq!(values(&servers[2].broker, "orders"), expected);
    Ok(())
}

#[test]
fn a_missing_shard_is_reported_if_only_another_directory_knows_its_partitions() -> Result<()> {
    let (_network, mut servers) = three();
    let (server, backup) = (&servers[0], SimDisk::new(7));
    fill(&server.broker)?;
    server.broker.backup_in(backup.root())?;
    server.cluster.grow_shards(5)?;
    // Each shard gets two partitions, so one of shard 5 comes before the last one of shard 4.
    server
        .broker
        .alter_topic("orders", |options| options.partitions(13))?;
    wait_for("replica of each shard", || {
        let problems = server.cluster.describe().unwrap().problems();
        problems.is_empty().then_some(())
    });
    let other = kill(servers.remove(0));
    let cluster = other.root().open_directory("~cluster")?;
    cluster.remove_directory("5")?;
    let report = Cluster::detach_in(backup.root(), &[other.root()])?;
    assert!(report.partitions.iter().any(|it| !it.has_replica));
    Ok(())
}

#[test]
fn the_last_directory_becomes_a_broker_and_founds_a_new_cluster() -> Result<()> {
    let disk = survivor(fill)?;
    let refused = Broker::options().open_in(disk.root()).unwrap_err();
    assert!(refused.to_string().contains("detach"), "{refused}");

    let (report, alone) = detach(&disk)?;
    assert_eq!(report.group_count, Some(1));
    assert!(report.rewound_offsets.is_empty() && !report.is_consistent);
    for partition in &report.partitions {
        assert!(partition.has_replica && partition.last_timestamp.is_some());
        assert_eq!(partition.log_end_offset, 10);
    }
    assert_filled(&alone)?;
    alone.close()?;
    let again = Cluster::detach_in(disk.root(), &[]).unwrap_err();
    assert_eq!(again.kind(), ErrorKind::InvalidInput);

    let network = MemoryNetwork::new();
    let servers = open_all(&network, [SimDisk::new(4), SimDisk::new(5), disk]);
    assert_filled(&servers[0].broker)
}

#[test]
fn a_power_cut_at_any_moment_of_detaching_loses_nothing() -> Result<()> {
    let original = survivor(fill)?;
    for operation_count in (0..).step_by(size(13, 3, 1) as usize) {
        let disk = original.after_power_cut();
        disk.stop_after(operation_count);
        let is_finished = Cluster::detach_in(disk.root(), &[]).is_ok();
        let disk = disk.after_power_cut();
        let broker = match Broker::options().open_in(disk.root()) {
            Err(error) if error.kind() == ErrorKind::InvalidInput && !is_finished => {
                detach(&disk)?.1
            }
            opened => opened?,
        };
        assert_filled(&broker)?;
        if is_finished {
            break;
        }
    }
    Ok(())
}

#[test]
fn a_damaged_replica_is_named_and_can_be_left_out() -> Result<()> {
    let disk = survivor(fill)?;
    let intact = disk.after_kill();
    let cluster = disk.root().open_directory("~cluster")?;
    let checkpoint = cluster.open_directory("2")?.open("checkpoint")?;
    checkpoint.write_at(b"damage", 20)?;
    drop(checkpoint);
    let error = Cluster::detach_in(disk.root(), &[]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Corrupt);
    assert!(error.to_string().contains("shard 2"), "{error}");

    // The partitions of another directory count only with their journal, so it must not be removed.
    let backup = SimDisk::new(7);
    let viewer = Broker::options().open_read_only_in(intact.root())?;
    viewer.backup_in(backup.root())?;
    let refused = Cluster::detach_in(backup.root(), &[disk.after_kill().root()]).unwrap_err();
    assert!(
        refused.to_string().contains("detach that directory"),
        "{refused}"
    );

    cluster.remove_directory("2")?;
    let report = wait_for("lock", || Cluster::detach_in(disk.root(), &[]).ok());
    let lacking = report.partitions.iter().filter(|it| !it.has_replica);
    assert_eq!(lacking.count(), 1);
    Ok(())
}

#[test]
fn open_transactions_are_aborted() -> Result<()> {
    let (_network, mut servers) = three();
    let broker = &servers[2].broker;
    let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    let mut producer = broker.transactional_producer("shop").build()?;
    let (is_over, start) = (AtomicBool::new(false), Instant::now());
    let image = thread::scope(|scope| {
        scope.spawn(|| {
            // The time limit ends the scope if the other thread panics.
            while !is_over.load(Ordering::Relaxed) && start.elapsed().as_secs() < 120 {
                let mut transaction = producer.begin().unwrap();
                transaction.send(&orders, Record::new("42")).unwrap();
                transaction.commit().unwrap();
            }
        });
        // A copy of the disk at some moment has records whose marker is missing.
        let image = wait_for("open transaction", || {
            let disk = servers[2].disk.after_power_cut();
            let report = Cluster::detach_in(disk.root(), &[]).unwrap();
            let mut partitions = report.partitions.iter();
            partitions.any(|it| it.aborted_count > 0).then_some(disk)
        });
        is_over.store(true, Ordering::Relaxed);
        image
    });
    servers.clear();

    let alone = Broker::options().open_in(image.root())?;
    let (orders, before) = (alone.topic("orders")?, values(&alone, "orders").len());
    let mut producer = alone.transactional_producer("shop").build()?;
    let mut transaction = producer.begin()?;
    for _ in 0..3 {
        transaction.send(&orders, Record::new("43"))?;
    }
    transaction.commit()?;
    assert_eq!(values(&alone, "orders").len(), before + 3);
    for number in 0..3 {
        let log = orders.partition(number)?;
        assert_eq!(log.last_stable_offset(), log.log_end_offset());
    }
    Ok(())
}

#[test]
fn the_backup_of_a_running_broker_is_restored_by_detaching() -> Result<()> {
    let (network, servers) = three();
    let (backup, broker) = (SimDisk::new(7), &servers[1].broker);
    broker.backup_in(backup.root())?;
    fill(&servers[0].broker)?;
    let report = broker.backup_in(backup.root())?;
    assert_eq!((report.topic_count, report.missing_partitions), (1, vec![]));
    assert_eq!(broker.backup_in(backup.root())?.copied_bytes, 0);

    let cluster = Cluster::new(2, "backup", network.transport("backup")).peers(["1"]);
    let options = Broker::options().cluster(cluster);
    let refused = options
        .open_in(backup.after_power_cut().root())
        .unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Conflict);

    let (report, restored) = detach(&backup.after_power_cut())?;
    assert!(report.is_consistent);
    assert_filled(&restored)
}

#[test]
fn a_backup_has_each_transaction_completely_or_not_at_all() -> Result<()> {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    let topics = ["debits", "credits"];
    let [debits, credits] = topics.map(|name| broker.create_topic(name, TopicOptions::new()));
    let (debits, credits) = (debits?, credits?);
    let mut producer = broker.transactional_producer("bank").build()?;
    let mut transfer = || {
        let mut transaction = producer.begin()?;
        transaction.send(&debits, Record::new("1"))?;
        transaction.send(&credits, Record::new("1"))?;
        transaction.commit()
    };
    transfer()?;
    let is_over = AtomicBool::new(false);
    let backups: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                transfer().unwrap();
            }
        });
        let backups = (0..size(2, 5, 200)).map(|seed| {
            let backup = SimDisk::new(seed);
            servers[1].broker.backup_in(backup.root()).map(|_| backup)
        });
        let backups = backups.collect();
        is_over.store(true, Ordering::Relaxed);
        backups
    });
    for backup in backups {
        let (_, restored) = detach(&backup?)?;
        let [debits, credits] = topics.map(|name| values(&restored, name).len());
        assert!(debits == credits && debits > 0, "{debits}, {credits}");
    }
    Ok(())
}

#[test]
fn shards_that_a_directory_lacks_are_reported_or_taken_from_another_one() -> Result<()> {
    let (disk, other) = {
        let (_network, mut servers) = three();
        kill(servers.remove(0));
        fill(&servers[0].broker)?;
        (kill(servers.remove(1)), kill(servers.remove(0)))
    };
    // With more brokers, shard 2 could be elsewhere, and its partition would be empty here.
    let cluster = disk.root().open_directory("~cluster")?;
    cluster.remove_directory("2")?;
    cluster.sync()?;
    let (report, _) = detach(&disk.after_power_cut())?;
    let mut lacking = report.partitions.iter().filter(|it| !it.has_replica);
    let lacking = lacking.next().unwrap().partition.clone();
    let orders = disk.root().open_directory("orders")?;
    orders.remove_directory(&lacking.partition.to_string())?;
    orders.create_directory(&lacking.partition.to_string())?;
    orders.sync()?;

    let (report, alone) = detach(&disk.after_power_cut())?;
    let [rewound] = &report.rewound_offsets[..] else {
        panic!("{report:?}");
    };
    assert_eq!(
        (&rewound.partition, rewound.from, rewound.to),
        (&lacking, 7, 0)
    );
    assert_eq!(committed(&alone)?.iter().sum::<u64>(), 14);

    let stranger = open_at(&MemoryNetwork::new(), 1, "1", &[], SimDisk::new(9));
    let strangers = [kill(stranger).root()];
    let refused = Cluster::detach_in(disk.after_power_cut().root(), &strangers);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Conflict);

    let report = Cluster::detach_in(disk.root(), &[other.root()])?;
    assert!(report.partitions.iter().all(|it| it.has_replica));
    assert_filled(&Broker::options().open_in(disk.root())?)
}

/// Three backups of one broker: before there is a topic, with `orders`, and after each partition
/// has got a record and lost its first two.
fn backups_of_three_ages() -> Result<[SimDisk; 3]> {
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    let backups = [7, 8, 9].map(SimDisk::new);
    broker.backup_in(backups[0].root())?;
    fill(broker)?;
    broker.backup_in(backups[1].root())?;
    for number in 0..3 {
        let log = broker.topic("orders")?.partition(number)?;
        log.append([Record::new("later")]).wait()?;
        log.delete_records(2)?;
    }
    broker.backup_in(backups[2].root())?;
    Ok(backups)
}

#[test]
fn each_shard_is_taken_from_the_directory_that_is_furthest_ahead() -> Result<()> {
    let [empty, old, new] = backups_of_three_ages()?;
    for others in [[&empty, &old, &new], [&new, &old, &empty]] {
        let disk = old.after_power_cut();
        let report = Cluster::detach_in(disk.root(), &others.map(SimDisk::root))?;
        let ends = report.partitions.iter().map(|it| it.log_end_offset);
        assert_eq!(Vec::from_iter(ends), [11, 11, 11]);
        let broker = Broker::options().open_in(disk.root())?;
        assert_eq!(broker.topic("orders")?.partition(0)?.log_start_offset(), 2);
    }
    Ok(())
}

#[test]
fn a_backup_that_is_mended_from_an_older_one_keeps_its_later_topics_at_any_power_cut() -> Result<()>
{
    let (_network, servers) = three();
    let (broker, [old, new]) = (&servers[0].broker, [7, 8].map(SimDisk::new));
    fill(broker)?;
    broker.backup_in(old.root())?;
    broker.create_topic("later", TopicOptions::new().partitions(3))?;
    broker.backup_in(new.root())?;
    drop(servers);
    let orders = new.root().open_directory("orders")?;
    orders.remove_directory("0")?;
    orders.create_directory("0")?;
    orders.sync()?;

    for operation_count in (0..).step_by(size(13, 5, 1) as usize) {
        let disk = new.after_power_cut();
        disk.stop_after(operation_count);
        if Cluster::detach_in(disk.root(), &[old.after_kill().root()]).is_ok() {
            break;
        }
        let disk = disk.after_power_cut();
        if disk.root().open_directory("~cluster").is_ok() {
            let report = Cluster::detach_in(disk.root(), &[old.after_kill().root()])?;
            assert!(report.partitions.iter().all(|it| it.has_replica));
            assert!(!report.is_consistent);
        }
        assert_filled(&Broker::options().open_in(disk.root())?)?;
    }
    Ok(())
}

/// The backup that begins at the moment of `earlier`, and copies the topics at that of `later`.
fn with_catalog_of(earlier: &SimDisk, later: &SimDisk) -> Result<SimDisk> {
    let backup = later.after_kill();
    let catalog = |disk: &SimDisk| disk.root().open_directory("~cluster")?.open("catalog");
    let (from, to) = (catalog(earlier)?, catalog(&backup)?);
    let mut bytes = vec![0; from.len()? as usize];
    from.read_at(&mut bytes, 0)?;
    to.truncate(0)?;
    to.write_at(&bytes, 0)?;
    Ok(backup)
}

#[test]
fn settings_that_have_changed_during_a_backup_are_not_left_behind() -> Result<()> {
    let (_network, servers) = three();
    let (broker, [old, new]) = (&servers[0].broker, [7, 8].map(SimDisk::new));
    fill(broker)?;
    broker.backup_in(old.root())?;
    broker.alter_topic("orders", |options| options.batch_bytes_max(2 << 20))?;
    broker.backup_in(new.root())?;
    let overtaken = with_catalog_of(&old, &new)?;

    let refused = Cluster::detach_in(old.root(), &[overtaken.root()]).unwrap_err();
    assert!(refused.to_string().contains("topic orders"), "{refused}");
    Cluster::detach_in(new.after_kill().root(), &[overtaken.root()])?;
    Cluster::detach_in(overtaken.root(), &[new.root()])?;
    // This catalog has a change that the broker had not applied yet.
    let ahead = with_catalog_of(&new, &old)?;
    let refused = Cluster::detach_in(ahead.root(), &[new.root()]).unwrap_err();
    assert!(refused.to_string().contains("topic orders"), "{refused}");

    // The setting is changed back, so the files of this backup agree with its catalog.
    let (long, meanwhile) = (SimDisk::new(9), SimDisk::new(10));
    let (other, target) = (servers[1].broker.clone(), meanwhile.root());
    let once = std::sync::Once::new();
    long.on_sync(move || {
        once.call_once(|| {
            let alter = |bytes| other.alter_topic("orders", |it| it.batch_bytes_max(bytes));
            alter(3 << 20).unwrap();
            other.backup_in(target.clone()).unwrap();
            alter(2 << 20).unwrap();
        });
    });
    broker.backup_in(long.root())?;
    let refused = Cluster::detach_in(meanwhile.root(), &[long.root()]).unwrap_err();
    assert!(refused.to_string().contains("topic orders"), "{refused}");
    Ok(())
}

#[test]
fn a_directory_that_lacks_a_topic_of_a_newer_one_is_not_detached() -> Result<()> {
    let [empty, _, new] = backups_of_three_ages()?;
    let refused = Cluster::detach_in(empty.root(), &[new.root()]).unwrap_err();
    assert!(refused.to_string().contains("topic orders"), "{refused}");

    let overtaken = with_catalog_of(&empty, &new)?;
    let refused = Cluster::detach_in(empty.root(), &[overtaken.root()]).unwrap_err();
    assert!(refused.to_string().contains("topic orders"), "{refused}");
    Cluster::detach_in(new.root(), &[empty.root()]).map(drop)
}

#[test]
fn a_directory_without_a_catalog_is_detached_only_by_itself() -> Result<()> {
    let whole = survivor(fill)?;
    let without = whole.after_kill();
    // This is what the tool advises for a catalog that is damaged.
    let cluster = without.root().open_directory("~cluster")?;
    cluster.remove_directory("0")?;
    for [own, other] in [[&whole, &without], [&without, &whole]] {
        let refused = Cluster::detach_in(own.root(), &[other.root()]).unwrap_err();
        assert!(refused.to_string().contains("no catalog"), "{refused}");
    }
    let without_topic = without.after_kill();
    without_topic.root().remove_directory("orders")?;
    assert!(detach(&without_topic)?.0.lacks_topics);
    assert_eq!(detach(&without)?.0.group_count, None);
    assert_filled(&detach(&whole)?.1)
}

#[test]
fn a_directory_with_older_settings_or_offsets_is_not_detached() -> Result<()> {
    type Change = fn(&Broker) -> Result<()>;
    let changes: [(Change, _); 3] = [
        (
            |broker| broker.alter_topic("orders", |it| it.batch_bytes_max(5000)),
            "other settings of the topic orders",
        ),
        (
            |broker| broker.reset_group_offsets("billing", [(("orders", 0), 9)]),
            "other offsets of the group billing",
        ),
        (
            |broker| broker.delete_topic("orders"),
            "the deletion of the topic orders",
        ),
    ];
    let (_network, servers) = three();
    let broker = &servers[0].broker;
    fill(broker)?;
    for (change, expected) in changes {
        let [old, new] = [7, 8].map(SimDisk::new);
        broker.backup_in(old.root())?;
        change(broker)?;
        broker.backup_in(new.root())?;
        let refused = Cluster::detach_in(old.root(), &[new.root()]).unwrap_err();
        assert!(refused.to_string().contains(expected), "{refused}");
    }
    Ok(())
}

#[test]
fn a_damaged_replica_replaces_no_good_one() -> Result<()> {
    let [_, old, new] = backups_of_three_ages()?;
    let (intact, files) = (new.after_kill(), new.files().into_iter());
    for (path, len) in files.filter(|(path, _)| path.starts_with("/orders/1/")) {
        if !path.ends_with("state") && len > 500 {
            new.flip_bit(path, 500, 0)?;
        }
    }
    let refused = Cluster::detach_in(old.root(), &[new.root()]).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Corrupt, "{refused}");
    // An equal one replaces it.
    let mended = new.after_kill();
    Cluster::detach_in(mended.root(), &[intact.root()])?;
    assert_eq!(
        values(&Broker::options().open_in(mended.root())?, "orders").len(),
        27
    );
    let report = wait_for("lock", || Cluster::detach_in(old.root(), &[]).ok());
    assert!(report.partitions.iter().all(|it| it.has_replica));
    assert_filled(&Broker::options().open_in(old.root())?)
}

#[test]
fn a_partition_that_has_lost_its_files_is_never_taken_for_complete() -> Result<()> {
    let (network, mut servers) = three();
    kill(servers.remove(0));
    let Server { broker, disk, .. } = &servers[0];
    fill(broker)?;
    let older = disk.after_kill();
    let log = broker.topic("orders")?.partition(0)?;
    log.append([Record::new("later")]).wait()?;
    assert_eq!(values(broker, "orders").len(), 31);
    broker.close()?;

    // After a start, a broker writes checkpoints. Only then do its journals lack the records.
    let restarted = open(&network, 2, disk.after_kill());
    let (whole, emptied) = wait_for("a refusal to detach an incomplete directory", || {
        let whole = restarted.disk.after_kill();
        let emptied = whole.after_kill();
        let orders = emptied.root().open_directory("orders").unwrap();
        orders.remove_directory("0").unwrap();
        orders.create_directory("0").unwrap();
        let refused = detach(&emptied.after_kill()).err()?.to_string();
        refused
            .contains("orders-0 ends")
            .then_some((whole, emptied))
    });
    let refused = Cluster::detach_in(older.root(), &[emptied.root()]).unwrap_err();
    assert!(refused.to_string().contains("orders-0 ends"), "{refused}");

    let count_after = |own: &SimDisk, other: &SimDisk| -> Result<usize> {
        let own = own.after_kill();
        Cluster::detach_in(own.root(), &[other.root()])?;
        Ok(values(&Broker::options().open_in(own.root())?, "orders").len())
    };
    assert_eq!(count_after(&emptied, &whole)?, 31);

    let without_topic = whole.after_kill();
    without_topic.root().remove_directory("orders")?;
    let refused = Cluster::detach_in(without_topic.root(), &[older.root()]).unwrap_err();
    assert!(refused.to_string().contains("orders-"), "{refused}");
    assert!(!without_topic.root().names()?.contains(&"orders".into()));
    assert_eq!(count_after(&without_topic, &whole)?, 31);
    Cluster::detach_in(older.root(), &[without_topic.root()]).unwrap_err();
    // Neither refusal has taken the journals away.
    let (report, _) = detach(&older.after_kill())?;
    assert!(report.partitions.iter().all(|it| it.has_replica));

    let without_partition = whole.after_kill();
    let orders = without_partition.root().open_directory("orders")?;
    orders.remove_directory("0")?;
    assert_eq!(count_after(&without_partition, &whole)?, 31);

    // This is what the tool advises for a shard that is incomplete.
    let without_journals = whole.after_kill();
    let cluster = without_journals.root().open_directory("~cluster")?;
    ["1", "2", "3"]
        .iter()
        .try_for_each(|it| cluster.remove_directory(it))?;
    assert_eq!(count_after(&without_journals, &older)?, 31);
    Ok(())
}

/// The user then names it among the others, so it must still have all its records.
#[test]
fn a_directory_that_is_refused_keeps_a_topic_whose_deletion_is_in_doubt() -> Result<()> {
    let (_network, servers) = three();
    fill(&servers[0].broker)?;
    let leader = wait_for("a leader", || {
        servers[0].cluster.describe().ok()?.catalog.leader
    });
    let leader = &servers[leader as usize - 1];
    assert_eq!(values(&leader.broker, "orders").len(), 30);
    leader.is_silent.store(true, Ordering::Relaxed);
    let broker = leader.broker.clone();
    thread::spawn(move || broker.delete_topic("orders"));
    let disk = wait_for("the deletion in the journal", || {
        let disk = leader.disk.after_kill();
        let (report, _) = detach(&disk.after_kill()).ok()?;
        report.partitions.is_empty().then_some(disk)
    });

    let of_no_cluster = SimDisk::new(7);
    Cluster::detach_in(disk.root(), &[of_no_cluster.root()]).unwrap_err();
    assert!(disk.root().names()?.iter().any(|name| name == "orders"));
    Ok(())
}

/// Such a backup has the partitions as they are, and none of the records that only the journal has.
#[test]
fn a_backup_that_was_made_without_its_broker_loses_no_records_of_another_directory() -> Result<()> {
    let (_network, mut servers) = three();
    kill(servers.remove(0));
    fill(&servers[0].broker)?;
    assert_eq!(values(&servers[1].broker, "orders").len(), 30);
    let older = servers[1].disk.after_kill();
    let log = servers[1].broker.topic("orders")?.partition(0)?;
    log.append([Record::new("later")]).wait()?;
    let newer = servers[1].disk.after_kill();
    let back_up = |disk: &SimDisk| -> Result<SimDisk> {
        let (viewer, backup) = (
            Broker::options().open_read_only_in(disk.root())?,
            SimDisk::new(7),
        );
        viewer.backup_in(backup.root()).map(|_| backup)
    };
    let count_after = |disk: SimDisk, other: &SimDisk| -> Result<usize> {
        Cluster::detach_in(disk.root(), &[other.root()])?;
        Ok(values(&Broker::options().open_in(disk.root())?, "orders").len())
    };

    // The journal is further ahead, and a power cut has emptied a partition.
    let after_power_cut = newer.after_kill();
    let orders = after_power_cut.root().open_directory("orders")?;
    orders.remove_directory("0")?;
    orders.create_directory("0")?;
    let short = back_up(&after_power_cut)?;
    assert_eq!(count_after(older.after_kill(), &short)?, 30);
    assert_eq!(count_after(short, &newer)?, 31);

    let long = back_up(&newer)?;
    assert_eq!(count_after(older.after_kill(), &long)?, 31);
    assert_eq!(count_after(long, &older)?, 31);
    Ok(())
}

#[test]
fn a_backup_wins_against_the_journal_of_a_leader_that_was_replaced() -> Result<()> {
    let (_network, mut servers) = three();
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())?;
    let shard = 1 + orders.id() as u32 % 3;
    // The record gets into a journal only if the broker still leads when it is cut off.
    let index = wait_for("a leader that has stored a record alone", || {
        let shards = servers[0].cluster.describe().ok()?.shards;
        let shard = shards.into_iter().find(|it| it.number == shard)?;
        let index = shard.leader? as usize - 1;
        let leader = &servers[index];
        let log = leader.broker.topic("orders").ok()?.partition(0).ok()?;
        let end = log.log_end_offset();
        leader.is_silent.store(true, Ordering::Relaxed);
        let receipt = log.append([Record::new("in doubt"), Record::new("in doubt")]);
        let stored = try_within(Duration::from_secs(5), || {
            let (report, _) = detach(&leader.disk.after_kill()).map_err(drop)?;
            (report.partitions[0].log_end_offset > end)
                .then_some(index)
                .ok_or(())
        });
        if stored.is_err() {
            leader.is_silent.store(false, Ordering::Relaxed);
            receipt.wait().ok()?;
        }
        stored.ok()
    });
    let (stale, backup) = (kill(servers.remove(index)), SimDisk::new(7));
    let broker = &servers[0].broker;
    let log = wait_for("topic", || broker.topic("orders").ok()).partition(0)?;
    log.append([Record::new("acknowledged")]).wait()?;
    let expected = values(broker, "orders");
    let viewer = Broker::options().open_read_only_in(servers[0].disk.after_kill().root())?;
    viewer.backup_in(backup.root())?;

    for [own, other] in [[&stale, &backup], [&backup, &stale]] {
        let own = own.after_kill();
        Cluster::detach_in(own.root(), &[other.root()])?;
        let alone = Broker::options().open_in(own.root())?;
        assert_eq!(values(&alone, "orders"), expected);
    }

    // This backup ends in the middle of the batch in doubt, and has no batch to compare.
    let (end, emptied) = (log.log_end_offset(), SimDisk::new(8));
    log.delete_records(end)?;
    broker.backup_in(emptied.root())?;
    let report = Cluster::detach_in(stale.root(), &[emptied.root()])?;
    assert_eq!(report.partitions[0].log_end_offset, end);
    Ok(())
}

#[test]
fn a_broker_whose_replica_has_stopped_makes_no_backup() -> Result<()> {
    let (_network, servers) = three();
    let orders = servers[0]
        .broker
        .create_topic("orders", TopicOptions::new())?;
    let sick = &servers[1];
    wait_for("topic", || sick.broker.topic("orders").ok());
    let fault = annals::disk::Fault::new(annals::disk::Operation::Write);
    sick.disk.inject(fault.forever());
    orders.partition(0)?.append([Record::new("42")]).wait()?;
    assert!(sick.broker.backup_in(SimDisk::new(4).root()).is_err());
    Ok(())
}
