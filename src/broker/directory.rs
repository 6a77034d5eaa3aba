//! The topics that a broker has open, and those in its directory. Nothing here knows of groups or of
//! other brokers.

use super::{Broker, refuse_own, too_many_topics};
use crate::broker::topic::name::NewNames;
use crate::broker::topic::{PartitionSource, Topic, deletion, erase_from_journal};
use crate::error::{Reason, unless};
use crate::storage::log::Shared;
use crate::storage::settings::{Compaction, TopicDefinition, TopicOptions};
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::disk::Directory;
use crate::sys::health::Activity;
use crate::sys::wait::Watermark;
use crate::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const OFFSETS_SEGMENT_BYTES_MAX: u64 = 256 << 10;

/// By name. `None`: a thread is creating or deleting the topic, and only that thread may open it.
type Topics = BTreeMap<String, Option<Topic>>;

/// The topics that were used since the broker was opened.
pub(super) struct OpenTopics {
    shared: Arc<Shared>,
    topics: Mutex<Topics>,
    /// Notified when a name is no longer reserved.
    released: Condvar,
    /// Opens the partitions of all topics, unless they are plain logs.
    source: OnceLock<Arc<dyn PartitionSource>>,
    /// 1 when the broker is closed. Changed under the lock of `topics`.
    pub(super) closed: Watermark,
}

impl OpenTopics {
    pub(super) fn new(shared: Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            shared,
            topics: Mutex::default(),
            released: Condvar::new(),
            source: OnceLock::new(),
            closed: Watermark::default(),
        })
    }

    /// Fails if the broker was closed, or in a forked child.
    #[inline]
    pub(super) fn check(&self) -> Result<()> {
        self.shared.check()?;
        if self.closed.get() == 0 {
            Ok(())
        } else {
            Err(closed())
        }
    }

    pub(super) fn all(&self) -> Result<Vec<Topic>> {
        Ok(self.lock()?.values().flatten().cloned().collect())
    }

    #[cfg(feature = "kafka")]
    pub(super) fn contains(&self, name: &str) -> Result<bool> {
        Ok(matches!(self.lock()?.get(name), Some(Some(_))))
    }

    /// Adds a topic that has no directory.
    #[cfg(feature = "client")]
    pub(super) fn insert(&self, topic: &Topic) -> Result<()> {
        self.connect(topic);
        self.lock()?
            .insert(topic.name().to_owned(), Some(topic.clone()));
        Ok(())
    }

    #[cfg(feature = "client")]
    pub(super) fn remove(&self, name: &str) -> Option<Topic> {
        self.lock().ok()?.remove(name)?
    }

    /// Lets `source` open the partitions of all present and later topics.
    pub(super) fn set_source(&self, source: Arc<dyn PartitionSource>) -> Result<()> {
        self.source.get_or_init(|| source);
        self.all()?.iter().for_each(|topic| self.connect(topic));
        Ok(())
    }

    fn connect(&self, topic: &Topic) {
        // Committed offsets are always in a plain log.
        if let Some(source) = self.source.get().filter(|_| topic.name() != OFFSETS_TOPIC) {
            topic.set_source(source.clone());
        }
    }

    /// Marks the broker as closed, waits for creations and deletions, and takes out all topics.
    /// Returns `None` if the broker was closed before.
    pub(super) fn close(&self) -> Option<Vec<Topic>> {
        let mut topics = self.topics.lock();
        if self.closed.get() > 0 {
            return None;
        }
        // Set before the wait, so that no further creation or deletion begins.
        self.closed.set(1);
        self.released
            .wait_while(&mut topics, |topics| topics.values().any(Option::is_none));
        let open = std::mem::take(&mut *topics);
        // Wakers may need this lock.
        drop(topics);
        self.closed.wake();
        Some(open.into_values().flatten().collect())
    }

    /// Lets the handles of all topics fail, because the last handle of the broker was dropped.
    pub(super) fn disconnect(&self) {
        // Only in a forked child can another thread hold the lock now.
        let topics = self.topics.try_lock().map(|it| it.clone());
        for topic in topics.iter().flat_map(Topics::values).flatten() {
            topic.disconnect(&closed());
        }
    }

    fn lock(&self) -> Result<MutexGuard<'_, Topics>> {
        // Checked before locking as well, because in a forked child the lock may be held for ever.
        self.check()?;
        let topics = self.topics.lock();
        self.check()?;
        Ok(topics)
    }

    /// Locks the topics, after waiting until no other thread creates or deletes this one.
    fn lock_for(&self, name: &str) -> Result<MutexGuard<'_, Topics>> {
        let mut topics = self.lock()?;
        self.released
            .wait_while(&mut topics, |topics| matches!(topics.get(name), Some(None)));
        self.check()?;
        Ok(topics)
    }

    fn reserve<'a>(&'a self, name: &'a str, mut topics: MutexGuard<'_, Topics>) -> Reservation<'a> {
        topics.insert(name.to_owned(), None);
        Reservation {
            open: self,
            name,
            created: None,
        }
    }
}

