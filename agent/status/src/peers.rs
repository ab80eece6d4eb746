//! Judges the peers that send to this node: whether they are silent, and what their health reports say. No I/O.

use std::collections::BTreeMap;
use std::time::Duration;

use delivery::PEER_SILENCE_TIMEOUT;
use delivery::peers::PeerRecord;
use forwarder::{ClockReading, SteadyTime, WallTime};
use serde::{Deserialize, Serialize};

use crate::health::PeerHealthReport;
use crate::silence::{LocalOutages, SilenceTimer};

/// A sending peer in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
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
    /// See [`PeerRecord::is_indirect`].
    #[serde(skip)]
    pub is_indirect: bool,
    /// Whether the peer is overdue only because this node could not hear it.
    #[serde(skip)]
    pub is_excused: bool,
}

impl SavedPeer {
    /// The peer `name` as it was when the node saved it.
    pub(crate) fn view(self, name: &str) -> PeerView {
        let is_silent = self.silence_seconds >= PEER_SILENCE_TIMEOUT.as_secs() && self.sends_self_metrics;
        PeerView {
            name: name.to_owned(),
            last_seen_ms: self.last_seen_ms,
            silent_since_ms: is_silent.then_some(self.last_seen_ms),
            ..PeerView::default()
        }
    }
}

/// The peers of one node, by name.
#[derive(Debug, Default)]
pub(crate) struct PeerMonitor {
    peers: BTreeMap<String, MonitoredPeer>,
    /// The peers of the previous process, until an update has their records.
    saved_peers: BTreeMap<String, SavedPeer>,
    updated_at: SteadyTime,
}

/// The state of a peer that is saved across restarts.
#[derive(Debug, Clone, Copy, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedPeer {
    last_seen_ms: WallTime,
    silence_seconds: u64,
    sends_self_metrics: bool,
}

#[derive(Debug)]
struct MonitoredPeer {
    record: PeerRecord,
    /// Unlike the time in `record`, this may be before the start of the process.
    seen_at: SteadyTime,
    silence: SilenceTimer,
    /// The health report in `record`, if it is valid.
    health: Option<PeerHealthReport>,
}

impl PeerMonitor {
    pub(crate) fn from_saved(saved_peers: BTreeMap<String, SavedPeer>) -> Self {
        Self { saved_peers, ..Self::default() }
    }

    /// Takes the latest `records` of the peers of `node`, and advances their silence timers.
    pub(crate) fn update(
        &mut self,
        node: &str,
        records: BTreeMap<String, PeerRecord>,
        outages: &LocalOutages,
        reading: ClockReading,
    ) {
        let now = reading.steady();
        let mut previous_peers = std::mem::take(&mut self.peers);
        for (name, record) in records {
            let mut peer = MonitoredPeer {
                seen_at: record.seen_at,
                record,
                silence: SilenceTimer::new(PEER_SILENCE_TIMEOUT, Duration::ZERO),
                health: None,
            };
            let mut silent_since = peer.record.seen_at;

            if let Some(saved) = self.saved_peers.remove(&name)
                && peer.record.sent_at.is_none()
            {
                peer.seen_at = reading.to_steady(saved.last_seen_ms.min(reading.wall));
                peer.silence =
                    SilenceTimer::new(PEER_SILENCE_TIMEOUT, Duration::from_secs(saved.silence_seconds));
            }
            if let Some(previous) = previous_peers.remove(&name) {
                if previous.record.seen_at == peer.record.seen_at {
                    peer.seen_at = previous.seen_at;
                    peer.silence = previous.silence;
                    silent_since = self.updated_at;
                }
                if previous.record.health == peer.record.health {
                    peer.health = previous.health;
                }
            }

            peer.silence.tick(now.since(silent_since), outages.can_hear(&name));
            if peer.health.is_none()
                && let Some((json, _)) = &peer.record.health
            {
                peer.health = PeerHealthReport::parse(name.clone(), json, node);
            }
            self.peers.insert(name, peer);
        }
        self.updated_at = self.updated_at.max(now);
    }

    /// The peers that connect directly, by name.
    pub(crate) fn to_saved(&self, now: ClockReading) -> BTreeMap<String, SavedPeer> {
        let mut saved_peers = BTreeMap::new();
        for (name, peer) in self.peers.iter().filter(|(_, peer)| !peer.record.is_indirect) {
            let saved_peer = SavedPeer {
                last_seen_ms: now.to_wall(peer.seen_at),
                silence_seconds: peer.silence.elapsed().as_secs(),
                sends_self_metrics: peer.record.sends_self_metrics,
            };
            saved_peers.insert(name.clone(), saved_peer);
        }
        saved_peers
    }

