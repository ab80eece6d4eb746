//! Recognizes a link that is down more than it is up. At the default pace, its backlog would grow forever. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// How often [`IntermittentLinkDetector::observe`] is called.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A shorter silence is an ordinary delay.
const MIN_OUTAGE: Duration = Duration::from_secs(10);
/// One outage is no pattern, and two justify only a tentative burst.
const OUTAGES_FOR_PATTERN: usize = 3;
const OUTAGES_FOR_TENTATIVE_BURST: usize = 2;
/// An outage counts as at most this multiple of the shortest one in the pattern. The rest of its backlog is paced.
const MAX_OUTAGE_RATIO: u32 = 4;
const MAX_REMEMBERED_OUTAGES: usize = 32;
/// A burst makes up for the outages, and also reduces the older backlog.
pub(super) const BURST_PER_OUTAGE: f64 = 1.5;
/// Each contact loses about this much time to reconnecting, but has at least the minimum.
const RECONNECT_SECONDS: f64 = 2.0;
const MIN_CONTACT_SECONDS: f64 = 1.0;

/// A higher pace for the next contact. It is the lowest at which the link catches up.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Burst {
    /// The multiple of the acceptance speed.
    pub(super) speed: f64,
    /// The acceptance time that may be sent at that speed.
    pub(super) seconds: f64,
    /// Whether the outages may still turn out to be a single incident.
    pub(super) is_tentative: bool,
}

/// The recent outages of one link, and the periods of contact between them.
#[derive(Debug)]
pub(crate) struct IntermittentLinkDetector {
    /// The start and the end of the latest period of contact.
    up_since: Instant,
    up_until: Instant,
    /// Oldest first. The last may be ongoing.
    outages: VecDeque<Duration>,
    /// The period of contact after each of them, once it has ended.
    contacts: VecDeque<Duration>,
    is_down: bool,
}

impl IntermittentLinkDetector {
    /// Creates a detector for a link that starts at `now`.
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            up_since: now,
            up_until: now,
            outages: VecDeque::new(),
            contacts: VecDeque::new(),
            is_down: false,
        }
    }

    /// Records for how long the next hop has left batches without a response, or `None` without a session. Returns the
    /// new burst, if it has changed. It is computed during an outage, so that it is ready when the link returns.
    pub(crate) fn observe(&mut self, silence: Option<Duration>, now: Instant) -> Option<Burst> {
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
        Some(self.next_burst().unwrap_or_default())
    }

    fn record_ongoing_outage(&mut self, outage: Duration) {
        if self.is_down {
            self.outages.pop_back();
        } else if !self.outages.is_empty() {
            self.contacts.push_back(self.up_until - self.up_since);
        }
        self.is_down = true;

        self.outages.push_back(outage);
        if self.outages.len() > MAX_REMEMBERED_OUTAGES {
            self.outages.pop_front();
            self.contacts.pop_front();
        }
    }

    fn next_burst(&self) -> Option<Burst> {
        let mut longest_first = Vec::from_iter(&self.outages);
        longest_first.sort_by(|a, b| b.cmp(a));
        let is_tentative = self.outages.len() < OUTAGES_FOR_PATTERN;
        let pattern_length = if is_tentative {
            OUTAGES_FOR_TENTATIVE_BURST
        } else {
            OUTAGES_FOR_PATTERN
        };
        let max_outage = **longest_first.get(pattern_length - 1)? * MAX_OUTAGE_RATIO;

        let downtime: Duration = self.outages.iter().map(|&outage| outage.min(max_outage)).sum();
        let uptime: Duration = self.contacts.iter().sum();
        let mean_outage = downtime.as_secs_f64() / self.outages.len() as f64;
        let mean_contact = uptime.as_secs_f64() / self.contacts.len() as f64;
        if mean_outage <= mean_contact {
            return None;
        }

        let usable_seconds = |seconds: f64| (seconds - RECONNECT_SECONDS).max(MIN_CONTACT_SECONDS);
        let speed = BURST_PER_OUTAGE * mean_outage / usable_seconds(mean_contact);
        let longest_contact = self.contacts.iter().max()?.as_secs_f64();
        Some(Burst {
            speed,
            seconds: speed * usable_seconds(longest_contact),
            is_tentative,
        })
    }

    fn on_contact(&mut self, responded_at: Instant) -> Option<Burst> {
        if self.is_down {
            self.is_down = false;
            self.up_since = responded_at;
        }
        self.up_until = self.up_until.max(responded_at);

        // The default pace has made up for all outages, so the pattern has ended.
        let uptime = self.contacts.iter().sum::<Duration>() + (self.up_until - self.up_since);
        if !self.outages.is_empty() && uptime > self.outages.iter().sum::<Duration>() {
            self.outages.clear();
            self.contacts.clear();
            return Some(Burst::default());
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The acceptance seconds of the burst at the end of each outage, unless it is tentative. The periods are pairs of
    /// seconds up and down.
    fn bursts(periods: &[(u32, u32)]) -> Vec<f64> {
        let mut now = Instant::now();
        let mut detector = IntermittentLinkDetector::new(now);
        let mut burst = Burst::default();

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
            bursts.push(if burst.is_tentative { 0.0 } else { burst.seconds.round() });
        }
        bursts
    }

    #[test]
    fn the_third_outage_in_a_row_allows_a_burst() {
        assert_eq!(bursts(&[(5, 54); 4]), [0.0, 0.0, 81.0, 81.0]);
        assert_eq!(bursts(&[(3600, 23 * 3600); 3]), [0.0, 0.0, 124_200.0]);
    }

    #[test]
    fn a_link_that_is_mostly_up_gets_no_burst() {
        assert_eq!(bursts(&[(100, 60); 5]), [0.0; 5]);
        assert_eq!(bursts(&[(5, 54), (5, 54), (5, 54), (200, 54)]), [0.0, 0.0, 81.0, 0.0]);
    }

    #[test]
    fn a_long_outage_after_short_ones_gets_only_a_short_burst() {
        assert_eq!(bursts(&[(5, 20), (5, 20), (5, 3600)]), [0.0, 0.0, 60.0]);
    }

    #[test]
    fn short_dropouts_during_a_contact_do_not_hide_the_pattern() {
        let bursts = bursts(&[(35, 110), (35, 11)].repeat(4));
        assert!(bursts[6] + bursts[7] > 110.0 + 11.0, "{bursts:?}");
    }
}
