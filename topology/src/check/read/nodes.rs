//! Parses the keys common to agents and consumers.

use super::addresses;
use super::listeners::Listeners;
use super::section::{Key, Section, Shape};
use super::tls::{self, NodeTls};
use super::value::{Checked, Value};
use crate::model::{Listen, Machine, TlsClient, TlsServer};

pub(crate) const OPEN: Key =
    Key::new("open", Shape::Flag, "Allow unauthenticated listeners on non-loopback addresses.");
pub(crate) const TLS: Key =
    Key::new("tls", Shape::Map(tls::NODE_KEYS), "The node certificate and trusted CAs.");

/// The machine, the listeners and the certificates of an agent or a consumer.
pub(crate) struct NodeDraft<'c> {
    pub(crate) name: &'c str,
    pub(crate) host: Checked<Option<String>>,
    pub(crate) listeners: Checked<Listeners<'c>>,
    pub(crate) tls: Checked<NodeTls>,
}

impl<'c> NodeDraft<'c> {
    /// Parses the node, and checks that its `listeners` are protected and have a certificate where needed.
    pub(crate) fn read(section: &Section<'c>, name: &'c str, listeners: Checked<Listeners<'c>>) -> Self {
        let host = section.read("host", |value| value.parse(addresses::host));
        let node = Self { name, host, listeners, tls: tls::node(section) };

        if let Ok(listeners) = &node.listeners {
            // An invalid `open` skips the check, because its meaning is unknown.
            if let Ok(None | Some(false)) = section.read("open", Value::flag) {
                listeners.check_guards(section.has("users"), node.asks_for_certificates());
            }
            if let Ok(tls) = &node.tls {
                listeners.check_tls(section, tls);
            }
        }

        node
    }

    /// `None` if `host` is invalid.
    pub(crate) fn machine(&self) -> Option<Machine> {
        let host = self.host.as_ref().ok()?;
        Some(Machine::of(host.as_deref()))
    }

    /// Whether the TLS listeners request a client certificate. Returns `true` if `tls` is invalid.
    pub(crate) fn asks_for_certificates(&self) -> bool {
        match &self.tls {
            Ok(tls) => tls.client_ca.is_some(),
            Err(_) => true,
        }
    }

    pub(crate) fn listen(&self) -> Listen {
        self.listeners.as_ref().map(Listeners::listen).unwrap_or_default()
    }

    /// The settings for the listeners. `None` if there is no certificate.
    pub(crate) fn server_tls(&self) -> Option<TlsServer> {
        let NodeTls { client, client_ca } = self.tls.clone().ok()?;
        Some(TlsServer { identity: client.identity?, client_ca })
    }

    pub(crate) fn client_tls(&self) -> Checked<TlsClient> {
        self.tls.clone().map(|tls| tls.client)
    }
}
