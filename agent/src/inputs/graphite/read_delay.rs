//! Coalesces the reads of a connection to save wake-ups. Pure: the caller passes the time.
//!
//! collectd sends a report in a dozen small writes, and a wake-up costs more than processing one write. The lines would
//! wait for the next group commit anyway, so they stay in the socket buffer. While a session delays its reads, the kernel
//! wakes it only for a large amount of data or at the end of the stream.

use std::time::Duration;

use tokio::time::Instant;

/// The number of buffered bytes that wakes a delayed session.
pub(super) const WAKING_BYTES: usize = 16 * 1024;
/// A read of at least this size suggests that the sender flushed a full buffer and more data will follow.
const PIECE_BYTES: usize = 1024;
/// A read delay ends this long before the flush deadline, so that its lines join the group commit even on a busy host.
const BEFORE_THE_END: Duration = Duration::from_millis(20);

/// Tracks the write pattern of one connection.
#[derive(Debug, Default)]
pub(super) struct ReadDelay {
    /// The flush deadline at the time of the last read.
    round: Option<Instant>,
    /// Whether the client has sent a line without a timestamp. Such lines are timestamped when they are read, so reads
    /// must not be delayed.
    pub(super) has_timeless: bool,
}

impl ReadDelay {
    /// Records a read of `bytes` bytes. If more data is likely in this flush interval, returns when the read delay should
    /// end.
    pub(super) fn after(&mut self, bytes: usize, now: Instant, flush_deadline: Instant) -> Option<Instant> {
        let is_same_interval = self.round == Some(flush_deadline);
        self.round = Some(flush_deadline);

        let expects_more_data = is_same_interval || bytes >= PIECE_BYTES;
        if !expects_more_data || self.has_timeless {
            return None;
        }

        // A sender at full speed would wake the session anyway.
        let is_full_speed = bytes >= WAKING_BYTES;
        if is_full_speed || now + BEFORE_THE_END >= flush_deadline {
            return None;
        }

        Some(flush_deadline - BEFORE_THE_END)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_report_in_small_pieces_is_delayed() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut read_delay = ReadDelay::default();

        assert_eq!(read_delay.after(80, at(0), at(250)), None, "a lone line");
        assert_eq!(read_delay.after(80, at(1), at(250)), Some(at(230)), "a second line");
        assert_eq!(read_delay.after(80, at(231), at(250)), None, "the end of the read delay");
        assert_eq!(read_delay.after(1428, at(1000), at(1250)), Some(at(1230)), "a collectd write");
        assert_eq!(read_delay.after(60_000, at(2000), at(2250)), None, "full speed");
    }
}
