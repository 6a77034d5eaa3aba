//! The topics that annals keeps for itself.

/// The names of [`TopicKind::Internal`] topics begin with this.
pub(crate) const INTERNAL_PREFIX: &str = "__annals.";
/// The committed offsets of all groups, in one partition. The first commit creates the topic.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The id of that topic in a cluster, where it is only a copy of the offsets in the catalog.
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) const OFFSETS_COPY_ID: u128 = u128::from_be_bytes(*b"consumer_offsets");
/// The access control lists of the server.
pub(crate) const ACLS_TOPIC: &str = "__kafka_acls";
/// The settings that Kafka's clients have given to groups.
pub(crate) const GROUP_SETTINGS_TOPIC: &str = "__kafka_group_settings";
/// Which user of the server has created each topic, group and transactional id.
pub(crate) const OWNERS_TOPIC: &str = "__kafka_owners";
/// The keys of the server's users.
pub(crate) const USERS_TOPIC: &str = "__kafka_users";

/// What a topic is for. Its name tells.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum TopicKind {
    User,
    /// It has transactions or the data of processes. Users can read it, and cannot change it.
    Internal,
    /// It has the committed offsets. Only Kafka's clients can read it.
    Offsets,
    /// It is a table of the server, which hides it from all clients. An operator can delete it.
    Server,
}

impl TopicKind {
    pub(crate) fn of(name: &str) -> Self {
        let tables = [ACLS_TOPIC, GROUP_SETTINGS_TOPIC, OWNERS_TOPIC, USERS_TOPIC];
        if name.starts_with(INTERNAL_PREFIX) {
            Self::Internal
        } else if name == OFFSETS_TOPIC {
            Self::Offsets
        } else if tables.iter().any(|it| it.eq_ignore_ascii_case(name)) {
            // Some file systems ignore the case of letters, so a client could reach it by any of them.
            Self::Server
        } else {
            Self::User
        }
    }
}
