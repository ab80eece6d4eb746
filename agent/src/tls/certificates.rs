//! Holds the active listener certificate and reloads it when its files change. New files take effect once the
//! certificate, key and chain match. Until then the old certificate stays active, and a gauge reports it as stale. Open
//! sessions keep the certificate they started with.

use std::sync::Arc;

use forwarder::Clock;
use parking_lot::Mutex;
use rustls::ServerConfig;
use topology::model::TlsServer;

use super::set::{CertificateSet, CertificateSetError};
use super::{Acceptor, ClientCertificate};
use crate::fingerprint::FileFingerprints;
use crate::metrics::Metrics;

/// The certificate of an agent's listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Certificates {
    files: Arc<TlsServer>,
    clock: Clock,
    current: Arc<Mutex<Current>>,
}

#[derive(Debug)]
struct Current {
    set: CertificateSet,
    /// The fingerprints of the files when they were last read.
    seen: FileFingerprints,
    /// Whether the last reload failed.
    is_stale: bool,
}

impl Certificates {
    /// Loads `files`. A certificate that has expired or is not yet valid is logged as an error but still used, because
    /// there is no alternative and the agent's other work must continue.
    pub(crate) async fn open(files: &TlsServer, clock: Clock) -> Result<Self, CertificateSetError> {
        let file_fingerprints = fingerprints(files).await;
        let set = CertificateSet::read(files, &clock).await?;

        if let Some(validity_error) = set.identity.certificate().time_fault(clock.now_seconds()) {
            let file = set.identity.file().display();
            tracing::error!(%file, fault = %validity_error, "the TLS certificate has expired or is not valid yet; clients will reject it");
        }

        let current = Arc::new(Mutex::new(Current { set, seen: file_fingerprints, is_stale: false }));
        Ok(Self { files: Arc::new(files.clone()), clock, current })
    }

    /// Returns the acceptor for a new connection.
    pub(crate) fn acceptor(&self, policy: ClientCertificate) -> Acceptor {
        Acceptor::new(self.config(policy), Arc::clone(&self.files))
    }

    /// Returns the rustls configuration in use.
    pub(super) fn config(&self, policy: ClientCertificate) -> Arc<ServerConfig> {
        self.current.lock().set.config(policy)
    }

    /// Reloads the files if they have changed or the last reload failed. Updates the gauges in `metrics`.
    pub(super) async fn poll(&self, metrics: &Metrics) {
        // Fingerprint the files before reading them, so that the next poll detects a change in between.
        let file_fingerprints = fingerprints(&self.files).await;
        let has_changed = self.current.lock().seen != file_fingerprints;

        // A rejected certificate may become valid later without its file changing.
        if has_changed || self.current.lock().is_stale {
            let result = self.read_in_time().await;
            self.take(result, file_fingerprints, has_changed);
        }

        let current = self.current.lock();
        let expires_at = current.set.identity.certificate().not_after_seconds;
        let seconds_to_expiry = expires_at.saturating_sub(self.clock.now_seconds());
        metrics.certificate(&self.files.identity.cert, Some(seconds_to_expiry), current.is_stale);
    }

    /// Reads the files, and rejects a certificate that has expired or is not valid yet.
    async fn read_in_time(&self) -> Result<CertificateSet, String> {
        let set = CertificateSet::read(&self.files, &self.clock).await.map_err(|error| error.to_string())?;
        match set.identity.certificate().time_fault(self.clock.now_seconds()) {
            None => Ok(set),
            Some(validity_error) => {
                Err(format!("the certificate {} {validity_error}", self.files.identity.cert.display()))
            }
        }
    }

    fn take(
        &self,
        result: Result<CertificateSet, String>,
        file_fingerprints: FileFingerprints,
        has_changed: bool,
    ) {
        let file = self.files.identity.cert.display();
        let mut current = self.current.lock();
        current.seen = file_fingerprints;
        current.is_stale = result.is_err();

        match result {
            Ok(set) => {
                current.set = set;
                tracing::info!(%file, "reloaded the certificate; new connections will use it");
            }
            Err(reason) if has_changed => {
                tracing::warn!(%file, %reason, "cannot reload the certificate; still using the previous one");
            }
            // The warning was logged when the files changed.
            Err(_) => {}
        }
    }
}

async fn fingerprints(files: &TlsServer) -> FileFingerprints {
    let identity = [files.identity.cert.as_path(), &files.identity.key];
    FileFingerprints::of(identity.into_iter().chain(files.client_ca.as_deref())).await
}
