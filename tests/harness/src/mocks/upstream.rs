//! A scripted next hop that can acknowledge, reject or ignore each frame, or close the connection.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::checks::ledger::PointLedger;
use crate::clients::stomp::{RawStompFrame, StompConnection};
use crate::ports::TestPort;

/// The heartbeat interval.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(2);

/// The response to a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MockStompResponse {
    /// Responds to CONNECT with CONNECTED, and to other frames with the requested receipt. Only this variant and
    /// [`MockStompResponse::AcceptAndClose`] record a SEND's lines in the ledger.
    Accept,
    /// Responds like [`MockStompResponse::Accept`], then closes the connection.
    AcceptAndClose,
    /// Sends an ERROR with this message, then closes the connection.
    Error(&'static str),
    /// Closes the connection.
    Close,
    /// Does nothing.
    Ignore,
}

/// Chooses the response to a client frame.
type UpstreamScript = Box<dyn Fn(&RawStompFrame) -> MockStompResponse + Send + Sync>;

/// A STOMP upstream. It sends heartbeats regardless of the script.
pub struct MockStompUpstream {
    port: TestPort,
    state: Arc<MockStompState>,
}

struct MockStompState {
    script: Mutex<UpstreamScript>,
    connect_times: Mutex<Vec<Instant>>,
    ledger: PointLedger,
    stopped: AtomicBool,
}

impl MockStompUpstream {
    /// Starts an upstream that follows `script`.
    pub fn new(script: impl Fn(&RawStompFrame) -> MockStompResponse + Send + Sync + 'static) -> Self {
        let port = TestPort::reserve();
        let listener = port.listen();
        let state = Arc::new(MockStompState {
            script: Mutex::new(Box::new(script)),
            connect_times: Mutex::default(),
            ledger: PointLedger::default(),
            stopped: AtomicBool::new(false),
        });

        std::thread::spawn({
            let state = Arc::clone(&state);
            move || state.run_accept_loop(&listener)
        });
        Self { port, state }
    }

    /// Starts an upstream that confirms everything.
    pub fn accepting_all() -> Self {
        Self::new(|_| MockStompResponse::Accept)
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Replaces the script, for open sessions too.
    pub fn set_script(&self, script: impl Fn(&RawStompFrame) -> MockStompResponse + Send + Sync + 'static) {
        *lock(&self.state.script) = Box::new(script);
    }

    /// The lines that it has confirmed.
    pub fn ledger(&self) -> &PointLedger {
        &self.state.ledger
    }

    /// The number of connections accepted so far.
    pub fn connection_count(&self) -> usize {
        lock(&self.state.connect_times).len()
    }

    /// The time from the first connection to connection number `count` (one-based), or `None` if there were fewer.
    pub fn time_to_nth_connection(&self, count: usize) -> Option<Duration> {
        let connect_times = lock(&self.state.connect_times);
        let first = *connect_times.first()?;
        let last = *connect_times.get(count.checked_sub(1)?)?;
        Some(last - first)
    }
}

impl Drop for MockStompUpstream {
    fn drop(&mut self) {
        self.state.stopped.store(true, Ordering::SeqCst);
        // Wake the accept thread so that it exits. An error means that it has already exited.
        TcpStream::connect(self.address()).ok();
    }
}

impl MockStompState {
    fn run_accept_loop(self: &Arc<Self>, listener: &TcpListener) {
        for stream in listener.incoming() {
            if self.stopped.load(Ordering::SeqCst) {
                return;
            }
            let Ok(stream) = stream else { continue };
            lock(&self.connect_times).push(Instant::now());

            let state = Arc::clone(self);
            // An error closes only this session. The script also applies to later sessions.
            std::thread::spawn(move || state.serve_connection(stream));
        }
    }

    fn serve_connection(&self, stream: TcpStream) -> io::Result<()> {
        let heartbeat_stream = stream.try_clone()?;
        let (mut session, mut frame) = StompConnection::accept(stream)?;
        std::thread::spawn(move || send_heartbeats(heartbeat_stream));

        while self.respond(&mut session, &frame)? {
            frame = session.read_frame()?;
        }
        session.socket().shutdown(std::net::Shutdown::Both)
    }

    /// Responds to a frame. Returns whether the session continues.
    fn respond(&self, session: &mut StompConnection, frame: &RawStompFrame) -> io::Result<bool> {
        let response = (*lock(&self.script))(frame);
        match response {
            MockStompResponse::Accept | MockStompResponse::AcceptAndClose => {
                self.accept_frame(session, frame)?
            }
            MockStompResponse::Error(message) => {
                session.write_frame("ERROR", &[("message", message)], b"")?
            }
            MockStompResponse::Close | MockStompResponse::Ignore => {}
        }
        Ok(matches!(response, MockStompResponse::Accept | MockStompResponse::Ignore))
    }

    fn accept_frame(&self, session: &mut StompConnection, frame: &RawStompFrame) -> io::Result<()> {
        match frame.command.as_str() {
            "CONNECT" | "STOMP" => {
                let headers = [("version", "1.2"), ("server", "test"), ("heart-beat", "2000,2000")];
                session.write_frame("CONNECTED", &headers, b"")
            }
            "SEND" => {
                for line in frame.body.split(|byte| *byte == b'\n') {
                    self.ledger.record_line(line);
                }
                session.send_receipt(frame)
            }
            _ => session.send_receipt(frame),
        }
    }
}

/// Sends heartbeats until the connection closes.
fn send_heartbeats(mut stream: TcpStream) {
    while stream.write_all(b"\n").is_ok() {
        std::thread::sleep(HEARTBEAT_INTERVAL);
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no script panics")
}
