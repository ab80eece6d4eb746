//! Sends the agent's self-metrics once per minute, under `carbon.packetboat.NODE`. They follow the same path as all
//! other metrics, so Graphite shows the health of every agent. Downstream agents treat them as a heartbeat.
//!
//! Counts are deltas since the last report, not totals. Each report is timestamped with a distinct whole minute,
//! because carbon keeps one value per minute.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use delivery::{SELF_METRICS_INTERVAL, WatermarkTracker};
use forwarder::{Clock, WallTime};
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use metrics::NodeMetrics;
use spool::{SpoolHandle, SpoolLinkReport, SpoolReport, SpoolReportSkewCorrector};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;
use topology::humanize::to_metric_path_segment;
use topology::model::self_metric_prefix;

use crate::ingest::intake::{DEFAULT_QUEUE, Intake};

const REPORT_INTERVAL_SECONDS: i64 = 60;

/// Reports one agent's self-metrics.
pub struct SelfMetricsReporter {
    /// The name of the agent.
    pub node: String,
    /// The source of the backlog gauges and line totals.
    pub spool: SpoolHandle,
    /// Receives the self-metrics, like any others.
    pub intake: Intake,
    /// The source of the rejection counters.
    pub metrics: Arc<NodeMetrics>,
    /// Provides the timestamps.
    pub clock: Clock,
    /// The source of the watermarks.
    pub watermark_tracker: WatermarkTracker,
    /// The totals at the last report. Initially, the spool's totals at startup.
    pub last_totals: SelfMetricLineTotals,
}

/// Line counts since the spool was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SelfMetricLineTotals {
    accepted: i64,
    /// Since the agent started.
    rejected: i64,
    dropped: i64,
    /// By link.
    delivered: BTreeMap<String, i64>,
}

impl SelfMetricLineTotals {
    /// Combines a spool's totals with `rejected_lines`, the number of lines rejected since startup.
    pub fn from_report(report: &SpoolReport, rejected_lines: u64) -> Self {
        let link_drops: i64 = report.links.iter().map(SpoolLinkReport::dropped_lines).sum();
        let intake_drops: i64 = report.dropped.values().map(|amount| amount.lines).sum();

        Self {
            accepted: report.accepted.lines,
            rejected: i64::try_from(rejected_lines).unwrap_or(i64::MAX),
            dropped: intake_drops + link_drops,
            delivered: report
                .links
                .iter()
                .map(|link| (link.name.clone(), link.delivered.lines))
                .collect(),
        }
    }
}

impl SelfMetricsReporter {
    /// Reports every minute until `stop`, starting after one minute.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut tick = interval_at(Instant::now() + SELF_METRICS_INTERVAL, SELF_METRICS_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut minute = 0;
        let mut skew_corrector = SpoolReportSkewCorrector::default();

        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            minute = next_report_minute(minute, self.clock.now_seconds());
            stop.run_until_cancelled(self.send_report(minute, &mut skew_corrector))
                .await;
        }
    }

    /// Sends one report, unless the spool is full. In that case the next report also covers this minute.
    async fn send_report(&mut self, minute: i64, skew_corrector: &mut SpoolReportSkewCorrector) {
        if self.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
            return;
        }

        let Ok(mut report) = self.spool.report().await else {
            return;
        };
        skew_corrector.correct_timestamps(&mut report, self.clock.read());
        report.discount_recent_messages(self.clock.now());
        let totals = SelfMetricLineTotals::from_report(&report, self.metrics.total_rejected_lines());
        if is_spool_stalled_near_limit(&report, &totals, &self.last_totals) {
            return;
        }

        let mut values = self_metric_values(&report, &totals, &self.last_totals, self.clock.now());
        values.extend(self.watermark_tracker.self_metrics(self.clock.now()));
        let mut lines = format_self_metrics(&self.node, &values, minute);

        let sender = LineSenderIdentity {
            input: InputKind::SelfMetrics,
            peer: self.node.as_str().into(),
        };
        let pending = self
            .intake
            .accept_without_backpressure(&sender, DEFAULT_QUEUE, &mut lines)
            .await;
        if pending.expedite_and_wait().await.is_ok() {
            self.last_totals = totals;
        }
    }
}

