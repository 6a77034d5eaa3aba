//! How a partition is opened.

use crate::broker::partition::Partition;
use crate::storage::log::journal::{FileName, JournalView, PartitionKey};
use crate::storage::log::{Shared, SharedOptions};
use crate::sys::clock::Clock;
use crate::sys::disk::{Directory, Lock, RealDirectory, WriteMode};
use crate::sys::health::Activity;

use crate::record::TopicPartition;
use crate::storage::settings::{TopicDefinition, TopicOptions};
use crate::sys::schedule::{self, Maintenance};
use crate::{Error, Result};
use std::path::Path;
use std::sync::Arc;

/// The options of a partition that is opened by itself.
///
/// ```
/// use annals::{Durability, Partition, Retention, TopicOptions};
/// use std::time::Duration;
///
/// let settings = TopicOptions::new()
///     .retention(Retention::Age(Duration::from_secs(7 * 86_400)))
///     .durability(Durability::Written);
/// let options = Partition::options().settings(settings).disk_bytes_max(10 << 30);
/// # let directory = std::env::temp_dir().join(format!("annals-options-{}", std::process::id()));
/// let log = options.open(&directory)?;
/// # log.close()?;
/// # std::fs::remove_dir_all(&directory)?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct PartitionOptions {
    /// The settings that a topic would have.
    pub settings: TopicOptions,
    shared: SharedOptions,
}

impl PartitionOptions {
    setters! {
        /// The settings that a topic would have, such as retention and durability.
        ///
        /// The default is [`TopicOptions::new`]. `partitions` has no meaning here.
        ///
        #[doc = setter_example!(options)]
        /// let settings = TopicOptions::new().retention(Retention::Bytes(2000));
        /// let log = options.settings(settings.segment_bytes_max(4096)).open_in(disk.root())?;
        /// log.append([Record::new(&[0; 3000])]).wait()?;
        /// log.append([Record::new(&[0; 3000])]).wait()?;
        /// log.maintain()?;
        /// assert_eq!(log.log_start_offset(), 1);
        #[doc = example!(end)]
        settings: TopicOptions => settings;

        /// Limits the disk space of the log, in bytes.
        ///
        /// The default is no limit.
        ///
        /// At the limit, the oldest complete files are deleted, also before their retention is
        /// over. With the retention `Forever`, appends fail with
        /// [`NoSpace`](crate::ErrorKind::NoSpace).
        ///
        /// The log takes 20 KiB more for its metadata.
        ///
        #[doc = setter_example!(disk)]
        /// let log = Partition::options().disk_bytes_max(100_000).open_in(disk.root())?;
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
        #[doc = setter_example!(options)]
        /// let settings = TopicOptions::new().durability(Durability::Written);
        /// let log = options.settings(settings).unsynced_bytes_max(4096).open_in(disk.root())?;
        /// log.append([Record::new(&[0; 10_000])]).wait()?;
        /// log.append([Record::new(&[0; 10_000])]).wait()?; // waits until the first record is synced
        /// assert_eq!(log.durable_offset(), 1);
        #[doc = example!(end)]
        unsynced_bytes_max: u64 => shared.limits.unsynced_bytes_max;

        /// How files are written.
        ///
        /// The default is [`WriteMode::Automatic`]. [`PartitionOptions::open_in`] ignores this
        /// option, and uses the mode of the directory.
        ///
        #[doc = setter_example!(path)]
        /// // Slower, but the process survives if another program truncates a file.
        /// let log = Partition::options().write_mode(WriteMode::SystemCalls).open(&path)?;
        #[doc = example!(end)]
        write_mode: WriteMode => shared.write_mode;

        /// Whether background threads do delayed work, such as syncs and retention.
        ///
        /// The default is [`Maintenance::Background`]: two threads at most.
        ///
        #[doc = setter_example!(disk)]
        /// let log = Partition::options().maintenance(Maintenance::Manual).open_in(disk.root())?;
        /// log.maintain()?; // in the main loop of the program
        #[doc = example!(end)]
        maintenance: Maintenance => shared.maintenance;

        /// The source of time.
        ///
        /// The default is the clock of the system.
        ///
        #[doc = setter_example!(disk)]
        /// let noon = Timestamp::from_millis(12 * 3_600_000);
        /// let log = Partition::options().clock(Clock::manual(noon)).open_in(disk.root())?;
        /// log.append([Record::new("42")]).wait()?;
        /// assert_eq!(log.read(0).next().unwrap()?.first().unwrap().timestamp(), noon);
        #[doc = example!(end)]
        clock: Clock => shared.clock;

        /// Makes all random numbers the same in each run.
        ///
        /// The default is another seed for each partition.
        ///
        /// This is for simulations. Files with the same random numbers can be confused.
        ///
        #[doc = setter_example!(options)]
        /// // With these options, one number repeats a whole simulation.
        /// let seed = 4711;
        /// let log = options.seed(seed).open_in(SimDisk::new(seed).root())?;
        #[doc = example!(end)]
        seed: u64 => shared.seed;
    }

