//! `packetboat audit` accounts for every batch of three agents under load, despite crashes and link outages (I28). It
//! also identifies a batch that was deleted from a spool manually.

use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use rusqlite::Connection;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};
use tests::{seeded_rng, short_or_full};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Each failure is injected within this many bytes of link traffic.
const MAX_BYTES_BEFORE_FAILURE: u64 = 5_000;

/// `edge` sends to `hub`. `core` collects from `hub` and writes to Graphite.
struct AuditedMesh {
    /// `edge`, `hub` and `core`.
    agents: [PacketboatProcess; 3],
    /// From `edge` to `hub`, and from `core` to `hub`.
    links: [FaultProxy; 2],
    /// The plaintext addresses of `edge` and `hub`.
    inputs: [SocketAddr; 2],
    topology: PathBuf,
    deployment: Deployment,
    _sink: MockGraphite,
}

impl AuditedMesh {
    fn start() -> Self {
        let deployment = Deployment::new("audit", &["edge", "hub", "core"]);
        let sink = MockGraphite::standalone();
        let inputs = ["edge", "hub"].map(|name| deployment.node(name).graphite_address());
        let hub_address = deployment.node("hub").stomp_address();
        let links = [FaultProxy::new(hub_address), FaultProxy::new(hub_address)];

        let edge_entry = deployment.http_only_entry("edge").listen("graphite", inputs[0]);
        let core_entry = deployment.http_only_entry("core");
        let builder = deployment
            .topology()
            .with_self_metrics()
            .custom_agent(&edge_entry, &["forward: { to: hub }"])
            .agent("hub", &[])
            .custom_agent(&core_entry, &["collect: hub", &forward_to_graphite("sink", sink.address())]);

        // Each agent reaches `hub` at a different address, so each has its own topology file.
        let topology = builder.write_as("hub.yaml");
        let agents = [
            deployment.start_agent("edge", &builder.write_with_proxy("edge.yaml", hub_address, &links[0])),
            deployment.start_agent("hub", &topology),
            deployment.start_agent("core", &builder.write_with_proxy("core.yaml", hub_address, &links[1])),
        ];

        Self { agents, links, inputs, topology, deployment, _sink: sink }
    }

    /// Kills an agent or cuts a link after a random number of bytes, then restores it.
    fn inject_random_failure(agents: &mut [PacketboatProcess; 3], links: &[FaultProxy; 2], random: &mut Rng) {
        let link = &links[random.usize(..2)];
        let direction = [TrafficDirection::Up, TrafficDirection::Down][random.usize(..2)];
        // An index beyond the three agents selects the link.
        let victim_index = random.usize(..5);
        let byte_offset = random.u64(..MAX_BYTES_BEFORE_FAILURE);
        let name = ["edge", "hub", "core"].get(victim_index).unwrap_or(&"a link");
        println!("{name} fails after {byte_offset} bytes {direction:?}");

        match agents.get_mut(victim_index) {
            Some(victim) => {
                link.stall_after_bytes(direction, byte_offset);
                poll_until(TEST_TIMEOUT, "the moment", || {
                    ok_if(link.is_stalled(), link.forwarded_bytes(direction))
                });
                victim.kill();
                link.reset_all();
                victim.restart();
                victim.wait_until_ready();
            }
            None => {
                link.disconnect_after_bytes(direction, byte_offset);
                poll_until(TEST_TIMEOUT, "the cut", || {
                    ok_if(link.is_disconnected(), link.forwarded_bytes(direction))
                });
            }
        }

        link.restore();
    }

    /// Returns whether the audit succeeded, and its output.
    fn run_audit(topology: &Path) -> (bool, String) {
        let audit = run_packetboat(&["audit", "-t", topology.to_str().unwrap()]);
        let text = [audit.stdout, audit.stderr]
            .map(|text| String::from_utf8(text).unwrap())
            .concat();
        (audit.status.success(), text)
    }
}

