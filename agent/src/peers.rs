//! Tracks the peers that send metrics to this node, directly or through a broker: their last-seen time, backlog and
//! health. Also publishes this agent's own backlog, clock and health to its next hops.
//!
//! Memory is bounded, because only agents that the topology links to this node are tracked. Callers pass in the time.

pub(crate) mod clocks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::wire::{News, NewsFeed, Waiting};
use forwarder::{Reading, Steady, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use topology::model;

use crate::peers::clocks::Clocks;

/// A peer is silent if it sends nothing for this long. Peers send self-metrics once per minute.
pub(crate) const SILENT_AFTER: Duration = Duration::from_secs(3 * 60);
/// If only seemingly stale reports arrive for this long, the peer's clock must have been set back.
const STALE_REPORT_TIMEOUT: Duration = Duration::from_secs(SILENT_AFTER.as_secs() / 2);

/// The sending peers of one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Neighbours(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    /// By node name.
    known: Mutex<BTreeMap<String, Known>>,
    /// Publishes this agent's own status.
    reports: watch::Sender<News>,
    clocks: Clocks,
    news: NewsFeed,
}

#[derive(Debug)]
struct Known {
    /// Whether the peer sends its self-metrics to this node every minute.
    reports: bool,
    /// See [`NeighbourShown::is_indirect`].
    is_indirect: bool,
    heard: Heard,
}

/// What this node has last received from a peer.
#[derive(Debug, Clone)]
struct Heard {
    /// When the peer was last seen. Initially the time this agent started.
    at: Steady,
    /// The peer's clock reading in its latest report.
    sent_at: Option<Wall>,
    /// The last known backlog of the node.
    waiting: Option<Waiting>,
    /// The peer's latest health report, and when it arrived.
    health: Option<(Bytes, Steady)>,
}

/// A sending peer in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourShown {
    /// The peer's node name.
    pub name: String,
    /// When the peer was last seen, or when this agent started if it has never been seen.
    pub last_seen_ms: Wall,
    /// Equal to `last_seen_ms` if the peer is silent but expected to report every minute.
    pub silent_since_ms: Option<Wall>,
    /// The number of metrics in the peer's last reported backlog.
    pub backlog_metrics: Option<i64>,
    /// When the oldest of them was accepted. `None` without a backlog.
    pub backlog_oldest_ms: Option<Wall>,
    /// Whether the peer's reports pass through a broker or go to a consumer. A slow database can then delay them, so
    /// missing reports do not indicate a failure.
    #[serde(skip)]
    pub is_indirect: bool,
}

impl Known {
    fn view(&self, name: &str, now: Reading) -> NeighbourShown {
        let last_seen_ms = now.to_wall(self.heard.at);
        let is_silent = self.reports && now.steady().since(self.heard.at) >= SILENT_AFTER;
        let backlog = self.heard.waiting;

        NeighbourShown {
            name: name.to_owned(),
            is_indirect: self.is_indirect,
            last_seen_ms,
            silent_since_ms: is_silent.then_some(last_seen_ms),
            backlog_metrics: backlog.map(|backlog| backlog.lines),
            backlog_oldest_ms: backlog.filter(|backlog| backlog.lines > 0).map(|backlog| backlog.oldest),
        }
    }
}

impl Heard {
    fn new(now: Steady) -> Self {
        Self { at: now, sent_at: None, waiting: None, health: None }
    }

    /// Records a frame from the peer. Whatever its `status` omits keeps its last known value.
    fn update(&mut self, status: News, now: Reading) {
        self.at = now.steady();
        if let Some(sent_at) = status.clock {
            self.sent_at = Some(sent_at);
        }

        if let Some(mut backlog) = status.waiting {
            // Convert to the local clock, so that the backlog age is correct despite clock skew.
            if let Some(sent_at) = status.clock {
                backlog.oldest = now.wall - sent_at.since(backlog.oldest);
            }
            self.waiting = Some(backlog);
        }

        if let Some(health) = status.health {
            self.health = Some((health, self.at));
        }
    }
}

impl Neighbours {
    /// Creates a tracker with no peers.
    pub fn none() -> Self {
        let status_publisher = watch::Sender::default();
        let status_feed = NewsFeed::of(&status_publisher);
        Self(Arc::new(Inner {
            known: Mutex::default(),
            reports: status_publisher,
            clocks: Clocks::default(),
            news: status_feed,
        }))
    }

