//! Writes the outcome of unacknowledged messages: their batches are delivered or queued again, and their tombstones are
//! cleared or become losses.

use std::sync::Arc;

use forwarder::WallTime;
use forwarder::wire::SendSeq;

use super::{SameEpochDeliveries, SpoolTransaction};
use crate::backlog::SpoolLink;
use crate::ids::BatchDeliveryState::Unacknowledged;
use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::losses::{self, InputLoss};
use crate::tables::tally::TallyAccount;
use crate::tables::{evicted, links, unacknowledged};
use crate::unacked::ResentBatch;
use crate::unacked::ledger::{AckWaitOutcome, EndToEndAckDecision};
use crate::{BatchTotals, DeletedUnackedMetrics, DropReason, SpoolLinkConfig};

impl<'a> SpoolTransaction<'a> {
    /// Writes the next `decisions` of the ledgers. Skips batches that a command has requeued in the meantime.
    pub(crate) fn apply_ack_decisions(
        &mut self,
        decisions: &[(LinkRowId, EndToEndAckDecision)],
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let mut delivered_ids = Vec::new();
        for &(link, ref decision) in decisions {
            let outcome = decision.outcome;

            for batch in unacknowledged::find_by_send_seq(self.tx, link, &decision.rows, decision.send_seq)? {
                tracing::debug!(batch = %batch.id, link = self.link_name(link), ?outcome, "no longer awaiting an acknowledgement");
                if outcome == AckWaitOutcome::Acknowledged {
                    self.hold_or_remove_acked(link, batch.id, now)?;
                    delivered_ids.push(batch.id);
                } else {
                    let lines = self.requeue_sent_batch(link, batch.id)?;
                    let is_repeated = batch.resends > 0;
                    self.effects.unacked_changes.resent.push(ResentBatch {
                        link,
                        lines,
                        is_repeated,
                        resent_at: now,
                    });
                }
            }

            self.resolve_tombstones(link, decision, now)?;
        }
        self.effects.unacked_changes.decision_count = decisions.len();

        delivered_ids.sort_unstable();
        delivered_ids.dedup();
        self.delete_unreferenced(&delivered_ids)
    }

    /// Holds or removes an acknowledged delivery. A removed link holds it, and its stored `hold` decides for how long.
    fn hold_or_remove_acked(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let is_hold_off = self.link_config(link).is_some_and(|config| config.hold.is_none());
        if is_hold_off && !self.is_needed_for_correction(link, &(id..=id))? {
            self.remove_held_or_unacked(link, Unacknowledged, id)?;
            return links::advance_replay_horizon(self.tx, link, now);
        }

        for SameEpochDeliveries { origin, amount, .. } in
            self.deliveries_by_epoch(link, Unacknowledged, &(id..=id))?
        {
            self.tallies
                .transfer(link, &origin, TallyAccount::Unacknowledged, TallyAccount::Held, amount);
        }
        unacknowledged::mark_held(self.tx, link, id, now)
    }

    /// Leaves it to the readers to verify the `messages` of provisional batches.
    pub(crate) fn hand_over_to_readers(
        &mut self,
        messages: &[(LinkRowId, SendSeq)],
    ) -> Result<(), rusqlite::Error> {
        for &(link, send_seq) in messages {
            if let Some(SpoolLinkConfig { broker_queue: Some(queue), .. }) = self.link_config(link) {
                self.record_confirmed_send_seq(queue, send_seq);
            }
        }
        unacknowledged::forget_provisional_messages(self.tx)
    }

    /// Queues batch `id` again if it is unacknowledged, and returns its line count. It keeps its sequence number, so that a
    /// reader that already has it can skip it.
    pub(crate) fn requeue_sent_batch(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
    ) -> Result<i64, rusqlite::Error> {
        let Some(SameEpochDeliveries { origin, amount, .. }) =
            self.find_delivery(link, Unacknowledged, id)?
        else {
            return Ok(0);
        };

        unacknowledged::requeue(self.tx, link, id)?;
        self.tallies
            .transfer(link, &origin, TallyAccount::Unacknowledged, TallyAccount::Backlog, amount);
        self.tallies.add(link, &origin, TallyAccount::Accepted, amount);

        // The link rewinds to this batch and reads on from there. The cache may still contain later batches that are
        // already delivered, so clear it to avoid sending them again.
        self.effects.batches_to_cache = None;
        self.effects
            .unacked_changes
            .requeued
            .entry(link)
            .or_default()
            .push(id);
        Ok(amount.lines)
    }

    /// Removes the tombstones of a decided message. Unless it was acknowledged, their metrics are lost or unverified.
    fn resolve_tombstones(
        &mut self,
        link: LinkRowId,
        decision: &EndToEndAckDecision,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        // There is rarely a tombstone, and a lookup is much cheaper than a deletion.
        if evicted::find_tombstones(self.tx, link, &decision.rows, 1)?.is_empty() {
            return Ok(());
        }

        for metrics in evicted::remove_tombstones(self.tx, link, &decision.rows, decision.send_seq)? {
            let change = BatchTotals { batches: -1, lines: -metrics.lines, bytes: 0 };
            self.tallies.add(link, &Arc::default(), TallyAccount::Evicted, change);

            match decision.outcome {
                AckWaitOutcome::Acknowledged => links::advance_replay_horizon(self.tx, link, now)?,
                AckWaitOutcome::Lost => {
                    let lines = metrics.lines.unsigned_abs();
                    let loss = InputLoss {
                        reason: DropReason::AtBroker,
                        lines,
                        arrived_at: metrics.accepted_at,
                    };
                    self.record_loss_for_origin(&loss, self.config.node.as_str().into(), now)?;
                }
                AckWaitOutcome::Unreported | AckWaitOutcome::Unawaited => losses::record_unverified(
                    self.tx,
                    link,
                    DeletedUnackedMetrics { deleted_at: now, ..metrics },
                )?,
            }
        }
        Ok(())
    }

    /// `None` if the link is no longer in the topology.
    pub(super) fn link_config(&self, link: LinkRowId) -> Option<&'a SpoolLinkConfig> {
        let index = SpoolLink::index_of(self.links, link)?;
        Some(&self.config.links[index])
    }
}
