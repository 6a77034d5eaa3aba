//! The stream processes of a broker: which topics they read and write, and their progress.
//!
//! The broker asks this module before a change that could break a process. A process asks it for
//! the progress of upstream processes, so that it can handle their results in order.
//!
//! The definitions are stored in the topic `__annals.processes`. The progress is a cache of the
//! last [`Checkpoint`] of each task, so it is also known for a process that is not running.
//!
//! In a cluster, other brokers write definitions and checkpoints too. So both caches are compared
//! with the ends of their logs before they are used, and a definition is only appended at the end
//! that its writer has seen.

mod checkpoint;

pub(crate) use checkpoint::{
    CHECKPOINT_HEADER, Checkpoint, InputPosition, Latest, Moment, Phase, StateForm, TaskTime,
    VERSION,
};

use crate::broker::partition::{Change, Form, Freshness, Partition, StateLog, with_repair_advice};
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::record::{Timestamp, TopicPartition};
use crate::storage::log::INTERNAL_PREFIX;
use crate::storage::settings::TopicOptions;
use crate::sys::wait::Watermark;
use crate::{Cause, ErrorKind, Result};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, btree_map};
use std::sync::{Arc, Weak};

/// A log of [`Definition`]s under the names of their processes. The last one of a name counts.
pub(crate) const DEFINITIONS_TOPIC: &str = "__annals.processes";

/// The name of the topic with the checkpoints of a process.
pub(crate) fn checkpoints_topic(process: &str) -> String {
    format!("{INTERNAL_PREFIX}{process}-checkpoints")
}

/// The process whose checkpoints a topic has, if it is such a topic.
pub(crate) fn process_of_checkpoints(topic: &str) -> Option<&str> {
    topic
        .strip_prefix(INTERNAL_PREFIX)?
        .strip_suffix("-checkpoints")
}

/// What this module needs from the broker, which is in a higher layer.
pub(crate) trait Topics {
    fn find(&self, name: &str) -> Result<Topic>;

    /// Returns an internal topic, and creates it if it does not exist.
    fn ensure_internal(&self, name: &str, options: TopicOptions) -> Result<Topic>;

    /// Whether no other broker runs processes on the same topics.
    fn works_alone(&self) -> bool;
}

/// What the broker remembers of a process.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Definition {
    pub(crate) inputs: Vec<String>,
    /// A topic is listed here, durably, before the process sends its first result there.
    pub(crate) outputs: BTreeSet<String>,
    /// The id of the topic with the checkpoints. annals uses no other topic of that name.
    pub(crate) checkpoints_id: u128,
    /// The process has states or timers, so a key has to stay in its partition.
    pub(crate) is_stateful: bool,
}

/// What one member of a process knows about the work that is still to come.
#[derive(Debug)]
pub(crate) struct Outlook {
    /// The processes that send to the inputs.
    pub(crate) writers: Vec<Writer>,
    /// The processes that may still turn out to send to an input. They have no `outputs` yet.
    pub(crate) possible_writers: Vec<Writer>,
    /// An input of one of these processes may lack records that were sent. No waker is called when
    /// that ends, so the caller has to poll.
    pub(crate) lacks_records: bool,
    /// The latest record that any task of the process has handled.
    pub(crate) latest: Option<Latest>,
    /// A downstream process holds back a record with this time until the timers before it have
    /// fired.
    pub(crate) awaited: Option<Timestamp>,
}

impl Outlook {
    /// The process with the earliest frontier, unless all have nothing to do.
    pub(crate) fn slowest(&self) -> Option<&str> {
        let writers = self.writers.iter().chain(&self.possible_writers);
        let busy = writers.filter(|writer| writer.frontier() < Moment::END);
        Some(&busy.min_by_key(|writer| writer.frontier())?.name)
    }
}

/// A process that sends to the inputs of another one.
#[derive(Debug)]
pub(crate) struct Writer {
    pub(crate) name: String,
    pub(crate) outputs: BTreeSet<String>,
    /// For each task: all its results before this moment are in their topics.
    ///
    /// [`Moment::END`] means that the task has nothing to do. Records that the user stores later
    /// have later times than all that is stored now, so the task need not block its readers.
    pub(crate) frontiers: Vec<Moment>,
}

