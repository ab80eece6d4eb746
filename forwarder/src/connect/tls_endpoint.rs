//! Keeps the certificate expiry of a next hop up to date.
//!
//! A session may outlive its certificate, and a standby endpoint has no session at all.
//! [`TlsEndpoint::refresh_certificate_expiry`] therefore performs a separate handshake when the recorded expiry is
//! missing or stale.

use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;
use topology::model::{Endpoint, Proxy, TlsClientSettings};

use super::{CONNECT_TIMEOUT, connect_with_path_watch, open_tunnel};
use crate::clock::WallTime;
use crate::tls::{TlsClientCredentials, recorded_expiry};

/// How long before its expiry a certificate triggers a warning.
pub const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 24 * 3600);
/// The refresh interval for certificates that are not about to expire.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(20);

/// An address of a next hop that uses TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsEndpoint {
    /// The address.
    pub endpoint: Endpoint,
    /// The proxy that the link uses.
    pub proxy: Option<Proxy>,
    /// The TLS settings of the link.
    pub client: TlsClientSettings,
}

impl TlsEndpoint {
    /// When the certificate chain from the last handshake expires.
    pub fn certificate_expiry(&self) -> Option<WallTime> {
        recorded_expiry(&self.endpoint).map(|record| record.expires_at)
    }

    /// Fetches the certificate again, unless a recent handshake showed that it is not about to expire.
    pub async fn refresh_certificate_expiry(&self, now: WallTime) {
        if let Some(record) = recorded_expiry(&self.endpoint) {
            let expires_soon = record.expires_at < now + EXPIRY_WARNING_PERIOD;
            let is_stale = record.handshake_at.elapsed() >= REFRESH_INTERVAL;
            if !expires_soon && !is_stale {
                return;
            }
        }

        // The link itself reports connection errors.
        _ = timeout(REFRESH_TIMEOUT, self.probe_and_record_expiry()).await;
    }

    /// Opens and closes a TLS session. The handshake records the certificate expiry.
    async fn probe_and_record_expiry(&self) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let credentials = TlsClientCredentials::load(&self.client).await?;
        let (stream, _) = match &self.proxy {
            Some(proxy) => open_tunnel(proxy, &self.endpoint, CONNECT_TIMEOUT).await?,
            None => connect_with_path_watch(&self.endpoint, CONNECT_TIMEOUT).await?,
        };

        let mut session = credentials.connect_and_record_expiry(stream, &self.endpoint).await?;
        session.shutdown().await?;

        // Unread session tickets would turn the close into a reset, which the peer logs as an error.
        tokio::io::copy(&mut session, &mut tokio::io::sink()).await?;
        Ok(())
    }
}
