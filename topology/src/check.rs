//! Turns the nodes of the file into the model. Each check adds its faults to one list and goes on. Only a
//! file without any fault becomes a mesh.
//!
//! `read` turns each node into a draft. `compare` checks the rules that concern several nodes. `resolve`
//! turns names into addresses, and the drafts into the model. Each of them uses only those before it.
//!
//! A draft has the model of its node, as far as that needs no other node. A faulty value has its default there. Beside
//! it, the draft keeps only the values on which other checks depend, so that one mistake gives one fault.

mod compare;
mod read;
mod resolve;

use read::drafts::Drafts;
use read::section::Section;
use read::value::{Checked, FaultList, Value, by_ref};
use read::{agents, brokers, consumers, queues};

pub(crate) use read::section::{Key, Shape};
pub(crate) use read::{addresses, measures, prometheus};

use crate::fault::Fault;
use crate::model::Mesh;
use crate::yaml::{Document, Node};

/// The keys at the top of the file.
pub(crate) const KEYS: &[Key] = &[
    Key::required("mesh", Shape::Text, "The name of the mesh. Every batch carries it."),
    Key::new("queue", Shape::Text, "The default queue, by default /queue/graphite."),
    Key::new(
        "queues",
        queues::SHAPE,
        "More queues: a list, or a map with limits. Each has a backlog of its own.",
    ),
    Key::new(
        "self_metrics",
        Shape::Switch,
        "Whether each agent reports itself to Graphite once a minute, by default on.",
    ),
    Key::new(
        "brokers",
        Shape::Names(&Shape::Map(brokers::KEYS)),
        "STOMP brokers by name, such as RabbitMQ or ActiveMQ.",
    ),
    Key::new(
        "agents",
        Shape::Names(&Shape::Map(agents::KEYS)),
        "Agents by name. They take metrics in, keep them, and forward them.",
    ),
    Key::new(
        "consumers",
        Shape::Names(&Shape::Map(consumers::KEYS)),
        "Consumers by name. They drain a queue into Graphite.",
    ),
];
const QUEUE: &str = "/queue/graphite";

/// The mesh that a file describes, or all faults of the file.
pub(crate) fn check(Document { root, misread }: Document) -> Result<Mesh, Vec<Fault>> {
    let fault_list = FaultList::default();
    let checked = mesh(&Value::root(&root, &fault_list));
    let faults = fault_list.into_faults(misread);
    match checked {
        Ok(mesh) if faults.is_empty() => {
            #[cfg(test)]
            tests::check_schema(&root.node);
            Ok(mesh)
        }
        // Only the fault list creates a `Reported`, so `faults` is not empty here.
        _ => Err(faults),
    }
}

