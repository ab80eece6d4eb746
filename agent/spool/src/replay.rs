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
use crate::backlog::SpoolLink;
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::store::Store;
use crate::tables::held;
use crate::tables::links::{self, ReplayHorizon};
use crate::tables::{deliveries, losses};
use crate::{DeletedUnackedMetrics, Spool, SpoolError};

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
        Ok(links::replay_horizons(&self.store.db)?)
    }

    /// The latest confirmation time of the batches that `link` holds.
    pub fn latest_held_confirmation(&self, link: &str) -> Result<Option<WallTime>, SpoolError> {
        let ranges = held::confirmation_times(&self.store.db)?;
        Ok(ranges
            .iter()
            .find(|range| range.link == link)
            .map(|range| range.confirmed_at.last))
    }

    /// The progress of the replays of `link`. `None` if the link is not in the topology.
    pub fn replay_counters(&self, link: &str) -> Option<ReplayCounters> {
        let index = self
            .store
            .config
            .links
            .iter()
            .position(|config| config.name == link)?;
        Some(self.store.replays.counters(self.store.backlog.links[index].id))
    }

    /// Sets, by link name, the confirmation time from which on held batches must not expire, because a replay request may
    /// be on its way.
    pub fn suspend_hold_expiry(&mut self, held_since: BTreeMap<String, WallTime>) {
        self.held.suspend_expiry(held_since);
    }
}

/// Runs one step of a replay. Returns whether more work is ready.
pub(crate) fn run_replay_step(store: &mut Store, now: WallTime) -> Result<bool, SpoolError> {
    // Only a running agent delivers the copies.
    if store.config.is_from_spool_file || !store.table_cache.salvages.is_empty() {
        return Ok(false);
    }

    for link in store.replays.unfinished_links() {
        let Some(index) = SpoolLink::index_of(&store.backlog.links, link) else {
            // The link is no longer in the topology.
            abandon_replays(store, link, now)?;
            continue;
        };

        list_incomplete_commands(store, link, now)?;
        if advance_link_replay(store, index, now)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Ends the replays of `link`, whose time ranges are then unverified.
pub(crate) fn abandon_replays(store: &mut Store, link: LinkRowId, now: WallTime) -> Result<(), SpoolError> {
    store.replays.mark_incomplete(link);
    list_incomplete_commands(store, link, now)?;
    store.replays.cancel(link);
    Ok(())
}

/// Lists the time range of a `spool replay` as unverified if it has lost batches, because the command has exited.
fn list_incomplete_commands(store: &mut Store, link: LinkRowId, now: WallTime) -> Result<(), SpoolError> {
    if store.space.is_disk_full() {
        return Ok(());
    }

    for request in store.replays.take_incomplete_commands(link) {
        let (first, last) = request.selection.confirmed_ms.into_inner();
        let accepted_at = TimeRange { first, last: last.min(request.requested_ms) };
        let metrics = DeletedUnackedMetrics {
            lines: request.lines.cast_signed(),
            accepted_at,
            deleted_at: now,
        };
        losses::record_unverified(&store.db, link, metrics)?;
    }
    Ok(())
}

fn advance_link_replay(store: &mut Store, index: LinkIndex, now: WallTime) -> Result<bool, SpoolError> {
    let link = store.backlog.links[index].id;
    let Some(mut pass) = store.replays.link_mut(link).pass.take() else {
        return start_pass_if_due(store, index, now);
    };

    let step = pass.advance(store, index, now);
    store.replays.link_mut(link).put_pass(pass);

    match step? {
        PassStep::Blocked => Ok(false),
        PassStep::Advanced => Ok(true),
        PassStep::OutOfSpace => {
            tracing::warn!(
                link = store.config.links[index].name,
                "abandoning a replay, because the spool is full"
            );
            abandon_replays(store, link, now)?;
            Ok(true)
        }
        PassStep::Finished => {
            if store.replays.backlog(link).is_some() {
                tracing::info!(link = store.config.links[index].name, "a replay has ended");
            }
            store.replays.finish_pass(link);
            Ok(true)
        }
    }
}

/// Starts a pass for the oldest requests with the same database, once the link has delivered what it had accepted before them.
fn start_pass_if_due(store: &mut Store, index: LinkIndex, now: WallTime) -> Result<bool, SpoolError> {
    let link = store.backlog.links[index].id;
    let has_delayed_batches = has_delayed_batches(store, index, now);
    let LinkReplays { waiting, last_inherited_batch, .. } = store.replays.link_mut(link);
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
        deliveries::first_in_transit(&store.db, link, &(BatchRowId::MIN..=BatchRowId::MAX))?;
    let is_due = |request: &&QueuedReplay| {
        let last_batch = request.last_batch.max(*last_inherited_batch);
        request.selection.database == oldest.selection.database
            && first_undelivered.is_none_or(|batch| batch > last_batch)
    };
    let requests: Vec<_> = waiting.iter().take_while(is_due).cloned().collect();
    if requests.is_empty() {
        return Ok(false);
    }

    let pass = ReplayPass::new(store, index, &requests)?;

    let replays = store.replays.link_mut(link);
    replays.waiting.drain(..requests.len());
    replays.put_pass(pass);
    Ok(true)
}

/// Whether `link` has delayed metrics, which go before a replay.
fn has_delayed_batches(store: &Store, link: LinkIndex, now: WallTime) -> bool {
    let link = &store.backlog.links[link];
    let unacknowledged_since = store.acks.oldest_confirmation(link.id);
    link.leases.has_unsent(Lane::Backlog)
        || unacknowledged_since.is_some_and(|time| now.since(time) > MAX_ACK_DELAY)
}
