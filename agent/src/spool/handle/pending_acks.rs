//! Acks that wait until the spool thread writes them. An ack is the next hop's verdict on a lease.

use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::spool::Verdict;
use crate::spool::leases::LinkLeases;

/// At this number, the spool thread writes the acks together with the next lines. Nobody waits for an ack,
/// and so many at once cost little more than one.
pub(super) const ACKS_WITH_LINES: usize = 16;
/// At this number, the spool thread writes the acks even if no lines come.
pub(super) const ACKS_ALONE_MAX: usize = 128;

/// An ack: the link, the rows of the lease, and the verdict. Only a transaction names the link by its number, because a
/// reload changes that.
pub(super) type Ack<Link = Arc<LinkLeases>> = (Link, RangeInclusive<i64>, Verdict);

/// Acks that the spool thread has not taken yet. There are never more of them than leases.
#[derive(Debug, Default)]
pub(super) struct PendingAcks(Mutex<Vec<Ack>>);

impl PendingAcks {
    /// Adds an ack. Returns how many there are.
    pub(super) fn add(&self, settle: Ack) -> usize {
        let mut pending_acks = self.0.lock();
        pending_acks.push(settle);
        pending_acks.len()
    }

    pub(super) fn take(&self) -> Vec<Ack> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// Joins acks that have the same verdict and whose leases follow each other.
pub(super) fn joined(mut pending_acks: Vec<Ack<usize>>) -> Vec<Ack<usize>> {
    pending_acks.sort_unstable_by_key(|(link, rows, _)| (*link, *rows.start()));
    pending_acks.dedup_by(|(link, rows, verdict), (last_link, last_rows, last_verdict)| {
        let follows = link == last_link && *rows.start() == last_rows.end() + 1 && verdict == last_verdict;
        if follows {
            *last_rows = *last_rows.start()..=*rows.end();
        }
        follows
    });
    pending_acks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_verdicts_on_consecutive_leases_are_joined() {
        let delivered = |link, rows| (link, rows, Verdict::Delivered);
        let aside = |rows| (0, rows, Verdict::SetAside("bad".to_owned()));
        let pending_acks = vec![
            delivered(0, 4..=4),
            delivered(1, 1..=1),
            delivered(0, 1..=3),
            delivered(1, 3..=3),
            aside(5..=5),
            delivered(0, 6..=6),
            delivered(0, 7..=8),
        ];
        let expected = [
            delivered(0, 1..=4),
            aside(5..=5),
            delivered(0, 6..=8),
            delivered(1, 1..=1),
            delivered(1, 3..=3),
        ];
        assert_eq!(joined(pending_acks), expected);
    }
}
