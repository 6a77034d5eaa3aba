//! The broker: a directory of topics, the groups, and the two background threads.
//!
//! The methods here check names, options and safeguards. Then they call the [`Backend`], which knows
//! whether the broker works alone, belongs to a cluster, or is only connected to others.

mod aborts;
mod backend;
#[cfg(feature = "cluster")]
mod catalog;
mod directory;
pub(crate) mod group;
mod groups;
mod hanging;
mod journal;
#[cfg(any(test, feature = "cluster", feature = "kafka"))]
mod leaders;
mod local;
mod local_transactions;
mod options;
pub(crate) mod partition;
mod processes;
#[cfg(feature = "client")]
mod remote;
mod replicated;
pub(crate) mod replication;
mod reserve;
mod retention;
mod safeguards;
pub(crate) mod topic;
pub(crate) mod topology;
mod transaction_log;
mod transactions;
pub(crate) mod typed;

pub(crate) use aborts::{AbortCounts, Aborts, AbortsById, Report, Stage, Watcher};
#[cfg(any(feature = "cluster", feature = "client"))]
pub(crate) use backend::Alteration;
pub(crate) use backend::Backend;
pub(crate) use group::Membership;
pub(crate) use groups::GroupBackend;
pub use hanging::OpenTransaction;
#[cfg(any(test, feature = "cluster", feature = "kafka"))]
pub(crate) use leaders::Leaders;
#[cfg(feature = "cluster")]
pub(crate) use leaders::Leadership;
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) use leaders::QuorumMember;
pub use options::BrokerOptions;
#[cfg(any(feature = "cluster", feature = "client"))]
pub(crate) use replicated::WeakBroker;
pub(crate) use replicated::{CATALOG_COPY, CLUSTER_DIRECTORY, Peers};
#[cfg(feature = "cluster")]
pub(crate) use transaction_log::read_transactions;
pub(crate) use transaction_log::{TRANSACTIONS_TOPIC, decode_transaction};

pub(crate) use transactions::{Holder, TransactionBackend};

use crate::broker::group::{Effects, GroupDescription, Groups};
use crate::broker::partition::{Partition, PartitionStats};
use crate::coordinator::TopicFacts;
use crate::error::{Reason, unless};
use crate::record::TopicPartition;
use crate::storage::log::Shared;
use crate::storage::settings::{KafkaConfigs, TopicDefinition, TopicOptions};
use crate::storage::topic_kind::{OFFSETS_TOPIC, TopicKind};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock};
use crate::sys::health::{Activity, Health, Monitor};
use crate::sys::receipt::Receipt;

use crate::broker::topic::{Removal, Topic, check_name};
use crate::broker::topology::Topology;
use crate::sys::schedule::{Alarm, Maintenance, Schedule, Work};
use crate::sys::wait::Watermark;
use crate::{Cause, Error, ErrorKind, Result};
use directory::{OpenTopics, TopicDirectory, closed};
use fastrand::Rng;
use local::Local;
use local_transactions::LocalTransactions;
use parking_lot::Mutex;
use retention::Sweep;
pub(crate) use safeguards::Safeguards;
use safeguards::refuse_internal;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// A directory has this file while a backup to it is not usable.
pub(crate) const UNFINISHED_BACKUP: &str = "~backup-unfinished";

/// A directory of topics, with the groups that read them.
///
/// Clones are the same broker.
///
/// ```
/// use annals::{Broker, Record, TopicOptions};
///
/// # let directory = std::env::temp_dir().join(format!("annals-broker-{}", std::process::id()));
/// let broker = Broker::open(&directory)?;
/// let orders = broker.ensure_topic("orders", TopicOptions::new().partitions(3))?;
/// broker.producer().build()?.send(&orders, Record::new("42").key("alice"))?.wait()?;
/// broker.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok::<(), annals::Error>(())
/// ```
///
/// A broker has two background threads: one for slow work on the disk, and a timer for work that
/// must not be late, such as lingering batches. The timer starts when it is first needed. Dropping
/// a broker does not block, and cannot report errors. [`Broker::close`] does both.
#[derive(Clone)]
pub struct Broker {
    inner: Arc<Inner>,
}

