//! Applies the `rules` of a node to checked lines, and counts what each rule takes.
//!
//! The same names come again and again, and most of them match no rule. So a table remembers a fingerprint of each name that
//! passes untouched. For such a name the rules cost one look into the table, however many they are.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::{Deserialize, Serialize};
use topology::model::{Action, Rule, Ruling, apply_rules};

use crate::line::{Checked, LINE_BYTES_MAX, Reason};

/// The table has two places for each of this many numbers. It takes 4 MiB.
const PAIRS: usize = 1 << 18;
/// A byte in each place of a word.
const EACH: u64 = 0x0101_0101_0101_0101;

/// The rules of one node.
#[derive(Debug, Default)]
pub struct Rules {
    rules: Vec<Rule>,
    /// By rule, the metrics that it has dropped or renamed.
    taken: Vec<AtomicU64>,
    /// Fingerprints of 64 bits. Empty without rules.
    untouched: Vec<[AtomicU64; 2]>,
    /// Random, so that no sender can choose a name with the fingerprint of another one.
    key: [u64; 2],
}

/// A rule that drops or renames, in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RuleShown {
    /// Such as `drop web.**`.
    pub(crate) rule: String,
    /// `drop` or `rename`.
    pub(crate) action: String,
    /// The metrics that it has taken since the start or the last reload.
    pub(crate) metrics: u64,
}

impl Rules {
    pub(crate) fn new(rules: &[Rule]) -> Self {
        let pairs = if rules.is_empty() { 0 } else { PAIRS };
        Self {
            rules: rules.to_vec(),
            taken: rules.iter().map(|_| AtomicU64::default()).collect(),
            untouched: (0..pairs).map(|_| Default::default()).collect(),
            key: [0, 1].map(|word| RandomState::new().hash_one(word) | 1),
        }
    }

    /// Drops and renames the lines of `checked`. A line that is no metric with its new name is refused.
    pub(crate) fn apply(&self, checked: &mut Checked) {
        if self.rules.is_empty() {
            return;
        }
        let lines = std::mem::take(&mut checked.lines);
        // The lines before `copied` are in `checked` again.
        let (mut at, mut copied) = (0, 0);
        while at < lines.len() {
            let (name_bytes, fingerprint) = self.fingerprint(&lines[at..]);
            let end = at + name_bytes + through_line_end(&lines[at + name_bytes..]);
            if !self.is_untouched(fingerprint) {
                let (name, rest) = lines[at..end].split_at(name_bytes);
                match self.rule_on(name, fingerprint) {
                    Ruling::Passed(new) if *new == *name => {}
                    ruling => {
                        checked.lines.extend_from_slice(&lines[copied..at]);
                        copied = end;
                        follow(&ruling, (name, rest), checked);
                    }
                }
            }
            at = end;
        }
        if copied == 0 {
            checked.lines = lines;
        } else {
            checked.lines.extend_from_slice(&lines[copied..]);
        }
    }

    /// The rules that drop or rename, with their counts.
    pub(crate) fn shown(&self) -> Vec<RuleShown> {
        let shown = |(rule, taken): (&Rule, &AtomicU64)| {
            let action = match rule.action {
                Action::Drop => "drop",
                Action::Rename(_) => "rename",
                Action::Keep => return None,
            };
            Some(RuleShown {
                rule: rule.to_string(),
                action: action.to_owned(),
                metrics: taken.load(Ordering::Relaxed),
            })
        };
        self.rules.iter().zip(&self.taken).filter_map(shown).collect()
    }

    #[inline(never)]
    fn rule_on<'n>(&self, name: &'n [u8], fingerprint: u64) -> Ruling<'n> {
        let mut is_touched = false;
        let ruling = apply_rules(&self.rules, name, |number| {
            if self.rules[number].action != Action::Keep {
                self.taken[number].fetch_add(1, Ordering::Relaxed);
                is_touched = true;
            }
        });
        if !is_touched {
            let [newer, older] = self.places(fingerprint);
            older.store(newer.swap(fingerprint, Ordering::Relaxed), Ordering::Relaxed);
        }
        ruling
    }

    fn is_untouched(&self, fingerprint: u64) -> bool {
        self.places(fingerprint).iter().any(|place| place.load(Ordering::Relaxed) == fingerprint)
    }

    fn places(&self, fingerprint: u64) -> &[AtomicU64; 2] {
        &self.untouched[usize::try_from(fingerprint >> (u64::BITS - PAIRS.ilog2())).unwrap_or_default()]
    }

    /// The length of the name at the start of `lines`, and its fingerprint. That is never 0, which stands for an empty place.
    fn fingerprint(&self, lines: &[u8]) -> (usize, u64) {
        let [mut hash, factor] = self.key;
        let mut mix = |word: u64| {
            let product = u128::from(hash ^ word) * u128::from(factor);
            #[expect(clippy::cast_possible_truncation, reason = "it folds both halves")]
            let folded = product as u64 ^ (product >> 64) as u64;
            hash = folded;
            hash | 1
        };
        let mut at = 0;
        loop {
            let word = word_at(lines, at, b' ');
            match first(word, b' ') {
                // The blank belongs to the last word, so that no name looks like the beginning of another one.
                Some(place) => return (at + place, mix(word << (56 - 8 * place))),
                None => mix(word),
            };
            at += 8;
        }
    }
}

