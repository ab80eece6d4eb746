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

const LINES_OF_A_BLOB: usize = 1000;
const BLOB_BYTES: usize = 80 * 1024;
const BLOBS_QUEUED: usize = 128;
const BLOBS_OF_A_COMMIT: usize = 32;
/// Blobs read and sent per write. The same number of earlier blobs may still be unacknowledged.
const BLOBS_OF_A_WRITE: usize = 16;
const READ_BYTES: usize = 256 * 1024;
const BLOB_RAW_BYTES_MAX: usize = 8 * 1024 * 1024;
/// After this time without a new blob, the writer deletes confirmed ones.
const IDLE: Duration = Duration::from_millis(20);
const PAGES_GIVEN_BACK: &str = "PRAGMA incremental_vacuum(2000)";
const RECONNECT: Duration = Duration::from_millis(100);

/// The addresses and the database of the process.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[arg(long)]
    listen: SocketAddr,
    #[arg(long)]
    upstream: SocketAddr,
    #[arg(long)]
    database: PathBuf,
}

#[derive(Default)]
struct Blob {
    bytes: Vec<u8>,
    lines: usize,
}

/// Commit and delivery progress, shared by all threads.
struct Progress {
    marks: Mutex<Marks>,
    changed: Condvar,
}

#[derive(Default)]
struct Marks {
    /// Blobs waiting to be committed.
    queued: usize,
    /// The last row that is committed.
    committed: i64,
    /// The last acknowledged row.
    confirmed: i64,
}

impl Progress {
    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Marks)) {
        change(&mut self.marks());
        self.changed.notify_all();
    }

    fn wait_while(&self, condition: impl FnMut(&mut Marks) -> bool) -> MutexGuard<'_, Marks> {
        self.changed.wait_while(self.marks(), condition).unwrap_or_else(PoisonError::into_inner)
    }
}

/// Runs until the process is killed.
pub(crate) fn run(options: &Options) -> Result<()> {
    let database = open(&options.database)?;
    let last_row_sql = "SELECT coalesce(max(id), 0) FROM blobs";
    let committed = database.query_row(last_row_sql, [], |row| row.get(0))?;
    let progress =
        Progress { marks: Mutex::new(Marks { committed, ..Marks::default() }), changed: Condvar::new() };
    let progress: &'static Progress = Box::leak(Box::new(progress));

    let (blobs, receiver) = sync_channel(BLOBS_QUEUED);
    thread::spawn(move || or_end(commit(database, &receiver, progress)));
    let upstream = options.upstream;
    let reader = open(&options.database)?;
    thread::spawn(move || or_end(forward(upstream, &reader, progress)));

    for connection in TcpListener::bind(options.listen)?.incoming() {
        let connection = connection?;
        let blobs = blobs.clone();
        // An error closes only this connection.
        thread::spawn(move || take(connection, &blobs, progress));
    }
    Ok(())
}

fn or_end(result: Result<()>) {
    if let Err(error) = result {
        eprintln!("the simplest spool: {error:#}");
        std::process::exit(1);
    }
}

