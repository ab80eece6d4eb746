//! Lets a reload exchange what the listeners work with, while their connections stay.
//!
//! A session gets the present value from [`Current`], and holds it [`InUse`]. [`Exchange::withdraw`] asks all
//! sessions to let it go, and returns once they have. Until there is a new value, [`Current::get`] waits.

use std::future::pending;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Offers a value, and exchanges it. Clones offer the same value.
pub(crate) struct Exchange<T> {
    offered: watch::Sender<Option<Arc<Offer<T>>>>,
    stop: CancellationToken,
}

/// Gets the value that is offered. Cheap to clone.
#[derive(Debug)]
pub(crate) struct Current<T>(watch::Receiver<Option<Arc<Offer<T>>>>);

/// A value that somebody uses. [`Exchange::withdraw`] waits until it is dropped.
#[derive(Debug)]
pub(crate) struct InUse<T> {
    offer: Arc<Offer<T>>,
    /// `None` while it is being exchanged.
    counted: Option<TaskTrackerToken>,
}

#[derive(Debug)]
struct Offer<T> {
    value: T,
    users: TaskTracker,
    is_dismissed: AtomicBool,
    withdrawn: CancellationToken,
    interrupted: CancellationToken,
}

impl<T> Exchange<T> {
    /// Offers nothing yet. `stop` tells the sessions to end.
    pub(crate) fn new(stop: CancellationToken) -> Self {
        Self { offered: watch::Sender::new(None), stop }
    }

    /// Offers `value` from now on.
    pub(crate) fn offer(&self, value: T) {
        let (users, withdrawn) = (TaskTracker::new(), CancellationToken::new());
        let interrupted = self.stop.child_token();
        self.offered.send_replace(Some(Arc::new(Offer {
            value,
            users,
            is_dismissed: false.into(),
            withdrawn,
            interrupted,
        })));
    }

    /// Lets the next [`Self::withdraw`] end the sessions of the present value.
    pub(crate) fn dismiss(&self) {
        self.offered.borrow().iter().for_each(|offer| offer.is_dismissed.store(true, Ordering::Release));
    }

    /// Offers nothing more, and waits until nobody uses the value.
    pub(crate) async fn withdraw(&self) {
        let Some(offer) = self.offered.send_replace(None) else { return };
        offer.withdrawn.cancel();
        offer.interrupted.cancel();
        offer.users.close();
        offer.users.wait().await;
    }

    /// The way to the value that is offered.
    pub(crate) fn current(&self) -> Current<T> {
        Current(self.offered.subscribe())
    }
}

impl<T> Current<T> {
    /// Returns the value, or waits until there is one. Cancel-safe.
    pub(crate) async fn get(&self) -> InUse<T> {
        self.clone().wait().await
    }

    /// Returns the value at the first call, and a newer one at each further call. Cancel-safe.
    pub(crate) async fn next(&mut self) -> InUse<T> {
        match self.0.changed().await {
            Ok(()) => self.wait().await,
            Err(_) => pending().await,
        }
    }

    async fn wait(&mut self) -> InUse<T> {
        let offered = self.0.wait_for(Option::is_some).await.ok();
        // The offer is counted before the lock is released, so that no reload overlooks it.
        let in_use = offered.and_then(|offer| {
            let offer = Arc::clone(offer.as_ref()?);
            let counted = Some(offer.users.token());
            Some(InUse { offer, counted })
        });
        match in_use {
            Some(in_use) => in_use,
            // The process is about to end.
            None => pending().await,
        }
    }
}

impl<T> InUse<T> {
    /// Cancelled when a reload withdraws the value.
    pub(crate) fn withdrawn(&self) -> &CancellationToken {
        &self.offer.withdrawn
    }

    /// Cancelled when a reload withdraws the value, and when the listeners stop. A session waits for both with
    /// it, because each further token costs all sessions a lock.
    pub(crate) fn interrupted(&self) -> &CancellationToken {
        &self.offer.interrupted
    }

    /// Whether the session has to end once the value is withdrawn, instead of going on with the next one.
    pub(crate) fn is_dismissed(&self) -> bool {
        self.offer.is_dismissed.load(Ordering::Acquire)
    }

    /// Lets the value go, and waits for the next one.
    pub(crate) async fn exchange(&mut self, current: &Current<T>) {
        self.counted = None;
        *self = current.get().await;
    }
}

impl<T> Deref for InUse<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.offer.value
    }
}

impl<T> Clone for Exchange<T> {
    fn clone(&self) -> Self {
        Self { offered: self.offered.clone(), stop: self.stop.clone() }
    }
}

impl<T> Clone for Current<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// A value that is never exchanged.
impl<T> From<T> for Current<T> {
    fn from(value: T) -> Self {
        let exchange = Exchange::new(CancellationToken::new());
        let current = exchange.current();
        exchange.offer(value);
        current
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn an_exchange_waits_for_the_old_value_and_users_wait_for_the_new_one() {
        let exchange = Exchange::new(CancellationToken::new());
        let current = exchange.current();
        assert!(current.get().now_or_never().is_none(), "nothing is offered yet");
        exchange.offer("old");
        let mut session = current.get().await;
        let mut withdrawing = Box::pin(exchange.withdraw());
        assert!((&mut withdrawing).now_or_never().is_none(), "a session uses the value");
        assert!(session.withdrawn().is_cancelled() && session.interrupted().is_cancelled());
        assert!(current.get().now_or_never().is_none(), "the value is withdrawn");
        let mut exchanging = Box::pin(session.exchange(&current));
        assert!((&mut exchanging).now_or_never().is_none());
        withdrawing.await;
        exchange.offer("new");
        exchanging.await;
        assert_eq!(*session, "new");
        assert!(!session.interrupted().is_cancelled());
    }

    #[tokio::test]
    async fn a_stop_interrupts_sessions_and_withdraws_nothing() {
        let stop = CancellationToken::new();
        let exchange = Exchange::new(stop.clone());
        exchange.offer(1);
        let session = exchange.current().get().await;
        stop.cancel();
        assert!(session.interrupted().is_cancelled() && !session.withdrawn().is_cancelled());
    }

    #[tokio::test]
    async fn next_returns_each_value_once() {
        let exchange = Exchange::new(CancellationToken::new());
        let mut current = exchange.current();
        exchange.offer(1);
        assert_eq!(*current.next().await, 1);
        assert!(current.next().now_or_never().is_none());
        exchange.withdraw().await;
        exchange.offer(2);
        assert_eq!(*current.next().await, 2);
        assert!(Current::from(3).next().now_or_never().is_some());
    }
}
