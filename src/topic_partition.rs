//! The name of a partition, which all layers use.

use std::fmt;
use std::sync::Arc;

/// A partition of a topic, by name and number.
///
#[doc = example!()]
/// let partition = TopicPartition::from(("orders", 2));
/// assert_eq!(partition.to_string(), "orders-2");
#[doc = example!(end)]
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    serde::Serialize,
    serde::Deserialize,
)]
pub struct TopicPartition {
    /// The name of the topic. Empty for a partition that belongs to none.
    pub topic: Arc<str>,
    /// The number of the partition, from 0.
    pub partition: u32,
}

impl From<(&str, u32)> for TopicPartition {
    fn from((topic, partition): (&str, u32)) -> Self {
        Self {
            topic: topic.into(),
            partition,
        }
    }
}

impl From<&Self> for TopicPartition {
    fn from(partition: &Self) -> Self {
        partition.clone()
    }
}

impl fmt::Display for TopicPartition {
    /// For example `orders-0`, as Kafka writes it.
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}-{}", self.topic, self.partition)
    }
}
