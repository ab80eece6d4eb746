//! Tests the mesh evaluation with synthetic responses.

mod attribution;

use forwarder::WallTime;
use serde_json::{Value, json};
use topology::Topology;
use topology::model::MeshRoster;

use super::*;
use crate::NodeStatus;
use crate::problems::{ProblemKind, set_suspected_component};
use crate::survey::SurveyHistory;
use crate::survey::fetch::NodeQueryError;
use crate::survey::rabbitmq::{RabbitMqClusterState, RabbitMqNodeState, RabbitMqResourceAlarm};

const NOW_MS: i64 = 1_797_490_920_000;
const MINUTE_MS: i64 = 60_000;

fn roster() -> MeshRoster {
    let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], management: { urls: 'http://mq', login: l, passcode_file: /p } } }
agents:
  us: { host: us, forward: { to: mq } }
  eu: { host: eu, forward: { to: mq } }
  dmz: { host: dmz }
consumers:
  one: { host: g1, from: mq, graphite: [g] }
  two: { host: g2, from: mq, graphite: [g] }";
    Topology::parse(text)
        .unwrap_or_else(|errors| panic!("{errors}"))
        .roster()
}

/// A survey in which all nodes are healthy.
fn healthy_results(roster: &MeshRoster) -> SurveyResults<'_> {
    let mut results = SurveyResults::new(roster, WallTime(NOW_MS));
    for member in &roster.members {
        record_status(&mut results, &member.name, json!({}));
    }
    results
}

fn record_status(results: &mut SurveyResults<'_>, name: &str, mut status: Value) {
    status["name"] = name.into();
    status["now_ms"] = NOW_MS.into();
    status["spool_dir"] = "/spool".into();

    let mut status: NodeStatus = serde_json::from_value(status).unwrap();
    for mut problem in std::mem::take(&mut status.problems) {
        if problem.kind != ProblemKind::Unknown {
            set_suspected_component(&mut problem, &status);
        }
        status.problems.push(problem);
    }
    results.record_local_response(name, Ok(&status));
}

fn record_failure(results: &mut SurveyResults<'_>, name: &str, kind: NodeQueryErrorKind) {
    results.record_local_response(name, Err(&NodeQueryError { kind, text: "why".to_owned() }));
}

fn problem_json(kind: &str, severity: &str, tense: &str, subject: &str, minutes: i64) -> Value {
    let since_ms = NOW_MS - minutes * MINUTE_MS;
    json!({ "kind": kind, "severity": severity, "tense": tense, "subject": subject, "text": "bad", "remedy": "fix it", "since_ms": since_ms })
}

/// The status of a node that last heard from `dmz` this many `minutes` ago.
fn status_with_dmz_contact(minutes: i64) -> Value {
    let last_ms = NOW_MS - minutes * MINUTE_MS;
    let mut dmz =
        json!({ "name": "dmz", "last_seen_ms": last_ms, "silent_since_ms": null, "backlog_metrics": 7 });
    let mut problems = Vec::new();
    if minutes > 3 {
        dmz["silent_since_ms"] = last_ms.into();
        problems.push(problem_json("peer_silent", "critical", "present", "node dmz", minutes));
    }

    json!({ "neighbours": [dmz], "problems": problems })
}

/// The status of an agent that has paused its link to `next_hop`, which is of this `kind`.
fn paused_status(next_hop: &str, kind: &str) -> Value {
    json!({
        "links": [{ "name": next_hop, "state": "paused", "next_hops": [{ "name": next_hop, "kind": kind }] }],
        "spool": { "links": [{ "name": next_hop }] },
        "problems": [problem_json("link_paused", "info", "present", &format!("link {next_hop}"), 6)],
    })
}

fn broker_with_queue(messages: u64, consumers: u64) -> RabbitMqClusterState {
    let name = "/queue/graphite".to_owned();
    RabbitMqClusterState {
        hosts: Vec::new(),
        alarms: Vec::new(),
        queues: vec![BrokerQueueStats { name, messages: Some(messages), consumers: Some(consumers) }],
    }
}

