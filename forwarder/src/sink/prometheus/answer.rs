//! Parses remote write responses into a success or the reason for a rejection.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use httpdate::parse_http_date;

use super::SampleFault;
use super::error::{Rejection, WriteError};
use super::meaning::{ClassifiedRejection, Meaning, names_no_sample};
use crate::clock::Clock;
use crate::http::{Response, StatusCode, header};
use crate::remote_write::Version;

/// Maximum number of response characters to display.
const SHOWN_CHARS: usize = 200;
/// The cap on `Retry-After`. Some maintenance pages request an hour.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// The result of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    /// The database accepted the samples.
    Taken,
    Refused(Refusal),
}

impl Answer {
    pub(super) fn rejection_cause(&self) -> Option<Meaning> {
        match self {
            Self::Taken => None,
            Self::Refused(rejection) => Some(rejection.meaning),
        }
    }
}

/// A rejection caused by some of the samples in a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) meaning: Meaning,
    /// Whether the database stored the other samples.
    pub(super) keeps_good: bool,
    /// The number of samples stored, if the database reports it and its error is consistent with it.
    pub(super) written: Option<usize>,
    /// How many of the oldest samples were reported as too old. Prometheus writes one line per sample.
    pub(super) too_old: usize,
    pub(super) text: String,
}

impl Refusal {
    /// Treats `error` as a sample rejection with an unknown cause.
    pub(super) fn unexplained(error: &WriteError) -> Self {
        let cause = Meaning::Sample(SampleFault::Unknown);
        Self { meaning: cause, keeps_good: false, written: None, too_old: 0, text: error.to_string() }
    }
}

/// Parses the response to a request of this `version`.
pub(super) fn read(response: &Response<Bytes>, version: Version) -> Result<Answer, WriteError> {
    let status = response.status();
    let written_samples = parse_written_samples(response);

    // An HTML page comes from a proxy, which has not stored the samples.
    let is_html = header_text(response, "content-type").is_some_and(|value| value.starts_with("text/html"));
    if status.is_success() && !is_html {
        // A server that supports only version 1 finds no series in the message. Mimir responds with 202 to the standby
        // replica of an HA pair.
        if version == Version::Two && written_samples.is_none() && status != StatusCode::ACCEPTED {
            return Err(WriteError::OtherVersion);
        }
        return Ok(Answer::Taken);
    }

    let body = String::from_utf8_lossy(response.body());
    let body = body.trim();
    let text = body.chars().filter(|char| !char.is_control()).take(SHOWN_CHARS).collect();

    let has_count = written_samples.is_some() && version == Version::Two && status == StatusCode::BAD_REQUEST;
    let rejection = match Meaning::of(status, body) {
        Some(rejection) => rejection,
        // A database that sends a count has read the request, so a sample is the likely cause.
        None if has_count => ClassifiedRejection::partial(Meaning::Sample(SampleFault::Unknown)),
        None if body.starts_with("write to WAL") => return Err(WriteError::DamagedLog(text)),
        None => return Err(Rejection { status, text, retry_after: retry_after(response) }.into()),
    };

    let too_old_error = ClassifiedRejection::total(Meaning::AllTooOld);
    let too_old_samples =
        body.lines().filter(|line| Meaning::of(status, line) == Some(too_old_error)).count();

    // Mimir and Cortex count all received samples, including rejected ones. Trust the count only with Prometheus
    // errors that identify which samples it covers.
    let is_count_reliable =
        has_count && (too_old_samples > 0 || body.lines().next().is_some_and(names_no_sample));

    Ok(Answer::Refused(Refusal {
        meaning: rejection.cause,
        keeps_good: rejection.is_partial_write || has_count,
        written: if is_count_reliable { written_samples } else { None },
        too_old: too_old_samples,
        text,
    }))
}

/// The number of float and histogram samples that the database reports as written.
fn parse_written_samples(response: &Response<Bytes>) -> Option<usize> {
    let parse_count = |kind: &str| -> Option<usize> {
        header_text(response, format!("x-prometheus-remote-write-{kind}-written"))?.parse().ok()
    };

    let floats = parse_count("samples")?;
    let histograms = parse_count("histograms").unwrap_or(0);
    Some(floats.saturating_add(histograms))
}

