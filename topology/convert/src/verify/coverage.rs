//! Finds the rules that no name exercised. A comparison says nothing about those rules.

use std::collections::BTreeSet;

use topology::model::{Agent, NamePattern, Rule, RuleOutcome, apply_rules_uncompiled};
use topology::names::escape_for_message;

use super::simulation::RelaySimulation;
use crate::condition::MATCH_ALL;
use crate::relay::{ParsedRelayConfig, RelayRoutingStep};

/// Returns the index of each step of `relay` that applied to none of the `names`.
pub(super) fn find_unused_steps(relay: &ParsedRelayConfig, names: &[&str]) -> BTreeSet<usize> {
    let mut simulation = RelaySimulation::new(relay);
    for name in names {
        simulation.destinations(name);
        if simulation.unused_steps.is_empty() {
            break;
        }
    }
    simulation.unused_steps
}

/// Whether `relay` routes by name, and all those routes are among the `unused_steps`.
pub(super) fn misses_all_routes(relay: &ParsedRelayConfig, unused_steps: &BTreeSet<usize>) -> bool {
    let mut routes = BTreeSet::new();
    for (index, step) in relay.steps.iter().enumerate() {
        let RelayRoutingStep::Send { condition, targets, .. } = step else {
            continue;
        };
        let selects_by_name = condition.required.iter().any(|pattern| pattern.as_ref() != MATCH_ALL);
        if selects_by_name && !targets.is_empty() {
            routes.insert(index);
        }
    }

    !routes.is_empty() && routes.is_subset(unused_steps)
}

/// Returns a line for each of the `unused_steps` of `relay`.
pub(super) fn describe_unused_steps(relay: &ParsedRelayConfig, unused_steps: BTreeSet<usize>) -> Vec<String> {
    unused_steps
        .into_iter()
        .map(|index| match &relay.steps[index] {
            RelayRoutingStep::Aggregate(aggregate, _) => {
                format_unexercised_note(&aggregate.location, aggregate.condition.first_pattern())
            }
            RelayRoutingStep::Rename(location, keys, _) => format_unexercised_note(location, keys),
            RelayRoutingStep::Send { location, condition, .. } => format_unexercised_note(
                location,
                &format!("{}{}", condition.first_pattern(), condition.format_unless_key()),
            ),
        })
        .collect()
}

/// Returns a line for each pattern that was added to the `generated_agent` and applied to none of the `names`.
pub(super) fn describe_unused_added_patterns(
    agent: &Agent,
    generated_agent: &Agent,
    names: &[&str],
) -> Vec<String> {
    let mut unused_patterns = &collect_patterns(agent) - &collect_patterns(generated_agent);
    for name in names {
        if unused_patterns.is_empty() {
            break;
        }

        let RuleOutcome::Passed(name) =
            apply_and_mark_used(&agent.rules, name.as_bytes(), &mut unused_patterns)
        else {
            continue;
        };
        for pattern in agent.aggregates.iter().flat_map(|aggregate| &aggregate.patterns) {
            if pattern.matches(&name) {
                unused_patterns.remove(pattern.as_str());
            }
        }
        for filter in agent.forward.iter().map(|link| &link.filter) {
            let mut is_selected = filter.patterns.is_empty();
            for pattern in filter.patterns.iter().filter(|pattern| pattern.matches(&name)) {
                unused_patterns.remove(pattern.as_str());
                is_selected = true;
            }
            if is_selected {
                apply_and_mark_used(&filter.rules, &name, &mut unused_patterns);
            }
        }
    }

    let key_path = format!("agents.{}", agent.name);
    unused_patterns
        .iter()
        .map(|pattern| format_unexercised_note(&key_path, pattern))
        .collect()
}

fn apply_and_mark_used<'n>(
    rules: &[Rule],
    name: &'n [u8],
    unused_patterns: &mut BTreeSet<&str>,
) -> RuleOutcome<'n> {
    let (outcome, applied_rules) = apply_rules_uncompiled(rules, name);
    for index in applied_rules {
        unused_patterns.remove(rules[index].pattern.as_str());
    }
    outcome
}

fn collect_patterns(agent: &Agent) -> BTreeSet<&str> {
    let mut patterns: BTreeSet<_> = agent.rules.iter().map(|rule| rule.pattern.as_str()).collect();
    for aggregate in &agent.aggregates {
        patterns.extend(aggregate.patterns.iter().map(NamePattern::as_str));
    }
    for link in &agent.forward {
        patterns.extend(link.filter.rules.iter().map(|rule| rule.pattern.as_str()));
        patterns.extend(link.filter.patterns.iter().map(NamePattern::as_str));
    }
    patterns
}

fn format_unexercised_note(location: &dyn std::fmt::Display, rule: &str) -> String {
    format!(
        "{location}: not verified: no name exercised `{}`; add a name that reaches this rule",
        escape_for_message(rule)
    )
}
