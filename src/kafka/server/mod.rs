//! The server for Kafka's clients: its listeners, and the threads of the connections.

// The modules from top to bottom. Each uses only those below it.
//
//     mod           the listeners and the threads
//     connection    one socket: frames in, frames out, and their timeouts
//     apis          the table of API keys, and a request on its way to a response
//     transactions  groups  offsets  heartbeats  classic
//     produce  fetch  metadata  topics  replicas  configs  sasl  acls  unconfigured
//                   one `async fn` for each API. They know no socket and need no runtime
//     coordination  the way of such a function to the coordinator of the groups
//     quotas        what such a function claims before it makes something grow
//     call          what such a function can use: the broker, the client, permissions, a timeout
//     leaders  options  gate  ledger  users  group_settings  topic_settings  faults
//     stored  listener  acl  access  tls  memory  partition_lists  error_codes  socket  gaps  stats
//     shares

mod access;
mod acl;
mod acls;
mod apis;
mod call;
mod classic;
mod configs;
mod connection;
mod coordination;
mod error_codes;
#[cfg(feature = "testing")]
mod faults;
mod fetch;
mod gaps;
mod gate;
mod group_settings;
mod groups;
mod heartbeats;
mod leaders;
mod ledger;
mod listener;
mod memory;
mod metadata;
mod offsets;
mod offsets_topic;
mod options;
mod partition_lists;
mod produce;
mod quotas;
mod replicas;
mod sasl;
mod shares;
mod socket;
#[cfg_attr(
    not(feature = "http"),
    allow(dead_code, reason = "only metrics read them")
)]
mod stats;
mod stored;
mod tls;
mod topic_settings;
mod topics;
mod transactions;
mod unconfigured;
mod users;

use crate::kafka::protocol::{codes, scram, wire};

pub use access::{Access, Operation, Resource};
#[cfg(fuzzing)]
pub use apis::DirectConnection;
#[cfg(feature = "testing")]
pub(crate) use apis::request_names;
#[cfg(feature = "testing")]
pub(crate) use faults::Faults;
#[cfg(feature = "testing")]
pub use faults::RequestFault;
pub use listener::Listener;
pub use options::{KafkaOptions, MissingTopics};
#[cfg(feature = "http")]
pub(crate) use stats::{Figures, Stats};
pub use tls::ServerTls;

use crate::broker::Broker;
use crate::kafka::server::call::{CLOSE_TIMEOUT, Service, Session};
use crate::kafka::server::listener::{Port, advertisement};
use crate::kafka::server::shares::{Principal, Shares, shorten};
use crate::{Error, ErrorKind, Result};
use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, JoinHandle, Thread};
use std::time::{Duration, Instant};

/// Only the part of a stack that is used takes memory.
const STACK_BYTES: usize = 512 << 10;

/// The pause after `accept` has failed, for example because no file descriptor is left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Connections that cannot be served are reported at most once in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How long a new connection waits for the end of the one that was closed for it.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);

/// How often a server takes over what other servers have stored.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Serves a broker to Kafka's clients, until it is dropped.
///
/// It has a thread for each port and each connection, and up to three more. It keeps the broker
/// open. Dropping it closes the ports, answers the requests that have begun, and closes the
/// connections. It gives up on requests that take more than five seconds, and at once on fetches
/// and members that wait for other clients.
///
/// ```
/// use annals::{Broker, kafka::KafkaServer};
///
/// let broker = Broker::options().open_in_memory()?;
/// // Port 0 takes any free port, so that tests can run side by side.
/// let server = KafkaServer::bind(&broker, "127.0.0.1:0")?;
/// let bootstrap_servers = server.address().to_string();
/// # assert!(std::net::TcpStream::connect(bootstrap_servers).is_ok());
/// # Ok::<(), annals::Error>(())
/// ```
#[must_use = "the server stops when it is dropped"]
pub struct KafkaServer {
    /// The first one is that of `bind`.
    ports: Vec<Arc<Port>>,
    connections: Arc<Connections>,
    /// In the order of the ports.
    acceptors: Vec<JoinHandle<()>>,
    refreshers: Vec<Refresher>,
}

/// A thread that keeps one of the stored tables up to date, until this is dropped.
struct Refresher {
    stop: Sender<()>,
    has_ended: Receiver<()>,
}

type Work = fn(&Service) -> Result<()>;

