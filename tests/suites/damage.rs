//! Damaged, shortened, missing and old files. All of it is found or harmless: a log never returns a
//! wrong record, and never silently ends too early.

use crate::support::size;
use crate::{clock, read};
use annals::disk::SimDisk;
use annals::{ErrorKind, Maintenance, Partition, Record, Result, TopicOptions};
use fastrand::Rng;

fn open(disk: &SimDisk) -> Result<Partition> {
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(8192)
                .batch_bytes_max(8000),
        )
        .clock(clock());
    options
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
}

fn value(offset: u64) -> Vec<u8> {
    [offset.to_le_bytes(), [7; 8], [7; 8]].concat()
}

/// Appends durable records whose values follow from their offsets.
fn fill(disk: &SimDisk, end: u64) -> Partition {
    let log = open(disk).unwrap();
    for offset in log.log_end_offset()..end {
        log.append([Record::new(&value(offset))]).wait().unwrap();
    }
    log
}

/// Whether a result says that records are damaged or missing. Any other error would let a program look elsewhere, or go on behind them.
fn is_damage(result: &Result<u64>) -> bool {
    result
        .as_ref()
        .is_err_and(|error| error.kind() == ErrorKind::Corrupt)
}

/// Reads everything. Returns the end of the log.
fn read_all(disk: &SimDisk) -> Result<u64> {
    let log = open(disk)?;
    let mut next = log.log_start_offset();
    read(&log, next, |record| {
        assert_eq!(
            (record.offset(), record.value()),
            (next, &value(next)[..]),
            "a wrong record"
        );
        next += 1;
    })?;
    assert_eq!(next, log.log_end_offset());
    Ok(next)
}

fn read_file(disk: &SimDisk, name: &str) -> Vec<u8> {
    let file = disk.root().open(name).unwrap();
    let mut bytes = vec![0; file.len().unwrap() as usize];
    file.read_at(&mut bytes, 0).unwrap();
    bytes
}

/// A copy of the disk in which one file has another content.
fn with_file(disk: &SimDisk, name: &str, bytes: &[u8]) -> SimDisk {
    let disk = disk.after_kill();
    let file = disk.root().create(name).unwrap();
    file.write_at(bytes, 0).unwrap();
    file.sync().unwrap();
    disk
}

/// The disk after a power cut that came so soon after the last sync that the mark is lost.
fn without_mark(disk: &SimDisk) -> SimDisk {
    let mut state = read_file(disk, "state");
    state.truncate(8192);
    state.resize(8192 + 64, 0);
    with_file(disk, "state", &state)
}

/// A log that was truncated and has grown again. If damage brought an old state back, the truncation would be done once more.
fn sample(is_closed: bool) -> SimDisk {
    let disk = SimDisk::new(1);
    fill(&disk, 200).truncate(100).unwrap();
    let log = fill(&disk, 300);
    if is_closed {
        log.close().unwrap();
    }
    drop(log);
    disk.after_kill()
}

// SEMANTICS 20
#[test]
fn a_flipped_bit_is_never_served() {
    let random = &mut Rng::with_seed(1);
    for is_closed in [false, true] {
        let disk = without_mark(&sample(is_closed));
        let (mut found, mut harmless, mut lost_last) = (0, 0, 0);
        for name in disk.root().names().unwrap() {
            let bytes = read_file(&disk, &name);
            // At the smallest size only some bytes, and more of those at the ends of a file.
            let step = |at: usize| {
                if at < 100 || at + 100 > bytes.len() {
                    size(7, 1, 1)
                } else {
                    size(307, 1, 1)
                }
            };
            for at in (0..bytes.len()).filter(|at| at.is_multiple_of(step(*at) as usize)) {
                let mut bytes = bytes.clone();
                bytes[at] ^= 1 << random.u8(..8);
                match read_all(&with_file(&disk, &name, &bytes)) {
                    result if is_damage(&result) => found += 1,
                    Ok(300) => harmless += 1,
                    // The last batch looks like a torn write: no later batch says that it was synced.
                    Ok(299) if !is_closed => {
                        let report = open(&with_file(&disk, &name, &bytes))
                            .unwrap()
                            .recovery_report()
                            .unwrap();
                        let torn = report.torn_write.expect("no record is removed silently");
                        assert_eq!((&torn.file, torn.offset), (&name, 299));
                        assert!(torn.position <= at as u64);
                        lost_last += 1;
                    }
                    result => panic!("{name}, byte {at}: {result:?}"),
                }
            }
        }
        println!(
            "figure: flipped bits, log closed {is_closed}: {found} found, {harmless} harmless, {lost_last} in the last batch"
        );
    }
}

