//! Monitors a node's spool, links, peers and clients. Maintains the forecasts and the history, logs losses, and records
//! outages in the spool.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::connect::TlsEndpoint;
use forwarder::stomp::DRAINED_MESSAGE;
use forwarder::{Clock, ClockReading, LinkState, LinkWatch, SteadyTime, WallTime};
use line::InputKind;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use spool::ReportSkewCorrector;
use spool::{
    AuditRecords, ReadConsistency, ReadOnlySpool, Spool, SpoolClosedError, SpoolHandle, SpoolOpenError,
    SpoolReadError, SpoolReport,
};
use tokio::time::timeout;

use crate::clients::ClientLimiter;
use crate::clients::client_errors::ClientErrorKind;
use crate::clients::send_pattern::AnomalousProducer;
use crate::delivery::DeliveryState;
use crate::delivery::watermark::UnverifiedRange;
use crate::delivery::watermark::WatermarkView;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::metrics::MetricsError;
use crate::peers::PeerTracker;
use crate::status::carbon::CarbonMonitor;
use crate::status::forecast::SpoolForecast;
use crate::status::gauges::{PersistentMetrics, ScrapeSnapshot};
use crate::status::health::{HealthReport, HealthReporter};
use crate::status::history::GraphHistory;
use crate::status::inputs::{InputActivityTracker, InputView};
use crate::status::losses::LossWarningLimiter;
use crate::status::next_hop::{NextHop, NextHopCertificate};
use crate::status::outages::OutageTracker;
use crate::status::problem_log::ProblemLog;
use crate::status::topology_file::TopologyFileTracker;
use crate::status::{
    ForecastView, LinkView, NodeKind, NodeStatus, OutageView, StaleTopology, catch_up, health, losses,
    problems,
};
use crate::users::Users;

/// Limits for the recent dead letters on the web page.
const MAX_LISTED_DEAD_LETTERS: usize = 20;
const MAX_DEAD_LETTER_PREVIEW_BYTES: usize = 200;

/// The backlog of a link is late once its oldest metric has waited for this long.
const LATE_BACKLOG_THRESHOLD: Duration = Duration::from_secs(10);

/// Rejected producers may take this long to reconnect.
const PRODUCER_RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// How long a competing consumer that is shutting down is kept waiting while its records are fetched.
const LAST_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);

/// Monitors one node and reports its state. Cheap to clone.
#[derive(Clone)]
pub(crate) struct NodeMonitor(Arc<NodeMonitorInner>);

struct NodeMonitorInner {
    intake: Intake,
    spool: SpoolHandle,
    clients: ClientLimiter,
    peers: PeerTracker,
    delivery: DeliveryState,
    persistent_metrics: PersistentMetrics,
    carbon: CarbonMonitor,
    components: Mutex<Arc<MonitoredComponents>>,
    state: Mutex<MonitorState>,
    clock: Clock,
    /// Held by the thread that reads the sequence number records, even after its client disconnects.
    audit_read_lock: Arc<tokio::sync::Mutex<()>>,
}

/// The recent state of a node, as served by its endpoints.
#[derive(Default)]
struct MonitorState {
    skew_corrector: ReportSkewCorrector,
    inputs: InputActivityTracker,
    forecast: SpoolForecast,
    history: GraphHistory,
    /// `None` until the outage list has been read from the spool.
    outages: Option<OutageTracker>,
    loss_warnings: LossWarningLimiter,
    problem_log: ProblemLog,
    /// When the agent last rejected metrics because it was draining or full.
    last_rejected_at: Option<SteadyTime>,
    health_reporter: HealthReporter,
    topology: Option<TopologyFileTracker>,
    /// The last incomplete reload, and when it happened.
    stale_topology: Option<(StaleTopology, SteadyTime)>,
}

/// The parts of a node that a reload or a drain changes.
pub(crate) struct MonitoredComponents {
    pub node: NodeIdentity,
    pub links: Vec<MonitoredLink>,
    pub users: Users,
    /// When the node stopped accepting metrics.
    pub draining_since_ms: Option<WallTime>,
}

