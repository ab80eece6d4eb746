//! The wire format of a watermark: JSON in a frame header.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use forwarder::wire::{MAX_WATERMARK_BYTES, WatermarkMessages};
use forwarder::{ClockOffset, WallTime};
use serde::{Deserialize, Serialize};
use spool::SeqRangeSet;

use super::node_records::RecordPage;
use super::unverified::UnverifiedRange;
use super::{AgentDowntime, BacklogOutlook, OriginOutlooks};
use crate::replay::message::ReportedReplayProgress;
use crate::timeouts::MIN_CLOCK_STEP;

/// Approximate size limit for the timestamps in one message. Names and send sequence numbers fit in the rest of the
/// header.
const MAX_TIMESTAMP_BYTES_PER_MESSAGE: usize = 3000;
/// The JSON size of one timestamp entry, excluding the origin name.
const TIMESTAMP_ENTRY_BYTES: usize = 18;
/// The JSON size of one set-aside entry, excluding the names.
const SET_ASIDE_ENTRY_BYTES: usize = 40;
/// The JSON size of one relayed outlook, excluding the origin name.
const OUTLOOK_ENTRY_BYTES: usize = 210;
/// Bounds the memory per watermark. That many parts hold thousands of origins.
const MAX_SPANS: usize = 256;

/// The watermark of each origin, on that origin's clock. Origins with an unknown watermark have no entry.
pub type OriginWatermarks = BTreeMap<String, WallTime>;

/// Asserts that a backlog's next hop has confirmed everything accepted before `times`, except for recorded losses.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WatermarkClaim {
    pub(super) times: OriginWatermarks,
    /// The messages that carried the most recent of these metrics to a broker.
    #[serde(skip_serializing_if = "SeqRangeSet::is_empty")]
    #[serde(rename = "tickets")]
    pub(super) send_seqs: SeqRangeSet,
    /// Set by 0.7.0 while it may still resend the listed messages. Such a watermark is ignored.
    #[serde(skip_serializing)]
    pub(super) is_provisional: bool,
    /// The total number of lines that the backlog has delivered to a broker. It shows how large the messages are.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) lines: Option<u64>,
    /// The ranges of origin names that these parts of a split watermark cover. Empty if it is not split.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) spans: BTreeSet<AlphabeticalOriginRange>,
    /// The origins whose `times` are held back by set-aside batches.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) set_aside: BTreeMap<String, SetAsideDelay>,
    /// For a sender with aggregates: how much older than its watermark the points in its open buckets can be.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) aggregation_seconds: BTreeMap<String, u64>,
}

/// How far a watermark is held back by batches that are set aside, in retry backoff or orphaned.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetAsideDelay {
    /// The node that has the batches.
    pub node: String,
    pub(super) delay_ms: u64,
}

impl SetAsideDelay {
    /// The length of the delay.
    pub fn duration(&self) -> Duration {
        Duration::from_millis(self.delay_ms)
    }

    /// Where `watermark` would be without this delay.
    pub(super) fn add_to(&self, watermark: WallTime) -> WallTime {
        WallTime(watermark.0.saturating_add_unsigned(self.delay_ms))
    }
}

/// The origin names, in sort order, for which one part of a split watermark is responsible.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct AlphabeticalOriginRange {
    start: String,
    /// Exclusive. `None` in the last part.
    end: Option<String>,
}

impl AlphabeticalOriginRange {
    fn contains(&self, origin: &str) -> bool {
        self.start.as_str() <= origin && self.end.as_deref().is_none_or(|end| origin < end)
    }
}

impl WatermarkClaim {
    /// Whether this claim would list `origin` if the sender had a watermark for it.
    pub(super) fn covers(&self, origin: &str) -> bool {
        self.spans.is_empty() || self.spans.iter().any(|span| span.contains(origin))
    }

    /// Adds the spans of other parts of the same watermark.
    pub(super) fn add_spans(&mut self, spans: BTreeSet<AlphabeticalOriginRange>) {
        for span in spans {
            if self.spans.len() < MAX_SPANS {
                self.spans.insert(span);
            }
        }
    }

    /// Estimates the lines in those `messages` that were sent between the `previous` claim and this one. Without line
    /// counts, each message is assumed to have `average_lines`.
    pub(super) fn estimate_lines(&self, messages: &SeqRangeSet, previous: &Self, average_lines: u64) -> u64 {
        let new_messages = self.send_seqs.difference(&previous.send_seqs);
        let message_count = new_messages.intersection(messages).count();

        match (self.lines, previous.lines) {
            (Some(total), Some(previous_total)) if total >= previous_total => {
                let new_lines = total - previous_total;
                new_lines.saturating_mul(message_count) / new_messages.count().max(1)
            }
            _ => average_lines.saturating_mul(message_count),
        }
    }
}

