//! The options of a broker, and what happens when it is opened.

use super::retention::UnreadRecords;
use super::{Broker, Inner, Peers, TRANSACTIONS_TOPIC, UNFINISHED_BACKUP};
use crate::broker::topic::{UNNAMED, deletion};
use crate::record::TopicPartition;
use crate::storage::log::{Cleanup, Shared, SharedOptions};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock, MemoryDirectory, RealDirectory, WriteMode};
use crate::sys::health::Activity;
use crate::sys::schedule::{self, Maintenance};
use crate::{Cause, Result};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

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
        /// with [`NoSpace`](crate::ErrorKind::NoSpace).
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
    pub fn open_in_memory(self) -> Result<Broker> {
        self.open_in(MemoryDirectory::root())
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
        let inner = Inner::new(
            directory.path().into(),
            Some(directory),
            shared,
            self.offsets_retention,
        );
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
            for name in broker.topics()? {
                broker.directory()?.count_space(&name);
            }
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
