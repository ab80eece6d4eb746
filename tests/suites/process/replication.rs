//! Links with `copy: true`, and links that spread one backlog over several Graphite servers.

use std::net::UdpSocket;
use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::all_inputs::OpenAgent;
use tests::deployment::node::{NodeFixture, drained};
use tests::mocks::graphite::Sink;
use tests::packetboat::command;
use tests::points::Points;
use tests::scratch::Scratch;
use tests::short_or_full;
use tests::wait::{until, when};
use tokio::time::Instant;

const LIMIT: Duration = Duration::from_secs(120);

fn url(sink: &Sink) -> String {
    format!("'graphite://{}'", sink.address())
}

/// Sends 300 new names with this `prefix`.
fn send(agent: &OpenAgent, prefix: &str) -> Points {
    let points = Points::new(prefix, 300, 900);
    plaintext(agent.ports().graphite(), &points, points.all()).unwrap();
    points
}

/// Like `send`, but returns the number of lines that each of the `sinks` of link `g` received.
fn shares<const N: usize>(agent: &OpenAgent, sinks: &[Sink; N], prefix: &str) -> [usize; N] {
    let points = send(agent, prefix);
    until(LIMIT, "all lines", || {
        let shares = sinks.each_ref().map(|sink| sink.ledger().confirmed(&points, points.all()).len());
        when(shares.iter().sum::<usize>() >= points.count(), format!("{shares:?}")).map(|()| shares)
    })
}

fn list<const N: usize>(settings: &str) -> (OpenAgent, [Sink; N]) {
    let sinks = std::array::from_fn(|_| Sink::alone());
    let forward =
        format!("forward: {{ name: g, to: [{}], {settings} }}", sinks.each_ref().map(url).join(", "));
    (OpenAgent::start(Scratch::new("list"), &[&forward]), sinks)
}

