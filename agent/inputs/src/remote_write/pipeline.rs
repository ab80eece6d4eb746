//! The pipeline from request body to commit, shared by the remote write and OTLP listeners. A request is committed
//! atomically.
//!
//! Senders drop a request after a 4xx status, and Prometheus by default even after 429. All retryable errors therefore
//! use status 503.

use std::hash::{BuildHasher as _, Hash};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use access::clients::ClientLimiter;
use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use access::clients::network::quota_network;
use axum::http::{HeaderMap, StatusCode};
use foldhash::quality::RandomState;
use forwarder::remote_write::{
    MAX_TENANT_BYTES, RemoteWriteItem, RemoteWriteParseError, RemoteWriteParser, RemoteWriteSenderInfo,
    RemoteWriteVersion, TENANT_HEADERS,
};
use line::{InputKind, ValidatedLines};
use parking_lot::Mutex;
use pipeline::ingest::{Intake, RemoteWriteRequestStats, RemoteWriteSeriesRouter, RoutingLockGuard};
use spool::SealedBatch;
use tokio::io::AsyncRead;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::dedup::RequestDedupCache;
use crate::post::{
    self, AdmittedHttpRequest, HttpClientIdentity, HttpIngestSummary, HttpInputBackend, HttpInputError,
    READ_CHUNK_BYTES,
};

/// The maximum body size, both before and after decompression. vmagent sends up to 8 MiB.
pub(crate) const MAX_BODY_BYTES: usize = 16 << 20;
/// The size of each memory budget: one for compressed bodies and one for messages. A client may use a quarter of each.
const MEMORY_BUDGET_BYTES: usize = 128 << 20;
/// The timeout for reading a whole body, which holds memory until it is complete.
const BODY_TIMEOUT: Duration = Duration::from_secs(120);
/// Up to this many bytes per request also stay uncompressed, for a link that sends them immediately. They use the
/// memory reserved for the message.
const MAX_UNCOMPRESSED_BYTES: usize = 512 << 10;

