//! The result of `annals cluster detach`.

use super::output::cell;
use super::values::count_of;
use annals::cluster::DetachReport;
use serde::Serialize;
use std::fmt;

#[derive(Serialize)]
pub struct Detached {
    partitions: Vec<PartitionRow>,
    group_count: Option<usize>,
    rewound_offsets: Vec<RewoundRow>,
    lacks_topics: bool,
    is_consistent: bool,
}

#[derive(Serialize)]
struct PartitionRow {
    topic: String,
    partition: u32,
    has_replica: bool,
    log_end_offset: u64,
    last_timestamp: Option<String>,
    aborted_count: usize,
}

#[derive(Serialize)]
struct RewoundRow {
    group: String,
    topic: String,
    partition: u32,
    from: u64,
    to: u64,
}

impl From<DetachReport> for Detached {
    fn from(report: DetachReport) -> Self {
        let partitions = report.partitions.into_iter().map(|it| PartitionRow {
            topic: it.partition.topic.to_string(),
            partition: it.partition.partition,
            has_replica: it.has_replica,
            log_end_offset: it.log_end_offset,
            last_timestamp: it.last_timestamp.map(|time| time.to_string()),
            aborted_count: it.aborted_count,
        });
        let rewound = report.rewound_offsets.into_iter().map(|it| RewoundRow {
            group: it.group,
            topic: it.partition.topic.to_string(),
            partition: it.partition.partition,
            from: it.from,
            to: it.to,
        });
        Self {
            partitions: partitions.collect(),
            group_count: report.group_count,
            rewound_offsets: rewound.collect(),
            lacks_topics: report.lacks_topics,
            is_consistent: report.is_consistent,
        }
    }
}

impl fmt::Display for Detached {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            out,
            "the directory is detached, with {} and the offsets of {}",
            count_of(self.partitions.len() as u64, "partition"),
            count_of(self.group_count.unwrap_or(0) as u64, "group"),
        )?;
        writeln!(out, "\ntopic\tpartition\tend\tlast record")?;
        for row in &self.partitions {
            let (topic, partition, end) = (&row.topic, row.partition, row.log_end_offset);
            let last = cell(row.last_timestamp.as_ref());
            writeln!(out, "{topic}\t{partition}\t{end}\t{last}")?;
        }

        writeln!(out, "\nwhat may be missing:")?;
        writeln!(
            out,
            "- later records and commits that only other brokers have"
        )?;
        if !self.is_consistent {
            writeln!(
                out,
                "- parts of the last transactions, and the last results of processes, which may \
                 also be repeated"
            )?;
        }
        if self.group_count.is_none() {
            writeln!(out, "- the commits of all groups: there was no catalog")?;
        }
        if self.lacks_topics {
            writeln!(out, "- topics whose creation has not reached this broker")?;
        }
        for row in &self.partitions {
            let name = format!("{}-{}", row.topic, row.partition);
            if !row.has_replica {
                writeln!(out, "- the records of {name}: there was no replica")?;
            }
            if row.aborted_count > 0 {
                let count = count_of(row.aborted_count as u64, "open transaction");
                writeln!(out, "- the records of {count} in {name}, now aborted")?;
            }
        }
        for row in &self.rewound_offsets {
            writeln!(
                out,
                "- the offsets {} to {} of {}-{}, which the group {} has read: it goes on at {0}",
                row.to, row.from, row.topic, row.partition, row.group
            )?;
        }
        Ok(())
    }
}
