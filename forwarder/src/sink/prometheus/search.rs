//! Sends samples, and finds those that the database refuses with a bounded number of requests.
//!
//! Prometheus refuses a whole request for one sample. So all samples of a refused part count as refused, and the search sends
//! pieces of it again. No cut lets a sample pass an older one of its series. If the search gives up on a part, all of it stays
//! refused, and is tried again later.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use super::SampleFault::{self, Histograms, NoTenant, OutOfOrder, TooLarge, TooOld, Unknown};
use super::answer::{Answer, Refusal};
use super::client::Client;
use super::error::WriteError;
use super::meaning::Meaning;
use super::waiting::{Sample, hash};
use crate::clock::Clock;
use crate::remote_write::{self, Kind};

/// The most cuts of one search, and the most without a success. One sample among 100,000 needs 17.
const CUTS_MAX: Cuts = Cuts { all: 100, fruitless: 20 };
/// The same for the faults that concern some series for long. Those are found once, and then remembered.
const LASTING_CUTS_MAX: Cuts = Cuts { all: 256, fruitless: 128 };
/// After a fruitless search, the next refusals of that sender get none for this long.
const FRUITLESS_FOR: Duration = Duration::from_secs(10);
/// A part that is too old loses this share of its age.
const AGE_SHARE: i64 = 8;
/// Prometheus takes the samples of the last hour even without a window.
const HOUR_MS: i64 = 3_600_000;
/// A part that may repeat an earlier request is cut into so many.
const REPEAT_CUTS: usize = 8;
/// The statuses that say that the content of a request is at fault. A filter answers 403.
const OF_REQUEST: &[u16] = &[400, 403, 409, 422];

/// The state of a sample in a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Open,
    /// It was sent, and the answer is lost or has not come yet.
    Unanswered,
    Taken,
    Refused(SampleFault),
}

/// The samples of one request, in the order of their times, with notes at the end.
type Part<'a> = Vec<&'a Sample>;

/// Counts the cuts of a search.
#[derive(Clone, Copy, Default)]
struct Cuts {
    all: usize,
    /// The cuts since the last success.
    fruitless: usize,
}

/// The requests for the samples of one job.
pub(super) struct Search {
    pub(super) client: Client,
    /// By the id of a sample.
    pub(super) fates: Vec<Fate>,
    /// The last answer with each fault.
    pub(super) said: BTreeMap<SampleFault, String>,
    /// Whether the database may have got the first batches in an earlier session.
    may_repeat: bool,
    /// Whether nearly every error counts as a refusal.
    blames: bool,
    /// The last error that counted as a refusal.
    unexplained: Option<WriteError>,
    /// Whether such an error has met a series that had none before.
    has_new_suspects: bool,
    cuts: Cuts,
}

impl Search {
    pub(super) fn new(client: Client, fates: Vec<Fate>, may_repeat: bool) -> Self {
        Self {
            client,
            fates,
            said: BTreeMap::new(),
            may_repeat,
            blames: false,
            unexplained: None,
            has_new_suspects: false,
            cuts: Cuts::default(),
        }
    }

    /// Sends requests until each of the open `samples` has an answer. With `blames`, the job has failed for long.
    pub(super) async fn run(&mut self, samples: &[&Sample], blames: bool) -> Result<(), WriteError> {
        let began = Instant::now();
        let sender = self.client.sender.id;
        let fruitless = self.client.memory.lock().fruitless.take_if(|(of, _)| *of == sender);
        let fruitless = fruitless.filter(|(_, at)| at.elapsed() < FRUITLESS_FOR);
        self.cuts.fruitless = if fruitless.is_some() { CUTS_MAX.fruitless } else { 0 };
        self.blames = blames;
        self.send_all(samples, Fate::Open).await?;
        if self.cuts.fruitless >= CUTS_MAX.fruitless {
            self.client.memory.lock().fruitless = fruitless.or(Some((sender, Instant::now())));
        }
        if self.unexplained.take().is_none() || !self.has_new_suspects && self.has_worked_since(began) {
            return Ok(());
        }
        // An error without a known fault counts against samples only if it comes again, and the database takes others.
        self.blames = true;
        self.cuts.all = usize::MAX;
        self.send_all(samples, Fate::Refused(Unknown)).await?;
        let Some(error) = self.unexplained.take() else { return Ok(()) };
        // A database whose storage fails may still take an empty request.
        let may_be_storage = !error.has_status(OF_REQUEST) && !self.has_worked_since(began);
        if !may_be_storage && self.client.takes_empty_request().await { Ok(()) } else { Err(error) }
    }

