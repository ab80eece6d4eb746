//! Negotiates the protocol version and the heartbeat intervals when a client connects. No I/O.

use std::time::Duration;

use forwarder::stomp::{Version, agreed_interval, read_intervals};

use super::Settings;
use super::frame::{Frame, quoted};
use super::refusal::Refusal;

/// The maximum heartbeat interval of each side, or `None` if that side sends no heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Beats {
    pub(crate) ours: Option<Duration>,
    pub(super) clients: Option<Duration>,
}

impl Beats {
    /// Neither side sends heartbeats.
    const DISABLED: Self = Self { ours: None, clients: None };
}

/// Returns the highest version that both sides support (STOMP 1.2, "Protocol Negotiation"). Defaults to 1.0 if the
/// client lists none.
pub(crate) fn version(connect: &Frame<'_>) -> Result<Version, Refusal> {
    let Some(header) = connect.header("accept-version") else {
        return Ok(Version::V1_0);
    };

    for version in Version::ALL.into_iter().rev() {
        let mut client_versions = header.split(|&byte| byte == b',');
        if client_versions.any(|name| name.trim_ascii() == version.as_str().as_bytes()) {
            return Ok(version);
        }
    }
    Err(Refusal::Version(quoted(&header)))
}

/// Returns the heartbeat intervals of both sides (STOMP 1.2, "Heart-beating"). STOMP 1.0 has no heartbeats.
pub(crate) fn beats(connect: &Frame<'_>, version: Version, settings: &Settings) -> Result<Beats, Refusal> {
    if version == Version::V1_0 {
        return Ok(Beats::DISABLED);
    }
    let Some(header) = connect.header("heart-beat") else {
        return Ok(Beats::DISABLED);
    };

    let intervals = std::str::from_utf8(&header).ok().and_then(read_intervals);
    let Some((client_offer, client_request)) = intervals else {
        return Err(Refusal::HeartBeat(quoted(&header)));
    };

    Ok(Beats {
        ours: agreed_interval(settings.beats_offered, client_request),
        clients: agreed_interval(client_offer, settings.beats_wished),
    })
}
