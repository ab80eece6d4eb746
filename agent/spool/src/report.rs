//! Summarizes a spool for gauges, `/status.json` and the command line. It reads the tallies, so the cost does
//! not depend on the size of the backlog.

use std::collections::BTreeMap;
use std::time::Duration;

use forwarder::WallTime;
use forwarder::wire::SenderBacklog;
use rusqlite::Connection;
use serde::{Deserialize, Serialize, Serializer};
use topology::model::OverflowPolicy;

use crate::backlog::{LinkLeases, SpoolLink};
use crate::file::reserve::disk_free_bytes;
use crate::ids::BatchDeliveryState::{Queued, Unacknowledged};
use crate::ids::{BatchRowId, LinkIndex, LinkRowId};
use crate::replay::queue::ReplayQueue;
use crate::space::limits::{SpoolLimits, SpoolUsage};
use crate::store::Store;
use crate::tables::dead_letters::{self, ForbiddenLines};
use crate::tables::links::{self, StoredLink};
use crate::tables::rejections::{self, RejectedSamplesSummary};
use crate::tables::tally::{LinkTallyTotals, TallyAccount};
use crate::tables::{batches, deliveries, held};
use crate::{BatchTotals, DropReason, ResendStats, Spool, SpoolConfig, SpoolError};

/// A backlog is reported downstream only once it is this old. Newer lines are usually in flight, and a quiet link would
/// take a minute to correct the value.
const MIN_REPORTED_BACKLOG_AGE: Duration = Duration::from_secs(1);
/// Readers collect their acknowledgements for several seconds before they reply.
const USUAL_ACK_DELAY: Duration = Duration::from_secs(10);
/// The most that a stalled next hop adds to the reported age of the fresh lane.
const MAX_STALL_AGE: Duration = Duration::from_secs(60);

/// A summary of a spool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpoolReport {
    /// Everything that the node has accepted.
    pub accepted: BatchTotals,
    /// The batches that the running agent has compacted, with their new size.
    #[serde(skip)]
    pub compacted: BatchTotals,
    /// Metrics that were lost before the node accepted them, by reason. In JSON as in [`SpoolLinkReport`].
    #[serde(flatten, serialize_with = "serialize_dropped", skip_deserializing)]
    pub dropped: BTreeMap<DropReason, BatchTotals>,
    /// Every link in the file, in the order in which they were first declared.
    pub links: Vec<SpoolLinkReport>,
    /// The points that aggregates have accepted, and whose results are not written yet.
    pub open_bucket_points: i64,
    /// Number of stored dead letters.
    #[serde(rename = "rejects")]
    pub dead_letters: i64,
    /// Dead letters evicted since startup.
    #[serde(rename = "rejects_trimmed")]
    pub evicted_dead_letters: u64,
    /// The latest lines that a publisher was not allowed to send.
    #[serde(skip)]
    pub forbidden_lines: Option<ForbiddenLines>,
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
    #[serde(rename = "disk_room_bytes")]
    pub disk_available_bytes: Option<u64>,
    /// Bytes that must be freed before the spool accepts metrics again. 0 if a quota is the cause, and `None` if the
    /// disk is not full.
    #[serde(rename = "disk_lacks_bytes")]
    pub disk_shortfall_bytes: Option<u64>,
    /// Whether the spool has stopped accepting metrics, because of its limit or a full disk.
    pub is_full: bool,
    /// The queues for which the spool has stopped accepting metrics.
    pub full_queues: Vec<String>,
}

