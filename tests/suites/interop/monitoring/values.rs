//! Compares the values on the dashboards with what the producers know, in the healthy state and in each fault.

#![expect(clippy::disallowed_methods, reason = "the processes run in real time")]

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use tests::servers::prometheus::{PrometheusServer, PrometheusVersion};
use tests::wait::{ok_if, poll_with_interval};

use super::deploy_path;
use super::loaded_mesh::{LoadedMesh, SITES};
use super::mesh::MonitoredMesh;
use super::rendering::{OpenDashboard, Reading};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The figures can include ten seconds of unconfirmed metrics, which take two minutes to fall within the tolerance. A much
/// longer wait would hide a replay in the same way.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const TOLERANCE: f64 = 0.1;
const TOTAL_RATE: f64 = (SITES[0].1 + SITES[1].1) as f64;
/// A healthy mesh has at most this many seconds of metrics in transit.
const TRANSIT_SECONDS: f64 = 10.0;
/// A site measures its rate for a minute.
const WARM_UP_SECONDS: usize = 70;
/// The figures are compared once the backlog is well above what is normally in transit.
const MIN_OUTAGE_SECONDS: usize = 20;

/// The start of a fault. What the sites accept from then on does not reach the database.
struct Outage {
    started_at: Instant,
    accepted_before: Vec<usize>,
}

impl Outage {
    fn begin(mesh: &LoadedMesh) -> Self {
        let accepted_before = mesh.producers.iter().map(|producer| producer.accepted()).collect();
        Self { started_at: Instant::now(), accepted_before }
    }

    /// The true backlog of each site.
    fn backlogs(&self, mesh: &LoadedMesh) -> [usize; 2] {
        [0, 1].map(|site| mesh.producers[site].accepted() - self.accepted_before[site])
    }

    /// Waits until the headline and the graphs of `dashboard` show the true backlogs, labelled with `source`.
    #[track_caller]
    fn wait_until_shown(&self, mesh: &LoadedMesh, dashboard: &OpenDashboard<'_>, source: &str) {
        wait_for("the true backlog", || {
            let backlogs = self.backlogs(mesh);
            ok_if(backlogs[0] >= MIN_OUTAGE_SECONDS * SITES[0].1, "the outage is too short".to_owned())?;
            let age = near(self.started_at.elapsed().as_secs_f64());

            expect_one(&dashboard.tile("Backlog"), source, near(backlogs.iter().sum::<usize>() as f64))?;
            expect_one(&dashboard.tile("Max backlog age"), source, age.clone())?;

            let legends = SITES.map(|(site, _)| format!("{site} {source}"));
            let counts = [0, 1].map(|site| (&*legends[site], near(backlogs[site] as f64)));
            expect(&dashboard.graph("Backlog"), &counts)?;
            expect(&dashboard.graph("Backlog age"), &[0, 1].map(|site| (&*legends[site], age.clone())))
        });
    }
}

#[track_caller]
fn wait_for(what: &str, probe: impl FnMut() -> Result<(), String>) {
    poll_with_interval(POLL_INTERVAL, WAIT_TIMEOUT, what, probe);
}

fn near(truth: f64) -> RangeInclusive<f64> {
    truth * (1.0 - TOLERANCE)..=truth * (1.0 + TOLERANCE)
}

/// Checks that a panel shows these series and no others.
fn expect(readings: &[Reading], expected: &[(&str, RangeInclusive<f64>)]) -> Result<(), String> {
    let is_shown = |(legend, range): &(&str, RangeInclusive<f64>)| {
        readings
            .iter()
            .any(|reading| reading.legend == *legend && range.contains(&reading.value))
    };
    ok_if(
        readings.len() == expected.len() && expected.iter().all(is_shown),
        format!("{readings:?} instead of {expected:?}"),
    )
}

fn expect_one(readings: &[Reading], legend: &str, range: RangeInclusive<f64>) -> Result<(), String> {
    expect(readings, &[(legend, range)])
}

