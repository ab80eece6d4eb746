//! Drives a spool directly from the benchmark thread, in place of the spool thread.

use std::sync::Arc;

use forwarder::Clock;
use metrics::NodeMetrics;
use spool::{
    DeliveryOutcome, LateDataPolicy, LeasedBatch, LinkIndex, LinkSet, RawBatch, SealedBatch, Spool,
    SpoolConfig, SpoolHandle, SpoolLinkConfig, SpoolQueueConfig, SpoolThread,
};
use tempfile::TempDir;
use topology::model::OverflowPolicy;

use crate::lines::{self, BATCH_LINES, QUEUE};

/// The number of batches that one transaction appends or confirms.
pub(crate) const BATCHES_PER_TRANSACTION: usize = 32;
/// How many bytes a link reads at a time.
const READ_AHEAD_BYTES: usize = 512 * 1024;

/// A spool with one link, and batches for it.
pub(crate) struct SpoolFixture {
    spool: Spool,
    sealed: Vec<SealedBatch>,
    _dir: TempDir,
}

impl SpoolFixture {
    /// Creates an empty store, warmed up with as many batches as the benchmark will use.
    pub(crate) fn warmed_up() -> Self {
        let sealed = (0..BATCHES_PER_TRANSACTION).map(|_| full_batch().seal(0)).collect();
        let (spool, dir) = open_spool();
        let mut store = Self { spool, sealed, _dir: dir };

        store.commit_uncached();
        let leased = store.lease_all();
        store.confirm(&leased);
        store
    }

    /// Commits all batches and returns their number of lines.
    pub(crate) fn commit(&mut self) -> usize {
        let sealed = &self.sealed;
        let result = self
            .spool
            .transact(|transaction| sealed.iter().try_for_each(|sealed| transaction.append(sealed)));
        result.expect("the commit");
        sealed.len() * BATCH_LINES
    }

    /// Commits all batches, which stay in memory.
    pub(crate) fn commit_cached(&mut self) {
        self.commit();
    }

    /// Commits all batches and removes them from memory, so that a lease reads them from the file.
    pub(crate) fn commit_uncached(&mut self) {
        self.commit();
        self.spool.clear_batch_cache();
    }

    /// Leases all queued batches.
    pub(crate) fn lease_all(&mut self) -> Vec<LeasedBatch> {
        let mut batches = Vec::new();
        loop {
            let next_batches = self
                .spool
                .lease(LinkIndex::FIRST, forwarder::Lane::Backlog, READ_AHEAD_BYTES)
                .expect("what was committed");
            if next_batches.is_empty() {
                return batches;
            }
            batches.extend(next_batches);
        }
    }

    /// Confirms these leases in one transaction.
    pub(crate) fn confirm(&mut self, leased: &[LeasedBatch]) {
        let rows = || leased.iter().map(|leased| leased.first..=leased.last);
        let result = self.spool.transact(|transaction| {
            rows().try_for_each(|rows| {
                transaction.apply_outcome(LinkIndex::FIRST, rows, &DeliveryOutcome::Delivered)
            })
        });
        result.expect("the commit");
    }
}

/// A handle whose spool thread does not run, for calls that do their work on the caller's thread. The second
/// value keeps the handle open.
pub(crate) fn handle_without_thread() -> (SpoolHandle, (SpoolThread, TempDir)) {
    let (spool, dir) = open_spool();
    create_handle(spool, dir)
}

/// The same for a link with two lanes, which has found one transaction of batches in its file.
pub(crate) fn handle_with_backlog() -> (SpoolHandle, (SpoolThread, TempDir)) {
    let mut store = SpoolFixture::warmed_up();
    store.commit();
    let SpoolFixture { spool, _dir: dir, .. } = store;
    drop(spool);

    let mut config = spool_config(&dir);
    config.links[0].fresh_first = true;
    config.links[0].late_data = LateDataPolicy::Correct;
    create_handle(Spool::open(config, Clock::system().now()).expect("a spool"), dir)
}

fn create_handle(spool: Spool, dir: TempDir) -> (SpoolHandle, (SpoolThread, TempDir)) {
    let (handle, thread) = SpoolHandle::new(
        spool,
        pipeline::count_commits_in(&Arc::new(NodeMetrics::new().expect("metrics"))),
        Clock::system(),
    );
    (handle, (thread, dir))
}

/// A full batch.
pub(crate) fn full_batch() -> RawBatch {
    let raw = lines::canonical_lines(BATCH_LINES);
    RawBatch {
        raw,
        lines: u32::try_from(BATCH_LINES).expect("few"),
        ..RawBatch::default()
    }
}

/// The number of lines in a leased batch.
pub(crate) fn line_count(leased: &LeasedBatch) -> usize {
    usize::try_from(leased.batch.line_count()).expect("few")
}

fn open_spool() -> (Spool, TempDir) {
    let dir = tempfile::tempdir().expect("a folder");
    (Spool::open(spool_config(&dir), Clock::system().now()).expect("a spool"), dir)
}

fn spool_config(dir: &TempDir) -> SpoolConfig {
    SpoolConfig {
        dir: dir.path().to_owned(),
        node: "micro".to_owned(),
        queues: vec![SpoolQueueConfig { name: QUEUE.to_owned(), reject_at_bytes: None }],
        links: vec![SpoolLinkConfig { name: "eu".to_owned(), ..SpoolLinkConfig::default() }],
        link_sets: vec![LinkSet { queue: 0, links: vec![LinkIndex::FIRST] }],
        fully_routed_origins: Vec::new(),
        nodes: None,
        max_size_bytes: Some(64 << 20),
        when_full: OverflowPolicy::Refuse,
        is_from_spool_file: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committed_batches_are_leased_and_deleted_on_confirmation() {
        let mut store = SpoolFixture::warmed_up();
        let backlog = |store: &SpoolFixture| store.spool.report().unwrap().links[0].backlog;

        assert_eq!(store.commit(), BATCHES_PER_TRANSACTION * BATCH_LINES);
        assert_eq!(backlog(&store).lines, 32_000);

        let leased = store.lease_all();
        assert_eq!(leased.len(), BATCHES_PER_TRANSACTION, "a full batch shares no lease");
        let mut lines = Vec::new();
        leased[7].batch.append_lines(&mut lines).unwrap();
        assert_eq!(lines, full_batch().raw);

        store.confirm(&leased);
        assert_eq!(backlog(&store).lines, 0);
    }
}
