//! A hub whose peers restart repeatedly or are restored from a snapshot. One peer is a real agent. The test simulates
//! the others at the protocol level, where a restart is a new epoch.

#![expect(clippy::print_stdout, reason = "times are printed and never asserted")]

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use forwarder::crc::crc32c;
use tests::clients::load::plaintext;
use tests::clients::stomp::Stomp;
use tests::deployment::node::drained;
use tests::deployment::{AgentEntry, Deployment, forward_to_graphite};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::{Points, now_seconds};
use tests::short_or_full;
use tests::wait::{until, when};
use tokio::time::Instant;

const LIMIT: Duration = Duration::from_secs(180);
/// After this many starts of each peer, the hub has begun to evict old records.
const FIRST_STARTS: usize = 8;

/// `real` and the simulated peers send to `hub`, which sends to `core`, which writes to Graphite.
struct HubWithPeers {
    real: Packetboat,
    hub: Packetboat,
    core: Packetboat,
    played: Vec<Played>,
    topology: PathBuf,
    sink: Sink,
    deployment: Deployment,
}

/// A simulated peer.
struct Played {
    name: String,
    session: Stomp,
}

impl Played {
    fn send(&mut self, epoch: usize, seq: usize, accepted_ms: i64, lines: &str) {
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
        self.session.write("SEND", &headers, body).unwrap();
    }

    fn receipt(&mut self) {
        self.session.read_receipt().unwrap();
    }
}

impl HubWithPeers {
    fn start(peer_count: usize) -> Self {
        let deployment = Deployment::new("long-life", &["real", "hub", "core"]);
        let sink = Sink::alone();

        let hub_entry = deployment.agent_entry("hub").spool_limits("max_size: 16MiB, when_full: refuse");
        let core_entry =
            deployment.agent_entry("core").spool_limits("max_size: 16MiB, when_full: drop_oldest");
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
        let real = deployment.start_agent("real", &topology);

        let mut simulated_peers = Vec::new();
        for name in peer_names {
            let headers = [("packetboat-wire", "1"), ("packetboat-node", &name)];
            let session = Stomp::connect(deployment.node("hub").stomp(), &headers).unwrap();
            simulated_peers.push(Played { name, session });
        }

        Self { real, hub, core, played: simulated_peers, topology, sink, deployment }
    }

    /// Restarts each peer and sends one point from it.
    fn restart_all(&mut self, points: &Points, start: usize) {
        let first = start * (self.played.len() + 1);
        for (peer, point) in self.played.iter_mut().zip(first + 1..) {
            peer.send(point, 1, now_seconds() * 1000, &points.lines(point..point + 1));
        }
        self.restart_real(points, first);

        for peer in &mut self.played {
            peer.receipt();
        }
        drained(&self.hub, "core");

        // The small spool of `core` drops its oldest batches if the test outruns its link.
        until(LIMIT, "a short backlog", || {
            let backlog = self.core.backlog("sink");
            when(backlog < 30_000, backlog)
        });
    }

    fn restart_real(&mut self, points: &Points, point: usize) {
        self.real.kill();
        self.real.restart();
        self.real.ready();

        plaintext(self.deployment.node("real").graphite(), points, point..point + 1).unwrap();
        drained(&self.real, "hub");
    }

