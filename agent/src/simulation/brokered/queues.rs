//! Scenarios without any optional key, in which links move between the named and the private queue.

use delivery::RestartRecoveryState;
use fastrand::Rng;
use spool::LinkMode;

use super::broker::BrokerBehaviour;
use super::deployment::{CONSUMERS, DeploymentSettings, NODES, SITES, SimulatedDeployment};
use super::situations::{settings_with_acks, simulate, stop_consumers};
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

const SITE_RATE: usize = 10;

fn default_settings() -> DeploymentSettings {
    DeploymentSettings {
        is_negotiated: true,
        link_keys: "",
        site_rate: SITE_RATE,
        ..settings_with_acks()
    }
}

async fn kill_graphite(mesh: &mut SimulatedDeployment) {
    mesh.graphite.inject_fault(InjectedFaultKind::Kill, 5 * SECOND);
    mesh.run_for_seconds(1).await;
    assert!(mesh.lost_in_graphite() > 0);
    mesh.run_for_seconds(30).await;
}

async fn lines_held_by_consumers(mesh: &SimulatedDeployment) -> i64 {
    let links = mesh.link_reports().await;
    links
        .iter()
        .filter(|link| link.name == "held")
        .map(|link| link.held.lines)
        .sum()
}

#[test]
fn the_sites_replay_their_metrics_and_the_consumers_those_of_a_script() {
    simulate(default_settings(), async |mesh| {
        assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);
        assert_eq!(lines_held_by_consumers(mesh).await, 0);

        for _ in 0..10 {
            mesh.publish_lines(3);
            mesh.run_for_seconds(2).await;
        }
        assert_eq!(lines_held_by_consumers(mesh).await, 30);

        kill_graphite(mesh).await;
        assert!(mesh.wait_for_replays(120).await, "{:?}", mesh.restarts());
        assert_eq!(mesh.lost_in_graphite(), 0);
        mesh.drain_and_verify(60).await;
    });
}

#[test]
fn a_competing_consumer_replays_its_copies_only_if_graphite_has_restarted() {
    simulate(DeploymentSettings { site_rate: 0, ..default_settings() }, async |mesh| {
        for _ in 0..10 {
            mesh.publish_lines(3);
        }
        mesh.run_for_seconds(20).await;

        mesh.stop_node(CONSUMERS[0]).await;
        mesh.start_nodes().await;
        mesh.wait_for_replays(120).await;

        let states: Vec<_> = mesh.restarts().iter().map(|restart| restart.state).collect();
        assert_eq!((states, mesh.duplicates()), (vec![RestartRecoveryState::Unverified], 0));
    });
}

