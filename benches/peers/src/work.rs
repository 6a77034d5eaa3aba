//! What is measured, and how.

use crate::logs::*;
use parking_lot::Mutex;
use std::path::Path;
use std::slice::Chunks;
use std::time::{Duration, Instant};

/// Measurements of the same work with several logs.
pub struct Row {
    pub work: Work,
    /// Bytes of all values together.
    pub bytes: u64,
    pub logs: &'static [&'static str],
    pub figures: &'static [Figure],
}

pub struct Figure {
    pub name: &'static str,
    pub unit: &'static str,
}

impl Figure {
    /// How many times as fast `one` is as `other`.
    pub fn ratio(&self, one: f64, other: f64) -> f64 {
        // Of a time, less is better.
        if ["us", "ms"].contains(&self.unit) {
            other / one
        } else {
            one / other
        }
    }
}

/// Whether this is the name of another log than annals, and not of a simple loop.
pub fn is_peer(log: &str) -> bool {
    !log.starts_with("annals") && !log.starts_with("limit")
}

pub enum Work {
    /// Appends that do not wait for the disk.
    Append {
        value: usize,
        batch: usize,
        threads: usize,
    },
    /// Appends until all is on the disk.
    Flood {
        value: usize,
    },
    /// Threads that wait for the disk after each record.
    Durable {
        threads: usize,
    },
    Read {
        value: usize,
        batch: usize,
    },
    /// Opens a log again, up to the end of the first append.
    Open(Ending),
    /// Durable records for several partitions. One thread waits for the disk after a hundred records,
    /// and each of several threads after every record.
    Spread {
        partitions: u32,
        threads: u64,
    },
    /// From the start of a durable append until another thread has the record.
    Deliver,
}

/// How the process ended that had the log open before.
#[derive(PartialEq)]
pub enum Ending {
    Closed,
    /// Killed when nearly everything was on the disk.
    Killed,
    /// Killed while it appended.
    KilledAtWork,
}

const MIB: u64 = 1 << 20;
/// A log is read again and again for this time. One pass takes a tenth of a second, and the machine can be slow for all of it.
const READ_TIME: Duration = Duration::from_millis(500);
/// The record is in the page cache when the append returns, so it survives the end of the process.
const WRITTEN: &[&str] = &[
    "annals",
    "khata-rs",
    "walrus-rust",
    "commitlog",
    "raft-engine",
    "limit",
];
/// With one record in a batch, there is also a loop that makes such batches.
const WRITTEN_SINGLY: &[&str] = &[
    "annals",
    "khata-rs",
    "walrus-rust",
    "commitlog",
    "raft-engine",
    "limit",
    "limit-batches",
];
/// The record may still be in a buffer of the process.
const BUFFERED: &[&str] = &["annals-producer", "seglog", "limit"];
/// commitlog never syncs.
const SYNCED: &[&str] = &[
    "annals",
    "khata-rs",
    "seglog",
    "walrus-rust",
    "raft-engine",
    "limit",
];
/// khata-rs does not verify checksums when it reads. walrus-rust leaves out records, unless it reads far more than it returns.
const VERIFIED: &[&str] = &["annals", "seglog", "commitlog", "raft-engine", "limit"];
/// commitlog does not look at what a killed process has left.
const RECOVERED: &[&str] = &["annals", "khata-rs", "seglog", "walrus-rust", "raft-engine"];

const VERIFIED_SINGLY: &[&str] = &[
    "annals",
    "seglog",
    "commitlog",
    "raft-engine",
    "limit",
    "limit-batches",
];

/// The values of so many records of 100 bytes as fill files of this size in annals.
const fn filling(file_bytes: u64) -> u64 {
    file_bytes / (BATCH as u64 + 100) * 100
}

const fn one(name: &'static str, unit: &'static str) -> Figure {
    Figure { name, unit }
}

/// These can keep many partitions.
const PARTITIONED: &[&str] = &["annals", "raft-engine", "fjall", "SQLite", "limit"];

const fn spread(partitions: u32, threads: u64, figures: &'static [Figure]) -> Row {
    Row {
        work: Work::Spread {
            partitions,
            threads,
        },
        // A single thread writes enough for annals to fill a file of its journal.
        bytes: if threads == 1 { 16 * MIB } else { 2 * MIB },
        logs: PARTITIONED,
        figures,
    }
}

