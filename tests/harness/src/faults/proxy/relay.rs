//! Relays one proxied connection, with one thread per direction.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use socket2::SockRef;

use super::{FaultProxyState, TrafficDirection};
use crate::checks::in_flight::{InFlightMonitor, TrackedStompSession};
use crate::checks::ledger::LineRecorder;

/// How long a thread may take to notice a change of its relay.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const CHUNK_BYTES: usize = 16 * 1024;
/// The maximum number of bytes in flight per direction.
const MAX_QUEUE_BYTES: usize = 4 * 1024 * 1024;
/// With a rate limit, the queue holds this much transmission time in addition to the delay.
const THROTTLE_BUFFER: Duration = Duration::from_millis(50);
/// The pause between writes while nothing more can be read.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A client and its upstream. Both sockets close once both threads have exited.
#[derive(Debug)]
pub(super) struct ConnectionRelay {
    client: TcpStream,
    upstream: TcpStream,
    proxy: Arc<FaultProxyState>,
    has_ended: AtomicBool,
    half_closed_by_client: AtomicBool,
    recorder: Mutex<LineRecorder>,
    session: Mutex<TrackedStompSession>,
}

/// Makes the kernel send an RST when this socket is closed.
pub(super) fn reset_on_close(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

/// Half-closes the socket, and undoes [`reset_on_close`].
fn send_fin(socket: &TcpStream) -> io::Result<()> {
    SockRef::from(socket).set_linger(None)?;
    socket.shutdown(Shutdown::Write)
}

impl ConnectionRelay {
    pub(super) fn start(
        client: TcpStream,
        upstream: TcpStream,
        proxy: &Arc<FaultProxyState>,
    ) -> io::Result<Weak<Self>> {
        for socket in [&client, &upstream] {
            socket.set_nonblocking(false)?;
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(POLL_INTERVAL))?;
            socket.set_write_timeout(Some(POLL_INTERVAL))?;
            reset_on_close(socket)?;
        }

        let relay = Arc::new(Self {
            client,
            upstream,
            proxy: Arc::clone(proxy),
            has_ended: AtomicBool::new(false),
            half_closed_by_client: AtomicBool::new(false),
            recorder: Mutex::default(),
            session: Mutex::default(),
        });

        for direction in [TrafficDirection::Up, TrafficDirection::Down] {
            let relay = Arc::clone(&relay);
            std::thread::spawn(move || StreamCopier::new(&relay, direction).run());
        }
        Ok(Arc::downgrade(&relay))
    }

    /// Aborts the connection with an RST to both sides.
    pub(super) fn reset(&self) {
        for socket in [&self.client, &self.upstream] {
            // A socket that is gone needs no RST.
            reset_on_close(socket).ok();
        }
        self.has_ended.store(true, Ordering::SeqCst);
    }

    /// Closes the connection with a FIN to both sides.
    pub(super) fn close(&self) {
        for socket in [&self.client, &self.upstream] {
            // A socket that is gone needs no FIN.
            send_fin(socket).ok();
        }
        self.has_ended.store(true, Ordering::SeqCst);
    }

    fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Records bytes that the upstream's kernel has accepted.
    fn on_forwarded_to_upstream(&self, bytes: &[u8]) {
        if let Some(ledger) = &self.proxy.ledger {
            self.lock_recorder().record_bytes(bytes, ledger);
        }
    }

    /// Its STOMP session, if the proxy records the batches in flight.
    fn lock_tracked_session(&self) -> Option<(MutexGuard<'_, TrackedStompSession>, &InFlightMonitor)> {
        let monitor = self.proxy.in_flight.as_deref()?;
        Some((self.session.lock().expect("no code panics while it reads"), monitor))
    }

    /// The number of forwarded lines that are unconfirmed.
    pub(super) fn unconfirmed_lines(&self) -> u64 {
        self.lock_recorder().unconfirmed_lines()
    }

    fn lock_recorder(&self) -> MutexGuard<'_, LineRecorder> {
        self.recorder.lock().expect("no code panics while it reads")
    }

    /// Handles the FIN of a Graphite. After the client's half-close, the FIN is the receipt for all lines. A
    /// FIN before that means that lines are lost.
    ///
    /// Without a proxy, Graphite's kernel would respond with an RST to bytes that arrive after an early close. Through
    /// the proxy, an early FIN could race with the client's last bytes and look like a receipt, so the client gets an
    /// RST instead.
    fn on_upstream_fin(&self) {
        let Some(ledger) = &self.proxy.ledger else { return };
        if self.half_closed_by_client.load(Ordering::SeqCst) {
            let lines = self.lock_recorder().confirm(ledger);
            self.proxy.lock_confirmations().push((Instant::now(), lines));
        } else {
            self.reset();
        }
    }
}

impl Drop for ConnectionRelay {
    fn drop(&mut self) {
        if let (Some(ledger), Ok(reader)) = (&self.proxy.ledger, self.recorder.lock()) {
            reader.on_close(ledger);
            self.proxy
                .lost_lines
                .fetch_add(reader.unconfirmed_lines(), Ordering::SeqCst);
        }
        if let (Some(monitor), Ok(session)) = (&self.proxy.in_flight, self.session.lock()) {
            session.on_close(monitor);
        }
    }
}

