//! Groups lines by destination links, according to their queue's [`MetricLinkRouter`]. Lines are routed before they are
//! batched, so a batch belongs to one queue and one link set, and is never split. Does no I/O.

use std::borrow::Cow;
use std::sync::Arc;

use memchr::memchr;
use parking_lot::Mutex;
use smallvec::SmallVec;
use topology::exporter_label::TagEdits;
pub(crate) use topology::model::{LinkFilter, RoutableLink};
use topology::model::{MetricLinkRouter, NamePrefixes};

use line::{RejectionReason, ValidatedLines, fit_new_name, rename_rejection_reason};
use spool::{LinkIndex, LinkSet};

use crate::ingest::collisions::{MergingRules, RuleStage};
use crate::ingest::decisions::{NameDecisionCache, RuleOrRouteDecision};
use crate::ingest::rules::NodeMetricRules;

/// Routes lines to link sets. The node's rules are applied first.
#[derive(Debug, Clone)]
pub struct LineRouter {
    link_sets: Vec<LinkSet>,
    /// Per link set, the rules of its links that can merge series.
    merging_rules: Vec<Vec<MergingRules>>,
    /// The links to ring shards.
    shard_links: Vec<LinkIndex>,
    queues: Vec<QueueLinkSets>,
    rules: Arc<NodeMetricRules>,
    prefixes: NamePrefixes,
    cache: Arc<Mutex<NameDecisionCache>>,
}

/// The routes of one queue.
#[derive(Debug, Clone)]
struct QueueLinkSets {
    routes: MetricLinkRouter,
    /// The global index of this queue's first link set.
    first_set: usize,
    /// See [`MetricLinkRouter::name_independent_link_sets`]. These routes need no cache. The set indices are global.
    unconditional: Option<Vec<(usize, TagEdits)>>,
}

/// All lines for one link set, in order.
#[derive(Debug, PartialEq, Eq)]
pub struct RoutedLines<'a> {
    /// The link set index.
    pub link_set: usize,
    /// Whole lines.
    pub lines: Cow<'a, [u8]>,
    /// The number of lines that are copies, already counted for another link set.
    pub(crate) copies: u32,
    /// Bounds of their timestamps.
    pub(crate) timestamps: Option<(i64, i64)>,
}

/// Collects the lines of one queue in a buffer per link set. Its set indexes are relative to the queue.
struct LinkSetLineBuffers {
    buffers: Vec<Vec<u8>>,
    /// Per buffer, the number of lines that are copies.
    copies: Vec<u32>,
    /// The bytes to reserve when a buffer gets its first line.
    initial_capacity: usize,
    /// The lines that a link's rules made invalid, with their original names.
    invalid_lines: Vec<(RejectionReason, Vec<u8>)>,
}

/// A line that is being routed, and whether any link set has stored or rejected it so far.
struct LineRoutingState<'a> {
    name: &'a [u8],
    /// The rest of the line, including the newline.
    fields: &'a [u8],
    is_stored: bool,
    is_rejected: bool,
}

impl LineRouter {
    /// Creates a router without rules. Each queue's links must be in topology file order.
    pub fn new(queues: &[Vec<RoutableLink>]) -> Self {
        let all_links = queues.iter().flatten();
        let shard_links = all_links
            .filter(|link| link.ring.is_some())
            .map(|link| LinkIndex(link.index))
            .collect();
        let mut router = Self {
            link_sets: Vec::new(),
            merging_rules: Vec::new(),
            shard_links,
            queues: Vec::new(),
            rules: Arc::default(),
            prefixes: NamePrefixes::default(),
            cache: Arc::default(),
        };

        for (queue, links) in queues.iter().enumerate() {
            let routes = MetricLinkRouter::new(links);
            let first_set = router.link_sets.len();
            for set in routes.link_sets() {
                let merging_rules =
                    links
                        .iter()
                        .filter(|link| set.contains(&link.index))
                        .filter_map(|link| {
                            MergingRules::new(RuleStage::Link(link.index), Arc::clone(&link.filter.rules))
                        });
                router.merging_rules.push(merging_rules.collect());

                let links = set.iter().copied().map(LinkIndex).collect();
                router.link_sets.push(LinkSet { queue, links });
            }

            // Convert the queue's set indexes to global indexes.
            let mut unconditional = routes.name_independent_link_sets();
            if let Some(sets) = &mut unconditional {
                for (set, _) in sets {
                    *set += first_set;
                }
            }

            router.queues.push(QueueLinkSets { routes, first_set, unconditional });
        }
        router
    }

