//! Follows a link that has a new name or a new address.
//!
//! The spool gives the held batches of a removed link to its successor, which has to replay them. A new address may lead
//! to an older copy of the database, so it is a break too.

use forwarder::{TimeRange, WallTime};

use super::ReplayCoordinator;
use crate::replay::plan::LinkReplaySettings;
use crate::replay::state::{ContactBreakCause, GraphiteRestartRecord, RestartRecoveryState};

impl ReplayCoordinator {
    /// Call this before the links of a new topology deliver anything.
    pub(super) fn follow_moves(&mut self, now: WallTime) {
        let mut new_links: Vec<_> = self.plan.database_links.keys().cloned().collect();
        new_links.retain(|link| !self.state.delivered_ms.contains_key(link));
        let removed_links = self
            .state
            .delivered_ms
            .keys()
            .filter(|link| !self.plan.database_links.contains_key(*link));
        let possible_successions = removed_links.count() * new_links.len();
        if possible_successions > 1 {
            self.abandon_sole_copies();
        }
        self.reassign_pending_replays(&new_links);

        for (link, servers) in self.state.delivered_ms.clone() {
            match self.plan.database_links.get(&link).cloned() {
                // The first reading at the new address shows whether that database needs a replay.
                Some(settings) if settings.is_remote_write() => {}
                Some(settings) => {
                    self.state.unsafe_since_ms.remove(&link);
                    for server in servers.keys().filter(|server| !settings.has_server(server)) {
                        self.record_break(&link, server, ContactBreakCause::Moved, now);
                    }
                }
                None => self.reassign_unsafe_deliveries(&link, &new_links, now),
            }
        }
    }

    /// The links that take over the deliveries of a removed link to `server`: those with the same server, or else the
    /// `new_links` to the same kind of database.
    fn find_successors(&self, server: &str, was_remote_write: bool, new_links: &[String]) -> Vec<String> {
        let select = |is_successor: &dyn Fn(&String, &LinkReplaySettings) -> bool| {
            let links = self.plan.database_links.iter();
            let links = links
                .filter(|(link, settings)| settings.replays_automatically() && is_successor(link, settings));
            Vec::from_iter(links.map(|(link, _)| link.clone()))
        };

        let same_server = select(&|_, settings| settings.has_server(server));
        if !same_server.is_empty() {
            return same_server;
        }
        select(&|link, settings| new_links.contains(link) && settings.is_remote_write() == was_remote_write)
    }

    fn reassign_pending_replays(&mut self, new_links: &[String]) {
        for restart in std::mem::take(&mut self.state.restarts) {
            let mut successors = Vec::new();
            if restart.state.is_pending() && self.link_settings(&restart).is_none() {
                let was_remote_write = restart.cause == ContactBreakCause::Restarted;
                successors = self.find_successors(&restart.server, was_remote_write, new_links);
            }
            if successors.is_empty() {
                self.state.restarts.push(restart);
                continue;
            }

            for link in successors {
                let state = RestartRecoveryState::Waiting;
                self.state.restarts.push(GraphiteRestartRecord {
                    link: Some(link),
                    state,
                    ..restart.clone()
                });
            }
        }
    }

    fn reassign_unsafe_deliveries(&mut self, removed_link: &str, new_links: &[String], now: WallTime) {
        let servers = self.state.delivered_ms.remove(removed_link).unwrap_or_default();
        let unsafe_since = self.state.unsafe_since_ms.remove(removed_link);
        self.needs_saving = true;

        for (server, delivered_at) in servers {
            for link in self.find_successors(&server, unsafe_since.is_some(), new_links) {
                let settings = &self.plan.database_links[&link];
                if settings.is_remote_write() {
                    self.record_remote_write_delivery(&link, &server, unsafe_since.unwrap_or(delivered_at));
                    self.record_delivery(&link, &server, now);
                    continue;
                }

                // The watches of the removed link end, which is a break.
                let cause = if settings.has_server(&server) {
                    ContactBreakCause::LinkReplaced
                } else {
                    ContactBreakCause::Moved
                };
                let first = delivered_at.min(now) - settings.window.unwrap_or_default();
                self.record_loss(&link, &server, cause, TimeRange { first, last: now }, now);
            }
        }
    }
}
