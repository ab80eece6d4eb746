//! Reports port and Unix socket conflicts between listeners on the same host.

use std::collections::HashMap;
use std::ptr;

use crate::check::read::drafts::Drafts;
use crate::check::read::listeners::Listener;
use crate::check::read::value::Value;
use crate::groups::repeats;
use crate::model::Machine;

/// Skips nodes with an invalid `host` or `listen`.
pub(super) fn check(drafts: &Drafts<'_>) {
    let agents = drafts.agents.all.iter().map(|agent| &agent.node);
    let nodes = agents.chain(drafts.consumers.all.iter().map(|consumer| &consumer.node));
    let nodes: Vec<_> = nodes.filter_map(|node| node.machine().zip(node.listeners.as_ref().ok())).collect();
    // The first listener on each port. Another listener may share the port only if both bind distinct, specific
    // addresses.
    let mut first = HashMap::new();
    let mut later = HashMap::new();
    for (machine, listeners) in &nodes {
        for listener in listeners.all() {
            let port = listener.addr.port();
            let mut earlier = *first.entry((machine, port)).or_insert(listener);
            if !earlier.collides(listener) {
                earlier = later.entry((machine, port, listener.ip())).or_insert(listener);
            }
            if !ptr::eq(earlier, listener) {
                taken_twice(listener, earlier, machine);
            }
        }
    }
    let sockets = nodes.iter().filter_map(|(machine, it)| Some((machine, it.unix.as_ref()?)));
    for ((machine, (path, at)), (_, (_, first))) in repeats(sockets.map(|it| ((it.0, &it.1.0), it))) {
        taken_by_another_node(
            at,
            &format!("{} is already used by {}", path.display(), first.place()),
            "path",
            machine,
        );
    }
}

fn taken_twice(listener: &Listener<'_>, earlier: &Listener<'_>, machine: &Machine) {
    let port = listener.addr.port();
    let taken = format!(
        "port {port}{} is already used by {}{}",
        listener.note(),
        earlier.place(),
        earlier.at.on_line()
    );
    if listener.owner == earlier.owner {
        listener.at.fault(taken, "give one of them a different port");
    } else {
        taken_by_another_node(&listener.at, &taken, "port", machine);
    }
}

/// Reports that two nodes have the same `thing`: a port or a path.
fn taken_by_another_node(at: &Value<'_>, taken: &str, thing: &str, machine: &Machine) {
    if *machine == Machine::Unnamed {
        at.fault(
            format!("{taken}; nodes without `host` are assumed to share a host"),
            format!("give one of them a different {thing}, or set `host` on each node"),
        );
    } else {
        at.fault(format!("{taken}, on the same host"), format!("give one of them a different {thing}"));
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{agent, check, check_agent};

    #[test]
    fn listeners_of_one_agent_need_different_ports() {
        check_agent(
            "listen: { stomp: 127.0.0.1:1, http: 127.0.0.1:1 }",
            "line 4: agents.a.listen.http: port 1 is already used by agents.a.listen.stomp on line 4; give one of \
             them a different port",
        );
        agent("listen: { stomp: 127.0.0.1:1, http: '[::1]:1' }");
        check_agent(
            "listen: { stomp: 127.0.0.1:1, stomp+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k }",
            "line 4: agents.a.listen.stomp+tls: port 1 is already used by agents.a.listen.stomp on line 4; give one \
             of them a different port",
        );
    }

    fn two(a: &str, b: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ open: true, {a} }}\n  b: {{ open: true, {b} }}\n")
    }

    #[test]
    fn agents_on_one_host_need_different_ports() {
        let on = |host: &str, addr: &str| format!("host: {host}, listen: {{ stomp: '{addr}' }}");
        let taken = "line 4: agents.b.listen.stomp: port 1 is already used by agents.a.listen.stomp on line 3, on the \
                     same host; give one of them a different port";
        check(&two(&on("x", "10.0.0.1:1"), &on("x", "10.0.0.1:1")), taken);
        check(&two(&on("x", "0.0.0.0:1"), &on("X.", "10.0.0.1:1")), taken);
        check(&two(&on("x", "127.0.0.1:1"), &on("x", "[::]:1")), taken);
        for (a, b) in
            [(on("x", "10.0.0.1:1"), on("x", "10.0.0.2:1")), (on("x", "0.0.0.0:1"), on("y", "0.0.0.0:1"))]
        {
            assert!(crate::Topology::parse(&two(&a, &b)).is_ok());
        }
    }

    #[test]
    fn agents_on_one_host_need_different_unix_sockets() {
        let on = |host: &str, path: &str| format!("host: {host}, listen: {{ unix: {path} }}");
        check(
            &two(&on("x", "/run/a"), &on("x", "/run//a")),
            "line 4: agents.b.listen.unix: /run//a is already used by agents.a.listen.unix on line 3, on the same \
             host; give one of them a different path",
        );
        check(
            &two("listen: { unix: /run/a }", "listen: { unix: /run/a }"),
            "line 4: agents.b.listen.unix: /run/a is already used by agents.a.listen.unix on line 3; nodes without \
             `host` are assumed to share a host; give one of them a different path, or set `host` on each node",
        );
        assert!(crate::Topology::parse(&two(&on("x", "/run/a"), &on("y", "/run/a"))).is_ok());
    }

    #[test]
    fn agents_without_host_count_as_one_machine() {
        let on = |port| format!("listen: {{ stomp: 127.0.0.1:{port} }}");
        let rest = "nodes without `host` are assumed to share a host; give one of them a different port, or set \
                    `host` on each node";
        check(
            &two(&on(1), &on(1)),
            &format!(
                "line 4: agents.b.listen.stomp: port 1 is already used by agents.a.listen.stomp on line 3; {rest}"
            ),
        );
        check(
            &two("host: localhost", &on(2003)),
            &format!(
                "line 4: agents.b.listen.stomp: port 2003 is already used by agents.a (graphite, by default) on line \
                 3; {rest}"
            ),
        );
        assert!(crate::Topology::parse(&two(&on(1), &on(2))).is_ok());
        assert!(crate::Topology::parse(&two("host: x", &on(2003))).is_ok());
    }
}
