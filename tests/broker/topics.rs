//! A topic exists with its settings or does not exist, whenever the power goes.

use super::*;

#[test]
fn names_are_those_of_kafka() {
    let (broker, _) = topic(1);
    for name in [
        "",
        ".",
        "..",
        "a/b",
        "a b",
        "ä",
        "~topic-1",
        "__consumer_offsets",
        &"a".repeat(250),
    ] {
        assert_eq!(
            kind(broker.create_topic(name, TopicOptions::new())),
            ErrorKind::InvalidInput,
            "{name:?}"
        );
    }
    for name in ["a.b_c-D9", "..a", "state", "catalog", &"a".repeat(249)] {
        broker.create_topic(name, TopicOptions::new()).unwrap();
    }
    assert_eq!(
        kind(broker.create_topic("t", TopicOptions::new())),
        ErrorKind::AlreadyExists
    );
    assert_eq!(kind(broker.topic("other")), ErrorKind::NotFound);
    assert_eq!(broker.topics().unwrap().len(), 6);
}

#[test]
fn new_names_work_on_all_systems() -> annals::Result<()> {
    let path = crate::support::TempDir::new();
    let create = |broker: &Broker, name: &str| broker.create_topic(name, TopicOptions::new());
    let broker = Broker::open(&path)?;
    for name in ["con", "NUL", "aux.log", "Com1", "lpt9.a.b", "a.", "..."] {
        let error = create(&broker, name).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidInput, "{name}");
        assert!(error.to_string().contains("on Windows"), "{error}");
        assert_eq!(kind(broker.topic(name)), ErrorKind::NotFound, "{name}");
    }
    // These would keep annals from creating its own topics.
    for name in ["__Consumer_Offsets", "__Annals.processes"] {
        assert_eq!(kind(create(&broker, name)), ErrorKind::InvalidInput);
    }
    for name in ["a", "console", "com10", "my.con", "orders"] {
        create(&broker, name)?;
    }
    let refuses_other_case = |broker: &Broker| {
        let error = create(broker, "Orders").unwrap_err();
        assert!(error.to_string().contains("beside orders"), "{error}");
        for name in ["Orders", "a."] {
            assert_eq!(kind(broker.topic(name)), ErrorKind::NotFound, "{name}");
        }
    };
    refuses_other_case(&broker);
    broker.close()?;
    let broker = Broker::open(&path)?;
    refuses_other_case(&broker);
    broker.delete_topic("orders")?;
    create(&broker, "Orders")?;
    assert_eq!(kind(create(&broker, "orders")), ErrorKind::InvalidInput);
    Ok(())
}

#[test]
fn settings_survive_a_restart() {
    let disk = SimDisk::new(1);
    let broker = open(&disk).unwrap();
    let topic = broker
        .create_topic("t", TopicOptions::new().partitions(2).batch_bytes_max(2000))
        .unwrap();
    topic
        .partition(1)
        .unwrap()
        .append([Record::new(&[7; 1000])])
        .wait()
        .unwrap();
    assert_eq!(
        kind(
            topic
                .partition(1)
                .unwrap()
                .append([Record::new(&[7; 3000])])
                .wait()
        ),
        ErrorKind::TooLarge
    );
    assert_eq!(
        kind(broker.alter_topic("t", |options| options.partitions(1))),
        ErrorKind::InvalidInput
    );
    assert_eq!(
        kind(broker.alter_topic("t", |options| options.batch_bytes_max(1))),
        ErrorKind::InvalidInput
    );
    broker
        .alter_topic("t", |options| {
            options
                .partitions(4)
                .batch_bytes_max(4000)
                .retention(Retention::Bytes(9))
        })
        .unwrap();
    // Open partitions follow at once.
    topic
        .partition(1)
        .unwrap()
        .append([Record::new(&[7; 3000])])
        .wait()
        .unwrap();
    topic
        .partition(3)
        .unwrap()
        .append([Record::new("x")])
        .wait()
        .unwrap();
    let (id, options) = (topic.id(), topic.options());
    assert_eq!(
        (
            options.partitions,
            options.batch_bytes_max,
            options.retention
        ),
        (4, 4000, Retention::Bytes(9))
    );
    let broker = open(&disk.after_power_cut()).unwrap();
    let topic = broker.topic("t").unwrap();
    assert_eq!(
        (topic.id(), topic.options(), topic.partition_count()),
        (id, options, 4)
    );
    assert_eq!(topic.partition(1).unwrap().log_end_offset(), 2);
}

