//! `annals bench`: measures how fast this machine appends and reads.

use super::failure::Outcome;
use super::output::{Listing, Output, count_bar};
use super::values::{count_of, parse_bytes_u32, show_exact_bytes};
use super::{DataDirectory, wrong_usage};
use annals::{Durability, Partition, Record, TopicOptions};
use clap::Args;
use serde::Serialize;
use std::collections::VecDeque;
use std::fmt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How many appends may wait for the disk at the same time.
const IN_FLIGHT_MAX: usize = 64;
/// The largest batch that a topic can take.
const BATCH_BYTES_MAX: u32 = 64 << 20;
/// Upper limits for the bytes that the format adds to each record, and to each batch.
const RECORD_OVERHEAD_MAX: u64 = 32;
const BATCH_OVERHEAD_MAX: u64 = 128;
/// How many single appends are timed.
const SINGLE_MAX: u64 = 1_000;

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals bench --dir data
  annals bench --dir data --records 200000 --record-bytes 1KiB --batch 10

The command works in a new directory below DIR and removes it at the end. If you stop it
earlier, remove `~bench-...` yourself. It needs space for twice the records. The results are
only true for this machine and this file system, and change with what else they do.")]
pub struct Options {
    /// Number of records.
    #[arg(long, value_name = "N", default_value_t = 1_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    records: u64,

    /// Size of a record.
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_bytes_u32)]
    record_bytes: u32,

    /// Number of records that are appended together.
    #[arg(long, value_name = "N", default_value_t = 100)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000))]
    batch: u64,

    #[command(flatten)]
    listing: Listing,
}

/// Removes the directory when it is dropped.
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    let record_len = u64::from(options.record_bytes) + RECORD_OVERHEAD_MAX;
    if record_len * options.batch.min(options.records) + BATCH_OVERHEAD_MAX > BATCH_BYTES_MAX.into()
    {
        let message = "a batch has at most 64 MiB, including some bytes of overhead for each \
                       record: make --record-bytes or --batch smaller";
        wrong_usage("bench", message);
    }
    // No topic can have this name.
    let scratch = Scratch(data.path()?.join(format!("~bench-{}", std::process::id())));
    let broker = DataDirectory {
        path: Some(scratch.0.clone()),
        write_mode: data.write_mode,
        bootstrap: Default::default(),
    }
    .create()?;
    let value = vec![b'x'; options.record_bytes as usize];
    let create = |name| {
        broker
            .create_topic(name, TopicOptions::new().batch_bytes_max(BATCH_BYTES_MAX))?
            .partition(0)
    };

    let append_written = options.append(&create("written")?, Durability::Written, &value)?;
    let partition = create("durable")?;
    let append_durable = options.append(&partition, Durability::Durable, &value)?;
    let read = options.read(&partition)?;
    let times = options.append_singly(&create("single")?, &value)?;
    let percentile = |percent: usize| times[times.len() * percent / 100].as_secs_f64();
    let results = Results {
        records: options.records,
        record_bytes: options.record_bytes,
        batch: options.batch,
        append_written,
        append_durable,
        read,
        single_append_p50_seconds: percentile(50),
        single_append_p99_seconds: percentile(99),
    };
    options.listing.print(out, &results)?;
    Ok(broker.close()?)
}

/// The result of `bench`.
#[derive(Serialize)]
struct Results {
    records: u64,
    record_bytes: u32,
    batch: u64,
    append_written: Rate,
    append_durable: Rate,
    read: Rate,
    single_append_p50_seconds: f64,
    single_append_p99_seconds: f64,
}

impl fmt::Display for Results {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = count_of(self.records, "record");
        let size = show_exact_bytes(self.record_bytes.into());
        writeln!(out, "{count} of {size}, {} to a batch", self.batch)?;
        writeln!(out, "append, written:\t{}", self.append_written)?;
        writeln!(out, "append, durable:\t{}", self.append_durable)?;
        writeln!(out, "read, verified:\t{}", self.read)?;
        let median = Duration::from_secs_f64(self.single_append_p50_seconds);
        let slow = Duration::from_secs_f64(self.single_append_p99_seconds);
        writeln!(
            out,
            "append, durable, one at a time:\tp50 {median:.0?}, p99 {slow:.0?}"
        )
    }
}

#[derive(Serialize)]
struct Rate {
    seconds: f64,
    records_per_second: f64,
    bytes_per_second: f64,
}

impl fmt::Display for Rate {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{:.2} s, {:.0} records/s, {:.0} MB/s",
            self.seconds,
            self.records_per_second,
            self.bytes_per_second / 1e6
        )
    }
}

impl Options {
    /// The rate of handling all records in the time since `started`.
    fn rate_since(&self, started: Instant) -> Rate {
        let seconds = started.elapsed().as_secs_f64();
        let records_per_second = self.records as f64 / seconds;
        Rate {
            seconds,
            records_per_second,
            bytes_per_second: records_per_second * f64::from(self.record_bytes),
        }
    }

    fn append(&self, partition: &Partition, durability: Durability, value: &[u8]) -> Outcome<Rate> {
        let progress = count_bar("appended", Some(self.records));
        let started = Instant::now();
        let mut in_flight = VecDeque::new();
        let mut left = self.records;
        while left > 0 {
            let count = left.min(self.batch);
            in_flight.push_back(
                partition.append_with(durability, (0..count).map(|_| Record::new(value))),
            );
            if in_flight.len() > IN_FLIGHT_MAX
                && let Some(first) = in_flight.pop_front()
            {
                first.wait()?;
            }
            left -= count;
            progress.inc(count);
        }
        for receipt in in_flight {
            receipt.wait()?;
        }
        Ok(self.rate_since(started))
    }

    fn read(&self, partition: &Partition) -> Outcome<Rate> {
        let progress = count_bar("read", Some(self.records));
        let started = Instant::now();
        for records in partition.read(0) {
            let records = records?;
            for record in &records {
                std::hint::black_box(record.value());
            }
            progress.inc(records.len() as u64);
        }
        Ok(self.rate_since(started))
    }

    /// Appends records one at a time, each with its own sync. Returns the latencies, sorted.
    fn append_singly(&self, partition: &Partition, value: &[u8]) -> Outcome<Vec<Duration>> {
        let mut times = Vec::new();
        for _ in 0..self.records.min(SINGLE_MAX) {
            let started = Instant::now();
            partition
                .append_with(Durability::Durable, [Record::new(value)])
                .wait()?;
            times.push(started.elapsed());
        }
        times.sort_unstable();
        Ok(times)
    }
}
