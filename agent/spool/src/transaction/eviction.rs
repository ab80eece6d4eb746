//! Evicts batches that the next hop has confirmed. A held batch is only a copy. An unacknowledged batch is undelivered,
//! so it leaves a tombstone.

use std::sync::Arc;

use forwarder::Wall;

use super::{DELETED_AT_ONCE, SpoolTransaction};
use crate::ids::DeliveryState::{Held, Unacknowledged};
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::tables::held::{self, HeldBatch};
use crate::tables::tally::Account;
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::tables::{batches, evicted, links, losses};
use crate::{Amount, UnverifiedMetrics};

impl SpoolTransaction<'_> {
    /// Evicts the oldest held batches of all links, up to about `bytes` of file space.
    pub(crate) fn evict_held(&mut self, bytes: u64) -> Result<Amount, rusqlite::Error> {
        self.evict_while(&links::ids(self.tx)?, |total, _| total.file_bytes() < bytes)
    }

    /// Evicts the oldest held batches of `link`, up to about this many stored `bytes`.
    pub(crate) fn evict_held_of(&mut self, link: LinkIndex, bytes: u64) -> Result<Amount, rusqlite::Error> {
        self.evict_while(&[self.links[link].id], |total, _| total.bytes.unsigned_abs() < bytes)
    }

    /// Evicts the oldest batches that `links` hold while `should_evict` returns true. The predicate receives the amount
    /// evicted so far and the next batch. Returns the total evicted.
    pub(crate) fn evict_while(
        &mut self,
        links: &[LinkId],
        should_evict: impl Fn(&Amount, HeldBatch) -> bool,
    ) -> Result<Amount, rusqlite::Error> {
        let mut total = Amount::default();
        while let Some(oldest) = held::oldest(self.tx, links, &self.pinned)?
            && total.batches < DELETED_AT_ONCE
            && should_evict(&total, oldest)
        {
            if let Some(delivery) = self.remove_confirmed(oldest.link, Held, oldest.batch)? {
                total = total.plus(delivery.amount);
            }

            links::note_purged(self.tx, oldest.link, oldest.confirmed_at)?;
            tracing::debug!(batch = %oldest.batch, link = self.link_name(oldest.link), "held batch evicted");
            self.release(&[oldest.batch])?;
        }
        Ok(total)
    }

    /// Evicts the batches `ids`, in ascending order, for those `links` that await their acknowledgement. Without
    /// `keeps_tombstones`, their metrics are listed as unverified for good. Returns the total evicted.
    pub(crate) fn evict_unacknowledged(
        &mut self,
        links: &[LinkId],
        ids: &[BatchId],
        keeps_tombstones: bool,
        now: Wall,
    ) -> Result<Amount, rusqlite::Error> {
        let mut total = Amount::default();
        for &link in links {
            let mut batches = Vec::new();
            for &id in ids {
                batches.extend(unacknowledged::find(self.tx, link, &(id..=id), 1)?);
            }
            for message in batches.chunk_by(|batch, next| batch.send_seq == next.send_seq) {
                total = total.plus(self.evict_message(link, message, keeps_tombstones, now)?);
            }
        }

        self.release(ids)?;
        Ok(total)
    }

    /// Removes the deliveries of some batches of one `message`.
    fn evict_message(
        &mut self,
        link: LinkId,
        message: &[UnacknowledgedBatch],
        keeps_tombstone: bool,
        now: Wall,
    ) -> Result<Amount, rusqlite::Error> {
        let first = &message[0];
        let mut amount = Amount::default();
        let mut accepted_at = batches::summary(self.tx, first.id)?.accepted_at;
        for batch in message {
            let summary = batches::summary(self.tx, batch.id)?;
            amount = amount.plus(summary.amount);
            accepted_at = accepted_at.join(summary.accepted_at);
            self.remove_confirmed(link, Unacknowledged, batch.id)?;
            tracing::debug!(batch = %batch.id, link = self.link_name(link), "unacknowledged batch evicted");
        }

        let metrics = UnverifiedMetrics { lines: amount.lines, accepted_at, deleted_at: now };
        if keeps_tombstone {
            evicted::insert(self.tx, link, first, metrics)?;
            let tombstone = Amount { batches: 1, lines: amount.lines, bytes: 0 };
            self.tallies.add(link, &Arc::default(), Account::Evicted, tombstone);
        } else {
            losses::add_unverified(self.tx, link, metrics)?;
        }

        links::note_purged(self.tx, link, now)?;
        self.written.retention.evicted_lines.push((link, amount.lines));
        Ok(amount)
    }
}
