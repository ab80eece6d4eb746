//! Scenarios in which Graphite loses its cache (I32).

use std::time::Duration;

use fastrand::Rng;
use forwarder::TimeRange;
use spool::RawBatch;

use super::deployment::{
    CONSUMERS, DeploymentSettings, NODES, SITES, SMALL_SPOOL_BYTES, SimulatedDeployment,
};
use super::situations::{settings_with_acks, simulate};
use crate::simulation::graphite::{GraphiteReadLedger, daily_total};
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

/// Kills Graphite, which is back after `downtime`.
async fn kill_graphite(mesh: &mut SimulatedDeployment, downtime: Duration) {
    mesh.graphite.inject_fault(InjectedFaultKind::Kill, downtime);
    mesh.run_for_seconds(1).await;
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_requests_of_two_consumers_merge_into_one_replay_that_delays_no_fresh_metric() {
    simulate(DeploymentSettings { graphite_rate: 2000, ..settings_with_acks() }, async |mesh| {
        mesh.accept_lines(0, 40_000).await;
        mesh.run_for_seconds(30).await;
        kill_graphite(mesh, SECOND).await;
        assert!(mesh.lost_in_graphite() > 40_000);
        mesh.run_for_seconds(4).await;

        let restarted_at = mesh.now();
        for _ in 0..60 {
            mesh.run_for_seconds(1).await;
            assert!(mesh.delivery_lag(restarted_at) < SECOND * 5);
        }

        assert!(mesh.wait_for_replays(60).await);
        assert_eq!((mesh.lost_in_graphite(), mesh.restarts().len()), (0, 2));
        assert!(mesh.duplicates() < 42_000, "{}", mesh.duplicates());
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_request_survives_lost_replies_crashes_and_a_site_that_is_cut_off() {
    simulate(settings_with_acks(), async |mesh| {
        mesh.broker().disconnect_node(SITES[0]);
        mesh.broker().behaviour.lost_replies_percent = 50;
        for consumer in CONSUMERS {
            mesh.kill_node(consumer).await;
        }
        kill_graphite(mesh, SECOND / 2).await;
        mesh.start_nodes().await;
        mesh.run_for_seconds(700).await;
        assert!(mesh.lost_in_graphite() > 0);

        for node in NODES {
            mesh.stop_node(node).await;
        }
        mesh.broker().purge();
        mesh.broker().restore_connectivity();
        mesh.start_nodes().await;
        assert!(mesh.wait_for_replays(180).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_crash_loop_loses_nothing_and_sends_each_line_at_most_once_per_crash() {
    simulate(settings_with_acks(), async |mesh| {
        let mut max_duplicates = 0;
        for _ in 0..15 {
            kill_graphite(mesh, SECOND).await;
            mesh.run_for_seconds(19).await;
            max_duplicates += mesh.accepted_lines();
        }

        assert!(mesh.wait_for_replays(120).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
        assert!(mesh.duplicates() < max_duplicates, "{}", mesh.duplicates());
    });
}

#[test]
fn a_restart_is_unverified_only_if_nobody_holds_the_metrics() {
    for (consumer_keys, is_replayed) in [("", true), ("hold: off", false)] {
        simulate(
            DeploymentSettings {
                link_keys: "hold: off",
                consumer_keys,
                ..settings_with_acks()
            },
            async |mesh| {
                kill_graphite(mesh, SECOND).await;
                assert_eq!(mesh.wait_for_replays(90).await, is_replayed);
                assert_eq!(mesh.lost_in_graphite() == 0, is_replayed);
            },
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_healthy_hour_with_reloads_and_site_restarts_has_no_duplicates() {
    simulate(settings_with_acks(), async |mesh| {
        for node in NODES {
            mesh.reload_node(node).await;
            mesh.run_for_seconds(450).await;
            if SITES.contains(&node) {
                mesh.stop_node(node).await;
                mesh.start_nodes().await;
            }
            mesh.run_for_seconds(450).await;
        }

        mesh.drain_and_verify(60).await;
        assert_eq!((mesh.duplicates(), mesh.restarts()), (0, vec![]));
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_replay_does_not_flood_a_receiver_that_applies_no_backpressure() {
    simulate(DeploymentSettings { graphite_rate: 1_000_000, ..settings_with_acks() }, async |mesh| {
        mesh.accept_lines(0, 40_000).await;
        mesh.run_for_seconds(20).await;
        kill_graphite(mesh, SECOND).await;

        for _ in 0..60 {
            let lost_before = mesh.lost_in_graphite();
            mesh.run_for_seconds(1).await;
            assert!(lost_before - mesh.lost_in_graphite() < 10_000, "carbon-relay queues only this many");
        }
        assert!(mesh.wait_for_replays(90).await);
        assert_eq!(mesh.lost_in_graphite(), 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn idle_timeouts_cause_no_replay_and_hide_no_crash() {
    for timeout_seconds in [7, 10, 15, 30, 60] {
        simulate(DeploymentSettings { site_rate: 0, ..settings_with_acks() }, async |mesh| {
            mesh.graphite.set_idle_timeout(SECOND * timeout_seconds);
            mesh.accept_lines(0, 100).await;
            mesh.run_for_seconds(150).await;
            assert_eq!((mesh.duplicates(), mesh.restarts()), (0, vec![]), "{timeout_seconds} s");

            kill_graphite(mesh, Duration::ZERO).await;
            assert_eq!(mesh.restarts().len(), 1, "{timeout_seconds} s");
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_delivery_is_safe_after_a_window_of_unbroken_contact() {
    simulate(settings_with_acks(), async |mesh| {
        mesh.settings.site_rate = 0;
        mesh.run_for_seconds(640).await;
        kill_graphite(mesh, SECOND).await;
        assert_eq!(mesh.restarts(), []);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn an_outage_that_outlasts_the_hold_loses_nothing() {
    for are_consumers_down in [false, true] {
        simulate(
            DeploymentSettings {
                link_keys: "hold: { for: 3m }",
                site_rate: 1,
                ..settings_with_acks()
            },
            async |mesh| {
                if are_consumers_down {
                    for consumer in CONSUMERS {
                        mesh.kill_node(consumer).await;
                    }
                }
                kill_graphite(mesh, SECOND * 600).await;
                mesh.run_for_seconds(600).await;

                mesh.start_nodes().await;
                assert!(mesh.wait_for_replays(180).await);
                assert_eq!(mesh.lost_in_graphite(), 0);
            },
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_growing_backlog_overflows_to_the_broker_before_it_evicts_a_replay() {
    simulate(
        DeploymentSettings {
            spool_bytes: SMALL_SPOOL_BYTES,
            site_rate: 200,
            ..settings_with_acks()
        },
        async |mesh| {
            kill_graphite(mesh, SECOND * 240).await;
            mesh.run_for_seconds(240).await;
            assert_eq!(mesh.accepted_lines(), 2 * 200 * 271, "no producer is blocked");

            mesh.wait_for_replays(300).await;
            assert_eq!(mesh.lost_in_graphite(), 0);
            mesh.drain_and_verify(120).await;
        },
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_replay_gives_way_before_the_spool_evicts_the_later_values_of_its_points() {
    simulate(
        DeploymentSettings {
            spool_bytes: SMALL_SPOOL_BYTES,
            site_rate: 200,
            ..settings_with_acks()
        },
        async |mesh| {
            let mut total = 0;
            run_with_total(mesh, &mut total, 20).await;
            kill_graphite(mesh, SECOND * 240).await;
            run_with_total(mesh, &mut total, 20).await;
            mesh.run_for_seconds(220).await;

            mesh.wait_for_replays(300).await;
            mesh.run_for_seconds(30).await;
            assert_eq!(mesh.graphite.with_ledger(GraphiteReadLedger::last_total), Some(daily_total(total)));
        },
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn with_little_spare_capacity_the_backlog_goes_first_and_the_replay_still_finishes() {
    simulate(
        DeploymentSettings { site_rate: 100, graphite_rate: 300, ..settings_with_acks() },
        async |mesh| {
            mesh.run_for_seconds(120).await;
            let killed_at = mesh.now();
            kill_graphite(mesh, SECOND * 40).await;

            // The site that catches up first starts its replay, which shares the capacity with the other site's backlog.
            mesh.run_for_seconds(240).await;
            for _ in 0..200 {
                mesh.run_for_seconds(1).await;
                assert!(mesh.delivery_lag(killed_at) < SECOND * 5, "{:?}", mesh.delivery_lag(killed_at));
            }
            assert!(mesh.wait_for_replays(300).await);
            assert_eq!(mesh.lost_in_graphite(), 0);
        },
    );
}

/// Breaks the contact with Graphite in a random way. Returns the seconds until Graphite is back.
async fn break_contact(mesh: &mut SimulatedDeployment, rng: &mut Rng) -> u32 {
    use InjectedFaultKind::{Freeze, Kill, PowerLoss, ProxyWithoutBackend, Terminate};

    match rng.u8(..8) {
        0 => {
            for consumer in CONSUMERS {
                mesh.stop_node(consumer).await;
            }
        }
        1 => {
            for consumer in CONSUMERS {
                mesh.kill_node(consumer).await;
            }
        }
        2 => {
            // Graphite stays healthy.
            mesh.kill_node(rng.choice(CONSUMERS).unwrap()).await;
            return 0;
        }
        3 => {
            let seconds = rng.u32(1..90);
            mesh.graphite.inject_fault(Freeze, SECOND * seconds);
            mesh.run_for_seconds(seconds - 1).await;
        }
        4 => mesh.kill_node(SITES[1]).await,
        _ => {}
    }

    tokio::time::sleep(Duration::from_millis(rng.u64(..1000))).await;
    let downtime_seconds = rng.choice([0, 1, 20, 90]).unwrap();
    let kind = rng.choice([Kill, Terminate, PowerLoss, ProxyWithoutBackend]).unwrap();
    mesh.graphite.inject_fault(kind, SECOND * downtime_seconds);
    downtime_seconds
}

/// Lets time pass, in which the first site raises a `total` once per second.
async fn run_with_total(mesh: &mut SimulatedDeployment, total: &mut usize, seconds: u32) {
    for _ in 0..seconds {
        *total += 1;
        let batch = RawBatch::from_content(daily_total(*total).into(), TimeRange::from_instant(mesh.now()));
        mesh.node(SITES[0]).spool.write(batch.seal(0)).await.unwrap();
        mesh.run_for_seconds(1).await;
    }
}

#[test]
fn the_final_values_are_exact_after_crashes_at_random_moments() {
    for seed in reduced_seed_range() {
        eprintln!("PACKETBOAT_SEED={seed}");
        run_in_virtual_time(seed, async {
            let rng = &mut Rng::with_seed(seed);
            let mut settings = DeploymentSettings {
                site_rate: rng.choice([0, 1, 30]).unwrap(),
                graphite_rate: rng.choice([500, 100_000]).unwrap(),
                ..settings_with_acks()
            };
            settings.broker.has_priorities = rng.bool();
            settings.broker.requeues_at_back = rng.bool();

            let mesh = &mut SimulatedDeployment::start(settings).await;
            let mut total = 0;
            run_with_total(mesh, &mut total, 20).await;
            for _ in 0..rng.u8(1..5) {
                let downtime_seconds = break_contact(mesh, rng).await;
                run_with_total(mesh, &mut total, downtime_seconds + 1).await;
                mesh.start_nodes().await;
                run_with_total(mesh, &mut total, rng.u32(..60)).await;
            }

            // A power loss takes this long to notice.
            mesh.run_for_seconds(15).await;
            assert!(mesh.wait_for_replays(1500).await, "{:?}", mesh.restarts());
            mesh.drain_and_verify(120).await;
            assert_eq!(mesh.lost_in_graphite(), 0);
            assert_eq!(mesh.graphite.with_ledger(GraphiteReadLedger::last_total), Some(daily_total(total)));
        });
    }
}
