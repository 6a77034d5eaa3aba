//! What a client wants to do, as the program's function for authorization sees it.

use std::net::SocketAddr;

/// What a client wants to do. See [`KafkaOptions::authorize`](super::KafkaOptions::authorize).
///
/// ```
/// use annals::kafka::{Access, Operation};
///
/// fn only_alice_changes_things(access: &Access<'_>) -> bool {
///     access.operation == Operation::Read || access.user == Some("alice")
/// }
/// ```
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Access<'a> {
    /// The user who has logged in. `None` if the server has no users.
    pub user: Option<&'a str>,
    /// The address that the client connects from.
    pub address: SocketAddr,
    /// What the client wants to do.
    pub operation: Operation,
    /// What the client wants to do it with.
    pub resource: Resource<'a>,
}

/// A kind of access. None includes another one.
///
/// A client that may do any of them with a topic can also see that the topic exists, with its
/// partitions, offsets and settings. Likewise it can see a group, with its members and offsets.
///
/// ```
/// use annals::kafka::{KafkaOptions, Operation};
///
/// let read_only = KafkaOptions::new().authorize(|access| access.operation == Operation::Read);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Fetch from a topic, join a group, or see the cluster's settings and disks.
    ///
    /// A commit needs this for the group and for the topic.
    Read,
    /// Produce to a topic, or use a transactional id.
    Write,
    /// Create, change or delete a topic, delete records, groups or offsets, or manage users.
    Administer,
}

impl Operation {
    pub(crate) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Administer];
}

/// Something that a client can be allowed to use.
///
/// ```
/// use annals::kafka::{KafkaOptions, Resource};
///
/// let options = KafkaOptions::new().authorize(|access| match access.resource {
///     Resource::Topic(name) => name.starts_with("public."),
///     _ => false,
/// });
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Resource<'a> {
    /// The topic with this name. It may not exist.
    Topic(&'a str),
    /// The consumer group with this name. It may not exist.
    Group(&'a str),
    /// The transactions of the producer with this id.
    TransactionalId(&'a str),
    /// The brokers, with their settings, disks and users.
    Cluster,
}
