//! Coalesces the reads of a connection to save wake-ups. Pure: the caller passes the time.
//!
//! collectd sends a report in a dozen small writes, and a wake-up costs more than processing one write. The lines would
//! wait for the next group commit anyway, so they stay in the socket buffer. While a session delays its reads, the
//! kernel wakes it only for a large amount of data or at the end of the stream.

use std::time::Duration;

use tokio::time::Instant;

/// The number of buffered bytes that wakes a delayed session.
pub(super) const WAKE_THRESHOLD_BYTES: usize = 16 * 1024;
/// A read of at least this size suggests that the sender flushed a full buffer and more data will follow.
const MIN_FULL_WRITE_BYTES: usize = 1024;
/// A read delay ends this long before the flush deadline, so that its lines join the group commit even on a busy host.
const FLUSH_DEADLINE_MARGIN: Duration = Duration::from_millis(20);

/// Tracks the write pattern of one connection.
#[derive(Debug, Default)]
pub(super) struct SocketReadCoalescer {
    /// The flush deadline at the time of the last read.
    last_flush_deadline: Option<Instant>,
    /// Whether the client has sent a line without a timestamp. Such lines are timestamped when they are read, so reads
    /// must not be delayed.
    pub(super) has_default_timestamp: bool,
}

impl SocketReadCoalescer {
    /// Records a read of `bytes` bytes. If more data is likely in this flush interval, returns when the read delay
    /// should end.
    pub(super) fn schedule_next_read(
        &mut self,
        bytes: usize,
        now: Instant,
        flush_deadline: Instant,
    ) -> Option<Instant> {
        let is_same_interval = self.last_flush_deadline == Some(flush_deadline);
        self.last_flush_deadline = Some(flush_deadline);

        let expects_more_data = is_same_interval || bytes >= MIN_FULL_WRITE_BYTES;
        if !expects_more_data || self.has_default_timestamp {
            return None;
        }

        // A sender at full speed would wake the session anyway.
        let is_full_speed = bytes >= WAKE_THRESHOLD_BYTES;
        if is_full_speed || now + FLUSH_DEADLINE_MARGIN >= flush_deadline {
            return None;
        }

        Some(flush_deadline - FLUSH_DEADLINE_MARGIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_in_small_writes_is_delayed() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut read_delay = SocketReadCoalescer::default();

        assert_eq!(read_delay.schedule_next_read(80, at(0), at(250)), None, "a lone line");
        assert_eq!(read_delay.schedule_next_read(80, at(1), at(250)), Some(at(230)), "a second line");
        assert_eq!(read_delay.schedule_next_read(80, at(231), at(250)), None, "the end of the read delay");
        assert_eq!(
            read_delay.schedule_next_read(1428, at(1000), at(1250)),
            Some(at(1230)),
            "a collectd write"
        );
        assert_eq!(read_delay.schedule_next_read(60_000, at(2000), at(2250)), None, "full speed");
    }
}
