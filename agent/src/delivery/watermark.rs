//! Implements a low watermark per origin: the time before which all metrics accepted by that origin have passed through
//! this node. At a database, the watermark is reported as "complete until".
//!
//! ```text
//! feed watermarks --> input, by queue --> capped by unsent batches --> outgoing, by backlog --> next hops
//!                                                                                          '--> complete until
//! ```
//!
//! A feed is another agent's backlog whose metrics come to this node. Its sender emits [`Watermark`] messages, which
//! assert for each listed origin that the next hop has confirmed everything accepted before the given time. An origin
//! derives its watermark from its own clock, so the watermark advances even while it is idle. Each node computes the
//! minimum over all its feeds, and caps it at its own oldest unsent batch. The watermark is unknown until every feed
//! has reported one.
//!
//! A broker's receipt does not mean that the nodes reading from the broker have the metrics. With end-to-end
//! acknowledgements, the sender therefore counts a batch as unsent until it is acknowledged. Without them, its watermark
//! lists send sequence numbers, and takes effect only once the readers have processed them all (`reconcile`).
//!
//! `progress` classifies each site by its watermark, and `unverified` lists the ranges that a watermark has passed
//! without evidence of delivery.
//!
//! This module does no I/O. `node/watermark_updater.rs` reads the spool and queries other nodes on its behalf.

mod duplicate_agents;
mod feed;
mod gaps;
mod in_progress;
pub(crate) mod message;
mod progress;
mod reader_spools;
mod reconcile;
mod report;
#[cfg(test)]
mod tests;
mod unverified;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forwarder::wire::{WatermarkFeed, Watermarks};
use forwarder::{Label, Reading, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spool::{NumberSet, UnverifiedMetrics, Waiting};
use tokio::sync::watch;
use topology::model::{Feed, Member};

use crate::delivery::replay::message::ReplayProgress;
use duplicate_agents::AgentProcesses;
use feed::FeedState;
pub(crate) use feed::{FeedKey, Proof};
pub(crate) use gaps::Gap;
use gaps::Gaps;
use in_progress::InProgress;
pub(crate) use message::Times;
use message::{Claim, Watermark, advance};
pub(crate) use progress::{BEHIND_AFTER, STALLED_AFTER, SiteState, WrittenMessage};
use progress::{Progress, SiteKey};
pub(crate) use reader_spools::ReaderSpool;
use reader_spools::ReaderSpools;
pub(crate) use reconcile::{Overdue, RecordLookup};
use reconcile::{ReconciliationState, Routes};
pub(crate) use report::CompleteShown;
pub(crate) use unverified::{Unverified, UnverifiedReason};

/// In a healthy mesh, the watermark lags by less than this.
pub(crate) const LATE_AFTER: Duration = Duration::from_secs(90);
/// A feed whose watermarks are this old has missed several updates, and can make this node's watermark late.
const FEED_LAG_THRESHOLD: Duration = Duration::from_secs(LATE_AFTER.as_secs() / 2);
/// The file in the spool directory that contains the [`Saved`] state.
pub(crate) const FILE: &str = "marks.json";
/// Maximum number of send sequence ranges kept for the current runs, across all feeds. A run is one start of a link.
const RANGES_MAX: usize = 32 * 1024;
/// The minimum number of ranges that each feed may keep, and the number that it saves to disk.
const RANGES_MIN: usize = 256;

/// The watermark configuration derived from the topology.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Plan {
    pub(crate) mesh: String,
    pub(crate) node: String,
    /// Whether producers send to this node.
    pub(crate) is_origin: bool,
    /// Whether all metrics pass through the spool. A consumer stores only those that its database rejects.
    pub(crate) spools_all_metrics: bool,
    /// All nodes of the mesh.
    pub(crate) sites: BTreeSet<String>,
    /// Whether this node emits self-metrics.
    pub(crate) has_figures: bool,
    /// How long a line may wait for its commit.
    pub(crate) commit_time: Duration,
    pub(crate) feeds: Vec<Feed>,
    pub(crate) outlets: Vec<Outlet>,
    /// The competing consumers: other nodes that read the same broker queue.
    pub(crate) competitors: Vec<Member>,
    /// The number of nodes that write an origin's metrics to a database, keyed by this node's databases and by origin.
    pub(crate) writers: BTreeMap<(String, String), usize>,
    /// The keys of `writers` whose nodes are all in one [consumer group](Member::consumer_group).
    pub(crate) written_by_one_group: BTreeSet<(String, String)>,
}

