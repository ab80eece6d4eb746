//! Producers that send pregenerated lines at maximum rate. Timing stops when the receiver has acknowledged every line.

use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, bail, ensure};

use crate::lines::BenchPayload;

/// How long a producer waits for the receiver.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of unacknowledged lines, large enough to fill the next group commit while the current one runs.
const WINDOW_LINES: usize = 200_000;
const MIN_ELAPSED: Duration = Duration::from_millis(1);
/// The maximum number of messages in flight without a receipt.
const WINDOW_MESSAGES: usize = 20_000;

/// How many lines were transferred, and how long that took.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TransferStats {
    pub(crate) lines: u64,
    pub(crate) elapsed: Duration,
    /// The CPU time of the receiver.
    pub(crate) cpu_seconds: f64,
}

impl TransferStats {
    /// Lines that arrive in a single read take no measurable time, so the rate assumes at least
    /// `MIN_ELAPSED`.
    pub(crate) fn lines_per_second(&self) -> f64 {
        self.lines_f64() / self.elapsed.max(MIN_ELAPSED).as_secs_f64()
    }

    pub(crate) fn cpu_seconds_per_million(&self) -> f64 {
        self.cpu_seconds * 1e6 / self.lines_f64()
    }

    pub(crate) fn lines_f64(&self) -> f64 {
        self.lines as f64
    }
}

/// Writes at least `lines` lines in plaintext, half-closes, and waits for the receiver's FIN.
pub(crate) fn send_plaintext(to: SocketAddr, payload: &BenchPayload, lines: usize) -> Result<TransferStats> {
    let mut stream = connect(to)?;

    let start = Instant::now();
    let mut sent_lines = 0;
    for (bytes, lines) in payload.chunks(lines) {
        stream.write_all(bytes)?;
        sent_lines += lines as u64;
    }

    stream.shutdown(Shutdown::Write)?;
    let response_bytes = stream.read(&mut [0; 64]).context("no FIN answered the half-close")?;
    ensure!(response_bytes == 0, "a plaintext receiver answered by bytes");
    Ok(TransferStats {
        lines: sent_lines,
        elapsed: start.elapsed(),
        cpu_seconds: 0.0,
    })
}

/// Sends at least `lines` lines in SENDs over one session, and waits for the last receipt.
pub(crate) fn send_stomp(to: SocketAddr, payload: &BenchPayload, lines: usize) -> Result<TransferStats> {
    let mut stream = connect(to)?;
    open_session(&mut stream)?;
    let receipts = ReceiptCounter::default();
    let responses = stream.try_clone()?;

    let start = Instant::now();
    let (messages, elapsed) = thread::scope(|threads| {
        threads.spawn(|| receipts.count_until_closed(responses));

        let result = send_within_window(&mut stream, payload, lines, &receipts);
        if result.is_err() {
            // Stop the thread that counts receipts.
            stream.shutdown(Shutdown::Both)?;
        }
        let messages = result?;

        receipts.wait_for_receipts(messages)?;
        let elapsed = start.elapsed();
        stream.shutdown(Shutdown::Both)?;
        Ok::<_, anyhow::Error>((messages, elapsed))
    })?;

    let lines = (messages * payload.lines_per_message()) as u64;
    Ok(TransferStats { lines, elapsed, cpu_seconds: 0.0 })
}

fn send_within_window(
    stream: &mut TcpStream,
    payload: &BenchPayload,
    lines: usize,
    receipts: &ReceiptCounter,
) -> Result<usize> {
    let window = (WINDOW_LINES / payload.lines_per_message()).min(WINDOW_MESSAGES);
    let mut sent_messages = 0;
    for (bytes, messages) in payload.chunks(lines) {
        receipts.wait_for_receipts((sent_messages + messages).saturating_sub(window))?;
        stream.write_all(bytes)?;
        sent_messages += messages;
    }
    Ok(sent_messages)
}

/// Connects, with a timeout for every read and write.
pub(crate) fn connect(to: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(to).with_context(|| format!("nobody listens on {to}"))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    Ok(stream)
}

/// Sends CONNECT and waits for the response.
pub(crate) fn open_session(stream: &mut TcpStream) -> Result<()> {
    stream.write_all(b"CONNECT\naccept-version:1.2\nhost:/\nheart-beat:0,0\n\n\0")?;

    expect_frame(stream, "CONNECTED")
}

/// Reads exactly one frame, and fails unless it has this `command`.
pub(crate) fn expect_frame(stream: &mut impl Read, command: &str) -> Result<()> {
    let mut frame = Vec::new();
    let mut byte = [0];
    while !frame.ends_with(b"\0") {
        stream
            .read_exact(&mut byte)
            .with_context(|| format!("no {command}"))?;
        frame.push(byte[0]);
    }

    ensure!(has_command(&frame, command), "expected {command}, but got {}", frame.escape_ascii());
    Ok(())
}

/// An ERROR also has a `receipt-id`, so only the command identifies a receipt. Heartbeats may precede it.
fn has_command(frame: &[u8], command: &str) -> bool {
    frame.trim_ascii_start().starts_with(command.as_bytes())
}

/// Counts a session's receipts, until any other frame arrives.
#[derive(Debug, Default)]
struct ReceiptCounter {
    state: Mutex<ReceiptCounterState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct ReceiptCounterState {
    count: usize,
    /// Why the session ended, or `None` while it is open.
    close_reason: Option<String>,
}

impl ReceiptCounter {
    fn count_until_closed(&self, responses: impl Read) {
        let mut responses = BufReader::with_capacity(64 * 1024, responses);
        let mut frame = Vec::new();
        let close_reason = loop {
            frame.clear();
            if let Err(error) = responses.read_until(0, &mut frame) {
                break error.to_string();
            }
            if !frame.ends_with(b"\0") {
                break "the receiver closed the session".to_owned();
            }
            if !has_command(&frame, "RECEIPT") {
                break frame.escape_ascii().to_string();
            }

            self.lock().count += 1;
            // Waking the producer for each receipt would slow down the benchmark.
            if !responses.buffer().contains(&0) {
                self.changed.notify_one();
            }
        };

        self.lock().close_reason = Some(close_reason);
        self.changed.notify_one();
    }

    /// Waits until `target` receipts have arrived.
    fn wait_for_receipts(&self, target: usize) -> Result<()> {
        let (state, _) = self
            .changed
            .wait_timeout_while(self.lock(), RESPONSE_TIMEOUT, |state| {
                state.count < target && state.close_reason.is_none()
            })
            .map_err(|_| anyhow!("the thread that counts receipts panicked"))?;

        let count = state.count;
        if count >= target {
            return Ok(());
        }
        match &state.close_reason {
            Some(reason) => bail!("{count} receipts of {target}, then: {reason}"),
            None => bail!("{count} receipts of {target}, then silence"),
        }
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, ReceiptCounterState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_no_receipt_wherever_a_read_ends() {
        let responses = b"RECEIPT\nreceipt-id:1\n\n\0\nERROR\nreceipt-id:2\n\n\0";
        for offset in 0..responses.len() {
            let (first_read, second_read) = responses.split_at(offset);
            let receipts = ReceiptCounter::default();
            receipts.count_until_closed(first_read.chain(second_read));

            receipts.wait_for_receipts(1).unwrap();
            let error = receipts.wait_for_receipts(2).unwrap_err().to_string();
            assert!(error.contains("ERROR"), "{error}");
        }

        let mut responses = &responses[..];
        expect_frame(&mut responses, "RECEIPT").unwrap();
        expect_frame(&mut responses, "RECEIPT").unwrap_err();
    }
}
