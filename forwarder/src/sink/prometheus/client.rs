//! Sends Prometheus remote write requests.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_compression::tokio::bufread::GzipDecoder;
use bytes::Bytes;
use hyper::http::request::Builder;
use tokio::io::AsyncReadExt as _;
use topology::model::{LabelExtractionTemplate, PrometheusUpstream};

use super::connections::{HttpTransport, MAX_RESPONSE_BYTES};
use super::database_state::TenantWriteStatus;
use super::error::{REQUEST_TIMEOUT, RemoteWriteError, RemoteWriteStatusError};
use super::rejection_cause::RemoteWriteRejectionCause;
use super::response::{self, RemoteWriteOutcome};
use super::scheduler::{OutgoingSample, fixed_seed_hash};
use super::success::{SuccessResponderGuess, SuccessResponseFingerprint};
use super::{SampleRejectionReason, SharedRemoteDatabaseState};
use crate::connect::passcode;
use crate::connect::path::SendProgressCallback;
use crate::http::{HttpError, Request, Response, header};
use crate::remote_write::{RemoteWriteEncoder, RemoteWriteSenderInfo, RemoteWriteVersion, TENANT_HEADERS};

/// The Prometheus endpoints for remote write and remote read.
const REMOTE_WRITE_PATH: &str = "/api/v1/write";
const REMOTE_READ_PATH: &str = "/api/v1/read";
const REMOTE_READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the status endpoints, which not every database has.
const STATUS_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// An invalid snappy body. A database rejects it after checking the login.
pub(super) const INVALID_REQUEST_BODY: Bytes = Bytes::from_static(b"\xff\xff\xff\xff\xff\xff");
/// The request timeout grows by one second per this many bytes, because a tunnel or proxy buffers the body and hides a
/// slow path.
const MIN_BYTES_PER_SECOND: u64 = 1000;
/// Maximum attempts per request. A load balancer may route a retry to a healthy backend.
const MAX_ATTEMPTS: usize = 3;
/// The minimum and maximum number of series to check when verifying that the database stored a request whose response
/// was lost.
const MIN_WITNESS_SERIES: usize = 8;
const MAX_WITNESS_SERIES: usize = 256;
/// The statuses with which a database rejects a body that it cannot parse.
const INVALID_BODY_STATUSES: &[u16] = &[400, 415, 422];
/// The statuses with which a database or proxy throttles requests.
const THROTTLING_STATUSES: &[u16] = &[429, 503];
/// The statuses that mean that a proxy got no response from its backend.
const GATEWAY_ERROR_STATUSES: &[u16] = &[502, 504];

/// A database client for one sender.
#[derive(Clone)]
pub(super) struct RemoteWriteClient {
    pub(super) upstream: Arc<PrometheusUpstream>,
    authorization: Option<String>,
    pub(super) database: SharedRemoteDatabaseState,
    pub(super) progress: SendProgressCallback,
    pub(super) sender: RemoteWriteSenderInfo,
    /// Whether the database may have received a request whose response was lost. The caller clears this flag.
    pub(super) has_lost_response: bool,
    /// The signature of the last response to a POST, if it had a 2xx status.
    last_success: Option<SuccessResponseFingerprint>,
    transport: Arc<dyn HttpTransport>,
}

impl RemoteWriteClient {
    /// Reads the passcode. The connection is opened by the first request.
    pub(super) async fn new(
        upstream: &PrometheusUpstream,
        database: SharedRemoteDatabaseState,
        transport: Arc<dyn HttpTransport>,
    ) -> Result<Self, RemoteWriteError> {
        let authorization =
            passcode::load_authorization_header(upstream.login.as_deref(), upstream.passcode_file.as_deref())
                .await?;

        Ok(Self {
            upstream: Arc::new(upstream.clone()),
            authorization,
            database,
            progress: SendProgressCallback::default(),
            sender: RemoteWriteSenderInfo::default(),
            has_lost_response: false,
            last_success: None,
            transport,
        })
    }

    /// A client that writes the requests of `sender`.
    pub(super) fn for_sender(&self, sender: &RemoteWriteSenderInfo) -> Self {
        Self { sender: sender.clone(), ..self.clone() }
    }

