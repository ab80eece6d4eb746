//! Warns about rules, aggregates and link filters that never match.
//!
//! Rules apply in order. After `drop: a.*`, no remaining name matches `a.*`, so a later `drop: a.b` never matches. The
//! first rule is a *shadow*, and its pattern *covers* the second: it matches every name that the second matches. A rule
//! in between that renames `x` to `a.b` would end the shadow, because such names exist again.
//!
//! The analysis walks each list of rules and tracks the current shadows. A pattern is reported as shadowed only if
//! `language` proves that a shadow covers it. Results are cached by pattern text, so agents that share rules also share
//! the work.

mod aggregates;
mod language;
mod mistakes;

use std::collections::HashMap;
use std::rc::Rc;

use crate::TopologyDiagnostic;
use crate::model::{Agent, Link, Mesh, NamePattern, Rule, RuleAction};
use crate::names::escape_for_message;
pub(crate) use language::{is_proven_superset, regex_source};
use mistakes::PatternMistake;

/// The analysis is quadratic in the length of a list, so it stops after this many comparisons per mesh.
const MAX_COMPARISONS: usize = 5_000_000;
/// A proof takes about as long as this many comparisons.
const PROOF_COST: usize = 2000;
/// Self-metrics reach the links without passing the agent's rules.
const SELF_METRICS_PREFIX: &str = "carbon.packetboat.";

/// A pattern and the properties that do not depend on its position.
struct AnalyzedNamePattern<'m> {
    pattern: &'m NamePattern,
    /// A prefix of all matching names.
    prefix: String,
    /// An example name.
    sample: String,
    mistake: Option<PatternMistake>,
}

/// An earlier `drop`, `keep` or `rename` rule without `unless`. Later rules never see the names that it matches: those
/// metrics were dropped, skip the remaining rules, or have a new name.
struct ShadowingRule<'m> {
    rule: &'m Rule,
    analyzed_pattern: Rc<AnalyzedNamePattern<'m>>,
}

/// One `match` pattern of an earlier link. Apart from links with `copy: true`, a metric goes only to the first link of
/// its queue that matches. After a link with `match: a.*`, a link with `match: a.b` therefore receives nothing.
struct ShadowingLink<'m> {
    link: &'m Link,
    analyzed_pattern: Rc<AnalyzedNamePattern<'m>>,
}

#[derive(Default)]
struct DeadRuleAnalysis<'m> {
    pattern_cache: HashMap<&'m str, Rc<AnalyzedNamePattern<'m>>>,
    /// Whether the first pattern covers the second.
    proof_cache: HashMap<(&'m str, &'m str), bool>,
    comparisons: usize,
    warnings: Vec<TopologyDiagnostic>,
}

pub(crate) fn dead_rule_warnings(mesh: &Mesh) -> Vec<TopologyDiagnostic> {
    let mut analysis = DeadRuleAnalysis::default();
    for agent in &mesh.agents {
        analysis.check_agent(agent);
    }
    for consumer in &mesh.consumers {
        analysis
            .check_rules_and_collect_shadows(&format!("consumers.{}.rules", consumer.name), &consumer.rules);
    }

    // A pattern may be listed twice.
    analysis.warnings.dedup();
    analysis.warnings
}

/// Whether no name has both prefixes.
fn are_prefixes_disjoint(prefix: &str, other_prefix: &str) -> bool {
    !prefix.starts_with(other_prefix) && !other_prefix.starts_with(prefix)
}

impl<'m> DeadRuleAnalysis<'m> {
    fn check_agent(&mut self, agent: &'m Agent) {
        let section = if agent.is_consumer { "consumers" } else { "agents" };
        let mut shadows =
            self.check_rules_and_collect_shadows(&format!("{section}.{}.rules", agent.name), &agent.rules);

        // The shadows now apply to the links' `match` patterns. But a name that matches a `keep` rule skips the later
        // rules and still reaches the links, so remove the shadows that could match it.
        for rule in agent.rules.iter().filter(|rule| rule.action == RuleAction::Keep) {
            let facts = self.analyze_pattern(&rule.pattern);
            self.remove_shadows_for_prefix(&mut shadows, &facts.prefix);
        }
        self.check_aggregates(agent, &mut shadows);
        self.remove_shadows_for_prefix(&mut shadows, SELF_METRICS_PREFIX);

        let mut earlier_links = Vec::new();
        for link in &agent.forward {
            // The links of a ring share their filter, so check only the first shard.
            if link.ring.as_ref().is_some_and(|position| position.shard != 0) {
                continue;
            }

            let path = format!("agents.{}.forward.{}", agent.name, link.declared_name());
            let match_path = format!("{path}.match");
            let match_patterns: Vec<_> = link
                .filter
                .patterns
                .iter()
                .map(|pattern| self.analyze_pattern(pattern))
                .collect();
            for facts in &match_patterns {
                let is_dead = self.warn_if_dead(&match_path, facts, &shadows);
                if !is_dead && !link.filter.is_copy {
                    self.warn_if_link_shadowed(&match_path, link, facts, &earlier_links);
                }
            }
            self.check_link_rules(&format!("{path}.rules"), &link.filter.rules, &match_patterns);

            if !link.filter.is_copy {
                earlier_links.extend(
                    match_patterns
                        .into_iter()
                        .map(|facts| ShadowingLink { link, analyzed_pattern: facts }),
                );
            }
        }
    }

