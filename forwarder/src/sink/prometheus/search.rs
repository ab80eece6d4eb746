//! Finds the samples that a database refuses, with a bounded number of requests. Pure.
//!
//! Prometheus refuses a whole request for one sample. So a refused part is cut, and its pieces are sent again. No cut lets a
//! sample pass an older one of its series. If the search gives up on a part, all of it counts as refused, and is tried again
//! later.
//!
//! Other databases keep the good samples of such a request, and would refuse these as out of order if they came again. All
//! take the last sample of a series once more. So the search then goes on with only those.

use std::collections::BTreeMap;

use foldhash::{HashMap, HashSet};

use super::SampleFault::{self, Histograms, NoTenant, OutOfOrder, TooLarge, TooOld, Unknown};
use super::answer::Refusal;
use super::meaning::Meaning;
use super::waiting::hash;
use crate::remote_write::Kind;

/// The most cuts without a success, and the most of one search. One sample among 100,000 needs 17.
const CUTS_MAX: (u32, u32) = (20, 100);
/// The same for the faults that concern some series for long. Those are found once, and then remembered.
const LASTING_CUTS_MAX: (u32, u32) = (128, 256);
/// A part that is too old loses this share of its age.
const AGE_SHARE: i64 = 8;
/// Prometheus takes the samples of the last hour even without a window.
const HOUR_MS: i64 = 3_600_000;
/// A part that may repeat an earlier request is cut into so many.
const REPEAT_CUTS: usize = 8;

/// Series that the database has refused alone, with their faults.
pub(super) type Suspects = HashMap<u64, SampleFault>;

/// A sample as the search sees it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Point {
    /// Its number in the job.
    pub(super) id: usize,
    pub(super) series: u64,
    pub(super) kind: Kind,
    pub(super) time_ms: i64,
    /// The number of its batch, which rises.
    pub(super) batch: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    Whole,
    /// A half of a refused part.
    Half,
    /// Series that were refused alone before, for this fault.
    Suspects(SampleFault),
    /// It is not cut again.
    Last,
}

pub(super) struct Search {
    /// The parts without an answer, the next one last. Each is in the order of its times, with notes at the end.
    parts: Vec<(Vec<Point>, Role)>,
    refused: Vec<(Point, SampleFault)>,
    /// Refused requests of which the database has kept the good samples: their last samples, the others, and the refusal.
    kept: Vec<(Vec<Point>, Vec<Point>, Refusal)>,
    /// Series that are refused alone.
    pub(super) suspects: Suspects,
    /// Those that were found since the last success.
    found: Vec<u64>,
    /// Those that were so before this search, without a known fault.
    old_suspects: HashSet<u64>,
    may_repeat: bool,
    fruitless: u32,
    cuts: u32,
}

impl Search {
    /// Begins with these `points`. Those of `suspects` go last, so that the others need one request. It takes their
    /// series out of `suspects`.
    pub(super) fn new(mut points: Vec<Point>, suspects: &mut Suspects, may_repeat: bool) -> Self {
        // Within one request, Prometheus drops a sample without a word if a later one or one of the same time precedes it.
        points.sort_by_key(order);
        let mut later = HashMap::default();
        points.reverse();
        // Of two values for one time the last one counts, as in Graphite.
        points.retain(|it| it.kind == Kind::Note || later.insert(it.series, it.time_ms) != Some(it.time_ms));
        points.reverse();
        let own: Suspects = points.iter().filter_map(|it| suspects.remove_entry(&it.series)).collect();
        // Prometheus before 3.7 stores the samples of a request kind by kind. So a series goes on in the next request when its
        // kind changes.
        let (mut parts, mut kinds) = (BTreeMap::<_, Vec<_>>::new(), HashMap::default());
        for point in points {
            let (kind, changes) = kinds.entry(point.series).or_insert((point.kind, 0));
            *changes +=
                u32::from(point.kind != Kind::Note && std::mem::replace(kind, point.kind) != point.kind);
            parts.entry((own.get(&point.series).copied(), *changes)).or_default().push(point);
        }
        let role = |fault: Option<_>| fault.map_or(Role::Whole, Role::Suspects);
        let parts = parts.into_iter().rev().map(|((fault, _), part)| (part, role(fault))).collect();
        let (refused, kept, found, fruitless, cuts) = Default::default();
        let old_suspects =
            own.iter().filter(|(_, fault)| **fault == Unknown).map(|(series, _)| *series).collect();
        Self { parts, refused, kept, suspects: own, found, old_suspects, may_repeat, fruitless, cuts }
    }

    /// The samples of the next request. `None` once all have an answer.
    pub(super) fn next(&self) -> Option<&[Point]> {
        self.parts.last().map(|(part, _)| &**part)
    }

    /// Whether the next request has only series that were refused alone before, without a known fault.
    pub(super) fn is_suspect(&self) -> bool {
        self.parts.last().is_some_and(|(_, role)| *role == Role::Suspects(Unknown))
    }

