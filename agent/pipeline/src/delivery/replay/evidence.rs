//! Finds out whether Graphite has really restarted, before a competing consumer replays its own copies.
//!
//! Such a consumer has only some of the values of a point. Its replay could overwrite a later value that a competitor
//! has written, which is a price worth paying only if the server has lost its cache.

use std::collections::BTreeSet;
use std::time::Duration;

use forwarder::sink::graphite::{GraphiteSocketConnector, refuses_before_responding};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::timeout;
use topology::model::Endpoint;

use super::{ReplayManager, TICK_INTERVAL};

/// How long to wait for a server that does not respond, while the link delivers to its other servers.
const UNRESPONSIVE_SERVER_TIMEOUT: Duration = Duration::from_secs(120);

/// A replay that is waiting for evidence.
pub(super) struct EvidenceRequest {
    pub(super) replay: u32,
    pub(super) server: Endpoint,
    pub(super) is_only_server: bool,
}

impl ReplayManager {
    /// Probes the server of each replay that is waiting for evidence. Never returns.
    pub(super) async fn gather_evidence(&self, network: &dyn GraphiteSocketConnector) {
        let probe = async |EvidenceRequest { replay, server, is_only_server }| {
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
                }
                _ = timeout(TICK_INTERVAL, self.evidence_needed.notified()) => {}
            }
        }
    }
}
