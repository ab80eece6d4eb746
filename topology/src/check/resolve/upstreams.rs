//! Resolves the targets of links from names to addresses. No other code looks them up.

use std::collections::HashMap;
use std::sync::Arc;

use super::admission::{self, LinkUse, Logins};
use super::reach::reach;
use crate::check::compare::dialers::Dialers;
use crate::check::read::agents::AgentDraft;
use crate::check::read::brokers::VHOST;
use crate::check::read::collects::{self, CollectDraft};
use crate::check::read::fault_list::{Checked, Reported, by_ref, every};
use crate::check::read::links::{LinkDraft, Target};
use crate::check::read::node_index::NodeIndex;
use crate::check::read::nodes::{DialDraft, NodeDraft};
use crate::check::read::section::Section;
use crate::check::read::users::UserDraft;
use crate::check::read::value::Value;
use crate::check::read::{proxies, queues};
use crate::model::{
    Agent, Collect, Database, Encoding, Link, LinkQueue, Queue, Ring, RingPlace, StompUpstream, Store,
    TlsClient, Upstream, User,
};
use crate::names::plain;

/// The nodes that a link or a consumer may name.
pub(crate) struct Upstreams<'m, 'c> {
    pub(crate) node_index: &'m NodeIndex<'c>,
    pub(crate) brokers: HashMap<&'c str, Checked<&'m StompUpstream>>,
    pub(crate) agents: HashMap<&'c str, Checked<&'m AgentDraft<'c>>>,
    /// The agents that have users.
    pub(crate) logins: HashMap<&'c str, Logins<'m>>,
    /// The default destination.
    pub(crate) queue: &'m str,
    /// All queues of the mesh. An agent accepts these and no other destination.
    pub(crate) queues: &'m [Queue],
    /// The list of queues that all links without a `queue` share.
    pub(crate) all_carried: Arc<[LinkQueue]>,
    pub(crate) dialers: &'m Dialers<'c>,
}

