//! The list of incidents: what happened in a mesh, and what was lost. `packetboat outages` and both pages show it. No I/O.
//!
//! Each node stores only what it has observed, and a writer also stores the records that its sites send. `reports` turns
//! these facts into one form, this module collects them from any number of nodes, and `grouping` makes one incident of all
//! reports about one fault. Every view of the same nodes therefore has the same list.

mod grouping;
mod reports;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use delivery::{FaultReport, LATE_THRESHOLD, NodeRecord, to_local_time};
use forwarder::{ClockOffset, WallTime};
use serde::Serialize;
use topology::humanize::format_count;

use self::reports::convert_times;
pub(crate) use self::reports::own_record;
use crate::losses::format_date_time;
use crate::names::format_name_list;
use crate::{NodeKind, NodeStatus};

/// The pages list this many losses and as many other incidents, so that many delays cannot hide a loss.
const MAX_INCIDENTS_PER_KIND: usize = 20;
const MAX_NAMED_SITES: usize = 100;
/// The losses of this many nodes stay on the list after their removal from the topology.
const MAX_REMOVED_NODES: usize = 100;
/// The maximum number of reports that the history of a mesh keeps in its records, and again in its observations.
const MAX_REPORTS: usize = 50_000;

/// One fault, with all its effects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Incident {
    /// The cause.
    pub text: String,
    /// The start. [`WallTime::EPOCH`] if it is unknown.
    pub first_ms: WallTime,
    /// The end. `None` while it lasts.
    pub last_ms: Option<WallTime>,
    /// When the delayed metrics had arrived. `None` if they have not, or if none were delayed.
    pub filled_ms: Option<WallTime>,
    /// Whether the fault and its effects are over.
    pub is_over: bool,
    /// The sites whose metrics were affected.
    pub sites: Vec<String>,
    /// Their number. The pages do not get all names.
    pub site_count: usize,
    /// The number of lost metrics.
    pub lost_metrics: u64,
    /// That number for each node that has dropped some.
    pub lost_by_node: BTreeMap<String, u64>,
    /// Whether further metrics may be missing.
    pub is_unverified: bool,
    /// Whether metrics are missing, or may be.
    pub is_loss: bool,
    /// The count, `nothing` or `unverified`.
    pub lost: String,
}

/// The latest incidents, as keys of `/status.json` and `/mesh.json`.
#[derive(Debug, Serialize)]
pub struct LatestIncidents {
    /// Newest first.
    #[serde(rename = "events")]
    pub incidents: Vec<Incident>,
    /// The sentence that sums up the whole history.
    #[serde(rename = "events_summary")]
    pub summary: String,
}

/// The fault reports of a set of nodes. Times from a clock that is far off are converted to the reader's clock.
#[derive(Debug, Default)]
pub struct IncidentHistory {
    /// The time on the clock of the reader.
    now: WallTime,
    /// The nodes whose history this is. Empty for the whole mesh.
    nodes: Vec<String>,
    /// The nodes whose records belong to a complete history.
    expected_nodes: BTreeSet<String>,
    /// The best copy of each node's record.
    records: BTreeMap<String, NodeRecord>,
    /// Reports that one node has made about another, each with the name of the node that it describes.
    observations: Vec<(String, FaultReport)>,
    /// The nodes that have supplied their own record.
    queried_nodes: BTreeSet<String>,
    /// The agents that send their record with every watermark. Those further upstream take turns.
    senders: BTreeSet<String>,
    consumers: BTreeSet<String>,
}

