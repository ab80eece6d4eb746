//! Records the expiry of a next hop's certificate chain on every handshake.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;
use topology::model::Endpoint;

use super::Certificate;
use crate::clock::Wall;

/// Each intermediate certificate may cost one verification.
const INTERMEDIATES_MAX: usize = 8;

/// The expiry and the handshake time, keyed by address. Bounded, because a process connects only to addresses in its
/// topology.
static EXPIRIES: Mutex<BTreeMap<String, (Wall, Instant)>> = Mutex::new(BTreeMap::new());

/// The expiry from the last handshake with `endpoint`, and the time of that handshake.
pub(crate) fn recorded_expiry(endpoint: &Endpoint) -> Option<(Wall, Instant)> {
    EXPIRIES.lock().get(&endpoint.to_string()).copied()
}

pub(super) fn record(endpoint: &Endpoint, expiry: Wall) {
    EXPIRIES.lock().insert(endpoint.to_string(), (expiry, Instant::now()));
}

/// The latest time at which the chain `is_valid`, or the leaf's expiry if it is never valid. Servers often send
/// intermediates that this client does not need, so only verification shows which ones matter.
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
