//! Resends held batches.
//!
//! A replay copies the batches that it filters or that several links share, and a copy is about five times as large as
//! a compacted original. The replay therefore pins its selection against eviction and, when space is low, copies only
//! as fast as the link delivers.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::Wall;
use rusqlite::Connection;
use topology::model::{Pattern, PatternError};

use super::{ChangeAction, FoundDelivery};
use crate::file::limits::Usage;
use crate::tables::bodies::BodyReader;
use crate::tables::held::{self, COPY_OF, HeldLines, MATCHED, REPLAYED};
use crate::tables::schema::{self, Names};
use crate::tables::tally::{self, Account};
use crate::transaction::ReplayNumbers;
use crate::{Spool, SpoolError};

/// A confirmation may have happened up to this much later than its stored timestamp.
const CONFIRMED_LATER: Duration = Duration::from_secs(1);
/// A timestamp this far in the future was written by a clock that was ahead.
const AHEAD: Duration = Duration::from_secs(60);
/// Space that a replay keeps free for its next copies (less in a small spool). If the pinned batches do not leave this
/// much, the replay borrows it from the headroom for new metrics.
const WINDOW_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// The progress of a replay.
#[derive(Debug, Clone)]
pub(super) struct Replay {
    pub(super) confirmed: RangeInclusive<Wall>,
    pattern: Option<Pattern>,
    only_once: bool,
    until_now: bool,
    /// The sequence numbers for the current link, allocated when its first batch is replayed.
    numbers: Option<ReplayNumbers>,
    /// The number of lines that the link has delivered so far, if the replay is blocked waiting for space.
    pub(super) blocked_at_delivered: Option<i64>,
}

impl Replay {
    /// Creates the replay for `action`. Returns `None` for other actions.
    pub(super) fn of(action: &ChangeAction) -> Result<Option<Self>, PatternError> {
        let ChangeAction::Replay { confirmed_ms: confirmed, pattern, only_once, until_now } = action else {
            return Ok(None);
        };
        Ok(Some(Self {
            confirmed: *confirmed.start() - CONFIRMED_LATER..=*confirmed.end(),
            pattern: pattern.as_deref().map(Pattern::parse).transpose()?,
            only_once: *only_once,
            until_now: *until_now,
            numbers: None,

            blocked_at_delivered: None,
        }))
    }

    /// Filters the held batches in `found` down to the ones to replay.
    pub(super) fn select(
        &self,
        db: &Connection,
        found: Vec<FoundDelivery>,
    ) -> Result<Vec<FoundDelivery>, rusqlite::Error> {
        let mut selected = Vec::new();
        for found in found {
            let is_due = self.covers(found.confirmed_at) && !(self.only_once && self.is_repeat(&found));
            if is_due && !self.covers_original(db, &found)? {
                selected.push(found);
            }
        }
        Ok(selected)
    }

    fn covers(&self, at: Option<Wall>) -> bool {
        let future = *self.confirmed.end() + AHEAD;
        at.is_some_and(|at| self.confirmed.contains(&at) || self.until_now && at > future)
    }

    /// Whether an earlier run already sent these lines. A replayed batch's acceptance time is the time of that run.
    fn is_repeat(&self, found: &FoundDelivery) -> bool {
        found.marks.split(' ').any(|mark| match mark.strip_prefix(MATCHED) {
            Some(matched) => self.pattern.as_ref().is_some_and(|pattern| pattern.as_str() == matched),
            None => mark == REPLAYED && self.until_now && self.covers(Some(found.accepted_at.first)),
        })
    }

    /// Whether `found` is a copy of lines whose original batch is also selected. Always false without a pattern,
    /// because such a replay removes the original from the held batches first.
    fn covers_original(&self, db: &Connection, found: &FoundDelivery) -> Result<bool, rusqlite::Error> {
        let original = found.marks.split(' ').find_map(|mark| mark.strip_prefix(COPY_OF)?.parse().ok());
        let Some(original) = original.filter(|_| self.reads_lines()) else { return Ok(false) };
        Ok(self.covers(held::confirmed_at(db, found.link, original)?))
    }

