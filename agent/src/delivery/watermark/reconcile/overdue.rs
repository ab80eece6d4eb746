//! Detects the messages that a broker has lost.
//!
//! A message is overdue if no reader has it although later watermarks keep arriving. The watermark then advances, and
//! the message is reported as lost, or as unverified if a reader with unavailable records may have written it.

use std::collections::{BTreeMap, HashMap};

use forwarder::source::subscription::UNACKED_MESSAGE_TIMEOUT;
use forwarder::{TimeRange, WallTime};
use spool::SeqRangeSet;

use crate::delivery::watermark::WatermarkTracker;
use crate::delivery::watermark::feed::{FeedCheckpoint, FeedKey, FeedState};

/// A missing message is overdue once this many newer watermarks have arrived, which takes a minute. By then the broker has
/// redelivered the messages of a dead reader, and the other readers have exchanged their records.
pub(crate) const OVERDUE_TIMEOUT_WATERMARKS: u64 = 6;
/// The number of watermarks, at one per 10 s, for which a reader can keep a message.
const MAX_IN_PROGRESS_WATERMARKS: u64 = UNACKED_MESSAGE_TIMEOUT.as_secs() / 10;
/// A broker loses consecutive messages, whereas an unknown reader takes turns with the known ones. Messages count as lost
/// only if they are missing in ranges of at least this average length.
const MIN_LOST_RANGE_LENGTH: u64 = 4;
/// Maximum number of send sequence ranges per run that are remembered of an ongoing incident.
const MAX_INCIDENT_RANGES: usize = 16;

/// Messages that are no longer expected to arrive.
#[derive(Debug, PartialEq)]
pub(crate) struct OverdueMessages {
    pub(crate) send_seqs: SeqRangeSet,
    /// When their metrics were accepted.
    pub(crate) accepted_at: TimeRange,
    /// An estimate of their metrics.
    pub(crate) lines: u64,
    /// False if a node with inaccessible records may have written them.
    pub(crate) is_lost: bool,
}

/// Decides when the missing messages of one feed are no longer expected to arrive.
#[derive(Debug, Default)]
pub(super) struct OverdueDetector {
    /// One timer for each of the oldest pending watermarks, by send time.
    timers: BTreeMap<WallTime, OverdueTimer>,
    /// The latest overdue messages of an incident that spans several watermarks.
    ongoing_incident: SeqRangeSet,
}

/// Measures how long none of a watermark's missing messages has turned up.
#[derive(Debug, Clone, Copy)]
struct OverdueTimer {
    /// The timer restarts if fewer messages than this are missing.
    missing_count: u64,
    /// The number of watermarks that have been sent and have arrived since the timer started.
    elapsed_watermarks: u64,
    /// The next watermark counts if it was sent after this time.
    counted_until: WallTime,
}

/// A pending watermark whose timer has expired.
struct ExpiredWatermark {
    sent_at: WallTime,
    missing_seqs: SeqRangeSet,
    /// An estimate of the lines in the missing messages.
    missing_lines: u64,
}

/// The known state of a feed's readers, including this node.
#[derive(Debug)]
struct QueueReadersState {
    /// The messages that they are working on. `None` if a reader runs 0.2.0, which does not report them.
    in_progress: Option<SeqRangeSet>,
    /// Whether every competing consumer responded to the last query.
    are_all_reachable: bool,
}

/// How much one sender has sent to this node.
#[derive(Debug, Default)]
pub(super) struct MessageTotals {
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

    /// Gives up on the overdue messages of a feed, and lists them as unverified unless they are lost. The caller records
    /// lost messages in the spool, and then marks the overdue messages as processed.
    pub(crate) fn detect_overdue(&self, key: &FeedKey, now: WallTime) -> Option<OverdueMessages> {
        let state = &mut *self.0.lock();
        let feed = state.feeds.get_mut(key)?;

        let competitors = &feed.config.competing_consumers;
        let own_messages = state.in_progress.send_seqs(&key.sender);
        let readers = QueueReadersState {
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
        let overdue = detector.detect_overdue(feed, &readers, average_lines, now)?;
        if !overdue.is_lost {
            feed.record_unverified(overdue.accepted_at, overdue.lines, now);
        }
        Some(overdue)
    }
}

impl FeedState {
    /// Records that the watermark is passing messages from `period` for which there is no delivery record.
    fn record_unverified(&mut self, period: TimeRange, lines: u64, now: WallTime) {
        self.checkpoint
            .unverified
            .add_unrecorded_range(&self.config.sender, period, lines, now);
    }
}

impl OverdueDetector {
    /// Advances the timers, and gives up on the messages of `feed` that are now overdue. `average_lines` is the average
    /// size of the sender's messages.
    fn detect_overdue(
        &mut self,
        feed: &FeedState,
        readers: &QueueReadersState,
        average_lines: u64,
        now: WallTime,
    ) -> Option<OverdueMessages> {
        let checkpoint = &feed.checkpoint;
        let in_progress = readers.in_progress.clone().unwrap_or_default();
        self.advance_timers(checkpoint, &in_progress, now);

        // A reader that does not report its messages may still be working on them.
        let timeout_watermarks = match readers.in_progress {
            Some(_) => OVERDUE_TIMEOUT_WATERMARKS,
            None => OVERDUE_TIMEOUT_WATERMARKS + MAX_IN_PROGRESS_WATERMARKS,
        };
        let watermark = self.newest_expired_watermark(checkpoint, timeout_watermarks, average_lines)?;

        // An unreachable consumer is still running if newer messages are missing too. Its records are worth waiting for.
        let unaccounted_seqs = feed.missing_seqs().difference(&in_progress);
        let are_others_missing = watermark.missing_seqs != unaccounted_seqs;
        if are_others_missing && !readers.are_all_reachable {
            return None;
        }

        let is_lost = readers.are_all_reachable
            && has_complete_records(checkpoint)
            && self.is_incident_consecutive(&unaccounted_seqs);

        self.exclude_from_timers(checkpoint, &watermark.missing_seqs);
        self.ongoing_incident = if are_others_missing {
            self.ongoing_incident
                .union(&watermark.missing_seqs)
                .highest_ranges(MAX_INCIDENT_RANGES)
        } else {
            SeqRangeSet::default()
        };

        let effective_watermark = checkpoint
            .watermarks
            .values()
            .min()
            .copied()
            .unwrap_or(WallTime::EPOCH);
        Some(OverdueMessages {
            send_seqs: watermark.missing_seqs,
            accepted_at: TimeRange::from_instant(effective_watermark)
                .union(TimeRange::from_instant(watermark.sent_at)),
            lines: watermark.missing_lines,
            is_lost,
        })
    }

