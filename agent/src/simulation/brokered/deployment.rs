//! Runs the sites, the broker, the consumers and Graphite second by second, and checks the watermarks on the way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use delivery::{
    ClockOffsets, GraphiteRestartRecord, RestartRecoveryState, SiteWatermark, UnverifiedRange,
    WatermarkTracker,
};
use forwarder::{Clock, TimeRange, WallTime};
use parking_lot::{Mutex, MutexGuard};
use spool::{DropReason, LinkMode, LossEntry, RawBatch, ReadConsistency, Spool, SpoolLinkReport};
use tempfile::TempDir;
use tokio::time::{Instant, sleep_until};
use topology::Topology;
use topology::model::Mesh;

use super::broker::{BrokerBehaviour, SimulatedBroker, SimulatedBrokerConnector};
use crate::simulation::graphite::{GraphiteReadLedger, incompressible_sample, numbered_line, site_sample};
use crate::simulation::mesh::START_TIME_MS;
use crate::simulation::network::{FIRST_PORT, SimulatedNetwork};
use crate::simulation::node::{SimulatedHost, SimulatedNode};
use crate::simulation::scenario::Scenario;
use crate::simulation::{SECOND, create_spool_dir};

pub(super) const SITES: [&str; 2] = ["us", "asia"];
pub(super) const CONSUMERS: [&str; 2] = ["c1", "c2"];
pub(super) const NODES: [&str; 4] = ["c1", "c2", "us", "asia"];
pub(super) const LARGE_SPOOL_BYTES: u64 = 32 << 20;
/// Space for about 30,000 lines with random names.
pub(super) const SMALL_SPOOL_BYTES: u64 = 1 << 20;
const MAX_BATCH_LINES: usize = 1000;
/// The one-way latency between a consumer and the broker.
pub(super) const LAN_LATENCY: Duration = Duration::from_millis(1);
/// The one-way latency between a site and the broker.
pub(super) const WAN_LATENCY: Duration = Duration::from_millis(50);
const WATERMARK_UPDATE_INTERVAL_SECONDS: u32 = 10;
const WATERMARK_SAVE_INTERVAL_SECONDS: u32 = 60;

#[derive(Debug, Clone)]
pub(super) struct DeploymentSettings {
    pub(super) has_acks: bool,
    /// Whether the broker has no `acks` setting, so that `has_acks` does not apply.
    pub(super) is_negotiated: bool,
    /// Whether the consumers can query each other.
    pub(super) can_query_competitors: bool,
    /// Whether the broker has a second node, and each consumer has its own Graphite server.
    pub(super) is_redundant: bool,
    /// Extra topology keys for the links, and for the consumers.
    pub(super) link_keys: &'static str,
    pub(super) consumer_keys: &'static str,
    /// The items in each site's `aggregates`.
    pub(super) aggregates: String,
    /// The lines per second that each site accepts, and that Graphite reads.
    pub(super) site_rate: usize,
    pub(super) graphite_rate: u32,
    /// The `max_size` of each site's spool.
    pub(super) spool_bytes: u64,
    pub(super) broker: BrokerBehaviour,
}

/// A batch that a site has accepted, and that Graphite has not read completely.
#[derive(Debug, PartialEq)]
struct UnreadBatch {
    site: &'static str,
    accepted_at: WallTime,
    line_numbers: Range<usize>,
}

pub(super) struct SimulatedDeployment {
    /// Changes apply to each node when it starts or reloads.
    pub(super) settings: DeploymentSettings,
    pub(super) graphite: SimulatedNetwork,
    /// Turn this off if the watermarks have to rest on the broker's receipts alone.
    pub(super) checks_watermarks: bool,
    broker: Arc<Mutex<SimulatedBroker>>,
    hosts: BTreeMap<&'static str, SimulatedHost<SimulatedBrokerConnector>>,
    running_nodes: BTreeMap<&'static str, SimulatedNode>,
    unread_batches: VecDeque<UnreadBatch>,
    accepted_lines: usize,
    /// The sites whose spools have been full while they were accepting metrics.
    overflowed_sites: BTreeSet<&'static str>,
    now_ms: Arc<AtomicI64>,
    started_at: Instant,
    elapsed_seconds: u32,
    has_always_had_acks: bool,
    _dir: TempDir,
}

