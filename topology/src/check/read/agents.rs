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
        => otlp.names = |at| at.parse(name_templates::otlp),
    Key::new("otlp_promote_resource_attributes", TEXTS, "The OpenTelemetry resource attributes that become labels of every series.")
        => otlp.promoted = |at| at.each("use attributes such as [host.name]", Value::string),
    Key::new("otlp_deltas", Shape::Choice(&DELTAS), "With `pass`, delta points are forwarded unchanged. Default: `refuse`.")
        => otlp.passes_deltas = |at| at.choice(&DELTAS),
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
    pub(crate) fn read(name: &'c str, at: &Value<'c>, queues: &[Queue]) -> Checked<AgentDraft<'c>> {
        let section = Section::open(at, KEYS)?;
        let node = NodeDraft::read(&section, name, Listeners::of_agent(&section, name));
        let users = section.value("users", |at| users::read(at, queues)).unwrap_or_default();
        let serve = section.read("serve", Value::flag);
        check_listeners(&section, &node, &users, serve == Ok(Some(true)));
        // Keep checking the other items after an invalid one.
        let items = |key| section.get(key).map(Value::zero_or_more).unwrap_or_default();
        let collects: Vec<_> =
            items("collect").iter().flat_map(|at| CollectDraft::read(at, queues)).collect();
        let spool = Spool::read(&section, name);
        let settings = spool.as_ref().ok().map(|spool| &spool.settings);
        let forward = items("forward");
        let links: Vec<_> = forward.iter().flat_map(|at| LinkDraft::read(at, queues, settings)).collect();
        links::check_names(&links);
        // If a link is invalid, it is unknown which queues and metrics the links cover.
        let forward_at = section.get("forward").filter(|_| links.len() == forward.len()).cloned();
        let mut model = Agent {
            name: name.to_owned(),
            host: node.host.clone().unwrap_or_default(),
            listen: node.listen(),
            tls: node.server_tls(),
            client_tls: node.client_tls().unwrap_or_default(),
            users: every(users.iter().map(|draft| draft.user.clone())).unwrap_or_default(),
            spool: settings.cloned().unwrap_or_default(),
            ..Agent::default()
        };
        _ = fill(&mut model, &section);
        let polled = model.poll.iter().map(|it| it.target.to_string());
        let fetched = Vec::from_iter(polled.chain(collects.iter().flat_map(|it| it.name.clone())));
        model.expected_senders =
            section.value("expected_senders", |at| expected_senders::read(at, &fetched)).unwrap_or_default();
        Ok(AgentDraft { model, node, spool, links, collects, users, serve, forward_at })
    }
}

/// Reports `users`, their certificates and `serve` if the agent lacks a listener for them.
fn check_listeners(agent: &Section<'_>, node: &NodeDraft<'_>, users: &[UserDraft<'_>], serves: bool) {
    let Ok(listeners) = &node.listeners else { return };
    let fault = |key| {
        agent.fault(key, "has no effect without a STOMP listener", "add `stomp` or `stomp+tls` to `listen`")
    };
    if agent.has("users") && !listeners.has(|key| key.protocol.row().has_logins) {
        fault("users");
    }
    if !(node.asks_for_certificates() && listeners.has(|key| key.protocol.row().has_logins && key.is_tls)) {
        for at in users.iter().flat_map(|user| &user.certificate) {
            let fix = "add `stomp+tls` to `listen`, and `client_ca` to the agent's `tls`";
            at.fault("no listener requests a client certificate", fix);
        }
    }
    for key in ["otlp_names", "otlp_promote_resource_attributes", "otlp_deltas"] {
        if agent.has(key) && !listeners.has(|key| key.protocol == Protocol::Otlp) {
            agent.fault(key, "has no effect without an OTLP listener", "add `otlp` to `listen`");
        }
    }
    if serves && !listeners.has(|key| key.protocol == Protocol::Stomp) {
        fault("serve");
    }
}
