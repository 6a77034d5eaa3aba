//! The backup of a running broker.
//!
//! A backup only reads files, so it works the same in the writer's process and in another one, and
//! the writer never waits for it. It goes through these steps:
//!
//! 1. It stages the committed offsets. They come first, so no commit is ahead of its partition.
//! 2. It stages the partitions that no process uses, one by one.
//! 3. It takes snapshots of all partitions that processes use, cuts them so that they fit together
//!    (see [`cut`]), and stages them.
//! 4. It installs what is staged. Only during this step the directory cannot be opened.
//!
//! If the broker has transactions, the offsets and the partitions with producer ids are a part of
//! step 3 (see [`transactions`]), which then comes before step 2.
//!
//! A broker of a cluster keeps its offsets and transactions elsewhere: see [`replicas`].
//!
//! If a change of the source spoils a step, the step is repeated.

mod cut;
mod replicas;
mod snapshot;
mod target;
mod transactions;

use crate::broker::{Broker, CLUSTER_DIRECTORY, TRANSACTIONS_TOPIC, UNFINISHED_BACKUP};
use crate::error::unless;
use crate::record::TopicPartition;
use crate::storage::log::journal::{self, FileName, PartitionKey};
use crate::storage::log::state::StateFile;
use crate::storage::topic_kind::OFFSETS_TOPIC;
use crate::sys::disk::{Directory, RealDirectory};

use crate::broker::topic::{self, UNNAMED, check_name};
use crate::broker::topology::{DEFINITIONS_TOPIC, Definition, checkpoints_topic};
use crate::storage::settings::TopicDefinition;
use crate::sys::schedule::{self, Maintenance};
use crate::{Error, ErrorKind, Result};
use replicas::Replicas;
use snapshot::{Part, Snapshot};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use target::PartitionCopy;
use transactions::Moment;

/// The file that marks a directory as a backup. It has the [`Ends`] as JSON.
const MANIFEST: &str = "~backup";
/// The most attempts of one step.
const ATTEMPTS_MAX: usize = 100;

/// For each topic, where its partitions end.
type Ends = BTreeMap<String, Vec<u64>>;

/// What [`Broker::backup`] has done.
///
#[doc = example!(orders)]
/// let disk = SimDisk::new(2);
/// let first = broker.backup_in(disk.root())?;
/// assert_eq!(first.copied_bytes, first.total_bytes);
/// assert_eq!(broker.backup_in(disk.root())?.copied_bytes, 0);
#[doc = example!(end)]
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BackupReport {
    /// The number of topics in the backup, as [`Broker::topics`] lists them.
    pub topic_count: usize,
    /// The size of all segments in the backup, in bytes.
    pub total_bytes: u64,
    /// The bytes that were copied from the broker.
    pub copied_bytes: u64,
    /// The partitions whose records only other brokers of the cluster have.
    pub missing_partitions: Vec<TopicPartition>,
}

