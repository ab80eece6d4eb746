//! Subscribes a reader to its private queue, beside the named queue.
//!
//! The subscription has its own session, because a broker ends a session with its refusal. That is no failure of the
//! link: the reader tells the agents, which then keep to the named queue, and tries again later.

use std::sync::Arc;
use std::time::Duration;

use delivery::{ReaderDeliveryObserver, RefusalBackoff};
use forwarder::LinkWatch;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::links::subscriber::SubscriptionConnector;

/// A single ERROR may only mean that the broker is shutting down, so it counts if it is repeated after this delay.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// Runs `consume` for each of the `subscribers` of the named queue, and for the private `queue`, until `stop`.
pub(super) async fn consume_both_queues<F: Future<Output = ()>>(
    subscribers: Vec<SubscriptionConnector>,
    queue: Option<&str>,
    observer: &Arc<ReaderDeliveryObserver>,
    watch: &LinkWatch,
    stop: &CancellationToken,
    consume: impl Fn(SubscriptionConnector, LinkWatch, CancellationToken) -> F,
) {
    let mut lanes = Vec::new();
    for subscriber in &subscribers {
        lanes.push(consume(subscriber.clone(), subscriber.lane_watch(watch), stop.clone()));
    }
    let private = async {
        let Some(queue) = queue else {
            return observer.set_reads_private_queue(false);
        };

        // `None` unless the last response was an ERROR.
        let refusals = Arc::new(Mutex::new(None::<RefusalBackoff>));
        while !stop.is_cancelled() {
            let stop_attempt = stop.child_token();
            let on_response = {
                let observer = Arc::clone(observer);
                let (refusals, stop_attempt) = (Arc::clone(&refusals), stop_attempt.clone());
                move |response: Result<(), String>| {
                    if response.is_ok() {
                        *refusals.lock() = None;
                    } else {
                        stop_attempt.cancel();
                    }
                    if response.is_ok() || refusals.lock().is_some() {
                        observer.set_reads_private_queue(response.is_ok());
                        observer.set_private_refusal(response.err());
                    }
                }
            };
            let subscriber = subscribers[0].for_private_queue(queue, Arc::new(on_response));
            Box::pin(consume(subscriber, watch.for_private_queue(), stop_attempt)).await;

            let delay = refusals
                .lock()
                .as_mut()
                .map_or(CONFIRMATION_DELAY, RefusalBackoff::next_delay);
            refusals.lock().get_or_insert_default();
            stop.run_until_cancelled(sleep(delay)).await;
        }
        observer.set_private_refusal(None);
    };
    tokio::join!(biased; private, join_all(lanes));
}
