//! An agent writes to Mimir with default settings.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::json;
use tests::deployment::node::{NodeFixture, drained};
use tests::mocks::mimir::Mimir;
use tests::packetboat::{self, Packetboat};
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

/// Starts an agent with a link to `mimir`.
fn agent(mimir: &Mimir, scratch: &Scratch, agent: &NodeFixture) -> Packetboat {
    let forward =
        format!("forward: {{ name: mimir, to: \"prometheus+http://{}/api/v1/push\" }}", mimir.address());
    let text = format!("mesh: test\nself_metrics: off\nagents:\n{}", agent.entry(scratch, &[&forward]));
    agent.start(&scratch.write("topology.yaml", &text), scratch)
}

/// Sends the lines, and waits until they are on disk.
fn send(address: SocketAddr, lines: impl Iterator<Item = String>) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(lines.collect::<String>().as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}

fn refused(agent: &Packetboat) -> f64 {
    agent.metrics().sum("packetboat_rejected_metrics_total").unwrap_or(0.0)
}

#[test]
fn every_dotted_name_arrives() {
    let scratch = Scratch::new("dotted");
    let edge = NodeFixture::new("edge");
    let mimir = Mimir::start(usize::MAX);
    let agent = agent(&mimir, &scratch, &edge);

    let time = now_seconds();
    for second in 0..3 {
        let line = |number| format!("mail.queue{number}.too-old {number} {}\n", time + second);
        send(edge.graphite(), (0..2000).map(line));
    }
    drained(&agent, "mimir");

    let samples = mimir.samples();
    assert_eq!(
        (samples.len(), samples.values().map(|series_samples| series_samples.len()).sum()),
        (2000, 6000_usize)
    );
    assert!(samples.contains_key("mail_queue7_too_old"));
    assert_eq!(refused(&agent), 0.0);
}

/// New series wait while existing series are delivered. All series arrive once the limit is raised.
#[test]
fn a_limit_of_series_holds_up_only_new_series() {
    let scratch = Scratch::new("series");
    let edge = NodeFixture::new("edge");
    let mimir = Mimir::start(500);
    let agent = agent(&mimir, &scratch, &edge);

    let time = now_seconds();
    let old_lines = |second: i64| (0..500).map(move |number| format!("old{number} 1 {}\n", time + second));
    send(edge.graphite(), old_lines(0));
    drained(&agent, "mimir");

    for second in 1..21 {
        let new_line = format!("new{second} 1 {time}\n");
        send(edge.graphite(), old_lines(second).chain([new_line]));
    }
    until(LIMIT, "every sample of the old series", || {
        let samples: usize = mimir.samples().values().map(|samples| samples.len()).sum();
        when(samples == 500 * 21, samples)
    });

    mimir.set_series_max(usize::MAX);
    let spool = scratch.path().join("edge");
    let spool = spool.to_str().unwrap();
    until(LIMIT, "the new series", || {
        let retry_output = packetboat::command(&["spool", "retry", "--dir", spool, "--link", "mimir"]);
        let series = mimir.samples().len();
        when(series == 520, format!("{series}; {}", String::from_utf8_lossy(&retry_output.stderr)))
    });
    assert_eq!(refused(&agent), 0.0);
}

/// Mimir reports only the series limit, and not the out-of-order samples in the same request.
#[test]
fn a_fault_that_the_answer_hides_does_not_count_as_delivered() {
    let scratch = Scratch::new("faults");
    let edge = NodeFixture::new("edge");
    let mimir = Mimir::start(100);
    let agent = agent(&mimir, &scratch, &edge);

    let time = now_seconds();
    let scrape = |name: &'static str, series: usize, second: i64| {
        (0..series).map(move |number| format!("{name}{number} 1 {}\n", time + second))
    };
    send(edge.graphite(), scrape("old", 100, 0));
    drained(&agent, "mimir");

    let later_lines = (1..3).flat_map(|second| scrape("old", 100, second).chain(scrape("new", 1, second)));
    send(edge.graphite(), scrape("old", 5, -5).chain(later_lines));

    let [delivered, aside] = until(LIMIT, "an answer for each sample", || {
        let link = agent.status()["spool"]["links"][0].clone();
        let lines = ["delivered", "aside"].map(|state| link[state]["lines"].as_u64().unwrap());
        when(lines[0] + lines[1] == 307, link).map(|()| lines)
    });
    let stored_samples: usize = mimir.samples().values().map(|samples| samples.len()).sum();
    assert_eq!(stored_samples, 300);
    assert_eq!(delivered, 300);
    assert_eq!(aside, 7);
}

/// OTLP is written over remote write 2.0, where Mimir reports rejected samples as written.
#[test]
fn rejected_samples_are_set_aside_whatever_mimir_counts() {
    let scratch = Scratch::new("count");
    let edge = NodeFixture::new("edge");
    let mimir = Mimir::start(usize::MAX);
    let otlp = Port::free();
    let forward =
        format!("forward: {{ name: mimir, to: 'prometheus+http://{}/api/v1/push' }}", mimir.address());
    let entry = edge
        .entry(&scratch, &[&forward])
        .replace("listen: {", &format!("listen: {{ otlp: '{}',", otlp.address()));
    let text = format!("mesh: test\nself_metrics: off\nagents:\n{entry}");
    let agent = edge.start(&scratch.write("topology.yaml", &text), &scratch);

    let now = now_seconds();
    for time in [now, now - 20, now - 10] {
        let point = json!({ "timeUnixNano": time * 1_000_000_000, "asDouble": 1.0 });
        let metric = |number| json!({ "name": format!("m{number}"), "gauge": { "dataPoints": [point] } });
        let metrics: Vec<_> = (0..600).map(metric).collect();
        let scope = json!({ "metrics": metrics });
        let body = json!({ "resourceMetrics": [{ "scopeMetrics": [scope] }] }).to_string();

        let post = ureq::post(format!("http://{}/v1/metrics", otlp.address()));
        post.content_type("application/json").send(body).unwrap();
        drained(&agent, "mimir");
    }

    let link = &agent.status()["spool"]["links"][0];
    assert_eq!(mimir.samples().values().map(|samples| samples.len()).sum::<usize>(), 600);
    assert_eq!(["delivered", "aside"].map(|state| link[state]["lines"].as_u64()), [Some(600), Some(1200)]);
}
