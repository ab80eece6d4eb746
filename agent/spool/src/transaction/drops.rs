//! Drops batches that exceed a limit or are corrupt. Every drop is recorded in the loss list.

use std::sync::Arc;

use forwarder::WallTime;

use super::{MAX_DELETIONS_PER_TRANSACTION, SpoolTransaction};
use crate::backlog::SpoolLink;
use crate::ids::BatchDeliveryState::{Queued, SetAside};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::batches::{self, BatchAccountingColumns};
use crate::tables::losses::{self, DroppedMetrics, InputLoss};
use crate::tables::names::OriginEpoch;
use crate::tables::seen::SeqSetName;
use crate::tables::tally::TallyAccount;
use crate::tables::{deliveries, links, set_aside};
use crate::{BatchTotals, DropReason};

/// The batches that one pass over the spool may drop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DroppableBatches {
    /// Queued batches that are not in flight.
    NotInFlight,
    /// All queued batches.
    Queued,
    /// Set-aside batches as well.
    QueuedOrSetAside,
}

impl SpoolTransaction<'_> {
    /// Drops the oldest batches across all links, up to about `bytes` of file space. Queued batches go first, then
    /// leased batches. Batches that are only set aside go last, because they have their own allowance.
    pub(crate) fn drop_oldest(&mut self, bytes: u64, now: WallTime) -> Result<BatchTotals, rusqlite::Error> {
        // Links that are no longer configured have backlogs, too.
        let links = links::all_ids(self.tx)?;
        let mut freed_amount = BatchTotals::default();

        for pass in
            [DroppableBatches::NotInFlight, DroppableBatches::Queued, DroppableBatches::QueuedOrSetAside]
        {
            let mut cursor = BatchRowId::NONE;
            while should_drop_more(freed_amount, bytes) {
                let next = match pass {
                    DroppableBatches::NotInFlight | DroppableBatches::Queued => {
                        self.next_queued_for_any_link(&links, cursor)?
                    }
                    DroppableBatches::QueuedOrSetAside => batches::next_batch_id(self.tx, cursor)?,
                };
                let Some(id) = next else { break };
                cursor = id;

                let is_in_flight = self.links.iter().any(|link| link.leases.is_in_flight(id));
                if pass == DroppableBatches::NotInFlight && is_in_flight {
                    continue;
                }
                if !deliveries::is_unsent_on_any_link(self.tx, id)? {
                    continue;
                }

                for &link in &links {
                    self.drop_delivery(link, id, DropReason::SpoolLimit, now)?;
                }
                freed_amount = freed_amount.plus(batches::read_batch_totals(self.tx, id)?);
                self.delete_unreferenced(&[id])?;
            }
        }
        Ok(freed_amount)
    }

    /// The first batch after `after` that is queued for one of `links`.
    fn next_queued_for_any_link(
        &self,
        links: &[LinkRowId],
        after: BatchRowId,
    ) -> Result<Option<BatchRowId>, rusqlite::Error> {
        let mut oldest: Option<BatchRowId> = None;
        for &link in links {
            let Some(id) = deliveries::next_queued_batch(self.tx, link, after)? else {
                continue;
            };
            if oldest.is_none_or(|oldest| id < oldest) {
                oldest = Some(id);
            }
        }
        Ok(oldest)
    }

    /// Drops a link's oldest batches, up to about `bytes` of file space. Drops leased batches only
    /// if nothing else is left. A batch stays in the file while another link needs it.
    pub(crate) fn drop_oldest_for_link(
        &mut self,
        link: LinkIndex,
        bytes: u64,
        now: WallTime,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let SpoolLink { id: link_id, leases, .. } = &self.links[link];
        let mut freed_amount = BatchTotals::default();

        for pass in [DroppableBatches::NotInFlight, DroppableBatches::Queued] {
            let mut cursor = BatchRowId::NONE;
            while should_drop_more(freed_amount, bytes) {
                let Some(id) = deliveries::next_queued_batch(self.tx, *link_id, cursor)? else {
                    break;
                };
                cursor = id;

                if pass == DroppableBatches::NotInFlight && leases.is_in_flight(id) {
                    continue;
                }
                freed_amount = freed_amount.plus(batches::read_batch_totals(self.tx, id)?);
                self.drop_batch(*link_id, id, DropReason::LinkLimit, now)?;
            }
        }
        Ok(freed_amount)
    }

    /// Drops the corrupt batch `id` for each link that needs it, except links that have its lines in memory and can
    /// still deliver them.
    pub(crate) fn drop_corrupt_batch(
        &mut self,
        id: BatchRowId,
        now: WallTime,
    ) -> Result<(), rusqlite::Error> {
        for link_id in links::all_ids(self.tx)? {
            let is_in_memory = self
                .links
                .iter()
                .any(|link| link.id == link_id && link.leases.is_in_memory(id));
            if !is_in_memory {
                self.drop_delivery(link_id, id, DropReason::Corrupt, now)?;
            }
        }
        self.delete_unreferenced(&[id])
    }

    /// Drops batch `id` for `link`, whether it is queued or set aside. Every drop of accepted metrics goes through
    /// here, so that the tallies and the loss list are complete. The caller must then call
    /// [`Self::delete_unreferenced`].
    pub(super) fn drop_delivery(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        reason: DropReason,
        at: WallTime,
    ) -> Result<(), rusqlite::Error> {
        for state in [Queued, SetAside] {
            let was_in_state = deliveries::delete_delivery(self.tx, link, state, id)?;
            if !was_in_state {
                continue;
            }
            self.effects.batches_to_cache = None;

            let loss = self.record_dropped_seq(id, reason, at)?;
            self.tallies.transfer(
                link,
                &loss.origin,
                TallyAccount::from_state(state),
                TallyAccount::Dropped(reason),
                loss.amount,
            );
            losses::record_drop(self.tx, link, &loss)?;
            tracing::debug!(batch = %id, link = self.link_name(link), %reason, "batch dropped");

            // The next hop may still confirm a batch that is in flight.
            let is_in_flight = !self.try_prevent_send(link, id);
            if is_in_flight {
                self.effects.dropped_while_leased.insert((link, id), loss);
            }
        }
        Ok(())
    }

    /// Drops batch `id` for `link`, and deletes it unless another link needs it.
    pub(crate) fn drop_batch(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        reason: DropReason,
        at: WallTime,
    ) -> Result<(), rusqlite::Error> {
        self.drop_delivery(link, id, reason, at)?;
        self.delete_unreferenced(&[id])
    }

    /// Records metrics that were never accepted in the node's tallies and the loss list.
    pub(crate) fn record_loss(&mut self, loss: &InputLoss) -> Result<(), rusqlite::Error> {
        self.record_loss_at(loss, loss.arrived_at.last)
    }

    /// Like [`Self::record_loss`], for metrics that were kept until `dropped_at`.
    pub(super) fn record_loss_at(
        &mut self,
        loss: &InputLoss,
        dropped_at: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let OriginEpoch { origin, .. } = self
            .table_cache
            .names
            .look_up_identity(self.tx, self.table_cache.names.own_identity_ids[0])?;
        self.record_loss_for_origin(loss, origin, dropped_at)
    }

    /// Like [`Self::record_loss`], for metrics from `origin` whose loss is detected later, at time `dropped_at`.
    pub(crate) fn record_loss_for_origin(
        &mut self,
        loss: &InputLoss,
        origin: Arc<str>,
        dropped_at: WallTime,
    ) -> Result<(), rusqlite::Error> {
        let &InputLoss { reason, lines, arrived_at } = loss;
        let amount = BatchTotals {
            lines: i64::try_from(lines).unwrap_or(i64::MAX),
            ..BatchTotals::default()
        };

        self.tallies
            .add(LinkRowId::NODE, &origin, TallyAccount::Dropped(reason), amount);
        losses::record_drop(
            self.tx,
            LinkRowId::NODE,
            &DroppedMetrics { origin, reason, amount, accepted_at: arrived_at, dropped_at },
        )
    }

    /// Drops the oldest set-aside batches, up to about `bytes` of file space.
    pub(crate) fn drop_set_aside(
        &mut self,
        bytes: u64,
        now: WallTime,
    ) -> Result<BatchTotals, rusqlite::Error> {
        let links = links::all_ids(self.tx)?;
        let mut freed_amount = BatchTotals::default();

        while should_drop_more(freed_amount, bytes) {
            let Some((id, link)) = self.oldest_set_aside(&links)? else {
                break;
            };
            freed_amount = freed_amount.plus(batches::read_batch_totals(self.tx, id)?);
            self.drop_batch(link, id, DropReason::SetAsideLimit, now)?;
        }
        Ok(freed_amount)
    }

    /// The oldest batch that one of `links` has set aside, and that link.
    fn oldest_set_aside(
        &self,
        links: &[LinkRowId],
    ) -> Result<Option<(BatchRowId, LinkRowId)>, rusqlite::Error> {
        let mut oldest = None;
        for &link in links {
            let Some(id) = set_aside::next_set_aside(self.tx, link, None, BatchRowId::NONE)? else {
                continue;
            };
            if oldest.is_none_or(|oldest| (id, link) < oldest) {
                oldest = Some((id, link));
            }
        }
        Ok(oldest)
    }

    /// Applies the next hop's response to a batch that may have been dropped while leased. If it was delivered, it no
    /// longer counts as lost.
    pub(super) fn undo_drop_if_delivered(
        &mut self,
        link: LinkRowId,
        id: BatchRowId,
        is_delivered: bool,
    ) -> Result<(), rusqlite::Error> {
        let key = (link, id);
        let loss = self
            .effects
            .dropped_while_leased
            .get(&key)
            .or_else(|| self.dropped_while_leased.get(&key));
        let Some(loss) = loss else { return Ok(()) };

        let is_first_response = self.effects.settled_dropped.insert(key);
        if is_first_response && is_delivered {
            let DroppedMetrics { origin, reason, amount, .. } = loss;
            self.tallies.transfer(
                link,
                origin,
                TallyAccount::Dropped(*reason),
                TallyAccount::Delivered,
                *amount,
            );
            losses::revert_drop(self.tx, link, loss)?;
            tracing::debug!(batch = %id, link = self.link_name(link), "dropped batch was delivered");
        }
        Ok(())
    }

    /// Records the sequence number of batch `id` as dropped. Returns its entry for the loss list.
    fn record_dropped_seq(
        &mut self,
        id: BatchRowId,
        reason: DropReason,
        dropped_at: WallTime,
    ) -> Result<DroppedMetrics, rusqlite::Error> {
        let BatchAccountingColumns { identity, seq, amount, accepted_at } =
            batches::read_summary(self.tx, id)?;
        let OriginEpoch { origin, epoch } = self.table_cache.names.look_up_identity(self.tx, identity)?;
        self.seq_records.add(SeqSetName::Dropped, epoch, [seq]);
        Ok(DroppedMetrics { origin, reason, amount, accepted_at, dropped_at })
    }
}

/// Whether a transaction that should free `bytes` of file space drops another batch.
fn should_drop_more(freed_amount: BatchTotals, bytes: u64) -> bool {
    freed_amount.estimated_file_bytes() < bytes && freed_amount.batches < MAX_DELETIONS_PER_TRANSACTION
}
