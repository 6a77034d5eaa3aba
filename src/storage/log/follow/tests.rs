//! A process reads while another one changes the log. Two threads simulate the processes. Only one
//! runs at a time, and they switch between disk operations.
//!
//! The seed decides when the threads switch. So each failure can be repeated, and no race is too
//! short to be found.

use crate::error::unless;
use crate::support::{Adjust, repeat, size};
use crate::sys::disk::{Fault, Operation, SimDisk};
use crate::{
    Broker, Clock, Compaction, Durability, ErrorKind, Maintenance, Partition, Reader, Record,
    Result, StartAt, Table, Timestamp, TopicOptions,
};
use crossbeam_channel::{Receiver, Sender, unbounded};
use fastrand::Rng;
use std::cell::RefCell;
use std::time::Duration;

const HOUR: Duration = Duration::from_secs(3600);

thread_local! {
    /// What a test does before each operation of this thread, except for the operations that it
    /// causes itself.
    static BEFORE_OPERATION: RefCell<Option<Box<dyn FnMut()>>> = RefCell::default();
}

/// A disk that calls [`BEFORE_OPERATION`].
fn new_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed);
    disk.before_operation(|| {
        let _ =
            BEFORE_OPERATION.try_with(|act| act.try_borrow_mut().ok()?.as_mut().map(|act| act()));
    });
    disk
}

/// From now on, this thread lets the other one run before some operations of the disk. When one
/// thread ends, the other one continues alone.
fn take_turns(give: Sender<()>, take: Receiver<()>, mut random: Rng) {
    let turn_len = 1 << random.u32(..8);
    BEFORE_OPERATION.set(Some(Box::new(move || {
        if random.u32(..turn_len) == 0 && give.send(()).is_ok() {
            let _ = take.recv();
        }
    })));
}

/// Calls `write` and `read` twenty times each, in two threads that take turns.
fn in_turns(
    mut random: Rng,
    mut write: impl FnMut(&mut Rng) -> Result<()> + Send,
    mut read: impl FnMut(&mut Rng) -> Result<()> + Send,
) -> Result<()> {
    let ((to_writer, for_writer), (to_reader, for_reader), mut other) =
        (unbounded(), unbounded(), random.fork());
    std::thread::scope(|scope| {
        let writer = scope.spawn(move || {
            take_turns(to_reader, for_writer, random.fork());
            (0..20).try_for_each(|_| write(&mut random))
        });
        let reader = scope.spawn(move || {
            let _ = for_reader.recv();
            take_turns(to_writer, for_reader, other.fork());
            (0..20).try_for_each(|_| read(&mut other))
        });
        [writer, reader].into_iter().try_for_each(|thread| {
            thread
                .join()
                .unwrap_or_else(|_| Err(error!(Io, "a thread panicked")))
        })
    })
}

/// The time of each record is its offset, and its value identifies the topic.
fn append(log: &Partition, topic_id: u128, random: &mut Rng) -> Result<()> {
    for _ in 0..random.u32(1..12) {
        let (key, value) = ([random.u8(..8)], vec![topic_id as u8; random.usize(..900)]);
        let record = if random.u8(..5) == 0 {
            Record::tombstone()
        } else {
            Record::new(&value)
        };
        let record = record
            .key(&key)
            .timestamp(Timestamp::from_millis(log.log_end_offset() as i64));
        log.append_with(Durability::Written, [record]).wait()?;
    }
    Ok(())
}

/// The offsets of all records, and the lengths of their values.
fn contents(log: &Partition, topic_id: u128) -> Result<Vec<(u64, usize)>> {
    let mut all = Vec::new();
    for records in log.read(log.log_start_offset()).level(Durability::Written) {
        for record in &records? {
            assert_eq!(record.timestamp().as_millis(), record.offset() as i64);
            assert!(
                record
                    .value()
                    .first()
                    .is_none_or(|byte| *byte == topic_id as u8),
                "the record is of another topic"
            );
            all.push((record.offset(), record.value().len()));
        }
    }
    Ok(all)
}

