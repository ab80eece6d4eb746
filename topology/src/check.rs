//! Validates the YAML tree and builds the model. Each check appends its errors to a shared list and continues. A mesh
//! is returned only if the list stays empty.
//!
//! There are three phases, each depending only on earlier ones. `read` parses each node into a draft. `compare` checks
//! cross-node constraints. `resolve` resolves node names to addresses and turns the drafts into the model.
//!
//! A draft contains the part of a node's model that does not depend on other nodes, with defaults in place of invalid
//! values. It also keeps the values that other checks depend on, so that one mistake produces one error.

mod compare;
mod normalize;
mod read;
mod resolve;
mod shared_queues;

use read::drafts::MeshDraft;
use read::errors::ConfigErrorCollector;
use read::section::ConfigSection;
use read::value::{ConfigCheckResult, ConfigValue};
use read::{agents, brokers, consumers, queues};

pub(crate) use read::section::{ConfigKeySpec, ConfigValueType};
pub(crate) use read::{addresses, prometheus, quantities};

use crate::diagnostic::TopologyDiagnostic;
use crate::model::Mesh;
use crate::poll_collisions;
use crate::yaml::{YamlDocument, YamlNode};

/// The top-level keys.
pub(crate) const TOP_LEVEL_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required("mesh", ConfigValueType::Text, "The mesh name, included in every batch."),
    ConfigKeySpec::new("queue", ConfigValueType::Text, "The default queue. Default: /queue/graphite."),
    ConfigKeySpec::new(
        "queues",
        queues::SHAPE,
        "Additional queues, as a list or as a map with limits. Each queue has its own backlog.",
    ),
    ConfigKeySpec::new(
        "self_metrics",
        ConfigValueType::Switch,
        "Whether each agent sends self-metrics to Graphite every minute. Default: on.",
    ),
    ConfigKeySpec::new(
        "brokers",
        ConfigValueType::NameMap(&ConfigValueType::Map(brokers::KEYS)),
        "STOMP brokers by name, such as RabbitMQ or ActiveMQ.",
    ),
    ConfigKeySpec::new(
        "agents",
        ConfigValueType::NameMap(&ConfigValueType::Map(agents::KEYS)),
        "Agents by name. An agent accepts metrics, stores them on disk and forwards them.",
    ),
    ConfigKeySpec::new(
        "consumers",
        ConfigValueType::NameMap(&ConfigValueType::Map(consumers::KEYS)),
        "Consumers by name. A consumer reads a queue and writes the metrics to a database.",
    ),
];

const DEFAULT_QUEUE: &str = "/queue/graphite";

/// Returns the mesh that a file describes, or all errors in the file.
pub(crate) fn validate_document(document: YamlDocument) -> Result<Mesh, Vec<TopologyDiagnostic>> {
    let YamlDocument { mut root, coercion_errors } = document;
    normalize::normalize_value(&mut root.node, ConfigValueType::Map(TOP_LEVEL_KEYS));

    let collector = ConfigErrorCollector::default();
    let result = build_mesh(&ConfigValue::root(&root, &collector));

    // A misspelled key also causes errors about its absence. Omit the errors that correcting it would fix.
    if collector.has_misspelled_key.get() {
        let after_correction = ConfigErrorCollector::correcting_keys();
        _ = build_mesh(&ConfigValue::root(&root, &after_correction));
        collector.retain_common_errors(after_correction);
    }
    let errors = collector.into_errors(coercion_errors);

    match result {
        Ok(mesh) if errors.is_empty() => {
            #[cfg(test)]
            tests::check_schema(&root.node);
            Ok(mesh)
        }
        // Only `ConfigErrorCollector` creates a `ReportedConfigError`, so `errors` is not empty here.
        _ => Err(errors),
    }
}

