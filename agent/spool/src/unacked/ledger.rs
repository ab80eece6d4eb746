//! Loss detection for the messages that one link has at a broker. Pure: the caller passes the time.
//!
//! A broker delivers the messages of one priority in order. A message is therefore suspect while later messages of its
//! lane keep arriving at the readers and no reader reports it. It is lost once it has been suspect for a grace period.
//! That time passes only with each new arrival, so silence never causes a resend.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::sink::stomp::HEARTBEAT_CHECK_INTERVAL;
use forwarder::wire::{EndToEndAckRequest, SendSeq};
use forwarder::{Epoch, Lane, WallTime};
use tokio::time::Instant;

use super::mode::LinkMode;
use crate::SeqRangeSet;
use crate::ids::BatchRowId;
use crate::tables::unacknowledged::UnacknowledgedBatch;

/// The first grace period. It gives the broker time to redeliver, and the readers time to repeat an acknowledgement. It
/// doubles with each resend.
pub const INITIAL_GRACE_PERIOD: Duration = Duration::from_secs(14);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// Keeps the doubling from overflowing.
const MAX_GRACE_DOUBLINGS: u32 = 8;

/// A reader reports a message within two seconds of its arrival, and confirms a trickle within another five. A message
/// that takes longer may be written after much later ones.
const MAX_REPORT_DELAY: Duration = Duration::from_millis(2500);
const MAX_WRITE_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of messages in memory. The rest are loaded once earlier messages are resolved.
const MAX_LOADED_MESSAGES: usize = if cfg!(test) { 64 } else { 32 * 1024 };
/// More messages are loaded only while the ledger has fewer than this.
const LOAD_THRESHOLD: usize = MAX_LOADED_MESSAGES / 4 * 3;

/// The readers' report on an agent's messages. Reports are idempotent, and can be merged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReaderAckReport {
    /// The messages that are in a database or in a reader's spool.
    pub done: SeqRangeSet,
    /// The messages that are not lost, but not acknowledged yet either.
    pub pending: SeqRangeSet,
    /// For each [`Lane`], the messages and heartbeats that have just arrived. Only the latest of each run matters.
    pub arrived: [SeqRangeSet; 2],
}

impl ReaderAckReport {
    /// Maximum number of ranges in a merged report. Readers repeat what is dropped.
    const MAX_RANGES: usize = 128 * 1024;

    pub(crate) fn merge(&mut self, other: &Self) {
        let sets = [&mut self.done, &mut self.pending]
            .into_iter()
            .chain(&mut self.arrived);
        let other_sets = [&other.done, &other.pending].into_iter().chain(&other.arrived);
        for (set, other_set) in sets.zip(other_sets) {
            if set.range_count() >= Self::MAX_RANGES {
                return;
            }
            *set = set.union(other_set);
        }
    }
}

/// The state of a link and its readers, on which the outcome of a missing message depends.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LinkCondition {
    /// The run that the link is sending. It comes after all other runs.
    pub(crate) run: Option<Epoch>,
    /// Whether a reader in the topology is not replying.
    pub(crate) has_silent_reader: bool,
    pub(crate) mode: LinkMode,
}

/// The outcome of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckWaitOutcome {
    Acknowledged,
    /// It has left the broker, and all readers are replying without reporting it.
    Lost,
    /// Like [`Self::Lost`], but a silent reader may have delivered it.
    Unreported,
    /// Its link was removed, or no longer gets end-to-end acknowledgements.
    Unawaited,
}

/// The outcome of one message, whose batches are among `rows`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EndToEndAckDecision {
    pub(crate) send_seq: SendSeq,
    pub(crate) rows: RangeInclusive<BatchRowId>,
    pub(crate) outcome: AckWaitOutcome,
}

/// The unacknowledged messages of one link.
#[derive(Debug, Default)]
pub(crate) struct UnackedLedger {
    /// By run and send sequence number. No run is empty.
    runs: BTreeMap<Epoch, BTreeMap<u64, SentMessageAwaitingAck>>,
    /// The first batch that may be missing from `runs`.
    first_unloaded: Option<BatchRowId>,
    /// For each lane, when a message last arrived at a reader.
    last_arrival_at: [Option<Instant>; 2],
}

