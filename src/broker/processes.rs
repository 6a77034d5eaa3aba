//! The stream processes that a broker knows, and the internal topics that they need.

use super::Broker;
use crate::broker::topic::{Topic, check_name};
use crate::broker::topology::{
    DEFINITIONS_TOPIC, Definition, Topics, Topology, checkpoints_topic, no_process,
};
use crate::error::unless;
use crate::storage::settings::{TopicDefinition, TopicOptions};
use crate::{Error, ErrorKind, Result};

impl Topics for Broker {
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
        if let Some(topic) = unless(ErrorKind::NotFound, self.topic(name))? {
            return Ok(topic);
        }
        let id = self.inner.shared.random.lock().u128(1..);
        match self
            .backend()
            .create_topic(self, name, TopicDefinition::new(id, options))
        {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => self.topic(name),
            created => created,
        }
    }

    fn works_alone(&self) -> bool {
        Broker::works_alone(self)
    }
}

impl Broker {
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
        if self.inner.directory.is_none() {
            bail!(
                Unsupported,
                "stream processes need a broker with a data directory, and this one is only \
                 connected to others"
            );
        }
        self.check_writable()
    }

    /// Changes the options of a topic that belongs to annals, and that no group reads.
    #[cfg(feature = "streams")]
    pub(crate) fn alter_internal(
        &self,
        topic: &Topic,
        change: impl Fn(TopicOptions) -> TopicOptions,
    ) -> Result<()> {
        while change(topic.options()) != topic.options() {
            let change = |definition: &mut TopicDefinition| {
                definition.options = change(definition.options);
                Ok(())
            };
            // After a conflict, this broker has the options of the other one.
            let altered = self.backend().alter_topic(self, topic, Box::new(change));
            unless(ErrorKind::Conflict, altered)?;
            topic.check()?;
        }
        Ok(())
    }

    pub(crate) fn topology(&self) -> &Topology {
        &self.inner.topology
    }

    /// Whether a group belongs to a stream process.
    pub(crate) fn is_process(&self, group: &str) -> Result<bool> {
        if self.inner.directory.is_none() || self.is_read_only() {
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
    pub(super) fn processes_where(
        &self,
        condition: impl Fn(&Definition) -> bool,
    ) -> Result<Vec<String>> {
        if self.inner.directory.is_none() {
            // The broker at the other end checks its own processes.
            return Ok(Vec::new());
        }
        self.topology().names(self, condition)
    }

    /// Whether no other broker can change the topics. Only stream processes ask this, because they
    /// have a protocol of their own for a cluster.
    pub(crate) fn works_alone(&self) -> bool {
        self.inner.backend.get().is_none()
    }
}
