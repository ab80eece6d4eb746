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
const SPACING: Duration = Duration::from_millis(2);
/// Awaited batches for the same links are sealed at least this far apart, so that a stream fills larger batches.
const BATCH_SPACING: Duration = Duration::from_millis(3);
const BURST_DELAY: Duration = Duration::from_millis(10);
const BACKLOG_DELAY: Duration = Duration::from_millis(20);
const ACK_DELAY: Duration = Duration::from_millis(500);

/// A group is large with this many stored bytes, large batches or acks. A larger one would save little. Uncommitted
/// batches must also fit into the headroom below the spool limit, and must leave slots for the next group.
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

#[derive(Debug, Default)]
struct GroupSize {
    stored_bytes: u64,
    large_batches: usize,
    relayed: usize,
    relayed_weight: usize,
}

impl CommitPolicy {
    /// When to seal an open batch. Ask again if `lines` changes.
    pub(crate) fn seal_at(&mut self, lines: OpenLines, now: Instant) -> Instant {
        let backlog_delay = self.commit_interval.unwrap_or(BACKLOG_DELAY);
        let usual = if lines.is_awaited {
            self.spaced(now).max(lines.previous.map_or(now, |sealed| sealed + BATCH_SPACING))
        } else {
            self.join_flush(lines.since) - SEALING_TIME
        };
        // A short delay is not worth missing the commit that all links share.
        let is_delayed = lines.is_behind_backlog && (lines.is_awaited || backlog_delay > FLUSH_INTERVAL);
        if is_delayed { usual.max(lines.since + backlog_delay) } else { usual }
    }

    /// Adds a write to the next commit.
    pub(crate) fn add(&mut self, write: Write, now: Instant) {
        let group = &mut self.group;
        let deadline = match write {
            Write::Awaited { stored_bytes }
            | Write::Full { stored_bytes, .. }
            | Write::Burst { stored_bytes } => {
                group.stored_bytes += stored_bytes;
                group.large_batches += usize::from(!matches!(write, Write::Awaited { .. }));
                match write {
                    _ if group.stored_bytes >= GROUP_BYTES_MAX
                        || group.large_batches >= GROUP_BATCHES_MAX =>
                    {
                        now
                    }
                    Write::Full { since, .. } => self.join_flush(since),
                    Write::Burst { .. } => now + BURST_DELAY,
                    _ => self.spaced(now),
                }
            }
            Write::Flushed => self.flush_at.unwrap_or(now).clamp(self.spaced(now), now + SEALING_TIME),
            Write::Relayed { weight } => {
                group.relayed += 1;
                group.relayed_weight += weight;
                let is_small = group.relayed < RELAYED_MAX && group.relayed_weight < RELAYED_WEIGHT_MAX;
                if is_small { self.join_flush(now) } else { self.spaced(now) }
            }
            Write::Acks { count, since } if count < GROUP_ACKS_MAX => since + ACK_DELAY,
            Write::Acks { .. } | Write::Blocking => now,
        };
        self.deadline = Some(self.deadline.map_or(deadline, |earlier| earlier.min(deadline)));
    }

    /// When the next commit is due. `None` if nothing is pending.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// Starts a new group, because the spool thread has taken all pending writes.
    pub(crate) fn start_group(&mut self) {
        (self.group, self.deadline) = Default::default();
    }

    /// Records the end of a commit with lines.
    pub(crate) fn committed_lines(&mut self, now: Instant) {
        self.committed_at = Some(now);
    }

    /// The end of the flush interval that contains `since`. Starts an interval if none is running.
    fn join_flush(&mut self, since: Instant) -> Instant {
        let latest = since + self.commit_interval.unwrap_or(FLUSH_INTERVAL).min(FLUSH_INTERVAL);
        // Lines that arrive while the open batches are being sealed belong to the next interval.
        let running = self.flush_at.filter(|&end| since + SEALING_TIME < end);
        latest.min(*self.flush_at.insert(running.unwrap_or(latest)))
    }

    fn spaced(&self, now: Instant) -> Instant {
        self.committed_at.map_or(now, |last| (last + SPACING).clamp(now, now + SPACING))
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
            writes.iter().for_each(|&write| policy.add(write, at(7)));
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
        (0..GROUP_BATCHES_MAX)
            .for_each(|_| policy.add(Write::Full { stored_bytes: 100, since: at(0) }, at(1)));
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
