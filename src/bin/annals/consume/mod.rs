//! `annals consume`: prints the records of a topic.

mod commits;
mod source;

use super::failure::{
    CLOSED_PIPE, Failure, Failures, NO_PARTITION, OFFSET_OF_MANY, Outcome, TOPIC_GONE, missing,
    warn,
};
use super::json::JsonRecord;
use super::output::{Output, count_bar};
use super::system::{is_pipe, refuse_closed_pipe};
use super::values::{RecordFormat, parse_position, partition_number};
use super::{DataDirectory, wrong_usage};
use annals::{Broker, ErrorKind, Partition, RecordRef, Records, StartAt, Timestamp, Topic};
use clap::{Args, ValueEnum};
use commits::{Commits, Offsets};
use indicatif::ProgressBar;
use source::Source;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

/// With `--follow`, the shortest and the longest sleep between two polls for new records.
const SLEEP_MIN: Duration = Duration::from_millis(5);
const SLEEP_MAX: Duration = Duration::from_millis(80);
/// How often the tool checks for new partitions, and whether the topic was deleted.
const TOPIC_INTERVAL: Duration = Duration::from_secs(1);
/// The limit of `--last`, which keeps the position of each record in memory.
const LAST_MAX: i64 = 1_000_000;

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals consume orders
  annals consume orders --last 10 --follow
  annals consume orders --key alice --last 1
  annals consume orders --from 2h --until 1h --format json | jq .value
  annals consume orders --partition 2 --from 1000 --max 10
  annals consume failed --group replay --format json | annals produce orders --format json

WHERE is earliest, latest, an offset (digits only), a time such as 2026-01-31T08:00:00Z, or a time
ago such as 15m, 2h or 7d. A time stands for the first record of each partition that has this
timestamp or a later one.

Without --follow, the command ends where the log ended when it began, or at an open transaction.
It never ends inside a committed one. The records of one partition are in order. --last also merges
the partitions by time.

With --group, the command resumes where the group has stopped, and commits what it has printed.
--from counts only for partitions for which the group has committed nothing. A commit needs the
lock of the data directory, so beside a running service this works only with --bootstrap.")]
pub struct Options {
    /// The topic to read.
    topic: String,

    /// Where to begin.
    #[arg(long, value_name = "WHERE", default_value = "earliest")]
    #[arg(value_parser = parse_position, allow_hyphen_values = true)]
    from: StartAt,

    /// Where to end. The record at this position is not printed.
    #[arg(long, value_name = "WHERE", conflicts_with = "follow")]
    #[arg(value_parser = parse_position, allow_hyphen_values = true)]
    until: Option<StartAt>,

    /// Print only the last N records, of all partitions together.
    #[arg(short = 'n', long, value_name = "N", conflicts_with_all = ["from", "group"])]
    #[arg(value_parser = clap::value_parser!(u32).range(..=LAST_MAX))]
    last: Option<u32>,

    /// Print only the records with this key.
    #[arg(short, long, conflicts_with = "group")]
    key: Option<OsString>,

    /// Resume where this group has stopped, and commit what is printed.
    #[arg(short, long, conflicts_with_all = ["partition", "follow"])]
    group: Option<String>,

    /// Read only this partition.
    #[arg(short, long, value_name = "N", value_parser = partition_number())]
    partition: Option<u32>,

    /// Stop after printing this many records.
    #[arg(long, value_name = "N")]
    max: Option<u64>,

    /// Wait for more records at the end.
    #[arg(short, long)]
    follow: bool,

    /// Which records of transactions are printed.
    #[arg(long, value_name = "LEVEL", default_value = "read-committed")]
    isolation: Isolation,

    /// How a record is printed.
    #[arg(long, value_name = "FORMAT", default_value = "value")]
    format: RecordFormat,

    /// The text between key and value with --format key-value [default: a tab].
    #[arg(long, value_name = "SEP")]
    key_separator: Option<String>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Isolation {
    /// Skip aborted records, and stop or wait at the first open transaction.
    ReadCommitted,
    /// Also print the records of open and aborted transactions.
    ReadUncommitted,
}

impl From<Isolation> for annals::Isolation {
    fn from(isolation: Isolation) -> Self {
        match isolation {
            Isolation::ReadCommitted => Self::ReadCommitted,
            Isolation::ReadUncommitted => Self::ReadUncommitted,
        }
    }
}

impl Options {
    fn is_wanted(&self, record: &RecordRef<'_>) -> bool {
        let wanted = self.key.as_ref().map(|key| key.as_encoded_bytes());
        wanted.is_none() || record.key() == wanted
    }

