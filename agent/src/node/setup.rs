//! Derives the runtime configuration of one node from the topology. Agents and consumers differ only here. No I/O, so a
//! reload can simply compare two setups.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use access::clients::fd_budget::InputFdBudget;
use access::users::DeclaredPeers;
use delivery::{CatchUpPlan, NodeReplaySettings, WatermarkPlan};
use forwarder::pace::PaceSettings;
use inputs::stomp;
use pipeline::ingest::{AggregationSettings, LineRouter};
use pipeline::links::{AgentBacklogs, consumer_spool_config};
use spool::SpoolConfig;
use status::{NodeKind, monitor};
use topology::model::{
    Agent, ClientLimits, Consumer, Endpoint, ListenSettings, NodeMeshContext, OtlpSettings, RosterMember,
    Rule, SenderWarningExemptions, TlsClientSettings, TlsServerSettings, User,
};
use topology::{Mesh, UnknownNodeError};

use crate::node::competitor_query::CompetitorQueryConfig;
use crate::node::job_spec::{NodeJobSpec, agent_jobs};

/// A node as its topology describes it.
#[derive(Debug, Clone)]
pub(crate) struct NodeSetup {
    pub(super) mesh: NodeMeshContext,
    pub(crate) node: monitor::NodeIdentity,
    pub(super) listen: ListenSettings,
    pub(super) tls: Option<TlsServerSettings>,
    pub(super) client_tls: TlsClientSettings,
    pub(super) users: Vec<User>,
    pub(super) limits: ClientLimits,
    pub(super) fd_budget: InputFdBudget,
    pub(super) stomp: stomp::StompServerSettings,
    pub(super) rules: Vec<Rule>,
    pub(crate) aggregation: AggregationSettings,
    /// The router, without `rules` attached.
    pub(crate) router: LineRouter,
    pub(super) otlp: OtlpSettings,
    pub(super) expected_senders: SenderWarningExemptions,
    pub(super) commit_interval: Option<Duration>,
    pub(crate) spool: SpoolConfig,
    pub(crate) jobs: Vec<NodeJobSpec>,
    pub(crate) watermark_plan: Arc<WatermarkPlan>,
    pub(crate) replay_plan: NodeReplaySettings,
    /// By the name of the backlog, the `collect` link or the consumer.
    pub(super) paces: BTreeMap<String, PaceSettings>,
    /// The addresses to which an agent's links connect without a proxy.
    pub(super) direct_endpoints: Vec<Endpoint>,
    /// The demo starts with a burst of new series, and its spools are meant to vanish.
    pub(crate) is_demo: bool,
    /// The default directory of the spool, and the directory that replaces it.
    dir_override: Option<(PathBuf, PathBuf)>,
}

impl NodeSetup {
    /// The setup of the agent `name`.
    pub(crate) fn for_agent(mesh: &Mesh, name: &str) -> Result<Self, UnknownNodeError> {
        let agent = mesh.agent(name)?;
        let catch_up = CatchUpPlan::for_node(mesh, name);
        let mesh = mesh.context_for_node(name);
        let backlogs = AgentBacklogs::from_topology(&mesh, agent);

        // The pace must be set before the links start.
        let mut jobs = Vec::from_iter(catch_up.carbon_caches.into_iter().map(NodeJobSpec::FollowCarbonCache));
        jobs.extend(agent_jobs(&mesh, agent, &backlogs));

        Ok(Self {
            node: monitor::NodeIdentity {
                mesh: mesh.name.clone(),
                name: name.to_owned(),
                kind: NodeKind::Agent,
                systemd_unit: agent.systemd_unit(),
            },
            listen: agent.listen.clone(),
            tls: agent.tls.clone(),
            client_tls: agent.client_tls.clone(),
            users: agent.users.clone(),
            limits: agent.limits,
            fd_budget: InputFdBudget::from_agent(agent, mesh.queues.len()),
            stomp: stomp_settings(&mesh, agent),
            rules: agent.rules.clone(),
            aggregation: AggregationSettings::new(agent, &mesh.queues),
            otlp: agent.otlp.clone(),
            expected_senders: agent.expected_senders.clone(),
            commit_interval: agent.spool.commit_interval,
            direct_endpoints: agent
                .outbound_connections()
                .iter()
                .flat_map(|connection| connection.server.direct_link_endpoints())
                .cloned()
                .collect(),
            is_demo: false,
            dir_override: None,
            spool: backlogs.spool_config(&mesh, agent),
            jobs,
            paces: catch_up.paces,
            replay_plan: NodeReplaySettings::for_agent(&mesh, agent),
            watermark_plan: Arc::new(WatermarkPlan::for_agent(&mesh, agent)),
            router: backlogs.router.with_prefixes(agent.prefixes.clone()),
            mesh,
        })
    }

