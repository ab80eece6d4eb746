//! Runs the jobs of a node, such as links and polls. A job runs until it is no longer in the setup.

mod polls;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use access::tls;
use anyhow::Result;
use delivery::{AckReplyHandler, CarbonCacheFollower, EndToEndAckLink, WrittenBatchIdCache};
use forwarder::pace::BandwidthBudget;
use forwarder::{LinkPacer, LinkWatch};
use futures_util::FutureExt as _;
use futures_util::future::try_join_all;
use metrics::NodeMetrics;
use pipeline::links::{BacklogSendTask, CollectLinkConfig, CollectLinkTask, ConsumerTask, FailoverConnector};
use pipeline::{SelfMetricLineTotals, SelfMetricsReporter};
use spool::{LinkIndex, QueueSubscribers, SUBSCRIBER_BACKOFF, SpoolHandle, SpoolReport};
use status::monitor::MonitoredLink;
use status::next_hop::NextHopDetails;
use tokio::time::{sleep, timeout};
use topology::model::{DatabaseUpstream, Link, private_queue_name, reply_queue_name};

use self::polls::SharedPollerResources;
use crate::node::admin::run_unless_paused;
use crate::node::context::NodeContext;
use crate::node::environment::NodeEnvironment;
use crate::node::heap;
use crate::node::job_spec::NodeJobSpec;
use crate::node::setup::NodeSetup;
use crate::node::task_group::TaskGroup;

/// How long a reload waits for the last acknowledgements from a broker queue that the agent stops using. Batches that
/// are still unacknowledged then return to the backlog.
const LAST_ACKS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often a reload checks whether the last acknowledgements have arrived.
const ACK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The running jobs.
pub(super) struct NodeJobRunner {
    environment: NodeEnvironment,
    running: Vec<RunningJob>,
    /// Keyed by link name. A restarted link keeps its watch, which preserves its counters and outage state.
    link_watches: HashMap<String, LinkWatch>,
    /// Keyed by backlog name.
    subscribers: HashMap<String, QueueSubscribers>,
    /// The links that have series on the Prometheus metrics endpoint.
    links_with_metrics: HashSet<String>,
    polls: SharedPollerResources,
}

struct RunningJob {
    job: NodeJobSpec,
    tasks: TaskGroup,
}

/// The context of one call to [`NodeJobRunner::start_missing_jobs`].
struct JobStartContext<'a> {
    setup: &'a NodeSetup,
    node: &'a NodeContext,
    /// The spool report at the time of the call.
    report: SpoolReport,
    /// The number of polls started so far.
    polls_started: u32,
}

impl NodeJobRunner {
    pub(super) async fn new(setup: &NodeSetup, environment: NodeEnvironment) -> Self {
        Self {
            environment,
            running: Vec::new(),
            link_watches: HashMap::new(),
            subscribers: HashMap::new(),
            links_with_metrics: HashSet::new(),
            polls: SharedPollerResources::load(&setup.spool.dir).await,
        }
    }

    pub(super) fn task_groups(&mut self) -> impl Iterator<Item = &mut TaskGroup> {
        self.running.iter_mut().map(|entry| &mut entry.tasks)
    }

    /// Stops the jobs of `old` that are not in `new`. Returns the backlogs of the jobs that keep running.
    pub(super) async fn stop_obsolete_jobs(
        &mut self,
        old: &NodeSetup,
        new: &NodeSetup,
        is_draining: bool,
        spool: &SpoolHandle,
    ) -> Result<Vec<String>> {
        // Each link sends the mesh name to its next hop, so renaming the mesh restarts all jobs.
        let is_same_mesh = old.mesh.name == new.mesh.name;
        let keeps_running =
            |job: &NodeJobSpec| is_same_mesh && new.active_jobs(is_draining).any(|new_job| new_job == job);
        let (ack_receivers, other_jobs): (Vec<_>, Vec<_>) = self
            .running
            .extract_if(.., |entry| !keeps_running(&entry.job))
            .partition(|entry| matches!(entry.job, NodeJobSpec::ReceiveAcks { .. }));

        // The receivers stop last, so that they can still read the acknowledgements for the last batches.
        shut_down_jobs(other_jobs).await?;
        let moved_backlogs = old.backlogs_leaving_broker_queue(new);
        if timeout(LAST_ACKS_TIMEOUT, wait_for_acks(spool, &moved_backlogs))
            .await
            .is_err()
        {
            tracing::debug!("timed out waiting for the last acknowledgements from the previous broker queue");
        }
        shut_down_jobs(ack_receivers).await?;

        Ok(self
            .running
            .iter()
            .flat_map(|entry| entry.job.backlog_names())
            .map(str::to_owned)
            .collect())
    }

