//! Consumer groups whose members are on several brokers.
//!
//! The catalog assigns the partitions of a group to brokers. Each broker then assigns its share to
//! its own members, as it does without a cluster. A partition moves between brokers as it moves
//! between members: the new owner starts only after the old owner has released it.

use serde::{Deserialize, Serialize};

use crate::group::Share;
use crate::record::TopicPartition;
use crate::replication::GroupMember;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A group in the catalog.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct GroupState {
    /// The members on each node.
    members: BTreeMap<u64, Vec<GroupMember>>,
    places: BTreeMap<TopicPartition, Place>,
}

/// Which broker has a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Place {
    /// The node whose members may consume the partition.
    owner: Option<u64>,
    /// The node that gets the partition when the owner has released it.
    target: Option<u64>,
}

impl GroupState {
    pub(crate) fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// The members on all brokers but one.
    pub(crate) fn members_elsewhere(
        &self,
        node: u64,
    ) -> impl Iterator<Item = (u64, &[GroupMember])> {
        self.members
            .iter()
            .filter(move |(other, _)| **other != node)
            .map(|(node, members)| (*node, &members[..]))
    }

    /// The nodes that have members.
    pub(crate) fn nodes(&self) -> impl Iterator<Item = u64> {
        self.members.keys().copied()
    }

    /// The partitions that the members on a node may consume, and those that they have to release.
    pub(crate) fn share(&self, node: u64) -> Share {
        let mut share = Share::default();
        for (partition, place) in self
            .places
            .iter()
            .filter(|(_, place)| place.owner == Some(node))
        {
            let to = if place.target == Some(node) {
                &mut share.partitions
            } else {
                &mut share.withdrawn
            };
            to.insert(partition.clone());
        }
        share
    }

    /// Whether a node may commit an offset for a partition. If the group has no members, any node
    /// may.
    pub(crate) fn lets_commit(&self, node: u64, partition: &TopicPartition) -> bool {
        self.is_empty()
            || self
                .places
                .get(partition)
                .is_some_and(|place| place.owner == Some(node))
    }

    /// Notes the members that a broker has now. [`GroupState::assign`] has to follow.
    pub(crate) fn set_members(&mut self, node: u64, members: Vec<GroupMember>) {
        if members.is_empty() {
            self.members.remove(&node);
            self.places
                .values_mut()
                .filter(|place| place.owner == Some(node))
                .for_each(|place| place.owner = None);
        } else {
            self.members.insert(node, members);
        }
    }

    /// Hands the partitions that a node has released to their targets.
    pub(crate) fn release(&mut self, node: u64, partitions: &[TopicPartition]) {
        for partition in partitions {
            if let Some(place) = self
                .places
                .get_mut(partition)
                .filter(|place| place.owner == Some(node) && place.target != Some(node))
            {
                place.owner = place.target;
            }
        }
        self.places
            .retain(|_, place| place.owner.is_some() || place.target.is_some());
    }

