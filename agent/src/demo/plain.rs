//! The non-interactive demo. Cuts and restores the link on a schedule, and prints one line per event.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::text::format_size;

use crate::demo::outcome::DemoOutcome;
use crate::demo::poller::DemoSnapshot;
use crate::demo::runner::{self, DMZ_RATE_DIVISOR, DemoControls};

/// When the link is cut, the link is restored and the producers stop, as fractions of the run time. The remaining time
/// lets metrics in transit arrive.
const OUTAGE_START_FRACTION: f64 = 0.2;
const OUTAGE_END_FRACTION: f64 = 0.5;
const PRODUCER_STOP_FRACTION: f64 = 0.8;
/// A backlog counts as drained if its oldest metric is younger than this.
const MAX_DRAINED_BACKLOG_AGE: Duration = Duration::from_secs(1);
/// The demo fails if no metric reaches Graphite for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the demo for about `duration`, or until `quit`, and prints its events to `out`.
pub(crate) async fn run_scripted_demo(
    rate: u32,
    duration: Duration,
    quit: &CancellationToken,
    out: &mut impl Write,
) -> Result<DemoOutcome> {
    let outcome = runner::run_demo(rate, async |controls| {
        let mut printer = DemoEventPrinter { out: &mut *out, started_at: Instant::now() };
        if let Some(result) = quit
            .run_until_cancelled(run_outage_script(controls, rate, duration, &mut printer))
            .await
        {
            result?;
        }
        stop_producers_and_drain(controls, &mut printer).await
    })
    .await?;

    writeln!(out, "{outcome}")?;
    Ok(outcome)
}

/// Prints events, each with the time since the start.
struct DemoEventPrinter<'a> {
    out: &'a mut dyn Write,
    started_at: Instant,
}

impl DemoEventPrinter<'_> {
    fn print_event(&mut self, event: &str) -> io::Result<()> {
        writeln!(self.out, "{:6.1} s  {event}", self.started_at.elapsed().as_secs_f64())?;
        self.out.flush()
    }
}

async fn run_outage_script(
    controls: &mut DemoControls,
    rate: u32,
    duration: Duration,
    printer: &mut DemoEventPrinter<'_>,
) -> Result<()> {
    let cut_at = printer.started_at + duration.mul_f64(OUTAGE_START_FRACTION);
    let restore_at = printer.started_at + duration.mul_f64(OUTAGE_END_FRACTION);
    let stop_at = printer.started_at + duration.mul_f64(PRODUCER_STOP_FRACTION);

    printer.print_event(&format!("open http://{}/mesh in a browser", controls.us_http_address))?;
    let dmz_rate = rate / DMZ_RATE_DIVISOR;
    printer.print_event(&format!(
        "sending {} metrics per second to us-east (forwarded to eu) and {dmz_rate} to dmz-web (collected by eu)",
        rate - dmz_rate
    ))?;
    printer.print_event(&format!(
        "to inspect us-east, run: packetboat status --url http://{}",
        controls.us_http_address
    ))?;

    sleep_until(cut_at).await;
    controls.link.start_outage();
    let metrics_before = controls.snapshots.borrow().graphite.metrics;
    printer.print_event(&format!(
        "the link from us-east to eu is cut; {metrics_before} metrics are in Graphite"
    ))?;

    sleep_until(restore_at).await;
    let snapshot = controls.snapshots.borrow().clone();
    let oldest = snapshot.us.oldest.as_secs_f64();
    let spool_size = format_size(snapshot.us.spool_bytes);
    printer.print_event(&format!(
        "the us-east backlog has grown to {} metrics (oldest {oldest:.1} s, spool size {spool_size})",
        snapshot.us.backlog
    ))?;
    let new_metrics = snapshot.graphite.metrics - metrics_before;
    printer.print_event(&format!(
        "{new_metrics} metrics reached Graphite during the outage: eu is still collecting from dmz-web"
    ))?;

    controls.link.end_outage();
    printer.print_event("the link is restored")?;

    wait_for_drained_backlog(controls, stop_at + duration, printer).await?;
    sleep_until(stop_at).await;
    Ok(())
}

/// Waits until the backlog of us-east is drained, or until `deadline`. If the rate is too high for the
/// machine, the backlog never drains.
async fn wait_for_drained_backlog(
    controls: &mut DemoControls,
    deadline: Instant,
    printer: &mut DemoEventPrinter<'_>,
) -> Result<()> {
    let restored_at = Instant::now();
    let is_drained = |snapshot: &DemoSnapshot| {
        snapshot.at > restored_at && snapshot.us.link == "up" && snapshot.us.oldest < MAX_DRAINED_BACKLOG_AGE
    };

    if let Ok(result) = timeout_at(deadline, wait_for_snapshot(controls, is_drained)).await {
        result?;
        printer.print_event(&format!(
            "the us-east backlog is drained after {:.1} s",
            restored_at.elapsed().as_secs_f64()
        ))?;
    } else {
        let backlog = controls.snapshots.borrow().us.backlog;
        printer.print_event(&format!(
            "the us-east backlog is still {backlog} metrics: the ingest rate exceeds the link throughput"
        ))?;
    }
    Ok(())
}

