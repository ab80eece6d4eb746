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

use read::drafts::Drafts;
use read::section::Section;
use read::value::{Checked, FaultList, Value};
use read::{agents, brokers, consumers, queues};

pub(crate) use read::section::{Key, Shape};
pub(crate) use read::{addresses, measures, prometheus};

use crate::fault::Fault;
use crate::model::Mesh;
use crate::yaml::{Document, Node};

/// The top-level keys.
pub(crate) const KEYS: &[Key] = &[
    Key::required("mesh", Shape::Text, "The mesh name, included in every batch."),
    Key::new("queue", Shape::Text, "The default queue. Default: /queue/graphite."),
    Key::new(
        "queues",
        queues::SHAPE,
        "Additional queues, as a list or as a map with limits. Each queue has its own backlog.",
    ),
    Key::new(
        "self_metrics",
        Shape::Switch,
        "Whether each agent sends self-metrics to Graphite every minute. Default: on.",
    ),
    Key::new(
        "brokers",
        Shape::Names(&Shape::Map(brokers::KEYS)),
        "STOMP brokers by name, such as RabbitMQ or ActiveMQ.",
    ),
    Key::new(
        "agents",
        Shape::Names(&Shape::Map(agents::KEYS)),
        "Agents by name. An agent accepts metrics, stores them on disk and forwards them.",
    ),
    Key::new(
        "consumers",
        Shape::Names(&Shape::Map(consumers::KEYS)),
        "Consumers by name. A consumer reads a queue and writes the metrics to a database.",
    ),
];

const QUEUE: &str = "/queue/graphite";

/// Returns the mesh that a file describes, or all errors in the file.
pub(crate) fn check(document: Document) -> Result<Mesh, Vec<Fault>> {
    let Document { mut root, misread: yaml_errors } = document;
    normalize::value(&mut root.node, Shape::Map(KEYS));

    let collector = FaultList::default();
    let result = mesh(&Value::root(&root, &collector));
    let errors = collector.into_faults(yaml_errors);

    match result {
        Ok(mesh) if errors.is_empty() => {
            #[cfg(test)]
            tests::check_schema(&root.node);
            Ok(mesh)
        }
        // Only `FaultList` creates a `Reported`, so `errors` is not empty here.
        _ => Err(errors),
    }
}

