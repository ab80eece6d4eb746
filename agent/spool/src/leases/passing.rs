//! Lets one site's batches overtake the backlog of other sites, on a link with per-site ordering. No I/O.
//!
//! Such a link sends its rows in id order, but a new row may overtake the queued rows if none of them is from the same
//! site. This avoids head-of-line blocking: a site that is catching up after an outage delays only itself.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use crate::ids::BatchId;

/// Maximum number of unsent overtaking rows per site. A site with more has a backlog of its own.
const PASSING_MAX: usize = 256;
/// Bounds the site table, because the names come from other nodes. Beyond this limit, no row overtakes until all queued
/// rows have been sent.
const SITES_MAX: usize = 10_000;
/// No row overtakes on a link that has sent nothing for this long. After an outage, the oldest samples must go first.
const STANDS_AFTER: Duration = Duration::from_secs(5);

/// Decides which new rows of a link overtake its backlog.
#[derive(Debug, Default)]
pub(super) struct Passing {
    sites: HashMap<String, Site>,
    /// The site of rows up to this one is unknown.
    unknown_until: BatchId,
    /// The last row sent in id order.
    left: BatchId,
    /// The last row sent by overtaking.
    passed: BatchId,
    /// When the link last sent a row.
    left_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Site {
    /// The site's last row that is queued in id order.
    queued: BatchId,
    /// The site's rows that were selected to overtake, oldest first.
    passing: VecDeque<BatchId>,
}

impl Passing {
    /// Records that rows up to `last` are queued with unknown sites, and that rows from `first` onward are unsent.
    pub(super) fn restart(&mut self, first: BatchId, last: BatchId) {
        self.sites.clear();
        self.unknown_until = self.unknown_until.max(last);
        self.left = self.left.min(first.previous());
    }

    /// Whether the new `row` of `site` overtakes. `has_backlog` is true if there is anything to overtake.
    pub(super) fn passes(&mut self, row: BatchId, site: &str, has_backlog: bool, now: Instant) -> bool {
        if self.sites.len() >= SITES_MAX {
            self.restart(row, row);
        }
        if !has_backlog {
            // Any unsent rows must have been dropped.
            self.left = self.left.max(self.unknown_until);
        }

        // Forget the overtaking rows that have been sent.
        let site_rows = self.sites.entry(site.to_owned()).or_default();
        let sent_count = site_rows.passing.partition_point(|&id| id <= self.passed);
        site_rows.passing.drain(..sent_count);

        let is_link_sending = self.left_at.is_some_and(|sent_at| now < sent_at + STANDS_AFTER);
        let is_site_caught_up = site_rows.queued.max(self.unknown_until) <= self.left;
        let has_capacity = site_rows.passing.len() < PASSING_MAX;

        let overtakes = has_backlog && is_link_sending && is_site_caught_up && has_capacity;
        if overtakes {
            site_rows.passing.push_back(row);
        } else {
            site_rows.queued = row;
        }
        overtakes
    }

    /// Whether a `row` that was selected to overtake may still do so.
    pub(super) fn still_passes(&self, row: BatchId) -> bool {
        row > self.unknown_until
    }

    /// Records that the rows up to `last` are being sent.
    pub(super) fn leaves(&mut self, last: BatchId, has_overtaken: bool, now: Instant) {
        if has_overtaken {
            self.passed = self.passed.max(last);
        } else {
            self.left = self.left.max(last);
        }
        self.left_at = Some(now);
    }
}
