//! The options of a connection: its encryption, its login and its timeout.

use crate::kafka::protocol::scram::Hash;
use crate::{Error, Result};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUTS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(86_400);

/// A request fails when the broker sends nothing for this long, even if the timeout is longer.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// The options with which [`Broker::connect`](crate::Broker::connect) reaches brokers.
///
/// ```no_run
/// use annals::client::{ClientOptions, ClientTls, Mechanism};
///
/// let broker = ClientOptions::new()
///     .tls(ClientTls::from_pem(std::fs::read("ca.pem")?)?)
///     .login(Mechanism::ScramSha512, "shop", std::env::var("KAFKA_PASSWORD")?)
///     .connect("kafka.example.com:9093")?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct ClientOptions {
    pub(super) tls: Option<ClientTls>,
    pub(super) login: Option<Login>,
    pub(super) timeout: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            tls: None,
            login: None,
            timeout: Duration::from_secs(60),
        }
    }
}

impl ClientOptions {
    /// The default options: no encryption, and no login.
    pub fn new() -> Self {
        Self::default()
    }

    setters! {
        /// Encrypts all connections, and checks the certificates of the brokers.
        #[doc(alias = "security.protocol")]
        tls: ClientTls => tls;

        /// How long a call or a record is retried while the brokers fail.
        ///
        /// The default is a minute, and the bounds are a second and a day. Afterwards the error is
        /// `Unavailable`, or `OutcomeUnknown` if a broker may have made the change. A poll waits
        /// through any outage. A record that may already be stored is retried for at most twelve
        /// hours of wall-clock time, which includes any time that the machine is suspended.
        ///
        /// The client replaces a connection that is silent for a third of this time (at most 30
        /// seconds), or that needs all of this time for one request or response. Otherwise, an
        /// attempt that has begun is not interrupted.
        #[doc(alias = "delivery.timeout.ms", alias = "request.timeout.ms")]
        timeout: Duration => timeout;
    }

    /// Logs in by SASL.
    #[doc(alias = "sasl.mechanism")]
    #[must_use]
    pub fn login(
        mut self,
        mechanism: Mechanism,
        user: impl Into<String>,
        password: impl Into<String>,
    ) -> Self {
        self.login = Some(Login {
            mechanism,
            user: user.into(),
            password: password.into(),
        });
        self
    }

    pub(super) fn check(&self) -> Result<()> {
        if !TIMEOUTS.contains(&self.timeout) {
            let timeout = self.timeout;
            bail!(
                InvalidInput,
                "the timeout is {timeout:?}: expected {TIMEOUTS:?}"
            );
        }
        Ok(())
    }

    /// How long one attempt waits for a broker that sends nothing.
    pub(super) fn silence_max(&self) -> Duration {
        (self.timeout / 3).min(SILENCE_MAX)
    }
}

#[derive(Clone)]
pub(super) struct Login {
    pub(super) mechanism: Mechanism,
    pub(super) user: String,
    pub(super) password: String,
}

debug!(Login, |login| mechanism: login.mechanism, user: login.user);

/// How a client proves that it knows its password.
///
/// It is displayed and parsed by its name in SASL.
///
/// ```
/// use annals::client::Mechanism;
///
/// assert_eq!("SCRAM-SHA-512".parse::<Mechanism>()?, Mechanism::ScramSha512);
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mechanism {
    /// Sends the password. Without TLS, anybody on the network can read it.
    Plain,
    /// SCRAM with SHA-256, which does not send the password.
    ScramSha256,
    /// SCRAM with SHA-512, which does not send the password.
    ScramSha512,
}

impl Mechanism {
    pub(super) fn scram(self) -> Option<Hash> {
        match self {
            Self::Plain => None,
            Self::ScramSha256 => Some(Hash::Sha256),
            Self::ScramSha512 => Some(Hash::Sha512),
        }
    }
}

impl fmt::Display for Mechanism {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.scram().map_or("PLAIN", Hash::mechanism))
    }
}

impl FromStr for Mechanism {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let mut all = [Self::Plain, Self::ScramSha256, Self::ScramSha512].into_iter();
        let found = all.find(|it| it.to_string().eq_ignore_ascii_case(text));
        found.ok_or_else(|| {
            error!(
                InvalidInput,
                "expected PLAIN, SCRAM-SHA-256 or SCRAM-SHA-512, found {text:?}"
            )
        })
    }
}

/// The authorities whose certificates a client trusts.
///
/// A broker's certificate has to name the host at which the client reaches it.
///
/// ```
/// use annals::client::{ClientOptions, ClientTls};
/// # let authorities_pem = std::fs::read("tests/certificates/cluster/ca.pem")?;
///
/// let options = ClientOptions::new().tls(ClientTls::from_pem(authorities_pem)?);
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone)]
pub struct ClientTls(Arc<ClientConfig>);

impl ClientTls {
    /// Reads the certificates of one or more authorities, in the PEM format.
    ///
    /// For public authorities, pass the system's list, such as
    /// `/etc/ssl/certs/ca-certificates.crt`.
    ///
    /// # Errors
    /// `InvalidInput` if the text has no certificate that can be used.
    pub fn from_pem(authorities: impl AsRef<[u8]>) -> Result<Self> {
        let invalid = |error: &dyn fmt::Display| error!(InvalidInput, "the authorities: {error}");
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(authorities.as_ref())
            .collect::<Result<_, _>>()
            .map_err(|error| invalid(&error))?;
        let mut roots = RootCertStore::empty();
        // A system's list often has a few certificates that are too old to be parsed.
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(invalid(&"there is no valid certificate in the text"));
        }
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but needs no CMake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|error| invalid(&error))?;
        let config = builder.with_root_certificates(roots).with_no_client_auth();
        Ok(Self(Arc::new(config)))
    }

    /// The state of a new connection. Its first write performs the handshake.
    pub(super) fn connect(&self, host: &str) -> Result<ClientConnection> {
        let invalid = |error: &dyn fmt::Display| error!(InvalidInput, "TLS for {host}: {error}");
        let name = ServerName::try_from(host.to_owned()).map_err(|error| invalid(&error))?;
        ClientConnection::new(self.0.clone(), name).map_err(|error| invalid(&error))
    }
}

impl fmt::Debug for ClientTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ClientTls").finish_non_exhaustive()
    }
}
