//! The samples of some batches, and the requests that carry them. Pure.
//!
//! Prometheus refuses a sample that is older than the last one of its series. So the samples go in rounds: first the
//! first of each series, then the second of each, and so on. Within a round each series occurs once. This has two
//! effects. Prometheus takes a round again that it has already, so a lost answer does no harm. And the samples of a
//! round may go in any order, so a refused request can be split.
//!
//! Prometheus also refuses a sample that is an hour older than its latest one of any series. So each half hour has its own
//! rounds. Otherwise a rare series would run ahead of a frequent one.
//!
//! A database may refuse a sample for good, or put it off. The later samples of that series are put off as well, because
//! they would make it too old. Series that were refused before go after the others of their round; see `suspects.rs`.

mod putting_off;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use super::SampleFault;
use super::line::{self, Sample};
use super::memory::{Known, hash};
use super::suspects::Standing;
use crate::batch::{Batch, DecodeError, Lease};

/// The length of the periods that have their own rounds.
const PERIOD_MS: i64 = 30 * 60 * 1000;

/// Batches whose samples are being sent.
#[derive(Default)]
pub(super) struct Group {
    /// The lines of all batches.
    text: String,
    /// Sorted by round, and then by time.
    samples: Vec<Place>,
    /// The last sample of each series, by the hash of its name. Two series with one hash only cause another round.
    last: HashMap<u64, usize>,
    /// The later rounds, the next one last.
    rounds: Vec<Range<usize>>,
    /// The samples of this round without an answer. The last piece is the next request. Each piece is sorted by time.
    pieces: Vec<Range<usize>>,
    /// Samples of series that were put off before. They wait for the answer to the first piece, which is one of them.
    behind_trial: Option<Range<usize>>,
    leases: Vec<Carried>,
    refused: Vec<(Range<usize>, SampleFault)>,
    /// Series of which this group has put off a sample.
    held: HashSet<u64>,
    /// Why the last sample was put off.
    reason: Arc<str>,
    put_off_in_a_row: usize,
    known: Known,
}

/// A lease, and how many of its samples have no answer.
struct Carried {
    lease: Option<Lease>,
    left: usize,
    /// The hashes of its lines.
    lines: Vec<u64>,
    /// The hashes of the lines that the database put off.
    put_off: HashSet<u64>,
}

/// A sample in the text.
struct Place {
    line: Range<usize>,
    /// The hash of the line.
    hash: u64,
    /// The hashes of earlier lines for the same time. They need no request of their own.
    replaced: Vec<u64>,
    /// The hash of the series.
    series: u64,
    time_ms: i64,
    lease: usize,
    round: Round,
}

/// The order is that of the requests.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Round {
    period: i64,
    number: usize,
}

/// A lease whose samples all have an answer.
pub(super) enum Done {
    /// The database has all samples that it can take.
    Taken(Lease),
    /// It has put some off for this reason.
    PutOff { lease: Lease, reason: Arc<str>, taken_lines: u64 },
}

impl Group {
    /// An empty group. `known` is about samples of earlier groups that may come again.
    pub(super) fn new(known: Known) -> Self {
        Self { known, ..Self::default() }
    }

    /// Adds the samples of a lease. Those after `latest_ms` are refused at once. If the lease does not decode, it is
    /// returned.
    pub(super) fn add(&mut self, mut lease: Lease, latest_ms: i64) -> Result<(), Box<(Lease, DecodeError)>> {
        let mut lines = Vec::new();
        if let Err(error) = lease.batch().append_lines(&mut lines) {
            return Err(Box::new((lease, error)));
        }
        lease.forget_plain();
        let mut rest = &*lines;
        let parts = lease.batch().parts.iter().map(|part| {
            let (own, later) = rest.split_at(part.raw_bytes as usize);
            rest = later;
            (own, self.known.put_off.lines(&part.body))
        });
        let parts: Vec<_> = parts.collect();
        self.leases.push(Carried { lease: Some(lease), left: 0, lines: Vec::new(), put_off: HashSet::new() });
        for (lines, wanted) in parts {
            for line in String::from_utf8_lossy(lines).lines() {
                let hash = hash(line);
                let is_wanted = wanted.as_ref().is_none_or(|wanted| wanted.contains(&hash));
                self.add_line(line, hash, is_wanted, latest_ms);
            }
        }
        Ok(())
    }

    fn add_line(&mut self, line: &str, hash: u64, is_wanted: bool, latest_ms: i64) {
        self.leases.last_mut().into_iter().for_each(|carried| carried.lines.push(hash));
        if !is_wanted || self.known.answered.0.contains(&hash) {
            return;
        }
        let begin = self.text.len();
        self.text.push_str(line);
        let place = begin..self.text.len();
        match line::read(line) {
            Some(sample) if sample.time_ms <= latest_ms => self.add_sample(sample, place, hash),
            Some(_) => self.refused.push((place, SampleFault::InFuture)),
            None => self.refused.push((place, SampleFault::Other)),
        }
    }

