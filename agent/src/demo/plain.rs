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

/// Runs the demo for about `length`, or until `quit`, and prints its events to `out`.
pub(crate) async fn run(
    rate: u32,
    length: Duration,
    quit: &CancellationToken,
    out: &mut impl Write,
) -> Result<DemoVerdict> {
    let verdict = stage::run(rate, async |controls| {
        let mut printer = Printer { out: &mut *out, started: Instant::now() };
        if let Some(played) = quit.run_until_cancelled(play(controls, rate, length, &mut printer)).await {
            played?;
        }
        finish(controls, &mut printer).await
    })
    .await?;
    writeln!(out, "{verdict}")?;
    Ok(verdict)
}

/// Prints events, each with the time since the start.
struct Printer<'a> {
    out: &'a mut dyn Write,
    started: Instant,
}

impl Printer<'_> {
    fn tell(&mut self, what: &str) -> io::Result<()> {
        writeln!(self.out, "{:6.1} s  {what}", self.started.elapsed().as_secs_f64())?;
        self.out.flush()
    }
}

async fn play(controls: &mut Controls, rate: u32, length: Duration, printer: &mut Printer<'_>) -> Result<()> {
    let at = |part: f64| printer.started + length.mul_f64(part);
    let (cut_at, restore_at, stop_at) = (at(CUT_AT), at(RESTORE_AT), at(STOP_AT));
    let in_dmz = rate / DMZ_PART;
    printer.tell(&format!(
        "sending {} metrics per second to us-east (forwarded to eu) and {in_dmz} to dmz-web (collected by eu)",
        rate - in_dmz
    ))?;
    printer.tell(&format!("to inspect us-east, run: packetboat status --url http://{}", controls.http))?;

    sleep_until(cut_at).await;
    controls.link.cut();
    let arrived = controls.seen.borrow().graphite.metrics;
    printer.tell(&format!("the link from us-east to eu is cut; {arrived} metrics are in Graphite"))?;

    sleep_until(restore_at).await;
    let seen = controls.seen.borrow().clone();
    let (oldest, spool) = (seen.us.oldest.as_secs_f64(), size(seen.us.spool_bytes));
    printer.tell(&format!(
        "the us-east backlog has grown to {} metrics (oldest {oldest:.1} s, spool size {spool})",
        seen.us.backlog
    ))?;
    let came = seen.graphite.metrics - arrived;
    printer.tell(&format!(
        "{came} metrics reached Graphite during the outage: eu is still collecting from dmz-web"
    ))?;
    controls.link.restore();
    printer.tell("the link is restored")?;

    drain(controls, stop_at + length, printer).await?;
    sleep_until(stop_at).await;
    Ok(())
}

/// Waits until the backlog of us-east is drained, or until `deadline`. If the rate is too high for the
/// machine, the backlog never drains.
async fn drain(controls: &mut Controls, deadline: Instant, printer: &mut Printer<'_>) -> Result<()> {
    let restored = Instant::now();
    let drained = |seen: &DemoSnapshot| seen.at > restored && seen.us.link == "up" && seen.us.oldest < FRESH;
    if let Ok(done) = timeout_at(deadline, wait(controls, drained)).await {
        done?;
        printer.tell(&format!(
            "the us-east backlog is drained after {:.1} s",
            restored.elapsed().as_secs_f64()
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

/// Waits until `done` returns true. Fails if no metric reaches Graphite for [`STANDSTILL_MAX`].
async fn wait(controls: &mut Controls, done: impl Fn(&DemoSnapshot) -> bool) -> Result<()> {
    loop {
        let before = controls.seen.borrow_and_update().clone();
        if done(&before) {
            return Ok(());
        }
        let moved = |seen: &DemoSnapshot| done(seen) || seen.graphite != before.graphite;
        if timeout(STANDSTILL_MAX, controls.seen.wait_for(moved)).await.is_err() {
            bail!("no metric has reached Graphite for {STANDSTILL_MAX:?}: {before:?}");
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
        let length = Duration::from_secs(3);
        let verdict = run(RATE, length, &CancellationToken::new(), &mut out).await.unwrap();
        let told = String::from_utf8(out).unwrap();
        assert!(verdict.is_good(), "{told}");
        assert_eq!(verdict.accepted, verdict.arrived, "{told}");
        assert!(verdict.accepted >= u64::from(RATE) * 2, "{told}");
        for what in [
            "is cut",
            "has grown to",
            "still collecting",
            "is restored",
            "us-east backlog is ",
            "stopping the producers",
        ] {
            assert!(told.contains(what), "no {what:?} in {told}");
        }
        assert_eq!(told.lines().last(), Some(verdict.to_string().as_str()));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_series_of_the_demo_are_not_a_cardinality_spike() {
        let played = stage::run(RATE, async |controls| {
            controls.seen.wait_for(|seen| seen.accepted > RATE.into()).await?;
            let status = poller::status(controls.http).await?;
            assert!(status.series.clients.iter().any(|client| client.series > 0));
            assert!(status.series.clients.iter().all(|client| client.new_series == 0));
            finish(controls, &mut Printer { out: &mut Vec::new(), started: Instant::now() }).await
        });
        played.await.unwrap();
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_metric_that_never_arrives_counts_as_missing() {
        let verdict = stage::run(RATE, async |controls| {
            // Simulate an agent that acknowledged a metric and then lost it.
            controls.accepted.enter(b"us.host000.lost 1 1000\n");
            finish(controls, &mut Printer { out: &mut Vec::new(), started: Instant::now() }).await
        })
        .await
        .unwrap();
        assert_eq!(verdict.missing, 1, "{verdict}");
        assert!(!verdict.is_good());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn on_quit_the_demo_restores_the_link_and_drains() {
        let quit = CancellationToken::new();
        let mut out = Vec::new();
        let verdict = stage::run(RATE, async |controls| {
            controls.link.cut();
            controls.seen.wait_for(|seen| seen.us.link == "down" && seen.us.backlog > 0).await?;
            quit.cancel();
            let mut printer = Printer { out: &mut out, started: Instant::now() };
            let played =
                quit.run_until_cancelled(play(controls, RATE, Duration::from_secs(3600), &mut printer)).await;
            assert!(played.is_none());
            finish(controls, &mut printer).await
        })
        .await
        .unwrap();
        assert!(verdict.is_good(), "{verdict}");
    }
}
