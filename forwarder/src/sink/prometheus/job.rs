//! Writes a group of batches from one sender to the database. This takes one request, or more if it is rejected.
//!
//! If a job completes, every sample is accepted or rejected, and `finish` returns one event per batch. If it fails, the
//! session closes, and the source offers the same batches to a new job in the next session. Whatever that job needs to
//! know, such as which samples are already stored, is passed on through the shared database state.
//!
//! `target_info` needs special handling. For OTLP input, an agent generates this series to carry the attributes of a
//! resource. Below, "generated samples" are the samples of that series, and "points" are the sender's own samples.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use super::client::RemoteWriteClient;
use super::database_state::TenantWriteStatus;
use super::error::RemoteWriteError;
use super::scheduler::{LeasedSampleBatch, OutgoingSample, job_repeats_series};
use super::search::{RejectedSampleSearch, SampleDeliveryState};
use super::target_info::is_within_lookback_of_any;
use super::{SampleRejectionObserver, SampleRejectionReason, capabilities, lookup};
use crate::batch::{Lease, Receipt};
use crate::clock::Clock;
use crate::remote_write;
use crate::sink::SinkEvent;
use crate::window;

/// The target latency: the window covers what the database accepts in this time.
const TARGET_LATENCY: Duration = Duration::from_secs(2);
/// Errors such as a 503 usually mean an outage, but one bad sample can also cause them on every retry. Once a job has
/// been failing for this long, it looks for a sample or tenant to blame.
const MAX_TRANSIENT_FAILURE_DURATION: Duration = Duration::from_secs(30);
/// The statuses with which a database rejects a tenant.
const TENANT_ERROR_STATUSES: &[u16] = &[400, 401, 403, 429];
/// Another tenant counts as working if its samples were accepted within this time.
const MAX_TENANT_SUCCESS_AGE: Duration = Duration::from_secs(600);

/// A group of batches from one sender that are written together.
pub(super) struct RemoteWriteJob {
    pub(super) batches: Vec<LeasedSampleBatch>,
    search: RejectedSampleSearch,
    /// The ids of the `target_info` samples that an agent has generated.
    generated_sample_ids: HashSet<usize>,
}

impl RemoteWriteJob {
    /// `batches` must not be empty. Numbers their samples, so that each `id` is an index into the states of the search.
    pub(super) fn new(mut batches: Vec<LeasedSampleBatch>, client: &RemoteWriteClient) -> Self {
        let mut database = client.database.lock();
        let now_ms = Clock::system().now_ms();

        let mut states = Vec::with_capacity(batches.iter().map(|batch| batch.samples.len()).sum());
        for batch in &mut batches {
            let accepted_ms = *batch.lease.batch().accepted_ms.end();
            let max_time_ms = match database.clock_skew_ms {
                Some(skew_ms) => database.future_samples.max_timestamp_ms(accepted_ms, now_ms, skew_ms),
                None => i64::MAX,
            };

            for sample in &mut batch.samples {
                // A failed job may have stored some of these samples (see `Drop`). Resending them could get the request
                // rejected as out of order. Only `Pending` samples are sent.
                let state = if database.take_already_stored_flag(sample) {
                    SampleDeliveryState::Accepted
                } else if sample.time_ms > max_time_ms {
                    SampleDeliveryState::Rejected(SampleRejectionReason::InFuture)
                } else {
                    SampleDeliveryState::Pending
                };
                sample.id = states.len();
                states.push(state);
            }
        }
        // Do this after the loop, because it may clear the record of stored samples that the loop reads.
        database.clear_oversized_caches();

        let sender = &batches[0].sender;
        let target_info_ids = all_samples(&batches)
            .filter(|sample| sender.is_generated_target_info(&sample.entry))
            .map(|sample| sample.id)
            .collect();
        let search =
            RejectedSampleSearch::new(client.for_sender(sender), states, job_repeats_series(&batches));

        Self { batches, search, generated_sample_ids: target_info_ids }
    }

