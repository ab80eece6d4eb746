//! The intermediate model of a relay's aggregate.

use std::rc::Rc;

use topology::model::{Aggregate, AggregateFunction, ResultTimestamp};
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::condition::{NameCondition, NameConditionPattern, format_regex_pattern};
use super::name_template::{NameScope, NameSet, NameTemplate};
use super::target::RelayTarget;
use super::{RelayConfigLocation, RelayConversionDraft};

/// The pattern for all names with tags.
pub(super) const TAGGED_NAMES: &str = "regex+tags ;";

/// The program that an aggregate belongs to.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum AggregatorKind {
    /// Does not count tagged points, and sanitizes the names of results.
    CRelay,
    Ng,
    /// Like an agent, combines all rules with the same output name, and never forwards an input with its result's name.
    Carbon,
}

/// The relay's handling of a metric that an aggregate has matched.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum InputHandling {
    Forward,
    /// No later step sees it.
    Stop,
    /// Only later aggregates see it.
    Discard,
}

/// The steps that results pass through.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum ResultRoute {
    Targets(Vec<Rc<RelayTarget>>),
    /// All steps that have a target.
    Routes,
    AllSteps,
}

/// The bucket settings, as the topology defines them.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct BucketTiming {
    pub(super) interval_seconds: u64,
    /// The wait after the end of a bucket.
    pub(super) wait_seconds: u64,
    pub(super) timestamp: ResultTimestamp,
}

/// An aggregate with a single expression.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct RelayAggregate {
    pub(super) location: RelayConfigLocation,
    pub(super) kind: AggregatorKind,
    /// Selects the inputs. It requires only the expression that all `outputs` share.
    pub(super) condition: NameCondition,
    pub(super) outputs: Vec<(AggregateFunction, NameTemplate)>,
    pub(super) timing: BucketTiming,
    pub(super) input_handling: InputHandling,
    pub(super) route: ResultRoute,
}

impl RelayAggregate {
    /// Returns the names that its expression matches.
    pub(super) fn input_names(&self, scope: NameScope) -> NameSet {
        self.outputs
            .first()
            .map_or_else(NameSet::all, |(_, template)| template.old_names(scope))
    }

    /// Returns its YAML entries. `prefix` precedes each output name.
    pub(super) fn yaml_entries(&self, prefix: &str) -> Vec<String> {
        let mut entries = Vec::new();
        if let Some((_, template)) = self.outputs.first() {
            let pattern = format_regex_pattern(&template.whole_name_regex(), template.includes_tags);
            entries.push(format!("match: {}", quote_yaml(&pattern)));
        }

        let mut exclusions: Vec<&str> = self
            .condition
            .excluded
            .iter()
            .map(NameConditionPattern::as_ref)
            .collect();
        if self.kind == AggregatorKind::CRelay {
            exclusions.push(TAGGED_NAMES);
        }
        if !exclusions.is_empty() {
            entries.push(format!("unless: {}", format_one_or_list(&exclusions)));
        }

        let BucketTiming { interval_seconds, wait_seconds, timestamp } = self.timing;
        entries.push(format!("every: {interval_seconds}s"));
        entries.push(format!("wait: {wait_seconds}s"));
        if timestamp != ResultTimestamp::Start {
            entries.push(format!("timestamp: {timestamp}"));
        }

        entries.push(format!("outputs: {{ {} }}", self.format_outputs(prefix)));
        if self.input_handling != InputHandling::Forward {
            entries.push("keep_inputs: false".to_owned());
        }
        entries
    }

    fn format_outputs(&self, prefix: &str) -> String {
        let mut outputs: Vec<_> = self.outputs.iter().collect();
        outputs.sort_by_key(|(function, _)| *function as u8);

        let mut entries = Vec::new();
        for group in outputs.chunk_by(|(one, _), (other, _)| one == other) {
            let (function, _) = group[0];
            let names: Vec<_> = group
                .iter()
                .map(|(_, template)| format!("{prefix}{}", template.whole_name_template()))
                .collect();
            entries.push(format!("{function}: {}", format_one_or_list(&names)));
        }
        entries.join(", ")
    }

    /// Parses its YAML entries. If they are invalid, adds a note per error and returns `None`.
    pub(super) fn parse(&self, draft: &mut RelayConversionDraft) -> Option<Aggregate> {
        let keys = format!("aggregates: [{{ {} }}]", self.yaml_entries("").join(", "));
        draft
            .parse_trial_agent(&self.location, "this aggregate is omitted", &keys)?
            .aggregates
            .pop()
    }
}

fn format_one_or_list(texts: &[impl AsRef<str>]) -> String {
    match texts {
        [text] => quote_yaml(text.as_ref()),
        _ => super::format_yaml_list(texts),
    }
}

/// Returns the function that one of the relays calls `name`.
pub(super) fn function_by_name(name: &str) -> Option<AggregateFunction> {
    match name {
        "sum" | "summary" => Some(AggregateFunction::Sum),
        "count" | "cnt" => Some(AggregateFunction::Count),
        "min" | "minimum" => Some(AggregateFunction::Min),
        "max" | "maximum" => Some(AggregateFunction::Max),
        "avg" | "average" => Some(AggregateFunction::Avg),
        "delta" => Some(AggregateFunction::Range),
        "stddev" | "stdev" => Some(AggregateFunction::Stddev),
        "variance" => Some(AggregateFunction::Variance),
        "last" => Some(AggregateFunction::Last),
        _ => None,
    }
}

impl RelayConversionDraft {
    /// Translates the name of a function. If there is no equivalent, adds a note and returns `None`.
    pub(super) fn translate_function(
        &mut self,
        location: &RelayConfigLocation,
        name: &str,
    ) -> Option<AggregateFunction> {
        let function = function_by_name(name);
        if function.is_none() {
            self.note_routing_difference(
                location,
                format!(
                    "Packetboat has no `{}` function, so that result is omitted; keep the inputs and compute it in \
                     your queries, or keep the relay in front of the agent",
                    escape_for_message(name)
                ),
            );
        }
        function
    }
}
