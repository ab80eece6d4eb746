//! Rate-limits dead letters: keeps enough rejected lines to diagnose a problem, but too few to fill a disk. The
//! remaining lines are only counted. Pure: the caller passes the time.

use std::collections::HashMap;
use std::sync::Arc;

use line::{InputKind, LineSenderIdentity, ValidatedLines};

/// The maximum number of dead letters per sender per second.
pub(super) const MAX_SENDER_LINES_PER_SECOND: usize = 100;
/// The maximum number of dead letters per second across all senders. Also bounds the number of tracked senders.
pub(super) const MAX_LINES_PER_SECOND: usize = 1000;
/// The maximum dead letter bytes per second.
pub(super) const MAX_BYTES_PER_SECOND: usize = 1024 * 1024;

/// Counts the dead letters of the current second, for each sender and in total.
#[derive(Debug, Default)]
pub(super) struct DeadLetterRateLimiter {
    /// The second that the counts belong to, since the Unix epoch.
    second: i64,
    lines: usize,
    bytes: usize,
    lines_by_sender: HashMap<(InputKind, Arc<str>), usize>,
}

impl DeadLetterRateLimiter {
    /// Trims the rejected `lines` to the rate limit, and only counts the excess. `from` sent the lines, and they were
    /// rejected at `now_seconds`.
    pub(super) fn trim_to_limit(
        &mut self,
        from: &LineSenderIdentity,
        now_seconds: i64,
        lines: &mut ValidatedLines,
    ) {
        if lines.rejected.is_empty() {
            return;
        }

        if now_seconds != self.second {
            *self = Self { second: now_seconds, ..Self::default() };
        }

        let sender = (from.input, Arc::clone(&from.peer));
        let sender_count = self.lines_by_sender.get(&sender).copied().unwrap_or_default();
        let allowance = (MAX_SENDER_LINES_PER_SECOND - sender_count).min(MAX_LINES_PER_SECOND - self.lines);

        let mut kept_count = 0;
        for rejection in lines.rejected.iter().take(allowance) {
            if self.bytes + rejection.line.len() > MAX_BYTES_PER_SECOND {
                break;
            }
            self.bytes += rejection.line.len();
            kept_count += 1;
        }
        lines.truncate_rejected(kept_count);

        if kept_count > 0 {
            self.lines += kept_count;
            self.lines_by_sender.insert(sender, sender_count + kept_count);
        }
    }
}

#[cfg(test)]
mod tests {
    use line::validate_lines;

    use super::*;

    fn sender(peer: &str) -> LineSenderIdentity {
        LineSenderIdentity { input: InputKind::Udp, peer: peer.into() }
    }

    /// Sends `lines` invalid lines of `bytes` bytes each from `peer`, and returns how many are kept.
    fn send_invalid_lines(
        limiter: &mut DeadLetterRateLimiter,
        peer: &str,
        second: i64,
        lines: usize,
        bytes: usize,
    ) -> usize {
        let mut validated_lines = ValidatedLines::default();
        validate_lines(format!("{}\n", "x".repeat(bytes)).repeat(lines).as_bytes(), 0, &mut validated_lines);

        limiter.trim_to_limit(&sender(peer), second, &mut validated_lines);
        assert_eq!(validated_lines.rejected_count(), lines as u64, "every line is kept or counted");
        validated_lines.rejected.len()
    }

    #[test]
    fn dead_letters_of_a_sender_are_limited_per_second() {
        let mut limiter = DeadLetterRateLimiter::default();
        assert_eq!(send_invalid_lines(&mut limiter, "a", 1, 60, 10), 60);
        assert_eq!(send_invalid_lines(&mut limiter, "a", 1, 60, 10), MAX_SENDER_LINES_PER_SECOND - 60);
        assert_eq!(send_invalid_lines(&mut limiter, "a", 1, 60, 10), 0);
        assert_eq!(send_invalid_lines(&mut limiter, "b", 1, 60, 10), 60, "another sender has its own limit");
        assert_eq!(send_invalid_lines(&mut limiter, "a", 2, 60, 10), 60, "a new second");
        assert_eq!(send_invalid_lines(&mut limiter, "a", 1, 60, 10), 60, "a clock that was set back");
    }

    #[test]
    fn each_input_of_a_sender_has_its_own_limit() {
        let mut limiter = DeadLetterRateLimiter::default();
        assert_eq!(send_invalid_lines(&mut limiter, "a", 1, 100, 10), 100);

        let mut validated_lines = ValidatedLines::default();
        validate_lines(b"x\n", 0, &mut validated_lines);
        limiter.trim_to_limit(
            &LineSenderIdentity { input: InputKind::Stomp, peer: "a".into() },
            1,
            &mut validated_lines,
        );
        assert_eq!(validated_lines.rejected.len(), 1);
    }

    #[test]
    fn all_senders_share_a_limit_that_also_bounds_the_list_of_senders() {
        let mut limiter = DeadLetterRateLimiter::default();
        let total: usize = (0..5000)
            .map(|peer| send_invalid_lines(&mut limiter, &peer.to_string(), 1, 1, 10))
            .sum();
        assert_eq!(total, MAX_LINES_PER_SECOND);
        assert_eq!(limiter.lines_by_sender.len(), MAX_LINES_PER_SECOND);
    }

    #[test]
    fn bytes_are_limited() {
        let mut limiter = DeadLetterRateLimiter::default();
        let total: usize = (0..10)
            .map(|peer| send_invalid_lines(&mut limiter, &peer.to_string(), 1, 100, 4096))
            .sum();
        assert_eq!(total, MAX_BYTES_PER_SECOND / 4096);
    }
}