    /// Sends requests until every sample is accepted or rejected. `in_flight` is the total batch weight in the sink.
    pub(super) async fn run(&mut self, in_flight: usize) -> Result<(), RemoteWriteError> {
        self.check_clock_skew()?;
        capabilities::check_wal_if_due(&mut self.search.client).await?;

        // Each retry is a new job, so failures are tracked by the fingerprint of the first sample, which stays the
        // same. `is_failing` means that the first failure is too long ago to assume a transient error.
        let key = self.batches[0].samples.first().map_or(0, OutgoingSample::fingerprint);
        let database = self.search.client.database.clone();
        let failing_since = database.lock().first_failure_by_job.get(&key).copied();
        let is_failing = failing_since.is_some_and(|start| start.elapsed() >= MAX_TRANSIENT_FAILURE_DURATION);

        let started_at = Instant::now();
        let result = match self.write_samples(is_failing).await {
            Ok(()) => Ok(()),
            Err(error) => self.reject_tenant_or_fail(error, is_failing),
        };
        database.adapt_to_job_outcome(key, result.is_ok());

        let weight: usize = self.batches.iter().map(|batch| batch.lease.batch().weight()).sum();
        if result.is_ok() {
            // The window grows by at most `bytes` per response. It has to hold both the request in flight and the next
            // request, which queues meanwhile, so count the weight twice. For example, a 1 MiB request from a full 2
            // MiB window lets the window double to 4 MiB.
            let ack =
                window::AckLatencySample { bytes: 2 * weight, in_flight, latency: started_at.elapsed() };
            database.lock().window.on_ack(ack, TARGET_LATENCY);
        } else {
            database.lock().window.shrink_after_overdue_ack(weight);
        }

        result
    }

    /// Fails if samples are in the database's future while its clock is far behind ours. Even current samples are then
    /// affected, so the link reports the skew and keeps its backlog instead of setting everything aside.
    fn check_clock_skew(&self) -> Result<(), RemoteWriteError> {
        let database = self.search.client.database.lock();
        let Some(skew_ms) = database.clock_skew_ms else {
            return Ok(());
        };

        if skew_ms < -database.future_samples.max_offset_ms()
            && self
                .search
                .states
                .contains(&SampleDeliveryState::Rejected(SampleRejectionReason::InFuture))
        {
            return Err(RemoteWriteError::ClockBehind(Duration::from_millis(skew_ms.unsigned_abs())));
        }
        Ok(())
    }

    /// Writes the samples. A generated sample can be older than the last stored sample of its series, and Prometheus
    /// would then reject the whole request. It therefore shares a request with the points only if it is known to be
    /// newer. It is skipped if a stored sample covers its timestamp, and otherwise goes in a second request.
    async fn write_samples(&mut self, is_failing: bool) -> Result<(), RemoteWriteError> {
        let mut main_request = Vec::with_capacity(self.search.states.len());
        main_request.extend(all_samples(&self.batches));
        let generated_samples: Vec<_> = main_request
            .extract_if(.., |sample| self.generated_sample_ids.contains(&sample.id))
            .collect();

        let mut separate_request = Vec::new();
        for sample in generated_samples {
            match self
                .search
                .client
                .database
                .lock()
                .target_infos
                .get(&sample.series_hash)
            {
                Some(coverage) if coverage.ends_before(sample.time_ms) => main_request.push(sample),
                Some(coverage) if coverage.contains(sample.time_ms) => {
                    self.search.states[sample.id] = SampleDeliveryState::Accepted;
                }
                _ => separate_request.push(sample),
            }
        }

        self.search.run(main_request, is_failing).await?;
        self.search.run(separate_request, is_failing).await?;
        self.settle_sent_target_infos();
        Ok(())
    }

    /// Records the generated samples that were stored, and discards the rejected ones that are not worth retrying.
    ///
    /// A query at a point's timestamp sees `target_info` samples from the preceding five minutes. For example, a
    /// generated sample at 10:00 that is too old is set aside along with a rejected point at 10:03, which will need it.
    /// If the only rejected point is at 10:07, the generated sample is discarded.
    fn settle_sent_target_infos(&mut self) {
        let RejectedSampleSearch { client, states, .. } = &mut self.search;
        let is_generated = |sample: &&OutgoingSample| self.generated_sample_ids.contains(&sample.id);
        let rejected_times_ms = all_samples(&self.batches)
            .filter(|sample| states[sample.id] != SampleDeliveryState::Accepted && !is_generated(sample))
            .map(|sample| sample.time_ms)
            .collect();

        // If this job has only generated samples, their points are in another job, and may have been rejected there.
        // Samples that are too old must then be kept.
        let has_points = self.generated_sample_ids.len() < states.len();

        for &OutgoingSample { id, series_hash: series, time_ms, .. } in
            all_samples(&self.batches).filter(is_generated)
        {
            if states[id] == SampleDeliveryState::Accepted {
                client
                    .database
                    .lock()
                    .target_infos
                    .entry(series)
                    .or_default()
                    .record_sample(time_ms);
                continue;
            }

            let is_redundant = match states[id] {
                // The database already has a later sample with the same information.
                SampleDeliveryState::Rejected(SampleRejectionReason::OutOfOrder) => true,
                SampleDeliveryState::Rejected(SampleRejectionReason::TooOld) => {
                    has_points && !is_within_lookback_of_any(&rejected_times_ms, time_ms)
                }
                _ => false,
            };
            if is_redundant {
                // The sample was not stored. Marking it as accepted keeps `finish` from setting it aside.
                states[id] = SampleDeliveryState::Accepted;
            }
        }
    }

