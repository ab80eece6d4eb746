//! The benchmark baseline: the simplest spool with the same durability as the agent. It is not for production use. One
//! thread per connection reads and validates plaintext over TCP. Lines are stored in SQLite as blobs of up to 1000
//! lines, with zstd level 1, WAL and `synchronous=FULL`. Queued blobs are written by group commit and forwarded as
//! STOMP SENDs with receipts. The next commit deletes the acknowledged blobs.
//!
//! It runs as a separate process, so that its resource usage can be measured like an agent's. It trusts its upstream
//! and its disk, and exits on any unexpected error.

use std::collections::VecDeque;
use std::io::{Read as _, Write as _};
use std::mem;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use memchr::{memchr, memchr_iter, memmem};
use rusqlite::{Connection, params};

use crate::lines::QUEUE;

const MAX_LINES_PER_BLOB: usize = 1000;
const BLOB_BYTES: usize = 80 * 1024;
const MAX_QUEUED_BLOBS: usize = 128;
const MAX_BLOBS_PER_COMMIT: usize = 32;
/// Blobs read and sent per write. The same number of earlier blobs may still be unacknowledged.
const MAX_BLOBS_PER_WRITE: usize = 16;
const READ_BYTES: usize = 256 * 1024;
const MAX_RAW_BLOB_BYTES: usize = 8 * 1024 * 1024;
/// After this time without a new blob, the writer deletes confirmed ones.
const IDLE_TIMEOUT: Duration = Duration::from_millis(20);
const VACUUM_SQL: &str = "PRAGMA incremental_vacuum(2000)";
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// The addresses and the database of the process.
#[derive(Debug, clap::Args)]
pub(crate) struct BaselineOptions {
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    upstream: SocketAddr,
    #[arg(long)]
    database: PathBuf,
}

#[derive(Default)]
struct LineBlob {
    bytes: Vec<u8>,
    lines: usize,
}

/// Commit and delivery progress, shared by all threads.
struct BaselineProgress {
    counters: Mutex<ProgressCounters>,
    changed: Condvar,
}

#[derive(Default)]
struct ProgressCounters {
    /// Blobs waiting to be committed.
    queued: usize,
    /// The last row that is committed.
    committed: i64,
    /// The last acknowledged row.
    confirmed: i64,
}

impl BaselineProgress {
    fn lock_counters(&self) -> MutexGuard<'_, ProgressCounters> {
        self.counters.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn update_and_notify(&self, change: impl FnOnce(&mut ProgressCounters)) {
        change(&mut self.lock_counters());
        self.changed.notify_all();
    }

    fn wait_while(
        &self,
        condition: impl FnMut(&mut ProgressCounters) -> bool,
    ) -> MutexGuard<'_, ProgressCounters> {
        self.changed
            .wait_while(self.lock_counters(), condition)
            .unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs until the process is killed.
pub(crate) fn run(options: &BaselineOptions) -> Result<()> {
    let database = open_database(&options.database)?;
    let last_row_sql = "SELECT coalesce(max(id), 0) FROM blobs";
    let committed = database.query_row(last_row_sql, [], |row| row.get(0))?;
    let progress = BaselineProgress {
        counters: Mutex::new(ProgressCounters { committed, ..ProgressCounters::default() }),
        changed: Condvar::new(),
    };
    let progress: &'static BaselineProgress = Box::leak(Box::new(progress));

    let (blobs, receiver) = sync_channel(MAX_QUEUED_BLOBS);
    thread::spawn(move || exit_on_error(run_commit_loop(database, &receiver, progress)));
    let upstream = options.upstream;
    let reader = open_database(&options.database)?;
    thread::spawn(move || exit_on_error(run_forward_loop(upstream, &reader, progress)));

    for connection in TcpListener::bind(options.listen)?.incoming() {
        let connection = connection?;
        let blobs = blobs.clone();
        // An error closes only this connection.
        thread::spawn(move || ingest_connection(connection, &blobs, progress));
    }
    Ok(())
}

fn exit_on_error(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("the simplest spool: {error:#}");
        std::process::exit(1);
    }
}

fn open_database(path: &Path) -> Result<Connection> {
    let database = Connection::open(path)?;
    database.busy_timeout(Duration::from_secs(10))?;
    database.execute_batch(
        "PRAGMA auto_vacuum=INCREMENTAL; PRAGMA journal_mode=WAL; PRAGMA synchronous=FULL;
         PRAGMA cache_size=-8000;
         CREATE TABLE IF NOT EXISTS blobs (id INTEGER PRIMARY KEY AUTOINCREMENT, lines BLOB NOT NULL) STRICT;",
    )?;
    Ok(database)
}

