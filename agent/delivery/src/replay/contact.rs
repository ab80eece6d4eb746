//! Watches each Graphite server from its first delivery until its last delivery is `replay_window` old.
//!
//! The watches belong to the node rather than to a link, so a reload, a pause or a broker outage interrupts none of them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use forwarder::Clock;
use forwarder::sink::graphite::{
    ContactLost, GraphiteContact, GraphiteSocketConnector, GraphiteUpstreamEvent, GraphiteUpstreamObserver,
};
use forwarder::sink::prometheus::DurabilityEvent;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use topology::model::Endpoint;

use super::ReplayManager;
use super::state::ContactBreakCause;

/// A server may pause for this fraction of the window. A longer pause is a break.
const MAX_PAUSE_DIVISOR: u32 = 5;

/// A Graphite process that a link has delivered to. After a DNS change, one server can have two.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WatchedServer {
    pub(super) link: String,
    pub(super) server: String,
    pub(super) address: SocketAddr,
}

impl WatchedServer {
    pub(super) fn is(&self, link: &str, server: &str) -> bool {
        self.link == link && self.server == server
    }
}

/// An idle connection to the Graphite process that has received all unsafe deliveries.
#[derive(Debug)]
pub struct SuspendedWatch {
    /// The watched server.
    pub server: WatchedServer,
    /// The connection.
    pub socket: OwnedFd,
}

#[derive(Debug)]
pub(super) struct WatchState {
    delivered_at: Instant,
    /// Ends the watch, once it is running.
    stop: Option<CancellationToken>,
    /// The connection with which the watch starts, if it continues that of an earlier process.
    inherited_socket: Option<OwnedFd>,
}

impl WatchState {
    pub(super) fn new(inherited_socket: Option<OwnedFd>) -> Self {
        Self { delivered_at: Instant::now(), stop: None, inherited_socket }
    }
}

/// The servers whose latest deliveries are not safe yet.
#[derive(Debug, Default)]
pub(super) struct ContactWatches {
    pub(super) servers: Mutex<BTreeMap<WatchedServer, WatchState>>,
    server_added: Notify,
    /// Moves each watch from `servers` to `suspended`.
    pub(super) suspend: CancellationToken,
    pub(super) suspended: Mutex<Vec<SuspendedWatch>>,
    pub(super) watch_ended: Notify,
}

/// Receives the events of one link or consumer.
pub struct LinkContactObserver {
    replays: ReplayManager,
    link: String,
    clock: Clock,
}

impl GraphiteUpstreamObserver for LinkContactObserver {
    fn on_event(&self, server: &Endpoint, event: GraphiteUpstreamEvent) {
        let Self { replays, link, clock } = self;
        let server = server.to_string();
        match event {
            GraphiteUpstreamEvent::Delivered(address) => {
                replays.on_delivery(WatchedServer { link: link.clone(), server, address }, clock)
            }
            GraphiteUpstreamEvent::Failed => replays.on_break(link, &server, clock),
        }
    }
}

impl LinkContactObserver {
    /// Receives an `event` from the remote write database at `server`.
    pub fn on_durability_event(&self, server: &Endpoint, event: DurabilityEvent) {
        let Self { replays, link, clock } = self;
        replays.update_coordinator(|coordinator| {
            coordinator.on_durability_event(link, &server.to_string(), event, clock.now());
        });

        if matches!(event, DurabilityEvent::Running { .. }) && replays.has_break_awaiting_replay() {
            replays.break_recorded.notify_one();
        }
    }
}

impl ReplayManager {
    /// Creates the observer for the database of `link`.
    pub fn observe_link(&self, link: &str, clock: &Clock) -> Arc<LinkContactObserver> {
        Arc::new(LinkContactObserver {
            replays: self.clone(),
            link: link.to_owned(),
            clock: clock.clone(),
        })
    }

