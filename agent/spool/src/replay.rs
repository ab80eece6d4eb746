//! Sends delivered batches again, because the next hop may have lost them (I32, I38).
//!
//! A replay is a cursor over the batches that a link holds. The batches stay held, so they never count as data that
//! blocks a producer, and the replay pins them against expiry and eviction until the spool is full. Copies enter the
//! backlog when the link's [pacer](forwarder::pace) allows it, and only while the link has no other backlog.
//!
//! | module | job |
//! |---|---|
//! | `request` | which deliveries to send again |
//! | `queue` | the unfinished requests of each link, and their file |
//! | `pass` | reads the batches from the first selected one to the newest, and adds their copies to the backlog |
//! | `collisions` | finds the later lines that the copies may have overwritten |
//! | `slice` | arranges the lines that are in flight together, so that their order of arrival does not matter |
//!
//! # The last value wins
//!
//! Graphite keeps the last value that it reads for a point, and competing consumers reorder batches. Three rules keep a
//! replay from leaving an older value behind:
//!
//! 1. Within a slice, all lines of a series for the same minute are in one batch, in their original order.
//! 2. The next slice starts only after the previous slice is delivered.
//! 3. A pass continues beyond its selection, and also sends every later line for a point that it has written.
//!
//! The rules see only this spool and this link's order of sending. An older value can therefore remain in these cases:
//!
//! - The newer value passed through another agent or ring consumer, or another reader of the queue wrote it.
//! - The replay waits in the spool of a later node, where fresh metrics overtake it.
//! - Timestamps in different minutes share a whisper slot, or remote write samples are closer than the finest archive.
//! - Competing consumers read a broker without end-to-end acknowledgements, so a slice is not known to be written.
//! - The replay is cancelled or abandoned.

mod collisions;
mod pass;
pub(crate) mod queue;
pub(crate) mod request;
mod slice;

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{TimeRange, WallTime};

use self::pass::{PassStep, ReplayPass};
use self::queue::LinkReplays;
use crate::ids::BatchDeliveryState::{Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::held::{self, ReplayPins};
use crate::tables::links::{self, ReplayHorizon};
use crate::tables::{deliveries, losses};
use crate::{DeletedUnackedMetrics, Spool, SpoolError, SpoolLink};

/// Competing consumers report the same loss within about this time, and one pass can serve them all.
const MERGE_DELAY: Duration = Duration::from_secs(3);

/// The progress of a link's replays. Requests are numbered from 1 in each process, and finish in that order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplayCounters {
    /// The latest request.
    pub requested: u64,
    /// The latest request that has finished.
    pub finished: u64,
    /// The latest request that has lost some of its batches to eviction, corruption or a command.
    pub incomplete: u64,
}

impl Spool {
    /// How far back each link can replay.
    pub fn replay_horizons(&self) -> Result<Vec<ReplayHorizon>, SpoolError> {
        Ok(links::replay_horizons(&self.db)?)
    }

    /// The latest confirmation time of the batches that `link` holds.
    pub fn latest_held_confirmation(&self, link: &str) -> Result<Option<WallTime>, SpoolError> {
        let ranges = held::confirmation_times(&self.db)?;
        Ok(ranges
            .iter()
            .find(|range| range.link == link)
            .map(|range| range.confirmed_at.last))
    }

    /// The progress of the replays of `link`. `None` if the link is not in the topology.
    pub fn replay_counters(&self, link: &str) -> Option<ReplayCounters> {
        let index = self.config.links.iter().position(|config| config.name == link)?;
        Some(self.in_memory.replays.counters(self.links[index].id))
    }

    /// Sets, by link name, the confirmation time from which on held batches must not expire, because a replay request may
    /// be on its way.
    pub fn suspend_hold_expiry(&mut self, held_since: BTreeMap<String, WallTime>) {
        self.maintenance.held_since_by_link = held_since;
    }

    /// The held batches that replays need. New metrics take precedence, so the pins do not apply while the disk or the
    /// spool is full (I19).
    pub(crate) fn replay_pins(&self) -> ReplayPins {
        let has_space = !self.budget.is_disk_full && self.budget.limits.fits_with_held(self.budget.usage);
        self.in_memory.replays.pins(has_space)
    }