/// The tallies of one link.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SpoolLinkReport {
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
    /// The lower of its own `max_size` and that of its queue.
    #[serde(skip)]
    pub max_backlog_bytes: Option<u64>,
    /// The age at which it drops a batch.
    #[serde(skip)]
    pub max_age: Option<Duration>,
    /// All lines that were queued for it. A resend or a replay counts again.
    #[serde(skip)]
    pub accepted_lines: i64,
    /// Batches that are committed and not confirmed. Its lines include `replay_lines`.
    pub backlog: BatchTotals,
    /// The held lines that a replay has yet to send. `None` if all replays have finished.
    pub replay_lines: Option<u64>,
    /// Whether it may have to send values again that late data has overwritten. Every replay ends with that.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_correcting: bool,
    /// The lines in `backlog` that a replay has already copied.
    pub queued_replay_lines: i64,
    /// The lines in `unacknowledged` that are copies of a replay.
    pub unacknowledged_replay_lines: i64,
    /// The queued lines of each origin.
    #[serde(skip)]
    pub queued_lines_by_origin: BTreeMap<String, i64>,
    /// Whether all unacknowledged lines are so recent that the readers have probably written them.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub are_acks_on_time: bool,
    /// The result of [`Self::waiting_lines`], for the readers of the JSON.
    pub waiting_metrics: u64,
    /// When the oldest of those lines was accepted.
    pub waiting_since_ms: Option<WallTime>,
    /// When the oldest of the [`Self::queued_new_lines`] was accepted.
    #[serde(skip)]
    pub queued_since_ms: Option<WallTime>,
    /// When the oldest line of the backlog was accepted, or a replay was requested.
    pub oldest_ms: Option<WallTime>,
    /// Like `oldest_ms`, for the fresh lane only; see `backlog/freshness.rs`.
    pub fresh_oldest_ms: Option<WallTime>,
    /// Everything that the next hop has confirmed.
    pub delivered: BatchTotals,
    /// When the next hop last confirmed a batch, accurate to three seconds.
    pub confirmed_ms: Option<WallTime>,
    /// Batches that are set aside.
    #[serde(rename = "aside")]
    pub set_aside: BatchTotals,
    /// The set-aside metrics that a database rejected.
    #[serde(rename = "refused")]
    pub rejections: Vec<RejectedSamplesSummary>,
    /// Batches that the next hop has confirmed and that are kept for a replay. They are part of `delivered`.
    pub held: BatchTotals,
    /// Batches that a broker has confirmed and that no reader has acknowledged yet. They are part of `delivered`.
    pub unacknowledged: BatchTotals,
    /// When the broker confirmed the oldest of them.
    pub unacknowledged_since_ms: Option<WallTime>,
    /// Further unacknowledged metrics, which overflow has evicted. The broker has the only copy.
    pub evicted_lines: i64,
    /// The metrics that were sent again because the broker had lost them.
    pub resent: ResendStats,
    /// Backlog batches in retry backoff, because the running agent suspects that the next hop rejects them.
    #[serde(rename = "resting_batches")]
    pub batches_in_backoff: usize,
    /// Everything that was dropped, by reason. In JSON each reason is a key of its own, such as
    /// `dropped_spool_limit`.
    #[serde(flatten, serialize_with = "serialize_dropped", skip_deserializing)]
    pub dropped: BTreeMap<DropReason, BatchTotals>,
}

impl SpoolReport {
    /// Bytes that count against the limit and cannot be freed without losing metrics. This is an upper bound.
    pub fn unevictable_bytes(&self) -> u64 {
        self.limits().unevictable_bytes(self.usage())
    }

    /// Bytes by which the backlog can at least grow before the spool or its disk is full.
    pub fn backlog_headroom_bytes(&self) -> u64 {
        let free_on_disk = self
            .disk_available_bytes
            .unwrap_or(u64::MAX)
            .saturating_add(self.evictable_bytes());
        self.limits().free_bytes(self.usage()).min(free_on_disk)
    }

    /// Bytes that only held batches use. The spool frees them when it needs the space.
    pub fn evictable_bytes(&self) -> u64 {
        self.limits().evictable_bytes(self.usage())
    }

