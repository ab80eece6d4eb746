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
//!
//! A series that was identified as the cause of a rejection becomes a suspect. Later jobs send suspects in separate
//! requests, so that the other series need no new search. A series stops being a suspect once it is accepted.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashMapExt as _, HashSet};
use tokio::time::Instant;

use super::SampleRejectionReason::{
    self, Duplicate, Histograms, NoTenant, OutOfOrder, TooLarge, TooOld, Unknown,
};
use super::client::RemoteWriteClient;
use super::database_state::{FailedSampleSearch, TenantWriteStatus};
use super::error::RemoteWriteError;
use super::lookup::{self, SampleReadBackResult};
use super::rejection_cause::RemoteWriteRejectionCause;
use super::response::{RemoteWriteOutcome, SampleRejection};
use super::scheduler::{OutgoingSample, fixed_seed_hash};
use crate::clock::Clock;
use crate::remote_write::RemoteWriteEntryKind;

/// Maximum splits per request, in total and since the last success. Isolating one sample among 100,000 takes 17.
const MAX_SPLITS: BisectionCounts = BisectionCounts { total: 100, since_success: 20 };
/// The limits for persistent per-series errors. The affected series are isolated once and then remembered.
const MAX_PERSISTENT_ERROR_SPLITS: BisectionCounts = BisectionCounts { total: 256, since_success: 128 };
/// After an unsuccessful search, that sender's rejections are not searched for this long.
const SEARCH_RETRY_DELAY: Duration = Duration::from_secs(10);
/// If a group is too old, the cutoff advances by the age of its oldest sample divided by this.
const CUTOFF_AGE_DIVISOR: i64 = 8;
/// Prometheus accepts samples from the last hour even without an out-of-order window.
const HOUR_MS: i64 = 3_600_000;
/// The number of subgroups into which a group is split by batch.
const BATCH_SPLIT_FANOUT: usize = 8;
/// The statuses that indicate a problem with the request content. A filtering proxy responds with 403.
const CONTENT_ERROR_STATUSES: &[u16] = &[400, 403, 409, 422];

/// The state of a sample in a search.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SampleDeliveryState {
    Pending,
    /// The sample was sent, and the response is pending or lost.
    Unconfirmed,
    Accepted,
    Rejected(SampleRejectionReason),
}

/// The samples of one request in timestamp order, followed by exemplar and metadata entries.
type SamplesInRequest<'a> = Vec<&'a OutgoingSample>;

/// Counts the splits in a search.
#[derive(Clone, Copy, Default)]
struct BisectionCounts {
    total: usize,
    /// Splits since the last success.
    since_success: usize,
}

/// The requests for the samples of one job.
pub(super) struct RejectedSampleSearch {
    pub(super) client: RemoteWriteClient,
    /// Indexed by sample id.
    pub(super) states: Vec<SampleDeliveryState>,
    /// Whether a series has several entries in the job.
    repeats_series: bool,
    /// The last response text for each kind of error.
    pub(super) response_texts: BTreeMap<SampleRejectionReason, String>,
    /// The samples that have been looked up, by id and the error that prompted it.
    looked_up: HashSet<(usize, SampleRejectionReason)>,
    /// Whether the job has been failing for a long time. If so, nearly every error is treated as a rejection.
    is_failure_persistent: bool,
    /// An error that is treated as a rejection although it may be an outage.
    ambiguous_error: Option<RemoteWriteError>,
    /// The time of that error, or the start of the search. Only a later success proves that the database is working.
    unverified_since: Instant,
    splits: BisectionCounts,
    /// The series that were found to be out of order since the last success.
    unconfirmed_suspects: Vec<u64>,
}

impl RejectedSampleSearch {
    pub(super) fn new(
        client: RemoteWriteClient,
        states: Vec<SampleDeliveryState>,
        repeats_series: bool,
    ) -> Self {
        Self {
            client,
            states,
            repeats_series,
            response_texts: BTreeMap::new(),
            looked_up: HashSet::default(),
            is_failure_persistent: false,
            ambiguous_error: None,
            unverified_since: Instant::now(),
            splits: BisectionCounts::default(),
            unconfirmed_suspects: Vec::new(),
        }
    }