    /// Stops all jobs. Links wait for the receipts of their batches in flight.
    pub(super) async fn shut_down(&mut self) -> Result<()> {
        shut_down_jobs(std::mem::take(&mut self.running)).await
    }

    /// Starts the jobs of `setup` that are not running yet. Returns the links of all jobs.
    pub(super) async fn start_missing_jobs(
        &mut self,
        setup: &NodeSetup,
        is_draining: bool,
        node: &NodeContext,
    ) -> Result<Vec<MonitoredLink>> {
        let report = node.spool.report().await?;
        let mut context = JobStartContext { setup, node, report, polls_started: 0 };

        for (name, &pace) in &setup.paces {
            self.get_or_create_watch(name, &context)
                .catch_up_pacer()
                .configure(pace);
        }

        let mut links = Vec::new();
        for job in setup.active_jobs(is_draining) {
            let is_running = self.running.iter().any(|entry| entry.job == *job);
            if !is_running {
                log_next_hops(job, setup);
                let tasks = self.start_job(job, &mut context);
                self.running.push(RunningJob { job: job.clone(), tasks });
            }

            for (name, next_hops) in links_with_next_hops(job, setup.host()) {
                links.push(MonitoredLink { watch: self.get_or_create_watch(name, &context), next_hops });
            }
        }
        Ok(links)
    }

    /// Removes the state of links that no longer belong to a job. Their stale series would keep an alert firing.
    pub(super) fn forget_removed_links(&mut self, metrics: &NodeMetrics) {
        let mut current_links = HashSet::new();
        for RunningJob { job, .. } in &self.running {
            current_links.extend(
                links_with_next_hops(job, None)
                    .into_iter()
                    .map(|(name, _)| name.to_owned()),
            );
            current_links.extend(job.backlog_names().into_iter().map(str::to_owned));
        }

        for name in self.links_with_metrics.difference(&current_links) {
            metrics.remove_link_series(name);
            self.link_watches.remove(name);
            self.subscribers.remove(name);
        }
        self.links_with_metrics = current_links;
    }

    /// One entry for each queue. Empty if the node does not serve subscribers.
    pub(super) fn subscribers(&self, setup: &NodeSetup) -> Arc<[QueueSubscribers]> {
        setup
            .spool
            .links
            .iter()
            .filter_map(|backlog| self.subscribers.get(&backlog.name).cloned())
            .collect()
    }