impl MonitoredComponents {
    /// The TLS endpoints of all links that are not paused.
    pub(crate) fn tls_endpoints(&self) -> impl Iterator<Item = &TlsEndpoint> {
        self.links
            .iter()
            .filter(|link| link.watch.status().state != LinkState::Paused)
            .flat_map(|link| &link.next_hops)
            .flat_map(|next_hop| &next_hop.tls_endpoints)
    }
}

/// A link and its next hops.
pub(crate) struct MonitoredLink {
    /// The state of the link.
    pub watch: LinkWatch,
    /// The remote nodes.
    pub next_hops: Vec<NextHop>,
}

/// The identity of a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct NodeIdentity {
    /// The name of its mesh.
    pub mesh: String,
    /// The node's name.
    pub name: String,
    pub kind: NodeKind,
    /// Its systemd unit.
    #[serde(skip)]
    pub systemd_unit: String,
}

/// The content of `/numbers.json`.
#[derive(Debug, Serialize)]
struct AuditResponse {
    #[serde(flatten)]
    node: NodeIdentity,
    #[serde(flatten)]
    account: AuditRecords,
    unverified: Vec<UnverifiedRange>,
}

/// An error while generating a response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StatusResponseError {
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
    pub(crate) fn new(
        node: NodeIdentity,
        intake: Intake,
        spool: SpoolHandle,
        clients: ClientLimiter,
        peers: PeerTracker,
        delivery: DeliveryState,
        clock: Clock,
    ) -> Result<Self, MetricsError> {
        let components = MonitoredComponents {
            node,
            links: Vec::new(),
            users: Users::without_authentication(),
            draining_since_ms: None,
        };
        Ok(Self(Arc::new(NodeMonitorInner {
            persistent_metrics: PersistentMetrics::new(intake.metrics().registry())?,
            carbon: CarbonMonitor::default(),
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
    pub(crate) fn set_components(&self, components: MonitoredComponents) {
        *self.0.components.lock() = Arc::new(components);
    }

    pub(crate) fn components(&self) -> Arc<MonitoredComponents> {
        Arc::clone(&self.0.components.lock())
    }

    pub(crate) fn carbon_monitor(&self) -> &CarbonMonitor {
        &self.0.carbon
    }

    /// Records the result of a reload. `None` means that the file was fully applied.
    pub(crate) fn on_reload(&self, reload: Option<StaleTopology>) {
        self.lock_state().stale_topology = reload.map(|reload| (reload, self.0.clock.steady()));
    }

    /// Records that the node loaded the topology with this `fingerprint` from `file`.
    pub(crate) fn on_topology_loaded(&self, file: PathBuf, fingerprint: String) {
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

    pub(crate) fn topology_file(&self) -> Option<PathBuf> {
        self.lock_state()
            .topology
            .as_ref()
            .map(|topology| topology.file.clone())
    }

    /// Records the current `fingerprint` of the topology file on disk.
    pub(crate) fn record_disk_fingerprint(&self, fingerprint: Option<&str>) {
        let mut state = self.lock_state();
        let Some(topology) = &mut state.topology else { return };

        let is_reverted = topology.record_disk_fingerprint(fingerprint, self.0.clock.steady());
        let was_rejected = state
            .stale_topology
            .as_ref()
            .is_some_and(|(reload, _)| reload.error.is_some());
        if is_reverted && was_rejected {
            state.stale_topology = None;
        }
    }

    fn lock_state(&self) -> MutexGuard<'_, MonitorState> {
        self.0.state.lock()
    }

    /// Updates the forecasts, reports the backlog downstream, and logs losses and stalled links. Called about once per
    /// second.
    pub(crate) async fn tick(&self) -> Result<(), SpoolClosedError> {
        let now = self.0.clock.read();
        self.0.intake.producers().tick(now);
        self.0.intake.cardinality().tick(now);

        if self.is_draining() || self.0.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
            self.lock_state().last_rejected_at = Some(now.steady());
        }

        self.update(false).await
    }

    /// Updates the forecasts one last time before shutdown, and logs every loss that has not been logged yet.
    pub(crate) async fn tick_before_shutdown(&self) -> Result<(), SpoolClosedError> {
        self.update(true).await
    }

    async fn update(&self, is_last: bool) -> Result<(), SpoolClosedError> {
        let since = self.0.clock.now() - losses::WARNING_LOOKBACK;
        let read =
            move |spool: &mut Spool| Ok((spool.report()?, spool.losses(since)?, spool.dir().to_owned()));
        // Read errors are not logged here, because the HTTP endpoints return them.
        let (mut report, losses, dir) = match self
            .0
            .spool
            .read_with_consistency(ReadConsistency::Recent, read)
            .await
        {
            Ok(state) => state,
            Err(SpoolReadError::Failed(_)) => return Ok(()),
            Err(SpoolReadError::Closed(closed)) => return Err(closed),
        };

        let now = self.adjust_for_clock_steps(&mut report);
        self.0
            .peers
            .publish_backlog(report.sender_backlog(now.wall), now.wall);
        self.tick_links(&report, now.wall);
        self.record_sample(&report, now);

        for loss in self
            .lock_state()
            .loss_warnings
            .take_due_losses(&losses, now.steady(), is_last)
        {
            losses::log_loss(loss, &dir);
        }

        // The links stop first during shutdown, which is not an outage.
        if is_last {
            return Ok(());
        }
        self.record_outages(&report, now).await
    }

    fn tick_links(&self, report: &SpoolReport, now: WallTime) {
        let paced_links = self.0.delivery.acks.view().paced_links;
        for MonitoredLink { watch, .. } in &self.components().links {
            let mut late_lines = 0;
            if let Some(link) = report.links.iter().find(|link| link.name == watch.name()) {
                let is_late = link
                    .oldest_ms
                    .is_some_and(|oldest| now.since(oldest) >= LATE_BACKLOG_THRESHOLD);
                // A link that waits for the consumers is not stalled at its next hop.
                if is_late && !paced_links.contains(&link.name) {
                    late_lines = link.backlog.lines.unsigned_abs();
                }
            }

            watch.tick(late_lines);
        }
    }

    /// Logs new problems, and sends a health report downstream if one is due.
    pub(crate) fn report_problems(&self, status: &NodeStatus) {
        let mut state = self.lock_state();
        let now = self.0.clock.steady();
        state.problem_log.log_new_or_worse(&status.problems, now);

        if let Some(report) = state.health_reporter.report_if_due(status, now) {
            self.0.peers.set_own_health(report);
        }
    }

    fn peer_health_reports(&self, now: ClockReading) -> Vec<HealthReport> {
        let reports = self.0.peers.health_reports(now.steady());
        let components = self.components();
        reports
            .into_iter()
            .filter_map(|(peer, json)| HealthReport::parse(peer, &json, &components.node.name))
            .collect()
    }

    /// The watermark and the state of each site whose metrics this node writes.
    fn site_watermarks(&self, spool: &SpoolReport, now: ClockReading) -> Vec<WatermarkView> {
        let forecast = ForecastView::new(&self.lock_state().forecast, spool, now);
        let drain_seconds =
            health::longest_drain_seconds(spool, &forecast, &self.link_views(now.wall), now.wall);

        // This node's own backlog can block a site too.
        let mut reports = self.peer_health_reports(now);
        reports.push(HealthReport {
            name: self.components().node.name.clone(),
            now_ms: now.wall,
            drain_seconds,
            ..HealthReport::default()
        });

        self.0.delivery.watermarks.adjust_for_clock_steps(now);
        let mut sites = self.0.delivery.watermarks.views(now.wall);
        catch_up::fill_missing_etas(&mut sites, &reports, now.wall);
        sites
    }

    /// Adjusts the timestamps in `report` for clock steps, and returns the current time.
    fn adjust_for_clock_steps(&self, report: &mut SpoolReport) -> ClockReading {
        let now = self.0.clock.read();
        self.lock_state().skew_corrector.correct_timestamps(report, now);
        now
    }

    /// The recent history, as JSON.
    pub(crate) fn history_json(&self) -> Result<Bytes, StatusResponseError> {
        let history = self.lock_state().history.to_json(self.0.clock.read());
        encode_json(&history)
    }

    /// The watermarks and send sequence numbers that competing consumers of a broker queue need, as JSON.
    pub(crate) async fn watermarks_json(
        &self,
        is_requester_stopping: bool,
    ) -> Result<Bytes, StatusResponseError> {
        if is_requester_stopping {
            timeout(LAST_RECORDS_TIMEOUT, self.0.delivery.watermarks.fetch_departing_competitor_records())
                .await
                .ok();
        }
        encode_json(&self.0.delivery.watermarks.snapshot_for_competitors())
    }

    /// The latest dead letters, as JSON.
    pub(crate) async fn dead_letters_json(&self) -> Result<Bytes, StatusResponseError> {
        let read = |spool: &mut Spool| {
            spool.latest_dead_letters(MAX_LISTED_DEAD_LETTERS, MAX_DEAD_LETTER_PREVIEW_BYTES)
        };
        let dead_letters = self.0.spool.read(read).await?;
        encode_json(&dead_letters)
    }

    /// Records in the spool the outages that have started, changed or ended.
    async fn record_outages(&self, report: &SpoolReport, now: ClockReading) -> Result<(), SpoolClosedError> {
        if self.lock_state().outages.is_none() {
            let stored_outages = match self.0.spool.read(|spool| spool.outages()).await {
                Ok(outages) => outages,
                Err(SpoolReadError::Failed(_)) => return Ok(()),
                Err(SpoolReadError::Closed(closed)) => return Err(closed),
            };
            self.lock_state().outages = Some(OutageTracker::new(&stored_outages, now));
        }

        let links = self.link_views(now.wall);
        let is_draining = self.is_draining();
        let due_outages = match &mut self.lock_state().outages {
            Some(log) => log.tick(&links, report, is_draining, now),
            None => Vec::new(),
        };
        if due_outages.is_empty() {
            return Ok(());
        }

        let is_persisted = self.0.spool.write_outages(due_outages).await?;
        if is_persisted && let Some(log) = &mut self.lock_state().outages {
            log.mark_persisted(now);
        }
        Ok(())
    }

    fn link_views(&self, now: WallTime) -> Vec<LinkView> {
        let state = self.lock_state();
        self.components()
            .links
            .iter()
            .map(|link| LinkView::new(&link.watch, &link.next_hops, &state.forecast, now))
            .collect()
    }

    /// Updates the forecasts and the history, and records which inputs received metrics.
    fn record_sample(&self, report: &SpoolReport, now: ClockReading) {
        let MonitoredComponents { node, links, .. } = &*self.components();
        let confirmed_by_link = links
            .iter()
            .map(|link| (link.watch.name(), link.watch.status().confirmed_lines));
        let mut accepted_by_input = self.0.intake.metrics().accepted_by_input();
        let mut sent_lines = report.links.iter().map(|link| link.delivered.lines).sum();

        // A consumer's metrics bypass its spool.
        if node.kind == NodeKind::Consumer {
            let lines: u64 = confirmed_by_link.clone().map(|(_, lines)| lines).sum();
            accepted_by_input[InputKind::Queue as usize] += lines;
            sent_lines = lines.cast_signed();
        }

        let mut state = self.lock_state();
        state.inputs.record_counters(accepted_by_input, now.steady());
        state.forecast.update(report, confirmed_by_link, now);
        state
            .history
            .record_sample(report, report.accepted.lines, sent_lines, now.steady());
    }

    /// All metrics in the Prometheus text format.
    pub(crate) async fn render_metrics(&self) -> Result<Bytes, StatusResponseError> {
        let mut report = self.0.spool.report().await?;
        let forecast = self.lock_state().forecast.clone();
        let now = self.adjust_for_clock_steps(&mut report);
        let MonitoredComponents { node, links, users, .. } = &*self.components();

        let mut peers = self.0.peers.views(now);
        peers.retain(|peer| !self.has_paused_link_to(&peer.name));

        let topology = self.lock_state().topology.as_ref().map(|file| file.view(now));
        let is_reload_overdue = topology
            .as_ref()
            .is_some_and(|topology| topology.changed_ms.is_some());
        let is_topology_stale = self.lock_state().stale_topology.is_some() || is_reload_overdue;

        let mut databases = Vec::new();
        for link in links {
            if let Some(database) = link
                .next_hops
                .iter()
                .find_map(|next_hop| next_hop.database.as_deref())
            {
                databases.push((link.watch.name(), database));
            }
        }

        let snapshot = ScrapeSnapshot {
            now: now.wall,
            mesh_name: &node.mesh,
            node_name: &node.name,
            node_kind: node.kind,
            spool: &report,
            forecast: &forecast,
            links: links
                .iter()
                .map(|link| (link.watch.name(), link.watch.status()))
                .collect(),
            next_hop_certificates: NextHopCertificate::for_endpoints(
                self.components().tls_endpoints(),
                now.wall,
            ),
            databases,
            carbon: self.0.carbon.counters(),
            database_restarts: self.0.delivery.replays.state().restarts,
            watermarks: self.site_watermarks(&report, now),
            unverified: self.0.delivery.watermarks.unverified_ranges(),
            duplicate_agents: self.0.delivery.watermarks.duplicate_agents(now.wall),
            acks: self.0.delivery.acks.view(),
            peers,
            peer_health: self.peer_health_reports(now),
            topology_fingerprint: topology.map(|topology| topology.fingerprint),
            clocks: self.0.peers.clocks().views(now),
            clients: &self.0.clients,
            inputs_with_expected_silence: self.inputs_with_expected_silence(),
            anomalous_producers: self.anomalous_producers(now),
            cardinality: self.0.intake.cardinality().view(),
            rules: self.0.intake.rules().views(),
            locked_out_users: users.locked_out_users().len(),
            is_draining: self.is_draining(),
            is_topology_stale,
        };

        self.0.persistent_metrics.update(&snapshot);
        let registry = snapshot.build_registry()?;
        Ok(self.0.intake.metrics().encode_text_with(&registry)?.into())
    }

    /// The node's full status, including its problems.
    pub(crate) async fn read_status(
        &self,
        consistency: ReadConsistency,
    ) -> Result<NodeStatus, StatusResponseError> {
        let read = |spool: &mut Spool| {
            let report = spool.report()?;
            let losses = spool.losses(WallTime::MIN)?;
            let outages = spool.outages()?;
            Ok((report, losses, outages, spool.dir().to_owned()))
        };
        let (mut spool, losses, outages, spool_dir) =
            self.0.spool.read_with_consistency(consistency, read).await?;

        if self.is_draining() && spool.unacknowledged_lines() == 0 {
            // The result of the drain depends on these ranges, so it cannot wait for the next watermark update.
            let unverified_ranges = self.0.spool.read(|spool| spool.unverified_metrics()).await?;
            self.0
                .delivery
                .watermarks
                .set_evicted_metrics(unverified_ranges, Vec::new());
        }

        let now = self.adjust_for_clock_steps(&mut spool);
        let node = self.components().node.clone();
        let forecast = ForecastView::new(&self.lock_state().forecast, &spool, now);
        let links = self
            .link_views(now.wall)
            .into_iter()
            .map(|link| link.with_outage_history(&spool, &forecast, &outages))
            .collect();

        let stale_topology = self.incomplete_reload(now);
        let topology = self.lock_state().topology.as_ref().map(|file| file.view(now));

        let clients = self.0.intake.client_errors().current_errors();
        let (otlp_collisions, troubled_clients) = clients
            .into_iter()
            .partition(|client| client.kind == ClientErrorKind::Collisions);
        let replay_state = self.0.delivery.replays.state();

        let mut status = NodeStatus {
            mesh: node.mesh,
            name: node.name,
            kind: node.kind,
            systemd_unit: node.systemd_unit,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: Some(super::REVISION.to_owned()),
            now_ms: now.wall,
            problems: Vec::new(),
            links,
            forecast,
            outages: OutageView::attribute_losses(outages, &losses),
            losses,
            watermarks: self.site_watermarks(&spool, now),
            unverified: self.0.delivery.watermarks.unverified_ranges(),
            duplicate_agents: self.0.delivery.watermarks.duplicate_agents(now.wall),
            spool_created_ms: self.0.delivery.watermarks.spool_created_at(),
            gaps: self.0.delivery.watermarks.gaps(),
            database_restarts: replay_state.restarts,
            replays: replay_state.replays,
            carbon: self.0.carbon.counters(),
            acks: self.0.delivery.acks.view(),
            peers: self.0.peers.views(now),
            peer_health: self.peer_health_reports(now),
            topology,
            inputs: self.input_views(now),
            clocks: self.0.peers.clocks().views(now),
            producers: self.0.intake.producers().top_producers(now.steady()),
            anomalous_producers: self.anomalous_producers(now),
            series: self.0.intake.cardinality().view(),
            rules: self.0.intake.rules().most_matched_rules(),
            draining_since_ms: self.components().draining_since_ms,
            stale_topology,
            locked_out_users: self.components().users.locked_out_users(),
            certificates: self.0.intake.metrics().certificates(),
            next_hop_certificates: NextHopCertificate::for_endpoints(
                self.components().tls_endpoints(),
                now.wall,
            ),
            client_errors: troubled_clients,
            otlp_collisions,
            spool_dir,
            spool,
        };

        status.problems = problems::diagnose_node(&status);
        Ok(status)
    }

    /// The last reload, if it did not fully apply the topology file.
    fn incomplete_reload(&self, now: ClockReading) -> Option<StaleTopology> {
        let (mut reload, reloaded_at) = self.lock_state().stale_topology.clone()?;
        reload.since_ms = now.to_wall(reloaded_at);
        Some(reload)
    }

    /// The sequence number records, as JSON. Reads the file outside the spool thread, because a million batches take
    /// about a second.
    pub(crate) async fn audit_records_json(&self) -> Result<Bytes, StatusResponseError> {
        let node = self.components().node.clone();
        let dir = self.0.spool.run_on_thread(|spool| spool.dir().to_owned()).await?;
        let unverified = self.0.delivery.watermarks.unverified_ranges();

        let guard = Arc::clone(&self.0.audit_read_lock).lock_owned().await;
        #[expect(
            clippy::disallowed_methods,
            reason = "producers must not wait for it, and one runs at a time"
        )]
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let records = ReadOnlySpool::open_in_owner_process(&dir)?.audit_records()?;
            encode_json(&AuditResponse { node, account: records, unverified })
        });
        task.await?
    }

    /// The reason why the node is rejecting metrics. `None` if it is accepting them.
    pub(crate) fn rejection_reason(&self) -> Option<&'static str> {
        if self.is_draining() {
            Some(DRAINED_MESSAGE)
        } else if self.0.intake.full_queues().are_all_full() {
            Some("the spool is full")
        } else {
            None
        }
    }

    /// Whether the agent rejected metrics recently enough to explain why producers are silent.
    fn has_rejected_recently(&self, now: ClockReading) -> bool {
        self.lock_state()
            .last_rejected_at
            .is_some_and(|rejected_at| now.steady().since(rejected_at) < PRODUCER_RECONNECT_GRACE_PERIOD)
    }

    fn anomalous_producers(&self, now: ClockReading) -> Vec<AnomalousProducer> {
        let mut producers = self.0.intake.producers().anomalous_producers(now);
        if self.has_rejected_recently(now) {
            // Only skewed timestamps are still unexplained.
            producers.retain(|producer| producer.ahead_seconds.is_some());
        }
        producers
    }

    /// The names of the inputs whose clients are all expected to stop.
    fn inputs_with_expected_silence(&self) -> Vec<&'static str> {
        let inputs: Vec<_> = self.lock_state().inputs.last_arrival_times().collect();
        inputs
            .into_iter()
            .filter(|&(input, received_at)| self.0.intake.producers().is_silence_expected(input, received_at))
            .map(|(input, _)| input.as_str())
            .collect()
    }

    fn input_views(&self, now: ClockReading) -> Vec<InputView> {
        let has_rejected_metrics = self.has_rejected_recently(now);
        let stopped_inputs = self.inputs_with_expected_silence();

        let mut inputs = self.lock_state().inputs.views(now);
        for input in &mut inputs {
            if has_rejected_metrics || stopped_inputs.contains(&input.name.as_str()) {
                input.is_quiet = false;
            }
        }
        inputs
    }

    /// Whether a link to the node `name` is paused, in which case its silence is expected.
    fn has_paused_link_to(&self, name: &str) -> bool {
        self.components()
            .links
            .iter()
            .filter(|link| link.watch.status().state == LinkState::Paused)
            .flat_map(|link| &link.next_hops)
            .any(|next_hop| next_hop.name == name)
    }

    fn is_draining(&self) -> bool {
        self.components().draining_since_ms.is_some()
    }
}

fn encode_json(value: &impl Serialize) -> Result<Bytes, StatusResponseError> {
    Ok(serde_json::to_vec(value)?.into())
}
