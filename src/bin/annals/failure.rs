//! Errors: the exit code of each, and the advice that is printed with it.
//!
//! `docs/tool.md` has the same table, and a test compares every row.

use super::stderr::Message;
use annals::{Cause, ErrorKind};
use std::fmt;
use std::io::{self, Write};
use std::process::ExitCode;

pub type Outcome<T = ()> = Result<T, Failure>;

/// Why a command did not do everything that it was asked to do.
#[derive(Debug)]
pub struct Failure {
    advice: Advice,
    message: String,
}

/// The exit code, and what the user can do next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advice(u8, &'static str);

pub const NO_DIRECTORY: Advice = Advice(
    2,
    "name the data directory with --dir DIR, or set ANNALS_DIR",
);
pub const BAD_VALUE: Advice = Advice(
    2,
    "see which names and values are allowed with `annals topic create --help`",
);
pub const OFFSET_OF_MANY: Advice = Advice(2, "name the partition with --partition N");
pub const NO_DATA: Advice = Advice(
    1,
    "check the path, or create a topic there with `annals topic create`",
);
pub const SINGLE_PARTITION: Advice = Advice(
    1,
    "look at its files with `annals dump`, or open it with annals::Partition in a program",
);
pub const OF_CLUSTER: Advice = Advice(
    1,
    "name a running broker that serves Kafka's clients with --bootstrap; consume, topic list, \
     topic describe, dump and verify work on the directory",
);
#[cfg(feature = "cluster")]
pub const WRONG_CLUSTER: Advice = Advice(
    1,
    "check the directory, the peers and the cluster name; to replace the broker, start it with an \
     empty directory",
);
pub const NO_TOPIC: Advice = Advice(
    1,
    "list the topics with `annals topic list`, or create it with `annals topic create`",
);
pub const NO_PARTITION: Advice = Advice(
    1,
    "see how many partitions there are with `annals topic describe`",
);
pub const NO_GROUP: Advice = Advice(
    1,
    "list the groups with `annals group list`, or create it with `annals group reset`",
);
pub const NO_PROCESS: Advice = Advice(1, "list the processes with `annals process list`");
pub const NO_TRANSACTION: Advice = Advice(
    1,
    "see which transactions are open with `annals transaction list`",
);
pub const INSIST: Advice = Advice(1, "if you want that, repeat the command with --force");
pub const OF_PROCESS: Advice = Advice(
    1,
    "leave it to the process, or delete the process and its states with `annals process delete`",
);
pub const TOPIC_EXISTS: Advice = Advice(
    1,
    "change it with `annals topic alter`, or choose another name",
);
pub const TOPIC_GONE: Advice = Advice(
    1,
    "nothing: if there is a topic of this name again, it is a new one",
);
pub const LOCKED: Advice = Advice(
    1,
    "wait for that process, stop it, or name its address with --bootstrap if it serves Kafka's \
     clients; consume, list, describe, dump and verify work beside it",
);
pub const NEEDS_DIRECTORY: Advice = Advice(
    2,
    "run it where the files are, with --dir DIR instead of --bootstrap",
);
pub const CONNECTION_SETTINGS: Advice = Advice(
    2,
    "see the options for running brokers with `annals --help`",
);
pub const DENIED: Advice = Advice(
    1,
    "check --trust, --user, --mechanism and ANNALS_PASSWORD, and what this user may do",
);
pub const OLD_BROKER: Advice = Advice(1, "use a broker of annals, or of Apache Kafka 4 or later");
pub const GROUP_IN_USE: Advice = Advice(
    1,
    "stop its members, which `annals group describe` lists, or name another group",
);
pub const GROUP_MOVED: Advice =
    Advice(1, "see where the group is now with `annals group describe`");
pub const NOT_CONFIRMED: Advice =
    Advice(1, "answer y to delete it, or skip the question with --yes");
