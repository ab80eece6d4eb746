//! Fixed scenarios with exact expectations.

use std::time::Duration;

use super::broker::Behaviour;
use super::deployment::{CONSUMERS, Deployment, LARGE_SPOOL, NODES, SITES, SMALL_SPOOL, Settings};
use crate::simulation::scenario::FaultKind;
use crate::simulation::{MINUTE, SECOND, in_virtual_time};

pub(super) fn with_acks() -> Settings {
    Settings {
        has_acks: true,
        consumers_meet: false,
        keys: "",
        site_rate: 10,
        graphite_rate: 10_000,
        spool_bytes: LARGE_SPOOL,
        broker: Behaviour::default(),
    }
}

fn without_acks() -> Settings {
    Settings { has_acks: false, consumers_meet: true, ..with_acks() }
}

/// Runs `script` on a deployment that has been healthy for half a minute.
pub(super) fn simulate(settings: Settings, script: impl AsyncFnOnce(&mut Deployment)) {
    in_virtual_time(0, async {
        let mut mesh = Deployment::start(settings);
        mesh.run(30).await;
        script(&mut mesh).await;
    });
}

async fn stop_consumers(mesh: &mut Deployment) {
    for consumer in CONSUMERS {
        mesh.stop(consumer).await;
    }
}

/// The first site returns from an outage with a backlog of `lines`.
async fn return_with(mesh: &mut Deployment, lines: usize) {
    mesh.broker().cut(SITES[0]);
    mesh.accept(0, lines).await;
    mesh.run(20).await;
    mesh.broker().restore();
    mesh.reload(SITES[0]).await;
}

