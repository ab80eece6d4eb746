//! Connects to a broker or an agent, and subscribes to a queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forwarder::source::subscription::{
    DriverEnd, Overrun, Subscription, SubscriptionHooks, SubscriptionSettings, UNACKED_MAX,
};
use forwarder::stomp::{ConnectError, Connection, StompEnd};
use forwarder::{Connect, Lane, LinkWatch, Pace, Paced, wire};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use topology::model::{Pacing, StompUpstream};

use crate::links::failover::Failover;

/// The initial limit on unacknowledged messages per subscription. With full batches that is 8 MiB.
pub(crate) const PREFETCH: u16 = 128;
/// The maximum prefetch. With a lower limit, receipt latency would cap the throughput of small messages.
pub(crate) const PREFETCH_MAX: u16 = 16 * 1024;
/// The approximate number of lines in a 64 KiB batch.
const LINES_OF_FULL_BATCH: u64 = 1500;

/// Connects to a broker or an agent and subscribes to a queue.
pub(crate) struct Subscriber {
    upstream: Failover,
    subscription: SubscriptionSettings,
    hooks: SubscriptionHooks,
    /// Whether the upstream responded to the last subscription with ERROR.
    is_refused: Arc<AtomicBool>,
    /// Reports whether the broker pushed more than the last subscription could buffer.
    overrun: Overrun,
    lane: Lane,
    pace: Pace,
}

impl Subscriber {
    /// Creates a subscriber at `upstream`. `hooks` handle the messages that arrive.
    pub(crate) fn new(upstream: Failover, settings: SubscriptionSettings, hooks: SubscriptionHooks) -> Self {
        Self {
            upstream,
            subscription: settings,
            hooks,
            is_refused: Arc::default(),
            overrun: Overrun::default(),
            lane: Lane::Fresh,
            pace: Pace::new(None),
        }
    }

    /// Creates the subscribers that `node` needs at `upstream`. An agent serves fresh batches separately from its
    /// backlog, so it gets one subscriber per lane.
    pub(crate) fn all(
        upstream: &StompUpstream,
        node: &str,
        settings: &SubscriptionSettings,
        hooks: &SubscriptionHooks,
        pacing: Pacing,
    ) -> Vec<Self> {
        let pacer = Pace::new(pacing.max_rate);
        let has_lanes = upstream.is_agent && pacing.fresh_first;
        let lanes = if has_lanes { &Lane::ALL[..] } else { &[Lane::Fresh] };

        let mut subscribers = Vec::new();
        for &lane in lanes {
            let mut settings = settings.clone();
            settings.prefetch = prefetch_at(pacing.max_rate, settings.prefetch);
            if has_lanes {
                let lane_name = match lane {
                    Lane::Fresh => wire::FRESH,
                    Lane::Backlog => wire::BACKLOG,
                };
                settings.subscribe_headers.push((wire::LANE.to_owned(), lane_name.to_owned()));
            }

            let failover = Failover::new(upstream.clone(), node);
            let subscriber = Self::new(failover, settings, hooks.clone());
            subscribers.push(Self { lane, pace: pacer.clone(), ..subscriber });
        }
        subscribers
    }

    /// The link's watch for this subscriber.
    pub(crate) fn watch(&self, link: &LinkWatch) -> LinkWatch {
        if self.lane == Lane::Fresh { link.clone() } else { link.for_backlog() }
    }

    /// Subscribes over an established session.
    pub(crate) fn subscribe<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
        &mut self,
        connection: Connection<S>,
    ) -> (Paced<Subscription>, BoxFuture<'static, DriverEnd>) {
        let mut settings = self.subscription.clone();
        if let Some(safe_prefetch) = self.overrun.fitting() {
            settings.prefetch = settings.prefetch.min(safe_prefetch);
        }

        let (subscription, driver) = Subscription::open(connection, settings, self.hooks.clone());
        self.overrun = subscription.overrun();

        let was_rejected = Arc::clone(&self.is_refused);
        let run_driver = async move {
            let exit = driver.run().await;
            let is_error_frame = matches!(exit, DriverEnd::Stomp(StompEnd::Error(_)));
            was_rejected.store(is_error_frame, Ordering::Relaxed);
            exit
        };
        (Paced::new(subscription, self.lane, self.pace.clone()), run_driver.boxed())
    }
}

