//! Connects the parts of one consumer: it subscribes to a queue of a broker and writes into a
//! database.
//!
//! The consumer acknowledges a message once the database has confirmed its good lines and its bad lines are on
//! disk, as dead letters in its spool. While the disk is full, messages with bad lines wait at the
//! broker, and the others go on. The spool also keeps the samples that a Prometheus refuses, and sends them again.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use forwarder::sink::graphite::Tcp;
use forwarder::source::subscription::SubscriptionSettings;
use forwarder::{Blame, Clock, Lane, LinkWatch, Retry, drain, keep_pumping};
use tokio_util::sync::CancellationToken;
use topology::NoSuchNode;
use topology::model::{Consumer, Database, Limits, Mesh, MeshView, Protocol, WhenFull};

use crate::clients::files;
use crate::clients::neighbours::Neighbours;
use crate::exchange::Exchange;
use crate::http::{self, Pages};
use crate::ingest::intake::Intake;
use crate::ingest::route::Router;
use crate::ingest::rules::Rules;
use crate::line::Input;
use crate::links::inspector::Inspector;
use crate::links::uplink::{GraphiteUplink, PREFETCH, PREFETCH_MAX, PrometheusUplink, Subscriber};
use crate::metrics::Metrics;
use crate::node::reload;
use crate::node::reload::{NodeTopology, Reloadable, Reloads, Running};
use crate::node::spool_keeper::SpoolKeeper;
use crate::node::task_group::TaskGroup;
use crate::node::{self, GuardSettings, Guards, HttpListeners};
use crate::spool::{LinkConfig, LinkSet, QueueConfig, Spool, SpoolConfig, SpoolHandle, SpoolSource};
use crate::status::memory::Memory;
use crate::status::monitor::{Monitor, Node, Watched, WatchedLink};
use crate::status::next_hop::NextHop;
use crate::survey::Sightings;
use crate::tls::{self, Acceptor, ClientCertificate, LinkCertificates};
use crate::users::Users;

/// The size limit of a spool that holds only dead letters. They may use half of it.
pub(crate) const DEAD_LETTERS_BYTES_MAX: u64 = 64 * 1024 * 1024;

/// The link of the samples that the database has refused.
const REFUSED: &str = "refused";

/// Runs a consumer until `stop`. Dead letters go to `dir`. After an error the process has to end.
pub(crate) async fn run_consumer(
    topology: NodeTopology<Consumer>,
    dir: PathBuf,
    clock: Clock,
    reloads: Reloads,
    stop: CancellationToken,
) -> Result<()> {
    let (consumer, mut http) = (&topology.entry, TaskGroup::default());
    let (pages, acceptor) = (Exchange::new(http.stop_token()), Exchange::new(http.stop_token()));
    let listeners = HttpListeners::bind(
        ("http", consumer.listen.plain(Protocol::Pages)),
        ("https", consumer.listen.tls(Protocol::Pages)),
        acceptor.current(),
    )?;
    listeners.start("http", &mut http, pages.current(), files::for_pages);
    let memory = Memory::new(Limits::default(), clock.clone());
    let keeper = SpoolKeeper::new(stop.clone());
    let (name, sightings) = (consumer.name.clone(), Sightings::default());
    let front = ConsumerFront { name, dir, clock, memory, keeper, sightings, pages, acceptor };
    reload::run(front, topology, [TaskGroup::default(), http], reloads, stop).await
}

/// The parts of a consumer that outlive a reload.
struct ConsumerFront {
    name: String,
    /// The directory for dead letters.
    dir: PathBuf,
    clock: Clock,
    memory: Arc<Memory>,
    keeper: SpoolKeeper,
    sightings: Sightings,
    pages: Exchange<Pages>,
    acceptor: Exchange<Acceptor>,
}

impl Reloadable for ConsumerFront {
    type Entry = Consumer;

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn memory(&self) -> &Memory {
        &self.memory
    }

