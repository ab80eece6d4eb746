//! Runs the jobs of a node, such as links and polls. A job runs until it is no longer in the setup.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use forwarder::sink::graphite::Tcp;
use forwarder::{Clock, LinkWatch, Pace};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use line::{Input, Sender};
use spool::{LinkIndex, Report, SUBSCRIBER_BACKOFF, SpoolHandle, Subscribers};
use tokio::time::{sleep, timeout};
use topology::model::{Link, Poll, PollTarget, reply_queue};

use crate::clients::budget::Budget;
use crate::delivery::DeliveryState;
use crate::delivery::acks::receiver::Receiver;
use crate::delivery::acks::source::AckedLink;
use crate::ingest::intake::Intake;
use crate::inputs::poll::munin::{ClaimedNames, MuninNode, MuninSettings, Positions};
use crate::inputs::poll::prometheus::Scraper;
use crate::inputs::poll::{self, Ask, Feed, Poller};
use crate::inputs::self_metrics::{SelfMetrics, Totals};
use crate::links::backlog_sender::BacklogSender;
use crate::links::collect::Collector;
use crate::links::consume::Consuming;
use crate::links::failover::Failover;
use crate::links::written::WrittenBatches;
use crate::metrics::Metrics;
use crate::node::admin::{Orders, unless_paused};
use crate::node::listeners::Guards;
use crate::node::setup::{Job, Setup};
use crate::node::task_group::TaskGroup;
use crate::peers::Neighbours;
use crate::status::monitor::WatchedLink;
use crate::status::next_hop::NextHop;
use crate::tls;

/// How long a reload waits for the last acknowledgements from a broker queue that the agent stops using. Batches that are
/// still unacknowledged then return to the backlog.
const LAST_ACKS_TIMEOUT: Duration = Duration::from_secs(10);

/// The node components that all jobs share.
#[derive(Clone)]
pub(super) struct Parts {
    pub(super) clock: Clock,
    pub(super) metrics: Arc<Metrics>,
    /// Uses the backlog indexes of the current setup.
    pub(super) spool: SpoolHandle,
    pub(super) intake: Intake,
    pub(super) neighbours: Neighbours,
    pub(super) delivery: DeliveryState,
    pub(super) guards: Guards,
    pub(super) orders: Orders,
}

/// The running jobs.
pub(super) struct Jobs {
    running: Vec<(Job, TaskGroup)>,
    /// Keyed by link name. A restarted link keeps its watch, which preserves its counters and outage state.
    watches: HashMap<String, LinkWatch>,
    /// Keyed by backlog name.
    subscribers: HashMap<String, Subscribers>,
    /// The links that have series on the Prometheus metrics endpoint.
    counted: HashSet<String>,
    polls: Polls,
}

/// The state that all polls share.
struct Polls {
    positions: Positions,
    claimed: ClaimedNames,
    memory: Budget,
}

/// The context of one call to [`Jobs::start`].
struct Start<'a> {
    setup: &'a Setup,
    parts: &'a Parts,
    /// The spool report at the time of the call.
    report: Report,
    /// The number of polls started so far.
    polls: u32,
}

impl Jobs {
    pub(super) async fn new(setup: &Setup) -> Self {
        let positions = Positions::read(&setup.spool.dir).await;
        Self {
            running: Vec::new(),
            watches: HashMap::new(),
            subscribers: HashMap::new(),
            counted: HashSet::new(),
            polls: Polls {
                positions,
                claimed: ClaimedNames::default(),
                memory: Budget::new(poll::MEMORY_BYTES),
            },
        }
    }

    pub(super) fn tasks(&mut self) -> impl Iterator<Item = &mut TaskGroup> {
        self.running.iter_mut().map(|(_, tasks)| tasks)
    }

    /// Stops the jobs of `old` that are not in `new`. Returns the backlogs of the jobs that keep running.
    pub(super) async fn stop_others(
        &mut self,
        old: &Setup,
        new: &Setup,
        is_draining: bool,
        spool: &SpoolHandle,
    ) -> Result<Vec<String>> {
        // Each link sends the mesh name to its next hop, so renaming the mesh restarts all jobs.
        let stays =
            |job: &Job| old.mesh.name == new.mesh.name && new.jobs(is_draining).any(|other| other == job);
        let (receivers, others): (Vec<_>, Vec<_>) = self
            .running
            .extract_if(.., |(job, _)| !stays(job))
            .partition(|(job, _)| matches!(job, Job::ReceiveAcks { .. }));
        try_join_all(others.into_iter().map(|(_, tasks)| tasks.finish())).await?;
        timeout(LAST_ACKS_TIMEOUT, wait_for_acks(spool, &old.leaving_their_queue(new))).await.ok();
        try_join_all(receivers.into_iter().map(|(_, tasks)| tasks.finish())).await?;
        Ok(self.running.iter().flat_map(|(job, _)| job.backlogs()).map(str::to_owned).collect())
    }

    /// Stops all jobs. Links wait for the receipts of their batches in flight.
    pub(super) async fn finish(self) -> Result<()> {
        try_join_all(self.running.into_iter().map(|(_, tasks)| tasks.finish())).await.map(drop)
    }

