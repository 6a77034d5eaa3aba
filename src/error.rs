//! The error of all calls.

use std::any::Any;
use std::fmt;
use std::io;
use std::ops::Deref;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::path::PathBuf;
use std::sync::Arc;

/// The result of all calls that can fail.
///
#[doc = example!()]
/// fn open_orders(broker: &Broker) -> annals::Result<Topic> {
///     broker.ensure_topic("orders", TopicOptions::new())
/// }
/// assert_eq!(open_orders(&Broker::options().open_in_memory()?)?.name(), "orders");
#[doc = example!(end)]
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error that the user's code has returned.
pub(crate) type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The error of all calls that can fail.
///
/// [`Error::kind`] says what the caller can do about it. The message says what happened and where.
/// Where one kind has several remedies, [`Error::cause`] tells them apart. Messages change between
/// versions, so a program should not search them.
///
/// The message is complete: it includes the text of the cause, so printing the error is enough.
/// [`source`](std::error::Error::source) returns the original cause for a program to inspect, such
/// as the [`io::Error`] of a system call. annals adds no links of its own to that chain.
///
/// It is one word wide, and a clone is the same error.
///
#[doc = example!(broker)]
/// let error = broker.topic("orders").unwrap_err();
/// assert_eq!(error.kind(), ErrorKind::NotFound);
/// assert_eq!(error.to_string(), "there is no topic orders");
#[doc = example!(end)]
#[derive(Clone, thiserror::Error)]
#[error(transparent)]
pub struct Error(Arc<Inner>);

// An error never changes, so a panic cannot leave it half changed.
impl UnwindSafe for Error {}
impl RefUnwindSafe for Error {}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{message}")]
struct Inner {
    kind: ErrorKind,
    reason: Option<Reason>,
    cause: Option<Cause>,
    message: String,
    source: Option<Source>,
    /// What the error is about, in a type of a higher module: see [`Error::record`].
    attachment: Option<Arc<dyn Any + Send + Sync>>,
}

/// An error that clones share. Unlike an `Arc`, this is not an error itself, so `source` returns
/// the original, which callers can downcast.
#[derive(Clone, Debug)]
struct Source(Arc<dyn std::error::Error + Send + Sync>);

impl Deref for Source {
    type Target = dyn std::error::Error + Send + Sync;

    fn deref(&self) -> &Self::Target {
        &*self.0
    }
}

impl Inner {
    fn new(kind: ErrorKind, message: String) -> Self {
        Self {
            kind,
            reason: None,
            cause: None,
            message,
            source: None,
            attachment: None,
        }
    }

    fn share(self) -> Error {
        Error(Arc::new(self))
    }
}

