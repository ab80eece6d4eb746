//! Range sets of batch or send sequence numbers, used to compare the records of two nodes. No I/O.

use std::collections::BTreeMap;
use std::fmt;

use forwarder::Epoch;
use forwarder::wire::{MAX_SEND_SEQ, SendSeq};
use serde::{Deserialize, Serialize};
use topology::humanize::format_count;

/// Maximum number of ranges per epoch in text output.
const MAX_DISPLAYED_RANGES: usize = 20;

/// Sequence numbers by epoch. Each epoch's ranges are sorted, and neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "RangesByEpoch")]
pub struct SeqRangeSet(RangesByEpoch);

type RangesByEpoch = BTreeMap<String, Vec<(u64, u64)>>;

/// Converts the send sequence numbers reported by another node, discarding invalid entries.
impl From<RangesByEpoch> for SeqRangeSet {
    fn from(mut runs: RangesByEpoch) -> Self {
        runs.retain(|run, _| Epoch::parse(run).is_some());
        for ranges in runs.values_mut() {
            ranges.retain(|(first, last)| first <= last && *last <= MAX_SEND_SEQ);
        }

        runs.into_iter().collect()
    }
}

/// Merges ranges given in any order.
impl FromIterator<(String, Vec<(u64, u64)>)> for SeqRangeSet {
    fn from_iter<T: IntoIterator<Item = (String, Vec<(u64, u64)>)>>(epochs: T) -> Self {
        let mut ranges_by_epoch = RangesByEpoch::new();
        for (epoch, ranges) in epochs {
            if !ranges.is_empty() {
                ranges_by_epoch.entry(epoch).or_default().extend(ranges);
            }
        }

        for ranges in ranges_by_epoch.values_mut() {
            *ranges = merge_ranges(std::mem::take(ranges));
        }
        Self(ranges_by_epoch)
    }
}

impl FromIterator<SendSeq> for SeqRangeSet {
    fn from_iter<T: IntoIterator<Item = SendSeq>>(send_seqs: T) -> Self {
        let mut runs = BTreeMap::<Epoch, Vec<_>>::new();
        for SendSeq { run, number } in send_seqs {
            runs.entry(run).or_default().push((number, number));
        }

        runs.into_iter()
            .map(|(run, ranges)| (run.to_string(), ranges))
            .collect()
    }
}

impl SeqRangeSet {
    /// The inclusive `ranges` of one epoch.
    pub fn from_ranges(epoch: Epoch, ranges: Vec<(u64, u64)>) -> Self {
        [(epoch.to_string(), ranges)].into_iter().collect()
    }

    /// The lowest `count` ranges of each epoch.
    pub fn lowest_ranges_per_epoch(self, count: usize) -> Self {
        self.0
            .into_iter()
            .map(|(epoch, ranges)| (epoch, ranges.into_iter().take(count).collect()))
            .collect()
    }

    /// The highest `count` ranges of each epoch.
    pub fn highest_ranges_per_epoch(self, count: usize) -> Self {
        self.0
            .into_iter()
            .map(|(epoch, ranges)| (epoch, ranges.into_iter().rev().take(count).collect()))
            .collect()
    }

    /// The lowest number of each epoch.
    pub fn lowest_per_epoch(&self) -> impl Iterator<Item = (&str, u64)> {
        self.0.iter().filter_map(|(epoch, ranges)| {
            let &(lowest, _) = ranges.first()?;
            Some((epoch.as_str(), lowest))
        })
    }

    /// The inclusive ranges of `epoch`, in ascending order.
    pub fn ranges(&self, epoch: Epoch) -> &[(u64, u64)] {
        self.0.get(&epoch.to_string()).map_or(&[], Vec::as_slice)
    }

    /// The highest number of `epoch`.
    pub fn highest(&self, epoch: Epoch) -> Option<u64> {
        self.ranges(epoch).last().map(|&(_, last)| last)
    }

