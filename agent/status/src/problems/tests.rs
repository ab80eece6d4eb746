//! Scenarios that page an operator. Each problem must name its cause and a remedy.

use std::time::Duration;

use ::spool::{BatchTotals, LossEntry, RejectedSamplesSummary, SpoolLinkReport, SpoolReport};
use access::clients::client_errors::{ClientErrorKind, ClientErrorView};
use access::clients::send_pattern::AnomalousProducer;
use access::users::AuthenticationError;
use forwarder::link_error::{ClassifyLinkError, LinkErrorKind};
use forwarder::sink::store::BatchStoreError;
use forwarder::source::subscription::SubscriptionExit;
use forwarder::stomp::UpstreamSessionError;
use forwarder::{SinkError, SourceError, WallTime};
use metrics::CertificateView;
use topology::model::Endpoint;

use super::spool::SECONDS_PER_HOUR;
use super::*;
use crate::inputs::InputActivityView;
use crate::next_hop::{NextHopDetails, NextHopKind};
use crate::peers::PeerView;
use crate::sites::{SiteWatermarkStatus, WatermarkView};
use crate::{LinkStatusView, SpoolForecastView};

const NOW_MS: i64 = 1_797_490_920_000;
const MINUTE_MS: i64 = 60_000;
const HOUR_MS: i64 = 60 * MINUTE_MS;

/// Asserts the problems found, one line each: severity, subject, text and remedy.
fn assert_problems(status: NodeStatus, expected: &[&str]) {
    let problems = diagnose_node(&NodeStatus {
        now_ms: WallTime(NOW_MS),
        name: "edge".into(),
        spool_dir: "/spool".into(),
        systemd_unit: "packetboat@edge".into(),
        ..status
    });

    let lines: Vec<_> = problems
        .iter()
        .map(|StatusProblem { severity, subject, text, remedy, caused_by, .. }| match caused_by {
            None => format!("{severity:?} {subject}: {text} | {remedy}"),
            Some(cause) => format!("{subject} follows from {cause}"),
        })
        .collect();
    assert_eq!(lines, expected);
}

/// A node whose link to `next_hop` has a backlog of 3,100,000 metrics, dating from when it entered `state`.
fn status_with_link(state: &str, duration_ms: i64, last_error: &str, next_hop: NextHopDetails) -> NodeStatus {
    let since_ms = WallTime(NOW_MS - duration_ms);
    let link = LinkStatusView {
        name: "eu".to_owned(),
        state: serde_json::from_value(state.into()).unwrap(),
        since_ms,
        last_error: Some(last_error.to_owned()),
        next_hops: vec![next_hop],
        ..LinkStatusView::default()
    };

    let backlog = BatchTotals { lines: 3_100_000, batches: 3100, bytes: 0 };
    let report = SpoolLinkReport {
        backlog,
        is_configured: true,
        oldest_ms: Some(since_ms),
        waiting_since_ms: Some(since_ms),
        ..link_report("eu")
    };
    let spool = SpoolReport { links: vec![report], ..SpoolReport::default() };
    NodeStatus { links: vec![link], spool, ..NodeStatus::default() }
}

/// Sets the error kind of the link in `status`.
fn with_error_kind(kind: LinkErrorKind, mut status: NodeStatus) -> NodeStatus {
    status.links[0].error_cause = Some(kind.into());
    status
}

/// Like `status_with_link`, for a link that has failed with `error`.
fn status_with_failed_link(
    state: &str,
    error: &dyn ClassifyLinkError,
    next_hop: NextHopDetails,
) -> NodeStatus {
    let mut status = status_with_link(state, 5 * MINUTE_MS, &error.to_string(), next_hop);
    status.links[0].error_cause = Some(error.classify());
    status
}

fn link_report(name: &str) -> SpoolLinkReport {
    SpoolLinkReport { name: name.to_owned(), ..SpoolLinkReport::default() }
}

fn next_hop(kind: NextHopKind, name: &str, address: &str) -> NextHopDetails {
    let addresses = vec![address.to_owned()];
    let passcode_file = Some("/etc/eu.passcode".into());
    NextHopDetails {
        kind,
        name: name.to_owned(),
        addresses,
        passcode_file,
        ..NextHopDetails::default()
    }
}

fn broker_next_hop() -> NextHopDetails {
    next_hop(NextHopKind::Broker, "eu", "mq.example.net:61613")
}

fn graphite_next_hop() -> NextHopDetails {
    next_hop(NextHopKind::Graphite, "", "carbon:2003")
}

#[test]
fn a_healthy_node_has_no_problem() {
    let mut status = status_with_link("up", HOUR_MS, "", broker_next_hop());
    status.spool.links[0].oldest_ms = Some(WallTime(NOW_MS - 1000));
    assert_problems(status, &[]);
}

#[test]
fn a_link_that_is_down() {
    let error = "cannot reach mq.example.net:61613 (192.0.2.1:61613: Connection refused)";
    assert_problems(
        status_with_link("down", 2 * HOUR_MS, error, broker_next_hop()),
        &["Critical link eu: down for 2h; 3,100,000 metrics waiting | cannot reach mq.example.net:61613 \
         (192.0.2.1:61613: Connection refused). Is the broker running on mq.example.net? Try `nc -vz \
         mq.example.net 61613`"],
    );

    assert_problems(
        status_with_link(
            "down",
            MINUTE_MS,
            "connection lost: closed",
            next_hop(NextHopKind::Agent, "hub", "hub:61614"),
        ),
        &["Warning link eu: down for 1m; 3,100,000 metrics waiting | connection lost: closed. Is the agent \
             running? On hub: `systemctl status packetboat@hub`"],
    );

    assert_problems(
        status_with_link("down", 9000, "connection lost: closed", broker_next_hop()),
        &["Info link eu: is connecting | it retries automatically"],
    );
}

