//! Cardinality tracking: counts series per client and per prefix, and rejects new series from a client that has reached
//! its limit.
//!
//! Most metrics cost one lookup in `KnownSeriesSet`. A series is counted once per day, for the first client
//! that sends it. Batches from other nodes are skipped, because the agent that ingested them has already counted their
//! series.

pub(crate) mod file;
pub(crate) mod known_series;
mod tally;

use std::sync::Arc;
use std::time::Duration;

use forwarder::{ClockReading, SteadyTime};
use line::{InputKind, LineRevisionAction, LineSenderIdentity, RejectionReason, ValidatedLines};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use topology::exporter_label::sample::strip_non_finite_tag;
use topology::model::ClientSelectorList;

use crate::ingest::name_list::NameFingerprint;
use known_series::{KnownSeriesSet, SeriesLastSeen};
pub use tally::CardinalityTallyView;
use tally::{CardinalityTallies, FleetCardinalitySpike, MIN_FLEET_SPIKE_SERIES};

/// The counts of new series and rejected metrics cover the current and the previous period.
const GROWTH_PERIOD: Duration = Duration::from_secs(5 * 60);
/// The learning period, in which an agent rebuilds a lost set of known series.
const LEARNING_PERIOD: Duration = Duration::from_secs(15 * 60);
const SECONDS_PER_DAY: i64 = 24 * 3600;

/// Tracks the cardinality of one agent.
#[derive(Debug, Default)]
pub struct CardinalityTracker(Arc<Mutex<CardinalityState>>);

#[derive(Debug, Default)]
struct CardinalityState {
    known_series: KnownSeriesSet,
    clients: CardinalityTallies,
    /// Keyed by the first component of the metric name.
    prefixes: CardinalityTallies,
    /// `limits.series_per_client`.
    limit: Option<u32>,
    period_started_at: SteadyTime,
    /// The end of the learning period, during which no series counts as new.
    learning_ends_at: Option<SteadyTime>,
    /// Until this time, the agent may be getting its first hosts, because it has recently known few series.
    new_site_until: Option<SteadyTime>,
    /// `expected_senders.new_series`.
    expected_to_grow: ClientSelectorList,
}

/// Counts series for one sender. Holds the lock, which blocks other senders.
pub(crate) struct SeriesAdmissionGuard<'a> {
    state: MutexGuard<'a, CardinalityState>,
    from: &'a LineSenderIdentity,
}

/// The cardinality section of `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CardinalityView {
    /// The number of known series.
    pub known: u64,
    /// Whether the set of known series is at capacity.
    pub is_full: bool,
    /// The top ten clients, sorted by growth, then by series count.
    pub clients: Vec<CardinalityTallyView>,
    /// The top ten prefixes, sorted like `clients`.
    pub prefixes: Vec<CardinalityTallyView>,
    /// Set if many clients add series at the same time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub fleet_spike: Option<FleetCardinalitySpike>,
}

impl CardinalityTracker {
    /// Whether there is a per-client series limit.
    pub fn has_series_limit(&self) -> bool {
        self.0.lock().limit.is_some()
    }

    /// Sets the per-client series limit.
    pub fn set_per_client_limit(&self, limit: Option<u32>) {
        let mut state = self.0.lock();
        if state.limit != limit {
            state.limit = limit;
            state.clients.reset_rejection_counts();
        }
    }

    /// Sets the `clients` whose new series are not reported as a spike.
    pub fn set_clients_expected_to_grow(&self, clients: ClientSelectorList) {
        self.0.lock().expected_to_grow = clients;
    }

    /// Returns a counter for a sender.
    pub(crate) fn lock_for_sender<'a>(&'a self, from: &'a LineSenderIdentity) -> SeriesAdmissionGuard<'a> {
        SeriesAdmissionGuard { state: self.0.lock(), from }
    }

    /// Counts the series in `lines`, and rejects lines whose new series would exceed the limit.
    pub(crate) fn count_and_limit_series(&self, from: &LineSenderIdentity, lines: &mut ValidatedLines) {
        if lines.is_generated {
            return;
        }
        let mut counter = self.lock_for_sender(from);

        // Fast path: all series have been counted today. Each step has its own short loop, so that the cache misses of
        // many names overlap.
        let known_series = &mut counter.state.known_series;
        let fingerprints: Vec<_> = lines.names().map(|name| known_series.fingerprint(name)).collect();
        let mut unchecked = fingerprints.iter();
        if unchecked.all(|&fingerprint| known_series.last_seen(fingerprint) == SeriesLastSeen::Today) {
            return;
        }
        known_series.prefetch(unchecked.as_slice());

        let mut rejections = Vec::new();
        for (index, (name, fingerprint)) in lines.names().zip(fingerprints).enumerate() {
            // A stale marker or NaN has an internal tag, but belongs to the same series.
            let is_admitted = match strip_non_finite_tag(name) {
                Some(series) => counter.try_admit(series, series),
                None => counter.try_admit_fingerprint(fingerprint, name),
            };
            if !is_admitted {
                rejections.push((index, LineRevisionAction::Reject(RejectionReason::TooManySeries)));
            }
        }
        lines.apply_revisions(rejections);
    }