    /// Applies a topology loaded at `now`. Tracks the `direct_peers` and the senders of all `feeds`, preserving the state
    /// of peers that remain.
    pub(crate) fn set(&self, direct_peers: &[model::Neighbour], feeds: &[model::Feed], now: Steady) {
        let mut peers = self.0.known.lock();
        let previous_peers = std::mem::take(&mut *peers);

        // A sender is indirect, unless it is also a direct peer.
        for feed in feeds {
            let state = Known { reports: false, is_indirect: true, heard: Heard::new(now) };
            peers.insert(feed.sender.clone(), state);
        }
        for peer in direct_peers {
            let state = Known { reports: peer.reports, is_indirect: false, heard: Heard::new(now) };
            peers.insert(peer.name.clone(), state);
        }

        for (name, previous_state) in previous_peers {
            if let Some(state) = peers.get_mut(&name) {
                state.heard = previous_state.heard;
            }
        }
    }

    /// Returns a feed of this agent's backlog reports, to piggyback on one connection to another node.
    pub fn news(&self) -> NewsFeed {
        self.0.news.clone()
    }

    /// Publishes this agent's backlog at `now` to the next hops.
    pub fn report(&self, backlog: Waiting, now: Wall) {
        self.0.reports.send_modify(|status| {
            status.waiting = Some(backlog);
            status.clock = Some(now);
        });
    }

    /// Sets the `health` to include in the next report.
    pub(crate) fn report_health(&self, health: Bytes) {
        self.0.reports.send_if_modified(|status| {
            status.health = Some(health);
            // The health alone does not trigger a report.
            false
        });
    }

    /// Returns the health of each peer that has reported it in the last few minutes.
    pub(crate) fn healths(&self, now: Steady) -> Vec<(String, Bytes)> {
        let mut reports = Vec::new();
        for (name, peer) in self.0.known.lock().iter() {
            if let Some((health, received_at)) = &peer.heard.health
                && now.since(*received_at) < SILENT_AFTER
            {
                reports.push((name.clone(), health.clone()));
            }
        }
        reports
    }

    /// Records a batch received directly from the node `name`, and the report on its frame.
    pub fn heard(&self, name: &str, status: News, now: Reading) {
        if let Some(sent_at) = status.clock {
            self.0.clocks.heard(name, sent_at, now);
        }
        if let Some(peer) = self.0.known.lock().get_mut(name) {
            peer.heard.update(status, now);
        }
    }

    /// Records a report from the node `name` received through a broker. Brokers reorder messages, so stale reports are
    /// ignored, unless they persist for so long that the node's clock must have been set back.
    pub(crate) fn heard_through_broker(&self, name: &str, status: News, now: Reading) {
        if status.waiting.is_none() {
            return;
        }
        let mut peers = self.0.known.lock();
        let Some(peer) = peers.get_mut(name) else { return };

        let is_latest = match (status.clock, peer.heard.sent_at) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(sent_at), Some(previous)) => sent_at >= previous,
        };
        if is_latest || now.steady().since(peer.heard.at) >= STALE_REPORT_TIMEOUT {
            peer.heard.update(status, now);
        }
    }

    /// The clock offsets of the nodes that send batches to this node, including through a broker.
    pub(crate) fn clocks(&self) -> &Clocks {
        &self.0.clocks
    }

    /// Returns the status of each peer at `now`.
    pub fn shown(&self, now: Reading) -> Vec<NeighbourShown> {
        self.0.known.lock().iter().map(|(name, peer)| peer.view(name, now)).collect()
    }
}

#[cfg(test)]
mod tests {
    use forwarder::Offset;

    use super::*;

    const START: Wall = Wall(1_000_000);
    const MS: Duration = Duration::from_millis(1);

    fn at(wall: Wall) -> Reading {
        Reading { wall, stepped: Offset(0) }
    }

    fn example_peers() -> Neighbours {
        let peer = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        let peers = Neighbours::none();
        peers.set(&[peer("dmz", true), peer("standby", false)], &[], at(START).steady());
        peers
    }

