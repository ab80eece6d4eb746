//! Decides when to stop waiting for messages that a broker has not delivered.
//!
//! A watermark stays pending until the readers of the queue have processed every message that it lists. The readers are
//! this node and its competitors, the other nodes that read the same queue. A single lost message would block the
//! watermark forever, so this module eventually gives up on it. A message goes through these stages:
//!
//! 1. It is *missing* if a pending watermark lists it, and no reader is known to have processed it.
//! 2. It is *unaccounted* if it is missing, and no reader is working on it either.
//! 3. It is *overdue* once the timer of that watermark has expired. A timer counts newer watermarks instead of seconds,
//!    because their arrival shows that the broker is delivering.
//! 4. It is then reported as *lost* or as *unverified* (see [`OverdueLossVerdict`]), and the watermark takes effect.
//!
//! # Example
//!
//! The readers have processed messages 1-6 and 13-29, and are working on message 30. Three watermarks are pending:
//!
//! | watermark | lists | missing  | timer                           |
//! |-----------|-------|----------|---------------------------------|
//! | A         | 1-10  | 7-10     | expired                         |
//! | B         | 1-20  | 7-12     | running                         |
//! | C         | 1-30  | 7-12, 30 | none, because 30 is in progress |
//!
//! Messages 7-12 are unaccounted. Of these, 7-10 are overdue now, and 11-12 follow when the timer of B expires. All six
//! belong to one *incident*. They are consecutive, so they count as lost if the records of all readers are available.
//! If only 7, 9 and 11 were unaccounted, an unknown reader might have received them, and they would be unverified.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use spool::SeqRangeSet;

use crate::watermark::WatermarkTracker;
use crate::watermark::feed::{FeedWatermarkCheckpoint, FeedWatermarkState, InboundFeedKey};

/// A missing message is overdue once this many newer watermarks have arrived, which takes a minute. By then the broker
/// has redelivered the messages of a dead reader, and the other readers have exchanged their records.
pub(crate) const OVERDUE_TIMEOUT_WATERMARKS: u64 = 6;
/// Messages count as lost only if they are mostly missing in ranges of at least this length.
///
/// A broker loses consecutive messages. Scattered gaps suggest a reader that is not in the topology, because the broker
/// hands messages to its readers in turn.
const MIN_LOST_RANGE_LENGTH: u64 = 4;
/// An unknown reader is presumed to be there for this long after the last sign of it.
const UNKNOWN_READER_MEMORY: Duration = Duration::from_secs(3600);
/// Maximum number of send sequence ranges per run that are remembered of an ongoing incident.
const MAX_INCIDENT_RANGES: usize = 16;

/// Messages that are no longer expected to arrive.
#[derive(Debug, PartialEq)]
pub struct OverdueMessages {
    /// Their send sequence numbers.
    pub send_seqs: SeqRangeSet,
    /// When their metrics were accepted.
    pub accepted_at: TimeRange,
    /// The estimated number of lines in the messages.
    pub lines: u64,
    /// Whether they are known to be lost.
    pub outcome: OverdueLossVerdict,
}

/// How overdue messages are reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OverdueLossVerdict {
    /// The records of all readers show that the broker never delivered the messages.
    Lost,
    /// The messages may have been processed by a reader that is unreachable or unknown, or whose records are gone.
    Unverified,
}

/// Decides when the missing messages of one feed are no longer expected to arrive.
#[derive(Debug, Default)]
pub(super) struct FeedLossDetector {
    /// The timers of the oldest pending watermarks, keyed by send time like [`FeedWatermarkCheckpoint::pending`].
    timers: BTreeMap<WallTime, MissingMessageTimer>,
    /// The messages of the current incident that are already overdue. Without them, the last few messages of a long
    /// range would look like a scattered gap. Cleared once all unaccounted messages are overdue.
    ongoing_incident: SeqRangeSet,
}

/// Measures how long none of a watermark's missing messages has turned up.
#[derive(Debug, Clone, Copy)]
struct MissingMessageTimer {
    /// The timer restarts if fewer messages than this are missing.
    missing_count: u64,
    /// The number of watermarks that have been sent and have arrived since the timer started.
    elapsed_watermarks: u64,
    /// The next watermark counts if it was sent after this time.
    counted_until: WallTime,
}

/// A pending watermark whose timer has expired, so that its missing messages are overdue.
struct OverdueWatermark {
    sent_at: WallTime,
    missing_seqs: SeqRangeSet,
    /// An estimate of the lines in the missing messages.
    missing_lines: u64,
}

/// The known state of a feed's readers, including this node.
#[derive(Debug)]
struct QueueReadersSnapshot {
    /// The messages that they are working on.
    in_progress: SeqRangeSet,
    /// Whether every competitor responded to the last query.
    are_all_reachable: bool,
}

/// How much one sender has sent to this node.
#[derive(Debug, Default)]
pub(super) struct SenderMessageTotals {
    messages: u64,
    lines: u64,
}

