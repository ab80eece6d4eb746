//! Range sets of batch or send sequence numbers, used to compare the records of two nodes. No I/O.

use std::collections::BTreeMap;
use std::fmt;

use forwarder::Epoch;
use forwarder::humanize::grouped;
use forwarder::wire::{SEND_SEQ_MAX, SendSeq};
use serde::{Deserialize, Serialize};

/// Maximum number of ranges per epoch in text output.
const RANGES_SHOWN: usize = 20;

/// Sequence numbers by epoch. Each epoch's ranges are sorted, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "ByEpoch")]
pub struct NumberSet(ByEpoch);

type ByEpoch = BTreeMap<String, Vec<(u64, u64)>>;

/// Converts the send sequence numbers reported by another node, discarding invalid entries.
impl From<ByEpoch> for NumberSet {
    fn from(mut told: ByEpoch) -> Self {
        told.retain(|run, ranges| {
            ranges.retain(|(first, last)| first <= last && *last <= SEND_SEQ_MAX);
            Epoch::parse(run).is_some()
        });
        told.into_iter().collect()
    }
}

/// Merges ranges given in any order.
impl FromIterator<(String, Vec<(u64, u64)>)> for NumberSet {
    fn from_iter<T: IntoIterator<Item = (String, Vec<(u64, u64)>)>>(epochs: T) -> Self {
        let mut all = ByEpoch::new();
        for (epoch, ranges) in epochs.into_iter().filter(|(_, ranges)| !ranges.is_empty()) {
            all.entry(epoch).or_default().extend(ranges);
        }
        all.values_mut().for_each(|ranges| *ranges = joined(std::mem::take(ranges)));
        Self(all)
    }
}

impl FromIterator<SendSeq> for NumberSet {
    fn from_iter<T: IntoIterator<Item = SendSeq>>(send_seqs: T) -> Self {
        let mut runs = BTreeMap::<Epoch, Vec<_>>::new();
        for SendSeq { run, number } in send_seqs {
            runs.entry(run).or_default().push((number, number));
        }
        runs.into_iter().map(|(run, ranges)| (run.to_string(), ranges)).collect()
    }
}

impl NumberSet {
    /// The inclusive `ranges` of one epoch.
    pub fn of_epoch(epoch: Epoch, ranges: Vec<(u64, u64)>) -> Self {
        [(epoch.to_string(), ranges)].into_iter().collect()
    }

    /// The lowest `count` ranges of each epoch.
    pub fn first(self, count: usize) -> Self {
        self.0.into_iter().map(|(epoch, ranges)| (epoch, ranges.into_iter().take(count).collect())).collect()
    }

    /// The highest `count` ranges of each epoch.
    pub fn last(self, count: usize) -> Self {
        self.0
            .into_iter()
            .map(|(epoch, ranges)| (epoch, ranges.into_iter().rev().take(count).collect()))
            .collect()
    }

    /// The lowest number of each epoch.
    pub fn firsts(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(|(epoch, ranges)| Some((&**epoch, ranges.first()?.0)))
    }

    /// The inclusive ranges of `epoch`, in ascending order.
    pub fn ranges(&self, epoch: Epoch) -> &[(u64, u64)] {
        self.0.get(&epoch.to_string()).map_or(&[], Vec::as_slice)
    }

    /// The highest number of `epoch`.
    pub fn highest(&self, epoch: Epoch) -> Option<u64> {
        self.ranges(epoch).last().map(|&(_, last)| last)
    }

    /// The number of ranges in all epochs.
    pub fn range_count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// The numbers that also appear in any of `others`. Only the epochs of this set are examined.
    pub fn found_in<'a>(&self, others: impl IntoIterator<Item = &'a Self>) -> Self {
        others.into_iter().fold(Self::default(), |found, other| found.union(&self.intersection(other)))
    }

    /// The numbers of the wanted epochs.
    pub fn of_epochs(&self, is_wanted: impl Fn(&str) -> bool) -> Self {
        Self(self.0.clone().into_iter().filter(|(epoch, _)| is_wanted(epoch)).collect())
    }

    /// The numbers that are in either set.
    pub fn union(&self, other: &Self) -> Self {
        let mut all = self.0.clone();
        for (epoch, ranges) in &other.0 {
            let known = all.entry(epoch.clone()).or_default();
            *known = joined([&known[..], ranges].concat());
        }
        Self(all)
    }

    /// The numbers that are not in `other`.
    pub fn difference(&self, other: &Self) -> Self {
        let none = Vec::new();
        let rest = |(epoch, ranges): (&String, &Vec<_>)| {
            let rest = subtract(ranges, other.0.get(epoch).unwrap_or(&none));
            (!rest.is_empty()).then(|| (epoch.clone(), rest))
        };
        Self(self.0.iter().filter_map(rest).collect())
    }

    /// The numbers that are also in `other`.
    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// The numbers that lie between two numbers of an epoch and are not in the set.
    pub fn gaps(&self) -> Self {
        let span = |ranges: &Vec<(u64, u64)>| Some((ranges.first()?.0, ranges.last()?.1));
        let spans = self.0.iter().filter_map(|(epoch, ranges)| Some((epoch.clone(), vec![span(ranges)?])));
        Self(spans.collect()).difference(self)
    }

    /// The numbers below the minimum of the same epoch in `other`.
    pub fn before(&self, other: &Self) -> Self {
        let from_first = |(epoch, ranges): (&String, &Vec<(u64, u64)>)| {
            Some((epoch.clone(), vec![(ranges.first()?.0, u64::MAX - 1)]))
        };
        self.difference(&Self(other.0.iter().filter_map(from_first).collect()))
    }

    /// The number of batches.
    pub fn count(&self) -> u64 {
        self.epochs().map(|(_, ranges)| ranges.count()).fold(0, u64::saturating_add)
    }

    /// Whether the set has no numbers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The numbers of each epoch.
    pub fn epochs(&self) -> impl Iterator<Item = (&String, Ranges<'_>)> {
        self.0.iter().map(|(epoch, ranges)| (epoch, Ranges(ranges)))
    }
}

