//! Fixed scenarios with exact expectations.

use std::time::Duration;

use status::sites::SiteWatermarkStatus;

use super::broker::BrokerBehaviour;
use super::deployment::{
    CONSUMERS, DeploymentSettings, LARGE_SPOOL_BYTES, NODES, SITES, SMALL_SPOOL_BYTES, SimulatedDeployment,
};
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{MINUTE, SECOND, run_in_virtual_time};

pub(super) fn settings_with_acks() -> DeploymentSettings {
    DeploymentSettings {
        has_acks: true,
        is_negotiated: false,
        can_query_competitors: false,
        is_redundant: false,
        aggregates: String::new(),
        link_keys: "encoding: columnar",
        consumer_keys: "",
        site_rate: 10,
        graphite_rate: 10_000,
        spool_bytes: LARGE_SPOOL_BYTES,
        broker: BrokerBehaviour::default(),
    }
}

fn settings_without_acks() -> DeploymentSettings {
    DeploymentSettings {
        has_acks: false,
        can_query_competitors: true,
        ..settings_with_acks()
    }
}

/// Runs `script` on a deployment that has been healthy for half a minute.
pub(super) fn simulate(settings: DeploymentSettings, script: impl AsyncFnOnce(&mut SimulatedDeployment)) {
    run_in_virtual_time(0, async {
        let mut mesh = SimulatedDeployment::start(settings).await;
        mesh.run_for_seconds(30).await;
        script(&mut mesh).await;
    });
}

pub(super) async fn stop_consumers(mesh: &mut SimulatedDeployment) {
    for consumer in CONSUMERS {
        mesh.stop_node(consumer).await;
    }
}

/// The first site returns from an outage with a backlog of `lines`.
async fn reconnect_with_backlog(mesh: &mut SimulatedDeployment, lines: usize) {
    mesh.broker().disconnect_node(SITES[0]);
    mesh.accept_lines(0, lines).await;
    mesh.run_for_seconds(20).await;
    mesh.broker().restore_connectivity();
    mesh.reload_node(SITES[0]).await;
}