    /// A router for one queue, whose lines all go to one link.
    pub fn with_one_link() -> Self {
        Self::new(&[vec![RoutableLink { index: 0, filter: LinkFilter::default(), ring: None }]])
    }

    /// The same router with these rules. Their collisions are forgotten, because the links' rules may have changed.
    pub fn with_rules(self, rules: impl Into<Arc<NodeMetricRules>>) -> Self {
        let rules = rules.into();
        rules.collisions().reset();
        Self { rules, ..self }
    }

    /// The same router with the agent's `prefixes`.
    pub fn with_prefixes(self, prefixes: NamePrefixes) -> Self {
        Self { prefixes, ..self }
    }

    /// The names that producers may use, after the rules.
    pub fn prefixes(&self) -> &NamePrefixes {
        &self.prefixes
    }

    /// The rules of a link set's links that can merge series.
    pub(super) fn merging_rules(&self, link_set: usize) -> &[MergingRules] {
        &self.merging_rules[link_set]
    }

    /// The rules to apply before [`Self::route_lines`].
    pub(crate) fn rules(&self) -> &Arc<NodeMetricRules> {
        &self.rules
    }

    /// Every set that a line can be routed to.
    pub fn link_sets(&self) -> &[LinkSet] {
        &self.link_sets
    }

    /// Whether a link set is a ring shard.
    pub(crate) fn is_shard_link_set(&self, link_set: usize) -> bool {
        self.link_sets[link_set]
            .links
            .first()
            .is_some_and(|link| self.shard_links.contains(link))
    }

    /// The link sets that get every metric of a queue, each with the changes to its tags. `None` if routing depends on
    /// the name.
    pub(crate) fn unconditional_routes(&self, queue: usize) -> Option<&[(usize, TagEdits)]> {
        self.queues[queue].unconditional.as_deref()
    }

    /// Returns the link sets for a series with `metrics` samples, each with the new name if the series is renamed for
    /// that set. All sets after the first get a copy.
    pub(crate) fn route_series(
        &self,
        queue: usize,
        name: &[u8],
        metrics: u64,
    ) -> SmallVec<(usize, Option<Vec<u8>>), 2> {
        let QueueLinkSets { routes, first_set, .. } = &self.queues[queue];
        if !routes.depends_on_names() {
            return SmallVec::from([(*first_set, None)]);
        }

        let mut cache = self.cache.lock();
        let decision = cache
            .decide_and_count(queue, std::iter::once(name), metrics, link_set_selector(routes))
            .get(0);

        let mut destinations = SmallVec::new();
        for (set, new_name) in self.decode_destinations(decision, name, metrics) {
            let new_name = if new_name == name {
                None
            } else {
                Some(new_name.to_vec())
            };
            destinations.push((first_set + set, new_name));
        }
        destinations
    }