#[test]
fn a_link_whose_packets_are_dropped() {
    let error = "cannot reach carbon:2003 (192.0.2.1:2003: no response within 5s)";
    let status = status_with_link("down", HOUR_MS, error, graphite_next_hop());

    assert_problems(
        with_error_kind(LinkErrorKind::Unreachable, status),
        &[
            "Critical link eu: down for 1h; 3,100,000 metrics waiting | cannot reach carbon:2003 (192.0.2.1:2003: \
             no response within 5s). The network or a firewall is dropping packets: try `nc -vz carbon 2003`",
        ],
    );
}

#[test]
fn the_advice_for_a_link_behind_a_proxy_goes_through_the_proxy() {
    let remedy = |state, error: &dyn ClassifyLinkError| {
        let status = status_with_failed_link(
            state,
            error,
            NextHopDetails { is_behind_proxy: true, ..broker_next_hop() },
        );
        diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), name: "edge".into(), ..status })
            .remove(0)
            .remedy
    };

    let timeout_error = SinkError::Timeout(Duration::from_secs(25));
    let closed_error = SinkError::Closed(String::new());
    for (state, error) in [("down", &timeout_error), ("down", &closed_error), ("stalled", &closed_error)] {
        let remedy = remedy(state, error);
        assert!(remedy.ends_with(" `packetboat topology check --node edge`"), "{remedy}");
    }

    let reason = "cannot reach p:1 (looking up the name: no response within 30s)".to_owned();
    let error = forwarder::connect::ProxyError::ToProxy { proxy: "http://p:1".into(), reason };
    let error = forwarder::http::HttpError::from(error);
    assert_eq!(remedy("down", &error), format!("{error}. The link retries automatically"));
}

#[test]
fn a_rejected_login_does_not_suggest_a_stopped_broker() {
    let error =
        forwarder::stomp::StompHandshakeError::LoginRejected("Access refused for user 'guest'".to_owned());
    let status =
        status_with_failed_link("down", &error, NextHopDetails { passcode_file: None, ..broker_next_hop() });

    let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
    assert!(problems[0].remedy.contains("set `login` and `passcode_file`"), "{problems:?}");
}

#[test]
fn the_remedy_does_not_depend_on_the_error_text() {
    let error = SinkError::Closed("TLS.example.net is unreachable, says a certificate".to_owned());
    let problems = diagnose_node(&NodeStatus {
        now_ms: WallTime(NOW_MS),
        ..status_with_failed_link("down", &error, broker_next_hop())
    });
    assert!(problems[0].remedy.contains("Is the broker running"), "{problems:?}");
}

