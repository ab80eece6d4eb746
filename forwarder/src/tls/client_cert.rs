//! Presents the client certificate, and records whether the peer requested one. In TLS 1.3 the peer rejects a client
//! certificate only after the handshake, so this is needed to explain a later error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;

use super::identity::CertificateWithKey;

/// Presents the client certificate, if there is one, when the peer requests it.
#[derive(Debug)]
pub(super) struct ClientCertResolver {
    identity: Option<CertificateWithKey>,
    was_requested: AtomicBool,
}

impl ClientCertResolver {
    pub(super) fn new(identity: Option<CertificateWithKey>) -> Self {
        Self { identity, was_requested: AtomicBool::new(false) }
    }

    /// The likely cause if the peer closes the session during or just after the handshake.
    pub(super) fn rejection_hint(&self) -> Option<String> {
        if !self.was_requested.load(Ordering::Relaxed) {
            return None;
        }

        let hint = match &self.identity {
            None => "it requested a client certificate, but the link has none: set tls.cert and tls.key"
                .to_owned(),
            Some(identity) => format!(
                "it may have rejected our client certificate {} ({}): the peer must trust the issuing CA",
                identity.cert_path().display(),
                identity.certificate().subject
            ),
        };
        Some(hint)
    }
}

impl ResolvesClientCert for ClientCertResolver {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.was_requested.store(true, Ordering::Relaxed);
        self.identity.as_ref().map(CertificateWithKey::certified_key)
    }

    fn has_certs(&self) -> bool {
        self.identity.is_some()
    }
}
