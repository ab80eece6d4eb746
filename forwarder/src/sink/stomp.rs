//! The STOMP sink. Each SEND is persistent, and only its own RECEIPT confirms it. A SEND to a broker may combine
//! several batches.
//!
//! This sink does not retry. Once the session has closed, dropping the sink releases its leases.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::model;

use crate::batch::{Batch, Lane, Lease, MAX_BATCH_RAW_BYTES, MAX_COLUMNAR_RAW_BYTES, Receipt};
use crate::connect::SendProgressCallback;
use crate::link_error::BrokerErrorKind::{AccessRefused, NoPermission};
use crate::link_error::{ClassifyLinkError as _, LinkErrorKind};
use crate::pace::BandwidthBudget;
use crate::sink::{Sink, SinkError, SinkEvent};
use crate::stomp::{
    ReceiptOrMessageFrame, StompClientConnection, UpstreamReceiptFrame, UpstreamSessionError,
};
use crate::window::AckLatencySample;
use crate::wire::{
    self, EndToEndAckRequest, OutgoingWatermarkFeed, OwnStatusFeed, SendSeq, SendSeqCounter, WireEncodedBatch,
};
use coalescing::CoalescingSend;
use declarations::QueueRedeclarer;
pub use watermarks::{
    HEARTBEAT_CHECK_INTERVAL, PROBE_MESSAGES, probe_with_empty_watermarks, send_side_heartbeats,
};
use watermarks::{PROBE_RECEIPT, WatermarkTrigger};
pub use window::StompSendWindow;

mod coalescing;
mod declarations;
pub mod queue;
mod watermarks;
mod window;

/// How long closing the session may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// An unconfirmed SEND is resent once a SEND that was sent this much later gets a receipt. RabbitMQ 4.4 does not
/// respond to a SEND that its queue rejects.
const OVERTAKEN_SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// Makes Artemis create a queue that retains metrics until a consumer connects. Without this header, Artemis drops them
/// while there is no subscriber. Other brokers ignore it.
const ANYCAST_HEADER: (&str, &str) = ("destination-type", "ANYCAST");
/// `send` returns once at most this many bytes are waiting to be written, so several full batches can share one write.
const MAX_QUEUED_BYTES: usize = 256 * 1024;
/// On the thinnest path, one message of this size takes fewer bytes than two batches in separate messages.
const MIN_COLUMNAR_RAW_BYTES: usize = 2 * MAX_BATCH_RAW_BYTES;
/// The size of columnar messages without end-to-end acknowledgements, where the readers' speed is unknown.
const UNPACED_COLUMNAR_RAW_BYTES: usize = MAX_COLUMNAR_RAW_BYTES / 2;

/// Decides what a session requests from the nodes that read its broker queue.
pub trait EndToEndAckRequester: fmt::Debug + Send + Sync {
    /// The request for the next message with metrics, or `None` if its receipt settles it.
    fn ack_request(&self) -> Option<EndToEndAckRequest>;

    /// The request for the next heartbeat, or `None` if replies cannot be received.
    fn heartbeat_request(&self) -> Option<EndToEndAckRequest>;

    /// Called if the session ends because its user may not send to the queue.
    fn on_missing_permission(&self, error: &str);

    /// The lane of each heartbeat to send now. Called for each new watermark, and every [`HEARTBEAT_CHECK_INTERVAL`] in
    /// between.
    fn take_due_heartbeat_lanes(&self, has_new_watermark: bool) -> Vec<Lane>;

    /// The raw size of a columnar message that suits the readers' speed, if it is known.
    fn columnar_message_bytes(&self) -> Option<usize>;

    /// Whether text would lose data in `batch` that the database can store, and the user has not asked for text.
    fn must_not_be_text(&self, batch: &Batch) -> bool;
}

