//! Loss detection for the messages that one link has at a broker. Pure: the caller passes the time.
//!
//! A broker delivers the messages of one priority in order. A message is therefore suspect while later messages of its
//! lane keep arriving at the readers and no reader reports it. It is lost once it has been suspect for a grace period.
//! That time passes only with each new arrival, so silence never causes a resend.
//!
//! A broker loses consecutive messages, and hands messages to its subscribers in turn. A short gap between messages that
//! the readers did get may therefore have gone to another program. The ledger reports such *scattered gaps* to the link,
//! and stops resending them once the link has concluded that its queue is shared.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::sink::stomp::HEARTBEAT_CHECK_INTERVAL;
use forwarder::wire::{EndToEndAckRequest, SendSeq};
use forwarder::{Epoch, Lane, WallTime};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::mode::LinkMode;
use crate::SeqRangeSet;
use crate::ids::BatchRowId;
use crate::tables::unacknowledged::UnacknowledgedBatch;

/// The first grace period. It gives the broker time to redeliver, and the readers time to repeat an acknowledgement. It
/// doubles with each resend.
const INITIAL_GRACE_PERIOD: Duration = Duration::from_secs(14);
const MAX_GRACE_PERIOD: Duration = Duration::from_secs(120);
/// Keeps the doubling from overflowing.
const MAX_GRACE_DOUBLINGS: u32 = 8;
/// The grace period of the provisional messages from before the first reply. Another program may have been reading the
/// queue for hours, and this is long enough to notice its first gap if it still does.
const EARLY_MESSAGE_GRACE_PERIOD: Duration = Duration::from_secs(45);
/// The same period after that first gap, while the link is waiting for more evidence.
const EXTENDED_GRACE_PERIOD: Duration = Duration::from_secs(180);

/// A gap of this many messages is not scattered. Several subscribers in a row leave shorter gaps.
const MIN_LONG_GAP_MESSAGES: usize = 16;
/// The readers were not working if nothing arrived for this long, because a link sends a heartbeat every few seconds.
const MIN_READER_PAUSE: Duration = Duration::from_secs(20);

/// Maximum number of messages in memory. The rest are loaded once earlier messages are resolved.
const MAX_LOADED_MESSAGES: usize = if cfg!(test) { 64 } else { 32 * 1024 };
/// More messages are loaded only while the ledger has fewer than this. Provisional messages take no more either, so
/// that a long fallback leaves space for the messages that follow it.
const LOAD_THRESHOLD: usize = MAX_LOADED_MESSAGES / 4 * 3;

/// The readers' report on an agent's messages. Reports are idempotent, and can be merged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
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
        for (set, other_set) in sets.zip(other.all_sets()) {
            if set.range_count() >= Self::MAX_RANGES {
                return;
            }
            *set = set.union(other_set);
        }
    }

    /// The runs that the report mentions.
    pub fn runs(&self) -> impl Iterator<Item = Epoch> {
        self.all_sets()
            .flat_map(SeqRangeSet::epochs)
            .filter_map(|(run, _)| Epoch::parse(run))
    }

    fn all_sets(&self) -> impl Iterator<Item = &SeqRangeSet> {
        [&self.done, &self.pending].into_iter().chain(&self.arrived)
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
    /// Whether scattered gaps have appeared lately.
    pub(crate) suspects_sharing: bool,
}

/// The acknowledgements, resends and gaps that the readers' reports show for a link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct AckFindings {
    /// The number of messages that were acknowledged.
    pub acknowledged: u64,
    /// Whether any message has to be resent.
    pub has_resend: bool,
    /// The number of scattered gaps.
    pub scattered_gaps: u64,
    /// When the broker confirmed the first message of the latest one.
    pub scattered_gap_at: Option<Instant>,
}

impl AckFindings {
    pub(crate) fn merge(&mut self, later: Self) {
        self.acknowledged += later.acknowledged;
        self.has_resend |= later.has_resend;
        self.scattered_gaps += later.scattered_gaps;
        self.scattered_gap_at = self.scattered_gap_at.max(later.scattered_gap_at);
    }
}

/// The outcome of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AckWaitOutcome {
    Acknowledged,
    /// It is provisional, and another program that shares the queue has presumably received it.
    TakenByOtherProgram,
    /// It is provisional, and part of a long gap from before the first reply. Either the program that shares the queue
    /// was reading it alone then, or the broker has lost it.
    TakenOrLost,
    /// It has left the broker, and all readers are replying without reporting it.
    Lost,
    /// Like [`Self::Lost`], but a silent reader may have delivered it.
    Unreported,
    /// Its link was removed, or no longer uses end-to-end acknowledgements.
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
    /// When any message of the link first arrived at a reader, and when one last did.
    first_arrival_at: Option<WallTime>,
    readers_active_at: Option<Instant>,
    /// The provisional messages, including those that did not fit into `runs`.
    provisional_seqs: SeqRangeSet,
    findings: AckFindings,
}

