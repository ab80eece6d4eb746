//! Replays or evicts held batches. The next hop already has them, so eviction is not a loss.
//!
//! A replay assigns each batch a new sequence number, because the next hop would discard the old one as a duplicate.

use std::sync::Arc;

use forwarder::{Epoch, Lane, Period, Wall};
use rusqlite::Connection;
use topology::model::Pattern;

use super::{Counted, DELETED_AT_ONCE, SpoolTransaction};
use crate::ids::DeliveryState::Held;
use crate::ids::{BatchId, LinkId, LinkIndex};
use crate::tables::batches::{self, RowLabel};
use crate::tables::held::{self, COPY_OF, HeldBatch, HeldLines, MATCHED, REPLAYED};
use crate::tables::names::{self, Names, OriginEpoch};
use crate::tables::seen::Record;
use crate::tables::tally::Account;
use crate::tables::{deliveries, unacknowledged};
use crate::{Amount, DropReason, Number, RawBatch, Records};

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
    /// Requeues the held batch `id` for `link`, with the next sequence number from `numbers`. Its acceptance time
    /// becomes `now`, so that no later hop drops it immediately. With a `pattern`, only the matching lines are copied
    /// and the original stays held. If another link shares the batch, all lines are copied. A corrupt batch is lost as
    /// a whole.
    pub(crate) fn replay(
        &mut self,
        (link, id): (LinkIndex, BatchId),
        pattern: Option<&Pattern>,
        numbers: &mut ReplayNumbers,
        now: Wall,
    ) -> Result<Replayed, rusqlite::Error> {
        let link_id = self.links[link].id;
        // Clear the cache, which has the old sequence numbers.
        self.written.recent = None;
        if self.records.readers.other.of_batch(self.tx, id)?.is_none() {
            self.lose_held(link_id, id, now)?;
            return Ok(Replayed { lines: 0, is_in_place: false });
        }
        // An unacknowledged original must keep holding back the watermark.
        let stays_held =
            pattern.is_some() || !unacknowledged::find(self.tx, link_id, &(id..=id), 1)?.is_empty();
        if stays_held || held::is_shared(self.tx, link_id, id)? {
            let lines = self.copy_lines((link, id), pattern, numbers, now)?;
            if !stays_held {
                self.end_hold(link_id, id)?;
            }
            return Ok(Replayed { lines, is_in_place: false });
        }
        let Some(Counted { amount, .. }) = self.end_hold(link_id, id)? else {
            return Ok(Replayed { lines: 0, is_in_place: false });
        };
        let (origin, identity, seq) = self.take_number(numbers)?;
        batches::renumber(self.tx, id, identity, seq, now)?;
        self.add_to_backlog(link_id, id, &origin, amount, Some(REPLAYED))?;
        tracing::debug!(
            batch = %id,
            link = self.config.links[link].name,
            number = Number { origin, epoch: numbers.epoch, seq }.shown(),
            "batch replayed"
        );
        Ok(Replayed { lines: amount.lines.unsigned_abs(), is_in_place: true })
    }

    /// Counts the corrupt held batch `id` as accepted again and then lost by `link`.
    fn lose_held(&mut self, link: LinkId, id: BatchId, now: Wall) -> Result<(), rusqlite::Error> {
        let Some(Counted { origin, amount, .. }) = self.end_hold(link, id)? else { return Ok(()) };
        self.add_to_backlog(link, id, &origin, amount, Some(REPLAYED))?;
        self.drop_delivery(link, id, DropReason::Corrupt, now)?;
        self.drop_damaged(id, now)
    }

    /// Copies the lines of the held batch `id` that match `pattern` into a new batch for `link`. Returns the line
    /// count.
    fn copy_lines(
        &mut self,
        (link, id): (LinkIndex, BatchId),
        pattern: Option<&Pattern>,
        numbers: &mut ReplayNumbers,
        now: Wall,
    ) -> Result<u64, rusqlite::Error> {
        let Records { names, readers, .. } = &mut *self.records;
        let held = HeldLines::read(self.tx, names, &mut readers.other, (self.links[link].id, id), pattern)?;
        let Some(HeldLines { number, hops, batch }) = held else { return Ok(0) };
        let batch = RawBatch { accepted_at: Period::at(now), ..batch };
        let sealed = batch.seal(self.config.set_of(link));
        let (origin, identity, seq) = self.take_number(numbers)?;
        let (epoch, part_of) = (numbers.epoch, number.to_string());
        let (hops, part_of, lane) = (hops.as_deref(), Some(&*part_of), Lane::Backlog);
        let copy = self.written.next_id;
        self.written.late.push(copy..=copy);
        self.append_for(&[link], &sealed, RowLabel { identity, origin, epoch, seq, hops, part_of, lane })?;
        tracing::debug!(batch = %id, link = self.config.links[link].name, %copy, "batch replayed");
        let link_id = self.links[link].id;
        match pattern {
            Some(pattern) => {
                held::mark(self.tx, link_id, copy, &format!("{COPY_OF}{id} {REPLAYED}"))?;
                held::mark(self.tx, link_id, id, &format!("{MATCHED}{}", pattern.as_str()))?;
            }
            None => held::mark(self.tx, link_id, copy, REPLAYED)?,
        }
        Ok(sealed.lines.into())
    }

    /// Allocates the next sequence number from `numbers`. Returns the origin (this node), the identity row and the
    /// number.
    pub(super) fn take_number(
        &mut self,
        numbers: &mut ReplayNumbers,
    ) -> Result<(Arc<str>, i64, u64), rusqlite::Error> {
        let OriginEpoch { origin, .. } = self.records.names.identity(self.tx, self.records.names.own[0])?;
        let identity = Names::row_of(self.tx, &origin, numbers.epoch)?;
        let seq = numbers.next_seq;
        numbers.next_seq += 1;
        self.ends.add(Record::Numbered(&origin), numbers.epoch, [seq]);
        Ok((origin, identity, seq))
    }

    /// Evicts the oldest held batches of all links, up to about `bytes` of file space. Unacknowledged batches go last,
    /// and are listed as unverified.
    pub(crate) fn evict_held(&mut self, bytes: u64, now: Wall) -> Result<Amount, rusqlite::Error> {
        let links = held::worth_evicting(self.tx)?;
        let mut evicted = self.evict_while(&links, |evicted, _| evicted.file_bytes() < bytes)?;
        if evicted.batches > 0 {
            return Ok(evicted);
        }
        while evicted.batches < DELETED_AT_ONCE
            && evicted.file_bytes() < bytes
            && let Some(oldest) = held::oldest(self.tx, &links, &self.pinned)?
        {
            self.list_unverified(oldest.link, oldest.batch, now)?;
            if oldest.batch < self.pinned.start || self.pinned.is_empty() {
                self.written.retention.evicted.insert(oldest.link, oldest.batch);
            }
            evicted = evicted.plus(self.evict(oldest)?);
        }
        Ok(evicted)
    }

    /// Evicts the oldest held batches of `link`, up to about this many stored `bytes`.
    pub(crate) fn evict_held_of(&mut self, link: LinkIndex, bytes: u64) -> Result<Amount, rusqlite::Error> {
        self.evict_while(&[self.links[link].id], |evicted, _| evicted.bytes.unsigned_abs() < bytes)
    }

    /// Evicts the oldest batches that `links` hold while `is_wanted` returns true. The predicate receives the amount
    /// evicted so far and the next batch. Returns the total evicted. Unacknowledged batches are kept.
    pub(crate) fn evict_while(
        &mut self,
        links: &[LinkId],
        is_wanted: impl Fn(&Amount, HeldBatch) -> bool,
    ) -> Result<Amount, rusqlite::Error> {
        let (mut evicted, mut from) = (Amount::default(), BatchId::MIN);
        let links = held::with_acknowledged(self.tx, links)?;
        while let Some(oldest) = held::oldest_acknowledged(self.tx, &links, &self.pinned, from)?
            && evicted.batches < DELETED_AT_ONCE
            && is_wanted(&evicted, oldest)
        {
            (evicted, from) = (evicted.plus(self.evict(oldest)?), oldest.batch);
        }
        Ok(evicted)
    }

    fn evict(&mut self, HeldBatch { link, batch, .. }: HeldBatch) -> Result<Amount, rusqlite::Error> {
        let held = self.end_hold(link, batch)?;
        tracing::debug!(%batch, link = self.link_name(link), "held batch evicted");
        self.release(&[batch])?;
        Ok(held.map(|held| held.amount).unwrap_or_default())
    }

    /// Removes the hold on batch `id` for `link`. Returns `None` if it is not held. The caller must then call
    /// [`Self::release`] or requeue the batch.
    pub(super) fn end_hold(&mut self, link: LinkId, id: BatchId) -> Result<Option<Counted>, rusqlite::Error> {
        let held = self.list_deliveries(link, Held, &(id..=id))?.pop();
        if let Some(Counted { origin, amount, .. }) = &held {
            self.tallies.add(link, origin, Account::Held, Amount::default().minus(*amount));
            if !unacknowledged::find(self.tx, link, &(id..=id), 1)?.is_empty() {
                self.count_unacknowledged(link, Amount::default().minus(*amount));
            }
        }
        deliveries::delete(self.tx, link, Held, id)?;
        Ok(held)
    }
}
