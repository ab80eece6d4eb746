//! The reasons for which a database takes no samples, and what a link does about each.

use std::time::Duration;

use crate::dial::passcode::PasscodeError;
use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::http::{HttpError, StatusCode};
use crate::remote_write::Malformed;
use crate::sink::SinkEnd;

/// A request may take this long, as in Prometheus. The time does not count while bytes move.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(30);
/// VictoriaMetrics answers remote write with success below this path, and stores nothing.
pub(super) const IMPORT_PATH: &str = "/api/v1/import";

/// Why the database takes no samples.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The passcode cannot be read.
    #[error(transparent)]
    Passcode(#[from] PasscodeError),
    /// There is no connection, or no answer.
    #[error(transparent)]
    Http(#[from] HttpError),
    /// The topology has a value that does not fit into a request.
    #[error("the path or a header of the topology is not valid")]
    Request(#[from] hyper::http::Error),
    /// A batch cannot be written as a request.
    #[error(transparent)]
    Batch(#[from] Malformed),
    /// The answer is an error.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The server also takes what is no remote write.
    #[error(
        "no database answers at this address: the server takes any data there; correct the path, or let the balancer answer \
         with an error while the database is away"
    )]
    TakesAnything,
    /// The server answers with success, and does not say that it has read version 2.
    #[error("the server has stopped to take version 2.0 of remote write")]
    OtherVersion,
    /// The path takes other formats.
    #[error("a path with {IMPORT_PATH} takes no remote write; write /api/v1/write")]
    ImportPath,
    /// A Prometheus could not write to its log, as the text shows. It must not get the request again, because it would take it.
    #[error(
        "Prometheus could not write to its log ({0}), and would forget at its next start what it takes until then; give its \
         disk room and restart it"
    )]
    DamagedLog(String),
    /// The present is in the future of the database.
    #[error("its clock is {} behind the one of this host; correct the clock that is wrong", Rounded(*.0))]
    Behind(Duration),
    /// There is no answer in time.
    #[error("the database does not answer within {}", Rounded(ANSWER_WITHIN))]
    Silent,
}

impl WriteError {
    /// Whether the database has answered with one of these `statuses`.
    pub(super) fn has_status(&self, statuses: &[u16]) -> bool {
        matches!(self, Self::Rejected(it) if statuses.contains(&it.status.as_u16()))
    }

    /// Whether a sample could cause it, although the cause is usually the database or the way there.
    pub(super) fn may_be_of_request(&self) -> bool {
        match self {
            Self::Rejected(it) => it.status.is_server_error() || it.status == 429,
            Self::Http(error) => matches!(error, HttpError::Broken(_) | HttpError::Body(_)),
            _ => false,
        }
    }

    /// Whether another backend of a balancer may answer better at once.
    pub(super) fn is_worth_repeating(&self) -> bool {
        let wants_pause = matches!(self, Self::Rejected(it) if it.retry_after.is_some());
        !wants_pause && (self.may_be_of_request() || self.has_status(&[403, 404]))
    }
}

impl Fault for WriteError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Passcode(_) => FaultKind::Credentials.into(),
            Self::Http(error) => error.fault(),
            Self::Rejected(answer) => FaultKind::Database(answer.status.as_u16()).into(),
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

/// The database refuses a request and names no sample. It may take nothing now, whatever the samples are.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the database answers {status}{}{text}{}",
    if text.is_empty() { "" } else { ": " },
    retry_after.map_or(String::new(), |pause| format!("; it wants no request for {}", Rounded(pause)))
)]
pub struct Rejection {
    pub(super) status: StatusCode,
    pub(super) text: String,
    /// It asks for this pause.
    pub(super) retry_after: Option<Duration>,
}
