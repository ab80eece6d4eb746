//! Parses remote write responses into a success or the reason for a rejection.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use httpdate::parse_http_date;

use super::SampleRejectionReason;
use super::error::{RemoteWriteError, RemoteWriteStatusError};
use super::rejection_cause::{
    ClassifiedDatabaseRejection, RemoteWriteRejectionCause, is_exemplar_or_metadata_error,
};
use crate::clock::Clock;
use crate::http::{Response, StatusCode, header};
use crate::remote_write::RemoteWriteVersion;

/// Maximum number of response characters to display.
const MAX_RESPONSE_TEXT_CHARS: usize = 200;
/// The cap on `Retry-After`. Some maintenance pages request an hour.
const MAX_RETRY_AFTER: Duration = Duration::from_secs(600);

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum RemoteWriteOutcome {
    /// The database accepted the samples.
    Accepted,
    Rejected(SampleRejection),
}

impl RemoteWriteOutcome {
    pub(super) fn rejection_cause(&self) -> Option<RemoteWriteRejectionCause> {
        match self {
            Self::Accepted => None,
            Self::Rejected(rejection) => Some(rejection.cause),
        }
    }
}

/// A rejection caused by some of the samples in a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SampleRejection {
    pub(super) cause: RemoteWriteRejectionCause,
    /// Whether the database stored the other samples.
    pub(super) is_partial_write: bool,
    /// The number of samples stored, if the database reports it and its error is consistent with it.
    pub(super) written_samples: Option<usize>,
    /// How many of the oldest samples were reported as too old. Prometheus writes one line per sample.
    pub(super) too_old_samples: usize,
    pub(super) text: String,
}

impl SampleRejection {
    /// Treats `error` as a sample rejection with an unknown cause.
    pub(super) fn with_unknown_cause(error: &RemoteWriteError) -> Self {
        let cause = RemoteWriteRejectionCause::Sample(SampleRejectionReason::Unknown);
        Self {
            cause,
            is_partial_write: false,
            written_samples: None,
            too_old_samples: 0,
            text: error.to_string(),
        }
    }
}

/// Parses the response to a request of this `version`.
pub(crate) fn parse_write_response(
    response: &Response<Bytes>,
    version: RemoteWriteVersion,
) -> Result<RemoteWriteOutcome, RemoteWriteError> {
    let status = response.status();
    let written_samples = parse_written_samples(response);

    // An HTML page comes from a proxy, which has not stored the samples.
    let is_html = header_text(response, "content-type").is_some_and(|value| value.starts_with("text/html"));
    if status.is_success() && !is_html {
        // A server that supports only version 1 finds no series in a version 2 message, and reports success without
        // storing anything. A version 2 success must therefore include a sample count. The exception is 202, with which
        // Mimir responds to the standby replica of an HA pair.
        if version == RemoteWriteVersion::V2 && written_samples.is_none() && status != StatusCode::ACCEPTED {
            return Err(RemoteWriteError::Version2Unsupported);
        }
        return Ok(RemoteWriteOutcome::Accepted);
    }

    let body = String::from_utf8_lossy(response.body());
    let body = body.trim();
    let text = body
        .chars()
        .filter(|char| !char.is_control())
        .take(MAX_RESPONSE_TEXT_CHARS)
        .collect();

    let has_count =
        written_samples.is_some() && version == RemoteWriteVersion::V2 && status == StatusCode::BAD_REQUEST;
    let rejection = match RemoteWriteRejectionCause::classify(status, body) {
        Some(rejection) => rejection,
        // A database that sends a count has read the request, so a sample is the likely cause.
        None if has_count => ClassifiedDatabaseRejection::partial_write(RemoteWriteRejectionCause::Sample(
            SampleRejectionReason::Unknown,
        )),
        None if body.starts_with("write to WAL") => return Err(RemoteWriteError::CorruptWal(text)),
        None => {
            return Err(
                RemoteWriteStatusError { status, text, retry_after: parse_retry_after(response) }.into()
            );
        }
    };

    let too_old_error = ClassifiedDatabaseRejection::whole_request(RemoteWriteRejectionCause::AllTooOld);
    let too_old_samples = body
        .lines()
        .filter(|line| RemoteWriteRejectionCause::classify(status, line) == Some(too_old_error))
        .count();

    // Mimir and Cortex count all received samples, including rejected ones. Trust the count only with Prometheus
    // errors that identify which samples it covers.
    let is_count_reliable =
        has_count && (too_old_samples > 0 || body.lines().next().is_some_and(is_exemplar_or_metadata_error));

    Ok(RemoteWriteOutcome::Rejected(SampleRejection {
        cause: rejection.cause,
        is_partial_write: rejection.is_partial_write || has_count,
        written_samples: if is_count_reliable { written_samples } else { None },
        too_old_samples,
        text,
    }))
}

/// The number of float and histogram samples that the database reports as written.
fn parse_written_samples(response: &Response<Bytes>) -> Option<usize> {
    let parse_count = |kind: &str| -> Option<usize> {
        header_text(response, format!("x-prometheus-remote-write-{kind}-written"))?
            .parse()
            .ok()
    };

    let floats = parse_count("samples")?;
    let histograms = parse_count("histograms").unwrap_or(0);
    Some(floats.saturating_add(histograms))
}