    fn guards(consumer: &Consumer) -> GuardSettings<'_> {
        GuardSettings { tls: consumer.tls.as_ref(), users: &[] }
    }

    fn find(&self, mesh: &Mesh) -> Result<NodeTopology<Consumer>, NoSuchNode> {
        NodeTopology::of_consumer(mesh, &self.name)
    }

    fn keep(old: &Consumer, new: &mut Consumer) -> Vec<&'static str> {
        if new.listen == old.listen {
            return Vec::new();
        }
        new.listen.clone_from(&old.listen);
        // The new file may not protect the old listener.
        new.tls.clone_from(&old.tls);
        vec!["listen"]
    }

    fn differences(old: &NodeTopology<Consumer>, new: &NodeTopology<Consumer>) -> Vec<String> {
        let (before, now) = (&old.entry, &new.entry);
        let keys = [
            ("from", (&before.from, &before.broker) != (&now.from, &now.broker)),
            ("queue", before.queue != now.queue),
            ("database", before.database != now.database),
            ("rules", before.rules != now.rules),
            ("pacing", before.pacing != now.pacing),
            ("tls", before.tls != now.tls),
        ];
        keys.iter().filter(|(_, differs)| *differs).map(|(key, _)| (*key).to_owned()).collect()
    }

    async fn start(
        &self,
        NodeTopology { mesh, entry: consumer }: &NodeTopology<Consumer>,
        Guards { certificates, .. }: &Guards,
    ) -> Result<Running> {
        let (clock, metrics) = (self.clock.clone(), Arc::new(Metrics::new()?));
        let config = dead_letters(consumer, self.dir.clone());
        let spool = self.keeper.open(config, &clock, Spool::open_or_wait).await?;
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        let thread = self.keeper.run(thread)?;
        let router = Router::new(&[Vec::new()]).with_rules(Rules::new(&consumer.rules));
        let intake = Intake::noting_in(
            Arc::clone(&self.memory.troubled_clients),
            router,
            spool.clone(),
            Arc::clone(&metrics),
            clock.clone(),
            Duration::ZERO,
        );

        let neighbours = Neighbours::none();
        let subscribers = subscribers(mesh, consumer, intake.clone(), neighbours.clone(), &clock);
        let observer = metrics.link_observer(&consumer.name, "consumer");
        let watch = self.memory.go_on_watching(LinkWatch::new(&consumer.name, clock.clone(), observer));
        let unit = format!("packetboat-consumer@{}", consumer.name);
        let node = Node { mesh: mesh.name.clone(), name: consumer.name.clone(), kind: "consumer", unit };
        let links = vec![WatchedLink { watch: watch.clone(), next_hops: NextHop::of_consumer(consumer) }];
        let (producers, rules, users) = (intake.producers(), Arc::clone(intake.rules()), Users::everybody());
        let shown = Monitor::new(
            node,
            Arc::clone(&metrics),
            spool.clone(),
            Watched { links, neighbours, producers, rules, users, draining_since_ms: None },
            Arc::clone(&self.memory),
            clock.clone(),
        )?;
        if let Some(certificates) = certificates {
            self.acceptor.offer(certificates.acceptor(ClientCertificate::Required));
        }
        let surveyor = self.sightings.surveyor(mesh, &consumer.name, &consumer.client_tls, &clock);
        self.pages.offer(http::pages(shown.clone(), surveyor));

        let [mut draining, mut sealing, mut upkeep, mut storing] =
            std::array::from_fn(|_| TaskGroup::default());
        for subscriber in subscribers {
            let (watch, intake, name) = (subscriber.watch(&watch), intake.clone(), consumer.name.clone());
            let database = consumer.database.clone();
            let pacing = consumer.pacing;
            draining.start(format!("consumer {name}"), |stop| async move {
                let (sink_retry, retry) = (Retry::default(), Retry::default());
                match database {
                    Database::Graphite(upstream) => {
                        let graphite = GraphiteUplink::new(&name, &upstream, pacing, Arc::new(Tcp), intake);
                        drain(graphite, sink_retry, subscriber, retry, &watch, &stop).await;
                    }
                    Database::Prometheus(upstream) => {
                        let prometheus = PrometheusUplink::new(&name, upstream, intake);
                        drain(prometheus, sink_retry, subscriber, retry, &watch, &stop).await;
                    }
                }
            });
        }
        if let Database::Prometheus(upstream) = &consumer.database {
            let mut source = SpoolSource::new(spool.clone(), 0, Lane::Backlog);
            let uplink = PrometheusUplink::for_refused(upstream.clone());
            let watch = LinkWatch::new(REFUSED, clock.clone(), metrics.link_observer(REFUSED, "consumer"));
            draining.try_start("sending refused samples again", |stop| async move {
                Ok(keep_pumping(&mut source, uplink, Retry::default(), Blame::new(true), &watch, &stop)
                    .await?)
            });
        }
        sealing.start("keeping dead letters", |stop| async move { intake.keep_sealing(stop).await });
        let pages = self.pages.clone();
        upkeep.start("the pages", |stop| node::withdraw_pages(pages, stop));
        upkeep.start("telling the problems", |stop| node::tell_problems(shown.clone(), stop));
        let identity = consumer.broker.tls.as_ref().and_then(|tls| tls.identity.clone());
        let of_links = LinkCertificates::new(identity.into_iter(), clock, Arc::clone(&metrics));
        upkeep.start("looking after the certificates", |stop| {
            tls::keep_looking(certificates.clone(), of_links, stop)
        });
        let storage = spool.clone();
        upkeep.try_start("looking after the dead letters", |stop| node::look_after(storage, shown, stop));
        let own = spool.clone();
        storing.try_start("the dead letters", |stop| node::close(spool, thread, stop));
        Ok(Running { parts: vec![draining, sealing, upkeep, storing], spool: own })
    }
}

