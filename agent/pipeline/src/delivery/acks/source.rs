//! Connects one run of a link to its acknowledgements: it paces the link's source, and supplies its sink's requests.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use forwarder::endpoints::EndpointHealth;
use forwarder::pace::CatchUpPacer;
use forwarder::sink::stomp::EndToEndAckRequester;
use forwarder::wire::EndToEndAckRequest;
use forwarder::{Batch, Clock, Epoch, Lane, Lease, LinkState, LinkWatch, Receipt, Source, SourceError};
use spool::{LinkIndex, LinkMode, SpoolHandle};
use tokio::time::{Instant, timeout};
use topology::model::{Link, LinkEncoding};

use super::negotiation::{LinkObservation, ModeNegotiation};
use super::window::POLL_INTERVAL;
use super::{AckTracker, LinkAckState, ReplyQueueDirection};

/// A batch of this age counts as delayed, even if it is marked as fresh. This matters for a link in strict order, which
/// leases all its batches, new or old, from [`Lane::Backlog`].
const MIN_DELAYED_BATCH_AGE: Duration = Duration::from_secs(10);
/// A window holds at least this many columnar messages per reader, so that all readers stay busy and acknowledge often.
const MESSAGES_PER_READER: usize = 4;
/// How often a link reconsiders its mode while no replies arrive.
const MODE_UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// A link to a broker that expects end-to-end acknowledgements for one of its queues.
#[derive(Clone)]
pub struct EndToEndAckLink {
    /// Reports whether replies are arriving.
    pub acks: AckTracker,
    /// The name of the backlog.
    pub name: String,
    /// The broker's name in the topology.
    pub broker: String,
    /// The link's settings from the topology.
    pub settings: Link,
    /// Retains the unacknowledged batches.
    pub spool: SpoolHandle,
    /// The backlog's index in `spool`.
    pub link_index: LinkIndex,
    /// The backlog's pacer, which follows the readers if they set the pace.
    pub pacer: CatchUpPacer,
    /// The link's record of its outages.
    pub endpoint_health: EndpointHealth,
    /// The node's clock.
    pub clock: Clock,
}

impl fmt::Debug for EndToEndAckLink {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("EndToEndAckLink").field(&self.name).finish()
    }
}

impl EndToEndAckLink {
    /// Call this before the first message of `run` is sent.
    pub(crate) fn start_run(&self, run: Epoch) {
        self.spool.record_link_run_start(self.link_index, run);

        self.pacer.set_feedback(None);

        // Only what is known about the readers carries over from the previous run.
        self.with_state(|state| {
            let readers = std::mem::take(&mut state.readers);
            let negotiation = state.negotiation.take().unwrap_or_else(ModeNegotiation::new);
            *state = LinkAckState {
                readers,
                negotiation: self.settings.negotiates_acks.then_some(negotiation),
                run: Some(run),
                pacer: self.pacer.clone(),
                endpoint_health: self.endpoint_health.clone(),
                ..LinkAckState::default()
            };
        });
        self.update_mode(Duration::ZERO);
    }

    /// Keeps the mode up to date while the link that `watch` describes is running.
    pub(crate) async fn negotiate(&self, watch: &LinkWatch) -> Infallible {
        loop {
            let started_at = Instant::now();
            timeout(MODE_UPDATE_INTERVAL, self.acks.reply_received.notified())
                .await
                .ok();

            // Neither an outage nor a suspended process says anything about the readers.
            let was_cut_off = self
                .endpoint_health
                .cut_off_at()
                .is_some_and(|time| time >= started_at);
            if watch.status().state == LinkState::Up && !was_cut_off {
                self.update_mode(started_at.elapsed().min(MODE_UPDATE_INTERVAL));
            } else {
                self.update_mode(Duration::ZERO);
            }
        }
    }

    /// Passes what has happened to the negotiation, and applies the resulting mode.
    fn update_mode(&self, connected_for: Duration) {
        let is_denied = self.is_reply_queue_rejected();
        let findings = self.spool.take_ack_findings(self.link_index);
        let sends_text = self.settings.encoding == LinkEncoding::Plain;

        self.with_state(|state| {
            let observation = LinkObservation {
                connected_for,
                has_reply: std::mem::take(&mut state.has_new_reply),
                is_denied,
                may_be_shared: sends_text && !state.has_failing_reader(),
                findings,
            };

            let previous_mode = state.mode();
            if let Some(negotiation) = &mut state.negotiation {
                negotiation.observe(observation, Instant::now());
            }
            let mode = state.mode();
            let suspects_sharing = state
                .negotiation
                .as_ref()
                .is_some_and(ModeNegotiation::suspects_sharing);
            self.spool.set_link_mode(self.link_index, mode, suspects_sharing);

            if mode != previous_mode {
                tracing::info!(link = self.name, %mode, "the link has changed its mode");
            }
            if mode != previous_mode && mode != LinkMode::EndToEnd {
                self.pacer.set_feedback(None);
            }
            if mode.has_given_up_on_replies() {
                state.established_at = None;
            }
        });
    }

