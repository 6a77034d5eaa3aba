//! Records reach the disk in time, and a receipt or a flush says if they did not.

use super::*;
use crate::support::wait::{DEADLINE, ThreadWatch, spawn_until_blocked, wait_until};

/// Calls `act`, and returns the background thread that syncs the disk because of that.
fn syncing_thread(disk: &SimDisk, act: impl FnOnce()) -> ThreadWatch {
    let (caller, (sender, threads)) = (std::thread::current().id(), crossbeam_channel::unbounded());
    disk.on_sync(move || {
        if std::thread::current().id() != caller {
            let _ = sender.send(ThreadWatch::current());
        }
    });
    act();
    threads.recv_timeout(DEADLINE).expect("there is a sync")
}

/// The clock stands still, so no sync is due by its time.
#[test]
fn the_background_thread_syncs_before_appends_have_to() {
    let options = Partition::options()
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .unsynced_bytes_max(1 << 20);
    let disk = SimDisk::new(1);
    let log = options
        .adjust(|settings| settings.durability(Durability::Written))
        .open_in(disk.root())
        .unwrap();
    // The first segment is synced at once.
    let background = syncing_thread(&disk, || {
        log.append([Record::new("first")]).wait().unwrap();
    });
    wait_until("the first record is synced", || log.durable_offset() == 1);
    background.wait_until_blocked();
    (0..750).for_each(|_| drop(log.append([Record::new(&[0; 1000])])));
    wait_until("3/4 of the limit start a sync", || log.durable_offset() > 1);
}

#[test]
fn an_append_at_the_limit_goes_on_when_one_segment_is_synced() {
    let disk = SimDisk::new(1);
    let options = Partition::options()
        .maintenance(Maintenance::Manual)
        .settings(TopicOptions::new().segment_bytes_max(64 << 10))
        .unsynced_bytes_max(256 << 10);
    let log = options
        .adjust(|settings| settings.durability(Durability::Written))
        .open_in(disk.root())
        .unwrap();
    let append = |log: &Partition| assert!(log.append([Record::new(&[7; 60_000])]).wait().is_ok());
    append(&log);
    log.flush().wait().unwrap();
    (0..5).for_each(|_| append(&log));
    assert_eq!(log.durable_offset(), 1);

    // Each sync of a file needs a permit to end.
    let (permit, permits) = crossbeam_channel::bounded::<()>(0);
    disk.on_sync(move || permits.recv().unwrap_or_default());
    let [syncer, appender] = [log.clone(), log.clone()];
    let syncs = disk.count(Operation::Sync);
    let syncer = std::thread::spawn(move || syncer.maintain());
    wait_until("the sync has begun", || disk.count(Operation::Sync) > syncs);
    let (done, is_done) = crossbeam_channel::bounded(1);
    spawn_until_blocked(move || {
        append(&appender);
        done.send(())
    });
    assert!(is_done.is_empty(), "the limit is reached");
    (0..3).for_each(|_| permit.send(()).unwrap());
    is_done
        .recv_timeout(Duration::from_secs(20))
        .expect("there is room again");
    assert_eq!(log.durable_offset(), 1, "the sync is not over");
    drop(permit);
    syncer.join().unwrap().unwrap();
}

#[test]
fn a_burst_is_synced_when_many_files_are_full_or_a_second_is_over() {
    let clock = Clock::manual(Timestamp::from_millis(0));
    let disk = SimDisk::new(1);
    let broker = Broker::options()
        .clock(clock.clone())
        .open_in(disk.root())
        .unwrap();
    let options = TopicOptions::new()
        .durability(Durability::Written)
        .segment_bytes_max(5 << 20);
    let log = broker
        .create_topic("t", options)
        .unwrap()
        .partition(0)
        .unwrap();
    // Five of these fill a file.
    let append =
        |count| (0..count).for_each(|_| drop(log.append([Record::new(&vec![0; 1_000_000])])));
    let synced_to =
        |offset| wait_until("the records are synced", || log.durable_offset() >= offset);
    // The first file is synced at once.
    let background = syncing_thread(&disk, || append(1));
    synced_to(1);
    append(39);
    background.wait_until_blocked();
    assert_eq!(log.durable_offset(), 1, "eight files can wait");
    append(1);
    synced_to(41);
    append(1);
    clock.advance(Duration::from_secs(1));
    synced_to(42);
}

#[test]
fn a_flush_returns_the_error_of_a_dropped_receipt() {
    let log = Partition::options()
        .settings(TopicOptions::new().batch_bytes_max(1024))
        .open_in(SimDisk::new(1).root())
        .unwrap();
    let refused = || log.append([Record::new(&[0; 2000])]);
    assert_eq!(refused().wait().unwrap_err().kind(), ErrorKind::TooLarge);
    let earlier = log.flush();
    assert_eq!(earlier.wait_timeout(HOUR).unwrap(), Some(()));
    drop(refused());
    earlier.wait().unwrap();
    let flush = log.flush();
    assert_kind(ErrorKind::TooLarge, flush.wait_timeout(HOUR));
    assert_kind(ErrorKind::TooLarge, flush.wait());
    log.flush().wait().unwrap();
    drop(refused());
    assert_eq!(log.close().unwrap_err().kind(), ErrorKind::TooLarge);
}

