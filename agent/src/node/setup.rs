//! Derives the runtime configuration of one node from the topology. Agents and consumers differ only here. No I/O, so a
//! reload can simply compare two setups.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use spool::SpoolConfig;
use topology::model::{
    Agent, Collect, Consumer, Database, ExpectedSenders, GraphiteWeb, Limits, Link, Listen, Member, MeshView,
    Otlp, Poll, Rule, StompUpstream, TlsClient, TlsIdentity, TlsServer, Upstream, User, WhenFull,
};
use topology::{Mesh, NoSuchNode};

use crate::clients::files::InputFiles;
use crate::delivery::replay::plan::ReplayPlan;
use crate::delivery::watermark::{Outlet, Plan};
use crate::ingest::route::Router;
use crate::links::backlogs::{Backlogs, DrainedBy};
use crate::links::consume;
use crate::node::watermark_updater::Asking;
use crate::status::{NodeKind, monitor};
use crate::stomp;
use crate::users::Peers;

/// The usual time within which a line is committed when no producer is waiting for a receipt.
const COMMIT_TIME: Duration = Duration::from_secs(1);

/// A node as its topology describes it.
#[derive(Debug, Clone)]
pub(crate) struct Setup {
    pub(super) mesh: MeshView,
    pub(super) node: monitor::Node,
    pub(super) listen: Listen,
    pub(super) tls: Option<TlsServer>,
    pub(super) client_tls: TlsClient,
    pub(super) users: Vec<User>,
    pub(super) limits: Limits,
    pub(super) files: InputFiles,
    pub(super) stomp: stomp::Settings,
    pub(super) rules: Vec<Rule>,
    /// The router, without `rules` attached.
    pub(super) router: Router,
    pub(super) otlp: Otlp,
    pub(super) expected_senders: ExpectedSenders,
    pub(super) commit_interval: Option<Duration>,
    pub(crate) spool: SpoolConfig,
    pub(super) jobs: Vec<Job>,
    pub(crate) watermarks: Arc<Plan>,
    pub(crate) replays: ReplayPlan,
    /// Whether a burst of new series at startup is intended, as in the demo, and is not a cardinality spike.
    pub(crate) expects_new_series: bool,
}

/// A long-running activity of a node, with all its settings. A reload leaves a job running if the new setup contains an
/// equal job.
#[derive(Debug, Clone, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most jobs of a large node are links")]
pub(super) enum Job {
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
    },
    /// Keep the backlog with this name for subscribers.
    Serve {
        backlog: String,
        fresh_first: bool,
    },
    /// Collect from a node whose batches come from these origins.
    Collect {
        from: Collect,
        origins: Vec<String>,
    },
    /// Drain a queue into a database.
    Consume(Consumer),
    Poll(Poll),
    SelfMetrics,
    /// Watch the listener certificate and the client certificates of the links.
    Certificates(Option<TlsServer>, Vec<TlsIdentity>),
    /// Watch the passcode hash files of these users.
    Users(Vec<User>),
}

impl Job {
    /// Its name in the log.
    pub(super) fn name(&self) -> String {
        match self {
            Self::Forward { link: Link { name, .. }, .. }
            | Self::Collect { from: Collect { name, .. }, .. }
            | Self::Consume(Consumer { name, .. }) => format!("link {name}"),
            Self::ReceiveAcks { broker, .. } => format!("acknowledgements from {broker}"),
            Self::Serve { backlog, .. } => backlog.clone(),
            Self::Poll(poll) => format!("poll {}", poll.target),
            Self::SelfMetrics => "self_metrics".to_owned(),
            Self::Certificates(..) => "tls".to_owned(),
            Self::Users(_) => "users".to_owned(),
        }
    }

    /// Whether it fetches metrics into the agent's spool.
    fn is_input(&self) -> bool {
        matches!(self, Self::Collect { .. } | Self::Poll(_))
    }

    /// The TLS settings for connecting to its next hop.
    fn tls(&self) -> Option<&TlsClient> {
        match self {
            Self::Forward { link, .. } => link.upstream.tls(),
            Self::Collect { from, .. } => from.upstream.tls.as_ref(),
            Self::Consume(consumer) => consumer.broker.tls.as_ref(),
            _ => None,
        }
    }

