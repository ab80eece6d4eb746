//! Builds the model from the drafts. This is the only place that resolves link targets from node names to addresses.

mod admission;
mod reach;

use std::slice;
use std::sync::Arc;

use super::read::agents::AgentDraft;
use super::read::brokers::VHOST;
use super::read::collects::{self, CollectDraft};
use super::read::consumers::ConsumerDraft;
use super::read::dials::DialDraft;
use super::read::drafts::Drafts;
use super::read::links::{self, LinkDraft, Named, Target};
use super::read::nodes::NodeDraft;
use super::read::value::{Checked, Reported, Value, by_ref, every};
use super::read::{proxies, queues};
use crate::model::{
    Acks, Agent, Collect, Consumer, Database, Encoding, Hold, Link, LinkQueue, Pacing, Queue, Ring,
    RingPlace, Shard, StompUpstream, TlsClient, Upstream,
};
use crate::names::plain;
use admission::{LinkUse, Logins};
use reach::reach;

/// Builds the model's agents and consumers, skipping invalid nodes and links. `queue` is the default destination.
pub(super) fn nodes(drafts: &Drafts<'_>, queue: &str) -> (Vec<Agent>, Vec<Consumer>) {
    let carried = |queue: &Queue| LinkQueue { queue: queue.name.clone(), destination: queue.name.clone() };
    let all_carried = drafts.queues.iter().map(carried).collect();
    let resolver = Resolver { drafts, logins: Logins::of(drafts), queue, all_carried };
    let mut agents: Vec<_> = drafts.agents.all.iter().map(|draft| resolver.agent(draft)).collect();
    let mut consumers = Vec::new();
    for draft in &drafts.consumers.all {
        let Some(consumer) = resolver.consumer(draft) else { continue };
        match resolver.ring_agent(draft, &consumer) {
            Some(agent) => agents.push(agent),
            None => consumers.push(consumer),
        }
    }
    (agents, consumers)
}

struct Resolver<'d> {
    drafts: &'d Drafts<'d>,
    logins: Logins<'d>,
    queue: &'d str,
    /// The list of queues that all links without a `queue` share.
    all_carried: Arc<[LinkQueue]>,
}

