//! Parses the agent settings that do not depend on other nodes.

use super::collects::{self, CollectDraft};
use super::links::{self, LinkDraft};
use super::listeners::{AGENT_KEYS, Listeners};
use super::nodes::{self, NodeDraft};
use super::section::{Key, Section, Shape, TEXTS, keys};
use super::spools::{self, Spool};
use super::users::{self, UserDraft};
use super::value::{Checked, Value, every};
use super::{expected_senders, limits, name_templates, polls, rules};
use crate::model::{Agent, Protocol, Queue};

keys! { Agent:
    Key::new("region", Shape::Text, "The region, for information only.") => region = Value::string,
    Key::new("host", Shape::Text, "The host name or address that other nodes use to reach this agent."),
    nodes::OPEN,
    Key::new(
        "listen",
        Shape::Map(AGENT_KEYS),
        "The listeners. Default: `stomp`, `graphite` and `http` on loopback.",
    ),
    nodes::TLS,
    Key::new(
        "users",
        Shape::Names(&Shape::Map(users::KEYS)),
        "The STOMP users by login. By default, every client has full access.",
    ),
    Key::new("limits", Shape::Map(limits::KEYS), "Connection, rate and cardinality limits for clients.") => limits = limits::read,
    Key::new("expected_senders", Shape::Map(expected_senders::KEYS), "The sender warnings to suppress, with their clients."),
    rules::RULES => rules = rules::read,
    Key::new("spool", Shape::Map(spools::KEYS), "The disk queue that stores metrics until the next hop confirms them."),
    Key::new("forward", links::SHAPE, "The next hop: an agent or a broker, one link, or a list of them."),
    Key::new("collect", collects::SHAPE, "The agents and brokers to fetch metrics from."),
    Key::new("poll", polls::SHAPE, "The munin-nodes and exporters to scrape.")
        => poll = polls::read,
    Key::new("serve", Shape::Flag, "Keep a backlog for subscribers that are not in this file."),
    Key::new("otlp_names", Shape::Text, "How to name OpenTelemetry metrics: `prometheus`, `unchanged`, or a template.")
        => otlp.names = |value| value.parse(name_templates::otlp),
    Key::new("otlp_promote_resource_attributes", TEXTS, "The OpenTelemetry resource attributes that become labels of every series.")
        => otlp.promoted = |value| value.each("use attributes such as [host.name]", Value::string),
    Key::new("otlp_deltas", Shape::Choice(&DELTAS), "With `pass`, delta points are forwarded unchanged. Default: `refuse`.")
        => otlp.passes_deltas = |value| value.choice(&DELTAS),
}

const DELTAS: [(&str, bool); 2] = [("refuse", false), ("pass", true)];

/// An agent whose links are not resolved yet.
pub(crate) struct AgentDraft<'c> {
    /// The agent without its links. Its user list is empty if any user is invalid.
    pub(crate) model: Agent,
    pub(crate) node: NodeDraft<'c>,
    pub(crate) spool: Checked<Spool<'c>>,
    pub(crate) links: Vec<LinkDraft<'c>>,
    pub(crate) collects: Vec<CollectDraft<'c>>,
    pub(crate) users: Vec<UserDraft<'c>>,
    pub(crate) serve: Checked<Option<bool>>,
    /// The value of `forward`, if all its links could be parsed.
    pub(crate) forward_at: Option<Value<'c>>,
}

impl<'c> AgentDraft<'c> {
    pub(crate) fn read(name: &'c str, value: &Value<'c>, queues: &[Queue]) -> Checked<AgentDraft<'c>> {
        let section = Section::open(value, KEYS)?;
        let node = NodeDraft::read(&section, name, Listeners::of_agent(&section, name));
        let users = section.value("users", |value| users::read(value, queues)).unwrap_or_default();
        let serve = section.read("serve", Value::flag);
        check_listeners(&section, &node, &users, serve == Ok(Some(true)));

        // Keep checking the other items after an invalid one.
        let mut collects = Vec::new();
        for item in section.list_items("collect") {
            if let Ok(collect) = CollectDraft::read(&item, queues) {
                collects.push(collect);
            }
        }

        let spool = Spool::read(&section, name);
        let spool_settings = spool.as_ref().ok().map(|spool| &spool.settings);

        let mut links = Vec::new();
        let mut forward_value = section.get("forward").cloned();
        for item in section.list_items("forward") {
            match LinkDraft::read(&item, queues, spool_settings) {
                Ok(link) => links.push(link),
                // If a link is invalid, it is unknown which queues and metrics the links cover.
                Err(_) => forward_value = None,
            }
        }
        links::check_names(&links);

        let mut model = Agent {
            name: name.to_owned(),
            host: node.host.clone().unwrap_or_default(),
            listen: node.listen(),
            tls: node.server_tls(),
            client_tls: node.client_tls().unwrap_or_default(),
            users: every(users.iter().map(|draft| draft.user.clone())).unwrap_or_default(),
            spool: spool_settings.cloned().unwrap_or_default(),
            ..Agent::default()
        };
        _ = read_independent_keys(&mut model, &section);

        let mut source_names: Vec<_> = model.poll.iter().map(|poll| poll.target.to_string()).collect();
        source_names.extend(collects.iter().filter_map(|collect| collect.name.clone().ok()));
        model.expected_senders = section
            .value("expected_senders", |value| expected_senders::read(value, &source_names))
            .unwrap_or_default();

        Ok(AgentDraft { model, node, spool, links, collects, users, serve, forward_at: forward_value })
    }
}

/// Reports `users`, their certificates and `serve` if the agent lacks a listener for them.
fn check_listeners(agent: &Section<'_>, node: &NodeDraft<'_>, users: &[UserDraft<'_>], serves: bool) {
    let Ok(listeners) = &node.listeners else { return };
    let report_missing_stomp = |key| {
        agent.fault(key, "has no effect without a STOMP listener", "add `stomp` or `stomp+tls` to `listen`")
    };

    if agent.has("users") && !listeners.has(|key| key.protocol.row().has_logins) {
        report_missing_stomp("users");
    }

    let has_tls_logins = listeners.has(|key| key.protocol.row().has_logins && key.is_tls);
    let accepts_certificates = node.asks_for_certificates() && has_tls_logins;
    if !accepts_certificates {
        for value in users.iter().filter_map(|user| user.certificate.as_ref()) {
            let fix = "add `stomp+tls` to `listen`, and `client_ca` to the agent's `tls`";
            value.fault("no listener requests a client certificate", fix);
        }
    }

    let has_otlp = listeners.has(|key| key.protocol == Protocol::Otlp);
    for key in ["otlp_names", "otlp_promote_resource_attributes", "otlp_deltas"] {
        if agent.has(key) && !has_otlp {
            agent.fault(key, "has no effect without an OTLP listener", "add `otlp` to `listen`");
        }
    }

    if serves && !listeners.has(|key| key.protocol == Protocol::Stomp) {
        report_missing_stomp("serve");
    }
}
