//! Counts the series that producers send, by client and by prefix, and refuses the new ones of a client at its limit.
//!
//! Most metrics cost one lookup in the [`KnownSeries`]. Only the first metric of a series on a day is counted, for the client that
//! has sent it. Batches of other nodes are not counted, because their first agent has done that.

pub(crate) mod file;
mod known;
mod tally;

use std::time::Duration;

use forwarder::{Reading, Steady};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::line::{Checked, Input, Reason, Revision, Sender};
use known::{Known, KnownSeries};
use tally::Tallies;
pub(crate) use tally::TallyShown;

/// New and refused series count for the present period and the one before it.
const PERIOD: Duration = Duration::from_secs(5 * 60);
/// An agent that has forgotten its series needs this long to meet them again.
const LEARNING: Duration = Duration::from_secs(15 * 60);
const DAY_SECONDS: i64 = 24 * 3600;

/// The series of one agent.
#[derive(Debug, Default)]
pub(crate) struct CardinalityTracker(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    known: KnownSeries,
    clients: Tallies,
    /// By the first part of the names.
    prefixes: Tallies,
    /// `limits.series_per_client`.
    limit: Option<u32>,
    period_began: Steady,
    /// Until then, no series is new.
    learns_until: Option<Steady>,
}

/// Counts the series of one sender. Other senders wait meanwhile.
pub(crate) struct Counter<'a> {
    state: MutexGuard<'a, State>,
    from: &'a Sender,
}

/// The series in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CardinalityShown {
    /// The series that the agent remembers.
    pub(crate) known: u64,
    /// Whether it has no room for more.
    pub(crate) is_full: bool,
    /// Ten of each. Those that grow come first, then the largest.
    pub(crate) clients: Vec<TallyShown>,
    pub(crate) prefixes: Vec<TallyShown>,
}

impl CardinalityTracker {
    /// Sets the most series of one client.
    pub(crate) fn limit(&self, series: Option<u32>) {
        let mut state = self.0.lock();
        if std::mem::replace(&mut state.limit, series) != series {
            state.clients.forget_refusals();
        }
    }

    /// Begins to count for a sender.
    pub(crate) fn of<'a>(&'a self, from: &'a Sender) -> Counter<'a> {
        Counter { state: self.0.lock(), from }
    }

    /// Counts the lines of `checked`, and refuses those of new series beyond the limit.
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

    /// Begins the next period and the next day when they are due. Call this about once a second.
    pub(crate) fn tick(&self, now: Reading) {
        let State { known, clients, prefixes, period_began, learns_until, .. } = &mut *self.0.lock();
        learns_until.take_if(|until| *until <= now.steady());
        if now.steady().since(*period_began) >= PERIOD {
            *period_began = now.steady();
            [&mut *clients, prefixes].into_iter().for_each(Tallies::next_period);
        }
        if known.begin_day(now.wall.seconds().div_euclid(DAY_SECONDS)) {
            [clients, prefixes].into_iter().for_each(Tallies::next_day);
        }
    }

    pub(crate) fn shown(&self) -> CardinalityShown {
        let State { known, clients, prefixes, .. } = &*self.0.lock();
        let (clients, prefixes) = (clients.shown(), prefixes.shown());
        CardinalityShown { known: known.len() as u64, is_full: known.is_full(), clients, prefixes }
    }
}

impl Counter<'_> {
    /// Whether the series with this `key` was counted today. Then it needs no [`Self::admits`].
    #[inline]
    pub(crate) fn has_counted(&mut self, key: &[u8]) -> bool {
        let known = &mut self.state.known;
        known.find(known.fingerprint(key)) == Known::Today
    }

    /// Counts a metric. Returns whether it may pass. `key` tells its series from all others.
    #[inline]
    pub(crate) fn admits(&mut self, key: &[u8], name: &[u8]) -> bool {
        self.has_counted(key) || self.admits_first(key, name)
    }

    #[cold]
    fn admits_first(&mut self, key: &[u8], name: &[u8]) -> bool {
        let State { known, clients, prefixes, limit, learns_until, .. } = &mut *self.state;
        let series = known.fingerprint(key);
        let is_known = known.find(series) != Known::Never;
        // Without room to remember a series, nobody can tell whether it is new.
        if !is_known && known.is_full() {
            return true;
        }
        let is_new = !is_known && learns_until.is_none();
        let client = clients.of(self.from.peer.as_bytes());
        // A broker carries the series of many clients.
        if is_new && self.from.input != Input::Collect && limit.is_some_and(|limit| client.series() >= limit)
        {
            client.count_refused(name, series.0);
            return false;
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
