//! Counts the instructions that annals takes for one record of 100 bytes:
//! `cargo bench --bench instructions`.
//!
//! Times drift with the machine, and instruction counts do not. The command fails if a count is
//! more than 5 % above the one in `instructions.txt`. With `-- --save` it writes that file.
//! `-- append` profiles one workload and leaves a file for `callgrind_annotate`.
//!
//! Only user code is counted, on x86-64 and by valgrind. There is no background thread, and a
//! workload ends before anything is synced.

use annals::disk::RealDirectory;
use annals::{
    Broker, BrokerOptions, Durability, Header, Maintenance, Partition, PartitionOptions, Producer,
    Record, Timestamp, TimestampSource, Topic, TopicOptions, TopicPartition,
};
use std::error::Error;
use std::fmt::Write;
use std::hint::black_box;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

const RECORDS: usize = 20_000;
const BATCH: usize = 100;
const VALUE: [u8; 100] = [7; 100];
const FIGURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/instructions.txt");

/// Each workload, and its goal in instructions per record.
const WORKLOADS: [(&str, u64); 10] = [
    ("append", 600),
    ("append-batch", 200),
    ("send", 900),
    ("send-linger", 450),
    ("read", 500),
    ("read-header", 500),
    ("read-log-time", 500),
    ("read-batch", 140),
    ("read-mixed", 140),
    ("poll", 300),
];

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args()
        .skip(1)
        .filter(|argument| argument != "--bench")
        .collect();
    match &arguments[..] {
        [workload, directory] => run(workload, Path::new(directory)),
        [save] if save == "--save" => compare(true),
        [workload] => {
            let count = count(workload)?;
            println!(
                "{count} instructions for each record. By function: callgrind_annotate {}",
                profile(workload).display()
            );
            Ok(())
        }
        _ => compare(false),
    }
}

/// Prints all counts beside those of the file.
fn compare(save: bool) -> Result<()> {
    let old = fs::read_to_string(FIGURES).unwrap_or_default();
    let mut new = String::new();
    let mut risen = Vec::new();
    println!("{:14}{:>8}{:>8}{:>8}", "", "now", "before", "goal");
    for (workload, goal) in WORKLOADS {
        let count = count(workload)?;
        let before = old.lines().find_map(|line| {
            line.strip_prefix(workload)?
                .strip_prefix(' ')?
                .trim()
                .parse::<u64>()
                .ok()
        });
        println!(
            "{workload:14}{count:8}{:>8}{goal:8}",
            before.map_or("-".to_owned(), |before| before.to_string())
        );
        writeln!(new, "{workload} {count}")?;
        if before.is_some_and(|before| count * 100 > before * 105) {
            risen.push(workload);
        }
    }
    if save {
        fs::write(FIGURES, new)?;
    } else if !risen.is_empty() {
        return Err(format!("more than 5 % above {FIGURES}: {}", risen.join(", ")).into());
    }
    Ok(())
}

/// Runs a workload under valgrind. Returns the instructions for each record.
fn count(workload: &str) -> Result<u64> {
    let directory =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("instructions-{}", std::process::id()));
    let output = Command::new("valgrind")
        // The C library copies large blocks by one instruction, which valgrind counts again for
        // each byte.
        .env("GLIBC_TUNABLES", "glibc.cpu.x86_rep_movsb_threshold=1000000000:glibc.cpu.x86_rep_stosb_threshold=1000000000")
        .args(["--tool=callgrind", "--toggle-collect=*measured*"])
        .arg(format!("--callgrind-out-file={}", profile(workload).display()))
        .arg(env::current_exe()?)
        .arg(workload)
        .arg(&directory)
        .output()
        .map_err(|error| format!("valgrind could not be started: {error}"))?;
    let _ = fs::remove_dir_all(&directory);
    let text = String::from_utf8_lossy(&output.stderr);
    let total = text
        .lines()
        .find_map(|line| line.split_once("Collected : ")?.1.parse::<u64>().ok());
    match total {
        Some(total) if output.status.success() => Ok(total / RECORDS as u64),
        _ => Err(format!("valgrind has failed:\n{text}").into()),
    }
}

/// Where the counts of each function are left.
fn profile(workload: &str) -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).with_file_name(format!("callgrind.{workload}"))
}

/// The part of a workload whose instructions are counted.
#[inline(never)]
fn measured(work: impl FnOnce() -> Result<()>) -> Result<()> {
    work()
}