    fn start_job(&mut self, job: &NodeJobSpec, context: &mut JobStartContext<'_>) -> TaskGroup {
        let JobStartContext { setup, node, .. } = *context;
        let NodeContext {
            clock,
            metrics,
            spool,
            intake,
            peers,
            delivery,
            auth,
            admin_state,
            peer_query_config: _,
        } = node.clone();
        let mesh_name = setup.node.mesh.as_str();
        let node_name = setup.node.name.as_str();
        let job_name = job.name();
        let NodeEnvironment { stomp, graphite, graphite_web, .. } = self.environment.clone();
        let mut tasks = self.environment.new_task_group();

        match job {
            NodeJobSpec::Forward { link, backlogs, .. } => {
                if let Some(DatabaseUpstream::Prometheus(_)) = link.upstream.database() {
                    heap::raise_trim_threshold();
                }
                self.spawn_backlog_senders(link, backlogs, context, &mut tasks)
            }
            NodeJobSpec::ReceiveAcks { broker, upstream, backlog } => {
                let watch = self.get_or_create_watch(backlog, context);
                let receiver = AckReplyHandler {
                    acks: delivery.acks.clone(),
                    replays: delivery.replays.clone(),
                    watermark_tracker: delivery.watermarks.clone(),
                    clock,
                    spool,
                    broker: broker.clone(),
                    endpoint_health: watch.endpoint_health().clone(),
                    queue: reply_queue_name(mesh_name, node_name),
                    send_headers: upstream.send_headers.clone(),
                };
                let failover =
                    FailoverConnector::new(stomp, upstream, node_name, watch.endpoint_health()).for_replies();
                tasks.spawn(job_name, |stop| async move { receiver.run(failover, stop).await });
            }
            NodeJobSpec::ServeSubscribers { backlog, .. } => {
                let observer = metrics.link_observer(backlog, &setup.node.kind.to_string());
                observer.on_up_changed(false);

                let link_index = context.link_index(backlog);
                let subscribers =
                    QueueSubscribers::new(spool, link_index, SUBSCRIBER_BACKOFF, observer, clock);
                self.subscribers.insert(backlog.clone(), subscribers);
            }
            NodeJobSpec::Collect { from, origins } => {
                let config = CollectLinkConfig {
                    mesh: mesh_name,
                    node: node_name,
                    link: from,
                    origins: origins.clone(),
                };
                let collector = CollectLinkTask::new(config, intake, peers, delivery, clock);
                let watch = self.get_or_create_watch(&from.name, context);
                tasks.spawn_fallible(job_name, |stop| async move {
                    let run_collector = |stop| collector.run(Arc::clone(&stomp), &watch, stop).map(Ok);
                    run_unless_paused(run_collector, &watch, admin_state.subscribe(), stop).await
                });
            }
            NodeJobSpec::Consume(consumer) => {
                let watch = self.get_or_create_watch(&consumer.name, context);
                let mesh = setup.node.mesh.clone();
                let consumer_task = ConsumerTask {
                    mesh,
                    consumer: consumer.clone(),
                    intake,
                    peers,
                    delivery,
                    written_batches: WrittenBatchIdCache::default(),
                    clock,
                };
                tasks.spawn_fallible(job_name, |stop| async move {
                    consumer_task.run(stomp, graphite, spool, &watch, &stop).await
                });
            }
            NodeJobSpec::FollowCarbonCache(carbon) => {
                let mut links = Vec::new();
                for link in &carbon.links {
                    let watch = self.get_or_create_watch(&link.name, context);
                    links.push((link.clone(), watch.catch_up_pacer().clone()));
                }
                let follower = CarbonCacheFollower::new(
                    carbon.web.clone(),
                    links,
                    delivery.carbon_caches,
                    delivery.replays,
                );
                let node = node.clone();
                let find_long_names = move || super::long_names::find_long_names(node.clone());
                tasks.spawn_cancellable(job_name, follower.run(graphite_web, clock, find_long_names));
            }
            NodeJobSpec::Poll(poll) => self.polls.start_poll(poll, context, &mut tasks),
            NodeJobSpec::SelfMetrics => {
                let initial_totals =
                    SelfMetricLineTotals::from_report(&context.report, metrics.total_rejected_lines());
                let self_metrics = SelfMetricsReporter {
                    node: setup.node.name.clone(),
                    spool,
                    intake,
                    metrics,
                    clock,
                    watermark_tracker: delivery.watermarks.clone(),
                    last_totals: initial_totals,
                };
                tasks.spawn(job_name, |stop| self_metrics.run(stop));
            }
            NodeJobSpec::WatchCertificates(server_tls, link_tls) => {
                let identities = link_tls.iter().filter_map(|tls| tls.identity.clone()).collect();
                let mut ca_files: BTreeSet<_> = link_tls.iter().filter_map(|tls| tls.ca.clone()).collect();
                ca_files.extend(server_tls.as_ref().and_then(|tls| tls.client_ca.clone()));
                tasks.spawn(job_name, |stop| {
                    tls::watch_certificates(auth.certificates, identities, ca_files, clock, metrics, stop)
                });
            }
            NodeJobSpec::WatchUsers(_) => {
                tasks.spawn_cancellable(job_name, async move { auth.users.poll_hash_files().await });
            }
        }
        tasks
    }

