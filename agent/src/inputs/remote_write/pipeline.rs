//! The pipeline from request body to commit, shared by the remote write and OTLP listeners. A request is committed
//! atomically.
//!
//! Senders drop a request after a 4xx status, and Prometheus by default even after 429. All retryable errors therefore
//! use status 503.

use std::hash::{BuildHasher as _, Hash};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use foldhash::quality::RandomState;
use forwarder::remote_write::{Item, Message, MessageError, Sender, TENANT_BYTES_MAX, TENANT_HEADERS};
use line::{Checked, Input};
use parking_lot::Mutex;
use spool::Sealed;
use tokio::io::AsyncRead;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use super::repeats::Repeats;
use crate::clients::Clients;
use crate::clients::budget::{Budget, Share};
use crate::clients::network::with_a_share;
use crate::ingest::intake::{Intake, Routing};
use crate::ingest::requests::{Sorter, Taken};
use crate::inputs::post::{self, Backend, HttpClient, PostError, PostRequest, Posted, READ_BYTES};

/// The maximum body size, both before and after decompression. vmagent sends up to 8 MiB.
pub(crate) const BODY_BYTES_MAX: usize = 16 << 20;
/// The size of each memory budget: one for compressed bodies and one for messages. A client may use a quarter of each.
const MEMORY_BYTES: usize = 128 << 20;
/// The timeout for reading a whole body, which holds memory until it is complete.
const BODY_TIME: Duration = Duration::from_secs(120);
/// Up to this many bytes per request also stay uncompressed, for a link that sends them immediately. They use the
/// memory reserved for the message.
const PLAIN_BYTES_MAX: usize = 512 << 10;

/// Everything that the requests of one listener share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct RequestPipeline {
    input: Input,
    backend: watch::Receiver<Backend>,
    clients: Clients,
    /// How long a request waits for the rate limiter, memory or spool space.
    patience: Duration,
    /// Lock order: a request may wait for message memory while it holds body memory, but never the reverse.
    bodies: Budget,
    messages: Budget,
    hasher: RandomState,
    repeats: Arc<Mutex<Repeats>>,
}

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PipelineError {
    #[error("the tenant ID exceeds {TENANT_BYTES_MAX} bytes")]
    Tenant,
    #[error("the request exceeds {} MiB; lower `max_samples_per_send`", BODY_BYTES_MAX >> 20)]
    TooLarge,
    #[error("too many concurrent large requests; try again later")]
    NoMemory,
    #[error("the sender exceeds the agent's `limits.lines_per_second`; try again later")]
    TooFast,
    #[error("the request body was not received within {} s; send it again", BODY_TIME.as_secs())]
    Slow,
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error(transparent)]
    Post(#[from] PostError),
}

impl PipelineError {
    /// Whether the status should report the sender. Senders drop rejected samples, which otherwise shows only in their
    /// own logs.
    pub(crate) fn is_trouble(&self) -> bool {
        match self {
            // Failed logins are recorded during authentication.
            Self::Post(PostError::Denied(_)) => false,
            Self::Post(_) => self.status().is_client_error(),
            _ => true,
        }
    }

    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::TooLarge | Self::Message(MessageError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Tenant | Self::Message(_) => StatusCode::BAD_REQUEST,
            Self::NoMemory
            | Self::TooFast
            | Self::Slow
            | Self::Post(PostError::Body(_) | PostError::Silent) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Post(error) => match error.status() {
                StatusCode::TOO_MANY_REQUESTS => StatusCode::SERVICE_UNAVAILABLE,
                status => status,
            },
        }
    }
}

impl RequestPipeline {
    pub(crate) fn new(
        input: Input,
        backend: watch::Receiver<Backend>,
        clients: Clients,
        max_wait: Duration,
    ) -> Self {
        Self {
            input,
            backend,
            clients,
            patience: max_wait,
            bodies: Budget::new(MEMORY_BYTES),
            messages: Budget::new(MEMORY_BYTES),
            hasher: RandomState::default(),
            repeats: Arc::default(),
        }
    }

    pub(crate) fn backend(&self) -> Backend {
        self.backend.borrow().clone()
    }

    /// Records a rejection for this client, to be shown by `packetboat status`.
    pub(crate) fn note_trouble(&self, client: IpAddr, reason: &str) {
        self.backend.borrow().intake.troubled_clients().session_refused(client, reason);
    }

