//! Records that were truncated or deleted stay away.

use super::*;

#[test]
fn truncated_records_are_gone_for_readers_receipts_and_later_starts() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    (0..100).for_each(|_| drop(log.append([Record::new("a"), Record::new("b")])));
    let (mut reader, receipt) = (log.read(150), log.append([Record::new("c")]));
    reader.next().unwrap().unwrap();
    // Offset 51 lies in a batch with offset 50.
    assert_eq!(log.truncate(51).unwrap(), 50);
    assert_kind(ErrorKind::Conflict, receipt.wait());
    assert_kind(ErrorKind::OutOfRange, reader.next().unwrap());
    assert_eq!(log.append([Record::new("d")]).wait().unwrap().offset(), 50);
    for disk in [disk.after_kill(), disk.after_power_cut()] {
        let log = options().open_in(disk.root()).unwrap();
        assert_eq!(read(&log, 0), Vec::from_iter(0..51));
        assert_eq!(
            log.last_record()
                .unwrap()
                .unwrap()
                .iter()
                .next()
                .unwrap()
                .value(),
            b"d"
        );
    }
}

// SEMANTICS 5, 6
#[test]
fn deleted_records_stay_deleted_and_offsets_go_on() {
    let disk = &SimDisk::new(1);
    let log = options().open_in(disk.root()).unwrap();
    (0..200).for_each(|_| drop(log.append([Record::new("a")])));
    let file_count = disk.files().len();
    assert_eq!(log.delete_records(101).unwrap(), 101);
    assert!(disk.files().len() < file_count);
    assert_kind(ErrorKind::OutOfRange, log.read(100).next().unwrap());
    assert_kind(ErrorKind::OutOfRange, log.delete_records(201));
    // An offset that is deleted already changes nothing.
    assert_eq!(log.delete_records(7).unwrap(), 101);
    assert_eq!(
        read(
            &options().open_in(disk.after_power_cut().root()).unwrap(),
            101
        ),
        Vec::from_iter(101..200)
    );
    assert_eq!(log.delete_records(200).unwrap(), 200);
    let log = options().open_in(disk.after_power_cut().root()).unwrap();
    assert_eq!(
        (
            log.log_start_offset(),
            log.append([Record::new("b")]).wait().unwrap().offset()
        ),
        (200, 200)
    );
}

#[test]
fn a_file_that_could_not_be_removed_goes_with_the_last_segment() {
    let disk = SimDisk::new(1);
    let open = |disk: &SimDisk| {
        Partition::options()
            .maintenance(Maintenance::Manual)
            .settings(TopicOptions::new().segment_bytes_max(4096))
            .open_in(disk.root())
    };
    let log = open(&disk).unwrap();
    for _ in 0..4 {
        log.append([Record::new(&[7; 3000])]).wait().unwrap();
    }
    disk.inject(Fault::new(Operation::Remove));
    log.delete_records(1).unwrap_err();
    // There is no space for a new segment, so the log is left without any.
    disk.inject(
        Fault::new(Operation::Create)
            .error(ErrorKind::NoSpace)
            .forever(),
    );
    log.delete_records(4).unwrap();
    disk.clear_faults();
    assert_eq!(open(&disk.after_power_cut()).unwrap().log_end_offset(), 4);
}

#[test]
fn a_kill_before_the_first_sync_brings_no_deleted_record_back() {
    let disk = SimDisk::new(1);
    let open = || {
        options()
            .adjust(|settings| settings.durability(Durability::Written))
            .open_in(disk.root())
            .unwrap()
    };
    open()
        .append(["a", "b", "c"].map(Record::new))
        .wait()
        .unwrap();
    let log = open();
    log.delete_records(3).unwrap();
    log.append([Record::new("d")]).wait().unwrap();
    log.close().unwrap();
    assert_eq!(read(&open(), 3), [3]);
    assert_eq!(open().log_start_offset(), 3);
}

/// Recovery is killed before it has synced a removal. New batches then end exactly where removed ones begin, and the power fails again.
// SEMANTICS 22
#[test]
fn records_that_a_killed_recovery_has_removed_stay_away() -> Result<()> {
    // The end of a file is removed, or a whole file as well.
    for (removed, new, len, is_synced) in [("xxx", "b", 144, false), ("xxxxx", "bcd", 900, true)] {
        for seed in 0..size(60, 300, 300) {
            let disk = SimDisk::new(seed);
            let log = small_files().open_in(disk.root())?;
            write_letters(&log, "a", len).and_then(|()| log.flush().wait())?;
            write_letters(&log, removed, len)?;
            let cut = disk.after_power_cut();
            for stop_after in 0..8 {
                let killed = cut.after_kill();
                killed.stop_after(stop_after);
                drop(small_files().open_in(killed.root()));
                let disk = killed.after_kill();
                let log = small_files().open_in(disk.root())?;
                if log.log_end_offset() > 1 {
                    break;
                }
                write_letters(&log, new, len)?;
                if is_synced {
                    log.flush().wait()?;
                }
                for _ in 0..size(1, 8, 8) {
                    let found = letters(&small_files().open_in(disk.after_power_cut().root())?)?;
                    assert!(
                        !found.contains('x'),
                        "seed {seed}, killed after {stop_after}: {found}"
                    );
                }
            }
        }
    }
    Ok(())
}
