//! Writes a group of batches from one sender to the database. This takes one request, or more if it is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use super::client::Client;
use super::error::WriteError;
use super::memory::TenantStatus;
use super::search::{Fate, Search};
use super::target_info::is_visible_from;
use super::waiting::{AHEAD_MAX_MS, Load, Sample};
use super::{Refusals, SampleFault, lookup, profile};
use crate::batch::{Lease, Receipt};
use crate::clock::Clock;
use crate::remote_write;
use crate::sink::Event;
use crate::window;

/// The target latency: the window covers what the database accepts in this time.
const ALLOWED: Duration = Duration::from_secs(2);
/// If a request fails for this long while the database can be reached, a sample may be the cause.
const FAILING_MAX: Duration = Duration::from_secs(30);
/// The statuses with which a database rejects a tenant.
const OF_TENANT: &[u16] = &[400, 401, 403, 429];
/// Another tenant counts as working if its samples were accepted within this time.
const WORKS_FOR: Duration = Duration::from_secs(600);

/// A group of batches from one sender that are written together.
pub(super) struct Job {
    pub(super) loads: Vec<Load>,
    search: Search,
    /// The ids of the `target_info` samples that an agent has generated.
    target_infos: HashSet<usize>,
}

impl Job {
    pub(super) fn new(mut batches: Vec<Load>, client: &Client) -> Self {
        let mut database = client.memory.lock();
        let max_time_ms = match database.ahead_ms {
            Some(skew_ms) => Clock::system().now_ms() + skew_ms + AHEAD_MAX_MS,
            None => i64::MAX,
        };

        let mut states = Vec::new();
        for sample in batches.iter_mut().flat_map(|batch| &mut batch.samples) {
            let state = if database.take_stored_sample(sample) {
                Fate::Taken
            } else if sample.time_ms > max_time_ms {
                Fate::Refused(SampleFault::InFuture)
            } else {
                Fate::Open
            };
            sample.id = states.len();
            states.push(state);
        }
        database.make_room();

        let sender = &batches[0].sender;
        let target_info_ids = samples(&batches)
            .filter(|sample| sender.has_target_info_in(&sample.entry))
            .map(|sample| sample.id)
            .collect();
        let search = Search::new(client.of(sender), states);

        Self { loads: batches, search, target_infos: target_info_ids }
    }

    /// Sends requests until every sample is accepted or rejected. `in_flight` is the total batch weight in the sink.
    pub(super) async fn run(&mut self, in_flight: usize) -> Result<(), WriteError> {
        self.check_clock_skew()?;
        profile::poll_log(&mut self.search.client).await?;

        // The key is stable across retries of the batch.
        let key = self.loads[0].samples.first().map_or(0, Sample::fingerprint);
        let database = self.search.client.memory.clone();
        let failing_since = database.lock().failing.get(&key).copied();
        let is_failing = failing_since.is_some_and(|start| start.elapsed() >= FAILING_MAX);

        let started_at = Instant::now();
        let result = match self.write(is_failing).await {
            Ok(()) => Ok(()),
            Err(error) => self.blame_tenant(error, is_failing),
        };
        database.note_job(key, result.is_ok());

        let weight: usize = self.loads.iter().map(|batch| batch.lease.batch().weight()).sum();
        if result.is_ok() {
            // Count the weight twice, because the same amount has been queued in the meantime.
            let ack = window::Answer { bytes: 2 * weight, in_flight, took: started_at.elapsed() };
            database.lock().window.answered(ack, ALLOWED);
        } else {
            database.lock().window.overdue(weight);
        }

        result
    }

    /// Fails if samples are in the database's future while its clock is far behind ours.
    fn check_clock_skew(&self) -> Result<(), WriteError> {
        let Some(skew_ms) = self.search.client.memory.lock().ahead_ms else { return Ok(()) };

        if skew_ms < -AHEAD_MAX_MS && self.search.fates.contains(&Fate::Refused(SampleFault::InFuture)) {
            return Err(WriteError::Behind(Duration::from_millis(skew_ms.unsigned_abs())));
        }
        Ok(())
    }