    /// The database has the samples of this request, except those that `is_left` selects.
    pub(super) fn taken_except(&mut self, is_left: impl Fn(&Point) -> bool) {
        let Some((part, role)) = self.parts.pop() else { return };
        let (left, taken): (Vec<_>, Vec<_>) = part.into_iter().partition(is_left);
        if !self.suspects.is_empty() {
            taken
                .iter()
                .filter(|it| it.kind != Kind::Note)
                .for_each(|it| _ = self.suspects.remove(&it.series));
        }
        self.fruitless = 0;
        self.push(left, role);
        // Only a success shows that they are the exception.
        std::mem::take(&mut self.found).into_iter().for_each(|series| self.put_last(series));
    }

    /// The database refuses this request.
    pub(super) fn refused(&mut self, refusal: &Refusal, now_ms: i64) {
        let Some((mut part, role)) = self.parts.pop() else { return };
        let (fault, is_all) = (refusal.meaning.fault(), refusal.meaning == Meaning::AllTooOld);
        if refusal.written == Some(samples(&part)) {
            // It dislikes only exemplars or metadata.
            return;
        }
        let is_known = role == Role::Suspects(fault) && fault.is_of_series();
        if is_known || refusal.written == Some(0) || role == Role::Last || fault == NoTenant {
            return self.refuse(part, fault);
        }
        let missing = refusal.written.and_then(|written| samples(&part).checked_sub(written));
        if is_all && missing == Some(refusal.named) {
            part.truncate(usize::try_from(refusal.named).unwrap_or(usize::MAX));
            return self.refuse(part, fault);
        } else if missing > Some(CUTS_MAX.1.into()) {
            // The database has the others, and no search would find so many.
            return self.refuse(part, fault);
        }
        let old_until_ms = old_until_ms(part[0].time_ms, now_ms);
        let (first, rest): (Vec<_>, Vec<_>) = match fault {
            TooOld => part.iter().partition(|it| it.kind != Kind::Note && it.time_ms <= old_until_ms),
            Histograms => part.iter().partition(|it| !matches!(it.kind, Kind::Float | Kind::Note)),
            TooLarge => (part[..part.len() / 2].into(), part[part.len() / 2..].into()),
            _ => Default::default(),
        };
        if !first.is_empty() && (is_all || fault == Histograms) {
            self.push(rest, role);
            // Prometheus 2 says so of an old histogram even if it has a window for floats.
            let has_both = is_all && first.iter().any(|it| it.kind != Kind::Float);
            let (floats, others) = first.into_iter().partition(|it| has_both && it.kind == Kind::Float);
            self.push(floats, role);
            self.refuse(others, fault);
        } else if !first.is_empty() && !rest.is_empty() {
            self.push(rest, role);
            self.push(first, role);
        } else if refusal.keeps_good {
            self.keep_last_samples(part, role, refusal);
        } else if (fault, role) == (OutOfOrder, Role::Whole)
            && self.may_repeat
            && part.iter().any(|it| it.batch != part[0].batch)
        {
            self.cut_by_batch(&part);
        } else {
            self.halve(part, fault);
        }
    }

    fn keep_last_samples(&mut self, part: Vec<Point>, role: Role, refusal: &Refusal) {
        let mut seen = HashSet::default();
        let is_last = |it: &Point| it.kind == Kind::Note || seen.insert(it.series);
        let (mut last, earlier): (Vec<_>, Vec<_>) = part.into_iter().rev().partition(is_last);
        last.reverse();
        if earlier.is_empty() {
            return self.halve(last, refusal.meaning.fault());
        }
        self.push(last.clone(), role);
        self.kept.push((last, earlier, refusal.clone()));
    }

    /// The database may have the first batches already. The later ones must not count as refused with them.
    fn cut_by_batch(&mut self, part: &[Point]) {
        let batches = part.iter().map(|it| it.batch);
        let (first, last) = (batches.clone().min().unwrap_or(0), batches.max().unwrap_or(0));
        for cut in (0..REPEAT_CUTS).rev() {
            let is_in = |it: &Point| (it.batch - first) * REPEAT_CUTS / (last - first + 1) == cut;
            self.push(part.iter().copied().filter(is_in).collect(), Role::Whole);
        }
    }

    /// Cuts a part between its series, or between the samples of its only one.
    fn halve(&mut self, mut part: Vec<Point>, fault: SampleFault) {
        // Each job cuts in another way. So a series that is taken again does not hide among refused ones for ever.
        let salt = hash(part[part.len() - 1].time_ms) | 1;
        let mut places = Vec::from_iter(part.iter().map(|it| it.series.wrapping_mul(salt)));
        places.sort_unstable();
        places.dedup();
        if places.len() == 1 && self.suspects.insert(part[0].series, fault).is_none() {
            self.found.push(part[0].series);
        }
        let is_lasting = fault.is_of_series() || fault == Unknown;
        let (fruitless_max, cuts_max) = if is_lasting { LASTING_CUTS_MAX } else { CUTS_MAX };
        if part.len() == 1 || places.len() == 1 && is_lasting || self.cuts >= cuts_max {
            return self.refuse(part, fault);
        } else if self.fruitless >= fruitless_max {
            while let Some((half, _)) = self.parts.pop_if(|(_, role)| *role == Role::Half) {
                part.extend(half);
            }
            return self.refuse(part, fault);
        }
        self.cuts += 1;
        self.fruitless += 1;
        let second = match places[..] {
            [_] => part.split_off(part.len() / 2),
            _ => part.extract_if(.., |it| it.series.wrapping_mul(salt) >= places[places.len() / 2]).collect(),
        };
        self.push(second, Role::Half);
        self.push(part, Role::Half);
    }