    /// Assigns the partitions to nodes, so that all members get about the same count and few
    /// partitions move.
    ///
    /// `partition_counts` has all topics.
    pub(crate) fn assign(&mut self, partition_counts: &BTreeMap<&str, u32>) {
        let wanted: BTreeSet<&Arc<str>> = self
            .members
            .values()
            .flatten()
            .flat_map(|member| &member.topics)
            .collect();
        let wanted = wanted
            .into_iter()
            .filter_map(|topic| partition_counts.get(&**topic).map(|count| (topic, *count)));
        let partitions: BTreeSet<_> = wanted
            .flat_map(|(topic, count)| {
                (0..count).map(move |partition| TopicPartition {
                    topic: topic.clone(),
                    partition,
                })
            })
            .collect();
        let all = || self.members.values().flatten();
        let is_idle = all().all(|member| member.is_late);
        let counts = |member: &&GroupMember| is_idle || !member.is_late;
        let weight = |node: u64| {
            self.members
                .get(&node)
                .map_or(0, |members| members.iter().filter(counts).count()) as u64
        };
        // Late members keep only the topics that no active member subscribes to.
        let active: BTreeSet<&Arc<str>> = all()
            .filter(|member| !member.is_late)
            .flat_map(|member| &member.topics)
            .collect();
        let wants = |node: u64, topic: &Arc<str>| {
            let is_served = active.contains(topic);
            let wants = |member: &GroupMember| {
                member.topics.contains(topic) && !(is_served && member.is_late)
            };
            self.members
                .get(&node)
                .is_some_and(|members| members.iter().any(wants))
        };
        // Partitions that late members keep do not count as load for the other members on their
        // node.
        let work = |topic: &Arc<str>| u64::from(is_idle || active.contains(topic));
        let mut loads: BTreeMap<u64, u64> = self.members.keys().map(|node| (*node, 0)).collect();
        let mut targets = BTreeMap::new();
        for partition in &partitions {
            let place = self.places.get(partition).copied().unwrap_or_default();
            let present = place
                .target
                .or(place.owner)
                .filter(|node| wants(*node, &partition.topic));
            if let Some(node) = present {
                *loads.entry(node).or_default() += work(&partition.topic);
                targets.insert(partition, node);
            }
        }
        // Compares the loads of two nodes per member.
        let is_less = |load: u64, node: u64, other_load: u64, other: u64| {
            load * weight(other) < other_load * weight(node)
        };
        for partition in &partitions {
            if !targets.contains_key(partition) {
                let able = loads
                    .iter()
                    .filter(|(node, _)| wants(**node, &partition.topic))
                    .map(|(node, load)| (*node, load + work(&partition.topic)));
                let best = able.reduce(|best, next| {
                    if is_less(next.1, next.0, best.1, best.0) {
                        next
                    } else {
                        best
                    }
                });
                let Some((node, load)) = best else { continue };
                loads.insert(node, load);
                targets.insert(partition, node);
            }
        }
        // Each pass moves partitions to one node, until it has its fair share.
        for to in self.members.keys() {
            for (partition, target) in &mut targets {
                let (load, from_load) = (loads[to], loads[target]);
                if target != to
                    && work(&partition.topic) > 0
                    && wants(*to, &partition.topic)
                    && is_less(load + 1, *to, from_load, *target)
                {
                    loads.insert(*to, load + 1);
                    loads.insert(*target, from_load - 1);
                    *target = *to;
                }
            }
        }
        let targets: BTreeMap<_, _> = targets
            .into_iter()
            .map(|(partition, target)| (partition.clone(), target))
            .collect();
        self.places
            .values_mut()
            .for_each(|place| place.target = None);
        for (partition, target) in targets {
            self.places.entry(partition).or_default().target = Some(target);
        }
        self.places.retain(|_, place| {
            place.owner = place.owner.or(place.target);
            place.owner.is_some()
        });
    }

