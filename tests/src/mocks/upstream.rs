//! A scripted next hop that can acknowledge, reject or ignore each frame, or close the connection.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use crate::checks::ledger::Ledger;
use crate::clients::stomp::{Frame, Stomp};
use crate::ports::Port;

/// The heartbeat interval.
const BEAT: Duration = Duration::from_secs(2);

/// The response to a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Responds to CONNECT with CONNECTED, and to other frames with the requested receipt. Only this variant and
    /// [`Answer::YesAndClose`] record a SEND's lines in the ledger.
    Yes,
    /// Responds like [`Answer::Yes`], then closes the connection.
    YesAndClose,
    /// Sends an ERROR with this message, then closes the connection.
    Error(&'static str),
    /// Closes the connection.
    Close,
    /// Does nothing.
    Silence,
}

/// Chooses the response to a client frame.
type Script = Box<dyn Fn(&Frame) -> Answer + Send + Sync>;

/// A STOMP upstream. It sends heartbeats regardless of the script.
pub struct Upstream {
    port: Port,
    shared: Arc<Shared>,
}

struct Shared {
    script: Mutex<Script>,
    dials: Mutex<Vec<Instant>>,
    ledger: Ledger,
    stopped: AtomicBool,
}

impl Upstream {
    /// Starts an upstream that follows `script`.
    pub fn new(script: impl Fn(&Frame) -> Answer + Send + Sync + 'static) -> Self {
        let port = Port::free();
        let listener = port.listen();
        let state = Arc::new(Shared {
            script: Mutex::new(Box::new(script)),
            dials: Mutex::default(),
            ledger: Ledger::default(),
            stopped: AtomicBool::new(false),
        });

        std::thread::spawn({
            let state = Arc::clone(&state);
            move || state.accept(&listener)
        });
        Self { port, shared: state }
    }

    /// Starts an upstream that confirms everything.
    pub fn willing() -> Self {
        Self::new(|_| Answer::Yes)
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// Replaces the script, for open sessions too.
    pub fn follow(&self, script: impl Fn(&Frame) -> Answer + Send + Sync + 'static) {
        *locked(&self.shared.script) = Box::new(script);
    }

    /// The lines that it has confirmed.
    pub fn ledger(&self) -> &Ledger {
        &self.shared.ledger
    }

    /// The number of connections accepted so far.
    pub fn dials(&self) -> usize {
        locked(&self.shared.dials).len()
    }

    /// The time from the first connection to connection number `count` (one-based), or `None` if there were fewer.
    pub fn time_of_dials(&self, count: usize) -> Option<Duration> {
        let connect_times = locked(&self.shared.dials);
        let first = *connect_times.first()?;
        let last = *connect_times.get(count.checked_sub(1)?)?;
        Some(last - first)
    }
}

impl Drop for Upstream {
    fn drop(&mut self) {
        self.shared.stopped.store(true, Ordering::SeqCst);
        // Wake the accept thread so that it exits. An error means that it has already exited.
        TcpStream::connect(self.address()).ok();
    }
}

impl Shared {
    fn accept(self: &Arc<Self>, listener: &TcpListener) {
        for stream in listener.incoming() {
            if self.stopped.load(Ordering::SeqCst) {
                return;
            }
            let Ok(stream) = stream else { continue };
            locked(&self.dials).push(Instant::now());

            let state = Arc::clone(self);
            // An error closes only this session. The script also applies to later sessions.
            std::thread::spawn(move || state.serve(stream));
        }
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let heartbeat_stream = stream.try_clone()?;
        let (mut session, mut frame) = Stomp::accept(stream)?;
        std::thread::spawn(move || beat(heartbeat_stream));

        while self.answer(&mut session, &frame)? {
            frame = session.read()?;
        }
        session.socket().shutdown(std::net::Shutdown::Both)
    }

    /// Responds to a frame. Returns whether the session continues.
    fn answer(&self, session: &mut Stomp, frame: &Frame) -> io::Result<bool> {
        let response = (*locked(&self.script))(frame);
        match response {
            Answer::Yes | Answer::YesAndClose => self.take(session, frame)?,
            Answer::Error(message) => session.write("ERROR", &[("message", message)], b"")?,
            Answer::Close | Answer::Silence => {}
        }
        Ok(matches!(response, Answer::Yes | Answer::Silence))
    }

    fn take(&self, session: &mut Stomp, frame: &Frame) -> io::Result<()> {
        match frame.command.as_str() {
            "CONNECT" | "STOMP" => {
                let headers = [("version", "1.2"), ("server", "test"), ("heart-beat", "2000,2000")];
                session.write("CONNECTED", &headers, b"")
            }
            "SEND" => {
                for line in frame.body.split(|byte| *byte == b'\n') {
                    self.ledger.enter(line);
                }
                session.confirm(frame)
            }
            _ => session.confirm(frame),
        }
    }
}

/// Sends heartbeats until the connection closes.
fn beat(mut stream: TcpStream) {
    while stream.write_all(b"\n").is_ok() {
        std::thread::sleep(BEAT);
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no script panics")
}