    fn add_sample(&mut self, Sample { name, time_ms, .. }: Sample<'_>, line: Range<usize>, line_hash: u64) {
        let number = self.samples.len();
        let lease = self.leases.len() - 1;
        let series = hash(name);
        let earlier = self.last.insert(series, number);
        let mut round = Round { period: time_ms / PERIOD_MS, number: 0 };
        if let Some(earlier) = earlier {
            let text = &self.text;
            let before = &mut self.samples[earlier];
            let has_same_name = || line::read(&text[before.line.clone()]).is_some_and(|it| it.name == name);
            if (before.time_ms, before.lease) == (time_ms, lease) && has_same_name() {
                // Of two values for one time, the last one counts, as in Graphite.
                before.line = line;
                before.replaced.push(std::mem::replace(&mut before.hash, line_hash));
                self.last.insert(series, earlier);
                return;
            }
            round = round.max(Round { number: before.round.number + 1, ..before.round });
        }
        let replaced = Vec::new();
        self.samples.push(Place { line, hash: line_hash, replaced, series, time_ms, lease, round });
        self.leases[lease].left += 1;
    }

    /// Arranges the samples in rounds. Call it after the last [`Self::add`].
    pub(super) fn arrange(&mut self) {
        self.last = HashMap::new();
        self.samples.sort_by_key(|sample| (sample.round, sample.time_ms));
        let mut end = self.samples.len();
        while let Some(last) = self.samples[..end].last() {
            let begin = self.samples[..end].partition_point(|sample| sample.round < last.round);
            self.rounds.push(begin..end);
            end = begin;
        }
        self.go_on();
    }

    /// Whether all samples have an answer.
    pub(super) fn is_over(&self) -> bool {
        self.pieces.is_empty()
    }