pub const ROWS: [Row; 25] = [
    Row {
        work: Work::Append {
            value: 100,
            batch: 1,
            threads: 1,
        },
        bytes: filling(512 * MIB),
        logs: WRITTEN_SINGLY,
        figures: &[one("append 100 B", "M/s")],
    },
    Row {
        work: Work::Append {
            value: 1024,
            batch: 1,
            threads: 1,
        },
        bytes: 200 * MIB,
        logs: WRITTEN_SINGLY,
        figures: &[one("append 1 KiB", "MB/s")],
    },
    Row {
        work: Work::Append {
            value: 100,
            batch: 100,
            threads: 1,
        },
        bytes: 200 * MIB,
        logs: WRITTEN,
        figures: &[one("append 100 x 100 B at once", "M/s")],
    },
    Row {
        work: Work::Append {
            value: 100,
            batch: 1,
            threads: 4,
        },
        bytes: 200 * MIB,
        logs: WRITTEN_SINGLY,
        figures: &[one("append 100 B, 4 threads", "M/s")],
    },
    Row {
        work: Work::Append {
            value: 100,
            batch: 1,
            threads: 1,
        },
        bytes: 200 * MIB,
        logs: BUFFERED,
        figures: &[one("append 100 B, buffered", "M/s")],
    },
    Row {
        work: Work::Durable { threads: 1 },
        bytes: MIB,
        logs: SYNCED,
        figures: &[
            one("durable append, median", "us"),
            one("durable append, 99 %", "us"),
        ],
    },
    Row {
        work: Work::Durable { threads: 64 },
        bytes: 4 * MIB,
        logs: SYNCED,
        figures: &[one("durable appends, 64 threads", "k/s")],
    },
    Row {
        work: Work::Read {
            value: 100,
            batch: 100,
        },
        bytes: 200 * MIB,
        logs: VERIFIED,
        figures: &[one("read 100 B, appended 100 at once", "M/s")],
    },
    Row {
        work: Work::Read {
            value: 100,
            batch: 1,
        },
        bytes: 200 * MIB,
        logs: VERIFIED_SINGLY,
        figures: &[one("read 100 B, appended one by one", "M/s")],
    },
    Row {
        work: Work::Read {
            value: 1024,
            batch: 1,
        },
        bytes: 200 * MIB,
        logs: VERIFIED_SINGLY,
        figures: &[one("read 1 KiB", "MB/s")],
    },
    Row {
        work: Work::Open(Ending::Closed),
        bytes: 1024 * MIB,
        logs: &[
            "annals",
            "khata-rs",
            "seglog",
            "walrus-rust",
            "commitlog",
            "raft-engine",
        ],
        figures: &[one("open 1 GiB, closed before", "ms")],
    },
    Row {
        work: Work::Open(Ending::Killed),
        bytes: 1024 * MIB,
        logs: RECOVERED,
        figures: &[one("open 1 GiB, killed when idle", "ms")],
    },
    Row {
        work: Work::Open(Ending::KilledAtWork),
        bytes: 1024 * MIB,
        logs: RECOVERED,
        figures: &[one("open 1 GiB, killed at work", "ms")],
    },
    Row {
        work: Work::Append {
            value: 1024,
            batch: 1,
            threads: 1,
        },
        bytes: 512 * MIB,
        logs: WRITTEN_SINGLY,
        figures: &[one("append 1 KiB, 512 MiB of them", "MB/s")],
    },
    Row {
        work: Work::Flood { value: 1024 },
        bytes: 4096 * MIB,
        logs: SYNCED,
        figures: &[one("4 GiB to the disk, 1 KiB each", "MB/s")],
    },
    Row {
        work: Work::Flood { value: 100 },
        bytes: filling(4096 * MIB),
        // The other logs would take minutes.
        logs: &["annals", "khata-rs", "seglog", "limit", "limit-batches"],
        figures: &[one("4 GiB to the disk, 100 B each", "M/s")],
    },
    spread(1, 1, &[one("1 partition, 100 at once", "k/s")]),
    spread(10, 1, &[one("10 partitions, 100 at once", "k/s")]),
    spread(100, 1, &[one("100 partitions, 100 at once", "k/s")]),
    spread(1000, 1, &[one("1,000 partitions, 100 at once", "k/s")]),
    spread(1, 64, &[one("1 partition, 64 threads", "k/s")]),
    spread(10, 64, &[one("10 partitions, 64 threads", "k/s")]),
    spread(100, 64, &[one("100 partitions, 64 threads", "k/s")]),
    spread(1000, 64, &[one("1,000 partitions, 64 threads", "k/s")]),
    Row {
        work: Work::Deliver,
        bytes: MIB / 8,
        logs: PARTITIONED,
        figures: &[one("1 partition, from send to poll", "us")],
    },
];