    fn print(&self, out: &mut Output, record: &RecordRef<'_>) -> io::Result<()> {
        match self.format {
            RecordFormat::Value => out.write_all(record.value())?,
            RecordFormat::KeyValue => {
                out.write_all(record.key().unwrap_or_default())?;
                out.write_all(self.key_separator.as_deref().unwrap_or("\t").as_bytes())?;
                out.write_all(record.value())?;
            }
            RecordFormat::Json => serde_json::to_writer(&mut *out, &JsonRecord::from(record))?,
        }
        out.write_all(b"\n")
    }
}

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    if options.key_separator.is_some() && options.format != RecordFormat::KeyValue {
        wrong_usage(
            "consume",
            "--key-separator is used only with --format key-value",
        );
    }
    let is_reversed = match (options.from, options.until) {
        (StartAt::Offset(from), Some(StartAt::Offset(until))) => until < from,
        (StartAt::Time(from), Some(StartAt::Time(until))) => until < from,
        _ => false,
    };
    if is_reversed {
        wrong_usage(
            "consume",
            "--until lies before --from, so nothing would be printed",
        );
    }
    let broker = data.read()?;
    data.check_is_data(&broker)?;
    let topic = broker.topic(&options.topic)?;
    let numbers = options
        .partition
        .map_or(0..topic.partition_count(), |number| number..number + 1);
    for position in options.until.into_iter().chain([options.from]) {
        check_position(position, &topic, numbers.len())?;
    }
    let mut failures = Failures::default();
    let commits = match &options.group {
        Some(group) => Some(Commits::begin(
            data,
            group,
            &topic,
            options.from,
            &mut failures,
        )?),
        None => None,
    };
    let mut consumption = Consumption {
        options,
        data,
        partition_count: topic.partition_count(),
        broker,
        topic,
        sources: BTreeMap::new(),
        printed: Offsets::new(),
        out,
        progress: ProgressBar::hidden(),
        left: options.max.unwrap_or(u64::MAX),
        failures,
    };
    match &commits {
        Some(commits) => {
            consumption.printed.clone_from(commits.committed());
            for (&number, &offset) in commits.committed() {
                consumption.add(number, StartAt::Offset(offset))?;
            }
        }
        None => {
            for number in numbers {
                consumption.add(number, options.from)?;
            }
        }
    }
    match consumption.run(commits) {
        // Damage that was found before still determines the exit code.
        Err(failure) if failure.is(CLOSED_PIPE) => {}
        result => result?,
    }
    consumption.failures.outcome()
}

/// Refuses an offset for several partitions, because each has its own offsets.
pub fn check_position(position: StartAt, topic: &Topic, partition_count: usize) -> Outcome {
    if matches!(position, StartAt::Offset(_)) && partition_count > 1 {
        let message = format!(
            "topic {} has {partition_count} partitions, and each has its own offsets",
            topic.name()
        );
        return Err(Failure::new(OFFSET_OF_MANY, message));
    }
    Ok(())
}

/// The offset that a position stands for, in a log that ends at `log_end`.
fn offset_of(position: StartAt, log: &Partition, log_end: u64) -> annals::Result<u64> {
    Ok(match position {
        StartAt::Earliest => log.log_start_offset(),
        StartAt::Offset(offset) => offset,
        StartAt::Time(time) => log.offset_for_time(time)?.unwrap_or(log_end),
        _ => log_end,
    })
}

/// Looks a topic up again. Fails if it was deleted, even if a new one has its name.
pub fn same_topic(broker: &Broker, topic: &Topic) -> Outcome<Topic> {
    match broker.topic(topic.name()) {
        Ok(found) if found.id() == topic.id() => Ok(found),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
        _ => {
            let message = format!("topic {} was deleted", topic.name());
            Err(Failure::new(TOPIC_GONE, message))
        }
    }
}

struct Consumption<'a> {
    options: &'a Options,
    data: &'a DataDirectory,
    broker: Broker,
    topic: Topic,
    /// How many partitions the topic had when it was last looked up.
    partition_count: u32,
    /// The partitions that are read, by their numbers. Damage removes a partition.
    sources: BTreeMap<u32, Source>,
    /// Up to where each partition was printed, including those that damage has removed since.
    printed: Offsets,
    out: &'a mut Output,
    progress: ProgressBar,
    /// How many records may still be printed.
    left: u64,
    failures: Failures,
}

