//! Counts series per client or per prefix in bounded memory, and finds the name prefix under which cardinality is
//! growing. Does no I/O.

use std::cmp::Reverse;

use hashbrown::HashMap;
use serde::{Deserialize, Serialize};
use topology::model::ClientSelectorList;

/// This many new series from one client are a spike. The alert rule has the same threshold.
const MIN_SPIKE_SERIES: u32 = 10_000;
/// Smaller increases are a spike once they add up to this many series and to this percentage of the known series. A
/// fleet that replaces a tenth of its hosts per hour stays below the percentage.
pub(super) const MIN_FLEET_SPIKE_SERIES: usize = 20_000;
const MIN_FLEET_SPIKE_PERCENT: usize = 3;
/// An ordinary host has at most this many series.
const MAX_ORDINARY_HOST_SERIES: u32 = 2000;
/// The maximum number of tallies. At the limit, the half with the fewest series is evicted.
const MAX_TALLIES: usize = 8192;
const MAX_TALLIES_SHOWN: usize = 10;
/// A tally starts sampling new names at this many new series. Rejected names are always sampled.
const MIN_NEW_SERIES_FOR_EXAMPLES: u32 = 500;
const MAX_EXAMPLES: usize = 7;
/// Names and examples are truncated to this length.
const MAX_NAME_BYTES: usize = 100;

/// Tallies by name.
#[derive(Debug, Default)]
pub(super) struct CardinalityTallies(HashMap<Vec<u8>, CardinalityTally, foldhash::fast::RandomState>);

/// The counts for one client or prefix.
#[derive(Debug, Default)]
pub(super) struct CardinalityTally {
    /// Per day.
    series: TwoIntervalCount,
    /// Per period.
    new_series: TwoIntervalCount,
    /// Per period.
    rejected_metrics: TwoIntervalCount,
    /// A uniform random sample of the offered names.
    examples: Vec<Box<[u8]>>,
    offered_examples: u64,
}

/// A count for the current and the previous interval.
#[derive(Debug, Default)]
struct TwoIntervalCount {
    current: u32,
    previous: u32,
}

impl TwoIntervalCount {
    fn start_next_interval(&mut self) {
        self.previous = self.current;
        self.current = 0;
    }

    fn total(&self) -> u32 {
        self.current.saturating_add(self.previous)
    }
}

/// A client or a prefix in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CardinalityTallyView {
    /// The client or the prefix.
    pub name: String,
    /// Today's or yesterday's series count, whichever is larger.
    pub series: u32,
    /// Covers the last five to ten minutes.
    pub new_series: u32,
    /// The number of metrics that the cardinality limit has rejected.
    pub refused_metrics: u32,
    /// The longest prefix that most new names share. Set only if there are many new names.
    pub growing: Option<String>,
    /// Whether the client is listed in `expected_senders.new_series`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_expected: bool,
}

impl CardinalityTallyView {
    /// Whether this client is causing a spike on its own.
    pub fn is_spiking(&self) -> bool {
        self.new_series >= MIN_SPIKE_SERIES && !self.is_expected
    }
}

/// A cardinality spike that is spread across clients, in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FleetCardinalitySpike {
    pub clients: u64,
    /// The client with the most new series.
    pub top_client: String,
    pub new_series: u32,
    pub growing: Option<String>,
}

impl CardinalityTallies {
    /// Returns the tally for `name`, and creates it if necessary.
    pub(super) fn get_or_insert(&mut self, name: &[u8]) -> &mut CardinalityTally {
        let name = truncate_name(name);
        if self.0.len() >= MAX_TALLIES && !self.0.contains_key(name) {
            self.evict_smaller_half();
        }
        self.0.entry_ref(name).or_default()
    }

    fn evict_smaller_half(&mut self) {
        let mut series_counts: Vec<_> = self
            .0
            .values()
            .map(CardinalityTally::recent_peak_series_count)
            .collect();
        let (_, &mut median, _) = series_counts.select_nth_unstable(MAX_TALLIES / 2);
        self.0.retain(|_, tally| tally.recent_peak_series_count() > median);
    }

    pub(super) fn start_next_period(&mut self) {
        for tally in self.0.values_mut() {
            tally.new_series.start_next_interval();
            tally.rejected_metrics.start_next_interval();

            // Keep the previous period's examples. Resetting the count lets new examples replace them quickly.
            tally.offered_examples = 0;
            let is_growing = tally.new_series.total() > 0 || tally.rejected_metrics.total() > 0;
            if !is_growing {
                tally.examples = Vec::new();
            }
        }
    }

    pub(super) fn reset_rejection_counts(&mut self) {
        for tally in self.0.values_mut() {
            tally.rejected_metrics = TwoIntervalCount::default();
        }
    }

    pub(super) fn start_next_day(&mut self) {
        for tally in self.0.values_mut() {
            tally.series.start_next_interval();
        }
        self.0.retain(|_, tally| tally.recent_peak_series_count() > 0);
    }

