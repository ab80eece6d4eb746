//! Counts series per client or per prefix in bounded memory, and finds the name prefix under which cardinality is
//! growing. Does no I/O.

use std::cmp::Reverse;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};

/// The maximum number of tallies. At the limit, the half with the fewest series is evicted.
const TALLIES_MAX: usize = 8192;
const SHOWN_MAX: usize = 10;
/// A tally starts sampling new names at this many new series. Rejected names are always sampled.
const EXAMPLES_FROM: u32 = 500;
const EXAMPLES_MAX: usize = 7;
/// Names and examples are truncated to this length.
const NAME_BYTES_MAX: usize = 100;

/// Tallies by name.
#[derive(Debug, Default)]
pub(super) struct Tallies(HashMap<Vec<u8>, Tally, foldhash::fast::RandomState>);

/// The counts for one client or prefix. Each pair holds the current day or period, then the previous one.
#[derive(Debug, Default)]
pub(super) struct Tally {
    series: [u32; 2],
    new_series: [u32; 2],
    refused_metrics: [u32; 2],
    /// A uniform random sample of the `offered` names.
    examples: Vec<Box<[u8]>>,
    offered: u64,
}

/// A client or a prefix in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct TallyShown {
    pub(crate) name: String,
    /// Today's or yesterday's series count, whichever is larger.
    pub(crate) series: u32,
    /// Covers the last five to ten minutes.
    pub(crate) new_series: u32,
    pub(crate) refused_metrics: u32,
    /// The longest prefix that most new names share. Set only if there are many new names.
    pub(crate) growing: Option<String>,
}

impl Tallies {
    pub(super) fn of(&mut self, name: &[u8]) -> &mut Tally {
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        if self.0.len() >= TALLIES_MAX && !self.0.contains_key(name) {
            let mut sizes = Vec::from_iter(self.0.values().map(Tally::series));
            let (_, &mut median, _) = sizes.select_nth_unstable(TALLIES_MAX / 2);
            self.0.retain(|_, tally| tally.series() > median);
        }
        self.0.entry_ref(name).or_default()
    }

    pub(super) fn next_period(&mut self) {
        for tally in self.0.values_mut() {
            tally.new_series = [0, tally.new_series[0]];
            tally.refused_metrics = [0, tally.refused_metrics[0]];
            // Keep the previous period's examples. Resetting the count lets new examples replace them quickly.
            tally.offered = 0;
            if tally.growth() == (0, 0) {
                tally.examples = Vec::new();
            }
        }
    }

    pub(super) fn forget_refusals(&mut self) {
        self.0.values_mut().for_each(|tally| tally.refused_metrics = [0; 2]);
    }

    pub(super) fn next_day(&mut self) {
        self.0.values_mut().for_each(|tally| tally.series = [0, tally.series[0]]);
        self.0.retain(|_, tally| tally.series() > 0);
    }

    /// Returns the top tallies, sorted by growth, then by series count.
    pub(super) fn shown(&self) -> Vec<TallyShown> {
        let mut all = Vec::from_iter(&self.0);
        all.sort_unstable_by_key(|&(name, tally)| (Reverse((tally.growth(), tally.series())), name));
        let shown = |(name, tally): (&Vec<u8>, &Tally)| TallyShown {
            name: String::from_utf8_lossy(name).into_owned(),
            series: tally.series(),
            new_series: tally.growth().1,
            refused_metrics: tally.growth().0,
            growing: tally.common_beginning().map(|it| String::from_utf8_lossy(it).into_owned()),
        };
        all.into_iter().take(SHOWN_MAX).map(shown).collect()
    }
}

impl Tally {
    pub(super) fn series(&self) -> u32 {
        self.series[0].max(self.series[1])
    }

    /// Returns the numbers of rejected metrics and of new series.
    fn growth(&self) -> (u32, u32) {
        let sum = |[present, last]: [u32; 2]| present.saturating_add(last);
        (sum(self.refused_metrics), sum(self.new_series))
    }

    /// Counts a series for today. For a new series, `new` holds its name and a random number.
    pub(super) fn count(&mut self, new: Option<(&[u8], u64)>) {
        self.series[0] += 1;
        self.new_series[0] += u32::from(new.is_some());
        if let Some((name, chance)) = new.filter(|_| self.growth().1 >= EXAMPLES_FROM) {
            self.offer(name, chance);
        }
    }

    pub(super) fn count_refused(&mut self, name: &[u8], chance: u64) {
        self.refused_metrics[0] = self.refused_metrics[0].saturating_add(1);
        self.offer(name, chance);
    }

    /// Offers a name as an example, using reservoir sampling.
    fn offer(&mut self, name: &[u8], chance: u64) {
        self.offered += 1;
        let example = || name[..name.len().min(NAME_BYTES_MAX)].into();
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example());
        } else if let Ok(place @ ..EXAMPLES_MAX) =
            usize::try_from(chance % self.offered.max(EXAMPLES_MAX as u64))
        {
            self.examples[place] = example();
        }
    }

    /// Returns the longest prefix that two thirds of the examples share and that ends in a path or tag separator.
    fn common_beginning(&self) -> Option<&[u8]> {
        let beginnings = self
            .examples
            .iter()
            .flat_map(|name| memchr::memchr3_iter(b'.', b';', b'=', name).map(|end| &name[..=end]));
        let sharing =
            |beginning: &[u8]| self.examples.iter().filter(|name| name.starts_with(beginning)).count();
        beginnings.filter(|it| 3 * sharing(it) >= 2 * self.examples.len()).max_by_key(|it| it.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_tallies_do_not_evict_a_large_one() {
        let mut tallies = Tallies::default();
        for number in 0..5 * TALLIES_MAX {
            tallies.of(number.to_string().as_bytes()).count(None);
            tallies.of(b"large").count(None);
        }
        assert!(tallies.0.len() <= TALLIES_MAX);
        assert_eq!(tallies.shown()[0].series as usize, 5 * TALLIES_MAX);
    }
}
