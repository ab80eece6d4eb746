//! Warns about rules and link filters that never match.
//!
//! The analysis follows a metric through the rules, and tracks the patterns that its name can no longer match. A pattern
//! is reported as shadowed only if `language` proves that one of those patterns covers it. Results are cached by pattern
//! text, so agents that share rules also share the work.

mod language;
mod mistakes;

use std::collections::HashMap;
use std::rc::Rc;

use crate::Fault;
use crate::model::{Action, Agent, Link, Mesh, Pattern, Rule};
use crate::names::plain;
use mistakes::PatternMistake;

/// The analysis is quadratic in the length of a list, so it stops after this many comparisons per mesh.
const COMPARISONS_MAX: usize = 5_000_000;
/// A proof takes about as long as this many comparisons.
const PROOF_COST: usize = 2000;
/// Self-metrics reach the links without passing the agent's rules.
const SELF_METRICS: &str = "carbon.packetboat.";

/// A pattern and the properties that do not depend on its position.
struct Facts<'m> {
    pattern: &'m Pattern,
    /// A prefix of all matching names.
    prefix: String,
    /// An example name.
    sample: String,
    mistake: Option<PatternMistake>,
}

/// An earlier rule, after which no name matches the rule's pattern.
struct ShadowingRule<'m> {
    rule: &'m Rule,
    facts: Rc<Facts<'m>>,
}

/// A `match` pattern of an earlier link, whose metrics later links do not receive.
struct ShadowingLink<'m> {
    link: &'m Link,
    facts: Rc<Facts<'m>>,
}

#[derive(Default)]
struct Analysis<'m> {
    facts: HashMap<&'m str, Rc<Facts<'m>>>,
    /// Whether the first pattern covers the second.
    proofs: HashMap<(&'m str, &'m str), bool>,
    comparisons: usize,
    warnings: Vec<Fault>,
}

pub(crate) fn warnings(mesh: &Mesh) -> Vec<Fault> {
    let mut analysis = Analysis::default();
    for agent in &mesh.agents {
        analysis.agent(agent);
    }
    for consumer in &mesh.consumers {
        analysis.rules(&format!("consumers.{}.rules", consumer.name), &consumer.rules);
    }

    // The patterns of one entry share its `unless`.
    analysis.warnings.dedup();
    analysis.warnings
}

/// Whether no name has both prefixes.
fn are_disjoint(prefix: &str, other_prefix: &str) -> bool {
    !prefix.starts_with(other_prefix) && !other_prefix.starts_with(prefix)
}

impl<'m> Analysis<'m> {
    fn agent(&mut self, agent: &'m Agent) {
        let mut shadows = self.rules(&format!("agents.{}.rules", agent.name), &agent.rules);

        // A kept name skips the other rules and reaches the links.
        for rule in agent.rules.iter().filter(|rule| rule.action == Action::Keep) {
            let facts = self.facts(&rule.pattern);
            self.allow_prefix(&mut shadows, &facts.prefix);
        }
        self.allow_prefix(&mut shadows, SELF_METRICS);

        let mut earlier_links = Vec::new();
        for link in &agent.forward {
            // The links of a ring share their filter, so check only the first shard.
            if link.ring.as_ref().is_some_and(|position| position.shard != 0) {
                continue;
            }

            let path = format!("agents.{}.forward.{}", agent.name, link_name(link));
            let match_path = format!("{path}.match");
            let match_patterns: Vec<_> =
                link.takes.patterns.iter().map(|pattern| self.facts(pattern)).collect();
            for facts in &match_patterns {
                let is_dead = self.check(&match_path, facts, &shadows);
                if !is_dead && !link.takes.is_copy {
                    self.check_link_order(&match_path, link, facts, &earlier_links);
                }
            }
            self.link_rules(&format!("{path}.rules"), &link.takes.rules, &match_patterns);

            if !link.takes.is_copy {
                earlier_links.extend(match_patterns.into_iter().map(|facts| ShadowingLink { link, facts }));
            }
        }
    }

    /// Warns if an earlier link receives all metrics that a `match` pattern of `link` selects.
    fn check_link_order(
        &mut self,
        path: &str,
        link: &Link,
        facts: &Facts<'m>,
        earlier_links: &[ShadowingLink<'m>],
    ) {
        for shadow in earlier_links.iter().take(self.comparisons_left()) {
            let is_covered = self.covers(&shadow.facts, facts);
            if is_covered && has_all_queues_of(shadow.link, link) {
                let problem = format!(
                    "never matches because the link `{}` takes those metrics first",
                    link_name(shadow.link)
                );
                self.warn(path, facts, &problem, "move this link up, or set `copy: true` on it");
                return;
            }
        }
    }

    fn link_rules(&mut self, path: &str, rules: &'m [Rule], match_patterns: &[Rc<Facts<'m>>]) {
        self.rules(path, rules);

        for rule in rules {
            let facts = self.facts(&rule.pattern);
            let is_outside_match = !match_patterns.is_empty()
                && match_patterns.iter().all(|pattern| are_disjoint(&pattern.prefix, &facts.prefix));
            if is_outside_match && facts.mistake.is_none() {
                let problem = "never matches because the link's `match` selects other names";
                self.warn(path, &facts, problem, "match the whole name, or remove the rule");
            }

            // Later rules may see names that `match` does not select.
            if rule.renames() {
                break;
            }
        }
    }

