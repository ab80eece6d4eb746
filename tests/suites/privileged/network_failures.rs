//! Tests each kind of link under network failures: DNS outages, address changes, low bandwidth and lost routes.
//!
//! The hosts are network namespaces, so the tests need to be root.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::plaintext;
use tests::faults::network::{Host, Network};
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::servers::remote_write::{Database, Kind};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
const STOMP: u16 = 61613;
const LINKS: [&str; 4] = ["half-close", "kernel", "write", "hub"];

/// An edge agent, and a remote host with one next hop of each kind. The test runs on the remote host.
struct Sites<'a> {
    network: &'a Network,
    near: &'a Host,
    far: &'a Host,
    graphites: [Sink; 2],
    database: Database,
    scratch: Scratch,
}

fn with_sites(test: impl FnOnce(&Sites<'_>) + Send) {
    let (network, [near, far]) = &Network::of(["near", "far"]);
    network.allow_all();
    far.publish();

    far.inside(|| {
        let graphites = [Sink::alone(), Sink::alone()];
        let database = Database::start(Kind::Prometheus);
        test(&Sites { network, near, far, graphites, database, scratch: Scratch::new("networks") });
    });
}

fn local(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl Sites<'_> {
    /// In the order of [`LINKS`].
    fn ports(&self) -> [u16; 4] {
        let [half_close, kernel] = self.graphites.each_ref().map(|sink| sink.address().port());
        [half_close, kernel, self.database.address().port(), STOMP]
    }

    /// Starts the edge and the hub. The edge addresses the remote host as `host`. Each link carries the metrics that
    /// are prefixed with its name.
    fn start(&self, host: &str) -> (Packetboat, Packetboat) {
        let [half_close, kernel, write, _] = self.ports();
        let dir = self.scratch.path().display();
        let text = format!(
            "mesh: test
self_metrics: off
agents:
  edge:
    listen: {{ graphite: '127.0.0.1:2003', http: '127.0.0.1:9613' }}
    spool: {{ dir: {dir}/edge }}
    forward:
      - {{ name: half-close, to: 'graphite://{host}:{half_close}', match: [half-close.**] }}
      - {{ name: kernel, to: 'graphite://{host}:{kernel}', confirm: kernel, match: [kernel.**] }}
      - {{ name: write, to: 'prometheus+http://{host}:{write}', match: [write.**] }}
      - {{ name: hub, to: hub }}
  hub:
    host: {host}
    open: true
    listen: {{ stomp: '0.0.0.0:{STOMP}', http: '127.0.0.1:9614' }}
    spool: {{ dir: {dir}/hub }}
"
        );
        let topology = self.scratch.write("topology.yaml", &text);
        let hub = Packetboat::agent("hub", &topology, local(9614), &self.scratch);

        let resolver = format!("nameserver 127.0.0.1\nnameserver {}\noptions timeout:6\n", self.far.ip());
        // `ip netns exec` runs the program in its own mount namespace.
        let mount = format!(
            "mount --bind {} /etc/resolv.conf && exec \"$@\"",
            self.scratch.write("resolv.conf", &resolver).display()
        );
        let wrapper = [&self.near.wrapper()[..], &["sh", "-c", &mount, "sh"]].concat();
        let mut edge = Packetboat::start(&["agent", "edge"], &topology, local(9613), &self.scratch, &wrapper);

        self.near.inside(|| edge.ready());
        until(LIMIT, "links that are up", || {
            let links_up = self.metric(&edge, "packetboat_link_up");
            when(links_up == 4.0, links_up)
        });
        (edge, hub)
    }

    fn metric(&self, edge: &Packetboat, name: &str) -> f64 {
        self.near.inside(|| edge.metrics()).sum(name).unwrap_or_default()
    }

    fn produce(&self, points: &Points) {
        self.near.inside(|| plaintext(local(2003), points, points.all())).unwrap();
    }

    /// Sends some metrics over each link, and waits for their receipts.
    fn deliver(&self, edge: &Packetboat, phase: &str) {
        let points = LINKS.map(|link| Points::new(&format!("{link}.{phase}"), 100, 100));
        for link_points in &points {
            self.produce(link_points);
        }

        until(LIMIT, &format!("the receipts of {LINKS:?}"), || {
            let backlogs = self.near.inside(|| LINKS.map(|link| edge.backlog(link)));
            when(backlogs == [0; 4], format!("backlogs of {backlogs:?}"))
        });
        assert_eq!(self.graphites[0].ledger().compare(&points[0], points[0].all()).missing, [0; 0]);
    }

    /// Starts the second nameserver of the edge.
    fn nameserver(&self) -> Process {
        let hosts = self.scratch.write("hosts", &format!("{} far.test\n", self.far.ip()));
        let mut command = Process::command("dnsmasq");
        command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/"]);
        command.arg(format!("--addn-hosts={}", hosts.display()));
        Process::spawn("dnsmasq", &mut command, &self.scratch.path().join("dnsmasq.log"))
    }
}

#[test]
fn links_outlive_their_nameservers_and_follow_a_name_that_moves() {
    with_sites(|sites| {
        let dead_nameserver = sites.near.inside(|| UdpSocket::bind(local(53))).unwrap();
        let mut nameserver = sites.nameserver();
        let (edge, _hub) = sites.start("far.test");
        drop(dead_nameserver);

        let new_address = sites.far.add_address();
        sites.scratch.write("hosts", &format!("{new_address} far.test\n"));
        nameserver.signal(Signal::HUP);
        until(LIMIT, "connections to the new address", || {
            sites.deliver(&edge, "moved");

            let output =
                sites.near.inside(|| Command::new("ss").args(["-tn", "state", "established"]).output());
            let connections = String::from_utf8(output.unwrap().stdout).unwrap();
            let have_all_moved =
                sites.ports().iter().all(|port| connections.contains(&format!("{new_address}:{port}")));
            when(have_all_moved, connections)
        });

        nameserver.signal(Signal::STOP);
        sites.deliver(&edge, "silent");
    });
}

#[test]
fn links_notice_that_their_path_has_vanished() {
    with_sites(|sites| {
        let (edge, _hub) = sites.start(&sites.far.ip().to_string());

        sites.near.renumber();
        sites.deliver(&edge, "renumbered");
    });
}

/// On each link, the transfer takes longer than the response timeout.
#[test]
fn a_narrow_path_carries_each_line_once() {
    with_sites(|sites| {
        sites.far.limit_window();
        let (edge, _hub) = sites.start(&sites.far.ip().to_string());

        let loads =
            [("half-close", 3000, 56), ("half-close", 4000, 600), ("write", 2000, 200), ("hub", 600, 60)];
        for (link, bytes_per_second, lines) in loads.into_iter().take(short_or_full(1, loads.len())) {
            sites.network.narrow(sites.far, bytes_per_second);
            let points = Points::bulky(&format!("{link}.of{lines}"), lines, lines);
            sites.produce(&points);

            until(3 * LIMIT, &format!("the receipts of {link}"), || {
                assert_eq!(sites.metric(&edge, "packetboat_link_up"), 4.0);
                assert_eq!(sites.graphites[0].ledger().compare(&points, points.all()).duplicates, 0);
                let backlog = sites.near.inside(|| edge.backlog(link));
                when(backlog == 0, backlog)
            });
        }

        assert_eq!(sites.graphites[0].ledger().distinct(), short_or_full(56, 656));
    });
}

/// In a full run, a single write by the source agent takes more than a minute.
#[test]
fn a_narrow_path_carries_collected_metrics_in_one_session() {
    with_sites(|Sites { network, near, far, scratch, .. }| {
        let host = far.ip();
        let dir = scratch.path().display();
        let text = format!(
            "mesh: test
self_metrics: off
agents:
  dmz:
    host: {host}
    open: true
    listen: {{ stomp: '0.0.0.0:{STOMP}', graphite: '127.0.0.1:2003', http: '127.0.0.1:9614' }}
    spool: {{ dir: {dir}/dmz }}
  hub: {{ collect: [dmz], listen: {{ stomp: '127.0.0.1:{STOMP}', http: '127.0.0.1:9613' }}, spool: {{ dir: {dir}/hub }} }}
"
        );
        let topology = scratch.write("topology.yaml", &text);
        let dmz = Packetboat::agent("dmz", &topology, local(9614), scratch);

        let points = Points::bulky("collected", 1000, short_or_full(5, 700));
        plaintext(local(2003), &points, points.all()).unwrap();

        near.limit_window();
        network.narrow(near, 2000);
        let hub = Packetboat::start(&["agent", "hub"], &topology, local(9613), scratch, &near.wrapper());

        until(4 * LIMIT, "an empty backlog", || {
            let backlog = dmz.backlog("subscribers:/queue/graphite");
            when(backlog == 0, backlog)
        });
        assert_eq!(near.inside(|| hub.status())["links"][0]["last_error"].as_str(), None);
    });
}