/// The problems, then the nodes that are not simply ok.
fn overview_lines(results: SurveyResults<'_>) -> Vec<String> {
    let MeshOverview { problems, nodes, .. } = MeshOverview::from_results("m", results, WallTime(NOW_MS));
    let problems = problems
        .iter()
        .map(|entry| format!("{}: {}", entry.problem.subject, entry.problem.text));
    let nodes = nodes
        .iter()
        .filter(|node| node.state.to_string() != "ok")
        .map(|node| {
            if node.impact.is_affected {
                format!("{} affected", node.name)
            } else {
                format!("{} {}", node.name, node.state)
            }
        });
    problems.chain([nodes.collect::<Vec<_>>().join(", ")]).collect()
}

#[test]
fn dead_consumers_come_before_everything_else() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let problems = [
        problem_json("certificate_expiring", "warning", "future", "certificate /c", 0),
        problem_json("spool_full", "critical", "losing", "spool", 1),
    ];
    record_status(&mut results, "us", json!({ "problems": problems }));
    for name in ["dmz", "one", "two"] {
        record_failure(&mut results, name, NodeQueryErrorKind::ConnectionRefused);
    }
    results.brokers.insert("mq", Ok(broker_with_queue(1234, 0)));

    let expected = [
        "both consumers of mq are down: nothing is consuming /queue/graphite; 1,234 messages waiting",
        "us, spool: bad",
        "agent dmz is down: connection refused",
        "us, certificate /c: bad",
        "one dead, two dead, us critical, dmz dead, mq affected, eu affected",
    ];
    assert_eq!(overview_lines(results), expected);
}

#[test]
fn past_outages_and_losses_of_all_nodes_are_listed_once() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let downtimes = json!([{ "node": "us", "first_ms": 10, "last_ms": 20 }]);
    let outages = json!([{ "link": "mq", "state": "down", "began_ms": 30, "ended_ms": 40, "drained_ms": 50, "waited_lines": 9 }]);
    record_status(&mut results, "us", json!({ "downtimes": downtimes, "outages": outages }));
    record_status(&mut results, "one", json!({ "downtimes": downtimes }));

    let overview = MeshOverview::from_results("m", results, WallTime(NOW_MS));

    let incidents: Vec<_> = overview
        .history
        .incidents
        .iter()
        .map(|incident| (incident.first_ms.0, incident.is_loss, &*incident.text))
        .collect();
    assert_eq!(
        incidents,
        [(30, false, "link mq of us was down; peak backlog 9 metrics"), (10, true, "us was not running")]
    );
}

#[test]
fn a_node_does_not_die_when_somebody_opens_the_page() {
    let roster = roster();
    let minutes_dead = |minutes_unwatched: i64, peer_status: Value| {
        let history = SurveyHistory::default();
        let mut results = healthy_results(&roster);
        history.record_results_and_fill_gaps(&mut results, WallTime(NOW_MS - minutes_unwatched * MINUTE_MS));

        record_failure(&mut results, "dmz", NodeQueryErrorKind::ConnectionRefused);
        record_status(&mut results, "eu", peer_status);
        history.record_results_and_fill_gaps(&mut results, WallTime(NOW_MS));

        let since = MeshOverview::from_results("m", results, WallTime(NOW_MS)).problems[0]
            .problem
            .since_ms;
        since.map(|since| (NOW_MS - since.0) / MINUTE_MS)
    };

    assert_eq!(minutes_dead(0, json!({})), Some(0));
    assert_eq!(minutes_dead(600, json!({})), None);
    assert_eq!(minutes_dead(600, status_with_dmz_contact(90)), Some(90));
}

#[test]
fn a_queue_is_undrained_only_since_its_last_consumer_died() {
    let roster = roster();
    let history = SurveyHistory::default();
    let mut results = healthy_results(&roster);
    history.record_results_and_fill_gaps(&mut results, WallTime(NOW_MS - 600 * MINUTE_MS));

    for (name, minutes_ago) in [("one", 600), ("two", 0)] {
        record_failure(&mut results, name, NodeQueryErrorKind::ConnectionRefused);
        history.record_results_and_fill_gaps(&mut results, WallTime(NOW_MS - minutes_ago * MINUTE_MS));
    }

    let first = &MeshOverview::from_results("m", results, WallTime(NOW_MS)).problems[0].problem;
    assert_eq!(first.subject.to_string(), "both consumers of mq are down");
    assert_eq!(first.since_ms, None);
}

