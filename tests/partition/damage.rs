//! Damage is reported, and costs no record that is still good.

use super::*;

fn open_small(path: &Path) -> annals::Result<Partition> {
    small().open(path)
}

/// The offsets that can be read, each with its right value.
fn offsets(log: &Partition) -> Vec<u64> {
    let mut offsets = Vec::new();
    for records in log.read(log.log_start_offset()) {
        for record in &records.unwrap() {
            assert_eq!(record.value(), record.offset().to_le_bytes());
            offsets.push(record.offset());
        }
    }
    offsets
}

/// Damages the files of a log with 300 records, in 8 segments. Returns the lost offsets.
fn damage(change: impl FnOnce(&RealDirectory)) -> Vec<Range<u64>> {
    let place = TempDir::new();
    let (from, to) = (place.join("from"), place.join("to"));
    let log = open_small(&from).unwrap();
    append_until(&log, 300);
    log.delete_records(10).unwrap();
    assert_eq!(log.verify().unwrap(), []);
    drop(log);
    change(&RealDirectory::open(&from).unwrap());

    let damaged = Partition::open_read_only(&from).unwrap();
    let found = damaged.verify().unwrap();
    let is_error = damaged
        .read(damaged.log_start_offset())
        .any(|records| records.is_err());
    let lost = Partition::repair(&from, &to).unwrap();
    assert!(
        if is_error {
            !found.is_empty()
        } else {
            lost.is_empty()
        },
        "a reader gets an error for what is lost: {found:?}"
    );
    assert_eq!(
        Partition::repair(&from, &to).unwrap_err().kind(),
        ErrorKind::AlreadyExists
    );
    let copy = open_small(&to).unwrap();
    let is_lost = |offset: &u64| lost.iter().any(|lost| lost.contains(offset));
    let expected: Vec<_> = (copy.log_start_offset()..copy.log_end_offset())
        .filter(|offset| !is_lost(offset))
        .collect();
    assert_eq!(offsets(&copy), expected);
    assert!(
        lost.iter()
            .all(|lost| found.iter().any(|damage| damage.offset == lost.start)),
        "{found:?} {lost:?}"
    );
    assert!(
        !found.is_empty() || open_small(&from).is_ok(),
        "no damage was found, but the log does not open"
    );
    let end = copy.log_end_offset();
    append_until(&copy, end + 100);
    assert_eq!(copy.verify().unwrap(), []);
    copy.close().unwrap();
    assert_eq!(offsets(&open_small(&to).unwrap()).last(), Some(&(end + 99)));
    lost
}

fn flip(directory: &RealDirectory, name: &str, position: u64) {
    let file = directory.open(name).unwrap();
    let mut byte = [0];
    assert_eq!(file.read_at(&mut byte, position).unwrap(), 1);
    file.write_at(&[byte[0] ^ 1], position).unwrap();
}

const FIRST: &str = "00000000000000000000.log";

const MIDDLE: &str = "00000000000000000126.log";

// SEMANTICS 1, 2, 3
#[test]
fn repair_copies_all_good_records() {
    let remove = |names: &'static [&str]| {
        move |files: &RealDirectory| names.iter().for_each(|name| files.remove(name).unwrap())
    };
    assert_eq!(damage(|_| ()), []);
    // A file begins with a header of 48 bytes. Then each batch has 96 bytes.
    assert_eq!(
        damage(|files| flip(files, MIDDLE, 48 + 96 + 70)),
        [127..128]
    );
    assert_eq!(
        damage(|files| (48..48 + 960)
            .step_by(64)
            .for_each(|at| flip(files, MIDDLE, at))),
        [126..136]
    );
    assert_eq!(damage(|files| flip(files, LAST, 48 + 96 + 70)), [295..296]);
    assert_eq!(
        damage(|files| flip(files, LAST, 48 + 5 * 96 + 70)),
        [299..300]
    );
    // Deleted records are not missed.
    assert_eq!(damage(|files| flip(files, FIRST, 48 + 96 + 70)), []);
    // The header: magic, number, offset, salt, checksum.
    for (name, at) in [
        (FIRST, 0),
        (MIDDLE, 16),
        (MIDDLE, 24),
        (MIDDLE, 32),
        (LAST, 24),
        (LAST, 32),
        (LAST, 44),
    ] {
        assert_eq!(damage(|files| flip(files, name, at)), [], "{name} {at}");
    }
    assert_eq!(damage(remove(&[FIRST])), [10..42]);
    assert_eq!(damage(remove(&[MIDDLE])), [126..168]);
    assert_eq!(damage(remove(&[LAST])), [294..300]);
    assert_eq!(damage(remove(&[MIDDLE, LAST])), [126..168, 294..300]);
    // Then nobody knows which records were deleted, and where the log ended.
    assert_eq!(damage(remove(&["state"])), []);
    assert_eq!(damage(remove(&["state", LAST])), []);
}

