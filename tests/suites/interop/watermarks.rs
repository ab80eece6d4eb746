//! A database's watermark never passes an undelivered metric (I30), whichever link or node on the path fails.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use forwarder::Clock;
use rustix::process::Signal;
use serde_json::Value;
use tests::clients::load::send_plaintext;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::run_packetboat;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const POINTS_PER_STEP: usize = 20;

fn now_ms() -> i64 {
    Clock::system().now_ms()
}

/// The points of the agent `site`, and when each got its receipt.
struct WatermarkChecker<'a> {
    address: SocketAddr,
    topology: &'a Path,
    /// The database's shards.
    sinks: &'a [MockGraphite],
    points: TestPoints,
    /// After each step, the time and the number of points.
    accepted: Vec<(i64, usize)>,
}

impl<'a> WatermarkChecker<'a> {
    fn new(address: SocketAddr, topology: &'a Path, sinks: &'a [MockGraphite]) -> Self {
        Self {
            address,
            topology,
            sinks,
            points: TestPoints::new("complete", 100, 1_000_000),
            accepted: vec![(0, 0)],
        }
    }

    fn send_step(&mut self) {
        let (_, first) = self.accepted[self.accepted.len() - 1];
        send_plaintext(self.address, &self.points, first..first + POINTS_PER_STEP).unwrap();
        self.accepted.push((now_ms(), first + POINTS_PER_STEP));
    }

