//! Recognizes a path that is down about half of the time or more. At the default pace, its backlog would grow forever. Pure.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// A shorter silence is an ordinary delay, unless the session has ended.
const MIN_SILENT_OUTAGE: Duration = Duration::from_secs(10);
/// Two outages may be a single incident.
const OUTAGES_FOR_PATTERN: usize = 3;
/// An outage counts as at most this multiple of the shortest one in the pattern. The rest of its backlog is paced.
const MAX_OUTAGE_RATIO: u32 = 4;
const MAX_REMEMBERED_OUTAGES: usize = 32;
/// A contact makes up for its outage, and also reduces the older backlog.
const BURST_PER_OUTAGE: f64 = 1.5;
/// Each contact loses about this much time to reconnecting.
const RECONNECT_TIME: Duration = Duration::from_secs(2);

/// The recent outages of one path, and the periods of contact between them.
#[derive(Debug)]
pub(super) struct IntermittentLinkDetector {
    /// The start and the end of the latest period of contact.
    up_since: Instant,
    up_until: Instant,
    is_down: bool,
    /// Oldest first.
    outages: VecDeque<Duration>,
    /// The period of contact after each of them, once it has ended.
    contacts: VecDeque<Duration>,
    /// The multiple of the usual rate with which the path catches up, and until when this contact may use it.
    burst: Option<(f64, Instant)>,
}

impl IntermittentLinkDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            up_since: now,
            up_until: now,
            is_down: false,
            outages: VecDeque::new(),
            contacts: VecDeque::new(),
            burst: None,
        }
    }

    /// The multiple of the usual rate that the path may add. 0 unless it is intermittent.
    pub(super) fn speed(&self, now: Instant) -> f64 {
        match self.burst {
            Some((speed, ends_at)) if now < ends_at && !self.is_down => speed,
            _ => 0.0,
        }
    }

    /// Records for how long the path has left batches without an acknowledgement, or `None` without a session.
    pub(super) fn observe(&mut self, silence: Option<Duration>, now: Instant) {
        match silence {
            Some(silence) if silence < MIN_SILENT_OUTAGE => self.on_contact(silence, now),
            _ => self.is_down = true,
        }
    }

    fn on_contact(&mut self, silence: Duration, now: Instant) {
        if std::mem::take(&mut self.is_down) {
            self.record_outage_until(now);
            self.up_since = now;
            self.burst = self.next_burst();
        }
        self.up_until = self
            .up_until
            .max(self.up_since)
            .max(now.checked_sub(silence).unwrap_or(now));

        // The default pace has made up for all outages, so the pattern has ended.
        let uptime = self.contacts.iter().sum::<Duration>() + (self.up_until - self.up_since);
        if uptime > self.outages.iter().sum::<Duration>().mul_f64(BURST_PER_OUTAGE) {
            self.outages.clear();
            self.contacts.clear();
        }
    }

    fn record_outage_until(&mut self, end: Instant) {
        if !self.outages.is_empty() {
            self.contacts.push_back(self.up_until - self.up_since);
        }

        self.outages.push_back(end - self.up_until);
        if self.outages.len() > MAX_REMEMBERED_OUTAGES {
            self.outages.pop_front();
            self.contacts.pop_front();
        }
    }

    fn next_burst(&self) -> Option<(f64, Instant)> {
        let mut longest_first = Vec::from_iter(&self.outages);
        longest_first.sort_by(|a, b| b.cmp(a));
        let max_outage = **longest_first.get(OUTAGES_FOR_PATTERN - 1)? * MAX_OUTAGE_RATIO;

        let downtime: Duration = self.outages.iter().map(|&outage| outage.min(max_outage)).sum();
        let uptime: Duration = self.contacts.iter().sum();
        let mean_outage = downtime.as_secs_f64() / self.outages.len() as f64;
        let mean_contact = uptime.as_secs_f64() / self.contacts.len() as f64;

        let usable_seconds = (mean_contact - RECONNECT_TIME.as_secs_f64()).max(1.0);
        let ends_at = self.up_since + *self.contacts.iter().max()? + RECONNECT_TIME;
        Some((BURST_PER_OUTAGE * mean_outage / usable_seconds, ends_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds' worth of metrics that each contact may add. The periods are pairs of seconds down and up.
    fn bursts(periods: &[(u32, u32)]) -> Vec<f64> {
        let mut now = Instant::now();
        let mut detector = IntermittentLinkDetector::new(now);

        let mut bursts = Vec::new();
        for &(down_seconds, up_seconds) in periods {
            let mut burst = 0.0;
            for second in 0..down_seconds + up_seconds {
                now += Duration::from_secs(1);
                detector.observe((second >= down_seconds).then_some(Duration::ZERO), now);
                if second >= down_seconds {
                    burst += detector.speed(now);
                }
            }
            bursts.push(f64::round(burst));
        }
        bursts
    }

    #[test]
    fn the_third_outage_in_a_row_allows_a_burst() {
        assert_eq!(bursts(&[(20, 12); 4]), [0.0, 0.0, 42.0, 42.0]);
        assert_eq!(bursts(&[(23 * 3600, 3600); 3]), [0.0, 0.0, 124_305.0]);
    }

    #[test]
    fn a_path_that_is_mostly_up_gets_no_burst() {
        assert_eq!(bursts(&[(60, 100); 5]), [0.0; 5]);
        assert_eq!(bursts(&[(20, 12), (20, 12), (20, 200), (20, 12)])[3], 0.0);
    }

    #[test]
    fn a_long_outage_after_short_ones_gets_only_a_short_burst() {
        assert_eq!(bursts(&[(20, 12), (20, 12), (3600, 3600)]), [0.0, 0.0, 91.0]);
    }

    #[test]
    fn short_dropouts_during_a_contact_do_not_hide_the_pattern() {
        let bursts = bursts(&[(110, 35), (11, 35)].repeat(4));
        assert!(bursts[6] + bursts[7] > 110.0 + 11.0, "{bursts:?}");
    }
}
