//! Applies the next hop's responses: a leased batch is delivered, held, unacknowledged or set aside.

use std::ops::RangeInclusive;

use forwarder::wire::SendSeq;
use forwarder::{Lane, Period, Wall};

use super::{AsideChange, Counted, SpoolTransaction};
use crate::ids::DeliveryState::{self, Aside, Waiting};
use crate::ids::{BatchId, LinkIndex};
use crate::tables::batches::{self, RowLabel};
use crate::tables::seen::Record;
use crate::tables::tally::Account;
use crate::tables::{deliveries, held, links, runs, set_aside, unacknowledged};
use crate::{Amount, RawBatch, Verdict};

impl SpoolTransaction<'_> {
    /// Records that the next hop of `link` confirmed a batch. Call this before [`Self::settle`], which stamps held
    /// batches with this time.
    pub(crate) fn note_confirmed(&self, link: LinkIndex, now: Wall) -> Result<(), rusqlite::Error> {
        let config = &self.config.links[link];
        let is_purged = config.hold.is_none() && !config.awaits_acks;
        links::note_confirmed(self.tx, self.links[link].id, is_purged, now)
    }

    /// Ends the delivery of `rows` over `link`, according to the `outcome`. The rows belong to one lease or to
    /// several. A batch is deleted once no link needs it.
    pub fn settle(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        outcome: &Verdict,
    ) -> Result<(), rusqlite::Error> {
        self.settle_all([(link, rows, outcome)])
    }

    /// Like [`Self::settle`], for several outcomes. The rows of a ring's shards are interleaved, and together form a
    /// range that is cheap to delete.
    pub(crate) fn settle_all<'v>(
        &mut self,
        outcomes: impl IntoIterator<Item = (LinkIndex, RangeInclusive<BatchId>, &'v Verdict)>,
    ) -> Result<(), rusqlite::Error> {
        for (link, rows, outcome) in outcomes {
            self.end_deliveries(link, rows, outcome)?;
        }

        let mut delivered_ids = std::mem::take(&mut self.delivered);
        delivered_ids.sort_unstable();
        delivered_ids.dedup();
        self.release(&delivered_ids)
    }

    fn end_deliveries(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        outcome: &Verdict,
    ) -> Result<(), rusqlite::Error> {
        // The rows are still in a corrupt file, so the outcome has to wait until they are copied.
        if self.records.salvages.iter().any(|salvage| salvage.is_ahead_of(&rows)) {
            self.written.postponed.push((link, rows, outcome.clone()));
            return Ok(());
        }

        let is_rejected = match outcome {
            Verdict::Delivered | Verdict::Retained(..) => false,
            Verdict::SetAside(_) => true,
            Verdict::TakenInPart { left: rejected_lines, reason } => {
                return self.settle_in_part(link, rows, rejected_lines, reason);
            }
        };

        // The next hop rejects a batch with an incorrect line count. Recount so that the retry succeeds.
        if is_rejected {
            batches::recount_lines(self.tx, &rows)?;
        }

        self.written.settled.push((link, rows.clone()));
        let row_count = BatchId::each(&rows).count();
        let mut settled_count = self.settle_state(link, Waiting, &rows, outcome)?;

        // The remaining rows may be retries of set-aside batches.
        if settled_count < row_count {
            settled_count += self.settle_state(link, Aside, &rows, outcome)?;
        }

        let link_id = self.links[link].id;
        if let Verdict::Retained(send_seq, _) = *outcome {
            for batch in unacknowledged::of_message(self.tx, link_id, &rows, send_seq)? {
                self.written.retention.added.push((link_id, batch));
            }
        }

        // A limit may have dropped the rest in the meantime.
        if settled_count < row_count {
            for id in BatchId::each(&rows) {
                self.settle_dropped(link_id, id, !is_rejected)?;
            }
        }
        Ok(())
    }

    /// Settles the `rows` that are in `state` and returns their count.
    fn settle_state(
        &mut self,
        link: LinkIndex,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
        outcome: &Verdict,
    ) -> Result<usize, rusqlite::Error> {
        match outcome {
            // A partially accepted lease is split before it gets here.
            Verdict::Delivered | Verdict::TakenInPart { .. } => self.mark_delivered(link, state, rows),
            Verdict::Retained(send_seq, lane) => {
                self.mark_unacknowledged(link, state, rows, *send_seq, *lane)
            }
            Verdict::SetAside(reason) => self.mark_set_aside(link, state, rows, reason),
        }
    }

    /// Holds or removes the deliveries of the `rows` that are in `state`. Returns their count.
    fn mark_delivered(
        &mut self,
        link: LinkIndex,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
    ) -> Result<usize, rusqlite::Error> {
        let link_id = self.links[link].id;
        let name = &self.config.links[link].name;
        let is_held = self.config.links[link].hold.is_some();

        let count = if is_held {
            self.record_confirmed_rows(link, state, rows, Some(Account::Held))?;
            held::add(self.tx, link_id, state, rows)?
        } else {
            self.record_confirmed_rows(link, state, rows, None)?;
            deliveries::delete_range(self.tx, link_id, state, rows)?
        };
        self.delivered.extend(BatchId::each(rows));

        if count > 0 {
            tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, held = is_held, "batches delivered");
        }
        Ok(count)
    }

    /// Retains the `rows` that are in `state` until a reader acknowledges message `send_seq`. Returns their count.
    fn mark_unacknowledged(
        &mut self,
        link: LinkIndex,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
        send_seq: SendSeq,
        lane: Lane,
    ) -> Result<usize, rusqlite::Error> {
        let name = &self.config.links[link].name;
        self.record_confirmed_rows(link, state, rows, Some(Account::Unacknowledged))?;
        tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, "batches await an acknowledgement");

        let queue = self.config.links[link].broker_queue.as_deref().unwrap_or_default();
        let run = runs::find_or_insert(self.tx, send_seq.run, lane, queue)?;
        unacknowledged::add(self.tx, self.links[link].id, state, rows, run, send_seq.number)
    }

    /// Sets the `rows` that are in `state` aside. Returns their count.
    fn mark_set_aside(
        &mut self,
        link: LinkIndex,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
        reason: &str,
    ) -> Result<usize, rusqlite::Error> {
        let link_id = self.links[link].id;
        for Counted { origin, amount, .. } in self.list_deliveries(link_id, state, rows)? {
            self.tallies.transfer(link_id, &origin, Account::of(state), Account::Aside, amount);
        }

        let count = set_aside::add(self.tx, link_id, state, rows, reason)?;
        if count > 0 {
            let name = &self.config.links[link].name;
            tracing::debug!(first = %rows.start(), last = %rows.end(), link = name, reason, "batches set aside");
            self.written.asides.push((link, AsideChange::SetAside(reason.to_owned())));
        }
        Ok(count)
    }

    /// Counts the `rows` that are in `state` as delivered, and records their sequence numbers as confirmed. Batches
    /// that stay in the spool also count in `retention_account`.
    fn record_confirmed_rows(
        &mut self,
        link: LinkIndex,
        state: DeliveryState,
        rows: &RangeInclusive<BatchId>,
        retention_account: Option<Account>,
    ) -> Result<(), rusqlite::Error> {
        let link_id = self.links[link].id;
        for group in self.list_deliveries(link_id, state, rows)? {
            let Counted { origin, epoch, seqs, amount, earliest, .. } = group;
            self.tallies.transfer(link_id, &origin, Account::of(state), Account::Delivered, amount);
            if let Some(account) = retention_account {
                self.tallies.add(link_id, &origin, account, amount);
            }

            let record = Record::Confirmed(&self.config.links[link].leads_to);
            self.ends.add_accepted(record, epoch, seqs, Period::at(earliest));
        }

        // A retry has succeeded, so the other batches with the same reason can return to the backlog.
        if state == Aside {
            for reason in set_aside::reasons_in(self.tx, link_id, rows)? {
                self.written.asides.push((link, AsideChange::Delivered(reason)));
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
    fn settle_in_part(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        rejected_lines: &[u8],
        reason: &str,
    ) -> Result<(), rusqlite::Error> {
        let (lines, accepted_at) = batches::lines_and_period(self.tx, &rows)?;
        let remainder =
            RawBatch::of_content(rejected_lines.to_vec(), accepted_at).seal(self.config.set_of(link));

        let is_fully_rejected = lines <= remainder.lines;
        if is_fully_rejected
            || (self.is_space_low && remainder.amount().file_bytes() > self.freed_by_delivery(link, &rows)?)
        {
            return self.end_deliveries(link, rows, &Verdict::SetAside(reason.to_owned()));
        }

        // Read the deliveries before they end.
        let link_id = self.links[link].id;
        let mut groups = self.list_deliveries(link_id, Waiting, &rows)?;
        groups.extend(self.list_deliveries(link_id, Aside, &rows)?);
        let (hops, part_of) = batches::provenance(self.tx, &rows)?;
        self.end_deliveries(link, rows, &Verdict::Delivered)?;

        if let Some(Counted { origin, .. }) = groups.first() {
            // Subtract the remainder, because the link counts it as accepted again in the new batch.
            let correction = Amount { lines: -i64::from(remainder.lines), ..Amount::default() };
            self.tallies.add(link_id, origin, Account::Accepted, correction);
            self.tallies.add(link_id, origin, Account::Delivered, correction);
        }

        // Clear the cache, which would otherwise serve the new batch although it is set aside.
        self.written.recent = None;

        let id = self.written.next_id;
        let label = RowLabel {
            hops: hops.as_deref(),
            part_of: Some(&part_of),
            lane: Lane::Backlog,
            ..self.next_label(remainder.link_set)?
        };
        self.append_for(&[link], &remainder, label)?;

        // A set-aside batch must not overtake the backlog.
        self.written.by_site.retain(|&(_, row, _)| row != id);
        self.mark_set_aside(link, Waiting, &(id..=id), reason)?;
        Ok(())
    }

    /// The file bytes of the `rows` that `link` has not delivered yet.
    fn freed_by_delivery(
        &mut self,
        link: LinkIndex,
        rows: &RangeInclusive<BatchId>,
    ) -> Result<u64, rusqlite::Error> {
        let mut bytes = 0;
        for state in [Waiting, Aside] {
            for group in self.list_deliveries(self.links[link].id, state, rows)? {
                bytes += group.amount.file_bytes();
            }
        }
        Ok(bytes)
    }
}
