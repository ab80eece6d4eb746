//! Ingests OpenTelemetry metrics over gRPC and HTTP. They are translated to remote write series and go through the same
//! `SeriesIngestPipeline`.
//!
//! ```text
//! body --transport--> JSON --json--> protobuf --translation--> series --pipeline--> chunks in the spool
//! ```
//!
//! The SDKs abandon a request after 10 s, so timeouts are short, and retryable errors request a short retry delay.

mod attributes;
mod collisions;
pub(crate) mod json;
mod messages;
mod metric;
mod names;
mod scopes;
pub(crate) mod series;
#[cfg(test)]
mod tests;
pub(crate) mod translation;
pub(crate) mod transport;
mod values;

use std::sync::Arc;
use std::time::Duration;

use access::clients::ClientLimiter;
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use forwarder::remote_write::{RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion, TARGET_INFO};
use line::InputKind;
use parking_lot::Mutex;
use pipeline::block_in_place_if;
use tokio::io::AsyncBufRead;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::collisions::{OtlpSeriesCollisionDetector, ResourceSeriesSketch};
use self::names::ResourceAttributes;
use self::series::OtlpSeriesWriter;
use self::translation::{OtlpTranslationError, OtlpTranslationOutput, OtlpTranslator};
use self::transport::OtlpTransport;
use super::post::{self, AdmittedHttpRequest, HttpClientIdentity, HttpInputBackend, HttpInputError};
use super::remote_write::pipeline::{
    MAX_BODY_BYTES, SeriesBatchBuilder, SeriesIngestError, SeriesIngestPipeline, parse_tenant,
};

/// How long a request waits for the rate limiter, memory or spool space. Also the retry delay given to the sender.
const BACKPRESSURE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the agent keeps reading a rejected body before it responds.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
/// Messages up to this size take about 5 ms, which does not justify a thread handoff.
const MAX_INLINE_MESSAGE_BYTES: usize = 512 << 10;
/// The header that selects a non-default queue.
const QUEUE_HEADER: &str = "packetboat-queue";
/// Series from consecutive points are buffered up to about this size before they are split into chunks.
const SERIES_BUFFER_BYTES: usize = 16 << 10;

/// Why an entire request was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OtlpError {
    #[error("this port accepts OTLP: use gRPC, or POST to /v1/metrics")]
    WrongMethod,
    #[error("the path must be /v1/metrics")]
    WrongPath,
    #[error("Packetboat accepts only metrics; set OTEL_TRACES_EXPORTER=none and OTEL_LOGS_EXPORTER=none")]
    UnsupportedSignal,
    #[error("a login is required: set OTEL_EXPORTER_OTLP_HEADERS=authorization=Basic%20BASE64")]
    LoginRequired,
    #[error("the Content-Type must be application/x-protobuf or application/json")]
    UnsupportedContentType,
    #[error("the compression must be gzip, or none")]
    UnsupportedEncoding,
    #[error("the request body is malformed: {0}")]
    MalformedBody(String),
    #[error("the request exceeds {} MiB; send fewer data points per request", MAX_BODY_BYTES >> 20)]
    TooLarge,
    #[error(transparent)]
    Translation(#[from] OtlpTranslationError),
    #[error(transparent)]
    RequestPipeline(SeriesIngestError),
}

impl From<SeriesIngestError> for OtlpError {
    fn from(error: SeriesIngestError) -> Self {
        match error {
            SeriesIngestError::Post(HttpInputError::LoginRequired) => Self::LoginRequired,
            // Connection errors have the kind `Other`; gzip errors do not.
            SeriesIngestError::Post(HttpInputError::TruncatedBody(error))
                if error.kind() != std::io::ErrorKind::Other =>
            {
                Self::MalformedBody(error.to_string())
            }
            SeriesIngestError::TooLarge => Self::TooLarge,
            error => Self::RequestPipeline(error),
        }
    }
}

