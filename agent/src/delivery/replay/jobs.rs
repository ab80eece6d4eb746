//! Serves replay requests from this agent's spool, and follows each until its batches are delivered.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use forwarder::{Clock, LinkPacer, TimeRange, WallTime};
use parking_lot::Mutex;
use spool::{
    BatchRowId, BatchSelection, ReadConsistency, Spool, SpoolChange, SpoolChangeAction, SpoolChangeError,
    SpoolHandle,
};
use tokio::time::{Instant, sleep};

use super::TICK_INTERVAL;
use super::message::{ReplayRequest, ReportedReplayProgress, saturating_millis};

/// The spool may record a receipt this much later than the database has read the batch.
const MAX_RECEIPT_DELAY: Duration = Duration::from_secs(5);
/// A job is forgotten once its writer has stopped repeating the request for this long.
const JOB_IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// A job is advancing if its backlog has shrunk within this time.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(15);
/// A replay is spread over this many seconds. At full speed, it would overflow a receiver that applies no backpressure,
/// such as carbon-relay, which then drops fresh metrics too.
const SPREAD_SECONDS: u64 = 60;
/// A small replay finishes sooner, at this rate.
const MIN_LINES_PER_SECOND: u64 = 2000;
const MAX_JOBS: usize = 1024;
/// Maximum number of jobs in one watermark. The others follow once these are no longer requested.
const MAX_JOBS_PER_WATERMARK: usize = 8;

/// The jobs of one agent. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct ReplayJobs {
    /// By backlog and request ID.
    jobs: Arc<Mutex<BTreeMap<(String, u32), ReplayJobState>>>,
    /// By backlog.
    pacers: Arc<Mutex<BTreeMap<String, LinkPacer>>>,
}

/// The state of one replay request at its source.
#[derive(Debug, Clone, Copy)]
struct ReplayJobState {
    range: TimeRange,
    lost_at: WallTime,
    requested_at: Instant,
    is_throttled: bool,
    /// Once the batches are queued, the newest batch at that time.
    queued_through: Option<BatchRowId>,
    /// The fewest undelivered metrics that the backlog has had since then, and when.
    lowest_undelivered: Option<(i64, Instant)>,
    progress: ReportedReplayProgress,
}

impl ReplayJobs {
    pub(super) fn set_pacer(&self, backlog: &str, pacer: LinkPacer) {
        self.pacers.lock().insert(backlog.to_owned(), pacer);
    }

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
            requested_at: Instant::now(),
            is_throttled: false,
            queued_through: None,
            lowest_undelivered: None,
            progress: ReportedReplayProgress { id: request.id, ..ReportedReplayProgress::default() },
        };
        jobs.insert(key, job);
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
        loop {
            sleep(TICK_INTERVAL).await;
            self.jobs
                .lock()
                .retain(|_, job| job.requested_at.elapsed() < JOB_IDLE_TIMEOUT);

            // Work on copies, because the lock cannot be held while waiting for the spool.
            let jobs = self.jobs.lock().clone();
            for (key, mut job) in jobs.into_iter().filter(|(_, job)| !job.progress.is_done) {
                let (backlog, _) = &key;
                let pacer = self.pacers.lock().get(backlog).cloned();

                // The status already reports why a spool is full or cannot be written.
                if let Err(error) = job.advance(backlog, pacer, spool, clock.now()).await {
                    tracing::debug!(link = backlog, %error, "a replay is interrupted, and will continue");
                }

                // The writer may have repeated its request in the meantime.
                if let Some(stored_job) = self.jobs.lock().get_mut(&key) {
                    *stored_job = ReplayJobState { requested_at: stored_job.requested_at, ..job };
                }
            }
        }
    }
}

impl ReplayJobState {
    fn is_advancing(&self) -> bool {
        let has_shrunk_recently = self
            .lowest_undelivered
            .is_some_and(|(_, time)| time.elapsed() < PROGRESS_TIMEOUT);
        !self.progress.is_done && has_shrunk_recently
    }