    /// Sends requests until each of the pending `samples` is accepted or rejected.
    pub(super) async fn run(
        &mut self,
        mut samples: SamplesInRequest<'_>,
        is_failing: bool,
    ) -> Result<(), RemoteWriteError> {
        self.is_failure_persistent = is_failing;

        // If this sender's last search found nothing that the database accepts, another is probably futile. Starting at
        // the split limit suppresses bisection until a request succeeds and resets the count.
        let recent_failure = self.take_recent_failed_search();
        self.splits.since_success = if recent_failure.is_some() {
            MAX_SPLITS.since_success
        } else {
            0
        };

        let requests = if self.repeats_series {
            dedupe_into_requests(samples, &mut self.states, self.client.has_partial_writes())
        } else {
            samples.sort_by_key(|sample| sample.sort_key());
            vec![samples]
        };
        for request in requests {
            self.send_until_resolved(&request).await?;
        }

        if self.splits.since_success >= MAX_SPLITS.since_success {
            // An earlier failure keeps its time, so that searching resumes eventually.
            let new_failure =
                FailedSampleSearch { sender_id: self.client.sender.id, ended_at: Instant::now() };
            self.client.database.lock().last_failed_search = Some(recent_failure.unwrap_or(new_failure));
        }
        Ok(())
    }

    /// Removes the record of this sender's last unsuccessful search, and returns it unless it has expired.
    fn take_recent_failed_search(&self) -> Option<FailedSampleSearch> {
        let mut database = self.client.database.lock();
        let failure = database
            .last_failed_search
            .take_if(|failure| failure.sender_id == self.client.sender.id);
        failure.filter(|failure| failure.ended_at.elapsed() < SEARCH_RETRY_DELAY)
    }