fn expect_no_tiles(dashboard: &OpenDashboard<'_>, color: &str) -> Result<(), String> {
    let titles = dashboard.tiles_in_color(color);
    ok_if(titles.is_empty(), format!("{color} tiles: {titles:?}"))
}

fn start_healthy_mesh(broker_settings: &[&str]) -> LoadedMesh {
    let mut mesh = LoadedMesh::start(broker_settings);
    mesh.start_next_site();
    mesh.start_next_site();
    wait_until_healthy(&mesh);
    mesh
}

#[track_caller]
fn wait_until_healthy(mesh: &LoadedMesh) {
    wait_for("the warm-up", || {
        let accepted = mesh.producers[1].accepted();
        ok_if(accepted >= WARM_UP_SECONDS * SITES[1].1, accepted.to_string())
    });

    for (prometheus, ingest) in [(&mesh.eu_prometheus, "by consumers"), (&mesh.full_prometheus, "by agents")]
    {
        let dashboard = OpenDashboard::mesh(prometheus);
        wait_for("a healthy mesh dashboard", || {
            expect_one(&dashboard.tile("Backlog"), "measured", 0.0..=TRANSIT_SECONDS * TOTAL_RATE)?;
            expect_one(&dashboard.tile("Max backlog age"), "measured", 0.0..=TRANSIT_SECONDS)?;
            expect_one(&dashboard.tile("Ingested (scraped nodes)"), ingest, near(TOTAL_RATE))?;
            expect_one(&dashboard.tile("Lost (scraped nodes)"), "in this range", 0.0..=0.0)?;
            expect_no_tiles(&dashboard, "red")?;
            expect_no_tiles(&dashboard, "orange")
        });
    }
}

#[test]
fn a_new_site_a_healthy_mesh_and_a_cut() {
    let mut mesh = LoadedMesh::start(&[]);
    mesh.start_next_site();
    for prometheus in [&mesh.eu_prometheus, &mesh.full_prometheus] {
        let dashboard = OpenDashboard::mesh(prometheus);
        wait_for("the site without a report", || {
            expect_one(&dashboard.tile("Backlog"), "some sites unknown", 0.0..=TRANSIT_SECONDS * TOTAL_RATE)?;
            let graph = dashboard.graph("Backlog");
            let legends: Vec<_> = graph.iter().map(|line| line.legend.as_str()).collect();
            ok_if(legends == ["us measured", "sa unknown"], format!("{legends:?}"))
        });
    }

    mesh.start_next_site();
    wait_until_healthy(&mesh);
    let [site, consumers @ ..] = ["sa", "consumer-1", "consumer-2"]
        .map(|name| OpenDashboard::node(&mesh.full_prometheus, mesh.instance(name)));
    wait_for("healthy node dashboards", || {
        expect_one(&site.tile("Ingested"), "", near(SITES[1].1 as f64))?;
        let rates = consumers.iter().flat_map(|consumer| consumer.tile("Ingested"));
        let total_rate: f64 = rates.map(|rate| rate.value).sum();
        ok_if(near(TOTAL_RATE).contains(&total_rate), format!("the consumers ingest {total_rate}"))?;

        for dashboard in consumers.iter().chain([&site]) {
            expect_no_tiles(dashboard, "red")?;
            expect_no_tiles(dashboard, "orange")?;
        }
        Ok(())
    });

    mesh.wan.go_offline();
    let outage = Outage::begin(&mesh);
    let eu_dashboard = OpenDashboard::mesh(&mesh.eu_prometheus);
    outage.wait_until_shown(&mesh, &eu_dashboard, "estimated");
    outage.wait_until_shown(&mesh, &OpenDashboard::mesh(&mesh.full_prometheus), "measured");
    wait_for("the site's own dashboard, and the figure for the alerts", || {
        let backlog = near(outage.backlogs(&mesh)[1] as f64);
        expect_one(&site.tile("Backlog"), "measured", backlog.clone())?;

        let recorded = mesh
            .full_prometheus
            .query("mesh_node_source:packetboat_site_backlog:metrics{node='sa'}");
        let [series] = &recorded[..] else {
            return Err(format!("{recorded:?}"));
        };
        let value: f64 = series["value"][1].as_str().unwrap().parse().unwrap();
        ok_if(backlog.contains(&value), format!("{series} instead of {backlog:?}"))
    });
    assert!(eu_dashboard.tile("Lost (scraped nodes)").is_empty());

    mesh.wan.restore();
    wait_until_healthy(&mesh);
}

