//! Everything that a link has learned about its database. It outlives the sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::{HashMap, HashSet};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep_until};

use super::SampleFault;
use super::success::Successes;
use super::waiting::Sample;
use crate::remote_write::Sender;
use crate::window::Window;

/// A collection with more entries than this is emptied. That costs only requests, or counts a refusal twice.
const ENTRIES_MAX: usize = 1 << 19;
/// A request may have batches of this weight even if the window is smaller.
const REQUEST_BYTES_MIN: usize = 256 * 1024;
/// The time between two requests after the database has refused one as too many. It doubles with each such answer, and
/// halves with each success.
const GAP_MIN: Duration = Duration::from_millis(50);
const GAP_MAX: Duration = Duration::from_secs(1);

/// All sessions of a link share it.
#[derive(Debug, Clone, Default)]
pub struct LinkMemory(Arc<Mutex<Known>>);

#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) address: Option<SocketAddr>,
    /// How far the clock of the database is ahead of ours, if it tells its time.
    pub(super) ahead_ms: Option<i64>,
    pub(super) successes: Successes,
    pub(super) takes_version_2: bool,
    pub(super) needs_plain_names: bool,
    /// Whether it has kept the good samples of a refused request of version 1.
    pub(super) keeps_good: bool,
    /// When the state of the log is polled next. `None` if the database is no Prometheus.
    pub(super) poll_log_at: Option<Instant>,
    pub(super) window: Window,
    /// The size of the smallest request that was too large.
    too_large: Option<usize>,
    /// When the next request may leave, and the time until the one after it.
    next_at: Option<Instant>,
    gap: Duration,
    /// By the hash of a tenant: when the database last took samples of it. `None` while it refuses the tenant.
    pub(super) tenants: HashMap<u64, Option<Instant>>,
    /// The sender of the last search that was fruitless, and when that ended.
    pub(super) fruitless: Option<(u64, Instant)>,
    /// Since when the job that begins with a batch fails.
    pub(super) failing: HashMap<u64, Instant>,
    /// Series that the database has refused alone, with their faults.
    pub(super) suspects: HashMap<u64, SampleFault>,
    /// The fingerprints of samples that the database has, although their batches come again.
    pub(super) taken: HashSet<u64>,
    /// Requests without an answer.
    pub(super) unanswered: Vec<(Sender, Vec<Sample>)>,
    /// The fingerprints of samples whose refusal is counted.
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

    /// The weight of the batches that one request may have. The next request gathers in the other half of the window.
    pub(super) fn request_bytes(&self) -> usize {
        let known = self.lock();
        (known.window.bytes() / 2).max(REQUEST_BYTES_MIN).min(known.too_large.unwrap_or(usize::MAX) / 2)
    }

    pub(super) fn too_large(&self, bytes: usize) {
        let smallest = &mut self.lock().too_large;
        *smallest = Some(bytes.max(REQUEST_BYTES_MIN).min(smallest.unwrap_or(usize::MAX)));
    }

    /// Completes once the next request may leave.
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

    /// The database has refused a request as too many, and may have asked for a `pause`.
    pub(super) fn slow_down(&self, pause: Option<Duration>) {
        let mut known = self.lock();
        known.gap = (known.gap * 2).clamp(GAP_MIN, GAP_MAX);
        known.next_at = known.next_at.max(Some(Instant::now() + pause.unwrap_or(known.gap)));
    }

    /// Notes how a job has ended that begins with the batch `key`.
    pub(super) fn note_job(&self, key: u64, has_answers: bool) {
        let mut known = self.lock();
        if has_answers {
            known.gap = if known.gap > GAP_MIN { known.gap / 2 } else { Duration::ZERO };
            known.failing.remove(&key);
        } else {
            known.failing.entry(key).or_insert_with(Instant::now);
        }
    }

    /// Notes that the database takes no dotted names. This holds until the node starts again, so that a series keeps its
    /// name.
    pub(super) fn use_plain_names(&self) {
        if !std::mem::replace(&mut self.lock().needs_plain_names, true) {
            tracing::info!("the database takes no dotted names, so it gets `_` in place of dots");
        }
    }
}

impl Known {
    /// Empties the collections that have grown too large. Each job calls this before it adds its entries.
    pub(super) fn make_room(&mut self) {
        if self.tenants.len() + self.failing.len() + self.suspects.len() > ENTRIES_MAX {
            (self.tenants, self.failing, self.suspects) = Default::default();
        }
        for fingerprints in [&mut self.taken, &mut self.counted] {
            if fingerprints.len() > ENTRIES_MAX {
                fingerprints.clear();
            }
        }
    }
}
