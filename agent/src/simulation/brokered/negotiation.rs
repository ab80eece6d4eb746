//! Scenarios without any optional key, in which readers come, go and lose their rights, and other programs use the queue.

use fastrand::Rng;
use pipeline::delivery::{LATE_THRESHOLD, RestartRecoveryState};
use spool::{LinkMode, SpoolLinkReport};

use super::broker::BrokerBehaviour;
use super::deployment::{CONSUMERS, DeploymentSettings, NODES, SITES, SimulatedDeployment};
use super::situations::{settings_with_acks, simulate, stop_consumers};
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

const SITE_RATE: usize = 10;
const LINES_PER_MINUTE: usize = 60 * SITE_RATE * SITES.len();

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

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_purge_is_repaired_in_every_mode_that_asks_for_replies() {
    let cases = [
        (false, 60, LinkMode::EndToEnd),
        (false, 300, LinkMode::Silent),
        (true, 60, LinkMode::Negotiating),
        (true, 300, LinkMode::Unanswered),
    ];
    for (restarts_sites, seconds, mode) in cases {
        simulate(default_settings(), async |mesh| {
            stop_consumers(mesh).await;
            if restarts_sites {
                mesh.run_for_seconds(5).await;
                for site in SITES {
                    mesh.kill_node(site).await;
                }
                mesh.start_nodes().await;
                for consumer in CONSUMERS {
                    mesh.kill_node(consumer).await;
                }
            }

            mesh.run_for_seconds(seconds).await;
            assert_eq!(mesh.modes(), [mode; 2]);
            mesh.broker().purge();
            mesh.run_for_seconds(15).await;

            mesh.start_nodes().await;
            mesh.drain_and_verify(180).await;
            assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn short_purges_are_not_mistaken_for_a_foreign_reader() {
    simulate(default_settings(), async |mesh| {
        for _ in 0..6 {
            for consumer in CONSUMERS {
                mesh.broker().disconnect_node(consumer);
            }
            mesh.run_for_seconds(8).await;
            mesh.broker().purge();
            mesh.broker().restore_connectivity();

            mesh.run_for_seconds(40).await;
            assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);
        }
        mesh.drain_and_verify(120).await;
    });
}

#[test]
fn a_site_is_not_drained_until_it_has_resent_what_a_fallback_has_lost() {
    run_in_virtual_time(0, async {
        let mut mesh = SimulatedDeployment::start(default_settings()).await;
        for consumer in CONSUMERS {
            mesh.kill_node(consumer).await;
        }
        mesh.run_for_seconds(15).await;
        mesh.settings.site_rate = 0;
        mesh.run_for_seconds(5).await;
        mesh.broker().purge();

        mesh.start_nodes().await;
        mesh.run_for_seconds(20).await;
        assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);
        assert!(mesh.unread_lines() > 0);

        let is_busy = |link: &SpoolLinkReport| {
            link.is_verifying_fallback || link.backlog.lines + link.unacknowledged.lines > 0
        };
        for _ in 0..90 {
            assert!(mesh.unread_lines() == 0 || mesh.link_reports().await.iter().any(is_busy));
            mesh.run_for_seconds(1).await;
        }

        mesh.drain_and_verify(120).await;
        assert!(
            !mesh
                .link_reports()
                .await
                .iter()
                .any(|link| link.is_verifying_fallback)
        );
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_foreign_reader_misses_nothing_beside_the_consumers_or_in_their_place() {
    for (replaces_consumers, mode) in [(false, LinkMode::Shared), (true, LinkMode::Silent)] {
        simulate(
            DeploymentSettings { consumer_keys: "replay_window: off", ..default_settings() },
            async |mesh| {
                if replaces_consumers {
                    stop_consumers(mesh).await;
                }
                mesh.broker().behaviour.has_foreign_reader = true;
                mesh.run_for_seconds(600).await;

                assert_eq!(mesh.modes(), [mode; 2]);
                assert!(mesh.unread_lines() <= 2 * SITE_RATE * SITES.len(), "{} unread", mesh.unread_lines());
                assert!(mesh.duplicates() <= LINES_PER_MINUTE, "{} duplicates", mesh.duplicates());
                assert!(mesh.broker().unreadable_metrics <= LINES_PER_MINUTE);

                mesh.broker().behaviour.has_foreign_reader = false;
                mesh.start_nodes().await;
                mesh.run_for_seconds(300).await;
                assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);
                mesh.drain_and_verify(60).await;
            },
        );
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn no_site_is_late_while_its_link_finds_out_that_the_queue_is_shared() {
    simulate(default_settings(), async |mesh| {
        mesh.checks_watermarks = false;
        mesh.broker().behaviour.has_foreign_reader = true;

        for second in 0..400 {
            if second == 200 {
                mesh.stop_node(SITES[0]).await;
                mesh.start_nodes().await;
            }
            mesh.run_for_seconds(1).await;

            for watermark in mesh.consumer_watermarks() {
                let age = mesh.now().since(watermark.complete_until.unwrap());
                assert!(age < LATE_THRESHOLD, "after {second} s: {watermark:?}");
            }
        }
        assert_eq!(mesh.modes(), [LinkMode::Shared; 2]);
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn consumers_that_join_a_foreign_reader_cause_no_resend_of_its_past() {
    run_in_virtual_time(0, async {
        let broker = BrokerBehaviour { has_foreign_reader: true, ..BrokerBehaviour::default() };
        let mut mesh = SimulatedDeployment::start(DeploymentSettings { broker, ..default_settings() }).await;
        for consumer in CONSUMERS {
            mesh.kill_node(consumer).await;
        }
        mesh.run_for_seconds(900).await;
        assert_eq!((mesh.modes(), mesh.broker().unreadable_metrics), (vec![LinkMode::Unanswered; 2], 0));

        mesh.start_nodes().await;
        mesh.run_for_seconds(300).await;
        assert_eq!(mesh.modes(), [LinkMode::Shared; 2]);
        assert!(mesh.duplicates() <= LINES_PER_MINUTE, "{} duplicates", mesh.duplicates());
        assert!(mesh.unread_lines() <= 2 * SITE_RATE * SITES.len(), "{} unread", mesh.unread_lines());

        // That past could also have been purged.
        for site in SITES {
            assert!(mesh.unverified_ranges().iter().any(|range| range.node == site));
        }
    });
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
    ForeignReaderJoins,
    ForeignReaderLeaves,
    ScriptPublishes,
    Burst,
    Repair,
}

impl ReaderEvent {
    const ALL: [Self; 10] = [
        Self::StopConsumer,
        Self::StopAllConsumers,
        Self::KillSite,
        Self::Outage,
        Self::Forbid,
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
            Self::ForeignReaderJoins => mesh.broker().behaviour.has_foreign_reader = true,
            Self::ForeignReaderLeaves => mesh.broker().behaviour.has_foreign_reader = false,
            Self::ScriptPublishes => mesh.publish_lines(10),
            Self::Burst => mesh.accept_lines(rng.usize(..SITES.len()), rng.usize(..10_000)).await,
            Self::Repair => {
                mesh.broker().restore_connectivity();
                mesh.broker().behaviour.forbidden_nodes.clear();
                mesh.start_nodes().await;
            }
        }
    }
}

/// Checks that Graphite gets every line while the readers change, and that the links return to end-to-end mode.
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

    // A fallback may count the broker's receipt as delivery, which Graphite then follows only some time later.
    let may_fall_back =
        |event: &ReaderEvent| matches!(event, ReaderEvent::Forbid | ReaderEvent::ForeignReaderJoins);
    let mut mesh = SimulatedDeployment::start(settings).await;
    mesh.checks_watermarks = !events.iter().any(may_fall_back);

    // Without its reply queue, a site keeps no track of its messages. What a foreign reader takes while the consumers
    // are away then looks like a purge.
    let mut may_report_purge = false;

    for event in events {
        mesh.run_for_seconds(rng.u32(..300) >> rng.u8(..4)).await;
        event.apply(&mut mesh, rng).await;

        let BrokerBehaviour { has_foreign_reader, forbidden_nodes, .. } = mesh.broker().behaviour.clone();
        may_report_purge |= has_foreign_reader && SITES.iter().any(|&site| forbidden_nodes.contains(site));
    }
    mesh.run_for_seconds(rng.u32(..300)).await;

    ReaderEvent::ForeignReaderLeaves.apply(&mut mesh, rng).await;
    ReaderEvent::Repair.apply(&mut mesh, rng).await;
    mesh.run_for_seconds(600).await;
    assert_eq!(mesh.modes(), [LinkMode::EndToEnd; 2]);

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
