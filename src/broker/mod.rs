//! The broker: a directory of topics, the groups, and the two background threads.
//!
//! Each operation on records and groups is a plain function. Producers, consumers and other front
//! ends call the same ones:
//!
//! ```text
//!     describe and change topics      Broker::topics, topic, create_topic, alter_topic, delete_topic; Topic::options
//!     append a batch                  Partition::append_batch
//!     read from an offset             Partition::read
//!     wait for an offset              Partition::poll_readable
//!     find an offset by time          Partition::offset_for_time
//!     join and poll a group, commit   Member, Group
//! ```

mod aborts;
mod backend;
pub(crate) mod group;
mod groups;
mod hanging;
mod journal;
pub(crate) mod partition;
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
#[cfg(feature = "cluster")]
pub(crate) use backend::Leadership;
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) use backend::QuorumMember;
pub(crate) use backend::{Backend, Leaders};
pub(crate) use groups::{GroupBackend, Membership};
pub use hanging::OpenTransaction;
#[cfg(any(feature = "cluster", feature = "client"))]
pub(crate) use replicated::WeakBroker;
pub(crate) use replicated::{CATALOG_COPY, CLUSTER_DIRECTORY, Peers};
#[cfg(feature = "cluster")]
pub(crate) use transaction_log::read_transactions;
pub(crate) use transaction_log::{TRANSACTIONS_TOPIC, decode_transaction};

pub(crate) use transactions::{Holder, TransactionBackend};

use crate::broker::group::{Effects, GroupDescription, Groups, OFFSETS_TOPIC};
use crate::broker::partition::{Partition, PartitionStats};
use crate::coordinator::TopicFacts;
use crate::error::{Reason, unless};
use crate::record::TopicPartition;
use crate::storage::log::{Cleanup, Shared, SharedOptions};
use crate::storage::settings::{Compaction, TopicDefinition, TopicOptions};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock, RealDirectory, WriteMode};
use crate::sys::health::{Activity, Health, Monitor};
use crate::sys::receipt::Receipt;

use crate::broker::topic::name::NewNames;
use crate::broker::topic::{PartitionSource, Removal, Topic, UNNAMED, check_name, deletion};
use crate::broker::topology::Topology;
use crate::sys::schedule::{self, Alarm, Maintenance, Schedule, Work};
use crate::sys::wait::Watermark;
use crate::{Cause, Error, ErrorKind, Result};
use backend::Local;
use fastrand::Rng;
use parking_lot::{Condvar, Mutex, MutexGuard};
use replicated::ViewedCluster;
use retention::{Sweep, UnreadRecords};
use safeguards::{Safeguards, refuse_internal};
use std::collections::BTreeMap;
use transactions::LocalTransactions;

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

/// A directory has this file while a backup to it is not usable.
pub(crate) const UNFINISHED_BACKUP: &str = "~backup-unfinished";

const OFFSETS_SEGMENT_BYTES_MAX: u64 = 256 << 10;

/// The options with which a broker is opened.
///
/// ```
/// use annals::{BrokerOptions, Clock, Maintenance, Timestamp, TopicOptions};
/// use std::time::Duration;
///
/// // A test without threads, in which time passes when the test says so.
/// let clock = Clock::manual(Timestamp::from_millis(0));
/// let broker = BrokerOptions::new().clock(clock.clone()).maintenance(Maintenance::Manual).open_in_memory()?;
/// broker.create_topic("orders", TopicOptions::new())?;
/// clock.advance(Duration::from_secs(60));
/// broker.maintain();
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct BrokerOptions {
    pub(crate) shared: SharedOptions,
    /// `None`: offsets do not expire.
    offsets_retention: Option<Duration>,
    /// The other brokers, if this one is not alone.
    pub(crate) peers: Option<Arc<dyn Peers>>,
}

