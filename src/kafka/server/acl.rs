//! The entries of Kafka's access control lists, and what they say about an access.
//!
//! The numbers and the rules are those of KIP-11, KIP-140 and KIP-290. This is plain data.

use crate::kafka::server::access::{Access, Operation, Resource};
use crate::kafka::server::codes::Answer;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

/// In a filter, this stands for all resource types, pattern types, operations or permissions.
const ANY: i8 = 1;

const TOPIC: i8 = 2;
const GROUP: i8 = 3;
const CLUSTER: i8 = 4;
const TRANSACTIONAL_ID: i8 = 5;
/// Kafka also has delegation tokens and users. Entries for them are stored, and apply to nothing.
const RESOURCE_TYPE_MAX: i8 = 7;

/// A filter with this pattern type finds the entries that apply to a name.
const MATCH: i8 = 2;
const LITERAL: i8 = 3;
const PREFIXED: i8 = 4;

const ALL_OPERATIONS: i8 = 2;
pub(crate) const CLUSTER_ACTION: i8 = 9;
pub(crate) const IDEMPOTENT_WRITE: i8 = 12;
const OPERATION_MAX: i8 = 15;

const DENY: i8 = 2;
const ALLOW: i8 = 3;

/// As a literal name, a user or a host, this stands for all of them.
const WILDCARD: &str = "*";
const CLUSTER_NAME: &str = "kafka-cluster";
const USER_PREFIX: &str = "User:";

/// The name of each client of a server without logins.
pub(crate) const ANONYMOUS: &str = "ANONYMOUS";

/// The longest name of a resource or of a principal, in bytes.
const NAME_LEN_MAX: usize = 1024;

pub(crate) fn number_of(operation: Operation) -> i8 {
    match operation {
        Operation::Read => 3,
        Operation::Write => 4,
        Operation::Create => 5,
        Operation::Delete => 6,
        Operation::Alter => 7,
        Operation::Describe => 8,
        Operation::DescribeConfigs => 10,
        Operation::AlterConfigs => 11,
    }
}

/// Allows or denies an operation with some resources to a principal at a host.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Entry {
    pub(crate) resource_type: i8,
    pub(crate) pattern_type: i8,
    pub(crate) name: String,
    pub(crate) principal: String,
    pub(crate) host: String,
    pub(crate) operation: i8,
    pub(crate) permission: i8,
}

impl Entry {
    /// Refuses an entry that could never apply, because one that denies would then deceive.
    pub(crate) fn check(&self) -> Answer<()> {
        let is_name = |text: &str| {
            (1..=NAME_LEN_MAX).contains(&text.len()) && !text.contains(char::is_control)
        };
        let expected = if !(TOPIC..=RESOURCE_TYPE_MAX).contains(&self.resource_type) {
            "a resource type, and not ANY"
        } else if ![LITERAL, PREFIXED].contains(&self.pattern_type) {
            "the pattern type LITERAL or PREFIXED"
        } else if !is_name(&self.name) {
            "a name of 1 to 1,024 bytes, without control characters"
        } else if self.resource_type == CLUSTER && self.name != CLUSTER_NAME {
            "the name kafka-cluster for the cluster"
        } else if !self
            .principal
            .strip_prefix(USER_PREFIX)
            .is_some_and(is_name)
        {
            "a principal such as User:alice or User:*"
        } else if self.host != WILDCARD && self.host.parse::<IpAddr>().is_err() {
            "an IP address or * as the host"
        } else if !(ALL_OPERATIONS..=OPERATION_MAX).contains(&self.operation) {
            "an operation, and not ANY"
        } else if ![DENY, ALLOW].contains(&self.permission) {
            "the permission ALLOW or DENY"
        } else {
            return Ok(());
        };
        refuse!(INVALID_REQUEST, "expected {expected}, found {self:?}")
    }

    fn covers(&self, name: &str) -> bool {
        match self.pattern_type {
            PREFIXED => name.starts_with(&self.name),
            _ => self.name == name || self.name == WILDCARD,
        }
    }

    /// Whether this entry speaks of the client and the operation of an access.
    fn applies_to(&self, access: &Access<'_>) -> bool {
        use Operation::*;
        let including: &[Operation] = match (self.permission, access.operation) {
            (ALLOW, Describe) => &[Read, Write, Delete, Alter],
            (ALLOW, DescribeConfigs) => &[AlterConfigs],
            _ => &[],
        };
        let mut operations = including.iter().chain([&access.operation]);
        let user = self.principal.strip_prefix(USER_PREFIX);
        let address = access.address.ip().to_canonical();
        let is_host = |host: IpAddr| host.to_canonical() == address;
        (self.operation == ALL_OPERATIONS || operations.any(|it| number_of(*it) == self.operation))
            && (user == Some(WILDCARD) || user == Some(access.user.unwrap_or(ANONYMOUS)))
            && (self.host == WILDCARD || self.host.parse().is_ok_and(is_host))
    }
}

/// Chooses entries to describe or to delete. `None` stands for any text.
pub(crate) struct Filter<'a> {
    pub(crate) resource_type: i8,
    pub(crate) pattern_type: i8,
    pub(crate) name: Option<&'a str>,
    pub(crate) principal: Option<&'a str>,
    pub(crate) host: Option<&'a str>,
    pub(crate) operation: i8,
    pub(crate) permission: i8,
}

