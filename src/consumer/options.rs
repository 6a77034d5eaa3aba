//! How a consumer is built: its options, and what happens to it at a rebalance.

use super::Consumer;
use super::assigned::{Assigned, Signal, Sleeper};
use super::end::Ends;
use super::rewind::Link;
use crate::broker::group::{Assignor, MemberOptions};
use crate::broker::{Aborts, Broker};
use crate::coordinator;
use crate::error::unless;
use crate::record::{Isolation, Timestamp, TopicPartition};
use crate::storage::topic_kind::TopicKind;
use crate::sys::receipt::Durability;
use crate::{Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Where to begin in a partition.
///
#[doc = example!(consumer)]
/// for (start, position) in [(StartAt::Earliest, 0), (StartAt::Offset(1), 1), (StartAt::Latest, 3)] {
///     consumer.seek(("orders", 0), start)?;
///     assert_eq!(consumer.position(("orders", 0))?, position);
/// }
#[doc = example!(end)]
#[doc(alias = "auto.offset.reset")]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartAt {
    /// At the first record.
    #[default]
    Earliest,
    /// After the last record.
    Latest,
    /// At the record with this offset, or the next one that exists.
    Offset(u64),
    /// At the first record with this timestamp or a later one.
    ///
    /// If there is none, after the last record.
    Time(Timestamp),
}

impl From<u64> for StartAt {
    fn from(offset: u64) -> Self {
        Self::Offset(offset)
    }
}

impl From<Timestamp> for StartAt {
    fn from(time: Timestamp) -> Self {
        Self::Time(time)
    }
}

/// What a consumer does when its position is not in the partition.
///
#[doc = example!(orders)]
/// let mut consumer = broker.consumer().assign([("orders", 0)]).reset_below_start(Reset::Latest).build()?;
/// orders.partition(0)?.delete_records(1)?;
/// assert!(consumer.poll(Duration::ZERO)?.is_empty());
/// assert_eq!(consumer.position(("orders", 0))?, 3);
#[doc = example!(end)]
#[doc(alias = "auto.offset.reset")]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// The consumer goes on at the first record.
    Earliest,
    /// The consumer goes on after the last record.
    Latest,
    /// Polls return `OutOfRange` until the program calls [`Consumer::seek`].
    Error,
}

