//! Several threads append, sync, read, delete and truncate one partition at once, until the power
//! of the simulated disk is cut. Meanwhile another thread takes crash images and opens them.

use crate::support::delay::{be_slow, vary_timing};
use crate::support::wait::spawn_until_blocked;
use crate::support::{repeat, repeat_for, size};
use crate::{clock, read};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{Broker, Durability, ErrorKind, Maintenance, Partition, Record, Result, TopicOptions};
use fastrand::Rng;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, RwLock};
use std::time::Duration;

fn open(disk: &SimDisk, maintenance: Maintenance) -> Result<Partition> {
    Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(8192)
                .batch_bytes_max(8000),
        )
        .maintenance(maintenance)
        .open_in(disk.root())
}

/// Appends a value. Returns its offset when it has the level.
fn append(log: &Partition, level: Durability, value: u64, len: usize) -> Result<u64> {
    let value = [&value.to_le_bytes()[..], &vec![7; len]].concat();
    Ok(log
        .append_with(level, [Record::new(&value)])
        .wait()?
        .offset())
}

/// Opens the log after a crash. All acknowledged records have to be there.
fn check(disk: &SimDisk, acknowledged: &[(u64, u64)]) {
    let log = open(disk, Maintenance::Manual).unwrap();
    let mut values = HashMap::new();
    read(&log, log.log_start_offset(), |record| {
        values.insert(
            record.offset(),
            u64::from_le_bytes(record.value()[..8].try_into().unwrap()),
        );
    })
    .unwrap();
    for (offset, value) in acknowledged {
        assert!(
            *offset < log.log_start_offset() || values.get(offset) == Some(value),
            "offset {offset} is lost"
        );
    }
}

/// Lets other threads run during each sync. Some syncs take long.
fn make_slow(disk: &SimDisk) {
    disk.on_sync(|| {
        if fastrand::u16(..) < 7 {
            be_slow(Duration::from_millis(3))
        } else {
            std::thread::yield_now()
        }
    });
}

fn run(seed: u64) -> u64 {
    let disk = crate::support::any_disk(seed);
    let log = open(
        &disk,
        if seed.is_multiple_of(2) {
            Maintenance::Background
        } else {
            Maintenance::Manual
        },
    )
    .unwrap();
    make_slow(&disk);
    disk.stop_after(Rng::with_seed(seed).u64(..2000));
    if seed.is_multiple_of(4) {
        disk.inject(Fault::new(Operation::Sync).after(seed % 100));
    }
    let acknowledged = Mutex::new(Vec::new());
    // Counts truncations. Nobody knows whether a record is there that was acknowledged beside one.
    let truncations = RwLock::new(0);
    let (next_value, images, is_over) =
        (AtomicU64::new(1), AtomicU64::new(1), AtomicBool::new(false));
    let until_over = |thread: u64, act: &dyn Fn(&mut Rng) -> Result<()>| {
        let mut random = Rng::with_seed(seed ^ thread << 32);
        while !is_over.load(Relaxed) {
            match act(&mut random).map_err(|error| (error.kind(), error)) {
                // The faults of the disk.
                Err((ErrorKind::Io | ErrorKind::Poisoned, _)) => is_over.store(true, Relaxed),
                // Another thread has deleted or truncated what this one wanted.
                Ok(())
                | Err((
                    ErrorKind::OutOfRange
                    | ErrorKind::Conflict
                    | ErrorKind::NotFound
                    | ErrorKind::InvalidInput,
                    _,
                )) => {}
                Err((_, error)) => panic!("{error:?}"),
            }
        }
    };
    let append_and_sync = |random: &mut Rng| {
        let before = *truncations.read().unwrap();
        let value = next_value.fetch_add(1, Relaxed);
        let offset = append(&log, Durability::Durable, value, random.usize(..300))?;
        let guard = truncations.read().unwrap();
        if *guard == before {
            acknowledged.lock().unwrap().push((offset, value));
        }
        Ok(())
    };
    let take_image = |random: &mut Rng| {
        let guard = truncations.read().unwrap();
        let known = acknowledged.lock().unwrap().clone();
        let image = if random.bool() {
            disk.after_kill()
        } else {
            disk.after_power_cut()
        };
        drop(guard);
        check(&image, &known);
        images.fetch_add(1, Relaxed);
        Ok(())
    };
    let delete_or_truncate = |random: &mut Rng| {
        vary_timing(Duration::from_micros(random.u64(..300)));
        let offset = random.u64(log.log_start_offset()..=log.log_end_offset());
        if random.bool() {
            return log.delete_records(offset.saturating_sub(50)).map(drop);
        }
        let mut guard = truncations.write().unwrap();
        *guard += 1;
        let end = log.truncate(offset.max(log.log_end_offset().saturating_sub(10)));
        // If the truncation is cut off, its records may be there or not.
        let end = end.inspect_err(|_| acknowledged.lock().unwrap().clear())?;
        acknowledged
            .lock()
            .unwrap()
            .retain(|&(offset, _)| offset < end);
        Ok(())
    };
    std::thread::scope(|scope| {
        for thread in 0..3 {
            scope.spawn(move || until_over(thread, &append_and_sync));
        }
        scope.spawn(|| until_over(3, &|_| log.flush().wait().map(drop)));
        scope.spawn(|| until_over(4, &|_| read(&log, log.log_start_offset(), |_| ())));
        scope.spawn(|| until_over(5, &|_| log.maintain()));
        scope.spawn(|| until_over(6, &take_image));
        scope.spawn(|| until_over(7, &delete_or_truncate));
    });
    check(&disk.after_power_cut(), &acknowledged.into_inner().unwrap());
    images.into_inner()
}