    /// Marks all remaining samples as rejected if `error` is specific to their tenant, and otherwise returns it.
    ///
    /// Tenants share the link, so retrying one tenant's batches forever would block the others. A status such as 401
    /// could also apply to the whole link, so the tenant is blamed only if the error persists and the database has
    /// recently accepted another tenant.
    fn reject_tenant_or_fail(
        &mut self,
        error: RemoteWriteError,
        is_failing: bool,
    ) -> Result<(), RemoteWriteError> {
        let client = &self.search.client;
        let is_persistent = is_failing || client.is_tenant_rejected();
        if !is_persistent || !error.has_status(TENANT_ERROR_STATUSES) {
            return Err(error);
        }

        let tenant = client.tenant_hash();
        let mut database = client.database.lock();
        let is_another_tenant_working = database.tenants.iter().any(|(&other_tenant, status)| match status {
            TenantWriteStatus::AcceptedAt(time) => {
                other_tenant != tenant && time.elapsed() < MAX_TENANT_SUCCESS_AGE
            }
            TenantWriteStatus::Rejected => false,
        });
        if !is_another_tenant_working {
            return Err(error);
        }

        tracing::debug!("the database accepts other tenants; setting this tenant's samples aside");
        database.tenants.insert(tenant, TenantWriteStatus::Rejected);
        for state in &mut self.search.states {
            if *state != SampleDeliveryState::Accepted {
                *state = SampleDeliveryState::Rejected(SampleRejectionReason::Tenant);
            }
        }
        self.search
            .response_texts
            .insert(SampleRejectionReason::Tenant, error.to_string());
        Ok(())
    }

    /// Returns one event per batch: a confirmation, or a lease that is reduced to the entries to set aside. Also
    /// reports new rejections to `observer`. Call this only after `run` has succeeded.
    pub(super) fn finish(&mut self, observer: &dyn SampleRejectionObserver) -> Vec<SinkEvent> {
        let RejectedSampleSearch { client, states, response_texts, .. } = &self.search;

        let mut rejected_series = HashMap::default();
        let mut new_rejections = BTreeMap::new();
        for sample in all_samples(&self.batches) {
            let SampleDeliveryState::Rejected(error) = states[sample.id] else {
                continue;
            };
            rejected_series.insert(sample.series_hash, error);
            if !sample.is_data_point() {
                continue;
            }

            // Set-aside samples are retried and may be rejected again, but each should be counted only once.
            let is_first_rejection = client.database.lock().counted_rejections.insert(sample.fingerprint());
            if is_first_rejection {
                *new_rejections.entry(error).or_default() += 1;
            }
        }

        for (error, sample_count) in new_rejections {
            let response = response_texts.get(&error).map_or("", String::as_str);
            observer.on_samples_rejected(sample_count, error, response);
        }

        // Draining the batches leaves nothing for `Drop` to record.
        let mut events = Vec::with_capacity(self.batches.len());
        for batch in self.batches.drain(..) {
            let mut errors = Vec::with_capacity(batch.samples.len());
            for sample in &batch.samples {
                let error = if !sample.is_data_point() {
                    // Exemplar and metadata entries follow their series, whatever their own state. Prometheus drops the
                    // exemplars of an unknown series, so they must be retried along with its rejected samples.
                    rejected_series.get(&sample.series_hash).copied()
                } else if let SampleDeliveryState::Rejected(error) = states[sample.id] {
                    Some(error)
                } else {
                    None
                };
                errors.push(error);
            }
            events.push(confirm_or_reduce_to_rejected(batch.lease, &errors));
        }
        events
    }

