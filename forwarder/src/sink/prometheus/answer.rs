//! Parses remote write responses into a success or the reason for a rejection.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use httpdate::parse_http_date;

use super::SampleFault;
use super::error::{Rejection, WriteError};
use super::meaning::{Meaning, names_no_sample};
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
        let meaning = Meaning::Sample(SampleFault::Unknown);
        Self { meaning, keeps_good: false, written: None, too_old: 0, text: error.to_string() }
    }
}

/// Parses the response to a request of this `version`.
pub(super) fn read(response: &Response<Bytes>, version: Version) -> Result<Answer, WriteError> {
    let status = response.status();
    let header = |name: &str| response.headers().get(name)?.to_str().ok();
    let count = |kind| header(&format!("x-prometheus-remote-write-{kind}-written"))?.parse::<usize>().ok();
    let written = count("samples").map(|samples| samples.saturating_add(count("histograms").unwrap_or(0)));
    // An HTML page comes from a proxy, which has not stored the samples.
    if status.is_success() && !header("content-type").is_some_and(|it| it.starts_with("text/html")) {
        // A server that supports only version 1 finds no series in the message. Mimir responds with 202 to the standby
        // replica of an HA pair.
        let is_unread = version == Version::Two && written.is_none() && status != StatusCode::ACCEPTED;
        return if is_unread { Err(WriteError::OtherVersion) } else { Ok(Answer::Taken) };
    }
    let said = String::from_utf8_lossy(response.body());
    let said = said.trim();
    let text = said.chars().filter(|char| !char.is_control()).take(SHOWN_CHARS).collect();
    let written = written.filter(|_| version == Version::Two && status == StatusCode::BAD_REQUEST);
    // A database that sends a count has read the request, so a sample is the likely cause.
    let unknown = written.map(|_| (Meaning::Sample(SampleFault::Unknown), true));
    match Meaning::of(status, said).or(unknown) {
        Some((meaning, keeps_good)) => {
            let is_too_old =
                |line: &&str| matches!(Meaning::of(status, line), Some((Meaning::AllTooOld, false)));
            let too_old = said.lines().filter(is_too_old).count();
            let keeps_good = keeps_good || written.is_some();
            // Mimir and Cortex count all received samples, including rejected ones. Trust the count only with
            // Prometheus errors that identify which samples it covers.
            let written = written.filter(|_| too_old > 0 || said.lines().next().is_some_and(names_no_sample));
            Ok(Answer::Refused(Refusal { meaning, keeps_good, written, too_old, text }))
        }
        None if said.starts_with("write to WAL") => Err(WriteError::DamagedLog(text)),
        None => Err(Rejection { status, text, retry_after: retry_after(response) }.into()),
    }
}

fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let seconds = text.parse().ok().map(Duration::from_secs);
    let until = || parse_http_date(text).ok()?.duration_since(date(response)?).ok();
    seconds.or_else(until).map(|after| after.min(RETRY_AFTER_MAX))
}

/// The clock skew, accurate to about a second. Positive if the server is ahead.
pub(super) fn ahead_ms(response: &Response<Bytes>) -> Option<i64> {
    let server_ms = date(response)?.duration_since(UNIX_EPOCH).ok()?.as_millis();
    Some(i64::try_from(server_ms).ok()? - Clock::system().now_ms())
}

fn date(response: &Response<Bytes>) -> Option<SystemTime> {
    parse_http_date(response.headers().get(header::DATE)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(status: u16, headers: &[(&str, &str)], text: &'static str) -> Result<Answer, Rejection> {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        read(&response.body(Bytes::from_static(text.as_bytes())).unwrap(), Version::One).map_err(|error| {
            match error {
                WriteError::Rejected(rejection) => rejection,
                other => panic!("{other}"),
            }
        })
    }

    #[test]
    fn only_sample_errors_reject_samples() {
        assert_eq!(answer(204, &[], ""), Ok(Answer::Taken));
        let refused = |status, text| match answer(status, &[], text) {
            Ok(Answer::Refused(refusal)) => refusal.meaning,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(400, "out of bounds\n"), Meaning::AllTooOld);
        assert_eq!(refused(400, "out of order sample\n"), Meaning::Sample(SampleFault::OutOfOrder));
        let dropped = "replicas did not match, rejecting sample: replica=a, elected=b";
        assert_eq!(answer(202, &[], dropped), Ok(Answer::Taken));
        answer(200, &[("content-type", "text/html; charset=utf-8")], "<h1>Back soon</h1>").unwrap_err();
        for status in [301, 401, 404, 429, 500, 503] {
            answer(status, &[], "out of bounds: timestamp is too far in the future").unwrap_err();
        }
        answer(400, &[], "something else").unwrap_err();
    }

    #[test]
    fn a_server_may_request_a_retry_delay() {
        let pause =
            |headers| answer(503, headers, "busy").unwrap_err().retry_after.map(|pause| pause.as_secs());
        assert_eq!(pause(&[]), None);
        assert_eq!(pause(&[("retry-after", "7")]), Some(7));
        assert_eq!(pause(&[("retry-after", "999999")]), Some(600));
        let date = ("date", "Mon, 21 Dec 2026 20:00:00 GMT");
        assert_eq!(pause(&[date, ("retry-after", "Mon, 21 Dec 2026 20:01:00 GMT")]), Some(60));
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
        let written = |text: &'static str| {
            let response =
                Response::builder().status(400).header("x-prometheus-remote-write-samples-written", "3");
            match read(&response.body(Bytes::from(text)).unwrap(), Version::Two) {
                Ok(Answer::Refused(refusal)) => refusal.written,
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
            assert_eq!(written(text), None, "{text}");
        }
        assert_eq!(written("out of order exemplar for series {}"), Some(3));
        assert_eq!(written("out of bounds for series {}"), Some(3));
    }
}
