//! Serves replay requests from this agent's spool, and follows each until its batches are delivered.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use forwarder::{Clock, DatabaseTag, TimeRange, WallTime};
use parking_lot::Mutex;
use spool::{
    BatchSelection, ReadConsistency, ReplaySelection, Spool, SpoolChange, SpoolChangeAction, SpoolHandle,
};
use tokio::time::{Instant, sleep};

use super::clock_steps::ClockStepHistory;
use super::message::{ReplayRequest, ReportedReplayProgress, saturating_millis};
use crate::timeouts::{MAX_RECEIPT_DELAY, TICK_INTERVAL};

/// A job is forgotten once its writer has stopped repeating the request for this long.
const JOB_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A job is advancing if its backlog has delivered something within this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_JOBS: usize = 1024;
/// Maximum number of jobs in one watermark. The others follow once these are no longer requested.
const MAX_JOBS_PER_WATERMARK: usize = 8;

/// The jobs of one agent. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplayJobs {
    /// By backlog and request ID.
    jobs: Arc<Mutex<BTreeMap<(String, u32), ReplayJobState>>>,
}

/// The state of one replay request at its source.
#[derive(Debug, Clone, Copy)]
struct ReplayJobState {
    range: TimeRange,
    lost_at: WallTime,
    window: Option<Duration>,
    database: Option<DatabaseTag>,
    is_precaution: bool,
    requested_at: Instant,
    /// The number of the request in the spool, once it is queued.
    request_number: Option<u64>,
    /// The lines that the backlog has delivered, and when that number last changed.
    delivered_lines: Option<(i64, Instant)>,
    progress: ReportedReplayProgress,
}

impl ReplayJobs {
    /// Creates a job for `request`, or keeps its job alive if the request is a repetition.
    pub(super) fn accept_request(&self, request: &ReplayRequest, now: WallTime) {
        let mut jobs = self.jobs.lock();
        let key = (request.backlog.clone(), request.id);
        if let Some(job) = jobs.get_mut(&key) {
            job.requested_at = Instant::now();
            return;
        }

        // The writer repeats its request, so ignoring this copy only delays the replay.
        if jobs.len() >= MAX_JOBS {
            tracing::debug!(link = request.backlog, "postponing a replay, because there are too many");
            return;
        }
        let Some((range, lost_at)) = request.to_local_times(now) else {
            tracing::debug!(
                link = request.backlog,
                "ignoring a replay request with an outdated clock reading"
            );
            return;
        };

        let job = ReplayJobState {
            range,
            lost_at,
            window: (request.window_ms > 0).then(|| Duration::from_millis(request.window_ms)),
            database: request.database,
            is_precaution: request.is_precaution,
            requested_at: Instant::now(),
            request_number: None,
            delivered_lines: None,
            progress: ReportedReplayProgress { id: request.id, ..ReportedReplayProgress::default() },
        };
        jobs.insert(key, job);
    }

    /// Counts `lines` against the unfinished jobs of `backlog`. A reader cannot tell replayed lines from others.
    pub(super) fn add_rejected_lines(&self, backlog: &str, lines: u64) {
        for ((name, _), job) in self.jobs.lock().iter_mut() {
            if name == backlog && !job.progress.is_done {
                job.progress.rejected = job.progress.rejected.saturating_add(lines);
            }
        }
    }

    /// The progress of the most recently requested jobs of `backlog`.
    pub(super) fn progress(&self, backlog: &str) -> Vec<ReportedReplayProgress> {
        let all_jobs = self.jobs.lock();
        let mut jobs: Vec<_> = all_jobs
            .iter()
            .filter(|((name, _), _)| name == backlog)
            .map(|(_, job)| job)
            .collect();

        jobs.sort_by_key(|job| Reverse(job.requested_at));
        jobs.iter()
            .take(MAX_JOBS_PER_WATERMARK)
            .map(|job| job.progress)
            .collect()
    }

    pub(super) fn is_advancing(&self) -> bool {
        self.jobs.lock().values().any(ReplayJobState::is_advancing)
    }

