//! Topics: the directory of each, its settings, and its open partitions.
//!
//! ```text
//!     orders/topic                the id and the settings, as text
//!     orders/0/                   the files of partition 0
//!     ~topic-4be1c0de.../         a topic that is being created
//! ```
//!
//! A topic gets its name by a rename when it is complete, and loses its file `topic` before
//! anything is removed: see [`deletion`]. So a power cut never leaves half a topic. Its settings
//! change by a rename as well.

mod dead_letter;
pub(crate) mod deletion;
pub(crate) mod name;
mod renewal;

#[cfg(feature = "cluster")]
pub(crate) use renewal::Replacement;

#[cfg(feature = "streams")]
pub(crate) use dead_letter::dead_letter;
pub(crate) use name::check_name;
#[cfg(any(feature = "cluster", feature = "kafka"))]
pub(crate) use name::{LOST_ACLS_KEY, is_for_security};

use crate::broker::partition::Partition;
use crate::error::{Reason, unless};
use crate::record::TopicPartition;
use crate::storage::log::journal::PartitionKey;
use crate::storage::log::{Cleanup, Log, Shared, belongs_to_annals, follow, state};
use crate::storage::settings::{TopicDefinition, TopicOptions};
use crate::storage::shard_map::ShardMap;
use crate::storage::topic_kind::TopicKind;
use crate::sys::disk::Directory;
use crate::sys::health::Activity;
use crate::{Cause, Error, ErrorKind, Result};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, Weak};

/// Directories whose names begin like this belong to no topic. A broker removes them when it is
/// opened.
pub(crate) const UNNAMED: &str = "~topic-";

/// A cluster creates or removes the directories of so many partitions in one step.
pub(crate) const STEP_PARTITIONS: u32 = 100;

/// When the files of a deleted topic are removed.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Removal {
    AtOnce,
    /// A topic with more than [`STEP_PARTITIONS`] only loses its name, and the caller removes it.
    InSteps,
}

/// The file with id and settings.
const FILE: &str = "topic";
const NEW_FILE: &str = "topic-new";
const FILE_LEN_MAX: u64 = 16 << 10;
/// No topic gets this id.
const UNKNOWN_ID: u128 = 0;

/// A topic of a broker. Clones are the same topic.
///
/// ```
/// use annals::{BrokerOptions, Record, TopicOptions};
///
/// let broker = BrokerOptions::new().open_in_memory()?;
/// let orders = broker.create_topic("orders", TopicOptions::new().partitions(3))?;
/// let partition = orders.partition(orders.partition_for_key("alice"))?;
/// partition.append([Record::new("42").key("alice")]).wait()?;
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone)]
pub struct Topic {
    inner: Arc<Inner>,
}

struct Inner {
    name: Arc<str>,
    id: u128,
    /// `None` if the broker is only connected to others.
    directory: Option<Arc<dyn Directory>>,
    shared: Arc<Shared>,
    /// Held while the settings change on the disk.
    changing: Mutex<()>,
    /// Its shards may reach beyond the partitions: see [`Topic::extend_shards`].
    definition: Mutex<TopicDefinition>,
    partition_count: AtomicU32,
    /// This process has synced the topic's directory, so the settings and the partitions survive a
    /// power cut. A killed process may have changed them without a sync.
    has_synced_names: AtomicBool,
    /// The logs in the directory, by number, up to the last one that was used. A slot is locked
    /// while its log is opened, so that the others do not wait.
    logs: Mutex<Vec<Arc<Slot>>>,
    /// The log that is being written to replace one of `logs`. The lock is held while its directory
    /// is created or removed, and is taken before a slot.
    replacement: Slot,
    /// Opens the partitions. Without one, each partition is its log in the directory.
    source: OnceLock<Arc<dyn PartitionSource>>,
    /// The routed partitions that were used. They stay the same when their logs are replaced.
    routed: Mutex<BTreeMap<u32, Partition>>,
    /// Why no partition can be opened any more.
    gone: OnceLock<Error>,
}

type Slot = Mutex<Option<Arc<Log>>>;

/// Decides what the partitions of a topic are: its logs, or routes to their leaders.
pub(crate) trait PartitionSource: Send + Sync {
    /// Returns [`Topic::log`] or [`Topic::routed_partition`]. The topic has this partition.
    fn open(&self, topic: &Topic, partition: u32) -> Result<Partition>;
}

