//! Tests each kind of link under network failures: DNS outages, address changes, low bandwidth and lost routes.
//!
//! The hosts are network namespaces, so the tests need to be root.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::send_plaintext;
use tests::faults::network::{VirtualHost, VirtualNetwork};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const STOMP_PORT: u16 = 61613;
const LINKS: [&str; 4] = ["half-close", "kernel", "write", "hub"];

/// An edge agent, and a remote host with one next hop of each kind. The test runs on the remote host.
struct EdgeAndRemoteSites<'a> {
    network: &'a VirtualNetwork,
    edge_host: &'a VirtualHost,
    remote_host: &'a VirtualHost,
    graphites: [MockGraphite; 2],
    database: DatabaseServer,
    scratch: ScratchDir,
}

fn with_sites(test: impl FnOnce(&EdgeAndRemoteSites<'_>) + Send) {
    let (network, [edge_host, remote_host]) = &VirtualNetwork::with_hosts(["near", "far"]);
    network.allow_all();
    remote_host.expose_loopback();

    remote_host.run_inside(|| {
        let graphites = [MockGraphite::standalone(), MockGraphite::standalone()];
        let database = DatabaseServer::start(DatabaseProduct::Prometheus);
        test(&EdgeAndRemoteSites {
            network,
            edge_host,
            remote_host,
            graphites,
            database,
            scratch: ScratchDir::new("networks"),
        });
    });
}

fn loopback_address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

impl EdgeAndRemoteSites<'_> {
    /// In the order of [`LINKS`].
    fn ports(&self) -> [u16; 4] {
        let [half_close, kernel] = self.graphites.each_ref().map(|sink| sink.address().port());
        [half_close, kernel, self.database.address().port(), STOMP_PORT]
    }

    /// Starts the edge and the hub. The edge addresses the remote host as `host`. Each link carries the metrics that
    /// are prefixed with its name.
    fn start(&self, host: &str) -> (PacketboatProcess, PacketboatProcess) {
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
    listen: {{ stomp: '0.0.0.0:{STOMP_PORT}', http: '127.0.0.1:9614' }}
    spool: {{ dir: {dir}/hub }}
"
        );
        let topology = self.scratch.write("topology.yaml", &text);
        let hub = PacketboatProcess::start_agent("hub", &topology, loopback_address(9614), &self.scratch);

        let resolver =
            format!("nameserver 127.0.0.1\nnameserver {}\noptions timeout:6\n", self.remote_host.ip());
        // `ip netns exec` runs the program in its own mount namespace.
        let mount = format!(
            "mount --bind {} /etc/resolv.conf && exec \"$@\"",
            self.scratch.write("resolv.conf", &resolver).display()
        );
        let wrapper = [&self.edge_host.command_prefix()[..], &["sh", "-c", &mount, "sh"]].concat();
        let mut edge = PacketboatProcess::spawn(
            &["agent", "edge"],
            &topology,
            loopback_address(9613),
            &self.scratch,
            &wrapper,
        );

        self.edge_host.run_inside(|| edge.wait_until_ready());
        poll_until(WAIT_TIMEOUT, "links that are up", || {
            let links_up = self.metric(&edge, "packetboat_link_up");
            ok_if(links_up == 4.0, links_up)
        });
        (edge, hub)
    }

    fn metric(&self, edge: &PacketboatProcess, name: &str) -> f64 {
        self.edge_host
            .run_inside(|| edge.metrics())
            .sum(name)
            .unwrap_or_default()
    }

    fn produce(&self, points: &TestPoints) {
        self.edge_host
            .run_inside(|| send_plaintext(loopback_address(2003), points, points.all()))
            .unwrap();
    }

    /// Sends some metrics over each link, and waits for their receipts.
    fn deliver_over_all_links(&self, edge: &PacketboatProcess, phase: &str) {
        let points = LINKS.map(|link| TestPoints::new(&format!("{link}.{phase}"), 100, 100));
        for link_points in &points {
            self.produce(link_points);
        }

        poll_until(WAIT_TIMEOUT, &format!("the receipts of {LINKS:?}"), || {
            let backlogs = self.edge_host.run_inside(|| LINKS.map(|link| edge.backlog(link)));
            ok_if(backlogs == [0; 4], format!("backlogs of {backlogs:?}"))
        });
        assert_eq!(
            self.graphites[0]
                .ledger()
                .compare(&points[0], points[0].all())
                .missing,
            [0; 0]
        );
    }

    /// Starts the second nameserver of the edge.
    fn start_nameserver(&self) -> ChildProcess {
        let hosts = self
            .scratch
            .write("hosts", &format!("{} far.test\n", self.remote_host.ip()));
        let mut command = ChildProcess::command("dnsmasq");
        command.args(["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/test/"]);
        command.arg(format!("--addn-hosts={}", hosts.display()));
        ChildProcess::spawn("dnsmasq", &mut command, &self.scratch.path().join("dnsmasq.log"))
    }
}

