//! A flood of client connections does not disrupt the links or the HTTP endpoints.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tests::clients::stomp::Stomp;
use tests::deployment::single_agent::AgentFixture;
use tests::packetboat::Packetboat;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

/// Starts an agent with these file descriptor limits, given as `SOFT:HARD`.
fn start(fixture: &AgentFixture, limits: &str) -> Packetboat {
    let topology = fixture.topology(&format!("dir: {}", fixture.spool().display()));
    let mut agent = fixture.start(&topology, &["prlimit", &format!("--nofile={limits}")]);
    agent.ready();
    agent
}

#[test]
fn an_agent_takes_all_the_files_that_it_may() {
    let fixture = AgentFixture::new("soft-limit");
    assert_eq!(start(&fixture, "256:2048").metrics().get("process_max_fds"), Some(2048.0));
}

#[test]
fn silent_clients_leave_files_for_links_pages_and_producers() {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: hard_limit, maximum: hard_limit }).unwrap();

    let fixture = AgentFixture::new("crowd");
    fixture.sink.proxy().leave();
    let agent = start(&fixture, "1024:1024");
    assert!(agent.log().contains("the file descriptor limit is too low for all inputs"), "{}", agent.log());

    let ports = [fixture.graphite(), fixture.stomp(), fixture.http()];
    let _idle_connections: Vec<_> =
        ports.iter().flat_map(|port| (0..1300).map(move |_| TcpStream::connect(port))).collect();

    fixture.sink.proxy().restore();
    for number in 0..35 {
        let mut producer = TcpStream::connect(fixture.graphite()).unwrap();
        producer.write_all(format!("m{number} 1\n").as_bytes()).unwrap();
        producer.shutdown(Shutdown::Write).unwrap();
        assert_eq!(producer.read(&mut [0]).unwrap(), 0, "a receipt");
    }
    Stomp::connect(fixture.stomp(), &[]).unwrap().send("/queue/graphite", b"stomp 1").unwrap();

    let ledger = fixture.sink.ledger();
    until(LIMIT, "all metrics", || when(ledger.distinct() == 36, ledger.distinct()));
    assert_eq!(agent.get("/healthz").unwrap().0, 200);
    assert!(!agent.log().contains("Too many open files"), "{}", agent.log());
}