/// Stops the producers, and waits until every metric has arrived or none is in transit any more.
async fn stop_producers_and_drain(
    controls: &mut DemoControls,
    printer: &mut DemoEventPrinter<'_>,
) -> Result<()> {
    controls.link.end_outage();
    controls.stop_producers.cancel();
    printer.print_event("stopping the producers")?;

    wait_for_snapshot(controls, DemoSnapshot::is_finished).await?;
    printer.print_event("no metrics left in transit")?;
    Ok(())
}

/// Waits until `is_done` returns true. Fails if no metric reaches Graphite for [`STALL_TIMEOUT`].
async fn wait_for_snapshot(
    controls: &mut DemoControls,
    is_done: impl Fn(&DemoSnapshot) -> bool,
) -> Result<()> {
    loop {
        let previous = controls.snapshots.borrow_and_update().clone();
        if is_done(&previous) {
            return Ok(());
        }

        let has_progressed =
            |snapshot: &DemoSnapshot| is_done(snapshot) || snapshot.graphite != previous.graphite;
        if timeout(STALL_TIMEOUT, controls.snapshots.wait_for(has_progressed))
            .await
            .is_err()
        {
            bail!("no metric has reached Graphite for {STALL_TIMEOUT:?}: {previous:?}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::demo::poller;

    const RATE: u32 = 2000;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_link_outage_loses_no_metrics() {
        let mut out = Vec::new();
        let duration = Duration::from_secs(3);

        let outcome = run_scripted_demo(RATE, duration, &CancellationToken::new(), &mut out)
            .await
            .unwrap();

        let output = String::from_utf8(out).unwrap();
        assert!(outcome.is_success(), "{output}");
        assert_eq!(outcome.accepted, outcome.arrived, "{output}");
        assert!(outcome.accepted >= u64::from(RATE) * 2, "{output}");
        for event in [
            "is cut",
            "has grown to",
            "still collecting",
            "is restored",
            "us-east backlog is ",
            "stopping the producers",
        ] {
            assert!(output.contains(event), "no {event:?} in {output}");
        }
        assert_eq!(output.lines().last(), Some(outcome.to_string().as_str()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_series_of_the_demo_are_not_a_cardinality_spike() {
        let demo = runner::run_demo(RATE, async |controls| {
            controls
                .snapshots
                .wait_for(|snapshot| snapshot.accepted > RATE.into())
                .await?;
            let status = poller::fetch_status(controls.us_http_address).await?;
            assert!(status.series.clients.iter().any(|client| client.series > 0));
            assert!(status.series.clients.iter().all(|client| client.new_series == 0));
            stop_producers_and_drain(
                controls,
                &mut DemoEventPrinter { out: &mut Vec::new(), started_at: Instant::now() },
            )
            .await
        });
        demo.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_metric_that_never_arrives_counts_as_missing() {
        let outcome = runner::run_demo(RATE, async |controls| {
            // Simulate an agent that acknowledged a metric and then lost it.
            controls.accepted.record_lines(b"us.host000.lost 1 1000\n");
            stop_producers_and_drain(
                controls,
                &mut DemoEventPrinter { out: &mut Vec::new(), started_at: Instant::now() },
            )
            .await
        })
        .await
        .unwrap();

        assert_eq!(outcome.missing, 1, "{outcome}");
        assert!(!outcome.is_success());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn on_quit_the_demo_restores_the_link_and_drains() {
        let quit = CancellationToken::new();
        let mut out = Vec::new();
        let outcome = runner::run_demo(RATE, async |controls| {
            controls.link.start_outage();
            controls
                .snapshots
                .wait_for(|snapshot| snapshot.us.link == "down" && snapshot.us.backlog > 0)
                .await?;

            quit.cancel();
            let mut printer = DemoEventPrinter { out: &mut out, started_at: Instant::now() };
            let demo = quit
                .run_until_cancelled(run_outage_script(
                    controls,
                    RATE,
                    Duration::from_secs(3600),
                    &mut printer,
                ))
                .await;
            assert!(demo.is_none());
            stop_producers_and_drain(controls, &mut printer).await
        })
        .await
        .unwrap();

        assert!(outcome.is_success(), "{outcome}");
    }
}
