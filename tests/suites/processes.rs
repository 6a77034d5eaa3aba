//! A real process writes to a real file system. It is killed, or the power of the file system is
//! cut.

use crate::read;
use crate::support::delay::vary_timing;
#[cfg(unix)]
use crate::support::loop_disk::{Journal, LoopDisk};
use crate::support::{TempDir, has_journal, own_process, repeat, size};
use annals::disk::RealDirectory;
use annals::{Broker, Record, RecordRef, TopicOptions};
use fastrand::Rng;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Stdio};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

const PARTITIONS: u32 = 8;

fn open(path: &Path) -> annals::Result<(Broker, annals::Topic)> {
    let broker = Broker::open(path)?;
    let topic = broker.ensure_topic(
        "t",
        TopicOptions::new()
            .partitions(PARTITIONS)
            .segment_bytes_max(256 << 10),
    )?;
    Ok((broker, topic))
}

/// The process that comes to a sudden end. It prints `+ partition offset value` for each durable record, and `c partition offset` for
/// each commit.
#[test]
#[ignore = "the other tests start it as a process of its own"]
fn writer() {
    let path = std::env::var("ANNALS_TEST_DIRECTORY").expect("the directory");
    let (broker, topic) = open(Path::new(&path)).expect("it opens after each crash");
    // One write for each line, so that no line is torn by another one.
    let say = |line: String| {
        std::io::stdout()
            .write_all(format!("\n{line}\n").as_bytes())
            .expect("the other end listens")
    };
    std::thread::scope(|scope| {
        for thread in 0..4 {
            let (broker, topic) = (&broker, &topic);
            scope.spawn(move || {
                let linger = Duration::from_millis(thread % 2);
                let producer = broker.producer().linger(linger).build().unwrap();
                let mut random = Rng::new();
                loop {
                    let number = random.u64(..);
                    let mut value = vec![7; random.usize(8..5000)];
                    value[..8].copy_from_slice(&number.to_le_bytes());
                    let receipt = producer
                        .send_to(topic, random.u32(..PARTITIONS), Record::new(&value))
                        .unwrap();
                    if random.u8(..4) > 0 {
                        let stored = receipt.wait().unwrap();
                        say(format!(
                            "+ {} {} {number}",
                            stored.partition(),
                            stored.offset()
                        ));
                    }
                }
            });
        }
        let mut member = broker
            .consumer()
            .group("g")
            .subscribe(["t"])
            .build()
            .unwrap();
        loop {
            member.poll(Duration::from_secs(1)).unwrap();
            let assignment = member.assignment().into_iter();
            let positions: Vec<_> = assignment
                .map(|owned| (owned.partition, member.position(owned).unwrap()))
                .collect();
            member.commit().wait().unwrap();
            for (partition, offset) in positions {
                say(format!("c {partition} {offset}"));
                // Only a part is kept, so that the check after the crash is short.
                topic
                    .partition(partition)
                    .unwrap()
                    .delete_records(offset.saturating_sub(200))
                    .unwrap();
            }
        }
    });
}

/// What was acknowledged, or found after an earlier crash.
#[derive(Default)]
struct Known {
    values: BTreeMap<(u32, u64), u64>,
    committed: BTreeMap<u32, u64>,
}

impl Known {
    fn hear(&mut self, line: &str) {
        let mut words = line.split(' ');
        let kind = words.next();
        let numbers: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
        match (kind, &numbers[..]) {
            (Some("+"), &[partition, offset, value]) => {
                self.values.insert((partition as u32, offset), value);
            }
            (Some("c"), &[partition, offset]) => {
                self.committed.insert(partition as u32, offset);
            }
            // Lines of the test harness.
            _ => {}
        }
    }

