//! Runs the sites, the broker, the consumers and Graphite second by second, and checks the watermarks on the way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use forwarder::{Clock, Period, Wall};
use parking_lot::{Mutex, MutexGuard};
use spool::{DropReason, LinkReport, Loss, RawBatch, ReadConsistency, Spool};
use tempfile::TempDir;
use tokio::time::{Instant, sleep_until};
use topology::Topology;
use topology::model::Mesh;

use super::broker::{Behaviour, Broker, Dialler};
use super::node::{Host, Node};
use crate::delivery::replay::state::{DatabaseRestart, ReplayState, RestartState};
use crate::delivery::watermark::{Saved, Unverified, WatermarkTracker};
use crate::simulation::SECOND;
use crate::simulation::graphite::{incompressible_sample, sample};
use crate::simulation::mesh::BEGIN_MS;
use crate::simulation::network::{FIRST_PORT, World};
use crate::simulation::scenario::Scenario;

pub(super) const SITES: [&str; 2] = ["us", "asia"];
pub(super) const CONSUMERS: [&str; 2] = ["c1", "c2"];
pub(super) const NODES: [&str; 4] = ["c1", "c2", "us", "asia"];
pub(super) const LARGE_SPOOL: u64 = 32 << 20;
/// Space for about 30,000 lines with random names.
pub(super) const SMALL_SPOOL: u64 = 1 << 20;

#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) has_acks: bool,
    /// Whether the consumers can query each other.
    pub(super) consumers_meet: bool,
    /// Extra topology keys for the links.
    pub(super) keys: &'static str,
    /// The lines per second that each site accepts, and that Graphite reads.
    pub(super) site_rate: usize,
    pub(super) graphite_rate: u32,
    /// The `max_size` of each site's spool.
    pub(super) spool_bytes: u64,
    pub(super) broker: Behaviour,
}

pub(super) struct Deployment {
    /// Changes apply to each node when it starts or reloads.
    pub(super) settings: Settings,
    pub(super) graphite: World,
    broker: Arc<Mutex<Broker>>,
    hosts: BTreeMap<&'static str, Host>,
    running: BTreeMap<&'static str, Node>,
    /// The batches that Graphite has not read: their site, accept time and line numbers.
    unread: VecDeque<(&'static str, Wall, Range<usize>)>,
    accepted: usize,
    /// The sites whose spools have been full while they were accepting metrics.
    overflowed: BTreeSet<&'static str>,
    now_ms: Arc<AtomicI64>,
    began: Instant,
    seconds: u32,
    has_always_had_acks: bool,
    _dir: TempDir,
}

impl Deployment {
    pub(super) fn start(settings: Settings) -> Self {
        let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir()).unwrap();
        let graphite = World::start(&Scenario { rate: settings.graphite_rate, ..Scenario::default() });
        let [lan, wan] = [1, 50]
            .map(|ms| World::start(&Scenario { delay: Duration::from_millis(ms), ..Scenario::default() }));
        let (now_ms, broker) = (Arc::new(AtomicI64::new(BEGIN_MS)), Arc::<Mutex<Broker>>::default());
        broker.lock().behaviour = settings.broker.clone();
        let host = |name: &str| Host {
            dialler: Dialler {
                broker: Arc::clone(&broker),
                path: if SITES.contains(&name) { &wan } else { &lan }.clone(),
                node: name.to_owned(),
            },
            graphite: graphite.clone(),
            clock: Clock::manual(Arc::clone(&now_ms)),
            dir: dir.path().join(name),
            spool_bytes: if SITES.contains(&name) { settings.spool_bytes } else { LARGE_SPOOL },
            saved: Saved::default(),
            replay_state: ReplayState::default(),
        };
        let (hosts, (running, unread)) = (NODES.map(|name| (name, host(name))).into(), Default::default());
        let mut deployment = Self {
            has_always_had_acks: settings.has_acks,
            settings,
            graphite,
            broker,
            hosts,
            running,
            unread,
            accepted: 0,
            overflowed: BTreeSet::new(),
            now_ms,
            began: Instant::now(),
            seconds: 0,
            _dir: dir,
        };
        deployment.start_nodes();
        deployment
    }

