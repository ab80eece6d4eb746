//! The Graphite sink. It derives receipts from a protocol that has no acknowledgements.
//!
//! The sink writes lines to a connection and half-closes it. Graphite responds with a FIN once it has read every byte.
//! However, a process exit, a timeout or a proxy without a backend also produces a FIN. To distinguish these cases, the
//! sink uses three kinds of connection:
//!
//! | kind | behaviour | evidence |
//! |---|---|---|
//! | carrier | carries lines, and is half-closed | its FIN is the receipt for these lines |
//! | witness | stays open and idle | the process is still running, and no timeout has fired |
//! | probe | is half-closed empty, or with a repeated line if a FIN is overdue | Graphite reads while a carrier waits |
//!
//! With `confirm: kernel` there are only carriers, which stay open, and the TCP acknowledgement is the receipt. Neither
//! kind of receipt proves that whisper has written the lines.
//!
//! `pool` is a state machine without I/O that makes all decisions, and `fin` classifies each FIN. This file runs the
//! pool's actions on the sockets of a [`GraphiteSocketConnector`]. There is no background task, so the pump must poll
//! [`Sink::next_event`] continuously.

mod connection;
mod contact;
mod endpoint;
mod fin;
mod line;
mod long_names;
mod pool;
mod queue;
mod server_event;
mod socket;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};
use topology::model::{Endpoint, GraphiteUpstream, LinkPacing};

use self::connection::{GraphiteSocketAction, PoolConnectionId};
pub use self::contact::{ContactLost, GraphiteContact, refuses_before_responding};
use self::pool::GraphitePool;
pub use self::server_event::{GraphiteUpstreamEvent, GraphiteUpstreamObserver};
use self::socket::GraphiteSocketDriver;
pub use self::socket::{ConnectFuture, GraphiteSocket, GraphiteSocketConnector, GraphiteTcpConnector};
use crate::batch::Lease;
use crate::connect::SendProgressCallback;
use crate::endpoints::EndpointHealth;
use crate::sink::{Sink, SinkError, SinkEvent};

/// How long the sink sleeps if the pool has no deadline.
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(3600);

/// The Graphite destination for one lane of a link. It tracks each endpoint's throughput, so reuse it across sessions.
#[derive(Clone)]
pub struct GraphitePoolHandle {
    pool: Arc<Mutex<GraphitePool>>,
    network: Arc<dyn GraphiteSocketConnector>,
    observer: Option<Arc<dyn GraphiteUpstreamObserver>>,
}

impl GraphitePoolHandle {
    /// `name` identifies the link or consumer in logs. With strict ordering, only one connection carries lines at a
    /// time. `on_long_name` is called for each line whose name is too long for whisper. Those lines are still sent,
    /// because other receivers can store them. Pass the same `health` to all lanes of a link.
    pub fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: LinkPacing,
        network: Arc<dyn GraphiteSocketConnector>,
        health: &EndpointHealth,
        on_long_name: impl Fn(&[u8]) + Send + 'static,
    ) -> Self {
        let pool = GraphitePool::new(name, upstream, pacing, health, Box::new(on_long_name));
        Self { pool: Arc::new(Mutex::new(pool)), network, observer: None }
    }

    /// Reports the events at each server to `observer`.
    pub fn with_observer(self, observer: Arc<dyn GraphiteUpstreamObserver>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Connects to all endpoints, and returns once one is connected or all have failed. Drop the previous sink first.
    pub async fn open_sink(&self) -> Result<GraphiteSink, SinkError> {
        let mut sink = GraphiteSink {
            destination: self.clone(),
            sockets: BTreeMap::new(),
            wakeup: Box::pin(sleep_until(Instant::now())),
            progress: SendProgressCallback::default(),
        };

        // Nothing is in flight, so the first event reports the capacity of the first connection.
        sink.next_event().await?;
        Ok(sink)
    }

    /// The address to which each endpoint is connected.
    pub fn peer_addresses(&self) -> Vec<(Endpoint, SocketAddr)> {
        self.pool.lock().peer_addresses()
    }
}

/// The connections to a [`GraphitePoolHandle`]. The sink fails once all endpoints have failed.
pub struct GraphiteSink {
    destination: GraphitePoolHandle,
    sockets: BTreeMap<PoolConnectionId, GraphiteSocketDriver>,
    wakeup: Pin<Box<Sleep>>,
    progress: SendProgressCallback,
}

impl GraphiteSink {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<SinkEvent, SinkError>> {
        let mut pool = self.destination.pool.lock();
        let mut deadline = self.wakeup.deadline();

        loop {
            if let Some(event) = pool.next_event() {
                return Poll::Ready(event);
            }

            // A FIN may be due for classification before the runtime has noticed that the witness was closed.
            let now = Instant::now();
            let should_peek = now >= deadline;
            for (&id, driver) in &mut self.sockets {
                while let Poll::Ready(socket_event) = driver.poll(cx, should_peek) {
                    pool.on_socket_event(id, socket_event, now);
                }
            }

            deadline = pool.advance(now).unwrap_or(now + IDLE_WAKEUP_INTERVAL);

            for (server, event) in pool.take_server_events() {
                if let Some(observer) = &self.destination.observer {
                    observer.on_event(&server, event);
                }
            }
            if pool.take_progress_flag() {
                self.progress.report();
            }

            let actions = pool.take_actions();
            if actions.is_empty() && !pool.has_event() {
                if self.wakeup.deadline() != deadline {
                    self.wakeup.as_mut().reset(deadline);
                }
                ready!(self.wakeup.as_mut().poll(cx));
            }

            for (id, action) in actions {
                match action {
                    GraphiteSocketAction::Connect(endpoint) => {
                        let connect_future = self.destination.network.connect(endpoint);
                        self.sockets
                            .insert(id, GraphiteSocketDriver::Connecting(connect_future));
                    }
                    GraphiteSocketAction::Request(request) => {
                        if let Some(driver) = self.sockets.get_mut(&id) {
                            driver.execute_operation(request);
                        }
                    }
                    GraphiteSocketAction::Close => {
                        self.sockets.remove(&id);
                    }
                }
            }
        }
    }
}

impl Sink for GraphiteSink {
    /// Queues the lease. [`Sink::next_event`] writes it, together with others.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        self.destination.pool.lock().enqueue(lease, Instant::now());
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn waiting_since(&self) -> Option<Instant> {
        self.destination.pool.lock().full_since()
    }

    fn recovered_stall_duration(&self) -> Duration {
        self.destination.pool.lock().recovered_stall_duration()
    }

    fn report_progress_to(&mut self, progress: SendProgressCallback) {
        self.progress = progress;
    }

    fn request_receipts(&mut self) {
        self.destination.pool.lock().request_receipts();
    }

    fn has_capacity(&self) -> bool {
        self.destination.pool.lock().has_capacity()
    }
}

impl Drop for GraphiteSink {
    fn drop(&mut self) {
        self.destination.pool.lock().end_session();
    }
}
