//! Connects, runs the pump, and reconnects when a session closes. Retries indefinitely.
//!
//! [`keep_pumping`] runs an agent's link. Its source is the spool, which is always available, so only the upstream
//! needs a connection. [`keep_fetching`] runs a consumer. It opens the Graphite pool first and subscribes once the pool
//! is connected. The subscription then outlives the pool, because some brokers drop a message after too many
//! redeliveries.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::duration::Rounded;
use crate::fault::Fault;
use crate::pump::{Blame, End, LinkWatch, Retry, pump};
use crate::sink::{Sink, SinkEnd};
use crate::source::{Source, SourceEnd};

/// How long the driver of a dropped source may take to send its last confirmations. The driver has its own shorter
/// timeout, so this only guards against a hung driver.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// If no sink accepts anything for this long, the messages are handed over to other consumers.
const HAND_OVER_AFTER: Duration = Duration::from_secs(30);
/// The interval between handovers starts at one minute and doubles up to this limit. Otherwise a sink that occasionally
/// accepts a few messages would push the rest over the broker's redelivery limit.
const HAND_OVER_EVERY: Duration = Duration::from_secs(3600);

/// Opens one end of a link: a session with a broker, or a pool of connections to Graphite.
pub trait Connect: Send {
    /// The opened session or pool.
    type Session: Send;
    /// The connection error. It includes the address, and is displayed with its causes.
    type Error: Fault + Send;

    /// Tries each address once. The attempt needs a timeout: if it hangs, the link is shown as down without a reason.
    /// Cancel-safe.
    fn connect(&mut self) -> impl Future<Output = Result<Self::Session, Self::Error>> + Send;

    /// Called if the last session was sent batches but confirmed none or timed out. Another endpoint may accept them.
    fn stopped_confirming(&mut self) {}

    /// Called if the last session confirmed batches before it closed.
    fn worked(&mut self) {}

