//! Sends samples, and isolates rejected ones: by a lookup if the database can be read, and otherwise by bisection.
//!
//! Prometheus rejects a whole request because of one sample. All samples in a rejected part are therefore marked as
//! rejected, and the search splits the part and resends the pieces. A split never lets a sample overtake an older one
//! in its series. If the search gives up on a part, the whole part stays rejected and is retried later.
//!
//! Other databases store the valid samples of a rejected request and report only one error. On a resend they would
//! reject those samples, except the last of each series. The first sample of each series is therefore sent ahead in a
//! separate request, which can be bisected. A sample never counts as accepted merely because a rejection does not
//! mention it.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use super::SampleFault::{self, Duplicate, Histograms, NoTenant, OutOfOrder, TooLarge, TooOld, Unknown};
use super::answer::{Answer, Refusal};
use super::client::Client;
use super::error::WriteError;
use super::lookup::{self, Finding};
use super::meaning::Meaning;
use super::waiting::{Sample, hash};
use crate::clock::Clock;
use crate::remote_write::Kind;

/// Maximum splits per request, in total and since the last success. Isolating one sample among 100,000 takes 17.
const CUTS_MAX: Cuts = Cuts { all: 100, fruitless: 20 };
/// The limits for persistent per-series errors. The affected series are isolated once and then remembered.
const LASTING_CUTS_MAX: Cuts = Cuts { all: 256, fruitless: 128 };
/// After an unsuccessful search, that sender's rejections are not searched for this long.
const FRUITLESS_FOR: Duration = Duration::from_secs(10);
/// If a part is too old, the cutoff advances by the age of its oldest sample divided by this.
const AGE_SHARE: i64 = 8;
/// Prometheus accepts samples from the last hour even without an out-of-order window.
const HOUR_MS: i64 = 3_600_000;
/// The number of pieces into which a part is split by batch.
const BATCH_CUTS: usize = 8;
/// The statuses that indicate a problem with the request content. A filtering proxy responds with 403.
const OF_REQUEST: &[u16] = &[400, 403, 409, 422];

/// The state of a sample in a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Open,
    /// The sample was sent, and the response is pending or lost.
    Unanswered,
    Taken,
    Refused(SampleFault),
}

/// The samples of one request in timestamp order, followed by exemplar and metadata entries.
type Part<'a> = Vec<&'a Sample>;

/// Counts the splits in a search.
#[derive(Clone, Copy, Default)]
struct Cuts {
    all: usize,
    /// Splits since the last success.
    fruitless: usize,
}

/// The requests for the samples of one job.
pub(super) struct Search {
    pub(super) client: Client,
    /// Indexed by sample id.
    pub(super) fates: Vec<Fate>,
    /// The last response text for each kind of error.
    pub(super) said: BTreeMap<SampleFault, String>,
    /// The samples that have been looked up, by id and the error that prompted it.
    looked_up: HashSet<(usize, SampleFault)>,
    /// Whether the job has been failing for a long time. If so, nearly every error is treated as a rejection.
    is_failing: bool,
    /// An error that is treated as a rejection although it may be an outage.
    doubt: Option<WriteError>,
    /// The time of that error, or the start of the search. Only a later success proves that the database is working.
    in_doubt_since: Instant,
    cuts: Cuts,
    /// The series that were found to be out of order since the last success.
    unconfirmed_suspects: Vec<u64>,
}

impl Search {
    pub(super) fn new(client: Client, fates: Vec<Fate>) -> Self {
        Self {
            client,
            fates,
            said: BTreeMap::new(),
            looked_up: HashSet::default(),
            is_failing: false,
            doubt: None,
            in_doubt_since: Instant::now(),
            cuts: Cuts::default(),
            unconfirmed_suspects: Vec::new(),
        }
    }

