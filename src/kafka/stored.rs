//! The server's own tables, which are compacted topics that no client can see or use.
//!
//! So they survive a restart, and all brokers of a cluster have them.

use crate::broker::Broker;
use crate::error::unless;
use crate::partition::Partition;
use crate::settings::{Compaction, TopicOptions};
use crate::table::Table;
use crate::topic::USERS_TOPIC;
use crate::{ErrorKind, Result};
use parking_lot::Mutex;
use std::time::Duration;

pub(crate) const GROUP_SETTINGS_TOPIC: &str = "__kafka_group_settings";

pub(crate) fn is_server_topic(name: &str) -> bool {
    // Some file systems ignore the case of letters.
    [USERS_TOPIC, GROUP_SETTINGS_TOPIC]
        .iter()
        .any(|it| name.eq_ignore_ascii_case(it))
}

/// One such table. Its topic is created by the first write.
pub(crate) struct StoredTable {
    broker: Broker,
    name: &'static str,
    /// The content of the topic, with its id.
    loaded: Mutex<Option<(u128, Table)>>,
}

impl StoredTable {
    pub(crate) fn new(broker: &Broker, name: &'static str) -> Self {
        Self {
            broker: broker.clone(),
            name,
            loaded: Mutex::default(),
        }
    }

    /// The partition to which changes are appended.
    pub(crate) fn partition(&self) -> Result<Partition> {
        let compaction = Compaction::ByKey(Duration::from_secs(86_400));
        let options = TopicOptions::new().compaction(compaction);
        self.broker.ensure_topic(self.name, options)?.partition(0)
    }

    /// Brings the table up to date and reads it. `None` if nothing was ever written.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&Table) -> T) -> Result<Option<T>> {
        let Some(topic) = unless(ErrorKind::NotFound, self.broker.topic(self.name))? else {
            return Ok(None);
        };
        let mut loaded = self.loaded.lock();
        let table = match &mut *loaded {
            Some((id, table)) if *id == topic.id() => table,
            other => &mut other.insert((topic.id(), Table::open(&topic)?)).1,
        };
        table.update()?;
        Ok(Some(read(table)))
    }
}
