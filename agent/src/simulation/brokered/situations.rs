//! Fixed scenarios with exact expectations.

use std::time::Duration;

use tokio::time::Instant;

use super::broker::Behaviour;
use super::deployment::{CONSUMERS, Deployment, NODES, SITES, Settings};
use crate::simulation::scenario::{Fault, FaultKind};
use crate::simulation::{MINUTE, SECOND, in_virtual_time};

fn with_acks() -> Settings {
    Settings {
        has_acks: true,
        consumers_meet: false,
        keys: "",
        site_rate: 10,
        graphite_rate: 10_000,
        broker: Behaviour::default(),
    }
}

fn without_acks() -> Settings {
    Settings { has_acks: false, consumers_meet: true, ..with_acks() }
}

/// Runs `play` on a deployment that has been healthy for half a minute.
fn simulate(settings: Settings, play: impl AsyncFnOnce(&mut Deployment)) {
    in_virtual_time(0, async {
        let mut mesh = Deployment::start(settings);
        mesh.run(30).await;
        play(&mut mesh).await;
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
        mesh.broker().purge();
        mesh.start_nodes();
        mesh.run(35).await;
        assert_eq!((mesh.unread(), mesh.resent().await, mesh.duplicates()), (0, 19_100, 0));
        mesh.finish(60).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_large_backlog_keeps_graphite_busy_and_delays_no_fresh_metric() {
    for (graphite_rate, backlog) in [(10_000, 1_500_000), (1000, 150_000), (50_000, 1_500_000)] {
        simulate(Settings { site_rate: 100, graphite_rate, ..with_acks() }, async |mesh| {
            return_with(mesh, backlog).await;
            let (began, mut lag) = (mesh.now(), Duration::ZERO);
            while mesh.unread() > 1000 {
                mesh.run(1).await;
                lag = lag.max(mesh.lag(began));
            }
            let (took, ideal) =
                (mesh.now().since(began), SECOND * u32::try_from(backlog).unwrap() / (graphite_rate - 200));
            eprintln!("{graphite_rate}/s: {took:?} instead of {ideal:?}, and {lag:?} late");
            assert!(took <= ideal * 5 / 4 && (lag < SECOND * 4 || graphite_rate < 10_000));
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
                Some(kind) => mesh
                    .graphite
                    .plan(Instant::now(), Fault { kind, port: None, at: Duration::ZERO, lasts: MINUTE * 30 }),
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
            assert_eq!((mesh.unread(), mesh.node(nodes[0]).neighbours.acks().shown().refusals.len()), (0, 1));
            mesh.broker().behaviour.forbidden.clear();
            mesh.finish(90).await;
            assert_eq!(mesh.node(nodes[0]).neighbours.acks().shown().refusals, []);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_foreign_subscriber_causes_a_bounded_number_of_resends() {
    simulate(Settings { site_rate: 0, ..with_acks() }, async |mesh| {
        mesh.broker().behaviour.stolen_percent = 80;
        mesh.accept(0, 30_000).await;
        mesh.catch_up(3 * 3600).await;
        let links = mesh.links().await;
        assert!(
            mesh.resent().await <= 8 * 30_000 && links.iter().any(|it| it.resent.lost_again_ms.is_some())
        );
        let own = mesh.node(SITES[0]).neighbours.watermark_tracker().unverified();
        assert!(
            mesh.unread() > 0 && own.iter().filter_map(|it| it.metrics).sum::<u64>() == mesh.unread() as u64
        );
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
            let lost = SITES.map(|site| {
                losses.iter().filter(|it| it.site.as_deref() == Some(site)).map(|it| it.lines).sum::<i64>()
            });
            assert!((12_000..25_000).contains(&lost[0]) && (250..350).contains(&lost[1]), "{losses:?}");
        });
    }
}
