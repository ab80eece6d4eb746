//! Dictionary and delta encoding reduces a metric to a few bytes between Packetboat nodes. Every line still arrives
//! unchanged and exactly once.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use tests::deployment::node::{NodeFixture, drained};
use tests::faults::proxy::{Direction, Proxy};
use tests::packetboat::{Packetboat, command};
use tests::points::now_seconds;
use tests::scratch::Scratch;
use tests::seeded;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(120);
const SERIES: usize = 50;

/// `edge` passes its metrics to `hub` through a proxy, and `hub` keeps them.
struct Pair {
    edge: Packetboat,
    _hub: Packetboat,
    /// The name of the link at `edge`.
    link: &'static str,
    way: Proxy,
    /// The direction in which metrics pass the proxy.
    direction: Direction,
    sent: String,
    began: i64,
    fixtures: [NodeFixture; 2],
    scratch: Scratch,
}

impl Pair {
    fn forwarding(forward: &str) -> Self {
        Self::start([&[forward], &[]], "hub", Direction::Up)
    }

    fn both_ways() -> [Self; 2] {
        let collecting =
            Self::start([&[], &["collect: edge"]], "subscribers:/queue/graphite", Direction::Down);
        [Self::forwarding("forward: { to: hub }"), collecting]
    }

    fn start(settings: [&[&str]; 2], link: &'static str, direction: Direction) -> Self {
        let scratch = Scratch::new("series_code");
        let fixtures = ["edge", "hub"].map(NodeFixture::new);
        let entries = [0, 1].map(|agent| fixtures[agent].entry(&scratch, settings[agent])).concat();
        let topology = format!("mesh: test\nself_metrics: off\nagents:\n{entries}");

        // `hub` is the server if `edge` forwards to it. Only the client's topology has the proxy address.
        let server_index = if direction == Direction::Up { 1 } else { 0 };
        let server_address = fixtures[server_index].stomp();
        let proxy = Proxy::before(server_address);
        let [edge, hub] = [0, 1].map(|agent| {
            let address = if agent == server_index { server_address } else { proxy.address() };
            let text = topology.replace(&server_address.to_string(), &address.to_string());
            fixtures[agent].start(&scratch.write(&format!("{agent}.yaml"), &text), &scratch)
        });

        let first_timestamp = now_seconds() - 10_000;
        Self {
            edge,
            _hub: hub,
            link,
            way: proxy,
            direction,
            sent: String::new(),
            began: first_timestamp,
            fixtures,
            scratch,
        }
    }

    /// Sends `edge` one report per host, and waits for the receipt.
    fn report(&mut self, hosts: usize, round: usize) {
        let time = self.began + i64::try_from(round).unwrap() * 10;
        let line = |number: usize| {
            let host = number / SERIES;
            let series = number % SERIES;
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
        let lines: String = (0..hosts * SERIES).map(line).collect();

        let mut stream = TcpStream::connect(self.fixtures[0].graphite()).unwrap();
        stream.write_all(lines.as_bytes()).unwrap();
        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0);

        self.sent += &lines;
    }

    /// Measures the bytes per metric in both directions once the series dictionary is populated. Each frame contains
    /// one report.
    fn bytes_per_metric(&mut self, hosts: usize) -> f64 {
        let mut bytes_after = |rounds: std::ops::Range<usize>| {
            for round in rounds {
                self.report(hosts, round);
                drained(&self.edge, self.link);
            }
            self.way.bytes_up() + self.way.bytes_down()
        };

        let warm_up_bytes = bytes_after(0..4);
        let total_bytes = bytes_after(4..14);
        let metric_count = 10 * hosts * SERIES;
        (total_bytes - warm_up_bytes) as f64 / metric_count as f64
    }

    /// Checks that `hub` has each line once.
    fn check(&self) {
        drained(&self.edge, self.link);

        let dir = self.scratch.path().join("hub");
        let run_spool_command = |action| command(&["spool", action, "--dir", dir.to_str().unwrap()]);
        let arrived = String::from_utf8(run_spool_command("export").stdout).unwrap();
        let [sent, arrived] = [&self.sent, &arrived].map(|text| {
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
        for mut pair in Pair::both_ways() {
            let bytes = pair.bytes_per_metric(hosts);
            assert!(bytes < max_bytes, "{bytes} bytes with {hosts} hosts, {:?}", pair.direction);
            pair.check();
        }
    }
}

#[test]
fn a_link_with_the_plain_encoding_stays_readable() {
    let mut pair = Pair::forwarding("forward: { to: hub, encoding: plain }");
    assert!(pair.bytes_per_metric(1) > 60.0);
    pair.check();
}

#[test]
fn a_link_that_is_cut_within_a_frame_begins_a_new_table() {
    let mut random = seeded();
    for mut pair in Pair::both_ways() {
        let mut rounds = 0..;
        for _ in 0..4 {
            pair.way.cut_after_bytes(pair.direction, random.u64(1000..12_000));
            until(LIMIT, "the cut", || {
                pair.report(20, rounds.next().unwrap());
                when(pair.way.is_cut(), pair.way.bytes(pair.direction))
            });

            pair.way.restore();
            drained(&pair.edge, pair.link);
        }

        pair.check();
    }
}