    fn on_delivery(&self, watched: WatchedServer, clock: &Clock) {
        let mut servers = self.watches.servers.lock();
        let WatchedServer { link, server, .. } = &watched;

        // The old address stays watched, so a name that alternates between two addresses moves only once.
        let has_new_address =
            !servers.contains_key(&watched) && servers.keys().any(|other| other.is(link, server));
        self.update_coordinator(|coordinator| {
            if has_new_address {
                coordinator.record_break(link, server, ContactBreakCause::Moved, clock.now());
                self.break_recorded.notify_one();
            }
            coordinator.record_delivery(link, server, clock.now());
        });

        if let Some(state) = servers.get_mut(&watched) {
            state.delivered_at = Instant::now();
        } else if self.coordinator.lock().plan.watch_settings(&watched.link).is_some() {
            servers.insert(watched, WatchState::new(None));
            self.watches.server_added.notify_one();
        }
    }

    /// Requests a replay. The watches of `server` end, so that they do not report the same break again.
    fn on_break(&self, link: &str, server: &str, clock: &Clock) {
        let mut servers = self.watches.servers.lock();
        servers.retain(|watched, state| {
            let is_affected = watched.is(link, server);
            if is_affected && let Some(stop) = &state.stop {
                stop.cancel();
            }
            !is_affected
        });

        let cause = ContactBreakCause::ConnectionLost;
        self.update_coordinator(|coordinator| coordinator.record_break(link, server, cause, clock.now()));
        if self.has_break_awaiting_replay() {
            // The sources keep the pace of the first request that they get, so the probe goes first.
            if self.coordinator.lock().evidence_requests().is_empty() {
                self.break_recorded.notify_one();
            }
            self.evidence_needed.notify_one();
        }
    }

    /// Runs all watches. Never returns.
    pub(super) async fn watch_servers(&self, network: &dyn GraphiteSocketConnector, clock: &Clock) {
        let run_watch = async |watched: WatchedServer, stop: CancellationToken, socket: Option<OwnedFd>| {
            let result = stop
                .run_until_cancelled(self.watch_until_safe(&watched, socket, network))
                .await;
            if result == Some(Err(ContactLost)) {
                self.on_break(&watched.link, &watched.server, clock);
            }
            self.watches.watch_ended.notify_one();
        };

        let mut watches = FuturesUnordered::new();
        loop {
            for (watched, state) in self.watches.servers.lock().iter_mut() {
                if state.stop.is_none() {
                    let stop = state.stop.insert(CancellationToken::new());
                    watches.push(run_watch(watched.clone(), stop.clone(), state.inherited_socket.take()));
                }
            }

            tokio::select! {
                biased;
                () = self.watches.server_added.notified() => {}
                Some(()) = watches.next() => {}
            }
        }
    }

    async fn watch_until_safe(
        &self,
        watched: &WatchedServer,
        inherited_socket: Option<OwnedFd>,
        network: &dyn GraphiteSocketConnector,
    ) -> Result<(), ContactLost> {
        // A reload can change the settings, or turn replays off.
        let settings = || self.coordinator.lock().plan.watch_settings(&watched.link);
        let (window, confirm) = settings().ok_or(ContactLost)?;
        let mut contact = match inherited_socket {
            Some(socket) => GraphiteContact::resume(network, watched.address, confirm, socket)?,
            None => GraphiteContact::open(network, watched.address, confirm).await?,
        };

        loop {
            let unbroken_until = Instant::now();
            contact
                .renew(window / MAX_PAUSE_DIVISOR, self.watches.suspend.cancelled())
                .await?;

            let mut servers = self.watches.servers.lock();
            let Some((window, _)) = settings() else {
                servers.remove(watched);
                return Ok(());
            };
            if servers
                .get(watched)
                .is_some_and(|state| unbroken_until < state.delivered_at + window)
            {
                if !self.watches.suspend.is_cancelled() {
                    continue;
                }

                let socket = contact.suspend()?;
                self.watches
                    .suspended
                    .lock()
                    .push(SuspendedWatch { server: watched.clone(), socket });
                servers.remove(watched);
                return Ok(());
            }

            servers.remove(watched);
            let WatchedServer { link, server, .. } = watched;
            let has_other_watch = servers.keys().any(|other| other.is(link, server))
                || self
                    .watches
                    .suspended
                    .lock()
                    .iter()
                    .any(|other| other.server.is(link, server));
            if !has_other_watch {
                self.update_coordinator(|coordinator| coordinator.take_last_delivery(link, server));
            }
            return Ok(());
        }
    }
}
