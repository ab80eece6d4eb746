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

/// The analysis is quadratic in the length of a list, so it stops after this many comparisons per mesh.
const COMPARISONS_MAX: usize = 5_000_000;
/// A proof takes about as long as this many comparisons.
const PROOF_COST: usize = 2000;
/// Self-metrics reach the links without passing the agent's rules.
const SELF_METRICS: &str = "carbon.packetboat.";

/// A pattern and the properties that do not depend on its position.
struct Facts<'m> {
    pattern: &'m Pattern,
    prefix: String,
    sample: String,
    mistake: Option<(&'static str, &'static str)>,
}

/// An earlier rule, after which no name matches the rule's pattern.
type Shadow<'m> = (&'m Rule, Rc<Facts<'m>>);

#[derive(Default)]
struct Analysis<'m> {
    facts: HashMap<&'m str, Rc<Facts<'m>>>,
    proofs: HashMap<(&'m str, &'m str), bool>,
    comparisons: usize,
    warnings: Vec<Fault>,
}

pub(crate) fn warnings(mesh: &Mesh) -> Vec<Fault> {
    let mut analysis = Analysis::default();
    mesh.agents.iter().for_each(|agent| analysis.agent(agent));
    for consumer in &mesh.consumers {
        analysis.rules(&format!("consumers.{}.rules", consumer.name), &consumer.rules);
    }
    // The patterns of one entry share its `unless`.
    analysis.warnings.dedup();
    analysis.warnings
}

/// Whether no name has both prefixes.
fn are_disjoint(one: &str, other: &str) -> bool {
    !one.starts_with(other) && !other.starts_with(one)
}

impl<'m> Analysis<'m> {
    fn agent(&mut self, agent: &'m Agent) {
        let mut shadows = self.rules(&format!("agents.{}.rules", agent.name), &agent.rules);
        // A kept name skips the other rules and reaches the links.
        for kept in agent.rules.iter().filter(|rule| rule.action == Action::Keep) {
            let kept = self.facts(&kept.pattern);
            self.allow_prefix(&mut shadows, &kept.prefix);
        }
        self.allow_prefix(&mut shadows, SELF_METRICS);
        let mut claimed: Vec<(&Link, Rc<Facts<'m>>)> = Vec::new();
        for link in agent.forward.iter().filter(|link| link.ring.as_ref().is_none_or(|it| it.shard == 0)) {
            let path = format!("agents.{}.forward.{}", agent.name, link_name(link));
            let matches = Vec::from_iter(link.takes.patterns.iter().map(|pattern| self.facts(pattern)));
            for own in &matches {
                let path = format!("{path}.match");
                if self.check(&path, own, &shadows) || link.takes.is_copy {
                    continue;
                }
                let has_queues = |other: &Link| {
                    link.queues.iter().all(|own| other.queues.iter().any(|it| it.queue == own.queue))
                };
                let mut earlier = claimed.iter().take(self.comparisons_left());
                if let Some((other, _)) =
                    earlier.find(|(other, wide)| self.covers(wide, own) && has_queues(other))
                {
                    let problem = format!(
                        "never matches because the link `{}` takes those metrics first",
                        link_name(other)
                    );
                    self.warn(&path, own, &problem, "move this link up, or set `copy: true` on it");
                }
            }
            self.link_rules(&format!("{path}.rules"), &link.takes.rules, &matches);
            claimed.extend(matches.into_iter().filter(|_| !link.takes.is_copy).map(|own| (link, own)));
        }
    }

    fn link_rules(&mut self, path: &str, rules: &'m [Rule], matches: &[Rc<Facts<'m>>]) {
        self.rules(path, rules);
        for rule in rules {
            let own = self.facts(&rule.pattern);
            if !matches.is_empty()
                && own.mistake.is_none()
                && matches.iter().all(|it| are_disjoint(&it.prefix, &own.prefix))
            {
                let problem = "never matches because the link's `match` selects other names";
                self.warn(path, &own, problem, "match the whole name, or remove the rule");
            }
            if rule.renames() {
                break;
            }
        }
    }

