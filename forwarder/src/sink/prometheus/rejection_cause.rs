//! Classifies the error messages with which databases reject samples.
//!
//! Many messages quote the metric name, which could itself be `too-old`. Only the fixed parts are therefore matched:
//! the error id for Mimir, and the message prefix otherwise. An unrecognized message implies nothing about a sample.

use super::SampleRejectionReason::{
    self, Duplicate, Histograms, InFuture, Labels, NoTenant, OutOfOrder, SeriesLimit, TooLarge, TooOld,
    Unknown,
};
use crate::http::StatusCode;

/// The cause given in a rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RemoteWriteRejectionCause {
    /// One of the samples has this error.
    Sample(SampleRejectionReason),
    /// The database rejects every sample that is as old as the oldest in the request.
    AllTooOld,
    /// The database accepts only letters, digits, `_` and `:` in names.
    InvalidName,
    /// The database rejected an exemplar or metadata. It reports only one error, so it may also have rejected samples.
    ExemplarOrMetadata,
}

use RemoteWriteRejectionCause::{AllTooOld, ExemplarOrMetadata, InvalidName, Sample};

/// The meaning of an error response for a request's samples.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClassifiedDatabaseRejection {
    pub(super) cause: RemoteWriteRejectionCause,
    /// Whether this database stores the other samples in the request.
    pub(super) is_partial_write: bool,
}

impl ClassifiedDatabaseRejection {
    /// The database has rejected the whole request.
    pub(super) fn whole_request(cause: RemoteWriteRejectionCause) -> Self {
        Self { cause, is_partial_write: false }
    }

    /// The database has stored the valid samples.
    pub(super) fn partial_write(cause: RemoteWriteRejectionCause) -> Self {
        Self { cause, is_partial_write: true }
    }
}

/// Prefixes of the Mimir error ids that concern individual samples. The ids appear as `(err-mimir-ID)` and are stable.
const MIMIR_ERROR_IDS: [(&str, RemoteWriteRejectionCause); 22] = [
    ("sample-out-of-order", Sample(OutOfOrder)),
    ("sample-timestamp-too-old", Sample(TooOld)),
    ("too-far-in-past", Sample(TooOld)),
    ("sample-duplicate-timestamp", Sample(Duplicate)),
    ("too-far-in-future", Sample(InFuture)),
    ("metric-name-invalid", InvalidName),
    ("missing-metric-name", Sample(Labels)),
    ("label", Sample(Labels)),
    ("max-label-names-", Sample(Labels)),
    ("duplicate-label-names", Sample(Labels)),
    ("exemplar-", ExemplarOrMetadata),
    ("metadata-", ExemplarOrMetadata),
    ("metric-name-too-long", ExemplarOrMetadata),
    ("help-too-long", ExemplarOrMetadata),
    ("unit-too-long", ExemplarOrMetadata),
    ("native-histogram-", Sample(Unknown)),
    ("max-native-histogram-", Sample(Unknown)),
    ("invalid-native-histogram-", Sample(Unknown)),
    ("max-metadata-", ExemplarOrMetadata),
    ("distributor-max-write-", Sample(TooLarge)),
    ("max-active-series", Sample(SeriesLimit)),
    ("max-series-per-", Sample(SeriesLimit)),
];

/// Prefixes of Prometheus error messages. The first match wins.
const PROMETHEUS_ERRORS: [(&str, RemoteWriteRejectionCause); 10] = [
    ("out of order sample", Sample(OutOfOrder)),
    ("out of bounds: timestamp is too far in the future", Sample(InFuture)),
    ("out of bounds", AllTooOld),
    ("too old sample", Sample(TooOld)),
    ("duplicate sample for timestamp", Sample(Duplicate)),
    ("native histograms are disabled", Sample(Histograms)),
    ("out-of-order native histogram ingestion is disabled", Sample(Histograms)),
    // A native histogram is not valid.
    ("positive side: ", Sample(Unknown)),
    ("negative side: ", Sample(Unknown)),
    ("custom buckets: ", Sample(Unknown)),
];

