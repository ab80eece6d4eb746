//! Tracks the peers that send metrics to this node, directly or through a broker: their last-seen time, backlog and
//! health. Also publishes this agent's own backlog, clock and health to its next hops.
//!
//! Memory is bounded, because only agents that the topology links to this node are tracked. Callers pass in the time.

pub mod clocks;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::wire::{OwnStatusFeed, SenderBacklog, SenderStatus};
use forwarder::{ClockReading, SteadyTime, WallTime};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use topology::model;

use crate::peers::clocks::ClockSkewEstimator;

/// A peer is silent if it sends nothing for this long. Peers send self-metrics once per minute.
pub const PEER_SILENCE_TIMEOUT: Duration = Duration::from_secs(3 * 60);
/// If only seemingly stale reports arrive for this long, the peer's clock must have been set back.
const STALE_REPORT_TIMEOUT: Duration = Duration::from_secs(PEER_SILENCE_TIMEOUT.as_secs() / 2);
/// A longer interval between two ticks means that this node was suspended.
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(30);

/// The sending peers of one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerTracker(Arc<PeerTrackerState>);

#[derive(Debug)]
struct PeerTrackerState {
    /// By node name.
    peers: Mutex<BTreeMap<String, PeerState>>,
    /// The logins at each broker with `verify_senders`, by broker name.
    verified_logins: Mutex<BTreeMap<String, Arc<model::BrokerLogins>>>,
    /// Publishes this agent's own status.
    status_publisher: watch::Sender<SenderStatus>,
    clocks: ClockSkewEstimator,
    status_feed: OwnStatusFeed,
}

#[derive(Debug)]
struct PeerState {
    /// Whether the peer sends its self-metrics to this node every minute.
    sends_self_metrics: bool,
    /// See [`PeerView::is_indirect`].
    is_indirect: bool,
    latest: LatestPeerStatus,
}

/// The latest status received from a peer.
#[derive(Debug, Clone)]
struct LatestPeerStatus {
    /// When the peer was last seen. Initially the time this agent started.
    received_at: SteadyTime,
    /// The time since then in which this node could have received from the peer, up to `counted_until`.
    silence: Duration,
    counted_until: SteadyTime,
    /// The peer's clock reading in its latest report.
    sent_at: Option<WallTime>,
    /// The last known backlog of the node.
    backlog: Option<SenderBacklog>,
    /// The peer's latest health report, and when it arrived.
    health: Option<(Bytes, SteadyTime)>,
}

/// A sending peer in `/status.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerView {
    /// The peer's node name.
    pub name: String,
    /// When the peer was last seen, or when this agent started if it has never been seen.
    pub last_seen_ms: WallTime,
    /// When the peer sent its latest report, on its own clock. A broker can deliver a report long afterwards.
    #[serde(default)]
    pub last_sent_ms: Option<WallTime>,
    /// Equal to `last_seen_ms` if the peer is silent but expected to report every minute.
    pub silent_since_ms: Option<WallTime>,
    /// The number of metrics in the peer's last reported backlog.
    pub backlog_metrics: Option<i64>,
    /// When the oldest of them was accepted. `None` without a backlog.
    pub backlog_oldest_ms: Option<WallTime>,
    /// Whether the peer's reports pass through a broker or go to a consumer. A slow database can then delay them, so
    /// missing reports do not indicate a failure.
    #[serde(skip)]
    pub is_indirect: bool,
}

impl PeerState {
    fn view(&self, name: &str, now: ClockReading) -> PeerView {
        let last_seen_ms = now.to_wall(self.latest.received_at);
        let is_silent =
            self.sends_self_metrics && self.latest.silence_at(now.steady()) >= PEER_SILENCE_TIMEOUT;
        let backlog = self.latest.backlog;

        PeerView {
            name: name.to_owned(),
            is_indirect: self.is_indirect,
            last_seen_ms,
            last_sent_ms: self.latest.sent_at,
            silent_since_ms: is_silent.then_some(last_seen_ms),
            backlog_metrics: backlog.map(|backlog| backlog.lines),
            backlog_oldest_ms: backlog
                .filter(|backlog| backlog.lines > 0)
                .map(|backlog| backlog.oldest),
        }
    }
}

impl LatestPeerStatus {
    fn new(now: SteadyTime) -> Self {
        Self {
            received_at: now,
            silence: Duration::ZERO,
            counted_until: now,
            sent_at: None,
            backlog: None,
            health: None,
        }
    }