#[derive(Debug)]
struct SentMessageAwaitingAck {
    rows: RangeInclusive<BatchRowId>,
    lane: Lane,
    resends: u32,
    confirmed_at: WallTime,
    /// For how long later messages have been overtaking it. `None` if it is not suspect.
    suspect_for: Option<Duration>,
    /// When the ledger first evaluated it.
    awaited_since: Option<Instant>,
    /// Whether a reader has reported that it has the message.
    has_arrived: bool,
}

impl SentMessageAwaitingAck {
    fn is_missing(&self) -> bool {
        let backoff_factor = 1 << self.resends.min(MAX_GRACE_DOUBLINGS);
        let grace_period = MAX_GRACE_PERIOD.min(INITIAL_GRACE_PERIOD * backoff_factor);
        self.suspect_for
            .is_some_and(|suspect_for| suspect_for >= grace_period)
    }

    fn decide(&self, send_seq: SendSeq, outcome: AckWaitOutcome) -> EndToEndAckDecision {
        EndToEndAckDecision { send_seq, rows: self.rows.clone(), outcome }
    }

    /// The outcome of a message that no reader has acknowledged, or `None` to keep waiting.
    fn outcome_without_ack(&self, link: LinkCondition) -> Option<AckWaitOutcome> {
        if link.mode == LinkMode::Denied {
            return Some(AckWaitOutcome::Unawaited);
        }
        if !self.is_missing() {
            return None;
        }

        if link.has_silent_reader {
            Some(AckWaitOutcome::Unreported)
        } else {
            Some(AckWaitOutcome::Lost)
        }
    }
}

impl UnackedLedger {
    /// A ledger whose messages are all still in the file.
    pub(crate) fn new_unloaded() -> Self {
        Self { first_unloaded: Some(BatchRowId::FIRST), ..Self::default() }
    }

    fn len(&self) -> usize {
        self.runs.values().map(BTreeMap::len).sum()
    }

    fn messages(&self) -> impl Iterator<Item = &SentMessageAwaitingAck> {
        self.runs.values().flat_map(BTreeMap::values)
    }

    /// Adds a batch to its message, or leaves it in the file if the ledger is full.
    pub(crate) fn add(&mut self, batch: &UnacknowledgedBatch) {
        let &UnacknowledgedBatch { id, send_seq, lane, resends, confirmed_at, .. } = batch;
        if self.len() >= MAX_LOADED_MESSAGES {
            self.first_unloaded = Some(self.first_unloaded.map_or(id, |first| first.min(id)));
            return;
        }

        let messages = self.runs.entry(send_seq.run).or_default();
        let new_message = SentMessageAwaitingAck {
            rows: id..=id,
            lane,
            resends,
            confirmed_at,
            suspect_for: None,
            awaited_since: None,
            has_arrived: false,
        };
        let message = messages.entry(send_seq.number).or_insert(new_message);

        let first_row = id.min(*message.rows.start());
        let last_row = id.max(*message.rows.end());
        message.rows = first_row..=last_row;
    }

    /// The batch at which loading continues, if there is space for more messages.
    pub(crate) fn next_batch_to_load(&self) -> Option<BatchRowId> {
        let first_unloaded = self.first_unloaded?;
        if self.len() >= LOAD_THRESHOLD {
            return None;
        }
        Some(first_unloaded)
    }

    /// Adds the `batches` from [`Self::next_batch_to_load`] on. The file may have more from `next` on.
    pub(crate) fn load(&mut self, batches: &[UnacknowledgedBatch], next: Option<BatchRowId>) {
        self.first_unloaded = next;
        for batch in batches {
            self.add(batch);
        }
    }

    /// Removes and returns the messages whose outcome follows from `report`, or from the condition of the `link`.
    pub(crate) fn take_acked_and_lost(
        &mut self,
        report: &ReaderAckReport,
        link: LinkCondition,
        now: Instant,
    ) -> Vec<EndToEndAckDecision> {
        for lane in Lane::ALL {
            self.mark_overtaken_as_suspect(lane, &report.arrived[lane as usize], link.run, now);
        }

        let mut decisions = Vec::new();
        for (&run, messages) in &mut self.runs {
            let acknowledged_ranges = report.done.ranges(run);
            let pending_ranges = report.pending.ranges(run);

            messages.retain(|&number, message| {
                message.awaited_since.get_or_insert(now);
                if ranges_contain(pending_ranges, number) {
                    message.suspect_for = None;
                    message.has_arrived = true;
                }

                let outcome = if ranges_contain(acknowledged_ranges, number) {
                    Some(AckWaitOutcome::Acknowledged)
                } else {
                    message.outcome_without_ack(link)
                };
                decisions.extend(outcome.map(|outcome| message.decide(SendSeq { run, number }, outcome)));
                outcome.is_none()
            });
        }

        self.runs.retain(|_, messages| !messages.is_empty());
        decisions
    }

