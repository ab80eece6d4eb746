//! A node without I/O, for tests of the watermarks and of their ratings.

#![allow(clippy::unwrap_used, reason = "an invalid test topology fails its test")]

use std::sync::Arc;

use forwarder::WallTime;
use forwarder::wire::WatermarkMessages;
use futures_util::FutureExt as _;
use spool::{BacklogAcceptTimes, SeqRangeSet};
use topology::Topology;

use super::{
    Arrivals, ClockOffsets, OriginOutlooks, OutletUpdate, OverdueMessages, ProcessedMessageQuery,
    WatermarkMessage, WatermarkPlan, WatermarkSnapshot, WatermarkTracker,
};
use crate::replay::message::ReportedReplayProgress;

/// The site `us`, a broker and three consumers.
pub const BROKER_TOPOLOGY: &str = "mesh: m
brokers: { mq: { urls: [stomp://mq], acks: broker } }
agents: { us: { host: us, forward: { to: mq } } }
consumers:
  c1: { host: c1, from: mq, graphite: [g] }
  c2: { host: c2, from: mq, graphite: [g] }
  c3: { host: c3, from: mq, graphite: [g] }";
/// The site `us`, two hubs and the writer `eu`.
pub const HUB_TOPOLOGY: &str = "mesh: m
agents:
  us: { host: us, forward: { name: hubs, to: [h1, h2] } }
  h1: { host: h1, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: eu } }
  h2: { host: h2, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: eu } }
  eu: { host: eu, open: true, listen: { stomp: 0.0.0.0:1 }, forward: { name: db, to: 'graphite://g' } }";

/// A tracker, and what its updater would read from the rest of the node.
#[derive(Default)]
pub struct WatermarkTestNode {
    /// The tracker under test.
    pub watermark_tracker: WatermarkTracker,
    /// The send sequence numbers recorded in the node's spool.
    pub processed_seqs: SeqRangeSet,
    /// The messages that the node has given up on.
    pub overdue: Vec<OverdueMessages>,
    /// The unsent batches.
    pub backlog: BacklogAcceptTimes,
    /// Whether all of them are set aside.
    pub is_backlog_set_aside: bool,
    /// Whether the node announces a finished drain.
    pub is_drained: bool,
    /// The outlooks that it reports.
    pub outlooks: OriginOutlooks,
    /// The undelivered lines of a replay that it reports.
    pub replay_lines: Option<u64>,
    /// The clocks that it has measured.
    pub sender_clocks: ClockOffsets,
    /// The result of the last update.
    pub arrivals: Arrivals,
}

impl WatermarkTestNode {
    /// The node `name` of the topology `yaml`.
    pub fn new(yaml: &str, name: &str) -> Self {
        let mesh = Topology::parse(yaml).unwrap_or_else(|errors| panic!("{errors}"));
        let context = mesh.context_for_node(name);
        let plan = match mesh.agent(name) {
            Ok(agent) => WatermarkPlan::for_agent(&context, agent),
            Err(_) => WatermarkPlan::for_consumer(&context, mesh.consumer(name).unwrap()),
        };

        let node = Self::default();
        node.watermark_tracker.reconfigure(Arc::new(plan));
        node
    }

    /// Runs one update, and returns the watermarks of the first outlet. Its broker has confirmed the messages in
    /// `sent_seqs`.
    pub fn update(&mut self, sent_seqs: &SeqRangeSet, now: WallTime) -> WatermarkMessages {
        let tracker = &self.watermark_tracker;
        for ProcessedMessageQuery { feed, .. } in tracker.missing_messages() {
            tracker.mark_processed(&feed, &self.processed_seqs, now);
            if let Some(overdue) = tracker.give_up_on_overdue_messages(&feed, now) {
                tracker.mark_processed(&feed, &overdue.send_seqs, now);
                self.overdue.push(overdue);
            }
        }

        let outlet = &tracker.plan().outlets[0];
        let mut watermarks = tracker.input_watermarks(&outlet.queue, now);
        tracker.cap_at_backlog(&mut watermarks, &self.backlog, now);
        let sendable = if self.is_backlog_set_aside {
            &BacklogAcceptTimes::default()
        } else {
            &self.backlog
        };
        tracker.advance_sendable_watermarks(outlet, &self.backlog, sendable, now);

        let mut replay = ReportedReplayProgress::default();
        replay.remaining = self.replay_lines.unwrap_or(0);
        let update = OutletUpdate {
            watermarks,
            sent_messages: Some((sent_seqs.clone(), 100 * sent_seqs.count())),
            acknowledged: spool::SeqRangeSet::default(),
            is_drained: self.is_drained,
            outlooks: self.outlooks.clone(),
            replays: self.replay_lines.map(|_| vec![replay]),
        };
        tracker.advance_and_publish(outlet, update, &self.sender_clocks, now);
        self.arrivals = tracker.finish_update(&self.sender_clocks, now);

        tracker.subscribe(&outlet.name).next().now_or_never().unwrap()
    }

    /// Runs one update, and sends the watermarks directly to `next_hop`.
    pub fn send_watermarks(&mut self, next_hop: &Self, now: WallTime) {
        let name = self.watermark_tracker.plan().node.clone();
        for watermark in self.update(&SeqRangeSet::default(), now).iter() {
            next_hop.process(Some(&name), watermark, now);
        }
    }

    /// Receives `watermarks` that need not wait for earlier messages.
    pub fn receive_from_broker(&self, watermarks: &WatermarkMessages, now: WallTime) {
        for watermark in watermarks.iter() {
            self.receive_behind_backlog(watermark, now);
            self.process(None, watermark, now);
        }
    }

    /// Receives a watermark from the broker that does not take effect.
    pub fn receive_behind_backlog(&self, json: &[u8], now: WallTime) {
        let watermark = WatermarkMessage::decode(json).unwrap();
        let sender_clock = self.sender_clocks.get(&watermark.sender).copied().unwrap_or_default();
        self.watermark_tracker
            .on_watermark_arrived(&watermark, sender_clock, now);
    }

    /// Lets a watermark take effect that came from `peer`, or through a broker.
    pub fn process(&self, peer: Option<&str>, json: &[u8], now: WallTime) {
        if let Some(watermark) = WatermarkMessage::decode(json) {
            let sender_clock = self.sender_clocks.get(&watermark.sender).copied().unwrap_or_default();
            self.watermark_tracker
                .process_watermark(peer, watermark, sender_clock, now);
        }
    }

    /// Merges the `/marks.json` of `competitor`.
    pub fn query_competitor(&self, competitor: &Self, now: WallTime) {
        let response = serde_json::to_vec(&competitor.watermark_tracker.snapshot_for_competitors()).unwrap();
        self.watermark_tracker
            .merge_snapshot(serde_json::from_slice(&response).unwrap(), now);
    }

    /// The current state of the tracker.
    pub fn snapshot(&self, now: WallTime) -> WatermarkSnapshot {
        self.watermark_tracker.snapshot(&self.sender_clocks, now)
    }
}