fn build_mesh(root: &ConfigValue<'_>) -> ConfigCheckResult<Mesh> {
    if *root.node() == YamlNode::Null {
        return Err(root.report_error("is empty", "begin with `mesh: NAME` and an agent under `agents`"));
    }

    let top = ConfigSection::parse(root, TOP_LEVEL_KEYS)?;
    let name = top.read_required(
        "mesh",
        "set a mesh name, which is included in every batch",
        ConfigValue::read_name,
    );
    let queue = top.read("queue", queues::read_durable_queue_name);
    let self_metrics = top.read("self_metrics", ConfigValue::read_on_off);

    let default_queue = match &queue {
        Ok(Some(queue)) => queue.as_str(),
        Ok(None) | Err(_) => DEFAULT_QUEUE,
    };
    let mut queues = queues::read_mesh_queues(&top, default_queue);
    if let Err(reported) = &queue {
        // The list includes the default queue, so it is unknown too.
        queues = Err(*reported);
    }

    let drafts = MeshDraft::read(&top, queues.as_deref().unwrap_or_default());

    let has_nodes =
        |value: &ConfigValue<'_>| matches!(value.node(), YamlNode::Map(nodes) if !nodes.is_empty());
    if !top.get_all("agents").chain(top.get_all("consumers")).any(has_nodes) {
        top.report_key_error("agents", "no agents or consumers are defined", "add one, such as `edge: {}`");
    }

    compare::check_cross_node_constraints(&top, &drafts);
    let (agents, consumers) = resolve::resolve_nodes(&drafts, default_queue);

    let mut mesh = Mesh {
        name: name?,
        queue: default_queue.to_owned(),
        self_metrics: self_metrics?.unwrap_or(true),
        brokers: drafts.brokers.valid_nodes.clone(),
        agents,
        consumers,
        queues: queues.clone()?,
    };

    // These defaults depend on other nodes, so they need the complete mesh.
    crate::remote_write_paths::adapt_links_to_their_databases(&mut mesh);
    resolve::hold_on_acknowledged_links(&mut mesh);
    resolve::assign_private_queues(&mut mesh);
    poll_collisions::name_local_munin_nodes(&mut mesh);

    // The mesh lacks any invalid link, which would look like another database.
    if root.collector.is_empty() {
        shared_queues::check_readers_have_same_databases(&mesh, &drafts);
        check_exporters_have_own_series(&mesh, &drafts);
    }
    Ok(mesh)
}

