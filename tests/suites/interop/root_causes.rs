//! Problems that are easy to overlook or to blame on the wrong component. The status and the log must report each
//! problem with its remedy.

use std::net::SocketAddr;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::node::NodeFixture;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::{Points, now_seconds};
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use tests::servers::carbon::Carbon;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

fn status(http: SocketAddr) -> String {
    String::from_utf8(command(&["status", "--url", &http.to_string()]).stdout).unwrap()
}

/// Calls `meanwhile` repeatedly until both the status and the log of `node` contain all `texts`.
fn tells(node: &Packetboat, http: SocketAddr, texts: &[&str], mut meanwhile: impl FnMut()) {
    until(LIMIT, texts[0], || {
        meanwhile();
        let status = status(http);
        let log = node.log();
        when(texts.iter().all(|text| status.contains(text) && log.contains(text)), status + &log)
    });
}

#[test]
fn a_wrong_clock_is_named_by_the_next_agent_and_behind_a_broker() {
    let scratch = Scratch::new("clocks");
    let broker = Broker::shared(Kind::RabbitMq);
    let sink = Sink::alone();
    let http = Port::free();
    let fixtures = ["hub", "us", "dmz", "asia"].map(NodeFixture::new);

    let keys: [&[&str]; 4] =
        [&["collect: dmz", "forward: { to: mq }"], &["forward: { to: hub }"], &[], &["forward: { to: mq }"]];
    let agents: String =
        fixtures.iter().zip(keys).map(|(fixture, keys)| fixture.entry(&scratch, keys)).collect();
    let text = format!(
        "mesh: test\nqueue: {}\nbrokers:\n{}agents:\n{agents}consumers:\n  eu: {{ from: mq, graphite: ['{}'], listen: {{ http: '{}' }} }}\n",
        fresh_queue("clocks"),
        topology_entry("mq", broker.address(), &passcode_file(&scratch)),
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
    let mut hub = Packetboat::start(&["agent", "hub"], &topology, fixtures[0].http(), &scratch, &slow_clock);
    hub.ready();
    let _others: Vec<_> = fixtures[1..].iter().map(|fixture| fixture.start(&topology, &scratch)).collect();
    let consumer = Packetboat::consumer("eu", &topology, http.address(), &scratch);

    let points = Points::new("clocks", 1, 1);
    let send = || {
        for fixture in &fixtures {
            plaintext(fixture.graphite(), &points, 0..1).unwrap();
        }
    };
    tells(
        &consumer,
        http.address(),
        &["node hub: its clock is 2h behind this host's", "On its host, run"],
        send,
    );
    until(LIMIT, "the hub blames itself", || {
        send();
        let status = status(fixtures[0].http());
        when(status.contains("clock: this host is 2h behind dmz, us"), status)
    });

    let ahead = consumer.metrics().get("packetboat_node_clock_ahead_seconds{node=\"hub\"}").unwrap();
    assert!((-7300.0..=-7200.0).contains(&ahead), "{ahead}");
}

#[test]
fn a_refused_reload_shows_until_the_file_is_mended() {
    let scratch = Scratch::new("refused-reload");
    let fixture = NodeFixture::new("a");
    let write = |keys: &[&str]| {
        scratch.write("topology.yaml", &format!("mesh: test\nagents:\n{}", fixture.entry(&scratch, keys)))
    };
    let mut agent = fixture.start(&write(&[]), &scratch);

    write(&["forward: { to: nobody }"]);
    agent.signal(Signal::HUP);
    tells(
        &agent,
        fixture.http(),
        &["topology: reload rejected", "nobody", "systemctl reload packetboat@a"],
        || {},
    );

    write(&[]);
    agent.signal(Signal::HUP);
    until(LIMIT, "a clean status", || when(status(fixture.http()).contains("no problems"), "a problem"));
}

#[test]
fn a_missing_hash_file_is_not_blamed_on_the_client() {
    let scratch = Scratch::new("hash-file");
    let stomp_port = Port::free();
    let http = Port::free();
    let dir = scratch.path().display();
    let stomp = stomp_port.address();
    let http = http.address();

    let text = format!(
        "mesh: test\nagents:\n  a:\n    listen: {{ stomp: '{stomp}', http: '{http}' }}\n    spool: {{ dir: {dir}/a }}\n    \
         users: {{ web: {{ passcode_hash_file: {dir}/web.hash }} }}\n"
    );
    let agent = Packetboat::agent("a", &scratch.write("topology.yaml", &text), http, &scratch);
    tells(&agent, http, &["user web: cannot log in", "web.hash cannot be read"], || {});

    assert!(Stomp::connect(stomp, &[("login", "web"), ("passcode", "right")]).is_err());
    tells(&agent, http, &["it may be logging in as web"], || {});
    assert!(!status(http).contains("give the client the current passcode"));
}

/// Checks the name length limits against a real carbon.
#[test]
fn names_that_carbon_cannot_store_are_named() {
    let deployment = Deployment::new("long-names", &["a"]);
    let fixture = deployment.node("a");
    let carbon = Carbon::start();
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
    Stomp::connect(fixture.stomp(), &[]).unwrap().send("/queue/graphite", lines.as_bytes()).unwrap();
    tells(&agent, fixture.http(), &["reason name_too_long", "255 bytes between two dots"], || {});

    let file = |name: &String| carbon.storage().join("whisper").join(name.replace('.', "/") + ".wsp");
    until(LIMIT, "the files of carbon", || {
        when(valid_names.iter().all(|name| file(name).exists()), carbon.log())
    });
    until(LIMIT, "the errors of carbon", || {
        when(carbon.log().matches("File name too long").count() >= 2, carbon.log())
    });

    let dead_letters =
        command(&["spool", "dead-letters", "--dir", &deployment.path("a").display().to_string()]).stdout;
    let dead_letters = String::from_utf8(dead_letters).unwrap();
    assert!(
        too_long_names.iter().all(|name| dead_letters.contains(name))
            && !valid_names.iter().any(|name| dead_letters.contains(name)),
        "{dead_letters}"
    );
}

#[test]
fn the_largest_producer_comes_first() {
    let scratch = Scratch::new("producers");
    let fixture = NodeFixture::new("a");
    let topology =
        scratch.write("topology.yaml", &format!("mesh: test\nagents:\n{}", fixture.entry(&scratch, &[])));
    let _agent = fixture.start(&topology, &scratch);

    Stomp::connect(fixture.stomp(), &[])
        .unwrap()
        .send("/queue/graphite", "small 1\n".repeat(100).as_bytes())
        .unwrap();
    plaintext(fixture.graphite(), &Points::new("large", 10, 900), 0..900).unwrap();

    let status = status(fixture.http());
    let rows = status.lines().skip_while(|line| !line.starts_with("SENDS MOST")).skip(1).take(2);
    let rows: Vec<Vec<&str>> = rows.map(|row| row.split_whitespace().collect()).collect();
    assert_eq!(
        [rows[0][0], rows[0][1], rows[0][3], rows[1][3], rows[1][4]],
        ["127.0.0.1", "graphite", "90%", "10%", "small"]
    );
}
