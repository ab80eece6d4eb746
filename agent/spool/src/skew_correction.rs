//! Corrects the timestamps in a spool report for clock skew. Pure: the caller passes in each report.
//!
//! A timestamp ages on the monotonic clock from when it is first seen, and is never later than that moment.

use std::collections::HashMap;

use forwarder::{ClockReading, SteadyTime, WallTime};

use crate::SpoolReport;

/// The timestamps of the last report, per link.
#[derive(Debug, Default)]
pub struct SpoolReportSkewCorrector(HashMap<String, LinkReportTimestamps>);

#[derive(Debug, Default)]
struct LinkReportTimestamps {
    oldest: Option<SkewCorrectedTimestamp>,
    oldest_fresh: Option<SkewCorrectedTimestamp>,
    oldest_queued: Option<SkewCorrectedTimestamp>,
    oldest_waiting: Option<SkewCorrectedTimestamp>,
    last_confirmation: Option<SkewCorrectedTimestamp>,
}

#[derive(Debug, Clone, Copy)]
struct SkewCorrectedTimestamp {
    /// The time as the spool has stored it.
    stored_time: WallTime,
    /// The same moment on the monotonic clock.
    steady: SteadyTime,
}

impl SpoolReportSkewCorrector {
    /// Converts the timestamps in `report` to the wall clock setting at `now`.
    pub fn correct_timestamps(&mut self, report: &mut SpoolReport, now: ClockReading) {
        for link in &mut report.links {
            let timestamps = self.0.entry(link.name.clone()).or_default();

            link.oldest_ms = correct_time(link.oldest_ms, &mut timestamps.oldest, now);
            link.fresh_oldest_ms = correct_time(link.fresh_oldest_ms, &mut timestamps.oldest_fresh, now);
            link.queued_since_ms = correct_time(link.queued_since_ms, &mut timestamps.oldest_queued, now);
            link.waiting_since_ms = correct_time(link.waiting_since_ms, &mut timestamps.oldest_waiting, now);
            link.confirmed_ms = correct_time(link.confirmed_ms, &mut timestamps.last_confirmation, now);
        }
    }
}

/// Returns the corrected `stored_time`, and updates `previous` for the next report.
fn correct_time(
    stored_time: Option<WallTime>,
    previous: &mut Option<SkewCorrectedTimestamp>,
    now: ClockReading,
) -> Option<WallTime> {
    let Some(stored_time) = stored_time else {
        *previous = None;
        return None;
    };

    let timestamp = SkewCorrectedTimestamp::new(stored_time, *previous, now);
    *previous = Some(timestamp);
    Some(now.to_wall(timestamp.steady))
}

impl SkewCorrectedTimestamp {
    fn new(stored_time: WallTime, previous: Option<Self>, now: ClockReading) -> Self {
        let steady = match previous {
            Some(previous) if stored_time == previous.stored_time => previous.steady,
            // The next batch in the backlog was written with the same clock skew.
            Some(previous) if stored_time > previous.stored_time.max(now.wall) => {
                previous.steady + stored_time.since(previous.stored_time)
            }
            _ => now.to_steady(stored_time),
        };

        Self { stored_time, steady: steady.min(now.steady()) }
    }
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use super::*;
    use crate::SpoolLinkReport;

    fn corrected_age_ms(
        corrector: &mut SpoolReportSkewCorrector,
        oldest_ms: i64,
        wall_ms: i64,
        offset_ms: i64,
    ) -> i64 {
        let link = SpoolLinkReport {
            oldest_ms: Some(WallTime(oldest_ms)),
            ..SpoolLinkReport::default()
        };
        let mut report = SpoolReport { links: vec![link], ..SpoolReport::default() };

        corrector.correct_timestamps(
            &mut report,
            ClockReading { wall: WallTime(wall_ms), wall_offset: ClockOffset(offset_ms) },
        );
        wall_ms - report.oldest_accepted_at().unwrap().0
    }

    #[test]
    fn a_backlog_keeps_its_age_when_the_clock_is_corrected() {
        let corrector = &mut SpoolReportSkewCorrector::default();
        assert_eq!(corrected_age_ms(corrector, 9000, 9100, 0), 100);
        assert_eq!(corrected_age_ms(corrector, 9000, 1200, -8000), 200);
        assert_eq!(corrected_age_ms(corrector, 9050, 1300, -8000), 250, "the next batch");
        assert_eq!(
            corrected_age_ms(corrector, 1250, 1400, -8000),
            150,
            "a batch that came after the correction"
        );
    }

    #[test]
    fn a_time_in_the_future_ages_from_the_start_of_the_node() {
        let corrector = &mut SpoolReportSkewCorrector::default();
        assert_eq!(corrected_age_ms(corrector, 9000, 1000, 0), 0);
        assert_eq!(corrected_age_ms(corrector, 9000, 1700, 0), 700);
    }
}
