//! Recognizes valid patterns that were written in another syntax, or that match no name at all.

use super::language;
use crate::model::NamePattern;

/// The problem with a pattern, and its remedy.
pub(super) struct PatternMistake {
    pub(super) problem: &'static str,
    pub(super) fix: &'static str,
}

const TAG_IN_NAME_PATTERN: PatternMistake = PatternMistake {
    problem: "looks for a tag but only sees the name before the tags",
    fix: "use a pattern such as 'regex+tags ;dc=eu'",
};

/// Returns the first likely mistake in `pattern`.
pub(super) fn find_mistake(pattern: &NamePattern) -> Option<PatternMistake> {
    let Some(expression) = language::regex_source(pattern) else {
        return find_glob_mistake(pattern.as_str());
    };
    let sample = pattern.example_name();
    let ignores_tags = !language::is_tag_aware(pattern);

    if !pattern.matches(&sample) && language::is_proven_unmatchable(pattern) {
        if ignores_tags && sample.contains(';') {
            return Some(TAG_IN_NAME_PATTERN);
        }
        return Some(PatternMistake {
            problem: "matches no name",
            fix: "remove any text before `^` or after `$`, such as slashes or quotes",
        });
    }

    // Jinja doubles each backslash when it prints a Python list.
    let has_doubled_backslash =
        sample.contains('\\') && expression.replace(".*", "").replace(".+", "").contains(r"\\.");
    let has_alternatives = expression.contains(['|', '?']);
    if has_doubled_backslash && !has_alternatives {
        return Some(PatternMistake {
            problem: "requires a backslash in the name",
            fix: r"write `\.` for a dot, in single quotes",
        });
    }

    if ignores_tags && is_label_value_pair(&expression.replace(".*", "")) {
        return Some(TAG_IN_NAME_PATTERN);
    }
    None
}

fn find_glob_mistake(glob: &str) -> Option<PatternMistake> {
    let lowercase = glob.to_ascii_lowercase();
    if matches!(lowercase.as_str(), "true" | "false" | "yes" | "no" | "on" | "off" | "none") {
        return Some(PatternMistake {
            problem: "matches only a metric with exactly that name",
            fix: "remove the rule, or give it a pattern such as app.**; \"**\" selects every metric",
        });
    }

    let is_prometheus_regex =
        glob.contains("_.*") && !glob.contains("**") && !glob.replace("_.*", "").contains('.');
    let has_regex_keyword = lowercase.starts_with("regex:") || lowercase.starts_with("regex+tags");
    if is_prometheus_regex || glob.contains("(.*)") || has_regex_keyword {
        return Some(PatternMistake {
            problem: "is read as a glob, not as a regular expression",
            fix: "write `regex`, a space and the expression",
        });
    }

    if is_label_value_pair(glob.trim_matches('*')) {
        return Some(TAG_IN_NAME_PATTERN);
    }
    None
}

/// Whether `text` is exactly `label=value`. A path such as `unit=B.what=used` is a valid name.
fn is_label_value_pair(text: &str) -> bool {
    let is_word = |word: &str| {
        !word.is_empty()
            && word
                .chars()
                .all(|char| char.is_ascii_alphanumeric() || "_-".contains(char))
    };
    text.split_once('=')
        .is_some_and(|(label, value)| is_word(label) && is_word(value.trim_matches('"')))
}