    /// Whether the database has taken samples of this tenant since then, from any job.
    fn has_worked_since(&self, since: Instant) -> bool {
        matches!(self.client.memory.lock().tenants.get(&self.client.tenant()), Some(Some(at)) if *at >= since)
    }

    /// Sends the `samples` that have this `fate`.
    async fn send_all(&mut self, samples: &[&Sample], fate: Fate) -> Result<(), WriteError> {
        let part = samples.iter().copied().filter(|it| self.fates[it.id] == fate).collect();
        let parts = self.suspects_last(part).into_iter().flat_map(by_changes_of_kind).collect();
        self.send(parts).await
    }

    /// Sends one part after the other, each with all the pieces that its refusal leads to.
    async fn send(&mut self, parts: Vec<Part<'_>>) -> Result<(), WriteError> {
        let mut stack = Vec::from_iter(parts.into_iter().rev());
        while let Some(part) = stack.pop() {
            // Only a success shows that the suspects of this search are the exception.
            let pieces = if self.cuts.fruitless == 0 { self.suspects_last(part) } else { vec![part] };
            let pieces = match <[Part<'_>; 1]>::try_from(pieces) {
                Ok([part]) if part.is_empty() => continue,
                Ok([part]) => self.send_one(part).await?,
                Err(pieces) => pieces,
            };
            stack.extend(pieces.into_iter().rev());
        }
        Ok(())
    }

