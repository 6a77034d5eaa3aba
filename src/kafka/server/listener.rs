//! The ports of a server, and how the brokers of a cluster tell each other about theirs.

use crate::kafka::server::tls::ServerTls;
use crate::kafka::server::wire::Endpoint;
use crate::{Error, Result};
use parking_lot::Mutex;
use std::net::SocketAddr;

/// A further port of a server, with its own address and certificate.
///
/// Use it if clients inside and outside of a network need different addresses, or during a move to
/// TLS. All ports have the same users and permissions. A client is sent to the listeners with the
/// name of the one at which it has arrived, so all brokers of a cluster need the same names.
///
/// ```
/// use annals::kafka::{KafkaServer, Listener};
/// # let broker = annals::Broker::options().open_in_memory()?;
///
/// let outer = Listener::new("outer", "127.0.0.1:0").advertise("kafka.example.com:9092");
/// let server = KafkaServer::options().listener(outer).bind(&broker, "127.0.0.1:0")?;
/// assert_ne!(server.address_of("outer"), Some(server.address()));
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct Listener {
    /// It is empty for the first port of a server.
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) advertised: Option<String>,
    pub(crate) tls: Option<ServerTls>,
}

impl Listener {
    /// A listener at `address`, such as `0.0.0.0:9093`.
    ///
    /// The name consists of 1 to 64 ASCII letters, digits, `-` and `_`.
    pub fn new(name: impl Into<String>, address: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            address: address.into(),
            ..Self::default()
        }
    }

    /// As [`KafkaOptions::advertise`](super::KafkaOptions::advertise), for this port.
    #[must_use]
    pub fn advertise(mut self, address: impl Into<String>) -> Self {
        self.advertised = Some(address.into());
        self
    }

    setters! {
        /// Encrypts the connections of this port, whatever the other ports do.
        tls: ServerTls => tls;
    }

    pub(crate) fn has_valid_name(&self) -> bool {
        let is_good = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        (1..=64).contains(&self.name.len()) && self.name.bytes().all(is_good)
    }
}

/// A listener of a running server.
pub(crate) struct Port {
    pub(crate) name: String,
    /// Where it listens.
    pub(crate) address: SocketAddr,
    /// `None`: each client is told the address at which it has arrived.
    advertised: Option<Endpoint>,
    /// A reload replaces the certificate, but never adds or removes it.
    pub(crate) tls: Mutex<Option<ServerTls>>,
}

impl Port {
    pub(crate) fn new(listener: &Listener, address: SocketAddr) -> Result<Self> {
        let advertised = listener.advertised.as_deref().map(str::parse).transpose();
        Ok(Self {
            name: listener.name.clone(),
            address,
            advertised: advertised.map_err(|error: Error| error.at("the advertised address"))?,
            tls: Mutex::new(listener.tls.clone()),
        })
    }

    /// The address for a client that has arrived at `local`.
    pub(crate) fn endpoint(&self, local: SocketAddr) -> Endpoint {
        self.advertised.clone().unwrap_or_else(|| local.into())
    }
}

/// The addresses of all ports for the catalog, as in `host:9092,outer=example.com:9093`.
///
/// Earlier versions know only one port. They cannot read a list, and then serve their clients
/// themselves.
pub(crate) fn advertisement<'a>(ports: impl IntoIterator<Item = &'a Port>) -> Result<String> {
    let mut parts = Vec::new();
    for port in ports {
        if port.advertised.is_none() && port.address.ip().is_unspecified() {
            bail!(
                InvalidInput,
                "the other brokers cannot send clients to {}: name this broker's address with \
                 `advertise`",
                port.address
            );
        }
        let endpoint = port.endpoint(port.address);
        parts.push(match &*port.name {
            "" => endpoint.to_string(),
            name => format!("{name}={endpoint}"),
        });
    }
    Ok(parts.join(","))
}

/// The address of the port with this name in an [`advertisement`].
pub(crate) fn find_advertised(advertisement: &str, name: &str) -> Option<Endpoint> {
    let parts = advertisement.split(',');
    let mut parts = parts.map(|part| part.split_once('=').unwrap_or(("", part)));
    parts.find(|(other, _)| *other == name)?.1.parse().ok()
}
