//! Runs a name through the parsed steps of a relay, in the relay's own order.

use std::collections::{BTreeSet, HashMap};
use std::rc::Rc;

use topology::model::{Link, NamePattern, RuleOutcome, apply_rules_uncompiled};

use super::destination::{MetricDestination, MetricDestinations, ResultOrigin, destination_on_link};
use crate::aggregate::{AggregatorKind, InputHandling, ResultRoute};
use crate::condition::{NameCondition, NameConditionPattern};
use crate::relay::{ParsedRelayConfig, RelayRoutingStep};
use crate::target::RelayTarget;

pub(super) struct RelaySimulation<'r> {
    relay: &'r ParsedRelayConfig,
    patterns: PatternCache<'r>,
    /// The index of each step that has applied to no name so far.
    pub(super) unused_steps: BTreeSet<usize>,
}

/// A result that has not been routed yet.
struct PendingResult<'r> {
    name: Vec<u8>,
    origin: ResultOrigin,
    route: &'r ResultRoute,
}

impl<'r> RelaySimulation<'r> {
    pub(super) fn new(relay: &'r ParsedRelayConfig) -> Self {
        Self {
            relay,
            patterns: PatternCache::default(),
            unused_steps: (0..relay.steps.len()).collect(),
        }
    }

    /// Returns the destinations of the metric `name` and of its results.
    pub(super) fn destinations(&mut self, name: &str) -> MetricDestinations {
        let mut destinations = MetricDestinations::new();
        for result in self.run_steps(name.as_bytes(), None, &mut destinations) {
            self.route_result(&result, &mut destinations);
        }
        destinations
    }

    /// Routes the results that the installed relay has reported for `name`, which its test mode does not do. A result
    /// that the simulation does not produce stays in `destinations` as a difference.
    pub(super) fn route_reported_results(&mut self, name: &str, destinations: &mut MetricDestinations) {
        let reported_results: Vec<_> = destinations
            .iter()
            .filter(|entry| entry.origin.is_some())
            .cloned()
            .collect();
        if reported_results.is_empty() {
            return;
        }

        for result in self.run_steps(name.as_bytes(), None, &mut MetricDestinations::new()) {
            let reported = reported_results.iter().find(|entry| {
                entry.new_name.as_bytes() == result.name
                    && entry
                        .origin
                        .as_ref()
                        .is_some_and(|origin| origin.function == result.origin.function)
            });
            if let Some(entry) = reported {
                destinations.remove(entry);
                self.route_result(&result, destinations);
            }
        }
    }

    fn route_result(&mut self, result: &PendingResult<'r>, destinations: &mut MetricDestinations) {
        // No topology aggregates a result again, so the rest of such a chain is irrelevant.
        for chained in self.run_steps(&result.name, Some(result), destinations) {
            destinations.insert(MetricDestination {
                origin: Some(chained.origin),
                receiver: "a second aggregate".to_owned(),
                new_name: String::from_utf8_lossy(&chained.name).into_owned(),
            });
        }
    }

    /// Adds the destinations of `name`, which is an input or belongs to `result`. Returns the results that it
    /// contributes to.
    fn run_steps(
        &mut self,
        name: &[u8],
        result: Option<&PendingResult<'r>>,
        destinations: &mut MetricDestinations,
    ) -> Vec<PendingResult<'r>> {
        let route = result.map_or(&ResultRoute::AllSteps, |result| result.route);
        let origin = result.map(|result| &result.origin);
        let mut name = name.to_vec();
        let mut new_results = Vec::new();
        let mut is_forwarded = true;

        for (index, step) in self.relay.steps.iter().enumerate() {
            let is_reached = step.applies_to_results(route) && (is_forwarded || step.aggregate().is_some());
            if !is_reached || !self.step_matches(step, &name) {
                continue;
            }
            self.unused_steps.remove(&index);

            match step {
                RelayRoutingStep::Rename(_, _, rules) => {
                    if let (RuleOutcome::Passed(new_name), _) = apply_rules_uncompiled(rules, &name) {
                        name = new_name.into_owned();
                    }
                }
                RelayRoutingStep::Send { targets, .. } => {
                    add_destinations(targets, &name, origin, destinations)
                }
                RelayRoutingStep::Aggregate(aggregate, parsed) => {
                    for (function, output_name) in parsed.output_series(&name, &[]) {
                        let replaces_input = aggregate.kind == AggregatorKind::Carbon && output_name == name;
                        is_forwarded &= aggregate.input_handling == InputHandling::Forward && !replaces_input;
                        new_results.push(PendingResult {
                            name: output_name,
                            origin: ResultOrigin::new(function, parsed),
                            route: &aggregate.route,
                        });
                    }
                }
            }
            if step.stop_condition().is_some() {
                break;
            }
        }

        if let ResultRoute::Targets(targets) = route {
            add_destinations(targets, &name, origin, destinations);
        }
        new_results
    }

    fn step_matches(&mut self, step: &'r RelayRoutingStep, name: &[u8]) -> bool {
        match step {
            RelayRoutingStep::Rename(_, _, rules) => rules.iter().any(|rule| rule.applies_to(name)),
            RelayRoutingStep::Send { condition, .. } => self.patterns.matches_condition(condition, name),
            RelayRoutingStep::Aggregate(aggregate, _) => {
                self.patterns.matches_condition(&aggregate.condition, name)
            }
        }
    }
}

fn add_destinations(
    targets: &[Rc<RelayTarget>],
    name: &[u8],
    origin: Option<&ResultOrigin>,
    destinations: &mut MetricDestinations,
) {
    for link in targets.iter().flat_map(|target| &target.links) {
        if hashes_to_link(name, link) {
            destinations.insert(destination_on_link(link, name, origin));
        }
    }
}

/// Whether `name` belongs to the shard of `link`. A link without a ring receives every name.
fn hashes_to_link(name: &[u8], link: &Link) -> bool {
    let Some(ring_shard) = &link.ring else { return true };
    ring_shard.ring.shards_for_name(name) & (1 << ring_shard.shard) != 0
}

/// The compiled patterns of a relay, keyed by their text. An invalid pattern is `None`, and matches nothing.
#[derive(Default)]
struct PatternCache<'r>(HashMap<&'r str, Option<NamePattern>>);

impl<'r> PatternCache<'r> {
    fn matches_condition(&mut self, condition: &'r NameCondition, name: &[u8]) -> bool {
        condition
            .required
            .iter()
            .all(|pattern| self.matches_pattern(pattern, name))
            && !condition
                .excluded
                .iter()
                .any(|pattern| self.matches_pattern(pattern, name))
    }

    fn matches_pattern(&mut self, pattern: &'r NameConditionPattern, name: &[u8]) -> bool {
        let matcher = self
            .0
            .entry(pattern.as_ref())
            .or_insert_with_key(|text| NamePattern::parse(text).ok());
        matcher.as_ref().is_some_and(|matcher| matcher.matches(name))
    }
}
