//! Sends one backlog of an agent to its next hop.

use std::convert::Infallible;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use delivery::{AckPacedSource, EndToEndAckLink, LaneAckRequester, LinkContactObserver};
use forwarder::pace::BandwidthBudget;
use forwarder::sink::graphite::GraphiteSocketConnector;
use forwarder::sink::stomp::queue::check_may_send;
use forwarder::sink::stomp::{
    DEFAULT_RECEIPT_TIMEOUT, DEFAULT_WINDOW_BYTES, EndToEndAckRequester, StompSendWindow, StompSink,
    StompSinkSettings, send_side_heartbeats,
};
use forwarder::wire::{OutgoingWatermarkFeed, OwnStatusFeed, SendSeqCounter};
use forwarder::{
    Connect, Epoch, Lane, LinkPacer, LinkWatch, PacedSource, PoisonDetector, ReconnectBackoff, Sink,
    pump_with_reconnect,
};
use futures_util::future::join_all;
use spool::{LinkIndex, LinkMode, SpoolHandle, SpoolSource};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::model::{Link, LinkEncoding, StompUpstream, Upstream};

use crate::ingest::intake::Intake;
use crate::links::failover::{FailoverConnector, StompDialer};
use crate::links::uplink::{
    BacklogConnectionTrigger, DatabaseConnector, DatabaseSendJob, OnDemandUplink, StompUplink,
};

/// The retry interval for sending watermarks to an agent in a failover list.
const WATERMARK_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between the heartbeats for the readers that do not read the private queue.
const SIDE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);
const REQUEUE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Sends one backlog over dedicated connections.
pub struct BacklogSendTask {
    /// The name of the mesh.
    pub mesh: String,
    /// The name of this agent.
    pub node: String,
    /// The link's settings from the topology.
    pub link: Link,
    /// The queue at the next hop.
    pub destination: String,
    /// The spool that holds the backlog.
    pub spool: SpoolHandle,
    /// The index of the backlog in the spool.
    pub backlog: LinkIndex,
    /// Enforces `max_rate`, together with the other backlogs of the link.
    pub pacer: LinkPacer,
    /// The link's `max_bandwidth`, which its backlogs also share.
    pub bandwidth: Option<BandwidthBudget>,
    /// Stores the metrics that a database rejects.
    pub intake: Intake,
    /// This agent's backlog size and current time, reported to the next hop.
    pub sender_status: OwnStatusFeed,
    /// Reports to the next hop the time up to which the backlog is confirmed.
    pub watermarks: OutgoingWatermarkFeed,
    /// Set if the backlog expects end-to-end acknowledgements.
    pub acks: Option<EndToEndAckLink>,
    /// Generates the ID of a run. It must be unguessable, because it authenticates the replies.
    pub generate_run: fn() -> io::Result<Epoch>,
    /// Receives the link's state and counters.
    pub watch: LinkWatch,
    /// Opens connections to Graphite.
    pub network: Arc<dyn GraphiteSocketConnector>,
    /// Is told about deliveries to a database, and about breaks in the contact with it.
    pub contact_observer: Arc<LinkContactObserver>,
}

/// Sends the lanes of a backlog to a database until `stop`.
struct BacklogLaneSender<'a> {
    sender: &'a BacklogSendTask,
    stop: CancellationToken,
}

impl DatabaseSendJob for BacklogLaneSender<'_> {
    type Output = Result<()>;

    async fn run<C: Connect<Session: Sink> + Sync>(
        self,
        new_uplink: impl Fn() -> C + Send + Sync,
    ) -> Result<()> {
        self.sender.send_lanes(|_| new_uplink(), &self.stop).await
    }
}

impl BacklogSendTask {
    /// Sends the backlog until `stop`.
    pub async fn run(&self, dialer: Arc<dyn StompDialer>, stop: CancellationToken) -> Result<()> {
        self.watch
            .catch_up_pacer()
            .set_bandwidth_budget(self.bandwidth.clone());

        let reader_silence = || {
            self.acks
                .as_ref()
                .map(EndToEndAckLink::reader_silence)
                .unwrap_or_default()
        };
        tokio::select! {
            biased;
            result = self.send(dialer, stop) => result,
            never = self.watch.report_outages_to_pacer(reader_silence) => match never {},
        }
    }

