//! Relays one proxied connection, with one thread per direction.

use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use socket2::SockRef;

use super::{Direction, Line};
use crate::checks::in_flight::{Flight, Session};
use crate::checks::ledger::Reader;

/// How long a thread may take to notice a change of its relay.
const POLL: Duration = Duration::from_millis(5);
const CHUNK_BYTES: usize = 16 * 1024;
/// The maximum number of bytes in flight per direction.
const QUEUE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// With a rate limit, the queue holds this much transmission time in addition to the delay.
const THROTTLE_BUFFER: Duration = Duration::from_millis(50);
/// The pause between writes while nothing more can be read.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// A client and its upstream. Both sockets close once both threads have exited.
#[derive(Debug)]
pub(super) struct Relay {
    client: TcpStream,
    upstream: TcpStream,
    line: Arc<Line>,
    ended: AtomicBool,
    half_closed_by_client: AtomicBool,
    reader: Mutex<Reader>,
    session: Mutex<Session>,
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

impl Relay {
    pub(super) fn start(client: TcpStream, upstream: TcpStream, proxy: &Arc<Line>) -> io::Result<Weak<Self>> {
        for socket in [&client, &upstream] {
            socket.set_nonblocking(false)?;
            socket.set_nodelay(true)?;
            socket.set_read_timeout(Some(POLL))?;
            socket.set_write_timeout(Some(POLL))?;
            reset_on_close(socket)?;
        }

        let relay = Arc::new(Self {
            client,
            upstream,
            line: Arc::clone(proxy),
            ended: AtomicBool::new(false),
            half_closed_by_client: AtomicBool::new(false),
            reader: Mutex::default(),
            session: Mutex::default(),
        });

        for direction in [Direction::Up, Direction::Down] {
            let relay = Arc::clone(&relay);
            std::thread::spawn(move || Pump::new(&relay, direction).run());
        }
        Ok(Arc::downgrade(&relay))
    }

    /// Aborts the connection with an RST to both sides.
    pub(super) fn reset(&self) {
        for socket in [&self.client, &self.upstream] {
            // A socket that is gone needs no RST.
            reset_on_close(socket).ok();
        }
        self.ended.store(true, Ordering::SeqCst);
    }

    /// Closes the connection with a FIN to both sides.
    pub(super) fn close(&self) {
        for socket in [&self.client, &self.upstream] {
            // A socket that is gone needs no FIN.
            send_fin(socket).ok();
        }
        self.ended.store(true, Ordering::SeqCst);
    }

    fn has_ended(&self) -> bool {
        self.ended.load(Ordering::SeqCst)
    }

    /// Records bytes that the upstream's kernel has accepted.
    fn passed_up(&self, bytes: &[u8]) {
        if let Some(ledger) = &self.line.ledger {
            self.reader().take(bytes, ledger);
        }
    }

    /// Its STOMP session, if the proxy records the batches in flight.
    fn watched(&self) -> Option<(MutexGuard<'_, Session>, &Flight)> {
        let monitor = self.line.flight.as_deref()?;
        Some((self.session.lock().expect("no code panics while it reads"), monitor))
    }

    /// The number of forwarded lines that are unconfirmed.
    pub(super) fn unconfirmed_lines(&self) -> u64 {
        self.reader().unconfirmed_lines()
    }

    fn reader(&self) -> MutexGuard<'_, Reader> {
        self.reader.lock().expect("no code panics while it reads")
    }

    /// Handles the FIN of a Graphite. After the client's half-close, the FIN is the receipt for all lines. A
    /// FIN before that means that lines are lost.
    ///
    /// Without a proxy, Graphite's kernel would respond with an RST to bytes that arrive after an early close. Through
    /// the proxy, an early FIN could race with the client's last bytes and look like a receipt, so the client gets an
    /// RST instead.
    fn upstream_said_fin(&self) {
        let Some(ledger) = &self.line.ledger else { return };
        if self.half_closed_by_client.load(Ordering::SeqCst) {
            let lines = self.reader().confirm(ledger);
            self.line.confirmed().push((Instant::now(), lines));
        } else {
            self.reset();
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let (Some(ledger), Ok(reader)) = (&self.line.ledger, self.reader.lock()) {
            reader.end(ledger);
            self.line.lost_lines.fetch_add(reader.unconfirmed_lines(), Ordering::SeqCst);
        }
        if let (Some(monitor), Ok(session)) = (&self.line.flight, self.session.lock()) {
            session.end(monitor);
        }
    }
}

/// Copies the bytes of one direction.
struct Pump<'a> {
    relay: &'a Relay,
    direction: Direction,
    from: &'a TcpStream,
    to: &'a TcpStream,
    passed: &'a AtomicU64,
    /// Chunks that were read, each with the time at which it may be written.
    queue: VecDeque<(Instant, Vec<u8>)>,
    queued_bytes: usize,
    buffer: Vec<u8>,
    at_end: bool,
}

