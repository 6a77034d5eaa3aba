//! A reader gets each record once and in order, and lookups find the right record.

use super::*;
use crate::support::delay::pace;
use crate::support::wait::spawn_until_blocked;

#[test]
fn a_reader_can_wait_for_records() {
    let directory = TempDir::new();
    let log = Partition::options()
        .settings(TopicOptions::new().durability(Durability::Written))
        .open(&*directory)
        .unwrap();
    let follow = |log: Partition| {
        std::thread::spawn(move || {
            let mut reader = log.read(0);
            while reader.next_offset() < 100 {
                assert_eq!(
                    reader
                        .readable()
                        .wait_timeout(Duration::from_secs(20))
                        .unwrap(),
                    Some(())
                );
                reader.next().expect("there are records").unwrap();
            }
        })
    };
    let threads = [log.clone(), Partition::open_read_only(&*directory).unwrap()].map(follow);
    for _ in 0..100 {
        log.append([Record::new("42")]).wait().unwrap();
        pace(Duration::from_micros(300));
    }
    threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());

    // The result of a wait that has begun before `change`.
    let ended_by = |change: &dyn Fn()| {
        let receipt = log.read(log.log_end_offset()).readable();
        assert_eq!(
            receipt.wait_timeout(Duration::from_millis(5)).unwrap(),
            None
        );
        let (sender, result) = std::sync::mpsc::channel();
        spawn_until_blocked(move || sender.send(receipt.wait()));
        change();
        result
            .recv_timeout(Duration::from_secs(20))
            .expect("the wait ends")
    };
    ended_by(&|| assert_eq!(log.truncate(50).unwrap(), 50)).unwrap();
    let mut beyond = log.read(51);
    assert_eq!(
        beyond.readable().wait_timeout(Duration::ZERO).unwrap(),
        Some(())
    );
    assert_kind(ErrorKind::OutOfRange, beyond.next().unwrap());
    assert_kind(ErrorKind::InvalidInput, beyond.readable().wait());
    assert_kind(ErrorKind::Closed, ended_by(&|| log.close().unwrap()));
}

// SEMANTICS 12
#[test]
fn a_lookup_by_time_finds_what_a_search_through_all_records_finds() {
    let disk = &SimDisk::new(1);
    let (log, mut random, mut times) = (
        options().open_in(disk.root()).unwrap(),
        Rng::with_seed(1),
        Vec::new(),
    );
    for number in 0..500_i64 {
        times.push(Timestamp::from_millis(number + random.i64(-20..20)));
        drop(log.append([Record::new("a").timestamp(times[number as usize])]));
    }
    log.delete_records(33).unwrap();
    let reopened = options().open_in(disk.after_kill().root()).unwrap();
    for time in (-30..530).map(Timestamp::from_millis) {
        let expected = (33..500).find(|offset| times[*offset as usize] >= time);
        assert_eq!(log.offset_for_time(time).unwrap(), expected);
        assert_eq!(reopened.offset_for_time(time).unwrap(), expected);
    }
}

#[test]
fn the_last_record_is_found_also_if_only_it_is_left() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    assert!(log.last_record().unwrap().is_none());
    log.append([Record::new("a"), Record::new("b")])
        .wait()
        .unwrap();
    log.delete_records(1).unwrap();
    assert_eq!(
        log.last_record()
            .unwrap()
            .unwrap()
            .iter()
            .next()
            .unwrap()
            .value(),
        b"b"
    );
    log.delete_records(2).unwrap();
    assert!(log.last_record().unwrap().is_none());
}

#[test]
fn a_reader_sees_durable_records_and_others_if_it_asks_for_them() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    log.append_with(Durability::Written, [Record::new("b")])
        .wait()
        .unwrap();
    let sync_count = disk.count(Operation::Sync);
    assert_eq!(
        log.read(1)
            .level(Durability::Written)
            .next()
            .unwrap()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(
        (log.durable_offset(), disk.count(Operation::Sync)),
        (1, sync_count)
    );
    // The record is synced before it is returned.
    assert_eq!(log.read(1).next().unwrap().unwrap().len(), 1);
    assert_eq!(log.durable_offset(), 2);
    log.append_with(Durability::Written, [Record::new("c")])
        .wait()
        .unwrap();
    assert_eq!(
        log.last_record()
            .unwrap()
            .unwrap()
            .iter()
            .next()
            .unwrap()
            .value(),
        b"c"
    );
    assert_eq!(
        read(
            &options().open_in(disk.after_power_cut().root()).unwrap(),
            0
        ),
        [0, 1, 2]
    );
}

#[test]
fn a_place_that_cannot_be_read_hides_no_good_record_before_it() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    log.append([Record::new("a")]).wait().unwrap();
    log.append([Record::new(&[7; 900])]).wait().unwrap();
    // The system fails to read a large part, and can read a small one.
    disk.inject(Fault::new(Operation::Read));
    assert_eq!(read(&log, 0), [0, 1]);
}

#[test]
fn a_reader_can_go_on_within_a_batch() {
    let log = options().open_in(SimDisk::new(1).root()).unwrap();
    log.append(["a", "b", "c"].map(Record::new)).wait().unwrap();
    log.append([Record::new("d")]).wait().unwrap();
    let mut reader = log.read(0).until(2);
    assert_eq!(reader.next().unwrap().unwrap().len(), 2);
    let left = reader.until(u64::MAX).flat_map(|records| {
        records
            .unwrap()
            .iter()
            .map(|record| record.offset())
            .collect::<Vec<_>>()
    });
    assert_eq!(left.collect::<Vec<_>>(), [2, 3]);
}