fn verify(log: &Partition) -> Result<()> {
    log.verify().map(|damage| assert_eq!(damage, []))
}

/// Reads and verifies the topic `other`, which may be deleted meanwhile.
fn read_other(broker: &Broker) -> Result<Option<Vec<(u64, usize)>>> {
    let result = broker.topic("other").and_then(|topic| {
        let log = topic.partition(0)?;
        verify(&log).and_then(|()| contents(&log, topic.id()))
    });
    unless(ErrorKind::NotFound, unless(ErrorKind::Closed, result)).map(Option::flatten)
}

fn read_partition(seed: u64) -> Result<()> {
    let (disk, clock, mut random) = (
        new_disk(seed),
        Clock::manual(Timestamp::default()),
        Rng::with_seed(seed),
    );
    let [compacts, truncates, deletes, fails] = [1, 2, 4, 8].map(|bit| seed & bit != 0);
    let options = Partition::options()
        .settings(TopicOptions::new().segment_bytes_max(4096))
        .maintenance(Maintenance::Manual)
        .clock(clock.clone());
    let options = options.adjust(|settings| {
        settings.compaction(if compacts {
            Compaction::ByKey(HOUR)
        } else {
            Compaction::Off
        })
    });
    let mut log = options.clone().open_in(disk.root())?;
    (0..random.u8(..8)).try_for_each(|_| append(&log, 0, &mut random))?;
    let open_viewer = || options.clone().open_with(disk.root(), None);
    let mut read_only = open_viewer()?;

    let write = |random: &mut Rng| {
        let offset = random.u64(log.log_start_offset()..=log.log_end_offset());
        if fails && random.u8(..3) == 0 {
            let operations = [
                Operation::Write,
                Operation::Sync,
                Operation::SyncDirectory,
                Operation::Rename,
                Operation::Remove,
            ];
            disk.inject(
                Fault::new(operations[random.usize(..operations.len())]).after(random.u64(..3)),
            );
        }
        let result = match random.u8(..10) {
            // Compaction may have put the offset into the middle of a batch.
            0 | 6 if truncates => unless(ErrorKind::InvalidInput, log.truncate(offset)).map(drop),
            1 if deletes => log.delete_records(offset).map(drop),
            2 => log.flush().wait(),
            3 => log
                .close()
                .and_then(|()| options.clone().open_in(disk.root()))
                .map(|opened| log = opened),
            4 | 5 => log.maintain().map(|()| clock.advance(HOUR)),
            _ => append(&log, 0, random),
        };
        disk.clear_faults();
        if fails && result.is_err() {
            let _ = log.close();
            return options
                .clone()
                .open_in(disk.root())
                .map(|opened| log = opened);
        }
        result
    };
    let read = |random: &mut Rng| match random.u8(..6) {
        0 => open_viewer().map(|opened| read_only = opened),
        1 => read_only.last_record().map(drop),
        2 => read_only
            .offset_for_time(Timestamp::from_millis(random.i64(0..80)))
            .map(drop),
        3 => verify(&read_only),
        _ => unless(ErrorKind::OutOfRange, contents(&read_only, 0)).map(|all| match all {
            Some(all) => assert!(all.is_sorted_by(|a, b| a.0 + 1 == b.0 || compacts && a.0 < b.0)),
            None => assert!(compacts || truncates || deletes || fails),
        }),
    };
    in_turns(random, write, read)?;
    if fails {
        // The reader learns of lost records by the next sync at the latest.
        log.flush().wait()?;
    }
    let (mut found, expected) = (contents(&read_only, 0)?, contents(&log, 0)?);
    // A failed compaction can leave the old files next to the new one.
    found.retain(|record| !(fails && compacts) || expected.contains(record));
    assert_eq!(found, expected, "seed {seed}");
    Ok(())
}