    fn silence_at(&self, now: SteadyTime) -> Duration {
        self.silence + now.since(self.counted_until).min(MAX_TICK_INTERVAL)
    }

    /// Records a frame from the peer. Whatever its `status` omits keeps its last known value.
    fn update(&mut self, status: SenderStatus, now: ClockReading) {
        self.received_at = now.steady();
        self.silence = Duration::ZERO;
        self.counted_until = now.steady();

        if let Some(sent_at) = status.clock {
            self.sent_at = Some(sent_at);
        }

        if let Some(mut backlog) = status.backlog {
            // Convert to the local clock, so that the backlog age is correct despite clock skew.
            if let Some(sent_at) = status.clock {
                backlog.oldest = now.wall - sent_at.since(backlog.oldest);
            }
            self.backlog = Some(backlog);
        }

        if let Some(health) = status.health {
            self.health = Some((health, self.received_at));
        }
    }
}

impl PeerTracker {
    /// Creates a tracker with no peers.
    pub fn empty() -> Self {
        let status_publisher = watch::Sender::default();
        let status_feed = OwnStatusFeed::subscribe(&status_publisher);
        Self(Arc::new(PeerTrackerState {
            verified_logins: Mutex::default(),
            peers: Mutex::default(),
            status_publisher,
            clocks: ClockSkewEstimator::default(),
            status_feed,
        }))
    }

    /// Applies a topology loaded at `now`. Tracks the `direct_peers` and the senders of all `feeds`, preserving the
    /// state of peers that remain.
    pub fn reconfigure(
        &self,
        direct_peers: &[model::SendingPeer],
        feeds: &[model::InboundFeed],
        now: SteadyTime,
    ) {
        let mut peers = self.0.peers.lock();
        let previous_peers = std::mem::take(&mut *peers);

        // A sender is indirect, unless it is also a direct peer.
        for feed in feeds {
            let state = PeerState {
                sends_self_metrics: false,
                is_indirect: true,
                latest: LatestPeerStatus::new(now),
            };
            peers.insert(feed.sender.clone(), state);
        }
        for peer in direct_peers {
            let state = PeerState {
                sends_self_metrics: peer.sends_self_metrics,
                is_indirect: false,
                latest: LatestPeerStatus::new(now),
            };
            peers.insert(peer.name.clone(), state);
        }

        for (name, previous_state) in previous_peers {
            if let Some(state) = peers.get_mut(&name) {
                state.latest = previous_state.latest;
            }
        }
    }

    /// Advances the silence timers of the peers that this node `can_receive_from`. Call this about once per second.
    pub fn tick(&self, can_receive_from: impl Fn(&str) -> bool, now: SteadyTime) {
        for (name, peer) in self.0.peers.lock().iter_mut() {
            if can_receive_from(name) {
                peer.latest.silence = peer.latest.silence_at(now);
            }
            peer.latest.counted_until = now;
        }
    }

    /// Whether the peer `name` is overdue only because this node could not receive from it.
    pub fn is_silence_excused(&self, name: &str, now: SteadyTime) -> bool {
        let peers = self.0.peers.lock();
        let Some(peer) = peers.get(name) else { return false };

        let silence = peer.latest.silence_at(now);
        let excused_time = now.since(peer.latest.received_at).saturating_sub(silence);
        !peer.is_indirect && excused_time > MAX_TICK_INTERVAL && silence < PEER_SILENCE_TIMEOUT
    }

    /// Returns a feed of this agent's backlog reports, to piggyback on one connection to another node.
    pub fn sender_status_feed(&self) -> OwnStatusFeed {
        self.0.status_feed.clone()
    }

    /// Publishes this agent's backlog at `now` to the next hops.
    pub fn publish_backlog(&self, backlog: SenderBacklog, now: WallTime) {
        self.0.status_publisher.send_modify(|status| {
            status.backlog = Some(backlog);
            status.clock = Some(now);
        });
    }

    /// Sets the `health` to include in the next report.
    pub fn set_own_health(&self, health: Bytes) {
        self.0.status_publisher.send_if_modified(|status| {
            status.health = Some(health);
            // The health alone does not trigger a report.
            false
        });
    }

    /// Returns the health of each peer that has reported it in the last few minutes.
    pub fn health_reports(&self, now: SteadyTime) -> Vec<(String, Bytes)> {
        let mut reports = Vec::new();
        for (name, peer) in self.0.peers.lock().iter() {
            if let Some((health, received_at)) = &peer.latest.health
                && now.since(*received_at) < PEER_SILENCE_TIMEOUT
            {
                reports.push((name.clone(), health.clone()));
            }
        }
        reports
    }

