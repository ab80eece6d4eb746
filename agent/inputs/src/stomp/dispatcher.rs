//! Dispatches batches to the subscriptions of one session, up to each subscription's prefetch limit.
//!
//! The dispatcher runs concurrently with the reader and the writer, and blocks neither. The subscribers of a queue are
//! served round-robin. To keep a client that is not reading from blocking the others, a subscription reserves a channel
//! slot before it waits for a batch. Within a session, only one subscription per queue waits at a time, so a client
//! that is not reading holds only a few batches however many subscriptions it opens.

use std::collections::HashMap;
use std::future::pending;
use std::sync::Arc;

use forwarder::Batch;
use forwarder::wire::{OutgoingWatermarkFeed, WatermarkMessages};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use spool::{PrefetchLimit, PrefetchWindow, QueueSubscribers, SubscriberCountGuard, SubscriberDelivery};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::subscriptions::ClientSubscription;

/// Channel slots for batches queued for the reader, in addition to one per queue. A subscription reserves a slot while
/// it waits for a batch, and idle queues must not use up all slots.
const EXTRA_DISPATCH_SLOTS: usize = 4;
/// Maximum number of new subscriptions queued for the task.
const MAX_QUEUED_FEEDS: usize = 8;

/// An item that is ready to be delivered to a subscription.
pub(super) struct SubscriptionItem {
    /// The subscription's number in its session.
    pub(super) subscription: u32,
    pub(super) content: BatchOrWatermarks,
}

/// An item to deliver to a subscription.
#[expect(clippy::large_enum_variant, reason = "nearly all are batches")]
pub(super) enum BatchOrWatermarks {
    Batch(SubscriberDelivery, Batch),
    Watermarks(WatermarkMessages),
}

/// A session's handle to its dispatcher. The dispatcher starts lazily with the first subscription, because most clients
/// never subscribe and thousands of sessions must stay cheap.
pub(super) struct SessionDispatcherHandle {
    /// Where to send the task. The first subscription takes it and sets `feeds`.
    task_sender: Option<oneshot::Sender<SessionDispatcherTask>>,
    feeds: Option<Box<SubscriptionLeaseLoops>>,
}

/// The subscriptions of a session. Each has a feed, which is a loop that leases batches for it.
struct SubscriptionLeaseLoops {
    feed_sender: mpsc::Sender<BoxFuture<'static, ()>>,
    item_sender: mpsc::Sender<SubscriptionItem>,
    item_receiver: mpsc::Receiver<SubscriptionItem>,
    /// Keyed by subscription. Dropping a guard stops the feed.
    close_guards: HashMap<u32, DropGuard>,
    /// By queue. The subscription that holds the permit waits for the queue's next batch.
    queue_locks: Arc<[Semaphore]>,
    /// Keyed by queue. A node's subscriptions in this session count as one ordered subscriber, so that they do not
    /// block each other.
    ordered_subscribers: HashMap<usize, QueueSubscribers>,
}

/// A feed cannot continue, because its session or its queue is gone.
struct FeedClosedError;

