//! Reads the keys that agents and consumers share, and the keys with which a node dials another one.

use super::credentials::Credentials;
use super::fault_list::Checked;
use super::listeners::{Guards, Listeners};
use super::machines;
use super::section::Section;
use super::tls::{self, NodeTls};
use super::value::Value;
use crate::model::{Listen, TlsClient, TlsServer};

/// The machine, the listeners and the certificates of an agent or a consumer.
pub(crate) struct NodeDraft<'c> {
    pub(crate) name: &'c str,
    pub(crate) host: Checked<Option<String>>,
    pub(crate) listeners: Checked<Listeners<'c>>,
    pub(crate) tls: Checked<Option<NodeTls>>,
}

impl<'c> NodeDraft<'c> {
    /// Reads the node, and checks that its `listeners` have guards and a certificate.
    pub(crate) fn read(
        section: &Section<'c>,
        name: &'c str,
        listeners: fn(&Section<'c>, &'c str) -> Checked<Listeners<'c>>,
    ) -> Self {
        let host = section.read("host", machines::host);
        let listeners = listeners(section, name);
        let tls = section.read("tls", tls::node);
        if let Ok(listeners) = &listeners {
            let guards = Guards {
                users: section.get("users").is_some(),
                certificates: tls::asks_for_certificates(&tls),
            };
            if let Ok(open) = section.read("open", Value::flag) {
                listeners.check_open(open.unwrap_or(false), guards);
            }
            if let Ok(tls) = &tls {
                listeners.check_tls(section, tls.as_ref());
            }
        }
        Self { name, host, listeners, tls }
    }

    pub(crate) fn listen(&self) -> Listen {
        self.listeners.as_ref().map(Listeners::listen).unwrap_or_default()
    }

    pub(crate) fn server_tls(&self) -> Option<TlsServer> {
        self.tls.as_ref().ok()?.as_ref()?.server()
    }

    pub(crate) fn client_tls(&self) -> TlsClient {
        self.tls.clone().ok().flatten().unwrap_or_default().client
    }
}

/// The settings with which a link, a `collect` or a consumer dials. They replace those of the node at the far end.
pub(crate) struct DialDraft<'c> {
    pub(crate) credentials: Checked<Credentials>,
    pub(crate) tls: Checked<Option<TlsClient>>,
    /// Where to report that `tls` has no effect. `None` if a listener uses it too.
    pub(crate) tls_at: Option<Value<'c>>,
    pub(crate) prefer_first: Option<bool>,
}

impl<'c> DialDraft<'c> {
    pub(crate) fn read(section: &Section<'c>, tls: impl FnOnce(&Value<'c>) -> Checked<TlsClient>) -> Self {
        Self {
            credentials: Credentials::read(section),
            tls: section.read("tls", tls),
            tls_at: section.get("tls").cloned(),
            prefer_first: section.value("prefer_first", Value::flag),
        }
    }
}