#[test]
fn an_old_loss_hides_no_live_outage_and_equal_problems_are_one() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let links = json!([{ "name": "mq", "state": "down", "next_hops": [{ "kind": "broker", "name": "mq" }] }]);
    let outage = |minutes| problem_json("link_down", "warning", "present", "link mq", minutes);
    record_status(
        &mut results,
        "us",
        json!({ "problems": [problem_json("data_lost", "warning", "past", "spool", 0), outage(2)], "links": links }),
    );
    record_status(&mut results, "eu", json!({ "problems": [outage(1)], "links": links }));

    let expected =
        ["broker mq: eu, link mq: bad; also on us", "us, spool: bad", "us warning, mq warning, eu affected"];
    assert_eq!(overview_lines(results), expected);
}

#[test]
fn an_unreachable_node_is_not_a_problem_until_a_peer_reports_it_silent() {
    let roster = roster();
    let check = |kind, peer_status: Value, expected: &[&str]| {
        let mut results = healthy_results(&roster);
        results.brokers.insert("mq", Ok(broker_with_queue(0, 2)));
        record_failure(&mut results, "dmz", kind);
        record_status(&mut results, "eu", peer_status);
        assert_eq!(overview_lines(results), expected, "{kind:?}");
    };

    for kind in [NodeQueryErrorKind::NotExposed, NodeQueryErrorKind::Unreachable] {
        check(kind, json!({}), &["dmz unknown"]);
        check(kind, status_with_dmz_contact(1), &["dmz heard"]);
        check(
            kind,
            status_with_dmz_contact(10),
            &["agent dmz is unreachable: eu has heard nothing from it for 10m", "dmz silent"],
        );
    }
    check(
        NodeQueryErrorKind::ConnectionRefused,
        status_with_dmz_contact(1),
        &["agent dmz is down: connection refused", "dmz dead"],
    );
    check(
        NodeQueryErrorKind::Skipped,
        json!({}),
        &["this page: timed out before querying 1 of 5 nodes", "dmz unknown"],
    );
}

#[test]
fn many_nodes_that_are_gone_in_the_same_way_are_one_problem() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    for name in ["us", "eu", "dmz", "one"] {
        record_failure(&mut results, name, NodeQueryErrorKind::ConnectionRefused);
    }
    record_failure(&mut results, "two", NodeQueryErrorKind::Unresponsive);

    let hangs = "consumer two is down: it accepts connections but does not respond";
    assert_eq!(overview_lines(results)[..2], ["4 nodes are down: us, eu, dmz and 1 more", hangs]);
}

#[test]
fn a_pause_and_a_drain_are_shown_and_are_no_problem() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    results.brokers.insert("mq", Ok(broker_with_queue(0, 2)));
    record_status(&mut results, "us", json!({ "draining_since_ms": NOW_MS }));
    let links = json!([{ "name": "mq", "state": "paused" }]);
    record_status(
        &mut results,
        "eu",
        json!({ "links": links, "problems": [problem_json("link_paused", "info", "present", "link mq", 1)] }),
    );

    assert_eq!(overview_lines(results), ["eu paused, us draining"]);
}

#[test]
fn the_broker_reports_consumers_that_cannot_be_queried() {
    let roster = roster();
    let check = |state: RabbitMqClusterState, expected: &[&str]| {
        let mut results = healthy_results(&roster);
        for name in ["one", "two"] {
            record_failure(&mut results, name, NodeQueryErrorKind::NotExposed);
        }
        results.brokers.insert("mq", Ok(state));
        assert_eq!(overview_lines(results), expected);
    };

    let unknown = "one unknown, two unknown";
    let critical = "mq critical, one unknown, two unknown";
    check(broker_with_queue(5, 1), &[unknown]);
    check(broker_with_queue(0, 0), &[unknown]);
    check(
        broker_with_queue(5, 0),
        &["mq has no consumer: nothing is consuming /queue/graphite; 5 messages waiting", critical],
    );

    let hosts = vec![RabbitMqNodeState { name: "a".to_owned(), running: Some(false) }];
    let alarms = vec![RabbitMqResourceAlarm { node: "`b`".to_owned(), resource: "disk space".to_owned() }];
    let expected = [
        "broker mq: disk alarm on 'b': not accepting metrics",
        "broker mq: the cluster is running without a",
        "mq critical, us affected, eu affected, one unknown, two unknown",
    ];
    check(RabbitMqClusterState { hosts, alarms, ..broker_with_queue(0, 2) }, &expected);
}

