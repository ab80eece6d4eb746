//! Loads the certificate and the users of a node's listeners.

use access::tls::{ClientCertPolicy, ListenerCertificates, TlsSessionAcceptor};
use access::users::UserDirectory;
use anyhow::{Context, Result};
use forwarder::Clock;
use forwarder::tls::TlsClientCredentials;
use topology::model::ListenProtocol;

use crate::node::setup::NodeSetup;

/// The certificate and the users that protect the listeners. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct ListenerAuth {
    pub(super) certificates: Option<ListenerCertificates>,
    pub(super) users: UserDirectory,
    /// Whether a user can log in with a passcode.
    has_passcodes: bool,
}

impl ListenerAuth {
    /// No TLS and no authentication.
    pub(crate) fn disabled() -> Self {
        Self {
            certificates: None,
            users: UserDirectory::without_authentication(),
            has_passcodes: false,
        }
    }

    /// Returns the certificate and users for `new`. Each is reused if its settings are the same as in `old`, even if its
    /// files are being replaced right now.
    pub(super) async fn reload(
        &self,
        old: Option<&NodeSetup>,
        new: &NodeSetup,
        clock: &Clock,
    ) -> Result<Self> {
        // A link reads its TLS files on each connect. Check them now, so a reload cannot break a working link.
        if let Some(old) = old {
            for tls in new.added_tls_settings(old) {
                TlsClientCredentials::load(tls)
                    .await
                    .context("cannot set up TLS for a link")?;
            }
        }

        let certificates = if old.is_some_and(|old| old.tls == new.tls) {
            self.certificates.clone()
        } else if let Some(files) = &new.tls {
            let result = ListenerCertificates::load(files, clock.clone()).await;
            Some(result.context("cannot set up TLS for the listeners")?)
        } else {
            None
        };

        let users = if old.is_some_and(|old| old.users == new.users) {
            self.users.clone()
        } else {
            self.users
                .reload(&new.users, clock)
                .context("cannot use the `users` of the topology")?
        };

        let has_passcodes = new.users.iter().any(|user| user.passcode.is_some());
        Ok(Self { certificates, users, has_passcodes })
    }

    /// With a `client_ca`, a client needs a certificate unless it can log in with a passcode.
    pub(super) fn tls_acceptor(&self, protocol: ListenProtocol) -> Option<TlsSessionAcceptor> {
        let is_optional = self.has_passcodes && protocol.spec().supports_logins;
        let policy = if is_optional {
            ClientCertPolicy::Optional
        } else {
            ClientCertPolicy::Required
        };
        Some(self.certificates.as_ref()?.acceptor(policy))
    }
}
