//! Sends Prometheus remote write requests.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::http::request::Builder;
use topology::model::{LabelTemplate, PrometheusUpstream};

use super::answer::{self, Answer};
use super::connections::Exchange;
use super::error::{ANSWER_WITHIN, Rejection, WriteError};
use super::meaning::Meaning;
use super::success::{Responder, Signature};
use super::waiting::{Sample, hash};
use super::{LinkMemory, SampleFault};
use crate::dial::passcode;
use crate::dial::path::Progress;
use crate::http::{HttpError, Request, Response, header};
use crate::remote_write::{Kind, Sender, TENANT_HEADERS, Version, Writer};

/// The Prometheus endpoints for remote write and remote read.
const WRITE: &str = "/api/v1/write";
const READ: &str = "/api/v1/read";
const READ_WITHIN: Duration = Duration::from_secs(10);
/// An invalid snappy body. A database rejects it after checking the login.
pub(super) const NO_REQUEST: Bytes = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff");
/// The request timeout grows by one second per this many bytes, because a tunnel or proxy buffers the body and hides a
/// slow path.
const SLOWEST_BYTES_PER_SECOND: u64 = 1000;
/// Maximum attempts per request. A load balancer may route a retry to a healthy backend.
const ATTEMPTS: usize = 3;
/// The minimum and maximum number of series to check when verifying that the database stored a request whose response
/// was lost.
const WITNESSES_MIN: usize = 8;
const WITNESSES_MAX: usize = 256;

/// A database client for one sender.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) upstream: Arc<PrometheusUpstream>,
    authorization: Option<String>,
    pub(super) memory: LinkMemory,
    pub(super) progress: Progress,
    pub(super) sender: Sender,
    /// Whether the database may have received a request whose response was lost. The caller clears this flag.
    pub(super) has_lost_answer: bool,
    /// The signature of the last response to a POST, if it had a 2xx status.
    success: Option<Signature>,
    connections: Arc<dyn Exchange>,
}

impl Client {
    /// Reads the passcode. The connection is opened by the first request.
    pub(super) async fn new(
        upstream: &PrometheusUpstream,
        memory: LinkMemory,
        connections: Arc<dyn Exchange>,
    ) -> Result<Self, WriteError> {
        let authorization =
            passcode::authorization(upstream.login.as_deref(), upstream.passcode_file.as_deref()).await?;
        Ok(Self {
            upstream: Arc::new(upstream.clone()),
            authorization,
            memory,
            progress: Progress::default(),
            sender: Sender::default(),
            has_lost_answer: false,
            success: None,
            connections,
        })
    }

    /// A client that writes the requests of `sender`.
    pub(super) fn of(&self, sender: &Sender) -> Self {
        Self { sender: sender.clone(), ..self.clone() }
    }

    pub(super) fn tenant(&self) -> u64 {
        hash(&self.sender.tenant)
    }

    pub(super) fn is_tenant_refused(&self) -> bool {
        self.memory.lock().tenants.get(&self.tenant()) == Some(&None)
    }

    /// Whether characters that only some databases accept in names are replaced with `_`.
    pub(super) fn has_plain_names(&self) -> bool {
        self.memory.lock().needs_plain_names
            || self.upstream.labels.last() == Some(&LabelTemplate::whole_name())
    }

    pub(super) async fn takes_empty_request(&mut self) -> bool {
        self.write(&[]).await.is_ok_and(|answer| answer == Answer::Taken)
    }

    fn version(&self) -> Version {
        if self.sender.is_version_2 && self.memory.lock().takes_version_2 {
            Version::Two
        } else {
            Version::One
        }
    }

    /// Whether the database stores the valid samples of a rejected request (a partial write). Always true for version
    /// 2.
    pub(super) fn keeps_good(&self) -> bool {
        self.version() == Version::Two || self.memory.lock().keeps_good
    }

    /// Sends `samples` as one request, and retries if the response shows that the database needs plain names.
    pub(super) async fn write(&mut self, samples: &[&Sample]) -> Result<Answer, WriteError> {
        loop {
            let (version, had_plain_names) = (self.version(), self.has_plain_names());
            let mut writer = Writer::new(&self.sender, version, had_plain_names);
            samples.iter().try_for_each(|it| writer.add(&it.entry))?;
            let mut answer = self.post_verified(version, writer.finish()).await?;
            if matches!(&answer, Answer::Refused(it) if it.meaning == Meaning::Note) {
                answer = self.repeat_bare(samples).await?;
            }
            if had_plain_names || !matches!(&answer, Answer::Refused(it) if it.meaning == Meaning::Name) {
                return Ok(answer);
            }
        }
    }

