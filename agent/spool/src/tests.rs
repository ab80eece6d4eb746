//! The spool and its handle, on a real file.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use forwarder::{Clock, ClockOffset, ClockReading, Lane, LeaseOwner, Source, TimeRange};
use futures_util::FutureExt;
use line::{InputKind, LineSenderIdentity};
use rusqlite::{Connection, ffi, params};
use tokio::task::unconstrained;
use topology::model::OverflowPolicy;

use super::*;
use crate::backlog::lease_key;
use crate::salvage::steps::run_salvage_step;
use crate::sqlite::PAGE_BYTES;
use crate::tables::schema;

mod aside;
mod bit_corruption;
mod change;
mod compaction;
mod correction;
mod dead_letters;
mod expiry;
mod faults;
mod full;
mod hold;
mod lanes;
mod links;
mod logging;
mod losses;
mod migration;
mod model;
mod page_corruption;
mod peer_batches;
mod recent;
mod reconfigure;
mod records;
mod replay;
mod replay_space;
mod salvage;
mod shards;
mod siblings;
mod space_model;
mod unacked;

/// The first link, and the only one in most tests.
const LINK: LinkIndex = LinkIndex::FIRST;

pub(crate) fn row_ids(rows: RangeInclusive<i64>) -> RangeInclusive<BatchRowId> {
    BatchRowId(*rows.start())..=BatchRowId(*rows.end())
}

/// The result of `work`, and the lines that it logs.
fn capture_log<T>(work: impl FnOnce() -> T) -> (T, String) {
    capture_log_at_level(tracing::Level::INFO, work)
}

fn capture_log_at_level<T>(level: tracing::Level, work: impl FnOnce() -> T) -> (T, String) {
    // With a single subscriber, tracing would let a parallel test that logs nothing disable an event for all threads.
    let _second_dispatcher = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());

    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt()
        .with_writer(log.reopen().unwrap())
        .with_ansi(false)
        .with_max_level(level)
        .finish();

    let result = tracing::subscriber::with_default(subscriber, work);
    (result, std::fs::read_to_string(log.path()).unwrap())
}

#[derive(Default)]
struct CommitCounter(AtomicUsize);

impl CommitObserver for CommitCounter {
    fn on_commit(&self, _seconds: f64) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn one_link_config(dir: &Path) -> SpoolConfig {
    SpoolConfig {
        fully_routed_origins: vec!["web".to_owned()],
        ..SpoolConfig::with_one_link(dir, "us-east", "eu")
    }
}

/// A clock that was never stepped.
fn clock_at(ms: i64) -> ClockReading {
    ClockReading { wall: WallTime(ms), wall_offset: ClockOffset(0) }
}

fn raw_batch(lines: &str) -> RawBatch {
    RawBatch {
        raw: lines.as_bytes().to_vec(),
        lines: u32::try_from(lines.lines().count()).unwrap(),
        ..RawBatch::default()
    }
}

/// Runs the background work that is ready, as the spool thread does after a commit.
fn run_background_work(spool: &mut Spool) {
    while spool.run_background_step(WallTime(0)).unwrap() {}
}

/// Runs one second's maintenance and the work that follows from it.
fn run_maintenance(spool: &mut Spool, now: ClockReading) {
    spool.tick(now, || false).unwrap();
    run_background_work(spool);
}

/// Appends a batch and enforces the limits.
fn ingest(spool: &mut Spool, sealed: &SealedBatch) {
    spool.transact(|transaction| transaction.append(sealed)).unwrap();
    run_background_work(spool);
}

/// Appends the batches in a single transaction, without enforcing the limits.
fn append_in_one_commit(spool: &mut Spool, batches: impl IntoIterator<Item = SealedBatch>) {
    let result = spool.transact(|transaction| {
        for sealed in batches {
            transaction.append(&sealed)?;
        }
        Ok(())
    });
    result.unwrap();
}

/// Ends the lease that starts at batch `first`, and commits its outcome.
fn finish_lease(spool: &mut Spool, link: LinkIndex, first: BatchRowId, outcome: &DeliveryOutcome) {
    let rows = spool.store.backlog.links[link]
        .leases
        .end_lease(lease_key(first))
        .unwrap();
    spool
        .transact(|transaction| transaction.apply_outcome(link, rows, outcome))
        .unwrap();
}

/// Replaces the file of an open spool as if it were corrupt, and runs the salvage to completion.
fn replace_and_salvage(spool: &mut Spool) {
    begin_salvage(spool);
    finish_salvage(spool);
}

fn finish_salvage(spool: &mut Spool) {
    while run_salvage_step(&mut spool.store, WallTime(0)).unwrap() {}
    assert!(spool.store.table_cache.salvages.is_empty());
}

fn begin_salvage(spool: &mut Spool) {
    let now_ms = spool
        .recovery
        .replaced_at
        .map_or(0, |replaced_at| replaced_at.0 + 60_000);
    let error = rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_CORRUPT), None);
    spool
        .recovery
        .replace_corrupt_file(&mut spool.store, WallTime(now_ms), error)
        .unwrap();
}

