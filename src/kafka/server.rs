//! The listener, and the threads of the connections.

use crate::broker::Broker;
use crate::kafka::call::{CLOSE_TIMEOUT, Service, Session};
use crate::kafka::connection;
use crate::kafka::options::KafkaOptions;
use crate::{Error, ErrorKind, Result};
use parking_lot::{Condvar, Mutex};
use std::collections::HashMap;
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

/// Serves a broker to Kafka's clients, until it is dropped.
///
/// It has one thread that accepts connections, and one for each connection. It keeps the broker
/// open. Dropping it closes the port, answers the requests that have begun, and closes the
/// connections. It waits for at most five seconds for these requests, and not at all for fetches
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
    open: Mutex<HashMap<u64, OpenConnection>>,
    has_ended: Condvar,
}

struct OpenConnection {
    tcp: Arc<TcpStream>,
    thread: Thread,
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
        self.connections.open.lock().len()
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
            service,
            open: Mutex::default(),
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
        // Held until the connection is listed, so that its thread cannot remove it earlier.
        let mut open = self.open.lock();
        self.service.ensure_open()?;
        let count_max = self.service.options.connections_max;
        if open.len() >= count_max {
            bail!(
                TooManyFiles,
                "{count_max} connections are open, which is `connections_max`"
            );
        }
        let tcp = Arc::new(tcp);
        let serve = {
            let (connections, tcp) = (self.clone(), tcp.clone());
            move || {
                let _listed = Listed(connections, number);
                match connection::serve(tcp, session) {
                    Err(error) if error.kind() != ErrorKind::Closed => {
                        tracing::warn!(%client, %error, "a Kafka client was disconnected");
                    }
                    ended => tracing::debug!(%client, ?ended, "a Kafka connection has ended"),
                }
            }
        };
        let builder = thread::Builder::new().name("annals-client".into());
        let thread = builder.stack_size(STACK_BYTES).spawn(serve)?;
        let thread = thread.thread().clone();
        open.insert(number, OpenConnection { tcp, thread });
        Ok(())
    }
}

/// Removes a connection from the list when its thread ends, also by a panic of an authorizer.
struct Listed(Arc<Connections>, u64);

impl Drop for Listed {
    fn drop(&mut self) {
        let Self(connections, number) = self;
        connections.open.lock().remove(number);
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
            for connection in open.values() {
                let _ = connection.tcp.shutdown(how);
                connection.thread.unpark();
            }
            has_ended.wait_while_for(&mut open, |open| !open.is_empty(), CLOSE_TIMEOUT);
        }
        has_ended.wait_while(&mut open, |open| !open.is_empty());
        drop(open);
        if let Some(acceptor) = self.acceptor.take()
            && TcpStream::connect_timeout(&address, Duration::from_secs(5)).is_ok()
        {
            let _ = acceptor.join();
        }
    }
}

debug!(KafkaServer, |server| address: server.address);