impl<'c> Upstreams<'_, 'c> {
    /// Completes an agent. A link or a user with a fault is left out.
    pub(crate) fn agent(&self, draft: &AgentDraft<'c>) -> Agent {
        let forward = draft.links.iter().flat_map(|link| self.links(&draft.node, link)).flatten().collect();
        collects::check_names(&draft.links, &draft.collects);
        Agent {
            forward,
            collect: draft.collects.iter().flat_map(|collect| self.collect(&draft.node, collect)).collect(),
            users: draft.users.iter().flat_map(|user| self.user(draft.node.name, user)).collect(),
            serve: self.dialers.serves(draft).unwrap_or_default(),
            ..draft.model.clone()
        }
    }

    /// A user of `agent`. A user with `role: node` must be a node that dials the agent.
    fn user(&self, agent: &str, draft: &UserDraft<'c>) -> Checked<User> {
        if let Some((node, at)) = &draft.node
            && !self.dialers.dials(node, agent)
        {
            let node = plain(node);
            let message = format!(
                "no node `{node}` dials `{agent}`: none forwards to it, collects from it or drains it"
            );
            return Err(at.fault(message, "name the one that does in `node`, or remove the role"));
        }
        draft.user.clone()
    }

    /// The queue to fetch from a node. An agent has only the queues of the mesh, but a broker may have any.
    pub(crate) fn fetched(&self, queue: Option<&Value<'c>>, from: &str) -> Checked<String> {
        let Some(at) = queue else { return Ok(self.queue.to_owned()) };
        let queue = queues::destination(at)?;
        if self.agents.contains_key(from) && !queues::has(self.queues, &queue) {
            return Err(self.not_taken(at, from));
        }
        Ok(queue)
    }

    /// Completes a link. A ring gives one link for each store.
    fn links(&self, agent: &NodeDraft<'c>, draft: &LinkDraft<'c>) -> Checked<Vec<Link>> {
        let mut link = Link { to: draft.nodes().map(str::to_owned).collect(), ..draft.model.clone() };
        if let Ok(Target::Nodes(nodes)) = &draft.target {
            link.upstream = Upstream::Stomp(self.stomp(agent, draft, nodes)?);
        }
        if link.upstream.is_agent() && draft.section.get("encoding").is_none() {
            link.encoding = Encoding::Zstd;
        }
        link.queues = draft.queues(&self.all_carried)?;
        Ok(if let Ok(Target::Ring(ring)) = &draft.target { links_of_ring(&link, ring) } else { vec![link] })
    }

    fn stomp(
        &self,
        agent: &NodeDraft<'c>,
        link: &LinkDraft<'c>,
        nodes: &[(&'c str, Value<'c>)],
    ) -> Checked<StompUpstream> {
        if let Some((name, at)) = nodes.iter().find(|(name, _)| *name == agent.name) {
            let fix = "name the broker or agent that comes next";
            return Err(at.fault(format!("`{name}` would forward to itself"), fix));
        }
        let upstream = self.dial(agent, &link.dial, &link.section, nodes)?;
        if let (Some(queue), Some(at)) = (by_ref(&link.queue)?, link.section.get("queue"))
            && upstream.is_agent
            && !queues::has(self.queues, queue)
        {
            return Err(self.not_taken(at, nodes[0].0));
        }
        for (name, at) in nodes {
            self.check_admission(
                at,
                agent.name,
                name,
                &upstream,
                LinkUse::Send,
                link.destinations(self.queues),
            );
        }
        Ok(upstream)
    }

    /// Reports a destination that the agent does not accept, because it is not a queue of the mesh.
    fn not_taken(&self, at: &Value<'_>, agent: &str) -> Reported {
        let fix = if self.queues.len() == 1 { "remove the key" } else { "name one of these" };
        let listed = queues::listed(self.queues);
        at.fault(format!("agent `{}` takes {listed} and no other destination", plain(agent)), fix)
    }

    fn collect(&self, agent: &NodeDraft<'c>, collect: &CollectDraft<'c>) -> Checked<Collect> {
        let CollectDraft { from, from_at, pacing, .. } = collect;
        if *from == agent.name {
            return Err(from_at.fault(format!("`{from}` would collect from itself"), "name another node"));
        }
        let queue = collect.queue.clone()?.unwrap_or_else(|| self.queue.to_owned());
        let upstream = self.dial(agent, &collect.dial, &collect.section, &[(*from, from_at.clone())])?;
        self.check_admission(from_at, agent.name, from, &upstream, LinkUse::Subscribe, [&*queue].into_iter());
        Ok(Collect {
            name: collect.name.clone()?,
            from: (*from).to_owned(),
            upstream,
            queue,
            pacing: *pacing,
        })
    }

    /// Checks that the node `name`, if it is an agent, admits `node`, which dials it with the settings of
    /// `link`.
    pub(crate) fn check_admission<'q>(
        &self,
        at: &Value<'c>,
        node: &str,
        name: &str,
        link: &StompUpstream,
        link_use: LinkUse,
        queues: impl Iterator<Item = &'q str>,
    ) {
        if let Some(logins) = self.logins.get(name) {
            admission::check(at, node, logins, link, link_use, queues);
        }
    }

    /// How `node` connects to the brokers or agents `to`, which are in failover order and never none. `section` has the keys of
    /// `dial`.
    pub(crate) fn dial(
        &self,
        node: &NodeDraft<'c>,
        dial: &DialDraft<'c>,
        section: &Section<'c>,
        to: &[(&str, Value<'c>)],
    ) -> Checked<StompUpstream> {
        let host = by_ref(&node.host)?.as_deref();
        let of_node = by_ref(&node.tls).map(|_| node.client_tls())?;
        let of_link = dial.tls.clone()?.unwrap_or_default();
        let mut upstream =
            join(to, every(to.iter().map(|(name, at)| self.far_end(at, name, node.name, host)))?)?;
        if let Some(of_far_end) = upstream.tls.take() {
            // The node's own certificate is for agents only. A broker may trust other CAs than the mesh does.
            let own_identity = of_node.identity.filter(|_| upstream.is_agent);
            upstream.tls = Some(TlsClient {
                ca: of_link.ca.or(of_far_end.ca).or(of_node.ca),
                identity: of_link.identity.or(of_far_end.identity).or(own_identity),
            });
        } else if let Some(at) = &dial.tls_at {
            return Err(unused_tls(at, to[0].0, upstream.is_agent));
        }
        upstream.prefer_first = dial.prefer_first.unwrap_or(upstream.prefer_first);
        upstream.proxy = proxies::read(section, &upstream.endpoints)?;
        dial.credentials.clone()?.override_in(&mut upstream, section)?;
        Ok(upstream)
    }

    /// The broker or agent `name`, as the node `from` on `host` reaches it. It uses TLS if an agent has a TLS listener.
    fn far_end(&self, at: &Value<'c>, name: &str, from: &str, host: Option<&str>) -> Checked<StompUpstream> {
        if let Some(broker) = self.brokers.get(name) {
            return broker.cloned();
        }
        let Some(agent) = self.agents.get(name) else { return Err(self.node_index.missing(at, name, from)) };
        let (endpoint, is_tls) = reach((*agent)?, host, at)?;
        Ok(StompUpstream {
            endpoints: vec![endpoint],
            vhost: VHOST.to_owned(),
            tls: is_tls.then(TlsClient::default),
            is_agent: true,
            ..StompUpstream::default()
        })
    }
}

/// Reports TLS settings for an upstream that is not reached over TLS.
fn unused_tls(at: &Value<'_>, name: &str, is_agent: bool) -> Reported {
    let name = plain(name);
    let fix = if is_agent {
        format!("add `stomp+tls: 0.0.0.0:61614` to the `listen` of `{name}`, or remove the key")
    } else {
        "write stomp+tls:// in its `urls`, or remove the key".to_owned()
    };
    at.fault(format!("has no effect on `{name}`, which is not reached over TLS"), fix)
}

/// Joins the upstreams of the `nodes` of a failover list into one.
fn join(nodes: &[(&str, Value<'_>)], each: Vec<StompUpstream>) -> Checked<StompUpstream> {
    for (upstream, (name, at)) in each.iter().zip(nodes) {
        if nodes.len() > 1 && !upstream.is_agent {
            let message = format!("`{}` is a broker in a failover list", plain(name));
            return Err(at.fault(message, "a broker has its own list: name it alone, with all its `urls`"));
        }
        if upstream.tls != each[0].tls {
            let message =
                format!("`{}` and `{}` are not both reached over TLS", plain(nodes[0].0), plain(name));
            return Err(at.fault(message, "give both a `stomp+tls` listener, or neither"));
        }
    }
    let endpoints = each.iter().flat_map(|upstream| upstream.endpoints.clone()).collect();
    Ok(StompUpstream { endpoints, ..each.into_iter().next().unwrap_or_default() })
}

/// One link for each store of `ring`, with the settings of `link`.
pub(super) fn links_of_ring(link: &Link, ring: &Arc<Ring>) -> Vec<Link> {
    let of_store = |(number, store): (usize, &Store)| {
        let place = RingPlace { ring: Arc::clone(ring), store: number };
        let mut link = Link { name: format!("{}:{store}", link.name), ring: Some(place), ..link.clone() };
        if let Upstream::Database(Database::Graphite(graphite)) = &mut link.upstream {
            graphite.endpoints = vec![store.endpoint.clone()];
        }
        link
    };
    ring.stores().iter().enumerate().map(of_store).collect()
}

#[cfg(test)]
mod tests;