/// The subscriptions to the queue of the broker or agent. Lines that are not valid go to `intake`.
pub(crate) fn subscribers(
    mesh: &MeshView,
    consumer: &Consumer,
    intake: Intake,
    neighbours: Neighbours,
    clock: &Clock,
) -> Vec<Subscriber<Inspector>> {
    let settings = SubscriptionSettings {
        queue: consumer.queue.clone(),
        mesh: mesh.name.as_str().into(),
        prefetch: PREFETCH,
        prefetch_max: PREFETCH_MAX,
        fresh_first: consumer.pacing.fresh_first,
        subscribe_headers: consumer.broker.subscribe_headers.clone(),
        hold_max: forwarder::source::subscription::HOLD_MAX,
        clock: clock.clone(),
    };
    let inspector =
        Inspector::new((&consumer.from, &consumer.broker), intake, Input::Queue, neighbours, clock.clone());
    Subscriber::all(&consumer.broker, &consumer.name, &settings, inspector, consumer.pacing)
}

fn dead_letters(consumer: &Consumer, dir: PathBuf) -> SpoolConfig {
    let keeps_refused = matches!(consumer.database, Database::Prometheus(_));
    let refused = keeps_refused.then(|| LinkConfig { name: REFUSED.to_owned(), ..LinkConfig::default() });
    SpoolConfig {
        dir,
        node: consumer.name.clone(),
        queues: vec![QueueConfig { name: consumer.queue.clone(), refuse_at_bytes: None }],
        links: Vec::from_iter(refused),
        link_sets: vec![LinkSet { queue: 0, links: Vec::from_iter(keeps_refused.then_some(0)) }],
        gathered: Vec::new(),
        nodes: None,
        max_size_bytes: Some(DEAD_LETTERS_BYTES_MAX).filter(|_| !keeps_refused),
        when_full: WhenFull::DropOldest,
        is_from_file: false,
    }
}
