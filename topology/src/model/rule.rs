//! Rules that drop, keep, rename and tag metrics by name.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use md5::{Digest as _, Md5};

use super::pattern::strip_tags;
use super::{NamePattern, RenameTemplate};
use crate::exporter_label::{NameWithInternalTags, SeriesNameSpelling, TagEdits};

/// Longer options are abbreviated, because metrics and plans repeat them for each pattern of an entry.
const MAX_SHOWN_OPTION_CHARS: usize = 300;

/// One rule of an agent, a consumer or a link. An entry with several patterns becomes one rule per pattern, and these
/// rules share the memory of their options.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// The names that it applies to.
    pub pattern: NamePattern,
    /// The names to exclude.
    pub unless: Arc<[NamePattern]>,
    /// The action for matching metrics.
    pub action: RuleAction,
    /// Its `merge` setting.
    pub is_merge_intended: bool,
    pub(crate) options_text: Arc<RuleOptionsText>,
}

/// The part of a rule's description that follows the pattern, such as ` to a.$1 unless b`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RuleOptionsText {
    pub(super) full: String,
    /// If it is abbreviated, it ends with a hash of the full text, so that different rules stay distinct.
    shown: String,
}

impl RuleOptionsText {
    fn new(action: &RuleAction, unless: &[NamePattern], is_merge_intended: bool) -> Self {
        let mut full = match action {
            RuleAction::Rename(template) => format!(" to {template}"),
            RuleAction::Clean(allowed_chars) if !allowed_chars.is_empty() => {
                format!(" and allow {allowed_chars}")
            }
            RuleAction::Tag(edits) if edits.new_tags().is_empty() => {
                format!(" names {}", edits.removed_names().join(","))
            }
            RuleAction::Tag(edits) => format!(" with {}", edits.new_tags().join(";")),
            RuleAction::Drop | RuleAction::Keep | RuleAction::Clean(_) | RuleAction::SortTags => {
                String::new()
            }
        };
        if is_merge_intended {
            full.push_str(" and merge");
        }
        for exclusion in unless {
            full.extend([" unless ", exclusion.as_str()]);
        }

        let mut shown: String = full.chars().take(MAX_SHOWN_OPTION_CHARS).collect();
        if shown.len() < full.len() {
            let hash = u128::from_be_bytes(Md5::digest(&full).into());
            shown += &format!("... ({:016x})", hash >> 64);
        }
        Self { full, shown }
    }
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
    Clean(Arc<str>),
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
    pub(crate) fn new(
        pattern: NamePattern,
        action: RuleAction,
        unless: Arc<[NamePattern]>,
        is_merge_intended: bool,
    ) -> Self {
        let options_text = Arc::new(RuleOptionsText::new(&action, &unless, is_merge_intended));
        Self { pattern, unless, action, is_merge_intended, options_text }
    }

    /// Whether both rules come from the same entry in the topology.
    pub(crate) fn is_same_entry(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.options_text, &other.options_text)
    }

    /// The topology key of its action.
    pub(super) fn keyword(&self) -> &'static str {
        match &self.action {
            RuleAction::Drop => "drop",
            RuleAction::Keep => "keep",
            RuleAction::Rename(_) => "rename",
            RuleAction::Clean(_) => "clean",
            RuleAction::SortTags => "sort_tags",
            RuleAction::Tag(edits) if edits.new_tags().is_empty() => "untag",
            RuleAction::Tag(_) => "tag",
        }
    }

    /// Whether it can give two series the same name.
    pub fn can_merge_series(&self) -> bool {
        matches!(self.action, RuleAction::Rename(_) | RuleAction::Clean(_) | RuleAction::Tag(_))
    }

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
    // The rules of one entry share their edits.
    final_edits.dedup_by_key(|labels| labels.as_ptr());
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
        write!(f, "{} {}{}", self.keyword(), self.pattern, self.options_text.shown)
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
            ("untag: '**', names: http.url", "m;http_url=1;httpsurl=2", "m;httpsurl=2"),
            ("untag: '**', names: http_url", "m;http.url=1", "m"),
            ("rename: ['regex (?<x>a)(b)', 'regex (c)(?<x>d)'], to: '${x}$1'", "cd", "dc"),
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

    #[test]
    fn the_patterns_of_an_entry_share_their_options() {
        let parse_rules = |last_name: &str| {
            let names = format!("{}, {last_name}", "n".repeat(5000));
            crate::tests::parse_agent(&format!("rules: [{{ untag: [a, b], names: [{names}] }}]")).rules
        };
        let rules = parse_rules("x");

        let (RuleAction::Tag(first), RuleAction::Tag(second)) = (&rules[0].action, &rules[1].action) else {
            panic!()
        };
        assert!(std::ptr::eq(first.labels(), second.labels()));
        assert!(rules[0].to_string().len() < 2 * MAX_SHOWN_OPTION_CHARS);
        assert_ne!(rules[0].to_string(), parse_rules("y")[0].to_string());
    }

    #[test]
    fn a_rename_finds_its_groups_among_many() {
        let unused_groups = "(x|yz)?".repeat(200);
        let rule = format!(
            r"{{ rename: 'regex ^(q){{0}}(a+){unused_groups}\.((?<last>.)c)+', to: '${{last}}$1-$2-$0' }}"
        );
        assert_eq!(apply_yaml_rules(&rule, "aayzx.bcdc;t=1").0, "d-aa-aayzx.bcdc;t=1");
    }
}
