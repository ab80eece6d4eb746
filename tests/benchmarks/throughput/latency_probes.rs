//! Latency probes. One connection sends 10,000 lines per second, each within one tick of its scheduled time. A line's
//! value is its index, which lets the stub identify it.

use std::fmt::Write as _;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ::tests::wait::{ok_if, poll_until};
use anyhow::{Context as _, Result};

use crate::lines::QUEUE;
use crate::producer::{connect, open_session};

const RATE: usize = 10_000;
const SEND_INTERVAL: Duration = Duration::from_millis(1);
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(120);
const TIMESTAMP: u64 = 1_700_000_000;

/// When each line arrived, by its number. Clones share the arrivals.
#[derive(Debug, Clone)]
pub(crate) struct LatencyProbes(Arc<Mutex<Vec<Option<Instant>>>>);

impl LatencyProbes {
    /// As many lines as are sent in `time`.
    pub(crate) fn with_duration(time: Duration) -> Result<Self> {
        let count = usize::try_from(time.as_micros())? * RATE / 1_000_000;
        Ok(Self(Arc::new(Mutex::new(vec![None; count]))))
    }

    pub(crate) fn count(&self) -> usize {
        self.lock().len()
    }

    /// Writes all lines as plaintext. Returns when each one was written.
    pub(crate) fn send(&self, to: SocketAddr) -> Result<Vec<Instant>> {
        let mut stream = connect(to)?;
        self.write_paced(|text| stream.write_all(text.as_bytes()))
    }

    /// Writes all lines in SENDs that request a receipt. Returns when each line was written.
    pub(crate) fn send_with_receipts(&self, to: SocketAddr) -> Result<Vec<Instant>> {
        let mut stream = connect(to)?;
        open_session(&mut stream)?;
        let mut receipts = stream.try_clone()?;
        thread::spawn(move || io::copy(&mut receipts, &mut io::sink()));

        self.write_paced(|text| {
            stream.write_all(format!("SEND\ndestination:{QUEUE}\nreceipt:1\n\n{text}\0").as_bytes())
        })
    }

    fn write_paced(&self, mut write: impl FnMut(&str) -> io::Result<()>) -> Result<Vec<Instant>> {
        let count = self.count();
        let mut send_times = Vec::with_capacity(count);
        let start = Instant::now();
        let mut text = String::new();

        while send_times.len() < count {
            let due = usize::try_from(start.elapsed().as_micros())? * RATE / 1_000_000;
            text.clear();
            for number in send_times.len()..due.min(count) {
                writeln!(text, "bench.host{:04}.timed {number} {TIMESTAMP}", number % 500)?;
            }

            let now = Instant::now();
            write(&text)?;
            send_times.resize(due.min(count).max(send_times.len()), now);
            thread::sleep(SEND_INTERVAL);
        }
        Ok(send_times)
    }

    /// Notes the arrival of the timed lines in `body`. Other lines do not count.
    pub(crate) fn record_arrivals(&self, body: &[u8]) {
        let now = Instant::now();
        let mut arrivals = self.lock();
        for line in body.split(|&byte| byte == b'\n') {
            if let Some(arrival) = parse_probe_number(line).and_then(|number| arrivals.get_mut(number)) {
                arrival.get_or_insert(now);
            }
        }
    }

    /// How many lines have arrived.
    pub(crate) fn arrived_count(&self) -> usize {
        self.lock().iter().flatten().count()
    }

    /// Waits for all lines, and returns their latencies in ascending order.
    pub(crate) fn wait_for_latencies(&self, send_times: &[Instant]) -> Result<Vec<Duration>> {
        poll_until(ARRIVAL_TIMEOUT, "the timed lines", || {
            let arrived = self.arrived_count();
            ok_if(arrived == send_times.len(), arrived)
        });

        let mut delays = Vec::with_capacity(send_times.len());
        for (sent_at, arrival) in send_times.iter().zip(&*self.lock()) {
            delays.push(
                arrival
                    .context("a line came without its number")?
                    .duration_since(*sent_at),
            );
        }
        delays.sort_unstable();
        Ok(delays)
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Vec<Option<Instant>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns a percentile of the sorted `delays`, in milliseconds.
pub(crate) fn percentile_ms(delays: &[Duration], percent: usize) -> f64 {
    delays[(delays.len() - 1) * percent / 100].as_secs_f64() * 1e3
}

/// The number of a timed line.
fn parse_probe_number(line: &[u8]) -> Option<usize> {
    let (name, rest) = std::str::from_utf8(line).ok()?.split_once(' ')?;
    if name.ends_with(".timed") {
        rest.split(' ').next()?.parse().ok()
    } else {
        None
    }
}
