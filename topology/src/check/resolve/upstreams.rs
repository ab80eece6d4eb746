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
use crate::check::read::links::{LinkDraft, Target, node_name};
use crate::check::read::node_index::{Kind, NodeIndex};
use crate::check::read::value::Value;
use crate::check::read::{proxies, queues};
use crate::model::{
    Collect, Database, Encoding, GraphiteUpstream, HttpUrl, Link, LinkQueue, PrometheusUpstream, Queue, Ring,
    RingPlace, StompUpstream, Store, TlsClient, Upstream, User,
};
use crate::names::plain;

/// Default number of connections of a link to a Graphite.
const CONNECTIONS: usize = 2;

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

/// The node that dials, and its settings for the connection.
pub(crate) struct Dialling<'a> {
    pub(crate) node: &'a str,
    pub(crate) host: Option<&'a str>,
    /// The TLS settings of the node. They apply where the link has none of its own.
    pub(crate) own: Option<&'a TlsClient>,
    /// The TLS settings of the link.
    pub(crate) said: Option<&'a TlsClient>,
    /// Where to report that these settings have no effect. `None` if a listener uses them too.
    pub(crate) said_at: Option<&'a Value<'a>>,
    pub(crate) prefer_first: Option<bool>,
}

impl<'c> Upstreams<'_, 'c> {
    /// The links of an agent, with the addresses of the nodes they lead to.
    pub(crate) fn links(&self, agent: &AgentDraft<'c>) -> Checked<Vec<Link>> {
        let each = |draft: &LinkDraft<'c>| match (self.link(agent, draft)?, &draft.target) {
            (link, Ok(Target::Ring(ring))) => Ok(links_of_ring(&link, ring)),
            (link, _) => Ok(vec![link]),
        };
        Ok(every(agent.links.iter().map(each))?.concat())
    }

    /// The nodes that an agent collects from, with their addresses.
    pub(crate) fn collects(&self, agent: &AgentDraft<'c>) -> Checked<Vec<Collect>> {
        collects::check_names(&agent.links, &agent.collects);
        every(agent.collects.iter().map(|collect| self.collect(agent, collect)))
    }

    /// The users of an agent. A user with `role: node` must be a node that dials the agent.
    pub(crate) fn users(&self, agent: &AgentDraft<'c>) -> Checked<Vec<User>> {
        let drafts = by_ref(&agent.users)?;
        every(drafts.iter().map(|draft| {
            if let Some((node, at)) = &draft.node
                && !self.dialers.dials(node, agent.name)
            {
                let (node, here) = (plain(node), agent.name);
                let message = format!(
                    "no node `{node}` dials `{here}`: none forwards to it, collects from it or drains it"
                );
                return Err(at.fault(message, "name the one that does in `node`, or remove the role"));
            }
            draft.finish()
        }))
    }

    /// The node that a consumer drains.
    pub(crate) fn drained(
        &self,
        at: &Value<'c>,
        dialling: &Dialling<'_>,
    ) -> Checked<(&'c str, StompUpstream)> {
        let name = node_name(at)?;
        let drained = self.node(at, name, dialling)?;
        check_said(dialling, name, &drained)?;
        Ok((name, drained))
    }

    /// The queue to fetch from a node. An agent has only the queues of the mesh, but a broker may have any.
    pub(crate) fn fetched(&self, queue: Option<&Value<'c>>, from: &str, is_agent: bool) -> Checked<String> {
        let Some(at) = queue else { return Ok(self.queue.to_owned()) };
        let queue = queues::destination(at)?;
        if is_agent && !queues::has(self.queues, &queue) {
            return Err(self.not_taken(at, from));
        }
        Ok(queue)
    }

    fn link(&self, agent: &AgentDraft<'c>, link: &LinkDraft<'c>) -> Checked<Link> {
        let upstream = match &link.target {
            Ok(Target::Graphite(_) | Target::Ring(_)) => {
                graphite(link).map(Database::Graphite).map(Upstream::Database)
            }
            Ok(Target::Prometheus(url)) => {
                prometheus(link, url).map(Database::Prometheus).map(Upstream::Database)
            }
            Ok(Target::Nodes(nodes)) => self.stomp(agent, link, nodes).map(Upstream::Stomp),
            Err(reported) => Err(*reported),
        };
        let limit = by_ref(&agent.spool).and_then(|spool| link.limit(&spool.settings));
        let hold = by_ref(&agent.spool).and_then(|spool| link.hold(&spool.settings));
        let (max_size_bytes, when_full) = limit?;
        let upstream = upstream?;
        let usual = if upstream.is_agent() { Encoding::Zstd } else { Encoding::Plain };
        Ok(Link {
            name: link.name.clone()?,
            to: link.nodes().map(str::to_owned).collect(),
            upstream,
            patterns: link.patterns.clone()?,
            ring: None,
            queues: link.queues(&self.all_carried)?,
            encoding: link.encoding?.unwrap_or(usual),
            max_size_bytes,
            when_full,
            pacing: link.pacing?,
            max_age: link.max_age?,
            hold: hold?,
        })
    }

    fn stomp(
        &self,
        agent: &AgentDraft<'c>,
        link: &LinkDraft<'c>,
        nodes: &[(&'c str, Value<'c>)],
    ) -> Checked<StompUpstream> {
        if let Some((name, at)) = nodes.iter().find(|(name, _)| *name == agent.name) {
            let fix = "name the broker or agent that comes next";
            return Err(at.fault(format!("`{name}` would forward to itself"), fix));
        }
        let (host, tls) = (agent.host.clone()?, by_ref(&agent.tls)?);
        let dialling = Dialling {
            node: agent.name,
            host: host.as_deref(),
            own: tls.as_ref().map(|tls| &tls.client),
            said: by_ref(&link.tls)?.as_ref(),
            said_at: link.section.get("tls"),
            prefer_first: link.prefer_first?,
        };
        let each = every(nodes.iter().map(|(name, at)| self.node(at, name, &dialling)))?;
        let mut upstream = join(nodes, each)?;
        let first = nodes.first().map_or("", |(name, _)| name);
        check_said(&dialling, first, &upstream)?;
        if let (true, Ok(Some(queue)), Some(at)) = (upstream.is_agent, &link.queue, link.section.get("queue"))
            && !queues::has(self.queues, queue)
        {
            return Err(self.not_taken(at, first));
        }
        upstream.proxy = proxies::read(&link.section, &upstream.endpoints)?;
        let credentials = link.credentials.clone()?;
        credentials.override_in(&mut upstream, &link.section)?;
        by_ref(&link.queue)?;
        for (name, at) in nodes {
            let destinations = link.destinations(self.queues);
            self.check_admission(at, agent.name, name, &upstream, LinkUse::Send, destinations);
        }
        Ok(upstream)
    }

    /// Reports a destination that the agent does not accept, because it is not a queue of the mesh.
    fn not_taken(&self, at: &Value<'_>, agent: &str) -> Reported {
        let fix = if self.queues.len() == 1 { "remove the key" } else { "name one of these" };
        let listed = queues::listed(self.queues);
        at.fault(format!("agent `{}` takes {listed} and no other destination", plain(agent)), fix)
    }

    fn collect(&self, agent: &AgentDraft<'c>, collect: &CollectDraft<'c>) -> Checked<Collect> {
        if collect.from == agent.name {
            let message = format!("`{}` would collect from itself", agent.name);
            return Err(collect.from_at.fault(message, "name another node"));
        }
        let queue = match by_ref(&collect.queue)? {
            Some(queue) => queue.clone(),
            None => self.queue.to_owned(),
        };
        let (host, tls) = (agent.host.clone()?, by_ref(&agent.tls)?);
        let dialling = Dialling {
            node: agent.name,
            host: host.as_deref(),
            own: tls.as_ref().map(|tls| &tls.client),
            said: by_ref(&collect.tls)?.as_ref(),
            said_at: collect.section.get("tls"),
            prefer_first: collect.prefer_first?,
        };
        let mut upstream = self.node(&collect.from_at, collect.from, &dialling)?;
        check_said(&dialling, collect.from, &upstream)?;
        upstream.proxy = proxies::read(&collect.section, &upstream.endpoints)?;
        collect.credentials.clone()?.override_in(&mut upstream, &collect.section)?;
        let queues = std::iter::once(&*queue);
        self.check_admission(
            &collect.from_at,
            agent.name,
            collect.from,
            &upstream,
            LinkUse::Subscribe,
            queues,
        );
        Ok(Collect {
            name: collect.name.clone()?,
            from: collect.from.to_owned(),
            upstream,
            queue,
            pacing: collect.pacing?,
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

    /// How to connect to a broker or an agent.
    fn node(&self, at: &Value<'c>, name: &str, dialling: &Dialling<'_>) -> Checked<StompUpstream> {
        let mut upstream = match (self.brokers.get(name), self.agents.get(name)) {
            (Some(broker), _) => (*broker)?.clone(),
            (None, Some(next)) => agent((*next)?, dialling, at)?,
            (None, None) => {
                return Err(self.node_index.missing(at, name, &[Kind::Broker, Kind::Agent], dialling.node));
            }
        };
        if let Some(theirs) = upstream.tls.take() {
            let said = dialling.said.cloned().unwrap_or_default();
            let own = dialling.own.cloned().unwrap_or_default();
            // The node's own certificate is for agents only. A broker may trust other CAs than the mesh does.
            let own_identity = own.identity.filter(|_| upstream.is_agent);
            upstream.tls = Some(TlsClient {
                ca: said.ca.or(theirs.ca).or(own.ca),
                identity: said.identity.or(theirs.identity).or(own_identity),
            });
        }
        upstream.prefer_first = dialling.prefer_first.unwrap_or(upstream.prefer_first);
        Ok(upstream)
    }
}

/// Reports TLS settings for an upstream that is not reached over TLS.
fn check_said(dialling: &Dialling<'_>, name: &str, upstream: &StompUpstream) -> Checked<()> {
    let (Some(at), None) = (dialling.said_at, &upstream.tls) else { return Ok(()) };
    let name = plain(name);
    let fix = if upstream.is_agent {
        format!("add `stomp+tls: 0.0.0.0:61614` to the `listen` of `{name}`, or remove the key")
    } else {
        "write stomp+tls:// in its `urls`, or remove the key".to_owned()
    };
    Err(at.fault(format!("has no effect on `{name}`, which is not reached over TLS"), fix))
}

/// How another node connects to the agent `next`. It uses TLS if the agent has a TLS listener.
fn agent(next: &AgentDraft<'_>, dialling: &Dialling<'_>, at: &Value<'_>) -> Checked<StompUpstream> {
    let (endpoint, is_tls) = reach(next, dialling.host, at)?;
    Ok(StompUpstream {
        endpoints: vec![endpoint],
        vhost: VHOST.to_owned(),
        login: None,
        passcode_file: None,
        send_headers: Vec::new(),
        subscribe_headers: Vec::new(),
        tls: is_tls.then(TlsClient::default),
        prefer_first: false,
        is_agent: true,
        proxy: None,
    })
}

/// Joins several agents in failover order into one upstream.
fn join(nodes: &[(&str, Value<'_>)], each: Vec<StompUpstream>) -> Checked<StompUpstream> {
    let mut each = each.into_iter().zip(nodes);
    let Some((mut joined, (first, first_at))) = each.next() else {
        // A list of targets is never empty, so this cannot happen.
        return Err(nodes[0].1.fault("names nobody", "name a broker or an agent"));
    };
    if nodes.len() > 1 && !joined.is_agent {
        let message = format!("`{}` is a broker in a failover list", plain(first));
        return Err(first_at.fault(message, "a broker has its own list: name it alone, with all its `urls`"));
    }
    for (upstream, (name, at)) in each {
        if !upstream.is_agent {
            let message = format!("`{}` is a broker in a failover list", plain(name));
            return Err(at.fault(message, "a broker has its own list: name it alone, with all its `urls`"));
        }
        if upstream.tls != joined.tls {
            let message = format!("`{}` and `{}` are not both reached over TLS", plain(first), plain(name));
            return Err(at.fault(message, "give both a `stomp+tls` listener, or neither"));
        }
        joined.endpoints.extend(upstream.endpoints);
    }
    Ok(joined)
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

fn graphite(link: &LinkDraft<'_>) -> Checked<GraphiteUpstream> {
    Ok(GraphiteUpstream {
        endpoints: link.graphite(),
        connections: link.connections?.unwrap_or(CONNECTIONS),
        confirm: link.confirm?,
    })
}

fn prometheus(link: &LinkDraft<'_>, url: &HttpUrl) -> Checked<PrometheusUpstream> {
    let (credentials, tls) = (link.credentials.clone()?, link.tls.clone()?);
    link.remote_write.clone()?.upstream(url.clone(), credentials, tls, &link.section)
}

#[cfg(test)]
mod tests;
