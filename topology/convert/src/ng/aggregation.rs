//! Translates carbon-relay-ng aggregations. In its source, `aggregator/aggregator.go` defines the semantics.

use regex_syntax::escape;
use topology::model::ResultTimestamp;

use super::regex::{prefix_mismatch_regex, translate_regex_condition, translate_replacement};
use super::table::NgTableEntry;
use crate::RelayConversionDraft;
use crate::aggregate::{AggregatorKind, BucketTiming, InputHandling, RelayAggregate, ResultRoute};
use crate::condition::NameCondition;
use crate::expression::RegexDialect;
use crate::name_template::{NameScope, NameSet, NameTemplate};
use crate::relay::ParsedRelayConfig;

/// Translates an aggregation. On failure, adds a note and returns `None`.
pub(super) fn translate_aggregation(
    draft: &mut RelayConversionDraft,
    entry: &NgTableEntry,
) -> Option<RelayAggregate> {
    let location = &entry.location;
    if let Some(key) = ["function", "regex", "format"]
        .into_iter()
        .find(|key| entry.get(key).is_empty())
    {
        draft.note_routing_difference(
            location,
            format!("this aggregation has no `{key}`; add it and convert again"),
        );
        return None;
    }

    let function = draft.translate_function(location, entry.get("function"))?;
    let expression = draft.translate_regex(location, entry.get("regex"), RegexDialect::Go)?;
    let text = translate_replacement(draft, location, entry.get("format"), &expression);
    let template = NameTemplate {
        expression,
        includes_tags: true,
        text,
        keeps_unmatched_text: false,
    };

    Some(RelayAggregate {
        location: location.clone(),
        kind: AggregatorKind::Ng,
        condition: translate_input_condition(draft, entry, &template.old_names(NameScope::All))?,
        outputs: vec![(function, template)],
        timing: translate_timing(draft, entry)?,
        input_handling: if entry.get("dropraw") == "true" {
            InputHandling::Stop
        } else {
            InputHandling::Forward
        },
        route: ResultRoute::Routes,
    })
}

/// Returns a condition that requires only the `regex`, which matches `regex_names`.
fn translate_input_condition(
    draft: &mut RelayConversionDraft,
    entry: &NgTableEntry,
    regex_names: &NameSet,
) -> Option<NameCondition> {
    let location = &entry.location;
    let substring = if entry.get("sub").is_empty() {
        entry.get("substr")
    } else {
        entry.get("sub")
    };
    if !substring.is_empty()
        && !regex_names.must_match(&draft.translate_pattern(
            location,
            &escape(substring),
            RegexDialect::Go,
        )?)
    {
        draft.note_routing_difference(
            location,
            "this aggregation is omitted because an aggregate cannot require both `regex` and `sub`; include the \
             substring in `regex` and convert again",
        );
        return None;
    }
    if !entry.get("notregex").is_empty() {
        draft.note_for_review(
            location,
            "the relay ignores `notRegex` in an aggregation, so the topology omits it; to apply it, add it to `unless`",
        );
    }

    let mut condition = translate_regex_condition(draft, location, entry.get("regex"))?;
    for (key, excluded_regex) in [
        ("prefix", prefix_mismatch_regex(entry.get("prefix"))),
        ("notprefix", format!("^{}", escape(entry.get("notprefix")))),
        ("notsub", escape(entry.get("notsub"))),
    ] {
        if entry.get(key).is_empty() {
            continue;
        }
        let pattern = draft.translate_pattern(location, &excluded_regex, RegexDialect::Go)?;
        if regex_names.may_match(&pattern) {
            condition.excluded.push(pattern);
        }
    }
    Some(condition)
}

/// Translates `interval`, and `wait`, which counts from the start of a bucket.
fn translate_timing(draft: &mut RelayConversionDraft, entry: &NgTableEntry) -> Option<BucketTiming> {
    let (Ok(interval_seconds), Ok(wait)) =
        (entry.get("interval").parse::<u64>(), entry.get("wait").parse::<u64>())
    else {
        draft.note_routing_difference(
            &entry.location,
            "this aggregation needs `interval` and `wait` in whole seconds; correct them and convert again",
        );
        return None;
    };

    let mut wait_seconds = wait;
    if wait >= interval_seconds {
        wait_seconds -= interval_seconds;
    } else {
        draft.note_for_review(
            &entry.location,
            format!(
                "the relay counts only the points that arrive in the first {wait} of each {interval_seconds} seconds, \
                 but the agent counts the whole bucket; expect different results"
            ),
        );
    }
    Some(BucketTiming {
        interval_seconds,
        wait_seconds,
        timestamp: ResultTimestamp::Start,
    })
}

/// Adds a note if it matters that the relay matches `route` against the whole line of a result.
pub(super) fn note_end_anchor_for_results(
    draft: &mut RelayConversionDraft,
    relay: &ParsedRelayConfig,
    route: &NgTableEntry,
) {
    for source in [route.get("regex"), route.get("notregex")] {
        let has_end_anchor = source.trim_end_matches(".*$").trim_end_matches(".+$").contains('$');
        let mut outputs = relay.aggregates().flat_map(|aggregate| &aggregate.outputs);
        if has_end_anchor
            && let Some(pattern) = draft.translate_pattern(&route.location, source, RegexDialect::Go)
            && outputs.any(|(_, template)| template.new_names(NameScope::Typical).may_match(&pattern))
        {
            draft.note_routing_difference(
                &route.location,
                "for the result of an aggregation, the relay matches `$` at the end of the timestamp, but the \
                 topology at the end of the name; check which results this route should receive",
            );
        }
    }
}
