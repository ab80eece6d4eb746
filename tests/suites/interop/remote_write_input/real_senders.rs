//! Prometheus and vmagent scrape exporters, and write to real databases through two agents and a link outage.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tests::deployment::Deployment;
use tests::faults::proxy::FaultProxy;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::prometheus::PrometheusVersion;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer, RemoteWriteSender, parse_samples};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

use super::{WAIT_TIMEOUT, query_database};

/// Each scrape lacks a quarter of these series. Each then gets a stale marker.
const FLAPPING_SERIES: usize = 40;

fn series_count() -> usize {
    short_or_full(100, 1000)
}

/// A scrape target. Its thread runs until the test exits.
struct FlappingExporter {
    port: TestPort,
    scrapes: Arc<AtomicUsize>,
}

impl FlappingExporter {
    fn start() -> Self {
        let port = TestPort::reserve();
        let scrapes = Arc::<AtomicUsize>::default();
        let listener = port.listen();
        let counter = Arc::clone(&scrapes);
        listener.set_nonblocking(false).unwrap();

        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                BufReader::new(&stream)
                    .lines()
                    .map_while(Result::ok)
                    .find(String::is_empty);
                let page = render_metrics(counter.fetch_add(1, Ordering::Relaxed));
                let head = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close";
                drop(write!(stream, "{head}\r\nContent-Length: {}\r\n\r\n{page}", page.len()));
            }
        });
        Self { port, scrapes }
    }

    fn scrapes(&self) -> usize {
        self.scrapes.load(Ordering::Relaxed)
    }
}

