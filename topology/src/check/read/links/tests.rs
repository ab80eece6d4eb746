//! Tests for link settings.

use crate::Topology;
use crate::model::{DatabaseUpstream, GraphiteConfirmMode, OverflowPolicy, Upstream};
use crate::tests::{assert_agent_errors, assert_errors, parse_agent};

#[test]
fn a_forward_is_a_link_or_a_list_of_links() {
    assert_eq!(parse_agent("forward: []").forward.len(), 0);
    assert_eq!(parse_agent("forward: { to: eu }").forward, parse_agent("forward: [{ to: eu }]").forward);
    assert_eq!(parse_agent("forward: { to: eu }").forward, parse_agent("forward: eu").forward);
    assert_eq!(parse_agent("forward: { to: eu }").forward, parse_agent("forward: [eu]").forward);

    assert_agent_errors(
        "forward: [5]",
        "line 4: agents.a.forward[0]: is the number 5, but must be a map; use a map with keys like `to`, `spread`, \
             `graphite`, `name`, `match`, `copy`, `rules`, `queue`, `login`, `passcode_file`, `tls`, `proxy`, \
             `prefer_first`, `encoding`, `max_size`, `when_full`, `connections`, `confirm`, `headers`, `labels`, \
             `fresh_first`, `max_rate`, `max_bandwidth`, `max_age`, `hold`, `replay_window`, `graphite_web`",
    );

    let fix = "specify a broker, an agent, graphite://HOST:PORT or prometheus+https://HOST/api/v1/write";
    assert_agent_errors("forward: {}", &format!("line 4: agents.a.forward.to: is missing; {fix}"));
    assert_agent_errors(
        "forward: { to: ftp://x }",
        &format!("line 4: agents.a.forward.to: ftp:// is not supported; {fix}"),
    );
}

#[test]
fn a_link_names_a_broker_and_not_its_url() {
    assert_agent_errors(
        "forward: { name: x, to: stomp://mq }",
        "line 4: agents.a.forward.to: a STOMP broker must be referenced by name; declare it with its `urls` under \
             `brokers`, and use its name here",
    );
}

#[test]
fn a_link_to_a_url_without_a_name_is_an_error() {
    assert_agent_errors(
        "forward: { to: graphite://g }",
        "line 4: agents.a.forward.name: is missing; a link to a URL needs a name to identify its backlog and metrics",
    );
}

#[test]
fn link_names_are_used_once_in_an_agent() {
    assert_agent_errors(
        "forward: [{ to: eu }, { name: eu, to: graphite://g }]",
        "line 4: agents.a.forward[1].name: `eu` is already used by agents.a.forward[0] on line 4; give each link a \
             unique `name`",
    );
    assert_agent_errors(
        "forward: { to: eu, name: subscribers }",
        "line 4: agents.a.forward.name: `subscribers` is reserved for subscriber backlogs; give the link a different \
             `name`",
    );
    assert_agent_errors(
        "forward: { to: eu, name: 'a:b' }",
        "line 4: agents.a.forward.name: `a:b` is not a valid name; use up to 64 letters, digits, `-` and `_`, beginning with a \
             letter or digit",
    );
}

#[test]
fn options_that_do_not_apply_to_the_upstream_are_errors() {
    let error =
        |key, target| format!("line 4: agents.a.forward.{key}: has no effect on {target}; remove the key");

    assert_agent_errors(
        "forward: { to: eu, connections: 2, confirm: kernel }",
        &[error("connections", "a STOMP link"), error("confirm", "a STOMP link")].join("\n"),
    );
    assert_agent_errors(
        "forward: { name: g, to: graphite://g, queue: /q, login: x, tls: {}, prefer_first: true, encoding: plain }",
        &["queue", "login", "tls", "prefer_first", "encoding"]
            .map(|key| error(key, "a Graphite link"))
            .join("\n"),
    );
}

#[test]
fn a_graphite_link_has_the_options_of_its_pool() {
    let link = parse_agent("forward: { name: g, to: 'graphite://g:7', connections: 5, confirm: kernel }")
        .forward
        .remove(0);

    let Upstream::Database(DatabaseUpstream::Graphite(graphite)) = link.upstream else {
        panic!()
    };
    assert_eq!(graphite.endpoints[0].to_string(), "g:7");
    assert_eq!((graphite.connections, graphite.confirm), (5, GraphiteConfirmMode::Kernel));
}

#[test]
fn a_metric_without_a_matching_link_is_an_error() {
    assert_agent_errors(
        "forward: [{ to: eu, match: cpu.* }, { to: eu, name: b, match: [disk.*, net.*] }]",
        "line 4: agents.a.forward: each link has a `match`, so unmatched metrics have no route; add a link without \
             `match`, or one with `match: \"**\"`",
    );

    parse_agent("forward: [{ to: eu, match: cpu.* }, { to: eu, name: b, match: '**' }]");
    parse_agent("forward: [{ to: eu, match: cpu.* }, { to: eu, name: b }]");
}

/// `a` on line 5 with two queues, a broker `eu` and an agent `b`.
fn two_queues_yaml(a: &str) -> String {
    format!(
        "mesh: m\nqueues: [/queue/b]\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:\n  \
             a: {{ host: a, {a} }}\n  b: {{ host: b, open: true, listen: {{ stomp: 0.0.0.0:1 }} }}\n"
    )
}