/// Adds a line to `checked` as the `ruling` says.
fn follow(ruling: &Ruling<'_>, (name, rest): (&[u8], &[u8]), checked: &mut Checked) {
    let reason = match ruling {
        Ruling::Dropped => None,
        Ruling::Passed(new) if matches!(new.first(), None | Some(b';')) => Some(Reason::Name),
        Ruling::Passed(new) if new.len() + rest.len() > LINE_BYTES_MAX + 1 => Some(Reason::TooLong),
        Ruling::Passed(new) => return checked.lines.extend(new.iter().chain(rest)),
    };
    checked.count -= 1;
    reason.into_iter().for_each(|reason| checked.refuse(reason, [name, rest].concat().trim_ascii_end()));
}

/// The bytes up to and with the first LF. The value and the time of a line are too short for a call of `memchr`.
fn through_line_end(text: &[u8]) -> usize {
    let mut at = 0;
    loop {
        if let Some(place) = first(word_at(text, at, b'\n'), b'\n') {
            return text.len().min(at + place + 1);
        }
        at += 8;
    }
}

/// The eight bytes from `at` on. `filler` stands for those behind the end.
fn word_at(text: &[u8], at: usize, filler: u8) -> u64 {
    let rest = &text[at..];
    u64::from_le_bytes(
        rest.first_chunk()
            .copied()
            .unwrap_or_else(|| std::array::from_fn(|place| rest.get(place).copied().unwrap_or(filler))),
    )
}

/// The place of the first `byte` in a word.
fn first(word: u64, byte: u8) -> Option<usize> {
    let zeros = word ^ (EACH * u64::from(byte));
    // A borrow may spoil the bytes above the first zero, but never that one.
    let found = zeros.wrapping_sub(EACH) & !zeros & (EACH * 0x80);
    (found != 0).then(|| (found.trailing_zeros() / 8) as usize)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use topology::Topology;

    use super::*;
    use crate::line::check;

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
    fn each_rule_counts_its_metrics_every_time() {
        let rules = rules("[{ keep: a.kept }, { drop: a.* }, { rename: b.**, to: c.$1 }]");
        for _ in 0..3 {
            let checked = applied(&rules, "a.kept 1\na.x 2\nb.y.z;t=1 3\nd 4\na.y 5\n");
            assert_eq!(checked.lines, b"a.kept 1 1700000000\nc.y.z;t=1 3 1700000000\nd 4 1700000000\n");
            assert_eq!((checked.count, checked.refused_count()), (3, 0));
        }
        let counts: Vec<_> = rules.shown().into_iter().map(|it| (it.rule, it.metrics)).collect();
        assert_eq!(counts, [("drop a.*".to_owned(), 6), ("rename b.** to c.$1".to_owned(), 3)]);
    }

    #[test]
    fn a_line_that_its_new_name_breaks_is_refused() {
        let rules = rules("[{ rename: a*, to: $1$1 }]");
        let checked = applied(&rules, &format!("a 1\na;t=1 1\na{} 1\n", "x".repeat(3000)));
        let reasons: Vec<_> = checked.refused.iter().map(|it| it.reason).collect();
        assert_eq!((checked.count, &*checked.lines), (0, &b""[..]));
        assert_eq!(reasons, [Reason::Name, Reason::Name, Reason::TooLong]);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn the_table_changes_no_result(names in prop::collection::vec("[ab][abé.]{0,20}", 0..300)) {
            let rules = rules("[{ drop: '**.a' }, { rename: 'b*.**', to: $2x }]");
            let line = |name: &[u8]| [name, b" 1 1700000000\n"].concat();
            let ruled = |name: &String| match apply_rules(&rules.rules, name.as_bytes(), drop) {
                Ruling::Passed(name) => line(&name),
                Ruling::Dropped => Vec::new(),
            };
            let lines: Vec<u8> = names.iter().flat_map(|name| line(name.as_bytes())).collect();
            for _ in 0..2 {
                let found = applied(&rules, std::str::from_utf8(&lines).unwrap()).lines;
                prop_assert_eq!(found, names.iter().flat_map(ruled).collect::<Vec<_>>());
            }
        }
    }
}
