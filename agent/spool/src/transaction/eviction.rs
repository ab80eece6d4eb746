//! Evicts batches that the next hop has confirmed. A held batch is only a copy. An unacknowledged batch is undelivered,
//! so it leaves a tombstone.

use std::sync::Arc;

use forwarder::WallTime;

use super::{MAX_DELETIONS_PER_TRANSACTION, SpoolTransaction};
use crate::ids::BatchDeliveryState::{Held, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::held::{self, BatchHeldForReplay};
use crate::tables::tally::TallyAccount;
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{batches, evicted, links, losses};
use crate::{BatchTotals, DeletedUnackedMetrics};

impl SpoolTransaction<'_> {
    /// Evicts the oldest held batches of all links, up to about `bytes` of file space.
    pub(crate) fn evict_held(&mut self, bytes: u64) -> Result<BatchTotals, rusqlite::Error> {
        // A replay gives up the batches that it can do without before its selection, although they are newer.
        let mut total = BatchTotals::default();
        if !self.replay_pins.is_enforced {
            for (link, pin) in self.replay_pins.links.clone() {
                for batch in held::find_inessential(self.tx, link, pin)? {
                    if total.estimated_file_bytes() < bytes {
                        total = total.plus(self.evict_held_batch(batch)?);
                    }
                }
            }
        }
        if total.batches > 0 {
            return Ok(total);
        }

        self.evict_held_while(&links::all_ids(self.tx)?, |total, _| total.estimated_file_bytes() < bytes)
    }

    /// Evicts the oldest held batches of `link`, up to about this many stored `bytes`, unless a correction needs them.
    pub(crate) fn evict_held_for_link(
        &mut self,
        link: LinkIndex,
        bytes: u64,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let (id, policy) = (self.links[link].id, self.config.links[link].late_data);
        let first_needed = self.replay_pins.first_needed_for_correction(self.tx, id, policy)?;
        self.evict_held_while(&[id], |total, held| {
            total.bytes.unsigned_abs() < bytes && held.batch < first_needed
        })
    }

    /// Evicts the oldest batches that `links` hold while `should_evict` returns true. The predicate receives the amount
    /// evicted so far and the next batch. Returns the total evicted.
    pub(crate) fn evict_held_while(
        &mut self,
        links: &[LinkRowId],
        should_evict: impl Fn(&BatchTotals, BatchHeldForReplay) -> bool,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let mut total = BatchTotals::default();
        while let Some(oldest) = held::oldest_unpinned(self.tx, links, &self.replay_pins)?
            && total.batches < MAX_DELETIONS_PER_TRANSACTION
            && should_evict(&total, oldest)
        {
            total = total.plus(self.evict_held_batch(oldest)?);
        }
        Ok(total)
    }

    fn evict_held_batch(&mut self, held: BatchHeldForReplay) -> Result<BatchTotals, rusqlite::Error> {
        let BatchHeldForReplay { link, batch, confirmed_at, .. } = held;
        self.note_if_replay_needs(link, batch)?;
        let delivery = self.remove_held_or_unacked(link, Held, batch)?;

        links::advance_replay_horizon(self.tx, link, confirmed_at)?;
        tracing::debug!(%batch, link = self.link_name(link), "held batch evicted");
        self.delete_unreferenced(&[batch])?;
        Ok(delivery.map(|delivery| delivery.amount).unwrap_or_default())
    }

    fn note_if_replay_needs(&mut self, link: LinkRowId, batch: BatchRowId) -> Result<(), rusqlite::Error> {
        if self.replay_pins.is_essential(self.tx, link, batch)? {
            self.effects.incomplete_replays.insert(link);
        }
        Ok(())
    }

    /// Evicts the batches `ids`, in ascending order, for those `links` that await their acknowledgement. Without
    /// `keeps_tombstones`, their metrics are listed as unverified for good. Returns the total evicted.
    pub(crate) fn evict_unacknowledged(
        &mut self,
        links: &[LinkRowId],
        ids: &[BatchRowId],
        keeps_tombstones: bool,
        now: WallTime,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let mut total = BatchTotals::default();
        for &link in links {
            let mut batches = Vec::new();
            for &id in ids {
                batches.extend(unacknowledged::find(self.tx, link, &(id..=id), 1)?);
            }
            for message in batches.chunk_by(|batch, next| batch.send_seq == next.send_seq) {
                total = total.plus(self.evict_message(link, message, keeps_tombstones, now)?);
            }
        }

        self.delete_unreferenced(ids)?;
        Ok(total)
    }

    /// Removes the deliveries of some batches of one `message`.
    fn evict_message(
        &mut self,
        link: LinkRowId,
        message: &[UnacknowledgedBatch],
        keeps_tombstone: bool,
        now: WallTime,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let first = &message[0];
        let mut amount = BatchTotals::default();
        let mut accepted_at = batches::read_summary(self.tx, first.id)?.accepted_at;
        for batch in message {
            let summary = batches::read_summary(self.tx, batch.id)?;
            amount = amount.plus(summary.amount);
            accepted_at = accepted_at.union(summary.accepted_at);
            self.note_if_replay_needs(link, batch.id)?;
            self.remove_held_or_unacked(link, Unacknowledged, batch.id)?;
            tracing::debug!(batch = %batch.id, link = self.link_name(link), "unacknowledged batch evicted");
        }

        let metrics = DeletedUnackedMetrics { lines: amount.lines, accepted_at, deleted_at: now };
        if keeps_tombstone {
            evicted::insert_tombstone(self.tx, link, first, metrics)?;
            let tombstone = BatchTotals { batches: 1, lines: amount.lines, bytes: 0 };
            self.tallies
                .add(link, &Arc::default(), TallyAccount::Evicted, tombstone);
        } else {
            losses::record_unverified(self.tx, link, metrics)?;
        }

        links::advance_replay_horizon(self.tx, link, now)?;
        self.effects.unacked_changes.evicted_lines.push((link, amount.lines));
        Ok(amount)
    }
}
