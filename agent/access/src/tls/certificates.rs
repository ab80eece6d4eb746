//! Holds the active listener certificate and reloads it when its files change. New files take effect once the
//! certificate, key and chain match. Until then the old certificate stays active, and a gauge reports it as stale. Open
//! sessions keep the certificate they started with.

use std::sync::Arc;

use forwarder::Clock;
use metrics::NodeMetrics;
use parking_lot::Mutex;
use rustls::ServerConfig;
use topology::model::TlsServerSettings;

use super::set::{ListenerTlsConfig, ListenerTlsConfigError};
use super::{ClientCertPolicy, TlsSessionAcceptor};
use crate::fingerprint::FileFingerprints;

/// The certificate of an agent's listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ListenerCertificates {
    files: Arc<TlsServerSettings>,
    clock: Clock,
    current: Arc<Mutex<ActiveCertificate>>,
}

#[derive(Debug)]
struct ActiveCertificate {
    set: ListenerTlsConfig,
    /// The fingerprints of the files when they were last read.
    file_fingerprints: FileFingerprints,
    /// Whether the last reload failed.
    is_stale: bool,
}

impl ListenerCertificates {
    /// Loads `files`. A certificate that has expired or is not yet valid is logged as an error but still used, because
    /// there is no alternative and the agent's other work must continue.
    pub async fn load(files: &TlsServerSettings, clock: Clock) -> Result<Self, ListenerTlsConfigError> {
        let file_fingerprints = read_fingerprints(files).await;
        let set = ListenerTlsConfig::read(files, &clock).await?;

        if let Some(validity_error) = set.identity.certificate().validity_period_error(clock.now_seconds()) {
            let file = set.identity.cert_path().display();
            tracing::error!(%file, fault = %validity_error, "the TLS certificate has expired or is not valid yet; clients will reject it");
        }

        let current = Arc::new(Mutex::new(ActiveCertificate { set, file_fingerprints, is_stale: false }));
        Ok(Self { files: Arc::new(files.clone()), clock, current })
    }

    /// Returns the acceptor for a new connection.
    pub fn acceptor(&self, policy: ClientCertPolicy) -> TlsSessionAcceptor {
        TlsSessionAcceptor::new(self.config(policy), Arc::clone(&self.files))
    }

    /// Returns the rustls configuration in use.
    pub(super) fn config(&self, policy: ClientCertPolicy) -> Arc<ServerConfig> {
        self.current.lock().set.config(policy)
    }

    /// Reloads the files if they have changed or the last reload failed. Updates the gauges in `metrics`.
    pub(super) async fn reload_if_changed(&self, metrics: &NodeMetrics) {
        // Fingerprint the files before reading them, so that the next poll detects a change in between.
        let file_fingerprints = read_fingerprints(&self.files).await;
        let has_changed = self.current.lock().file_fingerprints != file_fingerprints;

        // A rejected certificate may become valid later without its file changing.
        if has_changed || self.current.lock().is_stale {
            let result = self.read_and_check_validity().await;
            self.apply_reload(result, file_fingerprints, has_changed);
        }

        let current = self.current.lock();
        let expires_at = current.set.identity.certificate().not_after_seconds;
        let seconds_to_expiry = expires_at.saturating_sub(self.clock.now_seconds());
        metrics.set_certificate_status(&self.files.identity.cert, Some(seconds_to_expiry), current.is_stale);
    }

    /// Reads the files, and rejects a certificate that has expired or is not valid yet.
    async fn read_and_check_validity(&self) -> Result<ListenerTlsConfig, String> {
        let set = ListenerTlsConfig::read(&self.files, &self.clock)
            .await
            .map_err(|error| error.to_string())?;
        match set
            .identity
            .certificate()
            .validity_period_error(self.clock.now_seconds())
        {
            None => Ok(set),
            Some(validity_error) => {
                Err(format!("the certificate {} {validity_error}", self.files.identity.cert.display()))
            }
        }
    }

    fn apply_reload(
        &self,
        result: Result<ListenerTlsConfig, String>,
        file_fingerprints: FileFingerprints,
        has_changed: bool,
    ) {
        let file = self.files.identity.cert.display();
        let mut current = self.current.lock();
        current.file_fingerprints = file_fingerprints;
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

async fn read_fingerprints(files: &TlsServerSettings) -> FileFingerprints {
    let identity = [files.identity.cert.as_path(), &files.identity.key];
    FileFingerprints::from_paths(identity.into_iter().chain(files.client_ca.as_deref())).await
}