    /// Queues the batches if that is still to do, and updates the progress.
    async fn advance(
        &mut self,
        backlog: &str,
        pacer: Option<LinkPacer>,
        spool: &SpoolHandle,
        now: WallTime,
    ) -> Result<()> {
        let last_batch = match self.queued_through {
            Some(last_batch) => last_batch,
            None => self.queue_batches(backlog, pacer, spool, now).await?,
        };
        self.queued_through = Some(last_batch);

        let name = backlog.to_owned();
        let read =
            move |spool: &mut Spool| Ok((spool.has_drained_through(&name, last_batch)?, spool.report()?));
        let (is_sent, report) = spool.read_with_consistency(ReadConsistency::Recent, read).await?;

        let undelivered_lines = match report.links.iter().find(|link| link.name == backlog) {
            Some(link) if !is_sent => link.backlog.lines + link.unacknowledged.lines,
            _ => 0,
        };
        self.progress.remaining = self.progress.metrics.min(undelivered_lines.unsigned_abs());
        if self
            .lowest_undelivered
            .is_none_or(|(lowest, _)| undelivered_lines < lowest)
        {
            self.lowest_undelivered = Some((undelivered_lines, Instant::now()));
        }

        // A limit or `spool discard` also empties the backlog.
        if is_sent {
            let lost_at = self.lost_at;
            let losses = spool.read(move |spool| spool.losses(lost_at)).await?;
            if losses.iter().any(|loss| loss.link == backlog) {
                self.progress.uncovered_ms = Some(saturating_millis(self.range.last.since(self.range.first)));
            }
        }

        self.progress.is_done = is_sent;
        Ok(())
    }

    /// Queues the batches of the range. Returns the newest batch of the spool.
    async fn queue_batches(
        &mut self,
        backlog: &str,
        pacer: Option<LinkPacer>,
        spool: &SpoolHandle,
        now: WallTime,
    ) -> Result<BatchRowId> {
        let change = SpoolChange {
            selection: BatchSelection { link: Some(backlog.to_owned()), ..BatchSelection::default() },
            action: SpoolChangeAction::Restore {
                delivered_ms: self.range.first..=self.range.last + MAX_RECEIPT_DELAY,
                lost_ms: self.lost_at,
            },
            is_dry_run: false,
        };

        // Set the rate before any batch is queued.
        if let Some(pacer) = pacer
            && !self.is_throttled
        {
            let dry_run = spool
                .apply_change(SpoolChange { is_dry_run: true, ..change.clone() }, now)
                .await?;
            let lines = dry_run.iter().map(|link| link.lines).sum();
            let lines_per_second = MIN_LINES_PER_SECOND.max(lines / SPREAD_SECONDS);
            pacer.throttle_backlog(lines, lines_per_second);
            self.is_throttled = true;
        }

        let result = spool.apply_change(change, now).await;
        if let Err(SpoolChangeError::OutOfSpace { lines }) = result {
            // These lines were queued before the spool filled up.
            self.progress.metrics += lines;
        }
        let affected_links = result?;
        self.progress.metrics += affected_links.iter().map(|link| link.lines).sum::<u64>();
        tracing::info!(
            link = backlog,
            metrics = self.progress.metrics,
            "replaying delivered metrics on request"
        );

        // The horizon is read afterwards, so that it includes evictions during the replay.
        let (horizons, last_batch) = spool
            .read(|spool| Ok((spool.replay_horizons()?, spool.last_batch())))
            .await?;
        let purged_until = match horizons.iter().find(|horizon| horizon.link == backlog) {
            Some(horizon) => horizon.purged_until,
            // The link is no longer in the topology.
            None => Some(now),
        };
        if let Some(purged_until) = purged_until
            && purged_until >= self.range.first
        {
            self.progress.uncovered_ms = Some(saturating_millis(purged_until.since(self.range.first)));
        }
        Ok(last_batch)
    }
}
