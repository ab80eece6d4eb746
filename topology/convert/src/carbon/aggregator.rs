//! Translates carbon-aggregator's aggregation-rules.conf and rewrite-rules.conf. The aggregator applies the `[pre]`
//! rewrites, aggregates, and applies the `[post]` rewrites to the inputs that it forwards.

use std::path::Path;

use topology::model::ResultTimestamp;
use topology::names::escape_for_message;
use topology::text::quote_yaml;

use super::sections::IniSection;
use crate::aggregate::{AggregatorKind, BucketTiming, InputHandling, RelayAggregate, ResultRoute};
use crate::condition::{NameCondition, NameConditionPattern, format_regex_pattern};
use crate::expression::{RegexDialect, TranslatedRegex};
use crate::name_template::NameTemplate;
use crate::relay::ParsedRelayConfig;
use crate::{RelayConfigLocation, RelayConversionDraft};

/// The default of `MAX_AGGREGATION_INTERVALS`.
const DEFAULT_KEPT_INTERVALS: u64 = 5;
/// The longest `wait` that a topology allows.
const MAX_WAIT_SECONDS: u64 = 86_400;

/// Adds the steps between an aggregator's filter lists and its destinations.
pub(super) fn add_aggregator_steps(
    draft: &mut RelayConversionDraft,
    relay: &mut ParsedRelayConfig,
    settings: &IniSection,
    rule_lines: &[RuleLine<'_>],
    rewrite_lines: &[RuleLine<'_>],
) -> Result<(), String> {
    add_rewrite_steps(draft, relay, rewrite_lines, "[pre]");

    let aggregates = translate_aggregation_rules(draft, settings, rule_lines)?;
    if !forwards_inputs(settings)
        && !aggregates
            .iter()
            .any(|aggregate| aggregate.condition.is_always_true())
    {
        let excluded = aggregates
            .iter()
            .flat_map(|aggregate| aggregate.condition.required.clone())
            .collect();
        relay.add_drop_step(&settings.location, NameCondition { required: Vec::new(), excluded });
    }
    for aggregate in aggregates {
        relay.add_aggregate_step(draft, aggregate);
    }

    let post_rules = section_lines(rewrite_lines, "[post]");
    if let Some((location, _)) = post_rules.first()
        && relay.aggregates().next().is_some()
    {
        draft.note_for_review(
                location,
                "as in carbon 1.1, the [post] rules do not apply to results; if your version rewrites them, edit the \
                 output names",
            );
    }
    if forwards_inputs(settings) {
        add_rewrite_steps(draft, relay, rewrite_lines, "[post]");
    }
    if settings.is_enabled("TAG_RELAY_NORMALIZED") {
        relay.add_rename_step(draft, &settings.location, "sort_tags: \"**\"".to_owned());
    }
    Ok(())
}

fn translate_aggregation_rules(
    draft: &mut RelayConversionDraft,
    settings: &IniSection,
    lines: &[RuleLine<'_>],
) -> Result<Vec<RelayAggregate>, String> {
    let mut aggregates = Vec::new();
    for (location, line) in lines {
        let Some(rule) = AggregationRule::parse(line) else {
            return Err(format!("{location}: expected `OUTPUT (SECONDS) = METHOD INPUT`"));
        };
        aggregates.extend(rule.translate(draft, location, settings));
    }

    if !aggregates.is_empty() {
        draft.note_for_review(
                &settings.location,
                "the aggregator writes partial results and updates them, but the agent writes each result once, after \
                 a `wait` that covers MAX_AGGREGATION_INTERVALS, up to a day; lower `wait` to get results sooner",
            );
    }
    Ok(aggregates)
}

fn forwards_inputs(settings: &IniSection) -> bool {
    settings.get_bool("FORWARD_ALL").unwrap_or(true)
}

type RuleLine<'t> = (RelayConfigLocation, &'t str);

/// Returns the lines that are neither empty nor comments.
pub(super) fn significant_lines<'t>(file: &Path, text: &'t str) -> Vec<RuleLine<'t>> {
    text.lines()
        .map(str::trim)
        .zip(1..)
        .filter(|(line, _)| !line.is_empty() && !line.starts_with('#'))
        .map(|(line, number)| (RelayConfigLocation::new(file, number), line))
        .collect()
}

/// A line of aggregation-rules.conf.
struct AggregationRule<'t> {
    output: &'t str,
    interval_seconds: u64,
    method: &'t str,
    input: &'t str,
}

