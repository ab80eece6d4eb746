//! Counts series per client or per prefix in bounded memory, and finds the name prefix under which cardinality is
//! growing. Does no I/O.

use std::cmp::Reverse;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use topology::model::ClientSet;

/// This many new series from one client are a spike. The alert rule has the same threshold.
const SPIKE_SERIES: u32 = 10_000;
/// Smaller increases are a spike once they add up to this many series and to this percentage of the known series. A
/// fleet that replaces a tenth of its hosts per hour stays below the percentage.
pub(super) const FLEET_SPIKE_SERIES: usize = 20_000;
const FLEET_SPIKE_PERCENT: usize = 3;
/// An ordinary host has at most this many series.
const HOST_SERIES: u32 = 2000;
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
    /// Whether the client is listed in `expected_senders.new_series`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_expected: bool,
}

impl TallyShown {
    /// Whether this client is causing a spike on its own.
    pub(crate) fn is_spiking(&self) -> bool {
        self.new_series >= SPIKE_SERIES && !self.is_expected
    }
}

/// A cardinality spike that is spread across clients, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FleetSpike {
    pub(crate) clients: u64,
    /// The client with the most new series.
    pub(crate) top_client: String,
    pub(crate) new_series: u32,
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

    /// Returns the top tallies, sorted by growth that is not `expected`, then by series count.
    pub(super) fn shown(&self, expected: &ClientSet) -> Vec<TallyShown> {
        let mut all = Vec::from_iter(self.0.iter().map(|(name, tally)| (is_in(expected, name), name, tally)));
        all.sort_unstable_by_key(|&(is_expected, name, tally)| {
            let (refused, new) = tally.growth();
            (Reverse((refused, if is_expected { 0 } else { new }, tally.series())), name)
        });
        let shown = |(is_expected, name, tally): (bool, &Vec<u8>, &Tally)| TallyShown {
            name: String::from_utf8_lossy(name).into_owned(),
            series: tally.series(),
            new_series: tally.growth().1,
            refused_metrics: tally.growth().0,
            growing: common_beginning(&tally.examples),
            is_expected,
        };
        all.into_iter().take(SHOWN_MAX).map(shown).collect()
    }

    /// Adds up the new series of the clients that are neither `expected` nor a spike on their own. At a new site all
    /// series are new, so the arrival of ordinary hosts does not count.
    pub(super) fn fleet_spike(
        &self,
        expected: &ClientSet,
        known: usize,
        is_new_site: bool,
    ) -> Option<FleetSpike> {
        let counts = |client: &Tally| {
            let (_, new) = client.growth();
            let is_arrival = is_new_site && (client.series()..=HOST_SERIES).contains(&new);
            (1..SPIKE_SERIES).contains(&new) && !is_arrival
        };
        let mut clients =
            Vec::from_iter(self.0.iter().filter(|(name, it)| counts(it) && !is_in(expected, name)));
        let new_series: u32 = clients.iter().map(|(_, it)| it.growth().1).sum();
        if (new_series as usize) < FLEET_SPIKE_SERIES.max(known * FLEET_SPIKE_PERCENT / 100) {
            return None;
        }
        clients.sort_unstable_by_key(|&(name, it)| (Reverse(it.growth().1), name));
        let examples = clients.iter().filter_map(|(_, it)| it.examples.first().cloned());
        Some(FleetSpike {
            clients: clients.len() as u64,
            top_client: String::from_utf8_lossy(clients.first()?.0).into_owned(),
            new_series,
            growing: common_beginning(&Vec::from_iter(examples.take(EXAMPLES_MAX))),
        })
    }
}

fn is_in(clients: &ClientSet, name: &[u8]) -> bool {
    !clients.is_empty() && clients.contains(&String::from_utf8_lossy(name))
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
}

/// Returns the longest prefix that two thirds of the `examples` share and that ends in a path or tag separator.
fn common_beginning(examples: &[Box<[u8]>]) -> Option<String> {
    let beginnings = examples
        .iter()
        .flat_map(|name| memchr::memchr3_iter(b'.', b';', b'=', name).map(|end| &name[..=end]));
    let sharing = |beginning: &[u8]| examples.iter().filter(|name| name.starts_with(beginning)).count();
    let longest = beginnings.filter(|it| 3 * sharing(it) >= 2 * examples.len()).max_by_key(|it| it.len())?;
    Some(String::from_utf8_lossy(longest).into_owned())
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
        assert_eq!(tallies.shown(&ClientSet::default())[0].series as usize, 5 * TALLIES_MAX);
    }
}
