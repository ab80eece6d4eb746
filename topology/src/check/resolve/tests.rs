//! Tests that links are resolved to the right addresses and settings.

use std::path::Path;

use crate::Topology;
use crate::model::{LinkEncoding, Mesh, StompUpstream, Upstream};
use crate::tests::{assert_agent_errors, assert_errors};

/// `a` on line 3 forwards to `b` on line 4.
fn two_agents_yaml(a: &str, b: &str) -> String {
    format!(
        "mesh: m\nagents:\n  a: {{ listen: {{ graphite: 127.0.0.1:1 }}, {a} forward: {{ to: b }} }}\n  b: {{ open: true, {b} }}\n"
    )
}

#[test]
fn an_agent_does_not_forward_to_itself() {
    assert_agent_errors(
        "forward: { to: a }",
        "line 4: agents.a.forward.to: `a` would forward to itself; specify another agent or a broker",
    );
}

#[test]
fn an_agent_accepts_the_queue_of_the_mesh_only() {
    let text = |queue| {
        format!(
            "mesh: m\nagents:\n  a: {{ host: x, forward: {{ to: b, queue: {queue} }} }}\n  \
                     b: {{ host: y, open: true, listen: {{ stomp: 0.0.0.0:7 }} }}\n"
        )
    };

    assert_errors(
        &text("/queue/other"),
        "line 3: agents.a.forward.queue: agent `b` only accepts `/queue/graphite`; remove the key",
    );
    assert!(Topology::parse(&text("/queue/graphite")).is_ok());
}