impl BrokerOptions {
    /// The default options, which [`Broker::open`] uses.
    ///
    #[doc = example!()]
    /// let broker = BrokerOptions::new().open_in_memory()?;
    /// assert!(broker.topics()?.is_empty());
    #[doc = example!(end)]
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        /// Limits the disk space of all topics together, in bytes.
        ///
        /// The default is no limit.
        ///
        /// At the limit, the oldest complete files are deleted, also before their retention is
        /// over. The retention `Forever` keeps them. If there is nothing to delete, appends fail
        /// with [`NoSpace`](ErrorKind::NoSpace).
        ///
        /// The end of a transaction may exceed the limit by up to 1 MiB.
        ///
        /// Each partition takes 20 KiB more for its metadata. To count their files, all partitions
        /// are opened together with the broker. Files that cannot be read are not counted. If the
        /// oldest file cannot be deleted, that of another partition is deleted. After the `Broker`
        /// is dropped, all files still count, but only partitions in use delete any.
        ///
        /// In a cluster, each broker limits its own replicas, and the Raft logs do not count. What
        /// one broker deletes is deleted in all replicas. It begins at 7/8 of the limit, because the
        /// records that are on their way can exceed it for a moment.
        ///
        #[doc = setter_example!()]
        /// let broker = Broker::options().disk_bytes_max(100_000).open_in_memory()?;
        /// let log = broker.create_topic("videos", TopicOptions::new())?.partition(0)?;
        /// assert_eq!(log.append([Record::new(&[0; 200_000])]).wait().unwrap_err().kind(), ErrorKind::NoSpace);
        #[doc = example!(end)]
        disk_bytes_max: u64 => shared.limits.disk_bytes_max;

        /// How many bytes may wait for a sync.
        ///
        /// The default is 512 MiB.
        ///
        /// At 3/4 of this limit, the background thread begins to sync. Above the limit, an append
        /// waits for the disk, whatever its durability is.
        ///
        #[doc = setter_example!()]
        /// // On a slow memory card, a small limit keeps each sync short.
        /// let broker = Broker::options().unsynced_bytes_max(8 << 20).open_in_memory()?;
        #[doc = example!(end)]
        unsynced_bytes_max: u64 => shared.limits.unsynced_bytes_max;

        /// How many partitions keep a file open.
        ///
        /// The default is half of the files that the process may open.
        ///
        /// There can be any number of partitions: the one that was not used for the longest time is
        /// closed, and opened again when it is needed.
        ///
        #[doc = setter_example!()]
        /// let broker = Broker::options().open_files_max(10).maintenance(Maintenance::Manual).open_in_memory()?;
        /// let devices = broker.create_topic("devices", TopicOptions::new().partitions(20))?;
        /// for number in 0..20 {
        ///     devices.partition(number)?.append([Record::new("online")]).wait()?;
        /// }
        /// assert!(!devices.partition(0)?.stats()?.is_open);
        #[doc = example!(end)]
        open_files_max: usize => shared.limits.open_files_max;

        /// How long a group without members keeps its committed offsets.
        ///
        /// By default offsets never expire: they stay until their group or their topic is deleted.
        /// Set this if the program makes up new names for its groups, for example at each start.
        ///
        /// It applies to all groups of the broker. A group whose offsets have expired begins at its
        /// [`start_at`](crate::ConsumerOptions::start_at) again, and so repeats or skips records.
        /// Its next consumer finds this out by
        /// [`offsets_have_expired`](crate::Consumer::offsets_have_expired).
        ///
        /// A consumer that uses `assign` is no member. Its offsets are kept for this time after its
        /// last commit, even while it still runs. In a cluster, the leader of the catalog takes the
        /// longest time of the brokers that it has heard from since its start.
        ///
        #[doc = setter_example!()]
        /// // Each visitor of a web page gets a group of its own.
        /// let broker = Broker::options().offsets_retention(Duration::from_secs(86_400)).open_in_memory()?;
        #[doc = example!(end)]
        #[doc(alias = "offsets.retention.minutes")]
        offsets_retention: Duration => offsets_retention;

        /// How files are written.
        ///
        /// The default is [`WriteMode::Automatic`]. [`BrokerOptions::open_in`] ignores this option,
        /// and uses the mode of the directory.
        ///
        #[doc = setter_example!(path)]
        /// // Slower, but the process survives if another program truncates a file.
        /// let broker = Broker::options().write_mode(WriteMode::SystemCalls).open(&path)?;
        #[doc = example!(end)]
        write_mode: WriteMode => shared.write_mode;

        /// Whether background threads do delayed work, such as syncs and retention.
        ///
        /// The default is [`Maintenance::Background`]: two threads at most.
        ///
        #[doc = setter_example!()]
        /// let broker = Broker::options().maintenance(Maintenance::Manual).open_in_memory()?;
        /// broker.maintain(); // in the main loop of the program
        #[doc = example!(end)]
        maintenance: Maintenance => shared.maintenance;

