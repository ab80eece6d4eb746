//! Connects, runs the pump, and connects again when a session ends. It never gives up.
//!
//! [`keep_pumping`] runs a link of an agent. The source is the spool, which is always there, and the upstream
//! is dialled. [`keep_fetching`] runs a consumer. It opens the pool to Graphite first, and subscribes once the pool is connected.
//! The subscription then outlives the pool, because some brokers drop a message that came back too often.

use std::future::Future;
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::fault::Fault;
use crate::pump::{Blame, End, LinkWatch, Retry, pump};
use crate::sink::{Sink, SinkEnd};
use crate::source::{Source, SourceEnd};

/// How long the driver of a dropped source may take to send the last confirmations. The driver has a shorter
/// limit of its own. This one is for a driver that hangs.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// If the sinks take nothing for this long, the messages go to other consumers.
const HAND_OVER_AFTER: Duration = Duration::from_secs(30);
/// After that, the next messages stay for a minute at least, then for twice as long each time, up to this time. Otherwise a
/// sink that takes a few messages now and then would drive the others into the limit of the broker.
const HAND_OVER_EVERY: Duration = Duration::from_secs(3600);

/// Opens one end of a link: a session with a broker, or a pool of connections to Graphite.
pub trait Connect: Send {
    /// The opened session or pool.
    type Session: Send;
    /// Why nothing could be opened. The error names the address, and its causes are shown too.
    type Error: Fault + Send;

    /// Tries once, over the whole list of addresses. The attempt needs a time limit. If it waits for ever,
    /// the link is shown as down, but without the reason. May be dropped halfway.
    fn connect(&mut self) -> impl Future<Output = Result<Self::Session, Self::Error>> + Send;

    /// The last session got batches, but confirmed none or fell silent. Another endpoint may take them.
    fn stopped_confirming(&mut self) {}

    /// The last session confirmed batches before it ended.
    fn worked(&mut self) {}

    /// Completes once [`Connect::connect`] would open something better than the last session. The caller then
    /// closes that session in order. By default this never completes. May be dropped halfway.
    fn better(&mut self) -> impl Future<Output = ()> + Send {
        std::future::pending()
    }
}

/// A connector with its retry delays.
struct Reconnect<C> {
    connect: C,
    retry: Retry,
    failed: bool,
}

impl<C: Connect> Reconnect<C> {
    fn new(connect: C, retry: Retry) -> Self {
        Self { connect, retry, failed: false }
    }

