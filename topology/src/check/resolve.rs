//! Builds the model from the drafts. This is the only place that resolves link targets from node names to addresses.

mod agent_endpoint;
mod permissions;

use std::slice;
use std::sync::Arc;

use super::read::agents::AgentConfigDraft;
use super::read::brokers::DEFAULT_VHOST;
use super::read::collects::{self, CollectLinkDraft};
use super::read::connections::ConnectionSettingsDraft;
use super::read::consumers::ConsumerConfigDraft;
use super::read::drafts::MeshDraft;
use super::read::links::{ForwardLinkDraft, LinkTarget, LocatedNodeName};
use super::read::nodes::NodeDraft;
use super::read::value::{
    ConfigCheckResult, ConfigValue, ReportedConfigError, borrow_result, collect_all_results,
};
use super::read::{proxies, queues};
use crate::model::{
    Agent, BrokerAckMode, CollectLink, Consumer, DatabaseUpstream, HashRing, HoldRetention, Link,
    LinkEncoding, LinkPacing, LinkQueueMapping, Mesh, MeshGraph, RingShard, StompUpstream, TlsClientSettings,
    USER_ID_HEADER, Upstream,
};
use crate::names::escape_for_message;
use agent_endpoint::{AgentStompEndpoint, resolve_agent_endpoint};
use permissions::{QueueAccess, UsersByAgent};

/// Builds the model's agents and consumers, skipping invalid nodes and links.
pub(super) fn resolve_nodes(drafts: &MeshDraft<'_>, default_queue: &str) -> (Vec<Agent>, Vec<Consumer>) {
    let all_queues = drafts
        .queues
        .iter()
        .map(|queue| LinkQueueMapping { queue: queue.name.clone(), destination: queue.name.clone() })
        .collect();
    let resolver = MeshDraftResolver {
        drafts,
        logins: UsersByAgent::from_drafts(drafts),
        default_queue,
        all_queues,
    };

    let mut agents: Vec<_> = drafts
        .agents
        .valid_nodes
        .iter()
        .map(|draft| resolver.resolve_agent(draft))
        .collect();
    let mut consumers = Vec::new();
    for draft in &drafts.consumers.valid_nodes {
        let Some(consumer) = resolver.resolve_consumer(draft) else {
            continue;
        };
        match resolver.spooling_consumer_to_agent(draft, &consumer) {
            Some(agent) => agents.push(agent),
            None => consumers.push(consumer),
        }
    }

    (agents, consumers)
}

/// Gives the default `hold` to each link that asks the readers of its queue for acknowledgements.
pub(crate) fn hold_on_acknowledged_links(mesh: &mut Mesh) {
    let graph = MeshGraph::from_mesh(mesh);
    let acknowledged_links: Vec<bool> = mesh
        .agents
        .iter()
        .flat_map(|agent| &agent.forward)
        .map(|link| {
            link.queues
                .iter()
                .any(|queue| graph.expects_acks(link, &queue.destination))
        })
        .collect();

    let links = mesh.agents.iter_mut().flat_map(|agent| &mut agent.forward);
    for (link, is_acknowledged) in links.zip(acknowledged_links) {
        if is_acknowledged && !link.is_hold_explicit {
            link.hold = Some(HoldRetention::DEFAULT);
        }
    }
}

/// Tells each reader of a broker queue about its private queue.
pub(crate) fn assign_private_queues(mesh: &mut Mesh) {
    let graph = MeshGraph::from_mesh(mesh);
    let subscriptions = mesh.subscriptions();
    let private_queues: Vec<_> = subscriptions
        .iter()
        .map(|subscription| graph.private_queue(subscription.server, subscription.queue))
        .collect();

    // The fields are in the order of the subscriptions.
    let collect_links = mesh.agents.iter_mut().flat_map(|agent| &mut agent.collect);
    let fields = collect_links
        .map(|link| &mut link.private_queue)
        .chain(mesh.consumers.iter_mut().map(|consumer| &mut consumer.private_queue));
    for (field, private_queue) in fields.zip(private_queues) {
        *field = private_queue;
    }
}

