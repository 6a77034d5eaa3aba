//! Changes the files of a log in any way, and then writes to it, searches it, or repairs it. Each
//! call gives the right answer or an error.
#![no_main]

use annals::disk::SimDisk;
use annals::{
    Clock, Compaction, Durability, Error, ErrorKind, Maintenance, Partition, PartitionOptions,
    Record, Result, Timestamp, TopicOptions,
};
use annals_fuzz as _;
use crc_fast::crc32_iscsi as checksum;
use libfuzzer_sys::fuzz_target;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

/// After more edits, hardly anything is left that could be opened.
const EDITS_MAX: usize = 16;
const BY_KEY: Compaction = Compaction::ByKey(Duration::from_secs(3600));

/// The offset of a record, and the checksum of its value.
type Entry = (u64, u32);

/// What has happened last to a log.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Truncated,
    Closed,
    Synced,
    Unsynced,
    Deleted,
    Compacted,
}

/// The files of a log, and what is known about them.
#[derive(Clone)]
struct Sample {
    disk: SimDisk,
    appended: Vec<Entry>,
    /// By the file `state`, the log has at least these offsets. `None`: this file is damaged.
    durable: Option<Range<u64>>,
    /// A segment may have two files. A reader can then take another one than `repair`.
    has_wrong_names: bool,
}

/// Logs with several segments. Only segments of several pages have entries in their index.
static SAMPLES: LazyLock<Vec<Sample>> = LazyLock::new(|| {
    use Ending::*;
    [1, 2]
        .map(|pages| {
            [Truncated, Closed, Synced, Unsynced, Deleted, Compacted]
                .map(|ending| sample(pages, ending).unwrap())
        })
        .concat()
});

fuzz_target!(|input: &[u8]| {
    let [number, check, offset, edits @ ..] = input else {
        return;
    };
    let sample = &damaged(SAMPLES[usize::from(*number) % SAMPLES.len()].clone(), edits).unwrap();
    let (disk, offset) = (&sample.disk, u64::from(offset % 40));
    match check % 8 {
        0 => append(sample),
        1 => search(options().open_in(disk.root()), sample, offset),
        2 => search(options().open_read_only_in(disk.root()), sample, offset),
        3 => repair(sample),
        4 => change(
            sample,
            |log| log.truncate(offset).map(drop),
            |kept| kept < offset & !1,
        ),
        5 => change(
            sample,
            |log| log.delete_records(offset).map(drop),
            |kept| kept >= offset,
        ),
        // Records at even offsets have the same key.
        6 => change(sample, Partition::maintain, |kept| kept % 2 == 1),
        _ => change(
            sample,
            |log| {
                log.append([Record::new(&[0; 1900]).key("new")])
                    .wait()
                    .map(drop)
            },
            |kept| kept % 2 == 1,
        ),
    }
});

fn settings() -> TopicOptions {
    TopicOptions::new()
        .segment_bytes_max(4096)
        .batch_bytes_max(2000)
        .read_level(Durability::Written)
}

fn options() -> PartitionOptions {
    Partition::options()
        .settings(settings())
        .clock(Clock::manual(Timestamp::from_millis(0)))
        .maintenance(Maintenance::Manual)
}

/// The timestamp of each record is its offset.
fn sample(pages: usize, ending: Ending) -> Result<Sample> {
    let disk = SimDisk::new(1);
    let compaction = if ending == Ending::Compacted {
        BY_KEY
    } else {
        Compaction::Off
    };
    let settings = settings()
        .segment_bytes_max(4096 * pages as u64)
        .compaction(compaction);
    let log = options().settings(settings).open_in(disk.root())?;
    for offset in (0..40_u8).step_by(2) {
        let (value, time) = (
            vec![offset; 700 * pages],
            Timestamp::from_millis(offset.into()),
        );
        let large = Record::new(&value).key("same").timestamp(time);
        let small = Record::new(&value[..1])
            .key(&value[..1])
            .timestamp(time + Duration::from_millis(1));
        let level = if ending == Ending::Unsynced && offset > 12 {
            Durability::Written
        } else {
            Durability::Durable
        };
        log.append_with(level, [large, small]).wait()?;
        if ending == Ending::Compacted && offset == 20 {
            // The next compaction merges the files that this one has made small.
            log.maintain()?;
        }
    }
    if ending == Ending::Truncated {
        log.truncate(36)?;
        log.append([Record::new("last").timestamp(Timestamp::from_millis(36))])
            .wait()?;
    }
    if ![Ending::Synced, Ending::Unsynced].contains(&ending) {
        log.maintain()?;
    }
    let has_merged_file = disk.root().names()?.iter().any(|name| name.contains("-0"));
    assert_eq!(has_merged_file, ending == Ending::Compacted);
    // Deleted records can come back if the file `state` is damaged.
    let (appended, _) = read(&log, 0);
    match ending {
        Ending::Closed => log.close()?,
        Ending::Deleted => drop(log.delete_records(13)?),
        _ => {}
    }
    let durable = Some(log.log_start_offset()..log.durable_offset());
    Ok(Sample {
        disk: disk.after_kill(),
        appended,
        durable,
        has_wrong_names: false,
    })
}