#[test]
fn the_kinds_of_another_release_can_be_read() {
    let problem = r#"{"severity":"warning","subject":"moon 1","text":"","remedy":""}"#;
    let json = format!(r#"{{"kind":"relay","links":[{{"state":"dozing"}}],"problems":[{problem}]}}"#);

    let status: NodeStatus = serde_json::from_str(&json).unwrap();
    assert_eq!(status.links[0].state, forwarder::LinkState::Unknown);
    assert_eq!(status.problems[0].subject.to_string(), "moon 1");
}

#[test]
fn a_collecting_node_with_a_full_spool() {
    let status = status_with_failed_link(
        "down",
        &BatchStoreError::Full,
        next_hop(NextHopKind::Agent, "edge", "edge:61613"),
    );
    let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
    assert!(problems[0].remedy.contains("until this node's spool has free space"), "{problems:?}");
}

#[test]
fn a_link_with_the_old_passcode() {
    assert_problems(
        with_error_kind(
            LinkErrorKind::LoginRejected,
            status_with_link("down", HOUR_MS, "login rejected: Bad CONNECT", broker_next_hop()),
        ),
        &[
            "Critical link eu: down for 1h; 3,100,000 metrics waiting | login rejected: Bad CONNECT. Write the \
             current passcode for mq.example.net to /etc/eu.passcode; no restart is needed. If other nodes are rejected \
             too, the broker has lost its users instead",
        ],
    );
}

#[test]
fn a_frozen_graphite_and_a_full_broker() {
    assert_problems(
        status_with_link("stalled", 5 * MINUTE_MS, "", graphite_next_hop()),
        &["Critical link eu: stalled for 5m; 3,100,000 metrics waiting | carbon:2003 is not confirming the \
             metrics sent to it. Carbon may be hung or its cache full (a restart would lose the cache): on \
             carbon, check its log for 'MetricCache is full', its MAX_RECEIVER_CONNECTIONS, and `iostat -x 5`. \
             Otherwise, the network is dropping packets: try `nc -vz carbon 2003`"],
    );

    assert_problems(
        status_with_link("refused", 5 * MINUTE_MS, "every batch is rejected: full", broker_next_hop()),
        &[
            "Critical link eu: all batches rejected for 5m; 3,100,000 metrics waiting | every batch is rejected: \
             full. The queue may be full because nothing is consuming it: on mq.example.net, run `rabbitmqctl \
             list_queues name messages consumers`",
        ],
    );

    for (error, remedy) in [
        (
            "PRECONDITION_FAILED - inequivalent arg 'x-queue-type' for queue 'graphite'",
            "correct the broker's `headers`",
        ),
        (
            "NOT_FOUND - home node 'mq@a' of durable queue 'graphite' is down or inaccessible",
            "Start that node",
        ),
        ("ACCESS_REFUSED - write access to exchange 'amq.default' in vhost '/' refused", "list_permissions"),
        ("AMQ229119: Free storage space is beyond the configured <max-disk-usage>", "Free up disk space"),
        ("Bad CONNECT: Virtual host 'nope' access denied", "Correct the broker's `vhost`"),
        (forwarder::stomp::DRAINED_MESSAGE, "drain --cancel"),
    ] {
        let status = status_with_failed_link(
            "refused",
            &SinkError::from(UpstreamSessionError::ErrorFrame(error.to_owned())),
            broker_next_hop(),
        );
        let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
        assert!(problems[0].remedy.contains(remedy), "{problems:?}");
    }
}

#[test]
fn a_consumer_without_broker_permissions_does_not_blame_carbon() {
    for (error, remedy) in [
        (
            "ACCESS_REFUSED - configure access to queue 'graphite' refused",
            "mq.example.net, run `rabbitmqctl list_permissions`",
        ),
        ("not_found: NOT_FOUND - no queue 'zz' in vhost '/'", "Create the queue on the broker"),
        ("connection closed", "Is the broker running on mq.example.net?"),
    ] {
        let end =
            SourceError::from(SubscriptionExit::Stomp(UpstreamSessionError::ErrorFrame(error.to_owned())));
        let mut status = status_with_failed_link("down", &end, graphite_next_hop());
        status.links[0].next_hops.push(broker_next_hop());

        let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
        assert!(problems[0].remedy.contains(remedy), "{problems:?}");
    }
}

#[test]
fn a_database_that_responds_is_not_reported_as_unreachable() {
    for (response, remedy) in [
        ("301 Moved Permanently: <html>", "prometheus+https://"),
        ("400 Bad Request: Client sent an HTTP request to an HTTPS server.", "prometheus+https://"),
        ("401 Unauthorized", "login, passcode"),
        ("503 Service Unavailable", "rate-limiting requests"),
        ("404 Not Found: remote write receiver needs to be enabled", "Check the logs"),
    ] {
        for state in ["down", "refused"] {
            let database = next_hop(NextHopKind::Prometheus, "", "db:9090");
            let kind = LinkErrorKind::Database(response[..3].parse().unwrap());
            let error = SinkError::Upstream(format!("the database returned {response}"), kind);
            let status = status_with_failed_link(state, &error, database);

            let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
            assert!(problems[0].remedy.contains(remedy), "{problems:?}");
        }
    }
}

#[test]
fn a_relay_is_not_falling_behind_while_a_catch_up_passes_through() {
    let kind_with = |change: fn(&mut NodeStatus)| {
        let mut relay = status_with_link("up", HOUR_MS, "", graphite_next_hop());
        relay.now_ms = WallTime(NOW_MS);
        relay
            .peers
            .push(PeerView { last_seen_ms: relay.now_ms, ..PeerView::default() });
        relay.links[0].growth_per_second = 100.0;
        change(&mut relay);
        diagnose_node(&relay)[0].kind
    };

    assert_eq!(kind_with(|_| {}), ProblemKind::LinkSlow);
    assert_eq!(kind_with(|relay| relay.links[0].confirmed_per_second = 2e6), ProblemKind::LinkBacklogged);
    assert_eq!(kind_with(|relay| relay.links[0].is_at_default_pace = true), ProblemKind::LinkBacklogged);
    assert_eq!(
        kind_with(|relay| relay.peers[0].backlog_oldest_ms = Some(WallTime(0))),
        ProblemKind::LinkBacklogged
    );
}

#[test]
fn a_slow_graphite_and_one_that_catches_up() {
    let slow = status_with_link("up", HOUR_MS, "", graphite_next_hop());
    let mut catching_up = slow.clone();
    catching_up.forecast.drain_seconds.insert("eu".to_owned(), 720);
    assert_problems(
        slow,
        &[
            "Warning link eu: not keeping up: 3,100,000 metrics waiting, oldest 1h | the bottleneck is carbon: \
             on carbon, check `top` and `iostat -x 5`",
        ],
    );

    let remedy = "no action needed; new metrics are sent first";
    let mut with_rate = catching_up.clone();
    with_rate.links[0].slow_metrics_per_second = Some(200);
    let text = "slow, 200 metrics per second; catching up: 3,100,000 metrics waiting, ETA 12m";
    assert_problems(with_rate, &[&format!("Info link eu: {text} | {remedy}")]);
    assert_problems(
        catching_up,
        &[&format!("Info link eu: catching up: 3,100,000 metrics waiting, ETA 12m | {remedy}")],
    );

    let just_up = status_with_link("up", MINUTE_MS, "", graphite_next_hop());
    assert_problems(
        just_up,
        &[
            "Info link eu: backlog not shrinking yet: 3,100,000 metrics waiting, oldest 1m | Check again in a minute; an \
           ETA needs steady progress",
        ],
    );
}

/// The first problem of the node `edge`.
fn first_problem(status: NodeStatus) -> StatusProblem {
    diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), name: "edge".into(), ..status }).remove(0)
}

