//! Periodically advances the watermarks in [`WatermarkTracker`]: queries competing consumers, reads the spool, and
//! saves the result.
//!
//! Correctness depends on the order of the steps. Each update first notes what has arrived, then reads the unsent
//! batches, and finally reads the send sequence numbers of the sent batches.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::tls::TlsOnce;
use forwarder::{Clock, Wall};
use spool::{NumberSet, ReadConsistency, Spool, SpoolError, SpoolHandle, Unsent};
use tokio::fs;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use topology::model::TlsClient;

use crate::delivery::DeliveryState;
use crate::delivery::acks::Acks;
use crate::delivery::replay::Replays;
use crate::delivery::watermark::{FILE, FarEnd, Outlet, Overdue, Plan, Saved, WatermarkTracker};
use crate::state_file;
use crate::survey::asker::{Asker, Place};
use crate::survey::fetch::{Fetcher, NoAnswer};
use crate::survey::{PAGE_BYTES_MAX, PATIENCE};

/// The update interval. Each node on the path adds up to this much watermark lag.
pub(crate) const ROUND: Duration = Duration::from_secs(10);
/// The save interval. A crash sets the watermarks back by up to this much, until new watermarks arrive.
const SAVED_EVERY: Duration = Duration::from_secs(60);
/// The average number of backlog slices read per update. This uses less than 1% of a core.
const SLICES_A_ROUND: u32 = 16;
/// The maximum number of updates that skip a long backlog, so that its watermark does not look stalled.
const RESTS_MAX: u32 = 8;
const COMPETITORS_AT_ONCE: usize = 8;
/// The minimum interval between the queries that departing consumers trigger.
const DEPARTURES_APART: Duration = Duration::from_millis(500);

/// Updates the watermarks of one node.
pub(crate) struct WatermarkUpdater {
    watermark_tracker: WatermarkTracker,
    acks: Acks,
    replays: Replays,
    spool: SpoolHandle,
    clock: Clock,
    /// The backlogs that took several slices to read, by name.
    long: HashMap<String, LongBacklog>,
}

struct LongBacklog {
    /// The number of updates to skip before the next scan.
    rests: u32,
    /// The result of the last scan.
    unsent: Unsent,
}

/// The settings for querying competing consumers.
#[derive(Debug, Clone, Default)]
pub(super) struct Asking {
    /// See [`topology::model::Member::machine`].
    pub(super) machine: Option<String>,
    pub(super) tls: TlsClient,
}

impl WatermarkUpdater {
    pub(crate) fn new(delivery: &DeliveryState, spool: SpoolHandle, clock: Clock) -> Self {
        let (watermark_tracker, acks) = (delivery.watermarks.clone(), delivery.acks.clone());
        Self {
            watermark_tracker,
            acks,
            replays: delivery.replays.clone(),
            spool,
            clock,
            long: HashMap::new(),
        }
    }

    /// Runs an update every [`ROUND`] until `stop`. A file in `dir` preserves the watermarks across restarts, and
    /// `saved` is its content.
    pub(super) async fn run(
        mut self,
        dir: PathBuf,
        mut saved: Saved,
        asking: watch::Receiver<Asking>,
        stop: CancellationToken,
    ) {
        let (mut tick, mut saved_at) = (interval(ROUND), None::<Instant>);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.is_cancelled() {
            let round = async {
                tokio::select! {
                    biased;
                    _ = tick.tick() => {}
                    never = self.serve_departures(&asking) => match never {},
                }
                if self.watermark_tracker.needs_competitors(self.clock.now()) {
                    self.ask_competitors(&asking, "marks.json").await;
                }
                self.round().await;
            };
            stop.run_until_cancelled(round).await;
            if stop.is_cancelled() && self.load_last_records().await {
                self.ask_competitors(&asking, "marks.json?leaving").await;
            }
            if stop.is_cancelled() || saved_at.is_none_or(|at| at.elapsed() >= SAVED_EVERY) {
                saved_at = Some(Instant::now());
                save(&dir, self.watermark_tracker.for_file(), &mut saved).await;
            }
        }
    }

    async fn serve_departures(&self, asking: &watch::Receiver<Asking>) -> Infallible {
        loop {
            self.watermark_tracker.serve_departure(self.ask_competitors(asking, "marks.json")).await;
            sleep(DEPARTURES_APART).await;
        }
    }

