//! Tests links over a network that is bad at the packet level. `tests/bench bad-link` measures how fast they are.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use serde_json::{Value, json};
use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::faults::network::{VirtualHost, VirtualNetwork};
use tests::faults::packet_link::PacketLink;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::scratch::ScratchDir;
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const SEED: u64 = 1;

fn loopback_address(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A site that sends over TLS to a hub, which writes to Graphite. Metrics below `direct` go straight to that Graphite.
struct Deployment<'a> {
    link: PacketLink,
    site_host: &'a VirtualHost,
    site: PacketboatProcess,
    hub: PacketboatProcess,
    graphite: MockGraphite,
}

/// Runs `test` on the hub's host. The link starts with `conditions`, and `link_keys` apply to the link to the hub.
fn with_deployment(conditions: &Value, link_keys: &str, test: impl FnOnce(&mut Deployment<'_>) + Send) {
    let (_network, [site_host, hub_host]) = &VirtualNetwork::with_hosts(["site", "hub"]);
    let mut link = PacketLink::between(site_host, hub_host, SEED);
    link.set_conditions(conditions);
    hub_host.expose_loopback();

    hub_host.run_inside(|| {
        let scratch = ScratchDir::new("bad-links");
        let graphite = MockGraphite::standalone();
        let topology = scratch.write("topology.yaml", &topology_text(&scratch, &graphite, link_keys));

        let hub = PacketboatProcess::start_agent("hub", &topology, loopback_address(9614), &scratch);
        let wrapper = site_host.command_prefix();
        let mut site = PacketboatProcess::spawn(
            &["agent", "site"],
            &topology,
            loopback_address(9613),
            &scratch,
            &wrapper,
        );
        site_host.run_inside(|| site.wait_until_ready());

        test(&mut Deployment { link, site_host, site, hub, graphite });
    });
}

fn topology_text(scratch: &ScratchDir, graphite: &MockGraphite, link_keys: &str) -> String {
    let far = PacketLink::FAR_ADDRESS;
    let port = graphite.address().port();
    let dir = scratch.path().display();
    CertificateAuthority::new(scratch.path(), "ca").issue("hub", &[&format!("IP:{far}")], 30);

    format!(
        "mesh: test
self_metrics: off
agents:
  site:
    listen: {{ graphite: '127.0.0.1:2003', http: '127.0.0.1:9613' }}
    spool: {{ dir: {dir}/site }}
    forward:
      - {{ to: hub, tls: {{ ca: {dir}/ca.pem }}, {link_keys} }}
      - {{ name: direct, to: 'graphite://{far}:{port}', match: [direct.**], max_rate: unlimited }}
  hub:
    host: {far}
    open: true
    listen: {{ stomp+tls: '0.0.0.0:61614', http: '127.0.0.1:9614' }}
    tls: {{ cert: {dir}/hub.pem, key: {dir}/hub.key }}
    spool: {{ dir: {dir}/hub }}
    forward: {{ name: graphite, to: 'graphite://127.0.0.1:{port}', max_rate: unlimited }}
"
    )
}

impl Deployment<'_> {
    fn produce(&self, prefix: &str, lines: usize) -> TestPoints {
        let points = TestPoints::incompressible(prefix, lines);
        self.site_host
            .run_inside(|| send_plaintext(loopback_address(2003), &points, points.all()))
            .unwrap();
        points
    }

    /// Waits until Graphite has all `points`, and checks that it has none twice.
    fn expect_once(&self, points: &TestPoints) {
        poll_until(WAIT_TIMEOUT, "all points in Graphite", || {
            let comparison = self.graphite.ledger().compare(points, points.all());
            assert_eq!(comparison.duplicates, 0);
            ok_if(comparison.missing.is_empty(), format!("{} are missing", comparison.missing.len()))
        });
    }

    fn deliver(&self, prefix: &str, lines: usize) {
        self.expect_once(&self.produce(prefix, lines));
    }

    fn site_status(&self) -> Value {
        self.site_host.run_inside(|| self.site.status())
    }

    fn link_status(&self, link: &str) -> Value {
        let links = self.site_status()["links"].clone();
        links
            .as_array()
            .unwrap()
            .iter()
            .find(|entry| entry["name"] == link)
            .unwrap()
            .clone()
    }

    /// Waits until the link to the hub has a problem of this `kind`, whose remedy contains `advice`.
    fn wait_for_problem(&self, kind: &str, advice: &str) {
        let is_expected = |problem: &Value| {
            let remedy = problem["remedy"].as_str().unwrap();
            problem["subject"] == "link hub" && problem["kind"] == kind && remedy.contains(advice)
        };

        poll_until(WAIT_TIMEOUT, advice, || {
            let problems = self.site_status()["problems"].clone();
            ok_if(problems.as_array().unwrap().iter().any(is_expected), problems)
        });
    }
}

