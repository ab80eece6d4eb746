//! Summarizes a spool for gauges, `/status.json` and the command line. It reads the tallies, so the cost does
//! not depend on the size of the backlog.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::Wall;
use forwarder::wire::Waiting;
use rusqlite::Connection;
use serde::{Deserialize, Serialize, Serializer};
use topology::model::WhenFull;

use crate::file::reserve::disk_free_bytes;
use crate::ids::{BatchId, LinkId};
use crate::leases::LinkLeases;
use crate::space::limits::{SpoolLimits, Usage};
use crate::tables::links::{self, StoredLink};
use crate::tables::refusals::{self, Refusal};
use crate::tables::tally::{Account, Accounts};
use crate::tables::{batches, dead_letters, deliveries};
use crate::{Amount, DropReason, Resends, Spool, SpoolConfig, SpoolError, SpoolLink};

/// A backlog is reported downstream only once it is this old. Newer lines are usually in flight, and a quiet link would
/// take a minute to correct the value.
const UNDER_WAY: Duration = Duration::from_secs(1);
/// The most that a stalled next hop adds to the reported age of the fresh lane.
const MAX_STALL_AGE: Duration = Duration::from_secs(60);

/// A summary of a spool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Report {
    /// Everything that the node has accepted.
    pub accepted: Amount,
    /// Metrics that were lost before the node accepted them, by reason. In JSON as in [`LinkReport`].
    #[serde(flatten, serialize_with = "serialize_dropped", skip_deserializing)]
    pub dropped: BTreeMap<DropReason, Amount>,
    /// Every link in the file, in the order in which they were first declared.
    pub links: Vec<LinkReport>,
    /// Number of stored dead letters.
    pub rejects: i64,
    /// Dead letters evicted since startup.
    pub rejects_trimmed: u64,
    /// Missing batches per origin. Covers only origins that route all their batches to this node.
    pub missing: BTreeMap<String, i64>,
    /// The database file, in bytes.
    pub file_bytes: u64,
    /// Pages in use, in bytes, excluding the sequence number records.
    pub used_bytes: u64,
    /// The write-ahead log, in bytes.
    pub wal_bytes: u64,
    /// The limit on pages in use plus write-ahead log, in bytes.
    pub limit_bytes: u64,
    /// How far the spool can grow before its disk is full, in bytes. `None` if the system does not report it.
    pub disk_room_bytes: Option<u64>,
    /// Bytes that must be freed before the spool accepts metrics again. 0 if a quota is the cause, and `None` if the
    /// disk is not full.
    pub disk_lacks_bytes: Option<u64>,
    /// Whether the spool has stopped accepting metrics, because of its limit or a full disk.
    pub is_full: bool,
    /// The queues for which the spool has stopped accepting metrics.
    pub full_queues: Vec<String>,
}

/// The tallies of one link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkReport {
    /// Its name.
    pub name: String,
    /// Whether the link is still in the topology.
    pub is_configured: bool,
    /// The command that moves its backlog to another link, if the backlog is orphaned.
    pub remedy: Option<String>,
    /// The links and rings that may replace `LINK` in that command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub move_targets: Vec<String>,
    /// Whether fresh metrics wait behind its backlog.
    pub keeps_order: bool,
    /// Batches that are committed and not confirmed.
    pub backlog: Amount,
    /// When the oldest line of the backlog was accepted.
    pub oldest_ms: Option<Wall>,
    /// Like `oldest_ms`, for the fresh lane only; see `leases/freshness.rs`.
    pub fresh_oldest_ms: Option<Wall>,
    /// Everything that the next hop has confirmed.
    pub delivered: Amount,
    /// When the next hop last confirmed a batch, accurate to three seconds.
    pub confirmed_ms: Option<Wall>,
    /// Batches that are set aside.
    pub aside: Amount,
    /// The set-aside metrics that a database rejected.
    pub refused: Vec<Refusal>,
    /// Batches that the next hop has confirmed and that are kept for a replay. They are part of `delivered`.
    pub held: Amount,
    /// Batches that a broker has confirmed and that no reader has acknowledged yet. They are part of `delivered`.
    pub unacknowledged: Amount,
    /// When the broker confirmed the oldest of them.
    pub unacknowledged_since_ms: Option<Wall>,
    /// Further unacknowledged metrics, which overflow has evicted. The broker has the only copy.
    pub evicted_lines: i64,
    /// The metrics that were sent again because the broker had lost them.
    pub resent: Resends,
    /// Backlog batches in retry backoff, because the running agent suspects that the next hop rejects them.
    pub resting_batches: usize,
    /// Everything that was dropped, by reason. In JSON each reason is a key of its own, such as
    /// `dropped_spool_limit`.
    #[serde(flatten, serialize_with = "serialize_dropped", skip_deserializing)]
    pub dropped: BTreeMap<DropReason, Amount>,
}