#[test]
fn a_replay_is_named_beside_the_backlog() {
    for (replay_lines, expected) in [
        (3_000_000, "down for 1h; 100,000 metrics waiting, and a replay of 3,000,000 metrics"),
        (3_100_000, "down for 1h; a replay of 3,100,000 metrics"),
    ] {
        let mut status = status_with_link("down", HOUR_MS, "closed", broker_next_hop());
        status.spool.links[0].replay_lines = Some(replay_lines);
        assert_eq!(first_problem(status).text, expected);
    }
}

#[test]
fn a_next_hop_is_not_blamed_for_what_a_proxy_or_a_tunnel_may_have_done() {
    use LinkErrorKind::{ClosedWithoutResponse, Other, Proxy, Unresponsive};

    let direct = broker_next_hop();
    let proxied = NextHopDetails { is_behind_proxy: true, ..broker_next_hop() };
    let local = next_hop(NextHopKind::Broker, "eu", "[::1]:61613");
    let broker = Component::broker("eu");
    let path = Component::path("edge", "eu");

    for (next_hop, state, kind, suspect, advice) in [
        (&direct, "down", Other, &broker, "Is the broker running"),
        (&direct, "down", Unresponsive, &broker, "may be hung"),
        (&direct, "stalled", Unresponsive, &broker, "alarm"),
        (&direct, "down", ClosedWithoutResponse, &path, "load balancer"),
        (&proxied, "down", Proxy, &path, "retries"),
        (&proxied, "down", Other, &path, "topology check"),
        (&proxied, "stalled", Unresponsive, &path, "Check the proxy"),
        (&local, "down", Other, &broker, "Is the broker running"),
        (&local, "down", ClosedWithoutResponse, &path, "tunnel"),
        (&local, "down", Unresponsive, &path, "stunnel"),
        (&local, "stalled", Unresponsive, &path, "stunnel"),
    ] {
        let problem =
            first_problem(with_error_kind(kind, status_with_link(state, HOUR_MS, "", next_hop.clone())));
        assert_eq!(&problem.component, suspect, "{state}, {kind:?}");
        assert!(problem.remedy.contains(advice), "{problem:?}");
    }
}

#[test]
fn a_broker_that_accepts_a_few_batches_per_connection_may_have_an_alarm() {
    for kind in [LinkErrorKind::Unresponsive, LinkErrorKind::Other] {
        let mut status =
            with_error_kind(kind, status_with_link("stalled", HOUR_MS, "reset", broker_next_hop()));
        status.links[0].trickles = true;
        assert!(first_problem(status).remedy.contains("`rabbitmq-diagnostics alarms`"), "{kind:?}");
    }
}

#[test]
fn a_silent_agent_may_be_down_and_its_countdown_names_the_limit() {
    for (limit, deadline, remedy) in [
        ("spool", "Spool full", "`max_size`"),
        ("max_size", "Backlog at its max_size", "`max_size`"),
        ("max_age", "Backlog at its max_age", "`max_age`"),
    ] {
        let problem_with = |full_seconds: u64| {
            let status = serde_json::json!({
                "complete": [{ "origin": "sa", "database": "g", "until_ms": NOW_MS - HOUR_MS, "state": "stalled" }],
                "estimates": [{ "node": "sa", "full_seconds": full_seconds, "limit": limit }],
            });
            first_problem(serde_json::from_value(status).unwrap())
        };

        assert_eq!(
            problem_with(7200).headline.unwrap(),
            format!("sa is cut off or down. {deadline} in about 2h if the agent is running")
        );
        let overrun = problem_with(0);
        assert_eq!(overrun.text.contains("full"), limit == "spool", "{overrun:?}");
        assert!(overrun.remedy.contains(remedy), "{overrun:?}");
    }
}

#[test]
fn a_replay_is_suggested_only_if_it_can_resend_something() {
    let first_ms = NOW_MS - 3 * HOUR_MS;
    let last_ms = NOW_MS - 2 * HOUR_MS;
    let suggests_replay = |status: &serde_json::Value, reach_hours: u64| {
        let status = NodeStatus {
            replay_reach: Duration::from_secs(reach_hours * SECONDS_PER_HOUR),
            ..serde_json::from_value(status.clone()).unwrap()
        };
        first_problem(status).remedy.contains("packetboat replay")
    };
    let restart_with_source = |state: &str| {
        serde_json::json!({
            "database_restarts": [{
                "link": "g", "server": "g:2003", "state": "unverified", "expects_replay": true, "replay": 1,
                "first_ms": first_ms, "last_ms": last_ms, "detected_ms": last_ms, "ended_ms": last_ms,
            }],
            "replays": [{
                "id": 1, "started_ms": last_ms, "first_ms": first_ms, "last_ms": last_ms, "failed_attempts": 0,
                "sources": [{ "agent": "us", "backlog": "eu", "state": state, "metrics": 1, "remaining": 0 }],
            }],
        })
    };

    let gap = serde_json::json!({ "carbon": [{ "gap": { "first_ms": first_ms, "last_ms": last_ms } }] });
    let no_counters = serde_json::json!({ "carbon": [{ "error": "no series" }] });
    for (status, expected) in [
        (gap, [false, false, true]),
        (no_counters, [false, true, true]),
        (restart_with_source("expired"), [false, false, true]),
        (restart_with_source("partial"), [false; 3]),
        (restart_with_source("unsupported"), [false; 3]),
    ] {
        assert_eq!([0, 1, 6].map(|hours| suggests_replay(&status, hours)), expected, "{status}");
    }
}