    /// Returns the site's watermark from `status -t`. Checks that neither it nor any consumer's own watermark has
    /// passed an undelivered point.
    fn check_watermark(&self) -> Option<i64> {
        let mesh = run_packetboat(&["status", "-t", self.topology.to_str().unwrap(), "--json"]);
        let mesh: Value = serde_json::from_slice(&mesh.stdout).unwrap();

        let site = mesh["overview"]["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["name"] == "site")
            .unwrap();
        let consumers = mesh["nodes"]
            .as_object()
            .unwrap()
            .values()
            .filter(|node| node["kind"] == "consumer");
        let until = site["complete"][0]["until_ms"].as_i64();
        let latest = consumers
            .filter_map(|node| node["complete"][0]["until_ms"].as_i64())
            .chain(until)
            .max();

        // Without a watermark, only the initial entry with no points is due.
        let is_due = |time: i64| time == 0 || latest.is_some_and(|watermark| time < watermark);
        let (_, due) = self.accepted.iter().rfind(|(time, _)| is_due(*time)).unwrap();
        let is_missing = |number: &usize| {
            let point = self.points.point(*number);
            self.sinks
                .iter()
                .all(|sink| sink.ledger().arrival_count(&point.name, point.timestamp) == 0)
        };
        assert_eq!((0..*due).find(is_missing), None, "complete until {latest:?}");
        until
    }

    /// Waits until the watermark passes the current time.
    fn wait_for_catch_up(&self) {
        let now = now_ms();
        poll_until(WAIT_TIMEOUT, "a complete database", || {
            ok_if(self.check_watermark() > Some(now), now_ms() - now)
        });
    }

    /// Keeps sending points and checking the watermark for `seconds`.
    fn run_for(&mut self, seconds: i64) {
        let end = now_ms() + 1000 * seconds;
        poll_until(WAIT_TIMEOUT, "the end of the fault", || {
            self.send_step();
            self.check_watermark();
            ok_if(now_ms() >= end, "not yet")
        });
    }
}

#[test]
fn the_watermark_holds_through_rabbitmq_and_two_consumers() {
    let deployment = Deployment::new("complete", &["site", "c1", "c2"]);
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sinks = [MockGraphite::standalone()];
    let link = FaultProxy::new(broker.address());

    let output = graphite_output(sinks[0].address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .queue(&unique_queue("complete"))
        .broker("eu", link.address(), &[])
        .agent("site", &["forward: { to: eu }"])
        .consumer("c1", "eu", &[&output])
        .consumer("c2", "eu", &[&output])
        .write();

    let mut nodes = [
        deployment.start_consumer("c1", &topology),
        deployment.start_consumer("c2", &topology),
        deployment.start_agent("site", &topology),
    ];
    let mut site = WatermarkChecker::new(deployment.node("site").graphite_address(), &topology, &sinks);
    site.wait_for_catch_up();

    let mut rng = fastrand::Rng::with_seed(38);
    let mut faults: Vec<_> = (0..short_or_full(7, 70)).map(|number| number % 7).collect();
    rng.shuffle(&mut faults);
    for fault in faults {
        site.run_for(rng.i64(1..4));
        match fault {
            0..3 => nodes[fault].kill(),
            3 => link.disconnect_after(rng.u64(..3000)),
            4 => link.stall_after(rng.u64(..3000)),
            // Both consumers have messages without an ACK, and one of them dies with its share.
            _ => sinks[0].proxy().stall(),
        }

        if fault != 2 {
            site.run_for(rng.i64(3..15));
        }
        if fault == 6 {
            nodes[rng.usize(..2)].kill();
        }

        link.restore();
        sinks[0].proxy().restore();
        for node in &mut nodes {
            if !node.is_running() {
                node.restart();
                node.wait_until_healthy();
            }
        }
    }
    site.wait_for_catch_up();

    let gauge = nodes[0].metrics().sum("packetboat_complete_writers");
    assert_eq!((gauge, nodes[0].status()["losses"].as_array().map(Vec::len)), (Some(2.0), Some(0)));

    let metric_name =
        format!("carbon.packetboat.c1.complete_until.127_0_0_1_{}.site", sinks[0].address().port());
    poll_until(WAIT_TIMEOUT, "the figure in Graphite", || {
        ok_if(sinks[0].ledger().has_metric(&metric_name), &metric_name)
    });

    for name in [
        metric_name.replace("complete_until", "watermark_age_seconds"),
        metric_name
            .replace("complete_until", "covers_all_writers")
            .replace(".site", ""),
    ] {
        poll_until(WAIT_TIMEOUT, &name, || ok_if(sinks[0].ledger().has_metric(&name), &name));
    }

    poll_until(WAIT_TIMEOUT, "an audit that proves the way through the broker", || {
        let audit =
            String::from_utf8(run_packetboat(&["audit", "-t", topology.to_str().unwrap()]).stdout).unwrap();
        let line = audit
            .lines()
            .find_map(|line| line.strip_prefix("site -> eu: "))
            .unwrap_or_default();
        let counts = line
            .strip_suffix(" accepted")
            .and_then(|line| line.split_once(" batches confirmed: "));
        ok_if(counts.is_some_and(|(confirmed, accepted)| confirmed == accepted), audit.clone())
    });
}

/// `site` is in a DMZ. `edge` collects from it and has two hubs, which write to one ring.
#[test]
fn the_watermark_holds_through_a_dmz_a_failover_and_a_ring() {
    let deployment = Deployment::new("complete-ring", &["site", "edge", "first", "second"]);
    let sinks = [MockGraphite::standalone(), MockGraphite::standalone()];

    let ring = format!(
        "forward: {{ name: g, graphite: {{ ring: ['{}:a', '{}:b'] }} }}",
        sinks[0].address(),
        sinks[1].address()
    );
    let topology = deployment
        .topology()
        .agent("site", &[])
        .agent("edge", &["collect: site", "forward: { name: hubs, to: [first, second] }"])
        .agent("first", &[&ring])
        .agent("second", &[&ring])
        .write();

    let mut second_hub = deployment.start_agent("second", &topology);
    let mut first_hub = deployment.start_agent("first", &topology);
    let _edge = deployment.start_agent("edge", &topology);
    let mut site_agent = deployment.start_agent("site", &topology);
    let mut site = WatermarkChecker::new(deployment.node("site").graphite_address(), &topology, &sinks);
    site.wait_for_catch_up();

    // The first hub dies with a backlog for one shard. The second hub takes over with no backlog.
    sinks[1].proxy().reject_new_connections();
    site.run_for(2);
    let hub_killed_ms = now_ms();
    first_hub.kill();
    sinks[1].proxy().restore();

    poll_until(WAIT_TIMEOUT, "the second hub to be complete", || {
        site.send_step();
        assert!(site.check_watermark() < Some(hub_killed_ms));
        let times = second_hub.status()["complete"].clone();
        let is_later = |watermark: &Value| {
            watermark["origin"] == "site" && watermark["until_ms"].as_i64() > Some(hub_killed_ms)
        };
        ok_if(times.as_array().unwrap().iter().any(is_later), times)
    });

    first_hub.restart();
    first_hub.wait_until_ready();
    site.wait_for_catch_up();

    // The site goes down. Its watermark stops, even across a hub restart, while the watermark of `edge` advances.
    site_agent.kill();
    let site_killed_ms = now_ms();
    assert!(second_hub.terminate(WAIT_TIMEOUT).success());
    second_hub.restart();
    second_hub.wait_until_ready();

    let gap = poll_until(WAIT_TIMEOUT, "a hole", || {
        assert!(site.check_watermark() < Some(site_killed_ms));
        let gaps = second_hub.status()["holes"].clone();
        gaps.get(0).cloned().ok_or(gaps)
    });
    assert!(gap["origin"] == "site" && gap["first_ms"].as_i64() > Some(hub_killed_ms), "{gap}");
    assert_eq!(second_hub.status()["holes"].as_array().map(Vec::len), Some(1));

    site_agent.restart();
    poll_until(WAIT_TIMEOUT, "the filled hole", || {
        let url = deployment.node("second").http_address().to_string();
        let outages = run_packetboat(&["outages", "--url", &url]);
        let outages = String::from_utf8(outages.stdout).unwrap();
        ok_if(
            outages
                .lines()
                .any(|line| line.contains("  site  ") && !line.contains("not yet")),
            outages.clone(),
        )
    });
}

#[test]
fn the_watermarks_of_a_site_count_once_its_hub_has_reloaded() {
    let deployment = Deployment::new("complete-late-hub", &["site", "hub"]);
    let sinks = [MockGraphite::standalone()];
    let forward = forward_to_graphite("g", sinks[0].address());
    let builder = deployment.topology().agent("hub", &[&forward]);
    let mut hub = deployment.start_agent("hub", &builder.write());

    let topology = builder.agent("site", &["forward: hub"]).write();
    let agent = deployment.start_agent("site", &topology);
    let mut site = WatermarkChecker::new(deployment.node("site").graphite_address(), &topology, &sinks);
    site.send_step();
    wait_for_empty_backlog(&agent, "hub");

    hub.signal(Signal::HUP);
    site.wait_for_catch_up();
}
