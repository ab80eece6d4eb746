//! The errors that all HTTP inputs share, and the summary of accepted and rejected lines in a response.

use std::fmt::{Display, Write as _};
use std::io;

use access::users::AuthenticationError;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse, Response};
use forwarder::stomp::DRAINED_MESSAGE;
use line::{RejectedLine, ValidatedLines};
use pipeline::ingest::IntakeRejections;
use spool::CommitError;
use topology::text::EscapedBytes;

use super::body::BODY_IDLE_TIMEOUT;

/// The `Retry-After` value for retryable errors.
const RETRY_AFTER_SECONDS: &str = "10";
/// The response quotes up to this many rejected lines.
const MAX_REJECTED_EXAMPLES: usize = 5;
const REJECTED_LINES_HEADER: HeaderName = HeaderName::from_static("packetboat-refused-lines");

/// Why a request gets an error instead of a receipt.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HttpInputError {
    #[error("use POST with one metric per line: name value timestamp")]
    WrongMethod,
    #[error("a login is required: use Basic authentication, for example `curl -u LOGIN`")]
    LoginRequired,
    #[error(transparent)]
    Denied(AuthenticationError),
    #[error("web pages are not allowed to send metrics")]
    BrowserRequest,
    #[error("unsupported Content-Encoding; use gzip, zstd or no compression")]
    UnsupportedEncoding,
    #[error("there is no queue {0}; the path must be `/` or one of: {1}")]
    UnknownQueue(String, String),
    #[error("the user {0} may not send to {1}")]
    NotAllowed(String, String),
    #[error("this address has reached its limit of {0} concurrent requests")]
    TooManyRequests(usize),
    #[error("too many concurrent {0} requests; try again later, or send without compression")]
    DecodersBusy(&'static str),
    #[error("the spool is full: {0}; try again later")]
    SpoolFull(spool::SpoolFullCause),
    #[error("{DRAINED_MESSAGE}: send them to another agent")]
    Draining,
    #[error("the body ended early: {0}")]
    TruncatedBody(io::Error),
    #[error("timed out after {} s waiting for more of the request body", BODY_IDLE_TIMEOUT.as_secs())]
    BodyTimeout,
    #[error("the metrics were not committed, send them again: {0}")]
    NotCommitted(#[from] CommitError),
}

impl From<AuthenticationError> for HttpInputError {
    fn from(denied: AuthenticationError) -> Self {
        match denied {
            AuthenticationError::MissingCredentials => Self::LoginRequired,
            _ => Self::Denied(denied),
        }
    }
}

impl HttpInputError {
    pub(crate) fn status(&self) -> StatusCode {
        match self {
            Self::WrongMethod => StatusCode::METHOD_NOT_ALLOWED,
            Self::LoginRequired
            | Self::Denied(AuthenticationError::InvalidCredentials | AuthenticationError::UserChanged) => {
                StatusCode::UNAUTHORIZED
            }
            Self::Denied(_) | Self::TooManyRequests(_) | Self::DecodersBusy(_) => {
                StatusCode::TOO_MANY_REQUESTS
            }
            Self::UnknownQueue(..) => StatusCode::NOT_FOUND,
            Self::NotAllowed(..) | Self::BrowserRequest => StatusCode::FORBIDDEN,
            Self::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::SpoolFull(_) | Self::Draining | Self::NotCommitted(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::TruncatedBody(_) => StatusCode::BAD_REQUEST,
            Self::BodyTimeout => StatusCode::REQUEST_TIMEOUT,
        }
    }
}

impl IntoResponse for HttpInputError {
    fn into_response(self) -> Response {
        error_response(self.status(), &self)
    }
}

/// Builds an error response, with the header that its status code requires.
pub(crate) fn error_response(status: StatusCode, reason: &impl Display) -> Response {
    let mut response = (status, format!("{reason}\n")).into_response();

    let (name, value) = match status {
        StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, "Basic realm=\"packetboat\""),
        StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, "POST"),
        StatusCode::SERVICE_UNAVAILABLE | StatusCode::TOO_MANY_REQUESTS => {
            (header::RETRY_AFTER, RETRY_AFTER_SECONDS)
        }
        _ => return response,
    };
    response
        .headers_mut()
        .insert(name, header::HeaderValue::from_static(value));
    response
}

/// The results of a request so far.
#[derive(Default)]
pub(crate) struct HttpIngestSummary {
    accepted_lines: u64,
    rejected_lines: u64,
    /// The valid lines that were rejected afterwards.
    pub(super) intake_rejections: IntakeRejections,
    /// The first rejected lines.
    rejected_examples: Vec<RejectedLine>,
}

impl HttpIngestSummary {
    pub(crate) fn record_lines(&mut self, lines: &ValidatedLines) {
        self.accepted_lines += u64::from(lines.valid_count());
        self.rejected_lines += lines.rejected_count();

        let missing_examples = MAX_REJECTED_EXAMPLES - self.rejected_examples.len();
        self.rejected_examples
            .extend(lines.rejected.iter().take(missing_examples).cloned());
    }

    /// Reports the number of rejected lines, with examples. Returns an empty string if there are none.
    pub(crate) fn describe_rejections(&self) -> String {
        let mut text = String::new();
        if self.rejected_lines == 0 {
            return text;
        }

        // Writing into a String cannot fail.
        _ = writeln!(text, "{} lines rejected, such as:", self.rejected_lines);
        for RejectedLine { reason, line } in &self.rejected_examples {
            let hint = line::rejection_hint(reason.as_str(), line)
                .map(|hint| format!(" ({hint})"))
                .unwrap_or_default();
            _ = writeln!(text, "{}: {}{hint}", reason.as_str(), EscapedBytes(line));
        }
        text
    }

    /// Builds the response. It is a client error if every line was rejected.
    pub(super) fn to_response(&self) -> Response {
        let accepted_lines = self.accepted_lines.saturating_sub(self.intake_rejections.total());
        let rejected_lines = self.rejected_lines + self.intake_rejections.total();

        let mut text = format!("{accepted_lines} metrics accepted\n{}", self.describe_rejections());
        for (lines, reason) in [
            (
                self.intake_rejections.invalid_names,
                "names outside the agent's `prefixes`, or invalid after its `rules`",
            ),
            (self.intake_rejections.over_series_limit, "new series over `limits.series_per_client`"),
        ] {
            if lines > 0 {
                _ = writeln!(text, "{lines} lines rejected: {reason}");
            }
        }

        if rejected_lines == 0 {
            return text.into_response();
        }
        let status = if accepted_lines == 0 {
            StatusCode::BAD_REQUEST
        } else {
            StatusCode::OK
        };
        (status, [(REJECTED_LINES_HEADER, rejected_lines.to_string())], text).into_response()
    }
}
