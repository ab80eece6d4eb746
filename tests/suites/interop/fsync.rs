//! A receipt means that the lines are on disk (I1). Killing the agent would not prove this, because the page cache
//! survives a kill but not a power cut. Instead, strace watches the agent while it accepts SENDs with receipts. Each
//! RECEIPT must be sent after a sync of the write-ahead log that contains its lines.
//!
//! Two tests check the checker itself. A receiver with `synchronous=FULL` passes, and one with `NORMAL` does
//! not.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use tests::checks::durability::{self, DurabilityViolation};
use tests::checks::strace;
use tests::clients::load::StompLoadGenerator;
use tests::clients::stomp::StompConnection;
use tests::deployment::Deployment;
use tests::packetboat::helper_path;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::short_or_full;
use tests::wait::poll_until;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/fsync";
const SESSION_COUNT: usize = 4;

#[test]
fn every_receipt_of_an_agent_leaves_after_its_lines_were_synced() {
    let deployment = Deployment::new("fsync", &["edge"]);
    let scratch = deployment.scratch();
    let address = deployment.node("edge").stomp_address();
    let entry = deployment
        .http_only_entry("edge")
        .listen("stomp", address)
        .spool_dir(&deployment.path("spool"));
    let topology = deployment.topology().queue(QUEUE).custom_agent(&entry, &[]).write();

    let trace = scratch.path().join("trace");
    let wrapper = strace::command_prefix(&trace, durability::TRACED_SYSCALLS);
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    let mut agent = deployment.spawn_agent("edge", &topology, &wrapper);
    agent.wait_until_ready();

    let sends_per_session = short_or_full(300, 5_000);
    let points = TestPoints::new("fsync", 100, SESSION_COUNT * sends_per_session);
    std::thread::scope(|scope| {
        for session in 0..SESSION_COUNT {
            let points = &points;
            scope.spawn(move || {
                send_all(address, points, session * sends_per_session..(session + 1) * sends_per_session);
            });
        }
    });
    assert!(agent.terminate(WAIT_TIMEOUT).success());

    let calls = strace::wait_for_trace(&trace, WAIT_TIMEOUT);
    assert_eq!(durability::find_violations(&calls, &lines_by_receipt_id(&points)), []);

    let syncs_parent =
        |call: &strace::TracedSyscall| call.name == "fsync" && scratch.path().to_str() == Some(&call.target);
    assert!(calls.iter().any(syncs_parent), "the new directory of the spool survives a power cut");

    let mut wal_calls = calls.iter().filter(|call| call.target.ends_with("-wal"));
    assert!(wal_calls.all(|call| call.name != "fsync"), "SQLite uses the faster fdatasync");
}

#[test]
fn a_receiver_with_synchronous_full_has_no_violations() {
    assert_eq!(find_committer_violations("FULL"), []);
}

#[test]
fn receipts_before_the_sync_are_found_with_synchronous_normal() {
    let violations = find_committer_violations("NORMAL");
    // With NORMAL, SQLite syncs its log only before it copies the log into the database. That is rare.
    assert!(violations.len() > SENDS_TO_COMMITTER / 2, "{violations:?}");
    assert!(
        violations
            .iter()
            .all(|violation| matches!(violation, DurabilityViolation::NotSynced(_))),
        "{violations:?}"
    );
}

const SENDS_TO_COMMITTER: usize = 100;

fn find_committer_violations(synchronous: &str) -> Vec<DurabilityViolation> {
    let scratch = ScratchDir::new("committer");
    let port = TestPort::reserve();
    let trace = scratch.path().join("trace");

    let mut arguments = strace::command_prefix(&trace, durability::TRACED_SYSCALLS);
    arguments.push(helper_path("committer").display().to_string());
    arguments.extend([
        port.number().to_string(),
        scratch.path().display().to_string(),
        synchronous.to_owned(),
    ]);
    let mut command = ChildProcess::command(&arguments[0]);
    command.args(&arguments[1..]);
    let mut committer = ChildProcess::spawn("committer", &mut command, &scratch.path().join("log"));

    let points = TestPoints::new("fsync", 100, SENDS_TO_COMMITTER);
    send_all(port.address(), &points, points.all());
    assert!(committer.wait_for_exit(WAIT_TIMEOUT).success());

    durability::find_violations(&strace::wait_for_trace(&trace, WAIT_TIMEOUT), &lines_by_receipt_id(&points))
}

/// Sends one line per SEND, with several SENDs in flight, so that they share a commit and a receipt could be early or
/// late.
fn send_all(address: SocketAddr, points: &TestPoints, numbers: Range<usize>) {
    let load = StompLoadGenerator { destination: QUEUE.to_owned(), lines_per_send: 1, window: 20 };
    let session = poll_until(WAIT_TIMEOUT, "a session", || StompConnection::connect(address, &[]));

    let outcome = load.run(Ok(session), points, numbers.clone(), &AtomicUsize::new(0));
    assert!(outcome.error.is_none(), "{outcome:?}");
    assert_eq!(outcome.numbers().count(), numbers.len());
}

/// The line of each SEND, by the id of its receipt.
fn lines_by_receipt_id(points: &TestPoints) -> BTreeMap<String, String> {
    points
        .all()
        .map(|number| (format!("{number}-{}", number + 1), points.lines(number..number + 1)))
        .collect()
}