    /// Determines the outcome of each sample in `request`. An unrecognized error is attributed to samples only if it
    /// recurs after the database has accepted others.
    async fn send_until_resolved(&mut self, request: &[&OutgoingSample]) -> Result<(), RemoteWriteError> {
        self.splits.total = 0;
        self.send_and_bisect(request, SampleDeliveryState::Pending).await?;
        if self.ambiguous_error.is_none() {
            return Ok(());
        }

        // Resend the affected samples, without further bisection, to see whether the error recurs.
        let has_accepted_others = self.has_recent_success();
        self.ambiguous_error = None;
        self.splits.total = usize::MAX;
        self.send_and_bisect(request, SampleDeliveryState::Rejected(Unknown))
            .await?;

        match self.ambiguous_error.take() {
            // So far, only an empty request has succeeded, which a database with failing storage may also accept.
            // Unless the status blames the content, treat the error as an outage.
            Some(error) if !has_accepted_others && !error.has_status(CONTENT_ERROR_STATUSES) => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the database has recently accepted this tenant's samples from any job.
    fn has_recent_success(&self) -> bool {
        match self.client.database.lock().tenants.get(&self.client.tenant_hash()) {
            Some(TenantWriteStatus::AcceptedAt(time)) => *time >= self.unverified_since,
            Some(TenantWriteStatus::Rejected) | None => false,
        }
    }

    /// Sends the samples in `request` that are in this `state`, and any subgroups that result from rejections.
    async fn send_and_bisect(
        &mut self,
        request: &[&OutgoingSample],
        state: SampleDeliveryState,
    ) -> Result<(), RemoteWriteError> {
        // Groups are pushed in reverse, so that they are sent in order.
        let mut stack = self.separate_suspects(self.filter_by_state(request, state));
        stack.reverse();

        while let Some(group) = stack.pop() {
            // Separate this search's suspects only after a success has shown that they are the exception.
            let mut subgroups = if self.splits.since_success == 0 {
                self.separate_suspects(group)
            } else {
                vec![group]
            };
            if let [whole_group] = &subgroups[..] {
                subgroups = self.send_and_split_if_rejected(whole_group).await?;
            }

            stack.extend(subgroups.into_iter().filter(|subgroup| !subgroup.is_empty()).rev());
        }

        Ok(())
    }

    /// Sends one `group`. Returns the subgroups that the database may still accept.
    async fn send_and_split_if_rejected<'a>(
        &mut self,
        group: &[&'a OutgoingSample],
    ) -> Result<Vec<SamplesInRequest<'a>>, RemoteWriteError> {
        // This state remains if the session closes during the request.
        self.set_state(group, SampleDeliveryState::Unconfirmed);
        self.client.has_lost_response = false;
        let result = self.client.write_samples(group).await;
        if !self.client.has_lost_response {
            self.set_state(group, SampleDeliveryState::Pending);
        }

        let rejection = match result {
            Ok(RemoteWriteOutcome::Accepted) => {
                self.on_accepted(group);
                return Ok(Vec::new());
            }
            Ok(RemoteWriteOutcome::Rejected(rejection)) => rejection,
            Err(error) => {
                let rejection = self.attribute_error_to_samples(group, error).await?;
                return Ok(self.mark_rejected_and_split(group, rejection));
            }
        };

        // The database also rejects samples that it already has.
        if let Some(remainder) = self.resolve_by_lookup(group, &rejection).await {
            if remainder.len() < group.len() {
                return Ok(vec![remainder]);
            }
        } else if self.client.has_lost_response {
            let was_stored = self.client.probe_whether_stored(group).await?;
            if was_stored {
                tracing::debug!(samples = group.len(), "an earlier attempt has stored the rejected request");
                self.on_accepted(group);
                return Ok(Vec::new());
            }
        }

        Ok(self.mark_rejected_and_split(group, rejection))
    }

    /// Resolves the samples of a rejected `group` that the database has or would reject, and returns the others.
    /// Returns `None` if a lookup cannot explain the `rejection`.
    async fn resolve_by_lookup<'a>(
        &mut self,
        group: &[&'a OutgoingSample],
        rejection: &SampleRejection,
    ) -> Option<SamplesInRequest<'a>> {
        let error = rejection.cause.sample_error();
        if !lookup::is_explainable_by_lookup(error) {
            return None;
        }

        // Another lookup is useful only if the database may have stored more samples since the last one.
        let may_have_changed = self.client.has_lost_response || rejection.is_partial_write;
        if !may_have_changed
            && group
                .iter()
                .all(|sample| self.looked_up.contains(&(sample.id, error)))
        {
            return None;
        }

        let findings = lookup::read_back_samples(&self.client, group, error).await?;
        self.looked_up.extend(group.iter().map(|sample| (sample.id, error)));
        self.response_texts.insert(error, rejection.text.clone());

        let mut database = self.client.database.lock();
        for sample in group {
            self.states[sample.id] = match findings.get(&sample.id) {
                None => SampleDeliveryState::Pending,
                Some(SampleReadBackResult::Stored) => SampleDeliveryState::Accepted,
                Some(&SampleReadBackResult::WouldBeRejected(sample_error)) => {
                    database.suspect_series.insert(sample.series_hash, sample_error);
                    SampleDeliveryState::Rejected(sample_error)
                }
            };
        }

        Some(self.filter_by_state(group, SampleDeliveryState::Pending))
    }

    /// Treats `error` as a rejection of `group` if a sample may have caused it and the database is working.
    async fn attribute_error_to_samples(
        &mut self,
        group: &[&OutgoingSample],
        error: RemoteWriteError,
    ) -> Result<SampleRejection, RemoteWriteError> {
        let is_suspect = self.are_all_suspects(group, Unknown);
        let is_recurring = self.is_failure_persistent || is_suspect;
        let may_be_sample_error = error.has_status(CONTENT_ERROR_STATUSES)
            || error.has_status(&[500])
            || (is_recurring && error.may_be_caused_by_sample());
        if !may_be_sample_error {
            return Err(error);
        }

        // These series have failed in isolation before, and the database accepts others.
        if is_suspect && self.has_recent_success() {
            return Ok(SampleRejection::with_unknown_cause(&error));
        }

        let is_database_up = self.client.try_empty_request().await;
        if !is_database_up {
            return Err(error);
        }

        // The error may still be an outage, so it must recur before it counts.
        let rejection = SampleRejection::with_unknown_cause(&error);
        if self.ambiguous_error.is_none() {
            self.unverified_since = Instant::now();
        }
        self.ambiguous_error = Some(error);
        Ok(rejection)
    }

