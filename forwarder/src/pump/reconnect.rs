//! Connects, runs the pump, and reconnects when a session closes. Retries indefinitely.
//!
//! [`pump_with_reconnect`] runs an agent's link. Its source is the spool, which is always available, so only the
//! upstream needs a connection. [`consume_with_reconnect`] runs a consumer. It opens the Graphite pool first and
//! subscribes once the pool is connected. The subscription then outlives the pool, because some brokers drop a message
//! after too many redeliveries.

use std::convert::Infallible;
use std::future::{Future, pending};
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::duration::RoundedDuration;
use crate::link_error::ClassifyLinkError;
use crate::pump::release::ReleaseSchedule;
use crate::pump::{LinkWatch, PoisonDetector, PumpExit, ReconnectBackoff, pump};
use crate::sink::{Sink, SinkError};
use crate::source::{ReleaseTrigger, SharedSource, Source, SourceError};

/// How long the driver of a dropped source may take to send its last confirmations. The driver has its own shorter
/// timeout, so this only guards against a hung driver.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens one end of a link: a session with a broker, or a pool of connections to Graphite.
///
/// No method has a default, so that a wrapper cannot forget to pass one on.
pub trait Connect: Send {
    /// The opened session or pool.
    type Session: Send;
    /// The connection error. It includes the address, and is displayed with its causes.
    type Error: ClassifyLinkError + Send;

    /// Tries each address once. The attempt needs a timeout: if it hangs, the link is shown as down without a reason.
    /// Cancel-safe.
    fn connect(&mut self) -> impl Future<Output = Result<Self::Session, Self::Error>> + Send;

    /// Called if the last session was sent batches but confirmed none or timed out. Another endpoint may accept them.
    fn on_stopped_confirming(&mut self);

    /// Called if the last session confirmed batches before it closed.
    fn on_delivery(&mut self);

    /// Completes once [`Connect::connect`] would open a session preferable to the last one. The caller then closes the
    /// old session gracefully. Cancel-safe.
    fn wait_for_preferred_endpoint(&mut self) -> impl Future<Output = ()> + Send;
}

/// A connector with its retry delays.
struct Reconnector<C> {
    connector: C,
    backoff: ReconnectBackoff,
    /// Whether the last attempt or session failed, so that the next attempt has to wait.
    has_failed: bool,
}

impl<C: Connect> Reconnector<C> {
    fn new(connector: C, backoff: ReconnectBackoff) -> Self {
        Self { connector, backoff, has_failed: false }
    }

    /// Retries until a connection succeeds, backing off after each failure. Cancel-safe.
    async fn connect_with_backoff(&mut self, watch: &LinkWatch) -> C::Session {
        if self.has_failed {
            sleep(self.backoff.next_delay()).await;
        }

        loop {
            let started_at = Instant::now();
            let error = match self.connector.connect().await {
                Ok(session) => {
                    self.has_failed = false;
                    self.backoff.on_connected();
                    return session;
                }
                Err(error) => error,
            };
            self.has_failed = true;
            watch.on_failure(&error, false);

            let delay = self
                .backoff
                .delay_after_attempt(&error.classify(), started_at.elapsed());
            tracing::debug!(link = watch.name(), backoff = %RoundedDuration(delay), "waiting before the next connection attempt");
            watch.endpoint_health().wait_before_retry(delay).await;
        }
    }
}

/// Pumps `source` into the sink that `connect` opens, and reconnects whenever the sink fails. Returns when `stop` is
/// cancelled or the source is closed. An error means that the source itself failed.
pub async fn pump_with_reconnect<S: Source, C: Connect<Session: Sink>>(
    source: &mut S,
    connect: C,
    retry: ReconnectBackoff,
    mut poison_detector: PoisonDetector,
    watch: &LinkWatch,
    stop: &CancellationToken,
) -> Result<(), SourceError> {
    let mut upstream = Reconnector::new(connect, retry);

    while let Some(mut sink) = stop.run_until_cancelled(upstream.connect_with_backoff(watch)).await {
        watch.on_connected(poison_detector.is_every_batch_rejected());

        let stop_session = stop.child_token();
        let end = {
            let pumping = pump(source, &mut sink, &mut poison_detector, watch, &stop_session);
            run_with_failback(pumping, &mut upstream.connector, &stop_session).await
        };
        if poison_detector.has_confirmed_in_session() {
            upstream.backoff.on_delivery();

            // A broker with a resource alarm confirms a batch or two in each session.
            if !poison_detector.has_upstream_stopped_accepting() {
                upstream.connector.on_delivery();
            }
        }

        match end {
            PumpExit::Stopped if !stop.is_cancelled() => {
                tracing::debug!(link = watch.name(), "switching to a preferred endpoint");
                sink.close().await;
            }
            PumpExit::Stopped | PumpExit::Source(SourceError::Closed) => {
                sink.close().await;
                break;
            }
            PumpExit::Source(error) => {
                watch.on_failure(&error, false);
                return Err(error);
            }
            PumpExit::Sink(_) => {
                upstream.has_failed = true;
                if poison_detector.has_upstream_stopped_accepting() {
                    tracing::debug!(link = watch.name(), "the endpoint has stopped confirming batches");
                    upstream.connector.on_stopped_confirming();
                }
                watch.on_failure(&end, poison_detector.is_every_batch_rejected());
            }
        }
    }

    watch.on_stopped();
    Ok(())
}

