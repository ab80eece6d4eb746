//! Topologies that a release ran, and that `topology check` rejects.

use crate::model::RuleAction;
use crate::route::{MetricRouteWaypoint, RouteTracer};
use crate::{Mesh, Topology};

fn parse_tolerated(text: &str) -> Mesh {
    let errors = Topology::parse(text).unwrap_err();
    let mesh = Topology::parse_tolerantly(text).unwrap_or_else(|errors| panic!("{text}\n{errors}"));
    assert_eq!(mesh.tolerated_errors, errors.errors());
    mesh
}

fn agent_with(settings: &str) -> String {
    format!("mesh: m\nagents: {{ a: {{ listen: {{ otlp: 127.0.0.1:1 }}, {settings} }} }}")
}

#[test]
fn variables_and_patterns_stay_literal_text() {
    let mesh = parse_tolerated(&agent_with("rules: [{ tag: a, with: { host: '${HOSTNAME}' } }]"));
    let RuleAction::Tag(edits) = &mesh.agents[0].rules[0].action else {
        panic!("{mesh:?}")
    };
    assert_eq!(edits.new_tags(), ["host=${HOSTNAME}"]);

    let mesh = parse_tolerated(&agent_with("otlp_promote_resource_attributes: ['k8s.*', __name__]"));
    assert_eq!(mesh.agents[0].otlp.promoted, ["k8s.*", "__name__"]);

    parse_tolerated(&agent_with("poll: { prometheus: w, job: '{{job}}' }"));
}

#[test]
fn an_invalid_label_name_removes_no_other_label() {
    let mesh = parse_tolerated(&agent_with("rules: [{ untag: a, names: 'a|b' }]"));
    let RuleAction::Tag(edits) = &mesh.agents[0].rules[0].action else {
        panic!("{mesh:?}")
    };
    assert!(edits.replaces_label(b"a|b") && !edits.replaces_label(b"a_b"));
}

#[test]
fn a_ring_consumer_may_name_the_spool_directory_of_another_node() {
    parse_tolerated(
        "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents: { a: { spool: { dir: /s } } }
consumers: { c: { from: mq, graphite: { ring: [x:1, y:1] }, spool: { dir: /s } } }",
    );
}

#[test]
fn a_loop_through_two_spellings_of_a_queue_is_reported_and_its_route_ends() {
    let mesh = parse_tolerated(
        "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents:
  hub: { collect: mq, forward: { name: back, to: mq, queue: /amq/queue/graphite }, rules: [{ rename: '**', to: 'hub.$1' }] }",
    );
    assert!(
        mesh.tolerated_errors[0]
            .to_string()
            .contains("creates a routing loop: hub -> mq -> hub")
    );

    let start = MetricRouteWaypoint::Queue { node: "hub", queue: &mesh.queue };
    assert_eq!(RouteTracer::new(&mesh).trace([start], "cpu").destinations, []);
}

#[test]
fn only_the_other_errors_stop_a_node() {
    let text = agent_with("no_such_key: 1, poll: { prometheus: w, job: $JOB }");
    assert_eq!(Topology::parse(&text).unwrap_err().errors().len(), 2);
    assert_eq!(Topology::parse_tolerantly(&text).unwrap_err().errors().len(), 1);
}