#[test]
fn a_node_that_has_responded_before_is_missed_for_a_day() {
    let roster = roster();
    let level_after = |minutes| {
        let history = SurveyHistory::default();
        history.record_results_and_fill_gaps(&mut healthy_results(&roster), WallTime(0));
        let survey = |kind, now_ms| {
            let mut results = healthy_results(&roster);
            record_failure(&mut results, "dmz", kind);
            history.record_results_and_fill_gaps(&mut results, now_ms);
            MeshOverview::from_results("m", results, now_ms)
                .nodes
                .iter()
                .find(|node| node.name == "dmz")
                .unwrap()
                .level
        };

        survey(NodeQueryErrorKind::Unreachable, WallTime(0));
        [NodeQueryErrorKind::Unreachable, NodeQueryErrorKind::Skipped]
            .map(|kind| survey(kind, WallTime(minutes * MINUTE_MS)))
    };

    assert_eq!(level_after(1), [HealthLevel::Warning; 2]);
    assert_eq!(level_after(2), [HealthLevel::Critical; 2]);
    assert_eq!(level_after(24 * 60), [HealthLevel::Unknown; 2]);
}

#[test]
fn clock_skew_is_attributed_to_its_node() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let mut skew_problem = problem_json("peer_clock_skew", "warning", "present", "node dmz", 1);
    skew_problem["text"] = "its clock is 2h behind this host's".into();
    record_status(&mut results, "eu", json!({ "problems": [skew_problem] }));
    let skewed_status = json!({ "name": "dmz", "now_ms": NOW_MS - 120 * MINUTE_MS, "spool_dir": "/spool" });
    results.record_local_response("dmz", Ok(&serde_json::from_value(skewed_status).unwrap()));

    assert_eq!(
        overview_lines(results),
        ["dmz, clock: this host is 2h behind the mesh", "dmz warning, mq unknown"]
    );
}

#[test]
fn a_pause_is_no_problem_of_the_other_end() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let paused =
        |to: &str| json!([{ "name": to, "state": "paused", "next_hops": [{ "name": to, "kind": "agent" }] }]);
    record_status(&mut results, "us", paused_status("eu", "agent"));
    let silence = [
        problem_json("peer_silent", "critical", "present", "node us", 4),
        problem_json("link_paused", "info", "present", "link dmz", 4),
    ];
    record_status(&mut results, "eu", json!({ "links": paused("dmz"), "problems": silence }));
    record_status(
        &mut results,
        "dmz",
        json!({ "problems": [problem_json("queue_unconsumed", "critical", "present", "queue /queue/graphite", 4)] }),
    );

    assert_eq!(overview_lines(results), ["mq unknown, us paused, eu paused"]);
}

/// The status of a consumer whose link has had this `state` for five minutes.
fn consumer_status(state: &str) -> Value {
    let next_hops = json!([{ "kind": "graphite", "database": "g:2003" }]);
    let link =
        json!({ "name": "g", "state": state, "since_ms": NOW_MS - 5 * MINUTE_MS, "next_hops": next_hops });
    let problems = if state == "up" {
        Vec::new()
    } else {
        vec![problem_json("link_down", "warning", "present", "link g", 5)]
    };
    json!({ "links": [link], "problems": problems })
}

#[test]
fn a_database_that_no_writer_reaches_comes_first() {
    let roster = roster();
    let worst_problem = |other: Option<&str>| {
        let mut results = healthy_results(&roster);
        record_status(
            &mut results,
            "us",
            json!({ "problems": [problem_json("spool_full", "critical", "losing", "spool", 1)] }),
        );
        record_status(&mut results, "one", consumer_status("down"));
        match other {
            Some(state) => record_status(&mut results, "two", consumer_status(state)),
            None => record_failure(&mut results, "two", NodeQueryErrorKind::ConnectionRefused),
        }
        overview_lines(results).swap_remove(0)
    };

    assert_eq!(worst_problem(Some("up")), "us, spool: bad");
    assert_eq!(
        worst_problem(Some("stalled")),
        "no metric reaches Graphite g:2003: one, link g: bad; also on two"
    );
    assert_eq!(worst_problem(None), "no metric reaches Graphite g:2003: one, link g: bad");
}

