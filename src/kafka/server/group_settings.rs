//! The times that an administrator can set for the members of a group that use KIP-848.
//!
//! The key of a record is the name of the group, and the value is [`GroupSettings`] as JSON. As in
//! Kafka, the settings need no group, and stay when their group is deleted.

use crate::Result;
use crate::broker::Broker;
use crate::broker::partition;
use crate::consumer::table::Table;
use crate::kafka::protocol::configs::{
    Change, DELETE, SET, SOURCE_DEFAULT, SOURCE_GROUP, Type, entry,
};
use crate::kafka::server::codes::Answer;
use crate::kafka::server::stored::StoredTable;
use crate::kafka::server::wire::describe_configs_response::DescribeConfigsResourceResult as Entry;
use crate::storage::topic_kind::GROUP_SETTINGS_TOPIC;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

const SESSION_TIMEOUT: &str = "consumer.session.timeout.ms";
const HEARTBEAT_INTERVAL: &str = "consumer.heartbeat.interval.ms";

/// Kafka's default.
const DEFAULT_SESSION_TIMEOUT_MS: u32 = 45_000;

/// Kafka's default. It must not be much shorter: librdkafka closes the connection if a heartbeat
/// takes longer than this, and so loses the slow commit behind which the heartbeat has waited.
const DEFAULT_HEARTBEAT_INTERVAL_MS: u32 = 5000;

/// The limits of both times.
const MILLIS_MIN: u32 = 100;
const MILLIS_MAX: u32 = 1_800_000;

/// The most groups that can have settings.
pub(crate) const GROUPS_MAX: usize = 100_000;

/// The settings of one group. `None` stands for the default.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct GroupSettings {
    session_timeout_ms: Option<u32>,
    heartbeat_interval_ms: Option<u32>,
}

impl GroupSettings {
    /// A member is removed after this time without a heartbeat.
    pub(crate) fn session_timeout(self) -> Duration {
        let millis = self
            .session_timeout_ms
            .unwrap_or(DEFAULT_SESSION_TIMEOUT_MS);
        Duration::from_millis(millis.into())
    }

    /// The time between two heartbeats. A member hears of a change in its group no sooner.
    pub(crate) fn heartbeat_interval(self) -> Duration {
        let millis = self
            .heartbeat_interval_ms
            .unwrap_or(DEFAULT_HEARTBEAT_INTERVAL_MS);
        Duration::from_millis(millis.into())
    }

    pub(crate) fn describe(self) -> Vec<Entry> {
        let describe = |name, value: Duration, own: Option<u32>| {
            let source = own.map_or(SOURCE_DEFAULT, |_| SOURCE_GROUP);
            entry(name, Type::Int, value.as_millis().to_string(), source)
        };
        vec![
            describe(
                HEARTBEAT_INTERVAL,
                self.heartbeat_interval(),
                self.heartbeat_interval_ms,
            ),
            describe(
                SESSION_TIMEOUT,
                self.session_timeout(),
                self.session_timeout_ms,
            ),
        ]
    }

    /// These settings after the operations of IncrementalAlterConfigs.
    pub(crate) fn with(mut self, changes: &[Change<'_>]) -> Answer<Self> {
        for &(operation, name, value) in changes {
            let setting = match name {
                SESSION_TIMEOUT => &mut self.session_timeout_ms,
                HEARTBEAT_INTERVAL => &mut self.heartbeat_interval_ms,
                _ => refuse!(
                    INVALID_CONFIG,
                    "expected {SESSION_TIMEOUT} or {HEARTBEAT_INTERVAL}, found {name}"
                ),
            };
            let millis = value.and_then(|text| text.trim().parse().ok());
            *setting = match (operation, millis) {
                (DELETE, _) => None,
                (SET, Some(MILLIS_MIN..=MILLIS_MAX)) => millis,
                _ => refuse!(
                    INVALID_CONFIG,
                    "{name} can only be set to a number from {MILLIS_MIN} to {MILLIS_MAX}"
                ),
            };
        }
        if self.heartbeat_interval() >= self.session_timeout() {
            refuse!(
                INVALID_CONFIG,
                "{HEARTBEAT_INTERVAL} must be less than {SESSION_TIMEOUT}"
            );
        }
        Ok(self)
    }
}

/// The settings of all groups.
pub(crate) struct GroupSettingsStore {
    table: StoredTable,
    /// Held during a change, so that concurrent changes through this server are not lost.
    changing: Mutex<()>,
}

impl GroupSettingsStore {
    pub(crate) fn new(broker: &Broker) -> Self {
        Self {
            table: StoredTable::new(broker, GROUP_SETTINGS_TOPIC),
            changing: Mutex::default(),
        }
    }

    pub(crate) fn get(&self, group: &str) -> Result<GroupSettings> {
        let find = |table: &Table| serde_json::from_slice(table.latest(group)?).ok();
        Ok(self.table.read(find)?.flatten().unwrap_or_default())
    }

    /// The names of the groups that have settings.
    pub(crate) fn groups(&self) -> Result<Vec<Arc<str>>> {
        let names = |table: &Table| {
            let keys = table.iter().map(|(key, _)| String::from_utf8_lossy(key));
            keys.map(Arc::from).collect()
        };
        Ok(self.table.read(names)?.unwrap_or_default())
    }

    /// Blocks until the result of `change` is stored.
    pub(crate) fn alter(
        &self,
        group: &str,
        change: impl FnOnce(GroupSettings) -> Answer<GroupSettings>,
    ) -> Answer<()> {
        let _changing = self.changing.lock();
        let old = self.get(group)?;
        let new = change(old)?;
        if new == old {
            return Ok(());
        }
        let defaults = GroupSettings::default();
        if old == defaults && self.table.read(Table::len)? >= Some(GROUPS_MAX) {
            refuse!(
                POLICY_VIOLATION,
                "at most {GROUPS_MAX} groups can have settings"
            );
        }
        let value = serde_json::to_vec(&new).expect("numbers fit into JSON");
        self.table.store(&[partition::Change {
            key: group.into(),
            value: (new != defaults).then_some(value),
        }])?;
        Ok(())
    }
}