fn mesh(root: &Value<'_>) -> Checked<Mesh> {
    if *root.node() == Node::Null {
        return Err(root.fault("is empty", "begin with `mesh: NAME` and an agent under `agents`"));
    }

    let top = Section::open(root, KEYS)?;
    let name = top.need("mesh", "set a mesh name, which is included in every batch", Value::name);
    let queue = top.read("queue", queues::destination);
    let self_metrics = top.read("self_metrics", Value::switch);

    let default_queue = match &queue {
        Ok(Some(queue)) => queue.as_str(),
        Ok(None) | Err(_) => QUEUE,
    };
    let mut queues = queues::read(&top, default_queue);
    if let Err(reported) = &queue {
        // The list includes the default queue, so it is unknown too.
        queues = Err(*reported);
    }

    let drafts = Drafts::read(&top, queues.as_deref().unwrap_or_default());

    let has_nodes = |value: &Value<'_>| matches!(value.node(), Node::Map(nodes) if !nodes.is_empty());
    if !top.all("agents").chain(top.all("consumers")).any(has_nodes) {
        top.fault("agents", "no agents or consumers are defined", "add one, such as `edge: {}`");
    }

    compare::check(&top, &drafts);
    let (agents, consumers) = resolve::nodes(&drafts, default_queue);

    let mut mesh = Mesh {
        name: name?,
        queue: default_queue.to_owned(),
        self_metrics: self_metrics?.unwrap_or(true),
        brokers: drafts.brokers.all,
        agents,
        consumers,
        queues: queues?,
    };

    crate::remote_write_paths::keep_order(&mut mesh);
    Ok(mesh)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    use crate::tests::check;

    /// Whether a value conforms to the schema. This runs on every topology that this crate's tests accept, so the
    /// schema cannot be stricter than the parser, apart from the spellings that `normalize` replaces.
    fn fits(node: &Node, shape: Shape) -> bool {
        match (shape, node) {
            (Shape::Text | Shape::Scalar, Node::Text(_)) => true,
            (Shape::Scalar, Node::Number(_) | Node::Flag(_)) => true,
            (Shape::Flag | Shape::Switch, Node::Flag(_)) => true,
            (Shape::Switch, Node::Text(text)) => text == "on" || text == "off",
            (Shape::Count(max), Node::Number(number)) => {
                number.parse().is_ok_and(|number: usize| (1..=max).contains(&number))
            }
            (Shape::Choice(words), Node::Text(text)) => words.words().contains(&&**text),
            (Shape::Map(_) | Shape::Names(_), Node::Null) => true,
            (Shape::Map(keys), Node::Map(entries)) => {
                let is_present = |key: &Key| entries.iter().any(|(name, _)| name == key.name);
                if keys.iter().any(|key| key.is_required && !is_present(key)) {
                    return false;
                }

                entries.iter().all(|(name, value)| {
                    let key = keys.iter().find(|key| key.name == name);
                    key.is_some_and(|key| fits(&value.node, key.shape))
                })
            }
            (Shape::Names(item_shape), Node::Map(entries)) => {
                entries.iter().all(|(_, value)| fits(&value.node, *item_shape))
            }
            (Shape::List(item_shape), Node::List(items)) => {
                items.iter().all(|item| fits(&item.node, *item_shape))
            }
            (Shape::AnyOf(shapes), _) => shapes.iter().any(|shape| fits(node, *shape)),
            _ => false,
        }
    }

    /// Checks that the schema accepts a file that the parser accepts.
    pub(super) fn check_schema(root: &Node) {
        let Node::Map(entries) = root else { panic!("{root:?}") };
        let entries = entries.iter().filter(|(key, _)| !key.starts_with("x-")).cloned().collect();
        assert!(fits(&Node::Map(entries), Shape::Map(KEYS)), "the schema rejects a valid file: {root:?}");
    }

    #[test]
    fn a_mesh_has_a_name() {
        let fix = "set a mesh name, which is included in every batch";
        check("agents: { a: {} }", &format!("line 1: mesh: is missing; {fix}"));
        check(
            "mesh: a/b\nagents: { a: {} }",
            "line 1: mesh: `a/b` is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter \
             or digit",
        );
    }

    #[test]
    fn a_mesh_without_agents_and_consumers_is_an_error() {
        let expected = "line 1: agents: no agents or consumers are defined; add one, such as `edge: {}`";
        check("mesh: m", expected);
        check("mesh: m\nbrokers: { eu: { urls: [stomp://mq] } }", expected);
    }

    #[test]
    fn a_queue_contains_no_whitespace() {
        check(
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

        check(&text("never"), "line 2: self_metrics: `never` is not a valid value; use `on` or `off`");
    }

    #[test]
    fn links_and_consumers_use_the_queue_of_the_mesh_by_default() {
        let text = "mesh: m\nqueue: /queue/ours\nbrokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu }, { to: eu, name: other, queue: /queue/other }] } }
consumers: { c: { from: eu, graphite: [g] }, d: { from: eu, graphite: [g], queue: /queue/d } }";

        let mesh = Topology::parse(text).unwrap();

        let links: Vec<_> = mesh.agents[0].forward.iter().map(|link| &*link.queues[0].destination).collect();
        let consumers: Vec<_> = mesh.consumers.iter().map(|consumer| &*consumer.queue).collect();
        assert_eq!(links, ["/queue/ours", "/queue/other"]);
        assert_eq!(consumers, ["/queue/ours", "/queue/d"]);
    }

    #[test]
    fn sections_may_be_empty_but_are_maps() {
        assert!(Topology::parse("mesh: m\nbrokers:\nconsumers:\nagents: { a: }").is_ok());
        check(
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
        check(text, "line 4: brokers: is already defined on line 2; remove the duplicate");
    }
}