impl Plan {
    /// Whether metrics leave this node through `backlog`.
    pub(crate) fn has_outlet(&self, backlog: &str) -> bool {
        self.outlets.iter().any(|outlet| outlet.backlog == backlog)
    }
}

/// A route by which metrics leave this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outlet {
    /// The backlog name. Empty for a consumer without a backlog.
    pub(crate) backlog: String,
    pub(crate) queue: String,
    pub(crate) leads_to: FarEnd,
}

/// Where an outlet sends its metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FarEnd {
    /// An agent or a consumer that receives the batches directly.
    Node,
    /// A broker queue, named as in the record of its send sequence numbers.
    Broker { queue: String, awaits_acks: bool },
    /// The database with this name.
    Database(String),
}

/// The content of [`FILE`] and of `/marks.json`. A stale copy is still safe to use.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Saved {
    pub(crate) mesh: String,
    pub(crate) name: String,
    /// By sender and backlog.
    pub(crate) feeds: BTreeMap<String, BTreeMap<String, Proof>>,
    /// When each site was last an origin for this node. Present only in the file.
    #[serde(skip_serializing_if = "Times::is_empty")]
    planned_ms: Times,
    /// Newest first.
    #[serde(rename = "holes")]
    pub(crate) gaps: Vec<Gap>,
    /// When this node's spool was created. Present only in the file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) spool_created_ms: Option<Wall>,
    /// When the consumers last wrote backlog from a broker. Present only in the HTTP response.
    #[serde(skip_serializing_if = "Option::is_none")]
    backlog_written_ms: Option<Wall>,
    /// The broker messages that this node is working on. Present only in the HTTP response, and only since 0.3.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    in_progress: Option<NumberSet>,
    /// The names of the competing consumers. Present only in the file, like the following fields.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) competitors: Vec<String>,
    #[serde(skip_serializing_if = "Routes::is_empty")]
    pub(crate) routes: Routes,
    #[serde(skip_serializing_if = "Option::is_none")]
    rerouted: Option<Unverified>,
    #[serde(skip_serializing_if = "ReaderSpools::is_empty")]
    pub(crate) reader_spools: ReaderSpools,
}

impl Saved {
    /// The unverified ranges, newest first.
    pub(crate) fn unverified(&self) -> Vec<Unverified> {
        let mut ranges = Vec::new();
        for (sender, checkpoints) in &self.feeds {
            for checkpoint in checkpoints.values() {
                ranges.extend(checkpoint.gaps.ranges(sender));
            }
        }
        ranges.extend(self.rerouted.clone());
        ranges.extend_from_slice(&self.reader_spools.unverified);

        Unverified::merged(ranges.into_iter())
    }
}

/// Tracks the low watermarks of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatermarkTracker(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    plan: Arc<Plan>,
    feeds: BTreeMap<FeedKey, FeedState>,
    /// The origins of all feeds.
    origins: BTreeSet<String>,
    /// When each site was last in `origins`.
    planned_at: Times,
    /// The outgoing watermarks, by backlog.
    passed: HashMap<String, Times>,
    /// Publishes the outgoing watermarks to the connections of each backlog.
    watermarks: HashMap<String, watch::Sender<Watermarks>>,

    /// When this process sent its first watermark.
    started_at: Option<Wall>,
    spool_created: Option<Wall>,
    has_backlog: bool,
    /// The replay progress for the next watermark, by backlog.
    replays: HashMap<String, Vec<ReplayProgress>>,

    /// The evicted metrics for which the spool no longer expects an acknowledgement.
    unacknowledged: Vec<Unverified>,
    /// The evicted metrics that may still be acknowledged. They hold back the watermark, so the next hops need not know.
    evicted: Vec<Unverified>,

    in_progress: InProgress,
    reader_spools: ReaderSpools,
    agent_processes: AgentProcesses,
    gaps: Gaps,
    progress: Progress,

    /// The state for links with `acks: broker`.
    reconciliation: ReconciliationState,
}

