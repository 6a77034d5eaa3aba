//! Brokers of a cluster as threads of this process, with simulated disks and a network in memory.

use crate::support::wait::wait_for;
use annals::cluster::{Cluster, Inbox, Lane, MemoryNetwork, Transport};
use annals::disk::SimDisk;
use annals::{Broker, BrokerOptions, ErrorKind, Result};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

/// A broker with what is needed to open it again.
pub(crate) struct Server {
    pub(crate) number: u32,
    pub(crate) disk: SimDisk,
    pub(crate) cluster: Cluster,
    pub(crate) broker: Broker,
    /// The others hear nothing of this broker.
    pub(crate) is_silent: Arc<AtomicBool>,
    /// The frames that this broker has tried to send while it was silent.
    pub(crate) lost_count: Arc<AtomicU64>,
}

#[derive(Debug)]
struct Wire<T> {
    transport: T,
    is_silent: Arc<AtomicBool>,
    lost_count: Arc<AtomicU64>,
}

impl<T: Transport> Transport for Wire<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.transport.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if self.is_silent.load(Ordering::Relaxed) {
            self.lost_count.fetch_add(1, Ordering::Relaxed);
        } else {
            self.transport.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.transport.close();
    }
}

pub(crate) fn open(network: &MemoryNetwork, number: u32, disk: SimDisk) -> Server {
    open_at(network, number, &number.to_string(), &["1", "2", "3"], disk)
}

pub(crate) fn open_at(
    network: &MemoryNetwork,
    number: u32,
    address: &str,
    peers: &[&str],
    disk: SimDisk,
) -> Server {
    let is_silent = Arc::<AtomicBool>::default();
    let lost_count = Arc::<AtomicU64>::default();
    let opened = wait_for("free address", || {
        let transport = Wire {
            transport: network.transport(address),
            is_silent: is_silent.clone(),
            lost_count: lost_count.clone(),
        };
        let cluster = Cluster::new(number, address, transport).peers(peers.iter().copied());
        match BrokerOptions::new()
            .cluster(cluster.clone())
            .open_in(disk.root())
        {
            // The threads of a broker that was dropped a moment ago still use it.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
            broker => Some((
                cluster,
                broker.unwrap_or_else(|error| panic!("broker {number}: {error}")),
            )),
        }
    });
    Server {
        number,
        disk,
        cluster: opened.0,
        broker: opened.1,
        is_silent,
        lost_count,
    }
}

/// Opens three brokers at the same time.
pub(crate) fn open_all(network: &MemoryNetwork, disks: [SimDisk; 3]) -> Vec<Server> {
    thread::scope(|scope| {
        let threads: Vec<_> = (1..)
            .zip(disks)
            .map(|(number, disk)| scope.spawn(move || open(network, number, disk)))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// A new cluster in which any one broker may fail.
pub(crate) fn three() -> (MemoryNetwork, Vec<Server>) {
    let network = MemoryNetwork::new();
    let servers = open_all(&network, [1, 2, 3].map(SimDisk::new));
    (network, servers)
}

pub(crate) fn values(broker: &Broker, topic: &str) -> Vec<String> {
    let Ok(topic) = broker.topic(topic) else {
        return Vec::new();
    };
    let mut values = Vec::new();
    for partition in 0..topic.partition_count() {
        let log = topic.partition(partition).unwrap();
        for records in log.read(log.log_start_offset()) {
            values.extend(
                records
                    .unwrap()
                    .iter()
                    .map(|record| String::from_utf8(record.value().to_vec()).unwrap()),
            );
        }
    }
    values
}
