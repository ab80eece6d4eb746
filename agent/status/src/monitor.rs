//! Monitors a node's spool, links, peers and clients. This module holds the shared state. `tick` updates it about once
//! per second, and `snapshots` and `json` build responses from it.

mod json;
mod sites;
mod snapshots;
mod tick;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use access::clients::ClientLimiter;
use access::users::UserDirectory;
use delivery::peers::{PeerTracker, RecentClockLag};
use delivery::{NodeRecord, ReadOnlyDelivery};
use forwarder::connect::TlsEndpoint;
use forwarder::stomp::DRAINED_MESSAGE;
use forwarder::{Clock, ClockReading, LinkState, LinkWatch, SteadyTime, WallTime};
use metrics::MetricsError;
use parking_lot::{Mutex, MutexGuard};
use pipeline::ingest::Intake;
use serde::Serialize;
use spool::{
    SpoolClosedError, SpoolHandle, SpoolOpenError, SpoolReadError, SpoolReport, SpoolReportSkewCorrector,
};
use topology::model::Endpoint;

use crate::forecast::SpoolForecast;
use crate::gauges::persistent::MetricsKeptAcrossScrapes;
use crate::health::HealthReportScheduler;
use crate::history::StatusChartHistory;
use crate::inputs::InputActivityTracker;
use crate::losses::LossWarningLimiter;
use crate::next_hop::NextHopDetails;
use crate::outages::OutageTracker;
use crate::peers::PeerMonitor;
use crate::problem_log::ProblemLogger;
use crate::sites::SiteMonitor;
use crate::topology_file::TopologyFileTracker;
use crate::{IncompleteTopologyReload, LinkStatusView, NodeKind};

/// Monitors one node and reports its state. Cheap to clone.
#[derive(Clone)]
pub struct NodeMonitor(Arc<NodeMonitorInner>);

struct NodeMonitorInner {
    intake: Intake,
    spool: SpoolHandle,
    clients: ClientLimiter,
    peers: PeerTracker,
    delivery: ReadOnlyDelivery,
    persistent_metrics: MetricsKeptAcrossScrapes,
    components: Mutex<Arc<MonitoredComponents>>,
    state: Mutex<NodeMonitorState>,
    clock: Clock,
    /// Held by the thread that reads the sequence number records, even after its client disconnects.
    audit_read_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The recent state of a node, as served by its endpoints.
#[derive(Default)]
struct NodeMonitorState {
    skew_corrector: SpoolReportSkewCorrector,
    peers: PeerMonitor,
    sender_clock_lag: RecentClockLag,
    inputs: InputActivityTracker,
    forecast: SpoolForecast,
    /// The report of the last tick.
    latest_report: Option<SpoolReport>,
    history: StatusChartHistory,
    sites: SiteMonitor,
    /// Whether the last watermark update has told the next hops that the agent is drained.
    is_drain_announced: bool,
    memory_file_system: Option<&'static str>,
    /// `None` until the outage list has been read from the spool.
    outages: Option<OutageTracker>,
    loss_warnings: LossWarningLimiter,
    problem_log: ProblemLogger,
    /// When the agent last rejected metrics because it was draining or full.
    last_rejected_at: Option<SteadyTime>,
    /// The latest record of this node, until the next watermark update takes it.
    own_record: Option<NodeRecord>,
    health_reporter: HealthReportScheduler,
    /// The nodes that the latest survey has lost, and when that survey ran.
    lost_nodes: Option<(BTreeMap<String, WallTime>, SteadyTime)>,
    topology: Option<TopologyFileTracker>,
    /// The last incomplete reload, and when it happened.
    stale_topology: Option<(IncompleteTopologyReload, SteadyTime)>,
}

/// The parts of a node that a reload or a drain changes.
pub struct MonitoredComponents {
    /// The node's name and role.
    pub node: NodeIdentity,
    /// Its running links.
    pub links: Vec<MonitoredLink>,
    /// Its users, whose hash files may be unusable.
    pub users: UserDirectory,
    /// When the node stopped accepting metrics.
    pub draining_since_ms: Option<WallTime>,
    /// The addresses to which its links connect without a proxy.
    pub direct_endpoints: Vec<Endpoint>,
}

impl MonitoredComponents {
    /// The TLS endpoints of all links that are not paused.
    pub fn tls_endpoints(&self) -> impl Iterator<Item = &TlsEndpoint> {
        self.links
            .iter()
            .filter(|link| link.watch.status().state != LinkState::Paused)
            .flat_map(|link| &link.next_hops)
            .flat_map(|next_hop| &next_hop.tls_endpoints)
    }
}

/// A link and its next hops.
pub struct MonitoredLink {
    /// The state of the link.
    pub watch: LinkWatch,
    /// The remote nodes.
    pub next_hops: Vec<NextHopDetails>,
}

/// The identity of a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct NodeIdentity {
    /// The name of its mesh.
    pub mesh: String,
    /// The node's name.
    pub name: String,
    /// The node's role.
    pub kind: NodeKind,
    /// Its systemd unit.
    #[serde(skip)]
    pub systemd_unit: String,
}

