//! Applies a node's `rules` to validated lines, and counts the metrics that each rule matches.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::sync::atomic::{AtomicU64, Ordering};

use line::{Checked, Reason, Refused, Revision};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use topology::exporter_label::TagEdits;
use topology::model::{Action, PatternList, Rule, Ruling, apply_rules, tag_edits};

use crate::ingest::decisions::{Decisions, Found};

/// The maximum number of rules listed in the status. `/metrics` includes all rules.
pub(crate) const RULES_SHOWN: usize = 10;

/// The rules of one node.
#[derive(Debug, Default)]
pub struct Rules {
    rules: Vec<Rule>,
    /// The number of rules that need pattern matching, and their state if there are any.
    matched: usize,
    state: Option<Mutex<State>>,
    /// The effect of the other rules, which tag every metric. Caching it would store a copy of every name.
    edits: TagEdits,
    tagged: AtomicU64,
    unrouted: AtomicU64,
}

#[derive(Debug)]
struct State {
    patterns: PatternList,
    /// Caches the rules that apply to each name, and the new name followed by a space.
    decisions: Decisions,
}

/// A rule that drops or renames, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RuleShown {
    /// Such as `drop web.**`.
    pub(crate) rule: String,
    /// `drop` or `rename`.
    pub(crate) action: String,
    /// The number of metrics matched since startup or the last reload.
    pub(crate) metrics: u64,
}

impl Rules {
    /// Compiles `rules`.
    pub fn new(rules: &[Rule]) -> Self {
        let (matched, edits) = tag_edits(rules);
        let state = || State {
            patterns: PatternList::new(matched.iter().map(|rule| &rule.pattern)),
            decisions: Decisions::default(),
        };
        Self {
            rules: rules.to_vec(),
            matched: matched.len(),
            edits,
            state: (!matched.is_empty()).then(state).map(Mutex::new),
            ..Self::default()
        }
    }

    /// Drops and renames lines in `checked`. Rejects lines that a rename makes invalid, and returns their number.
    pub fn apply(&self, checked: &mut Checked) -> u64 {
        let refused_before = checked.refused_count();
        if let Some(state) = &self.state {
            let state = &mut *state.lock();
            let found = state.look_up(&self.rules, checked.names(), 1);
            let decisions = found.iter().enumerate();
            checked.revise(decisions.filter_map(|(line, decision)| Some((line, self.revision(decision)?))));
        }
        if !self.edits.is_empty() {
            self.count_tagged(checked.count() as u64);
            checked.rename_all(|name, out| self.edits.write(name, out));
        }
        checked.refused_count() - refused_before
    }

    /// Whether any rule depends on the name of a metric.
    pub(crate) fn reads_names(&self) -> bool {
        self.state.is_some()
    }

    /// The changes that the final rules make to every metric. [`Self::rule_on`] leaves them to the caller.
    pub(crate) fn edits(&self) -> &TagEdits {
        &self.edits
    }

    /// Counts `metrics` to which [`Self::edits`] were applied.
    pub(crate) fn count_tagged(&self, metrics: u64) {
        self.tagged.fetch_add(metrics, Ordering::Relaxed);
    }

    /// Applies the rules to the `name` of a series with `metrics` samples.
    pub(crate) fn rule_on<'n>(&self, name: &'n [u8], metrics: u64) -> Ruling<'n> {
        let Some(state) = &self.state else { return Ruling::Passed(name.into()) };
        let state = &mut *state.lock();
        match self.revision(state.look_up(&self.rules, std::iter::once(name), metrics).get(0)) {
            None => Ruling::Passed(name.into()),
            Some(Revision::Named(new)) => Ruling::Passed(new.to_vec().into()),
            Some(_) => Ruling::Dropped,
        }
    }

    /// Returns `None` if the metric is unchanged.
    #[inline]
    fn revision<'d>(&self, (applied, text): (&[usize], &'d [u8])) -> Option<Revision<'d>> {
        match text {
            [name @ .., _] => Some(Revision::Named(name)),
            [] => matches!(self.rules[*applied.last()?].action, Action::Drop).then_some(Revision::Dropped),
        }
    }

    /// Whether a `clean` rule matches the original `name`.
    pub(crate) fn cleans(&self, name: &[u8]) -> bool {
        self.rules.iter().any(|rule| matches!(rule.action, Action::Clean(_)) && rule.takes(name))
    }

    /// Cleans and revalidates lines that were rejected for name bytes that a `clean` rule replaces.
    pub(super) fn clean_refused(&self, checked: &mut Checked, now_seconds: i64) {
        let is_in_path = |byte: &u8| !b" \t;".contains(byte);
        let is_cleaned = |Refused { reason, line }: &mut Refused| {
            let path = &line[..line.iter().take_while(|byte| is_in_path(byte)).count()];
            *reason == Reason::Name && line::field_count(line) == 3 && self.cleans(path)
        };
        for Refused { mut line, .. } in Vec::from_iter(checked.refused.extract_if(.., is_cleaned)) {
            line.iter_mut()
                .take_while(|byte| is_in_path(byte))
                .filter(|byte| !byte.is_ascii_graphic())
                .for_each(|byte| *byte = b'_');
            line::check(&line, now_seconds, checked);
        }
    }

    /// Counts `metrics` that per-link rules dropped for every link.
    pub(super) fn count_unrouted(&self, metrics: u64) {
        self.unrouted.fetch_add(metrics, Ordering::Relaxed);
    }

    /// The rules that drop or rename, with their counts.
    pub(crate) fn shown(&self) -> Vec<RuleShown> {
        let shown = |rule, action: &str, metrics| RuleShown { rule, action: action.to_owned(), metrics };
        let taken = self.state.as_ref().map(|state| state.lock().decisions.metrics()).unwrap_or_default();
        let rules = self.rules.iter().enumerate().filter(|(_, rule)| rule.action != Action::Keep);
        let rules = rules.map(|(number, rule)| {
            let action = if rule.renames() { "rename" } else { "drop" };
            let metrics = if number < self.matched {
                taken.get(&number).copied().unwrap_or(0)
            } else {
                self.tagged.load(Ordering::Relaxed)
            };
            shown(rule.to_string(), action, metrics)
        });
        let unrouted = self.unrouted.load(Ordering::Relaxed);
        rules
            .chain((unrouted > 0).then(|| shown("drop for each link".to_owned(), "drop", unrouted)))
            .collect()
    }

    /// Returns the rules with the most matches, in topology order.
    pub(crate) fn busiest(&self) -> Vec<RuleShown> {
        let mut rules = Vec::from_iter(self.shown().into_iter().enumerate());
        rules.sort_by_key(|(_, rule)| Reverse(rule.metrics));
        rules.truncate(RULES_SHOWN);
        rules.sort_by_key(|(place, _)| *place);
        rules.into_iter().map(|(_, rule)| rule).collect()
    }
}