    /// Connects again and again until it succeeds. After a failure it first waits for the next retry
    /// delay. May be dropped at any time.
    async fn session(&mut self, watch: &LinkWatch) -> C::Session {
        loop {
            if self.failed {
                sleep(self.retry.delay()).await;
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

/// Pumps `source` into the sink that `connect` opens, and opens a new one whenever it ends. Returns when
/// `stop` is cancelled or the source is closed. An error means that the source itself is lost.
pub async fn keep_pumping<S: Source, C: Connect<Session: Sink>>(
    source: &mut S,
    connect: C,
    retry: Retry,
    mut blame: Blame,
    watch: &LinkWatch,
    stop: &CancellationToken,
) -> Result<(), SourceEnd> {
    let mut upstream = Reconnect::new(connect, retry);
    while let Some(mut sink) = stop.run_until_cancelled(upstream.session(watch)).await {
        watch.stands(blame.is_refused());
        let leave = stop.child_token();
        let end = {
            let pumping = pump(source, &mut sink, &mut blame, watch, &leave);
            leaving_for_better(pumping, &mut upstream.connect, &leave).await
        };
        if blame.has_confirmed() {
            upstream.retry.confirmed();
        }
        match end {
            // The link leaves this upstream for a better one.
            End::Stopped if !stop.is_cancelled() => sink.close().await,
            End::Stopped | End::Source(SourceEnd::Closed) => {
                sink.close().await;
                break;
            }
            End::Source(lost) => {
                watch.failed(&lost, false);
                return Err(lost);
            }
            End::Sink(_) => {
                upstream.failed = true;
                if blame.took_no_more() {
                    upstream.connect.stopped_confirming();
                } else if blame.has_confirmed() {
                    upstream.connect.worked();
                }
                watch.failed(&end, blame.is_refused());
            }
        }
    }
    watch.stopped();
    Ok(())
}

/// Pumps from the subscription that `subscribe` opens into the sink that `open_sink` opens, which is a
/// Graphite pool or a store. Opens both again whenever they end, until `stop` is cancelled.
///
/// A subscription comes with its driver. This future keeps the session alive while leases are outstanding, so
/// a slow sink does not cost the session. The driver ends the session if a message has no ACK for too long.
/// After the source is dropped, the driver ends once the upstream has all confirmations.
///
/// If the sink ends, the subscription waits with its messages for the next one. After 30 s it hands them over to other
/// consumers. If the subscription is lost, the sink gets a grace period to finish its writes, so that their redelivery can be
/// skipped. It is then dropped, because its leases must not be confirmed in the next session.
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
        let subscribed = tokio::select! {
            biased;
            subscription = sources.session(watch) => Ok(subscription),
            end = ended(&mut sink) => Err(End::Sink(end)),
            () = stop.cancelled() => Err(End::Stopped),
        };
        let end = match subscribed {
            Ok((source, driver)) => {
                let mut blame = Blame::new(false);
                let leave = stop.child_token();
                let consuming = consume(sinks.pump(source, sink, &mut blame, &leave), driver, watch, &leave);
                let end = leaving_for_better(consuming, &mut sources.connect, &leave).await;
                if blame.has_confirmed() {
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

/// Runs `session` to its end. If something better appears, cancels `leave`, so
/// that the session ends in order.
async fn leaving_for_better<T, C: Connect>(
    session: impl Future<Output = T>,
    connect: &mut C,
    leave: &CancellationToken,
) -> T {
    let mut session = pin!(session);
    tokio::select! {
        biased;
        ended = &mut session => return ended,
        () = connect.better() => leave.cancel(),
    }
    session.await
}

/// The sinks of one consumer, which follow each other.
struct Sinks<'a, O> {
    reconnect: Reconnect<O>,
    watch: &'a LinkWatch,
    /// When messages last went to other consumers because no sink took them.
    handed_over_at: Option<Instant>,
    /// How long the next messages stay after that.
    stay: Duration,
}

impl<O: Connect<Session: Sink>> Sinks<'_, O> {
    /// Pumps one subscription into `sink`, and into the next one whenever a sink ends. Returns how the subscription ended.
    async fn pump<S: Source>(
        &mut self,
        mut source: S,
        mut sink: O::Session,
        blame: &mut Blame,
        stop: &CancellationToken,
    ) -> End {
        let began = Instant::now();
        let mut stuck_since = None;
        loop {
            // Without its session, the subscription only tries out the sink.
            let has_session = self.handed_over_at.is_none_or(|at| at < began);
            if has_session {
                self.watch.stands(blame.is_refused());
            }
            let leave = stop.child_token();
            let pumping = pump(&mut source, &mut sink, blame, self.watch, &leave);
            let end = leaving_for_better(pumping, &mut self.reconnect.connect, &leave).await;
            // This returns its leases to the subscription.
            drop(sink);
            if !matches!(end, End::Sink(_)) {
                return end;
            }
            if blame.has_confirmed() {
                self.reconnect.retry.confirmed();
                stuck_since = None;
            }
            self.reconnect.failed = true;
            self.watch.failed(&end, blame.is_refused());
            let stuck_since = *stuck_since.get_or_insert_with(Instant::now);
            let holding = has_session.then_some(&mut source);
            match stop.run_until_cancelled(self.next(holding, stuck_since)).await {
                Some(next) => sink = next,
                None => return End::Stopped,
            }
        }
    }

    /// Opens the next sink. If none has taken anything since `stuck_since`, the messages of `source` do not wait for it.
    /// `None`: they are with other consumers already.
    async fn next<S: Source>(&mut self, source: Option<&mut S>, stuck_since: Instant) -> O::Session {
        let soonest = stuck_since + HAND_OVER_AFTER;
        let hands_over_at = self.handed_over_at.map_or(soonest, |at| soonest.max(at + self.stay));
        let mut next = pin!(self.reconnect.session(self.watch));
        let Some(source) = source else { return next.await };
        tokio::select! {
            biased;
            next = &mut next => return next,
            () = sleep_until(hands_over_at) => {}
        }
        source.hand_over();
        self.handed_over_at = Some(Instant::now());
        self.stay = HAND_OVER_EVERY.min(self.stay * 2);
        next.await
    }
}

/// Runs the driver of a subscription beside `pumping`, which drops the subscription at its end. Cancelling `leave` stops it.
async fn consume(
    pumping: impl Future<Output = End>,
    driver: impl Future<Output: Into<SourceEnd>> + Send,
    watch: &LinkWatch,
    leave: &CancellationToken,
) -> End {
    let (mut pumping, mut driver) = (pin!(pumping), pin!(driver));
    let end = tokio::select! {
        biased;
        end = &mut pumping => end,
        lost = (&mut driver).map(Into::into) => {
            leave.cancel();
            pumping.await;
            return End::Source(lost);
        }
    };
    if timeout(CLOSE_TIMEOUT, driver).await.is_err() {
        tracing::debug!(link = watch.name(), "the driver did not end");
    }
    end
}

/// Waits for the end of a sink that has nothing in flight.
async fn ended<K: Sink>(sink: &mut K) -> SinkEnd {
    loop {
        if let Err(end) = sink.event().await {
            return end;
        }
    }
}

#[cfg(test)]
mod tests;
