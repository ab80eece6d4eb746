//! Turns the nodes of the file into the model. Each check adds its faults to one list and goes on. Only a
//! file without any fault becomes a mesh.
//!
//! `read` turns each node into a draft. `compare` checks the rules that concern several nodes. `resolve`
//! turns names into addresses, and the drafts into the model. Each of them uses only those before it.
//!
//! A draft holds the model of its node, as far as that needs no other node. A faulty value has its default there. Beside
//! it, the draft keeps only the values on which other checks depend, so that one mistake gives one fault.

mod compare;
mod read;
mod resolve;

use compare::dialers::Dialers;
use compare::ports::Ports;
use compare::{cycles, spool_dirs};
use read::agents::AgentDraft;
use read::consumers::ConsumerDraft;
use read::fault_list::{Checked, FaultList, by_ref};
use read::node_index::{Kind, NodeIndex};
use read::section::Section;
use read::shape::{Key, Shape};
use read::value::Value;
use read::{agents, brokers, consumers, queues};
use resolve::{Logins, Upstreams};

pub(crate) use read::{addresses, machines, measures, prometheus, shape};

use crate::fault::Fault;
use crate::model::{Broker, LinkQueue, Mesh, Queue};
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
    let top = Section::open(root.clone(), KEYS)?;
    let name_mend = "name the mesh; the name travels with every batch";
    let name = top.need("mesh", name_mend, Value::name);
    let queue = top.read("queue", queues::destination);
    let queue = queue.map(|queue| queue.unwrap_or_else(|| QUEUE.to_owned()));
    let self_metrics = top.read("self_metrics", Value::switch);
    let node_index = NodeIndex::read(&top);
    if !node_index.has(Kind::Agent) && !node_index.has(Kind::Consumer) {
        let message = "there is no agent and no consumer to run";
        top.at().fault_at("agents", message, "add one, such as `edge: {}`");
    }

    let default_queue = queue.as_deref().unwrap_or(QUEUE);
    let queues = queues::read(&top, default_queue).and_then(|queues| by_ref(&queue).map(|_| queues));
    let known_queues = queues.as_deref().unwrap_or_default();
    let drafts = Drafts::read(&node_index, known_queues);
    let dialers = drafts.dialers();
    drafts.check_shared(known_queues, &dialers);
    compare::queues::check_limits(&top, known_queues, &drafts.readable());
    let upstreams = drafts.upstreams(&node_index, default_queue, known_queues, &dialers);
    let mut agents: Vec<_> = drafts.readable().into_iter().map(|agent| upstreams.agent(agent)).collect();
    let mut consumers = Vec::new();
    for draft in drafts.consumers.iter().flatten() {
        let Some(consumer) = upstreams.consumer(draft) else { continue };
        match upstreams.ring_agent(draft, &consumer) {
            Some(agent) => agents.push(agent),
            None => consumers.push(consumer),
        }
    }
    let mut mesh = Mesh {
        queue: default_queue.to_owned(),
        queues: queues?,
        self_metrics: self_metrics?.unwrap_or(true),
        brokers: drafts.brokers.into_iter().flat_map(|(_, broker)| broker).collect(),
        agents,
        consumers,
        name: name?,
    };
    crate::roads::keep_order(&mut mesh);
    Ok(mesh)
}

/// All nodes, as far as each can be read without the others.
struct Drafts<'c> {
    brokers: Vec<(&'c str, Checked<Broker>)>,
    agents: Vec<(&'c str, Checked<AgentDraft<'c>>)>,
    consumers: Vec<Checked<ConsumerDraft<'c>>>,
}

impl<'c> Drafts<'c> {
    fn read(node_index: &NodeIndex<'c>, queues: &[Queue]) -> Drafts<'c> {
        Drafts {
            brokers: node_index.each(Kind::Broker, |name, at| (name, brokers::read(name, at))),
            agents: node_index.each(Kind::Agent, |name, at| (name, AgentDraft::read(name, at, queues))),
            consumers: node_index.each(Kind::Consumer, ConsumerDraft::read),
        }
    }

    fn dialers(&self) -> Dialers<'c> {
        let consumers: Vec<_> = self.consumers.iter().flatten().collect();
        Dialers::of(&self.readable(), &consumers)
    }

    fn readable(&self) -> Vec<&AgentDraft<'c>> {
        self.agents.iter().filter_map(|(_, agent)| agent.as_ref().ok()).collect()
    }

    /// Reports two nodes of one machine with the same port or spool directory, metrics that go in a circle,
    /// and metrics that have nowhere to go.
    fn check_shared(&self, queues: &[Queue], dialers: &Dialers<'_>) {
        let agents = self.readable();
        let mut ports = Ports::default();
        agents.iter().for_each(|agent| ports.take(&agent.node));
        self.consumers.iter().flatten().for_each(|consumer| ports.take(&consumer.node));
        spool_dirs::check(&agents);
        let urls =
            self.brokers.iter().map(|(name, broker)| (*name, broker.as_ref().map(|it| &*it.stomp.endpoints)));
        let brokers: Vec<_> = urls.map(|(name, urls)| (name, urls.unwrap_or_default())).collect();
        let consumers: Vec<_> = self.consumers.iter().flatten().collect();
        cycles::check(&agents, &consumers, &brokers, queues);
        for agent in &agents {
            compare::queues::check_carried(agent, queues, dialers);
        }
    }

    fn upstreams<'m>(
        &'m self,
        node_index: &'m NodeIndex<'c>,
        queue: &'m str,
        queues: &'m [Queue],
        dialers: &'m Dialers<'c>,
    ) -> Upstreams<'m, 'c> {
        let brokers =
            self.brokers.iter().map(|(name, broker)| (*name, by_ref(broker).map(|broker| &broker.stomp)));
        let agents = self.agents.iter().map(|(name, agent)| (*name, by_ref(agent)));
        let (brokers, agents) = (brokers.collect(), agents.collect());
        let logins =
            self.readable().into_iter().filter_map(|it| Some((it.node.name, Logins::of(it)?))).collect();
        let carried =
            |queue: &Queue| LinkQueue { queue: queue.name.clone(), destination: queue.name.clone() };
        let all_carried = queues.iter().map(carried).collect();
        Upstreams { node_index, brokers, agents, logins, queue, queues, all_carried, dialers }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;
    use crate::check::shape::tests::fits;
    use crate::tests::check;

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
