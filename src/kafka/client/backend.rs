//! Implements [`Backend`] for topics and groups, and [`Route`] for each partition, by requests to
//! remote brokers.

use crate::broker::group::GroupDescription;
use crate::broker::partition::{AtEnd, Condition, Partition, Route};
use crate::broker::replication::{Done, Waiting};
use crate::broker::topic::{PartitionSource, Topic, check_name};
use crate::broker::{Alteration, Backend, Broker, GroupBackend, TransactionBackend};
use crate::kafka::client::appends::{Appends, Queue};
use crate::kafka::client::descriptions;
use crate::kafka::client::errors::{check, is_transient, is_unknown_topic, only, with_kind};
use crate::kafka::client::groups::{Groups, Worker};
use crate::kafka::client::network::{Network, Target};
use crate::kafka::client::options::ClientOptions;
use crate::kafka::client::reads::Reads;
use crate::kafka::client::topics::{Address, Topics};
use crate::kafka::client::transactions::Transactions;
use crate::kafka::protocol::wire::delete_records_request::{
    DeleteRecordsPartition, DeleteRecordsTopic,
};
use crate::kafka::protocol::wire::{DeleteRecordsRequest, to_i64};
use crate::record::SealedBatch;
use crate::storage::log::{FetchLimits, Fetched, Log, OffsetQuery, Offsets};
use crate::storage::settings::TopicDefinition;
use crate::sys::receipt::Receipt;
use crate::sys::schedule::{Schedule, Work};
use crate::{ErrorKind, Result};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How often the client looks for new partitions, and for changed settings.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);

pub(super) fn connect(options: ClientOptions, addresses: &str) -> Result<Broker> {
    let network = Network::connect(options, addresses)?;
    Broker::with_remote_backend(addresses, |broker| {
        let topics = Topics::new(network, broker.downgrade());
        let (appends, groups) = (
            Appends::new(topics.clone()),
            Arc::new(Groups::new(topics.clone())),
        );
        let client = Arc::new(Client {
            transactions: Transactions {
                topics: topics.clone(),
                appends: appends.clone(),
                groups: groups.clone(),
                spent_epochs: Arc::default(),
            },
            reads: Reads::new(topics.clone()),
            upkeep: broker.upkeep().clone(),
            topics,
            appends,
            groups,
        });
        client.upkeep.add(REFRESH_INTERVAL, Arc::downgrade(&client));
        client
    })
}

struct Client {
    topics: Arc<Topics>,
    appends: Arc<Appends>,
    reads: Arc<Reads>,
    groups: Arc<Groups>,
    transactions: Transactions,
    upkeep: Arc<Schedule>,
}

impl Client {
    fn network(&self) -> &Network {
        &self.topics.network
    }
}

impl Work for Client {
    fn run(self: Arc<Self>) {
        if !self.network().is_closed() {
            // After a failure, the cached metadata stays until the next refresh.
            let _ = self.topics.refresh_all();
            self.upkeep.add(REFRESH_INTERVAL, Arc::downgrade(&self));
        }
    }
}

impl PartitionSource for Client {
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        topic.routed_partition(partition, |_| {
            let address = Address {
                partition: (topic, partition).into(),
                topic_id: topic.id(),
            };
            Arc::new(LeaderRoute {
                queue: Queue::new(address),
                topics: self.topics.clone(),
                appends: self.appends.clone(),
                reads: self.reads.clone(),
            })
        })
    }
}

impl Backend for Client {
    fn topic_names(&self, broker: &Broker) -> Result<Vec<String>> {
        broker.check()?;
        self.network().retry(Instant::now(), || self.topics.names())
    }

    fn topic(&self, broker: &Broker, name: &str) -> Result<Topic> {
        broker.check()?;
        self.topics.find(name)
    }

    fn refresh_topic(&self, broker: &Broker, name: &str) -> Result<()> {
        broker.check()?;
        self.topics.find_current(name).map(drop)
    }

    /// The brokers choose the id.
    fn create_topic(&self, broker: &Broker, name: &str, topic: TopicDefinition) -> Result<Topic> {
        broker.check()?;
        check_name(name)?;
        self.topics.create(name, topic.options)
    }

    fn alter_topic(&self, _: &Broker, topic: &Topic, change: Alteration<'_>) -> Result<()> {
        let mut definition = topic.definition();
        let old = definition.options;
        change(&mut definition)?;
        self.topics.alter(topic, old, definition.options)
    }

    fn delete_topic(&self, broker: &Broker, name: &str) -> Result<()> {
        broker.check()?;
        self.topics.delete(name)
    }

    fn open_group(&self, broker: &Broker, name: &str) -> Result<Arc<dyn GroupBackend>> {
        broker.check()?;
        // The timer wakes a consumer when an automatic commit is due.
        broker.timer().start()?;
        self.groups.open(name, broker.monitor())
    }

    fn group_names(&self, broker: &Broker) -> Result<Vec<String>> {
        broker.check()?;
        let sent = self.groups.begin_all(|_| {});
        sent.into_iter().try_for_each(Receipt::wait)?;
        descriptions::names(self.network())
    }

    fn describe_group(&self, broker: &Broker, name: &str) -> Result<GroupDescription> {
        broker.check()?;
        self.groups.link(name)?.flush()?;
        descriptions::describe(&self.topics, name)
    }

    fn delete_group(&self, _: &Broker, name: &str) -> Result<()> {
        self.groups.link(name)?.flush()?;
        descriptions::delete(self.network(), name)
    }

