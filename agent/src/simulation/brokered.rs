//! Simulates the reference deployment: two sites, a broker 100 ms away, two competing consumers, and Graphite. Each seed
//! combines broker faults, link and database outages, small spools, drains, kills, reloads and replaced consumers, and
//! asserts:
//!
//! - With end-to-end acknowledgements, a site keeps every line until Graphite has it, unless its spool overflows (I31).
//! - Every missing line is reported, and no loss is reported unless the broker has lost something.
//! - What Graphite loses with its cache is replayed, or the restart is listed as unverified (I32).
//! - No watermark is ever early, and every watermark recovers in a time that follows from the backlog (I30).
//! - Duplicates are bounded by the number of faults.
//!
//! `PACKETBOAT_SEED=N cargo test simulation::brokered::seeds_with_acks` reproduces a run with logging.

mod aggregation;
mod broker;
mod catch_up;
mod deployment;
mod failover;
mod faults;
mod populations;
mod queues;
mod restarts;
mod situations;

use fastrand::Rng;

use self::broker::BrokerBehaviour;
use self::deployment::{
    CONSUMERS, DeploymentSettings, LARGE_SPOOL_BYTES, NODES, SITES, SMALL_SPOOL_BYTES, SimulatedDeployment,
};
use super::scenario::InjectedFaultKind;
use super::{SECOND, reduced_seed_range, run_in_virtual_time};

const MAX_GRAPHITE_OUTAGE_SECONDS: u32 = 240;
/// A slow Graphite gets a few repeated lines as probes.
const MAX_PROBE_DUPLICATES: usize = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeploymentEvent {
    Purge,
    Expiry,
    BrokerRestart,
    BrokerWipe,
    LostReplies,
    Outage,
    Burst,
    Kill,
    Stop,
    StopConsumers,
    ReplaceConsumer,
    Reload,
    GraphiteFreeze,
    GraphiteKill,
    GraphiteOutage,
    Drain,
    /// Ends all faults, except those of Graphite.
    Repair,
}

impl DeploymentEvent {
    const ALL: [Self; 17] = [
        Self::Purge,
        Self::Expiry,
        Self::BrokerRestart,
        Self::BrokerWipe,
        Self::LostReplies,
        Self::Outage,
        Self::Burst,
        Self::Kill,
        Self::Stop,
        Self::StopConsumers,
        Self::ReplaceConsumer,
        Self::Reload,
        Self::GraphiteFreeze,
        Self::GraphiteKill,
        Self::GraphiteOutage,
        Self::Drain,
        Self::Repair,
    ];

    fn is_fault(self) -> bool {
        !matches!(self, Self::Burst | Self::Repair)
    }

    fn may_lose_queued_messages(self) -> bool {
        matches!(self, Self::Purge | Self::Expiry | Self::BrokerWipe)
    }

    fn may_cause_replay(self) -> bool {
        matches!(
            self,
            Self::Kill | Self::Stop | Self::StopConsumers | Self::GraphiteKill | Self::GraphiteOutage
        )
    }

    /// A consumer forgets its deliveries with its directory.
    fn may_hide_graphite_restart(self) -> bool {
        self == Self::ReplaceConsumer
    }

    async fn apply(self, mesh: &mut SimulatedDeployment, rng: &mut Rng) {
        let node = rng.choice(NODES).unwrap();
        let consumer = rng.choice(CONSUMERS).unwrap();
        tracing::info!(event = ?self, node, consumer);

        match self {
            Self::Purge => mesh.broker().purge(),
            Self::Expiry => mesh.broker().behaviour.ttl = Some(SECOND * rng.u32(1..20)),
            Self::BrokerRestart | Self::BrokerWipe => {
                for node in NODES {
                    mesh.broker().disconnect_node(node);
                }
                if self == Self::BrokerWipe {
                    mesh.broker().purge();
                }
            }
            Self::LostReplies => mesh.broker().behaviour.lost_replies_percent = 20,
            Self::Outage => mesh.broker().disconnect_node(node),
            Self::Burst => mesh.accept_lines(rng.usize(..SITES.len()), rng.usize(..40_000)).await,
            Self::Kill => mesh.kill_node(node).await,
            Self::Stop => mesh.stop_node(node).await,
            Self::StopConsumers => {
                for consumer in CONSUMERS {
                    mesh.stop_node(consumer).await;
                }
            }
            Self::ReplaceConsumer => {
                mesh.kill_node(consumer).await;
                mesh.wipe_node(consumer);
            }
            Self::Reload => mesh.reload_node(node).await,
            Self::GraphiteFreeze => mesh
                .graphite
                .inject_fault(InjectedFaultKind::Freeze, SECOND * rng.u32(1..60)),
            Self::GraphiteKill => mesh
                .graphite
                .inject_fault(InjectedFaultKind::Kill, SECOND * rng.u32(1..60)),
            Self::GraphiteOutage => {
                let downtime = SECOND * rng.u32(60..MAX_GRAPHITE_OUTAGE_SECONDS);
                mesh.graphite.inject_fault(InjectedFaultKind::Kill, downtime);
            }
            Self::Drain => mesh.set_draining(rng.choice(SITES).unwrap(), true),
            Self::Repair => {
                for site in SITES {
                    mesh.set_draining(site, false);
                }
                mesh.broker().restore_connectivity();
                mesh.broker().behaviour = mesh.settings.broker.clone();
                mesh.start_nodes().await;
            }
        }
    }
}

