//! Certificates of brokers, and connections that are encrypted with them.

use crate::sys::certificate::Validity;
use crate::{Error, Result};
use parking_lot::Mutex;
use std::fmt;
use std::io;
use std::sync::Arc;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig, crypto};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// The certificates with which brokers encrypt their connections and identify each other.
///
/// Clones share the certificates.
///
/// The brokers use TLS 1.3. Each broker has a certificate for its address. All certificates are
/// signed by the same authority, which is there for this cluster alone: whoever has a certificate
/// from it can read and change all records. Clusters that share an authority do not mix by
/// accident, but nothing protects one from the other.
///
#[doc = example!(certificates, address)]
/// let tls = Tls::from_pem(authority_pem, certificate_pem, key_pem)?;
/// let broker = Broker::options().cluster(Cluster::tls(1, &address, tls.clone())).open_in_memory()?;
/// assert_eq!(Remote::connect(&address, Some(tls))?.describe()?.brokers.len(), 1);
#[doc = example!(end)]
#[derive(Clone)]
pub struct Tls(Arc<Mutex<Certificates>>);

#[derive(Clone)]
struct Certificates {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
    validity: Validity,
}

/// An open connection, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

impl Tls {
    /// Reads the authority's certificate, this broker's certificate, and its private key.
    ///
    /// All three are texts in the PEM format.
    ///
    #[doc = example!(certificates)]
    /// assert!(Tls::from_pem(&authority_pem, &certificate_pem, &key_pem).is_ok());
    /// let wrong_pair = Tls::from_pem(&authority_pem, &authority_pem, &key_pem);
    /// assert_eq!(wrong_pair.unwrap_err().kind(), ErrorKind::InvalidInput);
    #[doc = example!(end)]
    ///
    /// # Errors
    /// `InvalidInput` if one of them cannot be read, or if certificate and key do not belong
    /// together.
    pub fn from_pem(
        authority: impl AsRef<[u8]>,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Self> {
        let authorities =
            read_certificates("the certificate of the authority", authority.as_ref())?;
        let certificates =
            read_certificates("the certificate of the broker", certificate.as_ref())?;
        let key = PrivateKeyDer::from_pem_slice(key.as_ref())
            .map_err(|error| invalid("the private key", error))?;

        let validity = Validity::of_chain(&certificates, &authorities)?;

        let mut roots = RootCertStore::empty();
        for authority in authorities {
            roots
                .add(authority)
                .map_err(|error| invalid("the certificate of the authority", error))?;
        }
        let roots = Arc::new(roots);
        #[allow(
            deprecated,
            reason = "ring has no post-quantum key exchange, but needs no CMake"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build();
        let verifier =
            verifier.map_err(|error| invalid("the certificate of the authority", error))?;

        let wrong_pair = |error| invalid("the certificate of the broker and its key", error);
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions();
        let server = server
            .map_err(wrong_pair)?
            .with_client_cert_verifier(verifier);
        let server = server
            .with_single_cert(certificates.clone(), key.clone_key())
            .map_err(wrong_pair)?;
        let client =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let client = client.map_err(wrong_pair)?.with_root_certificates(roots);
        let client = client
            .with_client_auth_cert(certificates, key)
            .map_err(wrong_pair)?;
        Ok(Self(Arc::new(Mutex::new(Certificates {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
            validity,
        }))))
    }

    /// Makes all clones use other certificates for new connections, while their broker runs.
    ///
    #[doc = example!(certificates)]
    /// let tls = Tls::from_pem(&authority_pem, &certificate_pem, &key_pem)?;
    /// // Later, when the files were renewed:
    /// tls.replace(&Tls::from_pem(&authority_pem, &certificate_pem, &key_pem)?);
    #[doc = example!(end)]
    pub fn replace(&self, renewed: &Self) {
        let renewed = renewed.0.lock().clone();
        *self.0.lock() = renewed;
    }

    /// That of the certificate which expires first.
    pub(crate) fn validity(&self) -> Validity {
        self.0.lock().validity
    }

    /// Accepts the connection of another broker, if it has a valid certificate.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Box<dyn Stream>> {
        let acceptor = self.0.lock().acceptor.clone();
        Ok(Box::new(acceptor.accept(stream).await?))
    }

    /// Starts TLS with the broker at `address`, whose certificate must name that host.
    pub(crate) async fn connect(
        &self,
        address: &str,
        stream: TcpStream,
    ) -> io::Result<Box<dyn Stream>> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        // An IPv6 address stands in brackets before a port.
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
            .map_err(io::Error::other)?;
        let connector = self.0.lock().connector.clone();
        Ok(Box::new(connector.connect(name, stream).await?))
    }
}

fn invalid(what: &str, error: impl fmt::Display) -> Error {
    error!(InvalidInput, "{what}: {error}")
}

fn read_certificates(what: &str, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>> {
    let certificates: Vec<_> = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<_, _>>()
        .map_err(|error| invalid(what, error))?;
    if certificates.is_empty() {
        Err(invalid(what, "there is none in the text"))
    } else {
        Ok(certificates)
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Tls").finish_non_exhaustive()
    }
}
