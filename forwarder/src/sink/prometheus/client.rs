//! Sends requests of Prometheus remote write over a kept connection.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;
use topology::model::{LabelTemplate, PrometheusUpstream};

use super::answer::{self, Answer, Rejection};
use super::waiting::hash;
use super::{LinkMemory, SampleFault};
use crate::dial::CONNECT_TIMEOUT;
use crate::dial::passcode::{self, PasscodeError};
use crate::dial::path::{PathWatch, Progress};
use crate::duration::Rounded;
use crate::http::{HttpConnection, HttpError, Request, Response, header};
use crate::remote_write::{Malformed, Sender, TENANT_HEADERS, Version, Writer};
use crate::sink::SinkEnd;
use crate::tls::TlsOnce;

/// A request may take this long, as in Prometheus. The time does not count while bytes move.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// It may take a second more for each so many bytes. A tunnel or a proxy takes them at once, and hides a slow path.
const SLOWEST_BYTES_PER_SECOND: u64 = 1000;
/// A connection that was idle for this long is not used again, because the server or a proxy may be about to close it.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// A request that fails is sent this often, because a balancer may also have a sound backend.
const ATTEMPTS: usize = 3;
/// VictoriaMetrics answers remote write with success below this path, and stores nothing.
const IMPORT_PATH: &str = "/api/v1/import";
const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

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
    /// A batch cannot be written as a request.
    #[error(transparent)]
    Batch(#[from] Malformed),
    /// The answer is an error.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The server also takes what is no remote write.
    #[error(
        "no database answers at this address: the server takes any data there; correct the path, or let the balancer answer \
         with an error while the database is away"
    )]
    TakesAnything,
    /// The server answers with success, and does not say that it has read version 2.
    #[error("the server has stopped to take version 2.0 of remote write")]
    OtherVersion,
    /// The path takes other formats.
    #[error("a path with {IMPORT_PATH} takes no remote write; write /api/v1/write")]
    ImportPath,
    /// A Prometheus could not write to its log.
    #[error(
        "Prometheus could not write to its log, and would forget at its next start what it takes until then; give its disk \
         room and restart it"
    )]
    DamagedLog,
    /// The present is in the future of the database.
    #[error("its clock is {} behind the one of this host; correct the clock that is wrong", Rounded(*.0))]
    Behind(Duration),
    /// There is no answer in time.
    #[error("the database does not answer within {}", Rounded(ANSWER_WITHIN))]
    Silent,
}

impl WriteError {
    /// Whether the database has answered with one of these `statuses`.
    pub(super) fn has_status(&self, statuses: &[u16]) -> bool {
        matches!(self, Self::Rejected(it) if statuses.contains(&it.status.as_u16()) && !it.is_of_log())
    }

    /// Whether a sample could cause it, although the cause is usually the database or the way there.
    pub(super) fn may_be_of_request(&self) -> bool {
        match self {
            Self::Rejected(it) => (it.status.is_server_error() || it.status == 429) && !it.is_of_log(),
            Self::Http(error) => matches!(error, HttpError::Broken(_) | HttpError::Body(_)),
            _ => false,
        }
    }

    /// A Prometheus that could not write to its log must not get the request again. It would take it, and forget it at its
    /// next start.
    fn is_worth_repeating(&self) -> bool {
        match self {
            Self::Rejected(Rejection { retry_after: Some(_), .. }) => false,
            Self::Rejected(it) if matches!(it.status.as_u16(), 403 | 404) => true,
            _ => self.may_be_of_request(),
        }
    }
}

impl From<WriteError> for SinkEnd {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Silent => Self::Silent(ANSWER_WITHIN),
            WriteError::Passcode(_) | WriteError::Http(_) => Self::Closed(error.to_string()),
            _ => Self::Error(error.to_string()),
        }
    }
}

/// A request without an answer. If the database has it, it takes the last sample of each series again, and refuses all others
/// as out of order.
#[derive(Debug)]
pub(super) struct Doubt {
    pub(super) sender: Sender,
    /// Some of those others.
    pub(super) earlier: Vec<Vec<u8>>,
    pub(super) last: Vec<Vec<u8>>,
    /// The fingerprints of all its samples.
    pub(super) samples: Vec<u64>,
}

/// A database, and one connection to it.
pub(super) struct Client {
    upstream: Arc<PrometheusUpstream>,
    authorization: Option<String>,
    memory: LinkMemory,
    pub(super) progress: Progress,
    /// Whether the database may have got a request for which it has not answered. The caller clears it.
    pub(super) has_lost_answer: bool,
    /// With the time of its last answer.
    connection: Option<(HttpConnection, PathWatch, Instant)>,
}

impl Client {
    /// Connects, makes the profile of the database, and finds out which requests of the last session it has.
    pub(super) async fn connect(
        upstream: &PrometheusUpstream,
        memory: LinkMemory,
    ) -> Result<Self, WriteError> {
        if upstream.url.path.contains(IMPORT_PATH) {
            return Err(WriteError::ImportPath);
        }
        let authorization =
            passcode::authorization(upstream.login.as_deref(), upstream.passcode_file.as_deref()).await?;
        let (upstream, progress) = (Arc::new(upstream.clone()), Progress::default());
        let mut client =
            Self { upstream, authorization, memory, progress, has_lost_answer: false, connection: None };
        client.make_profile().await?;
        let doubts = std::mem::take(&mut client.memory.lock().doubts);
        for doubt in doubts {
            if client.has(&doubt).await.unwrap_or(false) {
                client.memory.taken(doubt.samples);
            }
        }
        Ok(client)
    }

