//! A STOMP upstream stub that counts lines and sends receipts immediately, so that it is never the bottleneck. It
//! supports only the frames that an agent sends.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ::tests::ports::TestPort;
use ::tests::wait::{ok_if, poll_until};
use anyhow::{Result, ensure};
use memchr::{memchr, memmem};

use crate::lines::count_body_lines;

/// The minimum free space in the buffer before a read.
const READ_BYTES: usize = 1024 * 1024;
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(600);

/// Called with the body of each SEND when it arrives.
type SendBodyCallback = dyn Fn(&[u8]) + Send + Sync;

/// A stub that listens until it is dropped.
pub(crate) struct CountingUpstream {
    address: SocketAddr,
    counts: Arc<Mutex<UpstreamStubState>>,
    stopped: Arc<AtomicBool>,
}

/// The counts of everything that has arrived.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct UpstreamTotals {
    pub(crate) lines: u64,
    sends: u64,
    /// The spool rows in these SENDs, according to their `packetboat-seq` headers.
    rows: u64,
    /// From the first SEND to the last.
    pub(crate) elapsed: Duration,
}

impl UpstreamTotals {
    pub(crate) fn sends_f64(&self) -> f64 {
        self.sends as f64
    }

    pub(crate) fn rows_f64(&self) -> f64 {
        self.rows as f64
    }
}

#[derive(Debug, Default)]
struct UpstreamStubState {
    received: UpstreamTotals,
    first_send_at: Option<Instant>,
}

impl CountingUpstream {
    /// Listens on `port`.
    pub(crate) fn start(port: &TestPort) -> Self {
        Self::start_with_callback(port, |_| ())
    }

    /// Like [`CountingUpstream::start`], but calls `watch` with each SEND body before sending the receipt.
    pub(crate) fn start_with_callback(
        port: &TestPort,
        watch: impl Fn(&[u8]) + Send + Sync + 'static,
    ) -> Self {
        let watch: Arc<SendBodyCallback> = Arc::new(watch);
        let listener = port.listen();
        let address = port.address();
        let upstream = Self { address, counts: Arc::default(), stopped: Arc::default() };

        let counts = Arc::clone(&upstream.counts);
        let stopped = Arc::clone(&upstream.stopped);
        thread::spawn(move || {
            for connection in listener
                .incoming()
                .take_while(|_| !stopped.load(Ordering::SeqCst))
                .flatten()
            {
                let counts = Arc::clone(&counts);
                let watch = Arc::clone(&watch);
                thread::spawn(move || serve(connection, &counts, &*watch));
            }
        });
        upstream
    }

    /// The counts so far.
    pub(crate) fn totals(&self) -> UpstreamTotals {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner).received
    }

    /// When the first SEND arrived.
    pub(crate) fn first_send_at(&self) -> Option<Instant> {
        self.counts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .first_send_at
    }

    /// Waits until `lines` lines have arrived.
    pub(crate) fn wait_for_lines(&self, lines: u64) {
        poll_until(ARRIVAL_TIMEOUT, "all lines at the upstream", || {
            let received = self.totals().lines;
            ok_if(received >= lines, format!("{received} of {lines}"))
        });
    }
}

impl Drop for CountingUpstream {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Wake the accept thread so that it exits. An error means that it has already exited.
        TcpStream::connect(self.address).ok();
    }
}

/// Serves one session until it closes. The agent sees an error in the stub as a disconnect.
fn serve(
    mut connection: TcpStream,
    counts: &Mutex<UpstreamStubState>,
    watch: &SendBodyCallback,
) -> Result<()> {
    connection.set_nodelay(true)?;
    let mut buffer = vec![0; 4 * READ_BYTES];
    let mut filled = 0;
    let mut responses = Vec::new();

    loop {
        if buffer.len() - filled < READ_BYTES {
            buffer.resize(2 * buffer.len(), 0);
        }
        let read = connection.read(&mut buffer[filled..])?;
        if read == 0 {
            return Ok(());
        }
        filled += read;

        let mut parsed_bytes = 0;
        let mut increment = UpstreamTotals::default();
        while let Some(bytes) =
            handle_frame(&buffer[parsed_bytes..filled], &mut increment, &mut responses, watch)?
        {
            parsed_bytes += bytes;
        }
        buffer.copy_within(parsed_bytes..filled, 0);
        filled -= parsed_bytes;

        add_to_totals(&increment, counts);
        connection.write_all(&responses)?;
        responses.clear();
    }
}

