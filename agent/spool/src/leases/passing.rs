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

#[derive(Debug, Default)]
pub(super) struct Passing {
    sites: HashMap<String, Site>,
    /// The site of rows up to this one is unknown.
    unknown_until: BatchId,
    /// The last row sent in id order. `passed` is the last row sent by overtaking.
    left: BatchId,
    passed: BatchId,
    left_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Site {
    /// The site's last row that is queued in id order.
    queued: BatchId,
    passing: VecDeque<BatchId>,
}

impl Passing {
    /// Records that rows up to `last` are queued with unknown sites, and that rows from `first` onward are unsent.
    pub(super) fn restart(&mut self, first: BatchId, last: BatchId) {
        self.sites.clear();
        self.unknown_until = self.unknown_until.max(last);
        self.left = self.left.min(first.previous());
    }

    /// Whether the new `row` of `site` overtakes. `others_wait` is true if there is anything to overtake.
    pub(super) fn passes(&mut self, row: BatchId, site: &str, others_wait: bool, now: Instant) -> bool {
        if self.sites.len() >= SITES_MAX {
            self.restart(row, row);
        }
        if !others_wait {
            // Any unsent rows must have been dropped.
            self.left = self.left.max(self.unknown_until);
        }
        let moves = self.left_at.is_some_and(|at| now < at + STANDS_AFTER);
        let site = self.sites.entry(site.to_owned()).or_default();
        site.passing.drain(..site.passing.partition_point(|&row| row <= self.passed));
        let is_clear = site.queued.max(self.unknown_until) <= self.left;
        let passes = others_wait && moves && is_clear && site.passing.len() < PASSING_MAX;
        if passes {
            site.passing.push_back(row);
        } else {
            site.queued = row;
        }
        passes
    }

    /// Whether a `row` that was selected to overtake may still do so.
    pub(super) fn still_passes(&self, row: BatchId) -> bool {
        row > self.unknown_until
    }

    /// Records that the rows up to `last` are being sent.
    pub(super) fn leaves(&mut self, last: BatchId, has_passed: bool, now: Instant) {
        let mark = if has_passed { &mut self.passed } else { &mut self.left };
        *mark = last.max(*mark);
        self.left_at = Some(now);
    }
}