/// SQLite's locks keep other programs from removing the WAL. A process that closes a file loses all its locks on it.
#[test]
fn reading_the_own_spool_keeps_the_locks_of_its_writer() {
    let dir = tempfile::tempdir().unwrap();
    let _spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let inode = std::fs::metadata(dir.path().join("spool.db")).unwrap().ino();
    let count_locks = || {
        // `/proc/locks` repeats or omits entries while other locks change.
        let files = std::fs::read_dir("/proc/self/fdinfo").unwrap().flatten();
        let fd_info: String = files
            .filter_map(|file| std::fs::read_to_string(file.path()).ok())
            .collect();
        fd_info
            .lines()
            .filter(|lock| lock.contains(&format!(":{inode} ")))
            .count()
    };
    let locks_before = count_locks();
    assert!(locks_before > 0);

    ReadOnlySpool::open_in_owner_process(dir.path())
        .unwrap()
        .audit_records()
        .unwrap();
    assert_eq!(count_locks(), locks_before);
}

/// Runs the spool thread concurrently with `test`.
async fn with_spool_thread<F: Future>(spool: Spool, test: impl FnOnce(SpoolHandle) -> F) -> F::Output {
    let (handle, worker) = SpoolHandle::new(spool, Arc::new(()), Clock::system());
    let thread = std::thread::spawn(|| {
        worker
            .run()
            .inspect_err(|error| eprintln!("the handle ended: {error:?}"))
    });

    let output = test(handle).await;
    thread.join().unwrap().unwrap();
    output
}

async fn append_via_handle(handle: &SpoolHandle, lines: &str) {
    let sealed = raw_batch(lines).seal(0);
    handle.write(sealed).await.unwrap();
}

fn lease_text(lease: &forwarder::Lease) -> String {
    batch_text(lease.batch())
}

fn batch_text(batch: &forwarder::Batch) -> String {
    let mut lines = Vec::new();
    batch.append_lines(&mut lines).unwrap();
    String::from_utf8(lines).unwrap()
}

#[tokio::test]
async fn appended_batches_are_leased_and_survive_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    with_spool_thread(spool, async |handle| {
        append_via_handle(&handle, "a 1 1\n").await;
        append_via_handle(&handle, "b 2 2\n").await;

        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let lease = source.lease().await.unwrap();
        assert_eq!(lease_text(&lease), "a 1 1\nb 2 2\n", "adjacent batches share a lease");
    })
    .await;

    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    assert_eq!(spool.report().unwrap().links[0].backlog.lines, 2);
    with_spool_thread(spool, async |handle| {
        append_via_handle(&handle, "c 3 3\n").await;
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let first = source.lease().await.unwrap();
        let second = source.lease().await.unwrap();
        assert_eq!(lease_text(&first), "a 1 1\nb 2 2\n");
        assert_eq!(lease_text(&second), "c 3 3\n", "batches of different epochs do not share a lease");
        assert_ne!(first.batch().origin, second.batch().origin);

        drop(first);
        assert_eq!(
            lease_text(&source.lease().await.unwrap()),
            "a 1 1\nb 2 2\n",
            "a released batch is leased first"
        );
    })
    .await;
}