    /// Completes once [`Connect::connect`] would open a session preferable to the last one. The caller then closes the
    /// old session gracefully. By default this never completes. Cancel-safe.
    fn better(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// A connector with its retry delays.
struct Reconnect<C> {
    connect: C,
    retry: Retry,
    /// Whether the last attempt or session failed, so that the next attempt has to wait.
    failed: bool,
}

impl<C: Connect> Reconnect<C> {
    fn new(connect: C, retry: Retry) -> Self {
        Self { connect, retry, failed: false }
    }

    /// Retries until a connection succeeds, backing off after each failure. Cancel-safe.
    async fn session(&mut self, watch: &LinkWatch) -> C::Session {
        loop {
            if self.failed {
                let delay = self.retry.delay();
                tracing::debug!(link = watch.name(), backoff = %Rounded(delay), "waiting before the next connection attempt");
                sleep(delay).await;
            }

            match self.connect.connect().await {
                Ok(session) => {
                    self.failed = false;
                    self.retry.stands();
                    return session;
                }
                Err(error) => {
                    self.failed = true;
                    watch.failed(&error, false);
                }
            }
        }
    }
}

/// Pumps `source` into the sink that `connect` opens, and reconnects whenever the sink fails. Returns when `stop` is
/// cancelled or the source is closed. An error means that the source itself failed.
pub async fn keep_pumping<S: Source, C: Connect<Session: Sink>>(
    source: &mut S,
    connect: C,
    retry: Retry,
    mut poison_detector: Blame,
    watch: &LinkWatch,
    stop: &CancellationToken,
) -> Result<(), SourceEnd> {
    let mut upstream = Reconnect::new(connect, retry);

    while let Some(mut sink) = stop.run_until_cancelled(upstream.session(watch)).await {
        watch.stands(poison_detector.is_refused());

        let stop_session = stop.child_token();
        let end = {
            let pumping = pump(source, &mut sink, &mut poison_detector, watch, &stop_session);
            leaving_for_better(pumping, &mut upstream.connect, &stop_session).await
        };
        if poison_detector.has_confirmed() {
            upstream.retry.confirmed();
        }

        match end {
            End::Stopped if !stop.is_cancelled() => {
                tracing::debug!(link = watch.name(), "switching to a preferred endpoint");
                sink.close().await;
            }
            End::Stopped | End::Source(SourceEnd::Closed) => {
                sink.close().await;
                break;
            }
            End::Source(error) => {
                watch.failed(&error, false);
                return Err(error);
            }
            End::Sink(_) => {
                upstream.failed = true;
                if poison_detector.took_no_more() {
                    tracing::debug!(link = watch.name(), "the endpoint has stopped confirming batches");
                    upstream.connect.stopped_confirming();
                } else if poison_detector.has_confirmed() {
                    upstream.connect.worked();
                }
                watch.failed(&end, poison_detector.is_refused());
            }
        }
    }

    watch.stopped();
    Ok(())
}

/// Pumps from the subscription that `subscribe` opens into the sink that `open_sink` opens, such as a Graphite pool or
/// a store. Reopens either whenever it closes, until `stop` is cancelled.
///
/// Each subscription comes with a driver future, which keeps the session alive while leases are outstanding, so that a
/// slow sink does not cause a disconnect. The driver closes the session if a message stays unacknowledged for too long.
/// After the source is dropped, the driver exits once the upstream has received all confirmations.
///
/// If the sink fails, the subscription keeps its messages for the next sink. After 30 s it hands them over to other
/// consumers. If the subscription is lost, the sink gets a grace period to finish its writes, so that their redelivery
/// can be skipped. The sink is then dropped, because its leases must not be confirmed in the next session.
pub async fn keep_fetching<O, C, S, F>(
    open_sink: O,
    sink_retry: Retry,
    subscribe: C,
    subscribe_retry: Retry,
    watch: &LinkWatch,
    stop: &CancellationToken,
) where
    O: Connect<Session: Sink>,
    C: Connect<Session = (S, F)>,
    S: Source,
    F: Future<Output: Into<SourceEnd>> + Send,
{
    let mut sinks = Sinks {
        reconnect: Reconnect::new(open_sink, sink_retry),
        watch,
        handed_over_at: None,
        stay: HAND_OVER_AFTER,
    };
    let mut sources = Reconnect::new(subscribe, subscribe_retry);

    while let Some(mut sink) = stop.run_until_cancelled(sinks.reconnect.session(watch)).await {
        let subscribe_result = tokio::select! {
            biased;
            subscription = sources.session(watch) => Ok(subscription),
            end = ended(&mut sink) => Err(End::Sink(end)),
            () = stop.cancelled() => Err(End::Stopped),
        };

        let end = match subscribe_result {
            Ok((source, driver)) => {
                let mut poison_detector = Blame::new(false);
                let stop_session = stop.child_token();
                let pumping = sinks.pump(source, sink, &mut poison_detector, &stop_session);
                let consuming = consume(pumping, driver, watch, &stop_session);
                let end = leaving_for_better(consuming, &mut sources.connect, &stop_session).await;

                if poison_detector.has_confirmed() {
                    sinks.reconnect.retry.confirmed();
                    sources.retry.confirmed();
                    sources.connect.worked();
                }
                end
            }
            Err(end) => end,
        };

        match end {
            End::Stopped if stop.is_cancelled() => break,
            End::Stopped | End::Source(SourceEnd::Closed) => continue,
            End::Source(_) => sources.failed = true,
            End::Sink(_) => sinks.reconnect.failed = true,
        }
        watch.failed(&end, false);
    }

    watch.stopped();
}

/// Runs `session` to completion. If a preferred session becomes available, cancels `stop_session` to close this one
/// gracefully.
async fn leaving_for_better<T, C: Connect>(
    session: impl Future<Output = T>,
    connect: &mut C,
    stop_session: &CancellationToken,
) -> T {
    let mut session = pin!(session);
    tokio::select! {
        biased;
        output = &mut session => return output,
        () = connect.better() => stop_session.cancel(),
    }
    session.await
}

/// The successive sinks of one consumer.
struct Sinks<'a, O> {
    reconnect: Reconnect<O>,
    watch: &'a LinkWatch,
    /// When messages were last handed over to other consumers because no sink accepted them.
    handed_over_at: Option<Instant>,
    /// The minimum interval between that handover and the next.
    stay: Duration,
}

impl<O: Connect<Session: Sink>> Sinks<'_, O> {
    /// Pumps one subscription into `sink`, reopening the sink whenever it fails. Returns why the subscription closed.
    async fn pump<S: Source>(
        &mut self,
        mut source: S,
        mut sink: O::Session,
        poison_detector: &mut Blame,
        stop: &CancellationToken,
    ) -> End {
        let subscribed_at = Instant::now();
        let mut stuck_since = None;

        loop {
            // After a handover, the subscription has no session and only probes the sink.
            let has_session = self.handed_over_at.is_none_or(|handover_at| handover_at < subscribed_at);
            if has_session {
                self.watch.stands(poison_detector.is_refused());
            }

            let stop_session = stop.child_token();
            let pumping = pump(&mut source, &mut sink, poison_detector, self.watch, &stop_session);
            let end = leaving_for_better(pumping, &mut self.reconnect.connect, &stop_session).await;

            // Dropping the sink returns its leases to the subscription.
            drop(sink);
            if !matches!(end, End::Sink(_)) {
                return end;
            }

            if poison_detector.has_confirmed() {
                self.reconnect.retry.confirmed();
                stuck_since = None;
            }
            self.reconnect.failed = true;
            self.watch.failed(&end, poison_detector.is_refused());

            let stuck_since = *stuck_since.get_or_insert_with(Instant::now);
            let source_to_hand_over = if has_session { Some(&mut source) } else { None };
            match stop.run_until_cancelled(self.next(source_to_hand_over, stuck_since)).await {
                Some(next_sink) => sink = next_sink,
                None => return End::Stopped,
            }
        }
    }

