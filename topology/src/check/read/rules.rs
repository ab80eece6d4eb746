//! Parses the `rules` of an agent, a consumer or a link.

use std::sync::Arc;

use super::labels::{check_label_value, is_portable_label_name, read_label_name};
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST};
use super::value::{
    ConfigCheckResult, ConfigParseResult, ConfigValue, collect_all_results, invalid_text_error,
};
use crate::exporter_label::TagEdits;
use crate::mistyped::{check_glob, check_new_name};
use crate::model::{NamePattern, RenameTemplate, Rule, RuleAction, split_final_tag_edits};
use crate::names::escape_for_message;
use crate::text::{has_stray_invisible_char, is_invisible};
use crate::yaml::YamlNode;

const PATTERNS_FIX: &str = "use patterns such as [cpu.*, disk.**]";
pub(crate) const PATTERNS: ConfigValueType =
    ConfigValueType::AnyOf(&[ConfigValueType::Scalar, ConfigValueType::List(&ConfigValueType::Scalar)]);

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new(
        "drop",
        PATTERNS,
        "Drop the metrics with these names, such as web.debug.** or regex ^web[0-9]+.",
    ),
    ConfigKeySpec::new("keep", PATTERNS, "Keep matching metrics and skip the remaining rules."),
    ConfigKeySpec::new(
        "rename",
        PATTERNS,
        "Rename matching metrics as specified by `to`. Later rules see the new name.",
    ),
    ConfigKeySpec::new(
        "to",
        ConfigValueType::Scalar,
        "The new name. $1 to $9 refer to the wildcards or capture groups in `rename`.",
    ),
    ConfigKeySpec::new(
        "times",
        ConfigValueType::AnyOf(&[
            ConfigValueType::Count(MAX_REPLACEMENTS),
            ConfigValueType::Choice(&REPLACE_ALL),
        ]),
        "The number of regex matches that `rename` replaces. Default: 1.",
    ),
    ConfigKeySpec::new(
        "clean",
        PATTERNS,
        "Sanitize matching names like carbon-c-relay: remove empty segments and replace special characters with _.",
    ),
    ConfigKeySpec::new(
        "allow",
        ConfigValueType::Text,
        "Additional characters that `clean` allows, like -c in carbon-c-relay.",
    ),
    ConfigKeySpec::new(
        "sort_tags",
        PATTERNS,
        "Sort the tags of these metrics, so that tag order does not affect sharding.",
    ),
    ConfigKeySpec::new(
        "tag",
        PATTERNS,
        "Set the tags in `with` on matching metrics, replacing the sender's values.",
    ),
    ConfigKeySpec::new(
        "with",
        ConfigValueType::NameMap(&ConfigValueType::Scalar),
        "The tags that `tag` sets, such as { dc: eu }.",
    ),
    ConfigKeySpec::new("untag", PATTERNS, "Remove the tags in `names` from matching metrics."),
    ConfigKeySpec::new("names", TEXT_OR_LIST, "The tags that `untag` removes."),
    ConfigKeySpec::new("unless", PATTERNS, "The rule does not apply to these names."),
    ConfigKeySpec::new(
        "merge",
        ConfigValueType::Flag,
        "The rule is meant to merge series, so collisions are not reported. Default: false.",
    ),
];

const ACTION_KEYS: [&str; 7] = ["drop", "keep", "rename", "clean", "sort_tags", "tag", "untag"];

/// Keys that apply to only one action.
const ACTION_OPTIONS: [(&str, &str); 5] =
    [("to", "rename"), ("times", "rename"), ("allow", "clean"), ("with", "tag"), ("names", "untag")];

const REPLACE_ALL: [(&str, usize); 1] = [("all", usize::MAX)];
/// The maximum line length in bytes, which bounds the number of matches.
const MAX_REPLACEMENTS: usize = 4096;

pub(crate) const RULES: ConfigKeySpec = ConfigKeySpec::new(
    "rules",
    ConfigValueType::List(&ConfigValueType::Map(KEYS)),
    "Rules that drop, keep, rename and tag metrics, in order.",
);

