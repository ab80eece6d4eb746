//! Polls targets for metrics. Each target has its own task and its own offset within the interval, so a slow or
//! unreachable target does not delay the others.
//!
//! Values are timestamped with the poll's scheduled time. From the second poll on, these timestamps are exactly `every`
//! apart, so carbon never gets two values for one minute and none for the next.
//!
//! A poll is committed in one transaction, so a broken response, a stop or a crash leaves no part of it.
//!
//! The first poll runs right after the start. An aggregate would count it in addition to the scheduled poll, so an agent
//! with aggregates runs only scheduled polls, and keeps its [`progress`] across restarts.

mod buffer;
pub mod munin;
pub mod progress;
pub mod prometheus;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use access::clients::budget::{ResourceBudget, ResourceBudgetShare};
use access::clients::client_errors::ClientErrorTracker;
use forwarder::{Clock, WallTime};
use line::{LineSenderIdentity, ValidatedLines};
use metrics::NodeMetrics;
use pipeline::ingest::{DEFAULT_QUEUE, Intake};
use spool::CommitError;
use tokio::sync::Mutex;
use tokio::task::yield_now;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::buffer::PolledLines;
use self::progress::{PollProgressFile, next_aggregated_interval};

/// The memory budget that all polls share for buffered response data.
pub const MEMORY_BUDGET_BYTES: usize = 128 * 1024 * 1024;
/// At startup, the first polls are staggered by this interval.
const STARTUP_STAGGER_INTERVAL: Duration = Duration::from_millis(100);

/// Target groups that are each limited to a quarter of [`MEMORY_BUDGET_BYTES`], which leaves memory for ordinary
/// munin-nodes.
#[derive(Debug, Clone, Copy)]
enum PollMemoryQuotaGroup {
    Exporters,
    LargeMuninNodes,
    LargePages,
}

impl PollMemoryQuotaGroup {
    /// The budget identifies clients by address, so each group gets a dummy address.
    fn new_reservation(self, memory: &ResourceBudget) -> ResourceBudgetShare {
        let dummy_address = Ipv4Addr::from(self as u32);
        memory.empty_share(Some(dummy_address.into()))
    }
}

/// A target that can be polled for metrics.
pub trait Pollable: Send {
    /// Runs the poll scheduled for `due_seconds`, and passes the values to `context`.
    fn poll_metrics(
        &mut self,
        due_seconds: i64,
        context: &PollIngestContext,
    ) -> impl Future<Output = PollOutcome> + Send;

    /// Restores the state that it has passed along with its last commit, which may be truncated.
    fn restore_state(&mut self, _state: &[u8]) {}
}

/// The outcome of a poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PollOutcome {
    /// All metrics are on disk.
    Complete,
    /// Some metrics are missing for the given reason, typically a failing plugin. This does not warrant an alert.
    Partial(String),
    /// The poll failed for the given reason.
    Failed(String),
}

/// Everything that a poll needs to pass its metrics to the intake.
pub struct PollIngestContext {
    /// Receives the polled metrics.
    pub intake: Intake,
    /// Names the target in dead letters and in the status.
    pub sender: LineSenderIdentity,
    /// Provides the timestamps of the samples.
    pub clock: Clock,
    /// See [`MEMORY_BUDGET_BYTES`].
    pub memory: ResourceBudget,
    /// Remembers the schedule across restarts.
    pub progress: PollProgressFile,
    /// Held during a commit, so that a stop does not separate it from its progress.
    pub commit_lock: Mutex<()>,
}

/// Polls one target.
pub struct TargetPoller<A> {
    /// The target's address.
    pub target: String,
    /// The time between two polls.
    pub interval: Duration,
    /// The protocol client.
    pub client: A,
    /// Where the metrics go.
    pub context: Arc<PollIngestContext>,
    /// Receives the failures of polls.
    pub client_errors: Arc<ClientErrorTracker>,
    /// The node's Prometheus metrics.
    pub metrics: Arc<NodeMetrics>,
}

impl<A: Pollable + Sync> TargetPoller<A> {
    /// Polls until `stop`. `index` is the target's position in the staggered startup order.
    pub async fn run(mut self, index: u32, stop: CancellationToken) {
        let context = Arc::clone(&self.context);
        let mut last_due_ms = None;
        if context.intake.has_aggregates() {
            last_due_ms = context.progress.read_time().await.map(|time| time.0);
            self.client.restore_state(&context.progress.read_state().await);
        }

        let wait_for_stop = async {
            stop.cancelled().await;
            context.commit_lock.lock().await
        };
        tokio::select! {
            _ = wait_for_stop => {}
            () = self.poll_forever(index, last_due_ms) => {}
        }

        self.metrics.remove_poll_series(&self.target);
        self.client_errors.clear_poll_failures(&self.target);
    }