        /// The source of time.
        ///
        /// The default is the clock of the system.
        ///
        #[doc = setter_example!()]
        /// let noon = Timestamp::from_millis(12 * 3_600_000);
        /// let broker = Broker::options().clock(Clock::manual(noon)).open_in_memory()?;
        /// let log = broker.create_topic("orders", TopicOptions::new())?.partition(0)?;
        /// log.append([Record::new("42")]).wait()?;
        /// assert_eq!(log.read(0).next().unwrap()?.first().unwrap().timestamp(), noon);
        #[doc = example!(end)]
        clock: Clock => shared.clock;

        /// Makes all random numbers the same in each run.
        ///
        /// The default is another seed for each broker.
        ///
        /// This is for simulations. Topics with the same random numbers can be confused, so each
        /// start needs a seed of its own.
        ///
        #[doc = setter_example!()]
        /// let run = || Broker::options().seed(7).open_in_memory()?.create_topic("orders", TopicOptions::new());
        /// assert_eq!(run()?.id(), run()?.id());
        #[doc = example!(end)]
        seed: u64 => shared.seed;
    }

    /// Opens the broker at `path`, and creates the directory if it is missing.
    ///
    #[doc = example!(path)]
    /// let broker = Broker::options().disk_bytes_max(10 << 30).open(&path)?;
    /// assert!(path.is_dir());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Broker::open`].
    pub fn open(self, path: impl AsRef<Path>) -> Result<Broker> {
        let directory = RealDirectory::create(path)?.write_mode(self.shared.write_mode);
        self.open_in(Arc::new(directory))
    }

    /// Opens the broker in a [`Directory`], for example on a simulated disk.
    ///
    #[doc = example!()]
    /// let disk = SimDisk::new(1);
    /// Broker::options().open_in(disk.root())?.create_topic("orders", TopicOptions::new())?;
    /// let restarted = Broker::options().open_in(disk.after_power_cut().root())?;
    /// assert_eq!(restarted.topics()?, ["orders"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Broker::open`].
    pub fn open_in(self, directory: Arc<dyn Directory>) -> Result<Broker> {
        refuse_others(&*directory)?;
        self.check_peers(&*directory)?;
        let lock = schedule::lock(&*directory, self.shared.maintenance)?;
        // A killed process may have created or deleted a topic without syncing the directory. A
        // power cut could still undo that.
        directory.sync()?;
        let mut failures = Vec::new();
        // The creation or the deletion of a topic may have been interrupted. If cleaning up fails,
        // the next start tries it again.
        let names = directory.names()?;
        let has_transactions = names.iter().any(|name| name == TRANSACTIONS_TOPIC);
        for name in names {
            if name.starts_with(UNNAMED) {
                failures.extend(deletion::remove_unnamed(&*directory, &name, usize::MAX).err());
            } else if let Some(topic) = deletion::noted_topic(&name) {
                failures.extend(deletion::finish(&*directory, topic).err());
            }
        }
        failures.extend(directory.remove_leftovers().err());
        let is_alone = self.peers.is_none();
        let broker = self.open_with(directory, Some(lock))?;
        for error in failures {
            broker.monitor().failed_once(Activity::Deletion, &error);
        }
        if is_alone {
            if has_transactions {
                broker.recover_transactions();
            }
            broker.watch_for_hanging();
        }
        broker.monitor().send_events();
        Ok(broker)
    }

    /// Opens a new broker in memory, for tests.
    ///
    /// Its records are gone when it is dropped.
    ///
    #[doc = example!()]
    /// let broker = Broker::options().open_in_memory()?;
    /// assert!(broker.topics()?.is_empty());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Io` if the background thread cannot be started. With the option `cluster`, also the errors
    /// that are listed there.
    #[cfg(feature = "sim")]
    pub fn open_in_memory(self) -> Result<Broker> {
        let disk = crate::sys::disk::SimDisk::new(self.shared.seed.unwrap_or(0));
        self.open_in(disk.root())
    }

    /// Opens the broker at `path` for reading.
    ///
    #[doc = example!(path)]
    /// Broker::open(&path)?.create_topic("orders", TopicOptions::new())?;
    /// let viewer = Broker::options().open_files_max(16).open_read_only(&path)?;
    /// assert_eq!(viewer.topics()?, ["orders"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Broker::open_read_only`].
    pub fn open_read_only(self, path: impl AsRef<Path>) -> Result<Broker> {
        self.open_read_only_in(Arc::new(RealDirectory::open(path)?))
    }

    /// Opens the broker in a [`Directory`] for reading, for example on a simulated disk.
    ///
    #[doc = example!(disk)]
    /// let writer = Broker::options().open_in(disk.root())?;
    /// writer.create_topic("orders", TopicOptions::new())?;
    /// assert_eq!(Broker::options().open_read_only_in(disk.root())?.topics()?, ["orders"]);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Broker::open_read_only`].
    pub fn open_read_only_in(mut self, directory: Arc<dyn Directory>) -> Result<Broker> {
        refuse_others(&*directory)?;
        self.shared.lacks_writer = directory.is_unlocked();
        self.open_with(directory, None)
    }

    pub(crate) fn open_with(
        mut self,
        directory: Arc<dyn Directory>,
        lock: Option<Lock>,
    ) -> Result<Broker> {
        if self.peers.is_some() {
            self.shared.cleanup = Cleanup::External;
        }
        let shared = Shared::start(self.shared, lock)?;
        let inner = Inner::new(directory, shared, self.offsets_retention);
        let broker = Broker { inner };
        // In a cluster, the log of a shard does the same for its partitions.
        if self.peers.is_none() {
            broker.open_journal()?;
        } else {
            broker.retire_journal()?;
        }
        let unread = UnreadRecords::new(Arc::downgrade(&broker.inner), broker.upkeep().clone());
        let on_deletion =
            move |partition: &TopicPartition, offsets| unread.note(partition, offsets);
        broker
            .inner
            .shared
            .on_deletion
            .get_or_init(|| Box::new(on_deletion));
        // A cluster opens all partitions of a replica when it verifies them.
        if !broker.is_read_only() && self.peers.is_none() {
            broker.inner.sweep.start(broker.upkeep());
        }
        if broker.inner.shared.limits_space() && !broker.is_read_only() {
            broker
                .topics()?
                .iter()
                .for_each(|name| broker.count_space(name));
            if let Err(error) = broker.offsets_partition(false) {
                broker.monitor().failed_once(Activity::Open, &error);
            }
        }
        broker.note_viewed_cluster()?;
        if let Some(peers) = self.peers {
            peers.join(&broker)?;
        }
        Ok(broker)
    }
}