#[test]
fn recovery_reports_what_it_has_removed() {
    let report = |disk: &SimDisk| open(disk).unwrap().recovery_report().unwrap();
    for is_closed in [false, true] {
        let clean = report(&sample(is_closed));
        assert_eq!((clean.durable_offset, clean.log_end_offset), (300, 300));
        assert_eq!((clean.torn_write, clean.removed_files), (None, Vec::new()));
    }
    let disk = with_file(
        &with_file(&sample(true), "new-99", b"torn"),
        "compacted",
        b"unfinished",
    );
    assert_eq!(report(&disk).removed_files, ["new-99", "compacted"]);
    assert!(report(&disk).removed_files.is_empty());
}

/// While the mark is there, a file that is cut off is noticed wherever the cut is.
#[test]
fn a_short_file_is_noticed() {
    let mut count = 0;
    for is_closed in [false, true] {
        let disk = sample(is_closed);
        for name in disk.root().names().unwrap() {
            let bytes = read_file(&disk, &name);
            for len in (0..bytes.len()).step_by(size(193, 1, 1) as usize) {
                let result = read_all(&with_file(&disk, &name, &bytes[..len]));
                assert!(
                    is_damage(&result) || matches!(result, Ok(300)),
                    "{name} with {len} bytes: {result:?}"
                );
                count += 1;
            }
        }
    }
    println!("figure: files that were cut: {count} lengths");
}

#[test]
fn a_missing_or_old_file_is_noticed() {
    let mut count = 0;
    // With one segment, and with several.
    for end in [20, 300] {
        let disk = SimDisk::new(1);
        for old_end in (0..end).step_by(size(31, 1, 1) as usize) {
            drop(fill(&disk, old_end));
            let (old, new) = (disk.after_kill(), disk.after_kill());
            drop(fill(&new, end));
            let mut check = |name: &str, disk: SimDisk| {
                count += 1;
                let result = read_all(&disk);
                assert!(
                    is_damage(&result) || result.as_ref().is_ok_and(|found| *found == end),
                    "{name}: {result:?}"
                );
            };
            for name in new.root().names().unwrap() {
                let damaged = new.after_kill();
                damaged.root().remove(&name).unwrap();
                check(&format!("without {name}"), damaged);
            }
            for name in old.root().names().unwrap() {
                check(
                    &format!("with an old {name}"),
                    with_file(&new, &name, &read_file(&old, &name)),
                );
            }
        }
    }
    println!("figure: files that are missing or from an older copy: {count}");
}

/// A missing file is noticed without the mark as well, unless it is the last segment.
#[test]
fn a_gap_is_noticed() {
    let disk = SimDisk::new(1);
    for end in (1..300).step_by(size(7, 1, 1) as usize) {
        let log = fill(&disk, end);
        if end % 2 == 0 {
            // Then all files but the last one are complete.
            log.close().unwrap();
        }
        let names = disk.root().names().unwrap();
        for name in &names[..names.len() - 1] {
            let damaged = without_mark(&disk);
            damaged.root().remove(name).unwrap();
            let result = read_all(&damaged);
            assert!(
                is_damage(&result),
                "without {name} and up to offset {end}: {result:?}"
            );
        }
    }
}

/// The file `state` is from before a compaction, and a segment is from after it. A fuzzer has found this.
#[test]
fn a_segment_that_is_newer_than_the_state_is_damage() {
    let disk = SimDisk::new(1);
    let open = |disk: &SimDisk| {
        Partition::options()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())
            .unwrap()
    };
    open(&disk).append([Record::new("42")]).wait().unwrap();
    let disk = disk.after_kill();
    let (file, mut header) = (disk.root().open("tail-1").unwrap(), [0; 44]);
    file.read_at(&mut header, 0).unwrap();
    // The count of purges.
    header[40] = 1;
    file.write_at(
        &[&header[..], &crc32fast::hash(&header).to_le_bytes()].concat(),
        0,
    )
    .unwrap();
    let error = open(&disk).read(0).next().unwrap().unwrap_err();
    assert!(
        error.kind() == ErrorKind::Corrupt && error.to_string().contains("tail-1"),
        "{error}"
    );
}