struct Inner {
    /// That of the directory, or the addresses of the brokers to which this one is connected.
    path: PathBuf,
    shared: Arc<Shared>,
    /// Set before the broker is handed out, unless it is [`Local`].
    backend: OnceLock<Arc<dyn Backend>>,
    topics: Arc<OpenTopics>,
    /// `None` if the broker is only connected to others.
    directory: Option<TopicDirectory>,
    /// This process only reads, and the writer is in a cluster.
    views_cluster: AtomicBool,
    /// Set if a topic could not be read for a group, to try it again.
    retry: Mutex<Alarm>,
    groups: Arc<Groups>,
    sweep: Arc<Sweep>,
    transactions: Arc<LocalTransactions>,
    aborts: AbortsById,
    /// See [`Broker::server_stats`].
    #[cfg(feature = "kafka")]
    server_stats: OnceLock<Arc<dyn std::any::Any + Send + Sync>>,
    topology: Topology,
}

impl Inner {
    fn new(
        path: PathBuf,
        files: Option<Arc<dyn Directory>>,
        shared: Arc<Shared>,
        offsets_retention: Option<Duration>,
    ) -> Arc<Self> {
        let retention = offsets_retention.unwrap_or(Duration::MAX);
        let topics = OpenTopics::new(shared.clone());
        Arc::new_cyclic(|this| Self {
            sweep: Sweep::new(this.clone()),
            transactions: LocalTransactions::new(this.clone()),
            path,
            directory: files.map(|files| TopicDirectory::new(files, topics.clone())),
            groups: Groups::new(
                this.clone(),
                shared.timer.clone(),
                shared.schedule.clone(),
                retention,
            ),
            shared,
            backend: OnceLock::new(),
            views_cluster: AtomicBool::new(false),
            topics,
            aborts: AbortsById::default(),
            #[cfg(feature = "kafka")]
            server_stats: OnceLock::new(),
            topology: Topology::default(),
            retry: Mutex::default(),
        })
    }
}

/// Lets the groups look for their topics again.
impl Work for Inner {
    fn run(self: Arc<Self>) {
        self.retry
            .lock()
            .clear_if_due(self.shared.timer.clock.now());
        let broker = Broker { inner: self };
        broker.update_groups();
        if broker.inner.retry.lock().due().is_none() {
            broker.monitor().succeeded(Activity::Open);
        }
    }
}

impl group::Topics for Weak<Inner> {
    fn facts(&self, name: &str) -> Option<TopicFacts> {
        let inner = self.upgrade()?;
        Broker { inner }.topic_facts(name)
    }

    fn possible_names(&self) -> Option<std::collections::HashSet<String>> {
        let names = self.upgrade()?.directory.as_ref()?.file_names().ok()?;
        Some(names.into_iter().collect())
    }

    fn offsets_partition(&self, create: bool) -> Result<Option<Partition>> {
        let inner = self.upgrade().ok_or_else(closed)?;
        Broker { inner }.offsets_partition(create)
    }

    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    fn coordinator_epoch(&self) -> Option<u32> {
        let inner = self.upgrade()?;
        Broker { inner }.coordinator_epoch()
    }
}

impl Broker {
    /// The largest number of topics.
    ///
    #[doc = example!(broker)]
    /// let has_room = broker.topics()?.len() < Broker::TOPICS_MAX;
    /// assert!(has_room);
    #[doc = example!(end)]
    pub const TOPICS_MAX: usize = 100_000;

    /// Opens the broker at `path`, and creates the directory if it is missing.
    ///
    /// The broker belongs to the process that opens it. A program that forks has to fork first:
    /// every call in a forked child fails.
    ///
    #[doc = example!(path)]
    /// let broker = Broker::open(&path)?;
    /// broker.create_topic("orders", TopicOptions::new())?;
    /// broker.close()?;
    /// assert_eq!(Broker::open(&path)?.topics()?, ["orders"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `Locked`: another process or another handle has the directory open. This waits a second
    ///   for the background thread of a broker that was just dropped.
    /// - `InvalidInput`: the directory is a single partition or a topic, or belongs to a broker of
    ///   a cluster.
    /// - `Corrupt`: the directory is a [backup](Self::backup) that was not finished, or the journal
    ///   that a crash has left is damaged. The message says what to do.
    /// - `ReadOnly`: this user may not write there.
    pub fn open(path: impl AsRef<Path>) -> Result<Self> {
        BrokerOptions::new().open(path)
    }

    /// Opens the broker at `path` for reading, even while another process writes.
    ///
    /// This takes no lock and changes nothing. Each call catches up with the writer, so new topics
    /// and records are found. All methods that write fail with [`ReadOnly`](ErrorKind::ReadOnly). A
    /// member of a group reads the topics and partitions that were there when it joined.
    ///
    /// In the directory of a broker of a cluster, groups fail with `Unsupported`, and a partition
    /// that only other brokers have fails with `Unavailable`.
    ///
    #[doc = example!(path)]
    /// let (writer, viewer) = (Broker::open(&path)?, Broker::open_read_only(&path)?);
    /// writer.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(viewer.topics()?, ["orders"]);
    /// assert_eq!(viewer.delete_topic("orders").unwrap_err().kind(), ErrorKind::ReadOnly);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such directory. Otherwise as for [`Broker::open`].
    pub fn open_read_only(path: impl AsRef<Path>) -> Result<Self> {
        BrokerOptions::new().open_read_only(path)
    }