    /// Starts a task for each backlog of `link`. They share its `max_rate` and `max_bandwidth`.
    fn spawn_backlog_senders(
        &mut self,
        link: &Link,
        backlogs: &[(String, String)],
        context: &JobStartContext<'_>,
        tasks: &mut TaskGroup,
    ) {
        let JobStartContext { setup, node, .. } = context;
        let pacer = LinkPacer::new(link.pacing.max_rate);
        let bandwidth = link.catch_up_bits_per_second().map(BandwidthBudget::new);

        for (name, destination) in backlogs {
            let link_index = context.link_index(name);
            let watch = self.get_or_create_watch(name, context);
            let config = &setup.spool.links[link_index];
            let acks = config.acknowledged_queue().map(|broker_queue| EndToEndAckLink {
                acks: node.delivery.acks.clone(),
                name: name.clone(),
                broker: link.to.concat(),
                broker_queue: broker_queue.to_owned(),
                private_queue: private_queue_name(&setup.node.mesh, destination),
                settings: link.clone(),
                spool: node.spool.clone(),
                link_index,
                pacer: watch.catch_up_pacer().clone(),
                endpoint_health: watch.endpoint_health().clone(),
            });

            let sender = BacklogSendTask {
                mesh: setup.node.mesh.clone(),
                node: setup.node.name.clone(),
                link: link.clone(),
                destination: destination.clone(),
                spool: node.spool.clone(),
                backlog: link_index,
                pacer: pacer.for_another_queue(),
                bandwidth: bandwidth.clone(),
                intake: node.intake.clone(),
                sender_status: node.peers.sender_status_feed(),
                watermarks: node.delivery.watermarks.subscribe(name),
                acks,
                generate_run: self.environment.generate_epoch,
                watch,
                network: Arc::clone(&self.environment.graphite),
                contact_observer: node.delivery.replays.observe_link(name, &node.clock),
            };

            let stomp = Arc::clone(&self.environment.stomp);
            let desired_state = node.admin_state.subscribe();
            tasks.spawn_fallible(format!("link {name}"), |stop| async move {
                let run_sender = |stop| sender.run(stomp.clone(), stop);
                run_unless_paused(run_sender, &sender.watch, desired_state, stop).await
            });
        }
    }

    /// Returns the watch of the link `name`, and creates it on first use.
    fn get_or_create_watch(&mut self, name: &str, context: &JobStartContext<'_>) -> LinkWatch {
        if let Some(watch) = self.link_watches.get(name) {
            return watch.clone();
        }

        let JobStartContext { setup, node, report, .. } = context;
        let observer = node.metrics.link_observer(name, &setup.node.kind.to_string());
        let link_report = report.links.iter().find(|link| link.name == name);
        let last_confirmed_at = link_report.and_then(|link| link.confirmed_ms);
        let watch =
            LinkWatch::new(name, node.clock.clone(), observer).with_last_confirmation(last_confirmed_at);

        // The status must show a pause even before the link task has started.
        if let Some(paused_since) = node.admin_state.subscribe().borrow().paused_since(name) {
            watch.mark_paused(paused_since);
        }

        self.link_watches.insert(name.to_owned(), watch.clone());
        watch
    }
}

fn log_next_hops(job: &NodeJobSpec, setup: &NodeSetup) {
    for (name, next_hops) in links_with_next_hops(job, setup.host()) {
        let addresses: Vec<_> = next_hops
            .into_iter()
            .flat_map(|next_hop| next_hop.addresses)
            .collect();
        tracing::info!(addresses = addresses.join(", "), "link {name}: starting");
    }
}

/// Stops `jobs` concurrently, and waits until their tasks have exited.
async fn shut_down_jobs(jobs: Vec<RunningJob>) -> Result<()> {
    try_join_all(jobs.into_iter().map(|job| job.tasks.shut_down())).await?;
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
fn links_with_next_hops<'j>(job: &'j NodeJobSpec, host: Option<&str>) -> Vec<(&'j str, Vec<NextHopDetails>)> {
    match job {
        NodeJobSpec::Forward { link, backlogs, .. } => backlogs
            .iter()
            .map(|(name, _)| (&**name, vec![NextHopDetails::from_link(link, host)]))
            .collect(),
        NodeJobSpec::Collect { from, .. } => vec![(&from.name, vec![NextHopDetails::from_collect(from)])],
        NodeJobSpec::Consume(consumer) => {
            vec![(&consumer.name, NextHopDetails::for_consumer(consumer, host))]
        }
        _ => Vec::new(),
    }
}

impl JobStartContext<'_> {
    /// The index of a backlog in the spool.
    fn link_index(&self, backlog: &str) -> LinkIndex {
        // The jobs and the spool of a setup have the same backlogs.
        let index = self.setup.spool.links.iter().position(|link| link.name == backlog);
        index.map(LinkIndex).unwrap_or_default()
    }
}
