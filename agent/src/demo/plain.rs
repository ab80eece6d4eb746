//! The non-interactive demo. Cuts and restores the link on a schedule, and prints one line per event.

use std::io::{self, Write};
use std::time::Duration;

use anyhow::{Result, bail};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::demo::poller::DemoSnapshot;
use crate::demo::size::size;
use crate::demo::stage::{self, Controls, DMZ_PART};
use crate::demo::verdict::DemoVerdict;

/// When the link is cut, the link is restored and the producers stop, as fractions of the run time. The remaining time
/// lets metrics in transit arrive.
const CUT_AT: f64 = 0.2;
const RESTORE_AT: f64 = 0.5;
const STOP_AT: f64 = 0.8;
/// A backlog counts as drained if its oldest metric is younger than this.
const FRESH: Duration = Duration::from_secs(1);
/// The demo fails if no metric reaches Graphite for this long.
const STANDSTILL_MAX: Duration = Duration::from_secs(60);

/// Runs the demo for about `duration`, or until `quit`, and prints its events to `out`.
pub(crate) async fn run(
    rate: u32,
    duration: Duration,
    quit: &CancellationToken,
    out: &mut impl Write,
) -> Result<DemoVerdict> {
    let outcome = stage::run(rate, async |controls| {
        let mut printer = Printer { out: &mut *out, started: Instant::now() };
        if let Some(result) = quit.run_until_cancelled(play(controls, rate, duration, &mut printer)).await {
            result?;
        }
        finish(controls, &mut printer).await
    })
    .await?;

    writeln!(out, "{outcome}")?;
    Ok(outcome)
}

/// Prints events, each with the time since the start.
struct Printer<'a> {
    out: &'a mut dyn Write,
    started: Instant,
}

impl Printer<'_> {
    fn tell(&mut self, event: &str) -> io::Result<()> {
        writeln!(self.out, "{:6.1} s  {event}", self.started.elapsed().as_secs_f64())?;
        self.out.flush()
    }
}

async fn play(
    controls: &mut Controls,
    rate: u32,
    duration: Duration,
    printer: &mut Printer<'_>,
) -> Result<()> {
    let cut_at = printer.started + duration.mul_f64(CUT_AT);
    let restore_at = printer.started + duration.mul_f64(RESTORE_AT);
    let stop_at = printer.started + duration.mul_f64(STOP_AT);

    let dmz_rate = rate / DMZ_PART;
    printer.tell(&format!(
        "sending {} metrics per second to us-east (forwarded to eu) and {dmz_rate} to dmz-web (collected by eu)",
        rate - dmz_rate
    ))?;
    printer.tell(&format!("to inspect us-east, run: packetboat status --url http://{}", controls.http))?;

    sleep_until(cut_at).await;
    controls.link.cut();
    let metrics_before = controls.seen.borrow().graphite.metrics;
    printer.tell(&format!("the link from us-east to eu is cut; {metrics_before} metrics are in Graphite"))?;

    sleep_until(restore_at).await;
    let snapshot = controls.seen.borrow().clone();
    let oldest = snapshot.us.oldest.as_secs_f64();
    let spool_size = size(snapshot.us.spool_bytes);
    printer.tell(&format!(
        "the us-east backlog has grown to {} metrics (oldest {oldest:.1} s, spool size {spool_size})",
        snapshot.us.backlog
    ))?;
    let new_metrics = snapshot.graphite.metrics - metrics_before;
    printer.tell(&format!(
        "{new_metrics} metrics reached Graphite during the outage: eu is still collecting from dmz-web"
    ))?;

    controls.link.restore();
    printer.tell("the link is restored")?;

    drain(controls, stop_at + duration, printer).await?;
    sleep_until(stop_at).await;
    Ok(())
}

/// Waits until the backlog of us-east is drained, or until `deadline`. If the rate is too high for the
/// machine, the backlog never drains.
async fn drain(controls: &mut Controls, deadline: Instant, printer: &mut Printer<'_>) -> Result<()> {
    let restored_at = Instant::now();
    let is_drained = |snapshot: &DemoSnapshot| {
        snapshot.at > restored_at && snapshot.us.link == "up" && snapshot.us.oldest < FRESH
    };

    if let Ok(result) = timeout_at(deadline, wait(controls, is_drained)).await {
        result?;
        printer.tell(&format!(
            "the us-east backlog is drained after {:.1} s",
            restored_at.elapsed().as_secs_f64()
        ))?;
    } else {
        let backlog = controls.seen.borrow().us.backlog;
        printer.tell(&format!(
            "the us-east backlog is still {backlog} metrics: the ingest rate exceeds the link throughput"
        ))?;
    }
    Ok(())
}

/// Stops the producers, and waits until every metric has arrived or none is in transit any more.
async fn finish(controls: &mut Controls, printer: &mut Printer<'_>) -> Result<()> {
    controls.link.restore();
    controls.enough.cancel();
    printer.tell("stopping the producers")?;

    wait(controls, DemoSnapshot::is_settled).await?;
    printer.tell("no metrics left in transit")?;
    Ok(())
}

/// Waits until `is_done` returns true. Fails if no metric reaches Graphite for [`STANDSTILL_MAX`].
async fn wait(controls: &mut Controls, is_done: impl Fn(&DemoSnapshot) -> bool) -> Result<()> {
    loop {
        let previous = controls.seen.borrow_and_update().clone();
        if is_done(&previous) {
            return Ok(());
        }

        let has_progressed =
            |snapshot: &DemoSnapshot| is_done(snapshot) || snapshot.graphite != previous.graphite;
        if timeout(STANDSTILL_MAX, controls.seen.wait_for(has_progressed)).await.is_err() {
            bail!("no metric has reached Graphite for {STANDSTILL_MAX:?}: {previous:?}");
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

        let outcome = run(RATE, duration, &CancellationToken::new(), &mut out).await.unwrap();

        let output = String::from_utf8(out).unwrap();
        assert!(outcome.is_good(), "{output}");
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
        let demo = stage::run(RATE, async |controls| {
            controls.seen.wait_for(|snapshot| snapshot.accepted > RATE.into()).await?;
            let status = poller::status(controls.http).await?;
            assert!(status.series.clients.iter().any(|client| client.series > 0));
            assert!(status.series.clients.iter().all(|client| client.new_series == 0));
            finish(controls, &mut Printer { out: &mut Vec::new(), started: Instant::now() }).await
        });
        demo.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_metric_that_never_arrives_counts_as_missing() {
        let outcome = stage::run(RATE, async |controls| {
            // Simulate an agent that acknowledged a metric and then lost it.
            controls.accepted.enter(b"us.host000.lost 1 1000\n");
            finish(controls, &mut Printer { out: &mut Vec::new(), started: Instant::now() }).await
        })
        .await
        .unwrap();

        assert_eq!(outcome.missing, 1, "{outcome}");
        assert!(!outcome.is_good());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn on_quit_the_demo_restores_the_link_and_drains() {
        let quit = CancellationToken::new();
        let mut out = Vec::new();
        let outcome = stage::run(RATE, async |controls| {
            controls.link.cut();
            controls.seen.wait_for(|snapshot| snapshot.us.link == "down" && snapshot.us.backlog > 0).await?;

            quit.cancel();
            let mut printer = Printer { out: &mut out, started: Instant::now() };
            let demo =
                quit.run_until_cancelled(play(controls, RATE, Duration::from_secs(3600), &mut printer)).await;
            assert!(demo.is_none());
            finish(controls, &mut printer).await
        })
        .await
        .unwrap();

        assert!(outcome.is_good(), "{outcome}");
    }
}