/// Reads the lines of a connection. Closes it once all of them are committed.
fn ingest_connection(
    mut connection: TcpStream,
    blobs: &SyncSender<LineBlob>,
    progress: &BaselineProgress,
) -> Result<()> {
    let enqueue = |blob: &mut LineBlob| {
        let next = LineBlob { bytes: Vec::with_capacity(BLOB_BYTES), lines: 0 };
        progress.lock_counters().queued += 1;
        blobs.send(mem::replace(blob, next)).context("the writer has ended")
    };

    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;
    let mut blob = LineBlob::default();
    loop {
        let read = connection.read(&mut buffer[filled..])?;
        if read == 0 {
            break;
        }
        filled += read;

        // Consecutive valid lines are copied together.
        let mut valid_start = 0;
        let mut start = 0;
        for end in memchr_iter(b'\n', &buffer[..filled]) {
            if is_metric(&buffer[start..end]) {
                blob.lines += 1;
            } else {
                blob.bytes.extend_from_slice(&buffer[valid_start..start]);
                valid_start = end + 1;
            }
            start = end + 1;
            if blob.lines == MAX_LINES_PER_BLOB {
                blob.bytes.extend_from_slice(&buffer[valid_start..start]);
                valid_start = start;
                enqueue(&mut blob)?;
            }
        }

        blob.bytes.extend_from_slice(&buffer[valid_start..start]);
        buffer.copy_within(start..filled, 0);
        filled -= start;

        if blob.lines > 0 && progress.lock_counters().queued == 0 {
            enqueue(&mut blob)?;
        }
    }

    if blob.lines > 0 {
        enqueue(&mut blob)?;
    }
    drop(progress.wait_while(|counters| counters.queued > 0));
    Ok(())
}

/// Whether a line has the form `name value timestamp`.
fn is_metric(line: &[u8]) -> bool {
    let Some(name_end) = memchr(b' ', line) else {
        return false;
    };
    let rest = &line[name_end + 1..];
    let Some(value_end) = memchr(b' ', rest) else {
        return false;
    };
    let value = std::str::from_utf8(&rest[..value_end])
        .ok()
        .and_then(|value| value.parse::<f64>().ok());
    let timestamp = &rest[value_end + 1..];

    name_end > 0
        && value.is_some_and(f64::is_finite)
        && !timestamp.is_empty()
        && timestamp.iter().all(u8::is_ascii_digit)
}

fn run_commit_loop(
    mut database: Connection,
    blobs: &Receiver<LineBlob>,
    progress: &BaselineProgress,
) -> Result<()> {
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    let mut deleted = 0;
    let mut may_shrink = false;

    loop {
        let first = match blobs.recv_timeout(IDLE_TIMEOUT) {
            Ok(blob) => Some(blob),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        };

        let confirmed = progress.lock_counters().confirmed;
        if first.is_none() && confirmed == deleted {
            if may_shrink {
                may_shrink = vacuum_pages(&database)?;
            }
            continue;
        }

        let transaction = database.transaction()?;
        let mut count = 0;
        for blob in first.into_iter().chain(blobs.try_iter()).take(MAX_BLOBS_PER_COMMIT) {
            let lines = compressor.compress(&blob.bytes)?;
            transaction
                .prepare_cached("INSERT INTO blobs (lines) VALUES (?1)")?
                .execute([lines])?;
            count += 1;
        }
        let last_row = transaction.last_insert_rowid();

        if confirmed > deleted {
            transaction
                .prepare_cached("DELETE FROM blobs WHERE id <= ?1")?
                .execute(params![confirmed])?;
            deleted = confirmed;
            may_shrink = true;
        }
        transaction.commit()?;

        progress.update_and_notify(|counters| {
            counters.queued -= count;
            if count > 0 {
                counters.committed = last_row;
            }
        });
    }
}

/// Returns some free pages to the disk. The result is `true` if there may be more.
fn vacuum_pages(database: &Connection) -> Result<bool> {
    let mut statement = database.prepare_cached(VACUUM_SQL)?;
    let mut rows = statement.query([])?;
    let mut may_have_more = false;
    while rows.next()?.is_some() {
        may_have_more = true;
    }
    Ok(may_have_more)
}

/// Forwards blobs indefinitely, reconnecting whenever the session fails.
fn run_forward_loop(
    upstream: SocketAddr,
    database: &Connection,
    progress: &'static BaselineProgress,
) -> Result<()> {
    loop {
        if let Ok(connection) = TcpStream::connect(upstream) {
            send_blobs(connection, database, progress)?;
        }
        thread::sleep(RECONNECT_DELAY);
    }
}

