//! Applies a node's `rules` to validated lines, and counts the metrics that each rule matches.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use line::{LineRevisionAction, RejectedLine, RejectionReason, ValidatedLines};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use topology::exporter_label::TagEdits;
use topology::model::{
    PatternListMatcher, Rule, RuleAction, RuleOutcome, apply_rules, split_final_tag_edits,
};

use crate::ingest::collisions::{MergingRules, RuleCollisionDetector, RuleStage};
use crate::ingest::decisions::{NameDecisionCache, NameDecisions, RuleOrRouteDecision};

/// The maximum number of rules listed in the status. `/metrics` includes all rules.
pub const MAX_RULES_SHOWN: usize = 10;

/// The rules of one node.
#[derive(Debug, Default)]
pub struct NodeMetricRules {
    rules: Vec<Rule>,
    /// The number of leading rules that need pattern matching.
    pattern_rule_count: usize,
    /// `None` if no rule needs pattern matching.
    matcher: Option<Mutex<RuleMatcher>>,
    /// The effect of the other rules, which tag every metric. Caching it would store a copy of every name.
    tag_edits: TagEdits,
    tagged_metrics: AtomicU64,
    unrouted_metrics: AtomicU64,
    /// The leading rules, if they can merge series.
    pub(super) merging_pattern_rules: Option<MergingRules>,
    /// The other rules, if they can merge series.
    pub(super) merging_tag_rules: Option<MergingRules>,
    collisions: RuleCollisionDetector,
}

/// Finds the rules that match a name.
#[derive(Debug)]
struct RuleMatcher {
    patterns: PatternListMatcher,
    /// Caches the rules that apply to each name, and the new name followed by a space.
    ///
    /// The space distinguishes a rename to an empty name from no rename, for which the text is empty.
    cache: NameDecisionCache,
}

/// A rule or an aggregate, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleMatchCountView {
    /// Such as `drop web.**`.
    pub rule: String,
    /// `drop`, `rename` or `aggregate`.
    pub action: String,
    /// The number of metrics matched since startup or the last reload.
    pub metrics: u64,
}

impl NodeMetricRules {
    /// Compiles `rules`.
    pub fn new(rules: &[Rule]) -> Self {
        let (pattern_rules, edits) = split_final_tag_edits(rules);
        let matcher = if pattern_rules.is_empty() {
            None
        } else {
            let patterns = PatternListMatcher::new(pattern_rules.iter().map(|rule| &rule.pattern));
            Some(Mutex::new(RuleMatcher { patterns, cache: NameDecisionCache::default() }))
        };

        Self {
            rules: rules.to_vec(),
            pattern_rule_count: pattern_rules.len(),
            tag_edits: edits,
            matcher,
            merging_pattern_rules: MergingRules::new(RuleStage::Patterns, pattern_rules.into()),
            merging_tag_rules: MergingRules::new(RuleStage::FinalTags, rules[pattern_rules.len()..].into()),
            ..Self::default()
        }
    }

    /// Drops and renames the `lines` of a queue. Rejects lines that a rename makes invalid, and returns their number.
    pub fn apply_and_count_invalidated(&self, queue: usize, lines: &mut ValidatedLines) -> u64 {
        let rejected_before = lines.rejected_count();

        if let Some(matcher) = &self.matcher {
            let mut matcher = matcher.lock();
            let decisions = matcher.match_and_count(&self.rules, lines.names(), 1);
            self.record_new_names(queue, lines, &decisions);

            let revisions = decisions.iter().enumerate().filter_map(|(index, decision)| {
                let revision = self.decode_revision(decision)?;
                Some((index, revision))
            });
            lines.apply_revisions(revisions);
        }

        if !self.tag_edits.is_empty() {
            self.record_tagged_metrics(lines.valid_count() as u64);
            lines.rename_all(|name, fields, out| {
                let start = out.len();
                self.tag_edits.apply_into(name, out);
                if let Some(rules) = &self.merging_tag_rules {
                    self.collisions.record_line(rules, queue, name, &out[start..], fields);
                }
            });
        }

        lines.rejected_count() - rejected_before
    }