    /// Checks a list of rules, and returns the shadows at its end.
    fn rules(&mut self, path: &str, rules: &'m [Rule]) -> Vec<ShadowingRule<'m>> {
        let mut shadows = Vec::new();
        for rule in rules {
            let facts = self.facts(&rule.pattern);
            self.check(path, &facts, &shadows);
            self.check_unless_patterns(path, rule, &facts);

            let consumes_names = matches!(rule.action, Action::Drop | Action::Keep | Action::Rename(_));
            if consumes_names && rule.unless.is_empty() {
                shadows.push(ShadowingRule { rule, facts: Rc::clone(&facts) });
            }

            // A changed name may match a shadowed pattern again.
            let is_anchored = !rule.pattern.is_expression() || !facts.prefix.is_empty();
            match &rule.action {
                Action::Drop | Action::Keep => {}
                // The match starts at the first byte, so the new name starts with the replacement.
                Action::Rename(replacement) if is_anchored => {
                    self.allow_prefix(&mut shadows, &language::literal_start(&replacement.to_string()));
                }
                Action::Rename(_) | Action::Clean(_) => shadows.clear(),
                Action::SortTags | Action::Tag(_) => {
                    shadows.retain(|shadow| !language::sees_tags(&shadow.rule.pattern));
                }
            }
        }
        shadows
    }

    /// Warns about each `unless` pattern that is mistaken, or that excludes all names of its rule.
    fn check_unless_patterns(&mut self, path: &str, rule: &'m Rule, facts: &Facts<'m>) {
        for pattern in rule.unless.iter().take(self.comparisons_left()) {
            let exception = self.facts(pattern);
            let is_mistaken = self.check(path, &exception, &[]);
            if is_mistaken {
                continue;
            }

            if self.covers(&exception, facts) {
                let problem = format!(
                    "never matches because `unless: {}` excludes all its names",
                    plain(pattern.as_str())
                );
                self.warn(path, facts, &problem, "narrow `unless`, or remove the rule");
            }
        }
    }

    /// Removes the shadows that a name with `prefix` could match.
    fn allow_prefix(&mut self, shadows: &mut Vec<ShadowingRule<'m>>, prefix: &str) {
        shadows.truncate(self.comparisons_left());
        self.comparisons += shadows.len();
        shadows.retain(|shadow| are_disjoint(&shadow.facts.prefix, prefix));
    }

    /// Warns if a pattern is mistaken or shadowed, and returns whether it is.
    fn check(&mut self, path: &str, facts: &Facts<'m>, shadows: &[ShadowingRule<'m>]) -> bool {
        if let Some(mistake) = &facts.mistake {
            self.warn(path, facts, mistake.problem, mistake.fix);
            return true;
        }

        for shadow in shadows.iter().take(self.comparisons_left()) {
            if !self.covers(&shadow.facts, facts) {
                continue;
            }

            let rule_text = plain(&shadow.rule.to_string());
            let problem = format!("never matches because `{rule_text}` applies to those names first");
            let fix = if shadow.rule.renames() {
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
    fn covers(&mut self, wide: &Facts<'m>, narrow: &Facts<'m>) -> bool {
        self.comparisons += 1;
        if self.comparisons_left() == 0 {
            return false;
        }

        // One sample name refutes nearly every pair.
        if !narrow.sample.starts_with(&wide.prefix) || !wide.pattern.matches(&narrow.sample) {
            return false;
        }

        let key = (wide.pattern.as_str(), narrow.pattern.as_str());
        if let Some(&is_covered) = self.proofs.get(&key) {
            return is_covered;
        }

        self.comparisons += PROOF_COST;
        let is_covered = wide.pattern == narrow.pattern || language::covers(wide.pattern, narrow.pattern);
        self.proofs.insert(key, is_covered);
        is_covered
    }

    fn comparisons_left(&self) -> usize {
        COMPARISONS_MAX.saturating_sub(self.comparisons)
    }

    fn facts(&mut self, pattern: &'m Pattern) -> Rc<Facts<'m>> {
        let facts = self.facts.entry(pattern.as_str()).or_insert_with(|| {
            Rc::new(Facts {
                pattern,
                prefix: language::prefix(pattern),
                sample: pattern.sample(),
                mistake: mistakes::find(pattern),
            })
        });
        Rc::clone(facts)
    }

    fn warn(&mut self, path: &str, facts: &Facts<'_>, problem: &str, fix: &str) {
        let message = format!("`{}` {problem}", plain(facts.pattern.as_str()));
        self.warnings.push(Fault::of_key(path.to_owned(), message, fix));
    }
}

/// Whether `link` carries every queue that `other` carries.
fn has_all_queues_of(link: &Link, other: &Link) -> bool {
    other.queues.iter().all(|other_entry| link.queues.iter().any(|entry| entry.queue == other_entry.queue))
}

/// Returns the name of a link, or of the ring that it belongs to.
fn link_name(link: &Link) -> &str {
    link.name.split(':').next().unwrap_or_default()
}

#[cfg(test)]
mod tests;
