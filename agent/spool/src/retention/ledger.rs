//! Loss detection for the messages that one link has at a broker. Pure: the caller passes the time.
//!
//! A broker delivers the messages of one priority in order. A message is therefore suspect while later messages of its
//! lane keep arriving at the readers and no reader reports it. It is lost once it has been suspect for a grace period.
//! That time passes only with each new arrival, so silence never causes a resend.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use forwarder::sink::stomp::HEARTBEAT_EVERY;
use forwarder::wire::{AckRequest, SendSeq};
use forwarder::{Epoch, Lane, Wall};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::NumberSet;
use crate::ids::BatchId;
use crate::tables::unacknowledged::UnacknowledgedBatch;

/// The first grace period. It gives the broker time to redeliver, and the readers time to repeat an acknowledgement. It
/// doubles with each resend.
const GRACE: Duration = Duration::from_secs(14);
const GRACE_MAX: Duration = Duration::from_secs(120);
/// Maximum number of messages in memory. The rest are loaded once earlier messages are resolved.
const MESSAGES_MAX: usize = if cfg!(test) { 64 } else { 32 * 1024 };

/// The readers' report on an agent's messages. Reports are idempotent, and can be merged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Acknowledgement {
    /// The messages that are in a database or in a reader's spool.
    pub done: NumberSet,
    /// The messages that are not lost, but not acknowledged yet either.
    pub pending: NumberSet,
    /// For each [`Lane`], the messages and heartbeats that have just arrived. Only the latest of each run matters.
    pub arrived: [NumberSet; 2],
}

impl Acknowledgement {
    /// Maximum number of ranges in a merged report. Readers repeat what is dropped.
    const RANGES_MAX: usize = 128 * 1024;

    pub(crate) fn merge(&mut self, other: &Self) {
        let sets = [&mut self.done, &mut self.pending].into_iter().chain(&mut self.arrived);
        for (set, more) in sets.zip([&other.done, &other.pending].into_iter().chain(&other.arrived)) {
            if set.range_count() >= Self::RANGES_MAX {
                return;
            }
            *set = set.union(more);
        }
    }

    /// The runs that the report mentions.
    pub fn runs(&self) -> impl Iterator<Item = Epoch> {
        let sets = [&self.done, &self.pending].into_iter().chain(&self.arrived);
        sets.flat_map(NumberSet::epochs).filter_map(|(run, _)| Epoch::parse(run))
    }
}

/// The outcome of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Acknowledged,
    /// It has left the broker, and all readers are replying without reporting it.
    Lost,
    /// Like [`Self::Lost`], but a silent reader may have delivered it.
    Unreported,
    /// Its link was removed, or no longer uses end-to-end acknowledgements.
    Unawaited,
}

/// The outcome of one message, whose batches are among `rows`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decision {
    pub(crate) send_seq: SendSeq,
    pub(crate) rows: RangeInclusive<BatchId>,
    pub(crate) outcome: Outcome,
}

/// The unacknowledged messages of one link.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// By run and send sequence number. No run is empty.
    runs: BTreeMap<Epoch, BTreeMap<u64, Message>>,
    /// The first batch that may be missing from `runs`.
    unloaded: Option<BatchId>,
    /// For each lane, when a message last arrived at a reader.
    arrived_at: [Option<Instant>; 2],
}

#[derive(Debug)]
struct Message {
    rows: RangeInclusive<BatchId>,
    lane: Lane,
    resends: u32,
    confirmed_at: Wall,
    suspect_for: Option<Duration>,
}

impl Message {
    fn is_lost(&self) -> bool {
        self.suspect_for >= Some(GRACE_MAX.min(GRACE * (1 << self.resends.min(8))))
    }
}

impl Ledger {
    /// A ledger whose messages are all still in the file.
    pub(crate) fn unloaded() -> Self {
        Self { unloaded: Some(BatchId::FIRST), ..Self::default() }
    }

    fn len(&self) -> usize {
        self.runs.values().map(BTreeMap::len).sum()
    }

    fn messages(&self) -> impl Iterator<Item = &Message> {
        self.runs.values().flat_map(BTreeMap::values)
    }

    /// Adds a batch to its message, or leaves it in the file if the ledger is full.
    pub(crate) fn add(&mut self, batch: &UnacknowledgedBatch) {
        let &UnacknowledgedBatch { id, send_seq, lane, resends, confirmed_at, .. } = batch;
        if self.len() >= MESSAGES_MAX {
            self.unloaded = Some(self.unloaded.map_or(id, |first| first.min(id)));
            return;
        }
        let new = Message { rows: id..=id, lane, resends, confirmed_at, suspect_for: None };
        let message = self.runs.entry(send_seq.run).or_default().entry(send_seq.number).or_insert(new);
        message.rows = id.min(*message.rows.start())..=id.max(*message.rows.end());
    }

