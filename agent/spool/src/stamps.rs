//! Corrects the timestamps in a spool report for clock skew. Pure: the caller passes in each report.
//!
//! A timestamp ages on the monotonic clock from when it is first seen, and is never later than that moment.

use std::collections::HashMap;

use forwarder::{Reading, Steady, Wall};

use crate::Report;

/// The timestamps of the last report, per link.
#[derive(Debug, Default)]
pub struct Stamps(HashMap<String, LinkTimestamps>);

#[derive(Debug, Default)]
struct LinkTimestamps {
    oldest: Option<Stamp>,
    oldest_fresh: Option<Stamp>,
    last_confirmation: Option<Stamp>,
}

#[derive(Debug, Clone, Copy)]
struct Stamp {
    /// The time as the spool has stored it.
    stored_time: Wall,
    /// The same moment on the monotonic clock.
    steady: Steady,
}

impl Stamps {
    /// Converts the timestamps in `report` to the wall clock setting at `now`.
    pub fn correct(&mut self, report: &mut Report, now: Reading) {
        for link in &mut report.links {
            let timestamps = self.0.entry(link.name.clone()).or_default();

            link.oldest_ms = correct_time(link.oldest_ms, &mut timestamps.oldest, now);
            link.fresh_oldest_ms = correct_time(link.fresh_oldest_ms, &mut timestamps.oldest_fresh, now);
            link.confirmed_ms = correct_time(link.confirmed_ms, &mut timestamps.last_confirmation, now);
        }
    }
}

/// Returns the corrected `stored_time`, and updates `previous` for the next report.
fn correct_time(stored_time: Option<Wall>, previous: &mut Option<Stamp>, now: Reading) -> Option<Wall> {
    let Some(stored_time) = stored_time else {
        *previous = None;
        return None;
    };

    let timestamp = Stamp::new(stored_time, *previous, now);
    *previous = Some(timestamp);
    Some(now.to_wall(timestamp.steady))
}

impl Stamp {
    fn new(stored_time: Wall, previous: Option<Self>, now: Reading) -> Self {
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
    use forwarder::Offset;

    use super::*;
    use crate::LinkReport;

    fn age(corrector: &mut Stamps, oldest_ms: i64, wall_ms: i64, offset_ms: i64) -> i64 {
        let link = LinkReport { oldest_ms: Some(Wall(oldest_ms)), ..LinkReport::default() };
        let mut report = Report { links: vec![link], ..Report::default() };

        corrector.correct(&mut report, Reading { wall: Wall(wall_ms), stepped: Offset(offset_ms) });
        wall_ms - report.oldest().unwrap().0
    }

    #[test]
    fn a_backlog_keeps_its_age_when_the_clock_is_corrected() {
        let corrector = &mut Stamps::default();
        assert_eq!(age(corrector, 9000, 9100, 0), 100);
        assert_eq!(age(corrector, 9000, 1200, -8000), 200);
        assert_eq!(age(corrector, 9050, 1300, -8000), 250, "the next batch");
        assert_eq!(age(corrector, 1250, 1400, -8000), 150, "a batch that came after the correction");
    }

    #[test]
    fn a_time_in_the_future_ages_from_the_start_of_the_node() {
        let corrector = &mut Stamps::default();
        assert_eq!(age(corrector, 9000, 1000, 0), 0);
        assert_eq!(age(corrector, 9000, 1700, 0), 700);
    }
}
