//! The stream processes of a broker: which topics they read and write, and their progress.
//!
//! The broker asks this module before a change that could break a process. A process asks it for
//! the progress of upstream processes, so that it can handle their results in order.
//!
//! The definitions are stored in the topic `__annals.processes`. The progress is a cache of the
//! last [`Checkpoint`] of each task, so it is also known for a process that is not running.
//!
//! In a cluster, other brokers write definitions and checkpoints too. So both caches are compared
//! with the ends of their logs before they are used, and a definition is appended only if the log
//! still ends where its writer has last read it.

mod checkpoint;
pub(crate) mod headers;
#[cfg(feature = "streams")]
mod progress;

pub(crate) use checkpoint::{Checkpoint, Moment, Phase};
#[cfg(feature = "streams")]
pub(crate) use {
    checkpoint::{CHECKPOINT_HEADER, InputPosition, Latest, StateForm, TaskTime, VERSION},
    progress::{Outlook, Writer},
};

use crate::broker::partition::{Change, Form, Partition, StateLog, with_repair_advice};
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::record::TopicPartition;
use crate::storage::settings::TopicOptions;
use crate::storage::topic_kind::INTERNAL_PREFIX;
use crate::sys::wait::Watermark;
use crate::{Cause, ErrorKind, Result};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, btree_map};

/// A log of [`Definition`]s under the names of their processes. The last record for a name wins.
pub(crate) const DEFINITIONS_TOPIC: &str = "__annals.processes";

/// The name of the topic with the checkpoints of a process.
pub(crate) fn checkpoints_topic(process: &str) -> String {
    format!("{INTERNAL_PREFIX}{process}-checkpoints")
}

/// The inverse of [`checkpoints_topic`]. `None` for any other topic.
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
    /// The id of the topic with the checkpoints. A later topic with the same name is refused.
    pub(crate) checkpoints_id: u128,
    /// The process has states or timers, so a key has to stay in its partition.
    pub(crate) is_stateful: bool,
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
    #[cfg(feature = "streams")]
    activity: progress::Activity,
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
}

impl Processes {
    /// Reads the definitions that were appended since the last read.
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
        // Sync before the definition enters the cache, so that a crash cannot lose a definition
        // that is in use.
        self.log.insert(log).write(|log, _| {
            log.append(&[change])?;
            log.sync()
        })
    }

    /// Reads the definitions that other brokers have stored, and returns whether there were any. If
    /// the leader does not respond, this reads only what the local replica has.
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

    /// Applies `change` to a definition, and stores the result if it differs. `None` means that the
    /// process does not exist.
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

    fn insert(&mut self, name: &str, definition: Definition) {
        if let Some(entry) = self.entries.get_mut(name) {
            entry.definition = definition;
            return;
        }
        let entry = Entry {
            definition,
            progress: BTreeMap::new(),
            #[cfg(feature = "streams")]
            activity: Default::default(),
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
}

fn definitions_log(topics: &dyn Topics) -> Result<Option<Partition>> {
    let topic = unless(ErrorKind::NotFound, topics.find(DEFINITIONS_TOPIC))?;
    topic.map(|topic| topic.partition(0)).transpose()
}

pub(crate) fn no_process(name: &str) -> crate::Error {
    error!(NotFound, "there is no process {name}")
}