#[test]
fn a_growing_backlog_shows_both_rates_and_the_time_left() {
    let mut status = status_with_link("up", HOUR_MS, "", broker_next_hop());
    status.name = "us".to_owned();
    status.now_ms = WallTime(NOW_MS);
    status.links[0].confirmed_per_second = 1500.0;
    status.links[0].growth_per_second = 500.0;
    status.forecast.drain_seconds.insert("eu".to_owned(), 720);
    status.forecast.full_seconds = Some(26 * 3600);

    let [problem] = &diagnose_node(&status)[..] else {
        panic!("expected one problem");
    };
    assert_eq!(problem.severity, Severity::Warning);
    assert!(
        problem
            .text
            .ends_with("accepting 2,000 per second, but delivering 1,500"),
        "{problem:?}"
    );
    assert_eq!(problem.headline.as_deref(), Some("us is falling behind. Spool full in about 1d 2h"));
}

#[test]
fn a_best_effort_copy_that_is_down_is_only_a_warning() {
    let copy = NextHopDetails { is_copy: true, ..graphite_next_hop() };
    let status = status_with_link("down", HOUR_MS, "Connection refused", copy);

    let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
    let found: Vec<_> = problems
        .iter()
        .map(|problem| (problem.kind, problem.severity))
        .collect();
    assert_eq!(found, [(ProblemKind::CopyDown, Severity::Warning)]);
}

#[test]
fn a_consumer_with_a_slow_graphite_or_without_its_broker() {
    let mut slow = status_with_link("up", HOUR_MS, "", graphite_next_hop());
    slow.spool.links.clear();
    slow.links[0].next_hops.push(broker_next_hop());
    let mut disconnected = slow.clone();

    let mut late = slow.clone();
    late.links[0].late_seconds = Some(600);
    assert_problems(
        late,
        &["Warning link eu: behind: metrics are arriving 10m late | the bottleneck is carbon: \
             on carbon, check `top` and `iostat -x 5`"],
    );

    slow.links[0].oldest_in_flight_ms = Some(WallTime(NOW_MS - 12_000));
    assert_problems(
        slow,
        &["Warning link eu: slow: a batch has waited 12s for its receipt | the bottleneck is carbon: \
             on carbon, check `top` and `iostat -x 5`"],
    );

    disconnected.links[0].state = forwarder::LinkState::Down;
    disconnected.links[0].error_cause = Some(
        LinkErrorKind::Other.with_endpoint(&Endpoint { host: "mq.example.net".to_owned(), port: 61613 }),
    );
    disconnected.links[0].last_error = Some("cannot reach mq.example.net:61613".to_owned());
    assert_problems(
        disconnected,
        &["Critical link eu: down for 1h | cannot reach mq.example.net:61613. Is the broker running on \
           mq.example.net? Try `nc -vz mq.example.net 61613`"],
    );
}

#[test]
fn a_spool_that_fills_and_a_disk_that_is_nearly_full() {
    const GIB: u64 = 1 << 30;
    let spool = SpoolReport {
        used_bytes: 2 * GIB,
        limit_bytes: 4 * GIB,
        ..SpoolReport::default()
    };
    let filling = |disk_available_bytes, full_seconds| NodeStatus {
        spool: SpoolReport { disk_available_bytes, ..spool.clone() },
        forecast: SpoolForecastView { full_seconds, ..SpoolForecastView::default() },
        ..NodeStatus::default()
    };

    assert_problems(
        filling(Some(9 * GIB), Some(3 * SECONDS_PER_HOUR)),
        &["Critical spool: full in 3h; 2.0 GiB of 4.0 GiB used | fix the link that is behind, or raise the \
           spool's `max_size`"],
    );
    assert_problems(
        filling(Some(GIB / 2), Some(11 * SECONDS_PER_HOUR)),
        &[
            "Warning spool: full in 11h; the disk has only 512.0 MiB left | free up disk space (`df -h /spool`), \
             or lower the spool's `max_size`",
        ],
    );
    assert_problems(
        filling(Some(GIB / 8), None),
        &["Critical spool: the disk has only 128.0 MiB left, but the spool limit is 4.0 GiB | free up disk \
             space (`df -h /spool`), or lower the spool's `max_size`"],
    );
    assert_problems(filling(Some(9 * GIB), Some(13 * SECONDS_PER_HOUR)), &[]);
}

#[test]
fn a_full_spool_comes_before_all_but_losses() {
    let mut status = status_with_link("down", HOUR_MS, "closed", graphite_next_hop());
    status.spool.is_full = true;
    status.spool.limit_bytes = 1 << 30;

    let loss = LossEntry {
        site: None,
        link: "eu".to_owned(),
        reason: "spool_limit".to_owned(),
        began_ms: WallTime(NOW_MS - HOUR_MS),
        ended_ms: WallTime(NOW_MS),
        batches: 1,
        lines: 367_095,
        accepted_first_ms: WallTime(NOW_MS),
        accepted_last_ms: WallTime(NOW_MS + 7 * MINUTE_MS),
    };
    let older_loss = LossEntry { ended_ms: WallTime(NOW_MS - HOUR_MS), ..loss.clone() };
    status.losses = vec![loss, older_loss];

    let loss_text = "link eu: lost 367,095 metrics from 07:02 to 07:09 UTC (spool full, drop_oldest) | raise the spool's \
                `max_size`, and fix the link that is behind";
    assert_problems(
        status,
        &[
            &format!("Critical {loss_text}"),
            "Critical spool: full: producers are blocked, UDP metrics are lost | fix the link that is behind, or \
             raise the spool's `max_size` above 1.0 GiB",
            "Critical link eu: down for 1h; 3,100,000 metrics waiting | closed. Is carbon running? On carbon: \
             `systemctl status carbon-cache`",
            &format!("Warning {loss_text}"),
        ],
    );
}

