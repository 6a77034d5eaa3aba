//! What running processes tell each other: how far their tasks have got, and what they wait for.

use super::{
    Checkpoint, Definition, Entry, InputPosition, Latest, Moment, Processes, Topics, Topology,
    checkpoints_topic, definitions_log, no_process,
};
use crate::broker::partition::{Freshness, Partition};
use crate::broker::topic::Topic;
use crate::error::unless;
use crate::record::Timestamp;
use crate::{ErrorKind, Result};
use std::any::Any;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// What is known of a process beyond its checkpoints.
#[derive(Default)]
pub(super) struct Activity {
    /// See [`Outlook::latest`].
    latest: Option<Latest>,
    /// See [`Outlook::awaited`].
    awaited: Option<Timestamp>,
    /// The partitions whose tasks have failed, and not stored a checkpoint since.
    stopped: BTreeSet<u32>,
    /// The state that the members of the process share. It is dropped with the last member.
    shared: Option<Weak<dyn Any + Send + Sync>>,
}

/// What one member of a process knows about the work that is still to come.
#[derive(Debug)]
pub(crate) struct Outlook {
    /// The processes that send to the inputs.
    pub(crate) writers: Vec<Writer>,
    /// The processes that may still turn out to send to an input. They have no `outputs` yet.
    pub(crate) possible_writers: Vec<Writer>,
    /// An input of one of these processes may lack records that were sent. No waker is called when
    /// the input becomes complete, so the caller has to poll.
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
    /// The *frontier* of each task: all its results before this moment are in their topics.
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

impl Topology {
    /// Creates or changes a definition, durably. `change` gets the current definition, and is
    /// called again if another broker has stored a definition meanwhile.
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
        // Each checkpoint calls this, and the definition rarely changes. So do not read the log
        // first.
        self.lock_cached(topics)?.change(topics, name, |old| {
            let mut definition = old.ok_or_else(|| no_process(name))?;
            change(&mut definition);
            Ok(Some(definition))
        })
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
        let shared = entry
            .activity
            .shared
            .as_ref()
            .and_then(Weak::upgrade)
            .unwrap_or_else(new);
        entry.activity.shared = Some(Arc::downgrade(&shared));
        Ok(shared)
    }

    /// Makes a checkpoint visible to other processes. Its results have to be durable in their
    /// topics, unless `first_unsent` is set.
    pub(crate) fn publish(&self, name: &str, partition: u32, checkpoint: &Checkpoint) {
        self.with_entry(name, |entry| {
            entry.activity.latest = entry.activity.latest.max(checkpoint.time.latest);
            entry.progress.insert(partition, checkpoint.clone());
        });
        self.changes.increment();
    }

    /// Marks a task as failed.
    pub(crate) fn note_stopped(&self, name: &str, partition: u32) {
        self.with_entry(name, |entry| _ = entry.activity.stopped.insert(partition));
        self.changes.increment();
    }

    /// Marks a task as making progress again.
    pub(crate) fn note_running(&self, name: &str, partition: u32) {
        self.with_entry(name, |entry| _ = entry.activity.stopped.remove(&partition));
    }

    /// Asks the upstream processes to fire their timers up to `time`. Returns whether any such
    /// timer exists.
    ///
    /// The caller holds back a record with this time. If the user stores records in time order, the
    /// upstream processes will get no earlier record, so their timers can fire safely.
    pub(crate) fn await_timers(&self, name: &str, time: Timestamp) -> bool {
        let mut has_timers = false;
        let mut has_advanced = false;
        if let Some(processes) = &mut *self.processes.lock() {
            for ancestor in processes.ancestors(name) {
                let entry = processes
                    .entries
                    .get_mut(&ancestor)
                    .expect("it was just listed");
                let mut timers = entry.progress.values().filter_map(|task| task.next_timer);
                if timers.any(|timer| timer.time <= time) {
                    has_timers = true;
                    has_advanced |= entry.activity.awaited < Some(time);
                    entry.activity.awaited = entry.activity.awaited.max(Some(time));
                }
            }
        }
        if has_advanced {
            self.changes.increment();
        }
        has_timers
    }

    /// In a cluster, updates [`Outlook::latest`] and [`Outlook::awaited`] for a process from the
    /// checkpoints that tasks on other brokers have stored.
    pub(crate) fn refresh_time_from_cluster(&self, topics: &dyn Topics, name: &str) -> Result<()> {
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
            entry.activity.awaited = entry.activity.awaited.max(awaited);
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
                // This writer also depends on `name`. With frontiers, the two processes would wait
                // for each other for ever.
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
            latest: entry.activity.latest,
            awaited: entry.activity.awaited,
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
                entry.activity.latest = entry.activity.latest.max(last.time.latest);
            }
        }
        Ok(())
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
                && entry
                    .activity
                    .shared
                    .as_ref()
                    .is_some_and(|it| it.strong_count() > 0)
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
            // Tasks on other brokers keep running. That is safe if the reads are in this order:
            // upstream frontiers, checkpoints, end offsets of the inputs. An outdated checkpoint
            // only delays the readers.
            self.read_new_checkpoints(topics, name)?;
            let mut logs = Vec::new();
            for input in &inputs {
                for partition in 0..input.partition_count() {
                    logs.push(input.partition(partition)?);
                }
            }
            Partition::refresh_bounds(&logs, Freshness::Confirmed)?;
        }
        let latest = self.entry(name)?.activity.latest;
        let task_count = inputs.iter().map(Topic::partition_count).max().unwrap_or(0);
        let mut frontiers = Vec::new();
        for partition in 0..task_count {
            let has_stopped = self.entry(name)?.activity.stopped.contains(&partition);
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