#[test]
fn links_outlive_their_nameservers_and_follow_a_name_that_moves() {
    with_sites(|sites| {
        let dead_nameserver = sites
            .edge_host
            .run_inside(|| UdpSocket::bind(loopback_address(53)))
            .unwrap();
        let mut nameserver = sites.start_nameserver();
        let (edge, _hub) = sites.start("far.test");
        drop(dead_nameserver);

        let new_address = sites.remote_host.add_address();
        sites.scratch.write("hosts", &format!("{new_address} far.test\n"));
        nameserver.signal(Signal::HUP);
        poll_until(WAIT_TIMEOUT, "connections to the new address", || {
            sites.deliver_over_all_links(&edge, "moved");

            let output = sites
                .edge_host
                .run_inside(|| Command::new("ss").args(["-tn", "state", "established"]).output());
            let connections = String::from_utf8(output.unwrap().stdout).unwrap();
            let have_all_moved = sites
                .ports()
                .iter()
                .all(|port| connections.contains(&format!("{new_address}:{port}")));
            ok_if(have_all_moved, connections)
        });

        nameserver.signal(Signal::STOP);
        sites.deliver_over_all_links(&edge, "silent");
    });
}

#[test]
fn links_notice_that_their_path_has_vanished() {
    with_sites(|sites| {
        let (edge, _hub) = sites.start(&sites.remote_host.ip().to_string());

        sites.edge_host.change_address();
        sites.deliver_over_all_links(&edge, "renumbered");
    });
}

/// On each link, the transfer takes longer than the response timeout.
#[test]
fn a_narrow_path_carries_each_line_once() {
    with_sites(|sites| {
        sites.remote_host.limit_receive_window();
        let (edge, _hub) = sites.start(&sites.remote_host.ip().to_string());

        let loads =
            [("half-close", 3000, 56), ("half-close", 4000, 600), ("write", 2000, 200), ("hub", 600, 60)];
        for (link, bytes_per_second, lines) in loads.into_iter().take(short_or_full(1, loads.len())) {
            sites.network.limit_bandwidth(sites.remote_host, bytes_per_second);
            let points = TestPoints::bulky(&format!("{link}.of{lines}"), lines, lines);
            sites.produce(&points);

            poll_until(3 * WAIT_TIMEOUT, &format!("the receipts of {link}"), || {
                assert_eq!(sites.metric(&edge, "packetboat_link_up"), 4.0);
                assert_eq!(sites.graphites[0].ledger().compare(&points, points.all()).duplicates, 0);
                let backlog = sites.edge_host.run_inside(|| edge.backlog(link));
                ok_if(backlog == 0, backlog)
            });
        }

        assert_eq!(sites.graphites[0].ledger().distinct_count(), short_or_full(56, 656));
    });
}

/// In a full run, a single write by the source agent takes more than a minute.
#[test]
fn a_narrow_path_carries_collected_metrics_in_one_session() {
    with_sites(|EdgeAndRemoteSites { network, edge_host, remote_host, scratch, .. }| {
        let host = remote_host.ip();
        let dir = scratch.path().display();
        let text = format!(
            "mesh: test
self_metrics: off
agents:
  dmz:
    host: {host}
    open: true
    listen: {{ stomp: '0.0.0.0:{STOMP_PORT}', graphite: '127.0.0.1:2003', http: '127.0.0.1:9614' }}
    spool: {{ dir: {dir}/dmz }}
  hub: {{ collect: [dmz], listen: {{ stomp: '127.0.0.1:{STOMP_PORT}', http: '127.0.0.1:9613' }}, spool: {{ dir: {dir}/hub }} }}
"
        );
        let topology = scratch.write("topology.yaml", &text);
        let dmz = PacketboatProcess::start_agent("dmz", &topology, loopback_address(9614), scratch);

        let points = TestPoints::bulky("collected", 1000, short_or_full(5, 700));
        send_plaintext(loopback_address(2003), &points, points.all()).unwrap();

        edge_host.limit_receive_window();
        network.limit_bandwidth(edge_host, 2000);
        let hub = PacketboatProcess::spawn(
            &["agent", "hub"],
            &topology,
            loopback_address(9613),
            scratch,
            &edge_host.command_prefix(),
        );

        poll_until(4 * WAIT_TIMEOUT, "an empty backlog", || {
            let backlog = dmz.backlog("subscribers:/queue/graphite");
            ok_if(backlog == 0, backlog)
        });
        assert_eq!(edge_host.run_inside(|| hub.status())["links"][0]["last_error"].as_str(), None);
    });
}
