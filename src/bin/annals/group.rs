//! `annals group`: list, describe, reset and delete consumer groups.

use super::DataDirectory;
use super::consume::check_position;
use super::failure::{Failure, Failures, NO_GROUP, NO_PARTITION, Outcome, missing, of_group};
use super::output::{Listing, Output, cell};
use super::values::{parse_position, partition_number};
use annals::{Broker, GroupPartition, GroupState, MemberDescription, StartAt, TopicPartition};
use clap::Subcommand;
use serde::Serialize;
use std::fmt;
use std::io::Write;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the groups that have committed offsets.
    #[command(after_help = "Examples:
  annals group list
  annals group list --format json | jq -r '.[] | select(.lag > 1000) | .name'

With --format json, each group has its lag and its partitions, as in `annals group describe`.")]
    List(Listing),
    /// Show how far a group has read each partition.
    #[command(after_help = "Example:
  annals group describe billing

This works while another process has the directory open. Only that process knows the state and the
members of the group, so they are shown as unknown, unless --bootstrap names its address.")]
    Describe {
        /// The name of the group.
        group: String,
        #[command(flatten)]
        listing: Listing,
    },
    /// Set the offsets at which a group without members resumes reading a topic.
    #[command(after_help = "Examples:
  annals group reset billing orders --to earliest
  annals group reset billing orders --to 2026-01-31T08:00:00Z
  annals group reset billing orders --to 2h
  annals group reset billing orders --partition 2 --to 1000

Creates the group if it does not exist. Prints the new offset of each partition.")]
    Reset {
        /// The name of the group.
        group: String,
        /// The topic that the group reads.
        topic: String,
        /// Where the group resumes: earliest, latest, an offset, a time, or a time ago such as 2h.
        #[arg(long, value_name = "WHERE")]
        #[arg(value_parser = parse_position, allow_hyphen_values = true)]
        to: StartAt,
        /// Set only this partition.
        #[arg(long, value_name = "P", value_parser = partition_number())]
        partition: Option<u32>,
        #[command(flatten)]
        listing: Listing,
    },
    /// Delete a group without members, and its committed offsets.
    #[command(after_help = "Example:
  annals group delete billing")]
    Delete {
        /// The name of the group.
        group: String,
    },
}

pub fn run(command: &Command, data: &DataDirectory, out: &mut Output) -> Outcome {
    match command {
        Command::List(listing) => {
            let broker = data.read()?;
            let mut groups = Vec::new();
            for name in broker.groups()? {
                match Group::describe(&broker, &name) {
                    // The group was deleted meanwhile.
                    Err(failure) if failure.is(NO_GROUP) => {}
                    group => groups.push(group?),
                }
            }
            listing.print(out, &Groups(groups))?;
        }
        Command::Describe { group, listing } => {
            let broker = data.read()?;
            let group = Group::describe(&broker, group)?;
            let mut failures = Failures::default();
            for row in group
                .partitions
                .iter()
                .filter(|row| row.log_end_offset.is_none())
            {
                let log = broker
                    .topic(&row.topic)
                    .and_then(|topic| topic.partition(row.partition));
                if let Err(error) = log {
                    failures.add(error);
                }
            }
            let printed = listing.print(out, &group);
            failures.outcome().and(printed.map_err(Failure::from))?;
        }
        Command::Reset {
            group,
            topic,
            to,
            partition,
            listing,
        } => {
            let broker = data.open()?;
            let topic = broker.topic(topic)?;
            let numbers = partition.map_or(0..topic.partition_count(), |number| number..number + 1);
            check_position(*to, &topic, numbers.len())?;
            let partitions: Vec<_> = numbers
                .map(|number| TopicPartition::from((&topic, number)))
                .collect();
            let offsets = partitions.iter().map(|partition| (partition.clone(), *to));
            broker
                .reset_group_offsets(group, offsets)
                .map_err(of_group(missing(NO_PARTITION)))?;
            let mut rows = broker.describe_group(group)?.partitions;
            rows.retain(|row| partitions.contains(&row.partition));
            broker.close()?;
            listing.print(out, &NewOffsets(rows.iter().map(Row::from).collect()))?;
        }
        Command::Delete { group } => {
            let refusal = of_group(missing(NO_GROUP));
            data.change(|broker| broker.delete_group(group).map_err(refusal))?;
            writeln!(out, "deleted group {group}")?;
        }
    }
    Ok(())
}