    /// Opens what the crash has left, and compares. Counts in `journals` whether it has left one.
    fn check(&mut self, path: &Path, journals: &AtomicU64) {
        let has_journal = has_journal(&RealDirectory::open(path).unwrap());
        journals.fetch_add(has_journal.into(), Relaxed);
        let (broker, topic) = open(path).expect("it opens after each crash");
        let mut found = BTreeMap::new();
        for partition in 0..PARTITIONS {
            let log = topic.partition(partition).unwrap();
            let mut next = log.log_start_offset();
            let note = |record: RecordRef<'_>| {
                assert_eq!(record.offset(), next);
                next += 1;
                let (number, rest) = record.value().split_at(8);
                assert!(rest.iter().all(|byte| *byte == 7));
                found.insert(
                    (partition, record.offset()),
                    u64::from_le_bytes(number.try_into().unwrap()),
                );
            };
            read(&log, log.log_start_offset(), note).unwrap();
            let start = log.log_start_offset();
            self.values
                .retain(|&(other, offset), _| other != partition || offset >= start);
            let consumer = broker
                .consumer()
                .group("g")
                .assign([("t", partition)])
                .build()
                .unwrap();
            let committed = consumer
                .committed(("t", partition))
                .unwrap()
                .map(|committed| committed.offset);
            let known = self.committed.get(&partition).copied();
            assert!(
                committed >= known,
                "the commit of partition {partition} went back from {known:?} to {committed:?}"
            );
            assert!(
                committed.unwrap_or(0) <= log.log_end_offset(),
                "a commit points beyond the log"
            );
        }
        for (place, value) in &self.values {
            assert_eq!(
                found.get(place),
                Some(value),
                "partition and offset {place:?}"
            );
        }
        // What was there once must stay.
        self.values = found;
        broker.close().unwrap();
    }
}

/// Starts the writer, and lets `crash` end it after a random time. Returns what it had printed before.
fn write_until(path: &Path, random: &mut Rng, crash: impl FnOnce(Child)) -> Vec<String> {
    let mut child = own_process("processes::writer")
        .env("ANNALS_TEST_DIRECTORY", path)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    // Its life begins when it has stored something.
    let Some(first) = output.find(|line| line.starts_with("+ ")) else {
        let output = child.wait_with_output().unwrap();
        panic!(
            "the writer could not begin: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    };
    let lines = Mutex::new(vec![first]);
    std::thread::scope(|scope| {
        scope.spawn(|| output.for_each(|line| lines.lock().unwrap().push(line)));
        vary_timing(Duration::from_millis(random.u64(..100)));
        // What is printed later may have been acknowledged by a disk without power.
        let before = lines.lock().unwrap().clone();
        crash(child);
        before
    })
}

fn end(mut child: Child) {
    child.kill().unwrap();
    child.wait().unwrap();
}

#[test]
fn a_killed_process_loses_nothing() {
    let journals = AtomicU64::new(0);
    repeat("killed processes", size(6, 50, 2000), |seed| {
        let (directory, random, mut known) =
            (TempDir::new(), &mut Rng::with_seed(seed), Known::default());
        for _ in 0..3 {
            write_until(&directory, random, end)
                .iter()
                .for_each(|line| known.hear(line));
            known.check(&directory, &journals);
        }
        3
    });
    assert_journal_was_used("killed processes", journals);
}

#[cfg(unix)]
fn cut_power(kind: &str) {
    let journals = AtomicU64::new(0);
    repeat(
        &format!("power cuts on {kind}"),
        size(6, 50, 2000),
        |seed| {
            let (disk, random, mut known) = (
                LoopDisk::new(kind),
                &mut Rng::with_seed(seed),
                Known::default(),
            );
            for _ in 0..10 {
                let journal = if random.bool() {
                    Journal::Lost
                } else {
                    Journal::Written
                };
                let lines = write_until(&disk.path().join("data"), random, |child| {
                    disk.cut_power(journal, || end(child))
                });
                lines.iter().for_each(|line| known.hear(line));
                known.check(&disk.path().join("data"), &journals);
            }
            10
        },
    );
    assert_journal_was_used(&format!("power cuts on {kind}"), journals);
}

fn assert_journal_was_used(what: &str, journals: AtomicU64) {
    let count = journals.into_inner();
    println!("figure: {what} that have left a journal: {count}");
    assert!(count > 0, "the partitions have never shared a sync");
}

#[test]
#[cfg(unix)] // It needs loop devices.
#[ignore = "needs loop devices"]
fn a_power_cut_on_ext4_loses_nothing() {
    cut_power("ext4");
}

#[test]
#[cfg(unix)] // It needs loop devices.
#[ignore = "needs loop devices"]
fn a_power_cut_on_xfs_loses_nothing() {
    cut_power("xfs");
}