/// The message in which a backlog reports its watermarks to its next hop.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct WatermarkMessage {
    pub(crate) mesh: String,
    pub(crate) sender: String,
    pub(crate) backlog: String,
    /// The send time, on the sender's clock.
    #[serde(rename = "told_ms")]
    pub(crate) sent_at: WallTime,
    /// When the sender's process started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) started_ms: Option<WallTime>,
    /// When the sender's spool was created. `None` if the spool does not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) spool_created_ms: Option<WallTime>,
    /// Whether the sender accepts no metrics and has delivered all that it had.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_drained: bool,
    /// The latest range that the sender has passed without evidence of delivery.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unverified: Option<UnverifiedRange>,
    /// The progress of requested replays. `None` if the backlog accepts no requests.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) replays: Option<Vec<ReportedReplayProgress>>,
    /// The outlook for the metrics that `relayed_outlooks` leaves out.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) outlook: Option<BacklogOutlook>,
    /// The outlooks of the sites behind the sender, including their share of its backlog.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) relayed_outlooks: OriginOutlooks,
    /// The sender's clock offset from each reader whose clock is ahead of it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) reader_offsets_ms: BTreeMap<String, ClockOffset>,
    /// The origins whose clocks are behind the sender's, with their offsets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) slow_origins_ms: BTreeMap<String, ClockOffset>,
    /// Recent downtimes of the origins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) downtimes: Vec<AgentDowntime>,
    /// Parts of the records of the sender and its origins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) records: Vec<RecordPage>,
    /// The messages on the named queue that some reader has acknowledged to the sender.
    #[serde(default, skip_serializing_if = "SeqRangeSet::is_empty")]
    pub(super) acknowledged: SeqRangeSet,
    #[serde(flatten)]
    pub(super) claim: WatermarkClaim,
}

impl WatermarkMessage {
    /// `None` if `json` is invalid, or is only a probe.
    pub fn decode(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Removes the outlooks of the sender, and of the origins for which the message has a watermark.
    pub(super) fn take_outlooks(&mut self) -> OriginOutlooks {
        let mut outlooks = std::mem::take(&mut self.relayed_outlooks);
        outlooks.retain(|origin, _| self.claim.times.contains_key(origin));
        if let Some(outlook) = self.outlook.take() {
            outlooks.insert(self.sender.clone(), outlook);
        }
        outlooks
    }

    /// Serializes the watermark, with its times split across as many messages as necessary.
    pub(super) fn encode(mut self) -> WatermarkMessages {
        let mut parts = BTreeMap::<usize, OriginWatermarks>::new();
        let mut delays = std::mem::take(&mut self.claim.set_aside);
        let mut aggregation_seconds = std::mem::take(&mut self.claim.aggregation_seconds);
        let mut outlooks = std::mem::take(&mut self.relayed_outlooks);
        let mut total_bytes = 0;
        for (origin, time) in std::mem::take(&mut self.claim.times) {
            total_bytes += origin.len() + TIMESTAMP_ENTRY_BYTES;
            if let Some(delay) = delays.get(&origin) {
                total_bytes += origin.len() + delay.node.len() + SET_ASIDE_ENTRY_BYTES;
            }
            if aggregation_seconds.contains_key(&origin) {
                total_bytes += origin.len() + TIMESTAMP_ENTRY_BYTES;
            }
            if outlooks.contains_key(&origin) {
                total_bytes += origin.len() + OUTLOOK_ENTRY_BYTES;
            }
            let part_index = total_bytes / MAX_TIMESTAMP_BYTES_PER_MESSAGE;
            parts.entry(part_index).or_default().insert(origin, time);
        }

        let mut messages = Vec::new();
        let is_split = parts.len() > 1;
        let mut parts = parts.into_values().peekable();
        let mut start = String::new();
        while let Some(part) = parts.next() {
            if is_split {
                let end = parts.peek().and_then(|next| next.keys().next().cloned());
                self.claim.spans = [AlphabeticalOriginRange { start, end: end.clone() }].into();
                start = end.unwrap_or_default();
            }

            self.claim.set_aside = part.keys().filter_map(|origin| delays.remove_entry(origin)).collect();
            self.claim.aggregation_seconds = part
                .keys()
                .filter_map(|origin| aggregation_seconds.remove_entry(origin))
                .collect();
            self.relayed_outlooks = part
                .keys()
                .filter_map(|origin| outlooks.remove_entry(origin))
                .collect();
            self.claim.times = part;
            if let Ok(json) = self.serialize_within_limit() {
                messages.push(Bytes::from(json));
            }
            self.records.clear();
        }
        messages.into()
    }

    /// Serializes one message. Drops the diagnostic keys if they would make the receiver discard it as too large.
    fn serialize_within_limit(&mut self) -> serde_json::Result<Vec<u8>> {
        loop {
            let json = serde_json::to_vec(self)?;
            if json.len() <= MAX_WATERMARK_BYTES {
                return Ok(json);
            }
            if self.records.pop().is_none() {
                break;
            }
        }

        self.reader_offsets_ms.clear();
        self.slow_origins_ms.clear();
        self.downtimes.clear();
        self.acknowledged = SeqRangeSet::default();
        self.outlook = None;
        self.relayed_outlooks.clear();
        serde_json::to_vec(self)
    }
}

/// Advances `watermarks` to `targets`, capped at `now`. A watermark never moves backwards, unless this node's clock is
/// set back to before it.
pub(super) fn advance_watermarks(
    watermarks: &mut OriginWatermarks,
    targets: OriginWatermarks,
    now: WallTime,
) {
    watermarks.retain(|_, watermark| watermark.since(now) < MIN_CLOCK_STEP);

    for (origin, target) in targets {
        let watermark = watermarks.entry(origin).or_insert(WallTime::MIN);
        *watermark = target.min(now).max(*watermark);
    }
}
