//! Polls all certificate files of a node: the listener certificate, the client certificates of its links, and its CAs.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use forwarder::tls::{CertificateWithKey, TrustStore};
use metrics::NodeMetrics;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use topology::model::TlsIdentityFiles;

use super::ListenerCertificates;
use crate::fingerprint::FileFingerprints;

/// How often the files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls a node's certificates for changes until `stop`. A certificate shared by several links is checked once.
pub async fn watch_certificates(
    listener_certificate: Option<ListenerCertificates>,
    link_identities: Vec<TlsIdentityFiles>,
    ca_files: BTreeSet<PathBuf>,
    clock: Clock,
    metrics: Arc<NodeMetrics>,
    stop: CancellationToken,
) {
    let mut link_certificates: Vec<LinkCertificateMonitor> = Vec::new();
    for files in link_identities {
        if link_certificates.iter().all(|other| other.files != files) {
            link_certificates.push(LinkCertificateMonitor::new(files));
        }
    }

    let mut authorities: Vec<_> = ca_files.into_iter().map(AuthorityMonitor::new).collect();

    metrics.clear_certificates();
    if listener_certificate.is_none() && link_certificates.is_empty() && authorities.is_empty() {
        return stop.cancelled().await;
    }

    let mut ticker = interval(POLL_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(ticker.tick()).await.is_some() {
        // If a file contains both a CA and this node's certificate, the certificate's status takes precedence.
        for authority in &mut authorities {
            authority.refresh_metrics(&clock, &metrics).await;
        }
        if let Some(listener_certificate) = &listener_certificate {
            listener_certificate.reload_if_changed(&metrics).await;
        }
        for certificate in &mut link_certificates {
            certificate.refresh_metrics(&clock, &metrics).await;
        }
    }
}

/// Monitors a file of trusted CAs. It expires with its last CA, because a bundle may contain unused, expired CAs.
struct AuthorityMonitor {
    file: PathBuf,
    /// The fingerprint of the file when it was last read.
    fingerprint: Option<FileFingerprints>,
    not_after_seconds: Option<i64>,
}

impl AuthorityMonitor {
    fn new(file: PathBuf) -> Self {
        Self { file, fingerprint: None, not_after_seconds: None }
    }

    async fn refresh_metrics(&mut self, clock: &Clock, metrics: &NodeMetrics) {
        let fingerprint = Some(FileFingerprints::from_paths([self.file.as_path()].into_iter()).await);

        // The listener or the link that uses an unreadable file reports it.
        if self.fingerprint != fingerprint
            && let Ok(authorities) = TrustStore::from_file(&self.file).await
        {
            self.not_after_seconds = authorities.last_expiry_seconds();
        }
        self.fingerprint = fingerprint;

        if let Some(expires_at) = self.not_after_seconds {
            metrics.set_certificate_status(
                &self.file,
                Some(expires_at.saturating_sub(clock.now_seconds())),
                false,
            );
        }
    }
}

/// Monitors a link's client certificate. The link reloads the files itself on every connect. This type only reports the
/// time until expiry, and whether the next connect could use the certificate.
#[derive(Debug)]
pub(super) struct LinkCertificateMonitor {
    files: TlsIdentityFiles,
    /// The fingerprints of the files when they were last read.
    file_fingerprints: Option<FileFingerprints>,
    not_after_seconds: Option<i64>,
    is_stale: bool,
}

impl LinkCertificateMonitor {
    pub(super) fn new(files: TlsIdentityFiles) -> Self {
        Self {
            files,
            file_fingerprints: None,
            not_after_seconds: None,
            is_stale: false,
        }
    }

    /// Reads the files if they have changed, and sets the gauges in `metrics`.
    pub(super) async fn refresh_metrics(&mut self, clock: &Clock, metrics: &NodeMetrics) {
        let paths = [self.files.cert.as_path(), &self.files.key];
        let fingerprints = FileFingerprints::from_paths(paths.into_iter()).await;

        if self.file_fingerprints.as_ref() != Some(&fingerprints) {
            self.file_fingerprints = Some(fingerprints);
            let result = CertificateWithKey::load(&self.files).await;
            self.is_stale = result.is_err();
            match result {
                Ok(identity) => self.not_after_seconds = Some(identity.certificate().not_after_seconds),
                Err(reason) => {
                    tracing::warn!(%reason, "cannot load a link's client certificate; the link will be unable to reconnect")
                }
            }
        }

        let seconds_to_expiry = self
            .not_after_seconds
            .map(|expires_at| expires_at.saturating_sub(clock.now_seconds()));
        metrics.set_certificate_status(&self.files.cert, seconds_to_expiry, self.is_stale);
    }
}