#[test]
fn a_purged_queue_is_refilled_once_even_if_the_site_is_idle_and_has_crashed() {
    simulate(Settings { site_rate: 0, ..with_acks() }, async |mesh| {
        stop_consumers(mesh).await;
        mesh.accept(0, 19_100).await;
        mesh.run(5).await;
        mesh.kill(SITES[0]).await;

        let purged_lines = i64::try_from(mesh.broker().queued_lines()).unwrap();
        assert!(purged_lines > 5000);
        mesh.broker().purge();

        mesh.start_nodes();
        mesh.run(35).await;
        assert_eq!((mesh.unread(), mesh.resent().await, mesh.duplicates()), (0, purged_lines, 0));
        mesh.finish(60).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_large_backlog_keeps_graphite_busy_and_delays_no_fresh_metric() {
    for (graphite_rate, backlog) in [(10_000, 1_500_000), (1000, 150_000), (50_000, 1_500_000)] {
        simulate(Settings { site_rate: 100, graphite_rate, ..with_acks() }, async |mesh| {
            return_with(mesh, backlog).await;

            let started_at = mesh.now();
            let mut max_lag = Duration::ZERO;
            while mesh.unread() > 1000 {
                mesh.run(1).await;
                max_lag = max_lag.max(mesh.lag(started_at));
            }

            let elapsed = mesh.now().since(started_at);
            // The fresh metrics of the two sites use 200 lines per second.
            let ideal_time = SECOND * u32::try_from(backlog).unwrap() / (graphite_rate - 200);
            eprintln!("{graphite_rate}/s: {elapsed:?} instead of {ideal_time:?}, and {max_lag:?} late");
            assert!(elapsed <= ideal_time * 5 / 4);
            assert!(max_lag < SECOND * 5);

            mesh.finish(60).await;
            assert_eq!((mesh.resent().await, mesh.duplicates()), (0, 0));
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn half_an_hour_without_consumers_or_graphite_causes_no_resend() {
    for kind in [None, Some(FaultKind::Kill), Some(FaultKind::Freeze)] {
        simulate(Settings { graphite_rate: 200, ..with_acks() }, async |mesh| {
            match kind {
                Some(kind) => mesh.graphite.inject_fault(kind, MINUTE * 30),
                None => stop_consumers(mesh).await,
            }
            mesh.run(1800).await;

            mesh.start_nodes();
            mesh.finish(400).await;
            assert_eq!(mesh.resent().await, 0, "{kind:?}");
        });
    }
}

#[test]
fn lost_replies_are_repeated_even_by_restarted_consumers() {
    simulate(with_acks(), async |mesh| {
        mesh.broker().behaviour.lost_replies_percent = 100;
        mesh.run(60).await;
        stop_consumers(mesh).await;
        mesh.stop(SITES[0]).await;

        mesh.broker().behaviour.lost_replies_percent = 0;
        mesh.start_nodes();
        mesh.finish(60).await;
        assert_eq!((mesh.resent().await, mesh.duplicates()), (0, 0));
    });
}

#[test]
fn a_missing_permission_is_reported_and_blocks_no_backlog() {
    for nodes in [SITES, CONSUMERS] {
        let broker = Behaviour { forbidden: nodes.map(String::from).into(), ..Behaviour::default() };
        simulate(Settings { broker, ..with_acks() }, async |mesh| {
            return_with(mesh, 20_000).await;
            mesh.run(45).await;
            assert_eq!((mesh.unread(), mesh.node(nodes[0]).delivery.acks.shown().refusals.len()), (0, 1));

            mesh.broker().behaviour.forbidden.clear();
            mesh.finish(90).await;
            assert_eq!(mesh.node(nodes[0]).delivery.acks.shown().refusals, []);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_foreign_subscriber_causes_resends_until_everything_has_arrived() {
    simulate(Settings { site_rate: 0, ..with_acks() }, async |mesh| {
        mesh.broker().behaviour.stolen_percent = 80;
        mesh.accept(0, 30_000).await;
        mesh.catch_up(3 * 3600).await;

        let links = mesh.links().await;
        assert!(mesh.resent().await <= 8 * 30_000);
        assert!(links.iter().any(|link| link.resent.lost_again_ms.is_some()));
        mesh.finish(3600).await;
    });
}

#[test]
fn the_mode_changes_node_by_node_without_duplicates() {
    simulate(without_acks(), async |mesh| {
        for (has_acks, order) in
            [(true, [0, 2, 1, 3]), (false, [0, 1, 2, 3]), (true, [2, 3, 0, 1]), (false, [3, 2, 1, 0])]
        {
            mesh.settings.has_acks = has_acks;
            for node in order {
                mesh.reload(NODES[node]).await;
                mesh.catch_up(60).await;
            }
        }

        mesh.finish(60).await;
        assert_eq!((mesh.resent().await, mesh.duplicates()), (0, 0));
    });
}

#[test]
fn a_retired_consumer_does_not_stop_the_watermark() {
    for settings in [with_acks(), without_acks()] {
        simulate(settings, async |mesh| {
            mesh.run(7).await;
            mesh.stop(CONSUMERS[1]).await;
            mesh.catch_up(45).await;
            mesh.finish(45).await;
        });
    }
}

#[test]
fn without_acks_a_purge_is_reported_with_its_sites_and_size() {
    for turns_acks_on in [false, true] {
        simulate(without_acks(), async |mesh| {
            stop_consumers(mesh).await;
            mesh.accept(0, 19_100).await;
            mesh.run(30).await;
            mesh.broker().purge();

            mesh.settings.has_acks = turns_acks_on;
            mesh.reload(SITES[0]).await;
            mesh.start_nodes();
            mesh.catch_up(120).await;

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
    for kind in [FaultKind::Kill, FaultKind::Freeze] {
        simulate(Settings { site_rate: 200, graphite_rate: 700, ..with_acks() }, async |mesh| {
            mesh.graphite.inject_fault(kind, MINUTE * 4);
            mesh.run(240).await;
            let lines_before = mesh.graphite.ledger(|ledger| ledger.distinct);
            while mesh.graphite.ledger(|ledger| ledger.distinct) == lines_before {
                mesh.run(1).await;
            }

            // The replay of the first half minute comes before the backlog.
            mesh.run(60).await;
            let recovered_at = mesh.now();
            let watermark =
                |mesh: &Deployment| mesh.node(CONSUMERS[0]).delivery.watermarks.shown(mesh.now())[0].until_ms;
            for _ in 0..3 {
                let previous_watermark = watermark(mesh);
                for _ in 0..60 {
                    mesh.run(1).await;
                    // One consumer needs six seconds for one full batch from each site.
                    assert!(mesh.lag(recovered_at) <= SECOND * 8, "{kind:?}: {:?}", mesh.lag(recovered_at));
                }
                assert!(watermark(mesh) > previous_watermark, "{kind:?}");
            }
            mesh.finish(300).await;
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_queue_stays_short_through_a_long_database_outage_with_restarts() {
    simulate(with_acks(), async |mesh| {
        mesh.graphite.inject_fault(FaultKind::Kill, MINUTE * 75);
        for node in NODES {
            mesh.run(60).await;
            mesh.stop(node).await;
            mesh.start_nodes();
        }

        mesh.run(70 * 60).await;
        let queued_lines = mesh.broker().queued_lines();
        assert!(queued_lines < 5000, "{queued_lines} lines are at the broker");
        mesh.finish(300).await;
    });
}

#[test]
fn a_drain_evicts_nothing_from_a_full_spool() {
    simulate(Settings { site_rate: 0, spool_bytes: SMALL_SPOOL, ..with_acks() }, async |mesh| {
        stop_consumers(mesh).await;
        mesh.broker().cut(SITES[0]);
        mesh.accept(0, 100_000).await;
        assert!(mesh.has_overflowed());

        mesh.set_draining(SITES[0], true);
        mesh.broker().restore();
        mesh.run(240).await;
        mesh.broker().purge();
        mesh.start_nodes();
        mesh.finish(120).await;
    });
}

#[test]
fn overflow_blocks_no_producer_and_ends_as_delivered_or_lost() {
    for is_purged in [false, true] {
        simulate(Settings { site_rate: 0, spool_bytes: SMALL_SPOOL, ..with_acks() }, async |mesh| {
            stop_consumers(mesh).await;
            for _ in 0..40 {
                mesh.accept(0, 1000).await;
                mesh.run(1).await;
            }
            mesh.kill(SITES[0]).await;
            assert_eq!(mesh.unread(), 40_000);

            if is_purged {
                mesh.broker().purge();
            }
            mesh.start_nodes();
            let evicted_lines: i64 = mesh.links().await.iter().map(|link| link.evicted_lines).sum();
            assert!(evicted_lines > 0);

            mesh.catch_up(120).await;
            let lost_lines: i64 = mesh.losses().await.iter().map(|loss| loss.lines).sum();
            assert_eq!(lost_lines, if is_purged { evicted_lines } else { 0 });
            assert_eq!((mesh.unread() as u64, mesh.unverified()), (lost_lines.unsigned_abs(), vec![]));
        });
    }
}

#[test]
fn a_reply_without_a_run_of_the_agent_does_not_count() {
    simulate(with_acks(), async |mesh| {
        let shared_records = mesh.node(CONSUMERS[0]).delivery.watermarks.for_competitors();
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
            mesh.run(1).await;
        }

        assert_eq!(mesh.node(SITES[0]).delivery.acks.shown().silent_readers["eu"], CONSUMERS);
    });
}

#[test]
fn a_missing_reply_queue_delays_no_other_agent() {
    let broker = Behaviour { without_reply_queue: Some(SITES[1]), ..Behaviour::default() };
    simulate(Settings { broker, ..with_acks() }, async |mesh| {
        mesh.stop(SITES[1]).await;
        for _ in 0..90 {
            mesh.run(1).await;
            let link = &mesh.links().await[0];
            assert!(link.backlog.lines + link.unacknowledged.lines <= 10 * 10, "{link:?}");
        }
    });
}