/// Everything that the requests of one listener share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct SeriesIngestPipeline {
    input: InputKind,
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
    /// How long a request waits for the rate limiter, memory or spool space.
    backpressure_timeout: Duration,
    /// Lock order: a request may wait for message memory while it holds body memory, but never the reverse.
    body_memory: ResourceBudget,
    message_memory: ResourceBudget,
    hasher: RandomState,
    recent_requests: Arc<Mutex<RequestDedupCache>>,
}

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SeriesIngestError {
    #[error("the tenant ID exceeds {MAX_TENANT_BYTES} bytes")]
    TenantTooLong,
    #[error("the request exceeds {} MiB; lower `max_samples_per_send`", MAX_BODY_BYTES >> 20)]
    TooLarge,
    #[error("too many concurrent large requests; try again later")]
    NoMemory,
    #[error("the sender exceeds the agent's `limits.lines_per_second`; try again later")]
    RateLimited,
    #[error("the request body was not received within {} s; send it again", BODY_TIMEOUT.as_secs())]
    BodyTimeout,
    #[error(transparent)]
    Message(#[from] RemoteWriteParseError),
    #[error(transparent)]
    Post(#[from] HttpInputError),
}

impl SeriesIngestError {
    /// Whether the status should report the sender. Senders drop rejected samples, which otherwise shows only in their
    /// own logs.
    pub(crate) fn should_show_in_status(&self) -> bool {
        match self {
            // Failed logins are recorded during authentication.
            Self::Post(HttpInputError::Denied(_)) => false,
            Self::Post(_) => self.status().is_client_error(),
            _ => true,
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge | Self::Message(RemoteWriteParseError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::TenantTooLong | Self::Message(_) => StatusCode::BAD_REQUEST,
            Self::NoMemory
            | Self::RateLimited
            | Self::BodyTimeout
            | Self::Post(HttpInputError::TruncatedBody(_) | HttpInputError::BodyTimeout) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::Post(error) => match error.status() {
                StatusCode::TOO_MANY_REQUESTS => StatusCode::SERVICE_UNAVAILABLE,
                status => status,
            },
        }
    }
}

impl SeriesIngestPipeline {
    pub(crate) fn new(
        input: InputKind,
        backend: watch::Receiver<HttpInputBackend>,
        clients: ClientLimiter,
        backpressure_timeout: Duration,
    ) -> Self {
        Self {
            input,
            backend,
            clients,
            backpressure_timeout,
            body_memory: ResourceBudget::new(MEMORY_BUDGET_BYTES),
            message_memory: ResourceBudget::new(MEMORY_BUDGET_BYTES),
            hasher: RandomState::default(),
            recent_requests: Arc::default(),
        }
    }

    pub(crate) fn backend(&self) -> HttpInputBackend {
        self.backend.borrow().clone()
    }

    /// Records a rejection for this client, to be shown by `packetboat status`.
    pub(crate) fn record_rejection(&self, client: IpAddr, reason: &str) {
        self.backend
            .borrow()
            .intake
            .client_errors()
            .on_session_error(client, reason);
    }

    pub(crate) fn hash(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }

    /// Admits a request. This is the only place where the rate limit delays it, because a sender that timed out midway
    /// would resend some samples.
    pub(crate) async fn admit_and_throttle(
        &self,
        client: HttpClientIdentity,
        queue: &str,
        headers: &HeaderMap,
    ) -> Result<AdmittedHttpRequest, SeriesIngestError> {
        let request =
            AdmittedHttpRequest::admit(&self.backend, &self.clients, client, self.input, queue, headers)
                .await?;

        if let Some(throttled_until) = request.permit.client_throttled_until() {
            if throttled_until > Instant::now() + self.backpressure_timeout {
                return Err(SeriesIngestError::RateLimited);
            }
            sleep_until(throttled_until).await;
        }
        Ok(request)
    }

    /// Reads a whole body. Also returns its memory reservation.
    pub(crate) async fn read_body(
        &self,
        client: IpAddr,
        body: &mut (impl AsyncRead + Unpin),
    ) -> Result<(Vec<u8>, ResourceBudgetShare), SeriesIngestError> {
        let mut memory = self.body_memory.empty_share(quota_network(client));
        let mut buffer = Vec::new();
        let deadline = Instant::now() + BODY_TIMEOUT;

        loop {
            // Grow the buffer here, so that the reservation always covers its capacity.
            if buffer.capacity() - buffer.len() < READ_CHUNK_BYTES {
                let capacity = (2 * buffer.len()).min(MAX_BODY_BYTES) + READ_CHUNK_BYTES;
                if !memory.try_resize(capacity) {
                    return Err(SeriesIngestError::NoMemory);
                }
                buffer.reserve_exact(capacity - buffer.len());
            }

            let is_end = post::read_chunk_and_check_eof(body, &mut buffer).await?;
            if is_end {
                return Ok((buffer, memory));
            }
            if buffer.len() > MAX_BODY_BYTES {
                return Err(SeriesIngestError::TooLarge);
            }
            if Instant::now() > deadline {
                return Err(SeriesIngestError::BodyTimeout);
            }
        }
    }

    /// Reserves memory for processing a message, waiting if necessary.
    pub(crate) async fn reserve_memory(
        &self,
        client: IpAddr,
        bytes: usize,
    ) -> Result<ResourceBudgetShare, SeriesIngestError> {
        timeout(self.backpressure_timeout, self.message_memory.wait_for_share(quota_network(client), bytes))
            .await
            .map_err(|_| SeriesIngestError::NoMemory)
    }

    /// Waits for free space in the spool, then acquires the routing lock.
    pub(crate) async fn lock_routing_when_not_full<'a>(
        &self,
        request: &mut AdmittedHttpRequest,
        intake: &'a Intake,
    ) -> Result<RoutingLockGuard<'a>, SeriesIngestError> {
        request
            .wait_for_capacity_and_reauthorize(self.backpressure_timeout)
            .await?;
        Ok(intake
            .lock_routing(&request.queue)
            .await
            .map_err(HttpInputError::from)?)
    }

    /// Commits a request, unless an earlier one had the same `hash`.
    pub(crate) async fn commit_unless_duplicate(
        &self,
        request: &mut AdmittedHttpRequest,
        routing: RoutingLockGuard<'_>,
        hash: u64,
        sealed_request: RequestReadyToCommit,
    ) -> Result<(), SeriesIngestError> {
        let RequestReadyToCommit { chunks, mut stats, _memory } = sealed_request;
        let samples = stats.floats + stats.histograms;

        // Do not deduplicate metadata-only requests: databases expire metadata unless it is resent periodically.
        let earlier_commit = self.recent_requests.lock().find_commit(hash, Instant::now());
        if let Some(earlier_commit) = earlier_commit
            && samples > 0
            && earlier_commit.expedite_and_wait().await.is_ok()
        {
            tracing::debug!(peer = %request.sender.peer, "skipping a duplicate of a committed request");
            return Ok(());
        }

        request.charge_rate_limit(samples + stats.rejections.rejected_count());
        let pending = request
            .intake
            .accept_remote_write(routing, &request.sender, chunks, &mut stats)
            .await;
        self.recent_requests
            .lock()
            .record_commit(hash, pending.clone(), Instant::now());

        pending.expedite_and_wait().await.map_err(HttpInputError::from)?;
        Ok(())
    }
}

/// Validates the series in a request, and splits them into compressed chunks.
pub(crate) struct SeriesBatchBuilder<'a> {
    request: &'a AdmittedHttpRequest,
    router: RemoteWriteSeriesRouter<'a>,
    chunks: Vec<SealedBatch>,
    /// The remaining allowance for uncompressed chunks, in bytes.
    uncompressed_allowance: usize,
    memory: ResourceBudgetShare,
    /// The part of `memory` that is left for further chunks.
    spare_bytes: usize,
}

/// A request that is ready to commit.
pub(crate) struct RequestReadyToCommit {
    chunks: Vec<SealedBatch>,
    pub(crate) stats: RemoteWriteRequestStats,
    _memory: ResourceBudgetShare,
}