    /// Like [`Self::highest`] for send sequence numbers. 0 stands for a heartbeat on another queue, and is ignored.
    pub fn highest_message(&self, run: Epoch) -> Option<u64> {
        self.highest(run).filter(|&number| number > 0)
    }

    /// The length of each range in all epochs.
    pub fn range_lengths(&self) -> impl Iterator<Item = u64> {
        self.0
            .values()
            .flatten()
            .map(|(first, last)| (last - first).saturating_add(1))
    }

    /// The number of ranges in all epochs.
    pub fn range_count(&self) -> usize {
        self.0.values().map(Vec::len).sum()
    }

    /// The numbers that also appear in any of `others`. Only the epochs of this set are examined.
    pub fn intersection_with_any<'a>(&self, others: impl IntoIterator<Item = &'a Self>) -> Self {
        let mut matches = Self::default();
        for other in others {
            matches = matches.union(&self.intersection(other));
        }
        matches
    }

    /// The numbers of the wanted epochs.
    pub fn filter_epochs(&self, is_wanted: impl Fn(&str) -> bool) -> Self {
        Self(
            self.0
                .clone()
                .into_iter()
                .filter(|(epoch, _)| is_wanted(epoch))
                .collect(),
        )
    }

    /// The numbers that are in either set.
    pub fn union(&self, other: &Self) -> Self {
        let mut ranges_by_epoch = self.0.clone();
        for (epoch, other_ranges) in &other.0 {
            let own_ranges = ranges_by_epoch.entry(epoch.clone()).or_default();
            *own_ranges = merge_ranges([&own_ranges[..], other_ranges].concat());
        }
        Self(ranges_by_epoch)
    }

    /// The numbers that are not in `other`.
    pub fn difference(&self, other: &Self) -> Self {
        let mut ranges_by_epoch = RangesByEpoch::new();

        for (epoch, ranges) in &self.0 {
            let other_ranges = other.0.get(epoch).map(Vec::as_slice).unwrap_or_default();
            let remainder = subtract_ranges(ranges, other_ranges);
            if !remainder.is_empty() {
                ranges_by_epoch.insert(epoch.clone(), remainder);
            }
        }

        Self(ranges_by_epoch)
    }

    /// The numbers that are also in `other`.
    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// The numbers that lie between two numbers of an epoch and are not in the set.
    pub fn gaps(&self) -> Self {
        let mut spans = RangesByEpoch::new();
        for (epoch, ranges) in &self.0 {
            if let Some(&(lowest, _)) = ranges.first()
                && let Some(&(_, highest)) = ranges.last()
            {
                spans.insert(epoch.clone(), vec![(lowest, highest)]);
            }
        }

        Self(spans).difference(self)
    }

    /// The number of batches.
    pub fn count(&self) -> u64 {
        self.epochs()
            .map(|(_, ranges)| ranges.count())
            .fold(0, u64::saturating_add)
    }

    /// Whether the set has no numbers.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The numbers of each epoch.
    pub fn epochs(&self) -> impl Iterator<Item = (&String, SeqRangesDisplay<'_>)> {
        self.0.iter().map(|(epoch, ranges)| (epoch, SeqRangesDisplay(ranges)))
    }
}

/// Formats the numbers of an epoch, such as `3, 7-9`.
pub struct SeqRangesDisplay<'a>(&'a [(u64, u64)]);

impl fmt::Display for SeqRangesDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (first, last)) in self.0.iter().take(MAX_DISPLAYED_RANGES).enumerate() {
            let comma = if index == 0 { "" } else { ", " };
            if first == last {
                write!(f, "{comma}{first}")?;
            } else {
                write!(f, "{comma}{first}-{last}")?;
            }
        }

        let omitted_count = self.0.len().saturating_sub(MAX_DISPLAYED_RANGES);
        if omitted_count > 0 {
            write!(
                f,
                ", and {} (--json lists all)",
                format_count(omitted_count as u64, "more range", "more ranges")
            )?;
        }
        Ok(())
    }
}

