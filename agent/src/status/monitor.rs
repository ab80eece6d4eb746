//! Monitors a node's spool, links, peers and clients. Maintains the forecasts and the history, logs losses, and records
//! outages in the spool.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::dial::TlsEndpoint;
use forwarder::stomp::DRAINED;
use forwarder::{Clock, LinkState, LinkWatch, Reading, Steady, Wall};
use line::Input;
use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;
use spool::Stamps;
use spool::{
    Inspection, NumberAccount, OpenError, ReadConsistency, Report, Spool, SpoolClosed, SpoolHandle,
    SpoolReadError,
};
use tokio::time::timeout;

use crate::clients::Clients;
use crate::clients::habits::OddProducer;
use crate::clients::troubled_clients::Trouble;
use crate::delivery::DeliveryState;
use crate::delivery::watermark::CompleteShown;
use crate::delivery::watermark::Unverified;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::metrics::MetricsError;
use crate::peers::Neighbours;
use crate::status::carbon::CarbonMonitor;
use crate::status::forecast::Forecast;
use crate::status::gauges::{Lasting, Moment};
use crate::status::health::{Health, HealthTeller};
use crate::status::history::History;
use crate::status::inputs::{InputShown, Inputs};
use crate::status::losses::LossWarnings;
use crate::status::next_hop::{NextHop, NextHopCertificate};
use crate::status::outages::OutageLog;
use crate::status::problem_log::ProblemLog;
use crate::status::topology_file::TopologyFile;
use crate::status::{
    ForecastShown, LinkShown, NodeKind, OutageShown, StaleTopology, Status, catch_up, health, losses,
    problems,
};
use crate::users::Users;

/// Limits for the recent dead letters on the web page.
const DEAD_LETTERS_SHOWN: usize = 20;
const DEAD_LETTER_BYTES_SHOWN: usize = 200;

/// The backlog of a link is late once its oldest metric has waited for this long.
const LATE_AFTER: Duration = Duration::from_secs(10);

/// Rejected producers may take this long to reconnect.
const PRODUCERS_RETURN: Duration = Duration::from_secs(5 * 60);

/// How long a competing consumer that is shutting down is kept waiting while its records are fetched.
const LAST_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);

/// Monitors one node and reports its state. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Monitor(Arc<Inner>);

struct Inner {
    intake: Intake,
    spool: SpoolHandle,
    clients: Clients,
    neighbours: Neighbours,
    delivery: DeliveryState,
    lasting: Lasting,
    carbon: CarbonMonitor,
    watched: Mutex<Arc<Watched>>,
    recent: Mutex<Recent>,
    clock: Clock,
    /// Held by the thread that reads the sequence number records, even after its client disconnects.
    reading_numbers: Arc<tokio::sync::Mutex<()>>,
}

/// The recent state of a node, as served by its endpoints.
#[derive(Default)]
struct Recent {
    stamps: Stamps,
    inputs: Inputs,
    forecast: Forecast,
    history: History,
    /// `None` until the outage list has been read from the spool.
    outages: Option<OutageLog>,
    warnings: LossWarnings,
    problem_log: ProblemLog,
    /// When the agent last rejected metrics because it was draining or full.
    refused_at: Option<Steady>,
    health: HealthTeller,
    topology: Option<TopologyFile>,
    /// The last incomplete reload, and when it happened.
    stale_topology: Option<(StaleTopology, Steady)>,
}

/// The parts of a node that a reload or a drain changes.
pub(crate) struct Watched {
    pub node: Node,
    pub links: Vec<WatchedLink>,
    pub users: Users,
    /// When the node stopped accepting metrics.
    pub draining_since_ms: Option<Wall>,
}

impl Watched {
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
pub(crate) struct WatchedLink {
    /// The state of the link.
    pub watch: LinkWatch,
    /// The remote nodes.
    pub next_hops: Vec<NextHop>,
}

/// The identity of a node.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct Node {
    /// The name of its mesh.
    pub mesh: String,
    /// The node's name.
    pub name: String,
    pub kind: NodeKind,
    /// Its systemd unit.
    #[serde(skip)]
    pub unit: String,
}

