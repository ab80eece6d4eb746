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
use super::memory::TenantStatus;
use super::success::{Responder, Signature};
use super::waiting::{Sample, hash};
use super::{LinkMemory, SampleFault};
use crate::dial::passcode;
use crate::dial::path::Progress;
use crate::http::{HttpError, Request, Response, header};
use crate::remote_write::{Sender, TENANT_HEADERS, Version, Writer};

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
/// The statuses with which a database rejects a body that it cannot parse.
const INVALID_BODY_STATUSES: &[u16] = &[400, 415, 422];
/// The statuses with which a database or proxy throttles requests.
const THROTTLING_STATUSES: &[u16] = &[429, 503];
/// The statuses that mean that a proxy got no response from its backend.
const GATEWAY_ERROR_STATUSES: &[u16] = &[502, 504];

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
        database: LinkMemory,
        transport: Arc<dyn Exchange>,
    ) -> Result<Self, WriteError> {
        let authorization =
            passcode::authorization(upstream.login.as_deref(), upstream.passcode_file.as_deref()).await?;

        Ok(Self {
            upstream: Arc::new(upstream.clone()),
            authorization,
            memory: database,
            progress: Progress::default(),
            sender: Sender::default(),
            has_lost_answer: false,
            success: None,
            connections: transport,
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
        self.memory.lock().tenants.get(&self.tenant()) == Some(&TenantStatus::Rejected)
    }

    /// Whether characters that only some databases accept in names are replaced with `_`.
    pub(super) fn has_plain_names(&self) -> bool {
        self.memory.lock().needs_plain_names
            || self.upstream.labels.last() == Some(&LabelTemplate::whole_name())
    }

    pub(super) async fn takes_empty_request(&mut self) -> bool {
        matches!(self.write(&[]).await, Ok(Answer::Taken))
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
            let version = self.version();
            let used_plain_names = self.has_plain_names();
            let mut writer = Writer::new(&self.sender, version, used_plain_names);
            for sample in samples {
                writer.add(&sample.entry)?;
            }

            let mut outcome = self.post_verified(version, writer.finish()).await?;
            if outcome.rejection_cause() == Some(Meaning::Note) {
                outcome = self.repeat_bare(samples).await?;
            }

            // Such a rejection has switched the link to plain names.
            let should_retry = !used_plain_names && outcome.rejection_cause() == Some(Meaning::Name);
            if !should_retry {
                return Ok(outcome);
            }
        }
    }

    /// Checks whether an exemplar or metadata error masks an error about `samples`. Resends the last sample of each
    /// series without exemplars or metadata. The database accepts it again if it has stored it.
    async fn repeat_bare(&mut self, samples: &[&Sample]) -> Result<Answer, WriteError> {
        let mut seen_series = HashSet::new();
        let mut writer = Writer::new(&self.sender, self.version(), self.has_plain_names());
        for sample in samples.iter().rev().filter(|sample| sample.is_data_point()) {
            if seen_series.insert(sample.series) {
                writer.add_bare(&sample.entry)?;
            }
        }
        if seen_series.is_empty() {
            return Ok(Answer::Taken);
        }

        // The database may have stored the samples even if this request fails.
        let had_lost_response = self.has_lost_answer;
        self.has_lost_answer = true;
        let outcome = self.post_verified(self.version(), writer.finish()).await?;
        self.has_lost_answer = had_lost_response;

        Ok(outcome)
    }

    /// Checks whether the database stored a request whose response was lost. If it did, it accepts the last sample of
    /// each series again and rejects earlier samples (the witnesses) as out of order. Every batch needs a witness,
    /// because the database may have received some batches earlier.
    pub(super) async fn was_taken(&mut self, request: &[&Sample]) -> Result<bool, WriteError> {
        let mut by_series = BTreeMap::<_, Vec<&Sample>>::new();
        for sample in request.iter().filter(|sample| sample.is_data_point()) {
            by_series.entry(sample.series).or_default().push(sample);
        }

        let mut last_samples = Vec::new();
        for samples in by_series.values_mut() {
            if let Some(sample) = samples.pop() {
                last_samples.push(sample);
            }
        }

        // If no series has earlier samples, the database simply accepts the request again.
        let witnesses = witnesses(by_series.values(), &self.memory.lock().resumed);
        if witnesses.is_empty() {
            return Ok(false);
        }

        for witness in witnesses {
            let outcome = self.write(&[witness]).await?;
            if outcome.rejection_cause() != Some(Meaning::Sample(SampleFault::OutOfOrder)) {
                return Ok(false);
            }
        }

        let outcome = self.write(&last_samples).await?;
        Ok(outcome == Answer::Taken)
    }

    /// Sends `body`, and returns success only if the response came from the database.
    ///
    /// A maintenance page may be gone by the time a probe arrives, so after an unfamiliar success the request is
    /// repeated between probes. The probe count varies so that a round-robin load balancer cannot hide the page from
    /// every probe.
    async fn post_verified(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let mut previous_signature = None;

        for attempt in 0..ATTEMPTS {
            let outcome = self.post(version, body.clone()).await?;
            let Some(signature) = self.success else { return Ok(outcome) };

            let responder = self.memory.lock().successes.responder(signature);
            match responder {
                Responder::Database => return Ok(outcome),
                Responder::MaintenancePage => continue,
                Responder::Plausible | Responder::Unknown => {}
            }

            // The database may have the samples, and would then reject the repeat as out of order.
            self.has_lost_answer = true;
            self.probe(signature.probes() + attempt).await?;

            if responder == Responder::Plausible || previous_signature == Some(signature) {
                self.memory.lock().successes.trust(signature);
                return Ok(outcome);
            }
            previous_signature = Some(signature);
        }

        Err(WriteError::TakesAnything)
    }

    /// Checks with this many probes that the server rejects a body that is not remote write.
    pub(super) async fn probe(&mut self, probe_count: usize) -> Result<(), WriteError> {
        for _ in 0..probe_count {
            let is_accepted = self.takes(NO_REQUEST).await?;
            if is_accepted {
                if let Some(signature) = self.success {
                    self.memory.lock().successes.distrust(signature);
                }
                return Err(WriteError::TakesAnything);
            }
        }

        Ok(())
    }

    /// Whether the server accepts `body`. A rejection for any reason other than content or tenant is an error.
    pub(super) async fn takes(&mut self, body: Bytes) -> Result<bool, WriteError> {
        match self.post(Version::One, body).await {
            Ok(outcome) => Ok(outcome == Answer::Taken),
            Err(error) if error.has_status(INVALID_BODY_STATUSES) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends `body`, with retries.
    pub(super) async fn post(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let mut attempts = 1;
        loop {
            match self.post_once(version, body.clone()).await {
                Err(error) if error.is_worth_repeating() && attempts < ATTEMPTS => {
                    tracing::debug!(attempts, "retrying a failed remote write request");
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    async fn post_once(&mut self, version: Version, body: Bytes) -> Result<Answer, WriteError> {
        let (content_type, version_header) = match version {
            Version::One => ("application/x-protobuf", "0.1.0"),
            Version::Two => ("application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0"),
        };
        let request = self
            .request(&self.upstream.url.path, content_type)
            .header("X-Prometheus-Remote-Write-Version", version_header);
        let response = self.exchange(request, body, ANSWER_WITHIN).await?;

        self.memory.lock().ahead_ms = answer::ahead_ms(&response);
        self.success = if response.status().is_success() { Some(Signature::of(&response)) } else { None };

        let result = answer::read(&response, version);
        self.adapt_to_response(&result, version);
        result
    }

    /// Records what a response shows about the database's capabilities and load.
    fn adapt_to_response(&self, result: &Result<Answer, WriteError>, version: Version) {
        match result {
            Ok(Answer::Refused(rejection)) => {
                if rejection.keeps_good && version == Version::One {
                    self.memory.lock().keeps_good = true;
                }
                if rejection.meaning == Meaning::Name {
                    self.memory.use_plain_names();
                }
            }
            Err(WriteError::Rejected(Rejection { status, retry_after, .. })) => {
                // The backoff applies to the whole link, so a rejected tenant must not trigger it.
                let is_throttled = retry_after.is_some() || THROTTLING_STATUSES.contains(&status.as_u16());
                if is_throttled && !self.is_tenant_refused() {
                    tracing::debug!(status = status.as_u16(), "the database is throttling; slowing down");
                    self.memory.slow_down(*retry_after);
                }
            }
            _ => {}
        }
    }

    /// Sends a remote read request, with retries. Returns the body of a successful response.
    pub(super) async fn read(&mut self, body: Bytes) -> Option<Bytes> {
        for _ in 0..ATTEMPTS {
            let request = self
                .request(&self.endpoint(READ)?, "application/x-protobuf")
                .header("X-Prometheus-Remote-Read-Version", "0.1.0");

            let should_retry = match self.exchange(request, body.clone(), READ_WITHIN).await {
                Ok(response) if response.status().is_success() => return Some(response.into_body()),
                Ok(response) => response.status().is_server_error(),
                Err(error) => matches!(error, WriteError::Http(_)),
            };
            if !should_retry {
                break;
            }
        }

        None
    }

    /// The path of another Prometheus endpoint under the same prefix. `None` if the write path is not that of Prometheus.
    pub(super) fn endpoint(&self, path: &str) -> Option<String> {
        let write_path = self.upstream.url.path.split('?').next()?;
        let prefix = write_path.strip_suffix(WRITE)?;
        Some(format!("{prefix}{path}"))
    }

    /// Starts a POST request for the sender's tenant.
    fn request(&self, path: &str, content_type: &str) -> Builder {
        let mut request = Request::post(path)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_ENCODING, "snappy");

        for (name, tenant) in TENANT_HEADERS.into_iter().zip(&self.sender.tenant) {
            if tenant.is_empty() {
                continue;
            }

            // Headers in the topology take precedence.
            let is_configured =
                self.upstream.headers.iter().any(|(header, _)| header.eq_ignore_ascii_case(name));
            if !is_configured {
                request = request.header(name, &tenant[..]);
            }
        }

        request
    }

    /// Sends one HTTP request with the link's headers, and records whether its response was lost.
    pub(super) async fn exchange(
        &mut self,
        mut request: Builder,
        body: Bytes,
        base_timeout: Duration,
    ) -> Result<Response<Bytes>, WriteError> {
        request = request.header(header::USER_AGENT, concat!("packetboat/", env!("CARGO_PKG_VERSION")));
        for (name, value) in &self.upstream.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }

        let transfer_time = Duration::from_secs(body.len() as u64 / SLOWEST_BYTES_PER_SECOND);
        let timeout = base_timeout + transfer_time;
        let request = request.body(body)?;

        self.memory.turn().await;
        let result = self.connections.exchange(request, timeout, self.progress.clone()).await;

        let is_response_lost = match &result {
            Ok(response) => GATEWAY_ERROR_STATUSES.contains(&response.status().as_u16()),
            Err(WriteError::Silent | WriteError::Http(HttpError::Broken(_) | HttpError::Body(_))) => true,
            Err(_) => false,
        };
        if is_response_lost {
            self.has_lost_answer = true;
        }

        result
    }
}

/// Chooses witnesses from the samples of each series, in the order in which to send them.
///
/// The database stores the first witness that it does not have, and would then reject the earlier samples of that series
/// for ever. The oldest samples therefore go first. Unless a series is in `resumed_series`, the database may have only
/// the first batches of the request, so its witnesses advance one batch at a time. Returns none if too many series are
/// needed.
fn witnesses<'a>(
    series: impl Iterator<Item = &'a Vec<&'a Sample>>,
    resumed_series: &foldhash::HashSet<u64>,
) -> Vec<&'a Sample> {
    let mut oldest_samples = Vec::new();
    let mut per_batch_samples = Vec::new();
    let mut newest_samples = Vec::new();
    let mut covered_batches = HashSet::new();

    for samples in series.filter(|samples| !samples.is_empty()) {
        let mut new_batch_samples = Vec::new();
        for &sample in samples {
            if covered_batches.insert(sample.batch) {
                new_batch_samples.push(sample);
            }
        }

        if oldest_samples.len() < WITNESSES_MIN || !new_batch_samples.is_empty() {
            oldest_samples.push(samples[0]);
            newest_samples.push(samples[samples.len() - 1]);
        }
        if !resumed_series.contains(&samples[0].series) {
            per_batch_samples.extend(new_batch_samples);
        }
    }

    if oldest_samples.len() > WITNESSES_MAX {
        return Vec::new();
    }
    per_batch_samples.sort_by_key(|sample| sample.order());

    // A sample may be in several of the lists.
    let mut seen_ids = HashSet::new();
    let mut witnesses = Vec::new();
    for sample in oldest_samples.into_iter().chain(per_batch_samples).chain(newest_samples) {
        if seen_ids.insert(sample.id) {
            witnesses.push(sample);
        }
    }
    witnesses
}
