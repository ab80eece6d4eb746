//! Fits a relay's steps into an agent's fixed order: rules, aggregates, links.
//!
//! A relay may aggregate between any two steps. Earlier steps that stop a metric therefore become exclusions of the
//! aggregate, and earlier rewrites must move into the agent's rules. `results` then plans the route of the results.

mod results;
#[cfg(test)]
mod tests;

use super::RelayConversionDraft;
use super::aggregate::{AggregatorKind, InputHandling, RelayAggregate};
use super::condition::NameConditionPattern;
use super::name_template::{NameScope, NameSet};
use super::relay::{ParsedRelayConfig, RelayRoutingStep};
pub(super) use results::PrefixedResultRoute;

/// The steps of a relay, divided among the stages of an agent.
#[derive(Default)]
pub(super) struct AgentStages {
    /// The steps that become the agent's rules.
    pub(super) agent_steps: Vec<RelayRoutingStep>,
    /// The aggregates, each with the prefix of its output names, which may be empty.
    aggregates: Vec<(RelayAggregate, String)>,
    /// The steps for forwarded inputs, and for results without a prefix.
    pub(super) link_steps: Vec<RelayRoutingStep>,
    pub(super) result_routes: Vec<PrefixedResultRoute>,
}

impl AgentStages {
    pub(super) fn plan(draft: &mut RelayConversionDraft, relay: &ParsedRelayConfig) -> Self {
        let (agent_steps, later_steps) = split_off_agent_steps(&relay.steps);
        let mut stages = Self { agent_steps, ..Self::default() };

        let mut aggregates = Vec::new();
        for (index, step) in later_steps.iter().enumerate() {
            let RelayRoutingStep::Aggregate(aggregate, _) = step else {
                stages.add_link_step(step.clone());
                continue;
            };

            let mut aggregate = RelayAggregate::clone(aggregate);
            note_skipped_rewrite(draft, &aggregate, &later_steps[..index]);
            if exclude_stopped_names(draft, &mut aggregate, &later_steps[..index]) {
                stages.translate_stop(&mut aggregate);
                aggregates.push(aggregate);
            }
        }

        results::note_chained_aggregates(draft, relay, &aggregates);
        stages.result_routes = results::plan_prefixed_routes(relay, &aggregates, &stages.link_steps);
        for aggregate in aggregates {
            let route = stages
                .result_routes
                .iter()
                .find(|route| route.relay_route == aggregate.route);
            let prefix = route.map(|route| route.prefix.clone()).unwrap_or_default();
            stages.aggregates.push((aggregate, prefix));
        }
        results::note_shared_outputs(draft, &stages.aggregates);
        stages
    }

    /// Generates the `aggregates` key.
    pub(super) fn format_aggregates(&self) -> String {
        if self.aggregates.is_empty() {
            return String::new();
        }

        let mut text = String::new();
        if !self.result_routes.is_empty() {
            text += "    # A prefix such as `_results1.` selects the links for a result. Those links remove it.\n";
        }
        text += "    aggregates:\n";
        for (aggregate, prefix) in &self.aggregates {
            text += &format!("      - {}\n", aggregate.yaml_entries(prefix).join("\n        "));
        }
        text
    }

    fn add_link_step(&mut self, step: RelayRoutingStep) {
        if !self
            .link_steps
            .last()
            .is_some_and(RelayRoutingStep::stops_all_metrics)
        {
            self.link_steps.push(step);
        }
    }

    /// Adds the rules for an aggregate's `stop`, where `keep_inputs: false` alone would differ from it.
    fn translate_stop(&mut self, aggregate: &mut RelayAggregate) {
        if aggregate.input_handling != InputHandling::Stop {
            return;
        }

        let inputs = aggregate.input_names(NameScope::All);
        let is_already_sent = self.link_steps.iter().any(|step| {
            matches!(step, RelayRoutingStep::Send { condition, stops: false, .. } if inputs.may_satisfy(condition))
        });

        let mut condition = aggregate.condition.clone();
        if is_already_sent {
            aggregate.input_handling = InputHandling::Forward;
            self.add_link_step(RelayRoutingStep::final_send(condition, Vec::new()));
        } else if aggregate.kind == AggregatorKind::CRelay {
            // The relay also stops the tagged metrics that it does not count.
            condition.excluded.push(NameConditionPattern::untagged());
            self.agent_steps
                .push(RelayRoutingStep::final_send(condition, Vec::new()));
        }
    }
}

