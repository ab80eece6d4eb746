//! Work that is queued outside the spool thread's inbox, so that it does not wake the thread each time.
//!
//! - An ack is the next hop's response to a lease. There are never more acks than leases.
//! - A send sequence number is queued before its ack, so no transaction deletes a batch without recording that number.
//! - A lease request wakes the thread only if a batch is already waiting. Otherwise the next commit serves it. Each
//!   source has at most one request.
//! - Senders without backpressure, such as UDP, lose metrics while the spool is full. These losses are collected here
//!   because they have no transaction of their own, and a full disk may have no space for one.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use forwarder::Lane;
use forwarder::wire::SendSeq;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::backlog::LinkLeases;
use crate::commit_policy::CommitPolicy;
use crate::ids::{BatchRowId, LinkIndex};
use crate::tables::losses::InputLoss;
use crate::{DeliveryOutcome, DropReason};

/// The outcome of a lease. The link is resolved to its index only inside a transaction, because a reload changes link
/// indices.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FinishedLease<Link = Arc<LinkLeases>> {
    pub(super) link: Link,
    pub(super) rows: RangeInclusive<BatchRowId>,
    pub(super) outcome: DeliveryOutcome,
}

/// A request to read batches ahead in one lane of a link. The reply signals completion.
#[derive(Debug)]
pub(super) struct ReadAheadRequest {
    pub(super) link: Arc<LinkLeases>,
    pub(super) lane: Lane,
    pub(super) reply: oneshot::Sender<()>,
}

/// Work that the spool thread has not picked up yet.
#[derive(Debug, Default)]
pub(super) struct PendingSpoolWork {
    /// Decides when the pending work is committed.
    pub(super) commit_policy: Mutex<CommitPolicy>,
    /// The acks, and when the first of them arrived.
    acks: Mutex<Option<(Vec<FinishedLease>, Instant)>>,
    /// Notified when a lease request is made or served.
    pub(super) lease_activity: Notify,
    /// Send sequence numbers that a broker has confirmed, each with its queue.
    pub(super) send_seqs: Mutex<Vec<(Arc<str>, SendSeq)>>,
    pub(super) lease_requests: Mutex<Vec<ReadAheadRequest>>,
    losses: Mutex<BTreeMap<DropReason, InputLoss>>,
}

impl PendingSpoolWork {
    /// Adds an ack. Returns how many there are.
    pub(super) fn add_ack(&self, ack: FinishedLease) -> usize {
        let mut guard = self.acks.lock();
        let (acks, _) = guard.get_or_insert_with(|| (Vec::new(), Instant::now()));
        acks.push(ack);
        acks.len()
    }

    pub(super) fn take_acks(&self) -> Option<(Vec<FinishedLease>, Instant)> {
        self.acks.lock().take()
    }

    /// Whether a source is waiting for batches in `lane` of `link`.
    pub(super) fn has_lease_request(&self, link: &Arc<LinkLeases>, lane: Lane) -> bool {
        self.lease_requests.lock().iter().any(|request| {
            Arc::ptr_eq(&request.link, link) && request.lane == lane && !request.reply.is_closed()
        })
    }

    /// Removes and returns the requests that `is_due` selects. Discards cancelled requests.
    pub(super) fn take_lease_requests(
        &self,
        is_due: impl Fn(&ReadAheadRequest) -> bool,
    ) -> Vec<ReadAheadRequest> {
        let mut requests = self.lease_requests.lock();
        requests.retain(|request| !request.reply.is_closed());
        requests.extract_if(.., |request| is_due(request)).collect()
    }

    pub(super) fn add_loss(&self, loss: InputLoss) {
        if loss.lines == 0 {
            return;
        }

        let mut losses = self.losses.lock();
        let total = losses.entry(loss.reason).or_insert(InputLoss { lines: 0, ..loss });
        total.lines += loss.lines;
        total.arrived_at = total.arrived_at.union(loss.arrived_at);
    }

    pub(super) fn take_losses(&self) -> Vec<InputLoss> {
        std::mem::take(&mut *self.losses.lock()).into_values().collect()
    }
}

/// Coalesces acks that have the same outcome and adjacent rows.
pub(super) fn coalesce_acks(mut acks: Vec<FinishedLease<LinkIndex>>) -> Vec<FinishedLease<LinkIndex>> {
    acks.sort_unstable_by_key(|ack| (ack.link, *ack.rows.start()));

    acks.dedup_by(|ack, previous| {
        let is_adjacent = ack.link == previous.link && *ack.rows.start() == previous.rows.end().next();
        let can_merge = is_adjacent && ack.outcome == previous.outcome;
        if can_merge {
            previous.rows = *previous.rows.start()..=*ack.rows.end();
        }
        can_merge
    });
    acks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::row_ids;

    #[test]
    fn equal_outcomes_of_consecutive_leases_are_coalesced() {
        let delivered = |link, rows| FinishedLease {
            link: LinkIndex(link),
            rows: row_ids(rows),
            outcome: DeliveryOutcome::Delivered,
        };
        let aside = |rows| FinishedLease {
            link: LinkIndex::FIRST,
            rows: row_ids(rows),
            outcome: DeliveryOutcome::SetAside("bad".to_owned()),
        };
        let acks = vec![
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
        assert_eq!(coalesce_acks(acks), expected);
    }
}