    /// Advances all unfinished jobs once per tick. Never returns.
    pub(super) async fn run(&self, spool: &SpoolHandle, clock: &Clock) {
        let mut clock_steps = ClockStepHistory::default();
        loop {
            sleep(TICK_INTERVAL).await;
            clock_steps.observe(clock.read());
            self.jobs
                .lock()
                .retain(|_, job| job.requested_at.elapsed() < JOB_IDLE_TIMEOUT);

            // Work on copies, because the lock cannot be held while waiting for the spool.
            let jobs = self.jobs.lock().clone();
            for (key, mut job) in jobs.into_iter().filter(|(_, job)| !job.progress.is_done) {
                let (backlog, _) = &key;
                let stored_range = clock_steps.widen(job.range, clock.read());

                // The status already reports why a spool is full or cannot be written.
                if let Err(error) = job.advance(backlog, stored_range, spool, clock.now()).await {
                    tracing::debug!(link = backlog, %error, "a replay is interrupted, and will continue");
                }

                // The writer may have repeated its request, or rejected lines, in the meantime.
                if let Some(stored_job) = self.jobs.lock().get_mut(&key) {
                    job.progress.rejected = stored_job.progress.rejected;
                    *stored_job = ReplayJobState { requested_at: stored_job.requested_at, ..job };
                }
            }
        }
    }
}

impl ReplayJobState {
    fn is_advancing(&self) -> bool {
        let has_delivered_recently = self
            .delivered_lines
            .is_some_and(|(_, time)| time.elapsed() < PROGRESS_TIMEOUT);
        !self.progress.is_done && has_delivered_recently
    }

    /// Queues the replay if that is still to do, and updates the progress. `stored_range` is the range as the spool
    /// has recorded it.
    async fn advance(
        &mut self,
        backlog: &str,
        stored_range: TimeRange,
        spool: &SpoolHandle,
        now: WallTime,
    ) -> Result<()> {
        if self.request_number.is_none() {
            self.queue_replay(backlog, stored_range, spool, now).await?;
        }

        let name = backlog.to_owned();
        let read = move |spool: &mut Spool| Ok((spool.replay_counters(&name), spool.report()?));
        let (counters, report) = spool.read_with_consistency(ReadConsistency::Recent, read).await?;
        let (Some(counters), Some(link)) = (counters, report.links.iter().find(|link| link.name == backlog))
        else {
            // The link is no longer in the topology.
            self.set_uncovered_until(self.range.last);
            self.progress.is_done = true;
            return Ok(());
        };

        // Another writer's request may have queued the same metrics.
        let replay_lines = link.replay_lines.unwrap_or(0);
        if self.request_number.is_none() {
            self.progress.metrics = self.progress.metrics.max(replay_lines);
        }

        let request_number = *self.request_number.get_or_insert(counters.requested);
        if counters.incomplete >= request_number {
            self.set_uncovered_until(self.range.last);
        }
        self.progress.is_done = counters.finished >= request_number;

        let undelivered_lines = (link.backlog.lines + link.unacknowledged.lines).unsigned_abs();
        self.progress.remaining = if self.progress.is_done {
            0
        } else {
            self.progress.metrics.min(undelivered_lines)
        };
        if self
            .delivered_lines
            .is_none_or(|(lines, _)| lines != link.delivered.lines)
        {
            self.delivered_lines = Some((link.delivered.lines, Instant::now()));
        }
        Ok(())
    }

    async fn queue_replay(
        &mut self,
        backlog: &str,
        mut stored_range: TimeRange,
        spool: &SpoolHandle,
        now: WallTime,
    ) -> Result<()> {
        // A host can boot with a slow clock. Its deliveries from before the reboot then seem to be in the future.
        let link = backlog.to_owned();
        if let Some(latest) = spool.read(move |spool| spool.latest_held_confirmation(&link)).await?
            && latest > now + MAX_RECEIPT_DELAY
        {
            stored_range.last = stored_range.last.max(latest);
        }

        let replay = ReplaySelection {
            // After a clock step, an earlier replay may seem to have followed the loss.
            only_once: stored_range == self.range,
            lost_ms: Some(self.lost_at),
            window: self.window,
            database: self.database,
            is_precaution: self.is_precaution,
            ..ReplaySelection::from_time_range(stored_range.first..=stored_range.last + MAX_RECEIPT_DELAY)
        };
        let change = SpoolChange {
            selection: BatchSelection { link: Some(backlog.to_owned()), ..BatchSelection::default() },
            action: SpoolChangeAction::Replay(replay),
            is_dry_run: false,
        };
        let affected_links = spool.apply_change(change, now).await?;
        self.progress.metrics += affected_links.iter().map(|link| link.lines).sum::<u64>();
        tracing::info!(
            link = backlog,
            metrics = self.progress.metrics,
            "replaying delivered metrics on request"
        );

        // The spool reports later evictions itself.
        for horizon in spool.read(|spool| spool.replay_horizons()).await? {
            if horizon.link == backlog
                && let Some(purged_until) = horizon.purged_until
                && purged_until >= stored_range.first
            {
                self.set_uncovered_until(purged_until);
            }
        }
        Ok(())
    }

    fn set_uncovered_until(&mut self, time: WallTime) {
        self.progress.uncovered_ms = Some(saturating_millis(time.since(self.range.first)));
    }
}