#[test]
fn damage_hides_no_record_behind_it() {
    let place = TempDir::new();
    let log = open_small(&place).unwrap();
    append_until(&log, 300);
    log.delete_records(10).unwrap();
    drop(log);
    let files = RealDirectory::open(&*place).unwrap();
    [MIDDLE, LAST]
        .iter()
        .for_each(|name| flip(&files, name, 48 + 96 + 70));
    let log = Partition::open_read_only(&*place).unwrap();
    for damaged in [127, 295] {
        assert_kind(ErrorKind::Corrupt, log.read(damaged).next().unwrap());
        assert_eq!(
            log.read(damaged + 1)
                .next()
                .unwrap()
                .unwrap()
                .iter()
                .next()
                .unwrap()
                .offset(),
            damaged + 1
        );
    }
}

/// Whatever happens to the files, only records are lost whose bytes are damaged.
#[test]
fn repair_loses_no_good_record() {
    for seed in 0..support::size(6, 100, 5000) {
        let mut random = Rng::with_seed(seed);
        let mut touched = Vec::new();
        let lost = damage(|files| {
            for _ in 0..random.u8(1..4) {
                // Segment N begins with offset 42 * N.
                let number = random.u64(..8);
                let name = if number == 7 {
                    LAST.to_owned()
                } else {
                    format!("{:020}.log", number * 42)
                };
                let Ok(file) = files.open(&name) else {
                    continue;
                };
                let (len, from) = (file.len().unwrap(), random.u64(..4096));
                let range = match random.u8(..4) {
                    0 => {
                        files.remove(&name).unwrap();
                        0..len
                    }
                    1 => {
                        file.truncate(from).unwrap();
                        from..len
                    }
                    _ => {
                        let mut bytes = vec![0; random.usize(1..300)];
                        random.fill(&mut bytes);
                        file.write_at(&bytes, from).unwrap();
                        from..from + bytes.len() as u64
                    }
                };
                let batch_at = |position: u64| number * 42 + position.saturating_sub(48) / 96;
                touched.push(batch_at(range.start)..batch_at(range.end - 1) + 1);
            }
        });
        let is_touched = |offset| touched.iter().any(|touched| touched.contains(&offset));
        assert!(
            lost.iter().cloned().flatten().all(is_touched),
            "seed {seed}: {lost:?} are lost, and {touched:?} were damaged"
        );
    }
}

/// A reader verifies the batches of one read together. Their lengths here need each amount of padding.
#[test]
fn a_reader_finds_damage_in_each_of_many_batches() {
    let disk = SimDisk::new(1);
    let log = Partition::options()
        .maintenance(Maintenance::Manual)
        .open_in(disk.root())
        .unwrap();
    let values: Vec<_> = (0..60)
        .map(|number| vec![0x80 + number as u8; [9, 300, 2000][number % 3] + number % 8])
        .collect();
    values
        .iter()
        .for_each(|value| drop(log.append([Record::new(value)])));
    assert_eq!(log.read(0).next().unwrap().unwrap().len(), values.len());
    let (mut file, mut position) = (vec![0; 128 << 10], 0);
    disk.root()
        .open_read_only("tail-1")
        .unwrap()
        .read_at(&mut file, 0)
        .unwrap();
    for (offset, value) in values.iter().enumerate() {
        position += file[position..]
            .windows(value.len())
            .position(|bytes| bytes == value)
            .unwrap();
        disk.flip_bit("/tail-1", position as u64 + 4, 0).unwrap();
        let mut results: Vec<_> = log.read(0).collect();
        assert_kind(ErrorKind::Corrupt, results.pop().unwrap());
        assert!(
            results
                .iter()
                .flatten()
                .flatten()
                .map(|record| record.value())
                .eq(&values[..offset])
        );
        assert!(
            results.len() <= 12,
            "two reads bring half of the good batches that are left"
        );
        disk.flip_bit("/tail-1", position as u64 + 4, 0).unwrap();
    }
}