impl Writer {
    /// The earliest frontier of its tasks.
    pub(crate) fn frontier(&self) -> Moment {
        self.frontiers
            .iter()
            .copied()
            .fold(Moment::END, Moment::min)
    }
}

#[derive(Default)]
pub(crate) struct Topology {
    /// `None` until the definitions have been read. Lock order: this lock first, then the broker's
    /// lock of topics.
    processes: Mutex<Option<Processes>>,
    /// Counts the changes that can unblock a waiting task.
    pub(crate) changes: Watermark,
}

#[derive(Default)]
struct Processes {
    entries: BTreeMap<String, Entry>,
    /// `None` until the topic exists.
    log: Option<StateLog>,
}

struct Entry {
    definition: Definition,
    /// By partition. A checkpoint is read from its log when it is first needed.
    progress: BTreeMap<u32, Checkpoint>,
    latest: Option<Latest>,
    awaited: Option<Timestamp>,
    /// The partitions whose tasks have failed, and not stored a checkpoint since.
    stopped: BTreeSet<u32>,
    /// What the members share. It is gone when the process does not run.
    shared: Weak<dyn Any + Send + Sync>,
}

impl Topology {
    /// Locks the definitions, after reading those that other brokers have stored.
    fn lock(&self, topics: &dyn Topics) -> Result<MappedMutexGuard<'_, Processes>> {
        let mut processes = self.lock_cached(topics)?;
        processes.catch_up(topics)?;
        Ok(processes)
    }

    fn lock_cached(&self, topics: &dyn Topics) -> Result<MappedMutexGuard<'_, Processes>> {
        let mut processes = self.processes.lock();
        if processes.is_none() {
            let mut stored = Processes::default();
            let read = |log: Option<_>| log.map_or(Ok(()), |log| stored.read(&log));
            match definitions_log(topics).and_then(read) {
                Err(error) if topics.works_alone() => {
                    return Err(with_repair_advice(DEFINITIONS_TOPIC, error));
                }
                result => result?,
            }
            *processes = Some(stored);
        }
        Ok(MutexGuard::map(processes, Option::get_or_insert_default))
    }

    /// The definition of a process, or `None` if there is no process of this name.
    pub(crate) fn definition(&self, topics: &dyn Topics, name: &str) -> Result<Option<Definition>> {
        let processes = self.lock(topics)?;
        Ok(processes
            .entries
            .get(name)
            .map(|entry| entry.definition.clone()))
    }

    /// The names of all processes whose definitions meet a condition.
    pub(crate) fn names(
        &self,
        topics: &dyn Topics,
        condition: impl Fn(&Definition) -> bool,
    ) -> Result<Vec<String>> {
        let processes = self.lock(topics)?;
        let entries = processes.entries.iter();
        let found = entries.filter(|(_, entry)| condition(&entry.definition));
        Ok(found.map(|(name, _)| name.clone()).collect())
    }

    /// Creates or changes a definition, durably. `change` gets the present one. It is called again
    /// if another broker was faster.
    pub(crate) fn define(
        &self,
        topics: &dyn Topics,
        name: &str,
        change: impl Fn(Option<Definition>) -> Result<Definition>,
    ) -> Result<()> {
        let change = |old| change(old).map(Some);
        self.lock(topics)?.change(topics, name, change)
    }

    /// Changes the definition of a process that exists, durably.
    pub(crate) fn update(
        &self,
        topics: &dyn Topics,
        name: &str,
        change: impl Fn(&mut Definition),
    ) -> Result<()> {
        // Each checkpoint calls this, and nearly never changes anything.
        self.lock_cached(topics)?.change(topics, name, |old| {
            let mut definition = old.ok_or_else(|| no_process(name))?;
            change(&mut definition);
            Ok(Some(definition))
        })
    }

    /// Forgets a process, durably. Returns whether there was one.
    pub(crate) fn remove(&self, topics: &dyn Topics, name: &str) -> Result<bool> {
        let mut processes = self.lock(topics)?;
        if !processes.entries.contains_key(name) {
            return Ok(false);
        }
        processes.change(topics, name, |_| Ok(None))?;
        drop(processes);
        self.changes.increment();
        Ok(true)
    }

    /// Returns what the members of a process share. The first member's `new` creates it.
    pub(crate) fn share(
        &self,
        topics: &dyn Topics,
        name: &str,
        new: impl FnOnce() -> Arc<dyn Any + Send + Sync>,
    ) -> Result<Arc<dyn Any + Send + Sync>> {
        let mut processes = self.lock(topics)?;
        let entry = processes.entry(name)?;
        let shared = entry.shared.upgrade().unwrap_or_else(new);
        entry.shared = Arc::downgrade(&shared);
        Ok(shared)
    }

    /// The metadata with which a committed offset moves a process to `offset`.
    ///
    /// # Errors
    /// `InUse` if the process does not read the partition, or has handled that offset already.
    pub(crate) fn reset_mark(
        &self,
        topics: &dyn Topics,
        name: &str,
        input: &TopicPartition,
        offset: u64,
    ) -> Result<String> {
        let mut processes = self.lock(topics)?;
        let inputs = &processes.entry(name)?.definition.inputs;
        if !inputs.iter().any(|topic| **topic == *input.topic) {
            bail!(
                InUse,
                "the group {name} belongs to a process that does not read {}",
                input.topic
            );
        }
        let log = topics.find(&input.topic)?.partition(input.partition)?;
        // Read the checkpoint from the log, not from the cache: the task may have failed after
        // storing a checkpoint, and not published it.
        processes.entry(name)?.progress.remove(&input.partition);
        let last = processes.progress(topics, name, input.partition)?;
        let position = last.inputs.get(&*input.topic).cloned().unwrap_or_default();
        let handled = position.offset();
        // If the input was truncated, the process can only continue by moving back.
        if offset < handled && !position.is_truncated(&log) {
            let harm = format!(
                "the process {name} has handled {input} up to offset {handled}. From offset \
                 {offset}, it would count records twice"
            );
            let remedy = "To start over, call `delete_process`";
            return Err(Cause::Safeguard { harm, remedy }.into());
        }
        Ok(last.reset_mark())
    }

    /// Makes a checkpoint visible to other processes. Its results have to be durable in their
    /// topics, unless it says that they are unsent.
    pub(crate) fn publish(&self, name: &str, partition: u32, checkpoint: &Checkpoint) {
        self.with_entry(name, |entry| {
            entry.latest = entry.latest.max(checkpoint.time.latest);
            entry.progress.insert(partition, checkpoint.clone());
        });
        self.changes.increment();
    }

    /// Marks a task as failed.
    pub(crate) fn note_stopped(&self, name: &str, partition: u32) {
        self.with_entry(name, |entry| _ = entry.stopped.insert(partition));
        self.changes.increment();
    }

    /// Marks a task as making progress again.
    pub(crate) fn note_running(&self, name: &str, partition: u32) {
        self.with_entry(name, |entry| _ = entry.stopped.remove(&partition));
    }

    /// Asks the upstream processes to fire their timers up to `time`. Returns whether they have any.
    ///
    /// A record with this time is stored. So if the user stores records in the order of their
    /// times, the inputs of these processes have no earlier ones to come.
    pub(crate) fn await_timers(&self, name: &str, time: Timestamp) -> bool {
        let mut has_timers = false;
        let mut is_news = false;
        if let Some(processes) = &mut *self.processes.lock() {
            for ancestor in processes.ancestors(name) {
                let entry = processes
                    .entries
                    .get_mut(&ancestor)
                    .expect("it was just listed");
                let mut timers = entry.progress.values().filter_map(|task| task.next_timer);
                if timers.any(|timer| timer.time <= time) {
                    has_timers = true;
                    is_news |= entry.awaited < Some(time);
                    entry.awaited = entry.awaited.max(Some(time));
                }
            }
        }
        if is_news {
            self.changes.increment();
        }
        has_timers
    }

    /// Reads from the checkpoints of other brokers how far the time of a process has got, and which
    /// of its timers downstream processes await. The next [`Outlook`] has both.
    pub(crate) fn learn_time(&self, topics: &dyn Topics, name: &str) -> Result<()> {
        if topics.works_alone() {
            return Ok(());
        }
        let mut processes = self.lock_cached(topics)?;
        processes.read_new_checkpoints(topics, name)?;
        let all = processes.entries.keys();
        let readers =
            all.filter(|other| *other != name && processes.ancestors(other).contains(name));
        for reader in readers.cloned().collect::<Vec<_>>() {
            processes.read_new_checkpoints(topics, &reader)?;
            let tasks = processes.entry(&reader)?.progress.values();
            let awaited = tasks.filter_map(|task| task.awaits).max();
            let entry = processes.entry(name)?;
            entry.awaited = entry.awaited.max(awaited);
        }
        Ok(())
    }

    fn with_entry(&self, name: &str, change: impl FnOnce(&mut Entry)) {
        let mut processes = self.processes.lock();
        if let Some(entry) = processes.as_mut().and_then(|all| all.entries.get_mut(name)) {
            change(entry);
        }
    }

    /// Returns the progress of the processes that `name` depends on.
    ///
    /// The outlook holds for records that were stored before this call. The caller has to read the
    /// end offsets of its inputs again afterwards: all results that are earlier than the frontiers
    /// are stored before those offsets.
    pub(crate) fn outlook(&self, topics: &dyn Topics, name: &str) -> Result<Outlook> {
        let mut processes = self.lock_cached(topics)?;
        if !topics.works_alone()
            && let Some(log) = definitions_log(topics)?
        {
            // Unlike `lock`, this must not go on without the leader: a writer could be missed.
            Partition::refresh_bounds([&log], Freshness::Confirmed)?;
            processes.read(&log)?;
        }
        let mut writers = Vec::new();
        let mut lacks_records = false;
        let upstream = processes.upstream(name);
        for writer in processes.writers(name) {
            let frontiers = if upstream.contains(&writer) {
                processes.frontiers(topics, &writer, Role::Writer, &mut lacks_records)?
            } else {
                // The two form a cycle, and would wait for each other.
                Vec::new()
            };
            writers.push(Writer {
                outputs: processes.entry(&writer)?.definition.outputs.clone(),
                name: writer,
                frontiers,
            });
        }
        let mut possible_writers = Vec::new();
        for writer in processes.possible_writers(topics, name) {
            let role = Role::PossibleWriter;
            possible_writers.push(Writer {
                frontiers: processes.frontiers(topics, &writer, role, &mut lacks_records)?,
                name: writer,
                outputs: BTreeSet::new(),
            });
        }
        let entry = processes.entry(name)?;
        Ok(Outlook {
            writers,
            possible_writers,
            lacks_records,
            latest: entry.latest,
            awaited: entry.awaited,
        })
    }
}