/// A failure that has a remedy of its own, beyond what its [`ErrorKind`] says.
///
/// Only the process in which the failure has happened knows the cause. Other brokers and clients
/// get the kind and the message.
///
#[doc = example!(broker)]
/// let error = broker.delete_topic("__annals.processes").unwrap_err();
/// assert!(matches!(error.cause(), Some(Cause::InternalTopic { .. })));
#[doc = example!(end)]
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Cause {
    /// `InUse`: the change would break a stream process or a compacted topic.
    #[error("{harm}. {remedy}")]
    Safeguard {
        /// What the change would break.
        harm: String,
        /// A sentence that names the method which makes the change all the same.
        remedy: &'static str,
    },
    /// `InvalidInput`: annals keeps its own data in topics with such a name.
    #[error(
        "the topic {topic} cannot be changed: names that begin with `__annals.` belong to annals, \
         for transactions and processes"
    )]
    InternalTopic {
        /// The name of the topic.
        topic: String,
    },
    /// `Unavailable`: an open transaction keeps a reader from committed records behind it.
    #[error(
        "{topic}-{partition}: committed records are behind the open transaction at offset \
         {offset}, and cannot be read until it ends"
    )]
    OpenTransaction {
        /// The name of the topic.
        topic: String,
        /// The number of the partition.
        partition: u32,
        /// The offset at which the transaction begins.
        offset: u64,
    },
    /// `Unavailable`: an open transaction has the offset of the group, which is unknown meanwhile.
    #[error(
        "{topic}-{partition}: an open transaction has the offset of the group, which cannot be \
         changed until that ends"
    )]
    OffsetInTransaction {
        /// The name of the topic.
        topic: String,
        /// The number of the partition.
        partition: u32,
    },
    /// `Corrupt`: a file of a partition or of the journal is damaged.
    #[error("{message}")]
    DamagedFile {
        /// The name of the file in its directory.
        file: String,
        /// Where the damage begins in the file, in bytes.
        position: u64,
        /// What was expected, what was found, and where.
        message: String,
    },
    /// `Corrupt`: the file with the settings of a topic is damaged or missing.
    #[error("{path}: the file is damaged or missing, so the settings of the topic are unknown")]
    DamagedSettings {
        /// The path of the file.
        path: PathBuf,
    },
    /// `Corrupt`: the directory is a backup that was interrupted.
    #[error("{path} is a backup that was not finished: repeat the backup, or use another one")]
    UnfinishedBackup {
        /// The directory of the backup.
        path: PathBuf,
    },
    /// `InvalidInput`: a broker of a cluster was opened without its cluster.
    #[error(
        "{path} belongs to a broker of a cluster: open it with `BrokerOptions::cluster`. To \
         restore a backup, or to go on without the other brokers, detach it first with `annals \
         cluster detach` or `Cluster::detach`"
    )]
    OpenedWithoutCluster {
        /// The directory of the broker.
        path: PathBuf,
    },
    /// `Unavailable`: the directory that is read has no replica of the partition.
    #[error(
        "this directory belongs to a broker of a cluster, and only other brokers have the records \
         of {topic}-{partition}"
    )]
    OnOtherBrokers {
        /// The name of the topic.
        topic: String,
        /// The number of the partition.
        partition: u32,
    },
    /// `Unsupported`: the groups of a cluster cannot be read from a directory.
    #[error("{path} belongs to a broker of a cluster, and only a running broker knows the groups")]
    GroupsOfCluster {
        /// The directory of the broker.
        path: PathBuf,
    },
    /// `Unsupported`: annals was built without the feature `cluster`.
    #[error("{path} belongs to a broker of a cluster, so its backup needs the feature `cluster`")]
    NeedsClusterFeature {
        /// The directory of the broker.
        path: PathBuf,
    },
    /// `Unsupported`: a connected broker is too old for a request.
    #[error(
        "{address} lacks version {version} of {request}: it needs annals, or Kafka 4.0 or later"
    )]
    OldBroker {
        /// The address of the broker.
        address: String,
        /// The name of the request in Kafka's protocol.
        request: &'static str,
        /// The version that annals sends.
        version: i16,
    },
    /// `InvalidInput`: a broker that requires peers would have to found a cluster alone.
    #[error("the directory belongs to no cluster, and the broker has no peers to join")]
    NoPeers,
    /// A broker of a cluster cannot listen. The system's error decides the kind.
    #[error("listening at {address}")]
    CannotListen {
        /// The address at which it should listen.
        address: String,
    },
}

impl From<Cause> for Error {
    #[cold]
    fn from(cause: Cause) -> Self {
        use Cause::*;
        let kind = match cause {
            Safeguard { .. } => ErrorKind::InUse,
            InternalTopic { .. } | OpenedWithoutCluster { .. } | NoPeers => ErrorKind::InvalidInput,
            DamagedFile { .. } | DamagedSettings { .. } | UnfinishedBackup { .. } => {
                ErrorKind::Corrupt
            }
            OnOtherBrokers { .. } | OffsetInTransaction { .. } | OpenTransaction { .. } => {
                ErrorKind::Unavailable
            }
            GroupsOfCluster { .. } | NeedsClusterFeature { .. } | OldBroker { .. } => {
                ErrorKind::Unsupported
            }
            CannotListen { .. } => ErrorKind::Io,
        };
        let inner = Inner::new(kind, cause.to_string());
        Inner {
            cause: Some(cause),
            ..inner
        }
        .share()
    }
}

