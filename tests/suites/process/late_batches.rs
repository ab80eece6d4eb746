//! The receiver deduplicates thousands of late batches. Their link carries only the metrics selected by its `match`, so
//! the receiver sees a gap after every sequence number.

use std::collections::HashSet;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::stomp::Stomp;
use tests::faults::proxy::{Direction, Proxy};
use tests::packetboat::{Packetboat, command};
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
/// Number of batches for each queue.
const BATCHES: usize = 6_000;
/// The link breaks after this many bytes of receipts, partway through the transfer.
const BROKEN_AFTER_BYTES: u64 = 60_000;

struct Mesh {
    /// The STOMP and HTTP ports of the sender, then those of the hub.
    ports: [Port; 4],
    link: Proxy,
    scratch: Scratch,
}

impl Mesh {
    fn new() -> Self {
        let ports: [Port; 4] = std::array::from_fn(|_| Port::free());
        let link = Proxy::before(ports[2].address());
        Self { ports, link, scratch: Scratch::new("late") }
    }

    /// Writes a topology for three kinds of metrics. Metrics `a.**` of `/queue/graphite` go to `to`, those of
    /// `/queue/b` go to the hub, and all others wait.
    fn topology(&self, file: &str, hub: &str, to: &str) -> PathBuf {
        let [stomp, http, _, hub_http] = self.ports.each_ref().map(Port::address);
        let dir = self.scratch.path().display();
        let text = format!(
            "mesh: test
self_metrics: off
queues: [/queue/b]
agents:
  sender:
    listen: {{ stomp: \"{stomp}\", http: \"{http}\" }}
    spool: {{ dir: {dir}/sender }}
    forward:
      - {{ name: late, to: {to}, queue: /queue/graphite, match: [a.**] }}
      - {{ name: early, to: hub, queue: /queue/b, match: [a.**] }}
      - {{ name: rest, to: \"graphite://127.0.0.1:1\" }}
  hub: {{ listen: {{ stomp: \"{hub}\", http: \"{hub_http}\" }}, spool: {{ dir: {dir}/hub }} }}
  nowhere: {{ listen: {{ stomp: \"127.0.0.1:2\" }}, spool: {{ dir: {dir}/nowhere }} }}
"
        );
        self.scratch.write(file, &text)
    }

    /// Sends transactions. Each creates one batch for `queue` and one for the link `rest`.
    fn fill(&self, queue: &str) {
        let mut session = Stomp::connect(self.ports[0].address(), &[]).unwrap();
        for number in 0..BATCHES {
            let transaction = ("transaction", "t");
            session.write("BEGIN", &[transaction], b"").unwrap();
            for (queue, name) in [(queue, "a"), ("/queue/graphite", "rest")] {
                let line = format!("{name}.{queue}.{number} 1 1700000000");
                session.write("SEND", &[("destination", queue), transaction], line.as_bytes()).unwrap();
            }
            session.write("COMMIT", &[transaction], b"").unwrap();
        }
        session.disconnect().unwrap();
    }
}

fn waits(agent: &Packetboat, link: &str, expected: usize) {
    until(LIMIT, &format!("{expected} lines for {link}"), || {
        let backlog = agent.backlog(link);
        when(usize::try_from(backlog) == Ok(expected), backlog)
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn thousands_of_late_batches_are_taken_once() {
    let mesh = Mesh::new();
    let (through, own) = (mesh.link.address().to_string(), mesh.ports[2].address().to_string());
    let hubs = mesh.topology("hub.yaml", &own, "hub");
    let hub = Packetboat::agent("hub", &hubs, mesh.ports[3].address(), &mesh.scratch);
    let start =
        |topology: &PathBuf| Packetboat::agent("sender", topology, mesh.ports[1].address(), &mesh.scratch);

    let mut sender = start(&mesh.topology("before.yaml", &through, "nowhere"));
    mesh.fill("/queue/graphite");
    mesh.fill("/queue/b");
    waits(&sender, "early:/queue/b", 0);
    waits(&sender, "late", BATCHES);
    assert!(sender.terminate(LIMIT).success());

    mesh.link.hold_after_bytes(Direction::Down, BROKEN_AFTER_BYTES);
    let sender = start(&mesh.topology("after.yaml", &through, "hub"));
    until(LIMIT, "receipts that do not arrive", || when(mesh.link.is_held(), mesh.link.bytes_down()));
    mesh.link.reset_all();
    mesh.link.restore();
    waits(&sender, "late", 0);

    assert!(
        hub.metrics().sum("packetboat_duplicate_batches_total") > Some(0.0),
        "some batches arrived twice"
    );
    assert_eq!(hub.status()["spool"]["accepted"]["lines"], 2 * BATCHES);
    let dir = mesh.scratch.path().join("hub");
    let export = command(&["spool", "export", "--dir", dir.to_str().unwrap()]).stdout;
    let lines: HashSet<&[u8]> = export.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()).collect();
    assert_eq!(lines.len(), 2 * BATCHES);
}