#[tokio::test]
async fn the_time_of_the_last_confirmation_survives_a_reopen() {
    let dir = tempfile::tempdir().unwrap();
    let confirmed_ms = |spool: &Spool| spool.report().unwrap().links[0].confirmed_ms;
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    assert_eq!(confirmed_ms(&spool), None);

    let before_ms = Clock::system().now();
    with_spool_thread(spool, async |handle| {
        append_via_handle(&handle, "a 1 1\n").await;
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let lease = source.lease().await.unwrap();
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
        handle.tick().await.unwrap();
    })
    .await;

    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    assert!(confirmed_ms(&spool) >= Some(before_ms), "{:?}", confirmed_ms(&spool));
}

/// An outcome must not wait for space in the spool thread's inbox, because a stopping pump has only its grace period.
#[tokio::test]
async fn an_outcome_does_not_wait_for_space_in_the_queue() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    with_spool_thread(spool, async |handle| {
        append_via_handle(&handle, "a 1 1\n").await;
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        let lease = source.lease().await.unwrap();

        // Block the spool thread and fill its inbox.
        let (unblock, gate) = std::sync::mpsc::sync_channel::<()>(1);
        let mut blocking_job = Box::pin(handle.run_on_thread(move |_| gate.recv().unwrap()));
        assert!((&mut blocking_job).now_or_never().is_none());
        while unconstrained(handle.tick()).now_or_never().is_some() {}

        source.set_aside(lease, "cut off").now_or_never().unwrap().unwrap();

        unblock.send(()).unwrap();
        blocking_job.await.unwrap();
        let set_aside_lines = handle
            .run_on_thread(|spool| spool.report().unwrap().links[0].set_aside.lines)
            .await
            .unwrap();
        assert_eq!(set_aside_lines, 1);
    })
    .await;
}

/// The batches that remain in an almost empty file keep their order and sequence numbers.
#[test]
fn a_drained_file_shrinks() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    append_in_one_commit(
        &mut spool,
        (0..4000).map(|number| raw_batch(&faults::incompressible_lines(number)).seal(0)),
    );
    let pages_before = sqlite::page_counts(&spool.store.db).unwrap().0;
    assert!(pages_before > sqlite::RETAINED_FREE_PAGES);

    let first = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    let later_rows = first.last.next()..=BatchRowId(4000);
    spool
        .transact(|transaction| transaction.apply_outcome(LINK, later_rows, &DeliveryOutcome::Delivered))
        .unwrap();
    for _ in 0..2 {
        spool.tick(clock_at(0), || false).unwrap();
    }

    let (pages, free_pages) = sqlite::page_counts(&spool.store.db).unwrap();
    assert!(
        pages - free_pages < 100 && pages < pages_before / 10,
        "{free_pages} of {pages} pages are free, of {pages_before} before"
    );
    assert!(spool.store.space.file.database_bytes() < pages_before * PAGE_BYTES / 10);

    drop(spool);
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let after_reopen = spool.lease(LINK, Lane::Backlog, 1).unwrap().remove(0);
    assert_eq!((after_reopen.first, after_reopen.batch), (first.first, first.batch));
}

/// Truncating a file of many GiB in one step would take seconds, and nothing could be committed meanwhile.
#[test]
fn a_large_file_shrinks_in_slices_between_other_work() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .execute("INSERT INTO body VALUES (1, zeroblob(66 * 1024 * 1024))", [])
        .unwrap();
    spool.store.db.execute("DELETE FROM body", []).unwrap();
    let page_count = |spool: &Spool| sqlite::page_counts(&spool.store.db).unwrap().0;
    let pages_before = page_count(&spool);

    spool.tick(clock_at(0), || true).unwrap();
    assert!(
        (pages_before / 2..pages_before).contains(&page_count(&spool)),
        "{} of {pages_before}",
        page_count(&spool)
    );

    while page_count(&spool) > sqlite::RETAINED_FREE_PAGES {
        let pages_before = page_count(&spool);
        spool.tick(clock_at(0), || false).unwrap();
        assert!(page_count(&spool) < pages_before);
    }
}

