//! Connects to a broker or an agent, and subscribes to a queue.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forwarder::pace::CatchUpPacer;
use forwarder::source::subscription::{
    PrefetchOverrun, StompSubscription, SubscriptionExit, SubscriptionHooks, SubscriptionSettings,
    UNACKED_MESSAGE_TIMEOUT,
};
use forwarder::stomp::{StompClientConnection, StompConnectError, UpstreamSessionError};
use forwarder::{Connect, Lane, LinkPacer, LinkWatch, PacedSource, SourceError, wire};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use topology::model::LinkPacing;

use crate::links::failover::FailoverConnector;

/// The initial limit on unacknowledged messages per subscription. With full batches that is 8 MiB.
pub(crate) const INITIAL_PREFETCH: u16 = 128;
/// The maximum prefetch. With a lower limit, receipt latency would cap the throughput of small messages.
pub(crate) const MAX_PREFETCH: u16 = 16 * 1024;
/// The approximate number of lines in the largest message of a link that is not paced by its readers.
const LINES_PER_FULL_MESSAGE: u64 = 3000;

/// Is called once the broker has accepted a subscription, or with the error with which it has refused it.
pub(crate) type SubscribeResponseCallback = Arc<dyn Fn(Result<(), String>) + Send + Sync>;

/// Connects to a broker or an agent and subscribes to a queue.
#[derive(Clone)]
pub(crate) struct SubscriptionConnector {
    upstream: FailoverConnector,
    settings: SubscriptionSettings,
    hooks: SubscriptionHooks,
    /// Whether the upstream responded to the last subscription with ERROR.
    was_rejected: Arc<AtomicBool>,
    /// Reports whether the broker pushed more than the last subscription could buffer.
    overrun: PrefetchOverrun,
    lane: Lane,
    pacer: LinkPacer,
    /// Limits nothing, unless the subscriber leads to Graphite.
    pub(crate) catch_up_pacer: CatchUpPacer,
    on_response: Option<SubscribeResponseCallback>,
}

impl SubscriptionConnector {
    /// Creates a subscriber at `upstream`. `hooks` handle the messages that arrive.
    pub(crate) fn new(
        upstream: FailoverConnector,
        settings: SubscriptionSettings,
        hooks: SubscriptionHooks,
    ) -> Self {
        Self {
            upstream,
            settings,
            hooks,
            was_rejected: Arc::default(),
            overrun: PrefetchOverrun::default(),
            lane: Lane::Fresh,
            pacer: LinkPacer::new(None),
            catch_up_pacer: CatchUpPacer::default(),
            on_response: None,
        }
    }

    /// Creates the subscribers that a reader needs at `upstream`. An agent serves fresh batches separately from its
    /// backlog, so it gets one subscriber per lane.
    pub(crate) fn for_all_lanes(
        upstream: &FailoverConnector,
        settings: &SubscriptionSettings,
        hooks: &SubscriptionHooks,
        pacing: LinkPacing,
    ) -> Vec<Self> {
        let pacer = LinkPacer::new(pacing.max_rate);
        let has_lanes = upstream.is_agent() && pacing.fresh_first;
        let lanes = if has_lanes { &Lane::ALL[..] } else { &[Lane::Fresh] };

        let mut subscribers = Vec::new();
        for &lane in lanes {
            let mut settings = settings.clone();
            settings.prefetch = prefetch_for_rate(pacing.max_rate, settings.prefetch);
            if has_lanes {
                let lane_name = match lane {
                    Lane::Fresh => wire::FRESH_LANE,
                    Lane::Backlog => wire::BACKLOG_LANE,
                };
                settings
                    .subscribe_headers
                    .push((wire::LANE_HEADER.to_owned(), lane_name.to_owned()));
            }

            let subscriber = Self::new(upstream.clone(), settings, hooks.clone());
            subscribers.push(Self { lane, pacer: pacer.clone(), ..subscriber });
        }
        subscribers
    }

    /// Returns a subscriber for the private `queue` that shares this one's rate limit. A refusal only closes its source.
    pub(crate) fn for_private_queue(&self, queue: &str, on_response: SubscribeResponseCallback) -> Self {
        let mut subscriber = Self {
            was_rejected: Arc::default(),
            on_response: Some(on_response),
            ..self.clone()
        };

        subscriber.settings.queue = queue.to_owned();
        let receipt_header = ("receipt".to_owned(), "subscribed".to_owned());
        subscriber.settings.subscribe_headers.push(receipt_header);
        subscriber
    }

    /// The link's watch for this subscriber.
    pub(crate) fn lane_watch(&self, link: &LinkWatch) -> LinkWatch {
        if self.lane == Lane::Fresh {
            link.clone()
        } else {
            link.for_backlog()
        }
    }

    /// Subscribes over an established session.
    fn subscribe(
        &mut self,
        connection: StompClientConnection,
    ) -> (PacedSource<StompSubscription>, BoxFuture<'static, SourceError>) {
        let mut settings = self.settings.clone();
        if let Some(safe_prefetch) = self.overrun.safe_prefetch() {
            settings.prefetch = settings.prefetch.min(safe_prefetch);
        }

        let (mut subscription, driver) = StompSubscription::open(connection, settings, self.hooks.clone());
        subscription.set_pacer(self.catch_up_pacer.clone());
        self.overrun = subscription.prefetch_overrun_handle();

        let was_rejected = Arc::clone(&self.was_rejected);
        let acceptance = subscription.acceptance_token();
        let on_response = self.on_response.clone();
        let run_driver = async move {
            let mut running = pin!(driver.run());
            let exit = tokio::select! {
                biased;
                () = acceptance.cancelled() => {
                    if let Some(on_response) = &on_response {
                        on_response(Ok(()));
                    }
                    running.await
                }
                exit = &mut running => exit,
            };

            if let SubscriptionExit::Stomp(UpstreamSessionError::ErrorFrame(error)) = &exit {
                if let Some(on_response) = on_response.filter(|_| !acceptance.is_cancelled()) {
                    on_response(Err(error.clone()));
                    return SourceError::Closed;
                }
                was_rejected.store(true, Ordering::Relaxed);
            }
            exit.into()
        };
        (PacedSource::new(subscription, self.lane, self.pacer.clone()), run_driver.boxed())
    }
}