impl WatermarkTracker {
    /// Switches to `plan`. Feeds and outlets that remain keep their watermarks.
    pub(crate) fn follow(&self, plan: Arc<Plan>) {
        let state = &mut *self.0.lock();

        let mut previous_feeds = std::mem::take(&mut state.feeds);
        let max_ranges = RANGES_MIN.max(RANGES_MAX / plan.feeds.len().max(1));
        for feed in &plan.feeds {
            let key = FeedKey::new(&feed.sender, &feed.backlog);
            let checkpoint = match previous_feeds.remove(&key) {
                Some(previous_feed) => previous_feed.into_proof(feed),
                None => Proof::default(),
            };
            state.feeds.insert(key, FeedState::new(feed.clone(), checkpoint, max_ranges));
        }
        state.origins = plan.feeds.iter().flat_map(|feed| feed.origins.iter().cloned()).collect();

        state.passed.retain(|backlog, _| plan.has_outlet(backlog));
        state
            .watermarks
            .retain(|backlog, publisher| plan.has_outlet(backlog) || publisher.receiver_count() > 0);

        state.reconciliation.reconfigure(&plan.outlets);
        state.plan = plan;
    }

    pub(crate) fn plan(&self) -> Arc<Plan> {
        Arc::clone(&self.0.lock().plan)
    }

    /// Returns the stream of watermarks that the connections of `backlog` send.
    pub(crate) fn watermarks_of(&self, backlog: &str) -> WatermarkFeed {
        let mut state = self.0.lock();
        let publisher = state.watermarks.entry(backlog.to_owned()).or_default();
        WatermarkFeed::of(publisher)
    }

    /// Processes a watermark received directly from the agent `peer`, or through a broker if `peer` is `None`.
    /// Ignores watermarks that belong to no feed.
    pub(crate) fn heard(&self, peer: Option<&str>, json: &[u8], now: Wall) {
        let Some(mut watermark) = Watermark::read(json) else { return };
        let state = &mut *self.0.lock();
        watermark.claim.times.retain(|origin, _| state.plan.sites.contains(origin));

        let key = FeedKey::new(&watermark.sender, &watermark.backlog);
        let Some(feed) = state.feeds.get_mut(&key) else { return };

        // I24: a watermark is trusted only if it took the path that the topology declares.
        let took_declared_path = match feed.feed.broker {
            Some(_) => peer.is_none(),
            None => peer == Some(watermark.sender.as_str()),
        };
        if watermark.mesh != state.plan.mesh || !took_declared_path {
            return;
        }

        if let Some(started_at) = watermark.started_ms {
            state.agent_processes.record(&watermark.sender, started_at, watermark.told_ms, now);
        }
        feed.heard(watermark, now);
    }

    /// Records that a broker has delivered a watermark. Returns the sending agent, if it belongs to this mesh.
    pub(crate) fn received_watermark(&self, json: &[u8], now: Wall) -> Option<String> {
        let watermark = Watermark::read(json)?;
        if watermark.mesh != self.plan().mesh {
            return None;
        }

        self.0.lock().progress.watermark_arrived(&watermark, now);
        Some(watermark.sender)
    }

    /// Records the arrival of a batch from `origin`.
    pub(crate) fn received(&self, origin: &Label, now: Wall) {
        self.0.lock().progress.arrived(origin.site(), now);
    }

    /// Records that this consumer has written a broker `message` from `origin`.
    pub(crate) fn written(&self, origin: &Label, message: WrittenMessage, now: Wall) {
        let mut state = self.0.lock();
        let reachable_competitors =
            state.plan.competitors.len().saturating_sub(state.reconciliation.unasked.len());
        let consumers = 1 + reachable_competitors as u64;
        state.progress.written(origin.site(), message, consumers, now);
    }

