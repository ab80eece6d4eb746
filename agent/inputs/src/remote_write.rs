//! Ingests Prometheus remote write 1.0 and 2.0. A request is committed atomically, as chunks that keep the request
//! format; see [`forwarder::remote_write`]. Logins, queues and reloads work as in [`post`].

mod dedup;
mod head;
pub(crate) mod pipeline;

use std::net::IpAddr;
use std::time::Duration;

use access::clients::ClientLimiter;
use access::clients::budget::ResourceBudgetShare;
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use forwarder::remote_write::{
    RemoteWriteItem, RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion,
};
use line::InputKind;
use tokio::io::AsyncRead;
use tokio::sync::watch;

use self::head::{IncomingWriteOptions, RemoteWriteCompression};
use self::pipeline::{
    MAX_BODY_BYTES, RequestReadyToCommit, SeriesBatchBuilder, SeriesIngestError, SeriesIngestPipeline,
};
use super::post::{self, AdmittedHttpRequest, HttpClientIdentity, HttpInputBackend, HttpInputError};
use ::pipeline::block_in_place_if;
use ::pipeline::ingest::RoutingLockGuard;

/// The standard path, optionally followed by a queue name.
const REMOTE_WRITE_PATH: &str = "/api/v1/write";
/// Messages up to this size take about 2 ms, which does not justify a thread handoff. Typical Prometheus requests are
/// smaller.
const MAX_INLINE_MESSAGE_BYTES: usize = 512 << 10;
/// How long a request waits for the rate limiter, memory or spool space. Prometheus times out after 30 s.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
enum RemoteWriteInputError {
    #[error("this port accepts Prometheus remote write: POST to {REMOTE_WRITE_PATH}")]
    WrongMethod,
    #[error("the path must be {REMOTE_WRITE_PATH}, optionally followed by a queue name")]
    WrongPath,
    #[error("a login is required: configure `basic_auth` on the sender")]
    LoginRequired,
    #[error(
        "the Content-Type must be application/x-protobuf, with the proto prometheus.WriteRequest or \
         io.prometheus.write.v2.Request"
    )]
    UnsupportedContentType,
    #[error("the Content-Encoding must be snappy or zstd")]
    UnsupportedEncoding,
    #[error("`extra_label` in the URL must be NAME=VALUE")]
    InvalidExtraLabel,
    #[error("the body is not valid zstd, or exceeds {} MiB when decompressed", MAX_BODY_BYTES >> 20)]
    InvalidZstd,
    #[error("the body is not in snappy's block format; send metric lines to the `post` listener")]
    InvalidSnappy,
    #[error(transparent)]
    RequestPipeline(SeriesIngestError),
}

impl From<SeriesIngestError> for RemoteWriteInputError {
    fn from(error: SeriesIngestError) -> Self {
        match error {
            SeriesIngestError::Post(HttpInputError::UnknownQueue(..)) => Self::WrongPath,
            SeriesIngestError::Post(HttpInputError::LoginRequired) => Self::LoginRequired,
            error => Self::RequestPipeline(error),
        }
    }
}

