//! What a consumer needs of its group, wherever the coordinator runs.
//!
//! The implementations here use the coordinator in this process. Those of `client` send requests.

use super::Broker;
use crate::Result;
use crate::broker::group::{Accepted, Group, LogRecords, Member, MemberOptions, Membership};
use crate::coordinator::{Commit, Committed, CommittedOffset, Transactions};
use crate::record::TopicPartition;
use crate::sys::wait::sleep_until;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

/// How long `fetch_committed` waits for a committed transaction to publish its offset.
const PUBLICATION_TIMEOUT: Duration = Duration::from_secs(1);

/// A group, as one consumer uses it. Only the methods that say so may wait for the network.
pub(crate) trait GroupBackend: Send + Sync {
    fn name(&self) -> &Arc<str>;

    /// As [`Member::join`].
    fn join(self: Arc<Self>, options: MemberOptions) -> Result<Arc<dyn Membership>>;

    /// Blocks until the offsets of these partitions are known, unless a transaction has them.
    fn load_offsets(&self, partitions: &[TopicPartition]) -> Result<()>;

    /// Whether the offset of a partition is known, and no unfinished transaction has it. Otherwise
    /// `waker` is called when that may have changed.
    fn poll_stable_offset(&self, partition: &TopicPartition, waker: &Waker) -> Result<bool>;

    /// Makes [`GroupBackend::poll_stable_offset`] find out the offset of a partition anew, because
    /// a transaction may have changed it. A coordinator in this process always knows it.
    fn forget_offset(&self, _partition: &TopicPartition) {}

    /// The last known commit for one of the consumer's partitions. Commits for an earlier topic
    /// with another `topic_id` are ignored.
    fn last_commit(&self, partition: &TopicPartition, topic_id: u128) -> Option<Committed>;

    /// The offset of [`GroupBackend::last_commit`].
    fn committed(&self, partition: &TopicPartition, topic_id: u128) -> Option<CommittedOffset> {
        Some(self.last_commit(partition, topic_id)?.offset)
    }

    /// Finds out what the group has committed for any partition by now. This may block.
    fn fetch_committed(
        &self,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Result<Option<CommittedOffset>>;

    /// As [`Group::commit`].
    fn commit(
        self: Arc<Self>,
        commit: Commit,
        records: BTreeMap<TopicPartition, LogRecords>,
    ) -> Result<Accepted>;

    /// As [`Group::must_repeat`]. Only a coordinator in this process can return `false`.
    fn must_repeat(&self, _commit: &Commit, _age: Duration) -> bool {
        true
    }

    /// Blocks until all applied commits are durable, and a member that has left is removed.
    fn flush(&self) -> Result<()>;

    /// As [`Group::has_unstored_commit`].
    fn has_unstored_commit(&self) -> bool;

    /// Notes that a consumer without membership still relies on the offsets of the group.
    fn renew(&self);

    /// As [`Group::has_expired`].
    fn has_expired(&self) -> bool;
}

/// A group whose coordinator is in this process.
pub(super) struct OwnGroup {
    broker: Broker,
    group: Arc<Group>,
}

impl OwnGroup {
    pub(super) fn open(broker: &Broker, name: &str) -> Result<Arc<dyn GroupBackend>> {
        Ok(Arc::new(Self {
            group: broker.loaded_groups()?.group(name)?,
            broker: broker.clone(),
        }))
    }
}

impl GroupBackend for OwnGroup {
    fn name(&self) -> &Arc<str> {
        &self.group.name
    }

    fn join(self: Arc<Self>, options: MemberOptions) -> Result<Arc<dyn Membership>> {
        Ok(Member::join(&self.group, options)?)
    }

    fn load_offsets(&self, _: &[TopicPartition]) -> Result<()> {
        // All offsets were loaded when the group was opened.
        Ok(())
    }

    fn poll_stable_offset(&self, partition: &TopicPartition, waker: &Waker) -> Result<bool> {
        self.broker
            .poll_stable_offset(self.name(), partition, waker)
    }

    fn last_commit(&self, partition: &TopicPartition, topic_id: u128) -> Option<Committed> {
        self.group.last_commit(partition, topic_id)
    }

    fn fetch_committed(
        &self,
        partition: &TopicPartition,
        topic_id: u128,
    ) -> Result<Option<CommittedOffset>> {
        // If this broker only reads, the writer may have committed more.
        self.broker.loaded_groups()?;
        // A transaction's commit returns once it is decided. Its offsets are published later.
        let ensure_published = || {
            let read = |all: &Transactions| all.ensure_settled(self.name(), |it| it == partition);
            self.broker.inner.groups.read_transactions(read)
        };
        if ensure_published().is_err() {
            sleep_until(Some(PUBLICATION_TIMEOUT), |waker| {
                // This registers the waker.
                let _ = self.poll_stable_offset(partition, waker);
                ensure_published().ok()
            });
            ensure_published()?;
        }
        Ok(self.group.committed(partition, topic_id))
    }

    fn commit(
        self: Arc<Self>,
        commit: Commit,
        records: BTreeMap<TopicPartition, LogRecords>,
    ) -> Result<Accepted> {
        self.group.commit(commit, records)
    }

    fn must_repeat(&self, commit: &Commit, age: Duration) -> bool {
        self.group.must_repeat(commit, age)
    }

    fn flush(&self) -> Result<()> {
        self.group.flush()
    }

    fn has_unstored_commit(&self) -> bool {
        self.group.has_unstored_commit()
    }

    fn renew(&self) {
        self.group.renew();
    }

    fn has_expired(&self) -> bool {
        self.group.has_expired()
    }
}

impl Broker {
    /// Opens a group for a new consumer.
    ///
    /// # Errors
    /// `InvalidInput` if no group can have this name. Otherwise as [`Broker::groups`].
    pub(crate) fn open_group(&self, name: &str) -> Result<Arc<dyn GroupBackend>> {
        self.backend().open_group(self, name)
    }
}
