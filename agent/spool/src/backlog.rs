//! The batches that each link has yet to send.
//!
//! The file says which batches are queued or set aside. [`Backlog`] knows which of them are leased (`leases`), hands out the
//! next ones (`leasing`), and retries those that the next hop has rejected (`set_aside`).

pub(crate) mod corruption;
mod freshness;
mod lanes;
mod leases;
pub(crate) mod leasing;
mod overtaking;
mod pacing;
pub(crate) mod read_ahead;
pub(crate) mod recent;
mod retries;
pub(crate) mod set_aside;
mod span;
mod table;
pub(crate) mod unacked_summary;

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::mem::take;
use std::sync::Arc;

use forwarder::Lane;
use rusqlite::Connection;

use self::freshness::LaneBorderTracker;
pub(crate) use self::leases::LinkLeases;
use self::recent::{RecentBatch, RecentBatchCache};
use self::set_aside::{SetAsideRequeue, SetAsideRetrySchedule};
#[cfg(test)]
pub(crate) use self::table::lease_key;
use crate::ids::LinkRowId;
use crate::tables::rejections::{RejectedSamplesSummary, RejectionSummaryCache};
use crate::transaction::{CommitEffects, DroppedWhileLeased, SiteOrderedBatchRef};
use crate::{BatchRowId, BatchTotals, LinkIndex, SpoolConfig};

/// The in-memory state of all backlogs. After a crash, every batch is still in the file and is queued again.
#[derive(Default)]
pub(crate) struct Backlog {
    /// In configuration order.
    pub(crate) links: Vec<SpoolLink>,
    batch_cache: RecentBatchCache,
    dropped_while_leased: DroppedWhileLeased,
    freshness: LaneBorderTracker,
    pending_requeues: Vec<SetAsideRequeue>,
    rejections: RefCell<RejectionSummaryCache>,
    /// Rows with a corrupt body that have not been dropped yet.
    corrupt_batches: BTreeSet<BatchRowId>,
    /// Whether the set-aside batches have been checked for corruption since startup.
    has_checked_set_aside: bool,
}

/// A configured link: its id, its leases, and the retries of its set-aside batches.
pub(crate) struct SpoolLink {
    pub(crate) id: LinkRowId,
    pub(crate) leases: Arc<LinkLeases>,
    pub(crate) retries: SetAsideRetrySchedule,
}

impl SpoolLink {
    /// The position of link `id` in `links`. `None` if the link is not configured.
    pub(crate) fn index_of(links: &[Self], id: LinkRowId) -> Option<LinkIndex> {
        links.iter().position(|link| link.id == id).map(LinkIndex)
    }
}

impl Backlog {
    pub(crate) fn new(links: Vec<SpoolLink>) -> Self {
        Self { links, ..Self::default() }
    }

    /// Returns a list for the batches of the next transaction, if a link will lease them from memory.
    pub(crate) fn prepare_for_append(&mut self, next_id: BatchRowId) -> Option<Vec<RecentBatch>> {
        let is_cache_needed = self.batch_cache.prepare_for_append(&self.links, next_id);
        is_cache_needed.then(Vec::new)
    }

    pub(crate) fn dropped_while_leased(&self) -> &DroppedWhileLeased {
        &self.dropped_while_leased
    }

    #[cfg(test)]
    pub(crate) fn corrupt_batches(&self) -> &BTreeSet<BatchRowId> {
        &self.corrupt_batches
    }

    /// Why the batches that `link` has set aside were rejected. `totals` are their current totals.
    pub(crate) fn rejections(
        &self,
        db: &Connection,
        link: LinkRowId,
        totals: BatchTotals,
    ) -> Result<Vec<RejectedSamplesSummary>, rusqlite::Error> {
        self.rejections.borrow_mut().get_or_refresh(db, link, totals)
    }

    /// Takes the backlog's part of the `effects` of a commit.
    pub(crate) fn on_commit(&mut self, effects: &mut CommitEffects) {
        self.batch_cache.on_commit(effects.batches_to_cache.take());
        effects.update_dropped_while_leased(&mut self.dropped_while_leased);

        for (link, row, lines) in take(&mut effects.appended_lines) {
            let is_old = effects.backlog_lane_rows.iter().any(|rows| rows.contains(&row));
            let lane = if is_old { Lane::Backlog } else { Lane::Fresh };
            self.links[link].leases.pacer.lock().on_accepted(lane, lines.into());
        }

        // Offer the new batches to the links.
        for SiteOrderedBatchRef { link, row, site } in take(&mut effects.site_ordered_rows) {
            let overtakes_backlog = self.links[link].leases.register_and_try_overtake(row, &site);
            if overtakes_backlog {
                // The cache would still contain this row after it has been sent.
                self.clear_batch_cache();
            }
        }
        for (link, last_id) in self.links.iter().zip(take(&mut effects.last_appended)) {
            for rows in effects
                .backlog_lane_rows
                .iter()
                .filter(|rows| *rows.start() <= last_id)
            {
                link.leases.assign_to_backlog_lane(rows);
            }
            link.leases.on_commit(last_id);
        }

        // Apply the outcomes of the leases.
        for (link, rows) in take(&mut effects.settled_leases) {
            self.links[link].leases.on_outcomes_committed(&rows);
        }
        self.apply_set_aside_changes(take(&mut effects.set_aside_changes));
    }

    /// Continues with the `links` of a new topology.
    pub(crate) fn replace_links(&mut self, links: Vec<SpoolLink>) {
        self.links = links;
        self.pending_requeues.clear();
        self.clear_batch_cache();
    }

    /// Moves retries and leases from the current links to the new `links`. Returns the ids of the replaced links.
    pub(crate) fn carry_over_link_state(
        &mut self,
        links: &mut [SpoolLink],
        config: &SpoolConfig,
        running: &[String],
    ) -> Vec<LinkRowId> {
        let old_ids = self.links.iter().map(|link| link.id).collect();
        let mut old_links: HashMap<LinkRowId, SpoolLink> = std::mem::take(&mut self.links)
            .into_iter()
            .map(|link| (link.id, link))
            .collect();

        for (index, link) in LinkIndex::enumerate(links) {
            let Some(old_link) = old_links.get_mut(&link.id) else {
                continue;
            };
            link.retries.keep_earlier_due_times(&old_link.retries);

            if running.contains(&config.links[index].name) {
                std::mem::swap(&mut link.leases, &mut old_link.leases);
                link.leases.set_index(index);
            }
        }

        for old_link in old_links.values() {
            old_link.leases.retire();
        }
        old_ids
    }
}