#[test]
fn the_file_of_a_busy_spool_shrinks_too() {
    let dir = tempfile::tempdir().unwrap();
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    spool
        .store
        .db
        .execute("INSERT INTO body VALUES (1, zeroblob(66 * 1024 * 1024))", [])
        .unwrap();
    spool.store.db.execute("DELETE FROM body", []).unwrap();

    let mut pages = sqlite::page_counts(&spool.store.db).unwrap().0;
    while pages > space::shrink::MAX_VACUUM_FILE_PAGES {
        let sealed = raw_batch(&faults::incompressible_lines(1)).seal(0);
        spool.transact(|transaction| transaction.append(&sealed)).unwrap();
        spool.tick(clock_at(0), || true).unwrap();

        let remaining_pages = sqlite::page_counts(&spool.store.db).unwrap().0;
        assert!(remaining_pages < pages, "{remaining_pages} of {pages}");
        pages = remaining_pages;
    }
}

#[tokio::test]
async fn outcomes_share_a_commit_and_are_written_before_any_read() {
    let dir = tempfile::tempdir().unwrap();
    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let count = Arc::<CommitCounter>::default();
    let (handle, worker) = SpoolHandle::new(spool, Arc::clone(&count), Clock::system());
    let thread = std::thread::spawn(|| worker.run());
    let commits = || count.0.load(Ordering::Relaxed);
    let delivered_lines = async || {
        handle
            .run_on_thread(|spool| spool.report().unwrap().links[0].delivered.lines)
            .await
            .unwrap()
    };

    let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
    let mut leases = Vec::new();
    for _ in 0..4 {
        append_via_handle(&handle, "a 1 1\n").await;
        leases.push(source.lease().await.unwrap());
    }
    assert_eq!(commits(), 4);
    let confirm = |lease: forwarder::Lease| {
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
    };
    confirm(leases.remove(0));
    confirm(leases.remove(0));
    assert_eq!(delivered_lines().await, 2);
    assert_eq!(commits(), 5, "one commit for both outcomes");

    confirm(leases.remove(0));
    append_via_handle(&handle, "b 2 2\n").await;
    assert_eq!(commits(), 6, "one commit for the outcome and the next lines");

    confirm(leases.remove(0));
    drop((source, handle));
    thread.join().unwrap().unwrap();
    assert_eq!(commits(), 7, "the last outcome is written at the end");

    let spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    let link = &spool.report().unwrap().links[0];
    assert_eq!((link.delivered.lines, link.backlog.lines), (4, 1));
}

/// The delivered lines according to the stored tally. Reads the file directly, because a read through the handle would
/// write the pending acks first.
fn read_delivered_lines(dir: &Path) -> i64 {
    let db = Connection::open(dir.join("spool.db")).unwrap();
    let sql = "SELECT coalesce(sum(lines), 0) FROM tally WHERE link > 0 AND reason = 'delivered'";
    db.query_row(sql, [], |row| row.get(0)).unwrap()
}

/// Appends, leases and confirms a line, `count` times. Then appends and leases one more line.
async fn deliver_lines_and_lease_next(handle: &SpoolHandle, source: &mut SpoolSource, count: usize) {
    for _ in 0..count {
        append_via_handle(handle, "a 1 1\n").await;
        let lease = source.lease().await.unwrap();
        handle
            .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
            .unwrap();
    }

    append_via_handle(handle, "last 1 1\n").await;
    source.lease().await.unwrap();
}

/// Otherwise batches that the next hop already has would count against the limit, and other batches would be
/// dropped for them.
#[tokio::test]
async fn with_drop_oldest_outcomes_are_written_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let config = SpoolConfig {
        when_full: OverflowPolicy::DropOldest,
        ..one_link_config(dir.path())
    };

    with_spool_thread(Spool::open(config, WallTime(0)).unwrap(), async |handle| {
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        deliver_lines_and_lease_next(&handle, &mut source, 1).await;
        assert_eq!(read_delivered_lines(dir.path()), 1);
    })
    .await;
}