impl IncidentHistory {
    /// An empty history of the mesh with these agents and consumers, which are queried at `now`.
    pub fn for_mesh<'a>(nodes: impl Iterator<Item = &'a String>, now: WallTime) -> Self {
        Self {
            now,
            expected_nodes: nodes.cloned().collect(),
            ..Self::default()
        }
    }

    /// The history of the nodes with these `statuses`, and of the sites whose metrics reach them.
    pub fn for_nodes(statuses: &[NodeStatus]) -> Self {
        let mut history = Self::default();
        for status in statuses {
            history.now = status.now_ms;
            history.nodes.push(status.name.clone());
            history.expected_nodes.insert(status.name.clone());
            history.expected_nodes.extend(reports::upstream_sites(status));
            history.add_status(status);
        }
        history
    }

    /// Adds the records and observations in the `status` of a node.
    pub fn add_status(&mut self, status: &NodeStatus) {
        let offset = status.now_ms.offset_from(self.now);
        if status.kind == NodeKind::Consumer {
            self.consumers.insert(status.name.clone());
        }

        let own_record = NodeRecord {
            relayed_sites: reports::upstream_sites(status),
            ..own_record(status)
        };
        self.add_record(&status.name, own_record, offset, true);
        self.queried_nodes.insert(status.name.clone());
        self.senders.extend(
            status
                .peers
                .iter()
                .map(|peer| peer.name.clone())
                .filter(|name| self.expected_nodes.contains(name)),
        );

        for (node, record) in &status.records {
            let node_offset = status.origin_clocks.get(node).copied().unwrap_or_default();
            self.add_record(node, record.clone(), ClockOffset(offset.0.saturating_add(node_offset.0)), false);
        }

        for (node, mut report) in reports::observations(status) {
            convert_times(&mut report, offset);
            self.observations.push((node, report));
        }
        if self.observations.len() > 2 * MAX_REPORTS {
            self.observations.sort_by_key(|(_, report)| report.retention_order());
            self.observations.truncate(MAX_REPORTS);
        }
    }

    /// Adds a copy of the record of `node`, whose clock is ahead by `offset`.
    fn add_record(&mut self, node: &str, mut record: NodeRecord, offset: ClockOffset, is_original: bool) {
        if !self.expected_nodes.contains(node)
            && self.records.len() >= self.expected_nodes.len() + MAX_REMOVED_NODES
        {
            return;
        }

        record.since_ms = to_local_time(record.since_ms, offset);
        record.until_ms = to_local_time(record.until_ms, offset);
        for report in &mut record.reports {
            convert_times(report, offset);
        }

        if let Some(other) = self.records.remove(node) {
            let is_better =
                is_original || (!self.queried_nodes.contains(node) && record.until_ms >= other.until_ms);
            record = if is_better {
                merge_copies(record, other)
            } else {
                merge_copies(other, record)
            };
        }
        record.truncate(MAX_REPORTS / self.expected_nodes.len().max(1));
        self.records.insert(node.to_owned(), record);
    }

    /// The incidents that were not over before `cutoff`, newest first.
    pub fn incidents_since(&self, cutoff: WallTime) -> Vec<Incident> {
        let mut incidents = grouping::group_reports(self, cutoff);
        incidents.sort_by(|a, b| (b.first_ms, &a.text).cmp(&(a.first_ms, &b.text)));
        incidents
    }

    /// The incidents for a page.
    pub fn latest(&self) -> LatestIncidents {
        let mut incidents = self.incidents_since(WallTime::MIN);
        let summary = self.summarize(&incidents, WallTime::MIN);

        let mut losses = 0;
        let mut delays = 0;
        incidents.retain(|incident| {
            let count = if incident.is_loss { &mut losses } else { &mut delays };
            *count += 1;
            *count <= MAX_INCIDENTS_PER_KIND || (!incident.is_over && *count <= 2 * MAX_INCIDENTS_PER_KIND)
        });
        for incident in &mut incidents {
            incident.sites.truncate(MAX_NAMED_SITES);
        }
        LatestIncidents { incidents, summary }
    }

    /// The nodes whose record is absent, lacks some reports, or has stopped arriving.
    pub fn missing_records(&self) -> Vec<&str> {
        let is_missing = |node: &&String| {
            let Some(record) = self.records.get(*node) else {
                return true;
            };
            let is_outdated =
                self.senders.contains(*node) && self.now.since(record.until_ms) > LATE_THRESHOLD;
            !record.is_complete() || (is_outdated && !self.queried_nodes.contains(*node))
        };
        self.expected_nodes
            .iter()
            .filter(is_missing)
            .map(String::as_str)
            .collect()
    }

    /// One sentence about the `incidents` since `cutoff`, and about what is not known.
    pub fn summarize(&self, incidents: &[Incident], cutoff: WallTime) -> String {
        let start = self
            .records
            .values()
            .map(record_start)
            .min()
            .unwrap_or(cutoff)
            .max(cutoff);
        let mut text = if start > WallTime::EPOCH {
            format!("Since {} UTC", format_date_time(start))
        } else {
            "So far".to_owned()
        };
        text += &match &self.nodes[..] {
            [] => ", the mesh has had ".to_owned(),
            [node] => format!(", {node} has recorded "),
            nodes => format!(", {} have recorded ", format_name_list(nodes)),
        };

        let count_if =
            |is_counted: fn(&&Incident) -> bool| incidents.iter().filter(is_counted).count() as u64;
        text += &match (incidents.len() as u64, count_if(|incident| !incident.is_over)) {
            (0, _) => "no incidents".to_owned(),
            (count, 0) => format_count(count, "incident", "incidents"),
            (count, open) => {
                format!("{} ({open} not over yet)", format_count(count, "incident", "incidents"))
            }
        };
        let lost_metrics = incidents
            .iter()
            .map(|incident| incident.lost_metrics)
            .fold(0, u64::saturating_add);
        text += &match lost_metrics {
            0 => ", and Packetboat dropped no metrics".to_owned(),
            count => format!(", and {} lost", format_count(count, "metric was", "metrics were")),
        };

        let mut doubts = Vec::new();
        let unverified = count_if(|incident| incident.is_unverified);
        if unverified > 0 {
            doubts.push(format!("{} unverified", format_count(unverified, "incident is", "incidents are")));
        }
        let (incomplete, absent): (Vec<_>, Vec<_>) = self
            .missing_records()
            .into_iter()
            .partition(|node| self.records.contains_key(*node));
        doubts.extend(describe_records(&absent, "is missing", "are missing"));
        doubts.extend(describe_records(&incomplete, "is incomplete", "are incomplete"));
        doubts.extend(describe_records(&self.late_records(incidents, start), "begins later", "begin later"));

        match (doubts.join(" and "), lost_metrics) {
            (doubts, _) if doubts.is_empty() => text + ".",
            (doubts, 0) => format!("{text}, but some may be missing because {doubts}."),
            (doubts, _) => format!("{text}; more may be missing because {doubts}."),
        }
    }

    /// The nodes whose record begins after one of the `incidents`, as after the replacement of a host.
    fn late_records(&self, incidents: &[Incident], start: WallTime) -> Vec<&str> {
        let Some(oldest) = incidents.iter().map(|incident| incident.first_ms).min() else {
            return Vec::new();
        };
        let limit = oldest.max(start + LATE_THRESHOLD);

        let late_records = self.records.iter().filter(|(_, record)| record_start(record) > limit);
        late_records.map(|(node, _)| node.as_str()).collect()
    }
}

/// The start of the period that `record` covers, including any reports from an earlier spool of its node.
fn record_start(record: &NodeRecord) -> WallTime {
    record
        .reports
        .iter()
        .filter_map(|report| report.closed_ms)
        .fold(record.since_ms, WallTime::min)
}

fn describe_records(nodes: &[&str], singular: &str, plural: &str) -> Option<String> {
    let names = format_name_list(nodes);
    match nodes {
        [] => None,
        [_] => Some(format!("the record of {names} {singular}")),
        _ => Some(format!("the records of {names} {plural}")),
    }
}

/// Adds to the `better` copy of a record what only the `other` copy has.
fn merge_copies(mut better: NodeRecord, mut other: NodeRecord) -> NodeRecord {
    let known_ids: BTreeSet<_> = better.reports.iter().map(FaultReport::id).collect();
    let is_complete = better.is_complete();
    other
        .reports
        .retain(|report| !known_ids.contains(&report.id()) && (!is_complete || better.keeps_absent(report)));

    better.reports.extend(other.reports);
    better.relayed_sites.extend(other.relayed_sites);
    better
}