    /// Sends requests until each of the open `samples` is accepted or rejected.
    pub(super) async fn run(&mut self, samples: Part<'_>, is_failing: bool) -> Result<(), WriteError> {
        let sender = self.client.sender.id;
        let fruitless = self.client.memory.lock().fruitless.take_if(|(of, _)| *of == sender);
        let fruitless = fruitless.filter(|(_, at)| at.elapsed() < FRUITLESS_FOR);
        self.cuts.fruitless = if fruitless.is_some() { CUTS_MAX.fruitless } else { 0 };
        self.is_failing = is_failing;
        for request in requests(samples, &mut self.fates, self.client.keeps_good()) {
            self.settle(&request).await?;
        }
        if self.cuts.fruitless >= CUTS_MAX.fruitless {
            self.client.memory.lock().fruitless = fruitless.or(Some((sender, Instant::now())));
        }
        Ok(())
    }

    /// Determines the outcome of each sample in `request`. An unrecognized error is attributed to samples only if it
    /// recurs after the database has accepted others.
    async fn settle(&mut self, request: &[&Sample]) -> Result<(), WriteError> {
        self.cuts.all = 0;
        self.send(request, Fate::Open).await?;
        if self.doubt.take().is_none() {
            return Ok(());
        }
        let has_worked = self.has_worked();
        self.cuts.all = usize::MAX;
        self.send(request, Fate::Refused(Unknown)).await?;
        // A database with failing storage may still accept an empty request.
        self.doubt.take().filter(|error| !has_worked && !error.has_status(OF_REQUEST)).map_or(Ok(()), Err)
    }

    /// Whether the database has recently accepted this tenant's samples from any job.
    fn has_worked(&self) -> bool {
        let tenants = &self.client.memory.lock().tenants;
        matches!(tenants.get(&self.client.tenant()), Some(Some(at)) if *at >= self.in_doubt_since)
    }

    /// Sends the samples in `request` that have this `fate`, and any pieces that result from rejections.
    async fn send(&mut self, request: &[&Sample], fate: Fate) -> Result<(), WriteError> {
        let part = request.iter().copied().filter(|it| self.fates[it.id] == fate).collect();
        let mut stack = Vec::from_iter(self.suspects_last(part).into_iter().rev());
        while let Some(part) = stack.pop() {
            // Separate this search's suspects only after a success has shown that they are the exception.
            let mut pieces = if self.cuts.fruitless == 0 { self.suspects_last(part) } else { vec![part] };
            if let [part] = &pieces[..] {
                pieces = self.send_one(part).await?;
            }
            stack.extend(pieces.into_iter().filter(|piece| !piece.is_empty()).rev());
        }
        Ok(())
    }