/// The destination, the headers and the limits of a sink.
#[derive(Debug, Clone)]
pub struct StompSinkSettings {
    /// The destination of each SEND.
    pub queue: String,
    /// The name of the mesh.
    pub mesh: Arc<str>,
    /// The name of this node.
    pub node: Arc<str>,
    /// The encoding of bodies.
    pub encoding: model::LinkEncoding,
    /// Whether the upstream is an agent.
    pub is_agent: bool,
    /// Whether a watermark has a line as its body, for the sake of other programs that read the queue.
    pub avoids_empty_messages: bool,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Limits the weight of the batches in flight.
    pub window: StompSendWindow,
    /// The limit on body bytes in flight. Once it is reached, the sink is full.
    pub window_bytes: usize,
    /// The session times out if batches are in flight and no receipt arrives for this long. The timeout is suspended
    /// while bytes are still being transmitted.
    pub receipt_timeout: Duration,
    /// This node's backlog and clock.
    pub sender_status: OwnStatusFeed,
    /// Provides the watermarks up to which the backlog is confirmed.
    pub watermarks: OutgoingWatermarkFeed,
    /// Assigns send sequence numbers to SENDs to a broker.
    pub send_seqs: Option<SendSeqCounter>,
    /// Set if the link uses end-to-end acknowledgements.
    pub acks: Option<Arc<dyn EndToEndAckRequester>>,
    /// Is charged for each SEND, if the link has a `max_bandwidth`.
    pub bandwidth: Option<BandwidthBudget>,
    /// Notified each time a batch is sent.
    pub batch_sent: Arc<Notify>,
}

/// The default [`StompSinkSettings::window_bytes`]. It sustains 40 MB/s at a round-trip time of 100 ms.
pub const DEFAULT_WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// The default [`StompSinkSettings::receipt_timeout`].
pub const DEFAULT_RECEIPT_TIMEOUT: Duration = Duration::from_secs(60);

/// A SEND that is awaiting its receipt.
struct InFlightSend {
    leases: Vec<Lease>,
    send_seq: Option<SendSeq>,
    body_bytes: usize,
    /// The weight of all batches in flight when it was sent.
    weight_in_flight: usize,
    sent_at: Instant,
}

/// The event that ended a wait on the session.
enum StompSinkWakeup {
    Frame(ReceiptOrMessageFrame),
    Flushed,
    NewWatermark,
    HeartbeatDue,
    SendDue,
}

fn priority_header(lane: Lane) -> (&'static str, &'static str) {
    match lane {
        Lane::Fresh => ("priority", "5"),
        Lane::Backlog => ("priority", "0"),
    }
}

fn borrow_headers(headers: &[(impl AsRef<str>, String)]) -> impl Iterator<Item = (&str, &str)> + Clone {
    headers.iter().map(|(name, value)| (name.as_ref(), value.as_str()))
}

fn total_weight(leases: &[Lease]) -> usize {
    leases.iter().map(|lease| lease.batch().weight()).sum()
}

/// Sends batches over one STOMP session.
pub struct StompSink {
    connection: StompClientConnection,
    settings: StompSinkSettings,
    /// Whether frames to the upstream use dictionary and delta encoding.
    uses_series_codec: bool,
    redeclarer: Option<QueueRedeclarer>,
    /// The next SEND. [`Sink::next_event`] flushes it once it is due, so it includes all batches that the pump has ready.
    unflushed_send: Option<CoalescingSend>,
    /// Keyed by the number in the `receipt` header.
    in_flight: BTreeMap<u64, InFlightSend>,
    in_flight_bytes: usize,
    in_flight_weight: usize,
    next_receipt_id: u64,
    /// Events that were not reported yet.
    events: VecDeque<SinkEvent>,
    /// When the SEND with the latest receipt was sent.
    confirmed_send_at: Option<Instant>,
    /// Why the session closed. Reported only after all events, so that earlier receipts still confirm their batches.
    fatal_error: Option<SinkError>,
    /// When the last receipt arrived, or when the first SEND after an idle period was sent.
    progress_at: Instant,
    /// Whether a heartbeat awaits its receipt while messages are unacknowledged. The link may then send no batch that
    /// could time out instead.
    awaits_probe: bool,
    /// When to check for heartbeats next. `None` until the first watermark, and if the session sends no heartbeats.
    heartbeat_at: Option<Instant>,
}

