//! Retention deletes what is too old or too much, and nothing else, whatever the clock does.

use super::*;

// SEMANTICS 13, 18
#[test]
fn retention_deletes_the_oldest_files_by_age_or_by_size() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let day = HOUR * 24;
    let log = options().clock(clock.clone()).adjust(|settings| {
        settings
            .retention(Retention::AgeOrBytes(day, 20_000))
            .segment_age_max(day)
    });
    let log = log.open_in(disk.root()).unwrap();
    for hour in 0..100 {
        // A wrong timestamp keeps no record.
        let timestamp = Timestamp::from_millis(if hour % 2 == 0 { i64::MAX } else { 0 });
        log.append([Record::new(&[7; 500]).timestamp(timestamp)])
            .wait()
            .unwrap();
        clock.advance(HOUR);
        log.maintain().unwrap();
        let kept = log.log_end_offset() - log.log_start_offset();
        assert!(
            kept > hour.min(23),
            "{kept} records are left after {hour} hours"
        );
        assert!(kept <= 24 + 7, "{kept} records are kept");
    }
    for _ in 0..100 {
        log.append([Record::new(&[7; 500])]).wait().unwrap();
    }
    log.maintain().unwrap();
    let bytes = log.stats().unwrap().disk_bytes;
    assert!((20_000..20_000 + 2 * 4096 + 1).contains(&bytes), "{bytes}");
    clock.advance(day * 3);
    log.maintain().unwrap();
    assert_eq!((log.log_start_offset(), log.log_end_offset()), (200, 200));
}

#[test]
fn retention_by_age_works_for_a_log_with_few_records() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let options = options()
        .clock(clock.clone())
        .adjust(|settings| settings.segment_bytes_max(1 << 20).segment_age_max(HOUR));
    let log = options
        .adjust(|settings| settings.retention(Retention::Age(HOUR * 10)))
        .open_in(disk.root())
        .unwrap();
    for minute in 0..60 * 24 {
        log.append([Record::new("a")]).wait().unwrap();
        // The file is closed between two records.
        for _ in 0..3 {
            clock.advance(Duration::from_secs(20));
            log.maintain().unwrap();
        }
        assert!(
            log.log_end_offset() - log.log_start_offset() >= minute.min(60 * 10),
            "after {minute} minutes"
        );
    }
    assert!(
        log.log_end_offset() - log.log_start_offset() <= 60 * 12,
        "{:?}",
        log.stats()
    );
}

#[test]
fn retention_works_for_programs_that_run_for_a_moment() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    for _ in 0..100 {
        let options = options().clock(clock.clone()).adjust(|settings| {
            settings
                .retention(Retention::Age(HOUR * 40))
                .segment_age_max(HOUR)
        });
        let log = options.open_in(disk.root()).unwrap();
        log.append([Record::new("a")]).wait().unwrap();
        log.close().unwrap();
        clock.advance(HOUR);
        clock.set(Timestamp::from_millis(clock.timestamp().as_millis()));
    }
    let log = self::options().open_in(disk.root()).unwrap();
    assert!(
        (1..60).contains(&(log.log_end_offset() - log.log_start_offset())),
        "{:?}",
        log.stats()
    );
}

#[test]
fn records_become_older_also_in_programs_that_only_read_for_a_moment() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let open = || {
        options()
            .clock(clock.clone())
            .adjust(|settings| settings.retention(Retention::Age(HOUR)))
            .open_in(disk.root())
            .unwrap()
    };
    open().append([Record::new("a")]).wait().unwrap();
    for _ in 0..100 {
        clock.advance(Duration::from_secs(50));
        let log = open();
        clock.advance(Duration::from_secs(10));
        log.close().unwrap();
    }
    assert!(read(&open(), 1).is_empty());
    assert_eq!(open().log_start_offset(), 1);
}

#[test]
fn retention_deletes_nothing_that_a_power_cut_could_take_back() {
    let disk = &SimDisk::new(1);
    let log = options()
        .adjust(|settings| {
            settings
                .durability(Durability::Written)
                .retention(Retention::Bytes(5000))
        })
        .open_in(disk.root())
        .unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    let (other, syncs) = (log.clone(), AtomicUsize::new(0));
    disk.on_sync(move || {
        // The program is faster than the disk.
        if syncs.fetch_add(1, Relaxed) < 5 {
            for _ in 0..12 {
                other.append([Record::new(&[7; 1000])]).wait().unwrap();
            }
        }
    });
    log.maintain().unwrap();
    options().open_in(disk.after_power_cut().root()).unwrap();
}