    /// Sends one `part`. Returns the pieces of it that the database may still take.
    async fn send_one<'a>(&mut self, part: Part<'a>) -> Result<Vec<Part<'a>>, WriteError> {
        let had_plain_names = self.client.has_plain_names();
        let Answer::Refused(refusal) = self.ask(&part).await? else {
            self.taken(&part);
            return Ok(Vec::new());
        };
        if refusal.meaning != Meaning::Name || had_plain_names {
            return self.refused(part, refusal).await;
        }
        self.client.memory.use_plain_names();
        let (plain, others): (Part<'_>, _) =
            part.iter().partition(|it| remote_write::has_plain_names(&it.entry));
        self.taken(&plain);
        Ok(vec![others])
    }

    /// Sends one request. An error counts as a refusal if a sample may be its cause.
    async fn ask(&mut self, part: &[&Sample]) -> Result<Answer, WriteError> {
        // This stays if the session ends meanwhile.
        self.mark(part, Fate::Unanswered);
        self.client.has_lost_answer = false;
        let answer = self.client.write(part).await;
        if !self.client.has_lost_answer {
            self.mark(part, Fate::Open);
        } else if matches!(answer, Ok(Answer::Refused(_))) && self.client.was_taken(part).await? {
            return Ok(Answer::Taken);
        }
        let Err(error) = answer else { return answer };
        let is_suspect = self.are_suspects(part, Unknown);
        let is_blamed = error.has_status(OF_REQUEST)
            || error.has_status(&[500])
            || (self.blames || is_suspect) && error.may_be_of_request();
        let is_first = !is_suspect && !self.has_new_suspects;
        if !is_blamed || is_first && !self.client.takes_empty_request().await {
            return Err(error);
        }
        self.has_new_suspects |= !is_suspect;
        self.blames |= is_suspect;
        Ok(Answer::Refused(Refusal::unexplained(self.unexplained.insert(error))))
    }

    fn taken(&mut self, part: &[&Sample]) {
        self.mark(part, Fate::Taken);
        self.cuts.fruitless = 0;
        let mut known = self.client.memory.lock();
        known.tenants.insert(self.client.tenant(), Some(Instant::now()));
        for sample in part.iter().filter(|it| it.kind != Kind::Note) {
            known.suspects.remove(&sample.series);
        }
    }

    /// Notes the refusal of a `part`, and returns the pieces that the database may take.
    async fn refused<'a>(&mut self, part: Part<'a>, refusal: Refusal) -> Result<Vec<Part<'a>>, WriteError> {
        let fault = refusal.meaning.fault();
        self.mark(&part, Fate::Refused(fault));
        self.said.insert(fault, refusal.text.clone());
        let missing = refusal.written.and_then(|written| count(&part).checked_sub(written));
        let are_oldest = refusal.meaning == Meaning::AllTooOld && missing == Some(refusal.named);
        if let Some(missing) = missing.filter(|missing| *missing == 0 || are_oldest) {
            // It dislikes only exemplars or metadata, or only the oldest samples.
            self.mark(&part[missing..], Fate::Taken);
            return Ok(Vec::new());
        }
        let is_known = fault == NoTenant || fault.is_of_series() && self.are_suspects(&part, fault);
        // No search would find more samples than it has cuts.
        if is_known || refusal.written == Some(0) || missing > Some(CUTS_MAX.all) {
            return Ok(Vec::new());
        }
        if fault == TooLarge {
            self.client.memory.too_large(part.iter().map(|it| it.entry.len()).sum());
        }
        if let Some(pieces) = cut_by_meaning(&part, refusal.meaning) {
            return Ok(pieces);
        }
        if refusal.keeps_good
            && let last = last_of_each_series(&part)
            && last.len() < part.len()
        {
            return self.find_kept(part, last, &refusal).await.map(|()| Vec::new());
        }
        Ok(self.halves(part, fault, self.may_repeat && !refusal.keeps_good))
    }

    /// Finds the series of a `part` that the database has kept. It would refuse their samples now, except the `last` ones.
    async fn find_kept(
        &mut self,
        mut part: Part<'_>,
        last: Part<'_>,
        refusal: &Refusal,
    ) -> Result<(), WriteError> {
        // This nests only once, because each series has one sample now.
        Box::pin(self.send(vec![last.clone()])).await?;
        let bad = last.iter().filter(|it| self.fates[it.id] != Fate::Taken);
        let bad: HashSet<u64> = bad.map(|it| it.series).collect();
        part.retain(|it| !bad.contains(&it.series));
        // Otherwise earlier samples of any series may be the refused ones.
        if refusal.meaning.fault().is_of_series() || refusal.written == Some(count(&part)) {
            self.mark(&part, Fate::Taken);
        }
        Ok(())
    }

    /// Cuts a part between its series, or between the samples of its only one. Returns no pieces if the search gives up.
    fn halves<'a>(&mut self, part: Part<'a>, fault: SampleFault, may_repeat: bool) -> Vec<Part<'a>> {
        let has_batches = part.iter().any(|it| it.batch != part[0].batch);
        if fault == OutOfOrder && may_repeat && has_batches && !self.are_suspects(&part, fault) {
            // The database may have the first batches already. The later ones must not count as refused with them.
            return cut(part, REPEAT_CUTS, |it| it.batch);
        }
        let is_one_series = part.iter().all(|it| it.series == part[0].series);
        if is_one_series {
            self.client.memory.lock().suspects.insert(part[0].series, fault);
        }
        let is_lasting = fault.is_of_series() || fault == Unknown;
        let max = if is_lasting { LASTING_CUTS_MAX } else { CUTS_MAX };
        let is_found = is_one_series && (is_lasting || part.len() == 1);
        if is_found || self.cuts.all >= max.all || self.cuts.fruitless >= max.fruitless {
            return Vec::new();
        }
        self.cuts.all += 1;
        self.cuts.fruitless += 1;
        if is_one_series {
            return cut(part, 2, |it| (it.order(), it.id));
        }
        // Each job cuts in another way. So a series that is taken again does not hide among refused ones for ever.
        let salt = hash(part[part.len() - 1].time_ms) | 1;
        cut(part, 2, |it| it.series.wrapping_mul(salt))
    }

    /// Takes the series that were refused alone before out of a part, fault by fault. So the others need one request.
    fn suspects_last<'a>(&self, part: Part<'a>) -> Vec<Part<'a>> {
        let suspects = &self.client.memory.lock().suspects;
        cut(part, usize::MAX, |it| suspects.get(&it.series))
    }

    fn are_suspects(&self, part: &[&Sample], fault: SampleFault) -> bool {
        let suspects = &self.client.memory.lock().suspects;
        part.iter().all(|it| suspects.get(&it.series) == Some(&fault))
    }

    fn mark(&mut self, part: &[&Sample], fate: Fate) {
        part.iter().for_each(|it| self.fates[it.id] = fate);
    }
}

