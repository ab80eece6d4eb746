//! Carries each agent's record of its outages and losses to the nodes downstream, which store it.
//!
//! A watermark has space for only a few reports, so a record travels in pages. A page lists all reports that began in one
//! period, and replaces that period in the receiver's copy. The pages repeat forever. A count that has grown, a doubt that
//! was resolved and a receiver with a new disk therefore need no messages of their own.
//!
//! A counted loss is never removed, because its sender may only have forgotten it, as after the restore of a backup.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use forwarder::WallTime;
use serde::{Deserialize, Serialize};

use super::WatermarkTracker;
use crate::replay::message::is_zero;
use crate::timeouts::FEED_LAG_THRESHOLD;

/// The maximum number of reports that a node stores for all other nodes together.
const MAX_STORED_REPORTS: usize = 5000;
/// Each node may have this many, however many nodes there are.
const MIN_REPORTS_PER_NODE: usize = 10;
const REPORTS_PER_PAGE: usize = 3;
/// A watermark has the newest page of this many changed records, and as many other pages in rotation.
const PAGES_PER_KIND: usize = 2;
/// A record counts as changed for this long, so that every competing consumer gets its newest page.
const CHANGE_PERIOD: Duration = Duration::from_secs(10 * 60);
/// A page that is older than its predecessor by less than this was overtaken. Otherwise its sender's clock was set back.
const MAX_REORDERING: Duration = FEED_LAG_THRESHOLD;

/// One node's observation of a fault, or of its effects. The times are on that node's clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FaultReport {
    /// The kind of fault or effect.
    pub kind: FaultKind,
    /// The link that is concerned, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub link: String,
    /// The broker, agent or database that is concerned, if any.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub remote: String,
    /// Whether `remote` is a database.
    #[serde(skip_serializing_if = "is_zero")]
    pub is_database: bool,
    /// A description that does not repeat the name of the link.
    pub text: String,
    /// When it began. For a loss, this is when the first lost metric was accepted.
    pub first_ms: WallTime,
    /// For a loss, when the first metric was dropped. Unlike `first_ms`, this never changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dropped_ms: Option<WallTime>,
    /// When it ended.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_ms: Option<WallTime>,
    /// When its effects were over, for example because its backlog had drained.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub closed_ms: Option<WallTime>,
    /// The peak backlog, once it has drained.
    #[serde(skip_serializing_if = "is_zero")]
    pub waited: u64,
    /// The number of lost metrics.
    #[serde(skip_serializing_if = "is_zero")]
    pub lost: u64,
    /// Whether further metrics may be missing.
    #[serde(skip_serializing_if = "is_zero")]
    pub is_unverified: bool,
}

impl FaultReport {
    /// Whether metrics are missing, or may be.
    pub fn is_loss(&self) -> bool {
        self.lost > 0 || self.is_unverified
    }

    /// The time that orders the reports of a node.
    pub fn sort_time(&self) -> WallTime {
        self.dropped_ms.unwrap_or(self.first_ms)
    }

    /// Identifies the report in all copies of its record.
    pub fn id(&self) -> (WallTime, FaultKind, &str) {
        (self.sort_time(), self.kind, &self.link)
    }

    /// Sorts reports by how long they should be kept: losses first, and then the newest.
    pub fn retention_order(&self) -> impl Ord + use<> {
        (!self.is_loss(), Reverse(self.sort_time()))
    }
}

/// The kind of a [`FaultReport`]. A kind can be the effect of those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultKind {
    /// A node was not running.
    Downtime,
    /// A link delivered nothing.
    Outage,
    /// A database may have lost what it had read.
    Break,
    /// An agent rejected its producers.
    Rejecting,
    /// The delivery of a period cannot be verified.
    Unverified,
    /// Metrics were late.
    Delay,
    /// A limit or a command dropped metrics from a backlog.
    Overflow,
    /// Metrics are missing for any other reason.
    #[default]
    #[serde(other)]
    Loss,
}