    /// The samples of the next request. Empty once all have an answer.
    pub(super) fn next(&self) -> impl Iterator<Item = Sample<'_>> {
        let piece = self.pieces.last().cloned().unwrap_or_default();
        self.samples[piece].iter().filter_map(|sample| line::read(&self.text[sample.line.clone()]))
    }

    /// The line of the newest sample of the next request.
    pub(super) fn newest_line(&self) -> Option<&str> {
        let newest = self.pieces.last()?.clone().last()?;
        Some(&self.text[self.samples[newest].line.clone()])
    }

    /// Whether the next request carries only one sample, of a series that was refused before.
    pub(super) fn is_suspect(&self) -> bool {
        let Some(piece) = self.pieces.last().filter(|piece| piece.len() == 1) else { return false };
        self.known.suspects.standing(self.samples[piece.start].series) != Standing::Clear
    }

    /// The database has the samples of this request.
    pub(super) fn taken(&mut self) {
        self.put_off_in_a_row = 0;
        for sample in &self.samples[self.pieces.pop().unwrap_or_default()] {
            self.leases[sample.lease].left -= 1;
            self.known.answered.0.insert(sample.hash);
            self.known.answered.0.extend(&sample.replaced);
            if !self.known.suspects.is_empty() {
                self.known.suspects.taken(sample.series);
            }
        }
        self.go_on();
    }

    /// The database refuses this request for good, because of a fault of one of its samples. The next requests find out
    /// which ones it refuses by themselves.
    pub(super) fn refused(&mut self, fault: SampleFault) {
        if let Some(alone) = self.split() {
            self.known.suspects.refused(self.samples[alone.start].series);
            self.refuse(alone, fault);
        }
        self.go_on();
    }

    /// Splits this request into two. If it has only one sample, takes it out and returns it.
    fn split(&mut self) -> Option<Range<usize>> {
        let piece = self.pieces.pop()?;
        if piece.len() == 1 {
            return Some(piece);
        }
        let middle = piece.start + piece.len() / 2;
        self.pieces.extend([middle..piece.end, piece.start..middle]);
        None
    }

    /// The database takes no sample that is as old as the oldest one of this request. This holds for all series, so
    /// older samples need no request of their own.
    pub(super) fn too_old(&mut self) {
        let Some(next) = self.pieces.last() else { return };
        let oldest_ms = self.samples[next.start].time_ms;
        for piece in std::mem::take(&mut self.pieces) {
            let old = self.samples[piece.clone()].partition_point(|sample| sample.time_ms <= oldest_ms);
            let rest = piece.start + old..piece.end;
            self.refuse(piece.start..rest.start, SampleFault::TooOld);
            self.pieces.extend((!rest.is_empty()).then_some(rest));
        }
        // If the newer half is refused as well, that settles the older one.
        if let Some(piece) = self.pieces.pop() {
            let middle = piece.start + piece.len() / 2;
            self.pieces
                .extend([piece.start..middle, middle..piece.end].into_iter().filter(|half| !half.is_empty()));
        }
        self.go_on();
    }

    fn refuse(&mut self, samples: Range<usize>, fault: SampleFault) {
        for sample in &self.samples[samples] {
            self.leases[sample.lease].left -= 1;
            self.refused.push((sample.line.clone(), fault));
        }
    }

    fn go_on(&mut self) {
        if self.pieces.is_empty() {
            self.pieces.extend(self.behind_trial.take());
        }
        while self.pieces.is_empty()
            && let Some(round) = self.rounds.pop()
        {
            self.begin(round);
        }
    }

    /// Makes the requests of a round. The clear series go first and together.
    fn begin(&mut self, round: Range<usize>) {
        if self.known.suspects.is_empty() && self.held.is_empty() {
            self.pieces.push(round);
            return;
        }
        let suspects = &self.known.suspects;
        let held = &self.held;
        let order = |sample: &Place| (held.contains(&sample.series), suspects.standing(sample.series));
        self.samples[round.clone()].sort_by_key(|sample| (order(sample), sample.time_ms));
        let until = |last: (bool, Standing)| {
            round.start + self.samples[round.clone()].partition_point(|sample| order(sample) <= last)
        };
        let clear = until((false, Standing::Clear));
        let alone = until((false, Standing::Unchecked(u64::MAX)));
        let put_off = until((false, Standing::PutOff(u64::MAX)));
        if alone < put_off {
            self.pieces.push(alone..alone + 1);
            self.samples[alone + 1..put_off].sort_by_key(|sample| sample.time_ms);
            self.behind_trial = Some(alone + 1..put_off).filter(|others| !others.is_empty());
        }
        self.pieces.extend((clear..alone).rev().map(|one| one..one + 1));
        self.pieces.extend(Some(round.start..clear).filter(|clear| !clear.is_empty()));
        self.hold(put_off..round.end);
    }

    /// Whether the next [`Self::take_refused`] returns a line with this fault.
    pub(super) fn has_refused(&self, fault: SampleFault) -> bool {
        self.refused.iter().any(|(_, it)| *it == fault)
    }

    /// Whether the next [`Self::take_refused`] returns a sample after `time_ms` that is too old.
    pub(super) fn has_too_old_after(&self, time_ms: i64) -> bool {
        let is_after = |line: &str| line::read(line).is_some_and(|sample| sample.time_ms > time_ms);
        let mut refused = self.refused.iter();
        refused.any(|(line, fault)| *fault == SampleFault::TooOld && is_after(&self.text[line.clone()]))
    }

    /// Returns the lines that were refused since the last call.
    pub(super) fn take_refused(&mut self) -> impl Iterator<Item = (&str, SampleFault)> {
        let refused = std::mem::take(&mut self.refused);
        let text = &self.text;
        self.known.answered.0.extend(refused.iter().map(|(line, _)| hash(&text[line.clone()])));
        refused.into_iter().map(|(line, fault)| (&text[line], fault))
    }

    /// Returns the leases whose samples all have an answer, each once. Those with samples that were put off come only if
    /// `with_put_off`.
    pub(super) fn take_done(&mut self, with_put_off: bool) -> Vec<Done> {
        let known = &mut self.known;
        let reason = &self.reason;
        let are_done = |it: &&mut Carried| it.left == 0 && (with_put_off || it.put_off.is_empty());
        let done = self.leases.iter_mut().filter(are_done).filter_map(|carried| {
            let mut lease = carried.lease.take()?;
            let put_off = std::mem::take(&mut carried.put_off);
            if put_off.is_empty() {
                known.put_off.remove(lease.batch());
                return Some(Done::Taken(lease));
            }
            let left = left_lines(lease.batch(), &put_off);
            let lines = lease.batch().lines();
            known.put_off.insert(lease.batch(), put_off);
            lease.leave(left.into());
            let taken_lines = lines.saturating_sub(lease.batch().lines());
            Some(Done::PutOff { lease, reason: Arc::clone(reason), taken_lines })
        });
        done.collect()
    }

    /// Returns the things that are known about samples which may come again. The lines of leases that are done need no
    /// further memory.
    pub(super) fn take_known(&mut self) -> Known {
        let mut known = std::mem::take(&mut self.known);
        let done = self.leases.iter().filter(|carried| carried.lease.is_none());
        for line in done.flat_map(|carried| &carried.lines) {
            known.answered.0.remove(line);
        }
        known
    }
}

/// The lines of `batch` whose hashes are in `put_off`.
fn left_lines(batch: &Batch, put_off: &HashSet<u64>) -> Vec<u8> {
    let mut lines = Vec::new();
    // The batch was decoded before, when it came into the group.
    batch.append_lines(&mut lines).ok();
    let lines = String::from_utf8_lossy(&lines);
    let left =
        lines.split_inclusive('\n').filter(|line| put_off.contains(&hash(line.trim_end_matches('\n'))));
    left.collect::<String>().into_bytes()
}

#[cfg(test)]
pub(super) mod tests;