/// The exclusive right to create or delete the topic with this name. Other threads that need the
/// name wait until this is dropped.
pub(super) struct Reservation<'a> {
    open: &'a OpenTopics,
    name: &'a str,
    /// The topic that has this name afterwards.
    created: Option<Topic>,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        let mut topics = self.open.topics.lock();
        // The topic is published and its name released in one step, because another thread may
        // reserve the name to delete the topic as soon as it is visible.
        match self.created.take() {
            Some(topic) => topics.insert(self.name.to_owned(), Some(topic)),
            None => topics.remove(self.name),
        };
        self.open.released.notify_all();
    }
}

/// Who creates a topic. That decides which checks are left to the directory.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Creator {
    User,
    /// The topic belongs to annals, so the limit on topics does not apply.
    Annals,
    /// All brokers of a cluster have agreed on the topic, so nothing may prevent it.
    #[cfg(feature = "cluster")]
    Catalog,
}

/// The data directory of a broker, which has a directory for each topic.
pub(super) struct TopicDirectory {
    pub(super) files: Arc<dyn Directory>,
    open: Arc<OpenTopics>,
    /// A lower bound for how many more topics can be created. At 0, the topics are counted again.
    topics_left: AtomicUsize,
    new_names: NewNames,
    /// The creation of a topic has failed, but its directory may exist without being synced. So this
    /// directory is synced before a topic is opened.
    has_unsure_topic: AtomicBool,
}

impl TopicDirectory {
    pub(super) fn new(files: Arc<dyn Directory>, open: Arc<OpenTopics>) -> Self {
        Self {
            files,
            open,
            topics_left: AtomicUsize::new(0),
            new_names: NewNames::default(),
            has_unsure_topic: AtomicBool::new(false),
        }
    }

    fn shared(&self) -> &Arc<Shared> {
        &self.open.shared
    }

    fn is_read_only(&self) -> bool {
        self.shared().lock.is_none()
    }

    /// Whether a topic may exist although its creation has failed.
    pub(super) fn has_unsure_topic(&self) -> bool {
        self.has_unsure_topic.load(Relaxed)
    }

    /// The names of all files and directories. Unlike [`Self::topic_names`], this opens none.
    pub(super) fn file_names(&self) -> Result<Vec<String>> {
        self.shared().with_files(|| self.files.names())
    }

    /// The names of all topics in sorted order, including damaged topics.
    pub(super) fn topic_names(&self) -> Result<Vec<String>> {
        let mut names = self.file_names()?;
        names.retain(|name| refuse_own(name).is_ok());
        names.sort_unstable();
        let mut topics = self.open.lock()?;
        // Other files and directories are no topics.
        names.retain(|name| !matches!(self.find_locked(name, &mut topics), Ok(None)));
        if self.is_read_only() {
            // Another process may have deleted some. Their files would stay open here.
            topics.retain(|name, _| name == OFFSETS_TOPIC || names.binary_search(name).is_ok());
        }
        Ok(names)
    }

    /// # Errors
    /// `NotFound` if there is no topic of this name.
    pub(super) fn get(&self, name: &str) -> Result<Topic> {
        self.find(name)?.ok_or_else(|| no_topic(name))
    }