/// Sends points to both inputs until `stop` is set, whether or not they are accepted.
fn send_until_stopped(inputs: &[SocketAddr; 2], stop: &AtomicBool, round: &AtomicUsize) {
    while !stop.load(Ordering::SeqCst) {
        for &input in inputs {
            let points = TestPoints::new(&format!("flow.{}", round.fetch_add(1, Ordering::SeqCst)), 50, 50);
            // If the agent is down, it has not acknowledged these points. Wait for it to return before sending more.
            if send_plaintext(input, &points, points.all()).is_err() {
                let is_back = || stop.load(Ordering::SeqCst) || TcpStream::connect(input).is_ok();
                poll_until(TEST_TIMEOUT, "a live agent", || ok_if(is_back(), "it is dead"));
            }
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn nothing_is_unexplained_until_a_batch_is_deleted_by_hand() {
    let mut mesh = AuditedMesh::start();
    let mut random = seeded_rng();
    let stop = AtomicBool::new(false);
    let round = AtomicUsize::new(0);

    let AuditedMesh { agents, links, inputs, topology, .. } = &mut mesh;
    thread::scope(|scope| {
        scope.spawn(|| send_until_stopped(inputs, &stop, &round));
        // Stops the load even if this thread panics.
        let _stop = StopOnDrop(&stop);
        for _ in 0..short_or_full(10, 100) {
            AuditedMesh::inject_random_failure(agents, links, &mut random);
            let (is_explained, text) = AuditedMesh::run_audit(topology);
            assert!(is_explained, "{text}");
        }
    });

    let (is_explained, text) = AuditedMesh::run_audit(&mesh.topology);
    assert!(is_explained && !text.contains("no longer provable"), "{text}");
    assert!(text.contains("\nhub -> core: "), "{text}");

    let (epoch, seq) = mesh.delete_backlog_batch();
    let (is_explained, text) = AuditedMesh::run_audit(&mesh.topology);
    let expected = format!("UNEXPLAINED: origin edge, epoch {epoch}, numbers {seq}\n");
    assert!(!is_explained && text.contains(&expected), "{expected} is not in {text}");
    assert!(text.ends_with("packetboat: 1 batch is unexplained\n"), "{text}");
}

struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl AuditedMesh {
    /// Queues batches at `edge`, and deletes one while the agent is stopped. Returns its epoch and sequence number.
    fn delete_backlog_batch(&mut self) -> (String, u64) {
        self.links[0].disconnect();
        for round in 0..5 {
            let points = TestPoints::new(&format!("waits.{round}"), 10, 10);
            send_plaintext(self.inputs[0], &points, points.all()).unwrap();
        }
        assert!(self.agents[0].terminate(TEST_TIMEOUT).success());

        let dir = self.deployment.path("edge");
        let export = run_packetboat(&["spool", "export", "--numbers", "--dir", dir.to_str().unwrap()]);
        let export = String::from_utf8(export.stdout).unwrap();
        let last_line = export.lines().next_back().unwrap();
        let fields: Vec<&str> = last_line.split(['\t', ':']).collect();
        let [_, epoch, seq, ..] = fields[..] else {
            panic!("{last_line}")
        };

        let spool = Connection::open(dir.join("spool.db")).unwrap();
        // A nearly empty spool stores the body inline in the batch row.
        let newest_batch_query = "SELECT max(id), inline IS NULL AND block IS NULL FROM batch";
        let (id, has_body): (i64, bool) =
            spool.query_row(newest_batch_query, [], |row| row.try_into()).unwrap();
        for sql in ["DELETE FROM delivery WHERE batch = ?1", "DELETE FROM batch WHERE id = ?1"] {
            assert_eq!(spool.execute(sql, [id]).unwrap(), 1);
        }
        assert_eq!(spool.execute("DELETE FROM body WHERE id = ?1", [id]).unwrap(), usize::from(has_body));
        drop(spool);

        self.agents[0].restart();
        self.agents[0].wait_until_ready();
        (epoch.to_owned(), seq.parse().unwrap())
    }
}
