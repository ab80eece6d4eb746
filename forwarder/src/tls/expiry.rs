//! Records the expiry of a next hop's certificate chain on every handshake.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;
use topology::model::Endpoint;

use super::CertificateInfo;
use crate::clock::WallTime;

/// Each intermediate certificate may cost one verification.
const MAX_INTERMEDIATES: usize = 8;

/// The latest record per address. Bounded, because a process connects only to addresses in its topology.
static EXPIRIES: Mutex<BTreeMap<String, CertificateExpiryRecord>> = Mutex::new(BTreeMap::new());

/// The expiry of the certificate chain that a peer presented in one handshake.
#[derive(Clone, Copy)]
pub(crate) struct CertificateExpiryRecord {
    pub(crate) expires_at: WallTime,
    pub(crate) handshake_at: Instant,
}

/// The expiry from the last handshake with `endpoint`.
pub(crate) fn recorded_expiry(endpoint: &Endpoint) -> Option<CertificateExpiryRecord> {
    EXPIRIES.lock().get(&endpoint.to_string()).copied()
}

pub(super) fn record_expiry(endpoint: &Endpoint, expires_at: WallTime) {
    let record = CertificateExpiryRecord { expires_at, handshake_at: Instant::now() };
    EXPIRIES.lock().insert(endpoint.to_string(), record);
}

/// The latest time at which the chain `is_valid`, or the leaf's expiry if it is never valid. Servers often send
/// intermediates that this client does not need, so only verification shows which ones matter.
pub(super) fn chain_expiry(
    leaf: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
    is_valid: impl Fn(UnixTime) -> bool,
) -> Option<WallTime> {
    let leaf_expiry = expiry_since_epoch(leaf)?;

    // The chain expires with its leaf, or with an intermediate that expires earlier.
    let candidates = intermediates
        .iter()
        .take(MAX_INTERMEDIATES)
        .filter_map(expiry_since_epoch)
        .filter(|&expiry| expiry < leaf_expiry)
        .chain([leaf_expiry]);

    let valid_until = candidates
        .filter(|&expiry| is_valid(UnixTime::since_unix_epoch(expiry)))
        .max();
    Some(WallTime::EPOCH + valid_until.unwrap_or(leaf_expiry))
}

fn expiry_since_epoch(der: &CertificateDer<'_>) -> Option<Duration> {
    let certificate = CertificateInfo::parse(der)?;
    let seconds = u64::try_from(certificate.not_after_seconds).ok()?;
    Some(Duration::from_secs(seconds))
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
            params
                .self_signed(&rcgen::KeyPair::generate().unwrap())
                .unwrap()
                .der()
                .clone()
        });

        for (valid_until, expected) in [(2020, 2020), (2030, 2030), (2040, 2040), (1980, 2040)] {
            let is_valid =
                |time: UnixTime| time.as_secs().cast_signed() <= end_of(valid_until).unix_timestamp();
            assert_eq!(
                chain_expiry(&leaf, &intermediates, is_valid),
                Some(WallTime(end_of(expected).unix_timestamp() * 1000))
            );
        }
    }
}
