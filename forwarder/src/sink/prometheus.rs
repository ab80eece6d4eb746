//! The Prometheus remote write sink. A verified success response is its receipt (`success.rs`).
//!
//! Prometheus requires the samples of a series in timestamp order, so a batch waits only for earlier batches that share
//! a series with it (`scheduler.rs`). Queued batches from one sender are combined into a job, which is normally one
//! request. Several jobs run concurrently.
//!
//! Rejected samples are never dropped, because the cause is usually a database setting. The job isolates them with a
//! few more requests (`lookup.rs`, `search.rs`), and the source sets them aside.
//!
//! The files, in the order in which a batch reaches them:
//!
//! - `linger.rs` holds batches back briefly, so that they share a request.
//! - `scheduler.rs` decodes batches into samples, and chooses the batches for the next job.
//! - `job.rs` runs one job, and turns the outcome of its samples into one event per batch.
//! - `future_samples.rs` decides which samples have to wait because of their timestamps.
//! - `target_info.rs` decides which of the `target_info` samples generated for OTLP are needed.
//! - `search.rs` sends a job's samples, and bisects a rejected request.
//! - `client.rs` encodes, sends and retries one request, over the HTTP connection pool in `connections.rs`.
//! - `response.rs` parses the response, and `rejection_cause.rs` recognizes each database's error messages.
//! - `success.rs` distinguishes a database's 2xx response from a load balancer's maintenance page.
//! - `lookup.rs` uses remote read to find out which samples of a rejected request are already stored.
//!
//! `capabilities.rs` probes the database on each connect, and `database_state.rs` holds the state that outlives a
//! session. `error.rs` lists why a whole request can fail, and `sample_error.rs` why one sample can be rejected.
//! `restarts.rs` notices when VictoriaMetrics may have lost confirmed samples.

mod capabilities;
mod client;
mod connections;
mod database_state;
mod error;
mod future_samples;
mod job;
mod linger;
mod lookup;
mod rejection_cause;
pub(crate) mod response;
mod restarts;
mod sample_error;
mod scheduler;
mod search;
mod success;
mod target_info;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep_until};
use topology::model::PrometheusUpstream;

use self::client::RemoteWriteClient;
use self::connections::HttpConnectionPool;
pub use self::connections::HttpTransport;
pub use self::database_state::SharedRemoteDatabaseState;
pub use self::error::{RemoteWriteError, RemoteWriteStatusError};
use self::job::RemoteWriteJob;
use self::linger::LingeringBatches;
use self::restarts::UptimeReader;
pub use self::restarts::{DurabilityEvent, DurabilityObserver};
pub use self::sample_error::SampleRejectionReason;
use self::scheduler::RemoteWriteScheduler;
use crate::batch::Lease;
use crate::connect::SendProgressCallback;
use crate::sink::{Sink, SinkError, SinkEvent};

/// Maximum number of concurrent requests. Each uses its own connection.
pub const MAX_CONCURRENT_REQUESTS: usize = 16;
/// The sink accepts this total batch weight even if its window is smaller, because some batches may be blocked by
/// others.
const MIN_SINK_CAPACITY_BYTES: usize = 1 << 20;
/// Maximum number of batches in the sink. Each request scans all of them.
const MAX_UNFINISHED_BATCHES: usize = 2048;

/// Receives notifications of samples that the database rejects. It must not block.
pub trait SampleRejectionObserver: Send + Sync {
    /// The database rejected this many `samples` for the first time. `response` is its response text, if any.
    fn on_samples_rejected(&self, samples: u64, error: SampleRejectionReason, response: &str);
}

/// Checks that the address is a database that accepts writes from this login. Returns its `out_of_order_time_window`,
/// if it reports one.
pub async fn check_database_write_access(
    upstream: &PrometheusUpstream,
) -> Result<Option<Duration>, RemoteWriteError> {
    let database = SharedRemoteDatabaseState::default();
    let transport = Arc::new(HttpConnectionPool::new(upstream, &database));
    let mut client = RemoteWriteClient::new(upstream, database, transport).await?;
    capabilities::probe_and_record_capabilities(&mut client).await?;

    // A TLS port would also reject the malformed probe, so check that a valid request succeeds.
    client.write_samples(&[]).await?;

    capabilities::fetch_out_of_order_window(&mut client).await
}

/// A session with a database.
pub struct PrometheusSink {
    client: RemoteWriteClient,
    lingering: LingeringBatches,
    scheduler: RemoteWriteScheduler,
    jobs: FuturesUnordered<BoxFuture<'static, (RemoteWriteJob, Result<(), RemoteWriteError>)>>,
    events: VecDeque<SinkEvent>,
    /// The first failure. The session closes once the other jobs have completed.
    failure: Option<SinkError>,
    observer: Arc<dyn SampleRejectionObserver>,
    /// Set unless the database is known to be durable.
    durability_observer: Option<Arc<dyn DurabilityObserver>>,
    uptime_readings: BoxFuture<'static, Infallible>,
}

