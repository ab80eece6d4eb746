//! Cardinality tracking: counts series per client and per prefix, and rejects new series from a client that has reached
//! its limit.
//!
//! Most metrics cost one lookup in [`KnownSeries`]. A series is counted once per day, for the first client that sends
//! it. Batches from other nodes are skipped, because the agent that ingested them has already counted their series.

pub(crate) mod file;
mod known;
mod tally;

use std::sync::Arc;
use std::time::Duration;

use forwarder::{Reading, Steady};
use line::{Checked, Input, Reason, Revision, Sender};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use topology::model::ClientSet;

use known::{Known, KnownSeries};
pub(crate) use tally::TallyShown;
use tally::{FLEET_SPIKE_SERIES, FleetSpike, Tallies};

/// The counts of new series and rejected metrics cover the current and the previous period.
const PERIOD: Duration = Duration::from_secs(5 * 60);
/// The learning period, in which an agent rebuilds a lost set of known series.
const LEARNING: Duration = Duration::from_secs(15 * 60);
const DAY_SECONDS: i64 = 24 * 3600;

/// Tracks the cardinality of one agent.
#[derive(Debug, Default)]
pub(crate) struct CardinalityTracker(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    known: KnownSeries,
    clients: Tallies,
    /// Keyed by the first component of the metric name.
    prefixes: Tallies,
    /// `limits.series_per_client`.
    limit: Option<u32>,
    period_began: Steady,
    /// The end of the learning period, during which no series counts as new.
    learns_until: Option<Steady>,
    /// Until this time, the agent may be getting its first hosts, because it has recently known few series.
    new_site_until: Option<Steady>,
    /// `expected_senders.new_series`.
    expected: ClientSet,
}

/// Counts series for one sender. Holds the lock, which blocks other senders.
pub(crate) struct Counter<'a> {
    state: MutexGuard<'a, State>,
    from: &'a Sender,
}

/// The cardinality section of `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CardinalityShown {
    /// The number of known series.
    pub(crate) known: u64,
    /// Whether the set of known series is at capacity.
    pub(crate) is_full: bool,
    /// The top ten clients and prefixes, sorted by growth, then by series count.
    pub(crate) clients: Vec<TallyShown>,
    pub(crate) prefixes: Vec<TallyShown>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) fleet_spike: Option<FleetSpike>,
}

impl CardinalityTracker {
    /// Whether there is a per-client series limit.
    pub(crate) fn is_limited(&self) -> bool {
        self.0.lock().limit.is_some()
    }

    /// Sets the per-client series limit.
    pub(crate) fn limit(&self, limit: Option<u32>) {
        let mut state = self.0.lock();
        if state.limit != limit {
            state.limit = limit;
            state.clients.forget_refusals();
        }
    }

    /// Sets the `clients` whose new series are not reported as a spike.
    pub(crate) fn expect_growth(&self, clients: ClientSet) {
        self.0.lock().expected = clients;
    }

    /// Returns a counter for a sender.
    pub(crate) fn of<'a>(&'a self, from: &'a Sender) -> Counter<'a> {
        Counter { state: self.0.lock(), from }
    }

    /// Counts the series in `lines`, and rejects lines whose new series would exceed the limit.
    pub(crate) fn admit_lines(&self, from: &Sender, lines: &mut Checked) {
        let mut counter = self.of(from);

        // Fast path: all series have been counted today. Each step has its own short loop, so that the cache misses of
        // many names overlap.
        let known_series = &mut counter.state.known;
        let fingerprints: Vec<_> = lines.names().map(|name| known_series.fingerprint(name)).collect();
        if fingerprints.into_iter().all(|fingerprint| known_series.find(fingerprint) == Known::Today) {
            return;
        }

        let mut rejections = Vec::new();
        for (index, name) in lines.names().enumerate() {
            if !counter.admits(name, name) {
                rejections.push((index, Revision::Refused(Reason::TooManySeries)));
            }
        }
        lines.revise(rejections);
    }

    /// Rolls over to the next period and the next day when they are due. Call this about once per second.
    pub(crate) fn tick(&self, reading: Reading) {
        let now = reading.steady();
        let mut state = self.0.lock();

        if state.learns_until.is_some_and(|deadline| deadline <= now) {
            state.learns_until = None;
        }

        if state.known.len() < FLEET_SPIKE_SERIES {
            state.new_site_until = Some(now + LEARNING);
        } else if state.new_site_until.is_some_and(|deadline| deadline <= now) {
            state.new_site_until = None;
        }

        if now.since(state.period_began) >= PERIOD {
            state.period_began = now;
            state.clients.next_period();
            state.prefixes.next_period();
        }

        let today = reading.wall.seconds().div_euclid(DAY_SECONDS);
        let is_new_day = state.known.begin_day(today);
        if is_new_day {
            state.clients.next_day();
            state.prefixes.next_day();
        }
    }

    pub(crate) fn shown(&self) -> CardinalityShown {
        let State { known, clients, prefixes, expected, new_site_until, .. } = &*self.0.lock();
        CardinalityShown {
            known: known.len() as u64,
            is_full: known.is_full(),
            clients: clients.shown(expected),
            prefixes: prefixes.shown(&ClientSet::default()),
            fleet_spike: clients.fleet_spike(expected, known.len(), new_site_until.is_some()),
        }
    }
}

impl Counter<'_> {
    /// Whether the series with this `key` was already counted today, so the caller can skip [`Self::admits`].
    #[inline]
    pub(crate) fn has_counted(&mut self, key: &[u8]) -> bool {
        let fingerprint = self.state.known.fingerprint(key);
        self.state.known.find(fingerprint) == Known::Today
    }

    /// Counts a metric and returns whether it is accepted. `key` uniquely identifies its series.
    #[inline]
    pub(crate) fn admits(&mut self, key: &[u8], name: &[u8]) -> bool {
        if self.has_counted(key) {
            return true;
        }
        self.admits_first(key, name)
    }

    /// The slow path of [`Self::admits`], for a series that has not been counted today.
    #[cold]
    fn admits_first(&mut self, key: &[u8], name: &[u8]) -> bool {
        let state = &mut *self.state;
        let fingerprint = state.known.fingerprint(key);
        let is_known = state.known.find(fingerprint) != Known::Never;
        let is_new = !is_known && state.learns_until.is_none();
        // The keyed hash also serves as the random number for sampling example names.
        let random = fingerprint.0;

        let client = state.clients.of(self.from.peer.as_bytes());
        let is_at_limit = state.limit.is_some_and(|limit| client.series() >= limit);
        // Collected metrics are exempt, because a broker carries series from many clients.
        let is_exempt = self.from.input == Input::Collect;
        if is_new && is_at_limit && !is_exempt {
            client.count_refused(name, random);
            return false;
        }

        // A series that cannot be remembered would be counted again with each metric.
        if !is_known && state.known.is_full() {
            return true;
        }
        state.known.note(fingerprint);

        let prefix_end = memchr::memchr2(b'.', b';', name).unwrap_or(name.len());
        let prefix = state.prefixes.of(&name[..prefix_end]);
        for tally in [client, prefix] {
            tally.count();
            if is_new {
                tally.count_as_new(name, random);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests;
