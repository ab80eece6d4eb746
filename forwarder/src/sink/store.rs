//! A durable store as a sink. A batch is confirmed once it is stored.

use std::future::Future;
use std::sync::{Arc, OnceLock};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::batch::{Batch, Lease, Receipt};
use crate::sink::{Event, Sink, SinkEnd};

/// Maximum number of batches that are being stored at a time.
const IN_FLIGHT_MAX: usize = 64;

/// Stores batches durably.
pub trait Store: Send + Sync + 'static {
    /// Stores `batch`. Once this returns `Ok`, the batch is durable. It may have been stored before.
    fn store(&self, batch: &Batch) -> impl Future<Output = Result<(), StoreError>> + Send;
}

/// Why a batch is not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store can never accept this batch. Set it aside.
    #[error("{0}")]
    Refused(String),
    /// The store accepts no batches now. All of them are released.
    #[error("{0}")]
    Closed(String),
}

/// Puts batches into a [`Store`].
pub struct StoreSink<S> {
    store: Arc<S>,
    in_flight: FuturesUnordered<BoxFuture<'static, (Lease, Result<(), StoreError>)>>,
    /// Why the store accepts no more batches. The sink ends once the others in flight have their results, because some of
    /// them may be stored already.
    closed: Arc<OnceLock<String>>,
}

impl<S: Store> StoreSink<S> {
    /// A sink that is open from now on.
    pub fn new(store: Arc<S>) -> Self {
        Self { store, in_flight: FuturesUnordered::new(), closed: Arc::default() }
    }
}

impl<S: Store> Sink for StoreSink<S> {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        let (store, closed) = (Arc::clone(&self.store), Arc::clone(&self.closed));
        self.in_flight.push(Box::pin(async move {
            // The store may have room again. But this batch must not overtake an earlier one that the store turned away.
            let stored = match closed.get() {
                Some(reason) => Err(StoreError::Closed(reason.clone())),
                None => store.store(lease.batch()).await,
            };
            (lease, stored)
        }));
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        while let Some((lease, stored)) = self.in_flight.next().await {
            match stored {
                Ok(()) => {
                    let receipt = Receipt::of(&lease);
                    return Ok(Event::Confirmed(lease, receipt));
                }
                Err(StoreError::Refused(reason)) => return Ok(Event::Refused(lease, reason)),
                Err(StoreError::Closed(reason)) => _ = self.closed.set(reason),
            }
        }
        match self.closed.get() {
            Some(reason) => Err(SinkEnd::Closed(reason.clone())),
            None => std::future::pending().await,
        }
    }

    fn has_room(&self) -> bool {
        self.closed.get().is_none() && self.in_flight.len() < IN_FLIGHT_MAX
    }
}

#[cfg(test)]
mod tests {

    use parking_lot::Mutex;

    use tokio::sync::Notify;

    use super::*;
    use crate::batch::{LeaseKey, LeaseOwner};

    #[derive(Default)]
    struct Source(Mutex<Vec<u64>>);

    impl LeaseOwner for Source {
        fn release(&self, key: LeaseKey) {
            self.0.lock().push(key.0);
        }
    }

    /// Accepts batches with one line, once `go` is notified.
    struct OneLine {
        go: Notify,
    }

    impl Store for OneLine {
        async fn store(&self, batch: &Batch) -> Result<(), StoreError> {
            self.go.notified().await;
            match batch.lines() {
                1 => Ok(()),
                2 => Err(StoreError::Refused("two lines".to_owned())),
                _ => Err(StoreError::Closed("the spool is full".to_owned())),
            }
        }
    }

    fn lease(source: &Arc<Source>, key: u64, lines: u32) -> Lease {
        let part = crate::Part {
            seq: key,
            lines,
            raw_bytes: 6,
            body: bytes::Bytes::from_static(b"a 1 1\n"),
            plain: None,
        };
        let batch =
            Batch { label: None, encoding: crate::Encoding::Plain, parts: vec![part], accepted_ms: 0..=0 };
        Lease::new(LeaseKey(key), batch, source.clone())
    }

    #[tokio::test]
    async fn only_stored_batches_are_confirmed() {
        let (source, store) = (Arc::<Source>::default(), Arc::new(OneLine { go: Notify::new() }));
        let mut sink = StoreSink::new(Arc::clone(&store));
        sink.send(lease(&source, 1, 1)).await.unwrap();
        assert!(futures_util::FutureExt::now_or_never(sink.event()).is_none(), "silence confirms nothing");
        store.go.notify_one();
        assert!(matches!(sink.event().await, Ok(Event::Confirmed(lease, _)) if lease.key() == LeaseKey(1)));

        sink.send(lease(&source, 2, 2)).await.unwrap();
        store.go.notify_one();
        assert!(matches!(sink.event().await, Ok(Event::Refused(_, reason)) if reason == "two lines"));

        sink.send(lease(&source, 3, 3)).await.unwrap();
        store.go.notify_one();
        assert_eq!(sink.event().await.unwrap_err(), SinkEnd::Closed("the spool is full".to_owned()));
        drop(sink);
        assert!(source.0.lock().contains(&3), "a batch that is not stored is released");
    }

    #[tokio::test]
    async fn batches_that_are_being_stored_have_their_result_before_the_sink_ends() {
        let (source, store) = (Arc::<Source>::default(), Arc::new(OneLine { go: Notify::new() }));
        let mut sink = StoreSink::new(Arc::clone(&store));
        for (key, lines) in [(1, 3), (2, 1)] {
            sink.send(lease(&source, key, lines)).await.unwrap();
            assert!(futures_util::FutureExt::now_or_never(sink.event()).is_none());
        }
        store.go.notify_one();
        assert!(futures_util::FutureExt::now_or_never(sink.event()).is_none(), "the second is being stored");
        assert!(!sink.has_room());
        store.go.notify_one();
        assert!(matches!(sink.event().await, Ok(Event::Confirmed(lease, _)) if lease.key() == LeaseKey(2)));
        assert!(matches!(sink.event().await, Err(SinkEnd::Closed(_))));
    }

    #[tokio::test]
    async fn no_batch_overtakes_one_that_found_the_store_closed() {
        let (source, store) = (Arc::<Source>::default(), Arc::new(OneLine { go: Notify::new() }));
        let mut sink = StoreSink::new(Arc::clone(&store));
        for (key, lines) in [(1, 3), (2, 1)] {
            sink.send(lease(&source, key, lines)).await.unwrap();
        }
        store.go.notify_one();
        let event = futures_util::FutureExt::now_or_never(sink.event());
        assert!(matches!(event, Some(Err(SinkEnd::Closed(_)))), "the second went to the store: {event:?}");
        assert_eq!(*source.0.lock(), [1, 2]);
    }

    #[tokio::test]
    async fn the_number_of_batches_in_flight_is_bounded() {
        let (source, store) = (Arc::<Source>::default(), Arc::new(OneLine { go: Notify::new() }));
        let mut sink = StoreSink::new(store);
        for key in 0..IN_FLIGHT_MAX {
            assert!(sink.has_room());
            sink.send(lease(&source, key as u64, 1)).await.unwrap();
        }
        assert!(!sink.has_room());
    }
}
