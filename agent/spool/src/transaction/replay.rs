//! Replays held and unacknowledged batches.
//!
//! A replay assigns each batch a new sequence number, because the next hop would discard the old one as a duplicate.

use forwarder::{Epoch, Lane, Period, Wall};
use rusqlite::Connection;
use topology::model::Pattern;

use super::{Counted, SpoolTransaction};
use crate::ids::DeliveryState::Held;
use crate::ids::LinkIndex;
use crate::tables::batches::{self, RowLabel};
use crate::tables::deliveries::FoundDelivery;
use crate::tables::held::{self, HeldLines, ReplayHistory};
use crate::tables::names::{self, Names, OriginEpoch};
use crate::tables::seen::Record;
use crate::{DropReason, Number, RawBatch, Records};

/// The sequence numbers for one replay over one link. They use a separate epoch, so that other next hops see no gaps.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ReplayNumbers {
    pub(crate) epoch: Epoch,
    pub(crate) next_seq: u64,
}

/// The result of replaying a held batch.
pub(crate) struct Replayed {
    /// Number of lines replayed.
    pub(crate) lines: u64,
    /// Whether the held batch itself was requeued. Otherwise its lines were copied.
    pub(crate) is_in_place: bool,
}

impl ReplayNumbers {
    pub(crate) fn draw(db: &Connection) -> Result<Self, rusqlite::Error> {
        Ok(Self { epoch: names::random_epoch(db)?, next_seq: 1 })
    }
}

impl SpoolTransaction<'_> {
    /// Requeues `delivery` for `link`, with the next sequence number from `numbers`. With a `pattern`, only the matching
    /// lines are copied and the original stays. If another link shares the batch, all lines are copied. A corrupt batch
    /// is lost as a whole.
    pub(crate) fn replay(
        &mut self,
        link: LinkIndex,
        delivery: &FoundDelivery,
        pattern: Option<&Pattern>,
        is_by_spool_command: bool,
        numbers: &mut ReplayNumbers,
        now: Wall,
    ) -> Result<Replayed, rusqlite::Error> {
        let &FoundDelivery { link: link_id, state, batch: id, .. } = delivery;
        // Clear the cache, which has the old sequence numbers.
        self.written.recent = None;

        if self.records.readers.other.of_batch(self.tx, id)?.is_none() {
            self.lose_corrupt(delivery, now)?;
            return Ok(Replayed { lines: 0, is_in_place: false });
        }

        let replayed_at = if is_by_spool_command { Some(now) } else { delivery.replayed_at };
        let mut history = ReplayHistory { requeued_at: Some(now), replayed_at, ..ReplayHistory::default() };
        if let Some(pattern) = pattern {
            history.copy_of = Some(id);
            let lines = self.copy_lines(link, delivery, Some(pattern), Period::at(now), history, numbers)?;
            if lines > 0 {
                held::add_matched_pattern(self.tx, delivery, pattern)?;
            }
            return Ok(Replayed { lines, is_in_place: false });
        }

        // A held batch counts as accepted now, so that no later hop drops it for its age. An unacknowledged batch must
        // keep holding back the watermark.
        let accepted_at = if state == Held { Period::at(now) } else { delivery.accepted_at };
        history.sent_at = Some(delivery.delivered_at.first);

        if held::is_shared(self.tx, link_id, id)? {
            let lines = self.copy_lines(link, delivery, None, accepted_at, history, numbers)?;
            if lines > 0 {
                self.remove_confirmed(link_id, state, id)?;
            }
            return Ok(Replayed { lines, is_in_place: false });
        }

        let Some(Counted { amount, .. }) = self.remove_confirmed(link_id, state, id)? else {
            return Ok(Replayed { lines: 0, is_in_place: false });
        };

        let RowLabel { origin, identity, seq, .. } = self.take_number(numbers)?;
        batches::renumber(self.tx, id, identity, seq, accepted_at)?;
        self.add_to_backlog(link_id, id, &origin, amount)?;
        held::set_history(self.tx, link_id, id, history)?;

        tracing::debug!(
            batch = %id,
            link = self.config.links[link].name,
            number = Number { origin, epoch: numbers.epoch, seq }.shown(),
            "batch replayed"
        );
        Ok(Replayed { lines: amount.lines.unsigned_abs(), is_in_place: true })
    }

    /// Counts the corrupt batch of `delivery` as accepted again and then lost.
    fn lose_corrupt(&mut self, delivery: &FoundDelivery, now: Wall) -> Result<(), rusqlite::Error> {
        let &FoundDelivery { link, state, batch: id, .. } = delivery;
        let Some(Counted { origin, amount, .. }) = self.remove_confirmed(link, state, id)? else {
            return Ok(());
        };

        self.add_to_backlog(link, id, &origin, amount)?;
        self.drop_delivery(link, id, DropReason::Corrupt, now)?;
        self.drop_damaged(id, now)
    }

    /// Copies the lines of `delivery` that match `pattern` into a new batch for `link`. Returns the line count.
    fn copy_lines(
        &mut self,
        link: LinkIndex,
        delivery: &FoundDelivery,
        pattern: Option<&Pattern>,
        accepted_at: Period,
        history: ReplayHistory,
        numbers: &mut ReplayNumbers,
    ) -> Result<u64, rusqlite::Error> {
        let Records { names, readers, .. } = &mut *self.records;
        let lines = HeldLines::read(self.tx, names, &mut readers.other, delivery, pattern)?;
        let Some(HeldLines { number, hops, batch }) = lines else { return Ok(0) };
        let sealed = RawBatch { accepted_at, ..batch }.seal(self.config.set_of(link));

        let label = self.take_number(numbers)?;
        let part_of = number.to_string();
        let label = RowLabel { hops: hops.as_deref(), part_of: Some(&part_of), ..label };

        let copy = self.written.next_id;
        self.written.late.push(copy..=copy);
        self.append_for(&[link], &sealed, label)?;
        held::set_history(self.tx, delivery.link, copy, history)?;
        tracing::debug!(batch = %delivery.batch, link = self.config.links[link].name, %copy, "batch replayed");
        Ok(sealed.lines.into())
    }

    /// Allocates the next sequence number from `numbers`, for a batch of this node in the backlog lane.
    pub(super) fn take_number(
        &mut self,
        numbers: &mut ReplayNumbers,
    ) -> Result<RowLabel<'static>, rusqlite::Error> {
        let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, self.records.names.own[0])?;
        let identity = Names::row_of(self.tx, &origin, numbers.epoch)?;

        let seq = numbers.next_seq;
        numbers.next_seq += 1;
        self.ends.add(Record::Numbered(&origin), numbers.epoch, [seq]);

        Ok(RowLabel {
            identity,
            origin,
            epoch: numbers.epoch,
            seq,
            hops: None,
            part_of: None,
            lane: Lane::Backlog,
        })
    }
}