/// Pumps from the subscription that `subscribe` opens into the sink that `open_sink` opens, such as a Graphite pool or
/// a store. Reopens either whenever it closes, until `stop` is cancelled.
///
/// Each subscription comes with a driver future, which keeps the session alive while leases are outstanding, so that a
/// slow sink does not cause a disconnect. The driver closes the session if a message stays unacknowledged for too long.
/// After the source is dropped, the driver exits once the upstream has received all confirmations.
///
/// If the sink fails, the subscription keeps its messages for the next sink. If sinks keep failing or one hangs, it
/// hands them over to other consumers. If the subscription is lost, the sink gets a grace period to finish its writes,
/// so that their redelivery can be skipped. The sink is then dropped, because its leases must not be confirmed in the
/// next session.
pub async fn consume_with_reconnect<O, C, S, F>(
    open_sink: O,
    sink_retry: ReconnectBackoff,
    subscribe: C,
    subscribe_retry: ReconnectBackoff,
    watch: &LinkWatch,
    stop: &CancellationToken,
) where
    O: Connect<Session: Sink>,
    C: Connect<Session = (S, F)>,
    S: SharedSource,
    F: Future<Output: Into<SourceError>> + Send,
{
    let mut sinks = SinkSupervisor {
        reconnector: Reconnector::new(open_sink, sink_retry),
        watch,
        releases: ReleaseSchedule::default(),
    };
    let mut sources = Reconnector::new(subscribe, subscribe_retry);

    while let Some(mut sink) = stop
        .run_until_cancelled(sinks.reconnector.connect_with_backoff(watch))
        .await
    {
        let subscribe_result = tokio::select! {
            biased;
            subscription = sources.connect_with_backoff(watch) => Ok(subscription),
            end = wait_for_sink_failure(&mut sink) => Err(PumpExit::Sink(end)),
            () = stop.cancelled() => Err(PumpExit::Stopped),
        };

        let end = match subscribe_result {
            Ok((source, driver)) => {
                let is_ordered = false;
                let mut poison_detector = PoisonDetector::new(is_ordered);
                let stop_session = stop.child_token();
                let pumping = sinks.pump_subscription(source, sink, &mut poison_detector, &stop_session);
                let consuming = run_with_subscription_driver(pumping, driver, watch, &stop_session);
                let end = run_with_failback(consuming, &mut sources.connector, &stop_session).await;

                if poison_detector.has_confirmed_in_session() {
                    sinks.reconnector.backoff.on_delivery();
                    sources.backoff.on_delivery();
                    sources.connector.on_delivery();
                }
                end
            }
            Err(end) => end,
        };

        match end {
            PumpExit::Stopped if stop.is_cancelled() => break,
            PumpExit::Stopped | PumpExit::Source(SourceError::Closed) => continue,
            PumpExit::Source(_) => sources.has_failed = true,
            PumpExit::Sink(_) => sinks.reconnector.has_failed = true,
        }
        watch.on_failure(&end, false);
    }

    watch.on_stopped();
}

/// Runs `session` to completion. If a preferred session becomes available, cancels `stop_session` to close this one
/// gracefully.
async fn run_with_failback<T, C: Connect>(
    session: impl Future<Output = T>,
    connect: &mut C,
    stop_session: &CancellationToken,
) -> T {
    let mut session = pin!(session);
    tokio::select! {
        biased;
        output = &mut session => return output,
        () = connect.wait_for_preferred_endpoint() => stop_session.cancel(),
    }
    session.await
}

