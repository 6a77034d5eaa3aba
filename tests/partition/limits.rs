//! A log keeps to its limits of open files and of space.

use super::*;
#[cfg(unix)]
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

#[test]
fn the_file_state_stays_open_only_while_files_are_plentiful() {
    for (open_files_max, opens) in [(100, 0), (4, 10)] {
        let disk = SimDisk::new(1);
        let broker = Broker::options()
            .maintenance(Maintenance::Manual)
            .open_files_max(open_files_max)
            .open_in(disk.root())
            .unwrap();
        let log = broker
            .create_topic("t", TopicOptions::new())
            .unwrap()
            .partition(0)
            .unwrap();
        let append = || assert!(log.append([Record::new("42")]).wait().is_ok());
        append();
        let before = disk.count(Operation::Open);
        (0..10).for_each(|_| append());
        assert_eq!(disk.count(Operation::Open) - before, opens);
    }
}

#[test]
fn an_idle_partition_closes_its_file() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(0));
    let log = options().clock(clock.clone()).open_in(disk.root()).unwrap();
    for number in 0..3 {
        log.append([Record::new("a")]).wait().unwrap();
        log.maintain().unwrap();
        assert!(log.stats().unwrap().is_open);
        clock.advance(Duration::from_secs(60));
        log.maintain().unwrap();
        assert!(!log.stats().unwrap().is_open);
        assert_eq!(read(&log, 0), Vec::from_iter(0..=number));
    }
}

// SEMANTICS 23
#[test]
fn disk_bytes_max_deletes_old_records_or_refuses_new_ones() {
    let disk = &SimDisk::new(1);
    let log = options()
        .disk_bytes_max(40_000)
        .open_in(disk.root())
        .unwrap();
    let append = || log.append([Record::new(&[7; 1000])]).wait();
    let error = (0..100).find_map(|_| append().err()).unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    // Deleting makes room.
    log.delete_records(log.log_end_offset() / 2).unwrap();
    append().unwrap();
    log.close().unwrap();

    let log = options()
        .disk_bytes_max(40_000)
        .adjust(|settings| settings.retention(Retention::Age(HOUR)))
        .open_in(disk.root())
        .unwrap();
    // This reader keeps the first file open. Its space is needed.
    let mut slow = log.read(log.log_start_offset());
    slow.next().unwrap().unwrap();
    for _ in 0..100 {
        log.append([Record::new(&[7; 1000])]).wait().unwrap();
        assert!(disk.used_bytes() < 40_000 + (32 << 10), "{disk:?}");
    }
    let count = log.log_end_offset() - log.log_start_offset();
    assert!(count > 20);
    assert_kind(ErrorKind::OutOfRange, slow.next().unwrap());
    // What can never fit deletes nothing.
    log.close().unwrap();
    let log = options().disk_bytes_max(40_000).adjust(|settings| {
        settings
            .retention(Retention::Age(HOUR))
            .batch_bytes_max(1 << 20)
    });
    let log = log.open_in(disk.root()).unwrap();
    assert_kind(
        ErrorKind::NoSpace,
        log.append([Record::new(&[7; 50_000])]).wait(),
    );
    assert!(
        log.log_end_offset() - log.log_start_offset() >= count,
        "{:?}",
        log.stats()
    );
}

/// The reader has opened the file before the writer did.
#[test]
fn a_reader_does_not_keep_the_space_of_a_full_disk() {
    let disk = SimDisk::new(1);
    let open = || {
        Partition::options()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())
            .unwrap()
    };
    for _ in 0..10 {
        open().append([Record::new(&[7; 10_000])]).wait().unwrap();
    }
    open().close().unwrap();
    let log = open();
    let mut reader = log.read(0);
    reader.next().unwrap().unwrap();
    disk.set_budget(disk.used_bytes());
    log.delete_records(10).unwrap();
    assert_eq!(
        log.append([Record::new(&[7; 50_000])])
            .wait()
            .unwrap()
            .offset(),
        10
    );
    // It had read all records, and goes on.
    assert_eq!(
        reader
            .next()
            .unwrap()
            .unwrap()
            .iter()
            .next()
            .unwrap()
            .offset(),
        10
    );
}