impl Refresher {
    /// `store` and `refresh` are called in turns, and `store` is called last.
    fn start(
        service: &Arc<Service>,
        what: &'static str,
        store: Work,
        refresh: Work,
    ) -> Result<Self> {
        let (stop, stopped) = crossbeam_channel::bounded(0);
        let (end, has_ended) = crossbeam_channel::bounded(0);
        let service = service.clone();
        let repeat = move || {
            let mut is_failing = false;
            while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let result = store(&service).and_then(|()| refresh(&service));
                let error = result.err().filter(|it| it.kind() != ErrorKind::Closed);
                if let Some(error) = error.as_ref().filter(|_| !is_failing) {
                    tracing::warn!(%error, "the {what} are not up to date on this server");
                }
                is_failing = error.is_some();
            }
            // What is not stored only counts for nobody's share.
            let _ = store(&service);
            // First, so that the broker is free when the server is gone.
            drop(service);
            drop(end);
        };
        thread::Builder::new()
            .name("annals-refresh".into())
            .spawn(repeat)?;
        Ok(Self { stop, has_ended })
    }
}

/// Stops the threads, and waits a while for them. Without a majority, their work can take long.
fn stop_all(refreshers: Vec<Refresher>) {
    let deadline = Instant::now() + CLOSE_TIMEOUT;
    let ends = Vec::from_iter(refreshers.into_iter().map(|it| {
        drop(it.stop);
        it.has_ended
    }));
    for has_ended in ends {
        let _ = has_ended.recv_deadline(deadline);
    }
}

/// The open connections of a server.
struct Connections {
    service: Arc<Service>,
    open: Mutex<OpenConnections>,
    has_ended: Condvar,
    /// Gives the connections their numbers.
    count: AtomicU64,
}

/// Strangers and users each share the whole limit among themselves. Where they compete, a stranger
/// is closed.
struct OpenConnections {
    /// By their numbers, so the oldest comes first.
    all: BTreeMap<u64, OpenConnection>,
    strangers: Shares,
    users: Shares,
}

struct OpenConnection {
    tcp: Arc<TcpStream>,
    thread: Thread,
    principal: Principal,
    is_evicted: bool,
}

impl OpenConnections {
    fn new(connections_max: usize) -> Self {
        // The broker keeps up to half of the process's files open, and needs more for its readers.
        let sockets_max = usize::try_from(crate::sys::disk::open_files_limit() / 4);
        let count_max = connections_max.min(sockets_max.unwrap_or(usize::MAX));
        Self {
            all: BTreeMap::new(),
            strangers: Shares::new(count_max),
            users: Shares::new(count_max),
        }
    }

    fn shares_of(&mut self, principal: &Principal) -> &mut Shares {
        match principal {
            Principal::Stranger(_) => &mut self.strangers,
            _ => &mut self.users,
        }
    }

    fn has_room(&mut self, principal: &Principal) -> bool {
        self.all.len() < self.users.max() && self.shares_of(principal).room(principal) > 0
    }

    /// Closes the connection that has gone longest without a login, and returns its number. It
    /// prefers one of the same `principal`.
    ///
    /// To refuse the new connection instead would lock out users who have the address of a stranger.
    fn evict(&mut self, principal: &Principal) -> Option<u64> {
        let strangers = self.all.iter_mut().filter(|(_, connection)| {
            matches!(connection.principal, Principal::Stranger(_)) && !connection.is_evicted
        });
        let (number, oldest) = strangers.min_by_key(|(_, it)| it.principal != *principal)?;
        oldest.is_evicted = true;
        let _ = oldest.tcp.shutdown(Shutdown::Both);
        Some(*number)
    }

    fn insert(&mut self, number: u64, connection: OpenConnection) {
        let principal = &connection.principal;
        self.shares_of(principal).take(principal, 1);
        self.all.insert(number, connection);
    }

    fn remove(&mut self, number: u64) -> OpenConnection {
        let connection = self
            .all
            .remove(&number)
            .expect("only its thread removes it");
        let principal = &connection.principal;
        self.shares_of(principal).give_back(principal, 1);
        connection
    }

    /// Counts the connection of a stranger for the user who has logged in.
    fn admit(&mut self, number: u64, principal: Principal) -> Result<()> {
        let Principal::User(name) = &principal else {
            return Ok(());
        };
        if self.users.room(&principal) == 0 {
            bail!(
                TooManyFiles,
                "the user {name:?} has its share of {} connections",
                self.users.max()
            );
        }
        let connection = self.remove(number);
        self.insert(
            number,
            OpenConnection {
                principal,
                ..connection
            },
        );
        Ok(())
    }
}

