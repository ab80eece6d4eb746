//! Reports to senders which queues are full. Senders identify a queue by name, because a reload may change its index.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::Spool;

/// An alias for the topology's first queue, which receives metrics that do not specify a queue.
pub const DEFAULT_QUEUE: &str = "";

/// Why a queue accepts no metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SpoolFullCause {
    /// The write-ahead log cannot shrink.
    #[error("another process, such as a backup, holds a read transaction on it")]
    Reader,
    /// The disk is full, over quota or out of inodes.
    #[error("its disk has no free space")]
    Disk,
    /// The spool or the queue is at its limit.
    #[error("the backlog has reached `max_size`")]
    Limit,
}

impl SpoolFullCause {
    fn from_spool(spool: &Spool) -> Self {
        if spool.store.space.is_disk_full() {
            Self::Disk
        } else if spool.store.space.is_full() && spool.store.space.budget.is_wal_oversized() {
            Self::Reader
        } else {
            Self::Limit
        }
    }
}

/// A spool's queues, and whether each is full. A queue is full if it or the spool is at its limit, or if the disk is
/// full. Cheap to clone.
#[derive(Debug, Clone)]
pub struct FullQueues {
    names: Arc<[String]>,
    is_full: Arc<[bool]>,
    cause: SpoolFullCause,
    /// When the state last changed while a queue was full.
    last_full_at: Option<Instant>,
}

impl FullQueues {
    pub(super) fn from_spool(spool: &Spool) -> Self {
        let names = spool
            .store
            .config
            .queues
            .iter()
            .map(|queue| queue.name.clone())
            .collect();
        Self {
            names,
            is_full: spool.store.full_queues(),
            cause: SpoolFullCause::from_spool(spool),
            last_full_at: None,
        }
    }

    /// Updates the state from `spool`. Returns whether it changed.
    pub(super) fn update(&mut self, spool: &Spool) -> bool {
        let names = spool.store.config.queues.iter().map(|queue| &queue.name);
        let has_changed = self.is_full != spool.store.full_queues()
            || self.cause != SpoolFullCause::from_spool(spool)
            || !self.names.iter().eq(names);
        if has_changed {
            let last_full_at = if self.is_full.contains(&true) {
                Some(Instant::now())
            } else {
                self.last_full_at
            };
            *self = Self { last_full_at, ..Self::from_spool(spool) };
        }
        has_changed
    }

    /// Whether the lines that arrive now may have been waiting for free space.
    pub fn was_recently_full(&self) -> bool {
        const TIME_TO_READ_WAITING_LINES: Duration = Duration::from_secs(10);
        self.last_full_at
            .is_some_and(|time| time.elapsed() < TIME_TO_READ_WAITING_LINES)
    }

    /// The current index of a queue. `None` if the spool has no such queue.
    pub fn queue_index(&self, queue: &str) -> Option<usize> {
        if queue == DEFAULT_QUEUE {
            return Some(0);
        }
        self.names.iter().position(|name| name == queue)
    }

    /// Whether `queue` is full.
    pub fn is_queue_full(&self, queue: &str) -> bool {
        self.queue_index(queue).is_some_and(|index| self.is_full[index])
    }

    /// Whether each of `queues` is full.
    pub fn full_flags_for(self, queues: &[String]) -> Arc<[bool]> {
        if *self.names == *queues {
            self.is_full
        } else {
            queues.iter().map(|queue| self.is_queue_full(queue)).collect()
        }
    }

    /// Why the full queues are full.
    pub fn cause(&self) -> SpoolFullCause {
        self.cause
    }

    /// Whether every queue is full.
    pub fn are_all_full(&self) -> bool {
        !self.is_full.contains(&false)
    }

    pub(super) fn is_any_full(&self) -> bool {
        self.is_full.contains(&true)
    }
}
