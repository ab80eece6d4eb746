//! Implements a low watermark per origin: the time before which all metrics accepted by that origin have passed through
//! this node. At a database, the watermark is reported as "complete until".
//!
//! ```text
//! feed watermarks --> arrived, by queue --> capped by unsent batches --> passed, by backlog --> next hops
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
//! lists send sequence numbers, and takes effect only once the readers have processed them all (`feed`, `routes`).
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
mod readers;
mod report;
mod routes;
#[cfg(test)]
mod tests;
mod unverified;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use forwarder::wire::{WatermarkFeed, Watermarks};
use forwarder::{Label, Period, Reading, Wall};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use spool::{NumberSet, UnverifiedMetrics, Waiting};
use tokio::sync::{Notify, watch};
use topology::model::{Feed, Member};

use crate::delivery::replay::message::ReplayProgress;
use duplicate_agents::AgentProcesses;
use feed::FeedState;
pub(crate) use feed::{Overdue, Proof};
pub(crate) use gaps::Gap;
use gaps::Gaps;
use in_progress::InProgress;
pub(crate) use message::Times;
use message::{Claim, Watermark, advance};
use progress::Progress;
pub(crate) use progress::{BEHIND_AFTER, STALLED_AFTER, SiteState, WrittenMessage};
pub(crate) use reader_spools::ReaderSpool;
use reader_spools::ReaderSpools;
pub(crate) use report::CompleteShown;
use routes::Routes;
pub(crate) use unverified::{Unverified, UnverifiedReason};

/// In a healthy mesh, the watermark lags by less than this.
pub(crate) const LATE_AFTER: Duration = Duration::from_secs(90);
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

/// A route by which metrics leave this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Outlet {
    /// The backlog name. Empty for a consumer without a backlog.
    pub(crate) backlog: String,
    pub(crate) queue: String,
    pub(crate) leads_to: FarEnd,
}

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
        Unverified::merged(
            self.feeds
                .iter()
                .flat_map(|(sender, all)| all.values().flat_map(|it| it.gaps.ranges(sender)))
                .chain(self.rerouted.clone())
                .chain(self.reader_spools.unverified.clone()),
        )
    }
}

/// Tracks the low watermarks of one node. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct WatermarkTracker(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    plan: Arc<Plan>,
    /// By sender and backlog.
    feeds: BTreeMap<(String, String), FeedState>,
    /// The origins of all feeds.
    origins: BTreeSet<String>,
    /// When each site was last in `origins`.
    planned_at: Times,
    /// The outgoing watermarks, by backlog.
    passed: HashMap<String, Times>,
    watermarks: HashMap<String, watch::Sender<Watermarks>>,
    /// The competing consumers that could not be queried in the last update, each with its error.
    unasked: HashMap<String, String>,
    /// Notified when a competing consumer is shutting down, and once its records have been fetched.
    departure: Arc<Notify>,
    fetched: watch::Sender<()>,
    in_progress: InProgress,
    /// [`Saved::in_progress`] of each competing consumer.
    in_progress_elsewhere: HashMap<String, Option<NumberSet>>,
    /// The number of messages and lines from each sender.
    sizes: HashMap<String, (u64, u64)>,
    routes: Routes,
    /// This node's own unverified ranges.
    rerouted: Option<Unverified>,
    unacknowledged: Vec<Unverified>,
    /// The evicted metrics that may still be acknowledged. They hold back the watermark, so the next hops need not know.
    evicted: Vec<Unverified>,
    reader_spools: ReaderSpools,
    agent_processes: AgentProcesses,
    /// When this process sent its first watermark.
    started_at: Option<Wall>,
    has_backlog: bool,
    /// The progress for the next watermark, by backlog.
    replays: HashMap<String, Vec<ReplayProgress>>,
    gaps: Gaps,
    progress: Progress,
    spool_created: Option<Wall>,
}

impl WatermarkTracker {
    /// Switches to `plan`. Feeds and outlets that remain keep their watermarks.
    pub(crate) fn follow(&self, plan: Arc<Plan>) {
        let state = &mut *self.0.lock();
        let mut earlier = std::mem::take(&mut state.feeds);
        let ranges_max = RANGES_MIN.max(RANGES_MAX / plan.feeds.len().max(1));
        for feed in &plan.feeds {
            let key = (feed.sender.clone(), feed.backlog.clone());
            let proof = earlier.remove(&key).map(|it| it.into_proof(feed)).unwrap_or_default();
            state.feeds.insert(key, FeedState::new(feed.clone(), proof, ranges_max));
        }
        state.origins = plan.feeds.iter().flat_map(|feed| feed.origins.iter().cloned()).collect();
        let stays = |backlog: &String| plan.outlets.iter().any(|outlet| outlet.backlog == *backlog);
        state.passed.retain(|backlog, _| stays(backlog));
        state.watermarks.retain(|backlog, watermarks| stays(backlog) || watermarks.receiver_count() > 0);
        state.routes.follow(&plan.outlets);
        state.plan = plan;
    }

