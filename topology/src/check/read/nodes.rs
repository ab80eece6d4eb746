//! Parses the keys common to agents and consumers.

use super::addresses;
use super::listeners::ListenerDrafts;
use super::section::{ConfigKeySpec, ConfigKeywordChoices, ConfigSection, ConfigValueType};
use super::tls::{self, NodeTlsSettings};
use super::value::{ConfigCheckResult, ConfigValue, collect_all_results};
use crate::model::{DeclaredMachine, ListenSettings, ListenerScheme, TlsClientSettings, TlsServerSettings};
use crate::names::closest_match;
use crate::yaml::YamlNode;

pub(crate) const OPEN: ConfigKeySpec = ConfigKeySpec::new(
    "open",
    ConfigValueType::AnyOf(&[
        ConfigValueType::Flag,
        ConfigValueType::List(&ConfigValueType::Choice(&ListenerKeywords)),
    ]),
    "The listeners that other hosts may use without authentication, such as [graphite], or true for all.",
);
pub(crate) const TLS: ConfigKeySpec =
    ConfigKeySpec::new("tls", ConfigValueType::Map(tls::NODE_KEYS), "The node certificate and trusted CAs.");

/// The machine, the listeners and the certificates of an agent or a consumer.
pub(crate) struct NodeDraft<'c> {
    pub(crate) name: &'c str,
    pub(crate) host: ConfigCheckResult<Option<String>>,
    pub(crate) listeners: ConfigCheckResult<ListenerDrafts<'c>>,
    pub(crate) tls: ConfigCheckResult<NodeTlsSettings>,
}

impl<'c> NodeDraft<'c> {
    /// Parses the node, and checks that its `listeners` are protected and have a certificate where needed.
    pub(crate) fn read(
        section: &ConfigSection<'c>,
        name: &'c str,
        listeners: ConfigCheckResult<ListenerDrafts<'c>>,
    ) -> Self {
        let host = section.read("host", |value| value.parse(addresses::parse_host));
        let node = Self { name, host, listeners, tls: tls::read_node_tls(section) };

        if let Ok(listeners) = &node.listeners {
            // An invalid `open` skips the check, because its meaning is unknown.
            if let Ok(open) = section.read("open", read_open_listeners) {
                listeners.report_unauthenticated(
                    &open.unwrap_or_default(),
                    section.has_key("users"),
                    node.requests_client_certificates(),
                );
            }
            if let Ok(tls) = &node.tls {
                listeners.check_tls(section, tls);
            }
        }

        node
    }

    /// `None` if `host` is invalid.
    pub(crate) fn machine(&self) -> Option<DeclaredMachine> {
        let host = self.host.as_ref().ok()?;
        Some(DeclaredMachine::from_host(host.as_deref()))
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
        let NodeTlsSettings { client, client_ca } = self.tls.clone().ok()?;
        Some(TlsServerSettings { identity: client.identity?, client_ca })
    }

    pub(crate) fn client_tls(&self) -> ConfigCheckResult<TlsClientSettings> {
        self.tls.clone().map(|tls| tls.client)
    }
}

/// The values that an `open` list may contain.
struct ListenerKeywords;

impl ConfigKeywordChoices for ListenerKeywords {
    fn keywords(&self) -> Vec<&'static str> {
        ListenerScheme::all().map(ListenerScheme::config_key).collect()
    }
}

fn read_open_listeners(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<ListenerScheme>> {
    match value.node() {
        YamlNode::Bool(true) => Ok(ListenerScheme::all().collect()),
        YamlNode::Bool(false) => Ok(Vec::new()),
        YamlNode::List(_) => collect_all_results(value.zero_or_more_items().iter().map(read_listener_key)),
        _ => Err(value.report_wrong_type("a list or a boolean", "list the listeners, such as [graphite]")),
    }
}

fn read_listener_key(value: &ConfigValue<'_>) -> ConfigCheckResult<ListenerScheme> {
    let text = value.read_str()?;
    if let Some(key) = ListenerScheme::all().find(|key| key.config_key() == text) {
        return Ok(key);
    }

    let fix = match closest_match(text, ListenerKeywords.keywords()) {
        Some(suggestion) => format!("did you mean `{suggestion}`?"),
        None => "use a key of `listen`, such as `graphite`".to_owned(),
    };
    Err(value.report_invalid_text(text, "is not a listener", fix))
}
