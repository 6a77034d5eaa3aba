//! The brokers of a history, with their disks and their network.

use crate::features::{Feature, Mode};
use crate::support::delay::let_last;
use crate::support::wait::wait_within;
use annals::cluster::{Cluster, Inbox, Lane, MemoryNetwork, Transport};
use annals::disk::SimDisk;
use annals::kafka::{KafkaOptions, KafkaServer, MissingTopics};
use annals::{Broker, BrokerOptions, Clock, ErrorKind, Maintenance, Result};
use parking_lot::Mutex;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::thread;
use std::time::Duration;

/// Longer than anything takes on a busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The index of the broker that the program has opened, or is connected to.
pub const HOME: usize = 0;

pub struct Site {
    mode: Mode,
    options: BrokerOptions,
    /// Each start of a broker needs a seed of its own.
    next_seed: AtomicU64,
    /// The number that the broker at `HOME` has in a cluster.
    home_number: u32,
    network: Mutex<MemoryNetwork>,
    servers: Vec<Mutex<Option<Server>>>,
    proxy: Option<Proxy>,
}

struct Server {
    disk: SimDisk,
    broker: Broker,
    cluster: Option<Cluster>,
    /// Started when a client first asks for its address.
    kafka: Option<KafkaServer>,
    /// The other brokers hear nothing of this one.
    is_silent: Arc<AtomicBool>,
}

impl Site {
    pub fn new(mode: Mode, seed: u64, clock: &Clock, disk_bytes_max: Option<u64>) -> Self {
        let mut options = Broker::options()
            .clock(clock.clone())
            .maintenance(Maintenance::Manual);
        if let Some(bytes) = disk_bytes_max {
            options = options.disk_bytes_max(bytes);
        }
        let server_count = if mode == Mode::Cluster { 3 } else { 1 };
        let site = Self {
            mode,
            options,
            next_seed: AtomicU64::new(seed.wrapping_mul(1000)),
            home_number: (seed % 3) as u32 + 1,
            network: Mutex::default(),
            servers: (0..server_count).map(|_| Mutex::default()).collect(),
            proxy: (mode == Mode::Connected).then(Proxy::new),
        };
        site.open_all(site.new_disk());
        site
    }

    pub fn new_disk(&self) -> SimDisk {
        SimDisk::new(self.next_seed.fetch_add(1, SeqCst))
    }

    /// The options for a broker that works alone.
    pub fn options(&self) -> BrokerOptions {
        let seed = self.next_seed.fetch_add(1, SeqCst);
        self.options.clone().seed(seed)
    }

    pub fn server_count(&self) -> usize {
        self.servers.len()
    }

    fn with<T>(&self, index: usize, call: impl FnOnce(&mut Server) -> T) -> T {
        call(self.servers[index].lock().as_mut().expect("it is running"))
    }

    pub fn broker(&self, index: usize) -> Broker {
        self.with(index, |server| server.broker.clone())
    }

    pub fn disk(&self, index: usize) -> SimDisk {
        self.with(index, |server| server.disk.clone())
    }

    /// The broker that a program gets as it starts.
    pub fn start_program(&self) -> Broker {
        match self.mode {
            Mode::Connected => Broker::connect(self.kafka_address().to_string()).unwrap(),
            Mode::Directory | Mode::Cluster => self.broker(HOME),
        }
    }

    /// In a cluster, the broker at this address forwards to the leaders.
    pub fn kafka_address(&self) -> SocketAddr {
        match &self.proxy {
            Some(proxy) => proxy.address,
            None => self.with(HOME, |server| self.serve(server)),
        }
    }

    fn serve(&self, server: &mut Server) -> SocketAddr {
        let mut options = KafkaOptions::new().missing_topics(MissingTopics::Refuse);
        if let Some(proxy) = &self.proxy {
            options = options.advertise(proxy.address.to_string());
        }
        let bind = || options.bind(&server.broker, "127.0.0.1:0").unwrap();
        server.kafka.get_or_insert_with(bind).address()
    }

    pub fn maintain(&self) {
        for server in &self.servers {
            if let Some(server) = &*server.lock() {
                server.broker.maintain();
            }
        }
    }

    /// Opens the broker at `HOME` on a disk, and the others on empty ones.
    pub fn open_all(&self, disk: SimDisk) {
        *self.network.lock() = MemoryNetwork::new();
        thread::scope(|scope| {
            for index in 1..self.servers.len() {
                scope.spawn(move || self.open(index, self.new_disk()));
            }
            self.open(HOME, disk);
        });
        self.wait_for_replicas();
    }

    /// Waits until any one broker of a cluster may fail.
    pub fn wait_for_replicas(&self) {
        if let Some(cluster) = self.with(HOME, |server| server.cluster.clone()) {
            wait_within(TIMEOUT, "three replicas", || {
                (cluster.describe().ok()?.tolerated_failures() == 1).then_some(())
            });
        }
    }

    fn number(&self, index: usize) -> u32 {
        (self.home_number - 1 + index as u32) % 3 + 1
    }

    pub fn open(&self, index: usize, disk: SimDisk) {
        let is_silent = Arc::<AtomicBool>::default();
        let mut server = wait_within(TIMEOUT, "the address", || {
            let cluster = (self.mode == Mode::Cluster).then(|| {
                let address = self.number(index).to_string();
                let link = Link(self.network.lock().transport(&address), is_silent.clone());
                Cluster::new(self.number(index), address, link)
                    .peers(["1", "2", "3"])
                    .round_trip_max(Duration::from_millis(60))
                    .reserved_bytes(0)
            });
            let mut options = self.options();
            if let Some(cluster) = &cluster {
                options = options.cluster(cluster.clone());
            }
            match options.open_in(disk.root()) {
                // The threads of the last broker still have the address.
                Err(error) if error.kind() == ErrorKind::AlreadyExists => None,
                broker => Some(Server {
                    disk: disk.clone(),
                    broker: broker.unwrap(),
                    cluster,
                    kafka: None,
                    is_silent: is_silent.clone(),
                }),
            }
        });
        if let Some(proxy) = &self.proxy {
            *proxy.state.target.lock() = Some(self.serve(&mut server));
        }
        *self.servers[index].lock() = Some(server);
    }

