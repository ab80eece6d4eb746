//! Connects the parts of one agent, in the order in which a metric passes them: listeners, intake, spool, links.
//!
//! Every part runs as a task in a `TaskGroup`. If a task ends early, the agent ends with the name and the
//! error of the task, and systemd starts it again.
//!
//! On a stop, the listeners first finish what they have received. The links wait for the receipts of the
//! batches in flight. The intake commits its open batches. All other batches stay in the spool. A reload of the
//! topology does the same without the listeners (see `reload`).

mod parts;

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use forwarder::Clock;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use topology::NoSuchNode;
use topology::model::{Agent, Link, Mesh, Protocol};

use self::parts::Parts;
use crate::clients::files::{self, InputFiles};
use crate::clients::neighbours::Neighbours;
use crate::exchange::Exchange;
use crate::http::{self, Pages};
use crate::ingest::intake::Intake;
use crate::ingest::post;
use crate::ingest::remote_write;
use crate::line::Input;
use crate::links::backlogs::Backlogs;
use crate::metrics::Metrics;
use crate::node::control::{self, Controlled};
use crate::node::plaintext::Plaintext;
use crate::node::reload;
use crate::node::reload::{NodeTopology, Reloadable, Reloads, Running};
use crate::node::spool_keeper::SpoolKeeper;
use crate::node::steering::{Orders, Steering, unless_paused};
use crate::node::task_group::TaskGroup;
use crate::node::{self, GuardSettings, Guards, HttpListeners};
use crate::spool::{Spool, SpoolHandle, Subscribers};
use crate::status::memory::Memory;
use crate::status::monitor::{Monitor, WatchedLink};
use crate::status::next_hop::NextHop;
use crate::stomp;
use crate::survey::Sightings;
use crate::tls::{Acceptor, Certificates, ClientCertificate, Listeners};

/// Runs an agent until `stop`, then stops its parts in order. After an error the process has to end.
pub(crate) async fn run_agent(
    topology: NodeTopology<Agent>,
    clock: Clock,
    reloads: Reloads,
    stop: CancellationToken,
) -> Result<()> {
    let (front, listeners) =
        AgentFront::listen(&topology.entry, clock, SpoolKeeper::new(stop.clone())).await?;
    reload::run(front, topology, listeners, reloads, stop).await
}

/// The ways from the listeners of an agent to everything behind them. They outlive a reload, which exchanges what
/// they lead to.
struct AgentFront {
    name: String,
    clock: Clock,
    memory: Arc<Memory>,
    keeper: SpoolKeeper,
    sightings: Sightings,
    orders: Orders,
    /// The orders that the links and the next start follow.
    due: watch::Receiver<Steering>,
    /// The drain that the last start followed.
    draining_since_ms: Mutex<Option<i64>>,
    stomp: Exchange<stomp::Backend>,
    graphite: Exchange<Intake>,
    posts: Exchange<post::Backend>,
    pages: Exchange<Pages>,
    /// For clients that may log in without a certificate.
    stomp_acceptor: Exchange<Acceptor>,
    acceptor: Exchange<Acceptor>,
}