/// The topic `kept` is always there. The topic `other` comes and goes.
fn read_broker(seed: u64) -> Result<()> {
    let (disk, clock) = (new_disk(seed), Clock::manual(Timestamp::default()));
    let options = || {
        Broker::options()
            .maintenance(Maintenance::Manual)
            .clock(clock.clone())
    };
    // With a limit, replaced files are emptied at once.
    let broker = if seed & 1 == 0 {
        options()
    } else {
        options().disk_bytes_max(1 << 30)
    }
    .seed(seed)
    .open_in(disk.root())?;
    let settings = TopicOptions::new()
        .segment_bytes_max(4096)
        .compaction(Compaction::ByKey(HOUR));
    let log = broker.create_topic("kept", settings)?.partition(0)?;
    let read_only = options().open_with(disk.root(), None)?;
    let mut table = Table::open(&read_only.topic("kept")?)?;
    let write = |random: &mut Rng| match random.u8(..12) {
        0 | 1 => broker
            .ensure_topic("other", settings)
            .and_then(|topic| append(&topic.partition(0)?, topic.id(), random)),
        2 => unless(ErrorKind::NotFound, broker.delete_topic("other")).map(drop),
        3 => broker.alter_topic("kept", |options| {
            options.segment_bytes_max(random.u64(4096..8192))
        }),
        4 => broker
            .reset_group_offsets("group", [(("kept", 0), StartAt::Latest)])
            .map(drop),
        5 if seed & 2 == 0 => unless(
            ErrorKind::InvalidInput,
            log.truncate(random.u64(..=log.log_end_offset())),
        )
        .map(drop),
        6..9 => {
            clock.advance(HOUR);
            broker.maintain();
            Ok(())
        }
        _ => append(&log, 0, random),
    };
    let read = |random: &mut Rng| match random.u8(..8) {
        0 => read_only
            .topics()
            .map(|names| assert!(names == ["kept"] || names == ["kept", "other"])),
        1 => read_only.stats()?.remove(0).1.map(drop),
        2 => read_only
            .groups()?
            .iter()
            .try_for_each(|name| read_only.describe_group(name).map(drop)),
        3 => verify(&read_only.topic("kept")?.partition(0)?),
        4 | 5 => unless(ErrorKind::OutOfRange, read_other(&read_only)).map(drop),
        _ => table.update(),
    };
    in_turns(Rng::with_seed(seed), write, read)?;
    log.flush().wait()?;
    table.update()?;
    let expected = Table::open(&broker.topic("kept")?)?;
    assert!(
        (0..8).all(|key| table.latest(&[key]) == expected.latest(&[key])),
        "seed {seed}"
    );
    assert_eq!(read_other(&read_only)?, read_other(&broker)?, "seed {seed}");
    Ok(())
}

fn read_both(seed: u64) {
    read_partition(seed)
        .and_then(|()| read_broker(seed))
        .unwrap_or_else(|error| panic!("seed {seed}: {error}"));
}

#[test]
fn another_process_finds_no_damage_at_any_moment() {
    repeat(
        "a reader and a writer in turns",
        size(4, 150, 100_000),
        |seed| {
            read_both(seed);
            1
        },
    );
}

/// These seeds have found bugs. A change in the sequence of disk operations changes what a seed
/// tests, so `tests/planted.txt` also has those bugs.
#[test]
fn another_process_finds_no_damage_at_rare_moments() {
    [1496, 2863, 3515, 22_341, 42_776, 98_905]
        .into_iter()
        .for_each(read_both);
}