    /// Sets the number of lines that each batch in `found` would send.
    pub(super) fn count_lines(
        &self,
        db: &Connection,
        names: &mut Names,
        bodies: &mut BodyReader,
        found: &mut [FoundDelivery],
    ) -> Result<(), rusqlite::Error> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        for found in found {
            let held = HeldLines::read(db, names, bodies, (found.link, found.batch), Some(pattern))?;
            found.lines = held.map_or(0, |held| held.batch.lines.into());
        }
        Ok(())
    }

    /// Whether the replay filters the lines of each batch.
    pub(super) fn reads_lines(&self) -> bool {
        self.pattern.is_some()
    }

    /// Resets the state for the next link.
    pub(super) fn begin_list(&mut self) {
        self.numbers = None;
    }
}

impl Spool {
    /// Evicts unpinned held batches to make space for replaying `found` over link number `link`. Returns false if the
    /// link has to deliver some of its backlog first.
    fn make_space_for(
        &mut self,
        replay: &Replay,
        link: usize,
        found: &[FoundDelivery],
    ) -> Result<bool, SpoolError> {
        let backlog_bytes = schema::backlog_bytes(&self.db, self.links[link].row)?.unsigned_abs();
        // The other half of the link's own limit stays free for fresh metrics.
        let fills_link = self.config.links[link].max_size_bytes.is_some_and(|max| backlog_bytes > max / 2);
        if fills_link || self.excess_bytes() > 0 {
            return Ok(false);
        }
        let mut copies = replay.reads_lines();
        for found in found {
            copies = copies || held::is_shared(&self.db, found.link, found.batch)?;
        }
        if !copies {
            return Ok(true);
        }
        let (limits, is_running) = (self.disk.limits, !self.config.is_from_file);
        let window_bytes = WINDOW_BYTES_MAX.min(limits.max_size_bytes / 32);
        let with_window = |usage: Usage| Usage { pages_bytes: usage.pages_bytes + window_bytes, ..usage };
        // Only the running agent knows the real limit, and only its links drain.
        while is_running && self.evict_held(limits.held_excess_bytes(with_window(self.disk.usage)))? {
            self.measure();
        }
        let usage = with_window(self.disk.usage);
        let may_borrow = is_running && backlog_bytes < window_bytes && limits.fits_with_held(usage);
        Ok(limits.held_excess_bytes(usage) == 0 || may_borrow)
    }

    /// Resends the held batches in `found` and sets their line counts, unless this is a dry run. If there is no space,
    /// it only sets [`Replay::blocked_at_delivered`].
    pub(super) fn replay(
        &mut self,
        replay: &mut Replay,
        found: &mut Vec<FoundDelivery>,
        is_dry_run: bool,
        now: Wall,
    ) -> Result<(), SpoolError> {
        replay.blocked_at_delivered = None;
        let row = found.first().map(|first| first.link);
        let Some(link) = self.links.iter().position(|link| Some(link.row) == row) else {
            // The slice is empty, or the link is no longer in the topology.
            found.clear();
            return Ok(());
        };
        if is_dry_run {
            return Ok(());
        }
        if !self.make_space_for(replay, link, found)? {
            let delivered = tally::amount(&self.db, self.links[link].row, Account::Delivered)?;
            replay.blocked_at_delivered = Some(delivered.lines);
            return Ok(());
        }
        let mut numbers = match replay.numbers {
            Some(numbers) => numbers,
            None => ReplayNumbers::draw(&self.db)?,
        };
        let mut waiting = Vec::new();
        self.transact(|transaction| {
            found.iter_mut().try_for_each(|found| {
                let pattern = replay.pattern.as_ref();
                let replayed = transaction.replay((link, found.batch), pattern, &mut numbers, now)?;
                found.lines = replayed.lines;
                waiting.extend(replayed.is_in_place.then_some(found.batch));
                Ok(())
            })
        })?;
        replay.numbers = Some(numbers);
        self.links[link].leases.replayed(&waiting);
        // The next slice needs to know how much space is left after these copies.
        self.measure();
        Ok(())
    }
}