    pub(crate) fn plan(&self) -> Arc<Plan> {
        Arc::clone(&self.0.lock().plan)
    }

    /// Returns the stream of watermarks that the connections of `backlog` send.
    pub(crate) fn watermarks_of(&self, backlog: &str) -> WatermarkFeed {
        WatermarkFeed::of(self.0.lock().watermarks.entry(backlog.to_owned()).or_default())
    }

    /// Processes a `watermark` received directly from the agent `from`, or through a broker if `from` is `None`.
    /// Ignores watermarks that belong to no feed.
    pub(crate) fn heard(&self, from: Option<&str>, watermark: &[u8], now: Wall) {
        let Some(mut watermark) = Watermark::read(watermark) else { return };
        let state = &mut *self.0.lock();
        watermark.claim.times.retain(|origin, _| state.plan.sites.contains(origin));
        let Some(feed) = state.feeds.get_mut(&(watermark.sender.clone(), watermark.backlog.clone())) else {
            return;
        };
        let expected = feed.feed.broker.is_none().then_some(&*watermark.sender);
        if watermark.mesh == state.plan.mesh && from == expected {
            if let Some(started_at) = watermark.started_ms {
                state.agent_processes.record(&watermark.sender, started_at, watermark.told_ms, now);
            }
            feed.heard(watermark, now);
        }
    }

    /// Records that a broker has delivered a `watermark`. Returns the sending agent, if it belongs to this mesh.
    pub(crate) fn received_watermark(&self, watermark: &[u8], now: Wall) -> Option<String> {
        let watermark = Watermark::read(watermark).filter(|watermark| watermark.mesh == self.plan().mesh)?;
        self.0.lock().progress.watermark_arrived(&watermark, now);
        Some(watermark.sender)
    }

    /// Records the arrival of a batch with this `label`.
    pub(crate) fn received(&self, label: &Label, now: Wall) {
        self.0.lock().progress.arrived(label.site(), now);
    }

    /// Records that this consumer has written a broker `message` with this `label`.
    pub(crate) fn written(&self, label: &Label, message: WrittenMessage, now: Wall) {
        let State { plan, unasked, progress, .. } = &mut *self.0.lock();
        let consumers = 1 + plan.competitors.len().saturating_sub(unasked.len());
        progress.written(label.site(), message, consumers as u64, now);
    }

    /// Records progress in a replay from this node's spool. The replay holds back the watermarks, but is not a stall.
    pub(crate) fn replay_advanced(&self, now: Wall) {
        self.0.lock().progress.replay_advanced(now);
    }

    /// When this node's spool was created, if that is known.
    pub(crate) fn spool_created(&self) -> Option<Wall> {
        self.0.lock().spool_created
    }

    pub(crate) fn set_spool_created(&self, created: Option<Wall>) {
        self.0.lock().spool_created = created;
    }

    /// Whether metrics from `origin` are routed to this node. The spool records sequence numbers only for these
    /// origins, which bounds its records.
    pub(crate) fn expects(&self, origin: &str) -> bool {
        self.0.lock().origins.contains(origin)
    }

    /// Merges state from a competing consumer, or from this node's own state file.
    pub(crate) fn learn(&self, known: Saved, now: Wall) {
        let state = &mut *self.0.lock();
        if known.mesh != state.plan.mesh {
            return;
        }
        let is_own = known.name == state.plan.node;
        state.progress.backlog_written_at = state.progress.backlog_written_at.max(known.backlog_written_ms);
        for (sender, backlogs) in known.feeds {
            for (backlog, mut proof) in backlogs {
                proof.keep_to(&state.plan.sites);
                let feed = state.feeds.get_mut(&(sender.clone(), backlog));
                if let Some(feed) = feed.filter(|it| is_own || it.feed.competitors.contains(&known.name)) {
                    feed.learn(proof, now);
                }
            }
        }
        if is_own {
            state.gaps = Gaps::of(known.gaps);
            state.planned_at = known.planned_ms;
            state.reader_spools = known.reader_spools;
            (state.routes, state.rerouted) = (known.routes, known.rerouted);
            state.routes.follow(&state.plan.outlets);
        } else {
            state.in_progress_elsewhere.insert(known.name, known.in_progress);
        }
    }

