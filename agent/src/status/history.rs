//! Remembers the last twelve hours of a node for the graphs of the page at `/`. Pure: the caller passes in a
//! report about once a second.

use std::collections::VecDeque;

use serde::{Serialize, Serializer};

use crate::spool::Report;

const MINUTE_MS: i64 = 60_000;
/// One point a minute.
const POINTS_MAX: usize = 12 * 60;

/// The content of `/history.json`.
#[derive(Debug, Default, Serialize)]
pub(super) struct History {
    /// The names of the backlogs, in the order of [`Point::backlogs`].
    links: Vec<String>,
    points: VecDeque<Point>,
}

/// The last state of one minute. In JSON it is a flat list of numbers, because there are many points.
#[derive(Debug, PartialEq, Eq)]
struct Point {
    /// In ms since the Unix epoch.
    at_ms: i64,
    /// All metrics that had come by then. The page shows how fast they came.
    received: i64,
    /// All metrics that next hops had confirmed by then.
    sent: i64,
    used_bytes: u64,
    /// The metrics that waited for each link.
    backlogs: Vec<i64>,
}

impl History {
    /// Moves all times along with a step of the clock.
    pub(super) fn shift(&mut self, step_ms: i64) {
        self.points.iter_mut().for_each(|point| point.at_ms += step_ms);
    }

    /// Adds the state at `now_ms`, in ms since the Unix epoch. It replaces the earlier states of the same
    /// minute. `received` and `sent` count metrics since any fixed time.
    pub(super) fn take(&mut self, report: &Report, [received, sent]: [i64; 2], now_ms: i64) {
        let links = || report.links.iter().map(|link| &link.name);
        if !self.links.iter().eq(links().take(self.links.len())) {
            // A new file replaces a damaged one, and has other links.
            *self = Self::default();
        }
        self.links.extend(links().skip(self.links.len()).cloned());
        let minute = now_ms.div_euclid(MINUTE_MS);
        // If the clock was set back, this also removes the points of the time that comes again.
        while self.points.back().is_some_and(|last| last.at_ms.div_euclid(MINUTE_MS) >= minute) {
            self.points.pop_back();
        }
        if self.points.len() == POINTS_MAX {
            self.points.pop_front();
        }
        let backlogs = report.links.iter().map(|link| link.backlog.lines).collect();
        let used_bytes = report.used_bytes + report.wal_bytes;
        self.points.push_back(Point { at_ms: now_ms, received, sent, used_bytes, backlogs });
    }
}

impl Serialize for Point {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let used_bytes = i64::try_from(self.used_bytes).unwrap_or(i64::MAX);
        let fixed = [self.at_ms, self.received, self.sent, used_bytes];
        serializer.collect_seq(fixed.iter().chain(&self.backlogs))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::{Amount, LinkReport};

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
        assert_eq!(serde_json::to_string(history).unwrap(), expected);
    }

    #[test]
    fn the_last_state_of_each_minute_stays() {
        let mut history = History::default();
        for second in 0..=90 {
            history.take(&report(&[("eu", 7)]), [2 * second, second], second * 1000);
        }
        check(&history, r#"{"links":["eu"],"points":[[59000,118,59,4096,7],[90000,180,90,4096,7]]}"#);
    }

    #[test]
    fn a_clock_set_back_leaves_the_points_in_order() {
        let mut history = History::default();
        for minute in [1, 2, 3, 2] {
            history.take(&report(&[]), [0, 0], minute * MINUTE_MS);
        }
        check(&history, r#"{"links":[],"points":[[60000,0,0,4096],[120000,0,0,4096]]}"#);
    }

    #[test]
    fn a_new_link_extends_the_history_and_another_one_begins_a_new_one() {
        let mut history = History::default();
        history.take(&report(&[("eu", 1)]), [0, 0], 0);
        history.take(&report(&[("eu", 2), ("us", 3)]), [0, 0], MINUTE_MS);
        check(&history, r#"{"links":["eu","us"],"points":[[0,0,0,4096,1],[60000,0,0,4096,2,3]]}"#);
        history.take(&report(&[("us", 4)]), [0, 0], 2 * MINUTE_MS);
        check(&history, r#"{"links":["us"],"points":[[120000,0,0,4096,4]]}"#);
    }

    #[test]
    fn the_memory_is_bounded() {
        let mut history = History::default();
        for minute in 0..3 * POINTS_MAX as i64 {
            history.take(&report(&[("eu", 1)]), [0, 0], minute * MINUTE_MS);
        }
        assert_eq!(history.points.len(), POINTS_MAX);
        assert_eq!(history.points[0].at_ms, 2 * POINTS_MAX as i64 * MINUTE_MS);
    }
}