/// Creating, changing and deleting a topic is cut off at each step.
#[test]
fn a_topic_is_there_or_not_whenever_the_power_goes() {
    for steps in 0.. {
        let disk = SimDisk::new(steps);
        let broker = open(&disk).unwrap();
        broker
            .create_topic("old", TopicOptions::new().partitions(2))
            .unwrap();
        broker
            .topic("old")
            .unwrap()
            .partition(0)
            .unwrap()
            .append([Record::new("x")])
            .wait()
            .unwrap();
        disk.stop_after(steps);
        let mut done = 0;
        let mut change = || -> Result<()> {
            broker.create_topic("new", TopicOptions::new().partitions(3))?;
            done = 1;
            broker.alter_topic("new", |options| {
                options.partitions(5).segment_bytes_max(8192)
            })?;
            done = 2;
            broker.delete_topic("old")?;
            done = 3;
            Ok(())
        };
        let result = change();
        for after in [
            disk.after_kill(),
            disk.after_power_cut(),
            disk.after_power_cut(),
            disk.after_power_cut(),
        ] {
            let broker = open(&after).unwrap();
            let names = broker.topics().unwrap();
            assert!(
                after
                    .files()
                    .iter()
                    .all(|(name, _)| !name.starts_with("/~topic-")),
                "nothing is left half-made"
            );
            let count = broker
                .topic("new")
                .map_or(0, |topic| topic.partition_count());
            assert!(
                (if done == 0 {
                    [0, 3]
                } else if done == 1 {
                    [3, 5]
                } else {
                    [5, 5]
                })
                .contains(&count),
                "{done} {count}"
            );
            assert!(
                (0..count).all(|partition| broker
                    .topic("new")
                    .unwrap()
                    .partition(partition)
                    .is_ok())
            );
            let has_old = names.contains(&"old".to_owned());
            assert!(has_old || done >= 2);
            assert!(!has_old || done < 3);
            if has_old {
                assert_eq!(
                    values(&broker.topic("old").unwrap().partition(0).unwrap()),
                    ["x"]
                );
            }
            // Whatever was cut off, it can be done now.
            broker
                .ensure_topic("new", TopicOptions::new().partitions(3))
                .unwrap();
        }
        if result.is_ok() {
            return;
        }
    }
}

#[test]
fn damage_concerns_one_topic_or_one_partition() {
    let disk = SimDisk::new(1);
    let broker = open(&disk).unwrap();
    for name in ["a", "b", "c"] {
        let topic = broker
            .create_topic(name, TopicOptions::new().partitions(2))
            .unwrap();
        (0..2).for_each(|partition| {
            assert!(
                topic
                    .partition(partition)
                    .unwrap()
                    .append([Record::new("x")])
                    .wait()
                    .is_ok()
            )
        });
    }
    broker.close().unwrap();
    disk.flip_bit("/a/topic", 20, 1).unwrap();
    disk.root()
        .open_directory("b")
        .unwrap()
        .remove_directory("1")
        .unwrap();
    let broker = open(&disk).unwrap();
    assert_eq!(broker.topics().unwrap(), ["a", "b", "c"]);
    let error = broker.topic("a").unwrap_err();
    assert!(
        error.kind() == ErrorKind::Corrupt
            && error.to_string().replace('\\', "/").contains("a/topic"),
        "{error}"
    );
    let error = broker.topic("b").unwrap().partition(1).unwrap_err();
    assert!(
        error.kind() == ErrorKind::Corrupt && error.to_string().contains("b-1"),
        "{error}"
    );
    assert_eq!(
        values(&broker.topic("b").unwrap().partition(0).unwrap()),
        ["x"]
    );
    let log = broker.topic("c").unwrap().partition(1).unwrap();
    assert_eq!(values(&log), ["x"]);
    disk.flip_bit("/c/1/tail-1", 125, 1).unwrap();
    let error = log.read(0).next().expect("a result").unwrap_err();
    assert!(
        error.kind() == ErrorKind::Corrupt
            && error
                .to_string()
                .starts_with("c-1: tail-1: offset 0 is damaged"),
        "{error}"
    );
}

#[test]
fn a_change_of_options_can_look_at_the_topic() {
    let (broker, topic) = topic(2);
    broker
        .alter_topic("t", |options| {
            options.partitions(topic.options().partitions + 1)
        })
        .unwrap();
    assert_eq!(
        (topic.partition_count(), topic.options().partitions),
        (3, 3)
    );
}