/// Formats `values` as self-metrics of `node`, with the timestamp `minute`.
pub(crate) fn format_self_metrics(node: &str, values: &[(String, i64)], minute: i64) -> ValidatedLines {
    let mut text = String::new();
    for (name, value) in values {
        // Writing to a String cannot fail.
        _ = writeln!(text, "{}{name} {value}", self_metric_prefix(node));
    }

    let mut lines = ValidatedLines::default();
    line::validate_lines(text.as_bytes(), minute, &mut lines);
    lines
}

/// Whether the spool is nearly full and delivering nothing, so that a report would only displace other metrics.
fn is_spool_stalled_near_limit(
    report: &SpoolReport,
    current: &SelfMetricLineTotals,
    previous: &SelfMetricLineTotals,
) -> bool {
    let is_nearly_full = report.used_bytes >= report.limit_bytes / 4 * 3;
    let is_stalled = current.delivered == previous.delivered;
    is_nearly_full && is_stalled
}

/// Returns the timestamp for the report after `last_minute`. Two reports must not get the same minute, despite timer
/// jitter.
pub(crate) fn next_report_minute(last_minute: i64, now_seconds: i64) -> i64 {
    const MAX_EARLY_SECONDS: i64 = REPORT_INTERVAL_SECONDS / 2;
    const MAX_LATE_SECONDS: i64 = 2 * REPORT_INTERVAL_SECONDS;

    let expected_minute = last_minute + REPORT_INTERVAL_SECONDS;
    let lateness = now_seconds - expected_minute;
    if (-MAX_EARLY_SECONDS..MAX_LATE_SECONDS).contains(&lateness) {
        return expected_minute;
    }

    // Start over from the current minute, for example at the first report or after a clock jump.
    now_seconds - now_seconds.rem_euclid(REPORT_INTERVAL_SECONDS)
}

/// Returns the name suffixes and values for one report. `previous` holds the totals at the last report.
fn self_metric_values(
    report: &SpoolReport,
    current: &SelfMetricLineTotals,
    previous: &SelfMetricLineTotals,
    now: WallTime,
) -> Vec<(String, i64)> {
    let backlog_age = now.since(report.waiting_since().unwrap_or(now));
    let saturate = |bytes: u64| i64::try_from(bytes).unwrap_or(i64::MAX);
    let mut values = vec![
        ("accepted".to_owned(), counter_increase(current.accepted, previous.accepted)),
        ("refused".to_owned(), counter_increase(current.rejected, previous.rejected)),
        ("dropped".to_owned(), counter_increase(current.dropped, previous.dropped)),
        ("backlog".to_owned(), report.waiting_lines().cast_signed()),
        ("backlog_oldest_age_seconds".to_owned(), backlog_age.as_secs().cast_signed()),
        ("spool_bytes".to_owned(), saturate(report.used_bytes + report.wal_bytes)),
        ("spool_limit_bytes".to_owned(), saturate(report.limit_bytes)),
    ];

    // A link that is renamed keeps its totals.
    let renamed_link = previous
        .delivered
        .iter()
        .find(|(name, _)| !current.delivered.contains_key(*name));
    let total_before_rename = renamed_link.map_or(0, |(_, lines)| *lines);

    for link in report.links.iter().filter(|link| link.is_configured) {
        let path = to_metric_path_segment(&link.name);
        let previous_total = previous
            .delivered
            .get(&link.name)
            .copied()
            .unwrap_or(total_before_rename);
        values.push((
            format!("links.{path}.delivered"),
            counter_increase(link.delivered.lines, previous_total),
        ));
        values.push((format!("links.{path}.backlog"), link.waiting_lines().cast_signed()));
    }
    values
}

/// Returns how much a total has grown, or 0. Totals can decrease: a corrupt spool file is replaced, or a late receipt
/// lowers the dropped count.
fn counter_increase(current: i64, previous: i64) -> i64 {
    (current - previous).max(0)
}

#[cfg(test)]
mod tests {
    use forwarder::Lane;
    use spool::{BatchTotals, DropReason, LinkIndex, Spool, SpoolConfig};

    use super::*;
    use crate::ingest::route::LineRouter;

    fn line_amount(lines: i64) -> BatchTotals {
        BatchTotals { lines, ..BatchTotals::default() }
    }

