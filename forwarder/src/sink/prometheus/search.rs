//! Sends samples, and isolates rejected ones: by a lookup if the database can be read, and otherwise by bisection.
//!
//! Prometheus rejects a whole request because of one sample. All samples in a rejected group are therefore marked as
//! rejected, and the search splits the group and resends the subgroups. A split never lets a sample overtake an older
//! one in its series. If the search gives up on a group, the whole group stays rejected and is retried later.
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
use super::memory::{FailedSearch, TenantStatus};
use super::waiting::{Sample, hash};
use crate::clock::Clock;
use crate::remote_write::Kind;

/// Maximum splits per request, in total and since the last success. Isolating one sample among 100,000 takes 17.
const CUTS_MAX: Cuts = Cuts { all: 100, fruitless: 20 };
/// The limits for persistent per-series errors. The affected series are isolated once and then remembered.
const LASTING_CUTS_MAX: Cuts = Cuts { all: 256, fruitless: 128 };
/// After an unsuccessful search, that sender's rejections are not searched for this long.
const FRUITLESS_FOR: Duration = Duration::from_secs(10);
/// If a group is too old, the cutoff advances by the age of its oldest sample divided by this.
const AGE_SHARE: i64 = 8;
/// Prometheus accepts samples from the last hour even without an out-of-order window.
const HOUR_MS: i64 = 3_600_000;
/// The number of subgroups into which a group is split by batch.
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
    pub(super) fn new(client: Client, states: Vec<Fate>) -> Self {
        Self {
            client,
            fates: states,
            said: BTreeMap::new(),
            looked_up: HashSet::default(),
            is_failing: false,
            doubt: None,
            in_doubt_since: Instant::now(),
            cuts: Cuts::default(),
            unconfirmed_suspects: Vec::new(),
        }
    }

    /// Sends requests until each of the pending `samples` is accepted or rejected.
    pub(super) async fn run(&mut self, samples: Part<'_>, is_failing: bool) -> Result<(), WriteError> {
        self.is_failing = is_failing;

        // After a recent unsuccessful search, start at the limit. The first success resets the count.
        let recent_failure = self.take_recent_failed_search();
        self.cuts.fruitless = if recent_failure.is_some() { CUTS_MAX.fruitless } else { 0 };

        for request in requests(samples, &mut self.fates, self.client.keeps_good()) {
            self.settle(&request).await?;
        }

        if self.cuts.fruitless >= CUTS_MAX.fruitless {
            // An earlier failure keeps its time, so that searching resumes eventually.
            let new_failure = FailedSearch { sender_id: self.client.sender.id, ended_at: Instant::now() };
            self.client.memory.lock().fruitless = Some(recent_failure.unwrap_or(new_failure));
        }
        Ok(())
    }

    /// Removes the record of this sender's last unsuccessful search, and returns it unless it has expired.
    fn take_recent_failed_search(&self) -> Option<FailedSearch> {
        let mut database = self.client.memory.lock();
        let failure = database.fruitless.take_if(|failure| failure.sender_id == self.client.sender.id);
        failure.filter(|failure| failure.ended_at.elapsed() < FRUITLESS_FOR)
    }

    /// Determines the outcome of each sample in `request`. An unrecognized error is attributed to samples only if it
    /// recurs after the database has accepted others.
    async fn settle(&mut self, request: &[&Sample]) -> Result<(), WriteError> {
        self.cuts.all = 0;
        self.send(request, Fate::Open).await?;
        if self.doubt.is_none() {
            return Ok(());
        }

        // Resend the affected samples, without further bisection, to see whether the error recurs.
        let has_accepted_others = self.has_worked();
        self.doubt = None;
        self.cuts.all = usize::MAX;
        self.send(request, Fate::Refused(Unknown)).await?;

        match self.doubt.take() {
            // A database with failing storage may still accept an empty request.
            Some(error) if !has_accepted_others && !error.has_status(OF_REQUEST) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the database has recently accepted this tenant's samples from any job.
    fn has_worked(&self) -> bool {
        match self.client.memory.lock().tenants.get(&self.client.tenant()) {
            Some(TenantStatus::AcceptedAt(time)) => *time >= self.in_doubt_since,
            Some(TenantStatus::Rejected) | None => false,
        }
    }

    /// Sends the samples in `request` that are in this `state`, and any subgroups that result from rejections.
    async fn send(&mut self, request: &[&Sample], state: Fate) -> Result<(), WriteError> {
        // Groups are pushed in reverse, so that they are sent in order.
        let mut stack = self.suspects_last(self.filter_by_state(request, state));
        stack.reverse();

        while let Some(group) = stack.pop() {
            // Separate this search's suspects only after a success has shown that they are the exception.
            let mut subgroups =
                if self.cuts.fruitless == 0 { self.suspects_last(group) } else { vec![group] };
            if let [whole_group] = &subgroups[..] {
                subgroups = self.send_one(whole_group).await?;
            }

            stack.extend(subgroups.into_iter().filter(|subgroup| !subgroup.is_empty()).rev());
        }

        Ok(())
    }

    /// Sends one `group`. Returns the subgroups that the database may still accept.
    async fn send_one<'a>(&mut self, group: &[&'a Sample]) -> Result<Vec<Part<'a>>, WriteError> {
        // This state remains if the session closes during the request.
        self.mark(group, Fate::Unanswered);
        self.client.has_lost_answer = false;
        let result = self.client.write(group).await;
        if !self.client.has_lost_answer {
            self.mark(group, Fate::Open);
        }

        let rejection = match result {
            Ok(Answer::Taken) => {
                self.taken(group);
                return Ok(Vec::new());
            }
            Ok(Answer::Refused(rejection)) => rejection,
            Err(error) => {
                let rejection = self.blame(group, error).await?;
                return Ok(self.refused(group, rejection));
            }
        };

        // The database also rejects samples that it already has.
        if let Some(remainder) = self.look_up(group, &rejection).await {
            if remainder.len() < group.len() {
                return Ok(vec![remainder]);
            }
        } else if self.client.has_lost_answer {
            let was_stored = self.client.was_taken(group).await?;
            if was_stored {
                tracing::debug!(samples = group.len(), "an earlier attempt has stored the rejected request");
                self.taken(group);
                return Ok(Vec::new());
            }
        }

        Ok(self.refused(group, rejection))
    }

    /// Resolves the samples of a rejected `group` that the database has or would reject, and returns the others.
    /// Returns `None` if a lookup cannot explain the `rejection`.
    async fn look_up<'a>(&mut self, group: &[&'a Sample], rejection: &Refusal) -> Option<Part<'a>> {
        let error = rejection.meaning.fault();
        if !lookup::explains(error) {
            return None;
        }

        // Another lookup is useful only if the database may have stored more samples since the last one.
        let may_have_changed = self.client.has_lost_answer || rejection.keeps_good;
        if !may_have_changed && group.iter().all(|sample| self.looked_up.contains(&(sample.id, error))) {
            return None;
        }

        let findings = lookup::look_up(&self.client, group, error).await?;
        self.looked_up.extend(group.iter().map(|sample| (sample.id, error)));
        self.said.insert(error, rejection.text.clone());

        let mut database = self.client.memory.lock();
        for sample in group {
            self.fates[sample.id] = match findings.get(&sample.id) {
                None => Fate::Open,
                Some(Finding::Stored) => Fate::Taken,
                Some(&Finding::Blocked(sample_error)) => {
                    database.suspects.insert(sample.series, sample_error);
                    Fate::Refused(sample_error)
                }
            };
        }

        Some(self.filter_by_state(group, Fate::Open))
    }

    /// Treats `error` as a rejection of `group` if a sample may have caused it and the database is working.
    async fn blame(&mut self, group: &[&Sample], error: WriteError) -> Result<Refusal, WriteError> {
        let is_suspect = self.are_suspects(group, Unknown);
        let is_recurring = self.is_failing || is_suspect;
        let may_be_sample_error = error.has_status(OF_REQUEST)
            || error.has_status(&[500])
            || (is_recurring && error.may_be_of_request());
        if !may_be_sample_error {
            return Err(error);
        }

        // These series have failed in isolation before, and the database accepts others.
        if is_suspect && self.has_worked() {
            return Ok(Refusal::unexplained(&error));
        }

        let is_database_up = self.client.takes_empty_request().await;
        if !is_database_up {
            return Err(error);
        }

        // The error may still be an outage, so it must recur before it counts.
        let rejection = Refusal::unexplained(&error);
        if self.doubt.is_none() {
            self.in_doubt_since = Instant::now();
        }
        self.doubt = Some(error);
        Ok(rejection)
    }

    fn taken(&mut self, group: &[&Sample]) {
        self.mark(group, Fate::Taken);
        self.cuts.fruitless = 0;
        self.unconfirmed_suspects.clear();

        let mut database = self.client.memory.lock();
        database.tenants.insert(self.client.tenant(), TenantStatus::AcceptedAt(Instant::now()));

        // The lowest series is enough, because it is the first witness after a lost response.
        if let Some(lowest_series) = data_points(group).map(|sample| sample.series).min() {
            database.resumed.insert(lowest_series);
        }

        for sample in data_points(group) {
            database.suspects.remove(&sample.series);
        }
    }

    /// Records the rejection of `group`, and returns the subgroups that the database may still accept.
    fn refused<'a>(&mut self, group: &[&'a Sample], rejection: Refusal) -> Vec<Part<'a>> {
        let error = rejection.meaning.fault();
        self.mark(group, Fate::Refused(error));
        self.said.insert(error, rejection.text);

        if let Some(written_samples) = rejection.written
            && written_samples.saturating_add(rejection.too_old) == data_points(group).count()
        {
            // Only exemplars, metadata or the oldest samples were rejected.
            self.mark(&group[rejection.too_old..], Fate::Taken);
            return Vec::new();
        }

        let affects_all_samples =
            error == NoTenant || (error.is_of_series() && self.are_suspects(group, error));
        if affects_all_samples {
            return Vec::new();
        }

        if error == TooLarge {
            let request_bytes = group.iter().map(|sample| sample.entry.len()).sum();
            self.client.memory.too_large(request_bytes);
        }

        if let Some(subgroups) = cut_by_meaning(group, rejection.meaning) {
            return subgroups;
        }

        // After a partial write, the database would reject all but the last stored sample of each series.
        if rejection.keeps_good && repeats_a_series(group) {
            return Vec::new();
        }

        self.halves(group.to_vec(), error)
    }

    /// Splits a group by batch or series, or by sample if it contains only one series. Returns no subgroups if the
    /// search gives up.
    fn halves<'a>(&mut self, group: Part<'a>, error: SampleFault) -> Vec<Part<'a>> {
        // A batch that is late, or that the database already has, must not take the other batches with it.
        let has_several_batches = group.iter().any(|sample| sample.batch != group[0].batch);
        if has_several_batches && matches!(error, OutOfOrder | Duplicate) {
            if !self.are_suspects(&group, error) {
                return split_by_batch(group);
            }

            // Only the splits of series that keep being rejected count against the limit.
            if self.cuts.all < CUTS_MAX.all {
                self.cuts.all += BATCH_CUTS;
                return split_by_batch(group);
            }
        }

        let is_persistent = error.is_of_series() || error == Unknown;
        let limits = if is_persistent { LASTING_CUTS_MAX } else { CUTS_MAX };
        let is_unsuccessful = self.cuts.fruitless >= limits.fruitless;

        let is_one_series = group.iter().all(|sample| sample.series == group[0].series);
        if is_one_series {
            self.add_suspect(group[0].series, error);
        } else if is_unsuccessful {
            // Whole batches are out of order, as after a restart, so these series are no exception. Sending them
            // separately would let the next crash leave half a batch in the database.
            self.remove_unconfirmed_suspects();
        }

        let is_isolated = is_one_series && (is_persistent || group.len() == 1);
        if is_isolated {
            return Vec::new();
        }
        if is_unsuccessful || self.cuts.all >= limits.all {
            tracing::debug!(
                samples = group.len(),
                reason = error.name(),
                "not splitting a rejected request further"
            );
            return Vec::new();
        }

        self.cuts.all += 1;
        self.cuts.fruitless += 1;
        if is_one_series {
            return cut(group, 2, |sample| (sample.order(), sample.id));
        }

        // Each job splits differently, so that a series that has recovered does not stay grouped with rejected ones.
        // An odd multiplier keeps different series distinct.
        let salt = hash(group[group.len() - 1].time_ms) | 1;
        cut(group, 2, |sample| sample.series.wrapping_mul(salt))
    }

    /// Records that the database has rejected `series` in isolation.
    fn add_suspect(&mut self, series: u64, error: SampleFault) {
        self.client.memory.lock().suspects.insert(series, error);
        if error == OutOfOrder {
            self.unconfirmed_suspects.push(series);
        }
    }

    fn remove_unconfirmed_suspects(&mut self) {
        let mut database = self.client.memory.lock();
        for series in self.unconfirmed_suspects.drain(..) {
            database.suspects.remove(&series);
        }
    }

    /// Separates the series that were previously rejected in isolation, grouped by error, so that the rest need only
    /// one request.
    fn suspects_last<'a>(&self, group: Part<'a>) -> Vec<Part<'a>> {
        let database = self.client.memory.lock();

        // The other series have the key `None`, which sorts first.
        cut(group, usize::MAX, |sample| database.suspects.get(&sample.series))
    }

    fn are_suspects(&self, group: &[&Sample], error: SampleFault) -> bool {
        let database = self.client.memory.lock();
        group.iter().all(|sample| database.suspects.get(&sample.series) == Some(&error))
    }

    fn filter_by_state<'a>(&self, group: &[&'a Sample], state: Fate) -> Part<'a> {
        group.iter().copied().filter(|sample| self.fates[sample.id] == state).collect()
    }

    fn mark(&mut self, group: &[&Sample], state: Fate) {
        for sample in group {
            self.fates[sample.id] = state;
        }
    }
}