/// Fails if the directory holds something else than topics.
fn refuse_others(directory: &dyn Directory) -> Result<()> {
    let names = directory.names()?;
    // A topic may have one of these names, too, but a topic is a directory.
    let has_file = |name: &str| {
        names.iter().any(|other| other == name) && directory.open_directory(name).is_err()
    };
    if has_file(UNFINISHED_BACKUP) {
        let path = directory.path().to_owned();
        return Err(Cause::UnfinishedBackup { path }.into());
    }
    let path = directory.path().display();
    if has_file("topic") {
        bail!(
            InvalidInput,
            "{path} is a topic: open the directory above it"
        );
    }
    if has_file("state") {
        bail!(
            InvalidInput,
            "{path} is a single partition: open it with `Partition::open`"
        );
    }
    Ok(())
}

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
    directory: Arc<dyn Directory>,
    shared: Arc<Shared>,
    /// Set before the broker is handed out, unless it is [`Local`].
    backend: OnceLock<Arc<dyn Backend>>,
    /// Set if this process only reads, and the writer is in a cluster.
    viewed_cluster: OnceLock<Arc<ViewedCluster>>,
    topics: Mutex<Topics>,
    /// Notified when a name is no longer reserved.
    released: Condvar,
    /// A lower bound for how many more topics can be created. At 0, the topics are counted again.
    topics_left: AtomicUsize,
    new_names: NewNames,
    /// The creation of a topic has failed, but its directory may exist without being synced. So the
    /// broker's directory is synced before a topic is opened.
    has_unsure_topic: AtomicBool,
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
    /// 1 when the broker is closed. Changed under the lock of `topics`.
    closed: Watermark,
}

