//! Group commit: decides when the spool commits. Pure: the caller passes the time.
//!
//! Every pending write has a deadline. The spool thread sleeps until the earliest deadline, and then commits everything
//! that it has. Lines in an open batch have a deadline too, at which the intake seals them and hands them over.
//!
//! | write | deadline |
//! |---|---|
//! | lines that no sender waits for | the end of the flush interval, to limit disk wear and CPU time |
//! | a large batch from another node | after [`BURST_DELAY`], because the rest of that node's commit follows |
//! | lines that a sender waits for | now, but at least [`SPACING`] after the last lines, so that streams share commits |
//! | an open batch behind a backlog | not before the backlog delay, so that the backlog gets larger batches |
//! | acks | after [`ACK_DELAY`], in the hope of sharing a commit with lines |
//! | a large group, or one that something else depends on | now |

use std::time::Duration;

use forwarder::batch::BATCH_RAW_BYTES_MAX;
use tokio::time::Instant;

/// The longest flush interval. A crash loses the unacknowledged lines of the current interval.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Open batches are sealed this long before the interval ends, so that the batches of all links share its commit.
const SEALING_TIME: Duration = Duration::from_millis(5);
/// The minimum time from one commit with lines to the next, unless the group is large.
const SPACING: Duration = Duration::from_millis(2);
/// Awaited batches for the same links are sealed at least this far apart, so that a stream fills larger batches.
const BATCH_SPACING: Duration = Duration::from_millis(3);
/// How long a large batch from another node waits for the rest of that node's commit.
const BURST_DELAY: Duration = Duration::from_millis(10);
/// How long a batch behind a backlog stays open, unless `commit_interval` is set.
const BACKLOG_DELAY: Duration = Duration::from_millis(20);
/// How long acks wait for a commit with lines.
const ACK_DELAY: Duration = Duration::from_millis(500);

/// A group is large with this many stored bytes, large batches or acks. A larger one would save little. Uncommitted
/// batches must also fit into the headroom below the spool limit, and must leave write permits for the next group.
const GROUP_BYTES_MAX: u64 = 128 * 1024;
const GROUP_BATCHES_MAX: usize = 16;
pub(crate) const GROUP_ACKS_MAX: usize = 128;
/// Other nodes count as waiting once they have this many entries or this batch weight in the group. More could fill a
/// sender's window or a broker's prefetch.
const RELAYED_MAX: usize = 32;
const RELAYED_WEIGHT_MAX: usize = BATCH_RAW_BYTES_MAX;

/// A batch that is still being filled.
#[derive(Debug, Clone, Copy)]
pub struct OpenLines {
    /// When it got its first line.
    pub since: Instant,
    /// When the previous batch for the same links was sealed.
    pub previous: Option<Instant>,
    /// Whether a sender is waiting for a receipt.
    pub is_awaited: bool,
    /// Whether one of its links has earlier batches to send.
    pub is_behind_backlog: bool,
}

/// A write that is ready for the next commit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Write {
    /// Batches that a sender is waiting for.
    Awaited { stored_bytes: u64 },
    /// A full batch that no sender is waiting for, and the time of its first line.
    Full { stored_bytes: u64, since: Instant },
    /// A large batch from another node.
    Burst { stored_bytes: u64 },
    /// A batch that was sealed because the flush interval is ending.
    Flushed,
    /// Batches from another node for which no producer waited. A hub thus commits as rarely as one site.
    Relayed { weight: usize },
    /// All pending acks, and the time of the oldest.
    Acks { count: usize, since: Instant },
    /// Something depends on the pending writes, such as an exact read or a producer at a full spool.
    Blocking,
}

/// The commit schedule of one spool.
#[derive(Debug, Default)]
pub(crate) struct CommitPolicy {
    /// The `commit_interval` setting. It caps the flush interval and replaces the backlog delay.
    pub(crate) commit_interval: Option<Duration>,
    /// The end of the latest flush interval.
    flush_at: Option<Instant>,
    /// When the last commit with lines ended.
    committed_at: Option<Instant>,
    group: GroupSize,
    deadline: Option<Instant>,
}

/// The size of the pending group commit.
#[derive(Debug, Default)]
struct GroupSize {
    stored_bytes: u64,
    large_batches: usize,
    relayed: usize,
    relayed_weight: usize,
}

