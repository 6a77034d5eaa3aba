//! `annals`: the command line tool. Each group of commands has a file, and every error goes through
//! `failure.rs`.
#![allow(unreachable_pub, reason = "nothing outside can use a program")]

mod backup;
mod bench;
mod bootstrap;
#[cfg(feature = "cluster")]
mod cluster;
mod consume;
#[cfg(feature = "cluster")]
mod detached;
mod failure;
mod files;
mod group;
mod input;
mod json;
mod output;
mod process;
mod produce;
mod serve;
mod settings;
mod stderr;
mod system;
mod topic;
mod transaction;
mod values;

use annals::{Broker, BrokerOptions, Maintenance, disk};
use bootstrap::Bootstrap;
use clap::{Args, CommandFactory, Parser, Subcommand, ValueEnum};
use failure::{
    Failure, NEEDS_DIRECTORY, NO_DATA, NO_DIRECTORY, Outcome, SINGLE_PARTITION, advice_for_cause,
    missing,
};
use output::Output;
use std::io::{self, Write};

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

const OUTPUT_BYTES: usize = 256 << 10;

/// Work on a commit log in a directory: topics with partitions, as in Kafka, without a server.
///
/// Commands that only read (list, describe, consume without a group, dump, verify, backup, and serve
/// with only --http) take no lock. They work while a service is running, and never keep one from
/// starting. With --bootstrap, the commands for topics, records, groups and transactions work on
/// running brokers instead.
///
/// Exit codes: 0 success, 1 the operation failed, 2 wrong usage, 3 damage was found.
#[derive(Debug, Parser)]
#[command(
    version,
    propagate_version = true,
    disable_help_subcommand = true,
    arg_required_else_help = true
)]
#[command(after_help = "Examples:
  export ANNALS_DIR=data
  annals topic create orders --partitions 3
  printf 'alice:42\\nbob:7\\n' | annals produce orders --key-separator :
  annals consume orders --last 10 --format json
    annals verify
  annals --bootstrap localhost:9092 topic list")]
struct Arguments {
    #[command(flatten)]
    data: DataDirectory,

    /// Which events of the library are printed: off, error, warn or info [default: warn, and info
    /// for a server].
    #[arg(long, value_name = "LEVEL", env = "ANNALS_LOG", global = true)]
    #[arg(hide_short_help = true, help_heading = "All commands")]
    log: Option<LevelFilter>,

    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create, list, describe, alter and delete topics.
    #[command(subcommand)]
    Topic(topic::Command),
    /// Append each line of standard input as a record.
    Produce(produce::Options),
    /// Print the records of a topic.
    Consume(consume::Options),
    /// List, describe, reset and delete consumer groups.
    #[command(subcommand)]
    Group(group::Command),
    /// List and delete stream processes.
    #[command(subcommand)]
    Process(process::Command),
    /// List and abort open transactions.
    #[command(subcommand)]
    Transaction(transaction::Command),
    /// Copy the data directory, also while a service uses it.
    Backup(backup::Options),
    /// Show what a file of the data directory contains.
    Dump(files::DumpOptions),
    /// Read everything and report damage.
    Verify(files::VerifyOptions),
    /// Copy all good records of a damaged topic or partition to a new place.
    Repair(files::RepairOptions),
    /// Put the records back that a power cut has left in the journal, as the next writer would.
    #[command(after_help = "Examples:
  annals recover
  annals --dir /mnt/snapshot/data recover")]
    Recover,
    /// Serve Kafka's clients, show records in a browser, or run a broker of a cluster.
    Serve(Box<serve::Options>),
    /// Measure how fast this machine appends and reads.
    Bench(bench::Options),
    /// Describe a cluster, add and remove brokers, and move replicas.
    #[cfg(feature = "cluster")]
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Print a script with which a shell completes commands and options.
    #[command(after_help = "Examples:
  annals completions bash > ~/.local/share/bash-completion/completions/annals
  annals completions zsh > ~/.zfunc/_annals    # a directory in $fpath
  annals completions fish > ~/.config/fish/completions/annals.fish")]
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    print_events(&arguments);
    let mut out = match system::duplicate(io::stdout()) {
        Ok(file) => Output::with_capacity(OUTPUT_BYTES, file),
        Err(error) => return Failure::from(error).report(),
    };
    let result = run(&arguments, &mut out);
    // Flushed after a failure as well: the output before the failure is still valid.
    let code = match result.and(out.flush().map_err(Failure::from)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(mut failure) => failure.report(),
    };
    stderr::flush();
    code
}

/// Prints what happens in the background to standard error, for example a failed compaction.
fn print_events(arguments: &Arguments) {
    let default = match &arguments.command {
        Command::Serve(options) if options.in_memory.is_chosen => LevelFilter::WARN,
        Command::Serve(_) => LevelFilter::INFO,
        #[cfg(feature = "cluster")]
        Command::Cluster(cluster::Command::Add { .. }) => LevelFilter::INFO,
        _ => LevelFilter::WARN,
    };
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(stderr::Message::default)
        .with_target(false)
        // Otherwise the subscriber panics if standard error is closed.
        .log_internal_errors(false);
    let filter = Targets::new().with_target("annals", arguments.log.unwrap_or(default));
    tracing_subscriber::registry()
        .with(lines)
        .with(filter)
        .init();
}

