//! An append stores a whole batch at the end of the log, or nothing.

use super::*;
use crate::support::delay::let_last;
use crate::support::wait::wait_until;

/// A thread uses the memory of one append for the next one.
#[test]
fn no_append_gets_records_of_another_one() {
    struct AppendsOnDrop(Partition);
    impl Drop for AppendsOnDrop {
        fn drop(&mut self) {
            drop(self.0.append([Record::new("last")]));
        }
    }
    thread_local!(static LAST: std::cell::Cell<Option<AppendsOnDrop>> = const { std::cell::Cell::new(None) });
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(SimDisk::new(1).root())
        .unwrap();
    let reader = log.read(0);
    let thread = std::thread::spawn(move || {
        // First, so that it is dropped after the memory of the appends.
        LAST.set(Some(AppendsOnDrop(log.clone())));
        log.append([Record::new("first")]).wait().unwrap();
        assert_eq!(
            log.append_if(0, [Record::new("refused")])
                .wait()
                .unwrap_err()
                .kind(),
            ErrorKind::Conflict
        );
        log.append([Record::new("second")]).wait().unwrap();
        let panics = [Some("before a panic"), None]
            .into_iter()
            .map(|value| Record::new(value.unwrap()));
        assert!(
            std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| log.append(panics))).is_err()
        );
        log.append(
            [Record::new("outer"); 2]
                .into_iter()
                .inspect(|_| drop(log.append([Record::new("inner")]))),
        )
        .wait()
        .unwrap();
    });
    thread.join().unwrap();
    let records: Vec<_> = reader.map(Result::unwrap).collect();
    let values: Vec<_> = records
        .iter()
        .flatten()
        .map(|record| str::from_utf8(record.value()).unwrap())
        .collect();
    assert_eq!(
        values,
        [
            "first", "second", "inner", "inner", "outer", "outer", "last"
        ]
    );
}

#[test]
fn the_next_file_of_a_fast_log_is_prepared_and_is_no_damage() {
    let open = |disk: &SimDisk| {
        // The clock stands still, so the log grows fast.
        let options = Partition::options()
            .clock(Clock::manual(Timestamp::from_millis(0)))
            .settings(TopicOptions::new().segment_bytes_max(6 << 20));
        options
            .adjust(|settings| settings.durability(Durability::Written))
            .open_in(disk.root())
            .unwrap()
    };
    let len_of = |disk: &SimDisk, name| {
        disk.files()
            .into_iter()
            .find(|(path, _)| path.ends_with(name))
            .map(|(_, len)| len)
    };
    let disk = SimDisk::new(1);
    let log = open(&disk);
    // Six of these fill a file.
    let append =
        |count| (0..count).for_each(|_| drop(log.append([Record::new(&vec![7; 1_000_000])])));
    append(6);
    wait_until("the next file is prepared", || {
        len_of(&disk, "new-2") == Some(4 << 20)
    });
    log.flush().wait().unwrap();
    assert_eq!(log.verify().unwrap(), []);
    // Damage of the last batch is found where it is.
    disk.flip_bit("/tail-1", 5_900_000, 0).unwrap();
    assert_eq!(
        log.verify()
            .unwrap()
            .iter()
            .map(|damage| (&*damage.file, damage.offset))
            .collect::<Vec<_>>(),
        [("tail-1", 5)]
    );
    disk.flip_bit("/tail-1", 5_900_000, 0).unwrap();
    for image in [disk.after_kill(), disk.after_power_cut()] {
        assert_eq!(
            (read(&open(&image), 0).len(), len_of(&image, "new-2")),
            (6, None)
        );
    }

    // The prepared file gets the next records. The one behind it is not left when the log is closed.
    let creations = disk.count(Operation::Create);
    append(6);
    assert_eq!(disk.count(Operation::Create), creations + 1);
    assert!(len_of(&disk, "new-3").is_some());
    log.close().unwrap();
    assert_eq!(len_of(&disk, "new-3"), None);
    assert_eq!(read(&open(&disk.after_power_cut()), 0).len(), 12);
}

// SEMANTICS 8
#[test]
fn a_batch_is_stored_as_a_whole_and_records_have_consecutive_offsets() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    let stored = log.append(["a", "b", "c"].map(Record::new)).wait().unwrap();
    assert_eq!((stored.offset(), stored.next_offset()), (0, 3));
    assert_eq!(
        log.append([Record::tombstone().key("a")])
            .wait()
            .unwrap()
            .offset(),
        3
    );
    // Each start inside a batch, and the end, which is no error.
    for from in 0..=4 {
        assert_eq!(read(&log, from), Vec::from_iter(from..4));
    }
    assert_kind(ErrorKind::OutOfRange, log.read(5).next().unwrap());
    assert_eq!(
        read(
            &options().open_in(disk.after_power_cut().root()).unwrap(),
            0
        ),
        [0, 1, 2, 3]
    );
}