#[test]
fn after_two_crashes_old_logs_keep_their_new_records() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let open = |disk: &SimDisk| {
        let options = options().clock(clock.clone()).adjust(|settings| {
            settings
                .durability(Durability::Written)
                .retention(Retention::Age(HOUR))
        });
        options.open_in(disk.root()).unwrap()
    };
    let log = open(disk);
    clock.advance(HOUR * 2);
    log.append([Record::new("a")]).wait().unwrap();
    // The next process does not know where the last batch begins, and notes how far it has synced.
    let disk = disk.after_kill();
    let log = open(&disk);
    log.maintain().unwrap();
    let disk = disk.after_kill();
    let log = open(&disk);
    clock.advance(Duration::from_secs(2));
    log.maintain().unwrap();
    assert_eq!(read(&log, 0), [0]);
}

#[test]
fn records_do_not_become_older_by_a_truncation_and_any_age_is_possible() {
    let disk = &SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_700_000_000_000));
    let options = options().clock(clock.clone()).adjust(|settings| {
        settings
            .retention(Retention::Age(HOUR * 10))
            .segment_age_max(HOUR)
    });
    let log = options.open_in(disk.root()).unwrap();
    for _ in 0..3 {
        log.append([Record::new("a")]).wait().unwrap();
        clock.advance(HOUR * 3);
        log.append([Record::new("b")]).wait().unwrap();
        log.truncate(log.log_end_offset() - 1).unwrap();
    }
    log.maintain().unwrap();
    assert_eq!(read(&log, 0), [0, 1, 2]);
    let forever = self::options()
        .adjust(|settings| settings.retention(Retention::Age(Duration::MAX)))
        .open_in(SimDisk::new(2).root())
        .unwrap();
    forever.append([Record::new("a")]).wait().unwrap();
    forever.maintain().unwrap();
}

/// What is reserved for later records is no part of the size that the retention keeps.
#[test]
fn retention_by_size_counts_records_only() {
    let options = Partition::options()
        .settings(TopicOptions::new().durability(Durability::Written))
        .maintenance(Maintenance::Manual);
    let options = options
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .adjust(|settings| settings.segment_bytes_max(4 << 20));
    let log = options
        .adjust(|settings| settings.retention(Retention::Bytes(3 << 20)))
        .open_in(SimDisk::new(1).root())
        .unwrap();
    // The second file has 2.3 MiB of records, and 4 MiB are reserved.
    (0..6_600).for_each(|_| drop(log.append([Record::new(&[7; 900])])));
    log.maintain().unwrap();
    assert_eq!(
        (log.log_start_offset(), log.stats().unwrap().segment_count),
        (0, 2),
        "{:?}",
        log.stats()
    );
}

#[test]
fn damage_does_not_stop_the_retention() {
    let (disk, clock) = (SimDisk::new(1), Clock::manual(Timestamp::from_millis(0)));
    let options = options()
        .clock(clock.clone())
        .adjust(|settings| settings.retention(Retention::Age(HOUR)));
    let log = options.clone().open_in(disk.root()).unwrap();
    (0..30).for_each(|_| assert!(log.append([Record::new(&[7; 1000])]).wait().is_ok()));
    log.close().unwrap();
    let names = disk.root().names().unwrap();
    disk.root()
        .open(
            names
                .iter()
                .filter(|name| name.ends_with(".log"))
                .nth(2)
                .unwrap(),
        )
        .unwrap()
        .truncate(100)
        .unwrap();
    let log = options.open_in(disk.root()).unwrap();
    clock.advance(HOUR * 2);
    log.maintain().unwrap();
    assert_eq!(log.log_start_offset(), 30);
}

const DAY: Duration = Duration::from_secs(86_400);