/// More partitions are in use than the process may open files. Also, the program itself takes all files that it can get.
#[test]
#[ignore = "the next test starts it as a process of its own"]
#[cfg(unix)] // Windows has no limit of open files.
fn many_partitions_in_a_small_process() {
    const PARTITIONS: u32 = 100;
    let old = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(40),
            maximum: old.maximum,
        },
    )
    .unwrap();
    let place = TempDir::new();
    let broker = Broker::open(&*place).unwrap();
    let topic = broker
        .create_topic(
            "devices",
            TopicOptions::new()
                .partitions(PARTITIONS)
                .durability(Durability::Written),
        )
        .unwrap();
    let producer = broker.producer().build().unwrap();
    let mut others = Vec::new();
    for round in 0..3_u64 {
        for device in 0..PARTITIONS {
            producer
                .send_to(&topic, device, Record::new(&round.to_le_bytes()))
                .unwrap()
                .wait()
                .unwrap();
        }
        while let Ok(file) = std::fs::File::open("/dev/null") {
            others.push(file);
        }
    }
    assert!(
        others.len() > 10,
        "the rest of the program has {} files",
        others.len()
    );
    topic
        .partition(7)
        .unwrap()
        .append_with(Durability::Durable, [Record::new("durable")])
        .wait()
        .unwrap();
    let mut readers: Vec<_> = (0..PARTITIONS)
        .map(|device| topic.partition(device).unwrap().read(0).until(2))
        .collect();
    for reader in &mut readers {
        assert_eq!(reader.next().unwrap().unwrap().len(), 2);
    }
    broker.close().unwrap();
}

#[test]
#[cfg(unix)] // Windows has no limit of open files.
fn more_partitions_than_files_are_no_problem() {
    let output = support::own_process("limits::many_partitions_in_a_small_process")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success() && text.contains("1 passed"),
        "{text}"
    );
}

#[test]
fn a_failed_partition_gives_its_file_to_others() {
    let disk = SimDisk::new(1);
    // A background thread could be busy with the first one just then.
    let options = Broker::options()
        .open_files_max(1)
        .maintenance(Maintenance::Manual);
    let broker = options.open_in(disk.root()).unwrap();
    let topic = broker
        .create_topic("orders", TopicOptions::new().partitions(2))
        .unwrap();
    let [first, second] = [0, 1].map(|number| topic.partition(number).unwrap());
    first.append([Record::new("a")]).wait().unwrap();
    disk.inject(Fault::new(Operation::Sync));
    first.append([Record::new("b")]).wait().unwrap_err();
    second.append([Record::new("c")]).wait().unwrap();
    assert!(!first.stats().unwrap().is_open && second.stats().unwrap().is_open);
    // What was on the disk can still be read.
    assert_eq!(first.read(0).until(1).next().unwrap().unwrap().len(), 1);
    first.reopen().unwrap();
    for log in [first, second] {
        log.append([Record::new("d")]).wait().unwrap();
    }
}

#[test]
fn a_system_without_files_is_an_error() {
    let disk = SimDisk::new(1);
    // With a background thread, the append waits five seconds for a file.
    let maintenance = if support::size(0, 1, 1) == 0 {
        Maintenance::Manual
    } else {
        Maintenance::Background
    };
    let log = Partition::options()
        .maintenance(maintenance)
        .open_in(disk.root())
        .unwrap();
    disk.inject(
        Fault::new(Operation::Create)
            .error(ErrorKind::TooManyFiles)
            .forever(),
    );
    let error = log.append([Record::new("a")]).wait().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TooManyFiles);
    disk.clear_faults();
    log.append([Record::new("a")]).wait().unwrap();
    assert_eq!(log.verify().unwrap(), []);
}

