//! Problems that are easy to overlook or to blame on the wrong component. The status and the log must report each
//! problem with its remedy.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::{TestPoints, now_seconds};
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn query_status(http: SocketAddr) -> String {
    String::from_utf8(run_packetboat(&["status", "--url", &http.to_string()]).stdout).unwrap()
}

/// Calls `meanwhile` repeatedly until both the status and the log of `node` contain all `texts`.
fn wait_for_status_and_log(
    node: &PacketboatProcess,
    http: SocketAddr,
    texts: &[&str],
    mut meanwhile: impl FnMut(),
) {
    poll_until(WAIT_TIMEOUT, texts[0], || {
        meanwhile();
        let status = query_status(http);
        let log = node.log();
        ok_if(texts.iter().all(|text| status.contains(text) && log.contains(text)), status + &log)
    });
}

#[test]
fn clock_skew_is_reported_by_the_next_agent_and_behind_a_broker() {
    let deployment = Deployment::new("clocks", &["hub", "us", "dmz", "asia", "eu"]);
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sink = MockGraphite::standalone();
    let topology = deployment
        .topology()
        .with_self_metrics()
        .queue(&unique_queue("clocks"))
        .broker("mq", broker.address(), &[])
        .agent("hub", &["collect: dmz", "forward: { to: mq }"])
        .agent("us", &["forward: { to: hub }"])
        .agent("dmz", &[])
        .agent("asia", &["forward: { to: mq }"])
        .consumer("eu", "mq", &[&graphite_output(sink.address())])
        .write();

    let slow_clock = [
        "env",
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME=-2h",
    ];
    let mut hub = deployment.spawn_agent("hub", &topology, &slow_clock);
    hub.wait_until_ready();
    let _others = ["us", "dmz", "asia"].map(|name| deployment.start_agent(name, &topology));
    let consumer = deployment.start_consumer("eu", &topology);

    let points = TestPoints::new("clocks", 1, 1);
    let send = || {
        for name in ["hub", "us", "dmz", "asia"] {
            send_plaintext(deployment.node(name).graphite_address(), &points, 0..1).unwrap();
        }
    };
    wait_for_status_and_log(
        &consumer,
        deployment.node("eu").http_address(),
        &["node hub: its clock is 2h behind this host's", "On its host, run"],
        send,
    );
    poll_until(WAIT_TIMEOUT, "the hub blames itself", || {
        send();
        let status = query_status(deployment.node("hub").http_address());
        ok_if(status.contains("clock: this host is 2h behind dmz, us"), status)
    });

    let ahead = consumer
        .metrics()
        .get("packetboat_node_clock_ahead_seconds{node=\"hub\"}")
        .unwrap();
    assert!((-7300.0..=-7200.0).contains(&ahead), "{ahead}");
}

#[test]
fn a_rejected_reload_shows_until_the_file_is_fixed() {
    let deployment = Deployment::new("refused-reload", &["a"]);
    let fixture = deployment.node("a");
    let write = |keys: &[&str]| deployment.topology().with_self_metrics().agent("a", keys).write();
    let mut agent = deployment.start_agent("a", &write(&[]));

    write(&["forward: { to: nobody }"]);
    agent.signal(Signal::HUP);
    wait_for_status_and_log(
        &agent,
        fixture.http_address(),
        &["topology: reload rejected", "nobody", "systemctl reload packetboat@a"],
        || {},
    );

    write(&[]);
    agent.signal(Signal::HUP);
    poll_until(WAIT_TIMEOUT, "a clean status", || {
        ok_if(query_status(fixture.http_address()).contains("no problems"), "a problem")
    });
}

#[test]
fn a_missing_hash_file_is_not_blamed_on_the_client() {
    let deployment = Deployment::new("hash-file", &["a"]);
    let stomp = deployment.node("a").stomp_address();
    let http = deployment.node("a").http_address();

    let entry = deployment.http_only_entry("a").listen("stomp", stomp);
    let hash_file = deployment.path("web.hash");
    let users = format!("users: {{ web: {{ passcode_hash_file: {} }} }}", hash_file.display());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .custom_agent(&entry, &[&users])
        .write();
    let agent = deployment.start_agent("a", &topology);
    wait_for_status_and_log(&agent, http, &["user web: cannot log in", "web.hash cannot be read"], || {});

    assert!(StompConnection::connect(stomp, &[("login", "web"), ("passcode", "right")]).is_err());
    wait_for_status_and_log(&agent, http, &["it may be logging in as web"], || {});
    assert!(!query_status(http).contains("give the client the current passcode"));
}

/// Checks the name length limits against a real carbon.
#[test]
fn names_that_carbon_cannot_store_are_named() {
    let deployment = Deployment::new("long-names", &["a"]);
    let fixture = deployment.node("a");
    let carbon = CarbonCache::start();
    let forward = forward_to_graphite("graphite", carbon.address());
    let agent = deployment.start_sole_agent("a", &[&forward]);

    let part = |bytes| "x".repeat(bytes);
    let too_long_names = [format!("a.{}.b", part(256)), format!("b.{}", part(252))];
    let valid_names = [format!("c.{}.b", part(255)), format!("d.{}", part(251))];
    let lines: String = too_long_names
        .iter()
        .chain(&valid_names)
        .map(|name| format!("{name} 1 {}\n", now_seconds()))
        .collect();
    StompConnection::connect(fixture.stomp_address(), &[])
        .unwrap()
        .send("/queue/graphite", lines.as_bytes())
        .unwrap();
    wait_for_status_and_log(
        &agent,
        fixture.http_address(),
        &["reason name_too_long", "255 bytes between two dots"],
        || {},
    );

    let file = |name: &String| {
        carbon
            .storage_dir()
            .join("whisper")
            .join(name.replace('.', "/") + ".wsp")
    };
    poll_until(WAIT_TIMEOUT, "the files of carbon", || {
        ok_if(valid_names.iter().all(|name| file(name).exists()), carbon.log())
    });
    poll_until(WAIT_TIMEOUT, "the errors of carbon", || {
        ok_if(carbon.log().matches("File name too long").count() >= 2, carbon.log())
    });

    let dead_letters =
        run_packetboat(&["spool", "dead-letters", "--dir", &deployment.path("a").display().to_string()])
            .stdout;
    let dead_letters = String::from_utf8(dead_letters).unwrap();
    assert!(
        too_long_names.iter().all(|name| dead_letters.contains(name))
            && !valid_names.iter().any(|name| dead_letters.contains(name)),
        "{dead_letters}"
    );
}

#[test]
fn the_largest_producer_comes_first() {
    let deployment = Deployment::new("producers", &["a"]);
    let fixture = deployment.node("a");
    let topology = deployment.topology().with_self_metrics().agent("a", &[]).write();
    let _agent = deployment.start_agent("a", &topology);

    StompConnection::connect(fixture.stomp_address(), &[])
        .unwrap()
        .send("/queue/graphite", "small 1\n".repeat(100).as_bytes())
        .unwrap();
    send_plaintext(fixture.graphite_address(), &TestPoints::new("large", 10, 900), 0..900).unwrap();

    let status = query_status(fixture.http_address());
    let rows = status
        .lines()
        .skip_while(|line| !line.starts_with("SENDS MOST"))
        .skip(1)
        .take(2);
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(
        [rows[0][0], rows[0][1], rows[0][3], rows[1][3], rows[1][4]],
        ["127.0.0.1", "graphite", "90%", "10%", "small"]
    );
}
