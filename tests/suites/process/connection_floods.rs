//! A flood of client connections does not disrupt the links or the HTTP endpoints.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tests::clients::stomp::StompConnection;
use tests::deployment::single_agent::AgentFixture;
use tests::packetboat::PacketboatProcess;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Starts an agent with these file descriptor limits, given as `SOFT:HARD`.
fn start_with_descriptor_limits(fixture: &AgentFixture, limits: &str) -> PacketboatProcess {
    let topology = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let mut agent = fixture.spawn_agent(&topology, &["prlimit", &format!("--nofile={limits}")]);
    agent.wait_until_ready();
    agent
}

#[test]
fn an_agent_raises_its_descriptor_limit_to_the_hard_limit() {
    let fixture = AgentFixture::new("soft-limit");
    assert_eq!(
        start_with_descriptor_limits(&fixture, "256:2048")
            .metrics()
            .get("process_max_fds"),
        Some(2048.0)
    );
}

#[test]
fn idle_clients_leave_descriptors_for_links_http_and_producers() {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit }).unwrap();

    let fixture = AgentFixture::new("crowd");
    fixture.sink.proxy().go_offline();
    let agent = start_with_descriptor_limits(&fixture, "1024:1024");
    assert!(
        agent
            .log()
            .contains("the file descriptor limit is too low for all inputs"),
        "{}",
        agent.log()
    );

    let ports = [fixture.graphite_address(), fixture.stomp_address(), fixture.http_address()];
    let _idle_connections: Vec<_> = ports
        .iter()
        .flat_map(|port| (0..1300).map(move |_| TcpStream::connect(port)))
        .collect();

    fixture.sink.proxy().restore();
    for number in 0..35 {
        let mut producer = TcpStream::connect(fixture.graphite_address()).unwrap();
        producer.write_all(format!("m{number} 1\n").as_bytes()).unwrap();
        producer.shutdown(Shutdown::Write).unwrap();
        assert_eq!(producer.read(&mut [0]).unwrap(), 0, "a receipt");
    }
    StompConnection::connect(fixture.stomp_address(), &[])
        .unwrap()
        .send("/queue/graphite", b"stomp 1")
        .unwrap();

    let ledger = fixture.sink.ledger();
    poll_until(TEST_TIMEOUT, "all metrics", || ok_if(ledger.distinct_count() == 36, ledger.distinct_count()));
    assert_eq!(agent.http_get("/healthz").unwrap().0, 200);
    assert!(!agent.log().contains("Too many open files"), "{}", agent.log());
}
