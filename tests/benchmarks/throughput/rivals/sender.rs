//! Sends lines to a rival, at full speed or at a fixed rate.

use std::collections::HashMap;
use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::rival::{Rival, WayIn};
use super::sink::Sink;
use crate::lines::{Payload, QUEUE, append_line, append_send_to};
use crate::producer::{self, Sent};

const TICK: Duration = Duration::from_millis(1);
/// The maximum number of lines in one message of a paced stream.
const PACED_LINES_PER_MESSAGE: usize = 100;

/// Pregenerated payloads for the throughput tests, keyed by line count and input protocol.
#[derive(Default)]
pub(crate) struct Payloads(HashMap<(usize, WayIn), Payload>);

impl Payloads {
    /// Sends the lines for `rival` to it, and waits until it confirms them.
    pub(crate) fn send(&mut self, rival: &Rival, to: SocketAddr) -> Result<Sent> {
        let payload = self.prepare(rival);
        match rival.way_in {
            WayIn::Plaintext => producer::plaintext(to, payload, rival.lines),
            WayIn::Stomp { .. } => producer::stomp(to, payload, rival.lines),
        }
    }

    /// Generates the lines now, so that this takes no time during a measurement.
    pub(crate) fn prepare(&mut self, rival: &Rival) -> &Payload {
        self.0.entry((rival.lines, rival.way_in)).or_insert_with(|| match rival.way_in {
            WayIn::Plaintext => Payload::plaintext(rival.lines),
            WayIn::Stomp { lines_per_message } => Payload::stomp(rival.lines, lines_per_message),
        })
    }
}

/// Sends `lines` lines at the rival's `paced_rate`, and records each send time.
pub(crate) fn send_paced(rival: &Rival, to: SocketAddr, lines: usize, sink: &Sink) -> Result<()> {
    let per_message = match rival.way_in {
        WayIn::Plaintext => (rival.paced_rate / 1000).max(1),
        way_in => way_in.lines_per_message().min(PACED_LINES_PER_MESSAGE),
    };
    let mut pacer =
        Clock { rate: rival.paced_rate, per_message, lines, sent: 0, start: Instant::now(), sink };

    match rival.way_in {
        WayIn::Plaintext => {
            let mut stream = connect(to)?;
            while let Some(lines) = pacer.next() {
                stream.write_all(&text(lines))?;
            }
            Ok(stream.shutdown(Shutdown::Write)?)
        }
        WayIn::Stomp { .. } => send_paced_frames(connect(to)?, &mut pacer),
    }
}

/// Sends messages at a fixed rate. Receipts are requested but ignored, so that the rival does the same work per message
/// as in the throughput test.
fn send_paced_frames(mut stream: TcpStream, pacer: &mut Clock<'_>) -> Result<()> {
    producer::open_session(&mut stream)?;
    let mut responses = stream.try_clone()?;

    thread::scope(|threads| {
        threads.spawn(move || io::copy(&mut responses, &mut io::sink()));

        let mut send = || {
            while let Some(lines) = pacer.next() {
                let number = lines.start;
                let mut frame = Vec::new();
                append_send_to(QUEUE, number, &text(lines), &mut frame);
                stream.write_all(&frame)?;
            }

            // If the session ended now, messages that the rival has not read yet would be lost.
            pacer.sink.wait_for_lines(pacer.lines, super::sink::FIRST_LIMIT);
            Ok(())
        };
        let result = send();

        // Stop the thread that reads responses.
        stream.shutdown(Shutdown::Both).ok();
        result
    })
}

/// Decides when each message is due.
struct Clock<'a> {
    rate: usize,
    per_message: usize,
    lines: usize,
    sent: usize,
    start: Instant,
    sink: &'a Sink,
}

impl Clock<'_> {
    /// Waits until the next message is due, records the send time of its lines, and returns their numbers.
    fn next(&mut self) -> Option<Range<usize>> {
        if self.sent >= self.lines {
            return None;
        }

        let due = Duration::from_secs_f64(self.sent as f64 / self.rate as f64);
        while self.start.elapsed() < due {
            thread::sleep(TICK.min(due.saturating_sub(self.start.elapsed())));
        }

        let lines = self.sent..self.sent + self.per_message;
        self.sent = lines.end;
        if let Some(stamps) = self.sink.arrivals().stamps() {
            stamps.stamp(lines.clone());
        }
        Some(lines)
    }
}

fn text(lines: Range<usize>) -> Vec<u8> {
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