/// The state that a session's sending thread shares with its receipt thread.
#[derive(Default)]
struct BaselineSession {
    in_flight: Mutex<InFlightRows>,
    changed: Condvar,
}

#[derive(Default)]
struct InFlightRows {
    /// The unacknowledged rows, in send order.
    rows: VecDeque<i64>,
    has_failed: bool,
}

impl BaselineSession {
    fn lock_in_flight(&self) -> MutexGuard<'_, InFlightRows> {
        self.in_flight.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends blobs until the session fails. Only database failures are returned as errors.
fn send_blobs(
    mut connection: TcpStream,
    database: &Connection,
    progress: &'static BaselineProgress,
) -> Result<()> {
    if crate::producer::open_session(&mut connection).is_err() {
        return Ok(());
    }

    let session = Arc::new(BaselineSession::default());
    let Ok(mut receipts) = connection.try_clone() else {
        return Ok(());
    };
    let receipt_thread = thread::spawn({
        let session = Arc::clone(&session);
        move || {
            count_receipts(&mut receipts, &session, progress);
            session.lock_in_flight().has_failed = true;
            session.changed.notify_all();
            progress.update_and_notify(|_| ());
        }
    });

    let mut last_sent_row = progress.lock_counters().confirmed;
    let mut frames = Vec::new();
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    loop {
        drop(progress.wait_while(|counters| {
            counters.committed <= last_sent_row && !session.lock_in_flight().has_failed
        }));

        frames.clear();
        let mut rows = VecDeque::new();
        let mut statement =
            database.prepare_cached("SELECT id, lines FROM blobs WHERE id > ?1 ORDER BY id LIMIT ?2")?;
        let mut query = statement.query(params![last_sent_row, MAX_BLOBS_PER_WRITE as u64])?;
        while let Some(row) = query.next()? {
            last_sent_row = row.get(0)?;
            let lines = decompressor.decompress(row.get_ref(1)?.as_blob()?, MAX_RAW_BLOB_BYTES)?;
            write!(
                frames,
                "SEND\ndestination:{QUEUE}\npersistent:true\nreceipt:{last_sent_row}\ncontent-length:{}\n\n",
                lines.len()
            )?;
            frames.extend_from_slice(&lines);
            frames.push(0);
            rows.push_back(last_sent_row);
        }

        // Wait for free space in the send window.
        let mut in_flight = session
            .changed
            .wait_while(session.lock_in_flight(), |in_flight| {
                in_flight.rows.len() > MAX_BLOBS_PER_WRITE && !in_flight.has_failed
            })
            .unwrap_or_else(PoisonError::into_inner);
        in_flight.rows.append(&mut rows);
        drop(in_flight);

        if session.lock_in_flight().has_failed || connection.write_all(&frames).is_err() {
            break;
        }
    }

    // The connection may be broken already.
    connection.shutdown(Shutdown::Both).ok();
    ensure!(receipt_thread.join().is_ok(), "the thread that counts receipts panicked");
    Ok(())
}

/// Counts receipts until the session breaks. They arrive in the order of their SENDs.
fn count_receipts(receipts: &mut TcpStream, session: &BaselineSession, progress: &BaselineProgress) {
    let receipt = memmem::Finder::new("\nreceipt-id:");
    let mut buffer = vec![0; 64 * 1024];
    let mut filled = 0;

    while let Ok(read @ 1..) = receipts.read(&mut buffer[filled..]) {
        filled += read;
        let complete_bytes = memchr::memrchr(0, &buffer[..filled]).map_or(0, |end| end + 1);
        let receipt_count = receipt.find_iter(&buffer[..complete_bytes]).count();
        buffer.copy_within(complete_bytes..filled, 0);
        filled -= complete_bytes;

        let last = session.lock_in_flight().rows.drain(..receipt_count).next_back();
        session.changed.notify_all();
        if let Some(confirmed) = last {
            progress.lock_counters().confirmed = confirmed;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::is_metric;

    #[test]
    fn a_metric_has_a_name_a_number_and_a_time() {
        for line in ["a 1 1", "a.b -1.5e3 1700000000"] {
            assert!(is_metric(line.as_bytes()), "{line}");
        }
        for line in ["", "a", "a 1", " 1 1", "a x 1", "a inf 1", "a 1 ", "a 1 x", "a 1 1 1"] {
            assert!(!is_metric(line.as_bytes()), "{line}");
        }
    }
}