    /// Forgets a topic that was deleted.
    pub(crate) fn forget_topic(&mut self, name: &str) {
        self.places.retain(|partition, _| *partition.topic != *name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(count: usize, topics: &[&str]) -> Vec<GroupMember> {
        let topics = topics.iter().map(|topic| Arc::from(*topic)).collect();
        vec![
            GroupMember {
                member_id: String::new(),
                client_id: "".into(),
                instance_id: None,
                topics,
                is_late: false
            };
            count
        ]
    }

    /// How many partitions each of the nodes 1 to 3 has, and how many it has to give up.
    fn counts(row: &GroupState) -> [(usize, usize); 3] {
        [1, 2, 3].map(|node| {
            let share = row.share(node);
            (share.partitions.len(), share.withdrawn.len())
        })
    }

    #[test]
    fn partitions_move_when_their_owner_has_given_them_up() {
        let topics = BTreeMap::from([("orders", 12)]);
        let mut row = GroupState::default();
        row.set_members(1, members(1, &["orders"]));
        row.assign(&topics);
        assert_eq!(counts(&row), [(12, 0), (0, 0), (0, 0)]);
        row.set_members(2, members(1, &["orders"]));
        row.assign(&topics);
        assert_eq!(counts(&row), [(6, 6), (0, 0), (0, 0)]);
        let withdrawn: Vec<_> = row.share(1).withdrawn.into_iter().collect();
        assert!(
            withdrawn
                .iter()
                .all(|partition| row.lets_commit(1, partition) && !row.lets_commit(2, partition))
        );
        row.release(1, &withdrawn);
        assert_eq!(counts(&row), [(6, 0), (6, 0), (0, 0)]);
        assert!(
            withdrawn
                .iter()
                .all(|partition| !row.lets_commit(1, partition) && row.lets_commit(2, partition))
        );
        // A broker that is gone cannot give up anything.
        row.set_members(1, Vec::new());
        row.assign(&topics);
        assert_eq!(counts(&row), [(0, 0), (12, 0), (0, 0)]);
    }

    #[test]
    fn late_members_keep_what_nobody_else_wants() {
        let topics = BTreeMap::from([("orders", 4), ("visits", 4)]);
        let mut row = GroupState::default();
        let late = |is_late| {
            members(1, &["orders", "visits"])
                .into_iter()
                .map(|member| GroupMember { is_late, ..member })
                .collect()
        };
        row.set_members(1, late(true));
        row.assign(&topics);
        assert_eq!(counts(&row), [(8, 0), (0, 0), (0, 0)]);
        row.set_members(2, members(1, &["orders"]));
        row.assign(&topics);
        assert_eq!(counts(&row), [(4, 4), (0, 0), (0, 0)]);
        row.release(1, &row.share(1).withdrawn.into_iter().collect::<Vec<_>>());
        assert_eq!(counts(&row), [(4, 0), (4, 0), (0, 0)]);
        row.set_members(1, late(false));
        row.assign(&topics);
        assert_eq!(counts(&row), [(4, 0), (4, 0), (0, 0)]);
    }

    #[test]
    fn each_member_gets_about_the_same() {
        let topics = BTreeMap::from([("orders", 8), ("visits", 4)]);
        let mut row = GroupState::default();
        // Two members on the first broker, and one that only wants visits on the second.
        row.set_members(1, members(2, &["orders", "visits"]));
        row.set_members(2, members(1, &["visits"]));
        row.assign(&topics);
        assert_eq!(counts(&row), [(8, 0), (4, 0), (0, 0)]);
        row.set_members(3, members(1, &["orders"]));
        row.assign(&topics);
        assert_eq!(counts(&row), [(6, 2), (4, 0), (0, 0)]);
        // A topic that is gone.
        row.forget_topic("orders");
        row.assign(&BTreeMap::from([("visits", 4)]));
        let all: usize = counts(&row)
            .iter()
            .map(|(kept, withdrawn)| kept + withdrawn)
            .sum();
        assert_eq!(all, 4);
    }

    /// After any joins, leaves and releases, each partition has one owner, and the final shares are
    /// fair.
    #[test]
    fn random_changes_end_in_a_fair_share() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..200 {
            let topics =
                BTreeMap::from([("orders", random.u32(1..20)), ("visits", random.u32(1..20))]);
            let mut row = GroupState::default();
            let mut present = BTreeMap::new();
            for _ in 0..20 {
                let (node, count) = (random.u64(1..4), random.usize(0..4));
                present.insert(node, count);
                row.set_members(node, members(count, &["orders", "visits"]));
                row.assign(&topics);
                if random.bool() {
                    let node = random.u64(1..4);
                    let withdrawn: Vec<_> = row.share(node).withdrawn.into_iter().collect();
                    row.release(node, &withdrawn);
                }
            }
            for node in 1..4 {
                let withdrawn: Vec<_> = row.share(node).withdrawn.into_iter().collect();
                row.release(node, &withdrawn);
            }
            let (all, people): (u32, usize) = (topics.values().sum(), present.values().sum());
            let owned: usize = counts(&row)
                .iter()
                .map(|(owned, withdrawn)| owned + withdrawn)
                .sum();
            assert_eq!(owned, if people == 0 { 0 } else { all as usize });
            for (node, count) in present.into_iter().filter(|(_, count)| *count > 0) {
                let (share, fair) = (
                    counts(&row)[node as usize - 1].0,
                    all as usize * count / people,
                );
                assert!(share.abs_diff(fair) <= 3, "{share} is not {fair}");
            }
        }
    }
}
