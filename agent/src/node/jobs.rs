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
use crate::delivery::reader::written::WrittenBatches;
use crate::ingest::intake::Intake;
use crate::inputs::poll::munin::{ClaimedNames, MuninNode, MuninSettings, Positions};
use crate::inputs::poll::prometheus::Scraper;
use crate::inputs::poll::{self, Ask, Feed, Poller};
use crate::inputs::self_metrics::{SelfMetrics, Totals};
use crate::links::backlog_sender::BacklogSender;
use crate::links::collect::Collector;
use crate::links::consume::Consuming;
use crate::links::failover::Failover;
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
/// How often a reload checks whether the last acknowledgements have arrived.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(250);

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
    running: Vec<RunningJob>,
    /// Keyed by link name. A restarted link keeps its watch, which preserves its counters and outage state.
    watches: HashMap<String, LinkWatch>,
    /// Keyed by backlog name.
    subscribers: HashMap<String, Subscribers>,
    /// The links that have series on the Prometheus metrics endpoint.
    counted: HashSet<String>,
    polls: Polls,
}

struct RunningJob {
    job: Job,
    tasks: TaskGroup,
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
        self.running.iter_mut().map(|entry| &mut entry.tasks)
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
        let is_same_mesh = old.mesh.name == new.mesh.name;
        let keeps_running = |job: &Job| is_same_mesh && new.jobs(is_draining).any(|new_job| new_job == job);
        let (ack_receivers, other_jobs): (Vec<_>, Vec<_>) = self
            .running
            .extract_if(.., |entry| !keeps_running(&entry.job))
            .partition(|entry| matches!(entry.job, Job::ReceiveAcks { .. }));

        // The receivers stop last, so that they can still read the acknowledgements for the last batches.
        shut_down_jobs(other_jobs).await?;
        let moved_backlogs = old.leaving_their_queue(new);
        if timeout(LAST_ACKS_TIMEOUT, wait_for_acks(spool, &moved_backlogs)).await.is_err() {
            tracing::debug!("timed out waiting for the last acknowledgements from the previous broker queue");
        }
        shut_down_jobs(ack_receivers).await?;

