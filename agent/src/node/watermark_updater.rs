//! Periodically advances the watermarks in [`WatermarkTracker`]: queries competing consumers, reads the spool, and
//! saves the result.
//!
//! Correctness depends on the order of the steps. Each update first notes what has arrived, then reads the unsent
//! batches, and finally reads the send sequence numbers of the sent batches.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use forwarder::tls::TlsOnce;
use forwarder::{Clock, Wall};
use spool::NumberSet;
use spool::{ReadConsistency, Spool, SpoolError, SpoolHandle, Unsent};
use tokio::fs;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use topology::model::TlsClient;

use crate::state_file;
use crate::survey::asker::{Asker, Place};
use crate::survey::fetch::{Cause, Fetcher, NoAnswer};
use crate::survey::{PAGE_BYTES_MAX, PATIENCE};
use crate::watermark::{FILE, FarEnd, Outlet, Overdue, Plan, Saved, Unasked, WatermarkTracker};

/// The update interval. Each node on the path adds up to this much watermark lag.
pub(crate) const ROUND: Duration = Duration::from_secs(10);
/// The save interval. A crash sets the watermarks back by up to this much, until new watermarks arrive.
const SAVED_EVERY: Duration = Duration::from_secs(60);
/// The average number of backlog slices read per update. This uses less than 1% of a core.
const SLICES_A_ROUND: u32 = 16;
/// The maximum number of updates that skip a long backlog, so that its watermark does not look stalled.
const RESTS_MAX: u32 = 8;
const COMPETITORS_AT_ONCE: usize = 8;

/// Updates the watermarks of one node.
pub(crate) struct WatermarkUpdater {
    watermark_tracker: WatermarkTracker,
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
    pub(crate) fn new(watermark_tracker: WatermarkTracker, spool: SpoolHandle, clock: Clock) -> Self {
        Self { watermark_tracker, spool, clock, long: HashMap::new() }
    }

    /// Runs an update every [`ROUND`] until `stop`. A file in `dir` preserves the watermarks across restarts.
    pub(super) async fn run(
        mut self,
        dir: PathBuf,
        asking: watch::Receiver<Asking>,
        stop: CancellationToken,
    ) {
        let mut saved = read(&dir).await;
        self.watermark_tracker.set_spool_created(saved.spool_created_ms);
        self.watermark_tracker.learn(saved.clone(), self.clock.now());
        let (mut tick, mut saved_at) = (interval(ROUND), Instant::now());
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !stop.is_cancelled() {
            let round = async {
                tick.tick().await;
                let asking = asking.borrow().clone();
                self.ask_competitors(asking).await;
                self.round().await;
            };
            stop.run_until_cancelled(round).await;
            if stop.is_cancelled() || saved_at.elapsed() >= SAVED_EVERY {
                saved_at = Instant::now();
                save(&dir, self.watermark_tracker.for_file(), &mut saved).await;
            }
        }
    }

    async fn ask_competitors(&self, Asking { machine, tls }: Asking) {
        let Plan { mesh, competitors, .. } = &*self.watermark_tracker.plan();
        let place = Place::Node { machine, shows_certificate: tls.identity.is_some() };
        let fetcher = Fetcher::new(PATIENCE, TlsOnce::new(tls)).with_large_pages(1, PAGE_BYTES_MAX);
        let asker =
            Asker::new(mesh, place, fetcher).with_files(usize::MAX, competitors).at_most(COMPETITORS_AT_ONCE);
        let mut unasked = HashMap::new();
        let asked = asker.ask_all(
            competitors.iter().collect(),
            "marks.json",
            |competitor, answer: Result<Saved, NoAnswer>| match answer {
                Ok(known) => self.watermark_tracker.learn(known, self.clock.now()),
                Err(NoAnswer { cause, text }) => {
                    let keeps_no_records = cause == Cause::Wrong;
                    unasked.insert(competitor.name.clone(), Unasked { why: text, keeps_no_records });
                }
            },
        );
        asked.await;
        self.watermark_tracker.set_unasked(unasked);
    }

    /// Advances all watermarks as far as the spool allows.
    pub(crate) async fn round(&mut self) {
        for (feed, missing, ranges_max) in self.watermark_tracker.missing() {
            let sender = feed.0.clone();
            let redeemed = self.read(move |spool| spool.redeemed(&sender, &missing, ranges_max)).await;
            let overdue = redeemed
                .and_then(|send_seqs| self.watermark_tracker.settle(&feed, &send_seqs, self.clock.read()));
            if let Some(overdue) = overdue
                && self.list(&feed.0, &overdue).await
            {
                self.watermark_tracker.settle(&feed, &overdue.send_seqs, self.clock.read());
            }
        }
        let plan = self.watermark_tracker.plan();
        self.long.retain(|backlog, _| plan.outlets.iter().any(|outlet| outlet.backlog == *backlog));
        for outlet in &plan.outlets {
            self.pass(outlet).await;
        }
        let now = self.clock.read();
        self.watermark_tracker.follow_clock(now);
        self.watermark_tracker.finish_update(now.wall);
    }

    /// Records overdue messages from `sender` as lost. Returns false if this must be retried.
    async fn list(&self, sender: &str, Overdue { send_seqs, accepted_at, is_lost }: &Overdue) -> bool {
        let messages = send_seqs.count();
        if !is_lost {
            tracing::info!(
                sender,
                messages,
                "no delivery record for messages sent to the broker; they may have been written by a 0.1.0 consumer, \
                 a removed consumer, or a consumer with the same name"
            );
            return true;
        }
        self.spool.lose_at_broker(messages, *accepted_at, self.clock.now()).await.unwrap_or(false)
    }

    /// Advances the watermarks of `outlet`. Returns `None` if they are left unchanged.
    async fn pass(&mut self, outlet: &Outlet) -> Option<()> {
        let mut times = self.watermark_tracker.arrived(&outlet.queue, self.clock.now());
        if !outlet.backlog.is_empty() {
            let unsent = self.unsent(&outlet.backlog).await?;
            self.watermark_tracker.hold_back(&mut times, &unsent.waiting, self.clock.now());
        }
        let send_seqs = match outlet.leads_to.clone() {
            FarEnd::Broker(queue) => self.read(move |spool| spool.issued(&queue)).await?,
            FarEnd::Node | FarEnd::Database(_) => NumberSet::default(),
        };
        self.watermark_tracker.pass(outlet, times, &send_seqs, self.clock.now());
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
        self.spool.read_at(ReadConsistency::Recent, read).await.ok()?.ok()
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
async fn read(dir: &Path) -> Saved {
    fs::read(dir.join(FILE))
        .await
        .ok()
        .and_then(|json| serde_json::from_slice(&json).ok())
        .unwrap_or_default()
}

/// Writes `state` to `dir` if it has changed. Failure is harmless, because older watermarks remain valid. The file is
/// replaced atomically, because an empty file would lose the spool creation time.
async fn save(dir: &Path, state: Saved, saved: &mut Saved) {
    if (&state.feeds, &state.gaps, state.spool_created_ms)
        == (&saved.feeds, &saved.gaps, saved.spool_created_ms)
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
