//! Stores a metric while its link is down, and delivers it after a restart.

use std::error::Error;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use forwarder::{Clock, LinkObserver, TimeRange};
use spool::{LinkIndex, QueueSubscribers, RawBatch, SUBSCRIBER_BACKOFF, Spool, SpoolConfig, SpoolHandle};

type ExampleResult = Result<(), Box<dyn Error>>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExampleResult {
    let dir = tempfile::tempdir()?;
    with_spool(dir.path(), store_metric).await?;
    with_spool(dir.path(), deliver_metric).await
}

/// Opens the spool, runs `work`, and closes the spool again.
async fn with_spool(dir: &Path, work: impl AsyncFnOnce(SpoolHandle) -> ExampleResult) -> ExampleResult {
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

async fn store_metric(spool: SpoolHandle) -> ExampleResult {
    let accepted_at = TimeRange::from_instant(Clock::system().now());
    let batch = RawBatch::from_content(b"web.load 0.5 1700000000\n".to_vec(), accepted_at);
    let link_set = 0;

    // Once this returns, the metric survives a power failure.
    spool.write(batch.seal(link_set)).await?;
    Ok(())
}

async fn deliver_metric(spool: SpoolHandle) -> ExampleResult {
    let subscribers = QueueSubscribers::new(
        spool.clone(),
        LinkIndex::FIRST,
        SUBSCRIBER_BACKOFF,
        Arc::new(IgnoreLinkEvents),
        Clock::system(),
    );

    let (delivery, batch) = subscribers.lease().await?;
    assert_eq!(batch.line_count(), 1);

    // Confirm once the next hop has the batch. Dropping the delivery would requeue it.
    delivery.confirm()?;
    assert_eq!(spool.report().await?.backlog_lines(), 0);
    Ok(())
}

/// Ignores the link events that an agent exports as self-metrics.
struct IgnoreLinkEvents;

impl LinkObserver for IgnoreLinkEvents {
    fn on_up_changed(&self, _up: bool) {}
    fn on_reconnected(&self) {}
    fn on_confirmed(&self, _lines: u64, _since_sent: Duration, _age: Duration) {}
}