/// Prefixes of Cortex error messages. Cortex also quotes Prometheus errors.
const CORTEX_ERRORS: [(&str, RemoteWriteRejectionCause); 14] = [
    ("timestamp too old: ", Sample(TooOld)),
    ("timestamp too new: ", Sample(InFuture)),
    ("sample invalid metric name: ", InvalidName),
    ("sample missing metric name", Sample(Labels)),
    ("sample invalid label: ", Sample(Labels)),
    ("label name too long for metric ", Sample(Labels)),
    ("label value too long for metric ", Sample(Labels)),
    ("labels size bytes exceeded for metric ", Sample(Labels)),
    ("duplicate label name: ", Sample(Labels)),
    ("labels not sorted: ", Sample(Labels)),
    ("series has too many labels ", Sample(Labels)),
    ("per-user series limit of ", Sample(SeriesLimit)),
    ("per-metric series limit of ", Sample(SeriesLimit)),
    ("per-labelset series limit of ", Sample(SeriesLimit)),
];

impl RemoteWriteRejectionCause {
    /// Classifies an error response. Returns `None` if the response is not about individual samples.
    pub(super) fn classify(status: StatusCode, text: &str) -> Option<ClassifiedDatabaseRejection> {
        let rejection = match status {
            StatusCode::PAYLOAD_TOO_LARGE => {
                return Some(ClassifiedDatabaseRejection::whole_request(Sample(TooLarge)));
            }
            StatusCode::UNAUTHORIZED if text == "no org id" => {
                return Some(ClassifiedDatabaseRejection::whole_request(Sample(NoTenant)));
            }
            StatusCode::CONFLICT => ClassifiedDatabaseRejection::partial_write(classify_thanos_error(text)?),
            _ => classify_error_text(text)?,
        };

        if !rejection.cause.is_consistent_with(status) {
            return None;
        }
        Some(rejection)
    }

    /// Whether any database reports this cause with `status`.
    fn is_consistent_with(self, status: StatusCode) -> bool {
        match status.as_u16() {
            400 | 409 | 422 => true,
            // Prometheus 2 with an `out_of_order_time_window`, and Prometheus before 3.7 for histograms.
            500 => matches!(self, Sample(TooOld | Histograms | Unknown)),
            // Mimir can be configured to respond with 529 instead of 429.
            429 | 529 => self == Sample(SeriesLimit),
            _ => false,
        }
    }

    pub(super) fn sample_error(self) -> SampleRejectionReason {
        match self {
            Sample(error) => error,
            AllTooOld => TooOld,
            InvalidName => Labels,
            ExemplarOrMetadata => Unknown,
        }
    }
}

/// Whether this Prometheus error concerns only exemplars or metadata.
pub(super) fn is_exemplar_or_metadata_error(text: &str) -> bool {
    ["out of order exemplar", "parsing exemplar", "TimeSeries must contain at least one sample"]
        .iter()
        .any(|prefix| text.starts_with(prefix))
}

/// Returns the cause for the first prefix in `table` with which `text` starts.
fn find_cause_by_prefix(
    table: &[(&str, RemoteWriteRejectionCause)],
    text: &str,
) -> Option<RemoteWriteRejectionCause> {
    table
        .iter()
        .find(|(prefix, _)| text.starts_with(prefix))
        .map(|(_, cause)| *cause)
}

/// Classifies an error from Prometheus, Mimir or Cortex.
fn classify_error_text(text: &str) -> Option<ClassifiedDatabaseRejection> {
    if let Some(cause) = find_cause_by_prefix(&PROMETHEUS_ERRORS, text) {
        return Some(ClassifiedDatabaseRejection::whole_request(cause));
    }

    // This Prometheus error has no fixed prefix.
    if text.contains(": histogram's observation count should ") && !text.contains("err-mimir") {
        return Some(ClassifiedDatabaseRejection::whole_request(Sample(Unknown)));
    }

    if let Some(cause) = classify_mimir_error(text) {
        return Some(ClassifiedDatabaseRejection::partial_write(cause));
    }

    let cortex_text = strip_cortex_prefix(text);
    let cause = find_cause_by_prefix(&CORTEX_ERRORS, cortex_text)
        .or_else(|| find_cause_by_prefix(&PROMETHEUS_ERRORS, cortex_text))?;
    Some(ClassifiedDatabaseRejection::partial_write(cause))
}

