//! Warns about settings that weaken `verify_senders` and `prefixes`, or that make consumers reject a site's own metrics.

use crate::TopologyDiagnostic;
use crate::model::{
    Agent, Mesh, MeshGraph, MetricNameTemplate, NamePattern, PollTarget, Rule, RuleAction, RuleOutcome, User,
    apply_rules_uncompiled,
};
use crate::names::escape_for_message;

pub(crate) fn login_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = shared_login_warnings(mesh);
    for agent in mesh.agents.iter().filter(|agent| !agent.prefixes.is_unrestricted()) {
        let path = format!("agents.{}.prefixes", agent.name);

        for broker in &mesh.brokers {
            if !broker.verifies_senders && agent.forward.iter().any(|link| link.to.contains(&broker.name)) {
                let message = format!(
                    "only the agent enforces them, because `{}` does not verify senders",
                    broker.name
                );
                let fix =
                    "set `verify_senders: true` on the broker, so that they also apply to a stolen login";
                warnings.push(TopologyDiagnostic::for_key(path.clone(), message, fix));
            }
        }

        for hub in mesh
            .agents
            .iter()
            .filter(|hub| agent.forward.iter().any(|link| link.to.contains(&hub.name)))
        {
            let is_limited =
                |user: &User| user.node.as_ref() == Some(&agent.name) && !user.prefixes.is_empty();
            if !hub.users.iter().any(is_limited) {
                let message = format!(
                    "only the agent enforces them, because it has no user with `prefixes` at `{}`",
                    hub.name
                );
                let fix = "give it a user there with `role: node` and the same `prefixes`";
                warnings.push(TopologyDiagnostic::for_key(path.clone(), message, fix));
            }
        }

        if let Some(start) = agent
            .poll
            .iter()
            .find_map(|poll| rejected_name_start(agent, &poll.target))
        {
            let message = format!("the agent will reject the metrics that it polls, whose names {start}");
            let fix = "add their prefix, or give the poll a `name` that begins with one of the prefixes";
            warnings.push(TopologyDiagnostic::for_key(path.clone(), message, fix));
        }

        let mut names = examples_of_generated_names(agent);
        names.retain(|name| !agent.prefixes.allows(name));
        if let Some(name) = names.first() {
            let name = escape_for_message(&String::from_utf8_lossy(name));
            let message =
                format!("its aggregates or the rules of its links produce other names, such as `{name}`");
            warnings.push(TopologyDiagnostic::for_key(
                path,
                message,
                "add their prefix, or consumers will reject them",
            ));
        }
    }
    warnings
}

fn shared_login_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    for (broker, logins) in MeshGraph::from_mesh(mesh).verified_logins() {
        for (login, scope) in &logins.scopes {
            let [first, second, ..] = Vec::from_iter(&scope.agents)[..] else {
                continue;
            };
            warnings.push(TopologyDiagnostic::for_key(
                format!("brokers.{broker}.verify_senders"),
                format!(
                    "`{first}` and `{second}` can pass as each other, because both log in as `{}`",
                    escape_for_message(login)
                ),
                "give each agent its own `login`",
            ));
        }
    }
    warnings
}

/// Describes the names from a poll `target`, if the `prefixes` of `agent` allow none of them.
fn rejected_name_start(agent: &Agent, target: &PollTarget) -> Option<String> {
    let template = match target {
        PollTarget::Munin { name, .. } => Some(name),
        PollTarget::Prometheus(exporter) => exporter.name.as_ref(),
    };
    let start = template.map_or("", MetricNameTemplate::fixed_start);

    // The rules run first, and may drop these metrics or give them allowed names.
    let example = format!("{start}x.x.x");
    let (RuleOutcome::Passed(name), _) = apply_rules_uncompiled(&agent.rules, example.as_bytes()) else {
        return None;
    };
    if *name != *example.as_bytes() {
        if start.is_empty() || agent.prefixes.allows(&name) {
            return None;
        }
        return Some(format!("become `{}`", escape_for_message(&String::from_utf8_lossy(&name))));
    }

    let may_rename_some = |rule: &Rule| {
        let pattern = rule.pattern.as_str();
        let may_match = rule.pattern.is_regex() || pattern.starts_with(start) || pattern.starts_with('*');
        may_match && matches!(rule.action, RuleAction::Rename(_))
    };
    if agent.rules.iter().any(may_rename_some) {
        return None;
    }

    let mut prefixes = agent.prefixes.as_slice().iter();
    if template.is_none() {
        return prefixes
            .all(|prefix| prefix.contains('.'))
            .then(|| "have no dots".to_owned());
    }
    if prefixes.any(|prefix| prefix.starts_with(start) || start.starts_with(prefix)) {
        return None;
    }
    Some(format!("begin with `{start}`"))
}