impl State {
    fn look_up<'n>(
        &mut self,
        rules: &[Rule],
        names: impl Iterator<Item = &'n [u8]> + Clone,
        metrics: u64,
    ) -> Found<'_> {
        self.decisions.look_up(0, names, metrics, |name, text| {
            let (ruling, applied) = apply_rules(rules, name, |from, name| self.patterns.first(from, name));
            if let Ruling::Passed(Cow::Owned(new)) = ruling {
                text.extend(new.iter().chain(b" "));
            }
            applied
        })
    }
}

#[cfg(test)]
mod tests {
    use line::{Reason, check};
    use proptest::prelude::*;
    use topology::Topology;
    use topology::model::try_rules;

    use super::*;

    fn rules(list: &str) -> Rules {
        Rules::new(
            &Topology::parse(&format!("mesh: m\nagents: {{ a: {{ rules: {list} }} }}")).unwrap().agents[0]
                .rules,
        )
    }

    fn applied(rules: &Rules, lines: &str) -> Checked {
        let mut checked = Checked::default();
        check(lines.as_bytes(), 1_700_000_000, &mut checked);
        rules.apply(&mut checked);
        checked
    }

    #[test]
    fn a_status_lists_the_ten_rules_with_the_most_matches() {
        let rules = rules(&format!(
            "[{}]",
            Vec::from_iter((0..50).map(|it| format!("{{ drop: m{it} }}"))).join(", ")
        ));
        applied(&rules, "m40 1\nm30 1\nm40 1\n");
        let counts = Vec::from_iter(rules.busiest().iter().map(|it| it.metrics));
        assert_eq!(counts, [0, 0, 0, 0, 0, 0, 0, 0, 1, 2]);
    }

    #[test]
    fn each_rule_counts_its_metrics_every_time() {
        let rules = rules("[{ keep: a.kept }, { drop: a.* }, { rename: b.**, to: c.$1 }]");
        for _ in 0..3 {
            let checked = applied(&rules, "a.kept 1\na.x 2\nb.y.z;t=1 3\nd 4\na.y 5\n");
            assert_eq!(checked.lines, b"a.kept 1 1700000000\nc.y.z;t=1 3 1700000000\nd 4 1700000000\n");
            assert_eq!((checked.count(), checked.refused_count()), (3, 0));
        }
        let counts: Vec<_> = rules.shown().into_iter().map(|it| (it.rule, it.metrics)).collect();
        assert_eq!(counts, [("drop a.*".to_owned(), 6), ("rename b.** to c.$1".to_owned(), 3)]);
    }

    #[test]
    fn a_line_that_a_rename_makes_invalid_is_rejected() {
        let rules = rules("[{ rename: a*, to: $1$1 }]");
        let checked = applied(&rules, &format!("a 1\na;t=1 1\na{} 1\n", "x".repeat(3000)));
        let reasons: Vec<_> = checked.refused.iter().map(|it| it.reason).collect();
        assert_eq!((checked.count(), &*checked.lines), (0, &b""[..]));
        assert_eq!(reasons, [Reason::Name, Reason::Name, Reason::TooLong]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn no_shortcut_changes_a_result(
            names in prop::collection::vec("[ab][abé.]{0,20}(;t=a)?", 0..300),
            first in prop::sample::select(&["{ drop: '**.a' }", "{ drop: a.a* }", "{ rename: regex é, to: a, times: all }", "{ keep: [ba**, b] }"][..]),
        ) {
            let rules = rules(&format!("[{first}, {{ rename: 'b*.**', to: $2x }}, {{ drop: ax }}, {{ untag: '**', names: t }}, {{ tag: '**', with: {{ u: b }} }}]"));
            let line = |name: &[u8]| [name, b" 1 1700000000\n"].concat();
            let ruled = |name: &String| match try_rules(&rules.rules, name.as_bytes()).0 {
                Ruling::Passed(name) => line(&name),
                Ruling::Dropped => Vec::new(),
            };
            let lines: Vec<u8> = names.iter().flat_map(|name| line(name.as_bytes())).collect();
            for _ in 0..2 {
                let found = applied(&rules, std::str::from_utf8(&lines).unwrap());
                prop_assert_eq!(&found.lines, &names.iter().flat_map(ruled).collect::<Vec<_>>());
                prop_assert_eq!(found.names().flat_map(line).collect::<Vec<_>>(), &found.lines[..]);
            }
        }
    }
}