fn mesh(root: &Value<'_>) -> Checked<Mesh> {
    if *root.node() == Node::Null {
        return Err(root.fault("is empty", "begin with `mesh: NAME` and an agent under `agents`"));
    }
    let top = Section::open(root, KEYS)?;
    let name = top.need("mesh", "name the mesh; the name travels with every batch", Value::name);
    let queue = top.read("queue", queues::destination);
    let self_metrics = top.read("self_metrics", Value::switch);
    let default_queue = queue.iter().flatten().next().map_or(QUEUE, String::as_str);
    let queues = queues::read(&top, default_queue).and_then(|queues| by_ref(&queue).map(|_| queues));
    let drafts = Drafts::read(&top, queues.as_deref().unwrap_or_default());
    let has_nodes = |at: &Value<'_>| matches!(at.node(), Node::Map(nodes) if !nodes.is_empty());
    if !top.all("agents").chain(top.all("consumers")).any(has_nodes) {
        top.fault("agents", "there is no agent and no consumer to run", "add one, such as `edge: {}`");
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

    /// Whether a value has the form that the schema describes. Every topology that a test of this crate accepts must fit,
    /// so the descriptions cannot be stricter than the parser.
    fn fits(node: &Node, shape: Shape) -> bool {
        match (shape, node) {
            (Shape::Text | Shape::Scalar, Node::Text(_)) => true,
            (Shape::Scalar, Node::Number(_) | Node::Flag(_)) => true,
            (Shape::Flag | Shape::Switch, Node::Flag(_)) => true,
            (Shape::Switch, Node::Text(text)) => text == "on" || text == "off",
            (Shape::Count(most), Node::Number(number)) => {
                number.parse().is_ok_and(|number: usize| (1..=most).contains(&number))
            }
            (Shape::Choice(words), Node::Text(text)) => words.words().contains(&&**text),
            (Shape::Map(_) | Shape::Names(_), Node::Null) => true,
            (Shape::Map(keys), Node::Map(entries)) => {
                let known = |name: &str| keys.iter().find(|key| key.name == name);
                let has = |key: &Key| entries.iter().any(|(name, _)| name == key.name);
                keys.iter().all(|key| !key.is_required || has(key))
                    && entries
                        .iter()
                        .all(|(name, value)| known(name).is_some_and(|key| fits(&value.node, key.shape)))
            }
            (Shape::Names(each), Node::Map(entries)) => {
                entries.iter().all(|(_, value)| fits(&value.node, *each))
            }
            (Shape::List(each), Node::List(items)) => items.iter().all(|item| fits(&item.node, *each)),
            (Shape::AnyOf(shapes), _) => shapes.iter().any(|shape| fits(node, *shape)),
            _ => false,
        }
    }

    /// Checks that the schema accepts a file that the parser accepts.
    pub(super) fn check_schema(root: &Node) {
        let Node::Map(entries) = root else { panic!("{root:?}") };
        let entries = entries.iter().filter(|(key, _)| !key.starts_with("x-")).cloned().collect();
        assert!(fits(&Node::Map(entries), Shape::Map(KEYS)), "the schema refuses a valid file: {root:?}");
    }

    #[test]
    fn a_mesh_has_a_name() {
        let fix = "name the mesh; the name travels with every batch";
        check("agents: { a: {} }", &format!("line 1: mesh: is missing; {fix}"));
        check(
            "mesh: a/b\nagents: { a: {} }",
            "line 1: mesh: `a/b` is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a letter \
             or digit",
        );
    }

    #[test]
    fn a_mesh_without_agents_and_consumers_is_a_fault() {
        let fault = "line 1: agents: there is no agent and no consumer to run; add one, such as `edge: {}`";
        check("mesh: m", fault);
        check("mesh: m\nbrokers: { eu: { urls: [stomp://mq] } }", fault);
    }

    #[test]
    fn a_queue_has_no_blanks() {
        check(
            "mesh: m\nqueue: /queue/a b\nagents: { a: {} }",
            "line 2: queue: `/queue/a b` holds a blank; write it like /queue/graphite",
        );
    }

    #[test]
    fn agents_report_themselves_unless_that_is_off() {
        let text = |switch| format!("mesh: m\nself_metrics: {switch}\nagents: {{ a: {{}} }}");
        assert!(Topology::parse("mesh: m\nagents: { a: {} }").unwrap().self_metrics);
        for (switch, expected) in [("on", true), ("off", false), ("true", true), ("false", false)] {
            assert_eq!(Topology::parse(&text(switch)).unwrap().self_metrics, expected, "{switch}");
        }
        check(&text("no"), "line 2: self_metrics: `no` is not a valid value; write `on` or `off`");
    }

    #[test]
    fn links_and_consumers_use_the_queue_of_the_mesh_by_default() {
        let text = "mesh: m\nqueue: /queue/ours\nbrokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu }, { to: eu, name: other, queue: /queue/other }] } }
consumers: { c: { from: eu, graphite: [g] }, d: { from: eu, graphite: [g], queue: /queue/d } }";
        let mesh = Topology::parse(text).unwrap();
        let links: Vec<_> = mesh.agents[0].forward.iter().map(|link| &*link.queues[0].destination).collect();
        let consumers: Vec<_> = mesh.consumers.iter().map(|consumer| &*consumer.queue).collect();
        assert_eq!(
            (&*links, &*consumers),
            (&["/queue/ours", "/queue/other"][..], &["/queue/ours", "/queue/d"][..])
        );
    }

    #[test]
    fn sections_may_be_empty_but_are_maps() {
        assert!(Topology::parse("mesh: m\nbrokers:\nconsumers:\nagents: { a: }").is_ok());
        check(
            "mesh: m\nbrokers: [eu]\nagents: { a: {} }",
            "line 2: brokers: is a list, and a map is wanted; write a map from names to settings",
        );
    }

    /// The second section counts too: its nodes are known, so the link to `us` is no fault.
    #[test]
    fn a_section_given_twice_is_one_fault() {
        let text = "mesh: m
brokers: { eu: { urls: [stomp://mq] } }
agents: { a: { forward: [{ to: eu }, { to: us }] } }
brokers: { us: { urls: [stomp://mq] } }";
        check(text, "line 4: brokers: is given twice, before this on line 2; keep one of the two");
    }
}