    /// The default options, to change them and then open a broker.
    ///
    #[doc = example!(path)]
    /// let broker = Broker::options().disk_bytes_max(10 << 30).open(&path)?;
    #[doc = example!(end)]
    pub fn options() -> BrokerOptions {
        BrokerOptions::new()
    }

    /// Creates a topic. It survives a power cut when this returns.
    ///
    /// A name consists of 1 to 249 letters, digits, `.`, `_` and `-`. So that the data directory
    /// works on all systems, it must not differ from another one only in case, end with a dot, or
    /// be a device of Windows, such as `con` or `aux.log`. A broker has up to 100,000 topics.
    ///
    #[doc = example!(broker)]
    /// broker.create_topic("orders", TopicOptions::new().partitions(3))?;
    /// let again = broker.create_topic("orders", TopicOptions::new());
    /// assert_eq!(again.unwrap_err().kind(), ErrorKind::AlreadyExists);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `AlreadyExists`: there is a topic of this name.
    /// - `InvalidInput`: the name or an option is invalid.
    /// - `TooLarge`: the broker has too many topics.
    /// - `NotFound`: another client of a connected broker has deleted the topic at once.
    /// - `ReadOnly`, `Closed`: this handle cannot write.
    /// - `NoSpace`, `Io`: the files cannot be written.
    /// - `Unavailable`, `OutcomeUnknown`: the other brokers of a cluster have not answered in time.
    pub fn create_topic(&self, name: &str, options: TopicOptions) -> Result<Topic> {
        self.create_configured_topic(name, options, KafkaConfigs::default())
    }

    /// Creates a topic that also keeps the configs that a Kafka client has set.
    pub(crate) fn create_configured_topic(
        &self,
        name: &str,
        options: TopicOptions,
        kafka_configs: KafkaConfigs,
    ) -> Result<Topic> {
        refuse_internal(name)?;
        // Another spelling of its own names would keep annals from creating those topics.
        refuse_internal(&name.to_ascii_lowercase())?;
        options.check()?;
        let id = self.inner.shared.random.lock().u128(1..);
        let definition = TopicDefinition {
            kafka_configs,
            ..TopicDefinition::new(id, options)
        };
        self.backend().create_topic(self, name, definition)
    }

    /// Returns the topic, and creates it if there is none.
    ///
    /// An existing topic is never changed: that is what [`alter_topic`](Self::alter_topic) is for.
    /// So it must already have each option that differs from its default in `options`, and at least
    /// as many partitions. If it differs in another option, that is only a `tracing` warning.
    ///
    #[doc = example!(broker)]
    /// broker.ensure_topic("orders", TopicOptions::new().partitions(3))?;
    /// assert_eq!(broker.ensure_topic("orders", TopicOptions::new())?.partition_count(), 3);
    /// let more = broker.ensure_topic("orders", TopicOptions::new().partitions(8));
    /// assert_eq!(more.unwrap_err().kind(), ErrorKind::Conflict);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Conflict` if the topic exists with other options. Otherwise as for [`Broker::create_topic`]
    /// and [`Broker::topic`], except `AlreadyExists` and `NotFound`.
    pub fn ensure_topic(&self, name: &str, options: TopicOptions) -> Result<Topic> {
        let topic = self.find_or_create_topic(name, options)?;
        let stored = topic.options();
        let partitions = stored.partitions.max(options.partitions);
        let options = options.partitions(partitions);
        let chosen = options.differences(TopicOptions::new());
        for (option, wanted, found) in options.differences(stored) {
            if chosen.iter().any(|(other, ..)| *other == option) {
                bail!(
                    Conflict,
                    "topic {name} exists with {option} {found}, and not {wanted}: change it with \
                     `alter_topic`, or open it as it is with `topic`"
                );
            }
            tracing::warn!(
                topic = name,
                option,
                wanted,
                found,
                "the topic keeps an option that is not the default"
            );
        }
        Ok(topic)
    }

