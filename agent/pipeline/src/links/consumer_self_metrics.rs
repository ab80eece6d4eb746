//! Writes a consumer's watermarks to its Graphite as self-metrics, once per minute. They are not spooled, because the
//! next minute's values supersede any that are lost.

use std::sync::Arc;
use std::time::Duration;

use delivery::{SELF_METRICS_INTERVAL, WatermarkTracker};
use forwarder::batch::count_metrics;
use forwarder::sink::graphite::{GraphitePoolHandle, GraphiteTcpConnector};
use forwarder::{
    Batch, BatchEncoding, BatchPart, Clock, Lease, LeaseKey, LeaseOwner, LinkState, LinkWatch, Sink,
    SinkError,
};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use topology::model::{Consumer, DatabaseUpstream};

use crate::self_metrics::{format_self_metrics, next_report_minute};

/// The timeout for writing the self-metrics.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The lease owner of a batch that is never retried.
struct NoRetryLeaseOwner;

impl LeaseOwner for NoRetryLeaseOwner {
    fn release(&self, _: LeaseKey) {}
}

/// Writes the self-metrics of `consumer` while `watch` reports that its link is up.
pub(super) async fn run_self_metrics_writer(
    consumer: &Consumer,
    watermark_tracker: &WatermarkTracker,
    watch: &LinkWatch,
    clock: &Clock,
) {
    let DatabaseUpstream::Graphite(upstream) = &consumer.database else {
        return;
    };

    let mut ticker = interval_at(Instant::now() + SELF_METRICS_INTERVAL, SELF_METRICS_INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut minute = 0;

    loop {
        ticker.tick().await;
        minute = next_report_minute(minute, clock.now_seconds());

        let metrics = watermark_tracker.self_metrics(clock.now());
        let lines = format_self_metrics(&consumer.name, &metrics, minute).text;
        if lines.is_empty() || watch.status().state != LinkState::Up {
            continue;
        }

        let graphite = GraphitePoolHandle::new(
            &consumer.name,
            upstream,
            consumer.pacing,
            Arc::new(GraphiteTcpConnector),
            watch.endpoint_health(),
            |_: &[u8]| (),
        );
        if let Ok(Err(error)) =
            timeout(WRITE_TIMEOUT, write_to_graphite(&graphite, lines, clock.now_ms())).await
        {
            tracing::debug!(%error, "cannot write the consumer's self-metrics to Graphite");
        }
    }
}

async fn write_to_graphite(
    graphite: &GraphitePoolHandle,
    lines: Vec<u8>,
    now_ms: i64,
) -> Result<(), SinkError> {
    let raw_bytes = u32::try_from(lines.len()).unwrap_or(u32::MAX);
    let part = BatchPart {
        seq: 0,
        lines: count_metrics(&lines),
        raw_bytes,
        body: lines.into(),
        plain: None,
    };
    let batch = Batch {
        origin: None,
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: now_ms..=now_ms,
    };

    let mut sink = graphite.open_sink().await?;
    sink.send(Lease::new(LeaseKey(0), batch, Arc::new(NoRetryLeaseOwner)))
        .await?;

    // Wait for the outcome of the batch, whatever it is.
    sink.request_receipts();
    while matches!(sink.next_event().await?, forwarder::SinkEvent::CapacityAvailable) {}
    sink.close().await;
    Ok(())
}