/// A topic that does not stay open for the sake of its own partitions.
pub(crate) struct WeakTopic(Weak<Inner>);

#[cfg_attr(
    not(feature = "cluster"),
    allow(dead_code, reason = "only routes use it")
)]
impl WeakTopic {
    pub(crate) fn upgrade(&self) -> Result<Topic> {
        let inner = self
            .0
            .upgrade()
            .ok_or_else(|| error!(Closed, "the topic was closed or deleted"))?;
        Ok(Topic { inner })
    }
}

impl Topic {
    /// Creates a topic in the directory of a broker. It survives a power cut when this returns. The
    /// caller has checked the options.
    pub(crate) fn create(
        parent: &dyn Directory,
        name: &str,
        definition: &TopicDefinition,
        shared: &Arc<Shared>,
    ) -> Result<Self> {
        let (text, partition_count) = (definition.to_text(), definition.options.partitions);
        if let Some(directory) = shared.with_files(|| find_empty(parent, name, shared))? {
            let created =
                deletion::create_in_place(parent, name, &*directory, &text, partition_count);
            // After a failure, this removes what was made. Otherwise it only removes the note.
            let _ = deletion::finish(parent, name);
            return created.and_then(|()| Self::open(parent, name, shared));
        }
        let unnamed = unnamed(definition.id);
        let directory = shared.with_files(|| parent.create_directory(&unnamed))?;
        let complete = || {
            create_partitions(&*directory, 0..partition_count)?;
            write_file(&*directory, &text)?;
            directory.sync()?;
            parent.rename(&unnamed, name).map_err(|error| match error.kind() {
                // A topic of this name would have been found.
                ErrorKind::AlreadyExists => {
                    error!(InvalidInput, "{name} is a directory that is no topic, or the same as a topic in other letter case")
                }
                _ => error,
            })
        };
        let open = || {
            parent
                .sync()
                .and_then(|()| Self::open(parent, name, shared))
        };
        let created = shared
            .with_files(complete)
            .and_then(|()| open().inspect_err(|_| drop(parent.rename(name, &unnamed))));
        created.inspect_err(|_| {
            // Sync the rename before removing files. Otherwise a power cut could bring the topic
            // back with only some of them. If this fails as well, the next start cleans up.
            let _ = parent
                .sync()
                .and_then(|()| parent.remove_directory(&unnamed));
        })
    }

    /// Creates directories of partitions for a topic that is about to be created with this id.
    #[cfg(feature = "cluster")]
    pub(crate) fn prepare(parent: &dyn Directory, id: u128, numbers: Range<u32>) -> Result<()> {
        let directory = parent.create_directory(&unnamed(id))?;
        create_partitions(&*directory, numbers)?;
        // Otherwise the creation of the topic would wait for the sync of all steps.
        directory.sync()
    }

    /// Creates directories for partitions that are about to be added.
    #[cfg(feature = "cluster")]
    pub(crate) fn prepare_partitions(&self, numbers: Range<u32>) -> Result<()> {
        // An empty directory must not hide that an existing partition has lost its files.
        let new = numbers.start.max(self.partition_count())..numbers.end;
        create_partitions(&**self.directory()?, new)?;
        self.directory()?.sync()
    }

    /// Opens a topic.
    ///
    /// # Errors
    /// `NotFound` if there is no topic of this name.
    pub(crate) fn open(parent: &dyn Directory, name: &str, shared: &Arc<Shared>) -> Result<Self> {
        let (directory, definition) = shared.with_files(|| read(parent, name))?;
        Ok(Self::new(name, definition, Some(directory), shared))
    }

    /// Stands in for a topic whose settings file is damaged or missing, so that it can be deleted.
    /// `None`: the directory has no such file, and has files that belong to no topic.
    pub(crate) fn damaged(
        parent: &dyn Directory,
        name: &str,
        shared: &Arc<Shared>,
    ) -> Option<Self> {
        let directory = parent.open_directory(name).ok()?;
        let names = deletion::contents(&*directory).ok()?;
        if !names.iter().any(|name| name == FILE) && !has_only_partitions(&*directory, &names) {
            return None;
        }
        let definition = TopicDefinition::new(UNKNOWN_ID, TopicOptions::new());
        Some(Self::new(name, definition, Some(directory), shared))
    }

