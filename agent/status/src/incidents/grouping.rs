//! Makes one incident of all reports about one fault. Reports are taken in the order of [`FaultKind`], causes first. A report
//! joins the incident that explains it, or the incident of which it is another view, or else begins a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use delivery::{FEED_LAG_THRESHOLD, FaultKind, FaultReport, LATE_THRESHOLD};
use forwarder::WallTime;
use topology::humanize::{format_count, format_thousands};
use topology::text::truncate;

use super::{Incident, IncidentHistory};
use crate::losses::{format_date, format_time_range};
use crate::names::format_name_list;

/// The times that two nodes report for one event differ by less than this, because watermarks and retries are periodic.
const TOLERANCE: Duration = FEED_LAG_THRESHOLD;
const MAX_TEXT_CHARS: usize = 600;

/// A report, and the node that it is about.
#[derive(Clone, Copy)]
struct Part<'a> {
    node: &'a str,
    report: &'a FaultReport,
}

impl<'a> Part<'a> {
    /// The node whose metrics the report concerns. A link that collects from a site carries only that site's metrics.
    fn affected_node(&self, history: &IncidentHistory) -> &'a str {
        if self.report.kind == FaultKind::Outage && history.relays(self.node, &self.report.remote) {
            &self.report.remote
        } else {
            self.node
        }
    }
}

/// The reports about one fault.
struct Group<'a> {
    /// The views of the fault itself. There is at least one.
    causes: Vec<Part<'a>>,
    effects: Vec<Part<'a>>,
    first: WallTime,
    /// These times are [`WallTime::MAX`] until they have come.
    last: WallTime,
    closed: WallTime,
}

/// The incidents of `history` that were not over before `cutoff`.
pub(super) fn group_reports(history: &IncidentHistory, cutoff: WallTime) -> Vec<Incident> {
    let mut parts: Vec<_> = history
        .observations
        .iter()
        .map(|(node, report)| Part { node, report })
        .collect();
    for (node, record) in &history.records {
        parts.extend(record.reports.iter().map(|report| Part { node, report }));
    }
    parts.sort_by_key(|part| (part.report.kind, part.report.first_ms, part.node, &part.report.text));

    let mut groups: Vec<Group<'_>> = Vec::new();
    for part in parts {
        if let Some(index) = find_cause(&groups, part, history) {
            groups[index].add_effect(part);
        } else if let Some(group) = groups.iter_mut().rfind(|group| group.is_same_fault(part.report)) {
            group.add_view(part);
        } else {
            groups.push(Group::new(part));
        }
    }

    groups
        .iter()
        .filter(|group| group.closed >= cutoff)
        .map(|group| group.to_incident(history))
        .collect()
}

