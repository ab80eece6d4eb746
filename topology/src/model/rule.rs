//! Rules that drop, keep, rename and tag metrics by name.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use super::pattern::strip_tags;
use super::{NamePattern, RenameTemplate};
use crate::exporter_label::{NameWithInternalTags, SeriesNameSpelling, TagEdits};

/// One rule of an agent, a consumer or a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The names that it applies to.
    pub pattern: NamePattern,
    /// The names to exclude.
    pub unless: Arc<[NamePattern]>,
    /// The action for matching metrics.
    pub action: RuleAction,
}

/// The action of a rule. If it changes the name, later rules see the new name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleAction {
    /// Drop the metric.
    Drop,
    /// Keep the metric and skip the remaining rules.
    Keep,
    /// Rename the metric.
    Rename(RenameTemplate),
    /// Sanitize the name like carbon-c-relay, additionally allowing these characters.
    Clean(String),
    /// Sort the tags like carbon.
    SortTags,
    /// Set or remove tags.
    Tag(TagEdits),
}

/// The result of all rules for one name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleOutcome<'n> {
    /// The metric is dropped.
    Dropped,
    /// The metric is forwarded under this name.
    Passed(Cow<'n, [u8]>),
}

impl Rule {
    /// Whether it applies to `name`.
    pub fn applies_to(&self, name: &[u8]) -> bool {
        self.pattern.matches(name) && !self.excludes(name)
    }

    fn excludes(&self, name: &[u8]) -> bool {
        self.unless.iter().any(|pattern| pattern.matches(name))
    }

    /// Whether it can change a name.
    pub fn can_rename(&self) -> bool {
        !matches!(self.action, RuleAction::Drop | RuleAction::Keep)
    }
}

/// Applies `rules` to a name, including its tags. Also returns the indices of the rules that had an effect.
/// `first_match` finds the first matching rule at or after a given index.
pub fn apply_rules<'n>(
    rules: &[Rule],
    name: &'n [u8],
    mut first_match: impl FnMut(usize, &[u8]) -> Option<usize>,
) -> (RuleOutcome<'n>, Vec<usize>) {
    let mut name = Cow::Borrowed(name);
    let mut applied_rules = Vec::new();
    let mut next_index = 0;

    while let Some(index) = first_match(next_index, &name) {
        let rule = &rules[index];
        next_index = index + 1;
        if rule.excludes(&name) {
            continue;
        }

        let new_name = match &rule.action {
            RuleAction::Drop => {
                applied_rules.push(index);
                return (RuleOutcome::Dropped, applied_rules);
            }
            RuleAction::Keep => {
                applied_rules.push(index);
                break;
            }
            RuleAction::Rename(template) => edit_stored_name(
                &name,
                |encoded_name| rule.pattern.matching_view(encoded_name),
                |old_name| template.replace_matches(old_name, &rule.pattern),
            ),
            RuleAction::Clean(allowed_chars) => clean_metric_path(&name, allowed_chars),
            RuleAction::SortTags => {
                edit_stored_name(&name, |_| Some(SeriesNameSpelling::Graphite), sort_tags)
            }
            RuleAction::Tag(edits) => edits.apply(&name),
        };
        if new_name != *name {
            applied_rules.push(index);
            name = new_name.into();
        }
    }

    (RuleOutcome::Passed(name), applied_rules)
}

/// Like [`apply_rules`], but tries the `rules` one by one. For a few names, that is faster than compiling them.
pub fn apply_rules_uncompiled<'n>(rules: &[Rule], name: &'n [u8]) -> (RuleOutcome<'n>, Vec<usize>) {
    apply_rules(rules, name, |min_index, name| {
        (min_index..rules.len()).find(|&index| rules[index].pattern.matches(name))
    })
}

/// Splits off the final `tag` and `untag` rules that apply to every metric, which need no pattern matching. Returns the
/// other rules, and the combined effect of the final ones.
pub fn split_final_tag_edits(rules: &[Rule]) -> (&[Rule], TagEdits) {
    // A metric that matches a `keep` rule skips the final rules.
    let has_keep_rule = rules.iter().any(|rule| rule.action == RuleAction::Keep);

    let mut final_edits = Vec::new();
    for rule in rules.iter().rev() {
        let is_unconditional = rule.pattern.matches_all() && rule.unless.is_empty() && !has_keep_rule;
        match &rule.action {
            RuleAction::Tag(edits) if is_unconditional => final_edits.push(edits.labels()),
            _ => break,
        }
    }

    let other_rules = &rules[..rules.len() - final_edits.len()];
    let combined_edits = TagEdits::new(final_edits.into_iter().rev().flatten().cloned());
    (other_rules, combined_edits)
}

