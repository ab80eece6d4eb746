//! Sends held batches again.

use std::ops::RangeInclusive;

use rusqlite::Connection;
use topology::model::{Pattern, PatternError};

use super::{ChangeAction, FoundDelivery};
use crate::spool::tables::schema::Names;
use crate::spool::transaction::ReplayNumbers;
use crate::spool::upkeep::hold::HeldLines;
use crate::spool::{Spool, SpoolError};

/// The time of a confirmation is up to this much later than the spool says.
const CONFIRMED_LATER_MS: i64 = 1000;

/// The progress of a replay.
#[derive(Debug, Clone)]
pub(super) struct Replay {
    confirmed_ms: RangeInclusive<i64>,
    pattern: Option<Pattern>,
    only_once: bool,
    /// The numbers for the present link, once it has a batch to send again.
    numbers: Option<ReplayNumbers>,
}

impl Replay {
    /// The replay that `action` asks for, if it is one.
    pub(super) fn of(action: &ChangeAction) -> Result<Option<Self>, PatternError> {
        let ChangeAction::Replay { confirmed_ms, pattern, only_once } = action else { return Ok(None) };
        let from_ms = confirmed_ms.start().saturating_sub(CONFIRMED_LATER_MS);
        Ok(Some(Self {
            confirmed_ms: from_ms..=*confirmed_ms.end(),
            pattern: pattern.as_deref().map(Pattern::parse).transpose()?,
            only_once: *only_once,
            numbers: None,
        }))
    }

    pub(super) fn takes(&self, held: &FoundDelivery) -> bool {
        let is_repeat = held.is_replayed && self.confirmed_ms.contains(&held.accepted_ms.0);
        held.confirmed_ms.is_some_and(|at| self.confirmed_ms.contains(&at)) && !(self.only_once && is_repeat)
    }

    /// Sets the number of lines that each of `found` would send.
    pub(super) fn count_lines(
        &self,
        db: &Connection,
        names: &mut Names,
        found: &mut [FoundDelivery],
    ) -> Result<(), rusqlite::Error> {
        let Some(pattern) = &self.pattern else { return Ok(()) };
        for found in found {
            let held = HeldLines::read(db, names, (found.link, found.batch), Some(pattern))?;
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
        now_ms: i64,
    ) -> Result<(), SpoolError> {
        let row = found.first().map(|first| first.link);
        let Some(link) = self.links.iter().position(|link| Some(link.row) == row) else {
            // There is nothing, or the topology no longer has the link.
            found.clear();
            return Ok(());
        };
        if is_dry_run { Ok(()) } else { self.send_again(link, replay, found, now_ms) }
    }

    fn send_again(
        &mut self,
        link: usize,
        replay: &mut Replay,
        found: &mut [FoundDelivery],
        now_ms: i64,
    ) -> Result<(), SpoolError> {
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
                let replayed = transaction.replay((link, found.batch), pattern, &mut numbers, now_ms)?;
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