/// The index of the group of which `part` is an effect.
fn find_cause(groups: &[Group<'_>], part: Part<'_>, history: &IncidentHistory) -> Option<usize> {
    let Part { node, report } = part;
    let causes = groups.iter().enumerate().filter(|(_, group)| group.overlaps(report));
    let causes = causes.filter(|(_, group)| match (report.kind, group.kind()) {
        (FaultKind::Outage, FaultKind::Downtime) => {
            group.has_node(&report.remote) && group.has_period_of(report)
        }
        (FaultKind::Break, FaultKind::Outage) => {
            group.has_node(node) || group.report().remote == report.remote
        }
        (FaultKind::Break, FaultKind::Downtime) => group.has_node(node),
        _ if group.is_on_other_route(part) => false,
        (FaultKind::Rejecting | FaultKind::Overflow, FaultKind::Downtime | FaultKind::Outage) => {
            group.carries(node, history)
        }
        (FaultKind::Overflow, FaultKind::Rejecting | FaultKind::Delay) => group.has_node(node),
        (FaultKind::Delay, kind) if kind < FaultKind::Delay => {
            // The link of a relay lags while it passes on the backlog of a site.
            let relays_backlog =
                !report.link.is_empty() && group.causes.iter().any(|cause| history.relays(node, cause.node));
            relays_backlog || group.carries(node, history)
        }
        _ => false,
    });
    if report.kind != FaultKind::Delay {
        return causes
            .min_by_key(|(_, group)| (!group.has_node(node), group.report().link != report.link))
            .map(|(index, _)| index);
    }

    // A delay can span several faults, and belongs to the last. If it begins or ends without one, it has another cause.
    let causes: Vec<_> = causes.collect();
    if !causes.iter().any(|(_, group)| group.can_begin_delay(report.first_ms)) {
        return None;
    }
    let last = report.last_ms.unwrap_or(history.now);
    let causes = causes
        .into_iter()
        .filter(|(_, group)| last <= group.catch_up_deadline());
    causes
        .max_by_key(|(_, group)| (group.has_node(node), group.last))
        .map(|(index, _)| index)
}

fn or_never(time: Option<WallTime>) -> WallTime {
    time.unwrap_or(WallTime::MAX)
}

fn is_near(first: WallTime, second: WallTime) -> bool {
    first.max(second).since(first.min(second)) <= TOLERANCE
}

impl<'a> Group<'a> {
    fn new(part: Part<'a>) -> Self {
        Self {
            causes: vec![part],
            effects: Vec::new(),
            first: part.report.first_ms,
            last: or_never(part.report.last_ms),
            closed: or_never(part.report.closed_ms),
        }
    }

    fn report(&self) -> &'a FaultReport {
        self.causes[0].report
    }

    fn kind(&self) -> FaultKind {
        self.report().kind
    }

    fn has_node(&self, node: &str) -> bool {
        self.causes.iter().any(|part| part.node == node)
    }

    /// Whether the metrics of `site` pass through the nodes that had the fault.
    fn carries(&self, site: &str, history: &IncidentHistory) -> bool {
        self.causes
            .iter()
            .map(|part| part.affected_node(history))
            .any(|node| node == site || history.relays(node, site))
    }

    /// Whether the fault concerns another database than `part`, or another link of its node.
    fn is_on_other_route(&self, Part { node, report }: Part<'_>) -> bool {
        let own_report = self.report();
        let is_other_database =
            own_report.is_database && report.is_database && own_report.remote != report.remote;
        let is_other_link = |cause: &Part<'_>| {
            cause.node == node
                && !cause.report.link.is_empty()
                && !report.link.is_empty()
                && cause.report.link != report.link
        };
        is_other_database || self.causes.iter().all(is_other_link)
    }

    fn has_period_of(&self, report: &FaultReport) -> bool {
        report.first_ms >= self.first - TOLERANCE && is_near(or_never(report.last_ms), self.last)
    }

    fn overlaps(&self, report: &FaultReport) -> bool {
        report.first_ms - TOLERANCE <= self.closed && self.first - TOLERANCE <= or_never(report.last_ms)
    }

    /// A fault that goes on, such as the outage of one consumer, must not hide a site that fails later.
    fn can_begin_delay(&self, time: WallTime) -> bool {
        let latest = if self.last == WallTime::MAX {
            self.first + LATE_THRESHOLD
        } else if self.kind() == FaultKind::Unverified {
            self.last
        } else {
            self.closed
        };
        (self.first - TOLERANCE..=latest + TOLERANCE).contains(&time)
    }

    /// At the default pace, a catch-up takes as long as its outage.
    fn catch_up_deadline(&self) -> WallTime {
        self.closed.max(self.last + self.last.since(self.first)) + LATE_THRESHOLD
    }

    fn is_same_fault(&self, report: &FaultReport) -> bool {
        let own_report = self.report();
        if report.kind != own_report.kind {
            return false;
        }

        let began_together = report.first_ms <= self.last && is_near(report.first_ms, own_report.first_ms);
        let is_simultaneous =
            began_together && is_near(or_never(report.last_ms), or_never(own_report.last_ms));
        match report.kind {
            FaultKind::Outage | FaultKind::Break => is_simultaneous && report.remote == own_report.remote,
            FaultKind::Downtime | FaultKind::Rejecting => is_simultaneous,
            // Each site catches up at its own pace.
            FaultKind::Delay => began_together,
            FaultKind::Unverified | FaultKind::Overflow | FaultKind::Loss => {
                report.first_ms <= self.last && report.text == own_report.text
            }
        }
    }

    fn add_view(&mut self, part: Part<'a>) {
        // An outage is over when the first link gets through. The others are waiting for their next attempt.
        let last = or_never(part.report.last_ms);
        self.last = if self.kind() == FaultKind::Outage {
            self.last.min(last)
        } else {
            self.last.max(last)
        };
        self.closed = self.closed.max(or_never(part.report.closed_ms));
        self.causes.push(part);
    }

    fn add_effect(&mut self, part: Part<'a>) {
        // A watermark shows only some time later that a gap is filled, so the site's own time is more exact.
        let lag = if part.report.kind == FaultKind::Delay && self.has_node(part.node) {
            TOLERANCE
        } else {
            Duration::ZERO
        };
        let closed = or_never(part.report.closed_ms);
        if closed - lag > self.closed {
            self.closed = closed;
        }
        self.effects.push(part);
    }

    fn parts(&self) -> impl Iterator<Item = &Part<'a>> {
        self.causes.iter().chain(&self.effects)
    }

    fn to_incident(&self, history: &IncidentHistory) -> Incident {
        let mut lost_by_node = BTreeMap::<String, u64>::new();
        for part in self.parts().filter(|part| part.report.lost > 0) {
            let count = lost_by_node.entry(part.node.to_owned()).or_default();
            *count = count.saturating_add(part.report.lost);
        }
        let lost_metrics = lost_by_node.values().copied().fold(0, u64::saturating_add);

        // Until a gap without a known cause is filled, its site may be dead.
        let has_open_gap = |part: &Part<'_>| part.report.link.is_empty() && part.report.closed_ms.is_none();
        let is_unverified = (self.kind() == FaultKind::Delay && self.causes.iter().any(has_open_gap))
            || self
                .parts()
                .any(|part| part.report.is_unverified || history.lacks_record_of(*part));
        let lost = match (lost_metrics, is_unverified) {
            (0, false) => "nothing".to_owned(),
            (0, true) => "unverified".to_owned(),
            (count, false) => format_thousands(count),
            (count, true) => format!("at least {}", format_thousands(count)),
        };

        let is_over = self.closed != WallTime::MAX;
        let is_delay = self.kind() == FaultKind::Delay
            || self.parts().any(|part| part.report.kind == FaultKind::Outage)
            || (matches!(self.kind(), FaultKind::Break | FaultKind::Downtime) && !is_unverified);
        let sites = self.affected_sites(history);
        Incident {
            text: truncate(&self.describe(), MAX_TEXT_CHARS),
            first_ms: self.first,
            last_ms: (self.last != WallTime::MAX).then_some(self.last),
            filled_ms: (is_over && is_delay).then_some(self.closed),
            is_over,
            site_count: sites.len(),
            sites,
            lost_metrics,
            lost_by_node,
            is_unverified,
            is_loss: lost_metrics > 0 || is_unverified,
            lost,
        }
    }

    fn affected_sites(&self, history: &IncidentHistory) -> Vec<String> {
        let mut sites: BTreeSet<_> = self.parts().map(|part| part.affected_node(history)).collect();
        if self.kind() != FaultKind::Delay {
            let nodes: BTreeSet<_> = self.causes.iter().map(|part| part.affected_node(history)).collect();
            for record in nodes.into_iter().filter_map(|node| history.records.get(node)) {
                sites.extend(record.relayed_sites.iter().map(String::as_str));
            }
        }
        sites
            .into_iter()
            .filter(|site| !history.consumers.contains(*site))
            .map(str::to_owned)
            .collect()
    }

    /// The cause, followed by the effects that are worse than a delay.
    fn describe(&self) -> String {
        let mut clauses = vec![describe_parts(&self.causes, self.last == WallTime::MAX)];

        let outages = self
            .parts()
            .filter(|part| part.report.kind == FaultKind::Outage || self.kind() == FaultKind::Delay);
        let waited = outages.map(|part| part.report.waited).fold(0, u64::saturating_add);
        if waited > 0 {
            clauses.push(format!("peak backlog {}", format_count(waited, "metric", "metrics")));
        }

        let mut effects = BTreeMap::<_, Vec<_>>::new();
        for &part in self
            .effects
            .iter()
            .filter(|part| part.report.kind != FaultKind::Delay)
        {
            effects
                .entry((part.report.kind, &part.report.remote, &part.report.text))
                .or_default()
                .push(part);
        }
        clauses.extend(
            effects
                .values()
                .map(|parts| describe_parts(parts, parts[0].report.last_ms.is_none())),
        );
        clauses.join("; ")
    }
}

