//! Where the topics and groups of a broker are decided: in its own directory, by a cluster, or by
//! the brokers to which it is connected.

use super::Broker;
use super::groups::{GroupBackend, OwnGroup};
use super::reserve::Reserve;
use super::transactions::{OwnTransactions, TransactionBackend};
use crate::Result;
use crate::broker::group::{GroupDescription, Submission};
use crate::broker::partition::Partition;
use crate::coordinator::{Command, TransactionCommand};
use crate::sys::receipt::Receipt;

use crate::broker::topic::{PartitionSource, Topic};
use crate::storage::settings::TopicDefinition;
use std::sync::Arc;

/// Finds and changes topics and groups, and opens partitions.
///
/// The broker has checked names, options and safeguards before. Nothing here needs a directory,
/// except the provided methods. They use that of the broker, and the coordinator in this process.
pub(crate) trait Backend: PartitionSource {
    /// The names of all topics, in sorted order.
    fn topic_names(&self, broker: &Broker) -> Result<Vec<String>> {
        broker.directory()?.topic_names()
    }

    /// # Errors
    /// `NotFound` if there is no topic of this name.
    fn topic(&self, broker: &Broker, name: &str) -> Result<Topic> {
        broker.directory()?.get(name)
    }

    /// Finds out whether another process has changed a topic, if [`Backend::topic`] would not.
    fn refresh_topic(&self, _: &Broker, _name: &str) -> Result<()> {
        Ok(())
    }

    fn create_topic(&self, broker: &Broker, name: &str, topic: TopicDefinition) -> Result<Topic>;

    fn alter_topic(&self, broker: &Broker, topic: &Topic, change: Alteration<'_>) -> Result<()>;

    fn delete_topic(&self, broker: &Broker, name: &str) -> Result<()>;

    /// As [`Broker::open_group`].
    fn open_group(&self, broker: &Broker, name: &str) -> Result<Arc<dyn GroupBackend>> {
        OwnGroup::open(broker, name)
    }

    /// The names of all groups, in sorted order.
    fn group_names(&self, broker: &Broker) -> Result<Vec<String>> {
        Ok(broker.loaded_groups()?.names())
    }

    fn describe_group(&self, broker: &Broker, name: &str) -> Result<GroupDescription> {
        broker.describe_own_group(name)
    }

    fn delete_group(&self, broker: &Broker, name: &str) -> Result<()> {
        broker.loaded_groups()?.delete(name)
    }

    fn transactions(&self) -> &dyn TransactionBackend {
        &OwnTransactions
    }

    /// Lets the coordinator in this process apply a command of a transaction. The receipt is done
    /// when the offsets that it has changed are durable.
    fn submit_transaction(
        &self,
        broker: &Broker,
        command: TransactionCommand,
        leader_epoch: Option<u32>,
    ) -> Receipt<()> {
        broker.inner.groups.execute(Submission {
            leader_epoch,
            ..Command::Transaction(command).into()
        })
    }

    /// The space that is kept for the ends of transactions. A cluster needs none, because it refuses
    /// records before its disks are full.
    fn reserve<'a>(&self, _: &'a Broker) -> Option<&'a Reserve> {
        None
    }

    /// The partitions in which [`Broker::open_transactions`] looks for hanging transactions. In a
    /// cluster, the leaders of the shards abort these by themselves.
    fn partitions_to_search(&self, _: &Broker) -> Result<Vec<Partition>> {
        Ok(Vec::new())
    }

    /// The topic with the committed offsets, which monitoring tools read. A cluster stores none.
    #[cfg(feature = "kafka")]
    fn offsets_topic(&self, _: &Broker, _create: bool) -> Result<Option<Topic>> {
        Ok(None)
    }

    /// Whether a topic is known to have had no record. Other processes may append at any time.
    fn is_known_to_be_unused(&self, _: &Topic) -> Result<bool> {
        Ok(false)
    }

    /// Does at once what the backend would otherwise do from time to time.
    fn catch_up(&self) {}

    /// Blocks until this broker has applied all changes that any broker has acknowledged so far.
    fn barrier(&self) -> Result<()> {
        Ok(())
    }

    /// Waits for the replicas of this broker that are catching up, and fails if one has stopped. A
    /// barrier waits for neither.
    fn ensure_replicas_run(&self) -> Result<()> {
        Ok(())
    }

    /// The leaders as they were a moment ago. This does not wait for the network.
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn leaders(&self) -> Result<super::Leaders>;

    /// Tells all other brokers where Kafka's clients reach this one. `address` is called only if there
    /// can be others, and returns `None` if clients do not reach this broker any more.
    #[cfg(feature = "kafka")]
    fn advertise(&self, _address: &dyn Fn() -> Result<Option<String>>) -> Receipt<()> {
        Receipt::done(Ok(()))
    }

    /// The backend as its own type, for modules above it that know more than this trait says.
    #[cfg(all(feature = "cluster", feature = "http"))]
    fn as_any(&self) -> Option<&dyn std::any::Any> {
        None
    }

    /// Finishes the changes that have begun, and disconnects. The topics are closed afterwards.
    ///
    /// # Errors
    /// `OutcomeUnknown` if appends or commits have not been applied by then.
    fn close(&self, broker: &Broker) -> Result<()>;

    /// Disconnects without waiting.
    fn leave(&self);
}

/// Computes the new options of a topic from its present ones.
pub(crate) type Alteration<'a> = Box<dyn FnOnce(&mut TopicDefinition) -> Result<()> + 'a>;
