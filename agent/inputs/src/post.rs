//! Ingests metric lines over HTTP POST. The response is sent after the commit, so it serves as a receipt.
//!
//! The path selects the queue, and `/` is the default queue. The body size is unlimited, because the agent validates
//! the body in chunks and never buffers all of it. The body may be compressed with gzip or zstd.
//!
//! The child modules hold what the remote write and OTLP listeners share with this one.

mod body;
mod request;
mod response;

use std::net::IpAddr;
use std::pin::Pin;
use std::time::Duration;

use access::clients::ClientLimiter;
use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use access::clients::network::quota_network;
use access::clients::yield_budget::TaskYieldBudget;
use async_compression::tokio::bufread::{GzipDecoder, ZstdDecoder};
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, header};
use axum::response::Response;
use forwarder::Clock;
use line::partial_line::PartialLine;
use line::{InputKind, ValidatedLines};
use pipeline::ingest::CommitWaiter;
use tokio::io::{AsyncBufRead, AsyncRead};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};

pub(super) use self::body::{
    GZIP_DECODER_BYTES, READ_CHUNK_BYTES, discard_body, read_chunk_and_check_eof, split_request,
};
pub(crate) use self::request::AdmittedHttpRequest;
pub use self::request::{HttpClientIdentity, HttpInputBackend};
pub(super) use self::response::{HttpIngestSummary, HttpInputError, error_response};

/// How long a request waits while the spool is full.
const SPOOL_FULL_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum memory for one zstd decoder (RFC 9659, section 3).
const ZSTD_DECODER_BYTES: usize = 8 * 1024 * 1024;
/// The memory budget for all zstd decoders.
const ZSTD_BUDGET_BYTES: usize = 16 * ZSTD_DECODER_BYTES;
/// The memory budget for all gzip decoders.
const GZIP_BUDGET_BYTES: usize = 512 * GZIP_DECODER_BYTES;
/// How long a request waits for its decoder.
const DECODER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// After this many chunks, the agent waits for their commits before it continues reading.
const MAX_UNCOMMITTED_CHUNKS: u32 = 256;

/// The state that all requests of a listener share.
#[derive(Clone)]
struct PostListenerState {
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
    gzip_memory: ResourceBudget,
    zstd_memory: ResourceBudget,
    clock: Clock,
}

/// Returns the listener's HTTP service.
pub fn post_http_service(
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
    clock: Clock,
) -> Router {
    let state = PostListenerState {
        backend,
        clients,
        gzip_memory: ResourceBudget::new(GZIP_BUDGET_BYTES),
        zstd_memory: ResourceBudget::new(ZSTD_BUDGET_BYTES),
        clock,
    };
    Router::new().fallback(handle_request).with_state(state)
}

async fn handle_request(
    State(state): State<PostListenerState>,
    Extension(client): Extension<HttpClientIdentity>,
    request: Request,
) -> Result<Response, HttpInputError> {
    let (head, mut body) = split_request(request);
    let result = ingest_request(&state, client, &head, &mut body).await;
    if result.is_err() {
        discard_body(&head, &mut body).await;
    }
    result
}

/// Ingests the body chunk by chunk, and returns the receipt.
async fn ingest_request(
    state: &PostListenerState,
    client: HttpClientIdentity,
    head: &Parts,
    body: &mut (impl AsyncBufRead + Unpin + Send),
) -> Result<Response, HttpInputError> {
    // Treat PUT like POST.
    if head.method != Method::POST && head.method != Method::PUT {
        return Err(HttpInputError::WrongMethod);
    }

    let address = client.address;
    let mut request = AdmittedHttpRequest::admit(
        &state.backend,
        &state.clients,
        client,
        InputKind::Post,
        head.uri.path(),
        &head.headers,
    )
    .await?;
    let (mut body, _decoder_memory) = decompress_body(state, address, &head.headers, body).await?;

    let mut partial_line = PartialLine::default();
    let mut yield_budget = TaskYieldBudget::default();
    let mut summary = HttpIngestSummary::default();
    let mut pending = CommitWaiter::default();
    let mut chunk_count: u32 = 0;
    loop {
        let mut chunk = Vec::new();
        partial_line.move_into(&mut chunk);
        let is_end = read_chunk_and_check_eof(&mut body, &mut chunk).await?;

        let now_seconds = state.clock.now_seconds();
        let mut lines = ValidatedLines::default();
        partial_line.validate_complete_lines(&chunk, now_seconds, &mut lines);
        if is_end {
            // The body is complete, so its last line is, too.
            line::validate_lines(&partial_line.take_unterminated_line(), now_seconds, &mut lines);
        }

        // The rate limit delays only further lines, not the receipt for earlier lines.
        if !lines.is_empty() {
            if let Some(throttled_until) = request.throttled_until {
                sleep_until(throttled_until).await;
            }
            pending.merge(ingest_lines(&mut request, &mut lines, &mut summary).await?);
        }

        chunk_count += 1;
        if is_end || chunk_count.is_multiple_of(MAX_UNCOMMITTED_CHUNKS) {
            std::mem::take(&mut pending).expedite_and_wait().await?;
        }
        if is_end {
            return Ok(summary.to_response());
        }
        yield_budget.consume_and_maybe_yield(chunk.len()).await;
    }
}

/// Passes `lines` to the intake once the spool has free space, and counts them in `summary`.
async fn ingest_lines(
    request: &mut AdmittedHttpRequest,
    lines: &mut ValidatedLines,
    summary: &mut HttpIngestSummary,
) -> Result<CommitWaiter, HttpInputError> {
    request.charge_rate_limit(lines.total_line_count());
    request.wait_for_capacity_and_reauthorize(SPOOL_FULL_TIMEOUT).await?;

    request.permissions().reject_forbidden_names(lines, 0);
    summary.record_lines(lines);

    let pending = request
        .intake
        .accept_without_backpressure(&request.sender, &request.queue, lines)
        .await;
    summary.intake_rejections += pending.rejections;
    Ok(pending)
}

/// Returns the decompressed body and the decoder's memory reservation. Supports concatenated gzip members.
async fn decompress_body<'a>(
    state: &PostListenerState,
    client: IpAddr,
    headers: &HeaderMap,
    body: &'a mut (impl AsyncBufRead + Unpin + Send),
) -> Result<(Pin<Box<dyn AsyncRead + Send + 'a>>, Option<ResourceBudgetShare>), HttpInputError> {
    let encoding = headers
        .get(header::CONTENT_ENCODING)
        .map_or(&b"identity"[..], HeaderValue::as_bytes);
    let client = quota_network(client);

    match &*encoding.to_ascii_lowercase() {
        b"identity" => Ok((Box::pin(body), None)),
        b"gzip" | b"x-gzip" => {
            let memory =
                timeout(DECODER_WAIT_TIMEOUT, state.gzip_memory.wait_for_share(client, GZIP_DECODER_BYTES))
                    .await;
            let memory = memory.map_err(|_| HttpInputError::DecodersBusy("gzip"))?;

            let mut decoder = GzipDecoder::new(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        b"zstd" => {
            let memory =
                timeout(DECODER_WAIT_TIMEOUT, state.zstd_memory.wait_for_share(client, ZSTD_DECODER_BYTES))
                    .await;
            let memory = memory.map_err(|_| HttpInputError::DecodersBusy("zstd"))?;

            let mut decoder = ZstdDecoder::new_for_http(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        _ => Err(HttpInputError::UnsupportedEncoding),
    }
}