    /// Records progress in a replay from this node's spool. The replay holds back the watermarks, but is not a stall.
    pub(crate) fn replay_advanced(&self, now: Wall) {
        self.0.lock().progress.replay_advanced(now);
    }

    /// When this node's spool was created, if that is known.
    pub(crate) fn spool_created(&self) -> Option<Wall> {
        self.0.lock().spool_created
    }

    pub(crate) fn set_spool_created(&self, created_at: Option<Wall>) {
        self.0.lock().spool_created = created_at;
    }

    /// Whether metrics from `origin` are routed to this node. The spool records sequence numbers only for these
    /// origins, which bounds its records.
    pub(crate) fn expects(&self, origin: &str) -> bool {
        self.0.lock().origins.contains(origin)
    }

    /// Merges a `snapshot` from a competing consumer, or from this node's own state file.
    pub(crate) fn learn(&self, snapshot: Saved, now: Wall) {
        let state = &mut *self.0.lock();
        if snapshot.mesh != state.plan.mesh {
            return;
        }

        if let Some(written_at) = snapshot.backlog_written_ms {
            state.progress.merge_backlog_written_at(written_at);
        }

        let is_own = snapshot.name == state.plan.node;
        for (sender, checkpoints) in snapshot.feeds {
            for (backlog, mut checkpoint) in checkpoints {
                let Some(feed) = state.feeds.get_mut(&FeedKey::new(&sender, &backlog)) else { continue };
                if is_own || feed.feed.competitors.contains(&snapshot.name) {
                    checkpoint.keep_to(&state.plan.sites);
                    feed.learn(checkpoint, now);
                }
            }
        }

        if is_own {
            state.gaps = Gaps::of(snapshot.gaps);
            state.planned_at = snapshot.planned_ms;
            state.reader_spools = snapshot.reader_spools;
            state.reconciliation.rerouted = snapshot.rerouted;
            state.reconciliation.routes = snapshot.routes;
            state.reconciliation.routes.follow(&state.plan.outlets);
        } else {
            state.reconciliation.in_progress_elsewhere.insert(snapshot.name, snapshot.in_progress);
        }
    }

    /// Restores this node's own `snapshot` at startup.
    pub(crate) fn restore(&self, snapshot: Saved, now: Wall) {
        self.check_for_unavailable_records(&snapshot, now);
        self.set_spool_created(snapshot.spool_created_ms);
        self.learn(snapshot, now);
    }

    /// Returns the input watermark per origin: the time before which all its metrics for `queue` have reached the
    /// spool.
    pub(crate) fn arrived(&self, queue: &str, now: Wall) -> Times {
        let state = self.0.lock();

        let mut watermarks = Times::new();
        if state.plan.is_origin {
            // More recent lines may still be waiting for their commit.
            watermarks.insert(state.plan.node.clone(), now - state.plan.commit_time);
        }

        let mut unknown_origins = BTreeSet::new();
        for feed in state.feeds.values().filter(|feed| feed.feed.queue == queue) {
            for origin in feed.origins() {
                let Some(feed_watermark) = feed.time_of(origin) else {
                    unknown_origins.insert(origin);
                    continue;
                };
                let minimum = watermarks.entry(origin.clone()).or_insert(feed_watermark);
                *minimum = feed_watermark.min(*minimum);
            }
        }

        // A feed that has reported no watermark may still deliver metrics of any age.
        watermarks.retain(|origin, _| !unknown_origins.contains(origin));
        watermarks
    }