    /// Records a batch received directly from the node `name`, and the report on its frame.
    pub fn on_direct_batch(&self, name: &str, status: SenderStatus, now: ClockReading) {
        if let Some(sent_at) = status.clock {
            self.0.clocks.on_direct_frame(name, sent_at, now);
        }
        if let Some(peer) = self.0.peers.lock().get_mut(name) {
            peer.latest.update(status, now);
        }
    }

    /// Records a report from the node `name` received through a broker. Brokers reorder messages, so stale reports are
    /// ignored, unless they persist for so long that the node's clock must have been set back.
    pub(crate) fn on_status_through_broker(&self, name: &str, status: SenderStatus, now: ClockReading) {
        if status.backlog.is_none() {
            return;
        }
        let mut peers = self.0.peers.lock();
        let Some(peer) = peers.get_mut(name) else { return };

        let is_latest = match (status.clock, peer.latest.sent_at) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(sent_at), Some(previous)) => sent_at >= previous,
        };
        if is_latest || now.steady().since(peer.latest.received_at) >= STALE_REPORT_TIMEOUT {
            peer.latest.update(status, now);
        }
    }

    /// Sets the logins at the brokers with `verify_senders`. Open subscriptions use them from their next message.
    pub fn set_verified_logins(&self, logins_by_broker: &BTreeMap<String, model::BrokerLogins>) {
        *self.0.verified_logins.lock() = logins_by_broker
            .iter()
            .map(|(broker, logins)| (broker.clone(), Arc::new(logins.clone())))
            .collect();
    }

    /// The logins at `broker`, if it has `verify_senders`.
    pub(crate) fn verified_logins(&self, broker: &str) -> Option<Arc<model::BrokerLogins>> {
        self.0.verified_logins.lock().get(broker).cloned()
    }

    /// The clock offsets of the nodes that send batches to this node, including through a broker.
    pub fn clocks(&self) -> &ClockSkewEstimator {
        &self.0.clocks
    }

    /// Returns the status of each peer at `now`.
    pub fn views(&self, now: ClockReading) -> Vec<PeerView> {
        self.0
            .peers
            .lock()
            .iter()
            .map(|(name, peer)| peer.view(name, now))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use super::*;

    const START: WallTime = WallTime(1_000_000);
    const MS: Duration = Duration::from_millis(1);

    fn clock_reading(wall: WallTime) -> ClockReading {
        ClockReading { wall, wall_offset: ClockOffset(0) }
    }

    fn example_peers() -> PeerTracker {
        let peer =
            |name: &str, sends_self_metrics| model::SendingPeer { name: name.to_owned(), sends_self_metrics };
        let peers = PeerTracker::empty();
        peers.reconfigure(&[peer("dmz", true), peer("standby", false)], &[], clock_reading(START).steady());
        peers
    }

    fn receive_batch(peers: &PeerTracker, name: &str, backlog: Option<SenderBacklog>, wall: WallTime) {
        peers.on_direct_batch(name, SenderStatus { backlog, ..SenderStatus::default() }, clock_reading(wall));
    }

    fn tick_until(peers: &PeerTracker, end: SteadyTime) {
        let start = peers.0.peers.lock()["dmz"].latest.counted_until;
        for time in (start.0..end.0).step_by(1000) {
            peers.tick(|_| true, SteadyTime(time));
        }
    }

    /// Checks when the nodes `dmz` and `standby` are shown as silent at `now`.
    fn assert_silent_since(peers: &PeerTracker, now: WallTime, expected: Option<WallTime>) {
        tick_until(peers, clock_reading(now).steady());
        let silent_since: Vec<_> = peers
            .views(clock_reading(now))
            .iter()
            .map(|node| node.silent_since_ms)
            .collect();
        assert_eq!(silent_since, [expected, None], "at {now:?}");
    }

    #[test]
    fn a_peer_that_should_report_is_silent_after_three_minutes() {
        let peers = example_peers();
        assert_silent_since(&peers, START + PEER_SILENCE_TIMEOUT - MS, None);
        assert_silent_since(&peers, START + PEER_SILENCE_TIMEOUT, Some(START));

        let seen_at = START + PEER_SILENCE_TIMEOUT + 7 * MS;
        receive_batch(&peers, "dmz", None, seen_at);
        assert_silent_since(&peers, seen_at, None);
        assert_silent_since(&peers, seen_at + PEER_SILENCE_TIMEOUT, Some(seen_at));
        assert_silent_since(&peers, WallTime(0), None);
    }

    #[test]
    fn an_outage_of_this_node_is_not_silence_of_a_peer() {
        let resumed_at = START + 2 * PEER_SILENCE_TIMEOUT;
        for was_suspended in [false, true] {
            let peers = example_peers();
            peers.tick(|_| was_suspended, clock_reading(resumed_at).steady());
            assert_silent_since(&peers, resumed_at, None);
            assert!(peers.is_silence_excused("dmz", clock_reading(resumed_at).steady()));

            let deadline = resumed_at + PEER_SILENCE_TIMEOUT;
            assert_silent_since(&peers, deadline, Some(START));
            assert!(!peers.is_silence_excused("dmz", clock_reading(deadline).steady()));
        }
    }

    #[test]
    fn a_reload_does_not_hide_a_silent_peer() {
        let peers = example_peers();
        receive_batch(&peers, "dmz", None, START + 7 * MS);

        let peer =
            |name: &str, sends_self_metrics| model::SendingPeer { name: name.to_owned(), sends_self_metrics };
        peers.reconfigure(
            &[peer("dmz", true), peer("new", false)],
            &[],
            clock_reading(START + PEER_SILENCE_TIMEOUT).steady(),
        );

        assert_silent_since(&peers, START + PEER_SILENCE_TIMEOUT + 7 * MS, Some(START + 7 * MS));
    }

    #[test]
    fn the_last_backlog_stays_known_until_the_node_reports_another() {
        let peers = example_peers();
        let backlog = || {
            let dmz = peers.views(clock_reading(START)).swap_remove(0);
            (dmz.backlog_metrics, dmz.backlog_oldest_ms)
        };
        assert_eq!(backlog(), (None, None));

        receive_batch(&peers, "dmz", Some(SenderBacklog { lines: 12, oldest: WallTime(700) }), START);
        receive_batch(&peers, "dmz", None, START);
        assert_eq!(backlog(), (Some(12), Some(WallTime(700))));

        receive_batch(&peers, "dmz", Some(SenderBacklog::default()), START);
        assert_eq!(backlog(), (Some(0), None));
    }

    #[test]
    fn only_peers_are_kept() {
        let peers = example_peers();
        receive_batch(&peers, "broker", Some(SenderBacklog { lines: 12, oldest: WallTime(700) }), START);

        assert_eq!(peers.views(clock_reading(START)).len(), 2);
    }

    #[test]
    fn the_next_nodes_learn_the_backlog() {
        let peers = example_peers();
        let backlog = SenderBacklog { lines: 12, oldest: WallTime(800) };

        peers.publish_backlog(backlog, WallTime(900));

        assert_eq!(
            peers.sender_status_feed().take_update(),
            SenderStatus {
                backlog: Some(backlog),
                clock: Some(WallTime(900)),
                health: None
            }
        );
    }

    #[test]
    fn clock_skew_does_not_change_the_age_of_a_backlog() {
        let peers = example_peers();
        let status = SenderStatus {
            backlog: Some(SenderBacklog { lines: 1, oldest: WallTime(700) }),
            clock: Some(WallTime(1000)),
            health: None,
        };

        peers.on_direct_batch("dmz", status, clock_reading(START));

        assert_eq!(peers.views(clock_reading(START))[0].backlog_oldest_ms, Some(START - 300 * MS));
    }

    #[test]
    fn a_corrected_clock_does_not_hide_a_silent_peer() {
        let now = ClockReading {
            wall: WallTime(7) + PEER_SILENCE_TIMEOUT,
            wall_offset: WallTime(7).offset_from(START),
        };
        let peers = example_peers();
        tick_until(&peers, now.steady());
        assert_eq!(peers.views(now)[0].silent_since_ms, Some(WallTime(7)));
    }

    #[test]
    fn a_report_that_was_overtaken_at_the_broker_is_ignored() {
        let peers = example_peers();
        let backlog_after = |lines, sent_at, now| {
            let status = SenderStatus {
                backlog: Some(SenderBacklog { lines, oldest: WallTime(0) }),
                clock: Some(WallTime(sent_at)),
                health: None,
            };
            peers.on_status_through_broker("dmz", status, clock_reading(now));
            peers.views(clock_reading(now))[0].backlog_metrics
        };

        assert_eq!(backlog_after(5, 2000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START + PEER_SILENCE_TIMEOUT), Some(9), "its clock was set back");
    }
}