/// The result of `group list`.
#[derive(Serialize)]
struct Groups(Vec<Group>);

impl fmt::Display for Groups {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0
            .iter()
            .try_for_each(|group| writeln!(out, "{}", group.name))
    }
}

#[derive(Serialize)]
struct Member {
    member_id: String,
    client_id: String,
    partitions: Vec<String>,
}

impl From<&MemberDescription> for Member {
    fn from(member: &MemberDescription) -> Self {
        Self {
            member_id: member.member_id.clone(),
            client_id: member.client_id.to_string(),
            partitions: member.partitions.iter().map(ToString::to_string).collect(),
        }
    }
}

/// The result of `group describe`.
#[derive(Serialize)]
struct Group {
    name: String,
    /// Only the process that has the directory open for writing knows the state and the members.
    state: Option<&'static str>,
    members: Option<Vec<Member>>,
    /// The sum of the lags. `None` if the lag of a partition is unknown.
    lag: Option<u64>,
    partitions: Vec<Row>,
}

impl Group {
    fn describe(broker: &Broker, name: &str) -> Outcome<Self> {
        let group = broker.describe_group(name).map_err(missing(NO_GROUP))?;
        let state = match group.state {
            GroupState::Empty => Some("empty"),
            GroupState::CompletingRebalance => Some("rebalancing"),
            GroupState::Stable => Some("stable"),
            _ => None,
        };
        Ok(Self {
            name: name.to_owned(),
            state,
            members: state.map(|_| group.members.iter().map(Member::from).collect()),
            lag: group.partitions.iter().map(GroupPartition::lag).sum(),
            partitions: group.partitions.iter().map(Row::from).collect(),
        })
    }
}

impl fmt::Display for Group {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "state\t{}", self.state.unwrap_or("unknown"))?;
        match &self.members {
            None => writeln!(out, "members\tunknown")?,
            Some(members) => writeln!(out, "members\t{}", members.len())?,
        }
        for member in self.members.iter().flatten() {
            // Clients choose their ids, which must not control a terminal.
            let id = member.member_id.escape_debug();
            writeln!(out, "member\t{id}\t{}", member.partitions.join(" "))?;
        }
        writeln!(out, "\npartition\tcommitted\tlog end\tlag")?;
        for row in &self.partitions {
            let numbers = [row.committed, row.log_end_offset, row.lag].map(cell);
            writeln!(
                out,
                "{}-{}\t{}",
                row.topic,
                row.partition,
                numbers.join("\t")
            )?;
        }
        Ok(())
    }
}

/// The result of `group reset`.
#[derive(Serialize)]
struct NewOffsets(Vec<Row>);

impl fmt::Display for NewOffsets {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for row in &self.0 {
            writeln!(
                out,
                "{}-{}\t{}",
                row.topic,
                row.partition,
                cell(row.committed)
            )?;
        }
        Ok(())
    }
}

/// How far a group has read a partition.
#[derive(Serialize)]
struct Row {
    topic: String,
    partition: u32,
    committed: Option<u64>,
    log_end_offset: Option<u64>,
    lag: Option<u64>,
}

impl From<&GroupPartition> for Row {
    fn from(row: &GroupPartition) -> Self {
        Self {
            topic: row.partition.topic.to_string(),
            partition: row.partition.partition,
            committed: row.committed.as_ref().map(|committed| committed.offset),
            log_end_offset: row.log_end_offset,
            lag: row.lag(),
        }
    }
}