/// Drives the feeds. Must be polled concurrently with the session.
pub(super) struct SessionDispatcherTask(mpsc::Receiver<BoxFuture<'static, ()>>);

impl SessionDispatcherHandle {
    /// On the first subscription, `task_sender` receives the task to run alongside the session.
    pub(super) fn new(task_sender: oneshot::Sender<SessionDispatcherTask>) -> Self {
        Self { task_sender: Some(task_sender), feeds: None }
    }

    /// Whether the session has ever subscribed.
    pub(super) fn has_ever_subscribed(&self) -> bool {
        self.feeds.is_some()
    }

    /// Starts dispatching batches and `watermarks` to `subscription`, whose queue is one of `queues`. `node` is the
    /// client's node name.
    pub(super) async fn add_subscription(
        &mut self,
        subscription: &ClientSubscription,
        watermarks: Option<OutgoingWatermarkFeed>,
        node: Option<&[u8]>,
        queues: &[QueueSubscribers],
    ) {
        let ClientSubscription { number, queue, prefetch, lane, uses_wire_format, .. } = *subscription;
        let Some(subscribers) = queues.get(queue).cloned() else {
            return;
        };

        let feeds = self.feeds.get_or_insert_with(|| {
            let (feeds, task) = SubscriptionLeaseLoops::new(queues.len());
            if let Some(task_sender) = self.task_sender.take() {
                // If nobody receives the task, the session is about to end.
                drop(task_sender.send(task));
            }
            Box::new(feeds)
        });

        // A node that requests no lane gets all batches in order.
        let subscribers = match node {
            Some(node) if uses_wire_format && lane.is_none() => feeds
                .ordered_subscribers
                .entry(queue)
                .or_insert_with(|| subscribers.with_ordered_session(node))
                .clone(),
            _ => subscribers.with_lane(lane),
        };

        feeds.add_batch_feed(number, queue, subscribers, prefetch).await;
        if let Some(watermarks) = watermarks {
            feeds.add_watermark_feed(number, watermarks).await;
        }
    }

    /// Stops dispatching to `subscription`. Batches already in the channel still arrive.
    pub(super) fn remove_subscription(&mut self, subscription: u32) {
        if let Some(feeds) = &mut self.feeds {
            feeds.close_guards.remove(&subscription);
        }
    }

    /// Waits for the next item, forever if there is no subscription. Cancel-safe.
    pub(super) async fn wait_for_item(&mut self) -> SubscriptionItem {
        if let Some(feeds) = &mut self.feeds
            && let Some(item) = feeds.item_receiver.recv().await
        {
            return item;
        }
        pending().await
    }
}

impl SubscriptionLeaseLoops {
    fn new(queue_count: usize) -> (Self, SessionDispatcherTask) {
        let (feed_sender, feed_receiver) = mpsc::channel(MAX_QUEUED_FEEDS);
        let (item_sender, item_receiver) = mpsc::channel(queue_count + EXTRA_DISPATCH_SLOTS);
        let queue_locks = std::iter::repeat_with(|| Semaphore::new(1))
            .take(queue_count)
            .collect();

        let feeds = Self {
            feed_sender,
            item_sender,
            item_receiver,
            close_guards: HashMap::new(),
            queue_locks,
            ordered_subscribers: HashMap::new(),
        };
        (feeds, SessionDispatcherTask(feed_receiver))
    }

    /// Dispatches batches from `queue` to a subscription until it is closed.
    async fn add_batch_feed(
        &mut self,
        subscription: u32,
        queue: usize,
        subscribers: QueueSubscribers,
        prefetch: PrefetchLimit,
    ) {
        let close_token = CancellationToken::new();
        self.close_guards
            .insert(subscription, close_token.clone().drop_guard());

        let item_sender = self.item_sender.clone();
        let queue_locks = Arc::clone(&self.queue_locks);
        let feed = async move {
            let _membership: SubscriberCountGuard = subscribers.add_subscriber();
            let window = PrefetchWindow::new(prefetch);
            let dispatch_batch = || async {
                window.wait_for_capacity().await;
                let queue_lock = queue_locks.get(queue).ok_or(FeedClosedError)?;
                let _queue_permit = queue_lock.acquire().await.map_err(|_| FeedClosedError)?;
                // Reserve the slot first, so that a client that is not reading leases no further batches.
                let slot = item_sender.reserve().await.map_err(|_| FeedClosedError)?;

                let (delivery, batch) = subscribers.lease().await.map_err(|_| FeedClosedError)?;
                let delivery = delivery.with_prefetch_permit(window.charge_delivery(&batch));
                slot.send(SubscriptionItem {
                    subscription,
                    content: BatchOrWatermarks::Batch(delivery, batch),
                });
                Ok::<(), FeedClosedError>(())
            };

            // The feed ends when the subscription, the session or the spool is closed.
            while let Some(Ok(())) = close_token.run_until_cancelled(dispatch_batch()).await {}
        };

        self.start_feed(Box::pin(feed)).await;
    }

    /// Dispatches `watermarks` to a subscription until it is closed.
    async fn add_watermark_feed(&self, subscription: u32, mut watermarks: OutgoingWatermarkFeed) {
        let Some(close_guard) = self.close_guards.get(&subscription) else {
            return;
        };
        let close_token = close_guard.token().clone();

        let item_sender = self.item_sender.clone();
        let dispatch_watermarks = async move {
            loop {
                let content = BatchOrWatermarks::Watermarks(watermarks.next().await);
                if item_sender
                    .send(SubscriptionItem { subscription, content })
                    .await
                    .is_err()
                {
                    break;
                }
            }
        };
        let feed = async move {
            close_token.run_until_cancelled(dispatch_watermarks).await;
        };

        self.start_feed(Box::pin(feed)).await;
    }

    /// Hands `feed` to the task, which runs it.
    async fn start_feed(&self, feed: BoxFuture<'static, ()>) {
        // Sending fails only if the session has ended.
        drop(self.feed_sender.send(feed).await);
    }
}

impl SessionDispatcherTask {
    /// Runs until the session drops its dispatcher.
    pub(super) async fn run(mut self) {
        let feeds = stream::poll_fn(|cx| self.0.poll_recv(cx));
        feeds.for_each_concurrent(None, |feed| feed).await;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use forwarder::Clock;
    use metrics::NodeMetrics;
    use spool::{
        LinkIndex, LinkSet, RawBatch, SUBSCRIBER_BACKOFF, Spool, SpoolConfig, SpoolHandle, SpoolLinkConfig,
    };
    use tokio::time::timeout;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    /// A spool with two backlogs.
    struct TwoBacklogSpool {
        spool: SpoolHandle,
        metrics: Arc<NodeMetrics>,
        _dir: tempfile::TempDir,
    }

    impl TwoBacklogSpool {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let mut config = SpoolConfig::with_one_link(dir.path(), "us-east", "eu");
            config
                .links
                .push(SpoolLinkConfig { name: "busy".to_owned(), ..SpoolLinkConfig::default() });
            config.link_sets.push(LinkSet { queue: 0, links: vec![LinkIndex(1)] });

            let metrics = Arc::new(NodeMetrics::new().unwrap());
            let spool = Spool::open(config, forwarder::WallTime(0)).unwrap();
            let (spool, worker) =
                SpoolHandle::new(spool, pipeline::count_commits_in(&metrics), Clock::system());
            std::thread::spawn(|| worker.run());
            Self { spool, metrics, _dir: dir }
        }

        fn subscribers(&self, link: usize) -> QueueSubscribers {
            let observer = self.metrics.link_observer("test", "agent");
            QueueSubscribers::new(
                self.spool.clone(),
                LinkIndex(link),
                SUBSCRIBER_BACKOFF,
                observer,
                Clock::system(),
            )
        }

        /// Commits `count` batches to the second backlog. They are too large to be merged.
        async fn commit_batches(&self, count: usize) {
            for _ in 0..count {
                let lines = RawBatch {
                    raw: b"a 1 1\n".repeat(7000),
                    lines: 7000,
                    ..RawBatch::default()
                };
                self.spool.write(lines.seal(1)).await.unwrap();
            }
        }
    }

    /// The subscriptions to the idle queue wait indefinitely, and one of them holds a reserved slot.
    #[tokio::test]
    async fn subscriptions_of_a_quiet_queue_leave_slots_for_the_others() {
        let rig = TwoBacklogSpool::new();
        let quiet = rig.subscribers(0);
        let busy = rig.subscribers(1);
        let (mut feeds, task) = SubscriptionLeaseLoops::new(2);

        let receive_first = async {
            for subscription in 0..40 {
                feeds
                    .add_batch_feed(subscription, 0, quiet.clone(), PrefetchLimit::Count(1))
                    .await;
            }
            feeds.add_batch_feed(40, 1, busy, PrefetchLimit::Count(1)).await;
            rig.commit_batches(1).await;
            feeds.item_receiver.recv().await.unwrap().subscription
        };
        let first_subscription = async {
            tokio::select! {
                subscription = receive_first => subscription,
                () = task.run() => unreachable!("the session still holds its channels"),
            }
        };

        assert_eq!(timeout(TEST_TIMEOUT, first_subscription).await.unwrap(), 40);
    }

    /// Without this bound, 760 of these clients use 950 MB of agent memory.
    #[tokio::test]
    async fn many_subscriptions_of_a_client_that_does_not_read_hold_few_batches() {
        const BATCHES: usize = 60;
        let rig = TwoBacklogSpool::new();
        let busy = rig.subscribers(1);
        rig.commit_batches(BATCHES).await;
        let (mut silent, silent_task) = SubscriptionLeaseLoops::new(1);
        let (mut reader, reader_task) = SubscriptionLeaseLoops::new(1);

        let test = async {
            for subscription in 0..64 {
                silent
                    .add_batch_feed(subscription, 0, busy.clone(), PrefetchLimit::Count(16))
                    .await;
            }
            reader
                .add_batch_feed(0, 0, busy.clone(), PrefetchLimit::Count(BATCHES))
                .await;
            let mut items = Vec::new();
            while items.len() < BATCHES - 1 - EXTRA_DISPATCH_SLOTS {
                items.push(reader.item_receiver.recv().await.unwrap());
            }
        };
        let tasks = async { tokio::join!(silent_task.run(), reader_task.run()) };
        let test_with_tasks = async {
            tokio::select! {
                () = test => {}
                ((), ()) = tasks => unreachable!("the sessions still hold their channels"),
            }
        };

        timeout(TEST_TIMEOUT, test_with_tasks)
            .await
            .expect("the silent client holds too many batches");
    }
}