/// Why a process is waited for.
#[derive(Clone, Copy, PartialEq)]
enum Role {
    Writer,
    /// The process may be unrelated to the reader. So the reader waits only while that process is
    /// active: not when it has stopped, or has only future timers.
    PossibleWriter,
}

impl Processes {
    /// Reads the definitions that follow those which are known.
    fn read(&mut self, partition: &Partition) -> Result<()> {
        let mut log = self.take_log(partition)?;
        let read = log.replay(&mut |record| {
            let name = String::from_utf8_lossy(record.key().unwrap_or_default());
            self.set(&name, record.json()?);
            Ok(())
        });
        self.log = Some(log);
        read.map(drop)
    }

    fn take_log(&mut self, partition: &Partition) -> Result<StateLog> {
        let open = || StateLog::open(partition.clone(), Form::Checksummed);
        self.log.take().map_or_else(open, Ok)
    }

    /// The offset up to which the definitions are known.
    fn end(&self) -> u64 {
        self.log.as_ref().map_or(0, |log| log.end().next_offset)
    }

    /// Appends a definition or its tombstone, and waits until that is durable. In a cluster, this
    /// fails with `Conflict` if another broker has stored a definition that is not known here.
    fn write(&mut self, topics: &dyn Topics, name: &str, new: Option<&Definition>) -> Result<()> {
        let encode = |it| serde_json::to_vec(it).expect("it has only texts and numbers");
        let change = Change {
            key: name.into(),
            value: new.map(encode),
        };
        let topic = topics.ensure_internal(DEFINITIONS_TOPIC, TopicOptions::new())?;
        let log = self.take_log(&topic.partition(0)?)?;
        // Each definition is synced before it counts, so none that is known here can be lost.
        self.log.insert(log).write(|log, _| {
            log.append(&[change])?;
            log.sync()
        })
    }