#[test]
fn threads_and_power_cuts_lose_nothing() {
    repeat_for("crash images beside eight threads", size(1, 5, 3600), run);
}

/// A second sync would succeed, although the first one may have lost the records.
#[test]
fn a_failed_sync_fails_all_that_wait_for_it() {
    let disk = SimDisk::new(1);
    let log = open(&disk, Maintenance::Manual).unwrap();
    append(&log, Durability::Durable, 0, 100).unwrap();
    let receipts = ["a", "b", "c"].map(|value| log.append([Record::new(value)]));
    disk.inject(Fault::new(Operation::Sync));
    // The sync of the first thread lasts until the other threads wait for it.
    let (release, released) = crossbeam_channel::bounded::<()>(0);
    disk.on_sync(move || released.recv().unwrap_or_default());
    let threads = receipts.map(|receipt| spawn_until_blocked(move || receipt.wait()).0);
    drop(release);
    for thread in threads {
        thread.join().unwrap().unwrap_err();
    }
    assert_eq!(log.durable_offset(), 1);
}

/// Other threads append until the log is closed. Whatever they have appended is then on the disk.
#[test]
fn closing_syncs_the_last_appends() {
    repeat("logs closed beside appends", size(2, 30, 10_000), |seed| {
        let disk = SimDisk::new(seed);
        make_slow(&disk);
        let log = open(&disk, Maintenance::Manual).unwrap();
        let appended = Mutex::new(Vec::new());
        std::thread::scope(|scope| {
            for thread in 0..3 {
                let (log, appended) = (&log, &appended);
                scope.spawn(move || {
                    for value in (thread..).step_by(3) {
                        match append(log, Durability::Written, value, 100) {
                            Ok(offset) => appended.lock().unwrap().push((offset, value)),
                            Err(error) => {
                                return assert!(matches!(
                                    error.kind(),
                                    ErrorKind::Closed | ErrorKind::Poisoned
                                ));
                            }
                        }
                    }
                });
            }
            while log.log_end_offset() < seed % 500 {
                std::thread::yield_now();
            }
            log.close().unwrap();
        });
        check(&disk.after_power_cut(), &appended.into_inner().unwrap());
        1
    });
}

/// Another partition needs the only file that may be open. A record comes while that is synced, and has to be synced before it gets an index.
#[test]
fn a_partition_closes_with_its_last_record() {
    for seed in 0..100 {
        let disk = SimDisk::new(seed);
        let open = |disk: &SimDisk| {
            let options = Broker::options()
                .open_files_max(1)
                .maintenance(Maintenance::Manual)
                .clock(clock());
            options.open_in(disk.root()).unwrap()
        };
        let broker = open(&disk);
        let log = |name: &str| {
            broker
                .create_topic(name, TopicOptions::new())
                .unwrap()
                .partition(0)
                .unwrap()
        };
        let (first, second) = (log("first"), log("second"));
        append(&first, Durability::Written, 0, 100).unwrap();
        let (late, syncs) = (first.clone(), AtomicU64::new(0));
        disk.on_sync(move || {
            if syncs.fetch_add(1, Relaxed) == seed % 4 {
                append(&late, Durability::Written, 1, 2_000).unwrap();
            }
        });
        append(&second, Durability::Written, 0, 100).unwrap();
        assert!(!first.stats().unwrap().is_open);
        let first = open(&disk.after_power_cut())
            .topic("first")
            .unwrap()
            .partition(0)
            .unwrap();
        assert_eq!(first.verify().unwrap(), []);
    }
}