    /// The best estimate of the bytes that would remain without the held batches. The status shows it as used space.
    pub fn needed_bytes(&self) -> u64 {
        if self.links.iter().all(|link| link.held.batches == 0) {
            return self.unevictable_bytes();
        }

        let mut bytes = 0_u64;
        for link in &self.links {
            for totals in [link.backlog, link.unacknowledged, link.set_aside] {
                bytes = bytes.saturating_add(totals.compacted_file_bytes());
            }
        }
        bytes.min(self.unevictable_bytes())
    }

    /// The best estimate of the bytes by which the backlog can grow.
    pub fn remaining_bytes(&self) -> u64 {
        self.backlog_headroom_bytes() + (self.unevictable_bytes() - self.needed_bytes())
    }

    /// Whether the write-ahead log has outgrown its normal size, because another process holds a read transaction.
    pub fn is_wal_oversized(&self) -> bool {
        self.limits().is_wal_oversized(self.wal_bytes)
    }

    /// `drop_oldest` starts to drop at the size at which `refuse` starts to block.
    fn limits(&self) -> SpoolLimits {
        SpoolLimits::with_max_size(self.limit_bytes, OverflowPolicy::Refuse)
    }

    /// The usage, from fields that every release reports.
    fn usage(&self) -> SpoolUsage {
        let total_bytes = |amount: fn(&SpoolLinkReport) -> BatchTotals| {
            self.links
                .iter()
                .map(|link| amount(link).estimated_file_bytes())
                .fold(0, u64::saturating_add)
        };

        SpoolUsage {
            pages_bytes: self.used_bytes,
            set_aside_bytes: total_bytes(|link| link.set_aside),
            held_bytes: total_bytes(|link| link.held),
            unacknowledged_bytes: total_bytes(|link| link.unacknowledged),
            backlog_bytes: total_bytes(|link| link.backlog),
            ..SpoolUsage::default()
        }
    }

    /// Queued lines, summed over all links.
    pub fn backlog_lines(&self) -> i64 {
        self.links.iter().map(|link| link.backlog.lines).sum()
    }

    /// The [waiting lines](SpoolLinkReport::waiting_lines), summed over all links.
    pub fn waiting_lines(&self) -> u64 {
        self.links.iter().map(SpoolLinkReport::waiting_lines).sum()
    }

    /// The unacknowledged lines that are not part of a replay, summed over all links.
    pub fn unacknowledged_new_lines(&self) -> i64 {
        self.links.iter().map(SpoolLinkReport::unacknowledged_new_lines).sum()
    }

    /// When the oldest of the waiting lines was accepted.
    pub fn waiting_since(&self) -> Option<WallTime> {
        self.links.iter().filter_map(|link| link.waiting_since_ms).min()
    }

    /// Leaves the unacknowledged lines out of the waiting lines, unless their acknowledgements are overdue at `now`.
    pub fn discount_recent_messages(&mut self, now: WallTime) {
        for link in &mut self.links {
            if link
                .unacknowledged_since_ms
                .is_some_and(|time| now.since(time) < USUAL_ACK_DELAY)
            {
                link.are_acks_on_time = true;
                link.waiting_metrics = link.waiting_lines();
                link.waiting_since_ms = link.queued_since_ms;
            }
        }
    }

    /// Queued and set-aside lines, summed over all links.
    pub fn unsent_lines(&self) -> i64 {
        self.links
            .iter()
            .map(|link| link.backlog.lines + link.set_aside.lines)
            .sum()
    }

    /// Lines that are waiting for an end-to-end acknowledgement, summed over all links.
    pub fn unacknowledged_lines(&self) -> i64 {
        self.links.iter().map(SpoolLinkReport::unacknowledged_lines).sum()
    }

    /// Whether all accepted metrics have left, and all acknowledgements, replays and corrections are complete.
    pub fn is_delivered(&self) -> bool {
        let is_replaying = self
            .links
            .iter()
            .any(|link| link.replay_lines.is_some() || link.is_correcting);
        self.unsent_lines() == 0
            && self.unacknowledged_lines() == 0
            && self.open_bucket_points <= 0
            && !is_replaying
    }

