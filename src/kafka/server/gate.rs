//! The one place that decides what a client may do: by the stored access control lists, and by the
//! program's function.
//!
//! The key of a stored record is an [`Entry`] as JSON, and its value is empty.

use crate::Result;
use crate::broker::Broker;
use crate::broker::partition::Change;
use crate::broker::topic::LOST_ACLS_KEY;
use crate::consumer::table::Table;
use crate::kafka::server::access::{Access, Operation, Resource};
use crate::kafka::server::acl::{Entry, Lists, Verdict};
use crate::kafka::server::stored::StoredTable;
use crate::storage::topic_kind::{ACLS_TOPIC, TopicKind};
use parking_lot::Mutex;
use std::sync::Arc;

pub(crate) type Authorizer = dyn Fn(&Access<'_>) -> bool + Send + Sync;

/// The rules at one moment. A request goes by those that it has begun with.
#[derive(Clone)]
pub(crate) struct Rules {
    pub(crate) lists: Arc<Lists>,
    function: Option<Arc<Authorizer>>,
}

impl Rules {
    pub(crate) fn allow(&self, access: &Access<'_>) -> bool {
        if matches!(access.resource, Resource::Topic(name) if TopicKind::of(name) == TopicKind::Server)
        {
            return false;
        }
        let administration = Access {
            operation: Operation::Alter,
            resource: Resource::Cluster,
            ..*access
        };
        match (self.lists.judge(access), self.function.as_deref()) {
            (Verdict::Allowed, _) | (Verdict::NoList, None) => true,
            (Verdict::NotListed | Verdict::Denied, None) => false,
            (Verdict::NoList | Verdict::NotListed, Some(function)) => ask(function, access),
            // Otherwise a wrong entry could lock out all who can delete it.
            (Verdict::Denied, Some(function)) => function(&administration) && ask(function, access),
        }
    }
}

fn ask(function: &Authorizer, access: &Access<'_>) -> bool {
    let allows = |&operation: &Operation| {
        function(&Access {
            operation,
            ..*access
        })
    };
    match access.operation {
        Operation::Describe | Operation::DescribeConfigs => {
            access.resource.operations().iter().any(allows)
        }
        _ => function(access),
    }
}

pub(crate) struct Gate {
    stored: StoredTable,
    rules: Mutex<Rules>,
}

impl Gate {
    /// Fails if the lists cannot be read, because they may deny something.
    pub(crate) fn open(broker: &Broker, function: Option<Arc<Authorizer>>) -> Result<Self> {
        let lists = Arc::default();
        let gate = Self {
            stored: StoredTable::new(broker, ACLS_TOPIC),
            rules: Mutex::new(Rules { lists, function }),
        };
        let refreshed = gate.refresh();
        refreshed.map_err(|error| error.at("the access control lists"))?;
        Ok(gate)
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules.lock().clone()
    }

    pub(crate) fn set_function(&self, function: Option<Arc<Authorizer>>) {
        self.rules.lock().function = function;
    }

    /// Takes over the changes of the lists. In a cluster, this waits for a leader.
    pub(crate) fn refresh(&self) -> Result<()> {
        self.stored.read_if_changed(|table| {
            let mut lists = Lists::default();
            for (key, _) in table.into_iter().flat_map(<Table>::iter) {
                if key == LOST_ACLS_KEY {
                    bail!(
                        Corrupt,
                        "this directory was detached from its cluster without them. Restore it \
                         together with a backup that has the topic {ACLS_TOPIC}, or delete that \
                         topic and create the lists again before other clients can connect"
                    );
                }
                lists.add(serde_json::from_slice(key).map_err(|error| {
                    error!(Unsupported, "{ACLS_TOPIC} has an unknown entry: {error}")
                })?);
            }
            self.rules.lock().lists = Arc::new(lists);
            Ok(())
        })
    }

    /// Returns when the entries are durable, and apply on this server.
    pub(crate) fn add(&self, entries: &[&Entry]) -> Result<()> {
        self.store(entries, Some(Vec::new()))
    }

    /// The opposite of [`Gate::add`].
    pub(crate) fn remove(&self, entries: &[&Entry]) -> Result<()> {
        self.store(entries, None)
    }

    fn store(&self, entries: &[&Entry], value: Option<Vec<u8>>) -> Result<()> {
        let change = |entry| Change {
            key: serde_json::to_vec(entry).expect("numbers and names fit into JSON"),
            value: value.clone(),
        };
        let changes = Vec::from_iter(entries.iter().map(change));
        self.stored.store(&changes)?;
        self.refresh()
    }
}
