//! Writes the outcome of unacknowledged messages: their batches are delivered or queued again, and their tombstones are
//! cleared or become losses.

use std::sync::Arc;

use forwarder::WallTime;

use super::{SameEpochDeliveries, SpoolTransaction};
use crate::ids::BatchDeliveryState::{self, Held, Unacknowledged};
use crate::ids::{BatchRowId, LinkRowId};
use crate::retention::ResentBatch;
use crate::retention::ledger::{AckWaitOutcome, EndToEndAckDecision};
use crate::tables::losses::{self, InputLoss};
use crate::tables::tally::TallyAccount;
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{evicted, links, runs};
use crate::{BatchTotals, DeletedUnackedMetrics, DropReason, SpoolLink, SpoolLinkConfig};

impl<'a> SpoolTransaction<'a> {
    /// Writes the next `decisions` of the ledgers. Skips batches that a command has requeued in the meantime.
    pub(crate) fn apply_ack_decisions(
        &mut self,
        decisions: &[(LinkRowId, EndToEndAckDecision)],
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let mut delivered_ids = Vec::new();
        for &(link, ref decision) in decisions {
            let outcome = self.hand_over_if_unawaited(link, decision)?;

            for batch in unacknowledged::find_by_send_seq(self.tx, link, &decision.rows, decision.send_seq)? {
                tracing::debug!(batch = %batch.id, link = self.link_name(link), ?outcome, "retention ended");
                let is_delivered = match outcome {
                    AckWaitOutcome::Acknowledged | AckWaitOutcome::TakenByOtherProgram => true,
                    AckWaitOutcome::TakenOrLost | AckWaitOutcome::Unawaited => batch.is_provisional,
                    AckWaitOutcome::Lost | AckWaitOutcome::Unreported => false,
                };
                if outcome == AckWaitOutcome::TakenOrLost {
                    self.list_provisional_batch_as_unverified(link, batch.id, now)?;
                }

                if is_delivered {
                    self.hold_or_remove_acked(link, &batch, now)?;
                    delivered_ids.push(batch.id);
                } else {
                    let lines = self.requeue_sent_batch(link, batch.state(), batch.id)?;
                    let is_repeated = batch.resends > 0;
                    self.effects.unacked_changes.resent.push(ResentBatch {
                        link,
                        lines,
                        is_repeated,
                        resent_at: now,
                    });
                }
            }

            self.resolve_tombstones(link, decision, outcome, now)?;
        }
        self.effects.unacked_changes.decision_count = decisions.len();

        delivered_ids.sort_unstable();
        delivered_ids.dedup();
        self.delete_unreferenced(&delivered_ids)
    }

    fn list_provisional_batch_as_unverified(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        if let Some(accepted_at) = unacknowledged::provisional_accept_times(self.tx, link, &(id..=id))?
            && let Some(SameEpochDeliveries { amount, .. }) = self.find_delivery(link, Held, id)?
        {
            let metrics = DeletedUnackedMetrics { lines: amount.lines, accepted_at, deleted_at: now };
            losses::record_unverified(self.tx, link, metrics)?;
        }
        Ok(())
    }

    /// A link that has switched to `acks: broker` hands its messages over to the readers, which verify them from the
    /// link's watermarks. All other outcomes stand.
    fn hand_over_if_unawaited(
        &mut self,
        link: LinkRowId,
        decision: &EndToEndAckDecision,
    ) -> Result<AckWaitOutcome, rusqlite::Error> {
        if decision.outcome == AckWaitOutcome::Unawaited
            && let Some(SpoolLinkConfig { broker_queue: Some(queue), .. }) = self.link_config(link)
            && runs::was_sent_to(self.tx, decision.send_seq.run, queue)?
        {
            self.record_confirmed_send_seq(queue, decision.send_seq);
            return Ok(AckWaitOutcome::Acknowledged);
        }
        Ok(decision.outcome)
    }