/// The reports of one node, as far as they are known here.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeRecord {
    /// When the node's spool was created.
    pub since_ms: WallTime,
    /// When the node last read its reports.
    pub until_ms: WallTime,
    /// The number of reports that it had then.
    pub total: usize,
    /// Newest first. They may include the reports of an earlier spool.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub reports: Vec<FaultReport>,
    /// The other sites whose metrics the node relays to this node.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub relayed_sites: BTreeSet<String>,
}

impl NodeRecord {
    /// Whether all of the node's reports have arrived.
    pub fn is_complete(&self) -> bool {
        self.current_reports().count() >= self.total
    }

    /// Keeps at most `max_reports`, losses first. A full record counts as complete, unless a loss may be among the
    /// reports that do not fit.
    pub fn truncate(&mut self, max_reports: usize) {
        self.reports.sort_by_key(FaultReport::retention_order);
        self.reports.truncate(max_reports);
        self.reports.shrink_to_fit();
        self.reports.sort_by_key(|report| Reverse(report.sort_time()));

        if self.reports.len() == max_reports && !self.reports.iter().all(FaultReport::is_loss) {
            self.total = self.current_reports().count();
        }
    }

    /// Whether `report` stays on record although a later copy lacks it.
    pub fn keeps_absent(&self, report: &FaultReport) -> bool {
        report.lost > 0 || !self.is_current(report)
    }

    /// Whether `report` is from the spool that the node has now.
    fn is_current(&self, report: &FaultReport) -> bool {
        report.closed_ms.is_none_or(|time| time >= self.since_ms)
    }

    fn current_reports(&self) -> impl Iterator<Item = &FaultReport> {
        self.reports.iter().filter(|report| self.is_current(report))
    }

    /// The number of pages. A record without reports has an empty page.
    fn page_count(&self) -> usize {
        self.current_reports().count().div_ceil(REPORTS_PER_PAGE).max(1)
    }

    /// The page `index` of the record of `node`. The newest page has the index 0.
    fn page(&self, node: &str, index: usize) -> RecordPage {
        let boundary = |page: usize| {
            self.current_reports()
                .nth(page * REPORTS_PER_PAGE)
                .map(FaultReport::sort_time)
        };

        let mut page = RecordPage {
            node: node.to_owned(),
            after_ms: boundary(index + 1),
            latest_ms: if index == 0 { None } else { boundary(index) },
            record: Self {
                since_ms: self.since_ms,
                until_ms: self.until_ms,
                total: self.total,
                ..Self::default()
            },
        };
        page.record.reports = self
            .reports
            .iter()
            .filter(|report| page.covers(report))
            .cloned()
            .collect();
        page
    }
}

/// The reports of one node that began after `after_ms` and no later than `latest_ms`.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct RecordPage {
    pub(super) node: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    after_ms: Option<WallTime>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    latest_ms: Option<WallTime>,
    #[serde(flatten)]
    record: NodeRecord,
}

impl RecordPage {
    fn covers(&self, report: &FaultReport) -> bool {
        self.record.is_current(report)
            && self.after_ms.is_none_or(|time| report.sort_time() > time)
            && self.latest_ms.is_none_or(|time| report.sort_time() <= time)
    }
}

/// The records of this node and of its origins.
#[derive(Debug, Default)]
pub(super) struct NodeRecords {
    /// By node.
    pub(super) records: BTreeMap<String, NodeRecord>,
    changed_at: BTreeMap<String, WallTime>,
    update_count: u32,
}