    /// Loads the records of the messages that no watermark has listed yet, so that the competing consumers can continue
    /// without this node. Returns whether they need them.
    pub(crate) async fn load_last_records(&self) -> bool {
        let plan = self.watermark_tracker.plan();
        let feeds =
            Vec::from_iter(plan.feeds.iter().filter(|it| !it.is_acknowledged && !it.competitors.is_empty()));
        for feed in &feeds {
            let (key, sender) = ((feed.sender.clone(), feed.backlog.clone()), feed.sender.clone());
            let runs = self.read(move |spool| Ok(spool.redeemed_runs(&sender))).await.unwrap_or_default();
            if let Some((wanted, ranges_max)) = self.watermark_tracker.uncounted(&key, &runs) {
                self.load_records(&key, wanted, ranges_max).await;
            }
        }
        !feeds.is_empty()
    }

    /// Looks up which of the `wanted` messages of a `feed` this node has processed. Returns `None` on a spool error.
    async fn load_records(
        &self,
        feed: &(String, String),
        wanted: NumberSet,
        ranges_max: usize,
    ) -> Option<()> {
        let sender = feed.0.clone();
        let redeemed = self.read(move |spool| spool.redeemed(&sender, &wanted, ranges_max)).await?;
        self.watermark_tracker.redeem(feed, &redeemed, self.clock.now());
        Some(())
    }

    async fn ask_competitors(&self, asking: &watch::Receiver<Asking>, page: &str) {
        let Asking { machine, tls } = asking.borrow().clone();
        let Plan { mesh, competitors, .. } = &*self.watermark_tracker.plan();
        let place = Place::Node { machine, shows_certificate: tls.identity.is_some() };
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::new(tls)).with_large_pages(1, PAGE_BYTES_MAX);
        let asker =
            Asker::new(mesh, place, fetcher).with_files(usize::MAX, competitors).at_most(COMPETITORS_AT_ONCE);
        let mut unasked = HashMap::new();
        let asked = asker.ask_all(
            competitors.iter().collect(),
            page,
            |competitor, answer: Result<Saved, NoAnswer>| match answer {
                Ok(known) => self.watermark_tracker.learn(known, self.clock.now()),
                Err(NoAnswer { text, .. }) => _ = unasked.insert(competitor.name.clone(), text),
            },
        );
        asked.await;
        self.watermark_tracker.set_unasked(unasked);
    }

    /// Advances all watermarks as far as the spool allows.
    pub(crate) async fn round(&mut self) {
        for (feed, missing, ranges_max) in self.watermark_tracker.missing() {
            if self.load_records(&feed, missing, ranges_max).await.is_some()
                && let Some(overdue) = self.watermark_tracker.overdue(&feed, self.clock.now())
                && (!overdue.is_lost || self.list(&feed.0, &overdue).await)
            {
                self.watermark_tracker.redeem(&feed, &overdue.send_seqs, self.clock.now());
            }
        }
        let plan = self.watermark_tracker.plan();
        self.long.retain(|backlog, _| plan.outlets.iter().any(|outlet| outlet.backlog == *backlog));
        for outlet in &plan.outlets {
            self.pass(outlet).await;
        }
        self.load_unverified().await;
        if !plan.spools_all_metrics
            && let Some(report) = self.read(|spool| spool.report()).await
        {
            self.watermark_tracker.set_has_backlog(report.unsent_lines() > 0);
        }
        let now = self.clock.read();
        self.watermark_tracker.follow_clock(now);
        if self.replays.is_advancing() {
            self.watermark_tracker.replay_advanced(now.wall);
        }
        self.watermark_tracker.finish_update(now.wall);
    }

    /// Records overdue messages from `sender` as lost. Returns false if this must be retried.
    async fn list(&self, sender: &str, &Overdue { lines, accepted_at, .. }: &Overdue) -> bool {
        self.spool.lose_at_broker(sender.into(), lines, accepted_at, self.clock.now()).await.unwrap_or(false)
    }

    async fn load_unverified(&self) -> Option<()> {
        let (given_up, awaited) = self.read(|spool| Ok((spool.unverified()?, spool.evicted()?))).await?;
        self.watermark_tracker.set_unacknowledged(given_up, awaited);
        Some(())
    }

    /// Advances the watermarks of `outlet`. Returns `None` if they are left unchanged.
    async fn pass(&mut self, outlet: &Outlet) -> Option<()> {
        let mut times = self.watermark_tracker.arrived(&outlet.queue, self.clock.now());
        if !outlet.backlog.is_empty() {
            let unsent = self.unsent(&outlet.backlog).await?;
            self.watermark_tracker.hold_back(&mut times, &unsent.waiting, self.clock.now());
        }
        if matches!(outlet.leads_to, FarEnd::Broker { .. }) {
            self.load_unverified().await?;
        }
        // By now the readers have a watermark that lists the messages from before the acknowledgements began.
        if self.acks.is_established(&outlet.backlog) {
            self.watermark_tracker.forget_queues(outlet);
        }
        let (backlog, queues) = (outlet.backlog.clone(), self.watermark_tracker.queues_to_verify(outlet));
        let issued = if queues.is_empty() {
            None
        } else {
            Some(self.read(move |spool| spool.issued(&backlog, &queues)).await?)
        };
        if matches!(outlet.leads_to, FarEnd::Broker { awaits_acks: true, .. }) {
            self.watermark_tracker.report_replays(&outlet.backlog, self.replays.progress(&outlet.backlog));
        }
        self.watermark_tracker.pass(outlet, times, issued, self.clock.now());
        Some(())
    }

    /// Scans the unsent batches of `backlog`, unless it is long and was scanned recently.
    async fn unsent(&mut self, backlog: &str) -> Option<Unsent> {
        if let Some(LongBacklog { rests: rests @ 1.., .. }) = self.long.get_mut(backlog) {
            *rests -= 1;
            return None;
        }
        let name = backlog.to_owned();
        let mut unsent = self.read(move |spool| spool.unsent(&name)).await??;
        // If the backlog has only grown, the watermarks cannot advance. If it is unchanged, reuse the last scan.
        if let Some(LongBacklog { unsent: last, .. }) = self.long.get(backlog)
            && last.ended == unsent.ended
            && last.accepted <= unsent.accepted
        {
            return (last.accepted == unsent.accepted).then(|| last.clone());
        }
        self.long.remove(backlog);
        let mut slices = 0;
        while !unsent.is_read() {
            unsent = self.read(move |spool| spool.read_unsent(unsent.clone())).await??;
            slices += 1;
        }
        if slices > 2 {
            self.long.insert(
                backlog.to_owned(),
                LongBacklog { rests: RESTS_MAX.min(slices / SLICES_A_ROUND), unsent: unsent.clone() },
            );
        }
        Some(unsent)
    }

    /// Returns `None` on a spool error, which the status already reports.
    async fn read<T: Send + 'static>(
        &self,
        read: impl Fn(&mut Spool) -> Result<T, SpoolError> + Clone + Send + 'static,
    ) -> Option<T> {
        self.spool.read_at(ReadConsistency::Recent, read).await.ok()
    }
}