    /// Like [`Broker::ensure_topic`], but an existing topic may have any options.
    fn find_or_create_topic(&self, name: &str, options: TopicOptions) -> Result<Topic> {
        loop {
            match self.create_topic(name, options) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) if error.reason() == Some(Reason::UnknownTopicOrPartition) => {}
                created => return created,
            }
            // Another thread may have deleted it since.
            if let Some(topic) = unless(ErrorKind::NotFound, self.topic(name))? {
                return Ok(topic);
            }
        }
    }

    /// Returns an existing topic.
    ///
    #[doc = example!(orders)]
    /// assert_eq!(broker.topic("orders")?.partition(0)?.log_end_offset(), 3);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `NotFound`: there is no topic of this name.
    /// - `InvalidInput`: no topic can have this name.
    /// - `Corrupt`, `Unsupported`, `Io`: its settings cannot be read or synced. Other topics can be
    ///   used.
    /// - `Closed`: the broker was closed.
    pub fn topic(&self, name: &str) -> Result<Topic> {
        refuse_own(name)?;
        self.backend().refresh_topic(self, name)?;
        self.known_topic(name)
    }

    /// Like [`Broker::topic`], but asks other processes only about a topic that is new to this one.
    pub(crate) fn known_topic(&self, name: &str) -> Result<Topic> {
        let topic = self.find_topic(name)?;
        topic.sync_names().map(|()| topic)
    }

    /// The names of all topics in sorted order, including damaged topics.
    ///
    #[doc = example!(broker)]
    /// broker.create_topic("payments", TopicOptions::new())?;
    /// broker.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(broker.topics()?, ["orders", "payments"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Io` if the directory cannot be read, `Closed` if the broker was closed.
    pub fn topics(&self) -> Result<Vec<String>> {
        self.backend().topic_names(self)
    }

    /// Changes the options of a topic. They survive a power cut when this returns.
    ///
    /// `change` gets the present options. It must not call the broker, because a deletion of the
    /// topic may wait for it.
    ///
    /// Partitions can be added, but not taken away. Groups read new partitions from the first
    /// record on. Records with the same key may go to another partition than before.
    ///
    /// ```
    /// use annals::{BrokerOptions, TopicOptions};
    ///
    /// let broker = BrokerOptions::new().open_in_memory()?;
    /// let orders = broker.create_topic("orders", TopicOptions::new())?;
    /// broker.alter_topic("orders", |options| options.partitions(3).batch_bytes_max(8 << 20))?;
    /// assert_eq!(orders.partition_count(), 3);
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// - `InvalidInput`: an option is invalid, there would be fewer partitions, or the topic
    ///   [belongs to annals](Topic::is_internal).
    /// - `InUse`: more partitions for the input of a process with states or for a compacted topic,
    ///   or a retention for a compacted topic. [`Broker::force_alter_topic`] insists.
    /// - `Conflict`: another broker changes the topic at the same time.
    /// - `ReadOnly`: the broker cannot write.
    /// - Otherwise as for [`Broker::topic`]. After `Io`, the options may have changed:
    ///   [`Topic::options`] says so.
    #[doc(alias = "createPartitions")]
    #[doc(alias = "alterConfigs")]
    pub fn alter_topic(
        &self,
        name: &str,
        change: impl FnOnce(TopicOptions) -> TopicOptions,
    ) -> Result<()> {
        self.alter(
            name,
            |it| it.set_options(change(it.options)),
            Safeguards::On,
        )
    }

    /// Changes the options or the configs of a user's topic.
    pub(crate) fn alter(
        &self,
        name: &str,
        change: impl FnOnce(&mut TopicDefinition),
        safeguards: Safeguards,
    ) -> Result<()> {
        self.check_writable()?;
        refuse_internal(name)?;
        let topic = self.topic(name)?;
        let ensure_harmless = self.safeguard(&topic, safeguards)?;
        let change = |definition: &mut TopicDefinition| {
            let old = definition.options;
            change(definition);
            definition.options.check()?;
            ensure_harmless(old, definition.options)
        };
        self.backend().alter_topic(self, &topic, Box::new(change))
    }

    /// Deletes a topic, its records, and the offsets that groups committed for it.
    ///
    /// Producers, partitions and consumers with assigned partitions fail from then on. Members of
    /// groups lose its partitions.
    ///
    /// This also works if the records are damaged, or, without a cluster, the settings.
    ///
    #[doc = example!(topic)]
    /// broker.delete_topic("orders")?;
    /// assert_eq!(orders.partition(0).unwrap_err().kind(), ErrorKind::NotFound);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InUse` if a process reads the topic or sends to it: [`Broker::force_delete_topic`] insists.
    /// `ReadOnly` if the broker cannot write. Otherwise as for [`Broker::topic`]. After `Io`, the
    /// topic may still exist. Its records that were not durable may be lost then, and no flush says
    /// so. If it is gone, its space becomes free at the next start.
    pub fn delete_topic(&self, name: &str) -> Result<()> {
        refuse_internal(name)?;
        self.ensure_no_process_uses(name)?;
        self.delete(name)
    }

    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        self.backend().delete_topic(self, name)
    }

    /// Deletes a topic in the directory, but not what groups have committed for it. Returns its id.
    fn remove_topic(&self, name: &str, removal: Removal) -> Result<u128> {
        let directory = self.directory()?;
        let (topic, reservation) = directory.reserve_for_deletion(name)?;
        // Members of groups lose the partitions first, so that they get no errors from them.
        let members = self.update_groups_silently();
        let deleted = topic.delete(&*directory.files, removal);
        drop(reservation);
        // The members are woken only now, because a waker may need the reserved name.
        members.deliver();
        for log in topic.open_logs() {
            log.bounds.wake_all();
        }
        if deleted.is_err() {
            // The topic may still exist. Then its files count, and the members go on.
            directory.count_space(name);
            self.update_groups();
        }
        deleted.map(|()| topic.id())
    }

    /// The figures of each partition that was used since the broker was opened.
    ///
    /// A partition that cannot be opened is left out.
    ///
    #[doc = example!(orders)]
    /// let (partition, stats) = broker.stats()?.remove(0);
    /// assert_eq!((partition, stats?.log_end_offset), (("orders", 0).into(), 3));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Closed` if the broker was closed. If it only reads, also `Io` if the directory cannot be
    /// read.
    pub fn stats(&self) -> Result<Vec<(TopicPartition, Result<PartitionStats>)>> {
        if self.is_read_only() {
            // This forgets the topics that the writer has deleted.
            self.topics()?;
        }
        let topics = self.open_topics()?;
        Ok(topics
            .iter()
            .flat_map(Topic::open_logs)
            .map(Partition::local)
            .map(|partition| (partition.id().clone(), partition.stats()))
            .collect())
    }

    /// The failures and sync times of all partitions, stream processes and background work.
    ///
    /// This reads no file, so it suits a health check.
    ///
    #[doc = example!(orders)]
    /// let health = broker.health();
    /// assert!(health.is_ok());
    /// assert_eq!(health.syncs.count, 1);
    #[doc = example!(end)]
    pub fn health(&self) -> Health {
        // In a forked child, the locks may be held for ever.
        if self.check_process().is_err() {
            return Health::default();
        }
        let mut health = self.monitor().snapshot();
        let partitions = self.inner.shared.partition_monitors();
        for monitor in partitions.chain(self.monitor().task_monitors()) {
            health.include(monitor.snapshot());
        }
        health.ongoing.extend(self.late_transactions());
        health
    }

    /// Does the background work that is due.
    ///
    /// With [`Maintenance::Manual`], call it from time to time. As with the background threads,
    /// work that fails is retried later, and shows in [`health`](Self::health) and in a `tracing`
    /// event.
    ///
    /// A broker of `Broker::connect` needs no such call. There it refreshes the topics, sends the
    /// heartbeats of members, and blocks until the fetches of consumers have all records that were
    /// stored before. So a test need not sleep.
    ///
    #[doc = example!(topic)]
    /// let producer = broker.producer().linger(Duration::from_millis(5)).build()?;
    /// producer.send(&orders, Record::new("42"))?;
    /// clock.advance(Duration::from_millis(5)); // the manual clock of the broker
    /// broker.maintain();
    /// assert_eq!(orders.partition(0)?.log_end_offset(), 1);
    #[doc = example!(end)]
    pub fn maintain(&self) {
        if self.check_process().is_err() {
            return;
        }
        for schedule in [self.timer(), self.upkeep()] {
            schedule.run_due();
            // The schedule's thread may be about to sleep until a time that this call has made
            // obsolete.
            schedule.wake_thread();
        }
        self.backend().catch_up();
    }

    /// Like [`close`](Self::close), but returns a receipt to await instead of blocking.
    ///
    /// The work runs in a thread of its own. With [`Maintenance::Manual`], this call does it.
    ///
    /// # Errors
    /// By the receipt, as for [`close`](Self::close).
    #[must_use = "the broker may not be closed before the receipt is done"]
    pub fn close_async(&self) -> Receipt<()> {
        let broker = self.clone();
        self.close_aside(move || broker.close())
    }

    /// Closes this broker or one of its handles without blocking the caller, if threads are
    /// allowed. The broker's own threads cannot do it, because closing waits for them.
    pub(crate) fn close_aside(
        &self,
        close: impl FnOnce() -> Result<()> + Send + 'static,
    ) -> Receipt<()> {
        if self.upkeep().maintenance == Maintenance::Manual || self.check_process().is_err() {
            return Receipt::done(close());
        }
        Receipt::spawn("annals-close", close)
    }

    /// Stores all lingering records, syncs everything, and closes the broker.
    ///
    /// All handles fail from then on, and the directory can be opened again. In a cluster, the
    /// broker first lets other brokers lead its shards.
    ///
    /// If another thread is closing it, this returns at once.
    ///
    #[doc = example!(broker)]
    /// broker.close()?;
    /// assert_eq!(broker.topics().unwrap_err().kind(), ErrorKind::Closed);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// The first reason why a record may not be on the disk: `Io`, `NoSpace` or `Poisoned`, or the
    /// error of a record that no receipt and no flush has reported, unless its partition was closed
    /// before. In a cluster, only a flush counts as a report, and the error is `OutcomeUnknown` if
    /// the other brokers have not answered in time.
    ///
    /// Also `Poisoned` if the last records of a partition cannot be put back from the journal, for
    /// example on a full disk. They are not lost, and the next open tries it again.
    pub fn close(&self) -> Result<()> {
        let inner = &*self.inner;
        self.check_process()?;
        if self.closed().get() > 0 {
            return Ok(());
        }
        let left = self.backend().close(self);
        let Some(open) = inner.topics.close() else {
            // Another thread has begun to close the broker meanwhile.
            return Ok(());
        };
        self.timer().close();
        self.upkeep().close();
        self.timer().run_all();
        self.upkeep().run_all();
        // The committed offsets come last, because they are stored after their records.
        let (offsets, others): (Vec<_>, Vec<_>) = open
            .into_iter()
            .partition(|topic| topic.name() == OFFSETS_TOPIC);
        let result = others
            .iter()
            .chain(&offsets)
            .map(Topic::close)
            .fold(left, Result::and);
        let result = self.close_journal(result);
        inner.shared.lock.iter().for_each(Lock::release);
        self.monitor().send_events();
        result
    }

    /// Sends the batches that linger, and lets no later one linger. A backend calls this before it
    /// disconnects.
    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(crate) fn end_linger(&self) {
        self.timer().close();
        self.timer().run_all();
    }

    /// # Errors
    /// `Unsupported` if the broker is only connected to others.
    fn directory(&self) -> Result<&TopicDirectory> {
        self.inner.directory.as_ref().ok_or_else(|| {
            let addresses = self.inner.path.display();
            error!(
                Unsupported,
                "this needs a data directory, and the broker is only connected to {addresses}"
            )
        })
    }

    /// The files of the [directory](Self::directory).
    fn files(&self) -> Result<&Arc<dyn Directory>> {
        Ok(&self.directory()?.files)
    }

    fn backend(&self) -> &dyn Backend {
        self.inner
            .backend
            .get()
            .map_or(&Local, |backend| &**backend)
    }

    /// The coordinator of this broker's transactional producers.
    pub(crate) fn transactions(&self) -> &dyn TransactionBackend {
        self.backend().transactions()
    }

    pub(crate) fn aborts(&self) -> &AbortsById {
        &self.inner.aborts
    }

    /// As [`Backend::barrier`].
    pub(crate) fn barrier(&self) -> Result<()> {
        self.backend().barrier()
    }

    /// As [`Backend::ensure_replicas_run`].
    pub(crate) fn ensure_replicas_run(&self) -> Result<()> {
        self.backend().ensure_replicas_run()
    }

    /// The brokers, and which of them leads each partition. This does not wait for the network.
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    pub(crate) fn leaders(&self) -> Result<Leaders> {
        self.backend().leaders()
    }

    /// The epoch of the catalog's leader, if this broker is the [coordinator](Leaders::coordinator).
    #[cfg(any(test, feature = "cluster", feature = "kafka"))]
    pub(crate) fn coordinator_epoch(&self) -> Option<u32> {
        let leaders = self.leaders().ok()?;
        (leaders.coordinator()? == leaders.this_broker).then_some(leaders.controller_epoch)
    }

    /// Where the Kafka servers of this broker keep their figures, so that its metrics find them.
    /// The type is unknown here, because the server is above the broker.
    #[cfg(feature = "kafka")]
    pub(crate) fn server_stats(&self) -> &OnceLock<Arc<dyn std::any::Any + Send + Sync>> {
        &self.inner.server_stats
    }

    /// Whether a topic was opened or created since the start. This does not look at the disk.
    #[cfg(feature = "kafka")]
    pub(crate) fn is_topic_open(&self, name: &str) -> Result<bool> {
        self.inner.topics.contains(name)
    }

    /// As [`Backend::advertise`].
    #[cfg(feature = "kafka")]
    pub(crate) fn advertise(&self, address: &dyn Fn() -> Result<Option<String>>) -> Receipt<()> {
        self.backend().advertise(address)
    }

    /// The path of the broker's directory.
    #[cfg(feature = "kafka")]
    pub(crate) fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Fails if `create_topic` would refuse this name.
    #[cfg(feature = "kafka")]
    pub(crate) fn check_new_topic(&self, name: &str) -> Result<()> {
        refuse_internal(name)?;
        if unless(ErrorKind::NotFound, self.topic(name))?.is_some() {
            bail!(AlreadyExists, "there is a topic {name}");
        }
        Ok(())
    }

    /// The topics that are in use. This does not look at the disk.
    pub(crate) fn open_topics(&self) -> Result<Vec<Topic>> {
        self.inner.topics.all()
    }

    /// Like [`Broker::topic`], but without a sync. A power cut may take back the last change of its
    /// options.
    pub(crate) fn find_topic(&self, name: &str) -> Result<Topic> {
        refuse_own(name)?;
        self.backend().topic(self, name)
    }
}

