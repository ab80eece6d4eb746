//! Tracks when the certificates of next hops expire.
//!
//! Every handshake records the expiry. A session may outlive its certificate, and a standby endpoint has no session at all. So
//! [`TlsEndpoint::refresh`] makes a handshake of its own when the record is missing or old.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::AsyncWriteExt as _;
use tokio::time::{Instant, timeout};
use topology::model::{Endpoint, Proxy, TlsClient};

use super::{Certificate, TlsFiles};
use crate::clock::Wall;
use crate::dial::{CONNECT_TIMEOUT, dial_watched, tunnel};

/// A certificate is a warning for this long before it expires.
pub const EXPIRY_WARNED: Duration = Duration::from_secs(14 * 24 * 3600);
/// The age at which the record of any other certificate is refreshed.
const REFRESH_AFTER: Duration = Duration::from_secs(3600);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(20);
/// Each intermediate certificate may cost one verification.
const INTERMEDIATES_MAX: usize = 8;

/// By address, the expiry and the time of the handshake. A process dials only the addresses in its topology.
static EXPIRIES: Mutex<BTreeMap<String, (Wall, Instant)>> = Mutex::new(BTreeMap::new());

/// An address of a next hop that uses TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsEndpoint {
    /// The address.
    pub endpoint: Endpoint,
    /// The proxy that the link uses.
    pub proxy: Option<Proxy>,
    /// The TLS settings of the link.
    pub client: TlsClient,
}

impl TlsEndpoint {
    /// When the certificate chain from the last handshake expires.
    pub fn expiry(&self) -> Option<Wall> {
        self.record().map(|(expiry, _)| expiry)
    }

    /// Reads the certificate again, unless a recent handshake has shown one that is valid for long.
    pub async fn refresh(&self, now: Wall) {
        if self
            .record()
            .is_none_or(|(expiry, at)| expiry < now + EXPIRY_WARNED || at.elapsed() >= REFRESH_AFTER)
        {
            // The link itself reports connection errors.
            _ = timeout(REFRESH_TIMEOUT, self.handshake()).await;
        }
    }

    fn record(&self) -> Option<(Wall, Instant)> {
        EXPIRIES.lock().get(&self.endpoint.to_string()).copied()
    }

    async fn handshake(&self) -> Option<()> {
        let files = TlsFiles::read(&self.client).await.ok()?;
        let (stream, _) = match &self.proxy {
            Some(proxy) => tunnel(proxy, &self.endpoint, CONNECT_TIMEOUT).await.ok()?,
            None => dial_watched(&self.endpoint, CONNECT_TIMEOUT).await.ok()?,
        };
        let mut session = files.begin_at(stream, &self.endpoint).await.ok()?;
        session.shutdown().await.ok()?;
        // Unread session tickets would turn the close into a reset, which the peer logs as an error.
        tokio::io::copy(&mut session, &mut tokio::io::sink()).await.ok().map(drop)
    }
}

pub(super) fn record(endpoint: &Endpoint, expiry: Wall) {
    EXPIRIES.lock().insert(endpoint.to_string(), (expiry, Instant::now()));
}

/// The last time at which a chain `is_valid`, or the expiry of its leaf if it never is. Servers often send intermediates that this
/// client does not need, so only a verification tells which ones count.
pub(super) fn of_chain(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    is_valid: impl Fn(UnixTime) -> bool,
) -> Option<Wall> {
    let expiry = |der: &CertificateDer<'_>| u64::try_from(Certificate::parse(der)?.not_after_seconds).ok();
    let of_leaf = expiry(leaf)?;
    let earlier =
        intermediates.iter().take(INTERMEDIATES_MAX).filter_map(expiry).filter(|seconds| *seconds < of_leaf);
    let valid = earlier
        .chain([of_leaf])
        .filter(|seconds| is_valid(UnixTime::since_unix_epoch(Duration::from_secs(*seconds))));
    Some(Wall::EPOCH + Duration::from_secs(valid.max().unwrap_or(of_leaf)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intermediate_that_the_verification_needs_counts() {
        let end_of = |year| rcgen::date_time_ymd(year, 12, 31);
        let [leaf, intermediates @ ..] = [2040, 2020, 2030].map(|year| {
            let mut params = rcgen::CertificateParams::default();
            params.not_after = end_of(year);
            params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().der().clone()
        });
        for (valid_until, expected) in [(2020, 2020), (2030, 2030), (2040, 2040), (1980, 2040)] {
            let is_valid = |at: UnixTime| at.as_secs().cast_signed() <= end_of(valid_until).unix_timestamp();
            assert_eq!(
                of_chain(&leaf, &intermediates, is_valid),
                Some(Wall(end_of(expected).unix_timestamp() * 1000))
            );
        }
    }
}