    fn on_accepted(&mut self, group: &[&OutgoingSample]) {
        self.set_state(group, SampleDeliveryState::Accepted);
        self.splits.since_success = 0;
        self.unconfirmed_suspects.clear();

        let mut database = self.client.database.lock();
        database
            .tenants
            .insert(self.client.tenant_hash(), TenantWriteStatus::AcceptedAt(Instant::now()));

        // `resumed_series` reduces the probes after a lost response (`choose_witnesses_to_resend` in `client.rs`). That
        // function visits series in hash order, so recording the lowest hash is enough.
        if let Some(lowest_series) = data_points(group).map(|sample| sample.series_hash).min() {
            database.resumed_series.insert(lowest_series);
        }

        if !database.suspect_series.is_empty() {
            for sample in data_points(group) {
                database.suspect_series.remove(&sample.series_hash);
            }
        }
    }

    /// Records the rejection of `group`, and returns the subgroups that the database may still accept.
    fn mark_rejected_and_split<'a>(
        &mut self,
        group: &[&'a OutgoingSample],
        rejection: SampleRejection,
    ) -> Vec<SamplesInRequest<'a>> {
        let error = rejection.cause.sample_error();
        self.set_state(group, SampleDeliveryState::Rejected(error));
        self.response_texts.insert(error, rejection.text);

        if let Some(written_samples) = rejection.written_samples
            && written_samples.saturating_add(rejection.too_old_samples) == data_points(group).count()
        {
            // The counts account for every data point, for example 97 written and 3 too old out of 100. The group is
            // sorted by timestamp, so those 3 come first. Any other error was about exemplars or metadata.
            self.set_state(&group[rejection.too_old_samples..], SampleDeliveryState::Accepted);
            return Vec::new();
        }

        let affects_all_samples =
            error == NoTenant || (error.affects_whole_series() && self.are_all_suspects(group, error));
        if affects_all_samples {
            return Vec::new();
        }

        if error == TooLarge {
            let request_bytes = group.iter().map(|sample| sample.entry.len()).sum();
            self.client.database.on_request_too_large(request_bytes);
        }

        if let Some(subgroups) = split_by_cause(group, rejection.cause) {
            return subgroups;
        }

        // After a partial write, bisection cannot distinguish stored samples from bad ones. If samples at 10 and 20 s
        // were both stored, resending the first is rejected as out of order. The whole group stays rejected.
        if rejection.is_partial_write && has_repeated_series(group) {
            return Vec::new();
        }