    fn transactions(&self) -> &dyn TransactionBackend {
        &self.transactions
    }

    fn catch_up(&self) {
        if self.network().is_closed() {
            return;
        }
        // Ignore errors. The next call that needs the brokers reports an outage.
        let _ = self.topics.refresh_all();
        for receipt in self.groups.begin_all(Worker::catch_up) {
            let _ = receipt.wait();
        }
        self.reads.catch_up();
    }

    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn leaders(&self) -> Result<crate::broker::Leaders> {
        Err(serves_nobody())
    }

    #[cfg(feature = "kafka")]
    fn advertise(&self, _: &dyn Fn() -> Result<Option<String>>) -> Receipt<()> {
        Receipt::done(Err(serves_nobody()))
    }

    fn close(&self, broker: &Broker) -> Result<()> {
        broker.end_linger();
        let timeout = self.network().options.timeout;
        let deadline = Instant::now() + timeout;
        let left = self.groups.begin_all(Worker::close);
        let mut is_done = self.appends.wait_until_empty(timeout);
        for receipt in left {
            let done = receipt.wait_timeout(deadline.saturating_duration_since(Instant::now()));
            is_done &= matches!(done, Ok(Some(())));
        }
        self.leave();
        if !is_done {
            bail!(
                OutcomeUnknown,
                "the brokers have not taken all records and commits within {timeout:?}"
            );
        }
        Ok(())
    }

    /// Queued batches and commits still get one attempt, unless the process exits first.
    fn leave(&self) {
        self.network().close();
        self.appends.close();
        self.reads.close();
        self.topics.close();
    }
}

#[cfg(any(test, feature = "cluster", feature = "kafka"))]
fn serves_nobody() -> crate::Error {
    error!(
        Unsupported,
        "a connected broker cannot serve clients: let them connect to its brokers"
    )
}

/// Sends the appends and reads of one partition to its leader.
struct LeaderRoute {
    queue: Arc<Queue>,
    topics: Arc<Topics>,
    appends: Arc<Appends>,
    reads: Arc<Reads>,
}

impl Route for LeaderRoute {
    fn append(&self, batch: SealedBatch, condition: Condition, done: Arc<dyn Done>) -> Result<()> {
        if condition.expected_end().is_some() {
            bail!(Unsupported, "Kafka's protocol has no `append_if`");
        }
        self.appends.submit(&self.queue, Some(batch), done)
    }

    fn wait_for_room(&self, timeout: Duration) -> Result<()> {
        self.appends.wait_for_room(timeout)
    }

    fn flush(&self) -> Receipt<()> {
        if self.queue.is_idle() {
            return Receipt::done(self.topics.leader(&self.queue.address).map(drop));
        }
        let waiting = Arc::<Waiting>::default();
        match self.appends.submit(&self.queue, None, waiting.clone()) {
            Ok(()) => Receipt::pending(waiting, 0),
            Err(error) => Receipt::done(Err(error)),
        }
    }

    fn delete_records(&self, before: u64) -> Receipt<()> {
        let (flushed, topics, address) = (
            self.flush(),
            self.topics.clone(),
            self.queue.address.clone(),
        );
        Receipt::spawn("annals-delete", move || {
            // The receipts of the batches report their errors.
            let _ = flushed.wait();
            delete_records(&topics, &address, before)
        })
    }

    fn is_connection(&self) -> bool {
        true
    }

    fn replica(&self) -> Result<Option<Arc<Log>>> {
        Ok(None)
    }

    fn fetch(&self, from: u64, limits: FetchLimits, at_end: AtEnd) -> Receipt<Fetched> {
        self.reads.fetch(&self.queue.address, from, limits, at_end)
    }

    fn offsets(&self, query: OffsetQuery) -> Receipt<Offsets> {
        self.reads.offsets(&self.queue.address, query)
    }

    fn is_responsive(&self) -> bool {
        true
    }

    /// Longer than the client's timeout, so that a read fails first with its own error, which names
    /// the cause.
    fn timeout(&self) -> Duration {
        2 * self.topics.network.options.timeout
    }

    /// A client has no local replica whose offsets it could fall back on. After a shorter wait, the
    /// caller could get offset 0.
    fn refresh_timeout(&self) -> Duration {
        self.timeout()
    }
}

fn delete_records(topics: &Topics, address: &Address, before: u64) -> Result<()> {
    let (network, name) = (&topics.network, &address.partition.topic);
    let partition = message!(DeleteRecordsPartition {
        partition_index: address.index(),
        offset: to_i64(before)
    });
    let request = message!(DeleteRecordsRequest {
        topics: vec![message!(DeleteRecordsTopic {
            name: (**name).into(),
            partitions: vec![partition]
        })],
        timeout_ms: network.broker_timeout_ms(),
    });
    let deleted = network.retry(Instant::now(), || {
        let deleted = network.call(
            Target::Node(topics.leader(address)?),
            &request,
            |response| check(only(only(response.topics)?.partitions)?.error_code),
        );
        match deleted {
            Err(error) if is_transient(&error) || is_unknown_topic(&error) => {
                let _ = topics.find_leaders(std::slice::from_ref(name));
                Err(if is_transient(&error) {
                    error
                } else {
                    with_kind(ErrorKind::Unavailable, &error)
                })
            }
            deleted => deleted,
        }
    });
    deleted.map_err(|error| error.at(&address.partition))
}
