//! An agent writes to Mimir with default settings.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::json;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::mocks::mimir::MockMimir;
use tests::packetboat::{self, PacketboatProcess};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent setting for a link to `mimir`.
fn forward_to_mimir(mimir: &MockMimir) -> String {
    format!("forward: {{ name: mimir, to: 'prometheus+http://{}/api/v1/push' }}", mimir.address())
}

/// Sends the lines, and waits until they are on disk.
fn send_lines(address: SocketAddr, lines: impl Iterator<Item = String>) {
    tests::clients::load::send_lines(address, &lines.collect::<String>());
}

fn rejected_metric_count(agent: &PacketboatProcess) -> f64 {
    agent
        .metrics()
        .sum("packetboat_rejected_metrics_total")
        .unwrap_or(0.0)
}

#[test]
fn every_dotted_name_arrives() {
    let deployment = Deployment::new("dotted", &["edge"]);
    let edge = deployment.node("edge");
    let mimir = MockMimir::start(usize::MAX);
    let agent = deployment.start_sole_agent("edge", &[&forward_to_mimir(&mimir)]);

    let time = now_seconds();
    for second in 0..3 {
        let line = |number| format!("mail.queue{number}.too-old {number} {}\n", time + second);
        send_lines(edge.graphite_address(), (0..2000).map(line));
    }
    wait_for_empty_backlog(&agent, "mimir");

    let samples = mimir.samples();
    assert_eq!(
        (samples.len(), samples.values().map(|series_samples| series_samples.len()).sum()),
        (2000, 6000_usize)
    );
    assert!(samples.contains_key("mail_queue7_too_old"));
    assert_eq!(rejected_metric_count(&agent), 0.0);
}

/// New series wait while existing series are delivered. All series arrive once the limit is raised.
#[test]
fn a_limit_of_series_holds_up_only_new_series() {
    let deployment = Deployment::new("series", &["edge"]);
    let edge = deployment.node("edge");
    let mimir = MockMimir::start(500);
    let agent = deployment.start_sole_agent("edge", &[&forward_to_mimir(&mimir)]);

    let time = now_seconds();
    let old_lines = |second: i64| (0..500).map(move |number| format!("old{number} 1 {}\n", time + second));
    send_lines(edge.graphite_address(), old_lines(0));
    wait_for_empty_backlog(&agent, "mimir");

    for second in 1..21 {
        let new_line = format!("new{second} 1 {time}\n");
        send_lines(edge.graphite_address(), old_lines(second).chain([new_line]));
    }
    poll_until(TEST_TIMEOUT, "every sample of the old series", || {
        let samples: usize = mimir.samples().values().map(|samples| samples.len()).sum();
        ok_if(samples == 500 * 21, samples)
    });

    mimir.set_max_series(usize::MAX);
    let spool = deployment.path("edge");
    let spool = spool.to_str().unwrap();
    poll_until(TEST_TIMEOUT, "the new series", || {
        let retry_output = packetboat::run_packetboat(&["spool", "retry", "--dir", spool, "--link", "mimir"]);
        let series = mimir.samples().len();
        ok_if(series == 520, format!("{series}; {}", String::from_utf8_lossy(&retry_output.stderr)))
    });
    assert_eq!(rejected_metric_count(&agent), 0.0);
}

/// Mimir reports only the series limit, and not the out-of-order samples in the same request.
#[test]
fn a_rejection_that_the_response_hides_does_not_count_as_delivered() {
    let deployment = Deployment::new("faults", &["edge"]);
    let edge = deployment.node("edge");
    let mimir = MockMimir::start(100);
    let agent = deployment.start_sole_agent("edge", &[&forward_to_mimir(&mimir)]);

    let time = now_seconds();
    let scrape = |name: &'static str, series: usize, second: i64| {
        (0..series).map(move |number| format!("{name}{number} 1 {}\n", time + second))
    };
    send_lines(edge.graphite_address(), scrape("old", 100, 0));
    wait_for_empty_backlog(&agent, "mimir");

    let later_lines = (1..3).flat_map(|second| scrape("old", 100, second).chain(scrape("new", 1, second)));
    send_lines(edge.graphite_address(), scrape("old", 5, -5).chain(later_lines));

    let [delivered, aside] = poll_until(TEST_TIMEOUT, "an answer for each sample", || {
        let link = agent.status()["spool"]["links"][0].clone();
        let lines = ["delivered", "aside"].map(|state| link[state]["lines"].as_u64().unwrap());
        ok_if(lines[0] + lines[1] == 307, link).map(|()| lines)
    });
    let stored_samples: usize = mimir.samples().values().map(|samples| samples.len()).sum();
    assert_eq!(stored_samples, 300);
    assert_eq!(delivered, 300);
    assert_eq!(aside, 7);
}

/// OTLP is written over remote write 2.0, where Mimir reports rejected samples as written.
#[test]
fn rejected_samples_are_set_aside_whatever_mimir_counts() {
    let deployment = Deployment::new("count", &["edge"]);
    let mimir = MockMimir::start(usize::MAX);
    let otlp = TestPort::reserve();
    let entry = deployment.agent_entry("edge").listen("otlp", otlp.address());
    let topology = deployment
        .topology()
        .custom_agent(&entry, &[&forward_to_mimir(&mimir)])
        .write();
    let agent = deployment.start_agent("edge", &topology);

    let now = now_seconds();
    for time in [now, now - 20, now - 10] {
        let point = json!({ "timeUnixNano": time * 1_000_000_000, "asDouble": 1.0 });
        let metric = |number| json!({ "name": format!("m{number}"), "gauge": { "dataPoints": [point] } });
        let metrics: Vec<_> = (0..600).map(metric).collect();
        let scope = json!({ "metrics": metrics });
        let body = json!({ "resourceMetrics": [{ "scopeMetrics": [scope] }] }).to_string();

        let post = ureq::post(format!("http://{}/v1/metrics", otlp.address()));
        post.content_type("application/json").send(body).unwrap();
        wait_for_empty_backlog(&agent, "mimir");
    }

    let link = &agent.status()["spool"]["links"][0];
    assert_eq!(mimir.samples().values().map(|samples| samples.len()).sum::<usize>(), 600);
    assert_eq!(["delivered", "aside"].map(|state| link[state]["lines"].as_u64()), [Some(600), Some(1200)]);
}