    /// When the oldest queued line was accepted, or a replay was requested.
    pub fn oldest_accepted_at(&self) -> Option<WallTime> {
        self.links.iter().filter_map(|link| link.oldest_ms).min()
    }

    /// Since when the oldest queued or unacknowledged line has been waiting.
    pub fn undelivered_since(&self) -> Option<WallTime> {
        let queued_times = self.links.iter().filter_map(|link| link.oldest_ms);
        let unacknowledged_times = self.links.iter().filter_map(|link| link.unacknowledged_since_ms);
        queued_times.chain(unacknowledged_times).min()
    }

    /// Splits the configured links into those whose backlogs are using the space and those with almost nothing to send.
    pub fn partition_busy_and_idle_links(&self) -> (Vec<&SpoolLinkReport>, Vec<&SpoolLinkReport>) {
        let undelivered_bytes = |link: &SpoolLinkReport| link.backlog.bytes + link.unacknowledged.bytes;
        let largest_bytes = self.links.iter().map(undelivered_bytes).max().unwrap_or(0);
        let max_idle_bytes = largest_bytes / 10;

        self.links
            .iter()
            .filter(|link| link.is_configured)
            .partition(|link| undelivered_bytes(link) > max_idle_bytes)
    }

    /// The number and age of the queued lines, as reported downstream at `now`.
    pub fn sender_backlog(&self, now: WallTime) -> SenderBacklog {
        let oldest = self.oldest_accepted_at().unwrap_or_default();
        let is_in_flight = (now - MIN_REPORTED_BACKLOG_AGE..=now).contains(&oldest);
        if is_in_flight {
            return SenderBacklog::default();
        }

        SenderBacklog { lines: self.backlog_lines(), oldest }
    }
}

impl SpoolLinkReport {
    /// Lines that are waiting for an end-to-end acknowledgement, whether or not they are still in the spool.
    pub fn unacknowledged_lines(&self) -> i64 {
        self.unacknowledged.lines + self.evicted_lines
    }

    /// The backlog that the link could send now, without the lines that a replay has yet to add.
    pub fn queued_lines(&self) -> u64 {
        self.backlog
            .lines
            .unsigned_abs()
            .saturating_sub(self.replay_lines.unwrap_or(0))
    }

    /// The queued lines that are not part of a replay.
    pub fn queued_new_lines(&self) -> u64 {
        self.queued_lines().saturating_sub_signed(self.queued_replay_lines)
    }

    /// The unacknowledged lines that are not part of a replay.
    pub fn unacknowledged_new_lines(&self) -> i64 {
        (self.unacknowledged_lines() - self.unacknowledged_replay_lines).max(0)
    }

    /// The lines that replays have yet to deliver.
    pub fn undelivered_replay_lines(&self) -> u64 {
        let copied_lines = self.queued_replay_lines + self.unacknowledged_replay_lines;
        self.replay_lines.unwrap_or(0).saturating_add_signed(copied_lines)
    }

    /// The backlog as every view shows it: the queued lines and those with an overdue acknowledgement, without replays.
    pub fn waiting_lines(&self) -> u64 {
        if self.are_acks_on_time {
            return self.queued_new_lines();
        }

        self.queued_new_lines()
            .saturating_add_signed(self.unacknowledged_new_lines())
    }

    /// Metrics still stored for this link although it is no longer in the topology.
    pub fn orphaned_lines(&self) -> i64 {
        if self.is_configured {
            0
        } else {
            self.backlog.lines + self.set_aside.lines
        }
    }

    /// Everything that was dropped for `reason`.
    pub fn dropped(&self, reason: DropReason) -> BatchTotals {
        self.dropped.get(&reason).copied().unwrap_or_default()
    }

