//! Links with `copy: true`, and links that spread one backlog over several Graphite servers.

use std::net::UdpSocket;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::Deployment;
use tests::deployment::all_inputs::AllInputsAgent;
use tests::deployment::node::wait_for_empty_backlog;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::run_packetboat;
use tests::points::TestPoints;
use tests::scratch::ScratchDir;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};
use tokio::time::Instant;

const TEST_TIMEOUT: Duration = Duration::from_secs(120);

fn graphite_url(sink: &MockGraphite) -> String {
    format!("'graphite://{}'", sink.address())
}

/// Sends 300 new names with this `prefix`.
fn send_new_series(agent: &AllInputsAgent, prefix: &str) -> TestPoints {
    let points = TestPoints::new(prefix, 300, 900);
    send_plaintext(agent.ports().graphite_address(), &points, points.all()).unwrap();
    points
}

/// Like [`send_new_series`], but returns the number of lines that each of the `sinks` of link `g` received.
fn send_and_count_per_sink<const N: usize>(
    agent: &AllInputsAgent,
    sinks: &[MockGraphite; N],
    prefix: &str,
) -> [usize; N] {
    let points = send_new_series(agent, prefix);
    poll_until(TEST_TIMEOUT, "all lines", || {
        let shares = sinks
            .each_ref()
            .map(|sink| sink.ledger().confirmed_points(&points, points.all()).len());
        ok_if(shares.iter().sum::<usize>() >= points.count(), format!("{shares:?}")).map(|()| shares)
    })
}

fn start_agent_with_sinks<const N: usize>(settings: &str) -> (AllInputsAgent, [MockGraphite; N]) {
    let sinks = std::array::from_fn(|_| MockGraphite::standalone());
    let forward = format!(
        "forward: {{ name: g, to: [{}], {settings} }}",
        sinks.each_ref().map(graphite_url).join(", ")
    );
    (AllInputsAgent::start(ScratchDir::new("list"), &[&forward]), sinks)
}

#[test]
fn an_unreachable_copy_is_stored_once_and_blocks_no_other_link() {
    let main = MockGraphite::standalone();
    let copy = MockGraphite::standalone();
    main.proxy().go_offline();
    copy.proxy().go_offline();

    let forward = format!(
        "forward: [{{ name: main, to: {} }}, {{ name: copy, to: {}, match: 'regex ^shop[0-9]+', copy: true }}]",
        graphite_url(&main),
        graphite_url(&copy)
    );
    let mut agent = AllInputsAgent::start(ScratchDir::new("copy"), &[&forward]);

    let mut rounds = 0;
    let started_at = Instant::now();
    while rounds < 2 || started_at.elapsed().as_secs() < short_or_full(0, 600) {
        rounds += 1;
        send_new_series(&agent, &format!("shop{rounds}"));
        send_new_series(&agent, &format!("web{rounds}"));
        if rounds == 1 {
            assert_eq!(agent.stored_lines().lines().count(), 1800);
            main.proxy().restore();
        }
        poll_until(TEST_TIMEOUT, "the main store", || {
            ok_if(main.ledger().confirmed_count() == 1800 * rounds, rounds)
        });
    }
    assert_eq!(main.ledger().line_count(), 1800 * rounds as u64);

    agent.process.kill();
    copy.proxy().restore();
    agent.process.restart();
    agent.process.wait_until_ready();
    wait_for_empty_backlog(&agent.process, "copy");
    assert_eq!(copy.ledger().distinct_count(), 900 * rounds);
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn the_first_graphite_that_works_gets_all_metrics() {
    let (agent, sinks) = start_agent_with_sinks("spread: failover");
    assert_eq!(send_and_count_per_sink(&agent, &sinks, "before"), [900, 0, 0]);

    sinks[0].proxy().go_offline();
    assert_eq!(send_and_count_per_sink(&agent, &sinks, "meanwhile"), [0, 900, 0]);

    sinks[0].proxy().restore();
    wait_for_failback(&agent, &sinks);
}

fn wait_for_failback<const N: usize>(agent: &AllInputsAgent, sinks: &[MockGraphite; N]) {
    let mut rounds = 0..;
    poll_until(TEST_TIMEOUT, "the return", || {
        let shares = send_and_count_per_sink(agent, sinks, &format!("after{}", rounds.next().unwrap()));
        ok_if(shares[0] == 900 && shares.iter().sum::<usize>() == 900, format!("{shares:?}"))
    });
}

/// During three timeouts, the first batch ages into the backlog lane, which must not try the hung servers again.
#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn hung_graphites_are_skipped_by_both_lanes_until_they_respond() {
    let (agent, sinks) = start_agent_with_sinks::<4>("spread: failover");
    for sink in &sinks[..3] {
        sink.proxy().stall();
    }

    assert_eq!(
        ["first", "next"].map(|prefix| send_and_count_per_sink(&agent, &sinks, prefix)),
        [[0, 0, 0, 900]; 2]
    );
    let timeout = format!("error=\"{}: no receipt within", sinks[0].address());
    assert_eq!(agent.process.log().matches(&timeout).count(), 1);

    sinks[0].proxy().restore();
    wait_for_failback(&agent, &sinks);
}