#[test]
fn everything_passes_an_mtu_black_hole_and_both_ends_know_the_round_trip() {
    with_deployment(&json!({ "mtu": 1280 }), "", |deployment| {
        deployment.deliver("tunnelled", 300);
        deployment.deliver("direct", 300);

        for link in ["hub", "direct"] {
            poll_until(WAIT_TIMEOUT, "a measured path", || {
                let status = deployment.link_status(link);
                assert_eq!(status["reconnects"], 0);
                ok_if(status["network"]["min_round_trip_ms"].as_f64() >= Some(100.0), status)
            });
        }

        // The health report travels with a batch.
        poll_until(WAIT_TIMEOUT, "the round trip in the health report", || {
            deployment.produce("carrier", 1);
            let seconds = deployment.hub.metrics().sum("packetboat_node_round_trip_seconds");
            ok_if(seconds >= Some(0.1), format!("{seconds:?}"))
        });
    });
}

/// At 300 bytes, the certificate does not arrive. At 1,000 bytes, the handshake succeeds, but no batch arrives.
#[test]
fn a_smaller_black_hole_is_blamed_on_the_network_and_costs_no_batch() {
    for mtu in [300, 1000] {
        with_deployment(&json!({ "mtu": mtu }), "", |deployment| {
            let points = deployment.produce("blocked", 100);

            deployment.wait_for_problem("link_down", "packets of 1,240 bytes");

            deployment.link.set_conditions(&json!({}));
            deployment.expect_once(&points);
            assert_eq!(deployment.link_status("hub")["set_aside_batches"], 0);
        });
    }
}

#[test]
fn a_connection_that_a_firewall_has_forgotten_is_replaced() {
    with_deployment(&json!({}), "", |deployment| {
        deployment.deliver("before", 300);

        deployment.link.forget_connections();
        deployment.deliver("after", 100);

        let error = deployment.link_status("hub")["last_error"].clone();
        assert_eq!(error, "network failure: packets sent to the host are not acknowledged");
    });
}

#[test]
fn heavy_loss_causes_no_reconnect_and_is_reported() {
    with_deployment(&json!({}), "", |deployment| {
        deployment.deliver("clean", 10);

        deployment.link.set_conditions(&json!({ "loss": 0.2 }));
        let mut rounds = 0;
        poll_until(short_or_full(1, 10) * WAIT_TIMEOUT, "retransmissions in the status", || {
            rounds += 1;
            deployment.deliver(&format!("lossy{rounds}"), 20);

            let status = deployment.link_status("hub");
            assert_eq!(status["reconnects"], 0, "{status}");
            let is_reported = status["network"]["retransmission_ratio"].as_f64() > Some(0.02);
            ok_if(is_reported && rounds >= short_or_full(10, 100), status)
        });
    });
}

#[test]
fn a_deep_queue_causes_no_reconnect() {
    with_deployment(&json!({}), "", |deployment| {
        deployment.deliver("clean", 300);

        deployment
            .link
            .set_conditions(&json!({ "bits_per_second": 16_000, "queue_seconds": 8 }));
        deployment.deliver("queued", short_or_full(80, 800));

        let status = deployment.link_status("hub");
        assert_eq!(status["reconnects"], 0, "{status}");
    });
}

#[test]
fn max_bandwidth_holds_back_the_backlog_but_not_fresh_metrics() {
    with_deployment(&json!({ "is_up": false }), "max_bandwidth: 8kbit/s", |deployment| {
        let backlog = deployment.produce("backlog", 1000);
        deployment.wait_for_problem("link_down", "dropping packets");

        deployment.link.set_conditions(&json!({}));
        deployment.wait_for_problem("link_catching_up", "'max_bandwidth' limits the catch-up");

        deployment.deliver("fresh", 100);
        assert!(
            !deployment
                .graphite
                .ledger()
                .compare(&backlog, backlog.all())
                .missing
                .is_empty()
        );
    });
}
