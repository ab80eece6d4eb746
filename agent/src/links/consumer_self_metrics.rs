//! Writes a consumer's watermarks to its Graphite as self-metrics, once per minute. They are not spooled, because the
//! next minute's values supersede any that are lost.

use std::sync::Arc;
use std::time::Duration;

use forwarder::batch::count_metrics;
use forwarder::sink::graphite::{Graphite, HungEndpoints, Tcp};
use forwarder::{
    Batch, Clock, Encoding, Lease, LeaseKey, LeaseOwner, LinkState, LinkWatch, Part, Sink, SinkEnd,
};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};
use topology::model::{Consumer, Database};

use crate::delivery::watermark::WatermarkTracker;
use crate::inputs::self_metrics::{INTERVAL, lines_of, next_minute};

/// The timeout for writing the self-metrics.
const PATIENCE: Duration = Duration::from_secs(30);

/// The lease owner of a batch that is never retried.
struct Nobody;

impl LeaseOwner for Nobody {
    fn release(&self, _: LeaseKey) {}
}

/// Writes the self-metrics of `consumer` while `watch` reports that its link is up.
pub(super) async fn keep_writing(
    consumer: &Consumer,
    watermark_tracker: &WatermarkTracker,
    watch: &LinkWatch,
    clock: &Clock,
) {
    let Database::Graphite(upstream) = &consumer.database else { return };

    let mut ticker = interval_at(Instant::now() + INTERVAL, INTERVAL);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut minute = 0;

    loop {
        ticker.tick().await;
        minute = next_minute(minute, clock.now_seconds());

        let metrics = watermark_tracker.figures(clock.now());
        let lines = lines_of(&consumer.name, &metrics, minute).lines;
        if lines.is_empty() || watch.status().state != LinkState::Up {
            continue;
        }

        let hung_endpoints = HungEndpoints::default();
        let graphite = Graphite::new(
            &consumer.name,
            upstream,
            consumer.pacing,
            Arc::new(Tcp),
            &hung_endpoints,
            |_: &[u8]| (),
        );
        if let Ok(Err(error)) = timeout(PATIENCE, write(&graphite, lines, clock.now_ms())).await {
            tracing::debug!(%error, "cannot write the consumer's self-metrics to Graphite");
        }
    }
}

async fn write(graphite: &Graphite, lines: Vec<u8>, now_ms: i64) -> Result<(), SinkEnd> {
    let raw_bytes = u32::try_from(lines.len()).unwrap_or(u32::MAX);
    let part = Part { seq: 0, lines: count_metrics(&lines), raw_bytes, body: lines.into(), plain: None };
    let batch =
        Batch { label: None, encoding: Encoding::Plain, parts: vec![part], accepted_ms: now_ms..=now_ms };

    let mut sink = graphite.open().await?;
    sink.send(Lease::new(LeaseKey(0), batch, Arc::new(Nobody))).await?;

    // Wait for the outcome of the batch, whatever it is.
    sink.hurry();
    while matches!(sink.event().await?, forwarder::Event::Room) {}
    sink.close().await;
    Ok(())
}