impl<'a> SeriesBatchBuilder<'a> {
    /// `memory` includes [`expected_chunk_bytes`] for the chunks, and grows if they need more.
    pub(crate) fn new(
        request: &'a AdmittedHttpRequest,
        routing: &'a RoutingLockGuard<'_>,
        sender: RemoteWriteSenderInfo,
        memory: ResourceBudgetShare,
        message_bytes: usize,
    ) -> Self {
        let mut router = routing
            .request_router(request.permissions(), sender)
            .with_cardinality_tracking(request.intake.cardinality(), &request.sender);
        routing.enable_aggregates(&mut router, &request.intake, &request.sender);
        Self {
            request,
            router,
            chunks: Vec::new(),
            uncompressed_allowance: MAX_UNCOMPRESSED_BYTES.min(message_bytes),
            memory,
            spare_bytes: expected_chunk_bytes(message_bytes),
        }
    }

    pub(crate) fn add_item(&mut self, item: RemoteWriteItem<'_>) -> Result<(), SeriesIngestError> {
        self.router.add_item(item);
        self.seal_completed_chunks()
    }

    /// Adds all items in `message`. After each series with a rejected sample, calls `on_rejection` with the number of
    /// unread bytes.
    pub(crate) fn add_message(
        &mut self,
        mut message: RemoteWriteParser<'_>,
        mut on_rejection: impl FnMut(usize),
    ) -> Result<(), SeriesIngestError> {
        loop {
            // The copy fast path does not decode names, so use it only once there is an example name.
            if !self.router.stats.example_name.is_empty() {
                self.router.copy_undecoded_series(&mut message);
            }

            let Some(item) = message.next_item()? else {
                return self.seal_completed_chunks();
            };
            let rejected_before = self.rejections_mut().rejected_count();
            self.add_item(item)?;
            if self.rejections_mut().rejected_count() > rejected_before {
                on_rejection(message.remaining_bytes());
            }
        }
    }

    /// Adds series that this node generated, which are exempt from the series limit.
    pub(crate) fn add_generated_series(&mut self, series: &[u8]) -> Result<(), SeriesIngestError> {
        let mut message = RemoteWriteParser::new(series, RemoteWriteVersion::V1)?;
        while let Some(item) = message.next_item()? {
            self.router.add_generated_item(item);
        }
        self.seal_completed_chunks()
    }

    /// Returns the number of samples accepted so far.
    pub(crate) fn accepted_samples(&self) -> u64 {
        self.router.stats.floats + self.router.stats.histograms
    }

    /// Returns the samples rejected so far.
    pub(crate) fn rejections_mut(&mut self) -> &mut ValidatedLines {
        &mut self.router.stats.rejections
    }

    pub(crate) fn finish(mut self) -> Result<RequestReadyToCommit, SeriesIngestError> {
        self.router.complete_partial_chunks();
        self.seal_completed_chunks()?;
        Ok(RequestReadyToCommit {
            chunks: self.chunks,
            stats: self.router.stats,
            _memory: self.memory,
        })
    }

    /// Compresses the completed chunks, and reserves memory for them.
    fn seal_completed_chunks(&mut self) -> Result<(), SeriesIngestError> {
        let AdmittedHttpRequest { intake, sender, .. } = self.request;
        for routed in self.router.take_completed_chunks() {
            intake.taps().copy_to_all(sender, &routed.chunk.content);
            let mut batch = intake.seal_remote_write_chunk(routed, sender.input);
            batch.keep_uncompressed_if_fits(&mut self.uncompressed_allowance);

            let missing_bytes = batch.body_bytes().saturating_sub(self.spare_bytes);
            if !self.memory.try_resize(self.memory.amount() + missing_bytes) {
                return Err(SeriesIngestError::NoMemory);
            }
            self.spare_bytes = self.spare_bytes.saturating_sub(batch.body_bytes());

            self.chunks.push(batch);
        }
        Ok(())
    }
}

impl RequestReadyToCommit {
    /// Summarizes the rejected samples on one line, because senders log only the first line. Returns an empty string if
    /// there are none.
    pub(crate) fn describe_rejections(&self) -> String {
        let mut summary = HttpIngestSummary::default();
        summary.record_lines(&self.stats.rejections);
        summary
            .describe_rejections()
            .trim_end()
            .replace(":\n", ": ")
            .replace('\n', "; ")
    }
}

/// Returns the total size of a message's chunks at typical compression.
pub(crate) fn expected_chunk_bytes(message_bytes: usize) -> usize {
    message_bytes / 4
}

/// See [`RemoteWriteSenderInfo::tenant`].
pub(crate) fn parse_tenant(headers: &HeaderMap) -> Result<Vec<Vec<u8>>, SeriesIngestError> {
    let header_value = |name| {
        headers
            .get(name)
            .map(|value| value.as_bytes().to_vec())
            .unwrap_or_default()
    };
    let mut tenant = Vec::from(TENANT_HEADERS.map(header_value));
    while tenant.last().is_some_and(Vec::is_empty) {
        tenant.pop();
    }

    if tenant.iter().any(|value| value.len() > MAX_TENANT_BYTES) {
        return Err(SeriesIngestError::TenantTooLong);
    }
    Ok(tenant)
}