/// Why a call has failed, where Kafka's protocol tells more cases apart than [`ErrorKind`] does.
///
/// Unlike a [`Cause`], a reason reaches other brokers and clients, as a code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum Reason {
    // Topics.
    /// There is no such topic, or the topic has no such partition.
    UnknownTopicOrPartition,
    /// No topic of a user can have this name.
    InvalidName,
    /// The count of partitions is outside its bounds, or lower than before.
    InvalidPartitions,
    /// Another setting of a topic is outside its bounds.
    InvalidSetting,

    // Batches.
    /// A client's batch has a wrong checksum or an unknown version.
    DamagedBatch,
    /// A client's batch breaks a rule of the format or of its topic.
    InvalidBatch,
    /// A batch is above `batch_bytes_max`, or too large when it is decompressed.
    BatchTooLarge,
    /// A client's timestamps are too far in the future, or claim to be the time of the append.
    InvalidTimestamp,
    /// annals was built without the codec of a batch.
    UnsupportedCompression,

    // Groups.
    /// No group can have this name.
    InvalidGroupName,
    /// The group has neither members nor offsets.
    UnknownGroup,
    /// Only a group without members allows this.
    NonEmptyGroup,
    /// The group, or all groups together, can take no more members.
    GroupFull,
    /// The member cannot agree with the others on a protocol type or an assignor.
    InconsistentProtocol,
    /// The group has no such member.
    UnknownMember,
    /// A member of KIP-848 has the instance id, and has not left.
    UnreleasedInstanceId,
    /// A classic member has missed a round.
    IllegalGeneration,
    /// A classic member has to join the next round first.
    RebalanceInProgress,
    /// A member of KIP-848 has not owned the partition since the epoch that it names.
    StaleMemberEpoch,

    // Producers.
    /// A newer instance of the producer has written to the partition.
    OldProducerEpoch,
    /// A batch neither has the producer's next sequence nor repeats one of its last batches.
    OutOfOrderSequence,
    /// A batch does not belong to the transaction that is open, or there is none.
    InvalidTransactionState,
    /// The last transaction of a transactional id is not finished yet.
    ConcurrentTransaction,
    /// A transactional id is unknown, or has another producer id.
    UnknownTransactionalProducer,
    /// The timeout of a transaction is outside its bounds.
    InvalidTransactionTimeout,
}

/// What the caller can do about an [`Error`].
///
#[doc = example!(broker)]
/// let orders = match broker.topic("orders") {
///     Err(error) if error.kind() == ErrorKind::NotFound => broker.create_topic("orders", TopicOptions::new())?,
///     other => other?,
/// };
/// assert_eq!(orders.name(), "orders");
#[doc = example!(end)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// The topic, partition, group or directory does not exist.
    NotFound,
    /// A topic of this name exists already.
    AlreadyExists,
    /// An argument or an option has an invalid value. Nothing was done.
    InvalidInput,
    /// A record, a batch or a count is above its limit. Nothing was stored.
    TooLarge,
    /// The offset is below the start of the log or beyond its end.
    OutOfRange,
    /// The call conflicts with a change that was made elsewhere.
    ///
    /// The log has another end than the caller expected, or it was truncated meanwhile. Or a group
    /// has members, and only they can change its offsets. Or another broker has changed the same
    /// thing.
    Conflict,
    /// The change would break a stream process or a compacted topic. Nothing was done.
    ///
    /// The message names the call that forces the change.
    InUse,
    /// Another process or another handle has the directory open for writing.
    Locked,
    /// The directory was opened for reading, or the file system refuses writes.
    ReadOnly,
    /// A connected broker has refused the login or the call, or is not trusted.
    PermissionDenied,
    /// The disk is full, or the limit of `disk_bytes_max` is reached.
    ///
    /// Everything that is stored stays readable.
    NoSpace,
    /// The process or the system has too many files open.
    ///
    /// The broker then closes partitions that are not in use.
    TooManyFiles,
    /// Stored data is damaged. The message names the file and the position.
    Corrupt,
    /// The value of one record does not decode. Other records are not affected.
    ///
    /// [`Error::record`] returns the record.
    InvalidRecord,
    /// A [`Delivery`](crate::Delivery) was dropped or has failed for good. It will come again.
    ///
    /// [`Error::record`] returns the record.
    Unacknowledged,
    /// Another version of annals wrote the data, or the call or record is unsupported.
    Unsupported,
    /// An earlier write or sync failed.
    ///
    /// The partition refuses writes until `reopen` is called, or in a cluster, until the broker is
    /// opened again.
    Poisoned,
    /// This broker has other records than its cluster, and serves none of them.
    ///
    /// Its directory comes from a backup, or has files of another cluster. Replace the broker by
    /// one with an empty directory.
    Diverged,
    /// Another member has taken the partition, or another producer the transactional id.
    Fenced,
    /// The producer's records have waited too long for the disk.
    BufferFull,
    /// The call cannot be done now. Nothing was stored.
    ///
    /// No majority of the brokers has answered in time, or a partition is not open yet.
    Unavailable,
    /// The change may be stored, or it may not.
    ///
    /// No majority of the brokers has answered in time, or before this broker was closed.
    OutcomeUnknown,
    /// The handle was closed, or is used in a forked child process.
    Closed,
    /// The operating system refused a read, a write or a sync.
    Io,
}

