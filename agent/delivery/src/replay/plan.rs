//! Derives from the topology which spools can replay the metrics that a node writes. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::DatabaseTag;
use topology::model::{
    Agent, BacklogId, Consumer, DatabaseUpstream, Endpoint, GraphiteConfirmMode, Link, NodeMeshContext,
    is_same_or_parent_link,
};

use crate::timeouts::MAX_TIME_IN_CACHE;

/// The name of the backlog in which a consumer holds its own copies.
pub const OWN_COPIES_BACKLOG: &str = "held";
/// For remote write, the uptime decides the range of a replay. This is how long a delivery waits for an uptime that the
/// server hides.
const REMOTE_WRITE_WINDOW: Duration = MAX_TIME_IN_CACHE;

/// The replay settings of one node.
#[derive(Debug, Clone, Default)]
pub struct NodeReplaySettings {
    pub(super) node: String,
    /// Whether the node is a consumer that writes straight to its database, so that its metrics have different holders.
    pub(super) tracks_holders: bool,
    /// Whether other nodes write some of the metrics in the node's queue.
    pub(super) has_competitors: bool,
    /// By link name.
    pub(super) database_links: BTreeMap<String, LinkReplaySettings>,
    /// The sources for `packetboat replay`.
    pub(super) manual_sources: Vec<UpstreamBacklogRef>,
    /// Whether the sites have all that this node writes, so that `packetboat replay` needs none of its own sources.
    leaves_manual_replays_to_sites: bool,
    /// Whether the node is a consumer with several databases, which requests its automatic replays from the sites too.
    pub(super) has_several_databases: bool,
    /// The longest `hold` of this node's own sources.
    pub(super) own_hold: Duration,
}

/// A link or a consumer that writes to a database.
#[derive(Debug, Clone)]
pub(super) struct LinkReplaySettings {
    pub(super) database: DatabaseTag,
    /// `None` if automatic replays are off.
    pub(super) window: Option<Duration>,
    /// `None` for remote write.
    pub(super) confirm: Option<GraphiteConfirmMode>,
    pub(super) servers: Vec<Endpoint>,
    pub(super) has_graphite_web: bool,
    pub(super) sources: Vec<UpstreamBacklogRef>,
}

/// A backlog whose metrics this node writes.
#[derive(Debug, Clone)]
pub(super) struct UpstreamBacklogRef {
    pub(super) agent: String,
    pub(super) backlog: String,
    /// The sites whose metrics it carries. Empty for this node's own backlog, which carries all.
    pub(super) origins: Vec<String>,
    /// Whether its link has `hold` and, if it belongs to another agent, asks for replies.
    pub(super) can_replay: bool,
}

impl LinkReplaySettings {
    fn new(name: &str, upstream: &DatabaseUpstream, sources: Vec<UpstreamBacklogRef>) -> Self {
        let database = DatabaseTag::new(name, upstream.graphite().is_some());
        match upstream {
            DatabaseUpstream::Graphite(graphite) => Self {
                database,
                window: graphite.replay_window,
                confirm: Some(graphite.confirm),
                servers: graphite.endpoints.clone(),
                has_graphite_web: graphite.web.is_some(),
                sources,
            },
            DatabaseUpstream::Prometheus(upstream) => Self {
                database,
                window: Some(REMOTE_WRITE_WINDOW),
                confirm: None,
                servers: vec![upstream.url.endpoint.clone()],
                has_graphite_web: false,
                sources,
            },
        }
    }

    pub(super) fn is_remote_write(&self) -> bool {
        self.confirm.is_none()
    }

    pub(super) fn has_server(&self, server: &str) -> bool {
        self.servers.iter().any(|endpoint| endpoint.to_string() == server)
    }

    pub(super) fn replays_automatically(&self) -> bool {
        self.window.is_some() && self.sources.iter().any(|source| source.can_replay)
    }
}

impl NodeReplaySettings {
    /// The settings that the topology implies for `consumer`.
    pub fn for_consumer(mesh: &NodeMeshContext, consumer: &Consumer) -> Self {
        let mut sources = sources_from_feeds(mesh);
        if consumer.hold.is_some() {
            sources.push(UpstreamBacklogRef {
                agent: consumer.name.clone(),
                backlog: OWN_COPIES_BACKLOG.to_owned(),
                origins: Vec::new(),
                can_replay: true,
            });
        }

        let link = LinkReplaySettings::new(&consumer.name, &consumer.database, sources.clone());
        Self {
            node: consumer.name.clone(),
            tracks_holders: true,
            has_competitors: mesh.has_competitors,
            database_links: [(consumer.name.clone(), link)].into(),
            manual_sources: sources,
            leaves_manual_replays_to_sites: false,
            has_several_databases: false,
            own_hold: consumer.hold.map_or(Duration::ZERO, |hold| hold.time),
        }
    }