    /// Reads the definitions that other brokers have stored, and returns whether there were any. If
    /// the leader does not respond, the replica on this broker has to do.
    fn catch_up(&mut self, topics: &dyn Topics) -> Result<bool> {
        let end = self.end();
        if !topics.works_alone()
            && let Some(log) = definitions_log(topics)?
            && log.log_end_offset() > end
        {
            self.read(&log)?;
        }
        Ok(self.end() > end)
    }

    /// Stores what `change` makes of a definition, if that is another one. `None` stands for none.
    fn change(
        &mut self,
        topics: &dyn Topics,
        name: &str,
        change: impl Fn(Option<Definition>) -> Result<Option<Definition>>,
    ) -> Result<()> {
        loop {
            let old = self.entries.get(name).map(|it| it.definition.clone());
            let stored = change(old.clone()).and_then(|new| {
                if new != old {
                    self.write(topics, name, new.as_ref())?;
                    self.set(name, new);
                }
                Ok(())
            });
            // Any error may be due to a definition that another broker has stored meanwhile.
            if stored.is_ok() || !self.catch_up(topics)? {
                return stored;
            }
        }
    }

    fn set(&mut self, name: &str, definition: Option<Definition>) {
        match definition {
            Some(definition) => self.insert(name, definition),
            None => drop(self.entries.remove(name)),
        }
    }