    /// All lines that were dropped, for any reason.
    pub fn dropped_lines(&self) -> i64 {
        self.dropped.values().map(|amount| amount.lines).sum()
    }
}

fn serialize_dropped<S: Serializer>(
    dropped: &BTreeMap<DropReason, BatchTotals>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_map(
        dropped
            .iter()
            .map(|(reason, amount)| (format!("dropped_{reason}"), amount)),
    )
}

impl Spool {
    /// A summary of the spool's contents.
    pub fn report(&self) -> Result<SpoolReport, SpoolError> {
        let Store { db, config, space, table_cache, .. } = &self.store;

        // Otherwise each query locks and unlocks the file.
        let _read_transaction = db.unchecked_transaction()?;
        let usage = self.store.usage()?;
        let node_accounts = LinkTallyTotals::read(db, LinkRowId::NODE)?;
        let file_bytes = space.file.database_bytes();

        let mut links = read_link_reports(db, &self.store.replays, Some(config))?;
        for ((index, link_config), link) in LinkIndex::enumerate(&config.links).zip(&self.store.backlog.links)
        {
            for report in links.iter_mut().filter(|report| report.name == link_config.name) {
                report.keeps_order = !link_config.fresh_first;
                report.max_backlog_bytes = self.store.max_link_bytes(index);
                report.max_age = link_config.max_age;
                report.backlog.lines += self.merges.unmerged_lines(&report.name);
                report.waiting_metrics = report.waiting_lines();
                add_runtime_state(&self.store, report, link)?;
            }
        }

        let mut full_queues = Vec::new();
        for (queue, &is_full) in config.queues.iter().zip(self.store.full_queues().iter()) {
            if is_full {
                full_queues.push(queue.name.clone());
            }
        }

        // The spool can also grow into the free pages of its file.
        let free_page_bytes = file_bytes.saturating_sub(usage.pages_bytes);
        let available_bytes = disk_free_bytes(&config.dir)
            .ok()
            .map(|free_bytes| free_bytes + free_page_bytes);

        let forbidden_lines = match table_cache.dead_letters.last_forbidden_id {
            Some(id) => dead_letters::read_forbidden(db, id, &config.dir)?,
            None => None,
        };

        Ok(SpoolReport {
            accepted: node_accounts.get(TallyAccount::Accepted),
            compacted: table_cache.compactor.compacted,
            dropped: dropped_by_reason(&node_accounts, &DropReason::NODE_REASONS),
            open_bucket_points: node_accounts.get(TallyAccount::OpenBuckets).lines,
            dead_letters: table_cache.dead_letters.rows,
            evicted_dead_letters: table_cache.dead_letters.evicted_count,
            forbidden_lines,
            missing: count_unreceived_by_origin(&self.store)?,
            file_bytes,
            used_bytes: used_bytes_without_seq_records(usage, &links),
            wal_bytes: usage.wal_bytes,
            limit_bytes: self.store.space.budget.limits.max_size_bytes,
            disk_available_bytes: available_bytes,
            disk_shortfall_bytes: self.store.space.disk_bytes_needed_to_resume(),
            is_full: self.store.space.is_full(),
            full_queues,
            links,
        })
    }
}

fn count_unreceived_by_origin(store: &Store) -> Result<BTreeMap<String, i64>, rusqlite::Error> {
    let mut counts = BTreeMap::new();
    for origin in &store.config.fully_routed_origins {
        counts.insert(
            origin.clone(),
            store
                .table_cache
                .seq_records
                .count_missing_batches(&store.db, origin)?,
        );
    }
    Ok(counts)
}

