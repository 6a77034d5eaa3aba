//! Turns Kafka's error codes into the errors of this crate.
//!
//! Two error kinds mean that a retry may succeed: `Unavailable` if the broker has changed nothing,
//! and `OutcomeUnknown` if it may have changed something.

use crate::error::Reason;
use crate::kafka::protocol::codes::*;
use crate::kafka::protocol::wire::StrBytes;
use crate::{Error, ErrorKind, Result};

/// The most characters of a broker's message that an error repeats.
const MESSAGE_CHARS_MAX: usize = 500;

macro_rules! kinds {
    ($($kind:ident: $($code:ident)|+,)*) => {
        /// The kind of error for a code, and the name of the code.
        fn describe(code: i16) -> (ErrorKind, &'static str) {
            match code {
                $($($code => (ErrorKind::$kind, stringify!($code)),)+)*
                _ => (ErrorKind::Io, "an unexpected error"),
            }
        }
    };
}

kinds! {
    NotFound: UNKNOWN_TOPIC_OR_PARTITION | UNKNOWN_TOPIC_ID | GROUP_ID_NOT_FOUND,
    AlreadyExists: TOPIC_ALREADY_EXISTS,
    InvalidInput: INVALID_TOPIC_EXCEPTION | INVALID_GROUP_ID | INVALID_TIMESTAMP | INVALID_RECORD
        | INVALID_PARTITIONS | INVALID_REPLICATION_FACTOR | INVALID_CONFIG | INVALID_REQUEST
        | INVALID_TRANSACTION_TIMEOUT | POLICY_VIOLATION,
    TooLarge: MESSAGE_TOO_LARGE | RECORD_LIST_TOO_LARGE | OFFSET_METADATA_TOO_LARGE
        | INVALID_COMMIT_OFFSET_SIZE | GROUP_MAX_SIZE_REACHED,
    OutOfRange: OFFSET_OUT_OF_RANGE,
    Conflict: NON_EMPTY_GROUP | INCONSISTENT_GROUP_PROTOCOL | OUT_OF_ORDER_SEQUENCE_NUMBER
        | UNKNOWN_PRODUCER_ID | INVALID_TXN_STATE | INVALID_PRODUCER_ID_MAPPING,
    Fenced: UNKNOWN_MEMBER_ID | ILLEGAL_GENERATION | FENCED_MEMBER_EPOCH | STALE_MEMBER_EPOCH
        | FENCED_INSTANCE_ID | INVALID_PRODUCER_EPOCH | PRODUCER_FENCED,
    PermissionDenied: TOPIC_AUTHORIZATION_FAILED | GROUP_AUTHORIZATION_FAILED
        | CLUSTER_AUTHORIZATION_FAILED | TRANSACTIONAL_ID_AUTHORIZATION_FAILED
        | SASL_AUTHENTICATION_FAILED | UNSUPPORTED_SASL_MECHANISM | ILLEGAL_SASL_STATE,
    Unsupported: UNSUPPORTED_VERSION | UNSUPPORTED_COMPRESSION_TYPE | UNSUPPORTED_ASSIGNOR,
    Unavailable: CORRUPT_MESSAGE | LEADER_NOT_AVAILABLE | REPLICA_NOT_AVAILABLE
        | COORDINATOR_LOAD_IN_PROGRESS | NOT_ENOUGH_REPLICAS | REBALANCE_IN_PROGRESS
        | NOT_CONTROLLER | CONCURRENT_TRANSACTIONS | OPERATION_NOT_ATTEMPTED | FENCED_LEADER_EPOCH
        | UNKNOWN_LEADER_EPOCH | OFFSET_NOT_AVAILABLE | UNSTABLE_OFFSET_COMMIT
        | THROTTLING_QUOTA_EXCEEDED | UNRELEASED_INSTANCE_ID,
    // A broker can lose its leadership in the middle of a change, and then sends the same codes as
    // if it had never begun.
    OutcomeUnknown: REQUEST_TIMED_OUT | NETWORK_EXCEPTION | NOT_ENOUGH_REPLICAS_AFTER_APPEND
        | KAFKA_STORAGE_ERROR | NOT_LEADER_OR_FOLLOWER | NOT_COORDINATOR
        | COORDINATOR_NOT_AVAILABLE,
}

/// Fails unless `code` says that there is no error.
pub(super) fn check(code: i16) -> Result<()> {
    check_with(code, &None)
}

/// Like [`check`], for a response that has a message beside the code.
pub(super) fn check_with(code: i16, message: &Option<StrBytes>) -> Result<()> {
    if code == NONE {
        return Ok(());
    }
    let (kind, name) = describe(code);
    // Remove control characters, because the message may be printed in a terminal.
    let letters = message.iter().flat_map(|it| it.chars());
    let message: String = letters
        .filter(|it| !it.is_control())
        .take(MESSAGE_CHARS_MAX)
        .collect();
    let message = match &*message {
        "" => format!("the broker has responded with {name} ({code})"),
        message => format!("the broker has responded with {name} ({code}): {message}"),
    };
    let error = Error::new(kind, message);
    Err(match code {
        UNKNOWN_TOPIC_OR_PARTITION | UNKNOWN_TOPIC_ID => {
            error.because(Reason::UnknownTopicOrPartition)
        }
        GROUP_ID_NOT_FOUND => error.because(Reason::UnknownGroup),
        UNKNOWN_MEMBER_ID | FENCED_MEMBER_EPOCH => error.because(Reason::UnknownMember),
        STALE_MEMBER_EPOCH | ILLEGAL_GENERATION => error.because(Reason::StaleMemberEpoch),
        UNRELEASED_INSTANCE_ID => error.because(Reason::UnreleasedInstanceId),
        OUT_OF_ORDER_SEQUENCE_NUMBER | UNKNOWN_PRODUCER_ID => {
            error.because(Reason::OutOfOrderSequence)
        }
        INVALID_PRODUCER_EPOCH | PRODUCER_FENCED => error.because(Reason::OldProducerEpoch),
        INVALID_TXN_STATE => error.because(Reason::InvalidTransactionState),
        INVALID_PRODUCER_ID_MAPPING => error.because(Reason::UnknownTransactionalProducer),
        CONCURRENT_TRANSACTIONS => error.because(Reason::ConcurrentTransaction),
        _ => error,
    })
}

/// Whether another attempt may succeed.
pub(super) fn is_transient(error: &Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::Unavailable | ErrorKind::OutcomeUnknown
    )
}

/// Whether a broker lacks a topic. It may be deleted, or the broker may not have heard of it yet.
pub(super) fn is_unknown_topic(error: &Error) -> bool {
    error.reason() == Some(Reason::UnknownTopicOrPartition)
}

/// The same failure with another kind.
pub(super) fn with_kind(kind: ErrorKind, error: &Error) -> Error {
    error.restate(kind, error.to_string())
}

/// The result in the response to a request that names a single item.
pub(super) fn only<T>(results: impl IntoIterator<Item = T>) -> Result<T> {
    results.into_iter().next().ok_or_else(unanswered)
}

/// The error for a part of a request that the response leaves out.
pub(super) fn unanswered() -> Error {
    error!(OutcomeUnknown, "the broker's response is incomplete")
}

pub(super) fn closed() -> Error {
    error!(Closed, "the broker was closed")
}
