//! A Graphite stub that counts lines. After a half-close, it reads the remaining input and closes the connection.

use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ::tests::wait::{ok_if, poll_until};
use anyhow::{Context as _, Result};

const READ_BYTES: usize = 256 * 1024;
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(300);

/// A stub that listens until it is dropped.
pub(crate) struct CountingGraphite {
    address: SocketAddr,
    counts: Arc<Mutex<LineArrivalStats>>,
    stopped: Arc<AtomicBool>,
}

#[derive(Debug, Default)]
struct LineArrivalStats {
    lines: u64,
    first_read_at: Option<Instant>,
    last_read_at: Option<Instant>,
}

impl CountingGraphite {
    pub(crate) fn start() -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port for a Graphite")?;
        let graphite = Self {
            address: listener.local_addr()?,
            counts: Arc::default(),
            stopped: Arc::default(),
        };

        let counts = Arc::clone(&graphite.counts);
        let stopped = Arc::clone(&graphite.stopped);
        thread::spawn(move || {
            for connection in listener
                .incoming()
                .take_while(|_| !stopped.load(Ordering::SeqCst))
                .flatten()
            {
                let counts = Arc::clone(&counts);
                // An error only means that the connection has no more lines.
                thread::spawn(move || count_lines(connection, &counts).ok());
            }
        });

        Ok(graphite)
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Waits until `lines` lines have arrived. Returns the time between the first read and the last.
    pub(crate) fn wait_for_lines(&self, lines: u64) -> Duration {
        poll_until(ARRIVAL_TIMEOUT, "all lines at the Graphite", || {
            let counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
            ok_if(counts.lines >= lines, format!("{} of {lines}", counts.lines))
        });

        let counts = self.counts.lock().unwrap_or_else(PoisonError::into_inner);
        match (counts.first_read_at, counts.last_read_at) {
            (Some(first), Some(last)) => last - first,
            _ => Duration::ZERO,
        }
    }
}

impl Drop for CountingGraphite {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Wake the accept thread so that it exits. An error means that it has already exited.
        TcpStream::connect(self.address).ok();
    }
}

fn count_lines(mut connection: TcpStream, counts: &Mutex<LineArrivalStats>) -> Result<()> {
    let mut buffer = vec![0; READ_BYTES];
    loop {
        let read = connection.read(&mut buffer)?;
        if read == 0 {
            return Ok(());
        }

        let lines = memchr::memchr_iter(b'\n', &buffer[..read]).count() as u64;
        let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        counts.lines += lines;
        counts.first_read_at.get_or_insert(now);
        counts.last_read_at = Some(now);
    }
}