/// Parses `Retry-After`, which is either a number of seconds or a date on the server's clock.
fn parse_retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = header_text(response, header::RETRY_AFTER)?;
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let retry_at = parse_http_date(text).ok()?;
            retry_at.duration_since(parse_date_header(response)?).ok()?
        }
    };

    Some(delay.min(MAX_RETRY_AFTER))
}

/// The clock skew, accurate to about a second. Positive if the server is ahead.
pub(super) fn clock_skew_ms(response: &Response<Bytes>) -> Option<i64> {
    let since_epoch = parse_date_header(response)?.duration_since(UNIX_EPOCH).ok()?;
    let server_ms = i64::try_from(since_epoch.as_millis()).ok()?;
    Some(server_ms - Clock::system().now_ms())
}

fn parse_date_header(response: &Response<Bytes>) -> Option<SystemTime> {
    parse_http_date(header_text(response, header::DATE)?).ok()
}

fn header_text(response: &Response<Bytes>, name: impl header::AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_test_response(
        status: u16,
        headers: &[(&str, &str)],
        text: &'static str,
    ) -> Result<RemoteWriteOutcome, RemoteWriteStatusError> {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        let response = response.body(Bytes::from_static(text.as_bytes())).unwrap();

        match parse_write_response(&response, RemoteWriteVersion::V1) {
            Ok(outcome) => Ok(outcome),
            Err(RemoteWriteError::Rejected(rejection)) => Err(rejection),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn only_sample_errors_reject_samples() {
        assert_eq!(parse_test_response(204, &[], ""), Ok(RemoteWriteOutcome::Accepted));

        let rejection_cause = |status, text| match parse_test_response(status, &[], text) {
            Ok(RemoteWriteOutcome::Rejected(rejection)) => rejection.cause,
            other => panic!("{other:?}"),
        };
        assert_eq!(rejection_cause(400, "out of bounds\n"), RemoteWriteRejectionCause::AllTooOld);
        assert_eq!(
            rejection_cause(400, "out of order sample\n"),
            RemoteWriteRejectionCause::Sample(SampleRejectionReason::OutOfOrder)
        );

        let standby_text = "replicas did not match, rejecting sample: replica=a, elected=b";
        assert_eq!(parse_test_response(202, &[], standby_text), Ok(RemoteWriteOutcome::Accepted));

        parse_test_response(200, &[("content-type", "text/html; charset=utf-8")], "<h1>Back soon</h1>")
            .unwrap_err();
        for status in [301, 401, 404, 429, 500, 503] {
            parse_test_response(status, &[], "out of bounds: timestamp is too far in the future")
                .unwrap_err();
        }
        parse_test_response(400, &[], "something else").unwrap_err();
    }

    #[test]
    fn a_server_may_request_a_retry_delay() {
        let delay_seconds = |headers| {
            parse_test_response(503, headers, "busy")
                .unwrap_err()
                .retry_after
                .map(|delay| delay.as_secs())
        };
        assert_eq!(delay_seconds(&[]), None);
        assert_eq!(delay_seconds(&[("retry-after", "7")]), Some(7));
        assert_eq!(delay_seconds(&[("retry-after", "999999")]), Some(600));

        let date = ("date", "Mon, 21 Dec 2026 20:00:00 GMT");
        assert_eq!(delay_seconds(&[date, ("retry-after", "Mon, 21 Dec 2026 20:01:00 GMT")]), Some(60));

        let rejection = parse_test_response(503, &[], "busy").unwrap_err();
        assert_eq!(rejection.to_string(), "the database answers 503 Service Unavailable: \"busy\"");
    }

    #[test]
    fn the_response_body_is_redacted() {
        let redactor = topology::redact::Redactor::default();
        let error = parse_test_response(503, &[], "hunter2").unwrap_err().to_string();

        for text in [
            redactor.redact_message(&error),
            redactor.redact_log_line(&format!("WARN failed error={error}")),
            redactor.redact_log_line(&format!("WARN failed error={error:?}")),
        ] {
            assert!(text.contains("503") && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn an_error_about_a_sample_wins_over_the_count() {
        let written_samples = |text: &'static str| {
            let response = Response::builder()
                .status(400)
                .header("x-prometheus-remote-write-samples-written", "3");
            match parse_write_response(&response.body(Bytes::from(text)).unwrap(), RemoteWriteVersion::V2) {
                Ok(RemoteWriteOutcome::Rejected(rejection)) => rejection.written_samples,
                other => panic!("{other:?}"),
            }
        };

        for text in [
            "user=a: the sample has been rejected (err-mimir-sample-out-of-order). The affected sample",
            "user=a: per-user series limit of 5 exceeded (err-mimir-max-series-per-user). To adjust",
            "received a sample that a later version dislikes (err-mimir-unknown-here)",
            "user=fake: err: out of bounds. timestamp=1970-01-01T00:00:00Z",
            "",
        ] {
            assert_eq!(written_samples(text), None, "{text}");
        }

        assert_eq!(written_samples("out of order exemplar for series {}"), Some(3));
        assert_eq!(written_samples("out of bounds for series {}"), Some(3));
    }
}
