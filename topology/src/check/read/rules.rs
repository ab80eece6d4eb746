//! Reads the `rules` of an agent or a consumer.

use super::fault_list::{Checked, FaultText, every};
use super::links::patterns;
use super::section::Section;
use super::shape::{Key, Shape};
use super::value::Value;
use crate::model::{Action, Pattern, Rule};
use crate::names::plain;
use crate::text::has_stray_invisible;
use crate::yaml::Node;

const PATTERNS: Shape = Shape::AnyOf(&[Shape::Scalar, Shape::List(&Shape::Scalar)]);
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

/// Reads the rules of `node`. An entry with several patterns gives one rule for each.
pub(crate) fn read(node: &Section<'_>) -> Checked<Vec<Rule>> {
    let Some(at) = node.get("rules") else { return Ok(Vec::new()) };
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
    let section = Section::open(at.clone(), KEYS)?;
    let mut given = ["drop", "keep", "rename"].into_iter().filter_map(|key| Some((key, section.get(key)?)));
    let (key, patterns) = match (given.next(), given.next()) {
        (Some((key, names)), None) => {
            (key, patterns(names).and_then(|patterns| no_expression(names, patterns))?)
        }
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

/// Refuses `node_.*`, as Prometheus has it. As a pattern it would match none of the names that it means.
fn no_expression(at: &Value<'_>, patterns: Vec<Pattern>) -> Checked<Vec<Pattern>> {
    let start = |pattern: &Pattern| {
        Some(plain(pattern.as_str().strip_suffix("_.*").filter(|it| !it.contains('.'))?).to_string())
    };
    match patterns.iter().find_map(start) {
        Some(start) => {
            Err(at.fault(format!("`{start}_.*` is a regular expression"), format!("write `{start}_*`")))
        }
        None => Ok(patterns),
    }
}

fn new_name(text: &str, patterns: &[Pattern]) -> Result<String, FaultText> {
    let fault = |message: String, fix: &str| Err(FaultText::new(format!("`{}` {message}", plain(text)), fix));
    if text.is_empty()
        || text.contains(|char: char| char.is_whitespace() || char.is_control() || char == ';')
        || has_stray_invisible(text)
    {
        return fault("is no name of a metric".to_owned(), "write a name without blanks and tags");
    }
    if text.contains(['*', '\\']) {
        return fault(
            "has `*` or `\\`".to_owned(),
            "write $1 for what the first star caught, $2 for the second",
        );
    }
    for after in text.split('$').skip(1) {
        let Some(number @ 1..) = after.chars().next().and_then(|char| char.to_digit(10)) else {
            return fault("has a `$` without a number".to_owned(), "write $1 to $9");
        };
        if let Some(short) = patterns.iter().find(|pattern| pattern.stars() < number as usize) {
            let message =
                format!("has ${number}, but `{}` catches only {}", plain(short.as_str()), short.stars());
            return fault(message, "each `*` and each `**` counts as one");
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
