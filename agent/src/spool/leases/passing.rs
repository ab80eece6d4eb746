//! Lets the batches of one site pass the backlog of others, on a link that keeps the order of each site. Pure.
//!
//! Such a link sends its rows in their order. A new row may pass those that wait if none of them is of its site. So a site that
//! returns after an outage delays only itself.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

/// A site may have so many rows that pass and have not left yet. With more it has a backlog of its own.
const PASSING_MAX: usize = 256;
/// The names of sites come from other nodes. Beyond so many, no row passes until all that wait have left.
const SITES_MAX: usize = 10_000;
/// No row passes on a link that has sent nothing for this long. After an outage, the oldest samples must go first.
const STANDS_AFTER: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct Passing {
    sites: HashMap<String, Site>,
    /// A row up to this one may be of any site.
    unknown_until: i64,
    /// The last row that has left in its order, and the last one that has passed.
    left: i64,
    passed: i64,
    left_at: Option<Instant>,
}

#[derive(Debug, Default)]
struct Site {
    /// Its last row that goes in the order of the rows.
    queued: i64,
    passing: VecDeque<i64>,
}

impl Passing {
    /// Notes that the rows up to `last` wait, and that their sites are not known. Those from `first` on have not left.
    pub(super) fn restart(&mut self, first: i64, last: i64) {
        self.sites.clear();
        self.unknown_until = self.unknown_until.max(last);
        self.left = self.left.min(first - 1);
    }

    /// Whether the new `row` of `site` passes. `others_wait` tells whether there is anything to pass.
    pub(super) fn passes(&mut self, row: i64, site: &str, others_wait: bool, now: Instant) -> bool {
        if self.sites.len() >= SITES_MAX {
            self.restart(row, row);
        }
        if !others_wait {
            // The rows that had not left were dropped.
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

    /// Whether a `row` that was to pass may still do so.
    pub(super) fn still_passes(&self, row: i64) -> bool {
        row > self.unknown_until
    }

    /// Notes that the rows up to `last` leave now.
    pub(super) fn leaves(&mut self, last: i64, has_passed: bool, now: Instant) {
        let mark = if has_passed { &mut self.passed } else { &mut self.left };
        *mark = last.max(*mark);
        self.left_at = Some(now);
    }
}
