//! Takes samples by Prometheus remote write, version 1.0 and 2.0. Each sample becomes a line, see
//! [`forwarder::exporter_label::sample`]. Logins, queues, reloads and the receipt are those of [`post`](super::post).
//!
//! A sender drops a request after a status 4xx, and Prometheus by default even after 429. So every refusal that may pass
//! has the status 503.

mod message;
mod protobuf;

use std::fmt::Display;
use std::net::IpAddr;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use tokio::io::AsyncRead;
use tokio::time::{Instant, sleep_until, timeout};

use self::message::{LeftOut, Message, MessageError, Version};
use super::post::{self, Backend, HttpClient, PostError, PostRequest, Posted, READ_BYTES};
use crate::clients::Clients;
use crate::clients::budget::{Budget, Share};
use crate::clients::network::with_a_share;
use crate::clients::turn::Turn;
use crate::exchange::Current;
use crate::line::{Checked, Input};
use crate::metrics::{IntCounter, Metrics, MetricsError};

/// The usual path. The name of a queue may follow it.
const PATH: &str = "/api/v1/write";
/// The most bytes of a body, before and after it is decompressed. vmagent sends up to 8 MiB.
const BODY_BYTES_MAX: usize = 16 << 20;
/// The memory for all compressed bodies, and once more for all messages. A client gets a quarter of each.
const MEMORY_BYTES: usize = 128 << 20;
/// How long a request waits for the memory of its message.
const MEMORY_WAIT: Duration = Duration::from_secs(10);
/// How long a request of a client that is too fast waits for its turn. Prometheus gives up after 30 s.
const RATE_WAIT: Duration = Duration::from_secs(10);
/// How long a whole body may take. It holds memory in the meantime.
const BODY_TIME: Duration = Duration::from_secs(120);
/// A larger message is decompressed and checked on another thread, because that takes more than a millisecond.
const QUICK_BYTES: usize = 512 << 10;

/// Counts the parts of messages that no line can carry.
#[derive(Debug, Clone)]
pub(crate) struct LeftOutCounters([IntCounter; 3]);

impl LeftOutCounters {
    pub(crate) fn new(metrics: &Metrics) -> Result<Self, MetricsError> {
        let counters = metrics.registrar().counters(
            "packetboat_remote_write_left_out_total",
            "Parts of remote write requests that the agent does not keep, by kind: histogram, exemplar or metadata.",
            &["kind"],
        )?;
        Ok(Self(["histogram", "exemplar", "metadata"].map(|kind| counters.with_label_values(&[kind]))))
    }

    fn add(&self, LeftOut { histograms, exemplars, metadata }: LeftOut) {
        self.0.iter().zip([histograms, exemplars, metadata]).for_each(|(counter, more)| counter.inc_by(more));
    }
}

#[derive(Clone)]
struct Shared {
    backend: Current<Backend>,
    clients: Clients,
    /// A request may wait for `messages` while it holds a part of `bodies`, and never the other way round.
    bodies: Budget,
    messages: Budget,
}

/// Why no sample of a request has a receipt.
#[derive(Debug, thiserror::Error)]
enum WriteError {
    #[error("this port takes Prometheus remote write: POST to {PATH}")]
    Method,
    #[error("the path must be {PATH}, which the name of a queue may follow")]
    Path,
    #[error("a login is required: give the sender `basic_auth`")]
    Anonymous,
    #[error(
        "the Content-Type must be application/x-protobuf, with the proto prometheus.WriteRequest or \
         io.prometheus.write.v2.Request"
    )]
    ContentType,
    #[error("the Content-Encoding must be snappy")]
    Encoding { is_zstd: bool },
    #[error("the body is not in snappy's block format; metric lines belong to the listener `post`")]
    Snappy,
    #[error("the request has more than {} MiB; lower `max_samples_per_send`", BODY_BYTES_MAX >> 20)]
    TooLarge,
    #[error("too many large requests come at the same time; try again later")]
    NoMemory,
    #[error("the sender exceeds `limits.lines_per_second` of the agent; try again later")]
    TooFast,
    #[error("the body took more than {} s; send it again", BODY_TIME.as_secs())]
    Slow,
    #[error(transparent)]
    Message(#[from] MessageError),
    #[error(transparent)]
    Post(PostError),
}

