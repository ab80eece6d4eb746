//! Builds the links, polls and pages of an agent from the parts that they share. Each start and reload makes them anew.

use std::sync::Arc;

use forwarder::sink::graphite::Tcp;
use forwarder::{Clock, LinkWatch, Pace};
use topology::model::{Agent, Database, MeshView, Poll, PollTarget, TlsIdentity, Upstream};

use crate::clients::budget::Budget;
use crate::clients::neighbours::Neighbours;
use crate::ingest::intake::Intake;
use crate::ingest::poll::munin::{ClaimedNames, MuninNode, MuninSettings, Positions};
use crate::ingest::poll::prometheus::Scraper;
use crate::ingest::poll::{self, Ask, Feed, Poller};
use crate::ingest::self_metrics::{SelfMetrics, Totals};
use crate::line::{Input, Sender};
use crate::links::backlog_sender::BacklogSender;
use crate::links::backlogs::{Backlogs, DrainedBy};
use crate::links::collect::Collector;
use crate::metrics::{Metrics, MetricsError};
use crate::node;
use crate::node::steering::Steering;
use crate::node::task_group::TaskGroup;
use crate::spool::{Report, SUBSCRIBER_RESTS, SpoolHandle, Subscribers};
use crate::status::memory::Memory;
use crate::status::monitor::{Monitor, Node, Watched, WatchedLink};
use crate::stomp;
use crate::tls::{self, Certificates, LinkCertificates};
use crate::users::{Peers, Users};

/// The parts of an agent that its tasks share.
pub(super) struct Parts<'a> {
    pub(super) mesh: &'a MeshView,
    pub(super) agent: &'a Agent,
    pub(super) clock: Clock,
    pub(super) memory: Arc<Memory>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) spool: SpoolHandle,
    pub(super) intake: Intake,
    pub(super) neighbours: Neighbours,
    pub(super) users: Users,
    pub(super) steering: Steering,
    /// The spool as the last run of the agent left it.
    pub(super) before: Report,
}

