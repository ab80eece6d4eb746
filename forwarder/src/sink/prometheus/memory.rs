//! Keeps the things that one session with a database passes on to the next.

use std::collections::{HashMap, HashSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

use super::receipt::Look;
use super::suspects::Suspects;
use crate::batch::Batch;

/// Beyond so many lines, some belong to batches that never came again.
const LINES_MAX: usize = 1_000_000;
/// The most kinds of receipts. A server with more has something new in each of them.
const LOOKS_MAX: usize = 100;

/// The time between two requests after the database has refused one as too many. It doubles with each such answer, and
/// halves with each answer about samples.
const GAP_MIN: Duration = Duration::from_millis(50);
const GAP_MAX: Duration = Duration::from_secs(1);

/// All sessions of a link share it.
#[derive(Debug, Clone, Default)]
pub struct LinkMemory(Arc<Mutex<Remembered>>);

#[derive(Debug, Default)]
struct Remembered {
    address: Option<SocketAddr>,
    /// The database wants no request before.
    pause_until: Option<Instant>,
    /// The time between two requests.
    gap: Duration,
    samples: Known,
    last_taken: Option<String>,
    /// How the receipts of this database look.
    looks: HashSet<Look>,
    /// Whether the database takes no dotted names.
    needs_plain_names: bool,
    /// When an error ended a session for the first time since the last receipt.
    failed_at: Option<Instant>,
}

/// The things that are known about samples which may come again.
#[derive(Debug, Default)]
pub(super) struct Known {
    pub(super) answered: Answered,
    pub(super) put_off: PutOff,
    pub(super) suspects: Suspects,
}

/// Lines for which the database has answered, although their batches have no receipt. They come again, and need no
/// further request. Each is a hash.
#[derive(Debug, Default)]
pub(super) struct Answered(pub(super) HashSet<u64>);

/// The lines that the database did not take of batches that were put off. Only these need a request once the batch comes
/// again. Batches and lines are hashes.
#[derive(Debug, Default)]
pub(super) struct PutOff {
    batches: HashMap<u64, Arc<HashSet<u64>>>,
    lines: usize,
}

impl LinkMemory {
    pub(super) fn connected_to(&self, address: SocketAddr) {
        self.0.lock().address = Some(address);
    }

    /// The address of the latest connection.
    pub fn address(&self) -> Option<SocketAddr> {
        self.0.lock().address
    }

    pub(super) fn begin_pause(&self, pause: Duration) {
        self.0.lock().pause_until = Some(Instant::now() + pause);
    }

    /// Completes once the database wants requests again.
    pub async fn end_of_pause(&self) {
        let until = self.0.lock().pause_until;
        if let Some(until) = until {
            sleep_until(until).await;
        }
    }

    /// Completes once the next request may leave.
    pub(super) async fn end_of_gap(&self) {
        let gap = self.0.lock().gap;
        if !gap.is_zero() {
            sleep(gap).await;
        }
    }

    /// The database has refused a request as too many.
    pub(super) fn widen_gap(&self) {
        let mut remembered = self.0.lock();
        remembered.gap = (remembered.gap * 2).clamp(GAP_MIN, GAP_MAX);
    }

    /// The database has taken or refused the samples of a request.
    pub(super) fn narrow_gap(&self) {
        let mut remembered = self.0.lock();
        remembered.gap = if remembered.gap > GAP_MIN { remembered.gap / 2 } else { Duration::ZERO };
    }

    /// Takes over the things of the last session: the known samples, and the last line that the database took.
    pub(super) fn take(&self) -> (Known, Option<String>) {
        let mut remembered = self.0.lock();
        (std::mem::take(&mut remembered.samples), remembered.last_taken.take())
    }

    /// Keeps them for the next session.
    pub(super) fn keep(&self, samples: Known, last_taken: Option<String>) {
        let mut remembered = self.0.lock();
        remembered.samples = samples;
        if remembered.samples.answered.0.len() > LINES_MAX {
            remembered.samples.answered = Answered::default();
        }
        remembered.last_taken = last_taken;
    }

    /// Whether a receipt of this database has looked so before.
    pub(super) fn has_seen(&self, look: &Look) -> bool {
        self.0.lock().looks.contains(look)
    }

    pub(super) fn has_seen_receipts(&self) -> bool {
        !self.0.lock().looks.is_empty()
    }

    /// Notes how a receipt of this database looks.
    pub(super) fn saw(&self, look: Look) {
        let mut remembered = self.0.lock();
        if remembered.looks.len() < LOOKS_MAX {
            remembered.looks.insert(look);
        }
    }

    pub(super) fn needs_plain_names(&self) -> bool {
        self.0.lock().needs_plain_names
    }

    /// Notes that the database takes no dotted names. This holds until the node starts again, so that a series keeps its
    /// name.
    pub(super) fn use_plain_names(&self) {
        self.0.lock().needs_plain_names = true;
    }

    /// Whether errors have ended all sessions for so long.
    pub(super) fn has_failed_for(&self, time: Duration) -> bool {
        self.0.lock().failed_at.is_some_and(|since| since.elapsed() >= time)
    }

    pub(super) fn failed(&self) {
        self.0.lock().failed_at.get_or_insert_with(Instant::now);
    }

    pub(super) fn worked(&self) {
        self.0.lock().failed_at = None;
    }
}

pub(super) fn hash(value: &(impl Hash + ?Sized)) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

impl PutOff {
    /// The lines of a part that the database has not taken. `None` if the part was not put off.
    pub(super) fn lines(&self, body: &Bytes) -> Option<Arc<HashSet<u64>>> {
        if self.batches.is_empty() { None } else { self.batches.get(&hash(body)).cloned() }
    }

    /// Notes the lines of a batch that the database has not taken.
    pub(super) fn insert(&mut self, batch: &Batch, lines: HashSet<u64>) {
        self.remove(batch);
        if self.lines + lines.len() > LINES_MAX {
            *self = Self::default();
        }
        self.lines += lines.len();
        let lines = Arc::new(lines);
        self.batches.extend(batch.parts.iter().map(|part| (hash(&part.body), Arc::clone(&lines))));
    }

    /// Forgets a batch, because the database has all of it.
    pub(super) fn remove(&mut self, batch: &Batch) {
        if self.batches.is_empty() {
            return;
        }
        for part in &batch.parts {
            let lines = self.batches.remove(&hash(&part.body));
            self.lines -= lines.and_then(Arc::into_inner).map_or(0, |lines| lines.len());
        }
    }
}