    async fn poll_forever(&mut self, index: u32, mut last_due_ms: Option<i64>) {
        // After a reload, the initial delay must not skip a scheduled poll.
        let (_, regular_delay) = self.next_poll_time_and_delay();
        sleep(first_poll_delay(index, self.interval).min(regular_delay)).await;

        loop {
            let due_ms = self.wait_until_due(last_due_ms).await;
            last_due_ms = Some(due_ms);

            // Skip the poll while the spool is full, because its metrics could not be stored.
            let outcome = if self.context.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
                PollOutcome::Failed("the poll was skipped because the spool is full".to_owned())
            } else {
                self.client.poll_metrics(due_ms / 1000, &self.context).await
            };
            self.report_outcome(&outcome);
        }
    }

    /// Waits for the poll after `last_due_ms`, and returns its scheduled time.
    async fn wait_until_due(&self, last_due_ms: Option<i64>) -> i64 {
        let now_ms = self.context.clock.now_ms();
        let (mut due_ms, _) = self.next_poll_time_and_delay();

        if self.context.intake.has_aggregates() {
            let interval_ms = to_interval_ms(self.interval);
            let last_interval = last_due_ms.map(|time| time.div_euclid(interval_ms));
            let next_interval = next_aggregated_interval(last_interval, now_ms.div_euclid(interval_ms));
            due_ms = next_interval * interval_ms + due_ms.rem_euclid(interval_ms);
        } else if let Some(last_due_ms) = last_due_ms {
            due_ms = postpone_if_same_second(due_ms, last_due_ms, self.interval);
        } else {
            return now_ms;
        }

        sleep(WallTime(due_ms).since(WallTime(now_ms))).await;
        due_ms
    }

    /// Returns the time of the next poll, and the delay until then.
    fn next_poll_time_and_delay(&self) -> (i64, Duration) {
        let now_ms = self.context.clock.now_ms();
        let due_ms = next_poll_due_ms(&self.target, self.interval, now_ms);
        let delay_ms = (due_ms - now_ms).max(0).unsigned_abs();
        (due_ms, Duration::from_millis(delay_ms))
    }

    /// Reports the outcome in the metrics, the log and the status.
    fn report_outcome(&self, outcome: &PollOutcome) {
        let target = &self.target;
        let is_up = !matches!(outcome, PollOutcome::Failed(_));
        self.metrics.record_poll_result(target, is_up);

        match outcome {
            PollOutcome::Complete => self.client_errors.clear_poll_failures(target),
            PollOutcome::Partial(reason) | PollOutcome::Failed(reason) => {
                tracing::debug!(%target, reason, "a poll target did not return all its metrics");
                self.client_errors.on_poll_failed(target, reason);
            }
        }
    }
}

/// Returns the delay before the first poll, which is less than `interval`.
fn first_poll_delay(index: u32, interval: Duration) -> Duration {
    Duration::from_secs_f64((STARTUP_STAGGER_INTERVAL * index).as_secs_f64() % interval.as_secs_f64())
}

/// Returns the next poll time after `now_ms`. The offset is a hash of the target's address, which spreads the polls
/// across the interval.
fn next_poll_due_ms(target: &str, interval: Duration, now_ms: i64) -> i64 {
    let mut hasher = DefaultHasher::new();
    target.hash(&mut hasher);
    // Dropping one bit makes the hash fit into an `i64`.
    let hash = i64::try_from(hasher.finish() >> 1).unwrap_or_default();

    let interval_ms = to_interval_ms(interval);
    let offset_ms = hash % interval_ms;
    let last_due_ms = now_ms - (now_ms - offset_ms).rem_euclid(interval_ms);
    last_due_ms + interval_ms
}

/// Samples have whole seconds as timestamps, and the first poll runs at once. If the first regular poll followed in the
/// same second, Prometheus would reject its samples as duplicates.
fn postpone_if_same_second(due_ms: i64, last_due_ms: i64, interval: Duration) -> i64 {
    if due_ms / 1000 == last_due_ms / 1000 {
        due_ms + to_interval_ms(interval)
    } else {
        due_ms
    }
}

fn to_interval_ms(interval: Duration) -> i64 {
    i64::try_from(interval.as_millis()).unwrap_or(i64::MAX).max(1)
}

impl PollIngestContext {
    /// Commits the `lines` of the poll at `due_seconds` in one transaction. `encode_state` returns what the poller needs to
    /// continue after a restart.
    async fn commit(
        &self,
        due_seconds: i64,
        lines: PolledLines,
        encode_state: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), CommitError> {
        self.intake.wait_for_capacity(DEFAULT_QUEUE).await;
        let _commit_guard = self.commit_lock.lock().await;

        let mut transaction = self.intake.begin_transaction(&self.sender).await;
        for (text, is_generated) in lines.chunks() {
            let mut validated_lines = ValidatedLines::default();
            validated_lines.is_generated = is_generated;
            line::validate_lines(&text, self.clock.now_seconds(), &mut validated_lines);
            transaction.add_lines(DEFAULT_QUEUE, &mut validated_lines)?;
            transaction.check_size().await?;
            yield_now().await;
        }

        if !self.intake.has_aggregates() {
            return transaction.commit_unhurried().await.wait_for_result().await;
        }

        let due_at = WallTime(due_seconds * 1000);
        self.progress.write_time(due_at).await;
        transaction.commit_unhurried().await.expedite_and_wait().await?;
        self.progress.write_state(due_at, encode_state()).await;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_are_always_one_interval_apart() {
        let interval = Duration::from_secs(60);
        let first = next_poll_due_ms("web1:4949", interval, 1_000_000);

        assert!((1_000_001..=1_060_000).contains(&first));
        assert_eq!(next_poll_due_ms("web1:4949", interval, first - 1), first);
        assert_eq!(next_poll_due_ms("web1:4949", interval, first), first + 60_000);
        assert_eq!(next_poll_due_ms("web1:4949", interval, first + 61_000), first + 120_000);
        assert_ne!(
            next_poll_due_ms("web2:4949", interval, 1_000_000),
            first,
            "each target has its own offset"
        );
    }

    #[test]
    fn two_polls_never_have_the_same_timestamp() {
        let due_times = [1_000_900, 1_001_000]
            .map(|due_ms| postpone_if_same_second(due_ms, 1_000_100, Duration::from_secs(10)));
        assert_eq!(due_times, [1_010_900, 1_001_000]);
    }

    #[test]
    fn the_first_polls_are_staggered() {
        let delays =
            [0, 1, 99, 105].map(|index| first_poll_delay(index, Duration::from_secs(10)).as_millis());
        assert_eq!(delays, [0, 100, 9900, 500]);
    }
}