/// Returns the steps that become the agent's rules, and the other steps. The rules are the steps before the first target
/// or aggregate, and the rewrites before the last aggregate that can move there.
fn split_off_agent_steps(steps: &[RelayRoutingStep]) -> (Vec<RelayRoutingStep>, Vec<RelayRoutingStep>) {
    let last_aggregate = steps.iter().rposition(|step| step.aggregate().is_some()).unwrap_or(0);

    let mut agent_steps = Vec::new();
    let mut later_steps = Vec::new();
    for (index, step) in steps.iter().enumerate() {
        let is_leading = later_steps.is_empty() && step.targets().is_empty() && step.aggregate().is_none();
        let can_move = index < last_aggregate
            && step.rewrite_template().is_some()
            && later_steps.iter().all(|earlier| is_independent(step, earlier));
        if is_leading || can_move {
            agent_steps.push(step.clone());
        } else {
            later_steps.push(step.clone());
        }
    }
    (agent_steps, later_steps)
}

/// Whether `other` applies to none of the old and new names of `rewrite`, so that their order is irrelevant.
fn is_independent(rewrite: &RelayRoutingStep, other: &RelayRoutingStep) -> bool {
    !old_and_new_names(rewrite).iter().any(|names| match other {
        RelayRoutingStep::Send { condition, .. } => names.may_satisfy(condition),
        RelayRoutingStep::Aggregate(aggregate, _) => names.may_satisfy(&aggregate.condition),
        RelayRoutingStep::Rename(..) => old_and_new_names(other)
            .iter()
            .any(|others| names.may_overlap(others)),
    })
}

fn old_and_new_names(rewrite: &RelayRoutingStep) -> Vec<NameSet> {
    match rewrite.rewrite_template() {
        Some(template) => vec![template.old_names(NameScope::All), template.new_names(NameScope::All)],
        None => vec![NameSet::all()],
    }
}

/// Reports the first rewrite among `earlier_steps` that may affect `aggregate`. In an agent, it runs later.
fn note_skipped_rewrite(
    draft: &mut RelayConversionDraft,
    aggregate: &RelayAggregate,
    earlier_steps: &[RelayRoutingStep],
) {
    let inputs = aggregate.input_names(NameScope::All);
    for step in earlier_steps {
        if let RelayRoutingStep::Rename(location, ..) = step
            && old_and_new_names(step).iter().any(|names| names.may_overlap(&inputs))
        {
            draft.note_untranslated(
                &aggregate.location,
                format!(
                    "this aggregate gets its inputs without the rewrite at {location}, because an earlier \
                     statement needs the old names; match the old names in `aggregates`, or move the \
                     rewrite up and convert again"
                ),
            );
            return;
        }
    }
}

/// Excludes the names that `earlier_steps` stop from `aggregate`. Returns whether any name may still reach it.
fn exclude_stopped_names(
    draft: &mut RelayConversionDraft,
    aggregate: &mut RelayAggregate,
    earlier_steps: &[RelayRoutingStep],
) -> bool {
    let inputs = aggregate.input_names(NameScope::All);
    for step in earlier_steps {
        let Some(stopped) = step
            .stop_condition()
            .filter(|condition| inputs.may_satisfy(condition))
        else {
            continue;
        };
        if inputs.must_satisfy(stopped) {
            draft.note_for_review(
                &aggregate.location,
                format!("this aggregate is omitted because {} stops all its inputs", step.location()),
            );
            return false;
        }

        let excluded = &mut aggregate.condition.excluded;
        if stopped
            .excluded
            .iter()
            .any(|pattern| !excluded.contains(pattern) && inputs.may_match(pattern))
        {
            draft.note_untranslated(
                &aggregate.location,
                format!(
                    "`unless` cannot express the negated condition at {}, so this aggregate also counts the metrics \
                     that stop there; exclude them in `aggregates`",
                    step.location()
                ),
            );
            continue;
        }

        let Some(pattern) = stopped.required.first() else {
            return false;
        };
        if !excluded.contains(pattern) {
            excluded.push(pattern.clone());
        }
    }
    true
}
