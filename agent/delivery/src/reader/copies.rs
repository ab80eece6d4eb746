//! Keeps a consumer's own copies of the metrics that no agent can replay for it.
//!
//! The copies are held batches in the consumer's spool, and are replayed like those of a direct link. A batch is copied
//! before it goes to the database, so the spool has the values of a point in the order in which they were written. Its
//! message is acknowledged once the copy is durable.
//!
//! The copies never hold up the delivery for long. What a full or hung disk does not take is only noted, so that a
//! later replay counts as incomplete.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use forwarder::batch::MAX_BATCH_RAW_BYTES;
use forwarder::{Batch, BatchEncoding, Clock, TimeRange};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use spool::{RawBatch, SpoolHandle, SpoolWriteRequest};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::replay::ReplayManager;
use crate::timeouts::{DISK_TIMEOUT, TYPICAL_COMMIT_DELAY};

/// How long copies wait for more, unless an ACK is waiting for them.
const LINGER: Duration = TYPICAL_COMMIT_DELAY;
/// A group is committed without lingering once it has this many batches.
const FULL_GROUP_BATCHES: usize = 8;
/// Bounds the memory while the disk is slower than the database.
const MAX_GROUP_BATCHES: usize = 256;

/// Collects copies, and commits them in groups. Cheap to clone.
#[derive(Clone)]
pub struct OwnCopies(Arc<SharedCopyState>);

struct SharedCopyState {
    /// The name of the consumer's link.
    link: String,
    replays: ReplayManager,
    clock: Clock,
    next_group: Mutex<CopyGroup>,
    /// When the commit that is in progress started.
    commit_started_at: Mutex<Option<Instant>>,
    copy_added: Notify,
}

/// The copies that share a commit.
#[derive(Default)]
struct CopyGroup {
    /// The content of each batch to write.
    batches: Vec<Vec<u8>>,
    /// Whether more lines may be appended to the last batch.
    ends_with_lines: bool,
    /// Cancelled to end the linger time.
    expedited: CancellationToken,
    /// Cancelled once the commit has succeeded or failed.
    finished: CancellationToken,
}

impl CopyGroup {
    /// Returns false if the group is full, or if `batch` cannot be decoded.
    fn try_add(&mut self, batch: &Batch) -> bool {
        let mut content = Vec::new();
        if self.batches.len() >= MAX_GROUP_BATCHES || batch.append_content(&mut content).is_err() {
            return false;
        }

        let has_lines = batch.encoding != BatchEncoding::Request;
        match self.batches.last_mut() {
            Some(last)
                if has_lines && self.ends_with_lines && last.len() + content.len() <= MAX_BATCH_RAW_BYTES =>
            {
                last.extend(content);
            }
            _ => self.batches.push(content),
        }
        self.ends_with_lines = has_lines;
        true
    }
}

impl OwnCopies {
    /// The copies of the consumer whose link is named `link`.
    pub fn new(link: &str, replays: ReplayManager, clock: Clock) -> Self {
        Self(Arc::new(SharedCopyState {
            link: link.to_owned(),
            replays,
            clock,
            next_group: Mutex::default(),
            commit_started_at: Mutex::default(),
            copy_added: Notify::new(),
        }))
    }

    /// Copies `batch` unless `site` can replay it. The future completes once the copy is durable, or has failed.
    pub(crate) fn keep_if_needed(&self, batch: &Batch, site: Option<&str>) -> Option<BoxFuture<'static, ()>> {
        let SharedCopyState { link, replays, clock, next_group, copy_added, .. } = &*self.0;
        if !replays.needs_own_copy(link, site, clock.now()) {
            return None;
        }

        let mut group = next_group.lock();
        if !group.try_add(batch) {
            replays.on_copy_failed(clock.now());
            return None;
        }

        // A replay must see the newer values of its points at once, or it would overwrite them.
        if group.batches.len() >= FULL_GROUP_BATCHES || replays.has_break_awaiting_replay() {
            group.expedited.cancel();
        }
        copy_added.notify_one();

        let copies = self.clone();
        let expedited = group.expedited.clone();
        let finished = group.finished.clone();
        Some(Box::pin(async move {
            expedited.cancel();

            let started_at = copies.0.commit_started_at.lock().unwrap_or_else(Instant::now);
            if timeout_at(started_at + DISK_TIMEOUT, finished.cancelled())
                .await
                .is_err()
            {
                copies.0.replays.on_copy_failed(copies.0.clock.now());
            }
        }))
    }

    /// Commits the copies to `link_set` of `spool`.
    pub async fn run(&self, spool: &SpoolHandle, link_set: usize) -> Infallible {
        let SharedCopyState {
            replays, clock, next_group, commit_started_at, copy_added, ..
        } = &*self.0;
        loop {
            while next_group.lock().batches.is_empty() {
                copy_added.notified().await;
            }
            let expedited = next_group.lock().expedited.clone();
            timeout(LINGER, expedited.cancelled()).await.ok();

            let group = std::mem::take(&mut *next_group.lock());
            *commit_started_at.lock() = Some(Instant::now());

            let accepted_at = TimeRange::from_instant(clock.now());
            let mut request = SpoolWriteRequest::default();
            for content in group.batches {
                request
                    .delivered_batches
                    .push(RawBatch::from_content(content, accepted_at).seal(link_set));
            }
            if spool.full_queues().are_all_full() || spool.write(request).await.is_err() {
                replays.on_copy_failed(clock.now());
            }

            *commit_started_at.lock() = None;
            group.finished.cancel();
        }
    }
}