    pub(crate) fn views(&self, now: ClockReading) -> Vec<PeerView> {
        let mut views = Vec::new();
        for (name, MonitoredPeer { record, seen_at, silence, .. }) in &self.peers {
            let last_seen_ms = now.to_wall(*seen_at);
            let is_silent = record.sends_self_metrics && silence.has_expired();
            let backlog = record.backlog;

            views.push(PeerView {
                name: name.clone(),
                last_seen_ms,
                last_sent_ms: record.sent_at,
                silent_since_ms: is_silent.then_some(last_seen_ms),
                backlog_metrics: backlog.map(|backlog| backlog.lines),
                backlog_oldest_ms: backlog
                    .filter(|backlog| backlog.lines > 0)
                    .map(|backlog| backlog.oldest),
                is_indirect: record.is_indirect,
                is_excused: !record.is_indirect && silence.excuses(now.steady().since(*seen_at)),
            });
        }
        views
    }

    /// The health of each peer that has reported it in the last few minutes.
    pub(crate) fn health_reports(&self, now: SteadyTime) -> Vec<PeerHealthReport> {
        let mut reports = Vec::new();
        for peer in self.peers.values() {
            if let Some((_, received_at)) = peer.record.health
                && now.since(received_at) < PEER_SILENCE_TIMEOUT
            {
                reports.extend(peer.health.clone());
            }
        }
        reports
    }
}

#[cfg(test)]
mod tests {
    use delivery::peers::PeerTracker;
    use forwarder::ClockOffset;
    use forwarder::wire::SenderStatus;
    use topology::model::SendingPeer;

    use super::*;

    const START: WallTime = WallTime(1_000_000);
    const SECOND: Duration = Duration::from_secs(1);

    /// A node with the peers `dmz`, which reports every minute, and `standby`, which does not.
    struct TestNode {
        tracker: PeerTracker,
        monitor: PeerMonitor,
        outages: LocalOutages,
        now: ClockReading,
    }

    impl TestNode {
        fn new() -> Self {
            let node = Self {
                tracker: PeerTracker::empty(),
                monitor: PeerMonitor::default(),
                outages: LocalOutages::default(),
                now: ClockReading { wall: START, wall_offset: ClockOffset(0) },
            };
            node.reload("standby");
            node
        }

        fn reload(&self, other_peer: &str) {
            let peers = [("dmz", true), (other_peer, false)]
                .map(|(name, sends_self_metrics)| SendingPeer { name: name.to_owned(), sends_self_metrics });
            self.tracker.reconfigure(&peers, &[], self.now.steady());
        }

        /// Runs for `duration`, and returns the view of `dmz`.
        fn run(&mut self, duration: Duration) -> PeerView {
            for _ in 0..duration.as_secs() {
                self.now.wall = self.now.wall + SECOND;
                self.monitor
                    .update("eu", self.tracker.records(), &self.outages, self.now);
            }

            let mut views = self.monitor.views(self.now);
            assert_eq!(views[1].silent_since_ms, None);
            views.remove(0)
        }
    }

    #[test]
    fn a_peer_that_should_report_is_silent_after_three_minutes() {
        let mut node = TestNode::new();
        assert_eq!(node.run(PEER_SILENCE_TIMEOUT - SECOND).silent_since_ms, None);
        assert_eq!(node.run(SECOND).silent_since_ms, Some(START));

        let seen_at = node.now.wall;
        node.tracker.on_direct_batch("dmz", SenderStatus::default(), node.now);
        assert_eq!(node.run(PEER_SILENCE_TIMEOUT - SECOND).silent_since_ms, None);
        assert_eq!(node.run(SECOND).silent_since_ms, Some(seen_at));
    }

    #[test]
    fn a_silence_continues_after_a_restart() {
        let mut node = TestNode::new();
        node.run(PEER_SILENCE_TIMEOUT);
        let saved_peers = node.monitor.to_saved(node.now);

        node.tracker = PeerTracker::empty();
        node.monitor = PeerMonitor::from_saved(saved_peers);
        node.reload("standby");
        assert_eq!(node.run(SECOND).silent_since_ms, Some(START));

        node.tracker.on_direct_batch("dmz", SenderStatus::default(), node.now);
        assert_eq!(node.run(SECOND).silent_since_ms, None);
    }

    #[test]
    fn an_outage_of_this_node_is_not_silence_of_a_peer() {
        for was_suspended in [false, true] {
            let mut node = TestNode::new();
            if was_suspended {
                node.now.wall = START + 2 * PEER_SILENCE_TIMEOUT;
            } else {
                node.outages.is_rejecting = true;
                node.run(2 * PEER_SILENCE_TIMEOUT);
                node.outages.is_rejecting = false;
            }

            let view = node.run(SECOND);
            assert_eq!((view.silent_since_ms, view.is_excused), (None, true));

            let view = node.run(PEER_SILENCE_TIMEOUT);
            assert_eq!((view.silent_since_ms, view.is_excused), (Some(START), false));
        }
    }

    #[test]
    fn neither_a_reload_nor_a_corrected_clock_hides_a_silent_peer() {
        let mut node = TestNode::new();
        node.run(PEER_SILENCE_TIMEOUT - SECOND);

        node.reload("new");
        node.now = ClockReading {
            wall: node.now.wall - 600 * SECOND,
            wall_offset: ClockOffset(-600_000),
        };

        assert_eq!(node.run(SECOND).silent_since_ms, Some(START - 600 * SECOND));
    }
}