/// Parses `Retry-After`, which is either a number of seconds or a date on the server's clock.
fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = header_text(response, header::RETRY_AFTER)?;
    let delay = match text.parse() {
        Ok(seconds) => Duration::from_secs(seconds),
        Err(_) => {
            let retry_at = parse_http_date(text).ok()?;
            retry_at.duration_since(date(response)?).ok()?
        }
    };

    Some(delay.min(RETRY_AFTER_MAX))
}

/// The clock skew, accurate to about a second. Positive if the server is ahead.
pub(super) fn ahead_ms(response: &Response<Bytes>) -> Option<i64> {
    let since_epoch = date(response)?.duration_since(UNIX_EPOCH).ok()?;
    let server_ms = i64::try_from(since_epoch.as_millis()).ok()?;
    Some(server_ms - Clock::system().now_ms())
}

fn date(response: &Response<Bytes>) -> Option<SystemTime> {
    parse_http_date(header_text(response, header::DATE)?).ok()
}

fn header_text(response: &Response<Bytes>, name: impl header::AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, headers: &[(&str, &str)], text: &'static str) -> Result<Answer, Rejection> {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        let response = response.body(Bytes::from_static(text.as_bytes())).unwrap();

        match read(&response, Version::One) {
            Ok(outcome) => Ok(outcome),
            Err(WriteError::Rejected(rejection)) => Err(rejection),
            Err(other) => panic!("{other}"),
        }
    }

    #[test]
    fn only_sample_errors_reject_samples() {
        assert_eq!(answer(204, &[], ""), Ok(Answer::Taken));

        let rejection_cause = |status, text| match answer(status, &[], text) {
            Ok(Answer::Refused(rejection)) => rejection.meaning,
            other => panic!("{other:?}"),
        };
        assert_eq!(rejection_cause(400, "out of bounds\n"), Meaning::AllTooOld);
        assert_eq!(rejection_cause(400, "out of order sample\n"), Meaning::Sample(SampleFault::OutOfOrder));

        let standby_text = "replicas did not match, rejecting sample: replica=a, elected=b";
        assert_eq!(answer(202, &[], standby_text), Ok(Answer::Taken));

        answer(200, &[("content-type", "text/html; charset=utf-8")], "<h1>Back soon</h1>").unwrap_err();
        for status in [301, 401, 404, 429, 500, 503] {
            answer(status, &[], "out of bounds: timestamp is too far in the future").unwrap_err();
        }
        answer(400, &[], "something else").unwrap_err();
    }

    #[test]
    fn a_server_may_request_a_retry_delay() {
        let delay_seconds =
            |headers| answer(503, headers, "busy").unwrap_err().retry_after.map(|delay| delay.as_secs());
        assert_eq!(delay_seconds(&[]), None);
        assert_eq!(delay_seconds(&[("retry-after", "7")]), Some(7));
        assert_eq!(delay_seconds(&[("retry-after", "999999")]), Some(600));

        let date = ("date", "Mon, 21 Dec 2026 20:00:00 GMT");
        assert_eq!(delay_seconds(&[date, ("retry-after", "Mon, 21 Dec 2026 20:01:00 GMT")]), Some(60));

        let rejection = answer(503, &[], "busy").unwrap_err();
        assert_eq!(rejection.to_string(), "the database answers 503 Service Unavailable: \"busy\"");
    }

    #[test]
    fn the_response_body_is_redacted() {
        let redactor = topology::redact::Redactor::default();
        let error = answer(503, &[], "hunter2").unwrap_err().to_string();

        for text in [
            redactor.message(&error),
            redactor.log_line(&format!("WARN failed error={error}")),
            redactor.log_line(&format!("WARN failed error={error:?}")),
        ] {
            assert!(text.contains("503") && !text.contains("hunter2"), "{text}");
        }
    }

    #[test]
    fn an_error_about_a_sample_wins_over_the_count() {
        let written_samples = |text: &'static str| {
            let response =
                Response::builder().status(400).header("x-prometheus-remote-write-samples-written", "3");
            match read(&response.body(Bytes::from(text)).unwrap(), Version::Two) {
                Ok(Answer::Refused(rejection)) => rejection.written,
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
