//! Applies the next hop's responses: a leased batch is delivered, held, unacknowledged or set aside.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use forwarder::wire::SendSeq;
use forwarder::{Lane, TimeRange, WallTime};

use super::{OutcomeAwaitingSalvage, SameEpochDeliveries, SetAsideBatchEvent, SpoolTransaction};
use crate::ids::BatchDeliveryState::{self, Queued, SetAside};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::batches::{self, BatchIdentity, BatchProvenance};
use crate::tables::seen::SeqSetName;
use crate::tables::tally::TallyAccount;
use crate::tables::{deliveries, held, links, runs, set_aside, unacknowledged};
use crate::{BatchTotals, DeliveryOutcome, RawBatch, SealedBatch};

impl SpoolTransaction<'_> {
    /// Records that the next hop of `link` confirmed a batch. Call this before [`Self::apply_outcome`], which stamps
    /// held batches with this time.
    pub(crate) fn record_confirmation_time(
        &self,
        link: LinkIndex,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let is_purged = !self.has_hold(link) && !self.config.links[link].awaits_acks;
        links::record_confirmation(self.tx, self.links[link].id, is_purged, now)
    }

    fn has_hold(&self, link: LinkIndex) -> bool {
        self.config.links[link].hold.is_some()
            && !self.links[link].leases.is_hold_waived.load(Ordering::Relaxed)
    }

    /// Whether `rows` are late data, follow such data, or are overtaking an undelivered batch.
    pub(super) fn is_needed_for_correction(
        &self,
        link: LinkRowId,
        rows: &RangeInclusive<BatchRowId>,
    ) -> Result<bool, rusqlite::Error> {
        let policy = self
            .link_config(link)
            .map(|config| config.late_data)
            .unwrap_or_default();
        let is_late = self
            .replay_pins
            .first_late_batches
            .get(&link)
            .is_some_and(|first| first <= rows.end());
        Ok(is_late || self.replay_pins.first_needed_for_correction(self.tx, link, policy)? < *rows.start())
    }

    /// Appends a batch that was delivered at `now` without passing through the spool, and holds it for its links.
    pub(crate) fn append_as_held(
        &mut self,
        sealed: &SealedBatch,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        // The cache would offer the batch to the links.
        self.effects.batches_to_cache = None;

        let id = self.effects.next_id;
        let identity = self.allocate_own_seq(sealed.link_set)?;
        let origin = Arc::clone(&identity.origin);
        self.append_for_links(&[], sealed, identity)?;

        for &link in &self.config.link_sets[sealed.link_set].links {
            let link_id = self.links[link].id;
            held::insert_held(self.tx, link_id, id, now)?;
            self.tallies
                .add(link_id, &origin, TallyAccount::Held, sealed.totals());
        }
        Ok(())
    }

    /// Ends the delivery of `rows` over `link`, according to the `outcome`. The rows belong to one lease or to
    /// several. A batch is deleted once no link needs it.
    pub fn apply_outcome(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchRowId>,
        outcome: &DeliveryOutcome,
    ) -> Result<(), rusqlite::Error> {
        self.apply_outcomes([(link, rows, outcome)])
    }

    /// Like [`Self::apply_outcome`], for several outcomes. The rows of a ring's shards are interleaved, and together
    /// form a range that is cheap to delete.
    pub(crate) fn apply_outcomes<'v>(
        &mut self,
        outcomes: impl IntoIterator<Item = (LinkIndex, RangeInclusive<BatchRowId>, &'v DeliveryOutcome)>,
    ) -> Result<(), rusqlite::Error> {
        for (link, rows, outcome) in outcomes {
            self.end_deliveries(link, rows, outcome)?;
        }

        let mut delivered_ids = std::mem::take(&mut self.delivered_ids);
        delivered_ids.sort_unstable();
        delivered_ids.dedup();
        self.delete_unreferenced(&delivered_ids)
    }

    fn end_deliveries(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchRowId>,
        outcome: &DeliveryOutcome,
    ) -> Result<(), rusqlite::Error> {
        // The rows are still in a corrupt file, so the outcome has to wait until they are copied.
        if self
            .table_cache
            .salvages
            .iter()
            .any(|salvage| salvage.has_uncopied_rows_in(&rows))
        {
            self.effects.postponed_outcomes.push(OutcomeAwaitingSalvage {
                link,
                rows,
                outcome: outcome.clone(),
            });
            return Ok(());
        }

        let is_rejected = match outcome {
            DeliveryOutcome::Delivered | DeliveryOutcome::Retained(..) => false,
            DeliveryOutcome::SetAside(_) => true,
            DeliveryOutcome::PartiallyAccepted { rejected_lines, reason } => {
                return self.apply_partial_acceptance(link, rows, rejected_lines, reason);
            }
        };

        // The next hop rejects a batch with an incorrect line count. Recount so that the retry succeeds.
        if is_rejected {
            batches::recount_lines(self.tx, &rows)?;
        }

        self.effects.settled_leases.push((link, rows.clone()));
        let row_count = BatchRowId::iter_range(&rows).count();
        let mut settled_count = self.apply_outcome_in_state(link, Queued, &rows, outcome)?;

        // The remaining rows may be retries of set-aside batches.
        if settled_count < row_count {
            settled_count += self.apply_outcome_in_state(link, SetAside, &rows, outcome)?;
        }

        let link_id = self.links[link].id;
        if let DeliveryOutcome::Retained(send_seq, _) = *outcome {
            for batch in unacknowledged::find_by_send_seq(self.tx, link_id, &rows, send_seq)? {
                self.effects.unacked_changes.added.push((link_id, batch));
            }
        }

        // A limit may have dropped the rest in the meantime.
        if settled_count < row_count {
            for id in BatchRowId::iter_range(&rows) {
                self.undo_drop_if_delivered(link_id, id, !is_rejected)?;
            }
        }
        Ok(())
    }

    /// Settles the `rows` that are in `state` and returns their count.
    fn apply_outcome_in_state(
        &mut self,
        link: LinkIndex,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
        outcome: &DeliveryOutcome,
    ) -> Result<usize, rusqlite::Error> {
        match outcome {
            // A partially accepted lease is split before it gets here.
            DeliveryOutcome::Delivered | DeliveryOutcome::PartiallyAccepted { .. } => {
                self.mark_delivered(link, state, rows)
            }
            DeliveryOutcome::Retained(send_seq, lane) => self.mark_sent(link, state, rows, *send_seq, *lane),
            DeliveryOutcome::SetAside(reason) => self.mark_set_aside(link, state, rows, reason),
        }
    }

    /// Holds or removes the deliveries of the `rows` that are in `state`. Returns their count.
    fn mark_delivered(
        &mut self,
        link: LinkIndex,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
    ) -> Result<usize, rusqlite::Error> {
        let link_id = self.links[link].id;
        let name = &self.config.links[link].name;
        let is_held = self.has_hold(link) || self.is_needed_for_correction(link_id, rows)?;

        let count = if is_held {
            self.record_confirmed_rows(link, state, rows, Some(TallyAccount::Held))?;
            held::mark_held(self.tx, link_id, state, rows)?
        } else {
            self.record_confirmed_rows(link, state, rows, None)?;
            deliveries::delete_range(self.tx, link_id, state, rows)?
        };
        self.delivered_ids.extend(BatchRowId::iter_range(rows));

        if count > 0 {
            tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, held = is_held, "batches delivered");
        }
        Ok(count)
    }

    /// Lets the `rows` that are in `state` await the acknowledgement of message `send_seq`. Returns their count.
    fn mark_sent(
        &mut self,
        link: LinkIndex,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
        send_seq: SendSeq,
        lane: Lane,
    ) -> Result<usize, rusqlite::Error> {
        let name = &self.config.links[link].name;
        self.record_confirmed_rows(link, state, rows, Some(TallyAccount::Unacknowledged))?;
        tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, "batches await an acknowledgement");

        let run = runs::find_or_insert(self.tx, send_seq.run, lane)?;
        unacknowledged::mark_sent(self.tx, self.links[link].id, state, rows, run, send_seq.number)
    }

    /// Sets the `rows` that are in `state` aside. Returns their count.
    fn mark_set_aside(
        &mut self,
        link: LinkIndex,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
        reason: &str,
    ) -> Result<usize, rusqlite::Error> {
        let link_id = self.links[link].id;
        for SameEpochDeliveries { origin, amount, .. } in self.deliveries_by_epoch(link_id, state, rows)? {
            self.tallies.transfer(
                link_id,
                &origin,
                TallyAccount::from_state(state),
                TallyAccount::Aside,
                amount,
            );
        }

        let count = set_aside::mark_set_aside(self.tx, link_id, state, rows, reason)?;
        if count > 0 {
            let name = &self.config.links[link].name;
            tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, reason, "batches set aside");
            self.effects
                .set_aside_changes
                .push((link, SetAsideBatchEvent::SetAside(reason.to_owned())));
        }
        Ok(count)
    }

    /// Counts the `rows` that are in `state` as delivered, and records their sequence numbers as confirmed. Batches
    /// that stay in the spool also count in `kept_account`.
    fn record_confirmed_rows(
        &mut self,
        link: LinkIndex,
        state: BatchDeliveryState,
        rows: &RangeInclusive<BatchRowId>,
        kept_account: Option<TallyAccount>,
    ) -> Result<(), rusqlite::Error> {
        let link_id = self.links[link].id;
        for group in self.deliveries_by_epoch(link_id, state, rows)? {
            let SameEpochDeliveries { origin, epoch, seqs, amount, first_accepted_at, .. } = group;
            self.tallies.transfer(
                link_id,
                &origin,
                TallyAccount::from_state(state),
                TallyAccount::Delivered,
                amount,
            );
            if let Some(account) = kept_account {
                self.tallies.add(link_id, &origin, account, amount);
            }

            let record = SeqSetName::ConfirmedBy(&self.config.links[link].downstream_nodes);
            self.seq_records.add_with_accept_time(
                record,
                epoch,
                seqs,
                TimeRange::from_instant(first_accepted_at),
            );
        }

        // A retry has succeeded, so the other batches with the same reason can return to the backlog.
        if state == SetAside {
            for reason in set_aside::reasons_in_range(self.tx, link_id, rows)? {
                self.effects
                    .set_aside_changes
                    .push((link, SetAsideBatchEvent::Delivered(reason)));
            }
        }
        Ok(())
    }

    /// Settles `rows` as delivered over `link`, except for the `rejected_lines`. If these are all lines, the next hop
    /// accepted nothing and the rows themselves are set aside.
    ///
    /// Otherwise the rejected lines become a new set-aside batch, so that delivered metrics do not fill the spool and
    /// only the missing ones are resent. That batch is not compacted, so if space is low and it would be larger than
    /// the rows that it frees, the rows are set aside instead.
    fn apply_partial_acceptance(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchRowId>,
        rejected_lines: &[u8],
        reason: &str,
    ) -> Result<(), rusqlite::Error> {
        let (lines, accepted_at) = batches::lines_and_period(self.tx, &rows)?;
        let remainder = RawBatch::from_content(rejected_lines.to_vec(), accepted_at)
            .seal(self.config.first_link_set_containing(link));

        let is_fully_rejected = lines <= remainder.lines;
        if is_fully_rejected
            || (self.is_space_low
                && remainder.totals().estimated_file_bytes() > self.bytes_freed_by_delivery(link, &rows)?)
        {
            return self.end_deliveries(link, rows, &DeliveryOutcome::SetAside(reason.to_owned()));
        }

        // Read the deliveries before they end.
        let link_id = self.links[link].id;
        let mut groups = self.deliveries_by_epoch(link_id, Queued, &rows)?;
        groups.extend(self.deliveries_by_epoch(link_id, SetAside, &rows)?);
        let BatchProvenance { hops, original_id } = batches::read_provenance(self.tx, &rows)?;
        self.end_deliveries(link, rows, &DeliveryOutcome::Delivered)?;

        if let Some(SameEpochDeliveries { origin, .. }) = groups.first() {
            // Subtract the remainder, because the link counts it as accepted again in the new batch.
            let correction = BatchTotals { lines: -i64::from(remainder.lines), ..BatchTotals::default() };
            self.tallies.add(link_id, origin, TallyAccount::Accepted, correction);
            self.tallies.add(link_id, origin, TallyAccount::Delivered, correction);
        }

        // Clear the cache, which would otherwise serve the new batch although it is set aside.
        self.effects.batches_to_cache = None;

        let id = self.effects.next_id;
        let identity = BatchIdentity {
            hops: hops.as_deref(),
            original_id: Some(&original_id),
            lane: Lane::Backlog,
            ..self.allocate_own_seq(remainder.link_set)?
        };
        self.append_for_links(&[link], &remainder, identity)?;

        // A set-aside batch must not overtake the backlog.
        self.effects.site_ordered_rows.retain(|entry| entry.row != id);
        self.mark_set_aside(link, Queued, &(id..=id), reason)?;
        Ok(())
    }

    /// The file bytes of the `rows` that `link` has not delivered yet.
    fn bytes_freed_by_delivery(
        &mut self,
        link: LinkIndex,
        rows: &RangeInclusive<BatchRowId>,
    ) -> Result<u64, rusqlite::Error> {
        let mut bytes = 0;
        for state in [Queued, SetAside] {
            for group in self.deliveries_by_epoch(self.links[link].id, state, rows)? {
                bytes += group.amount.estimated_file_bytes();
            }
        }
        Ok(bytes)
    }
}