#[test]
fn a_purged_queue_is_refilled_once_even_if_the_site_is_idle_and_has_crashed() {
    simulate(DeploymentSettings { site_rate: 0, ..settings_with_acks() }, async |mesh| {
        stop_consumers(mesh).await;
        mesh.accept_lines(0, 19_100).await;
        mesh.run_for_seconds(5).await;
        mesh.kill_node(SITES[0]).await;

        let purged_lines = i64::try_from(mesh.broker().queued_lines()).unwrap();
        assert!(purged_lines > 5000);
        mesh.broker().purge();

        mesh.start_nodes().await;
        mesh.run_for_seconds(35).await;
        assert_eq!((mesh.unread_lines(), mesh.resent_lines().await, mesh.duplicates()), (0, purged_lines, 0));
        mesh.drain_and_verify(60).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_large_backlog_keeps_graphite_busy_and_delays_no_fresh_metric() {
    for (graphite_rate, backlog) in [(10_000, 1_500_000), (1000, 150_000), (50_000, 1_500_000)] {
        simulate(
            DeploymentSettings { site_rate: 100, graphite_rate, ..settings_with_acks() },
            async |mesh| {
                reconnect_with_backlog(mesh, backlog).await;

                let started_at = mesh.now();
                let mut max_lag = Duration::ZERO;
                while mesh.unread_lines() > 1000 {
                    mesh.run_for_seconds(1).await;
                    max_lag = max_lag.max(mesh.delivery_lag(started_at));
                }

                let elapsed = mesh.now().since(started_at);
                // The fresh metrics of the two sites use 200 lines per second.
                let ideal_time = SECOND * u32::try_from(backlog).unwrap() / (graphite_rate - 200);
                eprintln!("{graphite_rate}/s: {elapsed:?} instead of {ideal_time:?}, and {max_lag:?} late");
                assert!(elapsed <= ideal_time * 5 / 4);
                assert!(max_lag < SECOND * 5);

                mesh.drain_and_verify(60).await;
                assert_eq!((mesh.resent_lines().await, mesh.duplicates()), (0, 0));
            },
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_stopping_consumer_finishes_the_message_that_it_has_started() {
    simulate(settings_without_acks(), async |mesh| {
        reconnect_with_backlog(mesh, 400_000).await;

        for consumer in CONSUMERS.repeat(2) {
            mesh.run_for_seconds(3).await;
            assert!(mesh.unread_lines() > 10_000, "the backlog is still draining");
            mesh.stop_node(consumer).await;
            mesh.start_nodes().await;
        }

        mesh.drain_and_verify(300).await;
        assert_eq!(mesh.duplicates(), 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn half_an_hour_without_consumers_or_graphite_causes_no_resend() {
    for kind in [None, Some(InjectedFaultKind::Kill), Some(InjectedFaultKind::Freeze)] {
        simulate(DeploymentSettings { graphite_rate: 200, ..settings_with_acks() }, async |mesh| {
            match kind {
                Some(kind) => mesh.graphite.inject_fault(kind, MINUTE * 30),
                None => stop_consumers(mesh).await,
            }
            mesh.run_for_seconds(1800).await;

            mesh.start_nodes().await;
            mesh.drain_and_verify(400).await;
            assert_eq!(mesh.resent_lines().await, 0, "{kind:?}");
        });
    }
}

#[test]
fn lost_replies_are_repeated_even_by_restarted_consumers() {
    simulate(
        DeploymentSettings { consumer_keys: "replay_window: off", ..settings_with_acks() },
        async |mesh| {
            mesh.broker().behaviour.lost_replies_percent = 100;
            mesh.run_for_seconds(60).await;
            stop_consumers(mesh).await;
            mesh.stop_node(SITES[0]).await;

            mesh.broker().behaviour.lost_replies_percent = 0;
            mesh.start_nodes().await;
            mesh.drain_and_verify(60).await;
            assert_eq!((mesh.resent_lines().await, mesh.duplicates()), (0, 0));
        },
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_missing_permission_is_reported_and_blocks_no_backlog() {
    for nodes in [SITES, CONSUMERS] {
        let broker = BrokerBehaviour {
            forbidden_nodes: nodes.map(String::from).into(),
            ..BrokerBehaviour::default()
        };
        simulate(DeploymentSettings { broker, ..settings_with_acks() }, async |mesh| {
            reconnect_with_backlog(mesh, 20_000).await;
            mesh.run_for_seconds(45).await;
            assert_eq!(
                (mesh.unread_lines(), mesh.node(nodes[0]).delivery.acks.view().refusals.len()),
                (0, 1)
            );

            mesh.broker().behaviour.forbidden_nodes.clear();
            mesh.drain_and_verify(90).await;
            assert_eq!(mesh.node(nodes[0]).delivery.acks.view().refusals, []);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_foreign_subscriber_causes_resends_until_everything_has_arrived() {
    simulate(DeploymentSettings { site_rate: 0, ..settings_with_acks() }, async |mesh| {
        mesh.broker().behaviour.stolen_percent = 80;
        mesh.accept_lines(0, 30_000).await;
        mesh.wait_for_watermarks(3 * 3600).await;

        let links = mesh.link_reports().await;
        assert!(mesh.resent_lines().await <= 8 * 30_000);
        assert!(links.iter().any(|link| link.resent.lost_again_ms.is_some()));
        mesh.drain_and_verify(3600).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_change_of_acks_node_by_node_resends_only_what_is_unacknowledged() {
    simulate(settings_without_acks(), async |mesh| {
        for (has_acks, order) in
            [(true, [0, 2, 1, 3]), (false, [2, 0, 3, 1]), (true, [2, 3, 0, 1]), (false, [3, 2, 1, 0])]
        {
            mesh.settings.has_acks = has_acks;
            for node in order {
                mesh.reload_node(NODES[node]).await;
                mesh.wait_for_watermarks(60).await;
            }
        }

        // Each site leaves the private queue three times, and resends the metrics of its last seconds there.
        let max_resent_lines = SITES.len() * 3 * 15 * mesh.settings.site_rate;
        mesh.drain_and_verify(60).await;
        let resent_lines = usize::try_from(mesh.resent_lines().await).unwrap();
        assert!(resent_lines <= max_resent_lines, "{resent_lines}");
        assert!(mesh.duplicates() <= resent_lines);
    });
}

#[test]
fn a_retired_consumer_does_not_stop_the_watermark() {
    for settings in [settings_with_acks(), settings_without_acks()] {
        simulate(settings, async |mesh| {
            mesh.run_for_seconds(7).await;
            mesh.stop_node(CONSUMERS[1]).await;
            mesh.wait_for_watermarks(45).await;
            mesh.drain_and_verify(45).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn without_acks_a_purge_is_reported_with_its_sites_and_size() {
    for turns_acks_on in [false, true] {
        simulate(settings_without_acks(), async |mesh| {
            stop_consumers(mesh).await;
            mesh.accept_lines(0, 19_100).await;
            mesh.run_for_seconds(30).await;
            mesh.broker().purge();

            mesh.settings.has_acks = turns_acks_on;
            mesh.reload_node(SITES[0]).await;
            mesh.start_nodes().await;
            mesh.wait_for_watermarks(120).await;

            let losses = mesh.losses().await;
            let lost_lines = SITES.map(|site| {
                losses
                    .iter()
                    .filter(|loss| loss.site.as_deref() == Some(site))
                    .map(|loss| loss.lines)
                    .sum::<i64>()
            });
            assert!(
                (12_000..25_000).contains(&lost_lines[0]) && (250..350).contains(&lost_lines[1]),
                "{losses:?}"
            );
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn fresh_metrics_go_first_after_a_database_outage() {
    for kind in [InjectedFaultKind::Kill, InjectedFaultKind::Freeze] {
        simulate(
            DeploymentSettings { site_rate: 200, graphite_rate: 700, ..settings_with_acks() },
            async |mesh| {
                mesh.graphite.inject_fault(kind, MINUTE * 4);
                mesh.run_for_seconds(240).await;
                let lines_before = mesh.graphite.with_ledger(|ledger| ledger.distinct_lines);
                while mesh.graphite.with_ledger(|ledger| ledger.distinct_lines) == lines_before {
                    mesh.run_for_seconds(1).await;
                }

                // The fresh metrics from the first seconds of the outage are still at the broker.
                mesh.run_for_seconds(45).await;
                let recovered_at = mesh.now();
                for _ in 0..3 {
                    let unread_before = mesh.unread_lines();
                    for _ in 0..60 {
                        mesh.run_for_seconds(1).await;
                        assert!(
                            mesh.delivery_lag(recovered_at) < SECOND * 5,
                            "{kind:?}: {:?}",
                            mesh.delivery_lag(recovered_at)
                        );
                    }
                    assert!(mesh.unread_lines() + 10_000 < unread_before, "{kind:?}");

                    // The replay comes after the backlog and holds the watermark back, which is not a stall.
                    for site in mesh.node(CONSUMERS[0]).status().await.watermarks {
                        assert_eq!(site.state, SiteWatermarkStatus::Behind, "{kind:?}");
                    }
                }
                mesh.drain_and_verify(300).await;
            },
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_queue_stays_short_through_a_long_database_outage_with_restarts() {
    simulate(settings_with_acks(), async |mesh| {
        mesh.graphite.inject_fault(InjectedFaultKind::Kill, MINUTE * 75);
        for node in NODES {
            mesh.run_for_seconds(60).await;
            mesh.stop_node(node).await;
            mesh.start_nodes().await;
        }

        mesh.run_for_seconds(70 * 60).await;
        let queued_lines = mesh.broker().queued_lines();
        assert!(queued_lines < 5000, "{queued_lines} lines are at the broker");
        mesh.drain_and_verify(300).await;
    });
}

#[test]
fn a_drain_evicts_nothing_from_a_full_spool() {
    simulate(
        DeploymentSettings {
            site_rate: 0,
            spool_bytes: SMALL_SPOOL_BYTES,
            ..settings_with_acks()
        },
        async |mesh| {
            stop_consumers(mesh).await;
            mesh.broker().disconnect_node(SITES[0]);
            mesh.accept_lines(0, 100_000).await;
            assert!(mesh.has_overflowed());

            mesh.set_draining(SITES[0], true);
            mesh.broker().restore_connectivity();
            mesh.run_for_seconds(240).await;
            mesh.broker().purge();
            mesh.start_nodes().await;
            mesh.drain_and_verify(120).await;
        },
    );
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn overflow_blocks_no_producer_and_ends_as_delivered_or_lost() {
    for is_purged in [false, true] {
        simulate(
            DeploymentSettings {
                site_rate: 0,
                spool_bytes: SMALL_SPOOL_BYTES,
                ..settings_with_acks()
            },
            async |mesh| {
                stop_consumers(mesh).await;
                for _ in 0..40 {
                    mesh.accept_lines(0, 1000).await;
                    mesh.run_for_seconds(1).await;
                }
                mesh.kill_node(SITES[0]).await;
                assert_eq!(mesh.unread_lines(), 40_000);

                if is_purged {
                    mesh.broker().purge();
                }
                mesh.start_nodes().await;
                let evicted_lines: i64 =
                    mesh.link_reports().await.iter().map(|link| link.evicted_lines).sum();
                assert!(evicted_lines > 0);

                mesh.wait_for_watermarks(120).await;
                let lost_lines: i64 = mesh.losses().await.iter().map(|loss| loss.lines).sum();
                assert_eq!(lost_lines, if is_purged { evicted_lines } else { 0 });
                assert_eq!(
                    (mesh.unread_lines() as u64, mesh.unverified_ranges()),
                    (lost_lines.unsigned_abs(), vec![])
                );
            },
        );
    }
}

#[test]
fn a_reply_without_a_run_of_the_agent_does_not_count() {
    simulate(settings_with_acks(), async |mesh| {
        let shared_records = mesh.node(CONSUMERS[0]).delivery.watermarks.snapshot_for_competitors();
        assert_eq!(
            serde_json::json!(shared_records)["in_progress"],
            serde_json::json!({}),
            "the runs are secret"
        );

        stop_consumers(mesh).await;
        let guess = "07".repeat(16);
        for _ in 0..60 {
            let reply =
                format!(r#"{{"reader": "c1", "runs": ["{guess}"], "done": {{"{guess}": [[0, 9999]]}}}}"#);
            mesh.broker().forge_reply(SITES[0], &reply);
            mesh.run_for_seconds(1).await;
        }

        assert_eq!(mesh.node(SITES[0]).delivery.acks.view().silent_readers["eu"], CONSUMERS);
    });
}

#[test]
fn a_missing_reply_queue_delays_no_other_agent() {
    let broker = BrokerBehaviour {
        without_reply_queue: Some(SITES[1]),
        ..BrokerBehaviour::default()
    };
    simulate(DeploymentSettings { broker, ..settings_with_acks() }, async |mesh| {
        mesh.stop_node(SITES[1]).await;
        for _ in 0..90 {
            mesh.run_for_seconds(1).await;
            let link = &mesh.link_reports().await[0];
            assert!(link.backlog.lines + link.unacknowledged.lines <= 10 * 10, "{link:?}");
        }
    });
}
