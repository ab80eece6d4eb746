//! Combines consecutive batches into one SEND, because brokers have a per-message cost and larger columnar messages
//! compress better. Does no I/O.
//!
//! A SEND lingers for more batches only if no producer has waited for its metrics, or if the rest of a backlog follows.

use std::time::Duration;

use tokio::time::Instant;
use topology::model::LinkEncoding;

use crate::batch::{Batch, Lease, MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES};

/// The linger time for fresh metrics. It collects four flush intervals of the spool, or a second's worth of metrics.
const FRESH_LINGER: Duration = Duration::from_millis(900);
/// The linger time for a paced backlog. At the lowest default pace, it nearly fills a columnar message.
const BACKLOG_LINGER: Duration = Duration::from_secs(5);
/// Batches that arrive within this time come as fast as the link takes them.
const BURST_DURATION: Duration = Duration::from_millis(100);

/// A SEND to which more batches may be added.
pub(super) struct CoalescingSend {
    /// Contains the parts of all `leases`.
    pub(super) batch: Batch,
    pub(super) leases: Vec<Lease>,
    pub(super) encoding: LinkEncoding,
    /// When to send it, unless it is full earlier.
    pub(super) flush_at: Instant,
    /// When it was started, or when the link last allowed more batches after a pause.
    pub(super) burst_started_at: Instant,
    started_at: Instant,
    max_raw_bytes: usize,
    /// The lower limit for a burst, which the readers should share. One reader can keep up with a slower stream.
    max_burst_bytes: usize,
}

impl CoalescingSend {
    /// Starts a SEND that has at most the size of a full batch.
    pub(super) fn new(lease: Lease, encoding: LinkEncoding) -> Self {
        let now = Instant::now();
        Self {
            batch: lease.batch().clone(),
            flush_at: now + linger_after(&lease),
            leases: vec![lease],
            encoding,
            burst_started_at: now,
            started_at: now,
            max_raw_bytes: MAX_BATCH_RAW_BYTES,
            max_burst_bytes: MAX_BATCH_RAW_BYTES,
        }
    }

    /// Starts a columnar SEND of up to `max_raw_bytes`, or `max_burst_bytes` in a burst, within the limits of the format.
    pub(super) fn columnar(lease: Lease, max_raw_bytes: usize, max_burst_bytes: usize) -> Self {
        let max_raw_bytes = max_raw_bytes.clamp(MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES);
        Self {
            max_raw_bytes,
            max_burst_bytes: max_burst_bytes.clamp(MAX_BATCH_RAW_BYTES, max_raw_bytes),
            ..Self::new(lease, LinkEncoding::Columnar)
        }
    }

    /// Adds `lease`, or returns it if it does not fit.
    pub(super) fn add(&mut self, lease: Lease) -> Option<Lease> {
        let is_merged = if self.encoding != LinkEncoding::Columnar {
            self.batch.try_merge(lease.batch())
        } else if self.burst_started_at.elapsed() < BURST_DURATION {
            self.batch.try_merge_up_to(lease.batch(), self.max_burst_bytes)
        } else {
            self.batch.try_merge_up_to(lease.batch(), self.max_raw_bytes)
        };
        if !is_merged {
            return Some(lease);
        }

        self.flush_at = self.started_at + linger_after(&lease);
        self.leases.push(lease);
        None
    }

    /// Splits a SEND of several leases into two. Each half keeps the time range of the whole.
    pub(super) fn split_in_half(mut self) -> [Self; 2] {
        let leases = self.leases.split_off(self.leases.len() / 2);
        let kept_parts = self.leases.iter().map(|lease| lease.batch().parts.len()).sum();
        let parts = self.batch.parts.split_off(kept_parts);

        let batch = Batch { parts, ..self.batch.clone() };
        let second_half = Self { batch, leases, ..self };
        [self, second_half]
    }

    pub(super) fn may_linger(&self) -> bool {
        self.flush_at > self.started_at
    }

    /// Whether it is more than half full, and another full batch would not fit.
    pub(super) fn is_full(&self) -> bool {
        let max_bytes = if self.may_linger() {
            self.max_raw_bytes
        } else {
            self.max_burst_bytes
        };

        let raw_bytes = self.batch.raw_bytes();
        raw_bytes > max_bytes / 2 && raw_bytes + MAX_BATCH_RAW_BYTES > max_bytes
    }
}

/// How long a SEND may wait if `lease` is its latest batch.
fn linger_after(lease: &Lease) -> Duration {
    let is_unawaited = lease
        .batch()
        .origin
        .as_ref()
        .is_some_and(|origin| origin.is_unawaited);
    if lease.has_backlog_behind {
        BACKLOG_LINGER
    } else if is_unawaited {
        FRESH_LINGER
    } else {
        Duration::ZERO
    }
}