#[test]
fn a_dead_agent_in_a_dmz() {
    let silent_peer = PeerView {
        last_sent_ms: None,
        is_indirect: false,
        is_excused: false,
        name: "dmz".to_owned(),
        last_seen_ms: WallTime(NOW_MS - 10 * MINUTE_MS),
        silent_since_ms: Some(WallTime(NOW_MS - 10 * MINUTE_MS)),
        backlog_metrics: Some(1234),
        backlog_oldest_ms: None,
    };
    let peers = vec![silent_peer];

    assert_problems(
        NodeStatus { peers: peers.clone(), ..NodeStatus::default() },
        &[
            "Critical node dmz: has sent nothing for 10m; last reported backlog: 1,234 metrics | on its host, run \
             `systemctl status packetboat@dmz` and `packetboat status`",
        ],
    );

    // A collecting agent reports the link instead.
    let source = next_hop(NextHopKind::Agent, "dmz", "dmz:61614");
    let mut status = status_with_link("down", 10 * MINUTE_MS, "closed", source);
    status.spool.links.clear();
    assert_problems(
        NodeStatus { peers, ..status },
        &[
            "Critical link eu: down for 10m; 1,234 metrics waiting | closed. Is the agent running? On dmz: \
             `systemctl status packetboat@dmz`",
            "node dmz follows from path from edge to dmz",
        ],
    );
}

#[test]
fn an_input_that_fell_quiet() {
    let input = |name: &str| InputActivityView {
        name: name.to_owned(),
        last_ms: WallTime(NOW_MS - 12 * MINUTE_MS),
        is_quiet: name != "stomp",
    };

    assert_problems(
        NodeStatus {
            inputs: ["stomp", "graphite", "node"].map(input).into(),
            ..NodeStatus::default()
        },
        &["Warning input graphite: no metrics for 12m | check that the producers are running and can reach \
             `listen.graphite`; `ss -tn` lists connections. If they stopped on purpose, list them in \
             `expected_senders.stopped`"],
    );
}

#[test]
fn a_stopped_udp_sender_is_named_before_and_after_its_input_falls_quiet() {
    let client = "10.0.0.7".to_owned();
    let input = "udp".to_owned();
    let since_ms = WallTime(NOW_MS - 12 * MINUTE_MS);
    let quiet = InputActivityView { name: input.clone(), last_ms: since_ms, is_quiet: true };
    let sender = AnomalousProducer {
        client,
        input,
        example: "load".to_owned(),
        since_ms,
        ahead_seconds: None,
    };

    let mut status = NodeStatus {
        now_ms: WallTime(NOW_MS),
        anomalous_producers: vec![sender],
        ..NodeStatus::default()
    };
    assert!(diagnose_node(&status)[0].remedy.contains("`listen.graphite`"));

    status.inputs.push(quiet);
    assert_eq!(diagnose_node(&status)[0].text, "no metrics for 12m; 10.0.0.7 stopped sending");
}

#[test]
fn clients_that_send_garbage_or_the_old_passcode() {
    let client = |client: &str, kind, reason: &str| ClientErrorView {
        counts_by_reason: Default::default(),
        queue_at: None,
        login: None,
        hint: None,
        client: client.to_owned(),
        kind,
        count: 1200,
        reason: reason.to_owned(),
        first_ms: WallTime(NOW_MS - HOUR_MS),
        last_ms: WallTime(NOW_MS),
    };

    let wrong_login = &AuthenticationError::InvalidCredentials.to_string();
    let throttled_login = &AuthenticationError::TooManyFailures { seconds: 3 }.to_string();
    let mut client_errors = vec![client("192.0.2.9", ClientErrorKind::Lines, "fields")];
    client_errors.push(client("metrics", ClientErrorKind::Samples, "name_too_long"));
    client_errors.push(client("192.0.2.8", ClientErrorKind::Sessions, throttled_login));
    client_errors
        .extend((1..5).map(|n| client(&format!("192.0.2.{n}"), ClientErrorKind::Sessions, wrong_login)));

    assert_problems(
        NodeStatus { client_errors, ..NodeStatus::default() },
        &[
            "Warning client 192.0.2.9: sending invalid lines: 1,200 rejected, reason fields | inspect them with \
             `packetboat spool dead-letters --dir /spool`; fix the sender",
            "Warning link metrics: carbon cannot store some metrics: 1,200, reason name_too_long | inspect them \
             with `packetboat spool dead-letters --dir /spool`",
            "Warning client 192.0.2.8, 192.0.2.1, 192.0.2.2 and 2 more: cannot log in: a total of 6,000 attempts | wrong \
             login or passcode: give the client the current passcode, or hash the one it uses with `packetboat \
             passcode`",
        ],
    );
}

#[test]
fn a_certificate_that_expires_soon() {
    let certificate = |days: i64, is_stale| CertificateView {
        file: "/tls/eu.pem".to_owned(),
        expiry_seconds: Some(days * 24 * 3600),
        is_stale,
    };
    let certificates =
        vec![certificate(90, false), certificate(90, true), certificate(13, false), certificate(-1, false)];

    let renew = "replace the certificate; no restart is needed";
    assert_problems(
        NodeStatus { certificates, ..NodeStatus::default() },
        &[
            &format!("Critical certificate /tls/eu.pem: expired 1d ago | {renew}"),
            "Warning certificate /tls/eu.pem: changed on disk but cannot be loaded | run `journalctl -u \
             packetboat@edge -g certificate` to see the error",
            &format!("Warning certificate /tls/eu.pem: expires in 13d | {renew}"),
        ],
    );
}