#[derive(Debug)]
struct SentMessageAwaitingAck {
    rows: RangeInclusive<BatchRowId>,
    lane: Lane,
    resends: u32,
    confirmed_at: WallTime,
    /// For how long later messages have been overtaking it. `None` if it is not suspect.
    suspect_for: Option<Duration>,
    is_provisional: bool,
    /// Whether its absence would be a scattered gap.
    may_be_taken: bool,
    is_in_long_gap: bool,
    /// Whether the message before it is missing too.
    continues_gap: bool,
}

impl SentMessageAwaitingAck {
    fn is_suspect_for(&self, period: Duration) -> bool {
        self.suspect_for.is_some_and(|suspect_for| suspect_for >= period)
    }

    fn is_missing(&self) -> bool {
        let backoff_factor = 1 << self.resends.min(MAX_GRACE_DOUBLINGS);
        self.is_suspect_for(MAX_GRACE_PERIOD.min(INITIAL_GRACE_PERIOD * backoff_factor))
    }

    fn decide(&self, send_seq: SendSeq, outcome: AckWaitOutcome) -> EndToEndAckDecision {
        EndToEndAckDecision { send_seq, rows: self.rows.clone(), outcome }
    }

    /// The outcome of a message that no reader has acknowledged, or `None` to keep waiting. `is_early` means that it
    /// was sent before the first reply.
    fn outcome_without_ack(&self, link: LinkCondition, is_early: bool) -> Option<AckWaitOutcome> {
        // It may be columnar, which only Packetboat reads.
        if !self.is_provisional && link.mode.has_given_up_on_replies() {
            return Some(AckWaitOutcome::Unreported);
        }

        // On a shared queue, a resent message is as likely to go missing as any other, so it needs no backoff.
        let is_shared = link.mode == LinkMode::Shared;
        let is_missing = self.is_missing() || (is_shared && self.is_suspect_for(INITIAL_GRACE_PERIOD));
        if !is_missing {
            return None;
        }

        if self.is_provisional && is_shared {
            if is_early && self.is_in_long_gap {
                return Some(AckWaitOutcome::TakenOrLost);
            }
            if is_early || self.may_be_taken {
                return Some(AckWaitOutcome::TakenByOtherProgram);
            }
        }

        let early_grace_period = if link.suspects_sharing {
            EXTENDED_GRACE_PERIOD
        } else {
            EARLY_MESSAGE_GRACE_PERIOD
        };
        if self.is_provisional && is_early && !self.is_suspect_for(early_grace_period) {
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
        let &UnacknowledgedBatch {
            id, send_seq, lane, resends, confirmed_at, is_provisional, ..
        } = batch;
        if is_provisional {
            self.provisional_seqs = self.provisional_seqs.union(&SeqRangeSet::from_iter([send_seq]));
        }

        let max_messages = if is_provisional {
            LOAD_THRESHOLD
        } else {
            MAX_LOADED_MESSAGES
        };
        if self.len() >= max_messages {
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
            is_provisional,
            may_be_taken: true,
            is_in_long_gap: false,
            continues_gap: false,
        };
        let message = messages.entry(send_seq.number).or_insert(new_message);
        message.is_provisional &= is_provisional;

        let first_row = id.min(*message.rows.start());
        let last_row = id.max(*message.rows.end());
        message.rows = first_row..=last_row;
    }

    /// Stops tracking a provisional message whose batches are gone.
    pub(crate) fn forget(&mut self, send_seq: SendSeq) {
        self.provisional_seqs = self.provisional_seqs.difference(&SeqRangeSet::from_iter([send_seq]));

        if let Some(messages) = self.runs.get_mut(&send_seq.run) {
            messages.remove(&send_seq.number);
        }
        self.runs.retain(|_, messages| !messages.is_empty());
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
        wall_time: WallTime,
    ) -> Vec<EndToEndAckDecision> {
        if report.arrived.iter().any(|lane| !lane.is_empty()) {
            self.record_reader_activity(now, wall_time);
        }
        for lane in Lane::ALL {
            self.mark_overtaken_as_suspect(lane, &report.arrived[lane as usize], link.run, now);
        }

        let mut decisions = self.take_acknowledged(report);
        self.findings.acknowledged += decisions.len() as u64;

        for (&run, messages) in &mut self.runs {
            mark_gaps(messages);
            messages.retain(|&number, message| {
                let is_early = self.first_arrival_at.is_some_and(|time| message.confirmed_at < time);
                let Some(outcome) = message.outcome_without_ack(link, is_early) else {
                    return true;
                };

                // A message that is lost again may be one that the broker or the readers cannot handle.
                let starts_gap = message.is_missing() && !message.continues_gap;
                if starts_gap && message.may_be_taken && message.resends == 0 {
                    self.findings.scattered_gaps += 1;
                    let confirmed_at = now.checked_sub(wall_time.since(message.confirmed_at));
                    self.findings.scattered_gap_at = self.findings.scattered_gap_at.max(confirmed_at);
                }
                self.findings.has_resend |=
                    matches!(outcome, AckWaitOutcome::Lost | AckWaitOutcome::Unreported);

                decisions.push(message.decide(SendSeq { run, number }, outcome));
                false
            });
        }

        self.runs.retain(|_, messages| !messages.is_empty());
        self.forget_provisional_seqs(&decisions);
        decisions
    }

    /// Removes and returns the messages that `report` acknowledges.
    fn take_acknowledged(&mut self, report: &ReaderAckReport) -> Vec<EndToEndAckDecision> {
        let mut decisions = Vec::new();
        for (&run, messages) in &mut self.runs {
            let acknowledged_ranges = report.done.ranges(run);
            let pending_ranges = report.pending.ranges(run);

            messages.retain(|&number, message| {
                if ranges_contain(acknowledged_ranges, number) {
                    decisions.push(message.decide(SendSeq { run, number }, AckWaitOutcome::Acknowledged));
                    return false;
                }

                // A reader has this message, so it is neither lost nor with another program.
                if ranges_contain(pending_ranges, number) {
                    message.suspect_for = None;
                    message.may_be_taken = false;
                }
                true
            });
        }
        decisions
    }

    /// Notes that messages are arriving at the readers. What has gone missing while none did is no scattered gap.
    fn record_reader_activity(&mut self, now: Instant, wall_time: WallTime) {
        let has_paused = self
            .readers_active_at
            .is_none_or(|time| now - time >= MIN_READER_PAUSE);
        if has_paused {
            for message in self.runs.values_mut().flat_map(BTreeMap::values_mut) {
                message.may_be_taken = false;
            }
        }

        self.first_arrival_at.get_or_insert(wall_time);
        self.readers_active_at = Some(now);
    }

    fn forget_provisional_seqs(&mut self, decisions: &[EndToEndAckDecision]) {
        if !self.provisional_seqs.is_empty() {
            let decided_seqs = decisions.iter().map(|decision| decision.send_seq).collect();
            self.provisional_seqs = self.provisional_seqs.difference(&decided_seqs);
        }
    }

    /// The findings since the previous call.
    pub(crate) fn take_findings(&mut self) -> AckFindings {
        std::mem::take(&mut self.findings)
    }

    /// Starts or advances the grace period of the messages in `lane` that the `arrivals` have overtaken.
    fn mark_overtaken_as_suspect(
        &mut self,
        lane: Lane,
        arrivals: &SeqRangeSet,
        current_run: Option<Epoch>,
        now: Instant,
    ) {
        let has_current_run_arrived = current_run.is_some_and(|run| arrivals.highest(run).is_some());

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
            } else if let Some(latest_arrival) = arrivals.highest(run) {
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

    /// Removes and returns all loaded messages.
    pub(crate) fn resolve_all_as(&mut self, outcome: AckWaitOutcome) -> Vec<EndToEndAckDecision> {
        let mut decisions = Vec::new();
        for (run, messages) in std::mem::take(&mut self.runs) {
            for (number, message) in messages {
                decisions.push(message.decide(SendSeq { run, number }, outcome));
            }
        }

        self.forget_provisional_seqs(&decisions);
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

    /// When the broker confirmed the oldest message that does not count as delivered yet.
    pub(crate) fn oldest_confirmation(&self) -> Option<WallTime> {
        let oldest_per_run = self
            .runs
            .values()
            .filter_map(|messages| messages.values().find(|message| !message.is_provisional));
        oldest_per_run.map(|message| message.confirmed_at).min()
    }

    pub(crate) fn provisional_seqs(&self) -> &SeqRangeSet {
        &self.provisional_seqs
    }

    /// A lower bound on the provisional batches, including those that are still in the file.
    pub(crate) fn first_provisional_batch(&self) -> Option<BatchRowId> {
        let provisional_messages = self.messages().filter(|message| message.is_provisional);
        provisional_messages
            .map(|message| *message.rows.start())
            .chain(self.first_unloaded)
            .min()
    }
}

/// Marks the suspect messages that form a gap together. The marks outlast the gap, which shrinks as it is resent.
fn mark_gaps(messages: &mut BTreeMap<u64, SentMessageAwaitingAck>) {
    let mut suspects: Vec<_> = messages
        .iter_mut()
        .filter(|(_, message)| message.suspect_for.is_some())
        .collect();

    for gap in suspects.chunk_by_mut(|(number, _), (next_number, _)| **number + 1 == **next_number) {
        // A slower reader may have yet to report some messages of a recent gap.
        let Some(first_missing) = gap.iter().position(|(_, message)| message.is_missing()) else {
            continue;
        };

        let is_long = gap.len() >= MIN_LONG_GAP_MESSAGES;
        for (index, (_, message)) in gap.iter_mut().enumerate() {
            message.continues_gap |= index > first_missing;
            message.is_in_long_gap |= is_long;
            message.may_be_taken &= !is_long;
        }
    }
}

/// Whether one of the sorted `ranges` contains `number`.
fn ranges_contain(ranges: &[(u64, u64)], number: u64) -> bool {
    let index = ranges.partition_point(|&(_, last)| last < number);
    ranges.get(index).is_some_and(|&(first, _)| first <= number)
}
