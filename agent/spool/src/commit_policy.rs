//! Group commit: decides when the spool commits. Pure: the caller passes the time.
//!
//! Every pending write has a deadline. The spool thread sleeps until the earliest deadline, and then commits everything
//! that it has. Lines in an open batch have a deadline too, at which the intake seals them and hands them over.
//!
//! | write | deadline |
//! |---|---|
//! | lines that no sender waits for | the end of the flush interval, to limit disk wear and CPU time |
//! | a large batch from another node | after [`BURST_DELAY`], because the rest of that node's commit follows |
//! | lines that a sender waits for | now, but at least [`MIN_COMMIT_INTERVAL`] after the last lines, so that streams share commits |
//! | an open batch behind a backlog | not before the backlog delay, so that the backlog gets larger batches |
//! | acks | after [`ACK_DELAY`], in the hope of sharing a commit with lines |
//! | a large group, or one that something else depends on | now |

use std::time::Duration;

use forwarder::batch::MAX_BATCH_RAW_BYTES;
use tokio::time::Instant;

/// The longest flush interval. A crash loses the unacknowledged lines of the current interval.
const FLUSH_INTERVAL: Duration = Duration::from_millis(250);
/// Open batches are sealed this long before the interval ends, so that the batches of all links share its commit.
const SEAL_LEAD_TIME: Duration = Duration::from_millis(5);
/// The minimum time from one commit with lines to the next, unless the group is large.
const MIN_COMMIT_INTERVAL: Duration = Duration::from_millis(2);
/// Awaited batches for the same links are sealed at least this far apart, so that a stream fills larger batches.
const MIN_SEAL_INTERVAL: Duration = Duration::from_millis(3);
/// How long a large batch from another node waits for the rest of that node's commit.
const BURST_DELAY: Duration = Duration::from_millis(10);
/// How long a batch behind a backlog stays open, unless `commit_interval` is set.
const BACKLOG_DELAY: Duration = Duration::from_millis(20);
/// How long acks wait for a commit with lines.
const ACK_DELAY: Duration = Duration::from_millis(500);

/// A group is large with this many stored bytes, large batches or acks. A larger one would save little. Uncommitted
/// batches must also fit into the headroom below the spool limit, and must leave write permits for the next group.
const MAX_GROUP_BYTES: u64 = 128 * 1024;
const MAX_GROUP_BATCHES: usize = 16;
pub(crate) const MAX_GROUP_ACKS: usize = 128;
/// Other nodes count as waiting once they have this many entries or this batch weight in the group. More could fill a
/// sender's window or a broker's prefetch.
const MAX_RELAYED_WRITES: usize = 32;
const MAX_RELAYED_WEIGHT: usize = MAX_BATCH_RAW_BYTES;

/// A batch that is still being filled.
#[derive(Debug, Clone, Copy)]
pub struct OpenBatchTiming {
    /// When it got its first line.
    pub first_line_at: Instant,
    /// When the previous batch for the same links was sealed.
    pub previous_sealed_at: Option<Instant>,
    /// Whether a sender is waiting for a receipt.
    pub is_awaited: bool,
    /// Whether one of its links has earlier batches to send.
    pub is_behind_backlog: bool,
}

/// A write that is ready for the next commit.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PendingWriteKind {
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
    group: CommitGroupSize,
    deadline: Option<Instant>,
}

/// The size of the pending group commit.
#[derive(Debug, Default)]
struct CommitGroupSize {
    stored_bytes: u64,
    large_batches: usize,
    relayed_writes: usize,
    relayed_weight: usize,
}

impl CommitGroupSize {
    fn add(&mut self, write: PendingWriteKind) {
        match write {
            PendingWriteKind::Awaited { stored_bytes } => self.stored_bytes += stored_bytes,
            PendingWriteKind::Full { stored_bytes, .. } | PendingWriteKind::Burst { stored_bytes } => {
                self.stored_bytes += stored_bytes;
                self.large_batches += 1;
            }
            PendingWriteKind::Relayed { weight } => {
                self.relayed_writes += 1;
                self.relayed_weight += weight;
            }
            PendingWriteKind::Flushed | PendingWriteKind::Acks { .. } | PendingWriteKind::Blocking => {}
        }
    }

    fn is_large(&self) -> bool {
        self.stored_bytes >= MAX_GROUP_BYTES || self.large_batches >= MAX_GROUP_BATCHES
    }

