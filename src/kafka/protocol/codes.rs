//! Kafka's error codes, and how they correspond to the errors of this crate.
//!
//! The names and numbers are those of the "Kafka protocol guide".

use crate::error::Reason;
use crate::kafka::protocol::wire::StrBytes;
use crate::{Error, ErrorKind};

/// A message is cut to this many characters. It may quote a long name that the client has sent.
const MESSAGE_CHARS_MAX: usize = 500;

pub(crate) const UNKNOWN_SERVER_ERROR: i16 = -1;
pub(crate) const NONE: i16 = 0;
pub(crate) const OFFSET_OUT_OF_RANGE: i16 = 1;
pub(crate) const CORRUPT_MESSAGE: i16 = 2;
pub(crate) const UNKNOWN_TOPIC_OR_PARTITION: i16 = 3;
pub(crate) const LEADER_NOT_AVAILABLE: i16 = 5;
pub(crate) const NOT_LEADER_OR_FOLLOWER: i16 = 6;
pub(crate) const REQUEST_TIMED_OUT: i16 = 7;
pub(crate) const REPLICA_NOT_AVAILABLE: i16 = 9;
pub(crate) const MESSAGE_TOO_LARGE: i16 = 10;
pub(crate) const OFFSET_METADATA_TOO_LARGE: i16 = 12;
pub(crate) const NETWORK_EXCEPTION: i16 = 13;
pub(crate) const COORDINATOR_LOAD_IN_PROGRESS: i16 = 14;
pub(crate) const COORDINATOR_NOT_AVAILABLE: i16 = 15;
pub(crate) const NOT_COORDINATOR: i16 = 16;
pub(crate) const INVALID_TOPIC_EXCEPTION: i16 = 17;
pub(crate) const RECORD_LIST_TOO_LARGE: i16 = 18;
pub(crate) const NOT_ENOUGH_REPLICAS: i16 = 19;
pub(crate) const NOT_ENOUGH_REPLICAS_AFTER_APPEND: i16 = 20;
pub(crate) const INVALID_REQUIRED_ACKS: i16 = 21;
pub(crate) const ILLEGAL_GENERATION: i16 = 22;
pub(crate) const INCONSISTENT_GROUP_PROTOCOL: i16 = 23;
pub(crate) const INVALID_GROUP_ID: i16 = 24;
pub(crate) const UNKNOWN_MEMBER_ID: i16 = 25;
pub(crate) const INVALID_SESSION_TIMEOUT: i16 = 26;
pub(crate) const REBALANCE_IN_PROGRESS: i16 = 27;
pub(crate) const INVALID_COMMIT_OFFSET_SIZE: i16 = 28;
pub(crate) const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
pub(crate) const GROUP_AUTHORIZATION_FAILED: i16 = 30;
pub(crate) const CLUSTER_AUTHORIZATION_FAILED: i16 = 31;
pub(crate) const INVALID_TIMESTAMP: i16 = 32;
pub(crate) const UNSUPPORTED_SASL_MECHANISM: i16 = 33;
pub(crate) const ILLEGAL_SASL_STATE: i16 = 34;
pub(crate) const UNSUPPORTED_VERSION: i16 = 35;
pub(crate) const TOPIC_ALREADY_EXISTS: i16 = 36;
pub(crate) const INVALID_PARTITIONS: i16 = 37;
pub(crate) const INVALID_REPLICATION_FACTOR: i16 = 38;
pub(crate) const INVALID_REPLICA_ASSIGNMENT: i16 = 39;
pub(crate) const INVALID_CONFIG: i16 = 40;
pub(crate) const NOT_CONTROLLER: i16 = 41;
pub(crate) const INVALID_REQUEST: i16 = 42;
pub(crate) const POLICY_VIOLATION: i16 = 44;
pub(crate) const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
pub(crate) const INVALID_PRODUCER_EPOCH: i16 = 47;
pub(crate) const INVALID_TXN_STATE: i16 = 48;
pub(crate) const INVALID_PRODUCER_ID_MAPPING: i16 = 49;
pub(crate) const INVALID_TRANSACTION_TIMEOUT: i16 = 50;
pub(crate) const CONCURRENT_TRANSACTIONS: i16 = 51;
pub(crate) const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
pub(crate) const OPERATION_NOT_ATTEMPTED: i16 = 55;
pub(crate) const KAFKA_STORAGE_ERROR: i16 = 56;
pub(crate) const LOG_DIR_NOT_FOUND: i16 = 57;
pub(crate) const SASL_AUTHENTICATION_FAILED: i16 = 58;
pub(crate) const UNKNOWN_PRODUCER_ID: i16 = 59;
pub(crate) const DELEGATION_TOKEN_AUTH_DISABLED: i16 = 61;
pub(crate) const DELEGATION_TOKEN_REQUEST_NOT_ALLOWED: i16 = 64;
pub(crate) const NON_EMPTY_GROUP: i16 = 68;
pub(crate) const GROUP_ID_NOT_FOUND: i16 = 69;
pub(crate) const FETCH_SESSION_ID_NOT_FOUND: i16 = 70;
pub(crate) const FENCED_LEADER_EPOCH: i16 = 74;
pub(crate) const UNKNOWN_LEADER_EPOCH: i16 = 75;
pub(crate) const UNSUPPORTED_COMPRESSION_TYPE: i16 = 76;
pub(crate) const OFFSET_NOT_AVAILABLE: i16 = 78;
pub(crate) const MEMBER_ID_REQUIRED: i16 = 79;
pub(crate) const GROUP_MAX_SIZE_REACHED: i16 = 81;
pub(crate) const FENCED_INSTANCE_ID: i16 = 82;
pub(crate) const ELIGIBLE_LEADERS_NOT_AVAILABLE: i16 = 83;
pub(crate) const ELECTION_NOT_NEEDED: i16 = 84;
pub(crate) const NO_REASSIGNMENT_IN_PROGRESS: i16 = 85;
pub(crate) const GROUP_SUBSCRIBED_TO_TOPIC: i16 = 86;
pub(crate) const INVALID_RECORD: i16 = 87;
pub(crate) const UNSTABLE_OFFSET_COMMIT: i16 = 88;
pub(crate) const THROTTLING_QUOTA_EXCEEDED: i16 = 89;
pub(crate) const PRODUCER_FENCED: i16 = 90;
pub(crate) const RESOURCE_NOT_FOUND: i16 = 91;
pub(crate) const DUPLICATE_RESOURCE: i16 = 92;
pub(crate) const UNACCEPTABLE_CREDENTIAL: i16 = 93;
pub(crate) const INVALID_UPDATE_VERSION: i16 = 95;
pub(crate) const UNKNOWN_TOPIC_ID: i16 = 100;
pub(crate) const TRANSACTIONAL_ID_NOT_FOUND: i16 = 105;
pub(crate) const FENCED_MEMBER_EPOCH: i16 = 110;
pub(crate) const UNRELEASED_INSTANCE_ID: i16 = 111;
pub(crate) const UNSUPPORTED_ASSIGNOR: i16 = 112;
pub(crate) const STALE_MEMBER_EPOCH: i16 = 113;
pub(crate) const MISMATCHED_ENDPOINT_TYPE: i16 = 114;
pub(crate) const UNSUPPORTED_ENDPOINT_TYPE: i16 = 115;
pub(crate) const TRANSACTION_ABORTABLE: i16 = 120;
pub(crate) const INVALID_REGULAR_EXPRESSION: i16 = 128;

