//! Parses the agent settings that do not depend on other nodes.

use super::collects::{self, CollectLinkDraft};
use super::labels::read_label_name;
use super::links::{self, ForwardLinkDraft};
use super::listeners::{AGENT_KEYS, ListenerDrafts};
use super::nodes::{self, NodeDraft};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST, keys};
use super::spools::{self, SpoolSettingsDraft};
use super::users::{self, UserDraft};
use super::value::{ConfigCheckResult, ConfigValue, collect_all_results};
use super::{aggregates, expected_senders, limits, name_templates, polls, quantities, rules};
use crate::model::{Agent, ListenProtocol, QueueSettings};

keys! { Agent:
    ConfigKeySpec::new("region", ConfigValueType::Text, "The region, for information only.") => region = ConfigValue::read_string,
    ConfigKeySpec::new("host", ConfigValueType::Text, "The host name or address that other nodes use to reach this agent."),
    nodes::OPEN,
    ConfigKeySpec::new(
        "listen",
        ConfigValueType::Map(AGENT_KEYS),
        "The listeners. Default: `stomp`, `graphite` and `http` on loopback.",
    ),
    nodes::TLS,
    ConfigKeySpec::new(
        "users",
        ConfigValueType::NameMap(&ConfigValueType::Map(users::KEYS)),
        "The STOMP users by login. By default, every client has full access.",
    ),
    ConfigKeySpec::new("limits", ConfigValueType::Map(limits::KEYS), "Connection, rate and cardinality limits for clients.") => limits = limits::read_client_limits,
    ConfigKeySpec::new("expected_senders", ConfigValueType::Map(expected_senders::KEYS), "The sender warnings to suppress, with their clients."),
    rules::RULES => rules = rules::read_rules,
    ConfigKeySpec::new("prefixes", TEXT_OR_LIST, "The name prefixes that this agent's metrics must have after its `rules`. Default: any.")
        => prefixes = users::read_metric_prefixes,
    aggregates::AGGREGATES,
    ConfigKeySpec::new("aggregate_memory", ConfigValueType::Text, "The memory limit for the output series of all aggregates. Default: 64MiB.")
        => aggregate_memory_bytes = |value| value.parse(quantities::parse_size_in_spool_range),
    ConfigKeySpec::new("spool", ConfigValueType::Map(spools::KEYS), "The disk queue that stores metrics until the next hop confirms them."),
    ConfigKeySpec::new("forward", links::SHAPE, "The next hop: an agent or a broker, one link, or a list of them."),
    ConfigKeySpec::new("collect", collects::SHAPE, "The agents and brokers to fetch metrics from."),
    ConfigKeySpec::new("poll", polls::SHAPE, "The munin-nodes and exporters to scrape.")
        => poll = polls::read_polls,
    ConfigKeySpec::new("serve", ConfigValueType::Flag, "Keep a backlog for subscribers that are not in this file."),
    ConfigKeySpec::new("otlp_names", ConfigValueType::Text, "How to name OpenTelemetry metrics: `prometheus`, `unchanged`, or a template.")
        => otlp.names = |value| value.parse(name_templates::parse_otlp_names),
    ConfigKeySpec::new("otlp_promote_resource_attributes", TEXT_OR_LIST, "The OpenTelemetry resource attributes that become labels of every series.")
        => otlp.promoted = |value| value.read_each("use attributes such as [host.name]", read_label_name),
    ConfigKeySpec::new("otlp_deltas", ConfigValueType::Choice(&OTLP_DELTA_MODES), "With `pass`, delta points are forwarded unchanged. Default: `refuse`.")
        => otlp.forwards_deltas = |value| value.read_choice(&OTLP_DELTA_MODES),
}

const OTLP_DELTA_MODES: [(&str, bool); 2] = [("refuse", false), ("pass", true)];

/// An agent whose links are not resolved yet.
pub(crate) struct AgentConfigDraft<'c> {
    /// The agent without its links. Its user list is empty if any user is invalid.
    pub(crate) model: Agent,
    pub(crate) node: NodeDraft<'c>,
    pub(crate) spool: ConfigCheckResult<SpoolSettingsDraft<'c>>,
    pub(crate) links: Vec<ForwardLinkDraft<'c>>,
    pub(crate) collects: Vec<CollectLinkDraft<'c>>,
    pub(crate) users: Vec<UserDraft<'c>>,
    pub(crate) serve: ConfigCheckResult<Option<bool>>,
    /// The value of `forward`, if all its links could be parsed.
    pub(crate) forward_value: Option<ConfigValue<'c>>,
    pub(crate) poll_value: Option<ConfigValue<'c>>,
}