    /// Checks whether an exemplar or metadata error masks an error about `samples`. Resends the last sample of each
    /// series without exemplars or metadata. The database accepts it again if it has stored it.
    async fn repeat_bare(&mut self, samples: &[&Sample]) -> Result<Answer, WriteError> {
        let mut series = HashSet::new();
        let mut writer = Writer::new(&self.sender, self.version(), self.has_plain_names());
        for sample in samples.iter().rev().filter(|it| it.kind != Kind::Note && series.insert(it.series)) {
            writer.add_bare(&sample.entry)?;
        }
        if series.is_empty() {
            return Ok(Answer::Taken);
        }
        // The database may have stored the samples even if this request fails.
        let had_lost_answer = std::mem::replace(&mut self.has_lost_answer, true);
        let answer = self.post_verified(self.version(), writer.finish()).await?;
        self.has_lost_answer = had_lost_answer;
        Ok(answer)
    }

    /// Checks whether the database stored a request whose response was lost. If it did, it accepts the last sample of
    /// each series again and rejects earlier samples (the witnesses) as out of order. Every batch needs a witness,
    /// because the database may have received some batches earlier.
    pub(super) async fn was_taken(&mut self, request: &[&Sample]) -> Result<bool, WriteError> {
        let mut by_series = BTreeMap::<_, Vec<&Sample>>::new();
        for sample in request.iter().filter(|it| it.kind != Kind::Note) {
            by_series.entry(sample.series).or_default().push(sample);
        }
        let last = Vec::from_iter(by_series.values_mut().filter_map(Vec::pop));
        let witnesses = witnesses(by_series.values(), &self.memory.lock().resumed);
        // If no series has earlier samples, the database simply accepts the request again.
        if witnesses.is_empty() {
            return Ok(false);
        }
        for witness in witnesses {
            let answer = self.write(&[witness]).await?;
            if !matches!(answer, Answer::Refused(it) if it.meaning.fault() == SampleFault::OutOfOrder) {
                return Ok(false);
            }
        }
        Ok(self.write(&last).await? == Answer::Taken)
    }

    /// Sends `body`, and returns success only if the response came from the database.
    ///
    /// A maintenance page may be gone by the time a probe arrives, so after an unfamiliar success the request is
    /// repeated between probes. The probe count varies so that a round-robin load balancer cannot hide the page from
    /// every probe.
    async fn post_verified(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let mut unfamiliar = None;
        for attempt in 0..ATTEMPTS {
            let answer = self.post(version, body.clone()).await?;
            let Some(signature) = self.success else { return Ok(answer) };
            let responder = self.memory.lock().successes.responder(signature);
            if responder == Responder::Database {
                return Ok(answer);
            }
            if responder == Responder::MaintenancePage {
                continue;
            }
            // The database may have the samples, and would then reject the repeat as out of order.
            self.has_lost_answer = true;
            self.probe(signature.probes() + attempt).await?;
            if responder == Responder::Plausible || unfamiliar.replace(signature) == Some(signature) {
                self.memory.lock().successes.trust(signature);
                return Ok(answer);
            }
        }
        Err(WriteError::TakesAnything)
    }

    /// Checks this many `times` that the server rejects a body that is not remote write.
    pub(super) async fn probe(&mut self, times: usize) -> Result<(), WriteError> {
        for _ in 0..times {
            if self.takes(NO_REQUEST).await? {
                self.success.into_iter().for_each(|it| self.memory.lock().successes.distrust(it));
                return Err(WriteError::TakesAnything);
            }
        }
        Ok(())
    }

    /// Whether the server accepts `body`. A rejection for any reason other than content or tenant is an error.
    pub(super) async fn takes(&mut self, body: Bytes) -> Result<bool, WriteError> {
        match self.post(Version::One, body).await {
            Err(error) if error.has_status(&[400, 415, 422]) => Ok(false),
            answer => Ok(answer? == Answer::Taken),
        }
    }

    /// Sends `body`, with retries.
    pub(super) async fn post(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let mut attempts = 1;
        loop {
            match self.post_once(version, body.clone()).await {
                Err(error) if error.is_worth_repeating() && attempts < ATTEMPTS => attempts += 1,
                answer => return answer,
            }
        }
    }

