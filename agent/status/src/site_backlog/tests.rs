use delivery::{HUB_TOPOLOGY, OriginOutlooks, WatermarkTestNode};
use forwarder::{BatchOrigin, ClockOffset, TimeRange, WallTime};
use spool::{BatchTotals, SpoolLinkReport, SpoolReport};

use super::*;
use crate::forecast::SpoolForecast;
use crate::sites::tests::batch_origin;

fn at(second: i64) -> WallTime {
    WallTime(1_800_000_000_000 + 1000 * second)
}

/// The site `us`, which accepts 100 metrics per second, its two hubs, and the writer `eu`.
struct HubMesh {
    us: WatermarkTestNode,
    hubs: [WatermarkTestNode; 2],
    eu: WatermarkTestNode,
}

impl HubMesh {
    /// At second 0, `us` has reported 7 waiting metrics through both hubs. The first hub has 30 more of them.
    fn start() -> Self {
        let [mut us, h1, h2, eu] =
            ["us", "h1", "h2", "eu"].map(|name| WatermarkTestNode::new(HUB_TOPOLOGY, name));
        let outlook = BacklogOutlook {
            waiting_metrics: 7,
            metrics_per_minute: 6000,
            ..BacklogOutlook::default()
        };
        us.outlooks.insert("us".to_owned(), outlook);

        let mut mesh = Self { us, hubs: [h1, h2], eu };
        for (hub, queued_lines) in [(0, 30), (1, 0)] {
            mesh.us.send_watermarks(&mesh.hubs[hub], at(0));
            mesh.relay(hub, queued_lines, 0);
        }
        mesh.deliver_batch("h1", 0);
        mesh
    }

    /// Sends the watermark of a hub that has `queued_lines` of `us`.
    fn relay(&mut self, hub: usize, queued_lines: i64, second: i64) {
        let hub = &mut self.hubs[hub];
        hub.outlooks = outlooks(hub, queued_lines, second);
        hub.send_watermarks(&self.eu, at(second));
    }

    fn deliver_batch(&self, hub: &str, second: i64) {
        let origin = BatchOrigin {
            hops: ["us", hub].map(Into::into).into(),
            ..batch_origin("us")
        };
        let accepted_at = TimeRange::from_instant(at(second));
        self.eu
            .watermark_tracker
            .on_batch_processed(&origin, accepted_at, ClockOffset(0), at(second));
    }

    fn backlog_of_us(&self, second: i64) -> (u64, bool) {
        let outlook = outlooks(&self.eu, 0, second)["us"];
        (outlook.waiting_metrics, outlook.is_estimated)
    }
}

fn outlooks(node: &WatermarkTestNode, queued_lines: i64, second: i64) -> OriginOutlooks {
    let watermarks = &node.snapshot(at(second));
    let outlet = &watermarks.plan.outlets[0];
    let link = SpoolLinkReport {
        name: outlet.name.clone(),
        backlog: BatchTotals { lines: queued_lines, ..BatchTotals::default() },
        queued_lines_by_origin: [("us".to_owned(), queued_lines)].into(),
        ..SpoolLinkReport::default()
    };

    let spool = &SpoolReport { links: vec![link], ..SpoolReport::default() };
    BacklogInputs {
        watermarks,
        spool,
        forecast: &SpoolForecast::default(),
        now: at(second),
    }
    .outlooks(&[outlet])
}

#[test]
fn what_waits_at_a_hub_belongs_to_its_site() {
    let mesh = HubMesh::start();
    assert_eq!(mesh.backlog_of_us(1), (37, false));
    assert_eq!(outlooks(&mesh.eu, 0, 1)["h1"].waiting_metrics, 0);
    assert_eq!(outlooks(&mesh.eu, 500, 1)["us"].waiting_metrics, 537);
}

#[test]
fn the_hubs_pass_on_their_estimate_for_a_silent_site() {
    let mut mesh = HubMesh::start();
    mesh.relay(0, 0, 300);
    mesh.relay(1, 0, 300);
    assert_eq!(mesh.backlog_of_us(302), (30_207, true));
}

#[test]
fn a_hub_that_is_cut_off_keeps_what_it_got_until_the_site_failed_over() {
    let mut mesh = HubMesh::start();
    for second in (10..=300).step_by(10) {
        if second > 100 {
            mesh.deliver_batch("h2", second);
        }
        mesh.us.send_watermarks(&mesh.hubs[1], at(second));
        mesh.relay(1, 0, second);

        let expected = 37 + 100 * second.min(110).unsigned_abs();
        assert_eq!(mesh.backlog_of_us(second), (expected, true), "at {second}");
    }
}

#[test]
fn a_dead_standby_adds_nothing() {
    let mut mesh = HubMesh::start();
    mesh.us.send_watermarks(&mesh.hubs[0], at(200));
    mesh.relay(0, 0, 200);

    assert_eq!(mesh.backlog_of_us(200), (7, false));
    assert_eq!(mesh.backlog_of_us(220), (2007, true));
}

#[test]
fn a_site_on_which_its_hub_no_longer_reports_is_not_extrapolated() {
    let mut mesh = HubMesh::start();
    mesh.hubs[0].outlooks.remove("us");
    mesh.hubs[0].send_watermarks(&mesh.eu, at(100));

    assert!(!mesh.eu.snapshot(at(100)).feeds[0].outlooks.contains_key("us"));
}