    /// Groups a queue's lines by link set. Lines that a link's rules make invalid are added to `lines` as rejected,
    /// and their number is also returned.
    pub(crate) fn route_lines<'a>(
        &self,
        queue: usize,
        lines: &'a mut ValidatedLines,
    ) -> (Vec<RoutedLines<'a>>, u64) {
        let QueueLinkSets { routes, first_set, .. } = &self.queues[queue];
        let timestamps = lines.timestamps;

        // Fast path: all lines go to the same links, and need not be copied.
        if !routes.depends_on_names() {
            if lines.text.is_empty() {
                return (Vec::new(), 0);
            }
            let group = RoutedLines {
                link_set: *first_set,
                lines: Cow::Borrowed(&lines.text),
                copies: 0,
                timestamps,
            };
            return (vec![group], 0);
        }

        // The buffers live in `lines`, so that the next call can reuse them.
        let buffers = std::mem::take(&mut lines.routed_lines);
        let mut output = LinkSetLineBuffers::new(buffers, routes.link_sets().len(), lines.text.len());
        self.distribute_lines(queue, lines, &mut output);
        for (reason, line) in &output.invalid_lines {
            lines.reject(*reason, line);
        }
        lines.routed_lines = output.buffers;

        let mut groups = Vec::new();
        for (set, buffer) in lines.routed_lines.iter().enumerate() {
            if !buffer.is_empty() {
                groups.push(RoutedLines {
                    link_set: first_set + set,
                    lines: Cow::Borrowed(buffer),
                    copies: output.copies[set],
                    timestamps,
                });
            }
        }
        (groups, output.invalid_lines.len() as u64)
    }

    /// Copies each line to the buffers of its link sets, under the name that it has there.
    fn distribute_lines(&self, queue: usize, lines: &ValidatedLines, output: &mut LinkSetLineBuffers) {
        let QueueLinkSets { routes, first_set, .. } = &self.queues[queue];

        if let Some(sets) = self.unconditional_routes(queue) {
            let mut new_name = Vec::new();
            for (name, fields) in lines.lines_split_at_name() {
                let mut line = LineRoutingState::new(name, fields);
                for (set, edits) in sets {
                    new_name.clear();
                    edits.apply_into(name, &mut new_name);
                    self.record_new_name(queue, *set, &line, &new_name);
                    output.add_line(set - first_set, &mut line, &new_name);
                }
            }
            return;
        }

        let mut cache = self.cache.lock();
        let decisions = cache.decide_and_count(queue, lines.names(), 1, link_set_selector(routes));
        for ((name, fields), decision) in lines.lines_split_at_name().zip(decisions.iter()) {
            let mut line = LineRoutingState::new(name, fields);
            for (set, new_name) in self.decode_destinations(decision, name, 1) {
                self.record_new_name(queue, first_set + set, &line, new_name);
                output.add_line(set, &mut line, new_name);
            }
        }
    }

    /// Passes the name that `line` has in a link set to the collision detector.
    #[inline]
    fn record_new_name(&self, queue: usize, link_set: usize, line: &LineRoutingState<'_>, new_name: &[u8]) {
        for rules in self.merging_rules(link_set) {
            self.rules
                .collisions()
                .record_line(rules, queue, line.name, new_name, line.fields);
        }
    }

    /// Decodes the cached decision for `name` into link sets, each with the name to use there. If there is no set,
    /// counts the `metrics` as unrouted.
    #[inline]
    fn decode_destinations<'d>(
        &self,
        decision: RuleOrRouteDecision<'d>,
        name: &'d [u8],
        metrics: u64,
    ) -> impl Iterator<Item = (usize, &'d [u8])> {
        let RuleOrRouteDecision { indexes: sets, text: mut new_names } = decision;
        if sets.is_empty() {
            self.rules.record_unrouted_metrics(metrics);
        }

        sets.iter().map(move |&set| {
            if new_names.is_empty() {
                return (set, name);
            }

            let end = memchr(b' ', new_names).unwrap_or(0);
            let new_name = &new_names[..end];
            new_names = &new_names[end + 1..];
            (set, new_name)
        })
    }

    /// Routes `lines` that are already in canonical form.
    #[cfg(any(test, feature = "test-util"))]
    pub fn route_canonical_lines(&self, queue: usize, lines: &[u8]) -> Vec<RoutedLines<'static>> {
        if !self.queues[queue].routes.depends_on_names() && !lines.is_empty() {
            let link_set = self.queues[queue].first_set;
            return vec![RoutedLines {
                link_set,
                lines: lines.to_vec().into(),
                copies: 0,
                timestamps: None,
            }];
        }

        let mut validated_lines = ValidatedLines::default();
        line::validate_accepted_lines(lines, 0, &mut validated_lines);
        let (groups, _) = self.route_lines(queue, &mut validated_lines);
        groups
            .into_iter()
            .map(|group| RoutedLines { lines: group.lines.into_owned().into(), ..group })
            .collect()
    }
}

