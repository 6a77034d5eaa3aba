//! The backend of a broker that works alone. Each change is made at once, in its directory.

use super::Broker;
use super::backend::{Alteration, Backend};
use super::directory::Creator;
use super::reserve::Reserve;
use crate::broker::partition::Partition;
use crate::broker::topic::{PartitionSource, Removal, Topic};
use crate::coordinator::TransactionCommand;
use crate::error::unless;
use crate::storage::settings::TopicDefinition;
use crate::storage::topic_kind::TopicKind;
use crate::sys::health::Activity;
use crate::sys::receipt::Receipt;
use crate::{ErrorKind, Result};

pub(super) struct Local;

impl PartitionSource for Local {
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        topic.log(partition).map(Partition::local)
    }
}

impl Backend for Local {
    fn create_topic(
        &self,
        broker: &Broker,
        name: &str,
        definition: TopicDefinition,
    ) -> Result<Topic> {
        let directory = broker.directory()?;
        // No group reads an internal topic.
        if TopicKind::of(name) == TopicKind::Internal {
            return directory.create(name, &definition, Creator::Annals);
        }
        let topic = directory.create(name, &definition, Creator::User);
        if topic.is_ok() || directory.has_unsure_topic() {
            broker.update_groups();
        }
        topic
    }

    fn alter_topic(&self, broker: &Broker, topic: &Topic, change: Alteration<'_>) -> Result<()> {
        if topic.is_internal() {
            return topic.alter(change, |_| Ok(()));
        }
        let name = topic.name();
        let add_to_groups = |added| {
            broker
                .loaded_groups()?
                .add_partitions(name, topic.id(), added)
        };
        let count_before = topic.partition_count();
        let result = topic.alter(change, add_to_groups);
        broker.inner.sweep.revisit(name, broker.upkeep());
        let added = count_before..topic.partition_count();
        let members = broker.update_groups_silently();
        if !added.is_empty() {
            // A group may have started meanwhile without the new partitions. It needs their offsets
            // before its members are woken.
            if let Err(error) = add_to_groups(added) {
                broker.monitor().failed_once(Activity::Commit, &error);
            }
        }
        members.deliver();
        result
    }

    fn delete_topic(&self, broker: &Broker, name: &str) -> Result<()> {
        let topic_id = broker.remove_topic(name, Removal::AtOnce)?;
        let groups = broker.loaded_groups();
        let forgotten = groups.and_then(|groups| groups.forget_topic(name, topic_id));
        // The deletion has succeeded, even if the broker was closed since. Leftover offsets do no
        // harm, because they carry the id of the deleted topic.
        unless(ErrorKind::Closed, forgotten).map(drop)
    }

    fn submit_transaction(
        &self,
        broker: &Broker,
        command: TransactionCommand,
        _: Option<u32>,
    ) -> Receipt<()> {
        Receipt::done(broker.apply_to_transaction(command))
    }

    fn reserve<'a>(&self, broker: &'a Broker) -> Option<&'a Reserve> {
        Some(&broker.inner.transactions.reserve)
    }

    fn partitions_to_search(&self, broker: &Broker) -> Result<Vec<Partition>> {
        let mut partitions = Vec::new();
        for topic in broker.topics()?.iter().flat_map(|it| broker.find_topic(it)) {
            partitions.extend((0..topic.partition_count()).flat_map(|it| topic.open_partition(it)));
        }
        Ok(partitions)
    }

    #[cfg(feature = "kafka")]
    fn offsets_topic(&self, broker: &Broker, create: bool) -> Result<Option<Topic>> {
        broker.directory()?.offsets_topic(create)
    }

    fn is_known_to_be_unused(&self, topic: &Topic) -> Result<bool> {
        topic.is_unused()
    }

    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn leaders(&self) -> Result<super::Leaders> {
        Ok(super::Leaders::alone())
    }

    fn close(&self, broker: &Broker) -> Result<()> {
        if broker.is_read_only() {
            return Ok(());
        }
        // Store the commits that a full disk has refused earlier. If the disk is still full, that
        // does not make the close fail.
        if let Err(error) = broker.inner.groups.store_unstored() {
            broker.monitor().failed_once(Activity::Commit, &error);
        }
        // The same for transactions, whose offsets the next start would publish again.
        if let Err(error) = broker.sync_transaction("") {
            broker.monitor().failed_once(Activity::Commit, &error);
        }
        broker.inner.sweep.last_step(broker);
        Ok(())
    }

    fn leave(&self) {}
}