    /// Passes the results of the leading rules to the collision detector.
    fn record_new_names(&self, queue: usize, lines: &ValidatedLines, decisions: &NameDecisions<'_>) {
        let Some(rules) = &self.merging_pattern_rules else {
            return;
        };

        for ((name, fields), decision) in lines.lines_split_at_name().zip(decisions.iter()) {
            let new_name = match self.decode_revision(decision) {
                None => name,
                Some(LineRevisionAction::Rename(new_name)) => new_name,
                Some(_) => continue,
            };
            self.collisions.record_line(rules, queue, name, new_name, fields);
        }
    }

    /// The detector for series that the rules of the node or its links merge.
    pub fn collisions(&self) -> &RuleCollisionDetector {
        &self.collisions
    }

    /// Whether any rule depends on the name of a metric.
    pub fn depends_on_names(&self) -> bool {
        self.matcher.is_some()
    }

    /// The changes that the final rules make to every metric. [`Self::apply_to_name`] leaves them to the caller.
    pub(crate) fn tag_edits(&self) -> &TagEdits {
        &self.tag_edits
    }

    /// Counts `metrics` to which [`Self::tag_edits`] were applied.
    pub(crate) fn record_tagged_metrics(&self, metrics: u64) {
        self.tagged_metrics.fetch_add(metrics, Ordering::Relaxed);
    }

    /// Applies the rules to the `name` of a series with `metrics` samples.
    pub fn apply_to_name<'n>(&self, name: &'n [u8], metrics: u64) -> RuleOutcome<'n> {
        let Some(matcher) = &self.matcher else {
            return RuleOutcome::Passed(name.into());
        };

        let mut matcher = matcher.lock();
        let decision = matcher
            .match_and_count(&self.rules, std::iter::once(name), metrics)
            .get(0);
        match self.decode_revision(decision) {
            None => RuleOutcome::Passed(name.into()),
            Some(LineRevisionAction::Rename(new_name)) => RuleOutcome::Passed(new_name.to_vec().into()),
            Some(_) => RuleOutcome::Dropped,
        }
    }

    /// Returns `None` if the metric is unchanged.
    #[inline]
    fn decode_revision<'d>(&self, decision: RuleOrRouteDecision<'d>) -> Option<LineRevisionAction<'d>> {
        if let [new_name @ .., _space] = decision.text {
            return Some(LineRevisionAction::Rename(new_name));
        }

        let last_rule = *decision.indexes.last()?;
        match self.rules[last_rule].action {
            RuleAction::Drop => Some(LineRevisionAction::Drop),
            _ => None,
        }
    }

    /// Whether a `clean` rule matches the original `name`.
    pub fn has_clean_rule_for(&self, name: &[u8]) -> bool {
        self.rules
            .iter()
            .any(|rule| matches!(rule.action, RuleAction::Clean(_)) && rule.applies_to(name))
    }

    /// Cleans and revalidates lines that were rejected for name bytes that a `clean` rule replaces.
    pub(super) fn clean_and_revalidate_rejected(&self, lines: &mut ValidatedLines, now_seconds: i64) {
        let rejections: Vec<_> = lines
            .rejected
            .extract_if(.., |rejection| self.can_clean(rejection))
            .collect();

        for RejectedLine { mut line, .. } in rejections {
            let path_end = metric_path_len(&line);
            for byte in &mut line[..path_end] {
                if !byte.is_ascii_graphic() {
                    *byte = b'_';
                }
            }
            line::validate_lines(&line, now_seconds, lines);
        }
    }

    /// Whether a line with all three fields was rejected for a name that a `clean` rule matches.
    fn can_clean(&self, rejection: &RejectedLine) -> bool {
        let RejectedLine { reason, line } = rejection;
        let path = &line[..metric_path_len(line)];
        *reason == RejectionReason::Name && line::field_count(line) == 3 && self.has_clean_rule_for(path)
    }

    /// Counts `metrics` that per-link rules dropped for every link.
    pub(super) fn record_unrouted_metrics(&self, metrics: u64) {
        self.unrouted_metrics.fetch_add(metrics, Ordering::Relaxed);
    }

    /// The rules that drop or rename, with their counts.
    pub(crate) fn match_counts(&self) -> Vec<RuleMatchCountView> {
        let metrics_by_rule = match &self.matcher {
            Some(matcher) => matcher.lock().cache.metric_counts_by_index(),
            None => HashMap::new(),
        };

        let mut views = Vec::new();
        for (index, rule) in self.rules.iter().enumerate() {
            if rule.action == RuleAction::Keep {
                continue;
            }

            let action = if rule.can_rename() { "rename" } else { "drop" };
            let metrics = if index < self.pattern_rule_count {
                metrics_by_rule.get(&index).copied().unwrap_or(0)
            } else {
                self.tagged_metrics.load(Ordering::Relaxed)
            };
            views.push(RuleMatchCountView { rule: rule.to_string(), action: action.to_owned(), metrics });
        }

        let unrouted_metrics = self.unrouted_metrics.load(Ordering::Relaxed);
        if unrouted_metrics > 0 {
            views.push(RuleMatchCountView {
                rule: "drop for each link".to_owned(),
                action: "drop".to_owned(),
                metrics: unrouted_metrics,
            });
        }
        views
    }
}