/// Adds the link state that exists only in the running agent.
fn add_runtime_state(
    store: &Store,
    report: &mut SpoolLinkReport,
    link: &SpoolLink,
) -> Result<(), rusqlite::Error> {
    report.batches_in_backoff = link.leases.rows_in_backoff().len();

    let acks = &store.acks;
    if report.unacknowledged_lines() > 0 {
        report.unacknowledged_since_ms = acks.oldest_confirmation(link.id);
    }
    // An evicted batch has no row that tells its age.
    if report.evicted_lines > 0 {
        report.waiting_since_ms = earliest(report.waiting_since_ms, report.unacknowledged_since_ms);
    }

    report.resent = acks.resends.get(&link.id).copied().unwrap_or_default();

    if report.set_aside.batches > 0 {
        report.rejections = store.backlog.rejections(&store.db, link.id, report.set_aside)?;
    }

    // Fresh batches soon become backlog, but still count as delayed while the next hop confirms nothing.
    if let Some(oldest_fresh) = oldest_fresh_accept_time(&store.db, link.id, &link.leases)? {
        let stalled_since = match (report.oldest_ms, report.confirmed_ms) {
            (Some(accepted_at), Some(confirmed_at)) => accepted_at.max(confirmed_at),
            (Some(time), None) | (None, Some(time)) => time,
            (None, None) => oldest_fresh,
        };
        report.fresh_oldest_ms = Some(stalled_since.clamp(oldest_fresh - MAX_STALL_AGE, oldest_fresh));
    }
    Ok(())
}

/// Bytes in use, excluding the records. The records' size may be overestimated, so a lower bound keeps it from hiding
/// batches.
fn used_bytes_without_seq_records(usage: SpoolUsage, links: &[SpoolLinkReport]) -> u64 {
    const EMPTY_TABLES_BYTES: u64 = 80 * 1024;

    let largest_link_bytes = links
        .iter()
        .map(|link| {
            link.backlog
                .plus(link.set_aside)
                .plus(link.held)
                .plus(link.unacknowledged)
                .bytes
        })
        .max()
        .unwrap_or(0);
    let lower_bound = EMPTY_TABLES_BYTES + largest_link_bytes.unsigned_abs();

    let estimate = usage.pages_bytes.saturating_sub(usage.records_bytes);
    estimate.max(lower_bound).min(usage.pages_bytes)
}

/// The tallies of every link in the file. Without a `config`, no link counts as configured.
pub(super) fn read_link_reports(
    db: &Connection,
    replays: &ReplayQueue,
    config: Option<&SpoolConfig>,
) -> Result<Vec<SpoolLinkReport>, rusqlite::Error> {
    let mut links = Vec::new();
    for StoredLink { id: link, name, queue, confirmed_at, .. } in links::read_all(db)? {
        let accounts = LinkTallyTotals::read(db, link)?;
        let oldest_batch = deliveries::next_queued_batch(db, link, BatchRowId::NONE)?;
        let mut report = SpoolLinkReport {
            name,
            accepted_lines: accounts.get(TallyAccount::Accepted).lines,
            backlog: backlog_totals(&accounts),
            oldest_ms: batches::read_first_accept_time(db, oldest_batch)?,
            delivered: accounts.get(TallyAccount::Delivered),
            confirmed_ms: confirmed_at,
            is_correcting: replays.unsettled_since(link).is_some(),
            set_aside: accounts.get(TallyAccount::Aside),
            held: accounts.get(TallyAccount::Held),
            unacknowledged: accounts.get(TallyAccount::Unacknowledged),
            evicted_lines: accounts.get(TallyAccount::Evicted).lines,
            dropped: dropped_by_reason(&accounts, &DropReason::LINK_REASONS),
            queued_lines_by_origin: accounts.lines_by_origin(TallyAccount::Backlog),
            ..SpoolLinkReport::default()
        };

        if let Some(copies) = replays.copies_in_flight(link) {
            report.queued_replay_lines = held::count_copied_lines(db, link, Queued, &copies)?;
            report.unacknowledged_replay_lines = held::count_copied_lines(db, link, Unacknowledged, &copies)?;
        }
        add_waiting_metrics(db, link, &mut report)?;

        if let Some(replay) = replays.backlog(link) {
            report.replay_lines = Some(replay.lines);
            report.backlog.lines += replay.lines.cast_signed();
            if replay.lines > 0 {
                report.oldest_ms = Some(replay.requested_at.min(report.oldest_ms.unwrap_or(WallTime::MAX)));
            }
        }

        if let Some(config) = config {
            report.is_configured = config.links.iter().any(|link| link.name == report.name);
            if report.orphaned_lines() > 0 {
                let (command, targets) = config.suggest_move_command(&report.name, &queue);
                report.remedy = Some(command);
                report.move_targets = targets;
            }
        } else {
            report.rejections = rejections::read_summaries(db, link)?;
        }

        links.push(report);
    }
    Ok(links)
}