    fn find(&self, name: &str) -> Result<Option<Topic>> {
        self.find_locked(name, &mut *self.open.lock_for(name)?)
    }

    /// Finds a topic. One that is being created or deleted counts as missing.
    pub(super) fn find_without_waiting(&self, name: &str) -> Result<Option<Topic>> {
        self.find_locked(name, &mut *self.open.lock()?)
    }

    fn find_locked(&self, name: &str, topics: &mut Topics) -> Result<Option<Topic>> {
        if let Some(topic) = topics.get(name) {
            // If this broker only reads, another process may have changed the topic.
            if !self.is_read_only() || matches!(topic, Some(topic) if topic.refresh(&*self.files)?)
            {
                return Ok(topic.clone());
            }
            topics.remove(name);
        }
        let opened = Topic::open(&*self.files, name, self.shared());
        let Some(topic) = unless(ErrorKind::NotFound, opened)? else {
            return Ok(None);
        };
        if self.has_unsure_topic() {
            self.shared().with_files(|| self.files.sync())?;
        }
        self.open.connect(&topic);
        topics.insert(name.to_owned(), Some(topic.clone()));
        Ok(Some(topic))
    }

    /// The topic with the committed offsets, which [`Broker::topic`] and [`Broker::topics`] hide.
    pub(super) fn offsets_topic(&self, create: bool) -> Result<Option<Topic>> {
        let found = self.find(OFFSETS_TOPIC)?;
        if found.is_some() || !create {
            return Ok(found);
        }
        let id = self.shared().random.lock().u128(1..);
        self.create_offsets_topic(id).map(Some)
    }

    pub(super) fn create_offsets_topic(&self, id: u128) -> Result<Topic> {
        let options = TopicOptions::new()
            .segment_bytes_max(OFFSETS_SEGMENT_BYTES_MAX)
            .compaction(Compaction::ByKey(Duration::from_secs(86_400)));
        let definition = TopicDefinition::new(id, options);
        match self.create(OFFSETS_TOPIC, &definition, Creator::Annals) {
            // Another thread has been faster.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.get(OFFSETS_TOPIC),
            created => created,
        }
    }

    pub(super) fn create(
        &self,
        name: &str,
        definition: &TopicDefinition,
        creator: Creator,
    ) -> Result<Topic> {
        let (files, shared) = (&*self.files, self.shared());
        shared.check_writable()?;
        let mut topics = self.open.lock_for(name)?;
        if self.find_locked(name, &mut topics)?.is_some() {
            bail!(AlreadyExists, "there is a topic {name}");
        }
        let mut reservation = self.open.reserve(name, topics);
        let claim = || shared.with_files(|| self.new_names.claim(files, name));
        let checks_name = matches!(creator, Creator::User | Creator::Annals);
        let _claim = checks_name.then(claim).transpose()?;
        self.ensure_room_for(name, creator)?;
        let created = Topic::create(files, name, definition, shared);
        match &created {
            Ok(topic) => {
                self.open.connect(topic);
                reservation.created = Some(topic.clone());
            }
            Err(error) if error.kind() == ErrorKind::InvalidInput => {}
            Err(_) if is_missing(files.open_directory(name)) => {}
            Err(_) => self.has_unsure_topic.store(true, Relaxed),
        }
        created
    }

    /// Fails if a file has the name of a new topic, or if there are too many topics.
    fn ensure_room_for(&self, name: &str, creator: Creator) -> Result<()> {
        // Avoid listing the directory. With many topics, that takes longer than the creation.
        let count_down = |left: usize| left.checked_sub(1);
        if is_missing(self.files.open_read_only(name))
            && self
                .topics_left
                .fetch_update(Relaxed, Relaxed, count_down)
                .is_ok()
        {
            return Ok(());
        }
        let names = self.file_names()?;
        if names.iter().any(|other| other == name) && self.files.open_directory(name).is_err() {
            bail!(InvalidInput, "{name} is a file, and no topic");
        }
        if creator == Creator::User && names.len() >= Broker::TOPICS_MAX {
            return Err(too_many_topics());
        }
        let left = Broker::TOPICS_MAX.saturating_sub(names.len() + 1);
        self.topics_left.store(left, Relaxed);
        Ok(())
    }

