//! Parses the keys common to agents and consumers.

use super::addresses;
use super::listeners::ListenerDrafts;
use super::section::{ConfigSection, KeySpec, ValueShape};
use super::tls::{self, NodeTls};
use super::value::{CheckResult, ConfigValue};
use crate::model::{ListenSettings, Machine, TlsClientSettings, TlsServerSettings};

pub(crate) const OPEN: KeySpec =
    KeySpec::new("open", ValueShape::Flag, "Allow unauthenticated listeners on non-loopback addresses.");
pub(crate) const TLS: KeySpec =
    KeySpec::new("tls", ValueShape::Map(tls::NODE_KEYS), "The node certificate and trusted CAs.");

/// The machine, the listeners and the certificates of an agent or a consumer.
pub(crate) struct NodeDraft<'c> {
    pub(crate) name: &'c str,
    pub(crate) host: CheckResult<Option<String>>,
    pub(crate) listeners: CheckResult<ListenerDrafts<'c>>,
    pub(crate) tls: CheckResult<NodeTls>,
}

impl<'c> NodeDraft<'c> {
    /// Parses the node, and checks that its `listeners` are protected and have a certificate where needed.
    pub(crate) fn read(
        section: &ConfigSection<'c>,
        name: &'c str,
        listeners: CheckResult<ListenerDrafts<'c>>,
    ) -> Self {
        let host = section.read("host", |value| value.parse(addresses::parse_host));
        let node = Self { name, host, listeners, tls: tls::read_node_tls(section) };

        if let Ok(listeners) = &node.listeners {
            // An invalid `open` skips the check, because its meaning is unknown.
            if let Ok(None | Some(false)) = section.read("open", ConfigValue::read_bool) {
                listeners.check_authentication(section.has_key("users"), node.requests_client_certificates());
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
        Some(Machine::from_host(host.as_deref()))
    }

    /// Whether the TLS listeners request a client certificate. Returns `true` if `tls` is invalid.
    pub(crate) fn requests_client_certificates(&self) -> bool {
        match &self.tls {
            Ok(tls) => tls.client_ca.is_some(),
            Err(_) => true,
        }
    }

    pub(crate) fn listen_addresses(&self) -> ListenSettings {
        self.listeners
            .as_ref()
            .map(ListenerDrafts::to_model)
            .unwrap_or_default()
    }

    /// The settings for the listeners. `None` if there is no certificate.
    pub(crate) fn server_tls(&self) -> Option<TlsServerSettings> {
        let NodeTls { client, client_ca } = self.tls.clone().ok()?;
        Some(TlsServerSettings { identity: client.identity?, client_ca })
    }

    pub(crate) fn client_tls(&self) -> CheckResult<TlsClientSettings> {
        self.tls.clone().map(|tls| tls.client)
    }
}
