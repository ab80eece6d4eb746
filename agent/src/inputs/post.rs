//! Ingests metric lines over HTTP POST. The response is sent after the commit, so it serves as a receipt.
//!
//! The path selects the queue, and `/` is the default queue. The body size is unlimited, because the agent validates
//! the body in chunks and never buffers all of it. The body may be compressed with gzip or zstd.
//!
//! The remote write and OTLP listeners also use [`PostRequest`] for logins, limits, reloads and the receipt.

use std::fmt::{Display, Write as _};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::bufread::{GzipDecoder, ZstdDecoder};
use axum::Router;
use axum::extract::{Extension, Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use forwarder::Clock;
use forwarder::stomp::DRAINED;
use futures_util::TryStreamExt as _;
use line::unfinished::Unfinished;
use line::{Checked, Input, Refused, Sender};
use percent_encoding::percent_decode_str;
use spool::CommitError;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt as _, copy_buf, sink};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::io::StreamReader;
use topology::model::Otlp;
use topology::text::Visible;

use crate::clients::budget::{Budget, Share};
use crate::clients::network::with_a_share;
use crate::clients::turn::Turn;
use crate::clients::{Clients, ConnectionPermit};
use crate::ingest::intake::{Intake, PendingCommit};
use crate::users::{Admission, Claim, Denied, Permissions, Users};

/// The idle timeout while reading a body.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// How long a request waits while the spool is full.
const FULL_MAX: Duration = Duration::from_secs(30);
/// The maximum memory for one zstd decoder (RFC 9659, section 3).
const ZSTD_BYTES: usize = 8 * 1024 * 1024;
/// The memory budget for all zstd decoders.
const ZSTD_BYTES_ALL: usize = 16 * ZSTD_BYTES;
/// The memory for one gzip decoder, and the budget for all of them.
pub(super) const GZIP_BYTES: usize = 64 * 1024;
const GZIP_BYTES_ALL: usize = 512 * GZIP_BYTES;
/// How long a request waits for its decoder.
const DECODER_WAIT: Duration = Duration::from_secs(10);
/// How long the agent keeps reading a rejected body. Many clients read the response only after sending the whole body.
const READ_ON_TIME: Duration = Duration::from_secs(5);
/// The approximate size of the chunks in which a body is validated.
pub(super) const READ_BYTES: usize = 16 * 1024;
/// After this many chunks, the agent waits for their commits before it continues reading.
const PIECES_AT_ONCE: u32 = 256;
/// The `Retry-After` value for retryable errors.
const RETRY_SECONDS: &str = "10";
/// The response quotes up to this many rejected lines.
const REFUSED_QUOTED: usize = 5;
const REFUSED_LINES: HeaderName = HeaderName::from_static("packetboat-refused-lines");

/// Everything that a request needs from the node. A reload or a drain replaces it.
#[derive(Clone)]
pub(crate) struct Backend {
    pub(crate) users: Users,
    /// The default queue is first.
    pub(crate) queues: Arc<[String]>,
    pub(crate) intake: Intake,
    /// Whether the agent is being drained.
    pub(crate) is_draining: bool,
    pub(crate) otlp: Otlp,
}

/// The client that sends a request.
#[derive(Debug, Clone)]
pub(crate) struct HttpClient {
    pub(crate) address: IpAddr,
    /// The names in its verified certificate. Empty if it presented none.
    pub(crate) names: Arc<[String]>,
}

/// The state that all requests of a listener share.
#[derive(Clone)]
struct Shared {
    backend: watch::Receiver<Backend>,
    clients: Clients,
    gzip_memory: Budget,
    zstd_memory: Budget,
    clock: Clock,
}

