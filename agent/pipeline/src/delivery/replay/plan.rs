//! Derives from the topology which spools can replay the metrics that a node writes. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use topology::model::{Agent, BacklogId, Consumer, GraphiteConfirmMode, NodeMeshContext};

/// The replay settings of one node.
#[derive(Debug, Clone, Default)]
pub struct NodeReplaySettings {
    pub(super) node: String,
    /// By link name.
    pub(super) graphite_links: BTreeMap<String, LinkReplaySettings>,
    /// The sources for `packetboat replay`.
    pub(super) manual_sources: Vec<UpstreamBacklogRef>,
}

/// A link or a consumer that writes to Graphite.
#[derive(Debug, Clone)]
pub(super) struct LinkReplaySettings {
    /// `None` if automatic replays are off.
    pub(super) window: Option<Duration>,
    pub(super) confirm: GraphiteConfirmMode,
    pub(super) servers: Vec<String>,
    pub(super) sources: Vec<UpstreamBacklogRef>,
}

/// A backlog whose metrics this node writes.
#[derive(Debug, Clone)]
pub(super) struct UpstreamBacklogRef {
    pub(super) agent: String,
    pub(super) backlog: String,
    /// The sites whose metrics it carries. Empty for this node's own backlog, which carries all.
    pub(super) origins: Vec<String>,
    /// Whether this node's link has `hold`, or another agent has a reply queue.
    pub(super) can_replay: bool,
}

impl LinkReplaySettings {
    pub(super) fn replays_automatically(&self) -> bool {
        self.window.is_some() && self.sources.iter().any(|source| source.can_replay)
    }
}

impl NodeReplaySettings {
    /// The settings that the topology implies for `consumer`.
    pub fn for_consumer(mesh: &NodeMeshContext, consumer: &Consumer) -> Self {
        let mut graphite_links = BTreeMap::new();
        if let Some(graphite) = consumer.database.graphite() {
            let link = LinkReplaySettings {
                window: graphite.replay_window,
                confirm: graphite.confirm,
                servers: graphite.endpoints.iter().map(ToString::to_string).collect(),
                sources: sources_from_feeds(mesh),
            };
            graphite_links.insert(consumer.name.clone(), link);
        }

        Self {
            node: consumer.name.clone(),
            graphite_links,
            manual_sources: sources_from_feeds(mesh),
        }
    }

    /// The settings that the topology implies for `agent`.
    pub fn for_agent(mesh: &NodeMeshContext, agent: &Agent) -> Self {
        let mut plan = Self { node: agent.name.clone(), ..Self::default() };
        for link in &agent.forward {
            let Some(graphite) = link.upstream.database().and_then(|database| database.graphite()) else {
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

                plan.manual_sources.push(source.clone());
                let graphite_link = LinkReplaySettings {
                    window: graphite.replay_window,
                    confirm: graphite.confirm,
                    servers: graphite.endpoints.iter().map(ToString::to_string).collect(),
                    sources: vec![source],
                };
                plan.graphite_links.insert(backlog, graphite_link);
            }
        }

        // A reader of a broker has only its own share of the queue, whereas the sites have everything.
        if mesh.feeds.iter().any(|feed| feed.has_end_to_end_acks) {
            if agent.is_consumer {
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
            .graphite_links
            .get(link)
            .ok_or("the link is no longer in the topology")?;
        if link.window.is_none() {
            return Err("'replay_window' is off");
        }
        if !link.replays_automatically() {
            return Err("a replay needs 'hold' on a direct link, or 'acks: end-to-end' on a broker");
        }
        Ok(&link.sources)
    }

    /// The window and the confirmation mode of `link`, if it replays automatically.
    pub(super) fn watch_settings(&self, link: &str) -> Option<(Duration, GraphiteConfirmMode)> {
        let settings = self
            .graphite_links
            .get(link)
            .filter(|settings| settings.replays_automatically())?;
        Some((settings.window?, settings.confirm))
    }

    /// The links that replay automatically to `server`.
    pub(super) fn links_replaying_to(&self, server: &str) -> Vec<String> {
        let mut links = Vec::new();
        for (link, settings) in &self.graphite_links {
            if settings.replays_automatically() && settings.servers.iter().any(|name| name == server) {
                links.push(link.clone());
            }
        }
        links
    }

    /// `None` if the backlog is no longer in the topology.
    pub(super) fn find_source(&self, agent: &str, backlog: &str) -> Option<&UpstreamBacklogRef> {
        let automatic_sources = self.graphite_links.values().flat_map(|link| &link.sources);
        automatic_sources
            .chain(&self.manual_sources)
            .find(|source| source.agent == agent && source.backlog == backlog)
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
            can_replay: feed.has_end_to_end_acks,
        });
    }
    sources
}
