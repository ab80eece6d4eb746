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
use forwarder::stomp::DRAINED_MESSAGE;
use futures_util::TryStreamExt as _;
use line::partial_line::PartialLine;
use line::{InputKind, RejectedLine, SenderIdentity, ValidatedLines};
use percent_encoding::percent_decode_str;
use spool::CommitError;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt as _, copy_buf, sink};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::io::StreamReader;
use topology::model::OtlpSettings;
use topology::text::EscapedBytes;

use crate::clients::budget::{BudgetShare, ResourceBudget};
use crate::clients::network::quota_network;
use crate::clients::yield_budget::YieldBudget;
use crate::clients::{ClientLimiter, ConnectionPermit};
use crate::ingest::intake::{Intake, PendingCommit};
use crate::users::{AuthenticatedUser, AuthenticationError, LoginAttempt, Permissions, Users};

/// The idle timeout while reading a body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request waits while the spool is full.
const SPOOL_FULL_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum memory for one zstd decoder (RFC 9659, section 3).
const ZSTD_DECODER_BYTES: usize = 8 * 1024 * 1024;
/// The memory budget for all zstd decoders.
const ZSTD_BUDGET_BYTES: usize = 16 * ZSTD_DECODER_BYTES;
/// The memory for one gzip decoder, and the budget for all of them.
pub(super) const GZIP_DECODER_BYTES: usize = 64 * 1024;
const GZIP_BUDGET_BYTES: usize = 512 * GZIP_DECODER_BYTES;
/// How long a request waits for its decoder.
const DECODER_WAIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the agent keeps reading a rejected body. Many clients read the response only after sending the whole body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(5);
/// The approximate size of the chunks in which a body is validated.
pub(super) const READ_CHUNK_BYTES: usize = 16 * 1024;
/// After this many chunks, the agent waits for their commits before it continues reading.
const MAX_UNCOMMITTED_CHUNKS: u32 = 256;
/// The `Retry-After` value for retryable errors.
const RETRY_AFTER_SECONDS: &str = "10";
/// The response quotes up to this many rejected lines.
const MAX_REJECTED_EXAMPLES: usize = 5;
const REJECTED_LINES_HEADER: HeaderName = HeaderName::from_static("packetboat-refused-lines");

/// Everything that a request needs from the node. A reload or a drain replaces it.
#[derive(Clone)]
pub(crate) struct HttpInputBackend {
    pub(crate) users: Users,
    /// The default queue is first.
    pub(crate) queues: Arc<[String]>,
    pub(crate) intake: Intake,
    /// Whether the agent is being drained.
    pub(crate) is_draining: bool,
    pub(crate) otlp: OtlpSettings,
}

/// The client that sends a request.
#[derive(Debug, Clone)]
pub(crate) struct HttpClientIdentity {
    pub(crate) address: IpAddr,
    /// The names in its verified certificate. Empty if it presented none.
    pub(crate) certificate_names: Arc<[String]>,
}

/// The state that all requests of a listener share.
#[derive(Clone)]
struct PostListenerState {
    backend: watch::Receiver<HttpInputBackend>,
    clients: ClientLimiter,
    gzip_memory: ResourceBudget,
    zstd_memory: ResourceBudget,
    clock: Clock,
}

/// Why a request gets an error instead of a receipt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PostError {
    #[error("use POST with one metric per line: name value timestamp")]
    WrongMethod,
    #[error("a login is required: use Basic authentication, for example `curl -u LOGIN`")]
    LoginRequired,
    #[error(transparent)]
    Denied(AuthenticationError),
    #[error("web pages are not allowed to send metrics")]
    BrowserRequest,
    #[error("unsupported Content-Encoding; use gzip, zstd or no compression")]
    UnsupportedEncoding,
    #[error("there is no queue {0}; the path must be `/` or one of: {1}")]
    UnknownQueue(String, String),
    #[error("the user {0} may not send to {1}")]
    NotAllowed(String, String),
    #[error("this address has reached its limit of {0} concurrent requests")]
    TooManyRequests(usize),
    #[error("too many concurrent {0} requests; try again later, or send without compression")]
    DecodersBusy(&'static str),
    #[error("the spool is full; try again later")]
    SpoolFull,
    #[error("{DRAINED_MESSAGE}: send them to another agent")]
    Draining,
    #[error("the body ended early: {0}")]
    TruncatedBody(io::Error),
    #[error("timed out after {} s waiting for more of the request body", BODY_IDLE_TIMEOUT.as_secs())]
    BodyTimeout,
    #[error("the metrics were not committed, send them again: {0}")]
    NotCommitted(#[from] CommitError),
}

impl From<AuthenticationError> for PostError {
    fn from(denied: AuthenticationError) -> Self {
        match denied {
            AuthenticationError::MissingCredentials => Self::LoginRequired,
            _ => Self::Denied(denied),
        }
    }
}

impl PostError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::LoginRequired
            | Self::Denied(AuthenticationError::InvalidCredentials | AuthenticationError::UserChanged) => {
                StatusCode::UNAUTHORIZED
            }
            Self::Denied(_) | Self::TooManyRequests(_) | Self::DecodersBusy(_) => {
                StatusCode::TOO_MANY_REQUESTS
            }
            Self::UnknownQueue(..) => StatusCode::NOT_FOUND,
            Self::NotAllowed(..) | Self::BrowserRequest => StatusCode::FORBIDDEN,
            Self::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::SpoolFull | Self::Draining | Self::NotCommitted(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::TruncatedBody(_) => StatusCode::BAD_REQUEST,
            Self::BodyTimeout => StatusCode::REQUEST_TIMEOUT,
        }
    }
}