    /// Takes the later samples of a refused `series` out of the other parts.
    fn put_last(&mut self, series: u64) {
        let Some(&fault) = self.suspects.get(&series) else { return };
        let others =
            self.parts.iter_mut().flat_map(|(part, _)| part.extract_if(.., |it| it.series == series));
        let mut later = Vec::from_iter(others);
        later.sort_by_key(order);
        self.parts.insert(0, (later, Role::Suspects(fault)));
        self.parts.retain(|(part, _)| !part.is_empty());
    }

    fn push(&mut self, part: Vec<Point>, role: Role) {
        self.parts.extend(Some((part, role)).filter(|(part, _)| !part.is_empty()));
    }

    fn refuse(&mut self, part: Vec<Point>, fault: SampleFault) {
        self.refused.extend(part.into_iter().map(|point| (point, fault)));
    }

    /// Whether it has found nearly all samples out of order or too old, and the database has taken nothing since.
    pub(super) fn is_fruitless(&self) -> bool {
        self.fruitless >= CUTS_MAX.0
    }

    /// Begins as a search has ended that [was fruitless](Self::is_fruitless). It makes no such cut before a success.
    pub(super) fn go_on_fruitless(&mut self) {
        self.fruitless = CUTS_MAX.0;
    }

    /// Refuses all samples that the database does not have.
    pub(super) fn refuse_all(&mut self, fault: SampleFault) {
        self.doubt_unknown();
        std::mem::take(&mut self.parts).into_iter().for_each(|(part, _)| self.refuse(part, fault));
    }

    /// Whether all refusals without a known fault concern series that had such a one before.
    pub(super) fn has_only_old_suspects(&self) -> bool {
        self.refused.iter().all(|(it, fault)| *fault != Unknown || self.old_suspects.contains(&it.series))
    }

    /// Sends the samples once more whose refusal had no known fault, because the database may have failed for a moment.
    pub(super) fn doubt_unknown(&mut self) {
        let mut part: Vec<_> =
            self.refused.extract_if(.., |(_, fault)| *fault == Unknown).map(|it| it.0).collect();
        part.sort_by_key(order);
        self.push(part, Role::Last);
    }

    /// The samples that the database may lack: those without an answer, and the refused ones with their faults.
    pub(super) fn missing(&self) -> Vec<(usize, Option<SampleFault>)> {
        let open = self.parts.iter().flat_map(|(part, _)| part).map(|it| (it.id, None));
        let mut missing =
            Vec::from_iter(open.chain(self.refused.iter().map(|(it, fault)| (it.id, Some(*fault)))));
        for (last, earlier, refusal) in &self.kept {
            let ids: HashSet<usize> = missing.iter().map(|(id, _)| *id).collect();
            let bad: HashSet<u64> =
                last.iter().filter(|it| ids.contains(&it.id)).map(|it| it.series).collect();
            let good = samples(last.iter().chain(earlier).filter(|it| !bad.contains(&it.series)));
            let fault = refusal.meaning.fault();
            // Otherwise earlier samples of any series may be the refused ones.
            let is_explained =
                self.parts.is_empty() && (fault.is_of_series() || refusal.written == Some(good));
            let lacking = earlier.iter().filter(|it| !is_explained || bad.contains(&it.series));
            missing.extend(lacking.map(|it| (it.id, Some(fault))));
        }
        missing
    }
}

/// Guesses up to which time samples are too old, if the one at `oldest_ms` is. Requests cannot find the exact limit. Once the
/// database takes a later sample, the earlier ones are out of order.
fn old_until_ms(oldest_ms: i64, now_ms: i64) -> i64 {
    let age_ms = now_ms.saturating_sub(oldest_ms).max(0);
    let until_ms = oldest_ms.saturating_add(age_ms / AGE_SHARE);
    if age_ms >= HOUR_MS { until_ms.min(now_ms - HOUR_MS) } else { until_ms }
}

fn order(point: &Point) -> (bool, i64) {
    (point.kind == Kind::Note, point.time_ms)
}

fn samples<'a>(points: impl IntoIterator<Item = &'a Point>) -> u64 {
    points.into_iter().filter(|it| it.kind != Kind::Note).count() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sample_of_the_last_hour_is_given_up_with_an_older_one() {
        let minutes_left = |age: i64| -old_until_ms(-age * 60_000, 0) / 60_000;
        assert_eq!([160, 68, 64, 60, 40].map(minutes_left), [140, 60, 60, 60, 35]);
    }
}
