//! Keeps twelve hours of history for the graphs on the web page at `/`. No I/O: the caller passes in a report about
//! once per second.

use std::collections::VecDeque;

use forwarder::{ClockReading, SteadyTime};
use serde_json::{Value, json};
use spool::SpoolReport;

/// One point per minute.
const MAX_HISTORY_POINTS: usize = 12 * 60;

/// The points of the graphs.
#[derive(Debug, Default)]
pub(super) struct StatusChartHistory {
    /// The link names, in the order of [`StatusChartPoint::backlog_lines_by_link`].
    ///
    /// Points refer to links by position, so they stay valid only while new links are appended. A point from before a
    /// link was added has no entry for that link.
    link_names: Vec<String>,
    /// Oldest first, with at most one point per minute.
    points: VecDeque<StatusChartPoint>,
}

/// The last sample in a minute.
#[derive(Debug, PartialEq, Eq)]
struct StatusChartPoint {
    sampled_at: SteadyTime,
    /// Total metrics received. The web page graphs the rate.
    received_metrics: i64,
    /// Total metrics confirmed by next hops.
    confirmed_metrics: i64,
    /// The size of the spool: its used pages plus its write-ahead log.
    used_bytes: u64,
    /// Each link's backlog, in metrics.
    backlog_lines_by_link: Vec<i64>,
}

impl StatusChartHistory {
    /// The content of `/history.json`. A point is a flat list of numbers, because there are many points:
    ///
    /// ```text
    /// { "links": ["eu", "us"],
    ///   "points": [[unix_ms, received_metrics, confirmed_metrics, used_bytes, eu_backlog, us_backlog], ...] }
    /// ```
    pub(super) fn to_json(&self, now: ClockReading) -> Value {
        let mut rows = Vec::new();
        for point in &self.points {
            let unix_ms = now.to_wall(point.sampled_at).0;
            let mut row = vec![
                unix_ms,
                point.received_metrics,
                point.confirmed_metrics,
                point.used_bytes.cast_signed(),
            ];
            row.extend(&point.backlog_lines_by_link);
            rows.push(row);
        }

        json!({ "links": self.link_names, "points": rows })
    }

    /// Records the sample at `now`, replacing an earlier sample from the same minute.
    ///
    /// `received_metrics` and `confirmed_metrics` are cumulative counts with an arbitrary starting point.
    pub(super) fn record_sample(
        &mut self,
        report: &SpoolReport,
        received_metrics: i64,
        confirmed_metrics: i64,
        now: SteadyTime,
    ) {
        let links: Vec<String> = report.links.iter().map(|link| link.name.clone()).collect();
        let are_positions_unchanged = links.starts_with(&self.link_names);
        if !are_positions_unchanged {
            // A corrupt spool file was replaced, and the new file has different links.
            self.points.clear();
        }
        self.link_names = links;

        // Remove the point of the current minute. If time has gone backwards, also remove the later points, so that the
        // points stay in order.
        while self
            .points
            .back()
            .is_some_and(|last| last.sampled_at.minute() >= now.minute())
        {
            self.points.pop_back();
        }

        if self.points.len() == MAX_HISTORY_POINTS {
            self.points.pop_front();
        }

        let backlogs = report
            .links
            .iter()
            .map(|link| link.waiting_lines().cast_signed())
            .collect();
        let used_bytes = report.used_bytes + report.wal_bytes;
        self.points.push_back(StatusChartPoint {
            sampled_at: now,
            received_metrics,
            confirmed_metrics,
            used_bytes,
            backlog_lines_by_link: backlogs,
        });
    }
}

#[cfg(test)]
mod tests {
    use forwarder::{ClockOffset, WallTime};
    use spool::{BatchTotals, SpoolLinkReport};

    use super::*;

    const MINUTE_MS: i64 = 60_000;

    fn report_with_backlogs(backlogs: &[(&str, i64)]) -> SpoolReport {
        let link = |&(name, lines): &(&str, i64)| SpoolLinkReport {
            name: name.to_owned(),
            backlog: BatchTotals { lines, ..BatchTotals::default() },
            ..SpoolLinkReport::default()
        };
        SpoolReport {
            links: backlogs.iter().map(link).collect(),
            used_bytes: 4000,
            wal_bytes: 96,
            ..SpoolReport::default()
        }
    }

    fn assert_history_json(history: &StatusChartHistory, expected: &str) {
        assert_eq!(
            history
                .to_json(ClockReading { wall: WallTime::MAX, wall_offset: ClockOffset(0) })
                .to_string(),
            expected
        );
    }

    #[test]
    fn the_last_state_of_each_minute_stays() {
        let mut history = StatusChartHistory::default();
        for second in 0..=90 {
            history.record_sample(
                &report_with_backlogs(&[("eu", 7)]),
                2 * second,
                second,
                SteadyTime(second * 1000),
            );
        }

        assert_history_json(
            &history,
            r#"{"links":["eu"],"points":[[59000,118,59,4096,7],[90000,180,90,4096,7]]}"#,
        );
    }

    #[test]
    fn a_clock_set_back_leaves_the_points_in_order() {
        let mut history = StatusChartHistory::default();
        for minute in [1, 2, 3, 2] {
            history.record_sample(&report_with_backlogs(&[]), 0, 0, SteadyTime(minute * MINUTE_MS));
        }

        assert_history_json(&history, r#"{"links":[],"points":[[60000,0,0,4096],[120000,0,0,4096]]}"#);
    }

    #[test]
    fn a_new_link_extends_the_history_and_another_one_begins_a_new_one() {
        let mut history = StatusChartHistory::default();
        history.record_sample(&report_with_backlogs(&[("eu", 1)]), 0, 0, SteadyTime(0));
        history.record_sample(&report_with_backlogs(&[("eu", 2), ("us", 3)]), 0, 0, SteadyTime(MINUTE_MS));
        assert_history_json(
            &history,
            r#"{"links":["eu","us"],"points":[[0,0,0,4096,1],[60000,0,0,4096,2,3]]}"#,
        );

        history.record_sample(&report_with_backlogs(&[("us", 4)]), 0, 0, SteadyTime(2 * MINUTE_MS));
        assert_history_json(&history, r#"{"links":["us"],"points":[[120000,0,0,4096,4]]}"#);
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut history = StatusChartHistory::default();
        for minute in 0..3 * MAX_HISTORY_POINTS as i64 {
            history.record_sample(&report_with_backlogs(&[("eu", 1)]), 0, 0, SteadyTime(minute * MINUTE_MS));
        }

        assert_eq!(history.points.len(), MAX_HISTORY_POINTS);
        assert_eq!(history.points[0].sampled_at.0, 2 * MAX_HISTORY_POINTS as i64 * MINUTE_MS);
    }
}