impl Filter<'_> {
    pub(crate) fn check(&self) -> Answer<()> {
        for (what, number, max) in [
            ("resource type", self.resource_type, RESOURCE_TYPE_MAX),
            ("pattern type", self.pattern_type, PREFIXED),
            ("operation", self.operation, OPERATION_MAX),
            ("permission", self.permission, ALLOW),
        ] {
            if !(ANY..=max).contains(&number) {
                refuse!(INVALID_REQUEST, "there is no {what} {number}");
            }
        }
        Ok(())
    }

    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        let has_number = |wanted: i8, number: i8| wanted == ANY || wanted == number;
        let has_text = |wanted: Option<&str>, text: &str| wanted.is_none_or(|it| it == text);
        let has_pattern = match self.pattern_type {
            MATCH => self.name.is_none_or(|name| entry.covers(name)),
            wanted => has_number(wanted, entry.pattern_type) && has_text(self.name, &entry.name),
        };
        has_pattern
            && has_number(self.resource_type, entry.resource_type)
            && has_text(self.principal, &entry.principal)
            && has_text(self.host, &entry.host)
            && has_number(self.operation, entry.operation)
            && has_number(self.permission, entry.permission)
    }
}

/// What the lists say about an access. Of several, the last one in this order counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Verdict {
    /// No entry covers the resource.
    NoList,
    /// Entries cover the resource, but none speaks of this client and operation.
    NotListed,
    Allowed,
    Denied,
}

/// All entries.
#[derive(Default)]
pub(crate) struct Lists {
    by_name: HashMap<String, Vec<Entry>>,
    /// The lengths of the names of prefixed entries.
    prefix_lens: BTreeSet<usize>,
}

impl Lists {
    pub(crate) fn add(&mut self, entry: Entry) {
        if entry.pattern_type == PREFIXED {
            self.prefix_lens.insert(entry.name.len());
        }
        let entries = self.by_name.entry(entry.name.clone()).or_default();
        entries.push(entry);
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Entry> {
        self.by_name.values().flatten()
    }

    pub(crate) fn judge(&self, access: &Access<'_>) -> Verdict {
        let (resource_type, name) = match access.resource {
            Resource::Topic(name) => (TOPIC, name),
            Resource::Group(name) => (GROUP, name),
            Resource::TransactionalId(name) => (TRANSACTIONAL_ID, name),
            Resource::Cluster => (CLUSTER, CLUSTER_NAME),
        };
        let prefixes = self.prefix_lens.iter().filter_map(|len| name.get(..*len));
        let candidates = prefixes.chain([name, WILDCARD]);
        let entries = candidates.filter_map(|it| self.by_name.get(it)).flatten();
        let covering = entries.filter(|it| it.resource_type == resource_type && it.covers(name));
        let verdicts = covering.map(|entry| match (entry.applies_to(access), entry.permission) {
            (false, _) => Verdict::NotListed,
            (true, ALLOW) => Verdict::Allowed,
            (true, _) => Verdict::Denied,
        });
        let verdict = verdicts.max().unwrap_or(Verdict::NoList);
        // A client that may create with the cluster may create any topic.
        let with_cluster = Access {
            resource: Resource::Cluster,
            ..*access
        };
        if (resource_type, access.operation) == (TOPIC, Operation::Create)
            && self.judge(&with_cluster) == Verdict::Allowed
        {
            return verdict.max(Verdict::Allowed);
        }
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Operation::*;
    use Verdict::*;

    #[test]
    fn entries_decide_as_in_kafka() {
        let mut lists = Lists::default();
        for (resource_type, pattern_type, name, user, host, operation, permission) in [
            (TOPIC, PREFIXED, "shop.", "alice", "*", Read, ALLOW),
            (TOPIC, LITERAL, "shop.wages", "*", "*", Read, DENY),
            (TOPIC, LITERAL, "logs", "*", "10.0.0.1", AlterConfigs, ALLOW),
            (TOPIC, LITERAL, "logs", "*", "10.0.0.2", Write, ALLOW),
            (GROUP, LITERAL, "*", "bob", "*", Read, ALLOW),
            (CLUSTER, LITERAL, CLUSTER_NAME, "bob", "*", Create, ALLOW),
        ] {
            lists.add(Entry {
                resource_type,
                pattern_type,
                name: name.into(),
                principal: format!("User:{user}"),
                host: host.into(),
                operation: number_of(operation),
                permission,
            });
        }
        for (user, operation, resource, expected) in [
            ("alice", Read, Resource::Topic("shop.carts"), Allowed),
            ("alice", Describe, Resource::Topic("shop."), Allowed),
            ("alice", Write, Resource::Topic("shop.carts"), NotListed),
            ("alice", Read, Resource::Topic("shop"), NoList),
            ("alice", Read, Resource::Topic("shop€"), NoList),
            ("alice", Read, Resource::Topic("shop.wages"), Denied),
            ("alice", Describe, Resource::Topic("shop.wages"), Allowed),
            ("alice", DescribeConfigs, Resource::Topic("logs"), Allowed),
            ("alice", Write, Resource::Topic("logs"), NotListed),
            ("alice", Read, Resource::Topic("logs2"), NoList),
            ("alice", Read, Resource::Group("shop.carts"), NotListed),
            ("alice", Create, Resource::Topic("new"), NoList),
            ("bob", Create, Resource::Topic("new"), Allowed),
            ("bob", Read, Resource::Group("any"), Allowed),
            ("bob", Write, Resource::TransactionalId("any"), NoList),
        ] {
            let access = Access {
                user: Some(user),
                address: "[::ffff:10.0.0.1]:1".parse().unwrap(),
                operation,
                resource,
            };
            assert_eq!(lists.judge(&access), expected, "{access:?}");
        }
    }
}
