//! Opens the backlog connection of a link only while the link has a backlog.

use std::time::Duration;

use forwarder::{Connect, LinkWatch};
use spool::{LinkIndex, SpoolHandle};
use tokio::time::sleep;

/// How often a link checks whether it still has a backlog.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backlog connection is closed after this many consecutive checks find no backlog.
const MAX_IDLE_POLLS: u32 = 10;
/// After this many consecutive failures, the next hop is assumed to allow only one connection.
const MAX_CONNECT_FAILURES: u32 = 3;

/// An upstream that is connected only while it is needed.
pub(crate) struct OnDemandUplink<C> {
    /// The upstream.
    pub uplink: C,
    /// Decides when the connection is needed.
    pub demand: BacklogConnectionTrigger,
}

/// Decides when a link needs a backlog connection in addition to its connection for fresh batches.
pub(crate) struct BacklogConnectionTrigger {
    spool: SpoolHandle,
    /// The index of the backlog in the spool.
    backlog: LinkIndex,
    /// The state of the first connection. The backlog connection is opened only while the first has a session. No
    /// receipt is required, because backlog batches may be the only traffic that can show that the next hop has
    /// recovered.
    link: LinkWatch,
    /// The number of consecutive attempts that failed while the first connection was up.
    connect_failures: u32,
    /// Whether the first connection reads the same backlog, and can therefore take over.
    has_fallback: bool,
}

impl BacklogConnectionTrigger {
    /// `backlog` is the index of the backlog in `spool`. `link` watches the first connection.
    pub(crate) fn new(spool: SpoolHandle, backlog: LinkIndex, link: LinkWatch) -> Self {
        Self {
            spool,
            backlog,
            link,
            connect_failures: 0,
            has_fallback: true,
        }
    }

    /// For a backlog that only this connection sends. It keeps trying, however often it fails.
    pub(crate) fn without_fallback(self) -> Self {
        Self { has_fallback: false, ..self }
    }

    /// Records the result of a connection attempt. If the next hop accepts only the first connection, that connection
    /// also carries the backlog.
    fn update_connection_fallback(&mut self, is_connected: bool) {
        if is_connected || !self.has_fallback || !self.link.has_session() {
            self.connect_failures = 0;
        } else {
            self.connect_failures += 1;
        }

        if self.connect_failures == MAX_CONNECT_FAILURES {
            tracing::debug!(
                link = self.link.name(),
                failures = self.connect_failures,
                "cannot open a backlog connection; sending the backlog over the first connection"
            );
        }
        let is_single_connection = self.connect_failures >= MAX_CONNECT_FAILURES;
        self.spool
            .set_backlog_lane_disconnected(self.backlog, is_single_connection);
    }

    /// Completes once there is a backlog and the first connection is up.
    async fn wait_for_backlog(&self) {
        loop {
            self.link.wait_for_session().await;
            if self.spool.has_backlog(self.backlog) {
                return;
            }
            self.spool.wait_for_backlog(self.backlog).await;
        }
    }

    /// Completes once the backlog has been empty for a while.
    async fn wait_for_idle(&self) {
        let mut idle_polls = 0;
        while idle_polls < MAX_IDLE_POLLS {
            sleep(BACKLOG_POLL_INTERVAL).await;
            if self.spool.has_backlog(self.backlog) {
                idle_polls = 0;
            } else {
                idle_polls += 1;
            }
        }
    }
}

impl<C: Connect + Sync> Connect for OnDemandUplink<C> {
    type Session = C::Session;
    type Error = C::Error;

    async fn connect(&mut self) -> Result<C::Session, C::Error> {
        self.demand.wait_for_backlog().await;
        let result = self.uplink.connect().await;
        self.demand.update_connection_fallback(result.is_ok());
        result
    }

    fn on_stopped_confirming(&mut self) {
        self.uplink.on_stopped_confirming();
    }

    fn on_delivery(&mut self) {
        self.uplink.on_delivery();
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        tokio::select! {
            biased;
            () = self.uplink.wait_for_preferred_endpoint() => {}
            () = self.demand.wait_for_idle() => {}
        }
    }
}
