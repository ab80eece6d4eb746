//! Writes a group of batches from one sender to the database. This takes one request, or more if it is rejected.

use std::collections::BTreeMap;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use tokio::time::Instant;

use super::client::Client;
use super::error::WriteError;
use super::search::{Fate, Search};
use super::target_info::is_visible_from;
use super::waiting::{AHEAD_MAX_MS, Load, Sample};
use super::{Refusals, SampleFault, lookup, profile};
use crate::batch::{Lease, Receipt};
use crate::clock::Clock;
use crate::remote_write::{self, Kind};
use crate::sink::Event;
use crate::window;

/// The target latency: the window covers what the database accepts in this time.
const ALLOWED: Duration = Duration::from_secs(2);
/// If a request fails for this long while the database can be reached, a sample may be the cause.
const FAILING_MAX: Duration = Duration::from_secs(30);
/// The statuses with which a database rejects a tenant. Another tenant counts as working if its samples were accepted
/// within [`WORKS_FOR`].
const OF_TENANT: &[u16] = &[400, 401, 403, 429];
const WORKS_FOR: Duration = Duration::from_secs(600);

pub(super) struct Job {
    pub(super) loads: Vec<Load>,
    search: Search,
    /// The ids of the `target_info` samples that an agent has generated.
    target_infos: HashSet<usize>,
}

impl Job {
    pub(super) fn new(mut loads: Vec<Load>, client: &Client) -> Self {
        let mut known = client.memory.lock();
        let latest_ms = known.ahead_ms.map_or(i64::MAX, |ms| Clock::system().now_ms() + ms + AHEAD_MAX_MS);
        let mut fates = Vec::new();
        for sample in loads.iter_mut().flat_map(|load| &mut load.samples) {
            sample.id = fates.len();
            fates.push(if !known.taken.is_empty() && known.taken.remove(&sample.fingerprint()) {
                Fate::Taken
            } else if sample.time_ms > latest_ms {
                Fate::Refused(SampleFault::InFuture)
            } else {
                Fate::Open
            });
        }
        known.make_room();
        let sender = &loads[0].sender;
        let target_infos =
            samples(&loads).filter(|it| sender.has_target_info_in(&it.entry)).map(|it| it.id).collect();
        Self { search: Search::new(client.of(sender), fates), target_infos, loads }
    }

    /// Sends requests until every sample is accepted or rejected. `in_flight` is the total batch weight in the sink.
    pub(super) async fn run(&mut self, in_flight: usize) -> Result<(), WriteError> {
        let memory = self.search.client.memory.clone();
        let behind_ms = memory.lock().ahead_ms.filter(|ms| *ms < -AHEAD_MAX_MS);
        if let Some(ms) = behind_ms
            && self.search.fates.contains(&Fate::Refused(SampleFault::InFuture))
        {
            return Err(WriteError::Behind(Duration::from_millis(ms.unsigned_abs())));
        }
        profile::poll_log(&mut self.search.client).await?;
        // The key is stable across retries of the batch.
        let key = self.loads[0].samples.first().map_or(0, Sample::fingerprint);
        let is_failing = memory.lock().failing.get(&key).is_some_and(|since| since.elapsed() >= FAILING_MAX);
        let began = Instant::now();
        let result = self.write(is_failing).await;
        let result = result.or_else(|error| self.blame_tenant(error, is_failing));
        memory.note_job(key, result.is_ok());
        let weight = self.loads.iter().map(|load| load.lease.batch().weight()).sum();
        let window = &mut memory.lock().window;
        result.inspect_err(|_| window.overdue(weight))?;
        // Count the weight twice, because the same amount has been queued in the meantime.
        window.answered(window::Answer { bytes: 2 * weight, in_flight, took: began.elapsed() }, ALLOWED);
        Ok(())
    }

    /// Writes the samples. Generated ones must not get the others rejected, so they share a request only if they are known
    /// to be in order.
    async fn write(&mut self, is_failing: bool) -> Result<(), WriteError> {
        let (generated, mut together): (Vec<_>, Vec<_>) =
            samples(&self.loads).partition(|it| self.target_infos.contains(&it.id));
        let mut separate = Vec::new();
        for sample in generated {
            match self.search.client.memory.lock().target_infos.get(&sample.series) {
                Some(stored) if stored.ends_before(sample.time_ms) => together.push(sample),
                Some(stored) if stored.contains(sample.time_ms) => self.search.fates[sample.id] = Fate::Taken,
                _ => separate.push(sample),
            }
        }
        self.search.run(together, is_failing).await?;
        self.search.run(separate, is_failing).await?;
        self.settle_target_infos();
        Ok(())
    }

    /// Records the generated samples that were stored, and gives up the rejected ones that no point needs.
    fn settle_target_infos(&mut self) {
        let Search { client, fates, .. } = &mut self.search;
        let is_generated = |it: &&Sample| self.target_infos.contains(&it.id);
        let rejected = samples(&self.loads).filter(|it| fates[it.id] != Fate::Taken && !is_generated(it));
        let rejected_ms = rejected.map(|it| it.time_ms).collect();
        // The points may be in another batch.
        let has_points = self.target_infos.len() < fates.len();
        for &Sample { id, series, time_ms, .. } in samples(&self.loads).filter(is_generated) {
            match fates[id] {
                Fate::Taken => client.memory.lock().target_infos.entry(series).or_default().add(time_ms),
                // The database already has a later sample with the same information.
                Fate::Refused(SampleFault::OutOfOrder) => fates[id] = Fate::Taken,
                Fate::Refused(SampleFault::TooOld)
                    if has_points && !is_visible_from(&rejected_ms, time_ms) =>
                {
                    fates[id] = Fate::Taken
                }
                _ => {}
            }
        }
    }