/// The successive sinks of one consumer.
struct SinkSupervisor<'a, O> {
    reconnector: Reconnector<O>,
    watch: &'a LinkWatch,
    releases: ReleaseSchedule,
}

impl<O: Connect<Session: Sink>> SinkSupervisor<'_, O> {
    /// Pumps one subscription into `sink`, reopening the sink whenever it fails. Returns why the subscription closed.
    async fn pump_subscription<S: SharedSource>(
        &mut self,
        mut source: S,
        mut sink: O::Session,
        poison_detector: &mut PoisonDetector,
        stop: &CancellationToken,
    ) -> PumpExit {
        let mut release = Some(source.release_trigger());
        let mut stuck_since = None;

        loop {
            // After a release, the subscription has no session and only probes the sink.
            if release.is_some() {
                self.watch.on_connected(poison_detector.is_every_batch_rejected());
            }

            let stop_session = stop.child_token();
            let pumping = pump(&mut source, &mut sink, poison_detector, self.watch, &stop_session);
            let hand_over_if_hung = async {
                if release.is_some() {
                    self.releases.wait_for_hung_sink(self.watch).await;
                    release_messages(&mut release, &mut self.releases, self.watch);
                }
                pending::<Infallible>().await
            };
            let end = tokio::select! {
                biased;
                end = run_with_failback(pumping, &mut self.reconnector.connector, &stop_session) => end,
                never = hand_over_if_hung => match never {},
            };

            // Dropping the sink returns its leases to the subscription.
            drop(sink);
            if !matches!(end, PumpExit::Sink(_)) {
                return end;
            }

            if poison_detector.has_confirmed_in_session() {
                self.reconnector.backoff.on_delivery();
                stuck_since = None;
            }
            self.reconnector.has_failed = true;
            self.watch.on_failure(&end, poison_detector.is_every_batch_rejected());

            let stuck_since = *stuck_since.get_or_insert_with(Instant::now);
            match stop
                .run_until_cancelled(self.reopen_sink_with_release(&mut release, stuck_since))
                .await
            {
                Some(next_sink) => sink = next_sink,
                None => return PumpExit::Stopped,
            }
        }
    }

    /// Opens the next sink, and releases the messages if that takes too long. No sink has accepted anything since
    /// `stuck_since`.
    async fn reopen_sink_with_release(
        &mut self,
        release: &mut Option<ReleaseTrigger>,
        stuck_since: Instant,
    ) -> O::Session {
        let mut connecting = pin!(self.reconnector.connect_with_backoff(self.watch));
        tokio::select! {
            biased;
            sink = &mut connecting => return sink,
            () = sleep_until(self.releases.deadline_after_failure(stuck_since)) => {}
        }

        release_messages(release, &mut self.releases, self.watch);
        connecting.await
    }
}

/// Hands a subscription's messages over to other consumers, unless its `trigger` was already used.
fn release_messages(trigger: &mut Option<ReleaseTrigger>, schedule: &mut ReleaseSchedule, watch: &LinkWatch) {
    let Some(hand_over) = trigger.take() else { return };

    tracing::debug!(link = watch.name(), "handing the messages over to other consumers");
    hand_over();
    schedule.record_release(Instant::now());
}

/// Runs a subscription's driver concurrently with `pumping`, which drops the subscription when it completes. Cancelling
/// `stop_session` stops `pumping`.
async fn run_with_subscription_driver(
    pumping: impl Future<Output = PumpExit>,
    driver: impl Future<Output: Into<SourceError>> + Send,
    watch: &LinkWatch,
    stop_session: &CancellationToken,
) -> PumpExit {
    let mut pumping = pin!(pumping);
    let mut driver = pin!(driver);
    let end = tokio::select! {
        biased;
        end = &mut pumping => end,
        error = (&mut driver).map(Into::into) => {
            // Let the sink finish its writes, so that their redelivery can be skipped.
            stop_session.cancel();
            pumping.await;
            return PumpExit::Source(error);
        }
    };

    if timeout(CLOSE_TIMEOUT, driver).await.is_err() {
        tracing::debug!(link = watch.name(), "timed out waiting for the subscription driver to exit");
    }
    end
}

/// Waits for an idle sink to close.
async fn wait_for_sink_failure<K: Sink>(sink: &mut K) -> SinkError {
    loop {
        if let Err(end) = sink.next_event().await {
            return end;
        }
    }
}

#[cfg(test)]
mod tests;
