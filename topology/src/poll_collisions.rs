//! Finds agents whose polls write the same series. `localhost:9100` is another exporter at each site, but has the same name.

use std::borrow::Cow;
use std::collections::HashSet;

use crate::TopologyDiagnostic;
use crate::groups::{find_duplicates, group_by_key};
use crate::model::{
    Agent, DatabaseUpstream, DeclaredMachine, Mesh, PollTarget, Rule, RuleAction, is_loopback,
    write_sanitized_segment,
};
use crate::names::escape_for_message;
use crate::route::{MetricRouteWaypoint, RouteTracer};

/// A target, and the agent that polls it.
#[derive(Clone, Copy)]
pub(crate) struct AgentPoll<'m> {
    pub(crate) agent: &'m Agent,
    target: &'m PollTarget,
}

/// A poll that overwrites the series of an earlier agent.
pub(crate) struct PollCollision<'m> {
    pub(crate) poll: AgentPoll<'m>,
    earlier: AgentPoll<'m>,
    /// One of the series.
    series_name: String,
}

impl AgentPoll<'_> {
    /// The machine of the target.
    fn machine(&self) -> DeclaredMachine {
        match DeclaredMachine::from_host(Some(&self.target.endpoint().host)) {
            DeclaredMachine::Unnamed => DeclaredMachine::from_host(self.agent.host.as_deref()),
            machine => machine,
        }
    }

    /// The logins of the agent at remote write databases.
    fn database_logins(&self) -> HashSet<&str> {
        let databases = self.agent.forward.iter().filter_map(|link| link.upstream.database());
        databases
            .filter_map(|database| match database {
                DatabaseUpstream::Prometheus(prometheus) => prometheus.login.as_deref(),
                DatabaseUpstream::Graphite(_) => None,
            })
            .collect()
    }

    /// The name of one of its metrics.
    fn sample_name(&self) -> String {
        let endpoint = self.target.endpoint();
        let (template, instance) = match self.target {
            PollTarget::Munin { name, .. } => (name, ""),
            PollTarget::Prometheus(exporter) => match (&exporter.name, &exporter.job) {
                (Some(name), _) => (name, &*exporter.instance),
                (None, Some(job)) => return format!("up;instance={};job={job}", exporter.instance),
                (None, None) => return format!("up;instance={}", exporter.instance),
            },
        };

        let mut name = String::new();
        template.write_name(&endpoint.host, &mut name, |placeholder, name| match placeholder {
            "metric" | "plugin" | "field" => name.push_str("up"),
            "port" => write_sanitized_segment(&endpoint.port.to_string(), name),
            "instance" => write_sanitized_segment(instance, name),
            _ => {}
        });
        name
    }
}

impl PollCollision<'_> {
    /// Otherwise the agents may poll one target for redundancy, or their logins may select different tenants.
    pub(crate) fn is_certain(&self) -> bool {
        self.poll.machine() != self.earlier.machine()
            && self.poll.database_logins() == self.earlier.database_logins()
    }

    /// The message and the fix.
    pub(crate) fn describe(&self) -> (String, String) {
        let Self { poll, earlier, series_name } = self;
        let message = format!(
            "`{}` gets the same names as `{}` of the agent `{}`, such as `{}`, so they would overwrite each other",
            poll.target,
            earlier.target,
            earlier.agent.name,
            escape_for_message(series_name)
        );

        let site = &poll.agent.name;
        let fix = match poll.target {
            PollTarget::Prometheus(exporter) if exporter.name.is_none() => {
                format!("set `job: {site}` for this poll, or add a tag with a rule")
            }
            _ => format!("put `{site}.` at the start of this poll's `name`"),
        };
        (message, fix)
    }
}

pub(crate) fn find_exporter_collisions(mesh: &Mesh) -> Vec<PollCollision<'_>> {
    find_collisions(mesh, |target| matches!(target, PollTarget::Prometheus(_)))
}

/// The collisions that are not certain enough for an error.
pub(crate) fn possible_collision_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mesh = without_filters(mesh);
    let mut warnings = Vec::new();
    for collision in find_exporter_collisions(&mesh) {
        let (message, fix) = collision.describe();
        let path = format!("agents.{}.poll", collision.poll.agent.name);
        warnings.push(TopologyDiagnostic::for_key(path, message, format!("unless that is intended, {fix}")));
    }
    warnings
}

/// A munin-node usually reports its own name. One that calls itself `localhost` is named after its address, or after its
/// agent if that is a loopback address which another agent polls too.
pub(crate) fn name_local_munin_nodes(mesh: &mut Mesh) {
    let is_local_munin_node =
        |target: &PollTarget| matches!(target, PollTarget::Munin { node, .. } if is_loopback(&node.host));
    let colliding_targets: HashSet<_> = find_collisions(&without_filters(mesh), is_local_munin_node)
        .iter()
        .filter(|collision| collision.poll.machine() != collision.earlier.machine())
        .flat_map(|collision| [collision.poll, collision.earlier])
        .map(|poll| (poll.agent.name.clone(), poll.target.endpoint().clone()))
        .collect();

    for agent in &mut mesh.agents {
        for poll in &mut agent.poll {
            if let PollTarget::Munin { node, fallback_host, .. } = &mut poll.target
                && colliding_targets.contains(&(agent.name.clone(), node.clone()))
            {
                fallback_host.clone_from(&agent.name);
            }
        }
    }
}

