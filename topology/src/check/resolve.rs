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
use super::read::links::{self, LinkDraft, NodeReference, Target};
use super::read::nodes::NodeDraft;
use super::read::value::{Checked, Reported, Value, by_ref, every};
use super::read::{proxies, queues};
use crate::model::{
    Acks, Agent, Collect, Consumer, Database, Encoding, Hold, Link, LinkQueue, Pacing, Ring, RingPlace,
    StompUpstream, TlsClient, Upstream,
};
use crate::names::plain;
use admission::{LinkUse, Logins};
use reach::reach;

/// Builds the model's agents and consumers, skipping invalid nodes and links.
pub(super) fn nodes(drafts: &Drafts<'_>, default_queue: &str) -> (Vec<Agent>, Vec<Consumer>) {
    let all_queues = drafts
        .queues
        .iter()
        .map(|queue| LinkQueue { queue: queue.name.clone(), destination: queue.name.clone() })
        .collect();
    let resolver =
        Resolver { drafts, logins: Logins::of(drafts), queue: default_queue, all_carried: all_queues };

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
        let mut forward = Vec::new();
        for link in &draft.links {
            if let Ok(links) = self.links(draft, link) {
                forward.extend(links);
            }
        }

        collects::check_names(&draft.links, &draft.collects);
        let mut collect = Vec::new();
        for entry in &draft.collects {
            if let Ok(entry) = self.collect(&draft.node, entry) {
                collect.push(entry);
            }
        }

        self.check_node_users(draft);

        let serve = self.drafts.serves(draft).unwrap_or_default();
        Agent { forward, collect, serve, ..draft.model.clone() }
    }

    /// Checks that each user with `role: node` is a node that connects to the agent.
    fn check_node_users(&self, agent: &AgentDraft<'_>) {
        for user in &agent.users {
            let Some((client, value)) = &user.node else { continue };

            if !self.drafts.dials.contains(&(client, agent.node.name)) {
                let message = format!(
                    "no node `{}` connects to `{}` through `forward`, `collect` or `from`",
                    plain(client),
                    agent.node.name
                );
                value.fault(message, "set `node` to the connecting node, or remove the role");
            }
        }
    }

    /// Resolves a link. A ring expands to one link per shard.
    fn links(&self, agent: &AgentDraft<'_>, draft: &LinkDraft<'_>) -> Checked<Vec<Link>> {
        let mut link = draft.model.clone();
        if let Ok(Target::Nodes(nodes)) = &draft.target {
            link.to = nodes.iter().map(|node| node.name.to_owned()).collect();
            link.upstream = Upstream::Stomp(self.stomp(&agent.node, draft, nodes)?);
        }

        if !draft.dial.section.has("hold") {
            // The sites consider a batch delivered once a collecting agent has it, so that agent must be able to replay it.
            let is_to_graphite = link.upstream.database().and_then(Database::graphite).is_some();
            link.hold = if is_to_graphite {
                agent.collects.iter().find_map(|collect| self.implied_hold(collect.from.name))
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
            // If the mesh has only one queue, `queue` renames it at the next hop.
            (Some(destination), [only_queue]) => {
                Arc::new([LinkQueue { queue: only_queue.name.clone(), destination }])
            }
            (Some(destination), _) => Arc::new([LinkQueue { queue: destination.clone(), destination }]),
        };

        match &draft.target {
            Ok(Target::Ring(ring)) => Ok(links_of_ring(&link, ring)),
            _ => Ok(vec![link]),
        }
    }

    /// The default `hold` for the metrics that pass through `node`, if that is a broker with end-to-end acknowledgements.
    fn implied_hold(&self, node: &str) -> Option<Hold> {
        let broker = self.drafts.brokers.get(node)?.ok()?;
        match broker.acks {
            Some(Acks::EndToEnd) => Some(Hold::DEFAULT),
            Some(Acks::Broker) | None => None,
        }
    }

    fn stomp(
        &self,
        agent: &NodeDraft<'_>,
        link: &LinkDraft<'_>,
        next_hops: &[NodeReference<'_>],
    ) -> Checked<StompUpstream> {
        for NodeReference { name, value } in next_hops {
            if *name == agent.name {
                let fix = "specify another agent or a broker";
                return Err(value.fault(format!("`{name}` would forward to itself"), fix));
            }
        }

        let upstream = self.dial(agent, &link.dial, next_hops)?;
        if let Some(queue) = by_ref(&link.queue)? {
            self.check_taken(&link.dial, next_hops[0].name, queue)?;
        }

        let access = LinkUse::Send(link, self.drafts.queues);
        for next_hop in next_hops {
            self.logins.check(agent.name, next_hop, &upstream, access);
        }

        Ok(upstream)
    }

    /// Checks the `queue` of `connection`. An agent accepts only the mesh's queues, whereas a broker accepts any queue.
    fn check_taken(&self, connection: &DialDraft<'_>, remote: &str, queue: &str) -> Checked<()> {
        let Drafts { agents, queues, .. } = self.drafts;
        if agents.get(remote).is_none() || queues::has(queues, queue) {
            return Ok(());
        }

        let message = format!("agent `{}` only accepts {}", plain(remote), queues::listed(queues));
        let fix = if queues.len() == 1 { "remove the key" } else { "use one of these" };
        Err(connection.section.fault("queue", message, fix))
    }

    fn collect(&self, agent: &NodeDraft<'_>, collect: &CollectDraft<'_>) -> Checked<Collect> {
        let source = &collect.from;
        if source.name == agent.name {
            let message = format!("`{}` would collect from itself", source.name);
            return Err(source.value.fault(message, "specify another node"));
        }

        let queue = collect.queue.clone()?.unwrap_or_else(|| self.queue.to_owned());
        let upstream = self.dial(agent, &collect.dial, slice::from_ref(source))?;
        self.logins.check(agent.name, source, &upstream, LinkUse::Subscribe(&queue));

        Ok(Collect {
            name: collect.name.clone()?,
            from: source.name.to_owned(),
            upstream,
            queue,
            pacing: collect.pacing,
        })
    }

    /// Resolves a consumer's source node.
    fn consumer(&self, draft: &ConsumerDraft<'_>) -> Option<Consumer> {
        let source = draft.from.as_ref().ok()?;
        let upstream = self.dial(&draft.node, &draft.dial, slice::from_ref(source));

        // Check the queue even if the upstream is invalid, so that both errors are reported.
        let queue = draft.dial.section.read("queue", queues::destination).ok()?;
        let queue = queue.unwrap_or_else(|| self.queue.to_owned());
        self.check_taken(&draft.dial, source.name, &queue).ok()?;

        let upstream = upstream.ok()?;
        self.logins.check(draft.node.name, source, &upstream, LinkUse::Subscribe(&queue));

        let model = draft.model.clone()?;
        Some(Consumer { from: source.name.to_owned(), broker: upstream, queue, ..model })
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
        let link_queues =
            self.all_carried.iter().filter(|entry| entry.queue == self.queue || entry.queue == queue);
        let link = Link {
            name: links::RING.to_owned(),
            upstream: Upstream::Database(database),
            queues: link_queues.cloned().collect(),
            when_full: spool.settings.when_full,
            hold: if draft.dial.section.has("hold") { draft.hold } else { self.implied_hold(&from) },
            pacing,
            ..Link::default()
        };

        let collect_pacing = Pacing { max_rate: None, ..pacing };
        Some(Agent {
            name,
            host,
            listen,
            tls,
            client_tls,
            spool: spool.settings.clone(),
            forward: links_of_ring(&link, ring),
            collect: vec![Collect {
                name: from.clone(),
                from,
                upstream: broker,
                queue,
                pacing: collect_pacing,
            }],
            rules,
            is_consumer: true,
            ..Agent::default()
        })
    }

    /// Builds the connection settings from `node` to `remotes`, a non-empty list of brokers or agents in failover order.
    fn dial(
        &self,
        node: &NodeDraft<'_>,
        connection: &DialDraft<'_>,
        remotes: &[NodeReference<'_>],
    ) -> Checked<StompUpstream> {
        let host = by_ref(&node.host)?.as_deref();
        let node_tls = node.client_tls()?;
        let link_tls = connection.tls.clone()?;

        let upstreams = every(remotes.iter().map(|remote| self.far_end(remote, node.name, host)))?;
        let mut upstream = join(remotes, upstreams)?;

        if let Some(remote_tls) = upstream.tls.take() {
            // The node's own certificate is for agents only. A broker may trust other CAs than the mesh does.
            let node_identity = if upstream.is_agent { node_tls.identity } else { None };

            // The most specific setting wins.
            upstream.tls = Some(TlsClient {
                ca: link_tls.ca.or(remote_tls.ca).or(node_tls.ca),
                identity: link_tls.identity.or(remote_tls.identity).or(node_identity),
            });
        } else if let Some(tls) = connection.section.get("tls")
            && !connection.is_tls_shared
        {
            return Err(unused_tls(tls, remotes[0].name, upstream.is_agent));
        }

        if let Some(prefer_first) = connection.prefer_first {
            upstream.prefer_first = prefer_first;
        }
        upstream.proxy = proxies::read(&connection.section, &upstream.endpoints)?;
        connection.credentials.clone()?.override_in(&mut upstream, &connection.section)?;
        Ok(upstream)
    }

    /// Resolves a broker or an agent as seen by the node `client` on `host`. Uses TLS if the agent has a TLS listener.
    fn far_end(
        &self,
        remote: &NodeReference<'_>,
        client: &str,
        host: Option<&str>,
    ) -> Checked<StompUpstream> {
        let Drafts { brokers, agents, index, .. } = self.drafts;
        if let Some(broker) = brokers.get(remote.name) {
            return Ok(broker?.stomp.clone());
        }

        let Some(agent) = agents.get(remote.name) else {
            return Err(index.missing(&remote.value, remote.name, client));
        };
        let (endpoint, is_tls) = reach(agent?, host, &remote.value)?;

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
fn unused_tls(value: &Value<'_>, name: &str, is_agent: bool) -> Reported {
    let name = plain(name);
    let fix = if is_agent {
        format!("add `stomp+tls: 0.0.0.0:61614` to the `listen` of `{name}`, or remove the key")
    } else {
        "use stomp+tls:// in its `urls`, or remove the key".to_owned()
    };
    value.fault(format!("has no effect on `{name}`, which does not use TLS"), fix)
}

/// Merges the upstreams of the `nodes` in a failover list.
fn join(nodes: &[NodeReference<'_>], upstreams: Vec<StompUpstream>) -> Checked<StompUpstream> {
    for (upstream, node) in upstreams.iter().zip(nodes) {
        if nodes.len() > 1 && !upstream.is_agent {
            let fix = "specify only the broker, and list its failover addresses in `urls`";
            return Err(node.value.wrong(node.name, "is a broker in a failover list", fix));
        }

        if upstream.tls != upstreams[0].tls {
            let message =
                format!("`{}` and `{}` mix TLS and plaintext", plain(nodes[0].name), plain(node.name));
            return Err(node.value.fault(message, "give both a `stomp+tls` listener, or neither"));
        }
    }

    let endpoints = upstreams.iter().flat_map(|upstream| upstream.endpoints.clone()).collect();
    let first_upstream = upstreams.into_iter().next().unwrap_or_default();
    Ok(StompUpstream { endpoints, ..first_upstream })
}

/// Creates one link per shard of `ring`, with the settings of `template`.
fn links_of_ring(template: &Link, ring: &Arc<Ring>) -> Vec<Link> {
    let mut links = Vec::with_capacity(ring.shards().len());

    for (index, shard) in ring.shards().iter().enumerate() {
        let mut link = template.clone();
        link.name = format!("{}:{shard}", template.name);
        link.ring = Some(RingPlace { ring: Arc::clone(ring), shard: index });
        if let Upstream::Database(Database::Graphite(graphite)) = &mut link.upstream {
            graphite.endpoints = vec![shard.endpoint.clone()];
        }
        links.push(link);
    }

    links
}

#[cfg(test)]
mod tests;