impl Error {
    /// Creates an error, for example in your own implementation of
    /// [`Directory`](crate::disk::Directory).
    ///
    #[doc = example!()]
    /// let error = Error::new(ErrorKind::NoSpace, "the quota is used up");
    /// assert_eq!(error.to_string(), "the quota is used up");
    #[doc = example!(end)]
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Inner::new(kind, message.into()).share()
    }

    /// Creates an error that was caused by another error.
    ///
    /// The error is displayed as `message`, a colon, and `source`. So `message` says what was being
    /// done, and does not repeat the cause.
    ///
    /// ```
    /// use annals::{Error, ErrorKind};
    /// use std::error::Error as _;
    /// use std::num::ParseIntError;
    ///
    /// let cause = "4x".parse::<u32>().unwrap_err();
    /// let error = Error::with_source(ErrorKind::InvalidInput, "the price", cause);
    /// assert_eq!(error.to_string(), "the price: invalid digit found in string");
    /// assert!(error.source().unwrap().is::<ParseIntError>());
    /// ```
    pub fn with_source(
        kind: ErrorKind,
        message: impl fmt::Display,
        source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
    ) -> Self {
        let source = source.into();
        let inner = Inner::new(kind, format!("{message}: {source}"));
        Inner {
            source: Some(Source(source.into())),
            ..inner
        }
        .share()
    }

    /// The same failure with another kind and message. The source stays, and so do the reason and
    /// the cause if the kind is the same.
    pub(crate) fn restate(&self, kind: ErrorKind, message: impl Into<String>) -> Self {
        let mut inner = Inner::new(kind, message.into());
        inner.source = self.0.source.clone();
        if kind == self.0.kind {
            inner.reason = self.0.reason;
            inner.cause = self.0.cause.clone();
        }
        inner.share()
    }

    /// An error about the bytes at a position of a file.
    pub(crate) fn damaged(message: String, file: String, position: u64) -> Self {
        Self::from(Cause::DamagedFile {
            file,
            position,
            message,
        })
    }

    /// Adds a cause, and puts its text in front of the message. The kind stays.
    #[allow(dead_code, reason = "only a cluster uses it")]
    #[must_use]
    pub(crate) fn during(self, cause: Cause) -> Self {
        let mut error = self.at(&cause);
        Arc::make_mut(&mut error.0).cause = Some(cause);
        error
    }

    /// Adds the exact reason, for callers to whom the kind says too little.
    #[must_use]
    pub(crate) fn because(mut self, reason: Reason) -> Self {
        Arc::make_mut(&mut self.0).reason = Some(reason);
        self
    }

    #[allow(dead_code, reason = "only servers use it")]
    pub(crate) fn reason(&self) -> Option<Reason> {
        self.0.reason
    }

    pub(crate) fn attach(mut self, attachment: impl Any + Send + Sync) -> Self {
        Arc::make_mut(&mut self.0).attachment = Some(Arc::new(attachment));
        self
    }

    pub(crate) fn attachment<T: Any>(&self) -> Option<&T> {
        self.0.attachment.as_deref()?.downcast_ref()
    }

    /// For the macro `error!`. This keeps the work out of the functions that can fail.
    #[cold]
    #[inline(never)]
    pub(crate) fn format(kind: ErrorKind, message: fmt::Arguments<'_>) -> Self {
        Self::new(kind, fmt::format(message))
    }

    /// The kind of the error, which says what the caller can do.
    ///
    #[doc = example!(broker)]
    /// assert_eq!(broker.topic("no spaces").unwrap_err().kind(), ErrorKind::InvalidInput);
    #[doc = example!(end)]
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// What exactly has failed, if that has another remedy than its [kind](Self::kind).
    ///
    /// See [`Cause`] for an example.
    pub fn cause(&self) -> Option<&Cause> {
        self.0.cause.as_ref()
    }

    /// The system's error number, if a system call has caused this error.
    ///
    #[doc = example!(path)]
    /// let error = Broker::open_read_only(&path).unwrap_err(); // There is no such directory.
    /// assert_eq!(error.raw_os_error(), Some(2)); // ENOENT, or ERROR_FILE_NOT_FOUND
    #[doc = example!(end)]
    pub fn raw_os_error(&self) -> Option<i32> {
        std::iter::successors(std::error::Error::source(self), |cause| cause.source())
            .find_map(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error())
    }

    /// Whether one of the two errors is a clone of the other.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Whether a second attempt has failed in exactly the way of an `earlier` one.
    pub(crate) fn repeats(&self, earlier: &Self) -> bool {
        self.0.kind == earlier.0.kind && self.0.message == earlier.0.message
    }

    /// Whether a retry will fail too, until the file is repaired or its permissions are changed.
    pub(crate) fn is_permanent(&self) -> bool {
        [
            ErrorKind::Corrupt,
            ErrorKind::Unsupported,
            ErrorKind::ReadOnly,
        ]
        .contains(&self.kind())
    }

    /// Puts a place in front of the message, for example a file name.
    ///
    #[doc = example!()]
    /// let error = Error::new(ErrorKind::NotFound, "no such file").at("orders/topic");
    /// assert_eq!(error.to_string(), "orders/topic: no such file");
    #[doc = example!(end)]
    #[must_use]
    pub fn at(self, place: impl fmt::Display) -> Self {
        Self(Arc::new(Inner {
            message: format!("{place}: {self}"),
            ..Inner::clone(&self.0)
        }))
    }
}