impl SimulatedDeployment {
    pub(super) async fn start(settings: DeploymentSettings) -> Self {
        let mut deployment = Self::new(settings);
        deployment.start_nodes().await;
        deployment
    }

    /// Creates a deployment in which no node has run yet.
    pub(super) fn new(settings: DeploymentSettings) -> Self {
        let dir = create_spool_dir();
        let now_ms = Arc::new(AtomicI64::new(START_TIME_MS));
        let graphite = SimulatedNetwork::start(&Scenario {
            graphite_rate: settings.graphite_rate,
            endpoints: if settings.is_redundant { 2 } else { 1 },
            ..Scenario::default()
        });
        let lan = SimulatedNetwork::start(&Scenario { latency: LAN_LATENCY, ..Scenario::default() });
        let wan = SimulatedNetwork::start(&Scenario { latency: WAN_LATENCY, ..Scenario::default() });

        let broker = Arc::new(Mutex::new(SimulatedBroker::default()));
        broker.lock().behaviour = settings.broker.clone();

        let mut hosts = BTreeMap::new();
        for name in NODES {
            let is_site = SITES.contains(&name);
            let path = if is_site { wan.clone() } else { lan.clone() };
            let host = SimulatedHost {
                connector: SimulatedBrokerConnector::new(Arc::clone(&broker), path, name),
                graphite: graphite.clone(),
                clock: Clock::manual(Arc::clone(&now_ms)),
                dir: dir.path().join(name),
                spool_bytes: if is_site {
                    settings.spool_bytes
                } else {
                    LARGE_SPOOL_BYTES
                },
                name: name.to_owned(),
            };
            hosts.insert(name, host);
        }

        Self {
            has_always_had_acks: settings.has_acks && !settings.is_negotiated,
            settings,
            graphite,
            checks_watermarks: true,
            broker,
            hosts,
            running_nodes: BTreeMap::new(),
            unread_batches: VecDeque::new(),
            accepted_lines: 0,
            overflowed_sites: BTreeSet::new(),
            now_ms,
            started_at: Instant::now(),
            elapsed_seconds: 0,
            _dir: dir,
        }
    }

