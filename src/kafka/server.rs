//! The listener, and the threads of the connections.

use crate::broker::Broker;
use crate::kafka::call::{CLOSE_TIMEOUT, Service, Session};
use crate::kafka::connection;
use crate::kafka::options::KafkaOptions;
use crate::kafka::shares::{Principal, Shares, shorten};
use crate::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, Shutdown, SocketAddr, TcpListener, TcpStream, ToSocketAddrs};
use std::sync::Arc;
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

/// Serves a broker to Kafka's clients, until it is dropped.
///
/// It has one thread that accepts connections, and one for each connection. It keeps the broker
/// open. Dropping it closes the port, answers the requests that have begun, and closes the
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
    address: SocketAddr,
    connections: Arc<Connections>,
    acceptor: Option<JoinHandle<()>>,
}

/// The open connections of a server.
struct Connections {
    service: Arc<Service>,
    open: Mutex<OpenConnections>,
    has_ended: Condvar,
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
        let sockets_max = usize::try_from(crate::disk::open_files_limit() / 4);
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
        self.address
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
    /// - `Io`: the address cannot be used.
    pub fn bind(self, broker: &Broker, address: impl ToSocketAddrs) -> Result<KafkaServer> {
        let candidates = address.to_socket_addrs().map_err(|error| {
            let message = "expected an address to listen at, such as 127.0.0.1:9092";
            Error::with_source(ErrorKind::InvalidInput, message, error)
        })?;
        let candidates: Vec<_> = candidates.collect();
        // Before the port is open, so that no client gets in meanwhile.
        candidates
            .iter()
            .try_for_each(|address| self.ensure_secure(*address))?;
        let service = Service::new(broker, self)?;
        let listener = TcpListener::bind(&*candidates).map_err(|error| {
            let kind = match error.kind() {
                std::io::ErrorKind::AddrInUse => ErrorKind::InUse,
                _ => ErrorKind::Io,
            };
            let addresses: Vec<_> = candidates.iter().map(SocketAddr::to_string).collect();
            Error::with_source(kind, addresses.join(" or "), error)
        })?;
        let address = listener.local_addr()?;
        service.advertise(address)?;
        let connections = Arc::new(Connections {
            open: Mutex::new(OpenConnections::new(service.options.connections_max)),
            service,
            has_ended: Condvar::new(),
        });
        let acceptor = thread::Builder::new().name("annals-kafka".into()).spawn({
            let connections = connections.clone();
            move || connections.accept_all(&listener)
        })?;
        Ok(KafkaServer {
            address,
            connections,
            acceptor: Some(acceptor),
        })
    }

    fn ensure_secure(&self, address: SocketAddr) -> Result<()> {
        if self.allows_insecure || address.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        let missing = match (self.tls.is_some(), !self.passwords.is_empty()) {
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

impl Connections {
    fn accept_all(self: &Arc<Self>, listener: &TcpListener) {
        let mut last_warning: Option<Instant> = None;
        for number in 0.. {
            let accepted = listener.accept();
            if self.service.ensure_open().is_err() {
                return;
            }
            let started = match accepted {
                Ok((tcp, client)) => self.start(number, tcp, client),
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

    fn start(self: &Arc<Self>, number: u64, tcp: TcpStream, client: SocketAddr) -> Result<()> {
        let session = Session::new(&self.service, client, tcp.local_addr()?);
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
        let admit = || connections.open.lock().admit(*number, session.principal());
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
        connections.open.lock().remove(*number);
        connections.has_ended.notify_all();
    }
}

impl Drop for KafkaServer {
    fn drop(&mut self) {
        let connections = &*self.connections;
        connections.service.close();
        connections.service.withdraw(self.address);
        // Only a connection ends a call of `accept`. If none can be made, the next client does.
        let mut address = self.address;
        match address {
            SocketAddr::V4(_) if address.ip().is_unspecified() => {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            SocketAddr::V6(_) if address.ip().is_unspecified() => {
                address.set_ip(Ipv6Addr::LOCALHOST.into());
            }
            _ => {}
        }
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
        drop(open);
        if let Some(acceptor) = self.acceptor.take()
            && TcpStream::connect_timeout(&address, Duration::from_secs(5)).is_ok()
        {
            let _ = acceptor.join();
        }
    }
}

debug!(KafkaServer, |server| address: server.address);
