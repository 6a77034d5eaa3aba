//! The state of the catalog: topics, groups, committed offsets, and the placement of replicas.

use crate::broker::{Broker, too_many_topics};
use crate::cluster::state::groups::GroupState;
use crate::cluster::types::Members;
use crate::group::offsets::{self, begin_new, key_of, topic_id_of};
use crate::record::TopicPartition;
use crate::replication::GroupMember;
use crate::settings::TopicOptions;
use crate::{Error, ErrorKind, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The part of the state that the catalog uses.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CatalogState {
    pub(crate) topics: BTreeMap<u128, TopicState>,
    /// The committed offsets, as keys and values of `__consumer_offsets`.
    #[serde(with = "byte_map")]
    pub(crate) offsets: BTreeMap<Vec<u8>, Vec<u8>>,
    pub(crate) groups: BTreeMap<Arc<str>, GroupState>,
    /// By node: how often its group members were removed. This fences their late commits.
    removals: BTreeMap<u64, u64>,
    /// By group: the milliseconds for which it has had no members and no commits.
    idle: BTreeMap<Arc<str>, u64>,
    /// By shard: the numbers of the brokers that should have a replica. A shard that is not
    /// initialized yet is missing.
    pub(crate) placement: BTreeMap<u32, BTreeSet<u32>>,
    /// The node that has founded the cluster.
    pub(crate) founder: u64,
    /// The highest level that all brokers have supported at the same time. See
    /// [`LEVEL`](crate::cluster::types::LEVEL).
    pub(crate) level: u32,
    /// Nodes that have left the cluster for ever.
    pub(crate) removed: BTreeSet<u64>,
}

/// A topic in the catalog.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopicState {
    pub(crate) name: Arc<str>,
    /// The content of its settings file.
    pub(crate) settings: String,
    pub(crate) partition_count: u32,
}

/// Encodes the keys and values of a map as byte strings.
mod byte_map {
    use serde::{Deserialize, Deserializer, Serializer};
    use serde_bytes::{ByteBuf, Bytes};
    use std::collections::BTreeMap;

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    pub(super) fn serialize<S: Serializer>(map: &Map, to: S) -> Result<S::Ok, S::Error> {
        to.collect_map(
            map.iter()
                .map(|(key, value)| (Bytes::new(key), Bytes::new(value))),
        )
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Map, D::Error> {
        let map = BTreeMap::<ByteBuf, ByteBuf>::deserialize(from)?.into_iter();
        Ok(map
            .map(|(key, value)| (key.into_vec(), value.into_vec()))
            .collect())
    }
}

impl CatalogState {
    pub(super) fn create_topic(&mut self, name: &Arc<str>, settings: &str) -> Result<()> {
        if self.find(name).is_some() {
            bail!(AlreadyExists, "there is a topic {name}");
        }
        crate::topic::name::ensure_portable(name)?;
        let mut names = self.topics.values().map(|row| &row.name);
        if let Some(other) = names.find(|other| other.eq_ignore_ascii_case(name)) {
            return Err(crate::topic::name::differs_only_in_case(name, other));
        }
        if self.topics.len() >= Broker::TOPICS_MAX {
            return Err(too_many_topics());
        }
        let (id, options) = parse_settings(settings)?;
        if let Some(other) = self.topics.get(&id) {
            bail!(
                Conflict,
                "topic {name} would have the same id as topic {}: try again",
                other.name
            );
        }
        let row = TopicState {
            name: name.clone(),
            settings: settings.to_owned(),
            partition_count: options.partitions,
        };
        self.topics.insert(id, row);
        self.assign_all();
        Ok(())
    }

    pub(super) fn alter_topic(
        &mut self,
        name: &Arc<str>,
        seen: &str,
        settings: &str,
    ) -> Result<()> {
        let id = self
            .find(name)
            .ok_or_else(|| error!(NotFound, "there is no topic {name}"))?;
        let (new_id, options) = parse_settings(settings)?;
        let row = self.topics.get_mut(&id).expect("it was found");
        if row.settings != seen || new_id != id {
            bail!(
                Conflict,
                "somebody else has changed topic {name} at the same time: try again"
            );
        }
        if row.partition_count > options.partitions {
            bail!(
                InvalidInput,
                "topic {name} has {} partitions: none can be taken away",
                row.partition_count
            );
        }
        let new = row.partition_count..options.partitions;
        row.partition_count = options.partitions;
        settings.clone_into(&mut row.settings);
        for (key, value) in begin_new(&self.offsets, name, id, new)? {
            self.offsets.extend(value.map(|value| (key, value)));
        }
        self.assign_all();
        Ok(())
    }

    pub(super) fn delete_topic(&mut self, name: &str, topic_id: u128) -> Result<()> {
        // The broker finds the files by the name, so the name has to belong to the id.
        if self.find(name) != Some(topic_id) {
            bail!(NotFound, "the topic was deleted");
        }
        let row = self.topics.remove(&topic_id).expect("it was found");
        self.offsets
            .retain(|key, _| !key_of(key).is_ok_and(|(_, partition)| partition.topic == row.name));
        self.groups
            .values_mut()
            .for_each(|group| group.forget_topic(&row.name));
        self.assign_all();
        Ok(())
    }

    /// Stores the offsets that `node` has committed. See `Command::Commit`.
    pub(super) fn commit_all(
        &mut self,
        entries: &[offsets::Entry],
        node: u64,
        removals: Option<u64>,
        is_first: bool,
    ) -> Result<()> {
        let was_removed = removals.is_some_and(|removals| removals != self.removals_of(node));
        // A refused entry does not stop the others.
        entries
            .iter()
            .map(|entry| self.commit(entry, node, was_removed, is_first))
            .fold(Ok(()), Result::and)
    }