    fn check_arrived_once(&self, points: &Points) {
        drained(&self.hub, "core");
        drained(&self.core, "sink");

        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.missing.len(), 0);
        assert_eq!(comparison.altered.len(), 0);
        assert_eq!(self.core.status()["spool"]["accepted"]["lines"], points.count());
    }

    /// Returns whether `packetboat audit` succeeded, and its output for the real agents.
    fn audit(&self) -> (bool, String) {
        let audit = command(&["audit", "-t", self.topology.to_str().unwrap()]);
        let text = String::from_utf8(audit.stdout).unwrap();
        let lines = text.lines().filter(|line| !line.contains("edge-"));
        (audit.status.success(), lines.collect::<Vec<_>>().join("\n"))
    }

    /// Checks `status` and `audit`, and prints the idle hub's resource usage. Returns the size of its spool file.
    fn check_idle(&self, starts: usize) -> u64 {
        drained(&self.core, "sink");
        until(LIMIT, "an empty spool", || {
            let spool = &self.hub.status()["spool"];
            when(
                spool["used_bytes"].as_u64().unwrap() < 512 * 1024 && spool["is_full"] == false,
                spool["used_bytes"].clone(),
            )
        });

        let started_at = Instant::now();
        let (is_explained, text) = self.audit();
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

        let cpu = self.idle_percent();
        println!(
            "{starts} starts: file {file_bytes}, used {used_bytes}, idle CPU {cpu:.2} %, status {status_ms} ms, audit {audit_ms} ms"
        );
        file_bytes.as_u64().unwrap()
    }

    /// Measures the hub's CPU usage as a percentage of one core.
    fn idle_percent(&self) -> f64 {
        let cpu_ns_before = self.hub_cpu_ns();
        let started_at = Instant::now();
        until(LIMIT, "the end of the measurement", || {
            when(started_at.elapsed().as_secs() >= short_or_full(1, 8), "it runs")
        });

        let cpu_seconds = (self.hub_cpu_ns() - cpu_ns_before) / 1e9;
        100.0 * cpu_seconds / started_at.elapsed().as_secs_f64()
    }

    /// The total CPU time of the hub's threads.
    fn hub_cpu_ns(&self) -> f64 {
        fs::read_dir(format!("/proc/{}/task", self.hub.id()))
            .unwrap()
            .filter_map(|thread| fs::read_to_string(thread.ok()?.path().join("schedstat")).ok())
            .filter_map(|times| times.split(' ').next()?.parse::<f64>().ok())
            .sum()
    }

    /// Copies a file in the spool of the hub while the hub is stopped.
    fn copy_at_hub(&mut self, from: &str, to: &str) {
        assert!(self.hub.terminate(LIMIT).success());
        let dir = self.deployment.path("hub");
        fs::copy(dir.join(from), dir.join(to)).unwrap();
        self.hub.restart();
        self.hub.ready();
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_hub_with_600_neighbours_does_not_age_with_their_restarts() {
    let mut mesh = HubWithPeers::start(599);
    let starts = short_or_full(16, 1001);
    let points = Points::new("life", 600, 600 * starts);

    for start in 0..FIRST_STARTS {
        mesh.restart_all(&points, start);
    }
    let initial_bytes = mesh.check_idle(FIRST_STARTS);

    for start in FIRST_STARTS..starts {
        mesh.restart_all(&points, start);
    }
    mesh.check_arrived_once(&points);
    let final_bytes = mesh.check_idle(starts);
    assert!(
        final_bytes < initial_bytes + (1 << 20),
        "the file grew from {initial_bytes} to {final_bytes} bytes"
    );

    // The hub has evicted many records, but `audit` still finds a real loss.
    mesh.played.clear();
    mesh.copy_at_hub("spool.db", "backup");
    mesh.restart_real(&points, 0);
    mesh.copy_at_hub("backup", "spool.db");

    let (is_explained, text) = mesh.audit();
    assert!(!is_explained && text.contains("older than the receiver's records, 1 UNEXPLAINED"), "{text}");
}

/// The peer and its clock are rolled back to just after batch 3. It resends those three batches, then reuses sequence
/// numbers 4 to 20 for new lines. After a link outage, it sends them all again.
#[test]
fn a_neighbour_that_returns_to_a_snapshot_loses_nothing() {
    let mut mesh = HubWithPeers::start(1);
    let accepted_ms = now_seconds() * 1000;
    let points = Points::new("snapshot", 100, 3700);

    for shift in [0, 1700, 1700] {
        for seq in 1..=20 {
            let first = (seq - 1) * 100 + if seq > 3 { shift } else { 0 };
            mesh.played[0].send(1, seq, accepted_ms, &points.lines(first..first + 100));
            mesh.played[0].receipt();
        }
    }

    mesh.check_arrived_once(&points);
    let (is_explained, text) = mesh.audit();
    assert!(is_explained, "{text}");
}