fn open(path: &Path) -> Result<Connection> {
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
fn take(mut connection: TcpStream, blobs: &SyncSender<Blob>, progress: &Progress) -> Result<()> {
    let enqueue = |blob: &mut Blob| {
        let next = Blob { bytes: Vec::with_capacity(BLOB_BYTES), lines: 0 };
        progress.marks().queued += 1;
        blobs.send(mem::replace(blob, next)).context("the writer has ended")
    };

    let mut buffer = vec![0; READ_BYTES];
    let mut filled = 0;
    let mut blob = Blob::default();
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
            if blob.lines == LINES_OF_A_BLOB {
                blob.bytes.extend_from_slice(&buffer[valid_start..start]);
                valid_start = start;
                enqueue(&mut blob)?;
            }
        }

        blob.bytes.extend_from_slice(&buffer[valid_start..start]);
        buffer.copy_within(start..filled, 0);
        filled -= start;

        if blob.lines > 0 && progress.marks().queued == 0 {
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
    let Some(name_end) = memchr(b' ', line) else { return false };
    let rest = &line[name_end + 1..];
    let Some(value_end) = memchr(b' ', rest) else { return false };
    let value = std::str::from_utf8(&rest[..value_end]).ok().and_then(|value| value.parse::<f64>().ok());
    let timestamp = &rest[value_end + 1..];

    name_end > 0
        && value.is_some_and(f64::is_finite)
        && !timestamp.is_empty()
        && timestamp.iter().all(u8::is_ascii_digit)
}

fn commit(mut database: Connection, blobs: &Receiver<Blob>, progress: &Progress) -> Result<()> {
    let mut compressor = zstd::bulk::Compressor::new(1)?;
    let mut deleted = 0;
    let mut may_shrink = false;

    loop {
        let first = match blobs.recv_timeout(IDLE) {
            Ok(blob) => Some(blob),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        };

        let confirmed = progress.marks().confirmed;
        if first.is_none() && confirmed == deleted {
            if may_shrink {
                may_shrink = shrink(&database)?;
            }
            continue;
        }

        let transaction = database.transaction()?;
        let mut count = 0;
        for blob in first.into_iter().chain(blobs.try_iter()).take(BLOBS_OF_A_COMMIT) {
            let lines = compressor.compress(&blob.bytes)?;
            transaction.prepare_cached("INSERT INTO blobs (lines) VALUES (?1)")?.execute([lines])?;
            count += 1;
        }
        let last_row = transaction.last_insert_rowid();

        if confirmed > deleted {
            transaction.prepare_cached("DELETE FROM blobs WHERE id <= ?1")?.execute(params![confirmed])?;
            deleted = confirmed;
            may_shrink = true;
        }
        transaction.commit()?;

        progress.change(|counters| {
            counters.queued -= count;
            if count > 0 {
                counters.committed = last_row;
            }
        });
    }
}

/// Returns some free pages to the disk. The result is `true` if there may be more.
fn shrink(database: &Connection) -> Result<bool> {
    let mut statement = database.prepare_cached(PAGES_GIVEN_BACK)?;
    let mut rows = statement.query([])?;
    let mut may_have_more = false;
    while rows.next()?.is_some() {
        may_have_more = true;
    }
    Ok(may_have_more)
}

/// Forwards blobs indefinitely, reconnecting whenever the session fails.
fn forward(upstream: SocketAddr, database: &Connection, progress: &'static Progress) -> Result<()> {
    loop {
        if let Ok(connection) = TcpStream::connect(upstream) {
            send(connection, database, progress)?;
        }
        thread::sleep(RECONNECT);
    }
}

/// The state that a session's sending thread shares with its receipt thread.
#[derive(Default)]
struct Session {
    open: Mutex<InFlightRows>,
    changed: Condvar,
}

#[derive(Default)]
struct InFlightRows {
    /// The unacknowledged rows, in send order.
    rows: VecDeque<i64>,
    has_failed: bool,
}

impl Session {
    fn open(&self) -> MutexGuard<'_, InFlightRows> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Sends blobs until the session fails. Only database failures are returned as errors.
fn send(mut connection: TcpStream, database: &Connection, progress: &'static Progress) -> Result<()> {
    if crate::producer::open_session(&mut connection).is_err() {
        return Ok(());
    }

    let session = Arc::new(Session::default());
    let Ok(mut receipts) = connection.try_clone() else { return Ok(()) };
    let receipt_thread = thread::spawn({
        let session = Arc::clone(&session);
        move || {
            count_receipts(&mut receipts, &session, progress);
            session.open().has_failed = true;
            session.changed.notify_all();
            progress.change(|_| ());
        }
    });

    let mut last_sent_row = progress.marks().confirmed;
    let mut frames = Vec::new();
    let mut decompressor = zstd::bulk::Decompressor::new()?;
    loop {
        drop(
            progress.wait_while(|counters| counters.committed <= last_sent_row && !session.open().has_failed),
        );

        frames.clear();
        let mut rows = VecDeque::new();
        let mut statement =
            database.prepare_cached("SELECT id, lines FROM blobs WHERE id > ?1 ORDER BY id LIMIT ?2")?;
        let mut query = statement.query(params![last_sent_row, BLOBS_OF_A_WRITE as u64])?;
        while let Some(row) = query.next()? {
            last_sent_row = row.get(0)?;
            let lines = decompressor.decompress(row.get_ref(1)?.as_blob()?, BLOB_RAW_BYTES_MAX)?;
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
            .wait_while(session.open(), |in_flight| {
                in_flight.rows.len() > BLOBS_OF_A_WRITE && !in_flight.has_failed
            })
            .unwrap_or_else(PoisonError::into_inner);
        in_flight.rows.append(&mut rows);
        drop(in_flight);

        if session.open().has_failed || connection.write_all(&frames).is_err() {
            break;
        }
    }

    // The connection may be broken already.
    connection.shutdown(Shutdown::Both).ok();
    ensure!(receipt_thread.join().is_ok(), "the thread that counts receipts panicked");
    Ok(())
}

/// Counts receipts until the session breaks. They arrive in the order of their SENDs.
fn count_receipts(receipts: &mut TcpStream, session: &Session, progress: &Progress) {
    let receipt = memmem::Finder::new("\nreceipt-id:");
    let mut buffer = vec![0; 64 * 1024];
    let mut filled = 0;

    while let Ok(read @ 1..) = receipts.read(&mut buffer[filled..]) {
        filled += read;
        let complete_bytes = memchr::memrchr(0, &buffer[..filled]).map_or(0, |end| end + 1);
        let receipt_count = receipt.find_iter(&buffer[..complete_bytes]).count();
        buffer.copy_within(complete_bytes..filled, 0);
        filled -= complete_bytes;

        let last = session.open().rows.drain(..receipt_count).next_back();
        session.changed.notify_all();
        if let Some(confirmed) = last {
            progress.marks().confirmed = confirmed;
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
