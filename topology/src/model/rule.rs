//! Rules that drop, keep and rename metrics by their names.

use std::borrow::Cow;
use std::fmt;

use super::Pattern;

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

/// Applies `rules` to a name with its tags. `applied` gets the number of each rule that matches.
pub fn apply_rules<'n>(rules: &[Rule], name: &'n [u8], mut applied: impl FnMut(usize)) -> Ruling<'n> {
    let (path, tags) = name.split_at(name.iter().position(|&byte| byte == b';').unwrap_or(name.len()));
    let mut path = Cow::Borrowed(path);
    for (number, Rule { pattern, action }) in rules.iter().enumerate() {
        if !pattern.matches_path(&path) {
            continue;
        }
        applied(number);
        match action {
            Action::Drop => return Ruling::Dropped,
            Action::Keep => break,
            Action::Rename(to) => path = filled(to, &pattern.catch(&path)).into(),
        }
    }
    Ruling::Passed(match path {
        Cow::Borrowed(_) => name.into(),
        Cow::Owned(path) => [&path, tags].concat().into(),
    })
}

/// The new name `to`, with the `caught` texts in their places.
fn filled(to: &str, caught: &[&[u8]]) -> Vec<u8> {
    let mut parts = to.as_bytes().split(|&byte| byte == b'$');
    let mut name = parts.next().unwrap_or_default().to_vec();
    for (digit, text) in parts.filter_map(<[u8]>::split_first) {
        name.extend_from_slice(
            caught.get(usize::from(digit.wrapping_sub(b'1'))).copied().unwrap_or_default(),
        );
        name.extend_from_slice(text);
    }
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
        let (rules, mut applied): (Vec<_>, _) = (rules.iter().map(rule).collect(), Vec::new());
        let ruling = apply_rules(&rules, name.as_bytes(), |number| applied.push(number));
        assert_eq!(
            ruling,
            expected.map_or(Ruling::Dropped, |name| Ruling::Passed(name.as_bytes().into())),
            "{name}"
        );
        assert_eq!(applied, expected_rules, "{name}");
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