    /// The names of the backlogs in the spool that it drains.
    pub(super) fn backlogs(&self) -> Vec<&str> {
        match self {
            Self::Forward { backlogs, .. } => backlogs.iter().map(|(name, _)| name.as_str()).collect(),
            Self::Serve { backlog, .. } => vec![backlog],
            Self::Consume(consumer) => consume::backlog(consumer).into_iter().collect(),
            _ => Vec::new(),
        }
    }
}

impl Setup {
    /// The setup of the agent `name`.
    pub(crate) fn of_agent(mesh: &Mesh, name: &str) -> Result<Self, NoSuchNode> {
        let agent = mesh.agent(name)?;
        let mesh = mesh.view(name);
        let backlogs = Backlogs::of(&mesh, agent);

        Ok(Self {
            node: monitor::Node {
                mesh: mesh.name.clone(),
                name: name.to_owned(),
                kind: NodeKind::Agent,
                unit: agent.unit(),
            },
            listen: agent.listen.clone(),
            tls: agent.tls.clone(),
            client_tls: agent.client_tls.clone(),
            users: agent.users.clone(),
            limits: agent.limits,
            files: InputFiles::of(agent, mesh.queues.len()),
            stomp: stomp_settings(&mesh, agent),
            rules: agent.rules.clone(),
            otlp: agent.otlp.clone(),
            expected_senders: agent.expected_senders.clone(),
            commit_interval: agent.spool.commit_interval,
            expects_new_series: false,
            spool: backlogs.spool(&mesh, agent),
            jobs: jobs(&mesh, agent, &backlogs),
            replays: ReplayPlan::of_agent(&mesh, agent),
            watermarks: Arc::new(Plan {
                is_origin: !agent.is_consumer,
                spools_all_metrics: true,
                commit_time: COMMIT_TIME + agent.spool.commit_interval.unwrap_or_default(),
                ..plan_of_watermarks(&mesh, name, backlogs.outlets(&mesh, agent))
            }),
            router: backlogs.router,
            mesh,
        })
    }

    /// The setup of the consumer `name`, which keeps its dead letters in `dir`.
    pub(crate) fn of_consumer(mesh: &Mesh, name: &str, dir: PathBuf) -> Result<Self, NoSuchNode> {
        let mut consumer = mesh.consumer(name)?.clone();
        let mesh = mesh.view(name);
        let unit = format!("packetboat-consumer@{name}");
        let identity = consumer.broker.tls.as_ref().and_then(|tls| tls.identity.clone());
        let certificate_job = Job::Certificates(consumer.tls.clone(), identity.into_iter().collect());

        // Move out the settings that the job does not need, so that changing them does not restart it.
        Ok(Self {
            node: monitor::Node {
                mesh: mesh.name.clone(),
                name: name.to_owned(),
                kind: NodeKind::Consumer,
                unit,
            },
            listen: std::mem::take(&mut consumer.listen),
            tls: consumer.tls.take(),
            client_tls: std::mem::take(&mut consumer.client_tls),
            users: Vec::new(),
            limits: Limits::default(),
            files: InputFiles::UNLIMITED,
            stomp: stomp::Settings::new(&mesh.name, name, Vec::new()),
            rules: std::mem::take(&mut consumer.rules),
            router: Router::new(&[Vec::new()]),
            otlp: Otlp::default(),
            expected_senders: ExpectedSenders::default(),
            commit_interval: None,
            expects_new_series: false,
            watermarks: Arc::new(plan_of_watermarks(&mesh, name, vec![consume::outlet(&consumer)])),
            spool: consume::spool(&consumer, dir),
            replays: ReplayPlan::of_consumer(&mesh, &consumer),
            jobs: vec![Job::Consume(Consumer { host: None, ..consumer }), certificate_job],
            mesh,
        })
    }

    pub(super) fn is_agent(&self) -> bool {
        self.node.kind == NodeKind::Agent
    }

    /// The roster entry of this node.
    fn own_member(&self) -> Option<&Member> {
        self.mesh.roster.members.iter().find(|member| member.name == self.node.name)
    }