impl Broker {
    /// Copies the broker to the directory at `path`, while it is in use.
    ///
    /// This also works with a broker that is [open for reading](Self::open_read_only), so another
    /// process can do it. To restore the backup, [open](Self::open) it.
    ///
    /// The backup has all topics with their settings, all records and commits that were stored when
    /// this call began, and the states of all processes. No commit or checkpoint is ahead of its
    /// input, and a restored process neither loses nor repeats results. A transaction is in
    /// the backup completely or not at all. Otherwise partitions end at different moments.
    /// Each batch is verified as it is copied. The backup survives a power cut
    /// when this returns.
    ///
    /// If `path` has an earlier backup, only what is new is copied, and what the broker has deleted
    /// since is deleted there, too. The earlier backup stays usable until everything is copied. If
    /// the last step, which puts the new files in place, is interrupted, the directory cannot be
    /// opened until a later call has succeeded. To always have a backup, take turns with two
    /// directories. A backup may be opened for a trial. What that recovers, deletes or compacts is
    /// undone by the next backup.
    ///
    /// In a cluster, this copies the partitions of which this broker has a replica, and the offsets of
    /// all groups. `Cluster::detach` restores such a backup. If the broker is only open for reading,
    /// its replicas may be a moment behind the cluster and each other. Then the last transactions
    /// and results of processes may be incomplete.
    ///
    /// For a moment, this keeps a file open for each partition that processes or transactions use.
    ///
    /// ```
    /// use annals::{Broker, Record, TopicOptions};
    ///
    /// # let path = std::env::temp_dir().join(format!("annals-backup-{}", std::process::id()));
    /// let broker = Broker::open(path.join("data"))?;
    /// let orders = broker.create_topic("orders", TopicOptions::new())?;
    /// orders.partition(0)?.append([Record::new("42")]).wait()?;
    /// broker.backup(path.join("backup"))?;
    ///
    /// let restored = Broker::open(path.join("backup"))?;
    /// assert_eq!(restored.topic("orders")?.partition(0)?.log_end_offset(), 1);
    /// # (broker.close()?, restored.close()?);
    /// # std::fs::remove_dir_all(&path)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// - `AlreadyExists`: the directory has files and is no backup, is a backup of other topics, or
    ///   has got records since the last backup. Nothing was changed.
    /// - `Locked`: the directory is open for writing, or another backup writes to it.
    /// - `Corrupt`: what has to be copied is damaged.
    /// - `Conflict`: the broker has deleted or truncated records faster than they could be copied.
    /// - `Unsupported`: the broker belongs to a cluster, and annals was built without that feature.
    /// - `Unavailable`, `OutcomeUnknown`: most brokers of the cluster do not respond, or a replica of
    ///   this one has stopped. A broker that is open for reading needs neither.
    /// - `NoSpace`, `TooManyFiles`, `ReadOnly`, `Io`: a file cannot be read or written.
    /// - `Closed`: the broker was closed.
    #[doc(alias = "snapshot")]
    pub fn backup(&self, path: impl AsRef<Path>) -> Result<BackupReport> {
        self.directory_for_backup()?;
        self.backup_in(Arc::new(RealDirectory::create(path)?))
    }

    /// Like [`backup`](Self::backup), to a [`Directory`], for example on a simulated disk.
    ///
    /// # Errors
    /// As for [`backup`](Self::backup).
    pub fn backup_in(&self, directory: Arc<dyn Directory>) -> Result<BackupReport> {
        let source = self.directory_for_backup()?;
        // Before the lock, which creates a file.
        ensure_empty_or_backup(&*directory)?;
        let overlays = self.journal_overlays()?;
        let replicas = Replicas::find(self)?;
        let _lock = schedule::lock(&*directory, Maintenance::Background)?;
        let mut backup = Backup::begin(source, overlays, replicas, directory)?;
        let staged = retry(|| backup.stage())
            .and_then(|()| backup.replicas.iter_mut().try_for_each(Replicas::finish));
        if let Err(error) = staged {
            backup.discard_staged();
            return Err(error);
        }
        backup.install()
    }
}

/// The result of [`Broker::journal_overlays`].
type Overlays = BTreeMap<(u128, u32), Arc<dyn Directory>>;

struct Backup {
    source: Arc<dyn Directory>,
    overlays: Arc<Overlays>,
    /// `None` if the broker works alone.
    replicas: Option<Replicas>,
    target: Arc<dyn Directory>,
    /// The target had a finished backup.
    was_finished: bool,
    /// The topics that the target has or will have, by name and id.
    copies: BTreeMap<(String, u128), TopicCopy>,
    /// The topics that the present attempt has staged.
    staged: BTreeMap<String, SourceTopic>,
}

#[derive(Clone)]
struct SourceTopic {
    directory: Arc<dyn Directory>,
    definition: TopicDefinition,
}

impl SourceTopic {
    fn partition(&self, number: u32, overlays: &Overlays) -> Result<Arc<dyn Directory>> {
        match overlays.get(&(self.definition.id, number)) {
            Some(overlay) => Ok(overlay.clone()),
            None => self.directory.open_directory(&number.to_string()),
        }
    }
}

struct TopicCopy {
    directory: Arc<dyn Directory>,
    /// A new topic gets its own name only when it is installed.
    directory_name: String,
    /// The settings in the target. `None`: the topic is new.
    old_definition: Option<TopicDefinition>,
    partitions: Vec<PartitionCopy>,
}

impl TopicCopy {
    fn open_partitions(&mut self, count: u32) -> Result<()> {
        for number in (0..count).skip(self.partitions.len()) {
            let directory = self.directory.create_directory(&number.to_string())?;
            self.partitions.push(PartitionCopy::open(directory)?);
        }
        Ok(())
    }
}