    async fn post_once(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let (content_type, number) = match version {
            Version::One => ("application/x-protobuf", "0.1.0"),
            Version::Two => ("application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0"),
        };
        let request = self
            .request(&self.upstream.url.path, content_type)
            .header("X-Prometheus-Remote-Write-Version", number);
        let response = self.exchange(request, body, ANSWER_WITHIN).await?;
        self.memory.lock().ahead_ms = answer::ahead_ms(&response);
        self.success = response.status().is_success().then(|| Signature::of(&response));
        let answer = answer::read(&response, version);
        match &answer {
            Ok(Answer::Refused(refusal)) => {
                self.memory.lock().keeps_good |= refusal.keeps_good && version == Version::One;
                if refusal.meaning == Meaning::Name {
                    self.memory.use_plain_names();
                }
            }
            Err(WriteError::Rejected(Rejection { status, retry_after, .. }))
                if (retry_after.is_some() || matches!(status.as_u16(), 429 | 503))
                    && !self.is_tenant_refused() =>
            {
                self.memory.slow_down(*retry_after);
            }
            _ => {}
        }
        answer
    }

    /// Sends a remote read request, with retries. Returns the body of a successful response.
    pub(super) async fn read(&mut self, body: Bytes) -> Option<Bytes> {
        for _ in 0..ATTEMPTS {
            let request = self
                .request(&self.endpoint(READ)?, "application/x-protobuf")
                .header("X-Prometheus-Remote-Read-Version", "0.1.0");
            match self.exchange(request, body.clone(), READ_WITHIN).await {
                Ok(response) if response.status().is_success() => return Some(response.into_body()),
                Ok(response) if response.status().is_server_error() => {}
                Err(WriteError::Http(_)) => {}
                _ => break,
            }
        }
        None
    }

    /// The path of another Prometheus endpoint under the same prefix. `None` if the write path is not that of Prometheus.
    pub(super) fn endpoint(&self, path: &str) -> Option<String> {
        Some(format!("{}{path}", self.upstream.url.path.split('?').next()?.strip_suffix(WRITE)?))
    }

    /// Starts a POST request for the sender's tenant.
    fn request(&self, path: &str, content_type: &str) -> Builder {
        let mut request = Request::post(path)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_ENCODING, "snappy");
        for (name, tenant) in TENANT_HEADERS.into_iter().zip(&self.sender.tenant) {
            // Headers in the topology take precedence.
            if !tenant.is_empty()
                && !self.upstream.headers.iter().any(|(own, _)| own.eq_ignore_ascii_case(name))
            {
                request = request.header(name, &tenant[..]);
            }
        }
        request
    }

    pub(super) async fn exchange(
        &mut self,
        mut request: Builder,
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
        let response = self.connections.exchange(request, limit, self.progress.clone()).await;
        self.has_lost_answer |= match &response {
            // These statuses mean that a proxy got no response from its backend.
            Ok(response) => matches!(response.status().as_u16(), 502 | 504),
            Err(error) => matches!(
                error,
                WriteError::Silent | WriteError::Http(HttpError::Broken(_) | HttpError::Body(_))
            ),
        };
        response
    }
}

/// Chooses witnesses from the samples of each series, in the order in which to send them.
///
/// The database stores the first witness that it does not have, and would then reject the earlier samples of that series
/// for ever. The oldest samples therefore go first. Unless a series has `resumed`, the database may have only
/// the first batches of the request, so its witnesses advance one batch at a time. Returns none if too many series are
/// needed.
fn witnesses<'a>(
    series: impl Iterator<Item = &'a Vec<&'a Sample>>,
    resumed: &foldhash::HashSet<u64>,
) -> Vec<&'a Sample> {
    let (mut oldest, mut steps, mut newest) = (Vec::new(), Vec::new(), Vec::new());
    let mut batches = HashSet::new();
    for samples in series.filter(|samples| !samples.is_empty()) {
        let of_new_batches = Vec::from_iter(samples.iter().copied().filter(|it| batches.insert(it.batch)));
        if oldest.len() < WITNESSES_MIN || !of_new_batches.is_empty() {
            oldest.push(samples[0]);
            newest.push(samples[samples.len() - 1]);
        }
        if !resumed.contains(&samples[0].series) {
            steps.extend(of_new_batches);
        }
    }
    if oldest.len() > WITNESSES_MAX {
        return Vec::new();
    }
    steps.sort_by_key(|it| it.order());
    let mut chosen = HashSet::new();
    oldest.into_iter().chain(steps).chain(newest).filter(|it| chosen.insert(it.id)).collect()
}
