//! Tests the mesh evaluation with synthetic responses.

use forwarder::Wall;
use serde_json::{Value, json};
use topology::Topology;
use topology::model::Roster;

use super::*;
use crate::survey::SurveyHistory;
use crate::survey::fetch::NoAnswer;
use crate::survey::rabbitmq::{Alarm, BrokerHost, BrokerState};

const NOW_MS: i64 = 1_797_490_920_000;
const MINUTE_MS: i64 = 60_000;

fn roster() -> Roster {
    let text = "mesh: m
brokers: { mq: { urls: [stomp://mq], management: { urls: 'http://mq', login: l, passcode_file: /p } } }
agents:
  us: { host: us, forward: { to: mq } }
  eu: { host: eu, forward: { to: mq } }
  dmz: { host: dmz }
consumers:
  one: { host: g1, from: mq, graphite: [g] }
  two: { host: g2, from: mq, graphite: [g] }";
    Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}")).roster()
}

/// A survey in which all nodes are healthy.
fn seen(roster: &Roster) -> Seen<'_> {
    let mut results = Seen::new(roster);
    for member in &roster.members {
        answers(&mut results, &member.name, json!({}));
    }
    results
}

fn answers(results: &mut Seen<'_>, name: &str, mut status: Value) {
    status["name"] = name.into();
    status["now_ms"] = NOW_MS.into();
    status["spool_dir"] = "/spool".into();
    results.note(name, Ok(&serde_json::from_value(status).unwrap()));
}

fn fails(results: &mut Seen<'_>, name: &str, cause: Cause) {
    results.note(name, Err(&NoAnswer { cause, text: "why".to_owned() }));
}

fn problem(severity: &str, tense: &str, subject: &str, minutes: i64) -> Value {
    let since_ms = NOW_MS - minutes * MINUTE_MS;
    json!({ "severity": severity, "tense": tense, "subject": subject, "text": "bad", "remedy": "fix it", "since_ms": since_ms })
}

/// The status of a node that last heard from `dmz` this many `minutes` ago.
fn hearing(minutes: i64) -> Value {
    let last_ms = NOW_MS - minutes * MINUTE_MS;
    let mut dmz =
        json!({ "name": "dmz", "last_seen_ms": last_ms, "silent_since_ms": null, "backlog_metrics": 7 });
    let mut problems = Vec::new();
    if minutes > 3 {
        dmz["silent_since_ms"] = last_ms.into();
        problems.push(problem("critical", "present", "node dmz", minutes));
    }

    json!({ "neighbours": [dmz], "problems": problems })
}

fn queue(messages: u64, consumers: u64) -> BrokerState {
    let name = "/queue/graphite".to_owned();
    BrokerState {
        hosts: Vec::new(),
        alarms: Vec::new(),
        queues: vec![QueueState { name, messages: Some(messages), consumers: Some(consumers) }],
    }
}

/// The problems, then the nodes that are not simply ok.
fn judged(results: Seen<'_>) -> Vec<String> {
    let Overview { problems, nodes, .. } = Overview::of("m", results, Wall(NOW_MS));
    let problems = problems.iter().map(|entry| format!("{}: {}", entry.problem.subject, entry.problem.text));
    let nodes = nodes
        .iter()
        .filter(|node| node.state.to_string() != "ok")
        .map(|node| format!("{} {}", node.name, node.state));
    problems.chain([nodes.collect::<Vec<_>>().join(", ")]).collect()
}

#[test]
fn dead_consumers_come_before_everything_else() {
    let roster = roster();
    let mut results = seen(&roster);
    let problems =
        [problem("warning", "future", "certificate /c", 0), problem("critical", "losing", "spool", 1)];
    answers(&mut results, "us", json!({ "problems": problems }));
    for name in ["dmz", "one", "two"] {
        fails(&mut results, name, Cause::Refused);
    }
    results.brokers.insert("mq", Ok(queue(1234, 0)));

    let expected = [
        "both consumers of mq are dead: nothing is consuming /queue/graphite; 1,234 messages waiting",
        "us, spool: bad",
        "agent dmz is dead: connection refused",
        "us, certificate /c: bad",
        "one dead, two dead, mq critical, us critical, dmz dead",
    ];
    assert_eq!(judged(results), expected);
}

#[test]
fn a_node_does_not_die_when_somebody_opens_the_page() {
    let roster = roster();
    let minutes_dead = |minutes_unwatched: i64, peer_status: Value| {
        let history = SurveyHistory::default();
        let mut results = seen(&roster);
        history.compare(&mut results, Wall(NOW_MS - minutes_unwatched * MINUTE_MS));

        fails(&mut results, "dmz", Cause::Refused);
        answers(&mut results, "eu", peer_status);
        history.compare(&mut results, Wall(NOW_MS));

        let since = Overview::of("m", results, Wall(NOW_MS)).problems[0].problem.since_ms;
        since.map(|since| (NOW_MS - since.0) / MINUTE_MS)
    };

    assert_eq!(minutes_dead(0, json!({})), Some(0));
    assert_eq!(minutes_dead(600, json!({})), None);
    assert_eq!(minutes_dead(600, hearing(90)), Some(90));
}

#[test]
fn a_queue_is_undrained_only_since_its_last_consumer_died() {
    let roster = roster();
    let history = SurveyHistory::default();
    let mut results = seen(&roster);
    history.compare(&mut results, Wall(NOW_MS - 600 * MINUTE_MS));

    for (name, minutes_ago) in [("one", 600), ("two", 0)] {
        fails(&mut results, name, Cause::Refused);
        history.compare(&mut results, Wall(NOW_MS - minutes_ago * MINUTE_MS));
    }

    let first = &Overview::of("m", results, Wall(NOW_MS)).problems[0].problem;
    assert_eq!(first.subject.to_string(), "both consumers of mq are dead");
    assert_eq!(first.since_ms, None);
}

#[test]
fn an_old_loss_hides_no_live_outage_and_equal_problems_are_one() {
    let roster = roster();
    let mut results = seen(&roster);
    let links = json!([{ "name": "mq", "state": "down", "next_hops": [{ "kind": "broker", "name": "mq" }] }]);
    let outage = |minutes| problem("warning", "present", "link mq", minutes);
    answers(
        &mut results,
        "us",
        json!({ "problems": [problem("warning", "past", "spool", 0), outage(2)], "links": links }),
    );
    answers(&mut results, "eu", json!({ "problems": [outage(1)] }));

    let expected = ["eu, link mq: bad; also on us", "us, spool: bad", "eu warning, us warning, mq warning"];
    assert_eq!(judged(results), expected);
}

#[test]
fn an_unreachable_node_is_not_a_problem_until_a_peer_reports_it_silent() {
    let roster = roster();
    let check = |cause, peer_status: Value, expected: &[&str]| {
        let mut results = seen(&roster);
        results.brokers.insert("mq", Ok(queue(0, 2)));
        fails(&mut results, "dmz", cause);
        answers(&mut results, "eu", peer_status);
        assert_eq!(judged(results), expected, "{cause:?}");
    };

    for cause in [Cause::Closed, Cause::Unreached] {
        check(cause, json!({}), &["dmz unknown"]);
        check(cause, hearing(1), &["dmz heard"]);
        check(
            cause,
            hearing(10),
            &["agent dmz is silent: eu has heard nothing from it for 10m", "dmz silent"],
        );
    }
    check(Cause::Refused, hearing(1), &["agent dmz is dead: connection refused", "dmz dead"]);
    check(Cause::Skipped, json!({}), &["this page: timed out before querying 1 of 5 nodes", "dmz unknown"]);
}

#[test]
fn many_nodes_that_are_gone_in_the_same_way_are_one_problem() {
    let roster = roster();
    let mut results = seen(&roster);
    for name in ["us", "eu", "dmz", "one"] {
        fails(&mut results, name, Cause::Refused);
    }
    fails(&mut results, "two", Cause::Hangs);

    let hangs = "consumer two hangs: it accepts connections but does not respond";
    assert_eq!(judged(results)[..2], ["4 nodes are dead: us, eu, dmz and 1 more", hangs]);
}

#[test]
fn a_pause_and_a_drain_are_shown_and_are_no_problem() {
    let roster = roster();
    let mut results = seen(&roster);
    results.brokers.insert("mq", Ok(queue(0, 2)));
    answers(&mut results, "us", json!({ "draining_since_ms": NOW_MS }));
    let links = json!([{ "name": "mq", "state": "paused" }]);
    answers(
        &mut results,
        "eu",
        json!({ "links": links, "problems": [problem("info", "present", "link mq", 1)] }),
    );

    assert_eq!(judged(results), ["eu paused, us draining"]);
}

#[test]
fn the_broker_reports_consumers_that_cannot_be_queried() {
    let roster = roster();
    let check = |state: BrokerState, expected: &[&str]| {
        let mut results = seen(&roster);
        for name in ["one", "two"] {
            fails(&mut results, name, Cause::Closed);
        }
        results.brokers.insert("mq", Ok(state));
        assert_eq!(judged(results), expected);
    };

    let unknown = "one unknown, two unknown";
    let critical = "mq critical, one unknown, two unknown";
    check(queue(5, 1), &[unknown]);
    check(queue(0, 0), &[unknown]);
    check(
        queue(5, 0),
        &["mq has no consumer: nothing is consuming /queue/graphite; 5 messages waiting", critical],
    );

    let hosts = vec![BrokerHost { name: "a".to_owned(), running: Some(false) }];
    let alarms = vec![Alarm { node: "`b`".to_owned(), resource: "disk space".to_owned() }];
    let expected = [
        "broker mq: disk alarm on 'b': not accepting metrics",
        "broker mq: the cluster is running without a",
        critical,
    ];
    check(BrokerState { hosts, alarms, ..queue(0, 2) }, &expected);
}

#[test]
fn a_node_that_has_responded_before_is_missed_for_a_day() {
    let roster = roster();
    let level_after = |minutes| {
        let history = SurveyHistory::default();
        history.compare(&mut seen(&roster), Wall(0));
        let survey = |cause, now_ms| {
            let mut results = seen(&roster);
            fails(&mut results, "dmz", cause);
            history.compare(&mut results, now_ms);
            Overview::of("m", results, now_ms).nodes.iter().find(|node| node.name == "dmz").unwrap().level
        };

        survey(Cause::Unreached, Wall(0));
        [Cause::Unreached, Cause::Skipped].map(|cause| survey(cause, Wall(minutes * MINUTE_MS)))
    };

    assert_eq!(level_after(1), [Level::Warning; 2]);
    assert_eq!(level_after(2), [Level::Critical; 2]);
    assert_eq!(level_after(24 * 60), [Level::Unknown; 2]);
}

#[test]
fn a_release_that_reports_no_problems_is_diagnosed_here() {
    let roster = roster();
    let mut results = seen(&roster);
    let link = json!({ "name": "mq", "state": "down", "since_ms": NOW_MS - 60 * MINUTE_MS });
    let status = json!({ "name": "us", "now_ms": NOW_MS, "links": [link] });
    results.note("us", Ok(&serde_json::from_value(status).unwrap()));

    assert_eq!(judged(results)[0], "us, link mq: down for 1h");
}

#[test]
fn clock_skew_is_attributed_to_its_node() {
    let roster = roster();
    let mut results = seen(&roster);
    let mut skew_problem = problem("warning", "present", "node dmz", 1);
    skew_problem["text"] = "its clock is 2h behind this host's".into();
    answers(&mut results, "eu", json!({ "problems": [skew_problem] }));
    let skewed_status = json!({ "name": "dmz", "now_ms": NOW_MS - 120 * MINUTE_MS, "spool_dir": "/spool" });
    results.note("dmz", Ok(&serde_json::from_value(skewed_status).unwrap()));

    assert_eq!(judged(results), ["dmz, clock: this host is 2h behind the mesh", "dmz warning, mq unknown"]);
}

#[test]
fn a_pause_is_no_problem_of_the_other_end() {
    let roster = roster();
    let mut results = seen(&roster);
    let paused =
        |to: &str| json!([{ "name": to, "state": "paused", "next_hops": [{ "name": to, "kind": "agent" }] }]);
    answers(&mut results, "us", json!({ "links": paused("eu"), "spool": { "links": [{ "name": "eu" }] } }));
    let silence = [problem("critical", "present", "node us", 4)];
    answers(&mut results, "eu", json!({ "links": paused("dmz"), "problems": silence }));
    answers(
        &mut results,
        "dmz",
        json!({ "problems": [problem("critical", "present", "queue /queue/graphite", 4)] }),
    );

    assert_eq!(judged(results), ["mq unknown, us paused, eu paused"]);
}

/// The status of a consumer whose link has had this `state` for five minutes.
fn writing(state: &str) -> Value {
    let next_hops = json!([{ "kind": "graphite", "database": "g:2003" }]);
    let link =
        json!({ "name": "g", "state": state, "since_ms": NOW_MS - 5 * MINUTE_MS, "next_hops": next_hops });
    let problems = if state == "up" { Vec::new() } else { vec![problem("warning", "present", "link g", 5)] };
    json!({ "links": [link], "problems": problems })
}

#[test]
fn a_database_that_no_writer_reaches_comes_first() {
    let roster = roster();
    let worst_problem = |other: Option<&str>| {
        let mut results = seen(&roster);
        answers(&mut results, "us", json!({ "problems": [problem("critical", "losing", "spool", 1)] }));
        answers(&mut results, "one", writing("down"));
        match other {
            Some(state) => answers(&mut results, "two", writing(state)),
            None => fails(&mut results, "two", Cause::Refused),
        }
        judged(results).swap_remove(0)
    };

    assert_eq!(worst_problem(Some("up")), "us, spool: bad");
    assert_eq!(
        worst_problem(Some("stalled")),
        "no metric reaches Graphite g:2003: one, link g: bad; 1 more of its links or writers failing"
    );
    assert!(worst_problem(None).starts_with("no metric reaches Graphite g:2003: consumer two is dead"));
}

#[test]
fn no_node_is_ok_while_one_of_its_links_is_down() {
    let roster = roster();
    let mut results = seen(&roster);
    answers(&mut results, "us", json!({ "links": [{ "name": "mq", "state": "down" }] }));

    assert_eq!(judged(results), ["us connecting, mq unknown"]);
}

#[test]
fn a_node_that_cannot_be_queried_has_the_problems_that_it_reported() {
    let roster = roster();
    let mut results = seen(&roster);
    let mut status = hearing(1);
    status["neighbours_health"] =
        json!([{ "name": "dmz", "problems": [problem("critical", "future", "spool", 0)] }]);
    answers(&mut results, "eu", status);
    fails(&mut results, "dmz", Cause::Unreached);

    assert_eq!(judged(results), ["dmz, spool: bad", "dmz critical, mq unknown"]);
}

#[test]
fn a_node_with_another_topology_is_named_after_the_rollout() {
    let roster = roster();
    let first_line = |minutes: i64| {
        let mut results = seen(&roster);
        for (name, fingerprint, minutes) in [("us", "old", 900), ("eu", "new", minutes), ("dmz", "new", 0)] {
            let topology = json!({ "fingerprint": fingerprint, "loaded_ms": NOW_MS - minutes * MINUTE_MS });
            answers(&mut results, name, json!({ "topology": topology }));
        }
        judged(results).swap_remove(0)
    };

    assert_eq!(first_line(1), "mq unknown");
    assert_eq!(first_line(2), "topology: differs between us and the other nodes");
}

#[test]
fn the_expired_certificate_of_a_hub_is_no_problem_of_its_senders() {
    let roster = roster();
    let mut results = seen(&roster);
    let mut tls_problem = problem("critical", "present", "link eu", 1);
    tls_problem["is_tls_failure"] = true.into();
    answers(
        &mut results,
        "us",
        json!({ "problems": [tls_problem], "links": [{ "name": "eu", "state": "down", "next_hops": [{ "name": "eu" }] }] }),
    );

    let expired = problem("critical", "present", "certificate /c", 9);
    answers(
        &mut results,
        "eu",
        json!({ "problems": [expired], "certificates": [{ "file": "/c", "expiry_seconds": -9, "is_stale": false }] }),
    );

    assert_eq!(judged(results), ["eu, certificate /c: bad", "eu critical, us critical, mq unknown"]);
}

#[test]
fn an_expired_certificate_explains_only_tls_failures() {
    let roster = roster();
    for subject in ["link eu", "client a"] {
        for is_tls_failure in [false, true] {
            let mut results = seen(&roster);
            let mut own_problem = problem("warning", "present", subject, 1);
            own_problem["is_tls_failure"] = is_tls_failure.into();
            let links =
                json!([{ "name": "eu", "state": "down", "next_hops": [{ "kind": "agent", "name": "eu" }] }]);
            answers(&mut results, "us", json!({ "problems": [own_problem], "links": links }));
            let certificates = json!([{ "file": "/c", "expiry_seconds": -9, "is_stale": false }]);
            answers(&mut results, "eu", json!({ "certificates": certificates }));

            assert_eq!(judged(results).contains(&format!("us, {subject}: bad")), !is_tls_failure);
        }
    }
}

#[test]
fn a_dead_node_and_the_links_to_it_are_one_problem() {
    let roster = roster();
    let mut results = seen(&roster);
    let links = json!([{ "name": "eu", "state": "down", "next_hops": [{ "kind": "agent", "name": "eu" }] }]);
    answers(
        &mut results,
        "us",
        json!({ "problems": [problem("warning", "present", "link eu", 1)], "links": links }),
    );
    fails(&mut results, "eu", Cause::Refused);
    results.brokers.insert("mq", Ok(queue(0, 2)));

    assert_eq!(judged(results), ["agent eu is dead: connection refused", "eu dead, us warning"]);
}

/// Both consumers report this `state` for the watermark of `us`, which is six minutes old unless it is current.
fn with_watermark<'r>(roster: &'r Roster, state: Option<&str>, blocked_at: &str) -> Seen<'r> {
    let mut results = seen(roster);
    let until_ms = NOW_MS - if state == Some("current") { 0 } else { 6 * MINUTE_MS };
    let mut us =
        json!({ "origin": "us", "database": "g:2003", "until_ms": until_ms, "blocked_at": blocked_at });
    if let Some(state) = state {
        us["state"] = state.into();
    }
    us["eta_seconds"] = if state == Some("behind") { 300.into() } else { Value::Null };

    for name in ["one", "two"] {
        answers(&mut results, name, json!({ "complete": [us] }));
    }
    results.brokers.insert("mq", Ok(queue(0, 2)));
    results
}

