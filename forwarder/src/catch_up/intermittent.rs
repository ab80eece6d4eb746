//! Recognizes a link that is down more than it is up. At the default pace, its backlog would grow forever. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A shorter silence is an ordinary delay.
const MIN_OUTAGE: Duration = Duration::from_secs(10);
/// One or two outages are no pattern, and do not justify a burst.
const OUTAGES_FOR_PATTERN: usize = 3;
/// A burst makes up for an outage, and also reduces the older backlog.
const BURST_PER_OUTAGE: f64 = 1.5;
/// A much longer outage than the others is not part of the pattern, and its backlog is still paced.
const MAX_OUTAGE_RATIO: u32 = 4;

/// The recent outages of one link.
#[derive(Debug)]
pub struct IntermittentLinkDetector {
    /// The start and the end of the latest period of contact.
    up_since: Instant,
    up_until: Instant,
    /// The lengths of the latest outages, if each was longer than the contact before it. The last may be ongoing.
    outages: VecDeque<Duration>,
    is_down: bool,
}

impl IntermittentLinkDetector {
    /// Creates a detector for a link that starts at `now`.
    pub fn new(now: Instant) -> Self {
        Self {
            up_since: now,
            up_until: now,
            outages: VecDeque::new(),
            is_down: false,
        }
    }

    /// Takes one sample of [`crate::LinkWatch::silence_in_session`]. Returns the new burst allowance, in acceptance
    /// time, if it has changed. The allowance grows during an outage, so that it is ready when the link returns.
    pub fn observe(&mut self, silence: Option<Duration>, now: Instant) -> Option<Duration> {
        if let Some(silence) = silence
            && silence < MIN_OUTAGE
        {
            return self.on_contact(now.checked_sub(silence).unwrap_or(now));
        }

        let outage = now - self.up_until;
        if outage < MIN_OUTAGE {
            return None;
        }
        self.record_ongoing_outage(outage);

        let shortest_outage = self.outages.iter().min()?;
        if self.outages.len() < OUTAGES_FOR_PATTERN || outage < self.up_until - self.up_since {
            return None;
        }
        Some(
            outage
                .min(*shortest_outage * MAX_OUTAGE_RATIO)
                .mul_f64(BURST_PER_OUTAGE),
        )
    }

    fn record_ongoing_outage(&mut self, outage: Duration) {
        if self.is_down {
            self.outages.pop_back();
        }
        self.is_down = true;

        self.outages.push_back(outage);
        if self.outages.len() > OUTAGES_FOR_PATTERN {
            self.outages.pop_front();
        }
    }

    fn on_contact(&mut self, responded_at: Instant) -> Option<Duration> {
        if self.is_down {
            self.is_down = false;
            self.up_since = responded_at;
        }
        self.up_until = self.up_until.max(responded_at);

        // The default pace has made up for the last outage, so the pattern has ended.
        if self
            .outages
            .back()
            .is_some_and(|&outage| self.up_until - self.up_since > outage)
        {
            self.outages.clear();
            return Some(Duration::ZERO);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The burst allowance in seconds at the end of each outage. The periods are pairs of seconds up and down.
    fn bursts(periods: &[(u32, u32)]) -> Vec<u64> {
        let mut now = Instant::now();
        let mut detector = IntermittentLinkDetector::new(now);
        let mut burst = Duration::ZERO;

        let mut bursts = Vec::new();
        for &(up_seconds, down_seconds) in periods {
            for second in 0..up_seconds + down_seconds {
                now += Duration::from_secs(1);
                let silence = if second < up_seconds {
                    Some(Duration::ZERO)
                } else {
                    None
                };
                burst = detector.observe(silence, now).unwrap_or(burst);
            }
            bursts.push(burst.as_secs());
        }
        bursts
    }

    #[test]
    fn the_third_outage_in_a_row_allows_a_burst() {
        assert_eq!(bursts(&[(5, 54); 4]), [0, 0, 81, 81]);
        assert_eq!(bursts(&[(3600, 23 * 3600); 3]), [0, 0, 124_200]);
    }

    #[test]
    fn a_link_that_is_mostly_up_gets_no_burst() {
        assert_eq!(bursts(&[(100, 60); 5]), [0; 5]);
        assert_eq!(bursts(&[(5, 54), (5, 54), (5, 54), (100, 54)]), [0, 0, 81, 0]);
    }

    #[test]
    fn a_long_outage_after_short_ones_gets_only_a_short_burst() {
        assert_eq!(bursts(&[(5, 20), (5, 20), (5, 3600)]), [0, 0, 120]);
    }
}
