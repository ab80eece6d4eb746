//! Presents the client certificate, and records whether the peer requested one. In TLS 1.3 the peer rejects a client
//! certificate only after the handshake, so this is needed to explain a later error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;

use super::identity::Identity;

/// Presents the client certificate, if there is one, when the peer requests it.
#[derive(Debug)]
pub(super) struct Presenter {
    identity: Option<Identity>,
    asked: AtomicBool,
}

impl Presenter {
    pub(super) fn new(identity: Option<Identity>) -> Self {
        Self { identity, asked: AtomicBool::new(false) }
    }

    /// The likely cause if the peer closes the session during or just after the handshake.
    pub(super) fn suspicion(&self) -> Option<String> {
        if !self.asked.load(Ordering::Relaxed) {
            return None;
        }

        let hint = match &self.identity {
            None => "it requested a client certificate, but the link has none: set tls.cert and tls.key"
                .to_owned(),
            Some(identity) => format!(
                "it may have rejected our client certificate {} ({}): the peer must trust the issuing CA",
                identity.file().display(),
                identity.certificate().subject
            ),
        };
        Some(hint)
    }
}

impl ResolvesClientCert for Presenter {
    fn resolve(&self, _issuers: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.store(true, Ordering::Relaxed);
        self.identity.as_ref().map(Identity::certified_key)
    }

    fn has_certs(&self) -> bool {
        self.identity.is_some()
    }
}
