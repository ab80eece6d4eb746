//! Why a STOMP session or its handshake failed, and the link error category of each cause.

use std::time::Duration;

use super::error_text;
use super::inbox::FrameParseError;
use crate::duration::RoundedDuration;
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind, NetworkFailure};
use crate::wire::UPGRADE_REMEDY;

/// Why a session ended. The connection cannot be used any more.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpstreamSessionError {
    /// Nothing was received, or nothing could be written, for this long.
    #[error("silent for {}", RoundedDuration(*.0))]
    Timeout(Duration),
    /// The upstream responded with ERROR.
    #[error("the upstream reported: {0}")]
    ErrorFrame(String),
    /// The connection was closed or broke.
    #[error("connection lost: {0}")]
    Closed(String),
    /// The session has timed out or was closed because of the network.
    #[error("network failure: {0}")]
    Network(NetworkFailure),
    /// The upstream sent something that is not STOMP.
    #[error("the upstream sent invalid STOMP: {0}")]
    Malformed(String),
}

impl From<FrameParseError> for UpstreamSessionError {
    fn from(error: FrameParseError) -> Self {
        Self::Malformed(error.to_string())
    }
}

impl ClassifyLinkError for UpstreamSessionError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Timeout(_) => LinkErrorKind::Unresponsive.into(),
            Self::ErrorFrame(text) => error_text::classify_error_text(text).unwrap_or_default().into(),
            Self::Network(_) => LinkErrorKind::PacketsDropped.into(),
            Self::Closed(_) | Self::Malformed(_) => LinkErrorCause::default(),
        }
    }
}

/// Why the STOMP handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum StompHandshakeError {
    /// The upstream responded with this ERROR.
    #[error("the login was rejected: {0} (check login, passcode_file and vhost)")]
    LoginRejected(String),
    /// The upstream is an agent that is being drained.
    #[error("that agent is being drained and is not accepting new metrics")]
    Drained,
    /// The upstream is an agent of this version, which has no watermarks and no encoded frames.
    #[error("that agent runs Packetboat {0}, which this release cannot work with: {UPGRADE_REMEDY}")]
    UnsupportedRelease(String),
    /// Neither CONNECTED nor ERROR arrived in time.
    #[error("no response to CONNECT within {} (is this the STOMP port?)", RoundedDuration(*.0))]
    Timeout(Duration),
    /// The connection was lost before the response arrived.
    #[error("no response to CONNECT: {0}")]
    ConnectionLost(UpstreamSessionError),
    /// The response is invalid.
    #[error("invalid response to CONNECT: {0}")]
    InvalidResponse(String),
    /// The login contains a value that CONNECT cannot carry.
    #[error("the {0} contains a newline or NUL, which is not allowed in CONNECT")]
    InvalidHeaderValue(&'static str),
}

impl ClassifyLinkError for StompHandshakeError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::LoginRejected(text) => error_text::classify_error_text(text)
                .unwrap_or(LinkErrorKind::LoginRejected)
                .into(),
            Self::Drained => LinkErrorKind::Drained.into(),
            Self::InvalidResponse(_) => LinkErrorKind::WrongPort.into(),
            Self::ConnectionLost(UpstreamSessionError::Closed(_)) => {
                LinkErrorKind::ClosedWithoutResponse.into()
            }
            Self::ConnectionLost(error) => error.classify(),
            Self::Timeout(_) => LinkErrorKind::Unresponsive.into(),
            Self::InvalidHeaderValue(_) | Self::UnsupportedRelease(_) => LinkErrorCause::default(),
        }
    }
}