impl From<UpstreamSessionError> for SinkError {
    fn from(error: UpstreamSessionError) -> Self {
        let kind = error.classify().kind;
        match error {
            UpstreamSessionError::Timeout(duration) => Self::Timeout(duration),
            UpstreamSessionError::ErrorFrame(text) => Self::Upstream(text, kind),
            UpstreamSessionError::Closed(cause) => Self::Closed(cause),
            UpstreamSessionError::Network(failure) => Self::Network(failure),
            malformed @ UpstreamSessionError::Malformed(_) => Self::Closed(malformed.to_string()),
        }
    }
}

impl StompSink {
    /// Takes over an established session.
    pub fn new(connection: StompClientConnection, mut settings: StompSinkSettings) -> Self {
        let upstream = connection.connected_frame();

        // An agent accepts only plain lines from a node whose link its topology does not declare.
        if settings.is_agent && settings.encoding != model::LinkEncoding::Plain {
            settings.encoding = if upstream.accepts_encoding(wire::ZSTD_ENCODING) {
                model::LinkEncoding::RemoteWrite
            } else {
                model::LinkEncoding::Plain
            };
        }
        // An agent accepts only one batch per SEND, even if the topology lists it as a broker.
        if settings.encoding == model::LinkEncoding::Columnar && upstream.is_packetboat_node() {
            settings.encoding = model::LinkEncoding::RemoteWrite;
        }
        if settings.is_agent && !upstream.accepts_encoding(wire::WATERMARK_CAPABILITY) {
            settings.watermarks = OutgoingWatermarkFeed::default();
        }

        Self {
            uses_series_codec: settings.encoding == model::LinkEncoding::RemoteWrite
                && upstream.accepts_encoding(wire::SERIES_ENCODING),
            redeclarer: QueueRedeclarer::for_session(upstream, &settings.queue),
            connection,
            settings,
            unflushed_send: None,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            in_flight_weight: 0,
            next_receipt_id: 1,
            events: VecDeque::new(),
            confirmed_send_at: None,
            fatal_error: None,
            progress_at: Instant::now(),
            awaits_probe: false,
            heartbeat_at: None,
        }
    }

    /// Returns a token if this session declares the queue before each SEND. Once the token is cancelled, the caller
    /// should continue in a new session.
    pub fn session_renewal_token(&self) -> Option<CancellationToken> {
        self.redeclarer
            .as_ref()
            .map(|redeclarer| redeclarer.limit_reached.clone())
    }

    /// Returns a reason if the batch must not be sent because it would loop. An upstream that does not know
    /// this node accepts plain lines, and would not notice the loop.
    fn routing_loop_reason(&self, lease: &Lease) -> Option<String> {
        let handshake = self.connection.connected_frame();
        let upstream = handshake.headers.get("packetboat-node")?;
        let origin = lease.batch().origin.as_ref()?;

        // An upstream that accepts zstd recognizes this node and uses its batch headers.
        if handshake.accepts_encoding(wire::ZSTD_ENCODING) {
            if origin.is_in_routing_loop(upstream) {
                return Some(format!("loop: it has passed `{upstream}` twice"));
            }
            return None;
        }

        let has_passed = *origin.node == *upstream || origin.hops.iter().any(|hop| **hop == *upstream);
        if has_passed {
            return Some(format!("loop: it has passed `{upstream}` before"));
        }
        None
    }

    /// Adds a lease to the next SEND, or flushes that SEND and starts another.
    fn add_to_unflushed_send(&mut self, lease: Lease) {
        let left_over = match &mut self.unflushed_send {
            Some(send) => send.add(lease),
            None => Some(lease),
        };
        if let Some(lease) = left_over {
            self.flush_send();
            self.unflushed_send = Some(self.start_send(lease));
        }

        // An agent gets one lease per SEND, because it accepts or rejects a SEND as a whole.
        if self.settings.is_agent || self.is_unflushed_send_complete() {
            self.flush_send();
        }
    }

