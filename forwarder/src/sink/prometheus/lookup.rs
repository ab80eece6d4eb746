//! Reads rejected samples back from Prometheus.
//!
//! Prometheus rejects a sample that it already has in the same way as one that is late, and does not say which samples
//! of a request it means. Its remote read endpoint answers both questions. A link can therefore repeat a request after
//! a crash, a lost response or a redelivery, without guessing whether it was stored.

use std::time::Duration;

use foldhash::HashMap;
use tokio::time::Instant;

use super::SampleRejectionReason::{self, Duplicate, OutOfOrder, TooOld};
use super::client::RemoteWriteClient;
use super::future_samples::MAX_FUTURE_OFFSET_MS;
use super::scheduler::OutgoingSample;
use crate::clock::Clock;
use crate::remote_write::protobuf::ProtobufReader;
use crate::remote_write::remote_read::{RemoteReadQuery, RemoteReadSamples, RequiredAbsentLabels};
use crate::remote_write::snappy_compress;

/// The number of series in the first request, and in each later one. The first shows whether more are worthwhile.
const SERIES_IN_FIRST_REQUEST: usize = 16;
const MAX_SERIES_PER_REQUEST: usize = 2000;
/// The first request contains this many of the oldest series. The others are chosen at random.
const OLDEST_SERIES_IN_FIRST_REQUEST: usize = SERIES_IN_FIRST_REQUEST / 2;
/// Later requests are sized for a decompressed response of about this size. A much larger one is an error.
const TARGET_RESPONSE_BYTES: usize = 2 << 20;
const MAX_RESPONSE_BYTES: usize = 32 << 20;
/// A query extends this far beyond the rejected samples, to find the later sample that makes them out of order. If
/// there is none, a second query has no limit.
const LOOK_AHEAD_MS: i64 = 15 * 60 * 1000;
/// The pause after a failed lookup. A proxy may allow only writes.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(20);

/// The result of looking up one sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SampleReadBackResult {
    Stored,
    /// The database does not have it, and would reject it.
    WouldBeRejected(SampleRejectionReason),
}

/// The findings by sample id. The database lacks the other samples, and may still accept them.
pub(super) type ReadBackResultsBySample = HashMap<usize, SampleReadBackResult>;

/// Whether a lookup can explain a rejection with this `error`.
pub(super) fn is_explainable_by_lookup(error: SampleRejectionReason) -> bool {
    matches!(error, OutOfOrder | Duplicate | TooOld)
}

/// Looks up the samples of a request that was rejected with `error`. They must be in timestamp order. Returns `None` if
/// the database cannot be read.
pub(super) async fn read_back_samples(
    client: &RemoteWriteClient,
    samples: &[&OutgoingSample],
    error: SampleRejectionReason,
) -> Option<ReadBackResultsBySample> {
    let readable_at = client.database.lock().next_lookup_allowed_at?;
    if Instant::now() < readable_at {
        return None;
    }

    let mut lookup = RejectedSampleReadBack {
        client: client.clone(),
        error,
        absent_labels: RequiredAbsentLabels::new(),
        findings: ReadBackResultsBySample::default(),
    };
    if lookup.run(group_series_in_lookup_order(samples)).await.is_err() {
        tracing::debug!("remote read failed; pausing lookups of rejected samples");
        client.database.lock().next_lookup_allowed_at = Some(Instant::now() + LOOKUP_RETRY_DELAY);
        return None;
    }

    Some(lookup.findings)
}

/// Groups samples by series. The first request gets some of the oldest series, and some that differ on each retry.
fn group_series_in_lookup_order<'a>(samples: &[&'a OutgoingSample]) -> Vec<Vec<&'a OutgoingSample>> {
    let mut samples_by_series = HashMap::<_, Vec<_>>::default();
    for &sample in samples.iter().filter(|sample| sample.is_data_point()) {
        samples_by_series.entry(sample.series_hash).or_default().push(sample);
    }

    let mut groups: Vec<_> = samples_by_series.into_values().collect();
    groups.sort_unstable_by_key(|group| (group[0].time_ms, group[0].id));
    if let Some(newer_groups) = groups.get_mut(OLDEST_SERIES_IN_FIRST_REQUEST..) {
        fastrand::shuffle(newer_groups);
    }
    groups
}

/// A remote read request could not be built or sent, or its response was unusable.
struct RemoteReadError;

/// The remote read requests that explain one rejection.
struct RejectedSampleReadBack {
    client: RemoteWriteClient,
    error: SampleRejectionReason,
    absent_labels: RequiredAbsentLabels,
    findings: ReadBackResultsBySample,
}