/// Carries out edits of 12 bytes: the file, the kind, a position, and 8 new bytes.
fn damaged(mut sample: Sample, edits: &[u8]) -> Result<Sample> {
    sample.disk = sample.disk.after_kill();
    let disk = sample.disk.root();
    let mut names = disk.names()?;
    for edit in edits.chunks_exact(12).take(EDITS_MAX) {
        let Some(name) = names.get(usize::from(edit[0]) % names.len().max(1)) else {
            break;
        };
        let file = disk.open(name)?;
        // Most edits shall hit what is there.
        let position = u64::from(u16::from_le_bytes([edit[2], edit[3]])) % (file.len()? + 256);
        let earlier_name = format!(
            "{}-{}",
            ["new", "tail"][usize::from(edit[3] % 2)],
            edit[2] % 8
        );
        match edit[1] {
            0 => disk.remove(name)?,
            1 => {
                let other = &names[usize::from(edit[2]) % names.len()];
                sample.durable.take_if(|_| other == "state");
                disk.rename(name, other)?;
            }
            2 => disk.rename(name, &earlier_name)?,
            3 => {
                // A backup has kept the file under an earlier name as well.
                let mut bytes = vec![0; file.len()? as usize];
                file.read_at(&mut bytes, 0)?;
                disk.create(&earlier_name)?.write_at(&bytes, 0)?;
            }
            4 => file.truncate(position)?,
            5..32 => {
                // A write has gone to the wrong place. So there are good batches, headers and
                // footers where they do not belong.
                let other = disk.open(&names[usize::from(edit[4]) % names.len()])?;
                let mut bytes = vec![0; usize::from(edit[5]) * 8];
                let len = other.read_at(
                    &mut bytes,
                    u64::from(u16::from_le_bytes([edit[6], edit[7]])) % (other.len()? + 1),
                )?;
                file.write_at(&bytes[..len], position)?;
            }
            _ => file.write_at(&edit[4..], position)?,
        }
        sample.durable.take_if(|_| name == "state");
        sample.has_wrong_names |= matches!(edit[1], 2 | 3);
        if edit[1] < 4 {
            names = disk.names()?;
        }
    }
    Ok(sample)
}

/// `None`: the files are damaged. No other error is allowed.
#[track_caller]
fn unless_damaged<T>(result: Result<T>) -> Option<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported) => None,
        result => Some(result.unwrap()),
    }
}

/// The records from an offset on, up to the first damaged one, and whether there was one.
fn read(log: &Partition, from: u64) -> (Vec<Entry>, bool) {
    let mut found = Vec::new();
    for records in log.read(from.max(log.log_start_offset())) {
        let Some(records) = unless_damaged(records) else {
            return (found, true);
        };
        found.extend(
            records
                .iter()
                .map(|record| (record.offset(), checksum(record.value()))),
        );
    }
    (found, false)
}

/// The records that the log should have, from an offset on.
fn expected(log: &Partition, sample: &Sample, from: u64) -> Vec<Entry> {
    let offsets = from.max(log.log_start_offset())..log.log_end_offset();
    sample
        .appended
        .iter()
        .copied()
        .filter(|(offset, _)| offsets.contains(offset))
        .collect()
}

/// Like [`read`], and checks that no record is wrong or left out.
fn read_checked(log: &Partition, sample: &Sample, from: u64) -> (Vec<Entry>, bool) {
    let ((found, is_damaged), expected) = (read(log, from), expected(log, sample, from));
    assert!(
        found == expected || is_damaged && expected.starts_with(&found),
        "{found:?} instead of {expected:?}"
    );
    if let Some(durable) = sample.durable.as_ref().filter(|_| !is_damaged) {
        assert!(
            log.log_start_offset() == durable.start && log.log_end_offset() >= durable.end,
            "durable records are gone"
        );
    }
    (found, is_damaged)
}

/// The log takes another record, and is the same when it is opened again.
fn append(sample @ Sample { disk, .. }: &Sample) {
    let Some(log) = unless_damaged(options().open_in(disk.root())) else {
        return;
    };
    let ((found, is_damaged), end) = (read_checked(&log, sample, 0), log.log_end_offset());
    // It is refused if it would take the place of good batches behind the damage.
    let Some(added) = unless_damaged(log.append([Record::new("new")]).wait()) else {
        return assert!(is_damaged);
    };
    assert_eq!(added.offset(), end);
    drop(log);
    let (mut again, is_damaged_again) = read(&options().open_in(disk.root()).unwrap(), 0);
    if !is_damaged {
        assert_eq!(again.pop(), Some((end, checksum(b"new"))));
    }
    assert!(
        again == found && is_damaged == is_damaged_again,
        "it has changed"
    );
}