impl Consumption<'_> {
    fn run(&mut self, mut commits: Option<Commits<'_>>) -> Outcome {
        if let Some(count) = self.options.last {
            self.print_last(count as usize)?;
        } else if self.shows_progress() {
            let backlog = |source: &Source| source.end.saturating_sub(source.next_offset);
            let mut total = self.sources.values().map(backlog).sum();
            if self.options.key.is_none() {
                total = self.left.min(total);
            }
            self.progress = count_bar("read", (!self.options.follow).then_some(total));
        }
        let mut pause = SLEEP_MIN;
        let mut checked = Instant::now();
        while self.left > 0 && !self.sources.is_empty() {
            let has_read = self.print_round()?;
            if let Some(commits) = &mut commits {
                commits.commit_if_due(&self.printed, self.out)?;
            }
            if self.options.follow {
                // Flush in every round, because a busy topic may never become idle.
                self.out.flush()?;
                if checked.elapsed() >= TOPIC_INTERVAL {
                    self.update_topic()?;
                    checked = Instant::now();
                }
            } else if !has_read {
                break;
            }
            if has_read {
                pause = SLEEP_MIN;
            } else {
                std::thread::sleep(pause);
                refuse_closed_pipe()?;
                pause = (pause * 2).min(SLEEP_MAX);
            }
        }
        self.report_open_transactions()?;
        commits.map_or(Ok(()), |commits| commits.finish(&self.printed, self.out))
    }

    /// Tells the user of each partition whose output an open transaction has ended early.
    fn report_open_transactions(&mut self) -> Outcome {
        if self.options.follow || self.left == 0 {
            return Ok(());
        }
        for (number, source) in &self.sources {
            if let Some(offset) = source.held_back_from() {
                self.out.flush()?;
                warn(format_args!(
                    "{}-{number}: an open transaction holds back the records from offset {offset} \
                     on: wait for it with --follow, or see `annals transaction list`",
                    self.topic.name()
                ));
            }
        }
        Ok(())
    }

    /// The reader of a pipe may use the terminal itself. Records on a terminal show the progress
    /// well enough, unless a filter hides most of them.
    fn shows_progress(&self) -> bool {
        if io::stdout().is_terminal() {
            self.options.key.is_some() && !self.options.follow
        } else {
            !is_pipe(io::stdout())
        }
    }

    /// Prints some records of each partition. Returns whether there were any.
    fn print_round(&mut self) -> Outcome<bool> {
        let follow = self.options.follow;
        if follow {
            self.sources.values().for_each(Source::follow);
        }
        let end_of = |source: &Source| if follow { u64::MAX } else { source.end };
        let ends: Vec<_> = self
            .sources
            .iter()
            .map(|(&number, source)| (number, end_of(source)))
            .collect();
        let mut has_read = false;
        for (number, end) in ends {
            has_read |= self.print_next(number, end)?;
        }
        if !follow && self.options.until.is_none() {
            for source in self.sources.values_mut() {
                has_read |= source.complete_transaction();
            }
        }
        Ok(has_read)
    }

    /// Prints the last `count` records of the topic, merged by time. Leaves each source at its end.
    fn print_last(&mut self, count: usize) -> Outcome {
        let searched = if self.shows_progress() {
            count_bar("searched", None)
        } else {
            ProgressBar::hidden()
        };
        // The newest records so far, with the oldest of them on top.
        let mut newest = BinaryHeap::new();
        for (&number, source) in &mut self.sources {
            // A record counts as no newer than those after it, so a partition stays in order.
            let mut time = Timestamp::from_millis(i64::MAX);
            let is_wanted = |record: &RecordRef<'_>| self.options.is_wanted(record);
            let result = source.find_last(count, is_wanted, &searched, |timestamp, offset| {
                time = time.min(timestamp);
                newest.push(Reverse((time, number, offset)));
                if newest.len() > count {
                    newest.pop();
                }
            });
            match result {
                Err(error) if error.kind() == ErrorKind::Corrupt => self.failures.add(error),
                result => result?,
            }
        }
        drop(searched);
        while let Some(Reverse((_, number, start))) = newest.pop() {
            let mut end = start + 1;
            while let Some(&Reverse((_, next_number, offset))) = newest.peek()
                && (next_number, offset) == (number, end)
            {
                newest.pop();
                end += 1;
            }
            if let Some(source) = self.sources.get_mut(&number)
                && source.next_offset != start
            {
                source.seek(start);
            }
            while self.print_next(number, end)? {}
        }
        if !self.options.follow {
            self.report_open_transactions()?;
            self.sources.clear();
        }
        for source in self.sources.values_mut() {
            source.seek(source.end);
        }
        Ok(())
    }

    /// Prints the next records of a partition before the offset `end`. Returns whether there may be
    /// more.
    fn print_next(&mut self, number: u32, end: u64) -> Outcome<bool> {
        let Some(source) = self.sources.get_mut(&number).filter(|_| self.left > 0) else {
            return Ok(false);
        };
        let start = source.next_offset;
        // If the user has named an offset that is deleted, that is an error.
        let is_named = self.options.from == StartAt::Offset(start) && self.options.group.is_none();
        match source.read(end) {
            Ok(None) => return Ok(false),
            Ok(Some(records)) => {
                let read_end = source.next_offset;
                let printed_end = self.print(&records)?.unwrap_or(read_end);
                self.printed.insert(number, printed_end);
                self.progress.inc(printed_end - start);
            }
            Err(error) if source.is_overtaken(&error) && !is_named => {
                let log_start = source.log.log_start_offset();
                warn(format_args!(
                    "{}-{number}: the offsets {start} to {} were deleted before they were read",
                    self.topic.name(),
                    log_start - 1
                ));
                source.seek(log_start);
                self.printed.insert(number, log_start);
            }
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                self.failures.add(error);
                self.sources.remove(&number);
            }
            Err(error) => {
                // The partition may have been deleted with its topic.
                same_topic(&self.broker, &self.topic)?;
                return Err(error.into());
            }
        }
        Ok(true)
    }

    /// Prints the wanted records. If `--max` stops that, returns the offset of the next record.
    fn print(&mut self, records: &Records) -> io::Result<Option<u64>> {
        let options = self.options;
        let mut wanted = records
            .iter()
            .filter(|record| options.is_wanted(record))
            .peekable();
        if wanted.peek().is_none() {
            return Ok(None);
        }
        let is_terminal = io::stdout().is_terminal();
        let mut print = || {
            while let Some(record) = wanted.next_if(|_| self.left > 0) {
                options.print(self.out, &record)?;
                self.left -= 1;
            }
            if is_terminal {
                self.out.flush()
            } else {
                Ok(())
            }
        };
        if is_terminal {
            self.progress.suspend(print)?;
        } else {
            print()?;
        }
        Ok(wanted.next().map(|record| record.offset()))
    }

    /// Begins to read partitions that were added to the topic. Fails if the topic was deleted.
    fn update_topic(&mut self) -> Outcome {
        let added = self.partition_count..same_topic(&self.broker, &self.topic)?.partition_count();
        self.partition_count = added.end;
        if self.options.partition.is_none() {
            for number in added {
                self.add(number, StartAt::Earliest)?;
            }
        }
        Ok(())
    }

    /// Begins to read a partition, unless it is damaged.
    fn add(&mut self, number: u32, start: StartAt) -> Outcome {
        let files = self.data.files_of(self.topic.name());
        let directory = files.map(|files| files.join(number.to_string()));
        let source = self.topic.partition(number).and_then(|log| {
            let log_end = match directory {
                Some(_) => log.log_end_offset(),
                // This fails if the brokers do not respond.
                None => log.stats()?.log_end_offset,
            };
            let start = offset_of(start, &log, log_end)?;
            if directory.is_none() && start > log_end {
                // A reader that begins behind its own end would not ask the brokers.
                let name = self.topic.name();
                let message = format!("{name}-{number} ends at offset {log_end}, before {start}");
                return Err(annals::Error::new(ErrorKind::OutOfRange, message));
            }

            let until = self.options.until.unwrap_or(StartAt::Latest);
            let end = offset_of(until, &log, log_end)?.min(log_end);
            Ok(Source::new(
                log,
                directory,
                self.topic.options().read_level,
                self.options.isolation.into(),
                start,
                end,
            ))
        });
        match source {
            Err(error) if error.kind() == ErrorKind::Corrupt => self.failures.add(error),
            source => {
                self.sources
                    .insert(number, source.map_err(missing(NO_PARTITION))?);
            }
        }
        Ok(())
    }
}
