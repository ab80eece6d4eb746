//! Chooses between the named queue and the private queue of a link. Pure, and independent of time.
//!
//! ```text
//!            a reader replies that it reads the private queue
//!  named  ----------------------------------------------------->  private
//!         <-----------------------------------------------------
//!            the broker refuses this agent, or all of its readers
//! ```
//!
//! Any program may read the named queue, so a message that no reader reports may well have been delivered. Only nodes
//! read the private queue, so there such a message is lost, and is always resent.

use std::collections::BTreeMap;

use spool::LinkMode;

/// The queue of one link, and the facts that decide it.
#[derive(Debug, Default)]
pub(super) struct QueueChoice {
    pub(super) is_private: bool,
    /// Whether the broker's receipt counts as delivery on the named queue. False with `acks: end-to-end`.
    pub(super) counts_receipts: bool,
    /// For each reader, whether it reads the private queue. `None` until it has said so.
    pub(super) readers: BTreeMap<String, Option<bool>>,
    /// The error with which the broker refuses this agent's messages for the private queue.
    pub(super) refusal: Option<String>,
    pub(super) is_reply_queue_refused: bool,
}

impl QueueChoice {
    pub(super) fn mode(&self) -> LinkMode {
        if self.is_private || !self.counts_receipts {
            LinkMode::EndToEnd
        } else if self.is_denied() {
            LinkMode::Denied
        } else {
            LinkMode::Negotiating
        }
    }

    /// Whether something is known to keep the link from the private queue.
    pub(super) fn is_denied(&self) -> bool {
        let has_no_reader = !self.is_offered() && self.readers_without_private_queue().next().is_some();
        self.refusal.is_some() || self.is_reply_queue_refused || has_no_reader
    }

    /// Whether a reader reads the private queue, and its replies can arrive.
    pub(super) fn is_offered(&self) -> bool {
        !self.is_reply_queue_refused && self.readers.values().any(|&reads| reads == Some(true))
    }

    /// Whether the link has to leave the private queue. A silent reader may return, so it keeps the link there.
    pub(super) fn must_leave_private_queue(&self) -> bool {
        let has_no_reader =
            !self.readers.is_empty() && self.readers.values().all(|&reads| reads == Some(false));
        self.refusal.is_some() || has_no_reader || (self.is_reply_queue_refused && self.counts_receipts)
    }

    pub(super) fn readers_without_private_queue(&self) -> impl Iterator<Item = &String> {
        let readers = self.readers.iter().filter(|&(_, &reads)| reads == Some(false));
        readers.map(|(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choice(readers: [Option<bool>; 2]) -> QueueChoice {
        QueueChoice {
            counts_receipts: true,
            readers: ["c1", "c2"].map(String::from).into_iter().zip(readers).collect(),
            ..QueueChoice::default()
        }
    }

    #[test]
    fn one_reader_moves_a_link_to_the_private_queue_and_only_all_move_it_back() {
        for (readers, mode, is_offered, must_leave) in [
            ([None, None], LinkMode::Negotiating, false, false),
            ([Some(true), Some(false)], LinkMode::Negotiating, true, false),
            ([None, Some(false)], LinkMode::Denied, false, false),
            ([Some(false), Some(false)], LinkMode::Denied, false, true),
        ] {
            let choice = choice(readers);
            assert_eq!(
                (choice.mode(), choice.is_offered(), choice.must_leave_private_queue()),
                (mode, is_offered, must_leave),
                "{readers:?}"
            );
        }
    }

    #[test]
    fn a_link_that_never_counts_receipts_stays_without_its_reply_queue() {
        let mut choice = QueueChoice { is_reply_queue_refused: true, ..choice([Some(true); 2]) };
        assert_eq!((choice.mode(), choice.must_leave_private_queue()), (LinkMode::Denied, true));

        choice.counts_receipts = false;
        assert_eq!((choice.mode(), choice.must_leave_private_queue()), (LinkMode::EndToEnd, false));
    }
}
