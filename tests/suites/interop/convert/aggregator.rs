//! Migrates an aggregating relay by following the instructions in the conversion notes.

use std::time::Duration;

use tests::mocks::graphite::Sink;
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::carbon::relay::{Relay, send};
use tests::wait::{until, when};

use super::{command, convert, report, start};

const LIMIT: Duration = Duration::from_secs(120);

#[test]
fn sums_outlast_an_outage_of_graphite_and_a_crash_of_the_agent() {
    let scratch = Scratch::new("aggregator");
    let http = Port::free();
    let port = Port::free();
    let sink = Sink::alone();

    let cluster = format!("cluster store forward {};", sink.address());
    let old_config = format!(
        r"{cluster}
aggregate ^web\.[^.]+\.(hits)$ every 1 seconds expire after 10 seconds timestamp at start of bucket
    compute sum write to all.\1 send to store;
match ^web\. send to store stop;"
    );
    let output = convert(&scratch.write("old.conf", &old_config), &[]);
    assert_eq!(output.status.code(), Some(1));

    let on_free_port = |text: &str| text.replace("127.0.0.1:12003", &port.address().to_string());
    let notes = report(&output);
    let advice = notes.split_once("old.conf:1: check: replace this statement with `").unwrap().1;

    sink.proxy().leave();
    let mut agent = start(&on_free_port(&String::from_utf8(output.stdout).unwrap()), &http, &scratch);
    let new_cluster = on_free_port(advice.split('`').next().unwrap());
    let relay = Relay::c(&old_config.replace(&cluster, &new_cluster), "");

    let now = now_seconds();
    let hits: String = (1..=100).map(|host| format!("web.h{host}.hits {host} {now}\n")).collect();
    send(relay.address(), &hits);

    let spool = scratch.path().join("edge");
    until(LIMIT, "the sum in the spool", || {
        let export = command(&["spool", "export", "--dir", spool.to_str().unwrap()]);
        let lines = String::from_utf8_lossy(&export.stdout);
        when(lines.contains("all.hits 5050"), format!("{lines}{}", report(&export)))
    });

    drop(relay);
    agent.kill();
    sink.proxy().restore();
    agent.restart();

    until(LIMIT, "all points", || when(sink.ledger().confirmed_count() == 101, sink.ledger().lines()));
    assert!(sink.ledger().has_metric("all.hits"));
    assert_eq!(sink.ledger().lines(), 101);
}
