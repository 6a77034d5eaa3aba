//! Changes that would silently break a stream process or a compacted topic, and how to insist.

use super::*;
use crate::broker::topology::{self, DEFINITIONS_TOPIC, checkpoints_topic, no_process};
use crate::storage::log::is_internal_name;
use crate::storage::settings::Retention;

/// Whether a change is checked for what it would break.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Safeguards {
    On,
    Off,
}

impl topology::Topics for Broker {
    fn find(&self, name: &str) -> Result<Topic> {
        match self.topic(name) {
            // A definition may have arrived before the topics that it names.
            Err(error) if error.kind() == ErrorKind::NotFound && name != DEFINITIONS_TOPIC => {
                self.barrier().and_then(|()| self.topic(name))
            }
            found => found,
        }
    }

    fn ensure_internal(&self, name: &str, options: TopicOptions) -> Result<Topic> {
        let id = self.inner.shared.random.lock().u128(1..);
        let created = if !self.is_replicated() {
            self.create_here(name, &TopicDefinition::new(id, options), usize::MAX)
        } else if let Some(topic) = unless(ErrorKind::NotFound, self.topic(name))? {
            Ok(topic)
        } else {
            self.backend().create_topic(self, name, id, options)
        };
        match created {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.topic(name),
            created => created,
        }
    }

    fn is_replicated(&self) -> bool {
        Broker::is_replicated(self)
    }
}

impl Broker {
    /// Like [`alter_topic`](Self::alter_topic), also if that breaks a process or a compacted topic.
    ///
    /// After more partitions, keys have other partitions than before. A process with states then
    /// refuses to run until it is [deleted](Self::delete_process), and the old value of a key in a
    /// compacted topic is no longer replaced or deleted.
    ///
    /// # Errors
    /// As for `alter_topic`, except for these refusals.
    pub fn force_alter_topic(
        &self,
        name: &str,
        change: impl FnOnce(TopicOptions) -> TopicOptions,
    ) -> Result<()> {
        self.alter(name, change, Safeguards::Off)
    }

    /// Like [`delete_topic`](Self::delete_topic), also if a process reads it or sends to it.
    ///
    /// # Errors
    /// As for `delete_topic`, except for that refusal.
    pub fn force_delete_topic(&self, name: &str) -> Result<()> {
        refuse_internal(name)?;
        self.delete(name)
    }

    /// The names of all stream processes, running or not, in sorted order.
    ///
    /// # Errors
    /// As for [`Broker::topic`], if their definitions cannot be read.
    pub fn processes(&self) -> Result<Vec<String>> {
        self.check()?;
        if self.is_read_only() {
            // The writer may have changed them since the last call.
            return Topology::default().names(self, |_| true);
        }
        self.topology().names(self, |_| true)
    }

    /// Deletes a stream process: its states, its checkpoints and its group.
    ///
    /// Its results stay. A new process of this name begins at the first record of its inputs.
    ///
    #[doc = example!(process)]
    /// broker.process("count").from(["orders"]).build(count)?.close()?;
    /// assert_eq!(broker.delete_topic("orders").unwrap_err().kind(), ErrorKind::InUse);
    /// broker.delete_process("count")?;
    /// broker.delete_topic("orders")?;
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `Conflict` if the process is running, `NotFound` if there is none of this name, `ReadOnly`
    /// if the broker cannot write. After `Io`, call it again to finish the deletion.
    pub fn delete_process(&self, name: &str) -> Result<()> {
        self.ensure_processes_can_run()?;
        let checkpoints = checkpoints_topic(name);
        check_name(name).and_then(|()| check_name(&checkpoints))?;
        // A deletion that was cut off leaves only the topic.
        let has_topic = unless(ErrorKind::NotFound, self.topic(&checkpoints))?.is_some();
        if !has_topic && !self.is_process(name)? {
            return Err(no_process(name));
        }
        unless(ErrorKind::NotFound, self.forget_group(name))?;
        self.topology().remove(self, name)?;
        unless(ErrorKind::NotFound, self.delete(&checkpoints)).map(drop)
    }

    /// Fails unless this broker can change the topics of processes.
    pub(crate) fn ensure_processes_can_run(&self) -> Result<()> {
        if self.is_remote() {
            bail!(
                Unsupported,
                "stream processes need a broker with a data directory, and this one is only \
                 connected to others"
            );
        }
        self.check_writable()
    }