    /// Takes a topic out of use, so that the caller can delete it. Its settings may be damaged.
    ///
    /// # Errors
    /// `NotFound` if there is no such topic. What an earlier deletion has left is removed then.
    pub(super) fn reserve_for_deletion<'a>(
        &'a self,
        name: &'a str,
    ) -> Result<(Topic, Reservation<'a>)> {
        self.shared().check_writable()?;
        let mut topics = self.open.lock_for(name)?;
        let found = match self.find_locked(name, &mut topics) {
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                Some(Topic::damaged(&*self.files, name, self.shared()).ok_or(error)?)
            }
            found => found?,
        };
        let reservation = self.open.reserve(name, topics);
        if let Some(topic) = found {
            return Ok((topic, reservation));
        }
        // An earlier deletion may have failed before it was durable.
        let finished = deletion::finish(&*self.files, name);
        let synced = self.files.sync();
        let was_deleted = finished?;
        synced?;
        if was_deleted {
            erase_from_journal(self.shared(), name, None);
        }
        Err(no_topic(name))
    }

    /// Opens all partitions of a topic if the space is limited. The limit counts their files, and
    /// may delete the oldest records of any.
    pub(super) fn count_space(&self, name: &str) {
        if !self.shared().limits_space() {
            return;
        }
        // The limit works without the files that cannot be read.
        let report = |error: Error| {
            if error.kind() != ErrorKind::NotFound {
                self.shared().health().failed_once(Activity::Open, &error);
            }
        };
        match self.get(name) {
            Ok(topic) => (0..topic.partition_count())
                .filter_map(|partition| topic.log(partition).err())
                .for_each(report),
            Err(error) => report(error),
        }
    }
}

/// In a cluster, a topic comes to all brokers, whatever other files they have.
#[cfg(feature = "cluster")]
impl TopicDirectory {
    /// Fails if something other than a topic has this name in the directory.
    pub(super) fn ensure_no_foreign_file(&self, name: &str) -> Result<()> {
        let (mut topics, directory) = (self.open.lock_for(name)?, &self.files);
        let names = self.file_names()?;
        let is_taken =
            directory.open_directory(name).is_ok() || names.iter().any(|other| other == name);
        if is_taken && self.find_locked(name, &mut topics)?.is_none() {
            bail!(
                InvalidInput,
                "{} is there already, and is no topic of this name",
                directory.path().join(name).display()
            );
        }
        Ok(())
    }

    /// Renames a file or directory that has the name of a new topic, and is no topic. Returns
    /// whether there was one.
    pub(super) fn set_aside(&self, name: &str) -> Result<bool> {
        let (mut topics, directory) = (self.open.lock_for(name)?, &self.files);
        let names = self.file_names()?;
        // Some file systems ignore the case of letters.
        let similar = names.iter().filter(|it| it.eq_ignore_ascii_case(name));
        let Some(found) = similar.max_by_key(|it| *it == name) else {
            return Ok(false);
        };
        if self.find_locked(found, &mut topics)?.is_some() {
            return Ok(false);
        }
        // The name is ASCII, and may have nearly all of the 255 bytes that file systems allow.
        let stem = &found[..found.len().min(200)];
        let mut candidates = (1..).map(|number: u64| format!("{stem}~foreign-{number}"));
        let new = candidates.find(|new| !names.iter().any(|it| it.eq_ignore_ascii_case(new)));
        let new = new.expect("there are more candidates than names");
        directory.rename(found, &new)?;
        directory.sync()?;
        drop(topics);
        tracing::warn!(
            target: "annals::cluster",
            topic = name,
            path = %directory.path().join(new).display(),
            "renamed a file or directory that had the name of a new topic"
        );
        Ok(true)
    }
}

fn is_missing<T>(opened: Result<T>) -> bool {
    opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
}

#[cold]
pub(super) fn closed() -> Error {
    error!(Closed, "the broker was closed")
}

fn no_topic(name: &str) -> Error {
    error!(NotFound, "there is no topic {name}").because(Reason::UnknownTopicOrPartition)
}
