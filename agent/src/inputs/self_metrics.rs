//! Sends the agent's self-metrics once per minute, under `carbon.packetboat.NODE`. They follow the same path as all
//! other metrics, so Graphite shows the health of every agent. Downstream agents treat them as a heartbeat.
//!
//! Counts are deltas since the last report, not totals. Each report is timestamped with a distinct whole minute,
//! because carbon keeps one value per minute.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::time::Duration;

use forwarder::humanize::path_of;
use forwarder::{Clock, Wall};
use line::{Checked, Input, Sender};
use spool::{LinkReport, Report, SpoolHandle, Stamps};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;

use crate::delivery::watermark::WatermarkTracker;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::metrics::Metrics;
use crate::users::own_metrics;

pub(crate) const INTERVAL: Duration = Duration::from_secs(60);
const INTERVAL_SECONDS: i64 = 60;

/// Reports one agent's self-metrics.
pub(crate) struct SelfMetrics {
    /// The name of the agent.
    pub node: String,
    pub spool: SpoolHandle,
    pub intake: Intake,
    pub metrics: Arc<Metrics>,
    pub clock: Clock,
    pub watermark_tracker: WatermarkTracker,
    /// The totals at the last report. Initially, the spool's totals at startup.
    pub sent: Totals,
}

/// Line counts since the spool was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    accepted: i64,
    /// Since the agent started.
    refused: i64,
    dropped: i64,
    /// By link.
    delivered: BTreeMap<String, i64>,
}

impl Totals {
    /// Combines a spool's totals with `rejected_lines`, the number of lines rejected since startup.
    pub(crate) fn of(report: &Report, rejected_lines: u64) -> Self {
        let link_drops: i64 = report.links.iter().map(LinkReport::dropped_lines).sum();
        let intake_drops: i64 = report.dropped.values().map(|amount| amount.lines).sum();

        Self {
            accepted: report.accepted.lines,
            refused: i64::try_from(rejected_lines).unwrap_or(i64::MAX),
            dropped: intake_drops + link_drops,
            delivered: report.links.iter().map(|link| (link.name.clone(), link.delivered.lines)).collect(),
        }
    }
}

impl SelfMetrics {
    /// Reports every minute until `stop`, starting after one minute.
    pub(crate) async fn keep_sending(mut self, stop: CancellationToken) {
        let mut tick = interval_at(Instant::now() + INTERVAL, INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut minute = 0;
        let mut stamps = Stamps::default();

        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            minute = next_minute(minute, self.clock.now_seconds());
            stop.run_until_cancelled(self.send(minute, &mut stamps)).await;
        }
    }

    /// Sends one report, unless the spool is full. In that case the next report also covers this minute.
    async fn send(&mut self, minute: i64, stamps: &mut Stamps) {
        if self.intake.full().has(DEFAULT_QUEUE) {
            return;
        }

        let Ok(mut report) = self.spool.report().await else { return };
        stamps.correct(&mut report, self.clock.read());
        let totals = Totals::of(&report, self.metrics.refused_lines());
        if is_in_the_way(&report, &totals, &self.sent) {
            return;
        }

        let mut values = figures(&report, &totals, &self.sent, self.clock.now());
        values.extend(self.watermark_tracker.figures(self.clock.now()));
        let mut lines = lines_of(&self.node, &values, minute);

        let sender = Sender { input: Input::Own, peer: self.node.as_str().into() };
        let pending = self.intake.take(&sender, DEFAULT_QUEUE, &mut lines).await;
        if pending.committed().await.is_ok() {
            self.sent = totals;
        }
    }
}

/// Formats `values` as self-metrics of `node`, with the timestamp `minute`.
pub(crate) fn lines_of(node: &str, values: &[(String, i64)], minute: i64) -> Checked {
    let mut text = String::new();
    for (name, value) in values {
        // Writing to a String cannot fail.
        _ = writeln!(text, "{}{name} {value}", own_metrics(node));
    }

    let mut lines = Checked::default();
    line::check(text.as_bytes(), minute, &mut lines);
    lines
}