impl Inner {
    fn new(
        directory: Arc<dyn Directory>,
        shared: Arc<Shared>,
        offsets_retention: Option<Duration>,
    ) -> Arc<Self> {
        let retention = offsets_retention.unwrap_or(Duration::MAX);
        Arc::new_cyclic(|this| Self {
            sweep: Sweep::new(this.clone()),
            transactions: LocalTransactions::new(this.clone()),
            directory,
            groups: Groups::new(
                this.clone(),
                shared.timer.clone(),
                shared.schedule.clone(),
                retention,
            ),
            shared,
            backend: OnceLock::new(),
            viewed_cluster: OnceLock::new(),
            topics: Mutex::default(),
            aborts: AbortsById::default(),
            #[cfg(feature = "kafka")]
            server_stats: OnceLock::new(),
            topology: Topology::default(),
            released: Condvar::new(),
            topics_left: AtomicUsize::new(0),
            new_names: NewNames::default(),
            has_unsure_topic: AtomicBool::new(false),
            retry: Mutex::default(),
            closed: Watermark::default(),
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
        let inner = self.upgrade()?;
        let names = inner.shared.with_files(|| inner.directory.names()).ok()?;
        Some(names.into_iter().collect())
    }

    fn offsets_partition(&self, create: bool) -> Result<Option<Partition>> {
        let inner = self.upgrade().ok_or_else(closed)?;
        Broker { inner }.offsets_partition(create)
    }

    fn coordinator_epoch(&self) -> Option<u32> {
        let inner = self.upgrade()?;
        Broker { inner }.coordinator_epoch()
    }
}

/// The topics that were used since the broker was opened. `None`: a thread is creating or deleting
/// the topic, and only that thread may open it.
type Topics = BTreeMap<String, Option<Topic>>;

/// The exclusive right to create or delete the topic with this name. Other threads that need the
/// name wait until this is dropped.
struct Reservation<'a> {
    inner: &'a Inner,
    name: &'a str,
    /// The topic that has this name afterwards.
    created: Option<Topic>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut topics = self.inner.topics.lock();
        // The topic is published and its name released in one step, because another thread may
        // reserve the name to delete the topic as soon as it is visible.
        match self.created.take() {
            Some(topic) => topics.insert(self.name.to_owned(), Some(topic)),
            None => topics.remove(self.name),
        };
        self.inner.released.notify_all();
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
        refuse_internal(name)?;
        // Another spelling of its own names would keep annals from creating those topics.
        refuse_internal(&name.to_ascii_lowercase())?;
        options.check()?;
        let id = self.inner.shared.random.lock().u128(1..);
        self.backend().create_topic(self, name, id, options)
    }

