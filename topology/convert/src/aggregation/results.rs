//! Plans the route of results, and reports results that interact with other aggregates.
//!
//! Links see only names. If they are proven to treat all output names as the relay treats the results, nothing more is
//! needed. Otherwise the output names get a prefix that selects separate links. A pattern for the output names would not
//! be exact, because it can also match inputs.

use topology::model::AggregateFunction;

use crate::aggregate::{AggregatorKind, InputHandling, RelayAggregate, ResultRoute};
use crate::condition::{NameCondition, NameConditionPattern};
use crate::name_template::{NameScope, NameSet, NameTemplate};
use crate::relay::{ParsedRelayConfig, RelayRoutingStep};
use crate::{RelayConfigLocation, RelayConversionDraft};

/// The steps for the results whose names begin with a prefix.
pub(crate) struct PrefixedResultRoute {
    pub(super) relay_route: ResultRoute,
    pub(super) prefix: String,
    /// Selects the names with the prefix.
    pub(crate) condition: NameCondition,
    /// The keys of the rule that removes the prefix.
    pub(crate) rename_keys: String,
    pub(crate) steps: Vec<RelayRoutingStep>,
}

/// Returns the routes that `link_steps` do not reproduce. All aggregates with one route get the same prefix, because
/// they may contribute to the same result.
pub(super) fn plan_prefixed_routes(
    relay: &ParsedRelayConfig,
    aggregates: &[RelayAggregate],
    link_steps: &[RelayRoutingStep],
) -> Vec<PrefixedResultRoute> {
    let mut routes: Vec<PrefixedResultRoute> = Vec::new();
    for aggregate in aggregates {
        if routes.iter().any(|route| route.relay_route == aggregate.route)
            || can_share_links(relay, aggregate, link_steps)
        {
            continue;
        }

        let prefix = format!("_results{}.", routes.len() + 1);
        routes.push(PrefixedResultRoute {
            relay_route: aggregate.route.clone(),
            condition: NameConditionPattern::from_prefix(&prefix).into(),
            rename_keys: format!("rename: \"{prefix}**\", to: \"$1\""),
            prefix,
            steps: relay.result_steps(aggregate),
        });
    }
    routes
}

/// Whether `link_steps` are proven to route the results of `aggregate` as the relay does.
fn can_share_links(
    relay: &ParsedRelayConfig,
    aggregate: &RelayAggregate,
    link_steps: &[RelayRoutingStep],
) -> bool {
    aggregate.outputs.iter().all(|(_, template)| {
        let mut expected_steps = relay.result_steps(aggregate);
        if !may_need_cleaning(relay, template) {
            expected_steps.retain(|step| !step.is_clean_rule());
        }

        let names = template.new_names(NameScope::All);
        !may_hide_input(aggregate, template)
            && routing_effect(&expected_steps, &names) == routing_effect(link_steps, &names)
    })
}

fn may_need_cleaning(relay: &ParsedRelayConfig, template: &NameTemplate) -> bool {
    let mut rewrites = relay.steps.iter().filter_map(RelayRoutingStep::rewrite_template);
    template.has_special_chars()
        || template.may_add_empty_segment()
        || rewrites.any(|rewrite| {
            rewrite.has_special_chars()
                && rewrite
                    .new_names(NameScope::Typical)
                    .may_overlap(&template.old_names(NameScope::Typical))
        })
}

/// Whether the relay may forward an input that has its result's name. An agent does not.
fn may_hide_input(aggregate: &RelayAggregate, template: &NameTemplate) -> bool {
    aggregate.kind != AggregatorKind::Carbon && may_forward_output_name(aggregate, template)
}

fn may_forward_output_name(aggregate: &RelayAggregate, template: &NameTemplate) -> bool {
    aggregate.input_handling == InputHandling::Forward
        && template
            .new_names(NameScope::All)
            .may_overlap(&template.old_names(NameScope::All))
}

/// Returns a normal form of `steps` for `names`. Steps with equal normal forms route those names alike.
fn routing_effect(steps: &[RelayRoutingStep], names: &NameSet) -> Vec<RelayRoutingStep> {
    let mut steps = applicable_steps(steps, names, NameScope::All);
    while steps.last().is_some_and(|step| step.targets().is_empty()) {
        steps.pop();
    }
    if let Some(RelayRoutingStep::Send { stops, .. }) = steps.last_mut() {
        *stops = true;
    }
    steps
}

/// Returns the steps that may apply to `names`. Sends lose their location, and a condition that always holds.
fn applicable_steps(steps: &[RelayRoutingStep], names: &NameSet, scope: NameScope) -> Vec<RelayRoutingStep> {
    let mut name_sets = vec![names.clone()];
    let mut applicable = Vec::new();

    for step in steps {
        match step {
            RelayRoutingStep::Rename(..) => {
                if apply_rename(step, &mut name_sets, scope) {
                    applicable.push(step.clone());
                }
            }
            RelayRoutingStep::Aggregate(aggregate, _) => {
                if name_sets.iter().any(|names| {
                    names.may_satisfy(&aggregate.condition)
                        && names.may_overlap(&aggregate.input_names(scope))
                }) {
                    applicable.push(step.clone());
                }
            }
            RelayRoutingStep::Send { condition, targets, stops, .. } => {
                if !name_sets.iter().any(|names| names.may_satisfy(condition)) {
                    continue;
                }

                let always_applies = name_sets.iter().all(|names| names.must_satisfy(condition));
                applicable.push(RelayRoutingStep::Send {
                    location: RelayConfigLocation::default(),
                    condition: if always_applies {
                        NameCondition::default()
                    } else {
                        condition.clone()
                    },
                    targets: targets.clone(),
                    stops: *stops,
                });
                if always_applies && *stops {
                    break;
                }
            }
        }
    }
    applicable
}