    /// Whether more relayed batches could fill a sender's window or a broker's prefetch.
    fn may_block_peers(&self) -> bool {
        self.relayed_writes >= MAX_RELAYED_WRITES || self.relayed_weight >= MAX_RELAYED_WEIGHT
    }
}

impl CommitPolicy {
    /// When to seal an open batch. Call this again if `batch` changes.
    pub(crate) fn schedule_seal(&mut self, batch: OpenBatchTiming, now: Instant) -> Instant {
        let deadline = if batch.is_awaited {
            let earliest_seal = batch
                .previous_sealed_at
                .map_or(now, |sealed_at| sealed_at + MIN_SEAL_INTERVAL);
            self.earliest_commit_time(now).max(earliest_seal)
        } else {
            self.join_flush_interval(batch.first_line_at) - SEAL_LEAD_TIME
        };

        // A short delay is not worth missing the commit that all links share.
        let backlog_delay = self.commit_interval.unwrap_or(BACKLOG_DELAY);
        let is_delayed = batch.is_behind_backlog && (batch.is_awaited || backlog_delay > FLUSH_INTERVAL);
        if is_delayed {
            deadline.max(batch.first_line_at + backlog_delay)
        } else {
            deadline
        }
    }

    /// Adds a write to the next commit.
    pub(crate) fn add_write(&mut self, write: PendingWriteKind, now: Instant) {
        self.group.add(write);

        let deadline = match write {
            PendingWriteKind::Awaited { .. }
            | PendingWriteKind::Full { .. }
            | PendingWriteKind::Burst { .. }
                if self.group.is_large() =>
            {
                now
            }
            PendingWriteKind::Awaited { .. } => self.earliest_commit_time(now),
            PendingWriteKind::Full { since, .. } => self.join_flush_interval(since),
            PendingWriteKind::Burst { .. } => now + BURST_DELAY,
            PendingWriteKind::Flushed => self
                .flush_at
                .unwrap_or(now)
                .clamp(self.earliest_commit_time(now), now + SEAL_LEAD_TIME),
            PendingWriteKind::Relayed { .. } if self.group.may_block_peers() => {
                self.earliest_commit_time(now)
            }
            PendingWriteKind::Relayed { .. } => self.join_flush_interval(now),
            PendingWriteKind::Acks { count, since } if count < MAX_GROUP_ACKS => since + ACK_DELAY,
            PendingWriteKind::Acks { .. } | PendingWriteKind::Blocking => now,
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
        self.group = CommitGroupSize::default();
        self.deadline = None;
    }

    /// Records the end of a commit with lines.
    pub(crate) fn on_lines_committed(&mut self, now: Instant) {
        self.committed_at = Some(now);
    }

    /// The end of the flush interval that contains `since`. Starts an interval if none is running.
    fn join_flush_interval(&mut self, since: Instant) -> Instant {
        let interval = self.commit_interval.unwrap_or(FLUSH_INTERVAL).min(FLUSH_INTERVAL);
        let latest_end = since + interval;

        // Lines that arrive while the open batches are being sealed belong to the next interval.
        if let Some(end) = self.flush_at
            && since + SEAL_LEAD_TIME < end
        {
            return end.min(latest_end);
        }

        self.flush_at = Some(latest_end);
        latest_end
    }

    /// The earliest time from `now` on that is [`MIN_COMMIT_INTERVAL`] after the last commit with lines.
    fn earliest_commit_time(&self, now: Instant) -> Instant {
        match self.committed_at {
            Some(last_commit) => (last_commit + MIN_COMMIT_INTERVAL).clamp(now, now + MIN_COMMIT_INTERVAL),
            None => now,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL_WRITE: PendingWriteKind = PendingWriteKind::Awaited { stored_bytes: 100 };
    const RELAYED_WRITE: PendingWriteKind = PendingWriteKind::Relayed { weight: 100 };

    /// A policy, and a function that converts milliseconds to instants.
    fn policy_and_clock() -> (CommitPolicy, impl Fn(u64) -> Instant) {
        let start = Instant::now();
        (CommitPolicy::default(), move |ms| start + Duration::from_millis(ms))
    }

    fn open_batch(first_line_at: Instant) -> OpenBatchTiming {
        OpenBatchTiming {
            first_line_at,
            previous_sealed_at: None,
            is_awaited: false,
            is_behind_backlog: false,
        }
    }

    #[test]
    fn all_unawaited_writes_of_an_interval_share_one_commit() {
        let (mut policy, at) = policy_and_clock();
        assert_eq!([0, 100].map(|ms| policy.schedule_seal(open_batch(at(ms)), at(ms))), [at(245); 2]);

        policy.add_write(PendingWriteKind::Acks { count: 1, since: at(10) }, at(110));
        policy.add_write(RELAYED_WRITE, at(120));
        policy.add_write(PendingWriteKind::Flushed, at(246));

        assert_eq!(policy.schedule_seal(open_batch(at(247)), at(247)), at(492), "the next interval");
        assert_eq!(policy.deadline(), Some(at(250)));

        policy.start_group();
        assert_eq!(policy.deadline(), None);
    }

    #[test]
    fn a_batch_that_is_sealed_late_does_not_wait_for_the_next_interval() {
        let (mut policy, at) = policy_and_clock();
        policy.schedule_seal(open_batch(at(260)), at(260));

        policy.add_write(PendingWriteKind::Flushed, at(270));
        assert_eq!(policy.deadline(), Some(at(275)));
    }

    #[test]
    fn a_waiting_sender_is_delayed_only_in_a_stream_of_small_commits() {
        let (mut policy, at) = policy_and_clock();
        policy.add_write(SMALL_WRITE, at(0));
        assert_eq!(policy.deadline(), Some(at(0)));

        policy.start_group();
        policy.on_lines_committed(at(1));
        assert_eq!(
            policy.schedule_seal(OpenBatchTiming { is_awaited: true, ..open_batch(at(1)) }, at(1)),
            at(3)
        );
        policy.add_write(SMALL_WRITE, at(1));
        assert_eq!(policy.deadline(), Some(at(3)));

        policy.add_write(PendingWriteKind::Awaited { stored_bytes: MAX_GROUP_BYTES }, at(2));
        assert_eq!(policy.deadline(), Some(at(2)));

        let during_commit = OpenBatchTiming {
            is_awaited: true,
            previous_sealed_at: Some(at(9)),
            ..open_batch(at(9))
        };
        assert_eq!(policy.schedule_seal(during_commit, at(10)), at(12));
    }

    #[test]
    fn a_backlog_delays_an_open_batch_up_to_the_commit_interval() {
        for (interval_ms, is_awaited, expected) in
            [(None, true, 20), (None, false, 245), (Some(900), false, 900), (Some(50), false, 45)]
        {
            let (mut policy, at) = policy_and_clock();
            policy.commit_interval = interval_ms.map(Duration::from_millis);
            let lines = OpenBatchTiming { is_awaited, is_behind_backlog: true, ..open_batch(at(0)) };

            assert_eq!(policy.schedule_seal(lines, at(0)), at(expected), "{interval_ms:?}");
        }
    }

    #[test]
    fn relayed_batches_never_fill_the_window_of_their_sender() {
        for writes in [
            &[RELAYED_WRITE; MAX_RELAYED_WRITES][..],
            &[PendingWriteKind::Relayed { weight: MAX_RELAYED_WEIGHT }],
        ] {
            let (mut policy, at) = policy_and_clock();
            for &write in writes {
                policy.add_write(write, at(7));
            }

            assert_eq!(policy.deadline(), Some(at(7)));
        }
    }

    #[test]
    fn a_full_batch_waits_for_others_until_a_sender_waits() {
        let (mut policy, at) = policy_and_clock();
        policy.add_write(PendingWriteKind::Full { stored_bytes: 9000, since: at(0) }, at(1));
        assert_eq!(policy.deadline(), Some(at(250)));

        policy.add_write(PendingWriteKind::Burst { stored_bytes: 9000 }, at(2));
        assert_eq!(policy.deadline(), Some(at(12)));

        policy.add_write(SMALL_WRITE, at(4));
        assert_eq!(policy.deadline(), Some(at(4)));
    }

    #[test]
    fn batches_that_compress_well_do_not_use_up_the_write_permits() {
        let (mut policy, at) = policy_and_clock();
        for _ in 0..MAX_GROUP_BATCHES {
            policy.add_write(PendingWriteKind::Full { stored_bytes: 100, since: at(0) }, at(1));
        }

        assert_eq!(policy.deadline(), Some(at(1)));
    }

    #[test]
    fn a_few_acks_wait_and_many_do_not() {
        let (mut policy, at) = policy_and_clock();
        for (count, expected) in [(1, 500), (MAX_GROUP_ACKS, 9)] {
            policy.add_write(PendingWriteKind::Acks { count, since: at(0) }, at(9));
            assert_eq!(policy.deadline(), Some(at(expected)));
        }
    }
}