/// Why a request gets an error instead of a receipt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PostError {
    #[error("use POST with one metric per line: name value timestamp")]
    Method,
    #[error("a login is required: use Basic authentication, for example `curl -u LOGIN`")]
    Anonymous,
    #[error(transparent)]
    Denied(Denied),
    #[error("web pages are not allowed to send metrics")]
    WebPage,
    #[error("unsupported Content-Encoding; use gzip, zstd or no compression")]
    Encoding,
    #[error("there is no queue {0}; the path must be `/` or one of: {1}")]
    NoQueue(String, String),
    #[error("the user {0} may not send to {1}")]
    NotAllowed(String, String),
    #[error("this address has reached its limit of {0} concurrent requests")]
    TooMany(usize),
    #[error("too many concurrent {0} requests; try again later, or send without compression")]
    NoDecoder(&'static str),
    #[error("the spool is full; try again later")]
    Full,
    #[error("{DRAINED}: send them to another agent")]
    Drained,
    #[error("the body ended early: {0}")]
    Body(io::Error),
    #[error("timed out after {} s waiting for more of the request body", SILENCE_MAX.as_secs())]
    Silent,
    #[error("the metrics were not committed, send them again: {0}")]
    NotCommitted(#[from] CommitError),
}

impl From<Denied> for PostError {
    fn from(denied: Denied) -> Self {
        match denied {
            Denied::Anonymous => Self::Anonymous,
            _ => Self::Denied(denied),
        }
    }
}

impl PostError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Anonymous | Self::Denied(Denied::Wrong | Denied::Changed) => StatusCode::UNAUTHORIZED,
            Self::Denied(_) | Self::TooMany(_) | Self::NoDecoder(_) => StatusCode::TOO_MANY_REQUESTS,
            Self::NoQueue(..) => StatusCode::NOT_FOUND,
            Self::NotAllowed(..) | Self::WebPage => StatusCode::FORBIDDEN,
            Self::Encoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::Full | Self::Drained | Self::NotCommitted(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Body(_) => StatusCode::BAD_REQUEST,
            Self::Silent => StatusCode::REQUEST_TIMEOUT,
        }
    }
}

impl IntoResponse for PostError {
    fn into_response(self) -> Response {
        refusal(self.status(), &self)
    }
}

/// Builds an error response, with the header that its status code requires.
pub(super) fn refusal(status: StatusCode, reason: &impl Display) -> Response {
    let mut response = (status, format!("{reason}\n")).into_response();

    let (name, value) = match status {
        StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Basic realm=\"packetboat\""),
        StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, "POST"),
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
            (header::RETRY_AFTER, RETRY_SECONDS)
        }
        _ => return response,
    };
    response.headers_mut().insert(name, header::HeaderValue::from_static(value));
    response
}

/// Returns the listener's HTTP service.
pub(crate) fn service(backend: watch::Receiver<Backend>, clients: Clients, clock: Clock) -> Router {
    let state = Shared {
        backend,
        clients,
        gzip_memory: Budget::new(GZIP_BYTES_ALL),
        zstd_memory: Budget::new(ZSTD_BYTES_ALL),
        clock,
    };
    Router::new().fallback(answer).with_state(state)
}

async fn answer(
    State(state): State<Shared>,
    Extension(client): Extension<HttpClient>,
    request: Request,
) -> Result<Response, PostError> {
    let (head, mut body) = head_and_body(request);
    let result = take(&state, client, &head, &mut body).await;
    if result.is_err() {
        read_on(&head, &mut body).await;
    }
    result
}

pub(super) fn head_and_body(request: Request) -> (Parts, impl AsyncBufRead + Unpin + Send) {
    let (head, body) = request.into_parts();
    (head, StreamReader::new(body.into_data_stream().map_err(io::Error::other)))
}

/// Discards the rest of a rejected body, for a limited time.
pub(super) async fn read_on(head: &Parts, body: &mut (impl AsyncBufRead + Unpin)) {
    // A client that sends `Expect` waits for the response before it sends the body.
    if !head.headers.contains_key(header::EXPECT) {
        drop(timeout(READ_ON_TIME, copy_buf(body, &mut sink())).await);
    }
}

/// Ingests the body chunk by chunk, and returns the receipt.
async fn take(
    state: &Shared,
    client: HttpClient,
    head: &Parts,
    body: &mut (impl AsyncBufRead + Unpin + Send),
) -> Result<Response, PostError> {
    // Treat PUT like POST.
    if head.method != Method::POST && head.method != Method::PUT {
        return Err(PostError::Method);
    }

    let address = client.address;
    let mut request = PostRequest::open(
        &state.backend,
        &state.clients,
        client,
        Input::Post,
        head.uri.path(),
        &head.headers,
    )
    .await?;
    let (mut body, _decoder_memory) = decoded(state, address, &head.headers, body).await?;

    let mut partial_line = Unfinished::default();
    let mut yield_budget = Turn::default();
    loop {
        let mut chunk = Vec::new();
        partial_line.continue_in(&mut chunk);
        let is_end = read_some(&mut body, &mut chunk).await?;

        let now_seconds = state.clock.now_seconds();
        let mut lines = Checked::default();
        partial_line.check(&chunk, now_seconds, &mut lines);
        if is_end {
            // The body is complete, so its last line is, too.
            line::check(&partial_line.finish(), now_seconds, &mut lines);
        }

        // The rate limit delays only further lines, not the receipt for earlier lines.
        if let Some(throttled_until) = request.slowed_until
            && !lines.is_empty()
        {
            sleep_until(throttled_until).await;
        }

        request.take(&mut lines, is_end).await?;
        if is_end {
            return Ok(request.posted.answer());
        }
        yield_budget.processed(chunk.len()).await;
    }
}

