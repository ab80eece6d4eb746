//! Finds the rules that no name exercised. A comparison says nothing about those rules.

use std::collections::BTreeSet;

use topology::model::{Agent, Pattern, Rule, Ruling, try_rules};
use topology::names::plain;

use super::{PatternCache, stepped};
use crate::condition::ALL;
use crate::relay::{Relay, Step};

/// Returns the index of each step of `relay` that applied to none of the `names`.
pub(super) fn unused_steps(relay: &Relay, names: &[&str]) -> BTreeSet<usize> {
    let mut unused_steps: BTreeSet<usize> = (0..relay.steps.len()).collect();
    let mut patterns = PatternCache::default();

    for name in names {
        stepped(relay, name, &mut patterns, |index| {
            unused_steps.remove(&index);
        });
        if unused_steps.is_empty() {
            break;
        }
    }
    unused_steps
}

/// Whether `relay` routes by name, and all those routes are among the `unused_steps`.
pub(super) fn misses_all_routes(relay: &Relay, unused_steps: &BTreeSet<usize>) -> bool {
    let mut routes = BTreeSet::new();
    for (index, step) in relay.steps.iter().enumerate() {
        let Step::Send { when: condition, targets, .. } = step else { continue };
        let selects_by_name = condition.all.iter().any(|pattern| pattern.as_ref() != ALL);
        if selects_by_name && !targets.is_empty() {
            routes.insert(index);
        }
    }

    !routes.is_empty() && routes.is_subset(unused_steps)
}

/// Returns a line for each of the `unused_steps` of `relay`.
pub(super) fn of_relay(relay: &Relay, unused_steps: BTreeSet<usize>) -> Vec<String> {
    unused_steps
        .into_iter()
        .map(|index| match &relay.steps[index] {
            Step::Change(location, keys, _) => unexercised(location, keys),
            Step::Send { at: location, when: condition, .. } => {
                unexercised(location, &format!("{}{}", condition.pattern(), condition.unless()))
            }
        })
        .collect()
}

/// Returns a line for each pattern that was added to the `generated_agent` and applied to none of the `names`.
pub(super) fn of_edits(agent: &Agent, generated_agent: &Agent, names: &[&str]) -> Vec<String> {
    let mut unused_patterns = &patterns(agent) - &patterns(generated_agent);
    for name in names {
        if unused_patterns.is_empty() {
            break;
        }

        let Ruling::Passed(name) = apply(&agent.rules, name.as_bytes(), &mut unused_patterns) else {
            continue;
        };
        for filter in agent.forward.iter().map(|link| &link.takes) {
            let mut is_selected = filter.patterns.is_empty();
            for pattern in filter.patterns.iter().filter(|pattern| pattern.matches(&name)) {
                unused_patterns.remove(pattern.as_str());
                is_selected = true;
            }
            if is_selected {
                apply(&filter.rules, &name, &mut unused_patterns);
            }
        }
    }

    let key_path = format!("agents.{}", agent.name);
    unused_patterns.iter().map(|pattern| unexercised(&key_path, pattern)).collect()
}

fn apply<'n>(rules: &[Rule], name: &'n [u8], unused_patterns: &mut BTreeSet<&str>) -> Ruling<'n> {
    let (outcome, applied_rules) = try_rules(rules, name);
    for index in applied_rules {
        unused_patterns.remove(rules[index].pattern.as_str());
    }
    outcome
}

fn patterns(agent: &Agent) -> BTreeSet<&str> {
    let mut patterns: BTreeSet<_> = agent.rules.iter().map(|rule| rule.pattern.as_str()).collect();
    for link in &agent.forward {
        patterns.extend(link.takes.rules.iter().map(|rule| rule.pattern.as_str()));
        patterns.extend(link.takes.patterns.iter().map(Pattern::as_str));
    }
    patterns
}

fn unexercised(location: &dyn std::fmt::Display, rule: &str) -> String {
    format!(
        "{location}: not verified: no name exercised `{}`; add a name that reaches this rule",
        plain(rule)
    )
}