/// Formats the numbers of an epoch, such as `3, 7-9`.
pub struct Ranges<'a>(&'a [(u64, u64)]);

impl fmt::Display for Ranges<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (place, (first, last)) in self.0.iter().take(RANGES_SHOWN).enumerate() {
            let comma = if place == 0 { "" } else { ", " };
            if first == last { write!(f, "{comma}{first}")? } else { write!(f, "{comma}{first}-{last}")? }
        }
        match self.0.len().saturating_sub(RANGES_SHOWN) {
            0 => Ok(()),
            more => write!(f, ", and {} more ranges (--json lists all)", grouped(more as u64)),
        }
    }
}

impl Ranges<'_> {
    /// The number of batches.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }
}

/// Sorts ranges and merges adjacent or overlapping ones.
fn joined(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    ranges.sort_unstable();
    ranges.dedup_by(|next, range| {
        let touches = next.0 <= range.1.saturating_add(1);
        range.1 = if touches { range.1.max(next.1) } else { range.1 };
        touches
    });
    ranges
}

/// The parts of `ranges` that no range of `other` covers. Both are sorted.
fn subtract(ranges: &[(u64, u64)], other: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let (mut rest, mut other) = (Vec::new(), other.iter().peekable());
    for &(mut first, last) in ranges {
        while other.next_if(|taken| taken.1 < first).is_some() {}
        while let Some(taken) = other.peek().filter(|taken| taken.0 <= last && first <= last) {
            if first < taken.0 {
                rest.push((first, taken.0 - 1));
            }
            first = taken.1 + 1;
            if taken.1 > last {
                break;
            }
            other.next();
        }
        if first <= last {
            rest.push((first, last));
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn set(numbers: &BTreeSet<u64>) -> NumberSet {
        let ranges = joined(numbers.iter().map(|&number| (number, number)).collect());
        NumberSet(if ranges.is_empty() { BTreeMap::new() } else { [("e".to_owned(), ranges)].into() })
    }

    proptest! {
        #[test]
        fn number_sets_agree_with_sets(
            one in prop::collection::btree_set(1..60_u64, 0..60), other in prop::collection::btree_set(1..60_u64, 0..60),
        ) {
            let (first, second) = (set(&one), set(&other));
            prop_assert_eq!(first.count(), one.len() as u64);
            prop_assert_eq!(first.difference(&second), set(&one.difference(&other).copied().collect()));
            prop_assert_eq!(first.intersection(&second), set(&one.intersection(&other).copied().collect()));
            let between = one.first().copied().unwrap_or(1)..one.last().copied().unwrap_or(1);
            prop_assert_eq!(first.gaps(), set(&between.filter(|number| !one.contains(number)).collect()));
        }
    }

    #[test]
    fn send_seqs_of_another_node_are_put_in_order() {
        let run = Epoch([7; 16]);
        let told =
            format!(r#"{{"{run}": [[5, 9], [1, 6], [20, 3], [30, {}]], "other": [[1, 2]]}}"#, u64::MAX);
        assert_eq!(serde_json::from_str::<NumberSet>(&told).unwrap(), NumberSet::of_epoch(run, vec![(1, 9)]));
    }

    #[test]
    fn ranges_are_short() {
        let shown =
            |numbers: &[u64]| Ranges(&joined(numbers.iter().map(|&at| (at, at)).collect())).to_string();
        assert_eq!(shown(&[9, 3, 7, 8]), "3, 7-9");
        let many: Vec<u64> = (0..1021).map(|number| 2 * number).collect();
        assert!(shown(&many).ends_with(", 38, and 1,001 more ranges (--json lists all)"), "{}", shown(&many));
    }
}
