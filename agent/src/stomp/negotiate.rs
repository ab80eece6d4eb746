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

/// Returns the highest version that both sides support (STOMP 1.2, "Protocol Negotiation"). Defaults to 1.0 if the
/// client lists none.
pub(crate) fn version(connect: &Frame<'_>) -> Result<Version, Refusal> {
    let Some(asked) = connect.header("accept-version") else {
        return Ok(Version::V1_0);
    };
    let accepts = |version: &Version| {
        asked.split(|&octet| octet == b',').any(|one| one.trim_ascii() == version.as_str().as_bytes())
    };
    Version::ALL.into_iter().rev().find(accepts).ok_or_else(|| Refusal::Version(quoted(&asked)))
}

/// Returns the heartbeat intervals of both sides (STOMP 1.2, "Heart-beating"). STOMP 1.0 has no heartbeats.
pub(crate) fn beats(connect: &Frame<'_>, version: Version, settings: &Settings) -> Result<Beats, Refusal> {
    let Some(header) = connect.header("heart-beat").filter(|_| version > Version::V1_0) else {
        return Ok(Beats { ours: None, clients: None });
    };
    let intervals = std::str::from_utf8(&header).ok().and_then(read_intervals);
    let (can_send, wants) = intervals.ok_or_else(|| Refusal::HeartBeat(quoted(&header)))?;
    Ok(Beats {
        ours: agreed_interval(settings.beats_offered, wants),
        clients: agreed_interval(can_send, settings.beats_wished),
    })
}