/// Measures one log. Returns the figures of the row.
pub fn measure(row: &Row, log: &str, directory: &Path, divisor: u64) -> Result<Vec<f64>> {
    match (log, &row.work) {
        (_, Work::Spread { .. } | Work::Deliver) => {
            crate::partitions::measure(&row.work, log, directory, row.bytes / divisor)
        }
        ("annals", _) => row.measure::<Annals>(directory, divisor),
        ("annals-producer", _) => row.measure::<AnnalsProducer>(directory, divisor),
        ("khata-rs", _) => row.measure::<Khata>(directory, divisor),
        ("seglog", _) => row.measure::<Seglog>(directory, divisor),
        ("walrus-rust", _) => row.measure::<Walrus>(directory, divisor),
        ("commitlog", _) => row.measure::<CommitLog>(directory, divisor),
        ("raft-engine", _) => row.measure::<RaftEngine>(directory, divisor),
        ("limit", Work::Durable { threads: 2.. }) => row.measure::<SharedFile>(directory, divisor),
        ("limit", Work::Durable { .. } | Work::Flood { .. }) => {
            row.measure::<SyncedFile<PLAIN>>(directory, divisor)
        }
        ("limit-batches", Work::Flood { .. }) => {
            row.measure::<SyncedFile<BATCH>>(directory, divisor)
        }
        ("limit", _) => row.measure::<MappedFile<PLAIN>>(directory, divisor),
        ("limit-batches", _) => row.measure::<MappedFile<BATCH>>(directory, divisor),
        _ => Err(format!("there is no log {log}").into()),
    }
}

/// Fills a log that [`measure`] opens in another process. Prints a line when it is full.
pub fn fill(row: &Row, log: &str, directory: &Path, divisor: u64) -> Result<()> {
    match log {
        "annals" => row.fill::<Annals>(directory, divisor),
        "khata-rs" => row.fill::<Khata>(directory, divisor),
        "seglog" => row.fill::<Seglog>(directory, divisor),
        "walrus-rust" => row.fill::<Walrus>(directory, divisor),
        "commitlog" => row.fill::<CommitLog>(directory, divisor),
        "raft-engine" => row.fill::<RaftEngine>(directory, divisor),
        _ => Err(format!("there is no log {log}").into()),
    }
}

impl Row {
    fn measure<L: Log>(&self, directory: &Path, divisor: u64) -> Result<Vec<f64>> {
        let bytes = self.bytes / divisor;
        let is_durable = matches!(self.work, Work::Durable { .. });
        // For a log that is opened again, this is a part of the measurement.
        let started = Instant::now();
        let mut log = L::open(directory, bytes, is_durable)?;
        match self.work {
            Work::Append {
                value,
                batch,
                threads,
            } => {
                let count = bytes / (value * batch * threads) as u64;
                let started = Instant::now();
                log = from_threads(log, threads, |handle, thread| {
                    let mut records = Records::new(value, batch, thread);
                    (0..count).try_for_each(|_| handle.with(|log| log.append(records.next())))
                })?;
                let rate = self.rate(started, count * (batch * threads) as u64, value);
                log.sync()?;
                check(&mut log, value, count * (batch * threads) as u64)?;
                Ok(vec![rate])
            }
            Work::Flood { value } => {
                let (mut records, count) = (Records::new(value, 1, 0), bytes / value as u64);
                let started = Instant::now();
                (0..count).try_for_each(|_| log.append(records.next()))?;
                log.sync()?;
                let rate = self.rate(started, count, value);
                check(&mut log, value, count)?;
                Ok(vec![rate])
            }
            Work::Durable { threads } => {
                let count = bytes / (100 * threads) as u64;
                let times = Mutex::new(Vec::new());
                let started = Instant::now();
                log = from_threads(log, threads, |handle, thread| {
                    let mut records = Records::new(100, 1, thread);
                    let mut own_times = Vec::new();
                    for _ in 0..count {
                        let started = Instant::now();
                        handle.with(|log| log.append_durable(records.next()))?;
                        own_times.push(started.elapsed().as_secs_f64() * 1e6);
                    }
                    times.lock().extend(own_times);
                    Ok(())
                })?;
                let rate = self.rate(started, count * threads as u64, 100);
                check(&mut log, 100, count * threads as u64)?;
                let mut times = times.into_inner();
                times.sort_by(f64::total_cmp);
                Ok(if threads == 1 {
                    vec![times[times.len() / 2], times[times.len() * 99 / 100]]
                } else {
                    vec![rate]
                })
            }
            Work::Read { value, batch } => {
                let count = bytes / (value * batch) as u64;
                let mut records = Records::new(value, batch, 0);
                (0..count).try_for_each(|_| log.append(records.next()))?;
                log.sync()?;
                let (started, mut read) = (Instant::now(), 0);
                while read == 0 || started.elapsed() < READ_TIME / divisor as u32 {
                    check(&mut log, value, count * batch as u64)?;
                    read += count * batch as u64;
                }
                Ok(vec![self.rate(started, read, value)])
            }
            Work::Spread { .. } | Work::Deliver => Err("this needs a log with partitions".into()),
            Work::Open(_) => {
                log.append(Records::new(1024, 1, 1).next())?;
                let time = started.elapsed().as_secs_f64() * 1e3;
                log.sync()?;
                check(
                    &mut log,
                    1024,
                    if L::MAY_LOSE { 1 } else { bytes / 1024 + 1 },
                )?;
                Ok(vec![time])
            }
        }
    }