    /// Opens the partition at `path`, and creates the directory if it is missing.
    ///
    #[doc = example!(path)]
    /// let log = Partition::options().disk_bytes_max(10 << 30).open(&path)?;
    /// assert!(path.is_dir());
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::open`].
    pub fn open(self, path: impl AsRef<Path>) -> Result<Partition> {
        self.settings.check()?;
        let path = path.as_ref();
        // `..` also finds the parent behind a link, but only if the directory exists.
        let topic = if path.exists() {
            path.join("../topic")
        } else {
            path.with_file_name("topic")
        };
        if std::fs::read(topic).is_ok_and(|text| text.starts_with(b"annals topic")) {
            // A broker locks only its own directory, so locking the partition's directory would not
            // keep the broker out.
            bail!(
                InvalidInput,
                "{} is a partition of a topic: open it with `Broker::open`",
                path.display()
            );
        }
        let directory = RealDirectory::create(path)?.write_mode(self.shared.write_mode);
        self.open_in(Arc::new(directory))
    }

    /// Opens the partition in a [`Directory`], for example on a simulated disk.
    ///
    #[doc = example!()]
    /// let disk = SimDisk::new(1);
    /// Partition::options().open_in(disk.root())?.append([Record::new("42")]).wait()?;
    /// let restarted = Partition::options().open_in(disk.after_power_cut().root())?;
    /// assert_eq!(restarted.log_end_offset(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::open`].
    pub fn open_in(self, directory: Arc<dyn Directory>) -> Result<Partition> {
        self.settings.check()?;
        let lock = schedule::lock(&*directory, self.shared.maintenance)?;
        self.open_with(directory, Some(lock))
    }

    /// Opens the partition in the directory at `path` for reading.
    ///
    #[doc = example!(path)]
    /// let writer = Partition::open(&path)?;
    /// writer.append_with(Durability::Written, [Record::new("42")]).wait()?;
    /// let settings = TopicOptions::new().read_level(Durability::Written);
    /// let viewer = Partition::options().settings(settings).open_read_only(&path)?;
    /// assert_eq!(viewer.read(0).next().unwrap()?.len(), 1);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// As for [`Partition::open_read_only`].
    pub fn open_read_only(mut self, path: impl AsRef<Path>) -> Result<Partition> {
        // The writer of a topic's partition locks the directory of its broker.
        let places = [path.as_ref(), &path.as_ref().join("../..")];
        let is_unlocked = |place| RealDirectory::open(place).is_ok_and(|it| it.is_unlocked());
        self.shared.lacks_writer = places.into_iter().all(is_unlocked);
        let (directory, damage) = open_with_journal(path.as_ref())?;
        let partition = self.open_with(directory, None)?;
        // The records in the partition's own files can still be read.
        if let Some(damage) = damage {
            partition.monitor().failed_once(Activity::Open, &damage);
            partition.monitor().send_events();
        }
        Ok(partition)
    }

    /// Like [`PartitionOptions::open_read_only`], on a simulated disk.
    #[cfg(fuzzing)]
    pub fn open_read_only_in(self, directory: Arc<dyn Directory>) -> Result<Partition> {
        self.open_with(directory, None)
    }

    pub(crate) fn open_with(
        self,
        directory: Arc<dyn Directory>,
        lock: Option<Lock>,
    ) -> Result<Partition> {
        let shared = Shared::start(self.shared, lock)?;
        let opened =
            Partition::open_shared(directory, TopicPartition::default(), self.settings, &shared);
        shared.health().send_events();
        opened
    }
}

/// Opens the directory of a partition for reading, with the records that only the journal of its
/// broker has.
///
/// Also returns the damage of the journal, if there is any. It may hide further records.
pub(super) fn open_with_journal(path: &Path) -> Result<(Arc<dyn Directory>, Option<Error>)> {
    let directory = Arc::new(RealDirectory::open(path)?);
    // The topic may be a link, so the broker is first looked for above the path as it was given.
    let paths = [std::path::absolute(path), path.canonicalize()];
    for (broker, key) in paths.iter().flatten().filter_map(|path| find_broker(path)) {
        let names = broker.names().unwrap_or_default();
        if names.iter().any(|name| FileName::parse(name).is_some()) {
            let view = JournalView::read(Arc::new(broker))?;
            return Ok((view.lay_over(&key, directory)?, view.damage));
        }
    }
    Ok((directory, None))
}

/// The directory of the broker, if `path` is a partition of a topic.
fn find_broker(path: &Path) -> Option<(RealDirectory, PartitionKey)> {
    let topic = path.parent()?;
    let text = std::fs::read(topic.join("topic")).ok()?;
    let topic_id = TopicDefinition::parse(&text).ok()?.id;
    let number: u32 = path.file_name()?.to_str()?.parse().ok()?;
    let id = (topic.file_name()?.to_str()?, number).into();
    let broker = RealDirectory::open(topic.parent()?).ok()?;
    Some((broker, PartitionKey { topic_id, id }))
}