    pub(super) fn tenant_hash(&self) -> u64 {
        fixed_seed_hash(&self.sender.tenant)
    }

    pub(super) fn is_tenant_rejected(&self) -> bool {
        self.database.lock().tenants.get(&self.tenant_hash()) == Some(&TenantWriteStatus::Rejected)
    }

    /// Whether characters that only some databases accept in names are replaced with `_`.
    pub(super) fn has_plain_names(&self) -> bool {
        self.database.lock().needs_plain_names
            || self.upstream.labels.last() == Some(&LabelExtractionTemplate::whole_name())
    }

    pub(super) async fn try_empty_request(&mut self) -> bool {
        matches!(self.write_samples(&[]).await, Ok(RemoteWriteOutcome::Accepted))
    }

    fn protocol_version(&self) -> RemoteWriteVersion {
        if self.sender.is_version_2 && self.database.lock().supports_version_2 {
            RemoteWriteVersion::V2
        } else {
            RemoteWriteVersion::V1
        }
    }

    /// Whether the database stores the valid samples of a rejected request (a partial write). Always true for version
    /// 2.
    pub(super) fn has_partial_writes(&self) -> bool {
        self.protocol_version() == RemoteWriteVersion::V2 || self.database.lock().has_partial_writes
    }

    /// Sends `samples` as one request, and retries if the response shows that the database needs plain names.
    pub(super) async fn write_samples(
        &mut self,
        samples: &[&OutgoingSample],
    ) -> Result<RemoteWriteOutcome, RemoteWriteError> {
        loop {
            let version = self.protocol_version();
            let used_plain_names = self.has_plain_names();
            let mut writer = RemoteWriteEncoder::new(&self.sender, version, used_plain_names);
            writer.reserve(samples.iter().map(|sample| sample.entry.len()).sum());
            for sample in samples {
                writer.add_entry(&sample.entry)?;
            }

            let mut outcome = self.post_and_verify_responder(version, writer.finish()).await?;
            if outcome.rejection_cause() == Some(RemoteWriteRejectionCause::ExemplarOrMetadata) {
                outcome = self.probe_for_masked_sample_error(samples).await?;
            }

            // On an `InvalidName` rejection, `adapt_to_response` switches the link to plain names. The next iteration
            // encodes the samples with those names, so there is at most one retry.
            let should_retry = !used_plain_names
                && outcome.rejection_cause() == Some(RemoteWriteRejectionCause::InvalidName);
            if !should_retry {
                return Ok(outcome);
            }
        }
    }

    /// Checks whether an exemplar or metadata error masks an error about `samples`. Resends the last sample of each
    /// series without exemplars or metadata. The database accepts it again if it has stored it.
    async fn probe_for_masked_sample_error(
        &mut self,
        samples: &[&OutgoingSample],
    ) -> Result<RemoteWriteOutcome, RemoteWriteError> {
        let mut seen_series = HashSet::new();
        let mut writer =
            RemoteWriteEncoder::new(&self.sender, self.protocol_version(), self.has_plain_names());
        for sample in samples.iter().rev().filter(|sample| sample.is_data_point()) {
            if seen_series.insert(sample.series_hash) {
                writer.add_sample_only(&sample.entry)?;
            }
        }
        if seen_series.is_empty() {
            return Ok(RemoteWriteOutcome::Accepted);
        }

        // The first request may have stored the samples. If this check fails, `?` returns with the flag still set, so
        // that the caller treats them as possibly stored.
        let had_lost_response = self.has_lost_response;
        self.has_lost_response = true;
        let outcome = self
            .post_and_verify_responder(self.protocol_version(), writer.finish())
            .await?;
        self.has_lost_response = had_lost_response;

        Ok(outcome)
    }

