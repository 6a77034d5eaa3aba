//! Proposals, which are the payload of Raft entries, and the outcomes of their commands.

use crate::cluster::codec::{Mirror, Wire, decode, encode};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::broker::replication::Command;
use crate::error::Reason;
use crate::{Error, ErrorKind, Result};
use std::fmt;
use std::ops::Range;
use std::sync::Arc;

/// The result of a command, which is the same on all replicas. The range has the offsets of an
/// append.
pub(crate) type Outcome = Result<Range<u64>>;

/// The error kinds that keep their meaning on another broker, with their names in the format. Any
/// other kind arrives as `Io`.
const KINDS: [(ErrorKind, &str); 13] = [
    (ErrorKind::NotFound, "NotFound"),
    (ErrorKind::AlreadyExists, "AlreadyExists"),
    (ErrorKind::InvalidInput, "InvalidInput"),
    (ErrorKind::OutOfRange, "OutOfRange"),
    (ErrorKind::Conflict, "Conflict"),
    (ErrorKind::Fenced, "Fenced"),
    (ErrorKind::Unavailable, "Unavailable"),
    (ErrorKind::OutcomeUnknown, "OutcomeUnknown"),
    (ErrorKind::Closed, "Closed"),
    (ErrorKind::TooLarge, "TooLarge"),
    (ErrorKind::Unsupported, "Unsupported"),
    (ErrorKind::NoSpace, "NoSpace"),
    (ErrorKind::Corrupt, "Corrupt"),
];

#[derive(Serialize, Deserialize)]
pub(crate) struct EncodedError {
    kind: String,
    message: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<Reason>,
}

impl<T: Wire + Clone> Mirror for Result<T> {
    type Encoded = Result<T, EncodedError>;

    fn to_encoded(&self) -> Self::Encoded {
        self.clone().map_err(|error| {
            let known = KINDS.iter().find(|(kind, _)| *kind == error.kind());
            EncodedError {
                kind: known.map_or("Io", |(_, name)| name).to_owned(),
                message: error.to_string(),
                reason: error.reason(),
            }
        })
    }

    fn from_encoded(encoded: Self::Encoded) -> Result<Self> {
        Ok(encoded.map_err(|error| {
            let known = KINDS.iter().find(|(_, name)| *name == error.kind);
            let kind = known.map_or(ErrorKind::Io, |(kind, _)| *kind);
            let decoded = Error::new(kind, error.message);
            match error.reason {
                Some(reason) => decoded.because(reason),
                None => decoded,
            }
        }))
    }
}

/// The payload of a Raft entry: an encoded [`Sender`], followed by the list of its commands. It is
/// encoded once, and clones share the bytes.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal(pub(crate) Arc<ByteBuf>);

/// The header of a [`Proposal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Sender {
    /// The node that has submitted the commands.
    pub(crate) node: u64,
    /// Counts the starts of the node.
    pub(crate) session: u64,
    /// Counts the proposals of a session. A retry has the same sequence.
    pub(crate) sequence: u64,
    /// A broker that has applied this many entries of the catalog knows the topics of the commands.
    pub(crate) catalog_len: u64,
}

impl Proposal {
    pub(crate) fn new<'a>(
        sender: Sender,
        commands: impl ExactSizeIterator<Item = &'a Command>,
    ) -> Self {
        let commands: Vec<_> = commands.collect();
        let len = |command: &&Command| match command {
            Command::Append { batch, .. } => 128 + batch.len(),
            _ => 0,
        };
        // A vector that grows would copy the batches again.
        let mut bytes = Vec::with_capacity(128 + commands.iter().map(len).sum::<usize>());
        encode(&sender, &mut bytes);
        encode(&commands, &mut bytes);
        Self(Arc::new(bytes.into()))
    }

    /// Decodes the sender alone, which is cheap.
    pub(crate) fn sender(&self) -> Result<Sender> {
        decode(&mut &self.0[..])
    }

    pub(crate) fn read(&self) -> Result<(Sender, Vec<Command>)> {
        let mut bytes = &self.0[..];
        Ok((decode(&mut bytes)?, Wire::from_bytes(bytes)?))
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "Proposal({} bytes)", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self:?}")
    }
}