    fn topology(&self) -> Mesh {
        let Settings { has_acks, keys, .. } = self.settings;
        let acks = if has_acks { "end-to-end" } else { "broker" };
        let agents =
            SITES.map(|it| format!("{it}: {{ host: {it}, forward: {{ to: eu, {keys} }} }}")).join(", ");
        let consumers = CONSUMERS
            .map(|it| format!("{it}: {{ host: {it}, from: eu, graphite: ['127.0.0.1:{FIRST_PORT}'] }}"))
            .join(", ");
        let text = format!(
            "mesh: sim\nbrokers: {{ eu: {{ urls: [stomp://eu], acks: {acks} }} }}\nagents: {{ {agents} }}\nconsumers: {{ {consumers} }}"
        );
        Topology::parse(&text).unwrap_or_else(|faults| panic!("{text}\n{faults}"))
    }

    pub(super) fn broker(&self) -> MutexGuard<'_, Broker> {
        self.broker.lock()
    }

    pub(super) fn now(&self) -> Wall {
        Wall(self.now_ms.load(Ordering::Relaxed))
    }

    pub(super) fn node(&self, name: &str) -> &Node {
        &self.running[name]
    }

    /// Starts the nodes that are not running.
    pub(super) fn start_nodes(&mut self) {
        let mesh = self.topology();
        for (name, host) in &self.hosts {
            self.running.entry(name).or_insert_with(|| Node::start(host.clone(), &mesh));
        }
    }

    pub(super) async fn kill(&mut self, name: &str) {
        if let Some(node) = self.running.remove(name) {
            self.hosts.get_mut(name).unwrap().replay_state = node.delivery.replays.state();
            node.kill().await;
        }
    }

    pub(super) async fn stop(&mut self, name: &str) {
        let Some(node) = self.running.get_mut(name) else { return };
        node.stop_jobs().await;
        node.updater.load_last_records().await;
        self.hosts.get_mut(name).unwrap().saved = node.delivery.watermarks.for_file();
        self.exchange_records();
        self.kill(name).await;
        self.hosts.get_mut(name).unwrap().replay_state.has_stopped_cleanly = true;
    }

    /// Deletes the directory of a node that is not running.
    pub(super) fn wipe(&mut self, name: &str) {
        let host = self.hosts.get_mut(name).unwrap();
        std::fs::remove_dir_all(&host.dir).ok();
        host.saved = Saved::default();
        host.replay_state = ReplayState::default();
    }

    pub(super) async fn reload(&mut self, name: &str) {
        let mesh = self.topology();
        if let Some(node) = self.running.get_mut(name) {
            node.reload(&mesh).await;
        }
    }

    /// Commits `lines` at a site, as far as it accepts them.
    pub(super) async fn accept(&mut self, site: usize, lines: usize) {
        let Some(Node { spool, is_draining: false, .. }) = self.running.get(SITES[site]) else { return };
        let is_small = self.settings.spool_bytes == SMALL_SPOOL;
        let line = if is_small { incompressible_sample } else { sample };
        let now = self.now();

        let end = self.accepted + lines;
        while self.accepted < end && !spool.full().all() {
            let numbers = self.accepted..end.min(self.accepted + 1000);
            let raw = String::from_iter(numbers.clone().map(|number| line(site, number))).into_bytes();
            let lines = numbers.len().try_into().unwrap();
            let batch = RawBatch { raw, lines, accepted_at: Period::at(now), ..RawBatch::default() };
            self.accepted = numbers.end;
            self.unread.push_back((SITES[site], now, numbers));

            spool.write(batch.seal(0)).await.unwrap();

            if is_small {
                let report = spool.read_at(ReadConsistency::Recent, |spool| spool.report()).await.unwrap();
                // An eviction may already have freed a batch or two.
                if report.free_bytes() < SMALL_SPOOL / 16 {
                    self.overflowed.insert(SITES[site]);
                }
            }
        }
    }

    /// Starts or cancels the drain of a site.
    pub(super) fn set_draining(&mut self, site: &str, is_draining: bool) {
        if let Some(node) = self.running.get_mut(site) {
            node.is_draining = is_draining;
            node.spool.set_draining(is_draining);
        }
    }

    /// Whether a spool has been full, so that it may have evicted unacknowledged batches.
    pub(super) fn has_overflowed(&self) -> bool {
        !self.overflowed.is_empty()
    }

    /// Checks that each site counts all that Graphite has not read as undelivered, and evicts only on overflow (I31).
    async fn check_undelivered(&self) {
        for site in SITES {
            let Some(node) = self.running.get(site) else { continue };
            let read = |spool: &mut Spool| Ok((spool.report()?, spool.unverified()?));
            let (report, unverified) = node.spool.read(read).await.unwrap();
            let link = &report.links[0];

            let lost = report.dropped[&DropReason::AtBroker].lines;
            let evicted = link.evicted_lines + lost + unverified.iter().map(|range| range.lines).sum::<i64>();
            assert!(
                evicted == 0 || self.overflowed.contains(site),
                "{site} evicted without overflow: {report:?}"
            );

            let lines =
                self.unread.iter().filter(|(of, ..)| *of == site).flat_map(|(.., lines)| lines.clone());
            let unread = self.graphite.ledger(|ledger| lines.filter(|&line| !ledger.has(line)).count());
            let undelivered = link.backlog.lines + link.unacknowledged.lines + evicted;
            assert!(
                unread <= usize::try_from(undelivered).unwrap(),
                "{site} has {unread} unread: {report:?}"
            );
        }
    }

    /// Lets time pass, with the usual traffic.
    pub(super) async fn run(&mut self, seconds: u32) {
        for _ in 0..seconds {
            for site in 0..SITES.len() {
                self.accept(site, self.settings.site_rate).await;
            }
            let elapsed = SECOND * u32::try_from(self.began.elapsed().as_secs() + 1).unwrap();
            sleep_until(self.began + elapsed).await;
            self.now_ms.store((Wall(BEGIN_MS) + elapsed).0, Ordering::Relaxed);
            self.seconds += 1;
            for node in self.running.values() {
                node.spool.tick().await.unwrap();
            }
            self.graphite
                .ledger(|ledger| self.unread.retain(|(.., lines)| !lines.clone().all(|it| ledger.has(it))));
            tracing::debug!(
                unread = self.unread(),
                queued = self.broker().queued_lines(),
                duplicates = self.duplicates()
            );
            if self.seconds % 10 == 1 {
                self.update_watermarks().await;
                if self.has_always_had_acks {
                    self.check_undelivered().await;
                }
            }
        }
    }

    fn consumers(&self) -> impl Iterator<Item = &WatermarkTracker> {
        CONSUMERS.iter().filter_map(|name| Some(&self.running.get(name)?.delivery.watermarks))
    }

    fn exchange_records(&self) {
        for own in self.consumers() {
            let other = own.plan().competitors[0].name.clone();
            let reached = self.running.get(&*other).filter(|_| self.settings.consumers_meet);
            reached.inspect(|it| own.learn(it.delivery.watermarks.for_competitors(), self.now()));
            own.set_unasked(reached.is_none().then(|| (other, "no route".to_owned())).into_iter().collect());
        }
    }

    /// Updates the watermarks, and checks that none has passed an unread batch that no node reports (I30).
    async fn update_watermarks(&mut self) {
        for name in NODES {
            self.exchange_records();
            let Some(node) = self.running.get_mut(name) else { continue };
            node.updater.round().await;
            if self.seconds % 60 == 1 {
                self.hosts.get_mut(name).unwrap().saved = node.delivery.watermarks.for_file();
            }
        }
        let lost = self
            .losses()
            .await
            .into_iter()
            .map(|it| (it.site.unwrap(), it.accepted_first_ms..=it.accepted_last_ms));
        for (site, period) in
            lost.chain(self.unverified().into_iter().map(|it| (it.node, it.first_ms..=it.last_ms)))
        {
            self.unread.retain(|(of, at, _)| *of != site || !period.contains(at));
        }
        for shown in self.consumers().flat_map(|it| it.shown(self.now())) {
            let passed =
                self.unread.iter().find(|(site, at, _)| *site == shown.origin && Some(*at) < shown.until_ms);
            assert_eq!(passed, None, "the watermark is early: {shown:?}");
        }
    }

    /// Runs until the watermarks of all running consumers have passed the present, for at most `seconds`.
    pub(super) async fn catch_up(&mut self, seconds: u32) {
        let began = self.now();
        loop {
            let late =
                self.consumers().flat_map(|it| it.shown(self.now())).find(|it| it.until_ms <= Some(began));
            let Some(late) = late else { return };
            assert!(
                self.now().since(began) < SECOND * seconds,
                "{late:?} with {} unread: {:?}",
                self.unread(),
                self.links().await
            );
            self.run(1).await;
        }
    }

    /// The age of the oldest unread batch that was accepted at `since` or later.
    pub(super) fn lag(&self, since: Wall) -> Duration {
        self.unread
            .iter()
            .find(|(_, at, _)| *at >= since)
            .map_or(Duration::ZERO, |(_, at, _)| self.now().since(*at))
    }

    pub(super) fn unread(&self) -> usize {
        self.accepted - self.graphite.ledger(|it| it.distinct)
    }

    pub(super) fn accepted(&self) -> usize {
        self.accepted
    }

    /// The lines that Graphite has read and then lost with its cache.
    pub(super) fn lost_in_graphite(&self) -> usize {
        self.graphite.ledger(|ledger| ledger.lost.len())
    }

    pub(super) fn restarts(&self) -> Vec<DatabaseRestart> {
        self.running.values().flat_map(|node| node.delivery.replays.state().restarts).collect()
    }

    /// Runs until no replay is pending, for at most `seconds`. Returns whether all restarts are listed as replayed.
    pub(super) async fn finish_replays(&mut self, seconds: u32) -> bool {
        let deadline = self.now() + SECOND * seconds;
        while self.restarts().iter().any(|restart| restart.state.is_pending()) {
            assert!(self.now() < deadline, "{:?}", self.restarts());
            self.run(1).await;
        }
        self.restarts().iter().all(|restart| restart.state == RestartState::Replayed)
    }

    pub(super) fn duplicates(&self) -> usize {
        self.graphite.ledger(|it| it.read - it.distinct)
    }

    pub(super) async fn links(&self) -> Vec<LinkReport> {
        let mut links = Vec::new();
        for node in self.running.values() {
            links.extend(node.spool.report().await.unwrap().links);
        }
        links
    }

    pub(super) async fn resent(&self) -> i64 {
        self.links().await.iter().map(|link| link.resent.lines).sum()
    }

    pub(super) async fn losses(&self) -> Vec<Loss> {
        let mut losses = Vec::new();
        for node in self.running.values() {
            losses.extend(node.spool.inspect(|spool| spool.losses(Wall::MIN).unwrap()).await.unwrap());
        }
        losses
    }

    pub(super) fn unverified(&self) -> Vec<Unverified> {
        Unverified::merged(self.running.values().flat_map(|it| it.delivery.watermarks.unverified()))
    }

    /// Stops the traffic, and checks that within `seconds` Graphite has everything and the sites retain nothing.
    pub(super) async fn finish(&mut self, seconds: u32) {
        self.settings.site_rate = 0;
        self.catch_up(seconds).await;
        assert_eq!((self.unread(), self.losses().await, self.unverified()), (0, vec![], vec![]));
        for link in self.links().await {
            assert_eq!(
                (link.backlog.batches, link.unacknowledged.batches, link.unacknowledged_lines()),
                (0, 0, 0)
            );
        }
    }

    /// Like [`Self::finish`], if the broker may have lost evicted batches. The sites must report each missing line.
    pub(super) async fn finish_after_overflow(&mut self, seconds: u32) {
        self.settings.site_rate = 0;
        self.catch_up(seconds).await;

        let lost: i64 = self.losses().await.iter().map(|loss| loss.lines).sum();
        let unverified: u64 = self.unverified().iter().filter_map(|range| range.metrics).sum();
        assert!(self.unread() as u64 <= lost.unsigned_abs() + unverified, "{} unread", self.unread());
    }
}