    /// Starts the jobs of `setup` that are not running yet. Returns the links of all jobs.
    pub(super) async fn start(
        &mut self,
        setup: &Setup,
        is_draining: bool,
        parts: &Parts,
    ) -> Result<Vec<WatchedLink>> {
        let report = parts.spool.report().await?;
        let mut start = Start { setup, parts, report, polls: 0 };
        let mut links = Vec::new();
        for job in setup.jobs(is_draining) {
            if self.running.iter().all(|(other, _)| other != job) {
                let tasks = self.start_job(job, &mut start);
                self.running.push((job.clone(), tasks));
            }
            let watched = |(name, next_hops)| WatchedLink { watch: self.watch(name, &start), next_hops };
            links.extend(links_of(job, setup.host()).into_iter().map(watched));
        }
        Ok(links)
    }

    /// Removes the state of links that no longer belong to a job. Their stale series would keep an alert firing.
    pub(super) fn forget_removed_links(&mut self, metrics: &Metrics) {
        let mut present = HashSet::new();
        for (job, _) in &self.running {
            let names = links_of(job, None).into_iter().map(|(name, _)| name).chain(job.backlogs());
            present.extend(names.map(str::to_owned));
        }
        for name in self.counted.difference(&present) {
            metrics.forget_link(name);
            self.watches.remove(name);
            self.subscribers.remove(name);
        }
        self.counted = present;
    }

    /// One entry for each queue. Empty if the node does not serve subscribers.
    pub(super) fn subscribers(&self, setup: &Setup) -> Arc<[Subscribers]> {
        setup.spool.links.iter().filter_map(|backlog| self.subscribers.get(&backlog.name).cloned()).collect()
    }

    fn start_job(&mut self, job: &Job, start: &mut Start<'_>) -> TaskGroup {
        let Start { setup, parts, .. } = *start;
        let Parts { clock, metrics, spool, intake, neighbours, delivery, guards, orders } = parts.clone();
        let names = (&*setup.node.mesh, &*setup.node.name);
        let name = job.name();
        let mut tasks = TaskGroup::default();
        match job {
            Job::Forward { link, backlogs, .. } => self.forward(link, backlogs, start, &mut tasks),
            Job::ReceiveAcks { broker, upstream } => {
                let receiver = Receiver {
                    acks: delivery.acks.clone(),
                    replays: delivery.replays.clone(),
                    watermark_tracker: delivery.watermarks.clone(),
                    clock,
                    spool,
                    broker: broker.clone(),
                    queue: reply_queue(names.0, names.1),
                    send_headers: upstream.send_headers.clone(),
                };
                let failover = Failover::new(upstream.clone(), names.1);
                tasks.start(name, |stop| async move { receiver.run(failover, stop).await });
            }
            Job::Serve { backlog, .. } => {
                let observer = metrics.link_observer(backlog, &setup.node.kind.to_string());
                observer.link_up(false);
                let subscribers =
                    Subscribers::new(spool, start.link_index(backlog), SUBSCRIBER_BACKOFF, observer, clock);
                self.subscribers.insert(backlog.clone(), subscribers);
            }
            Job::Collect { from, origins } => {
                let collector =
                    Collector::new(names, from, origins.clone(), intake, neighbours, delivery, clock);
                let watch = self.watch(&from.name, start);
                tasks.try_start(name, |stop| async move {
                    unless_paused(|stop| collector.run(&watch, stop).map(Ok), &watch, orders.wanted(), stop)
                        .await
                });
            }
            Job::Consume(consumer) => {
                let watch = self.watch(&consumer.name, start);
                let mesh = setup.node.mesh.clone();
                let consuming = Consuming {
                    mesh,
                    consumer: consumer.clone(),
                    intake,
                    neighbours,
                    delivery,
                    written: WrittenBatches::default(),
                    clock,
                };
                tasks.try_start(name, |stop| async move { consuming.run(spool, &watch, &stop).await });
            }
            Job::Poll(poll) => self.polls.start(poll, start, &mut tasks),
            Job::SelfMetrics => {
                let sent = Totals::of(&start.report, metrics.refused_lines());
                let reports = SelfMetrics {
                    node: setup.node.name.clone(),
                    spool,
                    intake,
                    metrics,
                    clock,
                    watermark_tracker: delivery.watermarks.clone(),
                    sent,
                };
                tasks.start(name, |stop| reports.keep_sending(stop));
            }
            Job::Certificates(_, identities) => {
                tasks.start(name, |stop| {
                    tls::watch(guards.certificates, identities.clone(), clock, metrics, stop)
                });
            }
            Job::Users(_) => {
                tasks.start(name, |stop| async move {
                    _ = stop.run_until_cancelled(guards.users.poll_hash_files()).await
                });
            }
        }
        tasks
    }