    /// Ends a broker by `Kill`, `PowerCut` or `Restart`. Returns its disk, and what `close` has
    /// said in the last case.
    pub fn stop(&self, index: usize, how: Feature) -> (SimDisk, Result<()>) {
        let mut server = self.servers[index].lock().take().expect("it is running");
        if let Some(proxy) = &self.proxy {
            *proxy.state.target.lock() = None;
        }
        if how == Feature::Restart {
            server.kafka = None;
            return (server.disk, server.broker.close());
        }
        server.is_silent.store(true, SeqCst);
        server.disk.stop_after(0);
        let disk = match how {
            Feature::Kill => server.disk.after_kill(),
            _ => server.disk.after_power_cut(),
        };
        // Its disk and its network are gone, so this only ends its threads.
        let _ = server.broker.close();
        (disk, Ok(()))
    }

    pub fn stop_all(&self) {
        thread::scope(|scope| {
            for index in 0..self.servers.len() {
                if self.servers[index].lock().is_some() {
                    scope.spawn(move || self.stop(index, Feature::Kill));
                }
            }
        });
    }

    /// Cuts off the leader of the catalog or of a shard, until another broker has taken over.
    pub fn depose_leader(&self, choice: usize) {
        let leader_at = |index| {
            let cluster = self.with(index, |server| server.cluster.clone()).unwrap();
            let description = cluster.describe().ok()?;
            let shards = Vec::from_iter(description.all_shards());
            shards[choice % shards.len()].leader
        };
        let old = wait_within(TIMEOUT, "a leader", || leader_at(HOME));
        let index = (0..3).find(|it| self.number(*it) == old).unwrap();
        self.with(index, |server| server.is_silent.store(true, SeqCst));
        wait_within(TIMEOUT, "a new leader", || {
            leader_at((index + 1) % 3).filter(|new| *new != old)
        });
        self.with(index, |server| server.is_silent.store(false, SeqCst));
    }

    /// Cancels the loss of a response that has not come.
    pub fn lose_no_response(&self) {
        if let Some(proxy) = &self.proxy {
            proxy.state.countdown.store(0, SeqCst);
        }
    }

    /// Loses the next response of the server but `skipped` ones.
    pub fn lose_response(&self, skipped: u64) {
        if let Some(proxy) = &self.proxy {
            proxy.state.countdown.store(skipped + 1, SeqCst);
        }
    }

    /// Loses for a moment all that a broker sends to the others of its cluster.
    pub fn lose_messages(&self, index: usize) {
        self.with(index, |server| server.is_silent.store(true, SeqCst));
        let_last(Duration::from_millis(20));
        self.with(index, |server| server.is_silent.store(false, SeqCst));
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.stop_all();
    }
}

#[derive(Debug)]
struct Link<T>(T, Arc<AtomicBool>);

impl<T: Transport> Transport for Link<T> {
    fn start(&self, inbox: Inbox) -> Result<()> {
        self.0.start(inbox)
    }

    fn send(&self, to: &str, lane: Lane, frame: Vec<u8>) {
        if !self.1.load(SeqCst) {
            self.0.send(to, lane, frame);
        }
    }

    fn close(&self) {
        self.0.close();
    }
}

/// Keeps one address across the restarts of the server, and loses responses.
struct Proxy {
    address: SocketAddr,
    state: Arc<ProxyState>,
}

#[derive(Default)]
struct ProxyState {
    /// Responses of any other server are lost.
    target: Mutex<Option<SocketAddr>>,
    /// The response that brings this from 1 to 0 is lost, and its connection is closed.
    countdown: AtomicU64,
    is_closed: AtomicBool,
}

impl Proxy {
    fn new() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::<ProxyState>::default();
        let shared = state.clone();
        thread::spawn(move || {
            let clients = listener.incoming().flatten();
            for client in clients.take_while(|_| !shared.is_closed.load(SeqCst)) {
                let state = shared.clone();
                thread::spawn(move || state.forward(&client));
            }
        });
        Self { address, state }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.is_closed.store(true, SeqCst);
        let _ = TcpStream::connect(self.address);
    }
}

impl ProxyState {
    fn forward(&self, mut client: &TcpStream) -> io::Result<()> {
        let target = (*self.target.lock()).ok_or(io::ErrorKind::NotConnected)?;
        let server = TcpStream::connect(target)?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        thread::scope(|scope| {
            let mut requests = client;
            let server = &server;
            scope.spawn(move || {
                let _ = io::copy(&mut requests, &mut &*server);
                server.shutdown(Shutdown::Both)
            });
            while let Ok(frame) = read_frame(server)
                && self
                    .countdown
                    .fetch_update(SeqCst, SeqCst, |it| it.checked_sub(1))
                    != Ok(1)
                && *self.target.lock() == Some(target)
                && client.write_all(&frame).is_ok()
            {}
            client.shutdown(Shutdown::Both)
        })
    }
}

/// A request or a response of Kafka's protocol, with its length.
pub fn read_frame(mut socket: &TcpStream) -> io::Result<Vec<u8>> {
    let mut len = [0; 4];
    socket.read_exact(&mut len)?;
    let mut frame = len.to_vec();
    frame.resize(4 + u32::from_be_bytes(len) as usize, 0);
    socket.read_exact(&mut frame[4..])?;
    Ok(frame)
}