    /// Sends one `part`. Returns the pieces of it that the database may still accept.
    async fn send_one<'a>(&mut self, part: &[&'a Sample]) -> Result<Vec<Part<'a>>, WriteError> {
        // This state remains if the session closes during the request.
        self.mark(part, Fate::Unanswered);
        self.client.has_lost_answer = false;
        let mut answer = self.client.write(part).await;
        if !self.client.has_lost_answer {
            self.mark(part, Fate::Open);
        }
        if let Ok(Answer::Refused(refusal)) = &answer
            && let Some(rest) = self.look_up(part, refusal).await
        {
            if rest.len() < part.len() {
                return Ok(vec![rest]);
            }
        } else if self.client.has_lost_answer
            && matches!(answer, Ok(Answer::Refused(_)))
            && self.client.was_taken(part).await?
        {
            answer = Ok(Answer::Taken);
        }
        let refusal = match answer {
            Ok(Answer::Taken) => {
                self.taken(part);
                return Ok(Vec::new());
            }
            Ok(Answer::Refused(refusal)) => refusal,
            Err(error) => self.blame(part, error).await?,
        };
        Ok(self.refused(part, refusal))
    }

    /// Settles the samples of a rejected `part` that the database has or would reject, and returns the others. Returns
    /// `None` if a lookup cannot explain the `refusal`.
    async fn look_up<'a>(&mut self, part: &[&'a Sample], refusal: &Refusal) -> Option<Part<'a>> {
        let fault = Some(refusal.meaning.fault()).filter(|&it| lookup::explains(it))?;
        let may_have_changed = self.client.has_lost_answer || refusal.keeps_good;
        if !may_have_changed && part.iter().all(|it| self.looked_up.contains(&(it.id, fault))) {
            return None;
        }
        let findings = lookup::look_up(&self.client, part, fault).await?;
        self.looked_up.extend(part.iter().map(|it| (it.id, fault)));
        self.said.insert(fault, refusal.text.clone());
        let suspects = &mut self.client.memory.lock().suspects;
        for sample in part {
            self.fates[sample.id] = match findings.get(&sample.id) {
                None => Fate::Open,
                Some(Finding::Stored) => Fate::Taken,
                Some(&Finding::Blocked(fault)) => {
                    suspects.insert(sample.series, fault);
                    Fate::Refused(fault)
                }
            };
        }
        Some(part.iter().copied().filter(|it| self.fates[it.id] == Fate::Open).collect())
    }

    /// Treats `error` as a rejection of `part` if a sample may have caused it and the database is working.
    async fn blame(&mut self, part: &[&Sample], error: WriteError) -> Result<Refusal, WriteError> {
        let is_suspect = self.are_suspects(part, Unknown);
        let is_blamed = error.has_status(OF_REQUEST)
            || error.has_status(&[500])
            || (self.is_failing || is_suspect) && error.may_be_of_request();
        let is_certain = is_suspect && self.has_worked();
        if !is_blamed || !is_certain && !self.client.takes_empty_request().await {
            return Err(error);
        }
        let refusal = Refusal::unexplained(&error);
        if !is_certain && self.doubt.replace(error).is_none() {
            self.in_doubt_since = Instant::now();
        }
        Ok(refusal)
    }

    fn taken(&mut self, part: &[&Sample]) {
        self.mark(part, Fate::Taken);
        self.cuts.fruitless = 0;
        self.unconfirmed_suspects.clear();
        let mut known = self.client.memory.lock();
        known.tenants.insert(self.client.tenant(), Some(Instant::now()));
        // The lowest series is enough, because it is the first witness after a lost response.
        known.resumed.extend(part.iter().filter(|it| it.kind != Kind::Note).map(|it| it.series).min());
        for sample in part.iter().filter(|it| it.kind != Kind::Note) {
            known.suspects.remove(&sample.series);
        }
    }

    /// Records the rejection of `part`, and returns the pieces that the database may still accept.
    fn refused<'a>(&mut self, part: &[&'a Sample], refusal: Refusal) -> Vec<Part<'a>> {
        let fault = refusal.meaning.fault();
        self.mark(part, Fate::Refused(fault));
        self.said.insert(fault, refusal.text);
        let samples = part.iter().filter(|it| it.kind != Kind::Note);
        if refusal.written.is_some_and(|written| written.saturating_add(refusal.too_old) == samples.count()) {
            // Only exemplars, metadata or the oldest samples were rejected.
            self.mark(&part[refusal.too_old..], Fate::Taken);
            return Vec::new();
        }
        if fault == NoTenant || fault.is_of_series() && self.are_suspects(part, fault) {
            return Vec::new();
        }
        if fault == TooLarge {
            self.client.memory.too_large(part.iter().map(|it| it.entry.len()).sum());
        }
        match cut_by_meaning(part, refusal.meaning) {
            Some(pieces) => pieces,
            None if refusal.keeps_good && repeats_a_series(part) => Vec::new(),
            None => self.halves(part.to_vec(), fault),
        }
    }

    /// Splits a part by series, or by sample if it contains only one series. Returns no pieces if the search gives up.
    fn halves<'a>(&mut self, part: Part<'a>, fault: SampleFault) -> Vec<Part<'a>> {
        let are_suspects = self.are_suspects(&part, fault);
        let has_batches = part.iter().any(|it| it.batch != part[0].batch);
        if matches!(fault, OutOfOrder | Duplicate)
            && has_batches
            && (!are_suspects || self.cuts.all < CUTS_MAX.all)
        {
            // A batch that is late, or that the database already has, must not take the other batches with it.
            // Only the splits of series that keep being rejected count against the limit.
            self.cuts.all += if are_suspects { BATCH_CUTS } else { 0 };
            return cut(part, BATCH_CUTS, |it| it.batch);
        }
        let is_one_series = part.iter().all(|it| it.series == part[0].series);
        if is_one_series {
            self.client.memory.lock().suspects.insert(part[0].series, fault);
            self.unconfirmed_suspects.extend((fault == OutOfOrder).then_some(part[0].series));
        }
        let is_lasting = fault.is_of_series() || fault == Unknown;
        let max = if is_lasting { LASTING_CUTS_MAX } else { CUTS_MAX };
        let is_found = is_one_series && (is_lasting || part.len() == 1);
        if self.cuts.fruitless >= max.fruitless && !is_one_series {
            // Whole batches are out of order, as after a restart, so these series are no exception. Sending them
            // separately would let the next crash leave half a batch in the database.
            let suspects = &mut self.client.memory.lock().suspects;
            self.unconfirmed_suspects.drain(..).for_each(|series| _ = suspects.remove(&series));
        }
        if is_found || self.cuts.all >= max.all || self.cuts.fruitless >= max.fruitless {
            return Vec::new();
        }
        self.cuts.all += 1;
        self.cuts.fruitless += 1;
        if is_one_series {
            return cut(part, 2, |it| (it.order(), it.id));
        }
        // Each job splits differently, so that a series that has recovered does not stay grouped with rejected ones.
        let salt = hash(part[part.len() - 1].time_ms) | 1;
        cut(part, 2, |it| it.series.wrapping_mul(salt))
    }

    /// Separates the series that were previously rejected in isolation, grouped by error, so that the rest need only
    /// one request.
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

