//! Sends lines to a rival, at full speed or at a fixed rate.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::rival::{RivalConfig, RivalInputProtocol};
use super::sink::RivalSink;
use crate::lines::{BenchPayload, QUEUE, append_line, append_send_frame};
use crate::producer::{self, TransferStats};

const TICK: Duration = Duration::from_millis(1);
/// The maximum number of lines in one message of a paced stream.
const PACED_LINES_PER_MESSAGE: usize = 100;

/// Pregenerated payloads for the throughput tests, keyed by line count and input protocol.
#[derive(Default)]
pub(crate) struct PayloadCache(HashMap<(usize, RivalInputProtocol), BenchPayload>);

impl PayloadCache {
    /// Sends the lines for `rival` to it, and waits until it confirms them.
    pub(crate) fn send(&mut self, rival: &RivalConfig, to: SocketAddr) -> Result<TransferStats> {
        let payload = self.prepare(rival);
        match rival.input {
            RivalInputProtocol::Plaintext => producer::send_plaintext(to, payload, rival.lines),
            RivalInputProtocol::Stomp { .. } => producer::send_stomp(to, payload, rival.lines),
        }
    }

    /// Generates the lines now, so that this takes no time during a measurement.
    pub(crate) fn prepare(&mut self, rival: &RivalConfig) -> &BenchPayload {
        self.0
            .entry((rival.lines, rival.input))
            .or_insert_with(|| match rival.input {
                RivalInputProtocol::Plaintext => BenchPayload::plaintext(rival.lines),
                RivalInputProtocol::Stomp { lines_per_message } => {
                    BenchPayload::stomp(rival.lines, lines_per_message)
                }
            })
    }
}

/// Sends `lines` lines at the rival's `paced_rate`, and records each send time.
pub(crate) fn send_paced(rival: &RivalConfig, to: SocketAddr, lines: usize, sink: &RivalSink) -> Result<()> {
    let per_message = match rival.input {
        RivalInputProtocol::Plaintext => (rival.paced_rate / 1000).max(1),
        way_in => way_in.lines_per_message().min(PACED_LINES_PER_MESSAGE),
    };
    let mut pacer = MessagePacer {
        rate: rival.paced_rate,
        per_message,
        lines,
        sent: 0,
        start: Instant::now(),
        sink,
    };

    match rival.input {
        RivalInputProtocol::Plaintext => {
            let mut stream = connect(to)?;
            while let Some(lines) = pacer.wait_for_next_message() {
                stream.write_all(&generate_lines(lines))?;
            }
            Ok(stream.shutdown(Shutdown::Write)?)
        }
        RivalInputProtocol::Stomp { .. } => send_paced_frames(connect(to)?, &mut pacer),
    }
}

/// Sends messages at a fixed rate. Receipts are requested but ignored, so that the rival does the same work per message
/// as in the throughput test.
fn send_paced_frames(mut stream: TcpStream, pacer: &mut MessagePacer<'_>) -> Result<()> {
    producer::open_session(&mut stream)?;
    let mut responses = stream.try_clone()?;

    thread::scope(|threads| {
        threads.spawn(move || io::copy(&mut responses, &mut io::sink()));

        let mut send = || {
            while let Some(lines) = pacer.wait_for_next_message() {
                let number = lines.start;
                let mut frame = Vec::new();
                append_send_frame(QUEUE, number, &generate_lines(lines), &mut frame);
                stream.write_all(&frame)?;
            }

            // If the session ended now, messages that the rival has not read yet would be lost.
            pacer
                .sink
                .wait_for_lines(pacer.lines, super::sink::FIRST_LINE_TIMEOUT);
            Ok(())
        };
        let result = send();

        // Stop the thread that reads responses.
        stream.shutdown(Shutdown::Both).ok();
        result
    })
}

/// Decides when each message is due.
struct MessagePacer<'a> {
    rate: usize,
    per_message: usize,
    lines: usize,
    sent: usize,
    start: Instant,
    sink: &'a RivalSink,
}

impl MessagePacer<'_> {
    /// Waits until the next message is due, records the send time of its lines, and returns their numbers.
    fn wait_for_next_message(&mut self) -> Option<Range<usize>> {
        if self.sent >= self.lines {
            return None;
        }

        let due = Duration::from_secs_f64(self.sent as f64 / self.rate as f64);
        while self.start.elapsed() < due {
            thread::sleep(TICK.min(due.saturating_sub(self.start.elapsed())));
        }

        let lines = self.sent..self.sent + self.per_message;
        self.sent = lines.end;
        if let Some(stamps) = self.sink.arrivals().send_times() {
            stamps.record_sent(lines.clone());
        }
        Some(lines)
    }
}

fn generate_lines(lines: Range<usize>) -> Vec<u8> {
    let mut text = Vec::new();
    for line in lines {
        append_line(line, &mut text);
    }
    text
}

fn connect(to: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(to).with_context(|| format!("nobody listens on {to}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
