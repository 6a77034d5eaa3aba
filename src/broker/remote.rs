//! A broker without a directory, whose backend has the topics of other processes.

use super::{Backend, Broker, BrokerOptions, Inner};
use crate::broker::topic::Topic;
use crate::storage::log::Shared;
use crate::storage::settings::TopicOptions;
use crate::sys::disk::{Directory, File, Lock};
use crate::{Error, Result};
use std::path::{Path, PathBuf};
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
        let directory = Arc::new(NoDirectory(addresses.into()));
        let broker = Self {
            inner: Inner::new(directory, shared, options.offsets_retention),
        };
        let backend = start(&broker);
        broker.inner.backend.get_or_init(|| backend);
        Ok(broker)
    }

    /// Makes the handle of a topic that the backend has found. It is closed with the broker.
    pub(crate) fn add_remote_topic(
        &self,
        name: &str,
        id: u128,
        options: TopicOptions,
    ) -> Result<Topic> {
        let Inner {
            directory, shared, ..
        } = &*self.inner;
        let topic = Topic::remote(name, id, directory.clone(), options, shared);
        self.connect_topic(&topic);
        self.lock_topics()?
            .insert(name.to_owned(), Some(topic.clone()));
        Ok(topic)
    }

    /// Lets all handles of a topic fail, because it was deleted.
    pub(crate) fn remove_remote_topic(&self, name: &str, reason: &Error) {
        let topic = self
            .lock_topics()
            .ok()
            .and_then(|mut topics| topics.remove(name)?);
        if let Some(topic) = topic {
            topic.disconnect(reason);
        }
    }
}

/// Stands in for the directory, so that each call which needs files fails with the same error. Its
/// path is the addresses of the brokers.
#[derive(Debug)]
struct NoDirectory(PathBuf);

impl NoDirectory {
    fn refuse<T>(&self) -> Result<T> {
        let addresses = self.0.display();
        bail!(
            Unsupported,
            "this needs a data directory, and the broker is only connected to {addresses}"
        );
    }
}

impl Directory for NoDirectory {
    fn path(&self) -> &Path {
        &self.0
    }

    fn names(&self) -> Result<Vec<String>> {
        self.refuse()
    }

    fn open(&self, _: &str) -> Result<Arc<dyn File>> {
        self.refuse()
    }

    fn open_read_only(&self, _: &str) -> Result<Arc<dyn File>> {
        self.refuse()
    }

    fn create(&self, _: &str) -> Result<Arc<dyn File>> {
        self.refuse()
    }

    fn rename(&self, _: &str, _: &str) -> Result<()> {
        self.refuse()
    }

    fn remove(&self, _: &str) -> Result<()> {
        self.refuse()
    }

    fn sync(&self) -> Result<()> {
        self.refuse()
    }

    fn open_directory(&self, _: &str) -> Result<Arc<dyn Directory>> {
        self.refuse()
    }

    fn create_directory(&self, _: &str) -> Result<Arc<dyn Directory>> {
        self.refuse()
    }

    fn remove_directory(&self, _: &str) -> Result<()> {
        self.refuse()
    }

    fn lock(&self) -> Result<Lock> {
        self.refuse()
    }
}
