//! Sends requests of Prometheus remote write over a kept connection.

mod inspection;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use tokio::time::Instant;
use topology::model::{LabelTemplate, PrometheusUpstream};

use super::LinkMemory;
use super::answer::{self, Answer, Rejection};
use super::receipt::Look;
use crate::dial::CONNECT_TIMEOUT;
use crate::dial::passcode::{self, PasscodeError};
use crate::dial::path::{PathWatch, Progress};
use crate::duration::Rounded;
use crate::http::{HttpConnection, HttpError, Request, Response, StatusCode, header};
use crate::sink::SinkEnd;
use crate::tls::TlsOnce;

/// A request may take this long, as in Prometheus. The time does not count while bytes move.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// It may take a second more for each so many bytes. A tunnel or a proxy takes them at once, and hides a slow path.
const SLOWEST_BYTES_PER_SECOND: u64 = 1000;
/// A connection that was idle for this long is not used again, because the server or a proxy may be about to close it.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// VictoriaMetrics answers remote write with success below this path, and stores nothing.
const IMPORT_PATH: &str = "/api/v1/import";
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// This is not valid in snappy. A database refuses it, after it has checked the login.
pub(super) const NO_REQUEST: Bytes = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff");

/// Why the database takes no samples.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The passcode cannot be read.
    #[error(transparent)]
    Passcode(#[from] PasscodeError),
    /// There is no connection, or no answer.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The topology has a value that does not fit into a request.
    #[error("the path or a header of the topology is not valid")]
    Request(#[from] hyper::http::Error),
    /// The answer is an error.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The server also takes what is no remote write.
    #[error(
        "no database answers at this address: the server takes any data there; correct the path, or let the balancer answer \
         with an error while the database is away"
    )]
    TakesAnything,
    /// The path takes other formats.
    #[error("a path with {IMPORT_PATH} takes no remote write; write /api/v1/write")]
    ImportPath,
    /// A Prometheus could not write to its log.
    #[error(
        "Prometheus could not write to its log, and would forget at its next start what it takes until then; give its disk \
         room and restart it"
    )]
    DamagedLog,
    /// There is no answer in time.
    #[error("the database does not answer within {}", Rounded(ANSWER_WITHIN))]
    Silent,
}

/// The probable cause of an error.
pub(super) enum Cause {
    /// A sample of the request, or the whole database.
    Samples,
    /// The database has too much to do, or is away.
    Load,
    Other,
}

impl WriteError {
    pub(super) fn cause(&self) -> Cause {
        match self {
            // The next connection looks after the log.
            Self::Rejected(rejection) if rejection.is_of_log() => Cause::Other,
            Self::Rejected(Rejection { retry_after: None, status, .. })
                if ![429, 502, 503, 504].contains(&status.as_u16()) =>
            {
                Cause::Samples
            }
            Self::Rejected(_) | Self::Http(HttpError::Broken(_) | HttpError::Body(_)) => Cause::Load,
            _ => Cause::Other,
        }
    }

    /// The part of the error that is the same for all samples: without numbers, names and quotes.
    pub(super) fn kind(&self) -> String {
        let Self::Rejected(Rejection { status, text, .. }) = self else {
            return "the server closes the connection when it gets them".to_owned();
        };
        let fixed = text.split(|char: char| char.is_ascii_digit() || "'\"`{=:".contains(char)).next();
        match fixed.map(str::trim).filter(|text| !text.is_empty()) {
            Some(text) => format!("the server answers {status}: {text}"),
            None => format!("the server answers {status}"),
        }
    }
}

impl From<WriteError> for SinkEnd {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Silent => Self::Silent(ANSWER_WITHIN),
            WriteError::Rejected(_)
            | WriteError::TakesAnything
            | WriteError::ImportPath
            | WriteError::DamagedLog => Self::Error(error.to_string()),
            other => Self::Closed(other.to_string()),
        }
    }
}

/// A database, with an open connection.
pub(super) struct Client {
    upstream: PrometheusUpstream,
    authorization: Option<String>,
    connection: HttpConnection,
    path: PathWatch,
    used_at: Instant,
    memory: LinkMemory,
    /// The time at the server, in ms since the Unix epoch, and when it said so.
    server_time: Option<(i64, Instant)>,
    /// The page on which a Prometheus tells of its log, and when it is read next.
    log_page: Option<(String, Instant)>,
}

impl Client {
    /// Connects, and makes sure that a database is there which lets this login write.
    pub(super) async fn connect(
        upstream: &PrometheusUpstream,
        memory: LinkMemory,
    ) -> Result<Self, WriteError> {
        if upstream.url.path.contains(IMPORT_PATH) {
            return Err(WriteError::ImportPath);
        }
        let authorization =
            passcode::authorization(upstream.login.as_deref(), upstream.passcode_file.as_deref()).await?;
        let (connection, path) = open(upstream, &memory).await?;
        let mut client = Self {
            authorization,
            connection,
            path,
            upstream: upstream.clone(),
            used_at: Instant::now(),
            memory,
            server_time: None,
            log_page: None,
        };
        client.prove().await?;
        client.look_at_prometheus().await?;
        if client.memory.needs_plain_names() {
            client.use_plain_names();
        }
        Ok(client)
    }

    pub(super) fn report_to(&mut self, progress: Progress) {
        self.path.progress = progress;
    }

    async fn reopen(&mut self) -> Result<(), HttpError> {
        let progress = self.path.progress.clone();
        (self.connection, self.path) = open(&self.upstream, &self.memory).await?;
        self.report_to(progress);
        Ok(())
    }

    /// The templates that make labels from dotted names.
    pub(super) fn templates(&self) -> &[LabelTemplate] {
        &self.upstream.labels
    }