#[test]
fn batches_that_a_rule_or_a_ring_has_changed_still_count_for_their_site() {
    let mesh = HubMesh::start();
    let watermarks = &mesh.eu.snapshot(at(1));
    let spool = &SpoolReport {
        links: vec![link_report("db", 0, 600)],
        ..SpoolReport::default()
    };

    let inputs = BacklogInputs {
        watermarks,
        spool,
        forecast: &SpoolForecast::default(),
        now: at(1),
    };
    assert_eq!(inputs.outlooks(&[&watermarks.plan.outlets[0]])["us"].waiting_metrics, 637);
}

fn link_report(name: &str, accepted_lines: i64, lines: i64) -> SpoolLinkReport {
    SpoolLinkReport {
        name: name.to_owned(),
        accepted_lines,
        backlog: BatchTotals { lines, ..BatchTotals::default() },
        ..SpoolLinkReport::default()
    }
}

#[test]
fn a_site_that_has_all_missing_metrics_is_asked_instead_of_estimated() {
    let shown = |source, metrics, oldest_seconds| {
        let writer = SiteBacklog {
            metrics: 30_000,
            oldest_seconds: 300,
            source,
            ..SiteBacklog::default()
        };
        let spool = SiteBacklog {
            metrics,
            oldest_seconds,
            source: BacklogSource::Measured,
            ..writer
        };
        writer.or_counted_at_site(spool).metrics
    };

    assert_eq!(shown(BacklogSource::Estimated, 700, 295), 700);
    assert_eq!(shown(BacklogSource::Estimated, 10_000, 100), 30_000, "the rest waits at the broker");
    assert_eq!(shown(BacklogSource::Measured, 34_000, 340), 34_000, "the report is outdated");
}

#[test]
fn the_routes_to_one_database_add_up() {
    let view = |route: &str, metrics, source| SiteBacklogView {
        origin: "us".to_owned(),
        database: Some("graphite".to_owned()),
        route: route.to_owned(),
        backlog: SiteBacklog { metrics, source, ..SiteBacklog::default() },
    };

    let views = [view("mq", 25, BacklogSource::Measured), view("mq2", 10_000, BacklogSource::Estimated)];
    let backlog = SiteBacklog::combine(&views).unwrap();
    assert_eq!((backlog.metrics, backlog.is_estimated()), (10_025, true));
}

#[test]
fn a_measured_figure_beats_an_estimate_only_for_the_same_database() {
    let view = |database: Option<&str>, metrics, source| SiteBacklogView {
        origin: "us".to_owned(),
        database: database.map(str::to_owned),
        route: String::new(),
        backlog: SiteBacklog { metrics, source, ..SiteBacklog::default() },
    };
    let views = [
        view(Some("graphite"), 900, BacklogSource::Estimated),
        view(Some("graphite"), 5, BacklogSource::Measured),
        view(Some("prometheus"), 70, BacklogSource::Estimated),
        view(None, 60, BacklogSource::Measured),
    ];

    let metrics =
        [0, 1, 2, 3, 4].map(|count| SiteBacklog::combine(&views[..count]).map(|backlog| backlog.metrics));
    assert_eq!(metrics, [None, Some(900), Some(5), Some(70), Some(60)]);
}

#[test]
fn links_that_split_the_metrics_add_up_and_copies_do_not() {
    let pair =
        |keys: &str| format!("[{{ name: a, to: 'graphite://a'{keys} }}, {{ name: b, to: 'graphite://b' }}]");
    let two_copies = "[{ name: a, to: 'graphite://a', match: a.**, copy: true },
        { name: b, to: 'graphite://b', match: b.**, copy: true }, { name: c, to: 'graphite://c' }]";
    let ring = |replicas: u8| {
        format!("{{ graphite: {{ ring: ['a:2003', 'b:2003', 'c:2003'], replicas: {replicas} }} }}")
    };

    for (forward, queued_lines, expected) in [
        (pair(", match: a.**"), &[500, 500][..], 1000),
        (pair(", match: a.**"), &[500, 0], 500),
        (pair(""), &[1000, 1000], 1000),
        (pair(""), &[1000, 0], 1000),
        (pair(", match: a.**, copy: true"), &[300, 1000], 1000),
        (two_copies.to_owned(), &[300, 400, 0], 700),
        (ring(1), &[300, 300, 300], 900),
        (ring(2), &[600, 600, 600], 900),
        (ring(2), &[600, 0, 0], 600),
    ] {
        let topology = format!("mesh: m\nagents: {{ us: {{ forward: {forward} }} }}");
        let watermarks = &WatermarkTestNode::new(&topology, "us").snapshot(at(10));
        let outlets = Vec::from_iter(&watermarks.plan.outlets);

        let links = outlets.iter().zip(queued_lines);
        let spool = &SpoolReport {
            links: links
                .map(|(outlet, &lines)| link_report(&outlet.name, lines, lines))
                .collect(),
            ..SpoolReport::default()
        };

        let inputs = BacklogInputs {
            watermarks,
            spool,
            forecast: &SpoolForecast::default(),
            now: at(10),
        };
        assert_eq!(inputs.spool_backlog(&outlets).unwrap().metrics, expected, "{forward} {queued_lines:?}");
    }
}
