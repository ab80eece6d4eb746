//! Asks other programs for their metrics, again and again. Each program has a task and a moment of its own, so a slow or
//! dead one delays no other.
//!
//! All values of one question get the time at which the question was due. From the second one on, these times are
//! `every` apart. So carbon never gets two values for one minute and none for the next.

pub(crate) mod munin;
pub(crate) mod prometheus;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::clients::budget::{Budget, Share};
use crate::clients::troubled_clients::TroubledClients;
use crate::ingest::intake::{DEFAULT_QUEUE, Intake, PendingCommit};
use crate::line;
use crate::line::Checked;
use crate::line::Sender;
use crate::metrics::Metrics;
use crate::spool::CommitError;

/// The intake gets this much at a time.
const PIECE_BYTES: usize = 64 * 1024;
/// The memory that all questions share for the parts of their answers that have to wait.
pub(crate) const MEMORY_BYTES: usize = 128 * 1024 * 1024;
/// At the start, each program is asked this long after the one before.
const FIRST_GAP: Duration = Duration::from_millis(100);

/// Each of these groups may take a quarter of [`MEMORY_BYTES`]. So they leave room for the ordinary munin-nodes.
#[derive(Debug, Clone, Copy)]
enum Greedy {
    Exporters,
    LargeMuninNodes,
}

impl Greedy {
    /// The budget tells its clients apart by their address, so each group gets a made-up one.
    fn share(self, memory: &Budget) -> Share {
        memory.share(Some(Ipv4Addr::from(self as u32).into()))
    }
}

/// A program that tells its metrics when it is asked.
pub(crate) trait Ask: Send {
    /// Asks for the values of `due_seconds`, and hands them to `feed`.
    fn ask(&mut self, due_seconds: i64, feed: &Feed) -> impl Future<Output = Answer> + Send;
}

/// The outcome of a question.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Answer {
    /// All metrics are on disk.
    Complete,
    /// Some are missing for this reason, as usual with a faulty plugin. That is no reason for an alert.
    Partial(String),
    /// There are none, or only some, for this reason.
    Failed(String),
}

/// The way from a polled program into the spool.
#[derive(Clone)]
pub(crate) struct Feed {
    pub(crate) intake: Intake,
    pub(crate) from: Sender,
    pub(crate) clock: Clock,
    /// See [`MEMORY_BYTES`].
    pub(crate) memory: Budget,
}

/// Asks one program.
pub(crate) struct Poller<A> {
    /// Its address.
    pub(crate) target: String,
    pub(crate) every: Duration,
    pub(crate) asks: A,
    pub(crate) feed: Feed,
    pub(crate) troubled: Arc<TroubledClients>,
    pub(crate) metrics: Arc<Metrics>,
}

impl<A: Ask> Poller<A> {
    /// Asks again and again until `stop`. `place` counts the programs that are asked before this one at the start.
    pub(crate) async fn run(mut self, place: u32, stop: CancellationToken) {
        stop.run_until_cancelled(self.keep_asking(place)).await;
        self.metrics.forget_poll(&self.target);
        self.troubled.forget_poll(&self.target);
    }

    async fn keep_asking(&mut self, place: u32) {
        // After a reload, the wait must not pass over the program's own moment.
        sleep(first_wait(place, self.every).min(self.next_due().1)).await;
        let mut due_ms = self.feed.clock.now_ms();
        loop {
            // While the spool is full, the metrics would only have to wait.
            let answer = if self.feed.intake.full().has(DEFAULT_QUEUE) {
                Answer::Failed("the spool is full, so the agent does not ask".to_owned())
            } else {
                self.asks.ask(due_ms / 1000, &self.feed).await
            };
            self.report(&answer);
            let wait;
            (due_ms, wait) = self.next_due();
            sleep(wait).await;
        }
    }

    /// The moment of the next question, and the time until then.
    fn next_due(&self) -> (i64, Duration) {
        let now_ms = self.feed.clock.now_ms();
        let due_ms = next_due_ms(&self.target, self.every, now_ms);
        (due_ms, Duration::from_millis((due_ms - now_ms).max(0).unsigned_abs()))
    }

    /// Makes the outcome known to operators.
    fn report(&self, answer: &Answer) {
        let target = &self.target;
        self.metrics.polled(target, !matches!(answer, Answer::Failed(_)));
        match answer {
            Answer::Complete => self.troubled.forget_poll(target),
            Answer::Partial(reason) | Answer::Failed(reason) => {
                tracing::debug!(%target, reason, "a program did not tell all its metrics");
                self.troubled.poll_failed(target, reason);
            }
        }
    }
}

/// The time until the first question. It is less than `every`.
fn first_wait(place: u32, every: Duration) -> Duration {
    Duration::from_secs_f64((FIRST_GAP * place).as_secs_f64() % every.as_secs_f64())
}

/// The next moment after `now_ms` at which a question is due. It follows from the address of the program, so that the
/// programs are asked one after the other.
fn next_due_ms(target: &str, every: Duration, now_ms: i64) -> i64 {
    let mut hasher = DefaultHasher::new();
    target.hash(&mut hasher);
    let every_ms = i64::try_from(every.as_millis()).unwrap_or(i64::MAX).max(1);
    let offset_ms = i64::try_from(hasher.finish() >> 1).unwrap_or_default() % every_ms;
    now_ms - (now_ms - offset_ms).rem_euclid(every_ms) + every_ms
}

impl Feed {
    /// Hands lines to the intake, and empties them.
    async fn hand_over(&self, lines: &mut String) -> PendingCommit {
        let mut checked = Checked::default();
        line::check(lines.as_bytes(), self.clock.now_seconds(), &mut checked);
        let pending = self.intake.accept(&self.from, DEFAULT_QUEUE, &mut checked).await;
        // If a deadline ends the wait, the lines are still there.
        lines.clear();
        pending
    }

    /// Does the same, and asks for an early commit, because more lines wait behind these.
    async fn commit(&self, lines: &mut String) -> Result<(), CommitError> {
        self.hand_over(lines).await.committed().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn questions_are_always_one_interval_apart() {
        let every = Duration::from_secs(60);
        let first = next_due_ms("web1:4949", every, 1_000_000);
        assert!((1_000_001..=1_060_000).contains(&first));
        assert_eq!(next_due_ms("web1:4949", every, first - 1), first);
        assert_eq!(next_due_ms("web1:4949", every, first), first + 60_000);
        assert_eq!(next_due_ms("web1:4949", every, first + 61_000), first + 120_000);
        assert_ne!(next_due_ms("web2:4949", every, 1_000_000), first, "each has a moment of its own");
    }

    #[test]
    fn each_program_has_a_moment_of_its_own_at_the_start() {
        let waits = [0, 1, 99, 105].map(|place| first_wait(place, Duration::from_secs(10)).as_millis());
        assert_eq!(waits, [0, 100, 9900, 500]);
    }
}
