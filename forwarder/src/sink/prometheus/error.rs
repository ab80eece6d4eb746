//! Errors that fail a whole remote write request, and how a link handles each.

use std::time::Duration;

use topology::redact::Untrusted;

use crate::dial::passcode::PasscodeError;
use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::http::{HttpError, StatusCode, format_reason};
use crate::remote_write::Malformed;
use crate::sink::SinkEnd;

/// The request timeout, the same as in Prometheus. It is suspended while bytes are being transferred.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// Under this path, VictoriaMetrics responds to remote write with success but stores nothing.
pub(super) const IMPORT_PATH: &str = "/api/v1/import";
/// The statuses that one misconfigured backend of a load balancer may return while the others work.
const MISCONFIGURED_BACKEND_STATUSES: &[u16] = &[403, 404];

/// Why a write to the database failed.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The passcode cannot be read.
    #[error(transparent)]
    Passcode(#[from] PasscodeError),
    /// The connection failed or there was no response.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// A topology value is not valid in an HTTP request.
    #[error("the URL path or an HTTP header in the topology is invalid")]
    Request(#[from] hyper::http::Error),
    /// A batch cannot be written as a request.
    #[error(transparent)]
    Batch(#[from] Malformed),
    /// The database responded with an error.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The server also accepts data that is not remote write.
    #[error(
        "not a remote write endpoint: the server accepts arbitrary data; correct the path, or make the load balancer \
         return an error while the database is down"
    )]
    TakesAnything,
    /// The server responded with success but did not confirm that it parsed version 2.
    #[error("the server no longer accepts remote write 2.0")]
    OtherVersion,
    /// The path is an endpoint for other formats.
    #[error("{IMPORT_PATH} endpoints do not accept remote write; use /api/v1/write")]
    ImportPath,
    /// Prometheus failed to write to its WAL, as the text shows. The request must not be retried immediately, because
    /// Prometheus would accept it and later lose it.
    #[error(
        "Prometheus could not write to its WAL ({}) and would lose new samples at its next restart; free up its \
         disk space and restart it",
        Untrusted(.0)
    )]
    DamagedLog(String),
    /// The database's clock is so far behind that current samples are in its future.
    #[error("clock skew: the database is {} behind this host; check time synchronization on both", Rounded(*.0))]
    Behind(Duration),
    /// The request timed out.
    #[error("the database did not respond within {}", Rounded(ANSWER_WITHIN))]
    Silent,
}

impl WriteError {
    /// Whether the database responded with one of these `statuses`.
    pub(super) fn has_status(&self, statuses: &[u16]) -> bool {
        matches!(self, Self::Rejected(rejection) if statuses.contains(&rejection.status.as_u16()))
    }

    /// Whether a sample could have caused this error, although the database or the network is more likely.
    pub(super) fn may_be_of_request(&self) -> bool {
        match self {
            Self::Rejected(Rejection { status, .. }) => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
            Self::Http(error) => matches!(error, HttpError::Broken(_) | HttpError::Body(_)),
            _ => false,
        }
    }

    /// Whether an immediate retry may succeed on another load balancer backend.
    pub(super) fn is_worth_repeating(&self) -> bool {
        if let Self::Rejected(Rejection { retry_after: Some(_), .. }) = self {
            return false;
        }

        self.may_be_of_request() || self.has_status(MISCONFIGURED_BACKEND_STATUSES)
    }
}

impl Fault for WriteError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Passcode(_) => FaultKind::Credentials.into(),
            Self::Http(error) => error.fault(),
            Self::Rejected(rejection) => FaultKind::Database(rejection.status.as_u16()).into(),
            Self::DamagedLog(_) => FaultKind::Database(500).into(),
            Self::ImportPath => FaultKind::WrongPath.into(),
            _ => LinkFault::default(),
        }
    }
}

impl From<WriteError> for SinkEnd {
    fn from(error: WriteError) -> Self {
        match error {
            WriteError::Silent => Self::Silent(ANSWER_WITHIN),
            WriteError::Passcode(_) | WriteError::Http(_) => Self::Closed(error.to_string()),
            _ => Self::Error(error.to_string(), error.fault().kind),
        }
    }
}

/// A rejection that identifies no sample. The database may currently be rejecting every request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the database answers {status}{}{}",
    format_reason(text),
    retry_after.map_or(String::new(), |pause| format!("; retry after {}", Rounded(pause)))
)]
pub struct Rejection {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// The delay requested with `Retry-After`.
    pub(super) retry_after: Option<Duration>,
}