/// Sets the number and the age of the lines that `link` has yet to deliver for the first time.
fn add_waiting_metrics(
    db: &Connection,
    link: LinkRowId,
    report: &mut SpoolLinkReport,
) -> Result<(), rusqlite::Error> {
    report.waiting_metrics = report.waiting_lines();
    if report.queued_new_lines() > 0 {
        report.queued_since_ms = report.oldest_ms;
    }

    report.waiting_since_ms = report.queued_since_ms;
    if report.unacknowledged.lines > report.unacknowledged_replay_lines {
        let all_batches = BatchRowId::MIN..=BatchRowId::MAX;
        let first_batch = deliveries::first_batch_in_state(db, link, Unacknowledged, &all_batches)?;
        report.waiting_since_ms =
            earliest(report.queued_since_ms, batches::read_first_accept_time(db, first_batch)?);
    }
    Ok(())
}

fn earliest(first: Option<WallTime>, second: Option<WallTime>) -> Option<WallTime> {
    first.into_iter().chain(second).min()
}

/// The acceptance time of the oldest line in the fresh lane of `link`.
fn oldest_fresh_accept_time(
    db: &Connection,
    link: LinkRowId,
    leases: &LinkLeases,
) -> Result<Option<WallTime>, rusqlite::Error> {
    let (border, backlog_ranges) = leases.backlog_extent();
    let mut oldest_batch = deliveries::next_queued_batch(db, link, border)?;

    // Skip the batches after the border that belong to the backlog lane.
    for (first, last) in backlog_ranges {
        if oldest_batch.is_some_and(|id| (first..=last).contains(&id)) {
            oldest_batch = deliveries::next_queued_batch(db, link, last)?;
        }
    }

    batches::read_first_accept_time(db, oldest_batch)
}

fn dropped_by_reason(
    accounts: &LinkTallyTotals,
    reasons: &[DropReason],
) -> BTreeMap<DropReason, BatchTotals> {
    reasons
        .iter()
        .map(|&reason| (reason, accounts.get(TallyAccount::Dropped(reason))))
        .collect()
}

/// The backlog of a link. It includes batches that are still in a corrupt file.
fn backlog_totals(accounts: &LinkTallyTotals) -> BatchTotals {
    let in_current_file = accounts.get(TallyAccount::Backlog);
    let in_corrupt_files = accounts.get(TallyAccount::Salvage);

    // If a batch had a corrupt line count, the tallies still show lines after it is deleted.
    let current_lines = if in_current_file.batches == 0 {
        0
    } else {
        in_current_file.lines
    };

    // Corrupt tallies may undercount, which makes the `salvage` account negative.
    BatchTotals {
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
        let backlog = BatchTotals { lines: 30, ..BatchTotals::default() };
        let link = SpoolLinkReport {
            backlog,
            oldest_ms: Some(WallTime(5000)),
            ..SpoolLinkReport::default()
        };
        let report = SpoolReport { links: vec![link], ..SpoolReport::default() };

        // In the first case, the lines came from a node whose clock is ahead.
        assert_eq!(
            [0, 5000, 5300, 6001].map(|now| report.sender_backlog(WallTime(now)).lines),
            [30, 0, 0, 30]
        );
    }
}
