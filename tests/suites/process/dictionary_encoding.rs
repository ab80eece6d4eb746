//! Dictionary and delta encoding reduces a metric to a few bytes between Packetboat nodes. Every line still arrives
//! unchanged and exactly once.

use std::time::Duration;

use tests::clients::load::send_lines;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::faults::proxy::{FaultProxy, TrafficDirection};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::now_seconds;
use tests::seeded_rng;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(120);
const SERIES_PER_HOST: usize = 50;

/// `edge` passes its metrics to `hub` through a proxy, and `hub` keeps them.
struct ProxiedAgentPair {
    edge: PacketboatProcess,
    _hub: PacketboatProcess,
    /// The name of the link at `edge`.
    link: &'static str,
    proxy: FaultProxy,
    /// The direction in which metrics pass the proxy.
    direction: TrafficDirection,
    sent_lines: String,
    first_timestamp: i64,
    deployment: Deployment,
}

impl ProxiedAgentPair {
    fn start_forwarding(forward: &str) -> Self {
        Self::start([&[forward], &[]], "hub", TrafficDirection::Up)
    }

    fn start_forwarding_and_collecting() -> [Self; 2] {
        let collecting =
            Self::start([&[], &["collect: edge"]], "subscribers:/queue/graphite", TrafficDirection::Down);
        [Self::start_forwarding("forward: { to: hub }"), collecting]
    }

    fn start(settings: [&[&str]; 2], link: &'static str, direction: TrafficDirection) -> Self {
        let deployment = Deployment::new("series_code", &["edge", "hub"]);
        let [edge_settings, hub_settings] = settings;
        let builder = deployment
            .topology()
            .agent("edge", edge_settings)
            .agent("hub", hub_settings);

        // `hub` is the server if `edge` forwards to it. Only the client's topology has the proxy address.
        let server = if direction == TrafficDirection::Up {
            "hub"
        } else {
            "edge"
        };
        let server_address = deployment.node(server).stomp_address();
        let proxy = FaultProxy::new(server_address);
        let [edge, hub] = ["edge", "hub"].map(|name| {
            let topology = if name == server {
                builder.write_as("server.yaml")
            } else {
                builder.write_with_proxy("client.yaml", server_address, &proxy)
            };
            deployment.start_agent(name, &topology)
        });

        let first_timestamp = now_seconds() - 10_000;
        Self {
            edge,
            _hub: hub,
            link,
            proxy,
            direction,
            sent_lines: String::new(),
            first_timestamp,
            deployment,
        }
    }

    /// Sends `edge` one report per host, and waits for the receipt.
    fn send_host_reports(&mut self, hosts: usize, round: usize) {
        let time = self.first_timestamp + i64::try_from(round).unwrap() * 10;
        let line = |number: usize| {
            let host = number / SERIES_PER_HOST;
            let series = number % SERIES_PER_HOST;
            let noise = fastrand::Rng::with_seed((round * 100_000 + number) as u64).usize(..10_000);
            let value = match series % 4 {
                0 => (1_000_000 * number + 10_000 * round + noise).to_string(),
                1 => format!("{}.{:02}", noise / 100, noise % 100),
                _ => ["0", "4096", "1e3", "0.500", "12345678901234567890"][series % 5].to_owned(),
            };
            format!(
                "collectd.web{host:03}_example_net.plugin-{}.type-{series}.value {value} {time}\n",
                series / 7
            )
        };
        let lines: String = (0..hosts * SERIES_PER_HOST).map(line).collect();

        send_lines(self.deployment.node("edge").graphite_address(), &lines);
        self.sent_lines += &lines;
    }

    /// Measures the bytes per metric in both directions once the series dictionary is populated. Each frame contains
    /// one report.
    fn measure_bytes_per_metric(&mut self, hosts: usize) -> f64 {
        let mut bytes_per_round = Vec::new();
        for round in 0..14 {
            let bytes_before = self.proxy.bytes_up() + self.proxy.bytes_down();
            self.send_host_reports(hosts, round);
            wait_for_empty_backlog(&self.edge, self.link);
            bytes_per_round.push(self.proxy.bytes_up() + self.proxy.bytes_down() - bytes_before);
        }

        // The median leaves out the watermarks and health reports, of which a slow machine sees more.
        let after_warm_up = &mut bytes_per_round[4..];
        after_warm_up.sort_unstable();
        after_warm_up[after_warm_up.len() / 2] as f64 / (hosts * SERIES_PER_HOST) as f64
    }

    /// Checks that `hub` has each line once.
    fn assert_each_line_arrived_once(&self) {
        wait_for_empty_backlog(&self.edge, self.link);

        let dir = self.deployment.path("hub");
        let run_spool_command = |action| run_packetboat(&["spool", action, "--dir", dir.to_str().unwrap()]);
        let arrived = String::from_utf8(run_spool_command("export").stdout).unwrap();
        let [sent, arrived] = [&self.sent_lines, &arrived].map(|text| {
            let mut lines: Vec<&str> = text.lines().collect();
            lines.sort_unstable();
            lines
        });

        assert!(sent == arrived, "{} lines differ from the {} that were sent", arrived.len(), sent.len());
        assert!(run_spool_command("verify").status.success());
    }
}

#[test]
fn a_metric_takes_few_bytes_in_frames_of_50_lines_and_in_full_ones() {
    for (hosts, max_bytes) in [(1, 4.0), (40, 2.0)] {
        for mut pair in ProxiedAgentPair::start_forwarding_and_collecting() {
            let bytes = pair.measure_bytes_per_metric(hosts);
            assert!(bytes < max_bytes, "{bytes} bytes with {hosts} hosts, {:?}", pair.direction);
            pair.assert_each_line_arrived_once();
        }
    }
}

#[test]
fn a_link_with_the_plain_encoding_stays_readable() {
    let mut pair = ProxiedAgentPair::start_forwarding("forward: { to: hub, encoding: plain }");
    assert!(pair.measure_bytes_per_metric(1) > 60.0);
    pair.assert_each_line_arrived_once();
}

#[test]
fn a_link_that_is_cut_within_a_frame_begins_a_new_table() {
    let mut random = seeded_rng();
    for mut pair in ProxiedAgentPair::start_forwarding_and_collecting() {
        let mut rounds = 0..;
        for _ in 0..4 {
            pair.proxy
                .disconnect_after_bytes(pair.direction, random.u64(1000..12_000));
            poll_until(TEST_TIMEOUT, "the cut", || {
                pair.send_host_reports(20, rounds.next().unwrap());
                ok_if(pair.proxy.is_disconnected(), pair.proxy.forwarded_bytes(pair.direction))
            });

            pair.proxy.restore();
            wait_for_empty_backlog(&pair.edge, pair.link);
        }

        pair.assert_each_line_arrived_once();
    }
}