    /// A client for the same database. It connects when it is first used.
    pub(super) fn another(&self) -> Self {
        let (upstream, authorization) = (Arc::clone(&self.upstream), self.authorization.clone());
        Self {
            upstream,
            authorization,
            memory: self.memory.clone(),
            progress: Progress::default(),
            has_lost_answer: false,
            connection: None,
        }
    }

    pub(super) fn memory(&self) -> &LinkMemory {
        &self.memory
    }

    pub(super) fn path(&self) -> &str {
        &self.upstream.url.path
    }

    /// The templates that make labels from dotted names.
    pub(super) fn templates(&self) -> &[LabelTemplate] {
        &self.upstream.labels
    }

    /// Whether names get `_` in place of the characters that only some databases take.
    pub(super) fn has_plain_names(&self) -> bool {
        self.memory.lock().needs_plain_names || self.templates().last() == Some(&LabelTemplate::whole_name())
    }

    pub(super) async fn takes_empty_request(&mut self, sender: &Sender) -> bool {
        self.write(sender, &[]).await.is_ok_and(|answer| answer == Answer::Taken)
    }

    pub(super) async fn write(&mut self, sender: &Sender, entries: &[&[u8]]) -> Result<Answer, WriteError> {
        let (version, body) = self.encode(sender, entries)?;
        self.post(sender, version, body).await
    }

    /// Whether the database has taken a request.
    pub(super) async fn has(
        &mut self,
        Doubt { sender, earlier, last, .. }: &Doubt,
    ) -> Result<bool, WriteError> {
        for entry in earlier {
            let answer = self.write(sender, &[entry]).await?;
            if !matches!(answer, Answer::Refused(refusal) if refusal.meaning.fault() == SampleFault::OutOfOrder)
            {
                return Ok(false);
            }
        }
        Ok(self.write(sender, &Vec::from_iter(last.iter().map(Vec::as_slice))).await? == Answer::Taken)
    }

    fn encode(&self, sender: &Sender, entries: &[&[u8]]) -> Result<(Version, Bytes), Malformed> {
        let is_two = sender.is_version_2 && self.memory.lock().takes_version_2;
        let version = if is_two { Version::Two } else { Version::One };
        let mut writer = Writer::new(sender, version, self.has_plain_names());
        entries.iter().try_for_each(|entry| writer.add(entry))?;
        Ok((version, writer.finish()))
    }

    /// Sends a `body`, and again if that fails.
    pub(super) async fn post(
        &mut self,
        sender: &Sender,
        version: Version,
        body: Bytes,
    ) -> Result<Answer, WriteError> {
        let mut attempts = 1;
        loop {
            match self.post_once(sender, version, body.clone()).await {
                Err(error) if error.is_worth_repeating() && attempts < ATTEMPTS => attempts += 1,
                answer => return answer,
            }
        }
    }

    async fn post_once(
        &mut self,
        sender: &Sender,
        version: Version,
        body: Bytes,
    ) -> Result<Answer, WriteError> {
        let (content_type, number) = match version {
            Version::One => ("application/x-protobuf", "0.1.0"),
            Version::Two => ("application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0"),
        };
        let mut request = Request::post(self.path())
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_ENCODING, "snappy")
            .header("X-Prometheus-Remote-Write-Version", number);
        for (name, tenant) in TENANT_HEADERS.into_iter().zip(&sender.tenant) {
            // The topology has the last word.
            if !tenant.is_empty()
                && !self.upstream.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
            {
                request = request.header(name, &tenant[..]);
            }
        }
        let response = self.exchange(request, body, ANSWER_WITHIN).await?;
        self.memory.lock().ahead_ms = answer::ahead_ms(&response);
        let answer = answer::read(&response, version);
        if let Err(WriteError::Rejected(Rejection { status, retry_after, .. })) = &answer
            && (retry_after.is_some() || matches!(status.as_u16(), 429 | 503))
            && !self.memory.refuses_tenant(hash(&sender.tenant))
        {
            self.memory.slow_down(*retry_after);
        }
        answer
    }

    pub(super) async fn exchange(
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
        self.memory.turn().await;
        // After an error the connection is gone. The rest of its answer must not be taken for that to another request.
        let is_usable =
            |(it, _, at): &mut (HttpConnection, _, Instant)| at.elapsed() < IDLE_MAX && it.is_open();
        let (mut connection, mut path) = match self.connection.take_if(is_usable) {
            Some((connection, path, _)) => (connection, path),
            None => self.open().await?,
        };
        path.progress = self.progress.clone();
        let exchange = connection.exchange(request, ANSWER_BYTES_MAX);
        let response = path.wait_for(limit, exchange).await;
        // With these two, a proxy says that it has got no answer.
        self.has_lost_answer |=
            !matches!(&response, Some(Ok(it)) if !matches!(it.status().as_u16(), 502 | 504));
        let response = response.ok_or(WriteError::Silent)??;
        self.connection = Some((connection, path, Instant::now()));
        Ok(response)
    }

    async fn open(&mut self) -> Result<(HttpConnection, PathWatch), HttpError> {
        self.connection = None;
        let PrometheusUpstream { url, proxy, tls, .. } = &*self.upstream;
        let tls = TlsOnce::new(tls.clone());
        let tls = url.is_tls.then_some(&tls);
        let (connection, path) =
            HttpConnection::open(&url.endpoint, proxy.as_deref(), tls, CONNECT_TIMEOUT).await?;
        self.memory.lock().address = Some(path.address);
        Ok((connection, path))
    }
}
