//! `annals dump`, `verify`, `recover` and `repair`: what is in the files, and what is damaged.

use super::DataDirectory;
use super::consume::same_topic;
use super::failure::{
    Advice, BAD_PLACE, DAMAGE, DAMAGE_FOUND, Failure, Failures, NO_FILE, NO_PARTITION, NO_REPAIR,
    NOT_OUR_FILE, OF_CLUSTER, Outcome, READ_ONLY, TOPIC_GONE, missing, warn,
};
use super::output::{Listing, Output, count_bar};
use super::values::{count_of, partition_number};
use annals::disk::{Directory, RealDirectory};
use annals::dump::{self, Detail};
use annals::{Cause, Damage, ErrorKind, Partition, Topic, TopicPartition};
use clap::Args;
use indicatif::ProgressBar;
use serde::Serialize;
use std::fmt;
use std::io::{self, Write};
use std::ops::Range;

use std::path::{Path, PathBuf};

/// The topic with the committed offsets of groups. Users do not see it as a topic.
const OFFSETS_TOPIC: &str = "__consumer_offsets";

/// The topics with the server's access control lists and users.
const SECURITY_TOPICS: [&str; 2] = ["__kafka_acls", "__kafka_users"];

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals dump data/orders/0/tail-1
  annals dump --records data/orders/0/00000000000000000000.log
  annals dump data/orders/0/state

Each line is a part of the file: the position of its first byte, what it is, and its fields. A
damaged part has a line as well, and the good parts after it follow. The exit code is 3 if there
is damage. In a file that is still written, \"free\" is space for more batches, and
\"incomplete\" is a batch that was not written completely, or was damaged later: `annals verify`
says which. Only `verify` notices that the end of a file is missing.")]
pub struct DumpOptions {
    /// A segment, or the file state of a partition.
    file: PathBuf,

    /// Show the records in each batch of a segment, too.
    #[arg(long)]
    records: bool,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals verify
  annals verify orders --partition 2
  annals verify --format json | jq .damage

Nothing is changed, and other processes can keep writing. The exit code is 3 if there is damage.")]
pub struct VerifyOptions {
    /// Verify only this topic.
    topic: Option<String>,

    /// Verify only this partition of the topic.
    #[arg(long, value_name = "N", requires = "topic", value_parser = partition_number())]
    partition: Option<u32>,

    #[command(flatten)]
    listing: Listing,
}

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals repair orders --to saved
  mv data/orders damaged && mv saved data/orders
  annals repair orders --partition 2 --to saved-partition

Copies everything that is not damaged, and prints which offsets are lost. The records keep their
offsets, and groups resume where they have stopped. The original stays as it is. To use the
copy, put it in the place of the original, as above. No other process may have the data
directory open for writing until that is done.")]
pub struct RepairOptions {
    /// The damaged topic.
    topic: String,

    /// Copy only this partition.
    #[arg(long, value_name = "N", value_parser = partition_number())]
    partition: Option<u32>,

    /// The new directory for the copy.
    #[arg(long, value_name = "DIR")]
    to: PathBuf,

    #[command(flatten)]
    listing: Listing,
}

pub fn dump(options: &DumpOptions, out: &mut Output) -> Outcome {
    let detail = if options.records {
        Detail::Records
    } else {
        Detail::Batches
    };
    let (mut damage_count, mut result) = (0, Ok(()));
    let dumped = dump::dump(&options.file, detail, &mut |part| {
        damage_count += u64::from(part.is_damage);
        if result.is_ok() {
            result = writeln!(out, "{part}");
        }
    });
    dumped.map_err(|error| match error.kind() {
        ErrorKind::InvalidInput => Failure::new(NOT_OUR_FILE, error),
        _ => missing(NO_FILE)(error),
    })?;
    refuse_damage(DAMAGE, &options.file, damage_count)?;
    // Return a print error last: a closed pipe gives exit code 0, which would hide the damage.
    Ok(result?)
}

fn refuse_damage(advice: Advice, path: &Path, count: u64) -> Outcome {
    match count {
        0 => Ok(()),
        _ => Err(Failure::new(
            advice,
            format_args!(
                "{}: damaged in {}",
                path.display(),
                count_of(count, "place")
            ),
        )),
    }
}

/// Shows how many offsets were read, of several partitions that are read one after the other.
struct Progress(ProgressBar);

impl Progress {
    fn new(what: &'static str, logs: impl Iterator<Item = Partition>) -> Self {
        let bar = count_bar(what, Some(0));
        // Counting opens each partition once more, which is wasted if nobody sees the bar.
        if !bar.is_hidden() {
            bar.set_length(logs.map(|log| offset_count(&log)).sum());
        }
        Self(bar)
    }

