//! Breaks each component of the reference deployment in turn, and checks what an operator sees. The links, watermarks,
//! health reports, status monitors and the survey's evaluation are production code. Each row asserts:
//!
//! - `/mesh` never blames a healthy component.
//! - After [`DETECTION_TIME`], it shows exactly one problem and one box or edge at fault per broken component.
//! - `status -t`, `/mesh` and the consumers then agree, and a site that is cut off has a countdown.
//! - The status and the `/mesh` of every other node name a broken component or the path to it, or cannot tell.
//! - From the first tick on, all views show the true backlog of each site.
//! - All that holds for [`FAULT_DURATION`], although an earlier fault of another kind has left its errors behind.
//! - After the repair, neither `/mesh` nor any node's status raises anything new.
//! - The deployment ends up healthy, and Graphite has every line.

mod checks;
mod deployment;
mod figures;
mod night;
mod views;
mod words;

use std::collections::BTreeSet;
use std::time::Duration;

use status::problems::Component;
use tokio::time::Instant;

use self::checks::Timeline;
use self::deployment::Fault::{
    self, BrokerAlarm, CutOff, CutOffFromBroker, CutOffFromGraphite, Dead, DeadProxy, FastClock, Hung,
    LostUsers, Rebuilt, SlowClock, SlowToRespond, WrongPassword,
};
use self::deployment::{BROKER, CONSUMER_1, CONSUMER_2, DMZ, GRAPHITE, ReferenceDeployment, SA, TICK, US};
use crate::simulation::{number_from_env, run_in_virtual_time};

const STARTUP_TIME: Duration = Duration::from_secs(90);
const DETECTION_TIME: Duration = Duration::from_secs(4 * 60);
const FAULT_DURATION: Duration = Duration::from_secs(30 * 60);
/// After this time, a fault is observed less often.
const CLOSE_OBSERVATION_TIME: Duration = Duration::from_secs(8 * 60);
const EARLIER_FAULT_DURATION: Duration = Duration::from_secs(30);
const RECOVERY_TIME: Duration = Duration::from_secs(4 * 60);

/// Defines one test per row: `name: [faults] => [components at fault];`.
macro_rules! fault_table {
    ($($name:ident: $faults:expr => $culprits:expr;)*) => {$(
        #[test]
        #[ignore = "slow; tests/run includes it"]
        fn $name() {
            let seed = number_from_env("PACKETBOAT_SEED").unwrap_or_default();
            run_in_virtual_time(seed, break_and_repair(&$faults, BTreeSet::from($culprits)));
        }
    )*};
}

fault_table! {
    healthy:                        []                               => [];

    site_dead:                      [Dead(US)]                       => [node(US)];
    site_hung:                      [Hung(US)]                       => [node(US)];
    site_cut_off:                   [CutOff(US)]                     => [node(US)];
    site_cut_off_from_broker:       [CutOffFromBroker(US)]           => [path(US, BROKER)];
    site_proxy_dead:                [DeadProxy(US)]                  => [path(US, BROKER)];
    site_wrong_password:            [WrongPassword(US)]              => [node(US)];
    site_slow_to_respond:           [SlowToRespond(US)]              => [];
    site_slow_clock:                [SlowClock(US)]                  => [node(US)];
    site_fast_clock:                [FastClock(US)]                  => [node(US)];

    dmz_dead:                       [Dead(DMZ)]                      => [node(DMZ)];
    dmz_hung:                       [Hung(DMZ)]                      => [node(DMZ)];
    dmz_cut_off:                    [CutOff(DMZ)]                    => [node(DMZ)];
    dmz_proxy_dead:                 [DeadProxy(DMZ)]                 => [node(DMZ)];
    dmz_wrong_password:             [WrongPassword(DMZ)]             => [node(DMZ)];
    dmz_slow_clock:                 [SlowClock(DMZ)]                 => [node(DMZ)];
    dmz_fast_clock:                 [FastClock(DMZ)]                 => [node(DMZ)];

    broker_dead:                    [Dead(BROKER)]                   => [broker()];
    broker_hung:                    [Hung(BROKER)]                   => [broker()];
    broker_cut_off:                 [CutOff(BROKER)]                 => [broker()];
    broker_alarm:                   [BrokerAlarm]                    => [broker()];
    broker_lost_users:              [LostUsers]                      => [broker()];

    consumer_dead:                  [Dead(CONSUMER_2)]               => [node(CONSUMER_2)];
    consumer_rebuilt:               [Rebuilt(CONSUMER_2)]            => [node(CONSUMER_2)];
    consumer_hung:                  [Hung(CONSUMER_2)]               => [node(CONSUMER_2)];
    consumer_cut_off:               [CutOff(CONSUMER_2)]             => [node(CONSUMER_2)];
    consumer_cut_off_from_broker:   [CutOffFromBroker(CONSUMER_2)]   => [path(CONSUMER_2, BROKER)];
    consumer_cut_off_from_graphite: [CutOffFromGraphite(CONSUMER_2)] => [path(CONSUMER_2, GRAPHITE)];
    consumer_proxy_dead:            [DeadProxy(CONSUMER_2)]          => [path(CONSUMER_2, BROKER)];
    consumer_wrong_password:        [WrongPassword(CONSUMER_2)]      => [node(CONSUMER_2)];
    consumer_slow_clock:            [SlowClock(CONSUMER_2)]          => [node(CONSUMER_2)];
    consumer_fast_clock:            [FastClock(CONSUMER_2)]          => [node(CONSUMER_2)];
    surveyor_fast_clock:            [FastClock(CONSUMER_1)]          => [node(CONSUMER_1)];

    graphite_dead:                  [Dead(GRAPHITE)]                 => [graphite()];
    graphite_hung:                  [Hung(GRAPHITE)]                 => [graphite()];
    graphite_cut_off:               [CutOff(GRAPHITE)]               => [graphite()];

    two_sites:             [WrongPassword(US), CutOff(DMZ)]       => [node(US), node(DMZ)];
    site_and_graphite:     [Dead(SA), Dead(GRAPHITE)]             => [node(SA), graphite()];
    cut_and_graphite:      [CutOff(SA), Dead(GRAPHITE)]           => [node(SA), graphite()];
    cut_and_broker:        [CutOff(SA), Dead(BROKER)]             => [node(SA), broker()];
    cut_and_consumer:      [CutOff(SA), Dead(CONSUMER_2)]         => [node(SA), node(CONSUMER_2)];
    two_cuts:              [CutOff(SA), CutOff(DMZ)]              => [node(SA), node(DMZ)];
    path_and_graphite:     [CutOffFromBroker(US), Hung(GRAPHITE)] => [path(US, BROKER), graphite()];
    dmz_and_consumer:      [Dead(DMZ), Hung(CONSUMER_2)]          => [node(DMZ), node(CONSUMER_2)];
    clock_and_broker:      [SlowClock(SA), Dead(BROKER)]          => [node(SA), broker()];
    broker_and_graphite:   [Dead(BROKER), Dead(GRAPHITE)]         => [broker(), graphite()];
}

