//! Reads each agent, as far as this is possible without the other nodes.

use super::collects::{self, CollectDraft};
use super::fault_list::Checked;
use super::limits;
use super::links::{self, LinkDraft};
use super::listeners::{AGENT_KEYS, Listeners};
use super::nodes::NodeDraft;
use super::section::Section;
use super::shape::{Key, Shape};
use super::spools::{self, Spool};
use super::tls;
use super::users::{self, UserDraft};
use super::value::Value;
use super::{polls, rules};
use crate::model::{Agent, Protocol, Queue};

pub(crate) const KEYS: &[Key] = &[
    Key::new("region", Shape::Text, "The region, for information only."),
    Key::new("host", Shape::Text, "The name or address by which other nodes reach this machine."),
    Key::new("open", Shape::Flag, "Allow listeners that other machines can reach without protection."),
    Key::new(
        "listen",
        Shape::Map(AGENT_KEYS),
        "The listeners. By default `stomp`, `graphite` and `http` on loopback.",
    ),
    Key::new("tls", Shape::Map(tls::NODE_KEYS), "The certificate of this node, and the CAs to trust."),
    Key::new(
        "users",
        Shape::Names(&Shape::Map(users::KEYS)),
        "The STOMP users by login. By default everybody may do everything.",
    ),
    Key::new("limits", Shape::Map(limits::KEYS), "Limits on the clients."),
    rules::RULES,
    Key::new("spool", Shape::Map(spools::KEYS), "Where metrics wait until the next hop has confirmed them."),
    Key::new("forward", links::SHAPE, "The next hop: an agent or a broker, one link, or a list of them."),
    Key::new("collect", collects::SHAPE, "The agents and brokers to fetch metrics from."),
    Key::new("poll", polls::SHAPE, "The munin-nodes and exporters to ask for their metrics."),
    Key::new("serve", Shape::Flag, "Keep a backlog for subscribers that are not in this file."),
];

/// An agent whose links are not resolved yet.
pub(crate) struct AgentDraft<'c> {
    /// The agent without its links and its users.
    pub(crate) model: Agent,
    pub(crate) node: NodeDraft<'c>,
    pub(crate) spool: Checked<Spool<'c>>,
    pub(crate) links: Vec<LinkDraft<'c>>,
    pub(crate) collects: Vec<CollectDraft<'c>>,
    pub(crate) users: Vec<UserDraft<'c>>,
    pub(crate) serve: Checked<Option<bool>>,
    /// The value of `forward`, if every link under it could be read.
    pub(crate) forward_at: Option<Value<'c>>,
}

impl<'c> AgentDraft<'c> {
    pub(crate) fn read(name: &'c str, at: &Value<'c>, queues: &[Queue]) -> Checked<AgentDraft<'c>> {
        let section = Section::open(at.clone(), KEYS)?;
        let node = NodeDraft::read(&section, name, Listeners::of_agent);
        let users = section.value("users", |at| users::read(at, queues)).unwrap_or_default();
        let serve = section.read("serve", Value::flag);
        if let Ok(listeners) = &node.listeners {
            check_users(&section, listeners, &users, tls::asks_for_certificates(&node.tls));
            let has_stomp = listeners.has(|key| key.protocol == Protocol::Stomp);
            if let Some(at) = section.get("serve").filter(|_| serve == Ok(Some(true)) && !has_stomp) {
                at.fault("has no effect without a STOMP listener", "add `stomp` or `stomp+tls` to `listen`");
            }
        }
        let collects = section.get("collect").map(|at| collects::read(at, queues)).unwrap_or_default();
        let spool = Spool::read(&section, name);
        let items = section.get("forward").map(Value::zero_or_more).unwrap_or_default();
        let links: Vec<_> = items.iter().filter_map(|at| LinkDraft::read(at, queues, &spool).ok()).collect();
        links::check_names(&links);
        links::check_rings(&links);
        // With a faulty link, it is unknown which queues and metrics the links take.
        let forward_at = section.get("forward").filter(|_| links.len() == items.len()).cloned();
        let model = Agent {
            name: name.to_owned(),
            region: section.value("region", Value::text).map(str::to_owned),
            host: node.host.clone().unwrap_or_default(),
            listen: node.listen(),
            tls: node.server_tls(),
            client_tls: node.client_tls(),
            spool: spool.as_ref().map(|spool| spool.settings.clone()).unwrap_or_default(),
            poll: section.value("poll", polls::read).unwrap_or_default(),
            rules: rules::read(&section).unwrap_or_default(),
            limits: section.value("limits", limits::read).unwrap_or_default(),
            ..Agent::default()
        };
        Ok(AgentDraft { model, node, spool, links, collects, users, serve, forward_at })
    }
}

/// Reports `users` without a listener that has logins, and certificates that no listener asks for.
fn check_users(
    agent: &Section<'_>,
    listeners: &Listeners<'_>,
    users: &[UserDraft<'_>],
    asks_for_certificates: bool,
) {
    let has_logins = listeners.has(|key| key.protocol.row().has_logins);
    let has_logins_over_tls = listeners.has(|key| key.protocol.row().has_logins && key.is_tls);
    if let Some(at) = agent.get("users").filter(|_| !has_logins) {
        at.fault("has no effect without a STOMP listener", "add `stomp` or `stomp+tls` to `listen`");
    }
    for at in users.iter().filter_map(|user| user.certificate.as_ref()) {
        if !(has_logins_over_tls && asks_for_certificates) {
            at.fault(
                "no listener asks for a client certificate",
                "add `stomp+tls` to `listen`, and `client_ca` to the agent's `tls`",
            );
        }
    }
}