impl NodeRecords {
    /// Applies a `page`, unless a later one has overtaken it.
    pub(super) fn insert_page(&mut self, mut page: RecordPage, now: WallTime) {
        let max_reports = MIN_REPORTS_PER_NODE.max(MAX_STORED_REPORTS / (self.records.len() + 1));
        let record = self.records.entry(page.node.clone()).or_default();
        if (record.until_ms - MAX_REORDERING..record.until_ms).contains(&page.record.until_ms) {
            return;
        }

        let mut reports = std::mem::take(&mut page.record.reports);
        let is_replaced = |old: &mut FaultReport| {
            reports.iter().any(|new| new.id() == old.id())
                || (page.covers(old) && !page.record.keeps_absent(old))
        };
        let replaced: Vec<_> = record.reports.extract_if(.., is_replaced).collect();
        if replaced != reports {
            self.changed_at.insert(page.node, now);
        }

        reports.append(&mut record.reports);
        *record = NodeRecord { reports, relayed_sites: BTreeSet::new(), ..page.record };
        record.truncate(max_reports);
    }

    /// Moves on to other pages.
    pub(super) fn rotate(&mut self) {
        self.update_count = self.update_count.wrapping_add(1);
    }

    /// The pages for the next watermark of `sender`: the latest changes, one page of its own, and some of its origins.
    pub(super) fn pages_to_send(&self, sender: &str, now: WallTime) -> Vec<RecordPage> {
        let mut changes: Vec<_> = self
            .changed_at
            .iter()
            .filter(|(_, time)| now.since(**time) < CHANGE_PERIOD)
            .collect();
        changes.sort_by_key(|&(node, time)| (node != sender, Reverse(time)));
        let mut selection: BTreeSet<_> = changes
            .into_iter()
            .take(PAGES_PER_KIND)
            .map(|(node, _)| (node, 0))
            .collect();

        let mut own_pages = Vec::new();
        let mut relayed_pages = Vec::new();
        for (node, record) in &self.records {
            let pages = if node == sender {
                &mut own_pages
            } else {
                &mut relayed_pages
            };
            pages.extend((0..record.page_count()).map(|index| (node, index)));
        }
        selection.extend(self.in_rotation(&own_pages).take(1));
        selection.extend(self.in_rotation(&relayed_pages).take(PAGES_PER_KIND));

        selection
            .into_iter()
            .filter_map(|(node, index)| Some(self.records.get(node)?.page(node, index)))
            .collect()
    }

    /// Iterates over `items` from a start that changes with each update. Fibonacci hashing spreads the starts evenly,
    /// even for a competing consumer that gets only every second or third watermark.
    fn in_rotation<T: Copy>(&self, items: &[T]) -> impl Iterator<Item = T> {
        let fraction = u64::from(self.update_count.wrapping_mul(0x9E37_79B9));
        let start = usize::try_from((fraction * items.len() as u64) >> u32::BITS).unwrap_or(0);
        items[start..].iter().chain(&items[..start]).copied()
    }
}

impl WatermarkTracker {
    /// Sets the `record` that this node sends downstream.
    pub fn set_own_record(&self, record: NodeRecord) {
        let state = &mut *self.0.lock();
        let NodeRecords { records, changed_at, .. } = &mut state.node_records;

        let own_record = records.entry(state.plan.node.clone()).or_default();
        if own_record.reports != record.reports {
            changed_at.insert(state.plan.node.clone(), record.until_ms);
        }
        *own_record = record;
    }