#[test]
fn graphite_is_down_with_broker_acks() {
    let mut mesh = start_healthy_mesh(&["acks: broker"]);
    mesh.carbon.kill();
    let outage = Outage::begin(&mesh);

    // The metrics wait at the broker, where nobody counts them.
    for prometheus in [&mesh.eu_prometheus, &mesh.full_prometheus] {
        outage.wait_until_shown(&mesh, &OpenDashboard::mesh(prometheus), "estimated");
    }
    let site = OpenDashboard::node(&mesh.full_prometheus, mesh.instance("sa"));
    let selection = OpenDashboard::mesh_with_selection(&mesh.full_prometheus, mesh.instance("sa"));
    wait_for("the site's empty spool", || {
        expect_one(&selection.tile("Backlog"), "in the spool", 0.0..=TRANSIT_SECONDS * SITES[1].1 as f64)?;
        expect_one(&selection.tile("Max backlog age"), "in the spool", 0.0..=TRANSIT_SECONDS)?;
        expect_one(&site.tile("Backlog"), "in the spool", 0.0..=TRANSIT_SECONDS * SITES[1].1 as f64)
    });
}

#[test]
fn graphite_is_down_with_end_to_end_acks() {
    let mut mesh = start_healthy_mesh(&[]);
    mesh.carbon.kill();
    let outage = Outage::begin(&mesh);

    wait_for("a replay that inflates the queues of the links", || {
        let total = |name| -> f64 { mesh.sites.iter().filter_map(|site| site.metrics().sum(name)).sum() };
        let in_spools = total("packetboat_backlog_metrics") + total("packetboat_unacknowledged_metrics");
        let backlog: usize = outage.backlogs(&mesh).iter().sum();
        ok_if(in_spools > backlog as f64 + TRANSIT_SECONDS * TOTAL_RATE, format!("{in_spools} for {backlog}"))
    });
    outage.wait_until_shown(&mesh, &OpenDashboard::mesh(&mesh.eu_prometheus), "estimated");
    outage.wait_until_shown(&mesh, &OpenDashboard::mesh(&mesh.full_prometheus), "measured");
}

#[test]
fn only_a_hub_is_scraped() {
    let mesh = MonitoredMesh::start();
    let [_, hub, _] = mesh.http_addresses();
    let rules = deploy_path("prometheus/rules.yaml");
    let prometheus = PrometheusServer::start(PrometheusVersion::Two, &[hub], &rules);

    let dashboard = OpenDashboard::mesh(&prometheus);
    wait_for("the relayed rate", || {
        mesh.send_metrics();
        expect_one(&dashboard.tile("Ingested (scraped nodes)"), "relayed by hubs", 1.0..=f64::MAX)
    });
}

#[test]
fn a_node_is_unreachable() {
    let mut mesh = start_healthy_mesh(&[]);
    mesh.consumers[1].kill();

    for prometheus in [&mesh.eu_prometheus, &mesh.full_prometheus] {
        let dashboard = OpenDashboard::mesh(prometheus);
        let node = OpenDashboard::node(prometheus, mesh.instance("consumer-2"));
        wait_for("unknown losses, and a known backlog", || {
            expect_one(&dashboard.tile("Nodes down"), "", 1.0..=1.0)?;
            expect(&dashboard.tile("Lost (scraped nodes)"), &[])?;
            expect_one(&dashboard.tile("Full in (scraped nodes)"), "", 0.0..=f64::MAX)?;
            expect_one(&dashboard.tile("Backlog"), "measured", 0.0..=TRANSIT_SECONDS * TOTAL_RATE)?;

            expect(&node.tile("Lost"), &[])?;
            expect_no_tiles(&node, "green")
        });
    }
}
