//! Corrects the timestamps in a spool report for clock skew. Pure: the caller passes in each report.
//!
//! A timestamp ages on the monotonic clock from when it is first seen, and is never later than that moment.

use std::collections::HashMap;

use forwarder::{Reading, Steady, Wall};

use crate::Report;

/// The timestamps of the last report, per link.
#[derive(Debug, Default)]
pub struct Stamps(HashMap<String, [Option<Stamp>; 3]>);

#[derive(Debug, Clone, Copy)]
struct Stamp {
    written: Wall,
    /// The same moment on the monotonic clock.
    steady: Steady,
}

impl Stamps {
    /// Converts the timestamps in `report` to the wall clock setting at `now`.
    pub fn correct(&mut self, report: &mut Report, now: Reading) {
        for link in &mut report.links {
            let times = [&mut link.oldest_ms, &mut link.fresh_oldest_ms, &mut link.confirmed_ms];
            for (time, stamp) in times.into_iter().zip(self.0.entry(link.name.clone()).or_default()) {
                *stamp = time.map(|written| Stamp::after(*stamp, written, now));
                *time = stamp.map(|stamp| now.to_wall(stamp.steady));
            }
        }
    }
}

impl Stamp {
    fn after(before: Option<Self>, written: Wall, now: Reading) -> Self {
        let steady = match before {
            Some(before) if written == before.written => before.steady,
            // The next batch in the backlog was written with the same clock skew.
            Some(before) if written > before.written.max(now.wall) => {
                before.steady + written.since(before.written)
            }
            _ => now.to_steady(written),
        };
        Self { written, steady: steady.min(now.steady()) }
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;
    use crate::LinkReport;

    fn age(stamps: &mut Stamps, oldest_ms: i64, wall_ms: i64, stepped_ms: i64) -> i64 {
        let link = LinkReport { oldest_ms: Some(Wall(oldest_ms)), ..LinkReport::default() };
        let mut report = Report { links: vec![link], ..Report::default() };
        stamps.correct(&mut report, Reading { wall: Wall(wall_ms), stepped: Offset(stepped_ms) });
        wall_ms - report.oldest().unwrap().0
    }

    #[test]
    fn a_backlog_keeps_its_age_when_the_clock_is_corrected() {
        let stamps = &mut Stamps::default();
        assert_eq!(age(stamps, 9000, 9100, 0), 100);
        assert_eq!(age(stamps, 9000, 1200, -8000), 200);
        assert_eq!(age(stamps, 9050, 1300, -8000), 250, "the next batch");
        assert_eq!(age(stamps, 1250, 1400, -8000), 150, "a batch that came after the correction");
    }

    #[test]
    fn a_time_in_the_future_ages_from_the_start_of_the_node() {
        let stamps = &mut Stamps::default();
        assert_eq!(age(stamps, 9000, 1000, 0), 0);
        assert_eq!(age(stamps, 9000, 1700, 0), 700);
    }
}
