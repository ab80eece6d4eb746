//! Negotiates the protocol version and the heartbeat intervals when a client connects. No I/O.

use std::time::Duration;

use forwarder::stomp::{StompVersion, negotiate_heartbeat_interval, parse_heartbeat_header};

use super::StompServerSettings;
use super::error::StompSessionRejection;
use super::frame::{ClientFrame, redacted_excerpt};

/// The maximum heartbeat interval of each side, or `None` if that side sends no heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct NegotiatedHeartbeats {
    pub(crate) server_interval: Option<Duration>,
    pub(super) client_interval: Option<Duration>,
}

impl NegotiatedHeartbeats {
    /// Neither side sends heartbeats.
    const DISABLED: Self = Self { server_interval: None, client_interval: None };
}

/// Returns the highest version that both sides support (STOMP 1.2, "Protocol Negotiation"). Defaults to 1.0 if the
/// client lists none.
pub(crate) fn select_version(connect: &ClientFrame<'_>) -> Result<StompVersion, StompSessionRejection> {
    let Some(header) = connect.header("accept-version") else {
        return Ok(StompVersion::V1_0);
    };

    for version in StompVersion::ALL.into_iter().rev() {
        let mut client_versions = header.split(|&byte| byte == b',');
        if client_versions.any(|name| name.trim_ascii() == version.as_str().as_bytes()) {
            return Ok(version);
        }
    }
    Err(StompSessionRejection::NoCommonVersion(redacted_excerpt(&header)))
}

/// Returns the heartbeat intervals of both sides (STOMP 1.2, "Heart-beating"). STOMP 1.0 has no heartbeats.
pub(crate) fn select_heartbeats(
    connect: &ClientFrame<'_>,
    version: StompVersion,
    settings: &StompServerSettings,
) -> Result<NegotiatedHeartbeats, StompSessionRejection> {
    if version == StompVersion::V1_0 {
        return Ok(NegotiatedHeartbeats::DISABLED);
    }
    let Some(header) = connect.header("heart-beat") else {
        return Ok(NegotiatedHeartbeats::DISABLED);
    };

    let intervals = std::str::from_utf8(&header).ok().and_then(parse_heartbeat_header);
    let Some((client_offer, client_request)) = intervals else {
        return Err(StompSessionRejection::InvalidHeartbeat(redacted_excerpt(&header)));
    };

    Ok(NegotiatedHeartbeats {
        server_interval: negotiate_heartbeat_interval(settings.offered_heartbeat_interval, client_request),
        client_interval: negotiate_heartbeat_interval(client_offer, settings.requested_heartbeat_interval),
    })
}
