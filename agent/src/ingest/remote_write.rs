//! Takes requests of Prometheus remote write, version 1.0 and 2.0. A request is committed whole or not at all, as pieces that
//! stay requests; see [`forwarder::remote_write`]. Logins, queues and reloads are those of [`post`](super::post).
//!
//! A sender drops a request after a status 4xx, and Prometheus by default even after 429. So every refusal that may pass
//! has the status 503.

mod head;
mod repeats;

use std::fmt::Display;
use std::hash::BuildHasher as _;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use foldhash::quality::RandomState;
use forwarder::remote_write::{Item, Message, MessageError, Sender, TENANT_BYTES_MAX, Version};
use parking_lot::Mutex;
use tokio::io::AsyncRead;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};

use self::head::{Compression, Head};
use self::repeats::Repeats;
use super::intake::Routing;
use super::post::{self, Backend, HttpClient, PostError, PostRequest, Posted, READ_BYTES};
use super::requests::Taken;
use crate::clients::Clients;
use crate::clients::budget::{Budget, Share};
use crate::clients::network::with_a_share;
use crate::line::Input;
use crate::spool::Sealed;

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
const QUICK_BYTES: usize = 64 << 10;
/// So many bytes of a request stay uncompressed in the place of its message, for a link that sends them at once.
const PLAIN_BYTES_MAX: usize = 512 << 10;

#[derive(Clone)]
struct Shared {
    backend: watch::Receiver<Backend>,
    clients: Clients,
    /// A request may wait for `messages` while it holds a part of `bodies`, and never the other way round.
    bodies: Budget,
    messages: Budget,
    hasher: RandomState,
    repeats: Arc<Mutex<Repeats>>,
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
    #[error("the Content-Encoding must be snappy or zstd")]
    Encoding,
    #[error("the tenant has more than {TENANT_BYTES_MAX} bytes")]
    Tenant,
    #[error("`extra_label` in the address must be NAME=VALUE")]
    ExtraLabel,
    #[error("the body is not compressed with zstd, or has more than {} MiB without it", BODY_BYTES_MAX >> 20)]
    Zstd,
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
            Self::Post(_) => self.status().is_client_error(),
            _ => true,
        }
    }

    fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Path => StatusCode::NOT_FOUND,
            Self::Anonymous => StatusCode::UNAUTHORIZED,
            Self::ContentType | Self::Encoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::TooLarge | Self::Message(MessageError::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Snappy | Self::Zstd | Self::Tenant | Self::ExtraLabel | Self::Message(_) => {
                StatusCode::BAD_REQUEST
            }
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
pub(crate) fn service(backend: watch::Receiver<Backend>, clients: Clients) -> Router {
    let (bodies, messages) = (Budget::new(MEMORY_BYTES), Budget::new(MEMORY_BYTES));
    let (hasher, repeats) = Default::default();
    Router::new().fallback(answer).with_state(Shared { backend, clients, bodies, messages, hasher, repeats })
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
            note_trouble(&shared.backend.borrow(), address, error);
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
    let said = Head::read(head)?;
    let queue = head.uri.path().strip_prefix(PATH).map(|rest| if rest.is_empty() { "/" } else { rest });
    let (address, way) = (client.address, (Input::RemoteWrite, queue.unwrap_or(head.uri.path())));
    let mut post = PostRequest::open(&shared.backend, &shared.clients, client, way, &head.headers).await?;
    // A request waits only before its first sample. If its sender gave up in the middle, it would send those samples again.
    match post.permit.client_due() {
        Some(due) if due > Instant::now() + RATE_WAIT => return Err(WriteError::TooFast),
        Some(due) => sleep_until(due).await,
        None => {}
    }
    let (message, mut memory) = read_message(shared, address, said.compression, body).await?;
    post.room().await?;
    let sender = (address, head.headers.get(header::USER_AGENT), post.rights().login());
    let sender = shared.hasher.hash_one(sender);
    let intake = post.intake.clone();
    let routing = intake.routing(&post.queue).await.map_err(PostError::from)?;
    let (pieces, mut taken) =
        at_length(message.len(), || cut(shared, (&post, &routing), &said, sender, &message, &mut memory))?;
    let hash = shared.hasher.hash_one((
        sender,
        head.uri.path_and_query().map(|it| it.as_str()),
        &said.tenant,
        &message,
    ));
    drop(message);
    let answer = receipt(&taken);
    // Metadata comes again and again, and a database forgets it otherwise.
    let earlier =
        shared.repeats.lock().find(hash, Instant::now()).filter(|_| taken.floats + taken.histograms > 0);
    if let Some(earlier) = earlier
        && earlier.committed().await.is_ok()
    {
        return Ok(answer);
    }
    post.count(taken.floats + taken.histograms + taken.refused.refused_count());
    let pending = intake.accept_request(routing, &post.from, pieces, &mut taken).await;
    shared.repeats.lock().note(hash, pending.clone(), Instant::now());
    pending.committed().await.map_err(PostError::from)?;
    Ok(answer)
}

/// Lets `packetboat status` show that the agent refuses something of this client.
fn note_trouble(backend: &Backend, client: IpAddr, why: &impl Display) {
    backend.intake.troubled_clients().session_refused(client, &format!("remote write: {why}"));
}

/// Reads the body, and decompresses it. Returns the message and its memory.
async fn read_message(
    shared: &Shared,
    client: IpAddr,
    compression: Compression,
    body: &mut (impl AsyncRead + Unpin),
) -> Result<(Vec<u8>, Share), WriteError> {
    let mut body_memory = shared.bodies.share(with_a_share(client));
    let compressed = read_whole(body, &mut body_memory).await?;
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
        return Err(WriteError::TooLarge);
    }
    let memory = shared.messages.wait_for(with_a_share(client), memory_for(bytes));
    let memory = timeout(MEMORY_WAIT, memory).await.map_err(|_| WriteError::NoMemory)?;
    let message = at_length(bytes, || match compression {
        Compression::Snappy => {
            snap::raw::Decoder::new().decompress_vec(&compressed).map_err(|_| WriteError::Snappy)
        }
        Compression::Zstd => zstd::bulk::decompress(&compressed, bytes).map_err(|_| WriteError::Zstd),
    });
    Ok((message?, memory))
}