    fn hear(peers: &Neighbours, name: &str, backlog: Option<Waiting>, wall: Wall) {
        peers.heard(name, News { waiting: backlog, ..News::default() }, at(wall));
    }

    /// Checks when the nodes `dmz` and `standby` are shown as silent at `now`.
    fn check_silent(peers: &Neighbours, now: Wall, expected: Option<Wall>) {
        let silent_since: Vec<_> = peers.shown(at(now)).iter().map(|node| node.silent_since_ms).collect();
        assert_eq!(silent_since, [expected, None], "at {now:?}");
    }

    #[test]
    fn a_peer_that_should_report_is_silent_after_three_minutes() {
        let peers = example_peers();
        check_silent(&peers, START + SILENT_AFTER - MS, None);
        check_silent(&peers, START + SILENT_AFTER, Some(START));

        let seen_at = START + SILENT_AFTER + 7 * MS;
        hear(&peers, "dmz", None, seen_at);
        check_silent(&peers, seen_at, None);
        check_silent(&peers, seen_at + SILENT_AFTER, Some(seen_at));
        check_silent(&peers, Wall(0), None);
    }

    #[test]
    fn a_reload_does_not_hide_a_silent_peer() {
        let peers = example_peers();
        hear(&peers, "dmz", None, START + 7 * MS);

        let peer = |name: &str, reports| model::Neighbour { name: name.to_owned(), reports };
        peers.set(&[peer("dmz", true), peer("new", false)], &[], at(START + SILENT_AFTER).steady());

        check_silent(&peers, START + SILENT_AFTER + 7 * MS, Some(START + 7 * MS));
    }

    #[test]
    fn the_last_backlog_stays_known_until_the_node_reports_another() {
        let peers = example_peers();
        let backlog = || {
            let dmz = peers.shown(at(START)).swap_remove(0);
            (dmz.backlog_metrics, dmz.backlog_oldest_ms)
        };
        assert_eq!(backlog(), (None, None));

        hear(&peers, "dmz", Some(Waiting { lines: 12, oldest: Wall(700) }), START);
        hear(&peers, "dmz", None, START);
        assert_eq!(backlog(), (Some(12), Some(Wall(700))));

        hear(&peers, "dmz", Some(Waiting::default()), START);
        assert_eq!(backlog(), (Some(0), None));
    }

    #[test]
    fn only_peers_are_kept() {
        let peers = example_peers();
        hear(&peers, "broker", Some(Waiting { lines: 12, oldest: Wall(700) }), START);

        assert_eq!(peers.shown(at(START)).len(), 2);
    }

    #[test]
    fn the_next_nodes_learn_the_backlog() {
        let peers = example_peers();
        let backlog = Waiting { lines: 12, oldest: Wall(800) };

        peers.report(backlog, Wall(900));

        assert_eq!(
            peers.news().take(),
            News { waiting: Some(backlog), clock: Some(Wall(900)), health: None }
        );
    }

    #[test]
    fn clock_skew_does_not_change_the_age_of_a_backlog() {
        let peers = example_peers();
        let status = News {
            waiting: Some(Waiting { lines: 1, oldest: Wall(700) }),
            clock: Some(Wall(1000)),
            health: None,
        };

        peers.heard("dmz", status, at(START));

        assert_eq!(peers.shown(at(START))[0].backlog_oldest_ms, Some(START - 300 * MS));
    }

    #[test]
    fn a_corrected_clock_does_not_hide_a_silent_peer() {
        let now = Reading { wall: Wall(7) + SILENT_AFTER, stepped: Wall(7).ahead_of(START) };
        assert_eq!(example_peers().shown(now)[0].silent_since_ms, Some(Wall(7)));
    }

    #[test]
    fn a_report_that_was_overtaken_at_the_broker_is_ignored() {
        let peers = example_peers();
        let backlog_after = |lines, sent_at, now| {
            let status = News {
                waiting: Some(Waiting { lines, oldest: Wall(0) }),
                clock: Some(Wall(sent_at)),
                health: None,
            };
            peers.heard_through_broker("dmz", status, at(now));
            peers.shown(at(now))[0].backlog_metrics
        };

        assert_eq!(backlog_after(5, 2000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START + SILENT_AFTER), Some(9), "its clock was set back");
    }
}
