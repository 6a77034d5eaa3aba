//! Which shard of a cluster each partition belongs to. The file of a topic stores this.
#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "the cluster uses it")
)]

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The count of data shards with which a cluster is founded. Their numbers start at 1.
pub(crate) const INITIAL_SHARD_COUNT: u32 = 3;
/// The most data shards in a cluster. With all its steps, a [`ShardMap`] still fits into the file
/// of a topic.
pub(crate) const SHARD_COUNT_MAX: u32 = 100;

/// Which shard each partition of a topic belongs to. This rule is a part of the format.
///
/// Partitions go in turn to the shards that the cluster had when they were created, and stay there.
/// So the map has a step wherever that count has changed. Before the first step, the count is
/// [`INITIAL_SHARD_COUNT`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ShardMap {
    /// By the first partition of each step: the count of shards.
    steps: BTreeMap<u32, u32>,
}

impl ShardMap {
    pub(crate) fn shard_of(&self, topic_id: u128, partition: u32) -> u32 {
        1 + (topic_id as u32).wrapping_add(partition) % self.shard_count_at(partition)
    }

    fn shard_count_at(&self, partition: u32) -> u32 {
        let step = self.steps.range(..=partition).next_back();
        step.map_or(INITIAL_SHARD_COUNT, |(_, count)| *count)
    }

    /// For each step of a topic with `partition_count` partitions, from the last one: how many
    /// partitions it has, and over how many shards they are spread.
    pub(crate) fn steps(&self, partition_count: u32) -> impl Iterator<Item = (u32, u32)> {
        let steps = self.steps.iter().rev().chain([(&0, &INITIAL_SHARD_COUNT)]);
        steps.scan(partition_count, |end, (first, shard_count)| {
            Some((std::mem::replace(end, *first) - first, *shard_count))
        })
    }

    /// The count of shards that a cluster needs for this topic.
    pub(crate) fn shard_count(&self) -> u32 {
        self.shard_count_at(u32::MAX)
    }

    /// Spreads the partitions from `first` on, which are new, over `shard_count` shards.
    pub(crate) fn spread_from(&mut self, first: u32, shard_count: u32) {
        if shard_count > self.shard_count() {
            self.steps.insert(first, shard_count);
        }
    }

    /// The map as it was when the topic had `partition_count` partitions.
    pub(crate) fn up_to(&self, partition_count: u32) -> Self {
        let mut steps = self.steps.clone();
        steps.retain(|first, _| *first < partition_count);
        Self { steps }
    }

    pub(crate) fn is_initial(&self) -> bool {
        self.steps.is_empty()
    }

    /// Whether the counts rise from step to step, and each step has a partition.
    pub(crate) fn is_valid(&self, partition_count: u32) -> bool {
        let counts = self.steps.values().copied();
        let counts = std::iter::once(INITIAL_SHARD_COUNT).chain(counts);
        counts.is_sorted_by(|one, next| one < next)
            && self.shard_count() <= SHARD_COUNT_MAX
            && self.steps.keys().all(|first| *first < partition_count)
    }
}
