//! Migrates an aggregating relay by following the instructions in the conversion notes.

use std::time::Duration;

use tests::mocks::graphite::MockGraphite;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::carbon::relay::{CarbonRelayProcess, send_and_wait_for_close};
use tests::wait::{ok_if, poll_until};

use super::{run_convert, run_packetboat, start_converted_agent, stderr_text};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

#[test]
fn sums_outlast_an_outage_of_graphite_and_a_crash_of_the_agent() {
    let scratch = ScratchDir::new("aggregator");
    let http = TestPort::reserve();
    let port = TestPort::reserve();
    let sink = MockGraphite::standalone();

    let cluster = format!("cluster store forward {};", sink.address());
    let old_config = format!(
        r"{cluster}
aggregate ^web\.[^.]+\.(hits)$ every 1 seconds expire after 10 seconds timestamp at start of bucket
    compute sum write to all.\1 send to store;
match ^web\. send to store stop;"
    );
    let output = run_convert(&scratch.write("old.conf", &old_config), &[]);
    assert_eq!(output.status.code(), Some(1));

    let on_free_port = |text: &str| text.replace("127.0.0.1:12003", &port.address().to_string());
    let notes = stderr_text(&output);
    let advice = notes
        .split_once("old.conf:1: check: replace this statement with `")
        .unwrap()
        .1;

    sink.proxy().go_offline();
    let mut agent =
        start_converted_agent(&on_free_port(&String::from_utf8(output.stdout).unwrap()), &http, &scratch);
    let new_cluster = on_free_port(advice.split('`').next().unwrap());
    let relay = CarbonRelayProcess::start_carbon_c_relay(&old_config.replace(&cluster, &new_cluster), "");

    let now = now_seconds();
    let hits: String = (1..=100)
        .map(|host| format!("web.h{host}.hits {host} {now}\n"))
        .collect();
    send_and_wait_for_close(relay.address(), &hits);

    let spool = scratch.path().join("edge");
    poll_until(WAIT_TIMEOUT, "the sum in the spool", || {
        let export = run_packetboat(&["spool", "export", "--dir", spool.to_str().unwrap()]);
        let lines = String::from_utf8_lossy(&export.stdout);
        ok_if(lines.contains("all.hits 5050"), format!("{lines}{}", stderr_text(&export)))
    });

    drop(relay);
    agent.kill();
    sink.proxy().restore();
    agent.restart();

    poll_until(WAIT_TIMEOUT, "all points", || {
        ok_if(sink.ledger().confirmed_count() == 101, sink.ledger().line_count())
    });
    assert!(sink.ledger().has_metric("all.hits"));
    assert_eq!(sink.ledger().line_count(), 101);
}
