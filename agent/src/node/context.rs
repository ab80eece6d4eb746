//! The components that live as long as the node.

use std::sync::Arc;

use delivery::DeliveryTrackers;
use delivery::peers::PeerTracker;
use forwarder::Clock;
use metrics::NodeMetrics;
use pipeline::ingest::Intake;
use spool::SpoolHandle;
use tokio::sync::watch;

use crate::node::admin::AdminStateStore;
use crate::node::auth::ListenerAuth;
use crate::node::competitor_query::CompetitorQueryConfig;

/// The node components that all jobs share.
#[derive(Clone)]
pub(crate) struct NodeContext {
    pub(crate) clock: Clock,
    pub(crate) metrics: Arc<NodeMetrics>,
    /// Uses the backlog indexes of the current setup.
    pub(crate) spool: SpoolHandle,
    pub(crate) intake: Intake,
    pub(crate) peers: PeerTracker,
    pub(crate) delivery: DeliveryTrackers,
    pub(super) auth: ListenerAuth,
    pub(super) admin_state: AdminStateStore,
    pub(super) peer_query_config: watch::Sender<CompetitorQueryConfig>,
}
