//! The view model of the interactive demo: the current state and recent history. Does no I/O.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::demo::poller::DemoSnapshot;

/// Maximum number of snapshots to keep. Larger than the width of a terminal.
const HISTORY_MAX: usize = 1000;
/// Number of polls over which a rate is averaged (about one second).
const RATE_POLLS: usize = 4;

/// The state that the demo screen displays.
#[derive(Debug)]
pub(super) struct View {
    /// Metrics per second that the producers send.
    pub(super) rate: u32,
    /// The HTTP address of us-east.
    pub(super) http: SocketAddr,
    pub(super) is_finishing: bool,
    /// Whether the user has cut the link.
    pub(super) link_is_cut: bool,
    started: Instant,
    /// The states of the last polls, latest first. Never empty.
    history: VecDeque<DemoSnapshot>,
}

impl View {
    pub(super) fn new(rate: u32, http: SocketAddr, snapshot: DemoSnapshot) -> Self {
        Self {
            rate,
            http,
            is_finishing: false,
            link_is_cut: false,
            started: snapshot.at,
            history: [snapshot].into(),
        }
    }

    /// Adds the state from the next poll.
    pub(super) fn take(&mut self, snapshot: DemoSnapshot) {
        self.history.push_front(snapshot);
        self.history.truncate(HISTORY_MAX);
    }

    /// The latest state.
    pub(super) fn seen(&self) -> &DemoSnapshot {
        &self.history[0]
    }

    /// The time from the first poll to the latest.
    pub(super) fn elapsed(&self) -> Duration {
        self.seen().at - self.started
    }

    /// The backlogs of us-east at the last `count` polls, latest first.
    pub(super) fn backlogs(&self, count: usize) -> Vec<u64> {
        self.history.iter().take(count).map(|snapshot| snapshot.us.backlog).collect()
    }

    /// Returns the per-second rate of a counter.
    pub(super) fn per_second(&self, counter: impl Fn(&DemoSnapshot) -> u64) -> u64 {
        let baseline = &self.history[RATE_POLLS.min(self.history.len() - 1)];
        let elapsed_ms = (self.seen().at - baseline.at).as_millis().max(1);
        let increase = u128::from(counter(self.seen()).saturating_sub(counter(baseline)));
        u64::try_from(increase * 1000 / elapsed_ms).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HTTP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9613);

    #[test]
    fn a_rate_covers_the_last_second() {
        let mut snapshot = DemoSnapshot::nothing(Instant::now());
        let mut view = View::new(100, HTTP, snapshot.clone());
        let accepted = |snapshot: &DemoSnapshot| snapshot.us.accepted;
        assert_eq!(view.per_second(accepted), 0);

        for poll in 1..=8 {
            snapshot.at += Duration::from_millis(250);
            snapshot.us.accepted += if poll <= 4 { 1000 } else { 10 };
            snapshot.us.backlog = poll;
            view.take(snapshot.clone());
        }

        assert_eq!(view.per_second(accepted), 40);
        assert_eq!(view.elapsed(), Duration::from_secs(2));
        assert_eq!(view.backlogs(3), [8, 7, 6]);
    }

    #[test]
    fn the_history_is_bounded() {
        let mut view = View::new(100, HTTP, DemoSnapshot::nothing(Instant::now()));
        for _ in 0..3 * HISTORY_MAX {
            view.take(view.seen().clone());
        }
        assert_eq!(view.history.len(), HISTORY_MAX);
    }
}
