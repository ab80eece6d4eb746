//! Sends held batches again.

use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::Wall;
use rusqlite::Connection;
use topology::model::{Pattern, PatternError};

use super::{ChangeAction, FoundDelivery};
use crate::spool::tables::bodies::BodyReader;
use crate::spool::tables::held::{self, COPY_OF, HeldLines, MATCHED, REPLAYED};
use crate::spool::tables::schema::Names;
use crate::spool::transaction::ReplayNumbers;
use crate::spool::{Spool, SpoolError};

/// The time of a confirmation is up to this much later than the spool says.
const CONFIRMED_LATER: Duration = Duration::from_secs(1);
/// A time that lies this far in the future is from a clock that was ahead.
const AHEAD: Duration = Duration::from_secs(60);

/// The progress of a replay.
#[derive(Debug, Clone)]
pub(super) struct Replay {
    confirmed: RangeInclusive<Wall>,
    pattern: Option<Pattern>,
    only_once: bool,
    until_now: bool,
    /// The numbers for the present link, once it has a batch to send again.
    numbers: Option<ReplayNumbers>,
}

impl Replay {
    /// The replay that `action` asks for, if it is one.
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
        }))
    }

    /// Those of the held batches `found` that the replay sends.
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

    /// Whether an earlier run has sent the lines. A replayed batch counts as accepted at the time of that run.
    fn is_repeat(&self, found: &FoundDelivery) -> bool {
        found.marks.split(' ').any(|mark| match mark.strip_prefix(MATCHED) {
            Some(matched) => self.pattern.as_ref().is_some_and(|pattern| pattern.as_str() == matched),
            None => mark == REPLAYED && self.until_now && self.covers(Some(found.accepted_at.first)),
        })
    }

    /// Whether `found` is a copy of lines that the replay also finds in their own batch. Without a pattern it cannot
    /// tell, because it takes that batch away first.
    fn covers_original(&self, db: &Connection, found: &FoundDelivery) -> Result<bool, rusqlite::Error> {
        let original = found.marks.split(' ').find_map(|mark| mark.strip_prefix(COPY_OF)?.parse().ok());
        let Some(original) = original.filter(|_| self.reads_lines()) else { return Ok(false) };
        Ok(self.covers(held::confirmed_at(db, found.link, original)?))
    }

    /// Sets the number of lines that each of `found` would send.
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

    /// Whether it sends only some lines of a batch.
    pub(super) fn reads_lines(&self) -> bool {
        self.pattern.is_some()
    }

    /// Gets ready for the next link.
    pub(super) fn begin_list(&mut self) {
        self.numbers = None;
    }
}

impl Spool {
    /// Sends the held batches `found` again and sets their numbers of lines, unless this is a dry run.
    pub(super) fn replay(
        &mut self,
        replay: &mut Replay,
        found: &mut Vec<FoundDelivery>,
        is_dry_run: bool,
        now: Wall,
    ) -> Result<(), SpoolError> {
        let row = found.first().map(|first| first.link);
        let Some(link) = self.links.iter().position(|link| Some(link.row) == row) else {
            // There is nothing, or the topology no longer has the link.
            found.clear();
            return Ok(());
        };
        if is_dry_run {
            return Ok(());
        }
        // Copies need room.
        self.make_room_of_held()?;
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
        // The next slice depends on the room that the copies have left.
        self.measure();
        Ok(())
    }
}
