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
    /// The user who has logged in. `None` if the server has no logins.
    pub user: Option<&'a str>,
    /// The address that the client connects from.
    pub address: SocketAddr,
    /// What the client wants to do.
    pub operation: Operation,
    /// What the client wants to do it with.
    pub resource: Resource<'a>,
}

/// A kind of access. These are the operations of Kafka's access control lists.
///
/// If the program's function allows any operation with a resource, that includes `Describe` and
/// `DescribeConfigs`.
///
/// ```
/// use annals::kafka::{KafkaOptions, Operation};
///
/// let read_only = KafkaOptions::new().authorize(|access| access.operation == Operation::Read);
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Operation {
    /// Fetch from a topic, or join a group.
    ///
    /// A commit needs this for the group and for the topic.
    Read,
    /// Produce to a topic, or use a transactional id.
    Write,
    /// Create a topic.
    Create,
    /// Delete a topic or its records, or a group or its offsets.
    Delete,
    /// Add partitions to a topic, or manage the cluster's users and access control lists.
    Alter,
    /// See that a resource exists, with its partitions, members and offsets.
    ///
    /// For the cluster, these are its disks, its users and its access control lists.
    Describe,
    /// See the settings of a topic, a group or a broker.
    DescribeConfigs,
    /// Change these settings.
    AlterConfigs,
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

impl Resource<'_> {
    /// The operations that exist for this kind of resource.
    pub(crate) fn operations(self) -> &'static [Operation] {
        use Operation::*;
        match self {
            Self::Topic(_) => &[
                Read,
                Write,
                Create,
                Delete,
                Alter,
                Describe,
                DescribeConfigs,
                AlterConfigs,
            ],
            Self::Group(_) => &[Read, Delete, Describe, DescribeConfigs, AlterConfigs],
            Self::TransactionalId(_) => &[Write, Describe],
            Self::Cluster => &[Create, Alter, Describe, DescribeConfigs, AlterConfigs],
        }
    }
}
