//! Ingests OpenTelemetry metrics over gRPC and HTTP. They are translated to remote write series and go through the same
//! [`RequestPipeline`].
//!
//! ```text
//! body --transport--> JSON --json--> protobuf --translation--> series --pipeline--> chunks in the spool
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
/// How long the agent keeps reading a rejected body before it responds.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Messages up to this size take about a millisecond, which does not justify a thread handoff.
const QUICK_BYTES: usize = 64 << 10;
/// The header that selects a non-default queue.
const QUEUE: &str = "packetboat-queue";
/// Series from consecutive points are buffered up to about this size before they are split into chunks.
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
    drop(timeout(DISCARD_TIMEOUT, post::read_on(&head, &mut body)).await);

    let transport = Transport::of(&head).unwrap_or(Transport::Protobuf);
    transport.refusal(&error)
}

/// Reads, translates and commits a request, and returns the receipt.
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
    let queue = match head.headers.get(QUEUE) {
        Some(value) => String::from_utf8_lossy(value.as_bytes()),
        None => "/".into(),
    };

    let address = client.address;
    let mut request = pipeline.open(client, &queue, &head.headers).await?;
    let (mut message, _body_memory) = transport.read(pipeline, address, &head.headers, body).await?;

    let transcoding_bytes = if transport == Transport::Json { json::memory_for(message.len()) } else { 0 };
    let memory = pipeline.memory(address, transcoding_bytes + translation::memory_for(message.len())).await?;
    if transport == Transport::Json {
        message = at_length(message.len() > QUICK_BYTES, || json::to_protobuf(&message))?;
    }

    let intake = request.intake.clone();
    let routing = pipeline.routing(&mut request, &intake).await?;
    let request_hash =
        pipeline.hash((address, &request.queue, request.permissions().login(), &tenant, &message));
    let destination_hash = pipeline.hash((&request.queue, &tenant));
    let mut sealer = Cutting::new(&request, &routing, Sender::of_otlp(tenant), memory, message.len());

    let settings = pipeline.backend().otlp;
    let system = rustix::system::uname();
    let default_host = if address.to_canonical().is_loopback() {
        system.nodename().to_string_lossy()
    } else {
        (*request.from.peer).into()
    };
    let writer = SeriesWriter::new(&settings, &default_host, intake.now().1);

    let now = Instant::now();
    let mut attribute_to_promote = None;
    let on_resource = |resource: &Resource, series: &SampledSeries| {
        if let Some(attribute) = collisions.lock().check(destination_hash, resource, series, now) {
            attribute_to_promote = Some(attribute);
        }
    };
    let rejected_points =
        at_length(message.len() > QUICK_BYTES, || cut(&message, writer, &request, &mut sealer, on_resource))?;
    let sealed_request = sealer.finish()?;
    drop(message);

    let mut warning = sealed_request.refusals();
    if let Some(attribute) = attribute_to_promote {
        intake.troubled_clients().resources_collided(&request.from, &attribute);
        if warning.is_empty() {
            warning = format!(
                "several resources write the same series; add {attribute} to the agent's `otlp_promote_resource_attributes`"
            );
        }
    }

    let receipt = transport.receipt(rejected_points, &warning);
    pipeline.commit(&mut request, routing, request_hash, sealed_request).await?;
    Ok(receipt)
}

/// Passes the series in `message` to `sealer`, and its resources to `on_resource`. Returns the number of points with a
/// rejected sample.
fn cut(
    message: &[u8],
    writer: SeriesWriter<'_>,
    request: &PostRequest,
    sealer: &mut Cutting<'_>,
    mut on_resource: impl FnMut(&Resource, &SampledSeries),
) -> Result<u64, OtlpError> {
    let mut buffer = Gathered::default();
    let on_event = |event: Part<'_>| -> Result<(), OtlpError> {
        match event {
            // The agent generates this series, so lacking permission for it is not the sender's error.
            Part::TargetInfo(_) if !request.permissions().allows_name(TARGET_INFO.as_bytes()) => {}
            Part::Point(series) | Part::TargetInfo(series) => {
                buffer.series.extend_from_slice(series);
                buffer.ends.push(SeriesGroup {
                    end: buffer.series.len(),
                    is_accepted_point: matches!(event, Part::Point(_)),
                });
            }
            Part::Resource(resource, series) => on_resource(resource, series),
            Part::Refused(reason, name) => {
                sealer.refused().refuse(reason, name.as_bytes());
                buffer.rejected += 1;
            }
        }

        if buffer.series.len() >= GATHERED_BYTES {
            buffer.give_to(sealer)?;
        }
        Ok(())
    };

    Translation::new(writer, on_event).request(message)?;
    buffer.give_to(sealer)?;
    Ok(buffer.rejected)
}

/// Buffered series that have not been split into chunks yet.
#[derive(Default)]
struct Gathered {
    series: Vec<u8>,
    ends: Vec<SeriesGroup>,
    /// The number of points rejected so far in this request.
    rejected: u64,
}

/// The buffered series of one point, or one sample of `target_info`.
struct SeriesGroup {
    /// The end offset in [`Gathered::series`].
    end: usize,
    /// Whether this is a point, and none of its series has been rejected.
    is_accepted_point: bool,
}

impl Gathered {
    fn give_to(&mut self, sealer: &mut Cutting<'_>) -> Result<(), OtlpError> {
        let message = Message::new(&self.series, Version::One).map_err(PipelineError::from)?;
        sealer.add_all(message, |unread_bytes| {
            let offset = self.series.len() - unread_bytes;
            let index = self.ends.partition_point(|group| group.end < offset);

            // A point counts once, however many of its series are rejected.
            let group = &mut self.ends[index];
            if group.is_accepted_point {
                group.is_accepted_point = false;
                self.rejected += 1;
            }
        })?;

        self.series.clear();
        self.ends.clear();
        Ok(())
    }
}