impl KafkaServer {
    /// Starts a server with the default options.
    ///
    /// # Errors
    /// As for [`KafkaOptions::bind`].
    pub fn bind(broker: &Broker, address: impl ToSocketAddrs) -> Result<Self> {
        Self::options().bind(broker, address)
    }

    /// The default options, to be changed and ended with [`bind`](KafkaOptions::bind).
    pub fn options() -> KafkaOptions {
        KafkaOptions::new()
    }

    /// The address at which the server listens.
    pub fn address(&self) -> SocketAddr {
        self.ports[0].address
    }

    /// The address of a further [`Listener`], by its name.
    pub fn address_of(&self, listener: &str) -> Option<SocketAddr> {
        let mut further = self.ports[1..].iter();
        Some(further.find(|port| port.name == listener)?.address)
    }

    /// Takes the users, the function for permissions and the certificates from new options.
    ///
    /// All other options stay as they are. Open connections go on with the new permissions. One is
    /// closed at its next request if its user has no password any more, or its certificate no
    /// authority.
    ///
    /// ```
    /// use annals::kafka::KafkaServer;
    /// # let broker = annals::Broker::options().open_in_memory()?;
    ///
    /// let options = KafkaServer::options().user("alice", "secret");
    /// let server = options.clone().bind(&broker, "127.0.0.1:0")?;
    /// server.reload(options.user("bob", "another secret"))?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `InvalidInput` if an option is outside of its limits, if the names of the listeners differ, or
    /// if TLS or logins would be turned on or off. Nothing has changed then.
    pub fn reload(&self, options: KafkaOptions) -> Result<()> {
        options.check()?;
        let service = &self.connections.service;
        if options.requires_login() != service.is_login_required {
            bail!(
                InvalidInput,
                "logins can only be turned on or off by a restart"
            );
        }
        let find = |port: &Port| {
            let mut listeners = options.listeners();
            let listener = listeners.find(|it| it.name == port.name)?;
            (listener.tls.is_some() == port.tls.lock().is_some()).then(|| listener.tls.clone())
        };
        let found = Option::<Vec<_>>::from_iter(self.ports.iter().map(|port| find(port)));
        let Some(certificates) = found.filter(|it| it.len() == options.listeners().count()) else {
            bail!(
                InvalidInput,
                "listeners and their TLS can only be added or removed by a restart"
            );
        };
        for (port, tls) in self.ports.iter().zip(certificates) {
            *port.tls.lock() = tls;
        }
        self.publish_certificates();
        service.gate.set_function(options.authorizer);
        service.users.configure(options.passwords);
        Ok(())
    }

    fn publish_certificates(&self) {
        let mut figures = self.connections.service.stats.lock();
        for port in &self.ports {
            if let Some(tls) = &*port.tls.lock() {
                figures.certificates.insert(port.address, tls.validity);
            }
        }
    }

    fn advertisement(&self) -> Result<String> {
        advertisement(self.ports.iter().map(|port| &**port))
    }

    /// Asks the other brokers to send no more clients to this server. This does not wait for them.
    fn withdraw(&self) {
        let broker = &self.connections.service.broker;
        let (Ok(leaders), Ok(own)) = (broker.leaders(), self.advertisement()) else {
            return;
        };
        // Another server of this broker may have advertised its address since.
        if leaders.client_addresses.get(&leaders.this_broker) == Some(&own) {
            drop(broker.advertise(&|| Ok(None)));
        }
    }

    /// The number of connections that are open now.
    pub fn connection_count(&self) -> usize {
        self.connections.open.lock().all.len()
    }
}