    fn samples_in_state(&self, state: SampleDeliveryState) -> impl Iterator<Item = &OutgoingSample> {
        all_samples(&self.batches).filter(move |sample| self.search.states[sample.id] == state)
    }
}

/// A job that is dropped before `finish` has failed or was cancelled, and its batches will be retried in full. The
/// database may reject samples that it already has as out of order. This therefore records which samples were accepted,
/// and which were sent without a response.
impl Drop for RemoteWriteJob {
    fn drop(&mut self) {
        let client = &self.search.client;
        let mut database = client.database.lock();
        database.stored_samples.extend(
            self.samples_in_state(SampleDeliveryState::Accepted)
                .map(OutgoingSample::fingerprint),
        );

        let unconfirmed_samples: Vec<_> = self
            .samples_in_state(SampleDeliveryState::Unconfirmed)
            .cloned()
            .collect();
        if !unconfirmed_samples.is_empty() {
            database
                .unconfirmed_requests
                .push((client.sender.clone(), unconfirmed_samples));
        }
    }
}

/// Determines which requests from earlier sessions the database stored although their responses were lost.
pub(super) async fn resolve_unconfirmed_requests(client: &RemoteWriteClient) {
    let requests = std::mem::take(&mut client.database.lock().unconfirmed_requests);
    for (sender, mut samples) in requests {
        samples.sort_by_key(OutgoingSample::sort_key);
        let mut client = client.for_sender(&sender);

        // This lookup only tests whether remote read works. If it does, the request can simply be resent: should it be
        // rejected, the search reads back exactly which samples are stored. Otherwise the outcome has to be inferred
        // now, from probe writes.
        let is_readable =
            lookup::read_back_samples(&client, &[&samples[0]], SampleRejectionReason::OutOfOrder)
                .await
                .is_some();
        if is_readable {
            continue;
        }

        let request: Vec<&OutgoingSample> = samples.iter().collect();
        let was_stored = client.probe_whether_stored(&request).await.unwrap_or(false);
        if was_stored {
            tracing::debug!(
                samples = samples.len(),
                "a request without a response was stored; not resending it"
            );
            client
                .database
                .lock()
                .stored_samples
                .extend(samples.iter().map(OutgoingSample::fingerprint));
        }
    }
}

fn all_samples(batches: &[LeasedSampleBatch]) -> impl Iterator<Item = &OutgoingSample> {
    batches.iter().flat_map(|batch| &batch.samples)
}

/// Confirms a lease, or reduces it to its rejected entries. `errors` has one element per entry, in batch order, with
/// `None` for an accepted entry.
fn confirm_or_reduce_to_rejected(mut lease: Lease, errors: &[Option<SampleRejectionReason>]) -> SinkEvent {
    // A set-aside batch has only one reason. `min` selects the variant that is declared first.
    let Some(main_error) = errors.iter().flatten().min() else {
        let receipt = Receipt::for_lease(&lease);
        return SinkEvent::Confirmed(lease, receipt);
    };

    let total_lines = lease.batch().line_count();
    let mut content = Vec::new();
    // This cannot fail, because the batch has been decoded before.
    drop(lease.batch().append_content(&mut content));

    // The content is either a remote write chunk or lines. The scheduler has already parsed it, so an error from
    // `select_entries` means lines. Each line became one entry, so the same indexes apply to both formats.
    let is_rejected = |index: usize| errors.get(index).is_some_and(Option::is_some);
    let remainder = match remote_write::select_entries(&content, is_rejected) {
        Ok(request) => request,
        Err(_) => select_lines(&content, is_rejected),
    };
    lease.reduce_to(remainder);

    let accepted_lines = total_lines.saturating_sub(lease.batch().line_count());
    SinkEvent::PartiallyAccepted { lease, reason: main_error.set_aside_reason(), accepted_lines }
}

/// Copies the lines of `text` whose index is selected.
fn select_lines(text: &[u8], is_selected: impl Fn(usize) -> bool) -> Vec<u8> {
    let mut selection = Vec::new();
    for (index, line) in text.split_inclusive(|&byte| byte == b'\n').enumerate() {
        if is_selected(index) {
            selection.extend_from_slice(line);
        }
    }
    selection
}