    /// Stores the offset of one partition. `was_removed` says that the member has lost its
    /// partitions since it submitted the commit.
    fn commit(
        &mut self,
        entry: &offsets::Entry,
        node: u64,
        was_removed: bool,
        is_first: bool,
    ) -> Result<()> {
        let invalid = |error: Error| Error::new(ErrorKind::InvalidInput, error.to_string());
        let (key, value) = entry;
        let (group, partition) = key_of(key).map_err(invalid)?;
        if topic_id_of(entry)
            .map_err(invalid)?
            .is_some_and(|id| !self.topics.contains_key(&id))
        {
            bail!(NotFound, "{partition} is gone: its topic was deleted");
        }
        // The first offset of a group is accepted anyway, because it overwrites nothing. Without
        // it, the next owner could start at a later log end, and skip records.
        if was_removed && (!is_first || self.offsets.contains_key(key)) {
            bail!(
                Fenced,
                "this broker did not answer for some time, so its member has lost {partition}"
            );
        }
        if !self
            .groups
            .get(&group)
            .is_none_or(|group| group.lets_commit(node, &partition))
        {
            bail!(
                Fenced,
                "{partition} belongs to a member of group {group} on another broker"
            );
        }
        self.idle.remove(&group);
        if value.is_some() {
            self.offsets.remove(&offsets::expiry_key(&group));
        }
        match value {
            Some(value) => self.offsets.insert(key.clone(), value.clone()),
            None => self.offsets.remove(key),
        };
        Ok(())
    }

    /// Adds `millis` to the age of groups without members, and expires the offsets of those that
    /// have reached `retention`.
    pub(super) fn age_groups(&mut self, millis: u64, retention: u64) {
        let before = std::mem::take(&mut self.idle);
        let names: BTreeSet<_> = self
            .offsets
            .keys()
            .filter_map(|key| Some(key_of(key).ok()?.0))
            .collect();
        for name in names
            .into_iter()
            .filter(|name| !self.groups.contains_key(name))
        {
            // A newly idle group starts at 0, because it may have had members until a moment ago.
            let age = before
                .get(&name)
                .map_or(0, |age| age.saturating_add(millis));
            self.idle.insert(name, age);
        }
        let expired = |name: &Arc<str>| self.idle.get(name).is_some_and(|age| *age >= retention);
        self.offsets
            .retain(|key, _| !key_of(key).is_ok_and(|(name, _)| expired(&name)));
        let expired = self.idle.keys().filter(|name| expired(name)).cloned();
        offsets::note_expired(&mut self.offsets, expired.collect());
        self.idle.retain(|_, age| *age < retention);
    }

    pub(super) fn set_members(&mut self, group: &Arc<str>, node: u64, members: &[GroupMember]) {
        self.idle.remove(group);
        self.groups
            .entry(group.clone())
            .or_default()
            .set_members(node, members.to_vec());
        self.assign(group);
    }

    pub(super) fn release(&mut self, group: &Arc<str>, node: u64, partitions: &[TopicPartition]) {
        self.groups
            .entry(group.clone())
            .or_default()
            .release(node, partitions);
        self.assign(group);
    }

    pub(super) fn remove_members(&mut self, node: u64) {
        *self.removals.entry(node).or_default() += 1;
        self.groups
            .values_mut()
            .for_each(|group| group.set_members(node, Vec::new()));
        self.assign_all();
    }

    /// Raises the level to the highest one that all `members` support.
    pub(crate) fn raise_level(&mut self, members: &Members) {
        let lowest = members.nodes().map(|(_, broker)| broker.level).min();
        self.level = self.level.max(lowest.unwrap_or(0));
    }

    pub(super) fn place(
        &mut self,
        shard: u32,
        seen: Option<&BTreeSet<u32>>,
        brokers: &BTreeSet<u32>,
    ) -> Result<()> {
        if self.placement.get(&shard) != seen {
            bail!(
                Conflict,
                "somebody else has moved shard {shard} at the same time: try again"
            );
        }
        self.placement.insert(shard, brokers.clone());
        Ok(())
    }

    /// Forgets the removal counts and group members of nodes that are not among `members`.
    pub(super) fn forget_removed_nodes(&mut self, members: &Members) {
        let is_gone = |node: &u64| members.get_node(node).is_none();
        self.removals.retain(|node, _| !is_gone(node));
        for group in self.groups.values_mut() {
            let gone: Vec<_> = group.nodes().filter(is_gone).collect();
            gone.into_iter()
                .for_each(|node| group.set_members(node, Vec::new()));
        }
        self.assign_all();
    }

    pub(crate) fn removals_of(&self, node: u64) -> u64 {
        self.removals.get(&node).copied().unwrap_or(0)
    }

    fn find(&self, name: &str) -> Option<u128> {
        self.topics
            .iter()
            .find(|(_, row)| *row.name == *name)
            .map(|(id, _)| *id)
    }

    /// Reassigns the partitions of a group to brokers.
    fn assign(&mut self, name: &Arc<str>) {
        let Some(group) = self.groups.get_mut(name) else {
            return;
        };
        let counts = self
            .topics
            .values()
            .map(|row| (&*row.name, row.partition_count))
            .collect();
        group.assign(&counts);
        if group.is_empty() {
            self.groups.remove(name);
        }
    }

    fn assign_all(&mut self) {
        let names: Vec<_> = self.groups.keys().cloned().collect();
        names.iter().for_each(|name| self.assign(name));
    }
}

/// Parses the settings file of a topic into its id and its options.
pub(crate) fn parse_settings(settings: &str) -> Result<(u128, TopicOptions)> {
    let invalid = |error: Error| error!(InvalidInput, "the settings of the topic: {error}");
    TopicOptions::parse(settings.as_bytes()).map_err(invalid)
}