impl<'c> AgentConfigDraft<'c> {
    pub(crate) fn read(
        name: &'c str,
        value: &ConfigValue<'c>,
        queues: &[QueueSettings],
    ) -> ConfigCheckResult<AgentConfigDraft<'c>> {
        let section = ConfigSection::parse(value, KEYS)?;
        let node = NodeDraft::read(&section, name, ListenerDrafts::read_for_agent(&section, name));
        let users = section
            .read_if_valid("users", |value| users::read_users(value, queues))
            .unwrap_or_default();
        let serve = section.read("serve", ConfigValue::read_bool);
        check_required_listeners(&section, &node, &users, serve == Ok(Some(true)));

        // Keep checking the other items after an invalid one.
        let mut collects = Vec::new();
        for item in section.list_items("collect") {
            if let Ok(collect) = CollectLinkDraft::read(&item, queues) {
                collects.push(collect);
            }
        }

        let spool = SpoolSettingsDraft::read(&section, name);
        let spool_settings = spool.as_ref().ok().map(|spool| &spool.settings);

        let mut links = Vec::new();
        let mut forward_value = section.get("forward").cloned();
        for item in section.list_items("forward") {
            match ForwardLinkDraft::read(&item, queues, spool_settings) {
                Ok(link) => links.push(link),
                // If a link is invalid, it is unknown which queues and metrics the links cover.
                Err(_) => forward_value = None,
            }
        }
        links::check_link_names(&links);

        let mut model = Agent {
            name: name.to_owned(),
            host: node.host.clone().unwrap_or_default(),
            listen: node.listen_addresses(),
            tls: node.server_tls(),
            client_tls: node.client_tls().unwrap_or_default(),
            users: collect_all_results(users.iter().map(|draft| draft.user.clone())).unwrap_or_default(),
            spool: spool_settings.cloned().unwrap_or_default(),
            ..Agent::default()
        };
        _ = read_independent_keys(&mut model, &section);
        model.aggregates = section
            .read_if_valid("aggregates", |value| aggregates::read_aggregates(value, queues))
            .unwrap_or_default();

        let mut source_names: Vec<_> = model.poll.iter().map(|poll| poll.target.to_string()).collect();
        source_names.extend(collects.iter().filter_map(|collect| collect.name.clone().ok()));
        model.expected_senders = section
            .read_if_valid("expected_senders", |value| {
                expected_senders::read_expected_senders(value, &source_names)
            })
            .unwrap_or_default();

        Ok(AgentConfigDraft {
            model,
            node,
            spool,
            links,
            collects,
            users,
            serve,
            poll_value: section.get("poll").cloned(),
            forward_value,
        })
    }
}

/// Reports `users`, their certificates and `serve` if the agent lacks a listener for them.
fn check_required_listeners(
    agent: &ConfigSection<'_>,
    node: &NodeDraft<'_>,
    users: &[UserDraft<'_>],
    serves: bool,
) {
    let Ok(listeners) = &node.listeners else { return };
    let report_missing_stomp = |key| {
        agent.report_key_error(
            key,
            "has no effect without a STOMP listener",
            "add `stomp` or `stomp+tls` to `listen`",
        )
    };

    if agent.has_key("users") && !listeners.has_tcp_listener_where(|key| key.protocol.spec().supports_logins)
    {
        report_missing_stomp("users");
    }

    let has_tls_logins =
        listeners.has_tcp_listener_where(|key| key.protocol.spec().supports_logins && key.is_tls);
    let accepts_certificates = node.requests_client_certificates() && has_tls_logins;
    if !accepts_certificates {
        for value in users.iter().filter_map(|user| user.certificate.as_ref()) {
            let fix = "add `stomp+tls` to `listen`, and `client_ca` to the agent's `tls`";
            value.report_error("no listener requests a client certificate", fix);
        }
    }

    let has_otlp = listeners.has_tcp_listener_where(|key| key.protocol == ListenProtocol::Otlp);
    for key in ["otlp_names", "otlp_promote_resource_attributes", "otlp_deltas"] {
        if agent.has_key(key) && !has_otlp {
            agent.report_key_error(key, "has no effect without an OTLP listener", "add `otlp` to `listen`");
        }
    }

    if serves && !listeners.has_tcp_listener_where(|key| key.protocol == ListenProtocol::Stomp) {
        report_missing_stomp("serve");
    }
}
