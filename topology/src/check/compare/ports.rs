//! Reports port and Unix socket conflicts between listeners on the same host.

use std::collections::HashMap;
use std::ptr;

use crate::check::read::drafts::MeshDraft;
use crate::check::read::listeners::{ListenerDraft, ListenerDrafts};
use crate::check::read::value::ConfigValue;
use crate::model::DeclaredMachine;

/// Skips nodes with an invalid `host` or `listen`.
pub(super) fn check_listener_conflicts(drafts: &MeshDraft<'_>) {
    let agents = drafts.agents.valid_nodes.iter().map(|agent| &agent.node);
    let consumers = drafts.consumers.valid_nodes.iter().map(|consumer| &consumer.node);

    let mut nodes = Vec::new();
    for node in agents.chain(consumers) {
        if let Some(machine) = node.machine()
            && let Ok(listeners) = &node.listeners
        {
            nodes.push((machine, listeners));
        }
    }

    check_port_conflicts(&nodes);
    check_socket_path_conflicts(&nodes);
}

fn check_port_conflicts(nodes: &[(DeclaredMachine, &ListenerDrafts<'_>)]) {
    let mut first_on_port = HashMap::new();
    let mut first_on_address = HashMap::new();

    for (machine, listeners) in nodes {
        for listener in listeners.iter_valid() {
            let port = listener.addr.port();
            let mut owner = *first_on_port.entry((machine, port)).or_insert(listener);

            // Listeners may share a port only if they bind distinct, specific addresses.
            if !owner.conflicts_with(listener) {
                owner = first_on_address
                    .entry((machine, port, listener.ip()))
                    .or_insert(listener);
            }

            if !ptr::eq(owner, listener) {
                report_port_conflict(listener, owner, machine);
            }
        }
    }
}

fn check_socket_path_conflicts(nodes: &[(DeclaredMachine, &ListenerDrafts<'_>)]) {
    let mut first_on_path: HashMap<_, &ConfigValue<'_>> = HashMap::new();

    for (machine, listeners) in nodes {
        let Some((path, value)) = &listeners.unix else { continue };

        if let Some(first) = first_on_path.get(&(machine, path)) {
            let message = format!("{} is already used by {}", path.display(), first.location());
            report_conflict_between_nodes(value, &message, "path", machine);
        } else {
            first_on_path.insert((machine, path), value);
        }
    }
}

fn report_port_conflict(
    listener: &ListenerDraft<'_>,
    earlier: &ListenerDraft<'_>,
    machine: &DeclaredMachine,
) {
    let port = listener.addr.port();
    let message = format!(
        "port {port}{} is already used by {}{}",
        listener.default_listener_note(),
        earlier.location(),
        earlier.value.line_number_suffix()
    );

    if listener.owner == earlier.owner {
        listener
            .value
            .report_conflict(message, "give one of them a different port");
    } else {
        report_conflict_between_nodes(&listener.value, &message, "port", machine);
    }
}

/// Reports that two nodes have the same `resource`: a port or a path.
fn report_conflict_between_nodes(
    value: &ConfigValue<'_>,
    message: &str,
    resource: &str,
    machine: &DeclaredMachine,
) {
    if *machine == DeclaredMachine::Unnamed {
        value.report_conflict(
            format!("{message}; nodes without `host` are assumed to share a host"),
            format!("give one of them a different {resource}, or set `host` on each node"),
        );
    } else {
        value.report_conflict(
            format!("{message}, on the same host"),
            format!("give one of them a different {resource}"),
        );
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, assert_errors, parse_agent};

    #[test]
    fn listeners_of_one_agent_need_different_ports() {
        assert_agent_errors(
            "listen: { stomp: 127.0.0.1:1, http: 127.0.0.1:1 }",
            "line 4: agents.a.listen.http: port 1 is already used by agents.a.listen.stomp on line 4; give one of \
             them a different port",
        );
        parse_agent("listen: { stomp: 127.0.0.1:1, http: '[::1]:1' }");
        assert_agent_errors(
            "listen: { stomp: 127.0.0.1:1, stomp+tls: 127.0.0.1:1 }, tls: { cert: /c, key: /k }",
            "line 4: agents.a.listen.stomp+tls: port 1 is already used by agents.a.listen.stomp on line 4; give one \
             of them a different port",
        );
    }

    fn two_agents_yaml(a: &str, b: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ open: true, {a} }}\n  b: {{ open: true, {b} }}\n")
    }

    #[test]
    fn agents_on_one_host_need_different_ports() {
        let listening_on = |host: &str, addr: &str| format!("host: {host}, listen: {{ stomp: '{addr}' }}");
        let message = "line 4: agents.b.listen.stomp: port 1 is already used by agents.a.listen.stomp on line 3, on the \
                     same host; give one of them a different port";

        assert_errors(
            &two_agents_yaml(&listening_on("x", "10.0.0.1:1"), &listening_on("x", "10.0.0.1:1")),
            message,
        );
        assert_errors(
            &two_agents_yaml(&listening_on("x", "0.0.0.0:1"), &listening_on("X.", "10.0.0.1:1")),
            message,
        );
        assert_errors(
            &two_agents_yaml(&listening_on("x", "127.0.0.1:1"), &listening_on("x", "[::]:1")),
            message,
        );

        for (a, b) in [
            (listening_on("x", "10.0.0.1:1"), listening_on("x", "10.0.0.2:1")),
            (listening_on("x", "0.0.0.0:1"), listening_on("y", "0.0.0.0:1")),
        ] {
            assert!(crate::Topology::parse(&two_agents_yaml(&a, &b)).is_ok());
        }
    }

    #[test]
    fn agents_on_one_host_need_different_unix_sockets() {
        let listening_on = |host: &str, path: &str| format!("host: {host}, listen: {{ unix: {path} }}");

        assert_errors(
            &two_agents_yaml(&listening_on("x", "/run/a"), &listening_on("x", "/run//a")),
            "line 4: agents.b.listen.unix: /run//a is already used by agents.a.listen.unix on line 3, on the same \
             host; give one of them a different path",
        );
        assert_errors(
            &two_agents_yaml("listen: { unix: /run/a }", "listen: { unix: /run/a }"),
            "line 4: agents.b.listen.unix: /run/a is already used by agents.a.listen.unix on line 3; nodes without \
             `host` are assumed to share a host; give one of them a different path, or set `host` on each node",
        );

        assert!(
            crate::Topology::parse(&two_agents_yaml(
                &listening_on("x", "/run/a"),
                &listening_on("y", "/run/a")
            ))
            .is_ok()
        );
    }

    #[test]
    fn agents_without_host_count_as_one_machine() {
        let listening_on = |port| format!("listen: {{ stomp: 127.0.0.1:{port} }}");
        let message = "nodes without `host` are assumed to share a host; give one of them a different port, or set \
                    `host` on each node";

        assert_errors(
            &two_agents_yaml(&listening_on(1), &listening_on(1)),
            &format!(
                "line 4: agents.b.listen.stomp: port 1 is already used by agents.a.listen.stomp on line 3; {message}"
            ),
        );
        assert_errors(
            &two_agents_yaml("host: localhost", &listening_on(2003)),
            &format!(
                "line 4: agents.b.listen.stomp: port 2003 is already used by agents.a (graphite, by default) on line \
                 3; {message}"
            ),
        );

        assert!(crate::Topology::parse(&two_agents_yaml(&listening_on(1), &listening_on(2))).is_ok());
        assert!(crate::Topology::parse(&two_agents_yaml("host: x", &listening_on(2003))).is_ok());
    }
}