    /// The stored records of the other nodes, by node.
    pub fn stored_records(&self) -> BTreeMap<String, NodeRecord> {
        let state = self.0.lock();
        let mut records = state.node_records.records.clone();
        records.remove(&state.plan.node);

        for feed in state.feeds.values().map(|feed| &feed.config) {
            if let Some(record) = records.get_mut(&feed.sender) {
                record
                    .relayed_sites
                    .extend(feed.origins.iter().filter(|site| **site != feed.sender).cloned());
            }
        }
        records
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallTime = WallTime(100_000_000);

    fn record(start_times: &[i64], until_ms: i64) -> NodeRecord {
        let report = |&time| FaultReport {
            first_ms: WallTime(time),
            closed_ms: Some(WallTime(time)),
            ..FaultReport::default()
        };
        NodeRecord {
            until_ms: WallTime(until_ms),
            total: start_times.len(),
            reports: start_times.iter().map(report).collect(),
            ..NodeRecord::default()
        }
    }

    /// Sends `record` in 200 watermarks, of which `receiver` gets every `share`-th.
    fn transfer(record: &NodeRecord, receiver: &mut NodeRecords, share: u32) {
        let mut sender = NodeRecords {
            records: [("dmz".to_owned(), record.clone())].into(),
            ..NodeRecords::default()
        };
        for update in 0..200 {
            sender.rotate();
            if update % share == 0 {
                let json = serde_json::to_vec(&sender.pages_to_send("dmz", NOW)).unwrap();
                for page in serde_json::from_slice::<Vec<_>>(&json).unwrap() {
                    receiver.insert_page(page, NOW);
                }
            }
        }
    }

    #[test]
    fn each_competing_consumer_gets_the_whole_record() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut times: Vec<_> = (0..random.usize(0..25)).map(|_| random.i64(0..20)).collect();
            times.sort_by_key(|&time| Reverse(time));

            let mut receiver = NodeRecords::default();
            transfer(&record(&times, 100), &mut receiver, random.u32(1..=4));
            assert_eq!(receiver.records["dmz"], record(&times, 100), "seed {seed}");
        }
    }

    #[test]
    fn a_resolved_report_is_removed_and_a_late_page_does_not_bring_it_back() {
        let mut receiver = NodeRecords::default();
        for (times, until_ms) in [(&[9, 5, 3, 2][..], 100), (&[9, 3], 200), (&[9, 5, 3, 2], 100)] {
            transfer(&record(times, until_ms), &mut receiver, 1);
        }
        assert_eq!(receiver.records["dmz"], record(&[9, 3], 200));
    }

    #[test]
    fn a_loss_counts_once_whatever_happens_to_its_senders_clock_and_files() {
        let with_loss = |lost, since_ms, until_ms| {
            let mut record = NodeRecord { since_ms: WallTime(since_ms), ..record(&[5], until_ms) };
            record.reports[0].lost = lost;
            record.reports[0].closed_ms = Some(WallTime(since_ms));
            record
        };

        let mut receiver = NodeRecords::default();
        for (sent, expected) in [
            (with_loss(10, 5, 9_000_000), 10),
            (with_loss(20, 5, 100), 20),
            (with_loss(30, 50, 200), 30),
            (record(&[], 300), 30),
        ] {
            transfer(&sent, &mut receiver, 1);
            let counts: Vec<_> = receiver.records["dmz"]
                .reports
                .iter()
                .map(|report| report.lost)
                .collect();
            assert_eq!(counts, [expected]);
        }
    }

    #[test]
    fn the_reports_of_a_replaced_spool_stay_on_record() {
        let mut receiver = NodeRecords::default();
        transfer(&record(&[5], 100), &mut receiver, 1);
        transfer(&NodeRecord { since_ms: WallTime(150), ..record(&[], 200) }, &mut receiver, 1);

        let stored = &receiver.records["dmz"];
        assert_eq!((stored.reports.len(), stored.is_complete()), (1, true));
    }

    #[test]
    fn a_truncated_record_is_incomplete_only_if_a_loss_may_be_missing() {
        for (losses, is_complete) in [(0, true), (2, true), (4, false), (5, false)] {
            let mut record = record(&[9, 7, 5, 3, 2], 100);
            for report in record.reports.iter_mut().rev().take(losses) {
                report.lost = 1;
            }

            record.truncate(3);
            assert_eq!((record.reports.len(), record.is_complete()), (3, is_complete), "{losses} losses");
        }
    }

    #[test]
    fn a_record_is_incomplete_until_its_last_page_has_arrived() {
        let mut receiver = NodeRecords::default();
        receiver.insert_page(record(&[9, 5, 3, 2], 100).page("dmz", 0), NOW);
        assert!(!receiver.records["dmz"].is_complete());
    }
}
