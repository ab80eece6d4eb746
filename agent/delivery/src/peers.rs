//! Tracks the peers that send metrics to this node, directly or through a broker: their last-seen time, backlog and
//! health. Also publishes this agent's own backlog, clock and health to its next hops.
//!
//! Memory is bounded, because only agents that the topology links to this node are tracked. Callers pass in the time.

pub(crate) mod clocks;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use forwarder::wire::{OwnStatusFeed, SenderBacklog, SenderStatus};
use forwarder::{ClockReading, SteadyTime, WallTime};
use parking_lot::Mutex;
use tokio::sync::watch;
use topology::model;

use crate::timeouts::STALE_REPORT_TIMEOUT;

pub use self::clocks::{PeerClockView, RecentClockLag};
use crate::peers::clocks::ClockSkewEstimator;

/// The sending peers of one node. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PeerTracker(Arc<PeerTrackerState>);

#[derive(Debug)]
struct PeerTrackerState {
    /// By node name.
    peers: Mutex<BTreeMap<String, PeerRecord>>,
    /// The logins at each broker with `verify_senders`, by broker name.
    verified_logins: Mutex<BTreeMap<String, Arc<model::BrokerLogins>>>,
    /// Publishes this agent's own status.
    status_publisher: watch::Sender<SenderStatus>,
    clocks: ClockSkewEstimator,
    status_feed: OwnStatusFeed,
}

/// What this node has last received from a peer.
#[derive(Debug, Clone, Default)]
pub struct PeerRecord {
    /// Whether the peer sends its self-metrics to this node every minute.
    pub sends_self_metrics: bool,
    /// Whether the peer's reports pass through a broker or go to a consumer. A slow database can then delay them, so
    /// missing reports do not indicate a failure.
    pub is_indirect: bool,
    /// When the peer was last seen. Initially the time at which it was added.
    pub seen_at: SteadyTime,
    /// The peer's clock reading in its latest report.
    pub sent_at: Option<WallTime>,
    /// The last known backlog of the node.
    pub backlog: Option<SenderBacklog>,
    /// The peer's latest health report, and when it arrived.
    pub health: Option<(Bytes, SteadyTime)>,
}

impl PeerRecord {
    /// Records a frame from the peer. Whatever its `status` omits keeps its last known value.
    fn update(&mut self, status: SenderStatus, now: ClockReading) {
        self.seen_at = now.steady();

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
            self.health = Some((health, self.seen_at));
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
        // A sender is indirect, unless it is also a direct peer.
        let mut senders: BTreeMap<_, _> = feeds.iter().map(|feed| (&feed.sender, None)).collect();
        senders.extend(direct_peers.iter().map(|peer| (&peer.name, Some(peer))));

        let mut peers = self.0.peers.lock();
        let mut previous_peers = std::mem::take(&mut *peers);
        for (name, direct_peer) in senders {
            let mut record = previous_peers
                .remove(name)
                .unwrap_or(PeerRecord { seen_at: now, ..PeerRecord::default() });
            record.is_indirect = direct_peer.is_none();
            record.sends_self_metrics = direct_peer.is_some_and(|peer| peer.sends_self_metrics);
            peers.insert(name.clone(), record);
        }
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

    /// Records a batch received directly from the node `name`, and the report on its frame.
    pub fn on_direct_batch(&self, name: &str, status: SenderStatus, now: ClockReading) {
        if let Some(sent_at) = status.clock {
            self.0.clocks.on_direct_frame(name, sent_at, now);
        }
        if let Some(peer) = self.0.peers.lock().get_mut(name) {
            peer.update(status, now);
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

        let is_latest = match (status.clock, peer.sent_at) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(sent_at), Some(previous)) => sent_at >= previous,
        };
        if is_latest || now.steady().since(peer.seen_at) >= STALE_REPORT_TIMEOUT {
            peer.update(status, now);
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
    pub fn verified_logins(&self, broker: &str) -> Option<Arc<model::BrokerLogins>> {
        self.0.verified_logins.lock().get(broker).cloned()
    }

    /// The brokers with `verify_senders`, if this node reads a queue.
    pub fn verifying_brokers(&self) -> Vec<String> {
        self.0.verified_logins.lock().keys().cloned().collect()
    }

    /// The only agent that has `login` at those brokers.
    pub fn owner_of_login(&self, login: &str) -> Option<String> {
        let brokers = self.0.verified_logins.lock();
        let scopes = brokers.values().filter_map(|logins| logins.scopes.get(login));
        let mut agents: BTreeSet<_> = scopes.flat_map(|scope| &scope.agents).collect();
        if agents.len() == 1 {
            agents.pop_first().cloned()
        } else {
            None
        }
    }

    /// The clock offsets of the nodes that send batches to this node, including through a broker.
    pub fn clocks(&self) -> &ClockSkewEstimator {
        &self.0.clocks
    }

    /// A copy of the record of each peer, by name.
    pub fn records(&self) -> BTreeMap<String, PeerRecord> {
        self.0.peers.lock().clone()
    }
}

#[cfg(test)]
mod tests {
    use forwarder::ClockOffset;

    use std::time::Duration;

    use super::*;
    use crate::timeouts::PEER_SILENCE_TIMEOUT;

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

    #[test]
    fn the_last_backlog_stays_known_until_the_node_reports_another() {
        let peers = example_peers();
        let backlog = || peers.records()["dmz"].backlog;
        assert_eq!(backlog(), None);

        let reported = Some(SenderBacklog { lines: 12, oldest: WallTime(700) });
        receive_batch(&peers, "dmz", reported, START);
        receive_batch(&peers, "dmz", None, START);
        assert_eq!(backlog(), reported);

        receive_batch(&peers, "dmz", Some(SenderBacklog::default()), START);
        assert_eq!(backlog(), Some(SenderBacklog::default()));
    }

    #[test]
    fn only_peers_are_kept() {
        let peers = example_peers();
        receive_batch(&peers, "broker", Some(SenderBacklog { lines: 12, oldest: WallTime(700) }), START);

        assert_eq!(peers.records().len(), 2);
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

        assert_eq!(peers.records()["dmz"].backlog.unwrap().oldest, START - 300 * MS);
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
            peers.records()["dmz"].backlog.map(|backlog| backlog.lines)
        };

        assert_eq!(backlog_after(5, 2000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START), Some(5));
        assert_eq!(backlog_after(9, 1000, START + PEER_SILENCE_TIMEOUT), Some(9), "its clock was set back");
    }
}
