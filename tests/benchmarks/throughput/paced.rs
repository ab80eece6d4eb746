//! A fixed-rate producer. It uses a single connection, or round-robins over many to simulate a fleet of hosts.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::lines::BenchPayload;
use crate::producer::{TransferStats, connect};

/// The interval at which the producer sends the lines that are due.
const SEND_INTERVAL: Duration = Duration::from_millis(1);

/// Sends `rate` lines per second for `time` over `connections`, then half-closes each connection and waits for its FIN.
/// The elapsed time covers only the sending.
pub(crate) fn send_at_rate(
    to: SocketAddr,
    payload: &BenchPayload,
    rate: usize,
    connections: usize,
    time: Duration,
) -> Result<TransferStats> {
    let mut streams = (0..connections).map(|_| connect(to)).collect::<Result<Vec<_>>>()?;
    let mut writes = endless_writes(payload, lines_per_write(rate, connections));
    let mut round_robin = (0..connections).cycle();
    let total_lines = lines_due(time, rate).max(1);

    let start = Instant::now();
    let mut sent_lines = 0;
    while sent_lines < total_lines {
        let due_lines = lines_due(start.elapsed(), rate).min(total_lines);
        while sent_lines < due_lines {
            let (Some((bytes, lines)), Some(number)) = (writes.next(), round_robin.next()) else {
                break;
            };
            streams[number].write_all(&bytes)?;
            sent_lines += lines;
        }
        thread::sleep(SEND_INTERVAL);
    }
    let elapsed = start.elapsed();

    for stream in &streams {
        stream.shutdown(Shutdown::Write)?;
    }
    for stream in &mut streams {
        let response_bytes = stream.read(&mut [0; 64]).context("no FIN answered the half-close")?;
        ensure!(response_bytes == 0, "a plaintext receiver answered by bytes");
    }

    Ok(TransferStats { lines: sent_lines as u64, elapsed, cpu_seconds: 0.0 })
}

/// The number of lines per write. A single connection writes on every tick. With several connections, each writes at
/// most ten times per second.
fn lines_per_write(rate: usize, connections: usize) -> usize {
    let writes_per_second = if connections == 1 { 1000 } else { 10 * connections };
    (rate / writes_per_second).max(1)
}

/// An endless sequence of writes, each as its bytes and its number of lines.
fn endless_writes(payload: &BenchPayload, lines: usize) -> impl Iterator<Item = (Vec<u8>, usize)> {
    let mut line_cycle = payload.lines();
    std::iter::from_fn(move || Some((line_cycle.by_ref().take(lines).flatten().copied().collect(), lines)))
}

fn lines_due(time: Duration, rate: usize) -> usize {
    usize::try_from(time.as_micros() * rate as u128 / 1_000_000).unwrap_or(usize::MAX)
}