impl KafkaOptions {
    /// Starts a server for `broker`. Clients can connect when this returns.
    ///
    /// In a cluster, start one for each broker. Any of them is a bootstrap server for all.
    ///
    /// # Errors
    /// - `InvalidInput`: an option is outside of its limits. Or the address is not a loopback
    ///   address, and the server lacks TLS or users: see [`allow_insecure`](Self::allow_insecure).
    /// - `InUse`: another program listens at this address.
    /// - `ReadOnly`, `Closed`: the broker cannot write.
    /// - `Unavailable`, `OutcomeUnknown`: the cluster could not be told this server's address.
    /// - `Corrupt`, `Unavailable`: the stored access control lists cannot be read.
    /// - `Io`: the address cannot be used.
    pub fn bind(self, broker: &Broker, address: impl ToSocketAddrs) -> Result<KafkaServer> {
        self.check()?;
        // Before a port is open, so that no client gets in meanwhile.
        let mut addresses = vec![self.resolve(&self.first, address)?];
        for listener in &self.further {
            let resolved = self.resolve(listener, &*listener.address);
            addresses
                .push(resolved.map_err(|error| error.at(format!("listener {}", listener.name)))?);
        }
        let service = Service::new(broker, self)?;
        let (mut sockets, mut ports) = (Vec::new(), Vec::new());
        for (listener, candidates) in service.options.listeners().zip(addresses) {
            let socket = listen(&candidates)?;
            ports.push(Arc::new(Port::new(listener, socket.local_addr()?)?));
            sockets.push(socket);
        }
        let open = OpenConnections::new(service.options.connections_max);
        service.stats.lock().connections_max += open.users.max() as u64;
        // From here on, dropping the server cleans up after an error.
        let mut server = KafkaServer {
            ports,
            connections: Arc::new(Connections {
                service: service.clone(),
                open: Mutex::new(open),
                has_ended: Condvar::new(),
                count: AtomicU64::new(0),
            }),
            acceptors: Vec::new(),
            refreshers: Vec::new(),
        };
        server.publish_certificates();
        broker
            .advertise(&|| server.advertisement().map(Some))
            .wait()?;
        let refresh: Work = |it| it.gate.refresh();
        let lists = Refresher::start(&service, "access control lists", |_| Ok(()), refresh);
        server.refreshers.push(lists?);
        if service.is_login_required {
            let (store, refresh): (Work, Work) = (|it| it.ledger.store(), |it| it.ledger.refresh());
            // After an error, the threads try again and warn.
            let _ = service.users.refresh().and(refresh(&service));
            let users = Refresher::start(&service, "users", |_| Ok(()), |it| it.users.refresh());
            server.refreshers.push(users?);
            let shares = Refresher::start(&service, "shares of users", store, refresh);
            server.refreshers.push(shares?);
        }
        for (port, socket) in server.ports.iter().zip(sockets) {
            let (connections, port) = (server.connections.clone(), port.clone());
            let thread = thread::Builder::new().name("annals-kafka".into());
            let acceptor = thread.spawn(move || connections.accept_all(&port, &socket));
            server.acceptors.push(acceptor?);
        }
        Ok(server)
    }

    /// The addresses that a listener may use.
    fn resolve(&self, listener: &Listener, address: impl ToSocketAddrs) -> Result<Vec<SocketAddr>> {
        let candidates = address.to_socket_addrs().map_err(|error| {
            let message = "expected an address to listen at, such as 127.0.0.1:9092";
            Error::with_source(ErrorKind::InvalidInput, message, error)
        })?;
        let check = |address| self.ensure_secure(listener, address).map(|()| address);
        candidates.map(check).collect()
    }

    fn ensure_secure(&self, listener: &Listener, address: SocketAddr) -> Result<()> {
        if self.allows_insecure || address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let missing = match (listener.tls.is_some(), self.requires_login()) {
            (true, true) => return Ok(()),
            (true, false) => "users",
            (false, true) => "TLS",
            (false, false) => "TLS and users",
        };
        bail!(
            InvalidInput,
            "other computers can reach {address}, and the server lacks {missing}. Add that, listen \
             on 127.0.0.1, or accept the risk with `allow_insecure`"
        )
    }
}

fn listen(candidates: &[SocketAddr]) -> Result<TcpListener> {
    TcpListener::bind(candidates).map_err(|error| {
        let kind = match error.kind() {
            std::io::ErrorKind::AddrInUse => ErrorKind::InUse,
            _ => ErrorKind::Io,
        };
        let addresses: Vec<_> = candidates.iter().map(SocketAddr::to_string).collect();
        Error::with_source(kind, addresses.join(" or "), error)
    })
}

impl Connections {
    fn accept_all(self: &Arc<Self>, port: &Arc<Port>, listener: &TcpListener) {
        let mut last_warning: Option<Instant> = None;
        loop {
            let accepted = listener.accept();
            if self.service.ensure_open().is_err() {
                return;
            }
            let started = match accepted {
                Ok((tcp, client)) => self.start(port, tcp, client),
                Err(error) => {
                    thread::sleep(ACCEPT_RETRY_DELAY);
                    Err(error.into())
                }
            };
            if let Err(error) = started
                && last_warning.is_none_or(|it| it.elapsed() >= WARNING_INTERVAL)
            {
                tracing::warn!(%error, "a connection of a Kafka client was not accepted");
                last_warning = Some(Instant::now());
            }
        }
    }