    /// Caps the input `watermarks` at the oldest metrics that are still in the `backlog`.
    pub(crate) fn hold_back(&self, watermarks: &mut Times, backlog: &Waiting, now: Wall) {
        let state = self.0.lock();

        // A site that has been rerouted may still have batches here, or lines in ring batches.
        let mut sites_with_backlog: Vec<_> = backlog.by_site.keys().collect();
        if let Some(mixed_batches) = backlog.of_any_site {
            for (site, &planned_at) in &state.planned_at {
                if mixed_batches.first < planned_at + LATE_AFTER {
                    sites_with_backlog.push(site);
                }
            }
        }
        for site in sites_with_backlog {
            let is_former_origin = !state.origins.contains(site) && state.plan.sites.contains(site);
            if is_former_origin {
                watermarks.entry(site.clone()).or_insert(now);
            }
        }

        for (origin, watermark) in watermarks.iter_mut() {
            if let Some(oldest) = oldest_accept_time(backlog, origin) {
                *watermark = oldest.min(*watermark);
            }
        }

        // A batch with a future accept time has an unknown age, so the watermark is unknown too. Minor clock skew is
        // tolerated.
        let skew_limit = now + LATE_AFTER;
        watermarks.retain(|origin, _| {
            let origin_batches = if *origin == state.plan.node {
                backlog.of_any_site
            } else {
                backlog.by_site.get(origin).copied()
            };
            let has_future_batch = origin_batches.is_some_and(|accepted_at| accepted_at.last >= skew_limit)
                || oldest_accept_time(backlog, origin).is_some_and(|oldest| oldest >= skew_limit);
            !has_future_batch
        });
    }

    /// Records the metrics that this node's spool has evicted without an acknowledgement: those that it has given up on,
    /// newest first, and those whose acknowledgement it still awaits.
    pub(crate) fn set_unacknowledged(
        &self,
        abandoned_metrics: Vec<UnverifiedMetrics>,
        awaited_metrics: Vec<UnverifiedMetrics>,
    ) {
        let state = &mut *self.0.lock();
        let to_range = |metrics| Unverified::of_spool(&state.plan.node, metrics);
        state.unacknowledged = abandoned_metrics.into_iter().map(to_range).collect();
        state.evicted = awaited_metrics.into_iter().map(to_range).collect();
    }

    /// The names under which several agents are sending to this node.
    pub(crate) fn duplicate_agents(&self, now: Wall) -> Vec<String> {
        self.0.lock().agent_processes.duplicates(now)
    }

    /// Adds the `progress` of requested replays to the next watermark of `backlog`.
    pub(crate) fn report_replays(&self, backlog: &str, progress: Vec<ReplayProgress>) {
        self.0.lock().replays.insert(backlog.to_owned(), progress);
    }

    /// Advances the outgoing watermarks of `outlet` to `watermarks` and publishes them to its next hop. `sent_messages`
    /// contains the messages in [`Self::queues_to_verify`], and the number of lines that the outlet has delivered.
    pub(crate) fn pass(
        &self,
        outlet: &Outlet,
        watermarks: Times,
        sent_messages: Option<(NumberSet, u64)>,
        now: Wall,
    ) {
        let state = &mut *self.0.lock();

        let mut claim = Claim::default();
        if let Some((send_seqs, lines)) = sent_messages {
            if matches!(outlet.leads_to, FarEnd::Broker { .. }) {
                claim.send_seqs = send_seqs;
                claim.lines = Some(lines);
            } else {
                state.abandon_inherited_queues(outlet, &send_seqs, now);
            }
        }

        // A former origin stays only while it still has a watermark here.
        let outgoing = state.passed.entry(outlet.backlog.clone()).or_default();
        outgoing.retain(|origin, _| {
            *origin == state.plan.node || state.origins.contains(origin) || watermarks.contains_key(origin)
        });
        advance(outgoing, watermarks, now);

        // The path ends at a database, where the watermarks are only reported.
        if !matches!(outlet.leads_to, FarEnd::Database(_)) {
            claim.times = outgoing.clone();
            state.publish_watermark(&outlet.backlog, claim, now);
        }
    }

    /// Prevents a clock step from being counted as a stall. Call this before classifying the sites at `now`.
    pub(crate) fn follow_clock(&self, now: Reading) {
        self.0.lock().progress.follow_clock(now.stepped);
    }