impl LinkSetLineBuffers {
    /// Reuses `buffers` to distribute `total_bytes` of lines among `set_count` link sets.
    fn new(mut buffers: Vec<Vec<u8>>, set_count: usize, total_bytes: usize) -> Self {
        buffers.resize(set_count, Vec::new());
        for buffer in &mut buffers {
            buffer.clear();
        }

        // Twice the mean, so that few new buffers have to grow.
        let initial_capacity = 2 * total_bytes / set_count.max(2);
        Self {
            buffers,
            copies: vec![0; set_count],
            initial_capacity,
            invalid_lines: Vec::new(),
        }
    }

    /// Adds `line` to a link set under `new_name`. If that name is invalid, rejects the line, but only once.
    #[inline]
    fn add_line(&mut self, set: usize, line: &mut LineRoutingState<'_>, new_name: &[u8]) {
        let buffer = &mut self.buffers[set];
        if buffer.is_empty() {
            buffer.reserve(self.initial_capacity);
        }

        let start = buffer.len();
        buffer.extend_from_slice(new_name);
        if rename_rejection_reason(new_name, line.fields).is_some()
            && new_name != line.name
            && let Err(reason) = fit_new_name(buffer, start, line.fields)
        {
            if !line.is_rejected {
                line.is_rejected = true;
                self.invalid_lines
                    .push((reason, [line.name, line.fields.trim_ascii_end()].concat()));
            }
            return;
        }

        buffer.extend_from_slice(line.fields);

        if line.is_stored {
            self.copies[set] += 1;
        }
        line.is_stored = true;
    }
}

impl<'a> LineRoutingState<'a> {
    fn new(name: &'a [u8], fields: &'a [u8]) -> Self {
        Self { name, fields, is_stored: false, is_rejected: false }
    }
}

/// Returns a function that selects the link sets for a name. If any set renames the metric, the text lists the name for
/// every set, each followed by a space.
///
/// For example, the sets `[0, 2]` with the text `"web.load eu.web.load "` send `web.load` unchanged to set 0, and
/// renamed to set 2. [`LineRouter::decode_destinations`] reads this format.
fn link_set_selector(routes: &MetricLinkRouter) -> impl Fn(&[u8], &mut Vec<u8>) -> Vec<usize> {
    |name, text| {
        let (sets, new_names): (_, Vec<_>) = routes.link_sets_for_name(name).into_iter().unzip();

        let is_renamed = new_names.iter().any(|new_name| **new_name != *name);
        if is_renamed {
            for new_name in &new_names {
                text.extend_from_slice(new_name);
                text.push(b' ');
            }
        }
        sets
    }
}

#[cfg(test)]
mod tests {
    use topology::model::NamePattern;

    use super::*;

    fn link_matching(link: usize, pattern: &str) -> RoutableLink {
        RoutableLink {
            index: link,
            filter: LinkFilter::from_patterns([NamePattern::parse(pattern).unwrap()]),
            ring: None,
        }
    }

    fn link_with_filter(link: usize, filter: LinkFilter) -> RoutableLink {
        RoutableLink { index: link, filter, ring: None }
    }

    /// Checks the links and the lines of each group.
    fn assert_routing(
        queues: &[Vec<RoutableLink>],
        queue: usize,
        lines: &str,
        expected: &[(&[usize], &str)],
    ) {
        let router = LineRouter::new(queues);

        let groups = router.route_canonical_lines(queue, lines.as_bytes());

        assert_eq!(groups.len(), expected.len(), "{groups:?}");
        for (group, &(expected_links, expected_lines)) in groups.iter().zip(expected) {
            let set = &router.link_sets()[group.link_set];
            let links: Vec<_> = set.links.iter().map(|link| link.0).collect();
            assert_eq!(set.queue, queue);
            assert_eq!(links, expected_links);
            assert_eq!(str::from_utf8(&group.lines).unwrap(), expected_lines);
        }
    }

    #[test]
    fn without_patterns_every_link_gets_everything() {
        let queues =
            [vec![link_with_filter(0, LinkFilter::default()), link_with_filter(1, LinkFilter::default())]];
        assert_routing(&queues, 0, "a 1 1\nb 1 1\n", &[(&[0, 1], "a 1 1\nb 1 1\n")]);
        assert_routing(&queues, 0, "", &[]);
    }