/// The code for an error. Its reason decides, and without one its kind.
pub(crate) fn code_of(error: &Error) -> i16 {
    let Some(reason) = error.reason() else {
        return code_of_kind(error.kind());
    };
    match reason {
        Reason::UnknownTopicOrPartition => UNKNOWN_TOPIC_OR_PARTITION,
        Reason::InvalidName => INVALID_TOPIC_EXCEPTION,
        Reason::InvalidPartitions => INVALID_PARTITIONS,
        Reason::InvalidSetting => INVALID_CONFIG,
        Reason::DamagedBatch => CORRUPT_MESSAGE,
        Reason::InvalidBatch => INVALID_RECORD,
        Reason::BatchTooLarge => MESSAGE_TOO_LARGE,
        Reason::InvalidTimestamp => INVALID_TIMESTAMP,
        Reason::UnsupportedCompression => UNSUPPORTED_COMPRESSION_TYPE,
        Reason::InvalidGroupName => INVALID_GROUP_ID,
        Reason::UnknownGroup => GROUP_ID_NOT_FOUND,
        Reason::NonEmptyGroup => NON_EMPTY_GROUP,
        Reason::GroupFull => GROUP_MAX_SIZE_REACHED,
        Reason::InconsistentProtocol => INCONSISTENT_GROUP_PROTOCOL,
        Reason::UnknownMember => UNKNOWN_MEMBER_ID,
        Reason::UnreleasedInstanceId => UNRELEASED_INSTANCE_ID,
        Reason::IllegalGeneration => ILLEGAL_GENERATION,
        Reason::RebalanceInProgress => REBALANCE_IN_PROGRESS,
        Reason::StaleMemberEpoch => STALE_MEMBER_EPOCH,
        Reason::OldProducerEpoch => INVALID_PRODUCER_EPOCH,
        Reason::OutOfOrderSequence => OUT_OF_ORDER_SEQUENCE_NUMBER,
        Reason::InvalidTransactionState => INVALID_TXN_STATE,
        Reason::ConcurrentTransaction => CONCURRENT_TRANSACTIONS,
        Reason::UnknownTransactionalProducer => INVALID_PRODUCER_ID_MAPPING,
        Reason::InvalidTransactionTimeout => INVALID_TRANSACTION_TIMEOUT,
    }
}

