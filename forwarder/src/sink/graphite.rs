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
//! pool's actions on the sockets of a [`Network`]. There is no background task, so the pump must poll [`Sink::event`]
//! continuously.

mod connection;
mod hung;
mod line;
mod long_names;
mod pool;
mod queue;
mod receiver;
mod server_event;
mod socket;
mod verdict;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, Sleep, sleep_until};
use topology::model::{Endpoint, GraphiteUpstream, Pacing};

use self::connection::{Action, ConnectionId};
pub use self::hung::HungEndpoints;
use self::pool::Pool;
pub use self::server_event::{ServerEvent, ServerObserver};
use self::socket::Wire;
pub use self::socket::{Dialling, Network, Socket, Tcp};
use crate::batch::Lease;
use crate::dial::Progress;
use crate::sink::{Event, FailedEndpoints, Sink, SinkEnd};

/// How long the sink sleeps if the pool has no deadline.
const IDLE_WAKEUP_INTERVAL: Duration = Duration::from_secs(3600);

/// The Graphite destination for one lane of a link. It tracks each endpoint's throughput, so reuse it across sessions.
#[derive(Clone)]
pub struct Graphite {
    pool: Arc<Mutex<Pool>>,
    network: Arc<dyn Network>,
    observer: Option<Arc<dyn ServerObserver>>,
}

impl Graphite {
    /// `name` identifies the link or consumer in logs. With strict ordering, only one connection carries lines at a
    /// time. `on_long_name` is called for each line whose name is too long for whisper. Those lines are still sent,
    /// because other receivers can store them. Pass the same `hung_endpoints` to all lanes of a link.
    pub fn new(
        name: &str,
        upstream: &GraphiteUpstream,
        pacing: Pacing,
        network: Arc<dyn Network>,
        hung_endpoints: &HungEndpoints,
        on_long_name: impl Fn(&[u8]) + Send + 'static,
    ) -> Self {
        let pool = Pool::new(name, upstream, pacing, hung_endpoints, Box::new(on_long_name));
        Self { pool: Arc::new(Mutex::new(pool)), network, observer: None }
    }

    /// Reports the events at each server to `observer`.
    pub fn observed_by(self, observer: Arc<dyn ServerObserver>) -> Self {
        Self { observer: Some(observer), ..self }
    }

    /// Connects to all endpoints, and returns once one is connected or all have failed. Drop the previous sink first.
    pub async fn open(&self) -> Result<GraphiteSink, SinkEnd> {
        let mut sink = GraphiteSink {
            graphite: self.clone(),
            wires: BTreeMap::new(),
            alarm: Box::pin(sleep_until(Instant::now())),
            progress: Progress::default(),
        };

        // Nothing is in flight, so the first event reports the capacity of the first connection.
        sink.event().await?;
        Ok(sink)
    }

    /// The address to which each endpoint is connected.
    pub fn peers(&self) -> Vec<(Endpoint, SocketAddr)> {
        self.pool.lock().peers()
    }
}

/// The connections to a [`Graphite`]. The sink fails once all endpoints have failed.
pub struct GraphiteSink {
    graphite: Graphite,
    wires: BTreeMap<ConnectionId, Wire>,
    alarm: Pin<Box<Sleep>>,
    progress: Progress,
}

impl GraphiteSink {
    fn poll_event(&mut self, cx: &mut Context<'_>) -> Poll<Result<Event, SinkEnd>> {
        let mut pool = self.graphite.pool.lock();
        let mut deadline = self.alarm.deadline();

        loop {
            if let Some(event) = pool.next_event() {
                return Poll::Ready(event);
            }

            // A FIN may be due for classification before the runtime has noticed that the witness was closed.
            let now = Instant::now();
            let should_peek = now >= deadline;
            for (&id, driver) in &mut self.wires {
                while let Poll::Ready(socket_event) = driver.poll(cx, should_peek) {
                    pool.handle(id, socket_event, now);
                }
            }

            deadline = pool.advance(now).unwrap_or(now + IDLE_WAKEUP_INTERVAL);

            for (server, event) in pool.take_server_events() {
                if let Some(observer) = &self.graphite.observer {
                    observer.on_event(&server, event);
                }
            }
            if pool.take_progress() {
                self.progress.note();
            }

            let actions = pool.take_actions();
            if actions.is_empty() && !pool.has_event() {
                if self.alarm.deadline() != deadline {
                    self.alarm.as_mut().reset(deadline);
                }
                ready!(self.alarm.as_mut().poll(cx));
            }

            for (id, action) in actions {
                match action {
                    Action::Dial(endpoint) => {
                        let connect_future = self.graphite.network.dial(endpoint);
                        self.wires.insert(id, Wire::Dialling(connect_future));
                    }
                    Action::Use(request) => {
                        if let Some(driver) = self.wires.get_mut(&id) {
                            driver.request(request);
                        }
                    }
                    Action::Close => {
                        self.wires.remove(&id);
                    }
                }
            }
        }
    }
}

impl Sink for GraphiteSink {
    /// Queues the lease. [`Sink::event`] writes it, together with others.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        self.graphite.pool.lock().send(lease, Instant::now());
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        poll_fn(|cx| self.poll_event(cx)).await
    }

    fn waits_since(&self) -> Option<Instant> {
        self.graphite.pool.lock().full_since()
    }

    fn usual_pause(&self) -> Duration {
        self.graphite.pool.lock().usual_pause()
    }

    fn report_to(&mut self, progress: Progress) {
        self.progress = progress;
    }

    fn failed_endpoints(&self) -> FailedEndpoints {
        self.graphite.pool.lock().failed.clone()
    }

    fn hurry(&mut self) {
        self.graphite.pool.lock().hurry();
    }

    fn has_room(&self) -> bool {
        self.graphite.pool.lock().has_room()
    }
}

impl Drop for GraphiteSink {
    fn drop(&mut self) {
        self.graphite.pool.lock().end_session();
    }
}
