//! A mesh across three sites. The firewall allows only the declared connections: the US connects to the EU, the EU
//! connects to the DMZ, and the DMZ has no outbound access. If all packets between two sites are dropped, the agent
//! detects the outage and reconnects without losing metrics.
//!
//! The sites are network namespaces, so the test needs to be root.

#![expect(clippy::disallowed_methods, reason = "how long packets vanish is real time")]

use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tests::clients::load::send_plaintext;
use tests::deployment::{AgentEntry, Deployment, forward_to_graphite};
use tests::faults::network::{VirtualHost, VirtualNetwork};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::scratch::ScratchDir;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Three heartbeat intervals of 10 s, plus a margin for a busy machine.
const MAX_DETECTION_DELAY: Duration = Duration::from_secs(35);
/// The link cannot detect an outage sooner: the heartbeat interval is 10 s, and one heartbeat may be late.
const MIN_DETECTION_DELAY: Duration = Duration::from_secs(10);
/// The maximum reconnect backoff plus the connect timeout.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const STOMP_PORT: u16 = 61613;
const GRAPHITE_PORT: u16 = 2003;
const HTTP_PORT: u16 = 9613;
/// Number of points per send until the outage starts. It is small so that some points remain even if the outage starts
/// late.
const POINTS_PER_SEND: usize = 20;

/// The address at which producers reach their local agent.
const PLAINTEXT_ADDRESS: SocketAddr =
    SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), GRAPHITE_PORT);

struct FirewalledSite {
    agent: PacketboatProcess,
    host: VirtualHost,
}

/// The three sites and their network. On drop, the agents stop before the network is removed.
struct FirewalledSites {
    us: FirewalledSite,
    dmz: FirewalledSite,
    eu: FirewalledSite,
    /// The Graphite server in the EU.
    sink: MockGraphite,
    network: VirtualNetwork,
    _deployment: Deployment,
}

impl FirewalledSites {
    fn new() -> Self {
        // Each host has its own network namespace, so no ports need to be reserved.
        let deployment = Deployment::new("sites", &[]);
        let (network, [us, dmz, eu]) = VirtualNetwork::with_hosts(["us", "dmz", "eu"]);
        network.allow(&us, &eu, STOMP_PORT);
        network.allow(&eu, &dmz, STOMP_PORT);
        let sink = eu.run_inside(MockGraphite::standalone);

        let forward = forward_to_graphite("sink", sink.address());
        let agents = [
            ("us", &us, vec!["forward: { to: eu }"]),
            ("dmz", &dmz, vec![]),
            ("eu", &eu, vec!["collect: [dmz]", &forward]),
        ];

        let mut topology = deployment.topology();
        for (name, host, links) in agents {
            let entry = AgentEntry::new(name)
                .listen("stomp", format!("0.0.0.0:{STOMP_PORT}"))
                .listen("graphite", format!("0.0.0.0:{GRAPHITE_PORT}"))
                .listen("http", format!("127.0.0.1:{HTTP_PORT}"))
                .spool_dir(&deployment.path(name));
            let host_setting = format!("host: {}", host.ip());
            let mut settings = vec![host_setting.as_str(), "open: true"];
            settings.extend(links);
            topology = topology.custom_agent(&entry, &settings);
        }

        let file = topology.write();
        let us = FirewalledSite::start("us", us, &file, deployment.scratch());
        let dmz = FirewalledSite::start("dmz", dmz, &file, deployment.scratch());
        let eu = FirewalledSite::start("eu", eu, &file, deployment.scratch());
        Self { us, dmz, eu, sink, network, _deployment: deployment }
    }

    fn wait_for_points(&self, count: usize) {
        poll_until(WAIT_TIMEOUT, &format!("{count} points at the sink"), || {
            let distinct = self.sink.ledger().distinct_count();
            ok_if(distinct >= count, distinct)
        });
    }

    /// Checks that all points are at the sink, once each. Each series must have one point, or a correction may repeat its last.
    fn assert_delivered_once(&self, points: &TestPoints) {
        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.missing, [0; 0]);
        assert_eq!((comparison.duplicates, comparison.altered.len()), (0, 0));
    }
}

impl FirewalledSite {
    fn start(name: &str, host: VirtualHost, topology: &Path, scratch: &ScratchDir) -> Self {
        let http = (Ipv4Addr::LOCALHOST, HTTP_PORT).into();
        let mut agent =
            PacketboatProcess::spawn(&["agent", name], topology, http, scratch, &host.command_prefix());
        // Start the agent from this thread, because the process is killed when its parent thread exits. Only the
        // requests to the agent run inside its namespace.
        host.run_inside(|| agent.wait_until_ready());
        Self { agent, host }
    }

    fn send_points(&self, points: &TestPoints, numbers: std::ops::Range<usize>) {
        self.host
            .run_inside(|| send_plaintext(PLAINTEXT_ADDRESS, points, numbers))
            .unwrap();
    }

    fn link_up(&self, link: &str) -> f64 {
        let series = format!("packetboat_link_up{{to=\"{link}\"}}");
        self.host.run_inside(|| self.agent.metrics()).get(&series).unwrap()
    }

    fn wait_for_link(&self, link: &str, up: bool, limit: Duration) {
        poll_until(limit, &format!("link {link} to be up: {up}"), || {
            let value = self.link_up(link);
            ok_if((value > 0.0) == up, value)
        });
    }