/// `a` on line 4 is the client. `eu` is a broker with TLS and `us` one without. `b` and `c` are agents with TLS, `d`
/// and `e` agents without.
fn topology_yaml(a: &str) -> String {
    let tls = "tls: { cert: /b.pem, key: /b.key }";
    format!(
        "mesh: m
brokers: {{ eu: {{ urls: [stomp+tls://mq], tls: {{ ca: /eu.pem }} }}, us: {{ urls: [stomp://mq] }} }}
agents:
  a: {{ host: a, listen: {{ stomp: 127.0.0.1:1 }}, {a} }}
  b: {{ host: b, open: true, listen: {{ stomp+tls: 0.0.0.0:8 }}, {tls} }}
  c: {{ host: c, open: true, listen: {{ stomp+tls: 0.0.0.0:8 }}, {tls} }}
  d: {{ host: d, open: true, listen: {{ stomp: 0.0.0.0:7 }} }}
  e: {{ host: e, open: true, listen: {{ stomp: 0.0.0.0:7 }} }}
"
    )
}

fn parse_mesh(a: &str) -> Mesh {
    Topology::parse(&topology_yaml(a)).unwrap_or_else(|errors| panic!("{errors}"))
}

fn first_upstream(a: &str) -> StompUpstream {
    let link = parse_mesh(a).agents.remove(0).forward.remove(0);
    let Upstream::Stomp(upstream) = link.upstream else {
        panic!()
    };
    upstream
}

fn check_endpoints(to: &str, expected: &[&str]) {
    let endpoints = first_upstream(&format!("forward: {{ to: {to} }}")).endpoints;
    assert_eq!(endpoints.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
}

#[test]
fn a_link_may_have_agents_in_failover_order() {
    check_endpoints("[d, e]", &["d:7", "e:7"]);
    check_endpoints("[c, b]", &["c:8", "b:8"]);
    check_endpoints("[d]", &["d:7"]);

    let link = parse_mesh("forward: { to: [d, e], prefer_first: true }")
        .agents
        .remove(0)
        .forward
        .remove(0);
    assert_eq!(link.name, "d");
    assert_eq!(link.to, ["d", "e"]);

    assert!(first_upstream("forward: { to: [d, e], prefer_first: true }").prefer_first);
    assert!(!first_upstream("forward: { to: [d, e] }").prefer_first);
}

#[test]
fn a_failover_list_may_name_only_agents() {
    let check_to = |to: &str, expected: &str| {
        assert_errors(
            &topology_yaml(&format!("forward: {{ to: {to}, name: x }}")),
            &format!("line 4: agents.a.forward.to{expected}"),
        );
    };

    let broker =
        "is a broker in a failover list; specify only the broker, and list its failover addresses in `urls`";
    check_to("[us, d]", &format!("[0]: `us` {broker}"));
    check_to("[d, us]", &format!("[1]: `us` {broker}"));
    check_to(
        "[d, graphite://g]",
        "[1]: is not allowed in this list; list only agents, or only Graphite servers",
    );
    check_to("[d, d]", "[1]: `d` is listed twice; remove the duplicate");
    check_to("[]", ": is an empty list; list agents in failover order, such as [eu-a, eu-b]");
    check_to("[d, a]", "[1]: `a` would forward to itself; specify another agent or a broker");
    check_to(
        "[d, f]",
        "[1]: unknown broker or agent `f`; declare it under `brokers` or `agents`, or use an existing one, such as \
         `eu`, `us`, `b`, `c`, `d`",
    );
    check_to(
        "[b, d]",
        "[1]: `b` and `d` mix TLS and plaintext; give both a `stomp+tls` listener, or neither",
    );
}

/// Checks the CA and the certificate that the link uses.
fn check_tls(a: &str, expected: (Option<&str>, Option<&str>)) {
    let tls = first_upstream(a).tls.unwrap();
    let cert = tls.identity.map(|identity| identity.cert);

    let (expected_ca, expected_cert) = expected;
    assert_eq!(tls.ca.as_deref(), expected_ca.map(Path::new), "{a}");
    assert_eq!(cert.as_deref(), expected_cert.map(Path::new), "{a}");
}

#[test]
fn the_most_specific_tls_settings_count() {
    check_tls("forward: { to: b }", (None, None));

    let node_tls = "tls: { ca: /a.ca, cert: /a.pem, key: /a.key }";
    check_tls(&format!("{node_tls}, forward: {{ to: b }}"), (Some("/a.ca"), Some("/a.pem")));
    check_tls(&format!("{node_tls}, forward: {{ to: b, tls: {{ ca: /l }} }}"), (Some("/l"), Some("/a.pem")));
    check_tls(
        &format!("{node_tls}, forward: {{ to: b, tls: {{ cert: /l, key: /k }} }}"),
        (Some("/a.ca"), Some("/l")),
    );

    // A broker does not see the node's own certificate.
    check_tls(&format!("{node_tls}, forward: {{ to: eu }}"), (Some("/eu.pem"), None));
    check_tls("forward: { to: eu, tls: { cert: /l, key: /k } }", (Some("/eu.pem"), Some("/l")));
    check_tls("forward: { to: eu, tls: { ca: /l } }", (Some("/l"), None));

    let consumer = "consumers: { x: { from: eu, graphite: [g], tls: { cert: /x, key: /k } } }";
    let broker = Topology::parse(&format!("{}{consumer}", topology_yaml("region: x")))
        .unwrap()
        .consumers
        .remove(0)
        .broker;
    let tls = broker.tls.unwrap();
    assert_eq!(
        (tls.ca.as_deref(), &*tls.identity.unwrap().cert),
        (Some(Path::new("/eu.pem")), Path::new("/x"))
    );
}

#[test]
fn tls_settings_for_an_upstream_without_tls_are_an_error() {
    let agent = "has no effect on `d`, which does not use TLS; add `stomp+tls: 0.0.0.0:61614` to the `listen` of `d`, \
                     or remove the key";
    let broker =
        "has no effect on `us`, which does not use TLS; use stomp+tls:// in its `urls`, or remove the key";

    for (settings, expected) in [
        ("forward: { to: d, tls: { ca: /x } }", format!("forward.tls: {agent}")),
        ("forward: { to: [d, e], tls: { ca: /x } }", format!("forward.tls: {agent}")),
        ("collect: { from: d, tls: { ca: /x } }", format!("collect.tls: {agent}")),
        ("collect: { from: us, tls: { ca: /x } }", format!("collect.tls: {broker}")),
    ] {
        assert_errors(&topology_yaml(settings), &format!("line 4: agents.a.{expected}"));
    }

    let consumer = |settings| {
        format!(
            "{}consumers: {{ x: {{ from: us, graphite: [g], tls: {{ cert: /x, key: /k }}, {settings} }} }}",
            topology_yaml("region: x")
        )
    };
    assert_errors(&consumer("queue: /q"), &format!("line 9: consumers.x.tls: {broker}"));
    assert!(Topology::parse(&consumer("listen: { https: 127.0.0.1:1 }")).is_ok());
}

#[test]
fn agents_get_compressed_batches_by_default() {
    let encoding = |link: &str| {
        parse_mesh(&format!("forward: {{ {link} }}"))
            .agents
            .remove(0)
            .forward
            .remove(0)
            .encoding
    };

    assert_eq!(encoding("to: d"), LinkEncoding::Zstd);
    assert_eq!(encoding("to: d, encoding: zstd"), LinkEncoding::Zstd);
    assert_eq!(encoding("to: d, encoding: plain"), LinkEncoding::Plain);
    assert_eq!(encoding("to: us"), LinkEncoding::Plain);
    assert_eq!(encoding("to: graphite://g, name: g"), LinkEncoding::Plain);
}

#[test]
fn a_consumer_can_drain_the_queue_of_an_agent() {
    let text = |queue: &str| {
        format!("{}consumers: {{ x: {{ from: d, graphite: [g], {queue} }} }}", topology_yaml("region: x"))
    };

    let consumer = Topology::parse(&text("confirm: kernel")).unwrap().consumers.remove(0);
    assert_eq!((&*consumer.from, consumer.broker.is_agent, &*consumer.queue), ("d", true, "/queue/graphite"));

    assert_errors(
        &text("queue: /queue/other"),
        "line 9: consumers.x.queue: agent `d` only accepts `/queue/graphite`; remove the key",
    );

    let secret = "mesh: m\nconsumers: { x: { from: 'stomp://me:geheim@mq', graphite: [g] } }";
    assert_errors(
        secret,
        "line 2: consumers.x.from: credentials in a URL would leak into logs and process lists; use `login` and \
             `passcode_file` instead",
    );
}

/// An error in a node is not repeated for each link to that node.
#[test]
fn an_invalid_node_is_reported_once() {
    let message = "`x` is not an IP address with a port; use an address such as 0.0.0.0:61613, or \"[::]:61613\" in quotes";
    assert_errors(
        &two_agents_yaml("", "listen: { stomp: x }"),
        &format!("line 4: agents.b.listen.stomp: {message}"),
    );
    assert_errors(
        "mesh: m\nbrokers: { eu: 7 }\nagents: { a: { forward: { to: eu } } }",
        "line 2: brokers.eu: is the number 7, but must be a map; use a map with keys like `urls`, `vhost`, `login`, \
             `passcode_file`, `tls`, `prefer_first`, `acks`, `verify_senders`, `external`, `headers`, `management`",
    );
    assert_errors(
        "mesh: m\nagents: { a: { forward: { to: b } }, b: [] }",
        "line 2: agents.b: is a list, but must be a map; use a map with keys like `region`, `host`, `open`, `listen`, \
             `tls`, `users`, `limits`, `expected_senders`, `rules`, `prefixes`, `aggregates`, `aggregate_memory`, `spool`, `forward`, `collect`, `poll`, `serve`, \
             `otlp_names`, `otlp_promote_resource_attributes`, `otlp_deltas`",
    );
}

#[test]
fn end_to_end_acknowledgements_imply_a_hold() {
    let text = "mesh: m
brokers: { eu: { urls: [stomp://eu], acks: end-to-end }, plain: { urls: [stomp://plain] } }
agents:
  implied: { host: a, forward: eu }
  disabled: { host: b, forward: { to: eu, hold: off } }
  longer: { host: c, forward: { to: eu, hold: { for: 1d } } }
  without-acks: { host: d, forward: plain }
  collector: { host: e, collect: { from: eu }, forward: { name: g, to: 'graphite://g' } }
consumers:
  ring: { host: f, from: eu, graphite: { ring: [g] } }";
    let mesh = crate::Topology::parse(text).unwrap();
    let hours = |name| {
        mesh.agent(name).unwrap().forward[0]
            .hold
            .map(|hold| hold.time.as_secs() / 3600)
    };

    assert_eq!(["implied", "collector", "ring"].map(hours), [Some(6); 3]);
    assert_eq!(["disabled", "without-acks", "longer"].map(hours), [None, None, Some(24)]);
}