    /// Returns the progress callback for the next partition. It takes the offset reached.
    fn next_partition(&self, log_start: u64) -> impl FnMut(u64) {
        let before = self.0.position();
        move |offset| {
            self.0
                .set_position(before + offset.saturating_sub(log_start))
        }
    }
}

fn offset_count(log: &Partition) -> u64 {
    let start = log.log_start_offset();
    log.log_end_offset().saturating_sub(start)
}

/// The partition that was named, or all of them.
fn partition_numbers(named: Option<u32>, count: u32) -> Range<u32> {
    named.map_or(0..count, |number| number..number + 1)
}

/// The result of `verify`.
#[derive(Default, Serialize)]
struct Verified {
    topic_count: u64,
    partition_count: u64,
    offset_count: u64,
    damage: Vec<DamagedPlace>,
}

/// The fields that are `None` are unknown, for example if a partition cannot be opened.
#[derive(Default, Serialize)]
struct DamagedPlace {
    topic: String,
    partition: Option<u32>,
    file: Option<String>,
    position: Option<u64>,
    offset: Option<u64>,
    message: String,
}

impl Verified {
    /// Adds the damage that was found. Returns any error that does not mean damage.
    fn add(
        &mut self,
        topic: &str,
        partition: Option<u32>,
        found: annals::Result<Vec<Damage>>,
    ) -> Outcome {
        let place = |message| DamagedPlace {
            topic: topic.to_owned(),
            partition,
            message,
            ..DamagedPlace::default()
        };
        match found {
            Ok(found) => self
                .damage
                .extend(found.into_iter().map(|damage| DamagedPlace {
                    file: Some(damage.file),
                    position: Some(damage.position),
                    offset: Some(damage.offset),
                    ..place(damage.message)
                })),
            Err(error) if [ErrorKind::Corrupt, ErrorKind::Io].contains(&error.kind()) => {
                self.damage.push(place(error.to_string()));
            }
            Err(error) => return Err(missing(NO_PARTITION)(error)),
        }
        Ok(())
    }
}

impl fmt::Display for Verified {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for place in &self.damage {
            write!(out, "{}", place.topic)?;
            if let Some(partition) = place.partition {
                write!(out, "-{partition}")?;
            }
            write!(out, ": damaged: ")?;
            if let (Some(file), Some(position)) = (&place.file, place.position) {
                write!(out, "{file} at position {position}: ")?;
            }
            writeln!(out, "{}", place.message)?;
        }
        writeln!(
            out,
            "{}, {}, {}: {}",
            count_of(self.topic_count, "topic"),
            count_of(self.partition_count, "partition"),
            count_of(self.offset_count, "offset"),
            if self.damage.is_empty() {
                "no damage"
            } else {
                "DAMAGED"
            }
        )
    }
}

pub fn verify(options: &VerifyOptions, data: &DataDirectory, out: &mut Output) -> Outcome {
    let mut verified = Verified::default();
    let mut failures = Failures::default();
    if let Err(failure) = find_damage(options, data, &mut verified, &mut failures) {
        // A report without damage would look as if everything had been read.
        if verified.damage.is_empty() {
            return Err(failure);
        }
        failures.add(failure);
    }
    // Return a print error last: a closed pipe gives exit code 0, which would hide a failure.
    let printed = options.listing.print(out, &verified);
    refuse_damage(DAMAGE_FOUND, data.path()?, verified.damage.len() as u64)?;
    failures.outcome().and(printed.map_err(Failure::from))
}