    fn backlog(&self, link: &str) -> i64 {
        self.host.run_inside(|| self.agent.backlog(link))
    }

    fn wait_until_drained(&self, link: &str) {
        poll_until(WAIT_TIMEOUT, &format!("an empty backlog of {link}"), || {
            let backlog = self.backlog(link);
            ok_if(backlog == 0, backlog)
        });
    }

    fn can_reach(&self, other: &Self, port: u16) -> bool {
        let address = other.host.socket_address(port);
        self.host
            .run_inside(|| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).is_ok())
    }
}

#[test]
fn the_mesh_works_through_a_firewall_that_allows_only_the_declared_directions() {
    let mesh = FirewalledSites::new();
    let us = &mesh.us;
    let dmz = &mesh.dmz;
    let eu = &mesh.eu;

    assert!(us.can_reach(eu, STOMP_PORT) && eu.can_reach(dmz, STOMP_PORT));
    for (from, to) in [(dmz, eu), (dmz, us), (us, dmz), (eu, us)] {
        assert!(!from.can_reach(to, STOMP_PORT), "{:?} reaches {:?}", from.host, to.host);
    }
    assert!(
        !us.can_reach(eu, GRAPHITE_PORT) && !eu.can_reach(dmz, GRAPHITE_PORT),
        "other ports are closed, too"
    );

    let [us_points, dmz_points] = ["us", "dmz"].map(|name| TestPoints::new(name, 20_000, 20_000));
    us.send_points(&us_points, us_points.all());
    dmz.send_points(&dmz_points, dmz_points.all());

    mesh.wait_for_points(us_points.count() + dmz_points.count());
    us.wait_until_drained("eu");
    dmz.wait_until_drained("subscribers:/queue/graphite");
    mesh.assert_delivered_once(&us_points);
    mesh.assert_delivered_once(&dmz_points);
}

#[test]
fn a_black_hole_on_the_way_to_the_upstream_is_noticed_and_loses_nothing() {
    let mesh = FirewalledSites::new();
    assert_survives_black_hole(&mesh, &mesh.us, "eu", &mesh.us, "eu", &mesh.dmz);
}

#[test]
fn a_black_hole_on_the_way_to_a_collected_node_is_noticed_and_loses_nothing() {
    let mesh = FirewalledSites::new();
    assert_survives_black_hole(&mesh, &mesh.dmz, "subscribers:/queue/graphite", &mesh.eu, "dmz", &mesh.us);
}

/// Drops all packets between `sender` and the EU while `sender` is draining `backlog`. `link` is the name of the link at
/// `connecting_site`. `unaffected_site` reaches the EU over another connection.
fn assert_survives_black_hole(
    mesh: &FirewalledSites,
    sender: &FirewalledSite,
    backlog: &str,
    connecting_site: &FirewalledSite,
    link: &str,
    unaffected_site: &FirewalledSite,
) {
    let points = TestPoints::incompressible("through", short_or_full(20_000, 100_000));
    let unaffected_points = TestPoints::new("beside", 1_000, 1_000);
    connecting_site.wait_for_link(link, true, WAIT_TIMEOUT);

    let half = points.count() / 2;
    let has_outage_started = AtomicBool::new(false);
    let sent_lines = std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            sender.send_points(&points, 0..half);
            let mut sent_lines = half;
            // Also send some points after the outage has started.
            while sent_lines < points.count() {
                let is_last = has_outage_started.load(Ordering::SeqCst);
                sender.send_points(&points, sent_lines..sent_lines + POINTS_PER_SEND);
                sent_lines += POINTS_PER_SEND;
                if is_last {
                    break;
                }
            }
            sent_lines
        });

        mesh.wait_for_points(half / 5);
        // Packets are in flight now.
        mesh.network.blackhole(&mesh.eu.host, &sender.host);
        has_outage_started.store(true, Ordering::SeqCst);
        producer.join().unwrap()
    });

    let outage_start = Instant::now();
    assert!(sender.backlog(backlog) > 0, "the black hole came after the last line");
    sender.send_points(&points, sent_lines..points.count());
    connecting_site.wait_for_link(link, false, MAX_DETECTION_DELAY);
    assert!(outage_start.elapsed() > MIN_DETECTION_DELAY, "{:?}", outage_start.elapsed());

    unaffected_site.send_points(&unaffected_points, unaffected_points.all());
    poll_until(WAIT_TIMEOUT, "the agents that are not affected", || {
        let missing = mesh
            .sink
            .ledger()
            .compare(&unaffected_points, unaffected_points.all())
            .missing
            .len();
        ok_if(missing == 0, missing)
    });

    let outage_duration = short_or_full(Duration::ZERO, Duration::from_secs(120));
    poll_until(WAIT_TIMEOUT + outage_duration, "the end of the black hole", || {
        assert!(connecting_site.link_up(link) == 0.0 && sender.backlog(backlog) > 0);
        ok_if(outage_start.elapsed() >= outage_duration, format!("{:?}", outage_start.elapsed()))
    });

    mesh.network.restore();
    connecting_site.wait_for_link(link, true, RECONNECT_TIMEOUT);
    mesh.wait_for_points(points.count() + unaffected_points.count());
    sender.wait_until_drained(backlog);
    mesh.assert_delivered_once(&points);
    mesh.assert_delivered_once(&unaffected_points);
}
