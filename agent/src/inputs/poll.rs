//! Polls targets for metrics. Each target has its own task and its own offset within the interval, so a slow or
//! unreachable target does not delay the others.
//!
//! Values are timestamped with the poll's scheduled time. From the second poll on, these timestamps are exactly `every`
//! apart, so carbon never gets two values for one minute and none for the next.

pub(crate) mod munin;
pub(crate) mod prometheus;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use line::{Checked, Sender};
use spool::CommitError;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::clients::budget::{Budget, Share};
use crate::clients::troubled_clients::TroubledClients;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake, PendingCommit};
use crate::metrics::Metrics;

/// The size of the chunks passed to the intake.
const PIECE_BYTES: usize = 64 * 1024;
/// The memory budget that all polls share for buffered response data.
pub(crate) const MEMORY_BYTES: usize = 128 * 1024 * 1024;
/// At startup, the first polls are staggered by this interval.
const FIRST_GAP: Duration = Duration::from_millis(100);

/// Target groups that are each limited to a quarter of [`MEMORY_BYTES`], which leaves memory for ordinary munin-nodes.
#[derive(Debug, Clone, Copy)]
enum Greedy {
    Exporters,
    LargeMuninNodes,
}

impl Greedy {
    /// The budget identifies clients by address, so each group gets a dummy address.
    fn share(self, memory: &Budget) -> Share {
        let dummy_address = Ipv4Addr::from(self as u32);
        memory.share(Some(dummy_address.into()))
    }
}

/// A target that can be polled for metrics.
pub(crate) trait Ask: Send {
    /// Runs the poll scheduled for `due_seconds`, and passes the values to `context`.
    fn ask(&mut self, due_seconds: i64, context: &Feed) -> impl Future<Output = Answer> + Send;
}

/// The outcome of a poll.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// All metrics are on disk.
    Complete,
    /// Some metrics are missing for the given reason, typically a failing plugin. This does not warrant an alert.
    Partial(String),
    /// The poll failed for the given reason. Some metrics may still have been stored.
    Failed(String),
}

/// Everything that a poll needs to pass its metrics to the intake.
#[derive(Clone)]
pub(crate) struct Feed {
    pub(crate) intake: Intake,
    pub(crate) from: Sender,
    pub(crate) clock: Clock,
    /// See [`MEMORY_BYTES`].
    pub(crate) memory: Budget,
}

/// Polls one target.
pub(crate) struct Poller<A> {
    /// The target's address.
    pub(crate) target: String,
    pub(crate) every: Duration,
    pub(crate) asks: A,
    pub(crate) feed: Feed,
    pub(crate) troubled: Arc<TroubledClients>,
    pub(crate) metrics: Arc<Metrics>,
}

impl<A: Ask> Poller<A> {
    /// Polls until `stop`. `index` is the target's position in the staggered startup order.
    pub(crate) async fn run(mut self, index: u32, stop: CancellationToken) {
        stop.run_until_cancelled(self.keep_asking(index)).await;
        self.metrics.forget_poll(&self.target);
        self.troubled.forget_poll(&self.target);
    }

    async fn keep_asking(&mut self, index: u32) {
        // After a reload, the initial delay must not skip a scheduled poll.
        let (_, regular_delay) = self.next_due();
        sleep(first_wait(index, self.every).min(regular_delay)).await;

        let mut due_ms = self.feed.clock.now_ms();
        loop {
            // Skip the poll while the spool is full, because its metrics could not be stored.
            let outcome = if self.feed.intake.full().has(DEFAULT_QUEUE) {
                Answer::Failed("the poll was skipped because the spool is full".to_owned())
            } else {
                self.asks.ask(due_ms / 1000, &self.feed).await
            };
            self.report(&outcome);

            let (next_poll_ms, delay) = self.next_due();
            due_ms = next_poll_ms;
            sleep(delay).await;
        }
    }

    /// Returns the time of the next poll, and the delay until then.
    fn next_due(&self) -> (i64, Duration) {
        let now_ms = self.feed.clock.now_ms();
        let due_ms = next_due_ms(&self.target, self.every, now_ms);
        let delay_ms = (due_ms - now_ms).max(0).unsigned_abs();
        (due_ms, Duration::from_millis(delay_ms))
    }

    /// Reports the outcome in the metrics, the log and the status.
    fn report(&self, outcome: &Answer) {
        let target = &self.target;
        let is_up = !matches!(outcome, Answer::Failed(_));
        self.metrics.polled(target, is_up);

        match outcome {
            Answer::Complete => self.troubled.forget_poll(target),
            Answer::Partial(reason) | Answer::Failed(reason) => {
                tracing::debug!(%target, reason, "a poll target did not return all its metrics");
                self.troubled.poll_failed(target, reason);
            }
        }
    }
}

/// Returns the delay before the first poll, which is less than `interval`.
fn first_wait(index: u32, interval: Duration) -> Duration {
    Duration::from_secs_f64((FIRST_GAP * index).as_secs_f64() % interval.as_secs_f64())
}

/// Returns the next poll time after `now_ms`. The offset is a hash of the target's address, which spreads the polls
/// across the interval.
fn next_due_ms(target: &str, interval: Duration, now_ms: i64) -> i64 {
    let mut hasher = DefaultHasher::new();
    target.hash(&mut hasher);
    // Dropping one bit makes the hash fit into an `i64`.
    let hash = i64::try_from(hasher.finish() >> 1).unwrap_or_default();

    let interval_ms = i64::try_from(interval.as_millis()).unwrap_or(i64::MAX).max(1);
    let offset_ms = hash % interval_ms;
    let last_due_ms = now_ms - (now_ms - offset_ms).rem_euclid(interval_ms);
    last_due_ms + interval_ms
}

impl Feed {
    /// Passes `lines` to the intake and clears the buffer.
    async fn hand_over(&self, lines: &mut String) -> PendingCommit {
        let mut validated_lines = Checked::default();
        line::check(lines.as_bytes(), self.clock.now_seconds(), &mut validated_lines);
        let pending = self.intake.accept(&self.from, DEFAULT_QUEUE, &mut validated_lines).await;

        // Clear only after the await, so that a timeout does not lose the lines.
        lines.clear();
        pending
    }

    /// Like [`Self::hand_over`], but requests an early commit and waits for it, because more lines are pending.
    async fn commit(&self, lines: &mut String) -> Result<(), CommitError> {
        self.hand_over(lines).await.committed().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polls_are_always_one_interval_apart() {
        let interval = Duration::from_secs(60);
        let first = next_due_ms("web1:4949", interval, 1_000_000);

        assert!((1_000_001..=1_060_000).contains(&first));
        assert_eq!(next_due_ms("web1:4949", interval, first - 1), first);
        assert_eq!(next_due_ms("web1:4949", interval, first), first + 60_000);
        assert_eq!(next_due_ms("web1:4949", interval, first + 61_000), first + 120_000);
        assert_ne!(next_due_ms("web2:4949", interval, 1_000_000), first, "each target has its own offset");
    }

    #[test]
    fn the_first_polls_are_staggered() {
        let delays = [0, 1, 99, 105].map(|index| first_wait(index, Duration::from_secs(10)).as_millis());
        assert_eq!(delays, [0, 100, 9900, 500]);
    }
}
