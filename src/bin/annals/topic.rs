//! `annals topic`: create, list, describe, alter and delete topics.

use super::DataDirectory;
use super::consume::{check_position, same_topic};
use super::failure::{Failure, Failures, OF_PROCESS, Outcome, forcible, warn};
use super::input::Confirmation;
use super::output::{Listing, Output, cell, count_bar};
use super::settings::{self, Settings};
use super::values::{count_of, show_bytes, show_duration};
use annals::{Broker, Compaction, ErrorKind, StartAt, Topic, TopicOptions};
use clap::Subcommand;
use serde::{Serialize, Serializer};
use std::fmt;
use std::io::Write;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create a topic, and the data directory if it does not exist.
    #[command(after_help = "Examples:
  annals topic create orders --partitions 3
  annals topic create clicks --partitions 8 --retention 7d,50GB --durability written
  annals topic create prices --compaction 1d

A name has 1 to 249 of the characters A-Z a-z 0-9 . _ -, and is neither . nor ..")]
    Create {
        /// The name of the new topic.
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Do nothing if the topic exists, but warn if it has other settings.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// List the topics, with their numbers of records and their sizes.
    #[command(after_help = "Examples:
  annals topic list --dir data
  annals topic list --format json | jq -r '.[] | select(.disk_bytes > 1e9) | .name'

Records are counted by their offsets. A compacted topic can have fewer records than offsets.")]
    List {
        /// Also list the internal topics, in which stream processes keep their states.
        #[arg(short, long)]
        all: bool,
        #[command(flatten)]
        listing: Listing,
    },
    /// Show the settings of a topic, and where its partitions begin and end.
    #[command(after_help = "Examples:
  annals topic describe orders
  annals topic describe orders --format json | jq .partitions
  annals topic describe orders --segments")]
    Describe {
        /// The name of the topic.
        name: String,
        /// Also list the segments of each partition. This needs the data directory.
        #[arg(long)]
        segments: bool,
        #[command(flatten)]
        listing: Listing,
    },
    /// Change the settings that are named, or add partitions.
    #[command(after_help = "Examples:
  annals topic alter orders --retention 30d
  annals topic alter orders --partitions 6

Partitions cannot be removed. When there are more partitions, new records of a key may go to another
partition than before. So without --force, a compacted topic with records and the input of a stream
process with states get no more partitions. A compacted topic gets no retention either.")]
    Alter {
        /// The name of the topic.
        name: String,
        #[command(flatten)]
        settings: Settings,
        /// Change it even if that breaks a stream process, or loses or revives compacted keys.
        #[arg(long)]
        force: bool,
    },
    /// Erase replaced, deleted and expired records from the files now.
    #[command(after_help = "Example:
  printf 'alice:\\n' | annals produce customers --key-separator : --tombstones
  annals topic compact customers

Records replace each other only in a topic with --compaction. Tombstones stay for their time.")]
    Compact {
        /// The name of the topic.
        name: String,
    },
    /// Delete the oldest records of a topic, and erase them from the files.
    #[command(after_help = "Examples:
  annals topic delete-records orders --partition 0 --before 1000
  annals topic delete-records clicks --all

On a terminal, the command asks before it deletes.")]
    DeleteRecords {
        /// The name of the topic.
        name: String,
        /// Only this partition [default: each one].
        #[arg(long, value_name = "N")]
        partition: Option<u32>,
        /// Delete the records before this offset. If the topic has several partitions, name one.
        #[arg(long, value_name = "OFFSET", required_unless_present = "all")]
        before: Option<u64>,
        /// Delete all records.
        #[arg(long, conflicts_with = "before")]
        all: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Delete a topic and all its records.
    #[command(after_help = "Example:
  annals topic delete orders

On a terminal, the command asks before it deletes.")]
    Delete {
        /// The name of the topic.
        name: String,
        /// Delete it even if a stream process reads it or sends to it.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Warns if the topic does not have the settings that were given.
fn warn_unless_set(settings: &Settings, topic: &Topic) {
    let options = topic.options();
    if settings::effective(settings.apply(options)).ne(settings::effective(options)) {
        let name = topic.name();
        warn(format_args!(
            "topic {name} exists with other settings, and keeps them\n  \
             next: change them with `annals topic alter {name}`"
        ));
    }
}

pub fn run(command: &Command, data: &DataDirectory, out: &mut Output) -> Outcome {
    match command {
        Command::List { all, listing } => {
            let mut failures = Failures::default();
            let topics = summarize(data, |topic| *all || !topic.is_internal(), &mut failures)?;
            let printed = listing.print(out, &topics);
            failures.outcome().and(printed.map_err(Failure::from))?;
        }
        Command::Describe {
            name,
            segments,
            listing,
        } => return describe(name, *segments, *listing, data, out),
        Command::Create {
            name,
            settings,
            if_not_exists,
        } => {
            // This needs no write access, so a service may be using the directory.
            if *if_not_exists
                && let Ok(viewer) = data.read()
                && let Ok(topic) = viewer.topic(name)
            {
                warn_unless_set(settings, &topic);
                return Ok(());
            }
            let broker = data.create()?;
            match broker.create_topic(name, settings.apply(TopicOptions::new())) {
                Err(error) if *if_not_exists && error.kind() == ErrorKind::AlreadyExists => {}
                result => drop(result?),
            }
            broker.close()?;
        }
        Command::Alter {
            name,
            settings,
            force,
        } => data.change(|broker| {
            let topic = user_topic(broker, name)?;
            if settings.retention.is_some() {
                // Open all partitions, because closing them applies the new retention. Open them
                // before the change: with the old retention, more of the time since their last use
                // counts towards their age. A partition that is damaged, or only on other brokers,
                // must not prevent the change.
                for partition in 0..topic.partition_count() {
                    let _ = topic.partition(partition);
                }
            }
            let change = |options| settings.apply(options);
            if *force {
                Ok(broker.force_alter_topic(name, change)?)
            } else {
                broker.alter_topic(name, change).map_err(forcible)
            }
        })?,
        Command::Compact { name } => {
            data.refuse_bootstrap()?;

            let (before, after) = data.change(|broker| {
                let topic = user_topic(broker, name)?;
                let (mut before, mut after) = (0, 0);
                for partition in 0..topic.partition_count() {
                    let log = topic.partition(partition)?;
                    before += log.stats()?.disk_bytes;
                    log.compact()?;
                    after += log.stats()?.disk_bytes;
                }
                Ok((show_bytes(before), show_bytes(after)))
            })?;
            writeln!(out, "compacted topic {name} from {before} to {after}")?;
        }
        Command::DeleteRecords {
            name,
            partition,
            before,
            all: _,
            confirmation,
        } => {
            let viewer = data.read()?;
            data.check_is_data(&viewer)?;
            let topic = user_topic(&viewer, name)?;
            if let (Some(before), None) = (before, partition) {
                let partition_count = topic.partition_count() as usize;
                check_position(StartAt::Offset(*before), &topic, partition_count)?;
            }
            let which = before.map_or("all records".to_owned(), |before| {
                format!("the records before offset {before}")
            });
            let place = partition.map_or(format!("topic {name}"), |partition| {
                format!("partition {partition} of topic {name}")
            });
            confirmation.ask(&format!("{which} of {place}"))?;
            let count = data.change(|broker| {
                // The topic may have been replaced while the user was asked.
                let topic = same_topic(broker, &topic)?;
                delete_records(data, &topic, *partition, *before)
            })?;
            writeln!(out, "deleted {} of {place}", count_of(count, "record"))?;
        }
        Command::Delete {
            name,
            force,
            confirmation,
        } => {
            let viewer = data.read()?;
            data.check_is_data(&viewer)?;
            let has_damaged_settings = || {
                viewer
                    .topic(name)
                    .is_err_and(|error| error.kind() == annals::ErrorKind::Corrupt)
            };
            let topic = (!has_damaged_settings())
                .then(|| user_topic(&viewer, name))
                .transpose()?;
            let damaged = format!("topic {name} (its settings are damaged)");
            confirmation.ask(
                &topic
                    .as_ref()
                    .map_or(damaged.clone(), |topic| with_size(data, topic)),
            )?;
            let deleted = data.change(|broker| {
                // The topic may have been replaced or filled while the user was asked.
                let viewer = data.read()?;
                let what = match &topic {
                    Some(topic) => with_size(data, &same_topic(&viewer, topic)?),
                    None if has_damaged_settings() => damaged,
                    None => {
                        let message = format!("topic {name} has changed meanwhile: try again");
                        return Err(annals::Error::new(annals::ErrorKind::Conflict, message).into());
                    }
                };
                if *force {
                    broker.force_delete_topic(name)?;
                } else {
                    broker.delete_topic(name).map_err(forcible)?;
                }
                Ok(what)
            })?;
            writeln!(out, "deleted {deleted}")?;
        }
    }
    Ok(())
}

/// Deletes and erases the records before an offset, or all. Returns the number of offsets.
fn delete_records(
    data: &DataDirectory,
    topic: &Topic,
    partition: Option<u32>,
    before: Option<u64>,
) -> Outcome<u64> {
    let numbers = partition.map_or(0..=topic.partition_count() - 1, |only| only..=only);
    let logs = numbers.map(|number| topic.partition(number));
    let logs = logs.collect::<annals::Result<Vec<_>>>()?;
    let mut count = 0;
    for log in logs {
        let start = log.log_start_offset();
        count += log.delete_records(before.unwrap_or(log.log_end_offset()))? - start;
        // Running brokers erase the records in their own time.
        if !data.bootstrap.is_given() {
            log.compact()?;
        }
    }
    Ok(count)
}

/// Finds a topic that the user wants to change. Refuses an internal one.
pub fn user_topic(broker: &Broker, name: &str) -> Outcome<Topic> {
    let topic = broker.topic(name)?;
    if topic.is_internal() {
        let message = format!("topic {name} is internal: only stream processes change it");
        return Err(Failure::new(OF_PROCESS, message));
    }
    Ok(topic)
}

/// For example `topic orders (3 partitions, 1,000 records, 1.5 MiB)`.
fn with_size(data: &DataDirectory, topic: &Topic) -> String {
    let summary = Summary::of(topic, &read_partitions(data, topic));
    format!("topic {} ({})", topic.name(), summary.cells().join(", "))
}

/// Sums up the topics that `is_listed` accepts, and all that cannot be read. Internal ones come
/// last.
fn summarize(
    data: &DataDirectory,
    is_listed: impl Fn(&Topic) -> bool,
    failures: &mut Failures,
) -> Outcome<Topics> {
    let broker = data.read()?;
    let names = broker.topics()?;
    let progress = count_bar("topics", Some(names.len() as u64));
    let mut topics = Vec::new();
    for name in progress.wrap_iter(names.into_iter()) {
        match broker.topic(&name) {
            Ok(topic) if !is_listed(&topic) => {}
            Ok(topic) => {
                let partitions = read_partitions(data, &topic);
                // The topic may have been deleted meanwhile.
                if broker.topic(&name).is_ok_and(|now| now.id() == topic.id()) {
                    topics.push(Summary::of(&topic, &partitions));
                    if let Some(error) = partitions.into_iter().find_map(|row| row.error) {
                        failures.add(error);
                    }
                }
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => topics.push(Summary {
                name,
                error: Some(failures.note(error)),
                ..Summary::default()
            }),
        }
    }
    topics.sort_by_key(|topic| topic.is_internal);
    Ok(Topics(topics))
}

fn describe(
    name: &str,
    with_segments: bool,
    listing: Listing,
    data: &DataDirectory,
    out: &mut Output,
) -> Outcome {
    if with_segments {
        data.refuse_bootstrap()?;
    }
    let broker = data.read()?;
    let topic = broker.topic(name)?;
    let partitions = read_partitions(data, &topic);
    let segments = with_segments.then(|| read_segments(&topic, &partitions));
    let description = Description {
        name,
        id: format!("{:032x}", topic.id()),
        files: data.files_of(name).map(|path| path.display().to_string()),
        settings: topic.options(),
        partitions,
        segments: segments.transpose()?,
    };
    let mut failures = Failures::default();
    for error in description
        .partitions
        .iter()
        .filter_map(|row| row.error.clone())
    {
        failures.add(error);
    }
    let printed = listing.print(out, &description);
    failures.outcome().and(printed.map_err(Failure::from))
}

/// The result of `topic list`.
#[derive(Serialize)]
struct Topics(Vec<Summary>);

impl fmt::Display for Topics {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for topic in &self.0 {
            writeln!(out, "{}\t{}", topic.name, topic.cells().join("\t"))?;
        }
        Ok(())
    }
}

/// The size of a topic. Figures that cannot be read are `None`, and `error` says why.
#[derive(Default, Serialize)]
struct Summary {
    name: String,
    partition_count: Option<u32>,
    /// The number of offsets. Compaction leaves offsets without a record.
    record_count: Option<u64>,
    disk_bytes: Option<u64>,
    is_compacted: Option<bool>,
    is_internal: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl Summary {
    fn of(topic: &Topic, partitions: &[PartitionRow]) -> Self {
        let offset_count = |row: &PartitionRow| Some(row.log_end_offset? - row.log_start_offset?);
        Self {
            name: topic.name().to_owned(),
            partition_count: Some(topic.partition_count()),
            record_count: partitions.iter().map(offset_count).sum(),
            disk_bytes: partitions.iter().map(|row| row.disk_bytes).sum(),
            is_compacted: Some(topic.options().compaction != Compaction::Off),
            is_internal: topic.is_internal(),
            error: partitions
                .iter()
                .find_map(|row| Some(row.error.as_ref()?.to_string())),
        }
    }

    fn cells(&self) -> Vec<String> {
        let mut cells = Vec::new();
        if let Some(count) = self.partition_count {
            cells.push(count_of(count.into(), "partition"));
        }
        if let Some(count) = self.record_count {
            let is_estimate = self.is_compacted == Some(true) && count > 0;
            let bound = if is_estimate { "up to " } else { "" };
            cells.push(format!("{bound}{}", count_of(count, "record")));
            cells.extend(self.disk_bytes.map(show_bytes));
        } else {
            cells.push(why_unknown(self.error.as_ref()));
        }
        if self.is_internal {
            cells.push("internal".to_owned());
        }
        cells
    }
}

/// The text that is shown instead of unknown figures.
fn why_unknown(error: Option<impl fmt::Display>) -> String {
    error
        .map_or("on other brokers", |_| "cannot be read")
        .to_owned()
}

/// The result of `topic describe`.
#[derive(Serialize)]
struct Description<'a> {
    name: &'a str,
    id: String,
    files: Option<String>,
    #[serde(serialize_with = "as_effective")]
    settings: TopicOptions,
    partitions: Vec<PartitionRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    segments: Option<Vec<SegmentRow>>,
}

fn as_effective<S: Serializer>(options: &TopicOptions, to: S) -> Result<S::Ok, S::Error> {
    to.collect_map(settings::effective(*options))
}

fn as_millis<S: Serializer>(duration: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
    duration.map(|duration| duration.as_millis()).serialize(to)
}

/// A partition. If it cannot be read, or is on other brokers, its figures are `None`.
#[derive(Serialize)]
struct PartitionRow {
    partition: u32,
    log_start_offset: Option<u64>,
    durable_offset: Option<u64>,
    log_end_offset: Option<u64>,
    disk_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_message")]
    error: Option<annals::Error>,
}

fn as_message<S: Serializer>(error: &Option<annals::Error>, to: S) -> Result<S::Ok, S::Error> {
    error.as_ref().map(ToString::to_string).serialize(to)
}

fn read_partitions(data: &DataDirectory, topic: &Topic) -> Vec<PartitionRow> {
    let has_files = !data.bootstrap.is_given();
    let read = |partition| {
        let result = topic.partition(partition).and_then(|log| log.stats());
        let stats = result.as_ref().ok();
        PartitionRow {
            partition,
            log_start_offset: stats.map(|stats| stats.log_start_offset),
            durable_offset: stats.map(|stats| stats.durable_offset),
            log_end_offset: stats.map(|stats| stats.log_end_offset),
            disk_bytes: stats.filter(|_| has_files).map(|stats| stats.disk_bytes),
            // In a cluster, only other brokers may have the partition. That is not an error.
            error: result
                .err()
                .filter(|error| !has_files || error.kind() != ErrorKind::Unavailable),
        }
    };
    (0..topic.partition_count()).map(read).collect()
}

#[derive(Serialize)]
struct SegmentRow {
    partition: u32,
    start_offset: u64,
    end_offset: u64,
    disk_bytes: u64,
    max_timestamp: Option<String>,
    #[serde(rename = "age_ms", serialize_with = "as_millis")]
    age: Option<Duration>,
    is_active: bool,
}

/// The segments of those `partitions` that are in the directory and can be read.
fn read_segments(topic: &Topic, partitions: &[PartitionRow]) -> annals::Result<Vec<SegmentRow>> {
    let mut rows = Vec::new();
    for row in partitions.iter().filter(|row| row.disk_bytes.is_some()) {
        for segment in topic.partition(row.partition)?.segments()? {
            rows.push(SegmentRow {
                partition: row.partition,
                start_offset: segment.offsets().start,
                end_offset: segment.offsets().end,
                disk_bytes: segment.disk_bytes(),
                max_timestamp: segment.max_timestamp().map(|time| time.to_string()),
                age: segment.age(),
                is_active: segment.is_active(),
            });
        }
    }
    Ok(rows)
}

impl fmt::Display for SegmentRow {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cells = [
            self.partition.to_string(),
            self.start_offset.to_string(),
            self.end_offset.to_string(),
            show_bytes(self.disk_bytes),
            cell(self.max_timestamp.as_ref()),
            cell(self.age.map(show_duration)),
            if self.is_active { "active" } else { "full" }.to_owned(),
        ];
        out.write_str(&cells.join("\t"))
    }
}

impl fmt::Display for Description<'_> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "topic\t{}\nid\t{}", self.name, self.id)?;
        for (option, value) in settings::describe(self.settings) {
            writeln!(out, "{option}\t{value}")?;
        }
        let files = self.files.as_deref().unwrap_or("on the brokers");
        writeln!(out, "files\t{files}")?;
        writeln!(out, "\npartition\tlog start\tdurable\tlog end\tsize")?;
        for row in &self.partitions {
            let offsets = [row.log_start_offset, row.durable_offset, row.log_end_offset].map(cell);
            let size = match row.log_end_offset {
                Some(_) => cell(row.disk_bytes.map(show_bytes)),
                None => why_unknown(row.error.as_ref()),
            };
            writeln!(out, "{}\t{}\t{size}", row.partition, offsets.join("\t"))?;
        }
        if let Some(segments) = &self.segments {
            writeln!(
                out,
                "\npartition\tstart\tend\tsize\tlatest record\tage\tstate"
            )?;
            segments.iter().try_for_each(|row| writeln!(out, "{row}"))?;
        }
        Ok(())
    }
}
