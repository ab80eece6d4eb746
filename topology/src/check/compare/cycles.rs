//! Finds cycles, because metrics that go in a circle never arrive. A cycle may consist of `forward`,
//! `collect` and consumers. It may also contain an address that is meant as a Graphite or a broker but is an
//! agent's own listener.

use std::collections::{HashMap, HashSet};

use crate::check::read::agents::AgentDraft;
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::fault_list::Checked;
use crate::check::read::links::LinkDraft;
use crate::check::read::listeners::{Listener, Listeners};
use crate::check::read::machines::ListenerIndex;
use crate::check::read::value::Value;
use crate::model::{Endpoint, Protocol, Queue};
use crate::names::plain;

/// Maximum number of nodes of a cycle that a message shows.
const SHOWN_MAX: usize = 20;

/// The state of a node in the search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    New,
    /// The node is on the path from the start of the search.
    OnPath,
    Done,
}

/// Reports each cycle once. An agent that forwards to itself has its own fault already. Each queue of a
/// broker is a node of its own, because a message sent to one queue cannot be collected from another.
pub(crate) fn check(
    agents: &[&AgentDraft<'_>],
    consumers: &[&ConsumerDraft<'_>],
    brokers: &[(&str, &[Endpoint])],
    queues: &[Queue],
) {
    let edges = Edges::of(agents, consumers, brokers, queues);
    let mut marks = vec![Mark::New; edges.names.len()];
    for start in 0..edges.names.len() {
        search(start, &edges, &mut marks);
    }
}

/// The graph of the metrics. `from` has the edges out of each node: where its metrics go, once each, and the
/// place in the file that says so.
struct Edges<'d, 'c> {
    names: Vec<&'c str>,
    from: Vec<Vec<(usize, Place<'d, 'c>)>>,
    /// Both ends of each edge.
    ends: HashSet<(usize, usize)>,
    /// The numbers of the agents.
    agents: HashMap<&'c str, usize>,
    /// The numbers of the queues of each broker. It has only those whose metrics go on to an agent, because no
    /// other one can be on a cycle.
    brokers: HashMap<&'d str, HashMap<&'d str, usize>>,
}

/// The listeners of all agents that could be mistaken for a server of one kind, each with the number of its agent.
struct Lookalikes<'d, 'c> {
    said: EndpointKind,
    index: ListenerIndex<'d, (usize, &'d Listener<'c>)>,
}

/// The place in the file that makes metrics go from one node to another.
#[derive(Clone, Copy)]
enum Place<'d, 'c> {
    /// A link from an agent to another agent.
    Forward(&'d Value<'c>),
    /// A `collect` of an agent, or a link to a broker.
    Other(&'d Value<'c>),
    /// The address of a supposed Graphite or broker that is in fact this listener of an agent.
    Listener(&'d Value<'c>, &'d Listener<'c>, EndpointKind),
}

/// The kind of server that an address belongs to, according to the file.
#[derive(Clone, Copy)]
enum EndpointKind {
    Graphite,
    Broker,
}

impl EndpointKind {
    /// The listeners of an agent that could be mistaken for such a server.
    fn listeners<'d, 'c>(self, all: &'d Listeners<'c>) -> impl Iterator<Item = &'d Listener<'c>> {
        let protocol = match self {
            Self::Graphite => Protocol::Graphite,
            Self::Broker => Protocol::Stomp,
        };
        all.all().filter(move |listener| listener.key.protocol == protocol)
    }

    fn fix(self) -> &'static str {
        match self {
            Self::Graphite => {
                "name the address of a Graphite, and give that listener another port if they share a machine"
            }
            Self::Broker => {
                "write the address of a broker into its `urls`, and give that listener another port if they share a machine"
            }
        }
    }
}

impl<'d, 'c> Lookalikes<'d, 'c> {
    fn of(agents: &[&'d AgentDraft<'c>], said: EndpointKind) -> Self {
        let readable = agents.iter().enumerate().filter_map(|(number, agent)| {
            Some((number, agent.node.listeners.as_ref().ok()?, agent.node.host.as_ref().ok()?.as_deref()))
        });
        let listeners = readable.flat_map(|(number, listeners, host)| {
            said.listeners(listeners).map(move |listener| ((number, listener), listener.addr, host))
        });
        Self { said, index: ListenerIndex::of(listeners) }
    }

    /// The agents that listen on one of `endpoints`, as seen from `host`. The file names the endpoints `at` this value.
    fn behind(
        &self,
        endpoints: &[Endpoint],
        host: &Checked<Option<String>>,
        at: &'d Value<'c>,
    ) -> Vec<(usize, Place<'d, 'c>)> {
        let Ok(host) = host else { return Vec::new() };
        let found = self.index.behind(endpoints, host.as_deref()).into_iter();
        found.map(|&(agent, listener)| (agent, Place::Listener(at, listener, self.said))).collect()
    }
}

impl<'d, 'c> Edges<'d, 'c> {
    fn of(
        agents: &[&'d AgentDraft<'c>],
        consumers: &[&'d ConsumerDraft<'c>],
        brokers: &[(&'d str, &[Endpoint])],
        queues: &'d [Queue],
    ) -> Edges<'d, 'c> {
        let mut edges = Edges {
            names: agents.iter().map(|agent| agent.node.name).collect(),
            from: vec![Vec::new(); agents.len()],
            ends: HashSet::new(),
            agents: agents.iter().enumerate().map(|(number, agent)| (agent.node.name, number)).collect(),
            brokers: brokers.iter().map(|(name, _)| (*name, HashMap::new())).collect(),
        };
        let urls: HashMap<&str, &[Endpoint]> = brokers.iter().copied().collect();
        let [like_graphite, like_broker] =
            [EndpointKind::Graphite, EndpointKind::Broker].map(|said| Lookalikes::of(agents, said));
        let mut written = Vec::new();
        for consumer in consumers {
            let Some((from, queue)) = consumer.from().zip(consumer.queue(queues)) else { continue };
            for edge in
                like_graphite.behind(consumer.endpoints(), &consumer.node.host, consumer.graphite_at())
            {
                written.extend(edges.node(from, queue).map(|from| (from, edge)));
            }
        }
        // The queues of the brokers get their numbers before the links look for them.
        for collect in agents.iter().flat_map(|agent| &agent.collects) {
            collect.queue(queues).and_then(|queue| edges.node(collect.from, queue));
        }
        for (number, agent) in agents.iter().enumerate() {
            for link in &agent.links {
                edges.add_link(number, link, queues);
                let mut met = like_graphite.behind(link.graphite(), &agent.node.host, link.to());
                for urls in link.nodes().filter_map(|to| urls.get(to)) {
                    met.extend(like_broker.behind(urls, &agent.node.host, link.to()));
                }
                met.into_iter().for_each(|(to, place)| edges.add(number, to, place));
            }
            for collect in &agent.collects {
                if let Some(from) = collect.queue(queues).and_then(|queue| edges.node(collect.from, queue)) {
                    edges.add(from, number, Place::Other(&collect.from_at));
                }
            }
        }
        written.into_iter().for_each(|(from, (to, place))| edges.add(from, to, place));
        edges
    }

    /// Adds an edge to each agent and each queue of a broker that a link names.
    fn add_link(&mut self, from: usize, link: &'d LinkDraft<'c>, queues: &[Queue]) {
        if link.queue.is_err() || queues.is_empty() {
            return;
        }
        for name in link.nodes() {
            if let Some(&to) = self.agents.get(name) {
                self.add(from, to, Place::Forward(link.to()));
            } else if let Some(numbers) = self.brokers.get(name).filter(|numbers| !numbers.is_empty()) {
                let reached: Vec<_> =
                    link.destinations(queues).filter_map(|it| numbers.get(it).copied()).collect();
                reached.into_iter().for_each(|to| self.add(from, to, Place::Other(link.to())));
            }
        }
    }

    /// The number of an agent, or of one queue of a broker.
    fn node(&mut self, name: &'c str, queue: &'d str) -> Option<usize> {
        if let Some(&agent) = self.agents.get(name) {
            return Some(agent);
        }
        let number = *self.brokers.get_mut(name)?.entry(queue).or_insert(self.names.len());
        if number == self.names.len() {
            self.names.push(name);
            self.from.push(Vec::new());
        }
        Some(number)
    }

    fn add(&mut self, from: usize, to: usize, at: Place<'d, 'c>) {
        let has_own_fault = from == to && !matches!(at, Place::Listener(..));
        if !has_own_fault && self.ends.insert((from, to)) {
            self.from[from].push((to, at));
        }
    }
}

/// Searches depth first. It keeps its own path instead of recursing, so that a long chain of agents does not
/// overflow the stack.
fn search(start: usize, edges: &Edges<'_, '_>, marks: &mut [Mark]) {
    if marks[start] != Mark::New {
        return;
    }
    marks[start] = Mark::OnPath;
    let mut path = vec![(start, 0)];
    while let Some((at, next_edge)) = path.last_mut() {
        let Some(&(to, place)) = edges.from[*at].get(*next_edge) else {
            marks[*at] = Mark::Done;
            path.pop();
            continue;
        };
        *next_edge += 1;
        match marks[to] {
            Mark::New => {
                marks[to] = Mark::OnPath;
                path.push((to, 0));
            }
            Mark::OnPath => {
                let round: Vec<_> = path.iter().skip_while(|(node, _)| *node != to).collect();
                let taken: Vec<Place<'_, '_>> = round
                    .iter()
                    .filter_map(|(node, next)| Some(edges.from[*node].get(next.checked_sub(1)?)?.1))
                    .collect();
                cycle(place, &taken, round.iter().map(|(node, _)| edges.names[*node]).collect());
            }
            Mark::Done => {}
        }
    }
}

/// Reports a cycle at `place`, the link that closes it. If the cycle passes through a listener, the fault is
/// at the setting that leads to this listener, because that is most likely the mistake.
fn cycle(place: Place<'_, '_>, taken: &[Place<'_, '_>], mut round: Vec<&str>) {
    let first = round.first().copied().unwrap_or_default();
    if round.len() > SHOWN_MAX {
        round.truncate(SHOWN_MAX);
        round.push("...");
    }
    round.push(first);
    let round: Vec<_> = round.into_iter().map(plain).collect();
    let round = round.join(" -> ");
    let to_listener = taken.iter().find_map(|place| match place {
        Place::Listener(at, listener, said) => Some((at, listener, said)),
        Place::Forward(_) | Place::Other(_) => None,
    });
    if let Some((at, listener, said)) = to_listener {
        let listener = listener.place();
        at.fault(format!("leads to {listener}, so that metrics would go in a circle: {round}"), said.fix());
        return;
    }
    let (Place::Forward(at) | Place::Other(at) | Place::Listener(at, ..)) = place;
    let fix = if taken.iter().all(|place| matches!(place, Place::Forward(_))) {
        "let one of these agents forward to a broker or a Graphite instead"
    } else {
        "let one of these agents forward to, or collect from, somewhere else"
    };
    at.fault(format!("metrics would go in a circle: {}", round), fix);
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    /// Agents on hosts of their own, one per line from line 3. Each edge is an agent and the nodes that it
    /// forwards to.
    fn mesh(edges: &[(&str, &[&str])]) -> String {
        let mut text = "mesh: m\nagents:\n".to_owned();
        for (name, next) in edges {
            let links: Vec<_> = next.iter().map(|to| format!("{{ to: {to} }}")).collect();
            let forward = links.join(", ");
            let line = format!(
                "  {name}: {{ host: {name}, open: true, listen: {{ stomp: 0.0.0.0:1 }}, forward: [{forward}] }}\n"
            );
            text.push_str(&line);
        }
        text
    }

    const FIX: &str = "let one of these agents forward to a broker or a Graphite instead";

    #[test]
    fn a_cycle_is_shown() {
        check(
            &mesh(&[("a", &["b"]), ("b", &["c"]), ("c", &["b"])]),
            &format!("line 5: agents.c.forward[0].to: metrics would go in a circle: b -> c -> b; {FIX}"),
        );
    }

    #[test]
    fn each_cycle_is_shown_once() {
        check(
            &mesh(&[("a", &["b", "c"]), ("b", &["a"]), ("c", &["d"]), ("d", &["a"])]),
            &format!(
                "line 4: agents.b.forward[0].to: metrics would go in a circle: a -> b -> a; {FIX}\n\
                 line 6: agents.d.forward[0].to: metrics would go in a circle: a -> c -> d -> a; {FIX}"
            ),
        );
    }

    /// `a` on line 5 and `b` on line 6, on hosts of their own. The mesh has two queues and a broker `eu`.
    fn two(a: &str, b: &str) -> String {
        let on = |host| format!("host: {host}, open: true, listen: {{ stomp: 0.0.0.0:1 }}");
        format!(
            "mesh: m\nqueues: [/queue/b]\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:\n  a: {{ {}, {a} }}\n  \
             b: {{ {}, {b} }}\n",
            on("a"),
            on("b")
        )
    }

    const GRAPHITE_FIX: &str =
        "name the address of a Graphite, and give that listener another port if they share a machine";

    const BROKER_FIX: &str = "write the address of a broker into its `urls`, and give that listener another port if \
        they share a machine";

    #[test]
    fn an_agents_own_listener_is_no_broker() {
        let own = |listen: &str, url: &str| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: ['{url}'] }} }}\nagents:\n  a: {{ {listen} forward: {{ to: eu }} }}\n"
            )
        };
        check(
            &own("", "stomp://localhost"),
            &format!(
                "line 4: agents.a.forward.to: leads to agents.a (stomp, by default), so that \
                 metrics would go in a circle: a -> a; {BROKER_FIX}"
            ),
        );
        for (listen, url) in [
            ("listen: { stomp: '127.0.0.1:1' },", "stomp://localhost"),
            ("listen: { graphite: '127.0.0.1:61613' },", "stomp://localhost"),
            ("host: a, open: true, listen: { stomp: '0.0.0.0:61613' },", "stomp://mq"),
        ] {
            assert!(Topology::parse(&own(listen, url)).is_ok(), "{listen} {url}");
        }

        let each_other = "mesh: m\nbrokers: { to-b: { urls: ['stomp://b:1'] }, to-a: { urls: ['stomp://a:1'] } }\nagents:\n  \
             a: { host: a, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-b } }\n  \
             b: { host: b, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: to-a } }\n";
        check(
            each_other,
            &format!(
                "line 4: agents.a.forward.to: leads to agents.b.listen.stomp, so that metrics would go in a \
                 circle: a -> b -> a; {BROKER_FIX}"
            ),
        );
    }

    #[test]
    fn an_agents_own_listener_is_no_graphite() {
        let one = |host: &str, listen: &str, to: &str| {
            format!(
                "mesh: m\nagents:\n  a: {{ {host} open: true, listen: {{ graphite: '{listen}' }}, \
                 forward: {{ name: g, to: 'graphite://{to}' }} }}\n"
            )
        };
        for (host, listen, to) in [
            ("", "127.0.0.1:2003", "127.0.0.1"),
            ("", "127.0.0.1:2003", "localhost"),
            ("host: a,", "0.0.0.0:2003", "127.0.0.1:2003"),
            ("host: a,", "0.0.0.0:2003", "A.:2003"),
            ("", "10.0.0.1:2003", "10.0.0.1:2003"),
        ] {
            let fault = format!(
                "line 3: agents.a.forward.to: leads to agents.a.listen.graphite, so that metrics would go in a \
                 circle: a -> a; {GRAPHITE_FIX}"
            );
            check(&one(host, listen, to), &fault);
        }
        for (host, listen, to) in [
            ("", "127.0.0.1:2003", "127.0.0.1:2004"),
            ("", "127.0.0.1:2003", "g:2003"),
            ("host: a,", "127.0.0.1:2003", "a:2003"),
            ("", "10.0.0.1:2003", "127.0.0.1:2003"),
        ] {
            assert!(Topology::parse(&one(host, listen, to)).is_ok(), "{host} {listen} {to}");
        }
    }

    #[test]
    fn cycles_through_the_graphite_of_a_consumer_are_found() {
        let text = |consumer: &str| {
            format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ forward: {{ to: eu }} }} }}\n\
                 consumers: {{ c: {{ from: eu, {consumer} }} }}\n"
            )
        };
        check(
            &text("graphite: [g, '127.0.0.1:2003']"),
            &format!(
                "line 4: consumers.c.graphite: leads to agents.a (graphite, by default), so that metrics would go in a \
                 circle: a -> eu -> a; {GRAPHITE_FIX}"
            ),
        );
        for fine in [
            "graphite: ['127.0.0.1:2004']",
            "host: c, graphite: ['127.0.0.1:2003']",
            "queue: /queue/x, graphite: ['127.0.0.1:2003']",
        ] {
            assert!(Topology::parse(&text(fine)).is_ok(), "{fine}");
        }
    }

    const OTHER_FIX: &str = "let one of these agents forward to, or collect from, somewhere else";

    #[test]
    fn cycles_through_collects_are_found() {
        check(
            &two("forward: { to: b }", "collect: [{ from: a, name: x }], forward: { to: a }"),
            &format!("line 6: agents.b.forward.to: metrics would go in a circle: a -> b -> a; {FIX}"),
        );
        check(
            &two("collect: b", "collect: a"),
            &format!("line 5: agents.a.collect: metrics would go in a circle: a -> b -> a; {OTHER_FIX}"),
        );
    }

    #[test]
    fn cycles_are_found_for_each_queue_of_a_broker() {
        check(
            &two("forward: { to: eu }", "collect: { from: eu, queue: /queue/b }, forward: { to: a }"),
            &format!(
                "line 6: agents.b.forward.to: metrics would go in a circle: a -> eu -> b -> a; {OTHER_FIX}"
            ),
        );
        let bridge = "forward: [{ to: eu, queue: /queue/graphite }, { to: b, queue: /queue/b, name: b }]";
        assert!(Topology::parse(&two(bridge, "collect: { from: eu, queue: /queue/b }")).is_ok());
    }

    #[test]
    fn two_routes_to_one_agent_are_no_cycle() {
        assert!(
            Topology::parse(&mesh(&[("a", &["b", "c"]), ("b", &["d"]), ("c", &["d"]), ("d", &[])])).is_ok()
        );
    }

    #[test]
    fn a_long_chain_does_not_overflow_the_stack() {
        let names: Vec<_> = (0..5000).map(|n| format!("a{n}")).collect();
        let next: Vec<_> = (1..=5000).map(|n| [names[n % 5000].as_str()]).collect();
        let edges: Vec<_> = names.iter().zip(&next).map(|(name, next)| (name.as_str(), &next[..])).collect();
        assert!(Topology::parse(&mesh(&edges[..4999]).replace("{ to: a4999 }", "")).is_ok());
        let fault = Topology::parse(&mesh(&edges)).unwrap_err();
        assert!(fault.to_string().contains("a18 -> a19 -> ... -> a0; let one"), "{fault}");
    }
}