fn check_queues(link: &str, expected: &[(&str, &str)]) {
    let mesh = Topology::parse(&two_queues_yaml(&format!("serve: true, forward: {link}"))).unwrap();
    let queues = &mesh.agents[0].forward[0].queues;
    let queues: Vec<_> = queues
        .iter()
        .map(|entry| (&*entry.queue, &*entry.destination))
        .collect();
    assert_eq!(queues, expected, "{link}");
}

#[test]
fn a_link_carries_every_queue_or_the_one_it_names() {
    let default = "/queue/graphite";
    let b = "/queue/b";

    check_queues("{ to: eu }", &[(default, default), (b, b)]);
    check_queues("{ to: b }", &[(default, default), (b, b)]);
    check_queues("{ to: graphite://g, name: g }", &[(default, default), (b, b)]);
    check_queues("{ to: eu, queue: /queue/b }", &[(b, b)]);
    check_queues("{ to: eu, queue: /queue/graphite }", &[(default, default)]);

    let link = parse_agent("forward: { to: eu, queue: /queue/other }")
        .forward
        .remove(0);
    assert_eq!((&*link.queues[0].queue, &*link.queues[0].destination), (default, "/queue/other"));
}

#[test]
fn a_queue_without_a_link_is_an_error() {
    assert_errors(
        &two_queues_yaml("forward: { to: eu, queue: /queue/b }"),
        "line 5: agents.a.forward: no link carries the queue `/queue/graphite`; add a link without `queue`, or one with \
             this queue, or `serve: true`",
    );

    let message = "has a `match`, so unmatched metrics have no route; add a link without `match`, or one with `match: \
                    \"**\"`";
    for (unrouted_queue, routed_queue) in [("/queue/graphite", "/queue/b"), ("/queue/b", "/queue/graphite")] {
        let links = format!("[{{ to: eu, match: cpu.* }}, {{ to: eu, name: c, queue: {routed_queue} }}]");
        assert_errors(
            &two_queues_yaml(&format!("forward: {links}")),
            &format!("line 5: agents.a.forward: each link that carries `{unrouted_queue}` {message}"),
        );
        assert!(Topology::parse(&two_queues_yaml(&format!("serve: true, forward: {links}"))).is_ok());
    }
}

#[test]
fn a_link_with_an_unknown_queue_is_an_error() {
    let error = |index: &str| {
        format!(
            "line 5: agents.a.forward{index}.queue: `/queue/x` is not a declared queue; use one of `/queue/graphite`, \
                 `/queue/b`, or add it to `queues`"
        )
    };

    assert_errors(
        &two_queues_yaml("forward: [{ to: eu }, { to: eu, name: c, queue: /queue/x }]"),
        &error("[1]"),
    );
    assert_errors(&two_queues_yaml("forward: { to: b, queue: /queue/x }, serve: true"), &error(""));
}

#[test]
fn an_invalid_pattern_is_an_error() {
    assert_agent_errors(
        "forward: [{ to: eu }, { to: eu, name: b, match: ['cpu.[0-9]', ok, ''] }]",
        "line 4: agents.a.forward[1].match[0]: `cpu.[0-9]` uses wildcards other than `*` and `**`; use a separate \
             pattern for each case\n\
             line 4: agents.a.forward[1].match[2]: is empty; set a value, or remove the key",
    );
    assert_agent_errors(
        "forward: [{ to: eu }, { to: eu, name: b, match: [] }]",
        "line 4: agents.a.forward[1].match: is an empty list; use patterns such as [cpu.*, disk.**]",
    );
}

#[test]
fn a_link_may_have_a_limit_of_its_own() {
    let limit = |settings: &str| {
        let link = parse_agent(settings).forward.remove(0);
        (link.max_size_bytes, link.when_full)
    };

    assert_eq!(limit("forward: { to: eu }"), (None, OverflowPolicy::Refuse));
    assert_eq!(
        limit("spool: { when_full: drop_oldest }, forward: { to: eu }"),
        (None, OverflowPolicy::DropOldest)
    );
    assert_eq!(limit("forward: { to: eu, max_size: 1GiB }"), (Some(1 << 30), OverflowPolicy::DropOldest));
    assert_eq!(
        limit("forward: { to: eu, max_size: 1GiB, when_full: drop_oldest }"),
        (Some(1 << 30), OverflowPolicy::DropOldest)
    );
}

#[test]
fn a_link_limit_cannot_refuse() {
    assert_agent_errors(
        "forward: { to: eu, max_size: 1GiB, when_full: refuse }",
        "line 4: agents.a.forward.when_full: would let one full link block the others; use `drop_oldest`, or set \
         `when_full: refuse` under `spool`",
    );
}

#[test]
fn a_limit_without_effect_is_an_error() {
    assert_agent_errors(
        "forward: { to: eu, when_full: drop_oldest }",
        "line 4: agents.a.forward.when_full: has no effect without a `max_size`; add `max_size` to the link, or move \
             `when_full` to `spool`",
    );

    for settings in [
        "spool: { max_size: 1GiB }, forward: { to: eu, max_size: 2GiB }",
        "forward: { to: eu, max_size: 5GiB }",
    ] {
        assert_agent_errors(
            settings,
            "line 4: agents.a.forward.max_size: exceeds the spool limit and can never be reached; lower it, or raise \
             the spool's `max_size`",
        );
    }
}