#[test]
fn a_backlog_that_could_go_to_several_links_lists_them() {
    let backlog = BatchTotals { lines: 7, ..BatchTotals::default() };
    let remedy = Some("move --to LINK".to_owned());
    let move_targets = vec!["billing".into(), "graphite".into()];
    let links = vec![SpoolLinkReport { backlog, remedy, move_targets, ..link_report("old") }];

    assert_problems(
        NodeStatus {
            spool: SpoolReport { links, ..SpoolReport::default() },
            ..NodeStatus::default()
        },
        &[
            "Warning link old: 7 metrics waiting, but the link is no longer in the topology | to send them over \
             another link, replace LINK with billing or graphite and run `move --to LINK`",
        ],
    );
}

#[test]
fn backlogs_that_no_link_carries() {
    let backlog = BatchTotals { lines: 7, ..BatchTotals::default() };
    let oldest_ms = Some(WallTime(NOW_MS - HOUR_MS));
    let move_command = "packetboat spool move --dir /spool --from old --to eu".to_owned();
    let links = vec![
        SpoolLinkReport {
            backlog,
            oldest_ms,
            remedy: Some(move_command),
            ..link_report("old")
        },
        SpoolLinkReport {
            backlog,
            oldest_ms,
            waiting_since_ms: oldest_ms,
            is_configured: true,
            ..link_report("subscribers:/queue/graphite")
        },
        SpoolLinkReport {
            set_aside: backlog,
            is_configured: true,
            ..link_report("hub")
        },
    ];

    assert_problems(
        NodeStatus {
            spool: SpoolReport { links, ..SpoolReport::default() },
            ..NodeStatus::default()
        },
        &[
            "Warning link old: 7 metrics waiting, but the link is no longer in the topology | to send them over \
             another link, run `packetboat spool move --dir /spool --from old --to eu`",
            "Warning queue /queue/graphite: not being consumed: 7 metrics waiting, oldest 1h | start the \
             collecting node, or add a `forward` link to this agent",
            "Warning link hub: 7 metrics set aside: the next hop rejected all or part of their batches | check \
             the log for the cause, fix it, then run `packetboat spool retry --dir /spool --link hub`",
        ],
    );
}

#[test]
fn subscribers_that_cannot_keep_up() {
    let mut status = status_with_link("up", HOUR_MS, "", broker_next_hop());
    status.links.clear();
    let name = "subscribers:/queue/graphite".to_owned();
    status.spool.links[0].name = name.clone();
    status.spool.links[0].confirmed_ms = Some(WallTime(NOW_MS));

    assert_problems(
        status.clone(),
        &[
            "Warning queue /queue/graphite: subscribers are not keeping up: 3,100,000 metrics waiting, oldest 1h \
             | run `packetboat status` on the collecting node, and check its `max_rate`",
        ],
    );

    status.forecast.drain_seconds.insert(name, 60);
    assert_problems(status, &[]);
}

fn loss_ending_at(ended_ms: i64) -> LossEntry {
    LossEntry {
        site: None,
        link: "eu".to_owned(),
        reason: "set_aside_limit".to_owned(),
        began_ms: WallTime(NOW_MS - 5 * HOUR_MS),
        ended_ms: WallTime(ended_ms),
        batches: 1,
        lines: 7,
        accepted_first_ms: WallTime(0),
        accepted_last_ms: WallTime(0),
    }
}

#[test]
fn a_live_outage_comes_before_an_old_loss_and_a_later_expiry() {
    let order = |outage_ms, loss_ended_ms| {
        let mut status = status_with_link("down", outage_ms, "closed", broker_next_hop());
        status.losses = vec![loss_ending_at(loss_ended_ms)];
        let expiry_seconds = Some(4 * 24 * 3600);
        status.certificates = vec![CertificateView { file: "a.pem".into(), expiry_seconds, is_stale: false }];

        let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status });
        problems
            .iter()
            .map(|problem| problem.text[..4].to_owned())
            .collect::<Vec<_>>()
    };

    assert_eq!(order(MINUTE_MS, NOW_MS - HOUR_MS), ["down", "expi", "lost"]);
    assert_eq!(order(6 * HOUR_MS, NOW_MS - 5 * MINUTE_MS), ["down", "lost", "expi"]);
    assert_eq!(order(3 * MINUTE_MS, NOW_MS), ["lost", "down", "expi"], "this loss is ongoing");
}

#[test]
fn the_newer_of_two_outages_comes_first() {
    let mut status = status_with_link("down", HOUR_MS, "closed", broker_next_hop());
    let newer_link = LinkStatusView {
        name: "us".to_owned(),
        since_ms: WallTime(NOW_MS - 5 * MINUTE_MS),
        ..status.links[0].clone()
    };
    status.links.push(newer_link);

    assert_eq!(
        diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status })[0]
            .subject
            .to_string(),
        "link us"
    );
}