    /// Marks all remaining samples as rejected if `error` is specific to their tenant. They would otherwise block the
    /// other tenants.
    fn blame_tenant(&mut self, error: WriteError, is_failing: bool) -> Result<(), WriteError> {
        let Search { client, fates, said, .. } = &mut self.search;
        let tenant = client.tenant();
        let is_lasting = is_failing || client.is_tenant_refused();
        let works = |(other, at): (&u64, &Option<Instant>)| {
            *other != tenant && at.is_some_and(|at| at.elapsed() < WORKS_FOR)
        };
        let tenants = &mut client.memory.lock().tenants;
        if !(is_lasting && error.has_status(OF_TENANT) && tenants.iter().any(works)) {
            return Err(error);
        }
        tenants.insert(tenant, None);
        for fate in fates.iter_mut().filter(|fate| **fate != Fate::Taken) {
            *fate = Fate::Refused(SampleFault::Tenant);
        }
        said.insert(SampleFault::Tenant, error.to_string());
        Ok(())
    }

    /// Ends each lease, and reports the samples that were rejected for the first time.
    pub(super) fn finish(&mut self, refusals: &dyn Refusals) -> Vec<Event> {
        let Search { client, fates, said, .. } = &mut self.search;
        let mut refused_series = HashMap::default();
        let mut new = BTreeMap::new();
        for sample in samples(&self.loads) {
            let Fate::Refused(fault) = fates[sample.id] else { continue };
            refused_series.insert(sample.series, fault);
            if sample.kind != Kind::Note && client.memory.lock().counted.insert(sample.fingerprint()) {
                *new.entry(fault).or_default() += 1;
            }
        }
        for (fault, samples) in new {
            refusals.refused(samples, fault, said.get(&fault).map_or("", String::as_str));
        }
        let fault = |sample: &Sample| match fates[sample.id] {
            // Prometheus drops exemplars of unknown series, so they are set aside with their samples.
            _ if sample.kind == Kind::Note => refused_series.get(&sample.series).copied(),
            Fate::Refused(fault) => Some(fault),
            _ => None,
        };
        let end = |load: Load| end(load.lease, &Vec::from_iter(load.samples.iter().map(fault)));
        self.loads.drain(..).map(end).collect()
    }
}

/// Records what the database has stored. If the next session resent it, it would be rejected as out of order.
impl Drop for Job {
    fn drop(&mut self) {
        let Search { client, fates, .. } = &self.search;
        let with = |fate| samples(&self.loads).filter(move |it| fates[it.id] == fate);
        let mut known = client.memory.lock();
        known.taken.extend(with(Fate::Taken).map(Sample::fingerprint));
        let unanswered = Vec::from_iter(with(Fate::Unanswered).cloned());
        if !unanswered.is_empty() {
            known.unanswered.push((client.sender.clone(), unanswered));
        }
    }
}

/// Determines which requests from earlier sessions the database stored although their responses were lost.
pub(super) async fn settle_unanswered(client: &Client) {
    let unanswered = std::mem::take(&mut client.memory.lock().unanswered);
    for (sender, mut samples) in unanswered {
        samples.sort_by_key(Sample::order);
        // If the database can be read, the repeated request is looked up, which is exact.
        let mut client = client.of(&sender);
        let is_readable = lookup::look_up(&client, &[&samples[0]], SampleFault::OutOfOrder).await.is_some();
        if !is_readable && client.was_taken(&Vec::from_iter(&samples)).await.unwrap_or(false) {
            client.memory.lock().taken.extend(samples.iter().map(Sample::fingerprint));
        }
    }
}

fn samples(loads: &[Load]) -> impl Iterator<Item = &Sample> {
    loads.iter().flat_map(|load| &load.samples)
}

/// Ends a lease. `faults` contains an error for each sample that the database did not store.
fn end(mut lease: Lease, faults: &[Option<SampleFault>]) -> Event {
    let Some(fault) = faults.iter().flatten().min() else {
        let receipt = Receipt::of(&lease);
        return Event::Confirmed(lease, receipt);
    };
    let lines = lease.batch().lines();
    let mut content = Vec::new();
    // This cannot fail, because the batch has been decoded before.
    drop(lease.batch().append_content(&mut content));
    let is_left = |place: usize| faults.get(place).is_some_and(Option::is_some);
    let rest = remote_write::select(&content, is_left).unwrap_or_else(|_| {
        let lines = content.split_inclusive(|&byte| byte == b'\n').enumerate();
        lines.filter(|(place, _)| is_left(*place)).flat_map(|(_, line)| line).copied().collect()
    });
    lease.leave(rest);
    let taken_lines = lines.saturating_sub(lease.batch().lines());
    Event::PutOff { lease, reason: fault.reason(), taken_lines }
}
