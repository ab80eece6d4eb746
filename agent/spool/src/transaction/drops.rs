//! Drops batches that exceed a limit or are corrupt. Every drop is recorded in the loss list.

use std::sync::Arc;

use forwarder::Wall;

use super::{DELETED_AT_ONCE, SpoolTransaction};
use crate::ids::DeliveryState::{Aside, Waiting};
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::tables::batches::{self, BatchSummary};
use crate::tables::losses::{self, Dropped, InputLoss};
use crate::tables::names::OriginEpoch;
use crate::tables::seen::Record;
use crate::tables::tally::Account;
use crate::tables::{deliveries, links, set_aside};
use crate::{Amount, DropReason, SpoolLink};

impl SpoolTransaction<'_> {
    /// Drops the oldest batches across all links, up to about `bytes` of file space. Queued batches go first, then leased
    /// batches. Batches that are only set aside go last, because they have their own allowance.
    pub(crate) fn drop_oldest(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        // Links that are no longer configured have backlogs, too.
        let links = links::ids(self.tx)?;
        let mut freed = Amount::default();
        for (leased_too, aside_too) in [(false, false), (true, false), (true, true)] {
            let mut after = BatchId::NONE;
            while needs_more(freed, bytes) {
                let next = if aside_too {
                    batches::next(self.tx, after)?
                } else {
                    self.next_waiting_of_any(&links, after)?
                };
                let Some(id) = next else { break };
                after = id;
                let is_leased = self.links.iter().any(|link| link.leases.is_out(id));
                if (leased_too || !is_leased) && deliveries::is_unsent(self.tx, id)? {
                    for &link in &links {
                        self.drop_delivery(link, id, DropReason::SpoolLimit, now)?;
                    }
                    freed = freed.plus(batches::amount(self.tx, id)?);
                    self.release(&[id])?;
                }
            }
        }
        Ok(freed)
    }

    /// The first batch after `after` that is queued for one of `links`.
    fn next_waiting_of_any(
        &self,
        links: &[LinkId],
        after: BatchId,
    ) -> Result<Option<BatchId>, rusqlite::Error> {
        let mut next: Option<BatchId> = None;
        for &link in links {
            next = next.into_iter().chain(deliveries::next_waiting(self.tx, link, after)?).min();
        }
        Ok(next)
    }

    /// Drops a link's oldest batches, up to about `bytes` of file space. Drops leased batches only
    /// if nothing else is left. A batch stays in the file while another link needs it.
    pub(crate) fn drop_oldest_of(
        &mut self,
        link: LinkIndex,
        bytes: u64,
        now: Wall,
    ) -> Result<Amount, rusqlite::Error> {
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        let mut freed = Amount::default();
        for leased_too in [false, true] {
            let mut after = BatchId::NONE;
            while needs_more(freed, bytes) {
                let Some(id) = deliveries::next_waiting(self.tx, *link_id, after)? else {
                    break;
                };
                after = id;
                if leased_too || !leases.is_out(id) {
                    freed = freed.plus(batches::amount(self.tx, id)?);
                    self.drop_batch(*link_id, id, DropReason::LinkLimit, now)?;
                }
            }
        }
        Ok(freed)
    }

    /// Drops the corrupt batch `id` for each link that needs it, except links that have its lines in memory and can
    /// still deliver them.
    pub(crate) fn drop_damaged(&mut self, id: BatchId, now: Wall) -> Result<(), rusqlite::Error> {
        for link in links::ids(self.tx)? {
            if !self.links.iter().any(|known| known.id == link && known.leases.has_lines_of(id)) {
                self.drop_delivery(link, id, DropReason::Corrupt, now)?;
            }
        }
        self.release(&[id])
    }

    /// Drops batch `id` for `link`, whether it is queued or set aside. Every drop of accepted metrics goes through
    /// here, so that the tallies and the loss list are complete. The caller must then call [`Self::release`].
    pub(super) fn drop_delivery(
        &mut self,
        link: LinkId,
        id: BatchId,
        reason: DropReason,
        at: Wall,
    ) -> Result<(), rusqlite::Error> {
        for state in [Waiting, Aside] {
            if deliveries::delete(self.tx, link, state, id)? {
                self.written.recent = None;
                let dropped = self.read_dropped(id, reason, at)?;
                let Dropped { origin, amount, .. } = &dropped;
                self.tallies.transfer(link, origin, Account::of(state), Account::Dropped(reason), *amount);
                losses::add(self.tx, link, &dropped)?;
                tracing::debug!(batch = %id, link = self.link_name(link), %reason, "batch dropped");
                if !self.recall(link, id) {
                    self.written.dropped.insert((link, id), dropped);
                }
            }
        }
        Ok(())
    }

    /// Drops batch `id` for `link`, and deletes it unless another link needs it.
    pub(crate) fn drop_batch(
        &mut self,
        link: LinkId,
        id: BatchId,
        reason: DropReason,
        at: Wall,
    ) -> Result<(), rusqlite::Error> {
        self.drop_delivery(link, id, reason, at)?;
        self.release(&[id])
    }

    /// Records metrics that were never accepted in the node's tallies and the loss list.
    pub(crate) fn lose(&mut self, loss: &InputLoss) -> Result<(), rusqlite::Error> {
        let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, self.records.names.own[0])?;
        self.lose_at(loss, origin, loss.came_at.last)
    }

    /// Like [`Self::lose`], for metrics from `origin` whose loss is detected later, at time `at`.
    pub(crate) fn lose_at(
        &mut self,
        loss: &InputLoss,
        origin: Arc<str>,
        at: Wall,
    ) -> Result<(), rusqlite::Error> {
        let &InputLoss { reason, lines, came_at } = loss;
        let amount = Amount { lines: i64::try_from(lines).unwrap_or(i64::MAX), ..Amount::default() };
        self.tallies.add(LinkId::NODE, &origin, Account::Dropped(reason), amount);
        losses::add(self.tx, LinkId::NODE, &Dropped { origin, reason, amount, accepted_at: came_at, at })
    }

    /// Drops the oldest set-aside batches, up to about `bytes` of file space.
    pub(crate) fn drop_set_aside(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        let links = links::ids(self.tx)?;
        let mut freed = Amount::default();
        while needs_more(freed, bytes) {
            let mut oldest = None;
            for &link in &links {
                let first = set_aside::next(self.tx, link, None, BatchId::NONE)?;
                oldest = oldest.into_iter().chain(first.map(|id| (id, link))).min();
            }
            let Some((id, link)) = oldest else { break };
            freed = freed.plus(batches::amount(self.tx, id)?);
            self.drop_batch(link, id, DropReason::SetAsideLimit, now)?;
        }
        Ok(freed)
    }

    /// Applies the next hop's response to a batch that may have been dropped while leased. If it was delivered, it no
    /// longer counts as lost.
    pub(super) fn settle_dropped(
        &mut self,
        link: LinkId,
        id: BatchId,
        is_delivered: bool,
    ) -> Result<(), rusqlite::Error> {
        let key = (link, id);
        let dropped = self.written.dropped.get(&key).or_else(|| self.dropped_while_leased.get(&key));
        let Some(dropped) = dropped else { return Ok(()) };
        if self.written.settled_dropped.insert(key) && is_delivered {
            let Dropped { origin, reason, amount, .. } = dropped;
            self.tallies.transfer(link, origin, Account::Dropped(*reason), Account::Delivered, *amount);
            losses::take_back(self.tx, link, dropped)?;
            tracing::debug!(batch = %id, link = self.link_name(link), "dropped batch was delivered");
        }
        Ok(())
    }

    fn read_dropped(
        &mut self,
        id: BatchId,
        reason: DropReason,
        at: Wall,
    ) -> Result<Dropped, rusqlite::Error> {
        let BatchSummary { identity, seq, amount, accepted_at } = batches::summary(self.tx, id)?;
        let OriginEpoch { origin, epoch } = self.records.names.identity(self.tx, identity)?;
        self.ends.add(Record::Dropped, epoch, [seq]);
        Ok(Dropped { origin, reason, amount, accepted_at, at })
    }
}

/// Whether a transaction that should free `bytes` of file space drops another batch.
fn needs_more(freed: Amount, bytes: u64) -> bool {
    freed.file_bytes() < bytes && freed.batches < DELETED_AT_ONCE
}