/// Runs `query` in a read-only process. Records are appended before its disk operation `append_at`,
/// and a failed sync can lose them before `lose_at`. Returns whether `query` reached that
/// operation.
fn lose_records_during(
    query: fn(&Partition) -> Result<()>,
    append_at: u64,
    lose_at: u64,
) -> Result<bool> {
    let (disk, mut random, mut operation) =
        (new_disk(append_at << 16 | lose_at), Rng::with_seed(1), 0);
    let options = Partition::options()
        .maintenance(Maintenance::Manual)
        .clock(Clock::manual(Timestamp::default()));
    let log = options.clone().open_in(disk.root())?;
    append(&log, 0, &mut random).and_then(|()| log.flush().wait())?;
    let (read_only, writer) = (options.clone().open_with(disk.root(), None)?, log.clone());
    BEFORE_OPERATION.set(Some(Box::new(move || {
        if operation == append_at {
            while writer.log_end_offset() <= 30 {
                append(&writer, 0, &mut random).unwrap();
            }
        } else if operation == lose_at {
            disk.inject(Fault::new(Operation::Sync));
            writer.close().unwrap_err();
            if !lose_at.is_multiple_of(3) {
                // The next writer may put other records in their place.
                let next = options.clone().open_in(disk.root()).unwrap();
                (0..append_at % 7)
                    .try_for_each(|_| append(&next, 0, &mut random))
                    .unwrap();
            }
        }
        operation += 1;
    })));
    let result = query(&read_only);
    BEFORE_OPERATION.take();
    result
        .map(|()| log.has_failed())
        .map_err(|error| error.at(format_args!("operations {append_at} and {lose_at}")))
}

#[test]
fn another_process_does_not_miss_records_that_come_and_go() -> Result<()> {
    let find_time = |log: &Partition| {
        log.offset_for_time(Timestamp::from_millis(30))
            .map(|found| assert!(matches!(found, None | Some(30))))
    };
    let find_last = |log: &Partition| log.last_record().map(|found| assert!(found.is_some()));
    let step = size(7, 2, 1);
    for query in [verify, find_time, find_last] {
        for append_at in (0..).step_by(step as usize) {
            let mut lose_at = append_at + 1;
            while lose_records_during(query, append_at, lose_at)? {
                lose_at += step;
            }
            if lose_at == append_at + 1 {
                break;
            }
        }
    }
    Ok(())
}

#[test]
fn another_process_does_not_mix_up_two_topics_of_one_name() -> Result<()> {
    for (pause, is_synced) in [(0, false), (0, true), (1, false)] {
        // The topic is deleted before this operation of the reader, and created again after the
        // pause.
        for moment in 1.. {
            let (disk, options) = (new_disk(1), || {
                Broker::options().maintenance(Maintenance::Manual).seed(1)
            });
            let (broker, read_only) = (
                options().open_in(disk.root())?,
                options().open_with(disk.root(), None)?,
            );
            let create = move |broker: &Broker, appends| -> Result<()> {
                let (topic, mut random) = (
                    broker.create_topic("other", TopicOptions::new().segment_bytes_max(4096))?,
                    Rng::with_seed(1),
                );
                (0..appends)
                    .try_for_each(|_| append(&topic.partition(0)?, topic.id(), &mut random))?;
                if is_synced {
                    topic.partition(0)?.maintain()
                } else {
                    Ok(())
                }
            };
            create(&broker, 3)?;
            let (first_id, mut operation) = (broker.topic("other")?.id(), 0);
            BEFORE_OPERATION.set(Some(Box::new(move || {
                operation += 1;
                if operation == moment {
                    broker.delete_topic("other").unwrap();
                }
                if operation == moment + pause {
                    create(&broker, 2).unwrap();
                }
            })));
            read_other(&read_only)?;
            BEFORE_OPERATION.take();
            if read_only
                .topic("other")
                .is_ok_and(|topic| topic.id() == first_id)
            {
                break;
            }
        }
    }
    Ok(())
}

/// What a process that only reads has opened.
struct Viewer {
    broker: Broker,
    log: Partition,
    reader: Reader,
    table: Table,
}