impl WatermarkTracker {
    /// Records that a message from `sender` had this many `lines`.
    pub(crate) fn record_message_size(&self, sender: &str, lines: u64) {
        let mut state = self.0.lock();
        let totals = state
            .reconciliation
            .message_totals
            .entry(sender.to_owned())
            .or_default();
        totals.messages += 1;
        totals.lines += lines;
    }

    /// Gives up on the overdue messages of a feed, and returns them if there are any.
    ///
    /// Unverified messages are recorded here, whereas the caller must record lost messages in the spool. In both cases,
    /// the watermark stays pending until the caller passes the messages to [`Self::mark_processed`].
    pub fn give_up_on_overdue_messages(
        &self,
        key: &InboundFeedKey,
        now: WallTime,
    ) -> Option<OverdueMessages> {
        let state = &mut *self.0.lock();
        let feed = state.feeds.get_mut(key)?;

        let competitors = &feed.config.competing_consumers;
        let own_messages = state.in_progress.send_seqs(&key.sender);
        let readers = QueueReadersSnapshot {
            in_progress: in_progress_at_any_reader(
                own_messages,
                competitors,
                &state.reconciliation.in_progress_by_competitor,
            ),
            are_all_reachable: !competitors
                .iter()
                .any(|name| state.reconciliation.query_errors.contains_key(name)),
        };
        let average_lines = match state.reconciliation.message_totals.get(&key.sender) {
            Some(totals) => totals.lines / totals.messages,
            None => 1,
        };

        let detector = state.reconciliation.overdue_detectors.entry(key.clone()).or_default();
        let overdue = detector.give_up_on_overdue_messages(feed, &readers, average_lines, now)?;
        if overdue.outcome == OverdueLossVerdict::Unverified {
            feed.record_unverified(overdue.accepted_at, overdue.lines, now);
        }
        Some(overdue)
    }
}

impl FeedWatermarkState {
    /// Records that the watermark is passing messages from `period` for which there is no delivery record.
    fn record_unverified(&mut self, period: TimeRange, lines: u64, now: WallTime) {
        self.checkpoint
            .unverified
            .add_unrecorded_range(&self.config.sender, period, lines, now);
    }
}

impl FeedLossDetector {
    /// Advances the timers, and gives up on the messages of `feed` that are now overdue. `average_lines` is the average
    /// size of the sender's messages.
    fn give_up_on_overdue_messages(
        &mut self,
        feed: &FeedWatermarkState,
        readers: &QueueReadersSnapshot,
        average_lines: u64,
        now: WallTime,
    ) -> Option<OverdueMessages> {
        let checkpoint = &feed.checkpoint;
        self.advance_timers(checkpoint, &readers.in_progress, now);

        let watermark = self.newest_overdue_watermark(checkpoint, average_lines)?;

        // If newer messages are unaccounted too, an unreachable competitor is probably still running and receiving its
        // share of the queue. Keep waiting, because its records will account for them once it responds again.
        let overdue_seqs = watermark.missing_seqs;
        let unaccounted_seqs = feed.missing_seqs().difference(&readers.in_progress);
        let is_incident_ongoing = overdue_seqs != unaccounted_seqs;
        if is_incident_ongoing && !readers.are_all_reachable {
            return None;
        }

        let has_all_records = readers.are_all_reachable
            && has_complete_records(checkpoint)
            && !may_have_unknown_reader(checkpoint);
        let outcome = if has_all_records && self.has_long_missing_ranges(&unaccounted_seqs) {
            OverdueLossVerdict::Lost
        } else {
            OverdueLossVerdict::Unverified
        };

        self.exclude_from_timers(checkpoint, &overdue_seqs);
        self.ongoing_incident = if is_incident_ongoing {
            self.ongoing_incident
                .union(&overdue_seqs)
                .highest_ranges_per_epoch(MAX_INCIDENT_RANGES)
        } else {
            SeqRangeSet::default()
        };

        // The metrics were accepted between the watermark that is in effect and the sending of the overdue one.
        let effective_watermark = checkpoint
            .watermarks
            .values()
            .min()
            .copied()
            .unwrap_or(WallTime::EPOCH);
        Some(OverdueMessages {
            send_seqs: overdue_seqs,
            accepted_at: TimeRange::from_instant(effective_watermark)
                .union(TimeRange::from_instant(watermark.sent_at)),
            lines: watermark.missing_lines,
            outcome,
        })
    }