    fn spool_report(accepted: i64, delivered: i64, dropped: i64) -> SpoolReport {
        let link = SpoolLinkReport {
            name: "subscribers:/queue/graphite".to_owned(),
            is_configured: true,
            backlog: line_amount(7),
            waiting_since_ms: Some(WallTime(20_500)),
            delivered: line_amount(delivered),
            dropped: [(DropReason::SpoolLimit, line_amount(dropped))].into(),
            ..SpoolLinkReport::default()
        };
        SpoolReport {
            accepted: line_amount(accepted),
            links: vec![link],
            used_bytes: 3000,
            wal_bytes: 96,
            limit_bytes: 5000,
            ..SpoolReport::default()
        }
    }

    #[test]
    fn a_report_has_the_counts_since_the_last_one() {
        let previous_totals = SelfMetricLineTotals::from_report(&spool_report(100, 80, 9), 4);
        let current_report = spool_report(150, 125, 8);
        let current_totals = SelfMetricLineTotals::from_report(&current_report, 6);

        let values = self_metric_values(&current_report, &current_totals, &previous_totals, WallTime(30_000));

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
        let mut now = spool_report(5009, 5009, 0);
        now.links[0].name = "new".to_owned();

        let values = self_metric_values(
            &now,
            &SelfMetricLineTotals::from_report(&now, 0),
            &SelfMetricLineTotals::from_report(&spool_report(5000, 5000, 0), 0),
            WallTime(0),
        );
        assert!(values.contains(&("links.new.delivered".to_owned(), 9)), "{values:?}");
    }

    #[test]
    fn each_report_has_a_minute_of_its_own() {
        // Reports at 59.999 s past a minute, with some ms of delay.
        let mut minutes = vec![next_report_minute(0, 1_700_000_039)];
        for now in [1_700_000_100, 1_700_000_159, 1_700_000_220] {
            minutes.push(next_report_minute(*minutes.last().unwrap(), now));
        }

        assert_eq!(minutes, [1_699_999_980, 1_700_000_040, 1_700_000_100, 1_700_000_160]);
        assert_eq!(next_report_minute(1_700_000_040, 1_600_000_001), 1_599_999_960, "after a clock jump");
    }

    #[test]
    fn there_is_no_report_while_the_spool_fills_up_and_delivers_nothing() {
        let before = SelfMetricLineTotals::from_report(&spool_report(100, 80, 0), 0);
        let check = |used_bytes, delivered, expected| {
            let report = SpoolReport { used_bytes, ..spool_report(150, delivered, 0) };
            assert_eq!(
                is_spool_stalled_near_limit(&report, &SelfMetricLineTotals::from_report(&report, 0), &before),
                expected
            );
        };

        check(3000, 80, false);
        check(4000, 80, true);
        check(4000, 81, false);
    }

    #[tokio::test]
    async fn a_full_queue_gets_no_report() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = SpoolConfig::with_one_link(dir.path(), "us-east", "eu");
        config.queues[0].reject_at_bytes = Some(1);
        let clock = Clock::system();
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let spool = Spool::open(config, clock.now()).unwrap();
        let (spool, worker) = SpoolHandle::new(spool, crate::count_commits_in(&metrics), clock.clone());
        std::thread::spawn(|| worker.run());
        let router = LineRouter::with_one_link();
        let intake = Intake::new(router, spool.clone(), Arc::clone(&metrics), clock.clone(), None);

        let mut reporter = SelfMetricsReporter {
            node: "us-east".to_owned(),
            spool: spool.clone(),
            intake: intake.clone(),
            metrics,
            clock,
            watermark_tracker: WatermarkTracker::default(),
            last_totals: SelfMetricLineTotals::default(),
        };

        let reports = async {
            for minute in [1_700_000_040, 1_700_000_100] {
                reporter
                    .send_report(minute, &mut SpoolReportSkewCorrector::default())
                    .await;
                // After this, the agent knows that the queue is full.
                spool.run_on_thread(|_| ()).await.unwrap();
            }
        };
        tokio::select! {
            () = reports => {}
            () = intake.run_batch_sealers(CancellationToken::new()) => panic!("sealing ended"),
        }

        let leases = spool
            .run_on_thread(|spool| spool.lease(LinkIndex::FIRST, Lane::Backlog, 1 << 20).unwrap())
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
