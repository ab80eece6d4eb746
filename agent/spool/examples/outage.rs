//! Stores a metric while its link is down, and delivers it after a restart.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, LinkObserver, Period};
use spool::{LinkIndex, RawBatch, SUBSCRIBER_BACKOFF, Spool, SpoolConfig, SpoolHandle, Subscribers};

type Outcome = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Outcome {
    let dir = tempfile::tempdir()?;
    with_spool(dir.path(), accept).await?;
    with_spool(dir.path(), deliver).await
}

/// Opens the spool, runs `work`, and closes the spool again.
async fn with_spool(dir: &Path, work: impl AsyncFnOnce(SpoolHandle) -> Outcome) -> Outcome {
    let config = SpoolConfig::with_one_link(dir, "us-east", "eu");
    let spool = Spool::open(config, Clock::system().now())?;
    let (handle, thread) = SpoolHandle::new(spool, Arc::new(()), Clock::system());
    let thread_result = thread.spawn()?;

    // A long-running owner also calls `SpoolHandle::tick` once per second.
    work(handle).await?;

    // The thread exits once the last handle is dropped.
    thread_result.await??;
    Ok(())
}

async fn accept(spool: SpoolHandle) -> Outcome {
    let accepted_at = Period::at(Clock::system().now());
    let batch = RawBatch::of_content(b"web.load 0.5 1700000000\n".to_vec(), accepted_at);
    let link_set = 0;

    // Once this returns, the metric survives a power failure.
    spool.write(batch.seal(link_set)).await?;
    Ok(())
}

async fn deliver(spool: SpoolHandle) -> Outcome {
    let subscribers = Subscribers::new(
        spool.clone(),
        LinkIndex::FIRST,
        SUBSCRIBER_BACKOFF,
        Arc::new(NoMetrics),
        Clock::system(),
    );

    let (delivery, batch) = subscribers.lease().await?;
    assert_eq!(batch.lines(), 1);

    // Confirm once the next hop has the batch. Dropping the delivery would requeue it.
    delivery.confirm()?;
    assert_eq!(spool.report().await?.waiting_lines(), 0);
    Ok(())
}

/// Ignores the link events that an agent exports as self-metrics.
struct NoMetrics;

impl LinkObserver for NoMetrics {
    fn link_up(&self, _up: bool) {}
    fn reconnected(&self) {}
    fn confirmed(&self, _lines: u64, _since_sent: Duration, _age: Duration) {}
}