    /// From now on, writes `_` in names in place of the characters that only some databases take. Returns `false` if it
    /// does so already.
    pub(super) fn use_plain_names(&mut self) -> bool {
        let template = LabelTemplate::whole_name();
        if self.upstream.labels.last() == Some(&template) {
            return false;
        }
        self.upstream.labels.push(template);
        self.memory.use_plain_names();
        true
    }

    /// Sends samples, and waits for the answer. A success counts if it looks like the receipts of this database. A success
    /// that looks new counts only between two proofs that the database is there.
    pub(super) async fn write(&mut self, samples: Bytes) -> Result<Answer, WriteError> {
        if let Some((path, _)) = self.log_page.take_if(|(_, due)| *due <= Instant::now()) {
            self.look_at_log(path).await?;
        }
        let mut is_proven = !self.memory.has_seen_receipts();
        if is_proven {
            self.prove().await?;
        }
        loop {
            let (answer, look) = self.send(samples.clone()).await?;
            let known = look.as_ref().filter(|look| self.memory.has_seen(look));
            let is_receipt = match known {
                Some(look) => look.is_telling() || self.refuses_visitors().await?,
                None => false,
            };
            if answer != Answer::Taken || is_receipt {
                return Ok(answer);
            }
            self.prove().await?;
            if is_proven {
                look.into_iter().for_each(|look| self.memory.saw(look));
                return Ok(answer);
            }
            is_proven = true;
        }
    }

    /// Whether the server refuses a GET, as databases do. They do not log it. A balancer that answers in place of a database
    /// takes it.
    async fn refuses_visitors(&mut self) -> Result<bool, WriteError> {
        let request = Request::get(&self.upstream.url.path);
        Ok(!self.exchange(request, Bytes::new(), ANSWER_WITHIN).await?.status().is_success())
    }

    /// Sends data that is no request. Only a database refuses it.
    async fn prove(&mut self) -> Result<(), WriteError> {
        match self.send(NO_REQUEST).await {
            Ok((Answer::Taken, _)) => Err(WriteError::TakesAnything),
            Err(WriteError::Rejected(rejection)) if !refuses_data(rejection.status) => Err(rejection.into()),
            Ok(_) | Err(WriteError::Rejected(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn send(&mut self, body: Bytes) -> Result<(Answer, Option<Look>), WriteError> {
        let request = Request::post(&self.upstream.url.path)
            .header(header::CONTENT_TYPE, "application/x-protobuf")
            .header(header::CONTENT_ENCODING, "snappy")
            .header("X-Prometheus-Remote-Write-Version", "0.1.0");
        let response = self.exchange(request, body, ANSWER_WITHIN).await?;
        let ms = |date: SystemTime| i64::try_from(date.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok();
        self.server_time = answer::date(&response).and_then(ms).map(|ms| (ms, self.used_at));
        let answer = answer::read(&response);
        if let Err(Rejection { status, retry_after, .. }) = &answer {
            retry_after.iter().for_each(|pause| self.memory.begin_pause(*pause));
            if [StatusCode::TOO_MANY_REQUESTS, StatusCode::SERVICE_UNAVAILABLE].contains(status) {
                self.memory.widen_gap();
            }
        }
        Ok((answer?, Look::of(&response)))
    }

    /// Sends a request. After some errors it sends it once more, because a balancer may also have a sound backend.
    async fn exchange(
        &mut self,
        mut request: hyper::http::request::Builder,
        body: Bytes,
        limit: Duration,
    ) -> Result<Response<Bytes>, WriteError> {
        request = request.header(header::USER_AGENT, concat!("packetboat/", env!("CARGO_PKG_VERSION")));
        for (name, value) in &self.upstream.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let limit = limit + Duration::from_secs(body.len() as u64 / SLOWEST_BYTES_PER_SECOND);
        let request = request.body(body)?;
        self.memory.end_of_gap().await;
        let response = self.exchange_once(request.clone(), limit).await?;
        if answer::is_worth_repeating(&response) {
            self.exchange_once(request, limit).await
        } else {
            Ok(response)
        }
    }

    async fn exchange_once(
        &mut self,
        request: Request<Bytes>,
        limit: Duration,
    ) -> Result<Response<Bytes>, WriteError> {
        if self.used_at.elapsed() > IDLE_MAX || !self.connection.is_open() {
            self.reopen().await?;
        }
        let exchange = self.connection.exchange(request, ANSWER_BYTES_MAX);
        let response = self.path.wait_for(limit, exchange).await.ok_or(WriteError::Silent)??;
        self.used_at = Instant::now();
        Ok(response)
    }

    /// The time at the server, in ms since the Unix epoch, if it tells it.
    pub(super) fn server_ms(&self) -> Option<i64> {
        let (then_ms, said_at) = self.server_time?;
        Some(then_ms + i64::try_from(said_at.elapsed().as_millis()).ok()?)
    }
}

/// Whether a status says that the data of a request is at fault.
fn refuses_data(status: StatusCode) -> bool {
    [
        StatusCode::BAD_REQUEST,
        StatusCode::PAYLOAD_TOO_LARGE,
        StatusCode::UNSUPPORTED_MEDIA_TYPE,
        StatusCode::UNPROCESSABLE_ENTITY,
    ]
    .contains(&status)
}

async fn open(
    upstream: &PrometheusUpstream,
    memory: &LinkMemory,
) -> Result<(HttpConnection, PathWatch), HttpError> {
    let url = &upstream.url;
    let tls = TlsOnce::new(upstream.tls.clone());
    let (connection, path) = HttpConnection::open(
        &url.endpoint,
        upstream.proxy.as_deref(),
        url.is_tls.then_some(&tls),
        CONNECT_TIMEOUT,
    )
    .await?;
    memory.connected_to(path.address);
    Ok((connection, path))
}
