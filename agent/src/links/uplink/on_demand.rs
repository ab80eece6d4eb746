//! Opens the backlog connection of a link only while the link has a backlog.

use std::time::Duration;

use forwarder::{Connect, LinkWatch};
use spool::{LinkIndex, SpoolHandle};
use tokio::time::sleep;

/// How often a link checks whether it still has a backlog.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The backlog connection is closed after this many consecutive checks find no backlog.
const IDLE_POLLS_MAX: u32 = 10;
/// After this many consecutive failures, the next hop is assumed to allow only one connection.
const REFUSED_MAX: u32 = 3;

/// An upstream that is connected only while it is needed.
pub(crate) struct WhileNeeded<C> {
    /// The upstream.
    pub uplink: C,
    /// Decides when the connection is needed.
    pub needed: BacklogNeeds,
}

/// Decides when a link needs a backlog connection in addition to its connection for fresh batches.
pub(crate) struct BacklogNeeds {
    spool: SpoolHandle,
    /// The index of the backlog in the spool.
    backlog: LinkIndex,
    /// The state of the first connection. The backlog connection is opened only while the first has a session. No
    /// receipt is required, because backlog batches may be the only traffic that can show that the next hop has
    /// recovered.
    link: LinkWatch,
    /// The number of consecutive attempts that failed while the first connection was up.
    refused: u32,
}

impl BacklogNeeds {
    /// `backlog` is the index of the backlog in `spool`. `link` watches the first connection.
    pub(crate) fn new(spool: SpoolHandle, backlog: LinkIndex, link: LinkWatch) -> Self {
        Self { spool, backlog, link, refused: 0 }
    }

    /// Records the result of a connection attempt. If the next hop accepts only the first connection, that connection
    /// also carries the backlog.
    fn dialled(&mut self, is_connected: bool) {
        if is_connected || !self.link.has_session() {
            self.refused = 0;
        } else {
            self.refused += 1;
        }

        if self.refused == REFUSED_MAX {
            tracing::debug!(
                link = self.link.name(),
                failures = self.refused,
                "cannot open a backlog connection; sending the backlog over the first connection"
            );
        }
        let is_single_connection = self.refused >= REFUSED_MAX;
        self.spool.strand_backlog(self.backlog, is_single_connection);
    }

    /// Completes once there is a backlog and the first connection is up.
    async fn begin(&self) {
        loop {
            self.link.session().await;
            if self.spool.has_backlog(self.backlog) {
                return;
            }
            self.spool.backlog_noticed(self.backlog).await;
        }
    }

    /// Completes once the backlog has been empty for a while.
    async fn end(&self) {
        let mut idle_polls = 0;
        while idle_polls < IDLE_POLLS_MAX {
            sleep(POLL_INTERVAL).await;
            if self.spool.has_backlog(self.backlog) {
                idle_polls = 0;
            } else {
                idle_polls += 1;
            }
        }
    }
}

impl<C: Connect + Sync> Connect for WhileNeeded<C> {
    type Session = C::Session;
    type Error = C::Error;

    async fn connect(&mut self) -> Result<C::Session, C::Error> {
        self.needed.begin().await;
        let result = self.uplink.connect().await;
        self.needed.dialled(result.is_ok());
        result
    }

    fn stopped_confirming(&mut self) {
        self.uplink.stopped_confirming();
    }

    fn worked(&mut self) {
        self.uplink.worked();
    }

    async fn better(&mut self) {
        tokio::select! {
            () = self.uplink.better() => {}
            () = self.needed.end() => {}
        }
    }
}
