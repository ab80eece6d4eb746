//! Warns about rules that match, but probably do not have the intended effect.

mod graphite_paths;

use self::graphite_paths::{GraphitePathFinder, RuleLocation};
use crate::TopologyDiagnostic;
use crate::label_name::refers_to_attribute;
use crate::model::{
    AgentOrConsumer, DatabaseUpstream, ListenProtocol, Mesh, OtlpNamingScheme, Rule, RuleAction,
};
use crate::names::escape_for_message;

/// The resource attributes that the OTLP input turns into labels with other names.
const IDENTITY_LABELS: [(&str, &str); 3] =
    [("service.name", "job"), ("service.namespace", "job"), ("service.instance.id", "instance")];

pub(crate) fn rule_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let finder = GraphitePathFinder::new(mesh);
    let mut warnings = Vec::new();

    for node in mesh.nodes() {
        let section = match node.definition {
            AgentOrConsumer::Agent(agent) if !agent.is_consumer => "agents",
            _ => "consumers",
        };
        let location = RuleLocation { node: node.definition, link: None };
        warnings.extend(check_rules(
            &finder,
            &format!("{section}.{}.rules", node.name),
            location,
            node.rules,
        ));

        let AgentOrConsumer::Agent(agent) = node.definition else {
            continue;
        };
        for link in &agent.forward {
            // The links of a ring are named `RING:SHARD`, and share their rules.
            if link.ring.as_ref().is_none_or(|position| position.shard == 0) {
                let link_name = link.declared_name();
                let path = format!("{section}.{}.forward.{link_name}.rules", node.name);
                let location = RuleLocation { link: Some(link), ..location };
                warnings.extend(check_rules(&finder, &path, location, &link.filter.rules));
            }
        }
    }
    warnings
}

fn check_rules<'m>(
    finder: &GraphitePathFinder<'m>,
    path: &str,
    location: RuleLocation<'m>,
    rules: &'m [Rule],
) -> Vec<TopologyDiagnostic> {
    let mut warnings = Vec::new();
    let mut later_rules = rules;

    for entry in rules.chunk_by(Rule::is_same_entry) {
        later_rules = &later_rules[entry.len()..];

        if finder.do_new_tags_reach_graphite(entry, later_rules, location) {
            let message = format!(
                "`{}` adds tags on the way to Graphite, so its series start new files, leave the tree of paths, and \
                 may move to other shards",
                escape_for_message(&entry[0].to_string())
            );
            let fix = "unless you query them with seriesByTag(), put the value into the path with `rename`, or move \
                       the rule to a link that does not lead to Graphite";
            warnings.push(TopologyDiagnostic::for_key(path.to_owned(), message, fix));
        }

        if let RuleAction::Tag(edits) = &entry[0].action {
            for name in edits.removed_names() {
                warnings.extend(otlp_attribute_warning(path, location, name));
                warnings.extend(template_label_warning(path, location, name));
            }
        }
    }
    warnings
}

/// Warns if `untag` names an OTLP attribute that is not a label of that name when the rules run.
fn otlp_attribute_warning(path: &str, location: RuleLocation<'_>, name: &str) -> Option<TopologyDiagnostic> {
    let AgentOrConsumer::Agent(agent) = location.node else {
        return None;
    };
    if !agent.listen.has_protocol(ListenProtocol::Otlp) {
        return None;
    }

    let problem = format!("`untag` does not remove `{}` from OTLP metrics", escape_for_message(name));
    if matches!(agent.otlp.names, OtlpNamingScheme::Path(_)) {
        let message = format!("{problem}, because `otlp_names` puts attributes into the path");
        return Some(TopologyDiagnostic::for_key(path.to_owned(), message, "use `rename` for these metrics"));
    }

    let (attribute, label) = IDENTITY_LABELS
        .iter()
        .find(|(attribute, _)| refers_to_attribute(name, attribute))?;
    if agent
        .otlp
        .promoted
        .iter()
        .any(|promoted| refers_to_attribute(promoted, attribute))
    {
        return None;
    }
    let message = format!("{problem}, because that attribute becomes the label `{label}`");
    Some(TopologyDiagnostic::for_key(path.to_owned(), message, format!("write `{label}`")))
}