/// An error while generating a response.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum StatusRenderError {
    #[error(transparent)]
    SpoolClosed(#[from] SpoolClosedError),
    #[error(transparent)]
    Spool(#[from] SpoolReadError),
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    OpenSpool(#[from] SpoolOpenError),
    #[error("failed to generate the response")]
    TaskFailed(#[from] tokio::task::JoinError),
}

impl NodeMonitor {
    /// A monitor for `node`, which has no links yet.
    pub fn new(
        node: NodeIdentity,
        intake: Intake,
        spool: SpoolHandle,
        clients: ClientLimiter,
        peers: PeerTracker,
        delivery: ReadOnlyDelivery,
        clock: Clock,
    ) -> Result<Self, MetricsError> {
        let components = MonitoredComponents {
            node,
            links: Vec::new(),
            users: UserDirectory::without_authentication(),
            draining_since_ms: None,
            direct_endpoints: Vec::new(),
        };
        Ok(Self(Arc::new(NodeMonitorInner {
            persistent_metrics: MetricsKeptAcrossScrapes::new(intake.metrics().registry())?,
            intake,
            spool,
            clients,
            peers,
            delivery,
            components: Arc::new(components).into(),
            state: Mutex::default(),
            clock,
            audit_read_lock: Arc::default(),
        })))
    }

    /// Replaces the monitored components.
    pub fn set_components(&self, components: MonitoredComponents) {
        *self.0.components.lock() = Arc::new(components);
    }

    /// The components of the running topology.
    pub fn components(&self) -> Arc<MonitoredComponents> {
        Arc::clone(&self.0.components.lock())
    }

    /// Reports that the spool is on a file system of this type, which keeps its files only in memory.
    pub fn set_memory_file_system(&self, file_system: &'static str) {
        self.lock_state().memory_file_system = Some(file_system);
    }

    /// Records the `lost_nodes` of a survey. The status lists them, so that `status -t` agrees with `/mesh`.
    pub fn on_survey(&self, lost_nodes: BTreeMap<String, WallTime>) {
        self.lock_state().lost_nodes = Some((lost_nodes, self.0.clock.steady()));
    }

    /// Records the result of a reload. `None` means that the file was fully applied.
    pub fn on_reload(&self, reload: Option<IncompleteTopologyReload>) {
        self.lock_state().stale_topology = reload.map(|reload| (reload, self.0.clock.steady()));
    }

    /// Records that the node loaded the topology with this `fingerprint` from `file`.
    pub fn on_topology_loaded(&self, file: PathBuf, fingerprint: String) {
        let mut state = self.lock_state();

        // Reloading an unchanged topology does not start a rollout.
        let has_changed = state
            .topology
            .as_ref()
            .is_none_or(|topology| topology.fingerprint != fingerprint);
        if has_changed {
            state.topology = Some(TopologyFileTracker::new(file, fingerprint, self.0.clock.steady()));
        }
    }

    /// The path of the node's topology, if it was started from a file.
    pub fn topology_file(&self) -> Option<PathBuf> {
        self.lock_state()
            .topology
            .as_ref()
            .map(|topology| topology.file.clone())
    }

    /// Records the current `fingerprint` of the topology file on disk.
    pub fn on_topology_file_checked(&self, fingerprint: Option<&str>) {
        let mut state = self.lock_state();
        let Some(topology) = &mut state.topology else { return };

        let is_reverted = topology.record_and_check_reverted(fingerprint, self.0.clock.steady());
        let was_rejected = state
            .stale_topology
            .as_ref()
            .is_some_and(|(reload, _)| reload.error.is_some());
        if is_reverted && was_rejected {
            state.stale_topology = None;
        }
    }

    /// The reason why the node is rejecting metrics. `None` if it is accepting them.
    pub fn ingest_rejection_reason(&self) -> Option<&'static str> {
        if self.is_draining() {
            Some(DRAINED_MESSAGE)
        } else if self.0.intake.full_queues().are_all_full() {
            Some("the spool is full")
        } else {
            None
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, NodeMonitorState> {
        self.0.state.lock()
    }

    /// Adjusts `report` for clock steps and for the age of its messages, and returns the current time.
    fn read_clock_and_adjust_report(&self, report: &mut SpoolReport) -> ClockReading {
        let now = self.0.clock.read();
        self.lock_state().skew_corrector.correct_timestamps(report, now);
        report.discount_recent_messages(now.wall);
        now
    }

    fn link_views(&self, now: WallTime) -> Vec<LinkStatusView> {
        let state = self.lock_state();

        let mut views = Vec::new();
        for link in &self.components().links {
            let mut view = LinkStatusView::new(&link.watch, &link.next_hops, &state.forecast, now);
            view.late_seconds
                .take_if(|seconds| state.sender_clock_lag.explains(Duration::from_secs(*seconds)));
            views.push(view);
        }
        views
    }

    /// Whether the agent has stopped accepting metrics. All that it has accepted are then in the spool.
    pub fn is_draining(&self) -> bool {
        self.components().draining_since_ms.is_some()
    }
}
