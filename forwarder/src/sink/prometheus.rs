//! The Prometheus remote write sink. A verified success response is its receipt (`success.rs`).
//!
//! Prometheus requires the samples of a series in timestamp order, so a batch waits only for earlier batches that share
//! a series with it (`scheduler.rs`). Queued batches from one sender are combined into a job, which is normally one
//! request. Several jobs run concurrently.
//!
//! Rejected samples are never dropped, because the cause is usually a database setting. The job isolates them with a
//! few more requests (`lookup.rs`, `search.rs`), and the source sets them aside.

mod answer;
mod client;
mod connections;
mod error;
mod fault;
mod job;
mod lookup;
mod meaning;
mod memory;
mod profile;
mod search;
mod success;
mod target_info;
#[cfg(test)]
mod tests;
mod waiting;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use topology::model::PrometheusUpstream;

use self::client::Client;
use self::connections::Connections;
pub use self::connections::Exchange;
pub use self::error::{Rejection, WriteError};
pub use self::fault::SampleFault;
use self::job::Job;
pub use self::memory::LinkMemory;
use self::waiting::Waiting;
use crate::batch::Lease;
use crate::dial::Progress;
use crate::sink::{Event, Sink, SinkEnd};

/// Maximum number of concurrent requests. Each uses its own connection.
pub const CONNECTIONS_MAX: usize = 16;
/// The sink accepts this total batch weight even if its window is smaller, because some batches may be blocked by
/// others.
const TAKEN_BYTES_MIN: usize = 1 << 20;
/// Maximum number of batches in the sink. Each request scans all of them.
const TAKEN_BATCHES_MAX: usize = 2048;

/// Receives notifications of samples that the database rejects. It must not block.
pub trait Refusals: Send + Sync {
    /// The database rejected this many `samples` for the first time. `response` is its response text, if any.
    fn refused(&self, samples: u64, error: SampleFault, response: &str);
}

/// Checks that the address is a database that accepts writes from this login. Returns its `out_of_order_time_window`,
/// if it reports one.
pub async fn try_out(upstream: &PrometheusUpstream) -> Result<Option<Duration>, WriteError> {
    let database = LinkMemory::default();
    let transport = Arc::new(Connections::new(upstream, &database));
    let mut client = Client::new(upstream, database, transport).await?;
    profile::learn(&mut client).await?;

    // A TLS port would also reject the malformed probe, so check that a valid request succeeds.
    client.write(&[]).await?;

    profile::out_of_order_window(&mut client).await
}

/// A session with a database.
pub struct PrometheusSink {
    client: Client,
    waiting: Waiting,
    jobs: FuturesUnordered<BoxFuture<'static, (Job, Result<(), WriteError>)>>,
    events: VecDeque<Event>,
    /// The first failure. The session closes once the other jobs have completed.
    failure: Option<SinkEnd>,
    refusals: Arc<dyn Refusals>,
}

impl PrometheusSink {
    /// Connects to the database.
    pub async fn open(
        upstream: &PrometheusUpstream,
        database: LinkMemory,
        observer: Arc<dyn Refusals>,
    ) -> Result<Self, WriteError> {
        let transport = Arc::new(Connections::new(upstream, &database));
        Self::open_over(transport, upstream, database, observer).await
    }

    /// Like [`Self::open`], but over the given `transport`.
    pub async fn open_over(
        transport: Arc<dyn Exchange>,
        upstream: &PrometheusUpstream,
        database: LinkMemory,
        observer: Arc<dyn Refusals>,
    ) -> Result<Self, WriteError> {
        let mut client = Client::new(upstream, database, transport).await?;
        profile::learn(&mut client).await?;
        job::settle_unanswered(&client).await;

        Ok(Self {
            client,
            waiting: Waiting::default(),
            jobs: FuturesUnordered::new(),
            events: VecDeque::new(),
            failure: None,
            refusals: observer,
        })
    }

    fn start_jobs(&mut self) {
        while self.failure.is_none() && self.jobs.len() < CONNECTIONS_MAX {
            let batches = self.waiting.next_job(self.client.memory.request_bytes());
            if batches.is_empty() {
                return;
            }

            let mut job = Job::new(batches, &self.client);
            let weight_in_flight = self.waiting.weight();
            self.jobs.push(Box::pin(async move {
                let result = job.run(weight_in_flight).await;
                (job, result)
            }));
        }
    }
}

impl Sink for PrometheusSink {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        if let Some(rejection) = self.waiting.push(lease, &self.client.upstream.labels) {
            self.events.push_back(rejection);
        }
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }

            self.start_jobs();
            let Some((mut job, result)) = self.jobs.next().await else {
                match &self.failure {
                    Some(failure) => return Err(failure.clone()),
                    None => std::future::pending().await,
                }
            };

            match result {
                Ok(()) => {
                    for batch in &job.loads {
                        self.waiting.ended(batch);
                    }
                    self.events.extend(job.finish(&*self.refusals));
                }
                Err(error) => {
                    self.failure.get_or_insert(error.into());
                }
            }
        }
    }

    fn report_to(&mut self, progress: Progress) {
        self.client.progress = progress;
    }

    fn has_room(&self) -> bool {
        let max_weight = self.client.memory.lock().window.bytes().max(TAKEN_BYTES_MIN);
        self.failure.is_none() && self.waiting.weight() < max_weight && self.waiting.len() < TAKEN_BATCHES_MAX
    }
}