impl Backup {
    /// Looks at what the target has, and makes sure that it may be replaced.
    fn begin(
        source: Arc<dyn Directory>,
        overlays: Overlays,
        replicas: Option<Replicas>,
        target: Arc<dyn Directory>,
    ) -> Result<Self> {
        let names = target.names()?;
        let has = |file: &str| names.iter().any(|name| name == file);
        let mut backup = Self {
            source,
            overlays: Arc::new(overlays),
            replicas,
            target: target.clone(),
            was_finished: has(MANIFEST) && !has(UNFINISHED_BACKUP),
            copies: BTreeMap::new(),
            staged: BTreeMap::new(),
        };
        for name in &names {
            if name.starts_with(UNNAMED) {
                target.remove_directory(name)?;
            } else if let Some(topic) = unless(ErrorKind::Corrupt, find_topic(&*target, name))?
                && let Some(topic) = topic
            {
                let mut copy = TopicCopy {
                    directory: topic.directory,
                    directory_name: name.clone(),
                    old_definition: Some(topic.definition.clone()),
                    partitions: Vec::new(),
                };
                copy.open_partitions(topic.definition.options.partitions)?;
                backup
                    .copies
                    .insert((name.clone(), topic.definition.id), copy);
            }
        }
        backup.ensure_journal_adds_nothing()?;
        if backup.was_finished {
            backup.ensure_replaceable()?;
        } else {
            backup.mark_unfinished()?;
        }
        // An unfinished backup may have no manifest.
        let ends = backup.read_manifest().unwrap_or_default();
        for ((name, _), copy) in &mut backup.copies {
            let ends = ends.get(name).into_iter().flatten();
            for (partition, end) in copy.partitions.iter_mut().zip(ends) {
                partition.distrust_at(*end);
            }
        }
        Ok(backup)
    }

    /// Fails if the target was opened, and has records that only its journal shows.
    fn ensure_journal_adds_nothing(&self) -> Result<()> {
        for name in FileName::list(&*self.target)? {
            let mut is_in_files = true;
            let damage = journal::file::read(&*self.target, name, &mut |entry| {
                let PartitionKey { topic_id, id } = entry.key;
                let copy = self.copies.get(&(id.topic.to_string(), topic_id));
                let copy = copy.and_then(|copy| copy.partitions.get(id.partition as usize));
                is_in_files &= copy.is_some_and(|it| entry.place.mark.next_offset <= it.old_end());
            })?;
            if !is_in_files || damage.is_some() {
                bail!(
                    AlreadyExists,
                    "{} was written to since the last backup, and its journal has records that a \
                     new backup would delete. Open and close it to see them, or choose another \
                     directory",
                    self.target.path().display()
                );
            }
        }
        Ok(())
    }

    /// Fails if the target has data that the source never had. The user may have restored it, or
    /// swapped the directories, or the disk of the source may not be mounted.
    fn ensure_replaceable(&self) -> Result<()> {
        let path = self.target.path().display();
        if replicas::has_replicas(&*self.target)? {
            bail!(
                AlreadyExists,
                "{path} has become a broker of a cluster since the last backup: choose another \
                 directory"
            );
        }
        let ends = self.read_manifest()?;
        let mut written = Vec::new();
        for ((name, _), copy) in &self.copies {
            let known = ends.get(name).into_iter().flatten().copied();
            for (partition, end) in copy
                .partitions
                .iter()
                .zip(known.chain(std::iter::repeat(0)))
            {
                if partition.has_records_from(end)? {
                    written.push(name);
                }
            }
        }
        // To open a backup ends its unfinished transactions. That writes their markers and their
        // states, and publishes their offsets. None of this is the user's.
        if written.iter().any(|name| *name == TRANSACTIONS_TOPIC) {
            written.retain(|name| *name != TRANSACTIONS_TOPIC && *name != OFFSETS_TOPIC);
        }
        if let Some(name) = written.first() {
            bail!(
                AlreadyExists,
                "{path} was written to since the last backup: {name} has records that a new \
                 backup would delete. Remove the directory, or choose another one"
            );
        }
        if !ends.is_empty() && !self.has_topic_in_common()? {
            bail!(
                AlreadyExists,
                "{path} is a backup of other topics than those in {}, even if they have the same \
                 names, and a new backup would delete them. Remove the directory, or choose \
                 another one",
                self.source.path().display()
            );
        }
        Ok(())
    }

