//! Parses the `rules` of an agent, a consumer or a link.

use std::sync::Arc;

use super::section::{Key, Section, Shape, TEXTS};
use super::value::{Checked, Parsed, Value, every, wrong};
use crate::exporter_label::TagEdits;
use crate::exporter_label::sample::is_classic;
use crate::model::{Action, NewName, Pattern, Rule, tag_edits};
use crate::names::plain;
use crate::text::{has_stray_invisible, is_invisible};
use crate::yaml::Node;

pub(crate) const PATTERNS: Shape = Shape::AnyOf(&[Shape::Scalar, Shape::List(&Shape::Scalar)]);

const KEYS: &[Key] = &[
    Key::new(
        "drop",
        PATTERNS,
        "Drop the metrics with these names, such as web.debug.** or regex ^web[0-9]+.",
    ),
    Key::new("keep", PATTERNS, "Keep matching metrics and skip the remaining rules."),
    Key::new(
        "rename",
        PATTERNS,
        "Rename matching metrics as specified by `to`. Later rules see the new name.",
    ),
    Key::new(
        "to",
        Shape::Scalar,
        "The new name. $1 to $9 refer to the wildcards or capture groups in `rename`.",
    ),
    Key::new(
        "times",
        Shape::AnyOf(&[Shape::Count(TIMES_MAX), Shape::Choice(&ALL)]),
        "The number of regex matches that `rename` replaces. Default: 1.",
    ),
    Key::new(
        "clean",
        PATTERNS,
        "Sanitize matching names like carbon-c-relay: remove empty segments and replace special characters with _.",
    ),
    Key::new("allow", Shape::Text, "Additional characters that `clean` allows, like -c in carbon-c-relay."),
    Key::new(
        "sort_tags",
        PATTERNS,
        "Sort the tags of these metrics, so that tag order does not affect sharding.",
    ),
    Key::new("tag", PATTERNS, "Set the tags in `with` on matching metrics, replacing the sender's values."),
    Key::new("with", Shape::Names(&Shape::Scalar), "The tags that `tag` sets, such as { dc: eu }."),
    Key::new("untag", PATTERNS, "Remove the tags in `names` from matching metrics."),
    Key::new("names", TEXTS, "The tags that `untag` removes."),
    Key::new("unless", PATTERNS, "The rule does not apply to these names."),
];

const ACTIONS: [&str; 7] = ["drop", "keep", "rename", "clean", "sort_tags", "tag", "untag"];

/// Keys that apply to only one action.
const OPTIONS: [(&str, &str); 5] =
    [("to", "rename"), ("times", "rename"), ("allow", "clean"), ("with", "tag"), ("names", "untag")];

const ALL: [(&str, usize); 1] = [("all", usize::MAX)];
/// The maximum line length in bytes, which bounds the number of matches.
const TIMES_MAX: usize = 4096;

pub(crate) const RULES: Key = Key::new(
    "rules",
    Shape::List(&Shape::Map(KEYS)),
    "Rules that drop, keep, rename and tag metrics, in order.",
);

const RULE_FORMS: &str = "{ drop: PATTERN }, { keep: PATTERN } or { rename: PATTERN, to: NAME }";

/// Half of the longest line.
const TAGS_BYTES_MAX: usize = 2048;
const TAGS_FIX: &str = "list the tags, such as { dc: eu }";
const NAMES_FIX: &str = "list the tag names, such as [pod]";

/// `docs/limits.md` lists the memory usage at this limit.
const RULES_MAX: usize = 10_000;

