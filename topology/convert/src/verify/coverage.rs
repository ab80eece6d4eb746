//! Finds the rules that no name exercised. A comparison says nothing about those rules.

use std::collections::{BTreeSet, HashMap};

use topology::model::{Agent, Pattern, Rule, Ruling, try_rules};
use topology::names::plain;

use super::stepped;
use crate::condition::ALL;
use crate::relay::{Relay, Step};

/// Returns the index of each step of `relay` that applied to none of the `names`.
pub(super) fn unused_steps(relay: &Relay, names: &[&str]) -> BTreeSet<usize> {
    let (mut unused, mut patterns) = (BTreeSet::from_iter(0..relay.steps.len()), HashMap::new());
    for name in names {
        stepped(relay, name, &mut patterns, |step| _ = unused.remove(&step));
        if unused.is_empty() {
            break;
        }
    }
    unused
}

/// Whether `relay` routes by name, and all those routes are `unused`.
pub(super) fn misses_all_routes(relay: &Relay, unused: &BTreeSet<usize>) -> bool {
    let is_route = |step: &usize| match &relay.steps[*step] {
        Step::Send { when, targets, .. } => {
            !targets.is_empty() && when.all.iter().any(|it| it.as_ref() != ALL)
        }
        Step::Change(..) => false,
    };
    let routes = BTreeSet::from_iter((0..relay.steps.len()).filter(is_route));
    !routes.is_empty() && routes.is_subset(unused)
}

/// Returns a line for each `unused` step of `relay`.
pub(super) fn of_relay(relay: &Relay, unused: BTreeSet<usize>) -> Vec<String> {
    let line = |step: usize| match &relay.steps[step] {
        Step::Change(at, keys, _) => unexercised(at, keys),
        Step::Send { at, when, .. } => unexercised(at, &format!("{}{}", when.pattern(), when.unless())),
    };
    unused.into_iter().map(line).collect()
}

/// Returns a line for each pattern that was added to the `generated` agent and applied to none of the `names`.
pub(super) fn of_edits(agent: &Agent, generated: &Agent, names: &[&str]) -> Vec<String> {
    let mut unused = &patterns(agent) - &patterns(generated);
    for name in names {
        if unused.is_empty() {
            break;
        }
        let Ruling::Passed(name) = apply(&agent.rules, name.as_bytes(), &mut unused) else { continue };
        for filter in agent.forward.iter().map(|link| &link.takes) {
            let matching = Vec::from_iter(filter.patterns.iter().filter(|it| it.matches(&name)));
            matching.iter().for_each(|pattern| _ = unused.remove(pattern.as_str()));
            if filter.patterns.is_empty() || !matching.is_empty() {
                apply(&filter.rules, &name, &mut unused);
            }
        }
    }
    unused.iter().map(|pattern| unexercised(&format!("agents.{}", agent.name), pattern)).collect()
}

fn apply<'n>(rules: &[Rule], name: &'n [u8], unused: &mut BTreeSet<&str>) -> Ruling<'n> {
    let (ruling, applied) = try_rules(rules, name);
    applied.iter().for_each(|&rule| _ = unused.remove(rules[rule].pattern.as_str()));
    ruling
}

fn patterns(agent: &Agent) -> BTreeSet<&str> {
    let filters = || agent.forward.iter().map(|link| &link.takes);
    let rules = agent.rules.iter().chain(filters().flat_map(|it| &*it.rules));
    rules
        .map(|rule| &rule.pattern)
        .chain(filters().flat_map(|it| &*it.patterns))
        .map(Pattern::as_str)
        .collect()
}

fn unexercised(at: &dyn std::fmt::Display, rule: &str) -> String {
    format!("{at}: not verified: no name exercised `{}`; add a name that reaches this rule", plain(rule))
}