// A position in a file has 32 bits
// SEMANTICS 19: a position in a file has 32 bits
#[test]
fn a_wrong_batch_is_refused_and_nothing_is_stored() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    assert_kind(ErrorKind::InvalidInput, log.append(None::<Record>).wait());
    assert_kind(
        ErrorKind::TooLarge,
        log.append([Record::new(&[0; 2048])]).wait(),
    );
    assert_eq!(log.log_end_offset(), 0);
    assert_kind(ErrorKind::Locked, options().open_in(disk.root()));
    for bytes in [1, (1 << 30) + 1] {
        assert_kind(
            ErrorKind::InvalidInput,
            options()
                .adjust(|settings| settings.segment_bytes_max(bytes))
                .open_in(disk.after_kill().root()),
        );
    }
    log.close().unwrap();
    assert_kind(ErrorKind::Closed, log.append([Record::new("a")]).wait());
    assert_kind(ErrorKind::Closed, log.read(0).next().unwrap());
}

#[test]
fn append_if_appends_only_at_the_expected_end() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    log.append_if(0, [Record::new("a")]).wait().unwrap();
    for end in [0, 2] {
        assert_kind(
            ErrorKind::Conflict,
            log.append_if(end, [Record::new("b")]).wait(),
        );
    }
    assert_eq!(log.log_end_offset(), 1);
}

/// The partition was killed while it appended. Its end is known by the last sync, and the damage before it is found later.
#[test]
fn no_batch_takes_the_place_of_good_ones_behind_damage() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    for _ in 0..10 {
        log.append([Record::new("a record")]).wait().unwrap();
    }
    drop(log);
    let disk = disk.after_kill();
    disk.flip_bit("/tail-1", 200, 3).unwrap();
    // A part of the next batch.
    disk.flip_bit("/tail-1", 2000, 0).unwrap();
    let log = options().open_in(disk.root()).unwrap();
    assert_eq!(log.log_end_offset(), 10);
    assert_kind(ErrorKind::Corrupt, log.append([Record::new("b")]).wait());
    let disk = disk.after_kill();
    assert_eq!(options().open_in(disk.root()).unwrap().log_end_offset(), 10);
}

/// System calls and mapped pages write the same files.
#[test]
fn both_ways_to_write_can_alternate() {
    let place = TempDir::new();
    for (round, mode) in [
        WriteMode::Mapped,
        WriteMode::SystemCalls,
        WriteMode::Automatic,
    ]
    .into_iter()
    .cycle()
    .take(9)
    .enumerate()
    {
        let log = options()
            .adjust(|settings| settings.segment_bytes_max(1 << 14))
            .write_mode(mode)
            .open(&*place)
            .unwrap();
        (0..250).for_each(|_| drop(log.append([Record::new("a")])));
        if round % 2 == 0 {
            log.close().unwrap();
        }
        assert_eq!(log.log_end_offset(), 250 * (round as u64 + 1));
    }
    assert_eq!(options().open(&*place).unwrap().verify().unwrap(), []);
}

/// A log that grows fast reserves much space at once.
#[test]
fn a_fast_log_uses_all_space_of_the_disk() {
    let disk = SimDisk::new(1);
    disk.set_budget(7 << 20);
    let options = Partition::options()
        .settings(TopicOptions::new().durability(Durability::Written))
        .maintenance(Maintenance::Manual);
    let log = options
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .open_in(disk.root())
        .unwrap();
    let error = (0..)
        .find_map(|_| log.append([Record::new(&[7; 1000])]).wait().err())
        .unwrap();
    assert_eq!(error.kind(), ErrorKind::NoSpace);
    assert!(disk.used_bytes() > (7 << 20) - 8192, "{disk:?}");
    assert!(log.log_end_offset() > 6_000);
}