/// Groups.
impl Broker {
    /// The names of all groups with members or committed offsets, in sorted order.
    ///
    #[doc = example!(topic)]
    /// let member = broker.consumer().group("billing").subscribe(["orders"]).build()?;
    /// assert_eq!(broker.groups()?, ["billing"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Corrupt` if the committed offsets are damaged, `Closed` if the broker was closed.
    #[doc(alias = "listGroups")]
    pub fn groups(&self) -> Result<Vec<String>> {
        self.backend().group_names(self)
    }

    /// Describes a group: its members, their partitions, and how far each was read.
    ///
    #[doc = example!(consumer)]
    /// consumer.commit_offsets([(("orders", 0), 1)]).wait()?;
    /// assert_eq!(broker.describe_group("billing")?.partitions[0].lag(), Some(2));
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `NotFound` if there is no such group, `InvalidInput` if no group can have this name.
    /// Otherwise as for [`Broker::groups`].
    #[doc(alias = "describeGroups")]
    pub fn describe_group(&self, name: &str) -> Result<GroupDescription> {
        self.backend().describe_group(self, name)
    }

    fn describe_own_group(&self, name: &str) -> Result<GroupDescription> {
        let mut group = self.loaded_groups()?.describe(name, |partition| {
            let topic = match &*partition.topic {
                // Kafka's clients can read it, and a pattern such as `.*` matches it.
                OFFSETS_TOPIC => self.directory()?.get(OFFSETS_TOPIC)?,
                other => self.find_topic(other)?,
            };
            Ok((topic.id(), topic.open_partition(partition.partition)))
        })?;
        if self.is_read_only() {
            // The members are in the memory of the process that writes.
            group.state = crate::broker::group::GroupState::Unknown;
        }
        Ok(group)
    }