        Ok(self.running.iter().flat_map(|entry| entry.job.backlogs()).map(str::to_owned).collect())
    }

    /// Stops all jobs. Links wait for the receipts of their batches in flight.
    pub(super) async fn finish(self) -> Result<()> {
        shut_down_jobs(self.running).await
    }

    /// Starts the jobs of `setup` that are not running yet. Returns the links of all jobs.
    pub(super) async fn start(
        &mut self,
        setup: &Setup,
        is_draining: bool,
        node: &Parts,
    ) -> Result<Vec<WatchedLink>> {
        let report = node.spool.report().await?;
        let mut context = Start { setup, parts: node, report, polls: 0 };

        let mut links = Vec::new();
        for job in setup.jobs(is_draining) {
            let is_running = self.running.iter().any(|entry| entry.job == *job);
            if !is_running {
                let tasks = self.start_job(job, &mut context);
                self.running.push(RunningJob { job: job.clone(), tasks });
            }

            for (name, next_hops) in links_of(job, setup.host()) {
                links.push(WatchedLink { watch: self.watch(name, &context), next_hops });
            }
        }
        Ok(links)
    }

    /// Removes the state of links that no longer belong to a job. Their stale series would keep an alert firing.
    pub(super) fn forget_removed_links(&mut self, metrics: &Metrics) {
        let mut current_links = HashSet::new();
        for RunningJob { job, .. } in &self.running {
            current_links.extend(links_of(job, None).into_iter().map(|(name, _)| name.to_owned()));
            current_links.extend(job.backlogs().into_iter().map(str::to_owned));
        }

        for name in self.counted.difference(&current_links) {
            metrics.forget_link(name);
            self.watches.remove(name);
            self.subscribers.remove(name);
        }
        self.counted = current_links;
    }

    /// One entry for each queue. Empty if the node does not serve subscribers.
    pub(super) fn subscribers(&self, setup: &Setup) -> Arc<[Subscribers]> {
        setup.spool.links.iter().filter_map(|backlog| self.subscribers.get(&backlog.name).cloned()).collect()
    }

    fn start_job(&mut self, job: &Job, context: &mut Start<'_>) -> TaskGroup {
        let Start { setup, parts: node, .. } = *context;
        let Parts {
            clock,
            metrics,
            spool,
            intake,
            neighbours: peers,
            delivery,
            guards: auth,
            orders: admin_state,
        } = node.clone();
        let mesh_name = setup.node.mesh.as_str();
        let node_name = setup.node.name.as_str();
        let job_name = job.name();
        let mut tasks = TaskGroup::default();

        match job {
            Job::Forward { link, backlogs, .. } => self.forward(link, backlogs, context, &mut tasks),
            Job::ReceiveAcks { broker, upstream } => {
                let receiver = Receiver {
                    acks: delivery.acks.clone(),
                    replays: delivery.replays.clone(),
                    watermark_tracker: delivery.watermarks.clone(),
                    clock,
                    spool,
                    broker: broker.clone(),
                    queue: reply_queue(mesh_name, node_name),
                    send_headers: upstream.send_headers.clone(),
                };
                let failover = Failover::new(upstream.clone(), node_name);
                tasks.start(job_name, |stop| async move { receiver.run(failover, stop).await });
            }
            Job::Serve { backlog, .. } => {
                let observer = metrics.link_observer(backlog, &setup.node.kind.to_string());
                observer.link_up(false);

                let link_index = context.link_index(backlog);
                let subscribers = Subscribers::new(spool, link_index, SUBSCRIBER_BACKOFF, observer, clock);
                self.subscribers.insert(backlog.clone(), subscribers);
            }
            Job::Collect { from, origins } => {
                let names = (mesh_name, node_name);
                let collector = Collector::new(names, from, origins.clone(), intake, peers, delivery, clock);
                let watch = self.watch(&from.name, context);
                tasks.try_start(job_name, |stop| async move {
                    let run_collector = |stop| collector.run(&watch, stop).map(Ok);
                    unless_paused(run_collector, &watch, admin_state.wanted(), stop).await
                });
            }
            Job::Consume(consumer) => {
                let watch = self.watch(&consumer.name, context);
                let mesh = setup.node.mesh.clone();
                let consumer_task = Consuming {
                    mesh,
                    consumer: consumer.clone(),
                    intake,
                    neighbours: peers,
                    delivery,
                    written: WrittenBatches::default(),
                    clock,
                };
                tasks
                    .try_start(job_name, |stop| async move { consumer_task.run(spool, &watch, &stop).await });
            }
            Job::Poll(poll) => self.polls.start(poll, context, &mut tasks),
            Job::SelfMetrics => {
                let initial_totals = Totals::of(&context.report, metrics.refused_lines());
                let self_metrics = SelfMetrics {
                    node: setup.node.name.clone(),
                    spool,
                    intake,
                    metrics,
                    clock,
                    watermark_tracker: delivery.watermarks.clone(),
                    sent: initial_totals,
                };
                tasks.start(job_name, |stop| self_metrics.keep_sending(stop));
            }
            Job::Certificates(_, identities) => {
                tasks.start(job_name, |stop| {
                    tls::watch(auth.certificates, identities.clone(), clock, metrics, stop)
                });
            }
            Job::Users(_) => {
                tasks.spawn_cancellable(job_name, async move { auth.users.poll_hash_files().await });
            }
        }
        tasks
    }

    /// Starts a task for each backlog of `link`. They share its `max_rate`.
    fn forward(
        &mut self,
        link: &Link,
        backlogs: &[(String, String)],
        context: &Start<'_>,
        tasks: &mut TaskGroup,
    ) {
        let Start { setup, parts: node, .. } = context;
        let pacer = Pace::new(link.pacing.max_rate);

        for (name, destination) in backlogs {
            let link_index = context.link_index(name);
            let acks = if setup.mesh.acknowledged.contains_key(name) {
                Some(AckedLink {
                    acks: node.delivery.acks.clone(),
                    name: name.clone(),
                    broker: link.to.concat(),
                    spool: node.spool.clone(),
                    backlog: link_index,
                    clock: node.clock.clone(),
                })
            } else {
                None
            };

            let sender = BacklogSender {
                mesh: setup.node.mesh.clone(),
                node: setup.node.name.clone(),
                link: link.clone(),
                destination: destination.clone(),
                spool: node.spool.clone(),
                backlog: link_index,
                pace: pacer.for_another_queue(),
                intake: node.intake.clone(),
                news: node.neighbours.news(),
                watermarks: node.delivery.watermarks.watermarks_of(name),
                acks,
                watch: self.watch(name, context),
                network: Arc::new(Tcp),
                observer: node.delivery.replays.observer(name, link.upstream.database(), &node.clock, || ()),
            };

            // In strict order, a slower replay would delay the fresh metrics.
            if link.pacing.fresh_first {
                node.delivery.replays.set_pace(name, sender.pace.clone());
            }

            let desired_state = node.orders.wanted();
            tasks.try_start(format!("link {name}"), |stop| async move {
                unless_paused(|stop| sender.forward(stop), &sender.watch, desired_state, stop).await
            });
        }
    }

    /// Returns the watch of the link `name`, and creates it on first use.
    fn watch(&mut self, name: &str, context: &Start<'_>) -> LinkWatch {
        if let Some(watch) = self.watches.get(name) {
            return watch.clone();
        }

        let Start { setup, parts: node, report, .. } = context;
        let observer = node.metrics.link_observer(name, &setup.node.kind.to_string());
        let link_report = report.links.iter().find(|link| link.name == name);
        let last_confirmed_at = link_report.and_then(|link| link.confirmed_ms);
        let watch = LinkWatch::new(name, node.clock.clone(), observer).confirmed_before(last_confirmed_at);

        // The status must show a pause even before the link task has started.
        if let Some(paused_since) = node.orders.wanted().borrow().paused_since_ms(name) {
            watch.pause(paused_since);
        }

        self.watches.insert(name.to_owned(), watch.clone());
        watch
    }
}