/// The clock of a device can be wrong at each start, and is set at any time. Records may only be deleted when they are really old.
// SEMANTICS 14, 15
#[test]
fn a_wrong_clock_does_not_make_records_old() {
    const RETENTION: Duration = DAY.saturating_mul(8);
    for seed in 0..support::size(40, 200, 200) {
        let (mut random, disk) = (fastrand::Rng::with_seed(seed), SimDisk::new(seed));
        let clock = Clock::manual(Timestamp::from_millis(0));
        let open = || {
            let options = Partition::options()
                .settings(TopicOptions::new().retention(Retention::Age(RETENTION)))
                .clock(clock.clone());
            options
                .maintenance(Maintenance::Manual)
                .open_in(disk.root())
                .unwrap()
        };
        let mut log = open();
        log.append([Record::new("21.5")]).wait().unwrap();
        let (born, mut age_max) = (clock.now(), Duration::ZERO);
        while clock.now() - born < RETENTION * 2 {
            match random.u8(..10) {
                // 1970, a year that is still to come, or somewhere between.
                0 => clock.set(Timestamp::from_millis(random.i64(0..4_000_000_000_000))),
                1 => {
                    log.close().unwrap();
                    // While the log is closed, only the time of day can tell how long that was.
                    age_max += RETENTION / 4;
                    log = open();
                }
                _ => clock.advance(HOUR * random.u32(..12)),
            }
            log.maintain().unwrap();
            let age = clock.now() - born;
            let is_kept = log.log_start_offset() == 0;
            assert!(
                is_kept || age + age_max >= RETENTION,
                "seed {seed}: a record was deleted after {age:?}"
            );
        }
        assert_eq!(
            log.log_start_offset(),
            1,
            "seed {seed}: a record that is {:?} old was kept",
            clock.now() - born
        );
    }
}

#[test]
fn with_a_trusted_clock_records_become_older_while_the_log_is_closed_or_asleep() -> Result<()> {
    let disk = SimDisk::new(1);
    let clock = Clock::manual(Timestamp::from_millis(1_800_000_000_000)).trust_time_of_day();
    let options = Partition::options()
        .settings(TopicOptions::new().retention(Retention::Age(7 * DAY)))
        .clock(clock.clone())
        .maintenance(Maintenance::Manual);
    let start_after_append = |log: &Partition| -> Result<u64> {
        log.append([Record::new("21.5")]).wait()?;
        log.maintain()?;
        Ok(log.log_start_offset())
    };
    let log = options.clone().open_in(disk.root())?;
    assert_eq!(start_after_append(&log)?, 0);
    log.close()?;
    clock.advance(30 * DAY);
    let log = options.open_in(disk.root())?;
    assert_eq!(start_after_append(&log)?, 1);

    // While the computer sleeps, only the time of day goes on.
    clock.set(clock.timestamp() + 30 * DAY);
    assert_eq!(start_after_append(&log)?, 2);
    clock.set(clock.timestamp() - 30 * DAY);
    assert_eq!(start_after_append(&log)?, 2);
    Ok(())
}

/// After each boot, the program runs once with the wrong time, and once with the right one.
#[test]
fn many_boots_in_1970_make_nothing_old() -> Result<()> {
    let (disk, clock) = (SimDisk::new(1), Clock::manual(Timestamp::from_millis(0)));
    for time in (0..8).flat_map(|boot| [0, 1_800_000_000_000 + boot * 120_000]) {
        clock.set(Timestamp::from_millis(time));
        let broker = Broker::options()
            .clock(clock.clone())
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())?;
        let log = broker
            .ensure_topic("t", TopicOptions::new().retention(Retention::Age(7 * DAY)))?
            .partition(0)?;
        if log.log_end_offset() == 0 {
            log.append([Record::new("reading")]).wait()?;
        }
        clock.advance(60 * SECOND);
        log.maintain()?;
        assert_eq!(log.log_start_offset(), 0);
        broker.close()?;
    }
    Ok(())
}

#[test]
fn records_become_older_if_a_program_starts_more_than_once_a_second() -> Result<()> {
    let (disk, clock) = (SimDisk::new(1), Clock::manual(Timestamp::from_millis(0)));
    let open = || {
        small_files()
            .adjust(|settings| settings.retention(Retention::Age(10 * SECOND)))
            .clock(clock.clone())
            .open_in(disk.root())
    };
    for _ in 0..25 {
        let log = open()?;
        fill(&log, 1)?;
        log.close()?;
        clock.advance(SECOND * 9 / 10);
    }
    assert_eq!(open()?.log_start_offset(), 10);
    Ok(())
}

#[test]
fn a_file_that_cannot_be_read_is_not_old_because_an_empty_one_follows() -> Result<()> {
    let (disk, clock) = (
        SimDisk::new(1),
        Clock::manual(Timestamp::from_millis(1_800_000_000_000)),
    );
    let log = small_files()
        .clock(clock.clone())
        .adjust(|settings| settings.retention(Retention::Age(DAY)))
        .open_in(disk.root())?;
    clock.advance(2 * DAY);
    write_letters(&log, "abcde", 900)?;
    log.maintain()?;
    log.truncate(4)?;
    (0..2).for_each(|count| disk.inject(Fault::new(Operation::Read).after(count)));
    log.maintain()?;
    assert_eq!(letters(&log)?, "abcd");
    Ok(())
}