    /// Returns the top tallies, sorted by growth that is not `expected`, then by series count.
    pub(super) fn top_views(&self, expected: &ClientSelectorList) -> Vec<CardinalityTallyView> {
        let mut ranking: Vec<_> = self
            .0
            .iter()
            .map(|(name, tally)| (name, tally, contains_client(expected, name)))
            .collect();
        ranking.sort_unstable_by_key(|&(name, tally, is_expected)| {
            let unexpected_series = if is_expected { 0 } else { tally.new_series.total() };
            let rank = (tally.rejected_metrics.total(), unexpected_series, tally.recent_peak_series_count());
            (Reverse(rank), name)
        });

        ranking
            .into_iter()
            .take(MAX_TALLIES_SHOWN)
            .map(|(name, tally, is_expected)| CardinalityTallyView {
                name: String::from_utf8_lossy(name).into_owned(),
                series: tally.recent_peak_series_count(),
                new_series: tally.new_series.total(),
                refused_metrics: tally.rejected_metrics.total(),
                growing: longest_majority_prefix(&tally.examples),
                is_expected,
            })
            .collect()
    }

    /// Adds up the new series of the clients that are neither `expected` nor a spike on their own. At a new site all
    /// series are new, so the arrival of ordinary hosts does not count.
    pub(super) fn detect_fleet_spike(
        &self,
        expected: &ClientSelectorList,
        known_series: usize,
        is_new_site: bool,
    ) -> Option<FleetCardinalitySpike> {
        let mut clients = Vec::new();
        for (name, tally) in &self.0 {
            let new_series = tally.new_series.total();
            let is_small_increase = (1..MIN_SPIKE_SERIES).contains(&new_series);
            let is_new_host =
                new_series >= tally.recent_peak_series_count() && new_series <= MAX_ORDINARY_HOST_SERIES;
            let is_joining_new_site = is_new_site && is_new_host;
            if is_small_increase && !is_joining_new_site && !contains_client(expected, name) {
                clients.push((name, tally));
            }
        }

        let new_series: u32 = clients.iter().map(|(_, tally)| tally.new_series.total()).sum();
        let threshold = MIN_FLEET_SPIKE_SERIES.max(known_series * MIN_FLEET_SPIKE_PERCENT / 100);
        if (new_series as usize) < threshold {
            return None;
        }

        clients.sort_unstable_by_key(|&(name, tally)| (Reverse(tally.new_series.total()), name));
        let (top_client, _) = clients.first()?;
        let examples: Vec<_> = clients
            .iter()
            .filter_map(|(_, tally)| tally.examples.first().cloned())
            .take(MAX_EXAMPLES)
            .collect();

        Some(FleetCardinalitySpike {
            clients: clients.len() as u64,
            top_client: String::from_utf8_lossy(top_client).into_owned(),
            new_series,
            growing: longest_majority_prefix(&examples),
        })
    }
}

fn contains_client(clients: &ClientSelectorList, name: &[u8]) -> bool {
    !clients.is_empty() && clients.contains(&String::from_utf8_lossy(name))
}

impl CardinalityTally {
    /// Today's or yesterday's series count, whichever is larger.
    pub(super) fn recent_peak_series_count(&self) -> u32 {
        self.series.current.max(self.series.previous)
    }

    /// Counts a series for today.
    pub(super) fn increment_series_today(&mut self) {
        self.series.current += 1;
    }

    /// Records that a counted series is new. `random` decides whether its `name` becomes an example.
    pub(super) fn count_as_new(&mut self, name: &[u8], random: u64) {
        self.new_series.current += 1;
        if self.new_series.total() >= MIN_NEW_SERIES_FOR_EXAMPLES {
            self.offer_example(name, random);
        }
    }

    pub(super) fn count_rejection(&mut self, name: &[u8], random: u64) {
        self.rejected_metrics.current = self.rejected_metrics.current.saturating_add(1);
        self.offer_example(name, random);
    }

    /// Offers a name as an example, using reservoir sampling.
    fn offer_example(&mut self, name: &[u8], random: u64) {
        self.offered_examples += 1;
        if self.examples.len() < MAX_EXAMPLES {
            self.examples.push(truncate_name(name).into());
            return;
        }

        let population = self.offered_examples.max(MAX_EXAMPLES as u64);
        if let Ok(index) = usize::try_from(random % population)
            && index < MAX_EXAMPLES
        {
            self.examples[index] = truncate_name(name).into();
        }
    }
}

fn truncate_name(name: &[u8]) -> &[u8] {
    &name[..name.len().min(MAX_NAME_BYTES)]
}

/// Returns the longest prefix that two thirds of the `examples` share and that ends in a path or tag separator.
fn longest_majority_prefix(examples: &[Box<[u8]>]) -> Option<String> {
    let mut longest: Option<&[u8]> = None;
    for name in examples {
        for separator in memchr::memchr3_iter(b'.', b';', b'=', name) {
            let prefix = &name[..=separator];
            let matches = examples.iter().filter(|example| example.starts_with(prefix)).count();
            let is_common = 3 * matches >= 2 * examples.len();
            if is_common && longest.is_none_or(|longest| prefix.len() >= longest.len()) {
                longest = Some(prefix);
            }
        }
    }
    longest.map(|prefix| String::from_utf8_lossy(prefix).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_tallies_do_not_evict_a_large_one() {
        let mut tallies = CardinalityTallies::default();
        for number in 0..5 * MAX_TALLIES {
            tallies
                .get_or_insert(number.to_string().as_bytes())
                .increment_series_today();
            tallies.get_or_insert(b"large").increment_series_today();
        }

        assert!(tallies.0.len() <= MAX_TALLIES);
        assert_eq!(tallies.top_views(&ClientSelectorList::default())[0].series as usize, 5 * MAX_TALLIES);
    }
}
