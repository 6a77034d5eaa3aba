//! The files of a partition. Nothing here knows of topics, groups or other brokers.

#[cfg(feature = "cli")]
pub mod dump;
#[cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only replicas and servers pass whole batches on")
)]
pub(crate) mod log;
pub(crate) mod segment;
pub(crate) mod settings;
pub(crate) mod shard_map;
pub(crate) mod topic_kind;