/// A clause about `parts`, which have the same kind.
fn describe_parts(parts: &[Part<'_>], is_ongoing: bool) -> String {
    let FaultReport { kind, link, remote, text, .. } = parts[0].report;
    let names: BTreeSet<_> = parts.iter().map(|part| part.node).collect();
    let nodes = format_name_list(&Vec::from_iter(&names));
    let is_single = names.len() == 1;
    let (singular_verb, plural_verb) = if is_ongoing { ("is", "are") } else { ("was", "were") };
    let verb = if is_single { singular_verb } else { plural_verb };

    match kind {
        FaultKind::Outage if is_single && *link == nodes => format!("the link of {nodes} {verb} {text}"),
        FaultKind::Outage | FaultKind::Delay if is_single && !link.is_empty() => {
            format!("link {link} of {nodes} {verb} {text}")
        }
        FaultKind::Outage => format!("the links of {nodes} to {remote} {verb} {text}"),
        FaultKind::Downtime => format!("{nodes} {verb} not running"),
        FaultKind::Break => format!("{nodes} {text}"),
        FaultKind::Rejecting => format!("{nodes} {verb} {text} and rejecting producers"),
        FaultKind::Unverified => format!("metrics at {nodes} are unverified: {text}"),
        FaultKind::Delay if parts[0].report.is_unverified => {
            format!("{remote} has a permanent gap for {nodes}: {text}")
        }
        FaultKind::Delay => format!("metrics from {nodes} {plural_verb} late"),
        FaultKind::Overflow | FaultKind::Loss => {
            let owner = if is_single && !link.is_empty() {
                format!("link {link} of {nodes}")
            } else {
                nodes
            };
            let first = parts
                .iter()
                .map(|part| part.report.first_ms)
                .min()
                .unwrap_or_default();
            let last = parts
                .iter()
                .filter_map(|part| part.report.last_ms)
                .max()
                .unwrap_or_default();
            if first == WallTime::EPOCH {
                return format!("{owner} lost metrics: {text}");
            }
            let period = format_time_range(first, last, &format_date(first));
            format!("{owner} lost metrics of {period} UTC: {text}")
        }
    }
}

impl IncidentHistory {
    fn relays(&self, node: &str, site: &str) -> bool {
        self.records
            .get(node)
            .is_some_and(|record| record.relayed_sites.contains(site))
    }

    /// Whether `part` is about a site that may have dropped metrics of which this history has no report.
    fn lacks_record_of(&self, part: Part<'_>) -> bool {
        if part.report.kind != FaultKind::Delay {
            return false;
        }

        let last = part.report.last_ms.unwrap_or(self.now);
        self.records
            .get(part.node)
            .is_none_or(|record| !record.is_complete() || record.until_ms + TOLERANCE < last)
    }
}