fn data_points<'a>(group: &[&'a Sample]) -> impl Iterator<Item = &'a Sample> {
    group.iter().copied().filter(|sample| sample.is_data_point())
}

/// Separates the samples that a rejection with this `cause` probably refers to. Returns the subgroups worth resending,
/// or `None` if the cause does not distinguish between the samples.
fn cut_by_meaning<'a>(group: &[&'a Sample], cause: Meaning) -> Option<Vec<Part<'a>>> {
    let (mut candidates, remainder): (Part<'_>, Part<'_>) = match cause.fault() {
        TooOld => {
            let cutoff_ms = old_until_ms(group[0].time_ms, Clock::system().now_ms());
            group.iter().partition(|sample| sample.is_data_point() && sample.time_ms <= cutoff_ms)
        }
        Histograms => group.iter().partition(|sample| sample.is_data_point() && sample.kind != Kind::Float),
        TooLarge => {
            let (first_half, second_half) = group.split_at(group.len() / 2);
            (first_half.to_vec(), second_half.to_vec())
        }
        _ => return None,
    };
    if candidates.is_empty() {
        return None;
    }

    let affects_all_candidates = matches!(cause, Meaning::AllTooOld | Meaning::Sample(Histograms));
    if affects_all_candidates {
        // These samples stay rejected, except for floats mixed with histograms: Prometheus 2 reports a histogram as too
        // old even if its out-of-order window accepts floats.
        let has_histograms = candidates.iter().any(|sample| sample.kind != Kind::Float);
        if has_histograms {
            candidates.retain(|sample| sample.kind == Kind::Float);
        } else {
            candidates.clear();
        }
    } else if remainder.is_empty() {
        return None;
    }

    Some(vec![candidates, remainder])
}

