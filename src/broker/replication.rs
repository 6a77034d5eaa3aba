//! The interface between a broker and its cluster.
//!
//! The replicas of a partition apply the same commands in the same order. So a call that changes
//! something submits a command, and gets the outcome when the command has been applied. `cluster`
//! implements this. A broker that works alone has no [`Replication`], and makes each change at
//! once.
#![cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "the cluster uses it")
)]

use crate::coordinator;
use crate::sys::receipt::{FirstError, Pending, Promise, Receipt, Stored};

use crate::{Error, Result};
#[cfg(feature = "cluster")]
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::task::Waker;

/// The shard that keeps topics, groups and the placement. All brokers have a replica of it.
pub(crate) const CATALOG: u32 = 0;

/// Puts commands into an order that the brokers agree on.
pub(crate) trait Replication: Send + Sync {
    /// Submits a command to the catalog. It is applied after all that this broker has submitted
    /// before.
    ///
    /// # Errors
    /// `Closed` if the broker has left the cluster. `done` is not called then.
    fn submit(&self, command: Command, done: Arc<dyn Done>) -> Result<()>;
}

/// The error of a replica that does not have what the cluster has. `evidence` says what differs.
pub(crate) fn diverged(evidence: impl std::fmt::Display) -> Error {
    error!(
        Diverged,
        "this replica differs from the cluster: {evidence}. Its files may come from a backup or \
         from another cluster. Replace the broker: open it with an empty directory. But if most \
         brokers report this, delete nothing: their leader may be the one that differs, so close \
         it and open the others again"
    )
}

/// A change that all replicas of a shard apply.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "cluster", derive(Serialize, Deserialize))]
pub(crate) enum Command {
    /// Appends a finished batch, if the log ends at `expected_end`.
    Append {
        topic_id: u128,
        partition: u32,
        expected_end: Option<u64>,
        /// The number of the transaction to which the batch belongs.
        #[cfg_attr(
            feature = "cluster",
            serde(default, skip_serializing_if = "Option::is_none")
        )]
        transaction: Option<u32>,
        /// A producer that the partition does not know has to begin with the sequence 0.
        #[cfg_attr(
            feature = "cluster",
            serde(default, skip_serializing_if = "std::ops::Not::not")
        )]
        must_continue: bool,
        #[cfg_attr(feature = "cluster", serde(with = "serde_bytes"))]
        batch: Vec<u8>,
    },
    /// Deletes all records before an offset.
    DeleteRecords {
        topic_id: u128,
        partition: u32,
        before: u64,
    },
    /// Forgets the producers that have written nothing from an offset on.
    ForgetProducers {
        topic_id: u128,
        partition: u32,
        before: u64,
    },
    /// Lets the replicas remove the tombstones before an offset. All have compacted up to there.
    PurgeTombstones {
        topic_id: u128,
        partition: u32,
        before: u64,
        /// The same for the markers of transactions, if that is further.
        #[cfg_attr(feature = "cluster", serde(default, skip_serializing_if = "is_zero"))]
        markers_before: u64,
    },
    /// Changes nothing in a data shard. When it is applied, so are all earlier commands.
    Barrier,
    /// Creates a topic. `settings` is the content of its file.
    CreateTopic { name: Arc<str>, settings: String },
    /// Changes the settings of a topic, if they are what the caller has seen.
    AlterTopic {
        name: Arc<str>,
        seen: String,
        settings: String,
    },
    /// Deletes a topic.
    DeleteTopic { name: Arc<str>, topic_id: u128 },
    /// Creates the directories of a few partitions that a topic is about to get.
    ///
    /// The catalog applies one command at a time. So the disk work for a large topic is split into
    /// these steps, between which other commands get their turn. A step changes no state, and the
    /// next start cleans up if the topic does not come.
    PreparePartitions {
        name: Arc<str>,
        topic_id: u128,
        numbers: Range<u32>,
    },
    /// Removes the directories of a few partitions of a large topic that was deleted, or that was
    /// prepared in vain.
    RemovePartitions { topic_id: u128 },
    /// Changes the groups.
    ///
    /// A command that comes from a timer of the catalog's leader has that leader's epoch, and is
    /// refused in any other epoch. A leader that was cut off would otherwise expel healthy members.
    Group {
        command: coordinator::Command,
        leader_epoch: Option<u32>,
    },
    /// Advances the clock of the groups by `millis`. Then the offsets of those groups expire that
    /// have been idle for `retention`, which is in milliseconds too.
    AgeGroups { millis: u64, retention: u64 },
    /// Forgets the partitions of a topic that was deleted.
    ForgetTopic { topic_id: u128 },
    /// Sets or removes the address at which Kafka's clients reach a broker.
    Advertise {
        broker: u32,
        address: Option<String>,
    },
    /// Sets the brokers that should have replicas of a shard, if the present ones are still `seen`.
    Place {
        shard: u32,
        seen: Option<BTreeSet<u32>>,
        brokers: BTreeSet<u32>,
    },
    /// Adds shards after the last one, if that still has the number `seen`. Each set has the nodes
    /// with the first replicas of a new shard.
    AddShards {
        seen: u32,
        founders: Vec<BTreeSet<u64>>,
    },
    /// Notes that an added shard has a replica on each voter, so none has to initialize it again.
    StartShard { shard: u32 },
    /// Sets or removes the rack of a broker.
    SetRack { broker: u32, rack: Option<String> },
}

