//! Random work on one partition. At a random moment, the power of the simulated disk is cut or the
//! process is killed. Then the log is opened and has to hold what a plain model says. Then the work
//! continues.

use crate::support::{repeat, size};
use crate::{clock, read};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Durability, ErrorKind, Maintenance, Partition, Record, RecordRef, Result, Timestamp,
    TopicOptions,
};
use fastrand::Rng;
use std::collections::BTreeSet;

/// A record. Everything about it follows from its number, so all of it can be checked.
struct Content {
    key: [u8; 3],
    value: Vec<u8>,
    timestamp: Timestamp,
}

impl Content {
    /// Odd numbers make long records.
    fn new(number: u64) -> Self {
        let mut random = Rng::with_seed(number);
        let mut value =
            vec![random.u8(..); random.usize(8..if number % 2 == 1 { 2500 } else { 200 })];
        value[..8].copy_from_slice(&number.to_le_bytes());
        Self {
            key: random.u32(..).to_le_bytes()[1..].try_into().unwrap(),
            value,
            timestamp: Timestamp::from_millis(random.i64(..1000)),
        }
    }

    fn record(&self) -> Record<'_> {
        let record = Record::new(&self.value).timestamp(self.timestamp);
        if self.key[0] < 128 {
            record.key(&self.key)
        } else {
            record
        }
    }

    fn is(&self, found: &RecordRef<'_>) -> bool {
        let key = (self.key[0] < 128).then_some(&self.key[..]);
        found.key() == key && found.value() == self.value && found.timestamp() == self.timestamp
    }
}

/// The expected content of the log.
#[derive(Clone, Default)]
struct Model {
    /// The number of the record at each offset. The last ones may be lost.
    numbers: Vec<u64>,
    /// Where batches end. The log always ends at one of these.
    batch_ends: BTreeSet<usize>,
    /// A power cut must not take away the records before this offset.
    durable: usize,
    /// A killed process must not take away the records before this offset.
    written: usize,
    start: u64,
    /// Counts the records, so that none is like another.
    count: u64,
    /// A truncation that may have happened: records from this offset on may be there or not.
    truncation: Option<usize>,
    /// A deletion that may have happened.
    deletion: Option<u64>,
}