impl Report {
    /// Bytes that count against the limit and cannot be freed without losing metrics.
    pub fn needed_bytes(&self) -> u64 {
        self.limits().needed_bytes(self.usage())
    }

    /// Bytes by which the backlog can grow before the spool or its disk is full.
    pub fn free_bytes(&self) -> u64 {
        let free_on_disk = self.disk_room_bytes.unwrap_or(u64::MAX).saturating_add(self.evictable_bytes());
        self.limits().free_bytes(self.usage()).min(free_on_disk)
    }

    /// Bytes that only held batches use. The spool frees them when it needs the space.
    pub fn evictable_bytes(&self) -> u64 {
        self.limits().evictable_bytes(self.usage())
    }

    /// `drop_oldest` starts to drop at the size at which `refuse` starts to block.
    fn limits(&self) -> SpoolLimits {
        SpoolLimits::of_size(self.limit_bytes, WhenFull::Refuse)
    }

    /// The usage, from fields that every release reports.
    fn usage(&self) -> Usage {
        let total_bytes = |amount: fn(&LinkReport) -> Amount| {
            self.links.iter().map(|link| amount(link).file_bytes()).fold(0, u64::saturating_add)
        };

        Usage {
            pages_bytes: self.used_bytes,
            set_aside_bytes: total_bytes(|link| link.aside),
            held_bytes: total_bytes(|link| link.held),
            unacknowledged_bytes: total_bytes(|link| link.unacknowledged),
            backlog_bytes: total_bytes(|link| link.backlog),
            ..Usage::default()
        }
    }

    /// Queued lines, summed over all links.
    pub fn waiting_lines(&self) -> i64 {
        self.links.iter().map(|link| link.backlog.lines).sum()
    }

    /// Queued and set-aside lines, summed over all links.
    pub fn unsent_lines(&self) -> i64 {
        self.links.iter().map(|link| link.backlog.lines + link.aside.lines).sum()
    }

    /// Lines that are waiting for an end-to-end acknowledgement, summed over all links.
    pub fn unacknowledged_lines(&self) -> i64 {
        self.links.iter().map(LinkReport::unacknowledged_lines).sum()
    }

    /// When the oldest waiting line was accepted.
    pub fn oldest(&self) -> Option<Wall> {
        self.links.iter().filter_map(|link| link.oldest_ms).min()
    }

    /// Since when the oldest queued or unacknowledged line has been waiting.
    pub fn undelivered_since(&self) -> Option<Wall> {
        let queued_times = self.links.iter().filter_map(|link| link.oldest_ms);
        let unacknowledged_times = self.links.iter().filter_map(|link| link.unacknowledged_since_ms);
        queued_times.chain(unacknowledged_times).min()
    }

    /// Splits the configured links into those whose backlogs are using the space and those with almost nothing to send.
    pub fn behind_and_idle(&self) -> (Vec<&LinkReport>, Vec<&LinkReport>) {
        let undelivered_bytes = |link: &LinkReport| link.backlog.bytes + link.unacknowledged.bytes;
        let largest_bytes = self.links.iter().map(undelivered_bytes).max().unwrap_or(0);
        let max_idle_bytes = largest_bytes / 10;

        self.links
            .iter()
            .filter(|link| link.is_configured)
            .partition(|link| undelivered_bytes(link) > max_idle_bytes)
    }

    /// The number and age of the queued lines, as reported downstream at `now`.
    pub fn waiting(&self, now: Wall) -> Waiting {
        let oldest = self.oldest().unwrap_or_default();
        let is_in_flight = (now - UNDER_WAY..=now).contains(&oldest);
        if is_in_flight {
            return Waiting::default();
        }

        Waiting { lines: self.waiting_lines(), oldest }
    }
}

impl LinkReport {
    /// Lines that are waiting for an end-to-end acknowledgement, whether or not they are still in the spool.
    pub fn unacknowledged_lines(&self) -> i64 {
        self.unacknowledged.lines + self.evicted_lines
    }

