//! Determines the address at which a node reaches an agent's STOMP listener, without DNS lookups.

use crate::check::read::agents::AgentConfigDraft;
use crate::check::read::value::{ConfigCheckResult, ConfigValue, borrow_result};
use crate::model::{DeclaredMachine, Endpoint, ListenProtocol};

/// An agent's STOMP listener, as one client reaches it.
pub(crate) struct AgentStompEndpoint {
    pub(crate) endpoint: Endpoint,
    pub(crate) is_tls: bool,
}

/// The address of the STOMP listener of `agent`, and whether it uses TLS. The TLS listener is preferred. On the same
/// machine the address may be loopback. From another machine it is the agent's `host`, or else the IP address that it
/// listens on.
pub(crate) fn resolve_agent_endpoint(
    agent: &AgentConfigDraft<'_>,
    client_host: Option<&str>,
    value: &ConfigValue<'_>,
) -> ConfigCheckResult<AgentStompEndpoint> {
    let name = agent.node.name;
    let listeners = borrow_result(&agent.node.listeners)?;
    let tls_listener = listeners.get(ListenProtocol::Stomp.with_tls())?;
    let plain_listener = listeners.get(ListenProtocol::Stomp.without_tls())?;
    let is_tls = tls_listener.is_some();
    let Some(listener) = tls_listener.or(plain_listener) else {
        let message = format!("agent `{name}` has no STOMP listener");
        return Err(
            value.report_error(message, format!("add `stomp: 0.0.0.0:61613` to the `listen` of `{name}`"))
        );
    };

    let host = agent.node.host.clone()?;
    let machine = DeclaredMachine::from_host(host.as_deref());
    let is_same_machine = machine == DeclaredMachine::from_host(client_host);
    let port = listener.addr.port();
    let ip_endpoint = Endpoint { host: listener.ip().to_string(), port };

    if listener.is_loopback() {
        if is_same_machine {
            return Ok(AgentStompEndpoint { endpoint: ip_endpoint, is_tls });
        }

        let message =
            format!("agent `{name}` is on another host and accepts STOMP on {} only", listener.addr);
        let fix =
            format!("make `{name}` listen on 0.0.0.0:{port}, with `users` or `open: [{}]`", listener.key);
        return Err(value.report_error(message, fix));
    }

    if let Some(host) = host
        && (is_same_machine || machine != DeclaredMachine::Unnamed)
    {
        return Ok(AgentStompEndpoint { endpoint: Endpoint { host, port }, is_tls });
    }

    if listener.ip().is_unspecified() {
        let message = format!("the address of agent `{name}` is unknown");
        return Err(value.report_error(message, format!("give `{name}` a `host` that other nodes can reach")));
    }
    Ok(AgentStompEndpoint { endpoint: ip_endpoint, is_tls })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::Upstream;
    use crate::tests::assert_errors;

    /// `a` on line 3 forwards to `b` on line 4.
    fn two_agents_yaml(a: &str, b: &str) -> String {
        format!(
            "mesh: m\nagents:\n  a: {{ listen: {{ graphite: 127.0.0.1:1 }}, {a} forward: {{ to: b }} }}\n  b: {{ open: true, {b} }}\n"
        )
    }

    fn check_endpoint(a: &str, b: &str, expected: &str) {
        let mesh = Topology::parse(&two_agents_yaml(a, b)).unwrap_or_else(|errors| panic!("{errors}"));
        let Upstream::Stomp(upstream) = &mesh.agents[0].forward[0].upstream else {
            panic!()
        };
        let endpoints: Vec<_> = upstream.endpoints.iter().map(ToString::to_string).collect();
        assert_eq!(endpoints, [expected]);
    }

    #[test]
    fn an_agent_is_reached_by_its_host_and_stomp_port() {
        check_endpoint("", "host: b.net, listen: { stomp: 0.0.0.0:7 }", "b.net:7");
        check_endpoint("host: a.net,", "host: b.net, listen: { stomp: '[::]:7' }", "b.net:7");
        check_endpoint("host: b.net,", "host: b.net, listen: { stomp: 0.0.0.0:7 }", "b.net:7");
        check_endpoint("host: a.net,", "host: '2001:db8::1', listen: { stomp: '[::]:7' }", "[2001:db8::1]:7");
        check_endpoint("host: a.net,", "listen: { stomp: 192.0.2.7:7 }", "192.0.2.7:7");
    }

    #[test]
    fn an_agent_of_the_same_machine_is_reached_on_loopback() {
        check_endpoint("", "listen: { stomp: 127.0.0.1:7 }", "127.0.0.1:7");
        check_endpoint("", "region: default-listeners", "127.0.0.1:61613");
        check_endpoint("host: b.net,", "host: b.net, listen: { stomp: '[::1]:7' }", "[::1]:7");
        check_endpoint("", "host: localhost, listen: { stomp: 0.0.0.0:7 }", "localhost:7");
    }

    #[test]
    fn an_agent_on_loopback_is_not_reached_from_another_machine() {
        assert_errors(
            &two_agents_yaml("host: a.net,", "host: b.net, listen: { stomp: 127.0.0.1:7 }"),
            "line 3: agents.a.forward.to: agent `b` is on another host and accepts STOMP on 127.0.0.1:7 only; make \
             `b` listen on 0.0.0.0:7, with `users` or `open: [stomp]`",
        );
    }

    #[test]
    fn an_agent_without_host_is_not_reached() {
        let expected = "line 3: agents.a.forward.to: the address of agent `b` is unknown; give `b` a `host` that \
                        other nodes can reach";
        assert_errors(&two_agents_yaml("host: a.net,", "listen: { stomp: 0.0.0.0:7 }"), expected);
        assert_errors(&two_agents_yaml("", "listen: { stomp: 0.0.0.0:7 }"), expected);
        assert_errors(
            &two_agents_yaml("host: a.net,", "host: localhost, listen: { stomp: 0.0.0.0:7 }"),
            expected,
        );
    }

    #[test]
    fn an_agent_without_a_stomp_listener_is_not_reached() {
        assert_errors(
            &two_agents_yaml("", "host: b.net, listen: { graphite: 0.0.0.0:7 }"),
            "line 3: agents.a.forward.to: agent `b` has no STOMP listener; add `stomp: 0.0.0.0:61613` to the `listen` \
             of `b`",
        );
    }

    /// The TLS listener is preferred, so the other one may be on loopback only.
    #[test]
    fn an_agent_is_reached_over_tls_where_it_can_be() {
        let tls = "tls: { cert: /c, key: /k }";
        let both = format!("host: b.net, listen: {{ stomp: 127.0.0.1:7, stomp+tls: 0.0.0.0:8 }}, {tls}");
        check_endpoint("host: a.net,", &both, "b.net:8");
        check_endpoint("host: b.net,", &both, "b.net:8");
        check_endpoint("", &format!("listen: {{ stomp+tls: 127.0.0.1:8 }}, {tls}"), "127.0.0.1:8");

        assert_errors(
            &two_agents_yaml(
                "host: a.net,",
                &format!("host: b.net, listen: {{ stomp: 0.0.0.0:7, stomp+tls: 127.0.0.1:8 }}, {tls}"),
            ),
            "line 3: agents.a.forward.to: agent `b` is on another host and accepts STOMP on 127.0.0.1:8 only; make \
             `b` listen on 0.0.0.0:8, with `users` or `open: [stomp+tls]`",
        );
    }

    #[test]
    fn collects_and_consumers_also_need_a_reachable_agent() {
        let text = |client| {
            format!(
                "mesh: m\nagents:\n  b: {{ host: b.net, open: true, listen: {{ graphite: 0.0.0.0:7 }} }}\n{client}\n"
            )
        };

        let message = "agent `b` has no STOMP listener; add `stomp: 0.0.0.0:61613` to the `listen` of `b`";
        assert_errors(&text("  a: { collect: b }"), &format!("line 4: agents.a.collect: {message}"));
        assert_errors(
            &text("consumers: { c: { from: b, graphite: [g] } }"),
            &format!("line 4: consumers.c.from: {message}"),
        );
    }
}
