//! One night on 40 sites and a DMZ. Afterwards, every view of the mesh lists each fault once, with its times and its loss.

use std::time::Duration;

use forwarder::{TimeRange, WallTime};
use status::incidents::{Incident, IncidentHistory};

use super::deployment::Fault::{self, CutOff, Dead, Rebuilt};
use super::deployment::{CONSUMER_1, CONSUMER_2, DMZ, GRAPHITE, ReferenceDeployment, SA};
use super::{STARTUP_TIME, run_unobserved};
use crate::simulation::run_in_virtual_time;

const MINUTE: Duration = Duration::from_secs(60);
const MAX_TIME_ERROR: Duration = Duration::from_secs(15);

/// The DMZ drops what has waited for three minutes.
fn topology() -> String {
    let sites: Vec<_> = (3..=40)
        .map(|site| format!("  site-{site}: {{ host: site-{site}, forward: {{ to: eu }} }}"))
        .collect();
    format!(
        "
mesh: acme
self_metrics: false
brokers:
  eu: {{ urls: [stomp://mq] }}
agents:
  us: {{ host: us, forward: {{ to: eu }} }}
  sa: {{ host: sa, forward: {{ to: eu }} }}
  dmz: {{ host: dmz, forward: {{ to: eu, max_age: 3m }} }}
{}
consumers:
  consumer-1: {{ host: consumer-1, from: eu, graphite: ['graphite:3000'] }}
  consumer-2: {{ host: consumer-2, from: eu, graphite: ['graphite:3000'] }}
",
        sites.join("\n")
    )
}

/// Lets `fault` last for `duration`, and the mesh recover from it. Returns its period.
async fn play(deployment: &mut ReferenceDeployment, fault: Fault, duration: Duration) -> TimeRange {
    let first = deployment.now();
    deployment.inject(fault, duration).await;
    run_unobserved(deployment, duration).await;

    deployment.repair().await;
    let last = deployment.now();
    run_unobserved(deployment, 4 * MINUTE).await;
    TimeRange { first, last }
}

fn assert_period(incident: &Incident, period: TimeRange) {
    let errors =
        [incident.first_ms.offset_from(period.first), incident.last_ms.unwrap().offset_from(period.last)];
    assert!(errors.iter().all(|error| error.abs() <= MAX_TIME_ERROR), "{errors:?} in {incident:?}");
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn every_view_lists_the_incidents_of_the_night() {
    run_in_virtual_time(0, async {
        let mut deployment = ReferenceDeployment::start_with(&topology(), 1).await;
        run_unobserved(&mut deployment, STARTUP_TIME).await;

        let graphite_outage = play(&mut deployment, Dead(GRAPHITE), 2 * MINUTE).await;
        let cut = play(&mut deployment, CutOff(SA), 5 * MINUTE).await;
        let dmz_cut = play(&mut deployment, CutOff(DMZ), 5 * MINUTE).await;
        let restart = play(&mut deployment, Dead(CONSUMER_1), MINUTE).await;
        play(&mut deployment, Rebuilt(CONSUMER_2), MINUTE).await;

        let seen = deployment.tick().await;
        let incidents = &seen.mesh.history.incidents;
        assert_eq!(&seen.terminal.history.incidents, incidents);
        assert_eq!(&seen.other_meshes[CONSUMER_2].history.incidents, incidents);

        let [of_restart, of_dmz, of_cut, of_graphite] = &incidents[..] else {
            panic!("{incidents:#?}")
        };
        let lost_lines = deployment.missing_lines() as u64;
        assert!(lost_lines > 0);
        for (incident, period, name, site_count, lost) in [
            (of_graphite, graphite_outage, GRAPHITE, 41, 0),
            (of_cut, cut, SA, 1, 0),
            (of_dmz, dmz_cut, DMZ, 1, lost_lines),
            (of_restart, restart, CONSUMER_1, 41, 0),
        ] {
            assert_period(incident, period);
            assert!(incident.text.contains(name), "{incident:?}");
            assert_eq!((incident.site_count, incident.lost_metrics), (site_count, lost), "{incident:?}");
        }
        assert!(
            incidents
                .iter()
                .all(|incident| incident.is_over && !incident.is_unverified),
            "{incidents:#?}"
        );

        // Without a query, the new consumer has the sites' part: their cuts, and how they lagged during the other faults.
        let history = IncidentHistory::for_nodes(&[seen.statuses[CONSUMER_2].clone()]);
        let own_incidents = history.incidents_since(WallTime::MIN);
        let losses: Vec<_> = own_incidents.iter().map(|incident| incident.lost_metrics).collect();
        assert_eq!(losses, [0, lost_lines, 0, 0], "{own_incidents:#?}");
        assert_period(&own_incidents[1], dmz_cut);
        assert_period(&own_incidents[2], cut);
    });
}