/// Returns the `rules` with the most matches, in topology order.
pub fn most_matched_rules(rules: Vec<RuleMatchCountView>) -> Vec<RuleMatchCountView> {
    let mut rules: Vec<_> = rules.into_iter().enumerate().collect();
    rules.sort_by_key(|(_, rule)| Reverse(rule.metrics));
    rules.truncate(MAX_RULES_SHOWN);

    rules.sort_by_key(|(index, _)| *index);
    rules.into_iter().map(|(_, rule)| rule).collect()
}

impl RuleMatcher {
    fn match_and_count<'n>(
        &mut self,
        rules: &[Rule],
        names: impl Iterator<Item = &'n [u8]> + Clone,
        metrics: u64,
    ) -> NameDecisions<'_> {
        // The rules are the same for every queue, so all queues share the cached decisions.
        const ANY_QUEUE: usize = 0;

        self.cache.decide_and_count(ANY_QUEUE, names, metrics, |name, text| {
            let (outcome, applied_rules) =
                apply_rules(rules, name, |start, name| self.patterns.first_match(start, name));
            if let RuleOutcome::Passed(Cow::Owned(new_name)) = outcome {
                text.extend_from_slice(&new_name);
                text.push(b' ');
            }
            applied_rules
        })
    }
}

/// Returns the length of the metric name in `line`, without its tags.
fn metric_path_len(line: &[u8]) -> usize {
    line.iter().take_while(|byte| !b" \t;".contains(byte)).count()
}

#[cfg(test)]
mod tests {
    use line::{RejectionReason, validate_lines};
    use proptest::prelude::*;
    use topology::Topology;
    use topology::model::apply_rules_uncompiled;

    use super::*;

    fn rules(list: &str) -> NodeMetricRules {
        let topology = Topology::parse(&format!("mesh: m\nagents: {{ a: {{ rules: {list} }} }}")).unwrap();
        NodeMetricRules::new(&topology.agents[0].rules)
    }

    fn validate_and_apply(rules: &NodeMetricRules, lines: &str) -> ValidatedLines {
        let mut validated_lines = ValidatedLines::default();
        validate_lines(lines.as_bytes(), 1_700_000_000, &mut validated_lines);
        rules.apply_and_count_invalidated(0, &mut validated_lines);
        validated_lines
    }

