//! Sends delivered lines again, because the next hop may have lost them (I32) or older lines may have overwritten them (I38).
//!
//! A replay is a cursor over the batches that a link holds. The batches stay held, so they never count as data that
//! blocks a producer, and the replay pins them against expiry and eviction until the spool is full. Copies enter the
//! backlog when the link's [pacer](forwarder::pace) allows it, and only while the link has no other backlog.
//!
//! Graphite keeps the last value that it reads for a slot, so **late data** can leave an older value behind: a backlog, a
//! resend, a message that a reader has kept waiting, or the copies of a replay. Every pass therefore ends with a
//! **correction**, which sends the last values of the affected series again. Other late data requests a replay that
//! selects nothing. The link holds all batches from the first late one on, whatever its `hold`, until the correction ends.
//!
//! | module | job |
//! |---|---|
//! | `request` | which deliveries to send again |
//! | `late_data` | requests the corrections |
//! | `queue` | the unfinished requests of each link, and their file |
//! | `pass` | serves the requests, with a `cursor` that reads batches, and `copies` that it adds to the backlog |
//! | `correction` | the last phase of a pass. `last_values` selects its lines |

mod copies;
mod correction;
mod cursor;
mod last_values;
pub(crate) mod late_data;
mod newest_values_file;
mod pass;
pub(crate) mod queue;
pub(crate) mod request;

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::{Lane, TimeRange, WallTime};

use self::pass::{PassStep, ReplayPass};
use self::queue::LinkReplays;
use self::request::QueuedReplay;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::tables::held::{self, ReplayPins};
use crate::tables::links::{self, ReplayHorizon};
use crate::tables::{deliveries, losses};
use crate::{DeletedUnackedMetrics, Spool, SpoolError, SpoolLink};

/// Competing consumers report the same loss within about this time, and one pass can serve them all.
const MERGE_DELAY: Duration = Duration::from_secs(3);
/// A message that is unacknowledged for longer than this is waiting in a backlog at the broker or at a consumer.
const MAX_ACK_DELAY: Duration = Duration::from_secs(20);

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
            return self.start_pass_if_due(index, now);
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
                if self.in_memory.replays.backlog(link).is_some() {
                    tracing::info!(link = self.config.links[index].name, "a replay has ended");
                }
                self.in_memory.replays.finish_pass(link);
                Ok(true)
            }
        }
    }

    /// Starts a pass for the oldest requests with the same database, once the link has delivered what it had accepted before them.
    fn start_pass_if_due(&mut self, index: LinkIndex, now: WallTime) -> Result<bool, SpoolError> {
        let link = self.links[index].id;
        let has_delayed_batches = self.has_delayed_batches(index, now);
        let LinkReplays { waiting, last_inherited_batch, .. } = self.in_memory.replays.link_mut(link);
        let Some(oldest) = waiting.first() else {
            return Ok(false);
        };

        // A correction grows with each late batch, and the request for a loss may be merged with another.
        let is_loss = oldest.selection.lost_ms.is_some() && !oldest.is_correction();
        let merge_period = oldest.requested_ms..oldest.requested_ms + MERGE_DELAY;
        if (is_loss && merge_period.contains(&now))
            || (has_delayed_batches && waiting.iter().any(QueuedReplay::is_correction))
        {
            return Ok(false);
        }

        let first_undelivered =
            deliveries::first_in_transit(&self.db, link, &(BatchRowId::MIN..=BatchRowId::MAX))?;
        let is_due = |request: &&QueuedReplay| {
            let last_batch = request.last_batch.max(*last_inherited_batch);
            request.selection.database == oldest.selection.database
                && first_undelivered.is_none_or(|batch| batch > last_batch)
        };
        let requests: Vec<_> = waiting.iter().take_while(is_due).cloned().collect();
        if requests.is_empty() {
            return Ok(false);
        }

        let pass = ReplayPass::new(self, index, &requests)?;

        let replays = self.in_memory.replays.link_mut(link);
        replays.waiting.drain(..requests.len());
        replays.put_pass(pass);
        Ok(true)
    }

    /// Whether `link` has delayed metrics, which go before a replay.
    fn has_delayed_batches(&self, link: LinkIndex, now: WallTime) -> bool {
        let link = &self.links[link];
        let unacknowledged_since = self.in_memory.ack_tracker.oldest_confirmation(link.id);
        link.leases.has_unsent(Lane::Backlog)
            || unacknowledged_since.is_some_and(|time| now.since(time) > MAX_ACK_DELAY)
    }
}