impl IntoResponse for PostError {
    fn into_response(self) -> Response {
        error_response(self.status(), &self)
    }
}

/// Builds an error response, with the header that its status code requires.
pub(super) fn error_response(status: StatusCode, reason: &impl Display) -> Response {
    let mut response = (status, format!("{reason}\n")).into_response();

    let (name, value) = match status {
        StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Basic realm=\"packetboat\""),
        StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, "POST"),
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
            (header::RETRY_AFTER, RETRY_AFTER_SECONDS)
        }
        _ => return response,
    };
    response
        .headers_mut()
        .insert(name, header::HeaderValue::from_static(value));
    response
}

/// Returns the listener's HTTP service.
pub(crate) fn http_service(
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
) -> Result<Response, PostError> {
    let (head, mut body) = split_request(request);
    let result = ingest_request(&state, client, &head, &mut body).await;
    if result.is_err() {
        discard_body(&head, &mut body).await;
    }
    result
}

pub(super) fn split_request(request: Request) -> (Parts, impl AsyncBufRead + Unpin + Send) {
    let (head, body) = request.into_parts();
    (head, StreamReader::new(body.into_data_stream().map_err(io::Error::other)))
}

/// Discards the rest of a rejected body, for a limited time.
pub(super) async fn discard_body(head: &Parts, body: &mut (impl AsyncBufRead + Unpin)) {
    // A client that sends `Expect` waits for the response before it sends the body.
    if !head.headers.contains_key(header::EXPECT) {
        drop(timeout(DISCARD_TIMEOUT, copy_buf(body, &mut sink())).await);
    }
}

/// Ingests the body chunk by chunk, and returns the receipt.
async fn ingest_request(
    state: &PostListenerState,
    client: HttpClientIdentity,
    head: &Parts,
    body: &mut (impl AsyncBufRead + Unpin + Send),
) -> Result<Response, PostError> {
    // Treat PUT like POST.
    if head.method != Method::POST && head.method != Method::PUT {
        return Err(PostError::WrongMethod);
    }

    let address = client.address;
    let mut request = PostRequest::admit(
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
    let mut yield_budget = YieldBudget::default();
    loop {
        let mut chunk = Vec::new();
        partial_line.move_into(&mut chunk);
        let is_end = read_body_chunk(&mut body, &mut chunk).await?;

        let now_seconds = state.clock.now_seconds();
        let mut lines = ValidatedLines::default();
        partial_line.validate_complete_lines(&chunk, now_seconds, &mut lines);
        if is_end {
            // The body is complete, so its last line is, too.
            line::validate_lines(&partial_line.finish(), now_seconds, &mut lines);
        }

        // The rate limit delays only further lines, not the receipt for earlier lines.
        if let Some(throttled_until) = request.throttled_until
            && !lines.is_empty()
        {
            sleep_until(throttled_until).await;
        }

        request.ingest_chunk(&mut lines, is_end).await?;
        if is_end {
            return Ok(request.summary.to_response());
        }
        yield_budget.consume(chunk.len()).await;
    }
}

/// Returns the decompressed body and the decoder's memory reservation. Supports concatenated gzip members.
async fn decompress_body<'a>(
    state: &PostListenerState,
    client: IpAddr,
    headers: &HeaderMap,
    body: &'a mut (impl AsyncBufRead + Unpin + Send),
) -> Result<(Pin<Box<dyn AsyncRead + Send + 'a>>, Option<BudgetShare>), PostError> {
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
            let memory = memory.map_err(|_| PostError::DecodersBusy("gzip"))?;

            let mut decoder = GzipDecoder::new(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        b"zstd" => {
            let memory =
                timeout(DECODER_WAIT_TIMEOUT, state.zstd_memory.wait_for_share(client, ZSTD_DECODER_BYTES))
                    .await;
            let memory = memory.map_err(|_| PostError::DecodersBusy("zstd"))?;

            let mut decoder = ZstdDecoder::new_for_http(body);
            decoder.multiple_members(true);
            Ok((Box::pin(decoder), Some(memory)))
        }
        _ => Err(PostError::UnsupportedEncoding),
    }
}