#[test]
fn lookups_work_beside_deletion_and_truncation() {
    let log = options().open_in(SimDisk::new(1).root()).unwrap();
    let change = || {
        for _ in 0..300 {
            (0..10).for_each(|_| drop(log.append([Record::new(&[7; 1900])])));
            let end = log.truncate(log.log_end_offset() - 2).unwrap();
            log.delete_records(end - 1).unwrap();
        }
    };
    log.append([Record::new("first")]).wait().unwrap();
    std::thread::scope(|scope| {
        let changing = scope.spawn(change);
        while !changing.is_finished() {
            log.stats().expect("stats");
            log.offset_for_time(Timestamp::from_millis(i64::MAX))
                .expect("offset_for_time");
            log.last_record()
                .expect("last_record")
                .expect("the log is never empty");
        }
    });
}

#[test]
fn a_lookup_uses_the_index_of_a_complete_segment_unless_it_is_damaged() -> annals::Result<()> {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .settings(TopicOptions::new().segment_bytes_max(4 << 20))
        .open_in(disk.root())?;
    (0..100).for_each(|_| drop(log.append([Record::new(&[7; 50_000])])));
    log.flush().wait()?;
    log.maintain()?;
    let reads_of_lookup = || {
        let before = disk.count(Operation::Read);
        assert_eq!(
            log.read(80)
                .next()
                .unwrap()
                .unwrap()
                .first()
                .unwrap()
                .offset(),
            80
        );
        disk.count(Operation::Read) - before
    };
    assert!(reads_of_lookup() < 15);
    let (name, len) = disk
        .files()
        .into_iter()
        .find(|(name, _)| name.ends_with(".log"))
        .unwrap();
    disk.flip_bit(name, len - 100, 0)?;
    assert!(reads_of_lookup() > 30);
    Ok(())
}

/// A reader overwrites the frames that it has passed. That must touch neither the records that the program has, nor the batches that are left.
#[test]
fn a_reader_goes_on_wherever_it_has_stopped() {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
        .unwrap();
    let values: Vec<_> = (0..60).map(|number| vec![number; number.into()]).collect();
    values
        .chunks(3)
        .for_each(|batch| assert!(log.append(batch.iter().map(Record::new)).wait().is_ok()));
    for step in 1..20 {
        let (mut reader, mut kept, reads_before) =
            (log.read(0), Vec::new(), disk.count(Operation::Read));
        for until in (step..60 + step).step_by(step as usize) {
            reader = reader.until(until);
            // A reader that has returned `None` would forget its buffer.
            while reader.next_offset() < until.min(60) {
                kept.push(reader.next().unwrap().unwrap());
            }
            assert_eq!(reader.next_offset(), until.min(60));
        }
        assert!(
            kept.iter()
                .flatten()
                .map(|record| record.value())
                .eq(&values),
            "steps of {step}"
        );
        assert_eq!(
            disk.count(Operation::Read) - reads_before,
            1,
            "a good batch was taken for damage"
        );
    }
}

#[test]
fn segments_cover_the_log_and_outlive_their_files() -> Result<()> {
    let (disk, clock) = (SimDisk::new(1), Clock::manual(Timestamp::from_millis(5)));
    let log = small_files().clock(clock.clone()).open_in(disk.root())?;
    fill(&log, 20)?;
    clock.advance(HOUR);
    fill(&log, 5)?;
    log.delete_records(3)?;
    let segments = log.segments()?;
    let described: Vec<_> = (segments.iter())
        .map(|it| (it.offsets(), it.age(), it.is_active()))
        .collect();
    let (old, new) = (Some(HOUR), Some(Duration::ZERO));
    assert_eq!(
        described,
        [
            (3..10, old, false),
            (10..20, old, false),
            (20..25, new, true)
        ]
    );
    assert_eq!(segments[1].max_timestamp(), Some(Timestamp::from_millis(5)));
    let disk_bytes = segments
        .iter()
        .map(annals::Segment::disk_bytes)
        .sum::<u64>();
    assert_eq!(disk_bytes, log.stats()?.disk_bytes);

    let copy = export(&disk)?;
    let viewed = Partition::open_read_only(&*copy)?.segments()?;
    assert!(
        viewed
            .iter()
            .map(|it| it.offsets())
            .eq([3..10, 10..20, 20..25])
    );

    let count = |segment: &annals::Segment| -> Result<usize> {
        segment.read().map(|records| Ok(records?.len())).sum()
    };
    fill(&log, 2)?;
    log.delete_records(10)?;
    assert_kind(ErrorKind::OutOfRange, count(&segments[0]));
    assert_eq!((count(&segments[1])?, count(&segments[2])?), (10, 5));
    log.close()?;
    assert_kind(ErrorKind::Closed, log.segments());
    Ok(())
}

#[test]
fn a_segment_reads_what_compaction_has_left() -> Result<()> {
    let log = small_files()
        .adjust(|settings| settings.compaction(annals::Compaction::ByKey(HOUR)))
        .open_in(SimDisk::new(1).root())?;
    fill(&log, 25)?;
    let segments = log.segments()?;
    log.compact()?;
    let counts = (segments.iter()).map(|it| it.read().map(|records| records.unwrap().len()).sum());
    assert_eq!(counts.collect::<Vec<usize>>(), [0, 0, 1]);
    Ok(())
}
