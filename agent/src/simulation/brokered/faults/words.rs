//! Checks the words of an outage at a steady ingest rate, from its first tick on.

use std::time::Duration;

use tokio::time::Instant;

use super::checks::Timeline;
use super::deployment::{BROKER, Fault, GRAPHITE, Observation, ReferenceDeployment, SA, SITES, TOPOLOGY};
use super::{STARTUP_TIME, run_unobserved};
use crate::simulation::run_in_virtual_time;

const BATCHES_PER_TICK: u32 = 10;
const OUTAGE_DURATION: Duration = Duration::from_secs(5 * 60);
/// A link without receipts is stalled after this time.
const FIRST_REPORT_TIME: Duration = Duration::from_secs(30);

/// Applies `check` at each tick of a `fault`, with the time since it began.
fn observe_outage(fault: Fault, check: impl Fn(&Observation, Duration) -> Vec<String>) {
    run_in_virtual_time(0, async {
        let mut timeline = Timeline::default();
        let mut deployment = ReferenceDeployment::start_with(TOPOLOGY, BATCHES_PER_TICK).await;
        run_unobserved(&mut deployment, STARTUP_TIME).await;

        let broken_at = Instant::now();
        deployment.inject(fault, OUTAGE_DURATION).await;
        while broken_at.elapsed() < OUTAGE_DURATION {
            let seen = deployment.tick().await;
            timeline.record("fault", broken_at, &seen, check(&seen, broken_at.elapsed()));
        }
        timeline.assert_no_violations();
    });
}

/// Finds the claims that nothing supports while a backlog grows.
fn find_reassurances(seen: &Observation) -> Vec<String> {
    let mut problems: Vec<_> = seen.mesh.problems.iter().map(|entry| &entry.problem).collect();
    for status in seen.statuses.values() {
        problems.extend(status.problems.iter().chain(&status.consequences));
    }

    let mut violations = Vec::new();
    for problem in problems {
        let words = format!("{:?} {} {}", problem.headline, problem.text, problem.remedy).to_lowercase();
        for claim in ["catching up", "no action needed", "no action is needed", "buffering"] {
            if words.contains(claim) {
                violations.push(format!("{} says '{claim}'", problem.subject));
            }
        }
    }
    violations
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_growing_backlog_is_never_catching_up() {
    for fault in [Fault::CutOff(SA), Fault::Hung(BROKER), Fault::BrokerAlarm, Fault::Hung(GRAPHITE)] {
        observe_outage(fault, |seen, _| find_reassurances(seen));
    }
}

#[test]
fn every_site_names_a_broker_alarm_for_as_long_as_it_lasts() {
    observe_outage(Fault::BrokerAlarm, |seen, elapsed| {
        let mut violations = Vec::new();
        for site in SITES {
            let problems = &seen.statuses[site].problems;
            if elapsed >= FIRST_REPORT_TIME
                && !problems
                    .iter()
                    .any(|problem| problem.remedy.contains("memory or disk"))
            {
                violations.push(format!("{site} does not name the alarm"));
            }
        }
        violations
    });
}