impl<'t> AggregationRule<'t> {
    fn parse(line: &'t str) -> Option<Self> {
        let (left, right) = line.split_once('=')?;
        let [output, interval] = left.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let [method, input] = right.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Self {
            output,
            interval_seconds: interval.trim_matches(['(', ')']).parse().ok()?,
            method,
            input,
        })
    }

    fn translate(
        &self,
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        settings: &IniSection,
    ) -> Option<RelayAggregate> {
        let function = draft.translate_function(location, self.method)?;

        // The aggregator anchors every alternative at the start, but only the last one at the end.
        let body = self
            .input
            .split('.')
            .map(segment_regex)
            .collect::<Vec<_>>()
            .join(r"\.");
        let source = if body.contains('|') {
            format!("^(?:{body}$)")
        } else {
            format!("^{body}$")
        };
        let expression = draft.translate_regex(location, &source, RegexDialect::Python)?;
        let condition =
            NameConditionPattern::from_regex(&expression.text, &expression.tree, true, false).into();
        let text = self
            .output
            .replace('$', "$$")
            .replace("%%", "%")
            .replace('<', "${")
            .replace('>', "}");

        // A timer that fires once per interval deletes the buckets that are older than this.
        let kept_intervals = settings
            .value_or("MAX_AGGREGATION_INTERVALS", "")
            .parse()
            .unwrap_or(DEFAULT_KEPT_INTERVALS);
        let wait_seconds = self
            .interval_seconds
            .saturating_mul(kept_intervals.saturating_add(1))
            .min(MAX_WAIT_SECONDS);

        let aggregate = RelayAggregate {
            location: location.clone(),
            kind: AggregatorKind::Carbon,
            condition,
            outputs: vec![(
                function,
                NameTemplate {
                    expression,
                    includes_tags: true,
                    text,
                    keeps_unmatched_text: false,
                },
            )],
            timing: BucketTiming {
                interval_seconds: self.interval_seconds,
                wait_seconds,
                timestamp: ResultTimestamp::Start,
            },
            input_handling: if forwards_inputs(settings) {
                InputHandling::Forward
            } else {
                InputHandling::Discard
            },
            route: ResultRoute::Routes,
        };
        Some(aggregate)
    }
}

/// Returns the regex for one segment of an input pattern, as carbon's `build_regex` does.
fn segment_regex(segment: &str) -> String {
    for (opening, closing, wildcard) in [("<<", ">>", ".+?"), ("<", ">", "[^.]+?")] {
        if let Some((before, rest)) = segment.split_once(opening)
            && let Some((field, after)) = rest.split_once(closing)
        {
            return format!("{before}(?P<{field}>{wildcard}){after}");
        }
    }

    if segment == "*" {
        "[^.]+".to_owned()
    } else {
        segment.replace('*', "[^.]*")
    }
}

/// Returns the lines of the last section with this `header`, which replaces any earlier one.
fn section_lines<'l, 't>(lines: &'l [RuleLine<'t>], header: &str) -> &'l [RuleLine<'t>] {
    let Some(start) = lines.iter().rposition(|(_, line)| line.eq_ignore_ascii_case(header)) else {
        return &[];
    };
    let mut sections = lines[start + 1..].split(|(_, line)| line.starts_with('[') && line.ends_with(']'));
    sections.next().unwrap_or_default()
}

fn add_rewrite_steps(
    draft: &mut RelayConversionDraft,
    relay: &mut ParsedRelayConfig,
    lines: &[RuleLine<'_>],
    header: &str,
) {
    for (location, line) in section_lines(lines, header) {
        let Some((source, replacement)) = line.split_once('=') else {
            draft.note_for_review(
                location,
                "carbon skips this line because it has no `=`, and the topology omits it",
            );
            continue;
        };
        let Some(expression) = draft.translate_regex(location, source.trim(), RegexDialect::Python) else {
            continue;
        };
        let Some(template) = translate_replacement(replacement.trim(), &expression) else {
            draft.note_routing_difference(
                location,
                format!(
                    "`{}` has a backslash that refers to no group, so the rule is omitted; correct it and convert again",
                    escape_for_message(replacement.trim())
                ),
            );
            continue;
        };

        let properties = expression.tree.properties();
        if properties.minimum_len() == Some(0)
            && properties.maximum_len() != Some(0)
            && !expression.text.starts_with('^')
        {
            draft.note_for_review(
                location,
                "Python 3.7 and later also replace an empty match directly after another match, but the topology does \
                 not; compare the names in Graphite",
            );
        }

        let pattern = quote_yaml(&format_regex_pattern(&expression.text, true));
        relay.add_rename_step(
            draft,
            location,
            format!("rename: {pattern}, to: {}, times: all", quote_yaml(&template)),
        );
    }
}

/// Translates the `\1` and `\g<name>` of Python's `re.sub`. Returns `None` for any other escape.
fn translate_replacement(text: &str, expression: &TranslatedRegex) -> Option<String> {
    let text = text.replace('$', "$$");
    let mut parts = text.split('\\');
    let mut template = parts.next()?.to_owned();

    for part in parts {
        let (group, literal) = match part.strip_prefix("g<") {
            Some(rest) => rest.split_once('>')?,
            None if part.starts_with('0') => return None,
            None => part.split_at(part.bytes().take(2).take_while(u8::is_ascii_digit).count()),
        };
        template += &format!("${{{}}}{literal}", expression.group_index(group)?);
    }
    Some(template)
}
