//! `annals backup`: a copy of the data directory, also while a service uses it.

use super::DataDirectory;
use super::failure::{AGAIN, BACKUP_IN_USE, BACKUP_PLACE, Failure, Outcome};
use super::output::{Listing, Output};
use super::values::{count_of, show_bytes};
use annals::ErrorKind;
use clap::Args;
use serde::Serialize;
use std::fmt;
use std::path::PathBuf;

#[derive(Args, Debug)]
#[command(after_help = "Examples:
  annals backup /mnt/backup/data
  annals --dir /mnt/backup/data verify

Other processes can keep writing. The backup has all that was stored when it began. Its topics,
groups and stream processes fit together. A second backup to the same directory copies only what is
new, and deletes what the data directory no longer has. To restore a backup, use it, or a copy of
it, as the data directory. The backup of a broker of a cluster needs `annals cluster detach` first.")]
pub struct Options {
    /// Where the backup goes: a new or empty directory, or an earlier backup.
    #[arg(value_name = "TO")]
    to: PathBuf,

    #[command(flatten)]
    listing: Listing,
}

pub fn run(options: &Options, data: &DataDirectory, out: &mut Output) -> Outcome {
    let broker = data.read()?;
    data.check_is_data(&broker)?;
    let report = broker
        .backup(&options.to)
        .map_err(|error| match error.kind() {
            ErrorKind::AlreadyExists => Failure::new(BACKUP_PLACE, error),
            ErrorKind::Locked => Failure::new(BACKUP_IN_USE, error),
            ErrorKind::Conflict => Failure::new(AGAIN, error),
            _ => error.into(),
        })?;
    let summary = Summary {
        topic_count: report.topic_count as u64,
        total_bytes: report.total_bytes,
        copied_bytes: report.copied_bytes,
        missing_partitions: report
            .missing_partitions
            .iter()
            .map(ToString::to_string)
            .collect(),
    };
    Ok(options.listing.print(out, &summary)?)
}

#[derive(Serialize)]
struct Summary {
    topic_count: u64,
    total_bytes: u64,
    copied_bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing_partitions: Vec<String>,
}

impl fmt::Display for Summary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "the backup has {} and {}, of which {} were copied",
            count_of(self.topic_count, "topic"),
            show_bytes(self.total_bytes),
            show_bytes(self.copied_bytes)
        )?;
        if !self.missing_partitions.is_empty() {
            let missing = self.missing_partitions.join(", ");
            writeln!(out, "only other brokers have {missing}: back them up too")?;
        }
        Ok(())
    }
}
