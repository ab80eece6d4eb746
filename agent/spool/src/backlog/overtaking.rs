//! Lets one site's batches overtake the backlog of other sites, on a link with per-site ordering. No I/O.
//!
//! Such a link sends its rows in id order, but a new row may overtake the queued rows if none of them is from the same
//! site. This avoids head-of-line blocking: a site that is catching up after an outage delays only itself.
//!
//! Other sites still wait if another agent collects from this one, if the link has an explicit `fresh_first: false`, or
//! if they also had a backlog when the link last connected.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::ids::BatchRowId;

/// Maximum number of unsent overtaking rows per site. A site with more has a backlog of its own.
const MAX_OVERTAKING_ROWS: usize = 256;
/// Bounds the site table, because the names come from other nodes. Beyond this limit, no row overtakes until all queued
/// rows have been sent.
const MAX_SITES: usize = 10_000;
/// No row overtakes on a link that has sent nothing for this long. After an outage, the oldest samples must go first.
const LINK_STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Decides which new rows of a link overtake its backlog.
#[derive(Debug, Default)]
pub(super) struct SiteOvertakingTracker {
    sites: HashMap<String, SiteUnsentBatchIds>,
    /// The site of rows up to this one is unknown.
    last_row_of_unknown_site: BatchRowId,
    /// The last row sent in id order.
    last_sent_in_order: BatchRowId,
    /// The last row sent by overtaking.
    last_sent_overtaking: BatchRowId,
    /// When the link last sent a row.
    last_sent_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct SiteUnsentBatchIds {
    /// The site's last row that is queued in id order.
    last_queued: BatchRowId,
    /// The site's rows that were selected to overtake, oldest first.
    overtaking: VecDeque<BatchRowId>,
}

impl SiteOvertakingTracker {
    /// Records that rows up to `last` are queued with unknown sites, and that rows from `first` onward are unsent.
    pub(super) fn reset(&mut self, first: BatchRowId, last: BatchRowId) {
        self.sites.clear();
        self.last_row_of_unknown_site = self.last_row_of_unknown_site.max(last);
        self.last_sent_in_order = self.last_sent_in_order.min(first.previous());
    }

    /// Whether the new `row` of `site` overtakes. `has_backlog` is true if there is anything to overtake.
    pub(super) fn try_overtake(
        &mut self,
        row: BatchRowId,
        site: &str,
        has_backlog: bool,
        now: Instant,
    ) -> bool {
        if self.sites.len() >= MAX_SITES {
            // Clearing the table forgets which sites have queued rows. Any row up to this one could then be from the
            // same site as a new row, so nothing overtakes until they have all been sent.
            self.reset(row, row);
        }
        if !has_backlog {
            // The backlog is empty, so every row of an unknown site was either sent or dropped. Dropped rows never
            // reach `on_sent`, so skip past them here, or they would keep new rows from overtaking.
            self.last_sent_in_order = self.last_sent_in_order.max(self.last_row_of_unknown_site);
        }

        // Forget the overtaking rows that have been sent.
        let site_rows = self.sites.entry(site.to_owned()).or_default();
        let sent_count = site_rows
            .overtaking
            .partition_point(|&id| id <= self.last_sent_overtaking);
        site_rows.overtaking.drain(..sent_count);

        let is_link_sending = self
            .last_sent_at
            .is_some_and(|sent_at| now < sent_at + LINK_STALL_TIMEOUT);
        let is_site_caught_up =
            site_rows.last_queued.max(self.last_row_of_unknown_site) <= self.last_sent_in_order;
        let has_capacity = site_rows.overtaking.len() < MAX_OVERTAKING_ROWS;

        let overtakes = has_backlog && is_link_sending && is_site_caught_up && has_capacity;
        if overtakes {
            site_rows.overtaking.push_back(row);
        } else {
            site_rows.last_queued = row;
        }
        overtakes
    }

    /// Whether a `row` that was selected to overtake may still do so.
    pub(super) fn can_still_overtake(&self, row: BatchRowId) -> bool {
        row > self.last_row_of_unknown_site
    }

    /// Records that the rows up to `last` are being sent.
    pub(super) fn on_sent(&mut self, last: BatchRowId, has_overtaken: bool, now: Instant) {
        if has_overtaken {
            self.last_sent_overtaking = self.last_sent_overtaking.max(last);
        } else {
            self.last_sent_in_order = self.last_sent_in_order.max(last);
        }
        self.last_sent_at = Some(now);
    }
}