/// Whether the spool is nearly full and delivering nothing, so that a report would only displace other metrics.
fn is_in_the_way(report: &Report, current: &Totals, previous: &Totals) -> bool {
    let is_nearly_full = report.used_bytes >= report.limit_bytes / 4 * 3;
    let is_stalled = current.delivered == previous.delivered;
    is_nearly_full && is_stalled
}

/// Returns the timestamp for the report after `last_minute`. Two reports must not get the same minute, despite timer
/// jitter.
pub(crate) fn next_minute(last_minute: i64, now_seconds: i64) -> i64 {
    const MAX_EARLY_SECONDS: i64 = INTERVAL_SECONDS / 2;
    const MAX_LATE_SECONDS: i64 = 2 * INTERVAL_SECONDS;

    let expected_minute = last_minute + INTERVAL_SECONDS;
    let lateness = now_seconds - expected_minute;
    if (-MAX_EARLY_SECONDS..MAX_LATE_SECONDS).contains(&lateness) {
        return expected_minute;
    }

    // Start over from the current minute, for example at the first report or after a clock jump.
    now_seconds - now_seconds.rem_euclid(INTERVAL_SECONDS)
}

/// Returns the name suffixes and values for one report. `previous` holds the totals at the last report.
fn figures(report: &Report, current: &Totals, previous: &Totals, now: Wall) -> Vec<(String, i64)> {
    let backlog_age = now.since(report.oldest().unwrap_or(now));
    let saturate = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let mut values = vec![
        ("accepted".to_owned(), increase(current.accepted, previous.accepted)),
        ("refused".to_owned(), increase(current.refused, previous.refused)),
        ("dropped".to_owned(), increase(current.dropped, previous.dropped)),
        ("backlog".to_owned(), report.waiting_lines()),
        ("backlog_oldest_age_seconds".to_owned(), backlog_age.as_secs().cast_signed()),
        ("spool_bytes".to_owned(), saturate(report.used_bytes + report.wal_bytes)),
        ("spool_limit_bytes".to_owned(), saturate(report.limit_bytes)),
    ];

    // A link that is renamed keeps its totals.
    let renamed_link = previous.delivered.iter().find(|(name, _)| !current.delivered.contains_key(*name));
    let total_before_rename = renamed_link.map_or(0, |(_, lines)| *lines);

    for link in report.links.iter().filter(|link| link.is_configured) {
        let path = path_of(&link.name);
        let previous_total = previous.delivered.get(&link.name).copied().unwrap_or(total_before_rename);
        values.push((format!("links.{path}.delivered"), increase(link.delivered.lines, previous_total)));
        values.push((format!("links.{path}.backlog"), link.backlog.lines));
    }
    values
}

/// Returns how much a total has grown, or 0. Totals can decrease: a corrupt spool file is replaced, or a late receipt
/// lowers the dropped count.
fn increase(current: i64, previous: i64) -> i64 {
    (current - previous).max(0)
}

#[cfg(test)]
mod tests {
    use forwarder::Lane;
    use spool::{Amount, DropReason, LinkIndex, Spool, SpoolConfig};

    use super::*;
    use crate::ingest::route::Router;

    fn amount(lines: i64) -> Amount {
        Amount { lines, ..Amount::default() }
    }

    fn report(accepted: i64, delivered: i64, dropped: i64) -> Report {
        let link = LinkReport {
            name: "subscribers:/queue/graphite".to_owned(),
            is_configured: true,
            backlog: amount(7),
            oldest_ms: Some(Wall(20_500)),
            delivered: amount(delivered),
            dropped: [(DropReason::SpoolLimit, amount(dropped))].into(),
            ..LinkReport::default()
        };
        Report {
            accepted: amount(accepted),
            links: vec![link],
            used_bytes: 3000,
            wal_bytes: 96,
            limit_bytes: 5000,
            ..Report::default()
        }
    }