    pub(crate) fn hash(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }

    /// Admits a request. This is the only place where the rate limit delays it, because a sender that timed out midway
    /// would resend some samples.
    pub(crate) async fn open(
        &self,
        client: HttpClient,
        queue: &str,
        headers: &HeaderMap,
    ) -> Result<PostRequest, PipelineError> {
        let request =
            PostRequest::open(&self.backend, &self.clients, client, self.input, queue, headers).await?;

        if let Some(throttled_until) = request.permit.client_due() {
            if throttled_until > Instant::now() + self.patience {
                return Err(PipelineError::TooFast);
            }
            sleep_until(throttled_until).await;
        }
        Ok(request)
    }

    /// Reads a whole body. Also returns its memory reservation.
    pub(crate) async fn read_whole(
        &self,
        client: IpAddr,
        body: &mut (impl AsyncRead + Unpin),
    ) -> Result<(Vec<u8>, Share), PipelineError> {
        let mut memory = self.bodies.share(with_a_share(client));
        let mut buffer = Vec::new();
        let deadline = Instant::now() + BODY_TIME;

        loop {
            // Grow the buffer here, so that the reservation always covers its capacity.
            if buffer.capacity() - buffer.len() < READ_BYTES {
                let capacity = (2 * buffer.len()).min(BODY_BYTES_MAX) + READ_BYTES;
                if !memory.resize(capacity) {
                    return Err(PipelineError::NoMemory);
                }
                buffer.reserve_exact(capacity - buffer.len());
            }

            let is_end = post::read_some(body, &mut buffer).await?;
            if is_end {
                return Ok((buffer, memory));
            }
            if buffer.len() > BODY_BYTES_MAX {
                return Err(PipelineError::TooLarge);
            }
            if Instant::now() > deadline {
                return Err(PipelineError::Slow);
            }
        }
    }

    /// Reserves memory for processing a message, waiting if necessary.
    pub(crate) async fn memory(&self, client: IpAddr, bytes: usize) -> Result<Share, PipelineError> {
        timeout(self.patience, self.messages.wait_for(with_a_share(client), bytes))
            .await
            .map_err(|_| PipelineError::NoMemory)
    }

    /// Waits for free space in the spool, then acquires the routing lock.
    pub(crate) async fn routing<'a>(
        &self,
        request: &mut PostRequest,
        intake: &'a Intake,
    ) -> Result<Routing<'a>, PipelineError> {
        request.room(self.patience).await?;
        Ok(intake.routing(&request.queue).await.map_err(PostError::from)?)
    }

    /// Commits a request, unless an earlier one had the same `hash`.
    pub(crate) async fn commit(
        &self,
        request: &mut PostRequest,
        routing: Routing<'_>,
        hash: u64,
        sealed_request: Cut,
    ) -> Result<(), PipelineError> {
        let Cut { pieces: chunks, taken: mut stats, _memory } = sealed_request;
        let samples = stats.floats + stats.histograms;

        // Do not deduplicate metadata-only requests: databases expire metadata unless it is resent periodically.
        let earlier_commit = self.repeats.lock().find(hash, Instant::now());
        if let Some(earlier_commit) = earlier_commit
            && samples > 0
            && earlier_commit.committed().await.is_ok()
        {
            tracing::debug!(peer = %request.from.peer, "skipping a duplicate of a committed request");
            return Ok(());
        }

        request.count(samples + stats.refused.refused_count());
        let pending = request.intake.accept_request(routing, &request.from, chunks, &mut stats).await;
        self.repeats.lock().note(hash, pending.clone(), Instant::now());

        pending.committed().await.map_err(PostError::from)?;
        Ok(())
    }
}

/// Validates the series in a request, and splits them into compressed chunks.
pub(crate) struct Cutting<'a> {
    post: &'a PostRequest,
    sorter: Sorter<'a>,
    pieces: Vec<Sealed>,
    /// The remaining allowance for uncompressed chunks, in bytes.
    plain_bytes: usize,
    memory: Share,
    /// The part of `memory` that is left for further chunks.
    spare_bytes: usize,
}

