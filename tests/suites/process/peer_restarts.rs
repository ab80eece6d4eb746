//! A hub whose peers restart repeatedly or are restored from a snapshot. One peer is a real agent. The test simulates
//! the others at the protocol level, where a restart is a new epoch.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use forwarder::crc::crc32c;
use tests::clients::load::send_plaintext;
use tests::clients::stomp::StompConnection;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{AgentEntry, Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::{TestPoints, now_seconds};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};
use tokio::time::Instant;

const TEST_TIMEOUT: Duration = Duration::from_secs(180);
/// After this many starts of each peer, the hub has begun to evict old records.
const STARTS_UNTIL_EVICTION: usize = 8;

/// `real` and the simulated peers send to `hub`, which sends to `core`, which writes to Graphite.
struct HubWithPeers {
    real_peer: PacketboatProcess,
    hub: PacketboatProcess,
    core: PacketboatProcess,
    simulated_peers: Vec<SimulatedPeer>,
    topology: PathBuf,
    sink: MockGraphite,
    deployment: Deployment,
}

/// A simulated peer.
struct SimulatedPeer {
    name: String,
    session: StompConnection,
}

impl SimulatedPeer {
    fn send_batch(&mut self, epoch: usize, seq: usize, accepted_ms: i64, lines: &str) {
        let body = lines.trim_end().as_bytes();
        let headers = [
            ("destination", "/queue/graphite"),
            ("receipt", "taken"),
            ("packetboat-wire", "1"),
            ("packetboat-mesh", "test"),
            ("packetboat-origin", &self.name),
            ("packetboat-hops", &self.name),
            ("packetboat-epoch", &format!("{:032x}", fastrand::Rng::with_seed(epoch as u64).u128(..))),
            ("packetboat-seq", &format!("{seq}-{seq}")),
            ("packetboat-count", &lines.lines().count().to_string()),
            ("packetboat-accepted", &format!("{accepted_ms}-{accepted_ms}")),
            ("packetboat-crc", &format!("{:08x}", crc32c(body))),
        ];
        self.session.write_frame("SEND", &headers, body).unwrap();
    }

    fn read_receipt(&mut self) {
        self.session.read_receipt().unwrap();
    }
}

impl HubWithPeers {
    fn start(peer_count: usize) -> Self {
        let deployment = Deployment::new("long-life", &["real", "hub", "core"]);
        let sink = MockGraphite::standalone();

        let hub_entry = deployment
            .agent_entry("hub")
            .spool_limits("max_size: 16MiB, when_full: refuse");
        let core_entry = deployment
            .agent_entry("core")
            .spool_limits("max_size: 16MiB, when_full: drop_oldest");
        let mut builder = deployment
            .topology()
            .agent("real", &["forward: { to: hub }"])
            .custom_agent(&hub_entry, &["forward: { to: core }"])
            .custom_agent(&core_entry, &[&forward_to_graphite("sink", sink.address())]);

        let peer_names: Vec<String> = (0..peer_count).map(|number| format!("edge-{number}")).collect();
        for (name, port) in peer_names.iter().zip(2000..) {
            // Nothing listens on or connects to this port.
            let entry = AgentEntry::new(name).listen("graphite", format!("127.0.0.1:{port}"));
            builder = builder.custom_agent(&entry, &["forward: { to: hub }"]);
        }

        let topology = builder.write();
        let core = deployment.start_agent("core", &topology);
        let hub = deployment.start_agent("hub", &topology);
        let real_peer = deployment.start_agent("real", &topology);

        let mut simulated_peers = Vec::new();
        for name in peer_names {
            let headers = [
                ("packetboat-wire", "1"),
                ("packetboat-node", &name),
                ("packetboat-knows", forwarder::wire::CAPABILITIES),
            ];
            let session = StompConnection::connect(deployment.node("hub").stomp_address(), &headers).unwrap();
            simulated_peers.push(SimulatedPeer { name, session });
        }

        Self {
            real_peer,
            hub,
            core,
            simulated_peers,
            topology,
            sink,
            deployment,
        }
    }

    /// Restarts each peer and sends one point from it.
    fn restart_all_peers(&mut self, points: &TestPoints, start: usize) {
        let first = start * (self.simulated_peers.len() + 1);
        for (peer, point) in self.simulated_peers.iter_mut().zip(first + 1..) {
            peer.send_batch(point, 1, now_seconds() * 1000, &points.lines(point..point + 1));
        }
        self.restart_real_peer(points, first);

        for peer in &mut self.simulated_peers {
            peer.read_receipt();
        }
        wait_for_empty_backlog(&self.hub, "core");

        // The small spool of `core` drops its oldest batches if the test outruns its link.
        poll_until(TEST_TIMEOUT, "a short backlog", || {
            let backlog = self.core.backlog("sink");
            ok_if(backlog < 30_000, backlog)
        });
    }

    fn restart_real_peer(&mut self, points: &TestPoints, point: usize) {
        self.real_peer.kill();
        self.real_peer.restart();
        self.real_peer.wait_until_ready();

        send_plaintext(self.deployment.node("real").graphite_address(), points, point..point + 1).unwrap();
        wait_for_empty_backlog(&self.real_peer, "hub");
    }

