//! Request coalescing: generates one response for all waiting requests, so that the load on the spool thread does not
//! grow with the number of clients.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The latest response of an endpoint. Each request gets a response whose generation started after the request arrived,
/// unless it accepts an older one.
#[derive(Debug, Default)]
pub(super) struct SingleFlightResponseCache {
    latest_generation: AtomicU64,
    cache: Mutex<Option<CachedResponse>>,
}

#[derive(Debug)]
struct CachedResponse {
    /// The generation number of this response.
    generation: u64,
    started_at: Instant,
    body: Bytes,
}

impl SingleFlightResponseCache {
    /// Returns the response. Runs `generate`, unless another request has generated a new response in the meantime.
    pub(super) async fn generate_coalesced<E>(
        &self,
        generate: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<Bytes, E> {
        self.get_with_max_age(Duration::ZERO, generate).await
    }

    /// Like [`SingleFlightResponseCache::generate_coalesced`], but the response may be up to `max_age` old.
    pub(super) async fn get_with_max_age<E>(
        &self,
        max_age: Duration,
        generate: impl Future<Output = Result<Bytes, E>>,
    ) -> Result<Bytes, E> {
        let generation_at_arrival = self.latest_generation.load(Ordering::SeqCst);
        let mut cache = self.cache.lock().await;

        if let Some(response) = &*cache {
            let started_after_arrival = response.generation > generation_at_arrival;
            if started_after_arrival || response.started_at.elapsed() < max_age {
                return Ok(response.body.clone());
            }
        }

        // Other requests wait for the lock in the meantime.
        let generation = self.latest_generation.fetch_add(1, Ordering::SeqCst) + 1;
        let started_at = Instant::now();
        let body = generate.await?;

        *cache = Some(CachedResponse { generation, started_at, body: body.clone() });
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::convert::Infallible;

    use super::*;

    #[tokio::test]
    async fn waiting_requests_share_the_next_response() {
        let coalescer = SingleFlightResponseCache::default();
        let generations = Cell::new(0_u8);
        let get = || {
            coalescer.generate_coalesced(async {
                generations.set(generations.get() + 1);
                let generation = generations.get();
                tokio::task::yield_now().await;
                Ok::<_, Infallible>(Bytes::copy_from_slice(&[generation]))
            })
        };

        let responses = futures_util::future::join_all((0..10).map(|_| get())).await;

        let bodies: Vec<u8> = responses.into_iter().map(|response| response.unwrap()[0]).collect();
        assert_eq!(bodies, [1, 2, 2, 2, 2, 2, 2, 2, 2, 2]);
        assert_eq!(get().await.unwrap()[0], 3, "a later request gets a new response");
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_may_accept_an_older_response() {
        let coalescer = SingleFlightResponseCache::default();
        let get = async |max_age, text: &'static str| {
            let generate = async { Ok::<_, Infallible>(Bytes::from_static(text.as_bytes())) };
            coalescer
                .get_with_max_age(Duration::from_secs(max_age), generate)
                .await
                .unwrap()
        };
        assert_eq!(get(2, "first").await, "first");

        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(get(2, "second").await, "first");
        assert_eq!(get(0, "third").await, "third");

        tokio::time::advance(Duration::from_secs(2)).await;
        assert_eq!(get(2, "fourth").await, "fourth");
    }
}