/// Copies the bytes of one direction.
struct StreamCopier<'a> {
    relay: &'a ConnectionRelay,
    direction: TrafficDirection,
    from: &'a TcpStream,
    to: &'a TcpStream,
    forwarded_bytes: &'a AtomicU64,
    /// Chunks that were read, each with the time at which it may be written.
    queue: VecDeque<(Instant, Vec<u8>)>,
    queued_bytes: usize,
    buffer: Vec<u8>,
    is_at_eof: bool,
}

impl<'a> StreamCopier<'a> {
    fn new(relay: &'a ConnectionRelay, direction: TrafficDirection) -> Self {
        let (from, to) = match direction {
            TrafficDirection::Up => (&relay.client, &relay.upstream),
            TrafficDirection::Down => (&relay.upstream, &relay.client),
        };

        Self {
            relay,
            direction,
            from,
            to,
            forwarded_bytes: relay.proxy.byte_counter(direction),
            queue: VecDeque::new(),
            queued_bytes: 0,
            buffer: vec![0; CHUNK_BYTES],
            is_at_eof: false,
        }
    }

    /// Runs until both sides have closed this direction, or the relay ends.
    fn run(mut self) {
        while !self.relay.has_ended() {
            if self.relay.proxy.is_stalled() {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            }

            if self.transfer().is_err() {
                self.relay.reset();
            } else if self.is_at_eof && self.queue.is_empty() {
                self.forward_eof();
                return;
            }
        }
    }

    /// Reads at most one chunk, and writes all chunks that are due.
    fn transfer(&mut self) -> io::Result<()> {
        self.read_chunk()?;
        self.write_due_chunks()
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        if self.is_at_eof || self.queued_bytes > self.max_queue_bytes() {
            std::thread::sleep(DRAIN_POLL_INTERVAL);
            return Ok(());
        }

        match self.from.read(&mut self.buffer) {
            Ok(0) => self.is_at_eof = true,
            Ok(length) => {
                let chunk = self.buffer[..length].to_vec();
                if let Some((mut session, _)) = self.relay.lock_tracked_session()
                    && self.direction == TrafficDirection::Down
                {
                    session.on_read_from_upstream(&chunk);
                }

                self.queued_bytes += length;
                let due_at =
                    self.relay.proxy.reserve_bandwidth(self.direction, length) + self.relay.proxy.delay();
                self.queue.push_back((due_at, chunk));
            }
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The queue capacity in bytes. With a rate limit, this is the bandwidth-delay product plus [`THROTTLE_BUFFER`].
    fn max_queue_bytes(&self) -> usize {
        let Some(bytes_per_second) = self.relay.proxy.max_bytes_per_second() else {
            return MAX_QUEUE_BYTES;
        };

        let milliseconds = self.relay.proxy.delay().as_millis() + THROTTLE_BUFFER.as_millis();
        usize::try_from(u128::from(bytes_per_second) * milliseconds / 1000).unwrap_or(usize::MAX)
    }

    fn write_due_chunks(&mut self) -> io::Result<()> {
        while let Some((due_at, chunk)) = self.queue.front_mut() {
            if *due_at > Instant::now() || self.relay.proxy.is_stalled() {
                return Ok(());
            }

            let allowed_bytes = self.relay.proxy.take_byte_budget(self.direction, chunk.len());
            if allowed_bytes == 0 {
                self.relay.proxy.fire_trigger();
                return Ok(());
            }

            let written_bytes =
                write_and_track(self.relay, self.direction, self.to, &chunk[..allowed_bytes])?;
            self.relay
                .proxy
                .refund_byte_budget(self.direction, allowed_bytes - written_bytes);
            if self.direction == TrafficDirection::Up {
                self.relay.on_forwarded_to_upstream(&chunk[..written_bytes]);
            }
            self.forwarded_bytes.fetch_add(written_bytes as u64, Ordering::SeqCst);
            self.queued_bytes -= written_bytes;

            chunk.drain(..written_bytes);
            if chunk.is_empty() {
                self.queue.pop_front();
            } else if written_bytes == 0 {
                return Ok(());
            }
        }
        Ok(())
    }

    fn forward_eof(&self) {
        match self.direction {
            TrafficDirection::Up => self.relay.half_closed_by_client.store(true, Ordering::SeqCst),
            TrafficDirection::Down => self.relay.on_upstream_fin(),
        }
        if self.relay.has_ended() {
            return;
        }

        // From here on, this side closes with a FIN.
        if send_fin(self.to).is_err() {
            self.relay.reset();
        }
    }
}

/// Returns how many bytes `to` has accepted, or 0 if the write timed out.
fn write_and_track(
    relay: &ConnectionRelay,
    direction: TrafficDirection,
    mut to: &TcpStream,
    bytes: &[u8],
) -> io::Result<usize> {
    // Hold the lock during the write, so that a response is never recorded before its request.
    let mut tracked_session = relay.lock_tracked_session();
    let written_bytes = match to.write(bytes) {
        Ok(written_bytes) => written_bytes,
        Err(error) if is_timeout(&error) => 0,
        Err(error) => return Err(error),
    };

    if let Some((session, monitor)) = &mut tracked_session {
        match direction {
            TrafficDirection::Up => session.on_forwarded_to_upstream(&bytes[..written_bytes], monitor),
            TrafficDirection::Down => session.on_forwarded_to_sender(&bytes[..written_bytes]),
        }
    }
    Ok(written_bytes)
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