    /// Checks a list of rules, and returns the shadows at its end.
    fn rules(&mut self, path: &str, rules: &'m [Rule]) -> Vec<Shadow<'m>> {
        let mut shadows = Vec::new();
        for rule in rules {
            let own = self.facts(&rule.pattern);
            self.check(path, &own, &shadows);
            for exception in rule.unless.iter().take(self.comparisons_left()) {
                let exception = self.facts(exception);
                if !self.check(path, &exception, &[]) && self.covers(&exception, &own) {
                    let problem = format!(
                        "never matches because `unless: {}` excludes all its names",
                        plain(exception.pattern.as_str())
                    );
                    self.warn(path, &own, &problem, "narrow `unless`, or remove the rule");
                }
            }
            if rule.unless.is_empty()
                && matches!(rule.action, Action::Drop | Action::Keep | Action::Rename(_))
            {
                shadows.push((rule, Rc::clone(&own)));
            }
            match &rule.action {
                Action::Drop | Action::Keep => {}
                // The match starts at the first byte, so the new name starts with the replacement.
                Action::Rename(to) if !rule.pattern.is_expression() || !own.prefix.is_empty() => {
                    self.allow_prefix(&mut shadows, &language::literal_start(&to.to_string()));
                }
                Action::Rename(_) | Action::Clean(_) => shadows.clear(),
                Action::SortTags | Action::Tag(_) => {
                    shadows.retain(|(it, _)| !language::sees_tags(&it.pattern))
                }
            }
        }
        shadows
    }

    /// Removes the shadows that a name with `prefix` could match.
    fn allow_prefix(&mut self, shadows: &mut Vec<Shadow<'m>>, prefix: &str) {
        shadows.truncate(self.comparisons_left());
        self.comparisons += shadows.len();
        shadows.retain(|(_, it)| are_disjoint(&it.prefix, prefix));
    }

    /// Warns if a pattern is mistaken or shadowed, and returns whether it is.
    fn check(&mut self, path: &str, own: &Facts<'m>, shadows: &[Shadow<'m>]) -> bool {
        if let Some((problem, fix)) = own.mistake {
            self.warn(path, own, problem, fix);
            return true;
        }
        let mut shadows = shadows.iter().take(self.comparisons_left());
        let Some((rule, _)) = shadows.find(|(_, wide)| self.covers(wide, own)) else { return false };
        let problem =
            format!("never matches because `{}` applies to those names first", plain(&rule.to_string()));
        let fix = if rule.renames() {
            "match the new name instead"
        } else {
            "add it to that rule's `unless`, or remove it"
        };
        self.warn(path, own, &problem, fix);
        true
    }

    fn covers(&mut self, wide: &Facts<'m>, narrow: &Facts<'m>) -> bool {
        self.comparisons += 1;
        // One sample name refutes nearly every pair.
        if self.comparisons_left() == 0
            || !narrow.sample.starts_with(&wide.prefix)
            || !wide.pattern.matches(&narrow.sample)
        {
            return false;
        }
        *self.proofs.entry((wide.pattern.as_str(), narrow.pattern.as_str())).or_insert_with(|| {
            self.comparisons += PROOF_COST;
            wide.pattern == narrow.pattern || language::covers(wide.pattern, narrow.pattern)
        })
    }

    fn comparisons_left(&self) -> usize {
        COMPARISONS_MAX.saturating_sub(self.comparisons)
    }

    fn facts(&mut self, pattern: &'m Pattern) -> Rc<Facts<'m>> {
        Rc::clone(self.facts.entry(pattern.as_str()).or_insert_with(|| {
            let (prefix, mistake) = (language::prefix(pattern), mistakes::find(pattern));
            Rc::new(Facts { pattern, prefix, sample: pattern.sample(), mistake })
        }))
    }

    fn warn(&mut self, path: &str, own: &Facts<'_>, problem: &str, fix: &str) {
        let message = format!("`{}` {problem}", plain(own.pattern.as_str()));
        self.warnings.push(Fault::of_key(path.to_owned(), message, fix));
    }
}

/// Returns the name of a link, or of the ring that it belongs to.
fn link_name(link: &Link) -> &str {
    link.name.split(':').next().unwrap_or_default()
}

#[cfg(test)]
mod tests;