    /// For how long the link has been waiting for its readers without any acknowledgement.
    pub(crate) fn reader_silence(&self) -> Duration {
        let silence = self.with_state(|state| {
            state.discount_outages();
            (state.mode() == LinkMode::EndToEnd).then(|| state.window.silence(Instant::now()))
        });
        silence.flatten().unwrap_or_default()
    }

    /// Whether the link chooses between columnar messages and text by itself.
    fn negotiates_encoding(&self) -> bool {
        !self.settings.is_encoding_explicit
    }

    /// False if the link does not negotiate.
    fn check_negotiation(&self, condition: fn(&ModeNegotiation) -> bool) -> bool {
        self.with_state(|state| state.negotiation.as_ref().is_some_and(condition))
            .unwrap_or(false)
    }

    /// Waits briefly for the broker's response to the reply queue. A reader keeps its own copy only of the messages that
    /// request no acknowledgement, so a link that is about to be denied must not request any. Cancel-safe.
    async fn wait_for_reply_queue(&self) {
        while self.check_negotiation(ModeNegotiation::expects_verdict) {
            let verdict = self
                .acks
                .wait_for_reply_queue_verdict(&self.broker, ReplyQueueDirection::Receive);
            if timeout(POLL_INTERVAL, verdict).await.is_ok() {
                return self.update_mode(Duration::ZERO);
            }
        }
    }

    /// Runs `action` on the link's state under the lock. Returns `None` if a reload has removed the link.
    fn with_state<T>(&self, action: impl FnOnce(&mut LinkAckState) -> T) -> Option<T> {
        let mut node_state = self.acks.state.lock();
        let link_state = node_state.links.get_mut(&self.name)?;
        Some(action(link_state))
    }

    /// Whether the broker does not let this agent read its reply queue.
    fn is_reply_queue_rejected(&self) -> bool {
        self.acks
            .may_use_reply_queues(&self.broker, ReplyQueueDirection::Receive)
            == Some(false)
    }

    /// Waits until `lane` may send more. Cancel-safe.
    async fn wait_for_window(&self, lane: Lane, is_catching_up: bool) {
        loop {
            // Subscribe before polling, so that a reply in between is not missed.
            let next_reply = self.acks.reply_received.notified();

            let is_fallback = self.acks.mode(&self.name) != Some(LinkMode::EndToEnd);
            if is_fallback && !self.check_negotiation(ModeNegotiation::expects_first_reply) {
                return;
            }

            let is_open = self.with_state(|state| {
                // Fresh metrics never wait for readers that may be unable to acknowledge.
                if !is_catching_up && !state.window.has_replies() {
                    return true;
                }
                state.discount_outages();
                state.window.poll_may_send(lane, Instant::now())
            });
            if is_open.unwrap_or(true) {
                return;
            }

            // No reply can arrive, so only the default pace limits the link.
            if self.is_reply_queue_rejected() {
                self.pacer.set_feedback(None);
                return;
            }

            // The broker buffers what the spool cannot keep, and what an intermittent link cannot send later.
            let is_bursting = lane == Lane::Backlog && self.pacer.is_bursting();
            if is_bursting || self.spool.unacked_summary(self.link_index).is_overflowing {
                return;
            }

            timeout(POLL_INTERVAL, next_reply).await.ok();
        }
    }

    fn is_batch_delayed(&self, batch: &Batch) -> bool {
        batch.lane() == Lane::Backlog
            || self.clock.now().since(batch.accepted_time_range().last) >= MIN_DELAYED_BATCH_AGE
    }
}

/// Supplies the requests for the session that carries one lane of a link.
#[derive(Debug)]
pub(crate) struct LaneAckRequester {
    pub(crate) link: EndToEndAckLink,
    pub(crate) lane: Lane,
}