    fn create_locally(&self, name: &str, id: u128, options: TopicOptions) -> Result<Topic> {
        let topic = self.create_here(name, &TopicDefinition::new(id, options), Self::TOPICS_MAX);
        if topic.is_ok() || self.inner.has_unsure_topic.load(Relaxed) {
            self.update_groups();
        }
        topic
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

    fn stored_topic_names(&self) -> Result<Vec<String>> {
        let mut names = self
            .inner
            .shared
            .with_files(|| self.inner.directory.names())?;
        names.retain(|name| refuse_own(name).is_ok());
        names.sort_unstable();
        let mut topics = self.lock_topics()?;
        // Other files and directories are no topics.
        names.retain(|name| !matches!(self.find_locked(name, &mut topics), Ok(None)));
        if self.is_read_only() {
            // Another process may have deleted some. Their files would stay open here.
            topics.retain(|name, _| name == OFFSETS_TOPIC || names.binary_search(name).is_ok());
        }
        Ok(names)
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
        self.alter(name, change, Safeguards::On)
    }

    fn alter(
        &self,
        name: &str,
        change: impl FnOnce(TopicOptions) -> TopicOptions,
        safeguards: Safeguards,
    ) -> Result<()> {
        self.check_writable()?;
        refuse_internal(name)?;
        let topic = self.topic(name)?;
        let ensure_harmless = self.safeguard(&topic, safeguards)?;
        let change = |old| {
            let new = change(old);
            new.check()?;
            ensure_harmless(old, new).map(|()| new)
        };
        self.backend().alter_topic(self, &topic, Box::new(change))
    }

    fn alter_locally(
        &self,
        topic: &Topic,
        change: impl FnOnce(TopicOptions) -> Result<TopicOptions>,
    ) -> Result<()> {
        let name = topic.name();
        let add_to_groups = |added| {
            self.loaded_groups()?
                .add_partitions(name, topic.id(), added)
        };
        let count_before = topic.partition_count();
        let result = topic.alter(change, add_to_groups);
        self.inner.sweep.revisit(name, self.upkeep());
        let added = count_before..topic.partition_count();
        let members = self.update_groups_silently();
        if !added.is_empty() {
            // A group may have started meanwhile without the new partitions. It needs their offsets
            // before its members are woken.
            if let Err(error) = add_to_groups(added) {
                self.monitor().failed_once(Activity::Commit, &error);
            }
        }
        members.deliver();
        result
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

    fn delete_locally(&self, name: &str) -> Result<()> {
        let topic_id = self.remove_topic(name, Removal::AtOnce)?;
        let forgotten = self
            .loaded_groups()
            .and_then(|groups| groups.forget_topic(name, topic_id));
        // The deletion has succeeded, even if the broker was closed since. Leftover offsets do no
        // harm, because they carry the id of the deleted topic.
        unless(ErrorKind::Closed, forgotten).map(drop)
    }

    /// Deletes a topic, but not what groups have committed for it. Returns its id.
    fn remove_topic(&self, name: &str, removal: Removal) -> Result<u128> {
        self.check_writable()?;
        let mut topics = self.lock_topics_for(name)?;
        let found = match self.find_locked(name, &mut topics) {
            Err(error) if error.kind() == ErrorKind::Corrupt => Some(
                Topic::damaged(&*self.inner.directory, name, &self.inner.shared).ok_or(error)?,
            ),
            found => found?,
        };
        let Some(topic) = found else {
            let _reservation = self.reserve(name, topics);
            // An earlier deletion may have failed before it was durable.
            let finished = deletion::finish(&*self.inner.directory, name);
            let synced = self.inner.directory.sync();
            let was_deleted = finished?;
            synced?;
            if was_deleted {
                crate::broker::topic::erase_from_journal(&self.inner.shared, name, None);
            }
            return Err(no_topic(name));
        };
        let reservation = self.reserve(name, topics);
        // Members of groups lose the partitions first, so that they get no errors from them.
        let members = self.update_groups_silently();
        let deleted = topic.delete(&*self.inner.directory, removal);
        drop(reservation);
        // The members are woken only now, because a waker may need the reserved name.
        members.deliver();
        topic
            .open_logs()
            .iter()
            .for_each(|log| log.bounds.wake_all());
        if deleted.is_err() {
            // The topic may still exist. Then its files count, and the members go on.
            self.count_space(name);
            self.update_groups();
        }
        deleted.map(|()| topic.id())
    }

    /// Opens all partitions of a topic if the space is limited. The limit counts their files, and
    /// may delete the oldest records of any.
    fn count_space(&self, name: &str) {
        if !self.inner.shared.limits_space() {
            return;
        }
        // The limit works without the files that cannot be read.
        let report = |error: Error| {
            if error.kind() != ErrorKind::NotFound {
                self.monitor().failed_once(Activity::Open, &error);
            }
        };
        match self.find_topic(name) {
            Ok(topic) => (0..topic.partition_count())
                .filter_map(|partition| topic.log(partition).err())
                .for_each(report),
            Err(error) => report(error),
        }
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
        if inner.closed.get() > 0 {
            return Ok(());
        }
        if self.is_replicated() {
            // Lingering batches have to be sent while the cluster is still connected. Closing the
            // timer ends their linger.
            self.timer().close();
            self.timer().run_all();
        } else if !self.is_read_only() {
            // Store the commits that a full disk has refused earlier. If the disk is still full,
            // that does not make the close fail.
            if let Err(error) = inner.groups.store_unstored() {
                self.monitor().failed_once(Activity::Commit, &error);
            }
            // The same for transactions, whose offsets the next start would publish again.
            if let Err(error) = self.sync_transaction("") {
                self.monitor().failed_once(Activity::Commit, &error);
            }
            inner.sweep.last_step(self);
        }
        let left = self.backend().close();
        // Not `lock_topics`, which would fail if another thread has closed the broker meanwhile.
        let mut topics = inner.topics.lock();
        if inner.closed.get() > 0 {
            // Another thread has begun to close it meanwhile.
            return Ok(());
        }
        // Set before the wait, so that no further creation or deletion begins.
        inner.closed.set(1);
        inner
            .released
            .wait_while(&mut topics, |topics| topics.values().any(Option::is_none));
        let open = std::mem::take(&mut *topics);
        // Wakers and the remaining background work may need this lock.
        drop(topics);
        inner.closed.wake();
        self.timer().close();
        self.upkeep().close();
        self.timer().run_all();
        self.upkeep().run_all();
        // The committed offsets come last, because they are stored after their records.
        let (offsets, others): (Vec<_>, Vec<_>) = open
            .into_values()
            .flatten()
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

    /// Tells a topic how to open its partitions. Committed offsets are always in the directory.
    fn connect_topic(&self, topic: &Topic) {
        let Inner {
            backend,
            viewed_cluster,
            ..
        } = &*self.inner;
        let source: Arc<dyn PartitionSource> = match (backend.get(), viewed_cluster.get()) {
            _ if topic.name() == OFFSETS_TOPIC => return,
            (Some(backend), _) => backend.clone(),
            (None, Some(viewed)) => viewed.clone(),
            (None, None) => return,
        };
        topic.set_source(source);
    }

    /// As [`Backend::is_remote`].
    pub(crate) fn is_remote(&self) -> bool {
        self.backend().is_remote()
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
    pub(crate) fn leaders(&self) -> Result<Leaders> {
        self.backend().leaders()
    }

    /// The epoch of the catalog's leader, if this broker is the [coordinator](Leaders::coordinator).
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
        Ok(matches!(self.lock_topics()?.get(name), Some(Some(_))))
    }

    /// As [`Backend::advertise`].
    #[cfg(feature = "kafka")]
    pub(crate) fn advertise(&self, address: Option<String>) -> Receipt<()> {
        self.backend().advertise(address)
    }

    /// The path of the broker's directory.
    #[cfg(feature = "kafka")]
    pub(crate) fn path(&self) -> &Path {
        self.inner.directory.path()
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

    /// Locks the open topics.
    fn lock_topics(&self) -> Result<MutexGuard<'_, Topics>> {
        // Checked before locking as well, because in a forked child the lock may be held for ever.
        self.check()?;
        let topics = self.inner.topics.lock();
        self.check()?;
        Ok(topics)
    }

    /// Locks the open topics, after waiting until no other thread creates or deletes this one.
    fn lock_topics_for(&self, name: &str) -> Result<MutexGuard<'_, Topics>> {
        let mut topics = self.lock_topics()?;
        self.inner
            .released
            .wait_while(&mut topics, |topics| matches!(topics.get(name), Some(None)));
        self.check()?;
        Ok(topics)
    }

    fn reserve<'a>(&'a self, name: &'a str, mut topics: MutexGuard<'_, Topics>) -> Reservation<'a> {
        topics.insert(name.to_owned(), None);
        Reservation {
            inner: &self.inner,
            name,
            created: None,
        }
    }