    async fn send(&self, dialer: Arc<dyn StompDialer>, stop: CancellationToken) -> Result<()> {
        match &self.link.upstream {
            Upstream::Stomp(upstream) => self.send_over_stomp(dialer, upstream, &stop).await,
            Upstream::Database(database) => {
                let connector = DatabaseConnector {
                    name: self.watch.name().to_owned(),
                    database: database.clone(),
                    pacing: self.link.pacing,
                    health: self.watch.endpoint_health().clone(),
                    network: Arc::clone(&self.network),
                    intake: self.intake.clone(),
                    contact_observer: Arc::clone(&self.contact_observer),
                    default_hold: (!self.link.is_hold_explicit).then(|| (self.spool.clone(), self.backlog)),
                };
                connector.run_send_job(BacklogLaneSender { sender: self, stop }).await
            }
        }
    }

    /// Sends the backlog to a broker or an agent until `stop`.
    async fn send_over_stomp(
        &self,
        dialer: Arc<dyn StompDialer>,
        upstream: &StompUpstream,
        stop: &CancellationToken,
    ) -> Result<()> {
        let failover = FailoverConnector::new(dialer, upstream, &self.node, self.watch.endpoint_health());
        if let Some(acks) = &self.acks {
            while self.send_until_move(acks, &failover, upstream, stop).await? {}
            return Ok(());
        }

        let send_seqs = if upstream.is_agent {
            None
        } else {
            stop.run_until_cancelled(self.wait_for_requeue()).await;
            Some(SendSeqCounter::new((self.generate_run)()?))
        };
        let settings = |lane| self.stomp_settings(upstream, lane, send_seqs.clone());
        let new_uplink = |lane| StompUplink::new(failover.clone(), settings(lane), settings(Lane::Fresh));

        tokio::select! {
            biased;
            result = self.send_lanes(new_uplink, stop) => result,
            never = self.send_failover_watermarks(&failover, upstream) => match never {},
        }
    }

    /// Sends one run to the named queue or to the private queue, until `stop` or until the link moves to the other.
    /// Returns whether it has moved.
    async fn send_until_move(
        &self,
        acks: &EndToEndAckLink,
        failover: &FailoverConnector,
        upstream: &StompUpstream,
        stop: &CancellationToken,
    ) -> Result<bool> {
        let run = (self.generate_run)()?;
        let send_seqs = SendSeqCounter::new(run);
        let is_private = acks.start_run(run, &send_seqs).await;

        let named_settings = |lane| self.stomp_settings(upstream, lane, Some(send_seqs.clone()));
        let settings = |lane| {
            let mut settings = named_settings(lane);
            if is_private {
                settings.queue.clone_from(&acks.private_queue);
                settings.avoids_empty_messages = false;
                if !self.link.is_encoding_explicit {
                    settings.encoding = LinkEncoding::Columnar;
                }
            }
            settings
        };
        let new_uplink = |lane| StompUplink::new(failover.clone(), settings(lane), settings(Lane::Fresh));
        let probe = || async {
            let connection = failover.clone().connect().await.ok()?;
            Some(check_may_send(connection, &acks.private_queue, &upstream.send_headers).await)
        };

        // Only the named queue reaches every reader. One that is silent may be new, and needs a run for its replies.
        let serve_named_queue = async {
            loop {
                sleep(SIDE_HEARTBEAT_INTERVAL).await;
                if let Some((copies, needs_watermarks)) = acks.due_side_heartbeats()
                    && let Ok(connection) = failover.clone().connect().await
                {
                    let mut settings = named_settings(Lane::Fresh);
                    if !needs_watermarks {
                        settings.watermarks = OutgoingWatermarkFeed::default();
                    }
                    send_side_heartbeats(connection, &settings, run, copies).await.ok();
                }
            }
        };

        let stop_run = stop.child_token();
        let mut sending = Box::pin(self.send_lanes(new_uplink, &stop_run));
        tokio::select! {
            biased;
            result = &mut sending => return result.map(|()| false),
            () = acks.wait_for_move(is_private, probe) => stop_run.cancel(),
            () = serve_named_queue, if is_private => {}
        }

        // The outstanding receipts still belong to the old queue.
        sending.await?;
        if is_private {
            self.spool.set_link_mode(self.backlog, LinkMode::Denied);
            stop.run_until_cancelled(self.wait_for_requeue()).await;
        }

        let queue = if is_private { "named" } else { "private" };
        tracing::info!("link {}: moving to the {queue} queue", acks.name);
        acks.acks.private_queues.set(&acks.broker_queue, !is_private).await;
        Ok(true)
    }

    /// Waits until the spool has requeued the batches whose acknowledgements the link no longer awaits. In strict order,
    /// they must go first.
    async fn wait_for_requeue(&self) {
        while let Ok(report) = self.spool.report().await
            && report
                .links
                .iter()
                .any(|link| link.name == self.watch.name() && link.unacknowledged.batches > 0)
        {
            sleep(REQUEUE_POLL_INTERVAL).await;
        }
    }