    /// Starts a task for each backlog of `link`. They share its `max_rate`.
    fn forward(
        &mut self,
        link: &Link,
        backlogs: &[(String, String)],
        start: &Start<'_>,
        tasks: &mut TaskGroup,
    ) {
        let Start { setup, parts, .. } = start;
        let pace = Pace::new(link.pacing.max_rate);
        for (name, destination) in backlogs {
            let sender = BacklogSender {
                mesh: setup.node.mesh.clone(),
                node: setup.node.name.clone(),
                link: link.clone(),
                destination: destination.clone(),
                spool: parts.spool.clone(),
                backlog: start.link_index(name),
                pace: pace.for_another_queue(),
                intake: parts.intake.clone(),
                news: parts.neighbours.news(),
                watermarks: parts.delivery.watermarks.watermarks_of(name),
                acks: setup.mesh.acknowledged.contains_key(name).then(|| AckedLink {
                    acks: parts.delivery.acks.clone(),
                    name: name.clone(),
                    broker: link.to.concat(),
                    spool: parts.spool.clone(),
                    backlog: start.link_index(name),
                    clock: parts.clock.clone(),
                }),
                watch: self.watch(name, start),
                network: Arc::new(Tcp),
                observer: parts.delivery.replays.observer(
                    name,
                    link.upstream.database(),
                    &parts.clock,
                    || (),
                ),
            };
            // In strict order, a slower replay would delay the fresh metrics.
            if link.pacing.fresh_first {
                parts.delivery.replays.set_pace(name, sender.pace.clone());
            }

            let orders = parts.orders.wanted();
            tasks.try_start(format!("link {name}"), |stop| async move {
                unless_paused(|stop| sender.forward(stop), &sender.watch, orders, stop).await
            });
        }
    }

    /// The watch of the link `name`.
    fn watch(&mut self, name: &str, Start { setup, parts, report, .. }: &Start<'_>) -> LinkWatch {
        let new = || {
            let observer = parts.metrics.link_observer(name, &setup.node.kind.to_string());
            let confirmed_ms =
                report.links.iter().find(|link| link.name == name).and_then(|link| link.confirmed_ms);
            let watch = LinkWatch::new(name, parts.clock.clone(), observer).confirmed_before(confirmed_ms);
            // The status must show a pause even before the link task has started.
            if let Some(since_ms) = parts.orders.wanted().borrow().paused_since_ms(name) {
                watch.pause(since_ms);
            }
            watch
        };
        self.watches.entry(name.to_owned()).or_insert_with(new).clone()
    }
}

/// Waits until `backlogs` have no unacknowledged batches, or the spool fails.
async fn wait_for_acks(spool: &SpoolHandle, backlogs: &[&str]) {
    while !backlogs.is_empty()
        && let Ok(report) = spool.report().await
        && report.links.iter().any(|link| backlogs.contains(&&*link.name) && link.unacknowledged_lines() > 0)
    {
        sleep(Duration::from_millis(250)).await;
    }
}

/// The links of `job` that the status shows, with their next hops. `host` is this node's host.
fn links_of<'j>(job: &'j Job, host: Option<&str>) -> Vec<(&'j str, Vec<NextHop>)> {
    match job {
        Job::Forward { link, backlogs, .. } => {
            backlogs.iter().map(|(name, _)| (&**name, vec![NextHop::of_link(link, host)])).collect()
        }
        Job::Collect { from, .. } => vec![(&from.name, vec![NextHop::of_collect(from)])],
        Job::Consume(consumer) => vec![(&consumer.name, NextHop::of_consumer(consumer, host))],
        _ => Vec::new(),
    }
}

impl Start<'_> {
    /// The index of a backlog in the spool.
    fn link_index(&self, backlog: &str) -> LinkIndex {
        // The jobs and the spool of a setup have the same backlogs.
        self.setup.spool.links.iter().position(|link| link.name == backlog).map(LinkIndex).unwrap_or_default()
    }
}

impl Polls {
    fn start(&self, poll: &Poll, start: &mut Start<'_>, tasks: &mut TaskGroup) {
        // Time out early enough that a slow response cannot delay the next poll.
        let limit = poll.every / 10 * 9;
        match poll.target.clone() {
            PollTarget::Munin { node, name, rate } => {
                let settings = MuninSettings { name, rate, limit };
                let node = MuninNode::new(node, settings, self.positions.clone(), self.claimed.clone());
                self.ask(node, Input::Munin, poll, start, tasks);
            }
            PollTarget::Prometheus(exporter) => {
                self.ask(Scraper::new(exporter, limit), Input::Prometheus, poll, start, tasks)
            }
        }
        start.polls += 1;
    }

    fn ask(
        &self,
        asks: impl Ask + Sync + 'static,
        input: Input,
        poll: &Poll,
        start: &Start<'_>,
        tasks: &mut TaskGroup,
    ) {
        let Parts { clock, metrics, intake, .. } = start.parts.clone();
        let target = poll.target.to_string();
        let from = Sender { input, peer: target.as_str().into() };
        let troubled = intake.troubled_clients();
        let feed = Feed { intake, from, clock, memory: self.memory.clone() };
        let poller = Poller { target, every: poll.every, asks, feed, troubled, metrics };
        tasks.start(format!("poll {}", poll.target), |stop| poller.run(start.polls, stop));
    }
}