        self.split_rejected_group(group.to_vec(), error)
    }

    /// Splits a group by batch or series, or by sample if it contains only one series. Returns no subgroups if the
    /// search gives up.
    fn split_rejected_group<'a>(
        &mut self,
        group: SamplesInRequest<'a>,
        error: SampleRejectionReason,
    ) -> Vec<SamplesInRequest<'a>> {
        // A batch that is late, or that the database already has, must not take the other batches with it.
        let has_several_batches = group.iter().any(|sample| sample.batch_part != group[0].batch_part);
        if has_several_batches && matches!(error, OutOfOrder | Duplicate) {
            if !self.are_all_suspects(&group, error) {
                return split_by_batch(group);
            }

            // Only the splits of series that keep being rejected count against the limit.
            if self.splits.total < MAX_SPLITS.total {
                self.splits.total += BATCH_SPLIT_FANOUT;
                return split_by_batch(group);
            }
        }

        let is_persistent = error.affects_whole_series() || error == Unknown;
        let limits = if is_persistent {
            MAX_PERSISTENT_ERROR_SPLITS
        } else {
            MAX_SPLITS
        };
        let is_unsuccessful = self.splits.since_success >= limits.since_success;

        let is_one_series = group.iter().all(|sample| sample.series_hash == group[0].series_hash);
        if is_one_series {
            self.add_suspect(group[0].series_hash, error);
        } else if is_unsuccessful {
            // Whole batches are out of order, as after a restart, so these series are no exception. Sending them
            // separately would let the next crash leave half a batch in the database.
            self.remove_unconfirmed_suspects();
        }

        let is_isolated = is_one_series && (is_persistent || group.len() == 1);
        if is_isolated {
            return Vec::new();
        }
        if is_unsuccessful || self.splits.total >= limits.total {
            tracing::debug!(
                samples = group.len(),
                reason = error.name(),
                "not splitting a rejected request further"
            );
            return Vec::new();
        }

        self.splits.total += 1;
        self.splits.since_success += 1;
        if is_one_series {
            return split_by_key(group, 2, |sample| (sample.sort_key(), sample.id));
        }

        // Each job splits differently, so that a series that has recovered does not stay grouped with rejected ones.
        // An odd multiplier keeps different series distinct.
        let salt = fixed_seed_hash(group[group.len() - 1].time_ms) | 1;
        split_by_key(group, 2, |sample| sample.series_hash.wrapping_mul(salt))
    }

    /// Records that the database has rejected `series` in isolation.
    fn add_suspect(&mut self, series: u64, error: SampleRejectionReason) {
        self.client.database.lock().suspect_series.insert(series, error);
        if error == OutOfOrder {
            self.unconfirmed_suspects.push(series);
        }
    }

    fn remove_unconfirmed_suspects(&mut self) {
        let mut database = self.client.database.lock();
        for series in self.unconfirmed_suspects.drain(..) {
            database.suspect_series.remove(&series);
        }
    }

    /// Separates the series that were previously rejected in isolation, grouped by error, so that the rest need only
    /// one request.
    fn separate_suspects<'a>(&self, group: SamplesInRequest<'a>) -> Vec<SamplesInRequest<'a>> {
        let database = self.client.database.lock();
        if database.suspect_series.is_empty() && !group.is_empty() {
            return vec![group];
        }

        // The other series have the key `None`, which sorts first.
        split_by_key(group, usize::MAX, |sample| database.suspect_series.get(&sample.series_hash))
    }

    fn are_all_suspects(&self, group: &[&OutgoingSample], error: SampleRejectionReason) -> bool {
        let database = self.client.database.lock();
        group
            .iter()
            .all(|sample| database.suspect_series.get(&sample.series_hash) == Some(&error))
    }

    fn filter_by_state<'a>(
        &self,
        group: &[&'a OutgoingSample],
        state: SampleDeliveryState,
    ) -> SamplesInRequest<'a> {
        group
            .iter()
            .copied()
            .filter(|sample| self.states[sample.id] == state)
            .collect()
    }

    fn set_state(&mut self, group: &[&OutgoingSample], state: SampleDeliveryState) {
        for sample in group {
            self.states[sample.id] = state;
        }
    }
}

fn data_points<'a>(group: &[&'a OutgoingSample]) -> impl Iterator<Item = &'a OutgoingSample> {
    group.iter().copied().filter(|sample| sample.is_data_point())
}

/// Separates the samples that a rejection with this `cause` probably refers to. Returns the subgroups worth resending,
/// or `None` if the cause does not distinguish between the samples.
fn split_by_cause<'a>(
    group: &[&'a OutgoingSample],
    cause: RemoteWriteRejectionCause,
) -> Option<Vec<SamplesInRequest<'a>>> {
    let (mut candidates, remainder): (SamplesInRequest<'_>, SamplesInRequest<'_>) = match cause.sample_error()
    {
        TooOld => {
            let cutoff_ms = too_old_cutoff_ms(group[0].time_ms, Clock::system().now_ms());
            group
                .iter()
                .partition(|sample| sample.is_data_point() && sample.time_ms <= cutoff_ms)
        }
        Histograms => group
            .iter()
            .partition(|sample| sample.is_data_point() && sample.kind != RemoteWriteEntryKind::Float),
        TooLarge => {
            let (first_half, second_half) = group.split_at(group.len() / 2);
            (first_half.to_vec(), second_half.to_vec())
        }
        _ => return None,
    };
    if candidates.is_empty() {
        return None;
    }

    let affects_all_candidates =
        matches!(cause, RemoteWriteRejectionCause::AllTooOld | RemoteWriteRejectionCause::Sample(Histograms));
    if affects_all_candidates {
        // These samples stay rejected, except for floats mixed with histograms: Prometheus 2 reports a histogram as too
        // old even if its out-of-order window accepts floats.
        let has_histograms = candidates
            .iter()
            .any(|sample| sample.kind != RemoteWriteEntryKind::Float);
        if has_histograms {
            candidates.retain(|sample| sample.kind == RemoteWriteEntryKind::Float);
        } else {
            candidates.clear();
        }
    } else if remainder.is_empty() {
        return None;
    }

    Some(vec![candidates, remainder])
}