    /// Checks whether the database stored a request whose response was lost. If it did, it accepts the last sample of
    /// each series again and rejects earlier samples (the witnesses) as out of order. Every batch needs a witness,
    /// because the database may have received some batches earlier.
    ///
    /// For example, a request had samples of one series at 10, 20 and 30 s. If it was stored, the database rejects
    /// those at 10 and 20 s and accepts the one at 30 s. If it was not, the database stores the sample at 10 s, and the
    /// check ends there. The probes are therefore real writes.
    ///
    /// The result is an inference. If [`MIN_WITNESS_SERIES`] or more series of the request were out of order anyway,
    /// their samples may wrongly count as delivered. An out-of-order window or a readable database avoids that.
    pub(super) async fn probe_whether_stored(
        &mut self,
        request: &[&OutgoingSample],
    ) -> Result<bool, RemoteWriteError> {
        let mut by_series = BTreeMap::<_, Vec<&OutgoingSample>>::new();
        for sample in request.iter().filter(|sample| sample.is_data_point()) {
            by_series.entry(sample.series_hash).or_default().push(sample);
        }

        let mut last_samples = Vec::new();
        for samples in by_series.values_mut() {
            if let Some(sample) = samples.pop() {
                last_samples.push(sample);
            }
        }

        // If no series has earlier samples, the database simply accepts the request again.
        let witnesses = choose_witnesses_to_resend(by_series.values(), &self.database.lock().resumed_series);
        if witnesses.is_empty() {
            return Ok(false);
        }

        for witness in witnesses {
            let outcome = self.write_samples(&[witness]).await?;
            if outcome.rejection_cause()
                != Some(RemoteWriteRejectionCause::Sample(SampleRejectionReason::OutOfOrder))
            {
                return Ok(false);
            }
        }

        let outcome = self.write_samples(&last_samples).await?;
        Ok(outcome == RemoteWriteOutcome::Accepted)
    }

    /// Sends `body`, and returns success only if the response came from the database.
    ///
    /// A maintenance page may be gone by the time a probe arrives, so after an unfamiliar success the request is
    /// repeated between probes. The probe count varies so that a round-robin load balancer cannot hide the page from
    /// every probe.
    async fn post_and_verify_responder(
        &mut self,
        version: RemoteWriteVersion,
        body: Bytes,
    ) -> Result<RemoteWriteOutcome, RemoteWriteError> {
        let mut previous_signature = None;

        for attempt in 0..MAX_ATTEMPTS {
            let outcome = self.post_with_retries(version, body.clone()).await?;
            let Some(signature) = self.last_success else {
                return Ok(outcome);
            };

            let responder = self.database.lock().signatures.responder(signature);
            match responder {
                SuccessResponderGuess::Database => return Ok(outcome),
                SuccessResponderGuess::MaintenancePage => continue,
                SuccessResponderGuess::ProbablyDatabase | SuccessResponderGuess::Unknown => {}
            }

            // The database may have the samples, and would then reject the repeat as out of order.
            self.has_lost_response = true;
            self.probe_and_distrust_if_accepted(signature.required_probes() + attempt)
                .await?;

            if responder == SuccessResponderGuess::ProbablyDatabase || previous_signature == Some(signature) {
                self.database.lock().signatures.trust(signature);
                return Ok(outcome);
            }
            previous_signature = Some(signature);
        }

        Err(RemoteWriteError::AcceptsInvalidData)
    }

    /// Checks with this many probes that the server rejects a body that is not remote write.
    pub(super) async fn probe_and_distrust_if_accepted(
        &mut self,
        probe_count: usize,
    ) -> Result<(), RemoteWriteError> {
        for _ in 0..probe_count {
            let is_accepted = self.probe_whether_accepted(INVALID_REQUEST_BODY).await?;
            if is_accepted {
                if let Some(signature) = self.last_success {
                    self.database.lock().signatures.distrust(signature);
                }
                return Err(RemoteWriteError::AcceptsInvalidData);
            }
        }

        Ok(())
    }