/// Looks for a time, for the last record, and for an offset.
fn search(log: Result<Partition>, sample: &Sample, offset: u64) {
    let Some(log) = unless_damaged(log) else {
        return;
    };
    if let Some(found) = unless_damaged(log.offset_for_time(Timestamp::from_millis(offset as i64)))
    {
        assert_eq!(
            found,
            expected(&log, sample, offset)
                .first()
                .map(|(offset, _)| *offset)
        );
    }
    if let Some(last) = unless_damaged(log.last_record()) {
        let last = last
            .iter()
            .flatten()
            .map(|record| (record.offset(), checksum(record.value())))
            .last();
        assert_eq!(last, expected(&log, sample, 0).pop());
    }
    read_checked(&log, sample, offset.min(log.log_end_offset()));
}

/// `verify` finds what stops a reader or a writer. The copy is sound, and lacks only what is
/// reported as lost.
fn repair(sample @ Sample { disk, .. }: &Sample) {
    let Some(log) = unless_damaged(options().open_read_only_in(disk.root())) else {
        return;
    };
    let Some(damage) = unless_damaged(log.verify()) else {
        return;
    };
    let ((found, is_damaged), other) = (read_checked(&log, sample, 0), SimDisk::new(2));
    let lost = Partition::repair_in(disk.root(), other.root()).unwrap();
    if damage.is_empty() {
        assert!(!is_damaged, "`verify` has missed what stops a reader");
        assert_eq!(lost, []);
        options()
            .open_in(disk.root())
            .expect("`verify` has found nothing");
    }
    let copy = options().open_in(other.root()).unwrap();
    let mut kept = expected(&copy, sample, 0);
    kept.retain(|(offset, _)| !lost.iter().any(|lost| lost.contains(offset)));
    assert!(
        sample.has_wrong_names || found.iter().all(|entry| kept.contains(entry)),
        "a good record was not copied: {lost:?}"
    );
    assert!(
        sample
            .durable
            .as_ref()
            .is_none_or(|durable| copy.log_end_offset() >= durable.end),
        "a loss is not reported"
    );
    let (copied, is_damaged) = read(&copy, 0);
    // Behind a damaged header, only its neighbours show that a batch has a wrong offset. They may
    // be damaged, too. Without the file `state`, nothing may be left that tells of their loss.
    let lacks_neighbours = !lost.is_empty() || sample.durable.is_none();
    let is_header = |damage: &annals::Damage| {
        damage.position == 0 && (damage.file != "state" || !lost.is_empty())
    };
    let may_be_wrong = lacks_neighbours && damage.iter().any(is_header);
    assert!(
        !is_damaged && (copied == kept || may_be_wrong),
        "{copied:?} instead of {kept:?}, with {damage:?} and the loss of {lost:?}"
    );
}

/// A writer makes damage no worse: of the durable records that `act` keeps, `repair` saves as many
/// as before.
fn change(
    sample @ Sample { disk, .. }: &Sample,
    act: impl Fn(&Partition) -> Result<()>,
    keeps: impl Fn(u64) -> bool,
) {
    let (Some(durable), before) = (&sample.durable, disk.after_kill()) else {
        return;
    };
    let compacting = options().settings(settings().compaction(BY_KEY));
    let Some(log) = unless_damaged(compacting.open_in(disk.root())) else {
        return;
    };
    let removed = log.recovery_report().unwrap().removed_files;
    let is_wrong_offset = |error: &Error| {
        matches!(
            error.kind(),
            ErrorKind::OutOfRange | ErrorKind::InvalidInput
        )
    };
    unless_damaged(act(&log).or_else(|error| {
        if is_wrong_offset(&error) {
            Ok(())
        } else {
            Err(error)
        }
    }));
    let _ = log.close();
    let saved = |disk: &SimDisk| {
        let copy = SimDisk::new(2);
        Partition::repair_in(disk.root(), copy.root()).unwrap();
        read(&options().open_in(copy.root()).unwrap(), 0).0
    };
    if sample.has_wrong_names {
        // By such a name, a file was never synced, and so it may be removed.
        removed
            .iter()
            .filter(|name| name.starts_with("new-"))
            .for_each(|name| before.root().remove(name).unwrap());
    }
    let (after, before) = (saved(disk), LazyLock::new(|| saved(&before)));
    for entry in sample
        .appended
        .iter()
        .filter(|(offset, _)| durable.contains(offset) && keeps(*offset))
    {
        assert!(
            after.contains(entry) || !before.contains(entry),
            "offset {} was good, and is lost now",
            entry.0
        );
    }
}
