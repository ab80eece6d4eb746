//! The jobs that the topology gives a node, as plain data that a reload can compare.

use std::collections::BTreeMap;

use delivery::WatchedCarbon;
use pipeline::links::{AgentBacklogs, BacklogRecipient, consumer_backlog_names};
use topology::model::{
    Agent, CollectLink, Consumer, Link, NodeMeshContext, OverflowPolicy, PollSettings, StompUpstream,
    TlsClientSettings, TlsServerSettings, Upstream, User,
};

/// A long-running activity of a node, with all its settings. A reload leaves a job running if the new setup contains an
/// equal job.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most jobs of a large node are links")]
pub(crate) enum NodeJobSpec {
    /// Send the backlogs of a link, given as pairs of backlog name and destination at the next hop.
    Forward {
        link: Link,
        backlogs: Vec<(String, String)>,
        /// The backlogs that expect end-to-end acknowledgements.
        acknowledged: Vec<String>,
    },
    /// Read this agent's reply queue on a broker.
    ReceiveAcks {
        broker: String,
        upstream: StompUpstream,
        /// The backlog whose endpoint health the reply session shares.
        backlog: String,
    },
    /// Keep the backlog with this name for subscribers.
    ServeSubscribers {
        backlog: String,
        fresh_first: bool,
    },
    /// Collect from a node whose batches come from these origins.
    Collect {
        from: CollectLink,
        origins: Vec<String>,
    },
    /// Drain a queue into a database.
    Consume(Consumer),
    /// Adapt the pace of links to the reports of their carbon.
    FollowCarbonCache(WatchedCarbon),
    Poll(PollSettings),
    SelfMetrics,
    /// Watch the listener certificate, and the CAs and client certificates of the links.
    WatchCertificates(Option<TlsServerSettings>, Vec<TlsClientSettings>),
    /// Watch the passcode hash files of these users.
    WatchUsers(Vec<User>),
}

impl NodeJobSpec {
    /// Its name in the log.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Forward { link: Link { name, .. }, .. }
            | Self::Collect { from: CollectLink { name, .. }, .. }
            | Self::Consume(Consumer { name, .. }) => format!("link {name}"),
            Self::ReceiveAcks { broker, .. } => format!("acknowledgements from {broker}"),
            Self::ServeSubscribers { backlog, .. } => backlog.clone(),
            Self::FollowCarbonCache(carbon) => format!("graphite-web {}", carbon.web.url.endpoint),
            Self::Poll(poll) => format!("poll {}", poll.target),
            Self::SelfMetrics => "self_metrics".to_owned(),
            Self::WatchCertificates(..) => "tls".to_owned(),
            Self::WatchUsers(_) => "users".to_owned(),
        }
    }

    /// Whether it fetches metrics into the agent's spool.
    pub(super) fn is_input(&self) -> bool {
        matches!(self, Self::Collect { .. } | Self::Poll(_))
    }

    /// The TLS settings for connecting to its next hop.
    pub(super) fn tls(&self) -> Option<&TlsClientSettings> {
        match self {
            Self::Forward { link, .. } => link.upstream.tls(),
            Self::Collect { from, .. } => from.upstream.tls.as_ref(),
            Self::Consume(consumer) => consumer.broker.tls.as_ref(),
            _ => None,
        }
    }

    /// The names of the backlogs in the spool that it drains.
    pub(super) fn backlog_names(&self) -> Vec<&str> {
        match self {
            Self::Forward { backlogs, .. } => backlogs.iter().map(|(name, _)| name.as_str()).collect(),
            Self::ServeSubscribers { backlog, .. } => vec![backlog],
            Self::Consume(consumer) => consumer_backlog_names(consumer),
            _ => Vec::new(),
        }
    }
}

/// The jobs of `agent`.
pub(super) fn agent_jobs(
    mesh: &NodeMeshContext,
    agent: &Agent,
    backlogs: &AgentBacklogs,
) -> Vec<NodeJobSpec> {
    // A link inherits `when_full`, but only the spool uses it. Normalize it, so a change does not restart the job.
    let forward_job = |link: &Link| NodeJobSpec::Forward {
        link: Link { when_full: OverflowPolicy::Refuse, ..link.clone() },
        backlogs: Vec::new(),
        acknowledged: Vec::new(),
    };
    let mut jobs: Vec<NodeJobSpec> = agent.forward.iter().map(forward_job).collect();

    // At this point, the index of a link is also the index of its job.
    for backlog in &backlogs.all {
        let name = backlog.config.name.clone();
        match &backlog.drained_by {
            BacklogRecipient::Link { link, destination } => {
                if let NodeJobSpec::Forward { backlogs, acknowledged, .. } = &mut jobs[*link] {
                    if backlog.config.awaits_acks {
                        acknowledged.push(name.clone());
                    }
                    backlogs.push((name, destination.clone()));
                }
            }
            BacklogRecipient::Subscribers => jobs.push(NodeJobSpec::ServeSubscribers {
                backlog: name,
                fresh_first: backlog.config.fresh_first,
            }),
        }
    }

    jobs.extend(ack_receiver_jobs(&jobs));
    for from in &agent.collect {
        let origins = mesh.collected_origins.get(&from.from).cloned().unwrap_or_default();
        jobs.push(NodeJobSpec::Collect { from: from.clone(), origins });
    }
    jobs.extend(agent.poll.iter().cloned().map(NodeJobSpec::Poll));
    if mesh.self_metrics {
        jobs.push(NodeJobSpec::SelfMetrics);
    }

    let link_tls = jobs.iter().filter_map(NodeJobSpec::tls).cloned().collect();
    jobs.push(NodeJobSpec::WatchCertificates(agent.tls.clone(), link_tls));
    jobs.push(NodeJobSpec::WatchUsers(agent.users.clone()));
    jobs
}

/// One job for each broker through which `jobs` expect acknowledgements. It logs in like the first such link.
fn ack_receiver_jobs(jobs: &[NodeJobSpec]) -> Vec<NodeJobSpec> {
    let mut brokers = BTreeMap::new();
    for job in jobs {
        if let NodeJobSpec::Forward { link, acknowledged, .. } = job
            && let Upstream::Stomp(upstream) = &link.upstream
            && let Some(backlog) = acknowledged.first()
        {
            brokers
                .entry(link.to.concat())
                .or_insert_with(|| NodeJobSpec::ReceiveAcks {
                    broker: link.to.concat(),
                    upstream: upstream.clone(),
                    backlog: backlog.clone(),
                });
        }
    }

    brokers.into_values().collect()
}
