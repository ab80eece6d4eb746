//! Compares each site's backlog, age, rate and time left, as the views show them, with the truth.

use std::time::Duration;

use status::site_backlog::SiteBacklog;
use tokio::time::Instant;

use super::checks::Timeline;
use super::deployment::{
    BROKER, Fault, GRAPHITE, LINES_PER_BATCH, Observation, ReferenceDeployment, SA, SITES, TICK, TOPOLOGY, US,
};
use super::{FAULT_DURATION, STARTUP_TIME, run_unobserved};
use crate::simulation::run_in_virtual_time;

const RELATIVE_TOLERANCE: f64 = 0.1;
/// A silence is noticed only after several batches have failed to arrive.
const TOLERANCE_BATCHES: u32 = 4;
/// When an outage begins, Graphite has read some lines whose delivery nobody has confirmed yet.
const UNCONFIRMED_TIME: Duration = Duration::from_secs(10);
/// A broker with an alarm still delivers the first messages of each session, but their sender never learns that. In a
/// session for the backlog, they can contain all of it.
const UNCONFIRMED_TIME_IN_ALARM: Duration = FAULT_DURATION;

const STEADY_BATCHES_PER_TICK: u32 = 10;
const OUTAGE_DURATION: Duration = Duration::from_secs(5 * 60);

/// Checks the figures of each running site on `/mesh`, in `status -t` and in its own status.
pub(super) fn check_figures(seen: &Observation, faults: &[Fault], batches_per_tick: u32) -> Vec<String> {
    let interval = TICK / batches_per_tick;
    let unconfirmed_time = if faults.contains(&Fault::BrokerAlarm) {
        UNCONFIRMED_TIME_IN_ALARM
    } else {
        UNCONFIRMED_TIME
    };

    let mut violations = Vec::new();
    for site in SITES {
        // No other node can tell a site that has stopped from one that is cut off.
        if faults.contains(&Fault::Dead(site)) || faults.contains(&Fault::Hung(site)) {
            continue;
        }

        for (view, backlog) in shown_backlogs(seen, site) {
            let errors = match backlog {
                Some(backlog) => find_errors(backlog, &seen.unread_batches[site], interval, unconfirmed_time),
                None => vec!["no backlog".to_owned()],
            };
            violations.extend(errors.iter().map(|error| format!("{view} shows {error} for {site}")));
        }

        violations.extend(check_time_left(seen, site));
    }
    violations
}

fn check_time_left(seen: &Observation, site: &str) -> Option<String> {
    let node = seen.mesh.nodes.iter().find(|node| node.name == site)?;
    let estimated = node.estimate.as_ref()?.full_seconds?;
    let status = &seen.statuses[site];
    let Some(own) = status.forecast.full_seconds else {
        return Some(format!("{site} has no countdown of its own"));
    };

    // These sites are so small that they first learn during the outage how well their metrics compact.
    let has_gained_time = status.spool.compacted.lines > 0 && own > estimated;
    if has_gained_time || is_close(estimated as f64, own as f64, 0.0) {
        return None;
    }
    Some(format!("{site} is full in {own} s, but the estimate is {estimated} s"))
}

fn shown_backlogs(seen: &Observation, site: &str) -> Vec<(&'static str, Option<SiteBacklog>)> {
    let mut backlogs = Vec::new();
    for (view, overview) in [("/mesh", &seen.mesh), ("status -t", &seen.terminal)] {
        let node = overview.nodes.iter().find(|node| node.name == site).unwrap();
        backlogs.push((view, node.backlog));
    }

    // A Prometheus that scrapes only the consumers.
    let views = seen.statuses.values().flat_map(|status| &status.site_backlogs);
    let writer_views = views.filter(|view| view.origin == site && view.database.is_some());
    backlogs.push(("the EU", SiteBacklog::combine(writer_views)));

    if let Some(view) = seen.statuses[site].site_backlogs.first() {
        backlogs.push(("its own status", Some(view.backlog)));
    }
    backlogs
}

/// The wrong figures of a site that accepts one batch per `interval`, and whose `unread_batches` are not in Graphite.
fn find_errors(
    backlog: SiteBacklog,
    unread_batches: &[Instant],
    interval: Duration,
    unconfirmed_time: Duration,
) -> Vec<String> {
    let rate = LINES_PER_BATCH as f64 / interval.as_secs_f64();
    let metrics = (unread_batches.len() * LINES_PER_BATCH) as f64;
    let age = unread_batches.first().map_or(Duration::ZERO, Instant::elapsed);

    // Each figure, with its change in one second of an outage.
    let figures = [
        ("backlog", backlog.metrics as f64, metrics, rate),
        ("age", backlog.oldest_seconds as f64, age.as_secs_f64(), 1.0),
        ("rate", backlog.metrics_per_second, rate, 0.0),
    ];

    let mut errors = Vec::new();
    for (name, shown, truth, per_second) in figures {
        let mut tolerance = interval * TOLERANCE_BATCHES;
        if shown > truth && metrics > 0.0 {
            tolerance = tolerance.max(unconfirmed_time);
        }
        if !is_close(shown, truth, per_second * tolerance.as_secs_f64()) {
            errors.push(format!("the {name} {shown:.0} instead of {truth:.0}"));
        }
    }
    errors
}

fn is_close(shown: f64, truth: f64, absolute_tolerance: f64) -> bool {
    (shown - truth).abs() <= absolute_tolerance.max(RELATIVE_TOLERANCE * truth)
}

/// Checks the figures of sites that send every second, from the tenth second of `fault` on, and after the catch-up.
fn check_steady_outage(acks: &str, fault: Fault) {
    let topology = TOPOLOGY
        .replace(", acks: end-to-end", acks)
        .replace(", encoding: columnar", "");

    run_in_virtual_time(0, async {
        let mut timeline = Timeline::default();
        let mut deployment = ReferenceDeployment::start_with(&topology, STEADY_BATCHES_PER_TICK).await;
        run_unobserved(&mut deployment, STARTUP_TIME).await;

        let broken_at = Instant::now();
        deployment.inject(fault, OUTAGE_DURATION).await;
        while broken_at.elapsed() < OUTAGE_DURATION {
            let seen = deployment.tick().await;
            timeline.record(
                "fault",
                broken_at,
                &seen,
                check_figures(&seen, &[fault], STEADY_BATCHES_PER_TICK),
            );
        }

        deployment.repair().await;
        run_unobserved(&mut deployment, STARTUP_TIME).await;
        let seen = deployment.tick().await;
        timeline.record("end", broken_at, &seen, check_figures(&seen, &[], STEADY_BATCHES_PER_TICK));
        timeline.assert_no_violations();
    });
}

#[test]
fn the_backlog_of_a_site_that_is_cut_off_is_estimated_from_the_tenth_second() {
    check_steady_outage("", Fault::CutOff(SA));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_backlog_is_true_wherever_the_metrics_wait() {
    for acks in ["", ", acks: broker"] {
        for fault in
            [Fault::Dead(GRAPHITE), Fault::Hung(GRAPHITE), Fault::Dead(BROKER), Fault::CutOffFromBroker(US)]
        {
            check_steady_outage(acks, fault);
        }
    }
}