#[test]
fn after_a_failed_sync_reopen_goes_on_with_what_the_disk_has() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    disk.inject(Fault::new(Operation::Sync));
    log.append([Record::new("b")]).wait().unwrap_err();
    assert_kind(ErrorKind::Poisoned, log.append([Record::new("c")]).wait());
    assert_eq!(log.read(0).until(1).next().unwrap().unwrap().len(), 1);
    log.reopen().unwrap();
    let stored = log.append([Record::new("d")]).wait().unwrap();
    assert!((1..=2).contains(&stored.offset()));
    assert_eq!(
        read(
            &options().open_in(disk.after_power_cut().root()).unwrap(),
            0
        ),
        Vec::from_iter(0..stored.next_offset())
    );
}

/// After a failed sync, the system may have dropped what was written.
#[test]
fn what_a_failed_sync_has_lost_is_no_damage() {
    let verify = |seed| {
        let disk = SimDisk::new(seed);
        let log = options().open_in(disk.root()).unwrap();
        log.append([Record::new("a")]).wait().unwrap();
        disk.inject(Fault::new(Operation::Sync));
        log.append([Record::new(&[7; 1500])]).wait().unwrap_err();
        let result = log.verify().map_err(|error| error.kind());
        log.reopen().unwrap();
        assert_eq!(log.verify().unwrap(), []);
        result
    };
    let results: Vec<_> = (0..20).map(verify).collect();
    assert!(
        results
            .iter()
            .all(|result| [Ok(vec![]), Err(ErrorKind::Poisoned)].contains(result)),
        "{results:?}"
    );
    assert!(results.contains(&Err(ErrorKind::Poisoned)));
}

#[test]
fn the_limit_of_unsynced_bytes_holds_after_a_kill() {
    let disk = SimDisk::new(1);
    let options = options().adjust(|settings| {
        settings
            .segment_bytes_max(8 << 20)
            .durability(Durability::Written)
    });
    let append = |log: &Partition, count| {
        (0..count).for_each(|_| assert!(log.append([Record::new(&[7; 1000])]).wait().is_ok()))
    };
    // The file has 4 MiB then, and nearly half of it is free.
    let log = options
        .clone()
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .open_in(disk.root())
        .unwrap();
    append(&log, 2000);
    log.flush().wait().unwrap();
    let disk = disk.after_kill();
    let log = options
        .unsynced_bytes_max(4096)
        .open_in(disk.root())
        .unwrap();
    let syncs = disk.count(Operation::Sync);
    append(&log, 100);
    assert!(disk.count(Operation::Sync) > syncs);
}

#[test]
fn a_receipt_says_what_closing_has_made_of_its_record() {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .open_in(disk.root())
        .unwrap();
    log.append([Record::new("first")]).wait().unwrap();
    let (other, last, (sender, answers)) = (
        log.clone(),
        std::sync::Mutex::new(None),
        crossbeam_channel::unbounded(),
    );
    // An append comes during each sync, until the partition takes no more. Then somebody asks for the last one.
    disk.on_sync(move || {
        let receipt = other.append([Record::new("late")]);
        let mut last = last.lock().unwrap();
        if other
            .poll_readable(u64::MAX, Durability::Written, std::task::Waker::noop())
            .is_ok()
        {
            *last = Some(receipt);
        } else if let Some(receipt) = last.take() {
            sender
                .send((receipt.wait_timeout(Duration::ZERO), receipt))
                .unwrap();
        }
    });
    drop(log.append([Record::new("second")]));
    // It reports the appends that were refused.
    let _ = log.close();
    let (meanwhile, receipt) = answers.try_recv().unwrap();
    assert_eq!(meanwhile.unwrap(), None);
    let stored = receipt.wait().unwrap();
    assert_eq!(
        options()
            .open_in(disk.after_power_cut().root())
            .unwrap()
            .log_end_offset(),
        stored.next_offset()
    );
}

/// In a cluster, this is the usual order: an append fails long after the call.
#[test]
fn all_flushes_that_have_begun_return_a_later_error() -> Result<()> {
    let log = Partition::options().open_in(SimDisk::new(1).root())?;
    let refused = log.append([Record::new(&vec![0; 2 << 20])]);
    let flushes = [log.flush(), log.flush()];
    drop(refused);
    for flush in flushes {
        assert_eq!(flush.wait().unwrap_err().kind(), ErrorKind::TooLarge);
    }
    log.flush().wait()
}

/// After a failed sync, the system calls pages clean that are not on the disk. It may drop them at any time, also after recovery.
#[test]
fn no_record_is_acknowledged_behind_pages_that_the_system_has_dropped() -> Result<()> {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let log = small_files().open_in(disk.root())?;
        write_letters(&log, "a", 900).and_then(|()| log.flush().wait())?;
        write_letters(&log, "b", 900)?;
        disk.inject(Fault::new(Operation::Sync));
        log.flush().wait().unwrap_err();
        log.reopen()?;
        let mut on_disk = vec![0; 4096];
        let len = disk
            .after_power_cut()
            .root()
            .open("tail-1")?
            .read_at(&mut on_disk, 0)?;
        disk.root().open("tail-1")?.write_at(&on_disk[..len], 0)?;
        if log.append([Record::new("c")]).wait().is_err() {
            log.reopen()?;
            log.append([Record::new("c")]).wait()?;
        }
        let found = letters(&small_files().open_in(disk.after_power_cut().root())?)?;
        assert!(found == "ac" || found == "abc", "seed {seed}: {found}");
    }
    Ok(())
}
