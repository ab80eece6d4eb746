//! Recognizes valid patterns that were written in another syntax, or that match no name at all.

use super::language;
use crate::model::Pattern;

const TAGS: (&str, &str) =
    ("looks for a tag but only sees the name before the tags", "use a pattern such as 'regex+tags ;dc=eu'");

/// Returns the problem with `pattern` and its remedy.
pub(super) fn find(pattern: &Pattern) -> Option<(&'static str, &'static str)> {
    let Some(expression) = language::expression(pattern) else { return in_glob(pattern.as_str()) };
    let (sample, ignores_tags) = (pattern.sample(), !language::sees_tags(pattern));
    if !pattern.matches(&sample) && language::is_empty(pattern) {
        let anchors =
            ("matches no name", "remove any text before `^` or after `$`, such as slashes or quotes");
        return Some(if ignores_tags && sample.contains(';') { TAGS } else { anchors });
    }
    // Jinja doubles each backslash when it prints a Python list.
    if sample.contains('\\')
        && expression.replace(".*", "").replace(".+", "").contains(r"\\.")
        && !expression.contains(['|', '?'])
    {
        return Some(("requires a backslash in the name", r"write `\.` for a dot, in single quotes"));
    }
    (ignores_tags && is_tag(&expression.replace(".*", ""))).then_some(TAGS)
}

fn in_glob(text: &str) -> Option<(&'static str, &'static str)> {
    let lower = text.to_ascii_lowercase();
    let is_prometheus_regex =
        text.contains("_.*") && !text.contains("**") && !text.replace("_.*", "").contains('.');
    if ["true", "false", "yes", "no", "on", "off", "none"].contains(&&*lower) {
        Some((
            "matches only a metric with exactly that name",
            "remove the rule, or give it a pattern such as app.**; \"**\" selects every metric",
        ))
    } else if is_prometheus_regex
        || text.contains("(.*)")
        || lower.starts_with("regex:")
        || lower.starts_with("regex+tags")
    {
        Some(("is read as a glob, not as a regular expression", "write `regex`, a space and the expression"))
    } else if text.contains("*,") && text.ends_with('*') && !text.contains('=') && !text.starts_with('*') {
        Some(("is one pattern that requires a comma in the name", "use a list such as [cpu.*, disk.**]"))
    } else if text.starts_with('!') {
        Some(("matches only names that start with `!`", "exclude names with the `unless` of a rule"))
    } else {
        is_tag(text.trim_matches('*')).then_some(TAGS)
    }
}

/// Whether `text` is exactly `label=value`. A path such as `unit=B.what=used` is a valid name.
fn is_tag(text: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty() && word.chars().all(|it| it.is_ascii_alphanumeric() || "_-".contains(it))
    };
    text.split_once('=').is_some_and(|(label, value)| is_word(label) && is_word(value.trim_matches('"')))
}
