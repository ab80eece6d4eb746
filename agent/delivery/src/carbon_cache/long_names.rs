//! Decides whether carbon's errors are explained by names that are too long for whisper, which the writers already
//! report. Each such line causes at most one error. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};

use super::counters::ERRORS;
use super::render_api::{QUERY_RANGE, RenderApiSeries};
use crate::timeouts::{COUNTER_DELAY, MAX_TIME_IN_CACHE};

const RETENTION: Duration = QUERY_RANGE.saturating_add(MAX_TIME_IN_CACHE);

/// The lines with long names that one link has delivered.
#[derive(Debug, Clone)]
pub struct LongNameReport {
    /// The name of the link.
    pub link: String,
    /// The number of such lines.
    pub lines: u64,
    /// When they were delivered.
    pub period: TimeRange,
}

/// The latest report for each link and start time.
#[derive(Debug, Default)]
pub(super) struct LongNameHistory(BTreeMap<(String, WallTime), LongNameReport>);

/// Whether `response` has errors that long names might explain.
pub(super) fn has_errors(response: &[RenderApiSeries]) -> bool {
    let errors = response.iter().filter(|series| series.has_name(ERRORS));
    errors
        .flat_map(|series| &series.datapoints)
        .any(|(count, _)| count.is_some_and(|count| count > 0.0))
}

impl LongNameHistory {
    pub(super) fn update(&mut self, reports: Vec<LongNameReport>, now: WallTime) {
        for report in reports {
            self.0.insert((report.link.clone(), report.period.first), report);
        }
        self.0.retain(|_, report| now.since(report.period.last) < RETENTION);
    }

    /// Sets the error counts to zero that coincide with long names, unless there are more errors than such lines.
    pub(super) fn clear_explained_errors(&self, response: &mut [RenderApiSeries], now: WallTime) {
        let mut coinciding_counts = Vec::new();
        for series in response.iter_mut().filter(|series| series.has_name(ERRORS)) {
            let Some(&(_, newest)) = series.datapoints.last() else {
                continue;
            };
            for (count, timestamp) in &mut series.datapoints {
                let time = now - Duration::from_secs(newest.abs_diff(*timestamp));
                if let Some(count) = count
                    && self.0.values().any(|report| report.may_explain(*count, time))
                {
                    coinciding_counts.push(count);
                }
            }
        }

        let errors: f64 = coinciding_counts.iter().map(|count| **count).sum();
        if errors <= self.0.values().map(LongNameReport::recent_lines).sum() {
            for count in coinciding_counts {
                *count = 0.0;
            }
        }
    }
}

impl LongNameReport {
    fn may_explain(&self, errors: f64, time: WallTime) -> bool {
        // A busy carbon writes a series late, but then counts only one error for all its lines.
        let max_delay = if errors <= 1.0 {
            MAX_TIME_IN_CACHE
        } else {
            COUNTER_DELAY
        };
        (self.period.first - COUNTER_DELAY..=self.period.last + max_delay).contains(&time)
    }

    fn recent_lines(&self) -> f64 {
        let length = self.period.last.since(self.period.first).max(RETENTION);
        self.lines as f64 * RETENTION.div_duration_f64(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_explain_only_the_errors_that_they_can_have_caused() {
        let now = WallTime(300_000);
        for (lines, last_minute, errors, unexplained) in [
            (1, 0, [0, 0, 0, 0, 1, 0], 0.0),
            (36, 5, [6, 5, 7, 6, 6, 6], 0.0),
            (36, 5, [6, 6, 6, 6, 6, 12], 42.0),
            (500, 0, [1, 0, 0, 30, 30, 30], 90.0),
        ] {
            let mut history = LongNameHistory::default();
            let period = TimeRange::from_ms(0, 60_000 * last_minute);
            history.update(vec![LongNameReport { link: "c1".to_owned(), lines, period }], now);

            let counts = errors.map(|count| Some(f64::from(count)));
            let datapoints = counts.into_iter().zip((0..).step_by(60)).collect();
            let mut response = [RenderApiSeries { target: "carbon.agents.a.errors".to_owned(), datapoints }];
            history.clear_explained_errors(&mut response, now);

            let remaining: f64 = response[0].datapoints.iter().filter_map(|&(count, _)| count).sum();
            assert_eq!(remaining, unexplained, "{errors:?}");
        }
    }
}