    /// A full SEND normally stays open, because the next batch may be short enough to fit. It is complete if it would
    /// linger for that batch. It is also complete if it fills the window, because a longer batch would then be sent alone.
    fn is_unflushed_send_complete(&self) -> bool {
        let Some(send) = &self.unflushed_send else {
            return false;
        };

        send.is_full() && (send.may_linger() || self.is_window_full_with(&send.leases))
    }

    fn is_window_full_with(&self, leases: &[Lease]) -> bool {
        self.in_flight_weight + total_weight(leases) >= self.settings.window.limit_bytes()
    }

    /// Chooses the encoding and the size limit of the SEND that starts with `lease`.
    fn start_send(&self, lease: Lease) -> CoalescingSend {
        let StompSinkSettings { encoding, acks, window, .. } = &self.settings;
        if *encoding != model::LinkEncoding::Columnar {
            let is_binary = acks.as_ref().is_some_and(|acks| acks.must_not_be_text(lease.batch()));
            let encoding = if is_binary {
                model::LinkEncoding::RemoteWrite
            } else {
                *encoding
            };
            return CoalescingSend::new(lease, encoding);
        }

        let reader_limit = acks.as_ref().and_then(|acks| acks.columnar_message_bytes());
        let max_bytes = reader_limit.unwrap_or(UNPACED_COLUMNAR_RAW_BYTES);

        // On a slow path, a message larger than the window delays fresh metrics. A paced link can afford that briefly,
        // because its path is idle between the messages.
        let window_bytes = window.limit_bytes().max(MIN_COLUMNAR_RAW_BYTES);
        CoalescingSend::columnar(lease, 2 * window_bytes, max_bytes.min(window_bytes))
    }

    fn flush_at(&self) -> Option<Instant> {
        self.unflushed_send.as_ref().map(|send| send.flush_at)
    }

    fn flush_send(&mut self) {
        if let Some(send) = self.unflushed_send.take() {
            self.encode_and_send(send);
        }
    }

    fn encode_and_send(&mut self, send: CoalescingSend) {
        let StompSinkSettings { mesh, node, .. } = &self.settings;
        let result = if self.uses_series_codec {
            wire::encode_for_series_codec(&send.batch, mesh, node)
        } else {
            wire::encode(&send.batch, mesh, node, send.encoding)
        };
        let mut message = match result {
            Ok(message) => message,
            Err(error) => {
                self.reject_or_resend_singly(send.leases, error.to_string());
                return;
            }
        };

        // A broker's message size limit only has to allow for one plain batch, however badly the metrics compress.
        if message.body.len() > MAX_BATCH_RAW_BYTES && send.leases.len() > 1 {
            for half in send.split_in_half() {
                self.encode_and_send(half);
            }
            return;
        }

        message
            .headers
            .extend(self.settings.sender_status.take_update().into_headers());

        let send_seq = self.settings.send_seqs.as_ref().map(SendSeqCounter::next);
        if let Some(send_seq) = send_seq {
            message.headers.push((wire::SEND_SEQ_HEADER, send_seq.to_string()));
        }
        if let Some(acks) = &self.settings.acks
            && let Some(request) = acks.ack_request()
        {
            message.headers.push((wire::ACK_REQUEST_HEADER, request.to_string()));
        }

        self.send_and_track(&send.batch, send.leases, &message, send_seq);
    }

    /// Handles a rejection. It counts only if the lease was sent alone; combined leases are resent individually.
    fn reject_or_resend_singly(&mut self, mut leases: Vec<Lease>, reason: String) {
        if leases.len() == 1 {
            self.events.push_back(SinkEvent::Rejected(leases.remove(0), reason));
            return;
        }

        tracing::debug!(batches = leases.len(), "a combined SEND failed; resending its batches individually");
        for lease in leases {
            self.encode_and_send(self.start_send(lease));
        }
    }

