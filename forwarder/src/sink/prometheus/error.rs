//! Errors that fail a whole remote write request, and how a link handles each.

use std::time::Duration;

use topology::redact::QuotedUntrustedText;

use crate::connect::passcode::PasscodeFileError;
use crate::duration::RoundedDuration;
use crate::http::{HttpError, StatusCode, format_reason_suffix};
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind, NetworkFailure};
use crate::remote_write::MalformedProtobufError;
use crate::sink::SinkError;

/// The request timeout, the same as in Prometheus. It is suspended while bytes are being transferred.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Under this path, VictoriaMetrics responds to remote write with success but stores nothing.
pub(super) const IMPORT_PATH: &str = "/api/v1/import";
/// The statuses that one misconfigured backend of a load balancer may return while the others work.
const MISCONFIGURED_BACKEND_STATUSES: &[u16] = &[403, 404];

/// Why a write to the database failed.
#[derive(Debug, thiserror::Error)]
pub enum RemoteWriteError {
    /// The passcode cannot be read.
    #[error(transparent)]
    Passcode(#[from] PasscodeFileError),
    /// The connection failed or there was no response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A topology value is not valid in an HTTP request.
    #[error("the URL path or an HTTP header in the topology is invalid")]
    InvalidRequest(#[from] hyper::http::Error),
    /// A batch cannot be written as a request.
    #[error(transparent)]
    MalformedBatch(#[from] MalformedProtobufError),
    /// The database responded with an error.
    #[error(transparent)]
    Rejected(#[from] RemoteWriteStatusError),
    /// The server also accepts data that is not remote write.
    #[error(
        "not a remote write endpoint: the server accepts arbitrary data; correct the path, or make the load balancer \
         return an error while the database is down"
    )]
    AcceptsInvalidData,
    /// The server responded with success but did not confirm that it parsed version 2.
    #[error("the server no longer accepts remote write 2.0")]
    Version2Unsupported,
    /// The path is an endpoint for other formats.
    #[error("{IMPORT_PATH} endpoints do not accept remote write; use /api/v1/write")]
    ImportPath,
    /// Prometheus failed to write to its WAL, as the text shows. The request must not be retried immediately, because
    /// Prometheus would accept it and later lose it.
    #[error(
        "Prometheus could not write to its WAL ({}) and would lose new samples at its next restart; free up its \
         disk space and restart it",
        QuotedUntrustedText(.0)
    )]
    CorruptWal(String),
    /// The database's clock is so far behind that current samples are in its future.
    #[error("clock skew: the database is {} behind this host; check time synchronization on both", RoundedDuration(*.0))]
    ClockBehind(Duration),
    /// The request timed out.
    #[error("the database did not respond within {}", RoundedDuration(REQUEST_TIMEOUT))]
    Timeout,
    /// The request timed out or was cut off because of the network.
    #[error("network failure: {0}")]
    Network(NetworkFailure),
}

impl RemoteWriteError {
    /// Whether the database responded with one of these `statuses`.
    pub(super) fn has_status(&self, statuses: &[u16]) -> bool {
        matches!(self, Self::Rejected(rejection) if statuses.contains(&rejection.status.as_u16()))
    }

    /// Whether a sample could have caused this error, although the database or the network is more likely.
    pub(super) fn may_be_caused_by_sample(&self) -> bool {
        match self {
            Self::Rejected(RemoteWriteStatusError { status, .. }) => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            Self::Http(error) => matches!(error, HttpError::ConnectionLost(_) | HttpError::Body(_)),
            _ => false,
        }
    }

    /// Whether an immediate retry may succeed on another load balancer backend.
    pub(super) fn is_immediately_retryable(&self) -> bool {
        if let Self::Rejected(RemoteWriteStatusError { retry_after: Some(_), .. }) = self {
            return false;
        }

        self.may_be_caused_by_sample() || self.has_status(MISCONFIGURED_BACKEND_STATUSES)
    }
}

impl ClassifyLinkError for RemoteWriteError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Passcode(_) => LinkErrorKind::Credentials.into(),
            Self::Http(error) => error.classify(),
            Self::Rejected(rejection) => LinkErrorKind::Database(rejection.status.as_u16()).into(),
            Self::CorruptWal(_) => LinkErrorKind::Database(500).into(),
            Self::Network(_) => LinkErrorKind::PacketsDropped.into(),
            Self::ImportPath => LinkErrorKind::WrongPath.into(),
            _ => LinkErrorCause::default(),
        }
    }
}

impl From<RemoteWriteError> for SinkError {
    fn from(error: RemoteWriteError) -> Self {
        match error {
            RemoteWriteError::Timeout => Self::Timeout(REQUEST_TIMEOUT),
            RemoteWriteError::Network(failure) => Self::Network(failure),
            RemoteWriteError::Http(_) if error.classify().kind.is_network_failure() => {
                Self::Unavailable(error.to_string(), error.classify())
            }
            RemoteWriteError::Passcode(_) | RemoteWriteError::Http(_) => Self::Closed(error.to_string()),
            _ => Self::Upstream(error.to_string(), error.classify().kind),
        }
    }
}

/// A rejection that identifies no sample. The database may currently be rejecting every request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the database answers {status}{}{}",
    format_reason_suffix(text),
    retry_after.map_or(String::new(), |pause| format!("; retry after {}", RoundedDuration(pause)))
)]
pub struct RemoteWriteStatusError {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// The delay requested with `Retry-After`.
    pub(super) retry_after: Option<Duration>,
}