#[test]
#[ignore = "waits for real timeouts; tests/run includes it"]
fn with_kernel_receipts_a_hung_graphite_is_the_last_resort_until_the_link_reconnects() {
    // With a single lane, it does not matter how quickly the batches age.
    let (agent, sinks) = start_agent_with_sinks::<2>("confirm: kernel, fresh_first: false");
    let link = || {
        let status = agent.process.status();
        status["links"]
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry["name"] == "g")
            .unwrap()
            .clone()
    };

    sinks[0].proxy().stall();
    let points = TestPoints::bulky("fill", 300, 20_000);
    send_plaintext(agent.ports().graphite_address(), &points, points.all()).unwrap();
    poll_until(TEST_TIMEOUT, "the failover", || ok_if(link()["failed_endpoints"][0].is_object(), link()));

    sinks[0].proxy().restore();
    sinks[1].proxy().go_offline();
    poll_until(TEST_TIMEOUT, "only the second server listed as failed", || {
        let failed_endpoints = link()["failed_endpoints"].clone();
        ok_if(
            failed_endpoints[0]["address"] == sinks[1].address().to_string() && failed_endpoints[1].is_null(),
            failed_endpoints,
        )
    });

    sinks[0].proxy().go_offline();
    poll_until(TEST_TIMEOUT, "the outage", || ok_if(link()["state"] == "down", link()));

    for sink in &sinks {
        sink.proxy().restore();
    }
    poll_until(TEST_TIMEOUT, "no failed servers", || ok_if(link()["failed_endpoints"][0].is_null(), link()));
}

#[test]
fn each_name_has_its_graphite_and_the_next_one_stands_in() {
    let (agent, sinks) = start_agent_with_sinks::<3>("spread: by_name");
    let healthy_shares = send_and_count_per_sink(&agent, &sinks, "web");
    assert!(healthy_shares.iter().all(|share| share % 3 == 0 && *share > 200), "{healthy_shares:?}");

    let topology = agent.scratch().path().join("topology.yaml");
    for name in (0..10).map(|number| TestPoints::new("web", 300, 900).point(number).name) {
        let route = run_packetboat(&["topology", "route", &name, "-t", topology.to_str().unwrap()]).stdout;
        let sink = sinks.iter().find(|sink| sink.ledger().has_metric(&name)).unwrap();
        assert!(
            String::from_utf8(route)
                .unwrap()
                .contains(&format!("to  {} or", sink.address())),
            "{name}"
        );
    }

    sinks[1].proxy().go_offline();
    let [first, second, third] = send_and_count_per_sink(&agent, &sinks, "db");
    assert!(first > 200 && second == 0 && third > 400, "{first} {third}");
    wait_for_empty_backlog(&agent.process, "g");
}

#[test]
fn a_line_port_can_leave_udp_to_another_program() {
    let deployment = Deployment::new("no-udp", &["edge"]);
    let ports = deployment.node("edge");
    let _other = UdpSocket::bind(ports.graphite_address()).unwrap();
    let entry = deployment.agent_entry("edge").listen_setting("udp: false");
    let topology = deployment
        .topology()
        .mesh("m")
        .with_self_metrics()
        .custom_agent(&entry, &[])
        .write();
    let _agent = deployment.start_agent("edge", &topology);

    send_plaintext(ports.graphite_address(), &TestPoints::new("tcp", 1, 1), 0..1).unwrap();
}

#[test]
fn cleaning_fixes_names_that_are_not_valid_text() {
    let agent = AllInputsAgent::start(ScratchDir::new("clean"), &["rules: [{ clean: '**' }]"]);
    let lines = b"caf\xe9/x 1 1700000000\na\x01b 2 1700000000\n#c 3 1700000000\n";
    UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .send_to(lines, agent.ports().graphite_address())
        .unwrap();

    poll_until(TEST_TIMEOUT, "two lines", || {
        ok_if(agent.stored_lines() == "caf__x 1 1700000000\na_b 2 1700000000\n", agent.stored_lines())
    });
}