impl Parts<'_> {
    fn watch(&self, name: &str) -> LinkWatch {
        let before = self.before.links.iter().find(|link| link.name == name);
        let watch = LinkWatch::new(name, self.clock.clone(), self.metrics.link_observer(name, "agent"));
        let watch =
            self.memory.go_on_watching(watch.confirmed_before(before.and_then(|link| link.confirmed_ms)));
        // The status must show a pause before the task of the link has begun.
        if let Some(since_ms) = self.steering.paused_since_ms(name) {
            watch.pause(since_ms);
        }
        watch
    }

    /// The links that collect. An agent that is being drained has none.
    pub(super) fn collects(&self) -> Vec<(Collector, LinkWatch)> {
        let collect = |collect| {
            let (intake, neighbours, clock) =
                (self.intake.clone(), self.neighbours.clone(), self.clock.clone());
            Collector::new(self.mesh, self.agent, collect, intake, neighbours, clock)
        };
        let all = self.agent.collect.iter().filter(|_| !self.steering.is_draining());
        all.map(|from| (collect(from), self.watch(&from.name))).collect()
    }

    /// Starts a task for each program that the agent asks for its metrics.
    pub(super) async fn start_polling(&self, tasks: &mut TaskGroup) {
        let (positions, claimed) = (Positions::read(&self.agent.spool.dir).await, ClaimedNames::default());
        let memory = Budget::new(poll::MEMORY_BYTES);
        for (place, poll) in (0..).zip(&self.agent.poll) {
            // The next question must not be missed because of a slow answer.
            let limit = poll.every / 10 * 9;
            let name = format!("asking {}", poll.target);
            match poll.target.clone() {
                PollTarget::Munin { node, name: template, rate } => {
                    let settings = MuninSettings { name: template, rate, limit };
                    let node = MuninNode::new(node, settings, positions.clone(), claimed.clone());
                    tasks.start(name, |stop| self.poller(poll, Input::Munin, node, &memory).run(place, stop));
                }
                PollTarget::Prometheus(exporter) => {
                    let scraper = Scraper::new(exporter, limit);
                    tasks.start(name, |stop| {
                        self.poller(poll, Input::Prometheus, scraper, &memory).run(place, stop)
                    });
                }
            }
        }
    }

    fn poller<A: Ask>(&self, poll: &Poll, input: Input, asks: A, memory: &Budget) -> Poller<A> {
        let target = poll.target.to_string();
        let from = Sender { input, peer: target.as_str().into() };
        Poller {
            target,
            every: poll.every,
            asks,
            feed: Feed {
                intake: self.intake.clone(),
                from,
                clock: self.clock.clone(),
                memory: memory.clone(),
            },
            troubled: Arc::clone(&self.memory.troubled_clients),
            metrics: Arc::clone(&self.metrics),
        }
    }

    /// The links, each once for each queue that it carries.
    pub(super) fn links(&self, backlogs: &Backlogs) -> Vec<BacklogSender> {
        let paces: Vec<Pace> =
            self.agent.forward.iter().map(|link| Pace::new(link.pacing.max_rate)).collect();
        let mut links = Vec::new();
        for (number, backlog) in backlogs.all.iter().enumerate() {
            if let DrainedBy::Link { link, destination } = &backlog.drained_by {
                links.push(BacklogSender {
                    mesh: self.mesh.name.clone(),
                    node: self.agent.name.clone(),
                    link: self.agent.forward[*link].clone(),
                    destination: destination.clone(),
                    spool: self.spool.clone(),
                    backlog: number,
                    pace: paces[*link].for_another_queue(),
                    intake: self.intake.clone(),
                    news: self.neighbours.news(),
                    watch: self.watch(&backlog.link.name),
                    network: Arc::new(Tcp),
                });
            }
        }
        links
    }

    /// One entry per queue. Empty if the agent does not serve subscribers.
    pub(super) fn subscribers(&self, backlogs: &Backlogs) -> Arc<[Subscribers]> {
        let for_them =
            backlogs.all.iter().enumerate().filter(|(_, it)| it.drained_by == DrainedBy::Subscribers);
        let subscribers = for_them.map(|(number, backlog)| {
            let observer = self.metrics.link_observer(&backlog.link.name, "agent");
            Subscribers::new(self.spool.clone(), number, SUBSCRIBER_RESTS, observer, self.clock.clone())
        });
        subscribers.collect()
    }

    /// The state that the HTTP pages show.
    pub(super) fn shown(&self, links: Vec<WatchedLink>) -> Result<Monitor, MetricsError> {
        let node = Node {
            mesh: self.mesh.name.clone(),
            name: self.agent.name.clone(),
            kind: "agent",
            unit: self.agent.unit(),
        };
        let (metrics, spool) = (Arc::clone(&self.metrics), self.spool.clone());
        let watched = Watched {
            links,
            neighbours: self.neighbours.clone(),
            producers: self.intake.producers(),
            rules: Arc::clone(self.intake.rules()),
            users: self.users.clone(),
            draining_since_ms: self.steering.draining_since_ms,
        };
        Monitor::new(node, metrics, spool, watched, Arc::clone(&self.memory), self.clock.clone())
    }

    pub(super) fn stomp_settings(&self) -> stomp::Settings {
        let Self { mesh, agent, .. } = self;
        let destinations = mesh.queues.iter().map(|queue| queue.name.clone()).collect();
        let mut settings = stomp::Settings::new(&mesh.name, &agent.name, destinations);
        settings.serves = agent.serve;
        settings.is_draining = self.steering.is_draining();
        settings.needs_subscribers = mesh.drains.iter().any(Vec::is_empty);
        settings.peers = Peers::new(&mesh.peers);
        settings.next_hops = agent.forward.iter().flat_map(|link| link.to.clone()).collect();
        settings.neighbours = self.neighbours.clone();
        settings
    }

    pub(super) fn self_metrics(&self) -> SelfMetrics {
        SelfMetrics {
            node: self.agent.name.clone(),
            spool: self.spool.clone(),
            intake: self.intake.clone(),
            metrics: Arc::clone(&self.metrics),
            clock: self.clock.clone(),
            sent: self.memory.reported().unwrap_or_else(|| Totals::of(&self.before, 0)),
        }
    }

    /// Starts the tasks that look after certificates, users and the spool.
    pub(super) fn start_upkeep(
        self,
        tasks: &mut TaskGroup,
        certificates: Option<Certificates>,
        shown: Monitor,
    ) {
        let identities = identities(self.agent);
        let of_links = LinkCertificates::new(identities, self.clock.clone(), self.metrics);
        tasks.start("looking after the certificates", |stop| tls::keep_looking(certificates, of_links, stop));
        tasks.start("looking after the users", |stop| async move {
            stop.run_until_cancelled(self.users.keep_looking()).await;
        });
        tasks.try_start("looking after the spool", |stop| node::look_after(self.spool, shown, stop));
    }
}

/// The certificates that an agent shows to its upstreams.
fn identities(agent: &Agent) -> impl Iterator<Item = TlsIdentity> {
    let forward = agent.forward.iter().map(|link| match &link.upstream {
        Upstream::Stomp(upstream) => upstream.tls.as_ref(),
        Upstream::Database(Database::Prometheus(upstream)) => Some(&upstream.tls),
        Upstream::Database(Database::Graphite(_)) => None,
    });
    let tls = forward.chain(agent.collect.iter().map(|collect| collect.upstream.tls.as_ref()));
    tls.filter_map(|tls| tls?.identity.clone())
}