/// A change of a member's partitions, for [`ConsumerOptions::on_rebalance`].
///
/// ```
/// use annals::{Broker, Rebalance, Record, TopicOptions, TopicPartition};
/// use std::collections::BTreeMap;
/// use std::time::Duration;
///
/// let broker = Broker::options().open_in_memory()?;
/// let orders = broker.create_topic("orders", TopicOptions::new())?;
/// orders.partition(0)?.append(["a", "b", "c"].map(|value| Record::new(value))).wait()?;
///
/// // The program keeps its positions beside its results, for example in a database. "a" and "b" are done.
/// let done = BTreeMap::from([(TopicPartition::from(("orders", 0)), 2)]);
/// let options = broker.consumer().group("billing").subscribe(["orders"]).on_rebalance(move |event| match event {
///     Rebalance::Assigned(positions) => {
///         for (partition, position) in positions {
///             *position = done.get(partition).copied().unwrap_or(*position);
///         }
///     }
///     // The last moment to commit what this member has done.
///     Rebalance::Revoked(_, consumer) => drop(consumer.commit()),
///     // Other members may work on these already. What was not committed will be done again.
///     Rebalance::Lost(partitions) => println!("lost {partitions:?}"),
/// });
/// let records = options.build()?.poll(Duration::from_secs(5))?;
/// assert_eq!(records.iter().map(|record| record.value()).collect::<Vec<_>>(), [b"c"]);
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Debug)]
pub enum Rebalance<'a> {
    /// The member gets these partitions. Reading begins at these positions, which can be changed.
    ///
    /// A partition whose position depends on a leader or on an open transaction comes in a later
    /// call, before any of its records is returned.
    ///
    /// If a partition fails to open and has no committed offset, its position here is 0. If your
    /// function leaves it at 0, `start_at` decides. So keep the default, [`StartAt::Earliest`], if
    /// your function sets the positions.
    Assigned(&'a mut BTreeMap<TopicPartition, u64>),
    /// The member gives these partitions up when the call returns.
    ///
    /// Until then, the member can commit.
    Revoked(&'a [TopicPartition], &'a Consumer),
    /// The member has lost these partitions, and cannot commit them.
    ///
    /// The member was late, the topic was deleted, the server has restarted, or another consumer
    /// has the same `group_instance_id`.
    Lost(&'a [TopicPartition]),
}

/// Shared by the consumers that are built from clones of the same options.
pub(super) type OnRebalance = Arc<Mutex<dyn FnMut(Rebalance<'_>) + Send>>;

/// The topics that a member wants.
#[derive(Clone)]
pub(super) enum Subscription {
    Names(BTreeSet<Arc<str>>),
    Matching(Arc<dyn Fn(&str) -> bool + Send + Sync>),
}

/// The options of a consumer, from [`Broker::consumer`].
///
#[doc = example!(orders)]
/// let options = broker.consumer().group("billing").subscribe(["orders"]).poll_records_max(2);
/// assert_eq!(options.build()?.poll(Duration::ZERO)?.len(), 2);
#[doc = example!(end)]
#[derive(Clone)]
pub struct ConsumerOptions {
    pub(super) broker: Broker,
    pub(super) assigned: Vec<TopicPartition>,
    pub(super) group: Option<String>,
    pub(super) subscription: Option<Subscription>,
    pub(super) start_at: StartAt,
    /// `None`: the read level of each topic.
    pub(super) read_level: Option<Durability>,
    pub(super) isolation: Isolation,
    pub(super) reset_below_start: Reset,
    pub(super) reset_beyond_end: Reset,
    pub(super) poll_records_max: usize,
    pub(super) poll_bytes_max: usize,
    pub(super) partition_bytes_max: usize,
    pub(super) auto_commit_every: Option<Duration>,
    /// Set by `until_end`. Each consumer gets ends of its own when it is built.
    pub(super) ends: Option<Arc<Ends>>,
    /// The aborts of the producer that was passed to `transactional`.
    pub(crate) aborts: Option<Arc<Aborts>>,
    instance_id: Option<Arc<str>>,
    client_id: Arc<str>,
    assignors: Vec<Assignor>,
    pub(super) poll_interval_max: Duration,
    session_timeout: Duration,
    pub(super) on_rebalance: OnRebalance,
    /// The first option that was given and only makes sense for a member.
    member_option: Option<&'static str>,
    /// The consumer may use the group of a stream process.
    pub(super) is_for_process: bool,
}

impl Broker {
    /// The options of a new consumer.
    ///
    /// A consumer reads partitions that are [assigned](ConsumerOptions::assign) by hand, or shares
    /// those of its topics with the other members of a [group](ConsumerOptions::group).
    ///
    #[doc = example!(orders)]
    /// let mut consumer = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// assert_eq!(consumer.poll(Duration::from_secs(1))?.len(), 3);
    #[doc = example!(end)]
    pub fn consumer(&self) -> ConsumerOptions {
        ConsumerOptions {
            broker: self.clone(),
            assigned: Vec::new(),
            group: None,
            subscription: None,
            start_at: StartAt::Earliest,
            read_level: None,
            isolation: Isolation::default(),
            reset_below_start: Reset::Earliest,
            reset_beyond_end: Reset::Error,
            poll_records_max: 500,
            poll_bytes_max: 50 << 20,
            partition_bytes_max: 1 << 20,
            auto_commit_every: None,
            ends: None,
            aborts: None,
            instance_id: None,
            client_id: "annals".into(),
            assignors: Vec::new(),
            poll_interval_max: Duration::from_secs(300),
            session_timeout: Duration::from_secs(45),
            on_rebalance: Arc::new(Mutex::new(|_: Rebalance<'_>| ())),
            member_option: None,
            is_for_process: false,
        }
    }

    /// Sets the committed offsets of a group without members.
    ///
    /// If the group does not exist, this creates it. If the group belongs to a stream process, the
    /// process keeps its states and goes on at these offsets. A process can only be moved forward.
    ///
    /// ```
    /// # use annals::{BrokerOptions, Record, StartAt, TopicOptions};
    /// # let broker = BrokerOptions::default().open_in_memory()?;
    /// # let orders = broker.create_topic("orders", TopicOptions::new())?;
    /// orders.partition(0)?.append([Record::new("a"), Record::new("b")]).wait()?;
    /// broker.reset_group_offsets("billing", [(("orders", 0), 1)])?;
    /// assert_eq!(broker.describe_group("billing")?.partitions[0].lag(), Some(1));
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `InUse` if a process would handle records again, or does not read the topic.
    /// `Conflict` if the group has members. `NotFound` if a topic or a partition does not exist.
    /// Otherwise as [`Consumer::commit`].
    #[doc(alias = "alterConsumerGroupOffsets")]
    pub fn reset_group_offsets<P: Into<TopicPartition>, S: Into<StartAt>>(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = (P, S)>,
    ) -> Result<()> {
        let offsets: Vec<_> = offsets
            .into_iter()
            .map(|(partition, start)| (partition.into(), start.into()))
            .collect();
        let partitions: Vec<_> = offsets
            .iter()
            .map(|(partition, _)| partition.clone())
            .collect();
        if partitions.is_empty() {
            bail!(
                InvalidInput,
                "name at least one partition whose offset group {group} shall reset"
            );
        }
        for partition in &partitions {
            // Open the partition first. Its records may be only on other brokers, and the seek
            // needs them to find the offset.
            self.topic(&partition.topic)?
                .partition(partition.partition)?;
        }
        // A reset is a consumer that seeks and commits, without reading.
        let options = self.consumer().group(group).for_process();
        let mut consumer = options.assign(partitions.clone()).build()?;
        for (partition, start) in offsets {
            consumer.seek(partition, start)?;
        }
        let is_process = self.is_process(group)?;
        let mut requests = Vec::new();
        for partition in partitions {
            let offset = consumer.position(&partition)?;
            let mut committed = crate::CommittedOffset::new(offset);
            if is_process {
                let topology = self.topology();
                committed =
                    committed.metadata(topology.reset_mark(self, group, &partition, offset)?);
            }
            requests.push((partition, committed));
        }
        // Unlike `commit`, this fails for a partition that could not be opened.
        consumer.commit_offsets(requests).wait()
    }
}

impl ConsumerOptions {
    pub(crate) fn for_process(mut self) -> Self {
        self.is_for_process = true;
        self
    }

    /// Reads these partitions, whatever other consumers read. Several calls add up.
    ///
    /// With a [`group`](Self::group), reading begins where the group has committed, and the
    /// consumer can commit as long as the group has no members. Unlike a member, this consumer
    /// commits its start position only if it commits automatically. If offsets
    /// [expire](crate::BrokerOptions::offsets_retention), the retention counts from its last
    /// commit.
    ///
    #[doc = example!(orders)]
    /// for _ in 0..2 {
    ///     let mut consumer = broker.consumer().assign([("orders", 0)]).build()?;
    ///     assert_eq!(consumer.poll(Duration::ZERO)?.len(), 3); // each consumer gets all records
    /// }
    #[doc = example!(end)]
    pub fn assign<P: Into<TopicPartition>>(
        mut self,
        partitions: impl IntoIterator<Item = P>,
    ) -> Self {
        self.assigned.extend(partitions.into_iter().map(Into::into));
        self
    }

    /// The group whose offsets the consumer commits.
    ///
    /// With [`subscribe`](Self::subscribe), the consumer is a member of it.
    ///
    /// A group needs no creation. Its name is any text without control characters, of 1 to 1,024
    /// bytes.
    ///
    #[doc = example!(orders)]
    /// let mut billing = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// let mut shipping = broker.consumer().group("shipping").subscribe(["orders"]).build()?;
    /// // Each group gets all records.
    /// assert_eq!((billing.poll(Duration::ZERO)?.len(), shipping.poll(Duration::ZERO)?.len()), (3, 3));
    #[doc = example!(end)]
    #[doc(alias = "group.id")]
    pub fn group(mut self, name: impl Into<String>) -> Self {
        self.group = Some(name.into());
        self
    }

    /// Makes the consumer a member of its group.
    ///
    /// The members share the partitions of these topics.
    ///
    /// A topic can be created later. The last call of `subscribe` or `subscribe_matching` counts.
    ///
    #[doc = example!(orders)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]);
    /// let (mut first, mut second) = (member.clone().build()?, member.build()?);
    /// // Only one of the members gets each record.
    /// assert_eq!(first.poll(Duration::ZERO)?.len() + second.poll(Duration::ZERO)?.len(), 3);
    #[doc = example!(end)]
    pub fn subscribe<N: Into<Arc<str>>>(mut self, topics: impl IntoIterator<Item = N>) -> Self {
        self.subscription = Some(Subscription::Names(
            topics.into_iter().map(Into::into).collect(),
        ));
        self
    }

    /// Like [`subscribe`](Self::subscribe), for all present and future topics whose names a rule
    /// accepts.
    ///
    /// A topic is left out if its settings are damaged or of another version, or if this user may
    /// not read them.
    ///
    /// ```
    /// # use annals::{Broker, Record, TopicOptions};
    /// # use std::time::Duration;
    /// # let broker = Broker::options().open_in_memory()?;
    /// let audit = broker.consumer().group("audit").subscribe_matching(|topic| topic.starts_with("orders-"));
    /// let mut audit = audit.build()?;
    /// let orders = broker.create_topic("orders-eu", TopicOptions::new())?;
    /// orders.partition(0)?.append([Record::new("42")]).wait()?;
    /// assert_eq!(audit.poll(Duration::from_secs(5))?.len(), 1);
    /// # Ok::<(), annals::Error>(())
    /// ```
    pub fn subscribe_matching(
        mut self,
        rule: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.subscription = Some(Subscription::Matching(Arc::new(rule)));
        self
    }

    /// Ends at the present end of the partitions, as a batch job does.
    ///
    /// The consumer returns each record that was acknowledged before it was built, and none that is
    /// sent later. That is the same with a directory, in a cluster and over a connection. Then it
    /// [has ended](Consumer::has_ended), and polls return at once. A
    /// [`RecordStream`](crate::RecordStream) ends as well.
    ///
    /// The consumer waits for a transaction that is open before the end, unless its broker is open
    /// for reading only. Compaction may meanwhile replace a record by one after the end.
    ///
    /// A member ends with the partitions that its group assigns to it, and does not wait for those
    /// of other members. For a partition that is created later, the end is taken when the member
    /// gets the partition.
    ///
    #[doc = example!(orders)]
    /// let mut job = broker.consumer().group("export").subscribe(["orders"]).until_end().build()?;
    /// orders.partition(0)?.append([Record::new("for the next run")]).wait()?;
    /// let mut count = 0;
    /// while !job.has_ended() {
    ///     count += job.poll(Duration::from_secs(1))?.len();
    /// }
    /// job.commit().wait()?;
    /// assert_eq!(count, 3);
    #[doc = example!(end)]
    #[doc(alias = "enable.partition.eof", alias = "bounded")]
    pub fn until_end(mut self) -> Self {
        self.ends = Some(Arc::default());
        self
    }

    setters! {
        /// Where to begin in a partition for which the group has committed nothing.
        ///
        /// The default is [`StartAt::Earliest`].
        ///
        #[doc = setter_example!(orders)]
        /// let mut consumer = broker.consumer().assign([("orders", 0)]).start_at(StartAt::Latest).build()?;
        /// orders.partition(0)?.append([Record::new("d")]).wait()?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        #[doc = example!(end)]
        start_at: impl Into<StartAt> => start_at;

        /// The level that a record needs before the consumer returns it.
        ///
        /// The default is the [`read_level`](crate::TopicOptions::read_level) that the topic has
        /// when the consumer gets a partition. At [`Durability::Durable`], a power cut cannot lose
        /// a record that was returned.
        ///
        #[doc = setter_example!(topic)]
        /// orders.partition(0)?.append_with(Durability::Written, [Record::new("42")]).wait()?;
        /// let mut consumer = broker.consumer().assign([("orders", 0)]).read_level(Durability::Written).build()?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        /// assert_eq!(orders.partition(0)?.durable_offset(), 0); // polling has not caused a sync
        #[doc = example!(end)]
        read_level: Durability => read_level;

        /// Whether the consumer returns records of transactions that are open or aborted.
        ///
        /// The default is [`Isolation::ReadCommitted`]. Kafka's Java client reads uncommitted
        /// records by default.
        ///
        #[doc = setter_example!(orders)]
        /// let options = broker.consumer().isolation(Isolation::ReadUncommitted);
        /// assert_eq!(options.assign([("orders", 0)]).build()?.poll(Duration::ZERO)?.len(), 3);
        #[doc = example!(end)]
        #[doc(alias = "isolation.level")]
        isolation: Isolation => isolation;

        /// What to do if the next record was deleted.
        ///
        /// The default is [`Reset::Earliest`]. Each reset is a `tracing` warning with both offsets.
        /// Choose [`Reset::Error`] if the program must not go on without the deleted records.
        ///
        #[doc = setter_example!(orders)]
        /// let mut audit = broker.consumer().assign([("orders", 0)]).reset_below_start(Reset::Error).build()?;
        /// orders.partition(0)?.delete_records(1)?;
        /// assert_eq!(audit.poll(Duration::ZERO).unwrap_err().kind(), ErrorKind::OutOfRange);
        #[doc = example!(end)]
        #[doc(alias = "auto.offset.reset")]
        reset_below_start: Reset => reset_below_start;

        /// What to do if the partition ends before the position.
        ///
        /// The default is [`Reset::Error`].
        ///
        /// That happens if the partition was truncated, or if the directory is not the one that the
        /// consumer has read before.
        ///
        #[doc = setter_example!(orders)]
        /// let mut consumer = broker.consumer().assign([("orders", 0)]).reset_beyond_end(Reset::Earliest).build()?;
        /// consumer.seek(("orders", 0), 99)?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 3);
        #[doc = example!(end)]
        #[doc(alias = "auto.offset.reset")]
        reset_beyond_end: Reset => reset_beyond_end;

        /// The largest number of records that a poll returns.
        ///
        /// The default is 500.
        ///
        #[doc = setter_example!(orders)]
        /// let mut consumer = broker.consumer().assign([("orders", 0)]).poll_records_max(2).build()?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2);
        #[doc = example!(end)]
        #[doc(alias = "max.poll.records")]
        poll_records_max: usize => poll_records_max;

        /// Limits the size of the records that a poll returns, in bytes.
        ///
        /// The default is 50 MiB. Keys, values and headers count. A poll returns its first record
        /// even if that is larger.
        ///
        /// The same limit, but at least 1 MiB, holds for what the consumer has read ahead in all
        /// its partitions together. One read can exceed it: about 128 KiB, or one batch.
        ///
        #[doc = setter_example!(orders)]
        /// let mut consumer = broker.consumer().assign([("orders", 0)]).poll_bytes_max(1).build()?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 1);
        #[doc = example!(end)]
        #[doc(alias = "fetch.max.bytes")]
        poll_bytes_max: usize => poll_bytes_max;

        /// Limits the bytes that a poll returns from one partition.
        ///
        /// The default is 1 MiB. A poll returns the first record even if that is larger.
        ///
        #[doc = setter_example!(orders)]
        /// let refunds = broker.create_topic("refunds", TopicOptions::new())?;
        /// refunds.partition(0)?.append(["x", "y"].map(Record::new)).wait()?;
        /// let mut consumer = broker.consumer().assign([("orders", 0), ("refunds", 0)]).partition_bytes_max(1).build()?;
        /// assert_eq!(consumer.poll(Duration::ZERO)?.len(), 2); // one of each partition
        #[doc = example!(end)]
        #[doc(alias = "max.partition.fetch.bytes")]
        partition_bytes_max: usize => partition_bytes_max;

        /// Commits the records of earlier polls automatically, at about this interval.
        ///
        /// By default, the consumer does not commit automatically. A
        /// [`RecordStream`](crate::RecordStream) commits every second, and only what was
        /// acknowledged.
        ///
        /// The records of a poll count as done when the next poll begins, and when the consumer is
        /// [closed](Consumer::close). To stop in the middle of a poll, call
        /// [`Consumer::commit_through`] first, or use [`stream`](Self::stream) instead of `build`.
        ///
        /// If such a commit fails, a poll returns the error. An outage or a restart of the
        /// coordinator is only a `tracing` warning, because the consumer recovers by itself.
        ///
        #[doc = setter_example!(orders)]
        /// let interval = Duration::from_secs(5);
        /// let mut member = broker.consumer().group("billing").subscribe(["orders"]).auto_commit_every(interval).build()?;
        /// member.poll(Duration::ZERO)?;
        /// clock.advance(interval); // the manual clock of the broker
        /// member.poll(Duration::ZERO)?;
        /// assert_eq!(member.committed(("orders", 0))?, Some(3.into()));
        #[doc = example!(end)]
        #[doc(alias = "enable.auto.commit")]
        #[doc(alias = "auto.commit.interval.ms")]
        auto_commit_every: Duration => auto_commit_every;

        /// How long a static member may be away before it loses its partitions.
        ///
        /// The default is 45 seconds.
        ///
        /// Other members need no such timeout: they leave the group when they are dropped.
        ///
        #[doc = setter_example!(topic)]
        /// // A restart of this worker takes up to two minutes. Its partitions wait for it.
        /// let member = broker.consumer().group("billing").subscribe(["orders"]).group_instance_id("worker-1");
        /// let member = member.session_timeout(Duration::from_secs(120)).build()?;
        #[doc = example!(end)]
        #[doc(alias = "session.timeout.ms")]
        session_timeout: Duration => session_timeout, for_members;

        /// How long a member may work between two polls.
        ///
        /// The default is 5 minutes.
        ///
        /// A member that takes longer is late. It then loses the partitions that another member
        /// wants, and keeps the others.
        ///
        #[doc = setter_example!(broker)]
        /// // Each record is a video that takes up to an hour to convert.
        /// let member = broker.consumer().group("converters").subscribe(["videos"]).poll_records_max(1);
        /// let member = member.poll_interval_max(Duration::from_secs(3600)).build()?;
        #[doc = example!(end)]
        #[doc(alias = "max.poll.interval.ms")]
        poll_interval_max: Duration => poll_interval_max, for_members;

        /// The name of this consumer in [`Broker::describe_group`].
        ///
        /// The default is `annals`.
        ///
        #[doc = setter_example!(topic)]
        /// let member = broker.consumer().group("billing").subscribe(["orders"]).client_id("invoices").build()?;
        /// assert_eq!(&*broker.describe_group("billing")?.members[0].client_id, "invoices");
        #[doc = example!(end)]
        #[doc(alias = "client.id")]
        client_id: impl Into<Arc<str>> => client_id, for_members;
    }

    /// Makes the consumer a static member, which can return without a rebalance.
    ///
    /// Its partitions wait for it until its [`session_timeout`](Self::session_timeout) is over. If
    /// a second consumer joins with the same `id`, it replaces the first one, whose polls and
    /// commits then return `Fenced`.
    ///
    #[doc = example!(topic)]
    /// let worker = broker.consumer().group("billing").subscribe(["orders"]).group_instance_id("worker-1");
    /// let (mut old, new) = (worker.clone().build()?, worker.build()?);
    /// assert_eq!(old.poll(Duration::ZERO).unwrap_err().kind(), ErrorKind::Fenced);
    #[doc = example!(end)]
    #[doc(alias = "group.instance.id")]
    pub fn group_instance_id(mut self, id: impl Into<Arc<str>>) -> Self {
        self.instance_id = Some(id.into());
        self.for_members("group_instance_id")
    }

    /// How the members share the partitions. The default is [`Assignor::CooperativeSticky`].
    ///
    /// Call this several times to offer several assignors, the preferred one first. The group uses
    /// one that all members offer. So a group can change its assignor while its members keep
    /// working.
    ///
    #[doc = example!(topic)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]).assignor(Assignor::Range).build()?;
    /// assert_eq!(&*broker.describe_group("billing")?.assignor, "range");
    #[doc = example!(end)]
    #[doc(alias = "partition.assignment.strategy")]
    pub fn assignor(mut self, assignor: Assignor) -> Self {
        self.assignors.push(assignor);
        self.for_members("assignor")
    }

    /// Calls a function when the partitions of this member change.
    ///
    /// The function runs inside [`poll`](Consumer::poll) and [`close`](Consumer::close).
    ///
    /// The function must not wait for other members of the group, because they may wait for this
    /// one.
    ///
    #[doc = example!(orders)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]).on_rebalance(|event| {
    ///     if let Rebalance::Assigned(positions) = event {
    ///         positions.values_mut().for_each(|position| *position = 2); // for example, from a database
    ///     }
    /// });
    /// assert_eq!(member.build()?.poll(Duration::ZERO)?.len(), 1);
    #[doc = example!(end)]
    #[doc(alias = "ConsumerRebalanceListener")]
    pub fn on_rebalance(
        mut self,
        on_rebalance: impl FnMut(Rebalance<'_>) + Send + 'static,
    ) -> Self {
        self.on_rebalance = Arc::new(Mutex::new(on_rebalance));
        self.for_members("on_rebalance")
    }

    fn for_members(mut self, option: &'static str) -> Self {
        self.member_option.get_or_insert(option);
        self
    }

    /// Creates the consumer.
    ///
    /// A consumer that subscribes is a member of its group from now on, and the other members give
    /// up partitions for it. So poll it soon.
    ///
    #[doc = example!(topic)]
    /// let consumer = broker.consumer().assign([("orders", 0)]).build()?;
    /// let without_group = broker.consumer().subscribe(["orders"]).build();
    /// assert_eq!(without_group.unwrap_err().kind(), ErrorKind::InvalidInput);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `InvalidInput`: options contradict each other, a limit is zero, or a partition is assigned
    ///   twice.
    /// - `NotFound`: an assigned partition does not exist, or a topic of a consumer that reads
    ///   [`until_end`](Self::until_end).
    /// - `Corrupt`: an assigned partition or the committed offsets are damaged.
    /// - `Conflict`: the members of the group have no assignor in common with this one.
    /// - `TooLarge`: the group has 10,000 members, or there are 100,000 groups.
    /// - `Closed`: the broker is closed.
    ///
    /// In a cluster, this does not wait for the other brokers. So `Conflict` and `TooLarge` come
    /// from a later poll instead.
    pub fn build(mut self) -> Result<Consumer> {
        self.check()?;
        if let Some(group) = &self.group
            && !self.is_for_process
            && self.broker.is_process(group)?
        {
            bail!(
                InUse,
                "the group {group} belongs to a process: choose another name"
            );
        }
        self.assigned.sort_unstable();
        if let Some(pair) = self.assigned.windows(2).find(|pair| pair[0] == pair[1]) {
            bail!(InvalidInput, "{} is assigned twice", pair[0]);
        }
        let group = self
            .group
            .as_ref()
            .map(|name| self.broker.open_group(name))
            .transpose()?;
        if let Some(group) = &group {
            group.load_offsets(&self.assigned)?;
        }
        let found_expired = group.as_ref().is_some_and(|group| group.has_expired());
        if found_expired {
            tracing::warn!(group = self.group.as_deref(), start_at = ?self.start_at, "the offsets of the group have expired, so its consumer begins anew");
        }
        if self.ends.is_some() {
            self.ends = Some(Arc::new(Ends::of(&self)?));
        }
        let sleeper = Arc::new(Sleeper::default());
        let wakeup = Signal::new(&sleeper);
        self.broker.closed().reached(1, &sleeper.clone().into());
        let mut consumer = Consumer {
            link: Link::to(self.aborts.as_ref()),
            options: self,
            group,
            member: None,
            partitions: Vec::new(),
            next: 0,
            sleeper,
            wakeup,
            next_auto_commit: Duration::ZERO,
            commits: Default::default(),
            found_expired,

            alarm: Default::default(),
            budget: Default::default(),
        };
        let count = consumer.options.assigned.len();
        for partition in std::mem::take(&mut consumer.options.assigned) {
            let mut assigned = Assigned::new(partition, None, &consumer.sleeper);
            assigned.open(&consumer.options, consumer.group.as_deref(), count)?;
            consumer.partitions.push(assigned);
        }
        for assigned in &mut consumer.partitions {
            // A consumer that begins at the end has to get all records that are sent from now on.
            assigned.wait_for_lookup();
            assigned.open(&consumer.options, consumer.group.as_deref(), count)?;
        }
        let options = &consumer.options;
        if let Some((group, subscription)) =
            consumer.group.as_ref().zip(options.subscription.as_ref())
        {
            let options = MemberOptions {
                instance_id: options.instance_id.clone(),
                client_id: options.client_id.clone(),
                subscription: subscription.resolve(&options.broker)?,
                assignors: if options.assignors.is_empty() {
                    vec![Assignor::default()]
                } else {
                    options.assignors.clone()
                },
                poll_interval_max: options.poll_interval_max,
                session_timeout: options.session_timeout,
                waker: consumer.sleeper.clone().into(),
            };
            let member = group.clone().join(options)?;
            let _ = consumer.sleeper.member.set(Arc::downgrade(&member));
            consumer.member = Some(member);
        }
        Ok(consumer)
    }

    /// Whether the consumer commits its start position without being asked.
    pub(super) fn commits_start(&self) -> bool {
        self.subscription.is_some() || self.auto_commit_every.is_some()
    }

    /// Whether the program has said that transactions commit the positions of the consumer.
    pub(super) fn is_transactional(&self) -> bool {
        self.aborts.is_some()
    }

    /// Whether transactions can commit the positions of the consumer.
    pub(super) fn can_join_transactions(&self) -> bool {
        self.group.is_some() && self.auto_commit_every.is_none()
    }

    fn check(&self) -> Result<()> {
        let Self {
            poll_records_max,
            poll_bytes_max,
            partition_bytes_max,
            auto_commit_every,
            ..
        } = *self;
        let problem = match (&self.subscription, &self.group, self.member_option) {
            (None, ..) if self.assigned.is_empty() => {
                "a consumer needs `assign`, or `group` and `subscribe`"
            }
            (Some(_), ..) if !self.assigned.is_empty() => {
                "`assign` and `subscribe` exclude each other"
            }
            (Some(_), None, _) => {
                "`subscribe` makes a consumer a member of a group: name it with `group`"
            }
            _ if auto_commit_every.is_some() && self.broker.is_read_only() => {
                "`auto_commit_every` needs a broker that can write"
            }
            (None, None, _) if auto_commit_every.is_some() => "`auto_commit_every` needs a `group`",
            _ if self.aborts.is_some() && !self.can_join_transactions() => {
                "`transactional` needs a `group`, and excludes `auto_commit_every`"
            }
            (None, _, Some(option)) => bail!(
                InvalidInput,
                "`{option}` is for members of a group, which `subscribe`"
            ),
            _ if poll_records_max
                .min(poll_bytes_max)
                .min(partition_bytes_max)
                == 0 =>
            {
                "`poll_records_max`, `poll_bytes_max` and `partition_bytes_max` must be at least 1"
            }
            _ if self.poll_interval_max.is_zero() => "`poll_interval_max` must be longer than zero",
            _ => return Ok(()),
        };
        Err(Error::new(ErrorKind::InvalidInput, problem))
    }
}

debug!(ConsumerOptions, |options| group: options.group);

impl Subscription {
    /// The subscription in the coordinator's form, with the topics that it matches now.
    pub(super) fn resolve(&self, broker: &Broker) -> Result<coordinator::Subscription> {
        Ok(coordinator::Subscription {
            topics: self.topics(broker)?,
            is_by_rule: matches!(self, Self::Matching(_)),
        })
    }

    /// The topics that are wanted now.
    fn topics(&self, broker: &Broker) -> Result<BTreeSet<Arc<str>>> {
        // Fail if a topic cannot be read now. The group would treat that topic as missing, and the
        // program would get no error.
        let check = |name: &str| unless(ErrorKind::NotFound, broker.known_topic(name)).map(drop);
        match self {
            Self::Names(names) => names
                .iter()
                .try_for_each(|name| check(name))
                .map(|()| names.clone()),
            Self::Matching(rule) => {
                let names = broker
                    .topics()?
                    .into_iter()
                    .filter(|name| TopicKind::of(name) == TopicKind::User && rule(name));
                // A permanent error of one topic must not stop all other topics. The group reports
                // the error when it reads the settings of that topic.
                names
                    .map(|name| {
                        check(&name)
                            .err()
                            .filter(|error| !error.is_permanent())
                            .map_or(Ok(name.into()), Err)
                    })
                    .collect()
            }
        }
    }
}