/// Lets serde leave out a field that earlier versions do not have.
#[cfg(feature = "cluster")]
fn is_zero(offset: &u64) -> bool {
    *offset == 0
}

/// Receives the outcome of a command.
pub(crate) trait Done: Send + Sync {
    /// Called before `done` if the command has failed. In an outage, this is called for all failed
    /// commands before `done` wakes the first caller.
    fn failed(&self, _error: &Error) {}

    /// Called once, without locks. The range has the offsets of an append, and is empty for other
    /// commands.
    fn done(&self, result: Result<Range<u64>>);
}

/// Lets a caller wait for the outcome of one command.
#[derive(Default)]
pub(crate) struct Waiting {
    partition: u32,
    first_error: FirstError,
    result: Promise<Range<u64>>,
}

impl Waiting {
    /// For an append to this partition. An error is noted in `first_error` as well.
    pub(crate) fn new(partition: u32, first_error: FirstError) -> Arc<Self> {
        Arc::new(Self {
            partition,
            first_error,
            ..Self::default()
        })
    }

    /// The receipt for the command that `submit` sends.
    pub(crate) fn receipt(submit: impl FnOnce(Arc<dyn Done>) -> Result<()>) -> Receipt<()> {
        let waiting = Arc::<Self>::default();
        match submit(waiting.clone()) {
            Ok(()) => Receipt::pending(waiting, 0),
            Err(error) => Receipt::done(Err(error)),
        }
    }
}

impl Done for Waiting {
    fn failed(&self, error: &Error) {
        self.first_error
            .lock()
            .unreported
            .get_or_insert(error.clone());
    }

    fn done(&self, result: Result<Range<u64>>) {
        self.result.set(result);
    }
}

impl Pending<Stored> for Waiting {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<Stored>> {
        let stored = |range: Range<u64>| Stored {
            partition: self.partition,
            offset: range.start,
            next_offset: range.end,
        };
        Ok(self.result.finish(0, waker)?.map(stored))
    }
}

/// For commands that have no offsets.
impl Pending<()> for Waiting {
    fn finish(&self, _: u32, waker: Option<&Waker>) -> Result<Option<()>> {
        Ok(self.result.finish(0, waker)?.map(drop))
    }
}

/// Discards the outcome of a command.
pub(crate) struct Detached;

impl Done for Detached {
    fn done(&self, _: Result<Range<u64>>) {}
}
