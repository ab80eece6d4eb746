//! Detects a forwarding loop through programs that the topology does not show. Pure: the caller passes the time.
//!
//! A self-metric serves as the probe, because no producer has a reason to send it. It must come back twice, because an
//! agent of the same name in another mesh could send the same line once. A loop that carries no self-metrics shows only in
//! ordinary lines that keep coming back. That is no proof, because a stuck producer also repeats itself.

use std::time::Duration;

use forwarder::SteadyTime;
use memchr::memmem::Finder;

/// A probe that has come back is kept for this long, because a growing backlog slows the loop down.
const PROBE_RETENTION: Duration = Duration::from_secs(10 * 60);

/// An ordinary line is watched for longer than a producer repeats a timestamp that it has rounded to the minute.
const SAMPLE_PERIOD: Duration = Duration::from_secs(70);
const MIN_SAMPLE_RETURNS: u32 = 20;
/// A sample that has not come back for this long is replaced.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the received lines show.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LoopEvidence {
    OwnSelfMetrics,
    RepeatedLine,
}

#[derive(Debug, Default)]
pub(super) struct LoopDetector {
    self_metric: Option<Probe>,
    sample: Option<Probe>,
}

/// A line whose returns are counted.
#[derive(Debug)]
struct Probe {
    line: Finder<'static>,
    taken_at: SteadyTime,
    last_seen_at: SteadyTime,
    returns: u32,
}

impl Probe {
    fn from_first_line(lines: &[u8], now: SteadyTime) -> Option<Self> {
        let line = lines.split_inclusive(|&byte| byte == b'\n').next()?;
        Some(Self {
            line: Finder::new(line).into_owned(),
            taken_at: now,
            last_seen_at: now,
            returns: 0,
        })
    }

    /// Returns whether `lines` contain the line.
    fn search(&mut self, lines: &[u8], now: SteadyTime) -> bool {
        let has_returned = self.line.find(lines).is_some();
        if has_returned {
            self.returns = self.returns.saturating_add(1);
            self.last_seen_at = now;
        }
        has_returned
    }
}

impl LoopDetector {
    /// Takes the next probe from the node's own `lines`.
    pub(super) fn on_self_metrics(&mut self, lines: &[u8], now: SteadyTime) {
        let is_circulating =
            |probe: &Probe| probe.returns > 0 && now.since(probe.last_seen_at) < PROBE_RETENTION;
        if !self.self_metric.as_ref().is_some_and(is_circulating) {
            self.self_metric = Probe::from_first_line(lines, now);
        }
    }

    pub(super) fn on_received_lines(&mut self, lines: &[u8], now: SteadyTime) -> Option<LoopEvidence> {
        if let Some(probe) = &mut self.self_metric {
            let has_returned = probe.search(lines, now);
            if probe.returns > 1 {
                return if has_returned {
                    Some(LoopEvidence::OwnSelfMetrics)
                } else {
                    None
                };
            }
        }

        self.sample
            .take_if(|sample| now.since(sample.last_seen_at) > SAMPLE_TIMEOUT);
        let Some(sample) = &mut self.sample else {
            self.sample = Probe::from_first_line(lines, now);
            return None;
        };

        let is_repeated = sample.search(lines, now)
            && sample.returns >= MIN_SAMPLE_RETURNS
            && now.since(sample.taken_at) > SAMPLE_PERIOD;
        if is_repeated {
            Some(LoopEvidence::RepeatedLine)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_self_metric_that_keeps_coming_back_proves_a_loop() {
        let now = SteadyTime::default();
        let mut detector = LoopDetector::default();
        detector.on_self_metrics(b"own.a 1 60\nown.b 2 60\n", now);

        assert_eq!(detector.on_received_lines(b"x 1 60\nown.a 1 60\n", now), None);
        assert_eq!(detector.on_received_lines(b"x 1 60\nown.a 1 120\n", now), None);

        detector.on_self_metrics(b"own.a 1 120\n", now);
        assert_eq!(detector.on_received_lines(b"own.a 1 60\n", now), Some(LoopEvidence::OwnSelfMetrics));
    }

    #[test]
    fn an_ordinary_line_is_suspicious_only_if_it_repeats_for_longer_than_a_minute() {
        for (timestamp_step, expected) in [(1, None), (60, None), (3600, Some(LoopEvidence::RepeatedLine))] {
            let mut detector = LoopDetector::default();
            let evidence = (0..300).find_map(|second| {
                let line = format!("hits 1 {}\n", second / timestamp_step * timestamp_step);
                detector
                    .on_received_lines(line.as_bytes(), SteadyTime::default() + Duration::from_secs(second))
            });
            assert_eq!(evidence, expected, "{timestamp_step}");
        }
    }
}