    /// The batch at which loading continues, if there is space for more messages.
    pub(crate) fn load_from(&self) -> Option<BatchId> {
        self.unloaded.filter(|_| self.len() < MESSAGES_MAX / 4 * 3)
    }

    /// Adds the `batches` from [`Self::load_from`] on. The file may have more from `next` on.
    pub(crate) fn load(&mut self, batches: &[UnacknowledgedBatch], next: Option<BatchId>) {
        self.unloaded = next;
        batches.iter().for_each(|batch| self.add(batch));
    }

    /// Removes and returns the messages that `news` shows to be acknowledged or lost. The `current` run comes after all
    /// other runs.
    pub(crate) fn judge(
        &mut self,
        news: &Acknowledgement,
        current: Option<Epoch>,
        has_silent_reader: bool,
        now: Instant,
    ) -> Vec<Decision> {
        for lane in Lane::ALL {
            self.suspect_overtaken(lane, &news.arrived[lane as usize], current, now);
        }
        let mut decisions = Vec::new();
        for (&run, messages) in &mut self.runs {
            let (done, pending) = (news.done.ranges(run), news.pending.ranges(run));
            messages.retain(|&number, message| {
                message.suspect_for.take_if(|_| contains(pending, number));
                let outcome = match contains(done, number) {
                    true => Outcome::Acknowledged,
                    false if message.is_lost() && has_silent_reader => Outcome::Unreported,
                    false if message.is_lost() => Outcome::Lost,
                    false => return true,
                };
                decisions.push(Decision {
                    send_seq: SendSeq { run, number },
                    rows: message.rows.clone(),
                    outcome,
                });
                false
            });
        }
        self.runs.retain(|_, messages| !messages.is_empty());
        decisions
    }

    fn suspect_overtaken(&mut self, lane: Lane, arrived: &NumberSet, current: Option<Epoch>, now: Instant) {
        let has_current_arrived = current.is_some_and(|run| arrived.highest(run).is_some());
        let step = self.arrived_at[lane as usize].map_or(Duration::ZERO, |at| HEARTBEAT_EVERY.min(now - at));
        // Readers repeat their acknowledgements only for the runs that a request names.
        for (&run, messages) in self.runs.iter_mut().take(AckRequest::RUNS_MAX) {
            let is_superseded = has_current_arrived && Some(run) != current;
            let Some(latest) = is_superseded.then_some(u64::MAX).or(arrived.highest(run)) else { continue };
            self.arrived_at[lane as usize] = Some(now);
            for (_, message) in messages.range_mut(..latest).filter(|(_, it)| it.lane == lane) {
                message.suspect_for = Some(message.suspect_for.map_or(Duration::ZERO, |time| time + step));
            }
        }
    }

    /// Removes and returns all loaded messages.
    pub(crate) fn decide_all(&mut self, outcome: Outcome) -> impl Iterator<Item = Decision> {
        std::mem::take(&mut self.runs).into_iter().flat_map(move |(run, messages)| {
            messages.into_iter().map(move |(number, it)| Decision {
                send_seq: SendSeq { run, number },
                rows: it.rows,
                outcome,
            })
        })
    }

    /// The oldest message of each run that fits into a request.
    pub(crate) fn oldest(&self) -> Vec<SendSeq> {
        let runs = self.runs.iter().take(AckRequest::RUNS_MAX);
        runs.filter_map(|(&run, messages)| Some(SendSeq { run, number: *messages.keys().next()? })).collect()
    }

    /// The lanes that have messages.
    pub(crate) fn lanes(&self) -> Vec<Lane> {
        Lane::ALL.into_iter().filter(|&lane| self.messages().any(|it| it.lane == lane)).collect()
    }

    pub(crate) fn oldest_confirmation(&self) -> Option<Wall> {
        self.runs.values().filter_map(|messages| Some(messages.values().next()?.confirmed_at)).min()
    }
}

/// Whether one of the sorted `ranges` contains `number`.
fn contains(ranges: &[(u64, u64)], number: u64) -> bool {
    ranges.get(ranges.partition_point(|&(_, last)| last < number)).is_some_and(|&(first, _)| first <= number)
}
