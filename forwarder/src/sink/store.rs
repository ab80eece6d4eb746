//! A durable store as a sink. A batch is confirmed once it is stored.

use std::future::Future;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use crate::batch::{Batch, Lease, Receipt};
use crate::link_error::{ClassifyLinkError, LinkErrorCause, LinkErrorKind};
use crate::sink::{Sink, SinkError, SinkEvent};

/// The sink accepts batches while the total [`Batch::weight`] in flight is below this.
const MAX_IN_FLIGHT_BYTES: usize = 4 * 1024 * 1024;

/// Stores batches durably.
pub trait SinkBatchStore: Send + Sync + 'static {
    /// Appends `batch`, which may be a duplicate. Once a batch has failed with [`BatchStoreError::Closed`], the store
    /// must not keep any later batch.
    fn append(&self, batch: &Batch) -> impl Future<Output = Result<CommitFuture, BatchStoreError>> + Send;
}

/// Completes with `Ok` once a batch is durable.
pub type CommitFuture = BoxFuture<'static, Result<(), BatchStoreError>>;

/// Why a batch is not stored.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BatchStoreError {
    /// The store can never accept this batch. Set it aside.
    #[error("{0}")]
    Rejected(String),
    /// The store is not accepting batches. All of them are released.
    #[error("{0}")]
    Closed(String),
    /// Like [`Self::Closed`], because the store is full.
    #[error("the spool is full: collected batches are returned to the upstream")]
    Full,
}

impl ClassifyLinkError for BatchStoreError {
    fn classify(&self) -> LinkErrorCause {
        match self {
            Self::Full => LinkErrorKind::SpoolFull.into(),
            Self::Rejected(_) | Self::Closed(_) => LinkErrorCause::default(),
        }
    }
}

/// Puts batches into a [`SinkBatchStore`], in order. It appends one at a time, and waits for their commits together.
pub struct BatchStoreSink<S> {
    store: Arc<S>,
    in_flight: FuturesUnordered<BoxFuture<'static, (Lease, Result<(), BatchStoreError>)>>,
    in_flight_bytes: usize,
    /// Why the store stopped accepting batches. The sink closes only after the in-flight batches have completed,
    /// because some may already be stored.
    close_reason: Option<String>,
}

impl<S: SinkBatchStore> BatchStoreSink<S> {
    /// Creates an open sink.
    pub fn new(store: Arc<S>) -> Self {
        Self {
            store,
            in_flight: FuturesUnordered::new(),
            in_flight_bytes: 0,
            close_reason: None,
        }
    }
}

impl<S: SinkBatchStore> Sink for BatchStoreSink<S> {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        // Even if the store has free space again, this batch must not overtake an earlier batch that failed.
        // Returning drops the lease, which releases it to the source. `next_event` reports the error.
        if self.close_reason.is_some() {
            return Ok(());
        }

        let commit = match self.store.append(lease.batch()).await {
            Ok(commit) => commit,
            Err(error @ (BatchStoreError::Closed(_) | BatchStoreError::Full)) => {
                self.close_reason = Some(error.to_string());
                return Ok(());
            }
            Err(rejection) => std::future::ready(Err(rejection)).boxed(),
        };

        self.in_flight_bytes += lease.batch().weight();
        self.in_flight.push(commit.map(|result| (lease, result)).boxed());
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        while let Some((lease, result)) = self.in_flight.next().await {
            self.in_flight_bytes -= lease.batch().weight();
            match result {
                Ok(()) => {
                    let receipt = Receipt::for_lease(&lease);
                    return Ok(SinkEvent::Confirmed(lease, receipt));
                }
                Err(BatchStoreError::Rejected(reason)) => return Ok(SinkEvent::Rejected(lease, reason)),
                Err(error) => {
                    self.close_reason.get_or_insert(error.to_string());
                }
            }
        }

