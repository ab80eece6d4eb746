//! `packetboat audit` accounts for every batch of three agents under load, despite crashes and link outages (I28). It
//! also identifies a batch that was deleted from a spool manually.

#![expect(clippy::print_stdout, reason = "the failures of a run tell where to look")]

use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use rusqlite::Connection;
use tests::clients::load::plaintext;
use tests::faults::proxy::{Direction, Proxy};
use tests::mocks::graphite::Sink;
use tests::packetboat::{Packetboat, command};
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::wait::{until, when};
use tests::{seeded, short_or_full};

const LIMIT: Duration = Duration::from_secs(120);
/// Each failure is injected within this many bytes of link traffic.
const MOMENT_BYTES_MAX: u64 = 5_000;

/// `edge` sends to `hub`. `core` collects from `hub` and writes to Graphite.
struct Agents {
    /// `edge`, `hub` and `core`.
    agents: [Packetboat; 3],
    /// From `edge` to `hub`, and from `core` to `hub`.
    links: [Proxy; 2],
    /// The plaintext ports of `edge` and `hub`.
    inputs: [Port; 2],
    topology: PathBuf,
    scratch: Scratch,
    _sink: Sink,
    _ports: Vec<Port>,
}

impl Agents {
    fn start() -> Self {
        let scratch = Scratch::new("audit");
        let sink = Sink::alone();
        let [edge, hub, stomp, edge_http, hub_http, core_http] = std::array::from_fn(|_| Port::free());
        let links = [Proxy::before(stomp.address()), Proxy::before(stomp.address())];

        // Each agent reaches `hub` at a different address, so each has its own topology file.
        let topology = |name: &str, stomp: String| {
            let dir = scratch.path().display();
            let text = format!(
                "mesh: test\nagents:\n  edge:\n    listen: {{ graphite: \"{}\", http: \"{}\" }}\n    \
                 spool: {{ dir: {dir}/edge }}\n    forward: {{ to: hub }}\n  hub:\n    \
                 listen: {{ stomp: \"{stomp}\", graphite: \"{}\", http: \"{}\" }}\n    spool: {{ dir: {dir}/hub }}\n  \
                 core:\n    listen: {{ http: \"{}\" }}\n    spool: {{ dir: {dir}/core }}\n    collect: hub\n    \
                 forward: {{ name: sink, to: \"graphite://{}\" }}\n",
                edge.address(),
                edge_http.address(),
                hub.address(),
                hub_http.address(),
                core_http.address(),
                sink.address(),
            );
            scratch.write(name, &text)
        };
        let files = [
            topology("edge.yaml", links[0].address().to_string()),
            topology("hub.yaml", stomp.address().to_string()),
            topology("core.yaml", links[1].address().to_string()),
        ];

        let start =
            |name: &str, file: &Path, http: &Port| Packetboat::agent(name, file, http.address(), &scratch);
        let agents = [
            start("edge", &files[0], &edge_http),
            start("hub", &files[1], &hub_http),
            start("core", &files[2], &core_http),
        ];

        let ports = vec![stomp, edge_http, hub_http, core_http];
        let [_, topology, _] = files;
        Self { agents, links, inputs: [edge, hub], topology, scratch, _sink: sink, _ports: ports }
    }

    /// Kills an agent or cuts a link after a random number of bytes, then restores it.
    fn fail(agents: &mut [Packetboat; 3], links: &[Proxy; 2], random: &mut Rng) {
        let link = &links[random.usize(..2)];
        let direction = [Direction::Up, Direction::Down][random.usize(..2)];
        // An index beyond the three agents selects the link.
        let victim_index = random.usize(..5);
        let byte_offset = random.u64(..MOMENT_BYTES_MAX);
        let name = ["edge", "hub", "core"].get(victim_index).unwrap_or(&"a link");
        println!("{name} fails after {byte_offset} bytes {direction:?}");

        match agents.get_mut(victim_index) {
            Some(victim) => {
                link.hold_after_bytes(direction, byte_offset);
                until(LIMIT, "the moment", || when(link.is_held(), link.bytes(direction)));
                victim.kill();
                link.reset_all();
                victim.restart();
                victim.ready();
            }
            None => {
                link.cut_after_bytes(direction, byte_offset);
                until(LIMIT, "the cut", || when(link.is_cut(), link.bytes(direction)));
            }
        }

        link.restore();
    }