    /// Restores the `saved` state at startup. Records are missing if this node has lost its directory, or if a competing
    /// consumer was removed.
    pub(crate) fn restore(&self, saved: Saved, now: Wall) {
        let plan = self.plan();
        let is_removed = |name: &String| plan.competitors.iter().all(|it| it.name != *name);
        if saved.feeds.is_empty() || saved.competitors.iter().any(is_removed) {
            let feeds = &mut self.0.lock().feeds;
            feeds
                .values_mut()
                .filter(|it| it.feed.broker.is_some())
                .for_each(|feed| feed.note_unrecorded(Some(now)));
        }
        self.set_spool_created(saved.spool_created_ms);
        self.learn(saved, now);
    }

    /// Returns the input watermark per origin: the time before which all its metrics for `queue` have reached the
    /// spool.
    pub(crate) fn arrived(&self, queue: &str, now: Wall) -> Times {
        let state = self.0.lock();
        let Plan { node, is_origin, commit_time, .. } = &*state.plan;
        let mut times = BTreeMap::from_iter(is_origin.then_some((node, Some(now - *commit_time))));
        for feed in state.feeds.values().filter(|it| it.feed.queue == queue) {
            for origin in feed.origins() {
                let told = feed.time_of(origin);
                times.entry(origin).and_modify(|time| *time = told.min(*time)).or_insert(told);
            }
        }
        times.into_iter().filter_map(|(origin, time)| Some((origin.clone(), time?))).collect()
    }

    /// Caps the input watermarks in `times` at the oldest metrics that are still `waiting`.
    pub(crate) fn hold_back(&self, times: &mut Times, waiting: &Waiting, now: Wall) {
        let State { plan, origins, planned_at, .. } = &*self.0.lock();
        // A site that has been rerouted may still have batches here, or lines in ring batches.
        let may_be_in_ring = planned_at
            .iter()
            .filter(|(_, at)| waiting.of_any_site.is_some_and(|it| it.first < **at + LATE_AFTER));
        let sites = waiting.by_site.keys().chain(may_be_in_ring.map(|(site, _)| site));
        for site in sites.filter(|site| !origins.contains(*site) && plan.sites.contains(*site)) {
            times.entry(site.clone()).or_insert(now);
        }
        times.retain(|origin, time| {
            let own =
                if *origin == plan.node { waiting.of_any_site } else { waiting.by_site.get(origin).copied() };
            let all = waiting.by_site.get(origin).into_iter().chain(&waiting.of_any_site);
            let oldest = all.map(|period| period.first).min();
            *time = oldest.unwrap_or(Wall::MAX).min(*time);
            // A batch with a future accept time has an unknown age, so the watermark is unknown too. Minor clock skew
            // is tolerated.
            own.map(|period| period.last).max(oldest) < Some(now + LATE_AFTER)
        });
    }

    /// The broker queues whose messages the watermarks of `outlet` must list.
    pub(crate) fn queues_to_verify(&self, outlet: &Outlet) -> Vec<String> {
        self.0.lock().routes.queues(outlet)
    }

    /// Stops listing those messages.
    pub(crate) fn forget_queues(&self, outlet: &Outlet) {
        self.0.lock().routes.forget_queues(outlet);
    }

    /// Records the metrics that this node's spool has evicted without an acknowledgement: those that it has given up,
    /// newest first, and those that it still `awaits`.
    pub(crate) fn set_unacknowledged(
        &self,
        given_up: Vec<UnverifiedMetrics>,
        awaits: Vec<UnverifiedMetrics>,
    ) {
        let state = &mut *self.0.lock();
        let range = |metrics| Unverified::of_spool(&state.plan.node, metrics);
        state.unacknowledged = given_up.into_iter().map(range).collect();
        state.evicted = awaits.into_iter().map(range).collect();
    }

    /// The names under which several agents are sending to this node.
    pub(crate) fn duplicate_agents(&self, now: Wall) -> Vec<String> {
        self.0.lock().agent_processes.duplicates(now)
    }

    /// Adds the `progress` of requested replays to the next watermark of `backlog`.
    pub(crate) fn report_replays(&self, backlog: &str, progress: Vec<ReplayProgress>) {
        self.0.lock().replays.insert(backlog.to_owned(), progress);
    }

