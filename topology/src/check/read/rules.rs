//! Reads the `rules` of an agent or a consumer.

use super::section::{Key, Section, Shape};
use super::value::{Checked, Parsed, Value, every, wrong};
use crate::model::{Action, Pattern, Rule};
use crate::names::plain;
use crate::text::has_stray_invisible;
use crate::yaml::Node;

pub(crate) const PATTERNS: Shape = Shape::AnyOf(&[Shape::Scalar, Shape::List(&Shape::Scalar)]);
const KEYS: &[Key] = &[
    Key::new("drop", PATTERNS, "Drop the metrics with these names, such as web.debug.**."),
    Key::new("keep", PATTERNS, "Let these metrics pass. No later rule applies to them."),
    Key::new("rename", PATTERNS, "Give these metrics the name in `to`. Later rules see the new name."),
    Key::new("to", Shape::Scalar, "The new name. $1 to $9 stand for what the stars of `rename` caught."),
];
pub(crate) const RULES: Key =
    Key::new("rules", Shape::List(&Shape::Map(KEYS)), "Rules that drop, keep and rename metrics, in order.");
const FIX: &str = "write { drop: PATTERN }, { keep: PATTERN } or { rename: PATTERN, to: NAME }";
/// `docs/limits.md` has the memory that so many patterns take.
const RULES_MAX: usize = 10_000;

/// Reads the rules of a node. An entry with several patterns gives one rule for each.
pub(crate) fn read(at: &Value<'_>) -> Checked<Vec<Rule>> {
    let items = match at.node() {
        Node::List(list) if list.is_empty() => Vec::new(),
        _ => at.items(&format!("write a list, and in each item {}", &FIX["write ".len()..]))?,
    };
    let entries = every(items.iter().map(entry))?;
    let is_final = |rule: &Rule| rule.pattern.matches_all() && !matches!(rule.action, Action::Rename(_));
    if let Some(never) =
        entries.iter().position(|rules| rules.iter().any(is_final)).and_then(|last| items.get(last + 1))
    {
        return Err(
            never.fault("is never reached, because the rule before it takes every name", "move it up")
        );
    }
    let rules = entries.concat();
    if rules.len() > RULES_MAX {
        return Err(at.fault(format!("has more than {RULES_MAX} patterns"), "join them with `*` or `**`"));
    }
    Ok(rules)
}

fn entry(at: &Value<'_>) -> Checked<Vec<Rule>> {
    let section = Section::open(at, KEYS)?;
    let mut given = ["drop", "keep", "rename"].into_iter().filter_map(|key| Some((key, section.get(key)?)));
    let (key, patterns) = match (given.next(), given.next()) {
        (Some((key, names)), None) => (key, no_expression(names, patterns(names)?)?),
        (None, _) => return Err(at.fault("does nothing", FIX)),
        (Some(_), Some((_, other))) => {
            return Err(other.fault("is a second action in one rule", "begin a new item with `-`"));
        }
    };
    let action = match (key, section.get("to")) {
        ("rename", _) => Action::Rename(section.need("to", "write the new name, such as web.$1", |at| {
            at.parse(|text| new_name(text, &patterns))
        })?),
        (_, Some(to)) => {
            return Err(to.fault(format!("has no effect beside `{key}`"), "remove it, or write `rename`"));
        }
        ("drop", None) => Action::Drop,
        (_, None) => Action::Keep,
    };
    Ok(patterns.into_iter().map(|pattern| Rule { pattern, action: action.clone() }).collect())
}

/// One pattern or a list of them.
pub(crate) fn patterns(at: &Value<'_>) -> Checked<Vec<Pattern>> {
    at.each("write patterns such as [cpu.*, disk.**]", |at| {
        at.parse(|text| Pattern::parse(text).or_else(|error| wrong(text, error.reason, error.fix)))
    })
}

/// Refuses `node_.*`, as Prometheus has it. As a pattern it would match none of the names that it means.
fn no_expression(at: &Value<'_>, patterns: Vec<Pattern>) -> Checked<Vec<Pattern>> {
    let mut starts = patterns.iter().filter_map(|pattern| pattern.as_str().strip_suffix("_.*"));
    let Some(start) = starts.find(|start| !start.contains('.')).map(plain) else { return Ok(patterns) };
    Err(at.fault(format!("`{start}_.*` is a regular expression"), format!("write `{start}_*`")))
}

fn new_name(text: &str, patterns: &[Pattern]) -> Parsed<String> {
    if text.is_empty()
        || text.contains(|char: char| char.is_whitespace() || char.is_control() || char == ';')
        || has_stray_invisible(text)
    {
        return wrong(text, "is no name of a metric", "write a name without blanks and tags");
    }
    if text.contains(['*', '\\']) {
        return wrong(text, "has `*` or `\\`", "write $1 for what the first star caught, $2 for the second");
    }
    for after in text.split('$').skip(1) {
        let Some(number @ 1..) = after.chars().next().and_then(|char| char.to_digit(10)) else {
            return wrong(text, "has a `$` without a number", "write $1 to $9");
        };
        if let Some(short) = patterns.iter().find(|pattern| pattern.stars() < number as usize) {
            let message =
                format!("has ${number}, but `{}` catches only {}", plain(short.as_str()), short.stars());
            return wrong(text, message, "each `*` and each `**` counts as one");
        }
    }
    Ok(text.to_owned())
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
    fn a_wrong_rule_has_a_remedy() {
        for (rules, fault) in [
            ("[{ drop: a, keep: b }]", "[0].keep: is a second action in one rule; begin a new item with `-`"),
            ("[{ drop: a, to: b }]", "[0].to: has no effect beside `drop`; remove it, or write `rename`"),
            ("[{ keep: [up, node_.*] }]", "[0].keep: `node_.*` is a regular expression; write `node_*`"),
            ("[{ rename: a }]", "[0].to: is missing; write the new name, such as web.$1"),
            (
                "[{ rename: a.*, to: b.$2 }]",
                "[0].to: `b.$2` has $2, but `a.*` catches only 1; each `*` and each `**` counts as one",
            ),
            ("[{ rename: a.*, to: b$ }]", "[0].to: `b$` has a `$` without a number; write $1 to $9"),
            (
                "[{ rename: a.*, to: b.* }]",
                "[0].to: `b.*` has `*` or `\\`; write $1 for what the first star caught, $2 for the second",
            ),
            (
                "[{ rename: a, to: b c }]",
                "[0].to: `b c` is no name of a metric; write a name without blanks and tags",
            ),
            (
                "[{ drop: '**' }, { keep: a }]",
                "[1]: is never reached, because the rule before it takes every name; move it up",
            ),
        ] {
            check(&text(rules), &format!("line 3: agents.a.rules{fault}"));
        }
    }
}