fn find_damage(
    options: &VerifyOptions,
    data: &DataDirectory,
    verified: &mut Verified,
    failures: &mut Failures,
) -> Outcome {
    let broker = data.read()?;
    let names = options
        .topic
        .as_ref()
        .map_or_else(|| broker.topics(), |name| Ok(vec![name.clone()]))?;
    data.check_is_data(&broker)?;
    // Opening the broker has read its journal, which belongs to no topic.
    if let Some(failure) = broker.health().last_error {
        verified.add("~journal", None, Err(failure.error))?;
    }
    let numbers = |topic: &Topic| partition_numbers(options.partition, topic.partition_count());
    let topics = names.iter().filter_map(|name| broker.topic(name).ok());
    let logs =
        topics.flat_map(|topic| numbers(&topic).flat_map(move |number| topic.partition(number)));
    let progress = Progress::new("verified", logs);
    for name in &names {
        let topic = match broker.topic(name) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                verified.topic_count += 1;
                verified.add(name, None, Err(error))?;
                continue;
            }
            Err(error) if error.kind() == ErrorKind::Unsupported => {
                failures.add(error);
                continue;
            }
            // The topic was deleted meanwhile.
            Err(error) if error.kind() == ErrorKind::NotFound && options.topic.is_none() => {
                continue;
            }
            topic => topic?,
        };
        verified.topic_count += 1;
        for number in numbers(&topic) {
            let log = topic.partition(number);
            if let Err(error) = &log
                && error.kind() == ErrorKind::Unavailable
            {
                // Only other brokers of the cluster have this partition, so there are no files to
                // verify.
                warn(error);
                continue;
            }
            let found = log.clone().and_then(|log| {
                log.verify_with_progress(progress.next_partition(log.log_start_offset()))
            });
            if found.is_err()
                && same_topic(&broker, &topic).is_err_and(|error| error.is(TOPIC_GONE))
            {
                break;
            }
            verified.add(name, Some(number), found)?;
            if let Ok(log) = log {
                verified.partition_count += 1;
                verified.offset_count += offset_count(&log);
            }
        }
    }
    if options.topic.is_some() {
        return Ok(());
    }
    // Groups also need the settings of their topic.
    let groups = match broker.groups() {
        // A cluster keeps its groups elsewhere.
        Err(error) if Failure::from(error.clone()).is(OF_CLUSTER) => return Ok(()),
        groups => groups,
    };
    // Close the broker's files before opening more.
    drop(broker);
    let offsets = data.path()?.join(OFFSETS_TOPIC).join("0");
    // If the directory is missing, `groups` has the error.
    let found = if offsets.exists() {
        Partition::open_read_only(&offsets).and_then(|log| log.verify())
    } else {
        Ok(Vec::new())
    };
    let found = found.and_then(|damage| {
        if damage.is_empty() {
            groups.map(|_| damage)
        } else {
            Ok(damage)
        }
    });
    verified.add(OFFSETS_TOPIC, None, found)
}

/// Opening the broker for writing replays its journal.
pub fn recover(data: &DataDirectory) -> Outcome {
    data.change(|broker| match broker.health().last_error {
        // The broker opens even if some partitions could not get their records.
        Some(failure) => Err(failure.error.into()),
        None => Ok(()),
    })
}

/// The result of `repair`.
#[derive(Default, Serialize)]
struct Repaired(Vec<RepairedPartition>);

#[derive(Serialize)]
struct RepairedPartition {
    topic: String,
    partition: u32,
    copied_to: String,
    lost_offsets: Vec<Range<u64>>,
    /// The directory of the partition is missing. All its records are lost, and the copy is empty.
    is_missing: bool,
}

impl fmt::Display for Repaired {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for repaired in &self.0 {
            let (topic, number) = (&repaired.topic, repaired.partition);
            let name = format!("{topic}-{number}");
            if repaired.is_missing {
                writeln!(
                    out,
                    "{name}: its directory is missing, and all its records are lost"
                )?;
                writeln!(
                    out,
                    "{name}: its offsets begin at 0 again, so each group skips records until you \
                     run `annals group reset GROUP {topic} --partition {number} --to earliest`"
                )?;
                continue;
            }
            writeln!(out, "{name}: copied to {}", repaired.copied_to)?;
            for Range { start, end } in &repaired.lost_offsets {
                writeln!(out, "{name}: offsets {start} to {end} (exclusive) are lost")?;
            }
        }
        Ok(())
    }
}

pub fn repair(options: &RepairOptions, data: &DataDirectory, out: &mut Output) -> Outcome {
    let name = &options.topic;
    if SECURITY_TOPICS
        .iter()
        .any(|it| it.eq_ignore_ascii_case(name))
    {
        return Err(Failure::new(
            NO_REPAIR,
            format_args!(
                "{name} cannot be repaired, because a lost record may have denied access or deleted \
                 a user"
            ),
        ));
    }
    let mut repaired = Repaired::default();
    let copied = copy(options, data, &mut repaired);
    if repaired.0.is_empty() {
        return copied;
    }
    // Return a print error last: a closed pipe gives exit code 0, which would hide a failure.
    copied.and(options.listing.print(out, &repaired).map_err(Failure::from))
}