    /// Queues the SEND for `batch`, and keeps its leases until the receipt arrives.
    fn send_and_track(
        &mut self,
        batch: &Batch,
        mut leases: Vec<Lease>,
        message: &WireEncodedBatch,
        send_seq: Option<SendSeq>,
    ) {
        if self.in_flight.is_empty() {
            self.progress_at = Instant::now();
        }

        let receipt_id = self.next_receipt_id;
        self.next_receipt_id += 1;
        let bytes_before = self.connection.queued_bytes();
        let body_bytes = self.queue_send_frame(message, batch.lane(), receipt_id);
        if let Some(budget) = &self.settings.bandwidth {
            budget.charge(batch.lane(), self.connection.queued_bytes() - bytes_before);
        }
        self.settings.batch_sent.notify_one();

        self.in_flight_bytes += body_bytes;
        self.in_flight_weight += total_weight(&leases);
        for lease in &mut leases {
            lease.drop_plain_content();
            lease.omitted = message.omitted;
        }

        let send = InFlightSend {
            leases,
            send_seq,
            body_bytes,
            weight_in_flight: self.in_flight_weight,
            sent_at: Instant::now(),
        };
        self.in_flight.insert(receipt_id, send);
    }

    /// Queues a SEND on the connection. Returns the size that counts against the byte limit.
    fn queue_send_frame(&mut self, message: &WireEncodedBatch, lane: Lane, receipt_id: u64) -> usize {
        let StompSinkSettings { queue, send_headers, is_agent, .. } = &self.settings;
        if let Some(redeclarer) = &mut self.redeclarer {
            redeclarer.redeclare(&mut self.connection, queue, send_headers);
        }

        // The first occurrence of a header wins, so configured headers can override only the defaults.
        let receipt = receipt_id.to_string();
        let fixed_headers =
            [("persistent", "true"), ("content-type", "text/plain"), ("receipt", receipt.as_str())];
        let default_headers: &[_] = if *is_agent {
            &[]
        } else {
            &[priority_header(lane), ANYCAST_HEADER]
        };
        let headers = fixed_headers
            .into_iter()
            .chain(borrow_headers(&message.headers))
            .chain(borrow_headers(send_headers))
            .chain(default_headers.iter().copied());

        if message.needs_encoded_frame {
            let bytes_before = self.connection.queued_bytes();
            self.connection.send_encoded(queue, headers, &message.body);
            self.connection.queued_bytes() - bytes_before
        } else {
            self.connection.queue_send_frame(queue, headers, &message.body);
            message.body.len()
        }
    }

    fn on_session_error(&mut self, error: UpstreamSessionError) {
        if matches!(error, UpstreamSessionError::Timeout(_)) {
            self.settings.window.reset();
        }
        if let Some(acks) = &self.settings.acks
            && let UpstreamSessionError::ErrorFrame(text) = &error
            && let LinkErrorKind::Broker(AccessRefused | NoPermission) = error.classify().kind
        {
            acks.on_missing_permission(text);
        }
        self.fatal_error = Some(error.into());
    }

    fn take_by_receipt_header(&mut self, receipt: &str) -> Option<InFlightSend> {
        let receipt_id = receipt.parse().ok()?;
        self.remove_in_flight(receipt_id)
    }

    fn remove_in_flight(&mut self, receipt_id: u64) -> Option<InFlightSend> {
        let send = self.in_flight.remove(&receipt_id)?;
        self.in_flight_bytes -= send.body_bytes;
        self.in_flight_weight -= total_weight(&send.leases);
        Some(send)
    }