/// Warns if `untag` names a label that the node's `labels` template creates after the rules have run.
fn template_label_warning(path: &str, location: RuleLocation<'_>, name: &str) -> Option<TopologyDiagnostic> {
    let databases: Vec<_> = match (location.link, location.node) {
        (Some(link), _) => link.upstream.database().into_iter().collect(),
        (None, AgentOrConsumer::Agent(agent)) => agent
            .forward
            .iter()
            .filter_map(|link| link.upstream.database())
            .collect(),
        (None, AgentOrConsumer::Consumer(consumer)) => vec![&consumer.database],
    };

    for database in databases {
        if let DatabaseUpstream::Prometheus(prometheus) = database
            && prometheus.labels.iter().any(|template| template.has_label(name))
        {
            let message = format!("`untag` runs before the `labels` template creates `{name}`");
            let fix = "remove that segment from the template, and from the name with `rename`";
            return Some(TopologyDiagnostic::for_key(path.to_owned(), message, fix));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    const TAG: &str = "rules: [{ tag: '**', with: { dc: eu } }]";
    const PROMETHEUS: &str = "to: 'prometheus+http://db'";

    /// Returns the keys that get a warning, separated by spaces.
    fn warning_paths(agent: &str, consumer: &str) -> String {
        let text = format!(
            "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ {agent} }} }}\n\
             consumers: {{ c: {{ from: eu, {consumer} }} }}"
        );
        let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"));
        let paths: Vec<_> = rule_warnings(&mesh).into_iter().map(|warning| warning.path).collect();
        paths.join(" ")
    }

    #[test]
    fn new_tags_are_warned_of_only_if_they_reach_graphite() {
        let tagging_site: &str = &format!("forward: {{ to: eu }}, {TAG}");
        for (agent, consumer, expected) in [
            (tagging_site, "graphite: g", "agents.a.rules"),
            (tagging_site, "graphite: { ring: [x:1, y:1] }", "agents.a.rules"),
            (tagging_site, PROMETHEUS, ""),
            (tagging_site, "graphite: g, rules: [{ untag: '**', names: dc }]", ""),
            (&format!("forward: {{ to: eu, {TAG} }}"), "graphite: g", "agents.a.forward.eu.rules"),
            (&format!("forward: [{{ to: eu }}, {{ name: p, {PROMETHEUS}, {TAG} }}]"), "graphite: g", ""),
            (
                &format!(
                    "forward: [{{ to: eu }}, {{ name: p, {PROMETHEUS}, match: a.* }}], rules: [{{ tag: a.*, with: {{ b: c }} }}]"
                ),
                "graphite: g",
                "",
            ),
            ("", "graphite: g, rules: [{ rename: [a.*, b.*], to: 'c;host=$1' }]", "consumers.c.rules"),
            ("", "graphite: g, rules: [{ rename: 'regex+tags ;a=', to: ';b=' }]", ""),
        ] {
            assert_eq!(warning_paths(agent, consumer), expected, "{agent}, {consumer}");
        }
    }

    #[test]
    fn an_untag_that_cannot_see_its_label_is_warned_of() {
        let otlp = "listen: { otlp: 127.0.0.1:1 }";
        for (settings, name, expected) in [
            (otlp, "http.url", ""),
            (otlp, "service.instance.id", "agents.a.rules"),
            (&format!("{otlp}, otlp_names: '{{name}}'"), "http.url", "agents.a.rules"),
            (
                &format!("forward: {{ name: p, {PROMETHEUS}, labels: '{{host}}.{{name}}' }}"),
                "host",
                "agents.a.rules",
            ),
        ] {
            let agent = format!("{settings}, rules: [{{ untag: '**', names: {name} }}]");
            assert_eq!(warning_paths(&agent, PROMETHEUS), expected, "{agent}");
        }
    }
}