/// Reads the next chunk of `body`. Returns whether the body has ended.
pub(super) async fn read_body_chunk(
    body: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Result<bool, PostError> {
    buffer.reserve(READ_CHUNK_BYTES);
    match timeout(BODY_IDLE_TIMEOUT, body.read_buf(buffer)).await {
        Ok(Ok(bytes)) => Ok(bytes == 0),
        Ok(Err(error)) => Err(PostError::TruncatedBody(error)),
        Err(_) => Err(PostError::BodyTimeout),
    }
}

/// A request that was admitted.
pub(crate) struct PostRequest {
    backend_updates: watch::Receiver<HttpInputBackend>,
    pub(super) intake: Intake,
    client: HttpClientIdentity,
    admission: AuthenticatedUser,
    path: String,
    pub(super) queue: String,
    pub(super) sender: SenderIdentity,
    pub(super) permit: ConnectionPermit,
    /// The client exceeded its rate limit, so further lines are delayed until this time.
    throttled_until: Option<Instant>,
    /// The number of body chunks ingested so far.
    chunk_count: u32,
    summary: PostSummary,
}

impl PostRequest {
    /// Authenticates the sender, and checks that the spool is accepting metrics for the queue.
    pub(super) async fn admit(
        backend_updates: &watch::Receiver<HttpInputBackend>,
        clients: &ClientLimiter,
        client: HttpClientIdentity,
        input: InputKind,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Self, PostError> {
        if headers.contains_key(header::ORIGIN) {
            return Err(PostError::BrowserRequest);
        }

        let mut permit = clients
            .admit_connection(client.address, input)
            .map_err(PostError::TooManyRequests)?;
        let mut backend_updates = backend_updates.clone();
        let backend = backend_updates.borrow_and_update().clone();

        let (login, passcode) = parse_basic_auth(headers).unzip();
        let claim = LoginAttempt {
            login: login.as_deref(),
            passcode: passcode.as_deref(),
            certificate_names: &client.certificate_names,
            peer: client.address,
        };
        let admission = match backend.users.authenticate(claim).await {
            Ok(admission) => admission,
            Err(error) => {
                if error != AuthenticationError::MissingCredentials {
                    clients.record_rejected_login();
                    backend
                        .intake
                        .client_errors()
                        .on_session_error(client.address, &error.to_string());
                }
                return Err(error.into());
            }
        };

        let queue = backend.resolve_queue(path, &admission.permissions)?;
        if backend.intake.full_queues().is_queue_full(&queue) {
            return Err(PostError::SpoolFull);
        }

        Ok(Self {
            sender: SenderIdentity {
                input,
                peer: client.address.to_canonical().to_string().into(),
            },
            throttled_until: permit.charge_rate_limit(0, Instant::now()),
            backend_updates,
            intake: backend.intake,
            client,
            admission,
            path: path.to_owned(),
            queue,
            permit,
            chunk_count: 0,
            summary: PostSummary::default(),
        })
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.admission.permissions
    }

    /// Counts metrics against the client's rate limit.
    pub(super) fn charge_rate_limit(&mut self, metrics: u64) {
        self.throttled_until = self.permit.charge_rate_limit(metrics, Instant::now());
    }

    /// Ingests the lines of one body chunk, and clears `lines`. After the last chunk, all lines are on disk.
    async fn ingest_chunk(&mut self, lines: &mut ValidatedLines, is_last: bool) -> Result<(), PostError> {
        if !lines.is_empty() {
            self.charge_rate_limit(lines.line_count());
            self.pass_to_intake(lines).await?;
        }

        self.chunk_count += 1;
        if is_last || self.chunk_count.is_multiple_of(MAX_UNCOMMITTED_CHUNKS) {
            std::mem::take(&mut self.summary.pending).expedite_and_wait().await?;
        }
        Ok(())
    }

    /// Waits for free space in the spool, then rechecks the user and queue if there has been a reload or a drain.
    pub(super) async fn wait_for_capacity(&mut self, max_wait: Duration) -> Result<(), PostError> {
        let has_capacity = timeout(max_wait, self.intake.wait_for_capacity(&self.queue))
            .await
            .is_ok();

        if self.backend_updates.has_changed().unwrap_or_default() {
            let backend = self.backend_updates.borrow_and_update().clone();
            self.admission = backend
                .users
                .reauthenticate(&self.admission, &self.client.certificate_names)
                .await?;
            self.queue = backend.resolve_queue(&self.path, &self.admission.permissions)?;
        }

        if has_capacity {
            Ok(())
        } else {
            Err(PostError::SpoolFull)
        }
    }

    /// Passes lines to the intake once the spool has free space.
    async fn pass_to_intake(&mut self, lines: &mut ValidatedLines) -> Result<(), PostError> {
        self.wait_for_capacity(SPOOL_FULL_TIMEOUT).await?;

        self.admission.permissions.reject_forbidden_names(lines, 0);
        self.summary.record_lines(lines);

        let pending = self
            .intake
            .accept_without_backpressure(&self.sender, &self.queue, lines)
            .await;
        self.summary.over_limit_lines += pending.over_series_limit;
        self.summary.pending.merge(pending);
        Ok(())
    }
}

impl HttpInputBackend {
    /// Resolves `path` to a queue. Fails if the agent is draining or `permissions` do not allow the queue.
    fn resolve_queue(&self, path: &str, permissions: &Permissions) -> Result<String, PostError> {
        if self.is_draining {
            return Err(PostError::Draining);
        }

        let name: Vec<u8> = percent_decode_str(path).collect();
        let Some(queue) = self.find_queue(path, &name) else {
            let valid_paths: Vec<_> = self
                .queues
                .iter()
                .map(|queue| format!("/{}", queue.strip_prefix('/').unwrap_or(queue)))
                .collect();
            return Err(PostError::UnknownQueue(EscapedBytes(&name).to_string(), valid_paths.join(", ")));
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
        candidates
            .into_iter()
            .find_map(|name| self.queues.iter().find(|queue| queue.as_bytes() == name))
    }
}

/// Returns the Basic authentication login and passcode.
fn parse_basic_auth(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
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
pub(super) struct PostSummary {
    accepted_lines: u64,
    rejected_lines: u64,
    /// The valid lines that the cardinality limit rejected afterwards.
    over_limit_lines: u64,
    /// The first rejected lines.
    rejected_examples: Vec<RejectedLine>,
    pending: PendingCommit,
}

impl PostSummary {
    pub(super) fn record_lines(&mut self, lines: &ValidatedLines) {
        self.accepted_lines += u64::from(lines.valid_count());
        self.rejected_lines += lines.rejected_count();

        let missing_examples = MAX_REJECTED_EXAMPLES - self.rejected_examples.len();
        self.rejected_examples
            .extend(lines.rejected.iter().take(missing_examples).cloned());
    }

    /// Reports the number of rejected lines, with examples. Returns an empty string if there are none.
    pub(super) fn describe_rejections(&self) -> String {
        let mut text = String::new();
        if self.rejected_lines == 0 {
            return text;
        }

        // Writing into a String cannot fail.
        _ = writeln!(text, "{} lines rejected, such as:", self.rejected_lines);
        for RejectedLine { reason, line } in &self.rejected_examples {
            let hint = line::rejection_hint(reason.as_str(), line)
                .map(|hint| format!(" ({hint})"))
                .unwrap_or_default();
            _ = writeln!(text, "{}: {}{hint}", reason.as_str(), EscapedBytes(line));
        }
        text
    }

    /// Builds the response. It is a client error if every line was rejected.
    fn to_response(&self) -> Response {
        let accepted_lines = self.accepted_lines.saturating_sub(self.over_limit_lines);
        let rejected_lines = self.rejected_lines + self.over_limit_lines;

        let mut text = format!("{accepted_lines} metrics accepted\n{}", self.describe_rejections());
        if self.over_limit_lines > 0 {
            _ = writeln!(
                text,
                "{} lines rejected: new series over `limits.series_per_client`",
                self.over_limit_lines
            );
        }

        if rejected_lines == 0 {
            return text.into_response();
        }
        let status = if accepted_lines == 0 {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::OK
        };
        (status, [(REJECTED_LINES_HEADER, rejected_lines.to_string())], text).into_response()
    }
}
