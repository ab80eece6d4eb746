//! The view model of the interactive demo: the current state and recent history. Does no I/O.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use crate::demo::poller::DemoSnapshot;

/// Maximum number of snapshots to keep. Larger than the width of a terminal.
const MAX_SNAPSHOTS: usize = 1000;
/// Number of polls over which a rate is averaged (about one second).
const RATE_WINDOW_POLLS: usize = 4;

/// The state that the demo screen displays.
#[derive(Debug)]
pub(super) struct DemoScreenState {
    /// Metrics per second that the producers send.
    pub(super) metrics_per_second: u32,
    /// The HTTP address of us-east.
    pub(super) http_address: SocketAddr,
    pub(super) is_finishing: bool,
    /// Whether the user has cut the link.
    pub(super) link_is_cut: bool,
    started_at: Instant,
    /// The states of the last polls, latest first. Never empty.
    history: VecDeque<DemoSnapshot>,
}

impl DemoScreenState {
    pub(super) fn new(metrics_per_second: u32, http_address: SocketAddr, snapshot: DemoSnapshot) -> Self {
        Self {
            metrics_per_second,
            http_address,
            is_finishing: false,
            link_is_cut: false,
            started_at: snapshot.at,
            history: [snapshot].into(),
        }
    }

    /// Adds the state from the next poll.
    pub(super) fn push_snapshot(&mut self, snapshot: DemoSnapshot) {
        self.history.push_front(snapshot);
        self.history.truncate(MAX_SNAPSHOTS);
    }

    /// The latest state.
    pub(super) fn latest_snapshot(&self) -> &DemoSnapshot {
        &self.history[0]
    }

    /// The time from the first poll to the latest.
    pub(super) fn elapsed(&self) -> Duration {
        self.latest_snapshot().at - self.started_at
    }

    /// The backlogs of us-east at the last `count` polls, latest first.
    pub(super) fn recent_backlogs(&self, count: usize) -> Vec<u64> {
        self.history
            .iter()
            .take(count)
            .map(|snapshot| snapshot.us.backlog)
            .collect()
    }

    /// Returns the per-second rate of a counter.
    pub(super) fn rate_per_second(&self, counter: impl Fn(&DemoSnapshot) -> u64) -> u64 {
        let baseline = &self.history[RATE_WINDOW_POLLS.min(self.history.len() - 1)];
        let elapsed_ms = (self.latest_snapshot().at - baseline.at).as_millis().max(1);
        let increase = u128::from(counter(self.latest_snapshot()).saturating_sub(counter(baseline)));
        u64::try_from(increase * 1000 / elapsed_ms).unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HTTP: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 9613);

    #[test]
    fn a_rate_covers_the_last_second() {
        let mut snapshot = DemoSnapshot::empty(Instant::now());
        let mut view = DemoScreenState::new(100, HTTP, snapshot.clone());
        let accepted = |snapshot: &DemoSnapshot| snapshot.us.accepted;
        assert_eq!(view.rate_per_second(accepted), 0);

        for poll in 1..=8 {
            snapshot.at += Duration::from_millis(250);
            snapshot.us.accepted += if poll <= 4 { 1000 } else { 10 };
            snapshot.us.backlog = poll;
            view.push_snapshot(snapshot.clone());
        }

        assert_eq!(view.rate_per_second(accepted), 40);
        assert_eq!(view.elapsed(), Duration::from_secs(2));
        assert_eq!(view.recent_backlogs(3), [8, 7, 6]);
    }

    #[test]
    fn the_history_is_bounded() {
        let mut view = DemoScreenState::new(100, HTTP, DemoSnapshot::empty(Instant::now()));
        for _ in 0..3 * MAX_SNAPSHOTS {
            view.push_snapshot(view.latest_snapshot().clone());
        }
        assert_eq!(view.history.len(), MAX_SNAPSHOTS);
    }
}
