//! The timeouts that depend on each other. Each section starts with its independent values, and derives the rest.
//!
//! Nodes of different releases work together, so a longer interval needs a release that tolerates it first.

use std::time::Duration;

use forwarder::LATE_AGE;
use spool::INITIAL_GRACE_PERIOD;

// Common bounds

/// The interval of periodic work.
pub(crate) const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which the state files are saved. After a crash, they are up to this much out of date.
pub const SAVE_INTERVAL: Duration = Duration::from_secs(60);
/// How long an ACK waits for the spool. A hung disk must not stop a consumer.
pub(crate) const DISK_TIMEOUT: Duration = Duration::from_secs(2);
/// A periodic message may arrive this much later than its interval suggests.
const TRANSIT_MARGIN: Duration = Duration::from_secs(5);
/// A receipt may be recorded this much later than the database has read the batch.
pub(crate) const MAX_RECEIPT_DELAY: Duration = Duration::from_secs(5);
/// The usual time within which a line is committed when no producer is waiting for a receipt.
pub(crate) const TYPICAL_COMMIT_DELAY: Duration = Duration::from_secs(1);
/// The status shows an unverified range for this long. That period is unverified if a state file is unreadable.
pub(crate) const UNVERIFIED_DISPLAY_DURATION: Duration = Duration::from_secs(24 * 3600);

// Watermarks

/// The update interval. Each node on the path adds up to this much watermark lag.
pub const WATERMARK_UPDATE_INTERVAL: Duration = Duration::from_secs(10);

/// A watermark trails the metrics by one update at each of up to three nodes.
const MAX_WATERMARK_LAG: Duration = times(3, WATERMARK_UPDATE_INTERVAL);
/// A watermark of this age is late.
pub const LATE_THRESHOLD: Duration = sum(LATE_AGE, MAX_WATERMARK_LAG);
/// A feed whose watermarks are this old has missed several updates, and can make this node's watermark late.
pub const FEED_LAG_THRESHOLD: Duration = half(LATE_THRESHOLD);
/// A reader requests more watermarks after this long without one. Competing consumers share the queue, so the agent's
/// watermarks may all have gone to other readers.
pub(crate) const WATERMARK_TIMEOUT: Duration = two_missed(WATERMARK_UPDATE_INTERVAL);
/// After this long, the readers have received a watermark and saved it.
pub(crate) const ESTABLISHMENT_DELAY: Duration = sum(MAX_WATERMARK_LAG, SAVE_INTERVAL);
/// Even a site that sends continuously can seem silent for this long, because Graphite confirms many batches at once.
pub(crate) const MIN_PATIENCE: Duration = times(2, MAX_RECEIPT_DELAY);

// Replies

/// The interval between replies while an agent's backlog is waiting for them. A blocked link checks its window as often.
pub(crate) const URGENT_REPLY_INTERVAL: Duration = Duration::from_millis(250);
/// The interval while there is anything else to report.
pub(crate) const REPLY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between empty replies, which show that a reader can acknowledge.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A reader that is running replies within this time.
pub(crate) const FIRST_REPLY_DELAY: Duration = sum(REPLY_INTERVAL, TICK_INTERVAL);
/// How long a reply waits for the spool's records. A hung disk must not stop the replies.
pub(crate) const LOOKUP_TIMEOUT: Duration = half(REPLY_INTERVAL);
/// The interval at which an acknowledgement is repeated, in case its reply was lost.
pub(crate) const REPEAT_INTERVAL: Duration = times(2, REPLY_INTERVAL);
/// A reader must reconnect and repeat its acknowledgements before the agent resends the batches.
pub(crate) const MAX_RECONNECT_DELAY: Duration =
    INITIAL_GRACE_PERIOD.saturating_sub(sum(REPEAT_INTERVAL, REPLY_INTERVAL));
/// A reader counts as silent after this long without a reply.
pub(crate) const READER_SILENCE_TIMEOUT: Duration = two_missed(KEEPALIVE_INTERVAL);
/// A subscription is renewed after this long without a reply. Its queue may have been deleted without notice.
pub(crate) const RESUBSCRIBE_TIMEOUT: Duration = times(2, READER_SILENCE_TIMEOUT);

// The broker's receipts for replies

/// Replies request a receipt once the last receipt is this old. The receipts detect a broker that accepts no replies.
pub(crate) const RECEIPT_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout for the broker's response to a SUBSCRIBE or SEND.
pub(crate) const BROKER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A session fails after this long without a receipt, because a broker may send heartbeats but accept no messages.
pub(crate) const RECEIPT_TIMEOUT: Duration = times(2, BROKER_RESPONSE_TIMEOUT);
/// A broker with a resource alarm confirms the first messages of each session, so recovery takes receipts for this long.
pub(crate) const MIN_RECOVERY_TIME: Duration = two_missed(RECEIPT_INTERVAL);