    /// Deletes the committed offsets of a group.
    ///
    /// A consumer with [assigned partitions](crate::ConsumerOptions::assign) is no member, so it
    /// does not prevent this. Its next commit brings the group back. An [automatic
    /// commit](crate::ConsumerOptions::auto_commit_every) can do so even if no record was read
    /// since. So close such consumers first.
    ///
    #[doc = example!(consumer)]
    /// consumer.commit().wait()?;
    /// broker.delete_group("billing")?;
    /// assert!(broker.groups()?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InUse` if the group belongs to a process: see [`Broker::delete_process`]. `Conflict` if the
    /// group has members, `NotFound` if there is no such group, `ReadOnly` if the broker cannot
    /// write. Otherwise as for [`Broker::groups`].
    #[doc(alias = "deleteGroups")]
    pub fn delete_group(&self, name: &str) -> Result<()> {
        if self.is_process(name)? {
            let harm = format!(
                "the group {name} belongs to a process, which would go on at its checkpoints"
            );
            let remedy = "To delete both, call `delete_process`";
            return Err(Cause::Safeguard { harm, remedy }.into());
        }
        self.forget_group(name)
    }

    fn forget_group(&self, name: &str) -> Result<()> {
        self.check_writable()?;
        self.backend().delete_group(self, name)
    }