/// Separates the samples that a rejection with this `meaning` probably refers to. Returns the pieces worth resending,
/// or `None` if the meaning does not distinguish between the samples.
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
        // These samples stay rejected, except for floats mixed with histograms: Prometheus 2 reports a histogram as too
        // old even if its out-of-order window accepts floats.
        let has_histograms = likely.iter().any(|it| it.kind != Kind::Float);
        likely.retain(|it| has_histograms && it.kind == Kind::Float);
    }
    Some(vec![likely, rest])
}

/// Whether a series has several samples in `part`.
fn repeats_a_series(part: &[&Sample]) -> bool {
    let mut series = HashSet::default();
    !part.iter().all(|it| it.kind == Kind::Note || series.insert(it.series))
}

/// Splits a part into at most this many `pieces`, in key order. Samples with equal keys stay together.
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

/// Groups `samples` into sequential requests, usually just one.
///
/// Within a request, Prometheus silently drops a sample that follows one with the same or a later timestamp. Samples
/// are therefore sorted by timestamp, and the last value for a timestamp wins, as in Graphite. Before 3.7, Prometheus
/// stores a request one sample kind at a time, so a series continues in the next request when its kind changes. With
/// `keeps_good`, a series also continues in the next request after its first sample.
pub(super) fn requests<'a>(mut samples: Part<'a>, fates: &mut [Fate], keeps_good: bool) -> Vec<Part<'a>> {
    samples.sort_by_key(|it| it.order());
    let mut requests = BTreeMap::<u32, Part<'_>>::new();
    let mut latest = HashMap::default();
    for sample in samples {
        let (before, number) = latest.entry(sample.series).or_insert((sample, 0));
        if sample.kind != Kind::Note && sample.id != before.id {
            if sample.time_ms == before.time_ms {
                fates[before.id] = Fate::Taken;
            }
            let is_second = *number == 0 && sample.time_ms > before.time_ms;
            *number += u32::from(sample.kind != before.kind || keeps_good && is_second);
            *before = sample;
        }
        requests.entry(*number).or_default().push(sample);
    }
    requests.into_values().collect()
}

/// Estimates the timestamp up to which samples are too old, given that the sample at `oldest_ms` is. The exact limit
/// cannot be probed: once the database accepts a later sample, the earlier ones are out of order.
fn old_until_ms(oldest_ms: i64, now_ms: i64) -> i64 {
    let age_ms = now_ms.saturating_sub(oldest_ms).max(0);
    let until_ms = oldest_ms.saturating_add(age_ms / AGE_SHARE);
    if age_ms >= HOUR_MS { until_ms.min(now_ms - HOUR_MS) } else { until_ms }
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