    /// Warns if an earlier link receives all metrics that a `match` pattern of `link` selects.
    fn warn_if_link_shadowed(
        &mut self,
        path: &str,
        link: &Link,
        facts: &AnalyzedNamePattern<'m>,
        earlier_links: &[ShadowingLink<'m>],
    ) {
        for shadow in earlier_links.iter().take(self.remaining_comparisons()) {
            let is_covered = self.try_prove_superset(&shadow.analyzed_pattern, facts);
            if is_covered && has_all_queues_of(shadow.link, link) {
                let problem = format!(
                    "never matches because the link `{}` takes those metrics first",
                    shadow.link.declared_name()
                );
                self.warn(path, facts, &problem, "move this link up, or set `copy: true` on it");
                return;
            }
        }
    }

    fn check_link_rules(
        &mut self,
        path: &str,
        rules: &'m [Rule],
        match_patterns: &[Rc<AnalyzedNamePattern<'m>>],
    ) {
        self.check_rules_and_collect_shadows(path, rules);

        for rule in rules {
            let facts = self.analyze_pattern(&rule.pattern);
            let is_outside_match = !match_patterns.is_empty()
                && match_patterns
                    .iter()
                    .all(|pattern| are_prefixes_disjoint(&pattern.prefix, &facts.prefix));
            if is_outside_match && facts.mistake.is_none() {
                let problem = "never matches because the link's `match` selects other names";
                self.warn(path, &facts, problem, "match the whole name, or remove the rule");
            }

            // Later rules may see names that `match` does not select.
            if rule.can_rename() {
                break;
            }
        }
    }

    /// Checks a list of rules, and returns the shadows at its end.
    fn check_rules_and_collect_shadows(&mut self, path: &str, rules: &'m [Rule]) -> Vec<ShadowingRule<'m>> {
        let mut shadows = Vec::new();
        for (index, rule) in rules.iter().enumerate() {
            let facts = self.analyze_pattern(&rule.pattern);
            self.warn_if_dead(path, &facts, &shadows);

            // The rules of one entry share their `unless`, whose mistakes are reported only once.
            if index == 0 || !rule.is_same_entry(&rules[index - 1]) {
                for pattern in rule.unless.iter() {
                    let exception = self.analyze_pattern(pattern);
                    self.warn_if_dead(path, &exception, &[]);
                }
            }
            self.check_unless_patterns(path, rule, &facts);

            let consumes_names =
                matches!(rule.action, RuleAction::Drop | RuleAction::Keep | RuleAction::Rename(_));
            if consumes_names && rule.unless.is_empty() {
                shadows.push(ShadowingRule { rule, analyzed_pattern: Rc::clone(&facts) });
            }

            // A changed name may match a shadowed pattern again.
            let is_anchored = !rule.pattern.is_regex() || !facts.prefix.is_empty();
            match &rule.action {
                RuleAction::Drop | RuleAction::Keep => {}
                // The match starts at the first byte, so the new name starts with the replacement.
                RuleAction::Rename(replacement) if is_anchored => {
                    self.remove_shadows_for_prefix(
                        &mut shadows,
                        &language::literal_prefix(replacement.as_str()),
                    );
                }
                RuleAction::Rename(_) | RuleAction::Clean(_) => shadows.clear(),
                RuleAction::SortTags | RuleAction::Tag(_) => {
                    shadows.retain(|shadow| !language::is_tag_aware(&shadow.rule.pattern));
                }
            }
        }
        shadows
    }

    /// Warns if an `unless` pattern excludes all names of its rule.
    fn check_unless_patterns(&mut self, path: &str, rule: &'m Rule, facts: &AnalyzedNamePattern<'m>) {
        for pattern in rule.unless.iter().take(self.remaining_comparisons()) {
            let exception = self.analyze_pattern(pattern);
            if exception.mistake.is_some() {
                self.comparisons += 1;
                continue;
            }

            if self.try_prove_superset(&exception, facts) {
                let problem = format!(
                    "never matches because `unless: {}` excludes all its names",
                    escape_for_message(pattern.as_str())
                );
                self.warn(path, facts, &problem, "narrow `unless`, or remove the rule");
                return;
            }
        }
    }

    /// Removes the shadows that a name with `prefix` could match.
    fn remove_shadows_for_prefix(&mut self, shadows: &mut Vec<ShadowingRule<'m>>, prefix: &str) {
        // Discard the shadows that the comparison budget cannot cover. Discarding a shadow can only miss a warning,
        // whereas keeping it unchecked could report a rule that does match.
        shadows.truncate(self.remaining_comparisons());
        self.comparisons += shadows.len();
        shadows.retain(|shadow| are_prefixes_disjoint(&shadow.analyzed_pattern.prefix, prefix));
    }

    /// Warns if a pattern is mistaken or shadowed, and returns whether it is.
    fn warn_if_dead(
        &mut self,
        path: &str,
        facts: &AnalyzedNamePattern<'m>,
        shadows: &[ShadowingRule<'m>],
    ) -> bool {
        if let Some(mistake) = &facts.mistake {
            self.warn(path, facts, mistake.problem, mistake.fix);
            return true;
        }

        for shadow in shadows.iter().take(self.remaining_comparisons()) {
            if !self.try_prove_superset(&shadow.analyzed_pattern, facts) {
                continue;
            }

            let rule_text = escape_for_message(&shadow.rule.to_string());
            let problem = format!("never matches because `{rule_text}` applies to those names first");
            let fix = if shadow.rule.can_rename() {
                "match the new name instead"
            } else {
                "add it to that rule's `unless`, or remove it"
            };
            self.warn(path, facts, &problem, fix);
            return true;
        }
        false
    }

    /// Tries to prove, within the comparison budget, that `wide` matches every name that `narrow` matches.
    fn try_prove_superset(
        &mut self,
        wide: &AnalyzedNamePattern<'m>,
        narrow: &AnalyzedNamePattern<'m>,
    ) -> bool {
        self.comparisons += 1;
        if self.remaining_comparisons() == 0 {
            return false;
        }

        // A proof is expensive, so try a counterexample first. If `wide` does not match the example name of `narrow`,
        // it is not a superset. That settles nearly every pair.
        if !narrow.sample.starts_with(&wide.prefix) || !wide.pattern.matches(&narrow.sample) {
            return false;
        }

        let key = (wide.pattern.as_str(), narrow.pattern.as_str());
        if let Some(&is_covered) = self.proof_cache.get(&key) {
            return is_covered;
        }

        self.comparisons += PROOF_COST;
        let is_covered = wide.pattern == narrow.pattern || is_proven_superset(wide.pattern, narrow.pattern);
        self.proof_cache.insert(key, is_covered);
        is_covered
    }

    fn remaining_comparisons(&self) -> usize {
        MAX_COMPARISONS.saturating_sub(self.comparisons)
    }

    fn analyze_pattern(&mut self, pattern: &'m NamePattern) -> Rc<AnalyzedNamePattern<'m>> {
        let facts = self.pattern_cache.entry(pattern.as_str()).or_insert_with(|| {
            Rc::new(AnalyzedNamePattern {
                pattern,
                prefix: language::required_prefix(pattern),
                sample: pattern.example_name(),
                mistake: mistakes::find_mistake(pattern),
            })
        });
        Rc::clone(facts)
    }

    fn warn(&mut self, path: &str, facts: &AnalyzedNamePattern<'_>, problem: &str, fix: &str) {
        let message = format!("`{}` {problem}", escape_for_message(facts.pattern.as_str()));
        self.warnings
            .push(TopologyDiagnostic::for_key(path.to_owned(), message, fix));
    }
}

/// Whether `link` carries every queue that `other` carries.
fn has_all_queues_of(link: &Link, other: &Link) -> bool {
    other
        .queues
        .iter()
        .all(|other_entry| link.queues.iter().any(|entry| entry.queue == other_entry.queue))
}

#[cfg(test)]
mod tests;