/// Runs `script` on a deployment whose sites have been sending for `seconds`, and whose consumers have never run.
fn simulate_without_consumers(
    settings: DeploymentSettings,
    seconds: u32,
    script: impl AsyncFnOnce(&mut SimulatedDeployment),
) {
    run_in_virtual_time(0, async {
        let mut mesh = SimulatedDeployment::new(settings);
        mesh.start_some_nodes(&SITES).await;
        mesh.run_for_seconds(seconds).await;
        assert_eq!(mesh.modes(), [LinkMode::Negotiating; 2]);
        script(&mut mesh).await;
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn the_metrics_wait_at_the_sites_while_all_consumers_are_away() {
    for restarts_sites in [false, true] {
        simulate(default_settings(), async |mesh| {
            stop_consumers(mesh).await;
            mesh.broker().behaviour.has_foreign_reader = true;
            if restarts_sites {
                for site in SITES {
                    mesh.kill_node(site).await;
                }
                mesh.start_some_nodes(&SITES).await;
            }

            mesh.run_for_seconds(600).await;
            assert_eq!(mesh.private_link_count(), 2);
            assert!(mesh.broker().queued_lines() <= 30 * SITE_RATE * SITES.len());
            mesh.broker().purge();

            mesh.start_nodes().await;
            mesh.drain_and_verify(180).await;
        });
    }
}

#[test]
fn consumers_that_start_late_verify_the_named_queue_without_reaching_each_other() {
    simulate_without_consumers(default_settings(), 120, async |mesh| {
        mesh.start_nodes().await;
        mesh.wait_for_watermarks(40).await;
        assert_eq!(mesh.private_link_count(), 2);

        mesh.run_for_seconds(120).await;
        mesh.drain_and_verify(60).await;
        assert_eq!(mesh.duplicates(), 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_long_named_queue_is_not_mistaken_for_a_loss_after_the_move() {
    let settings = DeploymentSettings {
        graphite_rate: 100,
        can_query_competitors: true,
        ..default_settings()
    };
    simulate_without_consumers(settings, 900, async |mesh| {
        mesh.start_nodes().await;
        mesh.run_for_seconds(600).await;
        assert_eq!(mesh.private_link_count(), 2);
        mesh.drain_and_verify(120).await;
    });
}

#[test]
fn a_purge_before_the_first_reply_is_reported_and_the_sites_keep_the_copies() {
    for can_query_competitors in [false, true] {
        let settings = DeploymentSettings { can_query_competitors, ..default_settings() };
        simulate_without_consumers(settings, 60, async |mesh| {
            mesh.broker().purge();
            mesh.start_nodes().await;
            mesh.wait_for_watermarks(120).await;

            assert!(mesh.unread_lines() >= 50 * SITE_RATE * SITES.len());
            for site in SITES {
                assert!(mesh.unverified_ranges().iter().any(|range| range.node == site));
            }
            let held_lines: i64 = mesh.link_reports().await.iter().map(|link| link.held.lines).sum();
            assert!(held_lines >= i64::try_from(mesh.unread_lines()).unwrap());
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn consumers_that_join_a_foreign_reader_cause_no_duplicate() {
    let broker = BrokerBehaviour { has_foreign_reader: true, ..BrokerBehaviour::default() };
    simulate_without_consumers(DeploymentSettings { broker, ..default_settings() }, 900, async |mesh| {
        mesh.start_nodes().await;
        mesh.run_for_seconds(300).await;
        assert_eq!(mesh.private_link_count(), 2);

        mesh.settings.site_rate = 0;
        mesh.wait_for_watermarks(60).await;
        assert_eq!((mesh.unread_lines(), mesh.duplicates(), mesh.losses().await), (0, 0, vec![]));
        assert_eq!(mesh.broker().unreadable_metrics, 0);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_refusal_moves_the_links_back_and_resends_what_is_unacknowledged() {
    for nodes in [&NODES[..], &SITES, &CONSUMERS] {
        simulate(default_settings(), async |mesh| {
            mesh.checks_watermarks = false;
            mesh.broker().behaviour.stolen_percent = 100;
            mesh.run_for_seconds(10).await;
            mesh.broker().behaviour.stolen_percent = 0;

            for node in nodes {
                mesh.broker().forbid_private_queue(node);
            }
            mesh.run_for_seconds(60).await;
            assert_eq!(mesh.modes(), [LinkMode::Denied; 2], "{nodes:?}");
            assert!(mesh.unread_lines() <= 2 * SITE_RATE * SITES.len(), "{nodes:?}");
            mesh.wait_for_watermarks(30).await;

            mesh.broker().behaviour.nodes_without_private_queue.clear();
            mesh.run_for_seconds(300).await;
            assert_eq!(mesh.private_link_count(), 2, "{nodes:?}");
            mesh.drain_and_verify(60).await;
        });
    }
}

#[test]
fn new_consumers_that_do_not_read_the_private_queue_move_the_links_back() {
    simulate(default_settings(), async |mesh| {
        stop_consumers(mesh).await;
        for consumer in CONSUMERS {
            mesh.wipe_node(consumer);
            mesh.broker().forbid_private_queue(consumer);
        }

        mesh.checks_watermarks = false;
        mesh.start_nodes().await;
        mesh.run_for_seconds(240).await;
        assert_eq!(mesh.modes(), [LinkMode::Denied; 2]);
        mesh.drain_and_verify(60).await;
    });
}

#[test]
fn a_consumer_without_the_private_queue_still_gets_its_watermarks_and_replays() {
    for is_new in [false, true] {
        simulate(DeploymentSettings { can_query_competitors: false, ..default_settings() }, async |mesh| {
            mesh.stop_node("c1").await;
            if is_new {
                mesh.wipe_node("c1");
            }
            mesh.broker().forbid_private_queue("c1");
            mesh.start_nodes().await;
            mesh.run_for_seconds(120).await;
            assert_eq!(mesh.private_link_count(), 2);
            mesh.wait_for_watermarks(60).await;

            kill_graphite(mesh).await;
            assert!(mesh.wait_for_replays(180).await, "{:?}", mesh.restarts());
            assert_eq!(mesh.lost_in_graphite(), 0);
            mesh.drain_and_verify(60).await;
        });
    }
}

#[test]
fn a_site_that_has_moved_back_still_replays_what_it_holds() {
    simulate(default_settings(), async |mesh| {
        mesh.checks_watermarks = false;
        for site in SITES {
            mesh.broker().forbid_private_queue(site);
        }
        mesh.run_for_seconds(30).await;
        assert_eq!(mesh.modes(), [LinkMode::Denied; 2]);

        kill_graphite(mesh).await;
        assert!(mesh.wait_for_replays(120).await, "{:?}", mesh.restarts());
        assert_eq!(mesh.lost_in_graphite(), 0);
        mesh.drain_and_verify(60).await;
    });
}

/// However messages vanish from the private queue, Graphite gets every line, and no watermark is early.
async fn run_seed_with_losses(seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    let broker = BrokerBehaviour {
        has_priorities: rng.bool(),
        reorders: rng.bool(),
        ..BrokerBehaviour::default()
    };
    let settings = DeploymentSettings { broker: broker.clone(), ..default_settings() };
    eprintln!("PACKETBOAT_SEED={seed}: {settings:?}");

    let mut mesh = SimulatedDeployment::start(settings).await;
    mesh.run_for_seconds(10).await;
    for _ in 0..rng.usize(1..4) {
        mesh.broker().behaviour = broker.clone();
        match rng.u8(..3) {
            0 => mesh.broker().behaviour.loss_interval = Some(rng.u64(2..20)),
            1 => mesh.broker().behaviour.stolen_percent = rng.u8(5..=100),
            _ => mesh.broker().purge(),
        }
        if rng.u8(..4) == 0 {
            mesh.kill_node(rng.choice(NODES).unwrap()).await;
            mesh.start_nodes().await;
        }
        mesh.run_for_seconds(rng.u32(60..300)).await;
    }

    mesh.broker().behaviour = broker;
    mesh.drain_and_verify(900).await;
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn seeds_with_lost_messages() {
    for seed in reduced_seed_range().step_by(3) {
        run_in_virtual_time(seed, run_seed_with_losses(seed));
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn without_the_reply_queues_the_consumers_repair_a_crash_of_graphite() {
    for nodes in [&NODES[..], &SITES, &CONSUMERS] {
        for can_query_competitors in [false, true] {
            let forbidden_nodes = nodes.iter().map(ToString::to_string).collect();
            let broker = BrokerBehaviour { forbidden_nodes, ..BrokerBehaviour::default() };
            simulate(
                DeploymentSettings { broker, can_query_competitors, ..default_settings() },
                async |mesh| {
                    mesh.checks_watermarks = can_query_competitors;
                    kill_graphite(mesh).await;
                    assert!(mesh.wait_for_replays(120).await, "{nodes:?}: {:?}", mesh.restarts());
                    assert_eq!(mesh.lost_in_graphite(), 0);

                    mesh.run_for_seconds(600).await;
                    let refusals = mesh.broker().refusals;
                    mesh.run_for_seconds(600).await;
                    assert!(mesh.broker().refusals - refusals <= 3 * SITES.len() * nodes.len());
                    mesh.drain_and_verify(60).await;
                },
            );
        }
    }
}

#[derive(Debug, Clone, Copy)]
enum ReaderEvent {
    StopConsumer,
    StopAllConsumers,
    KillSite,
    Outage,
    Forbid,
    ForbidPrivateQueue,
    ForeignReaderJoins,
    ForeignReaderLeaves,
    ScriptPublishes,
    Burst,
    Repair,
}

impl ReaderEvent {
    const ALL: [Self; 11] = [
        Self::StopConsumer,
        Self::StopAllConsumers,
        Self::KillSite,
        Self::Outage,
        Self::Forbid,
        Self::ForbidPrivateQueue,
        Self::ForeignReaderJoins,
        Self::ForeignReaderLeaves,
        Self::ScriptPublishes,
        Self::Burst,
        Self::Repair,
    ];

    async fn apply(self, mesh: &mut SimulatedDeployment, rng: &mut Rng) {
        let node = rng.choice(NODES).unwrap();
        tracing::info!(event = ?self, node);

        match self {
            Self::StopConsumer => mesh.stop_node(rng.choice(CONSUMERS).unwrap()).await,
            Self::StopAllConsumers => stop_consumers(mesh).await,
            Self::KillSite => mesh.kill_node(rng.choice(SITES).unwrap()).await,
            Self::Outage => mesh.broker().disconnect_node(node),
            Self::Forbid => mesh.broker().forbid_replies(node),
            Self::ForbidPrivateQueue => mesh.broker().forbid_private_queue(node),
            Self::ForeignReaderJoins => mesh.broker().behaviour.has_foreign_reader = true,
            Self::ForeignReaderLeaves => mesh.broker().behaviour.has_foreign_reader = false,
            Self::ScriptPublishes => mesh.publish_lines(10),
            Self::Burst => mesh.accept_lines(rng.usize(..SITES.len()), rng.usize(..10_000)).await,
            Self::Repair => {
                mesh.broker().restore_connectivity();
                mesh.broker().behaviour.forbidden_nodes.clear();
                mesh.broker().behaviour.nodes_without_private_queue.clear();
                mesh.start_nodes().await;
            }
        }
    }
}

/// Checks that Graphite gets every line while the readers change, and that the links return to the private queue.
async fn run_seed(seed: u64) {
    let rng = &mut Rng::with_seed(seed);
    let broker = BrokerBehaviour {
        has_priorities: rng.bool(),
        requeues_at_back: rng.bool(),
        ..BrokerBehaviour::default()
    };
    let settings = DeploymentSettings {
        broker,
        can_query_competitors: rng.bool(),
        ..default_settings()
    };
    let events: Vec<_> = (0..rng.usize(..8))
        .map(|_| rng.choice(ReaderEvent::ALL).unwrap())
        .collect();
    eprintln!("PACKETBOAT_SEED={seed}: {settings:?} {events:?}");

    // On the named queue, the broker's receipt counts as delivery, which Graphite follows only some time later.
    let may_move_back =
        |event: &ReaderEvent| matches!(event, ReaderEvent::Forbid | ReaderEvent::ForbidPrivateQueue);
    let mut mesh = SimulatedDeployment::start(settings).await;
    mesh.checks_watermarks = !events.iter().any(may_move_back);

    // What a foreign reader takes from the named queue while the consumers are away looks like a purge.
    let has_foreign_reader = events
        .iter()
        .any(|event| matches!(event, ReaderEvent::ForeignReaderJoins));
    let may_report_purge = has_foreign_reader && !mesh.checks_watermarks;

    for event in events {
        mesh.run_for_seconds(rng.u32(..300) >> rng.u8(..4)).await;
        event.apply(&mut mesh, rng).await;
    }
    mesh.run_for_seconds(rng.u32(..300)).await;

    ReaderEvent::ForeignReaderLeaves.apply(&mut mesh, rng).await;
    ReaderEvent::Repair.apply(&mut mesh, rng).await;
    mesh.run_for_seconds(600).await;
    assert_eq!((mesh.private_link_count(), mesh.broker().unreadable_metrics), (2, 0));

    mesh.settings.site_rate = 0;
    mesh.wait_for_watermarks(300).await;
    mesh.wait_for_replays(300).await;
    assert_eq!(mesh.unread_lines(), 0);
    for loss in mesh.losses().await {
        assert!(may_report_purge && loss.reason == "at_broker", "{loss:?}");
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn seeds_with_changing_readers() {
    // Each run is three times as long as those of the other simulations.
    for seed in reduced_seed_range().step_by(3) {
        run_in_virtual_time(seed, run_seed(seed));
    }
}