/// Examples of the names that `agent` produces after it has checked its `prefixes`.
fn examples_of_generated_names(agent: &Agent) -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    for prefix in agent.prefixes.as_slice() {
        inputs.push(format!("{prefix}x"));
    }
    for aggregate in &agent.aggregates {
        inputs.extend(aggregate.patterns.iter().map(NamePattern::example_name));
    }
    for rule in agent.forward.iter().flat_map(|link| link.filter.rules.iter()) {
        inputs.push(rule.pattern.example_name());
    }
    inputs.retain(|input| agent.prefixes.allows(input.as_bytes()));

    let mut names = Vec::new();
    for input in inputs.iter().map(String::as_bytes) {
        for aggregate in &agent.aggregates {
            for (_, name) in aggregate.output_series(input, &agent.rules) {
                names.push(name);
            }
        }
        for link in agent.forward.iter().filter(|link| link.upstream.database().is_none()) {
            if let (RuleOutcome::Passed(name), _) = apply_rules_uncompiled(&link.filter.rules, input) {
                names.push(name.into_owned());
            }
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    const TOPOLOGY: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq], acks: end-to-end, verify_senders: true } }
agents:
  dmz: { host: dmz, prefixes: dmz., forward: { to: mq, login: dmz, passcode_file: /p } }
  us: { host: us, forward: { to: mq, login: us, passcode_file: /p } }";

    #[test]
    fn a_poll_whose_names_may_be_allowed_has_no_warning() {
        for settings in [
            "poll: { munin: web1, name: 'dmz.{host}.{plugin}.{field}' }",
            "poll: { munin: web1, name: '{reversed_host}.{plugin}.{field}' }",
            "poll: { munin: web1 }, rules: [{ rename: '**', to: dmz.$1 }]",
            "poll: { munin: web1 }, rules: [{ rename: servers.web1.**, to: dmz.$1 }]",
        ] {
            let text = TOPOLOGY.replace("prefixes:", &format!("{settings}, prefixes:"));
            assert_eq!(login_warnings(&Topology::parse(&text).unwrap()), [], "{settings}");
        }
    }

    #[test]
    fn each_weak_or_contradictory_setting_has_a_warning() {
        assert_eq!(login_warnings(&Topology::parse(TOPOLOGY).unwrap()), []);

        for (old, new, expected) in [
            ("login: us", "login: dmz", "`dmz` and `us` can pass as each other"),
            ("verify_senders: true", "verify_senders: false", "only the agent enforces them"),
            (
                "us: {",
                "lab: { host: lab, prefixes: lab., forward: us }\n  us: { open: true, listen: { stomp: 0.0.0.0:1 },",
                "no user with `prefixes` at `us`",
            ),
            ("prefixes:", "poll: { munin: web1 }, prefixes:", "whose names begin with `servers.`"),
            (
                "prefixes:",
                "poll: { munin: web1 }, rules: [{ drop: servers.*.df.** }], prefixes:",
                "whose names begin with `servers.`",
            ),
            (
                "prefixes:",
                "poll: { munin: web1 }, rules: [{ rename: '**', to: x.$1 }], prefixes:",
                "whose names become `x.servers.",
            ),
            (
                "prefixes:",
                "poll: { prometheus: 'http://web1:9100/metrics' }, prefixes:",
                "whose names have no dots",
            ),
            ("login: dmz", "login: dmz, rules: [{ rename: '**', to: eu.$1 }]", "such as `eu.dmz.x`"),
            (
                "prefixes:",
                "aggregates: [{ match: dmz.*, every: 1m, outputs: { sum: all } }], prefixes:",
                "such as `all`",
            ),
        ] {
            let warnings = login_warnings(&Topology::parse(&TOPOLOGY.replace(old, new)).unwrap());
            assert!(
                matches!(&warnings[..], [warning] if warning.to_string().contains(expected)),
                "{warnings:?}"
            );
        }
    }
}
