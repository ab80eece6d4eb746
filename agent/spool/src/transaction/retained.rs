//! Ends the retention of unacknowledged batches: they are deleted, queued again, or listed as unverified.

use std::sync::Arc;

use forwarder::Wall;

use super::{Counted, SpoolTransaction};
use crate::ids::{BatchId, LinkId};
use crate::retention::ledger::{Decision, Outcome};
use crate::tables::batches::{self, BatchSummary};
use crate::tables::losses;
use crate::tables::tally::Account;
use crate::tables::unacknowledged::{self, UnacknowledgedBatch};
use crate::{Amount, SpoolLink};

/// A batch is resent at most this often. A subscriber that never acknowledges would otherwise cause an endless loop.
const RESENDS_MAX: u8 = 8;

impl SpoolTransaction<'_> {
    /// Writes the next `decisions` of the ledgers. Skips batches that were evicted or replayed in the meantime.
    pub(crate) fn decide(
        &mut self,
        decisions: &[(LinkId, Decision)],
        now: Wall,
    ) -> Result<(), rusqlite::Error> {
        let mut ended = Vec::new();
        for &(link, Decision { send_seq, ref rows, outcome }) in decisions {
            let config = SpoolLink::index_of(self.links, link).map(|index| &self.config.links[index]);
            let queue = config.and_then(|it| it.broker_queue.as_deref());
            for batch in unacknowledged::of_message(self.tx, link, rows, send_seq)? {
                tracing::debug!(batch = %batch.id, link = self.link_name(link), ?outcome, "retention ended");
                match (outcome, queue.filter(|queue| batch.was_sent_to(queue))) {
                    (Outcome::Acknowledged, _) => {}
                    (Outcome::Lost, _) if batch.resends >= RESENDS_MAX => {
                        self.list_unverified(link, batch.id, now)?
                    }
                    // The link's watermarks now make the readers verify the message.
                    (Outcome::Unawaited, Some(queue)) => self.record_issued(queue, send_seq),
                    (Outcome::Lost | Outcome::Unawaited, _) => {
                        self.requeue(link, batch)?;
                        continue;
                    }
                }
                if config.is_some_and(|it| it.hold.is_none()) {
                    self.end_hold(link, batch.id)?;
                    ended.push(batch.id);
                } else {
                    unacknowledged::unmark(self.tx, link, &batch)?;
                    self.count_unacknowledged(
                        link,
                        Amount::default().minus(batches::amount(self.tx, batch.id)?),
                    );
                }
            }
        }
        self.written.retention.decisions = (decisions.len(), now);
        ended.sort_unstable();
        ended.dedup();
        self.release(&ended)
    }

    /// Queues batch `id` again if it is unacknowledged. The ledger's later decision about its message has no effect.
    pub(crate) fn requeue_unacknowledged(
        &mut self,
        link: LinkId,
        id: BatchId,
        now: Wall,
    ) -> Result<(), rusqlite::Error> {
        self.written.retention.decisions.1 = now;
        unacknowledged::find(self.tx, link, &(id..=id), 1)?
            .pop()
            .map_or(Ok(()), |batch| self.requeue(link, batch))
    }

    /// Queues a batch again. It keeps its sequence number, so that a reader that already has it can skip it.
    fn requeue(&mut self, link: LinkId, batch: UnacknowledgedBatch) -> Result<(), rusqlite::Error> {
        let Some(Counted { origin, amount, .. }) = self.end_hold(link, batch.id)? else { return Ok(()) };
        // The link rewinds to this batch, and later batches in the cache may already be delivered.
        self.written.recent = None;
        self.add_to_backlog(link, batch.id, &origin, amount, Some(&batch.marks_for_resend()))?;
        self.written.retention.requeued.push((link, batch, amount.lines));
        Ok(())
    }

    pub(super) fn list_unverified(
        &self,
        link: LinkId,
        id: BatchId,
        now: Wall,
    ) -> Result<(), rusqlite::Error> {
        let BatchSummary { amount, accepted_at, .. } = batches::summary(self.tx, id)?;
        losses::add_unverified(self.tx, link, amount, accepted_at, now)
    }

    /// Adds `amount` to the unacknowledged batches of `link`. Their bytes are counted only as held.
    pub(super) fn count_unacknowledged(&mut self, link: LinkId, amount: Amount) {
        let (from, to) = (Account::UnacknowledgedOffset, Account::Unacknowledged);
        self.tallies.transfer(link, &Arc::default(), from, to, Amount { bytes: 0, ..amount });
    }
}