    /// Runs one step of a replay. Returns whether more work is ready.
    pub(crate) fn run_replay_step(&mut self, now: WallTime) -> Result<bool, SpoolError> {
        // Only a running agent delivers the copies.
        if self.config.is_from_spool_file || !self.table_cache.salvages.is_empty() {
            return Ok(false);
        }

        for link in self.in_memory.replays.unfinished_links() {
            let Some(index) = SpoolLink::index_of(&self.links, link) else {
                // The link is no longer in the topology.
                self.abandon_replays(link, now)?;
                continue;
            };

            self.list_incomplete_commands(link, now)?;
            if self.advance_link_replay(index, now)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Ends the replays of `link`, whose time ranges are then unverified.
    pub(crate) fn abandon_replays(&mut self, link: LinkRowId, now: WallTime) -> Result<(), SpoolError> {
        self.in_memory.replays.mark_incomplete(link);
        self.list_incomplete_commands(link, now)?;
        self.in_memory.replays.cancel(link);
        Ok(())
    }

    /// Lists the time range of a `spool replay` as unverified if it has lost batches, because the command has exited.
    fn list_incomplete_commands(&mut self, link: LinkRowId, now: WallTime) -> Result<(), SpoolError> {
        if self.is_disk_full() {
            return Ok(());
        }

        for request in self.in_memory.replays.take_incomplete_commands(link) {
            let (first, last) = request.selection.confirmed_ms.into_inner();
            let accepted_at = TimeRange { first, last: last.min(request.requested_ms) };
            let metrics = DeletedUnackedMetrics {
                lines: request.lines.cast_signed(),
                accepted_at,
                deleted_at: now,
            };
            losses::record_unverified(&self.db, link, metrics)?;
        }
        Ok(())
    }

    fn advance_link_replay(&mut self, index: LinkIndex, now: WallTime) -> Result<bool, SpoolError> {
        let link = self.links[index].id;
        let Some(mut pass) = self.in_memory.replays.link_mut(link).pass.take() else {
            return self.start_pass_if_due(link, now);
        };

        let step = pass.advance(self, index, now);
        self.in_memory.replays.link_mut(link).put_pass(pass);

        match step? {
            PassStep::Blocked => Ok(false),
            PassStep::Advanced => Ok(true),
            PassStep::OutOfSpace => {
                tracing::warn!(
                    link = self.config.links[index].name,
                    "abandoning a replay, because the spool is full"
                );
                self.abandon_replays(link, now)?;
                Ok(true)
            }
            PassStep::Finished => {
                tracing::info!(link = self.config.links[index].name, "a replay has ended");
                self.in_memory.replays.finish_pass(link);
                Ok(true)
            }
        }
    }

    /// Starts a pass for the oldest requests with the same database, once the link has delivered what it had accepted before them.
    fn start_pass_if_due(&mut self, link: LinkRowId, now: WallTime) -> Result<bool, SpoolError> {
        let LinkReplays { waiting, last_inherited_batch, .. } = self.in_memory.replays.link_mut(link);
        let Some(oldest) = waiting.first() else {
            return Ok(false);
        };

        let merge_period = oldest.requested_ms..oldest.requested_ms + MERGE_DELAY;
        if oldest.selection.lost_ms.is_some() && merge_period.contains(&now) {
            return Ok(false);
        }

        let last_batch = waiting
            .iter()
            .map(|request| request.last_batch)
            .fold(*last_inherited_batch, Ord::max);
        if !self.has_delivered(link, BatchRowId::MIN, last_batch)? {
            return Ok(false);
        }

        let replays = self.in_memory.replays.link_mut(link);
        let database = replays.waiting[0].selection.database;
        let requests = replays
            .waiting
            .iter()
            .take_while(|request| request.selection.database == database);
        let count = requests.count();

        let pass = ReplayPass::new(&self.db, &replays.waiting[..count], database)?;
        replays.waiting.drain(..count);
        replays.put_pass(pass);
        Ok(true)
    }

    /// Whether `link` has no queued or unacknowledged batch from `first` to `last`.
    pub(crate) fn has_delivered(
        &self,
        link: LinkRowId,
        first: BatchRowId,
        last: BatchRowId,
    ) -> Result<bool, SpoolError> {
        for state in [Queued, Unacknowledged] {
            if deliveries::first_batch_in_state(&self.db, link, state, &(first..=last))?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