impl GroupSize {
    fn add(&mut self, write: Write) {
        match write {
            Write::Awaited { stored_bytes } => self.stored_bytes += stored_bytes,
            Write::Full { stored_bytes, .. } | Write::Burst { stored_bytes } => {
                self.stored_bytes += stored_bytes;
                self.large_batches += 1;
            }
            Write::Relayed { weight } => {
                self.relayed += 1;
                self.relayed_weight += weight;
            }
            Write::Flushed | Write::Acks { .. } | Write::Blocking => {}
        }
    }

    fn is_large(&self) -> bool {
        self.stored_bytes >= GROUP_BYTES_MAX || self.large_batches >= GROUP_BATCHES_MAX
    }

    /// Whether more relayed batches could fill a sender's window or a broker's prefetch.
    fn may_block_peers(&self) -> bool {
        self.relayed >= RELAYED_MAX || self.relayed_weight >= RELAYED_WEIGHT_MAX
    }
}

impl CommitPolicy {
    /// When to seal an open batch. Call this again if `batch` changes.
    pub(crate) fn seal_at(&mut self, batch: OpenLines, now: Instant) -> Instant {
        let deadline = if batch.is_awaited {
            let earliest_seal = batch.previous.map_or(now, |sealed_at| sealed_at + BATCH_SPACING);
            self.spaced(now).max(earliest_seal)
        } else {
            self.join_flush(batch.since) - SEALING_TIME
        };

        // A short delay is not worth missing the commit that all links share.
        let backlog_delay = self.commit_interval.unwrap_or(BACKLOG_DELAY);
        let is_delayed = batch.is_behind_backlog && (batch.is_awaited || backlog_delay > FLUSH_INTERVAL);
        if is_delayed { deadline.max(batch.since + backlog_delay) } else { deadline }
    }

    /// Adds a write to the next commit.
    pub(crate) fn add(&mut self, write: Write, now: Instant) {
        self.group.add(write);

        let deadline = match write {
            Write::Awaited { .. } | Write::Full { .. } | Write::Burst { .. } if self.group.is_large() => now,
            Write::Awaited { .. } => self.spaced(now),
            Write::Full { since, .. } => self.join_flush(since),
            Write::Burst { .. } => now + BURST_DELAY,
            Write::Flushed => self.flush_at.unwrap_or(now).clamp(self.spaced(now), now + SEALING_TIME),
            Write::Relayed { .. } if self.group.may_block_peers() => self.spaced(now),
            Write::Relayed { .. } => self.join_flush(now),
            Write::Acks { count, since } if count < GROUP_ACKS_MAX => since + ACK_DELAY,
            Write::Acks { .. } | Write::Blocking => now,
        };

        if self.deadline.is_none_or(|current| deadline < current) {
            self.deadline = Some(deadline);
        }
    }

    /// When the next commit is due. `None` if nothing is pending.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Starts a new group, because the spool thread has taken all pending writes.
    pub(crate) fn start_group(&mut self) {
        self.group = GroupSize::default();
        self.deadline = None;
    }

    /// Records the end of a commit with lines.
    pub(crate) fn committed_lines(&mut self, now: Instant) {
        self.committed_at = Some(now);
    }

    /// The end of the flush interval that contains `since`. Starts an interval if none is running.
    fn join_flush(&mut self, since: Instant) -> Instant {
        let interval = self.commit_interval.unwrap_or(FLUSH_INTERVAL).min(FLUSH_INTERVAL);
        let latest_end = since + interval;

        // Lines that arrive while the open batches are being sealed belong to the next interval.
        if let Some(end) = self.flush_at
            && since + SEALING_TIME < end
        {
            return end.min(latest_end);
        }

        self.flush_at = Some(latest_end);
        latest_end
    }

