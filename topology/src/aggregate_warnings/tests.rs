use super::*;
use crate::Topology;

const TO_BROKER: &str = "forward: { to: eu }";

/// Builds a mesh with the agents `a0`, `a1` and so on.
fn mesh(agents: &[String]) -> Mesh {
    let mut text = "mesh: m
brokers: { eu: { urls: [stomp://eu] }, unread: { urls: [stomp://unread] } }
consumers:
  c1: &consumer { from: eu, graphite: g, rules: [{ untag: '**', names: removed }] }
  c2: *consumer
agents:
"
    .to_owned();
    for (index, settings) in agents.iter().enumerate() {
        text += &format!("  a{index}: {{ host: a{index}, {settings} }}\n");
    }
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"))
}

fn summing_agent(pattern: &str, output: &str, settings: &str) -> String {
    format!("aggregates: [{{ match: {pattern}, every: 1m, outputs: {{ sum: '{output}' }} }}], {settings}")
}

/// Checks for one warning that contains `expected`, or for none if `expected` is empty.
#[track_caller]
fn check(agents: &[String], expected: &str) {
    let warnings = aggregate_warnings(&mesh(agents));

    assert_eq!(warnings.len(), usize::from(!expected.is_empty()), "{agents:?}: {warnings:?}");
    assert!(
        warnings.iter().all(|warning| warning.to_string().contains(expected)),
        "{agents:?}: {warnings:?}"
    );
}

#[test]
fn overlapping_output_names_collide() {
    for (pattern, output, other_pattern, other_output, expected) in [
        ("us.*", "all", "ap.*", "all", "`a0`, `a1` can write the same series, such as `all` to g:2003"),
        ("w.*.*", "all.$2", "v.**", "all.$1", "`all.x`"),
        ("w.*", "all.$1.ok", "w.*", "all.web.$1", "`all.web.ok`"),
        ("w.**", "$1", "w.*", "all.a.b", "`all.a.b`"),
        ("w.*", "all.${1:upper}", "w.*", "all.OK", "`all.OK`"),
        (r"'regex ^w\.(\d+)$'", "all.$1", "w.*", "all.200", "`all.200`"),
        (r"'regex ^(us|ap)\.([a-z]+)'", "$1.$2", "w.*", "ap.ok", "`ap.ok`"),
        ("w.*", "all;a=1;b=$1", "w.*", "all;b=2;a=1", "`all;a=1;b=2`"),
        ("w.**", "us.$1", "w.**", "ap.$1", ""),
        ("w.*.**", "$1.us.$2", "w.*.**", "$1.ap.$2", ""),
        ("us.*", "$0.sum", "ap.*", "$0.sum", ""),
        ("w.*", "all.$1", "w.*", "all.a.b", ""),
        ("w.*, unless: w.ok", "all.$1", "w.*", "all.ok", ""),
        (r"'regex ^w\.(\d+)$'", "all.$1", "w.*", "all.ok", ""),
    ] {
        check(
            &[
                summing_agent(pattern, output, TO_BROKER),
                summing_agent(other_pattern, other_output, TO_BROKER),
            ],
            expected,
        );
    }
}

#[test]
fn results_collide_only_under_one_name_in_one_database() {
    for (settings, expected) in [
        ("forward: { to: eu }, rules: [{ tag: '**', with: { dc: SITE } }]", ""),
        ("forward: { to: eu }, rules: [{ tag: '**', with: { removed: SITE } }]", "`all.x`"),
        ("forward: { to: eu }, rules: [{ rename: all.*, to: SITE.$1 }]", "`all.x`"),
        ("forward: { to: eu, rules: [{ rename: '**', to: SITE.$1 }] }", ""),
        ("forward: { to: eu, rules: [{ drop: all.* }] }", ""),
        ("forward: { to: unread }", "`all.x` to unread"),
        ("forward: { graphite: { ring: [x:1, y:1, z:1] } }", "`all.x`"),
        ("forward: { name: g, to: 'graphite://SITE' }", ""),
        ("forward: { name: g, to: 'graphite://127.0.0.1:2103' }", ""),
        ("forward: { name: p, to: 'prometheus+http://p' }", "`all.x`"),
        ("forward: { name: p, to: 'prometheus+http://p/SITE/write' }", ""),
        ("forward: { name: p, to: 'prometheus+http://p', headers: { X-Scope-OrgID: SITE } }", ""),
    ] {
        check(
            &["us", "ap"].map(|site| summing_agent("w.*.*", "all.$2", &settings.replace("SITE", site))),
            expected,
        );
    }
}

#[test]
fn hundreds_of_agents_share_one_warning() {
    check(&vec![summing_agent("w.*.*", "all.$2", TO_BROKER); 300], "and 297 more");

    let mut agents: Vec<_> = (0..300)
        .map(|site| summing_agent("w.*.*", &format!("site{site}.$2"), TO_BROKER))
        .collect();
    check(&agents, "");

    agents.push(summing_agent("w.*.*", "$1.ok", TO_BROKER));
    check(&agents, "and 298 more");
}

fn agent_with_second_aggregate(keys: &str) -> [String; 1] {
    [format!(
        "aggregates: [{{ match: a.*, every: 1m, outputs: {{ sum: all.$1 }} }}, {{ match: b.*, {keys} }}]"
    )]
}

#[test]
fn the_aggregates_of_one_agent_collide_unless_they_share_a_result() {
    for (keys, expected) in [
        (
            "every: 1m, outputs: { max: all.ok }",
            "`sum: all.$1` and `max: all.ok` can both write `all.ok` with a different function",
        ),
        ("every: 5m, outputs: { sum: all.$1 }", "different `every`"),
        ("every: 1m, outputs: { sum: all.$1 }, timestamp: end", "different `timestamp`"),
        ("every: 1m, outputs: { sum: all.$1 }, wait: 5s", ""),
        ("every: 1m, outputs: { max: all.$1.max }", ""),
    ] {
        check(&agent_with_second_aggregate(keys), expected);
    }
}

#[test]
fn a_much_longer_wait_gets_a_hint() {
    let hints = |timing| {
        shared_wait_hints(&mesh(&agent_with_second_aggregate(&format!("{timing}, outputs: {{ sum: b }}"))))
    };

    assert!(
        hints("every: 1m, wait: 1h")[0]
            .message
            .starts_with("`sum all.$1 of a.* every 1m` waits 1h instead of 1m 30s")
    );
    assert_eq!(hints("every: 1m, wait: 1m"), []);
    assert_eq!(hints("every: 5m, wait: 1h"), []);
}

#[test]
fn inputs_from_other_nodes_are_warned_of() {
    let hub = summing_agent("w.*", "all", "open: true, listen: { stomp: 0.0.0.0:1, graphite: 0.0.0.0:2003 }");
    for (site, expected) in [
        ("forward: { to: a0 }", "such as `a1`, are not aggregated"),
        ("forward: { name: g, to: 'graphite://a0' }", "`a1` writes to this agent's Graphite listener"),
        (TO_BROKER, ""),
    ] {
        check(&[hub.clone(), site.to_owned(), site.to_owned()], expected);
    }
    check(&[summing_agent("w.*", "all", "collect: unread")], "such as `unread`");
}

#[test]
fn counters_are_warned_of_on_agents_with_prometheus_inputs() {
    let remote_write = "listen: { remote_write: 127.0.0.1:1 }";
    for (pattern, settings, expected) in [
        ("'**_total'", remote_write, "recording rule"),
        ("'regex ^(up|.*_bucket)$'", "listen: { otlp: 127.0.0.1:1 }", "recording rule"),
        ("'regex+tags ^http_total.*;job=([^;]+)'", "poll: { prometheus: 'w:9100' }", "recording rule"),
        ("node_load1", remote_write, ""),
        ("web.*.error_count", remote_write, ""),
        ("http_total", TO_BROKER, ""),
    ] {
        check(&[summing_agent(pattern, "all", settings)], expected);
    }
}