impl OtlpError {
    /// Whether the status should report the sender. Traces and logs are not reported, because the SDKs send them by
    /// default.
    fn should_show_in_status(&self) -> bool {
        match self {
            Self::WrongMethod | Self::UnsupportedSignal => false,
            Self::RequestPipeline(error) => error.should_show_in_status(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::WrongPath | Self::UnsupportedSignal => StatusCode::NOT_FOUND,
            Self::LoginRequired => StatusCode::UNAUTHORIZED,
            Self::UnsupportedContentType | Self::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::MalformedBody(_) | Self::Translation(OtlpTranslationError::Malformed) => {
                StatusCode::BAD_REQUEST
            }
            Self::TooLarge | Self::Translation(_) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::RequestPipeline(error) => error.status(),
        }
    }
}

/// The state that all OTLP listeners of a node share.
pub type SharedCollisionDetector = Arc<Mutex<OtlpSeriesCollisionDetector>>;

/// Returns the listener's HTTP service.
pub fn otlp_http_service(
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
    collisions: SharedCollisionDetector,
) -> Router {
    let pipeline = SeriesIngestPipeline::new(InputKind::Otlp, backend, clients, BACKPRESSURE_TIMEOUT);
    Router::new()
        .fallback(handle_request)
        .with_state((pipeline, collisions))
}

async fn handle_request(
    State((pipeline, collisions)): State<(SeriesIngestPipeline, SharedCollisionDetector)>,
    Extension(client): Extension<HttpClientIdentity>,
    request: Request,
) -> Response {
    let (head, mut body) = post::split_request(request);
    let address = client.address;
    let error = match ingest_request(&pipeline, &collisions, client, &head, &mut body).await {
        Ok(receipt) => return receipt,
        Err(error) => error,
    };

    if error.should_show_in_status() {
        pipeline.record_rejection(address, &format!("OTLP: {error}"));
    }
    drop(timeout(DISCARD_TIMEOUT, post::discard_body(&head, &mut body)).await);

    let transport = OtlpTransport::from_request_head(&head).unwrap_or(OtlpTransport::Protobuf);
    transport.error_response(&error)
}

/// Reads, translates and commits a request, and returns the receipt.
async fn ingest_request(
    pipeline: &SeriesIngestPipeline,
    collisions: &Mutex<OtlpSeriesCollisionDetector>,
    client: HttpClientIdentity,
    head: &Parts,
    body: &mut (impl AsyncBufRead + Unpin),
) -> Result<Response, OtlpError> {
    transport::check_method_and_path(head)?;
    let transport = OtlpTransport::from_request_head(head).ok_or(OtlpError::UnsupportedContentType)?;
    let tenant = parse_tenant(&head.headers)?;
    let queue = match head.headers.get(QUEUE_HEADER) {
        Some(value) => String::from_utf8_lossy(value.as_bytes()),
        None => "/".into(),
    };

    let address = client.address;
    let mut request = pipeline.admit_and_throttle(client, &queue, &head.headers).await?;
    let (mut message, _body_memory) = transport.read_body(pipeline, address, &head.headers, body).await?;

    let transcoding_bytes = if transport == OtlpTransport::Json {
        json::max_protobuf_bytes_for_json(message.len())
    } else {
        0
    };
    let memory = pipeline
        .reserve_memory(address, transcoding_bytes + translation::translation_memory_bytes(message.len()))
        .await?;
    if transport == OtlpTransport::Json {
        message = block_in_place_if(message.len() > MAX_INLINE_MESSAGE_BYTES, || {
            json::otlp_json_to_protobuf(&message)
        })?;
    }

    let intake = request.intake.clone();
    let routing = pipeline.lock_routing_when_not_full(&mut request, &intake).await?;
    let request_hash =
        pipeline.hash((address, &request.queue, request.permissions().login(), &tenant, &message));
    let destination_hash = pipeline.hash((&request.queue, &tenant));
    let mut sealer = SeriesBatchBuilder::new(
        &request,
        &routing,
        RemoteWriteSenderInfo::for_otlp_tenant(tenant),
        memory,
        message.len(),
    );

    let settings = pipeline.backend().otlp;
    let system = rustix::system::uname();
    let default_host = if address.to_canonical().is_loopback() {
        system.nodename().to_string_lossy()
    } else {
        (*request.sender.peer).into()
    };
    let rules = intake.rules();
    let writer = OtlpSeriesWriter::new(&settings, &default_host, intake.wall_time()).with_rules(&rules);

    let now = Instant::now();
    let mut attribute_to_promote = None;
    let on_resource = |resource: &ResourceAttributes, series: &ResourceSeriesSketch| {
        if let Some(attribute) =
            collisions
                .lock()
                .record_and_suggest_attribute(destination_hash, resource, series, now)
        {
            attribute_to_promote = Some(attribute);
        }
    };
    let rejected_points = block_in_place_if(message.len() > MAX_INLINE_MESSAGE_BYTES, || {
        translate_message(&message, writer, &request, &mut sealer, on_resource)
    })?;
    let sealed_request = sealer.finish()?;
    drop(message);

    let mut warning = sealed_request.describe_rejections();
    if let Some(attribute) = attribute_to_promote {
        intake
            .client_errors()
            .on_resource_collision(&request.sender, &attribute);
        if warning.is_empty() {
            warning = format!(
                "several resources write the same series; add {attribute} to the agent's `otlp_promote_resource_attributes`"
            );
        }
    }

    let receipt = transport.success_response(rejected_points, &warning);
    pipeline
        .commit_unless_duplicate(&mut request, routing, request_hash, sealed_request)
        .await?;
    Ok(receipt)
}

/// Passes the series in `message` to `sealer`, and its resources to `on_resource`. Returns the number of points with a
/// rejected sample.
fn translate_message(
    message: &[u8],
    writer: OtlpSeriesWriter<'_>,
    request: &AdmittedHttpRequest,
    sealer: &mut SeriesBatchBuilder<'_>,
    mut on_resource: impl FnMut(&ResourceAttributes, &ResourceSeriesSketch),
) -> Result<u64, OtlpError> {
    let mut buffer = TranslatedSeriesBuffer::default();
    let has_series_limit = request.intake.cardinality().has_series_limit();
    let mut samples_before_resource = 0;
    let mut has_accepted_samples = false;

    let on_event = |event: OtlpTranslationOutput<'_>| -> Result<(), OtlpError> {
        match event {
            // The agent generates this series, so lacking permission for it is not the sender's error.
            OtlpTranslationOutput::TargetInfo(_)
                if !request.permissions().allows_name(TARGET_INFO.as_bytes()) => {}
            // It is exempt from the limit, but a resource whose points were all rejected must not add a series.
            OtlpTranslationOutput::TargetInfo(series) if has_series_limit => {
                if has_accepted_samples {
                    sealer.add_generated_series(series)?;
                    samples_before_resource = sealer.accepted_samples();
                }
            }
            OtlpTranslationOutput::Point(series) | OtlpTranslationOutput::TargetInfo(series) => {
                buffer.series.extend_from_slice(series);
                buffer.groups.push(BufferedOtlpPoint {
                    end: buffer.series.len(),
                    is_accepted_point: matches!(event, OtlpTranslationOutput::Point(_)),
                });
            }
            OtlpTranslationOutput::ResourceComplete(resource, series) => {
                on_resource(resource, series);
                if has_series_limit {
                    buffer.flush(sealer)?;
                    has_accepted_samples = sealer.accepted_samples() > samples_before_resource;
                    samples_before_resource = sealer.accepted_samples();
                }
            }
            OtlpTranslationOutput::RejectedPoint(reason, name) => {
                sealer.rejections_mut().reject(reason, name.as_bytes());
                buffer.rejected_points += 1;
            }
        }

        if buffer.series.len() >= SERIES_BUFFER_BYTES {
            buffer.flush(sealer)?;
        }
        Ok(())
    };