fn code_of_kind(kind: ErrorKind) -> i16 {
    use ErrorKind::*;
    match kind {
        NotFound => UNKNOWN_TOPIC_OR_PARTITION,
        AlreadyExists => TOPIC_ALREADY_EXISTS,
        InvalidInput => INVALID_REQUEST,
        OutOfRange => OFFSET_OUT_OF_RANGE,
        InUse | TooLarge => POLICY_VIOLATION,
        // The client looks up the leader, and retries there.
        Unavailable | Closed | Diverged => NOT_LEADER_OR_FOLLOWER,
        // The client retries, and knows that the first attempt may have had its effect.
        OutcomeUnknown | BufferFull | Conflict => REQUEST_TIMED_OUT,
        // The client retries until its own timeout.
        NoSpace | TooManyFiles | Corrupt | Poisoned | ReadOnly | Locked | Io => KAFKA_STORAGE_ERROR,
        _ => UNKNOWN_SERVER_ERROR,
    }
}

/// Why a request, or its part for one topic or partition, is not carried out.
#[derive(Clone, Debug)]
pub(crate) struct Refusal {
    pub(crate) code: i16,
    message: StrBytes,
}

/// The result for a request, or for one part of it.
pub(crate) type Answer<T> = Result<T, Refusal>;

impl Refusal {
    #[cold]
    pub(crate) fn new(code: i16, message: impl std::fmt::Display) -> Self {
        let message: String = message
            .to_string()
            .chars()
            .take(MESSAGE_CHARS_MAX)
            .collect();
        let message = message.into();
        Self { code, message }
    }
}

impl From<Error> for Refusal {
    fn from(error: Error) -> Self {
        let code = code_of(&error);
        // Many responses have no room for the message, and only the operator can mend these.
        if [UNKNOWN_SERVER_ERROR, UNSUPPORTED_COMPRESSION_TYPE].contains(&code)
            || error.kind() == ErrorKind::Corrupt
        {
            tracing::warn!(%error, "a request of a Kafka client has failed");
        }
        match error.cause() {
            // The remedy names a method, which no client has.
            Some(crate::Cause::Safeguard { harm, .. }) => Self::new(
                code,
                format_args!("{harm}. Delete the stream process first"),
            ),
            _ => Self::new(code, error),
        }
    }
}

/// For a refusal that ends the connection.
impl From<Refusal> for Error {
    fn from(Refusal { code, message }: Refusal) -> Self {
        error!(InvalidInput, "error code {code}: {message}")
    }
}

/// The error code and the error message for a response.
pub(crate) fn outcome<T>(answer: &Answer<T>) -> (i16, Option<StrBytes>) {
    match answer {
        Ok(_) => (NONE, None),
        Err(refusal) => (refusal.code, Some(refusal.message.clone())),
    }
}

/// The error code for a response that has no message.
pub(crate) fn code<T>(answer: &Answer<T>) -> i16 {
    answer
        .as_ref()
        .map_or_else(|refusal| refusal.code, |_| NONE)
}

/// A [`Refusal`] from the name of a code and a format string.
macro_rules! refusal {
    ($code:ident, $($message:tt)+) => {
        $crate::kafka::protocol::codes::Refusal::new($crate::kafka::protocol::codes::$code, format_args!($($message)+))
    };
}

macro_rules! refuse {
    ($($refusal:tt)+) => { return Err(refusal!($($refusal)+)) };
}