#[test]
fn no_node_is_ok_while_one_of_its_links_is_down() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    record_status(
        &mut results,
        "us",
        json!({ "links": [{ "name": "mq", "state": "down" }], "spool": { "links": [{ "name": "mq" }] } }),
    );

    assert_eq!(overview_lines(results), ["us connecting, mq unknown"]);
}

#[test]
fn a_node_that_cannot_be_queried_has_the_problems_that_it_reported() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let mut status = status_with_dmz_contact(1);
    status["neighbours_health"] = json!([{ "name": "dmz", "problems": [problem_json("spool_filling", "critical", "future", "spool", 0)] }]);
    record_status(&mut results, "eu", status);
    record_failure(&mut results, "dmz", NodeQueryErrorKind::Unreachable);

    assert_eq!(overview_lines(results), ["dmz, spool: bad", "dmz critical, mq unknown"]);
}

#[test]
fn a_node_that_cannot_be_queried_has_the_unacknowledged_metrics_that_it_reported() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let mut status = status_with_dmz_contact(0);
    status["neighbours_health"] = json!([{ "name": "dmz", "unacknowledged_metrics": 40 }]);
    record_status(&mut results, "eu", status);
    record_failure(&mut results, "dmz", NodeQueryErrorKind::Unreachable);

    let overview = MeshOverview::from_results("m", results, WallTime(NOW_MS));
    let dmz = overview.nodes.iter().find(|node| node.name == "dmz").unwrap();
    assert_eq!(dmz.stats.waiting_metrics, Some(7));
    assert_eq!(dmz.stats.unacknowledged_metrics, Some(40));
}

#[test]
fn a_node_with_another_topology_is_named_after_the_rollout() {
    let roster = roster();
    let first_line = |minutes: i64| {
        let mut results = healthy_results(&roster);
        for (name, fingerprint, minutes) in [("us", "old", 900), ("eu", "new", minutes), ("dmz", "new", 0)] {
            let topology = json!({ "fingerprint": fingerprint, "loaded_ms": NOW_MS - minutes * MINUTE_MS });
            record_status(&mut results, name, json!({ "topology": topology }));
        }
        overview_lines(results).swap_remove(0)
    };

    assert_eq!(first_line(1), "mq unknown");
    assert_eq!(first_line(2), "topology: differs between us and the other nodes");
}

#[test]
fn the_expired_certificate_of_a_hub_is_no_problem_of_its_senders() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let tls_problem = problem_json("link_tls_failed", "critical", "present", "link eu", 1);
    record_status(
        &mut results,
        "us",
        json!({
            "problems": [tls_problem],
            "links": [{ "name": "eu", "state": "down", "next_hops": [{ "name": "eu" }] }],
            "spool": { "links": [{ "name": "eu" }] },
        }),
    );

    let expired = problem_json("certificate_expired", "critical", "present", "certificate /c", 9);
    record_status(
        &mut results,
        "eu",
        json!({ "problems": [expired], "certificates": [{ "file": "/c", "expiry_seconds": -9, "is_stale": false }] }),
    );

    assert_eq!(overview_lines(results), ["eu, certificate /c: bad", "eu critical, us affected, mq unknown"]);
}

#[test]
fn an_expired_certificate_explains_only_tls_failures() {
    let roster = roster();
    let cases = [
        ("link eu", ["link_down", "link_tls_failed"]),
        ("client a", ["client_sessions_failing", "client_tls_failed"]),
    ];
    for (subject, kinds) in cases {
        for (kind, is_tls_failure) in kinds.into_iter().zip([false, true]) {
            let mut results = healthy_results(&roster);
            let own_problem = problem_json(kind, "warning", "present", subject, 1);
            let links =
                json!([{ "name": "eu", "state": "down", "next_hops": [{ "kind": "agent", "name": "eu" }] }]);
            record_status(&mut results, "us", json!({ "problems": [own_problem], "links": links }));
            let certificates = json!([{ "file": "/c", "expiry_seconds": -9, "is_stale": false }]);
            let expired = problem_json("certificate_expired", "critical", "present", "certificate /c", 9);
            record_status(&mut results, "eu", json!({ "certificates": certificates, "problems": [expired] }));

            assert_eq!(
                overview_lines(results)
                    .concat()
                    .contains(&format!("us, {subject}: bad")),
                !is_tls_failure
            );
        }
    }
}