impl<'a> Pump<'a> {
    fn new(relay: &'a Relay, direction: Direction) -> Self {
        let (from, to) = match direction {
            Direction::Up => (&relay.client, &relay.upstream),
            Direction::Down => (&relay.upstream, &relay.client),
        };

        Self {
            relay,
            direction,
            from,
            to,
            passed: relay.line.bytes(direction),
            queue: VecDeque::new(),
            queued_bytes: 0,
            buffer: vec![0; CHUNK_BYTES],
            at_end: false,
        }
    }

    /// Runs until both sides have closed this direction, or the relay ends.
    fn run(mut self) {
        while !self.relay.has_ended() {
            if self.relay.line.is_held() {
                std::thread::sleep(POLL);
                continue;
            }

            if self.transfer().is_err() {
                self.relay.reset();
            } else if self.at_end && self.queue.is_empty() {
                self.pass_end_on();
                return;
            }
        }
    }

    /// Reads at most one chunk, and writes all chunks that are due.
    fn transfer(&mut self) -> io::Result<()> {
        self.read()?;
        self.write_what_is_due()
    }

    fn read(&mut self) -> io::Result<()> {
        if self.at_end || self.queued_bytes > self.queue_bytes_max() {
            std::thread::sleep(DRAIN_POLL_INTERVAL);
            return Ok(());
        }

        match self.from.read(&mut self.buffer) {
            Ok(0) => self.at_end = true,
            Ok(length) => {
                let chunk = self.buffer[..length].to_vec();
                if let Some((mut session, _)) = self.relay.watched()
                    && self.direction == Direction::Down
                {
                    session.came_down(&chunk);
                }

                self.queued_bytes += length;
                let due_at = self.relay.line.leaves_at(self.direction, length) + self.relay.line.delay();
                self.queue.push_back((due_at, chunk));
            }
            Err(error) if is_timeout(&error) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// The queue capacity in bytes. With a rate limit, this is the bandwidth-delay product plus [`THROTTLE_BUFFER`].
    fn queue_bytes_max(&self) -> usize {
        let Some(bytes_per_second) = self.relay.line.bytes_per_second_max() else {
            return QUEUE_BYTES_MAX;
        };

        let milliseconds = self.relay.line.delay().as_millis() + THROTTLE_BUFFER.as_millis();
        usize::try_from(u128::from(bytes_per_second) * milliseconds / 1000).unwrap_or(usize::MAX)
    }

    fn write_what_is_due(&mut self) -> io::Result<()> {
        while let Some((due_at, chunk)) = self.queue.front_mut() {
            if *due_at > Instant::now() || self.relay.line.is_held() {
                return Ok(());
            }

            let allowed_bytes = self.relay.line.allow(self.direction, chunk.len());
            if allowed_bytes == 0 {
                self.relay.line.blow();
                return Ok(());
            }

            let written_bytes =
                write_as_far_as_possible(self.relay, self.direction, self.to, &chunk[..allowed_bytes])?;
            self.relay.line.give_back(self.direction, allowed_bytes - written_bytes);
            if self.direction == Direction::Up {
                self.relay.passed_up(&chunk[..written_bytes]);
            }
            self.passed.fetch_add(written_bytes as u64, Ordering::SeqCst);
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

    fn pass_end_on(&self) {
        match self.direction {
            Direction::Up => self.relay.half_closed_by_client.store(true, Ordering::SeqCst),
            Direction::Down => self.relay.upstream_said_fin(),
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
fn write_as_far_as_possible(
    relay: &Relay,
    direction: Direction,
    mut to: &TcpStream,
    bytes: &[u8],
) -> io::Result<usize> {
    // Hold the lock during the write, so that a response is never recorded before its request.
    let mut tracked_session = relay.watched();
    let written_bytes = match to.write(bytes) {
        Ok(written_bytes) => written_bytes,
        Err(error) if is_timeout(&error) => 0,
        Err(error) => return Err(error),
    };

    if let Some((session, monitor)) = &mut tracked_session {
        match direction {
            Direction::Up => session.went_up(&bytes[..written_bytes], monitor),
            Direction::Down => session.went_down(&bytes[..written_bytes]),
        }
    }
    Ok(written_bytes)
}

fn is_timeout(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted)
}