impl AgentFront {
    /// Binds the sockets of `agent`, before it opens its spool, and starts to listen. Returns the listeners for
    /// metrics, and those for HTTP, which stop later.
    async fn listen(agent: &Agent, clock: Clock, keeper: SpoolKeeper) -> Result<(Self, [TaskGroup; 2])> {
        let (mut producers, mut http) = (TaskGroup::default(), TaskGroup::default());
        let orders = Orders::read(&agent.spool.dir).await;
        let (wanted, steering) = (orders.wanted(), orders.wanted().borrow().clone());
        let due = watch::Sender::new(steering.clone());
        let front = Self {
            name: agent.name.clone(),
            clock: clock.clone(),
            memory: Memory::new(agent.limits, clock.clone()),
            keeper,
            sightings: Sightings::default(),
            orders,
            due: due.subscribe(),
            draining_since_ms: Mutex::default(),
            stomp: Exchange::new(producers.stop_token()),
            graphite: Exchange::new(producers.stop_token()),
            posts: Exchange::new(producers.stop_token()),
            pages: Exchange::new(http.stop_token()),
            stomp_acceptor: Exchange::new(producers.stop_token()),
            acceptor: Exchange::new(producers.stop_token()),
        };
        let listen = &agent.listen;
        let stomp = node::bind("stomp", listen.plain(Protocol::Stomp))?;
        let stomp_tls = node::bind("stomp+tls", listen.tls(Protocol::Stomp))?;
        let clients = || front.memory.clients.clone();
        let plaintext = Plaintext {
            listen: listen.clone(),
            intake: front.graphite.current(),
            acceptor: front.acceptor.current(),
            clients: clients(),
            clock: clock.clone(),
        };
        let tasks = plaintext.listen(&steering).await?;
        producers.try_start("the plaintext listeners", |stop| plaintext.follow(tasks, wanted, due, stop));
        let posts = HttpListeners::bind(
            ("post", listen.plain(Protocol::Post)),
            ("post+tls", listen.tls(Protocol::Post)),
            front.stomp_acceptor.current(),
        )?;
        let writes = HttpListeners::bind(
            ("remote_write", listen.plain(Protocol::RemoteWrite)),
            ("remote_write+tls", listen.tls(Protocol::RemoteWrite)),
            front.stomp_acceptor.current(),
        )?;
        let pages = HttpListeners::bind(
            ("http", listen.plain(Protocol::Pages)),
            ("https", listen.tls(Protocol::Pages)),
            front.acceptor.current(),
        )?;

        let stomp = Listeners::new(stomp, stomp_tls.map(|it| (it, front.stomp_acceptor.current())));
        if !stomp.is_empty() {
            let backend = front.stomp.current();
            producers
                .start("stomp listener", |stop| stomp::serve(stomp, backend, clients(), clock.clone(), stop));
        }
        let service = post::service(front.posts.current(), clients(), front.clock.clone());
        // Beyond the limit of the topology, a request still gets an answer.
        let most = |input| {
            let (clients, spare) = (clients(), files::for_pages());
            move || clients.connections_max(input) + spare
        };
        posts.start("post listener", &mut producers, service.into(), most(Input::Post));
        let service = remote_write::service(front.posts.current(), clients());
        writes.start("remote write listener", &mut producers, service.into(), most(Input::RemoteWrite));
        pages.start("http", &mut http, front.pages.current(), files::for_pages);
        Ok((front, [producers, http]))
    }

    /// Lets the listeners use `parts`.
    fn offer(
        &self,
        parts: &Parts<'_>,
        subscribers: Arc<[Subscribers]>,
        certificates: Option<&Certificates>,
        shown: Monitor,
    ) {
        let agent = parts.agent;
        if let Some(certificates) = certificates {
            self.stomp_acceptor.offer(certificates.acceptor(stomp_clients(agent)));
            self.acceptor.offer(certificates.acceptor(ClientCertificate::Required));
        }
        self.memory.clients.limit(agent.limits);
        self.memory.clients.fit(InputFiles::of(agent, parts.mesh.queues.len()));
        let (settings, intake) = (Arc::new(parts.stomp_settings()), parts.intake.clone());
        let queues = settings.destinations.clone();
        let (users, is_draining) = (parts.users.clone(), settings.is_draining);
        self.posts.offer(post::Backend { users: users.clone(), queues, intake: intake.clone(), is_draining });
        self.stomp.offer(stomp::Backend { settings, users, intake, subscribers });
        self.graphite.offer(parts.intake.clone());
        let surveyor = self.sightings.surveyor(parts.mesh, &agent.name, &agent.client_tls, &self.clock);
        self.pages.offer(http::pages(shown, surveyor));
    }
}

impl Reloadable for AgentFront {
    type Entry = Agent;

    fn clock(&self) -> &Clock {
        &self.clock
    }

    fn memory(&self) -> &Memory {
        &self.memory
    }

    async fn steered(&self) {
        let is_new = |due: &Steering| due.draining_since_ms != *self.draining_since_ms.lock();
        if self.due.clone().wait_for(is_new).await.is_err() {
            // The listeners have ended, and the agent is about to end.
            std::future::pending().await
        }
    }