    /// The setup of the consumer `name`, which keeps its dead letters in `dir`.
    pub(crate) fn for_consumer(mesh: &Mesh, name: &str, dir: PathBuf) -> Result<Self, UnknownNodeError> {
        let mut consumer = mesh.consumer(name)?.clone();
        let catch_up = CatchUpPlan::for_node(mesh, name);
        let mesh = mesh.context_for_node(name);
        let unit = format!("packetboat-consumer@{name}");
        let certificate_job =
            NodeJobSpec::WatchCertificates(consumer.tls.clone(), Vec::from_iter(consumer.broker.tls.clone()));
        let carbon_jobs = catch_up.carbon_caches.into_iter().map(NodeJobSpec::FollowCarbonCache);

        // Move out the settings that the job does not need, so that changing them does not restart it.
        Ok(Self {
            node: monitor::NodeIdentity {
                mesh: mesh.name.clone(),
                name: name.to_owned(),
                kind: NodeKind::Consumer,
                systemd_unit: unit,
            },
            listen: std::mem::take(&mut consumer.listen),
            tls: consumer.tls.take(),
            client_tls: std::mem::take(&mut consumer.client_tls),
            users: Vec::new(),
            limits: ClientLimits::default(),
            fd_budget: InputFdBudget::UNLIMITED,
            stomp: stomp::StompServerSettings::new(&mesh.name, name, Vec::new()),
            rules: std::mem::take(&mut consumer.rules),
            aggregation: AggregationSettings::default(),
            router: LineRouter::new(&[Vec::new()]),
            otlp: OtlpSettings::default(),
            expected_senders: SenderWarningExemptions::default(),
            commit_interval: None,
            direct_endpoints: Vec::new(),
            is_demo: false,
            dir_override: None,
            watermark_plan: Arc::new(WatermarkPlan::for_consumer(&mesh, &consumer)),
            spool: consumer_spool_config(&consumer, dir),
            replay_plan: NodeReplaySettings::for_consumer(&mesh, &consumer),
            jobs: carbon_jobs
                .chain([NodeJobSpec::Consume(Consumer { host: None, ..consumer }), certificate_job])
                .collect(),
            paces: catch_up.paces,
            mesh,
        })
    }

    /// Keeps the spool in `dir`, unless the topology has another directory for it than `default_dir`.
    pub(crate) fn with_default_dir_replaced(mut self, default_dir: &Path, dir: &Path) -> Self {
        if self.spool.dir == default_dir {
            self.spool.dir = dir.to_owned();
        }
        Self {
            dir_override: Some((default_dir.to_owned(), dir.to_owned())),
            ..self
        }
    }

    pub(super) fn is_agent(&self) -> bool {
        self.node.kind == NodeKind::Agent
    }

    /// The roster entry of this node.
    fn own_roster_entry(&self) -> Option<&RosterMember> {
        self.mesh
            .roster
            .members
            .iter()
            .find(|member| member.name == self.node.name)
    }

    /// The `host` of the node in its topology.
    pub(super) fn host(&self) -> Option<&str> {
        self.own_roster_entry()?.host.as_deref()
    }

    /// The settings for querying competing consumers.
    pub(super) fn competitor_query_config(&self) -> CompetitorQueryConfig {
        CompetitorQueryConfig {
            machine: self.own_roster_entry().and_then(RosterMember::machine_name),
            tls: self.client_tls.clone(),
        }
    }

    /// The setup of the same node in another `mesh`.
    pub(super) fn rebuild_from(&self, mesh: &Mesh) -> Result<Self, UnknownNodeError> {
        let name = &self.node.name;
        if !self.is_agent() {
            return Self::for_consumer(mesh, name, self.spool.dir.clone());
        }

        let setup = Self::for_agent(mesh, name)?;
        Ok(match &self.dir_override {
            Some((default_dir, dir)) => setup.with_default_dir_replaced(default_dir, dir),
            None => setup,
        })
    }

    /// The jobs to run. A drain stops the jobs that ingest metrics.
    pub(super) fn active_jobs(&self, is_draining: bool) -> impl Iterator<Item = &NodeJobSpec> {
        self.jobs.iter().filter(move |job| !(is_draining && job.is_input()))
    }

    /// The names of the links that an operator can pause.
    pub(super) fn pausable_link_names(&self) -> Vec<&str> {
        let names = self.jobs.iter().filter_map(|job| match job {
            NodeJobSpec::Forward { link, .. } => Some(link.name.as_str()),
            NodeJobSpec::Collect { from, .. } => Some(from.name.as_str()),
            _ => None,
        });
        names.collect()
    }