const RULE_FORMS: &str = "{ drop: PATTERN }, { keep: PATTERN } or { rename: PATTERN, to: NAME }";

/// Half of the longest line.
const MAX_ADDED_TAG_BYTES: usize = 2048;
const TAGS_FIX: &str = "list the tags, such as { dc: eu }";
const NEW_NAME_FIX: &str = "specify the new name, such as web.$1";
const NAMES_FIX: &str = "list the tag names, such as [pod]";

/// `docs/internals/limits.md` lists the memory usage at this limit.
const MAX_RULES: usize = 10_000;

/// Parses a list of rules. An entry with several patterns expands to one rule per pattern.
pub(crate) fn read_rules(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<Rule>> {
    let items = match value.node() {
        YamlNode::List(list) if list.is_empty() => Vec::new(),
        _ => value.read_non_empty_list(&format!("use a list in which each item is {RULE_FORMS}"))?,
    };
    let entries = collect_all_results(items.iter().map(read_rule_entry))?;

    let is_final = |rule: &Rule| rule.pattern.matches_all() && rule.unless.is_empty() && !rule.can_rename();
    if let Some(final_index) = entries.iter().position(|rules| rules.iter().any(is_final))
        && let Some(next_item) = items.get(final_index + 1)
    {
        let message = "is unreachable because the previous rule matches every name";
        return Err(next_item.report_error(message, "move it up"));
    }

    let rules = entries.concat();
    if rules.len() > MAX_RULES {
        return Err(value
            .report_error(format!("has more than {MAX_RULES} patterns"), "combine them with `*` or `**`"));
    }

    let (_, common_edits) = split_final_tag_edits(&rules);
    let added_tag_bytes = common_edits.apply(b"").len();
    if added_tag_bytes > MAX_ADDED_TAG_BYTES {
        let message = format!("adds more than {MAX_ADDED_TAG_BYTES} bytes of tags to every metric");
        return Err(value.report_error(message, "shorten them"));
    }

    Ok(rules)
}

fn read_rule_entry(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<Rule>> {
    let section = ConfigSection::parse(value, KEYS)?;

    let mut actions = ACTION_KEYS
        .into_iter()
        .filter_map(|key| Some((key, section.get(key)?)));
    let Some((action_key, action_value)) = actions.next() else {
        return Err(value.report_error("has no action", format!("write {RULE_FORMS}")));
    };
    if let Some((_, second_action)) = actions.next() {
        return Err(
            second_action.report_error("is a second action in one rule", "start a new list item with `-`")
        );
    }

    let action_patterns = if action_key == "rename" {
        read_capturing_patterns(action_value)?
    } else {
        read_patterns(action_value)?
    };
    reject_regex_like_globs(action_value, &action_patterns)?;

    for (option_key, required_action) in ACTION_OPTIONS {
        if required_action != action_key
            && let Some(option) = section.get(option_key)
        {
            let message = format!("cannot be combined with `{action_key}`");
            return Err(option.report_error(message, format!("remove it, or use `{required_action}`")));
        }
    }

    let unless: Arc<[NamePattern]> = section
        .read_if_valid("unless", read_patterns)
        .unwrap_or_default()
        .into();
    let is_merge_intended = section.read("merge", ConfigValue::read_bool)?.unwrap_or(false);

    let mut rules: Vec<Rule> = Vec::new();
    for pattern in action_patterns {
        let rule = match rules.first() {
            Some(first_rule) => repeat_rule(&section, first_rule, pattern)?,
            None => {
                let action = read_rule_action(&section, action_key, &pattern)?;
                Rule::new(pattern, action, Arc::clone(&unless), is_merge_intended)
            }
        };
        rules.push(rule);
    }

    if let Some(option) = section.get("merge")
        && !rules.iter().any(Rule::can_merge_series)
    {
        return Err(option.report_error(format!("cannot be combined with `{action_key}`"), "remove it"));
    }
    Ok(rules)
}

/// Creates the rule for a further `pattern` of an entry. It shares its options with `first_rule`.
fn repeat_rule(
    section: &ConfigSection<'_>,
    first_rule: &Rule,
    pattern: NamePattern,
) -> ConfigCheckResult<Rule> {
    let mut action = first_rule.action.clone();
    if let RuleAction::Rename(template) = &mut action {
        section.read("times", |value| read_replacement_count(value, &pattern))?;
        if let Err(error) = template.bind_to_pattern(&pattern) {
            let message = format!("`{}` {}", escape_for_message(template.as_str()), error.problem);
            return Err(section.report_key_error("to", message, error.fix));
        }
        if template.as_str().is_empty() && !pattern.is_regex() {
            return Err(section.report_key_error("to", "is empty", NEW_NAME_FIX));
        }
    }

    Ok(Rule {
        pattern,
        action,
        unless: Arc::clone(&first_rule.unless),
        is_merge_intended: first_rule.is_merge_intended,
        options_text: Arc::clone(&first_rule.options_text),
    })
}

fn read_rule_action(
    section: &ConfigSection<'_>,
    key: &str,
    pattern: &NamePattern,
) -> ConfigCheckResult<RuleAction> {
    match key {
        "drop" => Ok(RuleAction::Drop),
        "keep" => Ok(RuleAction::Keep),
        "clean" => {
            let allowed_characters = section.read("allow", |value| value.parse(parse_allowed_characters))?;
            Ok(RuleAction::Clean(allowed_characters.unwrap_or_default().into()))
        }
        "sort_tags" => Ok(RuleAction::SortTags),
        "tag" => section
            .read_required("with", TAGS_FIX, read_tags_to_set)
            .map(RuleAction::Tag),
        "untag" => section
            .read_required("names", NAMES_FIX, read_tags_to_remove)
            .map(RuleAction::Tag),
        _ => read_rename_options(section, pattern).map(RuleAction::Rename),
    }
}

/// Parses the `to` and `times` of a `rename` rule.
fn read_rename_options(
    section: &ConfigSection<'_>,
    pattern: &NamePattern,
) -> ConfigCheckResult<RenameTemplate> {
    let times = section
        .read("times", |value| read_replacement_count(value, pattern))?
        .unwrap_or(1);

    section.read_required("to", NEW_NAME_FIX, |value| {
        // A regular expression may replace its matches with nothing.
        let is_empty = matches!(value.node(), YamlNode::Text(text) if text.is_empty());
        if is_empty && pattern.is_regex() {
            return value.report_if_error(parse_rename_template("", pattern, times));
        }

        let template = value.parse(|text| parse_rename_template(text, pattern, times))?;
        value.report_if_error(check_group_count(&template))?;
        value.report_mistake(value.read_str()?, check_new_name)?;
        Ok(template)
    })
}

pub(super) fn check_group_count(template: &RenameTemplate) -> ConfigParseResult<()> {
    template
        .check_group_count()
        .or_else(|error| invalid_text_error(template.as_str(), error.problem, error.fix))
}

fn read_replacement_count(value: &ConfigValue<'_>, pattern: &NamePattern) -> ConfigCheckResult<usize> {
    if !pattern.is_regex() {
        let message = "has no effect because a glob pattern matches the whole name";
        return Err(value.report_error(message, "use `rename: regex …`"));
    }

    match value.node() {
        YamlNode::Number(_) => value.read_positive_integer(MAX_REPLACEMENTS),
        _ => value.read_choice(&REPLACE_ALL),
    }
}

fn read_tags_to_set(value: &ConfigValue<'_>) -> ConfigCheckResult<TagEdits> {
    let entries = value.read_map(TAGS_FIX)?;
    let tags = collect_all_results(entries.iter().map(|(name, tag)| read_tag(name, tag)))?;

    let edits = TagEdits::new(tags);
    if edits.is_empty() {
        return Err(value.report_error("is empty", TAGS_FIX));
    }
    Ok(edits)
}

/// Accepts only tags that Graphite and every Prometheus version store unchanged.
fn read_tag(name: &str, value: &ConfigValue<'_>) -> ConfigCheckResult<(String, String)> {
    if !is_portable_label_name(name) {
        let fix = "use letters, digits and `_`, and start with a letter";
        return Err(value.report_error("is not a valid tag name", fix));
    }
    if name == "__name__" || name.trim_start_matches("exported_") == "name" {
        return Err(value.report_error("is a reserved tag name", "choose another name"));
    }

    let tag_value = value.parse(parse_tag_value)?;
    value.report_if_error(check_label_value(&tag_value))?;
    Ok((name.to_owned(), tag_value))
}

fn parse_tag_value(text: &str) -> ConfigParseResult<String> {
    if text.starts_with(['~', '|']) || text.contains([';', ' ']) || text.contains(is_invisible) {
        return invalid_text_error(
            text,
            "is not a valid tag value",
            "remove whitespace, `;` and a leading `~` or `|`",
        );
    }
    Ok(text.to_owned())
}

fn read_tags_to_remove(value: &ConfigValue<'_>) -> ConfigCheckResult<TagEdits> {
    Ok(TagEdits::from_removed_names(value.read_each(NAMES_FIX, read_label_name)?))
}

fn parse_allowed_characters(text: &str) -> ConfigParseResult<String> {
    if text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    invalid_text_error(text, "contains whitespace or non-ASCII characters", "use characters such as '/%'")
}

/// One pattern or a list of them, which select metrics.
pub(crate) fn read_patterns(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<NamePattern>> {
    value.read_each(PATTERNS_FIX, |item| {
        let pattern = read_pattern(item)?;
        if pattern.matches_all_by_accident() {
            let message = format!(
                "`{}` matches every name because it matches an empty string",
                escape_for_message(pattern.as_str())
            );
            return Err(item.report_error(
                message,
                "look for an empty alternative or group, or write \"**\" to match every metric",
            ));
        }
        Ok(pattern)
    })
}

/// Like [`read_patterns`], for patterns whose matches are replaced. An empty match, as of `regex ^`, is useful there.
pub(super) fn read_capturing_patterns(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<NamePattern>> {
    value.read_each(PATTERNS_FIX, read_pattern)
}

fn read_pattern(value: &ConfigValue<'_>) -> ConfigCheckResult<NamePattern> {
    if let YamlNode::Bool(flag) = value.node() {
        let fix = if *flag {
            "write \"**\" to match every metric"
        } else {
            "write a pattern such as web.**, or remove it"
        };
        return Err(value.report_error(format!("is the boolean {flag}, but must be a pattern"), fix));
    }

    let pattern = value.parse(|text| {
        NamePattern::parse(text).or_else(|error| invalid_text_error(text, error.reason, error.fix))
    })?;
    if !pattern.is_regex() {
        value.report_mistake(pattern.as_str(), check_glob)?;
    }
    Ok(pattern)
}

/// Rejects Prometheus-style expressions such as `node_.*`. As a glob pattern, it would match none of the intended
/// names.
pub(super) fn reject_regex_like_globs(
    value: &ConfigValue<'_>,
    patterns: &[NamePattern],
) -> ConfigCheckResult<()> {
    for pattern in patterns {
        if !pattern.is_regex()
            && let Some(prefix) = pattern.as_str().strip_suffix("_.*")
            && !prefix.contains('.')
        {
            let prefix = escape_for_message(prefix);
            let message = format!("`{prefix}_.*` is a regular expression");
            return Err(value.report_error(message, format!("write `{prefix}_*`")));
        }
    }
    Ok(())
}

pub(super) fn parse_rename_template(
    text: &str,
    pattern: &NamePattern,
    times: usize,
) -> ConfigParseResult<RenameTemplate> {
    if text.contains(char::is_whitespace) || text.contains(char::is_control) || has_stray_invisible_char(text)
    {
        return invalid_text_error(text, "is not a valid metric name", "use a name without whitespace");
    }
    if text.contains(['*', '\\']) {
        return invalid_text_error(
            text,
            "contains `*` or `\\`",
            "use $1 for the first wildcard or group, $2 for the second",
        );
    }

    RenameTemplate::parse(text, pattern, times)
        .or_else(|error| invalid_text_error(text, error.problem, error.fix))
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    fn rules_yaml(rules: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ rules: {rules} }}\n")
    }

    #[test]
    fn each_pattern_is_a_rule() {
        let mesh =
            Topology::parse(&rules_yaml("[{ keep: [a, b.*] }, { rename: c.**, to: d.$1 }, { drop: '**' }]"))
                .unwrap();

        let rules: Vec<String> = mesh.agents[0].rules.iter().map(ToString::to_string).collect();
        assert_eq!(rules, ["keep a", "keep b.*", "rename c.** to d.$1", "drop **"]);
    }

    #[test]
    fn an_invalid_rule_has_a_remedy() {
        for (rules, error) in [
            (
                "[{ drop: a, keep: b }]",
                "[0].keep: is a second action in one rule; start a new list item with `-`",
            ),
            ("[{ drop: a, to: b }]", "[0].to: cannot be combined with `drop`; remove it, or use `rename`"),
            ("[{ keep: [up, node_.*] }]", "[0].keep: `node_.*` is a regular expression; write `node_*`"),
            (
                "[{ drop: regex debug| }]",
                "[0].drop: `regex debug|` matches every name because it matches an empty string; look for an empty alternative \
                 or group, or write \"**\" to match every metric",
            ),
            (
                "[{ drop: regex (a }]",
                "[0].drop: `regex (a` is not a valid regular expression: unclosed group; see docs/reference/rules.md for the \
                 syntax",
            ),
            (
                "[{ rename: a*, to: '${1:low}' }]",
                "[0].to: `${1:low}` uses the unknown modifier `low`; use lower, upper or nodots",
            ),
            (
                "[{ rename: a, to: b, times: all }]",
                "[0].times: has no effect because a glob pattern matches the whole name; use `rename: regex …`",
            ),
            (
                "[{ clean: a, allow: é }]",
                "[0].allow: `é` contains whitespace or non-ASCII characters; use characters such as '/%'",
            ),
            ("[{ tag: a }]", "[0].with: is missing; list the tags, such as { dc: eu }"),
            ("[{ tag: a, with: { name: b } }]", "[0].with.name: is a reserved tag name; choose another name"),
            (
                "[{ tag: a, with: { dc: e u } }]",
                "[0].with.dc: `e u` is not a valid tag value; remove whitespace, `;` and a leading `~` or `|`",
            ),
            (
                "[{ untag: a, names: __name__ }]",
                "[0].names: `__name__` is the metric name; use `drop` or `rename`",
            ),
            ("[{ rename: a }]", "[0].to: is missing; specify the new name, such as web.$1"),
            (
                "[{ rename: a.*, to: b.$2 }]",
                "[0].to: `b.$2` refers to $2, but `a.*` captures only 1; each `*` and each `**` is one capture group",
            ),
            ("[{ rename: a.*, to: b$ }]", "[0].to: `b$` has a `$` without a number; use $1 to $9"),
            (
                "[{ rename: a.*, to: b.* }]",
                "[0].to: `b.*` contains `*` or `\\`; use $1 for the first wildcard or group, $2 for the second",
            ),
            (
                "[{ rename: a, to: b c }]",
                "[0].to: `b c` is not a valid metric name; use a name without whitespace",
            ),
            (
                "[{ drop: '**' }, { keep: a }]",
                "[1]: is unreachable because the previous rule matches every name; move it up",
            ),
        ] {
            assert_errors(&rules_yaml(rules), &format!("line 3: agents.a.rules{error}"));
        }
    }
}