    /// Advances the timer of each pending watermark, up to the first one with a message that is still `in_progress`. All
    /// other timers are discarded.
    fn advance_timers(&mut self, checkpoint: &FeedCheckpoint, in_progress: &SeqRangeSet, now: WallTime) {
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
                _ => OverdueTimer { missing_count, elapsed_watermarks: 0, counted_until: now },
            };

            // Only a newly sent watermark advances the timer, so it stands still during an outage or behind a long queue.
            if let Some(latest_sent_at) = checkpoint.latest_sent_at
                && latest_sent_at > timer.counted_until
            {
                timer.elapsed_watermarks += 1;
                timer.counted_until = latest_sent_at;
            }
            self.timers.insert(sent_at, timer);
        }
    }

    /// The newest pending watermark that still has missing messages after `timeout_watermarks` newer watermarks.
    fn newest_expired_watermark(
        &self,
        checkpoint: &FeedCheckpoint,
        timeout_watermarks: u64,
        average_lines: u64,
    ) -> Option<ExpiredWatermark> {
        let mut newest = None;
        let mut total_lines = 0_u64;
        let mut previous_claim = &checkpoint.effective_claim;

        for (timer, (&sent_at, claim)) in self.timers.values().zip(&checkpoint.pending) {
            let missing_seqs = claim.send_seqs.difference(&checkpoint.processed_seqs);
            let new_lines = claim.estimate_lines(&missing_seqs, previous_claim, average_lines);
            total_lines = total_lines.saturating_add(new_lines);
            previous_claim = claim;

            if timer.elapsed_watermarks >= timeout_watermarks && !missing_seqs.is_empty() {
                // Each message has at least one line.
                let missing_lines = total_lines.max(missing_seqs.count());
                newest = Some(ExpiredWatermark { sent_at, missing_seqs, missing_lines });
            }
        }
        newest
    }

    /// Whether the messages of this incident are missing in long ranges. See [`MIN_LOST_RANGE_LENGTH`].
    fn is_incident_consecutive(&self, unaccounted_seqs: &SeqRangeSet) -> bool {
        let incident = unaccounted_seqs.union(&self.ongoing_incident);
        incident.count() >= MIN_LOST_RANGE_LENGTH * incident.range_count() as u64
    }

    /// Stops counting `overdue_seqs` as missing. Giving up on them must not count as progress for the remaining messages.
    fn exclude_from_timers(&mut self, checkpoint: &FeedCheckpoint, overdue_seqs: &SeqRangeSet) {
        let settled_seqs = checkpoint.processed_seqs.union(overdue_seqs);
        for (timer, claim) in self.timers.values_mut().zip(checkpoint.pending.values()) {
            timer.missing_count = claim.send_seqs.difference(&settled_seqs).count();
        }
    }
}

/// Whether the known readers have a record of everything that was consumed since the effective watermark.
fn has_complete_records(checkpoint: &FeedCheckpoint) -> bool {
    // Messages from before the first watermark may be older than the records.
    if checkpoint.watermarks.is_empty() {
        return false;
    }

    match (checkpoint.effective_sent_at, checkpoint.unrecorded_until) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(sent_at), Some(unrecorded_until)) => sent_at >= unrecorded_until,
    }
}

/// The messages that this node or its `competitors` are working on, according to their `reports`. `None` if a report
/// does not say.
fn in_progress_at_any_reader(
    own_messages: SeqRangeSet,
    competitors: &[String],
    reports: &HashMap<String, Option<SeqRangeSet>>,
) -> Option<SeqRangeSet> {
    let mut messages = own_messages;
    for competitor in competitors {
        if let Some(report) = reports.get(competitor) {
            messages = messages.union(report.as_ref()?);
        }
    }
    Some(messages)
}
