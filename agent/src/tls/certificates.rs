//! Holds the certificate in use, and watches its files. Changed files come into use once certificate, key and
//! chain fit together. Until then the old certificate stays in use, and a gauge shows it. Open sessions keep
//! the certificate that they began with.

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
    /// Whether the content that was read last is not in use.
    is_stale: bool,
}

impl Certificates {
    /// Reads `files`. A certificate that has expired or is not valid yet comes into use all the same, and is
    /// logged as an error. There is no other certificate, and the agent has other work besides its listeners.
    pub(crate) async fn open(files: &TlsServer, clock: Clock) -> Result<Self, CertificateSetError> {
        let seen = fingerprints(files).await;
        let set = CertificateSet::read(files, &clock).await?;
        if let Some(fault) = set.identity.certificate().time_fault(clock.now_seconds()) {
            let file = set.identity.file().display();
            tracing::error!(%file, %fault, "the TLS certificate has expired or is not valid yet; clients will reject it");
        }
        let current = Arc::new(Mutex::new(Current { set, seen, is_stale: false }));
        Ok(Self { files: Arc::new(files.clone()), clock, current })
    }

    /// Returns the acceptor for a new connection.
    pub(crate) fn acceptor(&self, client: ClientCertificate) -> Acceptor {
        Acceptor::new(self.config(client), Arc::clone(&self.files))
    }

    /// Returns the rustls configuration in use.
    pub(super) fn config(&self, client: ClientCertificate) -> Arc<ServerConfig> {
        self.current.lock().set.config(client)
    }

    /// Reads the files again if they have changed, or if their content was rejected before. Sets the gauges in `metrics`.
    pub(super) async fn poll(&self, metrics: &Metrics) {
        // The fingerprints are taken before the files are read. So the next check finds a change in between.
        let seen = fingerprints(&self.files).await;
        let is_changed = self.current.lock().seen != seen;
        // A rejected certificate may become valid later, without a change of its file.
        if is_changed || self.current.lock().is_stale {
            let read = self.read_in_time().await;
            self.take(read, seen, is_changed);
        }
        let current = self.current.lock();
        let left =
            current.set.identity.certificate().not_after_seconds.saturating_sub(self.clock.now_seconds());
        metrics.certificate(&self.files.identity.cert, Some(left), current.is_stale);
    }

    async fn read_in_time(&self) -> Result<CertificateSet, String> {
        let set = CertificateSet::read(&self.files, &self.clock).await.map_err(|error| error.to_string())?;
        match set.identity.certificate().time_fault(self.clock.now_seconds()) {
            None => Ok(set),
            Some(fault) => Err(format!("the certificate {} {fault}", self.files.identity.cert.display())),
        }
    }

    fn take(&self, read: Result<CertificateSet, String>, seen: FileFingerprints, is_changed: bool) {
        let file = self.files.identity.cert.display();
        let mut current = self.current.lock();
        current.seen = seen;
        current.is_stale = read.is_err();
        match read {
            Ok(set) => {
                current.set = set;
                tracing::info!(%file, "the changed certificate is in use for new connections");
            }
            Err(reason) if is_changed => {
                tracing::warn!(%file, %reason, "the changed certificate cannot be used; the old one stays in use");
            }
            Err(_) => {}
        }
    }
}

async fn fingerprints(files: &TlsServer) -> FileFingerprints {
    let identity = [files.identity.cert.as_path(), &files.identity.key];
    FileFingerprints::of(identity.into_iter().chain(files.client_ca.as_deref())).await
}