/// Makes an error: `error!(NotFound, "there is no topic {name}")`.
macro_rules! error {
    ($kind:ident, $($message:tt)+) => { $crate::Error::format($crate::ErrorKind::$kind, format_args!($($message)+)) };
}

/// Returns such an error, as `anyhow::bail` does.
macro_rules! bail {
    ($($error:tt)+) => { return Err(error!($($error)+)) };
}

/// Turns an error of this kind into `None`, and passes other errors on.
pub(crate) fn unless<T>(kind: ErrorKind, result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(error) if error.kind() == kind => Ok(None),
        result => result.map(Some),
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:?}: {}", self.0.kind, self.0.message)
    }
}

/// The kinds that the standard library has as well. The first one that fits counts.
const KINDS: [(ErrorKind, io::ErrorKind); 15] = [
    (ErrorKind::NotFound, io::ErrorKind::NotFound),
    (ErrorKind::NotFound, io::ErrorKind::NotADirectory),
    (ErrorKind::AlreadyExists, io::ErrorKind::AlreadyExists),
    (ErrorKind::AlreadyExists, io::ErrorKind::DirectoryNotEmpty),
    (ErrorKind::InvalidInput, io::ErrorKind::InvalidInput),
    (ErrorKind::TooLarge, io::ErrorKind::InvalidInput),
    (ErrorKind::Corrupt, io::ErrorKind::InvalidData),
    (ErrorKind::InvalidRecord, io::ErrorKind::InvalidData),
    (ErrorKind::NoSpace, io::ErrorKind::StorageFull),
    (ErrorKind::NoSpace, io::ErrorKind::QuotaExceeded),
    (ErrorKind::NoSpace, io::ErrorKind::FileTooLarge),
    (ErrorKind::ReadOnly, io::ErrorKind::ReadOnlyFilesystem),
    (ErrorKind::ReadOnly, io::ErrorKind::PermissionDenied),
    (ErrorKind::PermissionDenied, io::ErrorKind::PermissionDenied),
    (ErrorKind::Unsupported, io::ErrorKind::Unsupported),
];

/// The system's error numbers for too many open files, which have no `io::ErrorKind`.
const TOO_MANY_FILES: [i32; 2] = if cfg!(windows) {
    [4, 10024] // ERROR_TOO_MANY_OPEN_FILES, WSAEMFILE
} else {
    [23, 24] // ENFILE, EMFILE
};

impl From<io::Error> for Error {
    fn from(source: io::Error) -> Self {
        // An error that was an `annals::Error` before keeps its kind.
        source.downcast::<Self>().unwrap_or_else(|source| {
            let lacks_files = source
                .raw_os_error()
                .is_some_and(|code| TOO_MANY_FILES.contains(&code));
            let known = KINDS.iter().find(|(_, other)| *other == source.kind());
            let kind = if lacks_files {
                ErrorKind::TooManyFiles
            } else {
                known.map_or(ErrorKind::Io, |(kind, _)| *kind)
            };
            let inner = Inner::new(kind, source.to_string());
            Inner {
                source: Some(Source(Arc::new(source))),
                ..inner
            }
            .share()
        })
    }
}

impl From<Error> for io::Error {
    fn from(error: Error) -> Self {
        let kind = KINDS
            .iter()
            .find(|(kind, _)| *kind == error.kind())
            .map_or(io::ErrorKind::Other, |(_, other)| *other);
        Self::new(kind, error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::error::Error as _;

    #[test]
    fn the_system_error_stays_the_only_source_of_a_wrapped_error() {
        let full = Error::from(io::Error::from_raw_os_error(28)).at("orders/0");
        let error = full.restate(ErrorKind::Poisoned, format!("a write has failed: {full}"));
        let error = Error::from(io::Error::from(error));
        assert_eq!(error.kind(), ErrorKind::Poisoned);
        assert_eq!(error.raw_os_error(), Some(28));
        assert_eq!(error.to_string().matches("os error").count(), 1);
        let source = error.source().unwrap();
        assert!(source.is::<io::Error>() && source.source().is_none());
        assert_eq!(size_of::<Result<()>>(), size_of::<usize>());
    }
}