    /// The groups. Their offsets are read when they are first needed.
    pub(crate) fn loaded_groups(&self) -> Result<&Arc<Groups>> {
        self.check()?;
        self.ensure_groups_to_view()?;
        self.inner.groups.load()?;
        Ok(&self.inner.groups)
    }

    /// The partition with the committed offsets in the directory. It is created for the first commit.
    pub(crate) fn offsets_partition(&self, create: bool) -> Result<Option<Partition>> {
        let topic = self.directory()?.offsets_topic(create)?;
        topic.map(|topic| topic.partition(0)).transpose()
    }

    /// As [`Backend::offsets_topic`].
    #[cfg(feature = "kafka")]
    pub(crate) fn offsets_topic(&self, create: bool) -> Result<Option<Topic>> {
        self.backend().offsets_topic(self, create)
    }

    /// Creates that topic with a given id, in a broker that is used for nothing else.
    #[cfg(feature = "kafka")]
    pub(crate) fn create_offsets_topic(&self, id: u128) -> Result<Topic> {
        self.directory()?.create_offsets_topic(id)
    }

    /// As [`Groups::barrier`].
    pub(crate) fn coordinator_barrier(&self) -> Receipt<()> {
        self.inner.groups.barrier()
    }

    /// What a group has to know of a topic. `None`: there is no such topic, or it cannot be read.
    pub(crate) fn topic_facts(&self, name: &str) -> Option<TopicFacts> {
        check_name(name).ok()?;
        // If it is being created or deleted, the groups are told when that is done.
        let topic = self.directory().ok()?.find_without_waiting(name);
        match &topic {
            Ok(_) => {}
            Err(_) if self.check().is_err() => {}
            Err(error) if error.is_permanent() => self.monitor().failed_once(Activity::Open, error),
            Err(error) => {
                self.monitor().failed(Activity::Open, error);
                let mut retry = self.inner.retry.lock();
                retry.set_after(self.upkeep(), Duration::from_secs(1), &self.inner);
            }
        }
        topic.ok()?.map(|topic| TopicFacts {
            id: topic.id(),
            partition_count: topic.partition_count(),
        })
    }

