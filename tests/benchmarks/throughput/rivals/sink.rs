//! Receives a rival's output over any of the supported push or pull protocols.

mod plaintext;
mod remote_write;
mod stomp;

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio_util::sync::CancellationToken;

use super::arrivals::ArrivalTracker;
use super::rival::RivalOutputProtocol;
use super::wait::wait_for;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_millis(10);
/// Longer than any rival takes to notice that its output is up again.
pub(crate) const FIRST_LINE_TIMEOUT: Duration = Duration::from_secs(40);
/// A rival that has sent nothing for this long has no more lines.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(8);

/// A receiver. Dropping it closes its connections, which takes the rival's output down.
pub(crate) struct RivalSink {
    state: Arc<RivalSinkState>,
    thread: Option<thread::JoinHandle<()>>,
    listens_on: Option<SocketAddr>,
}

#[derive(Default)]
struct RivalSinkState {
    arrivals: Mutex<ArrivalTracker>,
    connections: Mutex<Vec<TcpStream>>,
    connected: AtomicBool,
    closed: CancellationToken,
}

impl RivalSink {
    /// Listens on `address`, or retries connecting to it until the rival responds. Expects line numbers below `lines`.
    pub(crate) fn open(way_out: RivalOutputProtocol, address: SocketAddr, lines: usize) -> Result<Self> {
        let state = Arc::new(RivalSinkState::default());
        *state.arrivals() = ArrivalTracker::new(lines);

        let serve = match way_out {
            RivalOutputProtocol::StompConsumer { prefetch } => {
                return Ok(Self::spawn_consumer(state, move |state| {
                    stomp::consume(address, prefetch, state)
                }));
            }
            RivalOutputProtocol::Plaintext => plaintext::serve,
            RivalOutputProtocol::RemoteWrite => remote_write::serve,
            RivalOutputProtocol::StompUpstream => stomp::serve,
        };
        Self::listen(state, address, serve)
    }

    fn listen(
        state: Arc<RivalSinkState>,
        address: SocketAddr,
        serve: fn(TcpStream, &RivalSinkState) -> Result<()>,
    ) -> Result<Self> {
        let listener = TcpListener::bind(address).with_context(|| format!("no sink can be on {address}"))?;
        let thread = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                for connection in listener
                    .incoming()
                    .take_while(|_| !state.closed.is_cancelled())
                    .flatten()
                {
                    let state = Arc::clone(&state);
                    // An error on a connection shows up as missing lines.
                    thread::spawn(move || {
                        state
                            .register_connection(&connection)
                            .and_then(|()| serve(connection, &state))
                    });
                }
            }
        });
        Ok(Self { state, thread: Some(thread), listens_on: Some(address) })
    }

    fn spawn_consumer(
        state: Arc<RivalSinkState>,
        consume: impl Fn(&RivalSinkState) -> Result<()> + Send + 'static,
    ) -> Self {
        let thread = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                while !state.closed.is_cancelled() {
                    // The rival may not listen yet. A later error shows up as missing lines.
                    if consume(&state).is_err() {
                        thread::sleep(RECONNECT_DELAY);
                    }
                }
            }
        });
        Self { state, thread: Some(thread), listens_on: None }
    }

    /// Waits until there is a connection.
    pub(crate) fn wait_until_connected(&self) -> Result<()> {
        let connected = || Ok(self.state.connected.load(Ordering::SeqCst).then_some(()));
        wait_for(CONNECT_TIMEOUT, "a connection to the sink", connected)
    }

    /// Replaces the record of arrivals. From now on, these lines are expected.
    pub(crate) fn reset_arrivals(&self, arrivals: ArrivalTracker) {
        *self.state.arrivals() = arrivals;
    }

    /// The lines that have arrived.
    pub(crate) fn arrivals(&self) -> MutexGuard<'_, ArrivalTracker> {
        self.state.arrivals()
    }

    /// Waits until `lines` lines have arrived, or until no more arrive. The first line may take up to
    /// `first_limit`.
    pub(crate) fn wait_for_lines(&self, lines: usize, first_limit: Duration) {
        let start = Instant::now();

        // The probe always succeeds eventually, so no further timeout is needed.
        wait_for(Duration::MAX, "lines", || {
            let arrivals = self.arrivals();
            let is_silent = match arrivals.last_arrival_at {
                Some(last) => last.max(start).elapsed() > SILENCE_TIMEOUT,
                None => start.elapsed() > first_limit,
            };
            if arrivals.lines >= lines || is_silent {
                Ok(Some(()))
            } else {
                Ok(None)
            }
        })
        .ok();
    }
}

impl Drop for RivalSink {
    fn drop(&mut self) {
        self.state.closed.cancel();
        for connection in self.state.connections().drain(..) {
            // The other side may have closed it already.
            connection.shutdown(Shutdown::Both).ok();
        }

        if let Some(address) = self.listens_on {
            // This wakes the accepting thread.
            TcpStream::connect(address).ok();
        }
        if let Some(thread) = self.thread.take() {
            // Joining guarantees that the listener or consumer connection is closed.
            thread.join().ok();
        }
    }
}

impl RivalSinkState {
    fn arrivals(&self) -> MutexGuard<'_, ArrivalTracker> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connections(&self) -> MutexGuard<'_, Vec<TcpStream>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection to be closed when the sink is dropped.
    fn register_connection(&self, connection: &TcpStream) -> Result<()> {
        connection.set_nodelay(true)?;
        self.connections().push(connection.try_clone()?);
        self.connected.store(true, Ordering::SeqCst);
        Ok(())
    }
}
