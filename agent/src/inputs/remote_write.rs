//! Ingests Prometheus remote write 1.0 and 2.0. A request is committed atomically, as pieces that keep the request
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
    Router::new().fallback(answer).with_state(RequestPipeline::new(
        Input::RemoteWrite,
        backend,
        clients,
        PATIENCE,
    ))
}

async fn answer(
    State(pipeline): State<RequestPipeline>,
    Extension(client): Extension<HttpClient>,
    request: Request,
) -> Result<Response, WriteError> {
    let (head, mut body) = post::head_and_body(request);
    let address = client.address;
    let taken = take(&pipeline, client, &head, &mut body).await;
    if let Err(error) = &taken {
        if error.is_trouble() {
            pipeline.note_trouble(address, &format!("remote write: {error}"));
        }
        post::read_on(&head, &mut body).await;
    }
    taken
}

async fn take(
    pipeline: &RequestPipeline,
    client: HttpClient,
    head: &Parts,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<Response, WriteError> {
    if head.method != Method::POST {
        return Err(WriteError::Method);
    }
    let said = Head::read(head)?;
    let queue = head.uri.path().strip_prefix(PATH).map(|rest| if rest.is_empty() { "/" } else { rest });
    let address = client.address;
    let mut post = pipeline.open(client, queue.unwrap_or(head.uri.path()), &head.headers).await?;
    let (message, memory) = read_message(pipeline, address, said.compression, body).await?;
    let intake = post.intake.clone();
    let routing = pipeline.routing(&mut post, &intake).await?;
    let sender = pipeline.hash((address, head.headers.get(header::USER_AGENT), post.permissions().login()));
    let cut = at_length(message.len() > QUICK_BYTES, || {
        cut(pipeline, (&post, &routing), &said, sender, &message, memory)
    })?;
    let hash =
        pipeline.hash((sender, head.uri.path_and_query().map(|it| it.as_str()), &said.tenant, message));
    let answer = receipt(&cut);
    pipeline.commit(&mut post, routing, hash, cut).await?;
    Ok(answer)
}

/// Reads and decompresses the body. Returns the message and its memory reservation.
async fn read_message(
    pipeline: &RequestPipeline,
    client: IpAddr,
    compression: Compression,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<(Vec<u8>, Share), WriteError> {
    let (compressed, _body_memory) = pipeline.read_whole(client, body).await?;
    let bytes = match compression {
        Compression::Snappy => snap::raw::decompress_len(&compressed).map_err(|_| WriteError::Snappy)?,
        Compression::Zstd => {
            match zstd::zstd_safe::get_frame_content_size(&compressed).map_err(|_| WriteError::Zstd)? {
                Some(bytes) => usize::try_from(bytes).unwrap_or(usize::MAX),
                None => BODY_BYTES_MAX,
            }
        }
    };
    if bytes > BODY_BYTES_MAX {
        return Err(PipelineError::TooLarge.into());
    }
    let memory = pipeline.memory(client, memory_for(bytes)).await?;
    let message = at_length(bytes > QUICK_BYTES, || match compression {
        Compression::Snappy => {
            snap::raw::Decoder::new().decompress_vec(&compressed).map_err(|_| WriteError::Snappy)
        }
        Compression::Zstd => zstd::bulk::decompress(&compressed, bytes).map_err(|_| WriteError::Zstd),
    });
    Ok((message?, memory))
}

/// Returns the memory needed for a message of `bytes` bytes, its symbol table, and its pieces at typical compression.
fn memory_for(bytes: usize) -> usize {
    bytes + Message::memory_for(bytes) + bytes / 4
}

/// Validates a `message` and splits it into compressed pieces.
fn cut(
    pipeline: &RequestPipeline,
    (post, routing): (&PostRequest, &Routing<'_>),
    head: &Head,
    sender: u64,
    message: &[u8],
    memory: Share,
) -> Result<Cut, PipelineError> {
    let mut items = Message::new(message, head.version)?;
    let mut next = items.next_item()?;
    let replica =
        if let Some(Item::Series(first)) = &next { head::replica(&first.labels) } else { Vec::new() };
    let (id, is_version_2) = (pipeline.hash((sender, replica)), head.version == Version::Two);
    let sender = Sender { id, is_version_2, tenant: head.tenant.clone() };
    let mut cutting = Cutting::new(post, routing, sender, memory, message.len());
    while let Some(mut item) = next {
        if let Item::Series(series) = &mut item {
            head.add_labels(&mut series.labels);
        }
        cutting.add(item)?;
        next = if head.extra_labels.is_empty() { None } else { items.next_item()? };
    }
    cutting.add_all(items, |_| ())?;
    cutting.finish()
}

/// Builds the response to send after the commit. It reports success only if all samples are on disk.
fn receipt(cut @ Cut { taken, .. }: &Cut) -> Response {
    let written = [
        ("x-prometheus-remote-write-samples-written", HeaderValue::from(taken.floats)),
        ("x-prometheus-remote-write-histograms-written", HeaderValue::from(taken.histograms)),
        ("x-prometheus-remote-write-exemplars-written", HeaderValue::from(taken.exemplars)),
    ];
    if taken.refused.refused_count() == 0 {
        return (StatusCode::NO_CONTENT, written).into_response();
    }
    let text = format!("{}; {} samples accepted\n", cut.refusals(), taken.floats + taken.histograms);
    (StatusCode::BAD_REQUEST, written, text).into_response()
}