    /// Reports unconfirmed SENDs as lost if they were sent long before `confirmed_sent_at`, the send time of the SEND
    /// whose receipt just arrived.
    fn expire_overtaken_sends(&mut self, confirmed_sent_at: Instant) {
        while let Some((&receipt_id, oldest_send)) = self.in_flight.first_key_value()
            && oldest_send.sent_at + OVERTAKEN_SEND_TIMEOUT <= confirmed_sent_at
        {
            let Some(InFlightSend { leases, .. }) = self.remove_in_flight(receipt_id) else {
                break;
            };

            tracing::debug!(receipt = receipt_id, "a much later SEND got its receipt; resending this one");
            self.events
                .push_back(SinkEvent::Lost { leases, may_be_poison: false });
        }
    }

    /// Confirms the matching SEND, unless the receipt reports that an agent rejected the batch. Unknown and duplicate
    /// receipts are ignored.
    fn on_receipt(&mut self, receipt: UpstreamReceiptFrame) {
        self.awaits_probe = false;
        if receipt.id == PROBE_RECEIPT {
            self.events.push_back(SinkEvent::ProbeConfirmed);
            return;
        }
        let Some(send) = self.take_by_receipt_header(&receipt.id) else {
            tracing::debug!(receipt.id, peer = self.connection.peer(), "ignoring an unknown receipt");
            return;
        };

        let now = Instant::now();
        self.progress_at = now;
        self.confirmed_send_at = Some(send.sent_at);

        // The batches that have waited for the window follow at once.
        let was_window_full = self.is_window_full_with(&send.leases);
        if was_window_full && let Some(next_send) = &mut self.unflushed_send {
            next_send.burst_started_at = now;
        }

        let sample = AckLatencySample {
            bytes: total_weight(&send.leases),
            in_flight: send.weight_in_flight,
            latency: now - send.sent_at,
        };
        self.settings.window.on_ack(sample, self.connection.tcp_state());

        if let Some(reason) = receipt.rejection_reason {
            self.reject_or_resend_singly(send.leases, reason);
        } else {
            for lease in send.leases {
                let mut lease_receipt = Receipt::for_lease(&lease);
                lease_receipt.send_seq = send.send_seq;
                self.events.push_back(SinkEvent::Confirmed(lease, lease_receipt));
            }
        }

        self.expire_overtaken_sends(send.sent_at);
    }

    /// Drives the session until there is an event, the session closes, or at most `max_queued_bytes` are waiting to be
    /// written. Cancel-safe.
    async fn drive_session(&mut self, max_queued_bytes: Option<usize>) {
        let result = if self.in_flight.is_empty() && !self.awaits_probe {
            self.wait_for_wakeup(max_queued_bytes).await
        } else {
            let deadline = self.progress_at + self.settings.receipt_timeout;
            let Ok(result) = timeout_at(deadline, self.wait_for_wakeup(max_queued_bytes)).await else {
                self.extend_timeout_or_fail();
                return;
            };
            result
        };

        match result {
            Ok(StompSinkWakeup::Frame(ReceiptOrMessageFrame::Receipt(receipt))) => self.on_receipt(receipt),
            Ok(StompSinkWakeup::Frame(ReceiptOrMessageFrame::Message(_)) | StompSinkWakeup::Flushed) => {}
            Ok(StompSinkWakeup::NewWatermark) => self.send_watermarks(WatermarkTrigger::NewWatermark),
            Ok(StompSinkWakeup::HeartbeatDue) => self.send_watermarks(WatermarkTrigger::HeartbeatTimer),
            Ok(StompSinkWakeup::SendDue) => self.flush_send(),
            Err(error) => self.on_session_error(error),
        }
    }