    /// Completes an update: records the current origins, their progress, and any gaps that opened or were filled.
    pub(crate) fn finish_update(&self, now: Wall) {
        let views = self.shown(now);
        let state = &mut *self.0.lock();
        state.gaps.note(&views, now);
        state.reader_spools.forget_removed(&state.plan.sites, now);

        let site_watermarks = views
            .into_iter()
            .map(|view| (SiteKey { origin: view.origin, database: view.database }, view.until_ms));
        state.progress.finish_update(site_watermarks, now);

        state.planned_at.retain(|site, _| state.plan.sites.contains(site));
        for origin in &state.origins {
            state.planned_at.insert(origin.clone(), now);
        }
    }

    /// Returns the gaps, newest first.
    pub(crate) fn gaps(&self) -> Vec<Gap> {
        self.0.lock().gaps.all()
    }

    /// The unverified ranges, newest first.
    pub(crate) fn unverified(&self) -> Vec<Unverified> {
        let state = self.0.lock();

        let mut ranges = Vec::new();
        for (key, feed) in &state.feeds {
            ranges.extend(feed.proof.gaps.ranges(&key.sender));
        }
        ranges.extend_from_slice(&state.unacknowledged);
        ranges.extend_from_slice(&state.evicted);
        ranges.extend(state.reconciliation.rerouted.clone());
        ranges.extend_from_slice(&state.reader_spools.unverified);

        Unverified::merged(ranges.into_iter())
    }

    /// Returns the state to persist across restarts.
    pub(crate) fn for_file(&self) -> Saved {
        let snapshot = self.proofs(|feed| Some(feed.lasting(RANGES_MIN)));

        let state = self.0.lock();
        Saved {
            planned_ms: state.planned_at.clone(),
            spool_created_ms: state.spool_created,
            gaps: state.gaps.all(),
            competitors: state.plan.competitors.iter().map(|competitor| competitor.name.clone()).collect(),
            routes: state.reconciliation.routes.clone(),
            rerouted: state.reconciliation.rerouted.clone(),
            reader_spools: state.reader_spools.clone(),
            ..snapshot
        }
    }

    /// Returns a snapshot of the feeds for which `to_checkpoint` returns a checkpoint.
    fn proofs(&self, to_checkpoint: impl Fn(&FeedState) -> Option<Proof>) -> Saved {
        let state = self.0.lock();
        let mut snapshot =
            Saved { mesh: state.plan.mesh.clone(), name: state.plan.node.clone(), ..Saved::default() };

        for (key, feed) in &state.feeds {
            if let Some(checkpoint) = to_checkpoint(feed) {
                let checkpoints = snapshot.feeds.entry(key.sender.clone()).or_default();
                checkpoints.insert(key.backlog.clone(), checkpoint);
            }
        }
        snapshot
    }
}

impl State {
    /// Hands a watermark with this `claim` to the connections of `backlog`.
    fn publish_watermark(&mut self, backlog: &str, claim: Claim, now: Wall) {
        let started_at = *self.started_at.get_or_insert(now);
        let replays = self.replays.remove(backlog);
        let own_ranges = self.unacknowledged.iter().chain(&self.reconciliation.rerouted);
        let latest_unverified = own_ranges.max_by_key(|range| range.detected_ms);

        let watermark = Watermark {
            mesh: self.plan.mesh.clone(),
            sender: self.plan.node.clone(),
            backlog: backlog.to_owned(),
            told_ms: now,
            started_ms: Some(started_at),
            spool_created_ms: self.spool_created,
            unverified: latest_unverified.cloned(),
            replays,
            claim,
        };

        let publisher = self.watermarks.entry(backlog.to_owned()).or_default();
        publisher.send_replace(watermark.write());
    }
}

/// The accept time of the oldest batch in `backlog` that may contain metrics from `origin`.
fn oldest_accept_time(backlog: &Waiting, origin: &str) -> Option<Wall> {
    match (backlog.by_site.get(origin), &backlog.of_any_site) {
        (Some(site_batches), Some(mixed_batches)) => Some(site_batches.first.min(mixed_batches.first)),
        (Some(batches), None) | (None, Some(batches)) => Some(batches.first),
        (None, None) => None,
    }
}