fn render_metrics(scrape: usize) -> String {
    let mut page = "# HELP steady Always there.\n# TYPE steady gauge\n".to_owned();
    for number in FLAPPING_SERIES..series_count() {
        let labels = format!(r#"name="disk {number}",path="~/größe;a=\"b\" 5%""#);
        writeln!(page, "steady{{{labels}}} {}.25", scrape * 1000 + number).unwrap();
    }
    for number in (0..FLAPPING_SERIES).filter(|number| !(scrape + number).is_multiple_of(4)) {
        writeln!(page, "flapping{{number=\"{number}\"}} {scrape}").unwrap();
    }
    page
}

/// A sender, and a Prometheus that has its samples without any agent in between.
struct ScrapedSite {
    job: String,
    exporter: FlappingExporter,
    original: SocketAddr,
    _sender: RemoteWriteSender,
}

impl ScrapedSite {
    /// This site's samples up to `until_ms`, keyed by series labels.
    fn samples(
        &self,
        database: SocketAddr,
        metric: &str,
        until_ms: i64,
    ) -> BTreeMap<String, BTreeMap<i64, f64>> {
        let results = query_database(database, &format!("{metric}{{job=\"{}\"}}[1h]", self.job), until_ms);
        let mut results: BTreeMap<_, _> = results
            .iter()
            .map(|series| (format_labels(series), parse_samples(&series["values"])))
            .collect();

        // VictoriaMetrics shows stale markers as NaN here.
        for samples in results.values_mut() {
            samples.retain(|_, value| !value.is_nan());
        }
        results
    }

    /// The times of the scrapes so far.
    fn scrape_times(&self) -> Vec<i64> {
        let up = self.samples(self.original, "up", now_seconds() * 1000);
        up.into_values().flat_map(BTreeMap::into_keys).collect()
    }

    /// The flapping series that are not stale at a time.
    fn query_live_series(&self, database: SocketAddr, time_ms: i64) -> BTreeSet<String> {
        query_database(database, &format!("flapping{{job=\"{}\"}}", self.job), time_ms)
            .iter()
            .map(format_labels)
            .collect()
    }

    /// Waits until `database` returns the same results as the original for the scrapes at `times`. Returns the numbers
    /// of samples and stale markers.
    fn wait_for_same_samples(&self, database: &DatabaseServer, times: &[i64]) -> (usize, usize) {
        let last_ms = *times.last().unwrap();
        let what = format!("{} in {}", self.job, database.kind());
        // VictoriaMetrics keeps about 12 digits.
        let is_exact = matches!(database.kind(), DatabaseProduct::Prometheus | DatabaseProduct::Prometheus3);
        let max_error = if is_exact { 0.0 } else { 1e-11 };

        let expected = self.samples(self.original, "", last_ms);
        poll_until(WAIT_TIMEOUT, &format!("the samples of {what}"), || {
            let actual = self.samples(database.address(), "", last_ms);
            let differs = |(labels, samples): &(&String, &BTreeMap<i64, f64>)| {
                let is_near = |(a, b): (&f64, &f64)| (a - b).abs() <= a.abs() * max_error;
                actual.get(*labels).is_none_or(|actual| {
                    !actual.keys().eq(samples.keys()) || !samples.values().zip(actual.values()).all(is_near)
                })
            };
            let mismatch = expected
                .iter()
                .find(differs)
                .map(|(labels, samples)| (labels, samples, actual.get(labels)));
            ok_if(
                mismatch.is_none() && actual.len() == expected.len(),
                format!("{} series, {mismatch:?}", actual.len()),
            )
        });

        let mut before = BTreeSet::new();
        let mut markers = 0;
        for time_ms in times {
            let present = self.query_live_series(self.original, time_ms + 1);
            poll_until(WAIT_TIMEOUT, &format!("the stale markers of {what}"), || {
                let actual = self.query_live_series(database.address(), time_ms + 1);
                ok_if(actual == present, format!("{} series in place of {}", actual.len(), present.len()))
            });
            markers += before.difference(&present).count();
            before = present;
        }

        (expected.values().map(BTreeMap::len).sum(), markers)
    }
}

fn format_labels(series: &serde_json::Value) -> String {
    format!(
        "{:?}",
        series["metric"]
            .as_object()
            .unwrap()
            .iter()
            .collect::<BTreeMap<_, _>>()
    )
}

/// Waits until each site has completed `more` additional scrapes.
fn wait_for_scrapes(sites: &[ScrapedSite], more: usize) {
    let before: Vec<usize> = sites.iter().map(|site| site.exporter.scrapes()).collect();
    for done in 1..=more {
        poll_until(WAIT_TIMEOUT, "a scrape of each sender", || {
            let late = sites
                .iter()
                .zip(&before)
                .find(|(site, before)| site.exporter.scrapes() < *before + done);
            ok_if(late.is_none(), format!("{:?}", late.map(|(site, _)| &site.job)))
        });
    }
}

/// Prometheus 2 and vmagent send version 1 of the protocol, and Prometheus 3 sends version 2. A current vmagent sends
/// zstd. The outage lasts ten minutes in the full form.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn every_sample_and_stale_marker_passes_two_agents_and_a_cut() {
    let (interval_seconds, scrapes_in_cut) = short_or_full((1, 5), (5, 121));
    let deployment = Deployment::new("remote-write-in", &["edge", "hub"]);
    let port = TestPort::reserve();
    let databases: Vec<DatabaseServer> = DatabaseProduct::all()
        .into_iter()
        .map(DatabaseServer::start)
        .collect();

    let link = |database: &DatabaseServer| {
        format!("{{ name: {}, to: \"prometheus+http://{}\" }}", database.kind(), database.address())
    };
    let links = format!("forward: [{}]", databases.iter().map(link).collect::<Vec<_>>().join(", "));
    let edge_entry = deployment.agent_entry("edge").listen("remote_write", port.address());
    let builder = deployment
        .topology()
        .custom_agent(&edge_entry, &["forward: { to: hub }"])
        .agent("hub", &[&links]);

    // The edge reaches the hub through the proxy.
    let hub_address = deployment.node("hub").stomp_address();
    let proxy = FaultProxy::new(hub_address);
    let _hub = deployment.start_agent("hub", &builder.write_as("hub.yaml"));
    let mut edge =
        deployment.start_agent("edge", &builder.write_with_proxy("edge.yaml", hub_address, &proxy));

    let reference = DatabaseServer::start(DatabaseProduct::Prometheus);
    let mut sites = Vec::new();
    for version in PrometheusVersion::all() {
        let job = format!("prometheus-{version:?}");
        let exporter = FlappingExporter::start();
        let sender = RemoteWriteSender::start_prometheus(
            version,
            (&job, exporter.port.address(), interval_seconds),
            port.address(),
        );
        sites.push(ScrapedSite { job, exporter, original: sender.address(), _sender: sender });

        let job = format!("vmagent-{version:?}");
        let exporter = FlappingExporter::start();
        let to = [port.address(), reference.address()];
        let sender = RemoteWriteSender::start_vmagent_scraper(
            version,
            (&job, exporter.port.address(), interval_seconds),
            &to,
        );
        sites.push(ScrapedSite {
            job,
            exporter,
            original: reference.address(),
            _sender: sender,
        });
    }

    wait_for_scrapes(&sites, 2);
    proxy.disconnect();
    wait_for_scrapes(&sites, scrapes_in_cut);
    assert!(edge.backlog("hub") > 0, "the samples wait at the edge");

    // The senders try again until the agent is back.
    assert!(edge.terminate(WAIT_TIMEOUT).success());
    proxy.restore();
    edge.restart();
    wait_for_scrapes(&sites, 2);

    let mut all_times = Vec::new();
    for site in &sites {
        // The last scrape may still be on its way into the original.
        let scrapes = site.exporter.scrapes();
        let times = poll_until(WAIT_TIMEOUT, "the scrapes in the original", || {
            let times = site.scrape_times();
            ok_if(times.len() > scrapes, times.len()).map(|()| times[..scrapes].to_vec())
        });
        all_times.push(times);
    }

    for (site, times) in sites.iter().zip(all_times) {
        for database in &databases {
            let (samples, markers) = site.wait_for_same_samples(database, &times);
            println!("{} into {}: {samples} samples, {markers} stale markers", site.job, database.kind());
            // On a busy machine, a scrape may fail.
            assert!(samples >= times.len() * series_count() / 2);
            // vmagent 1.79 emits only about half of the markers, even to the original.
            assert!(markers >= (times.len() - 1) * FLAPPING_SERIES / 16);
        }
    }
    assert_eq!(edge.metrics().sum("packetboat_rejected_metrics_total"), Some(0.0));
}
