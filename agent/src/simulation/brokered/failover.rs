//! One of several redundant servers hangs.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::deployment::{DeploymentSettings, NODES, SimulatedDeployment};
use super::situations::{settings_with_acks, simulate, stop_consumers};
use crate::simulation::mesh::SimulatedMesh;
use crate::simulation::network::SimulatedNetwork;
use crate::simulation::scenario::{
    InjectedFault, InjectedFaultKind, Scenario, ScenarioRoute, TrafficEpisode,
};
use crate::simulation::{MINUTE, SECOND, run_in_virtual_time};

const HANGS: [InjectedFaultKind; 2] = [InjectedFaultKind::Freeze, InjectedFaultKind::Block];

fn redundant_settings() -> DeploymentSettings {
    DeploymentSettings { is_redundant: true, ..settings_with_acks() }
}

fn break_first_graphite(network: &SimulatedNetwork, kind: InjectedFaultKind, duration: Duration) {
    network.schedule_fault(
        Instant::now(),
        InjectedFault { kind, port: Some(0), start: Duration::ZERO, duration },
    );
}

/// Runs for `seconds`, and returns the longest time for which a line of that period was waiting.
async fn max_delivery_lag(mesh: &mut SimulatedDeployment, seconds: u32) -> Duration {
    let started_at = mesh.now();
    let mut max_lag = Duration::ZERO;
    for _ in 0..seconds {
        mesh.run_for_seconds(1).await;
        max_lag = max_lag.max(mesh.delivery_lag(started_at));
    }
    max_lag
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_hung_graphite_in_a_list_is_down_and_gets_no_lines_until_it_responds() {
    for kind in HANGS {
        run_in_virtual_time(0, async {
            let scenario = Scenario {
                route: ScenarioRoute::Consumer,
                endpoints: 2,
                ..Scenario::default()
            };
            let network = SimulatedNetwork::start(&scenario);
            let mesh = SimulatedMesh::start(&scenario, &network).await;
            let failed_endpoints = || mesh.link_watches()[0].status().failed_endpoints;
            break_first_graphite(&network, kind, MINUTE * 8);

            for second in 0..500 {
                mesh.accept_lines(second..second + 1, &TrafficEpisode::default())
                    .await;
                sleep(SECOND).await;
                mesh.tick().await;

                if (90..470).contains(&second) {
                    assert!(
                        network.with_ledger(|ledger| ledger.first_unread) >= second,
                        "{kind:?} at {second} s"
                    );
                    assert!(failed_endpoints()[0].1.as_secs() + 45 > second as u64, "{kind:?} at {second} s");
                }
            }
            assert_eq!(failed_endpoints(), [], "{kind:?}");
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_other_consumer_takes_over_from_a_hung_graphite_every_time() {
    for kind in HANGS {
        simulate(redundant_settings(), async |mesh| {
            for outage in 1..=4 {
                break_first_graphite(&mesh.graphite, kind, MINUTE * 2);
                let lag = max_delivery_lag(mesh, 180).await;
                assert!(lag < SECOND * 90, "{kind:?}, outage {outage}: {lag:?}");
            }
            mesh.drain_and_verify(120).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_long_hang_returns_the_messages_only_once() {
    simulate(redundant_settings(), async |mesh| {
        break_first_graphite(&mesh.graphite, InjectedFaultKind::Freeze, MINUTE * 25);
        mesh.run_for_seconds(90).await;

        assert!(max_delivery_lag(mesh, 21 * 60).await < SECOND * 5);
        assert_eq!(mesh.broker().max_redeliveries, 1);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_graphite_with_long_pauses_drains_a_backlog_with_few_redeliveries() {
    simulate(DeploymentSettings { graphite_rate: 1000, ..settings_with_acks() }, async |mesh| {
        mesh.accept_lines(0, 30_000).await;
        for _ in 0..15 {
            mesh.graphite.inject_fault(InjectedFaultKind::Freeze, SECOND * 70);
            mesh.run_for_seconds(80).await;
        }

        assert!(mesh.unread_lines() < 5000, "{}", mesh.unread_lines());
        let redeliveries = mesh.broker().max_redeliveries;
        assert!(redeliveries <= 2, "{redeliveries}");
        mesh.drain_and_verify(120).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn probing_a_hung_broker_node_delays_no_metrics_and_ends_in_a_failback() {
    for ignored_command in ["CONNECT", "SEND"] {
        simulate(redundant_settings(), async |mesh| {
            mesh.broker().ignored_at_first_node = Some(ignored_command);
            for node in NODES {
                mesh.broker().disconnect_node(node);
            }
            mesh.broker().restore_connectivity();
            mesh.run_for_seconds(120).await;

            let lag = max_delivery_lag(mesh, 300).await;
            assert!(lag < SECOND * 5, "{ignored_command}: {lag:?}");
            assert!(mesh.broker().has_sessions_at_second_node());

            mesh.broker().ignored_at_first_node = None;
            mesh.run_for_seconds(300).await;
            assert!(!mesh.broker().has_sessions_at_second_node(), "{ignored_command}");
            mesh.drain_and_verify(120).await;
        });
    }
}

#[test]
fn a_link_that_waits_for_its_readers_leaves_a_broker_node_that_accepts_nothing() {
    simulate(redundant_settings(), async |mesh| {
        stop_consumers(mesh).await;
        mesh.run_for_seconds(30).await;
        mesh.broker().purge();
        mesh.broker().ignored_at_first_node = Some("SEND");

        mesh.start_nodes().await;
        mesh.drain_and_verify(300).await;
    });
}