/// Parses a list of rules. An entry with several patterns expands to one rule per pattern.
pub(crate) fn read(value: &Value<'_>) -> Checked<Vec<Rule>> {
    let items = match value.node() {
        Node::List(list) if list.is_empty() => Vec::new(),
        _ => value.items(&format!("use a list in which each item is {RULE_FORMS}"))?,
    };
    let entries = every(items.iter().map(entry))?;

    let is_final = |rule: &Rule| rule.pattern.matches_all() && rule.unless.is_empty() && !rule.renames();
    if let Some(final_index) = entries.iter().position(|rules| rules.iter().any(is_final))
        && let Some(next_item) = items.get(final_index + 1)
    {
        let message = "is unreachable because the previous rule matches every name";
        return Err(next_item.fault(message, "move it up"));
    }

    let rules = entries.concat();
    if rules.len() > RULES_MAX {
        return Err(
            value.fault(format!("has more than {RULES_MAX} patterns"), "combine them with `*` or `**`")
        );
    }

    let (_, common_edits) = tag_edits(&rules);
    let added_tag_bytes = common_edits.of(b"").len();
    if added_tag_bytes > TAGS_BYTES_MAX {
        let message = format!("adds more than {TAGS_BYTES_MAX} bytes of tags to every metric");
        return Err(value.fault(message, "shorten them"));
    }

    Ok(rules)
}

fn entry(value: &Value<'_>) -> Checked<Vec<Rule>> {
    let section = Section::open(value, KEYS)?;

    let mut actions = ACTIONS.into_iter().filter_map(|key| Some((key, section.get(key)?)));
    let Some((action_key, action_value)) = actions.next() else {
        return Err(value.fault("has no action", format!("write {RULE_FORMS}")));
    };
    if let Some((_, second_action)) = actions.next() {
        return Err(second_action.fault("is a second action in one rule", "start a new list item with `-`"));
    }

    let action_patterns = patterns(action_value)?;
    no_expression(action_value, &action_patterns)?;

    for (option_key, required_action) in OPTIONS {
        if required_action != action_key
            && let Some(option) = section.get(option_key)
        {
            let message = format!("cannot be combined with `{action_key}`");
            return Err(option.fault(message, format!("remove it, or use `{required_action}`")));
        }
    }

    let unless: Arc<[Pattern]> = section.value("unless", patterns).unwrap_or_default().into();
    let mut rules = Vec::new();
    for pattern in action_patterns {
        let action = action(&section, action_key, &pattern)?;
        rules.push(Rule { action, pattern, unless: Arc::clone(&unless) });
    }
    Ok(rules)
}

fn action(section: &Section<'_>, key: &str, pattern: &Pattern) -> Checked<Action> {
    match key {
        "drop" => Ok(Action::Drop),
        "keep" => Ok(Action::Keep),
        "clean" => {
            let allowed_characters = section.read("allow", |value| value.parse(signs))?;
            Ok(Action::Clean(allowed_characters.unwrap_or_default()))
        }
        "sort_tags" => Ok(Action::SortTags),
        "tag" => section.need("with", TAGS_FIX, new_tags).map(Action::Tag),
        "untag" => section.need("names", NAMES_FIX, removed_tags).map(Action::Tag),
        _ => read_rename_options(section, pattern).map(Action::Rename),
    }
}

/// Parses the `to` and `times` of a `rename` rule.
fn read_rename_options(section: &Section<'_>, pattern: &Pattern) -> Checked<NewName> {
    let times = section.read("times", |value| read_replacement_count(value, pattern))?.unwrap_or(1);

    section.need("to", "specify the new name, such as web.$1", |value| {
        // A regular expression may replace its matches with nothing.
        let is_empty = matches!(value.node(), Node::Text(text) if text.is_empty());
        if is_empty && pattern.is_expression() {
            return value.checked(new_name("", pattern, times));
        }

        value.parse(|text| new_name(text, pattern, times))
    })
}

fn read_replacement_count(value: &Value<'_>, pattern: &Pattern) -> Checked<usize> {
    if !pattern.is_expression() {
        let message = "has no effect because a glob pattern matches the whole name";
        return Err(value.fault(message, "use `rename: regex …`"));
    }

    match value.node() {
        Node::Number(_) => value.count(TIMES_MAX),
        _ => value.choice(&ALL),
    }
}

fn new_tags(value: &Value<'_>) -> Checked<TagEdits> {
    let entries = value.map(TAGS_FIX)?;
    let tags = every(entries.iter().map(|(name, tag)| read_tag(name, tag)))?;

    let edits = TagEdits::new(tags);
    if edits.is_empty() {
        return Err(value.fault("is empty", TAGS_FIX));
    }
    Ok(edits)
}

