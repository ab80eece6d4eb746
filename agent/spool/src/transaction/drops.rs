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

/// The batches that one pass over the spool may drop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DropPass {
    /// Queued batches that are not in flight.
    NotInFlight,
    /// All queued batches.
    Queued,
    /// Set-aside batches as well.
    QueuedOrSetAside,
}

impl SpoolTransaction<'_> {
    /// Drops the oldest batches across all links, up to about `bytes` of file space. Queued batches go first, then leased
    /// batches. Batches that are only set aside go last, because they have their own allowance.
    pub(crate) fn drop_oldest(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        // Links that are no longer configured have backlogs, too.
        let links = links::ids(self.tx)?;
        let mut freed_amount = Amount::default();

        for pass in [DropPass::NotInFlight, DropPass::Queued, DropPass::QueuedOrSetAside] {
            let mut cursor = BatchId::NONE;
            while needs_more(freed_amount, bytes) {
                let next = match pass {
                    DropPass::NotInFlight | DropPass::Queued => self.next_waiting_of_any(&links, cursor)?,
                    DropPass::QueuedOrSetAside => batches::next(self.tx, cursor)?,
                };
                let Some(id) = next else { break };
                cursor = id;

                let is_in_flight = self.links.iter().any(|link| link.leases.is_out(id));
                if pass == DropPass::NotInFlight && is_in_flight {
                    continue;
                }
                if !deliveries::is_unsent(self.tx, id)? {
                    continue;
                }

                for &link in &links {
                    self.drop_delivery(link, id, DropReason::SpoolLimit, now)?;
                }
                freed_amount = freed_amount.plus(batches::amount(self.tx, id)?);
                self.release(&[id])?;
            }
        }
        Ok(freed_amount)
    }

    /// The first batch after `after` that is queued for one of `links`.
    fn next_waiting_of_any(
        &self,
        links: &[LinkId],
        after: BatchId,
    ) -> Result<Option<BatchId>, rusqlite::Error> {
        let mut oldest: Option<BatchId> = None;
        for &link in links {
            let Some(id) = deliveries::next_waiting(self.tx, link, after)? else { continue };
            if oldest.is_none_or(|oldest| id < oldest) {
                oldest = Some(id);
            }
        }
        Ok(oldest)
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
        let mut freed_amount = Amount::default();

        for pass in [DropPass::NotInFlight, DropPass::Queued] {
            let mut cursor = BatchId::NONE;
            while needs_more(freed_amount, bytes) {
                let Some(id) = deliveries::next_waiting(self.tx, *link_id, cursor)? else { break };
                cursor = id;

                if pass == DropPass::NotInFlight && leases.is_out(id) {
                    continue;
                }
                freed_amount = freed_amount.plus(batches::amount(self.tx, id)?);
                self.drop_batch(*link_id, id, DropReason::LinkLimit, now)?;
            }
        }
        Ok(freed_amount)
    }

    /// Drops the corrupt batch `id` for each link that needs it, except links that have its lines in memory and can
    /// still deliver them.
    pub(crate) fn drop_damaged(&mut self, id: BatchId, now: Wall) -> Result<(), rusqlite::Error> {
        for link_id in links::ids(self.tx)? {
            let is_in_memory =
                self.links.iter().any(|link| link.id == link_id && link.leases.has_lines_of(id));
            if !is_in_memory {
                self.drop_delivery(link_id, id, DropReason::Corrupt, now)?;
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
            let was_in_state = deliveries::delete(self.tx, link, state, id)?;
            if !was_in_state {
                continue;
            }
            self.written.recent = None;

            let loss = self.read_dropped(id, reason, at)?;
            self.tallies.transfer(
                link,
                &loss.origin,
                Account::of(state),
                Account::Dropped(reason),
                loss.amount,
            );
            losses::add(self.tx, link, &loss)?;
            tracing::debug!(batch = %id, link = self.link_name(link), %reason, "batch dropped");

            // The next hop may still confirm a batch that is in flight.
            let is_in_flight = !self.recall(link, id);
            if is_in_flight {
                self.written.dropped.insert((link, id), loss);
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
        let mut freed_amount = Amount::default();

        while needs_more(freed_amount, bytes) {
            let Some((id, link)) = self.oldest_set_aside(&links)? else { break };
            freed_amount = freed_amount.plus(batches::amount(self.tx, id)?);
            self.drop_batch(link, id, DropReason::SetAsideLimit, now)?;
        }
        Ok(freed_amount)
    }

    /// The oldest batch that one of `links` has set aside, and that link.
    fn oldest_set_aside(&self, links: &[LinkId]) -> Result<Option<(BatchId, LinkId)>, rusqlite::Error> {
        let mut oldest = None;
        for &link in links {
            let Some(id) = set_aside::next(self.tx, link, None, BatchId::NONE)? else { continue };
            if oldest.is_none_or(|oldest| (id, link) < oldest) {
                oldest = Some((id, link));
            }
        }
        Ok(oldest)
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
        let loss = self.written.dropped.get(&key).or_else(|| self.dropped_while_leased.get(&key));
        let Some(loss) = loss else { return Ok(()) };

        let is_first_response = self.written.settled_dropped.insert(key);
        if is_first_response && is_delivered {
            let Dropped { origin, reason, amount, .. } = loss;
            self.tallies.transfer(link, origin, Account::Dropped(*reason), Account::Delivered, *amount);
            losses::take_back(self.tx, link, loss)?;
            tracing::debug!(batch = %id, link = self.link_name(link), "dropped batch was delivered");
        }
        Ok(())
    }

    /// Records the sequence number of batch `id` as dropped. Returns its entry for the loss list.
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
fn needs_more(freed_amount: Amount, bytes: u64) -> bool {
    freed_amount.file_bytes() < bytes && freed_amount.batches < DELETED_AT_ONCE
}