/// `mesh` without the node rules and prefixes that could drop the traced metric, but pass others of the same target.
fn without_filters(mesh: &Mesh) -> Cow<'_, Mesh> {
    if mesh.agents.iter().filter(|agent| !agent.poll.is_empty()).count() < 2 {
        return Cow::Borrowed(mesh);
    }

    let mut mesh = mesh.clone();
    let is_kept = |rule: &Rule| !matches!(rule.action, RuleAction::Drop);
    for agent in &mut mesh.agents {
        agent.rules.retain(is_kept);
        agent.prefixes = Default::default();
    }
    for consumer in &mut mesh.consumers {
        consumer.rules.retain(is_kept);
    }
    Cow::Owned(mesh)
}

/// Follows one metric of each selected target that shares its names through the rules and links.
fn find_collisions(mesh: &Mesh, is_selected: impl Fn(&PollTarget) -> bool) -> Vec<PollCollision<'_>> {
    let mut named_polls = Vec::new();
    for agent in &mesh.agents {
        for poll in agent.poll.iter().filter(|poll| is_selected(&poll.target)) {
            let poll = AgentPoll { agent, target: &poll.target };
            named_polls.push((poll.sample_name(), poll));
        }
    }
    let mut groups = group_by_key(named_polls);
    groups.retain(|(_, polls)| polls.len() > 1);
    if groups.is_empty() {
        return Vec::new();
    }

    let tracer = RouteTracer::new(mesh);
    let mut collisions = Vec::new();
    for (name, polls) in groups {
        let writes = polls.into_iter().flat_map(|poll| {
            let start = MetricRouteWaypoint::Queue { node: &poll.agent.name, queue: &mesh.queue };
            let series = tracer.stored_series(tracer.trace([start], &name));
            series.into_iter().map(move |series| (series, poll))
        });

        let mut reported_agents = HashSet::new();
        for (poll, earlier) in find_duplicates(writes) {
            if poll.agent.name != earlier.agent.name && reported_agents.insert(&poll.agent.name) {
                collisions.push(PollCollision { poll, earlier, series_name: name.clone() });
            }
        }
    }
    collisions
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::PollTarget;

    /// Two sites with these keys, whose metrics meet behind a broker.
    fn mesh_yaml(us: &str, asia: &str) -> String {
        format!(
            "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu] }} }}\nagents:
  us: {{ host: us, forward: eu, {us} }}
  asia: {{ host: asia, forward: eu, {asia} }}
consumers: {{ c: {{ host: c, from: eu, graphite: g }} }}"
        )
    }

    fn errors(us: &str, asia: &str) -> String {
        Topology::parse(&mesh_yaml(us, asia))
            .err()
            .map(|errors| errors.to_string())
            .unwrap_or_default()
    }

    #[test]
    fn two_sites_may_not_give_their_local_exporters_the_same_names() {
        let local = "poll: { prometheus: 'localhost:9100' }";
        assert_eq!(
            errors(local, local),
            "line 5: agents.asia.poll: `http://localhost:9100/metrics` gets the same names as \
             `http://localhost:9100/metrics` of the agent `us`, such as `up;instance=localhost:9100`, so they would \
             overwrite each other; set `job: asia` for this poll, or add a tag with a rule"
        );
        assert_eq!(errors(local, "poll: { prometheus: 'localhost:9100', job: asia }"), "");
        assert_eq!(errors(local, &format!("{local}, rules: [{{ tag: '**', with: {{ site: asia }} }}]")), "");

        let templated = |host, prefix| {
            format!("poll: {{ prometheus: {host}, name: '{prefix}{{short_host}}.{{metric}}.{{labels}}' }}")
        };
        assert!(
            errors(&templated("w.us", ""), &templated("w.asia", ""))
                .ends_with("put `asia.` at the start of this poll's `name`")
        );
        assert_eq!(errors(&templated("w.us", ""), &templated("w.asia", "asia.")), "");
    }

    #[test]
    fn sites_with_databases_of_their_own_never_collide() {
        let site = |name| {
            format!(
                "{name}: {{ host: {name}, forward: {{ name: g, to: 'graphite://localhost:2013' }}, poll: {{ prometheus: localhost }} }}"
            )
        };
        let mesh =
            Topology::parse(&format!("mesh: m\nagents: {{ {}, {} }}", site("us"), site("asia"))).unwrap();
        assert_eq!(mesh.warnings(), []);
    }

    #[test]
    fn an_uncertain_collision_gets_a_warning() {
        let allowlist = "poll: { prometheus: localhost }, rules: [{ drop: '**', unless: 'load*' }]";
        for keys in ["poll: { prometheus: '10.0.0.5:9100' }", allowlist] {
            let warnings = Topology::parse(&mesh_yaml(keys, keys)).unwrap().warnings();
            assert!(matches!(&*warnings, [warning] if warning.path == "agents.asia.poll"), "{warnings:?}");
        }
    }

    #[test]
    fn a_nameless_munin_node_is_named_after_its_agent_only_if_it_has_a_namesake() {
        let fallback_host = |asia| {
            let mut mesh = Topology::parse(&mesh_yaml("poll: { munin: localhost }", asia)).unwrap();
            match mesh.agents.remove(0).poll.remove(0).target {
                PollTarget::Munin { fallback_host, .. } => fallback_host,
                PollTarget::Prometheus(_) => panic!("not munin"),
            }
        };

        assert_eq!(fallback_host("poll: { munin: localhost }"), "us");
        assert_eq!(fallback_host("poll: { munin: web1 }"), "localhost");
    }
}
