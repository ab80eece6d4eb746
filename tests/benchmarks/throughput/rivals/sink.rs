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

use super::arrivals::Arrivals;
use super::patience::wait_for;
use super::rival::WayOut;

const CONNECT_LIMIT: Duration = Duration::from_secs(60);
const BETWEEN_DIALS: Duration = Duration::from_millis(10);
/// Longer than any rival takes to notice that its output is up again.
pub(crate) const FIRST_LIMIT: Duration = Duration::from_secs(40);
/// A rival that has sent nothing for this long has no more lines.
const SILENCE: Duration = Duration::from_secs(8);

/// A receiver. Dropping it closes its connections, which takes the rival's output down.
pub(crate) struct Sink {
    shared: Arc<Shared>,
    thread: Option<thread::JoinHandle<()>>,
    listens_on: Option<SocketAddr>,
}

#[derive(Default)]
struct Shared {
    arrivals: Mutex<Arrivals>,
    connections: Mutex<Vec<TcpStream>>,
    connected: AtomicBool,
    closed: CancellationToken,
}

impl Sink {
    /// Listens on `address`, or retries connecting to it until the rival responds. Expects line numbers below `lines`.
    pub(crate) fn open(way_out: WayOut, address: SocketAddr, lines: usize) -> Result<Self> {
        let state = Arc::new(Shared::default());
        *state.arrivals() = Arrivals::new(lines);

        let serve = match way_out {
            WayOut::StompConsumer { prefetch } => {
                return Ok(Self::dial(state, move |state| stomp::consume(address, prefetch, state)));
            }
            WayOut::Plaintext => plaintext::serve,
            WayOut::RemoteWrite => remote_write::serve,
            WayOut::StompUpstream => stomp::serve,
        };
        Self::listen(state, address, serve)
    }

    fn listen(
        state: Arc<Shared>,
        address: SocketAddr,
        serve: fn(TcpStream, &Shared) -> Result<()>,
    ) -> Result<Self> {
        let listener = TcpListener::bind(address).with_context(|| format!("no sink can be on {address}"))?;
        let thread = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                for connection in listener.incoming().take_while(|_| !state.closed.is_cancelled()).flatten() {
                    let state = Arc::clone(&state);
                    // An error on a connection shows up as missing lines.
                    thread::spawn(move || state.keep(&connection).and_then(|()| serve(connection, &state)));
                }
            }
        });
        Ok(Self { shared: state, thread: Some(thread), listens_on: Some(address) })
    }

    fn dial(state: Arc<Shared>, consume: impl Fn(&Shared) -> Result<()> + Send + 'static) -> Self {
        let thread = thread::spawn({
            let state = Arc::clone(&state);
            move || {
                while !state.closed.is_cancelled() {
                    // The rival may not listen yet. A later error shows up as missing lines.
                    if consume(&state).is_err() {
                        thread::sleep(BETWEEN_DIALS);
                    }
                }
            }
        });
        Self { shared: state, thread: Some(thread), listens_on: None }
    }

    /// Waits until there is a connection.
    pub(crate) fn wait_until_connected(&self) -> Result<()> {
        let connected = || Ok(self.shared.connected.load(Ordering::SeqCst).then_some(()));
        wait_for(CONNECT_LIMIT, "a connection to the sink", connected)
    }

    /// Replaces the record of arrivals. From now on, these lines are expected.
    pub(crate) fn expect(&self, arrivals: Arrivals) {
        *self.shared.arrivals() = arrivals;
    }

    /// The lines that have arrived.
    pub(crate) fn arrivals(&self) -> MutexGuard<'_, Arrivals> {
        self.shared.arrivals()
    }

    /// Waits until `lines` lines have arrived, or until no more arrive. The first line may take up to
    /// `first_limit`.
    pub(crate) fn wait_for_lines(&self, lines: usize, first_limit: Duration) {
        let start = Instant::now();

        // The probe always succeeds eventually, so no further timeout is needed.
        wait_for(Duration::MAX, "lines", || {
            let arrivals = self.arrivals();
            let is_silent = match arrivals.last {
                Some(last) => last.max(start).elapsed() > SILENCE,
                None => start.elapsed() > first_limit,
            };
            if arrivals.lines >= lines || is_silent { Ok(Some(())) } else { Ok(None) }
        })
        .ok();
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        self.shared.closed.cancel();
        for connection in self.shared.connections().drain(..) {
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

impl Shared {
    fn arrivals(&self) -> MutexGuard<'_, Arrivals> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connections(&self) -> MutexGuard<'_, Vec<TcpStream>> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Registers a connection to be closed when the sink is dropped.
    fn keep(&self, connection: &TcpStream) -> Result<()> {
        connection.set_nodelay(true)?;
        self.connections().push(connection.try_clone()?);
        self.connected.store(true, Ordering::SeqCst);
        Ok(())
    }
}