    /// The settings that the topology implies for `agent`.
    pub fn for_agent(mesh: &NodeMeshContext, agent: &Agent) -> Self {
        let mut plan = Self {
            node: agent.name.clone(),
            has_competitors: mesh.has_competitors,
            ..Self::default()
        };
        for link in &agent.forward {
            let Some(database) = link.upstream.database() else {
                continue;
            };

            for link_queue in link.queues.iter() {
                let backlog =
                    BacklogId::for_link(&link.name, &link_queue.queue, &mesh.queues[0].name).to_string();
                let source = UpstreamBacklogRef {
                    agent: agent.name.clone(),
                    backlog: backlog.clone(),
                    origins: Vec::new(),
                    can_replay: link.hold.is_some(),
                };

                if database.graphite().is_some() {
                    plan.manual_sources.push(source.clone());
                    plan.own_hold = plan.own_hold.max(link.hold.map_or(Duration::ZERO, |hold| hold.time));
                }
                plan.database_links
                    .insert(backlog, LinkReplaySettings::new(link.declared_name(), database, vec![source]));
            }
        }

        // A reader of a broker has only its own share of the queue, whereas the sites have everything.
        if mesh
            .feeds
            .iter()
            .any(|feed| feed.has_end_to_end_acks && feed.has_hold)
        {
            if agent.is_consumer {
                let first_link = agent.forward.first().map(Link::declared_name);
                plan.has_several_databases = agent
                    .forward
                    .iter()
                    .any(|link| Some(link.declared_name()) != first_link);
                plan.leaves_manual_replays_to_sites = true;
                plan.manual_sources.clear();
            }
            plan.manual_sources.extend(
                sources_from_feeds(mesh)
                    .into_iter()
                    .filter(|source| source.can_replay),
            );
        }
        plan
    }

    /// The sources for an automatic replay over `link`, or why there is none.
    pub(super) fn automatic_sources(&self, link: &str) -> Result<&[UpstreamBacklogRef], &'static str> {
        let link = self
            .database_links
            .get(link)
            .ok_or("the link is no longer in the topology")?;
        if link.window.is_none() {
            return Err("'replay_window' is off");
        }
        if !link.replays_automatically() {
            return Err("'hold' is off");
        }
        Ok(&link.sources)
    }

    /// The window and the confirmation mode of `link`, if it replays automatically to Graphite.
    pub(super) fn watch_settings(&self, link: &str) -> Option<(Duration, GraphiteConfirmMode)> {
        let settings = self
            .database_links
            .get(link)
            .filter(|settings| settings.replays_automatically())?;
        Some((settings.window?, settings.confirm?))
    }

    /// The database behind the link with this declared `name`, and the sources that can replay to it alone.
    pub(super) fn manual_sources_for(&self, name: &str) -> Option<(DatabaseTag, Vec<UpstreamBacklogRef>)> {
        let links = self
            .database_links
            .iter()
            .filter(|(backlog, _)| is_same_or_parent_link(name, backlog));
        let links: Vec<_> = links.map(|(_, settings)| settings).collect();
        let database = links.first()?.database;

        let mut sources: Vec<_> = self.site_sources().cloned().collect();
        if !self.leaves_manual_replays_to_sites {
            let link_sources = links.iter().flat_map(|link| &link.sources);
            sources.extend(link_sources.filter(|source| source.agent == self.node).cloned());
        }
        Some((database, sources))
    }

    /// The sources for `packetboat replay` at other nodes.
    pub(super) fn site_sources(&self) -> impl Iterator<Item = &UpstreamBacklogRef> {
        self.manual_sources.iter().filter(|source| source.agent != self.node)
    }

    /// `None` if the backlog is no longer in the topology.
    pub(super) fn find_source(&self, agent: &str, backlog: &str) -> Option<&UpstreamBacklogRef> {
        let automatic_sources = self.database_links.values().flat_map(|link| &link.sources);
        automatic_sources
            .chain(&self.manual_sources)
            .find(|source| source.agent == agent && source.backlog == backlog)
    }

    /// How far back `packetboat replay` can reach. The `hold` of another agent counts as unlimited.
    pub(super) fn manual_reach(&self) -> Duration {
        let is_other_holder = |source: &UpstreamBacklogRef| source.can_replay && source.agent != self.node;
        if self.manual_sources.iter().any(is_other_holder) {
            Duration::MAX
        } else {
            self.own_hold
        }
    }

    /// Whether a backlog of `agent` is among the sources for `packetboat replay`.
    pub(super) fn has_manual_source(&self, agent: &str) -> bool {
        self.manual_sources.iter().any(|source| source.agent == agent)
    }
}

fn sources_from_feeds(mesh: &NodeMeshContext) -> Vec<UpstreamBacklogRef> {
    let mut sources = Vec::new();
    for feed in &mesh.feeds {
        sources.push(UpstreamBacklogRef {
            agent: feed.sender.clone(),
            backlog: feed.backlog.clone(),
            origins: feed.origins.clone(),
            can_replay: feed.has_end_to_end_acks && feed.has_hold,
        });
    }
    sources
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    #[test]
    fn a_manual_replay_reaches_as_far_back_as_something_is_held() {
        for (acks, hold, expected) in [
            ("end-to-end", "off", Duration::MAX),
            ("broker", "{ for: 1h }", Duration::from_secs(3600)),
            ("broker", "off", Duration::ZERO),
        ] {
            let mesh = Topology::parse(&format!(
                "mesh: m
brokers: {{ mq: {{ urls: [stomp://mq], acks: {acks} }} }}
agents: {{ us: {{ host: us, forward: {{ to: mq }} }} }}
consumers: {{ c: {{ host: c, from: mq, graphite: [g], hold: {hold} }} }}"
            ))
            .unwrap();

            let settings = NodeReplaySettings::for_consumer(&mesh.context_for_node("c"), &mesh.consumers[0]);
            assert_eq!(settings.manual_reach(), expected, "{acks}, {hold}");
        }
    }
}
