//! Random work on a partition that is compacted by key, compared with a plain list of everything
//! that was appended. Slow readers have to end with the right value of each key. Compactions are
//! interrupted at each change of the disk.

use crate::support::{Adjust, repeat, size};
use annals::disk::{Fault, Operation, SimDisk};
use annals::{
    Clock, Compaction, ErrorKind, Maintenance, Partition, Reader, Record, RecordRef, Result,
    Timestamp, TopicOptions,
};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::time::Duration;

const TOMBSTONE_AGE: Duration = Duration::from_secs(60);

/// What is known of the log. The value of a record has its offset.
#[derive(Clone, Default)]
struct Model {
    /// The key of the record at each offset, and whether it is a tombstone. The last ones may be lost.
    records: Vec<(u8, bool)>,
    /// A power cut must not take away the records before this offset.
    durable: usize,
    start: u64,
}

/// The offset of the last value of each key.
type Map = BTreeMap<u8, u64>;

fn value(offset: u64) -> Vec<u8> {
    offset.to_le_bytes().repeat(1 + offset as usize % 7)
}

fn apply(map: &mut Map, record: &RecordRef<'_>) {
    let key = record.key().expect("all have one")[0];
    if record.is_tombstone() {
        map.remove(&key)
    } else {
        map.insert(key, record.offset())
    };
}

fn difference(found: &Map, expected: &Map) -> String {
    let differs = |key: &u8| found.get(key) != expected.get(key);
    let keys = (0..=u8::MAX).filter(differs).map(|key| {
        format!(
            "{key}: {:?} and not {:?}",
            found.get(&key),
            expected.get(&key)
        )
    });
    keys.collect::<Vec<_>>().join(", ")
}

impl Model {
    fn append(&mut self, log: &Partition, random: &mut Rng) -> Result<()> {
        // Some keys change often, and others stay for ever.
        let keys = if random.bool() { 4 } else { 100 };
        let new: Vec<_> = (0..random.usize(1..8))
            .map(|_| (random.u8(..keys), random.u8(..4) == 0))
            .collect();
        let values: Vec<_> = (self.records.len() as u64..)
            .take(new.len())
            .map(value)
            .collect();
        let records = new.iter().zip(&values).map(|((key, is_tombstone), value)| {
            let record = if *is_tombstone {
                Record::tombstone()
            } else {
                Record::new(value)
            };
            record.key(std::slice::from_ref(key))
        });
        let receipt = log.append(records);
        self.records.extend(&new);
        if random.u8(..4) == 0 {
            receipt.wait()?;
            self.durable = self.records.len();
        }
        Ok(())
    }

    /// What a reader has to find that begins at the start.
    fn map(&self) -> Map {
        let mut map = Map::new();
        for (offset, (key, is_tombstone)) in (0..).zip(&self.records) {
            if *is_tombstone || offset < self.start {
                map.remove(key)
            } else {
                map.insert(*key, offset)
            };
        }
        map
    }

    /// Compares the log with the model, and takes over which of the last records are there.
    fn check(&mut self, log: &Partition) {
        let end = log.log_end_offset() as usize;
        assert!(
            (self.durable..=self.records.len()).contains(&end),
            "the log ends at {end}, not from {} on",
            self.durable
        );
        self.records.truncate(end);
        self.durable = end;
        let (mut map, mut next) = (Map::new(), self.start);
        crate::read(log, log.log_start_offset(), |record| {
            let offset = record.offset();
            assert!(offset >= next, "offset {offset} comes late");
            next = offset + 1;
            let (key, is_tombstone) = self.records[offset as usize];
            assert_eq!(
                (record.key(), record.is_tombstone()),
                (Some(&[key][..]), is_tombstone)
            );
            assert!(
                is_tombstone || record.value() == value(offset),
                "offset {offset} has another value"
            );
            apply(&mut map, &record);
        })
        .unwrap_or_else(|error| panic!("{error}"));
        assert!(map == self.map(), "{}", difference(&map, &self.map()));
    }
}

/// A reader that may be slow, with what it knows.
struct Follower {
    reader: Reader,
    map: Map,
}

impl Follower {
    fn new(log: &Partition) -> Self {
        Self {
            reader: log.read(log.log_start_offset()),
            map: Map::new(),
        }
    }