/// Whether a series has several samples in `group`.
fn repeats_a_series(group: &[&Sample]) -> bool {
    let mut seen_series = HashSet::default();
    for sample in data_points(group) {
        if !seen_series.insert(sample.series) {
            return true;
        }
    }
    false
}

fn split_by_batch(group: Part<'_>) -> Vec<Part<'_>> {
    cut(group, BATCH_CUTS, |sample| sample.batch)
}

/// Splits a group into at most `max_subgroups`, in key order. Samples with equal keys stay together.
fn cut<K: Ord>(group: Part<'_>, max_subgroups: usize, key: impl Fn(&Sample) -> K) -> Vec<Part<'_>> {
    let mut keys: Vec<K> = group.iter().map(|sample| key(sample)).collect();
    keys.sort_unstable();
    keys.dedup();

    // Each subgroup gets about the same number of distinct keys.
    let subgroup_count = max_subgroups.min(keys.len());
    let mut subgroups = vec![Vec::new(); subgroup_count];
    for sample in group {
        let (Ok(rank) | Err(rank)) = keys.binary_search(&key(sample));
        subgroups[rank * subgroup_count / keys.len()].push(sample);
    }
    subgroups
}

/// Groups `samples` into sequential requests, usually just one.
///
/// Within a request, Prometheus silently drops a sample that follows one with the same or a later timestamp. Samples
/// are therefore sorted by timestamp, and the last value for a timestamp wins, as in Graphite. Before 3.7, Prometheus
/// stores a request one sample kind at a time, so a series continues in the next request when its kind changes. With
/// `has_partial_writes`, a series also continues in the next request after its first sample.
pub(super) fn requests<'a>(
    mut samples: Part<'a>,
    states: &mut [Fate],
    has_partial_writes: bool,
) -> Vec<Part<'a>> {
    samples.sort_by_key(|sample| sample.order());

    let mut requests = BTreeMap::<u32, Part<'_>>::new();
    let mut latest_by_series = HashMap::default();
    for sample in samples {
        let (previous, request_index) = latest_by_series.entry(sample.series).or_insert((sample, 0));

        let continues_series = sample.is_data_point() && sample.id != previous.id;
        if continues_series {
            // A superseded value is not sent.
            if sample.time_ms == previous.time_ms {
                states[previous.id] = Fate::Taken;
            }

            let follows_first_sample = *request_index == 0 && sample.time_ms > previous.time_ms;
            if sample.kind != previous.kind || (has_partial_writes && follows_first_sample) {
                *request_index += 1;
            }
            *previous = sample;
        }

        requests.entry(*request_index).or_default().push(sample);
    }

    requests.into_values().collect()
}

/// Estimates the timestamp up to which samples are too old, given that the sample at `oldest_ms` is. The exact limit
/// cannot be probed: once the database accepts a later sample, the earlier ones are out of order.
fn old_until_ms(oldest_ms: i64, now_ms: i64) -> i64 {
    let age_ms = now_ms.saturating_sub(oldest_ms).max(0);
    let cutoff_ms = oldest_ms.saturating_add(age_ms / AGE_SHARE);
    if age_ms >= HOUR_MS { cutoff_ms.min(now_ms - HOUR_MS) } else { cutoff_ms }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sample_of_the_last_hour_is_given_up_with_an_older_one() {
        let cutoff_age_minutes = |age: i64| -old_until_ms(-age * 60_000, 0) / 60_000;
        assert_eq!([160, 68, 64, 60, 40].map(cutoff_age_minutes), [140, 60, 60, 60, 35]);
    }
}