    #[test]
    fn a_status_lists_the_ten_rules_with_the_most_matches() {
        let drop_rules: Vec<_> = (0..50).map(|number| format!("{{ drop: m{number} }}")).collect();
        let rules = rules(&format!("[{}]", drop_rules.join(", ")));

        validate_and_apply(&rules, "m40 1\nm30 1\nm40 1\n");

        let counts: Vec<_> = most_matched_rules(rules.match_counts())
            .iter()
            .map(|view| view.metrics)
            .collect();
        assert_eq!(counts, [0, 0, 0, 0, 0, 0, 0, 0, 1, 2]);
    }

    #[test]
    fn each_rule_counts_its_metrics_every_time() {
        let rules = rules("[{ keep: a.kept }, { drop: a.* }, { rename: b.**, to: c.$1 }]");

        for _ in 0..3 {
            let validated_lines = validate_and_apply(&rules, "a.kept 1\na.x 2\nb.y.z;t=1 3\nd 4\na.y 5\n");
            assert_eq!(
                validated_lines.text,
                b"a.kept 1 1700000000\nc.y.z;t=1 3 1700000000\nd 4 1700000000\n"
            );
            assert_eq!((validated_lines.valid_count(), validated_lines.rejected_count()), (3, 0));
        }

        let counts: Vec<_> = rules
            .match_counts()
            .into_iter()
            .map(|view| (view.rule, view.metrics))
            .collect();
        assert_eq!(counts, [("drop a.*".to_owned(), 6), ("rename b.** to c.$1".to_owned(), 3)]);
    }

    #[test]
    fn a_line_that_a_rename_makes_invalid_is_rejected() {
        let rules = rules("[{ rename: a*, to: $1$1 }]");
        let validated_lines = validate_and_apply(&rules, &format!("a 1\na;t=1 1\na{} 1\n", "x".repeat(3000)));

        let reasons: Vec<_> = validated_lines
            .rejected
            .iter()
            .map(|rejection| rejection.reason)
            .collect();
        assert_eq!((validated_lines.valid_count(), &*validated_lines.text), (0, &b""[..]));
        assert_eq!(reasons, [RejectionReason::Name, RejectionReason::Name, RejectionReason::TooLong]);
    }

    #[test]
    fn the_encoded_copy_of_a_label_does_not_make_a_tagged_line_too_long() {
        let value = "x".repeat(2000);
        let tag = "y".repeat(100);
        for pattern in ["m", "'**'"] {
            let rules = rules(&format!("[{{ tag: {pattern}, with: {{ z: {tag} }} }}]"));
            let lines = validate_and_apply(&rules, &format!("m;a=|a={value}%20;a={value}_ 1\n"));
            assert_eq!(lines.names().collect::<Vec<_>>(), [format!("m;a={value}_;z={tag}").as_bytes()]);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn no_shortcut_changes_a_result(
            names in prop::collection::vec("[ab][abé.]{0,20}(;t=a)?", 0..300),
            first in prop::sample::select(&["{ drop: '**.a' }", "{ drop: a.a* }", "{ rename: regex é, to: a, times: all }", "{ keep: [ba**, b] }"][..]),
        ) {
            let rules = rules(&format!("[{first}, {{ rename: 'b*.**', to: $2x }}, {{ drop: ax }}, {{ untag: '**', names: t }}, {{ tag: '**', with: {{ u: b }} }}]"));
            let line = |name: &[u8]| [name, b" 1 1700000000\n"].concat();
            let expected_line = |name: &String| match apply_rules_uncompiled(&rules.rules, name.as_bytes()).0 {
                RuleOutcome::Passed(name) => line(&name),
                RuleOutcome::Dropped => Vec::new(),
            };
            let lines: Vec<u8> = names.iter().flat_map(|name| line(name.as_bytes())).collect();

            for _ in 0..2 {
                let actual = validate_and_apply(&rules, std::str::from_utf8(&lines).unwrap());
                prop_assert_eq!(&actual.text, &names.iter().flat_map(expected_line).collect::<Vec<_>>());
                prop_assert_eq!(actual.names().flat_map(line).collect::<Vec<_>>(), &actual.text[..]);
            }
        }
    }
}