    fn guards(agent: &Agent) -> GuardSettings<'_> {
        GuardSettings { tls: agent.tls.as_ref(), users: &agent.users }
    }

    fn find(&self, mesh: &Mesh) -> Result<NodeTopology<Agent>, NoSuchNode> {
        NodeTopology::of_agent(mesh, &self.name)
    }

    fn keep(old: &Agent, new: &mut Agent) -> Vec<&'static str> {
        let mut differ = Vec::new();
        if new.listen != old.listen {
            differ.push("listen");
            new.listen.clone_from(&old.listen);
            // The new file may not protect the old listeners.
            if (&new.users, &new.tls) != (&old.users, &old.tls) {
                differ.push("users and tls");
                (new.users, new.tls) = (old.users.clone(), old.tls.clone());
            }
        }
        if new.spool.dir != old.spool.dir {
            differ.push("spool.dir");
            new.spool.dir.clone_from(&old.spool.dir);
        }
        differ
    }

    fn differences(old: &NodeTopology<Agent>, new: &NodeTopology<Agent>) -> Vec<String> {
        let (before, now) = (&old.entry, &new.entry);
        let mut links = Vec::new();
        for link in &before.forward {
            match now.forward.iter().find(|other| other.name == link.name) {
                None => links.push(format!("link {} removed", link.name)),
                Some(other) if other != link => links.push(format!("link {} changed", link.name)),
                Some(_) => {}
            }
        }
        let is_new = |link: &&Link| before.forward.iter().all(|other| other.name != link.name);
        links.extend(now.forward.iter().filter(is_new).map(|link| format!("link {} added", link.name)));
        let others = [
            ("queues", old.mesh.queues != new.mesh.queues),
            ("users", before.users != now.users),
            ("limits", before.limits != now.limits),
            ("tls", before.tls != now.tls),
            ("rules", before.rules != now.rules),
            ("spool", before.spool != now.spool),
            ("collect", before.collect != now.collect),
            ("poll", before.poll != now.poll),
            ("serve", before.serve != now.serve),
        ];
        links.extend(others.iter().filter(|(_, differs)| *differs).map(|(key, _)| (*key).to_owned()));
        links
    }

    async fn start(
        &self,
        NodeTopology { mesh, entry: agent }: &NodeTopology<Agent>,
        Guards { certificates, users }: &Guards,
    ) -> Result<Running> {
        let (clock, metrics) = (self.clock.clone(), Arc::new(Metrics::new()?));
        let backlogs = Backlogs::of(mesh, agent);
        let spool = self.keeper.open(backlogs.spool(mesh, agent), &clock, Spool::open).await?;
        let (spool, thread) = SpoolHandle::new(spool, Arc::clone(&metrics), clock.clone());
        let thread = self.keeper.run(thread)?;
        let Ok(before) = spool.read(|spool| spool.report()).await else {
            thread.await?.context(agent.spool.dir.display().to_string())?;
            bail!("the spool ended at once");
        };
        let before = before?;
        let router = backlogs.router.clone();
        let interval = agent.spool.commit_interval;
        let intake = Intake::noting_in(
            Arc::clone(&self.memory.troubled_clients),
            router,
            spool.clone(),
            Arc::clone(&metrics),
            clock.clone(),
            interval,
        );
        let neighbours = Neighbours::new(mesh.neighbours.clone(), clock.steady_ms());
        self.memory.go_on_hearing(&neighbours);
        let memory = Arc::clone(&self.memory);
        let links =
            agent.forward.iter().map(|link| &*link.name).chain(agent.collect.iter().map(|link| &*link.name));
        self.orders.forget_other_links(&links.collect::<Vec<_>>()).await;
        let steering = self.due.borrow().clone();
        *self.draining_since_ms.lock() = steering.draining_since_ms;
        let parts = Parts {
            mesh,
            agent,
            clock,
            memory,
            metrics: Arc::clone(&metrics),
            spool,
            intake,
            neighbours,
            users: users.clone(),
            steering,
            before,
        };

        let collects = parts.collects();
        let links = parts.links(&backlogs);
        let sending = links.iter().map(|link| (&link.watch, NextHop::of_link(&link.link)));
        let collecting = collects.iter().zip(&agent.collect);
        let collecting = collecting.map(|((_, watch), collect)| (watch, NextHop::of_collect(collect)));
        let watched = sending.chain(collecting);
        let watched =
            watched.map(|(watch, next_hop)| WatchedLink { watch: watch.clone(), next_hops: vec![next_hop] });
        let watched: Vec<WatchedLink> = watched.collect();
        let names = watched.iter().map(|link| link.watch.name().to_owned()).collect();
        let shown = parts.shown(watched)?;
        let controlled = Controlled {
            spool: parts.spool.clone(),
            monitor: shown.clone(),
            orders: self.orders.clone(),
            links: names,
            closed: parts.steering.is_draining().then(|| agent.listen.clone()),
            clock: self.clock.clone(),
        };
        // Commands must reach the agent as soon as its pages say that it is ready.
        let control = control::serve(agent.spool.dir.clone(), controlled);
        self.offer(&parts, parts.subscribers(&backlogs), certificates.as_ref(), shown.clone());

        let [mut linking, mut taking_in, mut sealing, mut upkeep, mut storing] =
            std::array::from_fn(|_| TaskGroup::default());
        for link in links {
            let due = self.due.clone();
            linking.try_start(format!("link {}", link.watch.name()), |stop| async move {
                unless_paused(|stop| link.forward(stop), &link.watch, due, stop).await
            });
        }
        for (collector, watch) in collects {
            let due = self.due.clone();
            linking.try_start(format!("collecting from {}", watch.name()), |stop| async move {
                unless_paused(|stop| collector.run(&watch, stop).map(Ok), &watch, due, stop).await
            });
        }
        if !parts.steering.is_draining() {
            parts.start_polling(&mut linking).await;
        }
        if mesh.self_metrics {
            let (reports, memory) = (parts.self_metrics(), Arc::clone(&self.memory));
            linking.start("self metrics", |stop| async move {
                memory.keep_reported(reports.keep_sending(stop).await);
            });
        }
        let (stomp, graphite, posts) = (self.stomp.clone(), self.graphite.clone(), self.posts.clone());
        let due = self.due.clone();
        taking_in.start("taking metrics in", |stop| async move {
            stop.cancelled().await;
            // Producers that send without a receipt must learn of a drain before their next metric.
            if due.borrow().is_draining() {
                stomp.dismiss();
            }
            tokio::join!(stomp.withdraw(), graphite.withdraw(), posts.withdraw());
        });
        let intake = parts.intake.clone();
        sealing.start("sealing batches", |stop| async move { intake.keep_sealing(stop).await });
        let (pages, spool, own) = (self.pages.clone(), parts.spool.clone(), parts.spool.clone());
        upkeep.start("the pages", |stop| node::withdraw_pages(pages, stop));
        upkeep.start("the control socket", |stop| async move {
            stop.run_until_cancelled(control).await;
        });
        upkeep.start("telling the problems", |stop| node::tell_problems(shown.clone(), stop));
        parts.start_upkeep(&mut upkeep, certificates.clone(), shown);
        let dir = agent.spool.dir.display().to_string();
        storing.try_start(
            "the spool",
            |stop| async move { node::close(spool, thread, stop).await.context(dir) },
        );
        Ok(Running { parts: vec![linking, taking_in, sealing, upkeep, storing], spool: own })
    }
}