    /// Changes the options of a topic that belongs to annals, and that no group reads.
    pub(crate) fn alter_internal(
        &self,
        topic: &Topic,
        change: impl Fn(TopicOptions) -> TopicOptions,
    ) -> Result<()> {
        while change(topic.options()) != topic.options() {
            let change = |old| Ok(change(old));
            if self.is_replicated() {
                // After a conflict, this broker has the options of the other one.
                let altered = self.backend().alter_topic(self, topic, Box::new(change));
                unless(ErrorKind::Conflict, altered)?;
                topic.check()?;
            } else {
                topic.alter(change, |_| Ok(()))?;
            }
        }
        Ok(())
    }

    pub(crate) fn topology(&self) -> &Topology {
        &self.inner.topology
    }

    /// Whether a group belongs to a stream process.
    pub(crate) fn is_process(&self, group: &str) -> Result<bool> {
        if self.is_remote() || self.is_read_only() {
            return Ok(false);
        }
        match self.topology().definition(self, group) {
            // Each process has a topic of checkpoints, so other groups need no definitions.
            Err(error) if error.kind() == ErrorKind::Corrupt => {
                let name = checkpoints_topic(group);
                let is_missing = |error: Error| error.kind() == ErrorKind::NotFound;
                if check_name(&name).is_err() || self.topic(&name).is_err_and(is_missing) {
                    return Ok(false);
                }
                Err(error)
            }
            definition => Ok(definition?.is_some()),
        }
    }

    /// The processes whose definitions meet a condition.
    fn processes_where(
        &self,
        condition: impl Fn(&topology::Definition) -> bool,
    ) -> Result<Vec<String>> {
        if self.is_remote() {
            // The broker at the other end checks its own processes.
            return Ok(Vec::new());
        }
        self.topology().names(self, condition)
    }

    /// Returns the check of a topic's new options. Calling it takes no lock of the broker.
    pub(super) fn safeguard(
        &self,
        topic: &Topic,
        safeguards: Safeguards,
    ) -> Result<impl Fn(TopicOptions, TopicOptions) -> Result<()> + use<>> {
        let name = topic.name().to_owned();
        let mut readers = Vec::new();
        if safeguards == Safeguards::On {
            readers = self
                .processes_where(|process| process.is_stateful && process.inputs.contains(&name))?;
        }
        let (topic, is_replicated) = (topic.clone(), self.is_replicated());
        Ok(move |old: TopicOptions, new: TopicOptions| {
            if safeguards == Safeguards::Off {
                return Ok(());
            }
            let is_compacted =
                old.compaction != Compaction::Off && new.compaction != Compaction::Off;
            let grows = new.partitions > old.partitions;
            let harm = if grows && !readers.is_empty() {
                format!(
                    "more partitions would separate the keys of {name} from their states in {}",
                    list_processes(&readers)
                )
            } else if grows && is_compacted && (is_replicated || !topic.is_unused()?) {
                format!(
                    "more partitions would move the keys of the compacted topic {name}, so their old \
                     values would never be replaced or deleted"
                )
            } else if is_compacted
                && old.retention == Retention::Forever
                && new.retention != old.retention
            {
                format!(
                    "a retention would delete the last values of keys in the compacted topic {name}"
                )
            } else {
                return Ok(());
            };
            let remedy = "To insist, call `force_alter_topic`";
            Err(Cause::Safeguard { harm, remedy }.into())
        })
    }

    /// Fails if a process reads the topic or sends to it.
    pub(super) fn ensure_no_process_uses(&self, name: &str) -> Result<()> {
        let users = self.processes_where(|process| {
            process.outputs.contains(name) || process.inputs.iter().any(|input| input == name)
        })?;
        if !users.is_empty() && unless(ErrorKind::NotFound, self.find_topic(name))?.is_some() {
            let harm = format!("the topic {name} is used by {}", list_processes(&users));
            let remedy = "To insist, call `force_delete_topic`";
            return Err(Cause::Safeguard { harm, remedy }.into());
        }
        Ok(())
    }
}

fn list_processes(names: &[String]) -> String {
    match names {
        [name] => format!("the process {name}"),
        _ => format!("the processes {}", names.join(", ")),
    }
}

/// Fails unless a user's topic can have this name.
pub(super) fn refuse_internal(name: &str) -> Result<()> {
    if is_internal_name(name) {
        return Err(crate::storage::log::belongs_to_annals(name));
    }
    refuse_own(name)
}