/// Threads do everything at once with two partitions that may have one file open. None of them must wait for ever.
fn stress(broker: &Broker) {
    let topic = broker
        .create_topic(
            "t",
            TopicOptions::new()
                .partitions(2)
                .segment_bytes_max(8192)
                .batch_bytes_max(4096),
        )
        .unwrap();
    let logs = [0, 1].map(|number| topic.partition(number).unwrap());
    let is_over = Arc::new(AtomicBool::new(false));
    let threads = (0..11).map(|thread| {
        let (logs, is_over) = (logs.clone(), is_over.clone());
        std::thread::spawn(move || {
            let mut random = Rng::with_seed(thread);
            while !is_over.load(Relaxed) {
                let log = &logs[random.usize(..2)];
                let some_offset = random
                    .u64(log.log_start_offset()..=log.log_end_offset().max(log.log_start_offset()));
                let result = match thread {
                    0..4 => log.append([Record::new(&[7; 300])]).wait().map(drop),
                    4 => log
                        .truncate(some_offset.max(log.log_end_offset().saturating_sub(5)))
                        .map(drop),
                    5 => log
                        .delete_records(some_offset.saturating_sub(100))
                        .map(drop),
                    6 => log.reopen(),
                    7 => log
                        .read(some_offset)
                        .try_for_each(|records| records.map(drop)),
                    8 => log.maintain().and_then(|()| log.stats().map(drop)),
                    9 => log.verify().map(|damage| assert_eq!(damage, [])),
                    _ => log.flush().wait().and_then(|()| {
                        log.offset_for_time(Timestamp::from_millis(i64::MAX))
                            .map(drop)
                    }),
                };
                if let Err(error) = result {
                    assert!(
                        [ErrorKind::OutOfRange, ErrorKind::Conflict].contains(&error.kind()),
                        "{error:?}"
                    );
                }
            }
        })
    });
    let threads = Vec::from_iter(threads);
    let_last(Duration::from_millis(support::size(250, 3_000, 3_000)));
    is_over.store(true, Relaxed);
    for thread in threads {
        wait_until("the thread ends", || thread.is_finished());
        thread.join().unwrap();
    }
    logs.iter()
        .for_each(|log| assert_eq!(log.verify().unwrap(), []));
    broker.close().unwrap();
}

#[test]
fn threads_never_wait_for_ever() {
    let disk = SimDisk::new(1);
    disk.on_sync(std::thread::yield_now);
    stress(
        &Broker::options()
            .open_files_max(1)
            .open_in(disk.root())
            .unwrap(),
    );
    stress(
        &Broker::options()
            .open_files_max(1)
            .open(&*TempDir::new())
            .unwrap(),
    );
}

#[test]
fn appends_after_a_kill_fill_the_reserved_space() {
    let append = |log: &Partition| assert!(log.append([Record::new(&[7; 1000])]).wait().is_ok());
    // The second size is less than the file has already.
    for (segment_bytes_max, file_count) in [(1 << 20, 1), (104_000, 2)] {
        let disk = SimDisk::new(1);
        let log = options()
            .adjust(|settings| settings.segment_bytes_max(1 << 20))
            .open_in(disk.root())
            .unwrap();
        (0..92).for_each(|_| append(&log));
        let disk = disk.after_kill();
        let log = options()
            .adjust(|settings| settings.segment_bytes_max(segment_bytes_max))
            .open_in(disk.root())
            .unwrap();
        let writes = disk.count(Operation::Write);
        log.append_with(Durability::Written, [Record::new("fits")])
            .wait()
            .unwrap();
        assert_eq!(
            disk.count(Operation::Write),
            writes + 1,
            "the zeros are not written again"
        );
        (0..10).for_each(|_| append(&log));
        assert_eq!(
            disk.files()
                .iter()
                .filter(|(name, _)| name != "/state")
                .count(),
            file_count
        );
        assert_eq!(
            read(
                &options().open_in(disk.after_power_cut().root()).unwrap(),
                0
            )
            .len(),
            103
        );
    }
}

/// A file system that copies on write may have no space for bytes that were reserved.
#[test]
fn a_refused_batch_does_not_come_back() {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let log = options().open_in(disk.root()).unwrap();
        log.append([Record::new("a")]).wait().unwrap();
        disk.inject(Fault::new(Operation::Write).error(ErrorKind::NoSpace));
        // The part that is not written is the same as the zeros in the file.
        assert_eq!(
            log.append([Record::new(&[0; 1000])])
                .wait()
                .unwrap_err()
                .kind(),
            ErrorKind::NoSpace
        );
        assert_eq!(
            options()
                .open_in(disk.after_kill().root())
                .unwrap()
                .log_end_offset(),
            1,
            "seed {seed}"
        );
        assert_eq!(log.append([Record::new("b")]).wait().unwrap().offset(), 1);
    }
}