impl From<PostError> for WriteError {
    fn from(error: PostError) -> Self {
        match error {
            PostError::NoQueue(..) => Self::Path,
            PostError::Anonymous => Self::Anonymous,
            error => Self::Post(error),
        }
    }
}

impl WriteError {
    /// Whether the status should name the sender for it. Senders drop refused samples, and only their own logs tell.
    fn is_trouble(&self) -> bool {
        match self {
            // A browser sends no samples, and a wrong login is noted where it is checked.
            Self::Method | Self::Post(PostError::Denied(_)) => false,
            // vmagent begins with zstd. After the refusal it sends the same samples with snappy.
            Self::Encoding { is_zstd } => !is_zstd,
            Self::Post(_) => self.status().is_client_error(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Path => StatusCode::NOT_FOUND,
            Self::Anonymous => StatusCode::UNAUTHORIZED,
            Self::ContentType | Self::Encoding { .. } => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::TooLarge | Self::Message(MessageError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Snappy | Self::Message(_) => StatusCode::BAD_REQUEST,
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

impl IntoResponse for WriteError {
    fn into_response(self) -> Response {
        post::refusal(self.status(), &self)
    }
}

/// The service behind the listener.
pub(crate) fn service(backend: Current<Backend>, clients: Clients) -> Router {
    let (bodies, messages) = (Budget::new(MEMORY_BYTES), Budget::new(MEMORY_BYTES));
    Router::new().fallback(answer).with_state(Shared { backend, clients, bodies, messages })
}

async fn answer(
    State(shared): State<Shared>,
    Extension(client): Extension<HttpClient>,
    request: Request,
) -> Result<Response, WriteError> {
    let (head, mut body) = post::head_and_body(request);
    let address = client.address;
    let taken = take(&shared, client, &head, &mut body).await;
    if let Err(error) = &taken {
        if error.is_trouble() {
            note_trouble(&*shared.backend.get().await, address, error);
        }
        post::read_on(&head, &mut body).await;
    }
    taken
}

async fn take(
    shared: &Shared,
    client: HttpClient,
    head: &Parts,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<Response, WriteError> {
    if head.method != Method::POST {
        return Err(WriteError::Method);
    }
    let version = version(&head.headers)?;
    let queue = head.uri.path().strip_prefix(PATH).map(|rest| if rest.is_empty() { "/" } else { rest });
    let (address, way) = (client.address, (Input::RemoteWrite, queue.unwrap_or(head.uri.path())));
    let mut post = PostRequest::open(&shared.backend, &shared.clients, client, way, &head.headers).await?;
    // A request waits only before its first sample. If its sender gave up in the middle, it would send those samples again.
    match post.client_due() {
        Some(due) if due > Instant::now() + RATE_WAIT => return Err(WriteError::TooFast),
        Some(due) => post.wait(sleep_until(due)).await?,
        None => {}
    }
    let left_out = take_body(shared, &mut post, address, version, body).await?;
    post.backend().left_out.add(left_out);
    if left_out.histograms > 0 {
        note_trouble(post.backend(), address, &"native histograms are not taken");
    }
    Ok(receipt(post.posted(), left_out, version))
}

/// Lets `packetboat status` show that the agent refuses something of this client.
fn note_trouble(backend: &Backend, client: IpAddr, why: &impl Display) {
    backend.intake.troubled_clients().session_refused(client, &format!("remote write: {why}"));
}

/// Returns once all good samples are on disk.
async fn take_body(
    shared: &Shared,
    post: &mut PostRequest,
    client: IpAddr,
    version: Version,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<LeftOut, WriteError> {
    let mut body_memory = shared.bodies.share(with_a_share(client));
    let compressed = read_whole(post, body, &mut body_memory).await?;
    let bytes = snap::raw::decompress_len(&compressed).map_err(|_| WriteError::Snappy)?;
    if bytes > BODY_BYTES_MAX {
        return Err(WriteError::TooLarge);
    }
    let memory = shared.messages.wait_for(with_a_share(client), bytes + message::memory_for(bytes));
    let _memory = post.wait(timeout(MEMORY_WAIT, memory)).await?.map_err(|_| WriteError::NoMemory)?;
    let plain = at_length(bytes, || snap::raw::Decoder::new().decompress_vec(&compressed));
    drop((compressed, body_memory));
    let plain = plain.map_err(|_| WriteError::Snappy)?;
    let mut message = at_length(bytes, || Message::read(&plain, version))?;
    let (mut turn, mut checked) = (Turn::default(), Checked::default());
    loop {
        let is_end = message.lines(READ_BYTES, &mut checked)?;
        post.take(&mut checked, is_end).await?;
        if is_end {
            return Ok(message.left_out);
        }
        turn.processed(READ_BYTES).await;
    }
}

/// Does `work` on a message of so many bytes. Other tasks go on meanwhile if it is large.
fn at_length<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    use tokio::runtime::{Handle, RuntimeFlavor};
    if bytes > QUICK_BYTES && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// Reads a whole body, because snappy's block format cannot be read in pieces. `memory` grows with it.
async fn read_whole(
    post: &mut PostRequest,
    body: &mut (impl AsyncRead + Unpin),
    memory: &mut Share,
) -> Result<Vec<u8>, WriteError> {
    let (mut whole, deadline) = (Vec::new(), Instant::now() + BODY_TIME);
    loop {
        if whole.capacity() - whole.len() < READ_BYTES {
            let capacity = (2 * whole.len()).min(BODY_BYTES_MAX) + READ_BYTES;
            if !memory.resize(capacity) {
                return Err(WriteError::NoMemory);
            }
            whole.reserve_exact(capacity - whole.len());
        }
        if post.read(body, &mut whole).await? {
            return Ok(whole);
        } else if whole.len() > BODY_BYTES_MAX {
            return Err(WriteError::TooLarge);
        } else if Instant::now() > deadline {
            return Err(WriteError::Slow);
        }
    }
}

/// The version that the headers name. Senders of version 1 may leave both headers out.
fn version(headers: &HeaderMap) -> Result<Version, WriteError> {
    if let Some(encoding) = headers.get(header::CONTENT_ENCODING)
        && !encoding.as_bytes().eq_ignore_ascii_case(b"snappy")
    {
        return Err(WriteError::Encoding { is_zstd: encoding == "zstd" });
    }
    let Some(content_type) = headers.get(header::CONTENT_TYPE) else { return Ok(Version::One) };
    let mut parts = content_type.to_str().unwrap_or_default().split(';').map(str::trim);
    if !parts.next().is_some_and(|it| it.eq_ignore_ascii_case("application/x-protobuf")) {
        return Err(WriteError::ContentType);
    }
    let proto = parts.filter_map(|it| it.split_once('=')).find(|(key, _)| key.eq_ignore_ascii_case("proto"));
    match proto.map(|(_, name)| name.trim_matches('"')) {
        None | Some("prometheus.WriteRequest") => Ok(Version::One),
        Some("io.prometheus.write.v2.Request") => Ok(Version::Two),
        Some(_) => Err(WriteError::ContentType),
    }
}

/// The answer after the commit. It is a success only if all data are on disk. Version 2 counts exemplars as data.
fn receipt(posted: &Posted, left_out: LeftOut, version: Version) -> Response {
    let mut faults = posted.refusals();
    if left_out.histograms > 0 {
        let remedy = "scrape classic histograms, and turn `send_native_histograms` off";
        faults += &format!("{} native histograms left out; {remedy}\n", left_out.histograms);
    }
    if left_out.exemplars > 0 && version == Version::Two {
        faults += &format!("{} exemplars left out; turn `send_exemplars` off\n", left_out.exemplars);
    }
    let written = [
        ("x-prometheus-remote-write-samples-written", HeaderValue::from(posted.accepted)),
        ("x-prometheus-remote-write-histograms-written", HeaderValue::from(0)),
        ("x-prometheus-remote-write-exemplars-written", HeaderValue::from(0)),
    ];
    if faults.is_empty() {
        return (StatusCode::NO_CONTENT, written).into_response();
    }
    // Senders log only the beginning of the first line.
    let faults = faults.replace(":\n", ": ").replace('\n', "; ");
    (StatusCode::BAD_REQUEST, written, format!("{faults}{} samples accepted\n", posted.accepted))
        .into_response()
}
