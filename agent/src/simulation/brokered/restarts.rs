//! Fixed scenarios in which Graphite loses its cache (I32).

use std::time::Duration;

use super::deployment::{CONSUMERS, DeploymentSettings, NODES, SITES, SimulatedDeployment};
use super::situations::{settings_with_acks, simulate};
use crate::simulation::SECOND;
use crate::simulation::scenario::InjectedFaultKind;

/// Kills Graphite, which is back after `downtime`.
async fn kill_graphite(mesh: &mut SimulatedDeployment, downtime: Duration) {
    mesh.graphite.inject_fault(InjectedFaultKind::Kill, downtime);
    mesh.run_for_seconds(1).await;
}

#[test]
fn the_requests_of_two_consumers_merge_into_one_replay_that_delays_no_fresh_metric() {
    simulate(DeploymentSettings { graphite_rate: 4000, ..settings_with_acks() }, async |mesh| {
        mesh.accept_lines(0, 40_000).await;
        mesh.run_for_seconds(30).await;
        kill_graphite(mesh, SECOND / 10).await;
        assert!(mesh.lost_in_graphite() > 40_000);
        mesh.run_for_seconds(4).await;

        let restarted_at = mesh.now();
        for _ in 0..60 {
            mesh.run_for_seconds(1).await;
            assert!(mesh.delivery_lag(restarted_at) < SECOND * 5);
        }

        assert!(mesh.wait_for_replays(30).await);
        assert_eq!((mesh.lost_in_graphite(), mesh.restarts().len()), (0, 2));
        assert!(mesh.duplicates() < 42_000, "{}", mesh.duplicates());
    });
}

#[test]
fn a_request_survives_lost_replies_crashes_and_a_site_that_is_cut_off() {
    simulate(settings_with_acks(), async |mesh| {
        mesh.broker().disconnect_node(SITES[0]);
        mesh.broker().behaviour.lost_replies_percent = 50;
        for consumer in CONSUMERS {
            mesh.kill_node(consumer).await;
        }
        kill_graphite(mesh, SECOND / 2).await;
        mesh.start_nodes();
        mesh.run_for_seconds(700).await;
        assert!(mesh.lost_in_graphite() > 0);

        for node in NODES {
            mesh.stop_node(node).await;
        }
        mesh.broker().purge();
        mesh.broker().restore_connectivity();
        mesh.start_nodes();
        assert!(mesh.wait_for_replays(180).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}

#[test]
fn a_crash_loop_backs_off_and_loses_nothing() {
    simulate(settings_with_acks(), async |mesh| {
        for _ in 0..15 {
            kill_graphite(mesh, SECOND).await;
            mesh.run_for_seconds(19).await;
        }

        assert!(mesh.wait_for_replays(120).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
        assert!(mesh.duplicates() < 2 * mesh.accepted_lines(), "{}", mesh.duplicates());
    });
}

#[test]
fn without_hold_a_restart_is_unverified() {
    simulate(DeploymentSettings { link_keys: "hold: off", ..settings_with_acks() }, async |mesh| {
        kill_graphite(mesh, SECOND).await;
        assert!(!mesh.wait_for_replays(90).await);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_healthy_hour_with_reloads_and_clean_restarts_has_no_duplicates() {
    simulate(settings_with_acks(), async |mesh| {
        for node in NODES {
            mesh.reload_node(node).await;
            mesh.run_for_seconds(450).await;
            mesh.stop_node(node).await;
            mesh.start_nodes();
            mesh.run_for_seconds(450).await;
        }

        mesh.drain_and_verify(60).await;
        assert_eq!((mesh.duplicates(), mesh.restarts()), (0, vec![]));
    });
}

#[test]
fn a_replay_does_not_flood_a_receiver_that_applies_no_backpressure() {
    simulate(DeploymentSettings { graphite_rate: 1_000_000, ..settings_with_acks() }, async |mesh| {
        mesh.accept_lines(0, 40_000).await;
        mesh.run_for_seconds(20).await;
        kill_graphite(mesh, SECOND / 10).await;

        for _ in 0..60 {
            let lost_before = mesh.lost_in_graphite();
            mesh.run_for_seconds(1).await;
            assert!(lost_before - mesh.lost_in_graphite() < 10_000, "carbon-relay queues only this many");
        }
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}
