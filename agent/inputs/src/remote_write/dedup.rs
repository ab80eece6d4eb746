//! Deduplicates requests that a sender retries after a lost response. Prometheus would reject the repeated samples as
//! out of order.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use pipeline::ingest::CommitWaiter;
use tokio::time::Instant;

/// The deduplication window. An identical request after this time may be an intentional resend.
const DEDUP_WINDOW: Duration = Duration::from_secs(10 * 60);
const MAX_RECENT_REQUESTS: usize = 16 * 1024;

/// The commits of recent requests, keyed by request hash.
#[derive(Debug, Default)]
pub(super) struct RequestDedupCache {
    commits: HashMap<u64, CommitWaiter>,
    /// Each hash with the time when it was recorded, oldest first.
    insertion_order: VecDeque<(u64, Instant)>,
}

impl RequestDedupCache {
    /// The commit of an earlier request with this hash.
    pub(super) fn find_commit(&mut self, hash: u64, now: Instant) -> Option<CommitWaiter> {
        self.evict_old_requests(now);
        self.commits.get(&hash).cloned()
    }

    fn evict_old_requests(&mut self, now: Instant) {
        while let Some(&(oldest_hash, recorded_at)) = self.insertion_order.front() {
            let is_expired = now >= recorded_at + DEDUP_WINDOW;
            let is_full = self.insertion_order.len() >= MAX_RECENT_REQUESTS;
            if !is_expired && !is_full {
                break;
            }

            self.insertion_order.pop_front();
            self.commits.remove(&oldest_hash);
        }
    }

    pub(super) fn record_commit(&mut self, hash: u64, commit: CommitWaiter, now: Instant) {
        let is_new = self.commits.insert(hash, commit).is_none();
        if is_new {
            self.insertion_order.push_back((hash, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_known_for_a_limited_time_and_number() {
        let mut requests = RequestDedupCache::default();
        let now = Instant::now();

        for hash in 0..=MAX_RECENT_REQUESTS as u64 {
            assert!(requests.find_commit(hash, now).is_none());
            requests.record_commit(hash, CommitWaiter::default(), now);
        }

        assert!(requests.find_commit(0, now).is_none());
        assert!(requests.find_commit(5, now).is_some());
        assert!(requests.find_commit(5, now + DEDUP_WINDOW).is_none());
    }
}