#[test]
fn a_deleted_topic_gives_clear_errors() {
    let (broker, topic) = topic(2);
    let (log, lingering) = (
        topic.partition(0).unwrap(),
        broker.producer().linger(FOR_EVER).build().unwrap(),
    );
    let direct = broker.producer().build().unwrap();
    let receipt = lingering.send_to(&topic, 0, Record::new("x")).unwrap();
    direct.send_to(&topic, 1, Record::new("x")).unwrap();
    broker.delete_topic("t").unwrap();
    let is_clear = |error: Error| {
        assert!(
            [ErrorKind::NotFound, ErrorKind::Closed].contains(&error.kind())
                && error.to_string().contains("deleted"),
            "{error}"
        );
    };
    is_clear(topic.partition(0).unwrap_err());
    is_clear(topic.partition(1).unwrap_err());
    is_clear(log.append([Record::new("x")]).wait().unwrap_err());
    is_clear(receipt.wait().unwrap_err());
    is_clear(lingering.flush().wait().unwrap_err());
    is_clear(direct.send_to(&topic, 1, Record::new("x")).unwrap_err());
    lingering.flush().wait().unwrap();
    // Another topic of the same name has nothing to do with it.
    let new = broker.create_topic("t", TopicOptions::new()).unwrap();
    assert_ne!(new.id(), topic.id());
    assert_eq!(
        lingering
            .send(&new, Record::new("y"))
            .unwrap()
            .wait()
            .unwrap()
            .offset(),
        0
    );
    is_clear(topic.partition(0).unwrap_err());
}

#[test]
fn threads_that_create_and_delete_one_topic_agree() {
    let broker = open(&SimDisk::new(1)).unwrap();
    let created = AtomicUsize::new(0);
    let rounds = if connect::is_connected() { 5 } else { 100 };
    thread::scope(|scope| {
        for thread in 0..4 {
            let (broker, created) = (&broker, &created);
            scope.spawn(move || {
                for _ in 0..rounds {
                    let topic = broker
                        .ensure_topic("t", TopicOptions::new())
                        .unwrap_or_else(|error| panic!("{error}"));
                    created.fetch_add(
                        usize::from(broker.create_topic("t", TopicOptions::new()).is_ok()),
                        Ordering::Relaxed,
                    );
                    let _ = topic
                        .partition(0)
                        .and_then(|log| log.append([Record::new("x")]).wait());
                    if thread == 0 {
                        let _ = broker.delete_topic("t");
                    }
                    assert!(broker.topics().unwrap().len() <= 1);
                }
            });
        }
    });
    broker.close().unwrap();
    assert_eq!(kind(broker.topic("t")), ErrorKind::Closed);
}

/// A process is killed while it creates or changes a topic. The next one stores a record there, and then the power goes.
#[test]
fn what_a_killed_process_has_changed_stays_with_later_records() {
    let mut ends = BTreeSet::new();
    for steps in 0..60 {
        let disk = SimDisk::new(steps);
        let broker = open(&disk).unwrap();
        disk.stop_after(steps);
        let created = broker.create_topic("t", TopicOptions::new());
        let _ = created.and_then(|_| broker.alter_topic("t", |options| options.partitions(2)));
        let disk = disk.after_kill();
        let broker = open(&disk).unwrap();
        let Ok(topic) = broker.topic("t") else {
            continue;
        };
        let last = topic.partition_count() - 1;
        topic
            .partition(last)
            .unwrap()
            .append([Record::new("x")])
            .wait()
            .unwrap();
        ends.insert(last);
        for _ in 0..10 {
            let broker = open(&disk.after_power_cut()).unwrap();
            let log = broker.topic("t").and_then(|topic| topic.partition(last));
            assert_eq!(
                log.map(|log| values(&log)).unwrap(),
                ["x"],
                "killed after {steps} steps"
            );
        }
    }
    assert_eq!(ends, BTreeSet::from([0, 1]));
}