/// Returns the decompressed body and the decoder's memory reservation. Supports concatenated gzip members.
async fn decoded<'a>(
    state: &Shared,
    client: IpAddr,
    headers: &HeaderMap,
    body: &'a mut (impl AsyncBufRead + Unpin + Send),
) -> Result<(Pin<Box<dyn AsyncRead + Send + 'a>>, Option<Share>), PostError> {
    let encoding = headers.get(header::CONTENT_ENCODING).map_or(&b"identity"[..], HeaderValue::as_bytes);
    let client = with_a_share(client);

    match &*encoding.to_ascii_lowercase() {
        b"identity" => Ok((Box::pin(body), None)),
        b"gzip" | b"x-gzip" => {
            let memory = timeout(DECODER_WAIT, state.gzip_memory.wait_for(client, GZIP_BYTES)).await;
            let memory = memory.map_err(|_| PostError::NoDecoder("gzip"))?;

            let mut decoder = GzipDecoder::new(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        b"zstd" => {
            let memory = timeout(DECODER_WAIT, state.zstd_memory.wait_for(client, ZSTD_BYTES)).await;
            let memory = memory.map_err(|_| PostError::NoDecoder("zstd"))?;

            let mut decoder = ZstdDecoder::new_for_http(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        _ => Err(PostError::Encoding),
    }
}

/// Reads the next chunk of `body`. Returns whether the body has ended.
pub(super) async fn read_some(
    body: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Result<bool, PostError> {
    buffer.reserve(READ_BYTES);
    match timeout(SILENCE_MAX, body.read_buf(buffer)).await {
        Ok(Ok(bytes)) => Ok(bytes == 0),
        Ok(Err(error)) => Err(PostError::Body(error)),
        Err(_) => Err(PostError::Silent),
    }
}

/// A request that was admitted.
pub(crate) struct PostRequest {
    current: watch::Receiver<Backend>,
    pub(super) intake: Intake,
    client: HttpClient,
    admission: Admission,
    path: String,
    pub(super) queue: String,
    pub(super) from: Sender,
    pub(super) permit: ConnectionPermit,
    /// The client exceeded its rate limit, so further lines are delayed until this time.
    slowed_until: Option<Instant>,
    /// The number of body chunks ingested so far.
    pieces: u32,
    posted: Posted,
}

impl PostRequest {
    /// Authenticates the sender, and checks that the spool is accepting metrics for the queue.
    pub(super) async fn open(
        backend_updates: &watch::Receiver<Backend>,
        clients: &Clients,
        client: HttpClient,
        input: Input,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Self, PostError> {
        if headers.contains_key(header::ORIGIN) {
            return Err(PostError::WebPage);
        }

        let mut permit = clients.enter(client.address, input).map_err(PostError::TooMany)?;
        let mut backend_updates = backend_updates.clone();
        let backend = backend_updates.borrow_and_update().clone();

        let (login, passcode) = credentials(headers).unzip();
        let claim = Claim {
            login: login.as_deref(),
            passcode: passcode.as_deref(),
            certificate_names: &client.names,
            peer: client.address,
        };
        let admission = match backend.users.admit(claim).await {
            Ok(admission) => admission,
            Err(error) => {
                if error != Denied::Anonymous {
                    clients.refused_login();
                    backend.intake.troubled_clients().session_refused(client.address, &error.to_string());
                }
                return Err(error.into());
            }
        };

        let queue = backend.queue(path, &admission.permissions)?;
        if backend.intake.full().has(&queue) {
            return Err(PostError::Full);
        }

        Ok(Self {
            from: Sender { input, peer: client.address.to_canonical().to_string().into() },
            slowed_until: permit.sent(0, Instant::now()),
            current: backend_updates,
            intake: backend.intake,
            client,
            admission,
            path: path.to_owned(),
            queue,
            permit,
            pieces: 0,
            posted: Posted::default(),
        })
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.admission.permissions
    }

    /// Counts metrics against the client's rate limit.
    pub(super) fn count(&mut self, metrics: u64) {
        self.slowed_until = self.permit.sent(metrics, Instant::now());
    }

    /// Ingests the lines of one body chunk, and clears `lines`. After the last chunk, all lines are on disk.
    async fn take(&mut self, lines: &mut Checked, is_last: bool) -> Result<(), PostError> {
        if !lines.is_empty() {
            self.count(lines.line_count());
            self.hand_over(lines).await?;
        }

        self.pieces += 1;
        if is_last || self.pieces.is_multiple_of(PIECES_AT_ONCE) {
            std::mem::take(&mut self.posted.pending).committed().await?;
        }
        Ok(())
    }

    /// Waits for free space in the spool, then rechecks the user and queue if there has been a reload or a drain.
    pub(super) async fn room(&mut self, max_wait: Duration) -> Result<(), PostError> {
        let has_capacity = timeout(max_wait, self.intake.room(&self.queue)).await.is_ok();

        if self.current.has_changed().unwrap_or_default() {
            let backend = self.current.borrow_and_update().clone();
            self.admission = backend.users.admit_again(&self.admission, &self.client.names).await?;
            self.queue = backend.queue(&self.path, &self.admission.permissions)?;
        }

        if has_capacity { Ok(()) } else { Err(PostError::Full) }
    }

    /// Passes lines to the intake once the spool has free space.
    async fn hand_over(&mut self, lines: &mut Checked) -> Result<(), PostError> {
        self.room(FULL_MAX).await?;

        self.admission.permissions.refuse_names(lines, 0);
        self.posted.note(lines);

        let pending = self.intake.take(&self.from, &self.queue, lines).await;
        self.posted.over_limit += pending.over_limit;
        self.posted.pending.add(pending);
        Ok(())
    }
}

impl Backend {
    /// Resolves `path` to a queue. Fails if the agent is draining or `permissions` do not allow the queue.
    fn queue(&self, path: &str, permissions: &Permissions) -> Result<String, PostError> {
        if self.is_draining {
            return Err(PostError::Drained);
        }

        let name: Vec<u8> = percent_decode_str(path).collect();
        let Some(queue) = self.find_queue(path, &name) else {
            let valid_paths: Vec<_> = self
                .queues
                .iter()
                .map(|queue| format!("/{}", queue.strip_prefix('/').unwrap_or(queue)))
                .collect();
            return Err(PostError::NoQueue(Visible(&name).to_string(), valid_paths.join(", ")));
        };

        if !permissions.may_send(queue) {
            let login = permissions.login().unwrap_or_default().to_owned();
            return Err(PostError::NotAllowed(login, queue.clone()));
        }
        Ok(queue.clone())
    }

    /// Finds the queue that `path` names, either as written or percent-decoded.
    fn find_queue(&self, path: &str, decoded_path: &[u8]) -> Option<&String> {
        if path == "/" {
            return self.queues.first();
        }

        // A path always starts with a slash, but a queue name need not.
        let without_slash = decoded_path.get(1..).unwrap_or_default();
        let candidates = [path.as_bytes(), decoded_path, without_slash];
        candidates.into_iter().find_map(|name| self.queues.iter().find(|queue| queue.as_bytes() == name))
    }
}

/// Returns the Basic authentication login and passcode.
fn credentials(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let pair = BASE64_STANDARD.decode(token.trim()).ok()?;
    let colon = pair.iter().position(|&byte| byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}

/// The results of a request so far.
#[derive(Default)]
pub(super) struct Posted {
    accepted: u64,
    refused: u64,
    /// The valid lines that the cardinality limit rejected afterwards.
    over_limit: u64,
    /// The first rejected lines.
    quoted: Vec<Refused>,
    pending: PendingCommit,
}

impl Posted {
    pub(super) fn note(&mut self, lines: &Checked) {
        self.accepted += u64::from(lines.count());
        self.refused += lines.refused_count();

        let missing_examples = REFUSED_QUOTED - self.quoted.len();
        self.quoted.extend(lines.refused.iter().take(missing_examples).cloned());
    }

    /// Reports the number of rejected lines, with examples. Returns an empty string if there are none.
    pub(super) fn refusals(&self) -> String {
        let mut text = String::new();
        if self.refused == 0 {
            return text;
        }

        // Writing into a String cannot fail.
        _ = writeln!(text, "{} lines rejected, such as:", self.refused);
        for Refused { reason, line } in &self.quoted {
            let hint = line::hint(reason.as_str(), line).map(|hint| format!(" ({hint})")).unwrap_or_default();
            _ = writeln!(text, "{}: {}{hint}", reason.as_str(), Visible(line));
        }
        text
    }

    /// Builds the response. It is a client error if every line was rejected.
    fn answer(&self) -> Response {
        let accepted_lines = self.accepted.saturating_sub(self.over_limit);
        let rejected_lines = self.refused + self.over_limit;

        let mut text = format!("{accepted_lines} metrics accepted\n{}", self.refusals());
        if self.over_limit > 0 {
            _ = writeln!(
                text,
                "{} lines rejected: new series over `limits.series_per_client`",
                self.over_limit
            );
        }

        if rejected_lines == 0 {
            return text.into_response();
        }
        let status = if accepted_lines == 0 { StatusCode::BAD_REQUEST } else { StatusCode::OK };
        (status, [(REFUSED_LINES, rejected_lines.to_string())], text).into_response()
    }
}
