//! Holds the certificate in use, and watches its files. Changed files come into use once certificate, key and
//! chain fit together. Until then the old certificate stays in use, and a gauge shows it. Open sessions keep
//! the certificate that they began with.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use parking_lot::{Mutex, MutexGuard};
use rustls::ServerConfig;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use topology::model::TlsServer;

use super::set::{CertificateSet, CertificateSetError};
use super::{Acceptor, ClientCertificate, LinkCertificates};
use crate::fingerprint::FileFingerprints;
use crate::metrics::Metrics;

/// How often the files are checked for changes.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The certificate of an agent's listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Certificates(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    files: TlsServer,
    clock: Clock,
    current: Mutex<Current>,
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
        let current = Mutex::new(Current { set, seen, is_stale: false });
        Ok(Self(Arc::new(Inner { files: files.clone(), clock, current })))
    }

    /// Returns an acceptor for a listener.
    pub(crate) fn acceptor(&self, client: ClientCertificate) -> Acceptor {
        Acceptor::new(self.clone(), client)
    }

    /// Returns the rustls configuration in use.
    pub(super) fn config(&self, client: ClientCertificate) -> Arc<ServerConfig> {
        self.current().set.config(client)
    }

    /// The file with the CAs that sign client certificates.
    pub(super) fn client_ca(&self) -> Option<&Path> {
        self.0.files.client_ca.as_deref()
    }

    /// The file of the certificate.
    pub(super) fn file(&self) -> &Path {
        &self.0.files.identity.cert
    }

    /// Reads the files again if they have changed, or if their content was rejected before. Sets the gauges in `metrics`.
    pub(crate) async fn look(&self, metrics: &Metrics) {
        // The fingerprints are taken before the files are read. So the next check finds a change in between.
        let seen = fingerprints(&self.0.files).await;
        let (is_changed, is_stale) = {
            let current = self.current();
            (current.seen != seen, current.is_stale)
        };
        // A rejected certificate may become valid later, without a change of its file.
        if is_changed || is_stale {
            let read = self.read_in_time().await;
            self.take(read, seen, is_changed);
        }
        self.show(metrics);
    }

    async fn read_in_time(&self) -> Result<CertificateSet, String> {
        let Inner { files, clock, .. } = &*self.0;
        let set = CertificateSet::read(files, clock).await.map_err(|error| error.to_string())?;
        match set.identity.certificate().time_fault(clock.now_seconds()) {
            None => Ok(set),
            Some(fault) => Err(format!("the certificate {} {fault}", self.file().display())),
        }
    }

    fn take(&self, read: Result<CertificateSet, String>, seen: FileFingerprints, is_changed: bool) {
        let file = self.file().display();
        let mut current = self.current();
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

    fn show(&self, metrics: &Metrics) {
        let (not_after, is_stale) = {
            let current = self.current();
            (current.set.identity.certificate().not_after_seconds, current.is_stale)
        };
        let left = not_after.saturating_sub(self.0.clock.now_seconds());
        metrics.certificate(self.file(), Some(left), is_stale);
    }

    fn current(&self) -> MutexGuard<'_, Current> {
        self.0.current.lock()
    }
}

async fn fingerprints(files: &TlsServer) -> FileFingerprints {
    let identity = [files.identity.cert.as_path(), &files.identity.key];
    FileFingerprints::of(identity.into_iter().chain(files.client_ca.as_deref())).await
}

/// Checks all certificates of a node for changes until `stop`.
pub(crate) async fn keep_looking(
    own: Option<Certificates>,
    mut links: LinkCertificates,
    stop: CancellationToken,
) {
    links.metrics().forget_certificates();
    let mut tick = interval(LOOK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        if let Some(own) = &own {
            own.look(links.metrics()).await;
        }
        links.look().await;
    }
}
