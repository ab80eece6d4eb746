//! The TLS 1.2 and 1.3 client for upstreams. It verifies the peer's certificate and host name, and its errors include a
//! remedy.
//!
//! Only this module, its children and the agent's `tls` use rustls. All files are reread for each connection, because
//! operators rotate them while the process is running. The agent's listeners use the same code to read their files.

mod certificate;
mod client_cert;
mod expiry;
mod explain;
mod file;
mod identity;
mod stream;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
mod trust_store;
mod verifier;

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use topology::model::{Endpoint, TlsClientSettings};

pub use certificate::CertificateInfo;
pub(crate) use expiry::recorded_expiry;
pub use explain::{describe_io_error, describe_tls_error};
pub use file::PemFileError;
pub use identity::CertificateWithKey;
pub use stream::TlsStream;
pub use trust_store::TrustStore;

use client_cert::ClientCertResolver;
use verifier::ExplainingCertVerifier;

use crate::duration::RoundedDuration;
use crate::link_error::{LinkErrorKind, NetworkFailure};

/// Why a TLS session could not be established.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsConnectError {
    /// The host in the topology is neither a DNS name nor an IP address, so it cannot be verified.
    #[error("`{0}` is neither a DNS name nor an IP address, so no certificate can match it")]
    InvalidHost(String),
    /// The handshake timed out.
    #[error("the TLS handshake timed out after {}", RoundedDuration(*.0))]
    Timeout(Duration),
    /// The handshake timed out or was cut off because of the network.
    #[error("network failure during the TLS handshake: {0}")]
    Network(NetworkFailure),
    /// The handshake failed. The message contains the cause and the remedy.
    #[error("{0}")]
    Handshake(String),
}

impl TlsConnectError {
    pub(crate) fn kind(&self) -> LinkErrorKind {
        match self {
            Self::InvalidHost(_) | Self::Handshake(_) => LinkErrorKind::Credentials,
            Self::Timeout(_) => LinkErrorKind::Unresponsive,
            Self::Network(_) => LinkErrorKind::PacketsDropped,
        }
    }

    /// Replaces an error that the network has caused. A server also gives up on a handshake that makes no progress.
    pub(crate) fn attribute_to_network(self, failure: Option<NetworkFailure>) -> Self {
        failure.map_or(self, Self::Network)
    }
}

/// The loaded CA certificates and client identity of a link.
#[derive(Debug, Clone)]
pub struct TlsClientCredentials {
    authorities: TrustStore,
    identity: Option<CertificateWithKey>,
}

/// Loads a client's TLS files on first use. Many connections can share them, which helps because loading the system CAs
/// takes several milliseconds.
#[derive(Debug, Clone, Default)]
pub struct LazyTlsCredentials {
    client: TlsClientSettings,
    credentials: tokio::sync::OnceCell<TlsClientCredentials>,
}

impl LazyTlsCredentials {
    /// Creates the cache without reading any files.
    pub fn new(client: TlsClientSettings) -> Self {
        Self { client, credentials: Default::default() }
    }

    /// The same CAs, without the client certificate.
    pub(crate) fn without_identity(&self) -> Self {
        Self::new(TlsClientSettings { identity: None, ..self.client.clone() })
    }

    pub(crate) async fn get_or_load(&self) -> Result<&TlsClientCredentials, PemFileError> {
        self.credentials
            .get_or_try_init(|| TlsClientCredentials::load(&self.client))
            .await
    }
}

impl TlsClientCredentials {
    /// Reads the files that `client` names.
    pub async fn load(client: &TlsClientSettings) -> Result<Self, PemFileError> {
        let authorities = match &client.ca {
            Some(file) => TrustStore::from_file(file).await?,
            None => TrustStore::from_system()?,
        };
        let identity = match &client.identity {
            Some(identity) => Some(CertificateWithKey::load(identity).await?),
            None => None,
        };
        Ok(Self { authorities, identity })
    }

    /// Starts a TLS session over `stream`. The peer's certificate must be valid for `host`. The caller applies the
    /// timeout.
    pub async fn connect(&self, stream: TcpStream, host: &str) -> Result<TlsStream, TlsConnectError> {
        let verifier = Arc::new(ExplainingCertVerifier::new(&self.authorities, host)?);
        self.handshake(stream, host, &verifier).await
    }

    /// Like [`Self::connect`], but also records the certificate expiry of `endpoint`.
    pub(crate) async fn connect_and_record_expiry(
        &self,
        stream: TcpStream,
        endpoint: &Endpoint,
    ) -> Result<TlsStream, TlsConnectError> {
        let verifier = Arc::new(ExplainingCertVerifier::new(&self.authorities, &endpoint.host)?);
        let result = self.handshake(stream, &endpoint.host, &verifier).await;

        // The expiry is recorded even if the certificate was rejected.
        if let Some(expires_at) = verifier.chain_expiry() {
            expiry::record_expiry(endpoint, expires_at);
        }
        result
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        host: &str,
        verifier: &Arc<ExplainingCertVerifier>,
    ) -> Result<TlsStream, TlsConnectError> {
        let name = ServerName::try_from(host.to_owned())
            .map_err(|_| TlsConnectError::InvalidHost(host.to_owned()))?;
        let client_cert = Arc::new(ClientCertResolver::new(self.identity.clone()));

        let builder = ClientConfig::builder_with_provider(crypto_provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsConnectError::Handshake(error.to_string()))?;
        let mut config = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(client_cert.clone());
        // A link keeps one session for hours, and its files may have changed before the next one.
        config.resumption = Resumption::disabled();

        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(stream) => Ok(TlsStream::new(stream, client_cert)),
            Err(error) => {
                let text = verifier
                    .rejection_reason()
                    .unwrap_or_else(|| explain::explain_handshake_error(&error, &client_cert));
                Err(TlsConnectError::Handshake(text))
            }
        }
    }
}

/// The cryptography provider for all TLS. It also has the post-quantum groups that rustls leaves out by default.
pub fn crypto_provider() -> Arc<CryptoProvider> {
    let kx_groups = aws_lc_rs::ALL_KX_GROUPS.to_vec();
    Arc::new(CryptoProvider { kx_groups, ..aws_lc_rs::default_provider() })
}

#[cfg(test)]
mod tests;