    /// Returns whether the audit succeeded, and its output.
    fn audit(topology: &Path) -> (bool, String) {
        let audit = command(&["audit", "-t", topology.to_str().unwrap()]);
        let text = [audit.stdout, audit.stderr].map(|text| String::from_utf8(text).unwrap()).concat();
        (audit.status.success(), text)
    }
}

/// Sends points to both inputs until `stop` is set, whether or not they are accepted.
fn flow(inputs: &[Port; 2], stop: &AtomicBool, round: &AtomicUsize) {
    while !stop.load(Ordering::SeqCst) {
        for input in inputs {
            let points = Points::new(&format!("flow.{}", round.fetch_add(1, Ordering::SeqCst)), 50, 50);
            // If the agent is down, it has not acknowledged these points. Wait for it to return before sending more.
            if plaintext(input.address(), &points, points.all()).is_err() {
                let is_back = || stop.load(Ordering::SeqCst) || TcpStream::connect(input.address()).is_ok();
                until(LIMIT, "a live agent", || when(is_back(), "it is dead"));
            }
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn nothing_is_unexplained_until_a_batch_is_deleted_by_hand() {
    let mut mesh = Agents::start();
    let mut random = seeded();
    let stop = AtomicBool::new(false);
    let round = AtomicUsize::new(0);

    let Agents { agents, links, inputs, topology, .. } = &mut mesh;
    thread::scope(|scope| {
        scope.spawn(|| flow(inputs, &stop, &round));
        // Stops the load even if this thread panics.
        let _stop = StopAtEnd(&stop);
        for _ in 0..short_or_full(10, 100) {
            Agents::fail(agents, links, &mut random);
            let (is_explained, text) = Agents::audit(topology);
            assert!(is_explained, "{text}");
        }
    });

    let (is_explained, text) = Agents::audit(&mesh.topology);
    assert!(is_explained && !text.contains("no longer provable"), "{text}");
    assert!(text.contains("\nhub -> core: "), "{text}");

    let (epoch, seq) = mesh.delete_a_waiting_batch();
    let (is_explained, text) = Agents::audit(&mesh.topology);
    let expected = format!("UNEXPLAINED: origin edge, epoch {epoch}, numbers {seq}\n");
    assert!(!is_explained && text.contains(&expected), "{expected} is not in {text}");
    assert!(text.ends_with("packetboat: 1 batch is unexplained\n"), "{text}");
}

struct StopAtEnd<'a>(&'a AtomicBool);

impl Drop for StopAtEnd<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

impl Agents {
    /// Queues batches at `edge`, and deletes one while the agent is stopped. Returns its epoch and sequence number.
    fn delete_a_waiting_batch(&mut self) -> (String, u64) {
        self.links[0].cut();
        for round in 0..5 {
            let points = Points::new(&format!("waits.{round}"), 10, 10);
            plaintext(self.inputs[0].address(), &points, points.all()).unwrap();
        }
        assert!(self.agents[0].terminate(LIMIT).success());

        let dir = self.scratch.path().join("edge");
        let export = command(&["spool", "export", "--numbers", "--dir", dir.to_str().unwrap()]);
        let export = String::from_utf8(export.stdout).unwrap();
        let last_line = export.lines().next_back().unwrap();
        let fields: Vec<&str> = last_line.split(['\t', ':']).collect();
        let [_, epoch, seq, ..] = fields[..] else { panic!("{last_line}") };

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
        self.agents[0].ready();
        (epoch.to_owned(), seq.parse().unwrap())
    }
}