pub const OUT_OF_RANGE: Advice = Advice(
    1,
    "see where each partition begins and ends with `annals topic describe`",
);
pub const TOO_LARGE: Advice = Advice(
    1,
    "skip such lines with --skip-long-lines, or raise the limit with `annals topic alter TOPIC \
     --batch-bytes-max SIZE`",
);
pub const NO_KEY: Advice = Advice(
    1,
    "say where the key of each line ends with --key-separator",
);
pub const BAD_JSON: Advice = Advice(
    1,
    "see the fields in `annals produce --help`; to store each line as it is, leave out --format \
     json",
);
pub const NO_SPACE: Advice = Advice(
    1,
    "free some space and run it again; what was acknowledged is stored and can be read",
);
pub const READ_ONLY: Advice = Advice(
    1,
    "run it as the owner of the files, or check how the file system is mounted",
);
pub const UNSUPPORTED: Advice = Advice(1, "use the version of annals that wrote the data");
pub const DISK: Advice = Advice(1, "check the device and its file system, then run it again");
pub const INPUT: Advice = Advice(
    1,
    "check where standard input comes from; what was acknowledged before is stored",
);
pub const UTF_16: Advice = Advice(
    1,
    "convert the text first, for example with `iconv -f UTF-16 -t UTF-8`",
);
pub const OUTPUT: Advice = Advice(1, "check where standard output goes, then run it again");
pub const NO_FILE: Advice = Advice(
    1,
    "check the path; `annals topic describe` says where the files of a topic are",
);
pub const NOT_OUR_FILE: Advice = Advice(
    1,
    "name a segment or a file called state; a file called topic is plain text",
);
pub const BACKUP_PLACE: Advice = Advice(1, "name a new directory, or that of an earlier backup");
pub const BACKUP_IN_USE: Advice = Advice(1, "wait for that process, or name another directory");
pub const OPEN_TRANSACTION: Advice = Advice(
    1,
    "run it again when the transaction has ended, or wait for it with --follow",
);
pub const HELD_OFFSET: Advice = Advice(
    1,
    "wait for the transaction, or find it with `annals transaction list` and abort it",
);
pub const AGAIN: Advice = Advice(1, "run it again");
pub const BACKUP_OF_CLUSTER: Advice = Advice(1, "build the tool with the feature `cluster`");
#[cfg(feature = "cluster")]
pub const NOT_DETACHED: Advice = Advice(
    1,
    "name directories or backups of brokers of one cluster; a detached directory is ready for use",
);
#[cfg(feature = "cluster")]
pub const NOT_GROWN: Advice = Advice(
    1,
    "see the shards, and the level of each broker, with `annals cluster describe ADDRESS`",
);
pub const UNFINISHED_BACKUP: Advice = Advice(3, "run `annals backup` to this directory again");
pub const BAD_PLACE: Advice = Advice(
    1,
    "name a new directory with --to, outside of the data directory",
);
#[cfg(feature = "cluster")]
pub const NO_BROKER: Advice = Advice(
    1,
    "see the brokers and shards with `annals cluster describe ADDRESS`",
);
#[cfg(feature = "cluster")]
pub const UNHEALTHY: Advice = Advice(
    1,
    "stop no broker now, and see \"Runbook\" in docs/cluster.md",
);
#[cfg(feature = "cluster")]
pub const CLUSTER_SETTINGS: Advice = Advice(
    2,
    "see --cluster, --listen and --round-trip-max in `annals serve --help`",
);
pub const BROKERS: Advice = Advice(
    1,
    "check the address, and that most brokers of the cluster run",
);
#[cfg(feature = "cluster")]
pub const CERTIFICATES: Advice = Advice(1, "see in docs/cluster.md how to make certificates");
pub const SERVER_SETTINGS: Advice = Advice(
    2,
    "see the settings in docs/server.md, and the options with `annals serve --help`",
);
pub const RESOURCES: Advice = Advice(1, "check the limits on threads, files and memory");
pub const EMPTY_DIRECTORY: Advice = Advice(
    1,
    "check the path, and that its disk is mounted; to begin anew, leave out --must-exist",
);
#[cfg(feature = "cluster")]
pub const NO_PEERS: Advice = Advice(
    2,
    "name the other brokers with --peers; to begin a new cluster with one broker, first run `annals cluster found`",
);
pub const STOPPED: Advice = Advice(
    1,
    "remove the cause and start the broker again; see \"Runbook\" in docs/cluster.md",
);
pub const ADDRESS: Advice = Advice(
    1,
    "stop the program that uses this address, or name another one",
);
pub const DAMAGE: Advice = Advice(3, "list all damage with `annals verify`");
pub const DAMAGE_FOUND: Advice = Advice(
    3,
    "restore from a copy, or save the good records with `annals repair TOPIC --to DIR`",
);
pub const NO_REPAIR: Advice = Advice(
    1,
    "restore the topic from a backup, or delete it and create its users or access control lists \
     again before other clients can connect",
);
/// The reader of standard output has closed the pipe. This is not an error.
pub const CLOSED_PIPE: Advice = Advice(0, "");

impl Failure {
    pub fn new(advice: Advice, message: impl fmt::Display) -> Self {
        Self {
            advice,
            message: message.to_string(),
        }
    }

    /// The same failure, with a note in parentheses.
    pub fn with(self, note: impl fmt::Display) -> Self {
        Self {
            message: format!("{} ({note})", self.message),
            ..self
        }
    }

    /// The same failure, with the line of the input that has caused it.
    pub fn at_line(self, number: u64) -> Self {
        Self {
            message: format!("line {number} of the input: {}", self.message),
            ..self
        }
    }

    pub fn is(&self, advice: Advice) -> bool {
        self.advice == advice
    }