    /// Rolls over to the next period and the next day when they are due. Call this about once per second.
    pub fn tick(&self, reading: ClockReading) {
        let now = reading.steady();
        let mut state = self.0.lock();

        if state.learning_ends_at.is_some_and(|deadline| deadline <= now) {
            state.learning_ends_at = None;
        }

        if state.known_series.len() < MIN_FLEET_SPIKE_SERIES {
            state.new_site_until = Some(now + LEARNING_PERIOD);
        } else if state.new_site_until.is_some_and(|deadline| deadline <= now) {
            state.new_site_until = None;
        }

        if now.since(state.period_started_at) >= GROWTH_PERIOD {
            state.period_started_at = now;
            state.clients.start_next_period();
            state.prefixes.start_next_period();
        }

        let today = reading.wall.seconds().div_euclid(SECONDS_PER_DAY);
        let is_new_day = state.known_series.age_if_new_day(today);
        if is_new_day {
            state.clients.start_next_day();
            state.prefixes.start_next_day();
        }
    }

    /// The current state, for the status.
    pub fn view(&self) -> CardinalityView {
        let CardinalityState {
            known_series,
            clients,
            prefixes,
            expected_to_grow,
            new_site_until,
            ..
        } = &*self.0.lock();
        CardinalityView {
            known: known_series.len() as u64,
            is_full: known_series.is_full(),
            clients: clients.top_views(expected_to_grow),
            prefixes: prefixes.top_views(&ClientSelectorList::default()),
            fleet_spike: clients.detect_fleet_spike(
                expected_to_grow,
                known_series.len(),
                new_site_until.is_some(),
            ),
        }
    }
}

impl SeriesAdmissionGuard<'_> {
    /// Whether the series with this `key` was already counted today, so the caller can skip [`Self::try_admit`].
    #[inline]
    pub(crate) fn is_counted_today(&mut self, key: &[u8]) -> bool {
        let fingerprint = self.state.known_series.fingerprint(key);
        self.state.known_series.last_seen(fingerprint) == SeriesLastSeen::Today
    }

    /// Counts a metric and returns whether it is accepted. `key` uniquely identifies its series.
    #[inline]
    pub(crate) fn try_admit(&mut self, key: &[u8], name: &[u8]) -> bool {
        self.try_admit_fingerprint(self.state.known_series.fingerprint(key), name)
    }

    #[inline]
    fn try_admit_fingerprint(&mut self, fingerprint: NameFingerprint, name: &[u8]) -> bool {
        match self.state.known_series.last_seen(fingerprint) {
            SeriesLastSeen::Today => true,
            last_seen => self.try_admit_first_seen_today(fingerprint, last_seen, name),
        }
    }

    /// The slow path of [`Self::try_admit`], for a series that has not been counted today.
    fn try_admit_first_seen_today(
        &mut self,
        fingerprint: NameFingerprint,
        last_seen: SeriesLastSeen,
        name: &[u8],
    ) -> bool {
        let state = &mut *self.state;
        let is_known = last_seen != SeriesLastSeen::Never;
        let is_new = !is_known && state.learning_ends_at.is_none();
        // The keyed hash also serves as the random number for sampling example names.
        let random = fingerprint.0;

        let client = state.clients.get_or_insert(self.from.peer.as_bytes());
        let is_at_limit = state
            .limit
            .is_some_and(|limit| client.recent_peak_series_count() >= limit);
        // Collected metrics are exempt, because a broker carries series from many clients.
        let is_exempt = self.from.input == InputKind::Collect;
        if is_new && is_at_limit && !is_exempt {
            client.count_rejection(name, random);
            return false;
        }

        // A series that cannot be remembered would be counted again with each metric.
        if !is_known && state.known_series.is_full() {
            return true;
        }
        state.known_series.mark_seen(fingerprint);

        let prefix_end = memchr::memchr2(b'.', b';', name).unwrap_or(name.len());
        let prefix = state.prefixes.get_or_insert(&name[..prefix_end]);
        for tally in [client, prefix] {
            tally.increment_series_today();
            if is_new {
                tally.count_as_new(name, random);
            }
        }
        true
    }
}

#[cfg(test)]
mod tests;
