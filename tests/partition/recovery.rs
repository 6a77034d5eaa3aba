//! A log opens after a kill, and continues where it was.

use super::*;

/// After a kill, only what was appended since the last sync is read.
#[test]
fn a_start_begins_at_the_mark() {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
        .unwrap();
    (0..50).for_each(|_| drop(log.append([Record::new(&vec![7; 1 << 20 >> 1])])));
    log.append([Record::new("synced")]).wait().unwrap();
    drop(log.append_with(Durability::Written, [Record::new("not synced")]));
    let disk = disk.after_kill();
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
        .unwrap();
    assert_eq!(log.log_end_offset(), 52);
    assert!(
        disk.count(Operation::Read) < 30,
        "{} reads",
        disk.count(Operation::Read)
    );
    assert_eq!(read(&log, 0).len(), 52);
}

#[test]
fn an_old_footer_behind_a_new_batch_is_no_seal() {
    let directory = TempDir::new();
    let open = || {
        Partition::options()
            .maintenance(Maintenance::Manual)
            .settings(TopicOptions::new().durability(Durability::Written))
            .open(&*directory)
            .unwrap()
    };
    let log = open();
    // The index is longer than the next batch.
    (0..100).for_each(|_| drop(log.append([Record::new(&[7; 5000])])));
    log.close().unwrap();
    let path = directory.join("tail-1");
    let sealed = std::fs::read(&path).unwrap();
    open().append([Record::new("not synced")]).wait().unwrap();

    // A power cut has kept the new batch, and the old end of the file.
    let mut torn = std::fs::read(&path).unwrap();
    let kept = sealed.len() - 512;
    torn.splice(kept.., sealed[kept..].iter().copied());
    std::fs::write(&path, torn).unwrap();
    let log = open();
    assert_eq!(
        log.append([Record::new("next")]).wait().unwrap().offset(),
        101
    );
    assert_eq!(read(&log, 0).len(), 102);
}

/// With a limit of space, the old files are emptied before they are removed.
#[test]
fn a_kill_in_a_compaction_leaves_nothing_to_repair() -> Result<()> {
    for step in 0.. {
        let (disk, options) = (
            SimDisk::new(step),
            small_files()
                .disk_bytes_max(1 << 30)
                .adjust(|settings| settings.compaction(annals::Compaction::ByKey(HOUR))),
        );
        let log = options.clone().open_in(disk.root())?;
        fill(&log, 25)?;
        log.maintain()?;
        fill(&log, 10)?;
        log.close()?;
        let log = options
            .adjust(|settings| settings.segment_bytes_max(1 << 16))
            .open_in(disk.root())?;
        disk.stop_after(step);
        if log.maintain().is_ok() {
            break;
        }
        let (path, copy) = (export(&disk.after_kill())?, TempDir::new());
        assert_eq!(Partition::repair(&path, &copy)?, [], "step {step}");
    }
    Ok(())
}