/// The content of `/numbers.json`.
#[derive(Debug, Serialize)]
struct Numbers {
    #[serde(flatten)]
    node: Node,
    #[serde(flatten)]
    account: NumberAccount,
    unverified: Vec<Unverified>,
}

/// An error while generating a response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ShowError {
    #[error(transparent)]
    SpoolClosed(#[from] SpoolClosed),
    #[error(transparent)]
    Spool(#[from] SpoolReadError),
    #[error(transparent)]
    Metrics(#[from] MetricsError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Read(#[from] OpenError),
    #[error("failed to generate the response")]
    Failed(#[from] tokio::task::JoinError),
}

impl Monitor {
    /// A monitor for `node`, which has no links yet.
    pub(crate) fn new(
        node: Node,
        intake: Intake,
        spool: SpoolHandle,
        clients: Clients,
        peers: Neighbours,
        delivery: DeliveryState,
        clock: Clock,
    ) -> Result<Self, MetricsError> {
        let components =
            Watched { node, links: Vec::new(), users: Users::everybody(), draining_since_ms: None };
        Ok(Self(Arc::new(Inner {
            lasting: Lasting::new(intake.metrics().registry())?,
            carbon: CarbonMonitor::default(),
            intake,
            spool,
            clients,
            neighbours: peers,
            delivery,
            watched: Arc::new(components).into(),
            recent: Mutex::default(),
            clock,
            reading_numbers: Arc::default(),
        })))
    }

    /// Replaces the monitored components.
    pub(crate) fn watch(&self, components: Watched) {
        *self.0.watched.lock() = Arc::new(components);
    }

    pub(crate) fn watched(&self) -> Arc<Watched> {
        Arc::clone(&self.0.watched.lock())
    }

    pub(crate) fn carbon(&self) -> &CarbonMonitor {
        &self.0.carbon
    }

    /// Records the result of a reload. `None` means that the file was fully applied.
    pub(crate) fn reloaded(&self, reload: Option<StaleTopology>) {
        self.recent().stale_topology = reload.map(|reload| (reload, self.0.clock.steady()));
    }

    /// Records that the node loaded the topology with this `fingerprint` from `file`.
    pub(crate) fn loaded(&self, file: PathBuf, fingerprint: String) {
        let mut state = self.recent();

        // Reloading an unchanged topology does not start a rollout.
        let has_changed = state.topology.as_ref().is_none_or(|topology| topology.fingerprint != fingerprint);
        if has_changed {
            state.topology = Some(TopologyFile::new(file, fingerprint, self.0.clock.steady()));
        }
    }

    pub(crate) fn topology_file(&self) -> Option<PathBuf> {
        self.recent().topology.as_ref().map(|topology| topology.file.clone())
    }

    /// Records the current `fingerprint` of the topology file on disk.
    pub(crate) fn found_in_file(&self, fingerprint: Option<&str>) {
        let mut state = self.recent();
        let Some(topology) = &mut state.topology else { return };

        let is_reverted = topology.has_now(fingerprint, self.0.clock.steady());
        let was_rejected = state.stale_topology.as_ref().is_some_and(|(reload, _)| reload.fault.is_some());
        if is_reverted && was_rejected {
            state.stale_topology = None;
        }
    }

    fn recent(&self) -> MutexGuard<'_, Recent> {
        self.0.recent.lock()
    }

    /// Updates the forecasts, reports the backlog downstream, and logs losses and stalled links. Called about once per
    /// second.
    pub(crate) async fn tick(&self) -> Result<(), SpoolClosed> {
        let now = self.0.clock.read();
        self.0.intake.producers().tick(now);
        self.0.intake.cardinality().tick(now);

        if self.is_draining() || self.0.intake.full().has(DEFAULT_QUEUE) {
            self.recent().refused_at = Some(now.steady());
        }

        self.update(false).await
    }

    /// Updates the forecasts one last time before shutdown, and logs every loss that has not been logged yet.
    pub(crate) async fn last_tick(&self) -> Result<(), SpoolClosed> {
        self.update(true).await
    }

    async fn update(&self, is_last: bool) -> Result<(), SpoolClosed> {
        let since = self.0.clock.now() - losses::WARNED_WITHIN;
        let read =
            move |spool: &mut Spool| Ok((spool.report()?, spool.losses(since)?, spool.dir().to_owned()));
        // Read errors are not logged here, because the HTTP endpoints return them.
        let (mut report, losses, dir) = match self.0.spool.read_at(ReadConsistency::Recent, read).await {
            Ok(state) => state,
            Err(SpoolReadError::Failed(_)) => return Ok(()),
            Err(SpoolReadError::Closed(closed)) => return Err(closed),
        };

        let now = self.correct(&mut report);
        self.0.neighbours.report(report.waiting(now.wall), now.wall);
        self.tick_links(&report, now.wall);
        self.measure(&report, now);

        for loss in self.recent().warnings.due(&losses, now.steady(), is_last) {
            losses::warn(loss, &dir);
        }

        // The links stop first during shutdown, which is not an outage.
        if is_last {
            return Ok(());
        }
        self.note_outages(&report, now).await
    }

    fn tick_links(&self, report: &Report, now: Wall) {
        let paced_links = self.0.delivery.acks.shown().paced_links;
        for WatchedLink { watch, .. } in &self.watched().links {
            let mut late_lines = 0;
            if let Some(link) = report.links.iter().find(|link| link.name == watch.name()) {
                let is_late = link.oldest_ms.is_some_and(|oldest| now.since(oldest) >= LATE_AFTER);
                // A link that waits for the consumers is not stalled at its next hop.
                if is_late && !paced_links.contains(&link.name) {
                    late_lines = link.backlog.lines.unsigned_abs();
                }
            }

            watch.tick(late_lines);
        }
    }

    /// Logs new problems, and sends a health report downstream if one is due.
    pub(crate) fn tell_problems(&self, status: &Status) {
        let mut state = self.recent();
        let now = self.0.clock.steady();
        state.problem_log.log(&status.problems, now);

        if let Some(report) = state.health.news(status, now) {
            self.0.neighbours.report_health(report);
        }
    }

    fn neighbours_health(&self, now: Reading) -> Vec<Health> {
        let reports = self.0.neighbours.healths(now.steady());
        let components = self.watched();
        reports
            .into_iter()
            .filter_map(|(peer, json)| Health::read(peer, &json, &components.node.name))
            .collect()
    }

    /// The watermark and the state of each site whose metrics this node writes.
    fn sites(&self, spool: &Report, now: Reading) -> Vec<CompleteShown> {
        let forecast = ForecastShown::of(&self.recent().forecast, spool, now);
        let drain_seconds = health::drain_seconds(spool, &forecast, &self.links(now.wall), now.wall);

        // This node's own backlog can block a site too.
        let mut reports = self.neighbours_health(now);
        reports.push(Health {
            name: self.watched().node.name.clone(),
            now_ms: now.wall,
            drain_seconds,
            ..Health::default()
        });

        self.0.delivery.watermarks.follow_clock(now);
        let mut sites = self.0.delivery.watermarks.shown(now.wall);
        catch_up::apply(&mut sites, &reports, now.wall);
        sites
    }

    /// Adjusts the timestamps in `report` for clock steps, and returns the current time.
    fn correct(&self, report: &mut Report) -> Reading {
        let now = self.0.clock.read();
        self.recent().stamps.correct(report, now);
        now
    }

    /// The recent history, as JSON.
    pub(crate) fn history(&self) -> Result<Bytes, ShowError> {
        let history = self.recent().history.shown(self.0.clock.read());
        encode_json(&history)
    }

    /// The watermarks and send sequence numbers that competing consumers of a broker queue need, as JSON.
    pub(crate) async fn watermarks(&self, is_requester_stopping: bool) -> Result<Bytes, ShowError> {
        if is_requester_stopping {
            timeout(LAST_RECORDS_TIMEOUT, self.0.delivery.watermarks.fetch_last_records()).await.ok();
        }
        encode_json(&self.0.delivery.watermarks.for_competitors())
    }

    /// The latest dead letters, as JSON.
    pub(crate) async fn dead_letters(&self) -> Result<Bytes, ShowError> {
        let read = |spool: &mut Spool| spool.latest_dead_letters(DEAD_LETTERS_SHOWN, DEAD_LETTER_BYTES_SHOWN);
        let dead_letters = self.0.spool.read(read).await?;
        encode_json(&dead_letters)
    }

    /// Records in the spool the outages that have started, changed or ended.
    async fn note_outages(&self, report: &Report, now: Reading) -> Result<(), SpoolClosed> {
        if self.recent().outages.is_none() {
            let stored_outages = match self.0.spool.read(|spool| spool.outages()).await {
                Ok(outages) => outages,
                Err(SpoolReadError::Failed(_)) => return Ok(()),
                Err(SpoolReadError::Closed(closed)) => return Err(closed),
            };
            self.recent().outages = Some(OutageLog::new(&stored_outages, now));
        }

        let links = self.links(now.wall);
        let is_draining = self.is_draining();
        let due_outages = match &mut self.recent().outages {
            Some(log) => log.tick(&links, report, is_draining, now),
            None => Vec::new(),
        };
        if due_outages.is_empty() {
            return Ok(());
        }

        let is_persisted = self.0.spool.write_outages(due_outages).await?;
        if is_persisted && let Some(log) = &mut self.recent().outages {
            log.written(now);
        }
        Ok(())
    }

    fn links(&self, now: Wall) -> Vec<LinkShown> {
        let state = self.recent();
        self.watched()
            .links
            .iter()
            .map(|link| LinkShown::of(&link.watch, &link.next_hops, &state.forecast, now))
            .collect()
    }

    /// Updates the forecasts and the history, and records which inputs received metrics.
    fn measure(&self, report: &Report, now: Reading) {
        let Watched { node, links, .. } = &*self.watched();
        let confirmed_by_link =
            links.iter().map(|link| (link.watch.name(), link.watch.status().confirmed_lines));
        let mut accepted_by_input = self.0.intake.metrics().accepted_by_input();
        let mut sent_lines = report.links.iter().map(|link| link.delivered.lines).sum();

        // A consumer's metrics bypass its spool.
        if node.kind == NodeKind::Consumer {
            let lines: u64 = confirmed_by_link.clone().map(|(_, lines)| lines).sum();
            accepted_by_input[Input::Queue as usize] += lines;
            sent_lines = lines.cast_signed();
        }

        let mut state = self.recent();
        state.inputs.take(accepted_by_input, now.steady());
        state.forecast.take(report, confirmed_by_link, now);
        state.history.take(report, report.accepted.lines, sent_lines, now.steady());
    }

    /// All metrics in the Prometheus text format.
    pub(crate) async fn metrics(&self) -> Result<Bytes, ShowError> {
        let mut report = self.0.spool.report().await?;
        let forecast = self.recent().forecast.clone();
        let now = self.correct(&mut report);
        let Watched { node, links, users, .. } = &*self.watched();

        let mut peers = self.0.neighbours.shown(now);
        peers.retain(|peer| !self.is_paused(&peer.name));

        let topology = self.recent().topology.as_ref().map(|file| file.shown(now));
        let is_reload_overdue = topology.as_ref().is_some_and(|topology| topology.changed_ms.is_some());
        let is_topology_stale = self.recent().stale_topology.is_some() || is_reload_overdue;

        let mut databases = Vec::new();
        for link in links {
            if let Some(database) = link.next_hops.iter().find_map(|next_hop| next_hop.database.as_deref()) {
                databases.push((link.watch.name(), database));
            }
        }

        let snapshot = Moment {
            now: now.wall,
            mesh_name: &node.mesh,
            node_name: &node.name,
            node_kind: node.kind,
            spool: &report,
            forecast: &forecast,
            links: links.iter().map(|link| (link.watch.name(), link.watch.status())).collect(),
            next_hop_certificates: NextHopCertificate::all(self.watched().tls_endpoints(), now.wall),
            databases,
            carbon: self.0.carbon.counters(),
            database_restarts: self.0.delivery.replays.state().restarts,
            complete: self.sites(&report, now),
            unverified: self.0.delivery.watermarks.unverified(),
            duplicate_agents: self.0.delivery.watermarks.duplicate_agents(now.wall),
            acks: self.0.delivery.acks.shown(),
            neighbours: peers,
            neighbours_health: self.neighbours_health(now),
            topology: topology.map(|topology| topology.fingerprint),
            clocks: self.0.neighbours.clocks().shown(now),
            clients: &self.0.clients,
            inputs_with_expected_silence: self.inputs_with_expected_silence(),
            odd_producers: self.odd_producers(now),
            series: self.0.intake.cardinality().shown(),
            rules: self.0.intake.rules().shown(),
            locked_out_users: users.locked_out().len(),
            is_draining: self.is_draining(),
            is_topology_stale,
        };

        self.0.lasting.update(&snapshot);
        let registry = snapshot.page()?;
        Ok(self.0.intake.metrics().text_with(&registry)?.into())
    }

    /// The node's full status, including its problems.
    pub(crate) async fn status(&self, consistency: ReadConsistency) -> Result<Status, ShowError> {
        let read = |spool: &mut Spool| {
            let report = spool.report()?;
            let losses = spool.losses(Wall::MIN)?;
            let outages = spool.outages()?;
            Ok((report, losses, outages, spool.dir().to_owned()))
        };
        let (mut spool, losses, outages, spool_dir) = self.0.spool.read_at(consistency, read).await?;

        if self.is_draining() && spool.unacknowledged_lines() == 0 {
            // The result of the drain depends on these ranges, so it cannot wait for the next watermark update.
            let unverified_ranges = self.0.spool.read(|spool| spool.unverified()).await?;
            self.0.delivery.watermarks.set_unacknowledged(unverified_ranges, Vec::new());
        }

        let now = self.correct(&mut spool);
        let node = self.watched().node.clone();
        let forecast = ForecastShown::of(&self.recent().forecast, &spool, now);
        let links = self
            .links(now.wall)
            .into_iter()
            .map(|link| link.with_history(&spool, &forecast, &outages))
            .collect();

        let stale_topology = self.incomplete_reload(now);
        let topology = self.recent().topology.as_ref().map(|file| file.shown(now));

        let clients = self.0.intake.troubled_clients().shown();
        let (otlp_collisions, troubled_clients) =
            clients.into_iter().partition(|client| client.trouble == Trouble::Collisions);
        let replay_state = self.0.delivery.replays.state();

        let mut status = Status {
            mesh: node.mesh,
            name: node.name,
            kind: node.kind,
            unit: node.unit,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: Some(super::REVISION.to_owned()),
            now_ms: now.wall,
            problems: Vec::new(),
            links,
            forecast,
            outages: OutageShown::all(outages, &losses),
            losses,
            complete: self.sites(&spool, now),
            unverified: self.0.delivery.watermarks.unverified(),
            duplicate_agents: self.0.delivery.watermarks.duplicate_agents(now.wall),
            spool_created_ms: self.0.delivery.watermarks.spool_created(),
            gaps: self.0.delivery.watermarks.gaps(),
            database_restarts: replay_state.restarts,
            replays: replay_state.replays,
            carbon: self.0.carbon.counters(),
            acks: self.0.delivery.acks.shown(),
            neighbours: self.0.neighbours.shown(now),
            neighbours_health: self.neighbours_health(now),
            topology,
            inputs: self.inputs(now),
            clocks: self.0.neighbours.clocks().shown(now),
            producers: self.0.intake.producers().shown(now.steady()),
            odd_producers: self.odd_producers(now),
            series: self.0.intake.cardinality().shown(),
            rules: self.0.intake.rules().busiest(),
            draining_since_ms: self.watched().draining_since_ms,
            stale_topology,
            locked_out_users: self.watched().users.locked_out(),
            certificates: self.0.intake.metrics().certificates(),
            next_hop_certificates: NextHopCertificate::all(self.watched().tls_endpoints(), now.wall),
            troubled_clients,
            otlp_collisions,
            spool_dir,
            spool,
        };

        status.problems = problems::find(&status);
        Ok(status)
    }

    /// The last reload, if it did not fully apply the topology file.
    fn incomplete_reload(&self, now: Reading) -> Option<StaleTopology> {
        let (mut reload, reloaded_at) = self.recent().stale_topology.clone()?;
        reload.since_ms = now.to_wall(reloaded_at);
        Some(reload)
    }

    /// The sequence number records, as JSON. Reads the file outside the spool thread, because a million batches take
    /// about a second.
    pub(crate) async fn numbers(&self) -> Result<Bytes, ShowError> {
        let node = self.watched().node.clone();
        let dir = self.0.spool.inspect(|spool| spool.dir().to_owned()).await?;
        let unverified = self.0.delivery.watermarks.unverified();

        let guard = Arc::clone(&self.0.reading_numbers).lock_owned().await;
        #[expect(
            clippy::disallowed_methods,
            reason = "producers must not wait for it, and one runs at a time"
        )]
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let records = Inspection::open_own(&dir)?.numbers()?;
            encode_json(&Numbers { node, account: records, unverified })
        });
        task.await?
    }

    /// The reason why the node is rejecting metrics. `None` if it is accepting them.
    pub(crate) fn refusal(&self) -> Option<&'static str> {
        if self.is_draining() {
            Some(DRAINED)
        } else if self.0.intake.full().all() {
            Some("the spool is full")
        } else {
            None
        }
    }

    /// Whether the agent rejected metrics recently enough to explain why producers are silent.
    fn excuses_silence(&self, now: Reading) -> bool {
        self.recent().refused_at.is_some_and(|rejected_at| now.steady().since(rejected_at) < PRODUCERS_RETURN)
    }

    fn odd_producers(&self, now: Reading) -> Vec<OddProducer> {
        let mut producers = self.0.intake.producers().odd(now);
        if self.excuses_silence(now) {
            // Only skewed timestamps are still unexplained.
            producers.retain(|producer| producer.ahead_seconds.is_some());
        }
        producers
    }

    /// The names of the inputs whose clients are all expected to stop.
    fn inputs_with_expected_silence(&self) -> Vec<&'static str> {
        let inputs: Vec<_> = self.recent().inputs.last_metrics().collect();
        inputs
            .into_iter()
            .filter(|&(input, received_at)| self.0.intake.producers().expects_silence(input, received_at))
            .map(|(input, _)| input.as_str())
            .collect()
    }

    fn inputs(&self, now: Reading) -> Vec<InputShown> {
        let has_rejected_metrics = self.excuses_silence(now);
        let stopped_inputs = self.inputs_with_expected_silence();

        let mut inputs = self.recent().inputs.shown(now);
        for input in &mut inputs {
            if has_rejected_metrics || stopped_inputs.contains(&input.name.as_str()) {
                input.is_quiet = false;
            }
        }
        inputs
    }

    /// Whether a link to the node `name` is paused, in which case its silence is expected.
    fn is_paused(&self, name: &str) -> bool {
        self.watched()
            .links
            .iter()
            .filter(|link| link.watch.status().state == LinkState::Paused)
            .flat_map(|link| &link.next_hops)
            .any(|next_hop| next_hop.name == name)
    }

    fn is_draining(&self) -> bool {
        self.watched().draining_since_ms.is_some()
    }
}

fn encode_json(value: &impl Serialize) -> Result<Bytes, ShowError> {
    Ok(serde_json::to_vec(value)?.into())
}