    /// Writes the samples. Generated ones must not get the others rejected, so they share a request only if they are known
    /// to be in order.
    async fn write(&mut self, is_failing: bool) -> Result<(), WriteError> {
        let (generated_samples, mut main_request): (Vec<_>, Vec<_>) =
            samples(&self.loads).partition(|sample| self.target_infos.contains(&sample.id));

        let mut separate_request = Vec::new();
        for sample in generated_samples {
            match self.search.client.memory.lock().target_infos.get(&sample.series) {
                Some(coverage) if coverage.ends_before(sample.time_ms) => main_request.push(sample),
                Some(coverage) if coverage.contains(sample.time_ms) => {
                    self.search.fates[sample.id] = Fate::Taken;
                }
                _ => separate_request.push(sample),
            }
        }

        self.search.run(main_request, is_failing).await?;
        self.search.run(separate_request, is_failing).await?;
        self.settle_target_infos();
        Ok(())
    }

    /// Records the generated samples that were stored, and gives up the rejected ones that no point needs.
    fn settle_target_infos(&mut self) {
        let Search { client, fates: states, .. } = &mut self.search;
        let is_generated = |sample: &&Sample| self.target_infos.contains(&sample.id);
        let rejected_times_ms = samples(&self.loads)
            .filter(|sample| states[sample.id] != Fate::Taken && !is_generated(sample))
            .map(|sample| sample.time_ms)
            .collect();

        // The points may be in another batch.
        let has_points = self.target_infos.len() < states.len();

        for &Sample { id, series, time_ms, .. } in samples(&self.loads).filter(is_generated) {
            if states[id] == Fate::Taken {
                client.memory.lock().target_infos.entry(series).or_default().add(time_ms);
                continue;
            }

            let is_redundant = match states[id] {
                // The database already has a later sample with the same information.
                Fate::Refused(SampleFault::OutOfOrder) => true,
                Fate::Refused(SampleFault::TooOld) => {
                    has_points && !is_visible_from(&rejected_times_ms, time_ms)
                }
                _ => false,
            };
            if is_redundant {
                states[id] = Fate::Taken;
            }
        }
    }

    /// Marks all remaining samples as rejected if `error` is specific to their tenant. They would otherwise block the
    /// other tenants.
    fn blame_tenant(&mut self, error: WriteError, is_failing: bool) -> Result<(), WriteError> {
        let client = &self.search.client;
        let is_persistent = is_failing || client.is_tenant_refused();
        if !is_persistent || !error.has_status(OF_TENANT) {
            return Err(error);
        }

        let tenant = client.tenant();
        let mut database = client.memory.lock();
        let is_another_tenant_working = database.tenants.iter().any(|(&other_tenant, status)| match status {
            TenantStatus::AcceptedAt(time) => other_tenant != tenant && time.elapsed() < WORKS_FOR,
            TenantStatus::Rejected => false,
        });
        if !is_another_tenant_working {
            return Err(error);
        }

        tracing::debug!("the database accepts other tenants; setting this tenant's samples aside");
        database.tenants.insert(tenant, TenantStatus::Rejected);
        for state in &mut self.search.fates {
            if *state != Fate::Taken {
                *state = Fate::Refused(SampleFault::Tenant);
            }
        }
        self.search.said.insert(SampleFault::Tenant, error.to_string());
        Ok(())
    }