    /// Reads the next records. Returns `false` at the end.
    fn step(&mut self, log: &Partition) -> Result<bool> {
        match self.reader.next().transpose() {
            Ok(None) => return Ok(false),
            Ok(Some(records)) => records
                .iter()
                .for_each(|record| apply(&mut self.map, &record)),
            Err(error) if error.kind() == ErrorKind::OutOfRange => {
                self.map.clear();
                self.reader.seek(log.log_start_offset());
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }
}

fn open(disk: &SimDisk, clock: &Clock) -> Result<Partition> {
    let options = Partition::options()
        .settings(
            TopicOptions::new()
                .segment_bytes_max(4096)
                .batch_bytes_max(2000),
        )
        .clock(clock.clone());
    options
        .adjust(|settings| settings.compaction(Compaction::ByKey(TOMBSTONE_AGE)))
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
}

/// Lets one compaction end at each of its changes, by a power cut or because the process is killed.
fn cut_off_at_each_change(disk: &SimDisk, clock: &Clock, model: &Model) -> u64 {
    let step = size(5, 1, 1);
    for changes in (0..).step_by(step as usize) {
        let disk = disk.after_kill();
        let log = open(&disk, clock).unwrap();
        disk.stop_after(changes);
        let is_complete = log.maintain().is_ok();
        drop(log);
        for disk in [
            disk.after_kill(),
            disk.after_power_cut(),
            disk.after_power_cut(),
        ] {
            let (mut model, mut disk) = (model.clone(), disk);
            // The second pass removes tombstones. Another power cut must not take back what it relies on.
            for _ in 0..2 {
                let log = open(&disk, clock).unwrap_or_else(|error| panic!("{error}"));
                model.check(&log);
                log.maintain().unwrap();
                clock.advance(TOMBSTONE_AGE * 2);
                drop(log);
                disk = disk.after_power_cut();
            }
            let log = open(&disk, clock).unwrap_or_else(|error| panic!("{error}"));
            model.check(&log);
            assert_eq!(log.verify().unwrap(), []);
        }
        // A truncation takes away what replaces older records, so only the files are checked.
        let disk = disk.after_kill();
        let log = open(&disk, clock).unwrap();
        let end = log
            .truncate(log.log_start_offset() + changes * 31 % 300)
            .unwrap();
        log.append([Record::new("new").key("new")]).wait().unwrap();
        drop(log);
        let log = open(&disk.after_power_cut(), clock).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(
            (log.log_end_offset(), log.verify().unwrap()),
            (end + 1, Vec::new())
        );
        if is_complete {
            return changes / step * 10;
        }
    }
    unreachable!()
}

fn run(new_disk: fn(u64) -> SimDisk, seed: u64) -> u64 {
    let random = &mut Rng::with_seed(seed);
    let (mut disk, mut model) = (new_disk(seed), Model::default());
    let clock = Clock::manual(Timestamp::from_millis(0));
    let deletes = random.u8(..4) == 0;
    let mut images = 0;
    for _ in 0..size(2, 4, 4) {
        let log = open(&disk, &clock).unwrap_or_else(|error| panic!("{error}"));
        model.check(&log);
        let mut followers: Vec<_> = (0..4).map(|_| Follower::new(&log)).collect();
        if random.bool() {
            disk.stop_after(random.u64(..400));
        }
        let mut work = || {
            for _ in 0..random.usize(..300) {
                match random.u8(..100) {
                    0..60 => model.append(&log, random)?,
                    60..70 => clock.advance(Duration::from_secs(random.u64(..90))),
                    70..80 => log.maintain()?,
                    80..82 if deletes => {
                        model.start = random.u64(model.start..=log.log_end_offset());
                        log.delete_records(model.start)?;
                    }
                    // The first ones are much slower than the others.
                    _ => drop(followers[random.usize(..4) * random.usize(..4) / 3].step(&log)?),
                }
            }
            // This also fails if an append has failed whose receipt was dropped.
            log.flush().wait()?;
            for follower in &mut followers {
                while follower.step(&log)? {}
                // Who has read a record before it was deleted keeps it.
                assert!(
                    deletes || follower.map == model.map(),
                    "{}",
                    difference(&follower.map, &model.map())
                );
            }
            Ok::<_, annals::Error>(())
        };
        match work() {
            Ok(()) => model.durable = model.records.len(),
            Err(error) => assert!(
                matches!(error.kind(), ErrorKind::Io | ErrorKind::Poisoned),
                "{error}"
            ),
        }
        drop((followers, log));
        disk = if random.bool() {
            disk.after_kill()
        } else {
            disk.after_power_cut()
        };
        let log = open(&disk, &clock).unwrap_or_else(|error| panic!("{error}"));
        model.start = log.log_start_offset();
        model.check(&log);
        drop(log);
        images += 1 + cut_off_at_each_change(&disk, &clock, &model);
    }
    images
}

// SEMANTICS 42, 43
#[test]
fn readers_end_with_the_last_value_of_each_key() {
    repeat(
        "crash images of a compacted partition",
        size(1, 10_000, 1_000_000),
        |seed| run(SimDisk::new, seed),
    );
}

#[test]
fn the_same_holds_with_the_rules_of_windows() {
    repeat(
        "crash images of a compacted partition with the rules of Windows",
        size(1, 4_000, 200_000),
        |seed| run(SimDisk::windows, seed),
    );
}

/// A log that was compacted, and its files.
fn compacted(clock: &Clock) -> (SimDisk, Model) {
    let (disk, mut model, random) = (SimDisk::new(1), Model::default(), &mut Rng::with_seed(1));
    let log = open(&disk, clock).unwrap();
    for _ in 0..300 {
        model.append(&log, random).unwrap();
    }
    log.maintain().unwrap();
    log.close().unwrap();
    (disk.after_kill(), model)
}

#[test]
fn damage_of_a_compacted_file_is_reported() {
    let clock = crate::clock();
    let (disk, mut model) = compacted(&clock);
    model.check(&open(&disk, &clock).unwrap());
    let (mut found, mut harmless) = (0, 0);
    let disk = disk.after_kill();
    for (path, len) in disk
        .files()
        .into_iter()
        .filter(|(path, _)| path.ends_with(".log"))
    {
        for position in (0..len).step_by(size(19, 3, 1) as usize) {
            let disk = disk.after_kill();
            disk.flip_bit(&path, position, position as u8).unwrap();
            let read = || {
                let log = open(&disk, &clock)?;
                let mut map = Map::new();
                crate::read(&log, 0, |record| apply(&mut map, &record))?;
                Ok::<_, annals::Error>(map)
            };
            match read() {
                Ok(map) => {
                    assert_eq!(map, model.map(), "{path} at {position}");
                    harmless += 1;
                }
                Err(error) => {
                    assert!(
                        error.kind() == ErrorKind::Corrupt
                            && error.to_string().contains(&path[1..]),
                        "{error}"
                    );
                    found += 1;
                }
            }
        }
    }
    println!("figure: flipped bits of a compacted log: {found} found, {harmless} harmless");
    assert!(found > 0);
}

/// The first file has to stay as it is, and a copy of it does not fit. The others are free after the compaction.
#[test]
fn a_full_disk_can_be_compacted() {
    let disk = SimDisk::new(1);
    let options = Partition::options()
        .settings(TopicOptions::new().compaction(Compaction::ByKey(TOMBSTONE_AGE)))
        .maintenance(Maintenance::Manual);
    let log = options
        .adjust(|settings| settings.segment_bytes_max(1 << 20))
        .clock(crate::clock())
        .open_in(disk.root())
        .unwrap();
    let append = |key: u32| drop(log.append([Record::new(&[7; 1000]).key(&key.to_le_bytes())]));
    (0..900).chain([0]).chain([1; 5_000]).for_each(append);
    log.flush().wait().unwrap();
    let before = disk.used_bytes();
    disk.set_budget(before + (64 << 10));
    assert_eq!(log.maintain().unwrap_err().kind(), ErrorKind::NoSpace);
    assert!(
        disk.used_bytes() < before / 2,
        "{} of {before} bytes are left",
        disk.used_bytes()
    );
    // Now there is space for the first one as well.
    log.maintain().unwrap();
}

/// The rename may have been done, and only `reopen` finds out.
#[test]
fn no_compaction_follows_on_a_failed_rename() -> Result<()> {
    let (disk, mut model, random) = (SimDisk::new(1), Model::default(), &mut Rng::with_seed(1));
    let clock = crate::clock();
    let plain = Partition::options()
        .settings(TopicOptions::new().segment_bytes_max(4096))
        .clock(clock.clone())
        .maintenance(Maintenance::Manual);
    let log = plain.open_in(disk.root())?;
    (0..100).try_for_each(|_| model.append(&log, random))?;
    log.close()?;
    let log = open(&disk, &clock)?;
    disk.inject(Fault::new(Operation::Rename));
    assert!(
        log.maintain()
            .unwrap_err()
            .to_string()
            .contains("compacted")
    );
    assert_eq!(log.maintain().unwrap_err().kind(), ErrorKind::Poisoned);
    log.reopen()?;
    model.check(&log);
    Ok(())
}

#[test]
fn a_file_that_is_only_partly_replaced_stays() -> Result<()> {
    let clock = crate::clock();
    let (disk, _) = compacted(&clock);
    let names = disk.root().names()?;
    let [a, b, c] = [0, 1, 2].map(|index| &names[index][..20]);
    disk.root().rename(&names[0], &format!("{a}-{b}.log"))?;
    disk.root().create(&format!("{:020}-{c}.log", 1))?;
    let files = disk.files();
    assert_eq!(open(&disk, &clock).unwrap_err().kind(), ErrorKind::Corrupt);
    assert_eq!(disk.files(), files);
    Ok(())
}