fn run(Arguments { data, command, .. }: &Arguments, out: &mut Output) -> Outcome {
    let can_connect = matches!(
        command,
        Command::Topic(_)
            | Command::Produce(_)
            | Command::Consume(_)
            | Command::Group(_)
            | Command::Transaction(_)
    );
    if !can_connect {
        data.refuse_bootstrap()?;
    }
    match command {
        Command::Topic(command) => topic::run(command, data, out),
        Command::Produce(options) => produce::run(options, data, out),
        Command::Consume(options) => consume::run(options, data, out),
        Command::Group(command) => group::run(command, data, out),
        Command::Process(command) => process::run(command, data, out),
        Command::Transaction(command) => transaction::run(command, data, out),
        Command::Backup(options) => backup::run(options, data, out),
        Command::Dump(options) => files::dump(options, out),
        Command::Verify(options) => files::verify(options, data, out),
        Command::Repair(options) => files::repair(options, data, out),
        Command::Recover => files::recover(data),
        Command::Serve(options) => serve::run(options, data, out),
        Command::Bench(options) => bench::run(options, data, out),
        #[cfg(feature = "cluster")]
        Command::Cluster(command) => cluster::run(command, data, out),
        Command::Completions { shell } => {
            // Write to a buffer first, because `generate` panics if a write fails.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut Arguments::command(), "annals", &mut script);
            Ok(out.write_all(&script)?)
        }
    }
}

/// Ends the process as clap does, for arguments that clap cannot check itself.
fn wrong_usage(subcommand: &str, message: &str) -> ! {
    let mut command = Arguments::command();
    command.build();
    let subcommand = command
        .find_subcommand_mut(subcommand)
        .expect("the caller is this subcommand");
    subcommand
        .error(clap::error::ErrorKind::ArgumentConflict, message)
        .exit()
}

/// The data directory and how to open it, or the brokers that replace it.
#[derive(Args, Debug)]
struct DataDirectory {
    /// The data directory.
    #[arg(
        long = "dir",
        value_name = "DIR",
        env = "ANNALS_DIR",
        global = true,
        help_heading = "All commands"
    )]
    path: Option<PathBuf>,

    /// How records are written to files [default: automatic].
    #[arg(
        long,
        value_name = "MODE",
        global = true,
        hide_short_help = true,
        help_heading = "All commands"
    )]
    write_mode: Option<WriteMode>,

    #[command(flatten)]
    bootstrap: Bootstrap,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
enum WriteMode {
    /// Through mapped memory where this is safe, otherwise by system calls.
    #[default]
    Automatic,
    /// By system calls.
    Pwrite,
}

impl From<WriteMode> for disk::WriteMode {
    fn from(mode: WriteMode) -> Self {
        match mode {
            WriteMode::Automatic => Self::Automatic,
            WriteMode::Pwrite => Self::SystemCalls,
        }
    }
}

impl DataDirectory {
    fn refuse_bootstrap(&self) -> Outcome {
        if self.bootstrap.is_given() {
            let message = "this command works only on a data directory";
            return Err(Failure::new(NEEDS_DIRECTORY, message));
        }
        Ok(())
    }

    /// The directory of a topic. `None` with `--bootstrap`.
    fn files_of(&self, topic: &str) -> Option<PathBuf> {
        Some(self.path().ok()?.join(topic))
    }

    /// Connects to the brokers, or else calls `open` with the directory.
    fn connect_or(&self, open: impl FnOnce(&Path) -> annals::Result<Broker>) -> Outcome<Broker> {
        let connected = self.bootstrap.connect();
        connected.unwrap_or_else(|| open(self.path()?).map_err(directory_error))
    }

    fn path(&self) -> Outcome<&Path> {
        self.refuse_bootstrap()?;

        self.path
            .as_deref()
            .ok_or_else(|| Failure::new(NO_DIRECTORY, "no data directory was named"))
    }

    fn options(&self) -> BrokerOptions {
        Broker::options().write_mode(self.write_mode.unwrap_or_default().into())
    }

    /// Opens the directory for writing, and creates it if it does not exist.
    fn create(&self) -> Outcome<Broker> {
        self.connect_or(|path| self.options().open(path))
    }

    /// Opens the directory for a short change. Fails at once if another process has the lock.
    fn open_without_waiting(&self) -> Outcome<Broker> {
        let options = self.options().maintenance(Maintenance::Manual);
        self.connect_or(|path| options.open(path))
    }

    /// Opens an existing directory for writing.
    fn open(&self) -> Outcome<Broker> {
        if !self.bootstrap.is_given() {
            // Check first, so that a mistyped path does not become a new directory.
            self.check_is_data(&self.read()?)?;
        }
        self.create()
    }

    /// Refuses a directory that no broker has written to. For example, its disk is not mounted.
    fn check_is_data(&self, broker: &Broker) -> Outcome {
        if self.bootstrap.is_given() {
            return Ok(());
        }
        let path = self.path()?;
        if !self.was_opened()? && broker.topics()?.is_empty() {
            return Err(Failure::new(
                NO_DATA,
                format_args!("{} is not a data directory", path.display()),
            ));
        }
        Ok(())
    }

    /// Whether a broker has had the directory open for writing.
    fn was_opened(&self) -> Outcome<bool> {
        Ok(self.path()?.join("~lock").exists())
    }

    /// Changes something in an existing directory.
    fn change<T>(&self, change: impl FnOnce(&Broker) -> Outcome<T>) -> Outcome<T> {
        let broker = self.open()?;
        let result = change(&broker)?;
        broker.close()?;
        Ok(result)
    }

    /// Opens an existing directory for reading. Another process may write to it.
    fn read(&self) -> Outcome<Broker> {
        self.connect_or(|path| Broker::open_read_only(path))
    }
}

fn directory_error(error: annals::Error) -> Failure {
    match error.kind() {
        _ if advice_for_cause(&error).is_some() => error.into(),
        annals::ErrorKind::InvalidInput => Failure::new(SINGLE_PARTITION, error),
        _ => missing(NO_DATA)(error),
    }
}