impl RejectedSampleReadBack {
    /// Looks up the samples of each series, and adds the results to `findings`.
    async fn run(&mut self, mut series: Vec<Vec<&OutgoingSample>>) -> Result<(), RemoteReadError> {
        self.query_in_chunks(&series, LOOK_AHEAD_MS).await?;
        if self.error != OutOfOrder {
            return Ok(());
        }

        // The first query looked 15 minutes past each sample, and timestamps may be at most 10 minutes in the future.
        // For a sample from the last 5 minutes, a second query therefore cannot find anything new.
        let recent_ms = Clock::system().now_ms() + MAX_FUTURE_OFFSET_MS - LOOK_AHEAD_MS;
        series.retain(|samples| {
            let Some(last_sample) = samples.last() else {
                return false;
            };
            last_sample.time_ms < recent_ms && !self.findings.contains_key(&last_sample.id)
        });
        self.query_in_chunks(&series, i64::MAX).await
    }

    async fn query_in_chunks(
        &mut self,
        mut series: &[Vec<&OutgoingSample>],
        look_ahead_ms: i64,
    ) -> Result<(), RemoteReadError> {
        let mut chunk_len = SERIES_IN_FIRST_REQUEST;
        while !series.is_empty() {
            let (chunk, remainder) = series.split_at(chunk_len.min(series.len()));
            series = remainder;

            // A query for `up{job="a"}` also matches series with more labels, such as `up{job="a",env="b"}`. If the
            // response reveals new labels of that kind, repeat the request with them excluded.
            let absent_label_count = self.absent_labels.len();
            let response_bytes = self.query_series(chunk, look_ahead_ms).await?;
            if self.absent_labels.len() > absent_label_count {
                self.query_series(chunk, look_ahead_ms).await?;
            }

            // Samples that are too old are rarely repeats, and there may be hours of them.
            if self.error == TooOld && self.findings.is_empty() {
                break;
            }

            let series_per_response = chunk.len() * TARGET_RESPONSE_BYTES / response_bytes.max(1);
            chunk_len = series_per_response.clamp(1, MAX_SERIES_PER_REQUEST);
        }

        Ok(())
    }

    /// Sends one request, and returns the size of the response.
    async fn query_series(
        &mut self,
        series: &[Vec<&OutgoingSample>],
        look_ahead_ms: i64,
    ) -> Result<usize, RemoteReadError> {
        let has_plain_names = self.client.has_plain_names();
        let mut queries = Vec::new();
        let mut request = Vec::new();
        for samples in series {
            let start_ms = samples[0].time_ms;
            let end_ms = samples
                .last()
                .ok_or(RemoteReadError)?
                .time_ms
                .saturating_add(look_ahead_ms);
            let query = RemoteReadQuery::new(&samples[0].entry, has_plain_names, start_ms..=end_ms)
                .map_err(|_| RemoteReadError)?;
            query.append_to_request(&self.absent_labels, &mut request);
            queries.push(query);
        }

        let body = self
            .client
            .remote_read(snappy_compress(&request))
            .await
            .ok_or(RemoteReadError)?;
        if snap::raw::decompress_len(&body).map_err(|_| RemoteReadError)? > MAX_RESPONSE_BYTES {
            return Err(RemoteReadError);
        }
        let response = snap::raw::Decoder::new()
            .decompress_vec(&body)
            .map_err(|_| RemoteReadError)?;

        let mut results = ProtobufReader(&response);
        let mut extra_labels = RequiredAbsentLabels::new();
        for (query, samples) in queries.iter().zip(series) {
            let stored_series = query
                .parse_result(&mut results, &self.absent_labels, &mut extra_labels)
                .map_err(|_| RemoteReadError)?;
            for sample in samples {
                if let Some(finding) = compare_with_stored(sample, &stored_series, self.error) {
                    self.findings.insert(sample.id, finding);
                }
            }
        }
        self.absent_labels.append(&mut extra_labels);

        Ok(response.len())
    }
}

fn compare_with_stored(
    sample: &OutgoingSample,
    stored_series: &RemoteReadSamples<'_>,
    error: SampleRejectionReason,
) -> Option<SampleReadBackResult> {
    let latest_ms = stored_series.latest_timestamp_ms()?;
    if stored_series.contains_entry(&sample.entry) {
        return Some(SampleReadBackResult::Stored);
    }

    match error {
        OutOfOrder | Duplicate if sample.time_ms == latest_ms => {
            Some(SampleReadBackResult::WouldBeRejected(Duplicate))
        }
        // A database with an out-of-order window may accept a sample that is older than its latest. Predict a rejection
        // only after an `OutOfOrder` error, which shows that there is no such window.
        OutOfOrder if sample.time_ms < latest_ms => Some(SampleReadBackResult::WouldBeRejected(OutOfOrder)),
        _ => None,
    }
}
