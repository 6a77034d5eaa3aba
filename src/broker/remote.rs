//! A broker without a directory, whose backend has the topics of other processes.

use super::{Backend, Broker, BrokerOptions, Inner};
use crate::broker::topic::Topic;
use crate::storage::log::Shared;
use crate::storage::settings::TopicOptions;
use crate::sys::disk::Lock;
use crate::{Error, Result};
use std::sync::Arc;

impl Broker {
    /// Starts a broker whose topics and groups are those of the backend that `start` returns.
    pub(crate) fn with_remote_backend(
        addresses: &str,
        start: impl FnOnce(&Self) -> Arc<dyn Backend>,
    ) -> Result<Self> {
        let options = BrokerOptions::new();
        // It excludes nobody, but it detects use after a close and in a forked child.
        let lock = Lock::new(format_args!("the connection to {addresses}"), || ());
        let shared = Shared::start(options.shared, Some(lock))?;
        let broker = Self {
            inner: Inner::new(addresses.into(), None, shared, None),
        };
        let backend = start(&broker);
        broker.inner.backend.get_or_init(|| backend.clone());
        broker.inner.topics.set_source(backend)?;
        Ok(broker)
    }

    /// Makes the handle of a topic that the backend has found. It is closed with the broker.
    pub(crate) fn add_remote_topic(
        &self,
        name: &str,
        id: u128,
        options: TopicOptions,
    ) -> Result<Topic> {
        let topic = Topic::remote(name, id, options, &self.inner.shared);
        self.inner.topics.insert(&topic).map(|()| topic)
    }

    /// Lets all handles of a topic fail, because it was deleted.
    pub(crate) fn remove_remote_topic(&self, name: &str, reason: &Error) {
        if let Some(topic) = self.inner.topics.remove(name) {
            topic.disconnect(reason);
        }
    }
}
