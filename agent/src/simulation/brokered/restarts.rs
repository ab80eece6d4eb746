//! Fixed scenarios in which Graphite loses its cache (I32).

use std::time::Duration;

use super::deployment::{CONSUMERS, Deployment, NODES, SITES, Settings};
use super::situations::{simulate, with_acks};
use crate::simulation::SECOND;
use crate::simulation::scenario::FaultKind;

/// Kills Graphite, which is back after `downtime`.
async fn kill_graphite(mesh: &mut Deployment, downtime: Duration) {
    mesh.graphite.inject_fault(FaultKind::Kill, downtime);
    mesh.run(1).await;
}

#[test]
fn the_requests_of_two_consumers_merge_into_one_replay_that_delays_no_fresh_metric() {
    simulate(Settings { graphite_rate: 4000, ..with_acks() }, async |mesh| {
        mesh.accept(0, 40_000).await;
        mesh.run(30).await;
        kill_graphite(mesh, SECOND / 10).await;
        assert!(mesh.lost_in_graphite() > 40_000);
        mesh.run(4).await;

        let restarted_at = mesh.now();
        for _ in 0..60 {
            mesh.run(1).await;
            assert!(mesh.lag(restarted_at) < SECOND * 5);
        }

        assert!(mesh.finish_replays(30).await);
        assert_eq!((mesh.lost_in_graphite(), mesh.restarts().len()), (0, 2));
        assert!(mesh.duplicates() < 42_000, "{}", mesh.duplicates());
    });
}

#[test]
fn a_request_survives_lost_replies_crashes_and_a_site_that_is_cut_off() {
    simulate(with_acks(), async |mesh| {
        mesh.broker().cut(SITES[0]);
        mesh.broker().behaviour.lost_replies_percent = 50;
        for consumer in CONSUMERS {
            mesh.kill(consumer).await;
        }
        kill_graphite(mesh, SECOND / 2).await;
        mesh.start_nodes();
        mesh.run(700).await;
        assert!(mesh.lost_in_graphite() > 0);

        for node in NODES {
            mesh.stop(node).await;
        }
        mesh.broker().purge();
        mesh.broker().restore();
        mesh.start_nodes();
        assert!(mesh.finish_replays(180).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}

#[test]
fn a_crash_loop_backs_off_and_loses_nothing() {
    simulate(with_acks(), async |mesh| {
        for _ in 0..15 {
            kill_graphite(mesh, SECOND).await;
            mesh.run(19).await;
        }

        assert!(mesh.finish_replays(120).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
        assert!(mesh.duplicates() < 2 * mesh.accepted(), "{}", mesh.duplicates());
    });
}

#[test]
fn without_hold_a_restart_is_unverified() {
    simulate(Settings { keys: "hold: off", ..with_acks() }, async |mesh| {
        kill_graphite(mesh, SECOND).await;
        assert!(!mesh.finish_replays(90).await);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_healthy_hour_with_reloads_and_clean_restarts_has_no_duplicates() {
    simulate(with_acks(), async |mesh| {
        for node in NODES {
            mesh.reload(node).await;
            mesh.run(450).await;
            mesh.stop(node).await;
            mesh.start_nodes();
            mesh.run(450).await;
        }

        mesh.finish(60).await;
        assert_eq!((mesh.duplicates(), mesh.restarts()), (0, vec![]));
    });
}

#[test]
fn a_replay_does_not_flood_a_receiver_that_applies_no_backpressure() {
    simulate(Settings { graphite_rate: 1_000_000, ..with_acks() }, async |mesh| {
        mesh.accept(0, 40_000).await;
        mesh.run(20).await;
        kill_graphite(mesh, SECOND / 10).await;

        for _ in 0..60 {
            let lost_before = mesh.lost_in_graphite();
            mesh.run(1).await;
            assert!(lost_before - mesh.lost_in_graphite() < 10_000, "carbon-relay queues only this many");
        }
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}
