//! Keeps twelve hours of history for the graphs on the web page at `/`. No I/O: the caller passes in a report about
//! once per second.

use std::collections::VecDeque;

use forwarder::{Reading, Steady};
use serde_json::{Value, json};
use spool::Report;

/// One point per minute.
const POINTS_MAX: usize = 12 * 60;

/// The points of the graphs.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The names of the backlogs, in the order of [`Point::backlogs`].
    links: Vec<String>,
    points: VecDeque<Point>,
}

/// The last sample in a minute.
#[derive(Debug, PartialEq, Eq)]
struct Point {
    at: Steady,
    /// Total metrics received. The web page graphs the rate.
    received: i64,
    /// Total metrics confirmed by next hops.
    sent: i64,
    used_bytes: u64,
    /// Each link's backlog, in metrics.
    backlogs: Vec<i64>,
}

impl History {
    /// The content of `/history.json`. A point is a flat list of numbers, because there are many points.
    pub(super) fn shown(&self, now: Reading) -> Value {
        let mut rows = Vec::new();
        for point in &self.points {
            let time = now.to_wall(point.at);
            let mut row = vec![time.0, point.received, point.sent, point.used_bytes.cast_signed()];
            row.extend(&point.backlogs);
            rows.push(row);
        }

        json!({ "links": self.links, "points": rows })
    }

    /// Records the sample at `now`, replacing earlier samples from the same minute. `received` and `sent` are
    /// cumulative counts with an arbitrary starting point.
    pub(super) fn take(&mut self, report: &Report, received: i64, sent: i64, now: Steady) {
        let links: Vec<String> = report.links.iter().map(|link| link.name.clone()).collect();
        if !links.starts_with(&self.links) {
            // A corrupt spool file was replaced, and the new file has different links.
            self.points.clear();
        }
        self.links = links;

        while self.points.back().is_some_and(|last| last.at.minute() >= now.minute()) {
            self.points.pop_back();
        }
        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }

        let backlogs = report.links.iter().map(|link| link.backlog.lines).collect();
        let used_bytes = report.used_bytes + report.wal_bytes;
        self.points.push_back(Point { at: now, received, sent, used_bytes, backlogs });
    }
}

#[cfg(test)]
mod tests {
    use forwarder::{Offset, Wall};
    use spool::{Amount, LinkReport};

    use super::*;

    const MINUTE_MS: i64 = 60_000;

    fn report(backlogs: &[(&str, i64)]) -> Report {
        let link = |&(name, lines): &(&str, i64)| LinkReport {
            name: name.to_owned(),
            backlog: Amount { lines, ..Amount::default() },
            ..LinkReport::default()
        };
        Report {
            links: backlogs.iter().map(link).collect(),
            used_bytes: 4000,
            wal_bytes: 96,
            ..Report::default()
        }
    }

    fn check(history: &History, expected: &str) {
        assert_eq!(history.shown(Reading { wall: Wall::MAX, stepped: Offset(0) }).to_string(), expected);
    }

    #[test]
    fn the_last_state_of_each_minute_stays() {
        let mut history = History::default();
        for second in 0..=90 {
            history.take(&report(&[("eu", 7)]), 2 * second, second, Steady(second * 1000));
        }

        check(&history, r#"{"links":["eu"],"points":[[59000,118,59,4096,7],[90000,180,90,4096,7]]}"#);
    }

    #[test]
    fn a_clock_set_back_leaves_the_points_in_order() {
        let mut history = History::default();
        for minute in [1, 2, 3, 2] {
            history.take(&report(&[]), 0, 0, Steady(minute * MINUTE_MS));
        }

        check(&history, r#"{"links":[],"points":[[60000,0,0,4096],[120000,0,0,4096]]}"#);
    }

    #[test]
    fn a_new_link_extends_the_history_and_another_one_begins_a_new_one() {
        let mut history = History::default();
        history.take(&report(&[("eu", 1)]), 0, 0, Steady(0));
        history.take(&report(&[("eu", 2), ("us", 3)]), 0, 0, Steady(MINUTE_MS));
        check(&history, r#"{"links":["eu","us"],"points":[[0,0,0,4096,1],[60000,0,0,4096,2,3]]}"#);

        history.take(&report(&[("us", 4)]), 0, 0, Steady(2 * MINUTE_MS));
        check(&history, r#"{"links":["us"],"points":[[120000,0,0,4096,4]]}"#);
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut history = History::default();
        for minute in 0..3 * POINTS_MAX as i64 {
            history.take(&report(&[("eu", 1)]), 0, 0, Steady(minute * MINUTE_MS));
        }

        assert_eq!(history.points.len(), POINTS_MAX);
        assert_eq!(history.points[0].at.0, 2 * POINTS_MAX as i64 * MINUTE_MS);
    }
}