    /// Tells the groups that topics have changed.
    fn update_groups(&self) {
        self.update_groups_silently().deliver();
    }

    /// Like [`Broker::update_groups`], but the caller has to wake the members.
    fn update_groups_silently(&self) -> Effects {
        // A closed broker finds no topics, but they are not deleted.
        if self.check().is_err() {
            return Effects::default();
        }
        self.inner.groups.update_topics()
    }

    /// Fails if the broker was closed, or in a forked child.
    #[inline]
    pub(crate) fn check(&self) -> Result<()> {
        self.inner.topics.check()
    }

    /// Fails if the broker is open for reading only.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.inner.shared.check_writable()
    }

    /// Fails in a forked child, where the locks of the parent's other threads stay held for ever.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.inner.shared.check().or_else(|error| {
            if self.closed().get() > 0 {
                Ok(())
            } else {
                Err(error)
            }
        })
    }

    /// Whether another process may write, and this one never does.
    pub(crate) fn is_read_only(&self) -> bool {
        self.inner.shared.lock.is_none()
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.timer().clock
    }

    #[cfg(any(feature = "cluster", feature = "streams"))]
    pub(crate) fn disk_bytes_max(&self) -> u64 {
        self.inner.shared.limits.disk_bytes_max
    }

    /// The monitor for errors that belong to no partition and cannot be returned to a caller.
    pub(crate) fn monitor(&self) -> &Arc<Monitor> {
        self.inner.shared.health()
    }

    /// For slow work on the disk.
    pub(crate) fn upkeep(&self) -> &Arc<Schedule> {
        &self.inner.shared.schedule
    }

    /// For work that has to be done in time, and must not wait for the disk.
    pub(crate) fn timer(&self) -> &Arc<Schedule> {
        &self.inner.shared.timer
    }

    /// A new source of random numbers.
    pub(crate) fn fork_random(&self) -> Rng {
        self.inner.shared.random.lock().fork()
    }

    /// 1 when the broker is closed.
    pub(crate) fn closed(&self) -> &Watermark {
        &self.inner.topics.closed
    }
}

/// Checks a name that a user has given.
fn refuse_own(name: &str) -> Result<()> {
    if TopicKind::of(name) == TopicKind::Offsets {
        let error = error!(
            InvalidInput,
            "the topic {name} belongs to annals: it holds the offsets of the groups"
        );
        return Err(error.because(Reason::InvalidName));
    }
    check_name(name)
}

pub(crate) fn too_many_topics() -> Error {
    error!(TooLarge, "a broker has up to {} topics", Broker::TOPICS_MAX)
}

debug!(Broker, |broker| path: broker.inner.path);
