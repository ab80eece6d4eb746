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
    pub(crate) fn limit(&self, series: Option<u32>) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.limit, series) != series {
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

    /// Counts the series in `checked`, and rejects lines whose new series would exceed the limit.
    pub(crate) fn admit_lines(&self, from: &Sender, checked: &mut Checked) {
        let mut counter = self.of(from);
        let known = &mut counter.state.known;
        // Each step has its own short loop, so that the cache misses of many names overlap.
        let series = Vec::from_iter(checked.names().map(|name| known.fingerprint(name)));
        if series.into_iter().all(|series| known.find(series) == Known::Today) {
            return;
        }
        let refused = checked.names().enumerate().filter(|(_, name)| !counter.admits(name, name));
        checked.revise(Vec::from_iter(
            refused.map(|(line, _)| (line, Revision::Refused(Reason::TooManySeries))),
        ));
    }

    /// Rolls over to the next period and the next day when they are due. Call this about once per second.
    pub(crate) fn tick(&self, now: Reading) {
        let State { known, clients, prefixes, period_began, learns_until, new_site_until, .. } =
            &mut *self.0.lock();
        learns_until.take_if(|until| *until <= now.steady());
        new_site_until.take_if(|until| *until <= now.steady());
        if known.len() < FLEET_SPIKE_SERIES {
            *new_site_until = Some(now.steady() + LEARNING);
        }
        if now.steady().since(*period_began) >= PERIOD {
            *period_began = now.steady();
            [&mut *clients, prefixes].into_iter().for_each(Tallies::next_period);
        }
        if known.begin_day(now.wall.seconds().div_euclid(DAY_SECONDS)) {
            [clients, prefixes].into_iter().for_each(Tallies::next_day);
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
        let known = &mut self.state.known;
        known.find(known.fingerprint(key)) == Known::Today
    }

    /// Counts a metric and returns whether it is accepted. `key` uniquely identifies its series.
    #[inline]
    pub(crate) fn admits(&mut self, key: &[u8], name: &[u8]) -> bool {
        self.has_counted(key) || self.admits_first(key, name)
    }

    #[cold]
    fn admits_first(&mut self, key: &[u8], name: &[u8]) -> bool {
        let State { known, clients, prefixes, limit, learns_until, .. } = &mut *self.state;
        let series = known.fingerprint(key);
        let is_known = known.find(series) != Known::Never;
        let is_new = !is_known && learns_until.is_none();
        let client = clients.of(self.from.peer.as_bytes());
        // Collected metrics are exempt, because a broker carries series from many clients.
        if is_new && self.from.input != Input::Collect && limit.is_some_and(|limit| client.series() >= limit)
        {
            client.count_refused(name, series.0);
            return false;
        }
        // A series that cannot be remembered would be counted again with each metric.
        if !is_known && known.is_full() {
            return true;
        }
        known.note(series);
        client.count(is_new.then_some((name, series.0)));
        let prefix = &name[..memchr::memchr2(b'.', b';', name).unwrap_or(name.len())];
        prefixes.of(prefix).count(is_new.then_some((name, series.0)));
        true
    }
}

#[cfg(test)]
mod tests;