impl Model {
    fn append(&mut self, log: &Partition, is_long: bool, random: &mut Rng) -> Result<()> {
        let contents: Vec<_> = (0..random.usize(1..4))
            .map(|_| {
                self.count += 1;
                let number = self.count * 2 + u64::from(is_long || random.u8(..) < 20);
                // The record may be there even if the append is cut off.
                self.numbers.push(number);
                Content::new(number)
            })
            .collect();
        self.batch_ends.insert(self.numbers.len());
        let durability = if random.u8(..) < 30 {
            Durability::Durable
        } else {
            Durability::Written
        };
        match log
            .append_with(durability, contents.iter().map(Content::record))
            .wait()
        {
            Ok(stored) => {
                assert_eq!(
                    stored.offset() as usize + contents.len(),
                    self.numbers.len()
                );
                self.written = self.numbers.len();
                self.durable = if durability == Durability::Durable {
                    self.written
                } else {
                    self.durable
                };
            }
            Err(error) if error.kind() == ErrorKind::NoSpace => {
                assert_eq!(
                    log.log_end_offset() as usize,
                    self.written,
                    "a batch that got an error is there"
                );
                self.forget_from(self.written);
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn forget_from(&mut self, end: usize) {
        self.numbers.truncate(end);
        self.batch_ends.split_off(&(end + 1));
        self.durable = self.durable.min(end);
        self.written = self.written.min(end);
    }

    /// Does random operations until one fails.
    fn work(&mut self, log: &Partition, random: &mut Rng) -> Result<()> {
        // In a burst, several segments are full before anything is synced.
        let is_burst = random.u8(..4) == 0;
        for _ in 0..random.usize(1..60) {
            let offset = random.u64(log.log_start_offset()..=log.log_end_offset());
            match random.u8(..100) {
                0..70 => self.append(log, is_burst, random)?,
                70..85 if is_burst => {}
                70..80 => {
                    log.flush().wait()?;
                    self.durable = self.numbers.len();
                }
                80..85 => {
                    // What a reader has returned at the level `Durable` must stay.
                    let records = log.read(log.log_start_offset()).next().transpose()?;
                    let seen = records
                        .iter()
                        .flatten()
                        .last()
                        .map_or(0, |record| record.offset() + 1);
                    self.durable = self.durable.max(seen as usize);
                }
                85..92 => log.maintain()?,
                92..95 => {
                    self.deletion = Some(offset);
                    self.start = log.delete_records(offset)?;
                    assert_eq!(self.start, offset);
                    self.deletion = None;
                    self.durable = self.durable.max(offset as usize);
                }
                _ => {
                    let cut = *self
                        .batch_ends
                        .range(..=offset as usize)
                        .next_back()
                        .unwrap_or(&0);
                    self.truncation = Some(cut);
                    assert_eq!(log.truncate(offset)?, cut as u64);
                    self.truncation = None;
                    self.forget_from(cut);
                    self.start = self.start.min(cut as u64);
                }
            }
        }
        Ok(())
    }

    /// Compares the log with the model, and takes over what was not certain. `least` is the end that it must have.
    fn check(&mut self, log: &Partition, least: usize) {
        let (start, end) = (log.log_start_offset(), log.log_end_offset() as usize);
        let least = self.truncation.map_or(least, |cut| cut.min(least));
        assert!(
            end >= least,
            "{least} records were acknowledged, {end} are there"
        );
        assert!(
            end == 0 || self.batch_ends.contains(&end),
            "the log ends at {end}, inside a batch"
        );
        let starts = [
            Some(self.start),
            self.deletion,
            self.truncation.map(|_| self.start.min(end as u64)),
        ];
        assert!(
            starts.contains(&Some(start)),
            "the log starts at {start}, not at one of {starts:?}"
        );
        let mut expected = start;
        // The latest time, and the first record that has it. This can be any record of the log.
        let (mut latest, mut latest_offset) = (Timestamp::from_millis(i64::MIN), None);
        read(log, start, |record| {
            assert_eq!(record.offset(), expected);
            assert!(
                Content::new(self.numbers[expected as usize]).is(&record),
                "offset {expected} has another record"
            );
            if record.timestamp() > latest {
                (latest, latest_offset) = (record.timestamp(), Some(expected));
            }
            expected += 1;
        })
        .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(expected as usize, end);
        assert_eq!(
            log.offset_for_time(latest)
                .unwrap_or_else(|error| panic!("{error}")),
            latest_offset
        );
        self.forget_from(end);
        (
            self.durable,
            self.written,
            self.start,
            self.truncation,
            self.deletion,
        ) = (end, end, start, None, None);
    }
}

fn open(disk: &SimDisk) -> Result<Partition> {
    open_with(disk, u64::MAX)
}

fn open_with(disk: &SimDisk, disk_bytes_max: u64) -> Result<Partition> {
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(8192)
                .batch_bytes_max(8000),
        )
        .clock(clock());
    options
        .disk_bytes_max(disk_bytes_max)
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
}

/// A disk as it may be found after a crash, and whether it was a power cut.
fn crash(disk: &SimDisk, random: &mut Rng) -> (SimDisk, bool) {
    let is_power_cut = random.u8(..) >= 80;
    (
        if is_power_cut {
            disk.after_power_cut()
        } else {
            disk.after_kill()
        },
        is_power_cut,
    )
}

const FULL: Fault = Fault::new(Operation::TakeSpace)
    .forever()
    .error(ErrorKind::NoSpace);

/// Lets one of the next syncs fail.
fn fail_a_sync(disk: &SimDisk, after: u64, random: &mut Rng) {
    let operation = if random.bool() {
        Operation::Sync
    } else {
        Operation::SyncDirectory
    };
    disk.inject(Fault::new(operation).after(after));
}

/// Fails unless the error comes from a fault of the simulated disk.
fn assert_expected(error: &annals::Error) {
    assert!(
        matches!(
            error.kind(),
            ErrorKind::Io | ErrorKind::Poisoned | ErrorKind::NoSpace
        ),
        "{error:?}"
    );
}

/// All files with their content.
fn files(disk: &SimDisk) -> Vec<(String, Vec<u8>)> {
    let read = |(path, len): (String, u64)| {
        let mut bytes = vec![0; len as usize];
        disk.root()
            .open(&path[1..])
            .unwrap()
            .read_at(&mut bytes, 0)
            .unwrap();
        (path, bytes)
    };
    disk.files().into_iter().map(read).collect()
}

fn run(new_disk: fn(u64) -> SimDisk, seed: u64) -> u64 {
    let random = &mut Rng::with_seed(seed);
    let (mut disk, mut model) = (new_disk(seed), Model::default());
    // With a limit, files are also cut when they are removed.
    let disk_bytes_max = if random.bool() { u64::MAX } else { 1 << 40 };
    let open = |disk: &SimDisk| open_with(disk, disk_bytes_max);
    let (mut images, mut exists) = (0, false);
    for _ in 0..6 {
        if random.bool() {
            disk.stop_after(random.u64(..250));
        }
        let sync_fails = random.u8(..4) == 0;
        if sync_fails {
            fail_a_sync(&disk, random.u64(..40), random);
        }
        if exists && random.u8(..4) == 0 {
            disk.inject(FULL.after(random.u64(..20)));
        }
        let result = open(&disk).and_then(|log| {
            let least = model.durable;
            model.check(&log, least);
            exists = true;
            let result = model.work(&log, random);
            // After a failed sync no other may succeed.
            if result.is_err() && log.flush().wait().is_ok() {
                model.durable = log.log_end_offset() as usize;
            }
            if result.is_ok() && random.bool() {
                log.close()?;
                model.durable = model.numbers.len();
            }
            result
        });
        if let Err(error) = &result {
            assert_expected(error);
        }
        // Several ways in which the same moment can end. The log goes on from the last.
        for image in 0..8 {
            let (mut next, mut is_power_cut) = crash(&disk, random);
            // Recovery is cut off as well, or its syncs fail.
            for _ in 0..random.usize(..3) {
                next.stop_after(random.u64(..30));
                if random.bool() {
                    fail_a_sync(&next, random.u64(..6), random);
                    is_power_cut = true;
                }
                if exists && random.bool() {
                    next.inject(FULL);
                }
                if let Err(error) = open(&next) {
                    assert_expected(&error);
                }
                let (after, is_cut) = crash(&next, random);
                (next, is_power_cut) = (after, is_power_cut || is_cut);
                images += 1;
            }
            // Opening, reading and deleting need no space, once the file `state` is on the disk.
            if model.durable > 0 && random.bool() {
                next.inject(FULL);
            }
            let mut after = model.clone();
            let log = open(&next).unwrap_or_else(|error| panic!("{error}"));
            // A failed sync can take back what was only written.
            after.check(
                &log,
                if is_power_cut || sync_fails {
                    model.durable
                } else {
                    model.written
                },
            );
            if random.u8(..4) == 0 {
                after.start = log.delete_records(log.log_end_offset()).unwrap();
            }
            drop(log);
            if random.u8(..8) == 0 {
                // The first one may remove what a deletion has left.
                (0..2).for_each(|_| open(&next).unwrap().close().unwrap());
                let closed = files(&next);
                open(&next).unwrap().close().unwrap();
                for (old, new) in closed.iter().zip(files(&next)) {
                    assert!(*old == new, "opening and closing have changed {}", old.0);
                }
            }
            // Records that were there after one crash are there after the next one.
            next = crash(&next, random).0;
            let log = open(&next).unwrap_or_else(|error| panic!("{error}"));
            after.check(&log, after.durable);
            drop(log);
            images += 2;
            if image == 7 {
                (disk, model) = (next.after_kill(), after);
            }
        }
    }
    images
}

// SEMANTICS 10, 21, 22
#[test]
fn nothing_acknowledged_is_lost() {
    repeat(
        "crash images of a partition",
        size(700, 50_000, 7_000_000),
        |seed| run(SimDisk::new, seed),
    );
}

#[test]
fn the_same_holds_with_the_rules_of_windows() {
    repeat(
        "crash images of a partition with the rules of Windows",
        size(500, 10_000, 1_000_000),
        |seed| run(SimDisk::windows, seed),
    );
}

/// A power cut during the first sync can keep the state and lose the space for the marks. The first mark then ends the file.
#[test]
fn a_full_disk_is_emptied_although_the_state_is_short() -> Result<()> {
    let disk = SimDisk::new(1);
    open(&disk)?.append([Record::new("a")]).wait()?;
    disk.root().open("state")?.truncate(2 * 4096 + 80)?;
    let disk = disk.after_kill();
    disk.inject(FULL);
    assert_eq!(open(&disk)?.delete_records(1)?, 1);
    Ok(())
}

/// A process is killed before it has synced the names of its files. The next one goes on, and then the power is cut.
#[test]
fn a_power_cut_takes_no_names_that_a_killed_process_has_left() {
    let work = |disk: &SimDisk| {
        let log = open(disk)?;
        let append =
            || (0..4).try_for_each(|_| log.append([Record::new(&[7; 2500])]).wait().map(drop));
        append()?;
        log.truncate(log.log_end_offset() - 2)?;
        append()?;
        log.delete_records(log.log_end_offset() - 1)?;
        Ok::<_, annals::Error>(log.log_end_offset())
    };
    for killed_after in (0..60).step_by(size(7, 1, 1) as usize) {
        let disk = SimDisk::new(killed_after);
        disk.stop_after(killed_after);
        let _ = work(&disk);
        for cut_after in 0..size(40, 80, 80) {
            let next = disk.after_kill();
            next.stop_after(cut_after);
            let end = work(&next);
            for _ in 0..size(1, 20, 20) {
                let log = open(&next.after_power_cut())
                    .unwrap_or_else(|error| panic!("{killed_after}, {cut_after}: {error}"));
                assert!(
                    end.as_ref()
                        .map_or(true, |end| *end == log.log_end_offset()),
                    "{killed_after}, {cut_after}"
                );
            }
        }
    }
}

/// A process is killed before it has synced the new name of a complete segment. The next one empties this file to free its space. If a power
/// cut brought back the old name, the empty file would look damaged.
#[test]
fn a_deleted_file_does_not_come_back_with_its_old_name() -> Result<()> {
    let open = |disk: &SimDisk| open_with(disk, 1 << 40);
    for kill_after in 0..30 {
        let disk = SimDisk::new(kill_after);
        let log = open(&disk)?;
        (0..2).try_for_each(|_| log.append([Record::new(&[7; 5000])]).wait().map(drop))?;
        disk.stop_after(kill_after);
        let _ = log.maintain();
        let disk = disk.after_kill();
        open(&disk)?.delete_records(1)?;
        for _ in 0..50 {
            assert_eq!(open(&disk.after_power_cut())?.log_end_offset(), 2);
        }
    }
    Ok(())
}

/// A process is killed while it removes the mark of a truncated log. The page cache has a torn mark then, and the disk still has the old one.
#[test]
fn the_mark_of_truncated_records_does_not_come_back() -> Result<()> {
    for (seed, kill_after) in
        (0..size(3, 20, 20)).flat_map(|seed| (0..14).map(move |kill_after| (seed, kill_after)))
    {
        let disk = SimDisk::new(seed);
        let log = open(&disk)?;
        log.append([Record::new("a")]).wait()?;
        disk.stop_after(kill_after);
        let _ = log.truncate(0);
        for stop_after in 0..12 {
            let disk = disk.after_kill();
            disk.stop_after(stop_after);
            let _ = open(&disk);
            (0..4).try_for_each(|_| open(&disk.after_power_cut()).map(drop))?;
        }
    }
    Ok(())
}

/// The first append to a closed log writes zeros over its index. A large index takes several writes.
#[test]
fn a_stop_inside_a_large_index_loses_nothing() -> Result<()> {
    const COUNT: u64 = 1800;
    let open = |disk: &SimDisk| {
        Partition::options()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())
    };
    let closed = SimDisk::new(1);
    let log = open(&closed)?;
    (0..COUNT).for_each(|_| drop(log.append([Record::new(&[7; 4096])])));
    log.close()?;
    for stop_after in 0.. {
        let disk = closed.after_kill();
        let log = open(&disk)?;
        disk.stop_after(stop_after);
        let is_stored = log.append([Record::new("more")]).wait().is_ok();
        for image in [disk.after_kill(), disk.after_power_cut()] {
            let log = open(&image)?;
            assert!(
                log.append([Record::new("last")]).wait()?.offset() >= COUNT + u64::from(is_stored),
                "{stop_after}"
            );
            for offset in [1, COUNT / 2, COUNT - 1] {
                assert_eq!(
                    log.read(offset).next().unwrap()?.first().unwrap().offset(),
                    offset,
                    "{stop_after}"
                );
            }
        }
        if is_stored {
            break;
        }
    }
    Ok(())
}
