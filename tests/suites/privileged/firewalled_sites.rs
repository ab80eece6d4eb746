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

use tests::clients::load::plaintext;
use tests::deployment::{AgentEntry, Deployment, forward_to_graphite};
use tests::faults::network::{Host, Network};
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::scratch::Scratch;
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
/// Three heartbeat intervals of 10 s, plus a margin for a busy machine.
const NOTICE_LIMIT: Duration = Duration::from_secs(35);
/// The link cannot detect an outage sooner: the heartbeat interval is 10 s, and one heartbeat may be late.
const NOTICE_MIN: Duration = Duration::from_secs(10);
/// The maximum reconnect backoff plus the connect timeout.
const RECONNECT_LIMIT: Duration = Duration::from_secs(60);
const DIAL_LIMIT: Duration = Duration::from_secs(1);
const STOMP: u16 = 61613;
const GRAPHITE: u16 = 2003;
const HTTP: u16 = 9613;
/// Number of points per send until the outage starts. It is small so that some points remain even if the outage starts
/// late.
const PART: usize = 20;

/// The address at which producers reach their local agent.
const PLAINTEXT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), GRAPHITE);

struct Site {
    agent: Packetboat,
    host: Host,
}

/// The three sites and their network. On drop, the agents stop before the network is removed.
struct FirewalledSites {
    us: Site,
    dmz: Site,
    eu: Site,
    /// The Graphite server in the EU.
    sink: Sink,
    network: Network,
    _deployment: Deployment,
}

impl FirewalledSites {
    fn new() -> Self {
        // Each host has its own network namespace, so no ports need to be reserved.
        let deployment = Deployment::new("sites", &[]);
        let (network, [us, dmz, eu]) = Network::of(["us", "dmz", "eu"]);
        network.allow(&us, &eu, STOMP);
        network.allow(&eu, &dmz, STOMP);
        let sink = eu.inside(Sink::alone);

        let forward = forward_to_graphite("sink", sink.address());
        let agents = [
            ("us", &us, vec!["forward: { to: eu }"]),
            ("dmz", &dmz, vec![]),
            ("eu", &eu, vec!["collect: [dmz]", &forward]),
        ];

        let mut topology = deployment.topology();
        for (name, host, links) in agents {
            let entry = AgentEntry::new(name)
                .listen("stomp", format!("0.0.0.0:{STOMP}"))
                .listen("graphite", format!("0.0.0.0:{GRAPHITE}"))
                .listen("http", format!("127.0.0.1:{HTTP}"))
                .spool_dir(&deployment.path(name));
            let host_setting = format!("host: {}", host.ip());
            let mut settings = vec![host_setting.as_str(), "open: true"];
            settings.extend(links);
            topology = topology.custom_agent(&entry, &settings);
        }

        let file = topology.write();
        let us = Site::start("us", us, &file, deployment.scratch());
        let dmz = Site::start("dmz", dmz, &file, deployment.scratch());
        let eu = Site::start("eu", eu, &file, deployment.scratch());
        Self { us, dmz, eu, sink, network, _deployment: deployment }
    }

    fn wait_for_points(&self, count: usize) {
        until(LIMIT, &format!("{count} points at the sink"), || {
            let distinct = self.sink.ledger().distinct();
            when(distinct >= count, distinct)
        });
    }

    /// Checks that all points are at the sink, once each.
    fn check(&self, points: &Points) {
        let comparison = self.sink.ledger().compare(points, points.all());
        assert_eq!(comparison.missing, [0; 0]);
        assert_eq!((comparison.duplicates, comparison.altered.len()), (0, 0));
    }
}

impl Site {
    fn start(name: &str, host: Host, topology: &Path, scratch: &Scratch) -> Self {
        let http = (Ipv4Addr::LOCALHOST, HTTP).into();
        let mut agent = Packetboat::start(&["agent", name], topology, http, scratch, &host.wrapper());
        // Start the agent from this thread, because the process is killed when its parent thread exits. Only the
        // requests to the agent run inside its namespace.
        host.inside(|| agent.ready());
        Self { agent, host }
    }

    fn produces(&self, points: &Points, numbers: std::ops::Range<usize>) {
        self.host.inside(|| plaintext(PLAINTEXT, points, numbers)).unwrap();
    }

    fn link_up(&self, link: &str) -> f64 {
        let series = format!("packetboat_link_up{{to=\"{link}\"}}");
        self.host.inside(|| self.agent.metrics()).get(&series).unwrap()
    }

    fn wait_for_link(&self, link: &str, up: bool, limit: Duration) {
        until(limit, &format!("link {link} to be up: {up}"), || {
            let value = self.link_up(link);
            when((value > 0.0) == up, value)
        });
    }