/// Thanos joins several Prometheus errors and never quotes a metric. Older versions report only "conflict".
fn classify_thanos_error(text: &str) -> Option<RemoteWriteRejectionCause> {
    match PROMETHEUS_ERRORS.iter().find(|(message, _)| text.contains(message)) {
        Some((_, cause)) => Some(*cause),
        None if text.contains("conflict") => Some(Sample(OutOfOrder)),
        None => None,
    }
}

/// Classifies a Mimir error by its id. Distributors quote the metric before the id, and ingesters after it.
fn classify_mimir_error(text: &str) -> Option<RemoteWriteRejectionCause> {
    const ID_PREFIX: &str = "(err-mimir-";
    const INGESTER_PREFIXES: [&str; 3] = ["send data to ingesters: ", "failed pushing to ", "user="];

    let is_from_ingester = INGESTER_PREFIXES.iter().any(|prefix| text.starts_with(prefix));

    // This error has no id.
    if is_from_ingester && !text.contains(ID_PREFIX) && text.contains(": err: out of order exemplar") {
        return Some(ExemplarOrMetadata);
    }

    let (_, remainder) = if is_from_ingester {
        text.split_once(ID_PREFIX)?
    } else {
        text.rsplit_once(ID_PREFIX)?
    };
    let (id, _) = remainder.split_once(')')?;
    find_cause_by_prefix(&MIMIR_ERROR_IDS, id)
}

