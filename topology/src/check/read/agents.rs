//! Reads each agent, as far as this is possible without the other nodes.

use super::collects::{self, CollectDraft};
use super::fault_list::Checked;
use super::limits;
use super::links::{self, LinkDraft};
use super::listeners::{AGENT_KEYS, Guards, Listeners};
use super::section::Section;
use super::shape::{Key, Shape};
use super::spools::{self, Spool};
use super::tls::{self, NodeTls};
use super::users::{self, UserDraft};
use super::value::Value;
use super::{machines, polls, rules};
use crate::model::{Limits, Poll, Protocol, Queue, Rule};
use crate::yaml::Node;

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
const FORWARD_FIX: &str = "write { to: NAME }, or a list of such links";

/// An agent whose links are not resolved yet.
pub(crate) struct AgentDraft<'c> {
    pub(crate) name: &'c str,
    pub(crate) host: Checked<Option<String>>,
    pub(crate) listeners: Checked<Listeners<'c>>,
    pub(crate) spool: Checked<Spool<'c>>,
    pub(crate) links: Vec<LinkDraft<'c>>,
    pub(crate) collects: Vec<CollectDraft<'c>>,
    pub(crate) polls: Checked<Vec<Poll>>,
    pub(crate) rules: Checked<Vec<Rule>>,
    pub(crate) tls: Checked<Option<NodeTls>>,
    pub(crate) users: Checked<Vec<UserDraft<'c>>>,
    pub(crate) serve: Checked<Option<bool>>,
    pub(crate) limits: Checked<Option<Limits>>,
    /// The value of `forward`, if every link under it could be read.
    pub(crate) forward_at: Option<Value<'c>>,
    pub(crate) region: Checked<Option<String>>,
}

impl<'c> AgentDraft<'c> {
    pub(crate) fn read(name: &'c str, at: &Value<'c>, queues: &[Queue]) -> Checked<AgentDraft<'c>> {
        let section = Section::open(at.clone(), KEYS)?;
        let region = section.read("region", Value::text);
        let host = section.read("host", machines::host);
        let listeners = Listeners::of_agent(&section, name);
        let tls = section.read("tls", tls::node);
        let users = section.read("users", |at| users::read(at, queues)).map(Option::unwrap_or_default);
        let serve = section.read("serve", Value::flag);
        if let Ok(listeners) = &listeners {
            let certificates = tls::asks_for_certificates(&tls);
            if let Ok(open) = section.read("open", Value::flag) {
                let guards = Guards { users: section.get("users").is_some(), certificates };
                listeners.check_open(open.unwrap_or(false), guards);
            }
            if let Ok(tls) = &tls {
                listeners.check_tls(&section, tls.as_ref());
            }
            check_users(&section, listeners, users.as_deref().unwrap_or_default(), certificates);
            let has_stomp = listeners.has(|key| key.protocol == Protocol::Stomp);
            if let Some(at) = section.get("serve").filter(|_| serve == Ok(Some(true)) && !has_stomp) {
                at.fault("has no effect without a STOMP listener", "add `stomp` or `stomp+tls` to `listen`");
            }
        }
        let collects = section.read("collect", |at| collects::read(at, queues));
        let spool = Spool::read(&section, name);
        let links = section.read("forward", |at| forward(at, queues)).map(Option::unwrap_or_default);
        // With a faulty link, it is unknown which queues and metrics the links take.
        let forward_at = section.get("forward").filter(|_| matches!(&links, Ok((_, true)))).cloned();
        Ok(AgentDraft {
            name,
            host,
            listeners,
            spool,
            links: links.map(|(links, _)| links).unwrap_or_default(),
            collects: collects.ok().flatten().unwrap_or_default(),
            polls: section.read("poll", polls::read).map(Option::unwrap_or_default),
            rules: rules::read(&section),
            tls,
            users,
            serve,
            limits: section.read("limits", limits::read),
            forward_at,
            region: region.map(|region| region.map(str::to_owned)),
        })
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

/// Reads one link or a list of links, and tells whether all could be read.
fn forward<'c>(at: &Value<'c>, queues: &[Queue]) -> Checked<(Vec<LinkDraft<'c>>, bool)> {
    let links = match at.node() {
        Node::List(list) if list.is_empty() => Vec::new(),
        Node::List(_) => at.items(FORWARD_FIX)?,
        _ => vec![at.clone()],
    };
    let drafts: Vec<_> = links.iter().filter_map(|link| LinkDraft::read(link, queues).ok()).collect();
    links::check_names(&drafts);
    links::check_rings(&drafts);
    let are_all = drafts.len() == links.len();
    Ok((drafts, are_all))
}