    /// Advances the watermarks of `outlet` to `times` and publishes them to its next hop. `issued` contains the messages
    /// in [`Self::queues_to_verify`], and the lines that the outlet has delivered.
    pub(crate) fn pass(
        &self,
        outlet: &Outlet,
        times: Times,
        mut issued: Option<(NumberSet, u64)>,
        now: Wall,
    ) {
        let State {
            plan,
            origins,
            passed,
            watermarks,
            spool_created,
            routes,
            rerouted,
            unacknowledged,
            started_at,
            replays,
            ..
        } = &mut *self.0.lock();
        // Only the readers of a broker have records of its messages.
        if let Some((send_seqs, _)) = issued.take_if(|_| !matches!(outlet.leads_to, FarEnd::Broker { .. })) {
            routes.forget_queues(outlet);
            if !send_seqs.is_empty() {
                *rerouted = Some(Unverified::new(
                    &plan.node,
                    UnverifiedReason::Rerouted,
                    Period { first: Wall::EPOCH, last: now },
                    now,
                ));
            }
        }
        let passed = passed.entry(outlet.backlog.clone()).or_default();
        passed.retain(|origin, _| {
            *origin == plan.node || origins.contains(origin) || times.contains_key(origin)
        });
        advance(passed, times, now);
        if !matches!(outlet.leads_to, FarEnd::Database(_)) {
            let (send_seqs, lines) = issued.unzip();
            let unverified = unacknowledged.iter().chain(&*rerouted).max_by_key(|it| it.detected_ms);
            let watermark = Watermark {
                mesh: plan.mesh.clone(),
                sender: plan.node.clone(),
                backlog: outlet.backlog.clone(),
                told_ms: now,
                started_ms: Some(*started_at.get_or_insert(now)),
                spool_created_ms: *spool_created,
                unverified: unverified.cloned(),
                replays: replays.remove(&outlet.backlog),
                claim: Claim { times: passed.clone(), send_seqs: send_seqs.unwrap_or_default(), lines },
            };
            watermarks.entry(outlet.backlog.clone()).or_default().send_replace(watermark.write());
        }
    }

    /// Prevents a clock step from being counted as a stall. Call this before classifying the sites at `now`.
    pub(crate) fn follow_clock(&self, now: Reading) {
        self.0.lock().progress.follow_clock(now.stepped);
    }

    /// Completes an update: records the current origins, their progress, and any gaps that opened or were filled.
    pub(crate) fn finish_update(&self, now: Wall) {
        let complete = self.shown(now);
        let State { plan, origins, planned_at, gaps, progress, reader_spools, .. } = &mut *self.0.lock();
        gaps.note(&complete, now);
        reader_spools.forget_removed(&plan.sites, now);

        progress.finish_update(complete.into_iter().map(|it| ((it.origin, it.database), it.until_ms)), now);
        planned_at.retain(|site, _| plan.sites.contains(site));
        planned_at.extend(origins.iter().map(|origin| (origin.clone(), now)));
    }

    /// Returns the gaps, newest first.
    pub(crate) fn gaps(&self) -> Vec<Gap> {
        self.0.lock().gaps.all()
    }

    /// The unverified ranges, newest first.
    pub(crate) fn unverified(&self) -> Vec<Unverified> {
        let State { feeds, rerouted, unacknowledged, evicted, reader_spools, .. } = &*self.0.lock();
        let of_feeds = feeds.iter().flat_map(|((sender, _), feed)| feed.proof().gaps.ranges(sender));
        let own = unacknowledged.iter().chain(evicted).chain(rerouted).chain(&reader_spools.unverified);
        Unverified::merged(of_feeds.chain(own.cloned()))
    }

    /// Returns the state to persist across restarts.
    pub(crate) fn for_file(&self) -> Saved {
        let proofs = self.proofs(|feed| Some(feed.lasting(RANGES_MIN)));
        let state = self.0.lock();
        Saved {
            planned_ms: state.planned_at.clone(),
            spool_created_ms: state.spool_created,
            gaps: state.gaps.all(),
            competitors: state.plan.competitors.iter().map(|it| it.name.clone()).collect(),
            routes: state.routes.clone(),
            rerouted: state.rerouted.clone(),
            reader_spools: state.reader_spools.clone(),
            ..proofs
        }
    }

    fn proofs(&self, of: impl Fn(&FeedState) -> Option<Proof>) -> Saved {
        let state = self.0.lock();
        let mut saved =
            Saved { mesh: state.plan.mesh.clone(), name: state.plan.node.clone(), ..Saved::default() };
        for ((sender, backlog), proof) in state.feeds.iter().filter_map(|(key, feed)| Some((key, of(feed)?)))
        {
            saved.feeds.entry(sender.clone()).or_default().insert(backlog.clone(), proof);
        }
        saved
    }
}