    #[test]
    fn a_report_has_the_counts_since_the_last_one() {
        let previous_totals = Totals::of(&report(100, 80, 9), 4);
        let current_report = report(150, 125, 8);
        let current_totals = Totals::of(&current_report, 6);

        let values = figures(&current_report, &current_totals, &previous_totals, Wall(30_000));

        let values: Vec<_> = values.iter().map(|(name, value)| (name.as_str(), *value)).collect();
        let expected = [
            ("accepted", 50),
            ("refused", 2),
            ("dropped", 0),
            ("backlog", 7),
            ("backlog_oldest_age_seconds", 9),
            ("spool_bytes", 3096),
            ("spool_limit_bytes", 5000),
            ("links.subscribers_queue_graphite.delivered", 45),
            ("links.subscribers_queue_graphite.backlog", 7),
        ];
        assert_eq!(values, expected);
    }

    #[test]
    fn a_renamed_link_does_not_report_its_lifetime_as_one_minute() {
        let mut now = report(5009, 5009, 0);
        now.links[0].name = "new".to_owned();

        let values = figures(&now, &Totals::of(&now, 0), &Totals::of(&report(5000, 5000, 0), 0), Wall(0));
        assert!(values.contains(&("links.new.delivered".to_owned(), 9)), "{values:?}");
    }

    #[test]
    fn each_report_has_a_minute_of_its_own() {
        // Reports at 59.999 s past a minute, with some ms of delay.
        let mut minutes = vec![next_minute(0, 1_700_000_039)];
        for now in [1_700_000_100, 1_700_000_159, 1_700_000_220] {
            minutes.push(next_minute(*minutes.last().unwrap(), now));
        }

        assert_eq!(minutes, [1_699_999_980, 1_700_000_040, 1_700_000_100, 1_700_000_160]);
        assert_eq!(next_minute(1_700_000_040, 1_600_000_001), 1_599_999_960, "after a clock jump");
    }

    #[test]
    fn there_is_no_report_while_the_spool_fills_up_and_delivers_nothing() {
        let before = Totals::of(&report(100, 80, 0), 0);
        let check = |used_bytes, delivered, expected| {
            let report = Report { used_bytes, ..report(150, delivered, 0) };
            assert_eq!(is_in_the_way(&report, &Totals::of(&report, 0), &before), expected);
        };

        check(3000, 80, false);
        check(4000, 80, true);
        check(4000, 81, false);
    }

    #[tokio::test]
    async fn a_full_queue_gets_no_report() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = SpoolConfig::with_one_link(dir.path(), "us-east", "eu");
        config.queues[0].refuse_at_bytes = Some(1);
        let clock = Clock::system();
        let metrics = Arc::new(Metrics::new().unwrap());
        let spool = Spool::open(config, clock.now()).unwrap();
        let (spool, worker) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        std::thread::spawn(|| worker.run());
        let router = Router::to_one_link();
        let intake = Intake::new(router, spool.clone(), Arc::clone(&metrics), clock.clone(), None);

        let mut reporter = SelfMetrics {
            node: "us-east".to_owned(),
            spool: spool.clone(),
            intake: intake.clone(),
            metrics,
            clock,
            watermark_tracker: WatermarkTracker::default(),
            sent: Totals::default(),
        };

        let reports = async {
            for minute in [1_700_000_040, 1_700_000_100] {
                reporter.send(minute, &mut Stamps::default()).await;
                // After this, the agent knows that the queue is full.
                spool.inspect(|_| ()).await.unwrap();
            }
        };
        tokio::select! {
            () = reports => {}
            () = intake.keep_sealing(CancellationToken::new()) => panic!("sealing ended"),
        }

        let leases = spool
            .inspect(|spool| spool.lease(LinkIndex::FIRST, Lane::Backlog, 1 << 20).unwrap())
            .await
            .unwrap();
        let mut lines = Vec::new();
        for lease in &leases {
            lease.batch.append_content(&mut lines).unwrap();
        }
        let lines = String::from_utf8(lines).unwrap();
        assert!(lines.starts_with("carbon.packetboat.us-east.accepted 0 1700000040\n"), "{lines}");
        assert!(!lines.contains("1700000100"), "{lines}");
    }
}