    /// Waits for a frame, and also for the flush to `max_queued_bytes` if given, or else for a watermark, a heartbeat
    /// or the end of the linger time. Cancel-safe.
    async fn wait_for_wakeup(
        &mut self,
        max_queued_bytes: Option<usize>,
    ) -> Result<StompSinkWakeup, UpstreamSessionError> {
        if let Some(max_queued_bytes) = max_queued_bytes {
            return match self.connection.wait_for_flush_or_frame(max_queued_bytes).await? {
                Some(frame) => Ok(StompSinkWakeup::Frame(frame)),
                None => Ok(StompSinkWakeup::Flushed),
            };
        }

        let heartbeat_at = self.heartbeat_at.unwrap_or_else(Instant::now);
        let flush_at = self.flush_at();
        tokio::select! {
            biased;
            () = sleep_until(flush_at.unwrap_or(heartbeat_at)), if flush_at.is_some() => Ok(StompSinkWakeup::SendDue),
            _ = self.settings.watermarks.next() => Ok(StompSinkWakeup::NewWatermark),
            () = sleep_until(heartbeat_at), if self.heartbeat_at.is_some() => Ok(StompSinkWakeup::HeartbeatDue),
            frame = self.connection.next_frame() => frame.map(StompSinkWakeup::Frame),
        }
    }

    /// Closes the session, unless bytes have been transmitted since the timeout started.
    fn extend_timeout_or_fail(&mut self) {
        match self.connection.last_in_transit_at() {
            Some(transmitted_at) if transmitted_at > self.progress_at => self.progress_at = transmitted_at,
            _ => {
                let timeout = UpstreamSessionError::Timeout(self.progress_at.elapsed());
                self.on_session_error(self.connection.attribute_to_network(timeout));
            }
        }
    }
}

impl Sink for StompSink {
    /// Returns `Ok` even if the session closes during the call. [`Sink::next_event`] reports that after all earlier
    /// events.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkError> {
        if let Some(error) = &self.fatal_error {
            return Err(error.clone());
        }

        if let Some(reason) = self.routing_loop_reason(&lease) {
            self.events.push_back(SinkEvent::Rejected(lease, reason));
            return Ok(());
        }

        self.add_to_unflushed_send(lease);
        while self.fatal_error.is_none() && self.connection.queued_bytes() > MAX_QUEUED_BYTES {
            self.drive_session(Some(MAX_QUEUED_BYTES)).await;
        }
        Ok(())
    }

    async fn next_event(&mut self) -> Result<SinkEvent, SinkError> {
        if self.flush_at().is_some_and(|time| time <= Instant::now()) {
            self.flush_send();
        }

        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            if let Some(error) = &self.fatal_error {
                return Err(error.clone());
            }

            self.drive_session(None).await;
        }
    }

    fn report_progress_to(&mut self, progress: SendProgressCallback) {
        self.connection.set_progress_callback(progress);
    }

    fn waiting_since(&self) -> Option<Instant> {
        // A receipt is reported once per batch, and the remaining batches of that SEND are the oldest.
        if matches!(self.events.front(), Some(SinkEvent::Confirmed(..))) {
            return self.confirmed_send_at;
        }

        match self.in_flight.first_key_value() {
            Some((_, send)) => Some(send.sent_at),
            // A lingering SEND starts to wait when it is flushed.
            None => self.flush_at(),
        }
    }

    fn request_receipts(&mut self) {
        self.flush_send();
    }

    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.in_flight)
            .into_values()
            .flat_map(|send| send.leases)
            .collect()
    }

    fn has_capacity(&self) -> bool {
        // A columnar SEND may fill up beyond the window. Otherwise each small opening would produce a small message.
        let next_weight = match &self.unflushed_send {
            Some(send) if send.encoding != model::LinkEncoding::Columnar => total_weight(&send.leases),
            _ => 0,
        };
        self.fatal_error.is_none()
            && self.events.is_empty()
            && self.in_flight_weight + next_weight < self.settings.window.limit_bytes()
            && self.in_flight_bytes < self.settings.window_bytes
    }

    /// Closes the session gracefully by sending DISCONNECT and waiting for its receipt. Skips this while receipts are
    /// outstanding, because RabbitMQ would discard them.
    async fn close(self) {
        if self.fatal_error.is_some() || !self.in_flight.is_empty() || !self.events.is_empty() {
            return;
        }

        if let Err(error) = self.connection.close(CLOSE_TIMEOUT).await {
            tracing::debug!(end = %error, "the upstream did not acknowledge DISCONNECT");
        }
    }
}

#[cfg(test)]
mod tests;