    /// Holds or removes an acknowledged delivery. A removed link holds it, and its stored `hold` decides for how long.
    fn hold_or_remove_acked(
        &mut self,
        link: LinkRowId,
        batch: &UnacknowledgedBatch,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let id = batch.id;
        if batch.is_provisional {
            return unacknowledged::mark_held(self.tx, link, Held, id, now);
        }

        let is_hold_off = self.link_config(link).is_some_and(|config| config.hold.is_none());
        if is_hold_off && !self.replay_pins.contains(link, id) {
            self.remove_held_or_unacked(link, Unacknowledged, id)?;
            return links::advance_replay_horizon(self.tx, link, now);
        }

        for SameEpochDeliveries { origin, amount, .. } in
            self.deliveries_by_epoch(link, Unacknowledged, &(id..=id))?
        {
            self.tallies
                .transfer(link, &origin, TallyAccount::Unacknowledged, TallyAccount::Held, amount);
        }
        unacknowledged::mark_held(self.tx, link, Unacknowledged, id, now)
    }

    /// Leaves it to the readers to verify the message of batch `id`, if that batch is provisional and about to be
    /// removed.
    pub(super) fn hand_over_if_provisional(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
    ) -> Result<(), rusqlite::Error> {
        let Some(SpoolLinkConfig { broker_queue: Some(queue), .. }) = self.link_config(link) else {
            return Ok(());
        };

        for batch in unacknowledged::find_provisional(self.tx, link, &(id..=id), 1)? {
            self.record_confirmed_send_seq(queue, batch.send_seq);
            self.effects.unacked_changes.abandoned.push((link, batch.send_seq));
        }
        Ok(())
    }

    /// Queues batch `id` again if it is in `state`, and returns its line count. It keeps its sequence number, so that a
    /// reader that already has it can skip it.
    pub(crate) fn requeue_sent_batch(
        &mut self,
        link: LinkRowId,
        state: BatchDeliveryState,
        id: BatchRowId,
    ) -> Result<i64, rusqlite::Error> {
        let Some(SameEpochDeliveries { origin, amount, .. }) = self.find_delivery(link, state, id)? else {
            return Ok(0);
        };

        unacknowledged::requeue(self.tx, link, state, id)?;
        self.tallies
            .transfer(link, &origin, TallyAccount::from_state(state), TallyAccount::Backlog, amount);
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
        outcome: AckWaitOutcome,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        // There is rarely a tombstone, and a lookup is much cheaper than a deletion.
        if evicted::find_tombstones(self.tx, link, &decision.rows, 1)?.is_empty() {
            return Ok(());
        }

        for metrics in evicted::remove_tombstones(self.tx, link, &decision.rows, decision.send_seq)? {
            let change = BatchTotals { batches: -1, lines: -metrics.lines, bytes: 0 };
            self.tallies.add(link, &Arc::default(), TallyAccount::Evicted, change);

            match outcome {
                AckWaitOutcome::Acknowledged | AckWaitOutcome::TakenByOtherProgram => {
                    links::advance_replay_horizon(self.tx, link, now)?
                }
                AckWaitOutcome::Lost => {
                    let lines = metrics.lines.unsigned_abs();
                    let loss = InputLoss {
                        reason: DropReason::AtBroker,
                        lines,
                        arrived_at: metrics.accepted_at,
                    };
                    self.record_loss_for_origin(&loss, self.config.node.as_str().into(), now)?;
                }
                AckWaitOutcome::Unreported | AckWaitOutcome::Unawaited | AckWaitOutcome::TakenOrLost => {
                    losses::record_unverified(
                        self.tx,
                        link,
                        DeletedUnackedMetrics { deleted_at: now, ..metrics },
                    )?
                }
            }
        }
        Ok(())
    }

    /// `None` if the link is no longer in the topology.
    fn link_config(&self, link: LinkRowId) -> Option<&'a SpoolLinkConfig> {
        let index = SpoolLink::index_of(self.links, link)?;
        Some(&self.config.links[index])
    }
}