/// A request that is ready to commit.
pub(crate) struct Cut {
    pieces: Vec<Sealed>,
    pub(crate) taken: Taken,
    _memory: Share,
}

impl<'a> Cutting<'a> {
    /// `memory` includes [`expected_chunk_bytes`] for the chunks, and grows if they need more.
    pub(crate) fn new(
        request: &'a PostRequest,
        routing: &'a Routing<'_>,
        sender: Sender,
        memory: Share,
        message_bytes: usize,
    ) -> Self {
        let router = routing
            .sorter(request.permissions(), sender)
            .counted_in(request.intake.cardinality(), &request.from);
        Self {
            post: request,
            sorter: router,
            pieces: Vec::new(),
            plain_bytes: PLAIN_BYTES_MAX.min(message_bytes),
            memory,
            spare_bytes: expected_chunk_bytes(message_bytes),
        }
    }

    pub(crate) fn add(&mut self, item: Item<'_>) -> Result<(), PipelineError> {
        self.sorter.add(item);
        self.seal(false)
    }

    /// Adds all items in `message`. After each series with a rejected sample, calls `on_rejection` with the number of
    /// unread bytes.
    pub(crate) fn add_all(
        &mut self,
        mut message: Message<'_>,
        mut on_rejection: impl FnMut(usize),
    ) -> Result<(), PipelineError> {
        loop {
            // The copy fast path does not decode names, so use it only once there is an example name.
            if !self.sorter.taken.example.is_empty() {
                self.sorter.copy_from(&mut message);
            }

            let Some(item) = message.next_item()? else { return self.seal(false) };
            let rejected_before = self.refused().refused_count();
            self.add(item)?;
            if self.refused().refused_count() > rejected_before {
                on_rejection(message.bytes_left());
            }
        }
    }

    /// Returns the samples rejected so far.
    pub(crate) fn refused(&mut self) -> &mut Checked {
        &mut self.sorter.taken.refused
    }

    pub(crate) fn finish(mut self) -> Result<Cut, PipelineError> {
        self.seal(true)?;
        Ok(Cut { pieces: self.pieces, taken: self.sorter.taken, _memory: self.memory })
    }

    /// Compresses the chunks that are full, or all of them at the end of the request.
    fn seal(&mut self, is_end: bool) -> Result<(), PipelineError> {
        let PostRequest { intake, from: sender, .. } = self.post;
        for chunk in self.sorter.pieces(is_end) {
            intake.taps().copy(sender, &chunk.piece.content);
            let mut batch = intake.seal(chunk, sender.input);
            batch.keep_plain_within(&mut self.plain_bytes);

            let missing_bytes = batch.body_bytes().saturating_sub(self.spare_bytes);
            if !self.memory.resize(self.memory.amount() + missing_bytes) {
                return Err(PipelineError::NoMemory);
            }
            self.spare_bytes = self.spare_bytes.saturating_sub(batch.body_bytes());

            self.pieces.push(batch);
        }
        Ok(())
    }
}

impl Cut {
    /// Summarizes the rejected samples on one line, because senders log only the first line. Returns an empty string if
    /// there are none.
    pub(crate) fn refusals(&self) -> String {
        let mut summary = Posted::default();
        summary.note(&self.taken.refused);
        summary.refusals().trim_end().replace(":\n", ": ").replace('\n', "; ")
    }
}

/// Returns the total size of a message's chunks at typical compression.
pub(crate) fn expected_chunk_bytes(message_bytes: usize) -> usize {
    message_bytes / 4
}

/// See [`Sender::tenant`].
pub(crate) fn tenant(headers: &HeaderMap) -> Result<Vec<Vec<u8>>, PipelineError> {
    let header_value = |name| headers.get(name).map(|value| value.as_bytes().to_vec()).unwrap_or_default();
    let mut tenant = Vec::from(TENANT_HEADERS.map(header_value));
    while tenant.last().is_some_and(Vec::is_empty) {
        tenant.pop();
    }

    if tenant.iter().any(|value| value.len() > TENANT_BYTES_MAX) {
        return Err(PipelineError::Tenant);
    }
    Ok(tenant)
}

/// Runs `work` on a message. If the message `is_large`, other tasks move to another thread meanwhile.
pub(crate) fn at_length<T>(is_large: bool, work: impl FnOnce() -> T) -> T {
    if is_large && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}
