//! Problems that are easy to overlook or to blame on the wrong component. The status and the log must report each
//! problem with its remedy.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::node::NodeFixture;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::{TestPoints, now_seconds};
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::broker::{BrokerKind, BrokerServer, topology_entry, unique_queue, write_passcode_file};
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
    let scratch = ScratchDir::new("clocks");
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sink = MockGraphite::standalone();
    let http = TestPort::reserve();
    let fixtures = ["hub", "us", "dmz", "asia"].map(NodeFixture::new);

    let keys: [&[&str]; 4] =
        [&["collect: dmz", "forward: { to: mq }"], &["forward: { to: hub }"], &[], &["forward: { to: mq }"]];
    let agents: String = fixtures
        .iter()
        .zip(keys)
        .map(|(fixture, keys)| fixture.topology_entry(&scratch, keys))
        .collect();
    let text = format!(
        "mesh: test\nqueue: {}\nbrokers:\n{}agents:\n{agents}consumers:\n  eu: {{ from: mq, graphite: ['{}'], listen: {{ http: '{}' }} }}\n",
        unique_queue("clocks"),
        topology_entry("mq", broker.address(), &write_passcode_file(&scratch)),
        sink.address(),
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &text);

    let slow_clock = [
        "env",
        "LD_PRELOAD=/usr/$LIB/faketime/libfaketimeMT.so.1",
        "FAKETIME_DONT_FAKE_MONOTONIC=1",
        "FAKETIME=-2h",
    ];
    let mut hub = PacketboatProcess::spawn(
        &["agent", "hub"],
        &topology,
        fixtures[0].http_address(),
        &scratch,
        &slow_clock,
    );
    hub.wait_until_ready();
    let _others: Vec<_> = fixtures[1..]
        .iter()
        .map(|fixture| fixture.start(&topology, &scratch))
        .collect();
    let consumer = PacketboatProcess::start_consumer("eu", &topology, http.address(), &scratch);

    let points = TestPoints::new("clocks", 1, 1);
    let send = || {
        for fixture in &fixtures {
            send_plaintext(fixture.graphite_address(), &points, 0..1).unwrap();
        }
    };
    wait_for_status_and_log(
        &consumer,
        http.address(),
        &["node hub: its clock is 2h behind this host's", "On its host, run"],
        send,
    );
    poll_until(WAIT_TIMEOUT, "the hub blames itself", || {
        send();
        let status = query_status(fixtures[0].http_address());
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
    let scratch = ScratchDir::new("refused-reload");
    let fixture = NodeFixture::new("a");
    let write = |keys: &[&str]| {
        scratch.write(
            "topology.yaml",
            &format!("mesh: test\nagents:\n{}", fixture.topology_entry(&scratch, keys)),
        )
    };
    let mut agent = fixture.start(&write(&[]), &scratch);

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
    let scratch = ScratchDir::new("hash-file");
    let stomp_port = TestPort::reserve();
    let http = TestPort::reserve();
    let dir = scratch.path().display();
    let stomp = stomp_port.address();
    let http = http.address();

    let text = format!(
        "mesh: test\nagents:\n  a:\n    listen: {{ stomp: '{stomp}', http: '{http}' }}\n    spool: {{ dir: {dir}/a }}\n    \
         users: {{ web: {{ passcode_hash_file: {dir}/web.hash }} }}\n"
    );
    let agent = PacketboatProcess::start_agent("a", &scratch.write("topology.yaml", &text), http, &scratch);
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
    let topology = deployment.topology().agent("a", &[&forward]).write();
    let agent = deployment.start_agent("a", &topology);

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
    let scratch = ScratchDir::new("producers");
    let fixture = NodeFixture::new("a");
    let topology = scratch
        .write("topology.yaml", &format!("mesh: test\nagents:\n{}", fixture.topology_entry(&scratch, &[])));
    let _agent = fixture.start(&topology, &scratch);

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
