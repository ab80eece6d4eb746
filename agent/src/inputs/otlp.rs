//! Ingests OpenTelemetry metrics over gRPC and HTTP. They are translated to remote write series and go through the same
//! [`RequestPipeline`].
//!
//! ```text
//! body --transport--> JSON --json--> protobuf --translation--> series --pipeline--> pieces in the spool
//! ```
//!
//! The SDKs abandon a request after 10 s, so timeouts are short, and retryable errors request a short retry delay.

mod attributes;
mod collisions;
mod json;
mod messages;
mod names;
mod series;
#[cfg(test)]
mod tests;
mod translation;
mod transport;
mod values;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use forwarder::remote_write::{Message, Sender, TARGET_INFO, Version};
use line::Input;
use parking_lot::Mutex;
use tokio::io::AsyncBufRead;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::collisions::{Collisions, SampledSeries};
use self::names::Resource;
use self::series::SeriesWriter;
use self::translation::{Part, Translation, TranslationError};
use self::transport::Transport;
use super::post::{self, Backend, HttpClient, PostError, PostRequest};
use super::remote_write::pipeline::{
    BODY_BYTES_MAX, Cutting, PipelineError, RequestPipeline, at_length, tenant,
};
use crate::clients::Clients;

/// How long a request waits for the rate limiter, memory or spool space. Also the retry delay given to the sender.
const PATIENCE: Duration = Duration::from_secs(2);
/// Messages up to this size take about a millisecond, which does not justify a thread handoff.
const QUICK_BYTES: usize = 64 << 10;
/// The header that selects a non-default queue.
const QUEUE: &str = "packetboat-queue";
/// Series from consecutive points are buffered up to about this size before they are split into pieces.
const GATHERED_BYTES: usize = 16 << 10;

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
enum OtlpError {
    #[error("this port accepts OTLP: use gRPC, or POST to /v1/metrics")]
    Method,
    #[error("the path must be /v1/metrics")]
    Path,
    #[error("Packetboat accepts only metrics; set OTEL_TRACES_EXPORTER=none and OTEL_LOGS_EXPORTER=none")]
    Signal,
    #[error("a login is required: set OTEL_EXPORTER_OTLP_HEADERS=authorization=Basic%20BASE64")]
    Anonymous,
    #[error("the Content-Type must be application/x-protobuf or application/json")]
    ContentType,
    #[error("the compression must be gzip, or none")]
    Encoding,
    #[error("the request body is malformed: {0}")]
    Damaged(String),
    #[error("the request exceeds {} MiB; send fewer data points per request", BODY_BYTES_MAX >> 20)]
    TooLarge,
    #[error(transparent)]
    Translation(#[from] TranslationError),
    #[error(transparent)]
    RequestPipeline(PipelineError),
}

impl From<PipelineError> for OtlpError {
    fn from(error: PipelineError) -> Self {
        match error {
            PipelineError::Post(PostError::Anonymous) => Self::Anonymous,
            // Connection errors have the kind `Other`; gzip errors do not.
            PipelineError::Post(PostError::Body(error)) if error.kind() != std::io::ErrorKind::Other => {
                Self::Damaged(error.to_string())
            }
            PipelineError::TooLarge => Self::TooLarge,
            error => Self::RequestPipeline(error),
        }
    }
}

impl OtlpError {
    /// Whether the status should report the sender. Traces and logs are not reported, because the SDKs send them by
    /// default.
    fn is_trouble(&self) -> bool {
        match self {
            Self::Method | Self::Signal => false,
            Self::RequestPipeline(error) => error.is_trouble(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Path | Self::Signal => StatusCode::NOT_FOUND,
            Self::Anonymous => StatusCode::UNAUTHORIZED,
            Self::ContentType | Self::Encoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Damaged(_) | Self::Translation(TranslationError::Malformed) => StatusCode::BAD_REQUEST,
            Self::TooLarge | Self::Translation(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::RequestPipeline(error) => error.status(),
        }
    }
}

/// The state that all OTLP listeners of a node share.
pub(crate) type SharedCollisions = Arc<Mutex<Collisions>>;

/// Returns the listener's HTTP service.
pub(crate) fn service(
    backend: watch::Receiver<Backend>,
    clients: Clients,
    collisions: SharedCollisions,
) -> Router {
    let pipeline = RequestPipeline::new(Input::Otlp, backend, clients, PATIENCE);
    Router::new().fallback(answer).with_state((pipeline, collisions))
}

async fn answer(
    State((pipeline, collisions)): State<(RequestPipeline, SharedCollisions)>,
    Extension(client): Extension<HttpClient>,
    request: Request,
) -> Response {
    let (head, mut body) = post::head_and_body(request);
    let address = client.address;
    let error = match take(&pipeline, &collisions, client, &head, &mut body).await {
        Ok(receipt) => return receipt,
        Err(error) => error,
    };
    if error.is_trouble() {
        pipeline.note_trouble(address, &format!("OTLP: {error}"));
    }
    drop(timeout(PATIENCE / 2, post::read_on(&head, &mut body)).await);
    Transport::of(&head).unwrap_or(Transport::Protobuf).refusal(&error)
}

async fn take(
    pipeline: &RequestPipeline,
    collisions: &Mutex<Collisions>,
    client: HttpClient,
    head: &Parts,
    body: &mut (impl AsyncBufRead + Unpin),
) -> Result<Response, OtlpError> {
    transport::check_target(head)?;
    let transport = Transport::of(head).ok_or(OtlpError::ContentType)?;
    let tenant = tenant(&head.headers)?;
    let queue = head.headers.get(QUEUE).map_or("/".into(), |it| String::from_utf8_lossy(it.as_bytes()));
    let address = client.address;
    let mut post = pipeline.open(client, &queue, &head.headers).await?;
    let (mut message, _body_memory) = transport.read(pipeline, address, &head.headers, body).await?;

    let of_json = if transport == Transport::Json { json::memory_for(message.len()) } else { 0 };
    let memory = pipeline.memory(address, of_json + translation::memory_for(message.len())).await?;
    if transport == Transport::Json {
        message = at_length(message.len() > QUICK_BYTES, || json::to_protobuf(&message))?;
    }
    let intake = post.intake.clone();
    let routing = pipeline.routing(&mut post, &intake).await?;
    let hash = pipeline.hash((address, &post.queue, post.permissions().login(), &tenant, &message));
    let destination = pipeline.hash((&post.queue, &tenant));
    let mut cutting = Cutting::new(&post, &routing, Sender::of_otlp(tenant), memory, message.len());
    let settings = pipeline.backend().otlp;
    let machine = rustix::system::uname();
    let host = if address.to_canonical().is_loopback() {
        machine.nodename().to_string_lossy()
    } else {
        (*post.from.peer).into()
    };
    let writer = SeriesWriter::new(&settings, &host, intake.now().1);
    let (now, mut collision) = (Instant::now(), None);
    let check = |resource: &Resource, sampled: &SampledSeries| {
        collision = collisions.lock().check(destination, resource, sampled, now).or(collision.take());
    };
    let rejected =
        at_length(message.len() > QUICK_BYTES, || cut(&message, writer, &post, &mut cutting, check))?;
    let cut = cutting.finish()?;
    drop(message);
    let mut warning = cut.refusals();
    if let Some(attribute) = collision {
        intake.troubled_clients().resources_collided(&post.from, &attribute);
        if warning.is_empty() {
            warning = format!(
                "several resources write the same series; add {attribute} to the agent's `otlp_promote_resource_attributes`"
            );
        }
    }
    let receipt = transport.receipt(rejected, &warning);
    pipeline.commit(&mut post, routing, hash, cut).await?;
    Ok(receipt)
}

/// Passes the series in `message` to `cutting`, and its resources to `check`. Returns the number of points with a rejected sample.
fn cut(
    message: &[u8],
    writer: SeriesWriter<'_>,
    post: &PostRequest,
    cutting: &mut Cutting<'_>,
    mut check: impl FnMut(&Resource, &SampledSeries),
) -> Result<u64, OtlpError> {
    let mut gathered = Gathered::default();
    let take = |part: Part<'_>| {
        match part {
            // The agent generates this series, so lacking permission for it is not the sender's error.
            Part::TargetInfo(_) if !post.permissions().allows_name(TARGET_INFO.as_bytes()) => {}
            Part::Point(series) | Part::TargetInfo(series) => {
                gathered.series.extend_from_slice(series);
                gathered.ends.push((gathered.series.len(), matches!(part, Part::Point(_))));
            }
            Part::Resource(resource, sampled) => check(resource, sampled),
            Part::Refused(reason, name) => {
                cutting.refused().refuse(reason, name.as_bytes());
                gathered.rejected += 1;
            }
        }
        if gathered.series.len() < GATHERED_BYTES { Ok(()) } else { gathered.give_to(cutting) }
    };
    Translation::new(writer, take).request(message)?;
    gathered.give_to(cutting)?;
    Ok(gathered.rejected)
}

/// Buffered series that have not been split into pieces yet.
#[derive(Default)]
struct Gathered {
    series: Vec<u8>,
    /// The end offset of each part, and whether the part is a point that has not been rejected.
    ends: Vec<(usize, bool)>,
    /// The number of points rejected so far in this request.
    rejected: u64,
}

impl Gathered {
    fn give_to(&mut self, cutting: &mut Cutting<'_>) -> Result<(), OtlpError> {
        let Self { series, ends, rejected } = self;
        cutting.add_all(Message::new(series, Version::One).map_err(PipelineError::from)?, |bytes_left| {
            let part = ends.partition_point(|&(end, _)| end < series.len() - bytes_left);
            *rejected += u64::from(std::mem::take(&mut ends[part].1));
        })?;
        series.clear();
        ends.clear();
        Ok(())
    }
}