    fn backlog(&self, link: &str) -> i64 {
        self.host.inside(|| self.agent.backlog(link))
    }

    fn drained(&self, link: &str) {
        until(LIMIT, &format!("an empty backlog of {link}"), || {
            let backlog = self.backlog(link);
            when(backlog == 0, backlog)
        });
    }

    fn reaches(&self, other: &Self, port: u16) -> bool {
        let address = other.host.at(port);
        self.host.inside(|| TcpStream::connect_timeout(&address, DIAL_LIMIT).is_ok())
    }
}

#[test]
fn the_mesh_works_through_a_firewall_that_allows_only_the_declared_directions() {
    let mesh = FirewalledSites::new();
    let us = &mesh.us;
    let dmz = &mesh.dmz;
    let eu = &mesh.eu;

    assert!(us.reaches(eu, STOMP) && eu.reaches(dmz, STOMP));
    for (from, to) in [(dmz, eu), (dmz, us), (us, dmz), (eu, us)] {
        assert!(!from.reaches(to, STOMP), "{:?} reaches {:?}", from.host, to.host);
    }
    assert!(!us.reaches(eu, GRAPHITE) && !eu.reaches(dmz, GRAPHITE), "other ports are closed, too");

    let [us_points, dmz_points] = ["us", "dmz"].map(|name| Points::new(name, 1_000, 20_000));
    us.produces(&us_points, us_points.all());
    dmz.produces(&dmz_points, dmz_points.all());

    mesh.wait_for_points(us_points.count() + dmz_points.count());
    us.drained("eu");
    dmz.drained("subscribers:/queue/graphite");
    mesh.check(&us_points);
    mesh.check(&dmz_points);
}

#[test]
fn a_black_hole_on_the_way_to_the_upstream_is_noticed_and_loses_nothing() {
    let mesh = FirewalledSites::new();
    goes_through_a_black_hole(&mesh, &mesh.us, "eu", &mesh.us, "eu", &mesh.dmz);
}

#[test]
fn a_black_hole_on_the_way_to_a_collected_node_is_noticed_and_loses_nothing() {
    let mesh = FirewalledSites::new();
    goes_through_a_black_hole(&mesh, &mesh.dmz, "subscribers:/queue/graphite", &mesh.eu, "dmz", &mesh.us);
}

/// Drops all packets between `sender` and the EU while `sender` is draining `backlog`. `link` is the name of the link at
/// `connecting_site`. `unaffected_site` reaches the EU over another connection.
fn goes_through_a_black_hole(
    mesh: &FirewalledSites,
    sender: &Site,
    backlog: &str,
    connecting_site: &Site,
    link: &str,
    unaffected_site: &Site,
) {
    let points = Points::bulky("through", 200, short_or_full(20_000, 100_000));
    let unaffected_points = Points::new("beside", 100, 1_000);
    connecting_site.wait_for_link(link, true, LIMIT);

    let half = points.count() / 2;
    let has_outage_started = AtomicBool::new(false);
    let sent_lines = std::thread::scope(|scope| {
        let producer = scope.spawn(|| {
            sender.produces(&points, 0..half);
            let mut sent_lines = half;
            // Also send some points after the outage has started.
            while sent_lines < points.count() {
                let is_last = has_outage_started.load(Ordering::SeqCst);
                sender.produces(&points, sent_lines..sent_lines + PART);
                sent_lines += PART;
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
    sender.produces(&points, sent_lines..points.count());
    connecting_site.wait_for_link(link, false, NOTICE_LIMIT);
    assert!(outage_start.elapsed() > NOTICE_MIN, "{:?}", outage_start.elapsed());

    unaffected_site.produces(&unaffected_points, unaffected_points.all());
    until(LIMIT, "the agents that are not affected", || {
        let missing = mesh.sink.ledger().compare(&unaffected_points, unaffected_points.all()).missing.len();
        when(missing == 0, missing)
    });

    let outage_duration = short_or_full(Duration::ZERO, Duration::from_secs(120));
    until(LIMIT + outage_duration, "the end of the black hole", || {
        assert!(connecting_site.link_up(link) == 0.0 && sender.backlog(backlog) > 0);
        when(outage_start.elapsed() >= outage_duration, format!("{:?}", outage_start.elapsed()))
    });

    mesh.network.restore();
    connecting_site.wait_for_link(link, true, RECONNECT_LIMIT);
    mesh.wait_for_points(points.count() + unaffected_points.count());
    sender.drained(backlog);
    mesh.check(&points);
    mesh.check(&unaffected_points);
}