/// All operations of the disk that creating and using a topic takes fail once. Nothing is left half-made, and the next try succeeds.
#[test]
fn a_failed_operation_can_be_repeated() {
    for operation in [Operation::Sync, Operation::SyncDirectory] {
        for count in 0..8 {
            let disk = SimDisk::new(1);
            let broker = open(&disk).unwrap();
            disk.inject(Fault::new(operation).after(count));
            let first = broker.create_topic("t", TopicOptions::new().partitions(2));
            disk.clear_faults();
            let topic = broker
                .ensure_topic("t", TopicOptions::new().partitions(2))
                .unwrap();
            assert!(first.is_err() || first.unwrap().id() == topic.id());
            topic
                .partition(1)
                .unwrap()
                .append([Record::new("x")])
                .wait()
                .unwrap();
            assert_eq!(
                open(&disk.after_power_cut()).unwrap().topics().unwrap(),
                ["t"]
            );
        }
    }
}

/// The name of the new topic can neither be synced nor taken back.
#[test]
fn a_topic_that_is_left_after_an_outage_survives_a_power_cut() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let broker = open(&disk).unwrap();
        let mut member = broker
            .consumer()
            .group("g")
            .subscribe(["t"])
            .build()
            .unwrap();
        disk.inject(Fault::new(Operation::SyncDirectory).after(1).forever());
        disk.inject(Fault::new(Operation::Rename).after(2).forever());
        assert_eq!(
            kind(broker.create_topic("t", TopicOptions::new())),
            ErrorKind::Io
        );
        disk.clear_faults();
        let topic = broker.ensure_topic("t", TopicOptions::new()).unwrap();
        topic
            .partition(0)
            .unwrap()
            .append([Record::new("a")])
            .wait()
            .unwrap();
        let restarted = open(&disk.after_power_cut()).unwrap();
        assert_eq!(
            values(&restarted.topic("t").unwrap().partition(0).unwrap()),
            ["a"],
            "seed {seed}"
        );
        assert_eq!(member.poll(Duration::ZERO).unwrap().len(), 1);
    }
}

/// It has the same id.
#[test]
fn a_copy_of_a_topic_is_another_topic() {
    let place = TempDir::new();
    let broker = Broker::open(&*place).unwrap();
    let topic = broker.create_topic("t", TopicOptions::new()).unwrap();
    topic
        .partition(0)
        .unwrap()
        .append([Record::new("a")])
        .wait()
        .unwrap();
    broker.close().unwrap();
    std::fs::create_dir_all(place.join("copy/0")).unwrap();
    for file in ["topic", "0/state", "0/tail-1"] {
        std::fs::copy(place.join("t").join(file), place.join("copy").join(file)).unwrap();
    }
    let broker = Broker::open(&*place).unwrap();
    let (topic, copy) = (broker.topic("t").unwrap(), broker.topic("copy").unwrap());
    let mut consumer = broker
        .consumer()
        .group("g")
        .subscribe(["t"])
        .build()
        .unwrap();
    assert_eq!(consumer.poll(SECOND).unwrap().len(), 1);
    consumer.commit().wait().unwrap();
    let producer = broker.producer().build().unwrap();
    producer
        .send(&topic, Record::new("b"))
        .unwrap()
        .wait()
        .unwrap();
    producer
        .send(&copy, Record::new("c"))
        .unwrap()
        .wait()
        .unwrap();
    assert_eq!(
        [&topic, &copy].map(|topic| values(&topic.partition(0).unwrap()).join("")),
        ["ab", "ac"]
    );
    broker.delete_topic("copy").unwrap();
    assert_eq!(
        consumer
            .committed(("t", 0))
            .unwrap()
            .map(|committed| committed.offset),
        Some(1)
    );
}

#[test]
fn a_new_topic_needs_no_list_of_the_others() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = BrokerOptions::new().open_in(disk.root())?;
    broker.create_topic("first", TopicOptions::new())?;
    let lists = disk.count(Operation::List);
    broker.create_topic("second", TopicOptions::new())?;
    assert_eq!(disk.count(Operation::List), lists);
    disk.root().create("file")?;
    assert_eq!(
        broker
            .create_topic("file", TopicOptions::new())
            .unwrap_err()
            .kind(),
        ErrorKind::InvalidInput
    );
    Ok(())
}

#[test]
fn a_broker_takes_topics_up_to_its_limit() -> Result<()> {
    let root = SimDisk::new(1).root();
    let broker = BrokerOptions::new().open_in(root.clone())?;
    (3..Broker::TOPICS_MAX)
        .try_for_each(|number| root.create_directory(&number.to_string()).map(drop))?;
    let create = |name| broker.create_topic(name, TopicOptions::new()).map(drop);
    ["a", "b", "c"].into_iter().try_for_each(create)?;
    assert_eq!(create("d").unwrap_err().kind(), ErrorKind::TooLarge);
    broker.delete_topic("a")?;
    create("d")
}

