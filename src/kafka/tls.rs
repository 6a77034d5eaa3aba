//! The certificate of a server.

use crate::{Error, Result};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection};
use std::fmt;
use std::sync::Arc;

/// The certificate with which a server identifies itself and encrypts its connections.
///
/// The server offers TLS 1.2 and 1.3. It does not ask clients for certificates: they log in as
/// [users](super::KafkaOptions::user).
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
pub struct ServerTls(Arc<ServerConfig>);

impl ServerTls {
    /// Reads the server's certificate and its private key, both in the PEM format.
    ///
    /// The certificates of intermediate authorities may follow the server's own. Clients expect
    /// it to name the [advertised](super::KafkaOptions::advertise) host.
    ///
    /// # Errors
    /// `InvalidInput` if one of them cannot be read, or if they do not belong together.
    pub fn from_pem(certificates: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Result<Self> {
        let certificates: Vec<_> = CertificateDer::pem_slice_iter(certificates.as_ref())
            .collect::<Result<_, _>>()
            .map_err(|error| invalid("the certificate", error))?;
        if certificates.is_empty() {
            return Err(invalid("the certificate", "there is none in the text"));
        }
        let key = PrivateKeyDer::from_pem_slice(key.as_ref())
            .map_err(|error| invalid("the private key", error))?;
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but needs no CMake"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|it| it.with_no_client_auth().with_single_cert(certificates, key))
            .map_err(|error| invalid("the certificate and its key", error))?;
        Ok(Self(Arc::new(config)))
    }

    /// The state of a new connection. Its first read performs the handshake.
    pub(crate) fn accept(&self) -> Result<ServerConnection> {
        ServerConnection::new(self.0.clone()).map_err(|error| invalid("TLS", error))
    }
}

fn invalid(what: &str, error: impl fmt::Display) -> Error {
    error!(InvalidInput, "{what}: {error}")
}

impl fmt::Debug for ServerTls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ServerTls").finish_non_exhaustive()
    }
}
