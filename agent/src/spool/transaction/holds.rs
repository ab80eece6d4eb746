//! Deletes held batches. The next hop has them, so nothing is lost.

use rusqlite::params;

use super::{Counted, SpoolTransaction};
use crate::spool::Amount;
use crate::spool::tables::held::{self, HeldBatch};
use crate::spool::tables::schema::{self, HELD};
use crate::spool::tables::tally::Account;

/// Held batches that one transaction deletes to make room.
pub(in crate::spool) const DELETED_AT_ONCE: i64 = 1000;

impl SpoolTransaction<'_> {
    /// Deletes the oldest held batches until `bytes` are free, but no more than 1000 of them.
    pub fn drop_held_excess(&mut self, bytes: u64) -> Result<(), rusqlite::Error> {
        if bytes > 0 {
            let bytes = i64::try_from(bytes).unwrap_or(i64::MAX);
            let links = schema::link_rows(self.tx)?;
            self.drop_held(&links, |dropped, _| dropped.bytes < bytes && dropped.batches < DELETED_AT_ONCE)?;
        }
        Ok(())
    }

    /// Deletes the oldest batches that `links` hold, as long as `is_wanted`. It gets what is deleted already, and
    /// the next batch. Returns what was deleted.
    pub(in crate::spool) fn drop_held(
        &mut self,
        links: &[i64],
        is_wanted: impl Fn(&Amount, HeldBatch) -> bool,
    ) -> Result<Amount, rusqlite::Error> {
        let mut dropped = Amount::default();
        while let Some(oldest) = held::oldest(self.tx, links)?
            && is_wanted(&dropped, oldest)
        {
            let held = self.end_hold(oldest.link, oldest.batch)?;
            dropped = dropped.plus(held.map(|held| held.amount).unwrap_or_default());
            self.release_batches(oldest.batch, oldest.batch)?;
        }
        Ok(dropped)
    }

    /// Ends the hold of the link in row `link` on batch `id`. Returns `None` if there is none. The caller then calls
    /// [`Self::release_batches`], or sends the batch again.
    pub(super) fn end_hold(&mut self, link: i64, id: i64) -> Result<Option<Counted>, rusqlite::Error> {
        let held = self.list_deliveries(link, HELD, id, id)?.pop();
        if let Some(Counted { origin, amount, .. }) = &held {
            self.tallies.add(link, origin, Account::Held, Amount::default().minus(*amount));
        }
        self.tx.prepare_cached(schema::DELETE_DELIVERY)?.execute(params![link, HELD, id])?;
        Ok(held)
    }
}