/// Records that the spool in `dir` was created at `now`. Watermark messages include this timestamp, so the next hops
/// can detect a replaced spool.
pub(super) async fn note_new_spool(dir: &Path, now: Wall) {
    let mut saved = read(dir).await;
    let mut state = saved.clone();
    state.spool_created_ms = Some(now);
    save(dir, state, &mut saved).await;
}

/// Loads the state from `dir`. Without a readable file, the watermarks are unknown until new ones arrive.
pub(super) async fn read(dir: &Path) -> Saved {
    fs::read(dir.join(FILE))
        .await
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default()
}

/// Writes `state` to `dir` if it has changed. Failure is harmless, because older watermarks remain valid. The file is
/// replaced atomically, because an empty file would lose the spool creation time.
async fn save(dir: &Path, state: Saved, saved: &mut Saved) {
    if (&state.feeds, &state.gaps, &state.routes, &state.competitors, state.spool_created_ms)
        == (&saved.feeds, &saved.gaps, &saved.routes, &saved.competitors, saved.spool_created_ms)
        && state.reader_spools == saved.reader_spools
    {
        return;
    }
    let file = dir.join(FILE);
    let written = async { state_file::replace(&file, serde_json::to_vec(&state)?).await };
    match written.await {
        Ok(()) => *saved = state,
        Err(error) => {
            tracing::debug!(file = %file.display(), %error, "cannot save the watermarks");
        }
    }
}