/// Updates `name_sets` to the names after a rename `step`. Returns whether the step may apply to any of them.
fn apply_rename(step: &RelayRoutingStep, name_sets: &mut Vec<NameSet>, scope: NameScope) -> bool {
    let Some(template) = step.rewrite_template() else {
        *name_sets = vec![NameSet::all()];
        return true;
    };

    let old_names = template.old_names(scope);
    if !name_sets.iter().any(|names| names.may_overlap(&old_names)) {
        return false;
    }
    name_sets.retain(|names| !names.is_within(&old_names));
    name_sets.push(template.new_names(scope));
    true
}

/// Reports the results that the relay aggregates again.
pub(super) fn note_chained_aggregates(
    draft: &mut RelayConversionDraft,
    relay: &ParsedRelayConfig,
    aggregates: &[RelayAggregate],
) {
    let steps: Vec<_> = relay
        .steps
        .iter()
        .filter(|step| !step.is_clean_rule())
        .cloned()
        .collect();
    for aggregate in aggregates
        .iter()
        .filter(|aggregate| aggregate.route == ResultRoute::AllSteps)
    {
        let find_next_aggregate = |scope| {
            aggregate
                .outputs
                .iter()
                .flat_map(|(_, template)| applicable_steps(&steps, &template.new_names(scope), scope))
                .find(|step| step.aggregate().is_some())
        };

        if let Some(next) = find_next_aggregate(NameScope::Typical) {
            draft.note_untranslated(
                &aggregate.location,
                format!(
                    "the relay passes these results to the aggregate at {}, but an agent never aggregates a result; \
                     compute that aggregate from the original metrics, or add `send to` here and convert again",
                    next.location()
                ),
            );
        } else if let Some(next) = find_next_aggregate(NameScope::All) {
            draft.note_for_review(
                &aggregate.location,
                format!(
                    "the results of some names may match the aggregate at {}, but an agent never aggregates a \
                     result; test your names with --verify",
                    next.location()
                ),
            );
        }
    }
}

/// Reports the output series that have several sources. Each aggregate comes with its prefix.
pub(super) fn note_shared_outputs(draft: &mut RelayConversionDraft, aggregates: &[(RelayAggregate, String)]) {
    let mut outputs = Vec::new();
    for (aggregate, prefix) in aggregates {
        for (function, template) in &aggregate.outputs {
            outputs.push(PlannedOutput {
                aggregate,
                function: *function,
                names: template.new_names(NameScope::Typical),
            });

            if aggregate.kind == AggregatorKind::Carbon
                && !prefix.is_empty()
                && may_forward_output_name(aggregate, template)
            {
                draft.note_for_review(
                    &aggregate.location,
                    "unlike the aggregator, the topology also forwards an input that has its result's name; if your \
                     senders use that name, set `keep_inputs: false`",
                );
            }
        }
    }

    for (index, output) in outputs.iter().enumerate() {
        let mut earlier_outputs = outputs[..index].iter();
        if let Some(text) = earlier_outputs.find_map(|earlier| output.describe_difference(earlier)) {
            draft.note_for_review(&output.aggregate.location, text);
        }
    }
}

/// One output of an aggregate.
struct PlannedOutput<'a> {
    aggregate: &'a RelayAggregate,
    function: AggregateFunction,
    names: NameSet,
}

impl PlannedOutput<'_> {
    /// Describes how the relay and an agent differ if `earlier` has the same name. `None` if they do not.
    fn describe_difference(&self, earlier: &Self) -> Option<String> {
        let ours = self.aggregate;
        let theirs = earlier.aggregate;
        if std::ptr::eq(ours, theirs) || !self.names.may_overlap(&earlier.names) {
            return None;
        }

        let agent_combines = self.function == earlier.function
            && ours.route == theirs.route
            && ours.timing.interval_seconds == theirs.timing.interval_seconds;
        let relay_combines = match ours.kind {
            AggregatorKind::CRelay => agent_combines && ours.location == theirs.location,
            AggregatorKind::Ng => false,
            AggregatorKind::Carbon => true,
        };
        let shares_inputs = || {
            theirs.input_handling != InputHandling::Stop
                && ours.input_names(NameScope::Typical).may_satisfy(&theirs.condition)
        };

        let difference = match (relay_combines, agent_combines) {
            (true, true) if shares_inputs() => {
                "the relay counts a point that matches both twice, but the agent once"
            }
            (true, false) => {
                "the relay computes one result, but the agent writes two that overwrite each other"
            }
            (false, true) => {
                "the relay writes two results that overwrite each other, but the agent combines them"
            }
            _ => return None,
        };
        Some(format!(
            "if another expression at {} produces the same name, {difference}; expect different values there",
            theirs.location
        ))
    }
}