    /// The earliest time from `now` on that is [`SPACING`] after the last commit with lines.
    fn spaced(&self, now: Instant) -> Instant {
        match self.committed_at {
            Some(last_commit) => (last_commit + SPACING).clamp(now, now + SPACING),
            None => now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: Write = Write::Awaited { stored_bytes: 100 };
    const RELAYED: Write = Write::Relayed { weight: 100 };

    /// A policy, and a function that converts milliseconds to instants.
    fn start() -> (CommitPolicy, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        (CommitPolicy::default(), move |ms| start + Duration::from_millis(ms))
    }

    fn open(since: Instant) -> OpenLines {
        OpenLines { since, previous: None, is_awaited: false, is_behind_backlog: false }
    }

    #[test]
    fn all_unawaited_writes_of_an_interval_share_one_commit() {
        let (mut policy, at) = start();
        assert_eq!([0, 100].map(|ms| policy.seal_at(open(at(ms)), at(ms))), [at(245); 2]);

        policy.add(Write::Acks { count: 1, since: at(10) }, at(110));
        policy.add(RELAYED, at(120));
        policy.add(Write::Flushed, at(246));

        assert_eq!(policy.seal_at(open(at(247)), at(247)), at(492), "the next interval");
        assert_eq!(policy.deadline(), Some(at(250)));

        policy.start_group();
        assert_eq!(policy.deadline(), None);
    }

    #[test]
    fn a_batch_that_is_sealed_late_does_not_wait_for_the_next_interval() {
        let (mut policy, at) = start();
        policy.seal_at(open(at(260)), at(260));

        policy.add(Write::Flushed, at(270));
        assert_eq!(policy.deadline(), Some(at(275)));
    }

    #[test]
    fn a_waiting_sender_is_delayed_only_in_a_stream_of_small_commits() {
        let (mut policy, at) = start();
        policy.add(SMALL, at(0));
        assert_eq!(policy.deadline(), Some(at(0)));

        policy.start_group();
        policy.committed_lines(at(1));
        assert_eq!(policy.seal_at(OpenLines { is_awaited: true, ..open(at(1)) }, at(1)), at(3));
        policy.add(SMALL, at(1));
        assert_eq!(policy.deadline(), Some(at(3)));

        policy.add(Write::Awaited { stored_bytes: GROUP_BYTES_MAX }, at(2));
        assert_eq!(policy.deadline(), Some(at(2)));

        let during_commit = OpenLines { is_awaited: true, previous: Some(at(9)), ..open(at(9)) };
        assert_eq!(policy.seal_at(during_commit, at(10)), at(12));
    }

    #[test]
    fn a_backlog_delays_an_open_batch_up_to_the_commit_interval() {
        for (interval_ms, is_awaited, expected) in
            [(None, true, 20), (None, false, 245), (Some(900), false, 900), (Some(50), false, 45)]
        {
            let (mut policy, at) = start();
            policy.commit_interval = interval_ms.map(Duration::from_millis);
            let lines = OpenLines { is_awaited, is_behind_backlog: true, ..open(at(0)) };

            assert_eq!(policy.seal_at(lines, at(0)), at(expected), "{interval_ms:?}");
        }
    }

    #[test]
    fn relayed_batches_never_fill_the_window_of_their_sender() {
        for writes in [&[RELAYED; RELAYED_MAX][..], &[Write::Relayed { weight: RELAYED_WEIGHT_MAX }]] {
            let (mut policy, at) = start();
            for &write in writes {
                policy.add(write, at(7));
            }

            assert_eq!(policy.deadline(), Some(at(7)));
        }
    }

    #[test]
    fn a_full_batch_waits_for_others_until_a_sender_waits() {
        let (mut policy, at) = start();
        policy.add(Write::Full { stored_bytes: 9000, since: at(0) }, at(1));
        assert_eq!(policy.deadline(), Some(at(250)));

        policy.add(Write::Burst { stored_bytes: 9000 }, at(2));
        assert_eq!(policy.deadline(), Some(at(12)));

        policy.add(SMALL, at(4));
        assert_eq!(policy.deadline(), Some(at(4)));
    }

    #[test]
    fn batches_that_compress_well_do_not_use_up_the_slots() {
        let (mut policy, at) = start();
        for _ in 0..GROUP_BATCHES_MAX {
            policy.add(Write::Full { stored_bytes: 100, since: at(0) }, at(1));
        }

        assert_eq!(policy.deadline(), Some(at(1)));
    }

    #[test]
    fn a_few_acks_wait_and_many_do_not() {
        let (mut policy, at) = start();
        for (count, expected) in [(1, 500), (GROUP_ACKS_MAX, 9)] {
            policy.add(Write::Acks { count, since: at(0) }, at(9));
            assert_eq!(policy.deadline(), Some(at(expected)));
        }
    }
}