#[test]
fn a_site_that_cannot_be_queried_is_rated_by_its_watermark() {
    let roster = roster();
    let overview_for = |state| {
        let mut results = with_watermark(&roster, state, "us");
        fails(&mut results, "us", Cause::Unreached);
        judged(results)
    };

    let stalled = ["site us: stalled; delivered to g:2003 only until 6m ago", "us critical"];
    assert_eq!(overview_for(Some("stalled")), stalled);
    assert_eq!(overview_for(None), stalled, "the consumers run 0.2.0");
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
        let mut results = with_watermark(&roster, Some("stalled"), blocked_at);
        fails(&mut results, "two", Cause::Refused);
        judged(results).len() - 1
    };

    assert_eq!(problems("two"), 1);
    assert_eq!(problems("us"), 2);

    let mut paused = with_watermark(&roster, Some("stalled"), "us");
    answers(&mut paused, "us", json!({ "links": [{ "name": "mq", "state": "paused" }] }));
    assert_eq!(judged(paused), ["us paused"]);
}

#[test]
fn a_pause_of_another_link_does_not_hide_a_stalled_site() {
    let roster = roster();
    let is_critical = |paused: &str| {
        let mut results = with_watermark(&roster, Some("stalled"), "us");
        let watermarks = results.nodes.values_mut().flat_map(|node| node.complete.values_mut());
        for watermark in watermarks {
            watermark.blocked_link = Some("mq".to_owned());
        }
        answers(&mut results, "us", json!({ "links": [{ "name": paused, "state": "paused" }] }));
        judged(results).contains(&"us critical".to_owned())
    };

    assert!(!is_critical("mq"));
    assert!(is_critical("local"));
}