    fn check_arrived_once(&self, points: &TestPoints) {
        wait_for_empty_backlog(&self.hub, "core");
        wait_for_empty_backlog(&self.core, "sink");

        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.missing.len(), 0);
        assert_eq!(comparison.altered.len(), 0);
        assert_eq!(self.core.status()["spool"]["accepted"]["lines"], points.count());
    }

    /// Returns whether `packetboat audit` succeeded, and its output for the real agents.
    fn run_audit(&self) -> (bool, String) {
        let audit = run_packetboat(&["audit", "-t", self.topology.to_str().unwrap()]);
        let text = String::from_utf8(audit.stdout).unwrap();
        let lines = text.lines().filter(|line| !line.contains("edge-"));
        (audit.status.success(), lines.collect::<Vec<_>>().join("\n"))
    }

    /// Checks `status` and `audit`, and prints the idle hub's resource usage. Returns the size of its spool file.
    fn check_idle(&self, starts: usize) -> u64 {
        wait_for_empty_backlog(&self.core, "sink");
        poll_until(TEST_TIMEOUT, "an empty spool", || {
            let spool = &self.hub.status()["spool"];
            ok_if(
                spool["used_bytes"].as_u64().unwrap() < 512 * 1024 && spool["is_full"] == false,
                spool["used_bytes"].clone(),
            )
        });

        let started_at = Instant::now();
        let (is_explained, text) = self.run_audit();
        let audit_ms = started_at.elapsed().as_millis();
        assert!(
            is_explained && !text.contains("no longer provable") && !text.contains("cannot be reached"),
            "{text}"
        );

        let started_at = Instant::now();
        let spool = &self.hub.status()["spool"];
        let status_ms = started_at.elapsed().as_millis();
        let used_bytes = &spool["used_bytes"];
        let file_bytes = &spool["file_bytes"];

        let cpu = self.measure_idle_cpu_percent();
        println!(
            "{starts} starts: file {file_bytes}, used {used_bytes}, idle CPU {cpu:.2} %, status {status_ms} ms, audit {audit_ms} ms"
        );
        file_bytes.as_u64().unwrap()
    }

    /// Measures the hub's CPU usage as a percentage of one core.
    fn measure_idle_cpu_percent(&self) -> f64 {
        let cpu_ns_before = self.hub_cpu_ns();
        let started_at = Instant::now();
        poll_until(TEST_TIMEOUT, "the end of the measurement", || {
            ok_if(started_at.elapsed().as_secs() >= short_or_full(1, 8), "it runs")
        });

        let cpu_seconds = (self.hub_cpu_ns() - cpu_ns_before) / 1e9;
        100.0 * cpu_seconds / started_at.elapsed().as_secs_f64()
    }

    /// The total CPU time of the hub's threads.
    fn hub_cpu_ns(&self) -> f64 {
        fs::read_dir(format!("/proc/{}/task", self.hub.pid()))
            .unwrap()
            .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("schedstat")).ok())
            .filter_map(|times| times.split(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Copies a file in the spool of the hub while the hub is stopped.
    fn copy_hub_spool_file(&mut self, from: &str, to: &str) {
        assert!(self.hub.terminate(TEST_TIMEOUT).success());
        let dir = self.deployment.path("hub");
        fs::copy(dir.join(from), dir.join(to)).unwrap();
        self.hub.restart();
        self.hub.wait_until_ready();
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_hub_with_600_peers_does_not_age_with_their_restarts() {
    let mut mesh = HubWithPeers::start(599);
    let starts = short_or_full(16, 1001);
    let points = TestPoints::new("life", 600, 600 * starts);

    for start in 0..STARTS_UNTIL_EVICTION {
        mesh.restart_all_peers(&points, start);
    }
    let initial_bytes = mesh.check_idle(STARTS_UNTIL_EVICTION);

    for start in STARTS_UNTIL_EVICTION..starts {
        mesh.restart_all_peers(&points, start);
    }
    mesh.check_arrived_once(&points);
    let final_bytes = mesh.check_idle(starts);
    assert!(
        final_bytes < initial_bytes + (1 << 20),
        "the file grew from {initial_bytes} to {final_bytes} bytes"
    );

    // The hub has evicted many records, but `audit` still finds a real loss.
    mesh.simulated_peers.clear();
    mesh.copy_hub_spool_file("spool.db", "backup");
    mesh.restart_real_peer(&points, 0);
    mesh.copy_hub_spool_file("backup", "spool.db");

    let (is_explained, text) = mesh.run_audit();
    assert!(!is_explained && text.contains("older than the receiver's records, 1 UNEXPLAINED"), "{text}");
}

/// The peer and its clock are rolled back to just after batch 3. It resends those three batches, then reuses sequence
/// numbers 4 to 20 for new lines. After a link outage, it sends them all again.
#[test]
fn a_peer_that_returns_to_a_snapshot_loses_nothing() {
    let mut mesh = HubWithPeers::start(1);
    let accepted_ms = now_seconds() * 1000;
    let points = TestPoints::new("snapshot", 100, 3700);

    for shift in [0, 1700, 1700] {
        for seq in 1..=20 {
            let first = (seq - 1) * 100 + if seq > 3 { shift } else { 0 };
            mesh.simulated_peers[0].send_batch(1, seq, accepted_ms, &points.lines(first..first + 100));
            mesh.simulated_peers[0].read_receipt();
        }
    }

    mesh.check_arrived_once(&points);
    let (is_explained, text) = mesh.run_audit();
    assert!(is_explained, "{text}");
}