#[test]
fn a_copy_that_is_away_is_stored_once_and_holds_nobody_up() {
    let main = Sink::alone();
    let copy = Sink::alone();
    main.proxy().leave();
    copy.proxy().leave();

    let forward = format!(
        "forward: [{{ name: main, to: {} }}, {{ name: copy, to: {}, match: 'regex ^shop[0-9]+', copy: true }}]",
        url(&main),
        url(&copy)
    );
    let mut agent = OpenAgent::start(Scratch::new("copy"), &[&forward]);

    let mut rounds = 0;
    let started_at = Instant::now();
    while rounds < 2 || started_at.elapsed().as_secs() < short_or_full(0, 600) {
        rounds += 1;
        send(&agent, &format!("shop{rounds}"));
        send(&agent, &format!("web{rounds}"));
        if rounds == 1 {
            assert_eq!(agent.stored().lines().count(), 1800);
            main.proxy().restore();
        }
        until(LIMIT, "the main store", || when(main.ledger().confirmed_count() == 1800 * rounds, rounds));
    }
    assert_eq!(main.ledger().lines(), 1800 * rounds as u64);

    agent.process.kill();
    copy.proxy().restore();
    agent.process.restart();
    agent.process.ready();
    drained(&agent.process, "copy");
    assert_eq!(copy.ledger().distinct(), 900 * rounds);
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_first_graphite_that_works_gets_all_metrics() {
    let (agent, sinks) = list("spread: failover");
    assert_eq!(shares(&agent, &sinks, "before"), [900, 0, 0]);

    sinks[0].proxy().leave();
    assert_eq!(shares(&agent, &sinks, "meanwhile"), [0, 900, 0]);

    sinks[0].proxy().restore();
    returns_to_the_first(&agent, &sinks);
}

fn returns_to_the_first<const N: usize>(agent: &OpenAgent, sinks: &[Sink; N]) {
    let mut rounds = 0..;
    until(LIMIT, "the return", || {
        let shares = shares(agent, sinks, &format!("after{}", rounds.next().unwrap()));
        when(shares[0] == 900 && shares.iter().sum::<usize>() == 900, format!("{shares:?}"))
    });
}

/// During three timeouts, the first batch ages into the backlog lane, which must not try the hung servers again.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn hung_graphites_are_skipped_by_both_lanes_until_they_respond() {
    let (agent, sinks) = list::<4>("spread: failover");
    for sink in &sinks[..3] {
        sink.proxy().hold();
    }

    assert_eq!(["first", "next"].map(|prefix| shares(&agent, &sinks, prefix)), [[0, 0, 0, 900]; 2]);
    let timeout = format!("error=\"{}: no receipt within", sinks[0].address());
    assert_eq!(agent.process.log().matches(&timeout).count(), 1);

    sinks[0].proxy().restore();
    returns_to_the_first(&agent, &sinks);
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn with_kernel_receipts_a_hung_graphite_is_the_last_resort_until_the_link_reconnects() {
    // With a single lane, it does not matter how quickly the batches age.
    let (agent, sinks) = list::<2>("confirm: kernel, fresh_first: false");
    let link = || {
        let status = agent.process.status();
        status["links"].as_array().unwrap().iter().find(|entry| entry["name"] == "g").unwrap().clone()
    };

    sinks[0].proxy().hold();
    let points = Points::bulky("fill", 300, 20_000);
    plaintext(agent.ports().graphite(), &points, points.all()).unwrap();
    until(LIMIT, "the failover", || when(link()["failed_endpoints"][0].is_object(), link()));

    sinks[0].proxy().restore();
    sinks[1].proxy().leave();
    until(LIMIT, "only the second server listed as failed", || {
        let failed_endpoints = link()["failed_endpoints"].clone();
        when(
            failed_endpoints[0]["address"] == sinks[1].address().to_string() && failed_endpoints[1].is_null(),
            failed_endpoints,
        )
    });

    sinks[0].proxy().leave();
    until(LIMIT, "the outage", || when(link()["state"] == "down", link()));

    for sink in &sinks {
        sink.proxy().restore();
    }
    until(LIMIT, "no failed servers", || when(link()["failed_endpoints"][0].is_null(), link()));
}

#[test]
fn each_name_has_its_graphite_and_the_next_one_stands_in() {
    let (agent, sinks) = list::<3>("spread: by_name");
    let healthy_shares = shares(&agent, &sinks, "web");
    assert!(healthy_shares.iter().all(|share| share % 3 == 0 && *share > 200), "{healthy_shares:?}");

    let topology = agent.scratch().path().join("topology.yaml");
    for name in (0..10).map(|number| Points::new("web", 300, 900).point(number).name) {
        let route = command(&["topology", "route", &name, "-t", topology.to_str().unwrap()]).stdout;
        let sink = sinks.iter().find(|sink| sink.ledger().has_metric(&name)).unwrap();
        assert!(String::from_utf8(route).unwrap().contains(&format!("to  {} or", sink.address())), "{name}");
    }

    sinks[1].proxy().leave();
    let [first, second, third] = shares(&agent, &sinks, "db");
    assert!(first > 200 && second == 0 && third > 400, "{first} {third}");
    drained(&agent.process, "g");
}

#[test]
fn a_line_port_can_leave_udp_to_another_program() {
    let scratch = Scratch::new("no-udp");
    let ports = NodeFixture::new("edge");
    let _other = UdpSocket::bind(ports.graphite()).unwrap();
    let entry = ports.entry(&scratch, &[]).replace("listen: {", "listen: { udp: false,");
    let _agent =
        ports.start(&scratch.write("topology.yaml", &format!("mesh: m\nagents:\n{entry}")), &scratch);

    plaintext(ports.graphite(), &Points::new("tcp", 1, 1), 0..1).unwrap();
}

#[test]
fn cleaning_mends_names_that_are_no_text() {
    let agent = OpenAgent::start(Scratch::new("clean"), &["rules: [{ clean: '**' }]"]);
    let lines = b"caf\xe9/x 1 1700000000\na\x01b 2 1700000000\n#c 3 1700000000\n";
    UdpSocket::bind("127.0.0.1:0").unwrap().send_to(lines, agent.ports().graphite()).unwrap();

    until(LIMIT, "two lines", || {
        when(agent.stored() == "caf__x 1 1700000000\na_b 2 1700000000\n", agent.stored())
    });
}