    fn fill<L: Log>(&self, directory: &Path, divisor: u64) -> Result<()> {
        let mut log = L::open(directory, self.bytes / divisor, false)?;
        let mut records = Records::new(1024, 1, 0);
        (0..self.bytes / divisor / 1024).try_for_each(|_| log.append(records.next()))?;
        match self.work {
            Work::Open(Ending::KilledAtWork) => {
                println!("full");
                loop {
                    log.append(records.next())?;
                }
            }
            Work::Open(Ending::Killed) => {
                log.sync()?;
                (0..100).try_for_each(|_| log.append(records.next()))?;
                println!("full");
                loop {
                    std::thread::park();
                }
            }
            _ => log.close().map(|()| println!("full")),
        }
    }

    fn rate(&self, started: Instant, count: u64, value: usize) -> f64 {
        let a_second = count as f64 / started.elapsed().as_secs_f64();
        match self.figures[0].unit {
            "MB/s" => a_second * value as f64 / 1e6,
            "M/s" => a_second / 1e6,
            _ => a_second / 1e3,
        }
    }
}

/// A log as one thread sees it.
enum Handle<'a, L> {
    Own(L),
    Locked(&'a Mutex<L>),
}

impl<L> Handle<'_, L> {
    #[inline]
    fn with<T>(&mut self, act: impl FnOnce(&mut L) -> T) -> T {
        match self {
            Handle::Own(log) => act(log),
            Handle::Locked(log) => act(&mut log.lock()),
        }
    }
}

/// Does the work in `threads` at once, and returns the log.
fn from_threads<L: Log>(
    log: L,
    threads: usize,
    work: impl Fn(&mut Handle<L>, usize) -> Result<()> + Sync,
) -> Result<L> {
    if threads == 1 {
        let mut handle = Handle::Own(log);
        work(&mut handle, 0)?;
        let Handle::Own(log) = handle else {
            unreachable!("it was made above")
        };
        return Ok(log);
    }
    let handles: Vec<_> = (0..threads).map(|_| log.share()).collect();
    let log = Mutex::new(log);
    std::thread::scope(|scope| {
        let (log, work) = (&log, &work);
        let start = |(thread, own): (usize, Option<L>)| {
            scope.spawn(move || work(&mut own.map_or(Handle::Locked(log), Handle::Own), thread))
        };
        let threads: Vec<_> = handles.into_iter().enumerate().map(start).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| "a thread has panicked")?)
    })?;
    Ok(log.into_inner())
}

/// Makes records that differ: each begins with its thread and its number.
struct Records {
    bytes: Vec<u8>,
    value: usize,
    next: u64,
}

impl Records {
    fn new(value: usize, batch: usize, thread: usize) -> Self {
        Self {
            bytes: content(value).repeat(batch),
            value,
            next: (thread as u64) << 32,
        }
    }

    #[inline]
    fn next(&mut self) -> Chunks<'_, u8> {
        for record in self.bytes.chunks_mut(self.value) {
            record[..8].copy_from_slice(&self.next.to_le_bytes());
            self.next += 1;
        }
        self.bytes.chunks(self.value)
    }
}

/// Bytes that no compression makes shorter.
pub fn content(len: usize) -> Vec<u8> {
    let mut state = 1_u64;
    let next = || {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 56) as u8
    };
    std::iter::repeat_with(next).take(len).collect()
}

/// Reads the log and compares each record. Of each thread, there have to be the first ones, in order, and `count` of all at least.
fn check(log: &mut impl Log, value: usize, count: u64) -> Result<()> {
    let expected = content(value);
    let (mut next, mut found) = (Vec::new(), 0);
    log.read(|record| {
        let (number, rest) = record.split_first_chunk().ok_or("a record is too short")?;
        let number = u64::from_le_bytes(*number);
        let thread = (number >> 32) as usize;
        if thread >= next.len() {
            next.resize(thread + 1, 0);
        }
        if number as u32 != next[thread] || rest != &expected[8..] {
            return Err(format!(
                "thread {thread}: record {} instead of {}",
                number as u32, next[thread]
            )
            .into());
        }
        next[thread] += 1;
        found += 1;
        Ok(())
    })?;
    if found < count {
        Err(format!("{found} of {count} records").into())
    } else {
        Ok(())
    }
}
