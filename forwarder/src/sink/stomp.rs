//! The STOMP sink. Each SEND is persistent, and only its own RECEIPT confirms it. Brokers have a per-message cost, so
//! small batches with consecutive sequence numbers are combined into one SEND for them.
//!
//! Watermarks are sent between batches without a receipt, because the next watermark supersedes a lost one. With
//! end-to-end acknowledgements they also serve as heartbeats.
//!
//! This sink does not retry. Once the session has closed, dropping the sink releases its leases.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use topology::model;

use crate::batch::{BATCH_RAW_BYTES_MAX, Batch, Lane, Lease, Receipt};
use crate::dial::Progress;
use crate::fault::Fault as _;
use crate::sink::{Event, Sink, SinkEnd};
use crate::stomp::{Connection, Incoming, ReceiptFrame, StompEnd};
use crate::window::Answer;
use crate::wire::{self, AckRequest, Encoded, Envelope, NewsFeed, SendSeq, SendSequence, WatermarkFeed};
use declarations::Declarations;
pub use window::LaneWindow;

mod declarations;
pub mod queue;
mod window;

/// How long closing the session may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// An unconfirmed SEND is resent once a SEND that was sent this much later gets a receipt. RabbitMQ 4.4 does not
/// respond to a SEND that its queue rejects.
const OVERTAKEN_BY: Duration = Duration::from_secs(60);
/// Makes Artemis create a queue that retains metrics until a consumer connects. Without this header, Artemis drops them
/// while there is no subscriber. Other brokers ignore it.
const ANYCAST: (&str, &str) = ("destination-type", "ANYCAST");
/// `send` returns once at most this many bytes are waiting to be written, so several full batches can share one write.
const OUTBOX_LOW_BYTES: usize = 256 * 1024;
/// A SEND is flushed once it is half full.
const FLUSH_THRESHOLD_BYTES: usize = BATCH_RAW_BYTES_MAX / 2;

/// How often a session checks whether heartbeats are due.
pub const HEARTBEAT_EVERY: Duration = Duration::from_secs(5);

/// Decides what a session requests from the nodes that read its broker queue.
pub trait RequestAcks: fmt::Debug + Send + Sync {
    /// The request for the next message, or `None` if acknowledgements cannot be received.
    fn request(&self) -> Option<AckRequest>;

    /// The lane of each heartbeat to send now. Called for each new watermark, and every [`HEARTBEAT_EVERY`] in between.
    fn heartbeats(&self, has_new_watermark: bool) -> Vec<Lane>;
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
    pub encoding: model::Encoding,
    /// Whether the upstream is an agent. An agent advertises the encodings that it accepts.
    pub is_agent: bool,
    /// Extra headers for each SEND.
    pub send_headers: Vec<(String, String)>,
    /// Limits the weight of the batches in flight.
    pub window: LaneWindow,
    /// The limit on body bytes in flight. Once it is reached, the sink is full.
    pub window_bytes: usize,
    /// The session times out if batches are in flight and no receipt arrives for this long. The timeout is suspended
    /// while bytes are still being transmitted.
    pub receipt_deadline: Duration,
    /// This node's backlog and clock.
    pub news: NewsFeed,
    /// Provides the watermarks up to which the backlog is confirmed.
    pub watermarks: WatermarkFeed,
    /// Assigns send sequence numbers to SENDs to a broker.
    pub send_seqs: Option<SendSequence>,
    /// Set if the link uses end-to-end acknowledgements.
    pub acks: Option<Arc<dyn RequestAcks>>,
    /// Notified each time a batch is sent.
    pub sends: Arc<Notify>,
}

/// The default [`StompSinkSettings::window_bytes`]. It sustains 40 MB/s at a round-trip time of 100 ms.
pub const WINDOW_BYTES: usize = 4 * 1024 * 1024;
/// The default [`StompSinkSettings::receipt_deadline`].
pub const RECEIPT_DEADLINE: Duration = Duration::from_secs(60);

/// A SEND to which more batches may be added.
struct PendingSend {
    /// Contains the parts of all `leases`.
    batch: Batch,
    leases: Vec<Lease>,
}

/// A SEND that is awaiting its receipt.
struct InFlight {
    leases: Vec<Lease>,
    send_seq: Option<SendSeq>,
    body_bytes: usize,
    /// The weight of all batches in flight when it was sent.
    weight_then: usize,
    sent_at: Instant,
}

/// What ended a wait on the session.
enum SessionWakeup {
    Frame(Incoming),
    Flushed,
    NewWatermark,
    HeartbeatDue,
}

