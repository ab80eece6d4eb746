//! The receiver deduplicates thousands of late batches. Their link carries only the metrics selected by its `match`, so
//! the receiver sees a gap after every sequence number.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::stomp::StompConnection;
use tests::deployment::{AgentEntry, Deployment};
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of batches for each queue.
const BATCHES_PER_QUEUE: usize = 6_000;
/// The link breaks after this many bytes of receipts, partway through the transfer.
const BROKEN_AFTER_BYTES: u64 = 60_000;

struct SenderAndHub {
    link: FaultProxy,
    deployment: Deployment,
}

impl SenderAndHub {
    fn new() -> Self {
        let deployment = Deployment::new("late", &["sender", "hub"]);
        let link = FaultProxy::new(deployment.node("hub").stomp_address());
        Self { link, deployment }
    }

    /// Writes a topology for three kinds of metrics. Metrics `a.**` of `/queue/graphite` go to `to`, those of
    /// `/queue/b` go to the hub, and all others wait.
    fn write_topology(&self, file: &str, hub_stomp: &str, to: &str) -> PathBuf {
        let deployment = &self.deployment;
        let entry = |name| AgentEntry::new(name).spool_dir(&deployment.path(name));
        let sender = entry("sender")
            .listen("stomp", deployment.node("sender").stomp_address())
            .listen("http", deployment.node("sender").http_address());
        let hub = entry("hub")
            .listen("stomp", hub_stomp)
            .listen("http", deployment.node("hub").http_address());
        let nowhere = entry("nowhere").listen("stomp", "127.0.0.1:2");

        let forward = [
            "forward:",
            &format!("  - {{ name: late, to: {to}, queue: /queue/graphite, match: [a.**] }}"),
            "  - { name: early, to: hub, queue: /queue/b, match: [a.**] }",
            "  - { name: rest, to: 'graphite://127.0.0.1:1' }",
        ];
        deployment
            .topology()
            .setting("queues: [/queue/b]")
            .custom_agent(&sender, &forward)
            .custom_agent(&hub, &[])
            .custom_agent(&nowhere, &[])
            .write_as(file)
    }

    /// Sends transactions. Each creates one batch for `queue` and one for the link `rest`.
    fn fill_queue(&self, queue: &str) {
        let mut session =
            StompConnection::connect(self.deployment.node("sender").stomp_address(), &[]).unwrap();
        for number in 0..BATCHES_PER_QUEUE {
            let transaction = ("transaction", "t");
            session.write_frame("BEGIN", &[transaction], b"").unwrap();
            for (queue, name) in [(queue, "a"), ("/queue/graphite", "rest")] {
                let line = format!("{name}.{queue}.{number} 1 1700000000");
                session
                    .write_frame("SEND", &[("destination", queue), transaction], line.as_bytes())
                    .unwrap();
            }
            session.write_frame("COMMIT", &[transaction], b"").unwrap();
        }
        session.disconnect().unwrap();
    }
}

fn wait_for_backlog(agent: &PacketboatProcess, link: &str, expected: usize) {
    poll_until(TEST_TIMEOUT, &format!("{expected} lines for {link}"), || {
        let backlog = agent.backlog(link);
        ok_if(usize::try_from(backlog) == Ok(expected), backlog)
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn thousands_of_late_batches_are_accepted_once() {
    let mesh = SenderAndHub::new();
    let proxy_address = mesh.link.address().to_string();
    let hub_address = mesh.deployment.node("hub").stomp_address().to_string();
    let hub_topology = mesh.write_topology("hub.yaml", &hub_address, "hub");
    let hub = mesh.deployment.start_agent("hub", &hub_topology);
    let start_sender = |topology: &PathBuf| mesh.deployment.start_agent("sender", topology);

    let mut sender = start_sender(&mesh.write_topology("before.yaml", &proxy_address, "nowhere"));
    mesh.fill_queue("/queue/graphite");
    mesh.fill_queue("/queue/b");
    wait_for_backlog(&sender, "early:/queue/b", 0);
    wait_for_backlog(&sender, "late", BATCHES_PER_QUEUE);
    assert!(sender.terminate(TEST_TIMEOUT).success());

    mesh.link
        .stall_after_bytes(TrafficDirection::Down, BROKEN_AFTER_BYTES);
    let sender = start_sender(&mesh.write_topology("after.yaml", &proxy_address, "hub"));
    poll_until(TEST_TIMEOUT, "receipts that do not arrive", || {
        ok_if(mesh.link.is_stalled(), mesh.link.bytes_down())
    });
    mesh.link.reset_all();
    mesh.link.restore();
    wait_for_backlog(&sender, "late", 0);

    let duplicates = hub.metrics().sum("packetboat_duplicate_batches_total");
    assert!(duplicates.is_some_and(|count| count > 0.0), "some batches arrived twice");
    assert_eq!(hub.status()["spool"]["accepted"]["lines"], 2 * BATCHES_PER_QUEUE);

    let dir = mesh.deployment.path("hub");
    let export = run_packetboat(&["spool", "export", "--dir", dir.to_str().unwrap()]).stdout;
    let lines: HashSet<&[u8]> = export
        .split(|&byte| byte == b'\n')
        .filter(|line| !line.is_empty())
        .collect();
    assert_eq!(lines.len(), 2 * BATCHES_PER_QUEUE);
}
