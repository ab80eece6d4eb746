//! The state that a link keeps about its database across sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use super::SampleRejectionReason;
use super::future_samples::FutureSamplePolicy;
use super::scheduler::OutgoingSample;
use super::success::KnownSuccessResponses;
use super::target_info::TargetInfoQueryablePeriod;
use crate::connect::PathMeter;
use crate::remote_write::RemoteWriteSenderInfo;
use crate::window::FlowControlWindow;

/// A collection is cleared when it exceeds this size. That only causes extra requests or double-counted rejections.
const MAX_CACHE_ENTRIES: usize = 1 << 19;
/// The batch weight allowed per request even if the window is smaller.
const MIN_REQUEST_BYTES: usize = 256 * 1024;
/// The interval between requests once the database is rate limiting. It doubles with each throttled request and halves
/// with each success.
const MIN_THROTTLE_INTERVAL: Duration = Duration::from_millis(50);
const MAX_THROTTLE_INTERVAL: Duration = Duration::from_secs(1);

/// Database state shared by all sessions of a link.
#[derive(Debug, Clone, Default)]
pub struct SharedRemoteDatabaseState(Arc<Mutex<LearnedDatabaseProfile>>);

#[derive(Debug, Default)]
pub(super) struct LearnedDatabaseProfile {
    pub(super) address: Option<SocketAddr>,
    pub(super) path_meter: PathMeter,
    /// Whether the database has identified itself as Prometheus, or as a server that reports its version likewise.
    pub(super) is_prometheus: bool,
    /// How far the database's clock is ahead of ours, if it reports its time.
    pub(super) clock_skew_ms: Option<i64>,
    pub(super) future_samples: FutureSamplePolicy,
    pub(super) signatures: KnownSuccessResponses,
    pub(super) supports_version_2: bool,
    pub(super) needs_plain_names: bool,
    /// Whether the database has stored the valid samples of a rejected version 1 request.
    pub(super) has_partial_writes: bool,
    /// When to poll the WAL status next. `None` if the database is not Prometheus.
    pub(super) next_wal_poll_at: Option<Instant>,
    /// From when samples may be looked up. `None` if the database has no Prometheus query API.
    pub(super) next_lookup_allowed_at: Option<Instant>,
    /// The stored part of each `target_info` series that an agent generates.
    pub(super) target_infos: HashMap<u64, TargetInfoQueryablePeriod>,
    pub(super) window: FlowControlWindow,
    /// The size of the smallest request that was too large.
    min_oversized_bytes: Option<usize>,
    /// When the next request may be sent, and the interval between requests.
    next_request_at: Option<Instant>,
    request_interval: Duration,
    /// Keyed by tenant hash.
    pub(super) tenants: HashMap<u64, TenantWriteStatus>,
    /// Some series in which the database has accepted a sample from this process. In any other series, it may already
    /// have the first batches of a request from a process that was killed.
    pub(super) resumed_series: HashSet<u64>,
    pub(super) last_failed_search: Option<FailedSampleSearch>,
    /// When each failing job first failed, keyed by its first batch.
    pub(super) first_failure_by_job: HashMap<u64, Instant>,
    /// Series that the database rejected in isolation, with their errors.
    pub(super) suspect_series: HashMap<u64, SampleRejectionReason>,
    /// Fingerprints of stored samples whose batches will be retried.
    pub(super) stored_samples: HashSet<u64>,
    /// Requests whose responses were lost.
    pub(super) unconfirmed_requests: Vec<(RemoteWriteSenderInfo, Vec<OutgoingSample>)>,
    /// Fingerprints of samples whose rejection has already been counted.
    pub(super) counted_rejections: HashSet<u64>,
}

/// How the database last responded to a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TenantWriteStatus {
    /// It last accepted samples at this time.
    AcceptedAt(Instant),
    /// It rejects this tenant but accepts others.
    Rejected,
}

/// A search for rejected samples that gave up after too many splits without a success.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedSampleSearch {
    pub(super) sender_id: u64,
    pub(super) ended_at: Instant,
}

