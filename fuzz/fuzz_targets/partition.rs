//! Opens a log whose files were changed in any way. It opens or it returns an error. It holds only what was appended, the same each time,
//! and it goes on.
#![no_main]

use annals::disk::SimDisk;
use annals::{Clock, ErrorKind, Maintenance, Partition, Record, Result, Timestamp};
use annals_fuzz as _;
use crc_fast::crc32_iscsi as checksum;
use libfuzzer_sys::fuzz_target;
use std::sync::OnceLock;

/// After more edits, hardly anything is left that could be opened.
const EDITS_MAX: usize = 16;

fn open(disk: &SimDisk) -> Result<Partition> {
    let options =
        Partition::options().segment_bytes_max(4096).batch_bytes_max(2000).clock(Clock::manual(Timestamp::from_millis(0)));
    options.maintenance(Maintenance::Manual).open_in(disk.root())
}

/// A log with complete segments and others, after a truncation, and its records.
fn sample() -> (SimDisk, Vec<(u64, u32)>) {
    let disk = SimDisk::new(1);
    let log = open(&disk).unwrap();
    for number in 0..20_u8 {
        log.append([Record::new(&[number; 600]), Record::new(&[number]).key("key")]).wait().unwrap();
    }
    log.truncate(36).unwrap();
    log.append([Record::new("last")]).wait().unwrap();
    (disk, read(&log).0)
}

/// Carries out edits of 12 bytes: the file, the kind, a position, and 8 new bytes.
fn damage(disk: &SimDisk, edits: &[u8]) -> Result<()> {
    let disk = disk.root();
    let mut names = disk.names()?;
    for edit in edits.chunks_exact(12).take(EDITS_MAX) {
        let Some(name) = names.get(usize::from(edit[0]) % names.len().max(1)) else { return Ok(()) };
        let file = disk.open(name)?;
        // Most edits shall hit what is there.
        let position = u64::from(u16::from_le_bytes([edit[2], edit[3]])) % (file.len()? + 256);
        match edit[1] {
            0 => disk.remove(name)?,
            1 => disk.rename(name, &names[usize::from(edit[2]) % names.len()])?,
            2 => disk.rename(name, &format!("tail-{}", edit[2]))?,
            3 => file.truncate(position)?,
            4..32 => {
                // A write has gone to the wrong place. So there are good batches, headers and footers where they do not belong.
                let other = disk.open(&names[usize::from(edit[4]) % names.len()])?;
                let mut bytes = vec![0; usize::from(edit[5]) * 8];
                let len = other.read_at(&mut bytes, u64::from(u16::from_le_bytes([edit[6], edit[7]])) % (other.len()? + 1))?;
                file.write_at(&bytes[..len], position)?;
            }
            _ => file.write_at(&edit[4..], position)?,
        }
        if edit[1] < 3 {
            names = disk.names()?;
        }
    }
    Ok(())
}

/// All records by offset, up to the first damaged one, and whether there was one. A value is given by its checksum.
fn read(log: &Partition) -> (Vec<(u64, u32)>, bool) {
    let mut found = Vec::new();
    let mut read = || {
        for records in log.read(log.log_start_offset()) {
            found.extend(records?.iter().map(|record| (record.offset(), checksum(record.value()))));
        }
        Ok(())
    };
    let result: Result<()> = read();
    if let Err(error) = &result {
        assert!(matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported), "{error:?}");
    }
    (found, result.is_err())
}

fuzz_target!(|edits: &[u8]| {
    static SAMPLE: OnceLock<(SimDisk, Vec<(u64, u32)>)> = OnceLock::new();
    let (disk, appended) = SAMPLE.get_or_init(sample);
    let disk = disk.after_kill();
    damage(&disk, edits).unwrap();
    let log = match open(&disk) {
        Ok(log) => log,
        Err(error) => return assert!(matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported), "{error:?}"),
    };
    let (found, is_damaged) = read(&log);
    assert!(appended.starts_with(&found), "a record is wrong, or is missing before another one");
    let end = log.log_end_offset();
    assert!(found.iter().all(|(offset, _)| (log.log_start_offset()..end).contains(offset)));
    let added = match log.append([Record::new("new")]).wait() {
        Ok(added) => added,
        // It would take the place of good batches behind the damage.
        Err(error) => return assert!(is_damaged && error.kind() == ErrorKind::Corrupt, "{error:?}"),
    };
    assert_eq!(added.offset(), end);
    drop(log);
    let log = open(&disk).unwrap();
    let (mut again, is_damaged_again) = read(&log);
    if !is_damaged {
        assert_eq!(again.pop(), Some((end, checksum(b"new"))));
    }
    assert!(again == found && is_damaged == is_damaged_again, "it has changed");
});