    /// In a cluster, reads the last checkpoint of each task whose log has grown.
    fn read_new_checkpoints(&mut self, topics: &dyn Topics, name: &str) -> Result<()> {
        let checkpoints = topics.find(&checkpoints_topic(name))?;
        let logs = (0..checkpoints.partition_count()).map(|number| checkpoints.partition(number));
        let logs = logs.collect::<Result<Vec<_>>>()?;
        Partition::refresh_bounds(&logs, Freshness::Confirmed)?;
        let entry = self.entry(name)?;
        for (number, log) in (0..).zip(&logs) {
            let last = entry.progress.entry(number).or_default();
            if last.end < log.bounds().end {
                *last = Checkpoint::find_last(log)?;
                entry.latest = entry.latest.max(last.time.latest);
            }
        }
        Ok(())
    }

    fn insert(&mut self, name: &str, definition: Definition) {
        if let Some(entry) = self.entries.get_mut(name) {
            entry.definition = definition;
            return;
        }
        let entry = Entry {
            definition,
            progress: BTreeMap::new(),
            latest: None,
            awaited: None,
            stopped: BTreeSet::new(),
            shared: Weak::<()>::new(),
        };
        self.entries.insert(name.to_owned(), entry);
    }

    fn entry(&mut self, name: &str) -> Result<&mut Entry> {
        self.entries.get_mut(name).ok_or_else(|| no_process(name))
    }

    fn progress(&mut self, topics: &dyn Topics, name: &str, partition: u32) -> Result<&Checkpoint> {
        let unknown = match self.entry(name)?.progress.entry(partition) {
            btree_map::Entry::Occupied(known) => return Ok(known.into_mut()),
            btree_map::Entry::Vacant(unknown) => unknown,
        };
        let checkpoints = topics.find(&checkpoints_topic(name))?;
        let last = if partition < checkpoints.partition_count() {
            Checkpoint::find_last(&checkpoints.partition(partition)?)?
        } else {
            Checkpoint::default()
        };
        Ok(unknown.insert(last))
    }

    /// The processes that send to an input of `name`.
    fn writers(&self, name: &str) -> Vec<String> {
        let Some(reader) = self.entries.get(name) else {
            return Vec::new();
        };
        let inputs = &reader.definition.inputs;
        let writers = self.entries.iter().filter(|(_, writer)| {
            let outputs = &writer.definition.outputs;
            inputs.iter().any(|input| outputs.contains(input))
        });
        writers.map(|(writer, _)| writer.clone()).collect()
    }

    /// The writers of `name`, their writers, and so on.
    fn ancestors(&self, name: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        let mut to_visit = self.writers(name);
        while let Some(process) = to_visit.pop() {
            if found.insert(process.clone()) {
                to_visit.extend(self.writers(&process));
            }
        }
        found
    }

    /// The writers of `name` that do not themselves depend on it. This relation has no cycles.
    fn upstream(&self, name: &str) -> Vec<String> {
        let mut writers = self.writers(name);
        writers.retain(|writer| !self.ancestors(writer).contains(name));
        writers
    }

