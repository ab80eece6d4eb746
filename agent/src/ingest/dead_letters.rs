//! Rate-limits dead letters: keeps enough rejected lines to diagnose a problem, but too few to fill a disk. The
//! remaining lines are only counted. Pure: the caller passes the time.

use std::collections::HashMap;
use std::sync::Arc;

use line::{Checked, Input, Sender};

/// The maximum number of dead letters per sender per second.
pub(super) const SENDER_LINES_MAX: usize = 100;
/// The maximum number of dead letters per second across all senders. Also bounds the number of tracked senders.
pub(super) const LINES_MAX: usize = 1000;
/// The maximum dead letter bytes per second.
pub(super) const BYTES_MAX: usize = 1024 * 1024;

/// Counts the dead letters of the current second, for each sender and in total.
#[derive(Debug, Default)]
pub(super) struct DeadLetterLimit {
    /// The second that the counts belong to, since the Unix epoch.
    second: i64,
    lines: usize,
    bytes: usize,
    by_sender: HashMap<(Input, Arc<str>), usize>,
}

impl DeadLetterLimit {
    /// Trims the rejected `lines` to the rate limit, and only counts the excess. `from` sent the lines, and they were
    /// rejected at `now_seconds`.
    pub(super) fn limit(&mut self, from: &Sender, now_seconds: i64, lines: &mut Checked) {
        if lines.refused.is_empty() {
            return;
        }

        if now_seconds != self.second {
            *self = Self { second: now_seconds, ..Self::default() };
        }

        let sender = (from.input, Arc::clone(&from.peer));
        let sender_count = self.by_sender.get(&sender).copied().unwrap_or_default();
        let allowance = (SENDER_LINES_MAX - sender_count).min(LINES_MAX - self.lines);

        let mut kept_count = 0;
        for rejection in lines.refused.iter().take(allowance) {
            if self.bytes + rejection.line.len() > BYTES_MAX {
                break;
            }
            self.bytes += rejection.line.len();
            kept_count += 1;
        }
        lines.keep_refused(kept_count);

        if kept_count > 0 {
            self.lines += kept_count;
            self.by_sender.insert(sender, sender_count + kept_count);
        }
    }
}

#[cfg(test)]
mod tests {
    use line::check;

    use super::*;

    fn sender(peer: &str) -> Sender {
        Sender { input: Input::Udp, peer: peer.into() }
    }

    /// Sends `lines` invalid lines of `bytes` bytes each from `peer`, and returns how many are kept.
    fn kept(limiter: &mut DeadLetterLimit, peer: &str, second: i64, lines: usize, bytes: usize) -> usize {
        let mut checked = Checked::default();
        check(format!("{}\n", "x".repeat(bytes)).repeat(lines).as_bytes(), 0, &mut checked);

        limiter.limit(&sender(peer), second, &mut checked);
        assert_eq!(checked.refused_count(), lines as u64, "every line is kept or counted");
        checked.refused.len()
    }

    #[test]
    fn dead_letters_of_a_sender_are_limited_per_second() {
        let mut limiter = DeadLetterLimit::default();
        assert_eq!(kept(&mut limiter, "a", 1, 60, 10), 60);
        assert_eq!(kept(&mut limiter, "a", 1, 60, 10), SENDER_LINES_MAX - 60);
        assert_eq!(kept(&mut limiter, "a", 1, 60, 10), 0);
        assert_eq!(kept(&mut limiter, "b", 1, 60, 10), 60, "another sender has its own limit");
        assert_eq!(kept(&mut limiter, "a", 2, 60, 10), 60, "a new second");
        assert_eq!(kept(&mut limiter, "a", 1, 60, 10), 60, "a clock that was set back");
    }

    #[test]
    fn each_input_of_a_sender_has_its_own_limit() {
        let mut limiter = DeadLetterLimit::default();
        assert_eq!(kept(&mut limiter, "a", 1, 100, 10), 100);

        let mut checked = Checked::default();
        check(b"x\n", 0, &mut checked);
        limiter.limit(&Sender { input: Input::Stomp, peer: "a".into() }, 1, &mut checked);
        assert_eq!(checked.refused.len(), 1);
    }

    #[test]
    fn all_senders_share_a_limit_that_also_bounds_the_list_of_senders() {
        let mut limiter = DeadLetterLimit::default();
        let total: usize = (0..5000).map(|peer| kept(&mut limiter, &peer.to_string(), 1, 1, 10)).sum();
        assert_eq!(total, LINES_MAX);
        assert_eq!(limiter.by_sender.len(), LINES_MAX);
    }

    #[test]
    fn bytes_are_limited() {
        let mut limiter = DeadLetterLimit::default();
        let total: usize = (0..10).map(|peer| kept(&mut limiter, &peer.to_string(), 1, 100, 4096)).sum();
        assert_eq!(total, BYTES_MAX / 4096);
    }
}