fn run(workload: &str, directory: &Path) -> Result<()> {
    match workload {
        "append" => {
            let log = log_options().open(directory)?;
            measured(|| append::<1>(&log))
        }
        "append-batch" => {
            let log = log_options().open(directory)?;
            measured(|| append::<BATCH>(&log))
        }
        "read" | "read-header" | "read-log-time" | "read-batch" | "read-mixed" => {
            let source = if workload == "read-log-time" {
                TimestampSource::Append
            } else {
                TimestampSource::Producer
            };
            let settings = log_options().settings.timestamps(source);
            let log = log_options().settings(settings).open(directory)?;
            match workload {
                "read" | "read-log-time" => append::<1>(&log),
                "read-header" => append_with_header(&log),
                "read-batch" => append::<BATCH>(&log),
                _ => append_mixed(&log),
            }?;
            measured(|| {
                let mut bytes = 0;
                for records in log.read(0) {
                    bytes += records?
                        .iter()
                        .map(|record| record.value().len())
                        .sum::<usize>();
                }
                assert_eq!(bytes, RECORDS * VALUE.len());
                Ok(())
            })
        }
        "send" | "send-linger" => {
            let linger = if workload == "send" {
                Duration::ZERO
            } else {
                Duration::from_secs(3600)
            };
            let (_broker, topic, producer) = open_broker(directory, linger)?;
            measured(|| send(&producer, &topic))
        }
        "poll" => {
            let (broker, topic, producer) = open_broker(directory, Duration::from_secs(3600))?;
            // Use fixed timestamps, not the clock: records with equal timestamps are decoded
            // faster, so the count would depend on the speed of the machine.
            for number in 0..RECORDS as i64 {
                producer.send(
                    &topic,
                    record().timestamp(Timestamp::from_millis(number / 1000)),
                )?;
            }
            producer.flush().wait()?;
            let mut consumer = broker
                .consumer()
                .assign([TopicPartition {
                    topic: "bench".into(),
                    partition: 0,
                }])
                .build()?;
            measured(|| {
                let (mut count, mut bytes) = (0, 0);
                while count < RECORDS {
                    let records = consumer.poll(Duration::ZERO)?;
                    bytes += records
                        .iter()
                        .map(|record| record.value().len())
                        .sum::<usize>();
                    count += records.len();
                }
                assert_eq!(bytes, RECORDS * VALUE.len());
                Ok(())
            })
        }
        _ => Err(format!("there is no workload {workload}").into()),
    }
}

fn log_options() -> PartitionOptions {
    Partition::options()
        .settings(TopicOptions::new().durability(Durability::Written))
        .maintenance(Maintenance::Manual)
}

/// A record whose value and length the compiler does not know, as in a real program.
fn record() -> Record<'static> {
    Record::new(black_box(&VALUE[..]))
}

/// Appends batches of `COUNT` records.
fn append<const COUNT: usize>(log: &Partition) -> Result<()> {
    for _ in 0..RECORDS / COUNT {
        log.append((0..COUNT).map(|_| record())).wait()?;
    }
    Ok(())
}

/// Appends records one by one, with a header that names their type, as in event sourcing.
fn append_with_header(log: &Partition) -> Result<()> {
    let headers = [Header {
        name: "event-type",
        value: Some(b"OrderPlaced"),
    }];
    for _ in 0..RECORDS {
        log.append([record().headers(&headers)]).wait()?;
    }
    Ok(())
}

/// Appends batches with values that alternate between 99 and 101 bytes. They decode more slowly
/// than values of one size.
fn append_mixed(log: &Partition) -> Result<()> {
    for _ in 0..RECORDS / BATCH {
        log.append((0..BATCH).map(|index| Record::new(&[7; 101][index % 2 * 2..])))
            .wait()?;
    }
    Ok(())
}

fn open_broker(directory: &Path, linger: Duration) -> Result<(Broker, Topic, Producer)> {
    let broker = BrokerOptions::default()
        .maintenance(Maintenance::Manual)
        .open_in(Arc::new(RealDirectory::create(directory)?))?;
    let topic = broker.ensure_topic("bench", TopicOptions::new())?;
    let producer = broker
        .producer()
        .linger(linger)
        .durability(Durability::Written)
        .build()?;
    Ok((broker, topic, producer))
}

fn send(producer: &Producer, topic: &Topic) -> Result<()> {
    for _ in 0..RECORDS {
        producer.send(topic, record())?;
    }
    Ok(producer.flush().wait()?)
}