/// Whether a series has several samples in `group`.
fn has_repeated_series(group: &[&OutgoingSample]) -> bool {
    let mut seen_series = HashSet::default();
    for sample in data_points(group) {
        if !seen_series.insert(sample.series_hash) {
            return true;
        }
    }
    false
}

fn split_by_batch(group: SamplesInRequest<'_>) -> Vec<SamplesInRequest<'_>> {
    split_by_key(group, BATCH_SPLIT_FANOUT, |sample| sample.batch_part)
}

/// Splits a group into at most `max_subgroups`, in key order. Samples with equal keys stay together.
fn split_by_key<K: Ord>(
    group: SamplesInRequest<'_>,
    max_subgroups: usize,
    key: impl Fn(&OutgoingSample) -> K,
) -> Vec<SamplesInRequest<'_>> {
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
pub(super) fn dedupe_into_requests<'a>(
    mut samples: SamplesInRequest<'a>,
    states: &mut [SampleDeliveryState],
    has_partial_writes: bool,
) -> Vec<SamplesInRequest<'a>> {
    samples.sort_by_key(|sample| sample.sort_key());

    let mut requests = Vec::<SamplesInRequest<'_>>::new();
    let mut latest_by_series = HashMap::with_capacity(samples.len());
    for sample in samples {
        let (previous, request_index) = latest_by_series.entry(sample.series_hash).or_insert((sample, 0));

        let continues_series = sample.is_data_point() && sample.id != previous.id;
        if continues_series {
            // A superseded value is not sent.
            if sample.time_ms == previous.time_ms {
                states[previous.id] = SampleDeliveryState::Accepted;
            }

            let follows_first_sample = *request_index == 0 && sample.time_ms > previous.time_ms;
            if sample.kind != previous.kind || (has_partial_writes && follows_first_sample) {
                *request_index += 1;
            }
            *previous = sample;
        }

        // A series starts in the first request and advances by one at a time, so no request stays empty.
        if *request_index == requests.len() {
            requests.push(Vec::new());
        }
        requests[*request_index].push(sample);
    }
    requests
}

/// Estimates the timestamp up to which samples are too old, given that the sample at `oldest_ms` is. The exact limit
/// cannot be probed: once the database accepts a later sample, the earlier ones are out of order.
///
/// For example, if a sample is 8 hours old, the cutoff is 7 hours ago. If the newer samples are rejected too, the
/// cutoff advances again.
fn too_old_cutoff_ms(oldest_ms: i64, now_ms: i64) -> i64 {
    let age_ms = now_ms.saturating_sub(oldest_ms).max(0);
    let cutoff_ms = oldest_ms.saturating_add(age_ms / CUTOFF_AGE_DIVISOR);
    if age_ms >= HOUR_MS {
        cutoff_ms.min(now_ms - HOUR_MS)
    } else {
        cutoff_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_sample_of_the_last_hour_is_given_up_with_an_older_one() {
        let cutoff_age_minutes = |age: i64| -too_old_cutoff_ms(-age * 60_000, 0) / 60_000;
        assert_eq!([160, 68, 64, 60, 40].map(cutoff_age_minutes), [140, 60, 60, 60, 35]);
    }
}