fn copy(options: &RepairOptions, data: &DataDirectory, repaired: &mut Repaired) -> Outcome {
    // Take the lock, so that no process appends records that the copy would lack. A read-only
    // directory needs no lock.
    let broker = data.open().or_else(|failure| {
        if failure.is(READ_ONLY) {
            data.read()
        } else {
            Err(failure)
        }
    })?;
    let (name, data) = (&options.topic, real_path(data.path()?)?);
    let to = real_path(&options.to)
        .map_err(|error| missing(BAD_PLACE)(error.at(options.to.display())))?;
    if to.starts_with(&data) {
        // The copy of a topic has the same id. A broker would mistake the two for one topic.
        return Err(Failure::new(
            BAD_PLACE,
            format_args!("{} is in the data directory", to.display()),
        ));
    }
    let (topic, from) = (broker.topic(name), data.join(name));
    let progress = |count| {
        let paths =
            partition_numbers(options.partition, count).map(|number| from.join(number.to_string()));
        Progress::new("copied", paths.flat_map(Partition::open_read_only))
    };
    if let Some(number) = options.partition {
        // Repairing one partition does not need the topic's settings, which may be damaged.
        let is_there =
            |error: &annals::Error| error.kind() == ErrorKind::Corrupt || name == OFFSETS_TOPIC;
        topic
            .map(drop)
            .or_else(|error| if is_there(&error) { Ok(()) } else { Err(error) })?;
        let partition = (&**name, number).into();
        repaired
            .0
            .push(repair_partition(&from, &to, partition, &progress(1))?);
        return Ok(());
    }
    // The committed offsets are not a user topic, but can be damaged like one.
    let partition_count = if name == OFFSETS_TOPIC {
        1
    } else {
        topic?.partition_count()
    };
    if name == OFFSETS_TOPIC
        && let Err(error) = broker.groups()
        && matches!(error.cause(), Some(Cause::DamagedSettings { .. }))
    {
        // The copy would have the same damaged settings.
        return Err(error.into());
    }
    let directory = create_copy(&from, &to)?;
    let progress = progress(partition_count);
    for number in 0..partition_count {
        let to = to.join(number.to_string());
        if from.join(number.to_string()).exists() {
            let partition = (&**name, number).into();
            repaired
                .0
                .push(repair_partition(&from, &to, partition, &progress)?);
        } else {
            create_copy(&from, &to)?;
            repaired.0.push(RepairedPartition {
                topic: name.clone(),
                partition: number,
                copied_to: to.display().to_string(),
                lost_offsets: Vec::new(),
                is_missing: true,
            });
        }
    }
    // Write this file last, because it makes the directory a topic. Do not open it by its path:
    // when root runs the tool, it must not follow a symbolic link that the owner has put there.
    let original = RealDirectory::open(&data)?
        .open_directory(name)?
        .open_read_only("topic")?;
    let (file, mut chunk) = (directory.create("topic")?, [0; 4096]);
    for position in (0..original.len()?).step_by(chunk.len()) {
        let len = original.read_at(&mut chunk, position)?;
        file.write_at(&chunk[..len], position)?;
    }
    file.sync()?;
    Ok(directory.sync()?)
}

/// The path without links and `..`. Its last parts need not exist.
fn real_path(path: &Path) -> annals::Result<PathBuf> {
    match (std::fs::canonicalize(path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            let parent = if parent.as_os_str().is_empty() {
                Path::new(".")
            } else {
                parent
            };
            Ok(real_path(parent)?.join(name))
        }
        (path, ..) => Ok(path?),
    }
}

fn repair_partition(
    topic: &Path,
    to: &Path,
    partition: TopicPartition,
    progress: &Progress,
) -> Outcome<RepairedPartition> {
    let from = topic.join(partition.partition.to_string());
    create_copy(&from, to)?;
    let log_start = Partition::open_read_only(&from).map_or(0, |log| log.log_start_offset());
    let lost_offsets =
        Partition::repair_with_progress(&from, to, progress.next_partition(log_start))?;
    Ok(RepairedPartition {
        topic: partition.topic.to_string(),
        partition: partition.partition,
        copied_to: to.display().to_string(),
        lost_offsets,
        is_missing: false,
    })
}

/// Creates the directory of a copy. It gets the owner of the original, who has to open it later.
/// Files in it get the same owner.
fn create_copy(original: &Path, copy: &Path) -> Outcome<RealDirectory> {
    let owner = std::fs::metadata(original)
        .map_err(|error| annals::Error::from(error).at(original.display()));
    let owner = owner.map_err(missing(NO_PARTITION))?;
    let directory = RealDirectory::create(copy).map_err(missing(BAD_PLACE))?;
    if !directory.names()?.is_empty() {
        return Err(Failure::new(
            BAD_PLACE,
            format_args!("{} is not empty", copy.display()),
        ));
    }
    crate::system::copy_owner(&owner, copy);
    Ok(directory)
}