    #[test]
    fn the_first_matching_pattern_routes_a_line() {
        let queues = [vec![
            link_matching(0, "a.*"),
            link_with_filter(1, LinkFilter::default()),
            link_matching(2, "**"),
        ]];
        assert_routing(
            &queues,
            0,
            "a.x 1 1\na.y 1 1\nb 1 1\na.z 1 1\n",
            &[(&[0], "a.x 1 1\na.y 1 1\na.z 1 1\n"), (&[2], "b 1 1\n")],
        );
    }

    #[test]
    fn subscribers_also_get_the_lines_that_links_match() {
        let queues = [vec![
            link_matching(0, "a.*"),
            link_with_filter(1, LinkFilter::default()),
            link_with_filter(2, LinkFilter::copy_all()),
        ]];
        assert_routing(&queues, 0, "a.x 1 1\nb 1 1\n", &[(&[1, 2], "b 1 1\n"), (&[0, 2], "a.x 1 1\n")]);
    }

    #[test]
    fn a_ring_has_one_group_per_shard_and_each_line_counts_once() {
        let shard_links = (0..48)
            .map(|shard| format!("store{shard}"))
            .collect::<Vec<_>>()
            .join(", ");
        let text = format!(
            "mesh: m\nagents: {{ a: {{ forward: {{ graphite: {{ ring: [{shard_links}], replicas: 3 }} }} }} }}"
        );
        let mesh = topology::Topology::parse(&text).unwrap();
        let links = mesh.agents[0].forward.iter().enumerate();
        let links = links.map(|(index, link)| RoutableLink {
            ring: link.ring.clone(),
            ..link_with_filter(index, LinkFilter::default())
        });
        let lines: String = (0..1000).map(|host| format!("web{host}.load 1 1\n")).collect();

        let groups = LineRouter::new(&[links.collect()]).route_canonical_lines(0, lines.as_bytes());

        let total_lines: u32 = groups
            .iter()
            .map(|group| forwarder::batch::count_metrics(&group.lines))
            .sum();
        let copies: u32 = groups.iter().map(|group| group.copies).sum();
        assert_eq!(groups.len(), 48);
        assert_eq!(total_lines, 3000);
        assert_eq!(copies, 2000);
    }

    #[test]
    fn each_queue_has_its_own_link_sets() {
        let queues = [
            vec![link_with_filter(0, LinkFilter::default())],
            vec![link_with_filter(1, LinkFilter::default())],
        ];
        assert_routing(&queues, 0, "a 1 1\n", &[(&[0], "a 1 1\n")]);
        assert_routing(&queues, 1, "a 1 1\n", &[(&[1], "a 1 1\n")]);
    }

    #[test]
    fn link_rules_rename_drop_and_invalidate_lines() {
        let text = "mesh: m\nagents: { a: { forward: [{ name: g, to: 'graphite://g', rules: [{ rename: a*, to: $1 }, { drop: d }] },
            { name: h, to: 'graphite://h', match: a*, copy: true }] } }";
        let links = topology::Topology::parse(text)
            .unwrap()
            .agents
            .remove(0)
            .forward
            .into_iter();
        let router = LineRouter::new(&[links
            .enumerate()
            .map(|(index, link)| link_with_filter(index, link.filter))
            .collect()]);

        for round in 1..3 {
            let mut validated_lines = ValidatedLines::default();
            line::validate_accepted_lines(b"ab 1 1\na 2 1\nd 3 1\nc 4 1\n", 0, &mut validated_lines);

            let (groups, invalidated_count) = router.route_lines(0, &mut validated_lines);

            let groups: Vec<_> = groups
                .iter()
                .map(|group| (str::from_utf8(&group.lines).unwrap(), group.copies))
                .collect();
            assert_eq!(groups, [("b 1 1\nc 4 1\n", 0), ("ab 1 1\na 2 1\n", 1)]);
            assert_eq!(invalidated_count, 1);
            assert_eq!(validated_lines.rejected[0].line, b"a 2 1");
            assert_eq!(router.rules.match_counts()[0].metrics, round);
        }
    }
}
