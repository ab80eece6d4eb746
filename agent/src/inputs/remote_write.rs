//! Ingests Prometheus remote write 1.0 and 2.0. A request is committed atomically, as chunks that keep the request
//! format; see [`forwarder::remote_write`]. Logins, queues and reloads work as in [`post`](super::post).

mod head;
pub(super) mod pipeline;
mod repeats;

use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use forwarder::remote_write::{Item, Message, Sender, Version};
use line::Input;
use tokio::io::AsyncRead;
use tokio::sync::watch;

use self::head::{Compression, Head};
use self::pipeline::{BODY_BYTES_MAX, Cut, Cutting, PipelineError, RequestPipeline, at_length};
use super::post::{self, Backend, HttpClient, PostError, PostRequest};
use crate::clients::Clients;
use crate::clients::budget::Share;
use crate::ingest::intake::Routing;

/// The standard path, optionally followed by a queue name.
const PATH: &str = "/api/v1/write";
/// Messages up to this size take about 2 ms, which does not justify a thread handoff. Typical Prometheus requests are
/// smaller.
const QUICK_BYTES: usize = 512 << 10;
/// How long a request waits for the rate limiter, memory or spool space. Prometheus times out after 30 s.
const PATIENCE: Duration = Duration::from_secs(10);

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("this port accepts Prometheus remote write: POST to {PATH}")]
    Method,
    #[error("the path must be {PATH}, optionally followed by a queue name")]
    Path,
    #[error("a login is required: configure `basic_auth` on the sender")]
    Anonymous,
    #[error(
        "the Content-Type must be application/x-protobuf, with the proto prometheus.WriteRequest or \
         io.prometheus.write.v2.Request"
    )]
    ContentType,
    #[error("the Content-Encoding must be snappy or zstd")]
    Encoding,
    #[error("`extra_label` in the URL must be NAME=VALUE")]
    ExtraLabel,
    #[error("the body is not valid zstd, or exceeds {} MiB when decompressed", BODY_BYTES_MAX >> 20)]
    Zstd,
    #[error("the body is not in snappy's block format; send metric lines to the `post` listener")]
    Snappy,
    #[error(transparent)]
    RequestPipeline(PipelineError),
}

impl From<PipelineError> for WriteError {
    fn from(error: PipelineError) -> Self {
        match error {
            PipelineError::Post(PostError::NoQueue(..)) => Self::Path,
            PipelineError::Post(PostError::Anonymous) => Self::Anonymous,
            error => Self::RequestPipeline(error),
        }
    }
}