/// The lane and the extra headers with which each watermark is sent.
struct WatermarkEnvelope {
    lane: Lane,
    headers: Vec<(&'static str, String)>,
}

fn priority(lane: Lane) -> (&'static str, &'static str) {
    match lane {
        Lane::Fresh => ("priority", "5"),
        Lane::Backlog => ("priority", "0"),
    }
}

fn borrow_headers(headers: &[(impl AsRef<str>, String)]) -> impl Iterator<Item = (&str, &str)> + Clone {
    headers.iter().map(|(name, value)| (name.as_ref(), value.as_str()))
}

fn weight(leases: &[Lease]) -> usize {
    leases.iter().map(|lease| lease.batch().weight()).sum()
}

/// Sends batches over one STOMP session.
pub struct StompSink<S> {
    connection: Connection<S>,
    settings: StompSinkSettings,
    /// Whether frames to the upstream use dictionary and delta encoding.
    codes: bool,
    declarations: Option<Declarations>,
    /// The next SEND. [`Sink::event`] flushes it, so it is delayed only while the pump has more batches ready.
    next: Option<PendingSend>,
    /// Keyed by the number in the `receipt` header.
    in_flight: BTreeMap<u64, InFlight>,
    in_flight_bytes: usize,
    in_flight_weight: usize,
    next_receipt: u64,
    /// Events that were not reported yet.
    heard: VecDeque<Event>,
    /// Why the session closed. Reported only after all events, so that earlier receipts still confirm their batches.
    ended: Option<SinkEnd>,
    /// When the last receipt arrived, or when the first SEND after an idle period was sent.
    progress_at: Instant,
    /// When to check for heartbeats next. `None` until the first watermark, and if the session sends no heartbeats.
    heartbeat_at: Option<Instant>,
}

impl From<StompEnd> for SinkEnd {
    fn from(error: StompEnd) -> Self {
        let kind = error.fault().kind;
        match error {
            StompEnd::Silent(duration) => Self::Silent(duration),
            StompEnd::Error(text) | StompEnd::Refused { text, .. } => Self::Error(text, kind),
            StompEnd::Closed(cause) => Self::Closed(cause),
            malformed @ StompEnd::Malformed(_) => Self::Closed(malformed.to_string()),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> StompSink<S> {
    /// Takes over an established session.
    pub fn new(connection: Connection<S>, mut settings: StompSinkSettings) -> Self {
        let upstream = connection.connected();

        // Use only the features that an agent advertises.
        if settings.is_agent && settings.encoding != model::Encoding::Plain {
            settings.encoding = if !upstream.takes(wire::ZSTD) {
                model::Encoding::Plain
            } else if upstream.takes(wire::REMOTE_WRITE) {
                model::Encoding::RemoteWrite
            } else {
                model::Encoding::Zstd
            };
        }
        if settings.is_agent && !upstream.takes(wire::WATERMARKS) {
            settings.watermarks = WatermarkFeed::default();
        }

        Self {
            codes: settings.encoding == model::Encoding::RemoteWrite && upstream.takes(wire::SERIES),
            declarations: Declarations::of(upstream, &settings.queue),
            connection,
            settings,
            next: None,
            in_flight: BTreeMap::new(),
            in_flight_bytes: 0,
            in_flight_weight: 0,
            next_receipt: 1,
            heard: VecDeque::new(),
            ended: None,
            progress_at: Instant::now(),
            heartbeat_at: None,
        }
    }

    /// Returns a token if this session declares the queue before each SEND. Once the token is cancelled, the caller
    /// should continue in a new session.
    pub fn declares_until(&self) -> Option<CancellationToken> {
        self.declarations.as_ref().map(|redeclarer| redeclarer.used_up.clone())
    }

    /// Returns a reason if the batch must not be sent because it would loop. An upstream that does not know
    /// this node accepts plain lines, and would not notice the loop.
    fn would_loop(&self, lease: &Lease) -> Option<String> {
        let handshake = self.connection.connected();
        let upstream = handshake.headers.get("packetboat-node")?;
        let origin = lease.batch().label.as_ref()?;

        // An upstream that accepts zstd recognizes this node and uses its batch headers.
        if handshake.takes(wire::ZSTD) {
            if origin.goes_round(upstream) {
                return Some(format!("loop: it has passed `{upstream}` twice"));
            }
            return None;
        }

        let has_passed = *origin.origin == *upstream || origin.hops.iter().any(|hop| **hop == *upstream);
        if has_passed {
            return Some(format!("loop: it has passed `{upstream}` before"));
        }
        None
    }

    /// Adds a lease to the next SEND, or flushes that SEND and starts another.
    fn gather(&mut self, lease: Lease) {
        if let Some(send) = &mut self.next
            && send.batch.join(lease.batch())
        {
            send.leases.push(lease);
        } else {
            self.send_next();
            self.next = Some(PendingSend { batch: lease.batch().clone(), leases: vec![lease] });
        }

        // An agent gets one lease per SEND, because it accepts or rejects a SEND as a whole.
        let should_flush = self.settings.is_agent
            || self.next.as_ref().is_some_and(|send| send.batch.raw_bytes() > FLUSH_THRESHOLD_BYTES);
        if should_flush {
            self.send_next();
        }
    }

    fn send_next(&mut self) {
        if let Some(PendingSend { batch, leases }) = self.next.take() {
            self.send_together(&batch, leases);
        }
    }

    /// Sends `batch`, which contains the parts of `leases`.
    fn send_together(&mut self, batch: &Batch, leases: Vec<Lease>) {
        let StompSinkSettings { mesh, node, encoding, .. } = &self.settings;
        let result = if self.codes {
            wire::encode_for_code(batch, mesh, node)
        } else {
            wire::encode(batch, mesh, node, *encoding)
        };
        let mut message = match result {
            Ok(message) => message,
            Err(error) => {
                self.refused(leases, error.to_string());
                return;
            }
        };

        message.headers.extend(self.settings.news.take().headers());

        let send_seq = self.settings.send_seqs.as_ref().map(SendSequence::next);
        if let Some(send_seq) = send_seq {
            message.headers.push((wire::SEND_SEQ, send_seq.to_string()));
        }
        if let Some(acks) = &self.settings.acks
            && let Some(request) = acks.request()
        {
            message.headers.push((wire::ACK, request.to_string()));
        }

        self.put_in_flight(batch, leases, &message, send_seq);
    }

    /// Handles a rejection. It counts only if the lease was sent alone; combined leases are resent individually.
    fn refused(&mut self, mut leases: Vec<Lease>, reason: String) {
        if leases.len() == 1 {
            self.heard.push_back(Event::Refused(leases.remove(0), reason));
            return;
        }

        tracing::debug!(batches = leases.len(), "a combined SEND failed; resending its batches individually");
        for lease in leases {
            let batch = lease.batch().clone();
            self.send_together(&batch, vec![lease]);
        }
    }

    /// Queues the SEND for `batch`, and keeps its leases until the receipt arrives.
    fn put_in_flight(
        &mut self,
        batch: &Batch,
        mut leases: Vec<Lease>,
        message: &Encoded,
        send_seq: Option<SendSeq>,
    ) {
        if self.in_flight.is_empty() {
            self.progress_at = Instant::now();
        }

        let receipt_id = self.next_receipt;
        self.next_receipt += 1;
        let body_bytes = self.queue_send_frame(message, batch.lane(), receipt_id);
        self.settings.sends.notify_one();

        self.in_flight_bytes += body_bytes;
        self.in_flight_weight += weight(&leases);
        for lease in &mut leases {
            lease.forget_plain();
            lease.left_out = message.left_out;
        }

        let send = InFlight {
            leases,
            send_seq,
            body_bytes,
            weight_then: self.in_flight_weight,
            sent_at: Instant::now(),
        };
        self.in_flight.insert(receipt_id, send);
    }

    /// Queues a SEND on the connection. Returns the size that counts against the byte limit.
    fn queue_send_frame(&mut self, message: &Encoded, lane: Lane, receipt_id: u64) -> usize {
        let StompSinkSettings { queue, send_headers, is_agent, .. } = &self.settings;
        if let Some(redeclarer) = &mut self.declarations {
            redeclarer.put(&mut self.connection, queue, send_headers);
        }

        // The first occurrence of a header wins, so configured headers can override only the defaults.
        let receipt = receipt_id.to_string();
        let fixed_headers =
            [("persistent", "true"), ("content-type", "text/plain"), ("receipt", receipt.as_str())];
        let default_headers: &[_] = if *is_agent { &[] } else { &[priority(lane), ANYCAST] };
        let headers = fixed_headers
            .into_iter()
            .chain(borrow_headers(&message.headers))
            .chain(borrow_headers(send_headers))
            .chain(default_headers.iter().copied());

        if message.is_for_code {
            let bytes_before = self.connection.queued_bytes();
            self.connection.send_coded(queue, headers, &message.body);
            self.connection.queued_bytes() - bytes_before
        } else {
            self.connection.send(queue, headers, &message.body);
            message.body.len()
        }
    }

    /// Sends the latest watermarks unless the connection is congested. Unless they are heartbeats, they have backlog
    /// priority at a broker, so that they never overtake a batch.
    fn send_watermarks(&mut self, is_new: bool) {
        let settings = &self.settings;
        if settings.acks.is_some() {
            self.heartbeat_at = Some(Instant::now() + HEARTBEAT_EVERY);
        }
        if self.connection.queued_bytes() > OUTBOX_LOW_BYTES {
            return;
        }

        let mut watermarks: Vec<_> =
            settings.watermarks.latest().iter().map(|watermark| wire::watermark_header(watermark)).collect();

        let mut envelopes = Vec::new();
        if let Some(acks) = &settings.acks
            && let Some(send_seqs) = &settings.send_seqs
        {
            let send_seq = send_seqs.peek();
            for lane in acks.heartbeats(is_new) {
                let heartbeat = Envelope {
                    sender: &settings.node,
                    send_seq,
                    lane,
                    is_heartbeat: true,
                    request: acks.request(),
                };
                envelopes.push(WatermarkEnvelope { lane, headers: heartbeat.headers(&settings.mesh) });
            }

            // Heartbeats are needed even while the watermark is unknown.
            if watermarks.is_empty() {
                watermarks.push(wire::watermark_header(b"{}"));
            }
        } else {
            envelopes.push(WatermarkEnvelope { lane: Lane::Backlog, headers: Vec::new() });
        }

        let includes_sender_status = is_new && !settings.is_agent;
        if includes_sender_status && let Some(envelope) = envelopes.first_mut() {
            envelope.headers.extend(settings.news.latest().headers());
        }

        for watermark in &watermarks {
            for envelope in &envelopes {
                self.send_watermark(watermark, envelope);
            }
        }
    }

    fn send_watermark(&mut self, watermark: &str, envelope: &WatermarkEnvelope) {
        let StompSinkSettings { queue, send_headers, is_agent, .. } = &self.settings;
        let default_headers: &[_] =
            if *is_agent { &[] } else { &[("persistent", "true"), priority(envelope.lane), ANYCAST] };
        let headers = [(wire::WATERMARK, watermark)]
            .into_iter()
            .chain(borrow_headers(&envelope.headers))
            .chain(borrow_headers(send_headers))
            .chain(default_headers.iter().copied());

        self.connection.send(queue, headers, &Bytes::new());
    }

    fn end(&mut self, error: StompEnd) {
        match &error {
            StompEnd::Refused { receipt, text } => {
                if let Some(send) = self.take_in_flight(receipt) {
                    self.refused(send.leases, text.clone());
                }
            }
            StompEnd::Silent(_) => self.settings.window.restart(),
            _ => {}
        }

        self.ended = Some(error.into());
    }

    fn take_in_flight(&mut self, receipt: &str) -> Option<InFlight> {
        let receipt_id = receipt.parse().ok()?;
        self.remove(receipt_id)
    }

    fn remove(&mut self, receipt_id: u64) -> Option<InFlight> {
        let send = self.in_flight.remove(&receipt_id)?;
        self.in_flight_bytes -= send.body_bytes;
        self.in_flight_weight -= weight(&send.leases);
        Some(send)
    }

    /// Reports unconfirmed SENDs as lost if they were sent long before `confirmed_sent_at`, the send time of the SEND
    /// whose receipt just arrived.
    fn lose_overtaken(&mut self, confirmed_sent_at: Instant) {
        while let Some((&receipt_id, oldest_send)) = self.in_flight.first_key_value()
            && oldest_send.sent_at + OVERTAKEN_BY <= confirmed_sent_at
        {
            let Some(InFlight { leases, .. }) = self.remove(receipt_id) else { break };

            tracing::debug!(receipt = receipt_id, "a much later SEND got its receipt; resending this one");
            self.heard.push_back(Event::Lost { leases, may_be_at_fault: false });
        }
    }

    /// Confirms the matching SEND, unless the receipt reports that an agent rejected the batch. Unknown and duplicate
    /// receipts are ignored.
    fn on_receipt(&mut self, receipt: ReceiptFrame) {
        let Some(send) = self.take_in_flight(&receipt.id) else {
            tracing::debug!(receipt.id, peer = self.connection.peer(), "ignoring an unknown receipt");
            return;
        };

        let now = Instant::now();
        self.progress_at = now;
        self.settings.window.answered(Answer {
            bytes: weight(&send.leases),
            in_flight: send.weight_then,
            took: now - send.sent_at,
        });

        if let Some(reason) = receipt.refused {
            self.refused(send.leases, reason);
        } else {
            for lease in send.leases {
                let mut lease_receipt = Receipt::of(&lease);
                lease_receipt.send_seq = send.send_seq;
                self.heard.push_back(Event::Confirmed(lease, lease_receipt));
            }
        }

        self.lose_overtaken(send.sent_at);
    }

    /// Drives the session until there is an event, the session closes, or at most `max_queued_bytes` are waiting to be
    /// written. Cancel-safe.
    async fn carry_on(&mut self, max_queued_bytes: Option<usize>) {
        let result = if self.in_flight.is_empty() {
            self.wait_for_wakeup(max_queued_bytes).await
        } else {
            let deadline = self.progress_at + self.settings.receipt_deadline;
            let Ok(result) = timeout_at(deadline, self.wait_for_wakeup(max_queued_bytes)).await else {
                self.on_receipt_timeout();
                return;
            };
            result
        };

        match result {
            Ok(SessionWakeup::Frame(Incoming::Receipt(receipt))) => self.on_receipt(receipt),
            Ok(SessionWakeup::Frame(Incoming::Message(_)) | SessionWakeup::Flushed) => {}
            Ok(SessionWakeup::NewWatermark) => self.send_watermarks(true),
            Ok(SessionWakeup::HeartbeatDue) => self.send_watermarks(false),
            Err(error) => self.end(error),
        }
    }

    /// Waits for a frame, and also for the flush to `max_queued_bytes` if given, or else for a watermark or heartbeat.
    /// Cancel-safe.
    async fn wait_for_wakeup(&mut self, max_queued_bytes: Option<usize>) -> Result<SessionWakeup, StompEnd> {
        if let Some(max_queued_bytes) = max_queued_bytes {
            return match self.connection.flushed(max_queued_bytes).await? {
                Some(frame) => Ok(SessionWakeup::Frame(frame)),
                None => Ok(SessionWakeup::Flushed),
            };
        }

        let heartbeat_at = self.heartbeat_at.unwrap_or_else(Instant::now);
        tokio::select! {
            biased;
            _ = self.settings.watermarks.next() => Ok(SessionWakeup::NewWatermark),
            () = sleep_until(heartbeat_at), if self.heartbeat_at.is_some() => Ok(SessionWakeup::HeartbeatDue),
            frame = self.connection.next() => frame.map(SessionWakeup::Frame),
        }
    }

    /// Closes the session, unless bytes have been transmitted since the timeout started.
    fn on_receipt_timeout(&mut self) {
        match self.connection.leaving_at() {
            Some(transmitted_at) if transmitted_at > self.progress_at => self.progress_at = transmitted_at,
            _ => self.end(StompEnd::Silent(self.progress_at.elapsed())),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Sink for StompSink<S> {
    /// Returns `Ok` even if the session closes during the call. [`Sink::event`] reports that after all earlier events.
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        if let Some(error) = &self.ended {
            return Err(error.clone());
        }

        if let Some(reason) = self.would_loop(&lease) {
            self.heard.push_back(Event::Refused(lease, reason));
            return Ok(());
        }

        self.gather(lease);
        while self.ended.is_none() && self.connection.queued_bytes() > OUTBOX_LOW_BYTES {
            self.carry_on(Some(OUTBOX_LOW_BYTES)).await;
        }
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        self.send_next();

        loop {
            if let Some(event) = self.heard.pop_front() {
                return Ok(event);
            }
            if let Some(error) = &self.ended {
                return Err(error.clone());
            }

            self.carry_on(None).await;
        }
    }

    fn report_to(&mut self, progress: Progress) {
        self.connection.report_to(progress);
    }

    fn waits_since(&self) -> Option<Instant> {
        self.in_flight.first_key_value().map(|(_, send)| send.sent_at)
    }

    fn take_unconfirmed(&mut self) -> Vec<Lease> {
        std::mem::take(&mut self.in_flight).into_values().flat_map(|send| send.leases).collect()
    }

    fn has_room(&self) -> bool {
        let next_weight = self.next.as_ref().map_or(0, |send| weight(&send.leases));
        self.ended.is_none()
            && self.heard.is_empty()
            && self.in_flight_weight + next_weight < self.settings.window.bytes()
            && self.in_flight_bytes < self.settings.window_bytes
    }

    /// Closes the session gracefully by sending DISCONNECT and waiting for its receipt. Skips this while receipts are
    /// outstanding, because RabbitMQ would discard them.
    async fn close(self) {
        if self.ended.is_some() || !self.in_flight.is_empty() || !self.heard.is_empty() {
            return;
        }

        if let Err(error) = self.connection.close(CLOSE_TIMEOUT).await {
            tracing::debug!(end = %error, "the upstream did not acknowledge DISCONNECT");
        }
    }
}

#[cfg(test)]
mod tests;