const SECOND_FILE: &str = "00000000000000000010.log";

/// A closed log of 55 records.
fn six_files() -> Result<SimDisk> {
    let disk = SimDisk::new(1);
    let log = small_files().open_in(disk.root())?;
    fill(&log, 55)?;
    log.close().map(|()| disk)
}

#[test]
fn verify_does_not_list_the_directory_for_each_file() -> Result<()> {
    let disk = SimDisk::new(1);
    let log = small_files().open_in(disk.root())?;
    fill(&log, 300)?;
    log.maintain()?;
    let before = disk.count(Operation::List);
    assert_eq!(log.verify()?, []);
    let count = disk.count(Operation::List) - before;
    assert!(count <= 3, "{count} times");
    Ok(())
}

#[test]
fn records_before_a_cut_or_missing_file_can_be_read() -> Result<()> {
    let (cut, missing) = (six_files()?, six_files()?);
    cut.root().open(SECOND_FILE)?.truncate(3000)?;
    missing.root().remove(SECOND_FILE)?;
    for (disk, good) in [(cut, 17), (missing, 10)] {
        let mut reader = small_files().open_in(disk.root())?.read(0);
        let error = reader.find_map(Result::err).map(|error| error.kind());
        assert_eq!(
            (reader.next_offset(), error),
            (good, Some(ErrorKind::Corrupt))
        );
    }
    Ok(())
}

#[test]
fn the_last_record_is_found_behind_damage() -> Result<()> {
    let disk = six_files()?;
    disk.flip_bit("/tail-6", 200, 0)?;
    assert_eq!(
        small_files()
            .open_in(disk.root())?
            .last_record()?
            .unwrap()
            .last()
            .unwrap()
            .offset(),
        54
    );
    Ok(())
}

#[test]
fn a_truncation_behind_a_damaged_file_changes_nothing() -> Result<()> {
    let disk = six_files()?;
    disk.flip_bit(format!("/{SECOND_FILE}"), 20, 0)?;
    assert_eq!(
        small_files()
            .open_in(disk.root())?
            .truncate(25)
            .unwrap_err()
            .kind(),
        ErrorKind::Corrupt
    );
    assert_eq!(small_files().open_in(disk.root())?.log_end_offset(), 55);
    Ok(())
}

#[test]
fn a_lookup_by_time_fails_only_if_the_record_may_be_in_a_missing_file() -> Result<()> {
    for (missing, expected) in [
        ("00000000000000000000.log", Err(ErrorKind::Corrupt)),
        (SECOND_FILE, Ok(Some(0))),
    ] {
        let path = export(&six_files()?)?;
        fs::remove_file(path.join(missing))?;
        let found = small_files()
            .open_read_only(&path)?
            .offset_for_time(Timestamp::from_millis(0));
        assert_eq!(found.map_err(|error| error.kind()), expected);
    }
    Ok(())
}

#[test]
fn a_lookup_by_time_fails_if_the_last_file_is_missing() -> Result<()> {
    let path = export(&six_files()?)?;
    fs::remove_file(path.join("tail-6"))?;
    let found = small_files()
        .open_read_only(&path)?
        .offset_for_time(Timestamp::from_millis(i64::MAX));
    assert_eq!(found.unwrap_err().kind(), ErrorKind::Corrupt);
    Ok(())
}

#[test]
fn a_missing_first_file_does_not_stop_readers_at_the_end() -> Result<()> {
    let path = export(&six_files()?)?;
    fs::remove_file(path.join("00000000000000000000.log"))?;
    let log = small_files().open_read_only(&path)?;
    assert_eq!(
        log.read(log.log_end_offset() - 1)
            .collect::<Result<Vec<_>>>()?
            .len(),
        1
    );
    assert_eq!(log.stats().unwrap_err().kind(), ErrorKind::Corrupt);
    Ok(())
}