fn check_exporters_have_own_series(mesh: &Mesh, drafts: &MeshDraft<'_>) {
    for collision in poll_collisions::find_exporter_collisions(mesh) {
        if collision.is_certain()
            && let Some(Ok(agent)) = drafts.agents.get(&collision.poll.agent.name)
            && let Some(value) = &agent.poll_value
        {
            let (message, fix) = collision.describe();
            value.report_conflict(message, fix);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    use crate::tests::assert_errors;

    /// Whether a value conforms to the schema. This runs on every topology that this crate's tests accept, so the
    /// schema cannot be stricter than the parser, apart from the spellings that `normalize` replaces.
    fn conforms_to_schema(node: &YamlNode, shape: ConfigValueType) -> bool {
        match (shape, node) {
            (ConfigValueType::Text | ConfigValueType::Scalar, YamlNode::Text(_)) => true,
            (ConfigValueType::Scalar, YamlNode::Number(_) | YamlNode::Bool(_)) => true,
            (ConfigValueType::Flag | ConfigValueType::Switch, YamlNode::Bool(_)) => true,
            (ConfigValueType::Switch, YamlNode::Text(text)) => text == "on" || text == "off",
            (ConfigValueType::Count(max), YamlNode::Number(number)) => {
                number.parse().is_ok_and(|number: usize| (1..=max).contains(&number))
            }
            (ConfigValueType::Choice(words), YamlNode::Text(text)) => words.keywords().contains(&&**text),
            (ConfigValueType::Map(_) | ConfigValueType::NameMap(_), YamlNode::Null) => true,
            (ConfigValueType::Map(keys), YamlNode::Map(entries)) => {
                let is_present = |key: &ConfigKeySpec| entries.iter().any(|(name, _)| name == key.name);
                if keys.iter().any(|key| key.is_required && !is_present(key)) {
                    return false;
                }

                entries.iter().all(|(name, value)| {
                    let key = keys.iter().find(|key| key.name == name);
                    key.is_some_and(|key| conforms_to_schema(&value.node, key.shape))
                })
            }
            (ConfigValueType::NameMap(item_shape), YamlNode::Map(entries)) => entries
                .iter()
                .all(|(_, value)| conforms_to_schema(&value.node, *item_shape)),
            (ConfigValueType::List(item_shape), YamlNode::List(items)) => {
                items.iter().all(|item| conforms_to_schema(&item.node, *item_shape))
            }
            (ConfigValueType::AnyOf(shapes), _) => {
                shapes.iter().any(|shape| conforms_to_schema(node, *shape))
            }
            _ => false,
        }
    }

    /// Checks that the schema accepts a file that the parser accepts.
    pub(super) fn check_schema(root: &YamlNode) {
        let YamlNode::Map(entries) = root else {
            panic!("{root:?}")
        };
        let entries = entries
            .iter()
            .filter(|(key, _)| !key.starts_with("x-"))
            .cloned()
            .collect();
        assert!(
            conforms_to_schema(&YamlNode::Map(entries), ConfigValueType::Map(TOP_LEVEL_KEYS)),
            "the schema rejects a valid file: {root:?}"
        );
    }

    #[test]
    fn a_mesh_has_a_name() {
        let fix = "set a mesh name, which is included in every batch";
        assert_errors("agents: { a: {} }", &format!("line 1: mesh: is missing; {fix}"));
        assert_errors(
            "mesh: a/b\nagents: { a: {} }",
            "line 1: mesh: `a/b` is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter \
             or digit",
        );
    }

    #[test]
    fn a_mesh_without_agents_and_consumers_is_an_error() {
        let expected = "line 1: agents: no agents or consumers are defined; add one, such as `edge: {}`";
        assert_errors("mesh: m", expected);
        assert_errors("mesh: m\nbrokers: { eu: { urls: [stomp://mq] } }", expected);
    }

    #[test]
    fn a_queue_contains_no_whitespace() {
        assert_errors(
            "mesh: m\nqueue: /queue/a b\nagents: { a: {} }",
            "line 2: queue: `/queue/a b` contains whitespace; use a name such as /queue/graphite",
        );
    }

    #[test]
    fn self_metrics_are_enabled_by_default() {
        let text = |switch| format!("mesh: m\nself_metrics: {switch}\nagents: {{ a: {{}} }}");
        assert!(Topology::parse("mesh: m\nagents: { a: {} }").unwrap().self_metrics);

        for (switch, expected) in [("on", true), ("off", false), ("true", true), ("false", false)] {
            assert_eq!(Topology::parse(&text(switch)).unwrap().self_metrics, expected, "{switch}");
        }

        assert_errors(
            &text("never"),
            "line 2: self_metrics: `never` is not a valid value; use `on` or `off`",
        );
    }

    #[test]
    fn links_and_consumers_use_the_queue_of_the_mesh_by_default() {
        let text = "mesh: m\nqueue: /queue/ours\nbrokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu }, { to: eu, name: other, queue: /queue/other }] } }
consumers: { c: { from: eu, graphite: [g] }, d: { from: eu, graphite: [g], queue: /queue/d } }";

        let mesh = Topology::parse(text).unwrap();

        let links: Vec<_> = mesh.agents[0]
            .forward
            .iter()
            .map(|link| &*link.queues[0].destination)
            .collect();
        let consumers: Vec<_> = mesh.consumers.iter().map(|consumer| &*consumer.queue).collect();
        assert_eq!(links, ["/queue/ours", "/queue/other"]);
        assert_eq!(consumers, ["/queue/ours", "/queue/d"]);
    }

    #[test]
    fn sections_may_be_empty_but_are_maps() {
        assert!(Topology::parse("mesh: m\nbrokers:\nconsumers:\nagents: { a: }").is_ok());
        assert_errors(
            "mesh: m\nbrokers: [eu]\nagents: { a: {} }",
            "line 2: brokers: is a list, but must be a map; use a map from names to settings",
        );
    }

    /// The duplicate section is still parsed, so the link to `us` does not cause a second error.
    #[test]
    fn a_section_given_twice_is_one_error() {
        let text = "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu }, { to: us }] } }
brokers: { us: { urls: [stomp://mq] } }";
        assert_errors(text, "line 4: brokers: is already defined on line 2; remove the duplicate");
    }
}