/// A viewer that has not yet seen the last change of the writer. There are three kinds of changes.
fn viewer_before(change: u8, disk: &SimDisk) -> Result<(Broker, Viewer)> {
    let options = || {
        Broker::options()
            .maintenance(Maintenance::Manual)
            .clock(Clock::manual(Timestamp::default()))
            .seed(1)
    };
    let (writer, mut random) = (options().open_in(disk.root())?, Rng::with_seed(1));
    let log = writer
        .create_topic("t", TopicOptions::new().segment_bytes_max(4096))?
        .partition(0)?;
    let commit = |group| writer.reset_group_offsets(group, [(("t", 0), StartAt::Latest)]);
    append(&log, 0, &mut random).and_then(|()| commit("first"))?;
    let broker = options().open_with(disk.root(), None)?;
    let (topic, _) = (broker.topic("t")?, broker.groups()?);
    let viewer = Viewer {
        broker,
        log: topic.partition(0)?,
        reader: topic.partition(0)?.read(0),
        table: Table::open(&topic)?,
    };
    while log.log_end_offset() < 20 {
        append(&log, 0, &mut random)?;
    }
    match change {
        0 => {}
        1 => log.flush().wait().and_then(|()| commit("second"))?,
        _ => log
            .truncate(1)
            .and_then(|_| append(&log, 0, &mut random))
            .and_then(|()| log.flush().wait())?,
    }
    Ok((writer, viewer))
}

/// Each operation of each call fails: once, twice, or from then on. The call fails or is right, and
/// the next one is right.
#[test]
fn a_reader_gives_no_old_answer_if_the_disk_fails() -> Result<()> {
    let calls: [fn(&mut Viewer) -> Result<u64>; 10] = [
        |viewer| {
            viewer
                .log
                .read(0)
                .level(Durability::Written)
                .map(|records| Ok(records?.len() as u64))
                .sum()
        },
        |viewer| {
            viewer
                .log
                .read(2)
                .map(|records| Ok(records?.len() as u64))
                .sum()
        },
        |viewer| {
            viewer.reader.seek(2);
            viewer
                .reader
                .by_ref()
                .map(|records| Ok(records?.len() as u64))
                .sum()
        },
        |viewer| {
            Ok(viewer
                .log
                .last_record()?
                .iter()
                .flatten()
                .map(|record| record.offset())
                .sum())
        },
        |viewer| {
            Ok(viewer
                .log
                .offset_for_time(Timestamp::from_millis(19))?
                .unwrap_or(0))
        },
        |viewer| Ok(viewer.log.stats()?.log_end_offset),
        |viewer| {
            viewer.table.update().map(|()| {
                viewer
                    .table
                    .iter()
                    .map(|(_, value)| value.len() as u64)
                    .sum()
            })
        },
        |viewer| Ok(viewer.broker.topics()?.len() as u64),
        |viewer| Ok(viewer.broker.groups()?.len() as u64),
        |viewer| {
            viewer
                .broker
                .consumer()
                .assign([("t", 0)])
                .start_at(StartAt::Latest)
                .build()?
                .position(("t", 0))
        },
    ];
    for (change, (index, call)) in
        (0..3).flat_map(|change| calls.iter().enumerate().map(move |call| (change, call)))
    {
        let disk = SimDisk::new(1);
        let (_writer, mut viewer) = viewer_before(change, &disk)?;
        let (before, expected) = (disk.count(Operation::Any), call(&mut viewer)?);
        let counts = (0..disk.count(Operation::Any) - before).step_by(size(7, 1, 1) as usize);
        let after = |count| Fault::new(Operation::Any).after(count);
        for faults in counts.flat_map(|at| {
            [
                vec![after(at)],
                vec![after(at), after(at + 1)],
                vec![after(at).forever()],
            ]
        }) {
            let disk = SimDisk::new(1);
            let (_writer, mut viewer) = viewer_before(change, &disk)?;
            faults.iter().for_each(|fault| disk.inject(*fault));
            let first = unless(ErrorKind::Io, call(&mut viewer))?;
            disk.clear_faults();
            let answers = [first.unwrap_or(expected), call(&mut viewer)?];
            assert_eq!(
                answers, [expected; 2],
                "change {change}, call {index}, {faults:?}"
            );
        }
    }
    Ok(())
}