fn random_settings(rng: &mut Rng, has_acks: bool) -> DeploymentSettings {
    DeploymentSettings {
        has_acks,
        is_negotiated: false,
        is_redundant: false,
        aggregates: String::new(),
        can_query_competitors: !has_acks,
        consumer_keys: "",
        link_keys: rng
            .choice([
                "",
                "encoding: columnar",
                "encoding: zstd, hold: { for: 10m }",
                "encoding: columnar, fresh_first: false",
            ])
            .unwrap(),
        site_rate: rng.choice([0, 1, 50, 50]).unwrap(),
        graphite_rate: rng.choice([300, 2000, 100_000]).unwrap(),
        spool_bytes: rng.choice([SMALL_SPOOL_BYTES, LARGE_SPOOL_BYTES]).unwrap(),
        broker: BrokerBehaviour {
            has_priorities: rng.bool(),
            requeues_at_back: rng.bool(),
            reorders: rng.bool(),
            ..BrokerBehaviour::default()
        },
    }
}

/// Applies `events` at random intervals, and then ends the faults. Returns how many lines this may have duplicated.
async fn apply_events(mesh: &mut SimulatedDeployment, events: &[DeploymentEvent], rng: &mut Rng) -> usize {
    let mut max_duplicates = 0;
    for event in events.iter().chain([&DeploymentEvent::Repair]) {
        // A fault may duplicate what has not been acknowledged at that time, but nothing else.
        let unacknowledged_lines: i64 = mesh
            .link_reports()
            .await
            .iter()
            .map(|link| link.unacknowledged.lines)
            .sum();
        let unread_before = mesh.unread_lines();
        max_duplicates +=
            unread_before + usize::try_from(unacknowledged_lines).unwrap() + 20 * mesh.settings.site_rate;

        event.apply(mesh, rng).await;
        max_duplicates += mesh.unread_lines().saturating_sub(unread_before);

        mesh.run_for_seconds(rng.u32(..90) >> rng.u8(..4)).await;
    }
    max_duplicates
}

async fn run_seed(seed: u64, has_acks: bool) {
    let rng = &mut Rng::with_seed(seed);
    let settings = random_settings(rng, has_acks);
    let event_count = rng.usize(..12);
    let events: Vec<DeploymentEvent> = (0..event_count)
        .map(|_| rng.choice(DeploymentEvent::ALL).unwrap())
        .collect();
    eprintln!("PACKETBOAT_SEED={seed}: {settings:?} {events:?}");

    let mut mesh = SimulatedDeployment::start(settings.clone()).await;
    mesh.run_for_seconds(rng.u32(..40)).await;
    let mut max_fault_duplicates = apply_events(&mut mesh, &events, rng).await;

    // The watermarks recover in a time that follows from the backlog (I30).
    let outage_seconds = if events.contains(&DeploymentEvent::GraphiteOutage) {
        MAX_GRAPHITE_OUTAGE_SECONDS
    } else {
        0
    };
    let drain_seconds = 2 * u32::try_from(mesh.unread_lines()).unwrap() / settings.graphite_rate;
    let replay_seconds = 2 * u32::try_from(mesh.accepted_lines()).unwrap() / settings.graphite_rate;
    let recovery_seconds = 300 + outage_seconds + drain_seconds;
    mesh.wait_for_watermarks(recovery_seconds + replay_seconds).await;

    // Replays restore what Graphite has lost with its cache (I32).
    let is_replayed = mesh.wait_for_replays(900 + replay_seconds).await;
    let may_have_missed_restart = events.iter().any(|event| event.may_hide_graphite_restart());
    if is_replayed && !may_have_missed_restart {
        assert_eq!(mesh.lost_in_graphite(), 0, "{:?}", mesh.restarts());
    }
    let replay_causes = events.iter().filter(|event| event.may_cause_replay()).count();
    let max_replays = replay_causes.max(mesh.restarts().len());
    max_fault_duplicates += mesh.accepted_lines() * max_replays;

    if has_acks && mesh.has_overflowed() {
        mesh.drain_and_verify_losses(recovery_seconds).await;
    } else if has_acks {
        mesh.drain_and_verify(recovery_seconds).await;
    } else {
        mesh.settings.site_rate = 0;
        mesh.wait_for_watermarks(recovery_seconds).await;
        if !events.iter().any(|event| event.may_lose_queued_messages()) {
            assert_eq!((mesh.unread_lines(), mesh.losses().await), (0, vec![]));
        }
    }

    let mut max_duplicates = MAX_PROBE_DUPLICATES;
    if events.iter().any(|event| event.is_fault()) {
        max_duplicates += max_fault_duplicates;
    }
    assert!(mesh.duplicates() <= max_duplicates, "{} duplicates", mesh.duplicates());
}

#[test]
fn seeds_with_acks() {
    for seed in reduced_seed_range() {
        run_in_virtual_time(seed, run_seed(seed, true));
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn seeds_without_acks() {
    for seed in reduced_seed_range() {
        run_in_virtual_time(seed, run_seed(seed, false));
    }
}
