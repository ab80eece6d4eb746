//! Moves the delivery of a batch between states and links.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{SameEpochDeliveries, SpoolTransaction};
use crate::BatchTotals;
use crate::backlog::SpoolLink;
use crate::ids::BatchDeliveryState::{self, Held, Queued};
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::deliveries::{self, DeliverySeqAndTotals};
use crate::tables::names::OriginEpoch;
use crate::tables::tally::TallyAccount;

impl SpoolTransaction<'_> {
    /// Queues batch `id` for `link`, and counts it as accepted.
    pub(super) fn add_to_backlog(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        origin: &Arc<str>,
        amount: BatchTotals,
    ) -> Result<(), rusqlite::Error> {
        let set_aside_reason = None;
        deliveries::insert_delivery(self.tx, link, Queued, id, set_aside_reason)?;
        self.tallies.add(link, origin, TallyAccount::Accepted, amount);
        self.tallies.add(link, origin, TallyAccount::Backlog, amount);
        Ok(())
    }

    /// Removes the held or unacknowledged delivery of batch `id`. Returns `None` if `link` does not have it in `state`.
    /// The caller must then call [`Self::delete_unreferenced`] or requeue the batch.
    pub(super) fn remove_held_or_unacked(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        let delivery = self.find_delivery(link, state, id)?;
        if let Some(SameEpochDeliveries { origin, amount, .. }) = &delivery {
            self.tallies.add(
                link,
                origin,
                TallyAccount::from_state(state),
                BatchTotals::default().minus(*amount),
            );
        }

        deliveries::delete_delivery(self.tx, link, state, id)?;
        Ok(delivery)
    }

    /// The delivery of batch `id`, if `link` has it in `state`.
    pub(super) fn find_delivery(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        Ok(self.deliveries_by_epoch(link, state, &(id..=id))?.pop())
    }

    /// A link's deliveries in `state` within a row range. Consecutive deliveries with the same identity are summed.
    pub(super) fn deliveries_by_epoch(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
    ) -> Result<Vec<SameEpochDeliveries>, rusqlite::Error> {
        let mut groups: Vec<SameEpochDeliveries> = Vec::new();
        deliveries::visit_deliveries(self.tx, link, state, rows, |delivery| {
            let DeliverySeqAndTotals { identity, seq, first_accepted_at, amount } = delivery;
            if let Some(group) = groups.last_mut()
                && group.identity == identity
            {
                group.amount = group.amount.plus(amount);
                group.seqs.push(seq);
                group.first_accepted_at = group.first_accepted_at.min(first_accepted_at);
            } else {
                let OriginEpoch { origin, epoch } =
                    self.table_cache.names.look_up_identity(self.tx, identity)?;
                groups.push(SameEpochDeliveries {
                    identity,
                    origin,
                    epoch,
                    seqs: vec![seq],
                    first_accepted_at,
                    amount,
                });
            }
            Ok(())
        })?;
        Ok(groups)
    }

    /// Moves batch `id`, which is in `state`, from `from` to the backlog of `to`. The tallies change as if the new link
    /// had accepted it. If the new link already has the batch, its state there does not change. A batch that is in
    /// flight on the old link may be delivered over both.
    pub(crate) fn move_delivery(
        &mut self,
        from: LinkRowId,
        to: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<(), rusqlite::Error> {
        let Some(SameEpochDeliveries { origin, amount, .. }) = self.withdraw_delivery(from, state, id)?
        else {
            return Ok(());
        };
        tracing::debug!(batch = %id, link = self.link_name(from), to = self.link_name(to), "batch moved");

        if !deliveries::is_undelivered(self.tx, to, id)? {
            self.remove_held_or_unacked(to, Held, id)?;
            self.add_to_backlog(to, id, &origin, amount)?;
        }
        Ok(())
    }

    /// Removes batch `id`, which is in `state`, from `link`, as if the link had never accepted it.
    pub(super) fn withdraw_delivery(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<Option<SameEpochDeliveries>, rusqlite::Error> {
        self.effects.batches_to_cache = None;
        let Some(delivery) = self.find_delivery(link, state, id)? else {
            return Ok(None);
        };

        self.try_prevent_send(link, id);
        deliveries::delete_delivery(self.tx, link, state, id)?;

        for account in [TallyAccount::Accepted, TallyAccount::from_state(state)] {
            self.tallies
                .add(link, &delivery.origin, account, BatchTotals::default().minus(delivery.amount));
        }
        Ok(Some(delivery))
    }

    /// Prevents `link` from sending batch `id`, even from memory. Returns false if it is already in flight.
    pub(super) fn try_prevent_send(&self, link: LinkRowId, id: BatchRowId) -> bool {
        match SpoolLink::index_of(self.links, link) {
            Some(index) => self.links[index].leases.try_recall(id),
            // A link that is no longer in the topology sends nothing.
            None => true,
        }
    }
}