    /// Starts or advances the grace period of the messages in `lane` that the `arrivals` have overtaken.
    fn mark_overtaken_as_suspect(
        &mut self,
        lane: Lane,
        arrivals: &SeqRangeSet,
        current_run: Option<Epoch>,
        now: Instant,
    ) {
        let has_current_run_arrived = current_run.is_some_and(|run| arrivals.highest_message(run).is_some());

        // While nothing arrives, the readers may simply be down, which is no evidence of a loss. Cap the elapsed time,
        // so that the first arrival after an outage does not use up the whole grace period.
        let elapsed = match self.last_arrival_at[lane as usize] {
            Some(last_arrival) => HEARTBEAT_CHECK_INTERVAL.min(now - last_arrival),
            None => Duration::ZERO,
        };

        // A request names at most `MAX_RUNS` runs, and readers repeat their acknowledgements only for those. In any
        // other run, a lost reply would look like a lost message, so those runs wait for their turn.
        for (&run, messages) in self.runs.iter_mut().take(EndToEndAckRequest::MAX_RUNS) {
            // Each start of the link is a new run, numbered from 1, so numbers from different runs are not comparable.
            // But any message of the current run was sent after all messages of the other runs.
            let is_superseded = has_current_run_arrived && Some(run) != current_run;
            let overtaken_below = if is_superseded {
                u64::MAX
            } else if let Some(latest_arrival) = arrivals.highest_message(run) {
                latest_arrival
            } else {
                continue;
            };
            self.last_arrival_at[lane as usize] = Some(now);

            for (_, message) in messages.range_mut(..overtaken_below) {
                if message.lane != lane {
                    continue;
                }
                match &mut message.suspect_for {
                    Some(suspect_for) => *suspect_for += elapsed,
                    None => message.suspect_for = Some(Duration::ZERO),
                }
            }
        }
    }

    /// The batches of the messages that a reader or the broker is keeping waiting.
    pub(crate) fn late_batches(&self, now: Instant) -> Vec<RangeInclusive<BatchRowId>> {
        let late_messages = self.messages().filter(|message| {
            let write_delay = if message.has_arrived {
                MAX_WRITE_DELAY
            } else {
                Duration::ZERO
            };
            message
                .awaited_since
                .is_some_and(|time| now - time > MAX_REPORT_DELAY + write_delay)
        });
        late_messages.map(|message| message.rows.clone()).collect()
    }

    /// Removes and returns all loaded messages.
    pub(crate) fn resolve_all_as(&mut self, outcome: AckWaitOutcome) -> Vec<EndToEndAckDecision> {
        let mut decisions = Vec::new();
        for (run, messages) in std::mem::take(&mut self.runs) {
            for (number, message) in messages {
                decisions.push(message.decide(SendSeq { run, number }, outcome));
            }
        }
        decisions
    }

    /// The oldest message of each run that fits into a request.
    pub(crate) fn oldest_per_run(&self) -> Vec<SendSeq> {
        let mut send_seqs = Vec::new();
        for (&run, messages) in self.runs.iter().take(EndToEndAckRequest::MAX_RUNS) {
            if let Some(&number) = messages.keys().next() {
                send_seqs.push(SendSeq { run, number });
            }
        }
        send_seqs
    }

    /// The lanes that have messages.
    pub(crate) fn lanes(&self) -> Vec<Lane> {
        Lane::ALL
            .into_iter()
            .filter(|&lane| self.messages().any(|message| message.lane == lane))
            .collect()
    }

    /// When the broker confirmed the oldest message.
    pub(crate) fn oldest_confirmation(&self) -> Option<WallTime> {
        let oldest_per_run = self.runs.values().filter_map(|messages| messages.values().next());
        oldest_per_run.map(|message| message.confirmed_at).min()
    }
}

/// Whether one of the sorted `ranges` contains `number`.
fn ranges_contain(ranges: &[(u64, u64)], number: u64) -> bool {
    let index = ranges.partition_point(|&(_, last)| last < number);
    ranges.get(index).is_some_and(|&(first, _)| first <= number)
}