fn node(name: &str) -> Component {
    Component::node(name)
}

fn path(node: &str, remote: &str) -> Component {
    Component::path(node, remote)
}

fn broker() -> Component {
    Component::broker(BROKER)
}

fn graphite() -> Component {
    Component::database(GRAPHITE)
}

/// The broker delivers the site's last reports only after Graphite's repair, which must not make the site look alive.
#[test]
#[ignore = "slow; tests/run includes it"]
fn a_cut_off_site_stays_at_fault_when_graphite_is_repaired() {
    run_in_virtual_time(0, async {
        let mut timeline = Timeline::default();
        let mut deployment = start_healthy_deployment(&mut timeline, Dead(BROKER)).await;
        let duration = Duration::from_secs(6 * 60);

        let broken_at = Instant::now();
        deployment.inject(Dead(GRAPHITE), duration).await;
        while broken_at.elapsed() < STARTUP_TIME {
            deployment.tick().await;
        }

        let cut_at = Instant::now();
        deployment.inject(CutOff(SA), 2 * duration).await;
        while cut_at.elapsed() < 2 * duration {
            let seen = deployment.tick().await;
            let mut violations = checks::check_views_agree(&seen);
            violations.extend(checks::check_is_drawn_at_fault(&seen, &node(SA)));
            if cut_at.elapsed() >= DETECTION_TIME {
                timeline.record("cut", cut_at, &seen, violations);
            }
        }
        timeline.assert_no_violations();
    });
}

/// Starts the deployment, and lets it recover from an `earlier_fault`.
async fn start_healthy_deployment(timeline: &mut Timeline, earlier_fault: Fault) -> ReferenceDeployment {
    let mut deployment = ReferenceDeployment::start().await;
    run_unobserved(&mut deployment, STARTUP_TIME).await;
    timeline.record_healthy("start", &deployment.tick().await);

    deployment.inject(earlier_fault, EARLIER_FAULT_DURATION).await;
    run_unobserved(&mut deployment, EARLIER_FAULT_DURATION).await;
    deployment.repair().await;

    run_unobserved(&mut deployment, RECOVERY_TIME).await;
    timeline.record_healthy("earlier fault", &deployment.tick().await);
    deployment
}

async fn run_unobserved(deployment: &mut ReferenceDeployment, duration: Duration) {
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        deployment.tick_unobserved().await;
    }
}

async fn break_and_repair(faults: &[Fault], culprits: BTreeSet<Component>) {
    let earlier_fault = if culprits.contains(&broker()) {
        Dead(GRAPHITE)
    } else {
        Dead(BROKER)
    };
    let mut timeline = Timeline::default();
    let mut deployment = start_healthy_deployment(&mut timeline, earlier_fault).await;

    let broken_at = Instant::now();
    for &fault in faults {
        deployment.inject(fault, FAULT_DURATION).await;
    }

    let mut seen;
    loop {
        if broken_at.elapsed() >= CLOSE_OBSERVATION_TIME && broken_at.elapsed() + 5 * TICK < FAULT_DURATION {
            run_unobserved(&mut deployment, 4 * TICK).await;
        }

        seen = deployment.tick().await;
        let mut violations = if broken_at.elapsed() < DETECTION_TIME {
            checks::check_blames_only(&seen, &culprits)
        } else {
            [
                checks::check_blames_exactly(&seen, &culprits),
                checks::check_views_agree(&seen),
                checks::check_estimates(&seen, faults),
            ]
            .concat()
        };
        violations.extend(views::check_other_views(&seen, &culprits, broken_at.elapsed() >= DETECTION_TIME));
        violations.extend(figures::check_figures(&seen, faults, 1));
        timeline.record("fault", broken_at, &seen, violations);

        if broken_at.elapsed() >= FAULT_DURATION {
            break;
        }
    }

    let repaired_at = Instant::now();
    deployment.repair().await;
    while repaired_at.elapsed() < RECOVERY_TIME {
        let previous = seen;
        seen = deployment.tick().await;
        timeline.record("repair", repaired_at, &seen, checks::check_nothing_new(&previous, &seen));
    }
    timeline.record_healthy("end", &seen);

    timeline.assert_no_violations();
    assert_eq!(deployment.missing_lines(), 0);
}
