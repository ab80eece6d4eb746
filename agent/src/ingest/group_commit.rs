//! Decides when lines are committed. Pure: the caller passes the time.
//!
//! | the lines | are committed |
//! |---|---|
//! | nobody waits for them | with the next [`GroupCommit`], because each commit wears the disk |
//! | they come from another node, and nobody waited for them there | the same, so that a hub commits as seldom as one site |
//! | a sender waits | at once, at the [`CommitPace`] |
//! | a backlog waits | not before they are [`FlushDelay::in_a_backlog`] old |

use std::time::Duration;

use tokio::time::Instant;

/// The longest round. A crash loses the lines of the present one.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
const COMMITS_PER_SECOND: f64 = 300.0;
/// How many commits may start at once after a quiet time.
const BURST: f64 = 20.0;
const APART: Duration = Duration::from_millis(3);

/// How long lines may wait for others to share their commit.
#[derive(Debug, Clone, Copy)]
pub(super) struct FlushDelay {
    pub(super) unawaited: Duration,
    pub(super) in_a_backlog: Duration,
}

impl FlushDelay {
    /// No line waits longer than a `commit_interval` that is set.
    pub(super) fn new(commit_interval: Option<Duration>) -> Self {
        Self {
            unawaited: commit_interval.map_or(FLUSH_INTERVAL, |interval| interval.min(FLUSH_INTERVAL)),
            in_a_backlog: commit_interval.unwrap_or(Duration::from_millis(20)),
        }
    }
}

/// Gives the open batches of all links one deadline, so that a ring of many stores commits no more often than one link.
#[derive(Debug, Default)]
pub(super) struct GroupCommit {
    end: Option<Instant>,
}

impl GroupCommit {
    /// Returns the end of the round for a batch that began at `since`, and may wait for `patience`.
    pub(super) fn join(&mut self, since: Instant, patience: Duration) -> Instant {
        let end = self.end.filter(|&end| end > since).unwrap_or(since + patience);
        *self.end.insert(end.min(since + patience))
    }
}

/// A token bucket for commits. Up to 300 a second start at once. Beyond that they start 3 ms apart, so that a steady stream
/// shares commits.
#[derive(Debug)]
pub(super) struct CommitPace {
    tokens: f64,
    filled: Instant,
}

impl CommitPace {
    pub(super) fn new(now: Instant) -> Self {
        Self { tokens: BURST, filled: now }
    }

    /// Returns when the next commit may start, if one is wanted at `now`, and counts it as made.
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
        assert!((300..=350).contains(&commits), "{commits} commits in a second");
    }
}
