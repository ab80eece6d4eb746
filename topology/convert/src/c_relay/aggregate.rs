//! Translates carbon-c-relay `aggregate` statements. In its source, `aggregator.c` defines the semantics.

use topology::model::ResultTimestamp;

use super::replacement::translate_replacement;
use super::statements::strip_opening_quote;
use crate::aggregate::{AggregatorKind, BucketTiming, InputHandling, RelayAggregate, ResultRoute};
use crate::condition::NameConditionPattern;
use crate::name_template::NameTemplate;
use crate::{RelayConfigLocation, RelayConversionDraft};

/// An `aggregate` statement, without its clusters.
pub(super) struct CRelayAggregate<'s> {
    expressions: &'s [&'s str],
    timing: BucketTiming,
    /// The function and the name of each `compute`.
    computes: Vec<(&'s str, &'s str)>,
    pub(super) has_send_clause: bool,
    stops: bool,
}

impl<'s> CRelayAggregate<'s> {
    /// Parses the words after `aggregate`. Returns `None` if they are malformed.
    pub(super) fn parse(words: &'s [&'s str]) -> Option<Self> {
        let (expressions, rest) = words.split_at(words.iter().position(|word| *word == "every")?);
        let ["every", interval, "seconds", "expire", "after", expiry, "seconds", rest @ ..] = rest else {
            return None;
        };

        let (timestamp, mut rest) = match rest {
            ["timestamp", "at", "start", "of", "bucket", tail @ ..] => (ResultTimestamp::Start, tail),
            ["timestamp", "at", "middle", "of", "bucket", tail @ ..] => (ResultTimestamp::Middle, tail),
            ["timestamp", "at", "end", "of", "bucket", tail @ ..] => (ResultTimestamp::End, tail),
            _ => (ResultTimestamp::End, rest),
        };

        let mut computes = Vec::new();
        while let ["compute", function, "write", "to", name, tail @ ..] = rest {
            computes.push((*function, strip_opening_quote(name)));
            rest = tail;
        }

        let has_send_clause = matches!(rest, ["send", "to", _, ..]);
        let has_valid_end = has_send_clause || matches!(rest, [] | ["stop"]);
        if expressions.is_empty() || computes.is_empty() || !has_valid_end {
            return None;
        }

        // The expiry counts from the start of a bucket, but the relay adds a random delay of up to one interval.
        let timing = BucketTiming {
            interval_seconds: interval.parse().ok()?,
            wait_seconds: expiry.parse().ok()?,
            timestamp,
        };
        Some(Self {
            expressions,
            timing,
            computes,
            has_send_clause,
            stops: rest.ends_with(&["stop"]),
        })
    }

    /// Returns one aggregate per expression, because the relay computes an output name for each one that matches.
    pub(super) fn translate(
        &self,
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        route: &ResultRoute,
    ) -> Vec<RelayAggregate> {
        self.expressions
            .iter()
            .filter_map(|word| self.translate_expression(draft, location, strip_opening_quote(word), route))
            .collect()
    }

    fn translate_expression(
        &self,
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        source: &str,
        route: &ResultRoute,
    ) -> Option<RelayAggregate> {
        let expression =
            draft.translate_longest_match_regex(location, if source == "*" { ".*" } else { source })?;
        let has_groups = expression.group_index("1").is_some();

        let mut outputs = Vec::new();
        for (function, name) in &self.computes {
            let Some(function) = draft.translate_function(location, function) else {
                continue;
            };
            let mut template = NameTemplate {
                expression: expression.clone(),
                includes_tags: false,
                text: translate_replacement(name, &expression),
                keeps_unmatched_text: true,
            };

            if !has_groups && (template.keeps_start() || template.keeps_end()) {
                template.keeps_unmatched_text = false;
                draft.note_for_review(
                    location,
                    "without a capture group, the output name is used as written, as in carbon-c-relay before 3.9; \
                     if your version keeps the unmatched text, add a group and convert again",
                );
            }
            if self.has_send_clause && template.keeps_start() {
                draft.note_for_review(
                    location,
                    "if this expression matches after the start of a name, the relay ignores `send to` and inserts \
                     `_aggregator_stub_` into the output name; the topology does neither",
                );
            }

            let output = (function, template);
            if !outputs.contains(&output) {
                outputs.push(output);
            }
        }
        if outputs.is_empty() {
            return None;
        }

        Some(RelayAggregate {
            location: location.clone(),
            kind: AggregatorKind::CRelay,
            condition: NameConditionPattern::from_regex(&expression.text, &expression.tree, false, false)
                .into(),
            outputs,
            timing: self.timing,
            input_handling: if self.stops {
                InputHandling::Stop
            } else {
                InputHandling::Forward
            },
            route: route.clone(),
        })
    }
}
