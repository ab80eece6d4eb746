//! The state that a link keeps about its database across sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use super::SampleFault;
use super::success::Successes;
use super::target_info::Coverage;
use super::waiting::Sample;
use crate::remote_write::Sender;
use crate::window::Window;

/// A collection is cleared when it exceeds this size. That only causes extra requests or double-counted rejections.
const ENTRIES_MAX: usize = 1 << 19;
/// The batch weight allowed per request even if the window is smaller.
const REQUEST_BYTES_MIN: usize = 256 * 1024;
/// The interval between requests once the database is rate limiting. It doubles with each throttled request and halves
/// with each success.
const GAP_MIN: Duration = Duration::from_millis(50);
const GAP_MAX: Duration = Duration::from_secs(1);

/// Database state shared by all sessions of a link.
#[derive(Debug, Clone, Default)]
pub struct LinkMemory(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) address: Option<SocketAddr>,
    /// How far the database's clock is ahead of ours, if it reports its time.
    pub(super) ahead_ms: Option<i64>,
    pub(super) successes: Successes,
    pub(super) takes_version_2: bool,
    pub(super) needs_plain_names: bool,
    /// Whether the database has stored the valid samples of a rejected version 1 request.
    pub(super) keeps_good: bool,
    /// When to poll the WAL status next. `None` if the database is not Prometheus.
    pub(super) poll_log_at: Option<Instant>,
    /// From when samples may be looked up. `None` if the database has no Prometheus query API.
    pub(super) readable_at: Option<Instant>,
    /// The stored part of each `target_info` series that an agent generates.
    pub(super) target_infos: HashMap<u64, Coverage>,
    pub(super) window: Window,
    /// The size of the smallest request that was too large.
    too_large: Option<usize>,
    /// When the next request may be sent, and the interval between requests.
    next_at: Option<Instant>,
    gap: Duration,
    /// Keyed by tenant hash.
    pub(super) tenants: HashMap<u64, TenantStatus>,
    /// Some series in which the database has accepted a sample from this process. In any other series, it may already
    /// have the first batches of a request from a process that was killed.
    pub(super) resumed: HashSet<u64>,
    pub(super) fruitless: Option<FailedSearch>,
    /// When each failing job first failed, keyed by its first batch.
    pub(super) failing: HashMap<u64, Instant>,
    /// Series that the database rejected in isolation, with their errors.
    pub(super) suspects: HashMap<u64, SampleFault>,
    /// Fingerprints of stored samples whose batches will be retried.
    pub(super) taken: HashSet<u64>,
    /// Requests whose responses were lost.
    pub(super) unanswered: Vec<(Sender, Vec<Sample>)>,
    /// Fingerprints of samples whose rejection has already been counted.
    pub(super) counted: HashSet<u64>,
}

/// How the database last responded to a tenant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TenantStatus {
    /// It last accepted samples at this time.
    AcceptedAt(Instant),
    /// It rejects this tenant but accepts others.
    Rejected,
}

/// A search for rejected samples that gave up after too many splits without a success.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedSearch {
    pub(super) sender_id: u64,
    pub(super) ended_at: Instant,
}

impl LinkMemory {
    pub(super) fn lock(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }

    /// The address of the latest connection.
    pub fn address(&self) -> Option<SocketAddr> {
        self.lock().address
    }

    /// The maximum batch weight per request. The other half of the window buffers the next request.
    pub(super) fn request_bytes(&self) -> usize {
        let state = self.lock();
        let half_window = state.window.bytes() / 2;
        let max_bytes = half_window.max(REQUEST_BYTES_MIN);

        match state.too_large {
            Some(rejected_bytes) => max_bytes.min(rejected_bytes / 2),
            None => max_bytes,
        }
    }

    /// Records that a request of this size was rejected as too large.
    pub(super) fn too_large(&self, bytes: usize) {
        let bytes = bytes.max(REQUEST_BYTES_MIN);

        let mut state = self.lock();
        if state.too_large.is_none_or(|min_bytes| bytes < min_bytes) {
            state.too_large = Some(bytes);
        }
    }

    /// Completes once the next request may be sent.
    pub(super) async fn turn(&self) {
        let send_at = self.lock().reserve_send_time(Instant::now());
        if send_at > Instant::now() {
            sleep_until(send_at).await;
        }
    }

    /// Backs off after the database throttled a request. `retry_after` is the delay it requested, if any.
    pub(super) fn slow_down(&self, retry_after: Option<Duration>) {
        let mut state = self.lock();
        state.gap = (state.gap * 2).clamp(GAP_MIN, GAP_MAX);

        let resume_at = Instant::now() + retry_after.unwrap_or(state.gap);
        if state.next_at.is_none_or(|scheduled_at| scheduled_at < resume_at) {
            state.next_at = Some(resume_at);
        }
    }

    /// Records the outcome of the job whose first batch is `key`. A job is complete if each of its samples was either
    /// accepted or rejected.
    pub(super) fn note_job(&self, key: u64, is_complete: bool) {
        let mut state = self.lock();
        if is_complete {
            state.gap = if state.gap > GAP_MIN { state.gap / 2 } else { Duration::ZERO };
            state.failing.remove(&key);
        } else {
            state.failing.entry(key).or_insert_with(Instant::now);
        }
    }

    /// Records that the database does not accept dotted names. This lasts until the node restarts, so that series names
    /// stay stable.
    pub(super) fn use_plain_names(&self) {
        let was_enabled = std::mem::replace(&mut self.lock().needs_plain_names, true);
        if !was_enabled {
            tracing::info!("the database does not accept dotted names; replacing dots with `_`");
        }
    }
}

impl Known {
    /// Returns when a request may be sent, and schedules the next one after it.
    fn reserve_send_time(&mut self, now: Instant) -> Instant {
        let send_at = match self.next_at {
            Some(scheduled_at) => scheduled_at.max(now),
            None => now,
        };
        self.next_at = Some(send_at + self.gap);
        send_at
    }

    /// Returns whether an earlier job has stored `sample`, and removes that record.
    pub(super) fn take_stored_sample(&mut self, sample: &Sample) -> bool {
        // Avoid computing the fingerprint in the common case.
        if self.taken.is_empty() {
            return false;
        }

        self.taken.remove(&sample.fingerprint())
    }

    /// Empties the collections that have grown too large. Each job calls this before it adds its entries.
    pub(super) fn make_room(&mut self) {
        let map_entries =
            self.tenants.len() + self.failing.len() + self.suspects.len() + self.target_infos.len();
        if map_entries > ENTRIES_MAX {
            self.tenants = HashMap::default();
            self.failing = HashMap::default();
            self.suspects = HashMap::default();
            self.target_infos = HashMap::default();
        }

        for hashes in [&mut self.taken, &mut self.counted, &mut self.resumed] {
            if hashes.len() > ENTRIES_MAX {
                hashes.clear();
            }
        }
    }
}