fn add_to_totals(increment: &UpstreamTotals, counts: &Mutex<UpstreamStubState>) {
    if increment.sends == 0 {
        return;
    }

    let mut counts = counts.lock().unwrap_or_else(PoisonError::into_inner);
    let now = Instant::now();
    let first = *counts.first_send_at.get_or_insert(now);
    let UpstreamTotals { lines, sends, rows, elapsed } = &mut counts.received;
    *lines += increment.lines;
    *sends += increment.sends;
    *rows += increment.rows;
    *elapsed = now - first;
}

/// Processes the first frame in `bytes` and returns its length. `None` while it is incomplete.
fn handle_frame(
    bytes: &[u8],
    increment: &mut UpstreamTotals,
    responses: &mut Vec<u8>,
    watch: &SendBodyCallback,
) -> Result<Option<usize>> {
    let head_start = bytes.iter().take_while(|&&byte| byte == b'\n').count();
    let frame = &bytes[head_start..];
    let Some(head_end) = memmem::find(frame, b"\n\n") else {
        // Consume the heartbeats before an incomplete frame.
        return Ok(if head_start > 0 { Some(head_start) } else { None });
    };
    let head = &frame[..head_end + 1];

    let body_start = head_end + 2;
    let length = header_value(head, "content-length").map_or(Ok(0), str::parse::<usize>)?;
    let Some(end) = frame.get(body_start + length) else {
        return Ok(None);
    };
    ensure!(*end == 0, "a frame does not end in NUL");

    if head.starts_with(b"SEND\n") {
        let body = &frame[body_start..body_start + length];
        watch(body);
        handle_send(head, body, increment, responses)?;
    } else if head.starts_with(b"CONNECT\n") || head.starts_with(b"STOMP\n") {
        responses.extend_from_slice(b"CONNECTED\nversion:1.2\nserver:test\nheart-beat:0,0\n\n\0");
    }
    Ok(Some(head_start + body_start + length + 1))
}

fn handle_send(
    head: &[u8],
    body: &[u8],
    increment: &mut UpstreamTotals,
    responses: &mut Vec<u8>,
) -> Result<()> {
    if let Some((first, last)) =
        header_value(head, "packetboat-seq").and_then(|numbers| numbers.split_once('-'))
    {
        increment.rows += last.parse::<u64>()? + 1 - first.parse::<u64>()?;
    }
    increment.sends += 1;
    increment.lines += count_body_lines(body);

    if let Some(id) = header_value(head, "receipt") {
        responses.extend_from_slice(format!("RECEIPT\nreceipt-id:{id}\n\n\0").as_bytes());
    }
    Ok(())
}

/// The value of a header that needs no unescaping.
fn header_value<'a>(head: &'a [u8], name: &str) -> Option<&'a str> {
    let mut rest = head;
    while let Some(end) = memchr(b'\n', rest) {
        let line = &rest[..end];
        let after = &rest[end + 1..];
        if let Some(value) = line
            .strip_prefix(name.as_bytes())
            .and_then(|value| value.strip_prefix(b":"))
        {
            return std::str::from_utf8(value).ok();
        }
        rest = after;
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_upstream_counts_rows_and_lines_and_responds_only_to_complete_frames() {
        let frame = b"\nSEND\ndestination:/queue/graphite\nreceipt:7\npacketboat-seq:3-5\ncontent-length:11\n\na 1 1\nb 2 2\0rest";
        let frame_length = frame.len() - 4;

        for cut in 1..frame_length {
            let mut increment = UpstreamTotals::default();
            let mut responses = Vec::new();
            let parsed_bytes = handle_frame(&frame[..cut], &mut increment, &mut responses, &|_| ()).unwrap();
            assert!(parsed_bytes.is_none_or(|bytes| bytes == 1), "cut at {cut}");
            assert_eq!((increment.sends, responses.len()), (0, 0), "cut at {cut}");
        }

        let mut increment = UpstreamTotals::default();
        let mut responses = Vec::new();
        assert_eq!(handle_frame(frame, &mut increment, &mut responses, &|_| ()).unwrap(), Some(frame_length));
        assert_eq!((increment.lines, increment.rows, increment.sends), (2, 3, 1));
        assert_eq!(responses, b"RECEIPT\nreceipt-id:7\n\n\0");
    }
}