impl PrometheusSink {
    /// Connects to the database.
    pub async fn open(
        upstream: &PrometheusUpstream,
        database: SharedRemoteDatabaseState,
        observer: Arc<dyn SampleRejectionObserver>,
    ) -> Result<Self, RemoteWriteError> {
        let transport = Arc::new(HttpConnectionPool::new(upstream, &database));
        Self::open_with_transport(transport, upstream, database, observer).await
    }

    /// Like [`Self::open`], but over the given `transport`.
    pub async fn open_with_transport(
        transport: Arc<dyn HttpTransport>,
        upstream: &PrometheusUpstream,
        database: SharedRemoteDatabaseState,
        observer: Arc<dyn SampleRejectionObserver>,
    ) -> Result<Self, RemoteWriteError> {
        let mut client = RemoteWriteClient::new(upstream, database, transport).await?;
        capabilities::probe_and_record_capabilities(&mut client).await?;
        job::resolve_unconfirmed_requests(&client).await;

        Ok(Self {
            client,
            lingering: LingeringBatches::default(),
            scheduler: RemoteWriteScheduler::default(),
            jobs: FuturesUnordered::new(),
            events: VecDeque::new(),
            failure: None,
            observer,
            durability_observer: None,
            uptime_readings: Box::pin(std::future::pending()),
        })
    }

    /// Reports the deliveries and the uptime of the database to `observer`. Call this before the first delivery.
    pub async fn observe_durability(&mut self, observer: Arc<dyn DurabilityObserver>) {
        let mut reader = UptimeReader::new(self.client.clone(), Arc::clone(&observer));
        let first_reading = reader.read_before_first_delivery().await;
        if first_reading != Some(DurabilityEvent::Durable) {
            self.durability_observer = Some(observer);
            self.uptime_readings = Box::pin(reader.read_on_schedule(first_reading));
        }
    }

    /// Whether the sink has this total batch weight, or as many batches as it can take.
    fn is_filled_to(&self, weight: usize) -> bool {
        self.lingering.weight() + self.scheduler.weight() >= weight
            || self.lingering.len() + self.scheduler.len() >= MAX_UNFINISHED_BATCHES
    }

    /// Passes the lingering batches to the scheduler.
    fn flush(&mut self) {
        for lease in self.lingering.flush(Instant::now()) {
            if let Some(rejection) = self.scheduler.enqueue_or_reject(lease, &self.client.upstream.labels) {
                self.events.push_back(rejection);
            }
        }
    }

    fn start_jobs(&mut self) {
        while self.failure.is_none() && self.jobs.len() < MAX_CONCURRENT_REQUESTS {
            let batches = self.scheduler.take_next_job(self.client.database.max_request_bytes());
            if batches.is_empty() {
                return;
            }

            let mut job = RemoteWriteJob::new(batches, &self.client);
            let weight_in_flight = self.scheduler.weight();
            self.jobs.push(Box::pin(async move {
                let result = job.run(weight_in_flight).await;
                (job, result)
            }));
        }
    }
}

impl Sink for PrometheusSink {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        let may_linger = linger::may_linger(&lease);
        self.lingering.add(lease);
        if !may_linger || self.is_filled_to(MIN_SINK_CAPACITY_BYTES) {
            self.flush();
        }
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }

            self.start_jobs();
            if self.jobs.is_empty()
                && let Some(failure) = &self.failure
            {
                return Err(failure.clone());
            }

            let now = Instant::now();
            let flush_at = self.lingering.flush_at(now);
            let (mut job, result) = tokio::select! {
                biased;
                () = wait_until(flush_at, now) => {
                    self.flush();
                    continue;
                }
                never = &mut self.uptime_readings => match never {},
                Some(finished_job) = self.jobs.next() => finished_job,
            };

            match result {
                Ok(()) => {
                    for batch in &job.batches {
                        self.scheduler.on_batch_finished(batch);
                    }
                    self.events.extend(job.finish(&*self.observer));

                    if let Some(observer) = &self.durability_observer {
                        observer.on_event(DurabilityEvent::Delivered);
                    }
                }
                Err(error) => {
                    self.failure.get_or_insert(error.into());
                }
            }
        }
    }

    fn report_progress_to(&mut self, progress: SendProgressCallback) {
        self.client.progress = progress;
    }

    fn has_capacity(&self) -> bool {
        let max_weight = self
            .client
            .database
            .lock()
            .window
            .bytes()
            .max(MIN_SINK_CAPACITY_BYTES);
        self.failure.is_none() && !self.is_filled_to(max_weight)
    }

    fn request_receipts(&mut self) {
        self.flush();
    }
}

/// Waits until `deadline`, forever if there is none.
async fn wait_until(deadline: Option<Instant>, now: Instant) {
    match deadline {
        // A timer would round up to the next millisecond.
        Some(deadline) if deadline <= now => {}
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