/// The memory for a message of so many bytes, its symbols, and its pieces if they have the usual size.
fn memory_for(bytes: usize) -> usize {
    bytes + Message::memory_for(bytes) + bytes / 4
}

/// Checks a `message`, and cuts it into compressed pieces. `memory` grows if they are unusually large.
fn cut(
    shared: &Shared,
    (post, routing): (&PostRequest, &Routing<'_>),
    head: &Head,
    sender: u64,
    message: &[u8],
    memory: &mut Share,
) -> Result<(Vec<Sealed>, Taken), WriteError> {
    let mut items = Message::new(message, head.version)?;
    let mut next = items.next_item()?;
    let replica =
        if let Some(Item::Series(first)) = &next { head::replica(&first.labels) } else { Vec::new() };
    let (id, is_version_2) = (shared.hasher.hash_one((sender, replica)), head.version == Version::Two);
    let sorter = routing.sorter(post.rights(), Sender { id, is_version_2, tenant: head.tenant.clone() });
    let mut sorter = sorter.counted_in(post.intake.census(), &post.from);
    let (mut pieces, mut bytes) = (Vec::new(), 0);
    let mut plain_bytes = PLAIN_BYTES_MAX.min(message.len());
    while let Some(mut item) = next {
        if let Item::Series(series) = &mut item {
            head.add_labels(&mut series.labels);
        }
        sorter.add(item);
        if head.extra_labels.is_empty() {
            sorter.copy_from(&mut items);
        }
        next = items.next_item()?;
        for routed in sorter.pieces(next.is_none()) {
            post.intake.taps().copy(&post.from, &routed.piece.content);
            let mut sealed = post.intake.seal(routed);
            sealed.keep_plain_within(&mut plain_bytes);
            bytes += sealed.body_bytes();
            pieces.push(sealed);
        }
        if bytes > message.len() / 4 && !memory.resize(memory_for(message.len()) + bytes) {
            return Err(WriteError::NoMemory);
        }
    }
    Ok((pieces, sorter.taken))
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
async fn read_whole(body: &mut (impl AsyncRead + Unpin), memory: &mut Share) -> Result<Vec<u8>, WriteError> {
    let (mut whole, deadline) = (Vec::new(), Instant::now() + BODY_TIME);
    loop {
        if whole.capacity() - whole.len() < READ_BYTES {
            let capacity = (2 * whole.len()).min(BODY_BYTES_MAX) + READ_BYTES;
            if !memory.resize(capacity) {
                return Err(WriteError::NoMemory);
            }
            whole.reserve_exact(capacity - whole.len());
        }
        if post::read_some(body, &mut whole).await? {
            return Ok(whole);
        } else if whole.len() > BODY_BYTES_MAX {
            return Err(WriteError::TooLarge);
        } else if Instant::now() > deadline {
            return Err(WriteError::Slow);
        }
    }
}

/// The answer after the commit. It is a success only if all samples are on disk.
fn receipt(taken: &Taken) -> Response {
    let written = [
        ("x-prometheus-remote-write-samples-written", HeaderValue::from(taken.floats)),
        ("x-prometheus-remote-write-histograms-written", HeaderValue::from(taken.histograms)),
        ("x-prometheus-remote-write-exemplars-written", HeaderValue::from(taken.exemplars)),
    ];
    if taken.refused.refused_count() == 0 {
        return (StatusCode::NO_CONTENT, written).into_response();
    }
    let mut posted = Posted::default();
    posted.note(&taken.refused);
    // Senders log only the beginning of the first line.
    let faults = posted.refusals().replace(":\n", ": ").replace('\n', "; ");
    let text = format!("{faults}{} samples accepted\n", taken.floats + taken.histograms);
    (StatusCode::BAD_REQUEST, written, text).into_response()
}
