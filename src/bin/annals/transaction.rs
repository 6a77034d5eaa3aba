//! `annals transaction`: list and abort the transactions that hold up readers.

use super::DataDirectory;
use super::failure::{Failure, NO_TRANSACTION, Outcome};
use super::output::{Listing, Output, cell};
use super::values::count_of;
use annals::{Broker, OpenTransaction};
use clap::Subcommand;
use serde::Serialize;
use std::fmt;
use std::io::Write;

#[derive(Debug, Subcommand)]
pub enum Command {
    /// List the transactions that have not ended.
    #[command(after_help = "Example:
  annals transaction list

Readers of committed records wait at the first record of each of them. A transaction is hanging if
it is open in a partition and the coordinator does not know it. Those are listed only for a
directory, because a running broker aborts them by itself.")]
    List(Listing),
    /// Abort an open transaction, or all hanging ones.
    #[command(after_help = "Examples:
  annals transaction abort checkout --bootstrap localhost:9092
  annals transaction abort --hanging

The producer of the transaction is fenced, so its program has to build a new one.")]
    Abort {
        /// The transactional id.
        #[arg(required_unless_present = "hanging")]
        id: Option<String>,
        /// Abort the transactions in the directory that the coordinator does not know.
        #[arg(long, conflicts_with = "id")]
        hanging: bool,
    },
}

pub fn run(command: &Command, data: &DataDirectory, out: &mut Output) -> Outcome {
    if let Command::Abort { id: None, .. } = command {
        data.refuse_bootstrap()?;
    }
    // This comes before the directory is opened for writing, which ends some transactions.
    let open = data.read()?.open_transactions()?;
    match command {
        Command::List(listing) => {
            listing.print(out, &Rows(open.iter().map(Row::from).collect()))?;
        }
        Command::Abort { id: Some(id), .. } => {
            let has_id = |it: &&OpenTransaction| it.transactional_id.as_ref() == Some(id);
            if open.iter().find(has_id).is_none_or(|it| it.is_committing) {
                let message = format!("{id} has no transaction that can be aborted");
                return Err(Failure::new(NO_TRANSACTION, message));
            }
            data.change(|broker| Ok(broker.transactional_producer(id).build().map(drop)?))?;
            writeln!(out, "fenced producer {id}, and ended its transaction")?;
        }
        Command::Abort { id: None, .. } => {
            data.change(abort_hanging)?;
            let count = open.iter().filter(|it| is_hanging(it)).count();
            let aborted = count_of(count as u64, "hanging transaction");
            writeln!(out, "aborted {aborted}")?;
        }
    }
    Ok(())
}

fn is_hanging(transaction: &OpenTransaction) -> bool {
    transaction.transactional_id.is_none()
}

fn abort_hanging(broker: &Broker) -> Outcome {
    // This opens all partitions, whose hanging transactions the broker then aborts.
    broker.open_transactions()?;
    broker.maintain();
    let is_left = broker.open_transactions()?.iter().any(is_hanging);
    match broker.health().last_error {
        Some(failure) if is_left => Err(failure.error.into()),
        _ => Ok(()),
    }
}

/// The result of `transaction list`.
#[derive(Serialize)]
struct Rows(Vec<Row>);

#[derive(Serialize)]
struct Row {
    id: Option<String>,
    producer_id: i64,
    state: &'static str,
    opened_at: Option<String>,
    partitions: Vec<String>,
}

impl From<&OpenTransaction> for Row {
    fn from(transaction: &OpenTransaction) -> Self {
        let partitions = transaction.partitions.iter();
        Self {
            id: transaction.transactional_id.clone(),
            producer_id: transaction.producer_id,
            state: match (is_hanging(transaction), transaction.is_committing) {
                (true, _) => "hanging",
                (false, true) => "committing",
                (false, false) => "open",
            },
            opened_at: transaction.opened_at.map(|time| time.to_string()),
            partitions: partitions.map(ToString::to_string).collect(),
        }
    }
}

impl fmt::Display for Rows {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "ID\tPRODUCER\tSTATE\tOPENED\tPARTITIONS")?;
        for row in &self.0 {
            let (id, opened_at) = (cell(row.id.as_ref()), cell(row.opened_at.as_ref()));
            let (producer, state, partitions) =
                (row.producer_id, row.state, row.partitions.join(","));
            writeln!(out, "{id}\t{producer}\t{state}\t{opened_at}\t{partitions}")?;
        }
        Ok(())
    }
}
