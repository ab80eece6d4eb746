//! Local scripts send lines over a Unix socket while the agent is killed, stopped and reloaded.

use std::collections::HashSet;
use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rustix::process::Signal;
use tests::deployment::single_agent::AgentFixture;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);
const CLIENTS: usize = 4;
/// More points than the clients can send in a round.
const POINTS_PER_CLIENT: usize = 100_000;

/// Writes a topology with a Unix socket, and returns both paths.
fn write_topology_with_socket(fixture: &AgentFixture) -> (PathBuf, PathBuf) {
    let path = fixture.write_topology(&format!("dir: {}", fixture.spool_dir().display()));
    let socket = fixture.scratch().path().join("edge.sock");
    let text = std::fs::read_to_string(&path).unwrap();
    let text = text.replace("listen: {", &format!("listen: {{ unix: {},", socket.display()));
    (fixture.scratch().write("topology.yaml", &text), socket)
}

/// Sends `lines`, half-closes, and returns the response, which is empty if the agent died.
fn send_and_read_response(socket: &Path, lines: &str) -> io::Result<String> {
    let mut client = UnixStream::connect(socket)?;
    client.set_read_timeout(Some(TEST_TIMEOUT))?;
    client.write_all(lines.as_bytes())?;
    client.shutdown(Shutdown::Write)?;
    io::read_to_string(client)
}

/// Sends one point after the other until one is not confirmed. Returns the confirmed ones.
fn send_until_rejected(
    socket: &Path,
    points: &TestPoints,
    numbers: Range<usize>,
    confirmed: &AtomicUsize,
) -> Range<usize> {
    for number in numbers.clone() {
        let result = send_and_read_response(socket, &points.lines(number..number + 1));
        if !result.is_ok_and(|response| response == "ok\n") {
            return numbers.start..number;
        }
        confirmed.fetch_add(1, Ordering::SeqCst);
    }
    numbers
}

#[test]
fn no_line_with_an_ok_is_missing_after_kill_9_or_a_stop() {
    let fixture = AgentFixture::new("unix");
    let (topology, socket) = write_topology_with_socket(&fixture);
    let mut agent = fixture.start_agent(&topology);
    let signals = [Signal::KILL, Signal::TERM, Signal::KILL];
    let points = TestPoints::new("unix", 500, signals.len() * CLIENTS * POINTS_PER_CLIENT);
    let mut shares = points
        .all()
        .step_by(POINTS_PER_CLIENT)
        .map(|start| start..start + POINTS_PER_CLIENT);

    let mut confirmed_points = HashSet::new();
    for signal in signals {
        let confirmed = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            let send = |share| scope.spawn(|| send_until_rejected(&socket, &points, share, &confirmed));
            let clients: Vec<_> = shares.by_ref().take(CLIENTS).map(send).collect();
            poll_until(TEST_TIMEOUT, "a load", || {
                let confirmed = confirmed.load(Ordering::SeqCst);
                ok_if(confirmed > 100, confirmed)
            });

            agent.signal(signal);
            agent.wait_for_exit(TEST_TIMEOUT);
            for client in clients {
                confirmed_points.extend(client.join().unwrap());
            }
        });
        assert_eq!(socket.exists(), signal == Signal::KILL, "only a killed agent leaves its socket");

        agent.restart();
        agent.wait_until_ready();
    }

    fixture.wait_for_empty_backlog(&agent);
    let missing = fixture.sink.ledger().compare(&points, points.all()).missing;
    assert!(
        missing.iter().all(|number| !confirmed_points.contains(number)),
        "of {} taken",
        confirmed_points.len()
    );
}

#[test]
fn an_agent_that_stops_says_so_to_an_open_connection() {
    let fixture = AgentFixture::new("unix-stop");
    let (topology, socket) = write_topology_with_socket(&fixture);
    let mut agent = fixture.start_agent(&topology);

    let mut client = UnixStream::connect(&socket).unwrap();
    client.write_all(b"a 1 1700000000\n").unwrap();
    poll_until(TEST_TIMEOUT, "the line", || {
        let accepted = agent
            .metrics()
            .get("packetboat_accepted_metrics_total{input=\"unix\"}");
        ok_if(accepted == Some(1.0), format!("{accepted:?}"))
    });
    assert_eq!(agent.metrics().get("packetboat_connections{input=\"unix\"}"), Some(1.0));

    agent.reload(TEST_TIMEOUT);
    client.write_all(b"b 1 1700000000\n").unwrap();

    assert!(agent.terminate(TEST_TIMEOUT).success());
    let mut response = String::new();
    client.read_to_string(&mut response).unwrap();
    assert_eq!(response, "error: the agent is shutting down\n");
}

#[test]
fn a_socket_in_use_is_left_alone() {
    let fixture = AgentFixture::new("unix-taken");
    let other = AgentFixture::new("unix-other");
    let (file, socket) = write_topology_with_socket(&fixture);
    let check = || {
        let output = run_packetboat(&["topology", "check", file.to_str().unwrap(), "--node", "edge"]);
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(check().contains(&format!("unix {}: is free", socket.display())), "{}", check());

    let agent = fixture.start_agent(&file);
    let expected_report =
        format!("unix {}: is in use by this node, process {}", socket.display(), agent.pid());
    assert!(check().contains(&expected_report), "{}", check());

    let text = std::fs::read_to_string(write_topology_with_socket(&other).0).unwrap();
    let text = text
        .replace(&write_topology_with_socket(&other).1.display().to_string(), &socket.display().to_string());
    let mut second: PacketboatProcess =
        other.spawn_agent(&other.scratch().write("topology.yaml", &text), &[]);

    assert!(!second.wait_for_exit(TEST_TIMEOUT).success());
    let expected_error = format!("another process is listening on {}", socket.display());
    assert!(second.log().contains(&expected_error), "{}", second.log());
    assert_eq!(send_and_read_response(&socket, "a 1 1700000000\n").unwrap(), "ok\n");
}
