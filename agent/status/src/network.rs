//! The quality and the traffic of a link's network path, as the kernel measures them.

use std::time::Duration;

use forwarder::LinkStatus;
use serde::{Deserialize, Serialize};

use crate::LinkStatusView;

/// The path of a link in `/status.json`.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkPathView {
    /// The endpoint that was measured. Of several endpoints, this is the most distant.
    pub address: String,
    /// The smoothed round-trip time.
    pub round_trip_ms: f64,
    /// The round-trip time without queueing.
    pub min_round_trip_ms: f64,
    /// The fraction of the recent segments that were retransmissions.
    pub retransmission_ratio: f64,
    /// Whether the link uses BBR. Only used locally, to choose a remedy.
    #[serde(skip)]
    pub(crate) has_bbr: bool,
    /// Whether the network has recently stopped carrying the link's packets. Only used locally.
    #[serde(skip)]
    pub(crate) is_blocked: bool,
}

/// The traffic of a link in `/status.json`, including TCP/IP headers and retransmissions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LinkTrafficView {
    /// The total since the link started.
    pub sent_bytes: u64,
    /// The same total for the other direction.
    pub received_bytes: u64,
    /// The rate in the last minute.
    pub sent_bytes_per_second: f64,
    /// The same rate for the other direction.
    pub received_bytes_per_second: f64,
}

impl NetworkPathView {
    pub(crate) fn from_link(link: &LinkStatus) -> Option<Self> {
        let (endpoint, quality) = link.path.as_ref()?;
        let milliseconds = |time: Duration| time.as_micros() as f64 / 1000.0;

        Some(Self {
            address: endpoint.to_string(),
            round_trip_ms: milliseconds(quality.round_trip),
            min_round_trip_ms: milliseconds(quality.min_round_trip),
            retransmission_ratio: (quality.retransmission_ratio * 1000.0).round() / 1000.0,
            has_bbr: quality.has_bbr,
            is_blocked: quality.is_blocked,
        })
    }
}

/// The longest round trip among a node's `links`.
pub(crate) fn longest_round_trip_ms(links: &[LinkStatusView]) -> Option<f64> {
    measured_paths(links).map(|path| path.round_trip_ms).reduce(f64::max)
}

/// The highest retransmission ratio among a node's `links`.
pub(crate) fn highest_retransmission_ratio(links: &[LinkStatusView]) -> Option<f64> {
    measured_paths(links)
        .map(|path| path.retransmission_ratio)
        .reduce(f64::max)
}

fn measured_paths(links: &[LinkStatusView]) -> impl Iterator<Item = &NetworkPathView> {
    links.iter().filter_map(|link| link.network.as_ref())
}