    fn start(self: &Arc<Self>, port: &Arc<Port>, tcp: TcpStream, client: SocketAddr) -> Result<()> {
        let number = self.count.fetch_add(1, Ordering::Relaxed);
        let session = Session::new(&self.service, port, client, tcp.local_addr()?);
        let principal = session.principal();
        // Held until the connection is listed, so that its thread cannot remove it earlier.
        let mut open = self.make_room(&principal)?;
        self.service.ensure_open()?;
        let tcp = Arc::new(tcp);
        let serve = {
            let (connections, tcp) = (self.clone(), tcp.clone());
            move || Listed(connections, number).serve(tcp, &session)
        };
        let builder = thread::Builder::new().name("annals-client".into());
        let thread = builder.stack_size(STACK_BYTES).spawn(serve)?;
        let connection = OpenConnection {
            tcp,
            thread: thread.thread().clone(),
            principal,
            is_evicted: false,
        };
        open.insert(number, connection);
        self.service.stats.lock().open_connections += 1;
        Ok(())
    }

    /// Returns the connections, when they have room for one more of this principal.
    fn make_room(&self, principal: &Principal) -> Result<MutexGuard<'_, OpenConnections>> {
        let mut open = self.open.lock();
        while !open.has_room(principal) {
            let Some(evicted) = open.evict(principal) else {
                bail!(
                    TooManyFiles,
                    "{} connections are open. The limit is `connections_max`, or a quarter of the \
                     files that the process may open",
                    open.all.len()
                );
            };
            let is_open = |open: &mut OpenConnections| open.all.contains_key(&evicted);
            self.has_ended
                .wait_while_for(&mut open, is_open, EVICTION_TIMEOUT);
        }
        Ok(open)
    }
}

/// Removes a connection from the list when its thread ends, also by a panic of an authorizer.
struct Listed(Arc<Connections>, u64);

impl Listed {
    fn serve(self, tcp: Arc<TcpStream>, session: &Arc<Session>) {
        let (Self(connections, number), client) = (&self, session.client_address);
        let admit = || {
            let admitted = connections.open.lock().admit(*number, session.principal());
            admitted.inspect_err(|_| session.note_limit("connections"))
        };
        match connection::serve(tcp, session.clone(), &admit) {
            Err(error)
                if error.kind() != ErrorKind::Closed
                    && session.service.warnings.admit(&session.principal()) =>
            {
                let error = error.to_string();
                tracing::warn!(%client, error = %shorten(&error), "a Kafka client was disconnected");
            }
            ended => tracing::debug!(%client, ?ended, "a Kafka connection has ended"),
        }
    }
}

impl Drop for Listed {
    fn drop(&mut self) {
        let Self(connections, number) = self;
        let mut open = connections.open.lock();
        open.remove(*number);
        connections.service.stats.lock().open_connections -= 1;
        connections.has_ended.notify_all();
    }
}

impl Drop for KafkaServer {
    fn drop(&mut self) {
        let connections = &*self.connections;
        connections.service.close();
        self.withdraw();
        let mut open = connections.open.lock();
        let has_ended = &connections.has_ended;
        for how in [Shutdown::Read, Shutdown::Both] {
            for connection in open.all.values() {
                let _ = connection.tcp.shutdown(how);
                connection.thread.unpark();
            }
            has_ended.wait_while_for(&mut open, |open| !open.all.is_empty(), CLOSE_TIMEOUT);
        }
        has_ended.wait_while(&mut open, |open| !open.all.is_empty());
        let mut figures = connections.service.stats.lock();
        figures.connections_max -= open.users.max() as u64;
        for port in &self.ports {
            figures.certificates.remove(&port.address);
        }
        drop((figures, open));
        stop_all(std::mem::take(&mut self.refreshers));
        // Only a connection ends a call of `accept`. If none can be made, the next client does.
        for (port, acceptor) in self.ports.iter().zip(self.acceptors.drain(..)) {
            if TcpStream::connect_timeout(&reachable(port.address), CLOSE_TIMEOUT).is_ok() {
                let _ = acceptor.join();
            }
        }
    }
}

/// An address at which this computer reaches its own listener.
fn reachable(mut address: SocketAddr) -> SocketAddr {
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    address
}

debug!(KafkaServer, |server| address: server.address());