/// Nobody is there to free space on a device. So it has to read and to delete although its disk is full, also after a restart.
#[test]
fn a_disk_that_is_full_at_the_start_can_be_emptied() {
    for seed in 0..size(6, 24, 24) {
        let (mut disk, clock, partitions) = (
            SimDisk::new(seed),
            Clock::manual(Timestamp::from_millis(0)),
            1 + seed as u32 % 3,
        );
        disk.set_budget((1 + seed / 12) << 20);
        // With large files, each partition has just one.
        let segment_bytes_max = [128 << 10, 64 << 20][seed as usize / 3 % 2];
        let options = TopicOptions::new()
            .partitions(partitions)
            .durability(Durability::Written);
        let options = options.segment_bytes_max(segment_bytes_max);
        let topic = open(&disk, &clock)
            .create_topic("readings", options)
            .unwrap();
        let mut stored = vec![0; partitions as usize];
        for number in (0..partitions).cycle() {
            match topic
                .partition(number)
                .unwrap()
                .append([Record::new(&[7; 1000])])
                .wait()
            {
                Ok(appended) => stored[number as usize] = appended.next_offset(),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::NoSpace);
                    break;
                }
            }
        }
        // The process is killed more than once. Another program takes what is free.
        for _ in 0..=seed % 3 {
            disk = disk.after_kill();
            disk.set_budget(disk.used_bytes());
            let broker = open(&disk, &clock);
            let mut member = broker
                .consumer()
                .group("upload")
                .subscribe(["readings"])
                .build()
                .unwrap();
            let mut found = 0;
            while let records = member.poll(Duration::ZERO).unwrap()
                && !records.is_empty()
            {
                found += records.len() as u64;
            }
            assert_eq!(found, stored.iter().sum::<u64>(), "seed {seed}");
        }
        let broker = open(&disk.after_kill(), &clock);
        for (number, next_offset) in (0..).zip(&stored) {
            let log = broker.topic("readings").unwrap().partition(number).unwrap();
            assert_eq!(log.delete_records(*next_offset).unwrap(), *next_offset);
        }
        for number in 0..partitions {
            let log = broker.topic("readings").unwrap().partition(number).unwrap();
            log.append_with(Durability::Durable, [Record::new("there is space again")])
                .wait()
                .unwrap();
        }
    }
}

/// 150 partitions are in use in a process that may open 60 files. Whoever comes last must not be the one who loses records.
#[test]
#[cfg(unix)] // Windows has no limit of open files.
fn there_may_be_more_partitions_than_files() {
    const PARTITIONS: u32 = 150;
    const ROUNDS: u64 = 5;
    support::process::alone("limits::there_may_be_more_partitions_than_files", || {
        let place = TempDir::new();
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: Some(60),
                maximum,
            },
        )
        .unwrap();
        let options = TopicOptions::new()
            .partitions(PARTITIONS)
            .durability(Durability::Written);
        let broker = Broker::open(&*place).unwrap();
        let topic = broker.create_topic("devices", options).unwrap();
        let producer = broker.producer().build().unwrap();
        for _ in 0..ROUNDS {
            for device in 0..PARTITIONS {
                producer
                    .send_to(&topic, device, Record::new(&[7; 1000]))
                    .unwrap()
                    .wait()
                    .unwrap();
            }
            // The rest of the program needs files as well.
            let own: Vec<_> = (0..10).map(|_| std::fs::File::open("/dev/null")).collect();
            assert!(own.iter().all(Result::is_ok), "{own:?}");
        }
        // Not closed, so all partitions have to be recovered.
        drop((producer, topic, broker));
        let broker = Broker::open(&*place).unwrap();
        let devices = (0..PARTITIONS).map(|device| ("devices", device));
        let mut consumer = broker
            .consumer()
            .assign(devices)
            .poll_records_max(100)
            .partition_bytes_max(1)
            .build()
            .unwrap();
        let mut found = 0;
        while found < u64::from(PARTITIONS) * ROUNDS {
            let records = consumer.poll(SECOND).unwrap();
            assert!(!records.is_empty(), "only {found} records were found");
            found += records.len() as u64;
        }
        broker.close().unwrap();
    });
}

#[test]
fn the_limit_of_open_files_holds_after_a_kill() -> Result<()> {
    let (disk, options) = (
        SimDisk::new(1),
        Broker::options().maintenance(Maintenance::Manual),
    );
    let topic = options
        .clone()
        .open_in(disk.root())?
        .create_topic("t", TopicOptions::new().partitions(30))?;
    (0..30).try_for_each(|number| fill(&topic.partition(number)?, 1))?;
    let topic = options
        .open_files_max(8)
        .open_in(disk.after_kill().root())?
        .topic("t")?;
    let logs = (0..30)
        .map(|number| topic.partition(number))
        .collect::<Result<Vec<_>>>()?;
    assert!(
        logs.iter()
            .filter(|log| log.stats().unwrap().is_open)
            .count()
            <= 8
    );
    Ok(())
}
