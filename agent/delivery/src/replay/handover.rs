//! Passes the watches of the Graphite servers to the node's next process, so that a clean restart is no break (I32).
//!
//! systemd keeps one connection per server open in the meantime. If the server still responds on it, it is the same
//! process, and it still has its cache.

use std::future::ready;
use std::os::fd::OwnedFd;
use std::time::Duration;

use files::state_file::UnreadableFile;
use forwarder::Clock;
use forwarder::sink::graphite::{ContactLost, GraphiteContact, GraphiteSocketConnector};
use futures_util::future::join_all;
use tokio::time::timeout;

use super::ReplayManager;
use super::contact::{SuspendedWatch, WatchState, WatchedServer};
use super::state::DatabaseRecoveryHistory;

/// How long a stop or a start waits for a server. Without its response, the restart is a break.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl ReplayManager {
    /// Ends all watches, and returns their connections. Call this after the last delivery.
    pub async fn suspend_watches(&self) -> Vec<SuspendedWatch> {
        let watches = &self.watches;
        watches.suspend.cancel();

        let wait_for_all = async {
            while !watches.servers.lock().is_empty() {
                watches.watch_ended.notified().await;
            }
        };
        timeout(RESPONSE_TIMEOUT, wait_for_all).await.ok();

        // A server with two addresses needs both watches.
        let unfinished = watches.servers.lock();
        let mut suspended = std::mem::take(&mut *watches.suspended.lock());
        suspended.retain(|watch| {
            !unfinished
                .keys()
                .any(|other| watch.server.is(&other.link, &other.server))
        });
        suspended
    }

    /// Continues from the state and the watches of an earlier process. Call this after [`Self::reconfigure`], and before
    /// the first delivery.
    pub async fn restore(
        &self,
        saved_state: Result<DatabaseRecoveryHistory, UnreadableFile>,
        mut watches: Vec<SuspendedWatch>,
        network: &dyn GraphiteSocketConnector,
        clock: &Clock,
    ) {
        // The saved state may lack a break.
        if !saved_state.as_ref().is_ok_and(|state| state.has_stopped_cleanly) {
            watches.clear();
        }

        let check = async |SuspendedWatch { server, socket }| {
            let result = timeout(RESPONSE_TIMEOUT, self.check_contact(&server, socket, network)).await;
            (server, result.unwrap_or(Err(ContactLost)))
        };
        let mut unbroken = Vec::new();
        let mut broken = Vec::new();
        for (server, result) in join_all(watches.into_iter().map(check)).await {
            match result {
                Ok(socket) => unbroken.push(SuspendedWatch { server, socket }),
                Err(ContactLost) => broken.push(server),
            }
        }
        unbroken.retain(|watch| !broken.iter().any(|other| watch.server.is(&other.link, &other.server)));

        let mut still_watched = Vec::new();
        for SuspendedWatch { server, socket } in unbroken {
            tracing::info!(
                link = server.link,
                server = server.server,
                "Graphite has kept running during the restart, so no replay is needed"
            );
            self.watches
                .servers
                .lock()
                .insert(server.clone(), WatchState::new(Some(socket)));
            still_watched.push(server);
        }
        self.update_coordinator(|coordinator| coordinator.restore(saved_state, &still_watched, clock.now()));
    }

    /// Replaces `socket` with a new connection to the same process.
    async fn check_contact(
        &self,
        server: &WatchedServer,
        socket: OwnedFd,
        network: &dyn GraphiteSocketConnector,
    ) -> Result<OwnedFd, ContactLost> {
        let (_, confirm) = self
            .coordinator
            .lock()
            .plan
            .watch_settings(&server.link)
            .ok_or(ContactLost)?;

        let mut contact = GraphiteContact::resume(network, server.address, confirm, socket)?;
        contact.renew(RESPONSE_TIMEOUT, ready(())).await?;
        contact.suspend()
    }
}