/// The initial prefetch of a link with `max_rate`, small enough that even full messages are delivered well within
/// [`UNACKED_MAX`].
fn prefetch_at(max_rate: Option<u32>, default_prefetch: u16) -> u16 {
    let Some(lines_per_second) = max_rate else { return default_prefetch };

    let lines_in_half_timeout = u64::from(lines_per_second) * UNACKED_MAX.as_secs() / 2;
    match u16::try_from(lines_in_half_timeout / LINES_OF_FULL_BATCH) {
        Ok(batches) => batches.clamp(1, default_prefetch),
        Err(_) => default_prefetch,
    }
}

impl Connect for Subscriber {
    type Session = (Paced<Subscription>, BoxFuture<'static, DriverEnd>);
    type Error = ConnectError;

    async fn connect(&mut self) -> Result<Self::Session, ConnectError> {
        if self.is_refused.swap(false, Ordering::Relaxed) {
            self.upstream.move_on();
        }
        let connection = self.upstream.connect().await?;
        Ok(self.subscribe(connection))
    }

    fn worked(&mut self) {
        self.upstream.worked();
    }

    async fn better(&mut self) {
        self.upstream.better().await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forwarder::source::subscription::{
        BadLines, BatchId, DeliveryObserver, InspectError, Inspected, LineValidator, MessageGuard, Numbers,
    };
    use forwarder::wire::{Envelope, News};
    use forwarder::{Batch, Clock, Label};
    use tokio::io::AsyncWriteExt;

    use super::*;
    use crate::links::failover::tests::{accept, failover, listener};

    struct Nothing;

    impl LineValidator for Nothing {
        fn validate(&self, _: &[u8], _: &str, _: bool) -> Inspected {
            unreachable!("no message comes in this test")
        }

        fn sink_validates_batches(&self) -> bool {
            false
        }

        fn store_for_retry(&self, _: &Batch) -> Option<BoxFuture<'static, Result<(), InspectError>>> {
            None
        }

        fn store_dead_letter(&self, _: &[u8], _: &str, _: &str) -> BadLines {
            unreachable!("no message comes in this test")
        }
    }

    impl DeliveryObserver for Nothing {
        fn is_written(&self, _: &str, _: BatchId) -> bool {
            false
        }

        fn on_duplicate(&self, _: &str) {}

        fn on_message_arrived(&self, _: Envelope<'_>) -> Option<MessageGuard> {
            None
        }

        fn on_batch_arrived(&self, _: &Label, _: News) {}

        fn on_watermark_arrived(&self, _: &[u8], _: News) {}

        fn apply_watermark(&self, _: &[u8]) {}

        fn record_message(&self, _: Numbers) -> Option<BoxFuture<'static, ()>> {
            None
        }
    }

    /// A broker of a cluster may accept every session while the broker that holds the queue is down.
    #[tokio::test]
    async fn an_endpoint_that_rejects_the_subscription_is_skipped() {
        let (first, first_port) = listener().await;
        let (second, second_port) = listener().await;
        let settings = SubscriptionSettings {
            queue: "/queue/graphite".to_owned(),
            mesh: "acme".into(),
            prefetch: 1,
            prefetch_max: 1,
            fresh_first: true,
            subscribe_headers: Vec::new(),
            unacked_max: Duration::from_secs(60),
            clock: Clock::system(),
        };
        let hooks = SubscriptionHooks { validator: Arc::new(Nothing), observer: Arc::new(Nothing) };
        let mut subscriber = Subscriber::new(failover(&[first_port, second_port], false), settings, hooks);

        let (session, mut stream) = tokio::join!(subscriber.connect(), accept(&first));
        stream.write_all(b"ERROR\nmessage:its home is down\n\n\0").await.unwrap();
        let (_subscription, driver) = session.unwrap();
        assert!(matches!(driver.await, DriverEnd::Stomp(StompEnd::Error(_))));

        tokio::select! {
            (session, _) = async { tokio::join!(subscriber.connect(), accept(&second)) } => assert!(session.is_ok()),
            _ = accept(&first) => panic!("the subscriber reconnected to the first endpoint"),
        }
    }
}