impl WriteError {
    /// Whether the status should report the sender. A browser visit is not reported, because it carries no samples.
    fn is_trouble(&self) -> bool {
        match self {
            Self::Method => false,
            Self::RequestPipeline(error) => error.is_trouble(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Path => StatusCode::NOT_FOUND,
            Self::Anonymous => StatusCode::UNAUTHORIZED,
            Self::ContentType | Self::Encoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Snappy | Self::Zstd | Self::ExtraLabel => StatusCode::BAD_REQUEST,
            Self::RequestPipeline(error) => error.status(),
        }
    }
}

impl IntoResponse for WriteError {
    fn into_response(self) -> Response {
        post::refusal(self.status(), &self)
    }
}

/// Returns the listener's HTTP service.
pub(crate) fn service(backend: watch::Receiver<Backend>, clients: Clients) -> Router {
    let pipeline = RequestPipeline::new(Input::RemoteWrite, backend, clients, PATIENCE);
    Router::new().fallback(answer).with_state(pipeline)
}

async fn answer(
    State(pipeline): State<RequestPipeline>,
    Extension(client): Extension<HttpClient>,
    request: Request,
) -> Result<Response, WriteError> {
    let (head, mut body) = post::head_and_body(request);
    let address = client.address;

    let result = take(&pipeline, client, &head, &mut body).await;
    if let Err(error) = &result {
        if error.is_trouble() {
            pipeline.note_trouble(address, &format!("remote write: {error}"));
        }
        post::read_on(&head, &mut body).await;
    }
    result
}

/// Reads, validates and commits a request, and returns the receipt.
async fn take(
    pipeline: &RequestPipeline,
    client: HttpClient,
    head: &Parts,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<Response, WriteError> {
    if head.method != Method::POST {
        return Err(WriteError::Method);
    }
    let write_head = Head::read(head)?;
    let queue = match head.uri.path().strip_prefix(PATH) {
        Some("") => "/",
        Some(queue) => queue,
        None => head.uri.path(),
    };

    let address = client.address;
    let mut request = pipeline.open(client, queue, &head.headers).await?;
    let (message, memory) = read_message(pipeline, address, write_head.compression, body).await?;

    let intake = request.intake.clone();
    let routing = pipeline.routing(&mut request, &intake).await?;
    let user_agent = head.headers.get(header::USER_AGENT);
    let sender_hash = pipeline.hash((address, user_agent, request.permissions().login()));
    let sealed_request = at_length(message.len() > QUICK_BYTES, || {
        cut(pipeline, &request, &routing, &write_head, sender_hash, &message, memory)
    })?;

    // Hashing consumes the message, which frees it before the wait for the commit.
    let target = head.uri.path_and_query().map(|target| target.as_str());
    let request_hash = pipeline.hash((sender_hash, target, &write_head.tenant, message));

    let response = receipt(&sealed_request);
    pipeline.commit(&mut request, routing, request_hash, sealed_request).await?;
    Ok(response)
}

/// Reads and decompresses the body. Returns the message and its memory reservation.
async fn read_message(
    pipeline: &RequestPipeline,
    client: IpAddr,
    compression: Compression,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<(Vec<u8>, Share), WriteError> {
    let (compressed_body, _body_memory) = pipeline.read_whole(client, body).await?;

    let message_bytes = match compression {
        Compression::Snappy => snap::raw::decompress_len(&compressed_body).map_err(|_| WriteError::Snappy)?,
        Compression::Zstd => {
            match zstd::zstd_safe::get_frame_content_size(&compressed_body).map_err(|_| WriteError::Zstd)? {
                Some(message_bytes) => usize::try_from(message_bytes).unwrap_or(usize::MAX),
                None => BODY_BYTES_MAX,
            }
        }
    };
    if message_bytes > BODY_BYTES_MAX {
        return Err(PipelineError::TooLarge.into());
    }

    let memory = pipeline.memory(client, memory_for(message_bytes)).await?;
    let message = at_length(message_bytes > QUICK_BYTES, || match compression {
        Compression::Snappy => {
            snap::raw::Decoder::new().decompress_vec(&compressed_body).map_err(|_| WriteError::Snappy)
        }
        Compression::Zstd => {
            zstd::bulk::decompress(&compressed_body, message_bytes).map_err(|_| WriteError::Zstd)
        }
    })?;
    Ok((message, memory))
}

/// Returns the memory needed for a message of `bytes` bytes, its symbol table, and its chunks at typical compression.
fn memory_for(bytes: usize) -> usize {
    bytes + Message::memory_for(bytes) + pipeline::expected_chunk_bytes(bytes)
}

/// Validates a `message` and splits it into compressed chunks.
fn cut(
    pipeline: &RequestPipeline,
    request: &PostRequest,
    routing: &Routing<'_>,
    head: &Head,
    sender_hash: u64,
    message: &[u8],
    memory: Share,
) -> Result<Cut, PipelineError> {
    let mut items = Message::new(message, head.version)?;
    let mut next_item = items.next_item()?;

    let replica_labels = match &next_item {
        Some(Item::Series(first_series)) => head::replica(&first_series.labels),
        _ => Vec::new(),
    };
    let sender = Sender {
        id: pipeline.hash((sender_hash, replica_labels)),
        is_version_2: head.version == Version::Two,
        tenant: head.tenant.clone(),
    };

    let mut sealer = Cutting::new(request, routing, sender, memory, message.len());
    while let Some(mut item) = next_item {
        if let Item::Series(series) = &mut item {
            head.add_labels(&mut series.labels);
        }
        sealer.add(item)?;

        // Without extra labels, the remaining items need no change and can take the fast path.
        if head.extra_labels.is_empty() {
            break;
        }
        next_item = items.next_item()?;
    }

    sealer.add_all(items, |_| ())?;
    sealer.finish()
}

/// Builds the response to send after the commit. It reports success only if all samples are on disk.
fn receipt(request: &Cut) -> Response {
    let stats = &request.taken;
    let headers = [
        ("x-prometheus-remote-write-samples-written", HeaderValue::from(stats.floats)),
        ("x-prometheus-remote-write-histograms-written", HeaderValue::from(stats.histograms)),
        ("x-prometheus-remote-write-exemplars-written", HeaderValue::from(stats.exemplars)),
    ];

    if stats.refused.refused_count() == 0 {
        return (StatusCode::NO_CONTENT, headers).into_response();
    }

    let text = format!("{}; {} samples accepted\n", request.refusals(), stats.floats + stats.histograms);
    (StatusCode::BAD_REQUEST, headers, text).into_response()
}