    /// Advances the timer of each pending watermark, up to the first one with a message that is still `in_progress`. All
    /// other timers are discarded.
    fn advance_timers(
        &mut self,
        checkpoint: &FeedWatermarkCheckpoint,
        in_progress: &SeqRangeSet,
        now: WallTime,
    ) {
        let previous_timers = std::mem::take(&mut self.timers);
        for (&sent_at, claim) in &checkpoint.pending {
            let missing_seqs = claim.send_seqs.difference(&checkpoint.processed_seqs);
            if !missing_seqs.intersection(in_progress).is_empty() {
                break;
            }

            // The timer restarts if a message has turned up, or if the clock was set back.
            let missing_count = missing_seqs.count();
            let mut timer = match previous_timers.get(&sent_at) {
                Some(&timer) if timer.missing_count <= missing_count && timer.counted_until <= now => timer,
                _ => MissingMessageTimer { missing_count, elapsed_watermarks: 0, counted_until: now },
            };

            // Only a newly sent watermark advances the timer, so it stands still during an outage or behind a long
            // queue.
            if let Some(latest_sent_at) = checkpoint.latest_sent_at
                && latest_sent_at > timer.counted_until
            {
                timer.elapsed_watermarks += 1;
                timer.counted_until = latest_sent_at;
            }
            self.timers.insert(sent_at, timer);
        }
    }

    /// The newest pending watermark that still has missing messages after `OVERDUE_TIMEOUT_WATERMARKS` newer watermarks.
    fn newest_overdue_watermark(
        &self,
        checkpoint: &FeedWatermarkCheckpoint,
        average_lines: u64,
    ) -> Option<OverdueWatermark> {
        let mut newest = None;
        let mut total_lines = 0_u64;
        let mut previous_claim = &checkpoint.effective_claim;

        for (&sent_at, claim) in &checkpoint.pending {
            // If a watermark has no timer, the later ones have none either.
            let Some(timer) = self.timers.get(&sent_at) else { break };

            // Successive watermarks list overlapping messages, so each adds only the lines sent since the previous one.
            let missing_seqs = claim.send_seqs.difference(&checkpoint.processed_seqs);
            let new_lines = claim.estimate_lines(&missing_seqs, previous_claim, average_lines);
            total_lines = total_lines.saturating_add(new_lines);
            previous_claim = claim;

            if timer.elapsed_watermarks >= OVERDUE_TIMEOUT_WATERMARKS && !missing_seqs.is_empty() {
                // Each message has at least one line.
                let missing_lines = total_lines.max(missing_seqs.count());
                newest = Some(OverdueWatermark { sent_at, missing_seqs, missing_lines });
            }
        }
        newest
    }

    /// Whether the messages of this incident are missing in long ranges. See [`MIN_LOST_RANGE_LENGTH`].
    fn has_long_missing_ranges(&self, unaccounted_seqs: &SeqRangeSet) -> bool {
        let incident = unaccounted_seqs.union(&self.ongoing_incident);
        let long_ranges = incident
            .range_lengths()
            .filter(|&length| length >= MIN_LOST_RANGE_LENGTH);
        2 * long_ranges.count() >= incident.range_count()
    }

    /// Removes `overdue_seqs` from the missing count of each timer.
    ///
    /// They are about to be marked as processed. The later timers would otherwise see fewer missing messages, conclude
    /// that some have turned up, and restart.
    fn exclude_from_timers(&mut self, checkpoint: &FeedWatermarkCheckpoint, overdue_seqs: &SeqRangeSet) {
        let settled_seqs = checkpoint.processed_seqs.union(overdue_seqs);
        for (sent_at, claim) in &checkpoint.pending {
            if let Some(timer) = self.timers.get_mut(sent_at) {
                timer.missing_count = claim.send_seqs.difference(&settled_seqs).count();
            }
        }
    }
}

/// Whether the known readers have a record of every message that they have processed since the effective watermark.
fn has_complete_records(checkpoint: &FeedWatermarkCheckpoint) -> bool {
    // Messages from before the first watermark may be older than the records.
    if checkpoint.watermarks.is_empty() {
        return false;
    }

    // If a reader's records are gone, the effective watermark must have passed the period that they covered.
    match (checkpoint.effective_sent_at, checkpoint.unrecorded_until) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(sent_at), Some(unrecorded_until)) => sent_at >= unrecorded_until,
    }
}

/// Whether messages went unrecorded shortly before the effective watermark. An unknown reader usually gets scattered
/// messages, but it gets all of them while the known readers are slow or stopped.
fn may_have_unknown_reader(checkpoint: &FeedWatermarkCheckpoint) -> bool {
    match (checkpoint.unverified.unrecorded_until(), checkpoint.effective_sent_at) {
        (Some(unrecorded_until), Some(sent_at)) => sent_at.since(unrecorded_until) < UNKNOWN_READER_MEMORY,
        _ => false,
    }
}

/// The messages that this node or its `competitors` are working on, according to their `reports`.
///
/// A competitor that has not responded has no entry in `reports`, and is skipped.
fn in_progress_at_any_reader(
    own_messages: SeqRangeSet,
    competitors: &[String],
    reports: &HashMap<String, SeqRangeSet>,
) -> SeqRangeSet {
    let mut messages = own_messages;
    for competitor in competitors {
        if let Some(report) = reports.get(competitor) {
            messages = messages.union(report);
        }
    }
    messages
}