    /// Whether the source and the target have a topic with the same id. Names prove nothing: a
    /// program that starts on an empty disk creates its topics again.
    fn has_topic_in_common(&self) -> Result<bool> {
        for (name, id) in self.copies.keys() {
            let topic = retry(|| find_topic(&*self.source, name))?;
            if topic.is_some_and(|topic| topic.definition.id == *id) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_manifest(&self) -> Result<Ends> {
        // Enough for the most topics, with the longest names and some partitions each.
        const LEN_MAX: u64 = 64 << 20;
        let file = self.target.open_read_only(MANIFEST)?;
        let mut json = vec![0; file.len()?.min(LEN_MAX) as usize];
        file.read_at(&mut json, 0)?;
        serde_json::from_slice(&json).map_err(|cause| {
            let path = self.target.path().join(MANIFEST);
            Error::with_source(ErrorKind::Corrupt, path.display().to_string(), cause)
        })
    }

    fn mark_unfinished(&self) -> Result<()> {
        self.target.create(UNFINISHED_BACKUP)?;
        self.target.sync()
    }

    fn stage(&mut self) -> Result<()> {
        self.staged.clear();
        if let Some(replicas) = &mut self.replicas {
            replicas.copy_catalog()?;
        }
        let transactional = self.topics_of_transactions()?;
        let mut partition_counts = self.partition_counts()?;
        if transactional.is_empty() {
            self.stage_alone(OFFSETS_TOPIC)?;
        }
        let processes = self.topics_of_processes()?;
        if !transactional.is_empty() {
            retry(|| self.stage_together(&processes.topics, &transactional))?;
        }
        // The staged offsets may know a topic that was created meanwhile, with only one partition.
        for key in self.partition_counts()?.into_keys() {
            partition_counts.entry(key).or_insert(1);
        }
        for name in self.source.names()? {
            let is_together = processes.topics.contains(&name) || transactional.contains(&name);
            if name != OFFSETS_TOPIC && !is_together {
                self.stage_alone(&name)?;
            }
        }
        if transactional.is_empty() {
            retry(|| self.stage_together(&processes.topics, &transactional))?;
        }
        if !self.topics_of_transactions()?.is_subset(&transactional) {
            return Err(changed("a topic has got its first transaction"));
        }
        if self.topics_of_processes()? != processes {
            return Err(changed("a process was created or changed"));
        }
        for (name, topic) in &self.staged {
            // The staged offsets may not say that the groups read new partitions from the start.
            let before = partition_counts.get(&(name.clone(), topic.definition.id));
            if before.is_some_and(|count| *count < topic.definition.options.partitions) {
                return Err(changed("partitions were added to a topic"));
            }
        }
        Ok(())
    }

    /// The number of partitions of each topic of the source, by name and id.
    fn partition_counts(&self) -> Result<BTreeMap<(String, u128), u32>> {
        let mut counts = BTreeMap::new();
        for name in self.source.names()? {
            if let Some(topic) = find_topic(&*self.source, &name)? {
                counts.insert(
                    (name, topic.definition.id),
                    topic.definition.options.partitions,
                );
            }
        }
        Ok(counts)
    }

    /// The copy of a topic, with at least as many partitions.
    fn copy_of(&mut self, name: &str, topic: &SourceTopic) -> Result<&mut TopicCopy> {
        let key = (name.to_owned(), topic.definition.id);
        if !self.copies.contains_key(&key) {
            let unnamed = format!("{UNNAMED}{}", self.copies.len());
            let copy = TopicCopy {
                directory: self.target.create_directory(&unnamed)?,
                directory_name: unnamed,
                old_definition: None,
                partitions: Vec::new(),
            };
            self.copies.insert(key.clone(), copy);
        }
        let copy = self.copies.get_mut(&key).expect("it was inserted");
        copy.open_partitions(topic.definition.options.partitions)?;
        Ok(copy)
    }

    /// Stages a topic whose partitions may end at any moment, if there is a topic of this name.
    fn stage_alone(&mut self, name: &str) -> Result<()> {
        let (source, overlays) = (self.source.clone(), self.overlays.clone());
        retry(|| {
            let Some(topic) = find_topic(&*source, name)? else {
                return Ok(());
            };
            let copies = &mut self.copy_of(name, &topic)?.partitions;
            for (number, copy) in (0..topic.definition.options.partitions).zip(copies) {
                let staged = retry(|| {
                    let directory = topic.partition(number, &overlays)?;
                    let state = copy.stage_complete(&directory)?;
                    let snapshot = Snapshot::take(&directory, |part| !copy.has(state, part))?;
                    copy.stage(&snapshot)
                });
                ensure_unchanged(&*source, name, Some(&topic))?;
                staged.map_err(|error| error.at(TopicPartition::from((name, number))))?;
            }
            self.staged.insert(name.to_owned(), topic);
            Ok(())
        })
    }

    /// Stages topics so that their processes can go on, and their transactions are whole.
    fn stage_together(
        &mut self,
        of_processes: &BTreeSet<String>,
        of_transactions: &BTreeSet<String>,
    ) -> Result<()> {
        let overlays = self.overlays.clone();
        let names = &(of_processes | of_transactions);
        let mut topics = BTreeMap::new();
        let mut partitions = Vec::new();
        for name in names {
            let Some(topic) = find_topic(&*self.source, name)? else {
                continue;
            };
            let copies = &mut self.copy_of(name, &topic)?.partitions;
            for (number, copy) in (0..topic.definition.options.partitions).zip(copies) {
                let id = TopicPartition::from((&**name, number));
                let directory = topic.partition(number, &overlays)?;
                copy.stage_complete(&directory).map_err(|it| it.at(&id))?;
                partitions.push((id, topic.definition.id, directory));
            }
            topics.insert(name.clone(), topic);
        }
        partitions.sort_by_key(|(id, ..)| !cut::is_changelog(id));

        let directories = partitions.iter().map(|(id, _, it)| (id, it));
        let mut moment = match &mut self.replicas {
            None => Moment::find(directories.collect())?,
            Some(_) if of_transactions.is_empty() => Moment::default(),
            Some(replicas) => Moment::find_in_cluster(directories.collect(), replicas)?,
        };
        let mut first_visits = Vec::new();
        for (id, _, directory) in &partitions {
            let first = Snapshot::describe(directory).map_err(|it| it.at(id))?;
            first_visits.push((first.state, first.start()..first.end()));
        }
        let mut logs = BTreeMap::new();
        let mut was_changelog = None;
        for ((id, topic_id, directory), (state, before)) in partitions.iter().zip(first_visits) {
            // The cut relies on two orders: the first visits precede the checkpoints, and those
            // precede the other partitions. Replicas keep them only if they catch up in between.
            let is_changelog = Some(cut::is_changelog(id));
            if std::mem::replace(&mut was_changelog, is_changelog) != is_changelog {
                self.replicas.iter().try_for_each(Replicas::catch_up)?;
            }
            let copy = self.partition_copy(id, *topic_id);
            let floor = moment.floor(id).unwrap_or(before.end);
            let is_needed = |part: &Part| {
                cut::is_changelog(id) || part.offsets.end > floor || !copy.has(state, part)
            };
            let snapshot = match moment.take_snapshot(id) {
                Some(snapshot) => snapshot,
                None => Snapshot::take(directory, is_needed).map_err(|it| it.at(id))?,
            };
            if snapshot.state.truncations != state.truncations {
                return Err(changed("a log was truncated"));
            }
            logs.insert(id.clone(), cut::Log { before, snapshot });
        }
        for name in names {
            ensure_unchanged(&*self.source, name, topics.get(name))?;
        }

        for (id, log) in &mut logs {
            let end = moment.end(id, &log.snapshot).map_err(|it| it.at(id))?;
            // A process may have read what would be left out.
            if end < log.snapshot.end() && of_processes.contains(&*id.topic) {
                return Err(changed("a transaction has written to a topic of a process"));
            }
            log.snapshot.cut(end)?;
        }
        let (mut logs, mut others): (BTreeMap<_, _>, BTreeMap<_, _>) = logs
            .into_iter()
            .partition(|(id, _)| of_processes.contains(&*id.topic));
        cut::make_consistent(&mut logs)?;
        logs.append(&mut others);
        for (id, topic_id, _) in &partitions {
            let log = logs.remove(id).expect("each partition has a snapshot");
            let staged = self.partition_copy(id, *topic_id).stage(&log.snapshot);
            staged.map_err(|it| it.at(id))?;
        }
        self.staged.extend(topics);
        Ok(())
    }

    fn partition_copy(&mut self, id: &TopicPartition, topic_id: u128) -> &mut PartitionCopy {
        let copy = self.copies.get_mut(&(id.topic.to_string(), topic_id));
        &mut copy.expect("`copy_of` has made it").partitions[id.partition as usize]
    }

    /// The topics that transactions may have changed. It is empty if there never was one.
    fn topics_of_transactions(&self) -> Result<BTreeSet<String>> {
        let names = self.source.names()?;
        let has_transactions = match &self.replicas {
            Some(replicas) => replicas.has_transactions()?,
            None => names.iter().any(|name| name == TRANSACTIONS_TOPIC),
        };
        if !has_transactions {
            return Ok(BTreeSet::new());
        }
        let mut topics = BTreeSet::from([TRANSACTIONS_TOPIC.into(), OFFSETS_TOPIC.into()]);
        for name in names {
            let Some(topic) = find_topic(&*self.source, &name)? else {
                continue;
            };
            for number in 0..topic.definition.options.partitions {
                let state = StateFile::read(topic.partition(number, &self.overlays)?)?.get();
                if state.has_producers {
                    topics.insert(name);
                    break;
                }
            }
        }
        Ok(topics)
    }

    fn topics_of_processes(&self) -> Result<ProcessTopics> {
        let mut processes = ProcessTopics::default();
        let Some(topic) = find_topic(&*self.source, DEFINITIONS_TOPIC)? else {
            return Ok(processes);
        };
        let snapshot = Snapshot::take(&topic.partition(0, &self.overlays)?, |_| true)?;
        let mut definitions = BTreeMap::new();
        let id = (DEFINITIONS_TOPIC, 0).into();
        snapshot.read(&id, snapshot.start(), |_, record| {
            let name = String::from_utf8_lossy(record.key().unwrap_or_default());
            definitions.insert(name.into_owned(), record.json::<Option<Definition>>()?);
            Ok(())
        })?;
        processes.definitions_end = snapshot.end();
        for (name, definition) in definitions {
            if let Some(definition) = definition {
                processes.topics.insert(checkpoints_topic(&name));
                processes.topics.extend(definition.inputs);
                processes.topics.extend(definition.outputs);
            }
        }
        Ok(processes)
    }

    /// Frees the space of a backup that has failed. What stays is removed by the next backup.
    fn discard_staged(&self) {
        for copy in self.copies.values() {
            let _ = match copy.old_definition {
                Some(_) => copy
                    .partitions
                    .iter()
                    .try_for_each(PartitionCopy::discard_staged),
                None => self.target.remove_directory(&copy.directory_name),
            };
        }
    }

    fn install(mut self) -> Result<BackupReport> {
        let replicas = self.replicas.take();
        self.mark_unfinished()?;
        let target = &*self.target;
        let mut report = BackupReport::default();
        let partitions = self.copies.values().flat_map(|copy| &copy.partitions);
        report.copied_bytes = partitions.map(|copy| copy.copied_bytes).sum();

        let copy_of =
            |name: &String, topic: &SourceTopic| &self.copies[&(name.clone(), topic.definition.id)];
        let kept: BTreeSet<_> = (self.staged.iter())
            .map(|(name, topic)| &copy_of(name, topic).directory_name)
            .collect();
        for name in target.names()? {
            let is_topic = name.starts_with(UNNAMED) || self.is_old_topic(&name)?;
            if is_topic && !kept.contains(&name) || name == CLUSTER_DIRECTORY {
                target.remove_directory(&name)?;
            } else if FileName::parse(&name).is_some() {
                // Its entries would later be written over the batches of this backup.
                target.remove(&name)?;
            }
        }

        let mut ends = Ends::new();
        for (name, topic) in &self.staged {
            let copy = copy_of(name, topic);
            let (used, unused) = copy
                .partitions
                .split_at(topic.definition.options.partitions as usize);
            for partition in used {
                partition.install(self.was_finished && copy.old_definition.is_some())?;
                report.total_bytes += partition.bytes();
            }
            for number in used.len()..used.len() + unused.len() {
                copy.directory.remove_directory(&number.to_string())?;
            }
            if !self.was_finished || copy.old_definition.as_ref() != Some(&topic.definition) {
                topic::write_file(&*copy.directory, &topic.definition.to_text())?;
                copy.directory.sync()?;
            }
            if copy.directory_name != *name {
                target.rename(&copy.directory_name, name)?;
            }
            if name != OFFSETS_TOPIC {
                report.topic_count += 1;
                let is_missing = |number: &u32| {
                    let shard = topic.definition.shard_of(*number);
                    replicas.as_ref().is_some_and(|it| !it.has(shard))
                };
                let missing = (0..topic.definition.options.partitions).filter(is_missing);
                let missing = missing.map(|number| TopicPartition::from((&**name, number)));
                report.missing_partitions.extend(missing);
            }
            ends.insert(name.clone(), used.iter().map(PartitionCopy::end).collect());
        }

        if let Some(replicas) = replicas {
            replicas.install(target)?;
        }
        let manifest = target.create(MANIFEST)?;
        manifest.write_at(&serde_json::to_vec(&ends).expect("its keys are strings"), 0)?;
        manifest.sync()?;
        target.sync()?;
        target.remove(UNFINISHED_BACKUP)?;
        target.sync()?;
        Ok(report)
    }

    /// Whether the target has a topic of this name, or what is left of one.
    fn is_old_topic(&self, name: &str) -> Result<bool> {
        if check_name(name).is_err() {
            return Ok(false);
        }
        let ids = (name.to_owned(), 0)..=(name.to_owned(), u128::MAX);
        if self
            .copies
            .range(ids)
            .any(|(_, copy)| copy.directory_name == name)
        {
            return Ok(true);
        }
        let Some(directory) = unless(ErrorKind::NotFound, self.target.open_directory(name))? else {
            return Ok(false);
        };
        let is_ours = |file: &String| file.starts_with("topic") || file.parse::<u32>().is_ok();
        Ok(directory.names()?.iter().all(is_ours))
    }
}

/// The inputs, outputs and checkpoints of all processes.
#[derive(Default, PartialEq)]
struct ProcessTopics {
    topics: BTreeSet<String>,
    /// Grows with each change of a process.
    definitions_end: u64,
}

fn ensure_empty_or_backup(directory: &dyn Directory) -> Result<()> {
    let mut names = directory.names()?;
    // The root of a file system is a good place for a backup.
    names.retain(|name| name != "lost+found");
    let is_mark = |name: &String| name == MANIFEST || name == UNFINISHED_BACKUP;
    if !names.is_empty() && !names.iter().any(is_mark) {
        bail!(
            AlreadyExists,
            "{} has files, and is no backup: choose a directory that is new or empty",
            directory.path().display()
        );
    }
    Ok(())
}

fn find_topic(parent: &dyn Directory, name: &str) -> Result<Option<SourceTopic>> {
    if check_name(name).is_err() {
        return Ok(None);
    }
    let found = unless(ErrorKind::NotFound, topic::read(parent, name))?;
    Ok(found.map(|(directory, definition)| SourceTopic {
        directory,
        definition,
    }))
}

/// Fails if a topic was created, deleted or given more partitions since it was found.
fn ensure_unchanged(parent: &dyn Directory, name: &str, known: Option<&SourceTopic>) -> Result<()> {
    let facts = |topic: &SourceTopic| (topic.definition.id, topic.definition.options.partitions);
    if find_topic(parent, name)?.as_ref().map(facts) != known.map(facts) {
        return Err(changed("a topic was created, deleted or changed"));
    }
    Ok(())
}

/// The error for a change of the source that spoils the present attempt.
fn changed(what: &str) -> Error {
    error!(
        Conflict,
        "the broker has changed too fast for a backup, so try again. In the last attempt, {what}"
    )
}

/// Whether a change of the source can cause this error. A file that is renamed or truncated while
/// it is read looks missing or damaged.
fn may_pass(error: &Error) -> bool {
    use ErrorKind::{Conflict, Corrupt, NotFound};
    matches!(error.kind(), Conflict | Corrupt | NotFound)
}

/// Repeats a step while changes of the source spoil it. The same damage twice in a row is real.
fn retry<T>(mut step: impl FnMut() -> Result<T>) -> Result<T> {
    let mut last_error = None;
    for _ in 1..ATTEMPTS_MAX {
        match step() {
            Err(error) if may_pass(&error) && error.attachment::<Final>().is_none() => {
                let is_repeated = last_error.is_some_and(|last| error.repeats(&last));
                if error.kind() != ErrorKind::Conflict && is_repeated {
                    return Err(error.attach(Final));
                }
                last_error = Some(error);
            }
            result => return result,
        }
    }
    step().map_err(|error| error.attach(Final))
}

/// Marks an error of [`retry`], so that an outer call does not repeat all attempts.
struct Final;