/// Whether STOMP clients need a certificate if there is a `client_ca`. It is optional if a user can log in
/// with a passcode.
fn stomp_clients(agent: &Agent) -> ClientCertificate {
    if agent.users.iter().any(|user| user.passcode.is_some()) {
        ClientCertificate::Optional
    } else {
        ClientCertificate::Required
    }
}

#[cfg(test)]
mod tests {
    use topology::Topology;

    use super::*;

    fn agent(text: &str) -> NodeTopology<Agent> {
        let text =
            format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ {text} }} }}");
        NodeTopology::of_agent(&Topology::parse(&text).unwrap(), "a").unwrap()
    }

    /// Otherwise a reload could open a guarded port to everybody.
    #[test]
    fn listeners_that_stay_keep_their_guards() {
        let users = "users: { x: { passcode_hash_file: /x } }, listen: { stomp: 0.0.0.0:1 }";
        let (old, mut new) = (agent(users).entry, agent("open: true, listen: { stomp: 0.0.0.0:2 }").entry);
        assert_eq!(AgentFront::keep(&old, &mut new), ["listen", "users and tls"]);
        assert_eq!((&new.listen, &new.users), (&old.listen, &old.users));
        let mut new = agent("listen: { stomp: 0.0.0.0:1 }, open: true").entry;
        assert!(AgentFront::keep(&old, &mut new).is_empty());
        assert!(new.users.is_empty(), "the same listeners get the new guards");
    }

    #[test]
    fn the_log_names_each_difference() {
        let old = agent("forward: [{ to: eu }, { name: g, to: 'graphite://g', match: 'a.**' }]");
        let new = agent(
            "forward: [{ to: eu, max_rate: 5/s }, { name: h, to: 'graphite://g', match: 'a.**' }], \
             limits: { connections: 5 }, spool: { max_size: 1GiB }",
        );
        let expected = ["link eu changed", "link g removed", "link h added", "limits", "spool"];
        assert_eq!(AgentFront::differences(&old, &new), expected);
        assert!(AgentFront::differences(&old, &old).is_empty());
    }
}