    /// Ends each lease, and reports the samples that were rejected for the first time.
    pub(super) fn finish(&mut self, observer: &dyn Refusals) -> Vec<Event> {
        let Search { client, fates: states, said: response_texts, .. } = &self.search;

        let mut rejected_series = HashMap::default();
        let mut new_rejections = BTreeMap::new();
        for sample in samples(&self.loads) {
            let Fate::Refused(error) = states[sample.id] else { continue };
            rejected_series.insert(sample.series, error);
            if !sample.is_data_point() {
                continue;
            }

            let is_first_rejection = client.memory.lock().counted.insert(sample.fingerprint());
            if is_first_rejection {
                *new_rejections.entry(error).or_default() += 1;
            }
        }

        for (error, sample_count) in new_rejections {
            let response = response_texts.get(&error).map_or("", String::as_str);
            observer.refused(sample_count, error, response);
        }

        let mut events = Vec::with_capacity(self.loads.len());
        for batch in self.loads.drain(..) {
            let mut errors = Vec::with_capacity(batch.samples.len());
            for sample in &batch.samples {
                let error = if !sample.is_data_point() {
                    // Prometheus drops exemplars of unknown series, so they are set aside with their samples.
                    rejected_series.get(&sample.series).copied()
                } else if let Fate::Refused(error) = states[sample.id] {
                    Some(error)
                } else {
                    None
                };
                errors.push(error);
            }
            events.push(end(batch.lease, &errors));
        }
        events
    }

    fn samples_in_state(&self, state: Fate) -> impl Iterator<Item = &Sample> {
        samples(&self.loads).filter(move |sample| self.search.fates[sample.id] == state)
    }
}

/// Records what the database has stored. If the next session resent it, it would be rejected as out of order.
impl Drop for Job {
    fn drop(&mut self) {
        let client = &self.search.client;
        let mut database = client.memory.lock();
        database.taken.extend(self.samples_in_state(Fate::Taken).map(Sample::fingerprint));

        let unconfirmed_samples: Vec<_> = self.samples_in_state(Fate::Unanswered).cloned().collect();
        if !unconfirmed_samples.is_empty() {
            database.unanswered.push((client.sender.clone(), unconfirmed_samples));
        }
    }
}

/// Determines which requests from earlier sessions the database stored although their responses were lost.
pub(super) async fn settle_unanswered(client: &Client) {
    let requests = std::mem::take(&mut client.memory.lock().unanswered);
    for (sender, mut samples) in requests {
        samples.sort_by_key(Sample::order);
        let mut client = client.of(&sender);

        // If the database can be read, the repeated request is looked up, which is exact.
        let is_readable = lookup::look_up(&client, &[&samples[0]], SampleFault::OutOfOrder).await.is_some();
        if is_readable {
            continue;
        }

        let request: Vec<&Sample> = samples.iter().collect();
        let was_stored = client.was_taken(&request).await.unwrap_or(false);
        if was_stored {
            tracing::debug!(
                samples = samples.len(),
                "a request without a response was stored; not resending it"
            );
            client.memory.lock().taken.extend(samples.iter().map(Sample::fingerprint));
        }
    }
}

fn samples(batches: &[Load]) -> impl Iterator<Item = &Sample> {
    batches.iter().flat_map(|batch| &batch.samples)
}

/// Ends a lease. `errors` contains an error for each sample that the database did not store.
fn end(mut lease: Lease, errors: &[Option<SampleFault>]) -> Event {
    let Some(main_error) = errors.iter().flatten().min() else {
        let receipt = Receipt::of(&lease);
        return Event::Confirmed(lease, receipt);
    };

    let total_lines = lease.batch().lines();
    let mut content = Vec::new();
    // This cannot fail, because the batch has been decoded before.
    drop(lease.batch().append_content(&mut content));

    // The content is either a remote write request or lines.
    let is_rejected = |index: usize| errors.get(index).is_some_and(Option::is_some);
    let remainder = match remote_write::select(&content, is_rejected) {
        Ok(request) => request,
        Err(_) => select_lines(&content, is_rejected),
    };
    lease.leave(remainder);

    let accepted_lines = total_lines.saturating_sub(lease.batch().lines());
    Event::PutOff { lease, reason: main_error.reason(), taken_lines: accepted_lines }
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
