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

mod broker;
mod deployment;
mod node;
mod restarts;
mod situations;

use std::time::Duration;

use fastrand::Rng;
use tokio::time::Instant;

use self::broker::Behaviour;
use self::deployment::{CONSUMERS, Deployment, LARGE_SPOOL, NODES, SITES, SMALL_SPOOL, Settings};
use super::scenario::{Fault, FaultKind};
use super::{SECOND, in_virtual_time, some_seeds};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Event {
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

impl Event {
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

    async fn happen(self, to: &mut Deployment, rng: &mut Rng) {
        let (node, consumer) = (rng.choice(NODES).unwrap(), rng.choice(CONSUMERS).unwrap());
        tracing::info!(event = ?self, node, consumer);
        match self {
            Self::Purge => to.broker().purge(),
            Self::Expiry => to.broker().behaviour.ttl = Some(SECOND * rng.u32(1..20)),
            Self::BrokerRestart | Self::BrokerWipe => {
                NODES.iter().for_each(|node| to.broker().cut(node));
                if self == Self::BrokerWipe {
                    to.broker().purge();
                }
            }
            Self::LostReplies => to.broker().behaviour.lost_replies_percent = 20,
            Self::Outage => to.broker().cut(node),
            Self::Burst => to.accept(rng.usize(..SITES.len()), rng.usize(..40_000)).await,
            Self::Kill => to.kill(node).await,
            Self::Stop => to.stop(node).await,
            Self::StopConsumers => {
                for consumer in CONSUMERS {
                    to.stop(consumer).await;
                }
            }
            Self::ReplaceConsumer => {
                to.kill(consumer).await;
                to.wipe(consumer);
            }
            Self::Reload => to.reload(node).await,
            Self::GraphiteFreeze | Self::GraphiteKill => {
                let kind = if self == Self::GraphiteKill { FaultKind::Kill } else { FaultKind::Freeze };
                to.graphite.plan(
                    Instant::now(),
                    Fault { kind, port: None, at: Duration::ZERO, lasts: SECOND * rng.u32(1..60) },
                );
            }
            Self::GraphiteOutage => {
                let outage = Fault {
                    kind: FaultKind::Kill,
                    port: None,
                    at: Duration::ZERO,
                    lasts: SECOND * rng.u32(60..240),
                };
                to.graphite.plan(Instant::now(), outage);
            }
            Self::Drain => to.set_draining(rng.choice(SITES).unwrap(), true),
            Self::Repair => {
                for site in SITES {
                    to.set_draining(site, false);
                }
                to.broker().restore();
                to.broker().behaviour = to.settings.broker.clone();
                to.start_nodes();
            }
        }
    }
}

async fn run_seed(seed: u64, has_acks: bool) {
    let rng = &mut Rng::with_seed(seed);
    let settings = Settings {
        has_acks,
        consumers_meet: !has_acks,
        keys: rng.choice(["", "encoding: zstd", "hold: { for: 10m }", "fresh_first: false"]).unwrap(),
        site_rate: rng.choice([0, 1, 50, 50]).unwrap(),
        graphite_rate: rng.choice([300, 2000, 100_000]).unwrap(),
        spool_bytes: rng.choice([SMALL_SPOOL, LARGE_SPOOL]).unwrap(),
        broker: Behaviour {
            has_priorities: rng.bool(),
            requeues_at_back: rng.bool(),
            reorders: rng.bool(),
            ..Behaviour::default()
        },
    };
    let events = Vec::from_iter((0..rng.usize(..12)).map(|_| rng.choice(Event::ALL).unwrap()));
    eprintln!("PACKETBOAT_SEED={seed}: {settings:?} {events:?}");
    let mut mesh = Deployment::start(settings.clone());
    mesh.run(rng.u32(..40)).await;
    let mut is_observed = true;
    // A fault may duplicate what has not been acknowledged at that time, but nothing else.
    let mut duplicates_max = 0;
    for event in events.iter().chain([&Event::Repair]) {
        let unacknowledged: i64 = mesh.links().await.iter().map(|link| link.unacknowledged.lines).sum();
        duplicates_max += mesh.unread() + usize::try_from(unacknowledged).unwrap() + 20 * settings.site_rate;
        let before = mesh.unread();
        event.happen(&mut mesh, rng).await;
        duplicates_max += mesh.unread().saturating_sub(before);
        // A consumer cannot see a restart while it is stopped, and forgets its deliveries with its directory.
        is_observed &= !matches!(event, Event::Stop | Event::StopConsumers | Event::ReplaceConsumer);
        mesh.run(rng.u32(..90) >> rng.u8(..4)).await;
    }
    let outage = if events.contains(&Event::GraphiteOutage) { 240 } else { 0 };
    let allowed = 300 + outage + 2 * u32::try_from(mesh.unread()).unwrap() / settings.graphite_rate;
    let replay_time = 2 * u32::try_from(mesh.accepted()).unwrap() / settings.graphite_rate;
    mesh.catch_up(allowed + replay_time).await;

    let is_replayed = mesh.finish_replays(900 + replay_time).await;
    if is_replayed && is_observed && !mesh.has_overflowed() {
        assert_eq!(mesh.lost_in_graphite(), 0, "{:?}", mesh.restarts());
    }
    if has_acks {
        let causes_replay =
            |event: &&Event| matches!(event, Event::Kill | Event::GraphiteKill | Event::GraphiteOutage);
        duplicates_max +=
            mesh.accepted() * events.iter().filter(causes_replay).count().max(mesh.restarts().len());
    }

    if has_acks && mesh.has_overflowed() {
        mesh.finish_after_overflow(allowed).await;
    } else if has_acks {
        mesh.finish(allowed).await;
    } else {
        mesh.settings.site_rate = 0;
        mesh.catch_up(allowed).await;
        let can_lose = events.iter().any(|it| matches!(it, Event::Purge | Event::Expiry | Event::BrokerWipe));
        assert!(
            can_lose || mesh.unread() == 0 && mesh.losses().await.is_empty(),
            "{:?}",
            mesh.losses().await
        );
    }
    let has_faults = events.iter().any(|it| !matches!(it, Event::Burst | Event::Repair));
    // A slow Graphite gets a few repeated lines as probes.
    assert!(
        mesh.duplicates() <= 10 + duplicates_max * usize::from(has_faults),
        "{} duplicates",
        mesh.duplicates()
    );
}

#[test]
fn seeds_with_acks() {
    some_seeds().for_each(|seed| in_virtual_time(seed, run_seed(seed, true)));
}

#[test]
fn seeds_without_acks() {
    some_seeds().for_each(|seed| in_virtual_time(seed, run_seed(seed, false)));
}
