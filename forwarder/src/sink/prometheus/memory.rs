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
    /// When the database last accepted samples, by tenant hash. `None` while it is rejecting the tenant.
    pub(super) tenants: HashMap<u64, Option<Instant>>,
    /// Some series in which the database has accepted a sample from this process. In any other series, it may already
    /// have the first batches of a request from a process that was killed.
    pub(super) resumed: HashSet<u64>,
    /// The sender and end time of the last unsuccessful search.
    pub(super) fruitless: Option<(u64, Instant)>,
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
        let known = self.lock();
        (known.window.bytes() / 2).max(REQUEST_BYTES_MIN).min(known.too_large.unwrap_or(usize::MAX) / 2)
    }

    pub(super) fn too_large(&self, bytes: usize) {
        let smallest = &mut self.lock().too_large;
        *smallest = Some(bytes.max(REQUEST_BYTES_MIN).min(smallest.unwrap_or(usize::MAX)));
    }

    /// Completes once the next request may be sent.
    pub(super) async fn turn(&self) {
        let at = {
            let mut known = self.lock();
            let at = known.next_at.filter(|at| *at > Instant::now());
            known.next_at = Some(at.unwrap_or_else(Instant::now) + known.gap);
            at
        };
        if let Some(at) = at {
            sleep_until(at).await;
        }
    }

    /// Backs off after the database throttled a request. `pause` is the delay it requested, if any.
    pub(super) fn slow_down(&self, pause: Option<Duration>) {
        let mut known = self.lock();
        known.gap = (known.gap * 2).clamp(GAP_MIN, GAP_MAX);
        known.next_at = known.next_at.max(Some(Instant::now() + pause.unwrap_or(known.gap)));
    }

    /// Records the outcome of the job whose first batch is `key`.
    pub(super) fn note_job(&self, key: u64, has_answers: bool) {
        let mut known = self.lock();
        if has_answers {
            known.gap = if known.gap > GAP_MIN { known.gap / 2 } else { Duration::ZERO };
            known.failing.remove(&key);
        } else {
            known.failing.entry(key).or_insert_with(Instant::now);
        }
    }

    /// Records that the database does not accept dotted names. This lasts until the node restarts, so that series names
    /// stay stable.
    pub(super) fn use_plain_names(&self) {
        if !std::mem::replace(&mut self.lock().needs_plain_names, true) {
            tracing::info!("the database does not accept dotted names; replacing dots with `_`");
        }
    }
}

impl Known {
    /// Empties the collections that have grown too large. Each job calls this before it adds its entries.
    pub(super) fn make_room(&mut self) {
        if self.tenants.len() + self.failing.len() + self.suspects.len() + self.target_infos.len()
            > ENTRIES_MAX
        {
            (self.tenants, self.failing, self.suspects, self.target_infos) = Default::default();
        }
        for hashes in [&mut self.taken, &mut self.counted, &mut self.resumed] {
            if hashes.len() > ENTRIES_MAX {
                hashes.clear();
            }
        }
    }
}