/// An empty directory of the name stands for a mount point, which cannot be replaced.
#[test]
fn a_topic_in_an_existing_directory_is_whole_or_missing_whenever_the_power_goes() -> Result<()> {
    for steps in 0.. {
        let disk = SimDisk::new(steps);
        disk.root().create_directory("t")?;
        let broker = open(&disk)?;
        disk.stop_after(steps);
        let mut done = 0;
        let mut change = || -> Result<()> {
            let topic = broker.create_topic("t", TopicOptions::new().partitions(3))?;
            done = 1;
            topic.partition(2)?.append([Record::new("a")]).wait()?;
            done = 2;
            broker.delete_topic("t")
        };
        let is_deleted = change().is_ok();
        let power_cuts = (0..5).map(|_| disk.after_power_cut());
        for after in power_cuts.chain([disk.after_kill()]) {
            let broker = open(&after)?;
            if broker.topics()?.is_empty() {
                assert_ne!(done, 1, "after {steps} steps");
                let files = after.files();
                assert!(files.iter().all(|(name, _)| !name.starts_with("/t/")));
                broker.create_topic("t", TopicOptions::new())?;
            } else {
                assert!(!is_deleted, "after {steps} steps");
                let found = values(&broker.topic("t")?.partition(2)?);
                assert!(found == ["a"] || done < 2, "after {steps} steps");
            }
        }
        if is_deleted && disk.root().create("probe").is_ok() {
            break;
        }
    }
    Ok(())
}

#[test]
#[cfg(unix)] // On Windows, a link needs a privilege.
fn deleting_a_linked_topic_removes_its_records_from_the_other_disk() -> Result<()> {
    let place = TempDir::new();
    let (data, elsewhere) = (place.join("data"), place.join("elsewhere"));
    let broker = Broker::open(&data)?;
    std::fs::create_dir(&elsewhere)?;
    std::os::unix::fs::symlink(&elsewhere, data.join("t"))?;
    let topic = broker.create_topic("t", TopicOptions::new())?;
    topic.partition(0)?.append([Record::new("a")]).wait()?;
    assert!(elsewhere.join("0/state").exists());
    broker.delete_topic("t")?;
    assert_eq!(std::fs::read_dir(&elsewhere)?.count(), 0);
    broker.create_topic("t", TopicOptions::new()).map(drop)
}

also_connected! {
    names_are_those_of_kafka,
    a_change_of_options_can_look_at_the_topic,
    a_deleted_topic_gives_clear_errors,
    threads_that_create_and_delete_one_topic_agree,
}

#[test]
fn a_topic_can_be_deleted_whichever_of_its_parts_is_missing() -> Result<()> {
    for missing in [&["topic"][..], &["0"], &["1"], &["topic", "0"]] {
        let disk = SimDisk::new(1);
        let broker = open_with(&disk, &clock())?;
        let topic = broker.create_topic("scratch", TopicOptions::new().partitions(2))?;
        topic.partition(0)?.append([Record::new("a")]).wait()?;
        broker.close()?;
        let directory = disk.root().open_directory("scratch")?;
        for name in missing {
            directory
                .remove(name)
                .or_else(|_| directory.remove_directory(name))?;
        }

        let broker = open_with(&disk, &clock())?;
        broker.force_delete_topic("scratch")?;
        assert!(broker.topics()?.is_empty(), "{missing:?}");
        broker.backup_in(SimDisk::new(2).root())?;
        let topic = broker.create_topic("scratch", TopicOptions::new())?;
        assert_eq!(topic.partition(0)?.log_end_offset(), 0);
    }
    Ok(())
}

#[test]
fn a_directory_with_foreign_files_is_not_deleted_as_a_damaged_topic() -> Result<()> {
    let disk = SimDisk::new(1);
    let broker = open_with(&disk, &clock())?;
    let photos = disk.root().create_directory("photos")?;
    photos.create_directory("0")?;
    photos.create("cat.jpg")?;
    assert!(broker.force_delete_topic("photos").is_err());
    let years = disk.root().create_directory("years")?;
    years.create_directory("2026")?.create("taxes.pdf")?;
    assert!(broker.force_delete_topic("years").is_err());
    assert_eq!((photos.names()?.len(), years.names()?.len()), (2, 1));
    Ok(())
}