    /// The TLS settings of links that no link in `old` used.
    pub(super) fn added_tls_settings<'a>(
        &'a self,
        old: &'a Self,
    ) -> impl Iterator<Item = &'a TlsClientSettings> {
        let is_new = |tls: &&TlsClientSettings| old.jobs.iter().all(|job| job.tls() != Some(tls));
        self.jobs
            .iter()
            .filter_map(NodeJobSpec::tls)
            .filter(|tls| **tls != TlsClientSettings::default())
            .filter(is_new)
    }

    /// Keeps the `old` values of the settings that require a restart. Returns the keys that differ.
    pub(super) fn keep_restart_only_settings(&mut self, old: &Self) -> Vec<&'static str> {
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
        self.fd_budget = old.fd_budget;
        self.users.clone_from(&old.users);
        self.tls.clone_from(&old.tls);

        for job in &mut self.jobs {
            match job {
                NodeJobSpec::WatchCertificates(tls, _) => tls.clone_from(&old.tls),
                NodeJobSpec::WatchUsers(users) => users.clone_from(&old.users),
                _ => {}
            }
        }

        // The node's own entry decides whether `/mesh.json` exposes data that other nodes protect.
        let name = &self.node.name;
        let old_member = old.mesh.roster.members.iter().find(|member| member.name == *name);
        let new_member = self
            .mesh
            .roster
            .members
            .iter_mut()
            .find(|member| member.name == *name);
        if let (Some(new_member), Some(old_member)) = (new_member, old_member) {
            new_member.http = old_member.http;
            new_member.https = old_member.https;
            new_member.requires_client_certificate = old_member.requires_client_certificate;
        }
    }

    /// The broker queues whose readers acknowledge this node's messages.
    pub(super) fn acknowledged_queues(&self) -> impl Iterator<Item = &str> {
        self.spool.links.iter().filter_map(|link| link.acknowledged_queue())
    }

    /// The backlogs that expect acknowledgements from a broker queue for which `next` expects none.
    pub(super) fn backlogs_leaving_broker_queue(&self, next: &Self) -> Vec<&str> {
        let mut backlogs = Vec::new();
        for link in self.spool.links.iter().filter(|link| link.awaits_acks) {
            if !next
                .acknowledged_queues()
                .any(|queue| Some(queue) == link.acknowledged_queue())
            {
                backlogs.push(link.name.as_str());
            }
        }
        backlogs
    }

    /// Summarizes the changes from `old`.
    pub(super) fn describe_changes(&self, old: &Self) -> Vec<String> {
        let old_names: Vec<_> = old.jobs.iter().map(NodeJobSpec::name).collect();
        let new_names: Vec<_> = self.jobs.iter().map(NodeJobSpec::name).collect();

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
            ("prefixes", self.router.prefixes() != old.router.prefixes()),
            ("logins", self.mesh.verified_logins != old.mesh.verified_logins),
            ("aggregates", self.aggregation != old.aggregation),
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

fn stomp_settings(mesh: &NodeMeshContext, agent: &Agent) -> stomp::StompServerSettings {
    let destinations = mesh.queues.iter().map(|queue| queue.name.clone()).collect();
    stomp::StompServerSettings {
        accepts_subscribers: agent.serve,
        needs_subscribers: mesh.subscribers_by_queue.iter().any(Vec::is_empty),
        declared_peers: DeclaredPeers::new(&mesh.inbound_peers),
        next_hops: agent.forward.iter().flat_map(|link| link.to.clone()).collect(),
        ..stomp::StompServerSettings::new(&mesh.name, &agent.name, destinations)
    }
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    fn agent_setup(text: &str) -> NodeSetup {
        let text =
            format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ {text} }} }}");
        NodeSetup::for_agent(&Topology::parse(&text).unwrap(), "a").unwrap()
    }

    /// Otherwise a reload could remove authentication from a listening port.
    #[test]
    fn listeners_that_stay_keep_their_authentication() {
        let old = agent_setup("users: { x: { passcode_hash_file: /x } }, listen: { stomp: 0.0.0.0:1 }");
        let mut new = agent_setup("open: true, listen: { stomp: 0.0.0.0:2 }");
        assert_eq!(new.keep_restart_only_settings(&old), ["listen", "users and tls"]);
        assert_eq!(new.listen, old.listen);
        assert_eq!(new.users, old.users);
        assert_eq!(new.jobs, old.jobs);

        let mut new = agent_setup("listen: { stomp: 0.0.0.0:1 }, open: true");
        assert!(new.keep_restart_only_settings(&old).is_empty());
        assert!(new.users.is_empty(), "the same listeners get the new users");
    }

    /// Otherwise `/mesh.json` would treat the public port as loopback-only.
    #[test]
    fn the_roster_has_the_listeners_that_stay() {
        let old = agent_setup("open: true, listen: { stomp: 127.0.0.1:2, http: 0.0.0.0:1 }");
        let mut new = agent_setup("listen: { stomp: 127.0.0.1:2, http: 127.0.0.1:1 }");

        assert_eq!(new.keep_restart_only_settings(&old), ["listen"]);
        assert_eq!(new.mesh.roster, old.mesh.roster);
    }

    #[test]
    fn the_log_names_each_difference() {
        let old = agent_setup("forward: [{ to: eu }, { name: g, to: 'graphite://g', match: 'a.**' }]");
        let new = agent_setup(
            "forward: [{ to: eu, max_rate: 5/s }, { name: h, to: 'graphite://g', match: 'a.**' }], \
             limits: { connections: 5 }, spool: { max_size: 1GiB }",
        );

        let expected = ["link eu changed", "link g removed", "link h added", "limits", "spool"];
        assert_eq!(new.describe_changes(&old), expected);
        assert!(old.describe_changes(&old).is_empty());
    }
}