    /// Whether the server accepts `body`. A rejection for any reason other than content or tenant is an error.
    pub(super) async fn probe_whether_accepted(&mut self, body: Bytes) -> Result<bool, RemoteWriteError> {
        match self.post_with_retries(RemoteWriteVersion::V1, body).await {
            Ok(outcome) => Ok(outcome == RemoteWriteOutcome::Accepted),
            Err(error) if error.has_status(INVALID_BODY_STATUSES) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Sends `body`, with retries.
    pub(super) async fn post_with_retries(
        &mut self,
        version: RemoteWriteVersion,
        body: Bytes,
    ) -> Result<RemoteWriteOutcome, RemoteWriteError> {
        let mut attempts = 1;
        loop {
            match self.post_once(version, body.clone()).await {
                Err(error) if error.is_immediately_retryable() && attempts < MAX_ATTEMPTS => {
                    tracing::debug!(attempts, "retrying a failed remote write request");
                    attempts += 1;
                }
                result => return result,
            }
        }
    }

    async fn post_once(
        &mut self,
        version: RemoteWriteVersion,
        body: Bytes,
    ) -> Result<RemoteWriteOutcome, RemoteWriteError> {
        let (content_type, version_header) = match version {
            RemoteWriteVersion::V1 => ("application/x-protobuf", "0.1.0"),
            RemoteWriteVersion::V2 => {
                ("application/x-protobuf;proto=io.prometheus.write.v2.Request", "2.0.0")
            }
        };
        let request = self
            .build_post_request(&self.upstream.url.path, content_type)
            .header("X-Prometheus-Remote-Write-Version", version_header);
        let response = self.send_request(request, body, REQUEST_TIMEOUT).await?;

        self.database.lock().clock_skew_ms = response::clock_skew_ms(&response);
        self.last_success = if response.status().is_success() {
            Some(SuccessResponseFingerprint::from_response(&response))
        } else {
            None
        };

        let result = response::parse_write_response(&response, version);
        self.adapt_to_response(&result, version);
        result
    }

    /// Records what a response shows about the database's capabilities and load.
    fn adapt_to_response(
        &self,
        result: &Result<RemoteWriteOutcome, RemoteWriteError>,
        version: RemoteWriteVersion,
    ) {
        match result {
            Ok(RemoteWriteOutcome::Rejected(rejection)) => {
                if rejection.is_partial_write && version == RemoteWriteVersion::V1 {
                    self.database.lock().has_partial_writes = true;
                }
                if rejection.cause == RemoteWriteRejectionCause::InvalidName {
                    self.database.switch_to_plain_names();
                }
            }
            Err(RemoteWriteError::Rejected(RemoteWriteStatusError { status, retry_after, .. })) => {
                // The backoff applies to the whole link, so a rejected tenant must not trigger it.
                let is_throttled = retry_after.is_some() || THROTTLING_STATUSES.contains(&status.as_u16());
                if is_throttled && !self.is_tenant_rejected() {
                    tracing::debug!(status = status.as_u16(), "the database is throttling; slowing down");
                    self.database.on_throttled(*retry_after);
                }
            }
            _ => {}
        }
    }

    /// Sends a remote read request, with retries. Returns the body of a successful response.
    pub(super) async fn remote_read(&mut self, body: Bytes) -> Option<Bytes> {
        for _ in 0..MAX_ATTEMPTS {
            let request = self
                .build_post_request(&self.api_path(REMOTE_READ_PATH)?, "application/x-protobuf")
                .header("X-Prometheus-Remote-Read-Version", "0.1.0");

            let should_retry = match self.send_request(request, body.clone(), REMOTE_READ_TIMEOUT).await {
                Ok(response) if response.status().is_success() => return Some(response.into_body()),
                Ok(response) => response.status().is_server_error(),
                Err(error) => matches!(error, RemoteWriteError::Http(_)),
            };
            if !should_retry {
                break;
            }
        }

        None
    }

    /// Fetches the page at `path`, compressed if the server can do that.
    pub(super) async fn get_status_page(&mut self, path: &str) -> Result<Response<Bytes>, RemoteWriteError> {
        let request = Request::get(path).header(header::ACCEPT_ENCODING, "gzip");
        let response = self
            .send_request(request, Bytes::new(), STATUS_REQUEST_TIMEOUT)
            .await?;
        if response
            .headers()
            .get(header::CONTENT_ENCODING)
            .is_none_or(|encoding| encoding != "gzip")
        {
            return Ok(response);
        }

        let mut page = Vec::new();
        let mut decoder = GzipDecoder::new(&response.body()[..]).take(MAX_RESPONSE_BYTES as u64);
        decoder
            .read_to_end(&mut page)
            .await
            .map_err(|error| HttpError::Body(error.to_string()))?;
        Ok(response.map(|_| page.into()))
    }

    /// The path of another Prometheus endpoint under the same prefix. `None` if the write path is not that of
    /// Prometheus.
    pub(super) fn api_path(&self, path: &str) -> Option<String> {
        let write_path = self.upstream.url.path.split('?').next()?;
        let prefix = write_path.strip_suffix(REMOTE_WRITE_PATH)?;
        Some(format!("{prefix}{path}"))
    }

    /// Starts a POST request for the sender's tenant.
    fn build_post_request(&self, path: &str, content_type: &str) -> Builder {
        let mut request = Request::post(path)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_ENCODING, "snappy");

        for (name, tenant) in TENANT_HEADERS.into_iter().zip(&self.sender.tenant) {
            if tenant.is_empty() {
                continue;
            }

            // Headers in the topology take precedence.
            let is_configured = self
                .upstream
                .headers
                .iter()
                .any(|(header, _)| header.eq_ignore_ascii_case(name));
            if !is_configured {
                request = request.header(name, &tenant[..]);
            }
        }

        request
    }

    /// Sends one HTTP request with the link's headers, and records whether its response was lost.
    pub(super) async fn send_request(
        &mut self,
        mut request: Builder,
        body: Bytes,
        base_timeout: Duration,
    ) -> Result<Response<Bytes>, RemoteWriteError> {
        request = request.header(header::USER_AGENT, concat!("packetboat/", env!("CARGO_PKG_VERSION")));
        for (name, value) in &self.upstream.headers {
            request = request.header(name, value);
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }

        let transfer_time = Duration::from_secs(body.len() as u64 / MIN_BYTES_PER_SECOND);
        let timeout = base_timeout + transfer_time;
        let request = request.body(body)?;

        self.database.acquire_send_slot().await;
        let result = self
            .transport
            .send_request(request, timeout, self.progress.clone())
            .await;

        let is_response_lost = match &result {
            Ok(response) => GATEWAY_ERROR_STATUSES.contains(&response.status().as_u16()),
            Err(
                RemoteWriteError::Timeout
                | RemoteWriteError::Http(HttpError::ConnectionLost(_) | HttpError::Body(_)),
            ) => true,
            Err(_) => false,
        };
        if is_response_lost {
            self.has_lost_response = true;
        }

        result
    }
}

/// Chooses witnesses from the samples of each series, in the order in which to send them.
///
/// The database stores the first witness that it does not have, and would then reject the earlier samples of that
/// series for ever. The oldest samples therefore go first. Unless a series is in `resumed_series`, the database may
/// have only the first batches of the request, so its witnesses advance one batch at a time. Returns none if too many
/// series are needed.
fn choose_witnesses_to_resend<'a>(
    series: impl Iterator<Item = &'a Vec<&'a OutgoingSample>>,
    resumed_series: &foldhash::HashSet<u64>,
) -> Vec<&'a OutgoingSample> {
    let mut oldest_samples = Vec::new();
    let mut per_batch_samples = Vec::new();
    let mut newest_samples = Vec::new();
    let mut covered_batches = HashSet::new();

    for samples in series.filter(|samples| !samples.is_empty()) {
        let mut new_batch_samples = Vec::new();
        for &sample in samples {
            if covered_batches.insert(sample.batch_part) {
                new_batch_samples.push(sample);
            }
        }

        if oldest_samples.len() < MIN_WITNESS_SERIES || !new_batch_samples.is_empty() {
            oldest_samples.push(samples[0]);
            newest_samples.push(samples[samples.len() - 1]);
        }
        if !resumed_series.contains(&samples[0].series_hash) {
            per_batch_samples.extend(new_batch_samples);
        }
    }

    if oldest_samples.len() > MAX_WITNESS_SERIES {
        return Vec::new();
    }
    per_batch_samples.sort_by_key(|sample| sample.sort_key());

    // A sample may be in several of the lists.
    let mut seen_ids = HashSet::new();
    let mut witnesses = Vec::new();
    for sample in oldest_samples
        .into_iter()
        .chain(per_batch_samples)
        .chain(newest_samples)
    {
        if seen_ids.insert(sample.id) {
            witnesses.push(sample);
        }
    }
    witnesses
}