impl SeqRangesDisplay<'_> {
    /// The number of batches.
    pub fn count(&self) -> u64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }
}

/// Sorts ranges and merges adjacent or overlapping ones.
fn merge_ranges(mut ranges: Vec<(u64, u64)>) -> Vec<(u64, u64)> {
    ranges.sort_unstable();

    ranges.dedup_by(|&mut (first, last), (_, previous_last)| {
        let can_merge = first <= previous_last.saturating_add(1);
        if can_merge {
            *previous_last = last.max(*previous_last);
        }
        can_merge
    });
    ranges
}

/// The parts of `ranges` that none of the `exclusions` covers. Both are sorted.
fn subtract_ranges(ranges: &[(u64, u64)], exclusions: &[(u64, u64)]) -> Vec<(u64, u64)> {
    let mut remainder = Vec::new();
    let mut exclusions = exclusions.iter().copied().peekable();

    for &(mut first, last) in ranges {
        // Skip the exclusions that end before this range.
        while exclusions
            .peek()
            .is_some_and(|&(_, excluded_last)| excluded_last < first)
        {
            exclusions.next();
        }

        while let Some(&(excluded_first, excluded_last)) = exclusions.peek() {
            if excluded_first > last || first > last {
                break;
            }

            if first < excluded_first {
                remainder.push((first, excluded_first - 1));
            }
            first = excluded_last + 1;

            // This exclusion may also overlap the next range.
            if excluded_last > last {
                break;
            }
            exclusions.next();
        }

        if first <= last {
            remainder.push((first, last));
        }
    }

    remainder
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn to_range_set(numbers: &BTreeSet<u64>) -> SeqRangeSet {
        let ranges = merge_ranges(numbers.iter().map(|&number| (number, number)).collect());
        SeqRangeSet(if ranges.is_empty() {
            BTreeMap::new()
        } else {
            [("e".to_owned(), ranges)].into()
        })
    }

    proptest! {
        #[test]
        fn number_sets_agree_with_sets(
            a in prop::collection::btree_set(1..60_u64, 0..60),
            b in prop::collection::btree_set(1..60_u64, 0..60),
        ) {
            let ranges_a = to_range_set(&a);
            let ranges_b = to_range_set(&b);

            prop_assert_eq!(ranges_a.count(), a.len() as u64);
            prop_assert_eq!(ranges_a.difference(&ranges_b), to_range_set(&a.difference(&b).copied().collect()));
            prop_assert_eq!(ranges_a.intersection(&ranges_b), to_range_set(&a.intersection(&b).copied().collect()));

            let span = a.first().copied().unwrap_or(1)..a.last().copied().unwrap_or(1);
            prop_assert_eq!(ranges_a.gaps(), to_range_set(&span.filter(|number| !a.contains(number)).collect()));
        }
    }

    #[test]
    fn send_seqs_of_another_node_are_put_in_order() {
        let run = Epoch([7; 16]);
        let json =
            format!(r#"{{"{run}": [[5, 9], [1, 6], [20, 3], [30, {}]], "other": [[1, 2]]}}"#, u64::MAX);

        assert_eq!(
            serde_json::from_str::<SeqRangeSet>(&json).unwrap(),
            SeqRangeSet::from_ranges(run, vec![(1, 9)])
        );
    }

    #[test]
    fn ranges_are_short() {
        let format_numbers = |numbers: &[u64]| {
            SeqRangesDisplay(&merge_ranges(numbers.iter().map(|&seq| (seq, seq)).collect())).to_string()
        };
        assert_eq!(format_numbers(&[9, 3, 7, 8]), "3, 7-9");

        let even_numbers: Vec<u64> = (0..1021).map(|number| 2 * number).collect();
        let text = format_numbers(&even_numbers);
        assert!(text.ends_with(", 38, and 1,001 more ranges (--json lists all)"), "{text}");
    }
}