    /// Sends watermarks to every agent in a failover list. A standby agent may still have batches, and needs to know
    /// that no older batches will arrive.
    async fn send_failover_watermarks(
        &self,
        failover: &FailoverConnector,
        upstream: &StompUpstream,
    ) -> Infallible {
        let has_standby_agents = upstream.is_agent && self.link.to.len() > 1;
        if !has_standby_agents {
            pending::<()>().await;
        }

        let send_to_endpoint = async |index| {
            loop {
                if let Ok(connection) = failover.connect_to_endpoint(index).await {
                    // The sink sends the watermarks while it is polled.
                    let send_seqs = None;
                    let settings = self.stomp_settings(upstream, Lane::Fresh, send_seqs);
                    let mut sink = StompSink::new(connection, settings);
                    while sink.next_event().await.is_ok() {}
                }
                sleep(WATERMARK_RETRY_INTERVAL).await;
            }
        };

        let _: Vec<Infallible> = join_all((0..upstream.endpoints.len()).map(send_to_endpoint)).await;
        pending().await
    }

    fn stomp_settings(
        &self,
        upstream: &StompUpstream,
        lane: Lane,
        send_seqs: Option<SendSeqCounter>,
    ) -> StompSinkSettings {
        StompSinkSettings {
            queue: self.destination.clone(),
            mesh: self.mesh.as_str().into(),
            node: self.node.as_str().into(),
            encoding: self.link.encoding,
            is_agent: upstream.is_agent,
            avoids_empty_messages: upstream.is_external,
            send_headers: upstream.send_headers.clone(),
            window: StompSendWindow::new(lane),
            window_bytes: DEFAULT_WINDOW_BYTES,
            receipt_timeout: DEFAULT_RECEIPT_TIMEOUT,
            sender_status: self.sender_status.clone(),
            watermarks: if lane == Lane::Fresh {
                self.watermarks.clone()
            } else {
                OutgoingWatermarkFeed::default()
            },
            send_seqs,
            acks: self.ack_requester(lane),
            bandwidth: self.bandwidth.clone(),
            batch_sent: Arc::default(),
        }
    }

    fn ack_requester(&self, uplink_lane: Lane) -> Option<Arc<dyn EndToEndAckRequester>> {
        let link = self.acks.clone()?;
        // With strict ordering, all batches are leased from the backlog lane.
        let lane = if self.link.pacing.fresh_first {
            uplink_lane
        } else {
            Lane::Backlog
        };
        Some(Arc::new(LaneAckRequester { link, lane }))
    }

    /// Sends each lane over its own uplink. The backlog lane is connected only while there is a backlog. With strict
    /// ordering, the uplink of the fresh lane carries everything.
    pub(crate) async fn send_lanes<C: Connect<Session: Sink> + Sync>(
        &self,
        new_uplink: impl Fn(Lane) -> C,
        stop: &CancellationToken,
    ) -> Result<()> {
        if !self.link.pacing.fresh_first {
            return self
                .send_lane(Lane::Backlog, new_uplink(Lane::Fresh), &self.watch, stop)
                .await;
        }

        let demand = BacklogConnectionTrigger::new(self.spool.clone(), self.backlog, self.watch.clone());
        let backlog_watch = self.watch.for_backlog();
        tokio::try_join!(
            self.send_lane(Lane::Fresh, new_uplink(Lane::Fresh), &self.watch, stop),
            self.send_lane(
                Lane::Backlog,
                OnDemandUplink { uplink: new_uplink(Lane::Backlog), demand },
                &backlog_watch,
                stop
            ),
        )?;
        Ok(())
    }

    async fn send_lane(
        &self,
        lane: Lane,
        uplink: impl Connect<Session: Sink>,
        watch: &LinkWatch,
        stop: &CancellationToken,
    ) -> Result<()> {
        let source = SpoolSource::new(self.spool.clone(), self.backlog, lane)
            .with_pacer(watch.catch_up_pacer().clone());
        let source = AckPacedSource::new(source, lane, self.acks.as_ref());
        let mut source = PacedSource::new(source, lane, self.pacer.clone());
        // A STOMP sink charges the budget itself, because only it knows the encoded size.
        if self.link.upstream.database().is_some() {
            source = source.with_plaintext_budget(self.bandwidth.clone());
        }

        let is_ordered = !self.link.pacing.fresh_first;
        pump_with_reconnect(
            &mut source,
            uplink,
            ReconnectBackoff::default(),
            PoisonDetector::new(is_ordered),
            watch,
            stop,
        )
        .await?;
        Ok(())
    }
}