        match &self.close_reason {
            Some(reason) => Err(SinkError::Closed(reason.clone())),
            None => std::future::pending().await,
        }
    }

    fn has_capacity(&self) -> bool {
        self.close_reason.is_none() && self.in_flight_bytes < MAX_IN_FLIGHT_BYTES
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use tokio::sync::Notify;

    use super::*;
    use crate::batch::{LeaseKey, LeaseOwner};

    #[derive(Default)]
    struct ReleaseRecorder(Mutex<Vec<u64>>);

    impl LeaseOwner for ReleaseRecorder {
        fn release(&self, key: LeaseKey) {
            self.0.lock().push(key.0);
        }
    }

    /// Commits one-line batches when the test signals it. Rejects two lines, fails to commit three, and reports a full
    /// spool for more.
    #[derive(Default)]
    struct ScriptedStore {
        commit_signal: Arc<Notify>,
        appended_seqs: Mutex<Vec<u64>>,
    }

    impl SinkBatchStore for ScriptedStore {
        async fn append(&self, batch: &Batch) -> Result<CommitFuture, BatchStoreError> {
            let commit_signal = Arc::clone(&self.commit_signal);
            let seq = batch.parts[0].seq;

            // Earlier batches take longer to append.
            for _ in seq..4 {
                tokio::task::yield_now().await;
            }

            let result = match batch.line_count() {
                1 => Ok(()),
                2 => return Err(BatchStoreError::Rejected("two lines".to_owned())),
                3 => Err(BatchStoreError::Closed("the disk is full".to_owned())),
                _ => return Err(BatchStoreError::Closed("the spool is full".to_owned())),
            };

            self.appended_seqs.lock().push(seq);
            Ok(commit_signal.notified_owned().map(|()| result).boxed())
        }
    }

    /// Creates a sink and sends it batches with these line counts. Their keys start at 1.
    async fn sink_with_batches(
        lines: &[u32],
    ) -> (BatchStoreSink<ScriptedStore>, Arc<ScriptedStore>, Arc<ReleaseRecorder>) {
        let source = Arc::default();
        let store = Arc::default();
        let mut sink = BatchStoreSink::new(Arc::clone(&store));
        for (key, &lines) in (1..).zip(lines) {
            sink.send(new_lease(&source, key, lines)).await.unwrap();
        }

        (sink, store, source)
    }

    fn new_lease(source: &Arc<ReleaseRecorder>, key: u64, lines: u32) -> Lease {
        let part = crate::BatchPart {
            seq: key,
            lines,
            raw_bytes: 6,
            body: bytes::Bytes::from_static(b"a 1 1\n"),
            plain: None,
        };
        let batch = Batch {
            origin: None,
            encoding: crate::BatchEncoding::Plain,
            parts: vec![part],
            accepted_ms: 0..=0,
        };
        Lease::new(LeaseKey(key), batch, source.clone())
    }

    #[tokio::test]
    async fn only_stored_batches_are_confirmed() {
        let (mut sink, store, source) = sink_with_batches(&[1]).await;
        assert!(sink.next_event().now_or_never().is_none(), "silence confirms nothing");

        store.commit_signal.notify_one();
        assert!(
            matches!(sink.next_event().await, Ok(SinkEvent::Confirmed(lease, _)) if lease.key() == LeaseKey(1))
        );

        sink.send(new_lease(&source, 2, 2)).await.unwrap();
        assert!(
            matches!(sink.next_event().await, Ok(SinkEvent::Rejected(_, reason)) if reason == "two lines")
        );

        sink.send(new_lease(&source, 3, 3)).await.unwrap();
        store.commit_signal.notify_one();
        assert_eq!(sink.next_event().await.unwrap_err(), SinkError::Closed("the disk is full".to_owned()));
        assert!(source.0.lock().contains(&3), "a batch that is not stored is released");
    }

    #[tokio::test]
    async fn batches_are_appended_in_order() {
        let (_sink, store, _) = sink_with_batches(&[1; 4]).await;
        assert_eq!(*store.appended_seqs.lock(), [1, 2, 3, 4]);
    }

    #[tokio::test]
    async fn batches_that_are_being_stored_have_their_result_before_the_sink_ends() {
        let (mut sink, store, _) = sink_with_batches(&[3, 1]).await;
        assert!(sink.next_event().now_or_never().is_none());

        store.commit_signal.notify_one();
        assert!(sink.next_event().now_or_never().is_none(), "the second is being stored");
        assert!(!sink.has_capacity());

        store.commit_signal.notify_one();
        assert!(
            matches!(sink.next_event().await, Ok(SinkEvent::Confirmed(lease, _)) if lease.key() == LeaseKey(2))
        );
        assert!(matches!(sink.next_event().await, Err(SinkError::Closed(_))));
    }

    #[tokio::test]
    async fn no_batch_overtakes_one_that_found_the_store_closed() {
        let (mut sink, store, source) = sink_with_batches(&[4, 1]).await;
        assert_eq!(sink.next_event().await.unwrap_err(), SinkError::Closed("the spool is full".to_owned()));
        assert!(store.appended_seqs.lock().is_empty());
        assert_eq!(*source.0.lock(), [1, 2]);
    }

    #[tokio::test]
    async fn the_bytes_in_flight_are_bounded() {
        let count = MAX_IN_FLIGHT_BYTES / (6 + crate::batch::BATCH_OVERHEAD_BYTES);
        let (mut sink, store, source) = sink_with_batches(&vec![1; count]).await;
        assert!(sink.has_capacity());

        sink.send(new_lease(&source, u64::MAX, 1)).await.unwrap();
        assert!(!sink.has_capacity());

        store.commit_signal.notify_one();
        sink.next_event().await.unwrap();
        assert!(sink.has_capacity());
    }
}
