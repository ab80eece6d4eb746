//! Deduplicates requests that a sender retries after a lost response. Prometheus would reject the repeated samples as
//! out of order.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::ingest::intake::PendingCommit;

/// The deduplication window. An identical request after this time may be an intentional resend.
const KNOWN_FOR: Duration = Duration::from_secs(10 * 60);
const KNOWN_MAX: usize = 16 * 1024;

/// The commits of recent requests, keyed by request hash.
#[derive(Debug, Default)]
pub(super) struct Repeats {
    commits: HashMap<u64, PendingCommit>,
    order: VecDeque<(u64, Instant)>,
}

impl Repeats {
    /// The commit of an earlier request with this hash.
    pub(super) fn find(&mut self, hash: u64, now: Instant) -> Option<PendingCommit> {
        while let Some(&(oldest, at)) = self.order.front()
            && (now >= at + KNOWN_FOR || self.order.len() >= KNOWN_MAX)
        {
            self.order.pop_front();
            self.commits.remove(&oldest);
        }
        self.commits.get(&hash).cloned()
    }

    pub(super) fn note(&mut self, hash: u64, commit: PendingCommit, now: Instant) {
        if self.commits.insert(hash, commit).is_none() {
            self.order.push_back((hash, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_known_for_a_limited_time_and_number() {
        let (mut repeats, now) = (Repeats::default(), Instant::now());
        for hash in 0..=KNOWN_MAX as u64 {
            assert!(repeats.find(hash, now).is_none());
            repeats.note(hash, PendingCommit::default(), now);
        }
        assert_eq!([0, 5].map(|hash| repeats.find(hash, now).is_some()), [false, true]);
        assert!(repeats.find(5, now + KNOWN_FOR).is_none());
    }
}