impl EndToEndAckRequester for LaneAckRequester {
    /// Requests nothing while the reply queue cannot be read, because it would only fill up.
    fn ack_request(&self) -> Option<EndToEndAckRequest> {
        let is_urgent = self.link.with_state(|state| state.window.is_over_half_full())?;
        if self.link.is_reply_queue_rejected() {
            return None;
        }

        Some(EndToEndAckRequest {
            is_urgent,
            oldest_unacked: self.link.spool.unacked_summary(self.link.link_index).oldest,
        })
    }

    fn take_due_heartbeat_lanes(&self, has_new_watermark: bool) -> Vec<Lane> {
        let has_silent_reader = self
            .link
            .with_state(|state| state.has_silent_reader())
            .unwrap_or(true);
        self.link
            .spool
            .set_silent_reader(self.link.link_index, has_silent_reader);

        let unacked_lanes = self.link.spool.unacked_summary(self.link.link_index).lanes;
        self.link
            .with_state(|state| state.take_due_heartbeats(has_new_watermark, unacked_lanes))
            .unwrap_or_default()
    }

    fn columnar_message_bytes(&self) -> Option<usize> {
        self.link.with_state(|state| {
            if self.link.negotiates_encoding() && !state.is_read_only_by_nodes() {
                return None;
            }

            let messages_per_window = MESSAGES_PER_READER * state.readers.len().max(1);
            Some(state.window.limit_bytes(self.lane) / messages_per_window)
        })?
    }

    fn fallback_encoding(&self, batch: &Batch) -> LinkEncoding {
        if !self.link.negotiates_encoding() {
            return LinkEncoding::RemoteWrite;
        }

        // Text would lose data that the database can store. That is the lesser evil only if another program evidently
        // takes some of the messages.
        let is_shared = self.link.acks.mode(&self.link.name) == Some(LinkMode::Shared);
        if self.link.settings.leads_to_remote_write && !is_shared && batch.loses_data_as_lines() {
            return LinkEncoding::RemoteWrite;
        }
        LinkEncoding::Plain
    }
}

/// A source that is paced by the acknowledgements of `link`, if there is one.
pub(crate) struct AckPacedSource<'a, S> {
    source: S,
    lane: Lane,
    link: Option<&'a EndToEndAckLink>,
    /// Whether the last batch that was leased held delayed metrics. Always false in the fresh lane.
    is_catching_up: bool,
    /// Whether the last attempt to lease found the window closed.
    is_window_closed: bool,
}

impl<'a, S> AckPacedSource<'a, S> {
    pub(crate) fn new(source: S, lane: Lane, link: Option<&'a EndToEndAckLink>) -> Self {
        Self {
            source,
            lane,
            link,
            is_catching_up: false,
            is_window_closed: false,
        }
    }
}

impl<S: Source> Source for AckPacedSource<'_, S> {
    async fn lease(&mut self) -> Result<Lease, SourceError> {
        let Some(link) = self.link else {
            return self.source.lease().await;
        };
        self.is_window_closed = true;
        link.wait_for_reply_queue().await;
        link.wait_for_window(self.lane, self.is_catching_up).await;
        self.is_window_closed = false;

        let lease = self.source.lease().await?;
        self.is_catching_up = self.lane == Lane::Backlog && link.is_batch_delayed(lease.batch());
        link.with_state(|state| state.window.on_leased(self.lane, lease.batch().weight()));
        Ok(lease)
    }

    async fn confirm(&mut self, lease: Lease, receipt: Receipt) -> Result<(), SourceError> {
        if let Some(link) = self.link
            && let Some(send_seq) = receipt.send_seq
        {
            // The batch's own lane sets its priority at the broker. In strict order it can differ from `self.lane`.
            let batch_lane = lease.batch().lane();
            let bytes = lease.batch().weight();
            link.with_state(|state| {
                state
                    .window
                    .on_broker_receipt(self.lane, send_seq.number, batch_lane, bytes, Instant::now())
            });
        }

        self.source.confirm(lease, receipt).await
    }

    fn set_waiting_since(&mut self, since: Option<Instant>) {
        let is_idle = since.is_none();
        if is_idle && let Some(link) = self.link {
            link.with_state(|state| state.window.clear_unconfirmed_bytes(self.lane));
        }

        self.source.set_waiting_since(since);
    }

    fn is_blocked_on_receipts(&self) -> bool {
        self.is_window_closed || self.source.is_blocked_on_receipts()
    }

    fn back_off(&mut self, lease: Lease) {
        self.source.back_off(lease);
    }

    async fn set_aside(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.set_aside(lease, reason).await
    }

    async fn defer_remainder(&mut self, lease: Lease, reason: &str) -> Result<(), SourceError> {
        self.source.defer_remainder(lease, reason).await
    }
}