    OtlpTranslator::new(writer, on_event).translate_request(message)?;
    buffer.flush(sealer)?;
    Ok(buffer.rejected_points)
}

/// Buffered series that have not been split into chunks yet.
#[derive(Default)]
struct TranslatedSeriesBuffer {
    series: Vec<u8>,
    groups: Vec<BufferedOtlpPoint>,
    /// The number of points rejected so far in this request.
    rejected_points: u64,
}

/// The buffered series of one point, or one sample of `target_info`.
struct BufferedOtlpPoint {
    /// The end offset in [`TranslatedSeriesBuffer::series`].
    end: usize,
    /// Whether this is a point, and none of its series has been rejected.
    is_accepted_point: bool,
}

impl TranslatedSeriesBuffer {
    fn flush(&mut self, sealer: &mut SeriesBatchBuilder<'_>) -> Result<(), OtlpError> {
        let message =
            RemoteWriteParser::new(&self.series, RemoteWriteVersion::V1).map_err(SeriesIngestError::from)?;
        sealer.add_message(message, |unread_bytes| {
            let offset = self.series.len() - unread_bytes;
            let index = self.groups.partition_point(|group| group.end < offset);

            // A point counts once, however many of its series are rejected.
            let group = &mut self.groups[index];
            if group.is_accepted_point {
                group.is_accepted_point = false;
                self.rejected_points += 1;
            }
        })?;

        self.series.clear();
        self.groups.clear();
        Ok(())
    }
}
