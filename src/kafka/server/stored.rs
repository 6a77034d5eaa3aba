//! The server's own tables, which are compacted topics that no client can see or use.
//!
//! So they survive a restart, and all brokers of a cluster have them.

use crate::broker::Broker;
use crate::broker::partition::{Change, Form, StateLog};
use crate::broker::topic::is_for_security;
use crate::consumer::table::Table;
use crate::error::unless;
use crate::storage::settings::{Compaction, TopicOptions};
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::time::Duration;

/// One such table. Its topic is created by the first write.
pub(crate) struct StoredTable {
    broker: Broker,
    name: &'static str,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The content of the topic, with its id.
    loaded: Option<(u128, Table)>,
    /// The topic was looked for on the disk. It can only come through the broker afterwards.
    has_searched: bool,
    /// The id and the progress of the table that [`StoredTable::read_if_changed`] has last passed on.
    seen: Option<(u128, u64)>,
}

impl StoredTable {
    pub(crate) fn new(broker: &Broker, name: &'static str) -> Self {
        Self {
            broker: broker.clone(),
            name,
            state: Mutex::default(),
        }
    }

    /// As [`StateLog::append`], and blocks until the changes are durable.
    pub(crate) fn store(&self, changes: &[Change]) -> Result<()> {
        let _overdraft = is_for_security(self.name).then(|| self.broker.overdraw_space());
        if changes.is_empty() {
            return Ok(());
        }
        let compaction = Compaction::ByKey(Duration::from_secs(86_400));
        let options = TopicOptions::new().compaction(compaction);
        let partition = self.broker.ensure_topic(self.name, options)?.partition(0)?;
        let mut log = StateLog::open(partition, Form::Plain)?;
        log.append(changes)?;
        log.sync()
    }

    /// Brings the table up to date and reads it. `None` if nothing was ever written.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Table) -> T) -> Result<Option<T>> {
        let mut state = self.state.lock();
        self.update(&mut state)?;
        Ok(state.loaded.as_ref().map(|(_, table)| read(table)))
    }

    /// Like [`StoredTable::read`], unless the table is as it was when this has last succeeded.
    pub(crate) fn read_if_changed(
        &self,
        read: impl FnOnce(Option<&Table>) -> Result<()>,
    ) -> Result<()> {
        let mut state = self.state.lock();
        self.update(&mut state)?;
        let loaded = state.loaded.as_ref();
        let version = loaded.map(|(id, table)| (*id, table.progress()));
        if version != state.seen {
            read(loaded.map(|(_, table)| table))?;
            state.seen = version;
        }
        Ok(())
    }

    fn update(&self, state: &mut State) -> Result<()> {
        let mut topic = None;
        if !state.has_searched || self.broker.is_topic_open(self.name)? {
            topic = unless(ErrorKind::NotFound, self.broker.topic(self.name))?;
            state.has_searched = true;
        }
        match (topic, &mut state.loaded) {
            (None, loaded) => *loaded = None,
            (Some(topic), Some((id, table))) if *id == topic.id() => table.update()?,
            (Some(topic), loaded) => *loaded = Some((topic.id(), Table::open(&topic)?)),
        }
        Ok(())
    }
}