    /// Metrics still stored for this link although it is no longer in the topology.
    pub fn orphaned_lines(&self) -> i64 {
        if self.is_configured { 0 } else { self.backlog.lines + self.aside.lines }
    }

    /// Everything that was dropped for `reason`.
    pub fn dropped(&self, reason: DropReason) -> Amount {
        self.dropped.get(&reason).copied().unwrap_or_default()
    }

    /// All lines that were dropped, for any reason.
    pub fn dropped_lines(&self) -> i64 {
        self.dropped.values().map(|amount| amount.lines).sum()
    }
}

fn serialize_dropped<S: Serializer>(
    dropped: &BTreeMap<DropReason, Amount>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(dropped.iter().map(|(reason, amount)| (format!("dropped_{reason}"), amount)))
}

impl Spool {
    /// A summary of the spool's contents.
    pub fn report(&self) -> Result<Report, SpoolError> {
        let Self { db, config, disk, records, .. } = self;

        // Otherwise each query locks and unlocks the file.
        let _read_transaction = db.unchecked_transaction()?;
        let usage = self.usage()?;
        let node_accounts = Accounts::read(db, LinkId::NODE)?;
        let file_bytes = disk.file.database_bytes();

        let mut links = links(db, Some(config))?;
        for (link_config, link) in config.links.iter().zip(&self.links) {
            for report in links.iter_mut().filter(|report| report.name == link_config.name) {
                report.keeps_order = !link_config.fresh_first;
                self.add_running(report, link)?;
            }
        }

        let mut full_queues = Vec::new();
        for (queue, &is_full) in config.queues.iter().zip(self.full_queues().iter()) {
            if is_full {
                full_queues.push(queue.name.clone());
            }
        }

        // The spool can also grow into the free pages of its file.
        let free_page_bytes = file_bytes.saturating_sub(usage.pages_bytes);
        let available_bytes =
            disk_free_bytes(&config.dir).ok().map(|free_bytes| free_bytes + free_page_bytes);

        Ok(Report {
            accepted: node_accounts.get(Account::Accepted),
            dropped: dropped(&node_accounts, &DropReason::OF_NODE),
            rejects: dead_letters::stored(db)?,
            rejects_trimmed: records.dead_letters.trimmed,
            missing: self.count_missing_batches()?,
            file_bytes,
            used_bytes: used_bytes(usage, &links),
            wal_bytes: usage.wal_bytes,
            limit_bytes: self.budget.limits.max_size_bytes,
            disk_room_bytes: available_bytes,
            disk_lacks_bytes: self.disk_lacks_bytes(),
            is_full: self.is_full(),
            full_queues,
            links,
        })
    }

    fn count_missing_batches(&self) -> Result<BTreeMap<String, i64>, rusqlite::Error> {
        let mut counts = BTreeMap::new();
        for origin in &self.config.gathered {
            counts.insert(origin.clone(), self.records.seen.missing(&self.db, origin)?);
        }
        Ok(counts)
    }

    /// Adds the link state that exists only in the running agent.
    fn add_running(&self, report: &mut LinkReport, link: &SpoolLink) -> Result<(), rusqlite::Error> {
        report.resting_batches = link.leases.resting().len();

        let retention = &self.in_memory.retention;
        if report.unacknowledged_lines() > 0 {
            report.unacknowledged_since_ms = retention.oldest_confirmation(link.id);
        }
        report.resent = retention.resends.get(&link.id).copied().unwrap_or_default();

        if report.aside.batches > 0 {
            report.refused = self.maintenance.refusals.borrow_mut().read(&self.db, link.id, report.aside)?;
        }

        // Fresh batches soon become backlog, but still count as delayed while the next hop confirms nothing.
        if let Some(oldest_fresh) = fresh_oldest(&self.db, link.id, &link.leases)? {
            let stalled_since = match (report.oldest_ms, report.confirmed_ms) {
                (Some(accepted_at), Some(confirmed_at)) => accepted_at.max(confirmed_at),
                (Some(time), None) | (None, Some(time)) => time,
                (None, None) => oldest_fresh,
            };
            report.fresh_oldest_ms = Some(stalled_since.clamp(oldest_fresh - MAX_STALL_AGE, oldest_fresh));
        }
        Ok(())
    }
}