#[test]
fn a_reader_gets_no_record_of_a_later_topic_if_the_disk_fails() -> Result<()> {
    for (count, kind) in
        (0..30).flat_map(|count| [(count, ErrorKind::Io), (count, ErrorKind::TooManyFiles)])
    {
        let disk = SimDisk::new(1);
        let (writer, viewer) = viewer_before(0, &disk)?;
        writer.delete_topic("t")?;
        writer
            .create_topic("t", TopicOptions::new())?
            .partition(0)?
            .append([Record::new("later")])
            .wait()?;
        disk.inject(Fault::new(Operation::Any).after(count).error(kind));
        assert!(
            matches!(viewer.log.read(0).next(), Some(Err(_))),
            "{kind:?} after {count} operations"
        );
    }
    Ok(())
}

/// A log with one durable record and two large ones that are only written, and a process that reads
/// it.
fn with_unsynced_records(disk: &SimDisk) -> Result<(Partition, Partition)> {
    let options = Partition::options()
        .maintenance(Maintenance::Manual)
        .clock(Clock::manual(Timestamp::default()));
    let log = options.clone().open_in(disk.root())?;
    log.append([Record::new("a")]).wait()?;
    (0..2).try_for_each(|_| {
        log.append_with(Durability::Written, [Record::new(&[7; 9000])])
            .wait()
            .map(drop)
    })?;
    Ok((log, options.open_with(disk.root(), None)?))
}

#[test]
fn a_reader_hears_of_lost_records_if_the_first_reopen_fails() -> Result<()> {
    let mut losses = 0;
    for (seed, count) in (0..8).flat_map(|seed| (0..40).map(move |count| (seed, count))) {
        let disk = SimDisk::new(seed);
        let (log, read_only) = with_unsynced_records(&disk)?;
        let mut reader = read_only.read(3).level(Durability::Written);
        disk.inject(Fault::new(Operation::Sync));
        log.flush().wait().unwrap_err();
        disk.inject(Fault::new(Operation::Any).after(count));
        let first = log.reopen();
        disk.clear_faults();
        first.or_else(|_| log.reopen())?;
        if log.append([Record::new("new"); 5]).wait()?.offset() < 3 {
            losses += 1;
            assert_eq!(
                reader.next().unwrap().unwrap_err().kind(),
                ErrorKind::OutOfRange,
                "seed {seed}, operation {count}"
            );
        }
    }
    assert!(losses > 0);
    Ok(())
}

#[test]
fn a_reader_skips_nothing_with_an_index_of_lost_records() -> Result<()> {
    // With one of these lengths, the last batch begins where a lost one did.
    for len in (8950..9000).step_by(4) {
        let disk = SimDisk::new(1);
        let (log, read_only) = with_unsynced_records(&disk)?;
        (0..5).try_for_each(|_| {
            log.append_with(Durability::Written, [Record::new("b")])
                .wait()
                .map(drop)
        })?;
        assert_eq!(read_only.log_end_offset(), 8);
        disk.inject(Fault::new(Operation::Sync));
        log.close().unwrap_err();
        // The disk only loses them by chance.
        disk.root().open("tail-1")?.truncate(1000)?;
        let log = Partition::options()
            .maintenance(Maintenance::Manual)
            .open_in(disk.root())?;
        assert_eq!(
            log.append([Record::new("c"), Record::new(&vec![7; len])])
                .wait()?
                .offset(),
            1
        );
        log.append([Record::new("d")]).wait()?;
        assert_eq!(
            read_only.read(2).next().unwrap()?.first().unwrap().offset(),
            2,
            "with {len} bytes"
        );
    }
    Ok(())
}