/// Accepts only tags that Graphite and every Prometheus version store unchanged.
fn read_tag(name: &str, value: &Value<'_>) -> Checked<(String, String)> {
    if name.is_empty() || !is_classic(name.as_bytes(), b"_") {
        let fix = "use letters, digits and `_`, and start with a letter";
        return Err(value.fault("is not a valid tag name", fix));
    }
    if name == "__name__" || name.trim_start_matches("exported_") == "name" {
        return Err(value.fault("is a reserved tag name", "choose another name"));
    }

    Ok((name.to_owned(), value.parse(tag_value)?))
}

fn tag_value(text: &str) -> Parsed<String> {
    if text.starts_with(['~', '|']) || text.contains([';', ' ']) || text.contains(is_invisible) {
        return wrong(text, "is not a valid tag value", "remove whitespace, `;` and a leading `~` or `|`");
    }
    Ok(text.to_owned())
}

fn removed_tags(value: &Value<'_>) -> Checked<TagEdits> {
    let names = value.each(NAMES_FIX, |item| item.parse(parse_removed_tag_name))?;

    // An empty value removes the tag.
    let tags: Vec<_> = names.into_iter().map(|name| (name, String::new())).collect();
    Ok(TagEdits::new(tags))
}

fn parse_removed_tag_name(text: &str) -> Parsed<String> {
    if text == "__name__" {
        return wrong(text, "is the metric name", "use `drop` or `rename`");
    }
    if text.contains(['*', ',']) {
        return wrong(text, "is not a single tag name", NAMES_FIX);
    }
    Ok(text.to_owned())
}

fn signs(text: &str) -> Parsed<String> {
    if text.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(text.to_owned());
    }
    wrong(text, "contains whitespace or non-ASCII characters", "use characters such as '/%'")
}

/// One pattern or a list of them.
pub(crate) fn patterns(value: &Value<'_>) -> Checked<Vec<Pattern>> {
    value.each("use patterns such as [cpu.*, disk.**]", read_pattern)
}

fn read_pattern(value: &Value<'_>) -> Checked<Pattern> {
    if let Node::Flag(flag) = value.node() {
        let fix = if *flag {
            "write \"**\" to match every metric"
        } else {
            "write a pattern such as web.**, or remove it"
        };
        return Err(value.fault(format!("is the boolean {flag}, but must be a pattern"), fix));
    }

    value.parse(|text| Pattern::parse(text).or_else(|error| wrong(text, error.reason, error.fix)))
}

/// Rejects Prometheus-style expressions such as `node_.*`. As a glob pattern, it would match none of the intended
/// names.
fn no_expression(value: &Value<'_>, patterns: &[Pattern]) -> Checked<()> {
    for pattern in patterns {
        if !pattern.is_expression()
            && let Some(prefix) = pattern.as_str().strip_suffix("_.*")
            && !prefix.contains('.')
        {
            let prefix = plain(prefix);
            let message = format!("`{prefix}_.*` is a regular expression");
            return Err(value.fault(message, format!("write `{prefix}_*`")));
        }
    }
    Ok(())
}

fn new_name(text: &str, pattern: &Pattern, times: usize) -> Parsed<NewName> {
    if text.contains(char::is_whitespace) || text.contains(char::is_control) || has_stray_invisible(text) {
        return wrong(text, "is not a valid metric name", "use a name without whitespace");
    }
    if text.contains(['*', '\\']) {
        return wrong(
            text,
            "contains `*` or `\\`",
            "use $1 for the first wildcard or group, $2 for the second",
        );
    }

    NewName::parse(text, pattern, times).or_else(|(problem, fix)| wrong(text, problem, fix))
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    fn text(rules: &str) -> String {
        format!("mesh: m\nagents:\n  a: {{ rules: {rules} }}\n")
    }

    #[test]
    fn each_pattern_is_a_rule() {
        let mesh = Topology::parse(&text("[{ keep: [a, b.*] }, { rename: c.**, to: d.$1 }, { drop: '**' }]"))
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
                "[{ drop: regex (a }]",
                "[0].drop: `regex (a` is not a valid regular expression: unclosed group; see docs/rules.md for the \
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
            check(&text(rules), &format!("line 3: agents.a.rules{error}"));
        }
    }
}