impl Resolver<'_> {
    fn agent(&self, draft: &AgentDraft<'_>) -> Agent {
        let AgentDraft { node, links, collects, users, .. } = draft;
        let forward = links.iter().flat_map(|link| self.links(draft, link)).flatten().collect();
        collects::check_names(links, collects);
        let collect = collects.iter().flat_map(|collect| self.collect(node, collect)).collect();
        // A user with `role: node` must be a node that connects to the agent.
        for (other, at) in users.iter().flat_map(|user| &user.node) {
            if !self.drafts.dials.contains(&(other, node.name)) {
                let ways = "through `forward`, `collect` or `from`";
                let message = format!("no node `{}` connects to `{}` {ways}", plain(other), node.name);
                at.fault(message, "set `node` to the connecting node, or remove the role");
            }
        }
        Agent {
            forward,
            collect,
            serve: self.drafts.serves(draft).unwrap_or_default(),
            ..draft.model.clone()
        }
    }

    /// Resolves a link. A ring expands to one link per shard.
    fn links(&self, agent: &AgentDraft<'_>, draft: &LinkDraft<'_>) -> Checked<Vec<Link>> {
        let mut link = draft.model.clone();
        if let Ok(Target::Nodes(nodes)) = &draft.target {
            link.to = nodes.iter().map(|(name, _)| (*name).to_owned()).collect();
            link.upstream = Upstream::Stomp(self.stomp(&agent.node, draft, nodes)?);
        }

        if !draft.dial.section.has("hold") {
            // The sites consider a batch delivered once a collecting agent has it, so that agent must be able to replay it.
            let is_to_graphite = link.upstream.database().and_then(Database::graphite).is_some();
            link.hold = if is_to_graphite {
                agent.collects.iter().find_map(|collect| self.implied_hold(collect.from.0))
            } else {
                link.to.iter().find_map(|name| self.implied_hold(name))
            };
        }

        link.is_encoding_given = draft.dial.section.has("encoding");
        if link.upstream.is_agent() && !link.is_encoding_given {
            link.encoding = Encoding::Zstd;
        }
        link.queues = match (draft.queue.clone()?, self.drafts.queues) {
            (None, _) => Arc::clone(&self.all_carried),
            (Some(destination), [only]) => Arc::new([LinkQueue { queue: only.name.clone(), destination }]),
            (Some(destination), _) => Arc::new([LinkQueue { queue: destination.clone(), destination }]),
        };
        Ok(if let Ok(Target::Ring(ring)) = &draft.target { links_of_ring(&link, ring) } else { vec![link] })
    }

    /// The default `hold` for the metrics that pass through `node`, if that is a broker with end-to-end acknowledgements.
    fn implied_hold(&self, node: &str) -> Option<Hold> {
        let broker = self.drafts.brokers.get(node)?.ok()?;
        (broker.acks == Some(Acks::EndToEnd)).then_some(Hold::DEFAULT)
    }

    fn stomp(
        &self,
        agent: &NodeDraft<'_>,
        link: &LinkDraft<'_>,
        nodes: &[Named<'_>],
    ) -> Checked<StompUpstream> {
        if let Some((name, at)) = nodes.iter().find(|(name, _)| *name == agent.name) {
            let fix = "specify another agent or a broker";
            return Err(at.fault(format!("`{name}` would forward to itself"), fix));
        }
        let upstream = self.dial(agent, &link.dial, nodes)?;
        if let Some(queue) = by_ref(&link.queue)? {
            self.check_taken(&link.dial, nodes[0].0, queue)?;
        }
        let link_use = LinkUse::Send(link, self.drafts.queues);
        nodes.iter().for_each(|to| self.logins.check(agent.name, to, &upstream, link_use));
        Ok(upstream)
    }

    /// Checks the `queue` of `dial`. An agent accepts only the mesh's queues, whereas a broker accepts any queue.
    fn check_taken(&self, dial: &DialDraft<'_>, far_end: &str, queue: &str) -> Checked<()> {
        let Drafts { agents, queues, .. } = self.drafts;
        if agents.get(far_end).is_none() || queues::has(queues, queue) {
            return Ok(());
        }
        let message = format!("agent `{}` only accepts {}", plain(far_end), queues::listed(queues));
        let fix = if queues.len() == 1 { "remove the key" } else { "use one of these" };
        Err(dial.section.fault("queue", message, fix))
    }

    fn collect(&self, agent: &NodeDraft<'_>, collect: &CollectDraft<'_>) -> Checked<Collect> {
        let CollectDraft { from: from @ (name, at), dial, pacing, .. } = collect;
        if *name == agent.name {
            return Err(at.fault(format!("`{name}` would collect from itself"), "specify another node"));
        }
        let queue = collect.queue.clone()?.unwrap_or_else(|| self.queue.to_owned());
        let upstream = self.dial(agent, dial, slice::from_ref(from))?;
        self.logins.check(agent.name, from, &upstream, LinkUse::Subscribe(&queue));
        Ok(Collect {
            name: collect.name.clone()?,
            from: (*name).to_owned(),
            upstream,
            queue,
            pacing: *pacing,
        })
    }

    /// Resolves a consumer's source node.
    fn consumer(
        &self,
        ConsumerDraft { model, node, dial, from, .. }: &ConsumerDraft<'_>,
    ) -> Option<Consumer> {
        let from = from.as_ref().ok()?;
        let broker = self.dial(node, dial, slice::from_ref(from));
        let queue =
            dial.section.read("queue", queues::destination).ok()?.unwrap_or_else(|| self.queue.to_owned());
        let broker = self.check_taken(dial, from.0, &queue).and(broker).ok()?;
        self.logins.check(node.name, from, &broker, LinkUse::Subscribe(&queue));
        Some(Consumer { from: from.0.to_owned(), broker, queue, ..model.clone()? })
    }

    /// Builds the agent that implements a consumer with a ring. `None` for other consumers.
    fn ring_agent(&self, draft: &ConsumerDraft<'_>, consumer: &Consumer) -> Option<Agent> {
        let (ring, spool) = draft.ring.as_ref()?;
        let Consumer { name, host, from, broker, queue, database, rules, pacing, listen, tls, client_tls } =
            consumer.clone();
        if !queues::has(self.drafts.queues, &queue) {
            let message = "is not a declared queue, but a consumer with a ring needs a backlog for it";
            draft.dial.section.fault("queue", message, "add it to `queues`");
        }
        // Self-metrics use the default queue.
        let carried = self.all_carried.iter().filter(|it| it.queue == self.queue || it.queue == queue);
        let link = Link {
            name: links::RING.to_owned(),
            upstream: Upstream::Database(database),
            queues: carried.cloned().collect(),
            when_full: spool.settings.when_full,
            hold: if draft.dial.section.has("hold") { draft.hold } else { self.implied_hold(&from) },
            pacing,
            ..Link::default()
        };
        let pacing = Pacing { max_rate: None, ..pacing };
        Some(Agent {
            name,
            host,
            listen,
            tls,
            client_tls,
            spool: spool.settings.clone(),
            forward: links_of_ring(&link, ring),
            collect: vec![Collect { name: from.clone(), from, upstream: broker, queue, pacing }],
            rules,
            is_consumer: true,
            ..Agent::default()
        })
    }

    /// Builds the connection settings from `node` to `to`, a non-empty list of brokers or agents in failover order.
    fn dial(&self, node: &NodeDraft<'_>, dial: &DialDraft<'_>, to: &[Named<'_>]) -> Checked<StompUpstream> {
        let host = by_ref(&node.host)?.as_deref();
        let of_node = node.client_tls()?;
        let of_link = dial.tls.clone()?;
        let mut upstream = join(to, every(to.iter().map(|to| self.far_end(to, node.name, host)))?)?;
        if let Some(of_far_end) = upstream.tls.take() {
            // The node's own certificate is for agents only. A broker may trust other CAs than the mesh does.
            let own_identity = of_node.identity.filter(|_| upstream.is_agent);
            upstream.tls = Some(TlsClient {
                ca: of_link.ca.or(of_far_end.ca).or(of_node.ca),
                identity: of_link.identity.or(of_far_end.identity).or(own_identity),
            });
        } else if let Some(at) = dial.section.get("tls").filter(|_| !dial.is_tls_shared) {
            return Err(unused_tls(at, to[0].0, upstream.is_agent));
        }
        upstream.prefer_first = dial.prefer_first.unwrap_or(upstream.prefer_first);
        upstream.proxy = proxies::read(&dial.section, &upstream.endpoints)?;
        dial.credentials.clone()?.override_in(&mut upstream, &dial.section)?;
        Ok(upstream)
    }

    /// Resolves a broker or an agent as seen by the node `from` on `host`. Uses TLS if the agent has a TLS listener.
    fn far_end(&self, (name, at): &Named<'_>, from: &str, host: Option<&str>) -> Checked<StompUpstream> {
        let Drafts { brokers, agents, index, .. } = self.drafts;
        if let Some(broker) = brokers.get(name) {
            return Ok(broker?.stomp.clone());
        }
        let Some(agent) = agents.get(name) else { return Err(index.missing(at, name, from)) };
        let (endpoint, is_tls) = reach(agent?, host, at)?;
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
        "use stomp+tls:// in its `urls`, or remove the key".to_owned()
    };
    at.fault(format!("has no effect on `{name}`, which does not use TLS"), fix)
}

/// Merges the upstreams of the `nodes` in a failover list.
fn join(nodes: &[Named<'_>], each: Vec<StompUpstream>) -> Checked<StompUpstream> {
    for (upstream, (name, at)) in each.iter().zip(nodes) {
        if nodes.len() > 1 && !upstream.is_agent {
            return Err(at.wrong(
                name,
                "is a broker in a failover list",
                "specify only the broker, and list its failover addresses in `urls`",
            ));
        }
        if upstream.tls != each[0].tls {
            let message = format!("`{}` and `{}` mix TLS and plaintext", plain(nodes[0].0), plain(name));
            return Err(at.fault(message, "give both a `stomp+tls` listener, or neither"));
        }
    }
    let endpoints = each.iter().flat_map(|upstream| upstream.endpoints.clone()).collect();
    Ok(StompUpstream { endpoints, ..each.into_iter().next().unwrap_or_default() })
}

/// Creates one link per shard of `ring`, with the settings of `link`.
fn links_of_ring(link: &Link, ring: &Arc<Ring>) -> Vec<Link> {
    let of_shard = |(number, shard): (usize, &Shard)| {
        let place = RingPlace { ring: Arc::clone(ring), shard: number };
        let mut link = Link { name: format!("{}:{shard}", link.name), ring: Some(place), ..link.clone() };
        if let Upstream::Database(Database::Graphite(graphite)) = &mut link.upstream {
            graphite.endpoints = vec![shard.endpoint.clone()];
        }
        link
    };
    ring.shards().iter().enumerate().map(of_shard).collect()
}

#[cfg(test)]
mod tests;