#[test]
fn a_rejected_site_is_not_blamed_on_the_future_sample_of_another() {
    let mut status = status_with_link("up", HOUR_MS, "", broker_next_hop());
    status.spool.links[0].oldest_ms = None;
    for (site, reason) in [("sa", "in_future"), ("us", "too_old")] {
        status.spool.links[0].set_aside.lines += 1;
        status.spool.links[0].rejections.push(RejectedSamplesSummary {
            site: site.into(),
            reason: reason.into(),
            lines: 1,
            ..Default::default()
        });
    }
    status.watermarks = vec![WatermarkView {
        origin: "us".into(),
        blocked_at: Some("edge".into()),
        state: SiteWatermarkStatus::Stalled,
        is_set_aside: true,
        ..Default::default()
    }];

    let problems = diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), name: "edge".into(), ..status });
    let severity_of = |kind| problems.iter().find(|problem| problem.kind == kind).unwrap().severity;
    assert_eq!(severity_of(ProblemKind::SamplesInFuture), Severity::Warning);
    assert_eq!(severity_of(ProblemKind::SiteSetAside), Severity::Critical);
}

#[test]
fn commands_quote_a_directory_with_a_space() {
    let mut status = status_with_link("up", HOUR_MS, "", broker_next_hop());
    status.spool.links[0].oldest_ms = None;
    status.spool.links[0].set_aside.lines = 3;
    status.spool.limit_bytes = 1 << 30;
    status.spool.disk_available_bytes = Some(1 << 20);
    status.losses = vec![loss_ending_at(NOW_MS)];

    let problems = diagnose_node(&NodeStatus {
        now_ms: WallTime(NOW_MS),
        spool_dir: "/my spool".into(),
        ..status
    });
    assert_eq!(problems.len(), 3);
    assert!(problems.iter().all(|problem| problem.remedy.contains(" '/my spool'")), "{problems:?}");
}

#[test]
fn an_expired_certificate_is_one_problem() {
    let mut status = status_with_link(
        "down",
        HOUR_MS,
        "it refuses",
        NextHopDetails {
            client_certificate_file: Some("/c.pem".into()),
            ..broker_next_hop()
        },
    );
    status.certificates = vec![CertificateView {
        file: "/c.pem".to_owned(),
        expiry_seconds: Some(-3600),
        is_stale: false,
    }];

    let since = WallTime(NOW_MS - HOUR_MS);
    status.peers = vec![PeerView {
        last_sent_ms: None,
        is_indirect: false,
        is_excused: false,
        name: "dmz".to_owned(),
        last_seen_ms: since,
        silent_since_ms: Some(since),
        backlog_metrics: None,
        backlog_oldest_ms: None,
    }];
    status.client_errors = vec![ClientErrorView {
        counts_by_reason: Default::default(),
        queue_at: None,
        login: None,
        client: "192.0.2.7".to_owned(),
        kind: ClientErrorKind::Sessions,
        count: 9,
        reason: "it rejected our certificate /c.pem".to_owned(),
        hint: None,
        first_ms: since,
        last_ms: WallTime(NOW_MS),
    }];

    assert_problems(
        status,
        &[
            "Critical certificate /c.pem: expired 1h ago | replace the certificate; no restart is needed",
            "link eu follows from node edge",
            "node dmz follows from node edge",
            "client 192.0.2.7 follows from node edge",
        ],
    );
}

#[test]
fn the_remedy_for_a_slow_plain_link_suggests_compression() {
    let remedy = |is_uncompressed| {
        let status =
            status_with_link("up", HOUR_MS, "", NextHopDetails { is_uncompressed, ..broker_next_hop() });
        diagnose_node(&NodeStatus { now_ms: WallTime(NOW_MS), ..status })
            .swap_remove(0)
            .remedy
    };

    assert!(remedy(true).contains("`encoding: columnar`"));
    assert!(!remedy(false).contains("`encoding: columnar`"));
}

#[test]
fn producers_that_have_stopped_or_have_skewed_timestamps() {
    let producer = |client: &str, minutes: i64, ahead_seconds| AnomalousProducer {
        client: client.to_owned(),
        input: "graphite".to_owned(),
        example: format!("{client}.load"),
        since_ms: WallTime(NOW_MS - minutes * MINUTE_MS),
        ahead_seconds,
    };
    let anomalous_producers = vec![
        producer("a", 2, Some(7199)),
        producer("e", 3, Some(-7200)),
        producer("f", 4, Some(-3600)),
        producer("b", 6, None),
        producer("c", 9, None),
        producer("d", 120, None),
    ];

    let problems = diagnose_node(&NodeStatus {
        now_ms: WallTime(NOW_MS),
        anomalous_producers,
        ..NodeStatus::default()
    });

    let expected = [
        "warning client a: timestamps are 2h ahead of this host's clock (example: a.load)",
        "warning client e, f: timestamps are at least 1h behind this host's clock (example from e: e.load)",
        "warning client b, c: stopped sending: no metrics for at least 6m (example from b: b.load)",
        "info client d: stopped sending: no metrics for 2h (example: d.load)",
    ];
    let lines: Vec<_> = problems
        .iter()
        .map(|problem| format!("{} {}: {}", problem.severity, problem.subject, problem.text))
        .collect();
    assert_eq!(lines, expected);
}

#[test]
fn full_cardinality_tracking_is_a_warning_even_without_clients() {
    let mut status = NodeStatus::default();
    status.series.is_full = true;

    let severities: Vec<_> = diagnose_node(&status)
        .iter()
        .map(|problem| problem.severity)
        .collect();
    assert_eq!(severities, [Severity::Warning]);
}
