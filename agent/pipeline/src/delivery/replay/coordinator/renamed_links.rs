//! Follows a link that was renamed. The spool gives its held batches to the new link, which has to replay them.

use forwarder::WallTime;

use super::ReplayCoordinator;
use crate::delivery::replay::state::{ContactBreakCause, GraphiteRestartRecord, RestartRecoveryState};

impl ReplayCoordinator {
    /// Passes what removed links have left unfinished to the links that now write to the same servers.
    pub(super) fn follow_renamed_links(&mut self, now: WallTime) {
        self.reassign_pending_replays();
        self.replay_unsafe_deliveries_of_removed_links(now);
    }

    fn reassign_pending_replays(&mut self) {
        for restart in std::mem::take(&mut self.state.restarts) {
            let is_orphaned =
                restart.state.is_pending() && !self.plan.database_links.contains_key(&restart.link);
            let successors = if is_orphaned {
                self.plan.links_replaying_to(&restart.server)
            } else {
                Vec::new()
            };
            if successors.is_empty() {
                self.state.restarts.push(restart);
                continue;
            }

            for link in successors {
                let state = RestartRecoveryState::Waiting;
                self.state
                    .restarts
                    .push(GraphiteRestartRecord { link, state, ..restart.clone() });
            }
        }
    }

    /// The watches of a removed link end, which is a break.
    fn replay_unsafe_deliveries_of_removed_links(&mut self, now: WallTime) {
        let mut deliveries = Vec::new();
        self.state.delivered_ms.retain(|link, servers| {
            let is_configured = self.plan.database_links.contains_key(link);
            if !is_configured {
                deliveries.extend(std::mem::take(servers));
            }
            is_configured
        });

        for (server, delivered_at) in deliveries {
            for link in self.plan.links_replaying_to(&server) {
                let own_delivery = self.take_last_delivery(&link, &server).unwrap_or(delivered_at);
                self.record_delivery(&link, &server, delivered_at.min(own_delivery));
                self.record_break(&link, &server, ContactBreakCause::LinkReplaced, now);
            }
        }
    }
}
