//! Applies the next hop's verdicts: a leased batch is delivered, held, unacknowledged or set aside.

use std::ops::RangeInclusive;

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

    /// Ends the delivery of `rows` over `link`, according to the next hop's verdict. The rows belong to one lease or to
    /// several. A batch is deleted once no link needs it.
    pub fn settle(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        verdict: &Verdict,
    ) -> Result<(), rusqlite::Error> {
        self.settle_all([(link, rows, verdict)])
    }

    /// Like [`Self::settle`], for several verdicts. The rows of a ring's shards are interleaved, and together form a
    /// range that is cheap to delete.
    pub(crate) fn settle_all<'v>(
        &mut self,
        verdicts: impl IntoIterator<Item = (LinkIndex, RangeInclusive<BatchId>, &'v Verdict)>,
    ) -> Result<(), rusqlite::Error> {
        verdicts
            .into_iter()
            .try_for_each(|(link, rows, verdict)| self.end_deliveries(link, rows, verdict))?;
        let mut delivered = std::mem::take(&mut self.delivered);
        delivered.sort_unstable();
        delivered.dedup();
        self.release(&delivered)
    }

    fn end_deliveries(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        verdict: &Verdict,
    ) -> Result<(), rusqlite::Error> {
        if self.records.salvages.iter().any(|salvage| salvage.is_ahead_of(&rows)) {
            self.written.postponed.push((link, rows, verdict.clone()));
            return Ok(());
        }
        let refusal = match verdict {
            Verdict::Delivered | Verdict::Retained(..) => None,
            Verdict::SetAside(reason) => Some(reason.as_str()),
            Verdict::TakenInPart { left, reason } => return self.settle_in_part(link, rows, left, reason),
        };
        // The next hop rejects a batch with an incorrect line count. Recount so that the retry succeeds.
        if refusal.is_some() {
            batches::recount_lines(self.tx, &rows)?;
        }
        self.written.settled.push((link, rows.clone()));
        let expected = BatchId::each(&rows).count();
        let mut settled = self.settle_state(link, Waiting, &rows, verdict)?;
        // The remaining rows are retries of set-aside batches, or a limit has dropped them in the meantime.
        if settled < expected {
            settled += self.settle_state(link, Aside, &rows, verdict)?;
        }
        if let Verdict::Retained(send_seq, _) = *verdict {
            let link = self.links[link].id;
            for batch in unacknowledged::of_message(self.tx, link, &rows, send_seq)? {
                self.written.retention.added.push((link, batch));
            }
        }
        if settled < expected {
            let link = self.links[link].id;
            for id in BatchId::each(&rows) {
                self.settle_dropped(link, id, refusal.is_none())?;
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
        verdict: &Verdict,
    ) -> Result<usize, rusqlite::Error> {
        let refusal = if let Verdict::SetAside(reason) = verdict { Some(reason.as_str()) } else { None };
        let is_retained = matches!(verdict, Verdict::Retained(..));
        let (link_id, from) = (self.links[link].id, Account::of(state));
        let to = if refusal.is_none() { Account::Delivered } else { Account::Aside };
        let holds = *verdict == Verdict::Delivered && self.config.links[link].hold.is_some();
        for Counted { origin, epoch, seqs, amount, earliest, .. } in
            self.list_deliveries(link_id, state, rows)?
        {
            self.tallies.transfer(link_id, &origin, from, to, amount);
            if holds {
                self.tallies.add(link_id, &origin, Account::Held, amount);
            }
            if is_retained {
                self.tallies.add(link_id, &origin, Account::Unacknowledged, amount);
            }
            if refusal.is_none() {
                let record = Record::Confirmed(&self.config.links[link].leads_to);
                self.ends.add_accepted(record, epoch, seqs, Period::at(earliest));
            }
        }
        let (name, first, last) = (&self.config.links[link].name, rows.start(), rows.end());
        match refusal {
            None => {
                if state == Aside {
                    for reason in set_aside::reasons_in(self.tx, link_id, rows)? {
                        self.written.asides.push((link, AsideChange::Delivered(reason)));
                    }
                }
                if let Verdict::Retained(send_seq, lane) = *verdict {
                    tracing::debug!(%first, %last, link = name, "batches await an acknowledgement");
                    let queue = self.config.links[link].broker_queue.as_deref().unwrap_or_default();
                    let run = runs::find_or_insert(self.tx, send_seq.run, lane, queue)?;
                    return unacknowledged::add(self.tx, link_id, state, rows, run, send_seq.number);
                }

                self.delivered.extend(BatchId::each(rows));
                let end = if holds { held::add } else { deliveries::delete_range };
                let settled = end(self.tx, link_id, state, rows)?;
                if settled > 0 {
                    tracing::debug!(%first, %last, link = name, held = holds, "batches delivered");
                }
                Ok(settled)
            }
            Some(reason) => {
                let settled = set_aside::add(self.tx, link_id, state, rows, reason)?;
                if settled > 0 {
                    tracing::debug!(%first, %last, link = name, reason, "batches set aside");
                    self.written.asides.push((link, AsideChange::SetAside(reason.to_owned())));
                }
                Ok(settled)
            }
        }
    }

    /// Settles `rows` as delivered over `link`, except for the lines in `left`. If `left` covers all lines, the next
    /// hop accepted nothing and the rows themselves are set aside.
    ///
    /// Otherwise `left` becomes a new set-aside batch, so that delivered metrics do not fill the spool and only the
    /// missing ones are resent. That batch is not compacted, so if space is low and it would be larger than the rows that
    /// it frees, the rows are set aside instead.
    fn settle_in_part(
        &mut self,
        link: LinkIndex,
        rows: RangeInclusive<BatchId>,
        left: &[u8],
        reason: &str,
    ) -> Result<(), rusqlite::Error> {
        let (lines, accepted_at) = batches::lines_and_period(self.tx, &rows)?;
        let sealed = RawBatch::of_content(left.to_vec(), accepted_at).seal(self.config.set_of(link));
        if lines <= sealed.lines
            || self.is_space_low && sealed.amount().file_bytes() > self.freed_by_delivery(link, &rows)?
        {
            return self.end_deliveries(link, rows, &Verdict::SetAside(reason.to_owned()));
        }
        let counted = self.list_deliveries(self.links[link].id, Waiting, &rows)?;
        let counted =
            counted.into_iter().chain(self.list_deliveries(self.links[link].id, Aside, &rows)?).next();
        let (hops, part_of) = batches::provenance(self.tx, &rows)?;
        self.end_deliveries(link, rows, &Verdict::Delivered)?;

        if let Some(Counted { origin, .. }) = counted {
            // Subtract the remainder, because the link counts it as accepted again in the new batch.
            let rest = Amount { lines: -i64::from(sealed.lines), ..Amount::default() };
            self.tallies.add(self.links[link].id, &origin, Account::Accepted, rest);
            self.tallies.add(self.links[link].id, &origin, Account::Delivered, rest);
        }
        // Clear the cache, which would otherwise serve the new batch although it is set aside.
        self.written.recent = None;
        let id = self.written.next_id;
        let label = self.next_label(sealed.link_set)?;
        let (hops, part_of, lane) = (hops.as_deref(), Some(&*part_of), Lane::Backlog);
        self.append_for(&[link], &sealed, RowLabel { hops, part_of, lane, ..label })?;
        self.written.by_site.retain(|&(_, row, _)| row != id);
        self.settle_state(link, Waiting, &(id..=id), &Verdict::SetAside(reason.to_owned()))?;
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
            let counted = self.list_deliveries(self.links[link].id, state, rows)?;
            bytes += counted.iter().map(|it| it.amount.file_bytes()).sum::<u64>();
        }
        Ok(bytes)
    }
}
