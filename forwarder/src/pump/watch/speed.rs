//! Measures a next hop's throughput in lines per second while it is the link's bottleneck. Does no I/O.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// The rate is averaged over up to this long, because Graphite reads in bursts when its cache is full.
const MEAN_OVER: Duration = Duration::from_secs(120);
/// The next hop counts as the bottleneck after this much backpressure, until an equal time passes without any.
const LASTING: Duration = Duration::from_secs(5);
/// A next hop is slow below this many lines per second, which is roughly the throughput of one carbon-cache.
const SLOW_BELOW: u64 = 50_000;

/// The confirmed line count, sampled every second while the next hop is applying backpressure.
#[derive(Debug, Default)]
pub(super) struct Speed(VecDeque<(Instant, u64)>);

impl Speed {
    /// Samples the link state. Call this about once per second.
    pub(super) fn note(&mut self, is_full: bool, confirmed_lines: u64, now: Instant) {
        if self.0.back().is_some_and(|&(at, _)| now >= at + LASTING) {
            self.0.clear();
        }
        self.0.retain(|&(at, _)| now <= at + MEAN_OVER);
        if is_full {
            self.0.push_back((now, confirmed_lines));
        }
    }

    /// The throughput in lines per second, if the next hop is slow.
    pub(super) fn slow_rate(&self) -> Option<u64> {
        let (&(began, before), &(last, lines)) = (self.0.front()?, self.0.back()?);
        let time = Some(last - began).filter(|&time| time >= LASTING)?;
        let rate = (u128::from(lines - before) * 1000).div_ceil(time.as_millis());
        u64::try_from(rate).ok().filter(|&rate| rate < SLOW_BELOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the rate after each period. A period is its seconds, whether the sink is full, and lines per second.
    fn rates<const N: usize>(stretches: [(u32, bool, u64); N]) -> [Option<u64>; N] {
        let (mut speed, mut now, mut lines) = (Speed::default(), Instant::now(), 0);
        stretches.map(|(seconds, is_full, rate)| {
            for _ in 0..seconds {
                (now, lines) = (now + Duration::from_secs(1), lines + rate);
                speed.note(is_full, lines, now);
            }
            speed.slow_rate()
        })
    }

    #[test]
    fn a_next_hop_is_slow_while_the_link_waits_for_it() {
        let stretches = [(60, false, 200), (3, true, 200), (10, true, 200), (2, false, 200), (5, false, 200)];
        assert_eq!(rates(stretches), [None, None, Some(200), Some(200), None]);
        assert_eq!(rates([(10, true, 900_000), (200, true, 300)]), [None, Some(300)]);
    }
}
