//! Translates carbon-relay-ng's regex conditions and group references.

use regex_syntax::escape;
use topology::names::escape_for_message;

use crate::condition::NameCondition;
use crate::expression::{RegexDialect, TranslatedRegex};
use crate::{RelayConfigLocation, RelayConversionDraft};

/// Returns the condition for a `regex`, excluding names that do not begin with its [`required_prefix`].
pub(super) fn translate_regex_condition(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    source: &str,
) -> Option<NameCondition> {
    let mut condition = NameCondition::from(draft.translate_pattern(location, source, RegexDialect::Go)?);
    let prefix = required_prefix(source);
    if prefix.is_empty()
        || condition
            .required
            .iter()
            .any(|pattern| pattern.requires_prefix(&prefix))
    {
        return Some(condition);
    }

    draft.note_for_review(
        location,
        format!(
            "the relay applies `{}` only to names that begin with `{prefix}`; the topology does the same",
            escape_for_message(source)
        ),
    );

    condition.excluded.push(draft.translate_pattern(
        location,
        &prefix_mismatch_regex(&prefix),
        RegexDialect::Go,
    )?);
    Some(condition)
}

/// Returns a regex for the names that deviate from `prefix` or end within it.
pub(super) fn prefix_mismatch_regex(prefix: &str) -> String {
    let mismatches: Vec<_> = prefix
        .char_indices()
        .map(|(offset, char)| format!("^{}([^{}]|$)", escape(&prefix[..offset]), escape(&char.to_string())))
        .collect();
    mismatches.join("|")
}

/// Returns the literal prefix after a leading `^`. The relay requires it of every name, even if `?` or `|` follows.
fn required_prefix(expression: &str) -> String {
    let is_literal = |char: char| char.is_ascii_alphanumeric() || "_-".contains(char);

    let mut literals = Vec::new();
    for segment in expression.strip_prefix('^').unwrap_or_default().split("\\.") {
        let literal = segment.split(|char| !is_literal(char)).next().unwrap_or_default();
        literals.push(literal);
        if literal != segment {
            break;
        }
    }
    literals.join(".")
}

/// Translates the group references in `text` as Go's `Regexp.Expand` interprets them.
pub(super) fn translate_replacement(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    mut text: &str,
    expression: &TranslatedRegex,
) -> String {
    let mut template = String::new();
    while let Some((literal, after_dollar)) = text.split_once('$') {
        let (name, rest) = match after_dollar.strip_prefix('$') {
            Some(rest) => ("", rest),
            None => split_variable(after_dollar),
        };
        text = rest;

        template += literal;
        match expression.group_index(name) {
            Some(_) => template += &format!("${{{name}}}"),
            None if name.is_empty() => template += "$$",
            None => draft.note_untranslated(
                location,
                format!(
                    "the unknown group `{}` expands to nothing in both the relay and the topology; if the \
                     names in Graphite differ, write a group as `${{{{1}}}}`, and convert again",
                    escape_for_message(name)
                ),
            ),
        }
    }
    template + text
}

/// Splits the text after a `$` into a variable name and the remainder.
pub(super) fn split_variable(text: &str) -> (&str, &str) {
    if let Some(after_brace) = text.strip_prefix('{')
        && let Some((name, rest)) = after_brace.split_once('}')
    {
        return (name, rest);
    }

    let end = text
        .find(|char: char| !char.is_alphanumeric() && char != '_')
        .unwrap_or(text.len());
    text.split_at(end)
}