/// The initial prefetch of a link with `max_rate`, small enough that even full messages are delivered well within
/// [`UNACKED_MESSAGE_TIMEOUT`].
fn prefetch_for_rate(max_rate: Option<u32>, default_prefetch: u16) -> u16 {
    let Some(lines_per_second) = max_rate else {
        return default_prefetch;
    };

    let lines_in_half_timeout = u64::from(lines_per_second) * UNACKED_MESSAGE_TIMEOUT.as_secs() / 2;
    match u16::try_from(lines_in_half_timeout / LINES_PER_FULL_MESSAGE) {
        Ok(messages) => messages.clamp(1, default_prefetch),
        Err(_) => default_prefetch,
    }
}

impl Connect for SubscriptionConnector {
    type Session = (PacedSource<StompSubscription>, BoxFuture<'static, SourceError>);
    type Error = StompConnectError;

    async fn connect(&mut self) -> Result<Self::Session, StompConnectError> {
        if self.was_rejected.swap(false, Ordering::Relaxed) {
            self.upstream.on_stopped_confirming();
        }
        let connection = self.upstream.connect().await?;
        Ok(self.subscribe(connection))
    }

    fn on_stopped_confirming(&mut self) {
        self.upstream.on_stopped_confirming();
    }

    fn on_delivery(&mut self) {
        self.upstream.on_delivery();
    }

    async fn wait_for_preferred_endpoint(&mut self) {
        self.upstream.wait_for_preferred_endpoint().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forwarder::source::subscription::{
        BoxedMessageInProgressGuard, DeadLetterWrite, DeadLetterWriteError, DedupKey, DeliveryObserver,
        LineValidator, ReceivedMessageInfo, ReceivedWatermark, ValidatedBody,
    };
    use forwarder::wire::{BrokerMessageEnvelope, SenderStatus};
    use forwarder::{Batch, BatchOrigin, Clock};
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::links::failover::tests::{accept_session, bind_listener, new_failover};

    struct UnusedHooks;

    impl LineValidator for UnusedHooks {
        fn validate(
            &self,
            _: &[u8],
            _: &str,
            _: forwarder::source::subscription::BodySource,
        ) -> ValidatedBody {
            unreachable!("no message comes in this test")
        }

        fn sink_validates_batches(&self) -> bool {
            false
        }

        fn store_for_retry(&self, _: &Batch) -> Option<BoxFuture<'static, Result<(), DeadLetterWriteError>>> {
            None
        }

        fn store_dead_letter(&self, _: &[u8], _: &str, _: &str) -> DeadLetterWrite {
            unreachable!("no message comes in this test")
        }
    }

    impl DeliveryObserver for UnusedHooks {
        fn is_written(&self, _: &str, _: DedupKey) -> bool {
            false
        }

        fn on_duplicate(&self, _: &str) {}

        fn on_message_arrived(&self, _: BrokerMessageEnvelope<'_>) -> Option<BoxedMessageInProgressGuard> {
            None
        }

        fn on_batch_arrived(&self, _: &BatchOrigin, _: SenderStatus) {}

        fn parse_watermark(self: Arc<Self>, _: &[u8]) -> Option<Box<dyn ReceivedWatermark>> {
            None
        }

        fn record_delivered_message(&self, _: ReceivedMessageInfo) -> Option<BoxFuture<'static, ()>> {
            None
        }
    }

    /// A broker of a cluster may accept every session while the broker that holds the queue is down.
    #[tokio::test]
    async fn an_endpoint_that_rejects_the_subscription_is_skipped() {
        let (first, first_port) = bind_listener().await;
        let (second, second_port) = bind_listener().await;
        let settings = SubscriptionSettings {
            queue: "/queue/graphite".to_owned(),
            mesh: "acme".into(),
            prefetch: 1,
            max_prefetch: 1,
            splits_backlog: false,
            probes_with_empty_line: false,
            fresh_first: true,
            subscribe_headers: Vec::new(),
            unacked_timeout: Duration::from_secs(60),
            clock: Clock::system(),
        };
        let hooks = SubscriptionHooks {
            validator: Arc::new(UnusedHooks),
            observer: Arc::new(UnusedHooks),
            senders: None,
        };
        let mut subscriber =
            SubscriptionConnector::new(new_failover(&[first_port, second_port], false), settings, hooks);

        let (session, mut stream) = tokio::join!(subscriber.connect(), accept_session(&first));
        stream
            .write_all(b"ERROR\nmessage:its home is down\n\n\0")
            .await
            .unwrap();
        let (_subscription, driver) = session.unwrap();
        assert!(matches!(driver.await, SourceError::Upstream(..)));

        tokio::select! {
            (session, _) = async { tokio::join!(subscriber.connect(), accept_session(&second)) } => assert!(session.is_ok()),
            _ = accept_session(&first) => panic!("the subscriber reconnected to the first endpoint"),
        }
    }
}