    /// The running processes whose first result may be meant for an input of `name`.
    ///
    /// The outputs of a process are unknown before its first result. This matters only to a join,
    /// which would meanwhile run ahead on its other inputs. A process that depends on a join is
    /// left out, so two joins never wait for each other.
    fn possible_writers(&self, topics: &dyn Topics, name: &str) -> Vec<String> {
        let is_join = |process: &str| self.entries[process].definition.inputs.len() > 1;
        if !self.entries.contains_key(name) || !is_join(name) {
            return Vec::new();
        }
        let is_possible = |(process, entry): &(&String, &Entry)| {
            entry.definition.outputs.is_empty()
                && entry.shared.strong_count() > 0
                && !is_join(process)
                && !self.ancestors(process).iter().any(|other| is_join(other))
        };
        let possible = self.entries.iter().filter(is_possible);
        let possible: Vec<_> = possible.map(|(process, _)| process.clone()).collect();
        let is_unused = |input: &String| {
            topics
                .find(input)
                .and_then(|topic| topic.is_unused())
                .unwrap_or(false)
        };
        if possible.is_empty() || !self.entries[name].definition.inputs.iter().any(is_unused) {
            return Vec::new();
        }
        possible
    }

    /// See [`Writer::frontiers`].
    fn frontiers(
        &mut self,
        topics: &dyn Topics,
        name: &str,
        role: Role,
        lacks_records: &mut bool,
    ) -> Result<Vec<Moment>> {
        // The lock is held, so no process can publish meanwhile. Results that are appended now are
        // still not earlier than the published frontier of their task.
        let mut upstream_frontier = Moment::END;
        for writer in self.upstream(name) {
            let frontiers = self.frontiers(topics, &writer, role, lacks_records)?;
            upstream_frontier = frontiers.into_iter().fold(upstream_frontier, Moment::min);
        }
        let mut inputs = Vec::new();
        for input in &self.entry(name)?.definition.inputs {
            inputs.extend(unless(ErrorKind::NotFound, topics.find(input))?);
        }
        if !topics.works_alone() {
            // Other brokers go on meanwhile. That is safe in this order: the upstream frontiers, the
            // checkpoints, the ends of the inputs. An outdated checkpoint only holds readers back.
            self.read_new_checkpoints(topics, name)?;
            let mut logs = Vec::new();
            for input in &inputs {
                for partition in 0..input.partition_count() {
                    logs.push(input.partition(partition)?);
                }
            }
            Partition::refresh_bounds(&logs, Freshness::Confirmed)?;
        }
        let latest = self.entry(name)?.latest;
        let task_count = inputs.iter().map(Topic::partition_count).max().unwrap_or(0);
        let mut frontiers = Vec::new();
        for partition in 0..task_count {
            let has_stopped = self.entry(name)?.stopped.contains(&partition);
            let task = self.progress(topics, name, partition)?;
            let is_due = |timer: &Moment| latest.is_some_and(|latest| timer.time <= latest.time);
            let next_timer = match task.next_timer {
                Some(timer) if role == Role::Writer || is_due(&timer) => timer,
                _ => Moment::END,
            };
            let mut has_records = false;
            for input in inputs
                .iter()
                .filter(|input| partition < input.partition_count())
            {
                let log = input.partition(partition)?;
                // Check this before reading the end offset, so that a concurrent append is not
                // missed.
                let is_incomplete = log.may_lack_records();
                let position = task.inputs.get(input.name());
                let handled = position.map_or(0, InputPosition::offset);
                let offsets = log.bounds();
                has_records |= is_incomplete || offsets.end > handled.max(offsets.start);
                *lacks_records |= is_incomplete;
            }

            frontiers.push(match task.first_unsent {
                Some(first_unsent) => first_unsent,
                None if has_stopped && role == Role::PossibleWriter => Moment::END,
                None if has_records => task.time.moment,
                None => next_timer.min(upstream_frontier).max(task.time.moment),
            });
        }
        Ok(frontiers)
    }
}

fn definitions_log(topics: &dyn Topics) -> Result<Option<Partition>> {
    let topic = unless(ErrorKind::NotFound, topics.find(DEFINITIONS_TOPIC))?;
    topic.map(|topic| topic.partition(0)).transpose()
}

pub(crate) fn no_process(name: &str) -> crate::Error {
    error!(NotFound, "there is no process {name}")
}