struct MeshDraftResolver<'d> {
    drafts: &'d MeshDraft<'d>,
    logins: UsersByAgent<'d>,
    default_queue: &'d str,
    /// The list of queues that all links without a `queue` share.
    all_queues: Arc<[LinkQueueMapping]>,
}

impl MeshDraftResolver<'_> {
    fn resolve_agent(&self, draft: &AgentConfigDraft<'_>) -> Agent {
        let mut forward = Vec::new();
        for link in &draft.links {
            if let Ok(links) = self.resolve_link(draft, link) {
                forward.extend(links);
            }
        }

        collects::check_collect_names(&draft.links, &draft.collects);
        let mut collect = Vec::new();
        for entry in &draft.collects {
            if let Ok(entry) = self.resolve_collect(&draft.node, entry) {
                collect.push(entry);
            }
        }

        self.report_unconnected_node_users(draft);

        let serve = self.drafts.serves_subscribers(draft).unwrap_or_default();
        Agent { forward, collect, serve, ..draft.model.clone() }
    }

    /// Checks that each user with `role: node` is a node that connects to the agent.
    fn report_unconnected_node_users(&self, agent: &AgentConfigDraft<'_>) {
        for user in &agent.users {
            let Some((client, value)) = &user.node else { continue };

            if !self.drafts.connections.contains(&(client, agent.node.name)) {
                let message = format!(
                    "no node `{}` connects to `{}` through `forward`, `collect` or `from`",
                    escape_for_message(client),
                    agent.node.name
                );
                value.report_error(message, "set `node` to the connecting node, or remove the role");
            }
        }
    }

    /// Resolves a link. A ring expands to one link per shard.
    fn resolve_link(
        &self,
        agent: &AgentConfigDraft<'_>,
        draft: &ForwardLinkDraft<'_>,
    ) -> ConfigCheckResult<Vec<Link>> {
        let mut link = draft.model.clone();
        if let Ok(LinkTarget::Nodes(nodes)) = &draft.target {
            link.to = nodes.iter().map(|node| node.name.to_owned()).collect();
            link.upstream = Upstream::Stomp(self.resolve_stomp_upstream(&agent.node, draft, nodes)?);
        }

        let broker = link.to.first().and_then(|name| self.drafts.brokers.get(name)?.ok());
        link.negotiates_acks = broker.is_some_and(|broker| broker.acks.is_none());

        link.is_hold_explicit = draft.connection.section.has_key("hold");
        if !link.is_hold_explicit {
            link.hold = match link.upstream.database() {
                Some(database) => HoldRetention::for_link_to(database),
                // Without `acks`, it depends on the readers of the queue, which are not resolved yet.
                None => broker
                    .filter(|broker| broker.acks == Some(BrokerAckMode::EndToEnd))
                    .map(|_| HoldRetention::DEFAULT),
            };
        }

        link.is_encoding_explicit = draft.connection.section.has_key("encoding");
        if link.upstream.is_agent() && !link.is_encoding_explicit {
            link.encoding = LinkEncoding::Zstd;
        }

        link.queues = match (draft.queue.clone()?, self.drafts.queues) {
            (None, _) => Arc::clone(&self.all_queues),
            // If the mesh has only one queue, `queue` renames it at the next hop.
            (Some(destination), [only_queue]) => {
                Arc::new([LinkQueueMapping { queue: only_queue.name.clone(), destination }])
            }
            (Some(destination), _) => {
                Arc::new([LinkQueueMapping { queue: destination.clone(), destination }])
            }
        };

        match &draft.target {
            Ok(LinkTarget::Ring(ring)) => Ok(build_shard_links(&link, ring)),
            _ => Ok(vec![link]),
        }
    }

    fn resolve_stomp_upstream(
        &self,
        agent: &NodeDraft<'_>,
        link: &ForwardLinkDraft<'_>,
        next_hops: &[LocatedNodeName<'_>],
    ) -> ConfigCheckResult<StompUpstream> {
        for LocatedNodeName { name, value } in next_hops {
            if *name == agent.name {
                let fix = "specify another agent or a broker";
                return Err(value.report_error(format!("`{name}` would forward to itself"), fix));
            }
        }

        let mut upstream = self.resolve_connection(agent, &link.connection, next_hops)?;
        self.add_user_id_header(&mut upstream, &next_hops[0])?;
        if let Some(queue) = borrow_result(&link.queue)? {
            self.check_remote_accepts_queue(&link.connection, next_hops[0].name, queue)?;
        }

        let access = QueueAccess::Send(link, self.drafts.queues);
        for next_hop in next_hops {
            self.logins
                .report_denied_access(agent.name, next_hop, &upstream, access);
        }

        Ok(upstream)
    }

    /// Makes a link name its login in each message, if `next_hop` is a broker with `verify_senders`. Other links must not
    /// do so, because RabbitMQ would reject the header when a shovel republishes the message.
    fn add_user_id_header(
        &self,
        upstream: &mut StompUpstream,
        next_hop: &LocatedNodeName<'_>,
    ) -> ConfigCheckResult<()> {
        let Some(Ok(broker)) = self.drafts.brokers.get(next_hop.name) else {
            return Ok(());
        };
        if !broker.verifies_senders {
            return Ok(());
        }

        let Some(login) = upstream.login.clone() else {
            let message = format!("`{}` has `verify_senders`, but this link has no login", broker.name);
            return Err(next_hop
                .value
                .report_error(message, "add a `login` and a `passcode_file`"));
        };
        upstream.send_headers.push((USER_ID_HEADER.to_owned(), login));
        Ok(())
    }

    /// Checks the `queue` of `connection`. An agent accepts only the mesh's queues, whereas a broker accepts any queue.
    fn check_remote_accepts_queue(
        &self,
        connection: &ConnectionSettingsDraft<'_>,
        remote: &str,
        queue: &str,
    ) -> ConfigCheckResult<()> {
        let MeshDraft { agents, queues, .. } = self.drafts;
        if agents.get(remote).is_none() || queues::is_declared_queue(queues, queue) {
            return Ok(());
        }

        let message = format!(
            "agent `{}` only accepts {}",
            escape_for_message(remote),
            queues::format_queue_names(queues)
        );
        let fix = if queues.len() == 1 {
            "remove the key"
        } else {
            "use one of these"
        };
        Err(connection.section.report_key_error("queue", message, fix))
    }

    fn resolve_collect(
        &self,
        agent: &NodeDraft<'_>,
        collect: &CollectLinkDraft<'_>,
    ) -> ConfigCheckResult<CollectLink> {
        let source = &collect.from;
        if source.name == agent.name {
            let message = format!("`{}` would collect from itself", source.name);
            return Err(source.value.report_error(message, "specify another node"));
        }

        let queue = collect
            .queue
            .clone()?
            .unwrap_or_else(|| self.default_queue.to_owned());
        let upstream = self.resolve_connection(agent, &collect.connection, slice::from_ref(source))?;
        self.logins
            .report_denied_access(agent.name, source, &upstream, QueueAccess::Subscribe(&queue));

        Ok(CollectLink {
            name: collect.name.clone()?,
            from: source.name.to_owned(),
            upstream,
            queue,
            private_queue: None,
            pacing: collect.pacing,
        })
    }

    /// Resolves a consumer's source node.
    fn resolve_consumer(&self, draft: &ConsumerConfigDraft<'_>) -> Option<Consumer> {
        let source = draft.from.as_ref().ok()?;
        let upstream = self.resolve_connection(&draft.node, &draft.connection, slice::from_ref(source));

        // Check the queue even if the upstream is invalid, so that both errors are reported.
        let queue = draft
            .connection
            .section
            .read("queue", queues::read_durable_queue_name)
            .ok()?;
        let queue = queue.unwrap_or_else(|| self.default_queue.to_owned());
        self.check_remote_accepts_queue(&draft.connection, source.name, &queue)
            .ok()?;

        let upstream = upstream.ok()?;
        self.logins
            .report_denied_access(draft.node.name, source, &upstream, QueueAccess::Subscribe(&queue));

        let model = draft.model.clone()?;
        Some(Consumer {
            from: source.name.to_owned(),
            broker: upstream,
            queue,
            ..model
        })
    }

    /// Builds the agent that implements a consumer with a spool. `None` for other consumers.
    fn spooling_consumer_to_agent(
        &self,
        draft: &ConsumerConfigDraft<'_>,
        consumer: &Consumer,
    ) -> Option<Agent> {
        let spool = draft.spool.as_ref()?;
        let Consumer {
            name,
            host,
            from,
            broker,
            queue,
            private_queue,
            database: _,
            hold,
            rules,
            pacing,
            listen,
            tls,
            client_tls,
        } = consumer.clone();

        if !queues::is_declared_queue(self.drafts.queues, &queue) {
            let message = "is not a declared queue, but a consumer with several databases or a ring needs a backlog for it";
            draft
                .connection
                .section
                .report_key_error("queue", message, "add it to `queues`");
        }

        // Self-metrics use the default queue.
        let link_queues = self
            .all_queues
            .iter()
            .filter(|entry| entry.queue == self.default_queue || entry.queue == queue);
        let link_queues: Arc<[_]> = link_queues.cloned().collect();
        let is_hold_explicit = draft.connection.section.has_key("hold");

        let mut forward = Vec::new();
        for database in &draft.databases {
            let link = Link {
                name: database.link_name(),
                upstream: Upstream::Database(database.upstream.clone()),
                queues: Arc::clone(&link_queues),
                when_full: spool.settings.when_full,
                hold: if is_hold_explicit {
                    hold
                } else {
                    HoldRetention::for_link_to(&database.upstream)
                },
                is_hold_explicit,
                pacing: pacing.for_database(&database.upstream),
                ..Link::default()
            };
            match &database.ring {
                Some(ring) => forward.extend(build_shard_links(&link, ring)),
                None => forward.push(link),
            }
        }

        let collect_pacing = LinkPacing { max_rate: None, is_rate_explicit: false, ..pacing };
        Some(Agent {
            name,
            host,
            listen,
            tls,
            client_tls,
            spool: spool.settings.clone(),
            forward,
            collect: vec![CollectLink {
                name: from.clone(),
                from,
                upstream: broker,
                queue,
                private_queue,
                pacing: collect_pacing,
            }],
            rules,
            is_consumer: true,
            ..Agent::default()
        })
    }

    /// Builds the connection settings from `node` to `remotes`, a non-empty list of brokers or agents in failover
    /// order.
    fn resolve_connection(
        &self,
        node: &NodeDraft<'_>,
        connection: &ConnectionSettingsDraft<'_>,
        remotes: &[LocatedNodeName<'_>],
    ) -> ConfigCheckResult<StompUpstream> {
        let host = borrow_result(&node.host)?.as_deref();
        let node_tls = node.client_tls()?;
        let link_tls = connection.tls.clone()?;

        let upstreams = collect_all_results(
            remotes
                .iter()
                .map(|remote| self.resolve_remote(remote, node.name, host)),
        )?;
        let mut upstream = merge_failover_upstreams(remotes, upstreams)?;

        if let Some(remote_tls) = upstream.tls.take() {
            // The node's own certificate is for agents only. A broker may trust other CAs than the mesh does.
            let node_identity = if upstream.is_agent { node_tls.identity } else { None };

            // The most specific setting wins.
            upstream.tls = Some(TlsClientSettings {
                ca: link_tls.ca.or(remote_tls.ca).or(node_tls.ca),
                identity: link_tls.identity.or(remote_tls.identity).or(node_identity),
            });
        } else if let Some(tls) = connection.section.get("tls")
            && !connection.is_tls_shared
        {
            return Err(report_unused_tls(tls, remotes[0].name, upstream.is_agent));
        }

        if let Some(prefer_first) = connection.prefer_first {
            upstream.prefer_first = prefer_first;
        }
        upstream.proxy = proxies::read_proxy(&connection.section, &upstream.endpoints)?;
        connection
            .credentials
            .clone()?
            .apply_to_upstream(&mut upstream, &connection.section)?;
        Ok(upstream)
    }

    /// Resolves a broker or an agent as seen by the node `client` on `host`. Uses TLS if the agent has a TLS listener.
    fn resolve_remote(
        &self,
        remote: &LocatedNodeName<'_>,
        client: &str,
        host: Option<&str>,
    ) -> ConfigCheckResult<StompUpstream> {
        let MeshDraft { brokers, agents, index, .. } = self.drafts;
        if let Some(broker) = brokers.get(remote.name) {
            return Ok(broker?.stomp.clone());
        }

        let Some(agent) = agents.get(remote.name) else {
            return Err(index.report_unknown_node(&remote.value, remote.name, client));
        };
        let AgentStompEndpoint { endpoint, is_tls } = resolve_agent_endpoint(agent?, host, &remote.value)?;

        Ok(StompUpstream {
            endpoints: vec![endpoint],
            vhost: DEFAULT_VHOST.to_owned(),
            tls: is_tls.then(TlsClientSettings::default),
            is_agent: true,
            ..StompUpstream::default()
        })
    }
}

/// Reports TLS settings for an upstream that is not reached over TLS.
fn report_unused_tls(value: &ConfigValue<'_>, name: &str, is_agent: bool) -> ReportedConfigError {
    let name = escape_for_message(name);
    let fix = if is_agent {
        format!("add `stomp+tls: 0.0.0.0:61614` to the `listen` of `{name}`, or remove the key")
    } else {
        "use stomp+tls:// in its `urls`, or remove the key".to_owned()
    };
    value.report_error(format!("has no effect on `{name}`, which does not use TLS"), fix)
}

/// Merges the upstreams of the `nodes` in a failover list.
fn merge_failover_upstreams(
    nodes: &[LocatedNodeName<'_>],
    upstreams: Vec<StompUpstream>,
) -> ConfigCheckResult<StompUpstream> {
    for (upstream, node) in upstreams.iter().zip(nodes) {
        if nodes.len() > 1 && !upstream.is_agent {
            let fix = "specify only the broker, and list its failover addresses in `urls`";
            return Err(node
                .value
                .report_invalid_text(node.name, "is a broker in a failover list", fix));
        }

        if upstream.tls != upstreams[0].tls {
            let message = format!(
                "`{}` and `{}` mix TLS and plaintext",
                escape_for_message(nodes[0].name),
                escape_for_message(node.name)
            );
            return Err(node
                .value
                .report_error(message, "give both a `stomp+tls` listener, or neither"));
        }
    }

    let endpoints = upstreams
        .iter()
        .flat_map(|upstream| upstream.endpoints.clone())
        .collect();
    let first_upstream = upstreams.into_iter().next().unwrap_or_default();
    Ok(StompUpstream { endpoints, ..first_upstream })
}

/// Creates one link per shard of `ring`, with the settings of `template`.
fn build_shard_links(template: &Link, ring: &Arc<HashRing>) -> Vec<Link> {
    let mut links = Vec::with_capacity(ring.shards().len());

    for (index, shard) in ring.shards().iter().enumerate() {
        let mut link = template.clone();
        link.name = format!("{}:{shard}", template.name);
        link.ring = Some(RingShard { ring: Arc::clone(ring), shard: index });
        if let Upstream::Database(DatabaseUpstream::Graphite(graphite)) = &mut link.upstream {
            graphite.endpoints = vec![shard.endpoint.clone()];
        }
        links.push(link);
    }

    links
}

#[cfg(test)]
mod tests;