    /// The `host` of the node in its topology.
    pub(super) fn host(&self) -> Option<&str> {
        self.own_member()?.host.as_deref()
    }

    /// The distinct `graphite_web` settings of all links.
    pub(super) fn graphite_webs(&self) -> Vec<GraphiteWeb> {
        let mut webs = Vec::new();
        for job in &self.jobs {
            let database = match job {
                Job::Forward { link, .. } => link.upstream.database(),
                Job::Consume(consumer) => Some(&consumer.database),
                _ => None,
            };
            let Some(graphite) = database.and_then(Database::graphite) else { continue };

            if let Some(web) = graphite.web.as_deref()
                && !webs.contains(web)
            {
                webs.push(web.clone());
            }
        }
        webs
    }

    /// The settings for querying competing consumers.
    pub(super) fn asking(&self) -> Asking {
        Asking { machine: self.own_member().and_then(Member::machine), tls: self.client_tls.clone() }
    }

    /// The setup of the same node in another `mesh`.
    pub(super) fn find_in(&self, mesh: &Mesh) -> Result<Self, NoSuchNode> {
        let name = &self.node.name;
        if self.is_agent() {
            Self::of_agent(mesh, name)
        } else {
            Self::of_consumer(mesh, name, self.spool.dir.clone())
        }
    }

    /// The jobs to run. A drain stops the jobs that ingest metrics.
    pub(super) fn jobs(&self, is_draining: bool) -> impl Iterator<Item = &Job> {
        self.jobs.iter().filter(move |job| !(is_draining && job.is_input()))
    }

    /// The names of the links that an operator can pause.
    pub(super) fn link_names(&self) -> Vec<&str> {
        let names = self.jobs.iter().filter_map(|job| match job {
            Job::Forward { link, .. } => Some(link.name.as_str()),
            Job::Collect { from, .. } => Some(from.name.as_str()),
            _ => None,
        });
        names.collect()
    }

    /// The TLS settings of links that no link in `old` used.
    pub(super) fn new_tls<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a TlsClient> {
        let is_new = |tls: &&TlsClient| old.jobs.iter().all(|job| job.tls() != Some(tls));
        self.jobs.iter().filter_map(Job::tls).filter(|tls| **tls != TlsClient::default()).filter(is_new)
    }

    /// Keeps the `old` values of the settings that require a restart. Returns the keys that differ.
    pub(super) fn keep_until_restart(&mut self, old: &Self) -> Vec<&'static str> {
        let mut changed_keys = Vec::new();

        if self.listen != old.listen {
            changed_keys.push("listen");
            if self.users != old.users || self.tls != old.tls {
                changed_keys.push("users and tls");
            }
            self.keep_listeners(old);
        }

        if self.spool.dir != old.spool.dir {
            changed_keys.push("spool.dir");
            self.spool.dir.clone_from(&old.spool.dir);
        }

