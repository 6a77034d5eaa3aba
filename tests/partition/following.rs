//! A reader in another process follows the writer, whatever the writer does to the files.

use super::*;

/// Another handle follows the writer, as another process does.
#[test]
fn a_reader_follows_a_writer() {
    let (place, mut random) = (TempDir::new(), Rng::with_seed(1));
    assert_kind(
        ErrorKind::NotFound,
        Partition::open_read_only(place.join("log")),
    );
    let log = options().open(place.join("log")).unwrap();
    let follower = Partition::open_read_only(place.join("log")).unwrap();
    assert_kind(
        ErrorKind::ReadOnly,
        follower.append([Record::new("a")]).wait(),
    );
    assert_kind(ErrorKind::ReadOnly, follower.truncate(0));
    for _ in 0..300 {
        let (start, end) = (log.log_start_offset(), log.log_end_offset());
        match random.u8(..20) {
            0 => drop(log.delete_records(random.u64(start..=end)).unwrap()),
            1 => drop(log.truncate(random.u64(start..=end)).unwrap()),
            2..6 => drop(log.append_with(Durability::Written, [Record::new(&[7; 100])])),
            _ => drop(log.append([Record::new(&[7; 100])]).wait().unwrap()),
        }
        assert_eq!(
            (follower.log_start_offset(), follower.durable_offset()),
            (log.log_start_offset(), log.durable_offset())
        );
        assert_eq!(
            read(&follower, follower.log_start_offset()),
            Vec::from_iter(log.log_start_offset()..log.durable_offset())
        );
    }
    assert_eq!(follower.verify().unwrap(), []);
}

#[test]
fn what_is_truncated_meanwhile_is_no_damage() {
    let log = small().open_in(SimDisk::new(1).root()).unwrap();
    append_until(&log, 300);
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                (0..5).for_each(|_| drop(log.append([Record::new("a")])));
                log.truncate(300).unwrap();
            }
        });
        let found = (0..support::size(100, 1_000, 20_000))
            .map(|_| log.verify().unwrap())
            .find(|damage| !damage.is_empty());
        is_over.store(true, Relaxed);
        assert_eq!(found, None);
    });
}

/// The marks of the last syncs are not synced themselves.
#[test]
fn after_a_power_cut_other_processes_read_all_complete_files() -> Result<()> {
    for seed in 0..20 {
        let disk = SimDisk::new(seed);
        let log = small_files().open_in(disk.root())?;
        fill(&log, 55)?;
        log.maintain()?;
        let path = export(&disk.after_power_cut())?;
        assert!(
            small_files().open_read_only(&path)?.durable_offset() >= 50,
            "seed {seed}"
        );
    }
    Ok(())
}

// SEMANTICS 9
#[test]
fn another_process_does_not_take_a_removed_file_for_the_next_one_of_its_name() -> Result<()> {
    let path = TempDir::new();
    let log = small_files().open(&path)?;
    write_letters(&log, "a", 900).and_then(|()| log.flush().wait())?;
    write_letters(&log, "xxxxx", 900)?;
    let beside = small_files().open_read_only(&path)?;
    drop(log);
    // A failed sync loses a sector.
    RealDirectory::open(&path)?
        .open("tail-1")?
        .write_at(&[0; 512], 1536)?;
    let log = small_files().open(&path)?;
    write_letters(&log, "bcdef", 900).and_then(|()| log.flush().wait())?;
    assert_eq!(letters(&beside)?, "abcdef");
    Ok(())
}

#[test]
fn another_process_takes_no_truncation_for_damage() -> Result<()> {
    let path = TempDir::new();
    let (log, beside) = (
        small_files().open(&path)?,
        Partition::open_read_only(&path)?,
    );
    fill(&log, 205)?;
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            (0..size(50, 200, 2000))
                .try_for_each(|_| fill(&log, 1).and_then(|()| log.truncate(205).map(drop)))
        });
        while !writer.is_finished() {
            assert_eq!(beside.verify()?, []);
        }
        writer.join().unwrap()
    })
}
