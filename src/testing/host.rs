//! The simulated computer of one broker: its disk, its address, and what runs on it.

use crate::Result;
use crate::broker::Broker;
#[cfg(feature = "cluster")]
use crate::cluster::{Cluster, MemoryNetwork};
use crate::kafka::server::{KafkaOptions, KafkaServer};
use crate::sys::clock::Clock;
use crate::sys::disk::SimDisk;
use std::net::{SocketAddr, TcpListener, TcpStream};

/// A broker of a cluster refuses records while its disk has less free space than this.
const RESERVED_BYTES: u64 = 256 << 20;

/// What all hosts have in common.
pub(super) struct Setup {
    broker_count: u32,
    server: KafkaOptions,
    pub(super) clock: Clock,
    #[cfg(feature = "cluster")]
    network: MemoryNetwork,
}

impl Setup {
    pub(super) fn new(broker_count: u32, server: KafkaOptions) -> Result<Self> {
        if broker_count > 1 && !cfg!(feature = "cluster") {
            bail!(Unsupported, "several brokers need the feature `cluster`");
        }
        server.check()?;
        Ok(Self {
            broker_count,
            server,
            clock: Clock::movable(),
            #[cfg(feature = "cluster")]
            network: MemoryNetwork::new(),
        })
    }

    /// `None` for a broker that works alone.
    #[cfg(feature = "cluster")]
    fn cluster(&self, number: u32) -> Option<Cluster> {
        (self.broker_count > 1).then(|| {
            let address = number.to_string();
            Cluster::new(number, &address, self.network.transport(&address))
                .peers((1..=self.broker_count).map(|peer| peer.to_string()))
                .reserved_bytes(RESERVED_BYTES)
        })
    }
}

pub(super) struct Host {
    pub(super) number: u32,
    /// The port is 0 until the broker has started for the first time.
    pub(super) address: SocketAddr,
    disk: SimDisk,
    running: Option<Running>,
    /// While the broker is stopped, this connection keeps the system from giving its port to
    /// another socket. Unlike a listener, it lets clients be refused.
    placeholder: Option<[TcpStream; 2]>,
}

struct Running {
    server: KafkaServer,
    broker: Broker,
    #[cfg(feature = "cluster")]
    cluster: Option<Cluster>,
}

impl Host {
    pub(super) fn new(number: u32, address: SocketAddr) -> Self {
        Self {
            number,
            address,
            disk: SimDisk::new(fastrand::u64(..)),
            running: None,
            placeholder: None,
        }
    }

    /// `None` while the broker is stopped.
    pub(super) fn broker(&self) -> Option<&Broker> {
        Some(&self.running.as_ref()?.broker)
    }

    /// Starts the broker, unless it is running.
    pub(super) fn start(&mut self, setup: &Setup) -> Result<()> {
        if self.running.is_some() {
            return Ok(());
        }
        let options = Broker::options().clock(setup.clock.clone());
        #[cfg(feature = "cluster")]
        let cluster = setup.cluster(self.number);
        #[cfg(feature = "cluster")]
        let options = cluster
            .iter()
            .cloned()
            .fold(options, |all, it| all.cluster(it));
        let broker = options.open_in(self.disk.root())?;
        let server = setup.server.clone().bind(&broker, self.address)?;
        self.placeholder = None;
        self.address = server.address();
        self.running = Some(Running {
            server,
            broker,
            #[cfg(feature = "cluster")]
            cluster,
        });
        Ok(())
    }

    pub(super) fn stop(&mut self) -> Result<()> {
        #[cfg(feature = "cluster")]
        if let Some(cluster) = self.cluster() {
            cluster.hand_over()?;
        }
        let Running { server, broker, .. } = self.take_running()?;
        self.close_port(server);
        broker.close()
    }

    pub(super) fn cut_power(&mut self) -> Result<()> {
        let Running { server, broker, .. } = self.take_running()?;
        // From now on, the broker can acknowledge nothing that the copy lacks.
        self.disk.stop_after(0);
        self.disk = self.disk.after_power_cut();
        self.close_port(server);
        // This fails on the stopped disk, and still ends the broker's threads.
        let _ = broker.close();
        Ok(())
    }

    fn take_running(&mut self) -> Result<Running> {
        let stopped = || error!(InvalidInput, "broker {} is stopped already", self.number);
        self.running.take().ok_or_else(stopped)
    }

    fn close_port(&mut self, server: KafkaServer) {
        drop(server);
        let connect =
            |listener: TcpListener| Ok([TcpStream::connect(self.address)?, listener.accept()?.0]);
        // Without it, a restart only fails if somebody takes the port meanwhile.
        self.placeholder = TcpListener::bind(self.address).and_then(connect).ok();
    }

    pub(super) fn fill_disk(&self, setup: &Setup) {
        // Raft goes on in the reserved space, as it does on a real disk.
        let left = match setup.broker_count {
            1 => 0,
            _ => RESERVED_BYTES / 2,
        };
        self.disk.set_budget(self.disk.used_bytes() + left);
    }

    pub(super) fn free_disk(&self) {
        self.disk.set_budget(u64::MAX);
    }
}

#[cfg(feature = "cluster")]
impl Host {
    fn cluster(&self) -> Option<&Cluster> {
        self.running.as_ref()?.cluster.as_ref()
    }

    pub(super) fn keep_leader(&self, shard: u32) -> Result<()> {
        self.cluster().map_or(Ok(()), |it| it.keep_leader(shard))
    }

    pub(super) fn hand_shard_over(&self, shard: u32, stopped: &[u32]) -> Result<()> {
        let stopped = stopped.iter().copied().collect();
        (self.cluster()).map_or(Ok(()), |it| it.hand_shard_over(shard, stopped))
    }
}

/// A broker that works alone has no shards.
#[cfg(not(feature = "cluster"))]
impl Host {
    pub(super) fn keep_leader(&self, _: u32) -> Result<()> {
        Ok(())
    }

    pub(super) fn hand_shard_over(&self, _: u32, _: &[u32]) -> Result<()> {
        Ok(())
    }
}