    /// Opens the next sink, and hands over the messages of `source` if that takes too long. No sink has accepted
    /// anything since `stuck_since`. `source` is `None` if its messages were already handed over.
    async fn next<S: Source>(&mut self, source: Option<&mut S>, stuck_since: Instant) -> O::Session {
        let mut handover_at = stuck_since + HAND_OVER_AFTER;
        if let Some(last_handover_at) = self.handed_over_at {
            handover_at = handover_at.max(last_handover_at + self.stay);
        }

        let mut connecting = pin!(self.reconnect.session(self.watch));
        let Some(source) = source else { return connecting.await };
        tokio::select! {
            biased;
            sink = &mut connecting => return sink,
            () = sleep_until(handover_at) => {}
        }

        tracing::debug!(link = self.watch.name(), "handing the messages over to other consumers");
        source.hand_over();
        self.handed_over_at = Some(Instant::now());
        self.stay = HAND_OVER_EVERY.min(self.stay * 2);
        connecting.await
    }
}

/// Runs a subscription's driver concurrently with `pumping`, which drops the subscription when it completes. Cancelling
/// `stop_session` stops `pumping`.
async fn consume(
    pumping: impl Future<Output = End>,
    driver: impl Future<Output: Into<SourceEnd>> + Send,
    watch: &LinkWatch,
    stop_session: &CancellationToken,
) -> End {
    let mut pumping = pin!(pumping);
    let mut driver = pin!(driver);
    let end = tokio::select! {
        biased;
        end = &mut pumping => end,
        error = (&mut driver).map(Into::into) => {
            // Let the sink finish its writes, so that their redelivery can be skipped.
            stop_session.cancel();
            pumping.await;
            return End::Source(error);
        }
    };

    if timeout(CLOSE_TIMEOUT, driver).await.is_err() {
        tracing::debug!(link = watch.name(), "timed out waiting for the subscription driver to exit");
    }
    end
}

/// Waits for an idle sink to close.
async fn ended<K: Sink>(sink: &mut K) -> SinkEnd {
    loop {
        if let Err(end) = sink.event().await {
            return end;
        }
    }
}

#[cfg(test)]
mod tests;