        changed_keys
    }

    /// Keeps the listeners of `old` along with their users and TLS settings, because the new topology might leave the
    /// old addresses unprotected.
    fn keep_listeners(&mut self, old: &Self) {
        self.listen.clone_from(&old.listen);
        self.files = old.files;
        self.users.clone_from(&old.users);
        self.tls.clone_from(&old.tls);

        for job in &mut self.jobs {
            match job {
                Job::Certificates(tls, _) => tls.clone_from(&old.tls),
                Job::Users(users) => users.clone_from(&old.users),
                _ => {}
            }
        }

        // The node's own entry decides whether `/mesh.json` exposes data that other nodes protect.
        let name = &self.node.name;
        let old_member = old.mesh.roster.members.iter().find(|member| member.name == *name);
        let new_member = self.mesh.roster.members.iter_mut().find(|member| member.name == *name);
        if let (Some(new_member), Some(old_member)) = (new_member, old_member) {
            new_member.http = old_member.http;
            new_member.https = old_member.https;
            new_member.wants_certificate = old_member.wants_certificate;
        }
    }

    /// The backlogs that expect acknowledgements from a broker queue that `next` no longer sends to.
    pub(super) fn leaving_their_queue(&self, next: &Self) -> Vec<&str> {
        let mut backlogs = Vec::new();
        for link in self.spool.links.iter().filter(|link| link.awaits_acks) {
            let is_queue_in_use =
                next.spool.links.iter().any(|next_link| next_link.broker_queue == link.broker_queue);
            if !is_queue_in_use {
                backlogs.push(link.name.as_str());
            }
        }
        backlogs
    }

    /// Summarizes the changes from `old`.
    pub(super) fn differences(&self, old: &Self) -> Vec<String> {
        let old_names: Vec<_> = old.jobs.iter().map(Job::name).collect();
        let new_names: Vec<_> = self.jobs.iter().map(Job::name).collect();

        let mut differences = Vec::new();
        for (name, job) in old_names.iter().zip(&old.jobs) {
            if !self.jobs.contains(job) {
                let change = if new_names.contains(name) { "changed" } else { "removed" };
                differences.push(format!("{name} {change}"));
            }
        }
        for name in &new_names {
            if !old_names.contains(name) {
                differences.push(format!("{name} added"));
            }
        }

        let has_spool_changed = self.spool.max_size_bytes != old.spool.max_size_bytes
            || self.spool.when_full != old.spool.when_full
            || self.commit_interval != old.commit_interval;
        let keys = [
            ("mesh", self.mesh.name != old.mesh.name),
            ("queues", self.mesh.queues != old.mesh.queues),
            ("limits", self.limits != old.limits),
            ("expected senders", self.expected_senders != old.expected_senders),
            ("rules", self.rules != old.rules),
            ("OTLP settings", self.otlp != old.otlp),
            ("spool", has_spool_changed),
        ];
        for (key, has_changed) in keys {
            if has_changed {
                differences.push(key.to_owned());
            }
        }

        differences
    }
}

fn jobs(mesh: &MeshView, agent: &Agent, backlogs: &Backlogs) -> Vec<Job> {
    // A link inherits `when_full`, but only the spool uses it. Normalize it, so a change does not restart the job.
    let forward_job = |link: &Link| Job::Forward {
        link: Link { when_full: WhenFull::Refuse, ..link.clone() },
        backlogs: Vec::new(),
        acknowledged: Vec::new(),
    };
    let mut jobs: Vec<Job> = agent.forward.iter().map(forward_job).collect();

    // At this point, the index of a link is also the index of its job.
    for backlog in &backlogs.all {
        let name = backlog.link.name.clone();
        match &backlog.drained_by {
            DrainedBy::Link { link, destination } => {
                if let Job::Forward { backlogs, acknowledged, .. } = &mut jobs[*link] {
                    if backlog.link.awaits_acks {
                        acknowledged.push(name.clone());
                    }
                    backlogs.push((name, destination.clone()));
                }
            }
            DrainedBy::Subscribers => {
                jobs.push(Job::Serve { backlog: name, fresh_first: backlog.link.fresh_first })
            }
        }
    }

    jobs.extend(ack_receivers(&jobs));
    for from in &agent.collect {
        let origins = mesh.collected.get(&from.from).cloned().unwrap_or_default();
        jobs.push(Job::Collect { from: from.clone(), origins });
    }
    jobs.extend(agent.poll.iter().cloned().map(Job::Poll));
    if mesh.self_metrics {
        jobs.push(Job::SelfMetrics);
    }

    let identities = jobs.iter().filter_map(|job| job.tls()?.identity.clone()).collect();
    jobs.push(Job::Certificates(agent.tls.clone(), identities));
    jobs.push(Job::Users(agent.users.clone()));
    jobs
}

/// One job for each broker through which `jobs` expect acknowledgements. It logs in like the first such link.
fn ack_receivers(jobs: &[Job]) -> Vec<Job> {
    let mut brokers = BTreeMap::new();
    for job in jobs {
        if let Job::Forward { link, acknowledged, .. } = job
            && let Upstream::Stomp(upstream) = &link.upstream
            && !acknowledged.is_empty()
        {
            brokers.entry(link.to.concat()).or_insert_with(|| upstream.clone());
        }
    }

    brokers.into_iter().map(|(broker, upstream)| Job::ReceiveAcks { broker, upstream }).collect()
}