    fn topology(&self) -> Mesh {
        let DeploymentSettings { has_acks, link_keys: keys, consumer_keys, .. } = self.settings;
        let acks = match (self.settings.is_negotiated, has_acks) {
            (true, _) => "",
            (false, true) => "acks: end-to-end",
            (false, false) => "acks: broker",
        };
        let listen = if self.settings.can_query_competitors {
            "open: true, listen: { http: '0.0.0.0:9614' },"
        } else {
            ""
        };
        let aggregates = &self.settings.aggregates;
        let agents = SITES
            .map(|name| {
                format!(
                    "{name}: {{ host: {name}, forward: {{ to: eu, {keys} }}, aggregates: [{aggregates}] }}"
                )
            })
            .join(", ");
        let is_redundant = self.settings.is_redundant;
        let urls = if is_redundant {
            "[stomp://eu, stomp://eu-2], prefer_first: true"
        } else {
            "[stomp://eu]"
        };
        let port = |name| FIRST_PORT + u16::from(is_redundant && name == CONSUMERS[1]);
        let consumers = CONSUMERS
            .map(|name| {
                format!(
                    "{name}: {{ host: {name}, from: eu, graphite: ['127.0.0.1:{}'], shared_storage: true, {listen} {consumer_keys} }}",
                    port(name)
                )
            })
            .join(", ");

        let text = format!(
            "mesh: sim\nself_metrics: false\nbrokers: {{ eu: {{ urls: {urls}, {acks} }} }}\nagents: {{ {agents} }}\nconsumers: {{ {consumers} }}"
        );
        Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors}"))
    }

    pub(super) fn broker(&self) -> MutexGuard<'_, SimulatedBroker> {
        self.broker.lock()
    }

    pub(super) fn now(&self) -> WallTime {
        WallTime(self.now_ms.load(Ordering::Relaxed))
    }

    pub(super) fn node(&self, name: &str) -> &SimulatedNode {
        &self.running_nodes[name]
    }

    /// Starts the nodes that are not running.
    pub(super) async fn start_nodes(&mut self) {
        self.start_some_nodes(&NODES).await;
    }

    pub(super) async fn start_some_nodes(&mut self, names: &[&str]) {
        let mesh = self.topology();
        for (name, host) in &self.hosts {
            if names.contains(name) && !self.running_nodes.contains_key(name) {
                let node = Box::pin(SimulatedNode::start(host, host.node_setup(&mesh))).await;
                self.running_nodes.insert(name, node);
            }
        }
    }

    pub(super) async fn kill_node(&mut self, name: &str) {
        if let Some(node) = self.running_nodes.remove(name) {
            node.kill().await;
        }
    }

    pub(super) async fn stop_node(&mut self, name: &str) {
        let Some(node) = self.running_nodes.get_mut(name) else {
            return;
        };
        node.running.stop_jobs().await.unwrap();
        node.running.stop_tasks().await.unwrap();
        node.spool.flush_to_links().await.unwrap();

        node.watermark_task.updater.load_records_for_departure().await;
        node.save_watermarks().await;
        self.query_competitors();

        self.kill_node(name).await;
    }

    /// Deletes the directory of a node that is not running.
    pub(super) fn wipe_node(&mut self, name: &str) {
        std::fs::remove_dir_all(&self.hosts[name].dir).ok();
    }

    pub(super) async fn reload_node(&mut self, name: &str) {
        let mesh = self.topology();
        if let Some(node) = self.running_nodes.get_mut(name) {
            node.reload(self.hosts[name].node_setup(&mesh)).await;
        }
    }

    /// Commits `lines` at a site, as far as it accepts them.
    pub(super) async fn accept_lines(&mut self, site: usize, lines: usize) {
        let Some(node) = self.running_nodes.get(SITES[site]) else {
            return;
        };
        if node.is_draining {
            return;
        }

        let spool = &node.spool;
        let is_small = self.settings.spool_bytes == SMALL_SPOOL_BYTES;
        let format_line = if is_small { incompressible_sample } else { site_sample };
        let now = self.now();

        let end = self.accepted_lines + lines;
        while self.accepted_lines < end && !spool.full_queues().are_all_full() {
            let line_numbers = self.accepted_lines..end.min(self.accepted_lines + MAX_BATCH_LINES);
            let text: String = line_numbers.clone().map(|number| format_line(site, number)).collect();
            let batch = RawBatch {
                raw: text.into_bytes(),
                lines: line_numbers.len().try_into().unwrap(),
                accepted_at: TimeRange::from_instant(now),
                timestamps: (now.seconds(), now.seconds()),
                ..RawBatch::default()
            };
            self.accepted_lines = line_numbers.end;
            self.unread_batches
                .push_back(UnreadBatch { site: SITES[site], accepted_at: now, line_numbers });

            spool.write(batch.seal(0)).await.unwrap();

            if is_small {
                let report = spool
                    .read_with_consistency(ReadConsistency::Recent, |spool| spool.report())
                    .await
                    .unwrap();
                // An eviction may already have freed a batch or two.
                let replay_bytes = if report.links[0].replay_lines.is_some() {
                    report.evictable_bytes()
                } else {
                    0
                };
                if report.backlog_headroom_bytes() < SMALL_SPOOL_BYTES / 16 + replay_bytes {
                    self.overflowed_sites.insert(SITES[site]);
                }
            }
        }
    }

    /// Publishes `lines` straight to the broker.
    pub(super) fn publish_lines(&mut self, lines: usize) {
        let numbers = self.accepted_lines..self.accepted_lines + lines;
        self.accepted_lines = numbers.end;
        self.broker().publish_lines(numbers.map(numbered_line).collect());
    }

    /// The number of running sites that send to the private queue.
    pub(super) fn private_link_count(&self) -> usize {
        let sites = SITES.iter().filter_map(|site| self.running_nodes.get(site));
        sites.map(|node| node.delivery.acks.view().private_links.len()).sum()
    }

    /// The mode of each running site.
    pub(super) fn modes(&self) -> Vec<LinkMode> {
        let sites = SITES.iter().filter_map(|site| self.running_nodes.get(site));
        sites.filter_map(|node| node.delivery.acks.mode("eu")).collect()
    }

    /// Starts or cancels the drain of a site.
    pub(super) fn set_draining(&mut self, site: &str, is_draining: bool) {
        if let Some(node) = self.running_nodes.get_mut(site) {
            node.is_draining = is_draining;
            node.spool.set_draining(is_draining);
        }
    }

    /// Whether a spool has been full, so that it may have evicted unacknowledged batches.
    pub(super) fn has_overflowed(&self) -> bool {
        !self.overflowed_sites.is_empty()
    }

    /// Checks that each site counts all that Graphite has not read as undelivered, and evicts only on overflow (I31).
    async fn check_undelivered(&self) {
        for site in SITES {
            let Some(node) = self.running_nodes.get(site) else {
                continue;
            };
            let read = |spool: &mut Spool| Ok((spool.report()?, spool.unverified_metrics()?));
            let (report, unverified) = node.spool.read(read).await.unwrap();
            let link = &report.links[0];

            let lost_lines = report.dropped[&DropReason::AtBroker].lines;
            let unverified_lines: i64 = unverified.iter().map(|range| range.lines).sum();
            let evicted_lines = link.evicted_lines + lost_lines + unverified_lines;
            assert!(
                evicted_lines == 0 || self.overflowed_sites.contains(site),
                "{site} evicted without overflow: {report:?}"
            );

            let numbers = self
                .unread_batches
                .iter()
                .filter(|batch| batch.site == site)
                .flat_map(|batch| batch.line_numbers.clone());
            let unread_lines = self
                .graphite
                .with_ledger(|ledger| numbers.filter(|&number| !ledger.contains_line(number)).count());
            let undelivered_lines = link.backlog.lines + link.unacknowledged.lines + evicted_lines;
            assert!(
                unread_lines <= usize::try_from(undelivered_lines).unwrap(),
                "{site} has {unread_lines} unread: {report:?}"
            );
        }
    }

    /// Lets time pass, with the usual traffic.
    pub(super) async fn run_for_seconds(&mut self, seconds: u32) {
        for _ in 0..seconds {
            for site in 0..SITES.len() {
                self.accept_lines(site, self.settings.site_rate).await;
            }

            self.advance_to_next_second().await;
            let foreign_lines = std::mem::take(&mut self.broker().foreign_lines);
            self.graphite.record_foreign_lines(&foreign_lines);
            self.forget_read_batches();
            tracing::debug!(
                unread = self.unread_lines(),
                queued = self.broker().queued_lines(),
                duplicates = self.duplicates()
            );

            if self.elapsed_seconds % WATERMARK_UPDATE_INTERVAL_SECONDS == 1 {
                self.update_watermarks().await;
                if self.checks_watermarks {
                    self.check_watermarks().await;
                }
                if self.has_always_had_acks {
                    self.check_undelivered().await;
                }
            }
        }
    }

    async fn advance_to_next_second(&mut self) {
        let elapsed = SECOND * u32::try_from(self.started_at.elapsed().as_secs() + 1).unwrap();
        sleep_until(self.started_at + elapsed).await;
        self.now_ms
            .store((WallTime(START_TIME_MS) + elapsed).0, Ordering::Relaxed);
        self.elapsed_seconds += 1;

        for node in self.running_nodes.values() {
            node.spool.tick().await.unwrap();
        }
    }

    fn forget_read_batches(&mut self) {
        self.graphite.with_ledger(|ledger| {
            self.unread_batches
                .retain(|batch| batch.line_numbers.clone().any(|number| !ledger.contains_line(number)));
        });
    }

    /// Stops expecting the batches that `site` accepted during `period`.
    fn forget_batches(&mut self, site: &str, period: RangeInclusive<WallTime>) {
        self.unread_batches
            .retain(|batch| batch.site != site || !period.contains(&batch.accepted_at));
    }

    fn consumer_trackers(&self) -> impl Iterator<Item = &WatermarkTracker> {
        CONSUMERS
            .iter()
            .filter_map(|name| self.running_nodes.get(name))
            .map(|node| &node.delivery.watermarks)
    }

    pub(super) fn consumer_watermarks(&self) -> Vec<SiteWatermark> {
        self.consumer_trackers()
            .flat_map(|tracker| tracker.snapshot(&ClockOffsets::new(), self.now()).sites)
            .collect()
    }

    /// Lets each running consumer query its competitor.
    fn query_competitors(&self) {
        for tracker in self.consumer_trackers() {
            let competitor_name = tracker.plan().competitors[0].name.clone();
            match self.running_nodes.get(&*competitor_name) {
                Some(competitor) if self.settings.can_query_competitors => {
                    tracker.merge_snapshot(
                        competitor.delivery.watermarks.snapshot_for_competitors(),
                        self.now(),
                    );
                    tracker.set_competitor_query_errors(Default::default());
                }
                _ => tracker.set_competitor_query_errors([(competitor_name, "no route".to_owned())].into()),
            }
        }
    }

    async fn update_watermarks(&mut self) {
        for name in NODES {
            self.query_competitors();

            let Some(node) = self.running_nodes.get_mut(name) else {
                continue;
            };
            node.watermark_task.update().await;
            if self.elapsed_seconds % WATERMARK_SAVE_INTERVAL_SECONDS == 1 {
                node.save_watermarks().await;
            }
        }
    }

    /// Checks that no watermark has passed an unread batch, unless a node reports it as lost or unverified (I30).
    async fn check_watermarks(&mut self) {
        for loss in self.losses().await {
            self.forget_batches(&loss.site.unwrap(), loss.accepted_first_ms..=loss.accepted_last_ms);
        }
        for range in self.unverified_ranges() {
            self.forget_batches(&range.node, range.first_ms..=range.last_ms);
        }

        for watermark in self.consumer_watermarks() {
            let Some(complete_until) = watermark.complete_until else {
                continue;
            };
            let skipped_batch = self
                .unread_batches
                .iter()
                .find(|batch| batch.site == watermark.origin && batch.accepted_at < complete_until);
            assert_eq!(skipped_batch, None, "the watermark is early: {watermark:?}");
        }
    }

    /// Runs until the watermarks of all running consumers have passed the present, for at most `seconds`.
    pub(super) async fn wait_for_watermarks(&mut self, seconds: u32) {
        let started_at = self.now();
        loop {
            let late_watermark = self
                .consumer_watermarks()
                .into_iter()
                .find(|watermark| watermark.complete_until.is_none_or(|time| time <= started_at));
            let Some(late_watermark) = late_watermark else { return };

            assert!(
                self.now().since(started_at) < SECOND * seconds,
                "{late_watermark:?} with {} unread: {:?}",
                self.unread_lines(),
                self.link_reports().await
            );
            self.run_for_seconds(1).await;
        }
    }

    /// The age of the oldest unread batch that was accepted at `since` or later.
    pub(super) fn delivery_lag(&self, since: WallTime) -> Duration {
        match self.unread_batches.iter().find(|batch| batch.accepted_at >= since) {
            Some(batch) => self.now().since(batch.accepted_at),
            None => Duration::ZERO,
        }
    }

    pub(super) fn unread_lines(&self) -> usize {
        self.accepted_lines - self.graphite.with_ledger(|ledger| ledger.distinct_lines)
    }

    pub(super) fn accepted_lines(&self) -> usize {
        self.accepted_lines
    }

    /// The lines that Graphite has read and then lost with its cache.
    pub(super) fn lost_in_graphite(&self) -> usize {
        self.graphite.with_ledger(|ledger| ledger.lost_lines.len())
    }

    pub(super) fn restarts(&self) -> Vec<GraphiteRestartRecord> {
        self.running_nodes
            .values()
            .flat_map(|node| node.delivery.replays.state().restarts)
            .collect()
    }

    /// Runs until no replay is pending, for at most `seconds`. Returns whether all restarts are listed as replayed.
    pub(super) async fn wait_for_replays(&mut self, seconds: u32) -> bool {
        let deadline = self.now() + SECOND * seconds;
        while self.restarts().iter().any(|restart| restart.state.is_pending()) {
            assert!(self.now() < deadline, "{:?}", self.restarts());
            self.run_for_seconds(1).await;
        }

        self.restarts()
            .iter()
            .all(|restart| restart.state == RestartRecoveryState::Replayed)
    }

    pub(super) fn duplicates(&self) -> usize {
        self.graphite.with_ledger(GraphiteReadLedger::duplicates)
    }

    pub(super) async fn link_reports(&self) -> Vec<SpoolLinkReport> {
        let mut links = Vec::new();
        for node in self.running_nodes.values() {
            links.extend(node.spool.report().await.unwrap().links);
        }
        links
    }

    pub(super) async fn resent_lines(&self) -> i64 {
        self.link_reports().await.iter().map(|link| link.resent.lines).sum()
    }

    pub(super) async fn losses(&self) -> Vec<LossEntry> {
        let mut losses = Vec::new();
        for node in self.running_nodes.values() {
            losses.extend(
                node.spool
                    .run_on_thread(|spool| spool.losses(WallTime::MIN).unwrap())
                    .await
                    .unwrap(),
            );
        }
        losses
    }

    pub(super) fn unverified_ranges(&self) -> Vec<UnverifiedRange> {
        UnverifiedRange::sort_and_dedup(
            self.running_nodes
                .values()
                .flat_map(|node| node.delivery.watermarks.unverified_ranges()),
        )
    }

    /// Stops the traffic, and checks that within `seconds` Graphite has everything and the sites retain nothing.
    pub(super) async fn drain_and_verify(&mut self, seconds: u32) {
        self.settings.site_rate = 0;
        self.wait_for_watermarks(seconds).await;

        assert_eq!((self.unread_lines(), self.losses().await, self.unverified_ranges()), (0, vec![], vec![]));
        for link in self.link_reports().await {
            assert_eq!(
                (link.backlog.batches, link.unacknowledged.batches, link.unacknowledged_lines()),
                (0, 0, 0)
            );
        }
    }

    /// Like [`Self::drain_and_verify`], if the broker may have lost evicted batches. The sites must report each missing
    /// line.
    pub(super) async fn drain_and_verify_losses(&mut self, seconds: u32) {
        self.settings.site_rate = 0;
        self.wait_for_watermarks(seconds).await;

        let lost_lines: i64 = self.losses().await.iter().map(|loss| loss.lines).sum();
        let unverified_lines: u64 = self
            .unverified_ranges()
            .iter()
            .filter_map(|range| range.metrics)
            .sum();
        assert!(
            self.unread_lines() as u64 <= lost_lines.unsigned_abs() + unverified_lines,
            "{} unread",
            self.unread_lines()
        );
    }
}