/// Bytes in use, excluding the records. The records' size may be overestimated, so a lower bound keeps it from hiding
/// batches.
fn used_bytes(usage: Usage, links: &[LinkReport]) -> u64 {
    const EMPTY_TABLES_BYTES: u64 = 80 * 1024;

    let largest_link_bytes = links
        .iter()
        .map(|link| link.backlog.plus(link.aside).plus(link.held).plus(link.unacknowledged).bytes)
        .max()
        .unwrap_or(0);
    let lower_bound = EMPTY_TABLES_BYTES + largest_link_bytes.unsigned_abs();

    let estimate = usage.pages_bytes.saturating_sub(usage.records_bytes);
    estimate.max(lower_bound).min(usage.pages_bytes)
}

/// The tallies of every link in the file. Without a `config`, no link counts as configured.
pub(super) fn links(
    db: &Connection,
    config: Option<&SpoolConfig>,
) -> Result<Vec<LinkReport>, rusqlite::Error> {
    let mut links = Vec::new();
    for StoredLink { id: link, name, queue, confirmed_at, .. } in links::all(db)? {
        let accounts = Accounts::read(db, link)?;
        let oldest_batch = deliveries::next_waiting(db, link, BatchId::NONE)?;
        let mut report = LinkReport {
            name,
            backlog: backlog(&accounts),
            oldest_ms: batches::accepted_at(db, oldest_batch)?,
            delivered: accounts.get(Account::Delivered),
            confirmed_ms: confirmed_at,
            aside: accounts.get(Account::Aside),
            held: accounts.get(Account::Held),
            unacknowledged: accounts.get(Account::Unacknowledged),
            evicted_lines: accounts.get(Account::Evicted).lines,
            dropped: dropped(&accounts, &DropReason::OF_LINKS),
            ..LinkReport::default()
        };

        if let Some(config) = config {
            report.is_configured = config.links.iter().any(|link| link.name == report.name);
            if report.orphaned_lines() > 0 {
                let (command, targets) = config.move_command(&report.name, &queue);
                report.remedy = Some(command);
                report.move_targets = targets;
            }
        } else {
            report.refused = refusals::read(db, link)?;
        }

        links.push(report);
    }
    Ok(links)
}

/// The acceptance time of the oldest line in the fresh lane of `link`.
fn fresh_oldest(db: &Connection, link: LinkId, leases: &LinkLeases) -> Result<Option<Wall>, rusqlite::Error> {
    let (border, backlog_ranges) = leases.border();
    let mut oldest_batch = deliveries::next_waiting(db, link, border)?;

    // Skip the batches after the border that belong to the backlog lane.
    for (first, last) in backlog_ranges {
        if oldest_batch.is_some_and(|id| (first..=last).contains(&id)) {
            oldest_batch = deliveries::next_waiting(db, link, last)?;
        }
    }

    batches::accepted_at(db, oldest_batch)
}

fn dropped(accounts: &Accounts, reasons: &[DropReason]) -> BTreeMap<DropReason, Amount> {
    reasons.iter().map(|&reason| (reason, accounts.get(Account::Dropped(reason)))).collect()
}

/// The backlog of a link. It includes batches that are still in a corrupt file.
fn backlog(accounts: &Accounts) -> Amount {
    let in_current_file = accounts.get(Account::Backlog);
    let in_corrupt_files = accounts.get(Account::Salvage);

    // If a batch had a corrupt line count, the tallies still show lines after it is deleted.
    let current_lines = if in_current_file.batches == 0 { 0 } else { in_current_file.lines };

    // Corrupt tallies may undercount, which makes the `salvage` account negative.
    Amount {
        batches: in_current_file.batches + in_corrupt_files.batches.max(0),
        lines: current_lines + in_corrupt_files.lines.max(0),
        bytes: in_current_file.bytes + in_corrupt_files.bytes.max(0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_that_are_in_flight_are_no_backlog_for_the_next_nodes() {
        let backlog = Amount { lines: 30, ..Amount::default() };
        let link = LinkReport { backlog, oldest_ms: Some(Wall(5000)), ..LinkReport::default() };
        let report = Report { links: vec![link], ..Report::default() };

        // In the first case, the lines came from a node whose clock is ahead.
        assert_eq!([0, 5000, 5300, 6001].map(|now| report.waiting(Wall(now)).lines), [30, 0, 0, 30]);
    }
}