    /// A topic of brokers in other processes. It never uses `directory`.
    #[cfg(feature = "client")]
    pub(crate) fn remote(
        name: &str,
        id: u128,
        options: TopicOptions,
        shared: &Arc<Shared>,
    ) -> Self {
        Self::new(name, TopicDefinition::new(id, options), None, shared)
    }

    fn directory(&self) -> Result<&Arc<dyn Directory>> {
        let name = self.name();
        let none = || {
            error!(
                Unsupported,
                "only the brokers that this one is connected to have the files of {name}"
            )
        };
        self.inner.directory.as_ref().ok_or_else(none)
    }

    fn new(
        name: &str,
        definition: TopicDefinition,
        directory: Option<Arc<dyn Directory>>,
        shared: &Arc<Shared>,
    ) -> Self {
        let inner = Inner {
            name: name.into(),
            id: definition.id,
            directory,
            shared: shared.clone(),
            changing: Mutex::default(),
            partition_count: AtomicU32::new(definition.options.partitions),
            definition: Mutex::new(definition),
            has_synced_names: AtomicBool::new(false),
            logs: Mutex::default(),
            replacement: Slot::default(),
            source: OnceLock::new(),
            routed: Mutex::default(),
            gone: OnceLock::new(),
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Reads the settings again, which the writer may have changed. Returns `false` if this topic
    /// was deleted.
    pub(crate) fn refresh(&self, parent: &dyn Directory) -> Result<bool> {
        let found = unless(
            ErrorKind::NotFound,
            self.inner
                .shared
                .with_files(|| read(parent, &self.inner.name)),
        )?;
        let Some((_, found)) = found.filter(|(_, found)| found.id == self.inner.id) else {
            return Ok(false);
        };
        self.extend_shards(&found.shards);
        if found != self.definition() {
            self.set_definition(found);
        }
        Ok(true)
    }

    /// All that the file `topic` says.
    pub(crate) fn definition(&self) -> TopicDefinition {
        let mut definition = self.inner.definition.lock().clone();
        definition.shards = definition.shards.up_to(definition.options.partitions);
        definition
    }

    /// The options, and the configs that Kafka's clients have set, at one moment.
    #[cfg(feature = "kafka")]
    pub(crate) fn kafka_settings(&self) -> (TopicOptions, crate::storage::settings::KafkaConfigs) {
        let definition = self.inner.definition.lock();
        (definition.options, definition.kafka_configs.clone())
    }

    /// The shard that has a partition, if the broker is in a cluster.
    pub(crate) fn shard_of(&self, partition: u32) -> u32 {
        self.inner.definition.lock().shard_of(partition)
    }

    /// Notes the shards of partitions that are about to be added. An earlier map changes nothing.
    pub(crate) fn extend_shards(&self, shards: &ShardMap) {
        let own = &mut self.inner.definition.lock().shards;
        if shards.shard_count() > own.shard_count() {
            own.clone_from(shards);
        }
    }

    /// The name of the topic.
    ///
    #[doc = example!(broker)]
    /// assert_eq!(broker.create_topic("orders", TopicOptions::new())?.name(), "orders");
    #[doc = example!(end)]
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Whether annals has made this topic for itself. Its name then begins with `__annals.`.
    ///
    /// Such a topic can be read, but not changed or deleted.
    pub fn is_internal(&self) -> bool {
        TopicKind::of(self.name()) == TopicKind::Internal
    }

    pub(crate) fn ensure_not_internal(&self) -> Result<()> {
        if self.is_internal() {
            return Err(belongs_to_annals(self.name()));
        }
        Ok(())
    }

    /// Whether no record has ever been appended to the topic.
    pub(crate) fn is_unused(&self) -> Result<bool> {
        for partition in 0..self.partition_count() {
            if self.partition(partition)?.log_end_offset() > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// A unique number. A later topic with the same name gets another one.
    ///
    #[doc = example!(topic)]
    /// broker.delete_topic("orders")?;
    /// assert_ne!(broker.create_topic("orders", TopicOptions::new())?.id(), orders.id());
    #[doc = example!(end)]
    pub fn id(&self) -> u128 {
        self.inner.id
    }

    /// The settings of the topic. [`Broker::alter_topic`](crate::Broker::alter_topic) changes them.
    ///
    #[doc = example!(topic)]
    /// broker.alter_topic("orders", |options| options.retention(Retention::Bytes(1 << 30)))?;
    /// assert_eq!(orders.options().retention, Retention::Bytes(1 << 30));
    #[doc = example!(end)]
    pub fn options(&self) -> TopicOptions {
        self.inner.definition.lock().options
    }

    /// The number of partitions. They are numbered from 0.
    ///
    /// If another process writes, ask [`Broker::topic`](crate::Broker::topic) again to see new
    /// partitions.
    ///
    #[doc = example!(broker)]
    /// assert_eq!(broker.create_topic("orders", TopicOptions::new().partitions(3))?.partition_count(), 3);
    #[doc = example!(end)]
    #[inline]
    pub fn partition_count(&self) -> u32 {
        self.inner.partition_count.load(Ordering::Acquire)
    }

    /// The partition that the default partitioner chooses for this key.
    ///
    /// It is the same one that Kafka's clients choose. It may be another one after partitions were
    /// added.
    ///
    #[doc = example!(broker)]
    /// let orders = broker.create_topic("orders", TopicOptions::new().partitions(8))?;
    /// let stored = broker.producer().build()?.send(&orders, Record::new("42").key("alice"))?.wait()?;
    /// assert_eq!(orders.partition_for_key("alice"), stored.partition());
    #[doc = example!(end)]
    #[inline]
    pub fn partition_for_key(&self, key: &(impl AsRef<[u8]> + ?Sized)) -> u32 {
        (murmur2(key.as_ref()) & 0x7fff_ffff) % self.partition_count()
    }

    /// Opens a partition.
    ///
    /// The first call recovers it, which may take some time after a crash.
    ///
    /// In a cluster, any broker can open any partition, and this does not wait for the others.
    ///
    #[doc = example!(orders)]
    /// assert_eq!(orders.partition(0)?.log_end_offset(), 3);
    /// assert_eq!(orders.partition(1).unwrap_err().kind(), ErrorKind::NotFound);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// - `NotFound`: the topic has no such partition, or was deleted.
    /// - `Corrupt`: the partition is damaged. All others can be used.
    /// - `ReadOnly`: this broker only reads, and a power cut has left the last records of the
    ///   partition in the journal. Open the broker for writing once.
    /// - `Closed`: the broker was closed.
    /// - `Diverged`, `Poisoned`: the replica on this broker of a cluster has stopped.
    pub fn partition(&self, partition: u32) -> Result<Partition> {
        let shared = &self.inner.shared;
        shared.check()?;
        // Opening it may recover it.
        let opened = shared
            .health()
            .send_events_of(|| self.open_partition(partition))?;
        opened.ensure_replica_is_usable()?;
        Ok(opened)
    }

    /// Like [`Topic::partition`], but sends no events, so that the caller may hold locks.
    pub(crate) fn open_partition(&self, partition: u32) -> Result<Partition> {
        match self.inner.source.get() {
            Some(source) => {
                self.ensure_partition(partition)?;
                source.open(self, partition)
            }
            None => self.log(partition).map(Partition::local),
        }
    }

    /// Lets `source` open the partitions from now on.
    pub(crate) fn set_source(&self, source: Arc<dyn PartitionSource>) {
        self.inner.source.get_or_init(|| source);
    }

    fn ensure_partition(&self, partition: u32) -> Result<()> {
        self.inner.shared.check()?;
        let (name, count) = (self.name(), self.partition_count());
        if partition >= count {
            let error = error!(
                NotFound,
                "topic {name} has {count} partitions, and no partition {partition}"
            );
            return Err(error.because(Reason::UnknownTopicOrPartition));
        }
        Ok(())
    }

    /// The routed handle of a partition. The first call creates it with `route`.
    #[cfg(any(feature = "cluster", feature = "client"))]
    pub(crate) fn routed_partition(
        &self,
        partition: u32,
        route: impl FnOnce(WeakTopic) -> Arc<dyn crate::broker::partition::Route>,
    ) -> Result<Partition> {
        let mut routed = self.inner.routed.lock();
        // Under the lock, so that closing the topic and changing its options find the new handle.
        self.check()?;
        let handle = routed.entry(partition).or_insert_with(|| {
            let route = route(WeakTopic(Arc::downgrade(&self.inner)));
            Partition::routed(
                (self, partition).into(),
                self.options(),
                &self.inner.shared,
                route,
            )
        });
        Ok(handle.clone())
    }

    fn routed_partitions(&self) -> Vec<Partition> {
        self.inner.routed.lock().values().cloned().collect()
    }

    /// Opens the log of a partition in this directory. In a cluster, it is empty or incomplete
    /// unless this broker has a replica.
    pub(crate) fn log(&self, partition: u32) -> Result<Arc<Log>> {
        let (inner, files) = (&*self.inner, self.directory()?);
        self.ensure_partition(partition)?;
        let slot = self.slot(partition);
        let mut slot = slot.lock();
        self.check()?;
        if let Some(log) = &*slot {
            if !log.health.is_closed() {
                return Ok(log.clone());
            }
            // The program has closed the log, or is closing it. This waits until that close is
            // done, which also calls the wakers.
            log.abandon();
        }
        let id = TopicPartition {
            topic: inner.name.clone(),
            partition,
        };
        let open = || {
            if inner.shared.cleanup == Cleanup::External {
                renewal::finish_renewal(&**files, partition)?;
            }
            let directory = files.open_directory(&partition.to_string())?;
            let key = PartitionKey {
                topic_id: inner.id,
                id: id.clone(),
            };
            let directory = inner.shared.replay_journal(&key, directory)?;
            let opened = Log::open(directory, id.clone(), self.options(), &inner.shared)?;
            if let Some(journal) = inner.shared.journal.get() {
                journal.admit(&opened, key);
            }
            let (directory, topic_id) = (files.clone(), inner.id);
            follow::watch_topic(&opened, move || has_id(&*directory, topic_id))?;
            // After an error, the log has to stop: the background thread may be using it, and the
            // next call opens the same files again.
            self.sync_names().inspect_err(|_| opened.abandon())?;
            Ok(opened)
        };
        let opened = inner
            .shared
            .with_files(open)
            .map_err(|error| match error.kind() {
                // If another process had deleted the topic, its file `topic` would be gone too.
                ErrorKind::NotFound if has_id(&**files, inner.id).unwrap_or(true) => {
                    let message = format!("{id}: its directory is missing: {error}");
                    error.restate(ErrorKind::Corrupt, message)
                }
                _ => error.at(&id),
            })?;
        Ok(slot.insert(opened).clone())
    }

    /// Makes sure that the settings and the partitions survive a power cut.
    pub(crate) fn sync_names(&self) -> Result<()> {
        let Inner {
            shared,
            directory,
            has_synced_names,
            ..
        } = &*self.inner;
        if let Some(directory) = directory
            && shared.lock.is_some()
            && !has_synced_names.load(Ordering::Acquire)
        {
            shared.with_files(|| directory.sync())?;
            has_synced_names.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn slot(&self, partition: u32) -> Arc<Slot> {
        let mut slots = self.inner.logs.lock();
        let count = slots.len().max(partition as usize + 1);
        slots.resize_with(count, Arc::default);
        slots[partition as usize].clone()
    }

    /// The logs that are open.
    pub(crate) fn open_logs(&self) -> Vec<Arc<Log>> {
        let slots = self.inner.logs.lock().clone();
        slots
            .iter()
            .filter_map(|slot| slot.lock().clone())
            .collect()
    }

    /// Changes the settings. They survive a power cut when this returns. `before_growth` is called
    /// before partitions are added, and once more when the settings are stored.
    pub(crate) fn alter(
        &self,
        change: impl FnOnce(&mut TopicDefinition) -> Result<()>,
        before_growth: impl Fn(Range<u32>) -> Result<()>,
    ) -> Result<()> {
        let (inner, files) = (&*self.inner, self.directory()?);
        let _changing = inner.changing.lock();
        // If this topic was deleted, the directory may belong to a new one with the same name.
        self.check()?;
        let mut definition = inner.definition.lock().clone();
        let old = definition.options;
        change(&mut definition)?;
        let new = definition.options;
        definition.shards = definition.shards.up_to(new.partitions);
        self.ensure_no_partition_is_removed(old, new)?;
        let old = old.partitions;
        if new.partitions > old {
            create_partitions(&**files, old..new.partitions)?;
            // Synced before the settings, so that they never name a partition that a power cut has
            // lost.
            files.sync()?;
            before_growth(old..new.partitions)?;
        }
        write_file(&**files, &definition.to_text())?;
        // The new settings apply even if this sync fails, because the next process will find them.
        let synced = files.sync();
        inner
            .has_synced_names
            .store(synced.is_ok(), Ordering::Release);
        if new.partitions > old {
            // A group may have begun to read the topic meanwhile.
            let _ = before_growth(old..new.partitions);
        }
        self.set_definition(definition);
        synced
    }

    pub(crate) fn ensure_no_partition_is_removed(
        &self,
        old: TopicOptions,
        new: TopicOptions,
    ) -> Result<()> {
        let (name, count) = (self.name(), old.partitions);
        if new.partitions < count {
            let error = error!(
                InvalidInput,
                "topic {name} has {count} partitions: none can be taken away"
            );
            return Err(error.because(Reason::InvalidPartitions));
        }
        Ok(())
    }

    /// Takes the options and the configs. The shards change only by [`Topic::extend_shards`].
    fn set_definition(&self, new: TopicDefinition) {
        let mut own = self.inner.definition.lock();
        (own.options, own.kafka_configs) = (new.options, new.kafka_configs);
        drop(own);
        self.set_options(new.options);
    }

    /// Changes the settings in memory, and lets the partitions use them.
    pub(crate) fn set_options(&self, options: TopicOptions) {
        self.inner.definition.lock().options = options;
        let logs = self.open_logs().into_iter().map(Partition::local);
        for partition in logs.chain(self.routed_partitions()) {
            partition.set_settings(self.options());
        }
        self.inner
            .partition_count
            .store(self.options().partitions, Ordering::Release);
    }

    /// Deletes the topic. Its handles fail from then on. The caller has to wake the readers that
    /// wait for its partitions.
    pub(crate) fn delete(&self, parent: &dyn Directory, removal: Removal) -> Result<()> {
        let deleted = error!(NotFound, "topic {} was deleted", self.inner.name);
        let logs = self.leave(deleted.because(Reason::UnknownTopicOrPartition));
        // Measured first, because an abandoned log may not find its last files.
        let bytes = self.inner.shared.measure(logs.iter().map(|log| &**log));
        logs.iter().for_each(|log| log.abandon());
        self.abandon_replacement();
        // Wait for a running change of the settings. It could otherwise write into the next topic
        // with this name.
        let _changing = self.inner.changing.lock();
        let (name, directory) = (self.name(), self.directory()?);
        deletion::begin(parent, name, &**directory)?;
        let synced = directory.sync();
        if synced.is_ok() && removal == Removal::InSteps && self.partition_count() > STEP_PARTITIONS
        {
            // A mount point cannot be renamed, and is emptied at once.
            let _ = parent.rename(name, &unnamed(self.id()));
        }
        if let Err(error) = synced.clone().and_then(|()| deletion::finish(parent, name)) {
            // The next start removes the files.
            self.inner
                .shared
                .health()
                .failed_once(Activity::Deletion, &error);
            self.inner.shared.add_left_over(bytes);
        }
        let id = (self.id() != UNKNOWN_ID).then_some(self.id());
        // If the deletion is not durable, the topic may come back, and then needs its entries.
        if synced.is_ok() {
            erase_from_journal(&self.inner.shared, name, id);
        }
        synced
    }

    /// Syncs and closes all partitions. Returns the first error.
    pub(crate) fn close(&self) -> Result<()> {
        let logs = self.leave(error!(Closed, "the broker was closed"));
        // Wait for a running change of the settings, because another process may own the directory
        // after the close.
        drop(self.inner.changing.lock());
        self.abandon_replacement();
        let (closed, open): (Vec<_>, Vec<_>) = logs.iter().partition(|log| log.health.is_closed());
        for log in closed {
            // Another thread may still be closing the log. This waits until that is done.
            log.abandon();
            log.bounds.wake_all();
        }
        let routed = self.routed_partitions();
        let unreported = routed.iter().try_for_each(Partition::report_error);
        open.into_iter()
            .map(|log| Partition::local(log.clone()).close_if_open().map(drop))
            .fold(unreported, Result::and)
    }

    fn abandon_replacement(&self) {
        if let Some(log) = self.inner.replacement.lock().take() {
            log.abandon();
        }
    }

    /// Lets all handles fail, because the broker has left its cluster, or because other brokers
    /// have deleted the topic. This does not wait for the disk.
    pub(crate) fn disconnect(&self, reason: &Error) {
        for log in self.leave(reason.clone()) {
            log.health.close(reason.clone());
            log.bounds.wake_all();
        }
    }

    /// Fails if the topic was deleted or closed.
    pub(crate) fn check(&self) -> Result<()> {
        self.inner.gone.get().cloned().map_or(Ok(()), Err)
    }

    /// Lets no partition be opened any more, and closes the routed ones. Returns the open logs.
    fn leave(&self, reason: Error) -> Vec<Arc<Log>> {
        let _ = self.inner.gone.set(reason);
        self.routed_partitions().iter().for_each(Partition::abandon);
        self.open_logs()
    }
}

impl AsRef<str> for Topic {
    fn as_ref(&self) -> &str {
        self.name()
    }
}

debug!(Topic, |topic| name: topic.inner.name);

impl From<(&Topic, u32)> for TopicPartition {
    fn from((topic, partition): (&Topic, u32)) -> Self {
        Self {
            topic: topic.inner.name.clone(),
            partition,
        }
    }
}

/// Reads the file `topic`. Returns the directory of the topic as well.
pub(crate) fn read(
    parent: &dyn Directory,
    name: &str,
) -> Result<(Arc<dyn Directory>, TopicDefinition)> {
    let directory = parent.open_directory(name)?;
    // The file may appear between the read and the listing, if another process has deleted the
    // topic and created it again. That is no damage.
    let lacks_file = |names: Vec<String>| {
        let has = |file: &str| names.iter().any(|name| name == file);
        !has(FILE)
            && !has(deletion::DELETED_FILE)
            && (has("0") || has_only_partitions(&*directory, &names))
    };
    let definition = match read_file(&*directory) {
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && lacks_file(deletion::contents(&*directory)?) =>
        {
            return Err(damaged_settings(&*directory));
        }
        settings => settings?,
    };
    Ok((directory, definition))
}

/// Whether `names` are the directories of partitions, and nothing that annals has not written.
fn has_only_partitions(directory: &dyn Directory, names: &[String]) -> bool {
    let is_partition = |name: &String| {
        let files = directory.open_directory(name).and_then(|it| it.names());
        // Each partition that ever had a record has the file `state`.
        let is_log =
            |files: Vec<String>| files.is_empty() || files.iter().any(|it| it == state::NAME);
        name.parse::<u32>().is_ok() && files.is_ok_and(is_log)
    };
    let mut others = names.iter().filter(|name| *name != NEW_FILE).peekable();
    others.peek().is_some() && others.all(is_partition)
}

fn read_file(directory: &dyn Directory) -> Result<TopicDefinition> {
    let file = directory.open_read_only(FILE)?;
    let mut text = vec![0; file.len()?.min(FILE_LEN_MAX) as usize];
    let len = file.read_at(&mut text, 0)?;
    TopicDefinition::parse(&text[..len]).map_err(|error| match error.kind() {
        ErrorKind::Corrupt => damaged_settings(directory),
        _ => error.at(directory.path().join(FILE).display()),
    })
}

fn damaged_settings(directory: &dyn Directory) -> Error {
    let path = directory.path().join(FILE);
    Cause::DamagedSettings { path }.into()
}

/// Whether a directory still belongs to the topic with this id. A damaged file counts as yes.
fn has_id(directory: &dyn Directory, id: u128) -> Result<bool> {
    match unless(ErrorKind::NotFound, read_file(directory)) {
        Err(error) if error.kind() == ErrorKind::Corrupt => Ok(true),
        settings => Ok(settings?.is_some_and(|present| present.id == id)),
    }
}

/// Writes the file `topic`, or puts a new one in its place. The caller has to sync the directory.
pub(crate) fn write_file(directory: &dyn Directory, text: &str) -> Result<()> {
    let file = directory.create(NEW_FILE)?;
    file.write_at(text.as_bytes(), 0)?;
    file.sync()?;
    directory.rename(NEW_FILE, FILE)
}

fn create_partitions(directory: &dyn Directory, numbers: Range<u32>) -> Result<()> {
    // So many may have been prepared, and one listing is faster than trying each of them.
    let mut prepared = std::collections::HashSet::new();
    if numbers.len() > STEP_PARTITIONS as usize {
        prepared.extend(directory.names()?);
    }
    let names = numbers.map(|number| number.to_string());
    let mut missing = names.filter(|name| !prepared.contains(name));
    missing.try_for_each(|name| directory.create_directory(&name).map(drop))
}

/// The directory of this name, if there is one that is empty once a deleted topic is removed.
fn find_empty(
    parent: &dyn Directory,
    name: &str,
    shared: &Shared,
) -> Result<Option<Arc<dyn Directory>>> {
    let find = || unless(ErrorKind::NotFound, parent.open_directory(name));
    if find()?.is_none() {
        return Ok(None);
    }
    let finished = deletion::finish(parent, name);
    if matches!(finished, Ok(true)) {
        // The deletion may have failed before it was durable, and then it has kept the entries.
        erase_from_journal(shared, name, None);
    }
    let Some(directory) = find()? else {
        return Ok(None);
    };
    finished?;
    let is_empty = deletion::contents(&*directory)?.is_empty();
    Ok(is_empty.then_some(directory))
}

/// Removes the entries of a topic whose deletion is durable. Without its id, this covers all topics
/// that have had the name.
pub(crate) fn erase_from_journal(shared: &Shared, name: &str, id: Option<u128>) {
    if let Some(journal) = shared.journal.get()
        && let Err(error) = journal.store.erase_topic(name, id)
    {
        shared.health().failed_once(Activity::Deletion, &error);
    }
}

/// The name of a directory that belongs to no topic, for example before the topic is complete.
pub(crate) fn unnamed(id: u128) -> String {
    format!("{UNNAMED}{id:032x}")
}

/// The hash function MurmurHash2 with Kafka's seed.
#[inline]
fn murmur2(key: &[u8]) -> u32 {
    const FACTOR: u32 = 0x5bd1_e995;
    let mut hash = 0x9747_b28c ^ key.len() as u32;
    let (words, rest) = key.as_chunks();
    for word in words {
        let word = u32::from_le_bytes(*word).wrapping_mul(FACTOR);
        hash = hash.wrapping_mul(FACTOR) ^ (word ^ word >> 24).wrapping_mul(FACTOR);
    }
    if !rest.is_empty() {
        let word = rest
            .iter()
            .rev()
            .fold(0, |word, &byte| word << 8 | u32::from(byte));
        hash = (hash ^ word).wrapping_mul(FACTOR);
    }
    hash = (hash ^ hash >> 13).wrapping_mul(FACTOR);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;
    #[cfg(feature = "cluster")]
    use crate::{Clock, Maintenance, Record, sys::disk::SimDisk, sys::schedule::Schedule};

    // SEMANTICS 25
    #[test]
    fn keys_have_the_hashes_that_kafka_computes() {
        let hash = |key: &str| murmur2(key.as_bytes()) as i32;
        assert_eq!(
            ["21", "foobar", "abc", ""].map(hash),
            [-973932308, -790332482, 479470107, 275646681]
        );
        assert_eq!(
            ["a-little-bit-long-string", "a-little-bit-longer-string"].map(hash),
            [-985981536, -1486304829]
        );
        assert_eq!(
            ["k", "user-42", "clé"].map(hash),
            [-1567496736, 1459644460, 1419575574]
        );
        assert_eq!(
            hash("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8"),
            -58897971
        );
    }

    #[cfg(feature = "cluster")]
    fn shared(disk: &SimDisk) -> Arc<Shared> {
        let schedule = Schedule::new(Clock::system(), Maintenance::Manual, "");
        Shared::new(
            &Default::default(),
            disk.root().lock().ok(),
            schedule.clone(),
            schedule,
        )
    }

    #[cfg(feature = "cluster")]
    #[test]
    fn a_log_is_renewed_whenever_the_power_goes() -> Result<()> {
        for changes in 0.. {
            let (disk, name) = (SimDisk::new(changes), "orders");
            let topic = Topic::create(
                &*disk.root(),
                name,
                &TopicDefinition::new(1, TopicOptions::new()),
                &shared(&disk),
            )?;
            topic
                .partition(0)?
                .append([Record::new("an order")])
                .wait()?;
            disk.stop_after(changes);
            let is_renewed = topic.renew_log(0, 7).is_ok();
            let killed = disk.after_kill();
            let _ = renewal::finish_renewal(&*killed.root().open_directory("orders")?, 0);
            for disk in [
                killed.after_power_cut(),
                disk.after_kill(),
                disk.after_power_cut(),
            ] {
                let directory = disk.root().open_directory("orders")?;
                renewal::finish_renewal(&*directory, 0)?;
                let mut names = directory.names()?;
                names.sort();
                assert_eq!(names, ["0", FILE], "after {changes} changes");
                let log_end = Topic::open(&*disk.root(), name, &shared(&disk))?
                    .partition(0)?
                    .log_end_offset();
                assert!(
                    log_end == 7 || log_end <= 1 && !is_renewed,
                    "{log_end} records after {changes} changes"
                );
            }
            if is_renewed {
                break;
            }
        }
        Ok(())
    }
}
