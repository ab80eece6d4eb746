//! The TLS 1.2 and 1.3 client for upstreams. It verifies the peer's certificate and host name, and its errors include a
//! remedy.
//!
//! Only this module, its children and the agent's `tls` use rustls. All files are reread for each connection, because
//! operators rotate them while the process is running. The agent's listeners use the same code to read their files.

mod authorities;
mod certificate;
mod expiry;
mod explain;
mod file;
mod identity;
mod presenter;
mod stream;
#[cfg(test)]
pub(crate) mod testing;
mod verifier;

use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::client::Resumption;
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use topology::model::{Endpoint, TlsClient};

pub use authorities::Authorities;
pub use certificate::Certificate;
pub(crate) use expiry::recorded_expiry;
pub use file::FileError;
pub use identity::Identity;
pub use stream::TlsStream;

use presenter::Presenter;
use verifier::Verifier;

use crate::duration::Rounded;

/// Why a TLS session could not be established.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TlsError {
    /// The host in the topology is neither a DNS name nor an IP address, so it cannot be verified.
    #[error("`{0}` is neither a DNS name nor an IP address, so no certificate can match it")]
    Host(String),
    /// The handshake timed out.
    #[error("the TLS handshake timed out after {} (is this the TLS port?)", Rounded(*.0))]
    Silent(Duration),
    /// The handshake failed. The message contains the cause and the remedy.
    #[error("{0}")]
    Handshake(String),
}

/// The loaded CA certificates and client identity of a link.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    authorities: Authorities,
    identity: Option<Identity>,
}

/// Loads a client's TLS files on first use. Many connections can share them, which helps because loading the system CAs
/// takes several milliseconds.
#[derive(Debug, Clone, Default)]
pub struct TlsOnce {
    client: TlsClient,
    files: tokio::sync::OnceCell<TlsFiles>,
}

impl TlsOnce {
    /// Creates the cache without reading any files.
    pub fn new(client: TlsClient) -> Self {
        Self { client, files: Default::default() }
    }

    pub(crate) async fn files(&self) -> Result<&TlsFiles, FileError> {
        self.files.get_or_try_init(|| TlsFiles::read(&self.client)).await
    }
}

impl TlsFiles {
    /// Reads the files that `client` names.
    pub async fn read(client: &TlsClient) -> Result<Self, FileError> {
        let authorities = match &client.ca {
            Some(file) => Authorities::read(file).await?,
            None => Authorities::of_the_system()?,
        };
        let identity = match &client.identity {
            Some(identity) => Some(Identity::read(identity).await?),
            None => None,
        };
        Ok(Self { authorities, identity })
    }

    /// Starts a TLS session over `stream`. The peer's certificate must be valid for `host`. The caller applies the
    /// timeout.
    pub async fn begin(&self, stream: TcpStream, host: &str) -> Result<TlsStream, TlsError> {
        let verifier = Arc::new(Verifier::new(&self.authorities, host)?);
        self.handshake(stream, host, &verifier).await
    }

    /// Like [`Self::begin`], but also records the certificate expiry of `endpoint`.
    pub(crate) async fn begin_at(
        &self,
        stream: TcpStream,
        endpoint: &Endpoint,
    ) -> Result<TlsStream, TlsError> {
        let verifier = Arc::new(Verifier::new(&self.authorities, &endpoint.host)?);
        let result = self.handshake(stream, &endpoint.host, &verifier).await;

        // The expiry is recorded even if the certificate was rejected.
        if let Some(expires_at) = verifier.expiry() {
            expiry::record(endpoint, expires_at);
        }
        result
    }

    async fn handshake(
        &self,
        stream: TcpStream,
        host: &str,
        verifier: &Arc<Verifier>,
    ) -> Result<TlsStream, TlsError> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| TlsError::Host(host.to_owned()))?;
        let client_cert = Arc::new(Presenter::new(self.identity.clone()));

        let builder = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| TlsError::Handshake(error.to_string()))?;
        // The custom verifier leaves the decision to webpki, and only adds an explanation.
        let mut config = builder
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_cert_resolver(client_cert.clone());
        // A link keeps one session for hours, and its files may have changed before the next one.
        config.resumption = Resumption::disabled();

        match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
            Ok(stream) => Ok(TlsStream::new(stream, client_cert)),
            Err(error) => {
                let text = verifier.refusal().unwrap_or_else(|| explain::handshake(&error, &client_cert));
                Err(TlsError::Handshake(text))
            }
        }
    }
}

/// The cryptography provider for all TLS.
pub fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

#[cfg(test)]
mod tests;
