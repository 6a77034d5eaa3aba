//! The cluster as a broker sees it: the [`Backend`] of its topics, and the [`Route`] of each
//! partition.

use crate::broker::partition::{AtEnd, Condition, Partition, Route};
use crate::broker::replication::{CATALOG, Command, Done, Replication, Waiting};
use crate::broker::topic::{PartitionSource, STEP_PARTITIONS, Topic, WeakTopic, is_for_security};
use crate::broker::{Alteration, Backend, Broker, Leaders};
use crate::cluster::message::{Query, ReadRequest, ReadResponse};
use crate::cluster::node::Node;
use crate::cluster::replicas::poisoned;
use crate::cluster::types::{
    FIRST_SEQUENCE_LEVEL, OFFSETS_TOPIC_LEVEL, PROCESSES_LEVEL, TOPIC_STEPS_LEVEL,
    TRANSACTION_START_LEVEL, USERS_LEVEL, barrier, ensure_reached,
};
use crate::coordinator;
use crate::record::{BatchProducer, SealedBatch};
use crate::storage::log::{FetchLimits, Fetched, Log, OffsetQuery, Offsets};
use crate::storage::settings::TopicDefinition;
use crate::sys::receipt::Receipt;
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::{Arc, OnceLock, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long [`Broker::close`] waits for commands that are not applied yet.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The node, as long as its thread runs.
pub(crate) type NodeCell = Arc<OnceLock<Weak<Node>>>;

pub(crate) fn node(cell: &NodeCell) -> Result<Arc<Node>> {
    let closed = || error!(Closed, "the broker of this cluster is not open");
    cell.get().and_then(Weak::upgrade).ok_or_else(closed)
}

/// Runs work on the thread of a node, and waits for it. The caller may be on a runtime of its own,
/// which must not be entered twice.
pub(crate) fn run_on<T: Send + 'static>(
    runtime: &tokio::runtime::Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> Result<T> {
    let (sender, receiver) = crossbeam_channel::bounded(1);
    runtime.spawn(async move { sender.send(work.await) });
    let closed = |_| error!(Closed, "the broker is not open");
    receiver.recv().map_err(closed)
}

/// How the cluster of a broker is, for the console. No method waits for the network or the disk.
#[cfg(feature = "http")]
pub(crate) struct Observer(Arc<Node>);

#[cfg(feature = "http")]
impl Observer {
    /// `None` if the broker is in no cluster.
    pub(crate) fn of(broker: &Broker) -> Result<Option<Self>> {
        let handle = broker.backend_as::<Handle>();
        handle
            .map(|handle| node(&handle.node).map(Self))
            .transpose()
    }

    pub(crate) fn this_broker(&self) -> u32 {
        self.0.context.options.member.number
    }

    pub(crate) fn describe(&self) -> crate::cluster::description::ClusterDescription {
        self.0.statuses.describe_now()
    }

    pub(crate) fn ensure_alive(&self) -> Result<()> {
        self.0.ensure_alive()
    }

    pub(crate) fn ensure_ready(&self) -> Result<()> {
        self.0.ensure_ready()
    }
}

/// Connects a broker with its node.
pub(crate) struct Handle {
    node: NodeCell,
    /// How long a call may block for a response. It has to be zero if the caller's thread also runs
    /// the node.
    timeout: Duration,
    /// The thread of the node, and its runtime.
    pub(crate) thread: Mutex<Option<(JoinHandle<()>, tokio::runtime::Handle)>>,
}

impl Handle {
    pub(crate) fn new(node: NodeCell, timeout: Duration) -> Arc<Self> {
        let thread = Mutex::default();
        Arc::new(Self {
            node,
            timeout,
            thread,
        })
    }

    /// Spreads the partitions from `first` on, which are new, over all shards of the cluster.
    fn spread_partitions(&self, topic: &mut TopicDefinition, first: u32) -> Result<()> {
        if first >= topic.options.partitions {
            return Ok(());
        }
        // The catalog of this broker may lack the last shards, and a partition can never move.
        self.apply_before_change(coordinator::Command::Barrier.into())?;
        let placement = node(&self.node)?.context.metadata.placement();
        topic.shards.spread_from(first, placement.shard_count());
        Ok(())
    }

    /// Whether the disk work for so many partitions is split into steps.
    fn takes_steps(&self, partition_count: usize) -> bool {
        let level = node(&self.node).map(|node| node.context.metadata.placement().level);
        partition_count > STEP_PARTITIONS as usize && level.is_ok_and(|it| it >= TOPIC_STEPS_LEVEL)
    }

    /// See [`Command::PreparePartitions`].
    fn prepare_partitions(&self, name: &str, topic_id: u128, numbers: Range<u32>) -> Result<()> {
        if !self.takes_steps(numbers.len()) {
            return Ok(());
        }
        for first in numbers.clone().step_by(STEP_PARTITIONS as usize) {
            self.apply_before_change(Command::PreparePartitions {
                name: name.into(),
                topic_id,
                numbers: first..numbers.end.min(first + STEP_PARTITIONS),
            })?;
        }
        Ok(())
    }

    /// See [`Command::RemovePartitions`].
    fn remove_partitions(&self, topic_id: u128, count: u32) {
        if !self.takes_steps(count as usize) {
            return;
        }
        // One more step is for the other files of the topic.
        for _ in 0..=count.div_ceil(STEP_PARTITIONS) {
            if let Err(error) = self.apply(Command::RemovePartitions { topic_id }) {
                tracing::warn!(%error, "files of a deleted topic stay until the brokers restart");
                return;
            }
        }
    }

    /// Applies a command that comes before the change of a topic.
    fn apply_before_change(&self, command: Command) -> Result<()> {
        self.apply(command).map_err(|error| match error.kind() {
            // The change of the topic was not sent, so its outcome is known.
            ErrorKind::OutcomeUnknown => error!(Unavailable, "the catalog does not respond"),
            _ => error,
        })
    }

    /// Submits a command, and blocks until this broker has applied it.
    fn apply(&self, command: Command) -> Result<()> {
        Waiting::receipt(|done| self.submit(command, done)).wait()
    }
}

impl Replication for Handle {
    fn submit(&self, command: Command, done: Arc<dyn Done>) -> Result<()> {
        node(&self.node)?
            .context
            .proposals(CATALOG)
            .submit(command, done)
    }
}

impl PartitionSource for Handle {
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition> {
        let route = |weak| ShardRoute {
            node: self.node.clone(),
            timeout: self.timeout,
            topic: weak,
            topic_id: topic.id(),
            partition,
            shard: topic.shard_of(partition),
            is_for_security: is_for_security(topic.name()),
        };
        topic.routed_partition(partition, |weak| Arc::new(route(weak)))
    }
}

impl Backend for Handle {
    fn create_topic(
        &self,
        broker: &Broker,
        name: &str,
        mut topic: TopicDefinition,
    ) -> Result<Topic> {
        // The other brokers can only rename such a file. This one can still refuse the topic.
        broker.ensure_no_foreign_file(name)?;
        let (id, options) = (topic.id, topic.options);
        self.spread_partitions(&mut topic, 0)?;
        let command = Command::CreateTopic {
            name: name.into(),
            settings: topic.to_text(),
        };
        let prepared = self.prepare_partitions(name, id, 0..options.partitions);
        prepared
            .and_then(|()| self.apply(command))
            .inspect_err(|error| {
                // After other errors, the catalog would not apply the removal either.
                if !matches!(
                    error.kind(),
                    ErrorKind::OutcomeUnknown | ErrorKind::Unavailable
                ) {
                    self.remove_partitions(id, options.partitions);
                }
            })?;
        broker.topic(name)
    }

    fn alter_topic(&self, _: &Broker, topic: &Topic, change: Alteration<'_>) -> Result<()> {
        let seen = topic.definition();
        let mut new = seen.clone();
        change(&mut new)?;
        self.spread_partitions(&mut new, seen.options.partitions)?;
        let added = seen.options.partitions..new.options.partitions;
        self.prepare_partitions(topic.name(), topic.id(), added)?;
        self.apply(Command::AlterTopic {
            name: topic.name().into(),
            seen: seen.to_text(),
            settings: new.to_text(),
        })
    }

    fn delete_topic(&self, broker: &Broker, name: &str) -> Result<()> {
        let topic = broker.topic(name)?;
        self.apply(Command::DeleteTopic {
            name: name.into(),
            topic_id: topic.id(),
        })?;
        self.remove_partitions(topic.id(), topic.partition_count());
        Ok(())
    }

    fn barrier(&self) -> Result<()> {
        let node = node(&self.node)?;
        let placement = node.context.metadata.placement();
        let barriers = (placement.data_shards()).map(|shard| (shard, barrier(placement.level)));
        let barriers = barriers.chain([(CATALOG, coordinator::Command::Barrier.into())]);
        let receipts: Vec<_> = barriers
            .map(|(shard, command)| {
                Waiting::receipt(|done| node.context.proposals(shard).submit(command, done))
            })
            .collect();
        drop(node);
        receipts.into_iter().try_for_each(Receipt::wait)
    }

    fn ensure_replicas_run(&self) -> Result<()> {
        let deadline = Instant::now() + node(&self.node)?.context.proposal_timeout();
        loop {
            let node = node(&self.node)?;
            let all = node.shards.all();
            for shard in &all {
                if let Err(error) = shard.ensure_running() {
                    let number = shard.number;
                    bail!(
                        Unavailable,
                        "the replica of shard {number} has stopped, and may lack records: {error}"
                    );
                }
            }
            let Some(late) = all.iter().find(|it| !node.shards.has_replica(it.number)) else {
                return Ok(());
            };
            if Instant::now() >= deadline {
                let number = late.number;
                bail!(
                    Unavailable,
                    "the replica of shard {number} is still catching up"
                );
            }
            drop((all, node));
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn leaders(&self) -> Result<Leaders> {
        let node = node(&self.node)?;
        let mut leaders = node.router.leaders();
        node.statuses.complete(&mut leaders);
        leaders.is_removed = node.is_removed();
        let level = node.context.metadata.placement().level;
        leaders.has_old_servers = level < USERS_LEVEL;
        leaders.has_offsets_copy = level >= OFFSETS_TOPIC_LEVEL;
        Ok(leaders)
    }

    #[cfg(feature = "http")]
    fn as_any(&self) -> Option<&dyn std::any::Any> {
        Some(self)
    }

    #[cfg(feature = "kafka")]
    fn advertise(&self, address: &dyn Fn() -> Result<Option<String>>) -> Receipt<()> {
        Waiting::receipt(|done| {
            let broker = node(&self.node)?.context.options.member.number;
            self.submit(
                Command::Advertise {
                    broker,
                    address: address()?,
                },
                done,
            )
        })
    }

    fn close(&self, broker: &Broker) -> Result<()> {
        broker.end_linger();
        let result = node(&self.node).map_or(Ok(()), |node| wait_until_applied(&node));
        let mut thread = self.thread.lock();
        if let (Ok(node), Some((_, runtime))) = (node(&self.node), &*thread) {
            // An error means that the node has stopped already.
            let _ = run_on(runtime, node.hand_over());
        }
        self.leave();
        if let Some((thread, _)) = thread.take() {
            // A panic of the thread was reported by the panic hook.
            let _ = thread.join();
        }
        result
    }

    fn leave(&self) {
        if let Ok(node) = node(&self.node) {
            node.context.stop();
        }
    }
}

/// Waits briefly for all submitted commands.
fn wait_until_applied(node: &Node) -> Result<()> {
    let end = Instant::now() + CLOSE_TIMEOUT;
    // Count the failures first, because one queue may fail while this waits for another.
    let queues = node.context.proposal_queues().iter();
    let queues: Vec<_> = queues.map(|queue| (queue, queue.failures())).collect();
    let mut is_applied = true;
    for (queue, failures) in queues {
        is_applied &=
            queue.wait_until_empty(failures, end.saturating_duration_since(Instant::now()));
    }
    if !is_applied {
        bail!(
            OutcomeUnknown,
            "the other brokers have not taken all records and commits within {CLOSE_TIMEOUT:?}"
        );
    }
    Ok(())
}

/// The way from one partition to the leader of its shard.
struct ShardRoute {
    node: NodeCell,
    timeout: Duration,
    topic: WeakTopic,
    topic_id: u128,
    partition: u32,
    shard: u32,
    is_for_security: bool,
}

impl ShardRoute {
    fn submit(&self, command: Command, done: Arc<dyn Done>) -> Result<()> {
        let node = node(&self.node)?;
        if node.context.metadata.is_deleted(self.topic_id) {
            bail!(NotFound, "the topic was deleted");
        }
        node.context.proposals(self.shard).submit(command, done)
    }

    fn read<T: Clone + for<'a> From<&'a ReadResponse>>(&self, query: Query) -> Receipt<T> {
        let request = ReadRequest {
            topic_id: self.topic_id,
            partition: self.partition,
            query,
        };
        match node(&self.node) {
            Ok(node) => node.reads.begin(self.shard, request),
            Err(error) => Receipt::done(Err(error)),
        }
    }
}

impl Route for ShardRoute {
    fn append(&self, batch: SealedBatch, condition: Condition, done: Arc<dyn Done>) -> Result<()> {
        if batch.batch().producer().is_some_and(BatchProducer::is_task)
            && node(&self.node)?.context.metadata.placement().level < PROCESSES_LEVEL
        {
            bail!(
                Unsupported,
                "stream processes need level {PROCESSES_LEVEL} of the cluster: upgrade all brokers"
            );
        }
        // A marker is small, and ends a transaction that would keep records from being deleted.
        if !batch.batch().is_control() && !self.is_for_security {
            node(&self.node)?.statuses.ensure_room(self.shard)?;
        }
        // Until all brokers know the rule, a partition takes any first sequence, as in Kafka.
        let must_continue = batch.must_continue
            && node(&self.node)?.context.metadata.placement().level >= FIRST_SEQUENCE_LEVEL;
        let command = Command::Append {
            topic_id: self.topic_id,
            partition: self.partition,
            expected_end: condition.expected_end(),
            transaction: condition.transaction(),
            must_continue,
            batch: batch.into_bytes(),
        };
        self.submit(command, done)
    }

    fn wait_for_room(&self, timeout: Duration) -> Result<()> {
        let node = node(&self.node)?;
        node.context.proposals(self.shard).wait_for_room(timeout)
    }

    fn flush(&self) -> Receipt<()> {
        Waiting::receipt(|done| {
            let level = node(&self.node)?.context.metadata.placement().level;
            self.submit(barrier(level), done)
        })
    }

    fn delete_records(&self, before: u64) -> Receipt<()> {
        let command = Command::DeleteRecords {
            topic_id: self.topic_id,
            partition: self.partition,
            before,
        };
        Waiting::receipt(|done| self.submit(command, done))
    }

    fn replica(&self) -> Result<Option<Arc<Log>>> {
        let shards = &node(&self.node)?.shards;
        if !shards.has_replica(self.shard) || shards.has_diverged(self.shard) {
            let failure = shards.lasting_failure(self.shard);
            return failure.map_or(Ok(None), |error| Err(poisoned(&error)));
        }
        let log = self.topic.upgrade()?.log(self.partition);
        // A replica stops being ready before its logs are replaced. So if it is ready afterwards,
        // this is no empty log that has just taken the place of the old one.
        if shards.has_replica(self.shard) {
            log.map(Some)
        } else {
            Ok(None)
        }
    }

    fn fetch(&self, from: u64, limits: FetchLimits, at_end: AtEnd) -> Receipt<Fetched> {
        self.read(Query::Fetch {
            from,
            limits,
            at_end,
        })
    }

    fn offsets(&self, query: OffsetQuery) -> Receipt<Offsets> {
        if let OffsetQuery::TransactionStart(_) = query
            && let Ok(node) = node(&self.node)
            && let level = node.context.metadata.placement().level
            && let Err(error) = ensure_reached(level, TRANSACTION_START_LEVEL)
        {
            return Receipt::done(Err(error));
        }
        self.read(Query::Offsets(query))
    }

    fn report_damage(&self, error: &crate::Error) {
        if let Ok(node) = node(&self.node) {
            node.context
                .damage
                .note((self.topic_id, self.partition), error);
        }
    }

    fn is_responsive(&self) -> bool {
        node(&self.node).is_ok_and(|node| node.reads.is_responsive(self.shard))
    }

    fn timeout(&self) -> Duration {
        self.timeout
    }

    fn refresh_timeout(&self) -> Duration {
        let of_node = |node: Arc<Node>| node.context.timing().refresh_timeout();
        node(&self.node)
            .map_or(Duration::ZERO, of_node)
            .min(self.timeout)
    }
}
