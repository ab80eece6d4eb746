//! Passes the events at a link's Graphite servers to the coordinator.
//!
//! A link reconnects with backoff, and a server may have restarted by then. After a disconnect, the observer therefore
//! probes at once whether the server is still listening.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use forwarder::sink::graphite::{GraphiteSocketConnector, GraphiteUpstreamEvent, GraphiteUpstreamObserver};
use futures_util::future::join_all;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};
use topology::model::{DatabaseUpstream, Endpoint};

use super::ReplayManager;

/// An exiting process may close its connections before its listening socket, so one successful probe proves nothing.
const REQUIRED_SUCCESSFUL_PROBES: usize = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(150);
/// A booting host refuses connections only until the server starts, so an unreachable host is probed this often.
const UNREACHABLE_PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Observes the Graphite servers of one link or consumer.
pub(crate) struct GraphiteRestartObserver {
    replays: ReplayManager,
    link: String,
    clock: Clock,
    /// Each server, with the signal that wakes its probe loop after a disconnect.
    servers: Vec<(Endpoint, Notify)>,
    on_restart: Box<dyn Fn() + Send + Sync>,
}

impl ReplayManager {
    /// Creates the observer for `link`. It calls `on_restart` each time a server refuses a connection while a restart
    /// awaits its replay, so possibly several times for one restart.
    pub(crate) fn new_restart_observer(
        &self,
        link: &str,
        database: Option<&DatabaseUpstream>,
        clock: &Clock,
        on_restart: impl Fn() + Send + Sync + 'static,
    ) -> Arc<GraphiteRestartObserver> {
        let servers = match database.and_then(DatabaseUpstream::graphite) {
            Some(graphite) => graphite
                .endpoints
                .iter()
                .map(|server| (server.clone(), Notify::new()))
                .collect(),
            None => Vec::new(),
        };

        Arc::new(GraphiteRestartObserver {
            replays: self.clone(),
            link: link.to_owned(),
            clock: clock.clone(),
            servers,
            on_restart: Box::new(on_restart),
        })
    }
}

impl GraphiteUpstreamObserver for GraphiteRestartObserver {
    fn on_event(&self, server: &Endpoint, event: GraphiteUpstreamEvent) {
        self.replays.update_coordinator(|coordinator| {
            coordinator.on_server_event(&self.link, server.to_string(), event, self.clock.now())
        });

        if event == GraphiteUpstreamEvent::Refused && self.replays.has_restart_awaiting_replay() {
            (self.on_restart)();
        }

        if event == GraphiteUpstreamEvent::Disconnected
            && let Some((_, disconnected)) = self.servers.iter().find(|(endpoint, _)| endpoint == server)
        {
            disconnected.notify_one();
        }
    }
}

impl GraphiteRestartObserver {
    /// Runs `link`, and probes its servers in the meantime.
    pub(crate) async fn probe_during<T>(
        &self,
        link: impl Future<Output = T>,
        network: &dyn GraphiteSocketConnector,
    ) -> T {
        let probes = async {
            let probe_loops = self
                .servers
                .iter()
                .map(|(server, disconnected)| self.probe_after_disconnects(server, disconnected, network));
            join_all(probe_loops).await;

            // This is reached only if the link has no Graphite servers.
            pending().await
        };

        tokio::select! {
            biased;
            result = link => result,
            never = probes => never,
        }
    }

    async fn probe_after_disconnects(
        &self,
        server: &Endpoint,
        disconnected: &Notify,
        network: &dyn GraphiteSocketConnector,
    ) -> Infallible {
        loop {
            disconnected.notified().await;

            let mut successful_probes = 0;
            while successful_probes < REQUIRED_SUCCESSFUL_PROBES && self.has_deliveries(server) {
                let probe = timeout(UNREACHABLE_PROBE_INTERVAL, network.connect(server.clone())).await;

                // The outer result is the timeout's, and the inner one is the connection attempt's. `map(drop)` closes
                // a successful connection at once, so that it does not stay open during the sleep.
                match probe.map(|connection| connection.map(drop)) {
                    Ok(Ok(())) => {
                        successful_probes += 1;
                        sleep(PROBE_INTERVAL).await;
                    }
                    Ok(Err(error)) if error.is_connection_refused() => {
                        // This records the restart and forgets the server's deliveries, which ends the inner loop.
                        self.on_event(server, GraphiteUpstreamEvent::Refused)
                    }
                    Ok(Err(_)) => sleep(UNREACHABLE_PROBE_INTERVAL).await,
                    Err(_timed_out) => {}
                }
            }
        }
    }

    /// Whether a restart of `server` could have lost anything.
    fn has_deliveries(&self, server: &Endpoint) -> bool {
        let coordinator = self.replays.coordinator.lock();
        let Some(servers) = coordinator.state.delivered_ms.get(&self.link) else {
            return false;
        };
        servers.contains_key(&server.to_string())
    }
}
