//! A transport between brokers in one process.

use crate::Result;
use crate::cluster::transport::{Inbox, Lane, Transport};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A network in the memory of one process, for tests.
///
/// Clones share the network.
///
/// ```
/// use annals::cluster::{Cluster, MemoryNetwork};
/// use annals::{BrokerOptions, Record, TopicOptions};
/// use std::thread;
///
/// let network = MemoryNetwork::new();
/// let open = |number: u32| {
///     let transport = network.transport(&number.to_string());
///     let cluster = Cluster::new(number, number.to_string(), transport).peers(["1", "2", "3"]);
///     BrokerOptions::new().cluster(cluster).open_in_memory()
/// };
/// let brokers = thread::scope(|scope| {
///     let threads = [1, 2, 3].map(|number| scope.spawn(move || open(number)));
///     threads.map(|thread| thread.join().unwrap())
/// });
/// let [one, two, three] = brokers.map(Result::unwrap);
/// let orders = one.create_topic("orders", TopicOptions::new())?;
/// orders.partition(0)?.append([Record::new("42")]).wait()?;
/// # drop((two, three));
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryNetwork {
    inboxes: Arc<Mutex<BTreeMap<String, Inbox>>>,
}

impl MemoryNetwork {
    /// A network without brokers.
    ///
    #[doc = example!()]
    /// # use annals::cluster::*;
    /// let network = MemoryNetwork::new();
    /// let one = Cluster::new(1, "one", network.transport("one")).peers(["two"]);
    /// let two = Cluster::new(2, "two", network.transport("two")).peers(["one"]);
    #[doc = example!(end)]
    pub fn new() -> Self {
        Self::default()
    }

    /// The transport for the broker at `address`, which can be any text.
    ///
    #[doc = example!(cluster)]
    /// let same_address = Cluster::new(2, "one", network.transport("one"));
    /// let opened = Broker::options().cluster(same_address).open_in_memory();
    /// assert_eq!(opened.unwrap_err().kind(), ErrorKind::AlreadyExists);
    #[doc = example!(end)]
    pub fn transport(&self, address: &str) -> impl Transport + use<> {
        MemoryTransport {
            network: self.clone(),
            address: address.to_owned(),
        }
    }
}

#[derive(Debug)]
struct MemoryTransport {
    network: MemoryNetwork,
    address: String,
}

impl Transport for MemoryTransport {
    fn start(&self, inbox: Inbox) -> Result<()> {
        let mut inboxes = self.network.inboxes.lock();
        if inboxes.contains_key(&self.address) {
            bail!(AlreadyExists, "the address {} is in use", self.address);
        }
        inboxes.insert(self.address.clone(), inbox);
        Ok(())
    }

    fn send(&self, to: &str, _: Lane, frame: Vec<u8>) {
        let inbox = self.network.inboxes.lock().get(to).cloned();
        if let Some(inbox) = inbox {
            inbox.deliver(&self.address, frame);
        }
    }

    fn close(&self) {
        self.network.inboxes.lock().remove(&self.address);
    }
}