    /// The topics that are in use. This does not look at the disk.
    pub(crate) fn open_topics(&self) -> Result<Vec<Topic>> {
        Ok(self.lock_topics()?.values().flatten().cloned().collect())
    }

    /// Like [`Broker::topic`], but without a sync. A power cut may take back the last change of its
    /// options.
    pub(crate) fn find_topic(&self, name: &str) -> Result<Topic> {
        refuse_own(name)?;
        self.backend().topic(self, name)
    }

    fn stored_topic(&self, name: &str) -> Result<Topic> {
        self.find_locked(name, &mut *self.lock_topics_for(name)?)?
            .ok_or_else(|| no_topic(name))
    }

    /// Finds a topic. One that is being created or deleted counts as missing.
    fn find_locked(&self, name: &str, topics: &mut Topics) -> Result<Option<Topic>> {
        if let Some(topic) = topics.get(name) {
            // If this broker only reads, another process may have changed the topic.
            if !self.is_read_only()
                || matches!(topic, Some(topic) if topic.refresh(&*self.inner.directory)?)
            {
                return Ok(topic.clone());
            }
            topics.remove(name);
        }
        let topic = unless(
            ErrorKind::NotFound,
            Topic::open(&*self.inner.directory, name, &self.inner.shared),
        )?;
        if topic.is_some() && self.inner.has_unsure_topic.load(Relaxed) {
            self.inner
                .shared
                .with_files(|| self.inner.directory.sync())?;
        }
        topic.iter().for_each(|topic| self.connect_topic(topic));
        Ok(topic.and_then(|topic| topics.entry(name.to_owned()).or_insert(Some(topic)).clone()))
    }