impl RemoteWriteInputError {
    /// Whether the status should report the sender. A browser visit is not reported, because it carries no samples.
    fn should_show_in_status(&self) -> bool {
        match self {
            Self::WrongMethod => false,
            Self::RequestPipeline(error) => error.should_show_in_status(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::WrongPath => StatusCode::NOT_FOUND,
            Self::LoginRequired => StatusCode::UNAUTHORIZED,
            Self::UnsupportedContentType | Self::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::InvalidSnappy | Self::InvalidZstd | Self::InvalidExtraLabel => StatusCode::BAD_REQUEST,
            Self::RequestPipeline(error) => error.status(),
        }
    }
}

impl IntoResponse for RemoteWriteInputError {
    fn into_response(self) -> Response {
        post::error_response(self.status(), &self)
    }
}

/// Returns the listener's HTTP service.
pub fn remote_write_http_service(
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
) -> Router {
    let pipeline = SeriesIngestPipeline::new(InputKind::RemoteWrite, backend, clients, BACKPRESSURE_TIMEOUT);
    Router::new().fallback(handle_request).with_state(pipeline)
}

async fn handle_request(
    State(pipeline): State<SeriesIngestPipeline>,
    Extension(client): Extension<HttpClientIdentity>,
    request: Request,
) -> Result<Response, RemoteWriteInputError> {
    let (head, mut body) = post::split_request(request);
    let address = client.address;

    let result = ingest_request(&pipeline, client, &head, &mut body).await;
    if let Err(error) = &result {
        if error.should_show_in_status() {
            pipeline.record_rejection(address, &format!("remote write: {error}"));
        }
        post::discard_body(&head, &mut body).await;
    }
    result
}

/// Reads, validates and commits a request, and returns the receipt.
async fn ingest_request(
    pipeline: &SeriesIngestPipeline,
    client: HttpClientIdentity,
    head: &Parts,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<Response, RemoteWriteInputError> {
    if head.method != Method::POST {
        return Err(RemoteWriteInputError::WrongMethod);
    }
    let write_head = IncomingWriteOptions::parse(head)?;
    let queue = match head.uri.path().strip_prefix(REMOTE_WRITE_PATH) {
        Some("") => "/",
        Some(queue) => queue,
        None => head.uri.path(),
    };

    let address = client.address;
    let mut request = pipeline.admit_and_throttle(client, queue, &head.headers).await?;
    let (message, memory) =
        read_and_decompress_message(pipeline, address, write_head.compression, body).await?;

    let intake = request.intake.clone();
    let routing = pipeline.lock_routing_when_not_full(&mut request, &intake).await?;
    let user_agent = head.headers.get(header::USER_AGENT);
    let sender_hash = pipeline.hash((address, user_agent, request.permissions().login()));
    let sealed_request = block_in_place_if(message.len() > MAX_INLINE_MESSAGE_BYTES, || {
        seal_message(pipeline, &request, &routing, &write_head, sender_hash, &message, memory)
    })?;

    // Hashing consumes the message, which frees it before the wait for the commit.
    let target = head.uri.path_and_query().map(|target| target.as_str());
    let request_hash = pipeline.hash((sender_hash, target, &write_head.tenant, message));

    let response = samples_written_response(&sealed_request);
    pipeline
        .commit_unless_duplicate(&mut request, routing, request_hash, sealed_request)
        .await?;
    Ok(response)
}

/// Reads and decompresses the body. Returns the message and its memory reservation.
async fn read_and_decompress_message(
    pipeline: &SeriesIngestPipeline,
    client: IpAddr,
    compression: RemoteWriteCompression,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<(Vec<u8>, ResourceBudgetShare), RemoteWriteInputError> {
    let (compressed_body, _body_memory) = pipeline.read_body(client, body).await?;

    let message_bytes = match compression {
        RemoteWriteCompression::Snappy => {
            snap::raw::decompress_len(&compressed_body).map_err(|_| RemoteWriteInputError::InvalidSnappy)?
        }
        RemoteWriteCompression::Zstd => {
            match zstd::zstd_safe::get_frame_content_size(&compressed_body)
                .map_err(|_| RemoteWriteInputError::InvalidZstd)?
            {
                Some(message_bytes) => usize::try_from(message_bytes).unwrap_or(usize::MAX),
                None => MAX_BODY_BYTES,
            }
        }
    };
    if message_bytes > MAX_BODY_BYTES {
        return Err(SeriesIngestError::TooLarge.into());
    }

    let memory = pipeline
        .reserve_memory(client, message_memory_bytes(message_bytes))
        .await?;
    let message = block_in_place_if(message_bytes > MAX_INLINE_MESSAGE_BYTES, || match compression {
        RemoteWriteCompression::Snappy => snap::raw::Decoder::new()
            .decompress_vec(&compressed_body)
            .map_err(|_| RemoteWriteInputError::InvalidSnappy),
        RemoteWriteCompression::Zstd => zstd::bulk::decompress(&compressed_body, message_bytes)
            .map_err(|_| RemoteWriteInputError::InvalidZstd),
    })?;
    Ok((message, memory))
}

/// Returns the memory needed for a message of `bytes` bytes, its symbol table, and its chunks at typical compression.
fn message_memory_bytes(bytes: usize) -> usize {
    bytes + RemoteWriteParser::max_memory_for(bytes) + pipeline::expected_chunk_bytes(bytes)
}

/// Validates a `message` and splits it into compressed chunks.
fn seal_message(
    pipeline: &SeriesIngestPipeline,
    request: &AdmittedHttpRequest,
    routing: &RoutingLockGuard<'_>,
    head: &IncomingWriteOptions,
    sender_hash: u64,
    message: &[u8],
    memory: ResourceBudgetShare,
) -> Result<RequestReadyToCommit, SeriesIngestError> {
    let mut items = RemoteWriteParser::new(message, head.version)?;
    let mut next_item = items.next_item()?;

    let replica_labels = match &next_item {
        Some(RemoteWriteItem::Series(first_series)) => head::replica_labels(&first_series.labels),
        _ => Vec::new(),
    };
    let sender = RemoteWriteSenderInfo {
        id: pipeline.hash((sender_hash, replica_labels)),
        is_version_2: head.version == RemoteWriteVersion::V2,
        tenant: head.tenant.clone(),
    };

    let mut sealer = SeriesBatchBuilder::new(request, routing, sender, memory, message.len());
    while let Some(mut item) = next_item {
        if let RemoteWriteItem::Series(series) = &mut item {
            head.add_extra_labels(&mut series.labels);
        }
        sealer.add_item(item)?;

        // Without extra labels, the remaining items need no change and can take the fast path.
        if head.extra_labels.is_empty() {
            break;
        }
        next_item = items.next_item()?;
    }

    sealer.add_message(items, |_| ())?;
    sealer.finish()
}

/// Builds the response to send after the commit. It reports success only if all samples are on disk.
fn samples_written_response(request: &RequestReadyToCommit) -> Response {
    let stats = &request.stats;
    let headers = [
        ("x-prometheus-remote-write-samples-written", HeaderValue::from(stats.floats)),
        ("x-prometheus-remote-write-histograms-written", HeaderValue::from(stats.histograms)),
        ("x-prometheus-remote-write-exemplars-written", HeaderValue::from(stats.exemplars)),
    ];

    if stats.rejections.rejected_count() == 0 {
        return (StatusCode::NO_CONTENT, headers).into_response();
    }

    let text =
        format!("{}; {} samples accepted\n", request.describe_rejections(), stats.floats + stats.histograms);
    (StatusCode::BAD_REQUEST, headers, text).into_response()
}