impl SharedRemoteDatabaseState {
    /// Creates the state of a link whose connections report to `path_meter`.
    pub fn new(path_meter: PathMeter) -> Self {
        Self(Arc::new(Mutex::new(LearnedDatabaseProfile { path_meter, ..LearnedDatabaseProfile::default() })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, LearnedDatabaseProfile> {
        self.0.lock()
    }

    /// The address of the latest connection.
    pub fn address(&self) -> Option<SocketAddr> {
        self.lock().address
    }

    /// The maximum batch weight per request. The other half of the window buffers the next request.
    pub(super) fn max_request_bytes(&self) -> usize {
        let state = self.lock();
        let half_window = state.window.bytes() / 2;
        let max_bytes = half_window.max(MIN_REQUEST_BYTES);

        match state.min_oversized_bytes {
            Some(rejected_bytes) => max_bytes.min(rejected_bytes / 2),
            None => max_bytes,
        }
    }

    /// Records that a request of this size was rejected as too large.
    pub(super) fn on_request_too_large(&self, bytes: usize) {
        let bytes = bytes.max(MIN_REQUEST_BYTES);

        let mut state = self.lock();
        if state.min_oversized_bytes.is_none_or(|min_bytes| bytes < min_bytes) {
            state.min_oversized_bytes = Some(bytes);
        }
    }

    /// Completes once the next request may be sent.
    pub(super) async fn acquire_send_slot(&self) {
        let send_at = self.lock().reserve_send_time(Instant::now());
        if send_at > Instant::now() {
            sleep_until(send_at).await;
        }
    }

    /// Backs off after the database throttled a request. `retry_after` is the delay it requested, if any.
    pub(super) fn on_throttled(&self, retry_after: Option<Duration>) {
        let mut state = self.lock();
        state.request_interval =
            (state.request_interval * 2).clamp(MIN_THROTTLE_INTERVAL, MAX_THROTTLE_INTERVAL);

        let resume_at = Instant::now() + retry_after.unwrap_or(state.request_interval);
        if state
            .next_request_at
            .is_none_or(|scheduled_at| scheduled_at < resume_at)
        {
            state.next_request_at = Some(resume_at);
        }
    }

    /// Records the outcome of the job whose first batch is `key`. A job is complete if each of its samples was either
    /// accepted or rejected.
    pub(super) fn adapt_to_job_outcome(&self, key: u64, is_complete: bool) {
        let mut state = self.lock();
        if is_complete {
            state.request_interval = if state.request_interval > MIN_THROTTLE_INTERVAL {
                state.request_interval / 2
            } else {
                Duration::ZERO
            };
            state.first_failure_by_job.remove(&key);
        } else {
            state.first_failure_by_job.entry(key).or_insert_with(Instant::now);
        }
    }

    /// Records that the database does not accept dotted names. This lasts until the node restarts, so that series names
    /// stay stable.
    pub(super) fn switch_to_plain_names(&self) {
        let was_enabled = std::mem::replace(&mut self.lock().needs_plain_names, true);
        if !was_enabled {
            tracing::info!("the database does not accept dotted names; replacing dots with `_`");
        }
    }
}

impl LearnedDatabaseProfile {
    /// Returns when a request may be sent, and schedules the next one after it.
    fn reserve_send_time(&mut self, now: Instant) -> Instant {
        let send_at = match self.next_request_at {
            Some(scheduled_at) => scheduled_at.max(now),
            None => now,
        };
        self.next_request_at = Some(send_at + self.request_interval);
        send_at
    }

    /// Returns whether an earlier job has stored `sample`, and removes that record.
    pub(super) fn take_already_stored_flag(&mut self, sample: &OutgoingSample) -> bool {
        // Avoid computing the fingerprint in the common case.
        if self.stored_samples.is_empty() {
            return false;
        }

        self.stored_samples.remove(&sample.fingerprint())
    }

    /// Empties the collections that have grown too large. Each job calls this before it adds its entries.
    pub(super) fn clear_oversized_caches(&mut self) {
        let map_entries = self.tenants.len()
            + self.first_failure_by_job.len()
            + self.suspect_series.len()
            + self.target_infos.len();
        if map_entries > MAX_CACHE_ENTRIES {
            self.tenants = HashMap::default();
            self.first_failure_by_job = HashMap::default();
            self.suspect_series = HashMap::default();
            self.target_infos = HashMap::default();
        }

        for hashes in [&mut self.stored_samples, &mut self.counted_rejections, &mut self.resumed_series] {
            if hashes.len() > MAX_CACHE_ENTRIES {
                hashes.clear();
            }
        }
    }
}