/// The watermark plan for a `node` that is not an origin.
fn plan_of_watermarks(mesh: &MeshView, node: &str, outlets: Vec<Outlet>) -> Plan {
    let members = &mesh.roster.members;
    let competitors: BTreeSet<_> = mesh.feeds.iter().flat_map(|feed| &feed.competitors).collect();

    let mut plan = Plan {
        mesh: mesh.name.clone(),
        node: node.to_owned(),
        sites: members.iter().map(|member| member.name.clone()).collect(),
        has_figures: mesh.self_metrics,
        feeds: mesh.feeds.clone(),
        outlets,
        competitors: members.iter().filter(|member| competitors.contains(&member.name)).cloned().collect(),
        ..Plan::default()
    };

    // For each origin that this node writes to a database, count all nodes that write it there.
    let Some(own_member) = members.iter().find(|member| member.name == node) else { return plan };
    for (database, origins) in &own_member.written {
        let writers: Vec<_> = members.iter().filter(|member| member.written.contains_key(database)).collect();

        for origin in origins {
            let writer_groups: Vec<_> = writers
                .iter()
                .filter(|writer| writer.written[database].contains(origin))
                .map(|writer| &writer.consumer_group)
                .collect();
            let is_one_group =
                writer_groups.iter().all(|group| group.is_some() && *group == writer_groups[0]);

            let key = (database.clone(), origin.clone());
            if is_one_group {
                plan.written_by_one_group.insert(key.clone());
            }
            plan.writers.insert(key, writer_groups.len());
        }
    }
    plan
}

fn stomp_settings(mesh: &MeshView, agent: &Agent) -> stomp::Settings {
    let destinations = mesh.queues.iter().map(|queue| queue.name.clone()).collect();
    stomp::Settings {
        serves: agent.serve,
        needs_subscribers: mesh.fetchers.iter().any(Vec::is_empty),
        peers: Peers::new(&mesh.peers),
        next_hops: agent.forward.iter().flat_map(|link| link.to.clone()).collect(),
        ..stomp::Settings::new(&mesh.name, &agent.name, destinations)
    }
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    fn agent(text: &str) -> Setup {
        let text =
            format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ {text} }} }}");
        Setup::of_agent(&Topology::parse(&text).unwrap(), "a").unwrap()
    }

    /// Otherwise a reload could remove authentication from a listening port.
    #[test]
    fn listeners_that_stay_keep_their_guards() {
        let old = agent("users: { x: { passcode_hash_file: /x } }, listen: { stomp: 0.0.0.0:1 }");
        let mut new = agent("open: true, listen: { stomp: 0.0.0.0:2 }");
        assert_eq!(new.keep_until_restart(&old), ["listen", "users and tls"]);
        assert_eq!(new.listen, old.listen);
        assert_eq!(new.users, old.users);
        assert_eq!(new.jobs, old.jobs);

        let mut new = agent("listen: { stomp: 0.0.0.0:1 }, open: true");
        assert!(new.keep_until_restart(&old).is_empty());
        assert!(new.users.is_empty(), "the same listeners get the new users");
    }

    /// Otherwise `/mesh.json` would treat the public port as loopback-only.
    #[test]
    fn the_roster_has_the_listeners_that_stay() {
        let old = agent("open: true, listen: { stomp: 127.0.0.1:2, http: 0.0.0.0:1 }");
        let mut new = agent("listen: { stomp: 127.0.0.1:2, http: 127.0.0.1:1 }");

        assert_eq!(new.keep_until_restart(&old), ["listen"]);
        assert_eq!(new.mesh.roster, old.mesh.roster);
    }

    #[test]
    fn the_log_names_each_difference() {
        let old = agent("forward: [{ to: eu }, { name: g, to: 'graphite://g', match: 'a.**' }]");
        let new = agent(
            "forward: [{ to: eu, max_rate: 5/s }, { name: h, to: 'graphite://g', match: 'a.**' }], \
             limits: { connections: 5 }, spool: { max_size: 1GiB }",
        );

        let expected = ["link eu changed", "link g removed", "link h added", "limits", "spool"];
        assert_eq!(new.differences(&old), expected);
        assert!(old.differences(&old).is_empty());
    }
}
