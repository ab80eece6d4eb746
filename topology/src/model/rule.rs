//! Rules that drop, keep and rename metrics by their names.

use std::borrow::Cow;
use std::fmt;

use super::Pattern;
use super::pattern::{Caught, without_tags};

/// One rule of an agent or a consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The names that it applies to.
    pub pattern: Pattern,
    /// Its effect on them.
    pub action: Action,
}

/// The effect of a rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// The metric ends here.
    Drop,
    /// The metric goes on, and no later rule applies.
    Keep,
    /// The metric gets this name, and keeps its tags. `$1` to `$9` stand for what the stars of the pattern caught. Later rules
    /// see the new name.
    Rename(String),
}

/// The result of all rules for one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ruling<'n> {
    /// The metric ends here.
    Dropped,
    /// The metric goes on with this name.
    Passed(Cow<'n, [u8]>),
}

/// Applies `rules` to a name with its tags. `first` finds the first rule that matches a name without tags, from a number on.
/// Each rule that it finds is applied.
pub fn apply_rules<'n>(
    rules: &[Rule],
    name: &'n [u8],
    mut first: impl FnMut(usize, &[u8]) -> Option<usize>,
) -> Ruling<'n> {
    let tags = &name[without_tags(name).len()..];
    let (mut name, mut from) = (Cow::Borrowed(name), 0);
    while from < rules.len()
        && let path = &name[..name.len() - tags.len()]
        && let Some(number) = first(from, path)
    {
        let Rule { pattern, action } = &rules[number];
        match action {
            Action::Drop => return Ruling::Dropped,
            Action::Keep => break,
            Action::Rename(to) => {
                name = filled(to, &name, &pattern.catch(path).unwrap_or_default(), tags).into()
            }
        }
        from = number + 1;
    }
    Ruling::Passed(name)
}

/// Applies `rules` one by one, and also returns those that matched. For a few names, that is faster than to compile them.
pub fn try_rules<'r, 'n>(rules: &'r [Rule], name: &'n [u8]) -> (Ruling<'n>, Vec<&'r Rule>) {
    let mut matched = Vec::new();
    let ruling = apply_rules(rules, name, |from, path| {
        let number = (from..rules.len()).find(|&number| rules[number].pattern.matches(path))?;
        matched.push(&rules[number]);
        Some(number)
    });
    (ruling, matched)
}

/// The new name `to`, with the `caught` parts of the `old` name in their places, and with the `tags`.
fn filled(to: &str, old: &[u8], caught: &Caught, tags: &[u8]) -> Vec<u8> {
    let mut name = Vec::with_capacity(to.len() + old.len());
    let mut parts = to.as_bytes().split(|&byte| byte == b'$');
    name.extend_from_slice(parts.next().unwrap_or_default());
    for (digit, text) in parts.filter_map(<[u8]>::split_first) {
        let part = caught.get(usize::from(digit.wrapping_sub(b'1'))).cloned().unwrap_or_default();
        name.extend_from_slice(&old[part]);
        name.extend_from_slice(text);
    }
    name.extend_from_slice(tags);
    name
}

/// As metrics, status and routes name it, such as `drop web.**`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.action {
            Action::Drop => write!(f, "drop {}", self.pattern),
            Action::Keep => write!(f, "keep {}", self.pattern),
            Action::Rename(to) => write!(f, "rename {} to {to}", self.pattern),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(rules: &[(&str, Action)], name: &str, expected: Option<&str>, expected_rules: &[usize]) {
        let rule = |(pattern, action): &(&str, Action)| Rule {
            pattern: Pattern::parse(pattern).unwrap(),
            action: action.clone(),
        };
        let rules: Vec<_> = rules.iter().map(rule).collect();
        let (ruling, applied) = try_rules(&rules, name.as_bytes());
        assert_eq!(
            ruling,
            expected.map_or(Ruling::Dropped, |name| Ruling::Passed(name.as_bytes().into())),
            "{name}"
        );
        assert!(applied.into_iter().eq(expected_rules.iter().map(|&number| &rules[number])), "{name}");
    }

    fn rename(to: &str) -> Action {
        Action::Rename(to.to_owned())
    }

    #[test]
    fn drop_and_keep_end_the_list_and_rename_goes_on() {
        let rules =
            [("old.**", rename("web.$1")), ("web.debug.on", Action::Keep), ("web.debug.**", Action::Drop)];
        check(&rules, "db.load", Some("db.load"), &[]);
        check(&rules, "old.load", Some("web.load"), &[0]);
        check(&rules, "old.debug.on", Some("web.debug.on"), &[0, 1]);
        check(&rules, "old.debug.a.b", None, &[0, 2]);
    }

    #[test]
    fn a_new_name_has_what_the_stars_caught_and_keeps_the_tags() {
        let rules = [("srv-*.**.cpu*", rename("cpu$30.$2.$1.$1"))];
        check(&rules, "srv-é.a.cpu.b.cpu7;dc=eu.cpu", Some("cpu70.a.cpu.b.é.é;dc=eu.cpu"), &[0]);
    }
}
