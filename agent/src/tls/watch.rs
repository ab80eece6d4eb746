//! Polls all certificate files of a node: the listener certificate and the client certificates of its links.

use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use forwarder::tls::Identity;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use topology::model::TlsIdentity;

use super::Certificates;
use crate::fingerprint::FileFingerprints;
use crate::metrics::Metrics;

/// How often the files are checked for changes.
const POLL_EVERY: Duration = Duration::from_secs(1);

/// Polls a node's certificates for changes until `stop`. A certificate shared by several links is checked once.
pub(crate) async fn watch(
    own: Option<Certificates>,
    of_links: Vec<TlsIdentity>,
    clock: Clock,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
) {
    let mut links: Vec<LinkCertificate> = Vec::new();
    for files in of_links {
        if links.iter().all(|other| other.files != files) {
            links.push(LinkCertificate::new(files));
        }
    }
    metrics.forget_certificates();
    let mut tick = interval(POLL_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        if let Some(own) = &own {
            own.poll(&metrics).await;
        }
        for link in &mut links {
            link.poll(&clock, &metrics).await;
        }
    }
}

/// Monitors a link's client certificate. The link reloads the files itself on every connect. This type only reports the
/// time until expiry, and whether the next connect could use the certificate.
#[derive(Debug)]
pub(super) struct LinkCertificate {
    files: TlsIdentity,
    /// The fingerprints of the files when they were last read.
    seen: Option<FileFingerprints>,
    not_after_seconds: Option<i64>,
    is_stale: bool,
}

impl LinkCertificate {
    pub(super) fn new(files: TlsIdentity) -> Self {
        Self { files, seen: None, not_after_seconds: None, is_stale: false }
    }

    /// Reads the files if they have changed, and sets the gauges in `metrics`.
    pub(super) async fn poll(&mut self, clock: &Clock, metrics: &Metrics) {
        let seen = Some(FileFingerprints::of([self.files.cert.as_path(), &self.files.key].into_iter()).await);
        if self.seen != seen {
            self.seen = seen;
            let read = Identity::read(&self.files).await;
            self.is_stale = read.is_err();
            match read {
                Ok(identity) => self.not_after_seconds = Some(identity.certificate().not_after_seconds),
                Err(reason) => {
                    tracing::warn!(%reason, "cannot load a link's client certificate; the link will be unable to reconnect")
                }
            }
        }
        let left = self.not_after_seconds.map(|end| end.saturating_sub(clock.now_seconds()));
        metrics.certificate(&self.files.cert, left, self.is_stale);
    }
}