#[test]
fn a_dead_node_and_the_links_to_it_are_one_problem() {
    let roster = roster();
    let mut results = healthy_results(&roster);
    let links = json!([{ "name": "eu", "state": "down", "next_hops": [{ "kind": "agent", "name": "eu" }] }]);
    record_status(
        &mut results,
        "us",
        json!({
            "problems": [problem_json("link_down", "warning", "present", "link eu", 1)],
            "links": links,
            "spool": { "links": [{ "name": "eu" }] },
        }),
    );
    record_failure(&mut results, "eu", NodeQueryErrorKind::ConnectionRefused);
    results.brokers.insert("mq", Ok(broker_with_queue(0, 2)));

    assert_eq!(overview_lines(results), ["agent eu is down: connection refused", "eu dead, us affected"]);
}

/// Both consumers report this `state` for the watermark of `us`, which is six minutes old unless it is current.
fn results_with_watermark<'r>(
    roster: &'r MeshRoster,
    state: Option<&str>,
    blocked_at: &str,
) -> SurveyResults<'r> {
    let mut results = healthy_results(roster);
    let until_ms = NOW_MS - if state == Some("current") { 0 } else { 6 * MINUTE_MS };
    let mut us =
        json!({ "origin": "us", "database": "g:2003", "until_ms": until_ms, "blocked_at": blocked_at });
    if let Some(state) = state {
        us["state"] = state.into();
    }
    us["eta_seconds"] = if state == Some("behind") {
        300.into()
    } else {
        Value::Null
    };

    for name in ["one", "two"] {
        record_status(&mut results, name, json!({ "complete": [us] }));
    }
    results.brokers.insert("mq", Ok(broker_with_queue(0, 2)));
    results
}

#[test]
fn a_site_that_cannot_be_queried_is_rated_by_its_watermark() {
    let roster = roster();
    let overview_for = |state| {
        let mut results = results_with_watermark(&roster, state, "us");
        record_failure(&mut results, "us", NodeQueryErrorKind::Unreachable);
        overview_lines(results)
    };

    let stalled = ["site us: stalled; delivered to g:2003 only until 6m ago", "us critical"];
    assert_eq!(overview_for(Some("stalled")), stalled);
    assert_eq!(
        overview_for(Some("behind")),
        ["site us: catching up, ETA 5m; delivered to g:2003 only until 6m ago", "us warning"]
    );
    assert_eq!(overview_for(Some("current")), ["us heard"]);
}

#[test]
fn only_its_own_cause_explains_a_stalled_site() {
    let roster = roster();
    let problems = |blocked_at| {
        let mut results = results_with_watermark(&roster, Some("stalled"), blocked_at);
        record_failure(&mut results, "two", NodeQueryErrorKind::ConnectionRefused);
        overview_lines(results).len() - 1
    };

    assert_eq!(problems("two"), 1);
    assert_eq!(problems("us"), 2);

    let mut paused = results_with_watermark(&roster, Some("stalled"), "us");
    record_status(&mut paused, "us", paused_status("mq", "broker"));
    assert_eq!(overview_lines(paused), ["us paused"]);
}

#[test]
fn a_pause_of_another_link_does_not_hide_a_stalled_site() {
    let roster = roster();
    let is_critical = |paused: &str| {
        let mut results = results_with_watermark(&roster, Some("stalled"), "us");
        let watermarks = results
            .nodes
            .values_mut()
            .flat_map(|node| node.watermarks.values_mut());
        for watermark in watermarks {
            watermark.blocked_link = Some("mq".to_owned());
        }
        record_status(&mut results, "us", paused_status(paused, "broker"));
        overview_lines(results).contains(&"us critical".to_owned())
    };

    assert!(!is_critical("mq"));
    assert!(is_critical("local"));
}