// The window of unacknowledged messages

/// The backlog may add this much queueing to the latency of a path.
pub(crate) const MIN_QUEUEING_DELAY: Duration = Duration::from_secs(1);
/// The target time from the broker's receipt to the acknowledgement. It is above the backlog's, which yields first.
pub(crate) const FRESH_TARGET_LATENCY: Duration = Duration::from_secs(10);

/// The same target for the backlog. Fresh metrics wait this long behind it.
pub(crate) const BACKLOG_TARGET_LATENCY: Duration = sum(REPLY_INTERVAL, MIN_QUEUEING_DELAY);
/// The readers have stalled if a message has waited this long and they have acknowledged nothing in that time.
pub(crate) const READER_STALL_TIMEOUT: Duration = times(2, BACKLOG_TARGET_LATENCY);
/// The same timeout for the fresh lane. It outlasts the consumers' reconnection after a restart of Graphite, because fresh
/// metrics that waited for that would end up in the backlog.
pub(crate) const FRESH_STALL_TIMEOUT: Duration = sum(FRESH_TARGET_LATENCY, MAX_RECEIPT_DELAY);

// The reports of carbon and its relays

/// The default interval of their reports.
pub(crate) const CARBON_REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// A metric may wait this long in carbon's cache. That is also the default `replay_window`.
pub const MAX_TIME_IN_CACHE: Duration = topology::model::DEFAULT_REPLAY_WINDOW;

/// An event is counted in the next report, whose timestamp whisper rounds.
pub(crate) const COUNTER_DELAY: Duration = times(2, CARBON_REPORT_INTERVAL);
/// The next report of a running program is visible after this long. Longer intervals extend this.
pub const MAX_REPORT_DELAY: Duration = sum(COUNTER_DELAY, CARBON_REPORT_INTERVAL);
/// A replay that the counters should confirm counts as delivered after this long without them.
pub(crate) const MAX_REPORT_WAIT: Duration = sum(COUNTER_DELAY, MAX_REPORT_DELAY);
/// The times that two polls compute for one report differ by less than this.
pub(crate) const REPORT_TIME_JITTER: Duration = half(MAX_REPORT_DELAY);
/// A cache that stays above its target for this long has a higher usual size. Its replays would otherwise never start.
pub(crate) const MAX_TIME_ABOVE_TARGET: Duration = times(3, MAX_TIME_IN_CACHE);

// Peers and their clocks

/// The interval of a node's self-metrics. Even an idle agent therefore sends a frame this often.
pub const SELF_METRICS_INTERVAL: Duration = Duration::from_secs(60);
/// A smaller difference between two readings of one clock is no step: tasks may use their readings out of order.
pub(crate) const MIN_CLOCK_STEP: Duration = Duration::from_secs(2);
/// A smaller offset between two clocks may be transit delay, and is neither corrected nor reported.
pub const MIN_CORRECTED_SKEW: Duration = Duration::from_secs(30);
/// A message over a slow link is not delayed for longer than this.
pub(crate) const MAX_CLOCK_UNCERTAINTY: Duration = Duration::from_secs(120);

/// A peer is silent if it sends nothing for this long.
pub const PEER_SILENCE_TIMEOUT: Duration = times(3, SELF_METRICS_INTERVAL);
/// If only seemingly stale reports arrive for this long, the peer's clock must have been set back.
pub(crate) const STALE_REPORT_TIMEOUT: Duration = half(PEER_SILENCE_TIMEOUT);
/// After a frame arrives on time, its broker is assumed to have no delay until the next frame is overdue.
pub(crate) const PROMPT_BROKER_WINDOW: Duration = sum(SELF_METRICS_INTERVAL, MIN_CORRECTED_SKEW);
/// The estimate of a clock covers two periods of at least this length, so that it includes a frame of an idle agent.
pub(crate) const SAMPLING_PERIOD: Duration = half(PROMPT_BROKER_WINDOW);

/// The time after which two periodic messages in a row have gone missing.
const fn two_missed(interval: Duration) -> Duration {
    sum(times(2, interval), TRANSIT_MARGIN)
}

const fn sum(first: Duration, second: Duration) -> Duration {
    first.saturating_add(second)
}

const fn times(factor: u32, duration: Duration) -> Duration {
    duration.saturating_mul(factor)
}

const fn half(duration: Duration) -> Duration {
    Duration::from_nanos_u128(duration.as_nanos() / 2)
}
