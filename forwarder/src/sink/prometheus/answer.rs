//! Reads the answers to remote write: whether the database has taken the samples, or which fault it names.

use std::fmt;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use httpdate::parse_http_date;

use super::meaning::Meaning;
use crate::duration::Rounded;
use crate::http::{Response, StatusCode, header};

/// The longest part of an answer that is shown.
const SHOWN_CHARS: usize = 200;
/// The longest pause that a server may ask for. Some pages for maintenance ask for an hour.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(600);

/// An answer to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    /// The database has the samples.
    Taken,
    /// It refuses the request because of some samples. It may have taken the others.
    Refused { meaning: Meaning, text: String },
}

/// The database refuses a request and names no sample. It may take nothing now, whatever the samples are.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the database answers {status}{}{text}{}", if text.is_empty() { "" } else { ": " }, Wish(*retry_after))]
pub struct Rejection {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// It asks for this pause.
    pub(super) retry_after: Option<Duration>,
}

impl Rejection {
    /// Whether a Prometheus could not write to its log.
    pub(super) fn is_of_log(&self) -> bool {
        self.text.starts_with("write to WAL")
    }
}

/// A pause as a part of an error.
struct Wish(Option<Duration>);

impl fmt::Display for Wish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.map_or(Ok(()), |pause| write!(f, "; it wants no request for {}", Rounded(pause)))
    }
}

/// Reads an answer.
pub(super) fn read(response: &Response<Bytes>) -> Result<Answer, Rejection> {
    let status = response.status();
    // A proxy with a page for visitors has no samples.
    let is_page = response
        .headers()
        .get(header::CONTENT_TYPE)
        .is_some_and(|it| it.as_bytes().starts_with(b"text/html"));
    let said = String::from_utf8_lossy(response.body());
    let said = said.trim();
    let text: String = said.chars().filter(|char| !char.is_control()).take(SHOWN_CHARS).collect();
    match Meaning::of(status, said) {
        Some(meaning) => Ok(Answer::Refused { meaning, text }),
        None if status.is_success() && !is_page => Ok(Answer::Taken),
        None => Err(Rejection { status, text, retry_after: retry_after(response) }),
    }
}

/// Whether the same request may succeed at once, at another backend. A Prometheus that could not write to its log must not
/// get it: it would take the samples, and forget them at its next start.
pub(super) fn is_worth_repeating(response: &Response<Bytes>) -> bool {
    (response.status().is_server_error() || response.status() == StatusCode::NOT_FOUND)
        && read(response).is_err_and(|rejection| rejection.retry_after.is_none() && !rejection.is_of_log())
}

fn retry_after(response: &Response<Bytes>) -> Option<Duration> {
    let text = response.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let seconds = text.parse().ok().map(Duration::from_secs);
    let until = || parse_http_date(text).ok()?.duration_since(date(response)?).ok();
    seconds.or_else(until).map(|after| after.min(RETRY_AFTER_MAX))
}

/// The time at the server.
pub(super) fn date(response: &Response<Bytes>) -> Option<SystemTime> {
    parse_http_date(response.headers().get(header::DATE)?.to_str().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sink::prometheus::SampleFault;

    fn answer(status: u16, headers: &[(&str, &str)], text: &'static str) -> Result<Answer, Rejection> {
        let mut response = Response::builder().status(status);
        for (name, value) in headers {
            response = response.header(*name, *value);
        }
        read(&response.body(Bytes::from_static(text.as_bytes())).unwrap())
    }

    #[test]
    fn only_a_fault_of_a_sample_concerns_the_samples() {
        assert_eq!(answer(204, &[], ""), Ok(Answer::Taken));
        let refused = |status, text| match answer(status, &[], text) {
            Ok(Answer::Refused { meaning, .. }) => meaning,
            other => panic!("{other:?}"),
        };
        assert_eq!(refused(400, "out of bounds\n"), Meaning::AllTooOld);
        assert_eq!(refused(400, "out of order sample\n"), Meaning::Sample(SampleFault::OutOfOrder));
        let dropped = "replicas did not match, rejecting sample: replica=a, elected=b";
        assert_eq!(refused(202, dropped), Meaning::Sample(SampleFault::Duplicate));
        answer(200, &[("content-type", "text/html; charset=utf-8")], "<h1>Back soon</h1>").unwrap_err();
        for status in [301, 401, 404, 429, 500, 503] {
            answer(status, &[], "out of bounds: timestamp is too far in the future").unwrap_err();
        }
        answer(400, &[], "something else").unwrap_err();
    }

    #[test]
    fn a_server_may_ask_for_a_pause() {
        let pause =
            |headers| answer(503, headers, "busy").unwrap_err().retry_after.map(|pause| pause.as_secs());
        assert_eq!(pause(&[]), None);
        assert_eq!(pause(&[("retry-after", "7")]), Some(7));
        assert_eq!(pause(&[("retry-after", "999999")]), Some(600));
        let date = ("date", "Mon, 21 Dec 2026 20:00:00 GMT");
        assert_eq!(pause(&[date, ("retry-after", "Mon, 21 Dec 2026 20:01:00 GMT")]), Some(60));
        let rejection = answer(503, &[], "busy").unwrap_err();
        assert_eq!(rejection.to_string(), "the database answers 503 Service Unavailable: busy");
    }
}