/// Strips the prefix that Cortex adds to an ingester error. The prefix ends in `desc = user=TENANT: err: `.
fn strip_cortex_prefix(mut text: &str) -> &str {
    const DISTRIBUTOR_PREFIXES: [&str; 2] =
        ["maxFailure (quorum) on a given", "not enough remaining instances to try"];

    let is_from_distributor = DISTRIBUTOR_PREFIXES.iter().any(|prefix| text.starts_with(prefix));
    if is_from_distributor && let Some((_, description)) = text.split_once(" desc = ") {
        text = description;
    }

    if text.starts_with("user=")
        && let Some((_, message)) = text.split_once(": ")
    {
        text = message;
    }

    text.strip_prefix("err: ").unwrap_or(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each message was captured from a database or derived from its source code.
    #[test]
    fn real_error_messages_are_classified() {
        let mimir_name = |name| {
            format!("received a series with invalid metric name: '{name}' (err-mimir-metric-name-invalid)")
        };
        let adjust =
            "To adjust the related per-tenant limit, configure -x, or contact your service administrator.";
        let cases: [(u16, &str, RemoteWriteRejectionCause); 28] = [
            // Prometheus 2.42, 2.53 and 3.5
            (400, "out of order sample", Sample(OutOfOrder)),
            (400, "out of bounds", AllTooOld),
            (400, "duplicate sample for timestamp", Sample(Duplicate)),
            (
                400,
                "duplicate sample for timestamp 1797927554546; overrides not allowed: existing 1, new value 2",
                Sample(Duplicate),
            ),
            (400, "out of bounds: timestamp is too far in the future", Sample(InFuture)),
            (400, "too old sample", Sample(TooOld)),
            (500, "too old sample", Sample(TooOld)),
            // Thanos
            (409, "store locally for endpoint a:1: add 2 samples: out of order sample", Sample(OutOfOrder)),
            (409, "add 1 samples: duplicate sample for timestamp", Sample(Duplicate)),
            (409, "conflict", Sample(OutOfOrder)),
            // Mimir's distributors
            (400, &mimir_name("mail.queue.too-old"), InvalidName),
            (400, &mimir_name("a(err-mimir-too-far-in-past)"), InvalidName),
            (
                400,
                &format!(
                    "received a sample whose timestamp is too far in the future, timestamp: 1 series: 'out of order' \
                     (err-mimir-too-far-in-future). {adjust}"
                ),
                Sample(InFuture),
            ),
            (
                400,
                &format!(
                    "received a series whose label value length of 3000 exceeds the limit of 2048, label: 'l', value: \
                     'duplicate' (truncated) series: 'a' (err-mimir-label-value-too-long). {adjust}"
                ),
                Sample(Labels),
            ),
            (
                429,
                &format!(
                    "the request has been rejected because the tenant exceeded the active series limit, set to 5. 1 series \
                     were rejected from this request of a total of 9 (err-mimir-max-active-series). {adjust}"
                ),
                Sample(SeriesLimit),
            ),
            // Mimir's ingesters
            (
                400,
                "failed pushing to ingester i-1: user=anonymous: the sample has been rejected because its timestamp is too \
                 old (err-mimir-sample-timestamp-too-old). The affected sample has timestamp 1970-01-01T00:00:00Z and is \
                 from series a(err-mimir-sample-out-of-order)",
                Sample(TooOld),
            ),
            (
                400,
                "user=a: per-user series limit of 5 exceeded (err-mimir-max-series-per-user). To adjust",
                Sample(SeriesLimit),
            ),
            // Cortex
            (400, "sample invalid metric name: \"mail.queue.too-old\"", InvalidName),
            (
                400,
                "user=fake: err: out of order sample. timestamp=1970-01-01T00:00:00Z, series={__name__=\"a\"}",
                Sample(OutOfOrder),
            ),
            (
                400,
                "user=fake: err: duplicate sample for timestamp. series={__name__=\"a\"}",
                Sample(Duplicate),
            ),
            (
                400,
                "maxFailure (quorum) on a given error family, addr=127.0.0.1:19195 state=ACTIVE zone=, rpc error: code = \
                 Code(400) desc = user=fake: err: out of bounds. timestamp=2026-12-18T08:51:58.432Z, \
                 tsdbHeadMaxTimestamp=2026-12-22T08:51:58.432Z, series={__name__=\"a\"}",
                AllTooOld,
            ),
            (400, "timestamp too old: 1 metric: \"a\"", Sample(TooOld)),
            (400, "timestamp too new: 1 metric: \"a\"", Sample(InFuture)),
            (
                400,
                "label value too long for metric (actual: 3, limit: 2) metric: \"a\" label name: \"l\"",
                Sample(Labels),
            ),
            (
                400,
                "series has too many labels (actual: 31, limit: 30) series: 'out of order'",
                Sample(Labels),
            ),
            (
                400,
                "maxFailure (quorum) on a given error family, addr=127.0.0.1:19195 state=ACTIVE zone=, rpc error: code = \
                 Code(400) desc = user=fake: per-user series limit of 3 exceeded, please contact administrator to raise it \
                 (local limit: 3 global limit: 0 actual local limit: 3)",
                Sample(SeriesLimit),
            ),
            (
                400,
                "user=fake: per-metric series limit of 5 exceeded for metric a, please contact",
                Sample(SeriesLimit),
            ),
            (500, "native histograms are disabled", Sample(Histograms)),
        ];

        for (status, text, cause) in cases {
            let rejection = RemoteWriteRejectionCause::classify(StatusCode::from_u16(status).unwrap(), text);
            assert_eq!(rejection.map(|rejection| rejection.cause), Some(cause), "{text}");
        }
    }

    #[test]
    fn unrelated_errors_are_not_attributed_to_a_sample() {
        let rate_limit_error = "the request has been rejected because the tenant exceeded the ingestion rate limit, set to 1 items/s \
                    (err-mimir-tenant-max-ingestion-rate)";
        let cases: [(u16, &str); 11] = [
            (429, rate_limit_error),
            (429, "ingestion rate limit (25000) exceeded while adding 9 samples and 0 metadata"),
            (429, "tenant is above active series limit"),
            (400, "The plain HTTP request was sent to HTTPS port"),
            (400, "snappy: corrupt input"),
            (400, "blocked: series a.out of order sample"),
            (403, "forbidden"),
            (401, "out of bounds"),
            (404, "out of order sample"),
            (500, "write to WAL: no space left on device"),
            (503, "out of bounds"),
        ];

        for (status, text) in cases {
            assert_eq!(
                RemoteWriteRejectionCause::classify(StatusCode::from_u16(status).unwrap(), text),
                None,
                "{text}"
            );
        }
    }
}
