//! Group commit: decides when lines are committed. Pure: the caller passes the time.
//!
//! | condition | commit |
//! |---|---|
//! | no sender is waiting for a receipt | with the next [`GroupCommit`], to limit disk wear |
//! | the lines come from a node where no sender was waiting | likewise, so a hub commits as rarely as one site |
//! | a sender is waiting | immediately, rate-limited by [`CommitPace`] |
//! | there is a backlog | once the lines are at least [`FlushDelay::in_a_backlog`] old |

use std::time::Duration;

use tokio::time::Instant;

/// The maximum flush interval. A crash loses the lines of the current interval.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
const COMMITS_PER_SECOND: f64 = 300.0;
/// The number of commits that may start without delay after an idle period.
const BURST: f64 = 20.0;
const APART: Duration = Duration::from_millis(3);

/// How long lines may wait for others to share their commit.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlushDelay {
    pub(super) unawaited: Duration,
    pub(super) in_a_backlog: Duration,
}

impl FlushDelay {
    /// A configured `commit_interval` caps both delays.
    pub(super) fn new(commit_interval: Option<Duration>) -> Self {
        Self {
            unawaited: commit_interval.map_or(FLUSH_INTERVAL, |interval| interval.min(FLUSH_INTERVAL)),
            in_a_backlog: commit_interval.unwrap_or(Duration::from_millis(20)),
        }
    }
}

/// Gives all open batches a common flush deadline, so that a ring with many shards commits no more often than a single
/// link.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    end: Option<Instant>,
}

impl GroupCommit {
    /// Returns the flush deadline for a batch that was opened at `since` and may be delayed by up to `patience`.
    pub(super) fn join(&mut self, since: Instant, patience: Duration) -> Instant {
        let end = self.end.filter(|&end| end > since).unwrap_or(since + patience);
        *self.end.insert(end.min(since + patience))
    }
}

/// A token bucket for commits. Up to 300 commits per second start immediately. Above that rate they start 3 ms apart,
/// so that a steady stream shares commits.
#[derive(Debug)]
pub(super) struct CommitPace {
    tokens: f64,
    filled: Instant,
}

impl CommitPace {
    pub(super) fn new(now: Instant) -> Self {
        Self { tokens: BURST, filled: now }
    }

    /// Reserves a commit requested at `now`, and returns when it may start.
    pub(super) fn next_commit(&mut self, now: Instant) -> Instant {
        let quiet = now.saturating_duration_since(self.filled).as_secs_f64();
        self.tokens = (self.tokens + quiet * COMMITS_PER_SECOND).min(BURST);
        self.filled = now;
        if self.tokens >= 1.0 {
            self.tokens -= 1.0;
            return now;
        }
        self.tokens = 0.0;
        self.filled = now + APART;
        now + APART
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lone_line_is_committed_at_once() {
        let start = Instant::now();
        let mut pace = CommitPace::new(start);
        for second in 0..100 {
            let now = start + Duration::from_secs(second);
            assert_eq!(pace.next_commit(now), now);
        }
    }

    #[test]
    fn a_steady_stream_shares_commits() {
        let start = Instant::now();
        let mut pace = CommitPace::new(start);
        let mut now = start;
        let mut commits = 0;
        while now < start + Duration::from_secs(1) {
            now = pace.next_commit(now) + Duration::from_micros(100);
            commits += 1;
        }
        assert!((300..=350).contains(&commits), "{commits} commits per second");
    }
}