/// Takes the samples apart that a refusal of this `meaning` is likely to concern. Returns the pieces that are worth
/// another request, or `None` if the meaning tells no samples apart.
fn cut_by_meaning<'a>(part: &[&'a Sample], meaning: Meaning) -> Option<Vec<Part<'a>>> {
    let old_until_ms = old_until_ms(part[0].time_ms, Clock::system().now_ms());
    let (mut likely, rest): (Part<'_>, Part<'_>) = match meaning.fault() {
        TooOld => part.iter().partition(|it| it.kind != Kind::Note && it.time_ms <= old_until_ms),
        Histograms => part.iter().partition(|it| !matches!(it.kind, Kind::Float | Kind::Note)),
        TooLarge => (part[..part.len() / 2].into(), part[part.len() / 2..].into()),
        _ => return None,
    };
    let is_certain = matches!(meaning, Meaning::AllTooOld | Meaning::Sample(Histograms));
    if likely.is_empty() || rest.is_empty() && !is_certain {
        return None;
    }
    if is_certain {
        // They stay refused. But Prometheus 2 calls a histogram too old even if it has a window for floats.
        let has_histograms = likely.iter().any(|it| it.kind != Kind::Float);
        likely.retain(|it| has_histograms && it.kind == Kind::Float);
    }
    Some(vec![likely, rest])
}

/// The last sample of each series, and the notes.
fn last_of_each_series<'a>(part: &[&'a Sample]) -> Part<'a> {
    let samples = part.iter().filter(|it| it.kind != Kind::Note);
    let last: HashMap<u64, usize> = samples.map(|it| (it.series, it.id)).collect();
    part.iter().copied().filter(|it| it.kind == Kind::Note || last[&it.series] == it.id).collect()
}

/// Cuts a part into at most so many `pieces`, in the order of their keys. Samples with equal keys stay together.
fn cut<K: Ord>(part: Part<'_>, pieces: usize, key: impl Fn(&Sample) -> K) -> Vec<Part<'_>> {
    let mut keys = Vec::from_iter(part.iter().map(|it| key(it)));
    keys.sort_unstable();
    keys.dedup();
    let pieces = pieces.min(keys.len());
    let mut cut = vec![Vec::new(); pieces];
    for sample in part {
        let (Ok(rank) | Err(rank)) = keys.binary_search(&key(sample));
        cut[rank * pieces / keys.len()].push(sample);
    }
    cut
}

/// Prometheus before 3.7 stores the samples of a request kind by kind. So a series goes on in the next request when its kind
/// changes.
pub(super) fn by_changes_of_kind(part: Part<'_>) -> impl Iterator<Item = Part<'_>> {
    let mut parts = BTreeMap::<u32, Part<'_>>::new();
    let mut series = HashMap::default();
    for sample in part {
        let (kind, changes) = series.entry(sample.series).or_insert((sample.kind, 0));
        if sample.kind != Kind::Note && sample.kind != *kind {
            *kind = sample.kind;
            *changes += 1;
        }
        parts.entry(*changes).or_default().push(sample);
    }
    parts.into_values()
}

/// Guesses up to which time samples are too old, if the one at `oldest_ms` is. Requests cannot find the exact limit. Once the
/// database takes a later sample, the earlier ones are out of order.
fn old_until_ms(oldest_ms: i64, now_ms: i64) -> i64 {
    let age_ms = now_ms.saturating_sub(oldest_ms).max(0);
    let until_ms = oldest_ms.saturating_add(age_ms / AGE_SHARE);
    if age_ms >= HOUR_MS { until_ms.min(now_ms - HOUR_MS) } else { until_ms }
}

/// The samples of a part without its notes, as a database counts them.
fn count(part: &[&Sample]) -> usize {
    part.iter().filter(|it| it.kind != Kind::Note).count()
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
