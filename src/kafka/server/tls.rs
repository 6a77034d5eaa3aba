//! The certificate of a server.

use crate::sys::certificate::Validity;
use crate::{Error, Result};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig, ServerConnection};
use std::fmt;
use std::sync::Arc;

const AUTHORITY: &str = "the authority of the clients";

/// The certificate with which a server identifies itself and encrypts its connections.
///
/// The server offers TLS 1.2 and 1.3. [`KafkaServer::reload`](super::KafkaServer::reload) replaces
/// the certificate while the server runs.
///
/// ```
/// use annals::kafka::{KafkaOptions, ServerTls};
/// # let read = |name| std::fs::read(format!("tests/certificates/cluster/{name}.pem"));
/// # let (certificate_pem, key_pem) = (read("cert")?, read("key")?);
///
/// let options = KafkaOptions::new().tls(ServerTls::from_pem(certificate_pem, key_pem)?);
/// # Ok::<(), annals::Error>(())
/// ```
#[derive(Clone)]
pub struct ServerTls {
    config: Arc<ServerConfig>,
    identity: Arc<Identity>,
    verifier: Arc<dyn ClientCertVerifier>,
    /// That of the certificate which expires first.
    pub(crate) validity: Validity,
    pub(crate) accepts_certificates: bool,
}

struct Identity {
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl ServerTls {
    /// Reads the server's certificate and its private key, both in the PEM format.
    ///
    /// The certificates of intermediate authorities may follow the server's own. Clients expect
    /// it to name the [advertised](super::KafkaOptions::advertise) host.
    ///
    /// # Errors
    /// `InvalidInput` if one of them cannot be read, or if they do not belong together.
    pub fn from_pem(certificates: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Self> {
        let identity = Identity {
            certificates: read_certificates("the certificate", certificates.as_ref())?,
            key: PrivateKeyDer::from_pem_slice(key.as_ref())
                .map_err(|error| invalid("the private key", error))?,
        };
        Self::new(Arc::new(identity), Vec::new())
    }

    /// Lets clients log in with a certificate that one of these authorities has signed.
    ///
    /// The user is the common name (CN) in the subject of the client's certificate. Such a client
    /// uses no SASL. From now on, all other clients of the server have to log in with a password.
    ///
    /// ```
    /// use annals::kafka::ServerTls;
    /// # let read = |name| std::fs::read(format!("tests/certificates/cluster/{name}.pem"));
    /// # let (certificate_pem, key_pem, authority_pem) = (read("cert")?, read("key")?, read("ca")?);
    ///
    /// let tls = ServerTls::from_pem(certificate_pem, key_pem)?.client_authority(authority_pem)?;
    /// # Ok::<(), annals::Error>(())
    /// ```
    ///
    /// # Errors
    /// `InvalidInput` if `authorities` has no certificate in the PEM format.
    #[doc(alias = "ssl.client.auth", alias = "mtls")]
    pub fn client_authority(self, authorities: impl AsRef<[u8]>) -> Result<Self> {
        let authorities = read_certificates(AUTHORITY, authorities.as_ref())?;
        Self::new(self.identity, authorities)
    }

    fn new(identity: Arc<Identity>, authorities: Vec<CertificateDer<'static>>) -> Result<Self> {
        let validity = Validity::of_chain(&identity.certificates, &authorities)?;
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but needs no CMake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let accepts_certificates = !authorities.is_empty();
        let mut verifier = WebPkiClientVerifier::no_client_auth();
        if accepts_certificates {
            let mut roots = RootCertStore::empty();
            for authority in authorities {
                roots
                    .add(authority)
                    .map_err(|error| invalid(AUTHORITY, error))?;
            }
            verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone())
                .allow_unauthenticated()
                .build()
                .map_err(|error| invalid(AUTHORITY, error))?;
        }
        let (certificates, key) = (identity.certificates.clone(), identity.key.clone_key());
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map(|it| it.with_client_cert_verifier(verifier.clone()))
            .and_then(|it| it.with_single_cert(certificates, key))
            .map_err(|error| invalid("the certificate and its key", error))?;
        if accepts_certificates {
            // A resumed session would log in with a certificate that nobody has checked again.
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.send_tls13_tickets = 0;
        }
        Ok(Self {
            config: Arc::new(config),
            verifier,
            identity,
            validity,
            accepts_certificates,
        })
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.config, &other.config)
    }

    /// Whether a client could log in with these certificates now.
    pub(crate) fn accepts(&self, chain: &[CertificateDer<'_>]) -> bool {
        let verify = |(own, others)| {
            self.verifier
                .verify_client_cert(own, others, UnixTime::now())
        };
        self.accepts_certificates && chain.split_first().is_some_and(|it| verify(it).is_ok())
    }

    /// The state of a new connection, before its handshake.
    pub(crate) fn accept(&self) -> Result<ServerConnection> {
        ServerConnection::new(self.config.clone()).map_err(|error| invalid("TLS", error))
    }
}

fn read_certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(what, error))?;
    if certificates.is_empty() {
        return Err(invalid(what, "there is none in the text"));
    }
    Ok(certificates)
}

fn invalid(what: &str, error: impl fmt::Display) -> Error {
    error!(InvalidInput, "{what}: {error}")
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ServerTls").finish_non_exhaustive()
    }
}