    /// Prints message and advice, unless it has done so before. Returns the exit code.
    pub fn report(&mut self) -> ExitCode {
        let Advice(code, next) = self.advice;
        let message = std::mem::take(&mut self.message);
        if code != 0 && !message.is_empty() {
            warn(format_args!("{message}\n  next: {next}"));
        }
        ExitCode::from(code)
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.message)
    }
}

/// Failures that do not end a command. Each is reported at once.
#[derive(Default)]
pub struct Failures(Option<Failure>);

impl Failures {
    pub fn add(&mut self, failure: impl Into<Failure>) {
        let mut failure = failure.into();
        failure.report();
        self.0.get_or_insert(failure);
    }

    /// Adds an error, and returns its message for a listing.
    pub fn note(&mut self, error: annals::Error) -> String {
        let message = error.to_string();
        self.add(error);
        message
    }

    /// The first failure determines the exit code.
    pub fn outcome(self) -> Outcome {
        self.0.map_or(Ok(()), Err)
    }
}

/// Prints a message to standard error.
pub fn warn(message: impl fmt::Display) {
    let _ = writeln!(Message::default(), "annals: {message}");
}

/// For `map_err`: `advice` is given if the error says that something does not exist.
pub fn missing(advice: Advice) -> impl Fn(annals::Error) -> Failure {
    move |error| match error.kind() {
        ErrorKind::NotFound => Failure::new(advice, error),
        _ => error.into(),
    }
}

/// For `map_err`, in a command that has the option `--force`.
pub fn forcible(error: annals::Error) -> Failure {
    match error.kind() {
        ErrorKind::InUse => Failure::new(INSIST, harm(&error)),
        _ => error.into(),
    }
}

/// For `map_err`, after a change of a group that only works without members.
pub fn of_group(otherwise: impl Fn(annals::Error) -> Failure) -> impl Fn(annals::Error) -> Failure {
    move |error| match error.kind() {
        ErrorKind::Conflict => Failure::new(GROUP_IN_USE, error),
        _ => otherwise(error),
    }
}

/// What a refused change would break. The library's remedy is left out, because it names a method.
fn harm(error: &annals::Error) -> String {
    match error.cause() {
        Some(Cause::Safeguard { harm, .. }) => harm.clone(),
        _ => error.to_string(),
    }
}

/// The advice for an error whose cause has a remedy of its own.
pub fn advice_for_cause(error: &annals::Error) -> Option<Advice> {
    Some(match error.cause()? {
        Cause::UnfinishedBackup { .. } => UNFINISHED_BACKUP,
        Cause::OpenedWithoutCluster { .. }
        | Cause::OnOtherBrokers { .. }
        | Cause::GroupsOfCluster { .. } => OF_CLUSTER,
        Cause::NeedsClusterFeature { .. } => BACKUP_OF_CLUSTER,
        Cause::OpenTransaction { .. } => OPEN_TRANSACTION,
        Cause::OffsetInTransaction { .. } => HELD_OFFSET,
        #[cfg(feature = "cluster")]
        Cause::NoPeers => NO_PEERS,
        Cause::OldBroker { .. } => OLD_BROKER,
        Cause::CannotListen { .. } => ADDRESS,
        _ => return None,
    })
}

/// `NotFound` is taken to mean a missing topic. Use [`missing`] for anything else.
impl From<annals::Error> for Failure {
    fn from(error: annals::Error) -> Self {
        if let Some(advice) = advice_for_cause(&error) {
            return Self::new(advice, error);
        }
        let advice = match error.kind() {
            ErrorKind::NotFound => NO_TOPIC,
            ErrorKind::AlreadyExists => TOPIC_EXISTS,
            ErrorKind::InvalidInput => BAD_VALUE,
            ErrorKind::InUse => return Self::new(OF_PROCESS, harm(&error)),
            ErrorKind::TooLarge => TOO_LARGE,
            ErrorKind::OutOfRange => OUT_OF_RANGE,
            ErrorKind::Locked => LOCKED,
            ErrorKind::ReadOnly => READ_ONLY,
            ErrorKind::NoSpace => NO_SPACE,
            ErrorKind::Corrupt => DAMAGE,
            ErrorKind::Unsupported => UNSUPPORTED,
            ErrorKind::PermissionDenied => DENIED,
            ErrorKind::Unavailable | ErrorKind::OutcomeUnknown => BROKERS,
            _ => DISK,
        };
        Self::new(advice, error)
    }
}

/// An error of standard output. Commands write to nothing else.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        let advice = if error.kind() == io::ErrorKind::BrokenPipe {
            CLOSED_PIPE
        } else {
            OUTPUT
        };
        Self::new(
            advice,
            format_args!("cannot write to standard output: {error}"),
        )
    }
}
