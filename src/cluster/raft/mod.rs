//! What openraft needs to run a Raft group: its settings, storage, state machine and network.

pub(super) mod hard_state;
pub(super) mod log_store;
pub(super) mod network;
pub(super) mod snapshot;
pub(super) mod state_machine;

use crate::cluster::raft::state_machine::StateMachine;
use crate::cluster::types::Types;
use crate::{Error, ErrorKind, Result};
use openraft::{Config, ConfigError, SnapshotPolicy};
use std::sync::Arc;
use std::time::Duration;

pub(crate) type Raft = openraft::Raft<Types, StateMachine>;

/// The settings of openraft.
pub(crate) fn config(heartbeat: Duration) -> Result<Arc<Config>, ConfigError> {
    let heartbeat = heartbeat.as_millis() as u64;
    let config = Config {
        cluster_name: "annals".to_owned(),
        heartbeat_interval: heartbeat,
        // The heartbeats of all shards are sent together: see `Shard::send_heartbeats`.
        enable_tick: false,
        // A follower waits for the leader's lease, which is as long as the maximum, and then for a
        // random timeout in this range.
        election_timeout_min: heartbeat * 5 / 4,
        election_timeout_max: heartbeat * 9 / 4,
        // With pre-votes, a replica that was cut off does not depose the leader when it returns.
        enable_pre_vote: Some(true),
        // A leader that was restarted may know less than the others, so it has to be elected again.
        enable_leader_restore: Some(false),
        // A learner counts as caught up only when it has all entries.
        replication_lag_threshold: 0,
        // Checkpoints and purges go by bytes, while openraft counts entries: see
        // `Shard::maintain_journal`.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        ..Config::default()
    };
    config.validate().map(Arc::new)
}

/// Converts an error of openraft.
pub(crate) fn fatal(error: impl std::fmt::Display) -> Error {
    error!(Io, "the cluster: {error}")
}

/// Whether a replica has stopped for lack of something that can come back: space on the disk, or
/// file descriptors. It can then go on where it was.
pub(crate) fn is_shortage(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::NoSpace | ErrorKind::TooManyFiles)
}
