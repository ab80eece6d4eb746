//! Finds out whether Graphite has really restarted. If not, a replay is slower, and a competing consumer leaves out its own
//! copies.
//!
//! Such a consumer has only some of the values of a point. Its replay could overwrite a later value that a competitor
//! has written, which is a price worth paying only if the server has lost its cache.
//!
//! A consumer knows only the competitors in the topology. It replays without evidence beside any other reader.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::sink::graphite::{GraphiteSocketConnector, refuses_before_responding};
use forwarder::{Clock, WallTime};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::timeout;
use topology::model::{Endpoint, is_loopback};

use super::ReplayManager;
use crate::timeouts::TICK_INTERVAL;

/// How long to wait for a server that does not respond, while the link delivers to its other servers.
const UNRESPONSIVE_SERVER_TIMEOUT: Duration = Duration::from_secs(120);

/// A replay that is waiting for evidence.
pub(super) struct EvidenceRequest {
    pub(super) replay: u32,
    pub(super) server: Endpoint,
    pub(super) is_only_server: bool,
    /// When the last delivery that is at risk was made.
    pub(super) delivered_at: WallTime,
}

impl EvidenceRequest {
    /// Whether the server runs on this host, and the host has booted since the delivery.
    fn has_server_rebooted(&self, uptime: Duration, now: WallTime) -> bool {
        is_loopback(&self.server.host) && uptime < now.since(self.delivered_at)
    }
}

impl ReplayManager {
    /// Probes the server of each replay that is waiting for evidence. Never returns.
    pub(super) async fn gather_evidence(&self, network: &dyn GraphiteSocketConnector, clock: &Clock) {
        let probe = async |request: EvidenceRequest| {
            let uptime = Duration::from_secs(clock_gettime(ClockId::Boottime).tv_sec.unsigned_abs());
            if request.has_server_rebooted(uptime, clock.now()) {
                return (request.replay, true);
            }

            let EvidenceRequest { replay, server, is_only_server, .. } = request;
            let patience = if is_only_server {
                Duration::MAX
            } else {
                UNRESPONSIVE_SERVER_TIMEOUT
            };
            let has_restarted = timeout(patience, refuses_before_responding(network, server)).await;
            (replay, has_restarted == Ok(true))
        };

        let mut probes = FuturesUnordered::new();
        let mut probed_replays = BTreeSet::new();
        loop {
            for request in self.coordinator.lock().evidence_requests() {
                if probed_replays.insert(request.replay) {
                    probes.push(probe(request));
                }
            }

            tokio::select! {
                biased;
                Some((replay, has_restarted)) = probes.next() => {
                    probed_replays.remove(&replay);
                    self.update_coordinator(|coordinator| coordinator.on_evidence(replay, has_restarted));
                    self.break_recorded.notify_one();
                }
                _ = timeout(TICK_INTERVAL, self.evidence_needed.notified()) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reboot_is_evidence_only_for_a_server_on_this_host() {
        let has_rebooted = |host: &str, uptime_seconds| {
            let request = EvidenceRequest {
                replay: 1,
                server: Endpoint { host: host.to_owned(), port: 2003 },
                is_only_server: true,
                delivered_at: WallTime(1_000_000),
            };
            request.has_server_rebooted(Duration::from_secs(uptime_seconds), WallTime(1_060_000))
        };

        assert!(has_rebooted("127.0.0.1", 30));
        assert!(!has_rebooted("127.0.0.1", 90));
        assert!(!has_rebooted("graphite.example.net", 30));
    }
}
