//! Drops batches that exceed a limit or are corrupt. Every drop is recorded in the loss list.

use forwarder::{Period, Wall};
use rusqlite::{OptionalExtension, params};

use super::{DELETED_AT_ONCE, SpoolTransaction};
use crate::tables::losses::{self, Dropped};
use crate::tables::schema::{self, ASIDE, OriginEpoch, WAITING};
use crate::tables::seen::Record;
use crate::tables::tally::{Account, NODE};
use crate::{Amount, DropReason, InputLoss, SpoolLink};

impl SpoolTransaction<'_> {
    /// Drops the oldest batches across all links, up to about `bytes` of file space. Queued batches go first, then leased
    /// batches. Batches that are only set aside go last, because they have their own allowance.
    pub(crate) fn drop_oldest(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        // Links that are no longer configured have backlogs, too.
        let links = schema::link_rows(self.tx)?;
        let mut freed = Amount::default();
        for (leased_too, aside_too) in [(false, false), (true, false), (true, true)] {
            let mut after = 0;
            while needs_more(freed, bytes) {
                let next = if aside_too {
                    schema::next_batch(self.tx, after)?
                } else {
                    self.next_waiting_of_any(&links, after)?
                };
                let Some(id) = next else { break };
                after = id;
                let is_leased = self.links.iter().any(|link| link.leases.is_out(id));
                if leased_too || !is_leased {
                    for &link in &links {
                        self.drop_delivery(link, id, DropReason::SpoolLimit, now)?;
                    }
                    freed = freed.plus(schema::amount_of(self.tx, id)?);
                    self.release(&[id])?;
                }
            }
        }
        Ok(freed)
    }

    /// The first batch after `after` that is queued for one of `links`.
    fn next_waiting_of_any(&self, links: &[i64], after: i64) -> Result<Option<i64>, rusqlite::Error> {
        let mut next: Option<i64> = None;
        for &link in links {
            next = next.into_iter().chain(schema::next_waiting(self.tx, link, after)?).min();
        }
        Ok(next)
    }

    /// Drops a link's oldest batches, up to about `bytes` of file space. Drops leased batches only
    /// if nothing else is left. A batch stays in the file while another link needs it.
    pub(crate) fn drop_oldest_of(
        &mut self,
        link: usize,
        bytes: u64,
        now: Wall,
    ) -> Result<Amount, rusqlite::Error> {
        let SpoolLink { row, leases, .. } = &self.links[link];
        let mut freed = Amount::default();
        for leased_too in [false, true] {
            let mut after = 0;
            while needs_more(freed, bytes) {
                let Some(id) = schema::next_waiting(self.tx, *row, after)? else {
                    break;
                };
                after = id;
                if leased_too || !leases.is_out(id) {
                    freed = freed.plus(schema::amount_of(self.tx, id)?);
                    self.drop_batch(*row, id, DropReason::LinkLimit, now)?;
                }
            }
        }
        Ok(freed)
    }

    /// Drops the corrupt batch `id` for each link that needs it, except links that have its lines in memory and can
    /// still deliver them.
    pub(crate) fn drop_damaged(&mut self, id: i64, now: Wall) -> Result<(), rusqlite::Error> {
        for link in schema::link_rows(self.tx)? {
            if !self.links.iter().any(|known| known.row == link && known.leases.has_lines_of(id)) {
                self.drop_delivery(link, id, DropReason::Corrupt, now)?;
            }
        }
        self.release(&[id])
    }

    /// Drops batch `id` for the link in row `link`, whether it is queued or set aside. Every drop of accepted metrics
    /// goes through here, so that the tallies and the loss list are complete. The caller must then call
    /// [`Self::release`].
    pub(super) fn drop_delivery(
        &mut self,
        link: i64,
        id: i64,
        reason: DropReason,
        at: Wall,
    ) -> Result<(), rusqlite::Error> {
        for (state, account) in [(WAITING, Account::Backlog), (ASIDE, Account::Aside)] {
            let deleted =
                self.tx.prepare_cached(schema::DELETE_DELIVERY)?.execute(params![link, state, id])?;
            if deleted > 0 {
                self.written.recent = None;
                let dropped = self.read_dropped(id, reason, at)?;
                let Dropped { origin, amount, .. } = &dropped;
                self.tallies.transfer(link, origin, account, Account::Dropped(reason), *amount);
                losses::add(self.tx, link, &dropped)?;
                if !self.recall(link, id) {
                    self.written.dropped.insert((link, id), dropped);
                }
            }
        }
        Ok(())
    }

    /// Drops batch `id` for the link in row `link`, and deletes it unless another link needs it.
    pub(crate) fn drop_batch(
        &mut self,
        link: i64,
        id: i64,
        reason: DropReason,
        at: Wall,
    ) -> Result<(), rusqlite::Error> {
        self.drop_delivery(link, id, reason, at)?;
        self.release(&[id])
    }

    /// Records metrics that were never accepted in the node's tallies and the loss list.
    pub(crate) fn lose(&mut self, loss: &InputLoss) -> Result<(), rusqlite::Error> {
        self.lose_at(loss, loss.came_at.last)
    }

    /// Like [`Self::lose`], for a loss that is detected later, at time `at`.
    pub(crate) fn lose_at(&mut self, loss: &InputLoss, at: Wall) -> Result<(), rusqlite::Error> {
        let &InputLoss { reason, lines, came_at } = loss;
        let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, self.records.names.own[0])?;
        let amount = Amount { lines: i64::try_from(lines).unwrap_or(i64::MAX), ..Amount::default() };
        self.tallies.add(NODE, &origin, Account::Dropped(reason), amount);
        losses::add(self.tx, NODE, &Dropped { origin, reason, amount, accepted_at: came_at, at })
    }

    /// Drops the oldest set-aside batches, up to about `bytes` of file space.
    pub(crate) fn drop_set_aside(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        let links = schema::link_rows(self.tx)?;
        let mut freed = Amount::default();
        while needs_more(freed, bytes) {
            let mut oldest = None;
            for &link in &links {
                let mut first = self.tx.prepare_cached(schema::FIND_SET_ASIDE)?;
                let first =
                    first.query_row(params![link, None::<&str>, 0, 1], |row| row.get(0)).optional()?;
                oldest = oldest.into_iter().chain(first.map(|id: i64| (id, link))).min();
            }
            let Some((id, link)) = oldest else { break };
            freed = freed.plus(schema::amount_of(self.tx, id)?);
            self.drop_batch(link, id, DropReason::SetAsideLimit, now)?;
        }
        Ok(freed)
    }

    /// Applies the next hop's response to a batch that may have been dropped while leased. If it was delivered, it no
    /// longer counts as lost.
    pub(super) fn settle_dropped(
        &mut self,
        link: i64,
        id: i64,
        is_delivered: bool,
    ) -> Result<(), rusqlite::Error> {
        let key = (link, id);
        let dropped = self.written.dropped.get(&key).or_else(|| self.dropped_while_leased.get(&key));
        let Some(dropped) = dropped else { return Ok(()) };
        if self.written.settled_dropped.insert(key) && is_delivered {
            let Dropped { origin, reason, amount, .. } = dropped;
            self.tallies.transfer(link, origin, Account::Dropped(*reason), Account::Delivered, *amount);
            losses::take_back(self.tx, link, dropped)?;
        }
        Ok(())
    }

    fn read_dropped(&mut self, id: i64, reason: DropReason, at: Wall) -> Result<Dropped, rusqlite::Error> {
        let mut statement = self.tx.prepare_cached(schema::READ_BATCH)?;
        let (identity, amount, accepted_at, seq) = statement.query_row([id], |row| {
            let amount = Amount { batches: 1, lines: row.get(1)?, bytes: row.get(2)? };
            Ok((row.get(0)?, amount, Period::from_ms(row.get(3)?, row.get(4)?), row.get(5)?))
        })?;
        let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
        self.ends.add(Record::Dropped, epoch, [seq]);
        Ok(Dropped { origin, reason, amount, accepted_at, at })
    }
}

/// Whether a transaction that should free `bytes` of file space drops another batch.
fn needs_more(freed: Amount, bytes: u64) -> bool {
    freed.file_bytes() < bytes && freed.batches < DELETED_AT_ONCE
}