/// Applies `edit` to a stored name. If the name has internal tags, `edit` gets the view that `choose_view` returns.
pub(super) fn edit_stored_name(
    name: &[u8],
    choose_view: impl FnOnce(&NameWithInternalTags<'_>) -> Option<SeriesNameSpelling>,
    edit: impl FnOnce(&[u8]) -> Vec<u8>,
) -> Vec<u8> {
    let Some(encoded_name) = NameWithInternalTags::parse(name) else {
        return edit(name);
    };

    match choose_view(&encoded_name) {
        Some(view) => encoded_name.apply_edit(view, edit),
        None => name.to_vec(),
    }
}

/// Removes empty segments and replaces disallowed bytes with `_`. Like carbon-c-relay, preserves tags and a dot
/// directly before them.
fn clean_metric_path(name: &[u8], allowed_chars: &str) -> Vec<u8> {
    let (path, tags) = name.split_at(strip_tags(name).len());
    let is_allowed = |byte: &u8| {
        byte.is_ascii_alphanumeric() || b".-_:#".contains(byte) || allowed_chars.as_bytes().contains(byte)
    };

    let mut clean_name: Vec<u8> = path
        .iter()
        .skip_while(|&&byte| byte == b'.')
        .map(|byte| if is_allowed(byte) { *byte } else { b'_' })
        .collect();
    clean_name.dedup_by(|byte, previous| *byte == b'.' && *previous == b'.');
    if tags.is_empty() && clean_name.last() == Some(&b'.') {
        clean_name.pop();
    }

    clean_name.extend_from_slice(tags);
    clean_name
}

/// The sort is stable, because the last of duplicate tags wins.
fn sort_tags(name: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = name.split(|&byte| byte == b';').collect();
    let tags = &mut parts[1..];
    tags.sort_by_key(|&tag| tag.split_inclusive(|&byte| byte == b'=').next());
    parts.join(&b';')
}

/// Formats the rule as shown in metrics, status and routes, such as `drop web.**`.
impl fmt::Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pattern = &self.pattern;
        match &self.action {
            RuleAction::Drop => write!(f, "drop {pattern}"),
            RuleAction::Keep => write!(f, "keep {pattern}"),
            RuleAction::Rename(template) => write!(f, "rename {pattern} to {template}"),
            RuleAction::Clean(allowed_chars) if allowed_chars.is_empty() => write!(f, "clean {pattern}"),
            RuleAction::Clean(allowed_chars) => write!(f, "clean {pattern} and allow {allowed_chars}"),
            RuleAction::SortTags => write!(f, "sort_tags {pattern}"),
            RuleAction::Tag(edits) if edits.new_tags().is_empty() => {
                let names: Vec<&str> = edits.labels().iter().map(|(name, _)| &**name).collect();
                write!(f, "untag {pattern} names {}", names.join(","))
            }
            RuleAction::Tag(edits) => write!(f, "tag {pattern} with {}", edits.new_tags().join(";")),
        }?;

        for exclusion in self.unless.iter() {
            write!(f, " unless {exclusion}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;
    use crate::exporter_label::sample::write_series_name;

    fn apply_yaml_rules(rules: &str, name: &str) -> (String, Vec<usize>) {
        let text = format!("mesh: m\nagents: {{ a: {{ rules: [{rules}] }} }}");
        let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"));

        match apply_rules_uncompiled(&mesh.agents[0].rules, name.as_bytes()) {
            (RuleOutcome::Passed(name), applied_rules) => {
                (String::from_utf8(name.into()).unwrap(), applied_rules)
            }
            (RuleOutcome::Dropped, applied_rules) => ("(dropped)".to_owned(), applied_rules),
        }
    }

    #[test]
    fn drop_and_keep_end_the_list_and_rename_continues() {
        let rules =
            "{ rename: old.**, to: web.$1 }, { keep: web.debug.on }, { drop: web.debug.** }, { clean: '**' }";
        for (name, new_name, applied_rules) in [
            ("db.load", "db.load", &[][..]),
            ("old.load", "web.load", &[0]),
            ("old.debug.on", "web.debug.on", &[0, 1]),
            ("old.debug.a.b", "(dropped)", &[0, 2]),
        ] {
            assert_eq!(apply_yaml_rules(rules, name), (new_name.to_owned(), applied_rules.to_vec()));
        }
    }

    #[test]
    fn each_rule_produces_the_expected_name() {
        for (rule, name, new_name) in [
            (
                "rename: srv-*.**.cpu*, to: cpu$30.$2.$1.$1",
                "srv-é.a.cpu.b.cpu7;dc=eu.cpu",
                "cpu70.a.cpu.b.é.é;dc=eu.cpu",
            ),
            ("rename: a.**, to: '${1:upper:nodots}.$0$$'", "a.b.c", "B_C.a.b.c$"),
            ("rename: 'regex [0-9]+', to: N", "a1.b22;c=3", "aN.b22;c=3"),
            ("rename: 'regex [0-9]+', to: '', times: all", "a1.b22;c=3", "a.b;c=3"),
            ("rename: 'regex+tags [0-9]', to: N, times: 3", "a1.b2;c=34", "aN.bN;c=N4"),
            ("rename: 'regex ^', to: eu.", "a", "eu.a"),
            ("rename: 'regex x*', to: '-', times: all", "éa", "-é-a-"),
            (
                r"rename: 'regex ^(?<host>\w+)(-x)?\.(.*)', to: '$3$2;host=${host:lower}'",
                "WEB.load;a=b",
                "load;host=web;a=b",
            ),
            ("drop: 'regex (?i)DEBUG$'", "a.debug;b=c", "(dropped)"),
            ("drop: a.*, unless: [a.x, 'regex y']", "a.y", "a.y"),
            ("drop: a.*, unless: [a.x, 'regex y']", "a.z", "(dropped)"),
            ("clean: '**'", "..df./var..[é]%#:-.", "df._var._____#:-"),
            ("clean: '**', allow: /%", "a/(%).;b=c..(", "a/_%_.;b=c..("),
            (
                "sort_tags: '**'",
                "m;packetboat%verbatim=|1;z=1;a=1;packetboat%bits=|7ff0000000000002",
                "m;packetboat%verbatim=|1;a=1;z=1;packetboat%bits=|7ff0000000000002",
            ),
            ("tag: '**', with: { dc: eu, n: 1 }", "m;a=1;dc=us;dc=ap;z=1", "m;a=1;dc=eu;n=1;z=1"),
            ("tag: '**', with: { dc: eu }, unless: 'regex+tags ;dc='", "m;dc=us", "m;dc=us"),
            ("untag: '**', names: [a, b]", "m;a=1;ab=2;b=3", "m;ab=2"),
            ("sort_tags: '**'", "m;b=2;a=9;b=1;a1=0", "m;a1=0;a=9;b=2;b=1"),
        ] {
            assert_eq!(apply_yaml_rules(&format!("{{ {rule} }}"), name).0, new_name, "{rule}");
        }
    }

    #[test]
    fn rules_see_the_labels_that_were_sent() {
        // A stale marker has one more internal tag.
        let stored_name = |series: &str| {
            let mut parts = series.split(',');
            let metric = parts.next().unwrap();
            let labels: Vec<_> = parts.filter_map(|label| label.split_once('=')).collect();

            let mut name = String::new();
            write_series_name(metric, &labels, &mut name);
            name + ";packetboat%bits=|7ff0000000000002"
        };

        for (rule, sent, expected) in [
            ("rename: '**', to: '$0;dc=eu'", "a/b,http.method=GET", Some("a/b,dc=eu,http.method=GET")),
            ("rename: 'regex+tags $', to: ';z=1'", "up,a=b", Some("up,a=b,z=1")),
            ("rename: 'regex+tags ;command=[^;]*', to: ''", "up,command=a; b,job=x y", Some("up,job=x y")),
            ("rename: 'regex+tags ;name=', to: ';unit='", "up,name=a; b", Some("up,unit=a; b")),
            ("rename: 'regex+tags ;a=', to: ';name='", "up,a=%3B b", Some("up,name=%3B b")),
            ("rename: 'regex+tags ;a=([^;]*)', to: _$1", "up,a=b c", Some("up_b_c")),
            ("rename: 'regex+tags ;.*', to: ''", "up,a=b\nc,d=e", Some("up")),
            ("rename: 'regex+tags ;a=', to: ';b='", "up,a=%3B,c=;", Some("up,b=%3B,c=;")),
            ("rename: 'a/*', to: 'c/$1'", "a/b", Some("c/b")),
            ("drop: 'regex+tags ;name=sshd$'", "up,name=sshd", None),
            ("drop: 'regex+tags packetboat|[|]'", "a.b,name=x", Some("a.b,name=x")),
            ("untag: '**', names: [name, 'a b']", "a.b,a b=1,c=2,name=x", Some("a.b,c=2")),
            // Rules that were written for the name in Graphite keep working.
            ("drop: 'regex+tags ;exported_name=my_disk'", "up,name=my disk", None),
            ("rename: 'a%2F*', to: '$0.x'", "a/b,c=d e", Some("a/b.x,c=d e")),
        ] {
            let actual = apply_yaml_rules(&format!("{{ {rule} }}"), &stored_name(sent)).0;
            assert_eq!(actual, expected.map_or("(dropped)".to_owned(), stored_name), "{rule}");
        }
    }

    #[test]
    fn name_growth_is_bounded() {
        let doubling = "{ rename: '**', to: $1$1 }, { rename: regex ^a, to: aa, times: all }, ".repeat(40);
        assert!((60_000..140_000).contains(&apply_yaml_rules(&doubling, "a").0.len()));
    }
}
