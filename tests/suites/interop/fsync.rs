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

use tests::checks::durability::{self, Fault};
use tests::checks::strace;
use tests::clients::load::StompLoad;
use tests::clients::stomp::Stomp;
use tests::packetboat::{Packetboat, helper};
use tests::points::Points;
use tests::ports::Port;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::short_or_full;
use tests::wait::until;

const LIMIT: Duration = Duration::from_secs(60);
const QUEUE: &str = "/queue/fsync";
const SESSIONS: usize = 4;

#[test]
fn every_receipt_of_an_agent_leaves_after_its_lines_were_synced() {
    let scratch = Scratch::new("fsync");
    let stomp = Port::free();
    let http = Port::free();
    let topology = format!(
        "mesh: test\nself_metrics: off\nqueue: {QUEUE}\nagents:\n  edge:\n    listen: {{ stomp: \"{}\", http: \"{}\" }}\n    \
         spool: {{ dir: {} }}\n",
        stomp.address(),
        http.address(),
        scratch.path().join("spool").display(),
    );
    let topology = scratch.write("topology.yaml", &topology);

    let trace = scratch.path().join("trace");
    let wrapper = strace::wrapper(&trace, durability::CALLS);
    let wrapper: Vec<&str> = wrapper.iter().map(String::as_str).collect();
    let mut agent = Packetboat::start(&["agent", "edge"], &topology, http.address(), &scratch, &wrapper);
    agent.ready();

    let sends_per_session = short_or_full(300, 5_000);
    let points = Points::new("fsync", 100, SESSIONS * sends_per_session);
    std::thread::scope(|scope| {
        for session in 0..SESSIONS {
            let points = &points;
            let address = stomp.address();
            scope.spawn(move || {
                send_all(address, points, session * sends_per_session..(session + 1) * sends_per_session);
            });
        }
    });
    assert!(agent.terminate(LIMIT).success());

    let calls = strace::read(&trace, LIMIT);
    assert_eq!(durability::faults(&calls, &sends(&points)), []);

    let syncs_parent =
        |call: &strace::Call| call.name == "fsync" && scratch.path().to_str() == Some(&call.target);
    assert!(calls.iter().any(syncs_parent), "the new directory of the spool survives a power cut");

    let mut wal_calls = calls.iter().filter(|call| call.target.ends_with("-wal"));
    assert!(wal_calls.all(|call| call.name != "fsync"), "SQLite uses the faster fdatasync");
}

#[test]
fn a_receiver_with_synchronous_full_has_no_faults() {
    assert_eq!(faults_of_committer("FULL"), []);
}

#[test]
fn receipts_before_the_sync_are_found_with_synchronous_normal() {
    let violations = faults_of_committer("NORMAL");
    // With NORMAL, SQLite syncs its log only before it copies the log into the database. That is rare.
    assert!(violations.len() > SENDS_TO_COMMITTER / 2, "{violations:?}");
    assert!(violations.iter().all(|violation| matches!(violation, Fault::NotSynced(_))), "{violations:?}");
}

const SENDS_TO_COMMITTER: usize = 100;

fn faults_of_committer(synchronous: &str) -> Vec<Fault> {
    let scratch = Scratch::new("committer");
    let port = Port::free();
    let trace = scratch.path().join("trace");

    let mut arguments = strace::wrapper(&trace, durability::CALLS);
    arguments.push(helper("committer").display().to_string());
    arguments.extend([
        port.number().to_string(),
        scratch.path().display().to_string(),
        synchronous.to_owned(),
    ]);
    let mut command = Process::command(&arguments[0]);
    command.args(&arguments[1..]);
    let mut committer = Process::spawn("committer", &mut command, &scratch.path().join("log"));

    let points = Points::new("fsync", 100, SENDS_TO_COMMITTER);
    send_all(port.address(), &points, points.all());
    assert!(committer.wait(LIMIT).success());

    durability::faults(&strace::read(&trace, LIMIT), &sends(&points))
}

/// Sends one line per SEND, with several SENDs in flight, so that they share a commit and a receipt could be early or
/// late.
fn send_all(address: SocketAddr, points: &Points, numbers: Range<usize>) {
    let load = StompLoad { destination: QUEUE.to_owned(), lines_per_send: 1, window: 20 };
    let session = until(LIMIT, "a session", || Stomp::connect(address, &[]));

    let outcome = load.run(Ok(session), points, numbers.clone(), &AtomicUsize::new(0));
    assert!(outcome.broken.is_none(), "{outcome:?}");
    assert_eq!(outcome.numbers().count(), numbers.len());
}

/// The line of each SEND, by the id of its receipt.
fn sends(points: &Points) -> BTreeMap<String, String> {
    points
        .all()
        .map(|number| (format!("{number}-{}", number + 1), points.lines(number..number + 1)))
        .collect()
}