    /// Creates a topic in the directory of this broker. The groups are not told.
    fn create_here(
        &self,
        name: &str,
        definition: &TopicDefinition,
        topics_max: usize,
    ) -> Result<Topic> {
        self.check_writable()?;
        let mut topics = self.lock_topics_for(name)?;
        if self.find_locked(name, &mut topics)?.is_some() {
            bail!(AlreadyExists, "there is a topic {name}");
        }
        let mut reservation = self.reserve(name, topics);
        let Inner {
            shared,
            directory,
            new_names,
            ..
        } = &*self.inner;
        // In a cluster, the catalog has checked the name.
        let claim = || shared.with_files(|| new_names.claim(&**directory, name));
        let _claim = (!self.is_replicated()).then(claim).transpose()?;
        // Avoid listing the directory. With many topics, that takes longer than the creation.
        let is_free = self
            .inner
            .directory
            .open_read_only(name)
            .is_err_and(|error| error.kind() == ErrorKind::NotFound);
        if !is_free
            || self
                .inner
                .topics_left
                .fetch_update(Relaxed, Relaxed, |left| left.checked_sub(1))
                .is_err()
        {
            let names = self
                .inner
                .shared
                .with_files(|| self.inner.directory.names())?;
            if names.iter().any(|other| other == name)
                && self.inner.directory.open_directory(name).is_err()
            {
                bail!(InvalidInput, "{name} is a file, and no topic");
            }
            if names.len() >= topics_max {
                return Err(too_many_topics());
            }
            self.inner
                .topics_left
                .store(Self::TOPICS_MAX.saturating_sub(names.len() + 1), Relaxed);
        }
        let topic = Topic::create(&*self.inner.directory, name, definition, &self.inner.shared);
        let is_gone = || {
            self.inner
                .directory
                .open_directory(name)
                .is_err_and(|error| error.kind() == ErrorKind::NotFound)
        };
        if topic
            .as_ref()
            .is_err_and(|error| error.kind() != ErrorKind::InvalidInput && !is_gone())
        {
            self.inner.has_unsure_topic.store(true, Relaxed);
        }
        topic.iter().for_each(|topic| self.connect_topic(topic));
        reservation.created = topic.as_ref().ok().cloned();
        topic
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
                OFFSETS_TOPIC => self.stored_topic(OFFSETS_TOPIC)?,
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

    /// The partition with the committed offsets. It is created for the first commit.
    pub(crate) fn offsets_partition(&self, create: bool) -> Result<Option<Partition>> {
        let topic = self.offsets_topic(create)?;
        topic.map(|topic| topic.partition(0)).transpose()
    }

    /// The topic of that partition, which [`Broker::topic`] and [`Broker::topics`] hide.
    pub(crate) fn offsets_topic(&self, create: bool) -> Result<Option<Topic>> {
        let mut topic =
            self.find_locked(OFFSETS_TOPIC, &mut *self.lock_topics_for(OFFSETS_TOPIC)?)?;
        if topic.is_none() && create {
            let compaction = Compaction::ByKey(Duration::from_secs(86_400));
            let options = TopicOptions::new()
                .segment_bytes_max(OFFSETS_SEGMENT_BYTES_MAX)
                .compaction(compaction);
            let id = self.inner.shared.random.lock().u128(1..);
            let created = self.create_here(
                OFFSETS_TOPIC,
                &TopicDefinition::new(id, options),
                usize::MAX,
            );
            topic = match unless(ErrorKind::AlreadyExists, created)? {
                // Another thread has been faster.
                None => Some(self.stored_topic(OFFSETS_TOPIC)?),
                created => created,
            };
        }
        Ok(topic)
    }

    /// What a group has to know of a topic. `None`: there is no such topic, or it cannot be read.
    pub(crate) fn topic_facts(&self, name: &str) -> Option<TopicFacts> {
        check_name(name).ok()?;
        let mut topics = self.lock_topics().ok()?;
        // If it is being created or deleted, the groups are told when that is done.
        let topic = self.find_locked(name, &mut topics);
        drop(topics);
        match &topic {
            Ok(_) => {}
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
        self.inner.shared.check()?;
        if self.inner.closed.get() == 0 {
            Ok(())
        } else {
            Err(closed())
        }
    }

    /// Fails if the broker is open for reading only.
    pub(crate) fn check_writable(&self) -> Result<()> {
        self.inner.shared.check_writable()
    }

    /// Fails in a forked child, where the locks of the parent's other threads stay held for ever.
    pub(crate) fn check_process(&self) -> Result<()> {
        self.inner.shared.check().or_else(|error| {
            if self.inner.closed.get() > 0 {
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
        &self.inner.closed
    }
}

/// Checks a name that a user has given.
fn refuse_own(name: &str) -> Result<()> {
    if name == OFFSETS_TOPIC {
        let error = error!(
            InvalidInput,
            "the topic {name} belongs to annals: it holds the offsets of the groups"
        );
        return Err(error.because(Reason::InvalidName));
    }
    check_name(name)
}

#[cold]
fn closed() -> Error {
    error!(Closed, "the broker was closed")
}

pub(crate) fn too_many_topics() -> Error {
    error!(TooLarge, "a broker has up to {} topics", Broker::TOPICS_MAX)
}

fn no_topic(name: &str) -> Error {
    error!(NotFound, "there is no topic {name}").because(Reason::UnknownTopicOrPartition)
}

debug!(Broker, |broker| path: broker.inner.directory.path());