/// Stops `jobs` concurrently, and waits until their tasks have exited.
async fn shut_down_jobs(jobs: Vec<RunningJob>) -> Result<()> {
    try_join_all(jobs.into_iter().map(|job| job.tasks.finish())).await?;
    Ok(())
}

/// Waits until `backlogs` have no unacknowledged batches, or the spool fails.
async fn wait_for_acks(spool: &SpoolHandle, backlogs: &[&str]) {
    if backlogs.is_empty() {
        return;
    }

    while let Ok(report) = spool.report().await {
        let awaits_acks = report
            .links
            .iter()
            .any(|link| backlogs.contains(&link.name.as_str()) && link.unacknowledged_lines() > 0);
        if !awaits_acks {
            return;
        }
        sleep(ACK_POLL_INTERVAL).await;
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
        let index = self.setup.spool.links.iter().position(|link| link.name == backlog);
        index.map(LinkIndex).unwrap_or_default()
    }
}

impl Polls {
    fn start(&self, poll: &Poll, context: &mut Start<'_>, tasks: &mut TaskGroup) {
        // Time out early enough that a slow response cannot delay the next poll.
        let poll_timeout = poll.every / 10 * 9;

        match poll.target.clone() {
            PollTarget::Munin { node, name, rate } => {
                let settings = MuninSettings { name, rate, limit: poll_timeout };
                let node = MuninNode::new(node, settings, self.positions.clone(), self.claimed.clone());
                self.ask(node, Input::Munin, poll, context, tasks);
            }
            PollTarget::Prometheus(exporter) => {
                self.ask(Scraper::new(exporter, poll_timeout), Input::Prometheus, poll, context, tasks)
            }
        }

        context.polls += 1;
    }

    fn ask(
        &self,
        client: impl Ask + Sync + 'static,
        input: Input,
        poll: &Poll,
        context: &Start<'_>,
        tasks: &mut TaskGroup,
    ) {
        let Parts { clock, metrics, intake, .. } = context.parts.clone();
        let target = poll.target.to_string();
        let sender = Sender { input, peer: target.as_str().into() };
        let client_errors = intake.troubled_clients();
        let feed = Feed { intake, from: sender, clock, memory: self.memory.clone() };

        let poller =
            Poller { target, every: poll.every, asks: client, feed, troubled: client_errors, metrics };
        tasks.start(format!("poll {}", poll.target), |stop| poller.run(context.polls, stop));
    }
}
